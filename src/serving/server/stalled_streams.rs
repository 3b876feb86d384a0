//! Resets HTTP/2 streams whose client does not read the response.
//!
//! [`super::socket`] detects a client that reads nothing from its connection. In HTTP/2, a client may read and still
//! open no flow-control window for a stream. The HTTP library then waits without a limit and does not poll the body. So
//! the task that runs a stream checks whether the body is polled.

use std::cell::Cell;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{HeaderValue, Response};
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Sleep, sleep};

use super::idle::Responding;

/// Maximum size of a data frame that the library receives at once. The library takes a frame as soon as one of its
/// bytes may be sent, and polls again only when all are sent. So a client has to accept each piece of this size within
/// the timeout.
const MAX_PIECE_BYTES: usize = 16 * 1024;
/// Bodies above this size have their last byte in a frame of its own. The library does not poll after the last frame,
/// but it polls for that byte once the client has accepted all others.
const MAX_UNSPLIT_BYTES: usize = 1024;

tokio::task_local! {
    /// The progress of the stream that the current task runs.
    static STREAM: StreamProgress;
}

/// The progress of a response.
#[derive(Debug, Default)]
struct StreamProgress {
    /// The number of frames that the library has received, with the head.
    frames: Cell<u64>,
    /// Whether the library has sent them and polled for more, which is not ready yet.
    polled_again: Cell<bool>,
}

impl StreamProgress {
    fn frame_taken(&self) {
        self.frames.set(self.frames.get().wrapping_add(1));
        self.polled_again.set(false);
    }

    /// The number of frames so far, if the client has not accepted them all.
    fn unsent_frames(&self) -> Option<u64> {
        (self.frames.get() > 0 && !self.polled_again.get()).then(|| self.frames.get())
    }
}

/// Runs a stream to its end, or until its client has accepted nothing for `patience`.
pub(super) async fn with_write_timeout(stream: impl Future<Output = ()>, patience: Duration) {
    let mut stream = pin!(stream);
    let mut waiting: Option<(u64, Pin<Box<Sleep>>)> = None;
    let run = std::future::poll_fn(|context| {
        if stream.as_mut().poll(context).is_ready() {
            return Poll::Ready(());
        }
        let Some(frames) = STREAM.with(StreamProgress::unsent_frames) else {
            waiting = None;
            return Poll::Pending;
        };
        let (_, timer) = match waiting.take() {
            Some(same) if same.0 == frames => waiting.insert(same),
            Some(_) | None => waiting.insert((frames, Box::pin(sleep(patience)))),
        };
        ready!(timer.as_mut().poll(context));
        tracing::debug!(?patience, "resetting a stream whose client does not read the response");
        Poll::Ready(())
    });
    STREAM.scope(StreamProgress::default(), run).await;
}

/// Wraps a response so that its progress is recorded.
pub(super) fn monitor_response<B>(response: Response<B>) -> Response<MonitoredBody<B>> {
    record_frame();
    response.map(|body| MonitoredBody { body, rest: Bytes::new(), is_head_response: false, responding: None })
}

/// The same for a response to HEAD, which has the length of the body, but no body (RFC 9110 section 9.3.2). In HTTP/2
/// the library would send the body, which clients treat as a protocol error.
pub(super) fn monitor_head_response<B: Body>(response: Response<B>) -> Response<MonitoredBody<B>> {
    record_frame();
    let (mut parts, body) = response.into_parts();
    if let Some(length @ 1..) = body.size_hint().exact() {
        parts.headers.entry(CONTENT_LENGTH).or_insert_with(|| HeaderValue::from(length));
    }
    Response::from_parts(parts, MonitoredBody { body, rest: Bytes::new(), is_head_response: true, responding: None })
}

fn record_frame() {
    // HTTP/1.1 has no streams, and the timeout of the socket is enough.
    let _no_stream = STREAM.try_with(StreamProgress::frame_taken);
}

/// A body that records when it is polled, and splits large frames.
#[derive(Debug)]
pub(super) struct MonitoredBody<B> {
    body: B,
    /// The part of the last frame that the library has not received yet.
    rest: Bytes,
    /// Set for a response to HEAD: the body is not sent.
    is_head_response: bool,
    /// Set if the connection is idle once this body is sent.
    pub(super) responding: Option<Responding>,
}

