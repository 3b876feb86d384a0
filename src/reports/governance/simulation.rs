//! Tests of the checklist, maturity and the quarterly report, on the simulated quarters of an `organisation`.

mod faults;
mod organisation;

use self::organisation::During::{Both, ThisQuarter};
use self::organisation::{NOW_UNIX_MS, Organisation, TODAY, column, id};
use super::evidence::{ExerciseKind, Listed, Scope, Stored};
use super::quarter::{self, Quarter};
use super::render::{Format, render};
use super::{checklist, maturity};
use crate::base::golden_files;
use crate::base::limits;
use crate::rules::policy::set::{PolicySet, Source};
use crate::rules::traffic::{Day, Gap};

fn text(organisation: &Organisation) -> String {
    let documents = [organisation.checklist(), organisation.maturity(), organisation.quarter()];
    documents.map(|document| render(&document, Format::Text, None).unwrap()).join("\n\n")
}

fn level(organisation: &Organisation) -> String {
    column(&organisation.maturity(), "level", &[], "level").remove("").unwrap()
}

#[test]
fn the_reports_print() -> anyhow::Result<()> {
    let mut organisation = Organisation::healthy();
    golden_files::check("tests/output/governance-healthy.txt", &text(&organisation))?;
    organisation.edit("orders", "stage", "exempt.key = { reason = \"old tills\", until = 2026-11-30 }");
    organisation.edit("reviews", "owner", "exempt.owner = { reason = \"ends in March\", until = 2027-03-31 }");
    organisation.send(ThisQuarter, "orders", "till/0.9", "no-key", 600).repeated_without_key = 4;
    organisation.send(ThisQuarter, "charges", "app/4.2", "executed", 900);
    organisation.send(ThisQuarter, "charges", "app/4.2", "key-reused", 100);
    organisation.send(ThisQuarter, "reviews", "web/1.7", "key-expired", 3);
    organisation.hold(ExerciseKind::Drill, 20, false, "replay: the body differs");
    golden_files::check("tests/output/governance-faulty.txt", &text(&organisation))
}

#[test]
fn a_new_cluster_is_not_measured() {
    let mut new = Organisation::healthy();
    (new.since, new.exercises, new.scraped_at_unix_ms) = (Day(TODAY.0 + 1), Vec::new(), None);
    new.oldest_conflicts_unix_ms = Some([].into());
    // Policies alone prove nothing.
    let rows = column(&new.checklist(), "rows", &["endpoint", "row"], "outcome");
    assert!(rows.len() == 24 && rows.values().all(|outcome| outcome == "not measured"), "{rows:#?}");
    assert_eq!(level(&new), "not measured");

    new.policies.clear();
    assert_eq!(level(&new), "not measured");
    assert!(!new.checklist().has_failed);
    let mut requirements = column(&new.maturity(), "requirements", &["requirement"], "outcome");
    assert_eq!(requirements.remove("open_conflicts").unwrap(), "pass");
    requirements.extend(column(&new.quarter(), "production", &["item"], "outcome"));
    assert!(requirements.values().all(|outcome| outcome == "not measured"), "{requirements:#?}");
    let answers = column(&new.quarter(), "questions", &["question"], "answer");
    assert!(answers.values().all(|answer| answer.starts_with("Not measured")), "{answers:#?}");
}

#[test]
fn a_critical_endpoint_that_no_program_reports_is_not_measured() {
    let mut organisation = Organisation::healthy();
    organisation.policies.insert("drill", "endpoints = [\"POST /drill\"]\nseverity = \"critical\"\n".to_owned());
    organisation.edit("charges", "endpoints", "endpoints = [\"POST /v1/charges\", \"POST /v1/payouts/{id}\"]");
    assert_eq!(level(&organisation), "not measured");
    organisation.send(Both, "payouts/7", "app/4.1", "executed", 1);
    assert_eq!(level(&organisation), "L4");
}

#[test]
fn requests_that_only_an_access_log_has_are_not_measured() {
    let level_with = |name: &str, logged_requests| {
        let mut evidence = Organisation::healthy().evidence(TODAY.last_days(30));
        evidence.listed.insert(id(name).endpoint, Listed { in_openapi: true, logged_requests });
        column(&maturity::report(&evidence), "level", &[], "level").remove("").unwrap()
    };
    assert_eq!([level_with("notes", 5_000), level_with("notes", 0), level_with("reviews", 5_000)], ["L1", "L4", "L4"]);
}

