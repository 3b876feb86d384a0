//! Policies and tenants: how a change affects existing keys, and what it must not affect.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_client::http::{ComparedBody, Rules, request_digest};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::admin_client::AdminClient;
use holdfast_client::proto::v1::reserve_response::Outcome;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method};
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::call_error::CallError;
use crate::client::{Client, admin};
use crate::cluster::{self, ClusterConfig, SERVING_DEADLINE};
use crate::harness::{self, TestFolder};
use crate::key_calls::{self, ReserveCall, TENANT, complete_at, fencing};
use crate::payload;

/// Excludes a field from the fingerprint that clients regenerate for every attempt.
const LOOSE: &str = "[policy.charges]\nendpoints = [\"POST /v1/charges\"]\nseverity = \"high\"\nretention = \"7d\"\n\
                     [policy.charges.fingerprint]\nleave_out = [\"/sent_at\"]\n";
/// A weaker policy for the same endpoint: the fingerprint covers everything, lapsed keys are granted again, and answers
/// are kept for a second.
const TIGHT: &str =
    "[policy.charges]\nendpoints = [\"POST /v1/charges\"]\nseverity = \"high\"\nlease = \"1s\"\nretention = \"1s\"\n";

fn to_error(failure: CallError) -> anyhow::Error {
    anyhow::anyhow!("{failure:?}")
}

pub(crate) fn signature() -> Option<api::Signature> {
    Some(api::Signature { actor: "ada".to_owned(), reason: "a test".to_owned() })
}

/// Replaces the policies with those of a text.
pub(crate) async fn apply(address: SocketAddr, expected_revision: u32, text: &str) -> anyhow::Result<u32> {
    let sources = vec![api::PolicySource { name: "test.toml".to_owned(), text: text.to_owned() }];
    let request =
        api::ApplyPoliciesRequest { signature: signature(), expected_revision, sources, prune: true, shorten: true };
    Ok(admin(address)?.apply_policies(request).await?.into_inner().revision)
}

/// A Reserve request whose fingerprint the store computes.
pub(crate) fn described(key: &str, nonce: u64, amount: u32, sent_at: u32) -> api::ReserveRequest {
    let body = format!("{{\"amount\":{amount},\"sent_at\":{sent_at}}}");
    let json = api::Header { name: "content-type".to_owned(), value: "application/json".into() };
    let request = api::Request {
        partial: false,
        method: "POST".to_owned(),
        path: "/v1/charges".to_owned(),
        headers: vec![json],
        body: body.into_bytes().into(),
    };
    let fingerprint = Some(api::Fingerprint { kind: Some(api::fingerprint::Kind::Request(request)) });
    api::ReserveRequest { endpoint: String::new(), fingerprint, ..ReserveCall::new(key, nonce).message() }
}

pub(crate) async fn outcome(client: &Client, request: api::ReserveRequest) -> anyhow::Result<Outcome> {
    let answer = client.reserve(request).await.map_err(to_error)?;
    answer.outcome.context("no outcome")
}

async fn granted(client: &Client, request: api::ReserveRequest) -> anyhow::Result<api::Granted> {
    match outcome(client, request).await? {
        Outcome::Granted(grant) => Ok(grant),
        other => anyhow::bail!("not granted: {other:?}"),
    }
}

pub(crate) async fn create(address: SocketAddr, tenant: &str, limits: api::TenantLimits) -> anyhow::Result<()> {
    let (tenant, limits) = (tenant.to_owned(), Some(limits));
    let request = api::CreateTenantRequest { signature: signature(), tenant, home: String::new(), limits };
    admin(address)?.create_tenant(request).await?;
    Ok(())
}

pub(crate) async fn tenant(address: SocketAddr, tenant: &str) -> anyhow::Result<api::Tenant> {
    let request = api::ListTenantsRequest { tenant: tenant.to_owned() };
    let tenants = admin(address)?.list_tenants(request).await?.into_inner().tenants;
    tenants.into_iter().next().context("no tenant")
}

