//! Keys that the regions register: what an order costs, and what happens to it when regions are lost, added and removed.
//!
//! Each region has one node, and all regions are equally far apart, so that bounds can be counted in round trips.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::future::try_join_all;
use holdfast::base::ids::TenantId;
use holdfast::rules::cluster_config::state::AllowedTenants;
use holdfast::rules::cluster_config::version::ClusterVersion;
use holdfast::rules::cluster_config::{ConfigChange, ConfigReply};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use holdfast_client::proto::v1::reserve_response::Outcome;
use rand::RngExt as _;
use tokio::time::{sleep, timeout};

use super::fault_schedule::FaultCounts;
use super::operations::TenantKey;
use super::operator::{self, declare_lost};
use super::orders::{PACE, expect_replayed, order, receipt, under_load, uuid};
use super::regions::{LEASE, Regions, THREE, granted, run_scenario_in};
use super::seeds::work;
use super::services::TENANT_WITH_HOME;
use super::world::{Setting, World, host};
use crate::key_calls::{self, AGREEMENT_TIMEOUT, ReserveCall, TENANT};
use crate::rng::SeededRng;
use crate::scopes::scoped;
use crate::{client, clock, harness, http, policies, soak};

/// The round trip between two regions.
pub(super) const ROUND_TRIP: Duration = Duration::from_millis(80);
/// The round trip where round trips are counted: longer than the slowest syncs of one call together.
pub(super) const LONG_ROUND_TRIP: Duration = Duration::from_millis(200);
/// Longer than replication takes, and the end of the registrations with it.
pub(super) const REPLICATED: Duration = Duration::from_secs(3);
/// A lease that ends during a failover.
pub(super) const SHORT_LEASE_MS: u32 = 3_000;
/// Timeout of a call to a region that may be down.
const PATIENCE: Duration = Duration::from_secs(3);

/// How a region is lost.
#[derive(Clone, Copy, Debug)]
pub(super) enum Loss {
    Killed,
    CutOff,
}

impl Loss {
    /// Loses a region, and all messages that are on their way from it or to it.
    pub(super) async fn begin(self, world: &World, node: u64) {
        world.note(format!("node {node} is {self:?}"));
        world.links(&[node], turmoil::partition);
        if let Self::Killed = self {
            world.crash(&[node]).await;
            world.links(&[node], turmoil::repair);
        }
    }

    pub(super) async fn end(self, world: &World, node: u64) {
        match self {
            Self::Killed => world.start(&[node]).await,
            Self::CutOff => world.links(&[node], turmoil::repair),
        }
    }
}

