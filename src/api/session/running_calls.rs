//! The calls of a session that are in flight, with one timer for all their timeouts.

use std::collections::HashSet;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Sleep, sleep};

use crate::api::call_runner::{CallResult, RunningCall};
use crate::clock::{self, Monotonic};
use crate::hashing::KeyedHasher;

/// A call that ends itself at its timeout can say whether it had an effect, so its own timers get this head start. They
/// have a resolution of a millisecond.
const GRACE: Duration = Duration::from_millis(2);

/// What a session knows of a call.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallHead {
    pub(super) id: u64,
    /// Bytes of the call's message.
    pub(super) bytes: usize,
    /// The call may wait for another attempt. Only its own caller depends on it, so it can be dropped.
    pub(super) may_wait: bool,
    pub(super) received: Monotonic,
    /// 0: none.
    pub(super) timeout_ms: u32,
}

impl CallHead {
    fn deadline(&self) -> Option<Monotonic> {
        (self.timeout_ms > 0).then(|| self.received.plus(Duration::from_millis(self.timeout_ms.into()) + GRACE))
    }
}

struct Entry<'a>(CallHead, RunningCall<'a>);

impl Future for Entry<'_> {
    type Output = (CallHead, CallResult);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.1.as_mut().poll(context).map(|answer| (self.0, answer))
    }
}

/// The calls in flight.
#[derive(Default)]
pub(super) struct RunningCalls<'a> {
    calls: FuturesUnordered<Entry<'a>>,
    ids: HashSet<u64, KeyedHasher>,
    /// Due no later than the first deadline. It stays when that call is answered, so most calls do not touch it.
    timer: Option<(Monotonic, Pin<Box<Sleep>>)>,
}

impl<'a> RunningCalls<'a> {
    pub(super) fn count(&self) -> usize {
        self.ids.len()
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.ids.contains(&id)
    }

    /// Adds a call. It starts with the next [`Self::advance`].
    pub(super) fn push(&mut self, head: CallHead, call: RunningCall<'a>) {
        self.ids.insert(head.id);
        self.wake_by(head.deadline());
        self.calls.push(Entry(head, call));
    }

    /// Runs every call that can go on. Passes those that end to `ended`: with their answer, or without one if their
    /// timeout is over.
    pub(super) fn advance(&mut self, context: &mut Context<'_>, mut ended: impl FnMut(CallHead, Option<CallResult>)) {
        while let Poll::Ready(Some((head, answer))) = self.calls.poll_next_unpin(context) {
            self.ids.remove(&head.id);
            ended(head, Some(answer));
        }
        while let Some((due, _)) = self.timer.take_if(|(_, timer)| timer.as_mut().poll(context).is_ready()) {
            let now = clock::monotonic().max(due);
            let is_late = |head: &CallHead| head.deadline().is_some_and(|deadline| deadline <= now);
            self.cancel(context, is_late).into_iter().for_each(|head| ended(head, None));
            self.wake_by(self.calls.iter().filter_map(|call| call.0.deadline()).min());
        }
    }

    /// Drops some of the calls, and returns which.
    pub(super) fn cancel(&mut self, context: &Context<'_>, is_chosen: impl Fn(&CallHead) -> bool) -> Vec<CallHead> {
        let chosen: Vec<CallHead> = self.calls.iter().map(|call| call.0).filter(&is_chosen).collect();
        if !chosen.is_empty() {
            for head in &chosen {
                self.ids.remove(&head.id);
            }
            self.calls = std::mem::take(&mut self.calls).into_iter().filter(|call| !is_chosen(&call.0)).collect();
            // The other calls are in a new set, and wake this task only after it has polled them there.
            context.waker().wake_by_ref();
        }
        chosen
    }

    fn wake_by(&mut self, deadline: Option<Monotonic>) {
        if let Some(deadline) = deadline.filter(|deadline| self.timer.as_ref().is_none_or(|(due, _)| deadline < due)) {
            self.timer = Some((deadline, Box::pin(sleep(deadline.since(clock::monotonic())))));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use holdfast_client::proto::v1::LookupResponse;
    use holdfast_client::proto::v1::session_answer::Answer;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_call_has_its_own_timeout_and_the_others_go_on() {
        let (mut running, received, mut ended) = (RunningCalls::default(), clock::monotonic(), Vec::new());
        // Timeout and duration in minutes. The timer is set for call 2, which is answered before.
        for (id, (timeout, takes)) in (0..).zip([(50, 999), (10, 999), (2, 1), (0, 500), (400, 30)]) {
            let head = CallHead { id, bytes: 0, may_wait: false, received, timeout_ms: timeout * 60_000 };
            let call = sleep(Duration::from_secs(takes * 60)).map(|()| Ok(Answer::Lookup(LookupResponse::default())));
            running.push(head, Box::pin(call));
        }
        std::future::poll_fn(|context| {
            running.advance(context, |head, answer| ended.push((head.id, answer.is_some())));
            if running.count() == 0 { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        assert_eq!(ended, [(2, true), (1, false), (4, true), (0, false), (3, true)]);
    }
}
