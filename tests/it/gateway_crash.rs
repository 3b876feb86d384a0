//! Kills a gateway, or its upstream, at every step of a request. Under a policy with `hold` nothing is executed twice,
//! an unknown outcome is reported as such until it is resolved, and every response to a key is the first one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rand::{Rng as _, RngExt as _};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::gateway_fixture::{GatewayFixture, route};
use crate::gateway_process::{GatewayProcess, joined, spawn_beside};
use crate::harness::{self, TestFolder, report, seed, until};
use crate::http::{self, HttpResponse};
use crate::rng::SeededRng;
use crate::upstream::Upstream;
use crate::{clock, soak};

const POLICIES: &str = r#"
    [policy.charges]
    endpoints = ["POST /v1/charges"]
    severity = "critical"
    stage = "required"
    lease = "1s"

    [policy.orders]
    endpoints = ["POST /v1/orders"]
    severity = "high"
    on_lapse = "regrant"
    stage = "required"
    lease = "1s"
"#;
const BODY: &str = r#"{"amount":2000}"#;
/// How long a client retries: much longer than a lease and a restart.
const PATIENCE: Duration = Duration::from_secs(40);

/// The final result of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
enum FinalResult {
    /// It got a response.
    Answered(String),
    /// The outcome was reported as unknown.
    Unknown,
}

fn request(path: &str, key: &str) -> Vec<u8> {
    let length = BODY.len();
    format!(
        "POST {path} HTTP/1.1\r\nhost: shop\r\nconnection: close\r\nidempotency-key: {key}\r\ncontent-type: \
         application/json\r\ncontent-length: {length}\r\n\r\n{BODY}"
    )
    .into_bytes()
}

/// Sends a request once. `None` if there was no response.
async fn send(gateway: SocketAddr, path: &str, key: &str, patience: Duration) -> Option<HttpResponse> {
    http::send_raw(gateway, &request(path, key), patience).await.ok()
}

/// The final result in a response. `None` if the response asks for a retry.
fn end_of(answer: &HttpResponse) -> anyhow::Result<Option<FinalResult>> {
    let body = String::from_utf8_lossy(&answer.body).into_owned();
    if answer.status < 300 {
        return Ok(Some(FinalResult::Answered(body)));
    }
    let code = answer.code();
    match code.as_str() {
        "outcome-unknown" => Ok(Some(FinalResult::Unknown)),
        "in-progress" | "store-unavailable" | "upstream-unreachable" | "upstream-broken" | "upstream-timeout" => {
            Ok(None)
        }
        _ => bail!("{code}: {answer:?}"),
    }
}

/// Retries a request until there is a final result.
async fn end(gateway: SocketAddr, path: &str, key: &str) -> anyhow::Result<FinalResult> {
    until(&format!("{key} gets a final result"), PATIENCE, async || {
        match send(gateway, path, key, Duration::from_secs(12)).await {
            Some(answer) => end_of(&answer),
            None => Ok(None),
        }
    })
    .await
}

/// Starts a store that keeps running, a gateway that is killed, and an upstream.
async fn staged() -> anyhow::Result<GatewayFixture> {
    let routes = |upstream| {
        ["/v1/charges", "/v1/orders"].map(|path| route(path, upstream, "wait = \"300ms\"\ngrace = \"1s\"\n")).concat()
    };
    GatewayFixture::start(POLICIES, routes).await
}

impl GatewayFixture {
    /// Kills the gateway while the first request of `key` waits at the upstream, and restarts it.
    async fn kill_at(&mut self, path: &'static str, key: &'static str, is_after_effect: bool) -> anyhow::Result<()> {
        let pause = match is_after_effect {
            true => self.upstream.pause_after(key),
            false => self.upstream.pause_before(key),
        };
        let gateway = self.gate.address();
        let client = spawn_beside(async move { send(gateway, path, key, http::DEADLINE).await });
        pause.until_reached().await?;
        self.gate.kill()?;
        ensure!(joined(client).await?.is_none(), "the gateway answered before it died");
        pause.resume();
        self.gate.restart().await
    }

