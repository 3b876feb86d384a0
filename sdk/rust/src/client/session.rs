//! Many calls on one stream. Callers put calls into a queue. When the connection can send, it takes all that are
//! queued, so calls are batched without a delay. One task reads the responses.
//!
//! A caller that stops waiting abandons its call: a queued one is not sent, and the response to a sent one is dropped.

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::Stream;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tonic::metadata::MetadataValue;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::BearerAuth;
use super::clock::Moment;
use super::error::{Certainty, SendError, codes};
use super::load::{NodeLoad, Patience, Waiting};
use super::look::Heard;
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
/// The response to a call, and when the call was sent.
type CallResult = Result<(Answer, Moment), SendError>;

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
struct Shared {
    state: Mutex<SessionState>,
    heard: Heard,
}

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
    /// Those of them that came from `queue`, which the node limits further while it is behind.
    new_in_flight: usize,
    max_new_calls: usize,
    node: NodeLoad,
    send_waker: Option<Waker>,
    ended_at: Option<Moment>,
}

impl SessionState {
    /// Number of calls that wait to be sent.
    fn queued(&self) -> usize {
        self.grant_calls.len() + self.queue.len() + self.waiting_reserves.len()
    }

    fn queue_of(&mut self, kind: Kind) -> &mut VecDeque<v1::SessionCall> {
        match kind {
            Kind::OfGrant => &mut self.grant_calls,
            Kind::New => &mut self.queue,
            Kind::WaitsForAttempt => &mut self.waiting_reserves,
        }
    }

    fn has_place(&self, kind: Kind) -> bool {
        match kind {
            Kind::OfGrant => self.in_flight < self.max_in_flight,
            Kind::New => self.in_flight < self.max_in_flight && self.new_in_flight < self.max_new_calls,
            Kind::WaitsForAttempt => self.in_flight < self.max_in_flight - self.max_in_flight / 4,
        }
    }

    /// The limit of new calls while the node is not behind.
    fn usual_new_calls(&self) -> usize {
        self.max_in_flight - self.max_in_flight / 8
    }
}

/// The queue of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    OfGrant,
    New,
    WaitsForAttempt,
}

impl Kind {
    fn of(call: &Call, is_new_request: bool) -> Self {
        match call {
            Call::End(_)
            | Call::Complete(_)
            | Call::Release(_)
            | Call::Extend(_)
            | Call::Checkpoint(_)
            | Call::Keep(_) => Self::OfGrant,
            // The places of new calls may all be taken by Reserves that hang.
            Call::Peek(_) if !is_new_request => Self::OfGrant,
            Call::Reserve(reserve) if reserve.wait_ms.is_some() => Self::WaitsForAttempt,
            Call::Reserve(_)
            | Call::Withdraw(_)
            | Call::Lookup(_)
            | Call::Peek(_)
            | Call::Claim(_)
            | Call::Resolve(_) => Self::New,
        }
    }
}

/// A call without a response.
#[derive(Debug)]
struct Slot {
    /// `None` once the caller of a sent call has stopped waiting.
    caller: Option<oneshot::Sender<CallResult>>,
    kind: Kind,
    patience: Patience,
    queued_at: Moment,
    /// `None` while it is in the queue.
    sent_at: Option<Moment>,
}

impl Slot {
    /// When to look at the call again, or its failure. That is definite if the call was never sent.
    fn judge(&self, id: u64, node: &NodeLoad, now: Moment) -> Result<Moment, SendError> {
        let Some(sent) = self.sent_at else {
            let no_place = || {
                let message = format!("the call got no place in {} ms", now.since(self.queued_at).as_millis());
                SendError::connection_error(codes::DEADLINE, Certainty::Definite, message)
            };
            return match self.patience.judge(self.queued_at, node, now) {
                Waiting::Until(again) => Ok(again),
                Waiting::Overload => Err(SendError { got_no_place: true, ..no_place().into_overload() }),
                Waiting::Outage => Err(no_place()),
            };
        };
        let ends_at = sent.plus(self.patience.limit).min(self.patience.deadline);
        if now < ends_at {
            return Ok(ends_at);
        }
        let message = format!("no response within {} ms", ends_at.since(sent).as_millis());
        let timeout = SendError::connection_error(codes::DEADLINE, Certainty::Indefinite, message);
        Err(SendError { is_behind: node.has_delayed(id, sent, now), ..timeout })
    }

