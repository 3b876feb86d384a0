//! Runs a workload on a cluster, and checks its history.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use serde::Serialize;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::checker::multi_region::{self, LostPeriod};
use crate::checker::{self, Rule, Violation};
use crate::cluster::{self, Cluster};
use crate::harness;
use crate::history::{Call, History, KeyId, OnLapse, OperationOutcome, Recorded};
use crate::invocation::TENANT;
use crate::workload::{self, Workload};

const WORKERS: u64 = 24;
/// Clients that request every key again at the end.
const VERIFIERS: u64 = 32;
/// Maximum number of violations that are printed with the calls of their keys.
const MAX_PRINTED: usize = 5;
/// One key in this many is requested from every node.
const ALL_NODES_ONE_IN: u32 = 5;
/// The kind that counts violations that a conflict between regions explains.
const IN_CONFLICT: &str = "in conflict";
/// The kind that counts responses of a region that did not know its successor yet. They count as refused, too.
const OUTDATED: &str = "outdated";
/// The kind that counts calls whose key was in doubt. They count as refused, too.
pub const IN_DOUBT: &str = "in doubt";

/// A running workload.
pub struct RunningWorkload {
    pub workload: Arc<Workload>,
    pub lost_periods: Vec<LostPeriod>,
    workers: JoinSet<()>,
    end: watch::Sender<bool>,
}

impl RunningWorkload {
    pub fn start(cluster: &Cluster, on_lapse: OnLapse, seed: u64) -> Self {
        Self::start_clients(cluster, on_lapse, seed, WORKERS)
    }

    /// Like [`RunningWorkload::start`], with `many` clients.
    pub fn start_clients(cluster: &Cluster, on_lapse: OnLapse, seed: u64, many: u64) -> Self {
        Self::spawn(cluster, on_lapse, seed, many, on_lapse == OnLapse::Regrant)
    }

    /// Starts clients for nodes before 0.10.0, which refuse `repeatable` in JSON. The cluster needs a policy with `regrant`.
    pub fn start_before_upgrade(cluster: &Cluster, seed: u64) -> Self {
        Self::spawn(cluster, OnLapse::Regrant, seed, WORKERS, false)
    }

    fn spawn(cluster: &Cluster, on_lapse: OnLapse, seed: u64, many: u64, is_repeatable: bool) -> Self {
        let (end, over) = watch::channel(false);
        let workload = Workload::new(seed, on_lapse, cluster.target(), over, cluster.has_several_regions());
        workload.is_repeatable.store(is_repeatable, std::sync::atomic::Ordering::Relaxed);
        let mut workers = JoinSet::new();
        for number in 0..many {
            workers.spawn(workload.worker(number).run());
        }
        Self { workload, lost_periods: Vec::new(), workers, end }
    }

    /// Stops the clients. Their history is kept for [`RunningWorkload::check`].
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        self.end.send(true)?;
        while let Some(ended) = self.workers.join_next().await {
            ended?;
        }
        Ok(())
    }

    /// Stops the clients, requests every key once more, checks the history, and stops the nodes.
    ///
    /// # Errors
    /// [`BrokenPromises`] if promises were broken; any other error if the history could not be checked.
    pub async fn check(mut self, cluster: &mut Cluster, seed: u64) -> anyhow::Result<OutcomeCounts> {
        cluster.until_serving(cluster::SERVING_DEADLINE).await?;
        self.stop().await?;
        cluster.until_caught_up().await?;
        cluster.until_replicated().await?;
        request_every_key(&self.workload).await?;
        self.workload.add_events(cluster.events());
        let found = cluster.conflicts(*cluster.nodes().first().context("no node")?).await?;
        let conflicts = found.into_iter().filter(|conflict| conflict.tenant == TENANT);
        let conflicts = conflicts.map(|conflict| conflict.key).collect();
        let kinds = match check_with_conflicts(&self.workload, seed, &conflicts, &self.lost_periods) {
            Ok(kinds) => kinds,
            Err(broken) => {
                let key = workload::key_text(broken.key);
                harness::report(&cluster.responses_of_nodes(&format!("/v1/keys/{TENANT}/{key}")).await);
                return Err(broken.into());
            }
        };
        for node in cluster.nodes() {
            cluster.terminate(node).await?;
        }
        Ok(kinds)
    }
}

