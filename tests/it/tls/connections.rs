//! Who gets a connection, what is logged about the others, and how changed files are used.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::time::Duration;

use anyhow::ensure;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{curl, run, server};
use crate::certificates::{Authority, CLIENT_NAME, Identity, NODE_NAME};
use crate::harness::{self, NodeCommand, TestFolder};
use crate::metrics::Scraped;
use crate::{clock, foreign, http};

const DEADLINE: Duration = Duration::from_secs(30);

#[tokio::test]
async fn openssl_curl_and_grpcurl_get_in_with_the_right_certificate() -> anyhow::Result<()> {
    let python = foreign::python().await?;
    let folder = TestFolder::new()?;
    let ca = Authority::new(folder.root(), "ours")?;
    let node = ca.node()?.on_client_port(server(&folder)).run_secured().await?;
    let (client, address) = (ca.client()?, node.address().to_string());
    let (request, session) = (folder.root().join("request"), folder.root().join("session"));
    fs::write(&request, "GET /healthz HTTP/1.0\r\n\r\n")?;
    for (flag, version) in [("-tls1_2", "New, TLSv1.2"), ("-tls1_3", "New, TLSv1.3")] {
        let mut openssl = foreign::program("openssl");
        openssl.args(["s_client", flag, "-ign_eof", "-verify_return_error", "-connect", &address]);
        openssl.args(["-CAfile", &client.ca, "-cert", &client.cert, "-key", &client.key]);
        openssl.arg("-sess_out").arg(&session).stdin(File::open(&request)?);
        let (code, output) = run(openssl).await?;
        ensure!(code == Some(0) && output.contains(version) && output.contains("200 OK"), "{output}");
        ensure!(!session.exists(), "the session can be resumed: {output}");
    }
    assert_eq!(curl(node.address(), &client.ca, Some(&client), &[]).await?, "200 2");
    assert_eq!(curl(node.address(), &client.ca, Some(&client), &["--http1.1"]).await?, "200 1.1");
    let mut grpcurl = foreign::program(python.with_file_name("grpcurl"));
    grpcurl.args(["-cacert", &client.ca, "-cert", &client.cert, "-key", &client.key]);
    // This version lacks v1 of the reflection service.
    grpcurl.args(["-import-path", "proto", "-proto", "holdfast/v1/reservations.proto"]).current_dir(crate::REPOSITORY);
    grpcurl.args([&address, "holdfast.v1.Reservations/Topology"]);
    let (code, output) = run(grpcurl).await?;
    ensure!(code == Some(0) && output.contains("\"leaders\""), "{output}");
    node.stop().await
}

#[tokio::test]
async fn wrong_callers_are_refused_and_logged_on_both_ports() -> anyhow::Result<()> {
    let folder = TestFolder::new()?;
    let ca = Authority::new(folder.root(), "ours")?;
    let (own, expired, foreign) = (ca.node()?, ca.expired()?, Authority::new(folder.root(), "theirs")?.node()?);
    let peer = harness::free_address()?;
    let node = own.on_peer_port(own.on_client_port(server(&folder))).flag("--peer-listen", peer).run_secured().await?;
    for (port, address) in [("port=\"listen\"", node.address()), ("port=\"peer_listen\"", peer)] {
        let cases: [(_, &[&str]); 3] = [
            (Some(&expired), &["has expired", NODE_NAME, "not_after=\"2020-01-02T00:00:00Z\""]),
            (Some(&foreign), &["not from a trusted CA", NODE_NAME, "CN=theirs"]),
            (None, &["no certificate was sent"]),
        ];
        for (caller, logged) in cases {
            let response = curl(address, &own.ca, caller, &[]).await?;
            ensure!(response.starts_with("000"), "{caller:?}: {response}");
            node.until_logged(&[&["refused a connection", port, "remote=127.0.0.1:"], logged].concat()).await?;
        }
        let response = http::get(address, "/healthz").await?;
        ensure!(response.status == 400 && response.body.ends_with(b"use https://\n"), "{response:?}");
        node.until_logged(&[port, "plaintext, but TLS is required"]).await?;
        assert_eq!(curl(address, &own.ca, Some(&own), &[]).await?, "200 2");
        let page = Scraped::of(node.health_address().await?).await?;
        assert_eq!(page.value(&format!("holdfast_tls_refused_total{{{port}}}")), 4.0);
    }
    ensure!(curl(peer, &own.ca, Some(&ca.client()?), &[]).await?.starts_with("000"));
    node.until_logged(&["no name of peer_names", CLIENT_NAME]).await?;
    ensure!(curl(peer, &own.ca, Some(&own), &["--tls-max", "1.2"]).await?.starts_with("000"));
    node.until_logged(&["no common TLS version"]).await?;
    node.stop().await
}

