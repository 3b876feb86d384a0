//! Whether a new grant may be made: `free_disk`, `overload`, `pauses`, `quotas`, `rate_limit`, and for capacity that tenants
//! share, `fair_share` and `tenant_demand`. `client_anomalies` reports clients that misuse keys, and refuses nothing.
//! `disk_reads` admits the reads of keys that are not cached, and `replay_pacing` shares the processors with replays;
//! both wait in `tenant_queues`.

pub(super) mod client_anomalies;
pub(super) mod disk_reads;
pub(super) mod fair_share;
pub(crate) mod free_disk;
pub(super) mod overload;
pub(crate) mod pauses;
pub(super) mod quotas;
pub(super) mod rate_limit;
mod replay_pacing;
mod tenant_demand;
mod tenant_queues;

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::http::Quota;

use self::disk_reads::DiskReads;
use self::free_disk::FreeDisk;
use self::overload::{Saturation, Shedding};
use self::pauses::NodePauses;
use self::quotas::{AdmissionDecision, CurrentUsage, KeyLimits, NewKey, PendingKeyGuard, Quotas};
use self::rate_limit::{KeyRateLimiter, PartitionShare};
use self::replay_pacing::ReplayPacing;
use self::tenant_demand::TenantDemand;
use crate::base::ids::TenantId;
use crate::base::telemetry::metrics::{self, Overload};
use crate::base::{clock, limits};
use crate::region::calls::ReserveCall;
use crate::region::failure::{Failure, InvalidInput};
use crate::region::leader::PartitionLeader;
use crate::region::partition::{Partition, Partitions};
use crate::rules::cluster_config::ClusterConfig;

/// The limits of one node on new grants.
pub(crate) struct Admission {
    partitions: Partitions,
    pub(crate) disk: FreeDisk,
    pub(crate) reads: DiskReads,
    pub(crate) replays: ReplayPacing,
    pub(crate) saturation: Saturation,
    pub(crate) shedding: Shedding,
    pub(crate) demand: TenantDemand,
    pub(crate) pauses: Arc<NodePauses>,
    quotas: Quotas,
    rates: KeyRateLimiter,
}

impl Admission {
    pub(crate) fn new(partitions: Partitions, min_free_disk_bytes: u64, pauses: Arc<NodePauses>) -> Self {
        let disk = FreeDisk::new(min_free_disk_bytes);
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            partitions,
            disk,
            reads: DiskReads::new(cores),
            replays: ReplayPacing::new(cores),
            saturation: Saturation::default(),
            shedding: Shedding::default(),
            demand: TenantDemand::default(),
            pauses,
            quotas: Quotas::default(),
            rates: KeyRateLimiter::default(),
        }
    }

    /// The checks for every new grant: free disk space, keys in progress.
    pub(crate) fn check_room(&self, leader: &PartitionLeader, tenant: &TenantId) -> Result<(), Failure> {
        self.disk.check()?;
        if !leader.grant_leases.has_room(tenant, limits::MAX_KEYS_IN_PROGRESS / self.partitions.len()) {
            metrics::count_overload(Overload::KeysInProgress);
            return Err(Failure::Overloaded { retry_after: Duration::from_secs(1) });
        }
        Ok(())
    }

    /// The checks for new keys only: tenant, quotas, rates.
    pub(crate) fn admit_new_key(
        &self,
        call: &ReserveCall,
        config: &ClusterConfig,
        caps: &KeyLimits,
        partition: &Partition,
    ) -> Result<AdmissionDecision<'_>, Failure> {
        let (tenant, endpoint) = (&call.key.tenant, &call.endpoint);
        if config.tenants.get(tenant).is_some_and(|known| known.closed) {
            return Err(InvalidInput::TenantClosed { tenant: tenant.as_str().to_owned() }.into());
        }
        let stored = || {
            let (here, endpoints) =
                partition.group.usages(|usages| (usages.of(tenant, endpoint), usages.endpoints(tenant)));
            let other_endpoints = (here.keys == 0).then_some(endpoints);
            let mut stored = CurrentUsage { other_endpoints, ..CurrentUsage::default() };
            // Quotas count over all partitions. Without one the sums are not needed.
            for one in self.partitions.iter().filter(|_| caps.has_quota()) {
                let (of_tenant, of_endpoint) =
                    one.group.usages(|usages| (usages.of_tenant(tenant), usages.of(tenant, endpoint)));
                stored.tenant = stored.tenant.plus(of_tenant);
                stored.endpoint = stored.endpoint.plus(of_endpoint);
            }
            stored
        };
        // A rate counts every key that it admits, so quotas are checked first.
        let pending = match self.quotas.admit(NewKey { key: &call.key, endpoint }, caps, stored) {
            AdmissionDecision::Admitted(pending) => pending,
            refused @ AdmissionDecision::Refused { .. } => return Ok(refused),
        };
        if !caps.has_rate_limit() || pending.as_ref().is_some_and(PendingKeyGuard::is_rate_checked) {
            return Ok(AdmissionDecision::Admitted(pending));
        }
        let subject = rate_limit::RateSubject { tenant, endpoint, client: &call.client_version };
        let scope = call.key.key.scope_prefix();
        Ok(match self.rates.admit(subject, scope, &caps.rates(), self.partition_share(), clock::monotonic()) {
            Ok(()) => {
                pending.iter().for_each(PendingKeyGuard::mark_rate_checked);
                AdmissionDecision::Admitted(pending)
            }
            Err(exceeded) => AdmissionDecision::Refused {
                limit: rate_limit::limit(exceeded.cap),
                quota: Some(Quota { amount: exceeded.keys_per_second, window_s: Some(1) }),
                retry_after: exceeded.retry_after,
            },
        })
    }

    /// This node's share of the region's partitions.
    fn partition_share(&self) -> PartitionShare {
        let led = self.partitions.iter().filter(|one| one.slot.is_serving()).count();
        PartitionShare { led: u16::try_from(led).unwrap_or(u16::MAX), of: self.partitions.count }
    }
}
