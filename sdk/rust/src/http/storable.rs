//! Which headers of a response are stored by default, and which never are.

/// In a list of stored headers, stands for all that can be stored, except [credentials](is_credential). It is the default.
pub const ALL_HEADERS: &str = "*";

/// Response headers that belong to one connection, moment, caller or trace, and are never stored under their names. Only
/// `set-cookie` can be chosen: the layer stores it in a form that hides it from other readers.
pub const NEVER_STORED: [&str; 28] = [
    "b3",
    "connection",
    "content-length",
    "date",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "server",
    "server-timing",
    "set-cookie",
    "set-cookie2",
    "te",
    "traceparent",
    "tracestate",
    "trailer",
    "transfer-encoding",
    "uber-trace-id",
    "upgrade",
    "x-amzn-trace-id",
    "x-b3-flags",
    "x-b3-parentspanid",
    "x-b3-sampled",
    "x-b3-spanid",
    "x-b3-traceid",
    "x-cloud-trace-context",
    "x-correlation-id",
    "x-request-id",
];

/// Prefixes of the protocol's own headers. Headers of the application with these prefixes are not stored.
const OWN_PREFIXES: [&str; 4] = ["holdfast-", "idempotency-", "idempotent-", "repeatability-"];

/// Endings of the names of response headers that hand out a credential.
const CREDENTIALS: [&str; 19] = [
    "access-token",
    "api-key",
    "api-token",
    "auth-token",
    "authorization",
    "csrf-token",
    "id-token",
    "jwt",
    "private-token",
    "refresh-token",
    "secret",
    "security-token",
    "session-id",
    "session-token",
    "set-cookie",
    "subject-token",
    "vault-token",
    "x-token",
    "xsrf-token",
];

/// Returns true if a response header hands out a credential, so that it is stored only if it is named. Whoever may look up
/// keys, or has a backup, could otherwise act as the caller.
#[must_use]
pub fn is_credential(name: &str) -> bool {
    CREDENTIALS.iter().any(|ending| name.ends_with(ending))
}

/// Returns true if a response header is never stored under its name. See [`NEVER_STORED`].
#[must_use]
pub fn is_never_stored(name: &str) -> bool {
    NEVER_STORED.contains(&name) || OWN_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}
