//! An operator declares a region lost and replaces it, under load and beside cuts. Every key has to get an answer
//! afterwards (P5). A seed determines which region is lost, who has voted on its last keys, and the cuts.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::future::{join_all, try_join_all};
use holdfast::rules::cluster_config::state::AllowedTenants;
use holdfast::rules::cluster_config::version::ClusterVersion;
use holdfast_client::proto::v1::Granted;
use holdfast_client::proto::v1::reserve_response::Outcome;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use tokio::time::{sleep, timeout};

use super::fault_schedule::FaultCounts;
use super::operator;
use super::orders::{receipt, uuid};
use super::regions::{Regions, granted, run_scenario_in};
use super::registration::until_all_are_up;
use super::seeds::work;
use super::trace::Trace;
use super::world::{Setting, World, host, run};
use crate::key_calls::{self, ReserveCall};
use crate::rng::SeededRng;
use crate::{clock, harness, soak};

/// Number of seeds in `make test`.
const SEEDS: u32 = 2;
/// Default duration of the soak run of `seeds`, in minutes. `MINUTES` replaces it.
const MINUTES: u32 = 10;
/// The soak run of this file takes a fifth as long.
const SOAK_PER_MINUTE: Duration = Duration::from_secs(12);
/// The node of the new region.
const SPARE: u64 = 4;
/// The last keys of the lost region: one for each remaining region, at each of three stages.
const LAST_KEYS: usize = 9;
/// The lease of their grants.
const LEASE_MS: u32 = 3_000;
/// The time in which a region replicates a change: a beat, and a round trip.
const REPLICATION_NS: u64 = 350_000_000;
/// Deadline for a step of the operator.
const STEP: Duration = Duration::from_secs(120);
/// Deadline for the answer to a key, from the end of the cuts.
const ANSWERED: Duration = Duration::from_secs(30);

/// A key that the lost region received, with its grant if one was returned.
type LastKey = (String, Option<Granted>);

/// One run.
struct Replacement {
    regions: Regions,
    random: SeededRng,
    lost: u64,
    /// The survivor that has voted on the last keys.
    voter: u64,
    /// The survivor that has not.
    unaware: u64,
}

impl Replacement {
    fn new(world: World) -> anyhow::Result<Self> {
        let mut random = SeededRng::new(world.setting.seed);
        let mut founders = [1, 2, 3];
        founders.shuffle(&mut random);
        let [lost, voter, unaware] = founders;
        Ok(Self { regions: Regions::new(world)?, random, lost, voter, unaware })
    }

    /// Follows the runbook, and retries some of the last keys with four voters, with three, and after a move of their
    /// home.
    async fn replace(&mut self) -> anyhow::Result<FaultCounts> {
        let world = &self.regions.world.clone();
        let at = self.voter;
        let old = world.region(self.lost).context("no such node")?;
        let new = world.region(SPARE).context("no such node")?;
        let (mut keys, unreplicated_ns) = self.lose_region().await?;
        let add = async {
            insist("the region is lost", async || declare_lost(world, at, old).await).await?;
            insist("the region is added", async || operator::add(world, at, new).await.map(drop)).await
        };
        self.beside_a_cut(&[self.voter, self.unaware], add).await?;
        world.start(&[SPARE]).await;
        operator::until_joined(world, at, new).await?;
        self.retry(&mut keys).await.context("the new region has joined")?;
        let remove = insist("the region is removed", async || {
            // Either is refused once it has taken effect, also if its response was lost.
            let _drained = operator::drain(world, at, old).await;
            let _declared = operator::declare_lost(world, at, old).await;
            operator::remove(world, at, old).await
        });
        self.beside_a_cut(&self.remaining(), remove).await?;
        self.retry(&mut keys).await.context("the lost region is removed")?;
        let index: usize = self.random.random_range(0..3);
        let to = self.remaining().get(index).copied().context("three regions remain")?;
        insist("the home is moved", async || self.regions.move_home(at, old, to).await).await?;
        self.retry(&mut keys).await.with_context(|| format!("its home is moved to node {to}"))?;
        Ok(FaultCounts { given_up: 1, unreplicated_ns, ..FaultCounts::default() })
    }

