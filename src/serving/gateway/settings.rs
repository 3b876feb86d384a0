//! Settings of the gateway. The fields are the names in the settings file (TOML) and the rows of
//! docs/reference/gateway.md.
//!
//! Omitted settings have the defaults below; the store's policy provides those for the protection of a route.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use holdfast_client::http::{FailMode, InFlight, OnFailure, Profile, Stage};
use serde_json::json;

use super::caller::CallerSettings;
use super::header_filter::Forwarded;
use super::route_keys::{KeySettings, UpstreamKey, WebhookSettings};
use super::validation;
use crate::base::humanize::toml_error;
use crate::base::time::Span;

/// Settings of a gateway.
#[derive(Clone, Debug, PartialEq, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// Address and port for clients. Port 0 selects a free port
    #[schemars(with = "String")]
    pub listen: SocketAddr,

    /// TLS on `listen`: `off`, `allow` (TLS and plaintext) or `require`. If omitted: `require` with a certificate, else
    /// `off`
    pub tls: Option<ListenerTlsMode>,

    /// PEM file with the certificate of `listen`, followed by those of intermediate CAs
    pub tls_cert: Option<PathBuf>,

    /// PEM file with the key of that certificate
    pub tls_key: Option<PathBuf>,

    /// PEM file with CAs. If it is set, clients that use TLS need a certificate of one of them
    pub tls_client_ca: Option<PathBuf>,

    /// Address and port of `/healthz` and `/metrics`. Port 0 selects a free port
    #[schemars(with = "String")]
    pub admin_listen: SocketAddr,

    /// Nodes of the store, as `HOST:PORT` or `https://HOST:PORT`. Any node reports the others; list several in case
    /// one is down. A changed list is applied without a restart if it keeps one of the nodes
    pub nodes: Vec<String>,
    /// Nodes of the store in other regions. A call is sent there if it failed on those in `nodes`
    pub elsewhere: Vec<String>,

    /// TLS towards the store: a table, described below. If it is set, all nodes are called with TLS
    pub store_tls: Option<ClientTlsSettings>,

    /// File with the access token for the store, of the role `service`. A changed file is used within a second
    pub token_file: Option<PathBuf>,

    /// The new cluster, while the [tenant moves](../guides/several-clusters.md#move-a-tenant): a table with its `nodes`,
    /// `elsewhere`, `store_tls` and `token_file`. A request is executed only if both clusters grant it
    pub move_to: Option<ClusterSettings>,

    /// The id of that move, which `holdfast ctl tenant move` prints
    pub move_id: Option<u32>,

    /// The tenant that the keys belong to
    pub tenant: String,

    /// Methods of which a stage can require a key. Any other write is protected if a header has its key
    pub protect: Vec<String>,

    /// How often the policies are fetched from the store
    pub policies_every: Span,

    /// Whether requests that change something are counted, and the sums [reported to the store](traffic.md)
    pub report_traffic: bool,

    /// How often traffic is reported: 100ms to 1m
    pub report_period: Span,

    /// Base URL of the error pages. With the error code appended, it is the `type` of a problem response
    pub pages: String,

    /// How the client's address is forwarded (`Forwarded`, `X-Forwarded-*`): `append` adds it to the client's headers,
    /// `replace` removes those, `off` passes them on unchanged
    pub forwarded: Forwarded,

    /// Whether the upstream gets headers that describe the execution: key, fencing token, attempt, correlation ID and
    /// trace
    pub propagate: bool,

    /// Maximum number of open client connections. A further one replaces an idle one, or is closed
    pub max_connections: usize,

    /// Memory for the bodies of all protected requests together, in bytes. The same amount is allowed for responses,
    /// and for requests that may be sent again. When it is used up, bodies that arrive slowly are dropped
    pub max_held_bytes: usize,

    /// Maximum number of open WebSockets. Further ones are refused. They do not count towards a route's `max_in_flight`
    pub max_tunnels: usize,

    /// Idle timeout of request and response bodies. It does not apply to responses of type `text/event-stream`
    pub body_idle: Span,

    /// Time limit for connecting to an upstream, and again for its TLS handshake
    pub connect_timeout: Span,

    /// How long an idle connection to an upstream is kept for reuse. It must be shorter than the upstream's own limit:
    /// otherwise the upstream may close the connection while a request is on its way, whose outcome is then unknown.
    /// gunicorn keeps idle connections for 2 seconds, Node.js for 5
    pub idle_timeout: Span,

    /// Maximum number of idle connections to one address of an upstream
    pub max_idle: usize,

    /// How often upstreams are checked, on routes with a `health_path`
    pub health_every: Span,

    /// How long a shutdown waits for requests in flight. If omitted: the longest `upstream_timeout`, so that a
    /// [restart](../guides/gateway.md#restart-without-refusals) loses no response
    pub drain: Option<Span>,

    /// How long a shutdown then waits for executions whose callers have disconnected, and for outcomes that are not
    /// stored yet. The log has the number of those that remain; their leases expire, and the policy's `on_lapse`
    /// applies
    pub settle: Span,

    /// The routes. The most specific matching path wins
    pub route: Vec<RouteSettings>,
}

