//! The measured constants of a plan. Tests compare the sizes with a real store. docs/internals/benchmarks.md says how to
//! measure the speeds.

const MIB: u64 = 1024 * 1024;

/// The page that a plan names for most of its figures.
pub(crate) const GUIDE: &str = "docs/guides/capacity.md";
/// The page that documents the speeds.
pub(crate) const PERFORMANCE: &str = "docs/reference/performance.md";

/// The fraction that compression leaves of records, keys and index rows: names repeat, digests and nonces do not.
pub(crate) const RECORD_COMPRESSION: f64 = 0.75;
/// Size of tables and blob files relative to live data, while records come and go and compaction keeps up.
pub(crate) const SPACE_AMPLIFICATION: f64 = 1.4;
/// Tables of new writes that wait for compaction. For all partitions together, each is as large as the write buffers
/// (RocksDB's `level0_file_num_compaction_trigger`).
pub(crate) const LEVEL0_TABLES: u64 = crate::base::limits::LEVEL0_TABLES;
/// Size relative to live data while a node writes at full speed, so that compaction falls behind.
pub(crate) const SPACE_AT_FULL_SPEED: f64 = 2.5;
/// Maximum input of one compaction, in bytes: 25 tables of 64 MiB (RocksDB's `max_compaction_bytes`).
pub(crate) const COMPACTION_BYTES: u64 = 25 * 64 * MIB;
/// Bytes of a block's entry in the index of its table: a key prefix that separates it from the next block, and its
/// position.
pub(crate) const INDEX_ENTRY_BYTES: f64 = 28.0;

/// Resident memory of an idle node in bytes, without its partitions.
pub(crate) const IDLE_NODE_BYTES: u64 = 80 * MIB;
/// Resident memory of an idle partition in bytes: consensus, its tasks, its column family.
pub(crate) const IDLE_PARTITION_BYTES: u64 = 9 * MIB / 4;
/// Bytes of operations in progress and of the allocator's reserve: the peak of a busy node with ten million records,
/// less everything else that is listed here.
pub(crate) const IN_FLIGHT_BYTES: u64 = 128 * MIB;

/// Seconds that a partition needs to apply one cycle, which it does sequentially: 30 % of a cycle's 78 us of processor
/// time.
pub(crate) const APPLY_S: f64 = 78e-6 * 0.3;
/// The rate at which a node writes a snapshot, in bytes per second.
pub(crate) const SNAPSHOT_BYTES_PER_S: f64 = (65 * MIB) as f64;
/// Recommended maximum size of a partition: a new node receives it whole, and its sender needs room for a copy.
pub(crate) const MAX_PARTITION_BYTES: u64 = 30 * 1024 * MIB;
/// The fewest partitions that a plan chooses. Each is a Raft group with its own messages and batches, so more than the
/// records need only make a cluster slower.
pub(crate) const MIN_PARTITIONS: u64 = 4;
/// Recommended minimum size of the write buffers for each partition: smaller tables are compacted more often.
pub(crate) const MIN_BUFFER_BYTES: u64 = 3 * MIB;

/// Cores that an idle partition takes on each node of three regions of three nodes.
pub(crate) const IDLE_PARTITION_CORES: f64 = 0.003;
/// Processor time of such a node for a key of any region at full load, in milliseconds.
pub(crate) const REPLICATED_KEY_MS: f64 = 0.25;
/// How often a response crosses the WAN among such nodes, for each of the six that are in other regions.
pub(crate) const WAN_COPIES_PER_NODE: f64 = 6.8 / 6.0;

/// Size of the bodies with which the speeds below were measured.
pub(crate) const MEASURED_BODY_BYTES: u64 = 512;
/// Calls of a measured cycle: Reserve, Complete, and a replay for a fifth of the keys.
pub(crate) const MEASURED_CALLS: f64 = 2.2;

/// The measured speed of one node or of a region of three: 256 clients on the same 2 cores and one disk.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct MeasuredThroughput {
    /// The number of nodes.
    pub nodes: u64,
    /// Whether the clients used sessions.
    pub sessions: bool,
    /// What was measured.
    pub row: &'static str,
    /// Cycles per second.
    pub cycles_per_s: u64,
}

/// The time that a node with a full store needs more for an order, in microseconds: it also compacts, and removes expired
/// keys.
const FULL_STORE_EXTRA_US: f64 = 34.0;

/// All measured speeds, of empty stores.
pub(crate) const SPEEDS: [MeasuredThroughput; 4] = [
    MeasuredThroughput { nodes: 1, sessions: true, row: "one node, sessions, 256 clients", cycles_per_s: 16_090 },
    MeasuredThroughput {
        nodes: 1,
        sessions: false,
        row: "one node, single requests, 256 clients",
        cycles_per_s: 4_486,
    },
    MeasuredThroughput { nodes: 3, sessions: true, row: "three nodes, sessions, 256 clients", cycles_per_s: 5_096 },
    MeasuredThroughput {
        nodes: 3,
        sessions: false,
        row: "three nodes, single requests, 256 clients",
        cycles_per_s: 3_621,
    },
];

impl MeasuredThroughput {
    /// Returns the measurement that is closest to a region of `nodes` nodes: that of three, if there are several.
    #[must_use]
    pub(crate) fn closest(nodes: u64, sessions: bool) -> Self {
        let [one_sessions, one, three_sessions, three] = SPEEDS;
        match (nodes, sessions) {
            (0 | 1, true) => one_sessions,
            (0 | 1, false) => one,
            (_, true) => three_sessions,
            (_, false) => three,
        }
    }

    /// The speed that remains if each of the nodes, which shared their cores, also does the work of a full store.
    #[must_use]
    pub(crate) fn with_full_store(self) -> Self {
        let cycle_s = (self.cycles_per_s as f64).recip() + FULL_STORE_EXTRA_US * 1e-6 * self.nodes as f64;
        Self { cycles_per_s: cycle_s.recip() as u64, ..self }
    }

    /// Calls per second.
    #[must_use]
    pub(crate) fn operations_per_s(&self) -> f64 {
        self.cycles_per_s as f64 * MEASURED_CALLS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_gets_the_measurement_that_is_closest_to_it() {
        for speed in SPEEDS {
            assert_eq!(MeasuredThroughput::closest(speed.nodes, speed.sessions), speed);
        }
        assert_eq!(MeasuredThroughput::closest(5, true), MeasuredThroughput::closest(3, true));
    }
}
