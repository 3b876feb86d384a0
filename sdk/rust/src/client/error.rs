//! Errors of calls, and whether the call may have changed anything.

use std::borrow::Cow;
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use super::clock::Moment;
use crate::proto::v1;

/// `ErrorInfo.domain` in failures that a node reports.
const DOMAIN: &str = "holdfast";
/// The pause after an overload that the client has found. A node requests the same.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(200);
/// The pause after an answer that is not the store's, such as that of a sidecar which is still starting.
const FOREIGN_PAUSE: Duration = Duration::from_secs(1);

/// Codes of errors that arise in the client, and of those that programs handle. All codes of nodes are in
/// docs/reference/errors.
pub mod codes {
    /// No node could be reached. Nothing was sent.
    pub const UNREACHABLE: &str = "unreachable";
    /// The connection ended while a call was in flight.
    pub const CONNECTION_LOST: &str = "connection-lost";
    /// A gRPC status that does not come from a node of the store, but from something between it and the client.
    pub const STATUS_FOREIGN: &str = "status-foreign";
    /// No response arrived in time.
    pub const DEADLINE: &str = "deadline-passed";
    /// A grant arrived too late to be started. It was dropped.
    pub const GRANT_LATE: &str = "grant-late";
    /// The response has an outcome that this version of the client does not know.
    pub const ANSWER_UNKNOWN: &str = "answer-unknown";
    /// The key of a request belongs to other credentials or another host name.
    pub(crate) const OTHER_CALLER: &str = "other-caller";
    /// A request cannot be compared with the first one of its key.
    #[cfg(feature = "tower")]
    pub(crate) const NOT_COMPARABLE: &str = "request-not-comparable";
    /// Too many calls wait in this client to be sent.
    pub const CLIENT_OVERLOADED: &str = "client-overloaded";
    /// The store works, and has more calls than it can serve. Retry later, with the same key.
    pub const OVERLOADED: &str = "overloaded";
    /// The node requires credentials, or the access token is unknown, expired or revoked. Not retryable.
    pub const UNAUTHENTICATED: &str = "unauthenticated";
    /// The role or the tenants of the caller do not permit the call. Not retryable.
    pub const FORBIDDEN: &str = "forbidden";

    /// A node no longer has all events after the position of a watch: take a new position, list the keys, and watch.
    pub const POSITION_GONE: &str = "position-gone";

    /// Whether a code is [`UNAUTHENTICATED`] or [`FORBIDDEN`]: the store works, and only other credentials help.
    #[must_use]
    pub fn is_access_denied(code: &str) -> bool {
        matches!(code, UNAUTHENTICATED | FORBIDDEN)
    }
}

/// Whether a failed call is known to have changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Certainty {
    /// Nothing was changed, and nothing will be.
    Definite,
    /// The call may have been executed, or may still be. Retry with the same key: another key is another operation.
    Indefinite,
}

/// Why a call has no outcome, after all permitted resends.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{code}: {message}")]
pub struct Error {
    code: Cow<'static, str>,
    message: String,
    certainty: Certainty,
    retry_after: Option<Duration>,
    /// False if the store has refused the call, or is overloaded.
    may_be_outage: bool,
    /// Since when the call has been failing, if the gate is to judge it.
    failing_since: Option<Moment>,
    is_gate_open: bool,
}

impl Error {
    /// The stable code: one of a node (docs/reference/errors) or of [`codes`].
    #[must_use]
    pub fn code(&self) -> &str {
        &self.code
    }

    /// What failed, and what to do.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Whether the call is known to have changed nothing. [`Certainty::Indefinite`] if any of its sends had an unknown
    /// outcome, even if a later one was refused.
    #[must_use]
    pub fn certainty(&self) -> Certainty {
        self.certainty
    }

