//! A policy that names a path holds the keys of an endpoint with another name, behind the gateway and the tower layer.

use std::convert::Infallible;
use std::fs::{self, File};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use holdfast_client::client::{Client, Outcome, Reserve};
use holdfast_client::http::{Rules, Severity};
use holdfast_client::layer::{Builder, IdempotencyLayer, LayerBody, Verdict};
use http_body_util::Full;
use serde_json::json;
use tower::{Layer as _, ServiceExt as _};

use super::code;
use super::process::Gateway;
use super::upstream::{Behaviour, Upstream, answer};
use crate::cluster::{ClusterConfig, with_cluster};
use crate::harness::{Node, TestFolder, until};
use crate::http::DEADLINE;
use crate::key_calls::TENANT;
use crate::policies::apply;

const CHARGES: &str = "[policy.charges]\nendpoints = ['POST /v1/charges']\nseverity = 'critical'\nstage = 'required'\n";
const SHORT_LEASES: &str = "[policy.others]\nendpoints = ['*']\nseverity = 'high'\nlease = '2s'\n";
const WEBHOOK: &str = "endpoint = 'events'\nwebhook = { receiver = 'billing', header = 'idempotency-key' }";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_charge_is_held_whatever_its_route_is_named() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    apply(node.address(), 0, &format!("{CHARGES}{SHORT_LEASES}")).await?;
    let mut failed = Vec::new();
    for (key, lines) in [("all", ""), ("named", "endpoint = 'pay'"), ("host", "host = 'shop.example'")] {
        let upstream = Upstream::start(|_, _| Behaviour::Answer(answer("500 Failed", &[], ""))).await?;
        let gateway = catch_all(&place, &node, &upstream, lines).await?;
        ensure!(gateway.charge(key, "{}").await?.status == 500);
        failed.push((key, upstream, gateway));
    }
    for (key, upstream, gateway) in failed {
        gateway.charge(key, "{}").await?;
        let retry = gateway.charge(key, "{}").await?;
        ensure!(upstream.effects() == 1, "{key}: {} charges", upstream.effects());
        ensure!(code(&retry) == "outcome-unknown", "{key}: {retry:?}");
        ensure!(gateway.send("POST /v1/charges", &[], "{}").await?.status == 500, "{key}: the path's stage applies");
    }
    node.until_logged(&["are not in force"]).await?;
    ensure!(node.output().matches("are not in force").count() == 1, "{}", node.output());
    // Workers and `reconcile` find the keys of their service by this name.
    let client = Client::builder().nodes([node.address().to_string()]).connect_lazy()?;
    ensure!(client.lookup(TENANT, "named").await?.context("no record")?.endpoint == "pay");
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_replayed_whichever_policy_their_path_gets_later() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let node = place.start().run().await?;
    let observed = CHARGES.replace("required", "observe");
    for (revision, policy) in (0..).zip([CHARGES.replace("/v1", "/v2").as_str(), CHARGES, observed.as_str()]) {
        apply(node.address(), revision, policy).await?;
        for lines in ["", WEBHOOK] {
            let gateway = catch_all(&place, &node, &upstream, lines).await?;
            for key in 0..=revision {
                let response = gateway.charge(&key.to_string(), "{}").await?;
                let expected = if key == revision { "executed" } else { "replayed" };
                ensure!(response.header("idempotency-status") == Some(expected), "{policy}{lines}: {response:?}");
            }
            let unused = usize::from(policy == CHARGES && lines == WEBHOOK);
            let output = gateway.until_logged("is not in force", unused).await?;
            ensure!(output.matches("is not in force").count() == unused, "{output}");
        }
    }
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_key_stays_expired_when_its_path_gets_a_policy() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let short = "[policy.short]\nendpoints = ['*']\nseverity = 'high'\nlease = '1s'\nretention = '1s'\n";
    apply(node.address(), 0, short).await?;
    let (layer, key) = (named_layer(&node)?.build(), crate::keys::tagged(1, 1)?);
    until("the key has expired", DEADLINE, async || {
        Ok((charge(&layer, &key, 201).await? == "key-expired").then_some(()))
    })
    .await?;
    apply(node.address(), 1, &format!("{short}{CHARGES}")).await?;
    ensure!(charge(&layer, &key, 201).await? == "key-expired");
    node.stop().await
}

