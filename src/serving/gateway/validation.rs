//! Validation of settings beyond their types. It also rejects values that would silently have no effect, such as a
//! method that no request has.

use std::ops::RangeInclusive;

use holdfast_client::layer::REPORT_PERIOD;

use super::credentials;
use super::effective_rules::rules;
use super::load_balancer::LoadBalancer;
use super::route::{MAX_NAMES, is_path};
use super::route_keys::RouteKeys;
use super::settings::{InvalidSettings, RetrySettings, RouteSettings, Settings};
use crate::base::ids::EndpointName;
use crate::base::limits;
use crate::base::time::Span;
use crate::rules::policy::Severity;
use crate::rules::policy::document::Document;

/// Validates settings.
///
/// # Errors
/// The first mistake, with its route.
pub(super) fn validate(settings: &Settings) -> Result<(), InvalidSettings> {
    find_mistakes(settings).into_iter().next().map_or(Ok(()), Err)
}

/// Returns the mistakes with their routes, at most two for each.
pub(super) fn find_mistakes(settings: &Settings) -> Vec<InvalidSettings> {
    let protect = check_methods(&settings.protect).err().map(|why| InvalidSettings(format!("protect {why}")));
    let routes = settings.route.iter().zip(1_usize..).flat_map(|(route, number)| {
        let checks = [check_requests(route), check_upstream(route, settings.connect_timeout)];
        let mistake = move |why| InvalidSettings(format!("route {number} ({}) {why}", route.path));
        checks.into_iter().filter_map(Result::err).map(mistake)
    });
    protect.into_iter().chain(check_report_period(settings.report_period).err()).chain(routes).collect()
}

fn check_report_period(period: Span) -> Result<(), InvalidSettings> {
    if REPORT_PERIOD.contains(&period.duration()) {
        return Ok(());
    }
    Err(InvalidSettings(format!("report_period = {period}: write 100ms to 1m, or report_traffic = false")))
}

/// Checks which requests a route matches, and how they are protected.
fn check_requests(settings: &RouteSettings) -> Result<(), String> {
    check_methods(settings.methods.as_deref().unwrap_or_default())?;
    if let Some(host) = settings.host.as_deref().filter(|host| !is_host(host)) {
        return Err(format!("has the invalid host {host:?}: write a name without a port, such as pay.example.com"));
    }
    if settings.header_spelling.len() > MAX_NAMES {
        let count = settings.header_spelling.len();
        return Err(format!("has {count} names in header_spelling: write at most {MAX_NAMES}"));
    }
    let is_invalid = |name: &&String| http::HeaderName::from_bytes(name.as_bytes()).is_err();
    if let Some(name) = settings.header_spelling.iter().find(is_invalid) {
        return Err(format!("has the invalid name {name:?} in header_spelling: write a header such as SOAPAction"));
    }
    let lease = u64::from(*limits::LEASE_MS.start())..=u64::from(*limits::LEASE_MS.end());
    check_bounds("lease", settings.lease, &lease)?;
    check_bounds("retention", settings.retention, &limits::RETENTION_MS)?;
    check_bounds("wait", settings.wait, &(0..=u64::from(limits::MAX_WAIT_MS)))?;
    for (name, bytes) in
        [("max_request_bytes", settings.max_request_bytes), ("max_response_bytes", settings.max_response_bytes)]
    {
        let most = holdfast_client::http::MAX_BODY_BYTES;
        if let Some(bytes) = bytes.filter(|bytes| *bytes > most) {
            return Err(format!("has {name} = {bytes}: write at most {most}"));
        }
    }
    if let Some(endpoint) = &settings.endpoint {
        EndpointName::parse(endpoint).map_err(|error| format!("endpoint: {error}"))?;
    }
    let policy = Document::defaults(Severity::High).into_complete();
    rules(&policy, settings, &RouteKeys::load(settings)?).map(drop).map_err(|InvalidSettings(why)| why)
}

