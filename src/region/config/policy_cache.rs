//! The active policies, parsed once for each revision.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use holdfast_client::fingerprint::Selection;

use crate::base::ids::{EndpointName, PolicyName, TenantId};
use crate::region::config::policy_tracker::PolicyTracker;
use crate::region::failure::{Cause, Failure, LONGEST_RETRY};
use crate::rules::cluster_config::ClusterConfig;
use crate::rules::cluster_config::fingerprint_selection::BUILT_IN;
use crate::rules::multi_region::state::ConsistencyRevision;
use crate::rules::policy::Severity;
use crate::rules::policy::consistency_rules::ConsistencyRules;
use crate::rules::policy::contract::Contract;
use crate::rules::policy::document::{CompletePolicy, Document};
use crate::rules::policy::path_policy::NamedEndpoint;
use crate::rules::policy::set::{PolicySet, Source};
use crate::rules::reservation::record::GrantTerms;

/// Earlier revisions that stay parsed. Few grants outlast more changes.
const KEPT_REVISIONS: usize = 4;

/// The active policies, as parsed by this node.
pub(crate) struct PolicyCache {
    pub(crate) defaults: CompletePolicy,
    parsed: RwLock<Arc<ParsedPolicies>>,
    /// Held by the thread that parses a new revision. Others that need the revision wait.
    parse_lock: Mutex<()>,
    /// Earlier revisions, under which running grants were made.
    earlier: Mutex<BTreeMap<u32, Arc<ParsedPolicies>>>,
    /// Selections by number. The meaning of a number never changes.
    selections: RwLock<BTreeMap<u32, Arc<Selection>>>,
}

/// A parsed revision of the policies.
#[derive(Default)]
pub(crate) struct ParsedPolicies {
    pub(super) revision: u32,
    pub(crate) policies: PolicySet,
    pub(super) tracker: PolicyTracker,
    /// Whether any policy filters responses. If none does, a completion looks for no filter.
    pub(crate) has_response_filters: bool,
    /// Number of the fingerprint selection of each policy.
    selections: BTreeMap<PolicyName, u32>,
    /// Why this node cannot parse the policies: a node of a newer version validated them.
    parse_error: Option<String>,
    /// Consistency of the endpoints, which all regions have to agree on.
    consistencies: Arc<ConsistencyRules>,
    /// The policies of paths that were logged as not wholly in force.
    reported: Mutex<BTreeSet<PolicyName>>,
}

/// Contract and terms of a tenant's endpoint in the current revision.
pub(crate) struct EffectivePolicy<'a> {
    /// `None` if no policy names the endpoint.
    pub(crate) name: Option<&'a PolicyName>,
    pub(crate) contract: &'a Contract,
    pub(crate) terms: GrantTerms,
    /// Neither the endpoint's policy nor that of the call's path has chosen `hold`.
    pub(crate) holds_by_default: bool,
    /// Number of the fingerprint selection.
    pub(crate) selection: u32,
}

impl ParsedPolicies {
    fn parse(config: &ClusterConfig) -> Self {
        let (revision, known) = (config.revision(), config.policies());
        let sources: Vec<Source<'_>> =
            config.sources.iter().map(|source| Source { name: &source.name, text: &source.text }).collect();
        let selections = known.into_iter().map(|(name, known)| (name, known.selection)).collect();
        match PolicySet::parse(&sources) {
            Ok(policies) => {
                let consistencies = ConsistencyRules::from_policies(&policies).into();
                let has_response_filters =
                    policies.policies().values().any(|policy| !policy.complete.contract.response_filter.is_empty());
                Self { revision, policies, has_response_filters, selections, consistencies, ..Self::default() }
            }
            Err(refusals) => {
                let error = refusals.first().map(ToString::to_string).unwrap_or_default();
                tracing::error!(revision, error, "cannot parse the policies: is this node older than the others?");
                Self { revision, selections, parse_error: Some(error), ..Self::default() }
            }
        }
    }
}

impl PolicyCache {
    /// `unnamed` is the severity whose defaults apply to endpoints that no policy names.
    pub(crate) fn new(unnamed: Severity) -> Self {
        let unnamed = Document::defaults_without_policy(unnamed).into_complete();
        Self {
            defaults: unnamed,
            parsed: RwLock::default(),
            parse_lock: Mutex::default(),
            earlier: Mutex::default(),
            selections: RwLock::default(),
        }
    }

