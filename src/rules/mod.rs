//! The decisions on keys, regions and configuration. All are pure functions: the folders above execute them.

pub mod caller;
pub mod cluster_config;
pub mod ending;
pub mod multi_region;
pub mod policy;
pub mod reservation;
pub mod traffic;