/// Checks where a route sends its requests.
fn check_upstream(settings: &RouteSettings, connect_timeout: Span) -> Result<(), String> {
    LoadBalancer::parse(&settings.upstream).map_err(|InvalidSettings(why)| why)?;
    credentials::upstream_tls(settings)?;
    let timeout = settings.upstream_timeout;
    if timeout <= connect_timeout {
        return Err(format!(
            "has upstream_timeout = {timeout}, but connect_timeout is {connect_timeout}: make it longer"
        ));
    }
    let RetrySettings { attempts, budget_ratio, budget_per_second, .. } = settings.retry;
    let is_rate = |number: f64| number.is_finite() && (0.0..=1_000_000.0).contains(&number);
    if attempts == 0 || !is_rate(budget_ratio) || !is_rate(budget_per_second) {
        return Err("has an invalid retry: write attempts of at least 1, and budget rates of at least 0".to_owned());
    }
    if let Some(path) = settings.health_path.as_deref().filter(|path| !is_path(path)) {
        return Err(format!("has the invalid health_path {path:?}: write a path such as /healthz"));
    }
    if settings.max_in_flight == 0 {
        return Err("has max_in_flight = 0, so no request would be forwarded: write at least 1".to_owned());
    }
    Ok(())
}

/// Validates method names. They are case-sensitive (RFC 9110 section 9.1), and all standard ones are in upper case.
fn check_methods(names: &[String]) -> Result<(), String> {
    let is_method = |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'-');
    match names.iter().find(|name| !is_method(name)) {
        Some(name) => Err(format!("has the invalid method {name:?}: write it in upper case, as in POST")),
        None => Ok(()),
    }
}

/// Returns true for a host name or an address without a port.
fn is_host(host: &str) -> bool {
    let is_name = |text: &str| {
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
    };
    let address = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    is_name(host) || address.is_some_and(|address| address.parse::<std::net::Ipv6Addr>().is_ok())
}

fn check_bounds(name: &str, span: Option<Span>, bounds: &RangeInclusive<u64>) -> Result<(), String> {
    match span {
        Some(span) if !bounds.contains(&span.ms()) => {
            let (least, most) = (Span::from_ms(*bounds.start()), Span::from_ms(*bounds.end()));
            Err(format!("has {name} = {span}: write {least} to {most}"))
        }
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wrong(lines: &str) -> String {
        let text = format!("{lines}\n[[route]]\npath = \"/a\"\nupstream = [\"http://127.0.0.1:1\"]\n");
        Settings::parse("f", &text).err().map(|wrong| wrong.to_string()).unwrap_or_default()
    }

    fn wrong_route(lines: &str) -> String {
        let text = format!("[[route]]\npath = \"/a\"\nupstream = [\"http://127.0.0.1:1\"]\n{lines}\n");
        Settings::parse("f", &text).err().map(|wrong| wrong.to_string()).unwrap_or_default()
    }

    #[test]
    fn a_method_that_no_request_has_is_refused_and_not_left_unprotected() {
        assert_eq!(wrong("protect = [\"POST\", \"M-SEARCH\"]"), "");
        let advice = "write it in upper case, as in POST";
        assert_eq!(wrong("protect = [\"post\"]"), format!("f: protect has the invalid method \"post\": {advice}"));
        let route = wrong_route("methods = [\"\"]");
        assert_eq!(route, format!("f: route 1 (/a) has the invalid method \"\": {advice}"));
    }

    #[test]
    fn the_period_of_reports_has_bounds() {
        let of = |period: &str| wrong(&format!("report_period = \"{period}\""));
        assert_eq!([of("100ms"), of("1m")], ["", ""]);
        assert_eq!(of("99ms"), "f: report_period = 99ms: write 100ms to 1m, or report_traffic = false");
        assert!(of("60001ms").contains("write 100ms to 1m"));
    }

    #[test]
    fn values_without_the_intended_effect_are_refused() {
        for lines in
            ["host = \"pay.example.com\"", "host = \"[::1]\"", "lease = \"50ms\"", "wait = \"60s\"", "wait = \"0ms\""]
        {
            assert_eq!(wrong_route(lines), "", "{lines}");
        }
        for (lines, part) in [
            ("host = \"a:80\"", "invalid host \"a:80\": write a name without a port"),
            ("host = \"a b\"", "without a port"),
            ("host = \"\"", "without a port"),
            ("header_spelling = [\"Location:\"]", "\"Location:\" in header_spelling: write a header"),
            ("lease = \"1ms\"", "has lease = 1ms: write 50ms to 1h"),
            ("wait = \"2h\"", "has wait = 2h: write 0"),
            ("retention = \"1ms\"", "has retention = 1ms: write 1s to 400d"),
            ("max_request_bytes = 1048577", "has max_request_bytes = 1048577: write at most 1048576"),
            ("max_response_bytes = 1048577", "has max_response_bytes = 1048577: write at most 1048576"),
        ] {
            let message = wrong_route(lines);
            assert!(message.starts_with("f: route 1 (/a) has ") && message.contains(part), "{message}");
        }
    }
}
