//! Helpers for tests of keys: each makes one call, and returns the expected outcome or an error that names the actual
//! one.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use holdfast_client::proto::v1::reserve_response::Outcome;

use crate::call_error::CallError;
use crate::client::Client;
use crate::harness;
use crate::history::Request;
use crate::payload;

/// The tenant of these tests.
pub(crate) const TENANT: &str = "acme";
/// A lease that is longer than any test.
pub(crate) const LONG_MS: u32 = 60_000;
/// A lease that a test waits out. It has to outlast the commit of its grant, also on a slow disk.
pub(crate) const SHORT_MS: u32 = 1_000;
/// Timeout until a lapse or a sweep is visible.
pub(crate) const LAPSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout until nodes and regions agree after all of them are back.
pub(crate) const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// A Reserve request, with defaults for most fields.
#[derive(Clone, Debug)]
pub(crate) struct ReserveCall {
    key: String,
    nonce: u64,
    request: u32,
    lease_ms: u32,
    wait_ms: Option<u32>,
    endpoint: String,
    client_version: String,
    is_repeatable: bool,
}

impl ReserveCall {
    /// Creates a request for a key, with the nonce of attempt `nonce`.
    pub(crate) fn new(key: &str, nonce: u64) -> Self {
        let endpoint = payload::ENDPOINT.to_owned();
        let client_version = "it/1".to_owned();
        Self {
            key: key.to_owned(),
            nonce,
            request: 0,
            lease_ms: LONG_MS,
            wait_ms: None,
            endpoint,
            client_version,
            is_repeatable: true,
        }
    }

    pub(crate) fn lease_ms(self, lease_ms: u32) -> Self {
        Self { lease_ms, ..self }
    }

    /// Its work is not safe to repeat, so that a failure holds the key.
    pub(crate) fn once(self) -> Self {
        Self { is_repeatable: false, ..self }
    }

    pub(crate) fn wait_ms(self, wait_ms: u32) -> Self {
        Self { wait_ms: Some(wait_ms), ..self }
    }

    /// The same key for another request.
    pub(crate) fn another_request(self) -> Self {
        Self { request: 1, ..self }
    }

    pub(crate) fn endpoint(self, endpoint: &str) -> Self {
        Self { endpoint: endpoint.to_owned(), ..self }
    }

    pub(crate) fn client_version(self, version: &str) -> Self {
        Self { client_version: version.to_owned(), ..self }
    }

    pub(crate) fn message(&self) -> api::ReserveRequest {
        api::ReserveRequest {
            tenant: TENANT.to_owned(),
            key: self.key.clone(),
            endpoint: self.endpoint.clone(),
            fingerprint: Some(payload::fingerprint(Request(self.request))),
            nonce: self.nonce.to_be_bytes().to_vec().into(),
            client_version: self.client_version.clone(),
            lease_ms: Some(self.lease_ms),
            wait_ms: self.wait_ms,
            repeatable: self.is_repeatable,
            ..Default::default()
        }
    }

    /// Sends the request once, and returns any result.
    pub(crate) async fn send(&self, client: &Client) -> Result<Outcome, CallError> {
        let answer = client.reserve(self.message()).await?;
        answer.outcome.ok_or_else(|| CallError::unreadable(&anyhow::anyhow!("no outcome")))
    }

    /// Sends the request, and expects an outcome.
    pub(crate) async fn outcome(&self, client: &Client) -> anyhow::Result<Outcome> {
        match self.send(client).await {
            Ok(outcome) => Ok(outcome),
            Err(failure) => bail!("{} over {}: {failure:?}", self.key, client.name()),
        }
    }

    pub(crate) async fn granted(&self, client: &Client) -> anyhow::Result<api::Granted> {
        match self.outcome(client).await? {
            Outcome::Granted(grant) => Ok(grant),
            other => bail!("{} is not granted: {other:?}", self.key),
        }
    }

