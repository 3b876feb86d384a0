//! The health port of one node: what it reports at the start and at the end, and slow clients.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{bail, ensure};
use holdfast::base::limits::SHUTDOWN_MARGIN_MS;
use holdfast_client::proto::v1::reserve_response::Outcome;
use rustix::process::Signal;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use crate::client::Client;
use crate::clock;
use crate::cluster::{CLUSTER_ID, region_file};
use crate::harness::{self, Node, NodeCommand, START_DEADLINE, STOP_DEADLINE, TestFolder};
use crate::http;
use crate::key_calls::ReserveCall;
use crate::machine_faults::{self, Requirement, Strace, SyncFault};
use crate::netns::{Network, NodeAddresses, available};

/// Status and body of a response.
async fn get(address: SocketAddr, path: &str) -> anyhow::Result<(u16, String)> {
    let answer = http::get(address, path).await?;
    Ok((answer.status, String::from_utf8(answer.body)?))
}

/// Checks that a node is alive, has metrics, and is not ready for this reason.
pub(crate) async fn check_waiting(node: &Node, reason: &str) -> anyhow::Result<()> {
    let health = node.health_address().await?;
    harness::until(reason, START_DEADLINE, async || {
        ensure!(get(health, "/livez").await? == (200, "ok\n".to_owned()));
        let (status, why) = get(health, "/readyz").await?;
        ensure!(status == 503, "{status}: {why}");
        Ok(why.contains(reason).then_some(()))
    })
    .await?;
    let (status, page) = get(health, "/metrics").await?;
    ensure!(status == 200 && page.contains("\nholdfast_build_info{version=\""), "{page}");
    Ok(())
}

#[tokio::test]
async fn a_node_that_waits_for_others_is_alive_says_why_it_is_not_ready_and_refuses_clients() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let mut network = Network::Loopback;
    let (mut founders, added) = (BTreeMap::new(), network.add_node(4)?);
    for number in 1..=3 {
        founders.insert(number, network.add_node(number)?);
    }
    let file = place.root().join("region.toml");
    std::fs::write(&file, region_file(CLUSTER_ID, 1, &founders)?)?;
    let start = |number: u64, own: NodeAddresses| {
        let start = NodeCommand::member(&place.root().join(number.to_string()), own.api);
        start.flag("--node-id", number).flag("--peer-listen", own.peer)
    };
    let founder = start(1, founders[&1]).flag("--region-file", file.display()).spawn()?;
    check_waiting(&founder, "waiting for the other nodes that create the cluster").await?;
    // The founder replies, but it is in no cluster yet.
    let joins = start(4, added).flag("--join", founders[&1].peer).spawn()?;
    check_waiting(&joins, "waiting for a member of the cluster that this node joins").await?;
    // A port that took connections without serving them would cost each caller its time limit.
    for address in [founders[&1].api, added.api] {
        let connected = TcpStream::connect(address).await.map_err(|error| error.kind());
        ensure!(matches!(connected, Err(ErrorKind::ConnectionRefused)), "{address}: {connected:?}");
    }
    Ok(())
}

/// How long the node in the next test serves after SIGTERM.
const LINGER_MS: u64 = 6_000;

#[tokio::test]
async fn a_node_that_stops_says_so_first_and_then_refuses_calls() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let start = place.start().server().flag("--linger-ms", LINGER_MS);
    let mut node = start.run().await?;
    let (health, client) = (node.health_address().await?, Client::http(node.address()));
    ensure!(get(health, "/readyz").await? == (200, "ok\n".to_owned()));
    node.signal(Signal::TERM)?;
    let stopped_at = clock::now();
    harness::until("/readyz fails", Duration::from_millis(LINGER_MS / 4), async || {
        let (status, why) = get(health, "/readyz").await?;
        Ok((status == 503 && why == "shutting down\n").then_some(()))
    })
    .await?;
    let mut granted = 0_u64;
    while clock::now() < stopped_at + Duration::from_millis(LINGER_MS * 3 / 4) {
        granted += 1;
        ReserveCall::new(&format!("late-{granted}"), 1).granted(&client).await?;
        ensure!(get(health, "/livez").await?.0 == 200);
    }
    ensure!(granted > 0 && node.wait(STOP_DEADLINE).await?.success(), "{}", node.output());

    let mut node = start.run().await?;
    node.signal(Signal::TERM)?;
    harness::until("the first signal is noticed", STOP_DEADLINE, async || {
        Ok(node.output().contains("shutting down").then_some(()))
    })
    .await?;
    node.signal(Signal::TERM)?;
    let status = node.wait(Duration::from_millis(LINGER_MS / 2)).await?;
    ensure!(status.code() == Some(130), "a second signal ends the process at once: {status}");
    Ok(())
}

