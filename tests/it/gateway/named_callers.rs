//! Routes that name their callers: by a JWT, or by the upstream's login. The conformance suite has a proxy's header.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use serde_json::{Value, json};

use super::code;
use super::process::Gateway;
use super::upstream::{Behaviour, Upstream, answer};
use crate::access::jwts::{TestIssuer, TestKey, now_s};
use crate::harness::TestFolder;

async fn start(place: &TestFolder, upstream: &Upstream, caller: &str) -> anyhow::Result<Gateway> {
    let route = format!("[[route]]\npath = '/a'\nupstream = ['http://{}']\n{caller}", upstream.address);
    Gateway::configured(place, &route, &["--data-dir", &place.data().to_string_lossy()]).await
}

/// The `Idempotency-Status` of a request with the key `k`, or the code of its refusal.
async fn outcome(gateway: &Gateway, credential: &str) -> anyhow::Result<String> {
    let response = gateway.send("POST /a", &["idempotency-key: k", credential], "{}").await?;
    Ok(response.header("idempotency-status").map_or_else(|| code(&response), str::to_owned))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_verified_token_of_the_same_user_and_account_gets_the_response() -> anyhow::Result<()> {
    let (place, upstream, key) = (TestFolder::new()?, Upstream::counting().await?, TestKey::new("1")?);
    let mut issuer = TestIssuer::start(json!([key.public])).await?;
    let setting = format!("caller = {{ issuer = '{}', audience = 'holdfast' }}", issuer.url);
    let gateway = start(&place, &upstream, &setting).await?;
    let bearer = |key: &TestKey, changes: Value| {
        anyhow::Ok(format!("authorization: Bearer {}", key.sign(&issuer.claims(changes))?))
    };
    let (first, renewed) =
        (bearer(&key, json!({"jti": "1"}))?, bearer(&key, json!({"jti": "2", "exp": now_s() + 99}))?);
    ensure!(outcome(&gateway, &first).await? == "executed");
    ensure!(outcome(&gateway, &renewed).await? == "replayed");
    for other in [
        bearer(&key, json!({"sub": "bob"}))?,
        bearer(&key, json!({"shop_id": "2"}))?,
        bearer(&key, json!({"exp": now_s() - 1}))?,
        bearer(&key, json!({"aud": "other"}))?,
        bearer(&TestKey::new("1")?, json!({}))?,
        "accept: */*".to_owned(),
    ] {
        let outcome = outcome(&gateway, &other).await?;
        ensure!(outcome == "other-caller", "{other}: {outcome}");
    }
    gateway.stop().await?;

    // Without the issuer's keys, the renewed token may be the owner's. Without the setting, the key is still known.
    issuer.server.shutdown().await;
    for (setting, expected) in [(setting.as_str(), "upstream-unreachable"), ("", "other-caller")] {
        let gateway = start(&place, &upstream, setting).await?;
        ensure!(outcome(&gateway, &renewed).await? == expected);
        ensure!(outcome(&gateway, &first).await? == "replayed");
        gateway.stop().await?;
    }
    ensure!(upstream.effects() == 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_login_of_the_upstream_names_the_user_of_a_session() -> anyhow::Result<()> {
    for setting in ["caller = { login = '/me', member = '/user/id' }", "caller = { login = '/me', header = 'x-user' }"]
    {
        let is_down = Arc::new(AtomicBool::new(false));
        let fails = Arc::clone(&is_down);
        let upstream = Upstream::start(move |_, request| {
            let user = request.header("cookie").and_then(|cookie| cookie.strip_prefix("session=")?.split_once('-'));
            Behaviour::Answer(match user {
                _ if !request.head.starts_with("GET /me ") => answer("201 Created", &[], "paid"),
                _ if fails.load(Ordering::SeqCst) => answer("503 Service Unavailable", &[], ""),
                Some((id, _)) => answer("200 OK", &[&format!("x-user: {id}")], &format!(r#"{{"user":{{"id":{id}}}}}"#)),
                None => answer("200 OK", &[], "null"),
            })
        })
        .await?;
        let place = TestFolder::new()?;
        let gateway = start(&place, &upstream, setting).await?;
        for (session, expected) in
            [("7-a", "executed"), ("7-b", "replayed"), ("8-a", "other-caller"), ("guest", "other-caller")]
        {
            let outcome = outcome(&gateway, &format!("cookie: session={session}")).await?;
            ensure!(outcome == expected, "{session}: {outcome}");
        }
        is_down.store(true, Ordering::SeqCst);
        ensure!(outcome(&gateway, "cookie: session=7-c").await? == "upstream-unreachable");
        ensure!(outcome(&gateway, "cookie: session=7-a").await? == "replayed");
        let (asked, paid): (Vec<_>, Vec<_>) =
            upstream.arrived().into_iter().partition(|one| one.head.starts_with("GET /me "));
        ensure!(paid.len() == 1 && asked.len() == 6);
        ensure!(asked.iter().all(|one| one.header("x-original-uri") == Some("/a")));
        gateway.stop().await?;
    }
    Ok(())
}
