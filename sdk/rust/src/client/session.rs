//! Many calls on one stream. Callers put calls into a queue. When the connection can send, it takes all that are
//! queued, so calls are batched without a delay. One task reads the responses.
//!
//! A caller that stops waiting abandons its call: a queued one is not sent, and the response to a sent one is dropped.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::Stream;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::BearerAuth;
use super::clock::Moment;
use super::error::{Certainty, SendError, codes};
use crate::proto::v1;
use crate::proto::v1::reservations_client::ReservationsClient;
use crate::proto::v1::session_answer::Answer;
use crate::proto::v1::session_call::Call;
use crate::trace::TraceContext;

/// Maximum number of calls that wait to be sent on one session. More are refused: the node is slower than its callers.
const MAX_QUEUED: usize = 16_384;
/// Maximum bytes of calls in one message, unless a single call is larger. It keeps small calls from waiting behind
/// large ones.
const FRAME_BYTES: usize = 64 * 1024;

/// The generated client, on one connection.
pub(super) type GrpcClient = ReservationsClient<InterceptedService<Channel, BearerAuth>>;
type CallResult = Result<Answer, SendError>;

/// An open session. Clones share it; it ends with the last one.
#[derive(Clone, Debug)]
pub(super) struct Session(Arc<Handle>);

/// The callers' part of a session. The connection and the reader hold `Shared` only, so they do not keep the session
/// open.
#[derive(Debug)]
struct Handle {
    shared: Arc<Shared>,
    _reader: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Shared(Mutex<SessionState>);

#[derive(Debug, Default)]
struct SessionState {
    next_id: u64,
    /// Completions and the other calls of a grant. They are sent first: behind a storm of Reserves their leases would
    /// expire, and flag or hold keys whose requests have run.
    grant_calls: VecDeque<v1::SessionCall>,
    queue: VecDeque<v1::SessionCall>,
    /// `Reserve` calls that may wait at the node for another attempt. They are sent last and leave a quarter of the
    /// places in flight free, because the completion that they wait for may use this session too.
    waiting_reserves: VecDeque<v1::SessionCall>,
    slots: HashMap<u64, Slot>,
    /// Calls that were sent and have no response yet.
    in_flight: usize,
    max_in_flight: usize,
    /// The last call that the node has decided or refused for its load, and when. Its caller may have left.
    last_answer: Option<(u64, Moment)>,
    send_waker: Option<Waker>,
    /// The session has ended.
    ended: bool,
}

impl SessionState {
    /// Number of calls that wait to be sent.
    fn queued(&self) -> usize {
        self.grant_calls.len() + self.queue.len() + self.waiting_reserves.len()
    }

    fn queue_of(&mut self, call: &v1::SessionCall) -> &mut VecDeque<v1::SessionCall> {
        match &call.call {
            Some(Call::Complete(_) | Call::Release(_) | Call::Extend(_) | Call::Checkpoint(_)) => &mut self.grant_calls,
            Some(Call::Reserve(reserve)) if reserve.wait_ms.is_some() => &mut self.waiting_reserves,
            Some(Call::Reserve(_) | Call::Lookup(_) | Call::Claim(_) | Call::Resolve(_)) | None => &mut self.queue,
        }
    }
}

/// A call without a response.
#[derive(Debug)]
enum Slot {
    /// In the queue.
    Queued(oneshot::Sender<CallResult>),
    /// Sent.
    Sent(oneshot::Sender<CallResult>),
    /// Sent, and its caller has stopped waiting.
    Abandoned,
}

impl Session {
    /// Opens a session on a connection, and waits for the node's first message, which has its limit of calls in flight.
    pub(super) async fn open(mut client: GrpcClient) -> Result<Self, SendError> {
        let shared = Arc::new(Shared::default());
        let opened = client.session(RequestStream(Arc::clone(&shared))).await;
        let mut answers = opened.map_err(|status| open_error(&status))?.into_inner();
        let hello = answers.message().await.map_err(|status| open_error(&status))?;
        let most = hello.map_or(0, |hello| hello.max_in_flight);
        if most == 0 {
            let message = "the node ended the session before its first message".to_owned();
            return Err(SendError::connection_error(codes::CONNECTION_LOST, Certainty::Definite, message));
        }
        shared.state().max_in_flight = usize::try_from(most).unwrap_or(usize::MAX);
        let mut reader = JoinSet::new();
        reader.spawn(read_responses(answers, Arc::clone(&shared)));
        Ok(Self(Arc::new(Handle { shared, _reader: reader })))
    }

    /// Whether the session has ended.
    pub(super) fn has_ended(&self) -> bool {
        self.0.shared.state().ended
    }

    /// Sends a call and waits for its response, for at most `limit`.
    pub(super) async fn call(&self, call: Call, limit: Duration) -> CallResult {
        let timeout_ms = u32::try_from(limit.as_millis()).unwrap_or(u32::MAX).max(1);
        let (mut waiting, answer) = self.enqueue(call, timeout_ms)?;
        match tokio::time::timeout(limit, answer).await {
            Ok(Ok(answered)) => {
                waiting.done = true;
                answered
            }
            Ok(Err(_)) => Err(connection_lost(Certainty::Indefinite, "the session ended")),
            Err(_) => Err(waiting.timeout_error(limit)),
        }
    }

