//! Compares the command's output with golden files in tests/output, derives workloads from generated metrics, and
//! checks exit codes.

use std::fmt::Display;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;

use super::metric_sources::MetricSample;
use super::prometheus_text::MetricsPage;
use super::*;
use crate::base::golden_files;
use crate::base::telemetry::metrics::{Page as Written, catalog};

const EXAMPLE: &str = include_str!("../../../../deploy/capacity/payments.toml");
const START_S: u64 = 1_795_000_000;

/// Generates the metrics page of a node.
#[derive(Clone)]
struct Node {
    id: u64,
    cluster: &'static str,
    started_s: u64,
    /// When the page was written.
    at_s: u64,
    keys: u64,
    replays: u64,
    endpoint: &'static str,
    severity: &'static str,
}

impl Default for Node {
    fn default() -> Self {
        let (cluster, endpoint, severity) = ("pay", "POST /v1/charges", "critical");
        Self { id: 1, cluster, started_s: START_S, at_s: START_S + 100, keys: 1_000, replays: 50, endpoint, severity }
    }
}

impl Node {
    fn text(&self) -> String {
        let mut page = Written::default();
        let none: [&dyn Display; 0] = [];
        page.metric(&catalog::NODE_INFO).value(&[&"0.1.0", &self.cluster, &"eu", &self.id], 1);
        page.metric(&catalog::PROCESS_START).value(&none, self.started_s);
        page.metric(&catalog::PROCESS_RSS).value(&none, 300 << 20);
        let mut created = page.metric(&catalog::APPLIED_RECORDS);
        for tenant in ["acme", "bolt"] {
            // Each tenant has half of the keys, and 96 % of them are completed.
            let half = self.keys / 2;
            for (change, count) in [("created", half), ("completed", half * 96 / 100), ("removed", 0)] {
                created.value(&[&tenant, &self.endpoint, &change], count);
            }
        }
        let bytes = self.keys / 2 * 96 / 100 * 700;
        let mut envelopes = page.metric(&catalog::APPLIED_ENVELOPE_BYTES);
        for tenant in ["acme", "bolt"] {
            envelopes.value(&[&tenant, &self.endpoint], bytes);
        }
        let mut reserves = page.metric(&catalog::RESERVES);
        for (outcome, count) in [("granted", self.keys), ("replay", self.replays), ("mismatch", 3)] {
            reserves.value(&[&"acme", &self.endpoint, &self.severity, &"c/1", &outcome], count);
        }
        for (metric, value) in [
            (&catalog::PARTITION_SERVING, 1),
            (&catalog::RAFT_VOTERS, 3),
            (&catalog::LOG_TIME, self.at_s),
            (&catalog::STORE_KEYS, 3_000),
            (&catalog::STORE_TABLE_BYTES, 900_000),
            (&catalog::STORE_BLOB_BYTES, 100_000),
        ] {
            let mut samples = page.metric(metric);
            for partition in 0..16 {
                samples.value(&[&partition], value);
            }
        }
        page.finish()
    }

    fn look(&self) -> MetricSample {
        MetricSample {
            source: format!("page-{}", self.id),
            at_unix_ms: None,
            page: MetricsPage::parse(&self.text()).unwrap(),
        }
    }
}

const ASSUMED: Assumptions = Assumptions { peak_factor: 4.0, retention_ms: None };

fn observed(nodes: &[Node]) -> Result<ObservedWorkload, String> {
    ObservedWorkload::of(&nodes.iter().map(Node::look).collect::<Vec<_>>(), ASSUMED)
}

/// Compares both output formats with a golden file.
fn check(name: &str, workload: &Workload, observed: Option<&ObservedWorkload>) -> anyhow::Result<()> {
    let plan = capacity::CapacityPlan::of(workload);
    let (text, document) = (report::text(workload, &plan, observed), report::document(workload, &plan, observed));
    golden_files::check(&format!("tests/output/plan-{name}.txt"), &format!("{text}\n{document:#}\n"))
}

