//! Includes the invariants of the global group from `tests/core/multi_region`.

#[path = "../../../core/multi_region/history.rs"]
pub(crate) mod history;
#[path = "../../../core/multi_region/invariants.rs"]
pub(crate) mod invariants;
#[path = "../../../core/multi_region/merging.rs"]
pub(crate) mod merging;
#[path = "../../../core/multi_region/round_trip.rs"]
pub(crate) mod round_trip;
#[path = "../../../core/multi_region/system/mod.rs"]
pub(crate) mod system;
#[path = "../../../core/multi_region/world.rs"]
pub(crate) mod world;
