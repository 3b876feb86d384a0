//! Decides how long the leader of a global group keeps a periodic operation, so that those of all regions share one log
//! entry. Each further entry costs every member a sync and four messages.

use std::time::Duration;

use crate::base::clock::BEAT;
use crate::rules::multi_region::GlobalCommand;
use crate::storage::codec::batch::LogOperation;

/// How much longer than half a round trip an operation may take to arrive.
const MARGIN: Duration = Duration::from_millis(20);

/// The time after a beat at which the farthest region's operation of this kind has arrived. `None` if that region is too
/// far away to be waited for.
///
/// A region commits an entry of its own before it renews a lease. With a slow disk or many partitions that takes longer
/// than the margin, and the renewals would get separate entries on the nodes that can least afford them. `commit_delay`,
/// which is this node's, stands in for that of the other regions.
pub(super) fn arrival(operation: &LogOperation, round_trip: Duration, commit_delay: Duration) -> Option<Duration> {
    let way = Some(round_trip / 2 + MARGIN).filter(|way| *way <= BEAT / 2)?;
    let is_renewal =
        matches!(operation, LogOperation::Global(global) if matches!(global.command, GlobalCommand::RenewLease(_)));
    Some(if is_renewal { (way + commit_delay).min(BEAT / 2) } else { way })
}
