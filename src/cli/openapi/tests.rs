use clap::Parser as _;
use holdfast_client::http::Refusal;
use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::rules::policy::set::Source as PolicySource;

const CHARGES: &str = "[policy.a]\nendpoints = ['POST /v1/charges*']\nseverity = 'critical'\nstage = 'required'";
const OFF: &str = "[policy.a]\nendpoints = ['*']\nseverity = 'low'\nstage = 'observe'";

/// Written by hand, with the forms that a parser and a printer would not keep.
const YAML: &str = "\
# The shop.
openapi: 3.0.3
info: {title: Café, version: 1.10}
servers:
- url: https://shop.example/v1
paths:
  /charges:
    get:
      responses: &errors
        404: {description: none}   # shared
    post:
      description: |
        Charges a card.

      parameters:
      - {name: dry, in: query, schema: {type: integer, maximum: 18446744073709551616}}  # a test
      responses:
        201:
          description: >
            Charged.
        <<: *errors
        422:
          $ref: '#/components/responses/Invalid'
  # Refunds follow.
  /charges/{id}/refunds:
    parameters:
      - {name: idempotency-key, in: header}
    post: &refund
      responses:
        2XX: {description: refunded}
        default:
          description: failed
          content:
            '*/*':
              schema: {type: object}
  /gifts:
    post: *refund
components:
  responses:
    Invalid:
      description: invalid
      content:
        application/json:
          schema:
            $ref: '#/components/schemas/Error'
";

#[derive(clap::Parser)]
struct Line {
    #[command(flatten)]
    flags: OpenApi,
}

fn stated(text: &str, policy: &str, flags: &str) -> anyhow::Result<String> {
    let line = Line::try_parse_from(format!("openapi - --policies - {flags}").split_whitespace())?;
    let policies = PolicySet::parse(&[PolicySource { name: "a.toml", text: policy }]).unwrap();
    let source = Source::parse(text)?;
    splice::rewrite(&source, &line.flags.describe(source.value(), &policies)?.value)
}

fn value_of(text: &str) -> Value {
    Source::parse(text).unwrap().value().clone()
}

#[test]
fn a_protected_operation_gets_its_key_its_headers_and_each_refusal() {
    let document = value_of(&stated(YAML, CHARGES, "--profile ietf").unwrap());
    let charge = &document["paths"]["/charges"]["post"];
    assert_eq!(charge["x-holdfast"], json!({ "keyRequired": true, "retentionSeconds": 604_800 }));
    let key = &charge["parameters"][1];
    assert_eq!((&key["name"], &key["required"]), (&json!("Idempotency-Key"), &json!(true)));
    assert!(key["description"].as_str().unwrap().contains("for 7 days"));
    let statuses: Vec<_> = charge["responses"].as_object().unwrap().keys().map(String::as_str).collect();
    assert_eq!(statuses.join(" "), "201 400 401 404 408 409 422 429 500 502 503 504");
    assert!(charge["responses"]["201"]["headers"]["Idempotent-Replayed"].is_object());
    let problem = json!({ "$ref": "#/components/schemas/HoldfastProblem" });
    let union = json!({ "anyOf": [problem, { "$ref": "#/components/schemas/Error" }] });
    assert_eq!(charge["responses"]["422"]["content"]["application/json"]["schema"], union);

    let refund = &document["paths"]["/charges/{id}/refunds"]["post"];
    let own_header = json!([{ "name": "idempotency-key", "in": "header", "required": true, "x-holdfast-added": true }]);
    assert_eq!(refund["parameters"], own_header);
    let under_default = json!({ "*/*": { "schema": { "anyOf": [problem, { "type": "object" }] } } });
    assert_eq!(refund["responses"]["409"]["$ref"], "#/components/responses/Holdfast409_Default");
    assert_eq!(document["components"]["responses"]["Holdfast409_Default"]["content"], under_default);
    let before = value_of(YAML);
    for unprotected in ["/paths/~1gifts", "/paths/~1charges/get", "/components/responses/Invalid"] {
        assert_eq!(document.pointer(unprotected), before.pointer(unprotected));
    }
}

#[test]
fn the_rest_of_the_text_stays_and_a_second_run_changes_nothing() {
    let once = stated(YAML, CHARGES, "").unwrap();
    let mut rest = once.as_str();
    for line in YAML.lines().filter(|line| !line.contains("*refund") && !line.contains("2XX")) {
        rest = rest.split_once(line).unwrap_or_else(|| panic!("{line:?} is missing in\n{once}")).1;
    }
    assert_eq!(stated(&once, CHARGES, "").unwrap(), once);
}

