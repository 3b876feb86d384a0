//! Random faults: a seed determines what happens to a cluster, and what its services do meanwhile. The result is
//! checked once all faults are repaired.
//!
//! Each run reports what occurred in it: a run without a failover, an unreplicated tail and a key in doubt proves
//! nothing about them.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::AddAssign;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use holdfast::rules::cluster_config::state::AllowedTenants;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::checker::{Ledger, RunRecord, check};
use super::fault_schedule::{FaultCounts, FaultSchedule};
use super::regions::{FAILOVER, THREE, create_tenants, grant_apart};
use super::services::{EffectLog, ServicePool};
use super::trace::Trace;
use super::world::{Setting, SimulationResult, World, run};
use super::{environment, mistakes, region};
use crate::history::KeyId;
use crate::{client, clock, harness, payload, soak};

/// Number of seeds in `make test`.
const SEEDS: u32 = 30;
/// A seed with several regions, two of which are cut off or lost.
const EVENTFUL: u64 = 6;
/// Concurrent services.
const SERVICES: u32 = 5;
/// How often the test checks whether the cluster was created.
const LOOK: Duration = Duration::from_millis(200);
/// How many times the conflicts are read, once a second: the regions need some time to merge their records.
const LOOKS: u32 = 10;
/// How long after the last fault all keys are requested again, by the wall clocks.
const LATE: Duration = Duration::from_secs(50 * 60);
/// Default duration of a soak run in minutes. `MINUTES` replaces it.
const MINUTES: u32 = 10;

/// What occurred in one or more runs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Coverage {
    /// Homes that another region took over.
    takeovers: usize,
    /// Nodes that lost power and returned.
    restarts: usize,
    /// Requests whose key was in doubt.
    doubt: usize,
    /// Those of them whose key was completed, in an unreplicated tail.
    tail: usize,
    /// Keys with a conflict.
    conflicts: usize,
}

impl Coverage {
    fn each(&self) -> [(&'static str, usize); 5] {
        let Self { takeovers, restarts, doubt, tail, conflicts } = *self;
        [
            ("failovers", takeovers),
            ("restarts", restarts),
            ("keys in doubt", doubt),
            ("completions in a tail", tail),
            ("conflicts", conflicts),
        ]
    }

    /// What did not occur.
    fn missing(&self) -> Vec<&'static str> {
        self.each().into_iter().filter_map(|(what, count)| (count == 0).then_some(what)).collect()
    }
}

impl AddAssign for Coverage {
    fn add_assign(&mut self, other: Self) {
        self.takeovers += other.takeovers;
        self.restarts += other.restarts;
        self.doubt += other.doubt;
        self.tail += other.tail;
        self.conflicts += other.conflicts;
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.each().map(|(what, count)| format!("{count} {what}")).join(", "))
    }
}

/// Waits until the cluster was created, and a region acts for every home.
async fn until_cluster_serves(world: &World) -> anyhow::Result<()> {
    let (homes, partitions) = (world.setting.homes().len(), usize::from(world.setting.partitions));
    let address = world.api(world.nodes().take(world.setting.founders).last().context("no nodes")?)?;
    loop {
        let mut reservations = ReservationsClient::new(client::channel(address)?);
        let known = reservations.epochs(api::EpochsRequest {}).await.map(|answer| answer.into_inner().epochs.len());
        if known.is_ok_and(|known| known == homes * partitions) {
            return Ok(());
        }
        sleep(LOOK).await;
    }
}

/// The keys with conflicts, according to any node. `None` if there is one region.
async fn ledger(world: &World, books: &EffectLog) -> anyhow::Result<Option<Ledger>> {
    if !world.setting.has_several_regions() {
        return Ok(None);
    }
    let numbers: BTreeMap<&str, KeyId> = books.keys.iter().map(|key| key.text.as_str()).zip((0..).map(KeyId)).collect();
    let mut ledger = Ledger::new();
    for node in world.nodes() {
        for conflict in client::open_conflicts(world.api(node)?, world.setting.partitions).await? {
            let key = numbers.get(conflict.key.as_str()).with_context(|| format!("unknown key {}", conflict.key))?;
            let named = ledger.entry(*key).or_default();
            named.ran.extend(conflict.ran.iter().map(payload::digest));
            named.ids.insert(conflict.id);
        }
    }
    Ok(Some(ledger))
}

/// Runs services during `meanwhile`, retries all their keys, and checks the result.
pub(super) async fn work(
    world: &World,
    meanwhile: impl AsyncFnOnce() -> anyhow::Result<FaultCounts>,
) -> anyhow::Result<Coverage> {
    work_in(&ServicePool::new(world), meanwhile).await
}

