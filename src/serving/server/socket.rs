//! A client's socket, with timeouts for the start of a connection and for reading responses.
//!
//! The HTTP library limits the time for a request head once it has detected the version of HTTP. This module covers the
//! time before that, and clients that do not read their responses. It also limits the first head: the library's limit
//! includes the time for which a connection is idle, and is longer on a node.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::{Sleep, sleep};

use super::idle::Activity;
use crate::base::limits;
use crate::base::platform::Stream;

/// The first bytes of an HTTP/2 connection (RFC 9113 section 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A stream with timeouts.
#[derive(Debug)]
pub(super) struct Socket {
    stream: Stream,
    activity: Arc<Activity>,
    /// Set until the version of HTTP is detected.
    detection: Option<VersionDetection>,
    /// Set until the first request head has ended.
    first_head: Option<FirstHead>,
    /// Runs while the client accepts no data.
    stall_timer: Option<Pin<Box<Sleep>>>,
    /// Whether the sending side was shut down in order.
    is_shut_down: bool,
    /// Gets the stream when the socket is dropped after that.
    closer: Option<oneshot::Sender<Stream>>,
}

#[derive(Debug)]
struct VersionDetection {
    /// The number of bytes of the preface that were received.
    received_bytes: usize,
    deadline: Pin<Box<Sleep>>,
}

impl VersionDetection {
    /// Whether the version of HTTP can be detected with these bytes.
    fn receive(&mut self, bytes: &[u8]) -> bool {
        let expected = PREFACE.get(self.received_bytes..).unwrap_or_default();
        self.received_bytes = self.received_bytes.saturating_add(bytes.len());
        self.received_bytes >= PREFACE.len() || !expected.starts_with(bytes)
    }
}

#[derive(Debug)]
struct FirstHead {
    is_at_line_start: bool,
    deadline: Pin<Box<Sleep>>,
}

impl FirstHead {
    /// Whether these bytes have the empty line that ends a head. The preface of HTTP/2 has one too.
    fn receive(&mut self, bytes: &[u8]) -> bool {
        let mut line_ends = bytes.iter().filter(|byte| **byte != b'\r').map(|byte| *byte == b'\n');
        line_ends.any(|is_line_end| std::mem::replace(&mut self.is_at_line_start, is_line_end) && is_line_end)
    }
}

impl Socket {
    /// The receiver gets the stream back once the HTTP library has shut it down in order and dropped the socket.
    pub(super) fn new(stream: Stream, activity: Arc<Activity>) -> (Self, oneshot::Receiver<Stream>) {
        let deadline = Box::pin(sleep(Duration::from_millis(limits::HEAD_TIMEOUT_MS)));
        let detection = Some(VersionDetection { received_bytes: 0, deadline });
        let deadline = Box::pin(sleep(Duration::from_millis(limits::HEAD_TIMEOUT_MS)));
        let first_head = Some(FirstHead { is_at_line_start: false, deadline });
        let (closer, half_closed) = oneshot::channel();
        (
            Self {
                stream,
                activity,
                detection,
                first_head,
                stall_timer: None,
                is_shut_down: false,
                closer: Some(closer),
            },
            half_closed,
        )
    }

    /// Returns the progress of a write, or an error if the client accepts no data for too long.
    fn check_stall<T>(&mut self, context: &mut Context<'_>, progress: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if progress.is_ready() {
            self.stall_timer = None;
            return progress;
        }
        let timeout = Duration::from_millis(limits::BODY_TIMEOUT_MS);
        let stalled = self.stall_timer.get_or_insert_with(|| Box::pin(sleep(timeout)));
        ready!(stalled.as_mut().poll(context));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client does not read its response")))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Some(closer) = self.closer.take().filter(|_| self.is_shut_down) {
            let stream = std::mem::replace(&mut self.stream, Stream::Other(Box::new(tokio::io::empty())));
            // An upgraded connection of a gateway has no receiver any more, and is closed here.
            drop(closer.send(stream));
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        let progress = Pin::new(&mut self.stream).poll_read(context, into);
        if progress.is_pending() {
            let Self { detection, first_head, .. } = &mut *self;
            let deadline = match (detection, first_head) {
                (Some(VersionDetection { deadline, .. }), _) | (None, Some(FirstHead { deadline, .. })) => deadline,
                (None, None) => return progress,
            };
            ready!(deadline.as_mut().poll(context));
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client sent no request in time")));
        }
        let received = into.filled().get(before..).unwrap_or_default();
        self.activity.begin();
        self.detection.take_if(|opening| opening.receive(received));
        self.first_head.take_if(|head| head.receive(received));
        progress
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let progress = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.check_stall(context, progress)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let progress = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.check_stall(context, progress)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // TLS buffers what is written, so a flush can stall too. One that ends is no proof that the client reads.
        let progress = Pin::new(&mut self.stream).poll_flush(context);
        if progress.is_pending() {
            return self.check_stall(context, progress);
        }
        self.activity.flushed();
        progress
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let progress = Pin::new(&mut self.stream).poll_shutdown(context);
        self.is_shut_down = matches!(progress, Poll::Ready(Ok(())));
        self.check_stall(context, progress)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_over(pieces: &[&[u8]]) -> bool {
        let mut opening = VersionDetection { received_bytes: 0, deadline: Box::pin(sleep(Duration::ZERO)) };
        pieces.iter().any(|piece| opening.receive(piece))
    }

    #[tokio::test]
    async fn the_http_version_is_detected_after_the_preface_or_any_other_bytes() {
        assert!(!is_over(&[]));
        assert!(!is_over(&[b"P"]), "POST or PRI");
        assert!(!is_over(&[b"PRI * HTTP", b"/2.0\r\n\r\nSM\r\n\r"]));
        assert!(is_over(&[b"PRI * HTTP", b"/2.0\r\n\r\nSM\r\n\r\n"]));
        assert!(is_over(&[PREFACE, b"more"]));
        assert!(is_over(&[b"P", b"OST /v1/reserve"]));
        assert!(is_over(&[b"GET / HTTP/1.1\r\n"]));
        assert!(is_over(&[b"\x16\x03\x01"]), "a TLS hello");
    }
}
