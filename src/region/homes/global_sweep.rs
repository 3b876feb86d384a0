//! Removes from the global group the expired records that the acting region has removed from its own (R15).
//!
//! A round reads the expiry index page by page. Old records are on the disk, and those of a lost region pile up, so
//! pages are read on another thread than the one that renews the home lease.

use std::time::Duration;

use crate::base::ids::{Epoch, RecordKey};
use crate::base::time::LogTime;
use crate::base::{clock, limits, platform};
use crate::consensus::raft::ProposeError;
use crate::region::failure::Failure;
use crate::region::homes::controller::{HomeController, read_error};
use crate::region::homes::sweep_cursor::SweepCursor;
use crate::region::keys::leader_call::LeaderCall;
use crate::rules::multi_region::GlobalCommand;
use crate::rules::multi_region::attempt::GrantScope;
use crate::rules::multi_region::command::Sweep;
use crate::rules::multi_region::placement::Placement;
use crate::rules::multi_region::regional_epoch::RegionalHomeState;
use crate::rules::multi_region::state::{EarlierEpochs, Home};
use crate::rules::reservation::record::Homing;
use crate::storage::store::StoreError;

/// Maximum time for sweeping a home before other steps are checked again.
const SWEEP_SLICE: Duration = Duration::from_millis(500);
/// Maximum wait for the replication of removed records. The rest is swept later.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(1);
/// After a page without a removable record, the sweep pauses this many times as long as it has read.
const PAGE_PAUSE_FACTOR: u32 = 4;

/// What a page of the expiry index has of one home.
#[derive(Default)]
struct ExpiredPage {
    /// Its first key and its last expiry time, of any home. `None` if it is empty.
    bounds: Option<(RecordKey, LogTime)>,
    removable: Vec<RecordKey>,
    /// Those of them whose records have displaced responses.
    full_records: Vec<RecordKey>,
    /// Keys whose answer another region has. Without its import the regional record would never expire.
    unanswered: Vec<(RecordKey, Placement)>,
    kept: u32,
    read_for: Duration,
}

impl HomeController {
    /// Continues the sweep, if a round is due, until that ends or other steps have to be checked.
    pub(super) async fn sweep(
        &self,
        known: &Home,
        own: &RegionalHomeState,
        round: &mut SweepCursor,
    ) -> Result<(), ProposeError> {
        let end = clock::monotonic().plus(SWEEP_SLICE);
        round.resume_at.take_if(|at| *at <= clock::monotonic());
        while round.resume_at.is_none() && clock::monotonic() < end {
            self.sweep_page(known, own, round).await?;
        }
        Ok(())
    }

    async fn sweep_page(
        &self,
        known: &Home,
        own: &RegionalHomeState,
        round: &mut SweepCursor,
    ) -> Result<(), ProposeError> {
        let replica = &self.global_view.replica;
        let now = replica.group().state().expiry_time();
        let reading = platform::run_blocking({
            let controller = self.clone();
            let known = known.clone();
            let from = round.from;
            move || controller.read_page(&known, from, now)
        });
        let page = reading.await.map_err(|ended| ProposeError::Definite(ended.to_string()))?.map_err(read_error)?;
        round.read_for = round.read_for.saturating_add(page.read_for);
        round.kept = round.kept.saturating_add(page.kept);
        let Some((first, last)) = page.bounds else {
            *round = round.next_round(now, clock::monotonic());
            return Ok(());
        };
        for (key, placement) in page.unanswered {
            let call = LeaderCall::internal(&self.partition, &self.leader, placement, GrantScope::Epoch(known.epoch));
            call.import_grants(&key).await.map(drop).or_else(|failure| check_import_failure(&key, failure))?;
        }
        let stays = |key: &RecordKey| replica.record(key).map(|record| record.is_some()).map_err(read_error);
        if let Some(one) = page.removable.first().cloned() {
            let count = u32::try_from(page.removable.len()).unwrap_or(u32::MAX);
            if !self.remove(known, own, page.removable, &page.full_records).await? {
                return Ok(());
            }
            if stays(&one)? {
                round.kept = round.kept.saturating_add(count);
            }
        } else {
            tokio::time::sleep(page.read_for.saturating_mul(PAGE_PAUSE_FACTOR).min(SWEEP_SLICE)).await;
        }
        // If the page has a single expiry time and its first record stays, the next page begins after that time.
        // Otherwise the same page would be read again.
        round.from = if last == round.from && stays(&first)? { last.plus_ms(1) } else { last };
        Ok(())
    }

