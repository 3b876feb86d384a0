//! Vectors of what is read from the head of a request, and of the headers that are added to a response.

use holdfast_client::http::{
    Admission, Profile, Refusal, RequestHead, ResponseHeaders, Status, Unavailable, admit, described_headers,
    described_headers_without_credentials, endpoint_name, product, read_key,
};
use http::Method;
use serde_json::{Value, json};

use super::{check, header_map, lines, listed, rules};

/// One minute after Sun, 06 Nov 1994 08:49:37 GMT.
const NOW_UNIX_MS: u64 = 784_111_837_000;
const PROTECTED: [&str; 2] = ["POST", "PATCH"];
const UUID: &str = "0192d3a4-5b6c-7d8e-9f01-23456789abcd";

#[test]
fn header_values() -> anyhow::Result<()> {
    let about = "Header values of requests and responses. A value is latin1 text, one character for each byte. \
                 `error` is the detail of key-invalid. `described` is null if the headers exceed the limits of a node.";
    let paths =
        ["/v1/charges", "/", "/a%20b", "/ä", &format!("/{}", "a".repeat(250)), &format!("/{}", "a".repeat(251))];
    let endpoints = paths.map(|path| json!({ "method": "POST", "path": path, "name": endpoint_name("POST", path) }));
    let agents = ["acme-pay/2.3.1 (linux) hyper/1.0", "curl/8.5.0", "", " \ta\tb", "café/1", &"a".repeat(100)];
    let products =
        agents.map(|agent| json!({ "user_agent": agent, "product": product(&header_map(&[("user-agent", agent)])) }));
    let content = json!({
        "keys": keys(), "endpoints": endpoints, "products": products,
        "described": described(), "responses": responses(),
    });
    check("header-values.json", about, &content)
}

fn keys() -> Vec<Value> {
    let fixed = [
        "invoice-7",
        "\"invoice-7\"",
        "  invoice-7\t",
        r#""a\"b\\c""#,
        "a\"b",
        "",
        "\"\"",
        "\"",
        "a b",
        "\"a b\"",
        "a, b",
        "\"open",
        "\"a\"b",
        "\"a\";p=1",
        r#""a\b""#,
        "k\u{e4}",
        "k\u{c3}\u{a4}",
        "hf1.",
        "hf1.eu.1.not-a-uuid",
    ];
    let long = [255, 256, 600].map(|length| "k".repeat(length));
    let tagged = ["eu.3", "EU.3", "eu.03", "eu.18446744073709551615", "eu.18446744073709551616"];
    let single = fixed.map(str::to_owned).into_iter().chain(long).chain(tagged.map(|tag| format!("hf1.{tag}.{UUID}")));
    let repeated =
        [&[][..], &["a", "a"], &["a", "b", "c"]].map(|values| values.iter().map(|&one| one.to_owned()).collect());
    let case = |values: Vec<String>| {
        let headers: Vec<_> = values.iter().map(|value| ("idempotency-key", value)).collect();
        match read_key(&header_map(&headers), &Profile::Default.key_header()) {
            Ok(None) => json!({ "lines": values }),
            Ok(Some(read)) => json!({ "lines": values, "key": read.key.as_str() }),
            Err(error) => json!({ "lines": values, "error": error.to_string() }),
        }
    };
    single.map(|value| vec![value]).chain(repeated).map(case).collect()
}

fn described() -> Vec<Value> {
    let line = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    let names = "content-type content-length host x-account authorization proxy-authorization cookie te connection \
                 traceparent x-request-id idempotency-key repeatability-first-sent holdfast-fencing-token x-account";
    let usual = names.split(' ').zip(1..).map(|(name, number): (_, u8)| line(name, &format!("v{number}"))).collect();
    let many = |count| vec![line("x", "1"); count];
    let cases: [Vec<(String, String)>; 8] = [
        Vec::new(),
        usual,
        vec![line("x-name", "caf\u{e9}")],
        vec![line(&"x".repeat(256), "1")],
        vec![line(&"x".repeat(257), "1")],
        many(128),
        many(129),
        [many(128), vec![line("cookie", "a=1")]].concat(),
    ];
    let case = |headers: Vec<(String, String)>| {
        let map = header_map(&headers);
        json!({
            "headers": headers,
            "described": described_headers(&map).as_deref().map(listed),
            "without_credentials": described_headers_without_credentials(&map).as_deref().map(listed),
        })
    };
    cases.into_iter().map(case).collect()
}

