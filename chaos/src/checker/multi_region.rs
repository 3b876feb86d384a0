//! Adapts histories of several regions for the checker, which assumes one.
//!
//! * A region that was succeeded may respond with an outdated state of a key: [`LatestEpochs`].
//! * A call that got no response may be sent again to another region, which responds differently:
//!   [`normalize_resends`].
//! * If a region fails before it has replicated an outcome, the key may get a second one. When the region returns, the
//!   two are a conflict, which may explain what the checker finds: [`can_be_conflict`].
//! * While such a region is declared lost, its successor shows the key as in progress: [`normalize_lost_tails`].

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::time::Duration;

use holdfast_client::proto::v1 as api;

use super::Rule;
use crate::history::{Call, History, KeyId, Op, OperationOutcome, Recorded};

/// A region that was declared lost.
#[derive(Clone, Debug)]
pub struct LostPeriod {
    /// When its nodes had ended.
    pub down_at: Duration,
    /// From the declaration until its tail was merged. Others may have granted its keys again in this time, flagged.
    pub declared: Range<Duration>,
}

/// The latest epoch of each home and partition in any response.
#[derive(Clone, Debug, Default)]
pub struct LatestEpochs(BTreeMap<(String, u32), u64>);

impl LatestEpochs {
    /// Records the epoch of a response.
    pub fn record(&mut self, at: Option<&api::Epoch>) {
        if let Some(at) = at {
            let latest = self.0.entry((at.home.clone(), at.partition)).or_default();
            *latest = at.epoch.max(*latest);
        }
    }

    /// Replaces an answer by `Refused` if it may be outdated: it comes from a region that was succeeded and does not
    /// know it yet, so the key may have changed since. Such a region grants nothing.
    pub fn normalize(&self, answer: OperationOutcome, at: Option<&api::Epoch>) -> OperationOutcome {
        let latest = |at: &api::Epoch| self.0.get(&(at.home.clone(), at.partition)).copied().unwrap_or_default();
        let is_over = at.is_some_and(|at| at.epoch < latest(at));
        let says_little = matches!(
            answer,
            OperationOutcome::InProgress | OperationOutcome::OutcomeUnknown | OperationOutcome::NotClaimable
        );
        if is_over && says_little { OperationOutcome::Refused } else { answer }
    }

    /// The latest epoch of a home in any partition; 1 if none was seen.
    pub fn latest(&self, home: &str) -> u64 {
        self.0.iter().filter(|((of, _), _)| of == home).map(|(_, epoch)| *epoch).max().unwrap_or(1)
    }

    /// Whether any home has reached its second epoch: another region may have taken over before everything was
    /// replicated.
    pub fn any_succeeded(&self) -> bool {
        self.0.values().any(|latest| *latest > 1)
    }
}

/// Normalizes the answers to calls that are sent again after they got no response. They may reach a region that took
/// over since. It knows the state of the key, but not which responses were returned: a completion counts as late or
/// repeated there, and a released grant as stale.
pub fn normalize_resends(mut history: History) -> History {
    let mut without_response: HashMap<(KeyId, Call), u64> = HashMap::new();
    for op in history.ops.iter().filter(|op| op.answer == OperationOutcome::Unknown) {
        let first_ns = without_response.entry((op.key, op.call)).or_insert(op.invoked_ns);
        *first_ns = op.invoked_ns.min(*first_ns);
    }
    for op in &mut history.ops {
        if without_response.get(&(op.key, op.call)).is_some_and(|first_ns| *first_ns < op.invoked_ns) {
            op.answer = match (op.call, op.answer) {
                (Call::Complete { .. }, OperationOutcome::Completed(_)) => {
                    OperationOutcome::Completed(Recorded::Repeated)
                }
                (Call::Release { .. }, OperationOutcome::StaleToken) => OperationOutcome::Refused,
                (_, answer) => answer,
            };
        }
    }
    history
}

