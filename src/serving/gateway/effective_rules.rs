//! Combines the settings of a route with the store's policy; the route takes precedence.
//!
//! Severity and `on_lapse` always come from the policy, because the store applies them. Lease and retention are left to
//! the store unless the route sets them.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_client::http::{self as sdk, Rules};

use super::route_keys::RouteKeys;
use super::settings::{InvalidSettings, RouteSettings};
use crate::base::time::Span;
use crate::rules::policy::Severity;
use crate::rules::policy::contract::status_range;
use crate::rules::policy::document::CompletePolicy;

/// Returns the rules for a route, with the policy of the request's endpoint.
///
/// # Errors
/// If the route names an invalid header or status.
pub(super) fn rules(
    promise: &CompletePolicy,
    route: &RouteSettings,
    keys: &RouteKeys,
) -> Result<Rules, InvalidSettings> {
    let contract = &promise.contract;
    let of_severity = Rules::of(severity_of(contract.severity));
    let mut rules = if contract.holds_by_default { of_severity } else { of_severity.with_on_lapse(contract.on_lapse) };
    rules = rules
        .with_stage(route.stage.unwrap_or(contract.stage))
        .with_fail(route.fail.unwrap_or(contract.fail))
        .with_fingerprint_headers(contract.selection.headers())
        .with_profile(route.profile)
        .with_in_flight(route.in_flight)
        .with_window(Duration::from_millis(contract.retention_ms))
        .with_max_response_bytes(usize::try_from(contract.max_body_bytes).unwrap_or(usize::MAX));
    rules = rules.with_headers(&contract.headers).map_err(|error| InvalidSettings(error.to_string()))?;
    if let Some(name) = contract.client_header.as_deref().and_then(|name| name.parse().ok()) {
        rules = rules.with_client_header(name);
    }
    with_route_settings(keys.apply(rules), route)
}

/// Applies the settings of the route that are independent of the severity.
fn with_route_settings(mut rules: Rules, route: &RouteSettings) -> Result<Rules, InvalidSettings> {
    if let Some(on_failure) = route.on_failure {
        rules = rules.with_on_failure(on_failure);
    }
    if route.repeatable {
        rules = rules.repeatable();
    }
    if route.shared_keys {
        rules = rules.with_shared_keys();
    }
    if let Some(lease) = route.lease {
        rules = rules.with_lease(lease.duration());
    }
    if let Some(retention) = route.retention {
        rules = rules.with_retention(retention.duration());
    }
    if let Some(wait) = route.wait {
        rules = rules.with_wait(wait.duration());
    }
    if let Some(work_limit) = route.work_limit {
        rules = rules.with_work_limit(work_limit.duration());
    }
    // The upstream continues its work after the gateway has stopped.
    let upstream_timeout = route.upstream_timeout.duration();
    rules = rules
        .with_work_after_stop(upstream_timeout.saturating_add(route.grace.map_or(upstream_timeout, Span::duration)));
    if let Some(written) = &route.statuses {
        let mut statuses = BTreeSet::new();
        for text in written {
            let range = status_range(text);
            let wrong = || {
                InvalidSettings(format!("has the invalid status {text:?}: write 200 to 599, or a class such as 2xx"))
            };
            let range = range.ok_or_else(wrong)?;
            statuses.extend(range);
        }
        rules = rules.with_statuses(statuses);
    }
    if let Some(headers) = &route.headers {
        rules = rules.with_headers(headers).map_err(|error| InvalidSettings(error.to_string()))?;
    }
    if let Some(bytes) = route.max_request_bytes {
        rules = rules.with_max_request_bytes(bytes);
    }
    if let Some(bytes) = route.max_response_bytes {
        rules = rules.with_max_response_bytes(bytes);
    }
    Ok(rules)
}

const fn severity_of(severity: Severity) -> sdk::Severity {
    match severity {
        Severity::Critical => sdk::Severity::Critical,
        Severity::High => sdk::Severity::High,
        Severity::Medium => sdk::Severity::Medium,
        Severity::Low => sdk::Severity::Low,
    }
}

#[cfg(test)]
mod tests {
    use ::http::HeaderName;
    use holdfast_client::http::{FailMode, InFlight, OnFailure, OnLapse, Stage};

    use super::*;
    use crate::rules::policy::document::Document;
    use crate::rules::policy::set::{PolicySet, Source};

