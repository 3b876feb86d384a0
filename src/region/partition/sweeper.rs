//! Proposes the removal of expired records, at a pace that leaves most of the node's time to calls.

use std::time::Duration;

use tokio::sync::Semaphore;

use crate::base::ids::{Epoch, HomeId};
use crate::base::time::LogTime;
use crate::base::{clock, limits};
use crate::consensus::state_machine::OperationReply;
use crate::region::partition::Partition;
use crate::storage::codec::batch::LogOperation;

/// The longest time of one pass of sweeps.
const SWEEP_BUDGET: Duration = Duration::from_secs(2);
/// How long a single sweep may delay the calls of a partition: about as long as the disk does.
const SWEEP_TARGET: Duration = Duration::from_millis(2);
/// The number of records in a partition's first sweep, while it is unknown how long they take, and the minimum for any
/// other.
const MIN_SWEPT: u32 = 16;
/// Records that are overdue for longer than this are removed faster.
const LONG_OVERDUE: Duration = Duration::from_secs(600);
/// The reads of the disk that their sweeps may run at a time, on average.
const OVERDUE_READS: u32 = 4;

/// Sweeps one partition for one term.
#[derive(Default)]
pub(crate) struct Sweeper {
    /// How many records the last sweep removed.
    removed: u32,
    /// How long it took to apply.
    took: Duration,
    /// How long its records were read before it was proposed.
    read_for: Duration,
}

impl Sweeper {
    /// Sweeps while records are due, up to a maximum time. Each sweep is one bounded entry between those of calls.
    ///
    /// The partitions of a node take turns, in the order of their requests. A turn does not wait for the commit,
    /// or a busy node would remove fewer records than it adds.
    pub(crate) async fn sweep(
        &mut self,
        partition: &Partition,
        settled: &[(HomeId, Epoch)],
        log_time_unix_ms: u64,
        turns: &Semaphore,
    ) {
        let clock_ms = clock::wall_unix_ms();
        let trusted = clock_ms.saturating_sub(log_time_unix_ms) <= limits::MAX_CLOCK_JUMP_MS;
        let now = LogTime::from_unix_ms(if trusted { clock_ms.max(log_time_unix_ms) } else { log_time_unix_ms });
        let now = partition.group.state().expiry_time_at(now);
        let end = clock::monotonic().plus(SWEEP_BUDGET);

        // Where the last sweep removed nothing, and how many records it read.
        let mut none_at = None;
        // The last sweep of a pass has read fewer records than its limit.
        let mut limit = self.removed.max(MIN_SWEPT / 2);
        while clock::monotonic() < end {
            let oldest = match partition.group.oldest_expired(now) {
                Ok(Some(oldest)) => oldest,
                Ok(None) => return,
                Err(error) => return partition.group.stop_serving(&error.to_string()),
            };

            let overdue = Duration::from_millis(now.unix_ms().saturating_sub(oldest.unix_ms()));
            limit = match none_at {
                Some((at, limits::MAX_RECORDS_PER_SWEEP)) if at == oldest => return,
                // There may be removable records behind those that have to stay.
                Some((at, _)) if at == oldest => limits::MAX_RECORDS_PER_SWEEP,
                Some(_) | None => next_limit(limit, self.took),
            };
            let Ok(turn) = turns.acquire().await else { return };
            let sweep = LogOperation::Sweep { limit, from: oldest, settled: settled.to_vec() };
            let swept = async {
                let read_for = partition.group.store().read_ahead_expired(oldest, now, limit).await;
                (partition.group.propose(sweep).await, read_for)
            };
            let ((reply, read_for), ()) = tokio::join!(swept, async {
                tokio::time::sleep(self.turn_length(overdue)).await;
                drop(turn);
            });
            let Ok(OperationReply::Swept { removed, took }) = reply else {
                return tracing::debug!(partition = %partition.id(), ?reply, "a sweep failed: it is tried again");
            };
            *self = Self { removed, took, read_for };
            none_at = (removed == 0).then_some((oldest, limit));
        }
    }

    /// The length of a turn: sweeps get a fifth of a thread, and one read of the disk at a time. Once records are long
    /// overdue they get half a thread and several reads, since a node must not add records faster than it removes them.
    fn turn_length(&self, overdue: Duration) -> Duration {
        match overdue < LONG_OVERDUE {
            true => self.took.saturating_mul(5).max(self.read_for),
            false => self.took.saturating_mul(2).max(self.read_for / OVERDUE_READS),
        }
    }
}

/// How many records the next sweep reads, after one of `limit` records took `took`.
fn next_limit(limit: u32, took: Duration) -> u32 {
    let fitting = u128::from(limit).saturating_mul(SWEEP_TARGET.as_nanos()) / took.as_nanos().max(1);
    let most = limit.saturating_mul(2).min(limits::MAX_RECORDS_PER_SWEEP);
    u32::try_from(fitting).unwrap_or(u32::MAX).clamp(MIN_SWEPT, most)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sweep_is_as_large_as_others_can_wait_for() {
        let us = Duration::from_micros;
        assert_eq!(next_limit(MIN_SWEPT, us(50)), 2 * MIN_SWEPT, "it grows step by step");
        assert_eq!(next_limit(limits::MAX_RECORDS_PER_SWEEP, us(0)), limits::MAX_RECORDS_PER_SWEEP);
        assert_eq!(next_limit(256, us(8_000)), 64);
        assert_eq!(next_limit(64, us(2_000)), 64);
        assert_eq!(next_limit(64, Duration::MAX), MIN_SWEPT);
    }

    #[test]
    fn a_sweep_leaves_most_of_the_time_and_less_once_it_is_late() {
        let ms = Duration::from_millis;
        let turns = |took, read_for| {
            let sweeper = Sweeper { removed: 0, took, read_for };
            [LONG_OVERDUE.saturating_sub(ms(1)), LONG_OVERDUE].map(|overdue| sweeper.turn_length(overdue))
        };
        assert_eq!(turns(ms(5), ms(1)), [ms(25), ms(10)]);
        assert_eq!(turns(ms(5), ms(100)), [ms(100), ms(25)], "a slow disk");
        assert_eq!(turns(Duration::MAX, ms(0)), [Duration::MAX; 2]);
    }
}
