//! Finds the answers on a key that have a stored response, checkpoint data, a path or a delivery, and has them audited. For a service that
//! costs one branch, and no allocation.

use holdfast_client::proto::v1;
use holdfast_client::proto::v1::reserve_response::Outcome;
use holdfast_client::proto::v1::session_answer::Answer;
use holdfast_client::proto::v1::session_call::Call;

use super::access::{Caller, ReadKind};
use super::call_runner::RunningCall;
use super::error::ApiError;
use crate::router::Router;

/// The caller and the key of a call, if that caller's reads are audited.
pub(super) struct KeyRead(Option<(Caller, String)>);

/// An answer that may have stored data.
pub(super) trait StoredData: Sync {
    /// `None` if it has none.
    fn read_kind(&self) -> Option<ReadKind>;
}

impl KeyRead {
    /// The names need not be valid: a call with an invalid one has no answer.
    pub(super) fn new(caller: &Caller, tenant: &str, key: &str) -> Self {
        Self(caller.has_audited_reads().then(|| (caller.clone(), format!("key {tenant}/{key}"))))
    }

    /// The same for a call of a session.
    pub(super) fn in_session(caller: &Caller, call: &v1::SessionCall) -> Self {
        match &call.call {
            Some(Call::Reserve(request) | Call::Peek(request)) => Self::new(caller, &request.tenant, &request.key),
            Some(Call::Lookup(request)) => Self::new(caller, &request.tenant, &request.key),
            Some(Call::End(request)) => Self::new(caller, &request.tenant, &request.key),
            Some(Call::Claim(request)) => Self::new(caller, &request.tenant, &request.key),
            Some(
                Call::Complete(_)
                | Call::Release(_)
                | Call::Extend(_)
                | Call::Checkpoint(_)
                | Call::Keep(_)
                | Call::Withdraw(_)
                | Call::Resolve(_),
            )
            | None => Self(None),
        }
    }

    /// Audits the call if its answer has stored data. After an error the answer must not be sent.
    pub(super) async fn audit(self, router: &Router, answer: &impl StoredData) -> Result<(), ApiError> {
        let Some((caller, target)) = self.0 else { return Ok(()) };
        let Some(kind) = answer.read_kind() else { return Ok(()) };
        // Boxed, so that the futures of all other calls stay small.
        Box::pin(caller.audit_read(router, kind, &target)).await
    }

    /// Adds the audit to a call of a session.
    pub(super) fn audit_after<'a>(self, router: &'a Router, call: RunningCall<'a>) -> RunningCall<'a> {
        if self.0.is_none() {
            return call;
        }
        Box::pin(async move {
            let answer = call.await?;
            self.audit(router, &answer).await?;
            Ok(answer)
        })
    }
}

impl StoredData for v1::LookupResponse {
    fn read_kind(&self) -> Option<ReadKind> {
        let record = self.record.as_ref()?;
        let has_request = !record.path.is_empty() || !record.correlation_id.is_empty() || record.delivery.is_some();
        (record.envelope.is_some() || record.checkpoint.is_some() || has_request).then_some(ReadKind::Query)
    }
}

impl StoredData for v1::ReserveResponse {
    fn read_kind(&self) -> Option<ReadKind> {
        let has_data = match self.outcome.as_ref()? {
            Outcome::Replay(_) => true,
            Outcome::Granted(grant) => grant.checkpoint.is_some(),
            Outcome::OutcomeUnknown(unknown) => unknown.checkpoint.is_some(),
            Outcome::Mismatch(_)
            | Outcome::OtherCaller(_)
            | Outcome::InProgress(_)
            | Outcome::InDoubt(_)
            | Outcome::Superseded(_)
            | Outcome::Expired(_)
            | Outcome::Limited(_) => false,
        };
        has_data.then_some(ReadKind::Reservation)
    }
}

impl StoredData for v1::PeekResponse {
    fn read_kind(&self) -> Option<ReadKind> {
        matches!(self.outcome, Some(v1::peek_response::Outcome::Replay(_))).then_some(ReadKind::Reservation)
    }
}

impl StoredData for v1::EndResponse {
    fn read_kind(&self) -> Option<ReadKind> {
        matches!(self.outcome, Some(v1::end_response::Outcome::Late(v1::Late { first: Some(_) })))
            .then_some(ReadKind::Reservation)
    }
}

impl StoredData for v1::ClaimResponse {
    fn read_kind(&self) -> Option<ReadKind> {
        let Some(v1::claim_response::Outcome::Claimed(claimed)) = &self.outcome else { return None };
        claimed.grant.as_ref()?.checkpoint.is_some().then_some(ReadKind::Reservation)
    }
}

impl StoredData for Answer {
    fn read_kind(&self) -> Option<ReadKind> {
        match self {
            Self::Reserve(response) => response.read_kind(),
            Self::Lookup(response) => response.read_kind(),
            Self::Peek(response) => response.read_kind(),
            Self::End(response) => response.read_kind(),
            Self::Claim(response) => response.read_kind(),
            Self::Complete(_)
            | Self::Release(_)
            | Self::Extend(_)
            | Self::Checkpoint(_)
            | Self::Keep(_)
            | Self::Withdraw(_)
            | Self::Resolve(_)
            | Self::Failure(_) => None,
        }
    }
}
