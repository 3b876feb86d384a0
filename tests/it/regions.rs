//! Three regions of one node each, as processes: what happens to keys when a region is lost under load, and when it
//! returns.
//!
//! Clients and checker are those of the tests of a single region: nothing acknowledged is lost, no key is granted twice
//! without the flag, and every region replays the same bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use holdfast_client::keys::{self, IdempotencyKey, TaggedKey};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::admin_client::AdminClient;
use holdfast_client::proto::v1::claim_response::Outcome as Claimed;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use holdfast_client::proto::v1::reserve_response::Outcome;
use rand::rngs::OsRng;
use rand::{Rng as _, TryRngCore as _};

use crate::client::{self, Client};
use crate::clock;
use crate::cluster::{self, Cluster, ClusterConfig, PARTITIONS};
use crate::harness;
use crate::history::OnLapse;
use crate::key_calls::{self, ReserveCall, TENANT};
use crate::members::{MemberRole, ctl_until_done, until_member};
use crate::node_nemesis::NodeNemesis;
use crate::rng::SeededRng;
use crate::workload_run::RunningWorkload;
use crate::{http, payload, policies};

pub(crate) const REGIONS: [&str; 3] = ["eu", "us", "ap"];
/// Timeout until each region acts for its home, and for the recovery of a lost one.
const DEADLINE: Duration = Duration::from_secs(60);
/// Timeout of a failover: the home lease, the candidate's additional wait, and elections between regions. The lost
/// region may have led the global group, and two simultaneous candidates may both fail, repeatedly on a busy machine.
/// It usually takes 11 s.
pub(crate) const FAILOVER_DEADLINE: Duration = Duration::from_millis(10_000 + 1_500 + 4 * 4_500);

/// Returns how long it takes until a node's callers get new keys of a home in every partition.
pub(crate) async fn until_granted(cluster: &Cluster, node: u64, home: &str) -> anyhow::Result<Duration> {
    until_granted_at(cluster.addresses(node)?.api, PARTITIONS, home).await
}

/// Like [`until_granted`], for the node or proxy at an address.
pub(crate) async fn until_granted_at(address: SocketAddr, partitions: u16, home: &str) -> anyhow::Result<Duration> {
    let started = clock::now();
    let granted = granted_after(address, partitions, home, &Epochs::new()).await?;
    Ok(granted.into_iter().max().context("no partitions")?.saturating_sub(started))
}

/// Waits until other nodes have applied all mutations of a region. `region` has the addresses of the region's nodes.
pub(crate) async fn until_replicated(region: &[SocketAddr], others: &[SocketAddr]) -> anyhow::Result<()> {
    let streams = async |address: &SocketAddr| {
        let answer = AdminClient::new(client::channel(*address)?).streams(api::StreamsRequest {}).await?;
        anyhow::Ok(answer.into_inner().streams)
    };
    let id = |stream: &api::StreamStatus| (stream.home.clone(), stream.partition, stream.epoch, stream.region.clone());
    for other in others {
        harness::until("another region has all of it", DEADLINE, async || {
            // Read each time, because a stream is forgotten once its epoch is settled.
            let mut written = BTreeMap::new();
            for node in region {
                for stream in streams(node).await? {
                    let end = written.entry(id(&stream)).or_insert(0);
                    *end = stream.written.unwrap_or_default().max(*end);
                }
            }
            let known: BTreeMap<_, _> = streams(other).await?.iter().map(|stream| (id(stream), stream.known)).collect();
            let has = |(id, end): (_, &u64)| known.get(id).copied().unwrap_or_default() >= *end;
            Ok(written.iter().all(has).then_some(()))
        })
        .await?;
    }
    Ok(())
}

/// The epoch of a home in each partition.
pub(crate) type Epochs = BTreeMap<u32, u64>;

