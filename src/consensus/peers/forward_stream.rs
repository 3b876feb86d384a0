//! Forwards calls to other nodes: one long-lived stream to each peer, with many calls in flight. Calls that wait while
//! the connection is busy are sent together in one message; none waits for others.
//!
//! It is always known whether a call was sent. It counts as sent once it is put into a message. A call that is still
//! queued when its stream ends was not sent, so nothing was done.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use futures_util::Stream;
use holdfast_client::proto::v1::session_call::Call;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;

use crate::base::clock::{self, Monotonic};
use crate::base::limits;
use crate::base::peer_proto::v1::{ForwardAnswer, ForwardCall, ForwardRequest};
use crate::consensus::peers::{Client, Peers};

/// This fraction of a call's remaining time is reserved for the answer's way back. A node that fails at its own
/// deadline has done nothing, and that definite failure should still arrive.
const RETURN_SHARE: u32 = 16;

/// Why a call has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForwardError {
    /// The call did not leave this node.
    NotSent,
    /// The limit of calls in flight to the node is reached. Nothing was sent.
    Full,
    /// The call may have arrived: the stream broke, or the deadline passed.
    Lost,
}

/// The streams to all peers.
pub(crate) struct PeerStreams {
    peers: Arc<Peers>,
    table: Mutex<StreamTable>,
    next_id: AtomicU64,
}

#[derive(Default)]
struct StreamTable {
    streams: HashMap<u64, PeerStream>,
    tasks: JoinSet<()>,
}

/// The stream to one peer.
#[derive(Clone)]
struct PeerStream {
    queue: mpsc::Sender<QueuedCall>,
    permits: Arc<Semaphore>,
    /// Takes the ids of calls whose callers have left.
    abandoned: mpsc::Sender<u64>,
}

/// Reports a call as abandoned if it is dropped with the call's id.
struct AbandonGuard {
    id: Option<u64>,
    abandoned: mpsc::Sender<u64>,
}

impl Drop for AbandonGuard {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            // Without the report, the call runs to its end.
            let _ = self.abandoned.try_send(id);
        }
    }
}

impl ForwardCall {
    /// The id of the call, if it is a Reserve: the only kind that is dropped when its caller leaves.
    pub(crate) fn reserve_id(&self) -> Option<u64> {
        self.call.as_ref().filter(|call| matches!(call.call, Some(Call::Reserve(_)))).map(|call| call.id)
    }
}

/// A queued call. If it is dropped, its caller learns that nothing was sent.
struct QueuedCall {
    call: ForwardCall,
    /// Set once, by the stream when it sends the call, or by the caller when it stops waiting. The first one decides
    /// whether the call counts as sent.
    is_decided: Arc<AtomicBool>,
    bytes: usize,
    reply: oneshot::Sender<ForwardResult>,
    permit: OwnedSemaphorePermit,
}

/// The result of a call that was sent.
enum ForwardResult {
    Answer(Box<ForwardAnswer>),
    Lost,
}

/// A call in flight. If it is dropped without an answer, its caller learns that it was lost.
struct InFlightCall {
    reply: Option<oneshot::Sender<ForwardResult>>,
    _permit: OwnedSemaphorePermit,
}

impl InFlightCall {
    fn finish(mut self, result: ForwardResult) {
        if let Some(reply) = self.reply.take() {
            // The caller may have stopped waiting.
            let _ = reply.send(result);
        }
    }
}

impl Drop for InFlightCall {
    fn drop(&mut self) {
        if let Some(reply) = self.reply.take() {
            let _ = reply.send(ForwardResult::Lost);
        }
    }
}

/// The queued calls of a stream, and those in flight.
struct StreamCalls {
    /// `None` once the stream has ended: no more calls are accepted.
    queue: Option<mpsc::Receiver<QueuedCall>>,
    /// A call that was taken from the queue and did not fit into the last message.
    carried_over: Option<QueuedCall>,
    sent: HashMap<u64, InFlightCall>,
    abandoned: mpsc::Receiver<u64>,
}

