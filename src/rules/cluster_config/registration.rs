//! Whose untagged keys are registered with a majority of the regions instead of having a fixed home (R20).
//!
//! Each switch has the next revision, and none is undone. It takes effect home by home, with an epoch that names that
//! revision: see `multi_region::electorate`.

use std::collections::BTreeMap;

use crate::base::ids::TenantId;

/// The revision that switches all tenants without a home. Each tenant with a home has a later one.
const FIRST_REVISION: u32 = 1;

/// The switches to registration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistrationSwitches {
    /// The revision of the last switch. 0 before the first.
    revision: u32,
    /// The switched tenants that have a home, each with the revision of its switch.
    tenants: BTreeMap<TenantId, u32>,
}

impl RegistrationSwitches {
    /// Registration for all tenants without a home, and for these tenants in the order of their switches.
    #[must_use]
    pub fn enabled(tenants: impl IntoIterator<Item = TenantId>) -> Self {
        let first = Self { revision: FIRST_REVISION, tenants: BTreeMap::new() };
        tenants.into_iter().fold(first, Self::with_tenant)
    }

    /// The switches after that of a tenant with a home.
    #[must_use]
    pub(crate) fn with_tenant(mut self, tenant: TenantId) -> Self {
        self.revision = self.revision.saturating_add(1);
        self.tenants.insert(tenant, self.revision);
        self
    }

    /// The revision of the last switch. 0 if no key is registered.
    #[must_use]
    pub const fn revision(&self) -> u32 {
        self.revision
    }

    /// Whether the keys of tenants without a home are registered.
    #[must_use]
    pub(crate) const fn is_enabled(&self) -> bool {
        self.revision >= FIRST_REVISION
    }

    /// The revision from which on the keys of tenants without a home are registered.
    #[must_use]
    pub(crate) fn without_home_since(&self) -> Option<u32> {
        self.is_enabled().then_some(FIRST_REVISION)
    }

    /// The revision from which on a tenant's untagged keys are registered. `None` if they have a fixed home.
    #[must_use]
    pub fn since(&self, tenant: &TenantId, has_home: bool) -> Option<u32> {
        if has_home { self.tenants.get(tenant).copied() } else { self.without_home_since() }
    }

    /// The switched tenants that have a home, in the order of their switches.
    #[must_use]
    pub fn tenants(&self) -> Vec<&TenantId> {
        let mut tenants: Vec<_> = self.tenants.keys().collect();
        tenants.sort_by_key(|tenant| self.tenants.get(*tenant));
        tenants
    }
}

/// Whose new untagged keys would be in doubt if a region were lost now: they have a fixed home that is not `global`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Exposure {
    /// Whether those of the tenants without a home would.
    pub without_home: bool,
    /// The tenants with a home, each with whether its keys would.
    pub with_home: BTreeMap<TenantId, bool>,
}

impl Exposure {
    /// The exposed tenants that have a home.
    pub(crate) fn tenants(&self) -> impl Iterator<Item = &TenantId> {
        self.with_home.iter().filter(|(_, is_exposed)| **is_exposed).map(|(tenant, _)| tenant)
    }

    /// Whether a tenant is exposed, or with `None`, any.
    #[must_use]
    pub(crate) fn includes(&self, tenant: Option<&TenantId>) -> bool {
        match tenant {
            Some(tenant) => self.with_home.get(tenant).copied().unwrap_or(self.without_home),
            None => self.without_home || self.tenants().next().is_some(),
        }
    }
}