    /// After a broken connection, a retry is told at once that the outcome is unknown. The key can be resolved only when
    /// its lease has ended.
    async fn wait_until_held(&self, key: &str) -> anyhow::Result<()> {
        until(&format!("{key} is held"), PATIENCE, async || {
            let record = http::get(self.node.address(), &format!("/v1/keys/shop/{key}")).await?.json()?;
            Ok(record.get("state").is_some_and(|state| state == "outcome_unknown").then_some(()))
        })
        .await
    }

    /// Resolves a key as an operator.
    fn resolve(&self, key: &str, verdict: &[&str]) -> anyhow::Result<()> {
        let resolved = Command::new(crate::binary())
            .args(["ctl", "--address", &format!("http://{}", self.node.address()), "key", "resolve", "shop", key])
            .args(["--actor", "oncall", "--reason", "looked it up at the upstream"])
            .args(verdict)
            .output()?;
        ensure!(resolved.status.success(), "{resolved:?}");
        Ok(())
    }

    fn check_effects(&self, key: &str, effects: usize) -> anyhow::Result<()> {
        let known = self.upstream.effects(key);
        ensure!(known.len() == effects, "{key} has not {effects} effects: {known:?}");
        Ok(())
    }
}

/// Before Reserve: the gateway is killed when it has received a part of the request.
#[tokio::test]
async fn a_gateway_that_dies_before_it_reserves_leaves_nothing() -> anyhow::Result<()> {
    let mut stage = staged().await?;
    let mut stream = TcpStream::connect(stage.gate.address()).await?;
    let request =
        String::from_utf8(request("/v1/charges", "early"))?.replace("\r\n\r\n", "\r\nexpect: 100-continue\r\n\r\n");
    let head = request.split_inclusive("\r\n\r\n").next().context("no head")?;
    stream.write_all(head.as_bytes()).await?;
    // The gateway sends it when it begins to read the body, which it needs before it can reserve.
    let mut continued = [0; 12];
    stream.read_exact(&mut continued).await?;
    ensure!(&continued == b"HTTP/1.1 100", "{}", String::from_utf8_lossy(&continued));
    stage.gate.kill()?;
    stage.gate.restart().await?;
    let FinalResult::Answered(answer) = end(stage.gate.address(), "/v1/charges", "early").await? else {
        bail!("unknown")
    };
    stage.check_effects("early", 1)?;
    ensure!(stage.upstream.effects("early").first().is_some_and(|effect| effect.answer == answer), "{answer}");
    stage.stop().await
}

/// After the grant, before and after the effect. The key is held: no retry executes it, and an operator resolves it.
#[tokio::test]
async fn a_gateway_that_dies_under_a_grant_leaves_the_key_unknown() -> anyhow::Result<()> {
    let mut stage = staged().await?;
    for (key, is_after_effect) in [("before", false), ("after", true)] {
        stage.kill_at("/v1/charges", key, is_after_effect).await?;
        ensure!(end(stage.gate.address(), "/v1/charges", key).await? == FinalResult::Unknown, "{key}");
        stage.check_effects(key, 1)?;
        ensure!(stage.upstream.arrivals(key) == 1, "{key} was sent again");
    }
    // The upstream has executed it: every retry gets the response that the operator found there.
    let effects = stage.upstream.effects("after");
    let found = &effects.first().context("no effect")?.answer;
    let file = stage.place.root().join("found.json");
    std::fs::write(&file, found)?;
    let file = file.to_string_lossy();
    let kind = "content-type: application/json";
    stage.resolve("after", &["--executed-status", "201", "--header", kind, "--body-file", &file])?;
    for _ in 0..2 {
        let answer = send(stage.gate.address(), "/v1/charges", "after", http::DEADLINE).await.context("no answer")?;
        ensure!(answer.status == 201 && answer.body == found.as_bytes(), "{answer:?}");
        ensure!(answer.header("idempotent-replayed") == Some("true"), "{answer:?}");
    }
    stage.check_effects("after", 1)?;
    stage.stop().await
}