type SharedCalls = Arc<Mutex<StreamCalls>>;

fn lock(calls: &SharedCalls) -> MutexGuard<'_, StreamCalls> {
    calls.lock().unwrap_or_else(PoisonError::into_inner)
}

impl PeerStreams {
    pub(crate) fn new(peers: Arc<Peers>) -> Self {
        Self { peers, table: Mutex::default(), next_id: AtomicU64::new(1) }
    }

    /// Forwards a call to a peer and waits for its answer until the deadline, or until `in_vain` ends.
    pub(crate) async fn forward(
        &self,
        node_id: u64,
        mut call: ForwardCall,
        bytes: usize,
        until: Monotonic,
        in_vain: impl Future<Output = ()>,
    ) -> Result<ForwardAnswer, ForwardError> {
        let left = until.since(clock::monotonic());
        if left.is_zero() {
            return Err(ForwardError::NotSent);
        }
        if let Some(call) = &mut call.call {
            call.id = self.next_id.fetch_add(1, Ordering::Relaxed);
            let theirs = left.saturating_sub(left / RETURN_SHARE);
            call.timeout_ms = u32::try_from(theirs.as_millis()).unwrap_or(u32::MAX).max(1);
        }
        let stream = self.stream_to(node_id).ok_or(ForwardError::NotSent)?;
        let room = stream.permits.try_acquire_owned().map_err(|_| ForwardError::Full)?;
        let (reply, result) = oneshot::channel();
        let decided = Arc::<AtomicBool>::default();
        let mut guard = AbandonGuard { id: call.reserve_id(), abandoned: stream.abandoned };
        let queued = QueuedCall { call, is_decided: Arc::clone(&decided), bytes, reply, permit: room };
        stream.queue.try_send(queued).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => ForwardError::Full,
            mpsc::error::TrySendError::Closed(_) => ForwardError::NotSent,
        })?;
        let result = tokio::select! {
            biased;
            result = result => Some(result),
            _ = tokio::time::timeout(left, in_vain) => None,
        };
        // Before its deadline, the call is reported as abandoned, so that the peer may drop it.
        guard.id.take_if(|_| result.is_some() || clock::monotonic() >= until);
        match result {
            Some(Ok(ForwardResult::Answer(answer))) => Ok(*answer),
            Some(Ok(ForwardResult::Lost)) => Err(ForwardError::Lost),
            None if decided.swap(true, Ordering::AcqRel) => Err(ForwardError::Lost),
            // The connection was not established in time, or is blocked.
            None | Some(Err(_)) => Err(ForwardError::NotSent),
        }
    }

    /// Opens the stream to a peer, unless it is open.
    pub(crate) fn open(&self, node_id: u64) {
        self.stream_to(node_id);
    }

    /// The stream to a peer. Creates a new one if the last one ended.
    fn stream_to(&self, node_id: u64) -> Option<PeerStream> {
        let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(stream) = table.streams.get(&node_id).filter(|stream| !stream.queue.is_closed()) {
            return Some(stream.clone());
        }
        while table.tasks.try_join_next().is_some() {}
        table.streams.retain(|_, stream| !stream.queue.is_closed());
        let client = self.peers.client(node_id)?;
        let (queue, queued) = mpsc::channel(limits::MAX_FORWARDED_CALLS);
        let (abandoned, reported) = mpsc::channel(limits::MAX_FORWARDED_CALLS);
        let stream = PeerStream { queue, abandoned, permits: Arc::new(Semaphore::new(limits::MAX_FORWARDED_CALLS)) };
        table.streams.insert(node_id, stream.clone());
        let calls = StreamCalls { queue: Some(queued), carried_over: None, sent: HashMap::new(), abandoned: reported };
        table.tasks.spawn(run(Arc::clone(&self.peers), node_id, client, Arc::new(Mutex::new(calls))));
        Some(stream)
    }
}

