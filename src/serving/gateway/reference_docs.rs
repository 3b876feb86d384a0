//! Generates docs/reference/gateway.md from [`Settings`] and the table of metrics. The test fails if the page is
//! outdated; `REWRITE=1` writes it.

use std::fmt::Write as _;

use serde_json::Value;

use super::route_table::RouteTable;
use super::settings::{ClientTlsSettings, RetrySettings, RouteSettings, Settings};
use crate::base::clock::Monotonic;
use crate::base::golden_files;
use crate::base::telemetry::metrics::gateway::SECTIONS;

const HEAD: &str = "\
# The gateway's settings

<!-- Generated from src/serving/gateway/settings.rs by `REWRITE=1 make test ARGS=gateway_reference`. Do not edit. -->

`holdfast gateway --config FILE` reads a TOML file with these settings. With an unknown name or an invalid value the gateway does
not start; if the file changes while it runs, the previous settings stay in effect. The flags `--listen`, `--admin-listen` and
`--nodes` take precedence over the file. See also the [gateway guide](../guides/gateway.md) and an example,
[deploy/gateway/gateway.toml](../../deploy/gateway/gateway.toml).

A duration is a whole number with a unit: `500ms`, `30s`, `2m`, `1h`, `7d`. A relative path starts at the working directory.
";

/// Returns the table of a settings type: one row for each field, with its default.
fn rows(schema: &schemars::Schema, defaults: &Value, required: &[&str]) -> String {
    let mut text = "| setting | meaning | default |\n|---|---|---|\n".to_owned();
    let properties = schema.as_value().get("properties").and_then(Value::as_object).cloned().unwrap_or_default();
    let names = defaults.as_object().expect("JSON object").keys();
    for name in names.filter(|name| !["route", "retry"].contains(&name.as_str())) {
        let meaning =
            properties[name]["description"].as_str().expect("every setting has a description").replace('\n', " ");
        let default = match &defaults[name] {
            _ if required.contains(&name.as_str()) => "required".to_owned(),
            Value::Null => String::new(),
            Value::String(text) => format!("`{text:?}`"),
            other @ (Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_)) => format!("`{other}`"),
        };
        let _infallible = writeln!(text, "| `{name}` | {meaning}. | {default} |");
    }
    text
}

fn page() -> String {
    let value = |value: Result<Value, serde_json::Error>| value.expect("settings serialize to JSON");
    let settings = value(serde_json::to_value(Settings::default()));
    let route = value(serde_json::to_value(RouteSettings::new("", Vec::new())));
    let retry = value(serde_json::to_value(RetrySettings::default()));
    let tls = value(serde_json::to_value(ClientTlsSettings::default()));
    let mut text = HEAD.to_owned();
    for (title, rows) in [
        ("Gateway", rows(&schemars::schema_for!(Settings), &settings, &[])),
        ("`[[route]]`", rows(&schemars::schema_for!(RouteSettings), &route, &["path", "upstream"])),
        ("`[route.retry]`", rows(&schemars::schema_for!(RetrySettings), &retry, &[])),
        ("`[store_tls]` and `[route.tls]`", rows(&schemars::schema_for!(ClientTlsSettings), &tls, &[])),
    ] {
        let _infallible = write!(text, "\n## {title}\n\n{rows}");
    }
    text.push_str("\nA `[[route]]` setting without a default follows the store's policy, or does not apply.\n");
    for section in SECTIONS {
        let _infallible = write!(
            text,
            "\n## Metrics: {}\n\n| metric | kind | labels | meaning |\n|---|---|---|---|\n",
            section.title
        );
        for metric in section.metrics {
            let labels: Vec<String> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
            let (name, kind, help) = (metric.name, metric.kind.name(), metric.help);
            let _infallible = writeln!(text, "| `{name}` | {kind} | {} | {help} |", labels.join(", "));
        }
    }
    text.push_str("\nThe gateway also has the metrics of the [process](metrics.md#process), and `holdfast_tls_*` and `holdfast_plaintext_*`.\n");
    text
}

#[test]
fn gateway_reference() -> anyhow::Result<()> {
    golden_files::check("docs/reference/gateway.md", &page())
}

#[test]
fn the_example_is_a_sound_file() {
    let text = include_str!("../../../deploy/gateway/gateway.toml");
    let settings = Settings::parse("gateway.toml", text).expect("valid settings");
    let table = RouteTable::new(&settings, None, Monotonic::at(std::time::Duration::ZERO)).expect("valid routes");
    assert_eq!(table.routes().len(), 3);
}
