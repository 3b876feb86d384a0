//! Runs the benchmark against a correct fake node, and against one with a single fault at a time.

use super::*;
use crate::cli::bench::stats::Operation;
use crate::cli::fake_node::{FakeNode, Fault};
use crate::cli::output::Output;

fn plan(fake: &FakeNode, pacing: Pacing) -> anyhow::Result<BenchPlan> {
    Ok(BenchPlan {
        attempts: 1,
        targets: vec![fake.address.to_string().parse().map_err(anyhow::Error::msg)?],
        credentials: Credentials::default(),
        transport: Transport::Unary,
        pacing,
        warmup: Duration::from_millis(20),
        concurrency: 8,
        connections: 2,
        threads: 2,
        body_bytes: 100,
        replay_share: 0.5,
        is_scoped: false,
        tenant: TenantId::parse("bench")?,
        seed: random_seed(),
    })
}

/// Runs a load, and returns the exit code, the text and the JSON document of its report.
fn run_plan(plan: &BenchPlan) -> anyhow::Result<(Exit, String, serde_json::Value)> {
    let measured = load_generator::run(plan).map_err(|problem| problem.error)?;
    let report = report::BenchReport { plan, measured: &measured, fsync_baseline: None };
    Ok((report.exit(), report.text(), report.document()))
}

#[test]
fn a_correct_node_passes_and_every_cycle_is_counted() -> anyhow::Result<()> {
    passes(Transport::Unary, "unary")?;
    passes(Transport::Session, "session")
}

fn passes(transport: Transport, name: &str) -> anyhow::Result<()> {
    let fake = FakeNode::start(Fault::None)?;
    let plan = BenchPlan { transport, ..plan(&fake, Pacing::ClosedCount(501))? };
    let (exit, text, document) = run_plan(&plan)?;
    assert_eq!(exit, Exit::Ok, "{text}");
    assert_eq!(document["transport"], name);
    assert_eq!(document["cycles"], 501);
    assert_eq!(document["operations"]["reserve"]["count"], 501);
    assert_eq!(document["operations"]["complete"]["count"], 501);
    assert!((240..=260).contains(&document["operations"]["replay"]["count"].as_u64().unwrap_or_default()), "{text}");
    assert_eq!(document["wrong"]["count"], 0);
    assert!(document["cycles_per_s"].as_f64().is_some_and(|rate| rate > 0.0));
    assert!(document["operations"]["cycle"]["p99_9_us"].as_u64().is_some_and(|us| us > 0));
    assert!(text.contains("wrong answers  none") && text.contains("501 cycles"), "{text}");
    Ok(())
}

/// Each planted fault must be reported, and must end the command with exit code 1.
#[test]
fn faults_are_caught_and_named() -> anyhow::Result<()> {
    let faults = [
        (Fault::WrongByte, "the replayed body has"),
        (Fault::DoubleGrant, "double grant"),
        (Fault::InProgress, "reserve of a completed key returned in_progress"),
        (Fault::Late, "recorded as late"),
    ];
    for ((fault, expected), transport) in
        faults.into_iter().zip([Transport::Unary, Transport::Session].into_iter().cycle())
    {
        let fake = FakeNode::start(fault)?;
        let (exit, text, document) = run_plan(&BenchPlan { transport, ..plan(&fake, Pacing::ClosedCount(40))? })?;
        assert_eq!(exit, Exit::Failed, "{fault:?}: {text}");
        let names_key = text.as_bytes().windows(36).any(|word| uuid::Uuid::try_parse_ascii(word).is_ok());
        assert!(text.contains(expected) && names_key, "{fault:?}: {text}");
        assert!(document["wrong"]["count"].as_u64().is_some_and(|count| count >= 20), "{fault:?}: {document}");
        assert!(document["wrong"]["first"].as_array().is_some_and(|named| (1..=5).contains(&named.len())));
    }
    Ok(())
}

#[test]
fn failures_are_counted_by_their_code() -> anyhow::Result<()> {
    let fake = FakeNode::start(Fault::Overloaded)?;
    let (exit, text, document) = run_plan(&plan(&fake, Pacing::ClosedFor(Duration::from_millis(100)))?)?;
    assert_eq!(exit, Exit::Unavailable, "no cycle was completed: {text}");
    assert_eq!(document["errors"][0]["operation"], "complete");
    assert_eq!(document["errors"][0]["code"], "overloaded");
    assert!(document["errors"][0]["count"].as_u64().is_some_and(|count| count > 0));
    Ok(())
}

