//! When the next batch of a stream leaves. A batch takes processor time on every node of the cluster, however little it
//! has, so changes leave on the beat unless there is a reason to be quicker.

use std::time::Duration;

use crate::base::clock::{BEAT, Monotonic};
use crate::consensus::raft::Urgency;
use crate::region::leader::replication_lag::ShipDemand;

/// The pause while a call or a response waits for replication, for each batch in flight. So a single client never waits
/// for others, and with many clients there is room for the next batch as long as a round trip takes at most 120 ms.
const URGENT_PAUSE: Duration = Duration::from_micros(500);

/// The schedule of one stream.
pub(super) struct ShipSchedule {
    /// When a batch last took everything there was. What does not fit into a batch follows at once.
    emptied_at: Monotonic,
    next_beat: Monotonic,
    /// The demand at the last look that left nothing to send.
    served: ShipDemand,
}

impl ShipSchedule {
    /// A schedule whose first batch is due at once.
    pub(super) fn new(now: Monotonic) -> Self {
        Self { emptied_at: now, next_beat: now, served: ShipDemand::default() }
    }

    /// When to look at the outbox next, while `in_flight` batches are sent, and how urgent the batch then is.
    pub(super) fn next(&self, demand: ShipDemand, in_flight: usize, now: Monotonic) -> (Monotonic, Urgency) {
        if demand.waits != self.served.waits || demand.hurries != self.served.hurries {
            let pause = URGENT_PAUSE.saturating_mul(u32::try_from(in_flight).unwrap_or(u32::MAX));
            return (self.emptied_at.plus(pause), Urgency::Immediate);
        }
        let was_quiet = now.since(self.emptied_at) >= BEAT;
        if was_quiet && now < self.next_beat && demand.prompts != self.served.prompts {
            return (now, Urgency::Immediate);
        }
        (self.next_beat, Urgency::Periodic)
    }

    /// Records a look that left nothing to send, with the demand from before it and the time of its batch, if it had one.
    pub(super) fn emptied(&mut self, demand: ShipDemand, sent_at: Option<Monotonic>, next_beat: Monotonic) {
        *self = Self { emptied_at: sent_at.unwrap_or(self.emptied_at), next_beat, served: demand };
    }

    /// Makes the next look due at once: a batch has failed.
    pub(super) fn repeat(&mut self, now: Monotonic) {
        self.next_beat = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_waits_for_the_beat_unless_there_is_a_reason() {
        let at = |ms| Monotonic::at(Duration::from_millis(ms));
        let none = ShipDemand::default();
        let prompt = ShipDemand { prompts: 1, ..none };
        let mut schedule = ShipSchedule::new(at(0));
        schedule.emptied(none, Some(at(0)), at(250));
        assert_eq!(schedule.next(prompt, 0, at(10)), (at(250), Urgency::Periodic), "the stream is busy");
        assert_eq!(schedule.next(ShipDemand { waits: 1, ..none }, 4, at(1)), (at(2), Urgency::Immediate));
        assert_eq!(schedule.next(ShipDemand { hurries: 1, ..none }, 0, at(1)), (at(0), Urgency::Immediate));
        schedule.emptied(none, None, at(500));
        assert_eq!(schedule.next(none, 0, at(300)), (at(500), Urgency::Periodic));
        assert_eq!(schedule.next(prompt, 0, at(300)), (at(300), Urgency::Immediate), "the stream was quiet");
    }
}
