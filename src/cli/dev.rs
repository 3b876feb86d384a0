//! `holdfast dev`: one node on this machine, without configuration.

mod certificates;

use std::fmt;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::base::humanize;
use crate::base::telemetry;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::node_process::{Creation, serve};
use crate::cli::output;
use crate::cli::settings::resolve::{self, ResolvedSettings};
use crate::cli::settings::{DEFAULT_LISTEN, Settings};
use crate::cli::trace_flags::TraceFlags;
use crate::node::ADMIN_SOCKET;
use crate::rules::cluster_config::state::AllowedTenants;
use crate::rules::policy::Severity;
use crate::serving::api::AuthMode;
use crate::serving::console::ConsoleMode;
use crate::storage::store;

/// Flags of `holdfast dev`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  holdfast dev
  holdfast dev --data-dir ./holdfast-data --severity critical
  holdfast dev --tls --auth

Any tenant may have keys. The node has 4 partitions; its region and only home is `local`.
SIGTERM or Ctrl-C stops the node when requests in flight have completed; a second one stops it at once.")]
pub(crate) struct Dev {
    /// Address and port of gRPC and HTTP/JSON. Port 0 selects a free port
    #[arg(long, value_name = "ADDRESS:PORT", default_value_t = DEFAULT_LISTEN)]
    listen: SocketAddr,

    /// Address and port of `/livez`, `/readyz` and `/metrics`. Without it: 127.0.0.1:7402, unless that is in use
    #[arg(long, value_name = "ADDRESS:PORT")]
    health_listen: Option<SocketAddr>,

    /// Require TLS and a client certificate. Creates a CA and certificates for the node and a client in the folder `tls`
    /// of the data directory, unless they are there
    #[arg(long)]
    tls: bool,

    /// Require a role of every caller. The first token is created through the socket in the data directory
    #[arg(long)]
    auth: bool,

    /// What the console at `/console/` permits: off, read or act. Without it: act, unless `--insecure` is set
    #[arg(long, value_name = "MODE")]
    console: Option<String>,

    /// Allow `--listen` to be reachable from other machines without both `--tls` and `--auth`
    #[arg(long)]
    insecure: bool,

    /// Data directory, kept at exit. Without it: a new temporary directory, removed at exit
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// How bad a double execution is: critical, high, medium or low
    #[arg(long, value_name = "CLASS", default_value_t = Severity::High)]
    severity: Severity,

    /// File with the checks that the node may call, in TOML
    #[arg(long, value_name = "FILE")]
    checks_file: Option<PathBuf>,

    /// Fingerprint version of new keys: 1 or 2. Without it: 2
    #[arg(long, value_name = "VERSION")]
    fingerprint_version: Option<u64>,

    /// Largest body of a stored response, in bytes, up to 1048576. Without it: 262144, as for a server
    #[arg(long, value_name = "BYTES")]
    max_envelope_body_bytes: Option<u64>,

    /// Filter of the log on stderr: a level, or levels by module
    #[arg(long, value_name = "FILTER", default_value = "warn,openraft=error")]
    log: String,

    #[command(flatten)]
    traces: TraceFlags,
}