/// Replaces `InProgress` by `Refused` where a lost region had replicated a grant but not its completion: the grant
/// counts as in progress then (R6). The answer is from a later epoch than the grant's, while a region is declared lost,
/// and no call that began after that region's end has shown the key as completed.
pub fn normalize_lost_tails(mut history: History, lost: &[LostPeriod]) -> History {
    let mut completed: HashMap<KeyId, Vec<Op>> = HashMap::new();
    let shows_completion = |op: &&Op| matches!(op.answer, OperationOutcome::Completed(_) | OperationOutcome::Replay(_));
    history.ops.iter().filter(shows_completion).for_each(|op| completed.entry(op.key).or_default().push(*op));
    let at = Duration::from_nanos;
    for op in history.ops.iter_mut().filter(|op| op.answer == OperationOutcome::InProgress) {
        let earlier = || completed.get(&op.key).into_iter().flatten().filter(|one| one.returned_ns < op.invoked_ns);
        let is_of_earlier_epoch =
            |one: &Op| matches!(one.call, Call::Complete { token, .. } if Some(token.epoch) < op.epoch);
        let hides = |period: &LostPeriod| {
            let is_meanwhile = period.declared.start <= at(op.returned_ns) && at(op.invoked_ns) < period.declared.end;
            is_meanwhile && earlier().all(|one| at(one.invoked_ns) < period.down_at)
        };
        if earlier().any(is_of_earlier_epoch) && lost.iter().any(hides) {
            op.answer = OperationOutcome::Refused;
        }
    }
    history
}

/// Keys that a region may have granted again while another one was declared lost, in one of the periods `lost`:
/// they were requested before it, and in it they were granted in a later epoch with the flag, or a `Reserve` got no
/// response.
pub fn granted_again(history: &History, lost: &[LostPeriod]) -> BTreeSet<KeyId> {
    let mut again = BTreeSet::new();
    for period in lost {
        let invoked = |op: &Op| Duration::from_nanos(op.invoked_ns);
        let mut before = BTreeMap::<KeyId, u64>::new();
        for op in history.ops.iter().filter(|op| invoked(op) < period.declared.start) {
            let epoch = before.entry(op.key).or_default();
            if let OperationOutcome::Granted { token, .. } = op.answer {
                *epoch = token.epoch.max(*epoch);
            }
        }
        let meanwhile = history.ops.iter().filter(|op| period.declared.contains(&invoked(op)));
        again.extend(meanwhile.filter_map(|op| {
            let known = before.get(&op.key)?;
            let may_be = match (op.call, op.answer) {
                (Call::Reserve { .. }, OperationOutcome::Granted { token, flagged, .. }) => {
                    flagged && token.epoch > *known
                }
                (Call::Reserve { .. }, OperationOutcome::Unknown) => true,
                _ => false,
            };
            may_be.then_some(op.key)
        }));
    }
    again
}

/// Keys that were granted with the flag while a region was declared lost. An opaque key may be flagged even if it is
/// new.
pub fn flagged_while_lost(history: &History, lost: &[LostPeriod]) -> BTreeSet<KeyId> {
    let is_meanwhile = |op: &&Op| {
        let invoked = Duration::from_nanos(op.invoked_ns);
        lost.iter().any(|period| period.declared.contains(&invoked))
    };
    let flagged = history.ops.iter().filter(|op| matches!(op.answer, OperationOutcome::Granted { flagged: true, .. }));
    flagged.filter(is_meanwhile).map(|op| op.key).collect()
}

/// Whether a conflict of the key in the regions' ledger can explain a violation of this rule.
pub fn can_be_conflict(rule: Rule) -> bool {
    match rule {
        Rule::CompletionLost | Rule::ReplayDiffers | Rule::NotLinear => true,
        Rule::GrantedTwice
        | Rule::TokenShared
        | Rule::TokenOrder
        | Rule::MismatchReplayed
        | Rule::ReplayInvented
        | Rule::DuplicateHidden
        | Rule::SeenIgnored
        | Rule::TooManyCalls => false,
    }
}
