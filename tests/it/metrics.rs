//! Metrics of a real node: they match the documentation, are valid for Prometheus, count the traffic correctly, and are
//! bounded. Neither metrics nor logs contain secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use holdfast::base::telemetry::metrics::catalog;
use holdfast_client::proto::v1 as api;
use serde_json::{Value, json};

use crate::client::Client;
use crate::cluster::{self, Cluster, ClusterConfig, PARTITIONS, SERVING_DEADLINE};
use crate::harness::{self, TestFolder};
use crate::http;
use crate::key_calls::{self, ReserveCall, TENANT};
use crate::machine_faults::{self, Requirement};
use crate::payload;

/// A metrics page: the value of each sample, by its name and labels as they are written.
pub(crate) struct Scraped {
    text: String,
    samples: BTreeMap<String, f64>,
}

impl Scraped {
    pub(crate) async fn of(address: SocketAddr) -> anyhow::Result<Self> {
        let answer = http::get(address, "/metrics").await?;
        ensure!(answer.status == 200, "{}", answer.status);
        ensure!(answer.header("content-type") == Some("text/plain; version=0.0.4; charset=utf-8"));
        let text = String::from_utf8(answer.body)?;
        let mut samples = BTreeMap::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let (name, value) = line.rsplit_once(' ').with_context(|| format!("no value: {line}"))?;
            let twice = samples.insert(name.to_owned(), value.parse()?).is_some();
            ensure!(!twice, "{name} occurs twice");
        }
        Ok(Self { text, samples })
    }

    /// Value of a sample. 0 if it is absent.
    pub(crate) fn value(&self, name: &str) -> f64 {
        self.samples.get(name).copied().unwrap_or_default()
    }

    /// The sum over all samples of a metric.
    pub(crate) fn sum(&self, metric: &str) -> f64 {
        let of_metric = |name: &str| name.split('{').next() == Some(metric);
        self.samples.iter().filter(|(name, _)| of_metric(name)).map(|(_, value)| value).sum()
    }
}

fn calls(method: &str, outcome: &str) -> String {
    format!("holdfast_calls_total{{method=\"{method}\",outcome=\"{outcome}\"}}")
}

fn reserves(endpoint: &str, version: &str, outcome: &str) -> String {
    format!(
        "holdfast_reserves_total{{tenant=\"{TENANT}\",endpoint=\"{endpoint}\",severity=\"high\",\
         client_version=\"{version}\",outcome=\"{outcome}\"}}"
    )
}

/// Uses a key over one API, with every outcome that is easy to cause. Returns the keys, tokens and nonces, which must
/// not be exposed.
async fn live(client: &Client, key: &str, nonce: u64) -> anyhow::Result<Vec<String>> {
    let ask = ReserveCall::new(key, nonce);
    let grant = ask.granted(client).await?;
    ask.granted(client).await?;
    let _in_progress = ReserveCall::new(key, nonce + 1).outcome(client).await?;
    let _mismatch = ask.clone().another_request().outcome(client).await?;
    let _forged = key_calls::release(client, key, "not-a-token").await;
    let _done = key_calls::checkpoint(client, key, &grant.token).await;
    key_calls::complete(client, key, &grant, &payload::envelope(nonce, 5_000)).await?;
    key_calls::complete(client, key, &grant, &payload::envelope(nonce, 5_000)).await?;
    for attempt in 0..3 {
        ReserveCall::new(key, nonce + 10 + attempt).replayed(client).await?;
    }
    let _stale = key_calls::release(client, key, &grant.token).await;
    Ok(vec![key.to_owned(), grant.token, "not-a-token".to_owned(), hex(nonce), hex(nonce + 1)])
}

fn hex(nonce: u64) -> String {
    format!("{nonce:016x}")
}

/// Runs promtool on a text, and expects no findings.
fn promtool(arguments: &[&str], input: &str) -> anyhow::Result<()> {
    let mut command = Command::new("promtool");
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    child.stdin.take().context("no stdin")?.write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    let messages = [output.stdout.as_slice(), output.stderr.as_slice()].concat();
    ensure!(output.status.success(), "promtool {arguments:?}: {}", String::from_utf8_lossy(&messages));
    Ok(())
}