    pub(crate) async fn replayed(&self, client: &Client) -> anyhow::Result<api::Envelope> {
        match self.outcome(client).await? {
            Outcome::Replay(replay) => Ok(replay.envelope.unwrap_or_default()),
            other => bail!("{} is not replayed: {other:?}", self.key),
        }
    }

    pub(crate) async fn refused(&self, client: &Client) -> anyhow::Result<CallError> {
        match self.send(client).await {
            Err(failure) => Ok(failure),
            Ok(outcome) => bail!("{} is not refused: {outcome:?}", self.key),
        }
    }

    /// Repeats the request until `is` accepts the outcome.
    pub(crate) async fn until<T>(
        &self,
        client: &Client,
        what: &str,
        is: impl Fn(Outcome) -> Option<T>,
    ) -> anyhow::Result<T> {
        let what = format!("{} is {what}", self.key);
        harness::until(&what, LAPSE_TIMEOUT, async || Ok(is(self.outcome(client).await?))).await
    }
}

/// Repeats a request until `is` accepts the outcome, also if the first calls fail.
pub(crate) async fn until<T>(
    client: &Client,
    ask: ReserveCall,
    is: impl Fn(Outcome) -> Option<T>,
) -> anyhow::Result<T> {
    harness::until("an outcome", AGREEMENT_TIMEOUT, async || Ok(ask.send(client).await.ok().and_then(&is))).await
}

/// The fencing token of a grant, as a comparable tuple.
pub(crate) fn fencing(grant: &api::Granted) -> (u64, u64) {
    let fencing = grant.fencing.unwrap_or_default();
    (fencing.epoch, fencing.sequence)
}

pub(crate) async fn complete(
    client: &Client,
    key: &str,
    grant: &api::Granted,
    envelope: &api::Envelope,
) -> anyhow::Result<api::Recorded> {
    Ok(completed(client, key, grant, envelope).await?.recorded())
}

/// Completes a key, and returns when its answer expires.
pub(crate) async fn complete_at(
    client: &Client,
    key: &str,
    grant: &api::Granted,
    envelope: &api::Envelope,
) -> anyhow::Result<u64> {
    Ok(completed(client, key, grant, envelope).await?.expires_at_unix_ms)
}

async fn completed(
    client: &Client,
    key: &str,
    grant: &api::Granted,
    envelope: &api::Envelope,
) -> anyhow::Result<api::Completed> {
    let request = api::CompleteRequest {
        tenant: TENANT.to_owned(),
        key: key.to_owned(),
        token: grant.token.clone(),
        envelope: Some(envelope.clone()),
        retention_ms: None,
    };
    match client.complete(request).await {
        Ok(api::CompleteResponse { outcome: Some(api::complete_response::Outcome::Completed(completed)), .. }) => {
            Ok(completed)
        }
        other => bail!("{key} is not completed: {other:?}"),
    }
}

/// `Ok`, or the state of the key for a stale token.
pub(crate) type GrantCallResult = Result<Result<(), api::KeyState>, CallError>;

pub(crate) async fn release(client: &Client, key: &str, token: &str) -> GrantCallResult {
    use api::release_response::Outcome;
    let request = api::ReleaseRequest {
        tenant: TENANT.to_owned(),
        key: key.to_owned(),
        token: token.to_owned(),
        ..Default::default()
    };
    match client.release(request).await?.outcome {
        Some(Outcome::Released(_)) => Ok(Ok(())),
        Some(Outcome::StaleToken(stale)) => Ok(Err(stale.state())),
        None => Ok(Err(api::KeyState::Unspecified)),
    }
}

pub(crate) async fn extend(client: &Client, key: &str, token: &str, lease_ms: u32) -> GrantCallResult {
    use api::extend_response::Outcome;
    let (tenant, key, token) = (TENANT.to_owned(), key.to_owned(), token.to_owned());
    match client.extend(api::ExtendRequest { tenant, key, token, lease_ms, ..Default::default() }).await?.outcome {
        Some(Outcome::Extended(_)) => Ok(Ok(())),
        Some(Outcome::StaleToken(stale)) => Ok(Err(stale.state())),
        None => Ok(Err(api::KeyState::Unspecified)),
    }
}

