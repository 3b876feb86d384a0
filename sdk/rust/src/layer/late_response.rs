//! A response that arrives after the application has reported a timeout. The layer still records it.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};

use http::Response;

type PendingResponse<R> = Pin<Box<dyn Future<Output = Option<Response<R>>> + Send>>;

/// Response extension, set by the application together with [`Lapses`](crate::http::Disposition) and
/// [`Grace`](crate::http::Grace): the response that it stopped waiting for. The layer waits for it during the grace
/// period, in which the key is held, and records it like any other response, so that retries get it.
/// [`Builder::on_verdict`](super::Builder::on_verdict) is then called a second time.
pub struct LateResponse<R>(Arc<Mutex<Option<PendingResponse<R>>>>);

impl<R> LateResponse<R> {
    /// Wraps a response that may still arrive, with its extensions; the future returns `None` if it does not.
    pub fn new(coming: impl Future<Output = Option<Response<R>>> + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(Some(Box::pin(coming)))))
    }

    /// Waits for the response. Only the first call returns it.
    pub(super) async fn response(self) -> Option<Response<R>> {
        let coming = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        coming?.await
    }
}

/// Extensions are cloned; all clones refer to the same response.
impl<R> Clone for LateResponse<R> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<R> fmt::Debug for LateResponse<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Late").finish_non_exhaustive()
    }
}