fn responses() -> Vec<Value> {
    let (expires, epoch) = (Some(784_111_777_123), Some("eu/3=7"));
    let variants = [
        (Status::Executed, expires, epoch, None),
        (Status::Executed, Some(4_107_542_399_999), None, Some(Unavailable::Streaming)),
        (Status::Executed, None, epoch, Some(Unavailable::SizeExceeded)),
        (Status::Replayed, expires, epoch, None),
        (Status::Released, None, epoch, None),
        (Status::Unknown, None, epoch, None),
        (Status::Unrecorded, None, epoch, None),
        (Status::Unprotected, None, None, None),
    ];
    let own = "idempotency-status idempotency-expires idempotent-replayed idempotency-replay-unavailable \
               holdfast-epoch repeatability-result content-type";
    let before: Vec<_> = own.split(' ').map(|name| (name, "of the application")).collect();
    let mut cases = Vec::new();
    for profile in Profile::ALL {
        let name = profile.key_header();
        let key = read_key(&header_map(&[(name.as_str(), "\"k\"")]), &name).ok().flatten().expect("valid key");
        for (status, expires_at_unix_ms, epoch, unavailable) in variants {
            let mut headers = header_map(&before);
            ResponseHeaders {
                status,
                key: &key,
                profile,
                expires_at_unix_ms,
                epoch,
                unavailable,
                is_outcome_unknown: false,
            }
            .write(&mut headers);
            cases.push(json!({
                "profile": profile.as_str(),
                "status": status.as_str(),
                "key_line": "\"k\"",
                "expires_at_unix_ms": expires_at_unix_ms.map(|at| at.to_string()),
                "epoch": epoch,
                "unavailable": unavailable.map(Unavailable::as_str),
                "before": before,
                "after": lines(&headers),
            }));
        }
    }
    cases
}

#[test]
fn admission() -> anyhow::Result<()> {
    let (key, wrong, id) = (("idempotency-key", "k"), ("idempotency-key", "a b"), ("repeatability-request-id", "7b7d"));
    let at = |date| ("repeatability-first-sent", date);
    let sent = at("Sun, 06 Nov 1994 08:49:37 GMT");
    let mut cases = Vec::new();
    for stage in ["off", "observe", "optional", "required", "strict"] {
        let written = json!({ "severity": "high", "stage": stage });
        for headers in [&[][..], &[key], &[wrong], &[key, key], &[id, sent]] {
            cases.extend(["POST", "PATCH", "PUT", "GET"].map(|method| admission_case(&written, method, headers)));
        }
        let written = json!({ "severity": "low", "stage": stage, "profile": "oasis" });
        for headers in [&[][..], &[key], &[id, sent], &[id], &[sent], &[id, sent, sent], &[id, id, sent]] {
            cases.extend(["POST", "DELETE", "GET"].map(|method| admission_case(&written, method, headers)));
        }
    }
    let dates = [
        "Sun, 06 Nov 1994 07:50:37 GMT",
        "Sun, 06 Nov 1994 07:50:36 GMT",
        "Mon, 07 Nov 1994 08:50:37 GMT",
        "Mon, 07 Nov 1994 08:50:38 GMT",
        "Thu, 03 Nov 1994 08:50:37 GMT",
        "Thu, 03 Nov 1994 08:50:36 GMT",
        "Sunday, 06-Nov-94 08:49:37 GMT",
        "Sun, 31 Nov 1994 08:49:37 GMT",
        "1994-11-06T08:49:37Z",
    ];
    for severity in ["low", "high"] {
        let written = json!({ "severity": severity, "profile": "oasis" });
        cases.extend(dates.map(|date| admission_case(&written, "POST", &[id, at(date)])));
    }
    let about = "What happens to a request before the store is called. An observed request has the key or the refusal \
                 that it would have if it were protected.";
    let content = json!({ "now_unix_ms": NOW_UNIX_MS.to_string(), "protected_methods": PROTECTED, "cases": cases });
    check("admission.json", about, &content)
}

fn admission_case(written: &Value, method: &str, headers: &[(&str, &str)]) -> Value {
    let head = RequestHead {
        method: &Method::try_from(method).expect("valid method"),
        headers: &header_map(headers),
        method_is_protected: PROTECTED.contains(&method),
        now_unix_ms: NOW_UNIX_MS,
    };
    let (admission, seen) = match admit(&head, &rules(written)) {
        Admission::Pass => ("pass", None),
        Admission::Protect(key) => ("protect", Some(Ok(key))),
        Admission::Observe(seen) => ("observe", Some(*seen)),
        Admission::Refuse(refusal) => ("refuse", Some(Err::<_, Refusal>(refusal))),
    };
    let mut case = json!({ "rules": written, "method": method, "headers": headers, "admission": admission });
    match seen {
        Some(Ok(key)) => case["key"] = json!(key.key.as_str()),
        Some(Err(refusal)) => (case["code"], case["detail"]) = (json!(refusal.code()), json!(refusal.detail())),
        None => {}
    }
    case
}
