//! Notices a data directory that went back in time or runs twice (docs/internals/adr/0036-runs.md).
//!
//! Every start of a node begins a *run* with a random id. A *mark* names a run and the end of the node's synced log. Nodes
//! send their mark with their messages, and remember the latest mark of each peer. A directory that lacks a mark that its
//! node once sent is *outdated*: it has forgotten votes or entries on which others rely.
//!
//! Every call carries an [`Introduction`], so the receiver checks both sides before it serves. It only turns an outdated
//! caller away, because the call may be a late one from an earlier run. A node that lacks a mark of its own has proof,
//! and refuses its directory for good.
//!
//! Deliberately absent: the disk, and stopping the node. `node/runs.rs` does both.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use tokio::sync::watch;

use super::term_boundaries::TermBoundaries;
use crate::base::limits;
use crate::base::peer_proto::v1::{Introduction, Node};
use crate::storage::codec::pb::{KnownNode, LostEntries, Reinstatement, Run, RunMark, Runs};
use crate::storage::store::LogEnd;

/// How the refusal of a node begins that a restore has left behind. Directories store it, so it must not change.
const LEFT_BEHIND: &str = "the cluster was restored without this node, and continues at ";

/// Whether this process has recently created its directory, and which cluster may know an earlier one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Newness {
    /// The directory has data of its own.
    #[default]
    Established,
    /// It is new, and the settings name its cluster.
    InNamedCluster,
    /// It is new, and so is the random name of its cluster.
    InUnnamedCluster,
}

/// Why two nodes do not work together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RunMismatch {
    /// The other node lacks a mark that it has sent before.
    #[error("the sender's data directory lacks what this node has seen of it")]
    PeerOutdated,
    /// The other node has refused its own directory.
    #[error("the sender has refused its data directory")]
    PeerRefused,
    /// This node has refused its own directory.
    #[error("this node has refused its data directory, and stops")]
    Refused,
}

/// The runs of this node, and the marks of the others. The default has no runs, for a caller without a data directory.
#[derive(Default)]
pub struct RunTracker {
    state: Mutex<State>,
    log_end: LogEnd,
    /// Empty while the node may run on its directory.
    refusal: watch::Sender<String>,
    lost_in_region: OnceLock<LostEntries>,
    /// Takes precedence, because it concerns the other regions too.
    lost_globally: OnceLock<LostEntries>,
    /// Of all losses, the one whose flag ends last. Calls take its lock only if one of the two above is set.
    latest_loss: Mutex<Option<LostEntries>>,
    pub(crate) term_boundaries: TermBoundaries,
}

#[derive(Default)]
struct State {
    disk: String,
    runs: Vec<Run>,
    /// By the name of their data directory.
    nodes: BTreeMap<String, KnownNode>,
    member_disks: Vec<String>,
    /// For each peer, the number of the last run of this node that it has seen. Earlier runs need not be sent to it.
    introduced: BTreeMap<String, u64>,
    newness: Newness,
    reinstatement: Option<Reinstatement>,
    /// The addresses in this node's introductions.
    announced: Node,
}

