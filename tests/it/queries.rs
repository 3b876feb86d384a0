//! Lists of keys, watches, contracts, and the claims of a worker that recovers what it has listed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context as _, ensure};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::admin_client::AdminClient;
use holdfast_client::proto::v1::queries_client::QueriesClient;
use serde_json::{Value, json};

use crate::client::{self, Client};
use crate::harness::{self, TestFolder};
use crate::key_calls::{LAPSE_TIMEOUT, ReserveCall, TENANT, checkpoint, complete, release, step};
use crate::{clock, http, payload, policies};

/// The text of a member, or the empty one.
pub(crate) fn text<'a>(json: &'a Value, member: &str) -> &'a str {
    json.get(member).and_then(Value::as_str).unwrap_or_default()
}

fn items<'a>(json: &'a Value, member: &str) -> anyhow::Result<&'a Vec<Value>> {
    json.get(member).and_then(Value::as_array).with_context(|| format!("no {member} in {json}"))
}

/// The items of all pages of a list. `target` has a query.
pub(crate) async fn all_pages(address: SocketAddr, target: &str, member: &str) -> anyhow::Result<Vec<Value>> {
    let (mut all, mut after) = (Vec::new(), String::new());
    loop {
        let page = http::get(address, &format!("{target}&after={after}")).await?.json()?;
        all.extend_from_slice(items(&page, member)?);
        after = text(&page, "next").to_owned();
        if after.is_empty() {
            return Ok(all);
        }
    }
}

/// The states of the listed keys. Fails if a key is listed twice.
pub(crate) async fn listed(address: SocketAddr, query: &str) -> anyhow::Result<BTreeMap<String, String>> {
    let keys = all_pages(address, &format!("/v1/keys/{TENANT}?{query}"), "keys").await?;
    let states: BTreeMap<_, _> = keys.iter().map(|key| (text(key, "key").into(), text(key, "state").into())).collect();
    ensure!(states.len() == keys.len(), "a key is listed twice: {keys:?}");
    Ok(states)
}

/// One watch, which advances the position. Returns `<key> <state>` for each event.
pub(crate) async fn watch(address: SocketAddr, position: &mut String, wait_ms: u32) -> anyhow::Result<Vec<String>> {
    let target = format!("/v1/watch?tenant={TENANT}&after={position}&wait_ms={wait_ms}");
    let answer = http::get(address, &target).await?.json()?;
    let events =
        items(&answer, "events")?.iter().map(|event| format!("{} {}", text(event, "key"), text(event, "state")));
    *position = text(&answer, "position").to_owned();
    Ok(events.collect())
}

/// Claims a key, and returns the response.
pub(crate) async fn claim(address: SocketAddr, key: &str, include_released: bool) -> anyhow::Result<Value> {
    let body = json!({ "tenant": TENANT, "key": key, "worker": "w", "lease_ms": 60_000, "include_released": include_released });
    http::post(address, "/v1/claim", &body).await?.json()
}

/// Leaves a key in the state that its name begins with. `suspended` is released with a checkpoint.
pub(crate) async fn make(client: &Client, key: &str) -> anyhow::Result<()> {
    let call = ReserveCall::new(key, 1);
    let state = key.split('/').next().unwrap_or_default();
    let grant = match state {
        "lapsed" => call.lease_ms(1_000).granted(client).await?,
        "outcome_unknown" => call.lease_ms(1_000).endpoint("critical").granted(client).await?,
        _ => call.granted(client).await?,
    };
    if state == "suspended" {
        ensure!(checkpoint(client, key, &grant.token).await == Ok(Ok(())));
    }
    match state {
        "completed" => drop(complete(client, key, &grant, &payload::envelope(1, 10)).await?),
        "released" | "suspended" => ensure!(release(client, key, &grant.token).await == Ok(Ok(()))),
        _ => {}
    }
    Ok(())
}

