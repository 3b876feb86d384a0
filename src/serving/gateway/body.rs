//! Body types of the gateway: client bodies, bodies with an idle timeout, and request bodies that can be sent again.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::http::Refusal;
use http::HeaderMap;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Sleep, sleep};

use super::header_filter;
use super::route::InFlightSlot;
use super::upstream_timer::UpstreamTimer;

/// Maximum size of a request body that is kept in order to be sent again, in bytes.
const MAX_BUFFERED_BYTES: u32 = 1024 * 1024;

/// The error of a body that breaks off.
pub(super) type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// A body of any type.
pub(super) type AnyBody = UnsyncBoxBody<Bytes, BoxError>;

/// Returns a body without data.
pub(super) fn empty() -> AnyBody {
    full(Bytes::new())
}

/// Returns a body with this data.
pub(super) fn full(data: Bytes) -> AnyBody {
    Full::new(data).map_err(|never| match never {}).boxed_unsync()
}

/// No data of a body arrived within the idle timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no data of the body arrived for {idle:?}")]
struct IdleTimeoutError {
    idle: Duration,
}

/// A body that fails when no data arrives within the idle timeout.
#[derive(Debug)]
pub(super) struct IdleTimeoutBody<B> {
    body: B,
    idle_timeout: Option<Duration>,
    timer: Option<Pin<Box<Sleep>>>,
    /// The request's place among those in flight, released with the body.
    _slot: Option<InFlightSlot>,
}

impl<B> IdleTimeoutBody<B> {
    /// Wraps a body. Without `idle` there is no timeout. `place` is held until the body is dropped.
    pub(super) fn new(body: B, idle: Option<Duration>, place: Option<InFlightSlot>) -> Self {
        Self { body, idle_timeout: idle, timer: None, _slot: place }
    }
}