/// Where requests go, and how they are protected.
#[derive(Clone, Debug, PartialEq, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RouteSettings {
    /// Path pattern: `{name}` matches one segment and `{*name}` the rest of the path, as in `/v1/accounts/{id}/charges`
    pub path: String,

    /// Methods of the route; all if omitted
    pub methods: Option<Vec<String>>,

    /// Host of the request, without a port; any if omitted
    pub host: Option<String>,

    /// Addresses of the upstream, as `http://HOST:PORT` or `https://HOST:PORT`. Several are used in turn
    pub upstream: Vec<String>,

    /// TLS towards an `https://` upstream: a table, described below
    pub tls: Option<ClientTlsSettings>,

    /// Whether the upstream is called over HTTP/2: with prior knowledge, or by ALPN if it is `https://`
    #[serde(default)]
    pub http2: bool,

    /// Whether the upstream gets the `Host` that the client sent. Over HTTP/2 it always gets its own
    #[serde(default = "yes")]
    pub keep_host: bool,

    /// Header names that are sent in this spelling over HTTP/1.1, to the upstream and to clients, such as
    /// `["SOAPAction", "Location"]`: for devices that accept only one spelling. All others are in lower case
    #[serde(default)]
    pub header_spelling: Vec<String>,

    /// Time limit for the upstream to begin its response. Time spent waiting for the client's upload does not count
    #[serde(default = "upstream_timeout")]
    pub upstream_timeout: Span,

    /// Whether a granted call's [gRPC or Connect deadline](middleware.md#grpc) is raised to `upstream_timeout`. If omitted,
    /// short deadlines cause a warning
    pub extend_deadline: Option<bool>,

    /// How long the key of a request that timed out or broke off is not executed again, because the upstream may still
    /// be working on it. `upstream_timeout` if omitted, and never beyond the end of `work_limit`
    pub grace: Option<Span>,

    /// Maximum number of requests in flight to the upstream
    #[serde(default = "max_in_flight")]
    pub max_in_flight: usize,

    /// Path of the health check: a healthy address responds with 2xx. While none does, protected requests get 503. No checks if omitted
    pub health_path: Option<String>,

    /// Whether the upstream executes a request only once, however often it is sent. Requests are then sent again after
    /// 502, 503, 504 and a broken connection
    #[serde(default)]
    pub upstream_idempotent: bool,

    /// The `Idempotency-Key` [that the upstream gets](../guides/gateway.md#what-the-upstream-sees): as the client has
    /// `sent` it, or as it is `stored`. If omitted it is `stored`, with a warning on a route with `key` or `scope_header`
    pub upstream_key: Option<UpstreamKey>,

    /// Retries to the upstream
    #[serde(default)]
    pub retry: RetrySettings,

    /// Name of the endpoint, which selects its policy. Method and `path` if omitted. A signed `webhook` requires it
    pub endpoint: Option<String>,

    /// Whether the endpoint is named after the path of the request, with `{id}` for segments that look like identifiers
    #[serde(default)]
    pub endpoint_by_path: bool,

    /// The conventions that clients follow: `default`, `ietf`, `stripe` or `oasis`
    #[serde(default)]
    pub profile: Profile,

    /// [Where the key is](../guides/keys.md#key-sources), if not in the profile's header: `{ header = "x-order-id" }`,
    /// `{ field = "idempotency_key" }` of a form, or members of a JSON body, as in
    /// `{ name = "refund", members = ["/order/id"] }`
    pub key: Option<KeySettings>,

    /// [Names the caller](../guides/scopes.md#name-the-caller), so that a retry with renewed credentials gets its response:
    /// `{ issuer = "https://login.example", audience = "shop" }` for a JWT, `{ login = "/me", member = "/id" }` to ask the
    /// upstream, or `{ header = "x-user-id" }` behind a proxy that sets it
    pub caller: Option<CallerSettings>,

    /// Header that names the caller, who then has [keys of their own](../guides/scopes.md). A proxy before the
    /// gateway has to set it, and remove the client's
    pub scope_header: Option<String>,

    /// Whether all callers are one, so that any of them gets the response of a key. Otherwise a key without a scope
    /// [belongs to the credentials and the host name](../guides/scopes.md) that first used it
    #[serde(default)]
    pub shared_keys: bool,

    /// [Verifies deliveries](../guides/webhooks.md) of `stripe`, `github` or `standard`, and takes their id as the
    /// key: `{ sender = "stripe", secret_file = "stripe.secret" }`. The file has one secret a line; SIGHUP reads it
    /// again. For [another sender](../guides/webhooks.md#other-senders), which the upstream verifies:
    /// `{ receiver = "billing", header = "x-event-id" }`, or with `members`
    pub webhook: Option<WebhookSettings>,

    /// Rollout stage: `off`, `observe`, `optional`, `required` or `strict`
    pub stage: Option<Stage>,

    /// What happens to requests while the store is unreachable: `open` executes them unprotected, `closed` refuses them
    pub fail: Option<FailMode>,

    /// What happens to a key after a 5xx or 408 of the upstream: `release` if such a request has no effect, or `lapse`
    /// to treat it as a crash. If omitted, the [severity decides](endings.md). The severity `critical` and a written `hold`
    /// overrule `release`
    pub on_failure: Option<OnFailure>,

    /// Whether the upstream's work is safe to repeat: after a failure or a timeout a retry runs, flagged. The severity
    /// `critical` and a written `hold` overrule it
    #[serde(default)]
    pub repeatable: bool,

    /// Response to a request whose key is being executed: `conflict` (409) or `locked` (423)
    #[serde(default)]
    pub in_flight: InFlight,

    /// Lease of a grant: it lapses if the attempt neither ends nor extends it in this time
    pub lease: Option<Span>,

    /// How long a stored response is kept, if that is longer than the policy's retention
    pub retention: Option<Span>,

    /// How long a request waits for a running attempt of its key
    pub wait: Option<Span>,

    /// How long a lease is extended while the upstream is working
    pub work_limit: Option<Span>,

    /// Statuses of responses that are stored: classes such as `2xx`, or single ones
    pub statuses: Option<Vec<String>>,

    /// Response headers that are stored
    pub headers: Option<Vec<String>>,

    /// Largest request body that is compared completely, in bytes, up to 1048576
    pub max_request_bytes: Option<usize>,

    /// Largest response body that is stored, in bytes, up to 1048576
    pub max_response_bytes: Option<usize>,
}