    fn read_page(&self, known: &Home, from: LogTime, until: LogTime) -> Result<ExpiredPage, StoreError> {
        let begun = clock::monotonic();
        let store = self.global_view.replica.group().store();
        let due = store.due_records(from, until, limits::MAX_RECORDS_PER_SWEEP as usize)?;
        let bounds = due.first().zip(due.last()).map(|(first, last)| (first.key.clone(), last.at));
        let mut page = ExpiredPage { bounds, ..ExpiredPage::default() };
        for due in due {
            let Some(merged) = due.merged(store)?.filter(|merged| merged.home == self.home) else { continue };
            let key = due.key;
            if !known.is_settled_since(merged.key_epoch(Epoch(key.key.mint_epoch()))) {
                page.kept += 1;
                continue;
            }
            let Some(own) = self.partition.group.record(&key)? else {
                page.full_records.extend((!merged.not_kept.is_empty()).then(|| key.clone()));
                page.removable.push(key);
                continue;
            };
            page.kept += 1;
            if own.answer.is_none() {
                let placement = match merged.is_registered {
                    true => Placement::registered(self.home.clone(), None, EarlierEpochs::Settled),
                    false => Placement::fixed(self.home.clone(), &key, Homing::Implied),
                };
                page.unanswered.push((key, placement));
            }
        }
        Ok(ExpiredPage { read_for: clock::monotonic().since(begun), ..page })
    }

    /// Proposes the removal of records. Returns `false` if the region's stream is not merged far enough in time.
    async fn remove(
        &self,
        known: &Home,
        own: &RegionalHomeState,
        keys: Vec<RecordKey>,
        full_records: &[RecordKey],
    ) -> Result<bool, ProposeError> {
        let up_to = own.open_position().map_or(0, |(_, next)| next.saturating_sub(1));
        let until = clock::monotonic().plus(REPLICATION_TIMEOUT);
        if !self.wait_merged((known.epoch, own.incarnation), up_to, until).await? {
            return Ok(false);
        }
        let (home, region) = (self.home.clone(), self.global_view.own_region.clone());
        let (incarnation, epoch) = (known.incarnation, known.epoch);
        self.propose_global(GlobalCommand::Sweep(Sweep { home, region, incarnation, epoch, up_to, keys })).await?;
        for key in full_records {
            if let Err(error) = self.partition.erase_displaced(key, clock::monotonic().plus(REPLICATION_TIMEOUT)).await
            {
                tracing::warn!(%error, "responses of an expired key stay until an erasure or a rotation of data keys");
            }
        }
        Ok(true)
    }
}

/// Decides whether the sweep continues after a key whose answer could not be imported. The key waits for the next round
/// and delays no other. If this node does not lead any more, or cannot confirm that it does, the sweep ends.
fn check_import_failure(key: &RecordKey, failure: Failure) -> Result<(), ProposeError> {
    if let Failure::NotLeader { leader } = failure {
        return Err(ProposeError::NotLeader { leader });
    }
    tracing::debug!(%key, %failure, "an answer of another region could not be imported: it is retried later");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::fixture::key;
    use crate::region::keys::leader_call::region_unreachable;

    #[test]
    fn a_key_that_fails_ends_a_sweep_only_with_the_leader() {
        let check = |failure| check_import_failure(&key("a"), failure);
        assert_eq!(check(region_unreachable("a region is unreachable")), Ok(()));
        assert_eq!(check(Failure::NotLeader { leader: Some(2) }), Err(ProposeError::NotLeader { leader: Some(2) }));
    }
}
