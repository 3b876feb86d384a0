//! Sagas: operations of several steps, which continue after a failure, and are undone when a step is refused.
//! docs/guides/sagas.md describes their guarantees.
//!
//! ```no_run
//! use holdfast_client::client::{Client, Envelope, Reserve};
//! use holdfast_client::saga::{Saga, Step, StepError, Steps};
//!
//! # async fn charge(_: Step, _: u64) -> Result<String, StepError> { Ok(String::new()) }
//! # async fn refund(_: Step, _: String) -> Result<(), StepError> { Ok(()) }
//! # async fn ship(_: Step) -> Result<(), StepError> { Ok(()) }
//! # async fn order(client: Client) -> Result<(), Box<dyn std::error::Error>> {
//! let order = Saga::new("order", |mut steps: Steps, cents: u64| async move {
//!     let charge_id = steps.step("charge", |step| charge(step, cents), refund).await?;
//!     steps.step_without_undo("ship", ship).await?;
//!     Ok(Envelope::new(201, charge_id))
//! })?;
//! let outcome = client.run_saga(Reserve::new("shop", "order-7").endpoint("order"), &order, &1999).await?;
//! // Periodically, for orders whose process died:
//! let recovered = client.recover("shop", &[order], "worker-1").await?;
//! # Ok(())
//! # }
//! ```
//!
//! Reading order: `steps` (what the function calls), `attempt` (one run of the function, then the undos), `jobs` (sagas
//! outside a request, and their recovery); below them the pure `progress` (the checkpoint) and `response`.

mod attempt;
mod jobs;
mod progress;
mod response;
mod steps;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use crate::client::Envelope;

pub use self::jobs::{Recovered, Recovery, SagaOutcome};
pub use self::response::{SagaEnd, SagaResponse};
pub use self::steps::{Step, StepError, Steps};

/// Prefix of the name of a saga's checkpoint.
const CHECKPOINT_PREFIX: &str = "saga:";
/// Maximum length of a saga's name: with the prefix it is the name of a checkpoint, which has up to 64 bytes.
const MAX_NAME_BYTES: usize = 59;
/// Default time for which the lease of a job or a recovery is extended.
const WORK_LIMIT: Duration = Duration::from_secs(300);

/// The function of a saga, with its input as JSON.
type Function = dyn Fn(Steps, Box<RawValue>) -> BoxFuture<'static, Result<Envelope, StepError>> + Send + Sync;

/// A named function that calls steps, and returns the response to store. Clones share the function.
#[derive(Clone)]
pub struct Saga {
    checkpoint_name: String,
    function: Arc<Function>,
    pages: String,
    work_limit: Duration,
}

/// The text is not the name of a saga.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not the name of a saga: use 1 to {MAX_NAME_BYTES} letters, digits, dots, underscores and hyphens")]
pub struct InvalidSagaName(String);

impl Saga {
    /// Creates a saga. Every attempt calls `function` from its beginning, with the input of the first attempt. So it
    /// has to call the same steps in the same order for the same input and results: read clocks, random numbers and
    /// other services inside steps.
    ///
    /// # Errors
    /// If `name` is not 1 to 59 characters of `[A-Za-z0-9._-]`.
    pub fn new<I, F, R>(name: &str, function: F) -> Result<Self, InvalidSagaName>
    where
        I: DeserializeOwned,
        F: Fn(Steps, I) -> R + Send + Sync + 'static,
        R: Future<Output = Result<Envelope, StepError>> + Send + 'static,
    {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) || !name.bytes().all(is_allowed) {
            return Err(InvalidSagaName(name.to_owned()));
        }
        let function = move |steps, input: Box<RawValue>| match serde_json::from_str(input.get()) {
            Ok(input) => function(steps, input).boxed(),
            Err(error) => std::future::ready(Err(format!("the input has another type: {error}").into())).boxed(),
        };
        Ok(Self {
            checkpoint_name: format!("{CHECKPOINT_PREFIX}{name}"),
            function: Arc::new(function),
            pages: "/errors/".to_owned(),
            work_limit: WORK_LIMIT,
        })
    }

    /// Sets the URL prefix of the error pages: `type` of the saga's problems appends the code to it. Default:
    /// `/errors/`.
    #[must_use]
    pub fn with_pages(self, pages: impl Into<String>) -> Self {
        Self { pages: pages.into(), ..self }
    }

    /// Sets how long the lease of a job or a recovery is extended. In a request the rules of the layer decide. Default:
    /// 5 minutes.
    #[must_use]
    pub fn with_work_limit(self, work_limit: Duration) -> Self {
        Self { work_limit, ..self }
    }

    /// Returns the name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.checkpoint_name.strip_prefix(CHECKPOINT_PREFIX).unwrap_or_default()
    }

    /// Runs the saga as the execution of a request. `caller` are the request's headers, whose trace the steps continue.
    /// The handler returns [`SagaResponse::into_http`], by which the layer stores the response or releases the key.
    ///
    /// The saga owns the checkpoint of the key: the handler runs one saga, and stores no checkpoint itself.
    #[cfg(feature = "tower")]
    pub fn run<I: serde::Serialize + ?Sized>(
        &self,
        execution: &crate::layer::Execution,
        caller: &http::HeaderMap,
        input: &I,
    ) -> impl Future<Output = SagaResponse> + Send + use<I> {
        let (saga, grant, caller) = (self.clone(), Arc::clone(&execution.grant), caller.clone());
        let input = encode_input(input);
        async move { attempt::run(&saga, grant, caller, input).await }
    }
}

impl fmt::Debug for Saga {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Saga").field("name", &self.name()).finish_non_exhaustive()
    }
}

/// Returns the input as JSON, or why it has no such form.
fn encode_input(input: &(impl serde::Serialize + ?Sized)) -> Result<Box<RawValue>, String> {
    serde_json::value::to_raw_value(input).map_err(|error| format!("the input cannot be written as json: {error}"))
}
