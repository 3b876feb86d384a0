//! Reads the files that the settings name: for TLS towards clients, the store and upstreams, and the access token.

use holdfast_client::client::{AccessToken, BearerAuth, Builder};
use holdfast_client::tls::{ClientTls, TlsConnector};

use super::settings::{ClientTlsSettings, ClusterSettings, InvalidSettings, ListenerTlsMode, RouteSettings, Settings};
use crate::base::tls::{PortTls, TlsFiles, TlsMode, TrustedCallers};

/// The port for clients, in logs and metrics.
const PORT: &str = "gateway";

/// How the gateway connects and authenticates to the store.
#[derive(Debug, Default)]
pub(super) struct StoreCredentials {
    /// `None` for plaintext.
    tls: Option<(ClientTls, TlsConnector)>,
    pub(super) auth: BearerAuth,
}

impl StoreCredentials {
    /// Reads the files.
    ///
    /// # Errors
    /// The mistakes of `store_tls` and `token_file`.
    pub(super) fn load(settings: &ClusterSettings) -> Result<Self, InvalidSettings> {
        let is_https = settings.nodes.iter().chain(&settings.elsewhere).any(|node| node.starts_with("https://"));
        let tls = settings.store_tls.clone().or_else(|| is_https.then(ClientTlsSettings::default));
        let tls = tls.map(load_client_tls).transpose().map_err(|why| format!("store_tls: {why}"));
        let token = settings.token_file.as_ref().map(AccessToken::from_file).transpose();
        match (tls, token.map_err(|why| format!("token_file: {why}"))) {
            (Ok(tls), Ok(token)) => Ok(Self { tls, auth: BearerAuth(token) }),
            (Err(why), Ok(_)) | (Ok(_), Err(why)) => Err(InvalidSettings(why)),
            (Err(tls), Err(token)) => Err(InvalidSettings(format!("{tls}; {token}"))),
        }
    }

    /// Returns the connector, if the store is called with TLS.
    pub(super) fn connector(&self) -> Option<TlsConnector> {
        self.tls.as_ref().map(|(_, connector)| connector.clone())
    }

    /// Gives these credentials to a client, which reloads the token for all of its users.
    pub(super) fn configure(&self, mut builder: Builder) -> Builder {
        if let Some((tls, _)) = &self.tls {
            builder = builder.tls(tls.clone());
        }
        if let Some(token) = &self.auth.0 {
            builder = builder.token(token.clone());
        }
        builder
    }
}

/// Reads the files of the port for clients.
///
/// # Errors
/// If a file is invalid, or a setting lacks another one.
pub(super) fn listener_tls(settings: &Settings) -> Result<PortTls, InvalidSettings> {
    let Settings { tls, tls_cert, tls_key, tls_client_ca, .. } = settings;
    let mode = match tls {
        Some(ListenerTlsMode::Allow) => TlsMode::Allow,
        Some(ListenerTlsMode::Require) => TlsMode::Require,
        None if tls_cert.is_some() || tls_key.is_some() || tls_client_ca.is_some() => TlsMode::Require,
        Some(ListenerTlsMode::Off) | None => return Ok(PortTls::off(PORT)),
    };
    let Some((cert, key)) = tls_cert.clone().zip(tls_key.clone()) else {
        return Err(InvalidSettings("TLS for clients needs a certificate: set both tls_cert and tls_key".to_owned()));
    };
    let callers = tls_client_ca.clone().map_or(TrustedCallers::Any, TrustedCallers::Clients);
    PortTls::load(PORT, mode, TlsFiles { cert, key, callers }).map_err(|error| InvalidSettings(error.to_string()))
}

/// Reads the files for the upstream of a route. `None` if it is called in plaintext.
///
/// # Errors
/// The mistake, as the rest of a sentence that starts with the route.
pub(super) fn upstream_tls(route: &RouteSettings) -> Result<Option<TlsConnector>, String> {
    let is_https = |address: &String| address.to_ascii_lowercase().starts_with("https://");
    if route.tls.is_none() && !route.upstream.iter().any(is_https) {
        return Ok(None);
    }
    if let Some(plaintext) = route.upstream.iter().find(|address| !is_https(address)) {
        return Err(format!("uses TLS, but its upstream {plaintext:?} is plaintext: write https://"));
    }
    let (_, connector) = load_client_tls(route.tls.clone().unwrap_or_default()).map_err(|why| format!("tls: {why}"))?;
    Ok(Some(connector))
}

fn load_client_tls(settings: ClientTlsSettings) -> Result<(ClientTls, TlsConnector), String> {
    let mut tls = match (settings.cert, settings.key) {
        (Some(certificate), Some(key)) => ClientTls::default().certificate_files(certificate, key),
        (None, None) => ClientTls::default(),
        _ => return Err("set both cert and key, or neither".to_owned()),
    };
    if let Some(path) = settings.ca {
        tls = tls.ca_file(path);
    }
    if let Some(name) = settings.server_name {
        tls = tls.server_name(name);
    }
    let connector = TlsConnector::new(&tls).map_err(|error| error.to_string())?;
    Ok((tls, connector))
}
