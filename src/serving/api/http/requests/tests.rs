use serde_json::Value;

use super::*;
use crate::base::limits;
use crate::serving::api::http::strict_json::is_misspelt;
use crate::serving::api::http::{extract, openapi};

fn parse(json: &str) -> Result<v1::ReserveRequest, String> {
    let request: ReserveRequest = read(json, false)?.0;
    request.into_message().map_err(|error| error.to_string())
}

/// Parses a call. Returns it with the ignored members.
fn read<T: serde::de::DeserializeOwned>(json: &str, is_strict: bool) -> Result<(T, Vec<String>), String> {
    let mut ignored = Vec::new();
    let call = extract::parse_object(json.as_bytes(), is_strict, &mut ignored).map_err(|error| error.to_string())?;
    Ok((call, ignored))
}

fn refusal<T: std::fmt::Debug>(result: Result<T, ApiError>) -> (Code, &'static str) {
    let error = result.expect_err("a refusal");
    (error.code(), error.field().expect("a field"))
}

#[test]
fn json_becomes_the_same_message_as_in_grpc() {
    let json = r#"{"tenant":"acme","key":"k","fingerprint":"00fF","nonce":"0A","lease_ms":50,"wait_ms":0}"#;
    let message = parse(json).expect("valid");
    assert_eq!(
        message,
        v1::ReserveRequest {
            tenant: "acme".to_owned(),
            key: "k".to_owned(),
            fingerprint: Some(v1::Fingerprint {
                kind: Some(v1::fingerprint::Kind::Digest(Bytes::from_static(&[0x00, 0xff])))
            }),
            nonce: Bytes::from_static(&[0x0a]),
            lease_ms: Some(50),
            wait_ms: Some(0),
            ..v1::ReserveRequest::default()
        }
    );
}

#[test]
fn a_request_is_decoded() {
    let json = r#"{"tenant":"acme","key":"k","request":
        {"method":"POST","path":"/a","headers":[["a","1"],["A","é"]],"body_base64":"AAH/"}}"#;
    let message = parse(json).expect("valid");
    let Some(v1::Fingerprint { kind: Some(v1::fingerprint::Kind::Request(request)) }) = message.fingerprint else {
        panic!("no request");
    };
    assert_eq!(request.body, Bytes::from_static(&[0, 1, 255]));
    let header = |name: &str, value: &'static [u8]| v1::Header { name: name.to_owned(), value: value.into() };
    assert_eq!(request.headers, [header("a", b"1"), header("A", b"\xe9")], "a character is a byte");
}

