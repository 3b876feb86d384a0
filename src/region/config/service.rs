//! Queries on the cluster configuration, as this node has applied it: the policy of an endpoint, tenants, homes.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::fingerprint::{FINGERPRINT_VERSION_2, Selection};
use holdfast_client::keys::KeyKind;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{EndpointName, FingerprintMethod, HomeId, PolicyName, RecordKey, TenantId};
use crate::base::peer_proto::v1::PolicyUse;
use crate::region::calls::ReserveCall;
use crate::region::config::client::ConfigClient;
use crate::region::config::home_resolver::HomeResolver;
use crate::region::config::policy_cache::{EffectivePolicy, ParsedPolicies, PolicyCache};
use crate::region::config::vault_cache::VaultCache;
use crate::region::failure::{Cause, Failure, InvalidInput, unexpected_reply};
use crate::region::partition::Partition;
use crate::region::settings::RegionSettings;
use crate::reports::health::{Nodes, PoliciesInForce};
use crate::rules::cluster_config::fingerprint_selection::{BUILT_IN, SelectionSpec};
use crate::rules::cluster_config::regions::{RegionEntry, RegionState};
use crate::rules::cluster_config::state::{AllowedTenants, Revision};
use crate::rules::cluster_config::{self, ClusterConfig};
use crate::rules::policy::Severity;
use crate::rules::policy::contract::Contract;
use crate::rules::policy::endpoint_names::without_user_data;
use crate::rules::policy::path_policy::{JOB_PATH, NamedEndpoint, terms_at_path};
use crate::rules::policy::set::PolicySet;
use crate::rules::traffic::Report;

/// How long a call waits for this node to apply a tenant or a selection that other nodes know.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads and changes the cluster configuration.
pub struct ConfigService {
    pub(in crate::region) client: ConfigClient,
    pub(in crate::region) homes: Arc<HomeResolver>,
    pub(in crate::region) policies: Arc<PolicyCache>,
    pub(in crate::region) vaults: Arc<VaultCache>,
    fingerprint_version: Option<u32>,
}

impl ConfigService {
    /// `first` is partition 0, whose groups decide the configuration.
    pub(crate) fn new(settings: &RegionSettings, first: &Partition) -> Self {
        let (client, homes) = (ConfigClient::new(first), Arc::clone(&first.homes));
        homes.set_config_owner(&client.owner);
        let policies = Arc::new(PolicyCache::new(settings.default_severity));
        Self {
            client,
            homes,
            policies,
            vaults: Arc::clone(&first.vaults),
            fingerprint_version: settings.fingerprint_version,
        }
    }

    /// The cluster configuration, as applied by this node.
    #[must_use]
    pub(crate) fn cluster_config(&self) -> Arc<ClusterConfig> {
        self.homes.cluster_config()
    }

    /// Whether the configuration is as new as before this node started. After a crash it may be any earlier one.
    #[must_use]
    pub(crate) fn is_recovered(&self) -> bool {
        self.homes.is_recovered()
    }