    fn answer(self, result: CallResult) {
        // The caller may have stopped waiting meanwhile.
        let _gone = self.caller.map(|caller| caller.send(result));
    }
}

impl Session {
    /// Opens a session on a connection, and waits for the node's first message, which has its limit of calls in flight.
    pub(super) async fn open(mut client: GrpcClient, heard: Heard) -> Result<Self, SendError> {
        let shared = Arc::new(Shared { state: Mutex::default(), heard });
        let mut request = tonic::Request::new(RequestStream(Arc::clone(&shared)));
        request.metadata_mut().insert("holdfast-follows-limit", MetadataValue::from_static("1"));
        let opened = client.session(request).await;
        let mut answers = opened.map_err(|status| open_error(&status))?.into_inner();
        let hello = answers.message().await.map_err(|status| open_error(&status))?;
        let most = hello.map_or(0, |hello| hello.max_in_flight);
        if most == 0 {
            let message = "the node ended the session before its first message".to_owned();
            return Err(SendError::connection_error(codes::CONNECTION_LOST, Certainty::Definite, message));
        }
        {
            let mut inside = shared.state();
            inside.max_in_flight = usize::try_from(most).unwrap_or(usize::MAX);
            inside.max_new_calls = inside.usual_new_calls();
        }
        let mut reader = JoinSet::new();
        reader.spawn(read_responses(answers, Arc::clone(&shared)));
        Ok(Self(Arc::new(Handle { shared, _reader: reader })))
    }

    /// Whether the session has ended.
    pub(super) fn has_ended(&self) -> bool {
        self.ended_at().is_some()
    }

    pub(super) fn ended_at(&self) -> Option<Moment> {
        self.0.shared.state().ended_at
    }

    /// Waits for a place, sends a call, and waits for its response.
    pub(super) async fn call(&self, call: Call, patience: Patience) -> CallResult {
        let mut now = Moment::now();
        let (mut waiting, mut answer) = self.enqueue(call, patience, now)?;
        // What the node has said so far cannot end a wait that has just begun.
        let mut look_at = match patience.judge(now, &NodeLoad::default(), now) {
            Waiting::Until(again) => again,
            Waiting::Overload | Waiting::Outage => now,
        };
        loop {
            if let Ok(answered) = tokio::time::timeout(look_at.since(now), &mut answer).await {
                waiting.done = true;
                return answered.unwrap_or_else(|_| Err(connection_lost(Certainty::Indefinite, "the session ended")));
            }
            // The timer counts if it is ahead of the clock, as in a test with paused time.
            now = Moment::now().max(look_at);
            look_at = waiting.judge(now)?;
        }
    }

    fn enqueue(
        &self,
        call: Call,
        patience: Patience,
        now: Moment,
    ) -> Result<(PendingCall<'_>, oneshot::Receiver<CallResult>), SendError> {
        let (sender, answer) = oneshot::channel();
        let traceparent = TraceContext::current().map(|context| context.to_string()).unwrap_or_default();
        let mut inside = self.0.shared.state();
        if inside.ended_at.is_some() {
            return Err(connection_lost(Certainty::Definite, "the session ended before the call was sent"));
        }
        if inside.queued() >= MAX_QUEUED {
            drop(inside);
            let message = format!("{MAX_QUEUED} calls are already queued: send fewer concurrently");
            return Err(SendError::client_overloaded(message));
        }
        let id = inside.next_id;
        inside.next_id = id.wrapping_add(1);
        let kind = Kind::of(&call, patience.is_new_request);
        inside.queue_of(kind).push_back(v1::SessionCall { id, timeout_ms: 0, traceparent, call: Some(call) });
        inside.slots.insert(id, Slot { caller: Some(sender), kind, patience, queued_at: now, sent_at: None });
        let waker = if inside.has_place(kind) { inside.send_waker.take() } else { None };
        drop(inside);
        if let Some(waker) = waker {
            waker.wake();
        }
        Ok((PendingCall { shared: &self.0.shared, id, done: false }, answer))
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
    done: bool,
}

impl PendingCall<'_> {
    /// When to look at the call again, or its failure.
    fn judge(&mut self, now: Moment) -> Result<Moment, SendError> {
        let mut inside = self.shared.state();
        // Without a slot, its result is being delivered.
        let Some(slot) = inside.slots.get(&self.id) else { return Ok(now.plus(Duration::from_millis(1))) };
        // Under the same lock, or the call could be sent after it has failed as definite.
        slot.judge(self.id, &inside.node, now).inspect_err(|_| {
            self.done = true;
            abandon(&mut inside, self.id);
        })
    }
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        if !self.done {
            abandon(&mut self.shared.state(), self.id);
        }
    }
}