/// Retries every request, so that the history has the final state of every key.
pub async fn request_every_key(workload: &Arc<Workload>) -> anyhow::Result<()> {
    let mut verifiers = JoinSet::new();
    for number in 0..VERIFIERS {
        let mut worker = workload.worker(1_000 + number);
        let keys = workload.keys();
        verifiers.spawn(async move {
            for key in (0..keys).filter(|key| u64::from(*key) % VERIFIERS == number) {
                // Only some keys are requested from every replica. All of them would take as long as the test itself.
                if key % ALL_NODES_ONE_IN == 0 {
                    worker.verify_on_all_nodes(KeyId(key)).await;
                } else {
                    worker.verify(KeyId(key)).await;
                }
            }
        });
    }
    while let Some(ended) = verifiers.join_next().await {
        ended?;
    }
    Ok(())
}

/// The error of a history with broken promises.
#[derive(Debug)]
pub struct BrokenPromises {
    /// The key of the first violation.
    pub key: KeyId,
    text: String,
}

impl std::fmt::Display for BrokenPromises {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for BrokenPromises {}

/// How often each kind of answer occurred.
#[derive(Clone, Debug, Default, Serialize)]
pub struct OutcomeCounts(BTreeMap<&'static str, usize>);

impl OutcomeCounts {
    pub fn count(&self, kind: &str) -> usize {
        self.0.get(kind).copied().unwrap_or_default()
    }

    /// Checks that each of these kinds occurred. Without them the verdict means little.
    ///
    /// # Errors
    /// The first one that did not occur.
    pub fn require(&self, expected: &[&str]) -> anyhow::Result<()> {
        for kind in expected {
            ensure!(self.count(kind) > 0, "the workload got no {kind:?}: {self:?}");
        }
        Ok(())
    }

    /// Checks that callers were not affected by the operations on the regions: every call has a response, none was
    /// refused or in doubt, and none needs a conflict to explain it. The conflict ledger may still have entries,
    /// because workers report some outcomes late. For simulations: a pause of a real machine can use up a
    /// lease of 200 ms.
    ///
    /// # Errors
    /// If callers were affected, or made no calls.
    pub fn require_undisturbed(&self) -> anyhow::Result<()> {
        self.require(&["granted", "replay", "completed"])?;
        for (kind, allowed) in [("refused", self.count(OUTDATED)), ("no answer", 0), (IN_CONFLICT, 0)] {
            ensure!(self.count(kind) <= allowed, "callers were affected, {kind:?}: {self:?}");
        }
        Ok(())
    }
}

/// Checks the whole history.
pub fn check_history(workload: &Workload, seed: u64) -> Result<OutcomeCounts, BrokenPromises> {
    check_with_conflicts(workload, seed, &BTreeSet::new(), &[])
}

/// Like [`check_history`], with the keys that are in conflict, and the periods in which regions were declared lost.
pub fn check_with_conflicts(
    workload: &Workload,
    seed: u64,
    conflicts: &BTreeSet<String>,
    declared_lost: &[LostPeriod],
) -> Result<OutcomeCounts, BrokenPromises> {
    let history = workload.take_history();
    let mut kinds = count_outcomes(&history);
    kinds.0.extend([(IN_DOUBT, workload.in_doubt()), (OUTDATED, workload.outdated())]);
    let summary = format!("{} keys, {} calls, {:?}", workload.keys(), history.ops.len(), kinds.0);
    harness::report(&summary);
    for (why, count) in workload.unanswered().iter().take(MAX_PRINTED) {
        harness::report(&format!("no response, {count} times: {why}"));
    }
    let unexpected = workload.unexpected_failures();
    if let Some((key, _)) = unexpected.first() {
        let text = format!("SEED={seed}: unexpected failures: {unexpected:#?}");
        return Err(BrokenPromises { key: *key, text });
    }
    let history = if workload.has_several_regions() { multi_region::normalize_resends(history) } else { history };
    let history = multi_region::normalize_lost_tails(history, declared_lost);
    let (again, flagged) = (
        multi_region::granted_again(&history, declared_lost),
        multi_region::flagged_while_lost(&history, declared_lost),
    );
    let explains = |violation: &Violation| {
        let is_again = again.contains(&violation.key);
        match violation.rule {
            Rule::GrantedTwice => is_again,
            Rule::NotLinear if flagged.contains(&violation.key) => true,
            rule => {
                multi_region::can_be_conflict(rule)
                    && (is_again || conflicts.contains(&workload::key_text(violation.key)))
            }
        }
    };
    let found = checker::check(&history, workload.on_lapse());
    let (explained, violations): (Vec<_>, Vec<_>) = found.into_iter().partition(explains);
    for one in explained.iter().take(MAX_PRINTED) {
        harness::report(&format!("explained by a conflict: {one}"));
    }
    if !explained.is_empty() {
        kinds.0.insert(IN_CONFLICT, explained.len());
    }
    if let Some(first) = violations.first() {
        let printed: Vec<String> = violations.iter().take(MAX_PRINTED).map(ToString::to_string).collect();
        let (count, printed) = (violations.len(), printed.join("\n"));
        let text = format!("SEED={seed}: {count} broken promises, the first {MAX_PRINTED}:\n{printed}\n{summary}");
        return Err(BrokenPromises { key: first.key, text });
    }
    Ok(kinds)
}

fn count_outcomes(history: &History) -> OutcomeCounts {
    let mut kinds = OutcomeCounts::default();
    for op in &history.ops {
        let kind = match op.answer {
            OperationOutcome::Granted { .. } if matches!(op.call, Call::Claim { .. }) => "claimed",
            OperationOutcome::Granted { repeated: true, .. } => "granted again for the same nonce",
            OperationOutcome::Granted { flagged: true, .. } => "granted as a possible duplicate",
            OperationOutcome::Granted { checkpoint: Some(_), .. } => "granted with a checkpoint",
            OperationOutcome::Granted { .. } => "granted",
            OperationOutcome::Replay(_) => "replay",
            OperationOutcome::Mismatch => "mismatch",
            OperationOutcome::InProgress => "in progress",
            OperationOutcome::OutcomeUnknown => "outcome unknown",
            OperationOutcome::Completed(Recorded::Answer) => "completed",
            OperationOutcome::Completed(Recorded::Repeated) => "completed again",
            OperationOutcome::Completed(Recorded::Late) => "completed late",
            OperationOutcome::Released => "released",
            OperationOutcome::Extended => "extended",
            OperationOutcome::Checkpointed => "checkpointed",
            OperationOutcome::NotClaimable => "not claimable",
            OperationOutcome::StaleToken => "stale token",
            OperationOutcome::Refused => "refused",
            OperationOutcome::Unknown => "no answer",
        };
        *kinds.0.entry(kind).or_default() += 1;
    }
    kinds
}

#[test]
fn a_call_without_a_response_counts_as_disturbed() {
    let with = |kind| OutcomeCounts([("granted", 3), ("replay", 2), ("completed", 1), (kind, 1)].into());
    assert!(with("stale token").require_undisturbed().is_ok());
    for kind in ["refused", "no answer", IN_CONFLICT] {
        assert!(with(kind).require_undisturbed().is_err(), "{kind}");
    }
    assert!(OutcomeCounts::default().require_undisturbed().is_err(), "no call was made");
}
