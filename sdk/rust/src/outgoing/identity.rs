//! Who an outgoing request is sent for, without what a retry loop makes anew for each try. This only chooses among the keys
//! of this process. The service that is called still verifies every token.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::HeaderMap;
use serde_json::Value;

use crate::http::{CALLER_CLAIMS, sender};

/// Words in the names of headers that differ between tries.
const OF_ONE_TRY: &str = "attempt b3 baggage correlation datadog date deadline dpop hmac invocation nonce request retry sentry \
    sig signature span stainless telemetry time timeout timestamp trace";
const OF_A_USER: [&str; 5] = ["account", "customer", "org", "tenant", "user"];

/// The names and values that have to be equal in a retry.
pub(super) fn of(headers: &HeaderMap) -> Vec<(String, Vec<u8>)> {
    let is_of_try = |word: &str| OF_ONE_TRY.split(' ').any(|listed| listed == word);
    let is_of_user = |word: &str| OF_A_USER.contains(&word) || (sender::is_secret_word(word) && !is_of_try(word));
    let lasts = |name: &str| name.contains(':') || !name.split('-').any(is_of_try) || name.split('-').any(is_of_user);
    let fields = sender::fields(headers).into_iter().filter(|(name, _)| lasts(name));
    let lasting = |(name, values): (String, Vec<&[u8]>)| {
        let value = values.join(&0);
        let subject = str::from_utf8(&value).ok().filter(|_| name == "authorization").and_then(subject);
        (name, subject.map_or(value, String::into_bytes))
    };
    fields.map(lasting).collect()
}

/// The access key id of AWS SigV4, or the claims of a JWT.
fn subject(authorization: &str) -> Option<String> {
    if authorization.starts_with("AWS4-") {
        return Some(authorization.split_once("Credential=")?.1.split_once('/')?.0.to_owned());
    }
    let payload = URL_SAFE_NO_PAD.decode(authorization.split('.').nth(1)?).ok()?;
    let claims: Value = serde_json::from_slice(&payload).ok()?;
    claims.get("sub").map(|_| Value::from_iter(CALLER_CLAIMS.map(|name| claims.get(name).cloned())).to_string())
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::*;

    fn identity(lines: &[(&'static str, &str)]) -> Vec<(String, Vec<u8>)> {
        of(&lines.iter().map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap())).collect())
    }

    #[test]
    fn a_new_token_or_signature_of_one_caller_is_the_same_identity() {
        let jwt =
            |claims: &str| identity(&[("authorization", &format!("Bearer e30.{}.s", URL_SAFE_NO_PAD.encode(claims)))]);
        assert_eq!(jwt(r#"{"sub":"ada","jti":1}"#), jwt(r#"{"jti":2,"sub":"ada"}"#));
        for other in [r#"{"sub":"bob"}"#, r#"{"sub":"ada","org_id":"2"}"#] {
            assert_ne!(jwt(r#"{"sub":"ada"}"#), jwt(other));
        }
        assert_ne!(jwt(r#"{"jti":1}"#), jwt(r#"{"jti":2}"#), "a token without a subject names nobody");
        let signed = |id: &str, at: &str| {
            identity(&[
                ("authorization", &format!("AWS4-HMAC-SHA256 Credential={id}/{at}/eu, Signature={at}")),
                ("x-amz-date", at),
            ])
        };
        assert_eq!(signed("A", "1"), signed("A", "2"));
        assert_ne!(signed("A", "1"), signed("B", "1"));
        for name in ["x-acme-caller", "x-request-user", "x-request-token", "cookie"] {
            assert_ne!(identity(&[(name, "time=1")]), identity(&[(name, "time=2")]), "{name}");
        }
    }
}
