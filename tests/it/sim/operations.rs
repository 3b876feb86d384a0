//! The calls of a service, converted to the messages of the API, and their results, converted for the history.

use std::time::Duration;

use anyhow::anyhow;
use holdfast_client::proto::v1 as api;

use crate::call_error::CallError;
use crate::client::Client;
use crate::clock;
use crate::history::{Call, Envelope, Nonce, OperationOutcome, Recorded, Request, Token};
use crate::key_calls::{self, ReserveCall};
use crate::payload;

/// Size of a response's body in bytes.
const BODY_BYTES: usize = 200;

/// A key with its tenant.
#[derive(Clone, Debug, Default)]
pub(super) struct TenantKey {
    pub(super) tenant: &'static str,
    pub(super) text: String,
    /// Its Reserves have no option. Otherwise they say `repeatable`.
    pub(super) is_plain: bool,
}

impl TenantKey {
    /// The request that reserves the key.
    pub(super) fn reserve_request(&self, nonce: u64, lease_ms: u32) -> api::ReserveRequest {
        let request = ReserveCall::new(&self.text, nonce).lease_ms(lease_ms).message();
        api::ReserveRequest { tenant: self.tenant.to_owned(), repeatable: !self.is_plain, ..request }
    }
}

/// A grant, as a service holds it.
#[derive(Clone, Debug)]
pub(super) struct ReceivedGrant {
    pub(super) token: Token,
    text: String,
    /// The effect must not start after this time.
    pub(super) start_by: Duration,
    /// An earlier grant may have executed.
    pub(super) is_flagged: bool,
}

