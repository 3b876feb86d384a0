//! Groups on several nodes of one process. Each node has its own runtime, data directory and listener, so a test can
//! kill and restart it.

mod assertions;
mod catch_up;
pub(super) mod cluster;
mod failover;
mod faulty_service;
mod membership;
mod restart;
mod suite;
