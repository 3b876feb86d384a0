//! Checks a history. Pure: no clock, no randomness, no I/O.
//!
//! The calls of each key are checked in two steps. [`invariants`] checks invariants one by one, so that a violation has
//! a name: nothing acknowledged is lost, no key is granted twice, tokens grow, a mismatch never replays, a replay is
//! byte-exact. If it finds nothing, [`linearizability`] checks whether *some* order of the calls explains every
//! response. That catches what no rule names: an `in_progress` without a holder, a stale token that was current, a lost
//! checkpoint, a completion that disappears and returns.
//!
//! A call without a response is indefinite. It may have taken effect at any time until its process ended, or never, and
//! the verdict does not depend on which. In a region there is no such end: one node may commit an entry long after the
//! node that received it has died. A call that failed as definite never took effect.
//!
//! Both steps assume one region. [`multi_region`] adapts the histories of several.
//!
//! Leases are checked in one direction only. A lease cannot have ended earlier than its length after it was requested.
//! The store may notice the end at any later time, and a restart starts the lease again.

pub mod invariants;
pub mod linearizability;
pub mod multi_region;
#[cfg(test)]
mod self_test;

use std::collections::BTreeMap;
use std::fmt;

use crate::history::{History, KeyId, OnLapse, Op};

/// The invariants, each named by its violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// A second token was granted while the first grant could neither have lapsed nor been released.
    GrantedTwice,
    /// A completed key was granted or in progress again, or its response was missing.
    CompletionLost,
    /// Two attempts got the same token.
    TokenShared,
    /// A later grant has a smaller token.
    TokenOrder,
    /// A request got the response of another one.
    MismatchReplayed,
    /// Two replays of a key differ, or one differs from the acknowledged completion.
    ReplayDiffers,
    /// A replay has a response that no client sent.
    ReplayInvented,
    /// A second grant is not flagged, though the first may have executed.
    DuplicateHidden,
    /// A response reflects an older state than the caller had seen.
    SeenIgnored,
    /// No order of the calls explains the responses.
    NotLinear,
    /// The search for an order exceeded its limit: the workload made too many calls for one key.
    TooManyCalls,
}

/// A violation, with the calls of its key.
#[derive(Clone, Debug)]
pub struct Violation {
    pub rule: Rule,
    pub key: KeyId,
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} on {:?}: {}", self.rule, self.key, self.what)
    }
}

/// All violations in a history, at most one for each key and rule.
pub fn check(history: &History, on_lapse: OnLapse) -> Vec<Violation> {
    let mut keys: BTreeMap<KeyId, Vec<Op>> = BTreeMap::new();
    for op in &history.ops {
        keys.entry(op.key).or_default().push(*op);
    }
    let mut violations = Vec::new();
    for (key, mut ops) in keys {
        ops.sort_by_key(|op| op.invoked_ns);
        let of_key = KeyHistory { history, ops: &ops, on_lapse };
        let mut found = invariants::check(&of_key);
        if found.is_empty() {
            found.extend(linearizability::check(&of_key));
        }
        let calls = format_calls(&of_key);
        violations.extend(found.into_iter().map(|(rule, what)| Violation {
            rule,
            key,
            what: format!("{what}\n{calls}"),
        }));
    }
    violations
}

/// The calls of one key, ordered by invocation.
pub struct KeyHistory<'a> {
    pub history: &'a History,
    pub ops: &'a [Op],
    pub on_lapse: OnLapse,
}

/// Formats the calls of a key, one a line, with times in milliseconds.
fn format_calls(of_key: &KeyHistory<'_>) -> String {
    let ms = |ns: u64| ns / 1_000_000;
    let lines = of_key.ops.iter().map(|op| {
        let (from, to, node) = (ms(op.invoked_ns), ms(op.returned_ns), op.node);
        format!("  {from:>9}..{to:<9} {node}: {:?} -> {:?}", op.call, op.answer)
    });
    let deaths = of_key.history.deaths_ns.iter().map(|death| format!("  {:>9} the process ended", ms(*death)));
    let events = of_key.history.events.iter().map(|(at, event)| format!("  {:>9} {event}", ms(*at)));
    let (first, last) = (of_key.ops.first(), of_key.ops.last());
    let shown = |line: &String| {
        let at: u64 = line.trim_start().split(['.', ' ']).next().and_then(|at| at.parse().ok()).unwrap_or_default();
        first.is_some_and(|op| ms(op.invoked_ns) <= at) && last.is_some_and(|op| at <= ms(op.returned_ns))
    };
    let mut all: Vec<String> = lines.chain(deaths.chain(events).filter(shown)).collect();
    all.sort_by_key(|line| {
        line.trim_start().split(['.', ' ']).next().and_then(|at| at.parse::<u64>().ok()).unwrap_or_default()
    });
    all.join("\n")
}
