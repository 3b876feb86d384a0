//! Services with common frameworks behind the gateway: the HTTP server of Node.js, Flask with gunicorn, gRPC for
//! Python, and nginx.

use std::cell::Cell;
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::process::Gateway;
use super::upstream::{Behaviour, ReceivedRequest, Upstream, answer};
use super::{code, file};
use crate::foreign::{self, python};
use crate::harness::{self, START_DEADLINE, TestFolder, until};
use crate::http::{self, DEADLINE, HttpResponse};
use crate::soak;

/// A running service, killed when dropped.
struct Service {
    child: Child,
    address: SocketAddr,
}

impl Service {
    /// Starts a program, and waits until its output contains its port, which follows `before`.
    async fn start(place: &TestFolder, mut command: Command, before: &str) -> anyhow::Result<Self> {
        let path = place.root().join("service.output");
        let output = std::fs::File::create(&path)?;
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let child =
            command.spawn().with_context(|| format!("cannot start {command:?}: install it with `make setup`"))?;
        let mut service = Self { child, address: SocketAddr::from(([127, 0, 0, 1], 0)) };
        let port = until("the service listens", START_DEADLINE, async || {
            let shown = std::fs::read_to_string(&path)?;
            ensure!(service.child.try_wait()?.is_none(), "the service exited: {shown}");
            let line = shown.split_once(before).map(|(_, after)| after).filter(|after| after.contains(['\n', ' ']));
            Ok(line.and_then(|line| line.split(['\n', ' ']).next()?.parse::<u16>().ok()))
        })
        .await?;
        service.address.set_port(port);
        Ok(service)
    }

    async fn node(place: &TestFolder) -> anyhow::Result<Self> {
        let mut command = Command::new("node");
        command.arg(foreign::file("service.mjs"));
        Self::start(place, command, "").await
    }

    async fn flask(place: &TestFolder) -> anyhow::Result<Self> {
        let mut command = Command::new(python().await?.with_file_name("gunicorn"));
        command.args(["--bind", "127.0.0.1:0", "--threads", "4", "--no-control-socket", "service_flask:app"]);
        command.current_dir(foreign::file("")).env("PYTHONDONTWRITEBYTECODE", "1");
        Self::start(place, command, "Listening at: http://127.0.0.1:").await
    }

    async fn grpc(place: &TestFolder, pause: Duration) -> anyhow::Result<Self> {
        let mut command = Command::new(python().await?);
        command.arg(foreign::file("service_grpc.py")).arg(pause.as_secs().to_string());
        Self::start(place, command, "").await
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _killed = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// Uploads to the gateway like a client that reads while it writes.
async fn upload(gateway: &Gateway, path: &str, key: &str, bytes: usize) -> anyhow::Result<HttpResponse> {
    let mut stream = TcpStream::connect(gateway.address).await?;
    let (mut from, mut to) = stream.split();
    let head = format!("POST {path} HTTP/1.1\r\nhost: a\r\nidempotency-key: {key}\r\ncontent-length: {bytes}\r\n\r\n");
    let request = [head.into_bytes(), vec![b'x'; bytes]].concat();
    let mut answer = Vec::new();
    let answered = async {
        // If the rest of a refused upload is not read, the connection ends with a reset.
        while from.read_buf(&mut answer).await.is_ok_and(|read| read > 0) {
            if http::parse(&answer).is_ok() {
                break;
            }
        }
    };
    let uploading = async {
        let _refused = to.write_all(&request).await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = answered => {}
        () = uploading => {}
        () = tokio::time::sleep(DEADLINE) => anyhow::bail!("no response within {DEADLINE:?}"),
    }
    http::parse(&answer)
}

/// Both services refuse an upload by its head, and close the connection without reading the rest.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_that_is_refused_at_its_head_has_that_answer() -> anyhow::Result<()> {
    for flask in [false, true] {
        let place = TestFolder::new()?;
        let service = if flask { Service::flask(&place).await? } else { Service::node(&place).await? };
        let gateway = Gateway::configured(&place, &file(service.address, ""), &[]).await?;
        for number in 0..5 {
            let answer = upload(&gateway, "/refuses-uploads", &format!("k{number}"), 4 * 1024 * 1024).await?;
            ensure!(answer.status == 413, "flask: {flask}, {number}: {answer:?}\n{}", gateway.output());
        }
        gateway.stop().await?;
    }
    Ok(())
}

/// Node.js closes idle connections after five seconds, gunicorn after two, and a request that is sent at that moment
/// can be lost. The gateway therefore reuses them for a shorter time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_is_used_again_only_while_the_service_keeps_it() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let service = Service::node(&place).await?;
    let gateway = Gateway::configured(&place, &file(service.address, ""), &[]).await?;
    let from = async |key: &str| {
        let answer = gateway.charge(key, "{}").await?;
        ensure!(answer.status == 201, "{answer:?}");
        let from = answer.json()?.get("from").and_then(serde_json::Value::as_u64);
        from.context("no port")
    };
    let first = from("a").await?;
    ensure!(from("b").await? == first, "the connection is kept");
    // The idle timeout of gunicorn.
    tokio::time::sleep(Duration::from_secs(2)).await;
    ensure!(from("c").await? != first, "the service may be closing it");
    gateway.stop().await
}

