//! Requests of clients and responses of services, in the format of HTTP/1.1: a first line, headers, an empty line, the
//! body. Lines end with a line feed only, so that messages can be edited as text.

use bytes::Bytes;
use holdfast::base::ids::EndpointName;
use holdfast_client::fingerprint::{Request, Selection, fingerprint_v1, fingerprint_v2};
use holdfast_client::http::{
    Admission, ComparedBody, KeySource, Profile, RequestHead, Response, Rules, Stage, Stored, admit, admit_with_body,
    decode_envelope, described_headers, encode_response, endpoint_name, grpc, product, request_digest,
};
use holdfast_client::keys::IdempotencyKey;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use serde_json::Value;

/// Maximum number of headers of a message, above every limit of the product.
const MOST_HEADERS: usize = 200;
/// The time at which requests arrive: Sun, 06 Nov 1994 08:50:00 GMT.
const NOW_UNIX_MS: u64 = 784_111_800_000;
const STAGES: [Stage; 5] = [Stage::Off, Stage::Observe, Stage::Optional, Stage::Required, Stage::Strict];

struct Message<'a> {
    first: &'a str,
    headers: HeaderMap,
    body: &'a [u8],
}

/// Checks a request: whether it is protected, the name of its endpoint, and its fingerprint.
///
/// # Panics
/// If a derived name is invalid, or the layer and the store compute different fingerprints.
pub fn requests(bytes: &[u8]) {
    let Some(Message { first, headers, body }) = message(bytes) else { return };
    let Some((method, target)) = first.split_once(' ') else { return };
    let Ok(method) = Method::from_bytes(method.as_bytes()) else { return };
    for (profile, stage) in Profile::ALL.into_iter().flat_map(|profile| STAGES.map(|stage| (profile, stage))) {
        admission(&method, &headers, &Rules::default().with_profile(profile).with_stage(stage));
    }
    let endpoint = endpoint_name(method.as_str(), target.split('?').next().unwrap_or_default());
    assert!(EndpointName::parse(&endpoint).is_ok(), "{endpoint:?} is no endpoint's name");
    let product = product(&headers);
    assert!(product.len() <= 64 && product.bytes().all(|byte| byte.is_ascii_graphic()), "{product:?} is no client's");
    assert!(grpc::first_message(body).is_none_or(|end| end <= body.len()));

    let rules = Rules::default();
    if let Some(described) = described_headers(&headers) {
        let lines = described.iter().map(|(name, value)| (name.as_str(), &**value));
        let lines: Vec<(&str, &[u8])> = lines.chain([(":path", target.as_bytes())]).collect();
        let request = Request { method: method.as_str(), endpoint: &endpoint, headers: &lines, body };
        let here = request_digest((&method, target), &endpoint, &headers, ComparedBody::Whole(body), rules.selection());
        assert_eq!(fingerprint_v1(&request, rules.selection()), here, "the store compares what the layer would");
        // Whatever its type and its coding are: one that changes nothing is none.
        let identity: Vec<(&str, &[u8])> =
            [("Content-Encoding", &b"identity"[..])].into_iter().chain(lines.iter().copied()).collect();
        let same = fingerprint_v2(&Request { headers: &identity, ..request }, rules.selection());
        assert_eq!(fingerprint_v2(&request, rules.selection()), same, "it has no coding");
    }
    form_key(&headers, body);
    json(body, fingerprint_v1);
    json(body, fingerprint_v2);
}

fn admission(method: &Method, headers: &HeaderMap, rules: &Rules) {
    let method_is_protected = [Method::POST, Method::PATCH].contains(method);
    let arrived = RequestHead { method, headers, method_is_protected, now_unix_ms: NOW_UNIX_MS };
    let admission = admit(&arrived, rules);
    let runs = matches!(admission, Admission::Pass | Admission::Observe(_));
    assert!(runs || rules.stage() > Stage::Observe, "what only looks on changes nothing");
    if let Admission::Protect(line) = admission {
        assert_eq!(IdempotencyKey::parse(line.key.as_str()).as_ref(), Ok(&line.key));
    }
}

