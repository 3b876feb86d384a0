//! The event loop of a session: reads calls up to the limits, runs them concurrently, and queues their answers as they
//! complete. A session has one task and one timer, a call has neither.
//!
//! Calls that are ready at the same time are read, started, answered and sent as one batch, with one log entry for each
//! partition. No call waits for a batch to fill.
//!
//! Another task sends the answers. If a client does not read its answers, the session stops reading its calls, while
//! running ones complete: another client may wait for one of them.

use std::collections::VecDeque;
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::reserve_response::Outcome;
use holdfast_client::proto::v1::session_answer::Answer;
use holdfast_client::proto::v1::session_call::Call;
use tokio::sync::watch;

use super::deferred::{Deferred, DeferredCall, stored_bytes};
use super::framing::{Framing, Malformed, Received, ResponseFrames};
use super::new_calls::{NewCallLimit, TimedGrant};
use super::running_calls::{CallHead, RunningCalls};
use super::send_queue::SendQueue;
use crate::base::clock::{self, Monotonic};
use crate::base::limits;
use crate::consensus::raft::propose_together;
use crate::region::failure::Cause;
use crate::serving::api::access::Caller;
use crate::serving::api::call_runner::{CallResult, run_session_call};
use crate::serving::api::error::ApiError;
use crate::serving::api::grpc::Services;
use crate::serving::api::key_reads::KeyRead;

/// Calls that are started before the size of the send queue is checked again.
const STARTS_PER_ROUND: usize = 64;
/// Rounds of one poll, after which the task yields.
const ROUNDS_PER_POLL: usize = 16;
/// Retry time after a call that timed out.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// A session.
pub(super) struct Session<'a, F> {
    services: &'a Services,
    caller: Caller,
    framing: F,
    /// `false` once no more calls are read.
    is_reading: bool,
    send_queue: SendQueue,
    /// Calls that were read but not started, because too many are in flight.
    pending: VecDeque<Bytes>,
    running: RunningCalls<'a>,
    deferred: Deferred,
    /// Bytes of the calls that were read but not answered.
    held_bytes: usize,
    new_calls: NewCallLimit,
}

impl<'a, F: Framing> Session<'a, F> {
    /// Creates a session, and queues its first message.
    pub(super) fn new(services: &'a Services, caller: Caller, mut framing: F, send_queue: SendQueue) -> Self {
        let mut hello = ResponseFrames::default();
        framing.write_hello(&mut hello);
        send_queue.push(hello.take());
        Self {
            services,
            caller,
            framing,
            is_reading: true,
            send_queue,
            pending: VecDeque::new(),
            running: RunningCalls::default(),
            deferred: Deferred::default(),
            held_bytes: 0,
            new_calls: NewCallLimit::default(),
        }
    }

    /// Runs the session until the client ends it, until a message is malformed, until its credential is no longer
    /// valid, or until `closing` announces the shutdown.
    pub(super) async fn run(mut self, mut closing: watch::Receiver<bool>) {
        // `wait_for` fails if the sender is gone, which counts as a shutdown.
        let mut closing = pin!(async move { closing.wait_for(|begun| *begun).await.is_ok() });
        let mut expired = pin!(self.caller.clone().session_expired());
        let mut open = true;
        std::future::poll_fn(|context| {
            let mut out = ResponseFrames::default();
            if open && closing.as_mut().poll(context).is_ready() {
                open = false;
                self.shut_down(&mut out);
            }
            if self.is_reading && expired.as_mut().poll(context).is_ready() {
                self.is_reading = false;
            }
            self.poll(context, out)
        })
        .await;
    }