/// At `server.close()`, Node.js resets the connections whose request it has not read yet, and a crash can look the same. So the
/// service fails its health check first, as the guide says. One caller for each connection keeps requests on their way.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_of_a_service_that_fails_its_health_check_first_hold_no_key() -> anyhow::Result<()> {
    let (place, address) = (TestFolder::new()?, harness::free_address()?);
    let start = async || {
        let mut command = Command::new("node");
        command.arg(foreign::file("service.mjs")).arg(address.port().to_string());
        Service::start(&place, command, "").await
    };
    let mut service = start().await?;
    let settings = "health_every = '20ms'\n".to_owned() + &file(address, "health_path = '/healthz'");
    let gateway = Gateway::configured(&place, &settings, &[]).await?;
    let (executed, refused, is_over) = (Cell::new(0), Cell::new(0), Cell::new(false));
    let call = async |caller: u32| {
        for key in (0..).take_while(|_| !is_over.get()).map(|number: u32| format!("{caller}-{number}")) {
            let answer = gateway.charge(&key, "{}").await?;
            ensure!(answer.status == 201 || code(&answer) == "upstream-unreachable", "{answer:?}");
            if answer.status == 201 { &executed } else { &refused }.update(|count| count + 1);
        }
        Ok(())
    };
    let restart = async {
        for _ in 0..5 {
            let before = executed.get();
            until("it serves", DEADLINE, async || Ok((executed.get() > before + 20).then_some(()))).await?;
            let before = refused.get();
            kill_process(Pid::from_child(&service.child), Signal::TERM)?;
            until("it is avoided", DEADLINE, async || Ok((refused.get() > before + 20).then_some(()))).await?;
            kill_process(Pid::from_child(&service.child), Signal::TERM)?;
            until("it has ended", DEADLINE, async || Ok(service.child.try_wait()?)).await?;
            service = start().await?;
        }
        is_over.set(true);
        anyhow::Ok(())
    };
    tokio::try_join!(restart, futures_util::future::try_join_all((0..4).map(call)))?;
    gateway.stop().await
}