pub(crate) async fn epochs_of(address: SocketAddr, home: &str) -> anyhow::Result<Epochs> {
    let mut client = ReservationsClient::new(client::channel(address)?);
    let epochs = client.epochs(api::EpochsRequest {}).await?.into_inner().epochs;
    Ok(epochs.into_iter().filter(|at| at.home == home).map(|at| (at.partition, at.epoch)).collect())
}

/// Waits until every partition grants a new key of a home in a later epoch than `before`. Returns when each one did
/// first, by [`clock::now`]. The keys are made in the epoch that the node reports, since one of an earlier epoch may be
/// in doubt.
pub(crate) async fn granted_after(
    address: SocketAddr,
    partitions: u16,
    home: &str,
    before: &Epochs,
) -> anyhow::Result<Vec<Duration>> {
    let client = Client::grpc(address)?;
    let mut random = SeededRng::new(clock::now_ns());
    let partitions = NonZeroU16::new(partitions).context("no partitions")?;
    let mut granted = BTreeMap::new();
    harness::until("new keys are granted", DEADLINE, async || {
        let Ok(epochs) = epochs_of(address, home).await else { return Ok(None) };
        for (partition, epoch) in epochs {
            if granted.contains_key(&partition) || before.get(&partition).is_some_and(|before| epoch <= *before) {
                continue;
            }
            let key = loop {
                let key = TaggedKey::mint(home, epoch, clock::wall_unix_ms(), random.random())?;
                let key = IdempotencyKey::from(key);
                if u32::from(keys::partition(TENANT, &key, partitions)) == partition {
                    break key;
                }
            };
            if let Ok(Outcome::Granted(_)) = ReserveCall::new(key.as_str(), 1).outcome(&client).await {
                granted.insert(partition, clock::now());
            }
        }
        Ok((granted.len() == usize::from(partitions.get())).then_some(()))
    })
    .await?;
    Ok(granted.into_values().collect())
}

/// A key of a home that is made now, in the first epoch.
fn tagged_now(home: &str) -> anyhow::Result<String> {
    tagged(home, 1)
}

/// A key of a home that is made now, in a given epoch.
pub(crate) fn tagged(home: &str, epoch: u64) -> anyhow::Result<String> {
    let key = TaggedKey::mint(home, epoch, clock::wall_unix_ms(), OsRng.unwrap_err().random())?;
    Ok(IdempotencyKey::from(key).as_str().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_is_lost_under_load_and_comes_back() -> anyhow::Result<()> {
    let seed = harness::seed(61)?;
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        for home in REGIONS {
            until_granted(cluster, 2, home).await?;
        }
        let work = RunningWorkload::start(cluster, OnLapse::Regrant, seed);
        let mut nemesis = NodeNemesis::new(seed);
        nemesis.wait_without_fault().await;
        nemesis.wait_without_fault().await;
        cluster.kill(1)?;
        let took = until_granted(cluster, 3, "eu").await?;
        harness::report(&format!("new keys of the lost region's home were granted after {took:?}"));
        ensure!(took <= FAILOVER_DEADLINE, "it took {took:?}");
        nemesis.wait_without_fault().await;
        cluster.start(1)?;
        work.check(cluster, seed).await?.require(&["granted", "replay", "completed", "refused"])
    })
    .await
}

/// The acting region of a home and its epoch in each partition, as a node has applied it.
async fn acting(cluster: &Cluster, node: u64, home: &str) -> anyhow::Result<Vec<(String, u64)>> {
    let mut client = AdminClient::new(client::channel(cluster.addresses(node)?.api)?);
    let homes = client.homes(api::HomesRequest {}).await?.into_inner().homes;
    ensure!(homes.iter().all(|home| home.ended.iter().all(|ended| ended.lost)), "keys are in doubt: {homes:?}");
    Ok(homes.into_iter().filter(|one| one.home == home).map(|one| (one.acting, one.epoch)).collect())
}

