//! Keys whose owner is one digest of all credentials. Release 0.10.0 wrote those, and so does a cluster at version 17.
//!
//! Only a client can compute that digest, so the store tells it which fields to take. These lists are those of 0.10.0 and
//! never change, or the retries of such keys would be refused. `names` has the lists for all other keys.

use sha2::{Digest as _, Sha256};

use super::first;
use super::names::COOKIE;
use crate::base::ids::CallerDigest;

const NEVER: &str = "holdfast- idempotency- postman- repeatability- sec-ch- sec-fetch- sec-gpc vercel-";
const SECRET_OR_IDENTITY: &str = "account assertion cert clientcert consumer cookie credential credentials customer email groups hmac identity \
    jwt login mtls oidc org organization pass passcode password payment pin principal secret session sessionid \
    sig signature subject tenant uid user userid username";
const NEUTRAL: &str = "accept akamai amz amzn appengine arr attempt attempts azure b3 baggage cache cdn cf cloudfront connection \
    content correlation correlationid country datadog date deadline digest dnt dpop dynatrace early edge \
    encoding envoy expect fastly fly forwarded geo grpc heroku host http2 if instana invocation ip keep kong \
    language locale max newrelic nonce origin original path port pragma prefer priority proto protocol proxy \
    purpose queue range referer region request requested requestid retries retry rndr save scheme sentry span \
    stainless sw8 te telemetry time timeout timestamp trace traceid traceparent tracestate trailer transfer \
    upgrade uri url varnish version via";
const ANALYTICS: &str = "AWSALB OptanonConsent= __cf_bm= __hssc= __hssrc= __hstc= __stripe_ __utm _cfuvid= _clck= _clsk= _dd_s= _fbc= \
    _fbp= _ga= _ga_ _gac_ _gat= _gat_ _gcl_ _gid= _hjSession _pk_id. _pk_ref. _pk_ses. _ttp= _uetsid= _uetvid= \
    ajs_ hubspotutk= ph_phc_";

/// Whether the digest covers a field.
pub(super) fn covers(name: &str) -> bool {
    if let Some(cookie) = name.strip_prefix(COOKIE) {
        let text = format!("{cookie}=");
        return !ANALYTICS.split(' ').any(|start| text.starts_with(start));
    }
    let bare = name.strip_prefix("x-").unwrap_or(name);
    if name.ends_with("user-agent") || NEVER.split(' ').any(|start| bare.starts_with(start)) {
        return false;
    }
    let has = |list: &str| name.split('-').any(|word| list.split(' ').any(|listed| listed == word));
    let is_secret = |word: &str| word.starts_with("auth") || word.ends_with("token") || word.ends_with("key");
    name.split('-').any(is_secret) || has(SECRET_OR_IDENTITY) || !has(NEUTRAL)
}

/// The digest of a request without credentials, which the store can compute.
pub(super) fn anonymous(key: &str, host: [u8; 4]) -> CallerDigest {
    with_host(first(&Sha256::new_with_prefix(b"holdfast caller v1\0").chain_update(key).finalize()), host)
}

pub(super) fn with_host(credentials: [u8; 12], host: [u8; 4]) -> CallerDigest {
    CallerDigest(first(&[&credentials[..], &host].concat()))
}
