//! How many new calls the client of a session may have in flight ([ADR 0039](../../../../docs/internals/adr/0039-overload.md)).
//!
//! A node that lacks processor time is late with everything that it reads, also with refusals. With all places of its
//! sessions taken, it would grant keys after their callers have left. So it lowers the limit, and further calls wait in the
//! clients, where giving up is definite and costs the node nothing. The calls of grants are not limited: they follow from new ones.

use std::time::Duration;

use crate::base::limits;

/// The limit of one session. Time is passed in.
#[derive(Debug)]
pub(super) struct NewCallLimit {
    limit: u32,
    /// What the client was last told.
    announced: u32,
    /// New calls that got an outcome, since the session began.
    decided: u64,
}

/// A grant that has just been answered.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimedGrant {
    /// Its time in this node, which does not include the distance to the client.
    pub(super) took: Duration,
    /// [`NewCallLimit::decided`] at its start.
    pub(super) decided_before: u64,
}

impl Default for NewCallLimit {
    fn default() -> Self {
        Self { limit: limits::MAX_NEW_CALLS_PER_SESSION, announced: limits::MAX_NEW_CALLS_PER_SESSION, decided: 0 }
    }
}

impl NewCallLimit {
    pub(super) fn decided(&self) -> u64 {
        self.decided
    }

    /// Counts a new call that got an outcome.
    pub(super) fn count_decided(&mut self) {
        self.decided += 1;
    }

    /// For a node that is behind: allows as many calls as it has lately decided in the intended delay (Little's law).
    /// Only grants are timed. Replays may be paced, and calls that hang on a disk must not take the places of replays.
    pub(super) fn fit_to(&mut self, grant: TimedGrant) {
        let decided = u128::from(self.decided - grant.decided_before);
        let in_time = decided * u128::from(limits::SESSION_DELAY_MS) / grant.took.as_millis().max(1);
        self.set(in_time + u128::from(limits::MIN_NEW_CALLS_PER_SESSION));
    }

    /// For a node that is not behind: a further place for each answer, which doubles the limit in a round trip.
    pub(super) fn raise(&mut self, answers: usize) {
        self.set(u128::from(self.limit) + answers as u128);
    }

    /// The limit, if the client has not been told it yet.
    pub(super) fn take_change(&mut self) -> Option<u32> {
        (std::mem::replace(&mut self.announced, self.limit) != self.limit).then_some(self.limit)
    }

    fn set(&mut self, limit: u128) {
        self.limit = u32::try_from(limit).unwrap_or(u32::MAX).min(limits::MAX_NEW_CALLS_PER_SESSION);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One round trip of clients that use their whole limits, on a node that decides `rate` calls a second.
    fn round(sessions: &mut [NewCallLimit], rate: u32) -> Duration {
        let took = Duration::from_secs(sessions.iter().map(|session| u64::from(session.limit)).sum()) / rate;
        for session in sessions {
            let decided_before = session.decided();
            (0..session.limit).for_each(|_| session.count_decided());
            session.fit_to(TimedGrant { took, decided_before });
        }
        took
    }

    #[test]
    fn one_round_shortens_the_queue_of_a_node_that_is_behind_however_many_sessions_share_it() {
        for (count, rate) in [(1, 100), (1, 1_000), (20, 200), (50, 2_000)] {
            let mut sessions: Vec<_> = (0..count).map(|_| NewCallLimit::default()).collect();
            round(&mut sessions, rate);
            for _ in 0..20 {
                let took_ms = round(&mut sessions, rate).as_millis();
                assert!((300..=650).contains(&took_ms), "{count} sessions at {rate} a second: {took_ms} ms");
            }
        }
    }

    #[test]
    fn a_small_session_gains_on_a_large_one() {
        let small = NewCallLimit { limit: limits::MIN_NEW_CALLS_PER_SESSION, ..NewCallLimit::default() };
        let mut sessions = [NewCallLimit::default(), small];
        for _ in 0..100 {
            round(&mut sessions, 200);
        }
        assert!(2 * sessions[1].limit > sessions[0].limit, "{sessions:?}");
    }

    #[test]
    fn the_limit_returns_with_the_answers_and_only_changes_are_announced() {
        let mut session = NewCallLimit::default();
        session.raise(10);
        assert_eq!(session.take_change(), None);
        session.fit_to(TimedGrant { took: Duration::from_secs(9), decided_before: 0 });
        assert_eq!([session.take_change(), session.take_change()], [Some(limits::MIN_NEW_CALLS_PER_SESSION), None]);
        session.raise(5_000);
        assert_eq!(session.take_change(), Some(limits::MAX_NEW_CALLS_PER_SESSION));
    }
}