/// The upstream never executed it, and the operator records that: the next attempt runs.
#[tokio::test]
async fn a_key_resolved_as_not_executed_can_run_again() -> anyhow::Result<()> {
    let mut stage = staged().await?;
    let pause = stage.upstream.pause_before("never");
    let gateway = stage.gate.address();
    let client = spawn_beside(async move { send(gateway, "/v1/charges", "never", http::DEADLINE).await });
    pause.until_reached().await?;
    // Both are killed, so the request is gone from the upstream as well.
    stage.gate.kill()?;
    stage.upstream.die().await;
    ensure!(joined(client).await?.is_none());
    stage.upstream.listen().await?;
    stage.gate.restart().await?;
    ensure!(end(gateway, "/v1/charges", "never").await? == FinalResult::Unknown);
    stage.check_effects("never", 0)?;
    stage.resolve("never", &["--not-executed"])?;
    let FinalResult::Answered(first) = end(gateway, "/v1/charges", "never").await? else { bail!("still unknown") };
    ensure!(end(gateway, "/v1/charges", "never").await? == FinalResult::Answered(first));
    stage.check_effects("never", 1)?;
    stage.stop().await
}

/// Under a policy with `regrant`, the second execution is flagged, and no client gets two different responses.
#[tokio::test]
async fn a_second_execution_under_regrant_is_flagged() -> anyhow::Result<()> {
    let mut stage = staged().await?;
    stage.kill_at("/v1/orders", "again", true).await?;
    let first = end(stage.gate.address(), "/v1/orders", "again").await?;
    let effects = stage.upstream.effects("again");
    let [earlier, later] = effects.as_slice() else { bail!("{effects:?}") };
    ensure!(!earlier.is_flagged && later.is_flagged, "{effects:?}");
    let fencing = |text: &Option<String>| {
        let text = text.as_deref().context("no fencing token")?;
        text.parse::<holdfast_client::client::FencingToken>().map_err(anyhow::Error::from)
    };
    ensure!(fencing(&earlier.fencing)? < fencing(&later.fencing)?, "the target can distinguish them: {effects:?}");
    ensure!(first == FinalResult::Answered(later.answer.clone()), "{first:?}");
    ensure!(end(stage.gate.address(), "/v1/orders", "again").await? == first, "the replay differs");
    stage.stop().await
}

/// After the upstream's response, while the store cannot be reached: the client has the response, and no retry gets
/// another one.
#[tokio::test]
async fn a_gateway_that_dies_before_it_has_recorded_an_answer_gives_no_other() -> anyhow::Result<()> {
    let mut stage = staged().await?;
    let pause = stage.upstream.pause_after("unrecorded");
    let gateway = stage.gate.address();
    let client = spawn_beside(async move { send(gateway, "/v1/charges", "unrecorded", http::DEADLINE).await });
    pause.until_reached().await?;
    stage.node.pause()?;
    pause.resume();
    let answer = joined(client).await;
    stage.gate.kill()?;
    stage.node.signal(Signal::CONT)?;
    let answer = answer?.context("the client has no response")?;
    ensure!(answer.status == 201 && answer.header("idempotency-status") == Some("unrecorded"), "{answer:?}");
    stage.gate.restart().await?;
    match end(gateway, "/v1/charges", "unrecorded").await? {
        // The store may have received the completion before the gateway was killed.
        FinalResult::Answered(again) => ensure!(again.as_bytes() == answer.body, "another answer: {again}"),
        FinalResult::Unknown => {}
    }
    stage.check_effects("unrecorded", 1)?;
    stage.stop().await
}

