//! Scenarios of the conformance suite that repeat findings, and expect one effect. sdk/conformance/scenarios/README.md
//! has their format.
//!
//! They are written as text, because the first member of a step names it, and `serde_json` sorts members.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::findings::{Finding, Kind};
use crate::base::ids::TenantId;
use crate::rules::policy::document::CompletePolicy;
use crate::rules::reservation::record::OnLapse;

/// The fields of a policy that decide whether a key is granted again.
const POLICY_FIELDS: [&str; 3] = ["on_lapse", "response.statuses", "response.skip_statuses"];

const SEND: &str = r#"{"send": {}, "expect": {}}"#;
const SEND_WITHOUT_RESPONSE: &str = r#"{"send": {}, "expect": {"complete": {"@one_of": [true, false]}}}"#;
const START: &str = r#"{"start": {}, "as": "first"}"#;
const AWAIT_EFFECT: &str = r#"{"effects": 1}"#;
const AWAIT_END_OF_GRANT: &str = r#"{"record": {"state": {"@not": "held"}}}"#;
/// More than twice the lease under which the suite runs an incident.
const OUTLAST_LEASE: &str = r#"{"let_pass_ms": 4500}"#;
const LET_FINISH: &str = r#"{"open": "go"}"#;
const FINISH: &str = r#"{"finish": "first", "expect": {}}"#;

/// How a scenario repeats a kind of finding.
struct Script {
    says: &'static str,
    /// The mount, which selects the options of the middleware.
    mount: &'static str,
    /// What the handler does after its first effect.
    first_answer: &'static str,
    steps: &'static [&'static str],
}

/// Returns one scenario for each endpoint and kind of finding that a scenario can repeat, as JSON.
pub(super) fn derive(tenant: &TenantId, findings: &[Finding<'_>]) -> Vec<String> {
    let (mut scenarios, mut seen) = (Vec::new(), BTreeSet::new());
    for Finding { of, kind, .. } in findings {
        let Some((script, record)) = script(*kind).zip(of.record()) else { continue };
        if !seen.insert((&record.endpoint, *kind)) {
            continue;
        }
        let policy = of.policies.first().and_then(|then| then.as_ref().ok()).map(|then| &then.complete);
        let incident = json!({ "tenant": tenant.as_str(), "endpoint": record.endpoint, "policy": policy.map(fields) });
        let mut members = vec![
            format!(r#""rule": "incident-{}-{}""#, scenarios.len() + 1, kind.as_str()),
            format!(r#""says": "{}""#, script.says),
            format!(r#""incident": {incident}"#),
        ];
        if *kind == Kind::Released {
            members.push(format!(r#""each": {{"status": {:?}}}"#, released_statuses(policy)));
        }
        members.extend([
            format!(r#""request": {{"path": "/{}/incident"}}"#, script.mount),
            format!(r#""handler": [{}, {{}}]"#, script.first_answer),
            format!("\"steps\": [\n        {}\n      ]", script.steps.join(",\n        ")),
            r#""effects": 1"#.to_owned(),
        ]);
        scenarios.push(format!("    {{\n      {}\n    }}", members.join(",\n      ")));
    }
    scenarios
}

/// Returns a file of the suite with these scenarios.
pub(super) fn group(scenarios: &[String]) -> String {
    format!("{{\n  \"group\": \"Incident\",\n  \"scenarios\": [\n{}\n  ]\n}}\n", scenarios.join(",\n"))
}

const fn script(kind: Kind) -> Option<Script> {
    Some(match kind {
        Kind::Lapsed => Script {
            says: "An attempt has its effect and ends without an outcome. The retry after its lease is not executed.",
            mount: "plain",
            first_answer: r#"{"throw": true}"#,
            steps: &[SEND_WITHOUT_RESPONSE, AWAIT_END_OF_GRANT, SEND],
        },
        Kind::Overtaken => Script {
            says: "An attempt still works when its lease expires. The retry is not executed.",
            mount: "hasty",
            first_answer: r#"{"after": "go"}"#,
            steps: &[START, AWAIT_EFFECT, AWAIT_END_OF_GRANT, SEND, LET_FINISH, FINISH],
        },
        Kind::NotExtended => Script {
            says: "An attempt works longer than one lease. The retry meanwhile is not executed.",
            mount: "impatient",
            first_answer: r#"{"after": "go"}"#,
            steps: &[START, AWAIT_EFFECT, OUTLAST_LEASE, SEND, LET_FINISH, FINISH],
        },
        Kind::Released => Script {
            says: "An attempt has its effect and responds with a status that was released. The retry is not executed.",
            mount: "plain",
            first_answer: r#"{"status": "${status}"}"#,
            steps: &[SEND, AWAIT_END_OF_GRANT, SEND],
        },
        Kind::Resumed
        | Kind::Resolved
        | Kind::Late
        | Kind::Epochs
        | Kind::Conflict
        | Kind::SameRequest
        | Kind::Unfinished
        | Kind::HistoryCut
        | Kind::NoRecord
        | Kind::Unknown
        | Kind::Nothing => return None,
    })
}

/// The statuses to try for a released attempt, whose own is not stored. If the policy does not explain the release by
/// a failure, the middleware may also have released a success.
fn released_statuses(policy: Option<&CompletePolicy>) -> &'static [u16] {
    match policy.map(|policy| &policy.contract) {
        Some(contract)
            if contract.on_lapse == OnLapse::Regrant && !contract.statuses.always_stored().contains(&500) =>
        {
            &[500]
        }
        Some(_) | None => &[500, 201],
    }
}

fn fields(policy: &CompletePolicy) -> Value {
    policy.document.values().into_iter().filter(|(field, _)| POLICY_FIELDS.contains(field)).collect()
}