impl RunTracker {
    /// Continues from the stored file of the data directory with the name `disk`.
    #[must_use]
    pub(crate) fn new(disk: &str, stored: Runs, log_end: LogEnd) -> Self {
        let stored = if stored.disk == disk { stored } else { Runs::default() };
        let state = State {
            disk: disk.to_owned(),
            runs: stored.runs,
            nodes: stored.nodes.into_iter().map(|node| (node.disk.clone(), node)).collect(),
            member_disks: stored.member_disks,
            reinstatement: stored.reinstatement,
            ..State::default()
        };
        let tracker =
            Self { state: Mutex::new(state), log_end, refusal: watch::Sender::new(stored.refusal), ..Self::default() };
        if let Some(lost) = stored.lost_entries {
            tracker.record_lost_entries(lost);
        }
        tracker.term_boundaries.load(stored.term_boundaries);
        tracker
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The content of the file.
    #[must_use]
    pub(crate) fn to_stored(&self) -> Runs {
        let state = self.state();
        Runs {
            disk: state.disk.clone(),
            runs: state.runs.clone(),
            nodes: state.nodes.values().cloned().collect(),
            member_disks: state.member_disks.clone(),
            refusal: self.refusal.borrow().clone(),
            reinstatement: state.reinstatement.clone(),
            lost_entries: self.latest_loss(),
            term_boundaries: self.term_boundaries.to_stored(),
        }
    }

    /// Begins a run with a random `id`. `save` has to sync the file: no peer may see a run that a crash could lose.
    ///
    /// # Errors
    /// That of `save`. No run has begun then.
    pub(crate) fn begin_run<E>(&self, id: u64, save: impl FnOnce(Runs) -> Result<(), E>) -> Result<(), E> {
        let stored = self.to_stored();
        let mut runs = stored.runs.clone();
        let number = runs.last().map_or(1, |last| last.number.saturating_add(1));
        runs.push(Run { number, id, log_start: self.log_end.get() });
        runs.drain(..runs.len().saturating_sub(limits::MAX_RUNS));
        save(Runs { runs: runs.clone(), ..stored })?;
        self.state().runs = runs;
        Ok(())
    }

    /// The present mark of this node. It covers every write that the log has reported as synced.
    #[must_use]
    pub(crate) fn mark(&self) -> Option<RunMark> {
        last_mark(&self.state().runs, self.log_end.get())
    }

    /// What this node tells the one with the directory `disk`, in a call or in the reply to a `Hello`.
    #[must_use]
    pub(crate) fn introduction(&self, disk: &str) -> Introduction {
        let state = self.state();
        let first = state.introduced.get(disk).copied().unwrap_or_default();
        Introduction {
            runs: state.runs.iter().copied().filter(|run| run.number >= first).collect(),
            log_end: self.log_end.get(),
            seen: state.nodes.get(disk).and_then(|node| node.seen),
            refused: self.refusal().is_some(),
            peer: state.announced.peer.clone(),
            api: state.announced.api.clone(),
            lost_entries: self.latest_loss(),
        }
    }

    /// Adds this node's addresses to its introductions. Its run has to have begun: until then, peers cannot tell a copy of
    /// the directory from the original, and would call the copy.
    pub(crate) fn announce(&self, me: &Node) {
        self.state().announced = me.clone();
    }

    /// Checks another node and this one against each other's marks, and remembers the other one's new mark.
    ///
    /// # Errors
    /// If one of the two is outdated. If it is this node, it refuses its directory.
    pub(crate) fn meet(&self, node_id: u64, disk: &str, theirs: &Introduction) -> Result<(), RunMismatch> {
        let mut state = self.state();
        let known_run = theirs.seen.map_or(0, |mark| mark.number);
        if let Some(introduced) = state.introduced.get_mut(disk) {
            *introduced = known_run.min(*introduced);
        }
        let seen = state.nodes.get(disk).and_then(|node| node.seen);
        // The peer comes first, so that an outdated node stops no other.
        if seen.is_some_and(|seen| !continues(&theirs.runs, seen)) {
            return Err(if theirs.refused { RunMismatch::PeerRefused } else { RunMismatch::PeerOutdated });
        }
        if let Some(mark) = theirs.seen.filter(|mark| mark.is_missing_in(&state.runs, self.log_end.get())) {
            self.refuse(format!(
                "this data directory is an older copy, or another copy of it was started: node {node_id} has seen run {} \
                 of this node up to log position {}, and the directory lacks that. Keys that were granted from an older \
                 copy may have been executed twice. Keep the directory, and follow docs/operations/outdated-data.md",
                mark.number, mark.log_end
            ));
        }
        if theirs.refused {
            return Err(RunMismatch::PeerRefused);
        }
        if self.refusal().is_some() {
            return Err(RunMismatch::Refused);
        }
        if let Some(node) = state.nodes.get_mut(disk) {
            let marks = seen.into_iter().chain(last_mark(&theirs.runs, theirs.log_end));
            node.seen = marks.max_by_key(|mark| (mark.number, mark.log_end));
            state.introduced.insert(disk.to_owned(), known_run);
        }
        Ok(())
    }

    /// Remembers the mark in a message of an open stream. A later run is left to [`RunTracker::meet`], which can check it.
    ///
    /// # Errors
    /// If another run has taken the place of the sender's. The message must not be used.
    pub(crate) fn advance(&self, disk: &str, mark: RunMark) -> Result<(), RunMismatch> {
        match self.state().nodes.get_mut(disk).and_then(|node| node.seen.as_mut()) {
            Some(seen) if seen.id == mark.id => seen.log_end = seen.log_end.max(mark.log_end),
            Some(seen) if seen.number >= mark.number => return Err(RunMismatch::PeerOutdated),
            Some(_) | None => {}
        }
        Ok(())
    }

    /// Remembers a member for good, or its new address.
    pub(super) fn add_node(&self, node: &Node) {
        // Members from versions without directory names cannot be distinguished from their successors.
        if !node.disk.is_empty() {
            let mut state = self.state();
            let known = state.nodes.entry(node.disk.clone()).or_default();
            *known = KnownNode { seen: known.seen, gone: known.gone, ..node.into() };
        }
    }

    /// Takes over nodes from another source, such as the member at which this node joins.
    pub(crate) fn inherit(&self, nodes: Vec<KnownNode>) {
        let mut state = self.state();
        for node in nodes {
            if node.disk != state.disk {
                let gone = node.gone;
                state.nodes.entry(node.disk.clone()).or_insert(node).gone |= gone;
            }
        }
    }

    /// Sets the directories of the present members, which this node asks at its next start.
    pub(crate) fn set_members(&self, disks: Vec<String>) {
        self.state().member_disks = disks;
    }

    /// Sets whether this process has recently created the directory.
    pub(crate) fn set_newness(&self, newness: Newness) {
        self.state().newness = newness;
    }

    /// Whether this process has recently created the directory.
    #[must_use]
    pub(crate) fn is_new(&self) -> bool {
        self.state().newness != Newness::Established
    }

    /// Drops the record of a reinstatement, once the audit log has it.
    pub(crate) fn forget_reinstatement(&self) {
        self.state().reinstatement = None;
    }

    /// Every other node that is or was a member, without its mark.
    #[must_use]
    pub(crate) fn known_nodes(&self) -> Vec<KnownNode> {
        self.state().nodes.values().map(|node| KnownNode { seen: None, ..node.clone() }).collect()
    }

    /// The same, for other nodes. A restored node calls none gone before its first run: it has granted nothing, and
    /// may still yield to them.
    pub(super) fn published_nodes(&self) -> Vec<KnownNode> {
        let has_run = self.mark().is_some();
        self.known_nodes().into_iter().map(|node| KnownNode { gone: node.gone && has_run, ..node }).collect()
    }

    /// Whether the number of a node that joins has belonged to another data directory.
    #[must_use]
    pub(crate) fn is_number_used(&self, node: &Node) -> bool {
        let state = self.state();
        !state.nodes.contains_key(&node.disk) && state.nodes.values().any(|known| known.node_id == node.node_id)
    }

    /// Refuses this directory if it is new, knows no other node, and a call names another directory under this node's
    /// number. The only founder of a cluster asks no one before it creates one, also if it has merely lost its volume.
    pub(super) fn check_predecessor(&self, node_id: u64, meant_disk: &str, is_same_cluster: bool) {
        let state = self.state();
        let may_be_meant = match state.newness {
            Newness::Established => false,
            Newness::InNamedCluster => is_same_cluster,
            Newness::InUnnamedCluster => true,
        };
        if !meant_disk.is_empty() && meant_disk != state.disk && may_be_meant && state.nodes.is_empty() {
            self.refuse(format!(
                "node {node_id} lost its data directory: a running cluster knows it with another one. Mount its volume, or \
                 give it a new node_id, with `holdfast setup add` or --join (docs/operations/lost-disk.md)"
            ));
        }
    }

    /// Refuses this directory if a restore has left it behind. `theirs` are the nodes that a stranger knows, which has
    /// replied at the address `peer` of a member.
    pub(super) fn check_restore(&self, peer: &str, theirs: &[KnownNode]) {
        let state = self.state();
        let is_left_behind = match theirs.iter().find(|node| node.disk == state.disk) {
            Some(own) => own.gone,
            // This node may have joined after the backup. One that joins after the restore inherits which nodes are gone.
            None => theirs.iter().any(|node| node.gone && state.nodes.get(&node.disk).is_some_and(|known| !known.gone)),
        };
        if is_left_behind {
            self.refuse(format!(
                "{LEFT_BEHIND}{peer}. Keys that the former nodes have granted since may have been executed twice. Keep the \
                 directory, and follow docs/operations/outdated-data.md, also if the restore was a mistake"
            ));
        }
    }

    /// Refuses this node's directory for good. The first reason is kept.
    pub(crate) fn refuse(&self, reason: String) {
        self.refusal.send_if_modified(|kept| {
            let is_first = kept.is_empty();
            if is_first {
                *kept = reason;
            }
            is_first
        });
    }

    /// Records that a majority has forgotten committed entries, or when the flag for that ends. Returns whether the loss is
    /// new.
    pub(crate) fn record_lost_entries(&self, lost: LostEntries) -> bool {
        let place = if lost.region.is_empty() { &self.lost_globally } else { &self.lost_in_region };
        let is_first = place.set(lost.clone()).is_ok();
        let mut latest = self.latest_loss.lock().unwrap_or_else(PoisonError::into_inner);
        let known = latest.take().unwrap_or_else(|| lost.clone());
        let witness = known.node_id;
        latest.insert(later_loss(known, lost)).node_id != witness || is_first
    }

    /// The first report that the logs of this node lack committed entries, also if its flag has ended.
    #[must_use]
    pub(crate) fn lost_entries(&self) -> Option<&LostEntries> {
        self.lost_globally.get().or(self.lost_in_region.get())
    }

    /// The loss whose flag ends last.
    pub(crate) fn latest_loss(&self) -> Option<LostEntries> {
        self.lost_entries()?;
        self.latest_loss.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether an introduction is from a known node that is neither left behind by a restore nor a copy. What any other
    /// process has found concerns another history, such as that of a cloned cluster.
    pub(super) fn is_genuine(&self, disk: &str, theirs: &Introduction) -> bool {
        let is_current = |node: &KnownNode| !node.gone && node.seen.is_none_or(|seen| continues(&theirs.runs, seen));
        self.state().nodes.get(disk).is_some_and(is_current)
    }

    /// Why this node must not run on its directory, if it must not.
    #[must_use]
    pub(crate) fn refusal(&self) -> Option<String> {
        Some(self.refusal.borrow().clone()).filter(|reason| !reason.is_empty())
    }

    /// Waits until the directory is refused, and returns the reason.
    pub(crate) async fn until_refused(&self) -> String {
        let mut refusal = self.refusal.subscribe();
        refusal.wait_for(|reason| !reason.is_empty()).await.map(|reason| reason.clone()).unwrap_or_default()
    }
}

impl From<&Node> for KnownNode {
    fn from(node: &Node) -> Self {
        let Node { node_id, peer, api: _, disk, region } = node.clone();
        Self { node_id, disk, peer, region, seen: None, gone: false }
    }
}

impl From<KnownNode> for Node {
    fn from(known: KnownNode) -> Self {
        let KnownNode { node_id, disk, peer, region, seen: _, gone: _ } = known;
        Self { node_id, peer, api: String::new(), disk, region }
    }
}

/// The address of the restored node, if a refusal says that a restore has left this one behind.
#[must_use]
pub(crate) fn restored_peer(refusal: &str) -> Option<&str> {
    Some(refusal.strip_prefix(LEFT_BEHIND)?.split_once(". ")?.0)
}

/// Merges two reports. A node stops for good when it finds a loss, so two that name the same node are of the same loss. An
/// older program repeats that one without its end, which must not begin the flag anew.
fn later_loss(known: LostEntries, reported: LostEntries) -> LostEntries {
    if known.node_id == reported.node_id {
        let flagged_until_unix_ms = known.flagged_until_unix_ms.max(reported.flagged_until_unix_ms);
        let wider = if reported.region.is_empty() { reported } else { known };
        return LostEntries { flagged_until_unix_ms, ..wider };
    }
    let end =
        |lost: &LostEntries| (lost.flagged_until_unix_ms == 0, lost.flagged_until_unix_ms, lost.region.is_empty());
    if end(&reported) > end(&known) { reported } else { known }
}

fn last_mark(runs: &[Run], log_end: u64) -> Option<RunMark> {
    runs.last().map(|run| RunMark { number: run.number, id: run.id, log_end })
}

/// Whether the runs in an introduction continue from a mark. A sender that has omitted the run of the mark sends it once it
/// has seen the mark. The last run has no known end, because the messages of one run overtake each other.
fn continues(runs: &[Run], mark: RunMark) -> bool {
    let is_omitted = runs.len() < limits::MAX_RUNS && runs.first().is_some_and(|first| first.number > mark.number);
    !is_omitted && !mark.is_missing_in(runs, u64::MAX)
}

#[cfg(test)]
mod tests;
