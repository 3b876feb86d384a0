//! Several regions as processes, with the commands of their operators, and the waits that all tests of regions share.
//! The protocol between regions is tested in `sim`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use holdfast_client::keys::{self, IdempotencyKey, TaggedKey};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::admin_client::AdminClient;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use holdfast_client::proto::v1::reserve_response::Outcome;
use rand::rngs::SysRng;
use rand::{RngExt as _, rand_core::UnwrapErr};
use serde_json::{Value, json};

use crate::client::{self, Client};
use crate::clock;
use crate::cluster::{self, Cluster, ClusterConfig, PARTITIONS};
use crate::harness;
use crate::key_calls::{self, ReserveCall, TENANT};
use crate::members::{MemberRole, ctl_until_done, until_member};
use crate::queries::{all_pages, text};
use crate::rng::SeededRng;
use crate::{http, payload, policies};

pub(crate) const REGIONS: [&str; 3] = ["eu", "us", "ap"];
/// Timeout until each region acts for its home, and for the recovery of a lost one.
const DEADLINE: Duration = Duration::from_secs(60);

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

/// A key of a home that is made now, in a given epoch.
pub(crate) fn tagged(home: &str, epoch: u64) -> anyhow::Result<String> {
    let key = TaggedKey::mint(home, epoch, clock::wall_unix_ms(), UnwrapErr(SysRng).random())?;
    Ok(IdempotencyKey::from(key).as_str().to_owned())
}

/// A replacement node also votes in the global groups: without it, five of nine voters would be no majority.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_node_is_replaced_in_the_global_groups() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().with_regions(REGIONS, 3), async |cluster| {
        for home in REGIONS {
            until_granted(cluster, 4, home).await?;
        }
        // Each node has the home lease of the partitions that it leads. Every node shows those of all regions.
        harness::until("the home lease of each partition is shown", DEADLINE, async || {
            let Ok(listing) = cluster.ctl(2, &["homes", "--output", "json"]).await else { return Ok(None) };
            let listing: Value = serde_json::from_str(&listing)?;
            let homes = listing.get("homes").and_then(Value::as_array).context("no homes")?;
            let left_ms = homes.iter().filter_map(|home| home.get("lease_left_ms")?.as_u64());
            Ok((left_ms.filter(|left_ms| *left_ms > 0).count() == REGIONS.len() * usize::from(PARTITIONS))
                .then_some(()))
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
        until_granted(cluster, 2, "us").await.map(drop)
    })
    .await
}

/// An endpoint that fails open grants a key again that a lost region may have executed. If it did, the conflict ledger
/// has both executions, every region returns the same response, and the duplicate is compensated once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_double_execution_is_found_and_resolved() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        until_granted(cluster, 1, "eu").await?;
        // Only this endpoint fails open. It gets `local` grants between the end of the home lease and the next epoch
        // (R17), so its grants would not show that the failover is over.
        let policy = "[policy.open]\nendpoints = [\"open\"]\nseverity = \"medium\"\n";
        policies::apply(cluster.addresses(1)?.api, 0, policy).await?;
        let nodes = [1, 2, 3].map(|node| cluster.addresses(node).map(|spot| spot.api));
        let [eu, us, ap] = nodes.map(|address| Client::grpc(address?));
        let (eu, us, ap) = (eu?, us?, ap?);
        let key = tagged("eu", 1)?;
        let reserve = |nonce| ReserveCall::new(&key, nonce).endpoint("open");
        // The first grant is not replicated before its region is lost.
        cluster.pause(2)?;
        cluster.pause(3)?;
        let first = reserve(1).granted(&eu).await?;
        cluster.kill(1)?;
        cluster.resume(2)?;
        cluster.resume(3)?;
        until_granted(cluster, 2, "eu").await?;
        let second = reserve(2).granted(&us).await?;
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
            ensure!(reserve(3).replayed(client).await? == answer, "over {}", client.name());
        }

        let id = cluster.conflicts(3).await?.pop().context("it is open")?.id;
        crate::access::cluster::take_conflict_with_tokens(cluster, 2, &id, "ada").await?;
        ensure!(cluster.ctl(3, &["conflict", "take", &id, "--actor", "bob"]).await.is_err(), "taken by ada");
        let close = |actor| ["conflict", "close", &id, "--compensated", "--actor", actor, "--reason", "refunded"];
        ensure!(cluster.ctl(3, &close("bob")).await.is_err(), "taken by ada");
        close_conflict_over_http(cluster.addresses(3)?.api, &id, "ada").await?;
        cluster.ctl(3, &["conflicts"]).await?;
        let mut client = AdminClient::new(client::channel(cluster.addresses(3)?.api)?);
        let events = client.watch_conflicts(api::WatchConflictsRequest::default()).await?.into_inner().events;
        let log: Vec<&str> = events.iter().map(|event| event.event.as_str()).filter(|event| *event != "ran").collect();
        ensure!(log == ["found", "taken", "closed"] && events.iter().all(|event| event.id == id), "{events:?}");
        Ok(())
    })
    .await
}

/// Closes the only open conflict over HTTP, as the worker that has taken it. Checks before what the list shows.
async fn close_conflict_over_http(address: SocketAddr, id: &str, worker: &str) -> anyhow::Result<()> {
    let open = async |tenant: &str| all_pages(address, &format!("/v1/conflicts?tenant={tenant}"), "conflicts").await;
    let taken = harness::until("this region knows the worker", DEADLINE, async || {
        Ok(Some(open(TENANT).await?).filter(|open| open.iter().any(|conflict| text(conflict, "worker") == worker)))
    });
    let [conflict]: [Value; 1] = taken.await?.try_into().ok().context("more than one conflict")?;
    ensure!(text(&conflict, "id") == id && conflict.pointer("/ran/0/body_base64").is_some(), "{conflict}");
    ensure!(!text(&conflict, "fencing_token").is_empty() && open("other").await?.is_empty());
    let take =
        async |worker: &str| http::post(address, "/v1/conflicts/take", &json!({ "id": id, "worker": worker })).await;
    ensure!(take("bob").await?.code() == "change-refused" && take(worker).await?.status == 200);
    let close = json!({ "id": id, "compensated": true, "worker": worker, "reason": "refunded" });
    ensure!(http::post(address, "/v1/conflicts/close", &close).await?.status == 200);
    ensure!(open(TENANT).await?.is_empty());
    Ok(())
}

/// `holdfast demo` succeeds, and its report has the right numbers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_demo_charges_every_order_once() -> anyhow::Result<()> {
    let mut command = std::process::Command::new(crate::binary());
    command.args(["demo", "--delay", "20ms", "--rate", "60"]).stdin(std::process::Stdio::null());
    let ended = tokio::task::spawn_blocking(move || command.output()).await??;
    let text = format!("{}{}", String::from_utf8_lossy(&ended.stdout), String::from_utf8_lossy(&ended.stderr));
    ensure!(ended.status.success() && text.contains("each charged exactly once"), "{}: {text}", ended.status);
    ensure!(text.contains("is KILLED") && text.contains("acts for home eu"), "{text}");
    Ok(())
}
