//! Derives a workload from the metrics of running nodes.
//!
//! Every node that applies a record counts it, so one node's counters cover all that the region stores. A replay is
//! counted only by the node that returned it, so replays are summed over all nodes.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::{EndpointName, PartitionCount};
use crate::base::limits;
use crate::base::telemetry::metrics::{OTHER, catalog};
use crate::base::time::Span;
use crate::cli::ctl::plan::metric_sources::MetricSample;
use crate::cli::ctl::plan::prometheus_text::{MetricsPage, Sample};
use crate::reports::capacity::endpoint_load::ROWS_PER_RECORD;
use crate::reports::capacity::workload::{EndpointWorkload, Workload};
use crate::reports::capacity::workload_file;
use crate::rules::policy::Severity;

const DAY_S: f64 = 86_400.0;

/// Inputs that metrics do not contain.
#[derive(Clone, Copy, Debug)]
pub(super) struct Assumptions {
    /// The ratio of the busiest moment to the observed rates.
    pub(super) peak_factor: f64,
    /// How long records are kept, in milliseconds, if it was given.
    pub(super) retention_ms: Option<u64>,
}

/// The workload and state that metrics show.
#[derive(Clone, Debug)]
pub(super) struct ObservedWorkload {
    /// The workload.
    pub(super) workload: Workload,
    /// The current state of one node.
    pub(super) node_state: NodeState,
    /// Assumptions, and what the metrics do not contain.
    pub(super) notes: Vec<String>,
}

/// The current state of one node.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize)]
pub(super) struct NodeState {
    /// The number of the node.
    pub(super) node_id: u64,
    /// Lower bound of the records, from RocksDB's estimate of its entries: each record has three.
    pub(super) records_at_least: u64,
    /// Upper bound of the records: until it is merged, the tombstone of a key that is no longer in progress lowers the
    /// estimate by one.
    pub(super) records_at_most: u64,
    /// Bytes of tables and blob files.
    pub(super) stored_bytes: u64,
    /// Bytes of writes that are in memory and not yet in tables.
    pub(super) unwritten_bytes: u64,
    /// Bytes of resident memory.
    pub(super) resident_bytes: u64,
}

/// The metrics of one node: the last page, and the one that its counters are compared with.
struct NodeSamples<'a> {
    node_id: u64,
    last: &'a MetricsPage,
    /// `None`: the counters are compared with zero, at the start of the process.
    first: Option<&'a MetricsPage>,
    seconds: f64,
}

impl ObservedWorkload {
    /// Derives the workload from the pages of one region's nodes.
    ///
    /// # Errors
    /// When the pages are not from nodes of one cluster, do not match each other, or show no new keys.
    pub(super) fn of(looks: &[MetricSample], assumed: Assumptions) -> Result<Self, String> {
        let nodes = group_by_node(looks)?;
        let total = |node: &NodeSamples<'_>| node.changes_per_s("created").values().sum::<f64>();
        let busiest = nodes.iter().max_by(|one, other| total(one).total_cmp(&total(other)));
        let busiest = busiest.ok_or("no page was given")?;
        if total(busiest) <= 0.0 {
            return Err(format!(
                "no key was granted in the {}: plan from a file, or sample for longer",
                busiest.window()
            ));
        }
        let mut notes = vec![format!(
            "rates are averages over the {}; the peak is assumed to be {} times that (--peak-factor)",
            busiest.window(),
            assumed.peak_factor
        )];
        let largest = |name| nodes.iter().filter_map(|node| node.last.largest(name)).fold(0.0, f64::max) as u64;
        let voters = largest(catalog::RAFT_VOTERS.name).max(1);
        if (nodes.len() as u64) < voters {
            let text = format!(
                "the region has {voters} nodes, and the metrics are from {}: replays by the others are not counted",
                nodes.len()
            );
            notes.push(text);
        }
        let endpoints = endpoints(&nodes, busiest, assumed, &mut notes)?;
        let acting = busiest.last.samples_of(catalog::HOME_ACTING.name);
        let regions: BTreeSet<&str> = acting.map(|sample| sample.label("region")).collect();
        if regions.len() > 1 {
            notes.push(format!("each of the {} regions is assumed to have the load of this one", regions.len()));
        }
        let workload = Workload {
            nodes: voters.min(*workload_file::NODES.end()),
            regions: (regions.len() as u64).clamp(1, *workload_file::REGIONS.end()),
            partitions: busiest.partitions(),
            headroom: workload_file::DEFAULT_HEADROOM,
            growth: workload_file::DEFAULT_GROWTH,
            sessions: false,
            connections: workload_file::DEFAULT_CONNECTIONS,
            block_cache_bytes: None,
            write_buffer_bytes: None,
            endpoints,
        };
        let now =
            nodes.iter().map(NodeSamples::state).max_by_key(|now| now.records_at_least).ok_or("no page was given")?;
        Ok(Self { workload, node_state: now, notes })
    }
}

