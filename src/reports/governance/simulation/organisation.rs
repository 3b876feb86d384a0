//! A made-up organisation that does everything right for two quarters, and the means to spoil it.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::base::ids::{EndpointName, TenantId};
use crate::reports::governance::document::Cell;
use crate::reports::governance::evidence::{Exercise, ExerciseKind, Scope, Stored};
use crate::reports::governance::quarter::{self, Quarter};
use crate::reports::governance::{Document, Evidence, checklist, maturity};
use crate::rules::cluster_config::registration::Exposure;
use crate::rules::policy::Severity;
use crate::rules::policy::set::{PolicySet, Source};
use crate::rules::traffic::{ClientCounts, Counts, Day, EndpointId, TrafficSummary};

/// 2026-12-31.
pub(super) const TODAY: Day = Day(20_818);
pub(super) const NOW_UNIX_MS: u64 = TODAY.start_unix_ms() + Day::MS / 2;

/// The requests of each day in one quarter or in both.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum During {
    ThisQuarter,
    Both,
}

pub(super) struct Organisation {
    /// The fields of each policy, which has the name of its endpoint.
    pub(super) policies: BTreeMap<&'static str, String>,
    daily: Vec<(During, EndpointId, Counts)>,
    /// The first day with reports.
    pub(super) since: Day,
    pub(super) scope: Scope,
    pub(super) exercises: Vec<Exercise>,
    pub(super) oldest_conflicts_unix_ms: Option<BTreeMap<EndpointId, u64>>,
    pub(super) scraped_at_unix_ms: Option<u64>,
}

pub(super) fn id(name: &str) -> EndpointId {
    let tenant = TenantId::parse(if name == "entries" { "ledger" } else { "shop" }).unwrap();
    EndpointId { tenant: Some(tenant), endpoint: EndpointName::parse(&format!("POST /v1/{name}")).unwrap() }
}

pub(super) const fn days_ago(days: u64) -> u64 {
    NOW_UNIX_MS - days * Day::MS
}

impl Organisation {
    pub(super) fn healthy() -> Self {
        let mut organisation = Self {
            policies: BTreeMap::new(),
            daily: Vec::new(),
            since: Day(0),
            scope: Scope::default(),
            exercises: Vec::new(),
            oldest_conflicts_unix_ms: Some(BTreeMap::from([(id("charges"), days_ago(2))])),
            scraped_at_unix_ms: Some(NOW_UNIX_MS - 15_000),
        };
        for (name, severity, callers, retention, window, client, requests) in [
            ("charges", "critical", "clients", "7d", "3d", "app/4.1", 10_000),
            ("orders", "high", "clients", "3d", "3d", "app/4.1", 8_000),
            ("entries", "high", "services", "3d", "3d", "checkout/2.0", 20_000),
            ("reviews", "low", "clients", "2d", "1d", "web/1.7", 1_000),
        ] {
            let fields = format!(
                "endpoints = [\"POST /v1/{name}\"]\nseverity = \"{severity}\"\nstage = \"required\"\n\
                 owner = \"{name} team\"\ncallers = \"{callers}\"\nretention = \"{retention}\"\n\
                 retry_window = \"{window}\"\n"
            );
            organisation.policies.insert(name, fields);
            for (verdict, requests) in
                [("executed", requests), ("replayed", requests / 50), ("key-reused", requests / 1_000)]
            {
                let counts = organisation.send(During::Both, name, client, verdict, requests);
                counts.child_keys = if callers == "services" { requests } else { 0 };
            }
            organisation.send(During::Both, name, client, "replayed", 1).replay_ages = [0, 0, 0, 0, 1, 0, 0, 0, 0];
        }
        for week in 0..26 {
            organisation.hold(ExerciseKind::Drill, 7 * week + 1, true, "passed");
        }
        organisation.hold(ExerciseKind::FailoverDrill, 60, true, "eu moved to us and back");
        organisation.hold(ExerciseKind::IncidentRehearsal, 45, true, "the bank's export took two hours");
        organisation
    }

