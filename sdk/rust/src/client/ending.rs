//! `End`: reports how the attempt of a grant has ended, and returns what the store has decided.

use std::time::Duration;

use super::error::Error;
use super::grant::{unknown_outcome, warn_of_too_large_response};
use super::lease_keepalive::warn_of_held_key;
use super::tenant_move::in_both;
use super::types::{KeyState, millis};
use super::{Grant, UpdateOutcome, withdrawals};
use crate::proto::v1;
use crate::proto::v1::end_response::Outcome;
use crate::proto::v1::session_answer::Answer;
use crate::proto::v1::session_call::Call;

impl Grant {
    /// If the key is left to lapse, its lease stays as it is, or is extended to `grace`.
    pub(crate) async fn end(&self, facts: &v1::EndRequest, grace: Duration) -> Result<Outcome, Error> {
        let lease = self.remaining().max(grace);
        let outcome = match &self.second {
            None => self.end_here(facts, lease).await?,
            Some(second) => {
                match Box::pin(in_both(self.end_here(facts, lease), second.end_here(facts, lease))).await? {
                    (_, new @ (Outcome::Late(_) | Outcome::StaleToken(_) | Outcome::Held(_))) => new,
                    (old, _) => old,
                }
            }
        };
        if let Outcome::Held(v1::Unsettled { cause }) = &outcome
            && !cause.is_empty()
        {
            warn_of_held_key(self, cause);
        }
        if matches!(&outcome, Outcome::Stored(stored) if stored.unavailable != facts.unavailable) {
            warn_of_too_large_response();
        }
        Ok(outcome)
    }

    async fn end_here(&self, facts: &v1::EndRequest, lease: Duration) -> Result<Outcome, Error> {
        let is_success = facts.response.as_ref().is_some_and(|response| (200..300).contains(&response.status));
        let is_call =
            |header: &v1::Header| header.name == "content-type" && header.value.starts_with(b"application/grpc");
        let needs_sender = !is_success || facts.response.iter().flat_map(|response| &response.headers).any(is_call);
        let call = Call::End(Box::new(v1::EndRequest {
            tenant: self.id.tenant.clone(),
            key: self.id.key.clone(),
            token: self.id.token.clone(),
            lease_ms: Some(millis(lease)),
            sender: self.sender.as_ref().filter(|_| needs_sender).cloned(),
            ..facts.clone()
        }));
        let answer = self.client.call_borrowed(&call, self.call_options()).await?.response;
        let Answer::End(v1::EndResponse { outcome: Some(outcome), epoch }) = answer else {
            return Err(unknown_outcome());
        };
        let release = match &outcome {
            Outcome::Stored(stored) => {
                self.keep_for_failover(&call, epoch, stored.expires_at_unix_ms);
                None
            }
            Outcome::Released(_) => Some(UpdateOutcome::Done),
            Outcome::StaleToken(stale) => Some(UpdateOutcome::Stale(KeyState::from_message(stale.state))),
            Outcome::Held(_) | Outcome::Lapses(_) | Outcome::Late(_) => None,
        };
        if let Some(lost) = self.id.lost.as_ref().filter(|_| release.is_some_and(withdrawals::follows_release)) {
            self.client.0.withdrawals.add(lost.clone());
        }
        Ok(outcome)
    }
}
