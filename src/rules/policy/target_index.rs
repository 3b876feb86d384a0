//! Finds the most specific target for an endpoint without comparing all of them, since every Reserve needs it.
//!
//! Names are looked up as written. Then all targets are looked up by their literal prefix, once for each prefix length
//! that occurs.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::base::ids::{EndpointName, TenantId};
use crate::rules::policy::normalization::normalize_name;
use crate::rules::policy::pattern::Target;

/// Positions of targets in a list that is sorted with the most specific first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TargetIndex {
    /// Targets that name a tenant.
    tenants: BTreeMap<TenantId, TenantTargets>,
    /// Targets for all tenants.
    all: TenantTargets,
}

/// The targets of one tenant, or those for all tenants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct TenantTargets {
    /// Targets without a `*`, as written.
    names: BTreeMap<EndpointName, usize>,
    /// All targets by the length of their literal prefix, and by the prefix. That of a name is the whole name.
    prefixes: BTreeMap<usize, BTreeMap<Box<str>, Vec<usize>>>,
}

impl TargetIndex {
    /// Creates an index of targets, the most specific first.
    pub(super) fn build<'a>(targets: impl Iterator<Item = &'a Target>) -> Self {
        let mut index = Self::default();
        for (place, target) in targets.enumerate() {
            let shelf = match &target.tenant {
                Some(tenant) => index.tenants.entry(tenant.clone()).or_default(),
                None => &mut index.all,
            };
            let written = target.pattern.as_endpoint();
            if !written.as_str().contains('*') {
                shelf.names.entry(written.clone()).or_insert(place);
            }
            let [one, other] = target.pattern.literal_prefixes();
            for beginning in std::iter::once(one).chain((other != one).then_some(other)) {
                let alike = shelf.prefixes.entry(beginning.len()).or_default();
                alike.entry(beginning.into()).or_default().push(place);
            }
        }
        index
    }

    /// Returns the position of the first target that matches a tenant's endpoint. `None` as the tenant stands for one
    /// that no target names. `target` returns the target at a position.
    pub(super) fn find<'a>(
        &self,
        tenant: Option<&TenantId>,
        endpoint: &EndpointName,
        target: impl Fn(usize) -> Option<&'a Target>,
    ) -> Option<usize> {
        // A target that names the tenant precedes those for all tenants, and a name precedes a pattern.
        let fits = |place: &usize| target(*place).is_some_and(|target| target.matches(tenant, endpoint));
        tenant.and_then(|tenant| self.tenants.get(tenant)).into_iter().chain([&self.all]).find_map(|shelf| {
            shelf.names.get(endpoint).copied().or_else(|| shelf.candidates(endpoint).filter(fits).min())
        })
    }
}

impl TenantTargets {
    /// Positions of the targets whose prefix the endpoint has.
    fn candidates(&self, endpoint: &EndpointName) -> impl Iterator<Item = usize> {
        let written = endpoint.as_str();
        let plain = normalize_name(written);
        let other = (*plain != *written).then_some(Cow::Borrowed(written));
        std::iter::once(plain).chain(other).flat_map(|text| {
            let alike = self.prefixes.range(..=text.len());
            alike.filter_map(move |(length, of)| of.get(text.get(..*length)?)).flatten().copied()
        })
    }
}
