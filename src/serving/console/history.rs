//! What the sampler remembers: totals for an hour, the busiest endpoints for a day, and how fast disks fill. Nodes report
//! counters, and this keeps their differences. Time is counted in samples, so no clock can disturb it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;

use super::sampler::{Contact, SampledNode};
use crate::base::limits;
use crate::base::peer_proto::v1::{ClientCounts, NodeReport, Totals};
use crate::base::telemetry::metrics::catalog::LATENCIES;

/// Time between two samples.
pub(super) const SAMPLE_MS: u64 = 5_000;
/// Samples in a minute, in an hour, and in one period of the endpoints' history: five minutes.
pub(super) const MINUTE: usize = 12;
const HOUR: usize = 60 * MINUTE;
const PERIOD: usize = 5 * MINUTE;
/// Periods in a day.
pub(super) const DAY_PERIODS: usize = 24 * HOUR / PERIOD;
/// Mismatches of one client in five to ten minutes, from which it counts as reusing keys.
pub(super) const MANY_MISMATCHES: u64 = 20;
/// Endpoints that are kept of each period.
const BUSIEST_ENDPOINTS: usize = 100;
/// The counters of a node that is first seen with less than this uptime count from 0.
const JUST_STARTED_MS: u64 = 2 * SAMPLE_MS;
/// Those of [`LATENCIES`], and the one of all longer durations.
const BUCKETS: usize = 18;

/// The calls of all nodes between two samples.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Point {
    pub(super) calls_per_second: f64,
    pub(super) duplicates_prevented: u64,
    overloads: u64,
    indefinite: u64,
    /// Reserve calls by their duration.
    durations: [u32; BUCKETS],
}

/// A version of a client on one endpoint.
#[derive(Clone, Debug)]
pub(super) struct Client {
    /// Since the nodes started.
    pub(super) counts: ClientCounts,
    /// In the last five to ten minutes.
    pub(super) recent_mismatches: u64,
}

/// The last report of a node.
#[derive(Default)]
struct Baseline {
    uptime_ms: u64,
    totals: Totals,
    /// Calls and mismatches by the hash of a client. `None` before the first report that has them.
    clients: Option<HashMap<u64, (u64, u64)>>,
    /// Free bytes of the disk, once a minute for an hour, each with the number of its sample.
    free_disk: VecDeque<(usize, u64)>,
}

/// The history of a cluster, as far as this node has seen it.
#[derive(Default)]
pub(super) struct History {
    samples: usize,
    baselines: BTreeMap<u64, Baseline>,
    points: VecDeque<Point>,
    clients: Arc<[Client]>,
    /// Calls by the hash of an endpoint: in the running period, and of the busiest in earlier ones.
    calls: HashMap<u64, u64>,
    periods: VecDeque<Box<[(u64, u64)]>>,
    /// Mismatches by the hash of a client, in the running period and in the one before.
    mismatches: [HashMap<u64, u64>; 2],
}

impl History {
    /// Whether the next reports need the counts of clients.
    pub(super) fn needs_clients(&self) -> bool {
        (self.samples + 1).is_multiple_of(MINUTE)
            || self.samples < MINUTE
            || self.baselines.values().any(|baseline| baseline.clients.is_none())
    }

