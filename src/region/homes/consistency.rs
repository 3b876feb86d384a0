//! The consistency of endpoints: what the regions recorded with the current epoch of a key's home, or what the policy
//! says now, whichever is stricter.
//!
//! Regions receive a policy at different times. If each applied it at once, one could grant a key as `local` that
//! another has just granted in its epoch and not replicated yet. So a weaker consistency waits for the next epoch of
//! each home. The acting region begins that epoch with nothing in doubt (R14), and a region that has applied its first
//! entry has also applied all earlier grants. In a single-region cluster consistency makes no difference.

use std::collections::HashMap;
use std::sync::{Arc, MutexGuard, PoisonError};

use crate::base::ids::{EndpointName, HomeId, TenantId};
use crate::region::failure::Failure;
use crate::region::homes::controller::HomeController;
use crate::region::partition::Partition;
use crate::region::partition::global_view::{CachedConsistency, GlobalView};
use crate::rules::multi_region::attempt::LOCAL_EPOCH;
use crate::rules::multi_region::state::{ConsistencyRevision, HomeConsistency};
use crate::rules::policy::Consistency;
use crate::storage::store::StoreError;

impl GlobalView {
    /// The recorded consistency of a home's endpoints. Read once for each epoch, since it changes only with one.
    pub(crate) fn recorded_consistency(&self, home: &HomeId) -> Result<Arc<HomeConsistency>, StoreError> {
        let epoch = self.replica.group().homes().get(home).map_or(LOCAL_EPOCH, |known| known.epoch);
        if let Some(held) = self.cached_consistency().get(home).filter(|held| held.epoch == epoch) {
            return Ok(Arc::clone(&held.consistency));
        }
        // Read after the epoch, so it is of that epoch or of the next one.
        let contracts = Arc::new(self.replica.consistency(home)?);
        let held = CachedConsistency { epoch, consistency: Arc::clone(&contracts), compared_revision: 0 };
        self.cached_consistency().insert(home.clone(), held);
        Ok(contracts)
    }

    fn cached_consistency(&self) -> MutexGuard<'_, HashMap<HomeId, CachedConsistency>> {
        self.cached_consistency.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The consistency to record with the home's next epoch, if policies differ from the record by now. A region with
    /// older policies than those of the record does not undo them.
    pub(crate) fn pending_consistency(
        &self,
        home: &HomeId,
        agreed: ConsistencyRevision,
    ) -> Result<Option<ConsistencyRevision>, StoreError> {
        let known = self.recorded_consistency(home)?;
        let compared = self.cached_consistency().get(home).map_or(0, |held| held.compared_revision);
        if agreed.revision <= known.current.revision.max(compared) {
            return Ok(None);
        }
        if agreed.endpoints != known.current.endpoints {
            return Ok(Some(agreed));
        }
        if let Some(held) = self.cached_consistency().get_mut(home) {
            held.compared_revision = agreed.revision;
        }
        Ok(None)
    }
}

impl Partition {
    /// The consistency of an endpoint's keys: the recorded one, or `policy`, which its policy demands now, if that is
    /// stricter. A stricter one is safe beside regions that have not received the policy yet.
    pub(crate) fn consistency(
        &self,
        home: &HomeId,
        (tenant, endpoint): (&TenantId, &EndpointName),
        policy: Consistency,
    ) -> Result<Consistency, Failure> {
        let Some(view) = self.shared_view(home) else { return Ok(Consistency::Home) };
        Ok(view.read(view.recorded_consistency(home))?.get(tenant, endpoint).max(policy))
    }
}

impl HomeController {
    /// The consistency of endpoints to record with the home's next epoch.
    pub(crate) fn pending_consistency(&self) -> Option<ConsistencyRevision> {
        let agreed = self.policies.consistency_revision(&self.partition.homes.cluster_config())?;
        // A storage error is reported by other reads.
        self.global_view.pending_consistency(&self.home, agreed).ok()?
    }
}
