//! Settings that end a start, the rule for listening beyond loopback, the admin socket, and `holdfast dev`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::ensure;
use rcgen::ExtendedKeyUsagePurpose::ServerAuth;

use super::{run, server};
use crate::certificates::{Authority, NODE_NAME};
use crate::harness::{NodeCommand, START_DEADLINE, TestFolder, until};
use crate::{foreign, http};

/// Checks that a node ends with `code`, and returns its output.
async fn output_of(command: NodeCommand, code: i32) -> anyhow::Result<String> {
    let mut node = command.spawn()?;
    ensure!(node.wait(START_DEADLINE).await?.code() == Some(code), "{command:?}: {}", node.output());
    Ok(node.output())
}

#[tokio::test]
async fn a_wrong_setting_ends_the_start_and_is_named() -> anyhow::Result<()> {
    let folder = TestFolder::new()?;
    let ca = Authority::new(folder.root(), "ours")?;
    let (own, client, foreign) = (ca.node()?, ca.client()?, Authority::new(folder.root(), "theirs")?.node()?);
    let server_only = ca.issue("server", &[NODE_NAME], |params| params.extended_key_usages = vec![ServerAuth])?;
    let valid = || own.on_peer_port(own.on_client_port(server(&folder)));
    let with = |flag, value: &str| valid().without(flag).flag(flag, value);
    for (command, setting, why) in [
        (with("--tls-cert", "missing.pem"), " tls_cert: ", "missing.pem cannot be read"),
        (with("--tls-key", &client.key), " tls_key: ", "is not the key of"),
        (with("--tls-client-ca", &own.key), " tls_client_ca: ", "key.pem"),
        (with("--peer-tls-key", &client.key), "peer_tls_key: ", "is not the key of"),
        (with("--peer-tls-client-ca", &foreign.ca), "peer_tls_client_ca", "not from a trusted CA"),
        (with("--peer-names", "other.test"), "peer_names", NODE_NAME),
        (with("--tls", "prefer"), " tls = ", "use allow"),
        (with("--auth", "on"), "auth = ", "off, observe and require"),
        (valid().without("--peer-names"), "peer_names", "is not set"),
        (valid().without("--peer-tls-client-ca"), "peer_tls_client_ca", "is not set"),
        (valid().without("--tls-cert"), " tls_cert", "is not set"),
        (ca.expired()?.on_client_port(server(&folder)), " tls_cert: ", "until 2020-01-02"),
        (server_only.on_peer_port(server(&folder)), "peer_tls_cert: ", "client authentication"),
    ] {
        for command in [command.clone(), command.switch("--check")] {
            let output = output_of(command, 2).await?;
            ensure!(output.contains(setting) && output.contains(why), "{setting}{why}: {output}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_certificate_without_the_address_is_a_warning_of_the_check_and_of_the_start() -> anyhow::Result<()> {
    let folder = TestFolder::new()?;
    let names = ["one.test", "*.eu.holdfast.test", "127.0.0.9", "::1"];
    let node = Authority::new(folder.root(), "ours")?.issue("node", &names, |_| {})?.on_client_port(server(&folder));
    let check = |host: &str| node.clone().flag("--advertise", format!("{host}:7400")).switch("--check");
    for host in ["ONE.test", "one.test.", "a.eu.holdfast.test", "127.0.0.9", "[0::1]"] {
        ensure!(!output_of(check(host), 0).await?.contains("lacks"), "{host}");
    }
    // "node" is the common name, which clients ignore.
    for host in ["two.test", "a.b.eu.holdfast.test", "127.0.0.8", "[::2]", "node"] {
        let output = output_of(check(host), 0).await?;
        ensure!(output.contains(&format!("lacks {},", host.trim_matches(['[', ']']))), "{output}");
    }
    let without_advertise = output_of(node.clone().switch("--check"), 0).await?;
    ensure!(without_advertise.contains("warning: tls_cert: "), "{without_advertise}");
    let running = node.flag("--advertise", "127.0.0.8:7400").run_secured().await?;
    running.until_logged(&["WARN", "lacks 127.0.0.8"]).await
}

#[tokio::test]
async fn beyond_loopback_a_node_needs_require_or_insecure() -> anyhow::Result<()> {
    let folder = TestFolder::new()?;
    let own = Authority::new(folder.root(), "ours")?.issue("node", &[NODE_NAME, "192.0.2.1"], |_| {})?;
    // With `--check` no port is opened.
    let check = NodeCommand::member(folder.data(), "192.0.2.1:7400".parse()?).flag("--region", "eu").switch("--check");
    let secure =
        own.on_peer_port(own.on_client_port(check)).flag("--peer-listen", "192.0.2.1:7401").flag("--auth", "require");
    ensure!(!output_of(secure.clone(), 0).await?.contains("warning"));
    for (flag, mode, named) in [
        ("--tls", "allow", " tls = allow"),
        ("--auth", "observe", "auth = observe"),
        ("--peer-tls", "prefer", "peer_tls = prefer"),
    ] {
        let weaker = secure.clone().without(flag).flag(flag, mode);
        let error = output_of(weaker.clone(), 2).await?;
        ensure!(error.contains("insecure = false") && error.contains(named), "{error}");
        let warning = output_of(weaker.switch("--insecure"), 0).await?;
        ensure!(warning.contains("warning: insecure is set") && warning.contains(named), "{warning}");
    }
    let error = output_of(secure.without("--peer-names"), 2).await?;
    ensure!(!error.contains("insecure"), "one mistake is reported as two: {error}");
    server(&folder).switch("--insecure").spawn()?.until_logged(&["WARN", "insecure is set", "remove it"]).await
}

#[tokio::test]
async fn a_node_that_requires_tokens_admits_no_unknown_node_on_loopback() -> anyhow::Result<()> {
    let folder = TestFolder::new()?;
    let own = Authority::new(folder.root(), "ours")?.issue("node", &[NODE_NAME], |_| {})?;
    let open = server(&folder).flag("--auth", "require").flag("--peer-listen", "127.0.0.1:7401").switch("--check");
    for weak in [open.clone(), own.on_peer_port(open.clone()).without("--peer-tls").flag("--peer-tls", "allow")] {
        ensure!(output_of(weak.clone(), 2).await?.contains("can join as a node"));
        ensure!(output_of(weak.switch("--insecure"), 0).await?.contains("can join as a node"));
    }
    output_of(own.on_peer_port(open), 0).await.map(drop)
}

#[tokio::test]
async fn the_health_port_can_serve_probes_without_metrics() -> anyhow::Result<()> {
    let folder = TestFolder::new()?;
    let node = server(&folder).switch("--health-metrics=false").run().await?;
    let health = node.health_address().await?;
    assert_eq!(http::get(health, "/metrics").await?.status, 404);
    assert_eq!(http::get(health, "/livez").await?.status, 200);
    Ok(())
}

#[tokio::test]
async fn the_admin_socket_is_private_and_belongs_to_the_running_node() -> anyhow::Result<()> {
    let folder = TestFolder::new()?;
    for data in [folder.root().join("short"), folder.root().join("long".repeat(40))] {
        let (socket, without_auth) =
            (data.join("admin.sock"), NodeCommand::new(&data).server().flag("--partitions", 1));
        let command = without_auth.clone().flag("--auth", "require");
        command.run_secured().await?.kill()?;
        ensure!(socket.exists(), "a crash leaves the file");
        let node = command.run_secured().await?;
        // A second process does not get the lock of the directory, and must not touch the socket.
        output_of(command, 1).await?;
        assert_eq!(fs::metadata(&socket)?.permissions().mode() & 0o777, 0o600);
        let mut curl = foreign::program("curl");
        curl.args(["-sS", "--unix-socket", "admin.sock", "http://localhost/metrics"]).current_dir(&data);
        let (_, page) = run(curl).await?;
        ensure!(page.contains("holdfast_node_info{"), "{page}");
        node.stop().await?;
        ensure!(!socket.exists(), "after a shutdown");
        let _node = without_auth.run().await?;
        ensure!(!socket.exists(), "with auth = off");
    }
    Ok(())
}

#[tokio::test]
async fn the_commands_that_dev_prints_get_a_grant() -> anyhow::Result<()> {
    let folder = TestFolder::new()?;
    let data = folder.root().join("it's data");
    let command = NodeCommand::new(&data).switch("--tls").switch("--auth");
    let node = command.run_secured().await?;
    node.until_logged(&["Press Ctrl-C"]).await?;
    let output = node.output();
    let script: Vec<&str> = output.lines().filter(|line| line.starts_with("  ")).collect();
    let mut shell = foreign::program("sh");
    shell.args(["-ec", &format!("holdfast() {{ \"$0\" \"$@\"; }}\n{}", script.join("\n")), crate::binary()]);
    let (code, response) = run(shell).await?;
    ensure!(code == Some(0) && response.contains("\"granted\""), "{output}\n{response}");
    assert_eq!(fs::metadata(data.join("tls/client.key"))?.permissions().mode() & 0o777, 0o600);

    let ca = fs::read(data.join("tls/ca.pem"))?;
    node.stop().await?;
    command.run_secured().await?.stop().await?;
    ensure!(fs::read(data.join("tls/ca.pem"))? == ca, "a restart keeps the certificates");
    Ok(())
}

#[tokio::test]
async fn a_certificate_that_has_expired_in_use_fails_the_status_but_a_former_ca_does_not() -> anyhow::Result<()> {
    let folder = TestFolder::new()?;
    let ca = Authority::new(folder.root(), "ours")?;
    let (own, expired) = (ca.node()?, fs::read_to_string(ca.expired()?.cert)?);
    fs::write(&own.ca, fs::read_to_string(&own.ca)? + &expired)?;
    let node = own.on_client_port(server(&folder)).flag("--tls", "allow").run().await?;
    let until_status = async |expected: i32, kind: &str| {
        until(kind, START_DEADLINE, async || {
            let mut status = std::process::Command::new(crate::binary());
            status.args(["ctl", "--address", &node.address().to_string(), "status", "--output", "json"]);
            let (code, output) = run(status).await?;
            Ok((code == Some(expected) && output.contains(kind)).then_some(()))
        })
        .await
    };
    until_status(0, "certificate_expires").await?;
    // A node refuses a file whose first certificate has expired, so here a later one of the chain has.
    fs::write(&own.cert, fs::read_to_string(&own.cert)? + &expired)?;
    until_status(1, "certificate_expired").await
}
