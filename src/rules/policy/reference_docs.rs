//! Generates docs/reference/policies.md and docs/reference/policy.schema.json from [`Document`] and the lint's codes.
//! Tests fail when the files are outdated, and `REWRITE=1` writes them.

use std::fmt::Write as _;

use serde_json::Value;

use crate::base::golden_files;
use crate::base::limits;
use crate::base::time::Span;
use crate::rules::policy::Severity;
use crate::rules::policy::document::{Document, FIELDS};
use crate::rules::policy::exemption::ChecklistRow;
use crate::rules::policy::lint::Code;
use crate::rules::policy::schema::schema;
use crate::rules::policy::set::{PolicySet, Source};

const HEAD: &str = "\
# Policies

<!-- Generated from src/rules/policy by `REWRITE=1 make test ARGS=policies_reference`. Do not edit. -->

A **policy** defines what the store guarantees for the idempotency keys of some endpoints. Policies are TOML files. Keep them in your
repository, check them with `holdfast ctl policy lint`, and apply them with `holdfast ctl policy apply`
([how to roll them out](../guides/policies.md)).

**Who applies which field:** the store applies `on_lapse`, `lease`, `retention`, `fingerprint` and `limits` to keys that are granted from
then on, and with [several regions](../guides/regions.md) also `consistency` and `fail`. It applies `response.outcome_only`,
`response.leave_out` and `response.leave_out_headers` to responses that are stored from then on.
The [gateway](../guides/gateway.md) applies `stage`, `fail` and the rest of `response.*`, which the store only keeps.
An endpoint without a policy has the defaults of the setting `severity`
([configuration](configuration.md)).

```toml
[policy.charges]                     # name: 1 to 64 of A-Z a-z 0-9 _ -
endpoints = [\"POST /v1/charges\", \"POST /v1/accounts/{accountId}/charges\"]
severity = \"critical\"
stage = \"required\"
owner = \"payments on call\"
retry_window = \"3d\"

[policy.charges.fingerprint]
leave_out = [\"/metadata/sent_at\"]

[policy.writes]
endpoints = [\"POST /v1/*\"]
severity = \"high\"
```

`endpoints` and `severity` are required. All other fields have the default of the severity if they are omitted. An unknown field is an
error. `deploy/policies/payments.toml` is a longer example. For editors and other tools there is [a JSON Schema](policy.schema.json).

## Which policy an endpoint gets

Exactly one policy applies to an endpoint, the most specific one:

1. A policy for the tenant precedes one for all tenants.
2. The exact name of the endpoint precedes a pattern.
3. The pattern with more characters, not counting its `*` and each `{name}`, precedes the one with fewer. If the numbers are equal, the
   pattern without a `*` comes first.
4. Of two equally specific policies, the one with the worse severity applies. `lint` warns of them. Two patterns that have a `*` and no
   `{name}` are refused if an endpoint matches both.

The order of policies and files has no effect. Policies are not merged: a field that the most specific policy omits is not taken from
another one that matches too. An endpoint without a policy has the defaults of the node's setting `severity`, or those of `high` if a
command reads files and calls no node.

| in a pattern | matches | matches `POST /v1/accounts/42/charges` |
|---|---|---|
| `{accountId}`, as in OpenAPI; also `:accountId` and `<accountId>` | one segment of the path; the name has no effect | `POST /v1/accounts/{accountId}/charges` |
| `*`, at most once | any characters, including `/` and none | `POST /v1/accounts/*` |

The name of an endpoint consists of the method and the path of the request ([tower layer](../guides/tower.md)) or of its route
([gateway](../guides/gateway.md)): the pattern above also matches a route with the name `POST /v1/accounts/{id}/charges`. The case of
the method and blanks around it have no effect, nor has a final `/` if there is no `*`. The query is not part of the name.

`holdfast ctl policy explain ENDPOINT --tenant TENANT` shows which policy applies, and the source of each value. With `--file FILE` it
reads policy files and calls no node.
";

/// The properties of the schema in the order of [`FIELDS`], each with the field's full name.
fn properties() -> Vec<(String, Value)> {
    let schema = schema();
    let document = &schema["$defs"]["Document"]["properties"];
    let section = |name: &str| {
        let target = document[name]["$ref"].as_str().unwrap_or_default().trim_start_matches('#').to_owned();
        schema.pointer(&target).map(|section| section["properties"].clone()).unwrap_or_default()
    };
    let of = |field: &&str| match field.split_once('.') {
        Some((group, name)) => section(group)[name].clone(),
        None => document[*field].clone(),
    };
    ["endpoints", "tenants"].iter().chain(&FIELDS).map(|field| ((*field).to_owned(), of(field))).collect()
}

