//! The event loop of a session: reads calls up to the limits, runs them concurrently, and queues their answers as they
//! complete. A session has one task and one timer, a call has neither.
//!
//! Calls that are ready at the same time are read, started, answered and sent as one batch, with one log entry for each
//! partition. No call waits for a batch to fill.
//!
//! Another task sends the answers. If a client does not read its answers, the session stops reading its calls, while
//! running ones complete: another client may wait for one of them.

use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream as _;
use holdfast_client::proto::v1;
use prost::Message as _;
use tokio::sync::watch;
use tonic::{Status, Streaming};

use super::codec::{CallId, Calls, ResponseFrames};
use super::running_calls::{CallHead, RunningCalls};
use super::send_queue::SendQueue;
use crate::base::clock::{self, Monotonic};
use crate::base::limits;
use crate::consensus::raft::propose_together;
use crate::region::failure::Cause;
use crate::serving::api::access::Caller;
use crate::serving::api::call_runner::run_session_call;
use crate::serving::api::error::{ApiError, from_decode_status};
use crate::serving::api::grpc::Services;
use crate::serving::api::key_reads::KeyRead;
use crate::serving::api::request_body::MessageCounter;

/// Calls that are started before the size of the send queue is checked again.
const STARTS_PER_ROUND: usize = 64;
/// Rounds of one poll, after which the task yields.
const ROUNDS_PER_POLL: usize = 16;
/// Retry time after a call that timed out.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// A session.
pub(super) struct Session<'a> {
    services: &'a Services,
    caller: Caller,
    /// `None` once no more calls are read.
    incoming: Option<Streaming<Calls>>,
    messages: MessageCounter,
    send_queue: SendQueue,
    /// Calls that were read but not started, because too many are in flight.
    pending: VecDeque<Bytes>,
    running: RunningCalls<'a>,
    /// Bytes of the calls that were read but not answered.
    held_bytes: usize,
    final_status: Option<Status>,
}

