//! Limits on new keys, checked before a proposal: quotas and rates of the tenant and of the endpoint's policy.
//!
//! A quota counts the stored records of all partitions, as this node has applied them, and the new keys that this node
//! has proposed and not applied yet. So one node never admits too many keys. With several nodes, each leads some
//! partitions: together they may exceed a quota by what the others have granted and this one has not applied yet. A key
//! that was just applied counts twice for a moment, so at the edge of a quota a key may be refused although there is
//! room.
//!
//! Not here: completions, replays, and further attempts of a known key. These limits never refuse them.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use holdfast_client::http::Quota;

use crate::base::ids::{EndpointName, IdempotencyKey, RecordKey, TenantId};
use crate::base::limits;
use crate::base::telemetry::metrics;
use crate::region::admission::rate_limit::{self, KeyRate};
use crate::rules::cluster_config::command::TenantLimits;
use crate::rules::cluster_config::usage::Usage;
use crate::rules::policy::document::Limits;
use crate::rules::reservation::reply::Limit;

/// When a client may retry after a quota refused its key. Room comes when records expire.
const QUOTA_RETRY_AFTER: Duration = Duration::from_secs(60);

/// A new key, and the endpoint that it is for.
#[derive(Clone, Copy)]
pub(crate) struct NewKey<'a> {
    pub(crate) key: &'a RecordKey,
    pub(crate) endpoint: &'a EndpointName,
}

/// The limits that apply to a new key.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyLimits {
    pub(crate) tenant: TenantLimits,
    pub(crate) endpoint: Limits,
}

/// What is stored already.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CurrentUsage {
    pub(crate) tenant: Usage,
    pub(crate) endpoint: Usage,
    /// The number of the tenant's endpoints with keys in the key's partition, if the key's endpoint is not one of them.
    pub(crate) other_endpoints: Option<usize>,
}

/// Whether a new key may be proposed.
pub(crate) enum AdmissionDecision<'a> {
    /// It may. The key counts as pending while the value exists. `None`: nothing is limited.
    Admitted(Option<PendingKeyGuard<'a>>),
    /// A limit refuses it.
    Refused { limit: Limit, quota: Option<Quota>, retry_after: Duration },
}

/// The new keys that this node has proposed and not applied yet, by tenant.
#[derive(Default)]
pub(crate) struct Quotas {
    pending: Mutex<HashMap<TenantId, PendingKeys>>,
}

/// The pending keys of one tenant.
#[derive(Default)]
struct PendingKeys {
    /// Several calls for one key make a single record.
    keys: HashMap<IdempotencyKey, PendingKey>,
    endpoints: HashMap<EndpointName, u64>,
}

/// A pending key.
struct PendingKey {
    /// The endpoint that it counts for.
    endpoint: EndpointName,
    /// The number of calls for it.
    calls: usize,
    /// The rates have admitted the key. It is counted once, and further calls for it are admitted too.
    is_rate_checked: bool,
}

/// One call for a pending key.
pub(crate) struct PendingKeyGuard<'a> {
    quotas: &'a Quotas,
    key: RecordKey,
}

impl KeyLimits {
    /// The rates among the limits.
    pub(crate) fn rates(&self) -> rate_limit::RateCaps {
        let rate = |keys_per_second, per_client| KeyRate { keys_per_second, per_client };
        rate_limit::RateCaps {
            tenant: rate(self.tenant.keys_per_second, self.tenant.keys_per_second_per_client),
            endpoint: rate(self.endpoint.keys_per_second, self.endpoint.keys_per_second_per_client),
            per_scope: self.endpoint.keys_per_second_per_scope,
        }
    }

    /// Whether any rate is limited.
    pub(crate) fn has_rate_limit(&self) -> bool {
        let TenantLimits { keys_per_second, keys_per_second_per_client, .. } = self.tenant;
        let of_endpoint = [
            self.endpoint.keys_per_second,
            self.endpoint.keys_per_second_per_client,
            self.endpoint.keys_per_second_per_scope,
        ];
        [keys_per_second, keys_per_second_per_client].iter().chain(&of_endpoint).any(Option::is_some)
    }

    /// Whether there is any quota.
    pub(crate) fn has_quota(&self) -> bool {
        let TenantLimits { max_keys, max_bytes, .. } = self.tenant;
        [max_keys, max_bytes, self.endpoint.max_keys, self.endpoint.max_bytes].iter().any(Option::is_some)
    }
}