/// Runs one stream until it ends.
async fn run(peers: Arc<Peers>, node_id: u64, client: Client, calls: SharedCalls) {
    match exchange(&peers, node_id, client, &calls).await {
        Ok(()) => tracing::debug!(node_id, "a peer ended the stream of calls"),
        Err(status) => tracing::debug!(node_id, %status, "the stream of calls to a peer broke"),
    }
    let (queue, carried, sent) = {
        let mut calls = lock(&calls);
        (calls.queue.take(), calls.carried_over.take(), std::mem::take(&mut calls.sent))
    };
    // Queued calls were not sent. Those in flight are lost.
    drop((queue, carried, sent));
}

async fn exchange(peers: &Peers, node_id: u64, mut client: Client, calls: &SharedCalls) -> Result<(), tonic::Status> {
    let (open, opened) = oneshot::channel();
    let outgoing = RequestStream { opened: Some(opened), calls: Arc::clone(calls) };
    let mut replies = client.forward(outgoing).await?.into_inner();
    // The peer has accepted the stream. If it had refused, no call would have been sent.
    let _ = open.send(());
    while let Some(reply) = replies.message().await? {
        peers.record_mark(node_id, reply.mark)?;
        for answer in reply.answers {
            let id = answer.answer.as_ref().map_or(0, |answer| answer.id);
            let sent = lock(calls).sent.remove(&id);
            if let Some(sent) = sent {
                sent.finish(ForwardResult::Answer(Box::new(answer)));
            }
        }
    }
    Ok(())
}

/// The outgoing messages of a stream. Each has the calls that are queued when it is requested.
struct RequestStream {
    opened: Option<oneshot::Receiver<()>>,
    calls: SharedCalls,
}

impl Stream for RequestStream {
    type Item = ForwardRequest;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<ForwardRequest>> {
        let this = self.get_mut();
        if let Some(opened) = &mut this.opened {
            match Pin::new(opened).poll(context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Err(_)) => return Poll::Ready(None),
                Poll::Ready(Ok(())) => this.opened = None,
            }
        }
        lock(&this.calls).next_request(context)
    }
}

impl StreamCalls {
    fn next_request(&mut self, context: &mut Context<'_>) -> Poll<Option<ForwardRequest>> {
        let mut abandoned = Vec::new();
        while let Poll::Ready(Some(id)) = self.abandoned.poll_recv(context) {
            abandoned.extend(self.sent.remove(&id).map(|_| id));
        }
        let mut calls = Vec::new();
        let mut bytes = 0_usize;
        while calls.len() < limits::MAX_CALLS_PER_FORWARD_MESSAGE {
            let next = match (self.carried_over.take(), &mut self.queue) {
                (_, None) => return Poll::Ready(None),
                (Some(carried), Some(_)) => Poll::Ready(Some(carried)),
                (None, Some(queue)) => queue.poll_recv(context),
            };
            let queued = match next {
                Poll::Ready(Some(queued)) => queued,
                Poll::Ready(None) if calls.is_empty() => return Poll::Ready(None),
                Poll::Pending if calls.is_empty() && abandoned.is_empty() => return Poll::Pending,
                Poll::Ready(None) | Poll::Pending => break,
            };
            if !calls.is_empty() && bytes.saturating_add(queued.bytes) > limits::MAX_FORWARD_MESSAGE_BYTES {
                self.carried_over = Some(queued);
                break;
            }
            // A call whose caller has stopped waiting is not sent.
            if !queued.reply.is_closed() && !queued.is_decided.swap(true, Ordering::AcqRel) {
                bytes = bytes.saturating_add(queued.bytes);
                calls.push(self.register_sent(queued));
            }
        }
        Poll::Ready(Some(ForwardRequest { calls, abandoned }))
    }

    /// Registers a call as sent.
    fn register_sent(&mut self, queued: QueuedCall) -> ForwardCall {
        let QueuedCall { call, reply, permit: room, .. } = queued;
        let id = call.call.as_ref().map_or(0, |call| call.id);
        self.sent.insert(id, InFlightCall { reply: Some(reply), _permit: room });
        call
    }
}
