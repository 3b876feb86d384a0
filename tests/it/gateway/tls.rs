//! TLS from clients and to upstreams. A second gateway, which only forwards, is the upstream with TLS.

use anyhow::ensure;
use holdfast_client::tls::{ALPN_HTTP1, ClientTls, TlsConnector};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::code;
use super::process::Gateway;
use super::upstream::{Behaviour, Upstream};
use crate::certificates::{Authority, Identity};
use crate::harness::{TestFolder, until};
use crate::http::{self, DEADLINE, HttpResponse};

/// Leaves time for a handshake on a busy machine.
const TIMEOUTS: &str = "connect_timeout = \"20s\"\nhealth_every = \"200ms\"\n";

/// Starts a gateway that requires TLS and a client certificate, and forwards everything unprotected.
async fn terminator(place: &TestFolder, own: &Identity, upstream: &Upstream, more: &str) -> anyhow::Result<Gateway> {
    let Identity { cert, key, ca } = own;
    let tls = format!("tls_cert = {cert:?}\ntls_key = {key:?}\ntls_client_ca = {ca:?}\nforwarded = \"replace\"\n");
    let route = route("{*path}", &format!("http://{}", upstream.address), "stage = \"off\"");
    Gateway::configured(place, &format!("{TIMEOUTS}{tls}{more}\n{route}"), &[]).await
}

fn route(path: &str, upstream: &str, more: &str) -> String {
    format!("[[route]]\npath = \"/{path}\"\nupstream = [{upstream:?}]\n{more}\n")
}

fn route_tls(Identity { cert, key, ca }: &Identity) -> String {
    format!("tls = {{ ca = {ca:?}, cert = {cert:?}, key = {key:?} }}\n")
}

async fn get_with_tls(gateway: &Gateway, client: &Identity) -> anyhow::Result<HttpResponse> {
    send_with_tls(gateway, client, "GET /a HTTP/1.1").await
}

