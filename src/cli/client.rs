//! Connects to a node over gRPC, and converts its failures into messages and exit codes.

mod address_list;
mod credentials;

use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use anyhow::anyhow;
use holdfast_client::client::{BearerAuth, codes};
use holdfast_client::proto::v1::admin_client::AdminClient;
use holdfast_client::proto::v1::credentials_client::CredentialsClient;
use holdfast_client::proto::v1::data_protection_client::DataProtectionClient;
use holdfast_client::proto::v1::governance_client::GovernanceClient;
use holdfast_client::proto::v1::queries_client::QueriesClient;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use holdfast_client::tls::GrpcConnector;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};
use tonic_types::StatusExt as _;

use crate::base::limits;
use crate::cli::exit::{CommandError, Exit};

pub(crate) use self::address_list::AddressList;
pub(crate) use self::credentials::{AccessArgs, Credentials, TargetAccessArgs, connect_error};

/// Time limit for a connection. A node on the same continent needs less than a tenth of it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for one response. The node's own limit for a proposal is ten seconds.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum bytes of a response to an operator: enough for a list of all revisions that are kept, each with the names of
/// the maximum number of policies.
const MAX_ADMIN_RESPONSE_BYTES: usize =
    limits::MAX_POLICY_REVISIONS * limits::MAX_POLICIES * (limits::MAX_POLICY_NAME_BYTES + 8);
/// Maximum bytes of the path in the address of a Unix socket.
const MAX_SOCKET_PATH_BYTES: usize = 107;
/// The forms of an address, for messages.
const ADDRESS_FORMS: &str = "http://HOST:PORT, https://HOST:PORT or unix:PATH";

/// The address of a node, in one of the [`ADDRESS_FORMS`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Address(String);

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // `unix:7400` is a host with a port.
        if let Some(path) = text.strip_prefix("unix:").filter(|path| !path.is_empty() && path.parse::<u16>().is_err()) {
            return Ok(Self(format!("unix:{}", path.strip_prefix("//").unwrap_or(path))));
        }
        let url = match text.split_once("://") {
            Some(("http" | "https", _)) => text.trim_end_matches('/').to_owned(),
            Some((scheme, _)) => return Err(format!("{scheme}:// is not supported: write {ADDRESS_FORMS}")),
            None => format!("http://{}", text.trim_end_matches('/')),
        };
        match url.parse::<http::Uri>() {
            Ok(uri) if uri.port().is_some() && matches!(uri.path(), "" | "/") => Ok(Self(url)),
            Ok(_) | Err(_) => Err(format!("{text:?} is not the address of a node: write {ADDRESS_FORMS}")),
        }
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl Address {
    /// The address that is used if none is given.
    pub(crate) const DEFAULT: &'static str = "http://127.0.0.1:7400";

    /// The path, if this is the address of a Unix socket.
    pub(crate) fn socket_path(&self) -> Option<&Path> {
        self.0.strip_prefix("unix:").map(Path::new)
    }

    fn is_https(&self) -> bool {
        self.0.starts_with("https://")
    }

    /// The error for a call that the node refused or that failed.
    fn call_error(&self, status: &Status) -> CommandError {
        let exit = match status.code() {
            Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted | Code::Cancelled => Exit::Unavailable,
            Code::InvalidArgument | Code::OutOfRange | Code::Unimplemented => Exit::Usage,
            Code::Ok
            | Code::Unknown
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::FailedPrecondition
            | Code::Aborted
            | Code::Internal
            | Code::DataLoss
            | Code::Unauthenticated => Exit::Failed,
        };
        let code = error_code(status);
        CommandError {
            exit,
            error: anyhow!("the node at {self} answers {code}: {}{}", status.message(), access_advice(&code)),
        }
    }
}

/// A connection to one node.
#[derive(Clone, Debug)]
pub(crate) struct NodeConnection {
    /// The address of the node.
    pub(crate) address: Address,
    channel: Channel,
    credentials: Credentials,
}