    const fn remaining(&self) -> [u64; 3] {
        [self.voter, self.unaware, SPARE]
    }

    /// Destroys a region right after its first grant of some keys. Returns them, and the time whose acknowledgements may
    /// be lost with it.
    async fn lose_region(&mut self) -> anyhow::Result<(Vec<LastKey>, Range<u64>)> {
        let world = &self.regions.world;
        until_all_are_up(world).await?;
        sleep(Duration::from_millis(self.random.random_range(0..1_000))).await;
        let cut_ns = clock::now_ns();
        turmoil::partition(host(self.lost), host(self.unaware));
        let client = self.regions.at(self.lost)?;
        let calls = (0..LAST_KEYS).map(async |_| {
            let key = uuid();
            let grant =
                timeout(Duration::from_secs(1), ReserveCall::new(&key, 1).lease_ms(LEASE_MS).granted(client)).await;
            turmoil::partition(host(self.lost), host(self.voter));
            (key, grant.ok().and_then(Result::ok))
        });
        let keys = join_all(calls).await;
        ensure!(keys.iter().any(|(_, grant)| grant.is_some()), "node {} has granted none of its last keys", self.lost);
        world.crash(&[self.lost]).await;
        // Connections to a lost region are refused, or get no response.
        let links = if self.random.random() { turmoil::repair } else { turmoil::partition };
        world.links(&[self.lost], links);
        world.retire(self.lost);
        Ok((keys, cut_ns - REPLICATION_NS..clock::now_ns() + 1))
    }

    /// Cuts the link between two of these nodes for a while, during a step of the operator or after it.
    async fn beside_a_cut(
        &mut self,
        nodes: &[u64],
        step: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let mut nodes = nodes.to_vec();
        nodes.shuffle(&mut self.random);
        let [one, other, ..] = nodes[..] else { bail!("a link has two ends") };
        let cut = async {
            sleep(Duration::from_millis(self.random.random_range(0..4_000))).await;
            self.regions.world.note(format!("nodes {one} and {other} are cut apart"));
            turmoil::partition(host(one), host(other));
            sleep(Duration::from_millis(self.random.random_range(200..5_000))).await;
            turmoil::repair(host(one), host(other));
        };
        tokio::join!(biased; cut, step).1
    }

    /// Takes a key for each remaining region, and retries it only there: a grant elsewhere would hide that it is stuck.
    async fn retry(&mut self, keys: &mut Vec<LastKey>) -> anyhow::Result<()> {
        let pause = Duration::from_millis(self.random.random_range(50..2_000));
        let retries = self.remaining().into_iter().zip(keys.drain(..3)).map(async |(node, (key, first))| {
            let client = self.regions.at(node)?;
            let end = clock::now() + ANSWERED;
            let grant = loop {
                match ReserveCall::new(&key, 2).send(client).await {
                    Ok(Outcome::Granted(grant)) => break grant,
                    other => ensure!(clock::now() < end, "{key} is stuck at node {node}: {other:?}"),
                }
                sleep(pause).await;
            };
            ensure!(grant.possible_duplicate || first.is_none(), "the lost region has granted {key}: {grant:?}");
            let complete = async || key_calls::complete(client, &key, &grant, &receipt()).await.map(drop);
            insist("the key is completed", complete).await?;
            self.regions.until_replayed(&key, &receipt()).await
        });
        try_join_all(retries).await.map(drop)
    }
}

/// Declares a region lost, once others act for its homes.
async fn declare_lost(world: &World, node: u64, region: &str) -> anyhow::Result<()> {
    ensure!(operator::homes(world, node).await?.iter().all(|home| home.acting != region), "{region} still acts");
    operator::declare_lost(world, node, region).await
}

