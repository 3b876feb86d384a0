//! Holdfast, a multi-region replicated idempotency store.
//!
//! Each of these uses only those after it: [`cli`], [`node`], [`serving`], [`router`], [`region`], [`consensus`],
//! [`reports`], [`storage`], [`rules`], [`base`]. docs/ARCHITECTURE.md explains them.

pub mod base;
pub mod cli;
pub mod consensus;
pub mod node;
pub mod region;
pub mod reports;
pub mod router;
pub mod rules;
pub mod serving;
pub mod storage;

// The paths of released versions.
#[doc(hidden)]
pub use self::{
    base::{clock, files, hashing, humanize, ids, limits, peer_proto, platform, telemetry, time, tls, wan_simulator},
    consensus::{global_groups, peers, raft, state_machine},
    reports::{capacity, governance, health, reconciliation},
    rules::{cluster_config, multi_region, policy, reservation, traffic},
    serving::{api, console, gateway, issuers, server},
    storage::{backup, codec, encryption, store},
};
