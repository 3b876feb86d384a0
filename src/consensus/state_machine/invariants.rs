//! Reports a broken invariant, in every build. The caller then fails the command if the invariant concerns one key, so
//! that no input of a client stops a partition. If it concerns the log or a stream, the caller stops the group.

use crate::base::ids::GroupId;
use crate::base::telemetry::metrics::{self, Hazard};
use crate::rules::reservation::invariants::Invariant;
use crate::storage::store::StoreError;

/// Logs a broken invariant and raises its alert. Returns the error that states it.
#[cold]
pub(crate) fn report_broken(group: GroupId, invariant: Invariant) -> StoreError {
    metrics::count_hazard(Hazard::BrokenInvariant);
    tracing::error!(%group, invariant, "an invariant is broken");
    StoreError::Broken(invariant)
}

/// Checks an invariant of a group.
///
/// # Errors
/// If it does not hold. It has been reported then.
pub(crate) fn require_invariant(group: GroupId, holds: bool, invariant: Invariant) -> Result<(), StoreError> {
    if holds { Ok(()) } else { Err(report_broken(group, invariant)) }
}

#[cfg(test)]
mod tests;