    /// Returns the rules for a policy with these lines, and a route that `change` modifies.
    fn rules_under(policy: &str, change: impl FnOnce(&mut RouteSettings)) -> Rules {
        let text = format!("[policy.a]\nendpoints = [\"*\"]\n{policy}\n");
        let set = PolicySet::parse(&[Source { name: "a.toml", text: &text }]).expect("valid policy");
        let promise = &set.policies().values().next().expect("one policy").complete;
        let mut route = RouteSettings::new("/", Vec::new());
        change(&mut route);
        rules(promise, &route, &RouteKeys::default()).expect("valid rules")
    }

    const HIGH: &str = "severity = \"high\"";

    /// The defaults of a severity, with the time that a route's upstream may continue after the gateway has stopped.
    fn defaults(severity: sdk::Severity) -> Rules {
        Rules::of(severity).with_work_after_stop(Duration::from_secs(120)).with_fingerprint_headers(["content-type"])
    }

    #[test]
    fn the_policy_applies_where_the_route_has_no_setting() {
        let of = |lines: &str| rules_under(&format!("{HIGH}\n{lines}"), |_| {});
        assert_eq!(of(""), defaults(sdk::Severity::High), "the defaults of both are the same");
        for severity in Severity::ALL {
            let expected = defaults(severity_of(severity));
            assert_eq!(rules_under(&format!("severity = \"{severity}\""), |_| {}), expected, "{severity}");
        }
        assert_eq!(of("stage = \"observe\"").stage(), Stage::Observe);
        assert_eq!(of("fail = \"open\"").fail(), FailMode::Open);
        assert_eq!(of("on_lapse = \"hold\"").on_lapse(), OnLapse::Hold);
        let retention = of("retention = \"2h\"");
        assert_eq!((retention.window(), retention.retention()), (Duration::from_secs(7_200), None));
        assert_eq!(of("lease = \"2s\"").lease(), None, "the store applies the policy's lease");
        assert_eq!(
            of("[policy.a.response]\nstatuses = [\"2xx\", \"500\"]\nskip_statuses = [\"201\"]"),
            of(""),
            "the store applies its statuses"
        );
        let headers = of("[policy.a.response]\nheaders = [\"x-charge\"]");
        assert!(headers.stores_header(&HeaderName::from_static("x-charge")));
        assert!(!headers.stores_header(&HeaderName::from_static("location")));
        assert_eq!(of("[policy.a.response]\nmax_body_bytes = 7").max_response_bytes(), 7);
    }

    #[test]
    fn settings_of_the_route_precede_the_policy() {
        let policy = "severity = \"low\"\nstage = \"off\"\nlease = \"9s\"\n[policy.a.response]\nstatuses = [\"2xx\"]";
        let rules = rules_under(policy, |route| {
            route.stage = Some(Stage::Required);
            route.on_failure = Some(OnFailure::Release);
            route.in_flight = InFlight::Locked;
            route.lease = Some(Span::from_ms(5_000));
            route.retention = Some(Span::from_ms(60_000));
            route.wait = Some(Span::from_ms(1));
            route.work_limit = Some(Span::from_ms(2));
            route.statuses = Some(vec!["404".to_owned()]);
            route.headers = Some(vec!["X-A".to_owned()]);
            route.max_request_bytes = Some(3);
            route.max_response_bytes = Some(4);
        });
        let expected = defaults(sdk::Severity::Low)
            .with_stage(Stage::Required)
            .with_on_failure(OnFailure::Release)
            .with_in_flight(InFlight::Locked)
            .with_lease(Duration::from_secs(5))
            .with_retention(Duration::from_secs(60))
            .with_wait(Duration::from_millis(1))
            .with_work_limit(Duration::from_millis(2))
            .with_statuses([404])
            .with_headers(["x-a"])
            .expect("valid header")
            .with_max_request_bytes(3)
            .with_max_response_bytes(4);
        assert_eq!(rules, expected);
        let rules = rules_under(policy, |route| route.fail = Some(FailMode::Closed));
        assert_eq!(rules.fail(), FailMode::Closed);
    }

    #[test]
    fn what_has_no_meaning_is_refused() {
        let promise = Document::defaults(Severity::High).into_complete();
        let wrong = |change: fn(&mut RouteSettings)| {
            let mut route = RouteSettings::new("/", Vec::new());
            change(&mut route);
            rules(&promise, &route, &RouteKeys::default()).is_err()
        };
        assert!(wrong(|route| route.statuses = Some(vec!["7xx".to_owned()])));
        assert!(wrong(|route| route.headers = Some(vec!["server".to_owned()])));
    }
}