/// A call about a key.
#[derive(Clone, Debug)]
pub(super) enum Operation<'a> {
    Reserve(Nonce),
    Claim(Nonce),
    Release(&'a ReceivedGrant),
    Extend(&'a ReceivedGrant),
    /// With the number of the effect, which determines the response.
    Complete(&'a ReceivedGrant, u64),
}

/// The result of a call.
#[derive(Clone, Debug)]
pub(super) struct OperationResult {
    pub(super) answer: OperationOutcome,
    pub(super) permit: Option<ReceivedGrant>,
    /// The call was refused because a lost region may have granted the key.
    pub(super) is_in_doubt: bool,
    /// The epoch in which the store decided, if the response has it.
    pub(super) epoch: Option<api::Epoch>,
}

impl From<OperationOutcome> for OperationResult {
    fn from(answer: OperationOutcome) -> Self {
        Self { answer, permit: None, is_in_doubt: false, epoch: None }
    }
}

/// The digest of an effect's response.
pub(super) fn response(effect: u64) -> Envelope {
    payload::digest(&payload::envelope(effect, BODY_BYTES))
}

impl Operation<'_> {
    /// The call in the form of the history.
    pub(super) fn call(&self, lease_ms: u32) -> Call {
        match *self {
            Self::Reserve(nonce) => Call::Reserve { nonce, request: Request(0), lease_ms },
            Self::Claim(nonce) => Call::Claim { nonce, lease_ms },
            Self::Release(permit) => Call::Release { token: permit.token },
            Self::Extend(permit) => Call::Extend { token: permit.token, lease_ms },
            Self::Complete(permit, effect) => Call::Complete { token: permit.token, envelope: response(effect) },
        }
    }
}

/// Makes the call to a node.
pub(super) async fn exchange(
    client: &Client,
    of: &TenantKey,
    lease_ms: u32,
    op: &Operation<'_>,
) -> Result<OperationResult, CallError> {
    let (sent, tenant, key) = (clock::now(), of.tenant.to_owned(), of.text.clone());
    match *op {
        Operation::Reserve(nonce) => {
            let answer = client.reserve(of.reserve_request(nonce.0, lease_ms)).await?;
            let result = reserved(answer.outcome, sent)?;
            Ok(OperationResult { epoch: answer.epoch, ..result })
        }
        Operation::Claim(nonce) => {
            let worker = "recovery".to_owned();
            let (nonce, lease_ms) = (nonce.0.to_be_bytes().to_vec().into(), Some(lease_ms));
            let answer = client
                .claim(api::ClaimRequest { tenant, key, worker, nonce, lease_ms, include_released: false })
                .await?;
            let result = match answer.outcome {
                Some(api::claim_response::Outcome::Claimed(claimed)) => {
                    granted(claimed.grant.unwrap_or_default(), sent)
                }
                Some(api::claim_response::Outcome::NotClaimable(_)) => OperationOutcome::NotClaimable.into(),
                other => return Err(CallError::unreadable(&anyhow!("{other:?}"))),
            };
            Ok(OperationResult { epoch: answer.epoch, ..result })
        }
        Operation::Release(permit) => {
            let answer = client
                .release(api::ReleaseRequest { tenant, key, token: permit.text.clone(), ..Default::default() })
                .await?;
            let is_done = matches!(answer.outcome, Some(api::release_response::Outcome::Released(_)));
            Ok(if is_done { OperationOutcome::Released } else { OperationOutcome::StaleToken }.into())
        }
        Operation::Extend(permit) => {
            let answer = client
                .extend(api::ExtendRequest { tenant, key, token: permit.text.clone(), lease_ms, ..Default::default() })
                .await?;
            let is_done = matches!(answer.outcome, Some(api::extend_response::Outcome::Extended(_)));
            Ok(if is_done { OperationOutcome::Extended } else { OperationOutcome::StaleToken }.into())
        }
        Operation::Complete(permit, effect) => {
            let token = permit.text.clone();
            let envelope = Some(payload::envelope(effect, BODY_BYTES));
            let request = api::CompleteRequest { tenant, key, token, envelope, retention_ms: None };
            let answer = client.complete(request).await?;
            let recorded = answer.outcome.map(|api::complete_response::Outcome::Completed(done)| done.recorded());
            let recorded = match recorded {
                Some(api::Recorded::Answer) => Recorded::Answer,
                Some(api::Recorded::Repeated) => Recorded::Repeated,
                Some(api::Recorded::Late) => Recorded::Late,
                Some(api::Recorded::Unspecified) | None => return Err(CallError::unreadable(&anyhow!("no outcome"))),
            };
            Ok(OperationResult { epoch: answer.epoch, ..OperationOutcome::Completed(recorded).into() })
        }
    }
}

fn reserved(outcome: Option<api::reserve_response::Outcome>, sent: Duration) -> Result<OperationResult, CallError> {
    use api::reserve_response::Outcome;
    Ok(match outcome {
        Some(Outcome::Granted(grant)) => granted(grant, sent),
        Some(Outcome::Replay(replay)) => {
            OperationOutcome::Replay(payload::digest(&replay.envelope.unwrap_or_default())).into()
        }
        Some(Outcome::InProgress(_)) => OperationOutcome::InProgress.into(),
        Some(Outcome::OutcomeUnknown(_)) => OperationOutcome::OutcomeUnknown.into(),
        Some(Outcome::InDoubt(_)) => OperationResult { is_in_doubt: true, ..OperationOutcome::Refused.into() },
        // The region does not know the key's epoch yet. Another one does.
        Some(Outcome::Superseded(_)) => OperationOutcome::Refused.into(),
        other => return Err(CallError::unreadable(&anyhow!("{other:?}"))),
    })
}

fn granted(grant: api::Granted, sent: Duration) -> OperationResult {
    let (epoch, sequence) = key_calls::fencing(&grant);
    let (token, is_flagged) = (Token { epoch, sequence }, grant.possible_duplicate);
    let start_by = sent + Duration::from_millis(u64::from(grant.start_within_ms));
    let permit = Some(ReceivedGrant { token, text: grant.token, start_by, is_flagged });
    let answer = OperationOutcome::Granted { token, repeated: grant.repeated, flagged: is_flagged, checkpoint: None };
    OperationResult { permit, ..answer.into() }
}
