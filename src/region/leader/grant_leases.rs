//! The leases of running grants, counted on this leader's monotonic clock: from when it applied the grant, or from when
//! it began to lead, whichever is later. When a lease has expired, the leader proposes a `Lapse` entry; without it the
//! grant stays. A grant that was returned to no call is voided instead: no client can be executing it.
//!
//! The table belongs to one term. It ends with the term, so nothing of one term reaches the next.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::base::clock::Monotonic;
use crate::base::hashing::KeyedHasher;
use crate::base::ids::{FencingToken, RecordKey, TenantId};
use crate::region::admission::fair_share::{self, TenantCounts};
use crate::rules::reservation::record::ActiveGrant;

/// A time, and a number that orders the leases that end at the same time.
type Due = (Monotonic, u64);

struct GrantLease {
    grant: ActiveGrant,
    /// When the lease expires.
    deadline: Monotonic,
    /// When the next proposal for it is due: at the deadline first, later if the proposal has to be repeated.
    due: Due,
    /// A client may have received the grant, so it cannot be voided.
    returned: bool,
    /// Only one call has been allowed to return it.
    returned_once: bool,
    /// The grant is being voided, so it may not be returned any more.
    voided: bool,
}

#[derive(Default)]
struct LeaseTable {
    /// The term has ended: nothing is counted any more.
    is_closed: bool,
    /// The keys that have changed while leases of earlier terms are loaded. What is known of them is newer than what is
    /// loaded. `None` once all are loaded.
    changed: Option<HashSet<RecordKey>>,
    running: HashMap<RecordKey, GrantLease, KeyedHasher>,
    /// The number of keys in progress of each tenant.
    counts: TenantCounts,
    due: BTreeMap<Due, RecordKey>,
    next_number: u64,
}

/// The leases of one partition in one term.
pub(crate) struct GrantLeases {
    table: Mutex<LeaseTable>,
    /// Notified when a lease begins that may expire before the next check.
    pub(crate) changed: Notify,
}

/// Whether a grant may be returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GrantCheck {
    /// It may. The time left of its lease, counted from when the request was received.
    Valid(Duration),
    /// Its lease expired before any call received it: void it.
    Void,
    /// It is not the running grant any more, or may not start any more.
    Gone,
}

/// An expired lease.
#[derive(Clone, Debug)]
pub(crate) struct ExpiredLease {
    pub(crate) key: RecordKey,
    pub(crate) token: FencingToken,
    pub(crate) lease_revision: u32,
    /// The grant was returned to no call, and will not be: it was not executed.
    pub(crate) never_returned: bool,
}

impl LeaseTable {
    fn next_due(&mut self, at: Monotonic) -> Due {
        self.next_number = self.next_number.wrapping_add(1);
        (at, self.next_number)
    }

    /// Starts a lease in place of the key's previous one. Returns whether it may expire before the table is
    /// checked again.
    fn start(&mut self, key: RecordKey, holding: ActiveGrant, now: Monotonic, returned: bool) -> bool {
        self.end(&key);
        let lease = Duration::from_millis(u64::from(holding.lease_ms));
        let deadline = now.plus(lease);
        let due = self.next_due(deadline);
        self.due.insert(due, key.clone());
        self.counts.add(&key.tenant);
        self.running
            .insert(key, GrantLease { grant: holding, deadline, due, returned, returned_once: false, voided: false });
        // A key in progress that is never due would never lapse.
        debug_assert_eq!(self.due.len(), self.running.len(), "each key in progress is due once");
        debug_assert_eq!(self.counts.total(), self.running.len(), "each key in progress counts once for its tenant");
        lease < GrantLeases::CHECK_INTERVAL && self.due.first_key_value().is_some_and(|(first, _)| *first == due)
    }

    /// Ends the lease of a key, if there is one, and with it the proposals for it.
    fn end(&mut self, key: &RecordKey) {
        if let Some(lease) = self.running.remove(key) {
            self.due.remove(&lease.due);
            self.counts.remove(&key.tenant);
        }
    }
}

