//! Capacity planning: computes disk, memory, speed and partitions from keys per day. Pure functions: the caller gets
//! the workload from a file or from a node's metrics.
//!
//! The size of a key is not estimated: the decisions of `reservation` and the codec produce one. Measured constants are
//! in a module of their own, each with the page that documents it.
//!
//! Deliberately absent: prices, and machine types.

mod disk;
#[cfg(test)]
mod disk_estimate_tests;
pub(crate) mod disk_speed;
pub(crate) mod endpoint_load;
pub(crate) mod findings;
pub mod key_footprint;
pub(crate) mod measurements;
mod memory;
pub(crate) mod partitions;
#[cfg(test)]
mod tests;
pub(crate) mod workload;
pub mod workload_file;

use crate::base::limits;
use disk_speed::DiskSpeed;
use endpoint_load::{EndpointLoad, round_up};
use findings::PlanFinding;
use measurements::MeasuredThroughput;
use partitions::Partitions;
use workload::Workload;

/// A part of the disk space or of the memory.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct SizeItem {
    /// The name. Programs read it from the JSON output, so it stays.
    pub name: &'static str,
    /// The size in bytes.
    pub bytes: u64,
    /// How the size is computed.
    pub why: String,
    /// The file or page that documents it.
    pub source: &'static str,
}

/// The parts of the disk space or of the memory, and their sum.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct SizeBreakdown {
    /// The parts.
    pub items: Vec<SizeItem>,
    /// The sum in bytes.
    pub bytes: u64,
    /// The sum with headroom, in bytes: the size to provide.
    pub with_headroom_bytes: u64,
}

/// Properties that all nodes of the region share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeConfig {
    /// The number of nodes.
    pub nodes: u64,
    /// The number of regions that grant keys.
    pub regions: u64,
    /// The number of partitions. Each node has all of them.
    pub partitions: u64,
    /// The setting of that name.
    pub block_cache_bytes: u64,
    /// The setting of that name.
    pub write_buffer_bytes: u64,
}

/// The load of the region at the peak, and the closest measurement.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Throughput {
    /// New keys per second on average over the day.
    pub mean_keys_per_s: f64,
    /// New keys per second at the peak.
    pub peak_keys_per_s: f64,
    /// Calls per second at the peak.
    pub peak_operations_per_s: f64,
    /// The closest measurement, reduced to the speed of a full store.
    pub measured: MeasuredThroughput,
    /// The peak as a fraction of the measured speed.
    pub share: f64,
    /// Bytes per second that every node writes to its log, and a leader sends to each other node.
    pub log_bytes_per_s: u64,
}

/// The capacity that a workload needs.
#[derive(Clone, Debug, PartialEq)]
pub struct CapacityPlan {
    /// The load of each endpoint.
    pub endpoints: Vec<EndpointLoad>,
    /// Live bytes of the records of one region.
    pub state_bytes: f64,
    /// The most live bytes of one region's records for which the partitions are large enough. Every node stores all
    /// of them, so more nodes add no room.
    pub max_state_bytes: u64,
    /// The load at the peak.
    pub throughput: Throughput,
    /// The partitions.
    pub partitions: Partitions,
    /// The nodes.
    pub node_config: NodeConfig,
    /// The disk space of one node.
    pub disk: SizeBreakdown,
    /// The speed of that disk.
    pub disk_speed: DiskSpeed,
    /// The memory of one node.
    pub memory: SizeBreakdown,
    /// Errors and warnings.
    pub findings: Vec<PlanFinding>,
}

impl CapacityPlan {
    /// Computes the plan for a workload.
    #[must_use]
    pub fn of(workload: &Workload) -> Self {
        let endpoints: Vec<EndpointLoad> = workload.endpoints.iter().map(EndpointLoad::of).collect();
        let partitions = Partitions::choose(&endpoints, workload);
        let (regions, groups) = (workload.regions, partitions.count * groups_per_partition(workload.regions));
        let machines = NodeConfig {
            nodes: workload.nodes,
            regions,
            partitions: partitions.count,
            block_cache_bytes: workload.block_cache_bytes.unwrap_or_else(|| memory::block_cache(&endpoints, regions)),
            write_buffer_bytes: workload.write_buffer_bytes.unwrap_or_else(|| memory::write_buffers(groups)),
        };
        let sum = |items| SizeBreakdown::of(items, workload.headroom);
        let throughput = Throughput::of(&endpoints, workload);
        let mut plan = Self {
            state_bytes: endpoints.iter().map(|endpoint| endpoint.table_bytes() + endpoint.blob_bytes()).sum(),
            max_state_bytes: partitions.count * measurements::MAX_PARTITION_BYTES / regions,
            throughput,
            disk_speed: DiskSpeed::of(workload, &throughput),
            disk: sum(disk::items(&endpoints, &machines)),
            memory: sum(memory::items(&endpoints, workload, &machines)),
            endpoints,
            partitions,
            node_config: machines,
            findings: Vec::new(),
        };
        plan.findings = findings::of(workload, &plan);
        plan
    }