    /// Adds a sample, and takes the counts of clients out of its reports.
    pub(super) fn add(&mut self, nodes: &mut [SampledNode], with_clients: bool) {
        self.baselines.retain(|node_id, _| nodes.iter().any(|sampled| sampled.node.node_id == *node_id));
        let (mut point, mut clients) = (Point::default(), BTreeMap::new());
        for sampled in nodes {
            let Contact::Reported(report) = &mut sampled.contact else { continue };
            let mut baseline = self.baseline_for(sampled.node.node_id, report);
            point.add(&baseline, report);
            if with_clients {
                let counts = merged(std::mem::take(&mut report.clients), &mut clients);
                self.add_clients(baseline.clients.as_ref(), &counts);
                baseline.clients = Some(counts.into_iter().map(|(client, (_, counts))| (client, counts)).collect());
            }
            if self.samples.is_multiple_of(MINUTE) {
                let free_bytes = report.status.as_ref().map_or(0, |status| status.free_disk_bytes);
                push_bounded(&mut baseline.free_disk, (self.samples, free_bytes), HOUR / MINUTE);
            }
            (baseline.uptime_ms, baseline.totals) = (report.uptime_ms, report.totals.clone().unwrap_or_default());
            self.baselines.insert(sampled.node.node_id, baseline);
        }
        push_bounded(&mut self.points, point, HOUR);
        if with_clients {
            self.keep_busiest_clients(clients);
        }
        self.samples += 1;
        if self.samples.is_multiple_of(PERIOD) {
            self.end_period();
        }
    }

    /// What the counters of a report are compared with.
    fn baseline_for(&mut self, node_id: u64, report: &NodeReport) -> Baseline {
        let from_zero = |free_disk| Baseline { clients: Some(HashMap::new()), free_disk, ..Baseline::default() };
        let totals = report.totals.clone().unwrap_or_default();
        match self.baselines.remove(&node_id) {
            Some(last) if report.uptime_ms >= last.uptime_ms && totals.calls >= last.totals.calls => last,
            Some(restarted) => from_zero(restarted.free_disk),
            None if report.uptime_ms < JUST_STARTED_MS => from_zero(VecDeque::new()),
            None => Baseline { uptime_ms: report.uptime_ms, totals, ..Baseline::default() },
        }
    }

    fn add_clients(&mut self, before: Option<&HashMap<u64, (u64, u64)>>, now: &HashMap<u64, (u64, (u64, u64))>) {
        let Some(before) = before else { return };
        let [recent, _] = &mut self.mismatches;
        for (client, (endpoint, (calls, mismatches))) in now {
            let (calls_before, mismatches_before) = before.get(client).copied().unwrap_or_default();
            *self.calls.entry(*endpoint).or_default() += calls.saturating_sub(calls_before);
            if *mismatches > mismatches_before {
                *recent.entry(*client).or_default() += mismatches - mismatches_before;
            }
        }
    }

    fn keep_busiest_clients(&mut self, clients: BTreeMap<u64, ClientCounts>) {
        let recent = |client| self.mismatches.iter().filter_map(|period| period.get(&client)).sum();
        let mut clients: Vec<Client> =
            clients.into_iter().map(|(client, counts)| Client { counts, recent_mismatches: recent(client) }).collect();
        clients.sort_by_key(|client| Reverse((client.recent_mismatches >= MANY_MISMATCHES, client.counts.calls)));
        clients.truncate(limits::MAX_CONSOLE_CLIENTS);
        self.clients = clients.into();
    }

    fn end_period(&mut self) {
        let mut busiest: Vec<(u64, u64)> = self.calls.drain().filter(|(_, calls)| *calls > 0).collect();
        busiest.sort_by_key(|(_, calls)| Reverse(*calls));
        busiest.truncate(BUSIEST_ENDPOINTS);
        push_bounded(&mut self.periods, busiest.into(), DAY_PERIODS);
        let [running, _] = std::mem::take(&mut self.mismatches);
        self.mismatches = [HashMap::new(), running];
    }

    /// The clients that reuse keys, then the busiest.
    pub(super) fn clients(&self) -> Arc<[Client]> {
        Arc::clone(&self.clients)
    }

    /// The points of the last hour, oldest first.
    pub(super) fn points(&self) -> Vec<Point> {
        self.points.iter().copied().collect()
    }

    /// Refusals for overload, and indefinite failures.
    pub(super) fn failures_of_last_minute(&self) -> (u64, u64) {
        let minute = self.points.iter().rev().take(MINUTE);
        minute
            .fold((0, 0), |(overloads, indefinite), point| (overloads + point.overloads, indefinite + point.indefinite))
    }

