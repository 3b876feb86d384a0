//! The settings of a node, defined once: the fields of [`Settings`] are the keys of the file, the flags, the
//! environment variables and the rows of docs/reference/configuration.md.
//!
//! The value of a setting is that of its flag, else its environment variable, else the file, else its default
//! ([`Settings::defaults`]). [`resolve`] validates them together and returns the configuration of the node. The region
//! file, which the nodes of a cluster share, has its own parser.

pub(crate) mod bounds;
mod cluster_source;
mod machine_defaults;
#[cfg(test)]
mod reference_docs;
pub(crate) mod region_file;
pub(crate) mod resolve;
mod root_keys;
mod security;
pub(crate) mod validate;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

pub(crate) use self::cluster_source::{MAX_JOIN, listen_address};
use crate::base::limits;
use crate::base::telemetry::LogFormat;
use crate::base::telemetry::traces::SampleRatio;

/// The settings of a node from one source: the flags and the environment, or the file. `None`: not set there.
#[derive(Clone, Debug, Default, PartialEq, clap::Args, serde::Deserialize, serde::Serialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Settings {
    /// Data directory. Created if it does not exist; only one process at a time can use it
    #[arg(long, env = "HOLDFAST_DATA_DIR", hide_env_values = true, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,

    /// Address and port of gRPC and HTTP/JSON. Port 0 selects a free port. With a region file, the default is the
    /// node's address in that file
    #[arg(long, env = "HOLDFAST_LISTEN", hide_env_values = true, value_name = "ADDRESS:PORT")]
    pub(crate) listen: Option<SocketAddr>,

    /// Address and port for the other nodes of the cluster. With a region file, the default is the node's address in
    /// that file. Without either, the node has no peers
    #[arg(long, env = "HOLDFAST_PEER_LISTEN", hide_env_values = true, value_name = "ADDRESS:PORT")]
    pub(crate) peer_listen: Option<SocketAddr>,

    /// Address and port of `/livez`, `/readyz` and `/metrics`, which respond from the start of the process. Has no
    /// encryption and no authentication, and takes no calls. If the default is in use, the node runs without it
    #[arg(long, env = "HOLDFAST_HEALTH_LISTEN", hide_env_values = true, value_name = "ADDRESS:PORT")]
    pub(crate) health_listen: Option<SocketAddr>,

    /// Address at which clients reach `listen`, if it is a different one
    #[arg(long, env = "HOLDFAST_ADVERTISE", hide_env_values = true, value_name = "HOST:PORT")]
    pub(crate) advertise: Option<String>,

    /// Address at which other nodes reach `peer_listen`, if it is a different one
    #[arg(long, env = "HOLDFAST_PEER_ADVERTISE", hide_env_values = true, value_name = "HOST:PORT")]
    pub(crate) peer_advertise: Option<String>,

    /// TOML file with the cluster configuration that the founding nodes share. It has to be the same on all of them
    #[arg(long, env = "HOLDFAST_REGION_FILE", hide_env_values = true, value_name = "FILE")]
    pub(crate) region_file: Option<PathBuf>,

    /// Peer addresses of members of an existing cluster, which this new node joins. In the environment and as a flag,
    /// separated by commas
    #[arg(long, env = "HOLDFAST_JOIN", hide_env_values = true, value_name = "ADDRESSES", value_delimiter = ',')]
    pub(crate) join: Option<Vec<String>>,

    /// Which connections `listen` accepts: `off` (plaintext), `allow` (both) or `require` (TLS 1.2 or 1.3)
    #[arg(long, env = "HOLDFAST_TLS", hide_env_values = true, value_name = "MODE")]
    pub(crate) tls: Option<String>,

    /// PEM file with the certificate of `listen`, followed by those of intermediate CAs. All TLS files are reloaded
    /// when they change
    #[arg(long, env = "HOLDFAST_TLS_CERT", hide_env_values = true, value_name = "FILE")]
    pub(crate) tls_cert: Option<PathBuf>,

    /// PEM file with the private key of `tls_cert`
    #[arg(long, env = "HOLDFAST_TLS_KEY", hide_env_values = true, value_name = "FILE")]
    pub(crate) tls_key: Option<PathBuf>,

    /// PEM file with one or more CAs. If it is set, every TLS client needs a certificate from one of them
    #[arg(long, env = "HOLDFAST_TLS_CLIENT_CA", hide_env_values = true, value_name = "FILE")]
    pub(crate) tls_client_ca: Option<PathBuf>,

    /// TLS 1.3 between nodes: `off`, `allow` (accepts TLS too, calls in plaintext), `prefer` (accepts plaintext too,
    /// calls with TLS) or `require`. A running cluster moves one step per rolling restart
    #[arg(long, env = "HOLDFAST_PEER_TLS", hide_env_values = true, value_name = "MODE")]
    pub(crate) peer_tls: Option<String>,

    /// PEM file with the certificate that the node shows to other nodes, as a server and as a client, followed by those
    /// of intermediate CAs
    #[arg(long, env = "HOLDFAST_PEER_TLS_CERT", hide_env_values = true, value_name = "FILE")]
    pub(crate) peer_tls_cert: Option<PathBuf>,

    /// PEM file with the private key of `peer_tls_cert`
    #[arg(long, env = "HOLDFAST_PEER_TLS_KEY", hide_env_values = true, value_name = "FILE")]
    pub(crate) peer_tls_key: Option<PathBuf>,

    /// PEM file with the CAs of all nodes' certificates, for calls in both directions. Required with `peer_tls`
    #[arg(long, env = "HOLDFAST_PEER_TLS_CLIENT_CA", hide_env_values = true, value_name = "FILE")]
    pub(crate) peer_tls_client_ca: Option<PathBuf>,

    /// DNS names or URIs. A certificate is a node's only if it has one of them. Required with `peer_tls`. In the
    /// environment and as a flag, separated by commas
    #[arg(long, env = "HOLDFAST_PEER_NAMES", hide_env_values = true, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) peer_names: Option<Vec<String>>,

    /// Whether callers of `listen` need a role: `off`, `observe` (serves all, and counts what would be refused) or
    /// `require`. Unless it is `off`, the node also listens on `admin.sock` in its data directory
    #[arg(long, env = "HOLDFAST_AUTH", hide_env_values = true, value_name = "MODE")]
    pub(crate) auth: Option<String>,

    /// What the console at `/console/` on `listen` permits: `off`, `read` or `act`. With `auth = "require"`, the role of
    /// the caller has to permit it too
    #[arg(long, env = "HOLDFAST_CONSOLE", hide_env_values = true, value_name = "MODE")]
    pub(crate) console: Option<String>,

    /// Host names under which browsers reach the console, besides addresses and `localhost`. In the environment and as a
    /// flag, separated by commas
    #[arg(long, env = "HOLDFAST_CONSOLE_HOSTS", hide_env_values = true, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) console_hosts: Option<Vec<String>>,

    /// TOML file with the issuers whose JWTs identify services, and at which people log in to the console
    #[arg(long, env = "HOLDFAST_ISSUERS_FILE", hide_env_values = true, value_name = "FILE")]
    pub(crate) issuers_file: Option<PathBuf>,

    /// Whether `health_listen` serves `/metrics`, which has the names of tenants and endpoints
    #[arg(long, env = "HOLDFAST_HEALTH_METRICS", hide_env_values = true, value_name = "BOOL")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) health_metrics: Option<bool>,

    /// Whether `listen` may be reachable from other machines although `tls` or `auth` is not `require`, and `peer_listen`
    /// although `peer_tls` is not. With `auth = "require"`, a `peer_listen` without TLS needs it on loopback too. The node
    /// logs a warning
    #[arg(long, env = "HOLDFAST_INSECURE", hide_env_values = true, value_name = "BOOL")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) insecure: Option<bool>,

    /// Name of the node's region: 1-32 of `a-z 0-9 -`, with no hyphen at its ends. Not needed with `region_file` or
    /// `join`
    #[arg(long, env = "HOLDFAST_REGION", hide_env_values = true, value_name = "NAME")]
    pub(crate) region: Option<String>,

    /// Number of the node. No other node of the cluster may have it, or ever have had it
    #[arg(long, env = "HOLDFAST_NODE_ID", hide_env_values = true, value_name = "NUMBER")]
    pub(crate) node_id: Option<u64>,

    /// Number of partitions of the key space. Cannot be changed later: if it is not set, a node keeps that of its data
    #[arg(long, env = "HOLDFAST_PARTITIONS", hide_env_values = true, value_name = "COUNT")]
    pub(crate) partitions: Option<u16>,

    /// Homes that keys belong to. The same on every node, and cannot be changed after the data directory was created.
    /// In the environment and as a flag, separated by commas
    #[arg(long, env = "HOLDFAST_HOMES", hide_env_values = true, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) homes: Option<Vec<String>>,

    /// Which tenants may have keys: `registered`, those created with `holdfast ctl tenant create`, or `any`. The same
    /// on every node, and cannot be changed after the data directory was created, because it decides the home of keys
    #[arg(long, env = "HOLDFAST_TENANTS", hide_env_values = true, value_name = "WHICH")]
    pub(crate) tenants: Option<String>,

    /// What a node does whose data directory is empty although its region has it as a member: `refuse` to start, or
    /// `rejoin` with a new number, catch up, and take the vote of the old one, which needs the other nodes of its region
    #[arg(long, env = "HOLDFAST_ON_LOST_DISK", hide_env_values = true, value_name = "ACTION")]
    pub(crate) on_lost_disk: Option<String>,

    /// How bad a double execution is, for endpoints without a policy: critical, high, medium or low. Selects what
    /// happens when a lease expires, and the retention
    #[arg(long, env = "HOLDFAST_SEVERITY", hide_env_values = true, value_name = "CLASS")]
    pub(crate) severity: Option<String>,

    /// Fingerprint version of new keys, where the store computes the fingerprint. Version 2 also compares multipart
    /// bodies by their parts, compressed bodies by their content, exact numbers, and the parameters of a query.
    /// Existing keys keep their version
    #[arg(long, env = "HOLDFAST_FINGERPRINT_VERSION", hide_env_values = true, value_name = "VERSION")]
    pub(crate) fingerprint_version: Option<u64>,

    /// Maximum size of the body of a response envelope, in bytes
    #[arg(long, env = "HOLDFAST_MAX_ENVELOPE_BODY_BYTES", hide_env_values = true, value_name = "BYTES")]
    pub(crate) max_envelope_body_bytes: Option<u64>,

    /// Maximum number of connections; a further one replaces an idle one, or is closed
    #[arg(long, env = "HOLDFAST_MAX_CONNECTIONS", hide_env_values = true, value_name = "COUNT")]
    pub(crate) max_connections: Option<u64>,

    /// How long the node serves clients after SIGTERM, in milliseconds. `/readyz` fails meanwhile, so that load balancers
    /// stop using it before it shuts down. All of that takes at most 30 s more than `linger_ms` and `drain_ms`
    #[arg(long, env = "HOLDFAST_LINGER_MS", hide_env_values = true, value_name = "MS")]
    pub(crate) linger_ms: Option<u64>,

    /// Time for requests in flight to complete at shutdown, in milliseconds
    #[arg(long, env = "HOLDFAST_DRAIN_MS", hide_env_values = true, value_name = "MS")]
    pub(crate) drain_ms: Option<u64>,

    /// Minimum free space on the disk of the data directory, in bytes. Below it, no new keys are granted, because
    /// completions still need space
    #[arg(long, env = "HOLDFAST_MIN_FREE_DISK_BYTES", hide_env_values = true, value_name = "BYTES")]
    pub(crate) min_free_disk_bytes: Option<u64>,

    /// Whether a starting node lets log time follow a clock that is over an hour ahead of it. Check the clock first:
    /// records expire by log time
    #[arg(long, env = "HOLDFAST_ACCEPT_CLOCK_JUMP", hide_env_values = true, value_name = "BOOL")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) accept_clock_jump: Option<bool>,

    /// File with the URLs of the checks that this node may call, each with its tenants and its secret, in TOML
    #[arg(long, env = "HOLDFAST_CHECKS_FILE", hide_env_values = true, value_name = "FILE")]
    pub(crate) checks_file: Option<PathBuf>,

    /// File with root keys, one on each line in Base64. Responses and checkpoints are encrypted once all nodes have the
    /// same first key
    #[arg(long, env = "HOLDFAST_ROOT_KEY_FILE", hide_env_values = true, value_name = "FILE")]
    pub(crate) root_key_file: Option<PathBuf>,

    /// Shell command that prints the same root keys at each start, in place of `root_key_file`. It is repeated until it
    /// succeeds
    #[arg(long, env = "HOLDFAST_ROOT_KEY_COMMAND", hide_env_values = true, value_name = "COMMAND")]
    pub(crate) root_key_command: Option<String>,

    /// How often the node writes its files anew without the bytes of erased and expired responses, in milliseconds
    #[arg(long, env = "HOLDFAST_SCRUB_INTERVAL_MS", hide_env_values = true, value_name = "MS")]
    pub(crate) scrub_interval_ms: Option<u64>,

    /// Size of the cache for blocks read from disk, in bytes
    #[arg(long, env = "HOLDFAST_BLOCK_CACHE_BYTES", hide_env_values = true, value_name = "BYTES")]
    pub(crate) block_cache_bytes: Option<u64>,

    /// Memory for changes that are in the log, but not yet in the tables on disk, in bytes
    #[arg(long, env = "HOLDFAST_WRITE_BUFFER_BYTES", hide_env_values = true, value_name = "BYTES")]
    pub(crate) write_buffer_bytes: Option<u64>,

    /// Threads that write and compact the tables on disk
    #[arg(long, env = "HOLDFAST_BACKGROUND_THREADS", hide_env_values = true, value_name = "COUNT")]
    pub(crate) background_threads: Option<u64>,

    /// Filter of the log on stderr: a level (error, warn, info, debug, trace), or levels by module such as
    /// `info,holdfast::raft=debug`
    #[arg(long, env = "HOLDFAST_LOG", hide_env_values = true, value_name = "FILTER")]
    pub(crate) log: Option<String>,

    /// Format of log lines: text or json
    #[arg(long, env = "HOLDFAST_LOG_FORMAT", hide_env_values = true, value_name = "FORMAT")]
    pub(crate) log_format: Option<String>,

    /// Collector that traces are sent to with OTLP over gRPC, such as `http://collector:4317`
    #[arg(long, env = "HOLDFAST_OTLP_ENDPOINT", hide_env_values = true, value_name = "URL")]
    pub(crate) otlp_endpoint: Option<String>,

    /// Share of the calls without a `traceparent` that are traced, from 0 to 1. With that header, the caller decides
    #[arg(long, env = "HOLDFAST_OTLP_RATIO", hide_env_values = true, value_name = "SHARE")]
    pub(crate) otlp_ratio: Option<f64>,
}