/// Runs the node until it ends.
pub(crate) fn run(dev: Dev) -> Result<Exit, CommandError> {
    let data = DevData::new(dev.data_dir)?;
    let tls_dir = dev.tls.then(|| data.path.join("tls"));
    if let Some(directory) = &tls_dir {
        certificates::create(directory, dev.listen.ip())
            .with_context(|| format!("cannot create certificates in {}", directory.display()))?;
    }
    let tls_file = |name| tls_dir.as_ref().map(|directory| directory.join(name));
    let settings = Settings {
        listen: Some(dev.listen),
        health_listen: dev.health_listen,
        tls_cert: tls_file("node.pem"),
        tls_key: tls_file("node.key"),
        tls_client_ca: tls_file("ca.pem"),
        auth: dev.auth.then(|| AuthMode::Require.to_string()),
        insecure: Some(dev.insecure),
        max_envelope_body_bytes: dev.max_envelope_body_bytes,
        console: dev.console.or_else(|| (!dev.insecure).then(|| ConsoleMode::Act.to_string())),
        severity: Some(dev.severity.to_string()),
        fingerprint_version: dev.fingerprint_version,
        checks_file: dev.checks_file,
        log: Some(dev.log),
        // No load balancer has to notice the end of a node for development.
        linger_ms: Some(0),
        ..Settings::default()
    };
    let mut resolved = data.resolve(settings)?;
    resolved.process.traces = dev.traces.settings()?;
    telemetry::init(resolved.log, resolved.log_format).map_err(anyhow::Error::new)?;
    let has_console = resolved.node.console != ConsoleMode::Off;
    serve(resolved.node, resolved.process, Creation::AtOnce, |node| {
        Ok(output::emit(&welcome(node.local_addr(), &data, dev.tls, dev.auth, has_console))?)
    })
}

/// The text that is printed after the start.
fn welcome(address: SocketAddr, data: &DevData, has_tls: bool, has_auth: bool, has_console: bool) -> String {
    let file = |name| shell_word(&data.path.join(name));
    let url = format!("{}://{}", if has_tls { "https" } else { "http" }, reachable_address(address));
    let (mut steps, mut curl_flags) = (String::new(), String::new());
    if has_tls {
        let (ca, cert, key) = (file("tls/ca.pem"), file("tls/client.pem"), file("tls/client.key"));
        steps += &format!(
            "Let holdfast commands use the client certificate, with --address {url}:\n\n  \
             export HOLDFAST_CLIENT_TLS_CA={ca} HOLDFAST_CLIENT_TLS_CERT={cert} HOLDFAST_CLIENT_TLS_KEY={key}\n\n"
        );
        curl_flags += &format!(" --cacert {ca} --cert {cert} --key {key}");
    }
    let console = if has_console { format!("The console is at {url}/console/\n") } else { String::new() };
    let mut curl = curl_line(&url, &curl_flags);
    if has_auth {
        let (socket, token) = (file(ADMIN_SOCKET), file("demo.token"));
        steps += &format!(
            "Create a token:\n\n  holdfast ctl --address unix:{socket} \
             token create demo --role service --tenant demo --expires 30d > {token}\n\n"
        );
        // Through a pipe, because other users can read the arguments of a process.
        curl = format!("sed 's/^/authorization: Bearer /' {token} | {curl} -H @-");
    }
    format!(
        "\
holdfast {version} serves gRPC and HTTP/JSON on {address}
{data}

{steps}Ask whether the request with a key may run:

  {curl}

{console}Press Ctrl-C to stop.
",
        version = env!("CARGO_PKG_VERSION"),
    )
}

/// An unspecified address stands for all interfaces, and a client needs one of them.
fn reachable_address(address: SocketAddr) -> String {
    match address.ip() {
        ip if !ip.is_unspecified() => address.to_string(),
        std::net::IpAddr::V4(_) => format!("127.0.0.1:{}", address.port()),
        std::net::IpAddr::V6(_) => format!("[::1]:{}", address.port()),
    }
}

/// A path for a shell in any directory, in quotes if it needs them.
pub(super) fn shell_word(path: &Path) -> String {
    humanize::shell_word(&std::path::absolute(path).as_deref().unwrap_or(path).display().to_string())
}

/// A command for the shell that reserves a key.
fn curl_line(url: &str, flags: &str) -> String {
    let body = r#"{"tenant":"demo","key":"order-1","fingerprint":"2a97516c354b68848cdbd8f54a226a0a"}"#;
    format!("curl -s{flags} {url}/v1/reserve -H 'content-type: application/json' -d '{body}'")
}

/// The data directory of a node without configuration, which `dev` and the gateway run.
#[derive(Debug)]
pub(crate) struct DevData {
    path: PathBuf,
    /// Removed when the process ends.
    temporary: Option<TemporaryDir>,
    /// It has had no store before this start.
    is_new: bool,
}