const CRITICAL: &str = "[policy.pay]\nendpoints = [\"critical\"]\nseverity = \"critical\"\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_has_every_selected_key_once_whatever_the_size_of_its_pages() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let mut node = place.start().run().await?;
    policies::apply(node.address(), 0, CRITICAL).await?;
    let (client, mut made) = (Client::grpc(node.address())?, BTreeMap::new());
    for kind in ["lapsed", "outcome_unknown", "held", "completed", "released", "suspended"] {
        for number in 0..9 {
            let key = format!("{kind}/{number}&?%");
            make(&client, &key).await?;
            made.insert(key, if kind == "suspended" { "released" } else { kind }.to_owned());
        }
    }
    for neighbour in [format!("{TENANT}2"), format!("{TENANT}-"), TENANT.get(..2).context("a short name")?.to_owned()] {
        let body = json!({ "tenant": neighbour, "key": "of-another-tenant", "fingerprint": "aa" });
        ensure!(http::post(node.address(), "/v1/reserve", &body).await?.status == 200);
    }
    let has_lapsed = async || Ok((listed(node.address(), "").await? == made).then_some(()));
    harness::until("the short leases have expired", LAPSE_TIMEOUT, has_lapsed).await?;

    for _ in ["from recent rows", "after a restart"] {
        for (query, kinds) in [
            ("", &[""][..]),
            ("state=in_progress", &["held"]),
            ("state=lapsed", &["lapsed"]),
            ("state=outcome_unknown", &["outcome_unknown"]),
            ("state=released", &["released", "suspended"]),
            ("state=completed", &["completed"]),
            ("state=unfinished", &["lapsed", "outcome_unknown", "suspended"]),
            ("endpoint=critical", &["outcome_unknown"]),
            ("endpoint=critical&state=lapsed", &[]),
        ] {
            let mut expected = made.clone();
            expected.retain(|key, _| kinds.iter().any(|kind| key.starts_with(kind)));
            for limit in [1, 2, 9, 1_000] {
                let found = listed(node.address(), &format!("{query}&limit={limit}")).await?;
                ensure!(found == expected, "{query}, {limit} a page: {found:?}");
            }
        }
        node.stop().await?;
        node = place.start().run().await?;
    }

    let request = api::ListKeysRequest { tenant: TENANT.to_owned(), unfinished: true, ..Default::default() };
    let request = api::ListKeysRequest { state: api::KeyState::Released.into(), limit: Some(4), ..request };
    let page = QueriesClient::new(client::channel(node.address())?).list_keys(request).await?.into_inner();
    let is_suspended = |key: &api::KeySummary| key.checkpoint_name == step().name && key.attempt == 1;
    ensure!(page.keys.len() == 4 && page.keys.iter().all(is_suspended) && !page.next.is_empty(), "{page:?}");
    for query in ["limit=0", "limit=1001", "state=absent", "sate=held", "after=4.", "after=0.%21", "limit=1&limit=2"] {
        let refused = http::get(node.address(), &format!("/v1/keys/{TENANT}?{query}")).await?;
        ensure!(refused.code() == "input-invalid", "{query}: {}", refused.status);
    }
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_that_finds_nothing_returns_a_cursor_after_ten_thousand_records() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let mut bench = Command::new(crate::binary());
    bench.args(["bench", "--address", &format!("http://{}", node.address()), "--tenant", "many"]);
    bench.args("--session --concurrency 256 --body-bytes 8 --replay-share 0 --warmup 0s --cycles 10100".split(' '));
    let filled = tokio::task::spawn_blocking(move || bench.output()).await??;
    ensure!(filled.status.success(), "{filled:?}");

    let page = http::get(node.address(), "/v1/keys/many?state=released").await?.json()?;
    ensure!(items(&page, "keys")?.is_empty() && !text(&page, "next").is_empty(), "{page}");
    let rest = http::get(node.address(), &format!("/v1/keys/many?limit=1000&after={}", text(&page, "next"))).await?;
    ensure!(items(&rest.json()?, "keys")?.len() >= 100);
    let indexed = http::get(node.address(), "/v1/keys/many?state=lapsed").await?.json()?;
    ensure!(indexed == json!({ "keys": [] }), "the index spares the records: {indexed}");
    let first = http::get(node.address(), "/v1/keys/many").await?.json()?;
    ensure!(items(&first, "keys")?.len() == 100);
    let listed = all_pages(node.address(), "/v1/keys/many?limit=1000", "keys").await?;
    let listed = BTreeSet::from_iter(listed.iter().map(|key| text(key, "key").to_owned()));
    ensure!(scanned(node.address(), "many").await?.into_keys().eq(listed), "a scan has the keys of the list");
    ensure!(scanned(node.address(), "man").await?.is_empty());
    node.stop().await
}

