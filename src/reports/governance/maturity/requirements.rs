//! What each level needs, and whether a group of endpoints has it.

use std::collections::BTreeSet;

use crate::reports::governance::Evidence;
use crate::reports::governance::checklist::Checker;
use crate::reports::governance::evidence::{Exercise, ExerciseKind};
use crate::reports::governance::judgement::{Judgement, Share};
use crate::reports::governance::remedy::{self, Remedy};
use crate::reports::governance::subject::{Subject, amount, compared};
use crate::rules::policy::exemption::Date;
use crate::rules::policy::normalize_pattern;
use crate::rules::policy::{Callers, Severity};
use crate::rules::traffic::{Counts, Day};

/// The least share of requests with a key, and of child keys where services call.
const KEYED_PERCENT: u8 = 99;
/// The share of requests that reuse a key from which L3 is not reached.
const CONFLICT_PERCENT: u8 = 1;
const OPEN_CONFLICT_DAYS: u64 = 7;
const DRILL_DAYS: u64 = 30;
/// For the failover drill and the rehearsal of an incident.
const REHEARSAL_DAYS: u64 = 180;

/// Something that a level needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Requirement {
    /// 1 to 4.
    pub(super) level: u8,
    /// Its name in reports. Never changes.
    pub(super) id: &'static str,
    pub(super) meaning: &'static str,
}

/// An endpoint with the result of its checklist, which several groups need.
pub(super) struct Member<'a> {
    pub(super) subject: &'a Subject<'a>,
    checklist: Judgement,
}

/// Judges groups of endpoints.
pub(super) struct Assessor<'a> {
    evidence: &'a Evidence,
    checker: Checker<'a>,
    /// The normalized names of the endpoints that have requests in an access log.
    logged: BTreeSet<String>,
    /// The requirements of L4, which concern the cluster and so are the same for all groups.
    exercises: [(Requirement, Judgement); 3],
}

impl<'a> Assessor<'a> {
    pub(super) fn new(evidence: &'a Evidence) -> Self {
        let logged = evidence.listed.iter().filter(|(_, listed)| listed.logged_requests > 0);
        let logged = logged.map(|(name, _)| normalize_pattern(name.as_str())).collect();
        Self { evidence, checker: Checker::new(evidence), logged, exercises: exercises(evidence) }
    }

    pub(super) fn member<'b>(&self, subject: &'b Subject<'b>) -> Member<'b> {
        let open = self.checker.check(subject).into_iter().filter(|(_, result)| !result.is_met());
        let checklist = match open.min_by_key(|(_, result)| result.outcome) {
            Some((row, result)) => {
                Judgement { evidence: format!("row {}: {}", row.as_str(), result.evidence), ..result }
            }
            None => Judgement::pass(""),
        };
        Member { subject, checklist }
    }