/// Groups the pages by node.
fn group_by_node(looks: &[MetricSample]) -> Result<Vec<NodeSamples<'_>>, String> {
    let mut by_node: BTreeMap<u64, Vec<&MetricSample>> = BTreeMap::new();
    let mut cluster: Option<(&str, &str)> = None;
    for look in looks {
        let info = look.page.samples_of(catalog::NODE_INFO.name).next();
        let node_id = info.and_then(|info| info.label("node_id").parse().ok());
        let (Some(info), Some(node_id)) = (info, node_id) else {
            return Err(format!("{} has no {}: it is not from a Holdfast node", look.source, catalog::NODE_INFO.name));
        };
        let name = info.label("cluster_id");
        let (known, place) = *cluster.get_or_insert((name, look.source.as_str()));
        if known != name {
            return Err(format!(
                "{place} is from cluster {known}, and {} from {name}: plan each by itself",
                look.source
            ));
        }
        by_node.entry(node_id).or_default().push(look);
    }
    by_node.into_iter().map(|(node_id, looks)| NodeSamples::of(node_id, looks)).collect()
}

/// When a page was written, in seconds since the Unix epoch. For a file it is the log time in the page.
fn sampled_at_s(look: &MetricSample) -> Result<f64, String> {
    let at = look.at_unix_ms.map(|ms| ms as f64 / 1_000.0);
    let at = at.or_else(|| look.page.largest(catalog::LOG_TIME.name)).filter(|at| *at > 0.0);
    at.ok_or_else(|| format!("{} has no {}: save the whole page", look.source, catalog::LOG_TIME.name))
}

fn started_at_s(look: &MetricSample) -> Result<f64, String> {
    let start = look.page.sum(catalog::PROCESS_START.name);
    start.ok_or_else(|| format!("{} has no {}: save the whole page", look.source, catalog::PROCESS_START.name))
}

impl<'a> NodeSamples<'a> {
    fn of(node_id: u64, looks: Vec<&'a MetricSample>) -> Result<Self, String> {
        let mut timed =
            looks.into_iter().map(|look| Ok((sampled_at_s(look)?, look))).collect::<Result<Vec<_>, String>>()?;
        timed.sort_by(|(one, _), (other, _)| one.total_cmp(other));
        let (Some((begun, first)), Some((ended, last))) = (timed.first().copied(), timed.last().copied()) else {
            return Err("no page was given".to_owned());
        };
        let is_single = timed.len() == 1;
        let since = if is_single { started_at_s(last)? } else { begun };
        if !is_single && (started_at_s(first)? - started_at_s(last)?).abs() > 1.0 {
            return Err(format!(
                "node {node_id} restarted between {} and {}: take both samples again",
                first.source, last.source
            ));
        }
        let (seconds, least) = (ended - since, limits::MIN_RATE_WINDOW_MS as f64 / 1_000.0);
        if seconds < least {
            let what = match is_single {
                true => format!("node {node_id} started {seconds:.0} s ago"),
                false => format!("the samples of node {node_id} are {seconds:.0} s apart"),
            };
            return Err(format!("{what}: rates need {least:.0} s or more (--over 60s, or two files)"));
        }
        let first = (!is_single).then_some(&first.page);
        Ok(Self { node_id, last: &last.page, first, seconds })
    }

    /// Describes the observed time span.
    fn window(&self) -> String {
        let span = Span::from_ms((self.seconds.round() as u64).saturating_mul(1_000));
        match self.first {
            Some(_) => format!("{span} between two samples of node {}", self.node_id),
            None => format!("{span} since node {} started", self.node_id),
        }
    }

    /// Returns the growth of a metric per second by endpoint, over all tenants. Only samples that `is_counted` accepts.
    fn growth_per_s(&self, metric: &str, is_counted: impl Fn(&Sample) -> bool) -> BTreeMap<String, f64> {
        let mut growth = BTreeMap::new();
        for (page, sign) in [(Some(self.last), 1.0), (self.first, -1.0)] {
            let samples = page.into_iter().flat_map(|page| page.samples_of(metric));
            for sample in samples.filter(|sample| is_counted(sample)) {
                *growth.entry(sample.label("endpoint").to_owned()).or_insert(0.0) += sign * sample.value / self.seconds;
            }
        }
        growth.retain(|_, rate| rate.is_finite());
        growth
    }

    /// Returns how many records are `created` or `completed` per second, by endpoint.
    fn changes_per_s(&self, change: &str) -> BTreeMap<String, f64> {
        self.growth_per_s(catalog::APPLIED_RECORDS.name, |sample| sample.label("change") == change)
    }

    fn partitions(&self) -> Option<PartitionCount> {
        let count = self.last.samples_of(catalog::PARTITION_SERVING.name).count();
        u16::try_from(count).ok().and_then(PartitionCount::new)
    }