/// A home moves to another region and back under load on its keys: every call is answered, and none is refused or in
/// doubt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_home_moves_under_load_and_no_call_is_refused() -> anyhow::Result<()> {
    let seed = harness::seed(62)?;
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        for home in REGIONS {
            until_granted(cluster, 2, home).await?;
        }
        let work = RunningWorkload::start(cluster, OnLapse::Regrant, seed);
        let mut nemesis = NodeNemesis::new(seed);
        nemesis.wait_without_fault().await;
        for (number, to) in ["us", "eu", "ap"].into_iter().enumerate() {
            let started = clock::now();
            let moved =
                cluster.ctl(3, &["home", "move", "eu", "--to", to, "--actor", "me", "--reason", "a test"]).await?;
            harness::report(&format!("home eu went to {to} within {:?}: {moved}", clock::now() - started));
            // The command has waited for node 3. Other nodes may apply the move later.
            let acts = acting(cluster, 3, "eu").await?;
            let epoch = number as u64 + 2;
            ensure!(acts == vec![(to.to_owned(), epoch); usize::from(PARTITIONS)], "{acts:?}");
            nemesis.wait_without_fault().await;
        }
        work.check(cluster, seed).await?.require_undisturbed()
    })
    .await
}

/// Two regions and a witness: each pair has a majority.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_regions_and_a_witness_any_one_may_be_lost() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS).with_witness(), async |cluster| {
        for home in ["eu", "us"] {
            until_granted(cluster, 2, home).await?;
        }
        cluster.until_replicated().await?;
        let names: BTreeSet<_> = acting(cluster, 3, "eu").await?.into_iter().map(|(region, _)| region).collect();
        ensure!(names == BTreeSet::from(["eu".to_owned()]), "{names:?}");
        cluster.kill(3)?;
        until_granted(cluster, 1, "us").await?;
        cluster.start(3)?;
        cluster.kill(1)?;
        let took = until_granted(cluster, 2, "eu").await?;
        ensure!(took <= FAILOVER_DEADLINE, "it took {took:?}");
        // A call to the witness is answered by an acting region.
        until_granted(cluster, 3, "eu").await?;
        Ok(())
    })
    .await
}

/// A replacement node also votes in the global groups: without it, five of nine voters would be no majority.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_node_is_replaced_in_the_global_groups() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().with_regions(REGIONS, 3), async |cluster| {
        for home in REGIONS {
            until_granted(cluster, 4, home).await?;
        }
        // Each node has the home lease of the partitions that it leads. Every node shows all of them.
        harness::until("the home lease of each partition is shown", DEADLINE, async || {
            let Ok(listing) = cluster.ctl(2, &["homes", "--output", "json"]).await else { return Ok(None) };
            let listing: serde_json::Value = serde_json::from_str(&listing)?;
            let homes = listing.get("homes").and_then(serde_json::Value::as_array).context("no homes")?;
            let left_ms = homes.iter().filter_map(|home| home.get("lease_left_ms")?.as_u64());
            Ok((left_ms.filter(|left_ms| *left_ms > 0).count() == usize::from(PARTITIONS)).then_some(()))
        })
        .await?;
        cluster.kill(1)?;
        cluster.add(10)?;
        // Each region changes only its own nodes.
        for change in [["members", "promote", "4"], ["members", "remove", "4"]] {
            let Err(refused) = cluster.ctl(2, &change).await else { bail!("node 4 is another region's") };
            ensure!(refused.to_string().contains("node 4 belongs to region us"), "{refused}");
        }
        // With the node id of another region's node it could be mistaken for that one.
        let clash = cluster.start_command(10)?.without("--region-file").without("--node-id").flag("--node-id", 4);
        let Err(refused) = clash.try_run().await? else { bail!("two nodes have the number 4") };
        ensure!(refused.output.contains("node 4 belongs to region us"), "{}", refused.output);
        cluster.start(10)?;
        until_member(cluster, 2, 10, MemberRole::Learner).await?;
        ctl_until_done(cluster, &["members", "replace", "1", "--with", "10"]).await?;
        until_member(cluster, 2, 10, MemberRole::Voter).await?;
        cluster.remove_member(1)?;
        for node in 4..=7 {
            cluster.kill(node)?;
        }
        let took = until_granted(cluster, 2, "us").await?;
        ensure!(took <= FAILOVER_DEADLINE, "it took {took:?}");
        Ok(())
    })
    .await
}

