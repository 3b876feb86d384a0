//! `holdfast bench`: puts load on a running node and checks every answer.
//!
//! One cycle is what a service does: it reserves a new key, completes it, and for a fraction of the keys reserves
//! again, which must replay the response byte for byte. Closed loop: each client starts its next cycle when the last
//! one has ended. Open loop (`--rate`): cycles start on a fixed schedule, and latency counts from the scheduled start,
//! so that a stall of the node affects all cycles that it delayed, not only those in progress (coordinated omission).
//!
//! It uses the same client library as services, over sessions or with one request for each call.
//!
//! Deliberately absent: retries. Failures are counted by code, and the next cycle has another key.

mod cycle;
mod dataset;
mod fsync_baseline;
mod load_generator;
mod report;
mod schedule;
mod stats;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::anyhow;
use holdfast_client::client::Transport;

use crate::base::ids::TenantId;
use crate::base::limits;
use crate::cli::client::{Address, CommonArgs, Credentials};
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output;
use crate::cli::parse;

/// Default number of clients for each connection: enough to fill its frames, few enough for its flow control.
const CLIENTS_PER_CONNECTION: usize = 64;
/// Default number of clients for each session: with more clients, more calls are sent together.
const CLIENTS_PER_SESSION: usize = 256;
/// Maximum default number of connections.
const DEFAULT_MAX_CONNECTIONS: usize = 8;
/// Maximum number of clients. With more, the benchmark would measure the clients' machine.
const MAX_CONCURRENCY: u64 = 16_384;
/// Maximum number of connections.
const MAX_CONNECTIONS: u64 = 256;
/// Maximum number of sends of one call.
const MAX_ATTEMPTS: i64 = 16;
/// Maximum number of threads.
const MAX_THREADS: u64 = 64;

/// Flags of `holdfast bench`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  holdfast bench --concurrency 256 --duration 30s
  holdfast bench --concurrency 256 --session
  holdfast bench --session --target 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400
  holdfast bench --concurrency 1 --floor-dir ./holdfast-data
  holdfast bench --rate 5000 --concurrency 512 --output json | jq .operations.reserve.p99_us

Latencies are in microseconds. `cycle` lasts from the Reserve call to the response of Complete. With --rate, latency \
counts from the scheduled start, --concurrency limits the cycles in flight, and cycles that could not start in time \
are counted as not started.

Exits with 1 if any response was wrong: a changed byte in a replay, a second grant, an unexpected outcome. Exits with \
3 if no cycle was completed, or no response arrived for 30 s. Failed calls, for example under overload, are counted by \
their code and are not wrong responses.")]
pub(crate) struct Bench {
    #[command(flatten)]
    asking: CommonArgs,

    /// Nodes of a region, instead of --address. The client finds the leader of each partition
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    target: Vec<Address>,

    /// Send calls over sessions: many calls on one stream. Without it, each call is a separate request
    #[arg(long)]
    session: bool,

    /// Number of concurrent clients; with --rate, the maximum number of cycles in flight
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=MAX_CONCURRENCY))]
    concurrency: u64,

    /// Duration of the measurement, after the warm-up
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse::duration)]
    duration: Duration,

    /// Measure this number of cycles instead of a duration
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["duration", "rate"], value_parser = clap::value_parser!(u64).range(1..))]
    cycles: Option<u64>,

    /// Duration of the load before the measurement. Its responses are checked, but not measured
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse::duration)]
    warmup: Duration,

    /// Open loop: start this number of cycles per second, such as 5000. Without it, each client starts a cycle when its
    /// last one has ended
    #[arg(long, value_name = "PER_SECOND", value_parser = parse::rate)]
    rate: Option<f64>,

    /// Size of each response body, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 512)]
    #[arg(value_parser = clap::value_parser!(u64).range(0..=limits::MAX_ENVELOPE_BODY_BYTES as u64))]
    body_bytes: u64,

    /// Share of the completed keys that are reserved again and have to be replayed, from 0 to 1
    #[arg(long, value_name = "SHARE", default_value_t = 0.2, value_parser = parse::share)]
    replay_share: f64,

    /// HTTP/2 connections to each node [default: one per 64 clients, or per 256 with --session; 1 to 8]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=MAX_CONNECTIONS))]
    connections: Option<u64>,

    /// Sends of one call, as services make up to 4. With 1, every failure is counted, also a node's restart
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=MAX_ATTEMPTS))]
    attempts: u32,

    /// Number of client threads [default: half of the cores, at most one per connection]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=MAX_THREADS))]
    threads: Option<u64>,

    /// Tenant of the keys
    #[arg(long, value_name = "TENANT", allow_hyphen_values = true, default_value = "bench", value_parser = TenantId::parse)]
    tenant: TenantId,

    /// Give each key a scope, as a gateway with `scope_header` does
    #[arg(long)]
    scoped: bool,

    /// Also measure how long it takes to append 4 KiB and fdatasync in this directory, before and after the load.
    /// Choose a directory on the disk of the node's data directory
    #[arg(long, value_name = "DIR")]
    floor_dir: Option<PathBuf>,
}

