//! Plans for the example workload and for small ones.

use super::*;
use crate::base::ids::PartitionCount;
use crate::base::limits;
use crate::rules::policy::lint::Level;

const EXAMPLE: &str = include_str!("../../../deploy/capacity/payments.toml");

fn workload(text: &str) -> Workload {
    workload_file::parse(text).unwrap()
}

/// A plan for one endpoint, with additional lines for the file and for the endpoint.
fn plan(keys_per_day: u64, file: &str, endpoint: &str) -> CapacityPlan {
    let text = format!(
        "{file}\n[[endpoint]]\nname = \"a\"\nkeys_per_day = {keys_per_day}\nenvelope_bytes = 500\nseverity = \"high\"\n{endpoint}"
    );
    CapacityPlan::of(&workload(&text))
}

fn codes(plan: &CapacityPlan) -> Vec<&'static str> {
    plan.findings.iter().map(|finding| finding.code).collect()
}

fn item(sum: &SizeBreakdown, name: &str) -> u64 {
    sum.items.iter().find(|item| item.name == name).map_or(0, |item| item.bytes)
}

#[test]
fn the_example_is_carried_without_a_complaint() {
    let plan = CapacityPlan::of(&workload(EXAMPLE));
    assert!(plan.findings.iter().all(|finding| finding.level == Level::Warning), "{:?}", plan.findings);
    assert_eq!(plan.endpoints.len(), 4);
    assert_eq!(plan.endpoints.first().map(|charges| charges.records), Some(21_000_000));
    for sum in [&plan.disk, &plan.memory] {
        assert_eq!(sum.bytes, sum.items.iter().map(|item| item.bytes).sum::<u64>());
        assert!(sum.with_headroom_bytes > sum.bytes);
        assert!(sum.items.iter().all(|item| !item.why.is_empty() && !item.source.is_empty()), "{:?}", sum.items);
    }
}

#[test]
fn a_node_stores_the_records_of_all_regions_and_those_of_its_own_again() {
    let (one, three) = (plan(10_000_000, "partitions = 64", ""), plan(10_000_000, "partitions = 64\nregions = 3", ""));
    assert_eq!(item(&one.disk, "merged records"), 0);
    assert!(item(&three.disk, "merged records").abs_diff(3 * item(&one.disk, "records")) < 3);
    assert_eq!(item(&three.disk, "log"), 2 * item(&one.disk, "log"));
    assert!(three.node_config.block_cache_bytes > one.node_config.block_cache_bytes);
    assert_eq!((one.max_state_bytes, three.max_state_bytes), (1_920 << 30, 640 << 30));
    assert!(codes(&three).contains(&"several-regions") && !codes(&one).contains(&"several-regions"));
    assert!(three.findings.iter().any(|finding| finding.text.contains("0.19 cores when idle")));
}

#[test]
fn more_of_anything_never_asks_for_less() {
    let base = |from: &str, to: &str| CapacityPlan::of(&workload(&EXAMPLE.replace(from, to)));
    let plain = base("", "");
    let cases = [
        ("keys_per_day = 3_000_000", "keys_per_day = 6_000_000"),
        ("envelope_bytes = 1_400", "envelope_bytes = 3_000"),
        ("envelope_bytes = 48_000", "envelope_bytes = 90_000"),
        ("retention = \"5d\"", "retention = \"20d\""),
        ("headroom = 0.3 ", "headroom = 0.5 "),
        ("growth = 4 ", "growth = 40 "),
        ("lease = \"60s\"", "lease = \"600s\""),
        ("peak_factor = 6", "peak_factor = 60"),
        ("nodes = 3 ", "nodes = 9 "),
    ];
    for (from, to) in cases {
        assert!(EXAMPLE.contains(from), "{from}");
        let more = base(from, to);
        let sizes = |plan: &CapacityPlan| {
            let rate = (plan.throughput.share * 1e6) as u64;
            [plan.disk.with_headroom_bytes, plan.memory.with_headroom_bytes, plan.partitions.count, rate]
        };
        let (before, after) = (sizes(&plain), sizes(&more));
        // Growth adds partitions and no records, so each snapshot on the disk is smaller.
        let skipped = usize::from(to.starts_with("growth"));
        // With more nodes, exports are spread over more leaders.
        let smaller = before.iter().zip(&after).skip(skipped).any(|(before, after)| after < before);
        assert!(!smaller || to.starts_with("nodes"), "{from} -> {to}: {before:?} -> {after:?}");
        assert_ne!(before, after, "{from} -> {to}");
    }
}

#[test]
fn partitions_are_chosen_for_what_is_to_come() {
    let counts = |plan: CapacityPlan| (plan.partitions.count, plan.partitions.is_chosen);
    assert_eq!(counts(plan(1_000, "", "")), (4, true), "the minimum");
    assert_eq!(counts(plan(1_000, "nodes = 9", "")), (4, true), "more nodes need no more");
    assert_eq!(codes(&plan(1_000, "nodes = 9\npartitions = 4", "")), [""; 0]);
    let grown = plan(30_000_000, "growth = 40", "");
    let need = grown.partitions.needs.iter().find(|need| need.name == "size").map(|need| need.count).unwrap();
    assert_eq!(grown.partitions.count, need.next_power_of_two(), "{:?}", grown.partitions);
    assert!(need > 32);
    let existing = plan(30_000_000, "growth = 40\npartitions = 16", "");
    assert_eq!((existing.partitions.count, existing.partitions.is_chosen), (16, false));
    assert!(codes(&existing).contains(&"partitions-few"), "{:?}", existing.findings);
    let fast = plan(4_000_000_000, "growth = 1", "retention = \"1s\"");
    let applying = fast.partitions.needs.iter().find(|need| need.name == "applying").map(|need| need.count);
    assert_eq!(applying, Some(7), "185,186 keys/s at the peak are 4.3 s of applying each second, and 30 % stay free");
}

