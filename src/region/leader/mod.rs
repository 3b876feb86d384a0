//! The term in which this node leads a partition, and everything that belongs to it. A [`PartitionLeader`] is made when
//! the node begins to lead and dropped when it stops, so nothing of one term reaches the next.

pub(super) mod first_voters;
pub(super) mod grant_leases;
pub(super) mod home_leases;
pub(super) mod key_watchers;
pub(super) mod registrations;
pub(super) mod replication_lag;
pub(super) mod replication_spans;
pub(super) mod switchovers;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::sync::watch;

use crate::base::clock;
use crate::base::ids::{Epoch, HomeId};
use crate::consensus::raft::Leadership;
use crate::consensus::state_machine::{ApplyHooks, ChangedKey};
use crate::region::admission::overload::GrantGate;
use crate::region::failure::{Cause, Failure};
use crate::region::leader::first_voters::FirstVoters;
use crate::region::leader::grant_leases::GrantLeases;
use crate::region::leader::home_leases::HomeLeases;
use crate::region::leader::key_watchers::KeyWatchers;
use crate::region::leader::registrations::Registrations;
use crate::region::leader::replication_lag::{ReplicationLag, ReplicationLags};
use crate::region::leader::replication_spans::ReplicationSpans;
use crate::region::leader::switchovers::Switchovers;
use crate::rules::cluster_config::replication_limits::ReplicationLimits;

/// The state of one term.
#[derive(Default)]
pub(crate) struct PartitionLeader {
    /// The Raft term.
    pub(crate) term: u64,
    is_over: AtomicBool,
    /// The leases of running grants.
    pub(crate) grant_leases: GrantLeases,
    /// The grants in the making that need the votes of other regions.
    pub(crate) voted_grants: Arc<GrantGate>,
    /// The other grants in the making. A slow region refuses none of them.
    pub(crate) regional_grants: Arc<GrantGate>,
    /// The permissions to grant keys, by home.
    pub(crate) home_leases: HomeLeases,
    /// The registrations that calls work on.
    pub(crate) registrations: Registrations,
    /// The regions that they ask first.
    pub(crate) first_voters: FirstVoters,
    /// What other regions lack, by home.
    pub(crate) lags: ReplicationLags,
    /// The spans of recorded calls that end when other regions have their change.
    pub(crate) replication_spans: ReplicationSpans,
    /// Planned switchovers of homes, and the calls that they wait for.
    pub(crate) switchovers: Switchovers,
    /// The keys that wait for an unreachable region, at the last count.
    pub(crate) keys_in_doubt: AtomicUsize,
}

impl PartitionLeader {
    pub(crate) fn new(term: u64) -> Arc<Self> {
        Arc::new(Self { term, ..Self::default() })
    }

    /// Whether this node has stopped leading in this term.
    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Acquire)
    }

    /// Refuses new grants without a home lease (R1), or when the replication lag exceeds its limits (R2). They bound how
    /// many keys are in doubt if this region is lost.
    pub(crate) fn admit(&self, home: &HomeId, epoch: Epoch, limits: ReplicationLimits) -> Result<(), Failure> {
        if self.home_leases.left(home, epoch).is_zero() {
            return Err(Cause::NoHomeLease(home.clone()).definite());
        }
        let Some(ReplicationLag { mutations: changes, since, .. }) = self.lags.get(home) else { return Ok(()) };
        let age_ms = clock::monotonic().since(since).as_millis();
        if changes > limits.max_unshipped_changes || age_ms > u128::from(limits.max_unshipped_age_ms) {
            return Err(Cause::ReplicationLag { home: home.clone(), changes, age_ms }.definite());
        }
        Ok(())
    }
}

/// This node's part in a partition.
#[derive(Clone, Default)]
enum Part {
    #[default]
    Follower,
    Starting(Arc<PartitionLeader>),
    Leader(Arc<PartitionLeader>),
}

/// This node's part in a partition, followed by the state machine and by calls.
pub(crate) struct LeaderSlot {
    part: watch::Sender<Part>,
    /// Calls that wait for a key, on any node.
    pub(crate) watchers: KeyWatchers,
}

impl Default for LeaderSlot {
    fn default() -> Self {
        Self { part: watch::channel(Part::Follower).0, watchers: KeyWatchers::default() }
    }
}

/// Ends the term when it is dropped.
pub(crate) struct TermGuard<'a> {
    slot: &'a LeaderSlot,
    leader: Arc<PartitionLeader>,
}

impl Drop for TermGuard<'_> {
    fn drop(&mut self) {
        self.slot.end(&self.leader);
    }
}

impl LeaderSlot {
    /// The state of the current term, if this node serves the partition in it.
    pub(crate) fn leader(&self) -> Option<Arc<PartitionLeader>> {
        match &*self.part.borrow() {
            Part::Leader(leader) => Some(Arc::clone(leader)),
            Part::Follower | Part::Starting(_) => None,
        }
    }

    /// Whether this node serves the partition.
    pub(crate) fn is_serving(&self) -> bool {
        matches!(&*self.part.borrow(), Part::Leader(_))
    }

