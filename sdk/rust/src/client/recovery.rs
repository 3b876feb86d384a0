//! The calls with which a worker finishes a key whose attempt has died. `key_queries` finds such keys.

use super::call::{CallOptions, CallResponse};
use super::error::{Certainty, Error, SendError};
use super::grant::{Grant, GrantId};
use super::types::{Claim, ClaimOutcome, Claimed, FencingToken, KeyState, UpdateOutcome, from_millis};
use super::{Client, OnDrop};
use crate::proto::v1;
use crate::proto::v1::session_answer::Answer;
use crate::proto::v1::session_call::Call;

impl Client {
    /// Claims a key that has lapsed, or whose outcome is unknown.
    ///
    /// # Errors
    /// If there is no outcome. A retry is always safe.
    pub async fn claim(&self, claim: Claim) -> Result<ClaimOutcome, Error> {
        match self.0.settings.on_drop {
            OnDrop::Lapse => self.claim_now(claim).await,
            OnDrop::ReleaseUnstarted => {
                let client = self.clone();
                self.run_to_completion(async move { client.claim_now(claim).await }).await
            }
        }
    }

    async fn claim_now(&self, claim: Claim) -> Result<ClaimOutcome, Error> {
        let Claim { mut request } = claim;
        request.nonce = self.nonce().to_vec().into();
        let (tenant, key) = (request.tenant.clone(), request.key.clone());
        let partition = self.partition(&tenant, &key);
        let CallResponse { response: answer, sent, .. } =
            self.call(Call::Claim(request), CallOptions::on(partition)).await?;
        use v1::claim_response::Outcome as Wire;
        let unknown = || SendError::unknown_outcome().into_error(Certainty::Definite);
        let Answer::Claim(v1::ClaimResponse { outcome: Some(outcome), .. }) = answer else {
            return Err(unknown());
        };
        Ok(match outcome {
            Wire::Claimed(claimed) => {
                let granted = claimed.grant.ok_or_else(unknown)?;
                let token = granted.token.clone();
                ClaimOutcome::Claimed(Box::new(Claimed {
                    grant: self.grant(GrantId { tenant, key, token, partition, lost: None }, granted, sent)?,
                    endpoint: claimed.endpoint,
                    fingerprint: claimed.fingerprint,
                }))
            }
            Wire::NotClaimable(not) => ClaimOutcome::NotClaimable(KeyState::from_message(not.state)),
            Wire::Limited(limited) => {
                ClaimOutcome::Limited { limit: limited.limit, retry_after: from_millis(limited.retry_after_ms) }
            }
        })
    }

    /// Releases a claim, and records that no attempt up to it was executed or will be: the next retry runs, without a
    /// flag. [`Grant::release`] alone covers only the claim, so it leaves a held key held. Needs the role `operator`.
    ///
    /// Returns [`UpdateOutcome::Stale`], and records nothing, if the key has a later grant or is resolved already.
    ///
    /// # Errors
    /// If the store did not confirm. The key may still be held, for the next claim.
    pub async fn resolve_not_executed(&self, claim: &Grant, actor: &str, reason: &str) -> Result<UpdateOutcome, Error> {
        if let stale @ UpdateOutcome::Stale(_) = claim.release().await? {
            return Ok(stale);
        }
        let FencingToken { epoch, sequence } = claim.fencing();
        let request = v1::ResolveRequest {
            tenant: claim.tenant().to_owned(),
            key: claim.key().to_owned(),
            fencing: Some(v1::FencingToken { epoch, sequence }),
            verdict: Some(v1::resolve_request::Verdict::NotExecuted(v1::NotExecuted {})),
            actor: actor.to_owned(),
            reason: reason.to_owned(),
            corrects: None,
        };
        let options = CallOptions::on(self.partition(claim.tenant(), claim.key()));
        let answer = self.call(Call::Resolve(request), options).await?.response;
        let Answer::Resolve(v1::ResolveResponse { outcome: Some(outcome), .. }) = answer else {
            return Err(SendError::unknown_outcome().into_error(Certainty::Indefinite));
        };
        Ok(match outcome {
            v1::resolve_response::Outcome::Resolved(_) => UpdateOutcome::Done,
            v1::resolve_response::Outcome::StaleToken(stale) => {
                UpdateOutcome::Stale(KeyState::from_message(stale.state))
            }
        })
    }
}
