//! What is the same for all protected operations: the key's parameters, the headers of a response, and the refusals.

use std::collections::BTreeMap;

use holdfast_client::http::{Limit, Profile, Refusal, Rules, Unavailable};
use holdfast_client::keys::MAX_KEY_BYTES;
use serde_json::{Map, Value, json};

use super::terms::{Exceptions, Terms};

/// The beginning of the name of each component that is added.
pub(super) const PREFIX: &str = "Holdfast";
pub(super) const PROBLEM_TYPE: &str = "application/problem+json";

/// Response headers: the name, whether a success has it, and its meaning.
const HEADERS: [(&str, bool, &str); 5] = [
    (
        "Idempotency-Status",
        true,
        "`executed` or `replayed` if the response is stored. With any other value, a retry may be executed again.",
    ),
    ("Idempotent-Replayed", true, "`true` if this is the stored response of an earlier request with this key."),
    ("Idempotency-Expires", true, "When the key is forgotten, in RFC 3339. After that it is executed as a new one."),
    ("Repeatability-Result", true, "`accepted` if the request is executed once, however often it is repeated."),
    ("Retry-After", false, "The seconds to wait before a retry with the same key."),
];

/// A reference to an added component.
pub(super) fn reference(section: &str, name: &str) -> Value {
    json!({ "$ref": format!("#/components/{section}/{}", component_name(name)) })
}

pub(super) fn component_name(name: &str) -> String {
    format!("{PREFIX}{}", name.replace('-', ""))
}

/// The headers that a caller sends.
pub(super) fn parameters(terms: Terms, profile: Profile) -> Vec<Value> {
    let header = |name: &str, description: &str, schema: Value| json!({ "name": name, "in": "header", "required": terms.is_key_required, "description": description, "schema": schema });
    let key = format!(
        "A unique value for each operation, such as a UUID. Send the same key and the same request with every retry: \
         for {} {}",
        in_words(terms.retention_ms),
        promise(terms.exceptions)
    );
    let schema = json!({ "type": "string", "minLength": 1, "maxLength": MAX_KEY_BYTES });
    match profile {
        Profile::Default | Profile::Ietf | Profile::Stripe => vec![header("Idempotency-Key", &key, schema)],
        Profile::Oasis => {
            let first_sent = "When the request was first sent, as an HTTP date. It is required with a key.";
            let first_sent = header("Repeatability-First-Sent", first_sent, json!({ "type": "string" }));
            vec![header("Repeatability-Request-ID", &key, schema), first_sent]
        }
    }
}

/// The definitions of the headers of a success, or else of a refusal, by their names.
pub(super) fn headers(of_success: bool, profile: Profile) -> impl Iterator<Item = (&'static str, Value)> {
    let is_sent = move |name: &str| name != "Repeatability-Result" || profile == Profile::Oasis;
    let sent =
        HEADERS.into_iter().filter(move |(name, is_of_success, _)| *is_of_success == of_success && is_sent(name));
    sent.map(|(name, _, description)| (name, json!({ "description": description, "schema": { "type": "string" } })))
}

/// The schema of a refusal. `code` is no enumeration, since a generated client would crash on a code of a later release.
pub(super) fn problem() -> Value {
    // A status that the service describes itself keeps its description, so only this list has all codes.
    let code = format!("The stable name of the problem. {}", meanings(&possible_refusals()));
    let retryable = "Whether to retry soon, with the same key. `false` does not mean that the request has failed. After \
                     `outcome-unknown` it may have been executed: keep the key, and retry much later. After \
                     `other-caller` and `handler-failed` look its result up. After `replay-unavailable` it was executed.";
    let member = |kind: &str, description: &str| json!({ "type": kind, "description": description });
    json!({
        "description": "A refusal that concerns the idempotency key, as in RFC 9457.",
        "type": "object",
        "required": ["type", "title", "status", "detail", "code", "retryable"],
        "properties": {
            "type": member("string", "A URI reference for the kind of problem."),
            "title": member("string", "A short description."),
            "status": member("integer", "The HTTP status."),
            "detail": member("string", "What happened, and what to do."),
            "code": member("string", &code),
            "retryable": member("boolean", retryable),
        },
    })
}

