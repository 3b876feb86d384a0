//! A planted fault for each row, requirement and question. Each changes its own line and no other, except lines that
//! include it by definition.

use std::collections::{BTreeMap, BTreeSet};

use super::organisation::During::{Both, ThisQuarter};
use super::organisation::{Organisation, column, days_ago, id};
use crate::reports::governance::evidence::ExerciseKind::{Drill, FailoverDrill, IncidentRehearsal};
use crate::rules::policy::exemption::ChecklistRow;

/// What is spoiled, the level that remains, and all lines that change: first the fault's own one.
type Fault = (fn(&mut Organisation), &'static str, &'static [&'static str]);

const CHECKLIST: &[Fault] = &[
    (|it| it.edit("reviews", "stage", "stage = \"optional\""), "L4", &["reviews key: fail"]),
    (|it| _ = it.send(Both, "reviews", "web/1.7", "no-key", 1), "L4", &["reviews key: fail"]),
    (|it| it.edit("reviews", "retry_window", ""), "L4", &["reviews retention: not measured"]),
    (|it| it.edit("reviews", "retry_window", "retry_window = \"6h\""), "L4", &["reviews retention: fail"]),
    (|it| it.edit("reviews", "retention", "retention = \"12h\""), "L4", &["reviews retention: fail"]),
    (|it| it.edit("reviews", "", "fingerprint.leave_out = [\"/amount\"]"), "L4", &["reviews payload: fail"]),
    (|it| it.edit("reviews", "", "fingerprint.headers = [\"date\"]"), "L4", &["reviews payload: fail"]),
    (|it| _ = it.send(Both, "reviews", "web/1.7", "request-not-comparable", 1), "L4", &["reviews payload: fail"]),
    (|it| it.edit("reviews", "", "response.statuses = [\"2xx\", \"5xx\"]"), "L4", &["reviews replay: fail"]),
    (|it| _ = it.send(Both, "reviews", "web/1.7", "replay-unavailable", 1), "L4", &["reviews replay: fail"]),
    (|it| _ = it.send(Both, "reviews", "web/1.7", "released", 2_000), "L4", &["reviews replay: fail"]),
    (|it| it.edit("reviews", "owner", ""), "L4", &["reviews owner: fail"]),
    // L2 includes the checklists of critical and high endpoints.
    (|it| it.edit("charges", "", "on_lapse = \"regrant\""), "L1", &["charges conflicts: fail", "checklist: fail"]),
    // An endpoint that is only observed requires no key either, whether its policy or its service says so.
    (|it| it.edit("reviews", "stage", "stage = \"observe\""), "L4", &["reviews conflicts: fail", "reviews key: fail"]),
    (
        |it| it.send(Both, "reviews", "web/1.7", "executed", 5).unprotected = 5,
        "L4",
        &["reviews conflicts: fail", "reviews key: fail"],
    ),
];

const MATURITY: &[Fault] = &[
    // A critical request that ran unprotected contradicts its stage as well.
    (
        |it| _ = it.send(Both, "charges", "app/4.1", "unprotected", 1),
        "below L1",
        &["critical_keys: fail", "charges key: fail", "checklist: fail"],
    ),
    (|it| it.edit("orders", "endpoints", "endpoints = [\"POST /v1/o*\"]"), "L1", &["named_policies: fail"]),
    (
        |it| it.edit("orders", "stage", "exempt.key = { reason = \"old tills\", until = 2027-03-31 }"),
        "L1",
        &["required: fail", "orders key: exempt"],
    ),
    (|it| it.edit("orders", "owner", ""), "L1", &["checklist: fail", "orders owner: fail"]),
    (|it| _ = it.send(Both, "reviews", "web/1.6", "key-missing", 500), "L1", &["keyed_requests: fail"]),
    (|it| it.scraped_at_unix_ms = Some(days_ago(1)), "L1", &["metrics: fail", "replay_rate_scraped: fail"]),
    (|it| _ = it.send(Both, "entries", "checkout/2.0", "executed", 300), "L2", &["child_keys: fail"]),
    (|it| it.edit("orders", "callers", ""), "L2", &["child_keys: not measured"]),
    (|it| _ = it.send(Both, "orders", "app/4.1", "key-reused", 400), "L2", &["conflict_rate: fail"]),
    (
        |it| it.oldest_conflicts_unix_ms = Some([(id("orders"), days_ago(7) - 1)].into()),
        "L2",
        &["open_conflicts: fail"],
    ),
    (|it| it.oldest_conflicts_unix_ms = None, "L2", &["open_conflicts: not measured"]),
    (|it| it.exercises.retain(|held| held.at_unix_ms < days_ago(30)), "L3", &["drill: fail"]),
    (
        |it| {
            it.exercises.retain(|held| held.kind != FailoverDrill);
            it.hold(FailoverDrill, 181, true, "");
        },
        "L3",
        &["failover_drill: fail"],
    ),
    (|it| it.exercises.retain(|held| held.kind != IncidentRehearsal), "L3", &["incident_rehearsal: not measured"]),
];

const QUARTER: &[Fault] = &[
    (|it| _ = it.send(ThisQuarter, "orders", "app/3.0", "key-missing", 40), "L4", &["keys: rising"]),
    (|it| _ = it.send(ThisQuarter, "orders", "app/4.2", "key-reused", 40), "L4", &["reuse: rising"]),
    // The checklist asks the same of the last days.
    (
        |it| _ = it.send(ThisQuarter, "reviews", "web/1.7", "key-expired", 3),
        "L4",
        &["retention: rising", "reviews retention: fail"],
    ),
    (|it| it.hold(Drill, 20, false, "replay: the body differs"), "L4", &["exercises: rising"]),
    // Without a policy, an endpoint has no stage, retry window or owner.
    (
        |it| _ = it.policies.remove("reviews"),
        "L4",
        &["policies_written: fail", "reviews key: fail", "reviews retention: not measured", "reviews owner: fail"],
    ),
    (|it| _ = it.send(Both, "reviews", "web/1.7", "in-progress", 200), "L4", &["client_retry_budget: fail"]),
    (
        |it| it.send(Both, "reviews", "web/1.7", "executed", 1).upstream_retries = 110,
        "L4",
        &["gateway_retry_budget: fail"],
    ),
    (|it| it.scraped_at_unix_ms = None, "L1", &["replay_rate_scraped: not measured", "metrics: not measured"]),
];

/// Every line of the three reports, with its outcome or trend.
fn lines(organisation: &Organisation) -> BTreeMap<String, String> {
    let quarter = organisation.quarter();
    let mut lines = column(&organisation.checklist(), "rows", &["endpoint", "row"], "outcome");
    lines.extend(column(&organisation.maturity(), "requirements", &["requirement"], "outcome"));
    lines.extend(column(&quarter, "questions", &["question"], "trend"));
    lines.extend(column(&quarter, "production", &["item"], "outcome"));
    lines
}

#[test]
fn the_healthy_organisation_passes_everything() {
    let healthy = Organisation::healthy();
    let lines = lines(&healthy);
    assert_eq!(lines.len(), 4 * 6 + 12 + 4 + 4);
    assert!(lines.values().all(|result| result == "pass" || result == "steady"), "{lines:#?}");
    assert_eq!(column(&healthy.maturity(), "level", &[], "level")[""], "L4");
    assert!(!healthy.checklist().has_failed);
}

#[test]
fn each_fault_changes_its_own_line_and_no_other() {
    let healthy = lines(&Organisation::healthy());
    for (plant, level, expected) in [CHECKLIST, MATURITY, QUARTER].concat() {
        let mut organisation = Organisation::healthy();
        plant(&mut organisation);
        let lines = lines(&organisation);
        assert!(lines.keys().eq(healthy.keys()), "{expected:?}");
        let changed = lines.iter().filter(|(line, result)| healthy[*line] != **result);
        let changed: BTreeSet<String> = changed.map(|(line, result)| format!("{line}: {result}")).collect();
        assert_eq!(changed, expected.iter().map(|line| (*line).to_owned()).collect());
        assert_eq!(column(&organisation.maturity(), "level", &[], "level")[""], level, "{expected:?}");
        let has_failed = lines.iter().any(|(line, result)| line.contains(' ') && result == "fail");
        assert_eq!(organisation.checklist().has_failed, has_failed, "{expected:?}");
    }
}

#[test]
fn a_response_that_the_policy_withholds_is_no_fault() {
    for field in ["response.outcome_only = true", "response.leave_out = [\"/name\"]"] {
        let mut organisation = Organisation::healthy();
        organisation.edit("reviews", "", field);
        _ = organisation.send(Both, "reviews", "web/1.7", "replay-unavailable", 1);
        assert_eq!(lines(&organisation), lines(&Organisation::healthy()), "{field}");
    }
}

#[test]
fn every_line_has_a_fault() {
    // A line of the checklist is named by its last word, whatever the endpoint.
    let last_word = |line: &str| line.rsplit(' ').next().unwrap().to_owned();
    let own = |faults: &[Fault]| -> BTreeSet<String> {
        faults.iter().map(|(_, _, lines)| last_word(lines[0].split_once(':').unwrap().0)).collect()
    };
    assert_eq!(own(CHECKLIST), ChecklistRow::ALL.map(|row| row.as_str().to_owned()).into());
    let others = lines(&Organisation::healthy()).into_keys().filter(|line| !line.contains(' '));
    assert_eq!(&own(MATURITY) | &own(QUARTER), others.collect());
}
