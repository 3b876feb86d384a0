//! Generates the load on threads that share nothing: each has its own connections, clients and counters. The clients of
//! a thread are tasks of one single-threaded runtime, so an answer wakes its client without crossing cores, and most of
//! the machine's capacity is left to the node.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use holdfast_client::client::{Client, codes};
use tokio::task::{JoinSet, LocalSet};

use crate::base::clock::monotonic;
use crate::cli::bench::BenchPlan;
use crate::cli::bench::cycle::{self, CycleResult, ThreadState};
use crate::cli::bench::dataset::Dataset;
use crate::cli::bench::schedule::{Schedule, share_of_thread};
use crate::cli::bench::stats::{Operation, Stats};
use crate::cli::client::{NodeConnection, access_advice};
use crate::cli::exit::CommandError;

/// Pause of a closed-loop client after a failure, so that a node that is down is not flooded.
const FAILURE_PAUSE: Duration = Duration::from_millis(10);
/// The run fails if no answer arrives for this long while calls are in progress. A node answers or refuses within ten
/// seconds.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of one call. Longer than `STALL_TIMEOUT`, which detects a node that does not answer at all.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of a thread is stored above these bits of its keys' numbers.
const KEY_NUMBER_BITS: u32 = 48;

/// Runs the load to its end.
///
/// # Errors
/// If the node cannot be reached, or stops answering.
pub(super) fn run(plan: &BenchPlan) -> Result<Stats, CommandError> {
    let threads = std::thread::scope(|scope| {
        let started: Vec<_> = (0..plan.threads)
            .map(|index| {
                let builder = std::thread::Builder::new().name(format!("bench-{index}"));
                builder.spawn_scoped(scope, move || run_thread(plan, index))
            })
            .collect();
        let joined = started.into_iter().map(|started| {
            let thread = started.context("cannot start a thread")?;
            thread.join().map_err(|_| anyhow!("a thread of the load panicked"))?
        });
        joined.collect::<Result<Vec<_>, CommandError>>()
    })?;
    let mut stats = Stats::new();
    threads.into_iter().for_each(|thread| stats.add(thread));
    Ok(stats)
}

fn run_thread(plan: &BenchPlan, index: usize) -> Result<Stats, CommandError> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start a runtime")?;
    LocalSet::new().block_on(&runtime, async {
        let client = connect(plan, index).await?;
        let shared = new_thread_state(plan, index)?;
        tokio::select! {
            ended = run_load(plan, index, client, &shared) => ended?,
            () = wait_for_stall(&shared) => return Err(CommandError::unavailable(anyhow!(
                "{} returned no response for {} s: see `holdfast ctl status`", plan.targets(), STALL_TIMEOUT.as_secs()
            ))),
        }
        Ok(stats(&shared))
    })
}

/// Creates the shared state of a thread's clients. The warm-up begins now.
fn new_thread_state(plan: &BenchPlan, index: usize) -> anyhow::Result<Rc<ThreadState>> {
    let schedule = Schedule::new(plan.pacing, plan.warmup, (index, plan.threads)).context("cannot make a timer")?;
    Ok(Rc::new(ThreadState {
        source: Dataset::new(plan.tenant.as_str(), plan.seed, plan.body_bytes).scoped(plan.is_scoped),
        replay_share: plan.replay_share,
        retries_calls: plan.attempts > 1,
        last_end: Cell::new(schedule.measure_from),
        schedule,
        tally: RefCell::new(Stats::new()),
        answers: Cell::new(0),
        in_flight: Cell::new(0),
        next: Cell::new((index as u64) << KEY_NUMBER_BITS),
    }))
}

/// Takes the counters of a thread.
fn stats(shared: &ThreadState) -> Stats {
    let mut stats = shared.tally.replace(Stats::new());
    stats.not_started = shared.schedule.not_started();
    stats.elapsed = shared.last_end.get().since(shared.schedule.measure_from);
    stats.cycles_per_s = stats.latencies(Operation::Cycle).len() as f64 / stats.elapsed.as_secs_f64().max(1e-6);
    stats
}

/// Runs the load of the first thread, at most for `give_up`, and returns its counters.
#[cfg(test)]
pub(super) async fn run_first_thread(plan: &BenchPlan, give_up: Duration) -> anyhow::Result<Stats> {
    let client = connect(plan, 0).await.map_err(|problem| problem.error)?;
    let shared = new_thread_state(plan, 0)?;
    if let Ok(ended) = tokio::time::timeout(give_up, run_load(plan, 0, client, &shared)).await {
        ended?;
    }
    Ok(stats(&shared))
}

/// Connects a thread.
async fn connect(plan: &BenchPlan, index: usize) -> Result<Client, CommandError> {
    let connections = share_of_thread(plan.connections as u64, index, plan.threads).max(1);
    let client = plan
        .credentials
        .configure(Client::builder())
        .nodes(plan.targets.iter().map(ToString::to_string))
        .transport(plan.transport)
        .connections(usize::try_from(connections).unwrap_or(usize::MAX))
        .attempts(plan.attempts)
        .attempt_timeout(CALL_TIMEOUT)
        .deadline(CALL_TIMEOUT)
        .connect();
    let error = match client.await {
        Ok(client) => return Ok(client),
        Err(error) => error,
    };
    if let Some(target) = plan.targets.last() {
        // Its error names the flag to set, which the client does not know.
        NodeConnection::open(target, &plan.credentials, CALL_TIMEOUT).await?;
    }
    if codes::is_access_denied(error.code()) {
        return Err(anyhow!("{} answers {error}{}", plan.targets(), access_advice(error.code())).into());
    }
    Err(CommandError::unavailable(anyhow!("{}: start a node, or set --address", error.message())))
}

/// Runs the clients of a thread until the schedule ends.
async fn run_load(plan: &BenchPlan, index: usize, client: Client, shared: &Rc<ThreadState>) -> anyhow::Result<()> {
    let mut clients = JoinSet::new();
    for _ in 0..share_of_thread(plan.concurrency as u64, index, plan.threads) {
        clients.spawn_local(run_client(client.clone(), Rc::clone(shared)));
    }
    while let Some(ended) = clients.join_next().await {
        ended.context("a client of the load panicked")?.context("cannot wait on a timer")?;
    }
    Ok(())
}

/// Runs one cycle after the other, when the schedule says so.
async fn run_client(client: Client, shared: Rc<ThreadState>) -> std::io::Result<()> {
    let is_open = shared.schedule.is_open();
    while let Some(start) = shared.schedule.next().await? {
        if is_open && start.measured {
            shared.tally.borrow_mut().record_start_delay(monotonic().since(start.at));
        }
        let ended = cycle::run(&client, &shared, start).await;
        if !is_open && ended == CycleResult::Failed {
            tokio::time::sleep(FAILURE_PAUSE).await;
        }
    }
    Ok(())
}

/// Returns when no answer has arrived for too long while calls are in progress.
async fn wait_for_stall(shared: &ThreadState) {
    const LOOK: Duration = Duration::from_secs(1);
    let mut seen = shared.answers.get();
    let mut silent = Duration::ZERO;
    while silent < STALL_TIMEOUT {
        tokio::time::sleep(LOOK).await;
        let answers = shared.answers.get();
        let due = shared.in_flight.get() > 0;
        silent = if due && answers == seen { silent.saturating_add(LOOK) } else { Duration::ZERO };
        seen = answers;
    }
}
