//! How fast the disk of one node has to be. These figures follow from the design, and are not measured.

use crate::base::limits;
use crate::reports::capacity::endpoint_load::{ROWS_PER_RECORD, round_up};
use crate::reports::capacity::workload::Workload;
use crate::reports::capacity::{Throughput, merged_regions};

/// The latency of a sync that a plan assumes, in milliseconds: that of a network volume on SSDs.
const SYNC_MS: u64 = 1;
/// Reserve and Complete need one sync each, and each of the two may have to wait for one that is running.
const SYNCS_PER_KEY: u64 = 4;

/// What the disk of one node has to deliver at the peak. The fields are the names in the JSON output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct DiskSpeed {
    /// The latency of a sync that the other figures assume.
    pub sync_ms: u64,
    /// The longest that a new key then waits for the syncs of its region.
    pub new_key_wait_ms: u64,
    /// The log has one sync at a time, so their number is bounded by their latency and not by the load.
    pub syncs_per_s: u64,
    /// Replays, if one node gets all of them and has none in its cache.
    pub replays_per_s: u64,
    /// The syncs, and a read for each row of a replayed key.
    pub requests_per_s: u64,
    /// The log of the regional groups, and of the global groups, which have the keys of all regions.
    pub log_bytes_per_s: u64,
    /// The setting of that name, as it is on a small machine.
    pub background_threads: u64,
    /// The log, compaction and a backup together. Syncs wait if these reach the limit of a volume.
    pub bytes_per_s: u64,
}

impl DiskSpeed {
    pub(super) fn of(workload: &Workload, throughput: &Throughput) -> Self {
        let replays = workload.endpoints.iter().map(|endpoint| endpoint.peak_per_s() * endpoint.replays_per_key);
        let replays_per_s = round_up(replays.sum());
        let syncs_per_s = 1_000 / SYNC_MS;
        let log_bytes_per_s = throughput.log_bytes_per_s.saturating_mul(1 + merged_regions(workload.regions));
        let background_threads = *limits::BACKGROUND_THREADS.start();
        let background = background_threads * limits::BASE_TABLE_BYTES_PER_S + limits::DEFAULT_BACKUP_SPEED;
        Self {
            sync_ms: SYNC_MS,
            new_key_wait_ms: SYNC_MS * SYNCS_PER_KEY,
            syncs_per_s,
            replays_per_s,
            requests_per_s: round_up(replays_per_s as f64 * ROWS_PER_RECORD).saturating_add(syncs_per_s),
            log_bytes_per_s,
            background_threads,
            bytes_per_s: log_bytes_per_s.saturating_add(background),
        }
    }
}
