//! Runs one cycle: Reserve, Complete, and for some keys a replay. Checks each answer.

use std::cell::{Cell, RefCell};

use holdfast_client::client::{Client, Error, Grant, Outcome, Recorded};

use crate::base::clock::{Monotonic, monotonic};
use crate::cli::bench::dataset::Dataset;
use crate::cli::bench::schedule::{CycleStart, Schedule};
use crate::cli::bench::stats::{Operation, Stats};

/// State that the clients of one thread share. They all run on that thread, so it needs no locks.
#[derive(Debug)]
pub(super) struct ThreadState {
    /// Makes keys and responses.
    pub(super) source: Dataset,
    /// The fraction of keys that are replayed.
    pub(super) replay_share: f64,
    /// Whether calls are retried, so that a node may report one as repeated.
    pub(super) retries_calls: bool,
    /// When cycles start.
    pub(super) schedule: Schedule,
    /// The counters and latencies.
    pub(super) tally: RefCell<Stats>,
    /// When the last measured cycle ended.
    pub(super) last_end: Cell<Monotonic>,
    /// The number of answers and failures so far. It shows whether a node is slow or does not answer.
    pub(super) answers: Cell<u64>,
    /// The number of cycles in progress.
    pub(super) in_flight: Cell<u64>,
    /// The number of the next key. The upper bits identify the thread.
    pub(super) next: Cell<u64>,
}

/// How a cycle ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CycleResult {
    /// Every call was answered.
    Completed,
    /// A call failed. The failure is counted.
    Failed,
}

/// Runs one cycle with a new key.
pub(super) async fn run(client: &Client, shared: &ThreadState, start: CycleStart) -> CycleResult {
    let number = shared.next.get();
    shared.next.set(number.wrapping_add(1));
    shared.in_flight.set(shared.in_flight.get().saturating_add(1));
    let ended = run_calls(client, shared, number, start).await;
    shared.in_flight.set(shared.in_flight.get().saturating_sub(1));
    match ended {
        Ok(()) => CycleResult::Completed,
        Err((operation, error)) => {
            shared.count_answer();
            shared.tally.borrow_mut().record_failure(operation, error.code().to_owned());
            CycleResult::Failed
        }
    }
}

async fn run_calls(
    client: &Client,
    shared: &ThreadState,
    number: u64,
    start: CycleStart,
) -> Result<(), (Operation, Error)> {
    let reserved = client.reserve(shared.source.reserve(number)).await;
    let reserved = reserved.map_err(|error| (Operation::Reserve, error))?;
    let granted_at = shared.record_latency(Operation::Reserve, start.at, start);
    let Some(grant) = shared.check_first_grant(number, reserved) else { return Ok(()) };

    let completed = grant.complete(shared.source.envelope(number)).await;
    let completed = completed.map_err(|error| (Operation::Complete, error))?;
    let completed_at = shared.record_latency(Operation::Complete, granted_at, start);
    shared.check_completion(number, completed.recorded);
    if start.measured {
        shared.tally.borrow_mut().record_latency(Operation::Cycle, completed_at.since(start.at));
        shared.last_end.set(completed_at);
    }
    if !is_replayed(number, shared.replay_share) {
        return Ok(());
    }
    let replayed = client.reserve(shared.source.reserve(number)).await;
    let replayed = replayed.map_err(|error| (Operation::Replay, error))?;
    shared.record_latency(Operation::Replay, completed_at, start);
    shared.check_replay(number, replayed);
    Ok(())
}

impl ThreadState {
    fn count_answer(&self) {
        self.answers.set(self.answers.get().wrapping_add(1));
    }

    /// Counts an answered call that began at `since`, and returns when it ended.
    fn record_latency(&self, operation: Operation, since: Monotonic, start: CycleStart) -> Monotonic {
        let now = monotonic();
        self.count_answer();
        if start.measured {
            self.tally.borrow_mut().record_latency(operation, now.since(since));
        }
        now
    }

    fn record_wrong(&self, number: u64, what: &str) {
        self.tally.borrow_mut().record_wrong(&self.source.key(number), what);
    }

    /// Returns the grant if it is a first one. Any other outcome is wrong for a new key.
    fn check_first_grant(&self, number: u64, outcome: Outcome) -> Option<Grant> {
        let Outcome::Granted(grant) = outcome else {
            self.record_wrong(number, &format!("reserve of a new key returned {}", outcome_name(&outcome)));
            return None;
        };
        let (attempt, flagged, repeated) = (grant.attempt(), grant.possible_duplicate(), grant.repeated());
        if attempt == 1 && !flagged && (!repeated || self.retries_calls) {
            return Some(grant);
        }
        let what =
            format!("a new key was granted as attempt {attempt}, possible_duplicate {flagged}, repeated {repeated}");
        self.record_wrong(number, &what);
        None
    }

    fn check_completion(&self, number: u64, recorded: Recorded) {
        match recorded {
            Recorded::Answer => {}
            Recorded::Repeated if self.retries_calls => {}
            Recorded::Repeated => self.record_wrong(number, "the first completion was recorded as repeated"),
            Recorded::Late => self.record_wrong(number, "the only completion was recorded as late, after another one"),
        }
    }

    fn check_replay(&self, number: u64, outcome: Outcome) {
        if let Outcome::Replay(replay) = outcome {
            let mut tally = self.tally.borrow_mut();
            tally.replays_compared = tally.replays_compared.saturating_add(1);
            if let Err(wrong) = self.source.check(number, &replay) {
                tally.record_wrong(&self.source.key(number), &wrong);
            }
        } else if let Outcome::Granted(_) = outcome {
            self.record_wrong(number, "double grant: a completed key was granted again");
        } else {
            self.record_wrong(number, &format!("reserve of a completed key returned {}", outcome_name(&outcome)));
        }
    }
}

/// Whether a key is replayed. Spreads the replays evenly: for a share of 0.2, two of every ten keys.
fn is_replayed(number: u64, share: f64) -> bool {
    // The lower 32 bits are exact in a double, and the products are exact enough.
    let number = f64::from(number as u32);
    ((number + 1.0) * share).floor() > (number * share).floor()
}

fn outcome_name(outcome: &Outcome) -> &'static str {
    match outcome {
        Outcome::Granted(_) => "granted",
        Outcome::Replay(_) => "replay",
        Outcome::Mismatch => "mismatch",
        Outcome::InProgress { .. } => "in_progress",
        Outcome::OutcomeUnknown { .. } => "outcome_unknown",
        Outcome::InDoubt { .. } => "in_doubt",
        Outcome::Superseded { .. } => "superseded",
        Outcome::Expired => "expired",
        Outcome::Limited { .. } => "limited",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replays_are_spread_evenly() {
        for (share, expected) in [(0.0, 0), (0.2, 200), (0.5, 500), (1.0, 1_000)] {
            let count = (0..1_000).filter(|number| is_replayed(*number, share)).count();
            assert_eq!(count, expected, "{share}");
        }
        let gaps: Vec<u64> = (0..20).filter(|number| is_replayed(*number, 0.2)).collect();
        assert_eq!(gaps, [4, 9, 14, 19]);
    }
}