    /// When a retry may succeed; `None` if it cannot.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        self.retry_after
    }

    /// Leaves the error of a call that fails open to the gate, unless the store has refused the call or was not asked.
    pub(super) fn for_gate(self, since: Option<Moment>) -> Self {
        let is_trouble = self.code == codes::OVERLOADED
            || (self.may_be_outage && self.code != codes::CLIENT_OVERLOADED && !codes::is_access_denied(&self.code));
        Self { failing_since: since.filter(|_| is_trouble), ..self }
    }

    pub(super) fn failing_since(&self) -> Option<Moment> {
        self.failing_since
    }

    pub(super) fn with_open_gate(self) -> Self {
        Self { is_gate_open: true, ..self }
    }

    /// Whether the request of the failed Reserve may run without protection.
    #[cfg(feature = "tower")]
    pub(crate) fn is_gate_open(&self) -> bool {
        self.is_gate_open
    }

    /// The same error, for a call of which another part may have had an effect.
    pub(super) fn into_indefinite(self) -> Self {
        Self { certainty: Certainty::Indefinite, ..self }
    }

    /// Only the layer names a caller, so this is no variant of [`Outcome`](super::Outcome) that every program has to match.
    pub(super) fn other_caller(advice: &str) -> Self {
        let message = format!("the key belongs to another caller: {advice}");
        SendError::permanent(codes::OTHER_CALLER, Certainty::Definite, message).into_error(Certainty::Definite)
    }

    /// The error of a request with more headers and cookies than a node takes.
    #[cfg(feature = "tower")]
    pub(crate) fn not_comparable() -> Self {
        let message = "the request has too many headers and cookies".to_owned();
        SendError::permanent(codes::NOT_COMPARABLE, Certainty::Definite, message).into_error(Certainty::Definite)
    }

    /// The error of a grant that can no longer be started.
    pub(crate) fn grant_late() -> Self {
        let message = "the grant arrived after its start deadline and was dropped: retry with the same key";
        let late = SendError::connection_error(codes::GRANT_LATE, Certainty::Indefinite, message.to_owned());
        late.into_error(Certainty::Indefinite)
    }

    /// The error of a call that cannot be encoded, with the code that a node has for invalid fields.
    #[cfg(feature = "saga")]
    pub(crate) fn invalid_input(message: String) -> Self {
        SendError::permanent("input-invalid", Certainty::Definite, message).into_error(Certainty::Definite)
    }
}

/// Why one send failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SendError {
    pub(super) code: Cow<'static, str>,
    pub(super) message: String,
    pub(super) certainty: Certainty,
    /// `None` if a resend cannot succeed.
    pub(super) retry_after: Option<Duration>,
    /// The node that leads the partition, if the failure names it.
    pub(super) leader: Option<u64>,
    /// The node is unreachable or does not respond.
    pub(super) node_unresponsive: bool,
    /// The send timed out on a connection that received nothing meanwhile. The node may be answering on a newer one.
    pub(super) connection_silent: bool,
    /// The send timed out behind other calls of its session, which the node is still answering.
    pub(super) is_behind: bool,
    /// This client refused the call as `overloaded`, after its wait for a place.
    pub(super) got_no_place: bool,
    /// A node has reported it, and not this client or a proxy.
    pub(super) is_from_node: bool,
    /// A node has refused a token that a proxy added to the session. The proxy may have a newer one for the next session.
    pub(super) has_ended_session: bool,
}

impl SendError {
    /// A failure of the connection, not of the call.
    pub(super) fn connection_error(code: &'static str, certainty: Certainty, message: String) -> Self {
        let code = Cow::Borrowed(code);
        Self {
            code,
            message,
            certainty,
            retry_after: Some(Duration::ZERO),
            leader: None,
            node_unresponsive: true,
            connection_silent: false,
            is_behind: false,
            got_no_place: false,
            is_from_node: false,
            has_ended_session: false,
        }
    }

    /// This client's queue is full. Nothing was sent, and the node is not suspected.
    pub(super) fn client_overloaded(message: String) -> Self {
        let retry_after = Some(Duration::from_millis(10));
        let failed = Self::connection_error(codes::CLIENT_OVERLOADED, Certainty::Definite, message);
        Self { retry_after, node_unresponsive: false, ..failed }
    }

