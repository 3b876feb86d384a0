//! Prints the judgement of health that a node has made, for `holdfast ctl status` and `region`.

use holdfast_client::proto::v1;
use serde_json::json;

/// The lines on new keys and on further losses.
pub(super) fn summary(status: &v1::StatusResponse) -> String {
    let refusing = &status.refusing;
    let Some(health) = &status.health else { return String::new() };
    let grants = match health.new_keys.as_str() {
        "granted" => "accepted".to_owned(),
        "unknown" => "not known: a leader is changing, or has not reported its state".to_owned(),
        refused => format!("{refused}: {refusing}"),
    };
    let survives = if health.survives.is_empty() { "not known yet" } else { &health.survives };
    format!("new grants   {grants}\nsurvives     {survives}\n")
}

/// The findings, each after an empty line.
pub(super) fn findings(status: &v1::StatusResponse) -> String {
    let paragraph = |v1::Finding { urgent, summary, advice, runbook, .. }: &v1::Finding| {
        let level = if *urgent { "urgent" } else { "warning" };
        format!("\n{level}: {summary}\n  {advice}\n  runbook: {runbook}\n")
    };
    status.health.iter().flat_map(|health| &health.findings).map(paragraph).collect()
}

/// Whether a region answers the node. `None` if the node does not say.
pub(super) fn condition<'a>(status: &'a v1::StatusResponse, region: &str) -> Option<&'a str> {
    Some(&status.health.as_ref()?.regions.iter().find(|one| one.region == region)?.condition)
}

/// The judgement as JSON. `None` if the node makes none.
pub(super) fn document(status: &v1::StatusResponse) -> Option<serde_json::Value> {
    let health = status.health.as_ref()?;
    let finding = |v1::Finding { kind, urgent, summary, advice, runbook }: &v1::Finding| json!({ "kind": kind, "urgent": urgent, "summary": summary, "advice": advice, "runbook": runbook });
    Some(json!({
        "well": health.well,
        "new_keys": health.new_keys,
        "survives_node_loss": health.survives_node_loss,
        "survives_region_loss": health.survives_region_loss,
        "findings": health.findings.iter().map(finding).collect::<Vec<_>>(),
    }))
}