    /// Adds requests with one verdict to every day, and returns their counts.
    pub(super) fn send(
        &mut self,
        during: During,
        name: &str,
        client: &str,
        verdict: &str,
        requests: u64,
    ) -> &mut Counts {
        let when = |verdicts: &[&str]| if verdicts.contains(&verdict) { requests } else { 0 };
        let without_key = when(&["key-missing", "no-key"]);
        let (retries, conflicts) = (when(&["replayed", "in-progress"]), when(&["key-reused"]));
        let counts = Counts {
            with_key: requests - without_key,
            without_key,
            unprotected: when(&["no-key", "unprotected"]),
            verdicts: BTreeMap::from([(verdict.to_owned(), requests)]),
            clients: BTreeMap::from([(client.to_owned(), ClientCounts { requests, without_key, retries, conflicts })]),
            replay_ages: [when(&["replayed"]), 0, 0, 0, 0, 0, 0, 0, 0],
            ..Counts::default()
        };
        self.daily.push((during, id(name), counts));
        &mut self.daily.last_mut().unwrap().2
    }

    /// Replaces a line of a policy by others; with an empty `field`, adds them.
    pub(super) fn edit(&mut self, name: &str, field: &str, lines: &str) {
        let fields = self.policies.get_mut(name).unwrap();
        let kept = fields.lines().filter(|line| !line.starts_with(&format!("{field} =")));
        *fields = kept.chain([lines, ""]).collect::<Vec<_>>().join("\n");
    }

    pub(super) fn hold(&mut self, kind: ExerciseKind, days: u64, has_passed: bool, finding: &str) {
        let (actor, finding) = ("on-call".to_owned(), finding.to_owned());
        self.exercises.push(Exercise { kind, at_unix_ms: days_ago(days), has_passed, actor, finding });
        self.exercises.sort_by_key(|exercise| exercise.at_unix_ms);
    }

    pub(super) fn checklist(&self) -> Document {
        checklist::report(&self.evidence(TODAY.last_days(30)))
    }

    pub(super) fn maturity(&self) -> Document {
        maturity::report(&self.evidence(TODAY.last_days(30)))
    }

    pub(super) fn quarter(&self) -> Document {
        let now = Quarter::of(TODAY);
        quarter::report(&self.evidence(now.days()), now, &self.traffic(now.previous().days()))
    }

    pub(super) fn evidence(&self, days: Range<Day>) -> Evidence {
        let text: String = self.policies.iter().map(|(name, fields)| format!("[policy.{name}]\n{fields}")).collect();
        let policies = PolicySet::parse(&[Source { name: "policies.toml", text: &text }]).unwrap();
        let traffic = self.traffic(days);
        let stored = traffic.endpoints.keys().map(|id| (id.clone(), Stored { keys: 70_000, bytes: 70 << 20 }));
        Evidence {
            now_unix_ms: NOW_UNIX_MS,
            scope: self.scope.clone(),
            policies: policies.with_default_severity(Severity::Low),
            stored: stored.collect(),
            traffic,
            listed: BTreeMap::new(),
            oldest_conflicts_unix_ms: self.oldest_conflicts_unix_ms.clone(),
            scraped_at_unix_ms: self.scraped_at_unix_ms,
            exercises: self.exercises.clone(),
            first_audit_unix_ms: None,
            exposure: Exposure::default(),
        }
    }

    fn traffic(&self, days: Range<Day>) -> TrafficSummary {
        let mut traffic = TrafficSummary { days: days.clone(), ..TrafficSummary::default() };
        for day in (days.start.max(self.since).0..days.end.0).map(Day) {
            traffic.days_with_reports += 1;
            let is_this_quarter = Quarter::of(day) == Quarter::of(TODAY);
            for (_, id, counts) in self.daily.iter().filter(|(during, ..)| is_this_quarter || *during == During::Both) {
                traffic.endpoints.entry(id.clone()).or_default().add(counts, 16);
            }
        }
        traffic
    }
}

/// The cells of a column, each under the texts of the columns that say what its row is about.
pub(super) fn column(document: &Document, table: &str, about: &[&str], column: &str) -> BTreeMap<String, String> {
    let table = document.tables.iter().find(|found| found.id == table).unwrap();
    let text = |row: &[Cell], id: &str| {
        assert_eq!(row.len(), table.columns.len(), "{}", table.id);
        crate::reports::governance::render::readable(
            &row[table.columns.iter().position(|column| column.id == id).unwrap()],
        )
        .into_owned()
    };
    let name =
        |row: &[Cell]| about.iter().map(|id| text(row, id).replace("POST /v1/", "")).collect::<Vec<_>>().join(" ");
    table.rows.iter().map(|row| (name(row), text(row, column))).collect()
}
