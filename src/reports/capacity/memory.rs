//! The memory of one node.

use crate::base::humanize::{bytes, count};
use crate::base::limits;
use crate::reports::capacity::endpoint_load::{EndpointLoad, round_up};
use crate::reports::capacity::measurements::{self, GUIDE};
use crate::reports::capacity::workload::Workload;
use crate::reports::capacity::{NodeConfig, SizeItem, merged_regions};

/// The files that define the constants.
const LIMITS: &str = "src/base/limits.rs";
const SETTINGS: &str = "docs/reference/configuration.md";
const MIB: u64 = 1024 * 1024;

/// The recommended block cache in bytes: the default for data, plus the filters and indexes of all records, up to the
/// maximum of the setting.
pub(super) fn block_cache(carried: &[EndpointLoad], regions: u64) -> u64 {
    let finding = index_memory(carried, regions).div_ceil(STEP).saturating_mul(STEP);
    limits::DEFAULT_BLOCK_CACHE_BYTES.saturating_add(finding).min(*limits::BLOCK_CACHE_BYTES.end())
}

/// Recommended sizes are multiples of this.
const STEP: u64 = 64 * MIB;

/// Bytes of the filters and indexes of all tables.
pub(super) fn index_memory(carried: &[EndpointLoad], regions: u64) -> u64 {
    let own: f64 = carried.iter().map(|endpoint| endpoint.records as f64 * endpoint.stored.index_memory).sum();
    round_up(own * (1 + merged_regions(regions)) as f64)
}

/// The recommended write buffers for a number of groups, in bytes.
pub(super) fn write_buffers(groups: u64) -> u64 {
    limits::DEFAULT_WRITE_BUFFER_BYTES.max(groups.saturating_mul(measurements::MIN_BUFFER_BYTES))
}

/// Keys that are in progress at the same time in the whole region.
pub(super) fn in_progress(carried: &[EndpointLoad]) -> u64 {
    carried.iter().fold(0, |sum, endpoint| sum.saturating_add(endpoint.in_progress))
}

/// The parts of the memory.
pub(super) fn items(carried: &[EndpointLoad], workload: &Workload, machines: &NodeConfig) -> Vec<SizeItem> {
    let groups = machines.groups();
    let each = measurements::IDLE_PARTITION_BYTES;
    let tail = limits::LOG_TAIL_BYTES as u64;
    let retained = if machines.is_replicated() { limits::RETAINED_LOG_BYTES } else { 0 };
    let entries = limits::SNAPSHOT_LOG_ENTRIES + retained / limits::MIN_LOG_ENTRY_BYTES as u64;
    // If one node fails, the others lead its partitions too.
    let leading = machines.nodes.saturating_sub(1).max(1);
    let in_progress = in_progress(carried).min(limits::MAX_KEYS_IN_PROGRESS as u64).div_ceil(leading);
    let item = SizeItem::new;
    vec![
        item("process", measurements::IDLE_NODE_BYTES, "an idle node".to_owned(), GUIDE),
        item("partitions", each * groups, format!("{groups} idle groups, {} each", bytes(each)), GUIDE),
        item("blocks", machines.block_cache_bytes, "block_cache_bytes".to_owned(), SETTINGS),
        item("write buffers", machines.write_buffer_bytes, "write_buffer_bytes".to_owned(), SETTINGS),
        item("log tails", tail * groups, format!("the newest {} of each group's log", bytes(tail)), LIMITS),
        item(
            "log index",
            entries * limits::LOG_INDEX_ENTRY_BYTES * groups,
            format!("up to {} entries of each group", count(entries)),
            LIMITS,
        ),
        item("outcomes", limits::OUTCOME_FEED_BYTES as u64, "for callers that watch keys".to_owned(), LIMITS),
        item(
            "held keys",
            in_progress.saturating_mul(limits::KEY_IN_PROGRESS_BYTES),
            format!("{} leases that one node tracks, {} bytes each", count(in_progress), limits::KEY_IN_PROGRESS_BYTES),
            LIMITS,
        ),
        item(
            "connections",
            workload.connections.saturating_mul(limits::CONNECTION_BYTES),
            format!("{} of {}", count(workload.connections), bytes(limits::CONNECTION_BYTES)),
            LIMITS,
        ),
        item(
            "work",
            measurements::IN_FLIGHT_BYTES,
            "operations in flight, and the allocator's reserve".to_owned(),
            GUIDE,
        ),
    ]
}