/// Cuts a frame to the next piece and returns the rest.
fn split_frame(data: &mut Bytes) -> Bytes {
    match data.len() {
        0..=MAX_UNSPLIT_BYTES => Bytes::new(),
        bytes => data.split_off(MAX_PIECE_BYTES.min(bytes.saturating_sub(1))),
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for MonitoredBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = &mut *self;
        if this.is_head_response {
            return Poll::Ready(None);
        }
        if !this.rest.is_empty() {
            record_frame();
            let mut piece = std::mem::take(&mut this.rest);
            this.rest = split_frame(&mut piece);
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        let mut frame = Pin::new(&mut this.body).poll_frame(context);
        let is_given = matches!(frame, Poll::Ready(Some(_)));
        let is_http2 = STREAM
            .try_with(|stream| if is_given { stream.frame_taken() } else { stream.polled_again.set(true) })
            .is_ok();
        if is_http2
            && let Poll::Ready(Some(Ok(frame))) = &mut frame
            && let Some(data) = frame.data_mut()
        {
            this.rest = split_frame(data);
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.is_head_response || (self.rest.is_empty() && self.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        if self.is_head_response {
            return SizeHint::with_exact(0);
        }
        let held = u64::try_from(self.rest.len()).unwrap_or(u64::MAX);
        let rest = self.body.size_hint();
        let mut hint = SizeHint::new();
        hint.set_lower(rest.lower().saturating_add(held));
        if let Some(upper) = rest.upper() {
            hint.set_upper(upper.saturating_add(held));
        }
        hint
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body_util::{BodyExt as _, Full, StreamBody};

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(30);

    async fn next<B: Body<Data = Bytes, Error = Infallible> + Unpin>(body: &mut MonitoredBody<B>) -> Option<Bytes> {
        body.frame().await.and_then(|frame| match frame {
            Ok(frame) => frame.into_data().ok(),
            Err(never) => match never {},
        })
    }

    /// Whether a stream is reset if the library polls its body `ask` times and then waits for a window.
    async fn resets_stream(body: impl Body<Data = Bytes, Error = Infallible> + Unpin, polls: usize) -> bool {
        let stream = async move {
            // The time that the service takes does not count against the client.
            sleep(TIMEOUT * 2).await;
            let mut body = monitor_response(Response::new(body)).into_body();
            for _ in 0..polls {
                next(&mut body).await;
            }
            std::future::pending().await
        };
        tokio::time::timeout(TIMEOUT * 20, with_write_timeout(stream, TIMEOUT)).await.is_ok()
    }

    #[tokio::test]
    async fn only_a_stream_whose_client_does_not_read_is_reset() {
        let full = |bytes: usize| Full::new(Bytes::from(vec![7; bytes]));
        assert!(resets_stream(full(10), 0).await, "the client does not read the head");
        assert!(resets_stream(full(MAX_UNSPLIT_BYTES + 1), 1).await, "the client does not read the last byte");
        let silent = StreamBody::new(futures_util::stream::pending::<Result<Frame<Bytes>, Infallible>>());
        assert!(!resets_stream(silent, 1).await, "it waits for the service, not for the client");
    }

    #[tokio::test]
    async fn a_response_to_head_has_the_length_of_the_body_and_no_body() {
        let mut response = monitor_head_response(Response::new(Full::new(Bytes::from_static(b"ok\n"))));
        assert_eq!(response.headers().get(CONTENT_LENGTH), Some(&HeaderValue::from_static("3")));
        assert!(response.body().is_end_stream() && next(response.body_mut()).await.is_none());
        let mut with_length = Response::new(Full::new(Bytes::new()));
        with_length.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from_static("12345"));
        let kept = monitor_head_response(with_length);
        assert_eq!(kept.headers().get(CONTENT_LENGTH), Some(&HeaderValue::from_static("12345")));
        assert!(!monitor_head_response(Response::new(Full::new(Bytes::new()))).headers().contains_key(CONTENT_LENGTH));
    }

    #[tokio::test]
    async fn a_body_is_split_in_http_2_and_complete() {
        const BYTES: usize = MAX_PIECE_BYTES + MAX_UNSPLIT_BYTES + 2;
        let sent: Vec<u8> = (0..BYTES).map(|number| number as u8).collect();
        let body = || monitor_response(Response::new(Full::new(Bytes::from(sent.clone())))).into_body();
        let mut whole = body();
        assert_eq!(next(&mut whole).await.map(|data| data.len()), Some(BYTES), "HTTP/1.1");
        let cut = async {
            let (mut cut, mut got) = (body(), Vec::new());
            for piece in [MAX_PIECE_BYTES, MAX_UNSPLIT_BYTES + 1, 1] {
                let left = u64::try_from(BYTES - got.len()).ok();
                assert_eq!((cut.size_hint().exact(), cut.is_end_stream()), (left, false));
                let data = next(&mut cut).await.unwrap_or_default();
                assert_eq!(data.len(), piece);
                got.extend_from_slice(&data);
            }
            assert!(cut.is_end_stream() && next(&mut cut).await.is_none() && got == sent);
        };
        with_write_timeout(cut, TIMEOUT).await;
    }
}
