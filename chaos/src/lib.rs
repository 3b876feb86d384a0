//! Runs Holdfast as real processes under faults, and checks the responses that its callers get.
//!
//! Reading order:
//!
//! * Processes: [`harness`] runs one node, [`netns`] and [`cluster`] run several with a network each, [`node_nemesis`]
//!   injects faults into them.
//! * Checks: [`workload`] makes calls with a [`client`] for both APIs, [`history`] records them, [`checker`] checks
//!   them. [`workload_run`] combines these parts.
//! * `make chaos`: [`region_fault`] and [`region_nemesis`] inject faults into whole regions; [`payments`] has services,
//!   their callers and their effects, and answers the store at a [`check_server`]; [`run`] and [`report`] combine these
//!   parts.
#![allow(missing_docs, reason = "most names explain themselves, the others have a comment")]
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "a test that expects one outcome treats every other one as a failure"
)]

pub mod call_error;
pub mod check_server;
pub mod checker;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod disk_corruption;
mod first_loss;
pub mod harness;
pub mod history;
mod home_moves;
pub mod http;
pub mod invocation;
pub mod json;
pub mod machine_faults;
pub mod members;
pub mod netns;
pub mod node_nemesis;
pub mod payload;
pub mod payments;
pub mod region_fault;
pub mod region_nemesis;
pub mod report;
pub mod rng;
pub mod run;
pub mod workload;
pub mod workload_run;