    /// Bytes per second that all regions together send to each other at the peak, before compression.
    #[must_use]
    pub(crate) fn wan_bytes_per_s(&self) -> u64 {
        let NodeConfig { nodes, regions, .. } = self.node_config;
        let copies = (nodes * regions.saturating_sub(1)) as f64 * measurements::WAN_COPIES_PER_NODE;
        round_up(self.throughput.log_bytes_per_s as f64 * regions as f64 * copies)
    }

    /// How many seconds a node or region may be away at the peak, and still catch up from the log, if the disk has the
    /// planned size. `None` for a single node.
    #[must_use]
    pub(crate) fn max_absence_s(&self) -> Option<u64> {
        let nodes = &self.node_config;
        // With several regions, a global group has the most state and log: those of all regions.
        let share = nodes.regions as f64 / nodes.partitions as f64;
        let free = self
            .disk
            .with_headroom_bytes
            .saturating_sub(self.disk.bytes)
            .saturating_sub(limits::SPARE_LOG_FREE_DISK_BYTES);
        let kept = limits::catch_up_log_bytes(round_up(self.state_bytes * share), free / nodes.groups());
        let until_full_s = kept as f64 / (self.throughput.log_bytes_per_s as f64 * share);
        let until_scrubbed_s = limits::SCRUB_INTERVAL_MS.end() / 1_000 / u64::from(limits::SCRUB_PATIENCE_DIVISOR);
        nodes.is_replicated().then_some(until_scrubbed_s.min(until_full_s as u64))
    }
}

impl NodeConfig {
    /// The Raft groups of a node, each with its own state and log.
    const fn groups(&self) -> u64 {
        self.partitions * groups_per_partition(self.regions)
    }

    /// Whether a node has others that it keeps log and snapshots for.
    const fn is_replicated(&self) -> bool {
        self.nodes > 1 || self.regions > 1
    }
}

/// With several regions, each partition has a global group beside its regional one.
const fn groups_per_partition(regions: u64) -> u64 {
    if regions > 1 { 2 } else { 1 }
}

/// How many regions' records the global groups of a node have, besides the own region's in its regional groups.
const fn merged_regions(regions: u64) -> u64 {
    if regions > 1 { regions } else { 0 }
}

impl SizeItem {
    fn new(name: &'static str, bytes: u64, why: impl Into<String>, source: &'static str) -> Self {
        Self { name, bytes, why: why.into(), source }
    }
}

impl SizeBreakdown {
    fn of(items: Vec<SizeItem>, headroom: f64) -> Self {
        let bytes = items.iter().fold(0_u64, |sum, item| sum.saturating_add(item.bytes));
        Self { items, bytes, with_headroom_bytes: round_up(bytes as f64 / (1.0 - headroom)) }
    }
}

impl Throughput {
    fn of(endpoints: &[EndpointLoad], workload: &Workload) -> Self {
        let sum = |of: &dyn Fn(&EndpointLoad) -> f64| endpoints.iter().map(of).sum::<f64>();
        let measured = MeasuredThroughput::closest(workload.nodes, workload.sessions).with_full_store();
        let peak_operations_per_s = sum(&|endpoint| endpoint.peak_operations_per_s);
        Self {
            mean_keys_per_s: workload.endpoints.iter().map(workload::EndpointWorkload::mean_per_s).sum(),
            peak_keys_per_s: sum(&|endpoint| endpoint.peak_per_s),
            peak_operations_per_s,
            measured,
            share: peak_operations_per_s / measured.operations_per_s(),
            log_bytes_per_s: round_up(sum(&|endpoint| endpoint.peak_per_s * endpoint.stored.log)),
        }
    }
}
