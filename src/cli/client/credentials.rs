//! The flags for TLS and the access token, of every command that calls a node.

use std::path::PathBuf;

use anyhow::anyhow;
use holdfast_client::client::{AccessToken, BearerAuth, Builder};
use holdfast_client::tls::{ClientTls, ConnectError, TlsConnector, TlsError};

use crate::cli::exit::CommandError;

/// The heading of these flags in `--help`.
const HEADING: &str = "TLS and access";

/// Flags for TLS and the access token.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct AccessArgs {
    /// CAs that sign the certificates of nodes, in PEM. Without it: those of the system
    #[arg(long, global = true, env = "HOLDFAST_CLIENT_TLS_CA", value_name = "FILE")]
    #[arg(hide_env_values = true, help_heading = HEADING)]
    tls_ca: Option<PathBuf>,

    /// Client certificate, in PEM
    #[arg(long, global = true, env = "HOLDFAST_CLIENT_TLS_CERT", value_name = "FILE")]
    #[arg(hide_env_values = true, help_heading = HEADING)]
    tls_cert: Option<PathBuf>,

    /// Key of the client certificate, in PEM
    #[arg(long, global = true, env = "HOLDFAST_CLIENT_TLS_KEY", value_name = "FILE")]
    #[arg(hide_env_values = true, help_heading = HEADING)]
    tls_key: Option<PathBuf>,

    /// Name in the certificates of nodes. Without it: the host of each address
    #[arg(long, global = true, env = "HOLDFAST_CLIENT_TLS_SERVER_NAME", value_name = "NAME")]
    #[arg(hide_env_values = true, help_heading = HEADING)]
    tls_server_name: Option<String>,

    /// File with an access token
    #[arg(long, global = true, env = "HOLDFAST_TOKEN_FILE", value_name = "FILE")]
    #[arg(hide_env_values = true, help_heading = HEADING)]
    token_file: Option<PathBuf>,
}

/// The same flags for a second cluster. They have no variables, so that it never gets the token of the first.
#[derive(Debug, clap::Args)]
pub(crate) struct TargetAccessArgs {
    /// As --tls-ca, for the new cluster
    #[arg(long, value_name = "FILE")]
    to_tls_ca: Option<PathBuf>,

    /// As --tls-cert, for the new cluster
    #[arg(long, value_name = "FILE")]
    to_tls_cert: Option<PathBuf>,

    /// As --tls-key, for the new cluster
    #[arg(long, value_name = "FILE")]
    to_tls_key: Option<PathBuf>,

    /// As --tls-server-name, for the new cluster
    #[arg(long, value_name = "NAME")]
    to_tls_server_name: Option<String>,

    /// As --token-file, for the new cluster
    #[arg(long, value_name = "FILE")]
    to_token_file: Option<PathBuf>,
}

impl From<TargetAccessArgs> for AccessArgs {
    fn from(flags: TargetAccessArgs) -> Self {
        Self {
            tls_ca: flags.to_tls_ca,
            tls_cert: flags.to_tls_cert,
            tls_key: flags.to_tls_key,
            tls_server_name: flags.to_tls_server_name,
            token_file: flags.to_token_file,
        }
    }
}

/// What the flags and their files hold.
#[derive(Clone, Debug, Default)]
pub(crate) struct Credentials {
    /// `None` without a flag for TLS.
    tls: Option<(ClientTls, TlsConnector)>,
    pub(crate) auth: BearerAuth,
}

impl AccessArgs {
    /// Reads the files.
    ///
    /// # Errors
    /// If a flag or its file is invalid. The error names the flag.
    pub(crate) fn load(&self) -> Result<Credentials, CommandError> {
        let token = self.token_file.as_ref().map(AccessToken::from_file).transpose();
        let auth = BearerAuth(token.map_err(|error| CommandError::usage(anyhow!("--token-file: {error}")))?);
        let mut tls = match (&self.tls_cert, &self.tls_key) {
            (Some(certificate), Some(key)) => ClientTls::default().certificate_files(certificate, key),
            (None, None) => ClientTls::default(),
            _ => return Err(CommandError::usage(anyhow!("set both --tls-cert and --tls-key, or neither"))),
        };
        if let Some(path) = &self.tls_ca {
            tls = tls.ca_file(path);
        }
        if let Some(name) = &self.tls_server_name {
            tls = tls.server_name(name);
        }
        if tls == ClientTls::default() {
            return Ok(Credentials { tls: None, auth });
        }
        let connector = TlsConnector::new(&tls)
            .map_err(|error| CommandError::usage(anyhow!("{}: {error}", self.flag_of(&error))))?;
        Ok(Credentials { tls: Some((tls, connector)), auth })
    }

    fn flag_of(&self, error: &TlsError) -> &'static str {
        match error {
            TlsError::ServerName(_) => "--tls-server-name",
            TlsError::File { path, .. } if self.tls_ca.as_ref() == Some(path) => "--tls-ca",
            TlsError::File { path, .. } if self.tls_key.as_ref() == Some(path) => "--tls-key",
            TlsError::File { .. } => "--tls-cert",
        }
    }
}

impl Credentials {
    /// Whether a flag for TLS is set.
    pub(crate) fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// The connector for `https://` addresses.
    pub(crate) fn connector(&self) -> TlsConnector {
        self.tls.as_ref().map(|(_, connector)| connector.clone()).unwrap_or_default()
    }

    /// Gives these credentials to a client.
    pub(crate) fn configure(&self, mut builder: Builder) -> Builder {
        if let Some((tls, _)) = &self.tls {
            builder = builder.tls(tls.clone());
        }
        if let Some(token) = &self.auth.0 {
            builder = builder.token(token.clone());
        }
        builder
    }
}

/// The error for a connection that failed, with the flag that may mend it. `otherwise` is the advice if TLS is not the
/// cause.
pub(crate) fn connect_error(address: &dyn std::fmt::Display, error: &anyhow::Error, otherwise: &str) -> CommandError {
    let advice = match error.chain().find_map(|cause| cause.downcast_ref()) {
        Some(ConnectError::UnknownIssuer) => "set --tls-ca to the CA of the node",
        Some(ConnectError::WrongName(_)) => "set --tls-server-name to a name in its certificate",
        Some(ConnectError::ClientCertificate(_)) => "set --tls-cert and --tls-key to one that its CA has signed",
        Some(ConnectError::NotTls | ConnectError::NotPlaintext) => "check the address",
        Some(ConnectError::Handshake(_)) => "check the certificate of the node, and its log",
        Some(ConnectError::Io(_)) | None => otherwise,
    };
    CommandError::unavailable(anyhow!("cannot reach a node at {address} ({}): {advice}", error.root_cause()))
}