/// How long each sync takes in the next test. A shutdown syncs every partition.
const SYNC_DELAY: Duration = Duration::from_secs(8);

#[tokio::test]
async fn a_shutdown_ends_in_time_on_a_disk_that_hardly_responds() -> anyhow::Result<()> {
    if !machine_faults::available(&[Requirement::Strace])? {
        return Ok(());
    }
    let place = TestFolder::new()?;
    let start = place.start().server().flag("--drain-ms", 0);
    let mut node = start.run().await?;
    ReserveCall::new("acknowledged", 1).granted(&Client::http(node.address())).await?;
    let _slow = Strace::attach(node.pid(), SyncFault::Delayed(SYNC_DELAY), place.root()).await?;
    node.signal(Signal::TERM)?;
    // strace holds the process until the current sync ends.
    let status = node.wait(Duration::from_millis(SHUTDOWN_MARGIN_MS) + 2 * SYNC_DELAY).await?;
    ensure!(status.success() && node.output().contains("the shutdown takes too long"), "{status}: {}", node.output());
    let node = start.run().await?;
    let again = ReserveCall::new("acknowledged", 2).outcome(&Client::http(node.address())).await?;
    ensure!(matches!(again, Outcome::InProgress(_)), "the grant is lost: {again:?}");
    node.stop().await
}

#[tokio::test]
async fn slow_clients_do_not_keep_out_a_prober() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().server().run().await?;
    let health = node.health_address().await?;
    let mut slow = Vec::new();
    for _ in 0..200 {
        let mut client = TcpStream::connect(health).await?;
        client.write_all(b"GET /metrics HTTP/1.1\r\nhost: ").await?;
        slow.push(client);
    }
    let asked = clock::now();
    ensure!(get(health, "/livez").await? == (200, "ok\n".to_owned()));
    ensure!(clock::now() < asked + Duration::from_secs(2), "the prober waited for slow clients");

    let long = format!("GET /livez HTTP/1.1\r\nhost: a\r\nx: {}\r\n\r\n", "x".repeat(64 * 1024));
    let refused = http::send_raw(health, long.as_bytes(), http::DEADLINE).await;
    ensure!(!refused.as_ref().is_ok_and(|answer| answer.status == 200), "{refused:?}");
    for (path, status) in [("/v1/status", 404), ("/healthz", 404)] {
        ensure!(get(health, path).await?.0 == status, "{path} is not served here");
    }
    node.stop().await
}

#[tokio::test]
async fn only_a_health_port_that_was_set_has_to_be_free() -> anyhow::Result<()> {
    if !available()? {
        return Ok(());
    }
    let place = TestFolder::new()?;
    let mut network = Network::new()?;
    let address = network.add_node(1)?.api;
    // Both nodes are in one network namespace, with the default address of the health port.
    let wrapper = network.wrapper(1).into_iter().chain(["env", "-u", "HOLDFAST_HEALTH_LISTEN"].map(str::to_owned));
    let wrapper: Vec<String> = wrapper.collect();
    let start = |name: &str, port: u16| {
        let listen = SocketAddr::new(address.ip(), port);
        let start = NodeCommand::member(&place.root().join(name), listen).flag("--region", "local");
        start.switch("--insecure").wrapped_by(wrapper.clone())
    };
    let first = start("first", 7_400).run().await?;
    first.until_logged(&["health_listen=127.0.0.1:7402"]).await?;
    let second = start("second", 7_500).run().await?;
    second.until_logged(&["WARN", "no health port at its default address"]).await?;
    match start("third", 7_600).flag("--health-listen", "127.0.0.1:7402").try_run().await? {
        Ok(_) => bail!("it started without the port that was set"),
        Err(refused) => {
            ensure!(refused.status.and_then(|status| status.code()) == Some(1), "{:?}", refused.status);
            ensure!(refused.output.contains("cannot listen on 127.0.0.1:7402"), "{}", refused.output);
        }
    }
    second.stop().await?;
    first.stop().await
}
