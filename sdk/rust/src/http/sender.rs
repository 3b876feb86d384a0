//! What a request shows of its sender: the names of its headers and cookies, each with a digest. The store decides which of
//! them identify a caller. `sdk/conformance/vectors/callers.json` has examples.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::header::{COOKIE, HOST};
use http::{HeaderMap, Uri};
use sha2::{Digest as _, Sha256};

use crate::proto::v1;

/// Begins the name of a cookie.
const COOKIE_FIELD: &str = "cookie:";
/// Limits of a node.
const MAX_NAME_BYTES: usize = 128;
const MAX_HOST_BYTES: usize = 255;
pub(crate) const MAX_FIELDS: usize = 256;
/// More cookies than this are one field.
const MAX_COOKIES: usize = 128;

/// Beginnings of names, after an optional `x-`, that identify nobody, whatever words they have.
const OMITTED_BEGINNINGS: [&str; 7] =
    ["holdfast-", "idempotency-", "postman-", "repeatability-", "sec-ch-", "sec-fetch-", "sec-gpc"];
/// Most requests have these, and the store would ignore them.
const OMITTED: &str = "accept accept-charset accept-encoding accept-language cache-control connection content-encoding \
    content-length content-type date expect forwarded host keep-alive origin pragma priority referer te traceparent \
    tracestate transfer-encoding user-agent via x-forwarded-for x-forwarded-host x-forwarded-port x-forwarded-proto \
    x-real-ip x-request-id";

/// The claims of a JWT that say who acts, and for whom.
pub const CALLER_CLAIMS: [&str; 10] =
    ["iss", "sub", "tid", "org", "org_id", "tenant", "tenant_id", "account", "account_id", "act"];

/// The values of a request's fields, by their names.
pub(crate) type Fields<'a> = BTreeMap<String, Vec<&'a [u8]>>;

/// Returns true for a request header that has a credential, and so is not sent to the store. `name` is in lower case.
#[must_use]
pub fn is_secret_header(name: &str) -> bool {
    name.split(['-', '_']).any(is_secret_word) && !has_omitted_beginning(&name.replace('_', "-"))
}

pub(crate) fn is_secret_word(word: &str) -> bool {
    word.starts_with("auth")
        || word.ends_with("token")
        || word.ends_with("key")
        || matches!(word, "assertion" | "bearer" | "bypass" | "cookie" | "credential" | "credentials" | "hmac" | "jwt")
        || matches!(
            word,
            "login" | "macaroon" | "oidc" | "otp" | "pass" | "passcode" | "passphrase" | "passwd" | "password"
        )
        || matches!(
            word,
            "payment" | "pin" | "pwd" | "sc" | "secret" | "session" | "sessionid" | "sig" | "signature" | "totp"
        )
}

/// The headers and cookies that may identify the sender.
pub(crate) fn fields(headers: &HeaderMap) -> Fields<'_> {
    static OMITTED_NAMES: std::sync::LazyLock<Vec<&str>> = std::sync::LazyLock::new(|| OMITTED.split(' ').collect());
    let is_omitted = |name: &str| OMITTED_NAMES.contains(&name) || has_omitted_beginning(name);
    let mut found = Fields::new();
    for (name, value) in headers.iter().filter(|(name, value)| *name != COOKIE && !value.is_empty()) {
        let name = (!is_omitted(name.as_str())).then(|| name.as_str().replace('_', "-"));
        if let Some(mut name) = name.filter(|name| !is_omitted(name)) {
            name.truncate(MAX_NAME_BYTES);
            found.entry(name).or_default().push(value.as_bytes());
        }
    }
    let cookies = headers.get_all(COOKIE).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    let mut cookies: Vec<&[u8]> = cookies.map(<[u8]>::trim_ascii).filter(|cookie| !cookie.is_empty()).collect();
    cookies.sort_unstable();
    let has_names = cookies.len() <= MAX_COOKIES;
    for cookie in cookies {
        let length = cookie.iter().position(|byte| *byte == b'=').filter(|_| has_names).unwrap_or_default();
        let name = cookie.iter().take(length).map(|byte| if byte.is_ascii_graphic() { char::from(*byte) } else { '?' });
        found.entry(COOKIE_FIELD.chars().chain(name).take(MAX_NAME_BYTES).collect()).or_default().push(cookie);
    }
    found
}

/// The sender of a webhook, whose signature differs between deliveries: only the host name counts.
pub(crate) fn of_host(uri: &Uri, headers: &HeaderMap) -> v1::Sender {
    let first = |name| headers.get(name)?.as_bytes().split(|byte| *byte == b',').next().map(<[u8]>::trim_ascii);
    let named = [first("x-forwarded-host"), first(HOST.as_str()), uri.host().map(str::as_bytes)];
    let host = named.into_iter().flatten().find(|host| !host.is_empty()).unwrap_or_default();
    v1::Sender { host: Bytes::copy_from_slice(host.get(..MAX_HOST_BYTES).unwrap_or(host)), ..Default::default() }
}