impl NodeConnection {
    /// Connects, for a few calls with a time limit of `timeout` each.
    ///
    /// # Errors
    /// When no node can be reached at the address, or the address is plaintext although a flag for TLS is set.
    pub(crate) async fn open(
        address: &Address,
        credentials: &Credentials,
        timeout: Duration,
    ) -> Result<Self, CommandError> {
        let limited = |endpoint: Endpoint| endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(timeout);
        let (connected, advice) = if let Some(path) = address.socket_path().map(Path::to_owned) {
            let connector = tower::service_fn(move |_| connect_socket(path.clone()));
            let endpoint = limited(Endpoint::from_static("http://localhost"));
            (
                endpoint.connect_with_connector(connector).await,
                "run this as the user of a running node, or set --address",
            )
        } else if credentials.has_tls() && !address.is_https() {
            return Err(CommandError::usage(anyhow!(
                "{address} is plaintext, and a --tls-* flag or its variable is set: write --address https://HOST:PORT"
            )));
        } else {
            let connector =
                GrpcConnector::new(address.is_https().then(|| credentials.connector())).tcp_timeout(CONNECT_TIMEOUT);
            let endpoint = limited(Endpoint::from_shared(address.0.clone()).map_err(CommandError::usage)?);
            (endpoint.connect_with_connector(connector).await, "start a node, or set --address")
        };
        let channel = connected.map_err(|error| connect_error(address, &error.into(), advice))?;
        Ok(Self { address: address.clone(), channel, credentials: credentials.clone() })
    }

    /// Connects in the same way to another node, at the `HOST:PORT` that this one has reported.
    ///
    /// # Errors
    /// When that node cannot be reached.
    pub(crate) async fn open_other(&self, reported: &str, timeout: Duration) -> Result<Self, CommandError> {
        // The socket does not show whether nodes have TLS, and a token is not sent in plaintext on a guess.
        let may_expose_token = self.address.socket_path().is_some() && self.credentials.auth.0.is_some();
        let is_https = self.address.is_https() || self.credentials.has_tls() || may_expose_token;
        let scheme = if is_https { "https" } else { "http" };
        Self::open(&Address(format!("{scheme}://{reported}")), &self.credentials, timeout).await
    }

    /// The operators' API of the node. Accepts the largest response.
    pub(crate) fn admin(&self) -> AdminClient<InterceptedService<Channel, BearerAuth>> {
        AdminClient::with_interceptor(self.channel.clone(), self.credentials.auth.clone())
            .max_decoding_message_size(MAX_ADMIN_RESPONSE_BYTES)
    }

    /// The API for tokens and roles.
    pub(crate) fn credentials_api(&self) -> CredentialsClient<InterceptedService<Channel, BearerAuth>> {
        CredentialsClient::with_interceptor(self.channel.clone(), self.credentials.auth.clone())
    }

    /// The API for erasure and encryption.
    pub(crate) fn protection(&self) -> DataProtectionClient<InterceptedService<Channel, BearerAuth>> {
        DataProtectionClient::with_interceptor(self.channel.clone(), self.credentials.auth.clone())
            .max_decoding_message_size(MAX_ADMIN_RESPONSE_BYTES)
    }

    /// The API for reports and reviews.
    pub(crate) fn governance(&self) -> GovernanceClient<InterceptedService<Channel, BearerAuth>> {
        GovernanceClient::with_interceptor(self.channel.clone(), self.credentials.auth.clone())
    }

    /// The API for keys. Accepts the largest record.
    pub(crate) fn reservations(&self) -> ReservationsClient<InterceptedService<Channel, BearerAuth>> {
        ReservationsClient::with_interceptor(self.channel.clone(), self.credentials.auth.clone())
            .max_decoding_message_size(limits::MAX_GRPC_MESSAGE_BYTES)
    }

    /// A client of the queries on keys.
    pub(crate) fn queries(&self) -> QueriesClient<InterceptedService<Channel, BearerAuth>> {
        QueriesClient::with_interceptor(self.channel.clone(), self.credentials.auth.clone())
            .max_decoding_message_size(limits::MAX_GRPC_MESSAGE_BYTES)
    }

    /// Returns the response of a call.
    ///
    /// # Errors
    /// When the node refused the call, or did not answer it. The error names the node.
    pub(crate) fn response<T>(&self, answer: Result<Response<T>, Status>) -> Result<T, CommandError> {
        answer.map(Response::into_inner).map_err(|status| self.address.call_error(&status))
    }
}

/// Flags of every command that calls a node.
#[derive(Debug, clap::Args)]
pub(crate) struct CommonArgs {
    /// Address of a node: `http://HOST:PORT`, `https://HOST:PORT`, or `unix:PATH` of `admin.sock` in its data directory.
    /// Of several URLs with commas between them, the first that can be reached is used
    #[arg(long, global = true, env = "HOLDFAST_ADDRESS", hide_env_values = true, value_name = "URL")]
    #[arg(default_value = Address::DEFAULT)]
    pub(crate) address: AddressList,

