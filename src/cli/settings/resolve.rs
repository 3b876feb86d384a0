//! Validates the settings and converts them into the configuration of a node, before anything is opened.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_client::keys;

use crate::base::ids::{HomeId, PartitionCount, RegionName};
use crate::base::platform::Machine;
use crate::base::telemetry::traces::TraceSettings;
use crate::base::telemetry::{LogFilter, LogFormat};
use crate::cli::settings::bounds::{self, SettingBounds};
use crate::cli::settings::root_keys::RootKeyCommand;
use crate::cli::settings::security::{self, Security};
use crate::cli::settings::{Settings, cluster_source, root_keys};
use crate::node::settings::NodeSettings;
use crate::rules::cluster_config::version::ClusterVersion;

/// Maximum number of homes. Each is a permanent name in keys, and there are as many as sites.
const MAX_HOMES: usize = 64;

/// The configuration of a node process.
#[derive(Debug)]
pub(crate) struct ResolvedSettings {
    /// The configuration of the node.
    pub(crate) node: NodeSettings,
    /// The configuration of the process around it.
    pub(crate) process: ProcessSettings,
    /// The filter of its log.
    pub(crate) log: LogFilter,
    /// The format of its log.
    pub(crate) log_format: LogFormat,
}

/// The configuration of the process that runs a node.
#[derive(Clone, Debug)]
pub(crate) struct ProcessSettings {
    /// The address of the health port. `None` if this node or another one of its region file uses the default one.
    pub(crate) health_listen: Option<SocketAddr>,
    /// Whether that address was set, so that the node does not start without it.
    pub(crate) requires_health_port: bool,
    /// Whether the health port serves `/metrics`.
    pub(crate) health_metrics: bool,
    /// What `insecure = true` permits, if it is set.
    pub(crate) insecure_warning: Option<String>,
    /// How long clients are served after SIGTERM.
    pub(crate) linger: Duration,
    /// Where traces go, if anywhere.
    pub(crate) traces: Option<TraceSettings>,
    /// The command that provides the node's root keys. The process runs it once its health port responds.
    pub(crate) root_key_command: Option<RootKeyCommand>,
}

/// A setting is invalid, or two settings contradict each other.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub(crate) struct SettingsError {
    /// The settings with their values, what is wrong, and how to fix it.
    why: String,
    /// The settings to leave out so that the others can be checked. Empty if the others cannot be checked without them.
    pub(super) settings: Vec<&'static str>,
}

