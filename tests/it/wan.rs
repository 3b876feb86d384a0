//! Latencies with large distances between regions.

use std::num::NonZeroU16;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use holdfast_client::keys::{self, IdempotencyKey};
use holdfast_client::proto::v1::reserve_response::Outcome;

use crate::client::Client;
use crate::clock;
use crate::cluster::{self, ClusterConfig, PARTITIONS};
use crate::harness;
use crate::key_calls::{ReserveCall, TENANT};
use crate::netns;
use crate::regions::{REGIONS, tagged, until_granted};

/// The round trip between two regions. It is long, so that the delays of a busy machine do not add up to a second one.
const ROUND_TRIP: Duration = Duration::from_millis(300);
/// Timeout until the global groups are led from where their callers are.
const DEADLINE: Duration = Duration::from_secs(60);
/// After this many calls, made in three seconds, the leader of a group knows where its callers are, and the leadership
/// stays.
const KNOWN: usize = 10;
/// The number of consecutive calls that are checked in each partition.
const CALLS: usize = 60;

/// Whether first calls on keys of home `eu` are granted after one round trip. Requires 19 of 20 consecutive ones,
/// because the machine may be busy. A grant that arrives sooner is not replicated to another region, and one that takes
/// two round trips arrives later.
async fn takes_one_round_trip(client: &Client, partition: u16, count: usize) -> anyhow::Result<bool> {
    let partitions = NonZeroU16::new(PARTITIONS).context("no partitions")?;
    let mut took = Vec::new();
    while took.len() < count {
        let key = IdempotencyKey::parse(&tagged("eu", 1)?)?;
        if keys::partition(TENANT, &key, partitions) == partition {
            let started = clock::now();
            let is_granted = matches!(ReserveCall::new(key.as_str(), 1).send(client).await, Ok(Outcome::Granted(_)));
            took.push(if is_granted { clock::now() - started } else { Duration::MAX });
        }
    }
    took.sort();
    let in_time = took.iter().filter(|took| (ROUND_TRIP..ROUND_TRIP * 2).contains(*took)).count();
    let (median, last) = (took.get(count / 2), took.last());
    harness::report(&format!("partition {partition}: {in_time} of {count}, median {median:?}, at most {last:?}"));
    Ok(in_time * 20 >= count * 19)
}

/// A `global` grant takes one round trip between regions at the home of its key: the leadership of the global groups
/// moves there, and stays.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_global_grant_takes_one_round_trip() -> anyhow::Result<()> {
    if !netns::available()? {
        return Ok(());
    }
    cluster::with_cluster(
        ClusterConfig::default().one_node_each(REGIONS).with_round_trip(ROUND_TRIP),
        async |cluster| {
            for home in REGIONS {
                until_granted(cluster, 1, home).await?;
            }
            cluster.ctl(1, &["home", "consistency", "eu", "global", "--actor", "me", "--reason", "a test"]).await?;
            let eu = Client::grpc(cluster.addresses(1)?.api)?;
            let judged = (0..PARTITIONS).map(async |partition| {
                harness::until("the group is led here", DEADLINE, async || {
                    Ok(takes_one_round_trip(&eu, partition, KNOWN).await?.then_some(()))
                })
                .await?;
                ensure!(takes_one_round_trip(&eu, partition, CALLS).await?, "partition {partition} is slower");
                Ok(())
            });
            try_join_all(judged).await.map(|_| ())
        },
    )
    .await
}
