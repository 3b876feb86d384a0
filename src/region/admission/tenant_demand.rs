//! Which tenants do not cause an overload, so that it refuses none of their calls.
//!
//! Half of the grants that the node admits are shared equally among the tenants, and what one does not use goes to the
//! others (max-min fairness). A tenant that asks for no more than its share is *modest*. The modest ones together thus
//! never overload the node, however many they are.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::base::hashing::KeyedHasher;
use crate::base::ids::TenantId;
use crate::base::limits;

/// The new grants that each tenant has asked of this node in about the last second.
#[derive(Debug, Default)]
pub(crate) struct TenantDemand(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    asked: HashMap<TenantId, u32, KeyedHasher>,
    admitted: u32,
    /// The demand below which a tenant is modest.
    share: u32,
}

impl TenantDemand {
    /// Whether a tenant asks for less than its share.
    pub(crate) fn is_modest(&self, tenant: &TenantId) -> bool {
        let counts = self.counts();
        counts.asked.get(tenant).copied().unwrap_or_default() < counts.share
    }

    /// Counts a call, and whether it was admitted as a new grant.
    pub(crate) fn count(&self, tenant: &TenantId, is_admitted: bool) {
        let mut counts = self.counts();
        counts.admitted = counts.admitted.saturating_add(is_admitted.into());
        match counts.asked.get_mut(tenant) {
            Some(asked) => *asked = asked.saturating_add(1),
            None => drop(counts.asked.insert(tenant.clone(), 1)),
        }
    }

    /// Sets the share until the next beat, and forgets a quarter of the counts.
    pub(crate) fn next_beat(&self) {
        let mut counts = self.counts();
        // While the largest tenant is refused entirely, the admitted grants do not show what the node can do.
        let shared = (counts.admitted / 2).max(limits::MIN_SHARED_GRANTS);
        counts.share = fair_share(counts.asked.values().copied().collect(), shared);
        counts.admitted -= counts.admitted.div_ceil(4);
        counts.asked.retain(|_, asked| {
            *asked -= asked.div_ceil(4);
            *asked > 0
        });
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The most that one tenant gets of `shared`. It is at most half of the largest demand, so that some tenant is refused.
fn fair_share(mut demands: Vec<u32>, mut shared: u32) -> u32 {
    demands.sort_unstable();
    let most = demands.last().map_or(0, |largest| largest / 2);
    for (demand, tenants) in demands.iter().zip((1..=demands.len() as u32).rev()) {
        if *demand > shared / tenants {
            return most.min(shared / tenants);
        }
        shared -= demand;
    }
    most
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tenants that are modest in every call after two seconds of these calls on each beat. The node admits them, and
    /// `capacity` calls of the others.
    fn modest(calls: &[u32], capacity: u32) -> Vec<usize> {
        let demand = TenantDemand::default();
        let mut always: Vec<usize> = (0..calls.len()).collect();
        for beat in 0..16 {
            let mut room = capacity;
            for (number, count) in calls.iter().enumerate() {
                let tenant = TenantId::parse(&format!("tenant-{number}")).unwrap();
                for _ in 0..*count {
                    let is_modest = demand.is_modest(&tenant);
                    demand.count(&tenant, is_modest || room > 0);
                    room = room.saturating_sub(1);
                    if beat >= 8 && !is_modest {
                        always.retain(|other| *other != number);
                    }
                }
            }
            demand.next_beat();
        }
        always
    }

    #[test]
    fn tenants_beside_a_flood_are_modest() {
        assert_eq!(modest(&[1_000, 5, 30, 900], 250), [1, 2]);
        assert_eq!(modest(&[1_000, 5], 0), [1], "the flood is refused entirely");
    }

    #[test]
    fn a_tenant_alone_and_a_flood_under_many_names_are_not_modest() {
        for calls in [&[10][..], &[1_000], &[500, 500], &[2; 500]] {
            assert!(modest(calls, 250).is_empty(), "{calls:?}");
        }
    }
}
