//! Which entries a group keeps for a member that is away, and how many bytes of them. Any node may lead when the member
//! returns, so the leader tells its followers what all members have.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::base::clock::{self, Monotonic};
use crate::base::limits;
use crate::consensus::raft::group::Group;
use crate::consensus::raft::types::NodeId;

/// The growth of a log is averaged over one to two of these periods.
const RATE_PERIOD: Duration = Duration::from_secs(300);
/// How long a purge waits for a stream of entries that is behind it: one to two of these periods. A healthy member is
/// behind for a round trip.
const PURGE_PATIENCE: Duration = Duration::from_secs(3);
/// How long a member may receive nothing and still count as slow, and not as away: enough for its restart.
const SLOW_MEMBER_PATIENCE: Duration = Duration::from_secs(60);

/// What one node knows about the need for a group's log.
pub(super) struct LogRetention {
    /// All members have the entries up to this index. 0 if that is not known.
    shared_index: AtomicU64,
    /// When that index was last seen to change, and its value.
    last_advance: Mutex<(Monotonic, u64)>,
    /// The last entry that openraft was asked to purge.
    purge_target: AtomicU64,
    /// When the current period of patience began, and the target at that time.
    awaited_purge: Mutex<(Monotonic, u64)>,
    /// A target that is at least one such period old.
    overdue_purge: AtomicU64,
    /// Free disk space that the archive leaves in any case.
    reserved_bytes: u64,
    /// The bytes that had been appended at the starts of the last two periods.
    appended: Mutex<[(Monotonic, u64); 2]>,
}

impl LogRetention {
    pub(super) fn new(min_free_disk_bytes: u64, appended_bytes: u64) -> Self {
        Self {
            shared_index: AtomicU64::new(0),
            last_advance: Mutex::new((clock::monotonic(), 0)),
            purge_target: AtomicU64::new(0),
            awaited_purge: Mutex::new((clock::monotonic(), 0)),
            overdue_purge: AtomicU64::new(0),
            // A disk counts as low under twice the minimum.
            reserved_bytes: min_free_disk_bytes.saturating_mul(2).saturating_add(limits::SPARE_LOG_FREE_DISK_BYTES),
            appended: Mutex::new([(clock::monotonic(), appended_bytes); 2]),
        }
    }

    pub(super) fn shared_index(&self) -> u64 {
        self.shared_index.load(Ordering::Relaxed)
    }

    pub(super) fn set_shared_index(&self, index: u64) {
        self.shared_index.store(index, Ordering::Relaxed);
    }

    pub(super) fn record_purge_target(&self, index: u64) {
        self.purge_target.fetch_max(index, Ordering::Relaxed);
    }

    /// Whether a stream that has delivered the entries up to `index` has to end. openraft postpones a purge for as long as
    /// any stream is behind it, so a slow member would fill the disk, and keep erased responses on it.
    pub(super) fn is_delaying_purge(&self, index: u64) -> bool {
        index < self.overdue_purge.load(Ordering::Relaxed)
    }

    fn observe_advance(&self, now: Monotonic) {
        let mut last = self.last_advance.lock().unwrap_or_else(PoisonError::into_inner);
        if last.1 != self.shared_index() {
            *last = (now, self.shared_index());
        }
    }

    fn age_purge_target(&self, now: Monotonic) {
        let mut awaited = self.awaited_purge.lock().unwrap_or_else(PoisonError::into_inner);
        let (since, target) = *awaited;
        if now.since(since) >= PURGE_PATIENCE {
            self.overdue_purge.store(target, Ordering::Relaxed);
            *awaited = (now, self.purge_target.load(Ordering::Relaxed));
        }
    }