#[tokio::test]
async fn process_metrics_are_as_documented_and_right() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let before = Scraped::of(node.address()).await?;
    let mut secrets = Vec::new();
    for (number, client) in Client::both(node.address())?.iter().enumerate() {
        let key = format!("secret-key-of-{}", client.name());
        secrets.extend(live(client, &key, 0x5ec2_e700_0000_0100 * (number as u64 + 1)).await?);
    }
    let page = Scraped::of(node.address()).await?;

    let documented: BTreeSet<&str> = catalog::all().map(|metric| metric.name).collect();
    let exposed = page.text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    ensure!(exposed.collect::<BTreeSet<_>>() == documented, "other metrics than documented:\n{}", page.text);

    // Each once over gRPC and once over HTTP.
    let expected = [
        ("reserve", "granted", 2.0),
        ("reserve", "granted_again", 2.0),
        ("reserve", "in_progress", 2.0),
        ("reserve", "mismatch", 2.0),
        ("reserve", "replay", 6.0),
        ("reserve", "failed_indefinite", 0.0),
        ("checkpoint", "done", 2.0),
        ("complete", "answer", 2.0),
        ("complete", "repeated", 2.0),
        ("release", "stale_token", 2.0),
        ("release", "failed_definite", 2.0),
    ];
    for (method, outcome, count) in expected {
        let name = calls(method, outcome);
        ensure!(before.value(&name) == 0.0 && before.samples.contains_key(&name), "{name} before");
        ensure!(page.value(&name) == count, "{name}: {}", page.value(&name));
        if method == "reserve" && count > 0.0 {
            let name = reserves(payload::ENDPOINT, "it/1", outcome);
            ensure!(page.value(&name) == count, "{name}: {}", page.value(&name));
        }
    }
    ensure!(page.value("holdfast_failures_total{code=\"token-invalid\",definite=\"yes\"}") == 2.0);
    ensure!(page.sum("holdfast_failures_total") == 2.0, "{}", page.text);
    let reserve_durations = "holdfast_call_duration_seconds_count{method=\"reserve\",waits=\"no\"}";
    ensure!(page.value(reserve_durations) == 14.0, "{}", page.value(reserve_durations));
    let changes = |change| {
        let name = format!("{{tenant=\"{TENANT}\",endpoint=\"{}\",change=\"{change}\"}}", payload::ENDPOINT);
        page.value(&format!("holdfast_applied_records_total{name}"))
    };
    ensure!((changes("created"), changes("completed"), changes("removed")) == (2.0, 2.0, 0.0), "{}", page.text);
    let bytes = page.sum("holdfast_applied_envelope_bytes_total");
    ensure!((10_000.0..12_000.0).contains(&bytes), "{bytes}: two envelopes of 5,000 bytes, stored once each");
    for grows in [
        "holdfast_log_sync_entries_count",
        "holdfast_log_sync_duration_seconds_sum",
        "holdfast_log_sync_bytes_sum",
        "holdfast_batch_operations_sum",
        "holdfast_commit_duration_seconds_count",
        "holdfast_applied_operations_total",
        "holdfast_apply_duration_seconds_count",
    ] {
        ensure!(page.value(grows) > before.value(grows), "{grows} stays at {}", page.value(grows));
    }
    ensure!(page.sum("holdfast_store_keys") >= 6.0, "two completed records have six keys");
    ensure!(page.sum("holdfast_raft_role") == 4.0, "one role in each of the four groups");
    for partition in 0..4 {
        ensure!(page.value(&format!("holdfast_raft_role{{partition=\"{partition}\",role=\"leader\"}}")) == 1.0);
        ensure!(page.value(&format!("holdfast_raft_leader_id{{partition=\"{partition}\"}}")) == 1.0);
        ensure!(page.value(&format!("holdfast_raft_leader_changes_total{{partition=\"{partition}\"}}")) == 1.0);
        ensure!(page.value(&format!("holdfast_partition_serving{{partition=\"{partition}\"}}")) == 1.0);
    }
    ensure!(page.value("process_resident_memory_bytes") > 1e6 && page.value("process_open_fds") > 3.0);
    for secret in &secrets {
        ensure!(!page.text.contains(secret), "the metrics contain {secret}");
    }
    if machine_faults::available(&[Requirement::Promtool])? {
        promtool(&["check", "metrics"], &page.text)?;
    }
    node.stop().await
}