#[test]
fn a_schema_keeps_its_text_in_a_union_and_its_values_in_a_copy() {
    let schema = "type: object  # ours\n                example: {z: .5, a: 0xFF, id: !!str 12}\n                enum:\n                - +1";
    let response = format!("content:\n            application/json:\n              schema:\n                {schema}");
    let text = format!(
        "openapi: 3.1.0\npaths:\n  /v1/charges:\n    post:\n      responses:\n        400:\n          {response}\n        5XX:\n          {response}\n"
    );
    let described = stated(&text, CHARGES, "").unwrap();
    assert!(described.contains(&format!("- {}", schema.replace('\n', "\n    "))), "{described}");
    let copy = "/components/responses/Holdfast503_Default/content/application~1json/schema/anyOf/1/example";
    assert_eq!(value_of(&described).pointer(copy), Some(&json!({ "z": 0.5, "a": 255, "id": "12" })));
    assert_eq!(stated(&described, OFF, "").unwrap(), text);
}

#[test]
fn the_result_does_not_depend_on_earlier_runs() {
    let value = value_of(YAML);
    for text in [YAML.to_owned(), value.to_string(), format!("{value:#}"), format!("{value:#}").replace("  ", "\t")] {
        let earlier = stated(&text, CHARGES, "--profile oasis --in-flight locked").unwrap();
        assert!(earlier.contains("Repeatability-First-Sent") && earlier.contains("423"));
        let policy = CHARGES.replace("required", "optional");
        let [again, fresh] = [&earlier, &text].map(|text| value_of(&stated(text, &policy, "--profile ietf").unwrap()));
        assert_eq!(again, fresh);
        let removed = stated(&earlier, OFF, "").unwrap();
        assert_eq!(value_of(&removed), value);
        assert!(text == YAML || (removed == text && serde_json::from_str::<Value>(&earlier).is_ok()), "{removed}");
    }
}

#[test]
fn only_the_named_methods_and_operations_that_are_not_exempt_are_described() {
    let text = "openapi: 3.1.0\npaths:\n  /a:\n    put:\n      responses:\n    post:\n      x-holdfast: false\n";
    let all = "[policy.a]\nendpoints = ['*']\nseverity = 'high'";
    assert_eq!(stated(text, all, "").unwrap(), text);
    let item = &value_of(&stated(text, all, "--methods post,put").unwrap())["paths"]["/a"];
    assert_eq!(
        (&item["put"]["parameters"][0]["required"], &item["post"]),
        (&json!(false), &json!({ "x-holdfast": false }))
    );
}

#[test]
fn every_refusal_that_an_operation_can_get_is_described() {
    let described: Vec<_> = components::possible_refusals().iter().map(Refusal::code).collect();
    let others: Vec<_> = Refusal::CODES.into_iter().filter(|code| !described.contains(code)).collect();
    assert_eq!(others, ["route-unknown", "tunnel-refused"]);
}

#[test]
fn a_document_that_cannot_be_described_says_why() {
    let aliases: String = (1..30).map(|n| format!("a{n}: &a{n} [*a{0}, *a{0}]\n", n - 1)).collect();
    for (text, expected) in [
        ("swagger: '2.0'", "convert it to version 3"),
        ("", "it is empty"),
        ("openapi: 3\n---\nopenapi: 3", "several YAML documents"),
        ("{\"openapi\": 3,\n\"paths\": {", "line 2"),
        ("openapi: 3\npaths: {/v1/charges: {post: {responses: {409: {$ref: a.yaml}}}}}", "bundle the document"),
        ("openapi: 3\npaths: {/v1/charges: {post: {}}, /b: {$ref: '#/paths/~1v1~1charges'}}", "two policies"),
        (format!("a0: &a0 {}\n{aliases}", "x".repeat(64_000)).as_str(), "with its aliases expanded"),
        (format!("{}{}", "[".repeat(250), "]".repeat(250)).as_str(), "levels deep"),
    ] {
        let error = format!("{:#}", stated(text, CHARGES, "").unwrap_err());
        assert!(error.contains(expected), "{error}");
    }
}

fn documents() -> impl Strategy<Value = Value> {
    let leaf =
        prop_oneof![Just(Value::Null), any::<i8>().prop_map(Value::from), "[-no:# é\n'\"]{0,3}".prop_map(Value::from)];
    let value = leaf.prop_recursive(4, 24, 3, |inner| {
        let members = prop::collection::btree_map("[ab2]", inner.clone(), 0..4);
        prop_oneof![
            prop::collection::vec(inner, 0..3).prop_map(Value::from),
            members.prop_map(|members| json!(members))
        ]
    });
    value.prop_map(|value| json!({ "a": value }))
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn any_text_can_be_given_any_value(old in documents(), new in documents()) {
        let blocks = splice::rewrite(&Source::parse("a:\n").unwrap(), &old).unwrap();
        for (text, is_json) in [(blocks, false), (old.to_string(), true), (format!("{old:#}"), true)] {
            let written = splice::rewrite(&Source::parse(&text).unwrap(), &new);
            let written = written.map_err(|error| TestCaseError::fail(format!("{error}: {text}")))?;
            let read: Value = if is_json { serde_json::from_str(&written)? } else { serde_saphyr::from_str(&written)? };
            prop_assert_eq!(&read, &new);
        }
    }
}