/// Maximum bytes of a settings file or a region file: a hundred times what all settings need. A larger file is most
/// likely another one.
const MAX_FILE_BYTES: u64 = 256 * 1024;

/// The default address on which a node listens and to which a client connects.
pub(crate) const DEFAULT_LISTEN: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 7400);

/// The default address of the health port.
pub(crate) const DEFAULT_HEALTH_LISTEN: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 7402);

impl Settings {
    /// The defaults, of the settings that have one.
    #[must_use]
    pub(crate) fn defaults() -> Self {
        Self {
            listen: Some(DEFAULT_LISTEN),
            health_listen: Some(DEFAULT_HEALTH_LISTEN),
            auth: Some(crate::serving::api::AuthMode::default().to_string()),
            health_metrics: Some(true),
            insecure: Some(false),
            node_id: Some(1),
            partitions: Some(limits::DEFAULT_PARTITIONS),
            on_lost_disk: Some("refuse".to_owned()),
            severity: Some(crate::rules::policy::Severity::High.to_string()),
            max_envelope_body_bytes: u64::try_from(limits::DEFAULT_ENVELOPE_BODY_BYTES).ok(),
            max_connections: u64::try_from(limits::MAX_CONNECTIONS).ok(),
            linger_ms: Some(limits::DEFAULT_LINGER_MS),
            drain_ms: Some(limits::DEFAULT_DRAIN_MS),
            min_free_disk_bytes: Some(limits::DEFAULT_MIN_FREE_DISK_BYTES),
            accept_clock_jump: Some(false),
            scrub_interval_ms: Some(*limits::SCRUB_INTERVAL_MS.end()),
            block_cache_bytes: None,
            write_buffer_bytes: None,
            background_threads: None,
            // openraft logs every message to which an unreachable peer does not respond; the node logs it once.
            log: Some("info,openraft=error".to_owned()),
            log_format: Some(LogFormat::default().to_string()),
            otlp_ratio: Some(SampleRatio::DEFAULT),
            ..Self::default()
        }
    }