/// `caller` is the id that the service has authenticated. The key is part of each digest, so that the records of one caller
/// cannot be linked, nor its password looked up.
pub(crate) fn of_request(key: &str, uri: &Uri, headers: &HeaderMap, caller: Option<&str>) -> v1::Sender {
    let digest = |name: &str, value: &[u8]| {
        let hash = Sha256::new_with_prefix(b"holdfast caller v2\0").chain_update(key).chain_update([0]);
        hash.chain_update(name).chain_update([0]).chain_update(value).finalize().into_iter().take(8).collect()
    };
    let field =
        |(name, values): (String, Vec<&[u8]>)| v1::SenderField { digest: digest(&name, &join(&name, &values)), name };
    v1::Sender {
        fields: fields(headers).into_iter().map(field).collect(),
        caller: caller.map(|id| digest(":caller", id.as_bytes())).unwrap_or_default(),
        ..of_host(uri, headers)
    }
}

/// One digest of the fields that the store has asked for, as a key has it until version 17 of the cluster.
pub(crate) fn joint_digest(key: &str, headers: &HeaderMap, names: &[String]) -> Bytes {
    let mut joined = Fields::new();
    for (name, values) in fields(headers).into_iter().filter(|(name, _)| names.contains(name)) {
        joined
            .entry(if name.starts_with(COOKIE_FIELD) { COOKIE.to_string() } else { name })
            .or_default()
            .extend(values);
    }
    joined.get_mut(COOKIE.as_str()).into_iter().for_each(|cookies| cookies.sort_unstable());
    let mut hash = Sha256::new_with_prefix(b"holdfast caller v1\0").chain_update(key);
    for (name, values) in &joined {
        hash = hash.chain_update([0]).chain_update(name).chain_update(":").chain_update(join(name, values));
    }
    hash.finalize().into_iter().take(12).collect()
}

fn join(name: &str, values: &[&[u8]]) -> Vec<u8> {
    values.join(if name == COOKIE || name.starts_with(COOKIE_FIELD) { &b"; "[..] } else { b", " })
}

fn has_omitted_beginning(name: &str) -> bool {
    let bare = name.strip_prefix("x-").unwrap_or(name);
    OMITTED_BEGINNINGS.iter().any(|start| bare.starts_with(start))
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};
    use serde_json::{Value, json};

    use super::*;

    fn vectors() -> Value {
        serde_json::from_str(include_str!("../../../conformance/vectors/callers.json")).unwrap()
    }

    fn texts(list: &Value) -> Vec<String> {
        serde_json::from_value(list.clone()).unwrap()
    }

    #[test]
    fn headers_are_secret_or_omitted_as_the_vectors_say() {
        let vectors = vectors();
        assert_eq!(texts(&vectors["omitted"]).join(" "), OMITTED);
        assert_eq!(vectors["omitted_beginnings"], json!(OMITTED_BEGINNINGS));
        for (list, is_secret) in [("secret", true), ("secret_words", true), ("not_secret", false)] {
            texts(&vectors[list]).iter().for_each(|name| assert_eq!(is_secret_header(name), is_secret, "{name}"));
        }
    }

    #[test]
    fn senders_are_those_of_the_vectors() {
        for case in vectors()["cases"].as_array().unwrap() {
            let mut headers = HeaderMap::new();
            for (name, value) in serde_json::from_value::<Vec<(String, String)>>(case["headers"].clone()).unwrap() {
                let bytes: Vec<u8> = value.chars().map(|c| u8::try_from(c).unwrap()).collect();
                headers.append(HeaderName::try_from(name).unwrap(), HeaderValue::from_bytes(&bytes).unwrap());
            }
            let key = case["key"].as_str().unwrap();
            let sender = of_request(key, &Uri::from_static("/"), &headers, case["named"].as_str());
            let fields: BTreeMap<_, _> =
                sender.fields.iter().map(|one| (&one.name, hex::encode(&one.digest))).collect();
            assert_eq!(
                (&json!(fields), &sender.host[..]),
                (&case["fields"], case["host"].as_str().unwrap().as_bytes())
            );
            assert_eq!(hex::encode(&sender.caller), case["caller"].as_str().unwrap_or_default(), "{case}");
            assert_eq!(case["joint_digest"], hex::encode(joint_digest(key, &headers, &texts(&case["digest_fields"]))));
        }
    }

    #[test]
    fn the_authority_of_http2_is_the_host() {
        assert_eq!(of_host(&Uri::from_static("https://shop.example:8443/a"), &HeaderMap::new()).host, "shop.example");
    }
}