    /// Returns the parsed policies of the state's revision, or of a later one.
    pub(crate) fn current(&self, config: &ClusterConfig) -> Result<Arc<ParsedPolicies>, Failure> {
        let (mut parsed, revision) = (self.latest(), config.revision());
        if parsed.revision < revision {
            let _parsing = self.parse_lock.lock().unwrap_or_else(PoisonError::into_inner);
            parsed = self.latest();
            if parsed.revision < revision {
                parsed = Arc::new(ParsedPolicies::parse(config));
                *self.parsed.write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(&parsed);
            }
        }
        match &parsed.parse_error {
            Some(error) => {
                let reason = format!(
                    "this node cannot parse revision {revision} of the policies ({error}): is it older than the others?"
                );
                Err(Cause::other(reason, LONGEST_RETRY).definite())
            }
            None => Ok(parsed),
        }
    }

    /// Returns the parsed policies of an earlier revision. `load` reads a configuration in which it is the current one.
    /// `None` if it is removed, or cannot be parsed.
    pub(crate) fn earlier(
        &self,
        revision: u32,
        load: impl FnOnce() -> Option<ClusterConfig>,
    ) -> Option<Arc<ParsedPolicies>> {
        let mut earlier = self.earlier.lock().unwrap_or_else(PoisonError::into_inner);
        if !earlier.contains_key(&revision) {
            let parsed = Arc::new(ParsedPolicies::parse(&load()?));
            if earlier.len() >= KEPT_REVISIONS {
                earlier.pop_first();
            }
            earlier.insert(revision, parsed);
        }
        earlier.get(&revision).filter(|parsed| parsed.parse_error.is_none()).cloned()
    }

    fn latest(&self) -> Arc<ParsedPolicies> {
        Arc::clone(&self.parsed.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the consistencies that regions have to agree on. `None` if this node cannot parse the policies.
    pub(crate) fn consistency_revision(&self, config: &ClusterConfig) -> Option<ConsistencyRevision> {
        let parsed = self.current(config).ok()?;
        Some(ConsistencyRevision { revision: parsed.revision, endpoints: Arc::clone(&parsed.consistencies) })
    }

    /// Returns contract, terms and selection of a tenant's endpoint.
    pub(crate) fn effective<'a>(
        &'a self,
        parsed: &'a ParsedPolicies,
        tenant: &TenantId,
        endpoint: &EndpointName,
    ) -> EffectivePolicy<'a> {
        let found = parsed.policies.find(Some(tenant), endpoint);
        let (contract, selection) = match found {
            Some((name, policy)) => {
                (&policy.complete.contract, parsed.selections.get(name).copied().unwrap_or(BUILT_IN))
            }
            None => (&self.defaults.contract, BUILT_IN),
        };
        EffectivePolicy {
            name: found.map(|(name, _)| name),
            contract,
            terms: contract.terms(parsed.revision),
            holds_by_default: contract.holds_by_default,
            selection,
        }
    }

    /// Returns the contract of a request's path, if it has one. Warns once of its fields that are not in force.
    pub(crate) fn of_path<'a>(
        &'a self,
        parsed: &'a ParsedPolicies,
        (tenant, endpoint): (&'a TenantId, &'a EndpointName),
        path: &EndpointName,
    ) -> Option<&'a Contract> {
        let named = NamedEndpoint::new(&parsed.policies, &self.defaults.contract, tenant, endpoint);
        let rule = named.path_policy(path)?;
        let contract = &rule.policy.complete.contract;
        let mut fields = named.unapplied_fields(contract).peekable();
        if fields.peek().is_some()
            && parsed.reported.lock().unwrap_or_else(PoisonError::into_inner).insert(rule.name.clone())
        {
            tracing::warn!(
                %tenant, %endpoint, policy = %rule.name, fields = Vec::from_iter(fields).join(", "),
                "fields in the policy of a request's path are not in force: list the endpoint in that policy. Renaming \
                 the endpoint instead affects earlier keys: see docs/guides/keys.md#change-the-identity-of-keys"
            );
        }
        Some(contract)
    }

    pub(crate) fn selection(&self, number: u32) -> Option<Arc<Selection>> {
        self.selections.read().unwrap_or_else(PoisonError::into_inner).get(&number).cloned()
    }

    pub(crate) fn cache_selection(&self, number: u32, selection: &Arc<Selection>) {
        let mut selections = self.selections.write().unwrap_or_else(PoisonError::into_inner);
        selections.insert(number, Arc::clone(selection));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::policy::Consistency;

    /// Nodes of another region may have another default severity, and may grant the same key.
    #[test]
    fn only_a_policy_makes_an_endpoint_local() {
        let (tenant, endpoint) = (TenantId::parse("acme").unwrap(), EndpointName::parse("pay").unwrap());
        let (policies, parsed) = (PolicyCache::new(Severity::Low), ParsedPolicies::default());
        let contract = policies.effective(&parsed, &tenant, &endpoint).contract;
        assert_eq!((contract.severity, contract.consistency), (Severity::Low, Consistency::Home));
    }
}