/// A key from a form is valid, wherever the form was cut.
fn form_key(headers: &HeaderMap, body: &[u8]) {
    let rules = Rules::default().with_key_source(KeySource::form("key").expect("valid name"));
    let arrived = RequestHead { method: &Method::POST, headers, method_is_protected: true, now_unix_ms: NOW_UNIX_MS };
    for body in [ComparedBody::Whole(body), ComparedBody::First(body)] {
        if let Admission::Protect(line) = admit_with_body(&arrived, body, &rules) {
            assert_eq!(IdempotencyKey::parse(line.key.as_str()).as_ref(), Ok(&line.key));
        }
    }
}

/// A JSON body is compared by its meaning, if that is unambiguous. Then `serde_json` can parse it too, and what it
/// writes has the same fingerprint.
fn json(body: &[u8], fingerprint: fn(&Request<'_>, &Selection) -> [u8; 32]) {
    let headers: &[(&str, &[u8])] = &[("content-type", b"application/json")];
    let digest =
        |body: &[u8]| fingerprint(&Request { method: "POST", endpoint: "e", headers, body }, &Selection::default());
    let by_meaning = digest(body) == digest(&[&b" "[..], body].concat());
    match serde_json::from_slice::<Value>(body) {
        // `serde_json` may be off by the last bit of a fraction.
        Ok(value) if by_meaning && is_exact(&value) => {
            assert_eq!(digest(body), digest(value.to_string().as_bytes()), "{value} is another request");
        }
        Ok(_) => {}
        // Its reader makes doubles of numbers.
        Err(why) if why.to_string().starts_with("number out of range") => {}
        Err(why) => assert!(!by_meaning, "{why}: it has no meaning"),
    }
}

fn is_exact(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(_) | Value::String(_) => true,
        Value::Number(number) => !number.is_f64(),
        Value::Array(values) => values.iter().all(is_exact),
        Value::Object(members) => members.values().all(is_exact),
    }
}

/// Checks a response: it can be restored from what is stored of it, and is then stored in the same way again.
///
/// # Panics
/// If it cannot.
pub fn responses(bytes: &[u8]) {
    let Some(Message { first, headers, body }) = message(bytes) else { return };
    let status = first.split(' ').nth(1).and_then(|status| StatusCode::from_bytes(status.as_bytes()).ok());
    let Some(status) = status else { return };
    let body = Bytes::copy_from_slice(body);
    // A gRPC response also has trailers.
    let trailers = grpc::is_grpc(&headers).then(|| headers.clone());
    let response = Response { status, headers, body, trailers };
    let rules = Rules::default();
    let stored = encode_response(&response, &rules);
    let Some(Stored::Whole(replayed)) = decode_envelope(stored.clone()) else {
        panic!("{stored:?} does not come back")
    };
    assert_eq!((replayed.status, &replayed.body), (response.status, &response.body));
    assert_eq!(encode_response(&replayed, &rules), stored);
}

fn message(bytes: &[u8]) -> Option<Message<'_>> {
    let end = bytes.windows(2).position(|pair| pair == b"\n\n");
    let (head, body) = bytes.split_at_checked(end.unwrap_or(bytes.len()))?;
    let mut lines = head.split(|byte| *byte == b'\n');
    let first = std::str::from_utf8(lines.next()?).ok()?;
    let mut headers = HeaderMap::new();
    for line in lines.take(MOST_HEADERS) {
        let (name, value) = line.split_at_checked(line.iter().position(|byte| *byte == b':')?)?;
        let value = value.strip_prefix(b":")?.trim_ascii();
        headers.append(HeaderName::from_bytes(name).ok()?, HeaderValue::from_bytes(value).ok()?);
    }
    Some(Message { first, headers, body: body.strip_prefix(b"\n\n").unwrap_or_default() })
}