/// The holder's client computes its digest by the published definition, so the store can compare it with a request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_waits_for_a_key_with_a_digest_gets_it_when_it_is_released() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    for client in Client::both(node.address())? {
        let key = format!("waits-{}", client.name());
        let json = HeaderValue::from_static("application/json");
        let digest = request_digest(
            (&Method::POST, "/v1/charges"),
            "POST /v1/charges",
            &HeaderMap::from_iter([(CONTENT_TYPE, json)]),
            ComparedBody::Whole(br#"{"amount":5,"sent_at":1}"#),
            Rules::default().selection(),
        );
        let kind = Some(api::fingerprint::Kind::Digest(digest.to_vec().into()));
        let holder = api::ReserveRequest {
            endpoint: "POST /v1/charges".to_owned(),
            fingerprint: Some(api::Fingerprint { kind }),
            ..ReserveCall::new(&key, 1).message()
        };
        let grant = granted(&client, holder).await?;
        let running = outcome(&client, described(&key, 2, 5, 1)).await?;
        ensure!(matches!(running, Outcome::InProgress(_)), "the requests are the same: {running:?}");
        let waits = api::ReserveRequest { wait_ms: Some(20_000), ..described(&key, 3, 5, 1) };
        let released = async {
            // The call waits by then. If it does not, it is granted as well.
            tokio::time::sleep(Duration::from_millis(300)).await;
            key_calls::release(&client, &key, &grant.token).await
        };
        let (next, released) = tokio::join!(granted(&client, waits), released);
        ensure!(next?.attempt == 2, "{released:?}");
    }
    node.stop().await
}

