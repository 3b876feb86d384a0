//! The life of tokens on one node: expiry, revocation, the audit log, `observe`, and where secrets must not appear.

use std::process::Command;

use anyhow::{anyhow, bail, ensure};
use holdfast::rules::policy::set::{PolicySet, Source};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reserve_response::Outcome;
use holdfast_client::proto::v1::session_answer::Answer;
use holdfast_client::proto::v1::session_call::Call;
use serde_json::{Value, json};

use super::{admin, code, ctl, request, send, session, start};
use crate::certificates::{Authority, CLIENT_NAME, Identity};
use crate::client::{self, Client};
use crate::harness::{self, NodeCommand, TestFolder};
use crate::json_session::{self, JsonSession};
use crate::key_calls::{LAPSE_TIMEOUT, ReserveCall, TENANT};
use crate::session::RawSession;
use crate::{http, payload};

pub(super) fn reserve(key: &str) -> Call {
    Call::Reserve(ReserveCall::new(key, 1).message())
}

/// Reserves a key, and returns the call that completes it.
pub(super) async fn grant(session: &mut RawSession, key: &str) -> anyhow::Result<Call> {
    let answer = session.call(reserve(key)).await?;
    let Answer::Reserve(api::ReserveResponse { outcome: Some(Outcome::Granted(grant)), .. }) = answer else {
        bail!("{key} is not granted: {answer:?}");
    };
    let (tenant, key, envelope) = (TENANT.to_owned(), key.to_owned(), Some(payload::envelope(1, 10)));
    Ok(Call::Complete(api::CompleteRequest { tenant, key, token: grant.token, envelope, retention_ms: None }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_token_completes_its_grants_until_it_is_revoked() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = start(place.data(), "require").await?;
    let token = admin(place.data(), "token create shop --role service --tenant acme --expires 5s")?;
    let open = &mut session(node.address(), &token).await?;
    let [first, second, third] = [grant(open, "a").await?, grant(open, "b").await?, grant(open, "c").await?];
    harness::until("the token expires", LAPSE_TIMEOUT, async || {
        Ok((code(open, reserve("a")).await? == "unauthenticated").then_some(()))
    })
    .await?;
    ensure!(code(open, first).await? == "ok");
    ensure!(code(&mut session(node.address(), &token).await?, second).await? == "ok", "on a new connection");
    ensure!(code(open, reserve("a")).await? == "unauthenticated", "it reads no response");
    ensure!(admin(place.data(), "token list")?.contains("(expired)"));

    let mut in_json = JsonSession::open(node.address(), Some(&token)).await?;
    admin(place.data(), "token revoke shop")?;
    ensure!(code(open, third.clone()).await? == "unauthenticated");
    let refused = in_json.call("release", &json!({ "tenant": TENANT, "key": "c", "token": "t" })).await?;
    ensure!(refused.pointer("/body/code") == Some(&json!("unauthenticated")), "{refused}");
    let next = admin(place.data(), "token create shop --role service --tenant acme")?;
    ensure!(code(open, third.clone()).await? == "unauthenticated", "the name does not bring the old token back");
    ensure!(open.next().await?.is_none(), "the node ends the idle session");
    ensure!(in_json.next().await?.is_none(), "and the one in JSON");
    drop(in_json);
    ensure!(JsonSession::open(node.address(), Some(&token)).await.is_err());
    node.stop().await?;
    let node = start(place.data(), "require").await?;
    ensure!(session(node.address(), &token).await.is_err());
    ensure!(code(&mut session(node.address(), &next).await?, third).await? == "ok");
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_log_names_the_caller_and_nothing_has_its_token() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = start(place.data(), "require").await?;
    let (address, file) = (node.address(), place.root().join("ops.token"));
    let token = admin(place.data(), "token create ops --role operator")?;
    std::fs::write(&file, &token)?;
    let as_ops = |words| ctl(&address.to_string(), &format!("--token-file {} {words}", file.display()));
    as_ops("tenant create acme --reason contract --actor bob")?;
    let rotated =
        send(address, "POST /v1/admin/rotate-cluster-key", &json!({ "end_running": true }), Some(&token)).await?;
    ensure!(rotated.status == 200, "{rotated:?}");
    let audit = as_ops("audit")?;
    for (action, actor) in [
        ("create-credential", "admin.sock for ada"),
        ("create-tenant", "ops for bob"),
        ("rotate-cluster-key", " ops: "),
    ] {
        ensure!(audit.lines().any(|line| line.contains(action) && line.contains(actor)), "{action}: {audit}");
    }

    grant(&mut session(address, &token).await?, "a").await?;
    let mistyped = send(address, "GET /v1/status", &Value::Null, Some(&format!("{token}x"))).await?;
    let metrics = send(address, "GET /metrics", &Value::Null, Some(&token)).await?;
    ensure!((mistyped.status, metrics.status) == (401, 200));
    let secret = token.trim_start_matches("hfat_");
    let shown =
        [audit, as_ops("token list --output json")?, String::from_utf8([mistyped.body, metrics.body].concat())?];
    ensure!(!shown.concat().contains(secret) && node.output().contains("TRACE"));
    // The folder has the node's logs and data.
    let found = Command::new("grep").args(["-rlF", "--", secret]).arg(place.root()).output()?.stdout;
    ensure!(String::from_utf8_lossy(&found).trim_end() == file.to_string_lossy());
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_does_not_show_whether_a_tenant_or_a_key_exists() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = start(place.data(), "require").await?;
    admin(place.data(), "tenant create acme --reason contract")?;
    let owner = admin(place.data(), "token create shop --role service --tenant acme")?;
    let other = admin(place.data(), "token create other --role service --tenant other")?;
    grant(&mut session(node.address(), &owner).await?, "running").await?;
    let mut foreign = JsonSession::open(node.address(), Some(&other)).await?;
    let refused = foreign.call("reserve", &json_session::reserve("running", "a1")).await?;
    ensure!(refused.pointer("/body/code") == Some(&json!("forbidden")), "{refused}");
    drop(foreign);
    for (token, status) in [(None, 401), (Some(other.as_str()), 403)] {
        let lookup = async |key| send(node.address(), &format!("GET /v1/keys/{key}"), &Value::Null, token).await;
        let existing = lookup("acme/running").await?;
        ensure!(existing.status == status && existing.header("www-authenticate").is_some() == (status == 401));
        for key in ["acme/absent", "absent/running", "%61cme/running"] {
            ensure!(lookup(key).await?.body == existing.body, "{key}");
        }
    }
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn observe_serves_callers_without_access_and_counts_them() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = start(place.data(), "observe").await?;
    for client in &Client::both(node.address())? {
        ReserveCall::new(client.name(), 1).client_version("old/1").granted(client).await?;
    }
    for tenant in ["acme", "other"] {
        let token = admin(place.data(), &format!("token create {tenant} --role service --tenant {tenant}"))?;
        grant(&mut session(node.address(), &token).await?, tenant).await?;
    }
    let page = String::from_utf8(http::get(node.health_address().await?, "/metrics").await?.body)?;
    let mut counted: Vec<_> =
        page.lines().filter_map(|line| line.strip_prefix("holdfast_access_refused_total")).collect();
    counted.sort_unstable();
    let expected = [
        r#"{tenant="acme",client_version="it/1",code="forbidden",enforced="no"} 1"#,
        r#"{tenant="acme",client_version="old/1",code="unauthenticated",enforced="no"} 2"#,
    ];
    ensure!(counted == expected, "{counted:#?}");
    ctl(&node.address().to_string(), "tenant create acme --reason contract")?;
    ensure!(admin(place.data(), "audit")?.contains("(unauthenticated) for ada"));
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_in_a_client_certificate_has_its_role() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let authority = Authority::new(place.root(), "ca")?;
    let (unbound, shop) = (authority.node()?, authority.client()?);
    let forged = Identity { ca: shop.ca.clone(), ..Authority::new(place.root(), "foreign")?.client()? };
    let command = place.start().server().flag("--partitions", 1).flag("--auth", "require").flag("--tls", "allow");
    let node = unbound.on_client_port(command).run().await?;
    let call = |Identity { cert, key, ca }: &Identity, words: &str| {
        let called = ctl(
            &format!("https://{}", node.address()),
            &format!("--tls-ca {ca} --tls-cert {cert} --tls-key {key} {words}"),
        );
        called.err().map(|error| error.to_string()).unwrap_or_default()
    };
    admin(place.data(), &format!("token bind shop --certificate-name {CLIENT_NAME} --role viewer"))?;
    ensure!(call(&shop, "tenant list").is_empty());
    ensure!(call(&shop, "snapshot").contains("forbidden"));
    ensure!(call(&unbound, "tenant list").contains("unauthenticated"));
    ensure!(!call(&forged, "tenant list").is_empty());
    admin(place.data(), "token revoke shop")?;
    ensure!(call(&shop, "tenant list").contains("unauthenticated"));
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_hears_of_a_misspelt_tenant_and_of_an_expiry() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let command = NodeCommand::new(place.data()).server().flag("--tenants", "registered").flag("--auth", "observe");
    let node = command.run().await?;
    admin(place.data(), "tenant create acme --reason contract")?;
    let words = "token create shop --role service --tenant acme,acmee --expires 10m".split(' ');
    let created =
        Command::new(crate::binary()).args(["ctl", "--address", &node.address().to_string()]).args(words).output()?;
    let said = String::from_utf8(created.stderr)?;
    ensure!(created.stdout.starts_with(b"hfat_") && said.matches("warning").count() == 1, "{said}");
    ensure!(said.contains("there is no tenant acmee"), "{said}");

    let remaining_s = async || {
        let page = String::from_utf8(http::get(node.address(), "/metrics").await?.body)?;
        let sample =
            page.lines().find_map(|line| line.strip_prefix("holdfast_access_token_remaining_seconds{name=\"shop\"} "));
        anyhow::Ok(sample.map(str::parse::<i64>).transpose()?)
    };
    ensure!(remaining_s().await?.is_some_and(|seconds| (1..=600).contains(&seconds)));
    admin(place.data(), "token revoke shop")?;
    ensure!(remaining_s().await?.is_none());
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_of_one_tenant_reads_only_the_policies_that_apply_to_it() -> anyhow::Result<()> {
    const POLICIES: &str = r#"
        policy.all = { endpoints = ["*"], severity = "high", exempt.key = { reason = "old app", until = 2026-01-01 } }
        policy.both = { endpoints = ["POST /refunds"], severity = "critical", tenants = ["acme", "globex"] }
        # Ask globex first.
        policy.theirs = { endpoints = ["POST /mergers"], severity = "critical", tenants = ["globex"], owner = "hank" }"#;
    let place = TestFolder::new()?;
    let node = start(place.data(), "require").await?;
    let file = place.root().join("globex.toml");
    std::fs::write(&file, POLICIES)?;
    admin(place.data(), &format!("policy apply {} --reason globex", file.display()))?;
    let read = async |flags: &str| {
        let token = admin(place.data(), &format!("token create {flags}"))?;
        let call = request(api::GetPoliciesRequest::default(), Some(&token))?;
        anyhow::Ok(client::admin(node.address())?.get_policies(call).await?.into_inner())
    };
    let all = read("gateway --role service --all-tenants").await?;
    ensure!(all.sources.iter().map(|source| source.text.as_str()).eq([POLICIES]), "{all:?}");
    let own = read("shop --role service --tenant acme").await?;
    let shown = format!("{own:?}");
    ensure!(!["globex", "mergers", "hank", "theirs"].iter().any(|other| shown.contains(other)), "{shown}");
    let texts: Vec<_> = own.sources.iter().map(|source| Source { name: &source.name, text: &source.text }).collect();
    let parsed = PolicySet::parse(&texts).map_err(|errors| anyhow!("{errors:?}"))?;
    ensure!(parsed.policies().keys().map(ToString::to_string).eq(["all", "both"]), "{shown}");
    node.stop().await
}
