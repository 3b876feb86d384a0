//! Restarts a group from the data of one directory, after its other members are lost for good.
//!
//! Every entry in the log counts as committed, also those that only this directory has: an entry too many is a grant
//! that no client received, while an entry too few would be a lost grant. Entries are added: the first makes this
//! node the only voter, the others have the caller's operations.
//!
//! Deliberately absent: whether the other members are really lost. No code can know that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::EntryPayload;

use crate::base::ids::{Epoch, GroupId, HomeId};
use crate::base::limits;
use crate::base::time::{LogTime, advance};
use crate::consensus::raft::log_store::LogBounds;
use crate::consensus::raft::types::{
    Address, EntryId, LogEntry, LoggedBatch, Members, NodeId, decode_entry, encode_entry, entry_id_from,
    stored_members_from,
};
use crate::rules::cluster_config;
use crate::rules::cluster_config::command::PolicySource;
use crate::rules::cluster_config::regions::Regions;
use crate::rules::multi_region::GlobalCommand;
use crate::rules::multi_region::command::{Adopt, AdoptRestored};
use crate::rules::multi_region::regional_epoch::EpochCommand;
use crate::rules::policy::set::{self, PolicySet};
use crate::storage::codec::CodecError;
use crate::storage::codec::batch::{Batch, LogOperation};
use crate::storage::store::{GroupStore, LogBatch, LogStore, StoreError};

/// Entries that are read at a time. Each may have a megabyte.
const READ_ENTRIES: u64 = 64;

/// The state of a group as recovered from a data directory.
pub(crate) struct RecoveredGroup {
    group: GroupId,
    last: EntryId,
    members: Members,
    epoch: Epoch,
    /// The homes of a global group.
    homes: BTreeSet<HomeId>,
    /// The highest incarnation of the region in a cluster of several.
    incarnation: u64,
    log_time: LogTime,
    /// The cluster configuration. Only partition 0 has one.
    cluster_config: cluster_config::ClusterConfig,
    /// The longest retention of any policy so far, in milliseconds, and the name of the policy.
    longest_retention: Option<(u64, String)>,
}

/// The longest retention of these policies, in milliseconds, and the name of the policy.
pub(crate) fn longest_retention_of(files: &[PolicySource]) -> Option<(u64, String)> {
    let files: Vec<set::Source<'_>> =
        files.iter().map(|file| set::Source { name: &file.name, text: &file.text }).collect();
    match PolicySet::parse(&files) {
        Ok(set) => {
            let policies = set.policies().iter();
            policies.map(|(name, policy)| (policy.complete.contract.retention_ms, format!("policy {name}"))).max()
        }
        // If the policies cannot be parsed, assume the longest retention that is allowed.
        Err(_) => Some((*limits::RETENTION_MS.end(), "a policy that this version cannot read".to_owned())),
    }
}