/// Like [`work`], with a pool to which `meanwhile` may add services.
async fn work_in(
    crowd: &Rc<ServicePool>,
    meanwhile: impl AsyncFnOnce() -> anyhow::Result<FaultCounts>,
) -> anyhow::Result<Coverage> {
    let world = &crowd.world;
    until_cluster_serves(world).await?;
    grant_apart(world).await?;
    create_tenants(world).await?;
    let mut services = JoinSet::new();
    for number in 0..SERVICES {
        services.spawn_local(crowd.service(u64::from(number)).run());
    }
    let marks = meanwhile().await?;
    crowd.end();
    while let Some(ended) = services.join_next().await {
        ended??;
    }
    // Callers retry much later. After a longer step, log time would wait for an operator.
    environment::skip(LATE);
    let keys = u32::try_from(crowd.books.borrow().keys.len())?;
    for number in 0..SERVICES {
        let mut service = crowd.service(u64::from(SERVICES + number));
        services.spawn_local(async move {
            for key in (number..keys).step_by(SERVICES as usize) {
                service.retry_until_completed(KeyId(key)).await?;
            }
            Ok(())
        });
    }
    while let Some(ended) = services.join_next().await {
        ended??;
    }
    let mut books = crowd.books.take();
    books.history.events = world.events();
    ensure!(books.unexpected_failures.is_empty(), "unexpected failures: {:#?}", books.unexpected_failures);
    let (mut broken, mut conflicts) = (Vec::new(), 0);
    for look in 0..LOOKS {
        let ledger = ledger(world, &books).await?;
        conflicts = ledger.as_ref().map_or(0, Ledger::len);
        let (severity, ledger) = (world.setting.acts_as(), ledger.as_ref());
        let unreplicated_ns = marks.unreplicated_ns.clone();
        broken =
            check(&RunRecord { books: &books, severity, ledger, is_given_up: marks.given_up > 0, unreplicated_ns });
        if broken.is_empty() {
            break;
        }
        sleep(Duration::from_secs(1)).await;
        // All regions may have replayed one answer while a better completion of a `local` key was still unreplicated.
        // Without newer replays, that completion would be neither the last answer nor in the ledger, and look lost.
        crowd.books.replace(books);
        let mut service = crowd.service(u64::from(2 * SERVICES + look));
        for key in ledger.into_iter().flat_map(Ledger::keys) {
            service.retry_until_completed(*key).await?;
        }
        books = crowd.books.take();
    }
    ensure!(broken.is_empty(), "{} broken promises:\n{}", broken.len(), broken.join("\n"));
    let FaultCounts { takeovers, restarts, .. } = marks;
    harness::report(&format!("  {keys} keys, {} calls, {} effects", books.history.ops.len(), books.effects.len()));
    Ok(Coverage { takeovers, restarts, doubt: books.doubts, tail: books.hidden, conflicts })
}

/// Runs the simulation that a seed plans.
fn simulate_seed(seed: u64, trace: Trace) -> anyhow::Result<SimulationResult<Coverage>> {
    simulate(FaultSchedule::of(seed)?, trace)
}

fn simulate(fate: FaultSchedule, trace: Trace) -> anyhow::Result<SimulationResult<Coverage>> {
    let seed = fate.setting.seed;
    harness::report(&format!("seed {seed}: {fate:?}"));
    let began = clock::now();
    let setting = fate.setting.clone();
    let ran = run(setting, trace, async move |world| work(&world, async || fate.inject_all(&world).await).await);
    let ran = ran.with_context(|| {
        format!("SEED={seed} SEEDS=1 make test ARGS=random_faults repeats it, and TRACE=<directory> keeps every packet")
    })?;
    let took = clock::now() - began;
    let SimulationResult { digest, simulated, result: coverage } = &ran;
    harness::report(&format!("  {simulated:?} simulated within {took:?}, digest {digest:016x}: {coverage}"));
    Ok(ran)
}

#[test]
fn random_faults_break_no_promise() -> anyhow::Result<()> {
    let (first, count) = (harness::seed(1)?, harness::number("SEEDS", SEEDS)?);
    let mut covered = Coverage::default();
    for seed in first..first + u64::from(count) {
        covered += simulate_seed(seed, Trace::of(&format!("seed-{seed}"))?)?.result;
    }
    harness::report(&format!("{count} seeds: {covered}"));
    // Too few seeds have a tail to count on one, so the next test makes one.
    let missing = Coverage { tail: 1, ..covered }.missing();
    ensure!(count < SEEDS || missing.is_empty(), "{count} seeds without {missing:?}: they cover too little");
    Ok(())
}

