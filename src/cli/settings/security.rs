//! Validates the settings of TLS and authentication, and decides whether a node may listen beyond loopback.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::base::files;
use crate::base::tls::{PortTls, TlsFiles, TlsMode, TrustedCallers};
use crate::cli::settings::resolve::{SettingsError, parsed, required};
use crate::cli::settings::{MAX_FILE_BYTES, Settings};
use crate::serving::api::AuthMode;
use crate::serving::checks::file::AllowedChecks;
use crate::serving::console::ConsoleMode;
use crate::serving::issuers::IssuerSettings;

// After an error in one of these groups, the other settings are checked without all of the group.
const CLIENT_GROUP: &[&str] = &["tls", "tls_cert", "tls_key", "tls_client_ca", "insecure"];
const PEER_GROUP: &[&str] =
    &["peer_tls", "peer_tls_cert", "peer_tls_key", "peer_tls_client_ca", "peer_names", "insecure"];
const AUTH_GROUP: &[&str] = &["auth", "insecure"];

/// How the ports of a node are protected.
#[derive(Debug)]
pub(super) struct Security {
    pub(super) tls: PortTls,
    pub(super) peer_tls: PortTls,
    pub(super) auth: AuthMode,
    /// What `insecure = true` permits, if it is set.
    pub(super) insecure_warning: Option<String>,
}

/// Reads the TLS files, and checks that a port beyond loopback is protected unless `insecure` is set.
pub(super) fn resolve(
    settings: &Settings,
    listen: SocketAddr,
    peer_listen: Option<SocketAddr>,
) -> Result<Security, SettingsError> {
    let tls = client_tls(settings).map_err(|error| error.concerning(CLIENT_GROUP))?;
    let peer_tls = peer_tls(settings).map_err(|error| error.concerning(PEER_GROUP))?;
    let auth = parsed("auth", settings.auth.clone().or(Settings::defaults().auth));
    let auth: AuthMode = auth.map_err(|error| error.concerning(AUTH_GROUP))?;
    let is_insecure = settings.insecure.unwrap_or_default();
    let ports = [
        (
            "listen",
            Some(listen),
            tls.mode() == TlsMode::Require && auth == AuthMode::Require,
            format!("tls = {} and auth = {auth}", tls.mode()),
        ),
        ("peer_listen", peer_listen, peer_tls.mode() == TlsMode::Require, format!("peer_tls = {}", peer_tls.mode())),
    ];
    let mut exposed = Vec::new();
    for (name, address, is_protected, modes) in ports {
        let Some(address) = address.filter(|address| !is_protected && !address.ip().is_loopback()) else { continue };
        let reachable = format!("{name} = {address} is reachable from other machines");
        if !is_insecure {
            let why = format!(
                "{reachable} and insecure = false: it has {modes}, so use the mode require, listen on 127.0.0.1, or set \
                 insecure = true (--insecure) in a trusted network"
            );
            return Err(SettingsError::new(&[name], why));
        }
        exposed.push(format!("{reachable} with {modes}"));
    }
    // Whoever can call that port can join as a node, and then has every response without a token.
    let open_port = peer_listen.filter(|address| address.ip().is_loopback() && peer_tls.mode() != TlsMode::Require);
    if let Some(address) = open_port.filter(|_| auth == AuthMode::Require) {
        let effect = format!(
            "every user of this machine can join as a node at peer_listen = {address}, in spite of auth = require"
        );
        if !is_insecure {
            let why = format!(
                "{effect}: it has peer_tls = {}, so use the mode require, or set insecure = true (--insecure)",
                peer_tls.mode()
            );
            return Err(SettingsError::new(&["peer_listen", "auth"], why));
        }
        exposed.push(effect);
    }
    let warning = if exposed.is_empty() { "no port needs it: remove it".to_owned() } else { exposed.join("; ") };
    Ok(Security { tls, peer_tls, auth, insecure_warning: is_insecure.then_some(warning) })
}

