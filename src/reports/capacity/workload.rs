//! The workload of a region: endpoints with their keys, and the nodes. The parser of workload files checks that every
//! value is within its bounds.

use crate::base::ids::{EndpointName, PartitionCount};

const DAY_MS: f64 = 86_400_000.0;
const DAY_S: f64 = 86_400.0;

/// A region and its load.
#[derive(Clone, Debug, PartialEq)]
pub struct Workload {
    /// Nodes of the region.
    pub nodes: u64,
    /// Regions that grant keys, each with this load.
    pub regions: u64,
    /// The number of partitions, if it is fixed already: it never changes after a cluster is created.
    pub partitions: Option<PartitionCount>,
    /// The fraction of each machine that stays free.
    pub headroom: f64,
    /// The factor by which the load of the partitions may grow.
    pub growth: f64,
    /// Whether clients use sessions.
    pub sessions: bool,
    /// Client connections to one node.
    pub connections: u64,
    /// Size of the block cache in bytes, if it is specified.
    pub block_cache_bytes: Option<u64>,
    /// Size of the write buffers in bytes, if it is specified.
    pub write_buffer_bytes: Option<u64>,
    /// The endpoints.
    pub endpoints: Vec<EndpointWorkload>,
}

/// The keys of one endpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct EndpointWorkload {
    /// The endpoint's name, which every record contains.
    pub name: EndpointName,
    /// New keys per day.
    pub keys_per_day: f64,
    /// The ratio of the peak to the average load of the day.
    pub peak_factor: f64,
    /// The average number of replays of a completed key.
    pub replays_per_key: f64,
    /// Average bytes of tenant and key together.
    pub key_bytes: u64,
    /// Average bytes of a response, body and headers.
    pub envelope_bytes: u64,
    /// The fraction of these bytes that remains after compression.
    pub compresses_to: f64,
    /// How long a completed record is kept, in milliseconds.
    pub retention_ms: u64,
    /// The lease of a grant, in milliseconds.
    pub lease_ms: u64,
}

impl EndpointWorkload {
    /// New keys per second on average over the day.
    #[must_use]
    pub(crate) fn mean_per_s(&self) -> f64 {
        self.keys_per_day / DAY_S
    }

    /// New keys per second at the peak.
    #[must_use]
    pub(crate) fn peak_per_s(&self) -> f64 {
        self.mean_per_s() * self.peak_factor
    }

    /// Calls per second at the peak: Reserve, Complete, and the replays.
    #[must_use]
    pub(crate) fn peak_operations_per_s(&self) -> f64 {
        self.peak_per_s() * (2.0 + self.replays_per_key)
    }

    /// Records that are stored at the same time: all keys of whole days, plus those of the remaining part of the
    /// retention at the peak rate, at most one day's.
    #[must_use]
    pub(crate) fn records(&self) -> f64 {
        let days = self.retention_ms as f64 / DAY_MS;
        let rest = (days - days.floor()) * DAY_S * self.peak_per_s();
        self.keys_per_day * days.floor() + rest.min(self.keys_per_day)
    }

    /// Keys in progress at the same time at the peak, if every attempt takes its whole lease: at most one day's.
    #[must_use]
    pub(crate) fn in_progress(&self) -> f64 {
        (self.peak_per_s() * self.lease_ms as f64 / 1_000.0).min(self.keys_per_day)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_those_of_the_retention() {
        let endpoint = |retention_ms, peak_factor| EndpointWorkload {
            name: EndpointName::parse("POST /v1/charges").unwrap(),
            keys_per_day: 86_400.0,
            peak_factor,
            replays_per_key: 0.5,
            key_bytes: 50,
            envelope_bytes: 500,
            compresses_to: 1.0,
            retention_ms,
            lease_ms: 30_000,
        };
        const HOUR: u64 = 3_600_000;
        assert_eq!(endpoint(7 * 24 * HOUR, 5.0).records(), 7.0 * 86_400.0, "of whole days the peaks are in the mean");
        assert_eq!(endpoint(HOUR, 5.0).records(), 5.0 * 3_600.0, "an hour may be the busiest");
        assert_eq!(endpoint(12 * HOUR, 5.0).records(), 86_400.0, "no half day has more than the day");
        assert_eq!(endpoint(36 * HOUR, 1.0).records(), 1.5 * 86_400.0);
        assert_eq!(endpoint(HOUR, 5.0).peak_operations_per_s(), 12.5);
        assert_eq!(endpoint(HOUR, 4.0).in_progress(), 120.0);
    }
}
