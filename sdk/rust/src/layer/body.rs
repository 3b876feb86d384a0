//! Request and response bodies that the layer passes on: first the buffered part, then the rest as it arrives. An
//! optional watch observes the data.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use sha2::{Digest as _, Sha256};
use tokio::sync::oneshot;

use super::traffic::RequestDigest;

/// A body that has passed the layer. Data, trailers and errors are those of the original body.
pub struct LayerBody<B: Body> {
    first: Bytes,
    partly_buffered: Option<Pin<Box<B>>>,
    trailers: Option<HeaderMap>,
    error: Option<B::Error>,
    /// Whether the error was already delayed once.
    paused: bool,
    watch: Option<BodyObserver>,
}

/// Observer of a body that is passed on.
pub(super) enum BodyObserver {
    /// Records whether a request continued after its compared part, and whether it has ended or broken off. A request
    /// that is longer than that part is hashed.
    Request(Arc<RequestProgress>, Option<Box<Sha256>>),
    /// Compares a request without a key with earlier ones.
    WithoutKey(Box<RequestDigest>),
    /// Reports how a response ended.
    Response(Box<ResponseDigest>),
    /// Copies a request, up to `most` bytes.
    Copy { kept: BytesMut, most: usize, copied: Option<oneshot::Sender<BodyCopy>> },
}

/// State of a request that was passed on before its end.
#[derive(Debug, Default)]
pub(super) struct RequestProgress {
    continued: AtomicBool,
    complete: AtomicBool,
    broken: AtomicBool,
    sha256: OnceLock<[u8; 32]>,
}

/// The copy of a request that was passed on.
#[derive(Debug)]
pub(super) struct BodyCopy {
    pub(super) body: Bytes,
    /// Whether the request was longer than the copy.
    pub(super) is_truncated: bool,
}

/// Data collected while a response is passed on, for the task that waits for its end.
pub(super) struct ResponseDigest {
    hash: Sha256,
    ended: oneshot::Sender<StreamEnd>,
}

/// How a response that was passed on has ended. Nothing is sent if its caller leaves before that.
#[derive(Debug)]
pub(super) enum StreamEnd {
    Whole { sha256: [u8; 32], trailers: Option<HeaderMap> },
    Broken,
}

impl<B: Body> LayerBody<B> {
    /// Passes a body on unbuffered.
    pub(super) fn unbuffered(body: B) -> Self {
        Self::partly_buffered(Bytes::new(), Box::pin(body))
    }

    /// Passes on the buffered part, then the rest as it arrives.
    pub(super) fn partly_buffered(first: Bytes, rest: Pin<Box<B>>) -> Self {
        Self { first, partly_buffered: Some(rest), trailers: None, error: None, paused: false, watch: None }
    }

    /// Creates a body that is completely in memory.
    pub(super) fn buffered(first: Bytes, trailers: Option<HeaderMap>) -> Self {
        Self { first, partly_buffered: None, trailers, error: None, paused: false, watch: None }
    }

    /// Creates a body that ends with an error after this part.
    pub(super) fn truncated(first: Bytes, error: B::Error) -> Self {
        Self { first, partly_buffered: None, trailers: None, error: Some(error), paused: false, watch: None }
    }

    pub(super) fn observed_by(mut self, watch: BodyObserver) -> Self {
        self.watch = Some(watch);
        self
    }

    fn report_end(&mut self, trailers: Option<&HeaderMap>) {
        if let Some(watch) = self.watch.take() {
            watch.end(trailers);
        }
    }

    fn is_over(&self) -> bool {
        let nothing_held = self.first.is_empty() && self.trailers.is_none() && self.error.is_none();
        nothing_held && self.partly_buffered.as_ref().is_none_or(|rest| rest.is_end_stream())
    }
}

/// Only `rest` needs pinning, and it is boxed.
impl<B: Body> Unpin for LayerBody<B> {}

impl<B: Body> Body for LayerBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = &mut *self;
        if !this.first.is_empty() {
            let first = std::mem::take(&mut this.first);
            if let Some(watch) = &mut this.watch {
                watch.buffered(&first);
            }
            return Poll::Ready(Some(Ok(Frame::data(first))));
        }
        if this.error.is_some() && !this.paused {
            // Returns `Pending` once, so that the server writes the data before it gets the error. Otherwise it would
            // discard that data.
            this.paused = true;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let Some(error) = this.error.take() {
            this.watch = None;
            return Poll::Ready(Some(Err(error)));
        }
        if let Some(rest) = &mut this.partly_buffered {
            match ready!(rest.as_mut().poll_frame(context)) {
                Some(Ok(frame)) => {
                    let frame = frame.map_data(|mut data| data.copy_to_bytes(data.remaining()));
                    if let (Some(watch), Some(data)) = (&mut this.watch, frame.data_ref()) {
                        watch.data(data);
                    }
                    if let Some(trailers) = frame.trailers_ref() {
                        this.report_end(Some(trailers));
                    }
                    return Poll::Ready(Some(Ok(frame)));
                }
                Some(Err(error)) => {
                    if let Some(watch) = this.watch.take() {
                        watch.break_off();
                    }
                    this.partly_buffered = None;
                    return Poll::Ready(Some(Err(error)));
                }
                None => this.partly_buffered = None,
            }
        }
        let trailers = this.trailers.take();
        this.report_end(trailers.as_ref());
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_over()
    }

    fn size_hint(&self) -> SizeHint {
        let first = u64::try_from(self.first.len()).unwrap_or(u64::MAX);
        let mut hint = SizeHint::new();
        let Some(rest) = &self.partly_buffered else {
            // No exact size in two cases. A body that broke off was announced with more data, and with an exact size a
            // server would treat it as complete. In HTTP/1.1 a body with a length has no trailers, so a server would
            // omit them.
            if self.error.is_some() || self.trailers.is_some() {
                hint.set_lower(first);
                return hint;
            }
            return SizeHint::with_exact(first);
        };
        let rest = rest.size_hint();
        hint.set_lower(rest.lower().saturating_add(first));
        if let Some(upper) = rest.upper() {
            hint.set_upper(upper.saturating_add(first));
        }
        hint
    }
}

