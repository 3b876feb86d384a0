//! Sagas outside a request: jobs with a key, and the recovery of sagas that no caller retries. Both keep the lease
//! alive, and complete or release the key, as the layer does for a request.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, StatusCode};
use serde::Serialize;
use serde_json::value::RawValue;

use super::{Saga, SagaResponse, attempt, encode_input};
use crate::client::clock::Moment;
use crate::client::lease_keepalive::with_keepalive;
use crate::client::{
    Claim, ClaimOutcome, Client, Completed, Envelope, Error, Grant, KeyPage, KeyState, ListKeys, Outcome, Recorded,
    Reserve, codes,
};
use crate::http::{Disposition, Unavailable, encode_outcome};

/// How long a completion is repeated while the store is overloaded.
const OVERLOAD_LIMIT: Duration = Duration::from_secs(300);
/// Minimum pause between two such completions. Each also resends within the client.
const OVERLOAD_PAUSE: Duration = Duration::from_secs(1);

/// The outcome of a job.
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "a job that is not finished has to be retried"]
pub enum SagaOutcome {
    /// This call ran an attempt. Its response is stored, unless the saga is suspended.
    Ran(SagaResponse),
    /// The store did not grant the key, or another attempt was recorded first: a replay, or why there is none. Never
    /// [`Outcome::Granted`]. A replay may have [only a status](crate::client::Replay::envelope).
    NotGranted(Outcome),
}

/// What became of a key in a pass of [`Client::recover`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovered {
    /// The key.
    pub key: String,
    /// The name of its saga.
    pub saga: String,
    /// What became of it.
    pub result: Recovery,
}

/// The result of the recovery of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Recovery {
    /// An attempt ran. Its response is stored, unless the saga is suspended.
    Ran(SagaResponse),
    /// A retry or another worker was first, and the key is in this state.
    Taken(KeyState),
    /// The limit of this name refuses the claim.
    Limited(String),
    /// The key could not be claimed or completed. A later pass repeats it.
    StoreFailed(Error),
}

/// An attempt whose key is completed or released.
struct Finished {
    response: SagaResponse,
    /// Another attempt was recorded first.
    is_late: bool,
}

impl Client {
    /// Runs a saga as a job, for a queue or a schedule: reserves the key, runs an attempt, and stores its response or
    /// releases the key. Unless `reserve` has a fingerprint, the job is compared by its input, and its endpoint is
    /// `default` if none is set.
    ///
    /// If the future is dropped, the lease expires, and a retry or [`Client::recover`] continues the saga.
    ///
    /// # Errors
    /// If the key was not reserved, or the response not stored. Retry with the same key.
    pub async fn run_saga(
        &self,
        reserve: Reserve,
        saga: &Saga,
        input: &(impl Serialize + ?Sized),
    ) -> Result<SagaOutcome, Error> {
        let input = encode_input(input).map_err(Error::invalid_input)?;
        let reserve = reserve.or_job(input.get()).repeatable();
        let outcome = self.reserve(reserve.clone()).await?;
        let Outcome::Granted(grant) = outcome else { return Ok(SagaOutcome::NotGranted(outcome)) };
        let Finished { response, is_late } = run_and_finish(saga, grant, Ok(input)).await?;
        if is_late {
            let outcome = self.reserve(reserve.wait(Duration::ZERO)).await?;
            let Outcome::Granted(unused) = outcome else { return Ok(SagaOutcome::NotGranted(outcome)) };
            // The first response has expired in between.
            let _lapses = unused.release().await;
        }
        Ok(SagaOutcome::Ran(response))
    }

    /// Makes one pass over the unfinished keys of a tenant, and continues those of these sagas, one at a time: the
    /// suspended ones, and those whose process died. Call it periodically. It needs the role `worker`; the history of
    /// each key records the name `worker`.
    ///
    /// # Errors
    /// If the keys cannot be listed. The failure of one key is its result, and the pass continues.
    pub async fn recover(&self, tenant: &str, sagas: &[Saga], worker: &str) -> Result<Vec<Recovered>, Error> {
        let (mut results, mut list) = (Vec::new(), ListKeys::new(tenant).unfinished());
        loop {
            let KeyPage { keys, next } = self.list_keys(list.clone()).await?;
            for key in keys {
                let is_its_saga = |saga: &&Saga| Some(&saga.checkpoint_name) == key.checkpoint_name.as_ref();
                let Some(saga) = sagas.iter().find(is_its_saga) else { continue };
                let claim = Claim::new(tenant, key.key.as_str(), worker).include_released();
                let result = self.recover_one(claim, saga).await.unwrap_or_else(Recovery::StoreFailed);
                results.push(Recovered { key: key.key, saga: saga.name().to_owned(), result });
            }
            list = match next {
                Some(next) => list.after(next),
                None => return Ok(results),
            };
        }
    }

    async fn recover_one(&self, claim: Claim, saga: &Saga) -> Result<Recovery, Error> {
        Ok(match self.claim(claim).await? {
            ClaimOutcome::Claimed(claimed) => {
                let no_input = Err("the key has no checkpoint any more".to_owned());
                let Finished { response, is_late } = run_and_finish(saga, claimed.grant, no_input).await?;
                if is_late { Recovery::Taken(KeyState::Completed) } else { Recovery::Ran(response) }
            }
            ClaimOutcome::NotClaimable(state) => Recovery::Taken(state),
            ClaimOutcome::Limited { limit, .. } => Recovery::Limited(limit),
        })
    }
}

/// Runs an attempt under a new grant, and completes or releases the key.
async fn run_and_finish(saga: &Saga, grant: Grant, input: Result<Box<RawValue>, String>) -> Result<Finished, Error> {
    if grant.start().is_err() {
        let _lapses = grant.release().await;
        return Err(Error::grant_late());
    }
    let grant = Arc::new(grant);
    let work = async {
        let response = attempt::run(saga, Arc::clone(&grant), HeaderMap::new(), input).await;
        if response.disposition() == Disposition::Stored {
            let is_late = complete(&grant, &response.envelope).await? == Recorded::Late;
            return Ok(Finished { response, is_late });
        }
        // If the release fails, the lease expires, and the saga is recovered from there.
        let _lapses = grant.release().await;
        Ok(Finished { response, is_late: false })
    };
    with_keepalive(&grant, Moment::now().plus(saga.work_limit), work).await
}

/// Stores the response, or its outcome alone if the store rejects it: otherwise the saga would never end.
async fn complete(grant: &Grant, envelope: &Envelope) -> Result<Recorded, Error> {
    let completed = match complete_despite_overload(grant, envelope).await {
        Err(error) if matches!(error.code(), "envelope-too-large" | "envelope-invalid") => {
            let status = StatusCode::from_u16(envelope.status).ok().filter(|status| status.as_u16() < 600);
            let status = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            complete_despite_overload(grant, &encode_outcome(status, Unavailable::SizeExceeded, None)).await
        }
        completed => completed,
    };
    Ok(completed?.recorded)
}

async fn complete_despite_overload(grant: &Grant, envelope: &Envelope) -> Result<Completed, Error> {
    let until = Moment::now().plus(OVERLOAD_LIMIT);
    loop {
        match grant.complete(envelope.clone()).await {
            Err(error) if error.code() == codes::OVERLOADED && Moment::now() < until => {
                tokio::time::sleep(error.retry_after().unwrap_or_default().max(OVERLOAD_PAUSE)).await;
            }
            completed => return completed,
        }
    }
}
