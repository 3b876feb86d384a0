//! Held keys that the check of their endpoint settles. `tests/model` has the rule between regions, and `chaos` faults.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use hmac::{Hmac, KeyInit as _, Mac as _};
use serde_json::{Value, json};
use sha2::Sha256;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::sync::Semaphore;

use super::code;
use super::process::Gateway;
use super::upstream::{Behaviour, ReceivedRequest, Upstream, answer};
use crate::harness::{self, TestFolder, until};
use crate::http::HttpResponse;
use crate::key_calls::AGREEMENT_TIMEOUT;
use crate::metrics::Scraped;

const SECRET: &[u8] = b"thirty-two bytes of a test secret";
const NOT_EXECUTED: &str = r#"{"verdict":"not_executed"}"#;

/// A service behind a gateway with an embedded store, with the endpoints `a` and `b`. The first request of each key fails as
/// its header `x-end` says.
struct Shop {
    place: TestFolder,
    service: Upstream,
    check: Upstream,
    /// How the check reacts, by key. It hangs for any other.
    answers: Arc<Mutex<BTreeMap<String, Behaviour>>>,
    gateway: Gateway,
    store: SocketAddr,
}

impl Shop {
    async fn start(tenant_of_check: &str) -> anyhow::Result<Self> {
        let service = Upstream::start(|_, request: &ReceivedRequest| match request.header("x-end") {
            Some("crash") => Behaviour::AnswerAndClose(Vec::new()),
            Some(status) => Behaviour::Answer(answer(&format!("{status} Failed"), &[], "")),
            None => Behaviour::Answer(answer("201 Created", &[], "ran again")),
        });
        let answers = Arc::<Mutex<BTreeMap<String, Behaviour>>>::default();
        let known = Arc::clone(&answers);
        let check = Upstream::start(move |_, request: &ReceivedRequest| {
            known.lock().expect("no panic").get(&key_of(request)).cloned().unwrap_or(Behaviour::Hang)
        });
        let (service, check, place, store) =
            (service.await?, check.await?, TestFolder::new()?, harness::free_address()?);
        let file = allow(&place, check.address, tenant_of_check)?;
        let route = |name| {
            let upstream = service.address;
            format!(
                "[[route]]\npath = '/{name}/{{id}}'\nendpoint = '{name}'\nupstream = ['http://{upstream}']\ngrace = '1s'\n"
            )
        };
        let flags = ["--store-listen", &store.to_string(), "--checks-file", &file];
        let gateway =
            Gateway::configured(&place, &format!("tenant = 'shop'\n{}{}", route("a"), route("b")), &flags).await?;
        let policy =
            "[policy.all]\nendpoints = ['a', 'b']\nseverity = 'high'\nlease = '1s'\ncaller_ignores = ['x-end']";
        crate::policies::apply(store, 0, &format!("{policy}\ncheck = 'http://{}/check'\n", check.address)).await?;
        Ok(Self { place, service, check, answers, gateway, store })
    }

    fn answer(&self, key: &str, behaviour: Behaviour) {
        self.answers.lock().expect("no panic").insert(key.to_owned(), behaviour);
    }

    /// The first letter of a key is its endpoint.
    async fn send(&self, key: &str, more: &[&str]) -> anyhow::Result<HttpResponse> {
        let (first, line) =
            (format!("POST /{}/7?token=1", key.get(..1).context("no key")?), format!("idempotency-key: {key}"));
        self.gateway.send(&first, &[&[line.as_str()], more].concat(), "{}").await
    }

    /// Retries for as long as the gateway asks for that.
    async fn retry(&self, key: &str) -> anyhow::Result<HttpResponse> {
        until("a final response", AGREEMENT_TIMEOUT, async || {
            Ok(Some(self.send(key, &[]).await?).filter(|response| code(response) != "in-progress"))
        })
        .await
    }

    async fn until_asked(&self, key: &str, times: usize) -> anyhow::Result<ReceivedRequest> {
        let asked = async || Ok(self.check.arrived().into_iter().filter(|one| key_of(one) == key).nth(times - 1));
        until("a question", AGREEMENT_TIMEOUT, asked).await
    }

    async fn ctl(&self, words: &str) -> anyhow::Result<String> {
        let mut command = Command::new(harness::binary()?);
        let run = command.args(["ctl", "--address", &self.store.to_string()]).args(words.split(' ')).output().await?;
        Ok(String::from_utf8([run.stdout, run.stderr].concat())?)
    }

    async fn until_status(&self, text: &str) -> anyhow::Result<()> {
        until(text, AGREEMENT_TIMEOUT, async || Ok(self.ctl("status").await?.contains(text).then_some(()))).await
    }