/// With `global`, every answered grant is replicated, so no key is in doubt when a region is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_global_home_leaves_no_key_in_doubt() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        until_granted(cluster, 1, "eu").await?;
        // At a node of the acting region.
        cluster.ctl(1, &["home", "consistency", "eu", "global", "--actor", "me", "--reason", "a test"]).await?;
        let (eu, us) = (Client::grpc(cluster.addresses(1)?.api)?, Client::grpc(cluster.addresses(2)?.api)?);
        let keys = [tagged_now("eu")?, tagged_now("eu")?, tagged_now("eu")?];
        let [done, held, unsent] = &keys;
        let still = ReserveCall::new(held, 1).granted(&eu).await?;
        let grant = ReserveCall::new(done, 1).granted(&eu).await?;
        let answer = payload::envelope(1, 10);
        key_calls::complete(&eu, done, &grant, &answer).await?;
        cluster.kill(1)?;
        ensure!(ReserveCall::new(done, 2).replayed(&us).await? == answer, "other regions have it at once");
        until_granted(cluster, 2, "eu").await?;
        let fresh = ReserveCall::new(unsent, 1).granted(&us).await?;
        ensure!(!fresh.possible_duplicate && fresh.attempt == 1, "{fresh:?}");
        let outcome = ReserveCall::new(held, 2).outcome(&us).await?;
        ensure!(matches!(outcome, Outcome::InProgress(_)), "another attempt is in progress: {outcome:?}");
        // The service is still running, and completes the key in another region.
        key_calls::complete(&us, held, &still, &answer).await?;
        ensure!(ReserveCall::new(held, 3).replayed(&us).await? == answer);
        Ok(())
    })
    .await
}

/// If only an endpoint is `global`, that covers all calls on its keys, not only grants.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn completions_of_a_global_endpoint_are_replicated_to_all_regions() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        until_granted(cluster, 1, "eu").await?;
        let policy = "[policy.all]\nendpoints = [\"*\"]\nseverity = \"high\"\nconsistency = \"global\"\n";
        policies::apply(cluster.addresses(1)?.api, 0, policy).await?;
        let (eu, key) = (Client::grpc(cluster.addresses(1)?.api)?, tagged_now("eu")?);
        let grant = ReserveCall::new(&key, 1).lease_ms(60_000).granted(&eu).await?;
        cluster.pause(2)?;
        cluster.pause(3)?;
        let alone = key_calls::checkpoint(&eu, &key, &grant.token).await;
        ensure!(alone.is_err(), "only this region has the checkpoint: {alone:?}");
        cluster.resume(2)?;
        cluster.resume(3)?;
        harness::until("the recovery point is known", DEADLINE, async || {
            Ok(matches!(key_calls::checkpoint(&eu, &key, &grant.token).await, Ok(Ok(()))).then_some(()))
        })
        .await
    })
    .await
}

