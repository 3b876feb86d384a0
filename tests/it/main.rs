//! Black-box tests of the real binary: its guarantees hold while the machine fails.
//!
//! They use `holdfast_chaos`: nodes as processes (`harness`), clients of both APIs (`client`), recorded histories and
//! their checker (`history`, `checker`), workloads (`workload`, `workload_run`), and clusters of several nodes under
//! faults (`cluster`, `netns`, `node_nemesis`).
//!
//! Suggested reading order:
//!
//! * One key at a time: `key_lifecycle`, `keys`, `leases`. Many keys: `queries`.
//! * Crashes, power cuts, disk faults and corruption: `crash`, `power`, `faults`, `corruption`. Recovery from what is
//!   left: `restore`.
//! * Input and load: `api…` (also hostile input), `overload`, `policies` with tenants, `quotas`.
//! * Operation: `metrics` with logs, `health_port` and `cluster_probes`, `data_owner`, `deploy`, `drill`, `soak`.
//! * TLS: `tls` for one node and `cluster_tls` for three, with `certificates`.
//! * The gateway: `gateway`, `gateway_crash`, `gateway_figures`, and with programs of other projects `foreign` and
//!   `foreign_clients`. A `gateway_fixture` has a store, a `gateway_process` and an
//!   `upstream` that misbehaves.
//! * A region of three nodes: `cluster_…`. Several regions: `regions`, `region_loss`, `growth`, `chaos`,
//!   `traffic`.
//! * Whatever waits for leases, elections or round trips: `sim`, with whole clusters in one process on simulated time.
//!
//! Tests of pure code are in `tests/core` and beside the code. This target belongs to the package `holdfast-chaos`, so
//! that the unit tests of `holdfast` need not wait until that is compiled.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "a test that expects one outcome treats every other one as a failure"
)]

mod access;
mod acknowledged_keys;
mod api;
mod api_garbage;
mod api_grpc;
mod api_hostile;
mod backup;
mod backup_faults;
mod certificates;
mod chaos;
mod checks_soak;
mod cluster_faults;
mod cluster_life;
mod cluster_probes;
mod cluster_refused;
mod cluster_soak;
mod cluster_tls;
mod cluster_upgrade;
mod corruption;
mod crash;
mod damage;
mod data_owner;
mod deploy;
mod documented_commands;
mod drill;
mod erasure_backups;
mod faults;
mod foreign;
mod foreign_clients;
mod full_store;
mod gateway;
mod gateway_crash;
mod gateway_figures;
mod gateway_fixture;
mod gateway_process;
mod grant_gap;
mod growth;
mod health_port;
mod held_keys;
mod json_session;
mod key_calls;
mod key_lifecycle;
mod keys;
mod leases;
mod limits_soak;
mod markers;
mod metrics;
mod network_cuts;
mod overload;
mod peek;
mod personal_data;
mod policies;
mod power;
mod queries;
mod quotas;
mod region_loss;
mod regions;
mod released_clusters;
mod request_tap;
mod restore;
mod root_key_command;
mod scopes;
mod session;
mod sim;
mod soak;
mod tenant_move;
mod tenants;
mod tls;
mod traffic;
mod upstream;
mod wan_soak;

use holdfast_chaos::{
    call_error, checker, client, clock, cluster, harness, history, http, invocation, machine_faults, members, netns,
    node_nemesis, payload, rng, workload, workload_run,
};

/// The root of the repository.
const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// The path of the binary under test.
fn binary() -> &'static str {
    static BINARY: std::sync::LazyLock<String> = std::sync::LazyLock::new(|| {
        let binary = harness::binary().expect("the command that builds these tests builds `holdfast` too");
        binary.display().to_string()
    });
    &BINARY
}