    /// A failure that no resend can change, on any node.
    pub(super) fn permanent(code: &'static str, certainty: Certainty, message: String) -> Self {
        let code = Cow::Borrowed(code);
        Self {
            code,
            message,
            certainty,
            retry_after: None,
            leader: None,
            node_unresponsive: false,
            connection_silent: false,
            is_behind: false,
            got_no_place: false,
            is_from_node: false,
            has_ended_session: false,
        }
    }

    /// The response has an outcome that this version does not know.
    pub(super) fn unknown_outcome() -> Self {
        let message = "the response has an outcome that this client version does not know: update it".to_owned();
        Self::permanent(codes::ANSWER_UNKNOWN, Certainty::Indefinite, message)
    }

    /// Converts a failure that a node sent on a session.
    pub(super) fn from_failure(failure: v1::Failure) -> Self {
        let v1::Failure { code, message, definite, retry_after_ms, grpc_code: _, leader } = failure;
        Self {
            code: Cow::Owned(code),
            message,
            certainty: if definite { Certainty::Definite } else { Certainty::Indefinite },
            retry_after: (retry_after_ms > 0).then(|| Duration::from_millis(u64::from(retry_after_ms))),
            leader: (leader != 0).then_some(leader),
            node_unresponsive: false,
            connection_silent: false,
            is_behind: false,
            got_no_place: false,
            is_from_node: true,
            has_ended_session: false,
        }
    }

    /// Converts the status of a unary call, or of opening a session. It is indefinite unless the node's error details
    /// say otherwise.
    pub(super) fn from_status(status: &Status) -> Self {
        let details = status.get_error_details();
        let Some(info) = details.error_info().filter(|info| info.domain == DOMAIN) else {
            return Self::from_foreign_status(status);
        };
        let definite = info.metadata.get("definite").is_some_and(|definite| definite == "true");
        let retry_after = details.retry_info().and_then(|info| info.retry_delay);
        Self {
            code: Cow::Owned(info.reason.clone()),
            message: status.message().to_owned(),
            certainty: if definite { Certainty::Definite } else { Certainty::Indefinite },
            retry_after,
            leader: info.metadata.get("leader").and_then(|leader| leader.parse().ok()).filter(|leader| *leader != 0),
            node_unresponsive: false,
            connection_silent: false,
            is_behind: false,
            got_no_place: false,
            is_from_node: true,
            has_ended_session: false,
        }
    }

    fn from_foreign_status(status: &Status) -> Self {
        let message = format!("{:?}: {}", status.code(), status.message());
        match status.code() {
            Code::InvalidArgument | Code::Unimplemented | Code::PermissionDenied | Code::Unauthenticated => {
                Self::permanent(codes::STATUS_FOREIGN, Certainty::Definite, message)
            }
            Code::DeadlineExceeded => Self::connection_error(codes::DEADLINE, Certainty::Indefinite, message),
            Code::Cancelled | Code::Unknown | Code::Internal | Code::Unavailable => {
                Self::connection_error(codes::CONNECTION_LOST, Certainty::Indefinite, message)
            }
            Code::Ok
            | Code::NotFound
            | Code::AlreadyExists
            | Code::ResourceExhausted
            | Code::FailedPrecondition
            | Code::Aborted
            | Code::OutOfRange
            | Code::DataLoss => Self::connection_error(codes::STATUS_FOREIGN, Certainty::Indefinite, message),
        }
    }

    /// The same failure, with the load of its node as the cause. Its certainty stays.
    pub(super) fn into_overload(self) -> Self {
        let message = format!("the node is behind, and answers other calls ({})", self.message);
        Self { retry_after: Some(OVERLOAD_PAUSE), ..Self::permanent(codes::OVERLOADED, self.certainty, message) }
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.code == codes::OVERLOADED
    }

