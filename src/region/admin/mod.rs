//! What operators read and change. Each file has a service that borrows the region, or a part of one.

pub(super) mod backups;
pub(super) mod evidence;
pub(super) mod expansion;
pub(super) mod exposure;
pub mod health;
pub mod homes;
pub(super) mod lost_epochs;
pub(super) mod metrics;
pub mod region_registry;
pub mod status;
pub(super) mod traffic;
