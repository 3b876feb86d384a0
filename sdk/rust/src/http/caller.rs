//! Who has sent a request: a digest of its credentials and its host name, to which the store binds the key.
//!
//! Services name their own credential headers, so every header counts unless it is known to say nothing about the
//! caller. One that is missing from these lists costs a refused retry; one that is wrongly on them gives a response to a
//! stranger. All implementations have to agree: `sdk/conformance/vectors/callers.json` has examples.

use std::collections::BTreeMap;

use http::header::{COOKIE, HOST};
use http::{HeaderMap, Uri};
use sha2::{Digest as _, Sha256};

const LABEL: &[u8] = b"holdfast caller v1\0";
/// The part of a digest that covers the credentials. The rest covers the host name.
const CREDENTIALS_BYTES: usize = 12;

/// Beginnings of names, after an optional `x-`, that have a word of the lists below and identify nobody.
const NEVER: [&str; 8] =
    ["holdfast-", "idempotency-", "postman-", "repeatability-", "sec-ch-", "sec-fetch-", "sec-gpc", "vercel-"];
// Words in the names of headers. Each list is sorted.
const SECRET: &[&str] = &[
    "assertion",
    "cookie",
    "credential",
    "credentials",
    "hmac",
    "jwt",
    "login",
    "oidc",
    "pass",
    "passcode",
    "password",
    "payment",
    "pin",
    "secret",
    "session",
    "sessionid",
    "sig",
    "signature",
];
const IDENTITY: &[&str] = &[
    "account",
    "cert",
    "clientcert",
    "consumer",
    "customer",
    "email",
    "groups",
    "identity",
    "mtls",
    "org",
    "organization",
    "principal",
    "subject",
    "tenant",
    "uid",
    "user",
    "userid",
    "username",
];
/// Words of HTTP itself, of what differs between attempts, and of proxies and tracers.
const NEUTRAL: &[&str] = &[
    "accept",
    "akamai",
    "amz",
    "amzn",
    "appengine",
    "arr",
    "attempt",
    "attempts",
    "azure",
    "b3",
    "baggage",
    "cache",
    "cdn",
    "cf",
    "cloudfront",
    "connection",
    "content",
    "correlation",
    "correlationid",
    "country",
    "datadog",
    "date",
    "deadline",
    "digest",
    "dnt",
    "dpop",
    "dynatrace",
    "early",
    "edge",
    "encoding",
    "envoy",
    "expect",
    "fastly",
    "fly",
    "forwarded",
    "geo",
    "grpc",
    "heroku",
    "host",
    "http2",
    "if",
    "instana",
    "invocation",
    "ip",
    "keep",
    "kong",
    "language",
    "locale",
    "max",
    "newrelic",
    "nonce",
    "origin",
    "original",
    "path",
    "port",
    "pragma",
    "prefer",
    "priority",
    "proto",
    "protocol",
    "proxy",
    "purpose",
    "queue",
    "range",
    "referer",
    "region",
    "request",
    "requested",
    "requestid",
    "retries",
    "retry",
    "rndr",
    "save",
    "scheme",
    "sentry",
    "span",
    "stainless",
    "sw8",
    "te",
    "telemetry",
    "time",
    "timeout",
    "timestamp",
    "trace",
    "traceid",
    "traceparent",
    "tracestate",
    "trailer",
    "transfer",
    "upgrade",
    "uri",
    "url",
    "varnish",
    "version",
    "via",
];
/// Beginnings of cookies that scripts and balancers change between a request and its retry. A shorter one, such as `_ga`,
/// would also match a session such as `_gallery_session`.
const ANALYTICS: &[&str] = &[
    "AWSALB",
    "OptanonConsent=",
    "__cf_bm=",
    "__hssc=",
    "__hssrc=",
    "__hstc=",
    "__stripe_",
    "__utm",
    "_cfuvid=",
    "_clck=",
    "_clsk=",
    "_dd_s=",
    "_fbc=",
    "_fbp=",
    "_ga=",
    "_ga_",
    "_gac_",
    "_gat=",
    "_gat_",
    "_gcl_",
    "_gid=",
    "_hjSession",
    "_pk_id.",
    "_pk_ref.",
    "_pk_ses.",
    "_ttp=",
    "_uetsid=",
    "_uetvid=",
    "ajs_",
    "hubspotutk=",
    "ph_phc_",
];

/// What a request header says about its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderKind {
    /// A credential that must not leave the service.
    Secret,
    /// It may name the caller.
    Identity,
    Neutral,
}

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) digest: [u8; 16],
    pub(crate) has_credentials: bool,
}

impl HeaderKind {
    /// `name` is in lower case.
    pub(crate) fn of(name: &str) -> Self {
        if name.contains('_') {
            return Self::of(&name.replace('_', "-"));
        }
        let bare = name.strip_prefix("x-").unwrap_or(name);
        if name.ends_with("user-agent") || NEVER.iter().any(|start| bare.starts_with(start)) {
            return Self::Neutral;
        }
        let has = |list: &[&str]| name.split('-').any(|word| list.binary_search(&word).is_ok());
        let is_secret = |word: &str| word.starts_with("auth") || word.ends_with("token") || word.ends_with("key");
        if name.split('-').any(is_secret) || has(SECRET) {
            return Self::Secret;
        }
        if has(NEUTRAL) && !has(IDENTITY) { Self::Neutral } else { Self::Identity }
    }
}

/// Returns true for a request header that has a credential, and so is not sent to the store. `name` is in lower case.
#[must_use]
pub fn is_secret_header(name: &str) -> bool {
    HeaderKind::of(name) == HeaderKind::Secret
}