/// Describes the allowed values of a field, from its schema.
fn values(field: &str, property: &Value, schema: &Value) -> String {
    let definition = property["$ref"].as_str().and_then(|target| schema.pointer(target.trim_start_matches('#')));
    let choices = definition.and_then(|definition| definition["oneOf"].as_array());
    if let Some(choices) = choices {
        return choices
            .iter()
            .filter_map(|choice| choice["const"].as_str())
            .map(|name| format!("`{name}`"))
            .collect::<Vec<_>>()
            .join(", ");
    }
    let to = |least: u64, most: u64| format!("{} to {}", Span::from_ms(least), Span::from_ms(most));
    match (field, property["type"].as_str()) {
        ("lease", _) => to((*limits::LEASE_MS.start()).into(), (*limits::LEASE_MS.end()).into()),
        ("retention" | "retry_window", _) => to(*limits::RETENTION_MS.start(), *limits::RETENTION_MS.end()),
        ("exempt", _) => {
            let rows = ChecklistRow::ALL.map(|row| format!("`{}`", row.as_str())).join(", ");
            format!("[a table](governance.md#exemptions) for each of {rows}")
        }
        (_, Some("boolean")) => "`true`, `false`".to_owned(),
        (_, Some("integer")) => format!("{} to {}", property["minimum"], property["maximum"]),
        (_, Some("array")) => {
            format!("{} to {} texts", property["minItems"].as_u64().unwrap_or_default(), property["maxItems"])
        }
        (_, Some("string")) => format!("{} to {} bytes", property["minLength"], property["maxLength"]),
        (_, other) => panic!("{field} has the type {other:?}: describe its values here"),
    }
}

fn shown(value: &Value) -> String {
    match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => format!("`{text}`"),
        Value::Array(items) => items.iter().map(shown).collect::<Vec<_>>().join(", "),
        Value::Bool(_) | Value::Number(_) | Value::Object(_) => format!("`{value}`"),
    }
}

/// Formats the default: one value, or one for each severity.
fn default_of(field: &str) -> String {
    let of = |severity| {
        let values = Document::defaults(severity).values();
        values.into_iter().find(|(name, _)| *name == field).map(|(_, value)| shown(&value)).unwrap_or_default()
    };
    let defaults = Severity::ALL.map(of);
    match defaults.iter().all(|default| Some(default) == defaults.first()) {
        true => defaults.first().cloned().unwrap_or_default(),
        false => Severity::ALL
            .iter()
            .zip(&defaults)
            .map(|(severity, value)| format!("{severity} {value}"))
            .collect::<Vec<_>>()
            .join(", "),
    }
}

fn page() -> String {
    let schema = schema();
    let mut text = HEAD.to_owned();
    text.push_str(
        "\n## Fields\n\nA field with a dot belongs to the table of that name, such as `[policy.charges.limits]`. A \
         duration is a whole\nnumber with a unit: `500ms`, `30s`, `2m`, `1h`, `7d`.\n\n",
    );
    text.push_str("| field | meaning | values | default |\n|---|---|---|---|\n");
    for (field, property) in properties() {
        let meaning = property["description"].as_str().unwrap_or_default();
        let default = match field.as_str() {
            "endpoints" | "severity" => "required".to_owned(),
            "tenants" => "all tenants".to_owned(),
            _ => default_of(&field),
        };
        let values = values(&field, &property, &schema);
        let _infallible = writeln!(text, "| `{field}` | {meaning}. | {values} | {default} |");
    }
    text.push('\n');
    for section in ["fingerprint", "response", "limits"] {
        let meaning = schema["$defs"]["Document"]["properties"][section]["description"].as_str().unwrap_or_default();
        let _infallible = writeln!(text, "* `{section}`: {meaning}.");
    }
    for (title, name) in [
        ("severity", "Severity"),
        ("stage", "Stage"),
        ("consistency", "Consistency"),
        ("fail", "FailMode"),
        ("on_lapse", "OnLapse"),
        ("callers", "Callers"),
    ] {
        let _infallible = writeln!(text, "\n### `{title}`\n\n| value | meaning |\n|---|---|");
        for choice in schema["$defs"][name]["oneOf"].as_array().into_iter().flatten() {
            let meaning = choice["description"].as_str().unwrap_or_default();
            let _infallible = writeln!(text, "| `{}` | {meaning} |", choice["const"].as_str().unwrap_or_default());
        }
    }
    text.push_str(
        "\n## What `lint` finds\n\n`holdfast ctl policy lint FILE…` exits with 1 if it finds an error. Files that are \
         not valid have the code `refused`.\n\n",
    );
    text.push_str("| code | level | meaning |\n|---|---|---|\n");
    for code in Code::ALL {
        let _infallible = writeln!(text, "| `{}` | {} | {}. |", code.as_str(), code.level().as_str(), code.meaning());
    }
    text
}

#[test]
fn policies_reference() -> anyhow::Result<()> {
    golden_files::check("docs/reference/policies.md", &page())
}

#[test]
fn policies_reference_schema() -> anyhow::Result<()> {
    golden_files::check("docs/reference/policy.schema.json", &format!("{:#}\n", schema()))
}

#[test]
fn the_example_of_the_page_is_sound() {
    let text = HEAD.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap_or_default();
    let set = PolicySet::parse(&[Source { name: "example", text }]);
    assert_eq!(set.map(|set| crate::rules::policy::lint::lint(&set)), Ok(Vec::new()));
}
