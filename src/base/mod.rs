//! What all other folders share. Pure modules may use only [`ids`], [`time`], [`limits`] and [`humanize`].

pub mod clock;
pub(crate) mod files;
#[cfg(test)]
pub(crate) mod golden_files;
pub(crate) mod hashing;
pub mod humanize;
pub mod ids;
pub mod limits;
pub mod peer_proto;
pub mod platform;
pub mod telemetry;
pub mod time;
pub mod tls;
pub mod wan_simulator;
