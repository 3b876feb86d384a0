//! Tells a silent node from a slow one. Pure functions of the times that are passed in.
//!
//! While a send is late, the client asks the nodes for the topology. A time limit on these questions would also expire
//! if the client is paused, its network is down, or all nodes are distant or busy. So a node is silent only if another
//! one has answered a question that was asked much later than its own.

use std::time::Duration;

use super::clock::Moment;

const MIN_LATE: Duration = Duration::from_millis(150);
const MAX_LATE: Duration = Duration::from_secs(1);
/// Longer than TCP takes to repeat one lost packet.
const MIN_SILENCE: Duration = Duration::from_millis(300);
const QUESTION_PERIOD: Duration = Duration::from_millis(100);
/// Without it, a proxy that refuses the topology would get ten requests a second from each client.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(2);

/// What a client has heard from one node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Contact {
    /// When it last answered a call on a key, or refused one as `overloaded`.
    pub(super) worked_at: Option<Moment>,
    /// When it last refused a call as `overloaded`.
    pub(super) refused_at: Option<Moment>,
    /// When its open question was asked.
    asked_at: Option<Moment>,
    /// When the last question that it answered was asked.
    answered: Option<Moment>,
    next_question: Option<Moment>,
}

impl Contact {
    /// Opens a question, if one is due. A node has one at a time, however many sends are late.
    pub(super) fn begin_question(&mut self, now: Moment) -> bool {
        let is_due = self.asked_at.is_none() && self.next_question <= Some(now);
        if is_due {
            (self.asked_at, self.next_question) = (Some(now), Some(now.plus(QUESTION_PERIOD)));
        }
        is_due
    }

    pub(super) fn fail_question(&mut self, now: Moment) {
        (self.asked_at, self.next_question) = (None, Some(now.plus(PAUSE_AFTER_FAILURE)));
    }

    pub(super) fn is_overdue(&self, now: Moment) -> bool {
        self.asked_at.is_some() && self.next_question <= Some(now)
    }

    pub(super) fn has_answered_since(&self, sent: Moment) -> bool {
        self.answered >= Some(sent)
    }
}

/// What a client has heard from all nodes together.
#[derive(Clone, Copy, Debug)]
pub(super) struct Watcher {
    /// After this time a send is late.
    pub(super) late_after: Duration,
    /// When the latest question that any node answered was asked.
    answered: Option<Moment>,
}

impl Watcher {
    pub(super) fn new() -> Self {
        Self { late_after: MIN_LATE, answered: None }
    }

    /// Nine steps up for one step down balance at twice the 90th percentile, without a list of samples.
    pub(super) fn record_latency(&mut self, latency: Duration) {
        let step = Duration::from_millis(1);
        let next = if latency > self.late_after / 2 {
            self.late_after + 9 * step
        } else {
            self.late_after.saturating_sub(step)
        };
        self.late_after = next.clamp(MIN_LATE, MAX_LATE);
    }

    pub(super) fn record_answer(&mut self, node: &mut Contact) {
        node.answered = node.asked_at.take();
        self.answered = self.answered.max(node.answered);
    }

    pub(super) fn is_silent(&self, node: &Contact) -> bool {
        let Some(asked_at) = node.asked_at else { return false };
        let since = node.worked_at.map_or(asked_at, |worked_at| worked_at.max(asked_at));
        self.answered >= Some(since.plus(self.late_after.max(MIN_SILENCE)))
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const NEVER: u64 = 1_000_000;

    fn at(ms: u64) -> Moment {
        Moment::at(Duration::from_millis(ms))
    }

    /// Asks nodes that answer after these delays, and returns when the first of them counts as silent. That node also
    /// answers calls until `works_until`. The client does not run during `paused`.
    fn silent_at(delays: &[u64], works_until: u64, paused: &Range<u64>) -> Option<u64> {
        let mut watcher = Watcher::new();
        let mut nodes: Vec<_> =
            delays.iter().map(|delay| (Contact::default(), Duration::from_millis(*delay))).collect();
        (0..3_000).filter(|ms| !paused.contains(ms)).find(|&ms| {
            // The worst order: the client judges before it reads what has arrived.
            let (first, _) = nodes.first_mut().unwrap();
            first.worked_at = Some(at(ms.min(works_until)));
            let is_silent = watcher.is_silent(first);
            for (node, delay) in &mut nodes {
                if node.asked_at.is_some_and(|asked_at| asked_at.plus(*delay) <= at(ms)) {
                    watcher.record_answer(node);
                }
                node.begin_question(at(ms));
            }
            is_silent
        })
    }

    #[test]
    fn only_a_node_that_others_overtake_is_silent() {
        for (name, delays, works_until, paused, expected) in [
            ("a frozen node", &[NEVER, 1, 1][..], 0, 0..0, Some(302)),
            ("a frozen node among distant ones", &[NEVER, 400, 400], 0, 0..0, Some(801)),
            ("a node that freezes under load", &[NEVER, 1, 1], 1_000, 0..0, Some(1_302)),
            ("a busy node that answers calls", &[2_000, 1, 1], NEVER, 0..0, None),
            ("all nodes are busy or distant", &[900, 500, 700], 0, 0..0, None),
            ("one lost packet", &[210, 1, 1], 0, 0..0, None),
            ("a balancer is the only address", &[NEVER], 0, 0..0, None),
            ("the client has no network", &[NEVER, NEVER, NEVER], 0, 0..0, None),
            ("the client is paused", &[20, 1, 1], 0, 10..2_000, None),
        ] {
            assert_eq!(silent_at(delays, works_until, &paused), expected, "{name}");
        }
    }

    #[test]
    fn a_send_is_late_after_twice_the_90th_percentile() {
        let mut watcher = Watcher::new();
        for (longest, expected) in [(5_000, 990..=1_000), (300, 510..=570), (10, 150..=150)] {
            (0..5_000).for_each(|n| watcher.record_latency(Duration::from_millis(n * 37 % 100 * longest / 100)));
            assert!(expected.contains(&watcher.late_after.as_millis()), "{longest}: {watcher:?}");
        }
    }

    #[test]
    fn a_node_that_refuses_questions_is_seldom_asked() {
        let mut node = Contact::default();
        assert!(node.begin_question(at(0)) && !node.begin_question(at(500)));
        node.fail_question(at(500));
        assert!(!node.begin_question(at(2_499)) && node.begin_question(at(2_500)));
    }
}