impl DevData {
    /// Returns the data directory, a temporary one if none is given, and the configuration of its node: `settings`, as
    /// a single-node cluster in which any tenant may have keys.
    ///
    /// # Errors
    /// When the directory cannot be created, or a setting is invalid.
    pub(crate) fn open(given: Option<PathBuf>, settings: Settings) -> Result<(Self, ResolvedSettings), CommandError> {
        let data = Self::new(given)?;
        let resolved = data.resolve(settings)?;
        Ok((data, resolved))
    }

    fn new(given: Option<PathBuf>) -> Result<Self, CommandError> {
        let (path, temporary) = match given {
            Some(path) => (path, None),
            None => TemporaryDir::create().map(|dir| (dir.0.clone(), Some(dir)))?,
        };
        store::require_no_foreign_files(&path).map_err(|why| CommandError::usage(anyhow::anyhow!(why)))?;
        Ok(Self { is_new: !store::has_store(&path), path, temporary })
    }

    fn resolve(&self, settings: Settings) -> Result<ResolvedSettings, CommandError> {
        let settings = Settings {
            data_dir: Some(self.path.clone()),
            region: Some("local".to_owned()),
            tenants: Some(AllowedTenants::Any.to_string()),
            ..settings
        };
        resolve::resolve(settings.or(Settings::smallest())).map_err(CommandError::usage)
    }
}

impl fmt::Display for DevData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kept = match (&self.temporary, self.is_new) {
            (Some(_), _) => "temporary: removed at exit",
            (None, true) => "a new store without keys, kept at exit",
            (None, false) => "kept",
        };
        write!(f, "data in {} ({kept})", self.path.display())
    }
}

/// A directory that only this user can read. It is removed on drop.
#[derive(Debug)]
pub(crate) struct TemporaryDir(PathBuf);

impl TemporaryDir {
    /// Creates the directory.
    ///
    /// # Errors
    /// When the system refuses it.
    pub(crate) fn create() -> Result<Self, CommandError> {
        let name = format!("holdfast-dev-{}-{:x}", std::process::id(), crate::base::clock::wall_unix_ms());
        let path = std::env::temp_dir().join(name);
        // `create` fails if the path exists, so a directory that another user made is never used.
        std::fs::DirBuilder::new()
            .mode(0o700)
            .create(&path)
            .with_context(|| format!("cannot create the temporary directory {}: set --data-dir", path.display()))?;
        Ok(Self(path))
    }

    /// The path of the directory.
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TemporaryDir {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            output::emit_stderr(&format!("holdfast: cannot remove {} ({error}): remove it by hand", self.0.display()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_curl_line_is_valid_json_at_a_reachable_address() -> anyhow::Result<()> {
        let data = DevData { path: "/d".into(), temporary: None, is_new: false };
        let line = welcome("0.0.0.0:7400".parse()?, &data, false, false, false);
        assert!(line.contains("http://127.0.0.1:7400/v1/reserve"), "{line}");
        let body = line.split("-d '").nth(1).and_then(|rest| rest.split('\'').next()).unwrap_or_default();
        let body: serde_json::Value = serde_json::from_str(body)?;
        assert_eq!(body["fingerprint"].as_str().map(str::len), Some(32));
        assert!(welcome("[::1]:7400".parse()?, &data, false, false, false).contains("http://[::1]:7400/"));
        Ok(())
    }

    #[test]
    fn the_temporary_directory_is_private_and_goes() -> anyhow::Result<()> {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = TemporaryDir::create().map_err(|problem| problem.error)?;
        let path = dir.0.clone();
        std::fs::write(path.join("file"), b"x")?;
        assert_eq!(std::fs::metadata(&path)?.permissions().mode() & 0o777, 0o700);
        drop(dir);
        assert!(!path.exists());
        Ok(())
    }
}
