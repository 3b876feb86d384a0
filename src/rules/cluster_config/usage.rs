//! Usage: the stored keys and bytes of each endpoint. Updated with every record that is written, and derived from the
//! records alone, so that all replicas have the same values and a new leader continues with them.

use std::collections::BTreeMap;

use crate::base::ids::{EndpointName, TenantId};

/// A number of keys and bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The number of records.
    pub keys: u64,
    /// The size of keys, records and envelopes in bytes, before compression and without indexes.
    pub bytes: u64,
}

/// The size of one record, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordSize(pub u64);

/// Usage by tenant and endpoint, in one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PartitionUsage {
    tenants: BTreeMap<TenantId, TenantUsage>,
}

/// The usage of one tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct TenantUsage {
    total: Usage,
    endpoints: BTreeMap<EndpointName, Usage>,
}

impl Usage {
    /// The sum of both.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self { keys: self.keys.saturating_add(other.keys), bytes: self.bytes.saturating_add(other.bytes) }
    }

    fn without(self, other: Self) -> Self {
        Self { keys: self.keys.saturating_sub(other.keys), bytes: self.bytes.saturating_sub(other.bytes) }
    }
}

impl PartitionUsage {
    /// Counts the replacement of a record. `None` means that there was none before, or is none afterwards.
    pub(crate) fn replace(
        &mut self,
        tenant: &TenantId,
        before: Option<(&EndpointName, RecordSize)>,
        after: Option<(&EndpointName, RecordSize)>,
    ) {
        if let Some((endpoint, RecordSize(bytes))) = before {
            self.change(tenant, endpoint, |usage| usage.without(Usage { keys: 1, bytes }));
        }
        if let Some((endpoint, RecordSize(bytes))) = after {
            self.change(tenant, endpoint, |usage| usage.plus(Usage { keys: 1, bytes }));
        }
    }

    /// Adds and subtracts usage of an endpoint.
    pub(crate) fn adjust(&mut self, tenant: &TenantId, endpoint: &EndpointName, came: Usage, went: Usage) {
        self.change(tenant, endpoint, |usage| usage.plus(came).without(went));
    }

    /// Sets the usage of an endpoint to the stored value.
    pub(crate) fn set(&mut self, tenant: &TenantId, endpoint: &EndpointName, usage: Usage) {
        self.change(tenant, endpoint, |_| usage);
    }

    /// The usage of an endpoint.
    #[must_use]
    pub(crate) fn of(&self, tenant: &TenantId, endpoint: &EndpointName) -> Usage {
        self.tenants.get(tenant).and_then(|usage| usage.endpoints.get(endpoint)).copied().unwrap_or_default()
    }

    /// The usage of a tenant.
    #[must_use]
    pub(crate) fn of_tenant(&self, tenant: &TenantId) -> Usage {
        self.tenants.get(tenant).map(|usage| usage.total).unwrap_or_default()
    }

    /// The number of a tenant's endpoints that have keys.
    #[must_use]
    pub(crate) fn endpoints(&self, tenant: &TenantId) -> usize {
        self.tenants.get(tenant).map_or(0, |usage| usage.endpoints.len())
    }

    /// The usage of all endpoints of a tenant.
    #[must_use]
    pub(crate) fn endpoints_of(&self, tenant: &TenantId) -> BTreeMap<EndpointName, Usage> {
        self.tenants.get(tenant).map(|usage| usage.endpoints.clone()).unwrap_or_default()
    }

    /// The usage of each tenant that has keys.
    pub(crate) fn tenants(&self) -> impl Iterator<Item = (&TenantId, Usage)> {
        self.tenants.iter().map(|(tenant, usage)| (tenant, usage.total))
    }

    /// The usage of all endpoints, by tenant and endpoint.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&TenantId, &EndpointName, Usage)> {
        self.tenants
            .iter()
            .flat_map(|(tenant, of)| of.endpoints.iter().map(move |(endpoint, usage)| (tenant, endpoint, *usage)))
    }

    fn change(&mut self, tenant: &TenantId, endpoint: &EndpointName, change: impl FnOnce(Usage) -> Usage) {
        if !self.tenants.contains_key(tenant) {
            self.tenants.insert(tenant.clone(), TenantUsage::default());
        }
        let Some(of) = self.tenants.get_mut(tenant) else { return };
        let before = of.endpoints.get(endpoint).copied().unwrap_or_default();
        let after = change(before);
        of.total = of.total.plus(after).without(before);
        if after == Usage::default() {
            of.endpoints.remove(endpoint);
        } else if let Some(known) = of.endpoints.get_mut(endpoint) {
            *known = after;
        } else {
            of.endpoints.insert(endpoint.clone(), after);
        }
        if of.endpoints.is_empty() {
            self.tenants.remove(tenant);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_record_subtracts_its_usage() {
        let (acme, other) = (TenantId::parse("acme").unwrap(), TenantId::parse("other").unwrap());
        let (pay, ship) = (EndpointName::parse("pay").unwrap(), EndpointName::parse("ship").unwrap());
        let mut usages = PartitionUsage::default();
        usages.replace(&acme, None, Some((&pay, RecordSize(100))));
        usages.replace(&acme, None, Some((&pay, RecordSize(50))));
        usages.replace(&other, None, Some((&pay, RecordSize(7))));
        usages.replace(&acme, Some((&pay, RecordSize(50))), Some((&ship, RecordSize(80))));
        assert_eq!(usages.of(&acme, &pay), Usage { keys: 1, bytes: 100 });
        assert_eq!(usages.of(&acme, &ship), Usage { keys: 1, bytes: 80 });
        assert_eq!(usages.of_tenant(&acme), Usage { keys: 2, bytes: 180 });
        assert_eq!((usages.endpoints(&acme), usages.all().count()), (2, 3));
        usages.replace(&acme, Some((&ship, RecordSize(80))), None);
        usages.replace(&acme, Some((&pay, RecordSize(100))), None);
        usages.replace(&other, Some((&pay, RecordSize(7))), None);
        assert_eq!(usages, PartitionUsage::default(), "no usage is left");
    }
}
