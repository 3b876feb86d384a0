//! Once a state has lasted 15 s, the judgement of each node agrees with what new keys get there: an untagged key and a
//! tagged one of each home, in every partition. A planned change of a leader is at no moment judged as a fault.

use std::num::NonZeroU16;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::{join_all, try_join_all};
use holdfast::rules::cluster_config::state::AllowedTenants;
use holdfast::rules::cluster_config::version::ClusterVersion;
use holdfast::rules::policy::Severity;
use holdfast_client::keys::{self, IdempotencyKey};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::time::{sleep, timeout};

use super::nodes::{leaders, three_nodes};
use super::orders::{expect_replayed, order, receipt, under_load, uuid};
use super::regions::{PRESENT, Regions, THREE, run_scenario_in};
use super::world::{Setting, World, host};
use super::{environment, operator};
use crate::key_calls::{ReserveCall, TENANT};
use crate::regions::tagged;
use crate::{client, policies, soak};

/// How long a state lasts before it is checked.
const SETTLED: Duration = Duration::from_secs(15);
/// A key that is not granted in this time counts as refused.
const PATIENCE: Duration = Duration::from_secs(4);
/// Time for a new cluster to begin its epochs, and for its nodes to ask each other.
const FOUNDED: Duration = Duration::from_secs(4);

const GRANTED: &str = "granted";
const SOME_REFUSED: &str = "some refused";
const REFUSED: &str = "refused";

/// The judgement of a node, and what new keys got there right after it.
#[derive(Clone, Debug)]
struct Observation {
    node: u64,
    health: api::Judgement,
    grants: usize,
    refusals: Vec<String>,
}

impl Observation {
    fn check(&self) -> anyhow::Result<()> {
        let got = match (self.grants, self.refusals.len()) {
            (_, 0) => GRANTED,
            (0, _) => REFUSED,
            _ => SOME_REFUSED,
        };
        ensure!(self.health.new_keys == got, "node {} misjudges new keys, which are {got}: {self:#?}", self.node);
        ensure!(self.has("new_keys_refused") == (got != GRANTED), "the findings disagree: {self:#?}");
        ensure!(got == GRANTED || !self.health.well, "the exit code disagrees: {self:#?}");
        Ok(())
    }

    fn has(&self, kind: &str) -> bool {
        self.health.findings.iter().any(|finding| finding.kind == kind)
    }
}

/// A new key for each route from a node.
async fn new_keys(world: &World, node: u64) -> anyhow::Result<Vec<String>> {
    let partitions = NonZeroU16::new(world.setting.partitions).context("no partitions")?;
    let statuses = operator::homes(world, node).await?;
    let mut found = Vec::new();
    for partition in 0..partitions.get() {
        let mut add = |make: &dyn Fn() -> anyhow::Result<String>| loop {
            let key = make()?;
            if keys::partition(TENANT, &IdempotencyKey::parse(&key)?, partitions) == partition {
                found.push(key);
                return anyhow::Ok(());
            }
        };
        let homes = world.setting.homes();
        let count = NonZeroU16::new(homes.len().try_into()?).context("no homes")?;
        for (index, home) in (0..).zip(homes) {
            let status = statuses.iter().find(|status| status.home == home && status.partition == u32::from(partition));
            add(&|| tagged(home, status.map_or(1, |status| status.epoch)))?;
            // Without registration, this home is the fixed one of the key.
            add(&|| loop {
                let key = uuid();
                if keys::home_index(TENANT, &IdempotencyKey::parse(&key)?, count) == index {
                    return Ok(key);
                }
            })?;
        }
    }
    Ok(found)
}