/// Checks retries of keys that were reserved under another selection, while in progress and after their completion.
async fn retries_stand(client: &Client, running: &str, completed: &str, least_expiry: u64) -> anyhow::Result<()> {
    let name = client.name();
    let retry = outcome(client, described(running, 2, 5, 99)).await?;
    ensure!(matches!(retry, Outcome::InProgress(_)), "{running} over {name}, sent again with another time: {retry:?}");
    let other = outcome(client, described(running, 3, 6, 1)).await?;
    ensure!(matches!(other, Outcome::Mismatch(_)), "{running} over {name}, another amount: {other:?}");
    let retry = outcome(client, described(completed, 2, 5, 99)).await?;
    let Outcome::Replay(replay) = retry else { anyhow::bail!("{completed} over {name} is not replayed: {retry:?}") };
    ensure!(replay.envelope == Some(payload::envelope(7, 10)), "another answer over {name}");
    ensure!(replay.expires_at_unix_ms >= least_expiry, "the promise is shorter: {replay:?}");
    let other = outcome(client, described(completed, 3, 6, 1)).await?;
    ensure!(matches!(other, Outcome::Mismatch(_)), "{completed} over {name}, another amount: {other:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_policies_affects_no_existing_key() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let client = Client::grpc(node.address())?;
    ensure!(apply(node.address(), 0, LOOSE).await? == 1);
    granted(&client, described("running", 1, 5, 1)).await?;
    let grant = granted(&client, described("done", 1, 5, 1)).await?;
    let expires = complete_at(&client, "done", &grant, &payload::envelope(7, 10)).await?;
    let back = granted(&client, described("back", 1, 5, 1)).await?;
    ensure!(apply(node.address(), 1, TIGHT).await? == 2);
    for client in &Client::both(node.address())? {
        retries_stand(client, "running", "done", expires).await?;
    }
    // A grant of the old policy that is completed now is kept for the old retention.
    let running = granted(&client, described("running", 1, 5, 1)).await?;
    let kept = complete_at(&client, "running", &running, &payload::envelope(7, 10)).await?;
    ensure!(kept + 60_000 >= expires, "kept until {kept}, and the other until {expires}");
    // A released key is granted under the new policy, but is kept no shorter than under the old one.
    key_calls::release(&client, "back", &back.token)
        .await
        .map_err(to_error)?
        .map_err(|state| anyhow::anyhow!("{state:?}"))?;
    let again = granted(&client, described("back", 2, 5, 2)).await?;
    let kept = complete_at(&client, "back", &again, &payload::envelope(1, 10)).await?;
    ensure!(kept + 60_000 >= expires, "kept until {kept}, and the other until {expires}");
    let strict = outcome(&client, described("back", 3, 5, 3)).await?;
    ensure!(matches!(strict, Outcome::Mismatch(_)), "under the new policy the time counts: {strict:?}");
    // New keys follow the weaker policy, and are removed.
    let fresh = granted(&client, described("fresh", 1, 5, 1)).await?;
    complete_at(&client, "fresh", &fresh, &payload::envelope(1, 10)).await?;
    harness::until("the new key's answer is gone", key_calls::LAPSE_TIMEOUT, async || {
        let again = outcome(&client, described("fresh", 2, 5, 1)).await?;
        Ok(matches!(again, Outcome::Granted(_)).then_some(()))
    })
    .await?;
    retries_stand(&client, "running2", "done", expires).await.expect_err("the check can fail");
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_and_usage_survive_a_restart_and_a_new_leader() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default(), async |cluster| {
        let address = |node, cluster: &cluster::Cluster| anyhow::Ok(cluster.addresses(node)?.api);
        apply(address(1, cluster)?, 0, LOOSE).await?;
        // The other nodes apply it with their next entries.
        cluster.until_caught_up().await?;
        let client = Client::grpc(address(2, cluster)?)?;
        let mut expires = u64::MAX;
        for number in 0..8 {
            granted(&client, described(&format!("running-{number}"), 1, 5, 1)).await?;
            let key = format!("done-{number}");
            let grant = granted(&client, described(&key, 1, 5, 1)).await?;
            expires = expires.min(complete_at(&client, &key, &grant, &payload::envelope(7, 10)).await?);
        }
        // Retries arrive at every node throughout.
        let over = Arc::new(AtomicBool::new(false));
        let mut retrying = JoinSet::new();
        for node in cluster.nodes() {
            retrying.spawn(retries_meanwhile(address(node, cluster)?, Arc::clone(&over)));
        }
        // The leader of the first partition changes the policies, completes keys under them and is killed. The new
        // leaders remove these keys.
        let first = cluster.leader(0).await?;
        let change = address(first, cluster)?;
        apply(change, 1, TIGHT).await?;
        cluster.until_caught_up().await?;
        let at_change = Client::grpc(change)?;
        for number in 0..8 {
            let key = format!("fresh-{number}");
            let grant = granted(&at_change, described(&key, 1, 5, 1)).await?;
            complete_at(&at_change, &key, &grant, &payload::envelope(1, 10)).await?;
        }
        cluster.kill(first)?;
        cluster.until_serving(SERVING_DEADLINE).await?;
        let heir = Client::grpc(address(cluster.leader(0).await?, cluster)?)?;
        for number in 0..8 {
            let key = format!("fresh-{number}");
            harness::until("a new key's answer is swept", key_calls::LAPSE_TIMEOUT, async || {
                let again = outcome(&heir, described(&key, 2, 5, 1)).await?;
                Ok(matches!(again, Outcome::Granted(_)).then_some(()))
            })
            .await?;
        }
        for node in cluster.running() {
            let client = Client::grpc(address(node, cluster)?)?;
            for number in 0..8 {
                retries_stand(&client, &format!("running-{number}"), &format!("done-{number}"), expires).await?;
            }
            let mut admin = admin(address(node, cluster)?)?;
            let policies = admin.get_policies(api::GetPoliciesRequest { revision: None }).await?.into_inner();
            ensure!(policies.revision.map(|one| one.revision) == Some(2), "node {node} has another revision");
            ensure!(audited(&mut admin).await? == ["ada set-policies revision 1", "ada set-policies revision 2"]);
        }
        cluster.start(first)?;
        cluster.until_serving(SERVING_DEADLINE).await?;
        retries_stand(&Client::grpc(address(first, cluster)?)?, "running-3", "done-3", expires).await?;
        over.store(true, Ordering::Relaxed);
        let (mut answered, mut unanswered) = (0, 0);
        while let Some(counts) = retrying.join_next().await {
            let counts = counts??;
            (answered, unanswered) = (answered + counts.0, unanswered + counts.1);
        }
        harness::report(&format!("{answered} retries got the right response meanwhile, {unanswered} got none"));
        ensure!(answered > 100, "only {answered} responses");
        Ok(())
    })
    .await
}