/// After the key is completed: a new process replays the response of the old one.
#[tokio::test]
async fn a_gateway_that_dies_after_it_has_answered_replays() -> anyhow::Result<()> {
    let mut stage = staged().await?;
    let first = end(stage.gate.address(), "/v1/charges", "done").await?;
    stage.gate.kill()?;
    stage.gate.restart().await?;
    let again = send(stage.gate.address(), "/v1/charges", "done", http::DEADLINE).await.context("no answer")?;
    ensure!(again.header("idempotent-replayed") == Some("true"), "{again:?}");
    ensure!(end_of(&again)? == Some(first), "{again:?}");
    stage.check_effects("done", 1)?;
    stage.stop().await
}

/// The upstream closes the connection after its effect and before its response.
#[tokio::test]
async fn an_upstream_that_dies_after_its_effect_is_not_called_again() -> anyhow::Result<()> {
    let mut stage = staged().await?;
    let pause = stage.upstream.pause_after("cut-off");
    let gateway = stage.gate.address();
    let client = spawn_beside(async move { send(gateway, "/v1/charges", "cut-off", http::DEADLINE).await });
    pause.until_reached().await?;
    stage.upstream.die().await;
    let answer = joined(client).await?.context("no answer")?;
    ensure!(answer.status == 502 && answer.code() == "upstream-broken", "{answer:?}");
    ensure!(answer.header("stripe-should-retry") == Some("true"), "{answer:?}");
    stage.upstream.listen().await?;
    ensure!(end(gateway, "/v1/charges", "cut-off").await? == FinalResult::Unknown);
    resolved(&stage, "cut-off").await?;

    // An upstream that cannot be reached has executed nothing, so the retry runs.
    stage.upstream.die().await;
    let answer = send(gateway, "/v1/charges", "refused", http::DEADLINE).await.context("no answer")?;
    ensure!(answer.status == 502 && answer.code() == "upstream-unreachable", "{answer:?}");
    stage.upstream.listen().await?;
    ensure!(matches!(end(gateway, "/v1/charges", "refused").await?, FinalResult::Answered(_)));
    stage.check_effects("refused", 1)?;
    stage.stop().await
}

/// An embedded store is killed with the gateway, and recovers from its disk.
#[tokio::test]
async fn a_gateway_with_an_embedded_store_keeps_its_keys_after_a_crash() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::start().await?;
    let routes = route("/v1/charges", upstream.address(), "");
    let mut gate = GatewayProcess::embedded(place.root(), &routes, &[]).await?;
    let done = end(gate.address(), "/v1/charges", "done").await?;
    let pause = upstream.pause_after("half");
    let gateway = gate.address();
    let client = spawn_beside(async move { send(gateway, "/v1/charges", "half", http::DEADLINE).await });
    pause.until_reached().await?;
    gate.kill()?;
    ensure!(joined(client).await?.is_none());
    pause.resume();
    gate.restart().await?;
    ensure!(end(gateway, "/v1/charges", "done").await? == done, "the replay differs after the store's restart");
    ensure!(upstream.effects("done").len() == 1);
    // The grant is on disk: no retry runs beside the first attempt while the lease is running.
    let answer = send(gateway, "/v1/charges", "half", http::DEADLINE).await.context("no answer")?;
    ensure!(answer.status == 409 && answer.code() == "in-progress", "{answer:?}");
    ensure!(upstream.effects("half").len() == 1);
    gate.stop().await
}

/// The results of one operation in the random test.
#[derive(Debug, Default)]
struct Seen {
    answers: Vec<String>,
    is_unknown: bool,
}