    /// Output format
    #[arg(long, global = true, value_name = "FORMAT", default_value = "text")]
    pub(crate) output: crate::cli::output::Output,

    #[command(flatten)]
    pub(crate) credentials: AccessArgs,
}

impl CommonArgs {
    /// Connects to a node, as [`AddressList::connect`] does.
    pub(crate) async fn connect(&self, timeout: Duration) -> Result<NodeConnection, CommandError> {
        // The socket needs no credentials, and creates the first token: its file may be named before it exists.
        let is_local = self.address.all().iter().all(|address| address.socket_path().is_some());
        let credentials =
            if is_local { self.credentials.load().unwrap_or_default() } else { self.credentials.load()? };
        self.address.connect(&credentials, timeout).await
    }
}

/// What to add to the message of a failure with this code: the flag to set, if credentials were refused.
pub(crate) fn access_advice(code: &str) -> &'static str {
    match code {
        codes::UNAUTHENTICATED => " (set --token-file to a file with a valid token)",
        codes::FORBIDDEN => " (set --token-file to a file with a token that permits this)",
        _ => "",
    }
}

/// The name of a failure: the stable code of docs/reference/errors if the node returned one, else the gRPC code.
#[must_use]
pub(crate) fn error_code(status: &Status) -> String {
    match status.get_details_error_info() {
        Some(info) if !info.reason.is_empty() => info.reason,
        Some(_) | None => format!("{:?}", status.code()),
    }
}

/// Connects to a Unix socket. A path that is too long for an address is reached through its open directory.
async fn connect_socket(path: PathBuf) -> io::Result<TokioIo<UnixStream>> {
    let stream = match path.parent().zip(path.file_name()) {
        Some((directory, name)) if path.as_os_str().len() > MAX_SOCKET_PATH_BYTES => {
            let directory = std::fs::File::open(directory)?;
            UnixStream::connect(Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd())).join(name)).await?
        }
        Some(_) | None => UnixStream::connect(&path).await?,
    };
    Ok(TokioIo::new(stream))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic_types::ErrorDetails;

    use super::*;

    #[test]
    fn addresses() {
        for (text, expected) in [
            ("127.0.0.1:7400", "http://127.0.0.1:7400"),
            ("http://127.0.0.1:7400/", "http://127.0.0.1:7400"),
            ("http://node-1.eu:80", "http://node-1.eu:80"),
            ("https://a:1/", "https://a:1"),
            ("unix:data/admin.sock", "unix:data/admin.sock"),
            ("unix:///data/admin.sock", "unix:/data/admin.sock"),
            ("unix:7400", "http://unix:7400"),
            ("http://[::1]:7400", "http://[::1]:7400"),
        ] {
            assert_eq!(text.parse::<Address>(), Ok(Address(expected.to_owned())), "{text}");
        }
        for bad in ["", "127.0.0.1", "unix:", "http://a:1/v1", "ftp://a:1", "a b:1"] {
            assert!(bad.parse::<Address>().is_err(), "{bad}");
        }
        assert_eq!(Address::DEFAULT, format!("http://{}", crate::cli::settings::DEFAULT_LISTEN));
    }

    #[tokio::test]
    async fn a_socket_with_a_long_path_is_reached() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let (short, long) = (dir.path().join("d"), dir.path().join("d".repeat(MAX_SOCKET_PATH_BYTES)));
        std::fs::create_dir(&short)?;
        let _listener = tokio::net::UnixListener::bind(short.join("admin.sock"))?;
        std::fs::rename(&short, &long)?;
        assert!(UnixStream::connect(long.join("admin.sock")).await.is_err());
        connect_socket(long.join("admin.sock")).await.map(drop)
    }

    #[test]
    fn a_failure_is_called_by_its_stable_code() {
        let details = ErrorDetails::with_error_info("disk-low", "holdfast", HashMap::new());
        let status = Status::with_error_details(Code::ResourceExhausted, "full", details);
        assert_eq!(error_code(&status), "disk-low");
        assert_eq!(error_code(&Status::unavailable("gone")), "Unavailable");
        let problem = Address(Address::DEFAULT.to_owned()).call_error(&status);
        assert_eq!(problem.exit, Exit::Unavailable);
        assert_eq!(problem.line(), "the node at http://127.0.0.1:7400 answers disk-low: full");
    }
}
