//! Vectors of keys from parts, bodies and webhooks, and of scopes; and the properties that they stand for.

use holdfast_client::http::{Admission, ComparedBody, KeySource, RequestHead, Rules, WebhookSender, admit_with_body};
use holdfast_client::keys::{IdempotencyKey, slot};
use http::Method;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use super::{check, header_map};

const TAGGED: &str = "hf1.eu.3.01890a5d-ac96-774b-bcce-b302099a8057";
const SIGNED_AT_S: u64 = 1_800_000_000;
const SECRET: &str = "whsec_aG9sZGZhc3QgdGVzdCB2ZWN0b3Jz";
const EVENT: &str = r#"{"id":"evt_1"}"#;
/// Headers of [`EVENT`], signed with Python's `hmac`.
const DELIVERIES: [(WebhookSender, &[(&str, &str)]); 4] = [
    (
        WebhookSender::Stripe,
        &[(
            "stripe-signature",
            "t=1800000000,v1=00,v1=a305fe1c3c5495840656869bf42013aa8e0769d7d29ae5a8bf7f9e0dc7e68710",
        )],
    ),
    (
        WebhookSender::GitHub,
        &[
            ("x-hub-signature-256", "sha256=358f03a85ce5d2e569e12938962fb5612ffbea0cac5e0038e2d0479bd5616e02"),
            ("x-github-delivery", "evt_1"),
        ],
    ),
    (
        WebhookSender::Standard,
        &[
            ("webhook-signature", "v1,AAAA v1,EB5pgqy/pRP/tGQKfwOLPqFA5Kl9woUGn0wcnxm6Hn8="),
            ("webhook-id", "evt_1"),
            ("webhook-timestamp", "1800000000"),
        ],
    ),
    (
        WebhookSender::Standard,
        &[
            ("svix-signature", "v1,AAAA v1,EB5pgqy/pRP/tGQKfwOLPqFA5Kl9woUGn0wcnxm6Hn8="),
            ("svix-id", "evt_1"),
            ("svix-timestamp", "1800000000"),
        ],
    ),
];

/// The key of a request, `none`, or the code of its refusal.
fn result(source: KeySource, headers: &[(&str, &str)], body: &str, now_s: u64) -> String {
    let (rules, headers) = (Rules::default().with_key_source(source), &header_map(headers));
    let head = RequestHead { method: &Method::POST, headers, method_is_protected: true, now_unix_ms: now_s * 1_000 };
    match admit_with_body(&head, ComparedBody::Whole(body.as_bytes()), &rules) {
        Admission::Protect(sent) => sent.key.to_string(),
        Admission::Refuse(refusal) => refusal.facts_under(&rules).code.to_owned(),
        Admission::Pass | Admission::Observe(_) => "none".to_owned(),
    }
}

fn parts() -> Vec<Value> {
    let (longest, longer) = ("x".repeat(198), "x".repeat(199));
    let cases: [&[&str]; 8] = [
        &["refund", "7"],
        &["a", "b", "c"],
        &["a", "b:c"],
        &["a", "%3A \"\\\n~"],
        &["é", "😀"],
        &["hf1.a", "b"],
        &["a", &longest],
        &["a", &longer],
    ];
    let key = |parts: &[&str]| IdempotencyKey::from_parts(parts[0], &parts[1..]).expect("no empty part").to_string();
    cases.map(|parts| json!({ "parts": parts, "key": key(parts) })).to_vec()
}

fn scopes() -> Vec<Value> {
    let scoped = |scope, key: &str| IdempotencyKey::parse(key).expect("valid key").scoped(scope).expect("a scope");
    let (longest, longer, nested) = ("x".repeat(217), "x".repeat(218), scoped("a", TAGGED).to_string());
    let cases = [
        ("user-7", "order-1"),
        ("user-8", "order-1"),
        ("é 😀", "a.b"),
        ("a", TAGGED),
        ("a", &longest),
        ("a", &longer),
        ("b", &nested),
    ];
    let case = |(scope, key)| {
        let scoped = scoped(scope, key);
        let (slot, child) = (slot("shop", &scoped).to_string(), scoped.child("charge").to_string());
        json!({ "scope": scope, "key": key, "scoped": scoped.as_str(), "slot": slot, "child": child })
    };
    cases.map(case).to_vec()
}