    /// Calls `then` on the terms that new keys of an endpoint get, and on the cluster configuration. Fails until the
    /// configuration is recovered after a start.
    pub(crate) fn with_effective_policy<T>(
        &self,
        tenant: &TenantId,
        endpoint: &EndpointName,
        then: impl FnOnce(EffectivePolicy<'_>, &ClusterConfig) -> T,
    ) -> Result<T, Failure> {
        let config = self.recovered_config()?;
        let parsed = self.policies.current(&config)?;
        Ok(then(self.policies.effective(&parsed, tenant, endpoint), &config))
    }

    /// The URL of an endpoint's check. `None` also while this node does not know the policies.
    pub(crate) fn check_of(&self, tenant: &TenantId, endpoint: &EndpointName) -> Option<String> {
        self.with_effective_policy(tenant, endpoint, |policy, _| policy.contract.check.clone()).ok().flatten()
    }

    /// The same, after the entry of its policy's `endpoints` that matches the endpoint.
    pub(crate) fn check_rule_of(&self, tenant: &TenantId, endpoint: &EndpointName) -> Option<(String, String)> {
        let parsed = self.active_policies()?;
        let rule = parsed.policies.find_rule(Some(tenant), endpoint)?;
        Some((rule.target.pattern.to_string(), rule.policy.complete.contract.check.clone()?))
    }

    /// The URLs of the checks of all policies.
    pub(crate) fn checks(&self) -> Vec<String> {
        let Some(parsed) = self.active_policies() else { return Vec::new() };
        parsed.policies.policies().values().filter_map(|policy| policy.complete.contract.check.clone()).collect()
    }

    /// Like `with_effective_policy`, with the terms that the policy of the call's path adds.
    pub(crate) fn with_reserve_policy<T>(
        &self,
        call: &ReserveCall,
        then: impl FnOnce(EffectivePolicy<'_>, &ClusterConfig) -> T,
    ) -> Result<T, Failure> {
        let (config, tenant) = (self.recovered_config()?, &call.key.tenant);
        let parsed = self.policies.current(&config)?;
        let mut named = self.policies.effective(&parsed, tenant, &call.endpoint);
        if call.path.as_ref().is_some_and(|path| path.as_str() == JOB_PATH) {
            let job = NamedEndpoint::new(&parsed.policies, &self.policies.defaults.contract, tenant, &call.endpoint);
            named.terms.retention_ms = job.job_retention_ms();
            return Ok(then(named, &config));
        }
        let of_path =
            call.path.as_ref().and_then(|path| self.policies.of_path(&parsed, (tenant, &call.endpoint), path));
        if let Some(of_path) = of_path {
            named.terms = terms_at_path(named.contract, of_path, named.terms.policy_revision);
            named.holds_by_default &= !of_path.insists_on_hold();
        }
        Ok(then(named, &config))
    }

    /// The name under which an endpoint is stored and counted, if that is not its own: see [`without_user_data`].
    pub(crate) fn stored_name(&self, tenant: Option<&TenantId>, endpoint: &EndpointName) -> Option<EndpointName> {
        // Without policies no key is granted, so no record gets a name that has lost its policy.
        without_user_data(endpoint, |name| {
            self.active_policies().and_then(|parsed| parsed.policies.find(tenant, name).map(|(name, _)| name.clone()))
        })
    }

    /// Records which policies the call of a client gets, for the judgement of health.
    pub(crate) fn track_policies(&self, call: &ReserveCall, now: Monotonic) {
        if let Some(parsed) = self.active_policies().filter(|parsed| !parsed.policies.policies().is_empty()) {
            parsed.tracker.record(call, &parsed.policies, &self.policies.defaults.contract, now);
        }
    }

    /// Records which policies the requests in a traffic report have missed.
    pub(crate) fn track_traffic(&self, report: &Report) {
        if let Some(parsed) = self.active_policies() {
            parsed.tracker.record_traffic(report, &parsed.policies, clock::monotonic());
        }
    }

    /// Which policies the calls of this node's clients have got. `None` if it does not know the policies.
    pub(crate) fn policy_use(&self) -> Option<PolicyUse> {
        self.active_policies()
            .map(|parsed| parsed.tracker.report(parsed.revision, &parsed.policies, clock::monotonic()))
    }

    /// Which policies the calls to all nodes have got.
    pub(crate) fn policies_in_force(&self, nodes: &Nodes) -> PoliciesInForce {
        let judged =
            self.active_policies().map(|parsed| PoliciesInForce::new(parsed.revision, &parsed.policies, nodes));
        judged.unwrap_or_default()
    }

    fn active_policies(&self) -> Option<Arc<ParsedPolicies>> {
        self.policies.current(&*self.recovered_config().ok()?).ok()
    }

    /// How the paths begin whose policy may hold the keys of an endpoint. Fails like `with_effective_policy`.
    pub(crate) fn path_prefixes(&self, tenant: &TenantId, endpoint: &EndpointName) -> Result<Vec<String>, Failure> {
        let parsed = self.policies.current(&*self.recovered_config()?)?;
        Ok(NamedEndpoint::new(&parsed.policies, &self.policies.defaults.contract, tenant, endpoint).path_prefixes())
    }

    /// A copy of the active policies, with this node's default severity.
    pub(crate) fn policy_set(&self) -> Result<PolicySet, Failure> {
        let parsed = self.policies.current(&*self.recovered_config()?)?;
        Ok(parsed.policies.clone().with_default_severity(self.unnamed_severity()))
    }

    /// The active policies that set a limit above `bytes` for stored bodies.
    pub(crate) fn policies_allowing_bodies_over(&self, bytes: u64) -> Result<Vec<String>, Failure> {
        Ok(self.policies.current(&*self.recovered_config()?)?.policies.allowing_bodies_over(bytes))
    }

    fn recovered_config(&self) -> Result<Arc<ClusterConfig>, Failure> {
        if !self.homes.is_recovered() {
            return Err(not_applied("all policies from before its start"));
        }
        Ok(self.cluster_config())
    }

    /// The contract of an endpoint, with the name of its policy, if it has one, and the revision of the policies.
    ///
    /// # Errors
    /// If this node does not know the policies yet, or cannot parse them.
    pub(crate) fn contract(
        &self,
        tenant: &TenantId,
        endpoint: &EndpointName,
    ) -> Result<(Contract, Option<PolicyName>, u32), Failure> {
        self.with_effective_policy(tenant, endpoint, |policy, _| {
            (policy.contract.clone(), policy.name.cloned(), policy.terms.policy_revision)
        })
    }

    /// Severity of an endpoint: how bad a second execution of its requests is.
    #[must_use]
    pub(crate) fn severity_of(&self, tenant: &TenantId, endpoint: &EndpointName) -> Severity {
        self.with_effective_policy(tenant, endpoint, |policy, _| policy.contract.severity)
            .unwrap_or_else(|_| self.unnamed_severity())
    }

    /// How fingerprints of an endpoint's new keys are computed: the version from the settings, the selection from its policy.
    /// If the policies cannot be read, no key is granted, and the record of a known key names its own method.
    #[must_use]
    pub(crate) fn fingerprint_method(&self, tenant: &TenantId, endpoint: &EndpointName) -> FingerprintMethod {
        let selection = self.with_effective_policy(tenant, endpoint, |policy, _| policy.selection).unwrap_or(BUILT_IN);
        FingerprintMethod { version: self.fingerprint_version.unwrap_or(FINGERPRINT_VERSION_2), selection }
    }

    /// Returns the selection with this number. Waits until this node has applied it.
    ///
    /// # Errors
    /// When this node does not apply it in time. Nothing was done.
    pub(crate) async fn selection(&self, number: u32, until: Monotonic) -> Result<Arc<Selection>, Failure> {
        if let Some(selection) = self.policies.selection(number) {
            return Ok(selection);
        }
        let spec = if number == BUILT_IN {
            SelectionSpec::built_in()
        } else {
            let text = self.wait_for_config(until, |config| config.selections.get(&number).cloned()).await;
            let text = text.ok_or_else(|| not_applied(format!("fingerprint selection {number}")))?;
            SelectionSpec::from_json(&text).map_err(|error| unexpected_reply(&error))?
        };
        let selection = Arc::new(spec.selection().map_err(|error| unexpected_reply(&error))?);
        self.policies.cache_selection(number, &selection);
        Ok(selection)
    }

    /// Returns the home of a key. Refuses keys of tenants that may have none.
    pub(crate) async fn home_of(&self, key: &RecordKey, until: Monotonic) -> Result<HomeId, Failure> {
        // An untagged key may belong to the home of its tenant.
        let is_certain = |key: &RecordKey| match key.key.kind() {
            // The home of a region that was added is in the configuration.
            KeyKind::Tagged(tagged) => {
                self.homes.hashed().iter().any(|home| home.as_str() == tagged.home()) || self.homes.is_recovered()
            }
            KeyKind::Opaque => self.homes.hashed().len() == 1 || self.homes.is_recovered(),
        };
        let known = || if is_certain(key) { self.homes.resolve(key).transpose() } else { None };
        let home = match known() {
            Some(home) => Some(home),
            None if self.client.group().is_behind() => return Err(Cause::CatchingUp.definite()),
            None => Box::pin(self.wait_for_config(until, |_| known())).await,
        };
        let unknown = || match self.homes.is_recovered() {
            true => not_applied(format!("tenant {}", key.tenant)),
            false => Cause::NotRecovered.definite(),
        };
        Ok(home.ok_or_else(unknown)??)
    }

    /// The severity whose defaults apply to endpoints that no policy names.
    #[must_use]
    pub(crate) fn unnamed_severity(&self) -> Severity {
        self.policies.defaults.contract.severity
    }

    /// Whether only registered tenants may have keys.
    #[must_use]
    pub(crate) fn registered_only(&self) -> bool {
        self.homes.tenants() == AllowedTenants::Registered
    }

    /// Checks whether a home can be assigned to a tenant.
    ///
    /// # Errors
    /// When the cluster has no such home, or accepts unregistered tenants: the homes of their keys follow from a hash.
    pub(crate) fn check_tenant_home(&self, home: &HomeId) -> Result<(), InvalidInput> {
        if !self.homes.contains(home) {
            let known = self.homes.joined_names();
            return Err(InvalidInput::Tenant(format!(
                "there is no home {home}: the homes of this cluster are {known}"
            )));
        }
        // A region that left before the cluster registered keys has never begun its home.
        let is_removed = |entry: &RegionEntry| entry.state == RegionState::Removed;
        if !self.homes.hashed().contains(home)
            && self.cluster_config().regions.get(&home.region()).is_some_and(is_removed)
        {
            return Err(InvalidInput::Tenant(format!("region {home} was removed: name another home, or none")));
        }
        if self.homes.tenants() == AllowedTenants::Any {
            let text = "the cluster accepts unregistered tenants, whose keys get a home by hash: omit the home";
            return Err(InvalidInput::Tenant(text.to_owned()));
        }
        Ok(())
    }

    /// Returns a revision of the policies with its files, as applied by this node.
    ///
    /// # Errors
    /// When stored data cannot be read.
    pub(crate) fn revision(
        &self,
        number: u32,
    ) -> Result<Option<(Revision, Vec<cluster_config::command::PolicySource>)>, Failure> {
        let group = self.client.group();
        group.store().revision(number).map_err(|error| {
            group.stop_serving(&error.to_string());
            unexpected_reply(&error)
        })
    }

    /// Whether a tenant may have keys, as far as this node has applied.
    #[must_use]
    pub(crate) fn knows_tenant(&self, tenant: &TenantId) -> bool {
        self.homes.tenants() == AllowedTenants::Any || self.cluster_config().tenants.contains_key(tenant)
    }

    /// Waits until this node has applied the cluster configuration up to `position`.
    ///
    /// # Errors
    /// When it has not in time. Nothing was done.
    pub(crate) async fn wait_applied(&self, position: u64, until: Monotonic) -> Result<(), Failure> {
        match self.client.wait_for_position(position, clock::monotonic().plus(APPLY_TIMEOUT).min(until)).await {
            true => Ok(()),
            false => Err(not_applied("the latest tenants and policies")),
        }
    }

    /// Returns a log position that includes every change of the cluster configuration made before the call.
    ///
    /// # Errors
    /// When this node cannot determine it.
    pub(crate) async fn latest_position(&self, until: Monotonic) -> Result<u64, Failure> {
        self.client.latest_position(until).await
    }

    /// Calls `find` after every applied change until it returns a value. `None` after the deadline.
    async fn wait_for_config<T>(&self, until: Monotonic, find: impl Fn(&ClusterConfig) -> Option<T>) -> Option<T> {
        self.client.wait_for(clock::monotonic().plus(APPLY_TIMEOUT).min(until), find).await
    }

    /// Proposes a change of the cluster configuration, if this node may; `until` bounds the wait for that.
    ///
    /// # Errors
    /// When there is no outcome; the failure says whether that is definite.
    pub async fn change(
        &self,
        command: cluster_config::ConfigCommand,
        until: Monotonic,
    ) -> Result<cluster_config::ConfigReply, Failure> {
        self.client.propose(command, until).await
    }
}

fn not_applied(what: impl Into<String>) -> Failure {
    Cause::NotApplied(what.into()).definite()
}