impl RecoveredGroup {
    /// Reads the group's state. `None` if the group was never created here.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn read(group: GroupId, log: &LogStore, store: &GroupStore) -> Result<Option<Self>, StoreError> {
        let state = store.state()?.unwrap_or_default();
        let (ends, applied) = (LogBounds::read(group, log)?, state.applied.as_ref().map(entry_id_from));
        ends.check_applied(group, applied)?;
        let Some(last) = ends.last else { return Ok(None) };
        let is_counted = |incarnation: &u64| *incarnation <= limits::MAX_INCARNATIONS;
        let mut recovered = Self {
            group,
            last,
            members: stored_members_from(state.membership)?.membership().clone(),
            epoch: Epoch(state.homes.iter().map(|home| home.open_epoch).max().unwrap_or_default()),
            homes: store.global().homes()?.into_iter().map(|(name, _)| name).collect(),
            // That of a restored single-region home is a time, and does not count.
            incarnation: state.homes.iter().map(|home| home.incarnation).filter(is_counted).max().unwrap_or_default(),
            log_time: LogTime::from_unix_ms(state.log_time_unix_ms),
            cluster_config: store.cluster_config()?,
            longest_retention: None,
        };
        for number in recovered.cluster_config.revisions.keys() {
            let files = store.revision(*number)?.map(|(_, files)| files).unwrap_or_default();
            recovered.longest_retention = recovered.longest_retention.max(longest_retention_of(&files));
        }
        // The state is that of the last flush. Later changes are in the log.
        let (mut next, end) = (applied.map_or(0, |id| id.index.saturating_add(1)), last.index.saturating_add(1));
        while next < end {
            let until = next.saturating_add(READ_ENTRIES).min(end);
            for (index, bytes) in log.entries(group, next, until)? {
                if index != next {
                    break;
                }
                recovered.replay(decode_entry(bytes)?);
                next = next.saturating_add(1);
            }
            if next < until {
                return Err(StoreError::Damaged(format!(
                    "group {group}: the log has no entry {next}, but has later ones"
                )));
            }
        }
        Ok(Some(recovered))
    }

    fn replay(&mut self, entry: LogEntry) {
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(members) => self.members = members,
            EntryPayload::Normal(logged) => {
                // If an operator accepted a jump of the clock, that entry precedes this one.
                self.log_time = advance(self.log_time, logged.batch.clock_unix_ms, 0, false).to;
                for operation in &logged.batch.operations {
                    if let LogOperation::Open { epoch, .. } = operation {
                        self.epoch = self.epoch.max(*epoch);
                    }
                    if let LogOperation::Epoch { command: EpochCommand::Restore { incarnation }, .. } = operation {
                        self.incarnation = self.incarnation.max(*incarnation);
                    }
                    if let LogOperation::Global(global) = operation
                        && let GlobalCommand::Adopt(Adopt { home, epoch, .. })
                        | GlobalCommand::AdoptRestored(AdoptRestored { home, epoch, .. }) = &global.command
                    {
                        self.homes.insert(home.clone());
                        self.epoch = self.epoch.max(*epoch);
                    }
                    if let LogOperation::AcceptClock { up_to_unix_ms, .. } = operation {
                        self.log_time = self.log_time.max(LogTime::from_unix_ms(*up_to_unix_ms));
                    }
                    if let LogOperation::Config(command) = operation
                        && let Some(next) = cluster_config::decide(&self.cluster_config, command, self.log_time).state
                    {
                        if next.revision() > self.cluster_config.revision() {
                            self.longest_retention =
                                self.longest_retention.take().max(longest_retention_of(&next.sources));
                        }
                        self.cluster_config = next;
                    }
                }
            }
        }
    }

    /// The group's id.
    #[must_use]
    pub(crate) fn group(&self) -> GroupId {
        self.group
    }

    /// The members, voters and learners.
    #[must_use]
    pub(crate) fn members(&self) -> BTreeMap<NodeId, Address> {
        self.members.nodes().map(|(node_id, at)| (*node_id, Address::clone(at))).collect()
    }

    /// The latest epoch that was opened for any home.
    #[must_use]
    pub(crate) fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The homes of a global group.
    #[must_use]
    pub(crate) fn homes(&self) -> &BTreeSet<HomeId> {
        &self.homes
    }

    /// The highest incarnation that the region had in a cluster of several.
    #[must_use]
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Log time.
    #[must_use]
    pub(crate) fn log_time(&self) -> LogTime {
        self.log_time
    }

    /// The longest retention of any policy so far, in milliseconds, and the name of the policy. `None` if this group
    /// has no policies.
    #[must_use]
    pub(crate) fn longest_retention(&self) -> Option<&(u64, String)> {
        self.longest_retention.as_ref()
    }

    /// The registered regions. Only partition 0 has any.
    #[must_use]
    pub(crate) fn regions(&self) -> &Regions {
        &self.cluster_config.regions
    }

    /// The cluster configuration. Only partition 0 has one.
    #[must_use]
    pub(crate) fn cluster_config(&self) -> &cluster_config::ClusterConfig {
        &self.cluster_config
    }

    /// Adds entries to a write of the log: the first makes one node the only voter, the others have the first
    /// operations of the new group.
    ///
    /// # Errors
    /// If openraft refuses the node as a member.
    pub(crate) fn append_restart(
        &self,
        (me, at): (NodeId, Address),
        (now, operations): (LogTime, Vec<LogOperation>),
        batch: &mut LogBatch,
    ) -> Result<(), StoreError> {
        let sole_voter = Members::new(vec![BTreeSet::from([me])], BTreeMap::from([(me, Arc::new(at))]))
            .map_err(|_| CodecError::Field { what: "a log entry", field: "membership" })?;
        // A restore raises the cluster to the newest version, so its entries are dated.
        let batches = operations.chunks(limits::MAX_BATCH_OPERATIONS).map(|part| {
            EntryPayload::Normal(LoggedBatch::new(Batch {
                clock_unix_ms: now.unix_ms(),
                is_dated: true,
                operations: part.to_vec(),
            }))
        });
        let payloads = [EntryPayload::Membership(sole_voter)].into_iter().chain(batches);
        for (after, payload) in (1..).zip(payloads) {
            let log_id = EntryId { index: self.last.index.saturating_add(after), ..self.last };
            batch.put_entry(self.group, log_id.index, encode_entry(&LogEntry { log_id, payload }));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderId as _;

    use super::*;
    use crate::consensus::raft::types::Leader;

    const DAY_MS: u64 = 86_400_000;

    /// A group that was flushed one day after the Unix epoch.
    fn flushed() -> RecoveredGroup {
        RecoveredGroup {
            group: GroupId(0),
            last: EntryId::new(Leader::new(1, 1).to_committed(), 7),
            members: Members::default(),
            epoch: Epoch::FIRST,
            homes: BTreeSet::new(),
            incarnation: 0,
            log_time: LogTime::from_unix_ms(DAY_MS),
            cluster_config: cluster_config::ClusterConfig::default(),
            longest_retention: None,
        }
    }

    fn follow(recovered: &mut RecoveredGroup, clock_unix_ms: u64, operations: Vec<LogOperation>) {
        let payload = EntryPayload::Normal(LoggedBatch::new(Batch { clock_unix_ms, is_dated: false, operations }));
        recovered.replay(LogEntry { log_id: recovered.last, payload });
    }

    /// A policy may have become shorter since, but earlier keys are kept for the retention that was promised.
    #[test]
    fn the_longest_retention_is_that_of_any_revision() {
        let mut recovered = flushed();
        for (expected, retention) in [(0, "2d"), (1, "30d"), (2, "3d")] {
            let text =
                format!("[policy.charges]\nendpoints = [\"a\"]\nseverity = \"high\"\nretention = \"{retention}\"\n");
            let sources = vec![PolicySource { name: "a.toml".to_owned(), text }];
            let kind = cluster_config::ConfigChange::SetPolicies { expected, sources, policies: Vec::new() };
            let signature = cluster_config::Signature { actor: "me".into(), reason: "a test".into() };
            let command = cluster_config::ConfigCommand { signature, kind };
            follow(&mut recovered, DAY_MS, vec![LogOperation::Config(Box::new(command))]);
        }
        assert_eq!(recovered.longest_retention(), Some(&(30 * DAY_MS, "policy charges".to_owned())));
        let unknown =
            longest_retention_of(&[PolicySource { name: "a.toml".to_owned(), text: "of a later version".to_owned() }]);
        assert!(unknown.is_some_and(|(retention_ms, _)| retention_ms == 400 * DAY_MS));
    }

    /// The flushed state may be days old when a node dies. With a log time that is too early, warnings would end too
    /// soon.
    #[test]
    fn log_time_includes_entries_after_the_last_flush() {
        let mut recovered = flushed();
        let mut after = |clock_unix_ms, operations| {
            follow(&mut recovered, clock_unix_ms, operations);
            recovered.log_time().unix_ms()
        };
        assert_eq!(after(DAY_MS + 60_000, vec![LogOperation::Tick]), DAY_MS + 60_000);
        assert_eq!(after(3 * DAY_MS, vec![LogOperation::Tick]), DAY_MS + 60_000, "no operator has accepted the jump");
        let accept = LogOperation::AcceptClock { up_to_unix_ms: 3 * DAY_MS, delays_expiry: false, signature: None };
        assert_eq!(after(3 * DAY_MS, vec![accept]), 3 * DAY_MS);
        assert_eq!(after(DAY_MS, vec![LogOperation::Tick]), 3 * DAY_MS, "it never goes back");
    }
}
