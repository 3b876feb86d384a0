//! Rate limits: how many new keys a second a tenant, an endpoint, a client and a scope may have. The leader of a key
//! checks them before it proposes a first grant. Replays, completions and grants of known keys are never limited.
//!
//! **What is exact.** All rates are behind one mutex. A key is checked against every cap first, and counted by all of
//! them or by none: nothing is ever given back. However many threads call, a node admits no key more than its share
//! allows. An admitted key stays counted, whatever its proposal leads to.
//!
//! **What is not.** The caps are those of a region, and nodes do not coordinate. Keys are spread over partitions by
//! hash, so a node that leads 5 of 16 gives 5/16 of the rate, in whole keys: one key each 1/rate × 16/5 seconds. That
//! is right on average, but not in each second, so a node admits somewhat more at a time than 5/16 of a second's keys:
//! two standard deviations of the hash's distribution more, which makes two keys at once for a rate of one a second.
//! Over any time t, a region admits at most rate × t + the bursts of its nodes; docs/guides/policies.md has them for
//! some rates.
//!
//! A node that begins to lead, or was just started, has its whole burst. When the share or a cap changes, the next key
//! is counted under the new one: what was used stays used, at most one burst of the new cap. Periods are rounded up to
//! nanoseconds, so the largest rates are up to 0.1 % lower than configured.
//!
//! **What is kept.** A rate that has its whole burst again equals one that was never used, and is dropped. The number
//! of others is limited. A client or endpoint beyond that is held by the caps that have room, in the end by its
//! tenant's own; it never costs another tenant a key. A tenant beyond [`limits::MAX_TENANT_RATES`] is not limited at
//! all: a caller that can invent tenants has the whole burst of each anyway. Names are kept as 64-bit hashes with a
//! random key: two of them share a rate with a probability of one in a billion.
//!
//! Not here: quotas of records and bytes, which are counted from what is stored; which caps apply to a key.

mod bucket;
#[cfg(test)]
mod scope_tests;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::base::ids::{EndpointName, PartitionCount, TenantId};
use crate::base::limits;
use crate::base::telemetry::LogThrottle;
use crate::region::admission::rate_limit::bucket::{Bucket, BucketEmpty, Quota};
use crate::rules::reservation::reply::Limit;

/// The shortest time between two sweeps, which drop full buckets. To check the largest possible number takes some
/// milliseconds.
const SWEEP_EVERY: Duration = Duration::from_millis(250);

/// The shortest time between two log messages about a lack of room.
const LOG_WINDOW: Duration = Duration::from_secs(60);

/// What a new key is counted under.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RateSubject<'a> {
    /// The tenant.
    pub tenant: &'a TenantId,
    /// The endpoint.
    pub endpoint: &'a EndpointName,
    /// The client. All clients without a name count as one. The caller has bounded its length.
    pub client: &'a str,
}

/// New keys a second over the region; `None` is no limit. A rate outside [`limits::KEYS_PER_SECOND`] counts as the
/// nearest bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyRate {
    /// Of all clients together.
    pub keys_per_second: Option<u64>,
    /// Of each client.
    pub per_client: Option<u64>,
}

/// The rates that apply to a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RateCaps {
    /// Over all endpoints of the tenant.
    pub tenant: KeyRate,
    /// Over the endpoint, for this tenant.
    pub endpoint: KeyRate,
    /// Of each scope, over the endpoint.
    pub per_scope: Option<u64>,
}

/// The share of a region's keys that this node receives: it leads `led` of `of` partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PartitionShare {
    /// Partitions that this node leads. 0 counts as 1: a node that receives a call leads the key's partition, or has
    /// just led it.
    pub led: u16,
    /// Partitions of the cluster.
    pub of: PartitionCount,
}

/// One of the caps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RateCap {
    /// Keys of the tenant.
    Tenant,
    /// Keys of one client of the tenant.
    TenantClient,
    /// Keys of the endpoint, for one tenant.
    Endpoint,
    /// Keys of one client of the endpoint, for one tenant.
    EndpointClient,
    /// Keys of one scope of the endpoint, for one tenant.
    EndpointScope,
}

/// A refusal: no key was counted. If several caps refuse, it is the one that refuses for longest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RateExceeded {
    /// The cap. Nothing is left of it.
    pub cap: RateCap,
    /// The cap in keys a second, over the region.
    pub keys_per_second: u64,
    /// How long until this node admits another key, if no other call takes it.
    pub retry_after: Duration,
    /// How long until this node has its whole burst again, if no key comes.
    pub reset: Duration,
}

/// The limit that a response names.
pub(crate) const fn limit(cap: RateCap) -> Limit {
    match cap {
        RateCap::Tenant => Limit::TenantRate,
        RateCap::TenantClient => Limit::ClientRate,
        RateCap::Endpoint => Limit::EndpointRate,
        RateCap::EndpointClient => Limit::EndpointClientRate,
        RateCap::EndpointScope => Limit::EndpointScopeRate,
    }
}