/// An endpoint that fails open grants a key again that a lost region may have executed. If it did, the conflict ledger
/// has both executions, every region returns the same response, and the duplicate is compensated once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_double_execution_is_found_and_resolved() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        until_granted(cluster, 1, "eu").await?;
        let policy = "[policy.open]\nendpoints = [\"*\"]\nseverity = \"medium\"\n";
        policies::apply(cluster.addresses(1)?.api, 0, policy).await?;
        let nodes = [1, 2, 3].map(|node| cluster.addresses(node).map(|spot| spot.api));
        let [eu, us, ap] = nodes.map(|address| Client::grpc(address?));
        let (eu, us, ap) = (eu?, us?, ap?);
        let key = tagged_now("eu")?;
        // The first grant is not replicated before its region is lost.
        cluster.pause(2)?;
        cluster.pause(3)?;
        let first = ReserveCall::new(&key, 1).granted(&eu).await?;
        cluster.kill(1)?;
        cluster.resume(2)?;
        cluster.resume(3)?;
        until_granted(cluster, 2, "eu").await?;
        let second = ReserveCall::new(&key, 2).granted(&us).await?;
        ensure!(second.possible_duplicate && key_calls::fencing(&second) > key_calls::fencing(&first), "{second:?}");
        let (answer, other) = (payload::envelope(1, 10), payload::envelope(2, 10));
        key_calls::complete(&us, &key, &second, &answer).await?;
        cluster.start(1)?;
        harness::until("the service of the lost region reports its outcome", DEADLINE, async || {
            Ok(key_calls::complete(&eu, &key, &first, &other).await.ok())
        })
        .await?;
        for node in [1, 2, 3] {
            let found = harness::until("it is found", DEADLINE, async || {
                let open = cluster.conflicts(node).await.unwrap_or_default();
                // The grant may be replicated before its completion, which shows that it was executed.
                Ok(open.into_iter().find(|conflict| !conflict.ran.is_empty()))
            });
            let found = found.await?;
            ensure!(found.key == key && found.fencing == first.fencing, "{found:?}");
            ensure!(found.ran == [other.clone()] && found.answer.as_ref() == Some(&answer), "{found:?}");
        }
        for client in [&eu, &us, &ap] {
            ensure!(ReserveCall::new(&key, 3).replayed(client).await? == answer, "over {}", client.name());
        }

        let id = cluster.conflicts(3).await?.pop().context("it is open")?.id;
        crate::access::cluster::take_conflict_with_tokens(cluster, 2, &id, "ada").await?;
        ensure!(cluster.ctl(3, &["conflict", "take", &id, "--actor", "bob"]).await.is_err(), "taken by ada");
        let close = |actor| ["conflict", "close", &id, "--compensated", "--actor", actor, "--reason", "refunded"];
        ensure!(cluster.ctl(3, &close("bob")).await.is_err(), "taken by ada");
        crate::cluster_queries::close_conflict_over_http(cluster.addresses(3)?.api, &id, "ada").await?;
        cluster.ctl(3, &["conflicts"]).await?;
        let mut client = AdminClient::new(client::channel(cluster.addresses(3)?.api)?);
        let events = client.watch_conflicts(api::WatchConflictsRequest::default()).await?.into_inner().events;
        let log: Vec<&str> = events.iter().map(|event| event.event.as_str()).filter(|event| *event != "ran").collect();
        ensure!(log == ["found", "taken", "closed"] && events.iter().all(|event| event.id == id), "{events:?}");
        Ok(())
    })
    .await
}

/// An operator can see the state of a node without a majority, and what it lacks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_starts_without_the_others_can_be_inspected() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        until_granted(cluster, 1, "eu").await?;
        for node in 1..=3 {
            cluster.kill(node)?;
        }
        cluster.start(1)?;
        let api = cluster.addresses(1)?.api;
        let looked = async || Ok(http::get(api, "/metrics").await.ok().filter(|page| page.status == 200));
        harness::until("it answers", DEADLINE, looked).await?;
        let refused = ReserveCall::new(&tagged_now("eu")?, 1).send(&Client::grpc(api)?).await;
        ensure!(refused.is_err(), "another region may act by now: {refused:?}");
        cluster.start(2)?;
        until_granted(cluster, 1, "eu").await.map(drop)
    })
    .await
}

/// Moves home `eu` to a region.
pub(crate) async fn move_to(cluster: &mut Cluster, region: &str) -> anyhow::Result<()> {
    let words = ["home", "move", "eu", "--to", region, "--actor", "me", "--reason", "a test"];
    cluster.ctl(3, &words).await.map(|_| ())
}