    fn state(&self) -> NodeState {
        let sum = |name| self.last.sum(name).unwrap_or_default();
        let stored = sum(catalog::STORE_TABLE_BYTES.name) + sum(catalog::STORE_BLOB_BYTES.name);
        NodeState {
            node_id: self.node_id,
            records_at_least: (sum(catalog::STORE_KEYS.name) / ROWS_PER_RECORD) as u64,
            records_at_most: (sum(catalog::STORE_KEYS.name) / (ROWS_PER_RECORD - 1.0)) as u64,
            stored_bytes: stored as u64,
            unwritten_bytes: sum(catalog::STORE_MEMORY_BYTES.name) as u64,
            resident_bytes: sum(catalog::PROCESS_RSS.name) as u64,
        }
    }
}

/// The endpoints that had new keys, at the rates of the busiest node.
fn endpoints(
    nodes: &[NodeSamples<'_>],
    busiest: &NodeSamples<'_>,
    assumed: Assumptions,
    notes: &mut Vec<String>,
) -> Result<Vec<EndpointWorkload>, String> {
    let completed_per_s = busiest.changes_per_s("completed");
    let bytes_per_s = busiest.growth_per_s(catalog::APPLIED_ENVELOPE_BYTES.name, |_| true);
    let replays = nodes
        .iter()
        .map(|node| node.growth_per_s(catalog::RESERVES.name, |sample| sample.label("outcome") == "replay"))
        .collect::<Vec<_>>();
    let severities = severities(nodes);
    let mut endpoints = Vec::new();
    let mut kept: BTreeMap<String, u64> = BTreeMap::new();
    for (name, created) in busiest.changes_per_s("created").into_iter().filter(|(_, created)| *created > 0.0) {
        let rate = |rates: &BTreeMap<String, f64>| rates.get(&name).copied().unwrap_or_default();
        let completed = rate(&completed_per_s);
        if name == OTHER {
            notes.push(format!("{OTHER} stands for all endpoints beyond the maximum number of metric labels"));
        }
        if completed <= 0.0 {
            return Err(format!(
                "no key of {name} was completed in that time, so the size of responses is unknown: sample for longer"
            ));
        }
        let severity = severities.get(&name).copied();
        if severity.is_none() && assumed.retention_ms.is_none() {
            notes.push(format!("the metrics do not have the severity of {name}: {} is assumed", Severity::High));
        }
        let terms = severity.unwrap_or(Severity::High).terms();
        kept.insert(severity.unwrap_or(Severity::High).to_string(), terms.retention_ms);
        let envelope_bytes = (rate(&bytes_per_s) / completed).round() as u64;
        let most = *limits::PLANNED_KEYS_PER_DAY.end() as f64;
        let replays = replays.iter().map(rate).sum::<f64>() / created;
        endpoints.push(EndpointWorkload {
            name: EndpointName::parse(&name).map_err(|error| format!("endpoint {name:?} in the metrics: {error}"))?,
            keys_per_day: (created * DAY_S).round().clamp(1.0, most),
            peak_factor: assumed.peak_factor,
            replays_per_key: ((replays * 100.0).round() / 100.0).clamp(0.0, *limits::PLANNED_REPLAYS.end()),
            key_bytes: workload_file::DEFAULT_KEY_BYTES,
            envelope_bytes: envelope_bytes
                .clamp(*workload_file::ENVELOPE_BYTES.start(), *workload_file::ENVELOPE_BYTES.end()),
            compresses_to: 1.0,
            retention_ms: assumed.retention_ms.unwrap_or(terms.retention_ms),
            lease_ms: u64::from(terms.lease_ms),
        });
    }
    if assumed.retention_ms.is_none() {
        let kept = kept.iter().map(|(name, ms)| format!("{} ({name})", Span::from_ms(*ms))).collect::<Vec<_>>();
        notes.push(format!("records are assumed to be kept for {}, by severity (--retention)", kept.join(", ")));
    }
    Ok(endpoints)
}

/// Returns the most frequent severity of each endpoint.
fn severities(nodes: &[NodeSamples<'_>]) -> BTreeMap<String, Severity> {
    let mut counts: BTreeMap<String, BTreeMap<String, f64>> = BTreeMap::new();
    for sample in nodes.iter().flat_map(|node| node.last.samples_of(catalog::RESERVES.name)) {
        let by_name = counts.entry(sample.label("endpoint").to_owned()).or_default();
        *by_name.entry(sample.label("severity").to_owned()).or_default() += sample.value;
    }
    let most = |by_name: &BTreeMap<String, f64>| {
        let most = by_name.iter().max_by(|(_, one), (_, other)| one.total_cmp(other));
        most.and_then(|(name, _)| name.parse::<Severity>().ok())
    };
    counts.iter().filter_map(|(endpoint, by_name)| Some((endpoint.clone(), most(by_name)?))).collect()
}
