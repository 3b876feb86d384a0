//! JWTs on one node, with an issuer that the test runs: roles, refusals, rotation of keys, and an outage of the issuer.

use anyhow::ensure;
use axum::routing::get;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use holdfast::base::{clock, limits};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::tokens::{grant, reserve};
use super::{admin, code, ctl, send, session};
use crate::harness::{self, Node, NodeCommand, TestFolder};
use crate::key_calls::LAPSE_TIMEOUT;

const BIND_SHOP: &str = "token bind shop --issuer test --subject shop --role service --tenant acme";

pub(crate) struct TestKey {
    private: EncodingKey,
    pub(crate) public: Jwk,
}

impl TestKey {
    pub(crate) fn new(id: &str) -> anyhow::Result<Self> {
        let private =
            EncodingKey::from_ec_der(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_der());
        let mut public = Jwk::from_encoding_key(&private, Algorithm::ES256)?;
        public.common.key_id = Some(id.to_owned());
        Ok(Self { private, public })
    }

    pub(crate) fn sign(&self, claims: &Value) -> anyhow::Result<String> {
        let header = Header { kid: self.public.common.key_id.clone(), ..Header::new(Algorithm::ES256) };
        Ok(jsonwebtoken::encode(&header, claims, &self.private)?)
    }
}

pub(crate) struct TestIssuer {
    pub(crate) url: String,
    /// The list of keys that it serves.
    keys: watch::Sender<Value>,
    pub(crate) server: JoinSet<std::io::Result<()>>,
}

impl TestIssuer {
    pub(crate) async fn start(keys: Value) -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let discovery = json!({ "issuer": url, "jwks_uri": format!("{url}/keys") }).to_string();
        let (keys, current) = watch::channel(keys);
        let routes: axum::Router = axum::Router::new()
            .route("/.well-known/openid-configuration", get(move || std::future::ready(discovery.clone())))
            .route("/keys", get(move || std::future::ready(json!({ "keys": *current.borrow() }).to_string())));
        let mut server = JoinSet::new();
        server.spawn(axum::serve(listener, routes).into_future());
        Ok(Self { url, keys, server })
    }

    /// A node that trusts it under two names, for two audiences. `more` are further fields of `test`.
    fn node(&self, place: &TestFolder, more: &str) -> anyhow::Result<NodeCommand> {
        let (file, url) = (place.root().join("issuers.toml"), &self.url);
        let second = format!("[second]\nurl = '{url}'\naudience = 'second'");
        std::fs::write(&file, format!("{second}\n[test]\nurl = '{url}'\naudience = 'holdfast'\n{more}"))?;
        let command = NodeCommand::new(place.data()).server().flag("--partitions", 1).flag("--auth", "require");
        Ok(command.flag("--issuers-file", file.display()))
    }

    /// Valid claims of the subject `shop`, with changes. `null` removes a claim.
    pub(crate) fn claims(&self, changes: Value) -> Value {
        let valid = json!({ "iss": self.url, "aud": ["holdfast"], "sub": "shop", "exp": now_s() + 3_600 });
        let mut claims = valid.as_object().cloned().unwrap_or_default();
        claims.extend(changes.as_object().cloned().unwrap_or_default());
        claims.retain(|_, value| !value.is_null());
        Value::Object(claims)
    }
}

pub(crate) fn now_s() -> u64 {
    clock::wall_unix_ms() / 1_000
}

