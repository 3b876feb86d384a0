//! Erasure, expiry and the rotation of data keys in clusters of which a part is away or loses power.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast::base::ids::{IdempotencyKey, RecordKey, TenantId, key_in_scope};
use holdfast::rules::cluster_config::state::AllowedTenants;
use holdfast::rules::cluster_config::version::ClusterVersion;
use holdfast::rules::multi_region::RowWrite;
use holdfast::rules::multi_region::storage::RowReader as _;
use holdfast::storage::codec::pb;
use holdfast::storage::codec::record::encode_envelope;
use holdfast::storage::encryption::RootKeys;
use holdfast::storage::store::GroupBatch;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::data_protection_client::DataProtectionClient;
use holdfast_client::proto::v1::erase_request::Keys;
use rand::RngExt as _;
use tokio::time::sleep;

use super::operator;
use super::orders::{expect_replayed, under_load, uuid};
use super::regions::{FAILOVER, Regions, THREE, run_scenario_in};
use super::world::{Setting, World};
use crate::key_calls::{ReserveCall, TENANT};
use crate::markers::{Marked, expect_nowhere, root_key, until_done, until_status};
use crate::policies::{self, signature};
use crate::rng::SeededRng;
use crate::{client, harness};

/// Stands for the 12 hours of a real node. The promise is twice the interval.
const INTERVAL: Duration = Duration::from_secs(15);
/// Long enough for a change to reach all regions.
const REPLICATED: Duration = Duration::from_secs(2);

