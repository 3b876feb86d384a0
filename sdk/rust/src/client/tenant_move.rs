//! Calls on two clusters, while a tenant moves from one to the other. A request is executed only if both grant it, so
//! callers that ask either cluster alone find its record.

use std::time::Duration;

use futures_util::future::join;

use super::error::SendError;
use super::{Certainty, Client, Error, Outcome, Reserve, ReserveResponse, UpdateOutcome};
use crate::keys::{BOTH_CLUSTERS_NONCE, IdempotencyKey, KeyKind};
use crate::proto::v1::{self, KeyState};

/// The cluster to which a tenant moves.
#[derive(Clone, Debug)]
pub(super) struct MoveTo {
    pub(super) id: u32,
    pub(super) client: Client,
}

/// Reserves a key in the old cluster and, if that grants it, in the new one.
pub(super) async fn reserve(old: &Client, new: &MoveTo, reserve: Reserve) -> Result<ReserveResponse, Error> {
    let response = reserve_in(old, new.id, reserve.clone()).await?;
    let Outcome::Granted(first) = response.outcome else { return Ok(response) };
    // The first lease runs meanwhile, so this call does not wait for another attempt.
    let refused = match reserve_in_new(new, reserve.clone().wait(Duration::ZERO)).await {
        Ok(Outcome::Granted(second)) => {
            let grant = first.joined_with(second);
            if grant.remaining().is_zero() {
                let _lapses = grant.release().await;
                return Err(Error::grant_late());
            }
            return Ok(ReserveResponse { outcome: Outcome::Granted(grant), ..response });
        }
        refused => refused,
    };
    let _lapses = first.release().await;
    let mut outcome = refused?;
    if matches!(outcome, Outcome::InProgress { .. }) && !reserve.wait.is_zero() {
        let ended = reserve_in_new(new, reserve).await?;
        if let Outcome::Granted(alone) = ended {
            // The other attempt gave the key back. The retry of this one begins in the old cluster again.
            let _lapses = alone.release().await;
        } else {
            outcome = ended;
        }
    }
    // The key was granted once, so it must not be replaced as one that never was.
    Ok(ReserveResponse { outcome, epoch: response.epoch, earlier: Certainty::Indefinite })
}

async fn reserve_in_new(new: &MoveTo, reserve: Reserve) -> Result<Outcome, Error> {
    if IdempotencyKey::parse(&reserve.request.key).is_ok_and(|key| matches!(key.kind(), KeyKind::Tagged(_))) {
        let message =
            "a tagged key names a home and an epoch of one cluster: send untagged keys while the tenant moves";
        let refusal = SendError::permanent("key-invalid", Certainty::Definite, message.to_owned());
        return Err(refusal.into_error(Certainty::Definite));
    }
    Ok(reserve_in(&new.client, new.id, reserve).await?.outcome)
}

async fn reserve_in(cluster: &Client, id: u32, reserve: Reserve) -> Result<ReserveResponse, Error> {
    let prefix = [BOTH_CLUSTERS_NONCE, &id.to_be_bytes()].concat();
    // The other cluster may work, and its callers would repeat an unprotected execution without a flag.
    cluster.reserve_here(Reserve { fails_open: false, ..reserve }, &prefix).await
}

/// Returns the record of the cluster in which the key has come further; the old one's if there is no difference.
pub(super) async fn lookup(old: &Client, new: &MoveTo, tenant: &str, key: &str) -> Result<Option<v1::Record>, Error> {
    let (old, new) = join(old.lookup_here(tenant, key), new.client.lookup_here(tenant, key)).await;
    let weight = |record: &v1::Record| match record.state() {
        KeyState::Unspecified | KeyState::Absent | KeyState::Released => 0,
        KeyState::Held | KeyState::Lapsed | KeyState::OutcomeUnknown => 1,
        KeyState::Completed => 2,
    };
    let (old, new) = (old?, new?);
    Ok(new.into_iter().chain(old).max_by_key(weight))
}

/// Runs a call on each cluster to its end. If only one fails, its error is indefinite, since the other had its effect.
pub(super) async fn in_both<T, F: Future<Output = Result<T, Error>>>(old: F, new: F) -> Result<(T, T), Error> {
    match join(old, new).await {
        (Ok(old), Ok(new)) => Ok((old, new)),
        (Err(old), Err(new)) if new.certainty() == Certainty::Definite => Err(old),
        (Err(error), _) | (_, Err(error)) => Err(error.into_indefinite()),
    }
}

/// Like [`in_both`], for a call that needs a current grant. The grant is stale if it is so in either cluster.
pub(super) async fn update_in_both<F: Future<Output = Result<UpdateOutcome, Error>>>(
    old: F,
    new: F,
) -> Result<UpdateOutcome, Error> {
    Ok(match in_both(old, new).await? {
        (UpdateOutcome::Done, held) | (held @ UpdateOutcome::Stale(_), _) => held,
    })
}
