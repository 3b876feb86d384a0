//! For how long a call waits for a place at its node, and whether a failure is due to load. Time is passed in.
//! docs/internals/client-rules.md has the rule.

use std::time::Duration;

use super::clock::Moment;

/// For how long a new request waits for a node that is behind. Requests keep arriving, so with a longer queue they would
/// all run after their callers have left.
const SHORT_QUEUE: Duration = Duration::from_millis(500);

/// What a node's own messages say about its load.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NodeLoad {
    /// The last call that it has decided or refused for its load, and when. Its caller may have left.
    pub(super) last_answer: Option<(u64, Moment)>,
    /// When it last refused a call as `overloaded`.
    pub(super) refused_at: Option<Moment>,
    /// It has lowered its limit of new calls.
    pub(super) takes_fewer: bool,
}

/// The times of a send.
#[derive(Clone, Copy, Debug)]
pub(super) struct Patience {
    /// The time limit of the send, which begins when it has a place.
    pub(super) limit: Duration,
    /// The deadline of the call.
    pub(super) deadline: Moment,
    /// With less time left, the grant of a Reserve would arrive after its caller has left. Zero for other calls.
    pub(super) least_left: Duration,
    /// Middleware makes the call for a request that has not begun.
    pub(super) is_new_request: bool,
}

/// What becomes of a call without a place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Waiting {
    /// It may still be sent, and is judged again at this time.
    Until(Moment),
    Overload,
    Outage,
}

impl NodeLoad {
    /// Whether a send that has timed out was waiting behind other calls. A node whose disk hangs answers later replays,
    /// but no earlier call.
    pub(super) fn has_delayed(&self, id: u64, sent: Moment, now: Moment) -> bool {
        let recent = self.last_answer.filter(|(_, at)| now.since(*at) < now.since(sent) / 2);
        recent.is_some_and(|(answered, _)| answered < id || self.is_behind(sent))
    }

    fn is_behind(&self, since: Moment) -> bool {
        self.takes_fewer || self.refused_at >= Some(since)
    }
}

impl Patience {
    /// For a send that is not repeated.
    pub(super) fn of(limit: Duration) -> Self {
        Self { limit, deadline: Moment::now().plus(limit), least_left: Duration::ZERO, is_new_request: false }
    }

    /// Judges a call that has waited since `began`. Only silence is an outage: a queue must not make its node a suspect.
    pub(super) fn judge(&self, began: Moment, node: &NodeLoad, now: Moment) -> Waiting {
        let answered_at = node.last_answer.map(|(_, at)| at).filter(|at| *at > began);
        // A resend may begin with less. It may fetch the grant of an earlier send, so it is still worth making.
        let available = self.deadline.since(began);
        let mut longest = if available > self.least_left { available - self.least_left } else { available };
        if self.is_new_request {
            longest = longest.min(if node.is_behind(began) { self.limit.min(SHORT_QUEUE) } else { self.limit });
        }
        let silent_at = answered_at.unwrap_or(began).plus(self.limit).min(self.deadline);
        let refused_at = began.plus(longest);
        if answered_at.is_some() && refused_at <= now.min(silent_at) {
            return Waiting::Overload;
        }
        if now >= silent_at {
            return Waiting::Outage;
        }
        // The node's next answer may show that it is behind.
        let next = silent_at.min(now.plus(SHORT_QUEUE));
        Waiting::Until(if refused_at > now { next.min(refused_at) } else { next })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment::at(Duration::from_millis(ms))
    }

    /// When and how the wait of a call ends, if its node answers every 100 ms until `silent_from`.
    fn end(is_new_request: bool, takes_fewer: bool, silent_from: u64) -> (Moment, Waiting) {
        let limit = Duration::from_secs(3);
        let patience = Patience { limit, deadline: at(15_000), least_left: limit / 2, is_new_request };
        let mut now = at(0);
        loop {
            let last_answer = (0..=silent_from).step_by(100).map(at).take_while(|answered| *answered <= now).last();
            let node = NodeLoad { last_answer: last_answer.map(|at| (0, at)), refused_at: None, takes_fewer };
            match patience.judge(at(0), &node, now) {
                Waiting::Until(next) => now = next,
                ended @ (Waiting::Overload | Waiting::Outage) => return (now, ended),
            }
        }
    }

    #[test]
    fn a_job_waits_while_its_grant_could_be_used_and_a_request_briefly_if_the_node_is_behind() {
        assert_eq!(end(false, true, 99_000), (at(13_500), Waiting::Overload));
        assert_eq!(end(true, false, 99_000), (at(3_000), Waiting::Overload));
        assert_eq!(end(true, true, 99_000), (at(500), Waiting::Overload));
    }

    #[test]
    fn only_a_time_limit_without_any_answer_is_an_outage() {
        assert_eq!(end(true, true, 0), (at(3_000), Waiting::Outage));
        assert_eq!(end(false, false, 5_000), (at(8_000), Waiting::Outage));
    }

    #[test]
    fn a_timeout_is_due_to_load_if_the_node_still_answers_earlier_calls_or_is_behind() {
        let answered = |id, ms| NodeLoad { last_answer: Some((id, at(ms))), ..NodeLoad::default() };
        for (node, is_load) in [
            (answered(4, 3_900), true),
            (answered(6, 3_900), false),
            (NodeLoad { takes_fewer: true, ..answered(6, 3_900) }, true),
            (NodeLoad { refused_at: Some(at(1_100)), ..answered(6, 3_900) }, true),
            (NodeLoad { refused_at: Some(at(900)), ..answered(6, 3_900) }, false),
            (NodeLoad { takes_fewer: true, ..answered(4, 2_400) }, false),
        ] {
            assert_eq!(node.has_delayed(5, at(1_000), at(4_000)), is_load, "{node:?}");
        }
    }
}
