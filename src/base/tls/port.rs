//! The TLS of one port: distinguishes TLS from plaintext, runs handshakes, and reloads the files.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use holdfast_client::tls::{GrpcConnector, TlsConnector};
use http::Uri;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tower::Service;

use super::TlsMode;
use super::certificate::{CertificateInfo, date, host_of};
use super::credentials::{Credentials, TlsError, TlsFiles};
use super::handshake_budget::HandshakeBudget;
use super::refusals::{self, Refusal, RefusalLog};
use crate::base::platform::{self, Stream};
use crate::base::telemetry::metrics;
use crate::base::{clock, limits};

/// Time from accepting a connection to the end of its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the files are read. Their contents are compared, so it does not matter how they were replaced.
const RELOAD_PERIOD: Duration = Duration::from_secs(2);
/// The first byte of a TLS connection (RFC 8446 section 5.1). No HTTP request begins with it.
const HANDSHAKE_RECORD: u8 = 22;
/// For how long, and up to how many bytes, the input of a refused caller is discarded.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_DISCARDED_BYTES: u64 = 256 * 1024;
/// The response to plaintext on a port that requires TLS.
const TLS_REQUIRED: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: text/plain\r\n\r\nthis port requires TLS: use https://\n";

/// The other side of an accepted connection.
#[derive(Clone, Debug)]
pub(crate) struct Remote {
    /// Its address. That of a Unix socket is 127.0.0.1:0.
    pub address: SocketAddr,
    /// The DNS names, in lowercase, and the URIs of its verified certificate. Empty if it has none.
    pub certificate_names: Vec<String>,
    /// The subject of that certificate. `None` if it has none.
    pub certificate_subject: Option<String>,
    /// Whether the connection is encrypted.
    pub is_tls: bool,
}

impl Remote {
    pub(crate) fn plaintext(address: SocketAddr) -> Self {
        Self { address, certificate_names: Vec::new(), certificate_subject: None, is_tls: false }
    }
}

/// The mode and the current certificates of a port. Clones share them.
#[derive(Clone, Debug)]
pub struct PortTls {
    port: &'static str,
    enabled: Option<Arc<EnabledTls>>,
}

#[derive(Debug)]
struct EnabledTls {
    port: &'static str,
    mode: TlsMode,
    files: TlsFiles,
    credentials: RwLock<Arc<Credentials>>,
    refusals: Mutex<RefusalLog>,
}

impl PortTls {
    /// A port without TLS. `port` names it in logs and metrics.
    #[must_use]
    pub const fn off(port: &'static str) -> Self {
        Self { port, enabled: None }
    }

    /// Reads the files of a port, unless its mode is `off`.
    ///
    /// # Errors
    /// If a file cannot be read, the key does not fit the certificate, or the certificate is not valid now.
    pub fn load(port: &'static str, mode: TlsMode, files: TlsFiles) -> Result<Self, TlsError> {
        if mode == TlsMode::Off {
            return Ok(Self::off(port));
        }
        let credentials = Credentials::read(&files)?;
        credentials.record_expiry();
        let (credentials, refusals) = (RwLock::new(Arc::new(credentials)), Mutex::new(RefusalLog::new(port)));
        Ok(Self { port, enabled: Some(Arc::new(EnabledTls { port, mode, files, credentials, refusals })) })
    }

