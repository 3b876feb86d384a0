//! Immutable snapshot of the configuration: settings, routes and the store's policies. A change creates a new view; a
//! request uses the same one from its beginning to its end.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use holdfast_client::http::{OnLapse, Rules, Stage};
use holdfast_client::proto::v1;

use super::effective_rules::rules;
use super::route::Route;
use super::route_table::RouteTable;
use super::settings::{InvalidSettings, Settings};
use super::warnings::log_warnings;
use crate::base::clock::monotonic;
use crate::base::ids::{EndpointName, PolicyName, TenantId};
use crate::rules::policy::Severity;
use crate::rules::policy::path_policy::{NamedEndpoint, path_name};
use crate::rules::policy::salvage::salvage;
use crate::rules::policy::set::{PolicySet, Source};

/// The number of a route, the name of an endpoint, and whether the policy of the path holds keys.
type RulesKey = (usize, String, bool);

/// Maximum number of cached rules, by route and endpoint.
const MAX_CACHED_RULES: usize = 4_096;

/// The store's policies.
#[derive(Debug, Default)]
pub(super) struct StorePolicies {
    /// The revision; `None` if the policies are unknown, and every endpoint has the defaults of `high`.
    pub(super) revision: Option<u32>,
    default_severity: String,
    /// Within a revision they change with the tenants of the gateway's credential.
    sources: Vec<v1::PolicySource>,
    pub(super) set: PolicySet,
}

/// Holds the current view.
#[derive(Debug)]
pub(super) struct CurrentConfig(RwLock<Arc<ConfigSnapshot>>);

/// A snapshot of the configuration.
#[derive(Debug)]
pub(super) struct ConfigSnapshot {
    pub(super) settings: Arc<Settings>,
    pub(super) table: Arc<RouteTable>,
    pub(super) policies: Arc<StorePolicies>,
    rules_cache: Mutex<HashMap<RulesKey, Arc<Rules>>>,
    /// The policies of paths that were logged as not in force.
    unused_policies: Mutex<BTreeSet<PolicyName>>,
}

impl StorePolicies {
    /// Parses the store's response, as far as this version understands it.
    ///
    /// # Errors
    /// If too little is left, so that the `previous` policies should stay.
    pub(super) fn parse(answer: v1::GetPoliciesResponse, previous: &Self) -> Result<Self, InvalidSettings> {
        let v1::GetPoliciesResponse { revision, sources, unnamed_severity } = answer;
        let texts: Vec<Source<'_>> =
            sources.iter().map(|source| Source { name: &source.name, text: &source.text }).collect();
        let set = PolicySet::parse(&texts).or_else(|refusals| {
            let error = refusals.first().map(ToString::to_string).unwrap_or_default();
            // The previous revision may still have the policy that is missing.
            let readable = salvage(&texts).filter(|readable| readable.has_all_endpoints || previous.revision.is_none());
            let Some(readable) = readable else { return Err(InvalidSettings(error)) };
            tracing::error!(
                error,
                "cannot read a part of the store's policies, and applies the rest: upgrade this gateway"
            );
            Ok(readable.set)
        })?;
        let unnamed: Severity = unnamed_severity.parse().map_err(InvalidSettings)?;
        let revision = Some(revision.map(|revision| revision.revision).unwrap_or_default());
        Ok(Self { revision, default_severity: unnamed_severity, sources, set: set.with_default_severity(unnamed) })
    }

    /// Returns true if a response contains these policies.
    pub(super) fn are_in(&self, answer: &v1::GetPoliciesResponse) -> bool {
        let revision = answer.revision.as_ref().map(|revision| revision.revision).unwrap_or_default();
        self.revision == Some(revision)
            && self.default_severity == answer.unnamed_severity
            && self.sources == answer.sources
    }
}

impl ConfigSnapshot {
    fn new(settings: Arc<Settings>, table: Arc<RouteTable>, policies: Arc<StorePolicies>) -> Self {
        Self { settings, table, policies, rules_cache: Mutex::default(), unused_policies: Mutex::default() }
    }

    /// Whether the policy of a request's path holds its key, which that of the endpoint's name would not. Warns once if
    /// the store cannot apply that policy.
    pub(super) fn path_holds(&self, route: &Route, endpoint: &str, method: &str, path: &str) -> bool {
        let Some(policy) = self.holding_policy(endpoint, method, path) else { return false };
        let is_applied = route.settings.webhook.is_none()
            && !matches!(self.rules(route, endpoint, false).stage(), Stage::Off | Stage::Observe);
        if !is_applied && self.unused_policies.lock().unwrap_or_else(PoisonError::into_inner).insert(policy.clone()) {
            tracing::warn!(
                endpoint, %policy,
                "the policy of a request's path is not in force for a webhook or an unprotected route: it has to list \
                 the endpoint's name"
            );
        }
        is_applied
    }