/// The state of a key as a node reports it, or the error code.
async fn looked_up(cluster: &Cluster, node: u64, key: &str) -> anyhow::Result<String> {
    let answer = http::get(cluster.addresses(node)?.api, &format!("/v1/keys/{TENANT}/{key}")).await?;
    let state = answer.json()?.get("state").and_then(|state| state.as_str().map(str::to_owned));
    Ok(state.unwrap_or_else(|| answer.code()))
}

/// The last state of a key in another region is found after the home has moved. If that region is away, the key is not
/// reported as absent, and no other worker can claim it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_an_unreachable_region_may_know_is_not_granted() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        until_granted(cluster, 1, "eu").await?;
        let policy = "[policy.all]\nendpoints = [\"*\"]\nseverity = \"critical\"\n";
        policies::apply(cluster.addresses(1)?.api, 0, policy).await?;
        let (eu, us) = (Client::grpc(cluster.addresses(1)?.api)?, Client::grpc(cluster.addresses(2)?.api)?);
        let (key, unsent) = (tagged_now("eu")?, tagged_now("eu")?);
        ReserveCall::new(&key, 1).lease_ms(1_000).granted(&eu).await?;
        let unknown = |outcome| matches!(outcome, Outcome::OutcomeUnknown(_)).then_some(());
        ReserveCall::new(&key, 2).until(&eu, "unknown in its outcome", unknown).await?;
        move_to(cluster, "us").await?;
        let found = looked_up(cluster, 2, &key).await?;
        ensure!(found == "outcome_unknown", "us acts, and eu granted it: {found}");
        ensure!(looked_up(cluster, 2, &unsent).await? == "key-unknown");
        move_to(cluster, "eu").await?;
        let claimed = key_calls::claim(&eu, &key, 3).await?;
        ensure!(matches!(claimed, Claimed::Claimed(_)), "{claimed:?}");
        cluster.kill(1)?;
        until_granted(cluster, 2, "eu").await?;
        let second = key_calls::claim(&us, &key, 4).await;
        ensure!(second.is_err(), "a worker in eu has it: {second:?}");
        let hidden = looked_up(cluster, 2, &unsent).await?;
        ensure!(hidden == "store-unavailable", "eu may have granted it: {hidden}");
        cluster.start(1)?;
        let second = harness::until("eu has replicated its data", DEADLINE, async || {
            Ok(key_calls::claim(&us, &key, 5).await.ok())
        });
        let second = second.await?;
        ensure!(matches!(&second, Claimed::NotClaimable(not) if not.state() == api::KeyState::Held), "{second:?}");
        Ok(())
    })
    .await
}

/// A key that a region may have granted before it was declared lost is reported as unknown, not as absent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_lost_region_may_have_granted_stays_unknown() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        until_granted(cluster, 1, "eu").await?;
        // The release is answered once it is replicated.
        let policy = "[policy.all]\nendpoints = [\"*\"]\nseverity = \"high\"\nconsistency = \"global\"\n";
        policies::apply(cluster.addresses(1)?.api, 0, policy).await?;
        let (eu, released, unsent) = (Client::grpc(cluster.addresses(1)?.api)?, tagged_now("eu")?, tagged_now("eu")?);
        let grant = ReserveCall::new(&released, 1).granted(&eu).await?;
        ensure!(key_calls::release(&eu, &released, &grant.token).await == Ok(Ok(())));
        ensure!(looked_up(cluster, 2, &released).await? == "released");
        cluster.kill(1)?;
        until_granted(cluster, 2, "eu").await?;
        cluster.ctl(2, &["region", "lost", "eu", "--actor", "me", "--reason", "a test"]).await?;
        for key in [&unsent, &released] {
            harness::until("it may have been granted by the lost region", DEADLINE, async || {
                let found = looked_up(cluster, 2, key).await?;
                ensure!(["store-unavailable", "grant-unknown"].contains(&found.as_str()), "it is {found}");
                Ok((found == "grant-unknown").then_some(()))
            })
            .await?;
        }
        let acts =
            harness::until("its epochs are declared lost", DEADLINE, async || Ok(acting(cluster, 2, "eu").await.ok()));
        let epoch = acts.await?.into_iter().map(|(_, epoch)| epoch).max().unwrap_or_default();
        let fresh = looked_up(cluster, 2, &tagged("eu", epoch)?).await?;
        ensure!(fresh == "key-unknown", "it was made after the takeover: {fresh}");
        Ok(())
    })
    .await
}