    async fn paging_keys(&self) -> anyhow::Result<f64> {
        Ok(Scraped::of(self.store).await?.sum("holdfast_keys_held"))
    }
}

/// Writes the checks file, and returns its path.
fn allow(place: &TestFolder, check: SocketAddr, tenant: &str) -> anyhow::Result<String> {
    let (path, secret) = (place.root().join("checks.toml"), BASE64_STANDARD.encode(SECRET));
    std::fs::write(
        &path,
        format!("[[check]]\nurl = 'http://{check}/check'\ntenants = ['{tenant}']\nsecret = 'whsec_{secret}'"),
    )?;
    Ok(path.to_string_lossy().into_owned())
}

fn member(question: &ReceivedRequest, name: &str) -> Value {
    serde_json::from_slice::<Value>(&question.body).ok().and_then(|all| all.get(name).cloned()).unwrap_or_default()
}

fn key_of(question: &ReceivedRequest) -> String {
    member(question, "key").as_str().unwrap_or_default().to_owned()
}

fn says(body: &str) -> Behaviour {
    Behaviour::Answer(answer("200 OK", &[], body))
}

fn is_signed(question: &ReceivedRequest) -> anyhow::Result<bool> {
    let (id, time) =
        question.header("webhook-id").zip(question.header("webhook-timestamp")).context("no id or time")?;
    let mac =
        Hmac::<Sha256>::new_from_slice(SECRET)?.chain_update(format!("{id}.{time}.")).chain_update(&question.body);
    Ok(question.header("webhook-signature")
        == Some(&format!("v1,{}", BASE64_STANDARD.encode(mac.finalize().into_bytes()))))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_answer_settles_its_key_and_only_an_attempt_that_has_ended_leaves_no_flag() -> anyhow::Result<()> {
    let shop = Shop::start("shop").await?;
    for (key, end, cause, is_flagged) in
        [("a1", "500", "status 500", false), ("a2", "524", "status 524", true), ("a3", "crash", "disconnect", true)]
    {
        shop.answer(key, says(NOT_EXECUTED));
        let failed = shop.send(key, &[&format!("x-end: {end}")]).await?;
        ensure!(failed.status >= 500 && failed.header("idempotency-outcome").is_none(), "{failed:?}");
        let first = shop.service.arrived().pop().context("no request")?;
        ensure!(shop.retry(key).await?.body == b"ran again");
        let (question, second) = (shop.until_asked(key, 1).await?, shop.service.arrived().pop().context("no request")?);
        let told = ["tenant", "endpoint", "path", "cause", "correlation_id"].map(|name| member(&question, name));
        ensure!(json!(told) == json!(["shop", "a", "/a/7", cause, first.header("correlation-id")]), "{told:?}");
        ensure!(is_signed(&question)?, "{question:?}");
        ensure!(second.head.contains("possible-duplicate: true") == is_flagged, "{key}: {second:?}");
    }

    shop.answer("a4", says(r#"{"verdict":"executed","response":{"status":201,"body":{"order":4}}}"#));
    shop.send("a4", &["x-end: 500"]).await?;
    let replayed = shop.retry("a4").await?;
    ensure!(replayed.status == 201 && replayed.json()? == json!({"order": 4}), "{replayed:?}");
    ensure!(shop.paging_keys().await? == 0.0);

    shop.answer("a5", says(r#"{"verdict":"unknown"}"#));
    shop.send("a5", &["x-end: 500"]).await?;
    ensure!(code(&shop.retry("a5").await?) == "outcome-unknown" && shop.paging_keys().await? == 1.0);
    ensure!((shop.service.effects(), shop.check.effects()) == (8, 5));
    ensure!(shop.ctl("key list shop --state unresolved --cause undecided").await?.contains("undecided status 500"));
    let audit = shop.ctl("audit --action resolve-key").await?;
    ensure!(audit.matches("/check").count() == 4 && !audit.contains("shop/a5"), "{audit}");
    shop.gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_upload_is_asked_about_and_stays_if_it_was_done_in_part() -> anyhow::Result<()> {
    let shop = Shop::start("shop").await?;
    for (key, verdict, note, paging) in [
        ("a1", NOT_EXECUTED, "has answered that it did not run", 0.0),
        ("a2", r#"{"verdict":"unknown"}"#, "A person has to resolve it", 1.0),
    ] {
        let shows = async |text| {
            let shown = async || {
                Ok(Some(shop.ctl(&format!("key show shop {key}")).await?).filter(|shown| shown.contains(text)))
            };
            until(text, AGREEMENT_TIMEOUT, shown).await
        };
        shop.answer(key, says(verdict));
        let head =
            format!("POST /a/7 HTTP/1.1\r\nhost: a\r\nidempotency-key: {key}\r\ncontent-length: 1000000\r\n\r\n");
        let mut caller = TcpStream::connect(shop.gateway.address).await?;
        caller.write_all(&[head.as_bytes(), &vec![b'x'; 600_000]].concat()).await?;
        shows("/check").await?;
        drop(caller);
        let shown = shows(note).await?;
        ensure!(member(&shop.until_asked(key, 1).await?, "cause") == "upload");
        ensure!(shop.paging_keys().await? == paging && shown.contains("expires") == (paging == 0.0), "{shown}");
    }
    shop.gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_no_answer_changes_nothing_and_is_asked_again() -> anyhow::Result<()> {
    let shop = Shop::start("shop").await?;
    let elsewhere = Upstream::start(|_, _| says(NOT_EXECUTED)).await?;
    let redirect = format!("location: http://{}/check", elsewhere.address);
    let cases = [
        ("a-404", Behaviour::Answer(answer("404 Not Found", &[], NOT_EXECUTED))),
        ("a-login", says("<html>Sign in</html>")),
        ("a-redirect", Behaviour::Answer(answer("307 Moved", &[&redirect], ""))),
        ("a-large", says(&format!("{NOT_EXECUTED}{}", " ".repeat(2 << 20)))),
    ];
    for (key, behaviour) in &cases {
        shop.answer(key, behaviour.clone());
        shop.send(key, &["x-end: 500"]).await?;
    }
    for (key, _) in &cases {
        let (first, second) = (shop.until_asked(key, 1).await?, shop.until_asked(key, 2).await?);
        ensure!(first.header("webhook-id") != second.header("webhook-id"));
    }
    for retry in futures_util::future::try_join_all(cases.iter().map(|(key, _)| shop.send(key, &[]))).await? {
        ensure!(code(&retry) == "in-progress" && retry.header("retry-after").is_some(), "{retry:?}");
    }
    shop.until_status("gives no answer for a of shop").await?;
    ensure!(elsewhere.effects() == 0 && shop.paging_keys().await? == 0.0);
    for (key, _) in &cases {
        shop.answer(key, says(NOT_EXECUTED));
    }
    for (key, _) in &cases {
        ensure!(shop.retry(key).await?.status == 201);
    }
    shop.gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_check_has_few_questions_delays_no_other_endpoint_and_loses_against_an_operator() -> anyhow::Result<()> {
    let (shop, gate) = (Shop::start("shop").await?, Arc::new(Semaphore::new(0)));
    let keys = Vec::from_iter((0..40).map(|number| format!("a{number}")));
    for key in &keys {
        shop.answer(key, Behaviour::AnswerWhen(Arc::clone(&gate), answer("200 OK", &[], NOT_EXECUTED)));
    }
    futures_util::future::try_join_all(keys.iter().map(|key| shop.send(key, &["x-end: 500"]))).await?;
    until("16 questions", AGREEMENT_TIMEOUT, async || Ok((shop.check.effects() >= 16).then_some(()))).await?;
    let asked = key_of(shop.check.arrived().first().context("no question")?);
    shop.ctl(&format!("key resolve shop {asked} --executed-status 202 --actor ada --reason checked")).await?;
    shop.answer("b1", says(NOT_EXECUTED));
    shop.send("b1", &["x-end: 500"]).await?;
    ensure!(shop.retry("b1").await?.status == 201);
    // Only a question that times out makes room for another, and the check counts as silent then.
    ensure!(shop.check.effects() == 17 || shop.ctl("status").await?.contains("does not answer in 10 s"));

    gate.add_permits(1_000);
    for key in &keys {
        ensure!(shop.retry(key).await?.status == if *key == asked { 202 } else { 201 }, "{key}");
    }
    shop.gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_calls_a_check_only_for_the_tenants_in_its_file() -> anyhow::Result<()> {
    let shop = Shop::start("bank").await?;
    shop.answer("a1", says(NOT_EXECUTED));
    shop.send("a1", &["x-end: 500"]).await?;
    shop.until_status("does not allow this URL for the tenant shop").await?;
    allow(&shop.place, shop.service.address, "shop")?;
    shop.until_status("the checks_file of this node does not have it").await?;
    ensure!((shop.check.effects(), shop.service.effects()) == (0, 1));
    allow(&shop.place, shop.check.address, "shop")?;
    ensure!(shop.retry("a1").await?.status == 201);
    shop.gateway.stop().await
}
