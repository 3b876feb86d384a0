//! Formats a plan for people and as JSON, whose stable names include the units, and writes a workload as a file.

use std::fmt::Write as _;

use serde_json::{Value, json};

use crate::base::time::Span;
use crate::base::{humanize, limits};
use crate::cli::ctl::plan::from_metrics::ObservedWorkload;
use crate::cli::output::{bytes, count, merge_json, table};
use crate::reports::capacity::disk_speed::DiskSpeed;
use crate::reports::capacity::endpoint_load::{EndpointLoad, ROWS_PER_RECORD};
use crate::reports::capacity::measurements::PERFORMANCE;
use crate::reports::capacity::partitions::MINIMUM;
use crate::reports::capacity::workload::{EndpointWorkload, Workload};
use crate::reports::capacity::{CapacityPlan, SizeBreakdown};

/// Formats the plan for people.
pub(super) fn text(workload: &Workload, plan: &CapacityPlan, observed: Option<&ObservedWorkload>) -> String {
    let mut text = endpoints(workload, plan);
    if let Some(observed) = observed {
        text.push_str(&observed_text(plan, observed));
    }
    text.push_str(&rate(plan));
    text.push_str(&partitions(plan));
    text.push_str(&disk_speed(&plan.disk_speed));
    for (what, sum) in [("disk", &plan.disk), ("memory", &plan.memory)] {
        text.push_str(&breakdown_text(what, sum, workload.headroom));
    }
    text.push_str(&settings(plan));
    for finding in &plan.findings {
        line(&mut text, format_args!("{}: {} [{}]", finding.level.as_str(), finding.text, finding.code));
    }
    text
}

/// Adds a line. Writing to a string cannot fail.
fn line(text: &mut String, line: std::fmt::Arguments<'_>) {
    let _infallible = writeln!(text, "{line}");
}

fn endpoints(workload: &Workload, plan: &CapacityPlan) -> String {
    let heads =
        ["endpoint", "keys/day", "peak keys/s", "in progress", "retention", "records", "bytes each", "live bytes"];
    let rows = workload.endpoints.iter().zip(&plan.endpoints).map(|(endpoint, carried)| {
        [
            endpoint.name.to_string(),
            count(endpoint.keys_per_day as u64),
            count(carried.peak_per_s.ceil() as u64),
            count(carried.in_progress),
            Span::from_ms(endpoint.retention_ms).to_string(),
            count(carried.records),
            count(record_bytes(carried)),
            bytes((carried.table_bytes() + carried.blob_bytes()) as u64),
        ]
    });
    table(heads, rows)
}

fn record_bytes(carried: &EndpointLoad) -> u64 {
    (carried.stored.table + carried.stored.blob).ceil() as u64
}

/// The mean size of a record in the plan, in bytes.
fn mean_record_bytes(plan: &CapacityPlan) -> u64 {
    let records = plan.endpoints.iter().fold(0_u64, |sum, endpoint| sum.saturating_add(endpoint.records));
    (plan.state_bytes / records.max(1) as f64).ceil() as u64
}

/// The size of a record is shown only if tables have over this many times the bytes of writes that are only in memory.
const MIN_STORED_RATIO: u64 = 4;

fn observed_text(plan: &CapacityPlan, observed: &ObservedWorkload) -> String {
    let now = observed.node_state;
    let mut text = format!(
        "\nnow         node {} uses {} of disk and {} of memory\n            about {} to {} records: ",
        now.node_id,
        bytes(now.stored_bytes),
        bytes(now.resident_bytes),
        count(now.records_at_least),
        count(now.records_at_most),
    );
    match now.stored_bytes > now.unwritten_bytes.saturating_mul(MIN_STORED_RATIO) {
        true => {
            let each = |records: u64| count(now.stored_bytes / records.max(1));
            let (least, most) = (each(now.records_at_most), each(now.records_at_least));
            line(
                &mut text,
                format_args!("{least} to {most} bytes each; the plan assumes {}", count(mean_record_bytes(plan))),
            );
        }
        false => line(&mut text, format_args!("too few of them are in tables to estimate their size")),
    }
    for note in &observed.notes {
        line(&mut text, format_args!("            {note}"));
    }
    text
}