pub(super) fn scrubbing(regions: &[&'static str], encrypts: bool) -> Setting {
    Setting { encrypts, scrub_interval: INTERVAL, tenants: AllowedTenants::Registered, ..Setting::new(1, regions) }
}

pub(super) async fn erase(world: &World, keys: Keys) -> anyhow::Result<()> {
    let request = api::EraseRequest { signature: signature(), tenant: TENANT.to_owned(), keys: Some(keys) };
    DataProtectionClient::new(client::channel(world.api(1)?)?).erase(request).await?;
    Ok(())
}

async fn rotate(world: &World) -> anyhow::Result<()> {
    let request = api::RotateDataKeysRequest { signature: signature() };
    DataProtectionClient::new(client::channel(world.api(1)?)?).rotate_data_keys(request).await?;
    Ok(())
}

async fn expect_replays(regions: &Regions, keys: &[&Marked], is_whole: bool) -> anyhow::Result<()> {
    for node in regions.world.nodes() {
        for marked in keys {
            ensure!(marked.is_replayed(regions.at(node)?).await? == is_whole, "{} at node {node}", marked.key);
        }
    }
    Ok(())
}

#[test]
fn an_erasure_reaches_a_region_that_was_away_and_what_only_it_had() -> anyhow::Result<()> {
    run_scenario_in(&scrubbing(THREE, false), 1, async |regions| {
        let (world, of_ada) = (&regions.world, || key_in_scope(&uuid(), "ada"));
        regions.until_all_granted(3).await?;
        let (eu, ap) = (regions.at(1)?, regions.at(3)?);
        let (near, far) = (Marked::completed(eu, &of_ada(), 1).await?, Marked::completed(ap, &of_ada(), 2).await?);
        let (unsent, mut running) = (Marked::begin(ap, &of_ada(), 3).await?, Marked::begin(ap, &of_ada(), 4).await?);
        let of_bob = Marked::completed(ap, &key_in_scope(&uuid(), "bob"), 5).await?;
        sleep(REPLICATED).await;
        ensure!(world.nodes().all(|node| expect_nowhere(&world.disk(node), &[&near]).is_err()));
        world.links(&[3], turmoil::partition);
        unsent.complete(ap).await?;
        running.checkpoint(ap).await?;
        world.crash(&[3]).await;
        sleep(FAILOVER).await;

        erase(world, Keys::Scope("ada".to_owned())).await?;
        sleep(2 * INTERVAL).await;
        [1, 2].iter().try_for_each(|node| expect_nowhere(&world.disk(*node), &[&near, &far, &unsent, &running]))?;
        until_status(world.api(1)?, |status| status.cleanups.iter().any(|one| one.waiting_for_node_ids == [3])).await?;
        let later = Marked::completed(eu, &of_ada(), 6).await?;

        world.links(&[3], turmoil::repair);
        world.start(&[3]).await;
        tokio::time::timeout(3 * INTERVAL, until_done(world.api(1)?, 1)).await??;
        world.nodes().try_for_each(|node| expect_nowhere(&world.disk(node), &[&near, &far, &unsent, &running]))?;
        expect_replays(&regions, &[&near, &far, &unsent], false).await?;
        expect_replays(&regions, &[&of_bob, &later], true).await?;
        ensure!(!running.resume(eu).await?);
        Ok(())
    })
}

#[test]
fn expired_responses_leave_the_files_of_all_regions() -> anyhow::Result<()> {
    run_scenario_in(&scrubbing(THREE, false), 1, async |regions| {
        let world = &regions.world;
        policies::apply(
            world.api(1)?,
            0,
            "[policy.all]\nendpoints = [\"*\"]\nseverity = \"high\"\nretention = \"10s\"\nlease = \"1s\"\n",
        )
        .await?;
        regions.until_all_granted(1).await?;
        let small = Marked::completed(regions.at(1)?, &uuid(), 2).await?;
        let large = Marked::completed(regions.at(3)?, &uuid(), 3).await?;
        sleep(REPLICATED).await;
        ensure!(world.nodes().all(|node| expect_nowhere(&world.disk(node), &[&small]).is_err()));
        world.crash(&[3]).await;
        sleep(Duration::from_secs(10) + 2 * INTERVAL).await;
        // The keys of a region that is away do not expire: it may know more of them (R15).
        [1, 2].iter().try_for_each(|node| expect_nowhere(&world.disk(*node), &[&small]))?;
        world.start(&[3]).await;
        sleep(3 * INTERVAL).await;
        world.nodes().try_for_each(|node| expect_nowhere(&world.disk(node), &[&small, &large]))
    })
}

#[test]
fn keys_from_before_and_after_an_upgrade_are_replayed_rotated_erased_and_expire() -> anyhow::Result<()> {
    const POLICY: &str = "[policy.all]\nendpoints = ['*']\nseverity = 'high'\nretention = '100s'\n";
    run_scenario_in(
        &Setting { version: ClusterVersion::LAST_RELEASE, partitions: 1, ..scrubbing(THREE, true) },
        1,
        async |regions| {
            let world = &regions.world;
            policies::apply(world.api(1)?, 0, POLICY).await?;
            regions.until_all_granted(1).await?;
            let mut keys = Vec::new();
            for (number, scope) in (0..).zip(["ada", "ada", "bob", "bob", "ada", "ada", "bob", "bob"]) {
                let marked = Marked::begin(regions.at(1)?, &key_in_scope(&uuid(), scope), number).await?;
                if number == 4 {
                    sleep(REPLICATED).await;
                    operator::finish_upgrade(world, 1).await?;
                    sleep(REPLICATED).await;
                }
                marked.complete(regions.at(1)?).await?;
                keys.push((scope, marked));
            }
            let of =
                |wanted| Vec::from_iter(keys.iter().filter(|(scope, _)| *scope == wanted).map(|(_, marked)| marked));
            sleep(REPLICATED).await;
            expect_replays(&regions, &[of("ada"), of("bob")].concat(), true).await?;
            erase(world, Keys::Scope("ada".to_owned())).await?;
            rotate(world).await?;
            world.crash(&[1]).await;
            world.start(&[1]).await;
            until_done(world.api(1)?, 2).await?;
            expect_replays(&regions, &of("ada"), false).await?;
            expect_replays(&regions, &of("bob"), true).await?;
            sleep(Duration::from_secs(100)).await;
            for node in world.nodes() {
                for group in world.running(node).context("a node does not run")?.all_groups() {
                    let left = group.store().record_keys(None, usize::MAX)?;
                    ensure!(
                        keys.iter().all(|(_, marked)| left.iter().all(|key| key.key.as_str() != marked.key)),
                        "{left:?}"
                    );
                    ensure!(group.store().envelope_digests(None, None, 1)?.is_empty());
                }
            }
            Ok(())
        },
    )
}

#[test]
fn no_order_fails_while_data_keys_are_rotated() -> anyhow::Result<()> {
    run_scenario_in(&scrubbing(THREE, true), 1, async |regions| {
        regions.until_all_granted(1).await?;
        let rotation = async {
            sleep(REPLICATED).await;
            rotate(&regions.world).await?;
            until_done(regions.world.api(1)?, 1).await.map(drop)
        };
        let keys = under_load(&regions, &[1, 3], rotation).await?;
        sleep(REPLICATED).await;
        expect_replayed(&regions, &[1, 2, 3], &keys).await
    })
}

async fn power_cuts_during_cleanups(regions: Regions) -> anyhow::Result<()> {
    let (world, client) = (&regions.world, regions.at(1)?);
    regions.until_all_granted(1).await?;
    let erased = Marked::completed(client, &uuid(), 0).await?;
    sleep(REPLICATED).await;
    erase(world, Keys::AllKeys(true)).await?;
    sleep(Duration::from_millis(100)).await;
    let (mut running, mut kept) = (Marked::begin(client, &uuid(), 1).await?, Vec::new());
    for number in 2..20 {
        kept.push(Marked::completed(regions.at(number % 3 + 1)?, &uuid(), number).await?);
    }
    rotate(world).await?;
    let mut random = SeededRng::new(world.setting.seed);
    for nodes in [&[1][..], &[1, 2, 3], &[2], &[3], &[1, 2, 3], &[2, 3]] {
        sleep(Duration::from_millis(random.random_range(300..6_000))).await;
        world.crash(nodes).await;
        world.start(nodes).await;
    }
    until_done(world.api(1)?, 2).await?;
    let kept: Vec<&Marked> = kept.iter().collect();
    expect_replays(&regions, &kept, true).await?;
    expect_replays(&regions, &[&erased], false).await?;
    ensure!(running.resume(client).await?);
    world.nodes().try_for_each(|node| expect_nowhere(&world.disk(node), &[&kept[..], &[&erased, &running]].concat()))
}

#[test]
fn power_cuts_during_rotation_and_erasure_lose_nothing_in_a_region() -> anyhow::Result<()> {
    run_scenario_in(&Setting { partitions: 2, ..scrubbing(&["eu"; 3], true) }, 1, power_cuts_during_cleanups)
}

#[test]
fn power_cuts_during_rotation_and_erasure_lose_nothing_in_three_regions() -> anyhow::Result<()> {
    run_scenario_in(&scrubbing(THREE, true), 1, power_cuts_during_cleanups)
}

#[test]
fn a_region_that_got_others_keeps_no_copy_of_destroyed_keys() -> anyhow::Result<()> {
    run_scenario_in(&Setting { founders: 1, ..scrubbing(THREE, true) }, 1, async |regions| {
        let world = &regions.world;
        let earlier = Marked::completed(regions.at(1)?, &uuid(), 1).await?;
        operator::add(world, 1, "us").await?;
        operator::add(world, 1, "ap").await?;
        world.stop(1).await?;
        world.start(&[1, 2, 3]).await;
        operator::until_joined(world, 1, "us").await?;
        operator::until_joined(world, 1, "ap").await?;
        let region = world.running(1).context("node 1 does not run")?;
        let key_ids = || -> BTreeSet<u64> {
            let keyrings = region.all_groups().filter_map(|group| group.cluster_config().protection.keyring.clone());
            keyrings.flat_map(|keyring| keyring.keys.clone().into_keys()).collect()
        };
        let before = key_ids();
        rotate(world).await?;
        until_done(world.api(1)?, 1).await?;
        ensure!(!before.is_empty() && key_ids().is_disjoint(&before));
        expect_replays(&regions, &[&earlier], true).await
    })
}

#[test]
fn a_restore_of_several_regions_repeats_erasures_before_its_first_replay() -> anyhow::Result<()> {
    run_scenario_in(&scrubbing(THREE, true), 1, async |regions| {
        let world = &regions.world;
        regions.until_all_granted(3).await?;
        let erased = Marked::completed(regions.at(3)?, &key_in_scope(&uuid(), "ada"), 1).await?;
        let kept = Marked::completed(regions.at(3)?, &uuid(), 2).await?;
        sleep(REPLICATED).await;
        world.keep(&[1]).await;
        erase(world, Keys::Scope("ada".to_owned())).await?;
        let mut protection = DataProtectionClient::new(client::channel(world.api(2)?)?);
        let list = protection.list_erasures(api::ListErasuresRequest {}).await?.into_inner().document;
        world.crash(&[2, 3]).await;
        world.forget(&[1]).await;
        world.restore_with(1, vec![serde_json::from_str(&list)?]).await;
        world.start(&[1]).await;
        crate::restore::accept_loss(world.api(1)?).await?;
        ensure!(!erased.is_replayed(regions.at(1)?).await?);
        until_done(world.api(1)?, 1).await?;
        ensure!(!erased.is_replayed(regions.at(1)?).await? && kept.is_replayed(regions.at(1)?).await?);
        Ok(())
    })
}

/// Gives a key, on every node, what a full merged record leaves of a completion that it has displaced: an envelope that
/// it does not name. That has the key's marker.
fn displace(world: &World, marked: &Marked) -> anyhow::Result<()> {
    let key = RecordKey { tenant: TenantId::parse(TENANT)?, key: IdempotencyKey::parse(&marked.key)? };
    let (bytes, digest) =
        encode_envelope(&pb::Envelope { status: 200, headers: Vec::new(), body: marked.marker().into() });
    for node in world.nodes() {
        let region = world.running(node).context("a node does not run")?;
        let store = region.all_groups().find(|group| group.id().is_global()).context("no global group")?.store();
        let mut merged = store.global().record(&key)?.context("no merged record")?;
        let grant = merged.winner().context("no grant")?.token;
        merged.not_kept.insert((grant, Some(digest)));
        let mut batch = GroupBatch::default();
        batch.put_global(&store.global(), &RowWrite::Record(key.clone(), Some(Box::new(merged))))?;
        batch.put_envelope(&key, &digest, bytes.clone());
        store.write(batch)?;
    }
    Ok(())
}

#[test]
fn displaced_responses_are_erased_and_expire_also_at_a_witness() -> anyhow::Result<()> {
    const SHORT: &str = "[policy.all]\nendpoints = [\"*\"]\nseverity = \"high\"\nretention = \"10s\"\nlease = \"1s\"\n";
    run_scenario_in(&Setting { witness: Some(3), ..scrubbing(THREE, false) }, 1, async |regions| {
        let world = &regions.world;
        regions.until_all_granted(1).await?;
        let single = Marked::completed(regions.at(1)?, "order", 1).await?;
        let kept = Marked::completed(regions.at(1)?, "order-2", 2).await?;
        let scoped = Marked::completed(regions.at(1)?, &key_in_scope(&uuid(), "ada"), 3).await?;
        policies::apply(world.api(1)?, 0, SHORT).await?;
        sleep(REPLICATED).await;
        let expiring = Marked::completed(regions.at(1)?, &uuid(), 4).await?;
        sleep(REPLICATED).await;
        ensure!(expect_nowhere(&world.disk(3), &[&single]).is_err(), "a witness stores responses");
        [&single, &kept, &scoped, &expiring].iter().try_for_each(|marked| displace(world, marked))?;
        erase(world, Keys::Key(single.key.clone())).await?;
        erase(world, Keys::Scope("ada".to_owned())).await?;
        sleep(Duration::from_secs(10) + 2 * INTERVAL).await;
        world.nodes().try_for_each(|node| expect_nowhere(&world.disk(node), &[&single, &scoped])).context("erased")?;
        world.nodes().try_for_each(|node| expect_nowhere(&world.disk(node), &[&expiring])).context("expired")?;
        expect_replays(&regions, &[&kept], true).await
    })
}

async fn restart_with(world: &World, nodes: &[u64], root_keys: &str) -> anyhow::Result<()> {
    let root_keys: RootKeys = root_keys.parse().map_err(anyhow::Error::msg)?;
    world.crash(nodes).await;
    for node in nodes {
        world.change_settings(*node, |settings| settings.root_keys = root_keys.clone());
    }
    world.start(nodes).await;
    Ok(())
}

/// Waits until a refused grant, the readiness and the health of node 1 all name the root key. Fails on a grant.
async fn until_locked(regions: &Regions, id: &str) -> anyhow::Result<()> {
    harness::until("node 1 names the root key", 4 * INTERVAL, async || {
        let outcome = ReserveCall::new(&uuid(), 1).send(regions.at(1)?).await;
        ensure!(!matches!(outcome, Ok(api::reserve_response::Outcome::Granted(_))), "it cannot be completed");
        let Some(region) = regions.world.running(1) else { return Ok(None) };
        let is_named = outcome.is_err_and(|error| error.text.contains(&format!("lost {id}")))
            && region.health().readiness_problem().is_some_and(|why| why.contains(id))
            && region.health().judgement().new_keys.refusal().is_some_and(|why| why.contains("root key"));
        Ok(is_named.then_some(()))
    })
    .await
}

#[test]
fn a_majority_goes_on_without_a_lost_root_key_or_says_what_it_waits_for() -> anyhow::Result<()> {
    for shape in [&["eu"; 3][..], THREE] {
        run_scenario_in(&Setting::new(1, shape), 1, async |regions| {
            let world = &regions.world;
            // The cluster key from before encryption could still sign grants.
            restart_with(world, &[1, 2, 3], &root_key('a')).await?;
            let old = until_status(world.api(1)?, |status| !status.root_key_id.is_empty()).await?.root_key_id;
            regions.until_all_granted(1).await?;
            let earlier = Marked::completed(regions.at(1)?, &uuid(), 1).await?;
            sleep(REPLICATED).await;
            let replacing = |letter| format!("{}lost {old}", root_key(letter));
            world.crash(&[3]).await;
            restart_with(world, &[1], &replacing('b')).await?;
            restart_with(world, &[2], &replacing('c')).await?;
            until_locked(&regions, &old).await?;

            restart_with(world, &[2], &replacing('b')).await?;
            let new = until_status(world.api(1)?, |status| status.root_key_id != old).await?.root_key_id;
            regions.until_granted(1, "eu").await?;
            let later = Marked::completed(regions.at(1)?, &regions.minted(1, "eu").await?, 2).await?;
            world.expect_refusal(3);
            world.start(&[3]).await;
            world.until_refused(3, &new).await?;
            restart_with(world, &[3], &replacing('b')).await?;
            expect_replays(&regions, &[&later], true).await?;
            expect_replays(&regions, &[&earlier], false).await
        })?;
    }
    Ok(())
}

#[test]
fn an_erasure_takes_no_later_response_while_log_time_has_stopped() -> anyhow::Result<()> {
    run_scenario_in(&scrubbing(&["eu"], false), 1, async |regions| {
        let client = regions.at(1)?;
        super::environment::skip(Duration::from_secs(2 * 3_600));
        sleep(REPLICATED).await;
        erase(&regions.world, Keys::Scope("ada".to_owned())).await?;
        let key = key_in_scope("order", "ada");
        let refused = ReserveCall::new(&key, 1).send(client).await;
        ensure!(format!("{refused:?}").contains("ctl clock accept"), "{refused:?}");
        let other = Marked::completed(client, &key_in_scope("order", "bob"), 1).await?;

        client::admin(regions.world.api(1)?)?.accept_clock(api::AcceptClockRequest { signature: signature() }).await?;
        let later = Marked::completed(client, &key, 2).await?;
        expect_replays(&regions, &[&other, &later], true).await
    })
}