/// Starts nginx with the lines of the guide, in front of `service`.
async fn nginx(place: &TestFolder, service: SocketAddr) -> anyhow::Result<Service> {
    let guide = std::fs::read_to_string(std::path::Path::new(crate::REPOSITORY).join("docs/guides/gateway.md"))?;
    let (lines, _) = guide.split_once("```nginx\n").and_then(|(_, rest)| rest.split_once("```")).context("no lines")?;
    let address = harness::free_address()?;
    let lines = lines.replace("127.0.0.1:9000", &address.to_string()).replace("127.0.0.1:9001", &service.to_string());
    let settings =
        format!("daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off;\n{lines}}}");
    std::fs::write(place.root().join("nginx.conf"), settings)?;
    let mut command = Command::new(if std::fs::exists("/usr/sbin/nginx")? { "/usr/sbin/nginx" } else { "nginx" });
    command.args(["-e", "error.log", "-g", "error_log error.log;", "-c", "nginx.conf", "-p"]).arg(place.root());
    let nginx = Service { child: command.spawn().context("cannot start nginx")?, address };
    until("nginx listens", START_DEADLINE, async || Ok(TcpStream::connect(address).await.ok())).await?;
    Ok(nginx)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn behind_nginx_a_retry_runs_only_if_the_service_was_not_reached() -> anyhow::Result<()> {
    let (place, address) = (TestFolder::new()?, harness::free_address()?);
    let nginx = nginx(&place, address).await?;
    let gateway = Gateway::configured(&place, &file(nginx.address, ""), &[]).await?;
    ensure!(gateway.charge("down", "").await?.status == 502);
    let behave = |_, request: &ReceivedRequest| match request.header("idempotency-key") {
        Some("crash") => Behaviour::AnswerAndClose(Vec::new()),
        // The service has charged, and passes on the response of a provider.
        Some("passed-on") => Behaviour::AnswerAndClose(answer("502 Down", &["proxy-status: p; error=dns_error"], "")),
        _ => Behaviour::AnswerAndClose(answer("201 Created", &[], "")),
    };
    let service = Upstream::listen(TcpListener::bind(address).await?, behave)?;
    for (key, statuses) in [("down", [201, 201]), ("crash", [502, 409]), ("passed-on", [502, 409])] {
        for status in statuses {
            let answer = gateway.charge(key, "").await?;
            ensure!(answer.status == status, "{key}: {answer:?}");
        }
    }
    ensure!(service.effects() == 3, "{:?}", service.arrived());
    gateway.stop().await
}

/// Header names have the configured spelling towards upstreams and clients, also in replays.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn header_names_are_spelled_as_the_route_says() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let service = Service::node(&place).await?;
    let lines = "header_spelling = [\"SOAPAction\", \"Location\"]";
    let gateway = Gateway::configured(&place, &file(service.address, lines), &[]).await?;
    for _ in 0..2 {
        let request = "POST /device HTTP/1.1\r\nhost: a\r\nconnection: close\r\nidempotency-key: k\r\nsoapaction: \"Play\"\r\n\
                       x-other: 1\r\ncontent-length: 0\r\n\r\n";
        let mut stream = TcpStream::connect(gateway.address).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        tokio::time::timeout(DEADLINE, stream.read_to_string(&mut answer)).await??;
        ensure!(
            answer.contains("\r\nLocation: /charges/1\r\n") && answer.contains("\r\nidempotency-key: k\r\n"),
            "{answer}"
        );
        ensure!(answer.contains("\"SOAPAction\",\"\\\"Play\\\"\"") && answer.contains("\"x-other\""), "{answer}");
    }
    gateway.stop().await
}

/// Calls a gRPC method through the gateway, and returns the message and the status of the response. Its deadline is
/// shorter than the method takes, so the service cancels the call unless the gateway raises it.
async fn call(gateway: &Gateway, key: &str, message: &str) -> anyhow::Result<(String, Option<String>)> {
    let stream = TokioIo::new(TcpStream::connect(gateway.address).await?);
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await?;
    let mut driving = JoinSet::new();
    driving.spawn(async move {
        let _ended = connection.await;
    });
    let length = u32::try_from(message.len())?.to_be_bytes();
    let body = Bytes::from([&[0][..], &length, message.as_bytes()].concat());
    let request = ::http::Request::post("http://shop.example/shop.Payments/Charge")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("grpc-timeout", "200m")
        .header("idempotency-key", key);
    let response = sender.send_request(request.body(Full::new(body))?).await?;
    let head = response.headers().clone();
    let body = response.into_body().collect().await?;
    let status = body.trailers().and_then(|trailers| trailers.get("grpc-status")).or_else(|| head.get("grpc-status"));
    let status = status.and_then(|status| status.to_str().ok()).map(str::to_owned);
    Ok((String::from_utf8_lossy(body.to_bytes().get(5..).unwrap_or_default()).into_owned(), status))
}

async fn check_grpc(pause: Duration) -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let service = Service::grpc(&place, pause).await?;
    let lines = "http2 = true\nextend_deadline = true\nupstream_timeout = \"5m\"\nwork_limit = \"10m\"";
    let gateway = Gateway::configured(&place, &file(service.address, lines), &[]).await?;
    for _ in 0..2 {
        let (message, status) = call(&gateway, "k", "order-7").await?;
        ensure!(message == "charged order-7" && status.as_deref() == Some("0"), "{message:?} {status:?}");
    }
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grpc_call_outlives_its_deadline_and_is_executed_once() -> anyhow::Result<()> {
    check_grpc(Duration::from_secs(1)).await
}

/// The server counts pings that arrive too early, and closes the connection after the third.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_a_grpc_call_may_be_silent_for_a_minute() -> anyhow::Result<()> {
    if soak::out().is_none() {
        return Ok(());
    }
    check_grpc(Duration::from_secs(65)).await
}
