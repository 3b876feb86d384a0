//! Reports the outcome of an execution to the store, and retries for a limited time. An outcome that is not recorded
//! has to be investigated later, or the request is executed again.

use std::time::Duration;

use super::completion::ExecutedRequest;
use crate::client::clock::Moment;
use crate::client::lease_keepalive::with_keepalive;
use crate::client::{self, Completed, Envelope, Error, Outcome, Replay, codes};
use crate::http::{Unavailable, encode_outcome, is_unknown_outcome, mark_unknown_outcome};

/// Time limit for all retries.
const RETRY_LIMIT: Duration = Duration::from_secs(300);
/// Pause between two calls. Each call also resends within the client.
const PAUSE: Duration = Duration::from_millis(250);
/// Pause while the client's retry budget is exhausted, so that many pending outcomes do not overload a failing store.
const LONG_PAUSE: Duration = Duration::from_secs(5);

/// The pending report of an outcome.
pub(super) struct CompletionRetry<'a> {
    executed: &'a ExecutedRequest,
    why: Unavailable,
}

/// The result of a report.
pub(super) enum CompletionResult {
    /// The outcome is recorded, and every retry gets it.
    Stored {
        /// When the record expires, in milliseconds since the Unix epoch.
        expires_at_unix_ms: u64,
        /// Set if the store rejected the response, and only the outcome is recorded.
        unavailable: Option<Unavailable>,
    },
    /// Another execution was recorded first, and every retry gets this response.
    Other(Box<Replay>),
}

impl<'a> CompletionRetry<'a> {
    /// `why` is the recorded reason if the store rejects the complete envelope.
    pub(super) fn new(executed: &'a ExecutedRequest, why: Unavailable) -> Self {
        Self { executed, why }
    }

    /// Reports the outcome.
    ///
    /// # Errors
    /// If the outcome is not recorded in time, or the store rejects it; with the last error, if there is one.
    pub(super) async fn run(&self, envelope: Envelope) -> Result<CompletionResult, Option<Error>> {
        let until = Moment::now().plus(RETRY_LIMIT);
        let completing = self.complete_until(envelope, until);
        with_keepalive(&self.executed.grant, until, completing).await
    }

    async fn complete_until(&self, mut envelope: Envelope, until: Moment) -> Result<CompletionResult, Option<Error>> {
        let mut unavailable = None;
        loop {
            let error = match self.complete(envelope.clone()).await {
                Ok(completed) => return self.interpret(completed, unavailable).await,
                Err(error) => error,
            };
            if is_too_large(&error) && unavailable.is_none() {
                // The limits of a node may be lower than those of the rules. The outcome alone always fits.
                unavailable = Some(self.why);
                let status = http::StatusCode::from_u16(envelope.status).unwrap_or_default();
                let outcome = encode_outcome(status, self.why, None);
                envelope = if is_unknown_outcome(&envelope) { mark_unknown_outcome(outcome) } else { outcome };
                continue;
            }
            // A token that is replaced in time still delivers the outcome.
            let may_succeed = error.retry_after().is_some() || codes::is_access_denied(error.code());
            if !may_succeed || Moment::now() >= until {
                return Err(Some(error));
            }
            let pause = if self.executed.grant.try_resend() { PAUSE } else { LONG_PAUSE };
            let requested = error.retry_after().filter(|_| error.code() == codes::OVERLOADED);
            tokio::time::sleep(pause.saturating_add(requested.unwrap_or_default())).await;
        }
    }

    async fn complete(&self, envelope: Envelope) -> Result<Completed, Error> {
        let ExecutedRequest { grant, endpoint, .. } = self.executed;
        match endpoint.rules.retention() {
            Some(retention) => grant.complete_for(envelope, retention).await,
            None => grant.complete(envelope).await,
        }
    }

    async fn interpret(
        &self,
        completed: Completed,
        unavailable: Option<Unavailable>,
    ) -> Result<CompletionResult, Option<Error>> {
        let Completed { recorded, expires_at_unix_ms } = completed;
        match recorded {
            client::Recorded::Answer | client::Recorded::Repeated => {
                Ok(CompletionResult::Stored { expires_at_unix_ms, unavailable })
            }
            client::Recorded::Late => match self.recorded_response().await? {
                Some(replay) => Ok(CompletionResult::Other(Box::new(replay))),
                None => Err(None),
            },
        }
    }

    /// Returns the response that was recorded first.
    async fn recorded_response(&self) -> Result<Option<Replay>, Option<Error>> {
        let ExecutedRequest { endpoint, question, .. } = self.executed;
        let outcome = question.reserve(endpoint, Duration::ZERO).await.map_err(Some)?.outcome;
        Ok(match outcome {
            Outcome::Replay(replay) => Some(replay),
            // This grant is not executed.
            Outcome::Granted(grant) => {
                let _lapses = grant.release().await;
                None
            }
            Outcome::Mismatch
            | Outcome::InProgress { .. }
            | Outcome::OutcomeUnknown { .. }
            | Outcome::InDoubt { .. }
            | Outcome::Superseded { .. }
            | Outcome::Expired
            | Outcome::Limited { .. } => None,
        })
    }
}

/// Whether the store has refused an envelope for its body or its headers.
pub(super) fn is_too_large(error: &Error) -> bool {
    matches!(error.code(), "envelope-too-large" | "envelope-invalid")
}