    fn enqueue(
        &self,
        call: Call,
        timeout_ms: u32,
    ) -> Result<(PendingCall<'_>, oneshot::Receiver<CallResult>), SendError> {
        let (sender, answer) = oneshot::channel();
        let traceparent = TraceContext::current().map(|context| context.to_string()).unwrap_or_default();
        let mut inside = self.0.shared.state();
        if inside.ended {
            return Err(connection_lost(Certainty::Definite, "the session ended before the call was sent"));
        }
        if inside.queued() >= MAX_QUEUED {
            drop(inside);
            let message = format!("{MAX_QUEUED} calls are already queued: send fewer concurrently");
            return Err(SendError::client_overloaded(message));
        }
        let id = inside.next_id;
        inside.next_id = id.wrapping_add(1);
        let was_queued = inside.in_flight + inside.queued() >= inside.max_in_flight;
        let call = v1::SessionCall { id, timeout_ms, traceparent, call: Some(call) };
        inside.queue_of(&call).push_back(call);
        inside.slots.insert(id, Slot::Queued(sender));
        let waker = if inside.in_flight < inside.max_in_flight { inside.send_waker.take() } else { None };
        drop(inside);
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok((PendingCall { shared: &self.0.shared, id, was_queued, done: false }, answer))
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.end(&connection_lost(Certainty::Indefinite, "the client was closed"));
    }
}

/// A caller that waits for a response. Dropping it abandons the call.
struct PendingCall<'a> {
    shared: &'a Shared,
    id: u64,
    /// The session had no free place when the call began.
    was_queued: bool,
    done: bool,
}

impl PendingCall<'_> {
    /// The failure of a call whose time is over: definite if it was never sent.
    fn timeout_error(&mut self, limit: Duration) -> SendError {
        let certainty = self.abandon();
        let message = format!("no response within {} ms", limit.as_millis());
        let was_queued = self.was_queued || certainty == Certainty::Definite;
        let last_answer = self.shared.state().last_answer.filter(|(_, at)| Moment::now().since(*at) < limit / 2);
        let is_behind = last_answer.is_some_and(|(id, _)| was_queued || id < self.id);
        SendError { is_behind, ..SendError::connection_error(codes::DEADLINE, certainty, message) }
    }

    /// Abandons the call. `Definite` if it was not sent, and never will be.
    fn abandon(&mut self) -> Certainty {
        self.done = true;
        let mut inside = self.shared.state();
        match inside.slots.entry(self.id) {
            Entry::Occupied(mut slot) => match slot.get() {
                Slot::Queued(_) => {
                    slot.remove();
                    Certainty::Definite
                }
                Slot::Sent(_) | Slot::Abandoned => {
                    slot.insert(Slot::Abandoned);
                    Certainty::Indefinite
                }
            },
            Entry::Vacant(_) => Certainty::Indefinite,
        }
    }
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        if !self.done {
            self.abandon();
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, SessionState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Delivers responses to their callers.
    fn deliver(&self, answers: Vec<v1::SessionAnswer>) {
        let mut ready = Vec::with_capacity(answers.len());
        let mut inside = self.state();
        let now = Moment::now();
        for v1::SessionAnswer { id, answer } in answers {
            if !matches!(&answer, Some(Answer::Failure(failure)) if failure.code != codes::OVERLOADED) {
                inside.last_answer = Some((id, now));
            }
            match inside.slots.remove(&id) {
                Some(Slot::Sent(caller)) => {
                    inside.in_flight = inside.in_flight.saturating_sub(1);
                    ready.push((caller, answer));
                }
                Some(Slot::Abandoned) => inside.in_flight = inside.in_flight.saturating_sub(1),
                // A response to a call that was not sent yet: ignored.
                Some(queued @ Slot::Queued(_)) => {
                    inside.slots.insert(id, queued);
                }
                None => {}
            }
        }
        let waker = if inside.queued() == 0 { None } else { inside.send_waker.take() };
        drop(inside);
        if let Some(waker) = waker {
            waker.wake();
        }
        for (caller, answer) in ready {
            let answered = match answer {
                Some(Answer::Failure(failure)) => Err(SendError::from_failure(failure)),
                Some(answer) => Ok(answer),
                None => Err(SendError::unknown_outcome()),
            };
            // The caller may have stopped waiting meanwhile.
            let _gone = caller.send(answered);
        }
    }

    /// Ends the session. Queued calls fail as definite, sent ones as indefinite.
    fn end(&self, failed: &SendError) {
        let mut inside = self.state();
        inside.ended = true;
        inside.grant_calls.clear();
        inside.queue.clear();
        inside.waiting_reserves.clear();
        let slots = std::mem::take(&mut inside.slots);
        let waker = inside.send_waker.take();
        drop(inside);
        if let Some(waker) = waker {
            waker.wake();
        }
        for slot in slots.into_values() {
            let (caller, certainty) = match slot {
                Slot::Queued(caller) => (caller, Certainty::Definite),
                Slot::Sent(caller) => (caller, Certainty::Indefinite),
                Slot::Abandoned => continue,
            };
            let _gone = caller.send(Err(SendError { certainty, ..failed.clone() }));
        }
    }
}

