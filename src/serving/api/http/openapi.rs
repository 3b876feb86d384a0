//! `/openapi.json`, generated from the handlers and their types.

use bytes::Bytes;
use serde_json::{Value, json};
use utoipa::OpenApi;

use super::endings::{EndAnswer, WithdrawAnswer};
use super::responses::{
    CheckpointAnswer, ClaimAnswer, CompleteAnswer, ExtendAnswer, KeepAnswer, PeekAnswer, ReleaseAnswer, ReserveAnswer,
};
use super::schemas;

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Holdfast",
        description = "A multi-region replicated idempotency store: it grants the permission to execute the request with a key, and replays \
            the stored response to every retry.\n\n\
            A request whose schema allows additional properties may have members that the node does not know, such as those of a later \
            version. They are ignored, and the response header `Holdfast-Ignored` names them. One that looks like a misspelt known member \
            is refused. With the request header `Prefer: handling=strict` every unknown member is refused.",
    ),
    tags(
        (name = "reservations", description = "Calls on keys"),
        (name = "queries", description = "Keys and rules of a tenant"),
        (name = "conflicts", description = "Keys that were executed twice, or may have been"),
        (name = "traffic", description = "Counts of gateways and middleware"),
        (name = "admin", description = "Operation of one node"),
        (name = "docs", description = "Documentation of the API"),
    ),
    paths(
        super::reserve,
        super::endings::end,
        super::endings::withdraw,
        super::complete,
        super::release,
        super::extend,
        super::checkpoint,
        super::claim,
        super::resolve,
        super::lookup,
        super::peek,
        super::keep,
        super::queries::list_keys,
        super::queries::watch_keys,
        super::queries::contract,
        super::conflicts::list_conflicts,
        super::conflicts::take_conflict,
        super::conflicts::close_conflict,
        super::traffic::report_traffic,
        super::epochs,
        super::topology,
        super::status,
        super::rotate_cluster_key,
        super::accept_clock,
        super::healthz,
        super::metrics,
        super::document,
        super::error_index,
        super::error_page,
    ),
    components(schemas(ReserveAnswer, PeekAnswer, CompleteAnswer, ReleaseAnswer, ExtendAnswer, CheckpointAnswer, ClaimAnswer, KeepAnswer, EndAnswer, WithdrawAnswer)),
)]
struct Document;

/// Returns the document as JSON.
pub(super) fn document() -> Bytes {
    let mut document = serde_json::to_value(Document::openapi()).unwrap_or_default();
    for (name, choices) in exclusive_fields() {
        let schema = document.pointer_mut(&format!("/components/schemas/{name}")).and_then(Value::as_object_mut);
        if let Some(schema) = schema {
            schema.insert("oneOf".to_owned(), choices);
        }
    }
    add_security(&mut document);
    document.to_string().into()
}

/// Describes access tokens. They are optional here, because the setting `auth` decides.
fn add_security(document: &mut Value) {
    if let Some(components) = document.get_mut("components").and_then(Value::as_object_mut) {
        let description = "From `holdfast ctl token create`. A node with `auth = require` answers 401 without one.";
        let token = json!({ "type": "http", "scheme": "bearer", "description": description });
        components.insert("securitySchemes".to_owned(), json!({ "accessToken": token }));
    }
    if let Some(document) = document.as_object_mut() {
        document.insert("security".to_owned(), json!([{}, { "accessToken": [] }]));
    }
}

