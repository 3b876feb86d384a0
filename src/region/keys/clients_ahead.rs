//! Notices that all nodes of a cluster have gone back in time together, for example to snapshots of their volumes.
//!
//! No node can know that, but a client can: each Reserve has the highest position of the log that its client has seen, and a
//! leader has every committed entry. The position is not signed, so it changes only the grant of its own call. If it flagged
//! or refused others, one faulty client could disturb every tenant.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::TenantId;
use crate::base::limits;
use crate::region::calls::ReserveCall;
use crate::region::partition::Partition;

/// The clients that have seen more of a log than this node has as its leader.
#[derive(Default)]
pub(crate) struct ClientsAhead {
    is_off: AtomicBool,
    last: Mutex<Option<(ClientAhead, Monotonic)>>,
}

/// Names such a client, because its own mistake may be the cause.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClientAhead {
    pub(crate) tenant: String,
    /// The `client_version` of its call.
    pub(crate) version: String,
}

impl ClientsAhead {
    /// For a store that is emptied on purpose while its clients keep running, as in development and tests.
    pub(crate) fn turn_off(&self) {
        self.is_off.store(true, Ordering::Relaxed);
    }

    /// The last such client, for as long as that is reported.
    pub(crate) fn recent(&self, now: Monotonic) -> Option<ClientAhead> {
        let (client, at) = self.last.lock().unwrap_or_else(PoisonError::into_inner).clone()?;
        (now.since(at) < Duration::from_millis(limits::CLIENT_AHEAD_MS)).then_some(client)
    }

    /// Whether the caller has seen entries that this node lacks. If this node still leads, they are lost.
    pub(super) fn is_ahead(&self, call: &ReserveCall, partition: &Partition) -> bool {
        // The applied position would not do: a follower may apply an entry before its leader does.
        call.seen_position > Some(partition.group.last_index())
            && !self.is_off.load(Ordering::Relaxed)
            && !may_know_another_log(&call.key.tenant, partition)
    }

    /// Reports such a caller. A majority has to have confirmed this node's term since: a deposed leader lacks the entries of
    /// its successor, although nothing is lost.
    pub(super) fn report(&self, call: &ReserveCall, partition: &Partition) {
        let (group, tenant, now) = (&partition.group, &call.key.tenant, clock::monotonic());
        if self.recent(now).is_none() {
            tracing::error!(
                %tenant,
                client = call.client_version,
                partition = %group.partition(),
                seen = call.seen_position,
                last = group.last_index(),
                "a client has seen more of the log than its leader has, so the cluster may have lost data: see \
                 docs/operations/outdated-data.md"
            );
        }
        let client = ClientAhead { tenant: tenant.to_string(), version: call.client_version.clone() };
        *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Some((client, now));
    }
}

/// Whether a tenant's clients may have their positions from another region, from the cluster that the tenant has moved
/// from, or from before a restore, which flags the keys that it may have lost by itself.
fn may_know_another_log(tenant: &TenantId, partition: &Partition) -> bool {
    partition.global_view.is_some()
        || partition.homes.cluster_config().tenants.get(tenant).is_some_and(|tenant| tenant.last_move.is_some())
        || partition.group.state().restore_hides_for_ms() > 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_reported_for_a_limited_time() {
        let at = |ms| Monotonic::at(Duration::from_millis(ms));
        let client = ClientAhead { tenant: "shop".to_owned(), version: "web/1".to_owned() };
        let last = Mutex::new(Some((client.clone(), at(0))));
        let clients = ClientsAhead { last, ..ClientsAhead::default() };
        assert_eq!(clients.recent(at(limits::CLIENT_AHEAD_MS - 1)), Some(client));
        assert_eq!(clients.recent(at(limits::CLIENT_AHEAD_MS)), None);
    }
}
