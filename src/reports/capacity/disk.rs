//! The disk space of one node. Every node of a region has all partitions.

use crate::base::humanize::{bytes, count};
use crate::base::limits;
use crate::reports::capacity::endpoint_load::{EndpointLoad, round_up};
use crate::reports::capacity::measurements::{self, GUIDE, PERFORMANCE};
use crate::reports::capacity::{NodeConfig, SizeItem, merged_regions};

/// The files that define the constants.
const LIMITS: &str = "src/base/limits.rs";
const OPTIONS: &str = "src/storage/store/options.rs";

/// The parts of the disk space.
pub(super) fn items(carried: &[EndpointLoad], machines: &NodeConfig) -> Vec<SizeItem> {
    let tables: f64 = carried.iter().map(EndpointLoad::table_bytes).sum();
    let blobs: f64 = carried.iter().map(EndpointLoad::blob_bytes).sum();
    let records = carried.iter().fold(0_u64, |sum, endpoint| sum.saturating_add(endpoint.records));
    let mean = round_up(tables / (records.max(1) as f64));
    let mut items = vec![SizeItem::new(
        "records",
        round_up(tables),
        format!("{} records of {mean} bytes: record, response and pointer", count(records)),
        "src/storage/codec, and the compression ratio of docs/guides/capacity.md",
    )];
    if blobs > 0.0 {
        let why =
            format!("responses over {}, which have rows of their own", bytes(limits::MAX_INLINE_ANSWER_BYTES as u64));
        items.push(SizeItem::new("large responses", round_up(blobs), why, LIMITS));
    }
    let merged = merged_regions(machines.regions) as f64;
    if merged > 0.0 {
        let why = format!("records and responses of all {merged} regions, this one included, as they are replicated");
        items.push(SizeItem::new("merged records", round_up((tables + blobs) * merged), why, GUIDE));
    }
    items.extend(compaction(tables * (1.0 + merged), blobs * (1.0 + merged), machines));
    items.extend(log(machines));
    if machines.is_replicated() {
        items.extend(snapshots((tables + blobs) * machines.regions as f64, machines));
    }
    let why = "with less free space, no new key is granted";
    items.push(SizeItem::new("kept free", limits::DEFAULT_MIN_FREE_DISK_BYTES, why, LIMITS));
    items
}

fn compaction(tables: f64, blobs: f64, machines: &NodeConfig) -> [SizeItem; 2] {
    let (amplification, most) = (measurements::SPACE_AMPLIFICATION, measurements::COMPACTION_BYTES);
    let buffers = measurements::LEVEL0_TABLES;
    let partition = round_up((tables + blobs) * amplification / machines.partitions as f64);
    [
        SizeItem::new(
            "replaced and removed",
            round_up((tables + blobs) * (amplification - 1.0))
                .saturating_add(machines.write_buffer_bytes.saturating_mul(buffers)),
            format!(
                "until it is compacted: up to {amplification} times the live data in total, and {buffers} times the \
                 write buffers"
            ),
            GUIDE,
        ),
        SizeItem::new(
            "a merge under way",
            partition.min(most),
            format!("output of one beside its input: a partition, at most {}", bytes(most)),
            OPTIONS,
        ),
    ]
}

fn log(machines: &NodeConfig) -> [SizeItem; 2] {
    let behind = if machines.is_replicated() { limits::RETAINED_LOG_BYTES } else { 0 };
    let each = limits::SNAPSHOT_LOG_BYTES + behind;
    let live = each.saturating_mul(machines.groups());
    // One more may be spare.
    let segments = limits::EXTRA_LOG_SEGMENTS + 1;
    let percent = limits::LOG_SPACE_PERCENT - 100;
    [
        SizeItem::new("log", live, format!("up to {} for each of {} groups", bytes(each), machines.groups()), LIMITS),
        SizeItem::new(
            "log that is done with",
            (live.saturating_mul(percent) / 100).saturating_add(segments * limits::LOG_SEGMENT_BYTES),
            format!(
                "until it is overwritten: {percent} % of the log, and {segments} segments of {}",
                bytes(limits::LOG_SEGMENT_BYTES)
            ),
            LIMITS,
        ),
    ]
}

fn snapshots(state: f64, machines: &NodeConfig) -> [SizeItem; 2] {
    let partition = state / machines.partitions as f64;
    // After the loss of a node, the others lead its partitions and send snapshots to its replacement.
    let led_partitions = machines.partitions.div_ceil(machines.nodes.saturating_sub(1).max(1));
    let led = led_partitions as f64 * partition;
    let idle_s = limits::EXPORT_IDLE_MS as f64 / 1_000.0;
    let lingering = partition.max(measurements::SNAPSHOT_BYTES_PER_S * idle_s);
    let installs = limits::MAX_INSTALLS as u64;
    let kept_log = limits::MAX_LOG_BYTES_WHILE_SENDING.max(round_up(partition) / limits::CATCH_UP_LOG_DIVISOR);
    let held_back = kept_log.saturating_sub(limits::SNAPSHOT_LOG_BYTES + limits::RETAINED_LOG_BYTES);
    [
        SizeItem::new(
            "snapshots sent",
            round_up(led.min(lingering)).saturating_add(held_back.saturating_mul(installs)),
            format!(
                "to replace a lost node: {led_partitions} partitions, at most what is sent in the {idle_s} s that a \
                 snapshot is kept; and the log kept for it"
            ),
            PERFORMANCE,
        ),
        SizeItem::new(
            "snapshots received",
            round_up(partition * installs as f64),
            format!("{installs} partitions at a time, beside the data that they replace"),
            LIMITS,
        ),
    ]
}