    /// The calls of an endpoint in each period of the last day. `None` where others were busier.
    pub(super) fn calls_of(&self, tenant: &str, endpoint: &str) -> Vec<Option<u64>> {
        let wanted = hash((tenant, endpoint));
        let calls = |period: &[(u64, u64)]| match period.iter().find(|(endpoint, _)| *endpoint == wanted) {
            Some((_, calls)) => Some(*calls),
            None => (period.len() < BUSIEST_ENDPOINTS).then_some(0),
        };
        self.periods.iter().map(|period| calls(period)).collect()
    }

    /// The bytes by which a node's free space has shrunk in each second of the last hour. `None` in the first five
    /// minutes.
    pub(super) fn disk_use_per_second(&self, node_id: u64) -> Option<f64> {
        let readings = &self.baselines.get(&node_id)?.free_disk;
        let ((first, before), (last, now)) = (readings.front()?, readings.back()?);
        let seconds = (last - first) as f64 * SAMPLE_MS as f64 / 1_000.0;
        (last - first >= PERIOD).then(|| before.saturating_sub(*now) as f64 / seconds)
    }
}

impl Point {
    fn add(&mut self, baseline: &Baseline, report: &NodeReport) {
        let (before, Some(now)) = (&baseline.totals, &report.totals) else { return };
        // By the node's own clock: it may have missed samples.
        let seconds = report.uptime_ms.saturating_sub(baseline.uptime_ms).max(1) as f64 / 1_000.0;
        self.calls_per_second += now.calls.saturating_sub(before.calls) as f64 / seconds;
        self.duplicates_prevented += now.duplicates_prevented.saturating_sub(before.duplicates_prevented);
        self.overloads += now.overloads.saturating_sub(before.overloads);
        self.indefinite += now.indefinite.saturating_sub(before.indefinite);
        for (at, (sum, count)) in self.durations.iter_mut().zip(&now.reserve_durations).enumerate() {
            let more = count.saturating_sub(before.reserve_durations.get(at).copied().unwrap_or_default());
            *sum = sum.saturating_add(u32::try_from(more).unwrap_or(u32::MAX));
        }
    }
}

/// A quantile of the duration of Reserve calls in milliseconds, as Prometheus estimates it from the same buckets. `None`
/// without calls.
pub(super) fn quantile_ms(points: &[Point], quantile: f64) -> Option<f64> {
    let counts: [f64; BUCKETS] = std::array::from_fn(|at| {
        points.iter().filter_map(|point| point.durations.get(at)).map(|count| f64::from(*count)).sum()
    });
    let mut rank = Some(counts.iter().sum::<f64>() * quantile).filter(|rank| *rank > 0.0)?;
    let mut lower = 0.0;
    for (count, upper) in counts.iter().zip(LATENCIES.bounds().iter().map(|nanos| *nanos as f64 / 1e6)) {
        if rank <= *count {
            return Some(lower + (upper - lower) * rank / count);
        }
        (rank, lower) = (rank - count, upper);
    }
    Some(lower)
}

/// Adds the clients of a report to `sums`. Returns the hash of the endpoint, the calls and the mismatches of each. A
/// client occurs twice if the severity of its endpoint has changed.
fn merged(clients: Vec<ClientCounts>, sums: &mut BTreeMap<u64, ClientCounts>) -> HashMap<u64, (u64, (u64, u64))> {
    let mut of_node: HashMap<u64, (u64, (u64, u64))> = HashMap::new();
    for counts in clients {
        let (tenant, endpoint) = (counts.tenant.as_str(), counts.endpoint.as_str());
        let client = hash((tenant, endpoint, &counts.client_version));
        let (_, (calls, mismatches)) = of_node.entry(client).or_insert((hash((tenant, endpoint)), (0, 0)));
        (*calls, *mismatches) = (*calls + counts.calls, *mismatches + counts.mismatches);
        sums.entry(client).and_modify(|sum| add_counts(sum, &counts)).or_insert(counts);
    }
    of_node
}