/// How a cluster is reached. The fields mean the same as in [`Settings`].
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterSettings {
    pub(super) nodes: Vec<String>,
    pub(super) elsewhere: Vec<String>,
    pub(super) store_tls: Option<ClientTlsSettings>,
    pub(super) token_file: Option<PathBuf>,
}

/// Which connections `listen` accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ListenerTlsMode {
    /// Plaintext only.
    Off,
    /// Plaintext and TLS.
    Allow,
    /// TLS only.
    Require,
}

/// TLS towards a server: the store, or an upstream.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClientTlsSettings {
    /// PEM file with the CAs that sign the server's certificate. Those of the system if omitted
    pub ca: Option<PathBuf>,
    /// PEM file with the gateway's client certificate
    pub cert: Option<PathBuf>,
    /// PEM file with the key of that certificate
    pub key: Option<PathBuf>,
    /// Name that the server's certificate must have. The host of its address if omitted
    pub server_name: Option<String>,
}

/// Retries to an upstream.
#[derive(Clone, Debug, PartialEq, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RetrySettings {
    /// Maximum number of tries of one request, including the first
    pub attempts: u32,
    /// Upper bound of the first pause, which is random. It doubles for each further pause
    pub base: Span,
    /// Maximum of that bound
    pub cap: Span,
    /// Retries that are allowed per first try
    pub budget_ratio: f64,
    /// Retries that are allowed per second, independent of the load
    pub budget_per_second: f64,
    /// Longest `Retry-After` of the upstream that is followed
    pub max_retry_after: Span,
}

