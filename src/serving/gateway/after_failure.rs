//! Says for each route what a retry does after the upstream has failed. The gateway prints that at its start.
//!
//! It applies the rules that a request would get. A statement about the defaults would make operators change a setup in
//! which a policy holds their keys already.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_client::http::{OnLapse, Profile, Stage};
use http::{Method, Uri};

use super::config_snapshot::ConfigSnapshot;
use super::route::Route;
use super::settings::RouteSettings;
use crate::base::ids::{EndpointName, TenantId};
use crate::rules::ending::reply::Reply;
use crate::rules::ending::{self, AfterFailure, Ending, Facts, Terms, Work};
use crate::rules::policy::coverage::holds_keys;

/// What the retry of a failed request gets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Retry {
    Held,
    Flagged,
    Released,
    Unprotected,
}

/// The paths and routes, by what a retry gets there and whether a 5xx is replayed.
type Places = BTreeMap<(Retry, bool), BTreeSet<String>>;

/// The statements, each with its routes.
pub(super) fn describe(config: &ConfigSnapshot) -> String {
    if config.policies.revision.is_none() {
        return "The store's policies are not known yet. They decide whether a retry runs again after a 5xx or a timeout.\n".to_owned();
    }
    let mut places = Places::new();
    for route in config.table.routes() {
        let RouteSettings { host, path, methods, .. } = &route.settings;
        let mut by_retry: BTreeMap<_, Vec<&str>> = BTreeMap::new();
        for name in methods.as_ref().unwrap_or(&config.settings.protect) {
            if let Ok(method) = name.parse() {
                by_retry.entry(retry_at(config, route, &method, path)).or_default().push(name);
            }
        }
        for (retry, methods) in by_retry {
            let host = host.as_deref().unwrap_or_default();
            places.entry(retry).or_default().insert(format!("{} {host}{path}", methods.join(",")));
        }
    }
    add_paths_of_policies(config, &mut places);
    let mut text = String::new();
    for ((retry, replays_failures), names) in &places {
        let after = if *replays_failures { "A 5xx is replayed. After a timeout" } else { "After a 5xx or a timeout" };
        let statement = match retry {
            Retry::Held => format!("{after} the key is held: no retry runs until its outcome is resolved"),
            Retry::Flagged => format!("{after} a retry RUNS AGAIN, with the header Holdfast-Possible-Duplicate"),
            Retry::Released => "After a 5xx a retry runs again without a flag, by on_failure = \"release\"".to_owned(),
            Retry::Unprotected => {
                "Every retry runs again without a flag, because its stage does not protect it".to_owned()
            }
        };
        text += &format!(
            "{statement}. That applies to\n{}",
            String::from_iter(names.iter().map(|name| format!("  {name}\n")))
        );
    }
    text
}

/// Adds the paths in policies that get something else than their route, or than their policy promises.
fn add_paths_of_policies(config: &ConfigSnapshot, places: &mut Places) {
    let (policies, tenant) = (&config.policies.set, TenantId::parse(&config.settings.tenant).ok());
    let hosts = BTreeSet::from_iter(
        config.table.routes().iter().map(|route| route.settings.host.as_deref().unwrap_or_default()),
    );
    for name in policies.rules().iter().map(|rule| rule.target.pattern.as_endpoint()) {
        let (Some((method, uri)), Some(rule)) = (request_of(name), policies.find_rule(tenant.as_ref(), name)) else {
            continue;
        };
        for route in hosts.iter().filter_map(|host| config.table.find(host, &method, &uri)) {
            let retry = retry_at(config, route, &method, uri.path());
            let place = format!("{method} {}{uri}", route.settings.host.as_deref().unwrap_or_default());
            if holds_keys(&rule.policy.complete.contract) && matches!(retry.0, Retry::Flagged | Retry::Unprotected) {
                let why = format!("on the route {}, see docs/guides/keys.md#add-a-route", route.settings.path);
                places
                    .entry(retry)
                    .or_default()
                    .insert(format!("{place}: its policy {} is NOT IN FORCE {why}", rule.name));
            } else if retry != retry_at(config, route, &method, &route.settings.path) {
                places.entry(retry).or_default().insert(place);
            }
        }
    }
}

/// The method and the path in the name of an endpoint, if it consists of them.
fn request_of(name: &EndpointName) -> Option<(Method, Uri)> {
    let (method, path) = name.as_str().split_once(' ').filter(|(_, path)| path.starts_with('/'))?;
    let method = if method.contains('*') { Method::POST } else { method.to_ascii_uppercase().parse().ok()? };
    Some((method, path.parse().ok()?))
}

/// What a retry gets, and whether a 5xx is replayed.
fn retry_at(config: &ConfigSnapshot, route: &Route, method: &Method, path: &str) -> (Retry, bool) {
    let endpoint = route.endpoint(method, path);
    let path_holds =
        route.settings.webhook.is_none() && config.holding_policy(&endpoint, method.as_str(), path).is_some();
    let rules = config.rules(route, &endpoint, path_holds);
    if rules.stage() <= Stage::Observe {
        return (Retry::Unprotected, false);
    }
    let facts = Facts {
        work: if route.settings.webhook.is_some() { Work::SignedWebhook } else { Work::Call },
        reply: Some(Reply { status: 500, ..Reply::default() }),
        on_failure: rules.on_failure(),
        statuses: rules.statuses().map(|listed| listed.iter().copied().collect()),
        follows_stripe: rules.profile() == Profile::Stripe,
        ..Facts::default()
    };
    let (tenant, name) = (TenantId::parse(&config.settings.tenant).ok(), EndpointName::parse(&endpoint).ok());
    let policy = name.map(|name| config.policies.set.effective(tenant.as_ref(), &name).complete);
    let statuses = &policy.map(|policy| policy.contract.statuses.clone()).unwrap_or_default();
    let after_failure = AfterFailure::of(rules.on_lapse(), rules.holds_by_default(), false);
    let ending = ending::decide(&facts, Terms { after_failure, statuses });
    let retry = match rules.on_lapse() {
        _ if ending == Ending::Released => Retry::Released,
        OnLapse::Hold => Retry::Held,
        OnLapse::Regrant => Retry::Flagged,
    };
    (retry, ending == Ending::StoredFailure)
}