    /// Takes the settings that are missing here from `other`.
    #[must_use]
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            data_dir: self.data_dir.or(other.data_dir),
            listen: self.listen.or(other.listen),
            peer_listen: self.peer_listen.or(other.peer_listen),
            health_listen: self.health_listen.or(other.health_listen),
            advertise: self.advertise.or(other.advertise),
            peer_advertise: self.peer_advertise.or(other.peer_advertise),
            region_file: self.region_file.or(other.region_file),
            join: self.join.or(other.join),
            tls: self.tls.or(other.tls),
            tls_cert: self.tls_cert.or(other.tls_cert),
            tls_key: self.tls_key.or(other.tls_key),
            tls_client_ca: self.tls_client_ca.or(other.tls_client_ca),
            peer_tls: self.peer_tls.or(other.peer_tls),
            peer_tls_cert: self.peer_tls_cert.or(other.peer_tls_cert),
            peer_tls_key: self.peer_tls_key.or(other.peer_tls_key),
            peer_tls_client_ca: self.peer_tls_client_ca.or(other.peer_tls_client_ca),
            peer_names: self.peer_names.or(other.peer_names),
            auth: self.auth.or(other.auth),
            console: self.console.or(other.console),
            console_hosts: self.console_hosts.or(other.console_hosts),
            issuers_file: self.issuers_file.or(other.issuers_file),
            health_metrics: self.health_metrics.or(other.health_metrics),
            insecure: self.insecure.or(other.insecure),
            region: self.region.or(other.region),
            node_id: self.node_id.or(other.node_id),
            partitions: self.partitions.or(other.partitions),
            homes: self.homes.or(other.homes),
            tenants: self.tenants.or(other.tenants),
            on_lost_disk: self.on_lost_disk.or(other.on_lost_disk),
            severity: self.severity.or(other.severity),
            fingerprint_version: self.fingerprint_version.or(other.fingerprint_version),
            max_envelope_body_bytes: self.max_envelope_body_bytes.or(other.max_envelope_body_bytes),
            max_connections: self.max_connections.or(other.max_connections),
            linger_ms: self.linger_ms.or(other.linger_ms),
            drain_ms: self.drain_ms.or(other.drain_ms),
            min_free_disk_bytes: self.min_free_disk_bytes.or(other.min_free_disk_bytes),
            accept_clock_jump: self.accept_clock_jump.or(other.accept_clock_jump),
            checks_file: self.checks_file.or(other.checks_file),
            root_key_file: self.root_key_file.or(other.root_key_file),
            root_key_command: self.root_key_command.or(other.root_key_command),
            scrub_interval_ms: self.scrub_interval_ms.or(other.scrub_interval_ms),
            block_cache_bytes: self.block_cache_bytes.or(other.block_cache_bytes),
            write_buffer_bytes: self.write_buffer_bytes.or(other.write_buffer_bytes),
            background_threads: self.background_threads.or(other.background_threads),
            log: self.log.or(other.log),
            log_format: self.log_format.or(other.log_format),
            otlp_endpoint: self.otlp_endpoint.or(other.otlp_endpoint),
            otlp_ratio: self.otlp_ratio.or(other.otlp_ratio),
        }
    }

    /// Returns the settings as clap arguments in the order of the fields, with names, flags, variables and help.
    #[cfg(test)]
    pub(crate) fn arguments() -> Vec<clap::Arg> {
        <Self as clap::Args>::augment_args(clap::Command::new("settings")).get_arguments().cloned().collect()
    }

    /// Returns the default of a setting as it is written in the file, if it has one.
    pub(crate) fn default_text(name: &str) -> Option<String> {
        let defaults = serde_json::to_value(Self::defaults()).ok()?;
        let default = defaults.get(name).filter(|default| !default.is_null())?;
        Some(default.as_str().map_or_else(|| default.to_string(), str::to_owned))
    }
}

