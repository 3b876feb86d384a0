//! What operators read and change. Each file has a service that borrows the region, or a part of one.

pub(crate) mod audit;
pub(crate) mod backups;
pub(crate) mod evidence;
pub(crate) mod expansion;
mod exposure;
pub(crate) mod health;
pub(crate) mod health_facts;
pub(crate) mod homes;
mod lost_epochs;
pub(crate) mod metrics;
pub(crate) mod node;
pub(crate) mod protection;
pub(crate) mod region_registry;
pub(crate) mod status;
pub(crate) mod traffic;
pub(crate) mod usage;
pub(crate) mod verdicts;