    /// Waits until this node serves the partition.
    pub(crate) async fn wait_for_leader(&self) -> Arc<PartitionLeader> {
        let mut part = self.part.subscribe();
        loop {
            if let Part::Leader(leader) = &*part.borrow_and_update() {
                return Arc::clone(leader);
            }
            // The sender lives as long as `self`.
            let _ = part.changed().await;
        }
    }

    /// Begins a term: from now on the state machine counts the leases of its grants. `serve` follows when the earlier
    /// ones are loaded.
    pub(crate) fn begin(&self, leader: &Arc<PartitionLeader>) -> TermGuard<'_> {
        self.part.send_replace(Part::Starting(Arc::clone(leader)));
        TermGuard { slot: self, leader: Arc::clone(leader) }
    }

    /// Serves calls in the term.
    pub(crate) fn serve(&self, leader: &Arc<PartitionLeader>) {
        self.part.send_replace(Part::Leader(Arc::clone(leader)));
    }

    /// Ends the term. Waiting calls wake, check again, and are sent to the new leader.
    pub(crate) fn end(&self, leader: &PartitionLeader) {
        leader.is_over.store(true, Ordering::Release);
        self.part.send_replace(Part::Follower);
        leader.grant_leases.close();
        self.watchers.notify_all();
    }

    /// The hooks through which the state machine reports its changes. `observe` gets them too, on every node.
    pub(crate) fn hooks(self: &Arc<Self>, observe: impl Fn(&[ChangedKey]) + Send + Sync + 'static) -> ApplyHooks {
        let (before, after, replaced) = (Arc::clone(self), Arc::clone(self), Arc::clone(self));
        ApplyHooks {
            before: Box::new(move |changes: &[ChangedKey]| {
                before.count_leases(changes);
                observe(changes);
            }),
            after: Box::new(move |changes: &[ChangedKey]| after.watchers.notify_changes(changes)),
            state_replaced: Box::new(move || {
                replaced.watchers.notify_all();
                replaced.watchers.applied.notify_waiters();
            }),
        }
    }

    fn count_leases(&self, changes: &[ChangedKey]) {
        if let Part::Starting(leader) | Part::Leader(leader) = &*self.part.borrow() {
            let now = clock::monotonic();
            for change in changes {
                leader.grant_leases.apply(&change.key, change.active_grant, now);
            }
        }
    }
}

/// Runs `lead` for each term in which this node leads, and drops it when the term ends. Returns when the group is shut
/// down, or when `lead` ends by itself: then the partition has stopped.
pub(crate) async fn run_while_leading<F: Future<Output = ()>>(
    mut leadership: watch::Receiver<Leadership>,
    lead: impl Fn(u64) -> F,
) {
    loop {
        let Ok(term) = leadership.wait_for(|now| now.leads).await.map(|now| now.term) else { return };
        tokio::select! {
            biased;
            ended = leadership.wait_for(|now| !now.leads || now.term != term) => if ended.is_err() { return },
            () = lead(term) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::time::Duration;

    use tokio::task::JoinSet;

    use super::*;

    /// Records the terms that began and ended.
    struct Recorded<'a>(&'a Mutex<Vec<String>>, u64);

    impl Drop for Recorded<'_> {
        fn drop(&mut self) {
            self.0.lock().unwrap().push(format!("end {}", self.1));
        }
    }

    #[tokio::test]
    async fn each_term_is_led_once_and_ends_before_the_next() {
        let (sender, receiver) = watch::channel(Leadership::default());
        let events: Arc<Mutex<Vec<String>>> = Arc::default();
        let mut task = JoinSet::new();
        let recorded = Arc::clone(&events);
        task.spawn(async move {
            let lead = |term| {
                recorded.lock().unwrap().push(format!("lead {term}"));
                let _term = Recorded(&recorded, term);
                async move {
                    let _term = _term;
                    std::future::pending::<()>().await;
                }
            };
            run_while_leading(receiver, lead).await;
        });
        let wait = async |expected: &[&str]| {
            let begun = clock::monotonic();
            while *events.lock().unwrap() != expected {
                assert!(clock::monotonic().since(begun) < Duration::from_secs(10), "{:?}", events.lock().unwrap());
                tokio::task::yield_now().await;
            }
        };
        let set = |term, leads| {
            sender.send_replace(Leadership {
                term,
                leader: Some(if leads { 1 } else { 2 }),
                leads,
                ..Leadership::default()
            })
        };
        set(1, false);
        set(2, true);
        wait(&["lead 2"]).await;
        set(3, false);
        wait(&["lead 2", "end 2"]).await;
        set(4, true);
        wait(&["lead 2", "end 2", "lead 4"]).await;
        // The change in between is missed.
        set(6, true);
        wait(&["lead 2", "end 2", "lead 4", "end 4", "lead 6"]).await;
    }

    #[test]
    fn a_term_that_has_ended_is_neither_served_nor_counted() {
        let slot = LeaderSlot::default();
        let leader = PartitionLeader::new(1);
        let term = slot.begin(&leader);
        assert!(!slot.is_serving() && slot.leader().is_none(), "its leases are not loaded yet");
        slot.serve(&leader);
        assert!(slot.leader().is_some_and(|now| now.term == 1) && !leader.is_over());
        drop(term);
        assert!(slot.leader().is_none() && leader.is_over());
    }
}