/// The states of a tenant's keys, from a scan of each partition.
pub(crate) async fn scanned(address: SocketAddr, tenant: &str) -> anyhow::Result<BTreeMap<String, api::KeyState>> {
    let (mut admin, mut keys) = (AdminClient::new(client::channel(address)?), BTreeMap::new());
    for partition in 0..admin.status(api::StatusRequest::default()).await?.into_inner().partitions {
        let request = api::ScanKeysRequest { tenant: tenant.to_owned(), endpoint: String::new(), partition };
        let mut pages = admin.scan_keys(request).await?.into_inner();
        loop {
            let page = pages.message().await?.context("the scan has no last page")?;
            keys.extend(page.keys.iter().map(|key| (key.key.clone(), key.state())));
            if page.last {
                break;
            }
        }
    }
    Ok(keys)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_returns_outcomes_in_order_until_the_node_loses_them() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().server().flag("--partitions", 1).run().await?;
    let (address, client) = (node.address(), Client::grpc(node.address())?);
    let mut position = String::new();
    make(&client, "completed/before").await?;
    ensure!(watch(address, &mut position, 30_000).await?.is_empty());
    let first = position.clone();

    let other = json!({ "tenant": "other", "key": "k", "fingerprint": "aa", "lease_ms": 300 });
    http::post(address, "/v1/reserve", &other).await?;
    for key in ["held/1", "completed/1", "released/1", "lapsed/1"] {
        make(&client, key).await?;
    }
    let mut events = watch(address, &mut position, 0).await?;
    if events.len() == 2 {
        events.extend(watch(address, &mut position, 30_000).await?);
    }
    ensure!(events == ["completed/1 completed", "released/1 released", "lapsed/1 lapsed"], "{events:?}");
    ensure!(watch(address, &mut position, 0).await?.is_empty());
    let request = api::WatchKeysRequest { tenant: TENANT.to_owned(), after: first.clone(), wait_ms: None };
    let again = QueriesClient::new(client::channel(address)?).watch_keys(request).await?.into_inner();
    ensure!(again.events.len() == 3, "a position can be used again: {again:?}");
    for (query, code) in
        [("after=1.2", "position-gone"), ("after=x", "input-invalid"), ("wait_ms=30001", "wait-invalid")]
    {
        ensure!(http::get(address, &format!("/v1/watch?tenant={TENANT}&{query}")).await?.code() == code, "{query}");
    }

    let beyond_the_log = http::get(address, &format!("/v1/watch?tenant={TENANT}&wait_ms=0&after={position}00")).await?;
    ensure!(beyond_the_log.code() == "position-gone");

    // More calls than may wait: the first refusal shows that all others wait.
    let mut waiting = tokio::task::JoinSet::new();
    for _ in 0..=256 {
        let target = format!("/v1/watch?tenant={TENANT}&after={position}");
        waiting.spawn(async move { http::get(address, &target).await });
    }
    let refused = waiting.join_next().await.context("no call")???.json()?;
    ensure!(text(&refused, "code") == "overloaded" && refused.get("retry_after_ms").is_some(), "{refused}");
    let stopping = clock::now();
    node.stop().await?;
    ensure!(clock::now() - stopping < LAPSE_TIMEOUT, "the stop waited for the watches");
    for ended in waiting.join_all().await {
        ensure!(ended?.status == 200);
    }

    let node = place.start().server().flag("--partitions", 1).run().await?;
    let gone = http::get(node.address(), &format!("/v1/watch?tenant={TENANT}&after={first}")).await?;
    ensure!(gone.status == 410 && gone.code() == "position-gone");
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_contract_has_the_resolved_policy_and_an_etag_that_changes_with_it() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let get = async |etag: &str| {
        let head =
            "GET /v1/contract?tenant=acme&endpoint=POST+%2Fv1%2Forders%2F7 HTTP/1.1\r\nhost: x\r\nconnection: close";
        let request = format!("{head}\r\nif-none-match: \"other\", {etag}\r\n\r\n");
        http::send_raw(node.address(), request.as_bytes(), http::DEADLINE).await
    };
    let defaults = get("\"none\"").await?;
    let (etag, json) = (defaults.header("etag").context("no etag")?, defaults.json()?);
    ensure!(
        text(&json, "severity") == "high" && json.get("policy").is_none() && json.get("statuses").is_none(),
        "{json}"
    );
    ensure!(get(etag).await?.status == 304 && get(&format!("W/{etag}")).await?.status == 304);

    let policy = "[policy.orders]\nendpoints = [\"POST /v1/orders/{id}\"]\nseverity = \"critical\"\nstage = \"strict\"\n\
        lease = \"5s\"\nfingerprint.headers = [\"X-Account\"]\nresponse = { statuses = [\"201\"], headers = [\"Location\"] }\n";
    policies::apply(node.address(), 0, policy).await?;
    let changed = get(etag).await?;
    let expected = json!({
        "policy": "orders", "revision": 1, "severity": "critical", "stage": "strict", "consistency": "home",
        "fail": "closed", "on_lapse": "hold", "lease_ms": 5_000, "retention_ms": 604_800_000, "statuses": [201],
        "headers": ["location"], "max_body_bytes": 262_144, "fingerprint_headers": ["x-account"],
        "hold_by_default": false,
    });
    ensure!(changed.json()? == expected && changed.header("etag") != Some(etag), "{}", changed.json()?);
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lapsed_and_suspended_keys_are_claimed() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let (address, client) = (node.address(), Client::grpc(node.address())?);
    let mut position = String::new();
    for key in ["suspended/1", "released/1"] {
        make(&client, key).await?;
    }
    watch(address, &mut position, 0).await?;
    make(&client, "lapsed/1").await?;
    ensure!(watch(address, &mut position, 30_000).await? == ["lapsed/1 lapsed"]);
    for (key, include_released, outcome) in [
        ("released/1", true, "not_claimable"),
        ("suspended/1", false, "not_claimable"),
        ("suspended/1", true, "claimed"),
        ("lapsed/1", false, "claimed"),
    ] {
        let answer = claim(address, key, include_released).await?;
        ensure!(text(&answer, "outcome") == outcome, "{key}: {answer}");
        if outcome == "claimed" {
            let part = |name| answer.pointer(name).map(Value::to_string).unwrap_or_default();
            let token = format!("{}.{}", part("/fencing/epoch"), part("/fencing/sequence"));
            ensure!(text(&answer, "fencing_token") == token && part("/possible_duplicate") == "true", "{answer}");
            ensure!(!listed(address, "state=unfinished").await?.contains_key(key));
            ensure!(release(&client, key, text(&answer, "token")).await == Ok(Ok(())));
            ensure!(listed(address, "state=unfinished").await?.contains_key(key), "the next worker finds {key}");
        }
    }
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_beginning_of_a_request_never_equals_a_whole_one() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    for (body_base64, partial, outcome) in [
        ("YQ==", true, "granted"),
        ("YQ==", true, "in_progress"),
        ("YQ==", false, "mismatch"),
        ("Yg==", true, "mismatch"),
    ] {
        let request = json!({ "method": "POST", "path": "/upload", "body_base64": body_base64, "partial": partial });
        let body = json!({ "tenant": TENANT, "key": "k", "request": request });
        let answer = http::post(node.address(), "/v1/reserve", &body).await?.json()?;
        ensure!(text(&answer, "outcome") == outcome, "{body}: {answer}");
    }
    node.stop().await
}