impl Quotas {
    /// Admits a new key, or returns the quota that refuses it. With any limit, no other key is admitted while `stored`
    /// runs.
    pub(crate) fn admit(
        &self,
        new_key: NewKey<'_>,
        caps: &KeyLimits,
        stored: impl FnOnce() -> CurrentUsage,
    ) -> AdmissionDecision<'_> {
        if !caps.has_quota() && !caps.has_rate_limit() {
            return exceeded_quota(caps, &stored(), 0, 0)
                .map_or(AdmissionDecision::Admitted(None), |limit| refuse(limit, caps));
        }
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        let of_tenant = pending.entry(new_key.key.tenant.clone()).or_default();
        let admitted = || AdmissionDecision::Admitted(Some(PendingKeyGuard { quotas: self, key: new_key.key.clone() }));
        if let Some(entry) = of_tenant.keys.get_mut(&new_key.key.key) {
            entry.calls = entry.calls.saturating_add(1);
            return admitted();
        }
        let pending_keys = u64::try_from(of_tenant.keys.len()).unwrap_or(u64::MAX);
        let of_endpoint = of_tenant.endpoints.get(new_key.endpoint).copied().unwrap_or_default();
        if let Some(limit) = exceeded_quota(caps, &stored(), pending_keys, of_endpoint) {
            if of_tenant.keys.is_empty() {
                pending.remove(&new_key.key.tenant);
            }
            return refuse(limit, caps);
        }
        let entry = PendingKey { endpoint: new_key.endpoint.clone(), calls: 1, is_rate_checked: false };
        of_tenant.keys.insert(new_key.key.key.clone(), entry);
        let count = of_tenant.endpoints.entry(new_key.endpoint.clone()).or_default();
        *count = count.saturating_add(1);
        admitted()
    }
}

fn refuse(limit: Limit, caps: &KeyLimits) -> AdmissionDecision<'static> {
    let keys = match limit {
        Limit::TenantKeys => caps.tenant.max_keys,
        Limit::EndpointKeys => caps.endpoint.max_keys,
        Limit::Attempts
        | Limit::TenantBytes
        | Limit::EndpointBytes
        | Limit::Endpoints
        | Limit::TenantRate
        | Limit::ClientRate
        | Limit::EndpointRate
        | Limit::EndpointClientRate
        | Limit::EndpointScopeRate
        | Limit::Paused => None,
    };
    let quota = keys.map(|amount| Quota { amount, window_s: None });
    AdmissionDecision::Refused { limit, quota, retry_after: QUOTA_RETRY_AFTER }
}

/// The first quota without room for another key.
fn exceeded_quota(caps: &KeyLimits, stored: &CurrentUsage, pending_keys: u64, of_endpoint: u64) -> Option<Limit> {
    let full = |most: Option<u64>, taken: u64| most.is_some_and(|most| taken >= most);
    let CurrentUsage { tenant, endpoint, other_endpoints } = stored;
    let checks = [
        (full(caps.tenant.max_keys, tenant.keys.saturating_add(pending_keys)), Limit::TenantKeys),
        (full(caps.tenant.max_bytes, tenant.bytes), Limit::TenantBytes),
        (full(caps.endpoint.max_keys, endpoint.keys.saturating_add(of_endpoint)), Limit::EndpointKeys),
        (full(caps.endpoint.max_bytes, endpoint.bytes), Limit::EndpointBytes),
        (other_endpoints.is_some_and(|others| others >= limits::MAX_TENANT_ENDPOINTS), Limit::Endpoints),
    ];
    checks.into_iter().find(|(refuses, _)| *refuses).map(|(_, limit)| limit)
}

/// The label of a limit in metrics.
pub(crate) const fn metric_label(limit: Limit) -> metrics::Limit {
    match limit {
        Limit::Attempts => metrics::Limit::Attempts,
        Limit::TenantKeys => metrics::Limit::TenantKeys,
        Limit::TenantBytes => metrics::Limit::TenantBytes,
        Limit::EndpointKeys => metrics::Limit::EndpointKeys,
        Limit::EndpointBytes => metrics::Limit::EndpointBytes,
        Limit::Endpoints => metrics::Limit::Endpoints,
        Limit::TenantRate => metrics::Limit::TenantRate,
        Limit::ClientRate => metrics::Limit::ClientRate,
        Limit::EndpointRate => metrics::Limit::EndpointRate,
        Limit::EndpointClientRate => metrics::Limit::EndpointClientRate,
        Limit::EndpointScopeRate => metrics::Limit::EndpointScopeRate,
        Limit::Paused => metrics::Limit::Paused,
    }
}

impl PendingKeyGuard<'_> {
    /// Whether the rates have admitted the key already.
    pub(crate) fn is_rate_checked(&self) -> bool {
        self.with_pending(|entry| entry.is_rate_checked)
    }

    /// Records that the rates have admitted the key.
    pub(crate) fn mark_rate_checked(&self) {
        self.with_pending(|entry| std::mem::replace(&mut entry.is_rate_checked, true));
    }

    fn with_pending(&self, with: impl FnOnce(&mut PendingKey) -> bool) -> bool {
        let mut pending = self.quotas.pending.lock().unwrap_or_else(PoisonError::into_inner);
        pending.get_mut(&self.key.tenant).and_then(|of| of.keys.get_mut(&self.key.key)).is_some_and(with)
    }
}