impl<'a> Session<'a> {
    pub(super) fn new(
        services: &'a Services,
        caller: Caller,
        incoming: Streaming<Calls>,
        messages: MessageCounter,
        send_queue: SendQueue,
    ) -> Self {
        Self {
            services,
            caller,
            incoming: Some(incoming),
            messages,
            send_queue,
            pending: VecDeque::new(),
            running: RunningCalls::default(),
            held_bytes: 0,
            final_status: None,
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
            if self.incoming.is_some() && expired.as_mut().poll(context).is_ready() {
                self.incoming = None;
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
            let started = has_room && self.start(&mut out);
            // For each round, and not for the whole poll: the log syncs one round while this task prepares the next.
            let answered = propose_together(|| self.collect(context, &mut out));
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
        let over = self.incoming.is_none() && self.pending.is_empty() && self.running.count() == 0;
        if !over {
            return Poll::Pending;
        }
        self.send_queue.close(self.final_status.take());
        Poll::Ready(())
    }

    /// Reads one message of calls, if there is one and the limits allow it. Returns whether the state changed.
    fn read(&mut self, context: &mut Context<'_>) -> bool {
        let room = self.pending.is_empty() && self.is_below_limits();
        let Some(incoming) = self.incoming.as_mut().filter(|_| room) else { return false };
        match Pin::new(incoming).poll_next(context) {
            Poll::Pending => return false,
            Poll::Ready(Some(Ok(Calls { calls }))) => {
                self.messages.increment();
                self.held_bytes = calls.iter().fold(self.held_bytes, |sum, call| sum.saturating_add(call.len()));
                self.pending.extend(calls);
            }
            Poll::Ready(Some(Err(status))) => {
                self.final_status = Some(from_decode_status(&status).map_or(status, Status::from));
                self.incoming = None;
            }
            Poll::Ready(None) => self.incoming = None,
        }
        true
    }

    fn is_below_limits(&self) -> bool {
        self.running.count() < limits::MAX_CALLS_PER_SESSION as usize
            && self.held_bytes < limits::SESSION_UNANSWERED_BYTES
    }

    /// Starts calls that were read, up to the limit of calls in flight. Returns whether any was started.
    fn start(&mut self, out: &mut ResponseFrames) -> bool {
        let received = clock::monotonic();
        let mut started = 0;
        while started < STARTS_PER_ROUND && self.running.count() < limits::MAX_CALLS_PER_SESSION as usize {
            let Some(bytes) = self.pending.pop_front() else { break };
            self.start_call(bytes, received, out);
            started += 1;
        }
        started > 0
    }

    fn start_call(&mut self, bytes: Bytes, received: Monotonic, out: &mut ResponseFrames) {
        let held = bytes.len();
        let refused = match v1::SessionCall::decode(bytes.clone()) {
            Ok(mut call) if !self.running.contains(call.id) => match self.caller.authorize_in_session(&mut call) {
                Ok(()) => {
                    let head = head_of(&call, held, received);
                    let read = KeyRead::in_session(&self.caller, &call);
                    let call = run_session_call(self.services, call, received);
                    return self.running.push(head, read.audit_after(&self.services.router, call));
                }
                Err(error) => (call.id, error),
            },
            Ok(call) => {
                let error = ApiError::Body(format!("the call id {} is already in flight on this session", call.id));
                (call.id, error)
            }
            Err(error) => {
                let Ok(CallId { id }) = CallId::decode(bytes) else {
                    self.final_status = Some(ApiError::Body(format!("a call cannot be decoded: {error}")).to_status());
                    return self.stop_reading();
                };
                (id, ApiError::Body(format!("the call cannot be decoded: {error}")))
            }
        };
        self.held_bytes = self.held_bytes.saturating_sub(held);
        let (id, error) = refused;
        out.push(&failure_answer(id, &error));
    }

    /// Runs the calls that can go on, and encodes the answers. Returns whether there were any.
    fn collect(&mut self, context: &mut Context<'_>, out: &mut ResponseFrames) -> bool {
        let before = self.running.count();
        self.running.advance(context, |CallHead { id, bytes, timeout_ms, .. }, answer| {
            self.held_bytes = self.held_bytes.saturating_sub(bytes);
            out.push(&match answer.unwrap_or_else(|| Err(timeout_error(timeout_ms))) {
                Ok(answer) => v1::SessionAnswer { id, answer: Some(answer) },
                Err(error) => failure_answer(id, &error),
            });
        });
        self.running.count() < before
    }

    /// The node shuts down: nothing more is read, waiting calls are sent to another node, the others are answered.
    fn shut_down(&mut self, out: &mut ResponseFrames) {
        self.incoming = None;
        for waiting in self.running.cancel(|call| call.may_wait) {
            out.push(&failure_answer(waiting.id, &shutdown_error()));
        }
    }

    /// The client has disconnected: its Reserves are dropped, since no one could use their grants. Other running calls
    /// continue.
    fn disconnect(&mut self) {
        self.stop_reading();
        self.running.cancel(|call| call.is_reserve);
    }

    fn stop_reading(&mut self) {
        self.incoming = None;
        self.pending.clear();
    }
}

fn head_of(call: &v1::SessionCall, bytes: usize, received: Monotonic) -> CallHead {
    let may_wait = matches!(&call.call, Some(v1::session_call::Call::Reserve(reserve)) if reserve.wait_ms() > 0);
    let is_reserve = matches!(call.call, Some(v1::session_call::Call::Reserve(_)));
    CallHead { id: call.id, bytes, may_wait, is_reserve, received, timeout_ms: call.timeout_ms }
}

fn failure_answer(id: u64, error: &ApiError) -> v1::SessionAnswer {
    error.report();
    v1::SessionAnswer { id, answer: Some(v1::session_answer::Answer::Failure(error.to_failure())) }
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