/// The validated settings of a run.
#[derive(Clone, Debug)]
struct BenchPlan {
    /// Maximum number of sends of one call.
    attempts: u32,
    /// The addresses of the nodes.
    targets: Vec<Address>,
    /// TLS and the access token.
    credentials: Credentials,
    /// How calls are sent.
    transport: Transport,
    /// When cycles start.
    pacing: Pacing,
    /// Duration of the load before measuring starts.
    warmup: Duration,
    /// Maximum number of cycles in progress, over all threads.
    concurrency: usize,
    /// Number of connections, over all threads.
    connections: usize,
    /// Number of threads.
    threads: usize,
    /// Size of a response body in bytes.
    body_bytes: usize,
    /// The fraction of keys that are replayed.
    replay_share: f64,
    /// The tenant of the keys.
    tenant: TenantId,
    /// Whether each key has a scope.
    is_scoped: bool,
    /// Makes the keys and the bytes of this run unique.
    seed: u64,
}

/// When cycles start, and when the run ends.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Pacing {
    /// Each client starts the next cycle when the last one has ended, until the time is over.
    ClosedFor(Duration),
    /// The same, until this many cycles have started.
    ClosedCount(u64),
    /// On a schedule, until the time is over.
    Open {
        /// Starts per second, over all threads.
        per_second: f64,
        /// The duration.
        duration: Duration,
    },
}

impl Bench {
    fn plan(&self, seed: u64) -> Result<BenchPlan, CommandError> {
        let concurrency = as_count(self.concurrency);
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let transport = if self.session { Transport::Session } else { Transport::Unary };
        let connections = self.connections.map_or_else(|| default_connections(concurrency, transport), as_count);
        let connections = connections.min(concurrency);
        let threads = self.threads.map_or(cores / 2, as_count).clamp(1, connections);
        let per_connection = concurrency.div_ceil(connections);
        let most = usize::try_from(limits::MAX_STREAMS_PER_CONNECTION).unwrap_or(usize::MAX);
        if per_connection > most {
            return Err(CommandError::usage(anyhow!(
                "--concurrency {concurrency} over --connections {connections} is {per_connection} concurrent requests \
                 per connection, and a node accepts {most}: use at least {} connections",
                concurrency.div_ceil(most)
            )));
        }
        let pacing = match (self.rate, self.cycles) {
            (Some(per_second), _) => Pacing::Open { per_second, duration: self.duration },
            (None, Some(cycles)) => Pacing::ClosedCount(cycles),
            (None, None) => Pacing::ClosedFor(self.duration),
        };
        let targets = match self.target.as_slice() {
            [] => self.asking.address.all().to_vec(),
            named => named.to_vec(),
        };
        if let Some(socket) = targets.iter().find(|target| target.socket_path().is_some()) {
            return Err(CommandError::usage(anyhow!(
                "{socket} is for operators: set --address to the port of clients"
            )));
        }
        Ok(BenchPlan {
            attempts: self.attempts,
            targets,
            credentials: self.asking.credentials.load()?,
            transport,
            pacing,
            warmup: self.warmup,
            concurrency,
            connections,
            threads,
            body_bytes: as_count(self.body_bytes),
            replay_share: self.replay_share,
            tenant: self.tenant.clone(),
            is_scoped: self.scoped,
            seed,
        })
    }
}

impl BenchPlan {
    /// The addresses of the nodes, separated by commas.
    fn targets(&self) -> String {
        self.targets.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }
}

fn default_connections(concurrency: usize, transport: Transport) -> usize {
    let share = match transport {
        Transport::Unary => CLIENTS_PER_CONNECTION,
        Transport::Session => CLIENTS_PER_SESSION,
    };
    (concurrency / share).clamp(1, DEFAULT_MAX_CONNECTIONS).max(concurrency.div_ceil(1_024))
}

fn as_count(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// Runs the load and prints the report.
pub(crate) fn run(bench: Bench) -> Result<Exit, CommandError> {
    let plan = bench.plan(random_seed())?;
    if cfg!(debug_assertions) {
        output::emit_stderr("bench: this binary is a development build: use `make bench` for meaningful figures");
    }
    let floor = |dir: &PathBuf| fsync_baseline::measure(dir).map_err(CommandError::usage);
    let before = bench.floor_dir.as_ref().map(floor).transpose()?;
    let measured = load_generator::run(&plan)?;
    let after = bench.floor_dir.as_ref().map(floor).transpose()?;
    let floor = bench.floor_dir.as_deref().zip(before).zip(after);
    let floor =
        floor.map(|((dir, before), after)| fsync_baseline::FsyncBaseline { dir: dir.to_owned(), before, after });
    let report = report::BenchReport { plan: &plan, measured: &measured, fsync_baseline: floor };
    bench.asking.output.print(&report.text(), &report.document())?;
    Ok(report.exit())
}

#[expect(clippy::disallowed_methods, reason = "a run's keys must differ from those of every earlier run")]
fn random_seed() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().0
}
