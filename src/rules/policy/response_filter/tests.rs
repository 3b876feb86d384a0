//! What remains of bodies and headers, by example and compared with a removal from the parsed value.

use holdfast_client::http::{Stored, decode_envelope};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use serde_json::Value;

use super::*;

fn without(pointers: &[&str]) -> ResponseFilter {
    let members = pointers.iter().map(|pointer| Pointer::parse(pointer).unwrap()).collect();
    ResponseFilter { members, ..ResponseFilter::default() }
}

fn created(body: &str) -> Envelope {
    Envelope::new(201, body.to_owned())
}

#[test]
fn members_are_removed_and_the_rest_stays_as_written() {
    let cases: [(&[&str], &str, &str); 8] = [
        (&["/a"], r#"{"z":1.10,"a":1,"\u0062":1e999}"#, r#"{"z":1.10,"\u0062":1e999}"#),
        (&["/a"], r#" { "a" : 1, "\u0061" : "\"}", "a" : {} } "#, "{}"),
        (&["/a/b"], r#"{"a":{"b":1},"b":2,"a":{"b":3,"c":4}}"#, r#"{"a":{},"b":2,"a":{"c":4}}"#),
        (&["/a~1b", "/~0", "/"], r#"{"a/b":1,"~":2,"":3,"a":4}"#, r#"{"a":4}"#),
        (&["/0", "/2"], "[0,1,2,3]", "[1,3]"),
        (&["/*/a"], r#"[{"a":1},null,{"b":2,"a":3}]"#, r#"[{},null,{"b":2}]"#),
        (&["/a/b"], "{ \"a\": 1 }\n", "{ \"a\": 1 }\n"),
        (&["/a"], "", ""),
    ];
    for (pointers, body, expected) in cases {
        assert_eq!(without(pointers).apply(created(body)), created(expected), "{body}");
    }
}

#[test]
fn a_policy_can_omit_the_cookies_that_middleware_stores() {
    let filter = ResponseFilter { headers: ["set-cookie".to_owned()].into(), ..ResponseFilter::default() };
    let sent = created("").header("holdfast-cookie-owner", "00").header("holdfast-cookie", "a=1");
    assert_eq!(filter.apply(sent), created(""));
}

#[test]
fn deep_bodies_are_filtered() {
    let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    let stored = without(&["/0", "/*/*/*/a"]).apply(created(&format!("[{deep},{deep}]")));
    assert_eq!(stored, created(&format!("[{deep}]")));
}

#[test]
fn only_the_outcome_is_stored_of_what_is_not_plain_json() {
    let texts = ["a=1", "{}\n{\"a\":1}", "{\"a\":1", "{\"b\":1,}", "{1:2}", "[1 2]", "\u{feff}{}", r#"{"\ud800":1}"#];
    let others = [
        Envelope::new(201, b"\"\xff\"".to_vec()),
        created("{}").header("Content-Encoding", "br"),
        created("").header("content-type", "application/grpc+json").header("grpc-message", "Ada"),
    ];
    for envelope in texts.map(created).into_iter().chain(others) {
        assert_eq!(without(&["/a"]).apply(envelope.clone()), outcome(201), "{envelope:?}");
    }
}

#[test]
fn clients_read_an_outcome_that_has_no_digest() {
    let (status, why) = (StatusCode::CREATED, Unavailable::SizeExceeded);
    let filter = ResponseFilter { outcome_only: true, ..ResponseFilter::default() };
    let stored = filter.apply(created("{}").header("location", "/ada"));
    assert_eq!(stored, encode_outcome(status, why, None).header("holdfast-withheld", "policy"));
    assert_eq!(decode_envelope(stored), Some(Stored::Outcome { status, why, sha256: None }));
    assert_eq!(without(&["/a"]).apply(encode_outcome(status, why, Some([7; 32]))), encode_outcome(status, why, None));
}

#[test]
fn named_headers_and_stale_ones_are_removed() {
    let with = |body: &str, names: &[&str]| names.iter().fold(created(body), |all, name| all.header(*name, "1"));
    let filter = ResponseFilter { headers: BTreeSet::from(["x-name".to_owned()]), ..ResponseFilter::default() };
    let named = with("text", &["X-Name", "etag", "x-name", "holdfast-trailer-x-name"]);
    assert_eq!(filter.apply(named), with("text", &["etag"]));
    let names = ["ETag", "link", "content-length", "holdfast-trailer-content-digest"];
    assert_eq!(without(&["/0"]).apply(with("[1]", &names)), with("[]", &["link"]));
    assert_eq!(without(&["/1"]).apply(with("[1]", &names)), with("[1]", &names));
}

fn values() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![any::<i64>().prop_map(Value::from), r#"[a"\\,:{}é]{0,4}"#.prop_map(Value::String)];
    leaf.prop_recursive(4, 48, 4, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::Array),
            btree_map("[ab0\"]", inner, 0..4).prop_map(|members| Value::Object(members.into_iter().collect())),
        ]
    })
}

/// What remains of the value at a path.
fn remainder(value: &Value, path: &str, pointers: &[&str]) -> Option<Value> {
    // Every token has one character.
    let is_named = |pointer: &&str| {
        pointer.len() == path.len() && pointer.chars().zip(path.chars()).all(|(a, b)| a == '*' || a == b)
    };
    if pointers.iter().any(is_named) {
        return None;
    }
    let child = |token: &str, value: &Value| remainder(value, &format!("{path}/{token}"), pointers);
    Some(match value {
        Value::Array(all) => {
            Value::Array(all.iter().enumerate().filter_map(|(at, value)| child(&at.to_string(), value)).collect())
        }
        Value::Object(all) => {
            Value::Object(all.iter().filter_map(|(name, value)| Some((name.clone(), child(name, value)?))).collect())
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.clone(),
    })
}

proptest! {
    #[test]
    fn exactly_the_named_members_are_removed(value in values(), pointers in vec("(/[ab01\"*]){1,3}", 1..4)) {
        let pointers: Vec<&str> = pointers.iter().map(String::as_str).collect();
        for body in [value.to_string(), format!("{value:#}").replace('a', "\\u0061")] {
            let stored = without(&pointers).apply(created(&body));
            prop_assert_eq!(serde_json::from_slice::<Value>(&stored.body).ok(), remainder(&value, "", &pointers));
        }
    }

    #[test]
    fn a_body_is_stored_exactly_if_it_is_json(body in r#"([\[\]{},: 1]|"a"|"b":){1,8}"#) {
        let is_stored = without(&["/a", "/*/0"]).apply(created(&body)) != outcome(201);
        prop_assert_eq!(is_stored, serde_json::from_str::<Value>(&body).is_ok());
    }
}