impl Caller {
    /// The key is part of the digest, so that the records of one caller cannot be linked, nor its password looked up.
    pub(crate) fn of_request(key: &str, uri: &Uri, headers: &HeaderMap) -> Self {
        Self::new(key, &host_name(uri, headers), &credentials(headers))
    }

    /// The signature of a webhook differs between deliveries, so only the host name counts.
    pub(crate) fn of_webhook(key: &str, uri: &Uri, headers: &HeaderMap) -> Self {
        Self::new(key, &host_name(uri, headers), &BTreeMap::new())
    }

    fn new(key: &str, host: &[u8], credentials: &BTreeMap<String, Vec<&[u8]>>) -> Self {
        let mut hash = Sha256::new_with_prefix(LABEL).chain_update(key);
        for (name, values) in credentials {
            let separator: &[u8] = if name == COOKIE.as_str() { b"; " } else { b", " };
            hash = hash.chain_update([0]).chain_update(name).chain_update(":").chain_update(values.join(separator));
        }
        // The store keeps a 401, 402 or 403 by the first part, so that it is final at every host name.
        let (of_credentials, of_host) = (hash.finalize(), Sha256::digest(host));
        let mut digest = [0; 16];
        for (byte, value) in digest.iter_mut().zip(of_credentials.into_iter().take(CREDENTIALS_BYTES).chain(of_host)) {
            *byte = value;
        }
        Self { digest, has_credentials: !credentials.is_empty() }
    }
}

/// Empty for an IP address and `localhost`: one caller reaches the replicas of a service under several of those.
fn host_name(uri: &Uri, headers: &HeaderMap) -> Vec<u8> {
    let first = |name| headers.get(name)?.as_bytes().split(|byte| *byte == b',').next().map(<[u8]>::trim_ascii);
    let named = [first("x-forwarded-host"), first(HOST.as_str()), uri.host().map(str::as_bytes)];
    let host = named.into_iter().flatten().find(|host| !host.is_empty()).unwrap_or_default();
    let host = host.split(|byte| *byte == b':').next().unwrap_or_default();
    let host = host.strip_suffix(b".").unwrap_or(host).to_ascii_lowercase();
    let is_address = host.starts_with(b"[") || host.iter().all(|byte| byte.is_ascii_digit() || *byte == b'.');
    if is_address || host == b"localhost" { Vec::new() } else { host }
}

/// The values of the headers that count, by their names. Those of `cookie` are its single cookies, sorted.
fn credentials(headers: &HeaderMap) -> BTreeMap<String, Vec<&[u8]>> {
    let mut found: BTreeMap<String, Vec<&[u8]>> = BTreeMap::new();
    for (name, value) in headers {
        if name != COOKIE && !value.is_empty() && HeaderKind::of(name.as_str()) != HeaderKind::Neutral {
            found.entry(name.as_str().replace('_', "-")).or_default().push(value.as_bytes());
        }
    }
    let counts =
        |cookie: &&[u8]| !cookie.is_empty() && !ANALYTICS.iter().any(|start| cookie.starts_with(start.as_bytes()));
    let cookies = headers.get_all(COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let mut cookies: Vec<&[u8]> = cookies.map(<[u8]>::trim_ascii).filter(counts).collect();
    if !cookies.is_empty() {
        cookies.sort_unstable();
        found.insert(COOKIE.as_str().to_owned(), cookies);
    }
    found
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};
    use serde_json::Value;

    use super::*;

    fn vectors() -> Value {
        serde_json::from_str(include_str!("../../../conformance/vectors/callers.json")).unwrap()
    }

    #[test]
    fn headers_are_of_the_kinds_in_the_vectors() {
        assert!([SECRET, IDENTITY, NEUTRAL].iter().all(|list| list.is_sorted()));
        for (list, kind) in
            [("secret", HeaderKind::Secret), ("identity", HeaderKind::Identity), ("neutral", HeaderKind::Neutral)]
        {
            for name in vectors()[list].as_array().unwrap() {
                assert_eq!(HeaderKind::of(name.as_str().unwrap()), kind, "{name}");
            }
        }
    }

    #[test]
    fn callers_are_those_of_the_vectors() {
        for case in vectors()["cases"].as_array().unwrap() {
            let mut headers = HeaderMap::new();
            for (name, value) in serde_json::from_value::<Vec<(String, String)>>(case["headers"].clone()).unwrap() {
                let bytes: Vec<u8> = value.chars().map(|c| u8::try_from(c).unwrap()).collect();
                headers.append(HeaderName::try_from(name).unwrap(), HeaderValue::from_bytes(&bytes).unwrap());
            }
            let (key, uri) = (case["key"].as_str().unwrap(), Uri::from_static("/"));
            let caller = Caller::of_request(key, &uri, &headers);
            assert_eq!(
                (case["caller"].as_str(), case["has_credentials"].as_bool()),
                (Some(&*hex::encode(caller.digest)), Some(caller.has_credentials)),
                "{case}"
            );
            assert_eq!(case["of_webhook"], hex::encode(Caller::of_webhook(key, &uri, &headers).digest), "{case}");
        }
    }

    #[test]
    fn the_authority_of_http2_is_the_host() {
        let over_http1 = HeaderMap::from_iter([(HOST, HeaderValue::from_static("shop.example"))]);
        assert_eq!(
            Caller::of_request("k", &Uri::from_static("https://shop.example:8443/a"), &HeaderMap::new()),
            Caller::of_request("k", &Uri::from_static("/a"), &over_http1)
        );
    }
}