/// A worker repeats a claim that a lost region granted. The region may have voided it, so no other region returns it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_other_region_returns_a_claim_of_a_lost_region() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        until_granted(cluster, 1, "eu").await?;
        let policy = "[policy.all]\nendpoints = [\"*\"]\nseverity = \"critical\"\n";
        policies::apply(cluster.addresses(1)?.api, 0, policy).await?;
        let (eu, us) = (Client::grpc(cluster.addresses(1)?.api)?, Client::grpc(cluster.addresses(2)?.api)?);
        let key = tagged_now("eu")?;
        ReserveCall::new(&key, 1).lease_ms(1_000).granted(&eu).await?;
        let unknown = |outcome| matches!(outcome, Outcome::OutcomeUnknown(_)).then_some(());
        ReserveCall::new(&key, 2).until(&eu, "unknown in its outcome", unknown).await?;
        let claimed = key_calls::claim(&eu, &key, 3).await?;
        ensure!(matches!(claimed, Claimed::Claimed(_)), "{claimed:?}");
        cluster.until_replicated().await?;
        cluster.kill(1)?;
        until_granted(cluster, 2, "eu").await?;
        cluster.ctl(2, &["region", "lost", "eu", "--actor", "me", "--reason", "a test"]).await?;
        let again =
            harness::until("eu is declared lost", DEADLINE, async || Ok(key_calls::claim(&us, &key, 3).await.ok()));
        let again = again.await?;
        ensure!(matches!(&again, Claimed::NotClaimable(not) if not.state() == api::KeyState::Held), "{again:?}");
        Ok(())
    })
    .await
}

/// Changes of a grant in another region are kept when the home returns to the region that made the grant: a longer
/// lease, and a checkpoint.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_of_another_region_hold_when_a_home_returns() -> anyhow::Result<()> {
    const LEASE_MS: u32 = 6_000;
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        until_granted(cluster, 1, "eu").await?;
        // From then on, each region has been present for long enough to get a home at once.
        move_to(cluster, "us").await?;
        move_to(cluster, "eu").await?;
        let (eu, us) = (Client::grpc(cluster.addresses(1)?.api)?, Client::grpc(cluster.addresses(2)?.api)?);
        let short =
            "[policy.short]\nendpoints = [\"short\"]\nseverity = \"high\"\nlease = \"1s\"\nretention = \"1s\"\n";
        policies::apply(cluster.addresses(1)?.api, 0, short).await?;
        let (key, gone) = (tagged_now("eu")?, tagged_now("eu")?);
        let grant = ReserveCall::new(&key, 1).lease_ms(LEASE_MS).granted(&eu).await?;
        let short = |attempt| ReserveCall::new(&gone, attempt).endpoint("short").lease_ms(LEASE_MS);
        let forgotten = short(1).granted(&eu).await?;
        let granted = clock::now();
        move_to(cluster, "us").await?;
        ensure!(key_calls::extend(&us, &key, &grant.token, key_calls::LONG_MS).await == Ok(Ok(())));
        ensure!(key_calls::checkpoint(&us, &key, &grant.token).await == Ok(Ok(())));
        key_calls::complete(&us, &gone, &forgotten, &payload::envelope(1, 10)).await?;
        let expired = |outcome| matches!(outcome, Outcome::Expired(_)).then_some(());
        short(2).until(&us, "forgotten", expired).await?;
        move_to(cluster, "eu").await?;
        let over = Duration::from_millis(u64::from(LEASE_MS) + 1_500);
        tokio::time::sleep(over.saturating_sub(clock::now() - granted)).await;
        let answer = ReserveCall::new(&key, 2).outcome(&eu).await?;
        ensure!(matches!(answer, Outcome::InProgress(_)), "its lease was extended: {answer:?}");
        let answer = short(3).outcome(&eu).await?;
        ensure!(matches!(answer, Outcome::Expired(_)), "the outdated lease has no effect: {answer:?}");
        ensure!(key_calls::release(&eu, &key, &grant.token).await == Ok(Ok(())));
        let next = ReserveCall::new(&key, 3).granted(&eu).await?;
        ensure!(next.checkpoint == Some(key_calls::step()), "{next:?}");
        Ok(())
    })
    .await
}