/// Error of invalid settings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidSettings(pub String);

const fn yes() -> bool {
    true
}

const fn upstream_timeout() -> Span {
    Span::from_ms(60_000)
}

const fn max_in_flight() -> usize {
    1_024
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 8_080)),
            tls: None,
            tls_cert: None,
            tls_key: None,
            tls_client_ca: None,
            admin_listen: SocketAddr::from(([127, 0, 0, 1], 9_464)),
            nodes: vec!["127.0.0.1:7400".to_owned()],
            elsewhere: Vec::new(),
            store_tls: None,
            move_to: None,
            move_id: None,
            token_file: None,
            tenant: "default".to_owned(),
            protect: vec!["POST".to_owned(), "PATCH".to_owned()],
            policies_every: Span::from_ms(5_000),
            report_traffic: true,
            report_period: Span::from_ms(60_000),
            pages: "/errors/".to_owned(),
            forwarded: Forwarded::default(),
            propagate: true,
            max_connections: crate::base::limits::MAX_CONNECTIONS,
            max_held_bytes: 256 * 1024 * 1024,
            max_tunnels: 1_024,
            body_idle: Span::from_ms(60_000),
            connect_timeout: Span::from_ms(2_000),
            idle_timeout: Span::from_ms(1_500),
            max_idle: 1_024,
            health_every: Span::from_ms(5_000),
            drain: None,
            settle: Span::from_ms(10_000),
            route: Vec::new(),
        }
    }
}

impl Default for RetrySettings {
    fn default() -> Self {
        Self {
            attempts: 3,
            base: Span::from_ms(50),
            cap: Span::from_ms(1_000),
            budget_ratio: 0.1,
            budget_per_second: 1.0,
            max_retry_after: Span::from_ms(2_000),
        }
    }
}

impl Settings {
    /// The cluster that has the tenant's keys and policies.
    pub(super) fn cluster(&self) -> ClusterSettings {
        ClusterSettings {
            nodes: self.nodes.clone(),
            elsewhere: self.elsewhere.clone(),
            store_tls: self.store_tls.clone(),
            token_file: self.token_file.clone(),
        }
    }

    /// How long a shutdown waits for requests in flight.
    pub(super) fn drain(&self) -> Duration {
        let longest = || self.route.iter().map(|route| route.upstream_timeout.duration()).max().unwrap_or_default();
        self.drain.map_or_else(longest, Span::duration)
    }

    /// Parses the text of a settings file; `name` is used in messages.
    ///
    /// # Errors
    /// If the text is not TOML, or a name or a value is invalid.
    pub fn parse(name: &str, text: &str) -> Result<Self, InvalidSettings> {
        let settings = toml::from_str(text).map_err(|error| {
            let (number, why) = toml_error(text, &error);
            // The line is included, because some errors do not name the setting.
            let line = text.lines().nth(number - 1).map(str::trim).unwrap_or_default();
            InvalidSettings(format!("{name}:{number}: {why} ({line})"))
        })?;
        validation::validate(&settings).map_err(|InvalidSettings(why)| InvalidSettings(format!("{name}: {why}")))?;
        Ok(settings)
    }

    /// Returns settings with a single route, which forwards all requests to these addresses.
    #[must_use]
    pub(crate) fn catch_all(upstream: Vec<String>) -> Self {
        let route = RouteSettings { endpoint_by_path: true, ..RouteSettings::new("/{*path}", upstream) };
        Self { route: vec![route], ..Self::default() }
    }