pub(super) fn add_counts(sum: &mut ClientCounts, more: &ClientCounts) {
    sum.calls += more.calls;
    sum.replays += more.replays;
    sum.mismatches += more.mismatches;
    sum.refusals += more.refusals;
}

fn hash(names: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(names)
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T, most: usize) {
    if queue.len() >= most {
        queue.pop_front();
    }
    queue.push_back(item);
}

#[cfg(test)]
mod tests {
    use holdfast_client::proto::v1::StatusResponse;

    use super::*;
    use crate::base::peer_proto::v1::Node;

    /// A node whose counters all have the value `calls`, with this many endpoints.
    fn node(uptime_s: u64, calls: u64, endpoints: u64) -> [SampledNode; 1] {
        let client = |number: u64| ClientCounts {
            endpoint: number.to_string(),
            calls: calls * (number + 1),
            mismatches: calls,
            ..ClientCounts::default()
        };
        let report = NodeReport {
            uptime_ms: uptime_s * 1_000,
            status: Some(StatusResponse { free_disk_bytes: 1_000_000 - uptime_s, ..StatusResponse::default() }),
            totals: Some(Totals { calls, duplicates_prevented: calls, ..Totals::default() }),
            clients: (0..endpoints).map(client).collect(),
            ..NodeReport::default()
        };
        [SampledNode { node: Node::default(), contact: Contact::Reported(Box::new(report)) }]
    }

    #[test]
    fn earlier_calls_a_gap_and_a_restart_cause_no_spike() {
        let mut history = History::default();
        for (uptime_s, calls) in [(1_000, 9_000), (1_005, 9_050), (1_105, 10_050), (2, 20)] {
            history.add(&mut node(uptime_s, calls, 1), true);
        }
        let of = |value: fn(&Point) -> f64| history.points().iter().map(value).collect::<Vec<_>>();
        assert_eq!(of(|point| point.calls_per_second), [0.0, 10.0, 10.0, 10.0]);
        assert_eq!(of(|point| point.duplicates_prevented as f64), [0.0, 50.0, 1_000.0, 20.0]);
        assert_eq!((history.clients[0].counts.calls, history.clients[0].recent_mismatches), (20, 1_070));
    }

    #[test]
    fn a_day_and_an_hour_are_kept_and_no_more() {
        let mut history = History::default();
        for sample in 0..(25 * HOUR as u64) {
            let with_clients = sample == 0 || (history.samples + 1).is_multiple_of(PERIOD);
            history.add(&mut node(sample * 5, sample, if with_clients { 150 } else { 0 }), with_clients);
        }
        assert_eq!((history.points.len(), history.periods.len()), (HOUR, DAY_PERIODS));
        assert_eq!(history.calls_of("", "149"), [Some(150 * PERIOD as u64); DAY_PERIODS]);
        assert_eq!(history.calls_of("", "0"), [None; DAY_PERIODS], "it is not among the busiest");
        assert_eq!(history.clients[0].recent_mismatches, 2 * PERIOD as u64);
        assert_eq!(history.disk_use_per_second(0), Some(1.0));
        let bytes =
            HOUR * size_of::<Point>() + history.periods.iter().map(|period| size_of_val(&**period)).sum::<usize>();
        assert!(bytes < 600 * 1_024, "{bytes}");
    }

    #[test]
    fn quantiles_are_interpolated_in_their_bucket() {
        assert_eq!(BUCKETS, LATENCIES.bounds().len() + 1);
        let mut point = Point::default();
        assert_eq!(quantile_ms(&[point], 0.5), None);
        // Between 1 and 2 ms, and above the last bound.
        (point.durations[5], point.durations[BUCKETS - 1]) = (80, 20);
        assert_eq!((quantile_ms(&[point], 0.4), quantile_ms(&[point], 0.99)), (Some(1.5), Some(10_000.0)));
    }
}
