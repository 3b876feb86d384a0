//! What the loss of a region would mean for new untagged keys, as this node has applied it: whose keys are registered,
//! and how far a switch to registration has come.

use std::time::Duration;

use crate::base::clock;
use crate::base::ids::HomeId;
use crate::region::admin::homes::HomeAdmin;
use crate::region::admin::homes::HomeStatus;
use crate::rules::cluster_config::registration::Exposure;
use crate::rules::multi_region::controller::may_switch_over;
use crate::rules::multi_region::electorate::{KeyMode, key_mode};
use crate::rules::policy::pattern::Target;

/// How long a switch waits until all homes have followed: some round trips between regions, and the end of running
/// calls.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(8);
/// How often that is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl HomeAdmin<'_> {
    /// Whose new untagged keys would be in doubt if a region were lost now. None are in a single-region cluster.
    #[must_use]
    pub(crate) fn exposure(self) -> Exposure {
        let (config, statuses) = (self.region.cluster_config(), self.statuses());
        let is_exposed = |fixed: &HomeId, since| {
            let mut homes = statuses.iter().filter(|status| status.name == *fixed).map(|status| &status.home);
            homes.any(|home| home.global_since.is_none() && key_mode(home, since, u32::MAX) == KeyMode::Fixed)
        };
        let has_hashed =
            !self.region.config().registered_only() || config.tenants.values().any(|tenant| tenant.home.is_none());
        let since = config.registration.without_home_since();
        let with_home = config.tenants.iter().filter_map(|(name, tenant)| {
            Some((name.clone(), is_exposed(tenant.home.as_ref()?, config.registration.since(name, true))))
        });
        Exposure {
            without_home: has_hashed && self.region.config.homes.hashed().iter().any(|home| is_exposed(home, since)),
            with_home: with_home.collect(),
        }
    }

    /// The endpoints of critical policies that would refuse new keys. `None` while the policies cannot be read.
    #[must_use]
    pub(crate) fn exposed_endpoints(self, exposure: &Exposure) -> Option<Vec<Target>> {
        let policies = self.region.config().policy_set().ok()?;
        let critical = policies.policies().values().filter(|policy| policy.complete.contract.is_stopped_by_doubt());
        let targets = critical.flat_map(|policy| &policy.targets);
        Some(targets.filter(|target| exposure.includes(target.tenant.as_ref())).cloned().collect())
    }

    /// Waits until every home follows the last switch to registration. Returns the number of those that do not yet,
    /// each counted once for each partition. The call does not wait for a home with an epoch in doubt.
    pub(crate) async fn wait_for_registration(self) -> usize {
        let until = clock::monotonic().plus(FOLLOW_TIMEOUT);
        let revision = Some(self.region.cluster_config().registration.revision());
        let is_behind = |status: &HomeStatus| status.home.voting.as_ref().map(|of| of.electorate.revision) < revision;
        loop {
            let behind: Vec<_> = self.statuses().into_iter().filter(is_behind).collect();
            if !behind.iter().any(|status| may_switch_over(&status.home)) || clock::monotonic() >= until {
                return behind.len();
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
