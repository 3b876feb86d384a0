//! Reads the audit logs of several partitions as one, newest first, for this node's console and those of other regions.

use std::cmp::Reverse;
use std::ops::Range;

use holdfast_client::proto::v1;

use super::config::audit_entry_message;
use crate::base::ids::PartitionId;
use crate::base::limits;
use crate::base::peer_proto::v1::ReadAuditRequest;
use crate::region::Region;
use crate::region::failure::Failure;
use crate::rules::cluster_config::audit::{AuditAction, AuditEntry};

/// The entries of a log that are searched for drills.
const DRILL_SEARCH_ENTRIES: u64 = 10_000;

/// The order of all entries: log time, the number of the log, the number in it.
pub(crate) type Place = [u64; 3];

/// The newest entries of this region's own partitions, for the console of another.
pub(super) fn regional_entries(region: &Region, request: ReadAuditRequest) -> Result<Vec<v1::AuditEntry>, Failure> {
    let before = Place::try_from(request.before).unwrap_or([u64::MAX; 3]);
    newest(region, 0..region.partition_count().get().get(), request.first_log, before, false)
}

pub(crate) fn place(entry: &v1::AuditEntry) -> Place {
    [entry.at_unix_ms, entry.partition.into(), entry.sequence]
}

/// The newest entries of some logs before a place: one more than a page shows. `first_log` is the number of log 0.
pub(crate) fn newest(
    region: &Region,
    logs: Range<u16>,
    first_log: u32,
    before: Place,
    only_drills: bool,
) -> Result<Vec<v1::AuditEntry>, Failure> {
    let (most, global_log) = (limits::CONSOLE_ROWS + 1, region.partition_count().get().get());
    let mut found = Vec::new();
    // Drills are recorded where the cluster configuration is decided.
    for log in logs.filter(|log| !only_drills || [0, global_log].contains(log)).map(PartitionId) {
        let message = |entry| audit_entry_message(first_log.saturating_add(log.0.into()), entry);
        let read = |from, limit| region.audit().entries(log, from, limit).map(Option::unwrap_or_default);
        // Finds the first number that is not before the place. Log time never goes back.
        let (mut low, mut end) = (1, region.audit().next_number(log) + 1);
        while low < end {
            let middle = low.midpoint(end);
            match read(middle, 1)?.pop().is_some_and(|entry| place(&message(entry)) < before) {
                true => low = middle + 1,
                false => end = middle,
            }
        }
        let first = end.saturating_sub(if only_drills { DRILL_SEARCH_ENTRIES } else { most as u64 }).max(1);
        for from in (first..end).step_by(limits::MAX_AUDIT_PAGE) {
            let until = end.min(from + limits::MAX_AUDIT_PAGE as u64);
            let is_wanted =
                |entry: &AuditEntry| entry.sequence < until && (!only_drills || entry.action == AuditAction::Drill);
            found.extend(read(from, (until - from) as usize)?.into_iter().filter(is_wanted).map(message));
            found.sort_by_key(|entry| Reverse(place(entry)));
            found.truncate(most);
        }
    }
    Ok(found)
}