    /// The name of the port.
    #[must_use]
    pub fn port(&self) -> &'static str {
        self.port
    }

    /// The mode of the port.
    #[must_use]
    pub fn mode(&self) -> TlsMode {
        self.enabled.as_ref().map_or(TlsMode::Off, |tls| tls.mode)
    }

    /// Checks that the certificate has the host of `address`, which is `HOST:PORT`. A port without TLS passes.
    pub(crate) fn check_address(&self, address: &str) -> Result<(), TlsError> {
        self.enabled.as_ref().map_or(Ok(()), |tls| tls.credentials().check_host(host_of(address)))
    }

    /// When the certificate expires, as in RFC 3339. `None` without TLS.
    pub(crate) fn valid_until(&self) -> Option<String> {
        self.enabled.as_ref().map(|tls| date(tls.credentials().certificate().not_after_unix_s))
    }

    /// Runs the handshake of a new connection, if it begins with one. Returns `None` if the caller has left or is
    /// refused, which is logged, or if `budget` has no time for it.
    pub(crate) async fn accept(
        self,
        stream: Stream,
        address: SocketAddr,
        budget: Option<Arc<HandshakeBudget>>,
    ) -> Option<(Stream, Remote)> {
        let Some(tls) = self.enabled else { return Some((stream, Remote::plaintext(address))) };
        let Stream::Tcp(stream) = stream else { return None };
        let accepted = timeout(HANDSHAKE_TIMEOUT, tls.accept(stream, address, budget.as_deref())).await;
        accepted.unwrap_or_else(|_| {
            tls.refuse(address, None, "the handshake timed out");
            None
        })
    }

    /// Opens an HTTP/2 connection to another node, with the current certificates.
    ///
    /// # Errors
    /// If it is unreachable, or one side refuses the other, which is logged.
    pub(crate) async fn connect(self, target: Uri) -> io::Result<<GrpcConnector as Service<Uri>>::Response> {
        let tls = self.enabled.ok_or(io::ErrorKind::Unsupported)?;
        let credentials = tls.credentials();
        let verifier = credentials.verifier().ok_or(io::ErrorKind::Unsupported)?;
        let config = credentials.client_config(Arc::clone(&verifier)).map_err(io::Error::other)?;
        let address = target.authority().ok_or(io::ErrorKind::InvalidInput)?.clone();
        GrpcConnector::new(Some(TlsConnector::from_config(config))).connect(target).await.map_err(|error| {
            let Some(reason) = refusals::outgoing_reason(&error) else { return io::Error::other(error) };
            let refusal = Refusal { address: &address, certificate: verifier.presented(), reason: &reason };
            tls.log("cannot call a node with TLS", refusal);
            io::Error::other(reason)
        })
    }

    /// Uses changed files for new connections, until it is dropped. Files that cannot be used change nothing.
    pub(crate) async fn reload_forever(self) -> Infallible {
        let Some(tls) = self.enabled else { std::future::pending::<!>().await };
        let mut logged = None;
        loop {
            let tls = Arc::clone(&tls);
            let failure = platform::run_blocking(move || tls.reload()).await.ok().and_then(Result::err);
            if let Some(error) = failure.as_ref().filter(|_| failure != logged) {
                tracing::warn!(port = self.port, %error, "cannot use the TLS files: the previous ones stay in use");
            }
            metrics::set_tls_reload_failing(self.port, failure.is_some());
            logged = failure;
            sleep(RELOAD_PERIOD).await;
        }
    }
}

impl EnabledTls {
    async fn accept(
        &self,
        stream: TcpStream,
        address: SocketAddr,
        budget: Option<&HandshakeBudget>,
    ) -> Option<(Stream, Remote)> {
        let mut first = [0];
        // A connection that ends without a byte is the check of a load balancer, not a refused caller.
        stream.peek(&mut first).await.ok().filter(|bytes| *bytes > 0)?;
        if first == [HANDSHAKE_RECORD] {
            let Some(budget) = budget else { return self.handshake(stream, address).await };
            self.await_turn(&stream, budget).await?;
            return budget.charge(self.handshake(stream, address)).await;
        }
        if self.mode != TlsMode::Require {
            return Some((Stream::Tcp(stream), Remote::plaintext(address)));
        }
        self.refuse(address, None, "plaintext, but TLS is required");
        close(stream, TLS_REQUIRED).await;
        None
    }

    /// Returns `None` if the handshake is not worth beginning: its caller has left, or will have by now.
    async fn await_turn(&self, stream: &TcpStream, budget: &HandshakeBudget) -> Option<()> {
        let arrived = clock::monotonic();
        let turn = timeout(Duration::from_millis(limits::MAX_HANDSHAKE_WAIT_MS), budget.turn()).await;
        if clock::monotonic().since(arrived) >= Duration::from_millis(limits::DELAYED_HANDSHAKE_MS) {
            metrics::count_delayed_handshake(self.port);
        }
        turn.ok()?;
        (!has_left(stream)).then_some(())
    }