#[test]
fn what_no_region_carries_is_an_error() {
    let huge = plan(80_000_000_000, "", "retention = \"400d\"");
    assert_eq!(huge.partitions.count, u64::from(*limits::PARTITIONS.end()));
    let errors: Vec<_> = huge.findings.iter().filter(|finding| finding.level == Level::Error).collect();
    assert_eq!(errors.iter().map(|finding| finding.code).collect::<Vec<_>>(), ["too-large", "partition-too-large"]);
}

#[test]
fn what_may_not_go_well_is_a_warning() {
    assert_eq!(codes(&plan(100_000, "", "")), [""; 0]);
    let cases = [
        (plan(100_000, "nodes = 1", ""), "one-node"),
        (plan(100_000, "nodes = 4", ""), "even-nodes"),
        (plan(100_000_000, "", ""), "faster-than-measured"),
        (plan(20_000_000, "", "lease = \"1h\""), "keys-in-progress"),
        (plan(100_000, "partitions = 256\nwrite_buffer_bytes = 100_663_296", ""), "write-buffers-small"),
        (plan(50_000_000, "block_cache_bytes = 134_217_728", ""), "block-cache-small"),
    ];
    for (plan, code) in cases {
        assert!(codes(&plan).contains(&code), "{code}: {:?}", plan.findings);
    }
    let large = format!(
        "{EXAMPLE}\n[[endpoint]]\nname = \"z\"\nseverity = \"low\"\nkeys_per_day = 1\nenvelope_bytes = 1_000_000\n"
    );
    let finding =
        CapacityPlan::of(&workload(&large)).findings.into_iter().find(|finding| finding.code == "large-responses");
    assert!(finding.is_some_and(|finding| finding.text.contains("--body-bytes 1000000")));
}

#[test]
fn what_is_advised_is_enough() {
    let cases = [plan(50_000_000, "", ""), plan(100_000, "partitions = 1_000", "")];
    for plan in cases {
        let (cache, buffers) = (plan.node_config.block_cache_bytes, plan.node_config.write_buffer_bytes);
        assert!(limits::BLOCK_CACHE_BYTES.contains(&cache) && limits::WRITE_BUFFER_BYTES.contains(&buffers));
        assert!(!codes(&plan).iter().any(|code| code.ends_with("-small")), "{:?}", plan.findings);
    }
}

#[test]
fn one_node_sends_nothing_and_keeps_no_log_for_others() {
    let (one, three) = (plan(1_000_000, "nodes = 1", ""), plan(1_000_000, "", ""));
    assert_eq!(item(&one.disk, "snapshots sent") + item(&one.disk, "snapshots received"), 0);
    assert!(item(&three.disk, "snapshots sent") > 0 && item(&three.disk, "snapshots received") > 0);
    assert_eq!(item(&one.disk, "log"), 4 * limits::SNAPSHOT_LOG_BYTES);
    assert_eq!(item(&three.disk, "log"), 4 * (limits::SNAPSHOT_LOG_BYTES + limits::RETAINED_LOG_BYTES));
    assert_eq!(item(&one.disk, "records"), item(&three.disk, "records"), "every node has everything");
}

#[test]
fn ten_million_records_take_the_memory_that_was_measured() {
    // The peak in `make soak ARGS=ten_million`, of a node with the default settings and 256 clients.
    let peak: u64 = 445 << 20;
    let settings =
        "nodes = 1\nconnections = 4\npartitions = 4\nblock_cache_bytes = 134_217_728\nwrite_buffer_bytes = 100_663_296";
    let plan = plan(10_000_000, settings, "retention = \"1d\"\npeak_factor = 1\nlease = \"1s\"");
    let off = plan.memory.bytes as f64 / peak as f64;
    assert!((0.85..=1.25).contains(&off), "predicted {} bytes, measured {peak}", plan.memory.bytes);
}

#[test]
fn settings_that_are_given_are_kept() {
    let plan = plan(1_000, "partitions = 64\nblock_cache_bytes = 1_048_576\nwrite_buffer_bytes = 4_194_304", "");
    assert_eq!(plan.node_config.block_cache_bytes, 1 << 20);
    assert_eq!(plan.node_config.write_buffer_bytes, 4 << 20);
    assert_eq!(plan.node_config.partitions, PartitionCount::new(64).map_or(0, |count| u64::from(count.get().get())));
}

#[test]
fn the_absence_that_the_log_covers_depends_on_free_disk_and_ends_with_a_scrub() {
    let absence_s = |more| plan(10_000_000, more, "").max_absence_s();
    assert_eq!(absence_s("nodes = 1"), None);
    assert!(absence_s("headroom = 0.0") < Some(3_600) && absence_s("") > Some(3_600));
    assert_eq!(absence_s("headroom = 0.8"), Some(6 * 3_600));
}

#[test]
fn the_speed_of_the_disk_follows_the_replays_and_the_logs_of_all_regions() {
    // 400 keys a second at the peak.
    let speed = |file, endpoint| plan(8_640_000, file, endpoint).disk_speed;
    assert_eq!(speed("", "replays_per_key = 0").requests_per_s, 1_000);
    assert_eq!(speed("", "replays_per_key = 2").requests_per_s, 1_000 + 3 * 800);
    let (one, three) = (speed("", ""), speed("regions = 3", ""));
    assert_eq!(one.bytes_per_s, one.log_bytes_per_s + (128 << 20) + 50_000_000);
    assert_eq!(three.bytes_per_s, one.bytes_per_s + 3 * one.log_bytes_per_s);
}