impl Default for GrantLeases {
    fn default() -> Self {
        let loading = LeaseTable { changed: Some(HashSet::new()), ..LeaseTable::default() };
        Self { table: Mutex::new(loading), changed: Notify::new() }
    }
}

impl GrantLeases {
    /// The longest time between two checks for expired leases. A longer lease begins without waking a task.
    pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);

    fn table(&self) -> MutexGuard<'_, LeaseTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All leases of earlier terms are loaded.
    pub(crate) fn finish_loading(&self) {
        self.table().changed = None;
    }

    /// Ends the table with its term.
    pub(crate) fn close(&self) {
        *self.table() = LeaseTable { is_closed: true, ..LeaseTable::default() };
    }

    /// Applies a change of a key: starts, restarts or ends its lease.
    pub(crate) fn apply(&self, key: &RecordKey, holding: Option<ActiveGrant>, now: Monotonic) {
        let mut table = self.table();
        if table.is_closed {
            return;
        }
        if let Some(changed) = &mut table.changed {
            changed.insert(key.clone());
        }
        let before = table.running.get(key).map(|lease| (lease.grant, lease.returned));
        if before.map(|(known, _)| known) == holding {
            return;
        }
        let Some(holding) = holding else { return table.end(key) };
        // A client that extended the lease has the grant.
        let returned = holding.lease_revision > 0
            || before.is_some_and(|(known, returned)| returned && known.token == holding.token);
        let is_urgent = table.start(key.clone(), holding, now, returned);
        drop(table);
        if is_urgent {
            self.changed.notify_one();
        }
    }

    /// Starts the lease of a grant that was made before the term. A client may have received the grant. A key that has
    /// changed since is left as it is.
    pub(crate) fn load(&self, key: RecordKey, holding: ActiveGrant, now: Monotonic) {
        let mut table = self.table();
        if table.changed.as_ref().is_none_or(|changed| changed.contains(&key)) {
            return;
        }
        let is_urgent = table.start(key, holding, now, true);
        drop(table);
        if is_urgent {
            self.changed.notify_one();
        }
    }

    /// Checks a grant right before it is returned (R8). `received` is when the request was
    /// received. At `led` this node still led for certain, and the grant was made after that or was known then. So a
    /// successor counts its lease from a later time.
    pub(crate) fn check_grant(
        &self,
        key: &RecordKey,
        token: FencingToken,
        (received, led): (Monotonic, Monotonic),
        now: Monotonic,
    ) -> GrantCheck {
        let mut table = self.table();
        let Some(lease) = table.running.get_mut(key).filter(|lease| lease.grant.token == token) else {
            return GrantCheck::Gone;
        };
        if lease.voided {
            return GrantCheck::Gone;
        }
        // If the grant was applied late, its lease also began late here. A successor that this node does not know of
        // yet may have counted it from an earlier time.
        let successor_deadline = led.plus(Duration::from_millis(u64::from(lease.grant.lease_ms)));
        let deadline = lease.deadline.min(successor_deadline);
        if now < deadline {
            lease.returned_once = !lease.returned;
            lease.returned = true;
            // The client counts from when it sent the request, which was earlier, so it never has more time than this.
            // The time that the call waited is added: else a grant after a long wait would have expired before the
            // client receives it.
            return GrantCheck::Valid(deadline.since(received));
        }
        if lease.returned {
            return GrantCheck::Gone;
        }
        lease.voided = true;
        GrantCheck::Void
    }

    /// For a call that has passed [`Self::check_grant`], and does not return the grant after all. Returns whether it may
    /// void the grant. It may not if a copy of the call has passed too: that client is executing the request, and a retry
    /// would run beside it without a flag.
    pub(crate) fn take_back(&self, key: &RecordKey, token: FencingToken) -> bool {
        let mut table = self.table();
        let Some(lease) = table.running.get_mut(key).filter(|lease| lease.grant.token == token && lease.returned_once)
        else {
            return false;
        };
        (lease.returned, lease.returned_once, lease.voided) = (false, false, true);
        true
    }

    /// The time left of a key's lease, if the key is in progress.
    pub(crate) fn time_left(&self, key: &RecordKey, now: Monotonic) -> Option<Duration> {
        self.table().running.get(key).map(|lease| lease.deadline.since(now))
    }

    /// When the next lease expires.
    pub(crate) fn next_expiry(&self) -> Option<Monotonic> {
        self.table().due.first_key_value().map(|((at, _), _)| *at)
    }

    /// Returns at most `limit` expired leases. Each is returned again after `retry`, unless its key has changed by
    /// then.
    pub(crate) fn take_due(&self, now: Monotonic, limit: usize, retry: Duration) -> Vec<ExpiredLease> {
        let mut table = self.table();
        let mut lapsed = Vec::new();
        while lapsed.len() < limit {
            let Some(entry) = table.due.first_entry().filter(|entry| entry.key().0 <= now) else { break };
            let (popped, key) = entry.remove_entry();
            let again = table.next_due(now.plus(retry));
            // The key may have another lease by now, which has its own entry.
            let Some(lease) = table.running.get_mut(&key).filter(|lease| lease.due == popped) else { continue };
            lease.due = again;
            lease.voided |= !lease.returned;
            // `Void` frees the key without a flag, which is safe only if no client can be executing the grant.
            debug_assert!(lease.voided != lease.returned, "a grant that was returned is never voided");
            debug_assert!(lease.deadline <= now, "no lease lapses before its deadline");
            let ActiveGrant { token, lease_revision, .. } = lease.grant;
            let never_returned = !lease.returned;
            table.due.insert(again, key.clone());
            lapsed.push(ExpiredLease { key, token, lease_revision, never_returned });
        }
        lapsed
    }

    /// The number of keys in progress.
    pub(crate) fn running_count(&self) -> usize {
        self.table().running.len()
    }

    /// Whether a tenant may hold one more key, if all tenants together may hold `most`.
    pub(crate) fn has_room(&self, tenant: &TenantId, most: usize) -> bool {
        let table = self.table();
        fair_share::has_room(most, table.counts.total(), table.counts.by_tenant(tenant))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{Epoch, IdempotencyKey, TenantId};

    fn key(name: &str) -> RecordKey {
        RecordKey { tenant: TenantId::parse("acme").unwrap(), key: IdempotencyKey::parse(name).unwrap() }
    }

    fn holding(sequence: u64, lease_ms: u32, lease_revision: u32) -> ActiveGrant {
        ActiveGrant { token: FencingToken { epoch: Epoch(1), sequence }, lease_ms, lease_revision }
    }

    fn at(ms: u64) -> Monotonic {
        Monotonic::at(Duration::from_millis(ms))
    }

    const RETRY: Duration = Duration::from_millis(100);

    #[test]
    fn a_grant_is_answered_only_while_its_lease_runs() {
        let leases = GrantLeases::default();
        let grant = holding(1, 1_000, 0);
        leases.apply(&key("a"), Some(grant), at(10));
        assert_eq!(
            leases.check_grant(&key("a"), grant.token, (at(5), at(20)), at(20)),
            GrantCheck::Valid(Duration::from_millis(1_005)),
            "the lease begins with the grant"
        );
        assert_eq!(
            leases.check_grant(&key("a"), grant.token, (at(410), at(420)), at(420)),
            GrantCheck::Valid(Duration::from_millis(600)),
            "a resend has less time left"
        );
        assert_eq!(
            leases.check_grant(&key("a"), grant.token, (at(1_000), at(1_010)), at(1_010)),
            GrantCheck::Gone,
            "it was returned before"
        );
        assert_eq!(leases.check_grant(&key("a"), holding(2, 1, 0).token, (at(5), at(20)), at(20)), GrantCheck::Gone);
        assert!(!leases.take_due(at(1_010), 9, RETRY)[0].never_returned);
    }

    #[test]
    fn what_was_waited_is_added_to_a_lease_and_no_more() {
        let leases = GrantLeases::default();
        let grant = holding(1, 500, 0);
        leases.apply(&key("a"), Some(grant), at(10_000));
        let left = |received, now| leases.check_grant(&key("a"), grant.token, (at(received), at(now)), at(now));
        assert_eq!(left(0, 10_100), GrantCheck::Valid(Duration::from_millis(10_500)), "from when it was received");
        assert_eq!(left(10_000, 10_100), GrantCheck::Valid(Duration::from_millis(500)), "a call that did not wait");
    }

    /// A successor with the grant in its log counts the lease from when it began to lead, which this node may not know
    /// yet.
    #[test]
    fn a_grant_that_was_applied_late_is_valid_no_longer_than_a_successor_counts() {
        let leases = GrantLeases::default();
        let grant = holding(1, 2_000, 0);
        leases.apply(&key("a"), Some(grant), at(1_500));
        let confirm = |led, now| leases.check_grant(&key("a"), grant.token, (at(0), at(led)), at(now));
        assert_eq!(confirm(10, 1_600), GrantCheck::Valid(Duration::from_millis(2_010)));
        assert_eq!(confirm(1_700, 1_800), GrantCheck::Valid(Duration::from_millis(3_500)), "it still led then");
        leases.apply(&key("b"), Some(grant), at(7_000));
        let late = leases.check_grant(&key("b"), grant.token, (at(0), at(10)), at(7_001));
        assert_eq!(late, GrantCheck::Void, "a successor may have granted the key again");
    }

    #[test]
    fn a_grant_is_taken_back_only_if_no_copy_of_the_call_has_it() {
        let (leases, grant) = (GrantLeases::default(), holding(1, 50, 0));
        let passes = |name| leases.check_grant(&key(name), grant.token, (at(0), at(0)), at(1)) != GrantCheck::Gone;
        leases.apply(&key("alone"), Some(grant), at(0));
        assert!(passes("alone") && leases.take_back(&key("alone"), grant.token));
        assert!(!passes("alone"), "a copy that arrives while the grant is voided");

        leases.apply(&key("copied"), Some(grant), at(0));
        assert!((0..2).all(|_| passes("copied")) && !leases.take_back(&key("copied"), grant.token));
        leases.load(key("inherited"), grant, at(0));
        assert!(passes("inherited") && !leases.take_back(&key("inherited"), grant.token));
    }

    #[test]
    fn a_grant_that_was_never_returned_is_voided_once() {
        let leases = GrantLeases::default();
        let grant = holding(1, 50, 0);
        leases.apply(&key("a"), Some(grant), at(0));
        assert_eq!(leases.check_grant(&key("a"), grant.token, (at(0), at(50)), at(50)), GrantCheck::Void);
        assert_eq!(leases.check_grant(&key("a"), grant.token, (at(0), at(50)), at(50)), GrantCheck::Gone);
        leases.load(key("b"), grant, at(0));
        assert_eq!(
            leases.check_grant(&key("b"), grant.token, (at(0), at(50)), at(50)),
            GrantCheck::Gone,
            "a client may have it"
        );
    }

    #[test]
    fn a_lease_that_is_loaded_or_extended_is_not_ended_by_the_previous_one() {
        let leases = GrantLeases::default();
        leases.apply(&key("a"), Some(holding(1, 100, 0)), at(0));
        leases.load(key("a"), holding(1, 100, 0), at(50));
        leases.apply(&key("a"), Some(holding(1, 100, 1)), at(60));
        assert_eq!(leases.next_expiry(), Some(at(160)));
        assert!(leases.take_due(at(159), 9, RETRY).is_empty(), "applied again from the log, inherited, then extended");
        assert_eq!(leases.take_due(at(160), 9, RETRY).len(), 1);
    }

    #[test]
    fn a_new_grant_is_not_ended_by_the_lease_of_the_previous_one() {
        let leases = GrantLeases::default();
        leases.apply(&key("a"), Some(holding(1, 100, 0)), at(0));
        leases.apply(&key("a"), None, at(10));
        leases.apply(&key("a"), Some(holding(2, 100, 0)), at(20));
        assert!(leases.take_due(at(119), 9, RETRY).is_empty());
        assert_eq!(leases.take_due(at(120), 9, RETRY)[0].token, holding(2, 100, 0).token);
    }

    #[test]
    fn a_grant_whose_caller_went_away_is_voided_when_its_lease_ends() {
        let leases = GrantLeases::default();
        let grant = holding(1, 100, 0);
        leases.apply(&key("a"), Some(grant), at(0));
        assert!(leases.take_due(at(100), 9, RETRY)[0].never_returned);
        assert_eq!(
            leases.check_grant(&key("a"), grant.token, (at(0), at(99)), at(99)),
            GrantCheck::Gone,
            "it is not returned any more"
        );
    }

    #[test]
    fn an_extension_moves_the_lapse_and_a_checkpoint_does_not() {
        let leases = GrantLeases::default();
        leases.apply(&key("a"), Some(holding(1, 100, 0)), at(0));
        leases.apply(&key("a"), Some(holding(1, 100, 0)), at(90));
        assert_eq!(leases.next_expiry(), Some(at(100)), "the same lease goes on");
        leases.apply(&key("a"), Some(holding(1, 100, 1)), at(90));
        assert!(leases.take_due(at(189), 9, RETRY).is_empty());
        let due = leases.take_due(at(190), 9, RETRY);
        assert_eq!(due.len(), 1);
        assert_eq!(due[0].lease_revision, 1);
        assert!(!due[0].never_returned, "the client that extended it has it");
        assert!(leases.take_due(at(289), 9, RETRY).is_empty(), "proposed already");
        assert_eq!(leases.take_due(at(290), 9, RETRY).len(), 1, "proposed again without a result");
        leases.apply(&key("a"), None, at(300));
        assert_eq!(leases.next_expiry(), None);
        assert_eq!(leases.running_count(), 0);
    }

    #[test]
    fn nothing_is_counted_after_the_term() {
        let leases = GrantLeases::default();
        let grant = holding(1, 100, 0);
        leases.apply(&key("a"), Some(grant), at(0));
        leases.close();
        leases.apply(&key("b"), Some(grant), at(0));
        leases.load(key("c"), grant, at(0));
        assert_eq!((leases.running_count(), leases.next_expiry()), (0, None));
        for name in ["a", "b", "c"] {
            assert_eq!(leases.check_grant(&key(name), grant.token, (at(0), at(1)), at(1)), GrantCheck::Gone);
        }
    }

    #[test]
    fn a_loaded_grant_gets_a_whole_lease_and_is_never_voided() {
        let leases = GrantLeases::default();
        leases.load(key("a"), holding(1, 100, 0), at(200));
        leases.finish_loading();
        assert_eq!(leases.next_expiry(), Some(at(300)));
        assert!(!leases.take_due(at(300), 9, RETRY)[0].never_returned, "the previous leader may have returned it");
    }

    #[test]
    fn what_changes_while_leases_are_loaded_is_not_overwritten() {
        let leases = GrantLeases::default();
        leases.apply(&key("ended"), None, at(10));
        leases.apply(&key("extended"), Some(holding(1, 100, 1)), at(10));
        leases.load(key("ended"), holding(7, 100, 0), at(20));
        leases.load(key("extended"), holding(1, 100, 0), at(20));
        leases.finish_loading();
        leases.load(key("late"), holding(1, 100, 0), at(20));
        assert_eq!(leases.running_count(), 1);
        assert_eq!(leases.take_due(at(110), 9, RETRY)[0].lease_revision, 1);
    }
    /// Resident memory of this process, in bytes.
    fn resident() -> u64 {
        let pages = std::fs::read_to_string("/proc/self/statm").unwrap();
        pages.split_whitespace().nth(1).and_then(|pages| pages.parse::<u64>().ok()).unwrap() * 4_096
    }

    #[test]
    fn a_key_in_progress_costs_what_the_limits_say() {
        const KEYS: u64 = 200_000;
        let leases = GrantLeases::default();
        let before = resident();
        for number in 0..KEYS {
            let name = format!("order-018f7a2e-4b7c-{number:012}-9c4e-5d6f7a8b9c0d");
            leases.apply(&key(&name), Some(holding(number, 30_000, 0)), at(number));
        }
        let (each, expected) = (resident().saturating_sub(before) / KEYS, crate::base::limits::KEY_IN_PROGRESS_BYTES);
        assert!((expected * 3 / 4..=expected * 5 / 4).contains(&each), "{each} bytes a key in progress");
    }
}