/// Adds the default and the bounds of a setting to its help. Other arguments have none.
pub(crate) fn annotate(argument: clap::Arg) -> clap::Arg {
    let name = argument.get_id().to_string();
    let mut help = argument.get_help().map(ToString::to_string).unwrap_or_default();
    if let Some(bounds) = bounds::of(&name) {
        help.push_str(&format!(" [bounds: {bounds}]"));
    }
    if let Some(default) = Settings::default_text(&name) {
        help.push_str(&format!(" [default: {default}]"));
    }
    argument.help(help)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_earlier_source_wins_setting_by_setting() {
        let flags = Settings { drain_ms: Some(1), ..Settings::default() };
        let file = Settings { drain_ms: Some(2), node_id: Some(7), ..Settings::default() };
        let merged = flags.or(file).or(Settings::defaults());
        assert_eq!(merged.drain_ms, Some(1), "the flag");
        assert_eq!(merged.node_id, Some(7), "the file");
        assert_eq!(merged.listen, Some(DEFAULT_LISTEN), "the default");
    }

    #[test]
    fn every_setting_merges() -> anyhow::Result<()> {
        // Takes each setting from either side: one that `or` omits would be lost on one of them.
        let mut all = serde_json::Map::new();
        for argument in Settings::arguments() {
            let name = argument.get_id().as_str();
            let mut values = [json!("127.0.0.1:1"), json!(1), json!(true), json!(["a"])].into_iter();
            let value = values.find(|value| serde_json::from_value::<Settings>(json!({ name: value })).is_ok());
            all.insert(name.to_owned(), value.unwrap_or_default());
        }
        let all: Settings = serde_json::from_value(all.into())?;
        let written = serde_json::to_value(&all)?;
        assert!(Settings::arguments().iter().all(|argument| !written[argument.get_id().as_str()].is_null()));
        assert_eq!(all.clone().or(Settings::default()), all);
        assert_eq!(Settings::default().or(all.clone()), all);
        Ok(())
    }

    #[test]
    fn flags_variables_and_fields_have_one_name() {
        for argument in Settings::arguments() {
            let name = argument.get_id().as_str();
            assert_eq!(argument.get_long().map(|long| long.replace('-', "_")).as_deref(), Some(name));
            let variable = argument.get_env().and_then(|env| env.to_str()).unwrap_or_default();
            assert_eq!(variable, format!("HOLDFAST_{}", name.to_uppercase()));
        }
    }
}