/// The checkpoint that these tests store.
pub(crate) fn step() -> api::CheckpointData {
    api::CheckpointData { name: "card-charged".to_owned(), data: payload::body(3, 300) }
}

pub(crate) async fn checkpoint(client: &Client, key: &str, token: &str) -> GrantCallResult {
    use api::checkpoint_response::Outcome;
    let (tenant, key, token) = (TENANT.to_owned(), key.to_owned(), token.to_owned());
    match client.checkpoint(api::CheckpointRequest { tenant, key, token, checkpoint: Some(step()) }).await?.outcome {
        Some(Outcome::Checkpointed(_)) => Ok(Ok(())),
        Some(Outcome::StaleToken(stale)) => Ok(Err(stale.state())),
        None => Ok(Err(api::KeyState::Unspecified)),
    }
}

pub(crate) fn claim_request(key: &str, nonce: u64) -> api::ClaimRequest {
    api::ClaimRequest {
        tenant: TENANT.to_owned(),
        key: key.to_owned(),
        worker: "recovery-1".to_owned(),
        nonce: nonce.to_be_bytes().to_vec().into(),
        lease_ms: Some(LONG_MS),
        include_released: false,
    }
}

pub(crate) async fn claim(client: &Client, key: &str, nonce: u64) -> anyhow::Result<api::claim_response::Outcome> {
    match client.claim(claim_request(key, nonce)).await {
        Ok(api::ClaimResponse { outcome: Some(outcome), .. }) => Ok(outcome),
        other => bail!("{key}: {other:?}"),
    }
}

/// Resolves a key as an operator, with an envelope if it was executed. Returns the key's state, or that of a stale
/// token.
pub(crate) async fn resolve(
    client: &Client,
    key: &str,
    fencing: Option<api::FencingToken>,
    executed: Option<api::Envelope>,
) -> anyhow::Result<Result<api::KeyState, api::KeyState>> {
    correct(client, key, &api::Record { fencing, ..api::Record::default() }, executed).await
}

/// The record of a key, which has to exist.
pub(crate) async fn look_up(address: SocketAddr, key: &str) -> anyhow::Result<api::Record> {
    let request = api::LookupRequest { tenant: TENANT.to_owned(), key: key.to_owned() };
    let found = ReservationsClient::new(crate::client::channel(address)?).lookup(request).await?;
    found.into_inner().record.with_context(|| format!("{key} has no record"))
}

/// Like [`resolve`], for the grant and the revision of a record.
pub(crate) async fn correct(
    client: &Client,
    key: &str,
    seen: &api::Record,
    executed: Option<api::Envelope>,
) -> anyhow::Result<Result<api::KeyState, api::KeyState>> {
    use api::resolve_request::Verdict;
    use api::resolve_response::Outcome;
    let request = api::ResolveRequest {
        tenant: TENANT.to_owned(),
        key: key.to_owned(),
        fencing: seen.fencing,
        corrects: seen.revision,
        verdict: Some(executed.map_or(Verdict::NotExecuted(api::NotExecuted {}), Verdict::Executed)),
        actor: "ada@example.com".to_owned(),
        reason: "the bank's statement of that day".to_owned(),
    };
    match client.resolve(request).await {
        Ok(api::ResolveResponse { outcome: Some(Outcome::Resolved(resolved)), .. }) => Ok(Ok(resolved.state())),
        Ok(api::ResolveResponse { outcome: Some(Outcome::StaleToken(stale)), .. }) => Ok(Err(stale.state())),
        other => bail!("{key}: {other:?}"),
    }
}

/// Replays a key over both APIs, and checks that the responses are equal.
pub(crate) async fn replayed_by_both(clients: &[Client; 2], ask: &ReserveCall) -> anyhow::Result<api::Envelope> {
    let [first, second] = clients;
    let (first, second) = (ask.replayed(first).await?, ask.replayed(second).await?);
    ensure!(first == second, "gRPC and HTTP replay {} differently", ask.key);
    Ok(first)
}