    /// Judges all requirements, in the order of the levels. With `is_named`, those for critical and high endpoints apply
    /// to all members. `other` are the group's requests to endpoints beyond the limit.
    pub(super) fn assess(&self, group: &[Member<'_>], is_named: bool, other: &Counts) -> Vec<(Requirement, Judgement)> {
        let up_to = |severity: Severity, noun: &str, judge: &dyn Fn(&Member<'_>) -> Judgement| {
            let members = group.iter().filter(|member| is_named || member.subject.contract.severity <= severity);
            let (results, noun) =
                (members.map(|member| (member.subject, judge(member))), if is_named { "endpoint" } else { noun });
            Judgement::of_all(results, noun, || remedy::draft_policies("give each endpoint a policy with its severity"))
        };
        let important =
            |judge: &dyn Fn(&Member<'_>) -> Judgement| up_to(Severity::High, "critical or high endpoint", judge);
        let mut results = vec![
            (
                needs(1, "critical_keys", "critical endpoints run under keys"),
                up_to(Severity::Critical, "critical endpoint", &|member| runs_under_keys(member.subject)),
            ),
            (
                needs(2, "named_policies", "critical and high endpoints have a policy by name"),
                important(&|member| self.has_named_policy(member.subject)),
            ),
            (
                needs(2, "required", "critical and high endpoints are in stage required"),
                important(&|member| self.is_required(member.subject)),
            ),
            (
                needs(2, "checklist", "critical and high endpoints pass their checklist"),
                important(&|member| member.checklist.clone()),
            ),
            (needs(2, "keyed_requests", "99 % of all requests have a key"), self.keyed_requests(group, other)),
            (needs(2, "metrics", "metrics are scraped"), Judgement::of_scraping(self.evidence)),
            (needs(3, "child_keys", "calls between services bear child keys"), self.child_keys(group, is_named)),
            (needs(3, "conflict_rate", "under 1 % of the requests with a key reuse it"), conflict_rate(group, other)),
            (needs(3, "open_conflicts", "no conflict is open for over 7 days"), self.open_conflicts(group)),
        ];
        results.extend(self.exercises.iter().cloned());
        results
    }

    fn has_named_policy(&self, subject: &Subject<'_>) -> Judgement {
        let Some(rule) = subject.rule else {
            return Judgement::fail("it has no policy", remedy::draft_policies("add a policy to your files"));
        };
        let pattern = rule.target.pattern.as_endpoint();
        if !pattern.as_str().contains('*') {
            return Judgement::pass("");
        }
        let remedy = self.checker.edits.edit(subject, "add its name to endpoints");
        Judgement::fail(format!("only the pattern {pattern} gives it a policy"), remedy)
    }

    fn is_required(&self, subject: &Subject<'_>) -> Judgement {
        if subject.requires_keys() {
            return Judgement::pass("");
        }
        let remedy = self.checker.edits.edit(subject, "set stage = \"required\" once all callers send a key");
        Judgement::fail(format!("its stage is {}", subject.contract.stage.as_str()), remedy)
    }

    fn keyed_requests(&self, group: &[Member<'_>], other: &Counts) -> Judgement {
        let keyed: Share =
            counts(group, other).map(|counts| Share { part: counts.with_key, whole: counts.requests() }).sum();
        let evidence = format!("{keyed} had a key");
        let only_logged = group.iter().map(|member| member.subject).find(|subject| {
            !subject.is_reported() && self.logged.contains(&normalize_pattern(subject.id.endpoint.as_str()))
        });
        match (keyed, only_logged) {
            (Share { whole: 0, .. }, _) => Judgement::unreported(),
            _ if !keyed.reaches(KEYED_PERCENT) => {
                blame(group, |counts| counts.without_key, evidence, "make these clients send a key")
            }
            (_, Some(subject)) => {
                let evidence = format!("{}: its requests are in an access log, and none was reported", subject.label());
                Judgement::not_measured(evidence, remedy::report_traffic())
            }
            (_, None) => Judgement::pass(evidence),
        }
    }

    fn child_keys(&self, group: &[Member<'_>], is_named: bool) -> Judgement {
        let remedy =
            |subject: &Subject<'_>| self.checker.edits.edit(subject, "set callers to \"clients\" or \"services\"");
        let results = group.iter().map(|member| member.subject).filter_map(|subject| {
            let children = Share { part: subject.counts.child_keys, whole: subject.counts.requests() };
            let result = match subject.fields.callers {
                None if !is_named && !subject.needs_keys() => return None,
                None => Judgement::not_measured("its policy does not say who calls it", remedy(subject)),
                Some(Callers::Clients) => Judgement::pass(""),
                Some(Callers::Services) if children.whole == 0 => Judgement::unreported(),
                Some(Callers::Services) if children.reaches(KEYED_PERCENT) => Judgement::pass(""),
                Some(Callers::Services) => {
                    let fix = "derive the key of each call from that of its operation: docs/guides/cross-service.md";
                    Judgement::fail(format!("{children} had a child key"), remedy::change_clients(&subject.id, fix))
                }
            };
            Some((subject, result))
        });
        let if_none = || remedy::draft_policies("give each endpoint a policy with callers");
        let result = Judgement::of_all(results, "endpoint with known callers", if_none);
        if !result.is_met() {
            return result;
        }
        Judgement::pass(
            match group.iter().filter(|member| member.subject.fields.callers == Some(Callers::Services)).count() {
                0 => "the policies say that only clients call".to_owned(),
                count => format!("holds for {} that services call", amount(count as u64, "endpoint")),
            },
        )
    }

    fn open_conflicts(&self, group: &[Member<'_>]) -> Judgement {
        let remedy = |fix| Remedy::new(fix, "holdfast ctl conflicts");
        let Some(oldest) = &self.evidence.oldest_conflicts_unix_ms else {
            return Judgement::not_measured(
                "the conflicts could not all be read",
                remedy("retry when they can be listed"),
            );
        };
        let found = group.iter().filter_map(|member| Some((*oldest.get(&member.subject.id)?, member.subject)));
        let Some((at_unix_ms, subject)) = found.min_by_key(|(at_unix_ms, _)| *at_unix_ms) else {
            return Judgement::pass("no conflict between regions is open");
        };
        let evidence =
            format!("{}: a conflict between regions is open since {}", subject.label(), Date::of(at_unix_ms));
        match is_within(self.evidence, at_unix_ms, OPEN_CONFLICT_DAYS) {
            true => Judgement::pass(evidence),
            false => Judgement::fail(evidence, remedy("compensate and close it: docs/operations/conflicts.md")),
        }
    }
}

const fn needs(level: u8, id: &'static str, meaning: &'static str) -> Requirement {
    Requirement { level, id, meaning }
}

fn runs_under_keys(subject: &Subject<'_>) -> Judgement {
    let unprotected = Share { part: subject.counts.unprotected, whole: subject.counts.requests() };
    match unprotected {
        Share { whole: 0, .. } => Judgement::unreported(),
        Share { part: 0, .. } => Judgement::pass(""),
        Share { .. } => {
            let fix = "make all callers send a key, and raise the stage of the endpoint to required";
            let remedy = if subject.requires_keys() {
                remedy::follow_policy(&subject.id)
            } else {
                remedy::change_clients(&subject.id, fix)
            };
            Judgement::fail(format!("{unprotected} ran unprotected"), remedy)
        }
    }
}

fn conflict_rate(group: &[Member<'_>], other: &Counts) -> Judgement {
    let reused: Share =
        counts(group, other).map(|counts| Share { part: counts.conflicts(), whole: compared(counts) }).sum();
    let evidence = format!("{reused} reused a key");
    match reused {
        Share { whole: 0, .. } => {
            Judgement::not_measured("no request with a key was reported", remedy::report_traffic())
        }
        Share { .. } if !reused.reaches(CONFLICT_PERCENT) => Judgement::pass(evidence),
        Share { .. } => blame(group, Counts::conflicts, evidence, "fix these clients: docs/operations/reused-keys.md"),
    }
}

fn counts<'a>(group: &'a [Member<'_>], other: &'a Counts) -> impl Iterator<Item = &'a Counts> {
    group.iter().map(|member| member.subject.counts).chain([other])
}

/// Fails a share of a group, and names the endpoint with the most of what `count` counts.
fn blame(group: &[Member<'_>], count: fn(&Counts) -> u64, evidence: String, fix: &str) -> Judgement {
    let subjects = group.iter().map(|member| member.subject).filter(|subject| count(subject.counts) > 0);
    match subjects.max_by_key(|subject| count(subject.counts)) {
        Some(subject) => {
            Judgement::fail(format!("{evidence}; worst: {}", subject.label()), remedy::change_clients(&subject.id, fix))
        }
        None => Judgement::fail(evidence, Remedy::new(fix, "holdfast governance inventory --table clients")),
    }
}

fn exercises(evidence: &Evidence) -> [(Requirement, Judgement); 3] {
    use ExerciseKind::{Drill, FailoverDrill, IncidentRehearsal};
    let drill = Remedy::new("run a drill: docs/operations/drills.md", "holdfast drill");
    let failover = Remedy::new(
        "run `holdfast drill --failover HOME --to REGION`, or exercise a failover by other means and sign it",
        "holdfast governance done failover --reason 'what it found'",
    );
    let incident = Remedy::new(
        "rehearse the playbook for duplicate writes, and sign it",
        "holdfast governance done incident --reason 'what it found'",
    );
    [
        (
            needs(4, "drill", "a drill passed within 30 days"),
            held(evidence, &[Drill, FailoverDrill], DRILL_DAYS, drill),
        ),
        (
            needs(4, "failover_drill", "a failover drill passed within 180 days"),
            held(evidence, &[FailoverDrill], REHEARSAL_DAYS, failover),
        ),
        (
            needs(4, "incident_rehearsal", "an incident was rehearsed within 180 days"),
            held(evidence, &[IncidentRehearsal], REHEARSAL_DAYS, incident),
        ),
    ]
}

/// Whether an exercise of one of these kinds passed in the last days.
fn held(evidence: &Evidence, kinds: &[ExerciseKind], days: u64, remedy: Remedy) -> Judgement {
    let mut newest_first = evidence.exercises.iter().rev().filter(|exercise| kinds.contains(&exercise.kind));
    let Some(latest) = newest_first.clone().next() else {
        return Judgement::not_measured("the audit log has none", remedy);
    };
    let date = |exercise: &Exercise| Date::of(exercise.at_unix_ms);
    let Some(passed) = newest_first.find(|exercise| exercise.has_passed) else {
        return Judgement::fail(format!("none has passed; the last one failed on {}", date(latest)), remedy);
    };
    let mut text = format!("last passed on {}", date(passed));
    if !latest.has_passed {
        text += &format!("; a later one failed on {}", date(latest));
    }
    if is_within(evidence, passed.at_unix_ms, days) { Judgement::pass(text) } else { Judgement::fail(text, remedy) }
}

const fn is_within(evidence: &Evidence, at_unix_ms: u64, days: u64) -> bool {
    evidence.now_unix_ms.saturating_sub(at_unix_ms) <= days * Day::MS
}