    /// The policy of a path, if it adds `hold` to that of the endpoint's name.
    pub(super) fn holding_policy(&self, endpoint: &str, method: &str, path: &str) -> Option<PolicyName> {
        let set = &self.policies.set;
        if set.policies().is_empty() {
            return None;
        }
        let (tenant, name) = (TenantId::parse(&self.settings.tenant).ok()?, EndpointName::parse(endpoint).ok()?);
        let path = path_name(&name, method, path)?;
        let named = NamedEndpoint::new(set, &set.complete_policy(None).contract, &tenant, &name);
        named.path_policy(&path).filter(|rule| named.adds_hold(rule)).map(|rule| rule.name.clone())
    }

    /// Returns the rules for an endpoint on this route.
    pub(super) fn rules(&self, route: &Route, endpoint: &str, path_holds: bool) -> Arc<Rules> {
        let key = (route.index, endpoint.to_owned(), path_holds);
        let mut kept = self.rules_cache.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(rules) = kept.get(&key) {
            return Arc::clone(rules);
        }
        let (tenant, named) = (TenantId::parse(&self.settings.tenant).ok(), EndpointName::parse(endpoint));
        let promise = named.map(|named| self.policies.set.effective(tenant.as_ref(), &named).complete);
        let made = promise.ok().and_then(|promise| rules(promise, &route.settings, &route.keys).ok());
        let made = made.map(|rules| if path_holds { rules.with_on_lapse(OnLapse::Hold) } else { rules });
        // Routes and policies were validated before. If there are no rules anyway, the strictest stage applies, so that
        // nothing is executed unprotected.
        let made = Arc::new(made.unwrap_or_else(|| route.keys.apply(Rules::default()).with_stage(Stage::Strict)));
        if kept.len() >= MAX_CACHED_RULES {
            kept.clear();
        }
        kept.insert(key, Arc::clone(&made));
        made
    }
}

impl CurrentConfig {
    /// Creates the first view.
    ///
    /// # Errors
    /// If the tenant or a route is invalid.
    pub(super) fn new(settings: Settings) -> Result<Self, InvalidSettings> {
        TenantId::parse(&settings.tenant).map_err(|error| InvalidSettings(format!("tenant: {error}")))?;
        let table = Arc::new(RouteTable::new(&settings, None, monotonic())?);
        log_warnings(&settings);
        let view = ConfigSnapshot::new(Arc::new(settings), table, Arc::default());
        Ok(Self(RwLock::new(Arc::new(view))))
    }

    /// Returns the current view.
    pub(super) fn snapshot(&self) -> Arc<ConfigSnapshot> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Replaces the policies.
    pub(super) fn set_policies(&self, policies: StorePolicies) {
        let mut view = self.0.write().unwrap_or_else(PoisonError::into_inner);
        *view = Arc::new(ConfigSnapshot::new(Arc::clone(&view.settings), Arc::clone(&view.table), Arc::new(policies)));
    }