    /// Returns the names of changed settings that require a restart.
    #[must_use]
    pub(crate) fn changes_that_need_restart(&self, new: &Self) -> Vec<&'static str> {
        let differ = [
            ("listen", self.listen != new.listen),
            ("admin_listen", self.admin_listen != new.admin_listen),
            // A list without any of the present nodes may be that of another cluster, which lacks the keys.
            ("nodes", self.nodes != new.nodes && !self.nodes.iter().any(|node| new.nodes.contains(node))),
            ("elsewhere", self.elsewhere != new.elsewhere),
            ("tls", self.tls != new.tls),
            ("tls_cert", self.tls_cert != new.tls_cert),
            ("tls_key", self.tls_key != new.tls_key),
            ("tls_client_ca", self.tls_client_ca != new.tls_client_ca),
            ("store_tls", self.store_tls != new.store_tls),
            ("token_file", self.token_file != new.token_file),
            ("move_to", self.move_to != new.move_to),
            ("move_id", self.move_id != new.move_id),
            ("tenant", self.tenant != new.tenant),
            ("protect", self.protect != new.protect),
            ("report_traffic", self.report_traffic != new.report_traffic),
            ("report_period", self.report_period != new.report_period),
            ("pages", self.pages != new.pages),
            ("max_connections", self.max_connections != new.max_connections),
            ("max_held_bytes", self.max_held_bytes != new.max_held_bytes),
            ("max_tunnels", self.max_tunnels != new.max_tunnels),
            ("connect_timeout", self.connect_timeout != new.connect_timeout),
            ("idle_timeout", self.idle_timeout != new.idle_timeout),
            ("max_idle", self.max_idle != new.max_idle),
            ("settle", self.settle != new.settle),
        ];
        differ.into_iter().filter_map(|(name, differs)| differs.then_some(name)).collect()
    }
}

impl RouteSettings {
    /// Creates a route with the defaults of a file that has only these two settings.
    #[must_use]
    pub(crate) fn new(path: &str, upstream: Vec<String>) -> Self {
        let written = json!({ "path": path, "upstream": upstream });
        serde_json::from_value(written).expect("a route needs no other settings, as a test checks")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_in_a_file_has_the_defaults() {
        let text = "[[route]]\npath = \"/a\"\nupstream = [\"http://127.0.0.1:1\"]\n";
        let settings = Settings::parse("f", text).expect("valid settings");
        let route = RouteSettings::new("/a", vec!["http://127.0.0.1:1".to_owned()]);
        assert_eq!(settings, Settings { route: vec![route], ..Settings::default() });
    }

    #[test]
    fn what_cannot_be_read_is_refused_with_its_line() {
        for (text, expected) in [
            ("listen = \"nope\"", "f:1: invalid socket address syntax (listen = \"nope\")"),
            ("\nlisten_on = \"127.0.0.1:1\"", "f:2: unknown field `listen_on`"),
            ("[[route]]\nupstream = []", "missing field `path`"),
            ("[[route]]\npath = \"/\"\nupstream = []\nstage = \"on\"", "f:4: unknown variant `on`"),
            ("policies_every = \"5\"", "has no unit"),
        ] {
            let message = Settings::parse("f", text).err().map(|wrong| wrong.to_string()).unwrap_or_default();
            assert!(message.contains(expected) && !message.contains('\n'), "{text}: {message}");
        }
    }

    /// A gateway that is killed during its shutdown leaves keys in progress until their leases expire.
    #[test]
    fn the_unit_for_systemd_waits_for_a_stop() {
        let unit = include_str!("../../../deploy/gateway/holdfast-gateway.service");
        let stop_timeout = unit.lines().find_map(|line| line.strip_prefix("TimeoutStopSec=")?.parse::<u64>().ok());
        let (drain, settle) = (upstream_timeout(), Settings::default().settle);
        assert!(
            stop_timeout.is_some_and(|seconds| seconds * 1_000 >= 2 * (drain.ms() + settle.ms())),
            "{stop_timeout:?}"
        );
    }

    #[test]
    fn what_needs_a_restart_is_named() {
        let old = Settings::default();
        let mut new = old.clone();
        new.policies_every = Span::from_ms(1);
        new.route.push(RouteSettings::new("/", Vec::new()));
        assert!(old.changes_that_need_restart(&new).is_empty());
        new.tenant = "other".to_owned();
        assert_eq!(old.changes_that_need_restart(&new), ["tenant"]);
    }
}