/// Clients retry until they know the result, the gateway is killed `rounds` times at random with pauses of `pause_ms`,
/// and the upstream is late, closes connections or answers. Returns the results of every operation.
async fn kill_at_random(
    gate: &mut GatewayProcess,
    rounds: u32,
    pause_ms: std::ops::Range<u64>,
) -> anyhow::Result<BTreeMap<String, Seen>> {
    let mut random = SeededRng::new(seed(0x6a7e_0001)?);
    let gateway = gate.address();
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let mut clients = JoinSet::new();
    for client in 0..8_u32 {
        let mut random = SeededRng::new(random.next_u64());
        let stopped = stopped.clone();
        clients.spawn(async move {
            let mut seen = BTreeMap::new();
            let mut number = 0_u32;
            while !*stopped.borrow() {
                let act = ["answer", "answer", "late", "cut"].get(random.random_range(0..4_usize)).context("no act")?;
                let key = format!("{act}.{client}-{number}");
                number += 1;
                seen.insert(key.clone(), one(gateway, &key, &mut random).await?);
            }
            anyhow::Ok(seen)
        });
    }
    for _ in 0..rounds {
        tokio::time::sleep(Duration::from_millis(random.random_range(pause_ms.clone()))).await;
        gate.kill()?;
        gate.restart().await?;
    }
    stop.send(true)?;
    let mut seen = BTreeMap::new();
    while let Some(ended) = clients.join_next().await {
        seen.extend(ended??);
    }
    ensure!(seen.len() > usize::try_from(rounds)?, "only {} operations", seen.len());
    Ok(seen)
}

/// The store keeps running. Unknown outcomes are resolved at the end.
async fn kill_before_a_store(rounds: u32) -> anyhow::Result<()> {
    let mut stage = staged().await?;
    let started = clock::now();
    let seen = kill_at_random(&mut stage.gate, rounds, 5..400).await?;
    let unknown = check_all(stage.gate.address(), &stage.upstream, &seen).await?;
    for key in &unknown {
        resolved(&stage, key).await?;
    }
    let took = clock::now() - started;
    report(&format!(
        "{rounds} kills, {} operations, {} of them unknown and resolved, in {took:?}",
        seen.len(),
        unknown.len()
    ));
    stage.stop().await
}

/// The store is killed with the gateway and recovers from its disk each time. Unknown outcomes stay unknown.
async fn kill_with_its_store(rounds: u32) -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let upstream = Upstream::start().await?;
    // Leases start again after each restart, also those of interrupted requests. They have to expire between two kills.
    let short = "stage = \"required\"\nlease = \"300ms\"\ngrace = \"300ms\"\nwait = \"300ms\"";
    let routes = route("/v1/charges", upstream.address(), short);
    let mut gate = GatewayProcess::embedded(place.root(), &routes, &["--severity=critical"]).await?;
    let started = clock::now();
    let seen = kill_at_random(&mut gate, rounds, 5..900).await?;
    let unknown = check_all(gate.address(), &upstream, &seen).await?;
    for key in &unknown {
        let (before, last) = (upstream.effects(key), end(gate.address(), "/v1/charges", key).await?);
        // Its completion may have arrived after its lease had ended.
        let is_late = before.first().is_some_and(|effect| last == FinalResult::Answered(effect.answer.clone()));
        ensure!(last == FinalResult::Unknown || is_late, "{key} was unknown");
        ensure!(upstream.effects(key).len() <= 1, "{key}: {:?}", upstream.effects(key));
    }
    let took = clock::now() - started;
    report(&format!("{rounds} kills, {} operations, {} of them unknown, in {took:?}", seen.len(), unknown.len()));
    gate.stop().await
}