#[test]
fn the_example_prints() -> anyhow::Result<()> {
    check("file", &plan_file::parse(EXAMPLE).map_err(|wrong| anyhow!("{wrong:?}"))?, None)
}

/// The example in the guide is most of the command's output. `REWRITE=1` writes it into the page.
#[test]
fn the_guide_shows_what_the_example_prints() -> anyhow::Result<()> {
    const FENCES: [&str; 2] = ["```text\n", "```\n"];
    let guide = golden_files::read("docs/guides/capacity.md")?;
    let (before, rest) = guide.split_once(FENCES[0]).ok_or_else(|| anyhow!("no example"))?;
    let (_, after) = rest.split_once(FENCES[1]).ok_or_else(|| anyhow!("no end of the example"))?;
    let workload = plan_file::parse(EXAMPLE).map_err(|wrong| anyhow!("{wrong:?}"))?;
    let printed = report::text(&workload, &capacity::CapacityPlan::of(&workload), None);
    let place = |start: &str| printed.lines().position(|line| line.starts_with(start));
    let (disk, memory) = (place("disk per node").unwrap_or_default(), place("memory").unwrap_or_default());
    let top = printed.lines().take(disk + 5).chain(["…", ""]);
    let shown: String = top.chain(printed.lines().skip(memory).take(1)).map(|line| format!("{line}\n")).collect();
    golden_files::check("docs/guides/capacity.md", &format!("{before}{}{shown}…\n{}{after}", FENCES[0], FENCES[1]))
}

#[test]
fn a_plan_that_fails_prints() -> anyhow::Result<()> {
    let text = EXAMPLE.replace("keys_per_day = 3_000_000", "keys_per_day = 80_000_000_000");
    let text = text.replace("nodes = 3 ", "nodes = 1 ");
    check("file-failed", &plan_file::parse(&text).map_err(|wrong| anyhow!("{wrong:?}"))?, None)
}

#[test]
fn what_nodes_show_prints() -> anyhow::Result<()> {
    let before = Node::default();
    let after = Node { at_s: START_S + 160, keys: 1_600, replays: 110, ..Node::default() };
    let observed = observed(&[before, after]).map_err(|why| anyhow!(why))?;
    check("metrics", &observed.workload, Some(&observed))
}

#[test]
fn rates_come_from_two_samples_or_the_start() {
    let single = observed(&[Node::default()]).unwrap();
    let [endpoint] = single.workload.endpoints.as_slice() else { panic!("{single:?}") };
    assert_eq!((endpoint.keys_per_day, endpoint.replays_per_key), (864_000.0, 0.05), "1,000 keys in 100 s");
    assert_eq!((endpoint.envelope_bytes, endpoint.retention_ms, endpoint.peak_factor), (700, 7 * 86_400_000, 4.0));
    assert_eq!(single.workload.nodes, 3);
    assert_eq!(single.workload.partitions.map(|count| count.get().get()), Some(16));
    let now = single.node_state;
    assert_eq!((now.records_at_least, now.records_at_most, now.stored_bytes), (16_000, 24_000, 16_000_000));
    // The order of the pages does not matter.
    let after = Node { at_s: START_S + 160, keys: 1_600, replays: 110, ..Node::default() };
    let twice = observed(&[after, Node::default()]).unwrap();
    let [endpoint] = twice.workload.endpoints.as_slice() else { panic!("{twice:?}") };
    assert_eq!((endpoint.keys_per_day, endpoint.replays_per_key), (864_000.0, 0.1), "600 keys in 60 s");
}

#[test]
fn what_nodes_apply_is_the_same_and_what_they_answer_adds_up() {
    let node = |id, keys, replays| Node { id, keys, replays, ..Node::default() };
    let three = observed(&[node(1, 1_000, 50), node(2, 996, 70), node(3, 1_000, 80)]).unwrap();
    let [endpoint] = three.workload.endpoints.as_slice() else { panic!("{three:?}") };
    assert_eq!((endpoint.keys_per_day, endpoint.replays_per_key), (864_000.0, 0.2));
    assert!(!three.notes.iter().any(|note| note.contains("not counted")), "{:?}", three.notes);
    let two = observed(&[node(1, 1_000, 50), node(2, 996, 70)]).unwrap();
    assert!(two.notes.iter().any(|note| note.contains("the region has 3 nodes, and the metrics are from 2")));
}