    fn appended(&self) -> MutexGuard<'_, [(Monotonic, u64); 2]> {
        self.appended.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Group {
    /// Whether the log has this entry, and a member may still lack it.
    #[must_use]
    pub(crate) fn is_needed(&self, index: u64) -> bool {
        let is_lacking = self.membership.borrow().nodes.len() > 1 && self.retention.shared_index() < index;
        index > self.log.purged_index() && (is_lacking || self.is_needed_after_snapshot(index))
    }

    /// How long the log takes to fill its budget at its recent rate. `None` if the group has no other member.
    #[must_use]
    pub(crate) fn log_reach(&self) -> Option<Duration> {
        let [(since, before), _] = *self.retention.appended();
        let (total, _, _) = self.log.bytes(0);
        let rate = total.saturating_sub(before) as f64 / clock::monotonic().since(since).as_secs_f64();
        let reach = || Duration::try_from_secs_f64(self.log_budget() as f64 / rate).unwrap_or(Duration::MAX);
        (self.members().nodes.len() > 1).then(reach)
    }

    /// The size of the entries that are kept only for members that lack them.
    #[must_use]
    pub fn archive_bytes(&self) -> u64 {
        self.log.archive.bytes()
    }

    /// On a leader: the members that lack more than the recent part of the log. With large responses that is few entries.
    #[must_use]
    pub(crate) fn members_far_behind(&self) -> Vec<NodeId> {
        let (_, _, last_old) = self.log.bytes(limits::RETAINED_LOG_BYTES);
        let last_old = last_old.max(self.log.archive.indexes().map(|archived| archived.end - 1)).unwrap_or_default();
        self.replicated()
            .into_iter()
            .filter(|(_, matched)| (1..last_old).contains(matched))
            .map(|(member, _)| member)
            .collect()
    }

    /// Records the growth of the log and, on a leader, what all members have.
    pub(super) fn observe_log(&self) {
        // A member that has not answered this leader has what the previous one knew of.
        let known = self.retention.shared_index();
        if let Some(least) = self.replicated().iter().map(|(_, index)| if *index == 0 { known } else { *index }).min() {
            self.retention.set_shared_index(least);
        }
        let (now, (total, _, _)) = (clock::monotonic(), self.log.bytes(0));
        self.retention.observe_advance(now);
        self.retention.age_purge_target(now);
        let mut appended = self.retention.appended();
        let [_, last @ (since, _)] = *appended;
        if now.since(since) >= RATE_PERIOD {
            *appended = [last, (now, total)];
        }
    }

    /// Whether a follower receives a snapshot, or catches up after one and lacks this entry.
    pub(super) fn is_needed_after_snapshot(&self, index: u64) -> bool {
        self.exports.need_entry(index, &self.replicated().into_iter().collect())
    }

    /// The bytes of log that are kept for the members that lack an entry.
    pub(super) fn log_budget_for(&self, index: u64) -> u64 {
        let least = if self.is_needed_after_snapshot(index) { limits::MAX_LOG_BYTES_WHILE_SENDING } else { 0 };
        // A member that still receives entries has a slow link or disk, for which a snapshot would be even more work.
        let (advanced_at, shared) = *self.retention.last_advance.lock().unwrap_or_else(PoisonError::into_inner);
        let is_received =
            shared >= self.log.purged_index().max(1) && clock::monotonic().since(advanced_at) < SLOW_MEMBER_PATIENCE;
        let budget =
            if is_received { limits::catch_up_log_bytes(u64::MAX, self.room_bytes()) } else { self.log_budget() };
        budget.max(least)
    }

    fn log_budget(&self) -> u64 {
        let sizes = self.store().last_sizes();
        limits::catch_up_log_bytes(sizes.table_bytes.saturating_add(sizes.blob_bytes), self.room_bytes())
    }

    /// The group's share of the disk space that would be free without its archive.
    fn room_bytes(&self) -> u64 {
        let free_bytes = self.store().last_free_share_bytes(self.retention.reserved_bytes).unwrap_or_default();
        u64::try_from(free_bytes + i128::from(self.archive_bytes())).unwrap_or_default()
    }
}