fn bodies() -> Vec<Value> {
    let one = |id: &str, expected| (vec!["/id"], format!(r#"{{"id":{id}}}"#), expected);
    let invalid =
        ["1.0", "1e3", "-0", "18446744073709551616", "-9223372036854775809", "true", "{}", "[1]", "1,", r#""\ud800""#];
    let cases = [
        one("7", "order:7"),
        one(r#""7""#, "order:7"),
        one("0", "order:0"),
        one("9007199254740993", "order:9007199254740993"),
        one("18446744073709551615", "order:18446744073709551615"),
        one("-9223372036854775808", "order:-9223372036854775808"),
        one(r#""a:\u00e9""#, "order:a%3A%C3%A9"),
        one(r#"1,"id":2"#, "order:2"),
        one("null", "none"),
        one(r#""""#, "none"),
        (vec!["/id"], String::new(), "none"),
        (vec!["/id"], "\u{feff}{\"id\":7}".into(), "order:7"),
        (vec!["/id"], "id=7".into(), "key-invalid"),
        (vec!["/id", "/line"], r#"{"id":7}"#.into(), "none"),
        (vec!["/a~1b/1", "/~0"], r#"{"~":"x","a/b":[1,2]}"#.into(), "order:2:x"),
        (vec!["/01"], "[1,2]".into(), "none"),
        (vec!["/length"], "[1,2]".into(), "none"),
        (vec!["/constructor/name"], "{}".into(), "none"),
    ];
    let case = |(members, body, expected): (Vec<&str>, String, &str)| {
        assert_eq!(result(KeySource::json("order", &members).expect("pointers"), &[], &body, 0), expected, "{body}");
        json!({ "name": "order", "members": members, "body": body, "result": expected })
    };
    cases.into_iter().chain(invalid.map(|id| one(id, "key-invalid"))).map(case).collect()
}

fn webhooks() -> Vec<Value> {
    let mut cases = Vec::new();
    for (sender, headers) in DELIVERIES {
        let (key, refused) = (&*format!("{}:evt_1", sender.as_str()), "signature-invalid");
        let late = if sender == WebhookSender::GitHub { key } else { refused };
        for (secrets, headers, body, now_s, expected) in [
            (&[SECRET][..], headers, EVENT, SIGNED_AT_S, key),
            (&["whsec_b2xk", SECRET], headers, EVENT, SIGNED_AT_S + 300, key),
            (&[SECRET], headers, EVENT, SIGNED_AT_S + 301, late),
            (&[SECRET], headers, EVENT, SIGNED_AT_S - 301, late),
            (&["whsec_b2xk"], headers, EVENT, SIGNED_AT_S, refused),
            (&[SECRET], headers, r#"{"id": "evt_1"}"#, SIGNED_AT_S, refused),
            (&[SECRET], &headers[1..], EVENT, SIGNED_AT_S, refused),
        ] {
            let case = json!({
                "sender": sender.as_str(), "secrets": secrets, "headers": headers, "body": body,
                "now_unix_ms": now_s * 1_000, "result": expected,
            });
            assert_eq!(
                result(KeySource::webhook(sender, secrets).expect("secrets"), headers, body, now_s),
                expected,
                "{case}"
            );
            cases.push(case);
        }
    }
    cases
}

#[test]
fn key_sources() -> anyhow::Result<()> {
    let about = "Keys from parts, bodies and webhooks, and scoped keys with their slot in the tenant shop and their \
                 child for the step charge. A `result` is the key before its scope, none, or the code of a problem.";
    check(
        "key-sources.json",
        about,
        &json!({ "parts": parts(), "scopes": scopes(), "bodies": bodies(), "webhooks": webhooks() }),
    )
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_scoped_key_is_valid_in_the_store_and_never_in_a_header(scope in ".+", text in "[!-~]{1,255}") {
        for key in [text.as_str(), TAGGED].into_iter().flat_map(IdempotencyKey::parse) {
            let scoped = key.scoped(&scope).expect("a scope");
            prop_assert_eq!(IdempotencyKey::parse(scoped.as_str()), Ok(scoped.clone()));
            prop_assert_eq!(scoped.kind(), key.kind());
            prop_assert_eq!(slot("t", &scoped) == slot("t", &key), key.as_str() == TAGGED);
            prop_assert_ne!(scoped.child("a"), key.child("a"));
            for line in [scoped.to_string(), format!("{:?}", scoped.as_str())] {
                prop_assert!(IdempotencyKey::from_header_value(line.as_bytes()).is_err());
            }
        }
    }

    #[test]
    fn parts_give_a_valid_key_that_no_other_parts_give(one in ".{1,90}", other in ".{1,90}") {
        let key = IdempotencyKey::from_parts("a", &[&one, &other]).expect("no empty part");
        prop_assert_eq!(IdempotencyKey::from_header_value(key.as_str().as_bytes()), Ok(key.clone()));
        prop_assert_ne!(Some(key), IdempotencyKey::from_parts("a", &[format!("{one}:{other}")]));
    }

    #[test]
    fn no_other_signature_is_accepted(kept in 0..50_usize, rest in "[ -~]{0,20}") {
        for (sender, headers) in DELIVERIES {
            let changed = format!("{:.kept$}{rest}", headers[0].1);
            let headers = [&[(headers[0].0, changed.as_str())], &headers[1..]].concat();
            let source = KeySource::webhook(sender, &[SECRET]).expect("a secret");
            prop_assert_eq!(result(source, &headers, EVENT, SIGNED_AT_S), "signature-invalid");
        }
    }
}