#[test]
fn invalid_samples_are_refused() {
    let node = Node::default;
    let without = |name: &str| {
        let lines = node()
            .text()
            .lines()
            .filter(|line| !line.contains(name))
            .map(|line| format!("{line}\n"))
            .collect::<String>();
        let page = MetricsPage::parse(&lines).unwrap();
        ObservedWorkload::of(&[MetricSample { source: "page".to_owned(), at_unix_ms: None, page }], ASSUMED).map(|_| ())
    };
    let refused = |nodes: &[Node]| observed(nodes).map(|_| ());
    let later = || Node { at_s: START_S + 160, ..node() };
    let cases = [
        (without("holdfast_node_info"), "page has no holdfast_node_info: it is not from a Holdfast node"),
        (without("process_start_time_seconds"), "page has no process_start_time_seconds: save the whole page"),
        (without("holdfast_log_time_seconds"), "page has no holdfast_log_time_seconds: save the whole page"),
        (without("holdfast_applied_records_total"), "no key was granted in the 100s since node 1 started"),
        (
            refused(&[node(), Node { id: 2, cluster: "other", ..node() }]),
            "page-1 is from cluster pay, and page-2 from other",
        ),
        (refused(&[node(), Node { started_s: START_S + 50, ..later() }]), "node 1 restarted between page-1 and page-1"),
        (refused(&[node(), node()]), "the samples of node 1 are 0 s apart: rates need 10 s or more"),
        (refused(&[Node { at_s: START_S + 5, ..node() }]), "node 1 started 5 s ago: rates need 10 s or more"),
        (refused(&[node(), later()]), "no key was granted in the 1m between two samples of node 1"),
        (refused(&[Node { keys: 2, ..node() }]), "no key of POST /v1/charges was completed in that time"),
        (refused(&[Node { endpoint: "", ..node() }]), "endpoint \"\" in the metrics: endpoint has 0 bytes"),
        (refused(&[]), "no page was given"),
    ];
    for (result, expected) in cases {
        let message = result.err().unwrap_or_default();
        assert!(message.contains(expected), "{expected}: {message}");
    }
}

#[test]
fn a_node_with_little_in_tables_has_no_estimated_size() {
    let mut observed = observed(&[Node::default()]).unwrap();
    let text = |observed: &ObservedWorkload| {
        report::text(&observed.workload, &capacity::CapacityPlan::of(&observed.workload), Some(observed))
    };
    assert!(text(&observed).contains("about 16,000 to 24,000 records: 666 to 1,000 bytes each; the plan assumes"));
    observed.node_state.unwritten_bytes = observed.node_state.stored_bytes;
    assert!(text(&observed).contains("records: too few of them are in tables to estimate their size\n"));
}

#[test]
fn assumptions_are_reported() {
    let unknown = observed(&[Node { severity: "", endpoint: "(other)", ..Node::default() }]).unwrap();
    for expected in ["number of metric labels", "high is assumed", "kept for 3d (high)", "4 times that (--peak"] {
        assert!(unknown.notes.iter().any(|note| note.contains(expected)), "{expected}: {:?}", unknown.notes);
    }
    let given = Assumptions { peak_factor: 9.0, retention_ms: Some(3_600_000) };
    let given = ObservedWorkload::of(&[Node::default().look()], given).unwrap();
    assert!(!given.notes.iter().any(|note| note.contains("--retention")), "{:?}", given.notes);
    assert!(given.workload.endpoints.iter().all(|endpoint| endpoint.retention_ms == 3_600_000));
}

#[test]
fn a_workload_that_is_printed_is_read_back() {
    let mut observed = observed(&[Node { endpoint: "POST \"\\v1\"", ..Node::default() }]).unwrap();
    let read = plan_file::parse(&report::file(&observed.workload, Some(&observed)));
    assert_eq!(read.as_ref(), Ok(&observed.workload));
    observed.workload.partitions = None;
    assert_eq!(plan_file::parse(&report::file(&observed.workload, None)), Ok(observed.workload));
}

