//! Repeats requests while the provider is unavailable.
//!
//! The provider's client retries for a few seconds. Its own limit could be raised, but it would then wait in silence,
//! also for a mistyped endpoint, and with a signature that expires.

use std::error::Error as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use object_store::RetryError;
use object_store::client::HttpError;

use super::{Bucket, with_cause};
use crate::base::{clock, limits};

/// In addition to the growing pauses of the provider's client.
const PAUSE: Duration = Duration::from_secs(1);

/// What all requests of a command know of the provider.
#[derive(Default)]
pub(super) struct ProviderState {
    /// Until then, a connection that fails is more likely a wrong setting than an outage.
    has_answered: AtomicBool,
    /// One outage gets one warning.
    is_failing: AtomicBool,
    /// A request has used up its time. Those that clean up afterwards must not wait as long again.
    is_given_up: AtomicBool,
}

impl ProviderState {
    /// Whether the same request may succeed later.
    pub(super) fn is_transient(&self, error: &object_store::Error) -> bool {
        let causes = || std::iter::successors(error.source(), |&cause| cause.source());
        let refusal = causes().find_map(|cause| cause.downcast_ref::<RetryError>()).filter(|it| it.status().is_some());
        // The client's type for the error of one object in a batch is private, and its text ends with the code.
        let is_of_object = |code| error.to_string().contains(&format!("(code: {code})"));
        match refusal {
            Some(refusal) => {
                matches!(refusal.status().map(|status| status.as_u16()), Some(408 | 429 | 500 | 502..))
                    || refusal.body().is_some_and(|body| body.contains("<Code>RequestTimeout</Code>"))
            }
            None if ["InternalError", "ServiceUnavailable", "SlowDown"].into_iter().any(is_of_object) => true,
            None => self.has_answered.load(Ordering::Relaxed) && causes().any(|cause| cause.is::<HttpError>()),
        }
    }
}

impl Bucket {
    /// Sends an idempotent request until it succeeds, is refused, or has failed for [`limits::BUCKET_RETRY_MS`].
    pub(super) async fn retry<T, F>(&self, request: impl Fn() -> F) -> object_store::Result<T>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let state = &self.provider;
        let until = clock::monotonic().plus(Duration::from_millis(limits::BUCKET_RETRY_MS));
        loop {
            let error = match request().await {
                Err(error) if state.is_transient(&error) => error,
                answer => {
                    state.has_answered.store(true, Ordering::Relaxed);
                    state.is_failing.store(false, Ordering::Relaxed);
                    return answer;
                }
            };
            if clock::monotonic() >= until || state.is_given_up.load(Ordering::Relaxed) {
                state.is_given_up.store(true, Ordering::Relaxed);
                return Err(error);
            }
            if !state.is_failing.swap(true, Ordering::Relaxed) {
                let minutes = limits::BUCKET_RETRY_MS / 60_000;
                (self.warn)(&format!(
                    "the provider fails, retrying for up to {minutes} minutes: {}",
                    with_cause(&error)
                ));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