#[test]
fn errors_name_unknown_duplicate_and_mistyped_members() {
    let of = |members: &str| parse(&format!(r#"{{"tenant":"a","key":"k",{members}}}"#)).expect_err("refused");
    assert!(of(r#""fingerprnt":"00""#).contains("unknown field `fingerprnt`"));
    assert!(of(r#""fingerprint":"00","fingerprint":"01""#).contains("duplicate field `fingerprint`"));
    assert!(of(r#""fingerprint":7"#).contains("expected a string"));
    assert!(of(r#""lease_ms":-1"#).contains("invalid value"));
    assert!(of(r#""lease_ms":1e99"#).contains("whole number of at most 32 bits"));
    assert!(of(r#""lease_ms":4294967296"#).contains("whole number of at most 32 bits"));
    assert!(of(r#""wait_ms":"5""#).contains("whole number of at most 32 bits"));
    assert!(of(r#""request":{"method":"POST","path":"/","headers":{"a":"b"}}"#).contains("expected a sequence"));
    assert!(of(r#""request":{"method":"POST","path":"/","headers":[["a"]]}"#).contains("tuple"));
    assert!(of(r#""request":{"path":"/"}"#).contains("missing field `method`"));
}

/// A newer client sends members that an older node does not know.
#[test]
fn a_member_of_a_later_version_is_ignored_and_named() {
    let json = r#"{"priority":{"lease_ms":1,"deep":[{}]},"tenant":"a","key":"k","token":"t","lease_ms":60,"é":1}"#;
    let (request, ignored) = read::<ExtendRequest>(json, false).expect("accepted");
    assert_eq!((request.key.as_str(), request.lease_ms.0), ("k", 60));
    assert_eq!(ignored, ["priority", "é"]);
    let refused = read::<ExtendRequest>(json, true).expect_err("strict");
    assert!(refused.contains("unknown field `priority`, expected one of `tenant`"), "{refused}");
}

#[test]
fn a_misspelt_member_is_refused() {
    let json = |name: &str| format!(r#"{{"tenant":"a","key":"k","fingerprint":"00","{name}":50}}"#);
    for name in ["leas_ms", "lease-ms", "leaseMs", "lease", "lese_ms", "wait", "waitms", "sen", "seen_", "nonse"] {
        let refused = read::<ReserveRequest>(&json(name), false).expect_err(name);
        assert!(refused.contains(&format!("unknown field `{name}`")), "{refused}");
    }
    for name in ["priority", "trace_id", "region", "x", ""] {
        assert_eq!(read::<ReserveRequest>(&json(name), false).expect(name).1, [name]);
    }
}

#[test]
fn what_would_change_a_stored_response_or_a_fingerprint_is_refused() {
    let complete = r#"{"tenant":"a","key":"k","token":"t","envelope":{"status":200,"trailers":[]}}"#;
    assert!(read::<CompleteRequest>(complete, false).expect_err("refused").contains("unknown field `trailers`"));
    let reserve = r#"{"tenant":"a","key":"k","request":{"method":"POST","path":"/","scheme":"https"}}"#;
    assert!(read::<ReserveRequest>(reserve, false).expect_err("refused").contains("unknown field `scheme`"));
}

#[test]
fn the_number_of_ignored_members_is_limited() {
    let of = |count: usize| {
        let members: Vec<String> = (0..count).map(|number| format!(r#""{number}":0"#)).collect();
        read::<Empty>(&format!("{{{}}}", members.join(",")), false)
    };
    assert_eq!(of(limits::MAX_IGNORED_MEMBERS).expect("accepted").1.len(), limits::MAX_IGNORED_MEMBERS);
    assert!(of(limits::MAX_IGNORED_MEMBERS + 1).expect_err("one more").contains("unknown field `16`"));
}

/// A node of the previous version has to ignore a new member. It would refuse one that looks like a misspelt old one.
#[test]
fn no_member_looks_like_a_misspelt_other_one() {
    let document: Value = serde_json::from_slice(&openapi::document()).expect("json");
    let schemas = document["components"]["schemas"].as_object().expect("schemas");
    let calls = schemas.iter().filter(|(name, _)| name.ends_with("Request") && *name != "FingerprintedRequest");
    let mut compared = 0;
    for (call, schema) in calls {
        let names: Vec<&str> =
            schema["properties"].as_object().into_iter().flatten().map(|(name, _)| &**name).collect();
        for name in &names {
            let others: Vec<&str> = names.iter().copied().filter(|other| other != name).collect();
            assert!(!is_misspelt(name, &others), "{call}: {name} is too similar to another member");
            compared += 1;
        }
    }
    assert!(compared > 30, "{compared} members");
}

/// An array in place of an object would identify fields by their order, so that a new field would change its meaning.
#[test]
fn an_array_is_not_an_object() {
    let request = r#"{"tenant":"a","key":"k","request":["POST","/",[],""]}"#;
    assert!(parse(request).expect_err("refused").contains("expected an object"));
    assert!(read::<Empty>("{}", false).is_ok());
    assert!(read::<Empty>("[]", false).expect_err("refused").contains("expected an object"));
    let resolve = r#"{"tenant":"a","key":"k","fencing":[1,2],"verdict":"not_executed","actor":"a","reason":"r"}"#;
    assert!(serde_json::from_str::<ResolveRequest>(resolve).expect_err("refused").to_string().contains("an object"));
}

/// JSON has a single kind of number, and 50.0 is a whole one.
#[test]
fn a_whole_number_may_be_written_with_a_fraction_of_zero() {
    let of = |number: &str| {
        let json = format!(r#"{{"tenant":"a","key":"k","fingerprint":"00","seen":{number}}}"#);
        parse(&json).map(|message| message.seen.expect("a position"))
    };
    assert_eq!(of("50.0"), Ok(50));
    assert_eq!(of("5e1"), Ok(50));
    assert_eq!(of("18446744073709551615"), Ok(u64::MAX));
    for refused in ["50.5", "-0.5", "-1.0", "18446744073709551616", "1e300"] {
        assert!(of(refused).expect_err(refused).contains("invalid value"), "{refused}");
    }
}

#[test]
fn two_kinds_of_fingerprint_are_refused() {
    let json = r#"{"tenant":"a","key":"k","fingerprint":"00","request":{"method":"GET","path":"/"}}"#;
    assert!(parse(json).expect_err("refused").contains("both"));
}

#[test]
fn hex_is_pairs_of_digits_in_any_case() {
    let of = |text: &str| hex(text, Code::NonceInvalid, "nonce");
    assert_eq!(of("").expect("no bytes"), Bytes::new());
    assert_eq!(of("09aFAf").expect("hex"), Bytes::from_static(&[0x09, 0xaf, 0xaf]));
    for text in ["0", "0g", "0x00", " 00", "00 ", "+1", "éé", "0\0"] {
        assert_eq!(refusal(of(text)), (Code::NonceInvalid, "nonce"), "{text:?}");
    }
    assert_eq!(refusal(nonce(Some(""))), (Code::NonceInvalid, "nonce"), "present but empty");
    assert_eq!(nonce(None).expect("absent"), Bytes::new());
}

#[test]
fn base64_is_standard_with_padding() {
    let of = |text: &str| {
        base64(serde_json::from_value(text.into()).unwrap(), Code::EnvelopeInvalid, "envelope.body_base64")
    };
    assert_eq!(of("").expect("no bytes"), Bytes::new());
    assert_eq!(of("+/8=").expect("base64"), Bytes::from_static(&[0xfb, 0xff]));
    for text in ["+/8", "-_8=", "+/9=", "+/8=\n", "+ /8=", "====", "é"] {
        assert_eq!(refusal(of(text)), (Code::EnvelopeInvalid, "envelope.body_base64"), "{text:?}");
    }
}

#[test]
fn a_header_value_is_one_byte_a_character() {
    assert_eq!(latin1("a\u{ff}").expect("latin 1"), Bytes::from_static(b"a\xff"));
    assert_eq!(latin1("\u{100}"), None);
    let pairs = vec![("a".to_owned(), "€".to_owned())];
    let refused = headers(pairs, Code::EnvelopeInvalid, "envelope.headers");
    assert_eq!(refusal(refused), (Code::EnvelopeInvalid, "envelope.headers"));
}

#[test]
fn a_verdict_and_its_envelope_belong_together() {
    let of = |members: &str| {
        let json = format!(
            r#"{{"tenant":"a","key":"k","fencing":{{"epoch":1,"sequence":2}},"actor":"x","reason":"y",{members}}}"#
        );
        serde_json::from_str::<ResolveRequest>(&json).expect("json").into_message()
    };
    assert!(of(r#""verdict":"not_executed""#).is_ok());
    assert!(of(r#""verdict":"executed","envelope":{"status":200}"#).is_ok());
    assert_eq!(refusal(of(r#""verdict":"executed""#)), (Code::VerdictInvalid, "envelope"));
    let both = of(r#""verdict":"not_executed","envelope":{"status":200}"#);
    assert_eq!(refusal(both), (Code::VerdictInvalid, "envelope"));
}