/// Rules that the types cannot express: which fields of a request exclude each other, what a Keep needs, and that the
/// endpoint's default name contains the path. A field that is null is absent.
fn exclusive_fields() -> [(&'static str, Value); 3] {
    let absent = json!({ "type": "null" });
    let (text, object) = (json!({ "type": "string" }), json!({ "type": "object" }));
    let named = json!({ "type": "string", "minLength": 1 });
    let path = json!({ "type": "string", "pattern": schemas::ENDPOINT_PATH_PATTERN });
    let naming = json!({ "type": "object", "properties": { "path": path } });
    let fingerprinted = json!([
        { "required": ["fingerprint"], "properties": { "fingerprint": text, "request": absent } },
        {
            "required": ["request", "endpoint"],
            "properties": { "request": object, "fingerprint": absent, "endpoint": named },
        },
        {
            "required": ["request"],
            "properties": { "request": naming, "fingerprint": absent, "endpoint": { "enum": [null, ""] } },
        },
    ]);
    let executed = json!({ "verdict": { "const": "executed" }, "envelope": { "type": "object" } });
    let not_executed = json!({ "verdict": { "const": "not_executed" }, "envelope": absent });
    let resolved = json!([{ "required": ["envelope"], "properties": executed }, { "properties": not_executed }]);
    let of_webhook = json!({ "kind": { "enum": ["signed_webhook", "unverified_webhook"] }, "fingerprint": text });
    let whole = json!({ "partial": { "const": false }, "path": { "type": "string", "pattern": "^/" } });
    let kept = json!([{ "properties": {
        "reserve": { "required": ["kind", "fingerprint"], "properties": of_webhook },
        "delivery": { "properties": whole },
    } }]);
    [("ReserveRequest", fingerprinted), ("ResolveRequest", resolved), ("KeepRequest", kept)]
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use crate::base::{clock, limits};
    use crate::serving::api::decode;
    use crate::serving::api::http::{extract, requests};

    fn document() -> Value {
        serde_json::from_slice(&super::document()).expect("json")
    }

    #[test]
    fn every_operation_has_a_tag_a_summary_and_a_response() {
        let document = document();
        let paths = document["paths"].as_object().expect("paths");
        assert_eq!(paths.len(), 29);
        for (path, operations) in paths {
            for (method, operation) in operations.as_object().expect("operations") {
                let name = format!("{method} {path}");
                assert!(operation["summary"].as_str().is_some_and(|summary| !summary.is_empty()), "{name}");
                assert!(operation["tags"][0].is_string(), "{name}");
                assert!(operation["responses"]["200"]["content"].is_object(), "{name}");
                assert_eq!(method == "post", operation["requestBody"].is_object(), "{name}");
            }
        }
    }

    /// The document contains every rule on fields that exclude each other, in an existing schema.
    #[test]
    fn choices_belong_to_existing_schemas() {
        let document = document();
        for (name, choices) in super::exclusive_fields() {
            assert_eq!(document["components"]["schemas"][name]["oneOf"], choices, "{name}");
        }
    }

    #[test]
    fn the_documented_bounds_are_those_of_the_store() {
        let document = document();
        let of = |schema: &str, field: &str, bound: &str| {
            let value = &document["components"]["schemas"][schema]["properties"][field][bound];
            value.as_u64().unwrap_or_else(|| panic!("{schema}.{field} has no {bound}"))
        };
        for schema in ["ReserveRequest", "ExtendRequest", "ClaimRequest"] {
            assert_eq!(of(schema, "lease_ms", "minimum"), u64::from(*limits::LEASE_MS.start()), "{schema}");
            assert_eq!(of(schema, "lease_ms", "maximum"), u64::from(*limits::LEASE_MS.end()), "{schema}");
        }
        assert_eq!(of("ReserveRequest", "wait_ms", "maximum"), u64::from(limits::MAX_WAIT_MS));
        assert_eq!(of("CompleteRequest", "retention_ms", "minimum"), *limits::RETENTION_MS.start());
        assert_eq!(of("CompleteRequest", "retention_ms", "maximum"), *limits::RETENTION_MS.end());
        assert_eq!(of("TrafficReport", "period_ms", "minimum"), u64::from(*limits::REPORT_PERIOD_MS.start()));
        assert_eq!(of("TrafficReport", "period_ms", "maximum"), u64::from(*limits::REPORT_PERIOD_MS.end()));
        assert_eq!(of("TrafficReport", "endpoints", "maxItems"), limits::MAX_REPORT_ENDPOINTS as u64);
        for schema in ["FingerprintedRequest", "EnvelopeInput"] {
            assert_eq!(of(schema, "headers", "maxItems"), limits::MAX_HEADERS as u64, "{schema}");
        }
    }

    #[test]
    fn the_documented_patterns_match_what_the_store_accepts() {
        let document = document();
        let pattern = |pointer: &str| {
            let pattern = document.pointer(&format!("/components/schemas/{pointer}/pattern")).and_then(Value::as_str);
            regex::Regex::new(pattern.unwrap_or_else(|| panic!("no pattern at {pointer}"))).expect("a pattern")
        };
        let [request, response] = ["RequestHeader", "ResponseHeader"].map(|of| pattern(&format!("{of}/prefixItems/0")));
        let most = "a".repeat(limits::MAX_HEADER_NAME_BYTES);
        for (name, in_request, in_response) in [
            (most.clone(), true, true),
            (format!("{most}a"), false, false),
            (most.replacen('a', ":", 1), true, false),
            (format!(":{most}"), false, false),
            (":".to_owned(), false, false),
            (String::new(), false, false),
        ] {
            assert_eq!((request.is_match(&name), response.is_match(&name)), (in_request, in_response), "{name}");
        }
        let path = pattern("ReserveRequest/oneOf/2/properties/request/properties/path");
        for (target, is_accepted) in [
            ("/", true),
            ("/v1/charges?to=é", true),
            ("/a \"b\"~#\n", true),
            ("", false),
            ("v1/charges", false),
            ("?/", false),
            ("/é", false),
            ("/a\tb?", false),
        ] {
            assert_eq!(path.is_match(target), is_accepted, "{target:?}");
            let request =
                serde_json::json!({ "tenant": "a", "key": "k", "request": { "method": "POST", "path": target } });
            let request = extract::parse_object::<requests::ReserveRequest>(
                request.to_string().as_bytes(),
                true,
                &mut Vec::new(),
            );
            let parsed = request.and_then(|request| decode::reserve(request.into_message()?, clock::monotonic()));
            assert_eq!(parsed.is_ok(), is_accepted, "{target:?}");
        }
    }
}
