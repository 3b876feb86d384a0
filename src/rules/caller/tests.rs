use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::Value;

use super::*;

const KEY: &str = "order-7";

/// A sender from lines such as `authorization=a`. `user=` names the caller, and `ignore=` is a name in the policy.
fn sender(lines: &str) -> Sender {
    let mut sender = Sender::default();
    let mut headers = Vec::new();
    for line in lines.split_whitespace() {
        let digest = first(&Sha256::digest(line));
        match line.split_once('=').unwrap() {
            ("user", _) => sender.named = Some(digest),
            ("host", host) => sender.host = host.into(),
            ("ignore", name) => sender.ignored.push(name.to_owned()),
            (name, value) => {
                sender.fields.push(Field { name: name.to_owned(), digest });
                headers.push((name, value.as_bytes()));
            }
        }
    }
    sender.read_certificates(KEY, headers.into_iter());
    sender
}

fn caller(lines: &str) -> Caller {
    Caller::Sender(Box::new(sender(lines)))
}

/// `None` if the retry is the first request's caller.
fn advice(first: &str, retry: &str) -> Option<String> {
    match caller(retry).judge(KEY, &caller(first).owner()) {
        Judgement::Same => None,
        Judgement::Other(difference) => Some(difference.advice()),
        other @ (Judgement::NeedsDigest(_) | Judgement::NeedsNewerClient) => panic!("{other:?}"),
    }
}

#[test]
fn a_correct_retry_is_the_same_caller() {
    for (first, retry) in [
        ("user=ada authorization=1", "user=ada authorization=2"),
        ("user=ada authorization=1 x-amz-date=1 x-amz-security-token=1", "user=ada authorization=2 x-amz-date=2"),
        ("user=ada x-signature=1 x-timestamp=1", "user=ada x-signature=2 x-timestamp=2"),
        ("user=ada cookie:_shop_session=1 cookie:cart=1", "user=ada cookie:_shop_session=2 cookie:cart=2"),
        ("cookie:sessionid=1 x-csrftoken=1", "cookie:sessionid=1 x-csrftoken=2"),
        // Naming is switched on or off between the two.
        ("authorization=1", "user=ada authorization=1"),
        ("user=ada authorization=1", "authorization=1"),
        ("x-forwarded-client-cert=Hash=1;URI=spiffe://a/shop", "x-forwarded-client-cert=Hash=2;URI=spiffe://a/shop"),
        ("x-shelf=1", "x-shelf=2 ignore=x-shelf"),
        ("x-shelf=1", "ignore=x-shelf"),
        ("x-shelf=1 ignore=x-shelf", "x-shelf=1 ignore=x-shelf"),
        ("host=a.example", "host=b.example ignore=host"),
        ("host=127.0.0.1:1", "host=localhost:2"),
    ] {
        assert_eq!(advice(first, retry), None, "{first}, then {retry}");
    }
    let changing = "ot-tracer-spanid x-cloudtasks-taskretrycount function-execution-id ms-cv cookie:__cflb cookie:cf_clearance \
        cookie:GCLB cookie:ARRAffinity cookie:_ga_X1 grpc-trace-bin x-vercel-oidc-token x-amzn-trace-id x-envoy-attempt-count";
    for name in changing.split(' ') {
        assert_eq!(advice(&format!("authorization=1 {name}=1"), &format!("authorization=1 {name}=2")), None, "{name}");
    }
}

#[test]
fn anyone_else_is_refused_and_the_owner_learns_why() {
    for (first, retry, expected) in [
        (
            "authorization=1",
            "authorization=2",
            "authorization differed. If one caller has renewed that, name the caller",
        ),
        ("authorization=1", "", "authorization differed"),
        ("", "authorization=1", "authorization differed"),
        ("authorization=1", "user=ada authorization=2", "authorization differed"),
        ("user=ada authorization=1", "user=bob authorization=1", "authenticated another caller"),
        ("user=ada authorization=1", "authorization=2", "authorization differed"),
        ("user=ada", "", "authenticated another caller, or none"),
        ("user=ada stripe-account=1", "user=ada stripe-account=2", "stripe-account differed, which names"),
        ("user=ada x-api-key=1", "user=ada x-api-key=2", "x-api-key differed"),
        ("user=ada x-auth-request-user=1", "user=ada x-auth-request-user=2", "x-auth-request-user differed"),
        ("user=ada x-login-as=1", "user=ada x-login-as=2", "x-login-as differed"),
        ("x-forwarded-prefix=/a", "x-forwarded-prefix=/b", "x-forwarded-prefix differed"),
        ("user=ada x-shop=1", "user=ada x-shop=2", "x-shop differed"),
        ("user=ada cookie:current_org=1", "user=ada cookie:current_org=2", "cookie:current_org differed"),
        (
            "x-shelf=1",
            "x-shelf=2",
            r#"x-shelf differed. If that says nothing about the caller, add `caller_ignores = ["x-shelf"]`"#,
        ),
        ("x-shelf=1", "", "a header or cookie that only the first request had"),
        ("grpc-metadata-macaroon=1", "", "differed"),
        ("x-appengine-inbound-appid=1", "x-appengine-inbound-appid=2", "x-appengine-inbound-appid differed"),
        ("x-csrftoken=1", "x-csrftoken=2", "x-csrftoken differed"),
        ("cookie:_gallery_session=1", "cookie:_gallery_session=2", "cookie:_gallery_session differed"),
        (
            "x-forwarded-client-cert=Hash=1;URI=spiffe://a",
            "x-forwarded-client-cert=Hash=1;URI=spiffe://b",
            "client-cert",
        ),
        ("x-forwarded-client-cert=Hash=1;URI=", "x-forwarded-client-cert=Hash=2;URI=", "client-cert"),
        ("host=a.example", "host=b.example", "the host name differed"),
    ] {
        let advice = advice(first, retry);
        assert!(advice.as_ref().is_some_and(|text| text.contains(expected)), "{first}, then {retry}: {advice:?}");
    }
}