fn rate(plan: &CapacityPlan) -> String {
    let rate = &plan.throughput;
    let measured = rate.measured;
    let absence = plan.max_absence_s().map_or_else(String::new, |seconds| {
        let absence = humanize::duration(seconds * 1_000);
        format!("            at the peak, a member that returns within {absence} needs no snapshot\n")
    });
    format!(
        "\nthroughput  {} keys/s on average, {} at the peak: {} calls/s\n            {:.1} % of the measured {} \
         calls/s ({} cycles/s): {}, on 2 cores, less the work of a full store ({PERFORMANCE})\n            {}/s of \
         log, written to each disk and sent to every other node\n{absence}",
        count(rate.mean_keys_per_s.ceil() as u64),
        count(rate.peak_keys_per_s.ceil() as u64),
        count(rate.peak_operations_per_s.ceil() as u64),
        rate.share * 100.0,
        count(measured.operations_per_s() as u64),
        count(measured.cycles_per_s),
        measured.row,
        bytes(rate.log_bytes_per_s)
    )
}

fn partitions(plan: &CapacityPlan) -> String {
    let partitions = &plan.partitions;
    let chosen = if partitions.is_chosen { "the largest need, as a power of two" } else { "as specified" };
    let mut text = format!("\npartitions  {}: {chosen}\n", partitions.count);
    let longest = partitions.needs.iter().map(|need| count(need.count).len()).max().unwrap_or_default();
    for need in &partitions.needs {
        let name = if need.name == MINIMUM { "minimum" } else { need.name };
        line(&mut text, format_args!("  {:>longest$}  {name:<10}{} ({})", count(need.count), need.why, need.source));
    }
    let (most, times) = (bytes(plan.max_state_bytes), plan.max_state_bytes as f64 / plan.state_bytes.max(1.0));
    line(
        &mut text,
        format_args!("\nroom        {most} of records in a region, {times:.1} times these: every node stores all"),
    );
    text
}

fn disk_speed(speed: &DiskSpeed) -> String {
    let syncs = format!(
        "syncs of {} ms: a new key then waits up to {} ms for the disk, and longer in proportion",
        speed.sync_ms, speed.new_key_wait_ms
    );
    let requests = format!(
        "{} requests/s: {} syncs, and {ROWS_PER_RECORD} reads for each of {} replays/s that may miss the cache",
        count(speed.requests_per_s),
        count(speed.syncs_per_s),
        count(speed.replays_per_s)
    );
    let bandwidth = format!(
        "{}/s: {}/s of log, {}/s for each of {} background_threads, and {}/s for a backup",
        bytes(speed.bytes_per_s),
        bytes(speed.log_bytes_per_s),
        bytes(limits::BASE_TABLE_BYTES_PER_S),
        speed.background_threads,
        bytes(limits::DEFAULT_BACKUP_SPEED)
    );
    format!("\ndisk speed  {syncs}\n            {requests}\n            {bandwidth}\n")
}

fn breakdown_text(what: &str, sum: &SizeBreakdown, headroom: f64) -> String {
    let mut text = format!(
        "\n{what} per node: {}, or {} with {:.0} % free\n",
        bytes(sum.bytes),
        bytes(sum.with_headroom_bytes),
        headroom * 100.0
    );
    let sizes: Vec<String> = sum.items.iter().map(|item| bytes(item.bytes)).collect();
    let widest = sizes.iter().map(String::len).max().unwrap_or_default();
    // JSON keeps the released name.
    let name = |name: &str| name.replace("held keys", "in progress");
    let longest = sum.items.iter().map(|item| name(item.name).len()).max().unwrap_or_default();
    for (item, size) in sum.items.iter().zip(&sizes) {
        line(
            &mut text,
            format_args!("  {size:>widest$}  {:<longest$}  {} ({})", name(item.name), item.why, item.source),
        );
    }
    text
}

/// Lists the settings that the plan assumes.
fn settings(plan: &CapacityPlan) -> String {
    let machines = plan.node_config;
    let is_default = machines.partitions == u64::from(limits::DEFAULT_PARTITIONS);
    let settings = [
        ("partitions", machines.partitions, if is_default { "the default" } else { "not the default" }),
        ("block_cache_bytes", machines.block_cache_bytes, "the default follows the machine"),
        ("write_buffer_bytes", machines.write_buffer_bytes, "the default follows the machine"),
    ];
    let mut text = "\nsettings    (docs/reference/configuration.md)\n".to_owned();
    for (name, value, note) in settings {
        line(&mut text, format_args!("  {:<34} # {note}", format!("{name} = {value}")));
    }
    text.push('\n');
    text
}