pub(super) fn apart(regions: &[&'static str], round_trip: Duration) -> anyhow::Result<Setting> {
    let one_way_ms = u64::try_from(round_trip.as_millis() / 2)?;
    Ok(Setting { apart_ms: one_way_ms..one_way_ms + 1, ..Setting::new(1, regions) })
}

/// Runs a scenario with one seed, once each region acts for its own home.
pub(super) fn run<F>(setting: &Setting, story: F) -> anyhow::Result<()>
where
    F: AsyncFnOnce(Regions) -> anyhow::Result<()> + Copy + Send + 'static,
{
    run_scenario_in(setting, 1, async move |regions| {
        until_all_are_up(&regions.world).await?;
        story(regions).await
    })
}

/// Waits until every founding node shows each home with its own region and no ended epoch.
pub(super) async fn until_all_are_up(world: &World) -> anyhow::Result<()> {
    for node in world.nodes().take(world.setting.founders) {
        harness::until("each region acts for its home", AGREEMENT_TIMEOUT, async || {
            let Ok(answer) = client::admin(world.api(node)?)?.homes(api::HomesRequest {}).await else {
                return Ok(None);
            };
            let homes = answer.into_inner().homes;
            let is_well = |home: &api::HomeStatus| home.acting == home.home && home.ended.is_empty() && !home.changing;
            Ok((homes.len() == world.setting.homes().len() && homes.iter().all(is_well)).then_some(()))
        })
        .await?;
    }
    // The last acting region gets its home lease.
    sleep(REPLICATED).await;
    Ok(())
}

/// What a node knows of a key: a record, none, or that it cannot tell.
async fn lookup(world: &World, node: u64, key: &str) -> anyhow::Result<Result<Option<api::Record>, tonic::Status>> {
    let request = api::LookupRequest { tenant: TENANT.to_owned(), key: key.to_owned() };
    let answer = ReservationsClient::new(client::channel(world.api(node)?)?).lookup(request).await;
    Ok(answer.map(|answer| answer.into_inner().record))
}

/// Waits until another region acts for the home of a lost one, according to `node`.
pub(super) async fn until_taken_over(regions: &Regions, node: u64, lost: u64) -> anyhow::Result<()> {
    let home = regions.world.region(lost).context("no such node")?;
    harness::until("another region acts", AGREEMENT_TIMEOUT, async || {
        Ok((regions.acting(node, home).await? != lost).then_some(()))
    })
    .await
}

#[test]
fn an_order_costs_one_round_trip_with_a_uuid_and_none_with_a_tagged_key() -> anyhow::Result<()> {
    const ORDERS: usize = 21;
    run(&apart(THREE, LONG_ROUND_TRIP)?, async |regions| {
        for (node, home) in (1..).zip(THREE) {
            let (client, mut plain, mut tagged) = (regions.at(node)?, Vec::new(), Vec::new());
            // The first call to another node opens a stream, which takes a round trip of its own.
            order(client, &uuid()).await?;
            for number in 0..ORDERS {
                let key = |key: String| if number % 2 == 0 { Ok(key) } else { scoped("user-7", &key) };
                plain.push(order(client, &key(uuid())?).await?);
                tagged.push(order(client, &key(regions.minted(node, home).await?)?).await?);
            }
            for (round_trips, mut took) in [(1, plain), (0, tagged)] {
                took.sort();
                let least = LONG_ROUND_TRIP * round_trips;
                ensure!(took.iter().all(|took| (least..least + LONG_ROUND_TRIP).contains(took)), "{home}: {took:?}");
                ensure!(took[ORDERS / 2] <= least + LONG_ROUND_TRIP * 15 / 100, "the median in {home}: {took:?}");
            }
        }
        Ok(())
    })
}

/// Loses a region right after it has granted a key, and declares it lost after the failover. New orders in the other
/// regions notice nothing, and only that key is in doubt, then flagged.
async fn lose_a_region(regions: &Regions, lost: u64, loss: Loss) -> anyhow::Result<()> {
    const POLICY: &str =
        "[policy.short]\nendpoints = [\"POST /short\"]\nseverity = \"high\"\nlease = \"1s\"\nretention = \"1s\"\n";
    let world = &regions.world;
    let others: Vec<u64> = world.nodes().filter(|node| *node != lost && Some(*node) != world.setting.witness).collect();
    let first = *others.first().context("no other region")?;
    policies::apply(world.api(first)?, 0, POLICY).await?;
    let [done, in_flight] = [uuid(), uuid()];
    order(regions.at(lost)?, &done).await?;
    sleep(REPLICATED).await;
    ReserveCall::new(&in_flight, 1).lease_ms(SHORT_LEASE_MS).granted(regions.at(lost)?).await?;
    loss.begin(world, lost).await;
    let outage = async {
        expect_replayed(regions, &others, std::slice::from_ref(&done)).await?;
        expect_undecided(regions, &others, &in_flight).await?;
        until_taken_over(regions, first, lost).await?;
        sleep(REPLICATED).await;
        expect_undecided(regions, &others, &in_flight).await?;
        for node in &others {
            let outcome = ReserveCall::new(&in_flight, 2).outcome(regions.at(*node)?).await?;
            ensure!(matches!(outcome, Outcome::InDoubt(_)), "node {lost} has granted it: {outcome:?}");
        }
        declare_lost(world, first, world.region(lost).context("no such node")?).await?;
        let again = ReserveCall::new(&in_flight, 3).until(regions.at(first)?, "granted", granted).await?;
        ensure!(again.possible_duplicate, "node {lost} has granted it: {again:?}");
        for node in &others {
            expect_expiry(regions, *node).await?;
        }
        Ok(())
    };
    let mut keys = under_load(regions, &others, outage).await?;
    keys.push(done);
    expect_replayed(regions, &others, &keys).await
}

/// Checks that these nodes neither grant a key nor report it as absent.
async fn expect_undecided(regions: &Regions, nodes: &[u64], key: &str) -> anyhow::Result<()> {
    for node in nodes {
        let outcome = ReserveCall::new(key, 2).send(regions.at(*node)?).await;
        ensure!(matches!(outcome, Ok(Outcome::InDoubt(_)) | Err(_)), "{key} at node {node}: {outcome:?}");
        ensure!(!matches!(lookup(&regions.world, *node, key).await?, Ok(None)), "node {node} calls {key} absent");
    }
    Ok(())
}

/// Checks that a new record with a retention of one second expires, and that its key is new again afterwards.
async fn expect_expiry(regions: &Regions, node: u64) -> anyhow::Result<()> {
    let (client, key) = (regions.at(node)?, uuid());
    let ask = |nonce| ReserveCall::new(&key, nonce).endpoint("POST /short").lease_ms(1_000);
    key_calls::complete(client, &key, &ask(1).granted(client).await?, &receipt()).await?;
    harness::until("the record expires", key_calls::LAPSE_TIMEOUT, async || {
        sleep(PACE).await;
        Ok(matches!(lookup(&regions.world, node, &key).await?, Ok(None)).then_some(()))
    })
    .await?;
    let again = ask(2).granted(client).await?;
    ensure!(!again.possible_duplicate, "its record has expired: {again:?}");
    Ok(())
}

/// Each region in turn, so that one of them leads the global group.
fn lose_each_region(witness: Option<u64>, loss: Loss) -> anyhow::Result<()> {
    let setting = Setting { witness, ..apart(THREE, ROUND_TRIP)? };
    for lost in (1..=3).filter(|node| Some(*node) != witness) {
        run(&setting, async move |regions| lose_a_region(&regions, lost, loss).await)
            .with_context(|| format!("node {lost} is {loss:?}"))?;
    }
    Ok(())
}

#[test]
fn new_orders_succeed_while_a_region_is_down() -> anyhow::Result<()> {
    lose_each_region(None, Loss::Killed)
}

#[test]
fn new_orders_succeed_while_a_region_is_cut_off() -> anyhow::Result<()> {
    lose_each_region(None, Loss::CutOff)
}

#[test]
fn new_orders_succeed_with_the_vote_of_a_witness() -> anyhow::Result<()> {
    lose_each_region(Some(3), Loss::Killed)
}

/// The lost region reached only one other, which need not be the one that takes over.
#[test]
fn a_key_is_in_doubt_also_if_only_one_other_region_has_its_vote() -> anyhow::Result<()> {
    for (voter, unaware, is_homeless) in [(2, 3, false), (3, 2, false), (3, 2, true)] {
        run(&apart(THREE, ROUND_TRIP)?, async move |regions| {
            let (world, key) = (&regions.world, uuid());
            if is_homeless {
                // The successor then registers new keys for the lost region's home, so the voter agrees.
                regions.move_home(voter, "us", voter).await?;
                sleep(REPLICATED).await;
            }
            turmoil::partition(host(1), host(unaware));
            ReserveCall::new(&key, 1).lease_ms(SHORT_LEASE_MS).granted(regions.at(1)?).await?;
            Loss::Killed.begin(world, 1).await;
            until_taken_over(&regions, voter, 1).await?;
            sleep(REPLICATED).await;
            expect_undecided(&regions, &[unaware, voter, unaware], &key).await?;
            declare_lost(world, voter, "eu").await?;
            let again = ReserveCall::new(&key, 3).until(regions.at(unaware)?, "granted", granted).await?;
            ensure!(again.possible_duplicate, "node 1 has granted it: {again:?}");
            Ok(())
        })
        .with_context(|| format!("node {voter} has voted, and acts for the other home: {is_homeless}"))?;
    }
    Ok(())
}

#[test]
fn a_claim_of_a_completed_key_needs_no_votes() -> anyhow::Result<()> {
    run(&apart(THREE, ROUND_TRIP)?, async |regions| {
        let (tenant, key, nonce) = (TENANT.to_owned(), uuid(), vec![7; 8].into());
        order(regions.at(1)?, &key).await?;
        sleep(REPLICATED).await;
        Loss::CutOff.begin(&regions.world, 1).await;
        let claim =
            api::ClaimRequest { tenant, key, worker: "it".to_owned(), nonce, lease_ms: None, include_released: false };
        let answer = ReservationsClient::new(client::channel(regions.world.api(1)?)?).claim(claim).await?.into_inner();
        ensure!(matches!(answer.outcome, Some(api::claim_response::Outcome::NotClaimable(_))), "{answer:?}");
        Ok(())
    })
}

/// The results of sending one key to all regions at once.
struct Contest {
    key: String,
    /// Grants without the flag.
    unflagged: usize,
    /// The duration of the slowest call, if each had an outcome that a healthy cluster returns.
    slowest: Option<Duration>,
}

/// Sends a key to all regions at the same moment. Each service that is granted the key completes it.
async fn contest(regions: &Regions, key: String, round: u64) -> anyhow::Result<Contest> {
    let serve = async |node: u64| {
        let (client, sent) = (regions.at(node)?, clock::now());
        let ask = ReserveCall::new(&key, round * 10 + node).lease_ms(SHORT_LEASE_MS);
        let Ok(Ok(outcome)) = timeout(PATIENCE, ask.send(client)).await else { return anyhow::Ok((false, None)) };
        let took = clock::now() - sent;
        Ok(match outcome {
            Outcome::Granted(grant) => {
                // If this fails, the grant lapses.
                let _ = timeout(PATIENCE, key_calls::complete(client, &key, &grant, &receipt())).await;
                (!grant.possible_duplicate, Some(took))
            }
            Outcome::InProgress(_) | Outcome::Replay(_) => (false, Some(took)),
            _ => (false, None),
        })
    };
    let served = try_join_all(regions.world.nodes().map(serve)).await?;
    let unflagged = served.iter().filter(|(is_unflagged, _)| *is_unflagged).count();
    let slowest = served.iter().try_fold(Duration::ZERO, |slowest, (_, took)| Some(slowest.max((*took)?)));
    Ok(Contest { key, unflagged, slowest })
}

/// Kills and cuts off one region after the other, until `is_over`. `healthy_since` is set while all are up.
async fn lose_regions(
    world: &World,
    healthy_since: &Cell<Option<Duration>>,
    is_over: &Cell<bool>,
) -> anyhow::Result<()> {
    let mut random = SeededRng::new(world.setting.seed);
    for (round, loss) in [Loss::Killed, Loss::CutOff].into_iter().cycle().enumerate() {
        healthy_since.set(Some(clock::now()));
        sleep(Duration::from_millis(random.random_range(8_000..10_000))).await;
        if is_over.get() {
            break;
        }
        healthy_since.set(None);
        let node = random.random_range(1..=3);
        loss.begin(world, node).await;
        // The first two outlast a home lease.
        sleep(Duration::from_millis(random.random_range(if round < 2 { 14_000 } else { 500 }..16_000))).await;
        loss.end(world, node).await;
        sleep(LEASE).await;
        until_all_are_up(world).await?;
    }
    Ok(())
}

/// Sends each key to all regions at once, and again some seconds later, while regions are lost.
fn contest_keys(keys: u32, pace: Duration) -> anyhow::Result<()> {
    /// Time until a key is sent again: within an outage, or across its beginning or its end.
    const AGAIN: Duration = Duration::from_secs(12);
    run(&apart(THREE, LONG_ROUND_TRIP)?, async move |regions| {
        // This opens the streams between the nodes.
        contest(&regions, uuid(), 0).await?;
        let (healthy_since, is_over, slowest) = (Cell::new(None), Cell::new(false), Cell::new(Duration::ZERO));
        let one = async |number: u32| {
            sleep(pace * number).await;
            let sent = clock::now();
            let first = contest(&regions, uuid(), 0).await?;
            let was_healthy = healthy_since.get().is_some_and(|since| since <= sent);
            if was_healthy {
                let Contest { key, unflagged, slowest: took } = &first;
                let is_fast = took.is_some_and(|took| took <= 4 * LONG_ROUND_TRIP);
                ensure!(*unflagged == 1 && is_fast, "all are up: {key} has {unflagged} grants, after {took:?}");
                slowest.set(slowest.get().max(took.unwrap_or_default()));
            }
            sleep(AGAIN).await;
            let second = contest(&regions, first.key, 1).await?;
            ensure!(first.unflagged + second.unflagged <= 1, "{} was granted twice without the flag", second.key);
            Ok(was_healthy)
        };
        let load = async {
            let were_healthy = try_join_all((1..=keys).map(one)).await;
            is_over.set(true);
            were_healthy
        };
        let ((), were_healthy) = tokio::try_join!(lose_regions(&regions.world, &healthy_since, &is_over), load)?;
        let healthy = were_healthy.iter().filter(|was| **was).count();
        ensure!(healthy >= were_healthy.len() / 10, "only {healthy} keys were sent while all were up");
        harness::report(&format!("{keys} keys, {healthy} while all were up: answered within {:?}", slowest.get()));
        Ok(())
    })
}

#[test]
fn a_key_that_all_regions_receive_at_once_is_granted_once() -> anyhow::Result<()> {
    contest_keys(300, Duration::from_millis(250))
}

#[test]
fn soak_ten_thousand_keys_that_all_regions_receive_at_once() -> anyhow::Result<()> {
    let Some(_) = soak::out() else { return Ok(()) };
    contest_keys(10_000, Duration::from_millis(50))
}

/// The gauge of the votes that a node stores.
pub(super) async fn votes(world: &World, node: u64) -> anyhow::Result<u128> {
    let page = String::from_utf8(http::get(world.api(node)?, "/metrics").await?.body)?;
    let samples = page.lines().filter(|line| line.split(['{', ' ']).next() == Some("holdfast_votes"));
    let counts: Vec<u128> = samples.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect();
    ensure!(!counts.is_empty(), "node {node} has no gauge of its votes");
    Ok(counts.iter().sum())
}

#[test]
fn votes_do_not_pile_up() -> anyhow::Result<()> {
    /// A region keeps no more votes than there are orders in this time.
    const LIFE: Duration = Duration::from_secs(5);
    const LOAD_S: u32 = 40;
    run(&apart(THREE, ROUND_TRIP)?, async |regions| {
        let (world, mut counts) = (&regions.world, Vec::new());
        let watch = async {
            for node in (1..=3).cycle().take(LOAD_S as usize) {
                sleep(Duration::from_secs(1)).await;
                counts.push(votes(world, node).await?);
            }
            Ok(())
        };
        under_load(&regions, &[1, 2, 3], watch).await?;
        let most = 3 * LIFE.as_millis() / PACE.as_millis();
        ensure!(counts.iter().max().is_some_and(|peak| (1..=most).contains(peak)), "votes by second: {counts:?}");
        sleep(LIFE).await;
        for node in world.nodes() {
            ensure!(votes(world, node).await? == 0, "node {node} has votes without load");
        }
        Ok(())
    })
}

/// Keys that a tenant had before it was switched to registration.
struct OldKeys {
    done: Vec<TenantKey>,
    in_progress: Vec<TenantKey>,
}

impl OldKeys {
    /// Completes some keys, and leaves as many in progress. Each region receives some, and each home is likely to
    /// have some.
    async fn create(regions: &Regions, tenant: &'static str) -> anyhow::Result<Self> {
        const RUNNING_MS: u32 = 300_000;
        let mut keys = Self { done: Vec::new(), in_progress: Vec::new() };
        for number in 0..12 {
            let (client, key) = (regions.at(number % 3 + 1)?, TenantKey { tenant, text: uuid(), is_plain: false });
            let answer = client.reserve(key.reserve_request(1, RUNNING_MS)).await;
            let Ok(api::ReserveResponse { outcome: Some(Outcome::Granted(grant)), .. }) = answer else {
                bail!("{key:?} is new: {answer:?}")
            };
            if number % 2 == 0 {
                keys.in_progress.push(key);
                continue;
            }
            let (tenant, text, envelope) = (tenant.to_owned(), key.text.clone(), Some(receipt()));
            let request = api::CompleteRequest { tenant, key: text, token: grant.token, envelope, retention_ms: None };
            let completed = client.complete(request).await;
            ensure!(completed.is_ok(), "{key:?}: {completed:?}");
            keys.done.push(key);
        }
        Ok(keys)
    }

    /// Checks that every region replays the completed keys, and finds the others in progress.
    async fn check(&self, regions: &Regions) -> anyhow::Result<()> {
        let keys = self.done.iter().map(|key| (key, true)).chain(self.in_progress.iter().map(|key| (key, false)));
        let calls = keys.flat_map(|key| regions.world.nodes().map(move |node| (key, node)));
        let calls = calls.map(async |((key, is_done), node)| {
            let answer = regions.at(node)?.reserve(key.reserve_request(2, SHORT_LEASE_MS)).await;
            match answer.as_ref().map(|answer| &answer.outcome) {
                Ok(Some(Outcome::Replay(replay))) if is_done && replay.envelope == Some(receipt()) => Ok(()),
                Ok(Some(Outcome::InProgress(_))) if !is_done => Ok(()),
                other => bail!("{key:?} at node {node}: {other:?}"),
            }
        });
        try_join_all(calls).await.map(drop)
    }
}

/// Whether every region registers new keys of a tenant: it grants several of them for its own home.
async fn registers(regions: &Regions, tenant: &'static str) -> anyhow::Result<bool> {
    let calls = regions.world.nodes().flat_map(|node| [node; 6]).map(async |node| {
        let answer = regions
            .at(node)?
            .reserve(TenantKey { tenant, text: uuid(), is_plain: false }.reserve_request(1, 1_000))
            .await;
        let Ok(api::ReserveResponse { outcome: Some(Outcome::Granted(grant)), epoch: Some(epoch) }) = answer else {
            bail!("a new key at node {node}: {answer:?}")
        };
        ensure!(!grant.possible_duplicate, "a new key at node {node}: {grant:?}");
        Ok(regions.world.region(node) == Some(epoch.home.as_str()))
    });
    Ok(try_join_all(calls).await?.into_iter().all(|is_own| is_own))
}

/// Switches a tenant to registration, or all tenants without a home. Its old keys are requested all the while.
async fn switch(regions: &Regions, tenant: &'static str, old: &OldKeys) -> anyhow::Result<()> {
    ensure!(!registers(regions, tenant).await?, "the keys of {tenant} have fixed homes until the switch");
    let named = (tenant == TENANT_WITH_HOME).then(|| TenantId::parse(tenant)).transpose()?;
    let reply = regions.world.configure(2, ConfigChange::EnableRegistration { tenant: named }).await?;
    ensure!(!matches!(reply, ConfigReply::Refused { .. }), "{reply:?}");
    harness::until("new keys are registered", AGREEMENT_TIMEOUT, async || {
        old.check(regions).await?;
        Ok(registers(regions, tenant).await?.then_some(()))
    })
    .await?;
    old.check(regions).await
}

#[test]
fn a_running_cluster_is_upgraded_and_switched_to_registration() -> anyhow::Result<()> {
    let (version, tenants) = (ClusterVersion(11), AllowedTenants::Registered);
    run(&Setting { version, tenants, ..apart(THREE, ROUND_TRIP)? }, async |regions| {
        let world = &regions.world;
        let upgrade = async || {
            let (plain, resident) =
                (OldKeys::create(&regions, TENANT).await?, OldKeys::create(&regions, TENANT_WITH_HOME).await?);
            sleep(REPLICATED).await;
            switch(&regions, TENANT, &plain).await?;
            switch(&regions, TENANT_WITH_HOME, &resident).await?;
            sleep(REPLICATED).await;
            Loss::Killed.begin(world, 1).await;
            under_load(&regions, &[2, 3], until_taken_over(&regions, 2, 1)).await?;
            Loss::Killed.end(world, 1).await;
            until_all_are_up(world).await?;
            plain.check(&regions).await?;
            resident.check(&regions).await?;
            Ok(FaultCounts::default())
        };
        work(world, upgrade).await.map(drop)
    })
}

/// Adds the region of node 4, and waits until it has joined.
async fn add_region(world: &World) -> anyhow::Result<()> {
    operator::add(world, 2, "sa").await?;
    world.start(&[4]).await;
    operator::until_joined(world, 2, "sa").await.map(drop)
}

/// Drains the region of node 1 and removes it. A lost region has to be declared lost again after the drain.
async fn remove_region(world: &World, is_lost: bool) -> anyhow::Result<()> {
    operator::drain(world, 2, "eu").await?;
    if is_lost {
        declare_lost(world, 2, "eu").await?;
    }
    operator::until_removed(world, 2, "eu").await
}

fn three_and_a_spare() -> anyhow::Result<Setting> {
    Ok(Setting { founders: 3, ..apart(&["eu", "us", "ap", "sa"], ROUND_TRIP)? })
}

#[test]
fn a_region_is_added_and_another_removed_under_load() -> anyhow::Result<()> {
    run(&three_and_a_spare()?, async |regions| {
        let world = &regions.world;
        let change = async || {
            let mut keys = under_load(&regions, &[1, 2, 3], add_region(world)).await.context("a region is added")?;
            world.retire(1);
            keys.extend(under_load(&regions, &[2, 3], remove_region(world, false)).await.context("one is removed")?);
            sleep(REPLICATED).await;
            expect_replayed(&regions, &[4], &keys).await?;
            // The new region and one of the old ones are a majority.
            Loss::Killed.begin(world, 2).await;
            under_load(&regions, &[3, 4], until_taken_over(&regions, 3, 2)).await?;
            Loss::Killed.end(world, 2).await;
            Ok(FaultCounts::default())
        };
        work(world, change).await.map(drop)
    })
}

#[test]
fn a_lost_region_is_replaced_under_load() -> anyhow::Result<()> {
    run(&three_and_a_spare()?, async |regions| {
        let (world, in_flight) = (&regions.world, uuid());
        ReserveCall::new(&in_flight, 1).lease_ms(SHORT_LEASE_MS).granted(regions.at(1)?).await?;
        Loss::Killed.begin(world, 1).await;
        let replace = async {
            until_taken_over(&regions, 2, 1).await?;
            world.retire(1);
            declare_lost(world, 2, "eu").await?;
            add_region(world).await?;
            remove_region(world, true).await
        };
        let keys = under_load(&regions, &[2, 3], replace).await?;
        sleep(REPLICATED).await;
        let again = key_calls::until(regions.at(4)?, ReserveCall::new(&in_flight, 2), granted).await?;
        ensure!(again.possible_duplicate, "the removed region has granted it: {again:?}");
        expect_replayed(&regions, &[4], &keys).await?;
        // One voter of the lost epoch is left, which cannot tell that a key is new.
        Loss::Killed.begin(world, 2).await;
        let unsure = ReserveCall::new(&uuid(), 1).granted(regions.at(3)?).await?;
        ensure!(unsure.possible_duplicate, "only nodes 1 and 2 may have voted on it: {unsure:?}");
        Ok(())
    })
}