impl<B> Body for IdleTimeoutBody<B>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        if let Poll::Ready(mut frame) = Pin::new(&mut this.body).poll_frame(context) {
            this.timer = None;
            // Every body of an upstream passes here. As a trailer the choice comes too late, and is not for the client.
            if let Some(trailers) = frame.as_mut().and_then(|frame| frame.as_mut().ok()?.trailers_mut()) {
                trailers.remove(super::disposition_header::NAME);
            }
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        let Some(idle) = this.idle_timeout else { return Poll::Pending };
        let waiting = this.timer.get_or_insert_with(|| Box::pin(sleep(idle)));
        waiting.as_mut().poll(context).map(|()| Some(Err(IdleTimeoutError { idle }.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The body of a client's request, without trailers that are reserved for the gateway.
#[derive(Debug)]
pub(super) struct ClientBody(IdleTimeoutBody<Incoming>);

impl ClientBody {
    pub(super) fn new(body: Incoming, idle: Duration) -> Self {
        Self(IdleTimeoutBody::new(body, Some(idle), None))
    }
}

impl Body for ClientBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut frame = ready!(Pin::new(&mut self.0).poll_frame(context));
        if let Some(trailers) = frame.as_mut().and_then(|frame| frame.as_mut().ok()).and_then(Frame::trailers_mut) {
            header_filter::remove_reserved_trailers(trailers);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

/// A request body that can be used for several tries: what one has read is kept for the next, as far as there is room.
pub(super) struct RepeatableBody {
    source: Arc<Mutex<BodySource>>,
    is_buffered: bool,
}

struct BodySource {
    /// The part that no try has read.
    rest: AnyBody,
    /// Size hint and end of the body before anything was read.
    hint: SizeHint,
    is_empty: bool,
    kept: KeptFrames,
    /// Whether another try is possible: everything that was read is kept.
    is_resendable: bool,
    /// The number of the try that may read. An earlier one may still exist.
    current_try: usize,
    /// Whether this try has read a frame, and how many of those that are kept.
    has_begun: bool,
    kept_read: usize,
}

/// Frames with their share of the memory budget.
#[derive(Default)]
struct KeptFrames {
    frames: Vec<KeptFrame>,
    bytes: usize,
    room: Option<OwnedSemaphorePermit>,
}

/// A frame that can be sent again.
#[derive(Clone)]
enum KeptFrame {
    Data(Bytes),
    Trailers(HeaderMap),
}

impl RepeatableBody {
    /// Buffers a body that may have to be sent again. If it is too large, of unknown length, or exceeds the memory
    /// budget, it is streamed instead, and can be sent again only until a part of it was read.
    ///
    /// # Errors
    /// If the body does not arrive within the time limit, or breaks off.
    pub(super) async fn buffered(body: AnyBody, room: &Arc<Semaphore>, limit: Duration) -> Result<Self, Refusal> {
        let bytes = body.size_hint().exact().and_then(|bytes| u32::try_from(bytes).ok());
        let bytes = bytes.filter(|bytes| *bytes <= MAX_BUFFERED_BYTES);
        let Some(taken) = bytes.and_then(|bytes| Arc::clone(room).try_acquire_many_owned(bytes).ok()) else {
            return Ok(Self::streamed(body));
        };
        let held = tokio::time::timeout(limit, body.collect()).await;
        let limit_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
        let held = held.map_err(|_| Refusal::RequestTimeout { limit_ms })?.map_err(|_| Refusal::RequestUnreadable)?;
        let trailers = held.trailers().cloned().map(KeptFrame::Trailers);
        let data = held.to_bytes();
        let mut source = BodySource::new(full(data.clone()));
        if trailers.is_some() {
            // In HTTP/1.1 a body with a length has no trailers.
            (source.hint, source.is_empty) = (SizeHint::default(), false);
        }
        source.rest = empty();
        source.kept.room = Some(taken);
        source.kept.frames.extend([KeptFrame::Data(data)].into_iter().chain(trailers));
        Ok(Self::new(source, true))
    }

    /// Creates a streamed body. It can be sent again as long as all that was read is kept.
    pub(super) fn streamed(body: AnyBody) -> Self {
        Self::new(BodySource::new(body), false)
    }

    fn new(source: BodySource, is_buffered: bool) -> Self {
        Self { source: Arc::new(Mutex::new(source)), is_buffered }
    }

    /// Returns the body for one try. It reports to `timer` when it waits for the client. What it reads is kept for
    /// another try if `room` has space.
    pub(super) fn for_try(&self, timer: &Arc<UpstreamTimer>, room: Option<&Arc<Semaphore>>) -> AnyBody {
        let mut source = lock(&self.source);
        source.current_try = source.current_try.saturating_add(1);
        (source.has_begun, source.kept_read) = (false, 0);
        let try_number = source.current_try;
        let (source, timer, budget) = (Arc::clone(&self.source), Arc::clone(timer), room.cloned());
        TryBody { source, timer, budget, try_number }.boxed_unsync()
    }

    /// Returns true if another try is possible: nothing that was read has been discarded.
    pub(super) fn is_resendable(&self) -> bool {
        lock(&self.source).is_resendable
    }

    /// Discards what the current try has read, because there will be no other one.
    pub(super) fn discard_kept(&self) {
        lock(&self.source).stop_keeping();
    }

    /// Returns true if the complete body is in memory.
    pub(super) fn is_buffered(&self) -> bool {
        self.is_buffered
    }
}

fn lock(source: &Mutex<BodySource>) -> MutexGuard<'_, BodySource> {
    source.lock().unwrap_or_else(PoisonError::into_inner)
}

impl BodySource {
    fn new(body: AnyBody) -> Self {
        Self {
            hint: body.size_hint(),
            is_empty: body.is_end_stream(),
            rest: body,
            kept: KeptFrames::default(),
            is_resendable: true,
            current_try: 0,
            has_begun: false,
            kept_read: 0,
        }
    }

    /// Returns the next frame that an earlier try has read.
    fn next_kept(&mut self) -> Option<Frame<Bytes>> {
        let frame = match self.kept.frames.get(self.kept_read)?.clone() {
            KeptFrame::Data(data) => Frame::data(data),
            KeptFrame::Trailers(trailers) => Frame::trailers(trailers),
        };
        self.kept_read = self.kept_read.saturating_add(1);
        self.drop_if_unused();
        Some(frame)
    }

    /// Keeps a frame that the current try has read. Without room for it, no other try is possible.
    fn keep(&mut self, frame: &Frame<Bytes>, budget: Option<&Arc<Semaphore>>) {
        if !self.is_resendable {
            return;
        }
        let length = frame.data_ref().map_or(0, Bytes::len);
        self.kept.bytes = self.kept.bytes.saturating_add(length);
        let length = u32::try_from(length).ok().filter(|_| self.kept.bytes <= MAX_BUFFERED_BYTES as usize);
        let more = length.zip(budget).and_then(|(length, room)| Arc::clone(room).try_acquire_many_owned(length).ok());
        let Some(more) = more else { return self.stop_keeping() };
        match &mut self.kept.room {
            Some(room) => room.merge(more),
            None => self.kept.room = Some(more),
        }
        let trailers = || KeptFrame::Trailers(frame.trailers_ref().cloned().unwrap_or_default());
        self.kept.frames.push(frame.data_ref().cloned().map_or_else(trailers, KeptFrame::Data));
        self.kept_read = self.kept_read.saturating_add(1);
    }

    fn stop_keeping(&mut self) {
        self.is_resendable = false;
        self.drop_if_unused();
    }

    /// Drops the kept frames once the last try has read them.
    fn drop_if_unused(&mut self) {
        if !self.is_resendable && self.kept_read >= self.kept.frames.len() {
            self.kept = KeptFrames::default();
        }
    }
}

/// The body for one try: first the kept frames, then the rest as it arrives.
struct TryBody {
    source: Arc<Mutex<BodySource>>,
    timer: Arc<UpstreamTimer>,
    budget: Option<Arc<Semaphore>>,
    try_number: usize,
}

impl Body for TryBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut source = lock(&self.source);
        if source.current_try != self.try_number {
            return Poll::Ready(Some(Err("a later try sends the request now".into())));
        }
        let frame = match source.next_kept() {
            Some(frame) => Poll::Ready(Some(Ok(frame))),
            None => {
                let frame = Pin::new(&mut source.rest).poll_frame(context);
                match &frame {
                    Poll::Ready(Some(Ok(frame))) => source.keep(frame, self.budget.as_ref()),
                    Poll::Ready(Some(Err(_))) => source.stop_keeping(),
                    Poll::Ready(None) | Poll::Pending => {}
                }
                frame
            }
        };
        source.has_begun |= frame.is_ready();
        self.timer.body_polled(frame.is_ready());
        frame
    }

    fn is_end_stream(&self) -> bool {
        let source = lock(&self.source);
        source.is_empty || (source.kept_read >= source.kept.frames.len() && source.rest.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let source = lock(&self.source);
        if source.has_begun { source.rest.size_hint() } else { source.hint }
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::StreamBody;

    use super::*;

    fn body(text: &'static str) -> AnyBody {
        full(Bytes::from_static(text.as_bytes()))
    }

    #[tokio::test]
    async fn a_disposition_in_the_trailers_is_not_passed_on() {
        let mut trailers = HeaderMap::new();
        trailers.insert("holdfast-disposition", http::HeaderValue::from_static("released"));
        let body = Full::new(Bytes::new()).with_trailers(std::future::ready(Some(Ok(trailers))));
        let passed = IdleTimeoutBody::new(body, None, None).collect().await.unwrap();
        assert_eq!(passed.trailers(), Some(&HeaderMap::new()));
    }

    #[tokio::test]
    async fn a_body_that_was_not_read_can_be_sent_again() {
        let load = RepeatableBody::streamed(body("abc"));
        let timer = Arc::default();
        let lent = load.for_try(&timer, None);
        assert_eq!((lent.size_hint().exact(), lent.is_end_stream()), (Some(3), false));
        drop(lent);
        assert!(load.is_resendable() && !load.is_buffered());
        let read = load.for_try(&timer, None).collect().await.expect("complete body").to_bytes();
        assert_eq!(&read[..], b"abc");
        assert!(!load.is_resendable(), "the body was not kept");
        assert!(RepeatableBody::streamed(body("")).for_try(&timer, None).is_end_stream());
    }

    #[tokio::test]
    async fn frames_of_one_try_are_kept_for_the_next_within_the_budget() {
        let trailers = HeaderMap::from_iter([(http::header::ETAG, http::HeaderValue::from_static("7"))]);
        let load = || {
            let data = |text: &'static str| Ok(Frame::data(Bytes::from_static(text.as_bytes())));
            let frames = [data("ab"), data("cd"), Ok(Frame::trailers(trailers.clone()))];
            RepeatableBody::streamed(StreamBody::new(futures_util::stream::iter(frames)).boxed_unsync())
        };
        let (timer, room) = (Arc::default(), Arc::new(Semaphore::new(4)));
        let whole = load();
        let mut first = whole.for_try(&timer, Some(&room));
        let frame = first.frame().await.expect("one frame").expect("data frame");
        assert_eq!(frame.into_data().ok().as_deref(), Some(&b"ab"[..]));
        for _ in 0..2 {
            let read = whole.for_try(&timer, Some(&room)).collect().await.expect("complete body");
            assert_eq!(read.trailers(), Some(&trailers));
            assert_eq!(&read.to_bytes()[..], b"abcd");
        }
        assert!(first.frame().await.is_some_and(|frame| frame.is_err()), "only the latest try reads the body");
        assert!(whole.is_resendable() && room.available_permits() == 0);
        whole.discard_kept();
        assert!(!whole.is_resendable() && room.available_permits() == 4);

        let large = load();
        let small = Arc::new(Semaphore::new(3));
        let read = large.for_try(&timer, Some(&small)).collect().await.expect("complete body");
        assert_eq!(&read.to_bytes()[..], b"abcd");
        assert!(!large.is_resendable() && small.available_permits() == 3);
    }

    /// An upstream may begin its response before it has read the request, as in a gRPC call with streams.
    #[tokio::test]
    async fn a_repeated_body_stays_whole_if_the_response_begins_early() {
        let frames = ["ab", "cd"].map(|text| Ok(Frame::data(Bytes::from_static(text.as_bytes()))));
        let load = RepeatableBody::streamed(StreamBody::new(futures_util::stream::iter(frames)).boxed_unsync());
        let (timer, room) = (Arc::default(), Arc::new(Semaphore::new(4)));
        let mut first = load.for_try(&timer, Some(&room));
        assert!(first.frame().await.is_some_and(|frame| frame.is_ok()));
        let second = load.for_try(&timer, Some(&room));
        load.discard_kept();
        let read = second.collect().await.expect("complete body");
        assert_eq!(&read.to_bytes()[..], b"abcd");
        assert_eq!(room.available_permits(), 4);
    }

    /// A body with a known length.
    struct SizedBody(AnyBody);

    impl Body for SizedBody {
        type Data = Bytes;
        type Error = BoxError;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
            Pin::new(&mut self.0).poll_frame(context)
        }

        fn size_hint(&self) -> SizeHint {
            SizeHint::with_exact(3)
        }
    }

    #[tokio::test]
    async fn a_body_without_budget_is_streamed_and_one_that_does_not_arrive_is_refused() {
        let limit = Duration::from_millis(20);
        let (two, three) = (Arc::new(Semaphore::new(2)), Arc::new(Semaphore::new(3)));
        let streamed = RepeatableBody::buffered(SizedBody(body("abc")).boxed_unsync(), &two, limit)
            .await
            .expect("buffered or streamed body");
        assert!(streamed.is_resendable() && !streamed.is_buffered() && two.available_permits() == 2);
        let silent = StreamBody::new(futures_util::stream::pending::<Result<Frame<Bytes>, BoxError>>()).boxed_unsync();
        let refused = RepeatableBody::buffered(SizedBody(silent).boxed_unsync(), &three, limit).await.err();
        assert_eq!(refused, Some(Refusal::RequestTimeout { limit_ms: 20 }));
        assert_eq!(three.available_permits(), 3);
    }

    #[tokio::test]
    async fn a_buffered_body_can_be_sent_any_number_of_times_with_its_trailers() {
        let room = Arc::new(Semaphore::new(4));
        let trailers = HeaderMap::from_iter([(http::header::ETAG, http::HeaderValue::from_static("7"))]);
        let with_trailers =
            SizedBody(body("abc").with_trailers(std::future::ready(Some(Ok(trailers.clone())))).boxed_unsync());
        let load = RepeatableBody::buffered(with_trailers.boxed_unsync(), &room, Duration::from_secs(20))
            .await
            .expect("buffered body");
        assert_eq!(room.available_permits(), 1);
        let timer = Arc::default();
        for _ in 0..2 {
            assert_eq!(load.for_try(&timer, None).size_hint().exact(), None, "a body with a length has no trailers");
            let read = load.for_try(&timer, None).collect().await.expect("complete body");
            assert_eq!(read.trailers(), Some(&trailers));
            assert_eq!(&read.to_bytes()[..], b"abc");
        }
        assert!(load.is_resendable() && load.is_buffered());
    }

    #[tokio::test]
    async fn an_idle_body_times_out() {
        let silent = || StreamBody::new(futures_util::stream::pending::<Result<Frame<Bytes>, BoxError>>());
        let error = IdleTimeoutBody::new(silent(), Some(Duration::from_millis(7)), None).collect().await.err();
        assert_eq!(error.map(|error| error.to_string()), Some("no data of the body arrived for 7ms".to_owned()));
        let mut unlimited = IdleTimeoutBody::new(silent(), None, None);
        let polled = std::future::poll_fn(|context| Poll::Ready(Pin::new(&mut unlimited).poll_frame(context))).await;
        assert!(polled.is_pending() && unlimited.timer.is_none(), "there is no idle timeout");
    }
}
