//! The homes of the cluster, and the fixed home of a key, which follows from facts that never change.

use std::num::NonZeroU16;
use std::sync::{Arc, OnceLock};

use holdfast_client::keys::{self, KeyKind};

use crate::base::ids::{HomeId, RecordKey};
use crate::region::config::owner::ConfigOwner;
use crate::region::failure::InvalidInput;
use crate::rules::cluster_config::ClusterConfig;
use crate::rules::cluster_config::regions::RegionEntry;
use crate::rules::cluster_config::state::AllowedTenants;

/// The homes that the cluster was created with, in order, and which tenants may have keys.
pub(crate) struct HomeResolver {
    names: Vec<HomeId>,
    first: HomeId,
    count: NonZeroU16,
    tenants: AllowedTenants,
    config_owner: OnceLock<ConfigOwner>,
}

impl HomeResolver {
    /// `None` unless there are 1 to 65,535 homes.
    pub(crate) fn new(names: Vec<HomeId>, tenants: AllowedTenants) -> Option<Self> {
        let first = names.first()?.clone();
        let count = NonZeroU16::new(u16::try_from(names.len()).ok()?)?;
        Some(Self { names, first, count, tenants, config_owner: OnceLock::new() })
    }

    /// Sets the source of the cluster configuration.
    pub(crate) fn set_config_owner(&self, owner: &ConfigOwner) {
        // Called once, by the region that created this value.
        let _ = self.config_owner.set(owner.clone());
    }

    /// The cluster configuration, as this node has applied it.
    pub(crate) fn cluster_config(&self) -> Arc<ClusterConfig> {
        self.config_owner.get().map(|owner| owner.group().cluster_config()).unwrap_or_default()
    }

    /// Whether the configuration is as new as before this node started. Until then it may be any earlier one.
    pub(crate) fn is_recovered(&self) -> bool {
        self.config_owner.get().is_none_or(ConfigOwner::is_recovered)
    }

    /// Which tenants may have keys.
    pub(crate) fn tenants(&self) -> AllowedTenants {
        self.tenants
    }

    /// The homes that the cluster was created with, in order. The hash of an untagged key selects one of them.
    pub(crate) fn hashed(&self) -> &[HomeId] {
        &self.names
    }

    /// Every home: those that the cluster was created with, then one for each region that was added, if the cluster
    /// registers keys. A region needs a home to register them for.
    pub(crate) fn all(&self) -> Vec<HomeId> {
        let config = self.cluster_config();
        let has_home = |entry: &RegionEntry| !entry.is_witness && !entry.created_on.is_empty();
        let added = config.regions.iter().filter(|(_, entry)| config.registration.is_enabled() && has_home(entry));
        let added = added.map(|(region, _)| region.home()).filter(|home| !self.names.contains(home));
        self.names.iter().cloned().chain(added).collect()
    }

    /// The home of a key. A tagged key names it. For an untagged key it is the tenant's home, or follows from the key's
    /// hash. `None` while it depends on configuration that this node does not have yet.
    pub(crate) fn resolve(&self, key: &RecordKey) -> Result<Option<HomeId>, InvalidInput> {
        let config = self.cluster_config();
        let tenant = config.tenants.get(&key.tenant);
        if tenant.is_none() && self.tenants == AllowedTenants::Registered {
            return Ok(None);
        }
        match key.key.kind() {
            KeyKind::Opaque if tenant.is_some_and(|tenant| tenant.home.is_some()) => {
                Ok(tenant.and_then(|tenant| tenant.home.clone()))
            }
            KeyKind::Tagged(_) | KeyKind::Opaque => self.home_from_key(key).map(Some),
        }
    }

    /// Whether the cluster has this home.
    pub(crate) fn contains(&self, home: &HomeId) -> bool {
        self.all().contains(home)
    }

    fn home_from_key(&self, key: &RecordKey) -> Result<HomeId, InvalidInput> {
        match key.key.kind() {
            KeyKind::Tagged(tagged) => {
                let find = |names: &[HomeId]| names.iter().find(|name| name.as_str() == tagged.home()).cloned();
                find(&self.names).or_else(|| find(&self.all())).ok_or_else(|| InvalidInput::UnknownHome {
                    home: tagged.home().to_owned(),
                    known: self.joined_names(),
                })
            }
            KeyKind::Opaque if self.names.len() == 1 => Ok(self.first.clone()),
            KeyKind::Opaque => {
                let at = keys::home_index(key.tenant.as_str(), &key.key, self.count);
                Ok(self.names.get(usize::from(at)).unwrap_or(&self.first).clone())
            }
        }
    }

    pub(crate) fn joined_names(&self) -> String {
        self.all().iter().map(HomeId::as_str).collect::<Vec<_>>().join(", ")
    }
}
