//! What the gateway and `holdfast ctl` say about protection is what requests get, and their advice works.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use tokio::process::Command;

use super::code;
use super::process::Gateway;
use super::upstream::{Behaviour, Upstream, answer};
use crate::cluster::{ClusterConfig, with_cluster};
use crate::harness::{TestFolder, until};
use crate::http::DEADLINE;
use crate::key_calls::TENANT;
use crate::policies::apply;

const CHARGES: &str =
    "[policy.charges]\nendpoints = ['POST /v1/charges', 'refund']\nseverity = 'critical'\nlease = '2s'\n";
const REST: &str = "[policy.rest]\nendpoints = ['*']\n";
const EXPLAIN: &str = "policy explain 'POST /v1/charges'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overridden_policy_is_urgent_and_the_named_route_mends_it() -> anyhow::Result<()> {
    for rest in ["severity = 'medium'", "severity = 'high'\nstage = 'observe'"] {
        let (place, upstream) = (TestFolder::new()?, failing().await?);
        let node = place.start().run().await?;
        let store = node.address();
        apply(store, 0, &format!("{CHARGES}{REST}{rest}")).await?;
        let status = until_printed(store, "status", "the nodes started: charges\n").await?;
        ensure!(!status.contains("health.md"), "a new policy is a finding: {status}");

        let gateway = with_routes(&place, store, &upstream, &["/{*rest}"], &[]).await?;
        gateway.charge("order-1", "{}").await?;
        until_printed(store, "status", "urgent: The policy charges holds no key without a route for POST /v1/charges")
            .await?;
        until_printed(store, EXPLAIN, "which has the policy rest").await?;

        let gateway = with_routes(&place, store, &upstream, &["/v1/charges", "/{*rest}"], &[]).await?;
        gateway.charge("order-2", "{}").await?;
        ensure!(code(&gateway.charge("order-2", "{}").await?) == "outcome-unknown" && upstream.effects() == 2);
        until_printed(store, EXPLAIN, "some have got this policy").await?;
        node.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_policy_under_which_a_retry_runs_again_needs_the_flag() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::start(|_, _| Behaviour::Answer(answer("422 Partly Booked", &[], ""))).await?;
    let (node, file) = (place.start().run().await?, place.root().join("policies.toml"));
    apply(node.address(), 0, &format!("{CHARGES}response.skip_statuses = ['408']")).await?;
    fs::write(&file, format!("{CHARGES}response.skip_statuses = ['408', '422']"))?;
    let line = format!("holdfast ctl --address http://{} policy apply {} --reason r", node.address(), file.display());
    for (flag, effects) in [("", 1), ("--shorten", 3)] {
        let (_, output) = run(&format!("{line} {flag}")).await?;
        let gateway = with_routes(&place, node.address(), &upstream, &["/v1/charges"], &[]).await?;
        for _ in 0..2 {
            gateway.charge(&format!("order{flag}"), "{}").await?;
        }
        ensure!(upstream.effects() == effects, "{} effects after: {output}", upstream.effects());
    }
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listed_method_without_keys_is_urgent() -> anyhow::Result<()> {
    const TRANSFERS: &str = "[policy.transfers]\nendpoints = ['PUT /v1/transfers/{id}']\nseverity = 'critical'\n";
    let paths = &["/v1/transfers/{id}", "/{*rest}"];
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let node = place.start().run().await?;
    apply(node.address(), 0, &format!("{TRANSFERS}{REST}severity = 'critical'")).await?;
    let gateway = with_routes(&place, node.address(), &upstream, paths, &[]).await?;
    for request in ["DELETE /v1/carts/7", "PUT /v1/transfers/7"] {
        gateway.send(request, &[], "{}").await?;
    }
    // It sends its last traffic report.
    gateway.stop().await?;
    let status =
        until_printed(node.address(), "status", "urgent: The policy transfers lists PUT /v1/transfers/{id}").await?;
    ensure!(status.contains("`protect`") && !status.contains("The policy rest"), "{status}");
    node.stop().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_in_the_file_gets_calls_without_a_restart() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let (node, gone) = (place.start().run().await?, crate::harness::free_address()?);
    apply(node.address(), 0, &format!("{CHARGES}stage = 'required'")).await?;
    let gateway = with_routes(&place, gone, &upstream, &["/v1/charges"], &[]).await?;
    let file = place.root().join("gateway-1.toml");
    let before = fs::read_to_string(&file)?;
    for (nodes, logged) in [
        (node.address().to_string(), "nodes cannot change"),
        (format!("{gone}', '{}", node.address()), "applied the policies"),
    ] {
        fs::write(&file, before.replace(&gone.to_string(), &nodes))?;
        until(logged, DEADLINE, async || Ok(gateway.output().contains(logged).then_some(()))).await?;
    }
    ensure!(gateway.charge("order-1", "{}").await?.status == 201);
    gateway.stop().await?;
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_reports_what_the_clients_of_another_have_missed() -> anyhow::Result<()> {
    with_cluster(ClusterConfig::default(), async |cluster| {
        let (called, asked) = (cluster.process(1)?.address(), cluster.process(2)?.address());
        // With these, the policy is not in the first byte of a node's report.
        let others =
            String::from_iter((0..9).map(|n| format!("[policy.a{n}]\nendpoints = ['a{n}']\nseverity = 'high'\n")));
        apply(called, 0, &format!("{others}{CHARGES}")).await?;
        cluster.until_caught_up().await?;
        until_printed(asked, EXPLAIN, "none has got this policy").await?;
        for (key, endpoint, path, expected) in [
            ("refund:7", "default", "/", "Jobs named refund miss the policy charges"),
            ("a", "", "/v1/Charges", "they arrive on POST /v1/Charges"),
            ("b", "", "/api/v1/charges", "requests arrive on POST /api/v1/charges"),
            ("c", "", "/v1/charges", "some have got this policy"),
        ] {
            let request = serde_json::json!({ "method": "POST", "path": path });
            let call = serde_json::json!({ "tenant": TENANT, "key": key, "endpoint": endpoint, "request": request });
            crate::http::post(called, "/v1/reserve", &call).await?;
            until_printed(asked, EXPLAIN, expected).await?;
        }
        let status = until_printed(asked, "status", "warning: Jobs named refund").await?;
        ensure!(!status.contains("/api/") && status.contains("started: charges at refund\n"), "{status}");
        until_printed(asked, EXPLAIN, "but none at refund").await?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_gateway_of_a_cluster_prints_what_applies_to_each_route() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, failing().await?);
    let node = place.start().run().await?;
    apply(node.address(), 0, &format!("{CHARGES}{REST}severity = 'medium'")).await?;
    for (path, flags, printed, absent) in [
        ("/v1/charges", &[][..], "is resolved. That applies to\n  POST /v1/charges\n", "--severity"),
        ("/{*rest}", &[], "POST /v1/charges: its policy charges is NOT IN FORCE", "the key is held"),
        ("/v1/charges", &["--embedded"], "--embedded ignores the nodes", "After a 5xx or a timeout the key is held"),
    ] {
        let output =
            with_routes(&place, node.address(), &upstream, &[path], flags).await?.until_logged(printed, 1).await?;
        ensure!(!output.contains(absent), "{output}");
    }
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_charge_is_resolved_with_the_commands_that_the_gateway_prints() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, failing().await?);
    let slow = format!("[[route]]\npath = '/slow'\nupstream = ['http://{}']\nlease = '10m'\n", upstream.address);
    let settings = super::file(upstream.address, "lease = '2s'") + &slow;
    let gateway = Gateway::configured(&place, &settings, &["--severity", "critical"]).await?;
    let (banner, body) = (gateway.output(), place.root().join("response"));
    fs::write(&body, "charge 7")?;
    let command = |part| banner.lines().find(|line| line.contains(part)).context(banner.clone());
    let resolve = command("--executed-status")?.replace("FILE", &body.to_string_lossy());

    gateway.send("POST /slow", &["idempotency-key: running"], "{}").await?;
    let (has_succeeded, refusal) = run(&resolve.replace(" KEY ", " running ")).await?;
    let seconds = refusal.split_once("in about ").and_then(|(_, rest)| rest.split(' ').next()?.parse::<u32>().ok());
    ensure!(!has_succeeded && seconds.is_some_and(|seconds| (500..=600).contains(&seconds)), "{refusal}");

    gateway.charge("order-7", "{}").await?;
    ensure!(code(&gateway.charge("order-7", "{}").await?) == "outcome-unknown");
    ensure!(run(command("outcome_unknown")?).await?.1.contains("order-7"));
    let status = format!("{} status", resolve.split_once(" key resolve ").context("no command")?.0);
    let is_urgent =
        async || Ok(run(&status).await?.1.contains("urgent: 1 request with an unknown outcome").then_some(()));
    until("the status is urgent", DEADLINE, is_urgent).await?;
    ensure!(run(&resolve.replace(" KEY ", " order-7 ")).await?.0);
    let replay = gateway.charge("order-7", "{}").await?;
    ensure!(replay.status == 201 && replay.body == b"charge 7"[..] && upstream.effects() == 2, "{replay:?}");
    gateway.stop().await
}

/// A service that answers with a 500 after its effect.
async fn failing() -> anyhow::Result<Upstream> {
    Upstream::start(|_, _| Behaviour::Answer(answer("500 Failed", &[], ""))).await
}

async fn with_routes(
    place: &TestFolder,
    store: SocketAddr,
    upstream: &Upstream,
    paths: &[&str],
    flags: &[&str],
) -> anyhow::Result<Gateway> {
    let file = place.root().join(format!("gateway-{}.toml", paths.len()));
    let routes =
        paths.iter().map(|path| format!("[[route]]\npath = '{path}'\nupstream = ['http://{}']\n", upstream.address));
    fs::write(&file, format!("nodes = ['{store}']\ntenant = '{TENANT}'\n{}", String::from_iter(routes)))?;
    Gateway::start(place, &[&["--config", &file.to_string_lossy()], flags].concat()).await
}

/// Runs a line that begins with `holdfast` in a shell. Returns whether it has succeeded, and all of its output.
async fn run(line: &str) -> anyhow::Result<(bool, String)> {
    let line = line.replacen("holdfast", "\"$0\"", 1) + " 2>&1";
    let output =
        Command::new("sh").args(["-c", &line]).arg(crate::binary()).env("HOLDFAST_ACTOR", "ada").output().await?;
    Ok((output.status.success(), String::from_utf8(output.stdout)?))
}

/// Repeats a command of `ctl` until it exits with 0 and prints a text. Returns its output.
async fn until_printed(store: SocketAddr, command: &str, text: &str) -> anyhow::Result<String> {
    until(text, DEADLINE, async || {
        let (has_succeeded, output) = run(&format!("holdfast ctl --address http://{store} {command}")).await?;
        Ok((has_succeeded && output.contains(text)).then_some(output))
    })
    .await
}