#[test]
fn tenants_and_endpoints_have_their_own_levels() {
    let mut organisation = Organisation::healthy();
    organisation.send(Both, "entries", "checkout/2.0", "executed", 300);
    organisation.edit("reviews", "owner", "");
    let (tenants, endpoints) = (
        column(&organisation.maturity(), "tenants", &["tenant"], "level"),
        column(&organisation.maturity(), "endpoints", &["endpoint"], "level"),
    );
    // The ledger has no critical endpoint.
    assert_eq!([&tenants["shop"], &tenants["ledger"]], ["L4", "not measured"]);
    assert_eq!([&endpoints["charges"], &endpoints["entries"], &endpoints["reviews"]], ["L4", "L2", "L1"]);
    assert_eq!(level(&organisation), "L2");
    for (name, expected) in endpoints {
        organisation.scope = Scope { tenant: None, endpoint: Some(id(&name).endpoint) };
        assert_eq!(level(&organisation), expected, "{name}");
    }
    organisation.scope = Scope { tenant: id("charges").tenant, endpoint: None };
    assert_eq!(level(&organisation), "L4");
}

#[test]
fn an_exemption_counts_until_it_ends_and_for_a_year_at_most() {
    for (until, outcome, expected_level, said) in [
        ("2026-12-30", "fail", "L1", "the exemption ended on 2026-12-30"),
        ("2026-12-31", "exempt", "L4", "exempt until 2026-12-31: reorganisation"),
        ("2027-12-31", "exempt", "L4", "exempt until 2027-12-31"),
        ("2028-01-01", "fail", "L1", "over a year away"),
    ] {
        let mut organisation = Organisation::healthy();
        organisation.edit(
            "orders",
            "owner",
            &format!("exempt.owner = {{ reason = \"reorganisation\", until = {until} }}"),
        );
        let cell =
            |id| column(&organisation.checklist(), "rows", &["endpoint", "row"], id).remove("orders owner").unwrap();
        assert_eq!((cell("outcome").as_str(), level(&organisation).as_str()), (outcome, expected_level), "{until}");
        assert!(cell("evidence").contains(said), "{}", cell("evidence"));
    }
}

#[test]
fn thresholds_are_exact() {
    let outcome = |name: &str, with_key: u64, without_key: u64, conflicts: u64| {
        let mut evidence = Organisation::healthy().evidence(TODAY.last_days(30));
        for counts in evidence.traffic.endpoints.values_mut() {
            (counts.with_key, counts.without_key) = (with_key, without_key);
            counts.verdicts.insert("key-reused".to_owned(), conflicts);
        }
        column(&maturity::report(&evidence), "requirements", &["requirement"], "outcome").remove(name).unwrap()
    };
    assert_eq!([outcome("keyed_requests", 9_900, 100, 0), outcome("keyed_requests", 9_899, 101, 0)], ["pass", "fail"]);
    assert_eq!([outcome("conflict_rate", 10_000, 0, 99), outcome("conflict_rate", 10_000, 0, 100)], ["pass", "fail"]);
}

#[test]
fn a_trend_needs_thirty_days_in_both_quarters() {
    let first_day = Quarter::of(TODAY).days().start.0;
    for (since, trend, advice) in [
        (first_day - 30, "steady", "shorten"),
        (first_day - 29, "not enough", "shorten"),
        (TODAY.0 - 28, "not enough", "not enough"),
    ] {
        let mut organisation = Organisation::healthy();
        organisation.since = Day(since);
        let report = organisation.quarter();
        assert!(column(&report, "questions", &["question"], "trend").values().all(|found| found == trend), "{since}");
        assert_eq!(column(&report, "retention", &["endpoint"], "advice")["charges"], advice, "{since}");
    }
}