#[tokio::test]
async fn process_retries_count_as_prevented_duplicates_and_once_for_each_key() -> anyhow::Result<()> {
    use api::reserve_response::Outcome;
    // The leases of a critical key end in an unknown outcome, the others in a flagged grant.
    for (is_critical, result) in [(true, "unknown"), (false, "flagged")] {
        let place = TestFolder::new()?;
        let node = if is_critical { place.start().critical() } else { place.start() }.run().await?;
        let client = Client::grpc(node.address())?;
        live(&client, "replayed-three-times", 100).await?;
        live(&client, "observed.executed-anyway", 200).await?;
        let released = ReserveCall::new("released", 1).granted(&client).await?;
        let _done = key_calls::release(&client, "released", &released.token).await;
        ReserveCall::new("released", 2).granted(&client).await?;
        ReserveCall::new("lapses", 1).lease_ms(key_calls::SHORT_MS).granted(&client).await?;
        harness::until("the lease ends", SERVING_DEADLINE, async || {
            let outcome = ReserveCall::new("lapses", 2).outcome(&client).await?;
            Ok((!matches!(outcome, Outcome::InProgress(_))).then_some(()))
        })
        .await?;

        let page = Scraped::of(node.address()).await?;
        let labels = format!("tenant=\"{TENANT}\",endpoint=\"{}\",client_version=\"it/1\"", payload::ENDPOINT);
        let keys = |result| page.value(&format!("holdfast_retried_keys_total{{{labels},result=\"{result}\"}}"));
        let counts = (keys("replayed"), keys(result), page.sum("holdfast_retried_keys_total"));
        ensure!(counts == (1.0, 1.0, 2.0), "{counts:?}");
        let refused: f64 = ["replay", "in_progress", "outcome_unknown"]
            .iter()
            .map(|outcome| page.value(&calls("reserve", outcome)))
            .sum();
        let prevented = page.value(&format!("holdfast_duplicates_prevented_total{{{labels}}}"));
        ensure!(prevented == refused - 4.0, "{prevented} of {refused}, of which four are of the observed key");
        node.stop().await?;
    }
    Ok(())
}

#[tokio::test]
async fn process_clients_cannot_make_metrics_without_end() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let client = Client::grpc(node.address())?;
    let strange = "GET /\"quoted\"\\path {x=\"1\"}";
    for number in 0..150_u64 {
        let ask = ReserveCall::new(&format!("many-{number}"), number).endpoint(strange);
        ask.client_version(&format!("made-up/{number}")).granted(&client).await?;
    }
    // A tenant that comes later still gets label sets of its own.
    let mut message = ReserveCall::new("modest", 1).client_version("modest/1").message();
    message.tenant = "modest".to_owned();
    client.reserve(message).await.map_err(|failure| anyhow::anyhow!("{failure:?}"))?;

    let page = Scraped::of(node.address()).await?;
    let escaped = strange.replace('\\', "\\\\").replace('"', "\\\"");
    ensure!(page.value(&reserves(&escaped, "made-up/0", "granted")) == 1.0, "{}", page.text);
    ensure!(page.value(&reserves("(other)", "(other)", "granted")) == 50.0, "{}", page.text);
    ensure!(page.text.contains("client_version=\"modest/1\""));
    ensure!(page.sum("holdfast_reserves_total") == 151.0);
    ensure!(page.value("holdfast_label_sets{metric=\"holdfast_reserves_total\"}") == 102.0);
    ensure!(page.value("holdfast_label_sets_limited_total{metric=\"holdfast_reserves_total\"}") == 50.0);
    node.until_logged(&["label set limit reached"]).await?;
    let warnings = node.output().matches("label set limit reached, counting as (other)").count();
    ensure!(warnings == 1, "logged {warnings} times:\n{}", node.output());
    if machine_faults::available(&[Requirement::Promtool])? {
        promtool(&["check", "metrics"], &page.text)?;
    }
    node.stop().await
}

/// Sends requests that are refused. Each contains the secret, which must not be logged.
async fn refused(address: SocketAddr, secret: &str) -> anyhow::Result<()> {
    let bodies = [
        json!({"tenant": TENANT, "key": secret, "fingerprint": "00", "lease_ms": secret}),
        json!({"tenant": TENANT, "key": "k", "fingerprint": secret}),
        json!({"tenant": TENANT, "key": "k", "fingerprint": "00", "nonce": secret}),
        json!({"tenant": TENANT, "key": format!("{secret}\n"), "fingerprint": "00"}),
        json!({"tenant": TENANT, "key": "k", "request": {"method": "POST", secret: 1}}),
        Value::String(secret.to_owned()),
    ];
    for body in bodies {
        let answer = http::post(address, "/v1/reserve", &body).await?;
        ensure!(answer.status == 400, "{body}: {}", answer.status);
    }
    let forged =
        json!({"tenant": TENANT, "key": "k", "token": secret, "envelope": {"status": 200, "body_base64": secret}});
    for path in ["/v1/complete", "/v1/release", &format!("/{secret}"), &format!("/v1/keys/{TENANT}/{secret}")] {
        let answer = http::post(address, path, &forged).await?;
        ensure!((400..500).contains(&answer.status), "{path}: {}", answer.status);
    }
    http::get(address, &format!("/v1/keys/{TENANT}/{secret}")).await.map(drop)
}