/// Formats the plan as JSON.
pub(super) fn document(workload: &Workload, plan: &CapacityPlan, observed: Option<&ObservedWorkload>) -> Value {
    let rate = &plan.throughput;
    let findings = plan.findings.iter();
    let endpoints = workload.endpoints.iter().zip(&plan.endpoints);
    json!({
        "nodes": workload.nodes,
        "regions": workload.regions,
        "headroom": workload.headroom,
        "growth": workload.growth,
        "endpoints": endpoints.map(|(endpoint, carried)| endpoint_document(endpoint, carried)).collect::<Vec<_>>(),
        "observed": observed.map(|observed| merge_json(json!(observed.node_state), json!({
            "planned_bytes_per_record": mean_record_bytes(plan),
            "notes": observed.notes,
        }))),
        "rate": {
            "mean_keys_per_s": rate.mean_keys_per_s,
            "peak_keys_per_s": rate.peak_keys_per_s,
            "peak_operations_per_s": rate.peak_operations_per_s,
            "log_bytes_per_s": rate.log_bytes_per_s,
            "wan_bytes_per_s": plan.wan_bytes_per_s(),
            "max_absence_s": plan.max_absence_s(),
            "measured": rate.measured.row,
            "measured_cycles_per_s": rate.measured.cycles_per_s,
            "measured_operations_per_s": rate.measured.operations_per_s(),
            "share": rate.share,
            "source": PERFORMANCE,
        },
        "partitions": {
            "count": plan.partitions.count,
            "chosen": plan.partitions.is_chosen,
            "needs": plan.partitions.needs,
            "max_record_bytes_of_a_region": plan.max_state_bytes,
        },
        "disk_of_each_node": plan.disk,
        "disk_speed_of_each_node": plan.disk_speed,
        "memory_of_each_node": plan.memory,
        "settings": {
            "partitions": plan.node_config.partitions,
            "block_cache_bytes": plan.node_config.block_cache_bytes,
            "write_buffer_bytes": plan.node_config.write_buffer_bytes,
        },
        "findings": findings.map(|finding| json!({
            "level": finding.level.as_str(), "code": finding.code, "text": finding.text,
        })).collect::<Vec<_>>(),
    })
}

fn endpoint_document(endpoint: &EndpointWorkload, carried: &EndpointLoad) -> Value {
    json!({
        "name": endpoint.name.as_str(),
        "keys_per_day": endpoint.keys_per_day,
        "peak_factor": endpoint.peak_factor,
        "replays_per_key": endpoint.replays_per_key,
        "envelope_bytes": endpoint.envelope_bytes,
        "retention_ms": endpoint.retention_ms,
        "lease_ms": endpoint.lease_ms,
        "peak_keys_per_s": carried.peak_per_s,
        "records": carried.records,
        "in_progress_at_most": carried.in_progress,
        "table_bytes_per_record": carried.stored.table,
        "blob_bytes_per_record": carried.stored.blob,
        "log_bytes_per_key": carried.stored.log,
    })
}

/// Writes a workload as a file for `--file`.
pub(super) fn file(workload: &Workload, observed: Option<&ObservedWorkload>) -> String {
    let mut text = "# A workload for `holdfast ctl plan capacity --file`, derived from the metrics of nodes.\n\
                    # docs/guides/capacity.md describes every field.\n"
        .to_owned();
    for note in observed.iter().flat_map(|observed| &observed.notes) {
        line(&mut text, format_args!("# {note}"));
    }
    line(&mut text, format_args!("\nnodes = {}\nregions = {}", workload.nodes, workload.regions));
    if let Some(partitions) = workload.partitions {
        line(&mut text, format_args!("partitions = {}", partitions.get()));
    }
    line(&mut text, format_args!("headroom = {}\ngrowth = {}", workload.headroom, workload.growth));
    line(&mut text, format_args!("sessions = {}\nconnections = {}", workload.sessions, workload.connections));
    for endpoint in &workload.endpoints {
        line(&mut text, format_args!("\n[[endpoint]]\nname = {:?}", endpoint.name.as_str()));
        line(&mut text, format_args!("keys_per_day = {}", endpoint.keys_per_day as u64));
        line(&mut text, format_args!("envelope_bytes = {}", endpoint.envelope_bytes));
        line(&mut text, format_args!("retention = \"{}\"", Span::from_ms(endpoint.retention_ms)));
        line(&mut text, format_args!("lease = \"{}\"", Span::from_ms(endpoint.lease_ms)));
        line(&mut text, format_args!("peak_factor = {}", endpoint.peak_factor));
        line(&mut text, format_args!("replays_per_key = {}", endpoint.replays_per_key));
        line(&mut text, format_args!("key_bytes = {}", endpoint.key_bytes));
        line(&mut text, format_args!("compresses_to = {}", endpoint.compresses_to));
    }
    text
}