    /// Whether a node has said that it cannot serve the call now, for another reason than load.
    pub(super) fn is_unavailable(&self) -> bool {
        self.is_from_node && self.certainty == Certainty::Definite && self.code == "store-unavailable"
    }

    /// Turns the failure of the last send into the error of the call. `earlier` is `Definite` if every send before it
    /// is known to have changed nothing.
    pub(super) fn into_error(self, earlier: Certainty) -> Error {
        let certainty = match (earlier, self.certainty) {
            (Certainty::Definite, Certainty::Definite) => Certainty::Definite,
            (Certainty::Indefinite, _) | (_, Certainty::Indefinite) => Certainty::Indefinite,
        };
        // An earlier send without a response makes the call indefinite, but does not turn its refusal into an outage.
        let is_final = self.retry_after.is_none() && self.certainty == Certainty::Definite;
        let is_refused = (is_final && self.code != codes::UNREACHABLE) || self.code == codes::ANSWER_UNKNOWN;
        let is_overloaded = self.is_overloaded();
        // A later call may reach the store. It is still no outage: a wrong address would then fail open for ever.
        let foreign_pause = (self.code == codes::STATUS_FOREIGN).then_some(FOREIGN_PAUSE);
        Error {
            code: self.code,
            message: self.message,
            certainty,
            retry_after: self.retry_after.or(foreign_pause),
            may_be_outage: !is_refused && !is_overloaded,
            failing_since: None,
            is_gate_open: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic_types::ErrorDetails;

    use super::*;

    fn failed(certainty: Certainty) -> SendError {
        SendError::connection_error(codes::CONNECTION_LOST, certainty, "gone".to_owned())
    }

    #[test]
    fn an_indefinite_send_makes_the_call_indefinite() {
        use Certainty::{Definite, Indefinite};
        for (earlier, last, expected) in [
            (Definite, Definite, Definite),
            (Definite, Indefinite, Indefinite),
            (Indefinite, Definite, Indefinite),
            (Indefinite, Indefinite, Indefinite),
        ] {
            assert_eq!(failed(last).into_error(earlier).certainty(), expected, "{earlier:?} then {last:?}");
        }
    }

    #[test]
    fn only_error_details_of_a_node_are_trusted() {
        let mut details = ErrorDetails::with_error_info(
            "store-unavailable",
            "holdfast",
            HashMap::from([("definite".to_owned(), "true".to_owned()), ("leader".to_owned(), "3".to_owned())]),
        );
        details.set_retry_info(Some(Duration::from_millis(250)));
        let status = Status::with_error_details(Code::Unavailable, "no leader", details);
        let failed = SendError::from_status(&status);
        assert_eq!((failed.certainty, failed.leader, failed.node_unresponsive), (Certainty::Definite, Some(3), false));
        assert_eq!(failed.retry_after, Some(Duration::from_millis(250)));
        assert_eq!(failed.code, "store-unavailable");

        let foreign = ErrorDetails::with_error_info(
            "UPSTREAM",
            "proxy.example",
            HashMap::from([("definite".to_owned(), "true".to_owned())]),
        );
        let status = Status::with_error_details(Code::Unavailable, "gone", foreign);
        assert_eq!(SendError::from_status(&status).certainty, Certainty::Indefinite, "a proxy cannot know the outcome");
        assert_eq!(SendError::from_status(&Status::unknown("h2 protocol error")).certainty, Certainty::Indefinite);
    }

    #[test]
    fn invalid_input_is_not_resent() {
        let details = ErrorDetails::with_error_info(
            "key-invalid",
            "holdfast",
            HashMap::from([("definite".to_owned(), "true".to_owned())]),
        );
        let failed = SendError::from_status(&Status::with_error_details(Code::InvalidArgument, "no", details));
        assert_eq!((failed.retry_after, failed.node_unresponsive), (None, false));
        let failure = v1::Failure { code: "key-invalid".to_owned(), definite: true, ..v1::Failure::default() };
        assert_eq!(SendError::from_failure(failure).retry_after, None);
    }
}
