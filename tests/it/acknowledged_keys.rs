//! Records what a node acknowledged, in order, and checks how it answers for it after a restart.

use std::net::SocketAddr;

use anyhow::bail;
use futures_util::StreamExt as _;
use holdfast_client::proto::v1 as api;

use crate::call_error::CallError;
use crate::client::Client;
use crate::history::{Envelope, Request};
use crate::payload;

const TENANT: &str = "kept";
/// The number of concurrent calls.
const AT_ONCE: usize = 32;
/// A lease that is longer than every test.
const LEASE_MS: u32 = 3_600_000;

/// A key, and what was acknowledged for it.
#[derive(Clone, Debug)]
pub(crate) struct AcknowledgedKey {
    pub(crate) key: String,
    number: u64,
    pub(crate) grant: api::Granted,
    /// The digest of the response, once the completion was acknowledged.
    pub(crate) completed: Option<Envelope>,
}

impl AcknowledgedKey {
    /// The number of the key.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }
}

/// How a node answers for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// As acknowledged.
    Right,
    /// The node does not serve the key, and returns the reason.
    Unserved(CallError),
    /// The node has no record of the key: it granted it as a new one.
    Forgotten,
    /// The key is in progress, and its acknowledged completion is missing.
    Unfinished,
    /// Any other answer, such as different bytes.
    Wrong(String),
}

fn key(number: u64) -> String {
    format!("kept-{number:06}")
}

/// The call for the key with this number.
pub(crate) fn reserve(number: u64, nonce: u64) -> api::ReserveRequest {
    api::ReserveRequest {
        tenant: TENANT.to_owned(),
        key: key(number),
        endpoint: payload::ENDPOINT.to_owned(),
        fingerprint: Some(payload::fingerprint(Request(0))),
        nonce: nonce.to_be_bytes().to_vec().into(),
        lease_ms: Some(LEASE_MS),
        repeatable: true,
        ..Default::default()
    }
}

/// Reserves a key. The inner error is the refusal.
pub(crate) async fn grant(client: &Client, number: u64) -> anyhow::Result<Result<AcknowledgedKey, CallError>> {
    match client.reserve(reserve(number, number)).await {
        Ok(api::ReserveResponse { outcome: Some(api::reserve_response::Outcome::Granted(grant)), .. }) => {
            Ok(Ok(AcknowledgedKey { key: key(number), number, grant, completed: None }))
        }
        Ok(other) => bail!("{} is not granted: {other:?}", key(number)),
        Err(failure) => Ok(Err(failure)),
    }
}

/// Completes a granted key with a body of `bytes` bytes. The inner error is the refusal; the key then stays as it was.
pub(crate) async fn complete(
    client: &Client,
    kept: &mut AcknowledgedKey,
    bytes: usize,
) -> anyhow::Result<Result<(), CallError>> {
    let envelope = payload::envelope(kept.number, bytes);
    let digest = payload::digest(&envelope);
    let request = api::CompleteRequest {
        tenant: TENANT.to_owned(),
        key: kept.key.clone(),
        token: kept.grant.token.clone(),
        envelope: Some(envelope),
        retention_ms: None,
    };
    match client.complete(request).await {
        Ok(_) => {
            kept.completed = Some(digest);
            Ok(Ok(()))
        }
        Err(failure) => Ok(Err(failure)),
    }
}

/// Grants and completes keys, with bodies of the sizes in turn. Returns them in the order of their acknowledgement.
pub(crate) async fn fill(
    client: &Client,
    numbers: std::ops::Range<u64>,
    sizes: &[usize],
) -> anyhow::Result<Vec<AcknowledgedKey>> {
    let calls = numbers.map(|number| async move {
        let mut kept = grant(client, number).await?.map_err(|failure| anyhow::anyhow!("{failure:?}"))?;
        let size = usize::try_from(number)? % sizes.len().max(1);
        let bytes = sizes.get(size).copied().unwrap_or_default();
        complete(client, &mut kept, bytes).await?.map_err(|failure| anyhow::anyhow!("{failure:?}"))?;
        anyhow::Ok(kept)
    });
    let kept: Vec<anyhow::Result<AcknowledgedKey>> =
        futures_util::stream::iter(calls).buffer_unordered(AT_ONCE).collect().await;
    kept.into_iter().collect()
}

/// Grants keys and leaves them in progress.
pub(crate) async fn leave_in_progress(
    client: &Client,
    numbers: std::ops::Range<u64>,
) -> anyhow::Result<Vec<AcknowledgedKey>> {
    let mut kept = Vec::new();
    for number in numbers {
        kept.push(grant(client, number).await?.map_err(|failure| anyhow::anyhow!("{failure:?}"))?);
    }
    Ok(kept)
}

/// Checks how a node answers for every key, over gRPC.
pub(crate) async fn check_all(address: SocketAddr, kept: &[AcknowledgedKey]) -> anyhow::Result<Vec<Finding>> {
    let client = &Client::grpc(address)?;
    let calls = kept.iter().map(|kept| check_key(client, kept));
    Ok(futures_util::stream::iter(calls).buffered(AT_ONCE).collect().await)
}

async fn check_key(client: &Client, kept: &AcknowledgedKey) -> Finding {
    use api::reserve_response::Outcome;
    // A completed key is requested as by a retry, one in progress as by the same attempt.
    let nonce = if kept.completed.is_some() { kept.number + 1_000_000 } else { kept.number };
    let outcome = match client.reserve(reserve(kept.number, nonce)).await {
        Ok(answer) => answer.outcome,
        Err(failure) => return Finding::Unserved(failure),
    };
    let right = match (&outcome, kept.completed) {
        (Some(Outcome::Replay(replay)), Some(digest)) => {
            replay.envelope.as_ref().is_some_and(|envelope| payload::digest(envelope) == digest)
        }
        (Some(Outcome::Granted(grant)), None) => grant.fencing == kept.grant.fencing && grant.repeated,
        _ => false,
    };
    if right {
        return Finding::Right;
    }
    match outcome {
        Some(Outcome::Granted(grant)) if !grant.repeated => Finding::Forgotten,
        Some(Outcome::InProgress(_)) if kept.completed.is_some() => Finding::Unfinished,
        // The message leaves out the body, because it is random.
        Some(Outcome::Replay(_)) => Finding::Wrong(format!("{}: another replay", kept.key)),
        other => Finding::Wrong(format!("{}: {other:?}", kept.key)),
    }
}

/// Checks that a node answers for every key as it was acknowledged.
///
/// # Errors
/// Returns the first key for which it does not.
pub(crate) async fn expect_all(address: SocketAddr, kept: &[AcknowledgedKey]) -> anyhow::Result<()> {
    let findings = check_all(address, kept).await?;
    let wrong: Vec<_> = kept.iter().zip(&findings).filter(|(_, finding)| **finding != Finding::Right).collect();
    match wrong.first() {
        None => Ok(()),
        Some((first, finding)) => bail!(
            "{} of {} acknowledged keys are not there, the first: {} is {finding:?}",
            wrong.len(),
            kept.len(),
            first.key
        ),
    }
}