#[tokio::test]
async fn a_node_joins_a_node_but_no_server_with_another_certificate() -> anyhow::Result<()> {
    let folder = TestFolder::new()?;
    let ca = Authority::new(folder.root(), "ours")?;
    // It has no address, so only `peer_names` identifies it.
    let own = ca.issue("node", &[NODE_NAME], |_| {})?;
    let joining = NodeCommand::member(&folder.root().join("joining"), "127.0.0.1:0".parse()?);
    let joining = own.on_peer_port(joining).flag("--node-id", 2).flag("--peer-listen", "127.0.0.1:0");
    for (identity, name, reason) in [
        (ca.issue("client", &[CLIENT_NAME, "127.0.0.1"], |_| {})?, CLIENT_NAME, "no name of peer_names"),
        (Authority::new(folder.root(), "theirs")?.node()?, NODE_NAME, "not signed by a trusted CA"),
    ] {
        let folder = TestFolder::new()?;
        let other = identity.on_client_port(server(&folder)).without("--tls-client-ca").run_secured().await?;
        let node = joining.clone().flag("--join", other.address()).spawn()?;
        node.until_logged(&["cannot call a node with TLS", name, reason, &other.address().to_string()]).await?;
    }
    let peer = harness::free_address()?;
    let _member = own.on_peer_port(server(&folder)).flag("--peer-listen", peer).run().await?;
    joining.flag("--join", peer).run().await?.check_no_panic()
}

#[tokio::test]
async fn an_unfinished_handshake_ends_after_ten_seconds_or_when_its_place_is_needed() -> anyhow::Result<()> {
    let folder = TestFolder::new()?;
    let own = Authority::new(folder.root(), "ours")?.node()?;
    let node = own.on_client_port(server(&folder)).flag("--max-connections", 2).run_secured().await?;
    let began = clock::now();
    let (mut silent, mut slow) = (TcpStream::connect(node.address()).await?, TcpStream::connect(node.address()).await?);
    slow.write_all(&[22, 3, 1]).await?;
    assert_eq!(curl(node.address(), &own.ca, Some(&own), &[]).await?, "200 2");
    assert_eq!(timeout(Duration::from_secs(1), silent.read(&mut [0])).await??, 0, "the oldest has made room");
    assert_eq!(timeout(DEADLINE, slow.read(&mut [0])).await??, 0);
    ensure!(clock::now() >= began + Duration::from_secs(10));
    node.until_logged(&["the handshake timed out"]).await?;
    assert_eq!(curl(node.address(), &own.ca, Some(&own), &[]).await?, "200 2");
    node.stop().await
}

#[tokio::test]
async fn allow_serves_both_and_counts_plaintext() -> anyhow::Result<()> {
    let folder = TestFolder::new()?;
    let own = Authority::new(folder.root(), "ours")?.node()?;
    let node =
        own.on_client_port(server(&folder)).without("--tls-client-ca").flag("--tls", "allow").run_secured().await?;
    let health = node.health_address().await?;
    let until_counted = async |expected: [f64; 2]| {
        harness::until(&format!("open and accepted: {expected:?}"), DEADLINE, async || {
            let page = Scraped::of(health).await?;
            let counts = ["connections", "accepted_total"]
                .map(|name| page.value(&format!("holdfast_plaintext_{name}{{port=\"listen\"}}")));
            Ok((counts == expected).then_some(()))
        })
        .await
    };
    assert_eq!(curl(node.address(), &own.ca, None, &[]).await?, "200 2");
    assert_eq!(http::get(node.address(), "/healthz").await?.status, 200);
    let mut open = TcpStream::connect(node.address()).await?;
    open.write_all(b"GET /healthz HTTP/1.1\r\nhost: node\r\n\r\n").await?;
    until_counted([1.0, 2.0]).await?;
    drop(open);
    until_counted([0.0, 2.0]).await
}