async fn observe(regions: &Regions, node: u64) -> anyhow::Result<Observation> {
    let status = client::admin(regions.world.api(node)?)?.status(api::StatusRequest::default()).await?.into_inner();
    let client = regions.at(node)?;
    let keys = new_keys(&regions.world, node).await?;
    let refusal = async |key: &String| match timeout(PATIENCE, ReserveCall::new(key, 1).send(client)).await {
        Ok(Ok(Outcome::Granted(_))) => None,
        other => Some(format!("{key}: {other:?}")),
    };
    let refusals: Vec<String> = join_all(keys.iter().map(refusal)).await.into_iter().flatten().collect();
    let health = status.health.context("no judgement")?;
    Ok(Observation { node, health, grants: keys.len() - refusals.len(), refusals })
}

/// Lets the state last, and checks the judgement of each of these nodes. Returns the observation of the first.
async fn agreed(regions: &Regions, nodes: &[u64]) -> anyhow::Result<Observation> {
    sleep(SETTLED).await;
    // Connections to nodes that have restarted are broken.
    let regions = Regions::new(regions.world.clone())?;
    let observed = try_join_all(nodes.iter().map(|node| observe(&regions, *node))).await?;
    observed.iter().try_for_each(Observation::check)?;
    observed.into_iter().next().context("no nodes")
}

/// The same, where the first node is expected to say this of new keys.
async fn expect(regions: &Regions, nodes: &[u64], new_keys: &str) -> anyhow::Result<Observation> {
    let seen = agreed(regions, nodes).await?;
    ensure!(seen.health.new_keys == new_keys, "new keys are not {new_keys}: {seen:#?}");
    Ok(seen)
}

/// Checks whether a node says that new keys would survive the loss of a node, and of a region.
fn expect_survival(seen: &Observation, expected: [bool; 2]) -> anyhow::Result<()> {
    ensure!([seen.health.survives_node_loss, seen.health.survives_region_loss] == expected.map(Some), "{seen:#?}");
    Ok(())
}

fn in_cluster<F>(setting: &Setting, story: F) -> anyhow::Result<()>
where
    F: AsyncFnOnce(Regions) -> anyhow::Result<()> + Copy + Send + 'static,
{
    run_scenario_in(setting, 1, async move |regions| {
        regions.until_all_granted(2).await?;
        sleep(FOUNDED).await;
        story(regions).await
    })
}

/// Ways to cut a node off in whole or in part. The second node is another one.
const CUTS: [fn(&World, u64, u64); 7] = [
    |world, node, _| world.links(&[node], turmoil::partition),
    |world, node, _| world.links(&[node], turmoil::partition_oneway),
    |world, node, _| world.links(&[node], |one, other| turmoil::partition_oneway(other, one)),
    |world, node, _| world.links(&[node], environment::block_calls),
    |world, node, _| world.links(&[node], |one, other| environment::block_calls(other, one)),
    |_, node, other| turmoil::partition(host(node), host(other)),
    |_, node, other| environment::block_calls(host(other), host(node)),
];

fn under_each_cut(setting: &Setting) -> anyhow::Result<()> {
    for (number, cut) in CUTS.into_iter().enumerate() {
        in_cluster(setting, async move |regions| {
            let leader = *leaders(&regions.world, 1).await?.first().context("no leader")?;
            let nodes: Vec<u64> = regions.world.nodes().collect();
            cut(&regions.world, leader, leader % 3 + 1);
            let seen = agreed(&regions, &nodes).await.with_context(|| format!("cut {number} of node {leader}"))?;
            if nodes.len() == 3 { expect_survival(&seen, [false, false]) } else { Ok(()) }
        })?;
    }
    Ok(())
}

#[test]
fn nodes_are_cut_off() -> anyhow::Result<()> {
    under_each_cut(&three_nodes())
}

#[test]
fn regions_are_cut_off() -> anyhow::Result<()> {
    under_each_cut(&Setting::new(1, THREE))
}

#[test]
fn soak_a_leader_in_one_of_several_regions_is_cut_off() -> anyhow::Result<()> {
    if soak::out().is_none() {
        return Ok(());
    }
    under_each_cut(&Setting::new(1, &["eu", "eu", "eu", "us", "us", "us", "ap", "ap", "ap"]))
}

