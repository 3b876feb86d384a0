//! Errors and warnings of a plan.

use crate::base::humanize::{bytes, count};
use crate::base::limits;
use crate::reports::capacity::endpoint_load::round_up;
use crate::reports::capacity::measurements::{self, SPACE_AT_FULL_SPEED};
use crate::reports::capacity::workload::Workload;
use crate::reports::capacity::{CapacityPlan, memory};
use crate::rules::policy::lint::Level;

/// An error or a warning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanFinding {
    /// `Error`: a single cluster cannot carry this. `Warning`: there may be problems.
    pub level: Level,
    /// A stable code.
    pub code: &'static str,
    /// The problem, and what to do.
    pub text: String,
}

/// Returns all findings of a plan.
pub(super) fn of(workload: &Workload, plan: &CapacityPlan) -> Vec<PlanFinding> {
    [
        partitions(plan),
        partition_size(plan),
        speed(workload, plan),
        regions(workload, plan),
        bodies(workload),
        in_progress(plan),
        buffers(plan),
        cache(plan),
    ]
    .into_iter()
    .flatten()
    .chain(nodes(workload))
    .collect()
}

fn warning(code: &'static str, text: String) -> Option<PlanFinding> {
    Some(PlanFinding { level: Level::Warning, code, text })
}

fn error(code: &'static str, text: String) -> Option<PlanFinding> {
    Some(PlanFinding { level: Level::Error, code, text })
}

fn partitions(plan: &CapacityPlan) -> Option<PlanFinding> {
    let (need, have) = (plan.partitions.unmet()?, plan.partitions.count);
    if plan.partitions.is_chosen {
        let text = format!(
            "{} requires {} partitions, and a cluster has at most {have}: divide the endpoints among several clusters",
            need.name,
            count(need.count)
        );
        return error("too-large", text);
    }
    let text = format!(
        "{} requires {} partitions, and the cluster has {have}, which can never change: {}",
        need.name,
        count(need.count),
        need.why
    );
    warning("partitions-few", text)
}

fn partition_size(plan: &CapacityPlan) -> Option<PlanFinding> {
    let most = limits::SNAPSHOT_FILE_BYTES.saturating_mul(limits::MAX_SNAPSHOT_FILES as u64);
    let each = round_up(plan.state_bytes * plan.node_config.regions as f64 / plan.partitions.count as f64);
    if each <= most {
        return None;
    }
    let text = format!(
        "a partition would have {}, and a snapshot has at most {}: no new node could receive it",
        bytes(each),
        bytes(most)
    );
    error("partition-too-large", text)
}

fn speed(workload: &Workload, plan: &CapacityPlan) -> Option<PlanFinding> {
    let (rate, most) = (&plan.throughput, 1.0 - workload.headroom);
    if rate.share <= most {
        return None;
    }
    let text = format!(
        "the peak is {:.0} % of the throughput measured on 2 cores, and the plan may use {:.0} %: add cores, sessions \
         or clusters, and measure with `holdfast bench`. While compaction is behind, records take up to \
         {SPACE_AT_FULL_SPEED} times their size",
        rate.share * 100.0,
        most * 100.0
    );
    warning("faster-than-measured", text)
}

fn regions(workload: &Workload, plan: &CapacityPlan) -> Option<PlanFinding> {
    let regions = Some(workload.regions).filter(|regions| *regions > 1)?;
    let idle = plan.partitions.count as f64 * measurements::IDLE_PARTITION_CORES;
    let keys = plan.throughput.peak_keys_per_s * regions as f64 * measurements::REPLICATED_KEY_MS / 1e3;
    let text = format!(
        "the throughput above is that of a single region, but every node votes on and applies the keys of {regions}: \
         it needs about {idle:.2} cores when idle, and at least {:.2} at the peak, with headroom. Measure it with \
         `holdfast bench` in each region. Together the regions then send each other {}/s, before compression",
        (idle + keys) / (1.0 - workload.headroom),
        bytes(plan.wan_bytes_per_s())
    );
    warning("several-regions", text)
}

fn bodies(workload: &Workload) -> Option<PlanFinding> {
    let measured = measurements::MEASURED_BODY_BYTES;
    let largest = workload.endpoints.iter().max_by_key(|endpoint| endpoint.envelope_bytes)?;
    if largest.envelope_bytes < 4 * measured {
        return None;
    }
    let text = format!(
        "responses of {} have {}, and throughput was measured with {measured} bytes: measure it with \
         `holdfast bench --body-bytes {}`",
        largest.name,
        bytes(largest.envelope_bytes),
        largest.envelope_bytes.min(limits::MAX_ENVELOPE_BODY_BYTES as u64)
    );
    warning("large-responses", text)
}

fn in_progress(plan: &CapacityPlan) -> Option<PlanFinding> {
    let (in_progress, most) = (memory::in_progress(&plan.endpoints), limits::MAX_KEYS_IN_PROGRESS as u64);
    if in_progress <= most {
        return None;
    }
    let text = format!(
        "{} keys are in progress if every attempt takes its whole lease, and the limit is {}: beyond it calls get \
         `overloaded`. Use shorter leases, and extend them",
        count(in_progress),
        count(most)
    );
    warning("keys-in-progress", text)
}

fn buffers(plan: &CapacityPlan) -> Option<PlanFinding> {
    let (have, wanted) = (plan.node_config.write_buffer_bytes, memory::write_buffers(plan.node_config.groups()));
    if have >= wanted.min(plan.node_config.groups().saturating_mul(measurements::MIN_BUFFER_BYTES)) {
        return None;
    }
    let text = format!(
        "write_buffer_bytes = {have} is too small for {} partitions: set {wanted}, to avoid constant compaction",
        plan.partitions.count
    );
    warning("write-buffers-small", text)
}

fn cache(plan: &CapacityPlan) -> Option<PlanFinding> {
    let (have, finding) =
        (plan.node_config.block_cache_bytes, memory::index_memory(&plan.endpoints, plan.node_config.regions));
    if have >= finding {
        return None;
    }
    let text = format!(
        "block_cache_bytes = {have} is less than the {} of filters and indexes of the records: set {}, or Reserve has \
         to read the disk",
        bytes(finding),
        memory::block_cache(&plan.endpoints, plan.node_config.regions)
    );
    warning("block-cache-small", text)
}

fn nodes(workload: &Workload) -> Option<PlanFinding> {
    match workload.nodes {
        1 => warning(
            "one-node",
            "one node: while it is down no calls are served, and its disk has the only copy".to_owned(),
        ),
        even if even.is_multiple_of(2) => {
            let text = format!(
                "{even} nodes tolerate no more failures than {}, and each write waits for more of them",
                even - 1
            );
            warning("even-nodes", text)
        }
        _ => None,
    }
}