impl<B: Body> Drop for LayerBody<B> {
    fn drop(&mut self) {
        // A server does not poll a body again after `is_end_stream` returned true, so its end is reported here.
        if self.is_over() {
            self.report_end(None);
        }
    }
}

impl<B: Body> std::fmt::Debug for LayerBody<B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LayerBody").field("held", &self.first.len()).finish_non_exhaustive()
    }
}

impl BodyObserver {
    pub(super) fn copying(most: usize) -> (Self, oneshot::Receiver<BodyCopy>) {
        let (copied, copy) = oneshot::channel();
        (Self::Copy { kept: BytesMut::new(), most, copied: Some(copied) }, copy)
    }

    pub(super) fn of_response() -> (Self, oneshot::Receiver<StreamEnd>) {
        let (ended, end) = oneshot::channel();
        (Self::Response(Box::new(ResponseDigest { hash: Sha256::new(), ended })), end)
    }

    /// Observes the buffered part.
    fn buffered(&mut self, data: &Bytes) {
        match self {
            Self::Request(_, hash) => hash.iter_mut().for_each(|hash| hash.update(data)),
            Self::WithoutKey(_) | Self::Response(_) | Self::Copy { .. } => self.data(data),
        }
    }

    fn data(&mut self, data: &Bytes) {
        match self {
            Self::Request(passed, hash) => {
                hash.iter_mut().for_each(|hash| hash.update(data));
                passed.continued.fetch_or(!data.is_empty(), Ordering::AcqRel);
            }
            Self::WithoutKey(digest) => digest.update(data),
            Self::Response(ending) => ending.hash.update(data),
            Self::Copy { kept, most, copied } => {
                let room = most.saturating_sub(kept.len()).min(data.len());
                kept.extend_from_slice(data.get(..room).unwrap_or_default());
                // The copy is complete; the rest is not needed.
                if room < data.len()
                    && let Some(copied) = copied.take()
                {
                    let _gone = copied.send(BodyCopy { body: std::mem::take(kept).freeze(), is_truncated: true });
                }
            }
        }
    }

    fn break_off(self) {
        match self {
            Self::Request(progress, _) => progress.broken.store(true, Ordering::Release),
            Self::Response(digest) => drop(digest.ended.send(StreamEnd::Broken)),
            Self::WithoutKey(_) | Self::Copy { .. } => {}
        }
    }

    fn end(self, trailers: Option<&HeaderMap>) {
        match self {
            Self::Request(passed, hash) => {
                let _once = hash.map(|hash| passed.sha256.set(hash.finalize().into()));
                passed.complete.store(true, Ordering::Release);
            }
            Self::WithoutKey(digest) => digest.compare(),
            Self::Response(ending) => {
                let ResponseDigest { hash, ended } = *ending;
                let _gone =
                    ended.send(StreamEnd::Whole { sha256: hash.finalize().into(), trailers: trailers.cloned() });
            }
            Self::Copy { kept, copied, .. } => {
                let _gone = copied.map(|copied| copied.send(BodyCopy { body: kept.freeze(), is_truncated: false }));
            }
        }
    }
}

impl RequestProgress {
    /// Returns true if the request continued after its compared part.
    pub(super) fn has_continued(&self) -> bool {
        self.continued.load(Ordering::Acquire)
    }

    /// Returns true if the request was read to its end.
    pub(super) fn is_complete(&self) -> bool {
        self.complete.load(Ordering::Acquire)
    }

    /// The SHA-256 of a request that is longer than its compared part, once it was read to its end.
    pub(super) fn sha256(&self) -> Option<[u8; 32]> {
        self.sha256.get().copied()
    }

    /// Returns true if the application got an error in place of the rest of the request.
    pub(super) fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Acquire)
    }

    /// Records that the buffered part was already longer than the compared one.
    pub(super) fn mark_continued(&self) {
        self.continued.store(true, Ordering::Release);
    }
}
