//! What a cluster knows of keys that it has lost by a restore or by a start on older data, until an operator accepts that.
//!
//! Meanwhile every key without an answer is in doubt, like one of an unreachable region. Afterwards it is granted with the
//! flag, like one of a lost region (R24).

use std::collections::BTreeSet;

use crate::base::ids::{CredentialName, TenantId};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::cluster_config::access::Permission;
use crate::rules::cluster_config::positions::PositionOrigin;

/// The beginning of the `client_version` of `holdfast reconcile`. Its grants are seals, which execute nothing.
pub(crate) const RECONCILE_CLIENT: &str = "holdfast-reconcile/";
/// The nonce of `--seal`. It is the same in every run, so that a run gets the grants of a killed one without waiting for their
/// leases.
pub(crate) const SEAL_NONCE: &[u8] = b"reconcile --seal";

/// The losses of a cluster. Empty before version 17.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// What the positions of clients count from.
    pub origin: PositionOrigin,
    /// The cluster was restored, and serves no caller yet.
    pub is_closed: bool,
    /// The credentials that were created since it is closed. Any other may have been revoked after the backup.
    pub trusted: BTreeSet<CredentialName>,
    /// The tenants of which a client has seen entries that are lost.
    pub stopped: BTreeSet<TenantId>,
    /// The node that had the forgotten entries whose loss was accepted last. 0 if there is none.
    pub accepted_witness: u64,
    /// Until when an accepted loss may hide keys.
    pub hides_until: LogTime,
}

/// A change of [`Losses`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LossChange {
    /// The cluster is restored.
    Close {
        /// When.
        at: LogTime,
    },
    /// A client has seen entries that are lost.
    Stop {
        /// Its tenant.
        tenant: TenantId,
        /// The origin by which its position was read. If it has ended, so has the loss.
        origin: PositionOrigin,
    },
    /// An operator accepts what is lost.
    Accept {
        /// The origin that the proposer has read, so that a resend accepts no later loss.
        origin: PositionOrigin,
        /// The node that has entries which the others have forgotten. 0 if there is none.
        witness: u64,
        /// Until when the keys that the stopped tenants have lost would have been kept.
        hides_until: LogTime,
    },
}

impl Losses {
    /// The state after a change, and the text of its audit entry, if it has one. `None` if nothing changes.
    pub(super) fn after(&self, change: &LossChange) -> Option<(Self, String)> {
        let mut next = self.clone();
        let text = match change {
            LossChange::Close { at } => {
                next =
                    Self { origin: self.origin.after_restore(*at), hides_until: self.hides_until, ..Self::default() };
                next.is_closed = true;
                String::new()
            }
            LossChange::Stop { origin, .. } | LossChange::Accept { origin, .. } if *origin != self.origin => {
                return None;
            }
            LossChange::Stop { tenant, .. } => {
                (next.stopped.len() < limits::MAX_TENANTS && next.stopped.insert(tenant.clone())).then_some(())?;
                format!("tenant {tenant} is stopped: a client has seen entries that are lost")
            }
            LossChange::Accept { witness, hides_until, .. } => {
                let hides_until = if self.stopped.is_empty() { self.hides_until } else { *hides_until };
                next = Self {
                    origin: self.origin.after_loss(),
                    hides_until,
                    accepted_witness: *witness,
                    ..Self::default()
                };
                "the loss of keys is accepted".to_owned()
            }
        };
        Some((next, text))
    }

    /// Whether a free key of the tenant may have been executed, for a loss that a client has shown.
    pub(crate) fn may_hide(&self, tenant: &TenantId, now: LogTime) -> bool {
        now < self.hides_until || self.stopped.contains(tenant)
    }

    /// Whether a credential has to wait until the cluster is opened: for all that reads responses or changes something,
    /// except the end of a grant.
    pub(crate) fn suspends(&self, name: &CredentialName, permission: Permission) -> bool {
        use Permission::{Discover, FinishGrant, ReadPolicies, View};
        self.is_closed
            && !matches!(permission, Discover | ReadPolicies | FinishGrant | View)
            && !self.trusted.contains(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_lasts_until_it_is_accepted_and_a_late_report_does_not_renew_it() {
        let ([shop, other], at) = (["shop", "other"].map(|name| TenantId::parse(name).unwrap()), LogTime::from_unix_ms);
        let origin = PositionOrigin::first(at(1));
        let stop = LossChange::Stop { tenant: shop.clone(), origin };
        let accept = LossChange::Accept { origin, witness: 0, hides_until: at(50) };
        let (stopped, _) = Losses { origin, ..Losses::default() }.after(&stop).unwrap();
        assert!(stopped.may_hide(&shop, at(99)) && !stopped.may_hide(&other, at(2)) && stopped.after(&stop).is_none());
        let (accepted, _) = stopped.after(&accept).unwrap();
        assert!(accepted.may_hide(&other, at(49)) && !accepted.may_hide(&shop, at(50)));
        assert_eq!((accepted.after(&stop), accepted.after(&accept)), (None, None));
    }
}