/// The responses with which a protected operation can be refused, by their statuses.
pub(super) fn refusals(rules: &Rules) -> BTreeMap<String, Value> {
    let mut by_status = BTreeMap::<String, Vec<Refusal>>::new();
    for refusal in possible_refusals() {
        by_status.entry(refusal.status(rules).as_str().to_owned()).or_default().push(refusal);
    }
    let response = |refusals: Vec<Refusal>| {
        let mut response = Map::new();
        response.insert("description".to_owned(), meanings(&refusals).into());
        response.insert("content".to_owned(), json!({ PROBLEM_TYPE: { "schema": reference("schemas", "Problem") } }));
        if refusals.iter().any(|refusal| refusal.retry_after_ms().is_some()) {
            response.insert("headers".to_owned(), json!({ "Retry-After": reference("headers", "Retry-After") }));
        }
        Value::Object(response)
    };
    by_status.into_iter().map(|(status, refusals)| (status, response(refusals))).collect()
}

/// One refusal of each kind that a request for a described operation can get. Their details are not used.
pub(super) fn possible_refusals() -> Vec<Refusal> {
    let (detail, retry_after_ms, limit_ms) = (String::new, 0, 0);
    let limit = Limit { name: String::new(), quota: None, retry_after_ms };
    vec![
        Refusal::KeyMissing,
        Refusal::KeyInvalid { detail: detail() },
        Refusal::TenantMissing,
        Refusal::RequestUnreadable,
        Refusal::RequestTimeout { limit_ms },
        Refusal::KeyReused,
        Refusal::NotComparable,
        Refusal::OtherCaller,
        Refusal::HandlerFailed,
        Refusal::InProgress { retry_after_ms },
        Refusal::OutcomeUnknown { attempt: 1 },
        Refusal::InDoubt { retry_after_ms },
        Refusal::Superseded { epoch: 1 },
        Refusal::StoreUnavailable { detail: detail(), retry_after_ms },
        Refusal::StoreRefused { detail: detail() },
        Refusal::KeyExpired,
        Refusal::RateLimited(limit.clone()),
        Refusal::QuotaExceeded(limit),
        Refusal::ReplayUnavailable { why: Unavailable::Streaming, status: http::StatusCode::OK, sha256: None },
        Refusal::RequestRefused { detail: detail() },
        Refusal::UpstreamUnreachable { retry_after_ms },
        Refusal::UpstreamTimeout { limit_ms },
        Refusal::UpstreamBroken,
        Refusal::GatewayOverloaded { retry_after_ms },
    ]
}

fn meanings(refusals: &[Refusal]) -> String {
    let line = |refusal: &Refusal| format!("`{}`: {}.", refusal.code(), refusal.facts().title);
    refusals.iter().map(line).collect::<Vec<_>>().join(" ")
}

/// What a retry gets within the retention, as the end of a sentence.
fn promise(exceptions: Exceptions) -> String {
    let Exceptions { has_no_replay, regrants, fails_open, is_local } = exceptions;
    let answer =
        if has_no_replay { "`replay-unavailable` in place of the first response" } else { "the first response" };
    let cases = [
        (regrants, "if the first attempt fails or breaks off before its response is stored"),
        (fails_open, "if the store of keys is unavailable or has lost a region"),
        (is_local, "if the retry reaches another region"),
    ];
    let cases: Vec<&str> = cases.into_iter().filter_map(|(applies, case)| applies.then_some(case)).collect();
    match cases.is_empty() {
        true => format!("it gets {answer}, and is not executed again."),
        false => format!("it gets {answer}. It may be executed again {}.", cases.join(", or ")),
    }
}

/// A retention in its largest whole unit.
fn in_words(ms: u64) -> String {
    let seconds = ms / 1_000;
    let units = [(86_400, "day"), (3_600, "hour"), (60, "minute")];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds.is_multiple_of(*length)).unwrap_or((1, "second"));
    match seconds / length {
        1 => format!("1 {unit}"),
        count => format!("{count} {unit}s"),
    }
}