/// How many rates are kept.
#[derive(Clone, Copy, Debug)]
struct TableLimits {
    tenants: usize,
    /// Endpoints, clients and scopes, of all tenants.
    names: usize,
    endpoints_per_tenant: usize,
    clients_per_tenant: usize,
    scopes_per_tenant: usize,
}

const TABLE_LIMITS: TableLimits = TableLimits {
    tenants: limits::MAX_TENANT_RATES,
    names: limits::MAX_ENDPOINT_AND_CLIENT_RATES,
    endpoints_per_tenant: limits::MAX_ENDPOINT_RATES_PER_TENANT,
    clients_per_tenant: limits::MAX_CLIENT_RATES_PER_TENANT,
    scopes_per_tenant: limits::MAX_SCOPE_RATES_PER_TENANT,
};

/// The rates of new keys that this node counts.
#[derive(Debug)]
pub(crate) struct KeyRateLimiter {
    hasher: RandomState,
    table: Mutex<RateTable>,
}

#[derive(Debug)]
struct RateTable {
    limits: TableLimits,
    tenants: HashMap<u64, TenantRates>,
    /// The number of endpoints, clients and scopes of all tenants.
    names: usize,
    /// The latest time of any call: threads read the clock before they get the mutex.
    latest: Monotonic,
    swept_at: Monotonic,
    /// For keys that are not counted by all of their caps, for lack of room.
    full_log: LogThrottle,
    /// For keys that have no scope, although their policy limits each scope.
    unscoped_log: LogThrottle,
}

#[derive(Debug, Default)]
struct TenantRates {
    own: Bucket,
    endpoints: HashMap<u64, Bucket>,
    /// Clients of the tenant, and clients of its endpoints.
    clients: HashMap<u64, Bucket>,
    /// Apart from the clients, whose places many users would otherwise take.
    scopes: HashMap<u64, Bucket>,
}

/// A cap that applies to a key, and which bucket counts it.
#[derive(Clone, Copy, Debug)]
struct AppliedCap {
    cap: RateCap,
    keys_per_second: u64,
    quota: Quota,
    bucket: BucketId,
}

/// One of a tenant's buckets.
#[derive(Clone, Copy, Debug)]
enum BucketId {
    Own,
    Endpoint(u64),
    Client(u64),
    Scope(u64),
}

impl Default for KeyRateLimiter {
    fn default() -> Self {
        Self::with_limits(TABLE_LIMITS)
    }
}

impl KeyRateLimiter {
    fn with_limits(most: TableLimits) -> Self {
        let start = Monotonic::at(Duration::ZERO);
        let table = RateTable {
            limits: most,
            tenants: HashMap::new(),
            names: 0,
            latest: start,
            swept_at: start,
            full_log: LogThrottle::new(LOG_WINDOW),
            unscoped_log: LogThrottle::new(LOG_WINDOW),
        };
        Self { hasher: RandomState::new(), table: Mutex::new(table) }
    }

    /// Counts a new key, if every cap allows it. `scope` is that of the key, if it has one. `now` is a reading of
    /// [`crate::base::clock::monotonic`]; an earlier one than another thread's counts as that one.
    ///
    /// # Errors
    /// The cap that refuses. Then no cap has counted the key.
    pub(crate) fn admit(
        &self,
        who: RateSubject<'_>,
        scope: Option<&str>,
        caps: &RateCaps,
        share: PartitionShare,
        now: Monotonic,
    ) -> Result<(), RateExceeded> {
        if caps.per_scope.is_some() && scope.is_none() {
            self.warn_of_unscoped_key(who);
        }
        let caps = self.applied_caps(who, scope, caps, share);
        if caps.is_empty() {
            return Ok(());
        }
        let tenant = self.hasher.hash_one(who.tenant);
        let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        let now = table.advance(now);
        table.check(tenant, &caps, now)?;
        if !table.count(tenant, &caps, now)
            && let Some(unkept) = table.full_log.count()
        {
            tracing::warn!(tenant = %who.tenant, unkept, "a rate of new keys is not limited: the table of rates is full");
        }
        Ok(())
    }

    /// Such keys are not counted together: one user's storm would then refuse the payments of all others.
    fn warn_of_unscoped_key(&self, RateSubject { tenant, endpoint, .. }: RateSubject<'_>) {
        if let Some(keys) = self.table.lock().unwrap_or_else(PoisonError::into_inner).unscoped_log.count() {
            tracing::warn!(
                %tenant, %endpoint, keys,
                "keys_per_second_per_scope does not limit keys without a scope: set a scope in the middleware or gateway"
            );
        }
    }

