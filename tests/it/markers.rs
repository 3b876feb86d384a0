//! Keys whose response and checkpoint have a text that occurs nowhere else, and the search for it in files.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::data_protection_client::DataProtectionClient;
use holdfast_client::proto::v1::reserve_response::Outcome;

use crate::client::{self, Client};
use crate::key_calls::{self, ReserveCall, TENANT};
use crate::{harness, payload};

/// Deadline of a cleanup in a cluster that scrubs every few seconds.
const CLEANUP_DEADLINE: Duration = Duration::from_secs(120);

/// A key with a marker of its own.
pub(crate) struct Marked {
    pub(crate) key: String,
    number: u64,
    grant: api::Granted,
}

impl Marked {
    /// Reserves a key, and stores the marker as its checkpoint.
    pub(crate) async fn begin(client: &Client, key: &str, number: u64) -> anyhow::Result<Self> {
        let grant = ReserveCall::new(key, 1).lease_ms(3_600_000).granted(client).await?;
        let marked = Self { key: key.to_owned(), number, grant };
        marked.checkpoint(client).await?;
        Ok(marked)
    }

    pub(crate) async fn completed(client: &Client, key: &str, number: u64) -> anyhow::Result<Self> {
        let marked = Self::begin(client, key, number).await?;
        marked.complete(client).await?;
        Ok(marked)
    }

    pub(crate) async fn checkpoint(&self, client: &Client) -> anyhow::Result<()> {
        let checkpoint = Some(api::CheckpointData { name: "booked".to_owned(), data: self.marker().into() });
        let (tenant, key, token) = (TENANT.to_owned(), self.key.clone(), self.grant.token.clone());
        let stored = client.checkpoint(api::CheckpointRequest { tenant, key, token, checkpoint }).await;
        stored.map(drop).map_err(|error| anyhow!("{error:?}"))
    }

    pub(crate) async fn complete(&self, client: &Client) -> anyhow::Result<api::Recorded> {
        key_calls::complete(client, &self.key, &self.grant, &self.response()).await
    }

    /// Releases the grant and takes the next one. Returns whether it has the checkpoint's data; else it has to be flagged.
    pub(crate) async fn resume(&mut self, client: &Client) -> anyhow::Result<bool> {
        let released = key_calls::release(client, &self.key, &self.grant.token).await;
        ensure!(matches!(released, Ok(Ok(()))), "{released:?}");
        self.grant = ReserveCall::new(&self.key, 2).granted(client).await?;
        let step = self.grant.checkpoint.clone().unwrap_or_default();
        let has_data = step.data == self.marker();
        let is_flagged = step.data.is_empty() && self.grant.possible_duplicate;
        ensure!(step.name == "booked" && (has_data || is_flagged), "{:?}", self.grant);
        Ok(has_data)
    }

    /// Retries the request. Returns whether it gets the response; else it has to get the status alone.
    pub(crate) async fn is_replayed(&self, client: &Client) -> anyhow::Result<bool> {
        let retry = ReserveCall::new(&self.key, 3);
        let outcome =
            harness::until("an outcome", CLEANUP_DEADLINE, async || Ok(retry.send(client).await.ok())).await?;
        let Outcome::Replay(api::Replay { envelope: Some(got), .. }) = outcome else {
            return Err(anyhow!("{} is not replayed: {outcome:?}", self.key));
        };
        let is_unavailable = got.headers.iter().any(|header| header.name == "holdfast-replay-unavailable");
        ensure!(got == self.response() || got.status == 201 && got.body.is_empty() && is_unavailable, "{got:?}");
        Ok(!is_unavailable)
    }

    /// Random letters, which compression leaves as they are.
    pub(crate) fn marker(&self) -> String {
        payload::body(self.number, 48).iter().map(|byte| char::from(b'a' + byte % 26)).collect()
    }

    /// Every other one is large enough for a row of its own.
    fn response(&self) -> api::Envelope {
        let padding = payload::body(!self.number, if self.number.is_multiple_of(2) { 100 } else { 6_000 });
        api::Envelope { status: 201, headers: Vec::new(), body: [self.marker().as_bytes(), &padding].concat().into() }
    }
}

/// The files under a path that have a half of one of the texts: a sector of the log may end within it.
pub(crate) fn files_with(path: &Path, texts: impl IntoIterator<Item = String>) -> anyhow::Result<String> {
    let mut grep = Command::new("grep");
    for text in texts {
        let (first, second) = text.split_at(text.len() / 2);
        grep.args(["-e", first, "-e", second]);
    }
    ensure!(path.exists(), "there is no {}", path.display());
    Ok(String::from_utf8(grep.env("LC_ALL", "C").arg("-raslF").arg(path).output()?.stdout)?)
}

/// Fails if a file under a path has one of the markers.
pub(crate) fn expect_nowhere(path: &Path, keys: &[&Marked]) -> anyhow::Result<()> {
    let found = files_with(path, keys.iter().map(|marked| marked.marker()))?;
    ensure!(found.is_empty(), "a marker is in:\n{found}");
    Ok(())
}

/// Waits until `is` accepts the status.
pub(crate) async fn until_status(
    address: SocketAddr,
    is: impl Fn(&api::ProtectionStatusResponse) -> bool,
) -> anyhow::Result<api::ProtectionStatusResponse> {
    let (mut client, mut last) = (DataProtectionClient::new(client::channel(address)?), None);
    let accepted = harness::until("the status", CLEANUP_DEADLINE, async || {
        tokio::time::sleep(Duration::from_millis(250)).await;
        last = client.protection_status(api::ProtectionStatusRequest {}).await.ok().map(tonic::Response::into_inner);
        Ok(last.clone().filter(&is))
    });
    accepted.await.map_err(|error| error.context(format!("{last:#?}")))
}

/// Waits until so many cleanups are done. Returns the cluster's root key.
pub(crate) async fn until_done(address: SocketAddr, count: usize) -> anyhow::Result<String> {
    let done =
        until_status(address, |status| status.cleanups.iter().filter(|one| one.stage == "done").count() == count);
    Ok(done.await?.root_key_id)
}

/// The text of a root key.
pub(crate) fn root_key(letter: char) -> String {
    format!("{letter}{}=\n", "A".repeat(42))
}
