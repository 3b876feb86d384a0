//! Queue of the encoded answers of a session: the session adds frames, and the connection takes them when it can send.
//!
//! The queue has no limit of its own: the session checks its size before it adds more, and is woken when a full queue
//! has shrunk.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use bytes::BytesMut;
use futures_util::Stream;
use tonic::Status;

use crate::base::limits;

/// The session's end of the queue.
#[derive(Clone, Debug, Default)]
pub(super) struct SendQueue(Arc<Mutex<QueueState>>);

/// The connection's end of the queue: the frames in order, then the status if the session failed.
#[derive(Debug)]
pub(super) struct SendStream(SendQueue);

#[derive(Debug, Default)]
struct QueueState {
    frames: VecDeque<BytesMut>,
    bytes: usize,
    ended: bool,
    /// Sent after the last frame.
    final_status: Option<Status>,
    /// The connection's end was dropped.
    disconnected: bool,
    /// Wakes the connection.
    connection_waker: Option<Waker>,
    /// Wakes the session.
    session_waker: Option<Waker>,
}

/// State of the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct QueueStatus {
    /// Bytes in the queue.
    pub(super) bytes: usize,
    /// The connection's end was dropped.
    pub(super) disconnected: bool,
}

impl SendQueue {
    /// Creates a queue. Returns both ends.
    pub(super) fn new() -> (Self, SendStream) {
        let queue = Self::default();
        (queue.clone(), SendStream(queue))
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the state, and registers the task to be woken when a full queue has shrunk or the connection's end is
    /// dropped.
    pub(super) fn watch_status(&self, context: &Context<'_>) -> QueueStatus {
        let mut inside = self.lock();
        match &mut inside.session_waker {
            Some(waker) => waker.clone_from(context.waker()),
            none => *none = Some(context.waker().clone()),
        }
        QueueStatus { bytes: inside.bytes, disconnected: inside.disconnected }
    }

    /// Adds frames. Drops them if the connection's end is gone.
    pub(super) fn push(&self, frames: impl Iterator<Item = BytesMut>) {
        let mut frames = frames.peekable();
        if frames.peek().is_none() {
            return;
        }
        let mut inside = self.lock();
        if inside.disconnected {
            return;
        }
        for frame in frames {
            inside.bytes = inside.bytes.saturating_add(frame.len());
            match inside.frames.back_mut() {
                Some(last) if last.len().saturating_add(frame.len()) <= limits::SESSION_FRAME_BYTES => {
                    last.extend_from_slice(&frame);
                }
                Some(_) | None => inside.frames.push_back(frame),
            }
        }
        let taker = inside.connection_waker.take();
        drop(inside);
        wake(taker);
    }

    /// Ends the queue, with a status if the session failed.
    pub(super) fn close(&self, failed: Option<Status>) {
        let mut inside = self.lock();
        inside.ended = true;
        inside.final_status = failed;
        let taker = inside.connection_waker.take();
        drop(inside);
        wake(taker);
    }
}

impl Stream for SendStream {
    type Item = Result<BytesMut, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut inside = self.0.lock();
        if let Some(frame) = inside.frames.pop_front() {
            let full = inside.bytes >= limits::SESSION_UNSENT_BYTES;
            inside.bytes = inside.bytes.saturating_sub(frame.len());
            let putter = if full { inside.session_waker.take() } else { None };
            drop(inside);
            wake(putter);
            return Poll::Ready(Some(Ok(frame)));
        }
        if inside.ended {
            return Poll::Ready(inside.final_status.take().map(Err));
        }
        inside.connection_waker = Some(context.waker().clone());
        Poll::Pending
    }
}

impl Drop for SendStream {
    fn drop(&mut self) {
        let mut inside = self.0.lock();
        inside.disconnected = true;
        inside.frames.clear();
        inside.bytes = 0;
        let putter = inside.session_waker.take();
        drop(inside);
        wake(putter);
    }
}

/// Called without the lock, so that the woken task does not wait for it.
fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use futures_util::StreamExt as _;

    use super::*;

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    impl WakeCounter {
        fn count(&self) -> usize {
            self.0.load(Ordering::Relaxed)
        }
    }

    fn frame(bytes: usize) -> std::iter::Once<BytesMut> {
        std::iter::once(BytesMut::from(vec![7; bytes].as_slice()))
    }

    #[test]
    fn a_session_that_found_the_queue_full_is_woken_when_it_has_shrunk() {
        let (queue, mut answers) = SendQueue::new();
        let wakes = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&wakes));
        let mut context = Context::from_waker(&waker);
        queue.push(frame(10));
        assert_eq!(queue.watch_status(&context), QueueStatus { bytes: 10, disconnected: false });
        assert!(answers.poll_next_unpin(&mut context).is_ready());
        assert_eq!(wakes.count(), 0, "the queue was never full");
        for _ in 0..2 {
            queue.push(frame(limits::SESSION_UNSENT_BYTES));
        }
        assert!(queue.watch_status(&context).bytes > limits::SESSION_UNSENT_BYTES);
        for woken in 1..=2 {
            assert!(answers.poll_next_unpin(&mut context).is_ready());
            assert_eq!(wakes.count(), woken);
            assert_eq!(queue.watch_status(&context).bytes, limits::SESSION_UNSENT_BYTES * (2 - woken));
        }
        assert!(answers.poll_next_unpin(&mut context).is_pending());
        queue.push(frame(1));
        assert_eq!(wakes.count(), 3, "a new frame wakes the connection");
        drop(answers);
        assert_eq!((wakes.count(), queue.watch_status(&context)), (4, QueueStatus { bytes: 0, disconnected: true }));
        queue.push(frame(1));
        assert_eq!(queue.watch_status(&context).bytes, 0, "frames are dropped once the connection is gone");
    }

    #[test]
    fn small_frames_are_joined_and_the_status_comes_last() {
        let (queue, mut answers) = SendQueue::new();
        let mut context = Context::from_waker(Waker::noop());
        let half = limits::SESSION_FRAME_BYTES / 2;
        for _ in 0..3 {
            queue.push(frame(half));
        }
        queue.close(Some(Status::internal("broken")));
        let mut lengths = Vec::new();
        while let Poll::Ready(Some(Ok(frame))) = answers.poll_next_unpin(&mut context) {
            lengths.push(frame.len());
        }
        assert_eq!(lengths, [2 * half, half]);
        assert!(matches!(answers.poll_next_unpin(&mut context), Poll::Ready(None)), "the failure is sent once");
    }
}