async fn send_with_tls(gateway: &Gateway, client: &Identity, lines: &str) -> anyhow::Result<HttpResponse> {
    let tls =
        TlsConnector::new(&ClientTls::default().ca_file(&client.ca).certificate_files(&client.cert, &client.key))?;
    let (target, mut response) = (format!("https://{}", gateway.address).parse()?, Vec::new());
    let mut stream = tls.handshake(TcpStream::connect(gateway.address).await?, &target, ALPN_HTTP1).await?;
    stream.write_all(format!("{lines}\r\nhost: shop\r\nconnection: close\r\n\r\n").as_bytes()).await?;
    tokio::time::timeout(DEADLINE, stream.read_to_end(&mut response)).await??;
    http::parse(&response)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_may_use_tls_and_get_a_changed_certificate() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let ca = Authority::new(place.root(), "ca")?;
    let gateway = terminator(&place, &ca.node()?, &upstream, "tls = \"allow\"").await?;
    ensure!(get_with_tls(&gateway, &ca.client()?).await?.status == 201);
    ensure!(gateway.send("GET /a", &[], "").await?.status == 201);
    for (request, scheme) in upstream.arrived().iter().zip(["https", "http"]) {
        ensure!(request.header("x-forwarded-proto") == Some(scheme), "{request:?}");
        ensure!(request.header("forwarded").is_some_and(|hop| hop.ends_with(scheme)), "{request:?}");
    }

    // Another CA writes to the same files.
    let ca = Authority::new(place.root(), "ca")?;
    let client = ca.client()?;
    ensure!(get_with_tls(&gateway, &client).await.is_err());
    ca.node()?;
    until("the new certificate is used", DEADLINE, async || Ok(get_with_tls(&gateway, &client).await.ok())).await?;
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_https_upstream_executes_once_and_a_failed_handshake_releases_the_key() -> anyhow::Result<()> {
    let (place, behind, upstream) = (TestFolder::new()?, TestFolder::new()?, Upstream::counting().await?);
    let (ca, foreign) = (Authority::new(place.root(), "ca")?, Authority::new(place.root(), "foreign")?.client()?);
    let (service, client) = (terminator(&behind, &ca.node()?, &upstream, "").await?, ca.client()?);
    ensure!(service.send("GET /a", &[], "").await?.status == 400, "a certificate makes TLS required");
    let failures = [
        ("system", service.address, String::new(), "not signed by a trusted CA"),
        ("anonymous", service.address, format!("tls.ca = {:?}", client.ca), "CertificateRequired"),
        ("foreign", service.address, route_tls(&Identity { ca: client.ca.clone(), ..foreign }), "UnknownCA"),
        ("name", service.address, format!("tls = {{ ca = {:?}, server_name = \"x\" }}", client.ca), "another name"),
        ("plaintext", service.admin, route_tls(&client), "write http://"),
    ];
    let mut settings = TIMEOUTS.to_owned();
    for (name, address, tls, _) in failures.iter().chain([&("valid", service.address, route_tls(&client), "")]) {
        for http2 in [false, true] {
            settings += &route(
                &format!("{name}/{http2}"),
                &format!("https://{address}"),
                &format!("http2 = {http2}\nmax_request_bytes = 500000\n{tls}"),
            );
        }
    }
    let gateway = Gateway::configured(&place, &settings, &["--severity", "critical"]).await?;
    let body = "x".repeat(500_000);
    for (done, http2) in [false, true].into_iter().enumerate() {
        let post = async |name: &str| {
            gateway.send(&format!("POST /{name}/{http2}"), &[&format!("idempotency-key: {name}-{http2}")], &body).await
        };
        let (first, again) = (post("valid").await?, post("valid").await?);
        ensure!(first.status == 201 && again.header("idempotency-status") == Some("replayed"), "{first:?} {again:?}");
        // The open connection of the valid route must not serve these.
        for (name, _, _, logged) in &failures {
            let refused = post(name).await?;
            ensure!(code(&refused) == "upstream-unreachable", "{name}/{http2}: {refused:?}");
            ensure!(refused.header("idempotency-status") == Some("released"), "{name}/{http2}: {refused:?}");
            until(logged, DEADLINE, async || Ok((gateway.output().matches(logged).count() > done).then_some(())))
                .await?;
        }
    }
    ensure!(upstream.effects() == 2 && upstream.arrived().iter().all(|request| request.body == body.as_bytes()));
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn websockets_and_health_checks_use_tls() -> anyhow::Result<()> {
    let (place, behind) = (TestFolder::new()?, TestFolder::new()?);
    let upgrade = "connection: upgrade\r\nupgrade: websocket\r\n\r\n";
    let upstream = Upstream::start(move |_, request| match request.header("upgrade") {
        Some(_) => Behaviour::Echo(format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade}").into_bytes()),
        None => Behaviour::Answer(super::upstream::answer("200 OK", &[], "")),
    })
    .await?;
    let ca = Authority::new(place.root(), "ca")?;
    let service = terminator(&behind, &ca.node()?, &upstream, "").await?;
    let route = route("chat", &format!("https://{}", service.address), &route_tls(&ca.client()?));
    let gateway = Gateway::configured(&place, &format!("{TIMEOUTS}{route}health_path = \"/well\""), &[]).await?;
    let check = async || Ok(upstream.arrived().into_iter().find(|request| request.head.starts_with("GET /well")));
    until("a health check arrives", DEADLINE, check).await?;

    let (mut stream, mut received) = (TcpStream::connect(gateway.address).await?, Vec::new());
    for (message, end) in
        [(format!("GET /chat HTTP/1.1\r\nhost: a\r\n{upgrade}").as_str(), "\r\n\r\n"), ("ping", "ping")]
    {
        stream.write_all(message.as_bytes()).await?;
        while !received.ends_with(end.as_bytes()) {
            received.push(tokio::time::timeout(DEADLINE, stream.read_u8()).await??);
        }
        ensure!(received.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&received));
    }
    gateway.stop().await
}

#[test]
fn a_check_names_every_invalid_file() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let ca = Authority::new(place.root(), "ca")?;
    let (cert, key) = (ca.node()?.cert, ca.client()?.key);
    let settings = [
        format!("tls_cert = {cert:?}\ntls_key = {key:?}\nstore_tls.ca = {key:?}\ntoken_file = {key:?}\n"),
        route("a", "https://127.0.0.1:1", "tls.ca = \"missing.pem\""),
        route("b", "http://127.0.0.1:1", "tls = {}"),
        route("c", "https://127.0.0.1:1", &format!("tls.cert = {cert:?}")),
    ];
    let file = place.root().join("gateway.toml");
    std::fs::write(&file, settings.concat())?;
    let checked =
        std::process::Command::new(crate::binary()).args(["gateway", "--check", "--config"]).arg(file).output()?;
    let errors = String::from_utf8(checked.stderr)?;
    for expected in [
        &format!("tls_key: {key}"),
        &format!("store_tls: {key} has no certificate"),
        &format!("token_file: {key} must hold one access token"),
        "route 1 (/a) tls: missing.pem cannot be read",
        "route 2 (/b) uses TLS, but its upstream",
        "route 3 (/c) tls: set both cert and key",
    ] {
        ensure!(checked.status.code() == Some(2) && errors.matches(expected).count() == 1, "{expected}: {errors}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_belongs_to_the_subject_of_a_client_certificate() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let authority = Authority::new(place.root(), "ca")?;
    let Identity { cert, key, ca } = authority.node()?;
    let route = route("{*path}", &format!("http://{}", upstream.address), "");
    let text = format!("tls_cert = {cert:?}\ntls_key = {key:?}\ntls_client_ca = {ca:?}\n{route}");
    let gateway = Gateway::configured(&place, &text, &[]).await?;
    // Each request has a new certificate.
    for (owner, status) in [("ada", 201), ("bob", 409), ("ada", 201)] {
        let client = authority.issue(owner, &[], |_| {})?;
        let response = send_with_tls(&gateway, &client, "POST /a HTTP/1.1\r\nidempotency-key: k").await?;
        ensure!(response.status == status && upstream.effects() == 1, "{owner}: {response:?}");
    }
    gateway.stop().await
}