/// A call that was sent keeps its place until the node has answered it.
fn abandon(inside: &mut SessionState, id: u64) {
    match inside.slots.get_mut(&id) {
        Some(slot) if slot.sent_at.is_some() => slot.caller = None,
        Some(_) | None => drop(inside.slots.remove(&id)),
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, SessionState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Delivers responses to their callers, and takes the node's limit.
    fn deliver(&self, v1::SessionResponse { answers, max_in_flight }: v1::SessionResponse) {
        let mut ready = Vec::with_capacity(answers.len());
        let mut inside = self.state();
        let now = Moment::now();
        self.heard.record(now);
        if max_in_flight > 0 {
            inside.max_new_calls = usize::try_from(max_in_flight).unwrap_or(usize::MAX);
            inside.node.takes_fewer = inside.max_new_calls < inside.usual_new_calls();
        }
        for v1::SessionAnswer { id, answer } in answers {
            let failure = if let Some(Answer::Failure(failure)) = &answer { Some(failure) } else { None };
            if failure.is_none_or(|failure| failure.code == codes::OVERLOADED) {
                inside.node.last_answer = Some((id, now));
                inside.node.refused_at = failure.map(|_| now).or(inside.node.refused_at);
            }
            // A response to a call that was not sent yet is ignored.
            let Some(sent) = inside.slots.get(&id).and_then(|slot| slot.sent_at) else { continue };
            let Some(slot) = inside.slots.remove(&id) else { continue };
            inside.in_flight -= 1;
            inside.new_in_flight -= usize::from(slot.kind == Kind::New);
            ready.push((slot, answer, sent));
        }
        let waker = if inside.queued() == 0 { None } else { inside.send_waker.take() };
        drop(inside);
        if let Some(waker) = waker {
            waker.wake();
        }
        for (slot, answer, sent) in ready {
            slot.answer(match answer {
                Some(Answer::Failure(failure)) => Err(SendError::from_failure(failure)),
                Some(answer) => Ok((answer, sent)),
                None => Err(SendError::unknown_outcome()),
            });
        }
    }

    /// Ends the session. Queued calls fail as definite, sent ones as indefinite.
    fn end(&self, failed: &SendError) {
        let mut inside = self.state();
        inside.ended_at.get_or_insert_with(Moment::now);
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
            let certainty = if slot.sent_at.is_some() { Certainty::Indefinite } else { Certainty::Definite };
            slot.answer(Err(SendError { certainty, ..failed.clone() }));
        }
    }
}

