//! Vectors of every problem of a protected service, with its headers and body under each profile.

use std::collections::BTreeSet;

use holdfast_client::http::{ProblemContext, Profile, Quota, Refusal, Unavailable};
use http::StatusCode;
use serde_json::{Value, json};

use super::{check, lines, rules};

const GATEWAY_ONLY: [&str; 6] = [
    "route-unknown",
    "request-refused",
    "tunnel-refused",
    "upstream-unreachable",
    "upstream-timeout",
    "upstream-broken",
];

/// Every refusal, with the values that it was made of.
fn refusals() -> Vec<(Refusal, Value)> {
    let after = |retry_after_ms: u64| json!({ "retry_after_ms": retry_after_ms });
    let limited = |limit: &str, quota: Option<u64>, window_s| {
        let refusal = Refusal::limited(limit.to_owned(), quota.map(|amount| Quota { amount, window_s }), 1_001);
        (refusal, json!({ "limit": limit, "quota": quota, "window_s": window_s, "retry_after_ms": 1_001 }))
    };
    let unavailable = |why: Unavailable, status: StatusCode, sha256: Option<String>| {
        let with = json!({ "reason": why.as_str(), "status": status.as_u16(), "sha256": sha256 });
        (Refusal::ReplayUnavailable { why, status, sha256 }, with)
    };
    let (invalid, silent) = ("key \"a\\b\" is not valid", "the store did not respond (unreachable)");
    let plain = [
        Refusal::KeyMissing,
        Refusal::TenantMissing,
        Refusal::RequestUnreadable,
        Refusal::OtherCaller,
        Refusal::HandlerFailed,
        Refusal::KeyReused,
        Refusal::NotComparable,
        Refusal::KeyExpired,
        Refusal::RouteUnknown,
        Refusal::TunnelRefused,
        Refusal::UpstreamBroken,
    ];
    let with_values = [
        (Refusal::KeyInvalid { detail: invalid.to_owned() }, json!({ "detail": invalid })),
        (Refusal::RequestTimeout { limit_ms: 30_000 }, json!({ "limit_ms": 30_000 })),
        (Refusal::InProgress { retry_after_ms: 250 }, after(250)),
        (Refusal::InProgress { retry_after_ms: 0 }, after(0)),
        (Refusal::OutcomeUnknown { attempt: 2 }, json!({ "attempt": 2 })),
        (Refusal::InDoubt { retry_after_ms: 2_000 }, after(2_000)),
        (Refusal::Superseded { epoch: 4 }, json!({ "epoch": "4" })),
        (
            Refusal::StoreUnavailable { detail: silent.to_owned(), retry_after_ms: 1_000 },
            json!({ "detail": silent, "retry_after_ms": 1_000 }),
        ),
        (Refusal::StoreRefused { detail: "tenant-unknown".to_owned() }, json!({ "detail": "tenant-unknown" })),
        limited("endpoint-rate", Some(100), Some(1)),
        limited("attempts", None, None),
        limited("tenant-keys", Some(1_000), None),
        limited("tenant-bytes", None, None),
        limited("endpoints", None, None),
        unavailable(Unavailable::SizeExceeded, StatusCode::CREATED, Some("00ff".repeat(16))),
        unavailable(Unavailable::Streaming, StatusCode::OK, None),
        (Refusal::RequestRefused { detail: "no host".to_owned() }, json!({ "detail": "no host" })),
        (Refusal::UpstreamUnreachable { retry_after_ms: 1_000 }, after(1_000)),
        (Refusal::UpstreamTimeout { limit_ms: 60_000 }, json!({ "limit_ms": 60_000 })),
        (Refusal::GatewayOverloaded { retry_after_ms: 1_000 }, after(1_000)),
    ];
    plain.map(|refusal| (refusal, json!({}))).into_iter().chain(with_values).collect()
}

#[test]
fn problems() -> anyhow::Result<()> {
    let codes: BTreeSet<&str> = refusals().iter().map(|(refusal, _)| refusal.code()).collect();
    assert_eq!(codes, BTreeSet::from(Refusal::CODES), "every code has a vector");
    let mut contexts = Profile::ALL
        .map(|profile| (json!({ "severity": "high", "profile": profile.as_str() }), None, "/errors/"))
        .to_vec();
    contexts.push((
        json!({ "severity": "high", "in_flight": "locked" }),
        Some("eu/3=7"),
        "https://pay.example/errors/",
    ));
    let mut cases = Vec::new();
    for (written, epoch, pages) in contexts {
        let case = |refusal: &Refusal, with: Value| {
            let response = refusal.http_response(&ProblemContext { rules: &rules(&written), epoch, pages });
            json!({
                "code": refusal.code(),
                "with": with,
                "rules": written,
                "epoch_header": epoch,
                "pages": pages,
                "gateway_only": GATEWAY_ONLY.contains(&refusal.code()),
                "status": response.status.as_u16(),
                "headers": lines(&response.headers),
                "body": String::from_utf8_lossy(&response.body),
            })
        };
        cases.extend(refusals().into_iter().map(|(refusal, with)| case(&refusal, with)));
        let model = Refusal::StoreRefused { detail: String::new() };
        cases.push(as_body_consumed(case(&model, json!({})), &model));
    }
    let about = "Every problem of a protected service except those of sagas, with its exact body. `with` has the \
                 values that it is made of; `limit` decides between rate-limited and quota-exceeded.";
    check("problems.json", about, &json!({ "cases": cases }))
}

/// The layer cannot be mounted behind a body parser, so this crate has no `body-consumed`. It is `store-refused`, the
/// other problem of a wrong configuration, with other texts.
fn as_body_consumed(mut case: Value, model: &Refusal) -> Value {
    let detail = "the request body was read before it reached the idempotency middleware. The request was not \
                  executed: mount the middleware before the body parser";
    let body = case["body"].as_str().unwrap_or_default().replace(model.code(), "body-consumed");
    let body = body.replace(model.facts().title, "The request body was read before it could be compared");
    (case["code"], case["body"]) = (json!("body-consumed"), json!(body.replace(&model.detail(), detail)));
    case
}