#[tokio::test]
async fn swapped_files_are_used_unless_they_do_not_fit() -> anyhow::Result<()> {
    const WEEK: Duration = Duration::from_secs(7 * 24 * 60 * 60);
    const FAILING: &str = "holdfast_tls_reload_failing{port=\"listen\"}";
    let folder = TestFolder::new()?;
    let old = Authority::new(folder.root(), "old")?.node()?;
    let expiry = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(clock::wall_unix_ms()) + WEEK;
    let ca = Authority::new(folder.root(), "new")?;
    let client = ca.client()?;
    let new = ca.issue("node", &["127.0.0.1"], |params| params.not_after = expiry)?;
    let (current, next) = (folder.root().join("current"), folder.root().join("next"));
    symlink("old/node", &current)?;
    let node = Identity::in_folder(&current).on_client_port(server(&folder)).run_secured().await?;
    let (address, health) = (node.address(), node.health_address().await?);

    // As Kubernetes updates a mounted secret.
    symlink("new/node", &next)?;
    fs::rename(next, current)?;
    timeout(Duration::from_secs(10), node.until_logged(&["reloaded the TLS files"])).await??;
    assert_eq!(curl(address, &new.ca, Some(&new), &[]).await?, "200 2");
    ensure!(curl(address, &new.ca, Some(&old), &[]).await?.starts_with("000"), "the old CA is still trusted");
    let remaining =
        Scraped::of(health).await?.value("holdfast_tls_certificate_remaining_seconds{setting=\"tls_cert\"}");
    ensure!((0.0..600.0).contains(&(WEEK.as_secs_f64() - remaining)), "{remaining}");

    let until_failing = async |expected: f64| {
        harness::until(&format!("{FAILING} is {expected}"), DEADLINE, async || {
            Ok((Scraped::of(health).await?.value(FAILING) == expected).then_some(()))
        })
        .await
    };
    // A reload during the swap may have read a file of each pair. Its warning and its metric are not those of this key.
    until_failing(0.0).await?;
    fs::copy(&old.key, &new.key)?;
    until_failing(1.0).await?;
    node.until_logged(&["the previous ones stay in use", "tls_key: ", "is not the key of"]).await?;
    assert_eq!(curl(address, &new.ca, Some(&client), &[]).await?, "200 2");

    fs::copy(&old.cert, &new.cert)?;
    until_failing(0.0).await?;
    assert_eq!(curl(address, &old.ca, Some(&client), &[]).await?, "200 2");
    node.stop().await
}

#[tokio::test]
async fn no_handshake_is_begun_for_a_caller_that_has_left() -> anyhow::Result<()> {
    let folder = TestFolder::new()?;
    let own = Authority::new(folder.root(), "ours")?.node()?;
    let node = own.on_client_port(server(&folder)).run_secured().await?;
    node.pause()?;
    let mut caller = TcpStream::connect(node.address()).await?;
    // An empty hello, which a handshake answers with an alert.
    caller.write_all(&[22, 3, 1, 0, 4, 1, 0, 0, 0]).await?;
    caller.shutdown().await?;
    // The system may pace the packet with the end, which would then arrive after the node has looked. 08 is CLOSE_WAIT.
    let at_the_node = format!(":{:04X} 08 ", caller.local_addr()?.port());
    let has_ended = async || Ok(fs::read_to_string("/proc/net/tcp")?.contains(&at_the_node).then_some(()));
    harness::until("the end of the connection arrives", DEADLINE, has_ended).await?;
    node.signal(Signal::CONT)?;
    let answer = timeout(DEADLINE, caller.read_u8()).await?;
    ensure!(answer.is_err(), "the node has read the hello: {answer:?}");
    node.stop().await
}