#[tokio::test]
async fn process_logs_contain_no_secret() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let start = place.start().server().log("warn,holdfast=trace").flag("--log-format", "json").critical();
    let node = start.run().await?;
    let mut secrets = vec!["hush-hush-hush".to_owned()];
    for (number, client) in Client::both(node.address())?.iter().enumerate() {
        let key = format!("secret-key-of-{}", client.name());
        secrets.extend(live(client, &key, 0x5ec2_e700_0000_0100 * (number as u64 + 1)).await?);
        // The lease of a critical key expires, and the key is resolved.
        let key = format!("lapsing-key-of-{}", client.name());
        let grant = ReserveCall::new(&key, 7).lease_ms(key_calls::SHORT_MS).granted(client).await?;
        secrets.push(grant.token.clone());
        secrets.push(key.clone());
        ReserveCall::new(&key, 8)
            .until(client, "unknown", |outcome| {
                matches!(outcome, api::reserve_response::Outcome::OutcomeUnknown(_)).then_some(())
            })
            .await?;
        key_calls::resolve(client, &key, grant.fencing, Some(payload::envelope(1, 100))).await?.ok();
    }
    refused(node.address(), "hush-hush-hush").await?;
    let body = payload::envelope(1, 100).body;
    secrets.push(String::from_utf8_lossy(&body).into_owned());
    let trace_id = "4bf92f3577b34da6a3ce929d0e0e4736";
    let traced = format!(
        "POST /v1/release HTTP/1.1\r\nhost: h\r\nconnection: close\r\ncontent-type: application/json\r\n\
         traceparent: 00-{trace_id}-00f067aa0ba902b7-01\r\ncontent-length: 2\r\n\r\n{{}}"
    );
    http::send_raw(node.address(), traced.as_bytes(), http::DEADLINE).await?;

    let output = harness::until("the last refusal is logged", key_calls::LAPSE_TIMEOUT, async || {
        let output = node.output();
        Ok(output.contains(trace_id).then_some(output))
    })
    .await?;
    for secret in &secrets {
        ensure!(!output.contains(secret), "the logs contain {secret:?}:\n{output}");
    }
    let lines: Vec<Value> = output.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    ensure!(lines.len() == output.lines().count(), "a line is not json:\n{output}");
    let of_ours =
        |line: &Value| line.get("target").and_then(Value::as_str).is_some_and(|at| at.starts_with("holdfast"));
    let lines: Vec<Value> = lines.into_iter().filter(of_ours).collect();
    ensure!(lines.len() > 10, "too little is logged for a conclusion:\n{output}");
    for line in &lines {
        let message = line.get("message").and_then(Value::as_str).unwrap_or_default();
        let constant = !message.is_empty() && !message.starts_with(char::is_uppercase);
        ensure!(constant && line.get("level").is_some() && line.get("timestamp").is_some(), "{line}");
    }
    let refusal = lines.iter().find(|line| line.to_string().contains(trace_id)).context("no line of the trace")?;
    ensure!(refusal.get("code").is_some_and(Value::is_string), "{refusal}");
    node.stop().await
}