/// `holdfast demo` succeeds, and its report has the right numbers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_demo_charges_every_order_once() -> anyhow::Result<()> {
    let _machine = harness::whole_machine().await?;
    let mut command = std::process::Command::new(crate::binary());
    command.args(["demo", "--delay", "20ms", "--rate", "60"]).stdin(std::process::Stdio::null());
    let ended = tokio::task::spawn_blocking(move || command.output()).await??;
    let text = format!("{}{}", String::from_utf8_lossy(&ended.stdout), String::from_utf8_lossy(&ended.stderr));
    ensure!(ended.status.success() && text.contains("each charged exactly once"), "{}: {text}", ended.status);
    ensure!(text.contains("is KILLED") && text.contains("acts for home eu"), "{text}");
    Ok(())
}

/// The horizon of an endpoint (R15) is replicated: after a failover, an expired tagged key is not executed as a new
/// one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_after_the_retention_is_executed_in_no_region() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        until_granted(cluster, 1, "eu").await?;
        let (first, other) = (cluster.addresses(1)?.api, cluster.addresses(2)?.api);
        policies::apply(
            first,
            0,
            "[policy.short]\nendpoints = [\"*\"]\nseverity = \"high\"\nlease = \"1s\"\nretention = \"1s\"\n",
        )
        .await?;
        let (home_client, other_client) = (Client::grpc(first)?, Client::grpc(other)?);
        let key = tagged_now("eu")?;
        let grant = ReserveCall::new(&key, 1).granted(&home_client).await?;
        key_calls::complete(&home_client, &key, &grant, &payload::envelope(1, 10)).await?;
        // While any region still has the answer, it is replayed.
        let gone = |outcome| if let Outcome::Replay(_) = outcome { None } else { Some(outcome) };
        let late = ReserveCall::new(&key, 2).until(&other_client, "forgotten", gone).await?;
        ensure!(matches!(late, Outcome::Expired(_)), "while its region is there: {late:?}");
        cluster.kill(1)?;
        until_granted(cluster, 2, "eu").await?;
        let late = ReserveCall::new(&key, 3).outcome(&other_client).await?;
        ensure!(matches!(late, Outcome::Expired(_)), "after a takeover: {late:?}");
        Ok(())
    })
    .await
}

/// A home moves from region to region under load: the history is as that of one region.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_a_home_moves_again_and_again() -> anyhow::Result<()> {
    let seed = harness::seed(63)?;
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        for home in REGIONS {
            until_granted(cluster, 2, home).await?;
        }
        let work = RunningWorkload::start(cluster, OnLapse::Regrant, seed);
        for to in ["us", "eu", "ap"].into_iter().cycle().take(45) {
            cluster.ctl(3, &["home", "move", "eu", "--to", to, "--actor", "me", "--reason", "a test"]).await?;
        }
        work.check(cluster, seed).await?.require_undisturbed()
    })
    .await
}
