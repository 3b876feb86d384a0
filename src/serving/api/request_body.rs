//! Request bodies, with a timeout and a limit on the memory that all unfinished ones use.
//!
//! A body that is too slow or exceeds the limit ends with an error that both APIs understand: its source is the gRPC
//! status, and [`body_error`] converts it for HTTP.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Sleep, sleep};
use tonic::Status;

use super::error::ApiError;
use crate::base::limits;
use crate::base::telemetry::metrics;

/// Bytes of unfinished bodies that a node holds: a few hundred of the largest, so that slow clients cannot exhaust its
/// memory.
const MAX_HELD_BYTES: usize = 256 * 1024 * 1024;

/// Counts the messages of a stream that were read completely. Clones share the counter.
#[derive(Clone, Debug, Default)]
pub(super) struct MessageCounter(Arc<AtomicUsize>);

impl MessageCounter {
    /// Counts one message.
    pub(super) fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// Bytes of unfinished bodies in memory. Clones share the counter.
#[derive(Clone, Debug, Default)]
pub(super) struct BufferedBytes(Arc<AtomicUsize>);

/// What one unfinished body or line adds to [`BufferedBytes`], until it is dropped.
#[derive(Debug)]
pub(super) struct BufferedShare {
    all: BufferedBytes,
    bytes: usize,
}

impl BufferedShare {
    pub(super) fn new(all: BufferedBytes) -> Self {
        Self { all, bytes: 0 }
    }

    /// Changes the share. Returns `false` if it has grown beyond the node's limit.
    pub(super) fn set(&mut self, bytes: usize) -> bool {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes > before {
            let more = bytes - before;
            return self.all.0.fetch_add(more, Ordering::Relaxed).saturating_add(more) <= MAX_HELD_BYTES;
        }
        if bytes < before {
            self.all.0.fetch_sub(before - bytes, Ordering::Relaxed);
        }
        true
    }
}

impl Drop for BufferedShare {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Why a body ended early.
#[derive(Debug, thiserror::Error)]
pub(super) enum BodyError {
    /// The node refuses to read the rest.
    #[error("{refusal}")]
    Refused {
        /// The reason.
        refusal: ApiError,
        /// The same error for gRPC, which searches the sources for a status.
        #[source]
        status: Status,
    },
    /// The connection broke, or a frame is malformed.
    #[error(transparent)]
    Broken(#[from] hyper::Error),
}

/// A request body that is being received.
#[derive(Debug)]
pub(super) struct RequestBody {
    incoming: Incoming,
    /// Created when the body is first waited for: most bodies arrive with the head.
    deadline: Option<Pin<Box<Sleep>>>,
    buffered: BufferedShare,
    /// For a stream: the counter of its messages, and its value at the last poll.
    stream_messages: Option<(MessageCounter, usize)>,
}

impl RequestBody {
    /// The body of a request with one message.
    pub(super) fn new(incoming: Incoming, held: BufferedBytes) -> Self {
        Self { incoming, deadline: None, buffered: BufferedShare::new(held), stream_messages: None }
    }

    /// The body of a stream of messages. Each message has its own timeout; there is none between messages.
    pub(super) fn for_stream(incoming: Incoming, held: BufferedBytes, messages: MessageCounter) -> Self {
        Self { incoming, deadline: None, buffered: BufferedShare::new(held), stream_messages: Some((messages, 0)) }
    }

    /// Releases the bytes of messages that were read completely. At most the beginning of the next message remains
    /// counted.
    fn release_read_messages(&mut self) {
        let Some((messages, seen)) = &mut self.stream_messages else { return };
        let count = messages.count();
        if count == *seen {
            return;
        }
        *seen = count;
        self.deadline = None;
        self.buffered.set(0);
    }

    fn poll_timeout(&mut self, context: &mut Context<'_>) -> bool {
        if self.stream_messages.is_some() && self.buffered.bytes == 0 {
            return false;
        }
        let timeout = Duration::from_millis(limits::BODY_TIMEOUT_MS);
        self.deadline.get_or_insert_with(|| Box::pin(sleep(timeout))).as_mut().poll(context).is_ready()
    }

    /// Counts received bytes. Returns `false` if the limit is exceeded.
    fn count_received(&mut self, bytes: usize) -> bool {
        self.buffered.set(self.buffered.bytes.saturating_add(bytes))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        this.release_read_messages();
        match Pin::new(&mut this.incoming).poll_frame(context) {
            Poll::Pending if this.poll_timeout(context) => Poll::Ready(Some(Err(ApiError::BodyTimeout.into()))),
            Poll::Pending => Poll::Pending,
            Poll::Ready(None) => Poll::Ready(None),
            Poll::Ready(Some(Err(error))) => Poll::Ready(Some(Err(error.into()))),
            Poll::Ready(Some(Ok(frame))) => {
                if this.count_received(frame.data_ref().map_or(0, Bytes::len)) {
                    Poll::Ready(Some(Ok(frame)))
                } else {
                    metrics::count_overload(metrics::Overload::Messages);
                    Poll::Ready(Some(Err(ApiError::TooManyMessages.into())))
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.size_hint()
    }
}

impl From<ApiError> for BodyError {
    fn from(refusal: ApiError) -> Self {
        let status = refusal.to_status();
        Self::Refused { refusal, status }
    }
}

/// Converts the error that ended a body, found among the sources of `error`.
pub(super) fn body_error(error: &(dyn Error + 'static)) -> ApiError {
    let mut source = Some(error);
    while let Some(at) = source {
        if let Some(BodyError::Refused { refusal, .. }) = at.downcast_ref::<BodyError>() {
            return refusal.clone();
        }
        source = at.source();
    }
    ApiError::Body(format!("the message ended early: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serving::api::error::Code;

    #[test]
    fn grpc_and_http_find_the_error_that_ended_a_body() {
        let status = Status::from_error(Box::new(BodyError::from(ApiError::BodyTimeout)));
        assert_eq!(status.code(), tonic::Code::Unavailable);
        let wrapped = axum::Error::new(BodyError::from(ApiError::TooManyMessages));
        assert_eq!(body_error(&wrapped).code(), Code::Overloaded);
        assert_eq!(body_error(&std::io::Error::other("reset")).code(), Code::BodyInvalid);
    }
}