    fn applied_caps(
        &self,
        who: RateSubject<'_>,
        scope: Option<&str>,
        caps: &RateCaps,
        share: PartitionShare,
    ) -> Vec<AppliedCap> {
        let RateCaps { tenant, endpoint, per_scope } = *caps;
        let client_of_endpoint = self.hasher.hash_one((who.endpoint, who.client));
        let scope_of_endpoint = self.hasher.hash_one((who.endpoint, scope));
        let all = [
            (RateCap::Tenant, tenant.keys_per_second, BucketId::Own),
            (RateCap::TenantClient, tenant.per_client, BucketId::Client(self.hasher.hash_one(who.client))),
            (RateCap::Endpoint, endpoint.keys_per_second, BucketId::Endpoint(self.hasher.hash_one(who.endpoint))),
            (RateCap::EndpointClient, endpoint.per_client, BucketId::Client(client_of_endpoint)),
            (RateCap::EndpointScope, scope.and(per_scope), BucketId::Scope(scope_of_endpoint)),
        ];
        let applied = all.into_iter().filter_map(|(cap, rate, bucket)| {
            let keys_per_second = rate?;
            Some(AppliedCap { cap, keys_per_second, quota: share.quota(keys_per_second), bucket })
        });
        applied.collect()
    }
}

impl RateTable {
    /// Returns the latest time of any call. Drops full buckets from time to time.
    fn advance(&mut self, now: Monotonic) -> Monotonic {
        let now = now.max(self.latest);
        self.latest = now;
        if now.since(self.swept_at) >= SWEEP_EVERY {
            self.swept_at = now;
            let mut names = 0_usize;
            self.tenants.retain(|_, tenant| {
                tenant.endpoints.retain(|_, bucket| !bucket.is_full(now));
                tenant.clients.retain(|_, bucket| !bucket.is_full(now));
                tenant.scopes.retain(|_, bucket| !bucket.is_full(now));
                let kept =
                    tenant.endpoints.len().saturating_add(tenant.clients.len()).saturating_add(tenant.scopes.len());
                names = names.saturating_add(kept);
                kept > 0 || !tenant.own.is_full(now)
            });
            self.names = names;
        }
        now
    }

    /// Checks a key against all caps. A bucket that is not in the table is full.
    fn check(&mut self, tenant: u64, caps: &[AppliedCap], now: Monotonic) -> Result<(), RateExceeded> {
        let Some(rates) = self.tenants.get_mut(&tenant) else { return Ok(()) };
        let mut longest: Option<RateExceeded> = None;
        for AppliedCap { cap, keys_per_second, quota, bucket } in caps.iter().copied() {
            let checked = rates.get_mut(bucket).map_or(Ok(()), |bucket| bucket.check(quota, now));
            if let Err(BucketEmpty { retry_after, reset }) = checked
                && longest.is_none_or(|other| other.retry_after < retry_after)
            {
                longest = Some(RateExceeded { cap, keys_per_second, retry_after, reset });
            }
        }
        longest.map_or(Ok(()), Err)
    }

    /// Counts a key under all caps. Returns `false` if the table has no room for one of the buckets.
    fn count(&mut self, tenant: u64, caps: &[AppliedCap], now: Monotonic) -> bool {
        if self.tenants.len() >= self.limits.tenants && !self.tenants.contains_key(&tenant) {
            return false;
        }
        let rates = self.tenants.entry(tenant).or_default();
        let mut has_room = true;
        for AppliedCap { quota, bucket, .. } in caps.iter().copied() {
            if rates.get_mut(bucket).is_none() && self.names < self.limits.names && rates.add(bucket, &self.limits) {
                self.names = self.names.saturating_add(1);
            }
            match rates.get_mut(bucket) {
                Some(bucket) => bucket.take(quota, now),
                None => has_room = false,
            }
        }
        has_room
    }
}

impl TenantRates {
    fn get_mut(&mut self, bucket: BucketId) -> Option<&mut Bucket> {
        match bucket {
            BucketId::Own => Some(&mut self.own),
            BucketId::Endpoint(name) => self.endpoints.get_mut(&name),
            BucketId::Client(name) => self.clients.get_mut(&name),
            BucketId::Scope(name) => self.scopes.get_mut(&name),
        }
    }

    /// Adds a full bucket. Returns `false` if the tenant has too many.
    fn add(&mut self, bucket: BucketId, limits: &TableLimits) -> bool {
        let (buckets, name, most) = match bucket {
            BucketId::Own => return false,
            BucketId::Endpoint(name) => (&mut self.endpoints, name, limits.endpoints_per_tenant),
            BucketId::Client(name) => (&mut self.clients, name, limits.clients_per_tenant),
            BucketId::Scope(name) => (&mut self.scopes, name, limits.scopes_per_tenant),
        };
        let has_room = buckets.len() < most;
        if has_room {
            buckets.insert(name, Bucket::default());
        }
        has_room
    }
}