    /// Replaces the settings. If they have other `nodes`, it calls `set_nodes` after all checks.
    ///
    /// # Errors
    /// If they are invalid, or change a setting that requires a restart. The current view is then kept.
    pub(super) fn reload(
        &self,
        settings: Settings,
        set_nodes: impl FnOnce(&Settings) -> Result<(), InvalidSettings>,
    ) -> Result<(), InvalidSettings> {
        let fixed = self.snapshot().settings.changes_that_need_restart(&settings);
        if !fixed.is_empty() {
            return Err(InvalidSettings(format!(
                "{} cannot change while the gateway runs: restart it",
                fixed.join(", ")
            )));
        }
        let before = Arc::clone(&self.snapshot().table);
        let table = Arc::new(RouteTable::new(&settings, Some(&before), monotonic())?);
        if settings.nodes != self.snapshot().settings.nodes {
            set_nodes(&settings)?;
        }
        log_warnings(&settings);
        let mut view = self.0.write().unwrap_or_else(PoisonError::into_inner);
        *view = Arc::new(ConfigSnapshot::new(Arc::new(settings), table, Arc::clone(&view.policies)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use holdfast_client::http::FailMode;
    use http::{Method, Uri};

    use super::*;
    use crate::serving::gateway::settings::RouteSettings;

    fn settings(paths: &[&str]) -> Settings {
        let route = |path: &&str| RouteSettings::new(path, vec!["http://127.0.0.1:1".to_owned()]);
        Settings { tenant: "acme".to_owned(), route: paths.iter().map(route).collect(), ..Settings::default() }
    }

    fn answer(revision: u32, unnamed: &str, text: &str) -> v1::GetPoliciesResponse {
        v1::GetPoliciesResponse {
            revision: Some(v1::Revision { revision, ..v1::Revision::default() }),
            sources: vec![v1::PolicySource { name: "a.toml".to_owned(), text: text.to_owned() }],
            unnamed_severity: unnamed.to_owned(),
        }
    }

    fn rules_of(views: &CurrentConfig, path: &'static str) -> Arc<Rules> {
        let view = views.snapshot();
        let route = view.table.find("h", &Method::POST, &Uri::from_static(path)).expect("matching route");
        view.rules(route, &route.endpoint(&Method::POST, path), false)
    }

    #[test]
    fn rules_follow_the_policies_of_the_store() {
        let views = CurrentConfig::new(settings(&["/a", "/b"])).expect("valid view");
        let unknown =
            Rules::default().with_work_after_stop(Duration::from_secs(120)).with_fingerprint_headers(["content-type"]);
        assert_eq!(
            *rules_of(&views, "/a"),
            unknown,
            "without policies: severity high, which fails closed, and no key is released"
        );
        let text =
            "[policy.a]\nendpoints = [\"POST /a\"]\ntenants = [\"acme\"]\nseverity = \"low\"\nstage = \"required\"\n";
        let first = answer(3, "medium", text);
        let policies = StorePolicies::parse(first.clone(), &StorePolicies::default()).expect("valid policies");
        assert!(
            policies.are_in(&first)
                && !policies.are_in(&answer(4, "medium", text))
                && !policies.are_in(&answer(3, "low", text))
        );
        views.set_policies(policies);
        let (a, b) = (rules_of(&views, "/a"), rules_of(&views, "/b"));
        assert_eq!((a.stage(), a.fail()), (Stage::Required, FailMode::Open));
        assert_eq!((b.stage(), b.fail()), (Stage::Optional, FailMode::Open), "no policy matches: medium");
        assert!(Arc::ptr_eq(&a, &rules_of(&views, "/a")), "the rules are cached");
        assert!(StorePolicies::parse(answer(5, "urgent", ""), &StorePolicies::default()).is_err());
        assert!(
            StorePolicies::parse(answer(5, "high", "[policy.a]\nnewer = 1\n"), &views.snapshot().policies).is_err()
        );
    }

    #[test]
    fn a_policy_of_a_later_version_costs_no_endpoint_its_stage() {
        let views = CurrentConfig::new(settings(&["/a", "/b"])).expect("valid view");
        let policy =
            |name| format!("[policy.{name}]\nendpoints = ['POST /{name}']\nseverity = 'high'\nstage = 'required'\n");
        let text = format!("{}{}newer = 1\n[policy.c]\nendpoints = 7\n", policy("a"), policy("b"));
        views
            .set_policies(StorePolicies::parse(answer(1, "high", &text), &StorePolicies::default()).expect("readable"));
        assert_eq!(["/a", "/b"].map(|path| rules_of(&views, path).stage()), [Stage::Required; 2]);
    }

    #[test]
    fn a_reload_keeps_the_policies_and_a_bad_one_changes_nothing() {
        let views = CurrentConfig::new(settings(&["/a"])).expect("valid view");
        views.set_policies(
            StorePolicies::parse(answer(1, "low", ""), &StorePolicies::default()).expect("valid policies"),
        );
        views.reload(settings(&["/a", "/b"]), |_| Ok(())).expect("valid settings");
        assert_eq!(rules_of(&views, "/b").fail(), FailMode::Open);
        assert!(views.reload(settings(&[]), |_| Ok(())).is_err());
        let other_tenant = Settings { tenant: "other".to_owned(), ..settings(&["/a"]) };
        let message = views.reload(other_tenant, |_| Ok(())).err().map(|wrong| wrong.to_string());
        assert_eq!(message.as_deref(), Some("tenant cannot change while the gateway runs: restart it"));
        assert_eq!(views.snapshot().table.routes().len(), 2);
        assert!(CurrentConfig::new(Settings { tenant: "a b".to_owned(), ..settings(&["/a"]) }).is_err());
    }
}
