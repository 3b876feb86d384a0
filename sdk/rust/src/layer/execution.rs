//! The execution of a protected request, as the application sees it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::HeaderMap;

use crate::client::{Checkpoint, Error, FencingToken, Grant, UpdateOutcome};
use crate::keys::IdempotencyKey;

/// The execution of a protected request, stored in the extensions of that request. A request without it is executed
/// unprotected.
///
/// ```
/// # fn effect(request: &http::Request<()>) {
/// use holdfast_client::layer::Execution;
/// let execution = request.extensions().get::<Execution>();
/// if execution.is_some_and(Execution::possible_duplicate) {
///     // An earlier attempt may have executed: look before doing it again.
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Execution {
    pub(crate) grant: Arc<Grant>,
    pub(crate) received: Arc<ReceivedStatuses>,
}

/// The statuses of errors that other services have returned to an execution. A handler that answers with one of them
/// has run, although a 401 or a 429 would otherwise say that it has not.
#[derive(Debug, Default)]
pub(crate) struct ReceivedStatuses {
    statuses: Mutex<BTreeSet<u16>>,
    /// The steps that a service has refused during this execution.
    refused_steps: Mutex<BTreeSet<String>>,
}

tokio::task_local! {
    /// Set while the application handles a protected request.
    pub(super) static CURRENT: Arc<ReceivedStatuses>;
}

impl ReceivedStatuses {
    /// Those of the protected request whose handler is calling. Tasks that it has spawned are not noticed.
    pub(crate) fn of_this_task() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    pub(crate) fn add(&self, status: u16) {
        self.statuses.lock().unwrap_or_else(PoisonError::into_inner).insert(status);
    }

    /// Notes the refusal of a step. Returns whether an earlier attempt has got it, and not this one.
    pub(crate) fn is_earlier_refusal(&self, step: &str, is_replay: bool) -> bool {
        let mut refused = self.refused_steps.lock().unwrap_or_else(PoisonError::into_inner);
        if !is_replay {
            refused.insert(step.to_owned());
        }
        !refused.contains(step)
    }

    pub(super) fn statuses(&self) -> Vec<u32> {
        self.statuses.lock().unwrap_or_else(PoisonError::into_inner).iter().copied().map(u32::from).collect()
    }
}

impl Execution {
    /// Returns the tenant.
    #[must_use]
    pub fn tenant(&self) -> &str {
        self.grant.tenant()
    }

    /// Returns the idempotency key.
    #[must_use]
    pub fn key(&self) -> &str {
        self.grant.key()
    }

    /// Returns the key for a downstream call in one step of this execution: see [`IdempotencyKey::child`].
    #[must_use]
    pub fn child(&self, step: &str) -> IdempotencyKey {
        self.grant.child(step)
    }

    /// Adds the headers for a downstream call of one step: `Idempotency-Key` with the step's child key as a quoted
    /// string, and `Holdfast-Fencing-Token`. Also copies `Correlation-Id`, `traceparent` and `tracestate` from
    /// `caller`, the headers of the executed request, unless `headers` has them already, for example from a tracing
    /// library.
    pub fn propagate(&self, step: &str, caller: &HeaderMap, headers: &mut HeaderMap) {
        self.grant.propagate(step, caller, headers);
    }

    /// Returns the fencing token. The target of a side effect refuses a token that is smaller than one it has seen for
    /// the key.
    #[must_use]
    pub fn fencing(&self) -> FencingToken {
        self.grant.fencing()
    }

    /// Returns the text of the grant's token, with which another process can complete the grant.
    #[must_use]
    pub fn token(&self) -> &str {
        self.grant.token()
    }

    /// Returns the number of this attempt, from 1.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.grant.attempt()
    }

    /// Returns true if an earlier attempt may have been executed: check for its effect before executing it again.
    #[must_use]
    pub fn possible_duplicate(&self) -> bool {
        self.grant.possible_duplicate()
    }

    /// Returns the checkpoint of an earlier attempt, if there is one.
    #[must_use]
    pub fn previous_checkpoint(&self) -> Option<&Checkpoint> {
        self.grant.previous_checkpoint()
    }

    /// Returns the remaining time of the lease. The layer extends it in time. A value near zero means that extensions
    /// fail, and that another attempt may begin.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.grant.remaining()
    }

    /// Stores a checkpoint: which step is done, and the data to continue from it. The next attempt gets it, if there is
    /// one.
    ///
    /// # Errors
    /// If the store does not respond.
    pub async fn checkpoint(&self, checkpoint: Checkpoint) -> Result<UpdateOutcome, Error> {
        self.grant.checkpoint(checkpoint).await
    }
}
