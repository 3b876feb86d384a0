//! Invokes one operation of the workload over either API, and converts the response for the history.

use holdfast_client::proto::v1 as api;

use crate::call_error::CallError;
use crate::client::Client;
use crate::history::{Call, Checkpoint, OperationOutcome, Recorded, Token};
use crate::payload;

/// The tenant of the workload's keys.
pub const TENANT: &str = "workload";

/// A grant as its worker holds it: the fencing token, and the text that names it in calls.
#[derive(Clone, Debug)]
pub struct Grant {
    pub token: Token,
    pub text: String,
}

/// An operation with the other fields of its request.
#[derive(Clone, Debug)]
pub struct OperationRequest<'a> {
    pub key: String,
    pub call: Call,
    /// The text of the grant's token; empty without a grant.
    pub token: String,
    pub envelope: Option<&'a api::Envelope>,
    /// The log position that the response may not be older than.
    pub seen: Option<u64>,
    /// Lets a lapsed key be granted again, unless the cluster's severity insists on holding it.
    pub repeatable: bool,
}

/// The result of an operation.
#[derive(Clone, Debug)]
pub struct OperationResult {
    pub answer: OperationOutcome,
    pub grant: Option<Grant>,
    /// It was refused because a region that failed may have granted the key.
    pub is_in_doubt: bool,
    /// The epoch and log position at which the node responded, if the response has them.
    pub epoch: Option<api::Epoch>,
}

impl From<OperationOutcome> for OperationResult {
    fn from(answer: OperationOutcome) -> Self {
        Self { answer, grant: None, is_in_doubt: false, epoch: None }
    }
}

impl OperationResult {
    fn with_epoch(self, epoch: Option<api::Epoch>) -> Self {
        Self { epoch, ..self }
    }
}

/// Invokes one operation.
pub async fn invoke(client: &Client, sent: OperationRequest<'_>) -> Result<OperationResult, CallError> {
    let tenant = TENANT.to_owned();
    let OperationRequest { key, call, token, envelope, seen, repeatable } = sent;
    match call {
        Call::Reserve { nonce, request, lease_ms } => client
            .reserve(api::ReserveRequest {
                tenant,
                key,
                endpoint: payload::ENDPOINT.to_owned(),
                fingerprint: Some(payload::fingerprint(request)),
                nonce: nonce.0.to_be_bytes().to_vec().into(),
                client_version: "it/1".to_owned(),
                lease_ms: Some(lease_ms),
                wait_ms: None,
                seen,
                repeatable,
                ..Default::default()
            })
            .await
            .and_then(reserved),
        Call::Complete { .. } => client
            .complete(api::CompleteRequest { tenant, key, token, envelope: envelope.cloned(), retention_ms: None })
            .await
            .and_then(|answer| completed(&answer)),
        Call::Release { .. } => {
            use api::release_response::Outcome;
            let answer = client.release(api::ReleaseRequest { tenant, key, token, ..Default::default() }).await?;
            let outcome = match &answer.outcome {
                Some(Outcome::Released(_)) => OperationOutcome::Released,
                Some(Outcome::StaleToken(_)) => OperationOutcome::StaleToken,
                None => return Err(unexpected_outcome(&answer)),
            };
            Ok(OperationResult::from(outcome).with_epoch(answer.epoch))
        }
        Call::Extend { lease_ms, .. } => {
            use api::extend_response::Outcome;
            let answer =
                client.extend(api::ExtendRequest { tenant, key, token, lease_ms, ..Default::default() }).await?;
            let outcome = match &answer.outcome {
                Some(Outcome::Extended(_)) => OperationOutcome::Extended,
                Some(Outcome::StaleToken(_)) => OperationOutcome::StaleToken,
                None => return Err(unexpected_outcome(&answer)),
            };
            Ok(OperationResult::from(outcome).with_epoch(answer.epoch))
        }
        Call::Checkpoint { checkpoint, .. } => {
            use api::checkpoint_response::Outcome;
            let data = checkpoint.0.to_be_bytes().to_vec().into();
            let checkpoint = Some(api::CheckpointData { name: "step".to_owned(), data });
            let answer = client.checkpoint(api::CheckpointRequest { tenant, key, token, checkpoint }).await?;
            let outcome = match &answer.outcome {
                Some(Outcome::Checkpointed(_)) => OperationOutcome::Checkpointed,
                Some(Outcome::StaleToken(_)) => OperationOutcome::StaleToken,
                None => return Err(unexpected_outcome(&answer)),
            };
            Ok(OperationResult::from(outcome).with_epoch(answer.epoch))
        }
        Call::Claim { nonce, lease_ms } => client
            .claim(api::ClaimRequest {
                include_released: false,
                tenant,
                key,
                worker: "recovery".to_owned(),
                nonce: nonce.0.to_be_bytes().to_vec().into(),
                lease_ms: Some(lease_ms),
            })
            .await
            .and_then(claimed),
    }
}

