//! Expired records are removed in all partitions: one that has many leaves the others their turn.

use bytes::Bytes;
use holdfast_client::keys::TaggedKey;
use tokio::sync::Semaphore;

use super::*;
use crate::base::ids::RecordKey;
use crate::region::fixture::eu;
use crate::region::partition::sweeper::Sweeper;
use crate::rules::policy::Severity;
use crate::rules::reservation::KeyReply;
use crate::rules::reservation::command::{CommandKind, Doubt, Reserve};
use crate::rules::reservation::record::GrantTerms;

const SWEEP: u64 = limits::MAX_RECORDS_PER_SWEEP as u64;

/// Makes a record that expires at once.
async fn add_expiring(partition: &Partition, key: &RecordKey) {
    let leader = partition.slot.leader().unwrap();
    let call = LeaderCall::internal(partition, &leader, in_eu(), GrantScope::Epoch(Epoch::FIRST));
    let propose = async |kind| call.propose(key, kind, Bytes::new()).await.unwrap();
    let reserve = Reserve {
        fingerprint: fingerprint(7),
        endpoint: EndpointName::parse("default").unwrap(),
        terms: GrantTerms { retention_ms: 0, ..Severity::High.terms() },
        nonce: None,
        doubt: Doubt::Settled,
        expected_token: None,
        request: None,
        worker: None,
    };
    let reply = propose(CommandKind::Reserve(Box::new(reserve))).await;
    let KeyReply::Granted(grant) = reply else { panic!("{reply:?}") };
    assert_eq!(propose(CommandKind::Release { token: grant.token }).await, KeyReply::Released);
}

async fn add_expiring_records(partition: &Partition, records: u64) {
    let make = async |number: u64| add_expiring(partition, &key(&format!("k{number}"))).await;
    futures_util::future::join_all((0..records).map(make)).await;
}

/// Waits until log time is past the expiry of every record. Before that, a sweep leaves some of them.
async fn wait_past_expiry(partition: &Partition) {
    let time = || partition.group.state().log_time.unix_ms();
    let last = time();
    while time() <= last {
        partition.group.propose(LogOperation::Tick).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

fn record_count(partition: &Partition) -> u64 {
    partition.group.usages(|usages| usages.of_tenant(&key("k").tenant)).keys
}

/// The test stands in for the other partition. A real one would prove nothing by its count of records, since the size of
/// each sweep follows the time that the last one took.
#[tokio::test]
async fn a_partition_gives_up_its_turn_after_each_sweep() {
    let node = Fixture::sole_voter_of(1).await;
    // The node's own sweeps wait for this test to end.
    let _turn = node.region.sweep_permit.acquire().await.unwrap();
    let [partition] = &*node.region.partitions else { panic!("one partition") };
    add_expiring_records(partition, 8 * SWEEP).await;
    wait_past_expiry(partition).await;
    let turns = Semaphore::new(1);
    let sweeping = async {
        while record_count(partition) > 0 {
            Sweeper::default().sweep(partition, &[], partition.group.state().log_time.unix_ms(), &turns).await;
        }
    };
    let other = async {
        let mut left = 8 * SWEEP;
        while left > 0 {
            let _turn = turns.acquire().await.unwrap();
            let removed = left - record_count(partition);
            // A turn does not wait for its commit, so the sweep before the last may have ended only since.
            assert!(removed <= 2 * SWEEP, "{removed} records were removed between two turns of another partition");
            left -= removed;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::join!(sweeping, other);
}

/// What an unsettled epoch may have granted stays, however many records that are. There may be a removable record
/// behind them.
#[tokio::test]
async fn a_sweep_finds_what_may_go_behind_what_has_to_stay() {
    let node = Fixture::sole_voter_of(1).await;
    let _turn = node.region.sweep_permit.acquire().await.unwrap();
    let [partition] = &*node.region.partitions else { panic!("one partition") };
    add_expiring_records(partition, 3 * SWEEP).await;
    wait_past_expiry(partition).await;
    let tagged = TaggedKey::mint("us", 1, 1, [7; 10]).unwrap();
    add_expiring(partition, &key(&tagged.to_string())).await;
    // Home `eu` has an unsettled epoch, and an untagged key may belong to it. The last key is of another home.
    let settled = [(eu().home(), Epoch(2))];
    wait_past_expiry(partition).await;
    // The node's own maintenance resets the position of sweeps once. That can end a pass early, and the next continues.
    let deadline = test_deadline();
    while record_count(partition) > 3 * SWEEP && clock::monotonic() < deadline {
        Sweeper::default()
            .sweep(partition, &settled, partition.group.state().log_time.unix_ms(), &Semaphore::new(1))
            .await;
    }
    assert_eq!(record_count(partition), 3 * SWEEP);
}
