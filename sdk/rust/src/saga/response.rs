//! The result of an attempt of a saga: the function's response, or one of three problems (RFC 9457). Problems do not
//! depend on a profile, because a worker that recovers a saga knows none.

use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, StatusCode};
use serde::Serialize;

use super::progress::RefusalRecord;
use crate::client::Envelope;
use crate::http::Disposition;

/// How an attempt of a saga ended.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SagaEnd {
    /// All steps are done. The response is the function's.
    Completed,
    /// A step or the function refused, and the completed steps are undone: `saga-refused`.
    Refused,
    /// An undo was refused: `compensation-failed`. An operator has to act.
    CompensationFailed {
        /// The completed steps that are not undone, in the order in which they ran.
        standing: Vec<String>,
    },
    /// The saga is not finished, and the next attempt continues it: `saga-suspended`.
    Suspended {
        /// Why, for the log of the service. The response omits it.
        cause: String,
    },
}

/// The response of an attempt, and how the attempt ended.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "the caller waits for the response"]
pub struct SagaResponse {
    /// The response.
    pub envelope: Envelope,
    /// How the attempt ended.
    pub end: SagaEnd,
}

#[derive(Default, Serialize)]
struct Problem<'a> {
    #[serde(rename = "type")]
    page: String,
    title: &'a str,
    status: u16,
    detail: &'a str,
    code: &'a str,
    retryable: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    step: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    standing: Option<&'a [String]>,
}

impl SagaResponse {
    /// Returns what happens to the key: a suspended saga releases it, every other end is stored whatever its status is.
    #[must_use]
    pub fn disposition(&self) -> Disposition {
        match self.end {
            SagaEnd::Completed | SagaEnd::Refused | SagaEnd::CompensationFailed { .. } => Disposition::Stored,
            SagaEnd::Suspended { .. } => Disposition::Released,
        }
    }

    /// Returns the response for a handler behind the layer. Its extensions have the [`Disposition`] for the layer, and
    /// the [`SagaEnd`] for a log. Headers that are not valid in HTTP are omitted, and such a status becomes 500.
    #[must_use]
    pub fn into_http<B: From<Bytes>>(self) -> http::Response<B> {
        let disposition = self.disposition();
        let Envelope { status, headers, body } = self.envelope;
        let mut response = http::Response::new(B::from(body));
        *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        for (name, value) in headers {
            if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_maybe_shared(value)) {
                response.headers_mut().append(name, value);
            }
        }
        response.extensions_mut().insert(disposition);
        response.extensions_mut().insert(self.end);
        response
    }

    pub(super) fn completed(envelope: Envelope) -> Self {
        Self { envelope, end: SagaEnd::Completed }
    }

    pub(super) fn suspended(cause: String, retry_after: Duration, pages: &str) -> Self {
        let problem = Problem {
            title: "The operation is suspended",
            status: 503,
            detail: "a step cannot be completed now: retry with the same key to continue the operation",
            code: "saga-suspended",
            retryable: true,
            ..Problem::default()
        };
        let seconds = retry_after.as_millis().div_ceil(1_000).to_string();
        let envelope =
            problem.into_envelope(pages).header("retry-after", seconds).header("stripe-should-retry", "true");
        Self { envelope, end: SagaEnd::Suspended { cause } }
    }

    pub(super) fn refused(refusal: &RefusalRecord, pages: &str) -> Self {
        let problem = Problem {
            title: "The operation was refused and undone",
            status: refusal.status,
            detail: &refusal.detail,
            code: "saga-refused",
            step: refusal.step.as_deref(),
            ..Problem::default()
        };
        Self { envelope: problem.into_envelope(pages), end: SagaEnd::Refused }
    }

    pub(super) fn compensation_failed(standing: Vec<String>, pages: &str) -> Self {
        let problem = Problem {
            title: "The operation was refused and could not be undone",
            status: 500,
            detail: "a step was refused, and the steps in standing could not be undone: do not send the request \
                     again, and contact the operator of the service",
            code: "compensation-failed",
            standing: Some(&standing),
            ..Problem::default()
        };
        Self { envelope: problem.into_envelope(pages), end: SagaEnd::CompensationFailed { standing } }
    }
}

impl Problem<'_> {
    fn into_envelope(self, pages: &str) -> Envelope {
        let problem = Self { page: format!("{pages}{}", self.code), ..self };
        // Cannot fail: the members are texts and numbers.
        let body = serde_json::to_vec(&problem).unwrap_or_default();
        Envelope::new(problem.status, body).header("content-type", "application/problem+json")
    }
}