impl Drop for PendingKeyGuard<'_> {
    fn drop(&mut self) {
        let mut pending = self.quotas.pending.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(of_tenant) = pending.get_mut(&self.key.tenant) else { return };
        let Some(PendingKey { endpoint, calls, .. }) = of_tenant.keys.get_mut(&self.key.key) else { return };
        *calls = calls.saturating_sub(1);
        if *calls > 0 {
            return;
        }
        if let Some(count) = of_tenant.endpoints.get_mut(endpoint) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                of_tenant.endpoints.remove(endpoint);
            }
        }
        of_tenant.keys.remove(&self.key.key);
        if of_tenant.keys.is_empty() {
            pending.remove(&self.key.tenant);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::fixture::key;

    fn endpoint(name: &str) -> EndpointName {
        EndpointName::parse(name).unwrap()
    }

    fn caps(tenant_keys: Option<u64>, endpoint_keys: Option<u64>) -> KeyLimits {
        KeyLimits {
            tenant: TenantLimits { max_keys: tenant_keys, ..TenantLimits::default() },
            endpoint: Limits { max_keys: endpoint_keys, ..Limits::default() },
        }
    }

    /// Requests a key while `keys` records are stored.
    fn ask<'a>(
        quotas: &'a Quotas,
        name: &str,
        of: &str,
        caps: &KeyLimits,
        keys: u64,
    ) -> Result<Option<PendingKeyGuard<'a>>, Limit> {
        let usage = Usage { keys, bytes: 0 };
        let (key, endpoint) = (key(name), endpoint(of));
        let stored = || CurrentUsage { tenant: usage, endpoint: usage, other_endpoints: None };
        match quotas.admit(NewKey { key: &key, endpoint: &endpoint }, caps, stored) {
            AdmissionDecision::Admitted(pending) => Ok(pending),
            AdmissionDecision::Refused { limit, .. } => Err(limit),
        }
    }

    #[test]
    fn pending_keys_count_until_they_are_applied() {
        let (quotas, caps) = (Quotas::default(), caps(Some(3), None));
        let first = ask(&quotas, "a", "pay", &caps, 1);
        let _second = ask(&quotas, "b", "pay", &caps, 1);
        assert_eq!(ask(&quotas, "c", "pay", &caps, 1).err(), Some(Limit::TenantKeys));
        drop(first);
        assert!(ask(&quotas, "c", "pay", &caps, 1).is_ok(), "the first call ended without a record");
    }

    #[test]
    fn a_second_call_for_a_pending_key_is_no_second_key() {
        let (quotas, caps) = (Quotas::default(), caps(Some(1), None));
        let first = ask(&quotas, "a", "pay", &caps, 0);
        let second = ask(&quotas, "a", "pay", &caps, 0);
        assert!(second.is_ok(), "it gets the outcome of the first");
        drop(first);
        assert_eq!(ask(&quotas, "b", "pay", &caps, 0).err(), Some(Limit::TenantKeys), "the second is pending");
        drop(second);
        assert!(quotas.pending.lock().unwrap().is_empty(), "no key is pending");
    }

    #[test]
    fn a_key_is_counted_by_the_rates_once_until_all_its_calls_end() {
        let rate = TenantLimits { keys_per_second: Some(1), ..TenantLimits::default() };
        let caps = KeyLimits { tenant: rate, ..KeyLimits::default() };
        let quotas = Quotas::default();
        let first = ask(&quotas, "a", "e", &caps, 0).unwrap().unwrap();
        assert!(!first.is_rate_checked());
        let beside = ask(&quotas, "a", "e", &caps, 0).unwrap().unwrap();
        assert!(!beside.is_rate_checked(), "the rates are not checked yet");
        first.mark_rate_checked();
        assert!(beside.is_rate_checked() && ask(&quotas, "a", "e", &caps, 0).unwrap().unwrap().is_rate_checked());
        assert!(!ask(&quotas, "b", "e", &caps, 0).unwrap().unwrap().is_rate_checked(), "another key");
        drop((first, beside));
        assert!(!ask(&quotas, "a", "e", &caps, 0).unwrap().unwrap().is_rate_checked());
    }

    #[test]
    fn an_endpoints_quota_is_its_own() {
        let (quotas, caps) = (Quotas::default(), caps(None, Some(1)));
        let _first = ask(&quotas, "a", "pay", &caps, 0);
        assert_eq!(ask(&quotas, "b", "pay", &caps, 0).err(), Some(Limit::EndpointKeys));
        assert!(ask(&quotas, "b", "ship", &caps, 0).is_ok());
    }

    #[test]
    fn nothing_is_counted_where_nothing_is_limited() {
        let quotas = Quotas::default();
        assert!(matches!(ask(&quotas, "a", "pay", &caps(None, None), u64::MAX), Ok(None)));
        assert!(quotas.pending.lock().unwrap().is_empty());
    }
}
