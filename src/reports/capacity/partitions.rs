//! Chooses the number of partitions. It is fixed when a cluster is created, so the expected growth is included.

use crate::base::humanize::{amount, bytes, count};
use crate::base::ids::PartitionCount;
use crate::base::limits;
use crate::reports::capacity::endpoint_load::{EndpointLoad, round_up};
use crate::reports::capacity::measurements::{self, GUIDE, PERFORMANCE};
use crate::reports::capacity::workload::Workload;

/// The number of partitions, and the reasons for it.
#[derive(Clone, Debug, PartialEq)]
pub struct Partitions {
    /// The number.
    pub count: u64,
    /// Whether the plan chose the number. Otherwise the workload specifies it.
    pub is_chosen: bool,
    /// The number that each reason requires.
    pub needs: Vec<PartitionNeed>,
}

/// A reason for a number of partitions.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
pub struct PartitionNeed {
    /// The name of the reason.
    pub name: &'static str,
    /// The minimum number.
    pub count: u64,
    /// The explanation.
    pub why: String,
    /// The file or page that documents it.
    pub source: &'static str,
}

impl Partitions {
    /// Chooses the next power of two of the largest need, unless the workload specifies the number.
    pub(super) fn choose(carried: &[EndpointLoad], workload: &Workload) -> Self {
        let mut needs = needs(carried, workload);
        if workload.partitions.is_some() {
            // The minimum is only a recommendation for new clusters.
            needs.retain(|need| need.name != MINIMUM);
        }
        let most = u64::from(*limits::PARTITIONS.end());
        let needed = needs.iter().map(|need| need.count).max().unwrap_or(1);
        let chosen = needed.checked_next_power_of_two().unwrap_or(u64::MAX).min(most);
        let settled = workload.partitions.map(PartitionCount::get).map(|count| u64::from(count.get()));
        Self { count: settled.unwrap_or(chosen), is_chosen: settled.is_none(), needs }
    }

    /// The largest need that the number of partitions does not meet.
    pub(super) fn unmet(&self) -> Option<&PartitionNeed> {
        self.needs.iter().filter(|need| need.count > self.count).max_by_key(|need| need.count)
    }
}

/// Says how much a cluster with this many partitions can store, for an operator who has made no plan.
#[must_use]
pub(crate) fn describe_room(partitions: PartitionCount) -> String {
    const RECORD_BYTES: f64 = 1_024.0;
    const RETENTION_DAYS: f64 = 7.0;
    let partitions = u64::from(partitions.get().get());
    let room_bytes = partitions * measurements::MAX_PARTITION_BYTES;
    let millions = room_bytes as f64 / RECORD_BYTES / RETENTION_DAYS / 1e6;
    format!(
        "With {}, the whole cluster has room for {} of records: about {millions:.0} million keys a day, at 1 KiB each \
         for {RETENTION_DAYS} days.",
        amount(partitions, "partition"),
        bytes(room_bytes)
    )
}

/// The need that applies to every new cluster. Programs know it by this name from the JSON output.
pub(crate) const MINIMUM: &str = "default";

fn needs(carried: &[EndpointLoad], workload: &Workload) -> Vec<PartitionNeed> {
    let growth = workload.growth;
    // A global group stores and applies the keys of all regions.
    let total = |of: fn(&EndpointLoad) -> f64| carried.iter().map(of).sum::<f64>() * workload.regions as f64;
    let state = total(|endpoint| endpoint.table_bytes() + endpoint.blob_bytes());
    let peak = total(|endpoint| endpoint.peak_per_s);
    let grown = peak * growth;
    let microseconds = measurements::APPLY_S * 1e6;
    vec![
        PartitionNeed {
            name: MINIMUM,
            count: measurements::MIN_PARTITIONS,
            why: "more cannot be added later, but each takes processor time even when idle".to_owned(),
            source: "docs/internals/adr/0003-fixed-partitions.md",
        },
        PartitionNeed {
            name: "leaders",
            count: workload.nodes.min(measurements::MIN_PARTITIONS),
            why: "so that the nodes share the work of leading".to_owned(),
            source: GUIDE,
        },
        PartitionNeed {
            name: "applying",
            count: round_up(grown * measurements::APPLY_S / (1.0 - workload.headroom)).max(1),
            why: format!(
                "{} keys/s after {growth}-fold growth: a partition applies one at a time, in {microseconds:.0} us each",
                count(round_up(grown))
            ),
            source: PERFORMANCE,
        },
        PartitionNeed {
            name: "size",
            count: round_up(state * growth / measurements::MAX_PARTITION_BYTES as f64).max(1),
            why: format!(
                "{} of records after {growth}-fold growth: at most {} in a partition, which new nodes receive whole",
                bytes(round_up(state * growth)),
                bytes(measurements::MAX_PARTITION_BYTES)
            ),
            source: GUIDE,
        },
    ]
}