/// Lists the keys of the tenant `acme`, and checks the status and a part of the response.
async fn expect(node: &Node, token: &str, status: u16, text: &str) -> anyhow::Result<()> {
    let response = send(node.address(), "GET /v1/keys/acme", &Value::Null, Some(token)).await?;
    let body = String::from_utf8(response.body)?;
    ensure!(response.status == status && body.contains(text), "not {status} with {text:?}: {body}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_valid_jwt_with_a_role_is_accepted() -> anyhow::Result<()> {
    let (place, key) = (TestFolder::new()?, TestKey::new("1")?);
    let shared = json!({ "kty": "oct", "k": URL_SAFE_NO_PAD.encode("published") });
    let issuer = TestIssuer::start(json!([{ "kty": "new" }, shared, key.public])).await?;
    let node = issuer.node(&place, "")?.log("trace,openraft=info").run().await?;
    admin(place.data(), BIND_SHOP)?;
    let claims = issuer.claims(json!({ "nbf": now_s() + 30 }));
    let valid = key.sign(&claims)?;
    expect(&node, &valid, 200, "").await?;
    for (changes, why) in [
        (json!({ "aud": "other" }), "another audience"),
        (json!({ "aud": null }), "another audience"),
        (json!({ "iss": format!("{}/other", issuer.url) }), "issuer of the JWT is unknown"),
        (json!({ "exp": now_s() - 1 }), "has expired"),
        (json!({ "exp": null }), "malformed"),
        (json!({ "nbf": now_s() + 600 }), "not valid yet"),
        (json!({ "sub": "shop\nroot" }), "malformed"),
        (json!({ "padding": "a".repeat(limits::MAX_JWT_BYTES) }), "malformed"),
        (json!({ "sub": "other", "groups": ["shop"], "email": "shop" }), "neither the subject"),
        (json!({ "aud": "second" }), "neither the subject"),
    ] {
        expect(&node, &key.sign(&issuer.claims(changes))?, 401, why).await?;
    }
    let [none, payload] = [&json!({ "alg": "none" }), &claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
    expect(&node, &format!("{none}.{payload}."), 401, "algorithm").await?;
    let public = jsonwebtoken::DecodingKey::from_jwk(&key.public)?;
    for secret in [public.try_get_as_bytes()?, b"published".as_slice()] {
        let token = jsonwebtoken::encode(&Header::new(Algorithm::HS256), &claims, &EncodingKey::from_secret(secret)?)?;
        expect(&node, &token, 401, "algorithm").await?;
    }
    expect(&node, &TestKey::new("1")?.sign(&claims)?, 401, "no current key").await?;
    admin(place.data(), "token revoke shop")?;
    expect(&node, &valid, 401, "neither the subject").await?;
    ensure!(!node.output().contains(&payload));
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_roles_of_groups_add_up_and_the_audit_log_names_the_person() -> anyhow::Result<()> {
    let (place, key) = (TestFolder::new()?, TestKey::new("1")?);
    let issuer = TestIssuer::start(json!([key.public])).await?;
    let node = issuer.node(&place, "groups_claim = 'roles'")?.run().await?;
    admin(place.data(), "token bind staff --issuer test --group staff --role viewer")?;
    ensure!(
        admin(place.data(), "token bind sre --issuer test --group sre --role operator")?.contains("group sre of test")
    );
    expect(&node, &key.sign(&issuer.claims(json!({ "roles": "staff", "groups": ["sre"] })))?, 403, "viewer").await?;
    let file = place.root().join("jwt");
    for (tenant, is_verified, actor) in [("a", true, "test:eve@example.com for ada"), ("b", false, "test:shop for ada")]
    {
        let person = json!({ "roles": ["staff", "sre"], "email": "eve@example.com", "email_verified": is_verified });
        std::fs::write(&file, key.sign(&issuer.claims(person))?)?;
        ctl(
            &node.address().to_string(),
            &format!("--token-file {} tenant create {tenant} --reason new", file.display()),
        )?;
        ensure!(admin(place.data(), "audit")?.contains(actor), "{actor}");
    }
    // The first role of the token is one whose reads are not audited.
    admin(place.data(), BIND_SHOP)?;
    let open = &mut session(node.address(), &key.sign(&issuer.claims(json!({ "roles": "sre" })))?).await?;
    let complete = grant(open, "a").await?;
    ensure!(code(open, complete).await? == "ok" && code(open, reserve("a")).await? == "ok");
    ensure!(admin(place.data(), "audit")?.contains("show-response"));
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_follow_the_issuer_and_outlast_its_outage_and_a_restart() -> anyhow::Result<()> {
    let (place, old, new) = (TestFolder::new()?, TestKey::new("old")?, TestKey::new("new")?);
    let mut issuer = TestIssuer::start(json!([old.public])).await?;
    let node = issuer.node(&place, "")?.run().await?;
    admin(place.data(), BIND_SHOP)?;
    let claims = issuer.claims(json!({}));
    let (of_old, of_new) = (old.sign(&claims)?, new.sign(&claims)?);
    let mut open = session(node.address(), &of_old).await?;
    let complete = grant(&mut open, "a").await?;

    issuer.keys.send_replace(json!([new.public]));
    expect(&node, &of_new, 200, "").await?;
    ensure!(code(&mut open, complete.clone()).await? == "unauthenticated", "in a session that was open");
    open = session(node.address(), &of_new).await?;
    expect(&node, &of_old, 401, "no current key").await?;
    ensure!(code(&mut open, complete).await? == "ok", "a read of the same keys ends no session");

    issuer.keys.send_replace(json!("no list"));
    expect(&node, &of_old, 401, "cannot read those of its issuer").await?;
    expect(&node, &of_new, 200, "").await?;
    issuer.server.shutdown().await;
    expect(&node, &of_old, 401, "cannot read those of its issuer").await?;
    node.until_logged(&["cannot read the keys of an issuer"]).await?;
    grant(&mut open, "b").await?;
    drop(open);
    node.stop().await?;
    let node = issuer.node(&place, "")?.run().await?;
    expect(&node, &of_new, 200, "").await?;
    node.stop().await?;

    let node = issuer.node(&place, &format!("keys_url = '{}/other'", issuer.url))?.run().await?;
    expect(&node, &of_new, 401, "cannot read those of its issuer").await?;
    expect(&node, &admin(place.data(), "token create spare --role operator")?, 200, "").await?;
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_jwt_loses_its_session_and_still_completes_its_grant() -> anyhow::Result<()> {
    let (place, key) = (TestFolder::new()?, TestKey::new("1")?);
    let issuer = TestIssuer::start(json!([key.public])).await?;
    let node = issuer.node(&place, "")?.run().await?;
    admin(place.data(), BIND_SHOP)?;
    let token = key.sign(&issuer.claims(json!({ "exp": now_s() + 5 })))?;
    let open = &mut session(node.address(), &token).await?;
    let complete = grant(open, "a").await?;
    harness::until("the JWT expires", LAPSE_TIMEOUT, async || {
        Ok((code(open, reserve("a")).await? == "unauthenticated").then_some(()))
    })
    .await?;
    ensure!(open.next().await?.is_none(), "the node ends the session");
    ensure!(code(&mut session(node.address(), &token).await?, complete).await? == "ok");
    node.stop().await
}