#[test]
fn an_open_loop_keeps_its_schedule() -> anyhow::Result<()> {
    let fake = FakeNode::start(Fault::None)?;
    let pacing = Pacing::Open { per_second: 1_000.0, duration: Duration::from_millis(300) };
    let (exit, text, document) = run_plan(&plan(&fake, pacing)?)?;
    assert_eq!(exit, Exit::Ok, "{text}");
    let started = document["operations"]["reserve"]["count"].as_u64().unwrap_or_default();
    let not_started = document["not_started"].as_u64().unwrap_or_default();
    assert!((299..=301).contains(&(started + not_started)), "nothing is dropped: {document}");
    assert_eq!(document["start_lag"]["count"], started);
    assert_eq!(document["mode"], "open");
    Ok(())
}

/// A node that stalls delays every scheduled cycle. A benchmark that measured only the calls that it sent would not
/// show it.
#[test]
fn what_a_stall_kept_from_starting_is_counted() -> anyhow::Result<()> {
    let fake = FakeNode::start(Fault::Silent)?;
    let pacing = Pacing::Open { per_second: 1_000.0, duration: Duration::from_millis(200) };
    let mut plan = plan(&fake, pacing)?;
    plan.threads = 1;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let tally = tokio::task::LocalSet::new()
        .block_on(&runtime, load_generator::run_first_thread(&plan, Duration::from_secs(1)))?;
    // Eight of the twenty cycles of the warm-up stay in progress; no measured one could start.
    assert_eq!(tally.not_started, 200);
    assert_eq!(tally.latencies(Operation::Reserve).len(), 0);
    Ok(())
}

#[test]
fn connections_grow_with_the_clients() {
    let cases = [(1, 1, 1), (64, 1, 1), (256, 4, 1), (512, 8, 2), (4_096, 8, 8), (16_384, 16, 16)];
    for (concurrency, unary, session) in cases {
        assert_eq!(default_connections(concurrency, Transport::Unary), unary, "{concurrency}");
        assert_eq!(default_connections(concurrency, Transport::Session), session, "{concurrency}");
    }
}

#[test]
fn the_flags_make_a_plan_or_say_what_does_not_go_together() -> anyhow::Result<()> {
    let bench = |concurrency, connections| Bench {
        attempts: 1,
        asking: CommonArgs {
            credentials: Default::default(),
            address: Address::DEFAULT.parse().expect("the default address parses"),
            output: Output::Text,
        },
        target: Vec::new(),
        session: false,
        concurrency,
        duration: Duration::from_secs(1),
        cycles: None,
        warmup: Duration::ZERO,
        rate: None,
        body_bytes: 1,
        replay_share: 0.0,
        connections,
        threads: Some(64),
        tenant: TenantId::parse("bench").expect("the tenant is valid"),
        scoped: false,
        floor_dir: None,
    };
    let message = bench(4_096, Some(2)).plan(1).map_or_else(|problem| problem.line(), |_| "accepted".to_owned());
    assert!(message.contains("--concurrency 4096 over --connections 2 is 2048"), "{message}");
    let plan = bench(3, Some(8)).plan(1).map_err(|problem| problem.error)?;
    assert_eq!(
        (plan.connections, plan.threads),
        (3, 3),
        "no connection without a client, no thread without a connection"
    );
    Ok(())
}

#[test]
fn an_unreachable_node_is_exit_code_3() -> anyhow::Result<()> {
    // It refuses connections, and keeps the port from the nodes of other tests.
    let socket = tokio::net::TcpSocket::new_v4()?;
    socket.bind("127.0.0.1:0".parse()?)?;
    let address = socket.local_addr()?;
    let code = |arguments: &[&str]| {
        let arguments = ["holdfast"].iter().chain(arguments).map(std::ffi::OsString::from).collect::<Vec<_>>();
        crate::cli::main(arguments)
    };
    let url = format!("http://{address}");
    let unavailable = Exit::Unavailable.code();
    assert_eq!(code(&["bench", "--address", &url]), unavailable);
    assert_eq!(code(&["ctl", "--address", &url, "status"]), unavailable);
    Ok(())
}
