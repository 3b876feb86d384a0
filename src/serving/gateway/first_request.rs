//! The request that the gateway suggests at its start. It has to reach a route that protects it: a first try that
//! gets 404 or 401 looks like a broken gateway.

use holdfast_client::http::{Profile, Stage};
use http::Method;

use super::config_snapshot::ConfigSnapshot;
use super::route::Route;

/// The arguments of `curl` for the first route that takes `Idempotency-Key`, if there is one. `origin` has scheme and
/// address.
pub(super) fn curl_arguments(config: &ConfigSnapshot, origin: &str) -> Option<String> {
    config.table.routes().iter().find_map(|route| {
        let (settings, method) = (&route.settings, protected_method(config, route)?);
        let host = settings.host.iter().map(|host| format!(" -H 'Host: {host}'"));
        let scope = settings.scope_header.iter().map(|name| format!(" -H '{name}: ada'"));
        let (path, headers) = (with_placeholders(&settings.path), String::from_iter(host.chain(scope)));
        Some(format!("{origin}{path} -X {method}{headers} -H 'Idempotency-Key: order-1' -d 'hello'"))
    })
}

fn protected_method(config: &ConfigSnapshot, route: &Route) -> Option<Method> {
    let settings = &route.settings;
    if settings.key.is_some() || settings.webhook.is_some() || settings.profile == Profile::Oasis {
        return None;
    }
    let names = settings.methods.as_ref().unwrap_or(&config.settings.protect);
    let mut methods = names.iter().filter_map(|name| name.parse::<Method>().ok()).filter(|method| !method.is_safe());
    methods.find(|method| config.rules(route, &route.endpoint(method, &settings.path), false).stage() > Stage::Observe)
}

/// Writes `/users/{id}/{*rest}` as `/users/ID/PATH`. Only the operator knows what the service has there.
fn with_placeholders(pattern: &str) -> String {
    let part = |part: &str| match part.split_once('}') {
        Some((name, rest)) if name.starts_with('*') => format!("PATH{rest}"),
        Some((name, rest)) => format!("{}{rest}", name.to_uppercase()),
        None => part.to_owned(),
    };
    pattern.split('{').map(part).collect()
}