#[test]
fn a_completion_in_an_unreplicated_tail_breaks_no_promise() -> anyhow::Result<()> {
    let setting = Setting { tenants: AllowedTenants::Registered, ..Setting::new(harness::seed(1)?, THREE) };
    let ran = run(setting, Trace::of("tail")?, async |world| {
        let crowd = ServicePool::new(&world);
        let lose_a_tail = async || {
            let mut service = crowd.service(u64::from(2 * SERVICES));
            sleep(Duration::from_secs(3)).await;
            world.links(&[1], turmoil::partition);
            let key = service.complete_at(1).await?;
            sleep(FAILOVER).await;
            service.serve_at(2, key).await;
            world.links(&[1], turmoil::repair);
            Ok(FaultCounts::default())
        };
        work_in(&crowd, lose_a_tail).await
    })?;
    ensure!(ran.result.tail > 0, "the completed key was not in doubt: {}", ran.result);
    Ok(())
}

/// A region that is cut off commits a grant of a `global` key, cannot return it, and lets it lapse.
#[test]
fn an_unknown_outcome_that_the_next_region_lacks_is_not_reported() -> anyhow::Result<()> {
    simulate_seed(1_798_229_407, Trace::default()).map(drop)
}

#[test]
fn a_seed_repeats_its_run() -> anyhow::Result<()> {
    let struck = FaultSchedule::of(EVENTFUL)?.fault_names();
    ensure!(struck.len() == 2, "too little or too much befalls seed {EVENTFUL}: {struck:?}");
    let seed = harness::seed(EVENTFUL)?;
    let digest = |name| -> anyhow::Result<u64> {
        let mut fate = FaultSchedule::of(seed)?;
        // Frequent scrubs cause snapshots, into whose files RocksDB writes a session id that no seed determines.
        fate.setting.scrub_interval = region(seed).scrub_interval;
        Ok(simulate(fate, Trace::whole(name)?)?.digest)
    };
    assert_eq!(digest("first")?, digest("again")?);
    Ok(())
}

/// The planted bug: all disks lose data that they had synced, at the same moment, so that no node misses anything.
#[test]
fn disks_that_lose_synced_writes_are_detected() -> anyhow::Result<()> {
    let ran = run(region(harness::seed(1)?), Trace::default(), async |world| {
        work(&world, async || {
            let nodes: Vec<u64> = world.nodes().collect();
            sleep(Duration::from_secs(3)).await;
            world.keep(&nodes).await;
            sleep(Duration::from_secs(5)).await;
            world.forget(&nodes).await;
            world.start(&nodes).await;
            sleep(Duration::from_secs(3)).await;
            Ok(FaultCounts::default())
        })
        .await
    });
    let Err(found) = ran else { bail!("the lost writes were not detected") };
    let found = format!("{found:#}");
    for rule in ["CompletionLost", "Unwarned"] {
        ensure!(found.contains(rule), "no {rule} in: {found}");
    }
    Ok(())
}

/// Runs new seeds until one of them breaks a promise, or `MINUTES` are over. In every second one an operator makes a mistake.
#[test]
fn soak_simulation_of_seed_after_seed() -> anyhow::Result<()> {
    let Some(out) = soak::out() else { return Ok(()) };
    let first = harness::seed(clock::wall_unix_ms())?;
    let (started, minutes) = (clock::now(), harness::number("MINUTES", MINUTES)?);
    let (mut seed, mut simulated, mut covered) = (first, Duration::ZERO, Coverage::default());
    while clock::now() - started < Duration::from_secs(60 * u64::from(minutes)) {
        let simulate = if seed % 2 == 0 { simulate_seed } else { mistakes::simulate_seed };
        let ran = simulate(seed, Trace::default())?;
        covered += ran.result;
        simulated += ran.simulated;
        seed += 1;
    }
    let (seeds, took) = (seed - first, (clock::now() - started).as_secs_f64() / 60.0);
    let figures = format!(
        "{seeds} seeds from {first} on in {took:.1} minutes, {:.1} a minute; {:.1} hours simulated: {covered}\n",
        seeds as f64 / took,
        simulated.as_secs_f64() / 3_600.0,
    );
    std::fs::write(out.join("simulation.txt"), &figures)?;
    harness::report(&figures);
    Ok(())
}