/// Actor, action and target of each entry in the audit log of the first partition.
async fn audited(admin: &mut AdminClient<Channel>) -> anyhow::Result<Vec<String>> {
    let audit = admin.audit(api::AuditRequest { partition: 0, from: 0 }).await?.into_inner();
    let text = |entry: &api::AuditEntry| format!("{} {} {}", entry.actor, entry.action, entry.target);
    Ok(audit.entries.iter().map(text).collect())
}

/// Retries requests that [`LOOSE`] granted, with other values in the fields that it leaves out. They may fail while
/// there is no leader, but never get a wrong response. Returns how many were answered, and how many failed.
async fn retries_meanwhile(address: SocketAddr, over: Arc<AtomicBool>) -> anyhow::Result<(u32, u32)> {
    let client = Client::grpc(address)?;
    let (mut answered, mut unanswered, mut sent_at) = (0, 0, 100);
    while !over.load(Ordering::Relaxed) {
        for number in 0..8 {
            sent_at += 1;
            for key in [format!("running-{number}"), format!("done-{number}")] {
                match client.reserve(described(&key, 2, 5, sent_at)).await.map(|answer| answer.outcome) {
                    Ok(Some(Outcome::InProgress(_))) if key.starts_with("running") => answered += 1,
                    Ok(Some(Outcome::Replay(replay))) if key.starts_with("done") => {
                        ensure!(replay.envelope == Some(payload::envelope(7, 10)), "{key}: another answer");
                        answered += 1;
                    }
                    Ok(other) => anyhow::bail!("{key}, sent again while the policies changed: {other:?}"),
                    Err(_) => unanswered += 1,
                }
            }
        }
        tokio::task::yield_now().await;
    }
    Ok((answered, unanswered))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_created_tenants_are_served_and_the_audit_has_their_creator() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let start = place.start().server().flag("--tenants", "registered").flag("--homes", "local,other");
    let node = start.run().await?;
    let address = node.address();
    for client in &Client::both(address)? {
        let refused = ReserveCall::new("a", 1).refused(client).await?;
        ensure!(refused.code == "tenant-unknown" && refused.definite, "{refused:?}");
    }
    let make = |home: &str| api::CreateTenantRequest {
        signature: signature(),
        tenant: TENANT.to_owned(),
        home: home.to_owned(),
        limits: None,
    };
    let nowhere = admin(address)?.create_tenant(make("mars")).await;
    ensure!(nowhere.is_err_and(|status| status.message().contains("local, other")));
    admin(address)?.create_tenant(make("other")).await?;
    let moved = admin(address)?.create_tenant(make("local")).await;
    ensure!(moved.is_err_and(|status| status.message().contains("another home")), "a home never changes");
    let client = Client::grpc(address)?;
    let answer = client.reserve(ReserveCall::new("a", 1).message()).await.map_err(to_error)?;
    ensure!(answer.epoch.is_some_and(|epoch| epoch.home == "other"), "its keys are at home there");
    let Some(Outcome::Granted(grant)) = answer.outcome else { anyhow::bail!("not granted") };
    let close = |closed| api::ChangeTenantRequest {
        signature: signature(),
        tenant: TENANT.to_owned(),
        limits: None,
        closed: Some(closed),
    };
    admin(address)?.change_tenant(close(true)).await?;
    let refused = ReserveCall::new("b", 1).refused(&client).await?;
    ensure!(refused.code == "tenant-closed" && refused.definite, "{refused:?}");
    key_calls::complete(&client, "a", &grant, &payload::envelope(1, 10)).await?;
    ReserveCall::new("a", 2).replayed(&client).await?;
    admin(address)?.change_tenant(close(false)).await?;
    let again = ReserveCall::new("b", 1).granted(&client).await?;
    ensure!(fencing(&again) > (0, 0));
    let audit = audited(&mut admin(address)?).await?;
    let expected = ["ada create-tenant tenant acme", "ada close-tenant tenant acme", "ada reopen-tenant tenant acme"];
    ensure!(audit == expected, "{audit:?}");
    let unsigned = api::CreateTenantRequest { signature: None, ..make("local") };
    ensure!(admin(address)?.create_tenant(unsigned).await.is_err(), "the request has no signature");
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policies_that_cannot_hold_are_refused_and_those_before_hold_on() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let address = node.address();
    apply(address, 0, LOOSE).await?;
    let critical = "[policy.c]\nendpoints = [\"c\"]\nseverity = \"critical\"\nfail = \"open\"\n";
    let wrong =
        [(1, "[policy.c]\nendpoints = [\"c\"]\n", "severity"), (1, critical, "critical"), (0, TIGHT, "revision 1")];
    for (expected, text, word) in wrong {
        let refused = apply(address, expected, text).await;
        ensure!(refused.as_ref().is_err_and(|error| format!("{error:?}").contains(word)), "{word}: {refused:?}");
    }
    let sources = vec![api::PolicySource { name: "other.toml".to_owned(), text: critical.replace("open", "closed") }];
    let unpruned = api::ApplyPoliciesRequest {
        signature: signature(),
        expected_revision: 1,
        sources: sources.clone(),
        prune: false,
        shorten: true,
    };
    let refused = admin(address)?.apply_policies(unpruned.clone()).await;
    ensure!(refused.is_err_and(|status| status.message().contains("charges would be removed")));
    let shorter = api::ApplyPoliciesRequest { prune: true, shorten: false, ..unpruned };
    let refused = admin(address)?.apply_policies(shorter).await;
    let text = refused.err().map(|status| status.message().to_owned()).unwrap_or_default();
    ensure!(text.contains("promised less (charges -> (no policy): "), "{text}");
    let policies = admin(address)?.get_policies(api::GetPoliciesRequest { revision: None }).await?.into_inner();
    ensure!(policies.sources.first().is_some_and(|source| source.text == LOOSE), "{policies:?}");
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_policy_that_allows_larger_bodies_than_the_node_is_named() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let (file, address) = (place.root().join("policies.toml"), format!("http://{}", node.address()));
    let apply = ["policy", "apply", &file.to_string_lossy(), "--actor", "ada", "--reason", "a test"].map(str::to_owned);
    for (bytes, is_named) in [(262_144, false), (262_145, true)] {
        let policy = "[policy.exports]\nendpoints = ['POST /exports']\nseverity = 'high'\nresponse.max_body_bytes";
        std::fs::write(&file, format!("{policy} = {bytes}"))?;
        for words in [&apply[..], &["status".to_owned()]] {
            let mut command = tokio::process::Command::new(harness::binary()?);
            let output = command.args(["ctl", "--address", &address]).args(words).output().await?;
            let text = String::from_utf8([output.stdout, output.stderr].concat())?;
            let names_both = text.contains("max_envelope_body_bytes") && text.contains("these policies: exports");
            ensure!(output.status.success() && names_both == is_named, "{bytes}, {words:?}: {text}");
        }
    }
    node.stop().await
}