    fn poll(&mut self, context: &mut Context<'_>, mut out: ResponseFrames) -> Poll<()> {
        let mut rounds = 0;
        loop {
            // Checked in each round: the connection takes frames concurrently, and wakes this task only if the last
            // check found the queue full.
            let status = self.send_queue.watch_status(context);
            if status.disconnected {
                self.disconnect();
            }
            let has_room = status.bytes < limits::SESSION_UNSENT_BYTES;
            let read = has_room && self.read(context);
            let began = clock::monotonic();
            let started = has_room && self.start(status.bytes, began, &mut out);
            // For each round, and not for the whole poll: the log syncs one round while this task prepares the next.
            let answered = propose_together(|| self.collect(context, status.bytes, began, &mut out));
            self.send_queue.push(out.take());
            if !read && !started && !answered {
                break;
            }
            rounds += 1;
            if rounds == ROUNDS_PER_POLL {
                context.waker().wake_by_ref();
                break;
            }
        }
        let over = !self.is_reading && self.pending.is_empty() && self.in_flight() == 0;
        if !over {
            return Poll::Pending;
        }
        let final_status = self.framing.finish(&mut out);
        self.send_queue.push(out.take());
        self.send_queue.close(final_status);
        Poll::Ready(())
    }

    /// Reads one message of calls, if there is one and the limits allow it. Returns whether the state changed.
    fn read(&mut self, context: &mut Context<'_>) -> bool {
        if !(self.is_reading && self.pending.is_empty() && self.is_below_limits()) {
            return false;
        }
        let Poll::Ready(received) = self.framing.poll_read(context, &mut self.pending) else { return false };
        self.held_bytes = self.pending.iter().fold(self.held_bytes, |sum, call| sum.saturating_add(call.len()));
        match received {
            Received::Calls => {}
            Received::End => self.is_reading = false,
            Received::Disconnect => self.disconnect(),
        }
        true
    }

    fn in_flight(&self) -> usize {
        self.running.count() + self.deferred.calls.len()
    }

    fn is_below_limits(&self) -> bool {
        self.in_flight() < limits::MAX_CALLS_PER_SESSION as usize && self.held_bytes < limits::SESSION_UNANSWERED_BYTES
    }

    /// Starts deferred calls as far as their answers fit beside the `unsent` bytes, and then calls that were read, up to
    /// the limit of calls in flight. Returns whether any was started.
    fn start(&mut self, unsent: usize, now: Monotonic, out: &mut ResponseFrames) -> bool {
        let mut started = 0;
        while unsent.saturating_add(self.deferred.promised_bytes) < limits::SESSION_UNSENT_BYTES
            && let Some(DeferredCall { message, received, answer_bytes }) = self.deferred.calls.pop_front()
        {
            self.start_call(message, received, answer_bytes, out);
            started += 1;
        }
        while started < STARTS_PER_ROUND && self.in_flight() < limits::MAX_CALLS_PER_SESSION as usize {
            let Some(bytes) = self.pending.pop_front() else { break };
            self.start_call(bytes, now, 0, out);
            started += 1;
        }
        started > 0
    }

    fn start_call(&mut self, bytes: Bytes, received: Monotonic, promised_bytes: usize, out: &mut ResponseFrames) {
        let held = bytes.len();
        let (id, error) = match self.framing.decode(bytes.clone()) {
            Ok(mut call) if !self.running.contains(call.id) => match self.caller.authorize_in_session(&mut call) {
                Ok(()) => {
                    let head = CallHead { promised_bytes, ..head_of(&call, bytes, received, self.new_calls.decided()) };
                    self.deferred.promised_bytes += promised_bytes;
                    let read = KeyRead::in_session(&self.caller, &call);
                    self.framing.begin(&call);
                    let call = run_session_call(self.services, call, received);
                    return self.running.push(head, read.audit_after(&self.services.router, call));
                }
                Err(error) => (call.id, error),
            },
            Ok(call) => {
                let error = ApiError::Body(format!("the call id {} is already in flight on this session", call.id));
                (call.id, error)
            }
            Err(Malformed { id: Some(id), error }) => (id, error),
            Err(Malformed { id: None, error }) => {
                self.framing.fail(error);
                return self.stop_reading();
            }
        };
        self.held_bytes = self.held_bytes.saturating_sub(held);
        self.framing.write_refusal(id, &error, out);
    }

