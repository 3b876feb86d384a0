//! Adds up the keys and bytes of tenants, as this node has applied them.

use std::collections::BTreeMap;

use crate::base::ids::{EndpointName, TenantId};
use crate::base::limits;
use crate::region::Region;
use crate::rules::cluster_config::usage::Usage;

/// What tenants have stored, over all partitions.
#[derive(Clone, Copy)]
pub struct Usages<'a> {
    pub(in crate::region) region: &'a Region,
}

impl Usages<'_> {
    /// Storage used by each registered tenant, and by the first of the others that have keys.
    #[must_use]
    pub(crate) fn by_tenant(self) -> BTreeMap<TenantId, Usage> {
        let config = self.region.cluster_config();
        let mut sums: BTreeMap<_, _> = config.tenants.keys().map(|name| (name.clone(), Usage::default())).collect();
        for partition in self.region.partitions.iter() {
            partition.group.usages(|usages| {
                for (name, usage) in usages.tenants() {
                    if let Some(sum) = sums.get_mut(name) {
                        *sum = sum.plus(usage);
                    } else if sums.len() < 2 * limits::MAX_TENANTS {
                        sums.insert(name.clone(), usage);
                    }
                }
            });
        }
        sums
    }

    /// Storage used by the keys of one endpoint in all partitions.
    #[must_use]
    pub(crate) fn of_endpoint(self, tenant: &TenantId, endpoint: &EndpointName) -> Usage {
        let each =
            self.region.partitions.iter().map(|partition| partition.group.usages(|usages| usages.of(tenant, endpoint)));
        each.fold(Usage::default(), Usage::plus)
    }

    /// Storage used by a tenant's keys in all partitions, by endpoint, as applied by this node.
    #[must_use]
    pub(crate) fn by_endpoint(self, tenant: &TenantId) -> BTreeMap<EndpointName, Usage> {
        let mut sums: BTreeMap<EndpointName, Usage> = BTreeMap::new();
        for partition in self.region.partitions.iter() {
            for (endpoint, usage) in partition.group.usages(|usages| usages.endpoints_of(tenant)) {
                let sum = sums.entry(endpoint).or_default();
                *sum = sum.plus(usage);
            }
        }
        sums
    }

    /// Storage used by a tenant's keys in all partitions, over all endpoints.
    #[must_use]
    pub(crate) fn of_tenant(self, tenant: &TenantId) -> Usage {
        let each =
            self.region.partitions.iter().map(|partition| partition.group.usages(|usages| usages.of_tenant(tenant)));
        each.fold(Usage::default(), Usage::plus)
    }
}
