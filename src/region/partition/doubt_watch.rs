//! What the leader of a partition does about keys in doubt, without a call: it counts them, and gives those of lost
//! epochs a record (R22). Their leases then run, so that workers and operators find them even if no retry comes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;

use crate::base::clock;
use crate::base::limits;
use crate::region::failure::Failure;
use crate::region::keys::leader_call::LeaderCall;
use crate::region::leader::PartitionLeader;
use crate::region::partition::Partition;
use crate::region::partition::global_view::GlobalView;
use crate::region::queries::doubt::KeyInDoubt;
use crate::rules::multi_region::attempt::GrantScope;
use crate::rules::multi_region::doubt::hiding_epochs;
use crate::rules::multi_region::placement::Placement;
use crate::rules::multi_region::state::EarlierEpochs;

/// How often the ended epochs are checked for a change.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a pass that found keys, or may have missed some.
const BUSY_PAUSE: Duration = Duration::from_secs(5);
/// The pause after any other. Only a vote that arrives late can add a key.
const QUIET_PAUSE: Duration = Duration::from_secs(60);
/// Keys that get their record at once, so that they leave room for the proposals of calls.
const CONCURRENT_KEYS: usize = 64;

/// Watches the keys in doubt, for as long as this node leads the partition.
pub(crate) async fn watch(partition: Partition, view: Arc<GlobalView>, leader: Arc<PartitionLeader>) {
    let mut last_seen = Vec::new();
    let mut due = clock::monotonic();
    loop {
        clock::beat(CHECK_INTERVAL).await;
        let homes = view.replica.group().homes();
        let ended: Vec<_> = homes.values().flat_map(hiding_epochs).cloned().collect();
        if ended == last_seen && clock::monotonic() < due {
            continue;
        }
        last_seen = ended;
        let pause = pass(&partition, &view, &leader).await.unwrap_or_else(|failure| {
            tracing::debug!(partition = %partition.id(), %failure, "the keys in doubt were not read: it is tried again");
            BUSY_PAUSE
        });
        due = clock::monotonic().plus(pause);
    }
}

/// Goes through all keys in doubt, and returns the pause until the next pass.
async fn pass(partition: &Partition, view: &GlobalView, leader: &Arc<PartitionLeader>) -> Result<Duration, Failure> {
    let mut waiting = 0;
    let mut is_quiet = true;
    let mut after = None;
    loop {
        let until = clock::monotonic().plus(Duration::from_millis(limits::CALL_TIMEOUT_MS));
        let page = partition.keys_in_doubt(after, until).await?;
        is_quiet &= page.keys.is_empty() && page.gaps.is_empty();
        waiting += page.keys.iter().filter(|key| !key.grant.is_lost).count();
        for keys in page.keys.chunks(CONCURRENT_KEYS) {
            let lost = keys.iter().filter(|key| key.grant.is_lost);
            join_all(lost.map(|key| record(partition, view, leader, key))).await;
        }
        after = page.last;
        if after.is_none() {
            leader.keys_in_doubt.store(waiting, Ordering::Relaxed);
            return Ok(if is_quiet { QUIET_PAUSE } else { BUSY_PAUSE });
        }
    }
}

/// Imports or presumes the grant of a lost epoch, if this region acts for its home.
async fn record(partition: &Partition, view: &GlobalView, leader: &Arc<PartitionLeader>, listed: &KeyInDoubt) {
    let KeyInDoubt { key, grant, is_registered, votes, .. } = listed;
    let Some(open) = partition.group.open_epoch(&grant.home).filter(|open| view.acts_in(&grant.home, *open)) else {
        return;
    };
    let placement = match is_registered {
        true => Placement::registered(grant.home.clone(), Some(grant.token.epoch), EarlierEpochs::Settled),
        false => partition.place_fixed(key, grant.home.clone()),
    };
    let mut call = LeaderCall::internal(partition, leader, placement, GrantScope::Epoch(open));
    call.earlier_votes.clone_from(votes);
    if let Err(failure) = call.import_grants(key).await {
        tracing::debug!(partition = %partition.id(), %failure, "a key of a lost epoch has no record yet");
    }
}
