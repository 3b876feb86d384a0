//! Vectors of the envelope in which a response is stored.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use holdfast_client::client::Envelope;
use holdfast_client::http::{
    NEVER_STORED, Response, Stored, Unavailable, decode_envelope, encode_outcome, encode_response,
};
use http::StatusCode;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{check, header_map, lines, listed, rules};

#[test]
fn envelopes() -> anyhow::Result<()> {
    let mut outcomes = Vec::new();
    let mut stored = vec![
        Envelope::new(201, "paid").header("content-type", "text/plain").header("link", "<a>").header("link", "<b>"),
        Envelope::new(204, ""),
        Envelope::new(200, "").header("set-cookie", "a=1").header("idempotency-status", "x").header("x-own", "1"),
        Envelope::new(200, "").header("holdfast-replay-unavailable", "later"),
        Envelope::new(200, "").header("a b", ""),
        Envelope::new(200, "").header("a", "1\r\nb: 2"),
        Envelope::new(99, ""),
    ];
    for withheld in ["erased", "policy"] {
        let outcome = encode_outcome(StatusCode::CREATED, Unavailable::SizeExceeded, None);
        stored.push(outcome.header("holdfast-withheld", withheld));
    }
    for why in [Unavailable::SizeExceeded, Unavailable::Streaming] {
        for sha256 in [None, Some(<[u8; 32]>::from(Sha256::digest("paid")))] {
            let encoded = encode_outcome(StatusCode::ACCEPTED, why, sha256);
            let sha256 = sha256.map(hex::encode);
            outcomes.push(
                json!({ "status": 202, "reason": why.as_str(), "sha256": sha256, "envelope": envelope(&encoded) }),
            );
            stored.push(encoded);
        }
    }
    let decoded: Vec<Value> = stored.iter().map(decoded).collect();
    let about = "The envelope that is stored for a response or for its outcome alone, and what a stored envelope \
                 replays. Results have their headers sorted by name; the order of those with one name counts.";
    check("envelopes.json", about, &json!({ "responses": responses(), "outcomes": outcomes, "decoded": decoded }))
}

fn responses() -> Vec<Value> {
    let own = ["x-charge", "idempotency-status", "holdfast-replay-unavailable", "repeatability-result"];
    let usual = ["content-type", "location", "operation-location", "content-security-policy", "www-authenticate"];
    let every: Vec<_> = usual.iter().chain(&NEVER_STORED).chain(&own).map(|name| (*name, "1")).collect();
    let repeated = [("link", "</b>"), ("content-disposition", "attachment; filename=caf\u{e9}"), ("link", "</a>")];
    let (default, named) = (json!({ "severity": "high" }), json!({ "severity": "high", "headers": ["x-charge"] }));
    let cases = [
        (&default, 201, &every[..], &br#"{"charge":7}"#[..]),
        (&named, 201, &every[..], &[0x1f, 0x8b, 0, 0xff]),
        (&default, 422, &repeated, "ä".as_bytes()),
        (&default, 204, &[], &[]),
    ];
    let case = |(written, code, headers, body): (&Value, u16, &[(&str, &str)], &[u8])| {
        let given = json!({ "status": code, "headers": headers, "body_base64": BASE64_STANDARD.encode(body) });
        let (headers, body) = (header_map(headers), Bytes::copy_from_slice(body));
        let response = Response { status: status(code), headers, body, trailers: None };
        let stored = encode_response(&response, &rules(written));
        json!({ "rules": written, "response": given, "envelope": envelope(&stored) })
    };
    cases.into_iter().map(case).collect()
}

fn decoded(stored: &Envelope) -> Value {
    let (name, value) = match decode_envelope(stored.clone()) {
        Some(Stored::Whole(response)) => {
            let Response { status, headers, body, .. } = *response;
            let body = BASE64_STANDARD.encode(body);
            ("response", json!({ "status": status.as_u16(), "headers": lines(&headers), "body_base64": body }))
        }
        Some(Stored::Outcome { status, why, sha256 }) => {
            ("outcome", json!({ "status": status.as_u16(), "reason": why.as_str(), "sha256": sha256 }))
        }
        None => ("invalid", json!(true)),
    };
    json!({ "envelope": envelope(stored), name: value })
}

fn envelope(Envelope { status, headers, body }: &Envelope) -> Value {
    json!({ "status": status, "headers": listed(headers), "body_base64": BASE64_STANDARD.encode(body) })
}

fn status(code: u16) -> StatusCode {
    StatusCode::from_u16(code).expect("valid status")
}
