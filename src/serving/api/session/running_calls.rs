//! The calls of a session that are in flight, with one timer for all their timeouts.

use std::collections::HashSet;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Sleep, sleep};

use crate::base::clock::{self, Monotonic};
use crate::base::hashing::KeyedHasher;
use crate::serving::api::call_runner::{CallResult, RunningCall};

/// A call that ends itself at its timeout can say whether it had an effect, so its own timers get this head start. They
/// have a resolution of a millisecond.
const GRACE: Duration = Duration::from_millis(4);

/// What a session knows of a call.
#[derive(Clone, Debug)]
pub(super) struct CallHead {
    pub(super) id: u64,
    /// The call as it was read.
    pub(super) message: Bytes,
    /// The room that is set aside for its answer, if it runs again. Otherwise 0.
    pub(super) promised_bytes: usize,
    /// The call may wait for another attempt. Only its own caller depends on it, so it can be dropped.
    pub(super) may_wait: bool,
    /// The call is a Reserve, which is of no use once its caller has left.
    pub(super) is_reserve: bool,
    /// The call counts against the client's limit of new calls.
    pub(super) is_new: bool,
    /// The new calls that the session had decided when this one started.
    pub(super) decided_before: u64,
    pub(super) received: Monotonic,
    /// 0: none.
    pub(super) timeout_ms: u32,
}

impl CallHead {
    fn deadline(&self) -> Option<Monotonic> {
        (self.timeout_ms > 0).then(|| self.received.plus(Duration::from_millis(self.timeout_ms.into()) + GRACE))
    }
}

struct Entry<'a> {
    head: CallHead,
    /// `None` once the call is cancelled.
    call: Option<RunningCall<'a>>,
    /// Has the entry of a cancelled call polled, which removes it.
    waker: Waker,
}

impl Future for Entry<'_> {
    type Output = Option<(CallHead, CallResult)>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { head, call: Some(call), waker } = self.get_mut() else { return Poll::Ready(None) };
        waker.clone_from(context.waker());
        call.as_mut()
            .poll(context)
            .map(|answer| Some((CallHead { message: std::mem::take(&mut head.message), ..*head }, answer)))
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
        self.calls.push(Entry { head, call: Some(call), waker: Waker::noop().clone() });
    }

    /// Runs every call that can go on. Passes those that end to `ended`: with their answer, or without one if their
    /// timeout is over.
    pub(super) fn advance(&mut self, context: &mut Context<'_>, mut ended: impl FnMut(CallHead, Option<CallResult>)) {
        while let Poll::Ready(Some(entry)) = self.calls.poll_next_unpin(context) {
            if let Some((head, answer)) = entry {
                self.ids.remove(&head.id);
                ended(head, Some(answer));
            }
        }
        while let Some((due, _)) = self.timer.take_if(|(_, timer)| timer.as_mut().poll(context).is_ready()) {
            // Calls that are due a moment later end too, which bounds how often all calls are looked at.
            let is_late = |head: &CallHead| head.deadline().is_some_and(|deadline| deadline <= due.plus(GRACE / 2));
            self.cancel(is_late).into_iter().for_each(|head| ended(head, None));
            let left = self.calls.iter().filter(|entry| entry.call.is_some());
            self.wake_by(left.filter_map(|entry| entry.head.deadline()).min());
        }
    }

    /// Drops some of the calls, and returns which.
    pub(super) fn cancel(&mut self, is_chosen: impl Fn(&CallHead) -> bool) -> Vec<CallHead> {
        let mut cancelled = Vec::new();
        for entry in &mut self.calls {
            if is_chosen(&entry.head) && entry.call.take().is_some() {
                self.ids.remove(&entry.head.id);
                entry.waker.wake_by_ref();
                cancelled.push(entry.head.clone());
            }
        }
        cancelled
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
            let head = CallHead {
                id,
                message: Bytes::new(),
                promised_bytes: 0,
                may_wait: false,
                is_reserve: false,
                is_new: true,
                decided_before: 0,
                received,
                timeout_ms: timeout * 60_000,
            };
            let call = sleep(Duration::from_secs(takes * 60)).map(|()| Ok(Answer::Lookup(LookupResponse::default())));
            running.push(head, Box::pin(call));
        }
        std::future::poll_fn(|context| {
            running.advance(context, |head, answer| ended.push((head.id, answer.is_some())));
            if running.count() == 0 { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        assert_eq!(ended, [(2, true), (1, false), (4, true), (0, false), (3, true)]);
        assert!(running.calls.is_empty(), "cancelled calls leave no entries");
    }
}
