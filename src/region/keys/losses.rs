//! Notices that all nodes of a cluster have gone back in time together, for example to snapshots of their volumes, and says
//! whose keys wait for an operator after any loss (R24).
//!
//! No node can know of such a loss, but a client can: each Reserve has the highest position of the log that its client has
//! seen, and a leader has every committed entry. The position is not signed, so it stops only the tenant of its call.
//! Otherwise one faulty client could disturb every tenant.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

use crate::base::ids::{Epoch, HomeId, TenantId};
use crate::base::limits;
use crate::base::telemetry::LogThrottle;
use crate::region::calls::{KeyLocation, Located, ReserveCall, ReserveOutcome};
use crate::region::partition::Partition;
use crate::rules::cluster_config::losses::RECONCILE_CLIENT;
use crate::rules::cluster_config::positions::{PositionOrigin, Seen};

/// How often the log says that clients remember another cluster.
const NOTICE_PERIOD: Duration = Duration::from_mins(10);

/// The clients that have seen entries which this node lacks as the leader.
#[derive(Default)]
pub(crate) struct ClientsAhead {
    /// The tenants that this node has stopped, until the cluster configuration has them.
    pub(crate) unrecorded: watch::Sender<BTreeSet<(PositionOrigin, TenantId)>>,
    /// Limits the log of clients that remember another cluster.
    strangers: Mutex<Option<LogThrottle>>,
}

/// How this node's log compares with what a caller has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    /// It has applied that.
    Applied,
    /// It may not have, so only a confirmed leader responds.
    Unapplied,
    /// The position is of another cluster, or of an origin that this node has not applied. Only a confirmed leader responds.
    OtherCluster,
    /// It lacks that, by positions from this origin. If this node leads, the entries are lost.
    Missing(PositionOrigin),
}

impl ClientsAhead {
    /// Reports a caller whose entries are missing. A majority has to have confirmed this node's term since: a deposed leader
    /// lacks the entries of its successor, although nothing is lost.
    pub(super) fn report(&self, call: &ReserveCall, partition: &Partition, origin: PositionOrigin) {
        let tenant = &call.key.tenant;
        let is_new = !partition.homes.cluster_config().losses.stopped.contains(tenant)
            && self.unrecorded.send_if_modified(|stopped| {
                stopped.len() < limits::MAX_TENANTS && stopped.insert((origin, tenant.clone()))
            });
        if is_new {
            tracing::error!(
                %tenant,
                client = call.client_version,
                partition = %partition.id(),
                "a client has seen more of the log than its leader has, so the cluster may have lost data: see \
                 docs/operations/outdated-data.md"
            );
        }
    }

    /// Logs a caller that has used another cluster, unless a restore or a move of its tenant explains that. It stops
    /// nothing: an operator has created this cluster on purpose, but may not know that its callers had another.
    pub(super) fn notice_other_cluster(&self, call: &ReserveCall, partition: &Partition) {
        let (config, tenant) = (partition.homes.cluster_config(), &call.key.tenant);
        if config.tenants.get(tenant).is_some_and(|known| known.last_move.is_some())
            || partition.group.state().restore_hides_for_ms() > 0
        {
            return;
        }
        let mut throttle = self.strangers.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(calls) = throttle.get_or_insert(LogThrottle::new(NOTICE_PERIOD)).count() {
            tracing::warn!(
                %tenant,
                client = call.client_version,
                calls,
                "a client has used another cluster before: if this one was created in its place, retries of its keys run \
                 again. Restore a backup of it, or see docs/operations/outdated-data.md"
            );
        }
    }

    /// Whether the tenant's keys without an answer are in doubt until an operator accepts a loss.
    pub(super) fn awaits_operator(&self, tenant: &TenantId, partition: &Partition) -> bool {
        let config = partition.homes.cluster_config();
        let losses = &config.losses;
        let is_unrecorded = |(origin, stopped): &(_, TenantId)| *origin == losses.origin && stopped == tenant;
        losses.is_closed
            || losses.stopped.contains(tenant)
            || self.unrecorded.borrow().iter().any(is_unrecorded)
            || losses.origin.exists()
                && partition.group.lost_entries().is_some_and(|lost| lost.node_id != losses.accepted_witness)
    }
}

impl ReserveCall {
    /// Whether its grant executes nothing, and keeps a lost key from running again.
    pub(super) fn is_seal(&self) -> bool {
        self.client_version.starts_with(RECONCILE_CLIENT)
    }
}

impl Partition {
    /// The outcome of a Reserve in a restored cluster that is not open yet. Unlike an error, it opens no gate.
    pub(super) fn refuse_while_closed(&self, home: HomeId) -> Located<ReserveOutcome> {
        let retry_after = Duration::from_millis(limits::LOSS_RETRY_MS);
        Located { outcome: ReserveOutcome::InDoubt { retry_after }, location: self.known_location(home) }
    }

    /// The place of a home's keys, with the last epoch that this node knows.
    pub(super) fn known_location(&self, home: HomeId) -> KeyLocation {
        let shared = self.global_view.as_ref().and_then(|view| view.epoch(&home));
        let epoch = shared.or(self.group.regional_home(&home).open).unwrap_or(Epoch::FIRST);
        self.location(home, epoch)
    }

    /// Compares this node's log with what a caller has seen.
    pub(super) fn compare_with_seen(&self, call: &ReserveCall) -> Comparison {
        let Some(position) = call.seen_position else { return Comparison::Applied };
        let (origin, applied) = (self.homes.cluster_config().losses.origin, self.group.position());
        let (index, mark) = match origin.read(self.id(), position, applied) {
            Seen::Earlier if !origin.is_of_other_cluster(self.id(), position, applied) => return Comparison::Applied,
            Seen::Foreign if !origin.exists() => return Comparison::Unapplied,
            Seen::Earlier | Seen::Foreign => return Comparison::OtherCluster,
            Seen::Entry { index, mark } => (index, mark),
        };
        // The applied position would not do: a follower may apply an entry before its leader does.
        let is_missing = match index > applied {
            true => index > self.group.last_index(),
            false => mark.zip(self.group.mark_at(index)).is_some_and(|(seen, own)| seen != own),
        };
        // Regions have one origin. A node that has just converted its data may have none yet.
        let may_be_of_other_log = self.global_view.is_some() || !origin.exists();
        match index > applied {
            _ if is_missing && !may_be_of_other_log => Comparison::Missing(origin),
            true => Comparison::Unapplied,
            false => Comparison::Applied,
        }
    }
}
