//! A minimal HTTP/1.1 client on a TCP stream. It sends exactly the bytes that it is given, so that tests can send
//! invalid requests, and reads any response up to a limit and a deadline.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context as _, bail};
use holdfast::base::platform::Duplex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Timeout of a request, its `wait_ms` included.
pub const DEADLINE: Duration = Duration::from_secs(30);
/// Maximum bytes of a response: more than the largest body in base64, with its frame.
const MAX_RESPONSE_BYTES: u64 = 8 * 1024 * 1024;

/// Connects to an address of a simulated network.
pub type Connect = fn(SocketAddr) -> Pin<Box<dyn Future<Output = io::Result<Box<dyn Duplex>>> + Send>>;

thread_local! {
    static CONNECT: Cell<Option<Connect>> = const { Cell::new(None) };
}

/// Replaces TCP by `connect` for all later connections of this thread.
pub fn simulate(connect: Connect) {
    CONNECT.set(Some(connect));
}

async fn connect(address: SocketAddr) -> io::Result<Box<dyn Duplex>> {
    match CONNECT.get() {
        Some(connect) => connect(address).await,
        None => Ok(Box::new(TcpStream::connect(address).await?)),
    }
}

/// A complete response.
#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// The first header with this name, which has to be lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// The stable code of a problem response; empty for any other response.
    pub fn code(&self) -> String {
        let code = self.json().ok().and_then(|problem| problem.get("code")?.as_str().map(str::to_owned));
        code.unwrap_or_default()
    }

    /// The body as JSON.
    pub fn json(&self) -> anyhow::Result<serde_json::Value> {
        serde_json::from_slice(&self.body)
            .with_context(|| format!("a {} response is not json: {}", self.status, String::from_utf8_lossy(&self.body)))
    }
}

/// Sends a GET request.
pub async fn get(address: SocketAddr, path: &str) -> anyhow::Result<HttpResponse> {
    let request = format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    send_raw(address, request.as_bytes(), DEADLINE).await
}

/// Sends a POST request with a JSON body.
pub async fn post(address: SocketAddr, path: &str, json: &serde_json::Value) -> anyhow::Result<HttpResponse> {
    let body = serde_json::to_vec(json)?;
    let mut request = format!(
        "POST {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\ncontent-type: application/json\r\n\
         content-length: {}\r\n\r\n",
        body.len()
    )
    .into_bytes();
    request.extend_from_slice(&body);
    send_raw(address, &request, DEADLINE).await
}

/// Sends raw bytes on a new connection, and reads the response to its end.
pub async fn send_raw(address: SocketAddr, request: &[u8], deadline: Duration) -> anyhow::Result<HttpResponse> {
    let bytes = tokio::time::timeout(deadline, async {
        let mut stream = connect(address).await?;
        stream.write_all(request).await?;
        let mut bytes = Vec::new();
        stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut bytes).await?;
        anyhow::Ok(bytes)
    })
    .await
    .with_context(|| format!("no response within {deadline:?}"))??;
    parse(&bytes)
}

/// Parses a complete response. Its body ends by length, by chunks, or with the data.
pub fn parse(bytes: &[u8]) -> anyhow::Result<HttpResponse> {
    let end = bytes.windows(4).position(|four| four == b"\r\n\r\n").context("the response head is incomplete")?;
    let (head, rest) = bytes.split_at(end);
    let head = std::str::from_utf8(head)?;
    let mut lines = head.split("\r\n");
    let status = lines.next().and_then(|line| line.split(' ').nth(1)).context("no status line")?.parse()?;
    let headers: Vec<(String, String)> = lines
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()))
        .collect();
    let mut answer = HttpResponse { status, headers, body: Vec::new() };
    let rest = rest.get(4..).unwrap_or_default();
    answer.body = match (answer.header("transfer-encoding"), answer.header("content-length")) {
        (Some("chunked"), _) => decode_chunks(rest)?,
        (_, Some(length)) => {
            let length: usize = length.parse()?;
            rest.get(..length).with_context(|| format!("{} of {length} bytes arrived", rest.len()))?.to_vec()
        }
        (_, None) => rest.to_vec(),
    };
    Ok(answer)
}

fn decode_chunks(mut rest: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let end = rest.windows(2).position(|two| two == b"\r\n").context("a chunk has no size")?;
        let (size, after) = rest.split_at(end);
        let size = usize::from_str_radix(std::str::from_utf8(size)?.trim(), 16)?;
        let after = after.get(2..).unwrap_or_default();
        if size == 0 {
            return Ok(body);
        }
        let Some(chunk) = after.get(..size) else { bail!("a chunk of {size} bytes is incomplete") };
        body.extend_from_slice(chunk);
        rest = after.get(size + 2..).context("a chunk has no end")?;
    }
}