#[test]
fn a_key_with_one_digest_is_compared_as_release_0_10_has_done() {
    let vectors: Value = serde_json::from_str(include_str!("../../../sdk/conformance/vectors/callers.json")).unwrap();
    for case in vectors["cases"].as_array().unwrap().iter().filter(|case| case["host_digest"].is_string()) {
        let (key, bytes) =
            (case["key"].as_str().unwrap(), |name: &str| hex::decode(case[name].as_str().unwrap()).unwrap());
        let owner = Owner::from(CallerDigest(first(&[bytes("joint_digest"), bytes("host_digest")].concat())));
        let field = |name: &String| Field { name: name.clone(), digest: [0; 8] };
        let mut fields: Vec<_> = case["fields"].as_object().unwrap().keys().map(field).collect();
        fields.sort_by(|a, b| a.name.cmp(&b.name));
        let sender = Sender { host: case["host"].as_str().unwrap().into(), fields, ..Sender::default() };
        let with =
            |joint_digest| Caller::Sender(Box::new(Sender { joint_digest, ..sender.clone() })).judge(key, &owner);
        let names: Vec<String> = serde_json::from_value(case["digest_fields"].clone()).unwrap();
        let expected = if names.is_empty() { Judgement::Same } else { Judgement::NeedsDigest(names) };
        assert_eq!(with(None), expected, "{}", case["name"]);
        assert_eq!(with(Some(first(&bytes("joint_digest")))), Judgement::Same, "{}", case["name"]);
        assert_eq!(with(Some([1; 12])), Judgement::Other(Difference::default()));
    }
}

#[test]
fn a_client_with_one_digest_waits_for_its_upgrade_unless_both_are_anonymous() {
    let known = |digest: CallerDigest| Caller::Known(digest.into());
    let anonymous = sender("").as_digest(KEY).unwrap();
    let other = joint::with_host([1; 12], anonymous.of_host());
    assert_eq!(known(anonymous).judge(KEY, &caller("").owner()), Judgement::Same);
    assert_eq!(known(other).judge(KEY, &caller("").owner()), Judgement::Other(Difference::default()));
    assert_eq!(known(other).judge(KEY, &caller("authorization=1").owner()), Judgement::NeedsNewerClient);
}

#[test]
fn only_new_credentials_let_a_refused_request_run_again() {
    let is_new = |first: &str, retry: &str| caller(first).refusal_digests() != caller(retry).refusal_digests();
    assert!(is_new("authorization=1", "authorization=2") && is_new("authorization=1", "authorization=1 x-payment=1"));
    assert!(is_new("x-acme-caller=1", "x-acme-caller=2"));
    assert!(!is_new("authorization=1 cookie:cart=1 x-shelf=1", "authorization=1 cookie:cart=2"));
}

#[test]
fn the_owner_of_an_api_call_is_no_larger_than_one_digest() {
    assert!(caller("host=a.example authorization=1 x-amzn-trace-id=1").owner().as_bytes().len() <= 16);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn one_changed_field_among_any_number_is_noticed(count in 1..200_usize, changed in any::<prop::sample::Index>()) {
        let lines = |other| (0..count).map(|at| format!("cookie:c{at}={} ", Some(at) == other)).collect::<String>();
        prop_assert_eq!(advice(&lines(None), &lines(None)), None);
        prop_assert!(advice(&lines(None), &lines(Some(changed.index(count)))).is_some());
    }
}
