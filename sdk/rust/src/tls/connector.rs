//! Opens connections: the TLS handshake with the current files, and a connector for tonic. The caller limits the time.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::Uri;
use http::uri::Scheme;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tower_service::Service;

use super::rustls::ClientConfig;
use super::rustls::pki_types::ServerName;
use super::{ClientTls, ConnectError, TlsError, exchange_prefaces};
use crate::client::clock::Moment;

/// The name of HTTP/1.1 in ALPN.
pub const ALPN_HTTP1: &[u8] = b"http/1.1";
/// The name of HTTP/2 in ALPN.
pub const ALPN_HTTP2: &[u8] = b"h2";
/// Minimum time between two reads of the files.
const RELOAD_PERIOD: Duration = Duration::from_secs(1);

/// A connection, with TLS or without.
pub trait Socket: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Unpin + 'static> Socket for S {}

/// Performs the client's side of handshakes. Clones share their configuration.
#[derive(Clone)]
pub struct TlsConnector {
    /// `None` if the configuration is fixed.
    files: Option<Arc<ClientTls>>,
    server_name: Option<ServerName<'static>>,
    loaded: Arc<Mutex<LoadedConfig>>,
}

struct LoadedConfig {
    config: Arc<ClientConfig>,
    /// Of the files. While it is the same the configuration is kept, and with it the sessions that can be resumed.
    digest: [u8; 32],
    checked: Moment,
}

impl TlsConnector {
    /// Reads the files of `settings`, now and again before later handshakes.
    ///
    /// # Errors
    /// If a file or the server name is invalid.
    pub fn new(settings: &ClientTls) -> Result<Self, TlsError> {
        let server_name = settings.server_name.as_deref().map(parse_server_name).transpose()?;
        let digest = settings.read_digest()?;
        let connector = Self::from_config(Arc::new(settings.read_config()?));
        connector.loaded().digest = digest;
        Ok(Self { files: Some(Arc::new(settings.clone())), server_name, ..connector })
    }

    /// Uses a fixed configuration.
    #[must_use]
    pub fn from_config(config: Arc<ClientConfig>) -> Self {
        let loaded = LoadedConfig { config, digest: [0; 32], checked: Moment::now() };
        Self { files: None, server_name: None, loaded: Arc::new(Mutex::new(loaded)) }
    }

    /// Performs a handshake with the server of `target`, and offers `protocol` in ALPN.
    ///
    /// # Errors
    /// If the handshake fails. In TLS 1.3 a refusal of the client's certificate is the error of the first read.
    pub async fn handshake(
        &self,
        stream: TcpStream,
        target: &Uri,
        protocol: &[u8],
    ) -> Result<TlsStream<TcpStream>, ConnectError> {
        let name = self.server_name.clone().map_or_else(|| parse_server_name(target.host().unwrap_or_default()), Ok);
        let name = name.map_err(|error| ConnectError::Io(io::Error::other(error)))?;
        let connector = tokio_rustls::TlsConnector::from(self.current_config().await);
        connector.with_alpn(vec![protocol.to_vec()]).connect(name, stream).await.map_err(|error| {
            let is_closed = matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset);
            if is_closed { ConnectError::NotTls } else { ConnectError::from_handshake(error) }
        })
    }

    /// Reads the files now, which blocks, and uses them if they have changed.
    ///
    /// # Errors
    /// If a file is invalid. The previous configuration stays in use.
    pub fn reload(&self) -> Result<(), TlsError> {
        let Some(files) = &self.files else { return Ok(()) };
        let digest = files.read_digest()?;
        if digest != self.loaded().digest {
            let config = Arc::new(files.read_config()?);
            *self.loaded() = LoadedConfig { config, digest, checked: Moment::now() };
        }
        Ok(())
    }

    async fn current_config(&self) -> Arc<ClientConfig> {
        let now = Moment::now();
        if self.files.is_some() && now.since(self.loaded().checked) >= RELOAD_PERIOD {
            let connector = self.clone();
            // A certificate and its key do not fit while they are replaced one after the other.
            let _keeps_previous = tokio::task::spawn_blocking(move || connector.reload()).await;
            self.loaded().checked = now;
        }
        Arc::clone(&self.loaded().config)
    }

    fn loaded(&self) -> MutexGuard<'_, LoadedConfig> {
        self.loaded.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Default for TlsConnector {
    /// Trusts the CAs of the system, and has no client certificate.
    fn default() -> Self {
        Self::from_config(Arc::new(ClientTls::default().read_config().expect("the default settings have no files")))
    }
}

impl std::fmt::Debug for TlsConnector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsConnector").field("files", &self.files).finish_non_exhaustive()
    }
}

/// Opens HTTP/2 connections for tonic's `Endpoint::connect_with_connector`.
#[derive(Clone, Debug)]
pub struct GrpcConnector {
    tls: Option<TlsConnector>,
    tcp_timeout: Option<Duration>,
}

impl GrpcConnector {
    /// With `tls`, every connection uses TLS. Without, an `https://` target is an error.
    #[must_use]
    pub fn new(tls: Option<TlsConnector>) -> Self {
        Self { tls, tcp_timeout: None }
    }

    /// Divides this time among the IP addresses of a host, so that one that does not respond leaves time for the others.
    #[must_use]
    pub fn tcp_timeout(self, timeout: Duration) -> Self {
        Self { tcp_timeout: Some(timeout), ..self }
    }

    /// Connects, and confirms that the server accepts the connection.
    ///
    /// # Errors
    /// If the server is unreachable, or one side refuses the other.
    pub async fn connect(self, target: Uri) -> Result<TokioIo<Box<dyn Socket>>, ConnectError> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(self.tcp_timeout);
        let stream = tcp.call(target.clone()).await.map_err(|error| ConnectError::Io(io::Error::other(error)))?;
        let socket = match self.tls {
            Some(tls) => {
                let stream = tls.handshake(stream.into_inner(), &target, ALPN_HTTP2).await?;
                exchange_prefaces(stream).await.map_err(ConnectError::from_handshake)?
            }
            None if target.scheme() == Some(&Scheme::HTTPS) => {
                return Err(ConnectError::Io(io::Error::other("https:// needs a connector with TLS")));
            }
            None => exchange_prefaces(stream.into_inner()).await.map_err(|_| ConnectError::NotPlaintext)?,
        };
        Ok(TokioIo::new(socket))
    }
}

impl Service<Uri> for GrpcConnector {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = ConnectError;
    type Future = BoxFuture<'static, Result<Self::Response, ConnectError>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, target: Uri) -> Self::Future {
        Box::pin(self.clone().connect(target))
    }
}

/// Parses a DNS name or an IP address, which a URL has in brackets if it is IPv6.
fn parse_server_name(name: &str) -> Result<ServerName<'static>, TlsError> {
    ServerName::try_from(name.trim_matches(['[', ']']).to_owned()).map_err(|_| TlsError::ServerName(name.to_owned()))
}