    /// Runs the calls that can go on, and encodes the answers. Returns whether there were any. The calls
    /// that were received in this round, which `began`, are few, and so are never deferred.
    fn collect(
        &mut self,
        context: &mut Context<'_>,
        unsent: usize,
        began: Monotonic,
        out: &mut ResponseFrames,
    ) -> bool {
        let before = self.running.count();
        let mut oldest_grant: Option<(Monotonic, u64)> = None;
        self.running.advance(context, |head, result| {
            self.deferred.promised_bytes -= head.promised_bytes;
            let result = result.unwrap_or_else(|| Err(timeout_error(head.timeout_ms)));
            if unsent.saturating_add(out.bytes()) >= limits::SESSION_UNSENT_BYTES
                && head.promised_bytes == 0
                && head.received < began
                && let Some(answer_bytes) = stored_bytes(&result)
            {
                let CallHead { message, received, .. } = head;
                return self.deferred.calls.push_back(DeferredCall { message, received, answer_bytes });
            }
            self.held_bytes = self.held_bytes.saturating_sub(head.message.len());
            if head.is_new && result.is_ok() {
                self.new_calls.count_decided();
            }
            if head.is_new && is_grant(&result) && oldest_grant.is_none_or(|(oldest, _)| head.received < oldest) {
                oldest_grant = Some((head.received, head.decided_before));
            }
            self.framing.write_answer(head.id, result, out);
        });
        let answered = before - self.running.count();
        if answered > 0 {
            self.adjust_new_calls(answered, oldest_grant, out);
        }
        answered > 0
    }

    fn adjust_new_calls(&mut self, answered: usize, oldest_grant: Option<(Monotonic, u64)>, out: &mut ResponseFrames) {
        if !self.services.router.region().is_behind() {
            self.new_calls.raise(answered);
        } else if let Some((received, decided_before)) = oldest_grant {
            self.new_calls.fit_to(TimedGrant { took: clock::monotonic().since(received), decided_before });
        }
        if let Some(limit) = self.new_calls.take_change() {
            self.framing.write_max_new_calls(limit, out);
        }
    }

    /// The node shuts down: waiting calls are sent to another node, the others are answered.
    fn shut_down(&mut self, out: &mut ResponseFrames) {
        self.is_reading &= self.framing.announce_closing(out);
        for waiting in self.running.cancel(|call| call.may_wait) {
            self.deferred.promised_bytes -= waiting.promised_bytes;
            self.framing.write_answer(waiting.id, Err(shutdown_error()), out);
        }
    }

    /// The client has disconnected: its Reserves are dropped, since no one could use their grants. Other running calls
    /// continue.
    fn disconnect(&mut self) {
        self.stop_reading();
        self.deferred.calls.clear();
        self.running.cancel(|call| call.is_reserve);
    }

    fn stop_reading(&mut self) {
        self.is_reading = false;
        self.pending.clear();
    }
}

fn head_of(call: &v1::SessionCall, message: Bytes, received: Monotonic, decided_before: u64) -> CallHead {
    let may_wait = matches!(&call.call, Some(Call::Reserve(reserve)) if reserve.wait_ms() > 0);
    let is_reserve = matches!(call.call, Some(Call::Reserve(_)));
    let is_new = match call.call {
        Some(
            Call::Reserve(_) | Call::Withdraw(_) | Call::Lookup(_) | Call::Peek(_) | Call::Claim(_) | Call::Resolve(_),
        ) => !may_wait,
        Some(
            Call::End(_) | Call::Complete(_) | Call::Release(_) | Call::Extend(_) | Call::Checkpoint(_) | Call::Keep(_),
        )
        | None => false,
    };
    let (id, timeout_ms) = (call.id, call.timeout_ms);
    CallHead { id, message, promised_bytes: 0, may_wait, is_reserve, is_new, decided_before, received, timeout_ms }
}

fn is_grant(result: &CallResult) -> bool {
    matches!(
        result,
        Ok(Answer::Reserve(v1::ReserveResponse { outcome: Some(Outcome::Granted(_)), .. })
            | Answer::Claim(v1::ClaimResponse { outcome: Some(v1::claim_response::Outcome::Claimed(_)), .. }))
    )
}

fn timeout_error(timeout_ms: u32) -> ApiError {
    indefinite_error(format!("no outcome within the call's timeout of {timeout_ms} ms: retry with the same key"))
}

fn shutdown_error() -> ApiError {
    indefinite_error("the node is shutting down: retry on another one with the same key".to_owned())
}

fn indefinite_error(reason: String) -> ApiError {
    ApiError::from(Cause::other(reason, RETRY_AFTER).indefinite())
}