/// The failure for an outcome that the API defines, but that cannot occur in this workload.
fn unexpected_outcome(answer: &impl std::fmt::Debug) -> CallError {
    CallError::unreadable(&anyhow::anyhow!("{answer:?}"))
}

fn reserved(answer: api::ReserveResponse) -> Result<OperationResult, CallError> {
    use api::reserve_response::Outcome;
    let epoch = answer.epoch.clone();
    let answered = match answer.outcome {
        Some(Outcome::Granted(grant)) => granted(grant)?,
        Some(Outcome::Replay(replay)) => {
            OperationOutcome::Replay(payload::digest(&replay.envelope.unwrap_or_default())).into()
        }
        Some(Outcome::Mismatch(_)) => OperationOutcome::Mismatch.into(),
        Some(Outcome::InProgress(_)) => OperationOutcome::InProgress.into(),
        Some(Outcome::OutcomeUnknown(_)) => OperationOutcome::OutcomeUnknown.into(),
        Some(Outcome::Limited(_)) => OperationOutcome::Refused.into(),
        Some(Outcome::InDoubt(_)) => OperationResult { is_in_doubt: true, ..OperationOutcome::Refused.into() },
        Some(Outcome::Superseded(_) | Outcome::Expired(_) | Outcome::OtherCaller(_)) | None => {
            return Err(unexpected_outcome(&answer));
        }
    };
    Ok(answered.with_epoch(epoch))
}

fn granted(grant: api::Granted) -> Result<OperationResult, CallError> {
    let Some(fencing) = grant.fencing else { return Err(unexpected_outcome(&grant)) };
    let token = Token { epoch: fencing.epoch, sequence: fencing.sequence };
    let checkpoint = grant.checkpoint.map(|checkpoint| {
        let number = <[u8; 8]>::try_from(checkpoint.data.as_ref()).map(u64::from_be_bytes);
        Checkpoint(number.unwrap_or_default())
    });
    let answer =
        OperationOutcome::Granted { token, repeated: grant.repeated, flagged: grant.possible_duplicate, checkpoint };
    Ok(OperationResult { grant: Some(Grant { token, text: grant.token }), ..answer.into() })
}

fn claimed(answer: api::ClaimResponse) -> Result<OperationResult, CallError> {
    use api::claim_response::Outcome;
    let epoch = answer.epoch.clone();
    let answered = match answer.outcome {
        Some(Outcome::Claimed(claimed)) => granted(claimed.grant.unwrap_or_default())?,
        Some(Outcome::NotClaimable(_)) => OperationOutcome::NotClaimable.into(),
        Some(Outcome::Limited(_)) => OperationOutcome::Refused.into(),
        None => return Err(unexpected_outcome(&answer)),
    };
    Ok(answered.with_epoch(epoch))
}

fn completed(answer: &api::CompleteResponse) -> Result<OperationResult, CallError> {
    let Some(api::complete_response::Outcome::Completed(completed)) = &answer.outcome else {
        return Err(unexpected_outcome(answer));
    };
    let recorded = match completed.recorded() {
        api::Recorded::Answer => Recorded::Answer,
        api::Recorded::Repeated => Recorded::Repeated,
        api::Recorded::Late => Recorded::Late,
        api::Recorded::Unspecified => return Err(unexpected_outcome(answer)),
    };
    Ok(OperationResult::from(OperationOutcome::Completed(recorded)).with_epoch(answer.epoch.clone()))
}