/// What the console permits, and its host names. Without the setting it is open to other machines only if callers
/// authenticate.
pub(super) fn console(
    settings: &Settings,
    listen: SocketAddr,
    auth: AuthMode,
) -> Result<(ConsoleMode, Vec<String>), SettingsError> {
    let mode = match &settings.console {
        Some(_) => parsed("console", settings.console.clone())?,
        None if auth == AuthMode::Require => ConsoleMode::Act,
        None if listen.ip().is_loopback() => ConsoleMode::Read,
        None => ConsoleMode::Off,
    };
    let hosts = settings.console_hosts.iter().flatten().map(|name| name.trim().to_owned());
    let hosts: Vec<String> = hosts.filter(|name| !name.is_empty()).collect();
    let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    match hosts.iter().find(|name| !is_name(name)) {
        Some(name) => {
            Err(SettingsError::value("console_hosts", name, "write a host name without scheme, port or wildcard"))
        }
        None => Ok((mode, hosts)),
    }
}

/// Reads the issuers file.
pub(super) fn issuers(settings: &Settings) -> Result<Vec<IssuerSettings>, SettingsError> {
    let Some(path) = &settings.issuers_file else { return Ok(Vec::new()) };
    files::read_text(path, MAX_FILE_BYTES)
        .map_err(|error| error.to_string())
        .and_then(|text| IssuerSettings::parse_all(&text))
        .map_err(|why| SettingsError::value("issuers_file", &path.to_string_lossy(), why))
}

/// The path of the checks file, if there is one. The node starts only with a valid one.
pub(super) fn checks_file(settings: &Settings) -> Result<Option<PathBuf>, SettingsError> {
    let Some(path) = &settings.checks_file else { return Ok(None) };
    AllowedChecks::read(path).map_err(|why| SettingsError::value("checks_file", &path.to_string_lossy(), why))?;
    Ok(Some(path.clone()))
}

fn client_tls(settings: &Settings) -> Result<PortTls, SettingsError> {
    let Settings { tls, tls_cert, tls_key, tls_client_ca, .. } = settings.clone();
    let mode = match mode("tls", tls, [&tls_cert, &tls_key, &tls_client_ca])? {
        TlsMode::Off => return Ok(PortTls::off("listen")),
        TlsMode::Prefer => return Err(SettingsError::value("tls", "prefer", "only peer_tls has this mode: use allow")),
        mode @ (TlsMode::Allow | TlsMode::Require) => mode,
    };
    let (cert, key) = (required("tls_cert", tls_cert)?, required("tls_key", tls_key)?);
    load(
        "listen",
        mode,
        TlsFiles { cert, key, callers: tls_client_ca.map_or(TrustedCallers::Any, TrustedCallers::Clients) },
    )
}

fn peer_tls(settings: &Settings) -> Result<PortTls, SettingsError> {
    let Settings { peer_tls, peer_tls_cert, peer_tls_key, peer_tls_client_ca, peer_names, .. } = settings.clone();
    let mode = mode("peer_tls", peer_tls, [&peer_tls_cert, &peer_tls_key, &peer_tls_client_ca])?;
    if mode == TlsMode::Off {
        return Ok(PortTls::off("peer_listen"));
    }
    let (cert, key) = (required("peer_tls_cert", peer_tls_cert)?, required("peer_tls_key", peer_tls_key)?);
    let ca = required("peer_tls_client_ca", peer_tls_client_ca)?;
    let names: Vec<String> =
        peer_names.iter().flatten().map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect();
    if names.is_empty() {
        return Err(SettingsError::missing("peer_names"));
    }
    load("peer_listen", mode, TlsFiles { cert, key, callers: TrustedCallers::Nodes { ca, names } })
}

/// Any file makes `require` the default, so that a forgotten certificate is an error and not a port in plaintext.
fn mode(name: &'static str, given: Option<String>, files: [&Option<PathBuf>; 3]) -> Result<TlsMode, SettingsError> {
    match given {
        Some(_) => parsed(name, given),
        None if files.iter().any(|file| file.is_some()) => Ok(TlsMode::Require),
        None => Ok(TlsMode::Off),
    }
}

fn load(port: &'static str, mode: TlsMode, files: TlsFiles) -> Result<PortTls, SettingsError> {
    PortTls::load(port, mode, files).map_err(|error| SettingsError::new(&[], error.to_string()))
}