/// Repeats a request until it succeeds.
async fn insist(what: &str, request: impl AsyncFn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let end = clock::now() + STEP;
    while let Err(error) = request().await {
        ensure!(clock::now() < end, "waited in vain until {what}: {error:#}");
        sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}

fn simulate(seed: u64) -> anyhow::Result<()> {
    let setting = Setting {
        founders: 3,
        tenants: AllowedTenants::Registered,
        version: if seed.is_multiple_of(2) { ClusterVersion::LAST_RELEASE } else { ClusterVersion::NEWEST },
        ..Setting::new(seed, &["eu", "us", "ap", "sa"])
    };
    let ran = run(setting, Trace::of(&format!("replacement-{seed}"))?, async |world| {
        let mut replacement = Replacement::new(world.clone())?;
        work(&world, async || replacement.replace().await).await
    });
    let ran = ran.with_context(|| format!("SEED={seed} SEEDS=1 make test ARGS=sim::replacement repeats it"))?;
    harness::report(&format!("replacement with seed {seed}: {:?} simulated", ran.simulated));
    Ok(())
}

#[test]
fn every_key_gets_an_answer_after_a_region_is_replaced() -> anyhow::Result<()> {
    let first = harness::seed(1)?;
    (first..first + u64::from(harness::number("SEEDS", SEEDS)?)).try_for_each(simulate)
}

#[test]
fn another_region_may_fail_once_the_lost_one_is_removed() -> anyhow::Result<()> {
    let setting = Setting { founders: 3, ..Setting::new(1, &["eu", "us", "ap", "sa"]) };
    run_scenario_in(&setting, 1, async |regions| {
        let random = SeededRng::new(regions.world.setting.seed);
        let mut replacement = Replacement { regions, random, lost: 1, voter: 2, unaware: 3 };
        replacement.replace().await?;
        replacement.regions.world.crash(&[3]).await;
        for node in [2, SPARE] {
            key_calls::until(replacement.regions.at(node)?, ReserveCall::new(&uuid(), 1), granted).await?;
        }
        Ok(())
    })
}

/// With this seed, a service completes a key in the lost region after the first cut.
#[test]
fn a_response_that_is_destroyed_with_its_region_breaks_no_promise() -> anyhow::Result<()> {
    simulate(1_798_530_008)
}

/// The region cannot discard its record of the lost home, since it has a vote of the lost epoch.
#[test]
fn a_region_that_acts_for_both_homes_of_a_key_replays_it() -> anyhow::Result<()> {
    let setting = Setting { founders: 3, ..Setting::new(1, &["eu", "us", "ap", "sa"]) };
    run_scenario_in(&setting, 1, async |regions| {
        let random = SeededRng::new(regions.world.setting.seed);
        let mut replacement = Replacement { regions, random, lost: 1, voter: 2, unaware: 3 };
        let (keys, _) = replacement.lose_region().await?;
        let (key, first) = keys.into_iter().find_map(|(key, grant)| Some((key, grant?))).context("no grant")?;
        let regions = &replacement.regions;
        let world = &regions.world;
        insist("the region is lost", async || declare_lost(world, 2, "eu").await).await?;
        operator::add(world, 2, "sa").await?;
        world.start(&[SPARE]).await;
        operator::until_joined(world, 2, "sa").await?;
        regions.move_home(2, "eu", 2).await?;
        regions.until_granted(SPARE, "sa").await?;
        let second = key_calls::until(regions.at(SPARE)?, ReserveCall::new(&key, 2), granted).await?;
        key_calls::complete(regions.at(SPARE)?, &key, &second, &receipt()).await?;
        regions.until_replayed(&key, &receipt()).await?;
        key_calls::complete(regions.at(2)?, &key, &first, &receipt()).await?;
        insist("us acts for the new home", async || regions.move_home(2, "sa", 2).await).await?;
        regions.until_replayed(&key, &receipt()).await
    })
}

/// Runs new seeds until one of them breaks a promise, or a fifth of `MINUTES` is over.
#[test]
fn soak_simulation_of_replacements() -> anyhow::Result<()> {
    let Some(_) = soak::out() else { return Ok(()) };
    let end = clock::now() + SOAK_PER_MINUTE * harness::number("MINUTES", MINUTES)?;
    (harness::seed(clock::wall_unix_ms())?..).take_while(|_| clock::now() < end).try_for_each(simulate)
}