/// Reads responses until the stream ends.
async fn read_responses(mut answers: Streaming<v1::SessionResponse>, shared: Arc<Shared>) {
    let failed = loop {
        match answers.message().await {
            Ok(Some(response)) => shared.deliver(response.answers),
            Ok(None) => break connection_lost(Certainty::Indefinite, "the node ended the session"),
            Err(status) => break SendError { node_unresponsive: true, ..SendError::from_status(&status) },
        }
    };
    let retry_after = failed.retry_after.or(Some(Duration::ZERO));
    shared.end(&SendError { retry_after, ..failed });
}

/// The request stream of the connection.
struct RequestStream(Arc<Shared>);

impl Stream for RequestStream {
    type Item = v1::SessionRequest;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<v1::SessionRequest>> {
        let mut inside = self.0.state();
        if inside.ended {
            return Poll::Ready(None);
        }
        let calls = next_batch(&mut inside);
        if calls.is_empty() {
            inside.send_waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(v1::SessionRequest { calls }))
    }
}

/// Takes the calls of the next message from the queues, within the node's limit and [`FRAME_BYTES`].
fn next_batch(inside: &mut SessionState) -> Vec<v1::SessionCall> {
    let most = inside.max_in_flight;
    let room = most.saturating_sub(inside.in_flight).min(inside.queued());
    let for_patient = (most - most / 4).saturating_sub(inside.in_flight);
    let mut calls = Vec::with_capacity(room);
    let mut bytes = 0_usize;
    while calls.len() < room {
        let prompt = inside.grant_calls.pop_front().or_else(|| inside.queue.pop_front());
        let next = prompt.or_else(|| inside.waiting_reserves.pop_front_if(|_| calls.len() < for_patient));
        let Some(call) = next else { break };
        let Entry::Occupied(mut slot) = inside.slots.entry(call.id) else { continue };
        let weight = approximate_bytes(&call);
        if !calls.is_empty() && bytes.saturating_add(weight) > FRAME_BYTES {
            inside.queue_of(&call).push_front(call);
            break;
        }
        bytes = bytes.saturating_add(weight);
        let sent = match slot.insert(Slot::Abandoned) {
            Slot::Queued(caller) | Slot::Sent(caller) => Slot::Sent(caller),
            Slot::Abandoned => Slot::Abandoned,
        };
        slot.insert(sent);
        inside.in_flight = inside.in_flight.saturating_add(1);
        calls.push(call);
    }
    calls
}

/// Approximate size of a call in bytes; exact for the parts that may be large.
fn approximate_bytes(call: &v1::SessionCall) -> usize {
    const SMALL: usize = 256;
    let large = match &call.call {
        Some(Call::Complete(complete)) => complete.envelope.as_ref().map_or(0, envelope_bytes),
        Some(Call::Resolve(resolve)) => match &resolve.verdict {
            Some(v1::resolve_request::Verdict::Executed(envelope)) => envelope_bytes(envelope),
            Some(v1::resolve_request::Verdict::NotExecuted(_)) | None => 0,
        },
        Some(Call::Reserve(reserve)) => match reserve.fingerprint.as_ref().and_then(|print| print.kind.as_ref()) {
            Some(v1::fingerprint::Kind::Request(request)) => {
                request.body.len().saturating_add(headers_bytes(&request.headers))
            }
            Some(v1::fingerprint::Kind::Digest(_)) | None => 0,
        },
        Some(Call::Checkpoint(checkpoint)) => checkpoint.checkpoint.as_ref().map_or(0, |data| data.data.len()),
        Some(Call::Release(_) | Call::Extend(_) | Call::Lookup(_) | Call::Claim(_)) | None => 0,
    };
    large.saturating_add(SMALL)
}

fn envelope_bytes(envelope: &v1::Envelope) -> usize {
    envelope.body.len().saturating_add(headers_bytes(&envelope.headers))
}

fn headers_bytes(headers: &[v1::Header]) -> usize {
    headers.iter().map(|header| header.name.len() + header.value.len()).sum()
}

/// The failure of a session that did not open. Always definite: calls are sent only after the node's first message.
fn open_error(status: &Status) -> SendError {
    let failed = SendError::from_status(status);
    SendError { certainty: Certainty::Definite, node_unresponsive: failed.retry_after.is_some(), ..failed }
}

fn connection_lost(certainty: Certainty, message: &str) -> SendError {
    SendError::connection_error(codes::CONNECTION_LOST, certainty, message.to_owned())
}
