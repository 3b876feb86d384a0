//! The rules: the order of folders and modules, pure modules, users of each dependency, marks of unfinished work.

/// The folders of `src/`, each with the layers of its modules. A module may import from later folders, and from later
/// layers of its own. A module with the name of its folder stands for all files there that have no other.
pub(crate) const FOLDERS: &[(&str, &[&[&str]])] = &[
    ("cli", &[&["cli"], &["settings"]]),
    ("node", &[&["node"]]),
    ("serving", &[&["console", "checks"], &["api", "gateway"], &["issuers"], &["server"]]),
    ("router", &[&["router"]]),
    ("region", &[&["region"]]),
    ("consensus", &[&["global_groups"], &["raft"], &["state_machine"], &["peers"]]),
    ("reports", &[&["reconciliation", "health"], &["capacity", "governance"]]),
    ("storage", &[&["store", "backup", "encryption"], &["codec"]]),
    ("rules", &[&["multi_region"], &["cluster_config"], &["policy", "traffic"], &["caller", "ending", "reservation"]]),
    (
        BASE,
        &[
            &["clock", "files", "hashing", "platform", "telemetry", "tls", "wan_simulator", "peer_proto"],
            &["ids", "time", "limits", "humanize"],
        ],
    ),
];

/// The folder in which the modules of one layer may import each other.
pub(crate) const BASE: &str = "base";

/// Modules whose files import each other in one direction, so that a reader can begin with any of them.
pub(crate) const ACYCLIC: &[&str] = &["region"];

/// Folders and modules without I/O, clocks, randomness and shared state. They import only each other.
pub(crate) const PURE: &[&str] =
    &["rules", "codec", "capacity", "encryption", "governance", "reconciliation", "ids", "time", "limits", "humanize"];
/// Pure files outside `src/`, as prefixes of their paths.
pub(crate) const PURE_ELSEWHERE: &[&str] = &["sdk/rust/src/keys", "sdk/rust/src/fingerprint", "sdk/rust/src/http"];
/// Words that pure modules may not use.
pub(crate) const IMPURE_WORDS: &[&str] =
    &["async", "await", "unsafe", "HashMap", "HashSet", "Instant", "SystemTime", "thread_rng"];
pub(crate) const IMPURE_PATHS: &[&str] = &[
    "std::time",
    "std::fs",
    "std::io",
    "std::net",
    "std::env",
    "std::thread",
    "std::process",
    "std::sync::Mutex",
    "std::sync::RwLock",
    "std::sync::atomic",
    "tokio",
    "rand",
    "tracing",
    "rustix",
    "futures_util",
];

/// The modules that may use a dependency, or an item of one.
pub(crate) const FOREIGN: &[(&str, &[&str])] = &[
    ("rocksdb", &["store"]),
    ("object_store", &["backup"]),
    ("tar", &["backup"]),
    ("openraft", &["raft"]),
    ("quorum_set", &["raft"]),
    ("axum", &["api", "console", "gateway"]),
    ("maud", &["console"]),
    ("pulldown_cmark", &["console", "governance"]),
    ("hyper", &["api", "gateway", "issuers", "server", "cli"]),
    ("hyper_util", &["api", "gateway", "issuers", "server", "cli"]),
    ("reqwest", &["checks"]),
    ("jsonwebtoken", &["issuers"]),
    (
        "tonic",
        &[
            "api",
            "console",
            "gateway",
            "cli",
            "global_groups",
            "platform",
            "raft",
            "router",
            "peers",
            "peer_proto",
            "telemetry",
        ],
    ),
    ("opentelemetry", &["telemetry"]),
    ("opentelemetry_otlp", &["telemetry"]),
    ("opentelemetry_sdk", &["telemetry"]),
    ("tonic::transport::Server", &["api"]),
    ("tonic::service::Routes", &["api"]),
    ("tonic_health", &["api", "cli"]),
    ("tonic_reflection", &["api"]),
    ("utoipa", &["api"]),
    ("prost", &["codec", "api", "cli", "ending"]),
    ("clap", &["cli", "settings"]),
    // `settings` has it in its tests.
    ("anyhow", &["cli", "settings"]),
    ("rustix::time::clock_gettime", &["clock"]),
    ("holdfast_client::proto", &["api", "checks", "console", "gateway", "cli", "router", "peers"]),
];

/// Marks of unfinished work.
pub(crate) const MARKS: &[&str] = &[
    concat!("todo", "!"),
    concat!("unimplemented", "!"),
    concat!("#[ig", "nore"),
    concat!("FIX", "ME"),
    concat!("XX", "X"),
    concat!("TO", "DO"),
];

/// Paths that exist on one machine only.
pub(crate) const MACHINE_PATHS: &[&str] =
    &[concat!("/ho", "me/"), concat!("/ro", "ot/"), concat!("/Us", "ers/"), concat!("/wo", "rk/"), concat!("C:", "\\")];

/// Maximum number of lines in a file.
pub(crate) const MAX_LINES: usize = 600;
