//! Finds settings that are valid, and let a retry run twice with some clients or services.

use super::settings::Settings;

/// Parts of the names of headers whose value can change between a request and its retry.
const CHANGING_HEADERS: [&str; 12] = [
    "authorization",
    "cookie",
    "token",
    "jwt",
    "session",
    "api-key",
    "apikey",
    "oidc-data",
    "request-id",
    "forwarded-for",
    "client-cert",
    "-ip",
];

/// The order in which a setting that is part of the keys can be changed without a second execution.
pub(super) const SAFE_ORDER: &str = "docs/guides/keys.md#change-the-identity-of-keys";

/// Returns the warnings, each with its route and with what to do.
#[must_use]
pub(crate) fn warnings(settings: &Settings) -> Vec<String> {
    let mut found = Vec::new();
    for (index, route) in settings.route.iter().enumerate() {
        let name = format!("route {} ({})", index + 1, route.path);
        let scope = route.scope_header.as_deref().unwrap_or_default().to_ascii_lowercase();
        if CHANGING_HEADERS.iter().any(|part| scope.contains(part)) {
            found.push(format!(
                "{name} has scope_header = {scope:?}, whose value can change, as when a token is renewed: a retry then \
                 runs again, without a flag; name a header with the caller's id, while no client retries. Another \
                 header changes the keys, so the retry of any earlier request runs again too: follow {SAFE_ORDER}"
            ));
        }
        if settings.propagate && route.upstream_key.is_none() && (route.scope_header.is_some() || route.key.is_some()) {
            found.push(format!(
                "{name} replaces the client's Idempotency-Key with the stored key, so a service that remembers its \
                 clients' keys runs the retry of an earlier request again: set upstream_key = \"sent\" for such a \
                 service, or \"stored\" to keep this behaviour. On a route that is in use, \"sent\" changes the keys \
                 that the service sees, so it repeats the effect of an earlier request that failed and is retried: \
                 follow {SAFE_ORDER}"
            ));
        }
    }
    found
}

/// Logs the warnings about settings that take effect.
pub(super) fn log_warnings(settings: &Settings) {
    for warning in warnings(settings) {
        tracing::warn!(%warning, "a setting of a route can let a retry run twice");
    }
}
