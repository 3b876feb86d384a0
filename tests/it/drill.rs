//! `holdfast drill` passes on correct nodes. Behind a proxy that changes a node's answers, the steps for the violated
//! guarantee fail.

use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::process::{Command, ExitStatus, Stdio};

use anyhow::{Context as _, ensure};
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures_util::future::try_join_all;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reserve_response::Outcome;
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use rustix::process::{Pid, Signal, kill_process};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::service::Routes;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server};
use tower::ServiceExt as _;

use crate::client;
use crate::cluster::{self, ClusterConfig, SERVING_DEADLINE};
use crate::harness::{STOP_DEADLINE, TestFolder, until};
use crate::policies;
use crate::regions::{REGIONS, until_granted};

/// Size of the header of a gRPC message in bytes: a flag for compression, and the length.
const FRAME_HEAD_BYTES: usize = 5;

fn command(addresses: &str, words: &[&str]) -> Command {
    let mut command = Command::new(crate::binary());
    command.args(["drill", "--actor", "a-test", "--address", addresses]).args(words).stdin(Stdio::null());
    command
}

/// Runs a drill. Returns its exit status and output.
async fn drill(addresses: &str, words: &[&str]) -> anyhow::Result<(ExitStatus, String)> {
    let mut command = command(addresses, words);
    let run = tokio::task::spawn_blocking(move || command.output()).await??;
    Ok((run.status, format!("{}{}", String::from_utf8_lossy(&run.stdout), String::from_utf8_lossy(&run.stderr))))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sound_node_passes_and_keeps_the_verdict() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().server().flag("--tenants", "registered").critical().run().await?;
    let address = &node.address().to_string();

    let (ended, shown) = drill(address, &[]).await?;
    ensure!(ended.code() == Some(2) && shown.contains("tenant create drill --max-keys"), "{ended}: {shown}");
    policies::create(node.address(), "drill", api::TenantLimits::default()).await?;

    let metrics = place.root().join("drill.prom");
    let (ended, shown) = drill(address, &["--metrics-file", &metrics.display().to_string()]).await?;
    ensure!(ended.success() && shown.contains("\npassed. 6 of 7 steps passed"), "{ended}: {shown}");
    let metrics = std::fs::read_to_string(metrics)?;
    ensure!(metrics.contains(r#"holdfast_drill_step{tenant="drill",step="crash",result="passed"} 1"#), "{metrics}");

    // Repeated drills, until a signal ends them.
    let out = place.root().join("drills");
    let mut drilling = command(address, &["--every", "1h", "--json"]).stdout(std::fs::File::create(&out)?).spawn()?;
    let line = until("it has drilled", STOP_DEADLINE, async || {
        Ok(std::fs::read_to_string(&out)?.strip_suffix('\n').map(str::to_owned))
    });
    let document: serde_json::Value = serde_json::from_str(&line.await?)?;
    ensure!(document["version"] == 1 && document["result"] == "passed", "{document}");
    kill_process(Pid::from_child(&drilling), Signal::INT)?;
    let ended = until("it ends", STOP_DEADLINE, async || Ok(drilling.try_wait()?)).await?;
    ensure!(ended.success(), "{ended}");

    let audit =
        Command::new(crate::binary()).args(["ctl", "--address", address, "audit", "--action", "drill"]).output()?;
    let audit = String::from_utf8_lossy(&audit.stdout).into_owned();
    ensure!(audit.matches("a-test: drill tenant drill, passed: a drill\n").count() == 2, "{audit}");

    // This tenant has keys of another endpoint.
    policies::create(node.address(), crate::key_calls::TENANT, api::TenantLimits::default()).await?;
    crate::key_calls::ReserveCall::new("order-1", 1).granted(&client::Client::grpc(node.address())?).await?;
    let (ended, shown) = drill(address, &["--tenant", crate::key_calls::TENANT]).await?;
    ensure!(ended.code() == Some(2) && shown.contains("a tenant of its own"), "{ended}: {shown}");
    node.stop().await?;
    let (ended, shown) = drill(address, &[]).await?;
    ensure!(ended.code() == Some(3) && shown.contains("not-judged: ready"), "{ended}: {shown}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_home_moves_and_returns_while_customers_pay() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        for home in REGIONS {
            until_granted(cluster, 2, home).await?;
        }
        let addresses = [cluster.addresses(1)?.api, cluster.addresses(2)?.api, cluster.addresses(3)?.api]
            .map(|api| api.to_string());
        let (ended, output) = drill(&addresses.join(","), &["--failover", "eu", "--to", "us"]).await?;
        ensure!(ended.success() && output.contains("\npassed. 7 of 7 steps passed"), "{ended}: {output}");
        cluster.until_replicated().await?;
        let ledger = cluster.conflicts(1).await?;
        ensure!(ledger.is_empty(), "payments ran twice: {ledger:?}");

        // Two regions may grant such a key: that violates no guarantee.
        let policy = "[policy.drill]\nendpoints = [\"POST /drill\"]\nseverity = \"low\"\n";
        policies::apply(cluster.addresses(1)?.api, 0, policy).await?;
        until("every region has the policy", SERVING_DEADLINE, async || {
            let (ended, output) = drill(&addresses.join(","), &[]).await?;
            Ok((ended.code() == Some(2) && output.contains("POST /drill is `local`")).then_some(()))
        })
        .await
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn payments_in_flight_are_settled_when_their_region_is_killed() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        for home in REGIONS {
            until_granted(cluster, 2, home).await?;
        }
        let addresses = format!("{},{}", cluster.addresses(1)?.api, cluster.addresses(2)?.api);
        let mut running =
            command(&addresses, &["--outage", "eu"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let mut prompts = BufReader::new(running.stderr.take().context("no stderr")?).lines().map_while(Result::ok);
        let is_asked = tokio::task::block_in_place(|| prompts.any(|line| line.contains("disconnect region eu now")));
        cluster.kill(1)?;
        let run = tokio::task::spawn_blocking(move || running.wait_with_output()).await??;
        let output = String::from_utf8_lossy(&run.stdout);
        ensure!(is_asked && run.status.success(), "{}: {output}", run.status);
        ensure!(
            output.contains("1 completed in another region") && output.contains("in doubt and resolved"),
            "{output}"
        );
        ensure!(prompts.next().is_none(), "the drill is not in the audit log");
        Ok(())
    })
    .await
}

/// Changes an answer.
type Tampering = fn(&mut Outcome);

/// Each change, and the steps that detect it.
const TAMPERINGS: [(&str, Tampering, &str); 5] = [
    (
        "a byte of each replay is another",
        |outcome| {
            if let Outcome::Replay(api::Replay { envelope: Some(envelope), .. }) = outcome {
                envelope.body = envelope.body.iter().map(|byte| if *byte == 200 { 201 } else { *byte }).collect();
            }
        },
        "lost-answer, replay, at-once, crash",
    ),
    (
        "a key is granted while an attempt runs",
        |outcome| {
            if let Outcome::InProgress(_) = outcome {
                *outcome = Outcome::Granted(api::Granted {
                    token: "1.99.x".to_owned(),
                    fencing: Some(api::FencingToken { epoch: 1, sequence: 1 << 40 }),
                    start_within_ms: 10_000,
                    attempt: 1,
                    ..api::Granted::default()
                });
            }
        },
        "lost-answer, at-once, crash",
    ),
    (
        "another request gets the first response",
        |outcome| {
            if let Outcome::Mismatch(_) = outcome {
                *outcome = Outcome::Replay(api::Replay::default());
            }
        },
        "payload",
    ),
    (
        "no grant is flagged",
        |outcome| {
            if let Outcome::Granted(grant) = outcome {
                grant.possible_duplicate = false;
            }
        },
        "crash",
    ),
    (
        "fencing tokens do not grow",
        |outcome| {
            if let Outcome::Granted(grant) = outcome {
                grant.fencing = Some(api::FencingToken { epoch: 1, sequence: 1 });
            }
        },
        "crash",
    ),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_promise_is_found_by_its_steps() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    // Under this severity the attempt after a crash is flagged.
    let node = place.start().flag("--severity", "medium").run().await?;
    let drills = TAMPERINGS.map(async |(what, lie, steps)| {
        let (address, _serving) = tampering_proxy(node.address(), lie)?;
        let (ended, text) = drill(&address.to_string(), &[]).await?;
        ensure!(ended.code() == Some(1) && text.contains(&format!("\nfailed: {steps}. ")), "{what}: {ended}: {text}");
        Ok(())
    });
    try_join_all(drills).await?;
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drill_releases_the_local_grants_that_it_refuses() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let (address, _serving) = tampering_proxy(node.address(), |outcome| {
        if let Outcome::Granted(api::Granted { fencing: Some(fencing), .. }) = outcome {
            fencing.epoch = 0;
        }
    })?;
    let (ended, text) = drill(&address.to_string(), &[]).await?;
    ensure!(ended.code() == Some(2) && text.contains("POST /drill is `local`"), "{ended}: {text}");
    let page = String::from_utf8(crate::http::get(node.address(), "/metrics").await?.body)?;
    let gauges: Vec<_> = page.lines().filter(|line| line.starts_with("holdfast_keys_in_progress{")).collect();
    ensure!(!gauges.is_empty() && gauges.iter().all(|line| line.ends_with(" 0")), "{gauges:?}");
    node.stop().await
}

/// Starts a proxy in front of a node that forwards every call, and changes the answers to Reserve.
fn tampering_proxy(node: SocketAddr, lie: Tampering) -> anyhow::Result<(SocketAddr, JoinSet<()>)> {
    let (channel, incoming) = (client::channel(node)?, TcpIncoming::bind(SocketAddr::from(([127, 0, 0, 1], 0)))?);
    let address = incoming.local_addr()?;
    let pass = move |request: Request| {
        let channel = channel.clone();
        async move { forward(channel, request, lie).await.unwrap_or_else(|e| Status::internal(e.to_string()).into_http()) }
    };
    let routes = Routes::from(axum::Router::new().fallback(pass));
    let mut serving = JoinSet::new();
    serving.spawn(async move { drop(Server::builder().add_routes(routes).serve_with_incoming(incoming).await) });
    Ok((address, serving))
}

async fn forward(channel: Channel, request: Request, lie: Tampering) -> anyhow::Result<Response> {
    let is_reserve = request.uri().path().ends_with("/Reserve");
    let (mut head, body) = channel.oneshot(request.map(tonic::body::Body::new)).await?.into_parts();
    let body = body.collect().await?;
    let (trailers, mut bytes) = (body.trailers().cloned(), body.to_bytes());
    if let Some(message) = bytes.get(FRAME_HEAD_BYTES..).filter(|_| is_reserve) {
        let mut answer = api::ReserveResponse::decode(message)?;
        lie(answer.outcome.as_mut().context("no outcome")?);
        let message = answer.encode_to_vec();
        head.headers.remove(http::header::CONTENT_LENGTH);
        bytes = [&[0][..], &u32::try_from(message.len())?.to_be_bytes(), &message].concat().into();
    }
    let body = Full::<Bytes>::new(bytes).with_trailers(async move { trailers.map(Ok) });
    Ok(Response::from_parts(head, axum::body::Body::new(body)))
}