    async fn handshake(&self, stream: TcpStream, address: SocketAddr) -> Option<(Stream, Remote)> {
        let credentials = self.credentials();
        let verifier = credentials.verifier();
        let ended = match credentials.server_config(verifier.clone()) {
            Ok(config) => TlsAcceptor::from(config).accept(stream).into_fallible().await,
            Err(error) => Err((io::Error::other(error), stream)),
        };
        let certificate = verifier.as_ref().and_then(|verifier| verifier.presented());
        match ended {
            Ok(stream) => {
                let certificate_names = certificate.map(|certificate| certificate.names.clone()).unwrap_or_default();
                let certificate_subject = certificate.map(|certificate| certificate.subject.clone());
                let remote = Remote { address, certificate_names, certificate_subject, is_tls: true };
                Some((Stream::Other(Box::new(stream)), remote))
            }
            Err((error, stream)) => {
                self.refuse(address, certificate, &refusals::incoming_reason(&error));
                close(stream, &[]).await;
                None
            }
        }
    }

    fn reload(&self) -> Result<(), TlsError> {
        let read = Credentials::read(&self.files)?;
        // Files that are swapped while they are read can be partly old and partly new. A second read differs then.
        if !read.is_same(&self.credentials()) && read.is_same(&Credentials::read(&self.files)?) {
            read.record_expiry();
            let (name, not_after) = (read.certificate().owner(), date(read.certificate().not_after_unix_s));
            *self.credentials.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(read);
            tracing::info!(port = self.port, name, not_after, "reloaded the TLS files");
        }
        Ok(())
    }

    fn credentials(&self) -> Arc<Credentials> {
        Arc::clone(&self.credentials.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn refuse(&self, address: SocketAddr, certificate: Option<&CertificateInfo>, reason: &str) {
        metrics::count_tls_refusal(self.port);
        self.log("refused a connection", Refusal { address: &address, certificate, reason });
    }

    fn log(&self, message: &'static str, refusal: Refusal<'_>) {
        self.refusals.lock().unwrap_or_else(PoisonError::into_inner).write(message, refusal);
    }
}

/// Closes a connection after `response`. With unread input the system would reset it, and the caller might not learn
/// why it was refused.
async fn close(mut stream: TcpStream, response: &[u8]) {
    let closing = async {
        stream.write_all(response).await?;
        stream.shutdown().await?;
        tokio::io::copy(&mut stream.take(MAX_DISCARDED_BYTES), &mut tokio::io::sink()).await
    };
    // An error or a timeout concerns this caller only.
    let _ended = timeout(DISCARD_TIMEOUT, closing).await;
}

/// Whether the caller has closed its side. Its hello is unread, so a read would not show the end behind it.
///
/// This asks the system. Tokio takes a new connection for readable before it has any event of it, and on a busy node
/// that event comes late: the node would begin handshakes for nobody just when it has no time.
fn has_left(stream: &TcpStream) -> bool {
    poll(&mut [PollFd::new(stream, PollFlags::RDHUP)], Some(&Timespec::default())).is_ok_and(|ended| ended > 0)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{Ipv4Addr, Shutdown};

    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_caller_has_left_before_the_runtime_has_seen_its_connection() -> io::Result<()> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let mut caller = std::net::TcpStream::connect(listener.local_addr()?)?;
        let (stream, _) = listener.accept().await?;
        // From here on this thread blocks, so the runtime gets no event.
        let wait_for = |event| poll(&mut [PollFd::new(&stream, event)], None);
        caller.write_all(&[HANDSHAKE_RECORD])?;
        wait_for(PollFlags::IN)?;
        assert!(!has_left(&stream));
        caller.shutdown(Shutdown::Write)?;
        wait_for(PollFlags::RDHUP)?;
        assert!(has_left(&stream));
        Ok(())
    }
}
