//! What the periodic queries of a peer show about the calls between nodes, each direction by itself.

use std::collections::VecDeque;
use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::base::limits;
use crate::reports::health::Contact;

/// The number of round trips that are kept, and how many make a measurement: the first may include a connection's setup.
const KEPT_ROUND_TRIPS: usize = 10;
const MIN_ROUND_TRIPS: usize = 3;
/// For how many replies after a silence a peer has just returned. Until its own next round of queries has ended, it
/// reports the nodes that it could not call while it was away.
const REPLIES_OF_RETURN: u8 = 6;

/// The result of the last queries of one peer.
#[derive(Debug, Default)]
pub(super) struct Link {
    /// The peer did not reply to the last query.
    pub(super) is_silent: bool,
    /// What the last query has shown of its state.
    pub(super) contact: Contact,
    /// The nodes that did not reply to the peer, according to its last reply.
    reported: Vec<u64>,
    /// Those of them that the reply before named too. A single report may be about a node that has restarted since.
    confirmed: Vec<u64>,
    /// How many more replies it takes until the peer has no longer just returned.
    replies_due: u8,
    /// The durations of the last queries that got a reply.
    round_trips: VecDeque<Duration>,
    /// When a group last took it upon itself to send the peer a heartbeat.
    pub(super) heartbeat_at: Option<Monotonic>,
}

impl Link {
    /// Records the result of a query: the nodes that the peer reports as silent, or `None` if it did not reply.
    pub(super) fn record(&mut self, reply: Option<&[u64]>) {
        let reported = reply.unwrap_or_default().to_vec();
        self.confirmed = reported.iter().copied().filter(|node_id| self.reported.contains(node_id)).collect();
        (self.is_silent, self.reported) = (reply.is_none(), reported);
        self.replies_due = self.replies_due.saturating_sub(1);
        if self.is_silent {
            (self.contact, self.replies_due) = (Contact::Silent, REPLIES_OF_RETURN);
        }
    }

    /// Records the duration of a query that got a reply. `load` is the longer commit delay of the two nodes. A query
    /// waits in the same queues as a commit on each of them, so what that explains does not count as distance.
    pub(super) fn record_round_trip(&mut self, took: Duration, load: Duration) {
        let is_busy = load >= Duration::from_millis(limits::BUSY_COMMIT_MS);
        let explained = self.round_trip().filter(|known| is_busy && took <= *known + 2 * load);
        let took = explained.map_or(took, |known| known.min(took));
        self.round_trips.truncate(KEPT_ROUND_TRIPS - 1);
        self.round_trips.push_front(took);
    }

    /// The shortest of the last round trips: the distance, without the time that a busy node adds.
    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.round_trips.iter().copied().min().filter(|_| self.round_trips.len() >= MIN_ROUND_TRIPS)
    }

    /// Whether the peer replies, and its own calls to a node fail.
    pub(super) fn cannot_call(&self, node_id: u64) -> bool {
        self.confirmed.contains(&node_id)
    }

    /// Whether the peer was silent so recently that its report may be about that time.
    pub(super) const fn has_just_returned(&self) -> bool {
        self.replies_due > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_trip_grows_only_when_all_recent_queries_were_slow() {
        let mut link = Link::default();
        let measured = [240, 80, 90].into_iter().chain([350; 10]).map(|ms| {
            link.record_round_trip(Duration::from_millis(ms), Duration::ZERO);
            link.round_trip().map_or(0, |took| took.as_millis())
        });
        assert!(measured.eq([0, 0, 80, 80, 80, 80, 80, 80, 80, 80, 80, 90, 350]));
    }

    #[test]
    fn load_does_not_pass_for_distance_and_does_not_hide_it() {
        let mut link = Link::default();
        let measured = [(80, 1), (400, 200), (600, 30), (70, 200)].map(|(took_ms, load_ms)| {
            for _ in 0..5 * KEPT_ROUND_TRIPS {
                link.record_round_trip(Duration::from_millis(took_ms), Duration::from_millis(load_ms));
            }
            link.round_trip().unwrap().as_millis()
        });
        assert_eq!(measured, [80, 80, 600, 70]);
    }

    #[test]
    fn a_report_counts_from_its_repetition_until_the_peer_takes_it_back_or_is_silent() {
        let mut link = Link::default();
        let replies: [Option<&[u64]>; 7] =
            [Some(&[1]), Some(&[1, 2]), Some(&[2]), Some(&[1]), Some(&[1]), None, Some(&[1])];
        let counted = replies.map(|reply| {
            link.record(reply);
            link.cannot_call(1)
        });
        assert_eq!(counted, [false, true, false, false, true, false, false]);
    }

    #[test]
    fn a_peer_has_just_returned_until_its_sixth_reply() {
        let mut link = Link::default();
        assert!(!link.has_just_returned());
        link.record(None);
        let is_recent = [(); 7].map(|()| {
            link.record(Some(&[]));
            link.has_just_returned()
        });
        assert_eq!(is_recent, [true, true, true, true, true, false, false]);
    }
}