/// Serves the same response to every request until the test ends.
fn serve(status: &'static str, body: String) -> std::io::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let serving = move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { return };
            let mut head = [0; 4_096];
            let _read = stream.read(&mut head);
            let length = body.len();
            let head = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n");
            let _written = stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(body.as_bytes()));
        }
    };
    drop(std::thread::Builder::new().name("pages".to_owned()).spawn(serving)?);
    Ok(format!("http://{address}/metrics"))
}

#[test]
fn commands_end_as_documented() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let file = |name: &str, text: &str| -> anyhow::Result<String> {
        let path = dir.path().join(name);
        std::fs::write(&path, text)?;
        Ok(path.display().to_string())
    };
    let good = file("good.toml", EXAMPLE)?;
    let failed = file("failed.toml", &EXAMPLE.replace("keys_per_day = 3_000_000", "keys_per_day = 80_000_000_000"))?;
    let misspelt = file("misspelt.toml", &EXAMPLE.replace("keys_per_day", "keys_pro_day"))?;
    let large = file("large.toml", &" ".repeat(limits::MAX_PLAN_FILE_BYTES as usize + 1))?;
    let before = file("before.txt", &Node::default().text())?;
    let after = file("after.txt", &Node { at_s: START_S + 160, keys: 1_600, ..Node::default() }.text())?;
    let html = file("html.txt", "<html>")?;
    // The node started in 1970, long before the current time.
    let old = Node { started_s: 1, ..Node::default() }.text();
    let (node, missing) = (serve("200 OK", old)?, serve("404 Not Found", String::new())?);
    let endless = serve("200 OK", "a 1\n".repeat(limits::MAX_METRICS_PAGE_BYTES / 4 + 1))?;
    let cases: Vec<(Vec<&str>, Exit)> = vec![
        (vec!["--file", &good], Exit::Ok),
        (vec!["--file", &good, "--output", "json"], Exit::Ok),
        (vec!["--file", &failed], Exit::Failed),
        (vec!["--file", &misspelt], Exit::Usage),
        (vec!["--file", &large], Exit::Usage),
        (vec!["--file", "missing.toml"], Exit::Usage),
        (vec!["--metrics", &before], Exit::Ok),
        (vec!["--metrics", &before, "--metrics", &after, "--peak-factor", "9", "--retention", "7d"], Exit::Ok),
        (vec!["--metrics", &before, "--print-file"], Exit::Ok),
        (vec!["--metrics", &before, "--over", "10s"], Exit::Usage),
        (vec!["--metrics", &html], Exit::Failed),
        (vec!["--metrics", "missing.txt"], Exit::Usage),
        (vec!["--metrics", &node], Exit::Ok),
        (vec!["--metrics", &node, "--output", "json"], Exit::Ok),
        (vec!["--metrics", &missing], Exit::Failed),
        (vec!["--metrics", &endless], Exit::Failed),
        (vec!["--metrics", "http://127.0.0.1:1"], Exit::Unavailable),
        (vec!["--metrics", "ftp://127.0.0.1:1"], Exit::Usage),
        (vec![], Exit::Usage),
        (vec!["--file", &good, "--metrics", &before], Exit::Usage),
        (vec!["--file", &good, "--over", "60s"], Exit::Usage),
        (vec!["--metrics", &before, "--over", "5s"], Exit::Usage),
        (vec!["--metrics", &before, "--peak-factor", "0"], Exit::Usage),
        (vec!["--metrics", &before, "--retention", "0s"], Exit::Usage),
        ([["--metrics", &before]; limits::MAX_METRICS_PAGES + 1].concat(), Exit::Usage),
    ];
    for (arguments, exit) in cases {
        let line = [&["holdfast", "ctl", "plan", "capacity"][..], &arguments].concat();
        let code = crate::cli::main(line.iter().map(std::ffi::OsString::from));
        assert_eq!(code, exit.code(), "{arguments:?}");
    }
    Ok(())
}