/// Hands the first partition to a node, and judges at every node until the balancer has handed it back.
async fn transfer_and_judge(world: &World, to_node_id: u64) -> anyhow::Result<()> {
    let transfer = async {
        let request = api::TransferLeadershipRequest { partition: Some(0), to_node_id };
        client::admin(world.api(1)?)?.transfer_leadership(request).await?;
        anyhow::Ok(())
    };
    let judge = async {
        for _ in 0..2_000 {
            for node in world.nodes() {
                let health = world.running(node).context("a node has stopped")?.health().judgement();
                ensure!(health.is_well && health.findings.is_empty(), "node {node}: {health:#?}");
            }
            sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    };
    tokio::try_join!(transfer, judge)?;
    ensure!(leaders(world, 1).await?.first() == Some(&1), "the partition has not returned");
    Ok(())
}

#[test]
fn a_transfer_of_a_leader_refuses_no_key_and_causes_no_finding() -> anyhow::Result<()> {
    for setting in [three_nodes(), Setting::new(1, &["eu", "eu", "eu", "us", "us", "us", "ap", "ap", "ap"])] {
        in_cluster(&setting, async |regions| {
            expect(&regions, &[1], GRANTED).await?;
            under_load(&regions, &[3], transfer_and_judge(&regions.world, 2)).await.map(drop)
        })?;
    }
    Ok(())
}

#[test]
fn a_region_loses_one_node_after_the_other() -> anyhow::Result<()> {
    in_cluster(&three_nodes(), async |regions| {
        expect_survival(&observe(&regions, 3).await?, [true, false])?;
        regions.world.crash(&[1]).await;
        let seen = expect(&regions, &[3, 2], GRANTED).await?;
        ensure!(seen.health.well && seen.has("node_down") && seen.has("no_redundancy"), "{seen:#?}");
        expect_survival(&seen, [false, false])?;
        regions.world.crash(&[2]).await;
        expect(&regions, &[3], REFUSED).await?;
        regions.world.start(&[1, 2]).await;
        let seen = expect(&regions, &[1, 2, 3], GRANTED).await?;
        ensure!(seen.health.findings.is_empty(), "{seen:#?}");
        Ok(())
    })
}

#[test]
fn one_region_after_the_other_is_lost_and_planted_judgements_are_found() -> anyhow::Result<()> {
    in_cluster(&Setting::new(1, THREE), async |regions| {
        let whole = observe(&regions, 2).await?;
        ensure!(whole.health.findings.is_empty(), "{whole:#?}");
        expect_survival(&whole, [true, true])?;
        regions.world.crash(&[1]).await;
        let without_one = expect(&regions, &[2, 3], GRANTED).await?;
        expect_survival(&without_one, [false, false])?;
        regions.world.crash(&[3]).await;
        let without_two = expect(&regions, &[2], REFUSED).await?;
        ensure!(without_two.refusals.iter().any(|why| why.contains("no majority of the regions")), "{without_two:#?}");

        // A node that overlooks the loss of the majority, and one that takes any lost region for that.
        let hopeful = Observation { health: whole.health, ..without_two.clone() };
        let fearful = Observation { health: without_two.health, ..without_one };
        ensure!(hopeful.check().is_err() && fearful.check().is_err(), "a wrong judgement passes the check");
        Ok(())
    })
}

/// Five of nine voters renew home leases, but one region of three registers no key.
#[test]
fn two_regions_lose_their_majorities() -> anyhow::Result<()> {
    in_cluster(&Setting::new(1, &["eu", "eu", "eu", "us", "us", "us", "ap", "ap", "ap"]), async |regions| {
        regions.world.crash(&[2, 3]).await;
        expect_survival(&expect(&regions, &[7, 1, 4, 5, 6, 8, 9], GRANTED).await?, [true, false])?;
        regions.world.crash(&[5, 6]).await;
        expect(&regions, &[7, 1, 4, 8, 9], SOME_REFUSED).await.map(drop)
    })
}

#[test]
fn a_region_with_fixed_homes_is_lost() -> anyhow::Result<()> {
    in_cluster(&Setting { version: ClusterVersion(11), ..Setting::new(1, THREE) }, async |regions| {
        expect_survival(&observe(&regions, 2).await?, [false, false])?;
        regions.world.crash(&[1]).await;
        expect(&regions, &[2, 3], SOME_REFUSED).await?;
        operator::declare_lost(&regions.world, 2, "eu").await?;
        expect(&regions, &[2, 3], GRANTED).await.map(drop)
    })
}

#[test]
fn a_region_beside_a_witness_is_lost_under_manual_failover() -> anyhow::Result<()> {
    in_cluster(&Setting { witness: Some(3), ..Setting::new(1, THREE) }, async |regions| {
        let request = api::SetFailoverRequest { signature: policies::signature(), manual: true };
        client::admin(regions.world.api(2)?)?.set_failover(request).await?;
        expect_survival(&observe(&regions, 2).await?, [false, false])?;
        regions.world.crash(&[1]).await;
        expect(&regions, &[2, 3], SOME_REFUSED).await.map(drop)
    })
}

#[test]
fn a_node_has_a_full_disk_and_another_severity() -> anyhow::Result<()> {
    let one_region = Setting { partitions: 3, ..three_nodes() };
    // The others lead in its place, if they are a majority of its region.
    for (setting, full, new_keys) in
        [(&one_region, 1, GRANTED), (&one_region, 2, SOME_REFUSED), (&Setting::new(1, THREE), 1, SOME_REFUSED)]
    {
        in_cluster(setting, async move |regions| {
            for node in 1..=full {
                regions.world.stop(node).await?;
                regions.world.change_settings(node, |settings| {
                    settings.min_free_disk_bytes = u64::MAX;
                    settings.severity = Severity::Critical;
                });
                regions.world.start(&[node]).await;
            }
            // The state begins when the node has got its partition or its home back.
            sleep(PRESENT).await;
            let seen = expect(&regions, &[2, 1, 3], new_keys).await?;
            ensure!(seen.has("disk_low") && seen.has("severity_differs"), "{seen:#?}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Without its commit marks it cannot tell which entries of its log are committed, those that create tenants among them.
#[test]
fn a_restarted_survivor_replays_or_names_the_missing_majority() -> anyhow::Result<()> {
    use AllowedTenants::{Any, Registered};
    for (tenants, has_crashed, has_marks) in
        [(Registered, false, true), (Registered, true, true), (Registered, true, false), (Any, true, false)]
    {
        in_cluster(&Setting { tenants, ..Setting::new(1, THREE) }, async move |regions| {
            let key = uuid();
            order(regions.at(2)?, &key).await?;
            regions.until_replayed(&key, &receipt()).await?;
            sleep(Duration::from_millis(2 * holdfast::base::limits::SAVE_MARKS_MS)).await;
            regions.world.crash(&[1, 3]).await;
            match has_crashed {
                true => regions.world.crash(&[2]).await,
                false => regions.world.stop(2).await?,
            }
            if !has_marks {
                std::fs::write(regions.world.disk(2).join("committed"), [])?;
            }
            regions.world.start(&[2]).await;
            expect(&regions, &[2], REFUSED).await?;
            let regions = Regions::new(regions.world)?;
            if has_marks {
                return expect_replayed(&regions, &[2], &[key]).await;
            }
            let error = ReserveCall::new(&key, 2).refused(regions.at(2)?).await?;
            ensure!(error.text.contains("no majority of the regions") && !error.text.contains("tenant"), "{error:?}");
            ensure!(error.definite, "nothing was proposed: {error:?}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn the_wiped_only_node_of_a_region_is_not_sent_to_a_replacement() -> anyhow::Result<()> {
    in_cluster(&Setting::new(1, THREE), async |Regions { world, .. }| {
        world.crash(&[1]).await;
        std::fs::remove_dir_all(world.disk(1))?;
        world.expect_refusal(1);
        world.start(&[1]).await;
        world.until_refused(1, "was the only node of region eu").await
    })
}