#[tokio::test]
async fn a_layer_with_another_name_holds_a_failed_charge_or_warns() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    apply(node.address(), 0, &format!("{CHARGES}{SHORT_LEASES}")).await?;
    let log = place.root().join("layer.log");
    let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(File::create(&log)?)).finish();
    let _logging = tracing::subscriber::set_default(subscriber);
    for (key, builder) in
        [("defaults", named_layer(&node)?), ("critical", named_layer(&node)?.rules(Rules::of(Severity::Critical)))]
    {
        let layer = builder.build();
        charge(&layer, key, 500).await?;
        let retry = charge(&layer, key, 201).await?;
        ensure!(retry == "outcome-unknown", "{key}: {retry}");
    }
    ensure!(!fs::read_to_string(&log)?.contains("the retry runs again"));
    let layer = named_layer(&node)?.rules(Rules::default().repeatable()).compare_locally().build();
    charge(&layer, "hidden", 201).await?;
    until("a warning", DEADLINE, async || Ok(fs::read_to_string(&log)?.contains("is not in force").then_some(())))
        .await?;
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_forwards_the_path_to_its_leader() -> anyhow::Result<()> {
    with_cluster(ClusterConfig::default(), async |cluster| {
        apply(cluster.process(1)?.address(), 0, &format!("{CHARGES}{SHORT_LEASES}")).await?;
        cluster.until_caught_up().await?;
        for node in cluster.nodes() {
            let address = cluster.process(node)?.address();
            for key in (0..3).map(|number| format!("order-{node}-{number}")) {
                let request = json!({ "method": "POST", "path": "/v1/charges" });
                let call =
                    json!({ "tenant": TENANT, "key": key, "endpoint": "pay", "lease_ms": 300, "request": request });
                until("the key is held", DEADLINE, async || {
                    let response = crate::http::post(address, "/v1/reserve", &call).await?.json()?;
                    ensure!(response.get("possible_duplicate") != Some(&true.into()), "{response}");
                    Ok(response.to_string().replace('_', "-").contains("outcome-unknown").then_some(()))
                })
                .await?;
            }
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_policy_for_all_paths_holds_requests_to_the_root_and_no_jobs() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    apply(node.address(), 0, &CHARGES.replace("/v1/charges", "/*")).await?;
    let client = Client::builder().nodes([node.address().to_string()]).connect_lazy()?;
    let call = |key: &str, endpoint: &str| {
        let call = Reserve::new(TENANT, key).endpoint(endpoint).repeatable();
        call.lease(Duration::from_secs(1)).wait(Duration::from_secs(30))
    };
    let headers = [("content-type", "application/json"), ("host", "shop.example")];
    let [json, host] = headers.map(|(name, value)| (name.to_owned(), Bytes::from(value)));
    let cases = [
        (call("job", "mails").request("POST", "/", [json.clone()], "{}"), false),
        (call("request", "pay").request("POST", "/", [json.clone(), host], "{}"), true),
        (call("route", "POST pay.example/").request("POST", "/", [json.clone()], "{}"), true),
        (
            call("gateway", "pay").request("POST", "/", [json.clone()], "{}").on_behalf_of("holdfast-gateway/0.5.0"),
            true,
        ),
    ];
    for (call, is_held) in cases {
        let Outcome::Granted(first) = client.reserve(call.clone()).await? else { bail!("{call:?} is not granted") };
        first.start()?;
        match client.reserve(call.clone()).await? {
            Outcome::OutcomeUnknown { .. } if is_held => {}
            Outcome::Granted(grant) if !is_held && grant.possible_duplicate() => {}
            other => bail!("the retry of {call:?} gets {other:?}"),
        }
    }
    node.stop().await
}

/// Starts a gateway whose one route has these additional lines.
async fn catch_all(place: &TestFolder, node: &Node, upstream: &Upstream, lines: &str) -> anyhow::Result<Gateway> {
    let (store, upstream) = (node.address(), upstream.address);
    let file = place.root().join(format!("gateway-{}.toml", upstream.port()));
    let route = format!("[[route]]\npath = '/{{*rest}}'\nupstream = ['http://{upstream}']\n{lines}");
    fs::write(&file, format!("nodes = ['{store}']\ntenant = '{TENANT}'\n{route}"))?;
    Gateway::start(place, &["--config", &file.to_string_lossy()]).await
}

fn named_layer(node: &Node) -> anyhow::Result<Builder> {
    let client = Client::builder().nodes([node.address().to_string()]).connect_lazy()?;
    Ok(IdempotencyLayer::builder(client).tenant(TENANT).endpoint("pay"))
}

/// Returns the verdict on a charge that the service would answer with this status.
async fn charge(layer: &IdempotencyLayer, key: &str, status: u16) -> anyhow::Result<&'static str> {
    let response = ::http::Response::builder().status(status).body(Full::<Bytes>::default())?;
    let service = tower::service_fn(move |_: ::http::Request<LayerBody<Full<Bytes>>>| {
        std::future::ready(Ok::<_, Infallible>(response.clone()))
    });
    let request = ::http::Request::post("/v1/charges").header("idempotency-key", key).body(Full::<Bytes>::default())?;
    let response = layer.layer(service).oneshot(request).await?;
    Ok(response.extensions().get::<Verdict>().context("no verdict")?.as_str())
}