#[test]
fn a_proposed_retention_has_a_cost_and_is_never_below_the_retry_window() {
    let proposal = |spoil: &dyn Fn(&mut Organisation)| {
        let mut organisation = Organisation::healthy();
        spoil(&mut organisation);
        let cell = |id| column(&organisation.quarter(), "retention", &["endpoint"], id).remove("charges").unwrap();
        ["advice", "proposal_ms", "change_bytes"].map(cell).join(" ").trim_end().to_owned()
    };
    // 70 MiB are stored for 7 days, and the oldest replay is under a day old.
    assert_eq!(proposal(&|_| ()), "shorten 3d -40.0 MiB");
    assert_eq!(proposal(&|it| it.edit("charges", "retry_window", "retry_window = \"1h\"")), "shorten 2d -50.0 MiB");
    assert_eq!(proposal(&|it| it.edit("charges", "retry_window", "retry_window = \"7d\"")), "keep");
    assert_eq!(proposal(&|it| it.edit("charges", "retry_window", "")), "set retry_window");
    assert_eq!(proposal(&|it| _ = it.send(ThisQuarter, "charges", "", "key-expired", 1)), "lengthen 14d 70.0 MiB");
    assert_eq!(proposal(&|it| it.send(Both, "charges", "", "replayed", 1).replay_ages[6] = 1), "keep");
}

#[test]
fn missing_counts_are_named() {
    let mut evidence = Organisation::healthy().evidence(TODAY.last_days(30));
    evidence.traffic.gaps.push(Gap {
        program: "gateway".to_owned(),
        last_report_unix_ms: NOW_UNIX_MS,
        period_ms: 60_000,
    });
    evidence.traffic.other.without_key = 1_000_000;
    let level = maturity::report(&evidence);
    assert_eq!(column(&level, "requirements", &["requirement"], "outcome")["keyed_requests"], "fail");
    for document in
        [checklist::report(&evidence), level, quarter::report(&evidence, Quarter::of(TODAY), &evidence.traffic)]
    {
        let notes = document.notes.join(" ");
        assert!(notes.contains("Counts are missing: 1 reporter") && notes.contains("1,000,000 requests"), "{notes}");
    }
}

#[test]
fn commands_quote_names() {
    let mut organisation = Organisation::healthy();
    organisation.send(Both, "it's $(id)", "", "request-not-comparable", 1);
    let commands = column(&organisation.checklist(), "rows", &["endpoint", "row"], "command");
    assert_eq!(
        commands["it's $(id) payload"],
        r"holdfast governance inventory --tenant shop --endpoint 'POST /v1/it'\''s $(id)' --table clients"
    );
}

#[test]
fn findings_are_limited() {
    let mut organisation = Organisation::healthy();
    (0..limits::MAX_REPORTED_FINDINGS).for_each(|_| organisation.hold(ExerciseKind::Drill, 3, false, "ready"));
    let findings = organisation.quarter().tables.into_iter().find(|table| table.id == "findings").unwrap();
    assert_eq!(findings.rows.len(), limits::MAX_REPORTED_FINDINGS);
    assert!(findings.notes[0].contains("2 older findings"), "{:?}", findings.notes);
}

/// With the largest counts, which a reporter may send, and as many endpoints and policies as a cluster has at most.
#[test]
fn the_largest_organisation_is_judged() {
    let policy =
        |number| format!("[policy.p{number}]\nendpoints = [\"POST /v1/{number}/{{id}}\"]\nseverity = \"critical\"\n");
    let text: String = (0..limits::MAX_POLICIES).map(policy).collect();
    let mut evidence = Organisation::healthy().evidence(TODAY.last_days(30));
    evidence.policies = PolicySet::parse(&[Source { name: "all.toml", text: &text }]).unwrap();
    let mut counts = evidence.traffic.endpoints[&id("charges")].clone();
    (0..u64::BITS).for_each(|_| counts.add(&counts.clone(), 16));
    let ids = (0..10_000).map(|number| id(&format!("{}/{number}", number % limits::MAX_POLICIES)));
    evidence.traffic.endpoints = ids.clone().map(|id| (id, counts.clone())).collect();
    evidence.stored = ids.map(|id| (id, Stored { keys: u64::MAX, bytes: u64::MAX })).collect();
    evidence.oldest_conflicts_unix_ms = None;
    assert_eq!(checklist::report(&evidence).tables[0].rows.len(), 60_000);
    assert_eq!(column(&maturity::report(&evidence), "endpoints", &["endpoint"], "level").len(), 10_000);
    let report = quarter::report(&evidence, Quarter::of(TODAY), &evidence.traffic);
    assert_eq!(column(&report, "retention", &["endpoint"], "advice").len(), 10_000);
}
