//! The event loop of a session: reads calls up to the limits, runs them concurrently, and queues their answers as they
//! complete. A session has one task, a call has none.
//!
//! Calls that are ready at the same time are read, started, answered and sent as one batch, with one log entry for each
//! partition. No call waits for a batch to fill.
//!
//! Another task sends the answers. If a client does not read its answers, the session stops reading its calls, while
//! running ones complete: another client may wait for one of them.

use std::collections::HashMap;
use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream as _;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use holdfast_client::proto::v1;
use prost::Message as _;
use tokio::sync::watch;
use tonic::{Status, Streaming};

use super::codec::{CallId, Calls, ResponseFrames};
use super::send_queue::SendQueue;
use crate::api::access::Caller;
use crate::api::call_runner::run_session_call;
use crate::api::error::{ApiError, from_decode_status};
use crate::api::grpc::Services;
use crate::api::request_body::MessageCounter;
use crate::clock::{self, Monotonic};
use crate::limits;
use crate::raft::propose_together;
use crate::region::failure::Cause;

/// Calls that are started before the size of the send queue is checked again.
const STARTS_PER_ROUND: usize = 64;
/// Rounds of one poll, after which the task yields.
const ROUNDS_PER_POLL: usize = 16;
/// Retry time after a call that timed out.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The calls in flight.
type RunningCalls = FuturesUnordered<BoxFuture<'static, AnsweredCall>>;

/// An answered call.
struct AnsweredCall {
    answer: v1::SessionAnswer,
    /// Bytes of the call, which counted against the limit until now.
    bytes: usize,
}

/// What happens to a running call when the session ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallKind {
    /// The call runs to completion.
    Executes,
    /// The call waits for another attempt, and is dropped: only its own caller depends on it.
    Waits,
}

/// A session.
pub(super) struct Session {
    services: Services,
    caller: Caller,
    /// `None` once no more calls are read.
    incoming: Option<Streaming<Calls>>,
    messages: MessageCounter,
    send_queue: SendQueue,
    /// Calls that were read but not started, because too many are in flight.
    pending: VecDeque<Bytes>,
    executing: RunningCalls,
    waiting: RunningCalls,
    in_flight: HashMap<u64, CallKind>,
    /// Bytes of the calls that were read but not answered.
    held_bytes: usize,
    final_status: Option<Status>,
}

impl Session {
    pub(super) fn new(
        services: Services,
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
            executing: RunningCalls::new(),
            waiting: RunningCalls::new(),
            in_flight: HashMap::new(),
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
        let over = self.incoming.is_none() && self.pending.is_empty() && self.in_flight.is_empty();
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
        self.in_flight.len() < limits::MAX_CALLS_PER_SESSION as usize
            && self.held_bytes < limits::SESSION_UNANSWERED_BYTES
    }

    /// Starts calls that were read, up to the limit of calls in flight. Returns whether any was started.
    fn start(&mut self, out: &mut ResponseFrames) -> bool {
        let received = clock::monotonic();
        let mut started = 0;
        while started < STARTS_PER_ROUND && self.in_flight.len() < limits::MAX_CALLS_PER_SESSION as usize {
            let Some(bytes) = self.pending.pop_front() else { break };
            self.start_call(bytes, received, out);
            started += 1;
        }
        started > 0
    }

    fn start_call(&mut self, bytes: Bytes, received: Monotonic, out: &mut ResponseFrames) {
        let held = bytes.len();
        let refused = match v1::SessionCall::decode(bytes.clone()) {
            Ok(mut call) if !self.in_flight.contains_key(&call.id) => match self.caller.authorize_in_session(&mut call)
            {
                Ok(()) => return self.run_call(call, held, received),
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

    fn run_call(&mut self, call: v1::SessionCall, bytes: usize, received: Monotonic) {
        let (id, timeout_ms) = (call.id, call.timeout_ms);
        let kind = call_kind(&call);
        let services = self.services.clone();
        let running = async move {
            // Pinned in place: the future has several kilobytes, and would be copied if it were moved into the timeout.
            let answering = pin!(run_session_call(&services, call, received));
            let answer = match timeout_ms {
                0 => answering.await,
                limit => {
                    let limit = Duration::from_millis(u64::from(limit));
                    tokio::time::timeout(limit, answering)
                        .await
                        .unwrap_or_else(|_| failure_answer(id, &timeout_error(timeout_ms)))
                }
            };
            AnsweredCall { answer, bytes }
        };
        self.in_flight.insert(id, kind);
        match kind {
            CallKind::Executes => self.executing.push(Box::pin(running)),
            CallKind::Waits => self.waiting.push(Box::pin(running)),
        }
    }

    /// Encodes the answers that are ready. Returns whether there were any.
    fn collect(&mut self, context: &mut Context<'_>, out: &mut ResponseFrames) -> bool {
        let mut any = false;
        for running in [&mut self.executing, &mut self.waiting] {
            while let Poll::Ready(Some(AnsweredCall { answer, bytes })) = running.poll_next_unpin(context) {
                self.in_flight.remove(&answer.id);
                self.held_bytes = self.held_bytes.saturating_sub(bytes);
                out.push(&answer);
                any = true;
            }
        }
        any
    }

    /// The node shuts down: nothing more is read, waiting calls are sent to another node, the others are answered.
    fn shut_down(&mut self, out: &mut ResponseFrames) {
        self.incoming = None;
        for (id, kind) in &self.in_flight {
            match kind {
                CallKind::Executes => {}
                CallKind::Waits => out.push(&failure_answer(*id, &shutdown_error())),
            }
        }
        self.drop_waiting_calls();
    }

    /// The client has disconnected: running calls continue, as they may be committed already. The others are dropped.
    fn disconnect(&mut self) {
        self.stop_reading();
        self.drop_waiting_calls();
    }

    fn stop_reading(&mut self) {
        self.incoming = None;
        self.pending.clear();
    }

    fn drop_waiting_calls(&mut self) {
        self.waiting.clear();
        self.in_flight.retain(|_, kind| *kind == CallKind::Executes);
    }
}

fn call_kind(call: &v1::SessionCall) -> CallKind {
    match &call.call {
        Some(v1::session_call::Call::Reserve(reserve)) if reserve.wait_ms.is_some_and(|wait_ms| wait_ms > 0) => {
            CallKind::Waits
        }
        Some(_) | None => CallKind::Executes,
    }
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