impl SettingsError {
    pub(super) fn new(settings: &[&'static str], why: impl Into<String>) -> Self {
        Self { why: why.into(), settings: settings.to_vec() }
    }

    /// Replaces the settings that the error concerns.
    pub(super) fn concerning(self, settings: &[&'static str]) -> Self {
        Self::new(settings, self.why)
    }

    /// A setting without a default is not set.
    pub(super) fn missing(name: &'static str) -> Self {
        let (flag, variable) = (name.replace('_', "-"), name.to_uppercase());
        let why = format!("{name} is not set: add it to the settings file, or set --{flag} or HOLDFAST_{variable}");
        Self::new(&[name], why)
    }

    /// A value does not parse.
    pub(super) fn value(name: &'static str, got: &str, why: impl std::fmt::Display) -> Self {
        // The region is one of the homes, so an invalid one makes both invalid.
        let settings: &[_] = if matches!(name, "region" | "homes") { &["region", "homes"] } else { &[name] };
        Self::new(settings, format!("{name} = {got:?}: {why}"))
    }
}

/// Validates the settings of all sources together, including defaults.
///
/// # Errors
/// The first setting, or pair of settings, that is invalid.
pub(crate) fn resolve(settings: Settings) -> Result<ResolvedSettings, SettingsError> {
    let plan = cluster_source::read_region_file(&settings)?;
    let addresses = cluster_source::addresses(&settings, plan.as_ref())?;
    let Security { tls, peer_tls, auth, insecure_warning } =
        security::resolve(&settings, addresses.listen, addresses.peer_listen)?;
    let (console, console_hosts) = security::console(&settings, addresses.listen, auth)?;
    let issuers = security::issuers(&settings)?;
    let checks_file = security::checks_file(&settings)?;
    let health_listen = cluster_source::health_listen(&settings, &addresses, plan.as_ref())?;
    let (requires_health_port, names_partitions) = (settings.health_listen.is_some(), settings.partitions.is_some());
    let origin = cluster_source::cluster_source(&settings, plan)?;
    let settings = settings.or(Settings::defaults()).or(Settings::for_machine(Machine::detect()));
    let node = NodeSettings {
        root_keys: root_keys::read_file(&settings)?,
        data_dir: data_dir(required("data_dir", settings.data_dir)?)?,
        listen: addresses.listen,
        has_client_port: true,
        peer_listen: addresses.peer_listen,
        advertise: addresses.advertise,
        peer_advertise: addresses.peer_advertise,
        tls,
        peer_tls,
        auth,
        console,
        console_hosts,
        issuers,
        checks_file,
        node_id: bounded("node_id", settings.node_id)?,
        cluster_source: origin,
        names_partitions,
        on_lost_disk: parsed("on_lost_disk", settings.on_lost_disk)?,
        severity: parsed("severity", settings.severity)?,
        fingerprint_version: match settings.fingerprint_version {
            None => None,
            version => u32::try_from(bounded("fingerprint_version", version)?).ok(),
        },
        first_version: ClusterVersion::NEWEST,
        max_envelope_body_bytes: size("max_envelope_body_bytes", settings.max_envelope_body_bytes)?,
        max_connections: size("max_connections", settings.max_connections)?,
        drain: Duration::from_millis(bounded("drain_ms", settings.drain_ms)?),
        min_free_disk_bytes: bounded("min_free_disk_bytes", settings.min_free_disk_bytes)?,
        accept_clock_jump: settings.accept_clock_jump.unwrap_or_default(),
        scrub_interval: Duration::from_millis(bounded("scrub_interval_ms", settings.scrub_interval_ms)?),
        block_cache_bytes: size("block_cache_bytes", settings.block_cache_bytes)?,
        write_buffer_bytes: size("write_buffer_bytes", settings.write_buffer_bytes)?,
        background_threads: bounded("background_threads", settings.background_threads)?,
    };
    let health_metrics = required("health_metrics", settings.health_metrics)?;
    let linger = Duration::from_millis(bounded("linger_ms", settings.linger_ms)?);
    let traces = trace_settings(settings.otlp_endpoint, settings.otlp_ratio)?;
    Ok(ResolvedSettings {
        node,
        process: ProcessSettings {
            health_listen,
            requires_health_port,
            health_metrics,
            insecure_warning,
            linger,
            traces,
            root_key_command: settings.root_key_command.map(RootKeyCommand::new),
        },
        log: parsed("log", settings.log)?,
        log_format: parsed("log_format", settings.log_format)?,
    })
}

/// Validates `otlp_endpoint` and `otlp_ratio`. An empty endpoint is none.
///
/// # Errors
/// If one of them is invalid.
pub(crate) fn trace_settings(
    endpoint: Option<String>,
    ratio: Option<f64>,
) -> Result<Option<TraceSettings>, SettingsError> {
    let ratio = parsed("otlp_ratio", ratio.map(|ratio| ratio.to_string()))?;
    let Some(endpoint) = endpoint.filter(|endpoint| !endpoint.is_empty()) else { return Ok(None) };
    Ok(Some(TraceSettings { collector: parsed("otlp_endpoint", Some(endpoint))?, ratio }))
}

pub(super) fn required<T>(name: &'static str, value: Option<T>) -> Result<T, SettingsError> {
    value.ok_or_else(|| SettingsError::missing(name))
}

pub(super) fn bounded(name: &'static str, value: Option<u64>) -> Result<u64, SettingsError> {
    let got = required(name, value)?;
    match bounds::of(name) {
        Some(bounds) if !(bounds.least..=bounds.most).contains(&got) => {
            let SettingBounds { least, most, .. } = bounds;
            let why = format!("{name} = {got} is out of bounds: at least {least} and at most {most}");
            Err(SettingsError::new(&[name], why))
        }
        Some(_) | None => Ok(got),
    }
}

fn size(name: &'static str, value: Option<u64>) -> Result<usize, SettingsError> {
    let got = bounded(name, value)?;
    let too_large = |_| SettingsError::value(name, &got.to_string(), "this machine cannot address that much");
    usize::try_from(got).map_err(too_large)
}

pub(super) fn parsed<T>(name: &'static str, value: Option<String>) -> Result<T, SettingsError>
where
    T: std::str::FromStr,
    T::Err: std::fmt::Display,
{
    let got = required(name, value)?;
    got.parse().map_err(|error: T::Err| SettingsError::value(name, &got, error))
}

fn data_dir(path: PathBuf) -> Result<PathBuf, SettingsError> {
    if path.as_os_str().is_empty() {
        return Err(SettingsError::missing("data_dir"));
    }
    Ok(path)
}

pub(super) fn partition_count(count: u64) -> Result<PartitionCount, SettingsError> {
    // Always fits, because the bounds are those of the type.
    u16::try_from(count).ok().and_then(PartitionCount::new).ok_or_else(|| SettingsError::missing("partitions"))
}

pub(super) fn check_homes(region: &str, homes: &[String]) -> Result<Vec<HomeId>, SettingsError> {
    if homes.is_empty() || homes.len() > MAX_HOMES {
        let why = format!(
            "homes has {} names: list 1 to {MAX_HOMES} homes, or omit the setting if the region is the only one",
            homes.len()
        );
        return Err(SettingsError::new(&["homes"], why));
    }
    let home = |name: &String| parse_region_name("homes", name).map(|region| region.home());
    let names = homes.iter().map(home).collect::<Result<Vec<_>, _>>()?;
    let mut seen = std::collections::BTreeSet::new();
    if let Some(twice) = homes.iter().find(|name| !seen.insert(name.as_str())) {
        let why = format!("homes = {homes:?} lists {twice:?} twice: list each home once");
        return Err(SettingsError::new(&["homes"], why));
    }
    if !seen.contains(region) {
        let why = format!("region = {region:?} is not in homes = {homes:?}: add it there, or correct one of the two");
        return Err(SettingsError::new(&["homes"], why));
    }
    Ok(names)
}

/// Parses the name of a region that keys can contain too: no key could belong to a home with another name.
pub(super) fn parse_region_name(name: &'static str, got: &str) -> Result<RegionName, SettingsError> {
    if !keys::is_home(got) {
        let why = "a region's name is 1 to 32 of a-z 0-9 and -, with no hyphen at its ends";
        return Err(SettingsError::value(name, got, why));
    }
    RegionName::parse(got).map_err(|error| SettingsError::value(name, got, error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::settings::ClusterSource;

    fn valid() -> Settings {
        Settings { data_dir: Some("/d".into()), region: Some("eu".to_owned()), ..Settings::default() }
    }

    #[test]
    fn two_settings_make_a_node() -> anyhow::Result<()> {
        let resolved = resolve(valid())?;
        let ClusterSource::SingleNode(shape) = resolved.node.cluster_source else {
            anyhow::bail!("a single-node cluster")
        };
        assert_eq!(shape.partitions.get().get(), crate::base::limits::DEFAULT_PARTITIONS);
        assert_eq!(shape.homes, [HomeId::parse("eu")?]);
        assert_eq!(resolved.node.drain, Duration::from_secs(10));
        let fitting = Settings::for_machine(Machine::detect());
        assert_eq!(Some(resolved.node.block_cache_bytes as u64), fitting.block_cache_bytes);
        assert_eq!(resolved.log_format, LogFormat::Text);
        Ok(())
    }

    /// All invalid settings, and what the error has to contain.
    #[test]
    fn wrong_settings_are_refused_with_their_values() {
        let names = |list: &[&str]| Some(list.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>());
        let text = |text: &str| Some(text.to_owned());
        let cases: Vec<(Settings, &[&str])> = vec![
            (Settings { data_dir: None, ..valid() }, &["data_dir is not set", "--data-dir", "HOLDFAST_DATA_DIR"]),
            (Settings { data_dir: Some("".into()), ..valid() }, &["data_dir is not set"]),
            (Settings { region: None, ..valid() }, &["region is not set", "HOLDFAST_REGION"]),
            (Settings { region: text("EU"), ..valid() }, &["region = \"EU\"", "a-z 0-9"]),
            (Settings { region: text("eu-"), ..valid() }, &["\"eu-\"", "no hyphen at its ends"]),
            (
                Settings { listen: "0.0.0.0:7400".parse().ok(), ..valid() },
                &["listen = 0.0.0.0:7400 is reachable from other machines and insecure = false:", "--insecure"],
            ),
            (
                Settings { listen: "[2001:db8::1]:7400".parse().ok(), insecure: Some(false), ..valid() },
                &["listen = [2001:db8::1]:7400", "insecure = false"],
            ),
            (
                Settings { peer_listen: "10.0.0.1:7401".parse().ok(), ..valid() },
                &["peer_listen = 10.0.0.1:7401 is reachable from other machines", "insecure = false"],
            ),
            (Settings { region_file: Some("/missing".into()), ..valid() }, &["cannot read /missing"]),
            (Settings { node_id: Some(0), ..valid() }, &["node_id = 0", "at least 1"]),
            (Settings { partitions: Some(0), ..valid() }, &["partitions = 0", "at least 1 and at most 1024"]),
            (Settings { partitions: Some(1_025), ..valid() }, &["partitions = 1025", "1024"]),
            (
                Settings { max_envelope_body_bytes: Some(1_048_577), ..valid() },
                &["max_envelope_body_bytes = 1048577", "at most 1048576"],
            ),
            (Settings { max_envelope_body_bytes: Some(0), ..valid() }, &["max_envelope_body_bytes = 0", "1024"]),
            (Settings { max_connections: Some(0), ..valid() }, &["max_connections = 0", "at least 1"]),
            (Settings { drain_ms: Some(600_001), ..valid() }, &["drain_ms = 600001", "600000"]),
            (Settings { min_free_disk_bytes: Some(u64::MAX), ..valid() }, &["min_free_disk_bytes", "1099511627776"]),
            (Settings { block_cache_bytes: Some(128), ..valid() }, &["block_cache_bytes = 128", "1048576"]),
            (Settings { write_buffer_bytes: Some(96), ..valid() }, &["write_buffer_bytes = 96", "4194304"]),
            (Settings { background_threads: Some(1), ..valid() }, &["background_threads = 1", "at least 2"]),
            (Settings { homes: names(&[]), ..valid() }, &["homes has 0 names"]),
            (Settings { homes: names(&["us", "ap"]), ..valid() }, &["region = \"eu\"", "homes = [\"us\", \"ap\"]"]),
            (Settings { homes: names(&["eu", "us", "us"]), ..valid() }, &["[\"eu\", \"us\", \"us\"]", "\"us\" twice"]),
            (Settings { homes: names(&["eu", "a b"]), ..valid() }, &["homes = \"a b\"", "a-z 0-9"]),
            (Settings { severity: text("urgent"), ..valid() }, &["severity = \"urgent\""]),
            (Settings { log: text("holdfast=loud"), ..valid() }, &["log = \"holdfast=loud\""]),
            (Settings { log_format: text("xml"), ..valid() }, &["log_format = \"xml\"", "text or json"]),
        ];
        for (settings, expected) in cases {
            let described = format!("{settings:?}");
            let message = resolve(settings).map_or_else(|error| error.to_string(), |_| "accepted".to_owned());
            for part in expected {
                assert!(message.contains(part), "{described}\nerror: {message}\nlacks: {part}");
            }
        }
    }

    #[test]
    fn an_insecure_node_may_listen_on_any_address() {
        let settings = Settings { listen: "0.0.0.0:7400".parse().ok(), insecure: Some(true), ..valid() };
        assert!(resolve(settings).is_ok());
    }
}
