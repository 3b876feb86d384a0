//! What the function of a saga calls: each step is recorded before it runs, or returns its recorded result.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use http::HeaderMap;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::{RawValue, to_raw_value};

use super::attempt::{Attempt, Next, Undo};
use crate::client::FencingToken;
use crate::keys::IdempotencyKey;

/// Default time after which a suspended saga is retried.
pub(super) const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Why a step, an undo or the function of a saga has no result. `?` converts any other error into
/// [`StepError::Failed`].
#[derive(Debug)]
#[non_exhaustive]
pub enum StepError {
    /// It cannot be done now, or its outcome is unknown. The next attempt repeats it under the same key.
    NotNow {
        /// When the caller should retry.
        retry_after: Duration,
    },
    /// It had no effect, and will never succeed. The completed steps are undone.
    Refused {
        /// Why, for the caller. Cut to 256 bytes.
        detail: String,
        /// The status of the response: 400 to 599. Any other becomes 422.
        status: u16,
    },
    /// Like `NotNow`, with a cause for the log.
    Failed(Box<dyn std::error::Error + Send + Sync>),
}

impl StepError {
    /// Returns [`StepError::NotNow`] with a retry after one second.
    #[must_use]
    pub const fn not_now() -> Self {
        Self::NotNow { retry_after: RETRY_AFTER }
    }

    /// Returns [`StepError::Refused`] with the status 422.
    #[must_use]
    pub fn refused(detail: impl Into<String>) -> Self {
        Self::Refused { detail: detail.into(), status: 422 }
    }
}

impl<E: Into<Box<dyn std::error::Error + Send + Sync>>> From<E> for StepError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

impl fmt::Display for StepError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotNow { .. } => f.write_str("not now"),
            Self::Refused { detail, status } => write!(f, "refused with {status}: {detail}"),
            Self::Failed(error) => error.fmt(f),
        }
    }
}

/// The context of one step or undo: what its call to another service sends along.
#[derive(Clone)]
pub struct Step {
    pub(super) attempt: Arc<Attempt>,
    /// The name of the step; of an undo `undo:<name>`.
    pub(super) name: String,
}

impl Step {
    /// Returns the idempotency key for the call. It is the same in every attempt.
    #[must_use]
    pub fn key(&self) -> IdempotencyKey {
        self.attempt.grant.child(&self.name)
    }

    /// Returns the fencing token of this attempt.
    #[must_use]
    pub fn fencing(&self) -> FencingToken {
        self.attempt.grant.fencing()
    }

    /// Returns the headers for the call: `Idempotency-Key`, `Holdfast-Fencing-Token`, and the `Correlation-Id`,
    /// `traceparent` and `tracestate` of the request that runs the saga.
    #[must_use]
    pub fn headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        self.attempt.grant.propagate(&self.name, &self.attempt.caller, &mut headers);
        headers
    }
}

/// Runs the steps of one attempt, one at a time.
///
/// Once a step has failed or was cancelled, the end of the attempt is decided: later steps fail without running, and
/// what the function returns is ignored.
pub struct Steps(pub(super) Arc<Attempt>);

impl Steps {
    /// Runs `action`, unless an earlier attempt has recorded its result, and returns the result after a round trip
    /// through JSON. If the saga is refused later, `undo` gets that result. Both may be called again by a later
    /// attempt, with the same [`Step::key`].
    ///
    /// `name` has 1 to 128 bytes without control characters, is unique in the saga, and does not begin with `undo:`.
    ///
    /// # Errors
    /// If the action fails, or the step may not run. Return the error from the function.
    pub async fn step<T, A, U>(
        &mut self,
        name: &str,
        action: impl FnOnce(Step) -> A,
        undo: impl FnOnce(Step, T) -> U + Send + 'static,
    ) -> Result<T, StepError>
    where
        T: Serialize + DeserializeOwned,
        A: Future<Output = Result<T, StepError>>,
        U: Future<Output = Result<(), StepError>> + Send + 'static,
    {
        let undo: Undo = Box::new(move |step, result| Ok(undo(step, serde_json::from_str(result.get())?).boxed()));
        self.run(name, action, Some(undo)).await
    }

    /// Like [`Steps::step`], for a step that needs no undo, or the last one.
    ///
    /// # Errors
    /// As [`Steps::step`].
    pub async fn step_without_undo<T, A>(&mut self, name: &str, action: impl FnOnce(Step) -> A) -> Result<T, StepError>
    where
        T: Serialize + DeserializeOwned,
        A: Future<Output = Result<T, StepError>>,
    {
        self.run(name, action, None).await
    }

    async fn run<T, A>(&self, name: &str, action: impl FnOnce(Step) -> A, undo: Option<Undo>) -> Result<T, StepError>
    where
        T: Serialize + DeserializeOwned,
        A: Future<Output = Result<T, StepError>>,
    {
        let attempt = &self.0;
        let next = attempt.state().begin_step(name)?;
        let result = match next {
            Next::Replay(result) => Ok(result),
            Next::Run => self.record_and_run(name, action).await,
        };
        let parsed = result.and_then(|result| Ok((serde_json::from_str(result.get())?, result)));
        match parsed {
            Ok((value, result)) => {
                attempt.state().complete_step(name, result, undo);
                Ok(value)
            }
            Err(error) => {
                attempt.state().fail_step(name, &error);
                Err(error)
            }
        }
    }

    async fn record_and_run<T, A>(&self, name: &str, action: impl FnOnce(Step) -> A) -> Result<Box<RawValue>, StepError>
    where
        T: Serialize,
        A: Future<Output = Result<T, StepError>>,
    {
        // Also before a repeated step: the write proves that no other attempt has the key.
        self.0.write_checkpoint().await?;
        let value = action(Step { attempt: Arc::clone(&self.0), name: name.to_owned() }).await?;
        Ok(to_raw_value(&value)?)
    }
}

impl fmt::Debug for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Step").field("name", &self.name).finish_non_exhaustive()
    }
}

impl fmt::Debug for Steps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Steps").finish_non_exhaustive()
    }
}