/// Scrapes every running node of a region.
async fn all(cluster: &Cluster) -> anyhow::Result<Vec<Scraped>> {
    let mut pages = Vec::new();
    for node in cluster.running() {
        pages.push(Scraped::of(cluster.addresses(node)?.api).await?);
    }
    Ok(pages)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_reports_leaders_followers_and_forwarded_calls() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default(), async |cluster| {
        // All calls use one node, which does not lead every partition.
        let through = if cluster.leader(0).await? == 1 { 2 } else { 1 };
        let client = Client::grpc(cluster.addresses(through)?.api)?;
        for number in 0..40_u64 {
            ReserveCall::new(&format!("passed-on-{number}"), number).granted(&client).await?;
        }
        let pages = all(cluster).await?;
        let sum = |name: &str| pages.iter().map(|page| page.value(name)).sum::<f64>();
        ensure!(sum(&calls("reserve", "granted")) == 40.0, "a call is counted where its client is, and nowhere else");
        let passed = harness::until("both ends have counted the same calls", SERVING_DEADLINE, async || {
            let pages = all(cluster).await?;
            let [sent, received] = ["sent", "received"].map(|direction| {
                let series =
                    format!("holdfast_forwarded_calls_total{{direction=\"{direction}\",outcome=\"answered\"}}");
                pages.iter().map(|page| page.value(&series)).sum::<f64>()
            });
            Ok((sent == received).then_some(sent))
        })
        .await?;
        // At its start, each follower may also have asked each leader how far it is.
        ensure!(passed > 0.0 && passed <= 40.0 + 2.0 * f64::from(PARTITIONS), "{passed} calls were forwarded");
        for partition in 0..PARTITIONS {
            let role = |role| sum(&format!("holdfast_raft_role{{partition=\"{partition}\",role=\"{role}\"}}"));
            ensure!((role("leader"), role("follower")) == (1.0, 2.0), "{} lead {partition}", role("leader"));
            let leader = pages[0].value(&format!("holdfast_raft_leader_id{{partition=\"{partition}\"}}"));
            let others = (1..=3).filter(|node| f64::from(*node) != leader);
            for peer in others {
                let lag = format!("holdfast_raft_replication_lag_entries{{partition=\"{partition}\",peer=\"{peer}\"}}");
                let reporting = pages.iter().filter(|page| page.samples.contains_key(&lag)).count();
                ensure!(reporting == 1, "{reporting} nodes report the lag of node {peer} in partition {partition}");
            }
            let age = format!("holdfast_raft_quorum_ack_age_seconds{{partition=\"{partition}\"}}");
            ensure!(
                pages.iter().filter(|page| page.samples.contains_key(&age)).count() == 1,
                "only the leader reports {age}"
            );
            ensure!(sum(&age) < 5.0, "{age}: {}", sum(&age));
            ensure!(sum(&format!("holdfast_raft_voters{{partition=\"{partition}\"}}")) == 9.0);
        }
        harness::until("every node reaches the two others", SERVING_DEADLINE, async || {
            let pages = all(cluster).await?;
            Ok(pages.iter().all(|page| page.sum("holdfast_peer_reachable") == 2.0).then_some(()))
        })
        .await?;
        if machine_faults::available(&[Requirement::Promtool])? {
            promtool(&["check", "metrics"], &pages[0].text)?;
        }

        cluster.kill(3)?;
        harness::until("the others miss node 3", SERVING_DEADLINE, async || {
            let pages = all(cluster).await?;
            let missed = |page: &Scraped| page.samples.get("holdfast_peer_reachable{peer=\"3\"}") == Some(&0.0);
            Ok(pages.iter().all(missed).then_some(()))
        })
        .await
    })
    .await
}

#[test]
fn alert_rules_are_valid_and_right_for_several_regions() -> anyhow::Result<()> {
    if !machine_faults::available(&[Requirement::Promtool])? {
        return Ok(());
    }
    let folder = Path::new(crate::REPOSITORY).join("deploy/prometheus");
    for (check, file) in [("rules", "alerts.yml"), ("config", "prometheus.yml")] {
        let file = folder.join(file).display().to_string();
        promtool(&["check", check, &file], "")?;
    }
    // Two regions, with one Prometheus for both and with one for each.
    promtool(&["test", "rules", &folder.join("alerts_test.yml").display().to_string()], "")
}

#[tokio::test]
async fn a_node_names_the_commit_that_was_built() -> anyhow::Result<()> {
    let run = |program: &str, arguments: &[&str]| -> anyhow::Result<Option<String>> {
        let run = Command::new(program).args(arguments).current_dir(crate::REPOSITORY).output()?;
        Ok(run.status.success().then(|| String::from_utf8_lossy(&run.stdout).trim_end().to_owned()))
    };
    let version = run(crate::binary(), &["--version"])?.context("no version")?;
    let commit = version.strip_suffix(')').and_then(|text| text.split_once(" (commit ")).context("no commit")?.1;
    // Later commits may exist by now. Without git, as in a source archive, the commit is unknown.
    let is_known = run("git", &["cat-file", "-e", commit]).is_ok_and(|found| found.is_some());
    let has_git = run("git", &["rev-parse", "HEAD"]).is_ok_and(|found| found.is_some());
    ensure!(if has_git { is_known } else { commit == "unknown" }, "{version}");

    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let info = format!("holdfast_build_info{{version=\"{}\",commit=\"{commit}\"}}", env!("CARGO_PKG_VERSION"));
    ensure!(Scraped::of(node.address()).await?.value(&info) == 1.0, "{info}");
    let status = http::get(node.address(), "/v1/status").await?.json()?;
    ensure!(status["commit"] == commit, "{status}");
    let address = format!("http://{}", node.address());
    for arguments in
        [&["ctl", "--address", &address, "status"][..], &["ctl", "--address", &address, "status", "--output", "json"]]
    {
        let shown = run(crate::binary(), arguments)?.context("no status")?;
        ensure!(shown.contains(commit) && shown.contains("version"), "{shown}");
    }
    node.stop().await
}