/// Reads responses until the stream ends.
async fn read_responses(mut answers: Streaming<v1::SessionResponse>, shared: Arc<Shared>) {
    let failed = loop {
        match answers.message().await {
            Ok(Some(response)) => shared.deliver(response),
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
        if inside.ended_at.is_some() {
            return Poll::Ready(None);
        }
        let calls = next_batch(&mut inside, Moment::now());
        if calls.is_empty() {
            inside.send_waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(v1::SessionRequest { calls }))
    }
}

/// Takes the calls of the next message from the queues, within the node's limits and [`FRAME_BYTES`].
fn next_batch(inside: &mut SessionState, now: Moment) -> Vec<v1::SessionCall> {
    let mut calls = Vec::with_capacity(inside.max_in_flight.saturating_sub(inside.in_flight).min(inside.queued()));
    let mut bytes = 0_usize;
    for kind in [Kind::OfGrant, Kind::New, Kind::WaitsForAttempt] {
        while inside.has_place(kind)
            && let Some(mut call) = inside.queue_of(kind).pop_front()
        {
            let Some(slot) = inside.slots.get_mut(&call.id) else { continue };
            if let Err(failed) = slot.judge(call.id, &inside.node, now) {
                inside.slots.remove(&call.id).into_iter().for_each(|slot| slot.answer(Err(failed.clone())));
                continue;
            }
            bytes = bytes.saturating_add(approximate_bytes(&call));
            if !calls.is_empty() && bytes > FRAME_BYTES {
                inside.queue_of(kind).push_front(call);
                return calls;
            }
            slot.sent_at = Some(now);
            let left = slot.patience.limit.min(slot.patience.deadline.since(now));
            call.timeout_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1);
            inside.in_flight += 1;
            inside.new_in_flight += usize::from(kind == Kind::New);
            calls.push(call);
        }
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
        Some(Call::Reserve(reserve) | Call::Peek(reserve) | Call::Withdraw(reserve)) => {
            match reserve.fingerprint.as_ref().and_then(|print| print.kind.as_ref()) {
                Some(v1::fingerprint::Kind::Request(request)) => {
                    request.body.len().saturating_add(headers_bytes(&request.headers))
                }
                Some(v1::fingerprint::Kind::Digest(_)) | None => 0,
            }
        }
        Some(Call::End(end)) => prost::Message::encoded_len(&**end),
        Some(Call::Keep(keep)) => keep.delivery.as_ref().map_or(0, prost::Message::encoded_len),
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

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(3);

    fn at(ms: u64) -> Moment {
        Moment::at(Duration::from_millis(ms))
    }

    /// A session whose node has lowered its limit of new calls to one.
    fn behind() -> Session {
        let shared = Arc::new(Shared::default());
        shared.state().max_in_flight = 8;
        shared.deliver(v1::SessionResponse { answers: Vec::new(), max_in_flight: 1 });
        Session(Arc::new(Handle { shared, _reader: JoinSet::new() }))
    }

    /// The ids and timeouts of the calls that are sent at this time, just after the node has answered a call.
    fn sent_at(session: &Session, ms: u64) -> Vec<(u64, u32)> {
        let mut inside = session.0.shared.state();
        inside.node.last_answer = Some((0, at(ms)));
        next_batch(&mut inside, at(ms)).iter().map(|call| (call.id, call.timeout_ms)).collect()
    }

    fn answer(session: &Session, id: u64) {
        let answers = vec![v1::SessionAnswer { id, answer: Some(Answer::Lookup(v1::LookupResponse::default())) }];
        session.0.shared.deliver(v1::SessionResponse { answers, max_in_flight: 0 });
    }

    #[test]
    fn calls_wait_for_a_lowered_limit_and_the_node_is_told_the_time_that_is_left_then() {
        let session = behind();
        let enqueue = |call, is_new_request| {
            let patience = Patience { limit: LIMIT, deadline: at(15_000), least_left: LIMIT / 2, is_new_request };
            session.enqueue(call, patience, at(0)).unwrap()
        };
        let mut reserves = [false, true, false, false, false]
            .map(|is_new_request| enqueue(Call::Reserve(v1::ReserveRequest::default()), is_new_request));
        let _completion = enqueue(Call::Complete(v1::CompleteRequest::default()), false);
        assert_eq!(sent_at(&session, 0), [(5, 3_000), (0, 3_000)]);
        assert_eq!(sent_at(&session, 100), []);
        for (answered, ms, sent) in [(0, 5_000, vec![(2, 3_000)]), (2, 13_000, vec![(3, 2_000)]), (3, 14_000, vec![])] {
            answer(&session, answered);
            assert_eq!(sent_at(&session, ms), sent);
        }
        for number in [1, 4] {
            let refused = reserves[number].1.try_recv().unwrap().unwrap_err();
            assert!(refused.is_overloaded() && refused.certainty == Certainty::Definite, "{refused:?}");
        }
        assert_eq!(reserves[3].1.try_recv().unwrap().unwrap().1, at(13_000), "its lease counts from the send");
    }
}