/// Runs one operation as a client does: retries until it has a response or the outcome is unknown, and then repeats the
/// request.
async fn one(gateway: SocketAddr, key: &str, random: &mut SeededRng) -> anyhow::Result<Seen> {
    let mut seen = Seen::default();
    let given_up = clock::now() + PATIENCE;
    let end = loop {
        let patience = Duration::from_millis(random.random_range(50..1_200));
        let answer = send(gateway, "/v1/charges", key, patience).await;
        if let Some(end) = answer.as_ref().map(end_of).transpose()?.flatten() {
            break end;
        }
        ensure!(clock::now() < given_up, "{key} gets no final result: {answer:?}");
        // A gateway that is down refuses connections at once.
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    match end {
        FinalResult::Answered(answer) => seen.answers.push(answer),
        FinalResult::Unknown => seen.is_unknown = true,
    }
    let again = send(gateway, "/v1/charges", key, Duration::from_secs(1)).await;
    match again.as_ref().map(end_of).transpose()?.flatten() {
        // A late completion may follow an unknown outcome, but not the reverse.
        Some(FinalResult::Answered(answer)) => {
            seen.answers.push(answer);
            seen.is_unknown = false;
        }
        Some(FinalResult::Unknown) => seen.is_unknown = true,
        None => {}
    }
    Ok(seen)
}

/// Checks that every operation has at most one effect and one response, which is replayed. Returns the keys whose
/// outcome is unknown.
async fn check_all(
    gateway: SocketAddr,
    upstream: &Upstream,
    seen: &BTreeMap<String, Seen>,
) -> anyhow::Result<Vec<String>> {
    let mut unknown = Vec::new();
    for (key, Seen { answers, is_unknown }) in seen {
        let effects = upstream.effects(key);
        ensure!(effects.len() <= 1, "{key} was executed twice: {effects:?}");
        ensure!(answers.is_empty() || !is_unknown, "{key} was answered, and then unknown: {answers:?}");
        for answer in answers {
            ensure!(effects.first().is_some_and(|effect| effect.answer == *answer), "{key}: {answer} of {effects:?}");
        }
        if *is_unknown {
            unknown.push(key.clone());
            continue;
        }
        let answer = answers.first().context("no end")?.clone();
        ensure!(end(gateway, "/v1/charges", key).await? == FinalResult::Answered(answer), "{key} is not replayed");
    }
    Ok(unknown)
}

/// Resolves a key by what the upstream has executed, and sends the request again. If the upstream had not seen it
/// before, it may now close the connection: then it has executed the request, and the second round resolves that.
async fn resolved(stage: &GatewayFixture, key: &str) -> anyhow::Result<()> {
    for _ in 0..2 {
        stage.wait_until_held(key).await?;
        match stage.upstream.effects(key).first() {
            None => stage.resolve(key, &["--not-executed"])?,
            Some(effect) => {
                let file = stage.place.root().join("found.json");
                std::fs::write(&file, &effect.answer)?;
                stage.resolve(key, &["--executed-status", "201", "--body-file", &file.to_string_lossy()])?;
            }
        }
        let end = end(stage.gate.address(), "/v1/charges", key).await?;
        let effects = stage.upstream.effects(key);
        let [effect] = effects.as_slice() else { bail!("{key}: {effects:?}") };
        if let FinalResult::Answered(answer) = end {
            ensure!(effect.answer == answer, "{key}: {answer} of {effect:?}");
            return Ok(());
        }
    }
    bail!("{key} is still unknown")
}

#[tokio::test(flavor = "multi_thread")]
async fn twenty_kills_at_random_double_nothing() -> anyhow::Result<()> {
    kill_before_a_store(20).await
}

#[tokio::test(flavor = "multi_thread")]
async fn twenty_kills_of_a_gateway_with_its_store_double_nothing() -> anyhow::Result<()> {
    kill_with_its_store(20).await
}

/// Hundreds of kills; `SOAK_KILLS` sets the number.
#[tokio::test(flavor = "multi_thread")]
async fn soak_hundreds_of_kills_double_nothing() -> anyhow::Result<()> {
    if soak::out().is_none() {
        return Ok(());
    }
    kill_before_a_store(harness::number("SOAK_KILLS", 500)?).await
}

/// The same with an embedded store.
#[tokio::test(flavor = "multi_thread")]
async fn soak_hundreds_of_kills_with_the_store_double_nothing() -> anyhow::Result<()> {
    if soak::out().is_none() {
        return Ok(());
    }
    kill_with_its_store(harness::number("SOAK_KILLS", 500)?).await
}
