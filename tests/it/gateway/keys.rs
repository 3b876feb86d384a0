//! Keys: each request is executed once, whatever its clients and its upstream do.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::process::Gateway;
use super::upstream::{Behaviour, Upstream, answer};
use super::{code, file};
use crate::harness::{self, TestFolder, until};
use crate::http;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_run_a_replay_and_another_request() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let gateway = Gateway::embedded(&place, upstream.address, &[]).await?;
    let first = gateway.charge("order-1", r#"{"amount":1}"#).await?;
    ensure!(first.status == 201 && first.body == b"effect 1", "{first:?}");
    ensure!(first.header("idempotency-status") == Some("executed") && first.header("idempotent-replayed").is_none());
    let again = gateway.charge("order-1", r#"{ "amount": 1.0 }"#).await?;
    ensure!(again.status == 201 && again.body == b"effect 1", "the same json is the same request: {again:?}");
    ensure!(again.header("idempotent-replayed") == Some("true") && again.header("location") == Some("/v1/charges/1"));
    let other = gateway.charge("order-1", r#"{"amount":2}"#).await?;
    ensure!(other.status == 409 && code(&other) == "key-reused", "{other:?}");
    ensure!(other.header("stripe-should-retry") == Some("false"));
    let other_endpoint = gateway.send("POST /v1/refunds", &["idempotency-key: order-1"], r#"{"amount":1}"#).await?;
    ensure!(other_endpoint.status == 409, "another endpoint is another request: {other_endpoint:?}");
    ensure!(upstream.effects() == 1);
    ensure!(gateway.send("POST /v1/charges", &[], "{}").await?.body == b"effect 2", "without a key it passes");
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upstream_gets_execution_headers_that_clients_cannot_forge() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::start(|_, _| {
        let forged = ["idempotency-status: replayed", "idempotent-replayed: true", "idempotency-expires: never"];
        Behaviour::Answer(answer("200 OK", &forged, ""))
    })
    .await?;
    let gateway = Gateway::embedded(&place, upstream.address, &[]).await?;
    let lines = [
        "idempotency-key: \"k\"",
        "Holdfast-Attempt: 99",
        "holdfast-fencing-token: 9.9",
        "holdfast-possible-duplicate: true",
        // Servers that convert header names to variables would read these as headers of the gateway, or as the client's
        // key.
        "Holdfast_Fencing_Token: 9.9",
        "Idempotency_Key: other",
        "Correlation-Id: order-7",
        "connection: x-hop",
        "x-hop: 1",
        "x-forwarded-for: 10.1.1.1",
    ];
    let first = gateway.send("POST /v1/charges?x=1", &lines, "{}").await?;
    ensure!(first.header("idempotency-status") == Some("executed"), "{first:?}");
    ensure!(first.header("idempotent-replayed").is_none() && first.header("idempotency-expires") != Some("never"));
    let arrived = upstream.arrived();
    let Some(arrived) = arrived.first() else { anyhow::bail!("nothing arrived") };
    ensure!(arrived.head.starts_with("POST /v1/charges?x=1 HTTP/1.1\r\n"), "{}", arrived.head);
    for (name, expected) in [
        ("idempotency-key", Some("\"k\"")),
        ("holdfast-attempt", Some("1")),
        ("holdfast-possible-duplicate", None),
        ("correlation-id", Some("order-7")),
        ("x-hop", None),
        ("host", Some("shop.example")),
        ("via", Some("1.1 holdfast")),
        ("x-forwarded-for", Some("10.1.1.1, 127.0.0.1")),
        ("x-forwarded-host", Some("shop.example")),
        ("x-forwarded-proto", Some("http")),
        ("forwarded", Some("for=127.0.0.1;host=\"shop.example\";proto=http")),
        ("content-length", Some("2")),
    ] {
        ensure!(arrived.header(name) == expected, "{name}: {}", arrived.head);
    }
    ensure!(!arrived.head.contains('_'), "{}", arrived.head);
    let token = arrived.header("holdfast-fencing-token").unwrap_or_default();
    ensure!(token.split('.').filter_map(|part| part.parse::<u64>().ok()).count() == 2 && token != "9.9", "{token}");
    ensure!(arrived.header("traceparent").is_some_and(|trace| trace.len() == 55), "{}", arrived.head);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_at_the_same_time_have_one_effect() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let gateway = Arc::new(Gateway::embedded(&place, upstream.address, &[]).await?);
    for round in 0..5 {
        let mut calls = JoinSet::new();
        for _ in 0..10 {
            let gateway = Arc::clone(&gateway);
            calls.spawn(async move { gateway.charge(&format!("order-{round}"), "{}").await });
        }
        while let Some(answer) = calls.join_next().await {
            let answer = answer??;
            ensure!(answer.status == 201 && answer.body == format!("effect {}", round + 1).as_bytes(), "{answer:?}");
        }
        ensure!(upstream.effects() == round + 1);
    }
    Ok(())
}

/// The upstream executes the request without a response: it closes the connection, or does not answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_may_have_been_executed_is_never_executed_again_under_hold() -> anyhow::Result<()> {
    for (act, status, expected) in
        [(Behaviour::AnswerAndClose(Vec::new()), 502, "upstream-broken"), (Behaviour::Hang, 504, "upstream-timeout")]
    {
        let place = TestFolder::new()?;
        let upstream = Upstream::start(move |_, _| act.clone()).await?;
        let lines = "upstream_timeout = \"500ms\"\nlease = \"2s\"\nwait = \"10s\"";
        let gateway = Gateway::configured(&place, &file(upstream.address, lines), &["--severity", "critical"]).await?;
        let first = gateway.charge("order-1", "{}").await?;
        ensure!(first.status == status && code(&first) == expected, "{first:?}");
        ensure!(first.header("stripe-should-retry") == Some("true"));
        ensure!(first.header("idempotency-status") == Some("unknown"), "{first:?}");
        // The retry waits until the lease expires.
        let again = gateway.charge("order-1", "{}").await?;
        ensure!(again.status == 409 && code(&again) == "outcome-unknown", "{again:?}");
        ensure!(upstream.effects() == 1, "{} effects", upstream.effects());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_regrant_it_runs_again_with_a_header_for_the_upstream() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::start(|number, _| match number {
        1 => Behaviour::AnswerAndClose(Vec::new()),
        _ => Behaviour::Answer(answer("201 Created", &[], "done")),
    })
    .await?;
    let lines = "lease = \"2s\"\ngrace = \"300ms\"\nwait = \"0ms\"\nrepeatable = true";
    let gateway = Gateway::configured(&place, &file(upstream.address, lines), &[]).await?;
    let first = gateway.charge("order-1", "{}").await?;
    ensure!(first.status == 502 && upstream.effects() == 1, "it is not sent again: {first:?}");
    let again = until("the lease has run out", Duration::from_secs(20), async || {
        let again = gateway.charge("order-1", "{}").await?;
        Ok((code(&again) != "in-progress").then_some(again))
    });
    let again = again.await?;
    ensure!(again.status == 201 && again.body == b"done", "{again:?}");
    let headers: Vec<_> = upstream
        .arrived()
        .iter()
        .map(|arrived| {
            let header = |name| arrived.header(name).unwrap_or_default().to_owned();
            (header("holdfast-attempt"), header("holdfast-possible-duplicate"))
        })
        .collect();
    let expected = [("1", ""), ("2", "true")].map(|(one, other)| (one.to_owned(), other.to_owned()));
    ensure!(headers == expected, "{headers:?}");
    let page = http::get(gateway.admin, "/metrics").await?;
    let page = String::from_utf8_lossy(&page.body).into_owned();
    ensure!(page.contains("\nholdfast_gateway_retry_success_after_timeout_total 1\n"), "{page}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_was_not_sent_releases_its_key() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let address = harness::free_address()?;
    let gateway = Gateway::configured(&place, &file(address, ""), &["--severity", "critical"]).await?;
    let first = gateway.charge("order-1", "{}").await?;
    ensure!(first.status == 502 && code(&first) == "upstream-unreachable", "{first:?}");
    ensure!(first.header("idempotency-status") == Some("released"), "{first:?}");
    let listener = TcpListener::bind(address).await?;
    let upstream = Upstream::listen(listener, |_, _| Behaviour::Answer(answer("201 Created", &[], "done")))?;
    let again = gateway.charge("order-1", "{}").await?;
    ensure!(again.status == 201 && again.header("idempotency-status") == Some("executed"), "{again:?}");
    ensure!(upstream.effects() == 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_caller_that_hangs_up_stops_nothing_and_its_retry_gets_the_answer() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let may = Arc::new(Semaphore::new(0));
    let waits = Arc::clone(&may);
    let upstream = Upstream::start(move |number, _| {
        Behaviour::AnswerWhen(Arc::clone(&waits), answer("201 Created", &[], &format!("effect {number}")))
    })
    .await?;
    let gateway = Gateway::embedded(&place, upstream.address, &[]).await?;
    let mut caller = tokio::net::TcpStream::connect(gateway.address).await?;
    let head = "POST /v1/charges HTTP/1.1\r\nhost: shop.example\r\nidempotency-key: k\r\ncontent-length: 2\r\n\r\n{}";
    caller.write_all(head.as_bytes()).await?;
    until("it arrived", Duration::from_secs(20), async || Ok((upstream.effects() == 1).then_some(()))).await?;
    drop(caller);
    may.add_permits(1);
    let again = gateway.send("POST /v1/charges", &["idempotency-key: k"], "{}").await?;
    ensure!(again.status == 201 && again.body == b"effect 1", "{again:?}");
    ensure!(again.header("idempotent-replayed") == Some("true") && upstream.effects() == 1, "{again:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_go_to_the_address_that_serves_and_again_where_the_upstream_allows_it() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let dead = harness::free_address()?;
    let upstream = Upstream::start(|number, _| match number {
        7 => Behaviour::AnswerAndClose(Vec::new()),
        8 => Behaviour::Answer(answer("503 Service Unavailable", &["retry-after: 0"], "")),
        _ => Behaviour::Answer(answer("200 OK", &[], "done")),
    })
    .await?;
    let lines = format!(
        "upstream_idempotent = true\n[[route]]\npath = \"/two\"\nupstream = [\"http://{dead}\", \"http://{}\"]",
        upstream.address
    );
    let gateway = Gateway::configured(&place, &file(upstream.address, &lines), &[]).await?;
    for key in 0..6 {
        let key = format!("idempotency-key: {key}");
        let answer = gateway.send("POST /two", &[&key], "{}").await?;
        ensure!(answer.status == 200 && answer.header("idempotency-status") == Some("executed"), "{answer:?}");
    }
    let answer = gateway.charge("k", "{}").await?;
    ensure!(answer.status == 200 && answer.body == b"done" && upstream.effects() == 9, "{answer:?}");
    let page = String::from_utf8_lossy(&http::get(gateway.admin, "/metrics").await?.body).into_owned();
    for line in [
        "holdfast_gateway_upstream_failures_total{route=\"charges\",failure=\"broken\"} 1\n",
        "holdfast_gateway_upstream_failures_total{route=\"charges\",failure=\"answered\"} 1\n",
        "holdfast_gateway_upstream_tries_total{route=\"charges\",try=\"again\"} 2\n",
        "holdfast_gateway_requests_total{route=\"charges\",verdict=\"executed\"} 1\n",
        "holdfast_gateway_in_flight 0\n",
    ] {
        ensure!(page.contains(line), "{line}\n{page}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_without_its_store_refuses_what_it_cannot_protect_and_passes_the_rest() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let unused = harness::free_address()?.to_string();
    let url = format!("http://{}", upstream.address);
    let gateway = Gateway::start(&place, &["--upstream", &url, "--nodes", &unused]).await?;
    let refused = gateway.charge("k", "{}").await?;
    ensure!(refused.status == 503 && code(&refused) == "store-unavailable" && upstream.effects() == 0, "{refused:?}");
    ensure!(gateway.send("GET /v1/charges", &[], "").await?.status == 201);
    gateway.until_logged("every endpoint has severity high, and fails closed", 1).await?;
    let health = http::get(gateway.admin, "/healthz").await?;
    ensure!(health.status == 200 && health.json()?["store"]["reachable"] == false, "{health:?}");
    gateway.stop().await
}

/// The severity comes from the store's policies, which the gateway fetched before the store became unavailable.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_endpoint_that_fails_open_runs_unprotected_without_its_store() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let node = place.start().flag("--severity", "medium").run().await?;
    let (url, nodes) = (format!("http://{}", upstream.address), node.address().to_string());
    let gateway = Gateway::start(&place, &["--upstream", &url, "--nodes", &nodes]).await?;
    until("it has the policies", http::DEADLINE, async || {
        let health = http::get(gateway.admin, "/healthz").await?.json()?;
        Ok(health["store"]["policy_revision"].is_number().then_some(()))
    })
    .await?;
    let protected = gateway.charge("k", "{}").await?;
    ensure!(protected.header("idempotency-status") == Some("executed") && upstream.effects() == 1, "{protected:?}");
    node.stop().await?;
    for effects in 2..4 {
        let answer = gateway.charge("l", "{}").await?;
        ensure!(answer.status == 201 && upstream.effects() == effects, "{answer:?}");
        ensure!(answer.header("idempotency-status") == Some("unprotected"), "{answer:?}");
    }
    let page = String::from_utf8_lossy(&http::get(gateway.admin, "/metrics").await?.body).into_owned();
    let counted = page.lines().any(|line| line.contains("verdict=\"unprotected\"") && line.ends_with(" 2"));
    ensure!(counted, "{page}");
    until("it is logged", http::DEADLINE, async || Ok(gateway.output().contains("failing open").then_some(()))).await?;
    gateway.stop().await
}

/// One available node of the list is sufficient.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_uses_a_node_that_is_available() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let node = place.start().run().await?;
    let nodes = format!("{},{}", harness::free_address()?, node.address());
    let url = format!("http://{}", upstream.address);
    let gateway = Gateway::start(&place, &["--upstream", &url, "--nodes", &nodes]).await?;
    for replayed in [None, Some("true")] {
        let answer = gateway.charge("k", "{}").await?;
        ensure!(answer.status == 201 && answer.header("idempotent-replayed") == replayed, "{answer:?}");
    }
    let health = http::get(gateway.admin, "/healthz").await?.json()?;
    ensure!(health["store"]["reachable"] == true && upstream.effects() == 1, "{health}");
    gateway.stop().await?;
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_without_a_key_is_sent_once_and_a_broken_try_does_not_release_its_key() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::start(|number, _| match number {
        // Each try may have been executed, and a response to a later one covers only that one.
        1 | 2 => Behaviour::AnswerAndClose(Vec::new()),
        3 => Behaviour::Answer(answer("425 Too Early", &[], "not now")),
        _ => Behaviour::Answer(answer("201 Created", &[], "done")),
    })
    .await?;
    let text = file(upstream.address, "upstream_idempotent = true\n");
    let gateway = Gateway::configured(&place, &text, &["--severity", "critical"]).await?;
    let keyless = gateway.send("POST /v1/charges", &[], "{}").await?;
    ensure!(keyless.status == 502 && code(&keyless) == "upstream-broken" && upstream.effects() == 1, "{keyless:?}");
    let early = gateway.charge("k", "{}").await?;
    ensure!(early.status == 425 && upstream.effects() == 3, "{early:?}");
    ensure!(early.header("idempotency-status") == Some("unknown"), "the key was not released: {early:?}");
    let again = gateway.send("POST /v1/charges", &["idempotency-key: k"], "{}").await?;
    ensure!(again.status == 409 && upstream.effects() == 3, "{again:?}");
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_request_has_a_length_and_an_unrequested_response_is_ignored() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::start(|number, _| match number {
        1 => Behaviour::Answer(answer("201 Created", &[], "done")),
        _ => {
            Behaviour::Answer(b"HTTP/1.1 101 Switching Protocols\r\nupgrade: x\r\nconnection: upgrade\r\n\r\n".to_vec())
        }
    })
    .await?;
    let gateway = Gateway::configured(&place, &file(upstream.address, ""), &[]).await?;
    let empty = gateway.charge("a", "").await?;
    ensure!(empty.status == 201, "{empty:?}");
    let arrived = upstream.arrived();
    ensure!(arrived.first().is_some_and(|first| first.header("content-length") == Some("0")), "{arrived:?}");
    let switched = gateway.charge("b", "{}").await?;
    ensure!(switched.status == 502 && code(&switched) == "upstream-broken", "{switched:?}");
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scope_that_a_proxy_has_added_to_the_clients_own_is_refused() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let gateway = Gateway::configured(&place, &file(upstream.address, "scope_header = 'x-user'"), &[]).await?;
    let twice = gateway.send("POST /a", &["idempotency-key: k", "x-user: 7", "x-user: 8"], "").await?;
    ensure!(code(&twice) == "tenant-missing" && upstream.effects() == 0, "{twice:?}");
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_banner_says_whether_a_failed_charge_runs_again() -> anyhow::Result<()> {
    for (severity, banner, effects) in
        [("medium", "a retry RUNS AGAIN", 2), ("high", "A 5xx is replayed", 1), ("critical", "the key is held", 1)]
    {
        let place = TestFolder::new()?;
        let upstream = Upstream::start(|_, _| Behaviour::Answer(answer("500 Failed", &[], ""))).await?;
        let settings = file(upstream.address, "lease = \"2s\"");
        let gateway = Gateway::configured(&place, &settings, &["--severity", severity]).await?;
        gateway.charge("order-1", "{}").await?;
        let retry = gateway.charge("order-1", "{}").await?;
        ensure!(upstream.arrived().len() == effects, "{severity}: {retry:?}");
        ensure!(gateway.output().contains(banner), "{}", gateway.output());
        gateway.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_request_of_the_banner_is_executed_and_replayed() -> anyhow::Result<()> {
    for routes in [
        &["path = '/{*rest}'"][..],
        &["path = '/users/{id}/orders'\nmethods = ['GET', 'PATCH']\nhost = 'shop.test'\nscope_header = 'x-user'"],
        &["path = '/off'\nstage = 'off'", "path = '/form'\nkey = { field = 'k' }", "path = '/charges'"],
    ] {
        let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
        let route = |lines| format!("[[route]]\nupstream = ['http://{}']\n{lines}\n", upstream.address);
        let gateway = Gateway::configured(&place, &String::from_iter(routes.iter().map(route)), &[]).await?;
        let banner = gateway.output();
        let curl = banner.lines().find(|line| line.starts_with("  curl ")).unwrap_or("false");
        for status in ["executed", "replayed"] {
            let mut shell = tokio::process::Command::new("sh");
            let response = String::from_utf8(shell.args(["-c", curl]).env("no_proxy", "*").output().await?.stdout)?;
            ensure!(response.contains(&format!("idempotency-status: {status}")), "{curl}: {response}");
        }
        gateway.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_does_not_run_again_after_its_secret_was_replaced() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::counting().await?;
    let secret_file = place.root().join("secret");
    let data = place.root().join("data");
    let route = format!("webhook = {{ sender = 'github', secret_file = '{}' }}", secret_file.display());
    let settings = file(upstream.address, &route);
    for (secret, signature) in [
        ("old", "419f84c3dfb1dabfe377f5a34859584b8faa83144c2a3b2b72a8c4ded4e293a6"),
        ("new", "56fde440898b2046eee6f58816ea81c5780d6bd5d34d1ce41b99d54edacbc4b8"),
    ] {
        std::fs::write(&secret_file, secret)?;
        let gateway = Gateway::configured(&place, &settings, &["--data-dir", &data.to_string_lossy()]).await?;
        let signature = format!("x-hub-signature-256: sha256={signature}");
        let response = gateway.send("POST /webhook", &["x-github-delivery: 1", &signature], "{}").await?;
        ensure!(response.body == b"effect 1", "{response:?}");
        gateway.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_that_can_repeat_a_request_are_reported_at_the_start_and_by_the_check() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let mut settings = String::new();
    for (path, scope) in [("/a", "Authorization"), ("/b", "cookie"), ("/c", "x-user")] {
        let address = upstream.address;
        settings += &format!("[[route]]\npath = '{path}'\nupstream = ['http://{address}']\nscope_header = '{scope}'\n");
    }
    let gateway = Gateway::configured(&place, &settings, &[]).await?;
    let mut check = std::process::Command::new(crate::binary());
    let checked = check.args(["gateway", "--check", "--config"]).arg(place.root().join("gateway.toml")).output()?;
    ensure!(checked.status.success());
    gateway.until_logged("whose value can change", 2).await?;
    for output in [gateway.until_logged("set upstream_key", 3).await?, String::from_utf8(checked.stderr)?] {
        let counts = ["whose value can change", "set upstream_key"].map(|text| output.matches(text).count());
        ensure!(counts == [2, 3], "{output}");
    }
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_key_of_an_empty_request_is_for_the_next_hop_only() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let gateway = Gateway::configured(&place, &file(upstream.address, "key = { header = 'x-id' }"), &[]).await?;
    for (key, body, connection) in [("\"a\"", "", Some("idempotency-key")), ("\"b\"", "{}", None)] {
        gateway.send("POST /payouts", &[&format!("x-id: {key}")], body).await?;
        let arrived = upstream.arrived();
        let seen = ["idempotency-key", "holdfast-key", "connection"].map(|name| arrived.last()?.header(name));
        ensure!(seen == [Some(key), Some(key), connection], "{arrived:?}");
    }
    gateway.send("POST /payouts", &["x-id: c", "idempotency-key: c"], "").await?;
    let arrived = upstream.arrived();
    ensure!(arrived.last().and_then(|last| last.header("connection")) == Some("idempotency-key"), "{arrived:?}");
    gateway.stop().await
}
