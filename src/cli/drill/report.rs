//! The results of a drill: as text, as JSON, and as metrics for Prometheus.
//!
//! Pure functions. `docs/operations/drills.md` shows each format.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use anyhow::anyhow;
use serde_json::json;

use super::steps::Step;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output;
use crate::reports::governance::exercises::WITH_FAILOVER;

/// Version of the JSON document. It increases when a field changes its meaning or is removed.
pub(super) const DOCUMENT_VERSION: u32 = 1;

/// The result of a step.
pub(super) type StepResult = Result<(), StepFailure>;

/// Why a step did not pass.
#[derive(Debug)]
pub(super) enum StepFailure {
    /// The store violated a guarantee.
    Violated { expected: String, seen: String },
    /// The step has no result: the store did not answer, or did not permit the drill.
    Inconclusive(CommandError),
    /// The step was not run.
    Skipped(&'static str),
}

impl StepFailure {
    pub(super) fn violated(expected: impl Into<String>, seen: impl ToString) -> Self {
        Self::Violated { expected: expected.into(), seen: seen.to_string() }
    }

    /// The store cannot answer now.
    pub(super) fn unavailable(why: impl Into<String>) -> Self {
        let why: String = why.into();
        Self::Inconclusive(CommandError::unavailable(anyhow!(why)))
    }

    /// The operator has to change something first.
    pub(super) fn misconfigured(what_to_do: impl Into<String>) -> Self {
        let what_to_do: String = what_to_do.into();
        Self::Inconclusive(CommandError::usage(anyhow!(what_to_do)))
    }
}

impl From<CommandError> for StepFailure {
    fn from(problem: CommandError) -> Self {
        Self::Inconclusive(problem)
    }
}

/// A completed step.
#[derive(Debug)]
pub(super) struct CompletedStep {
    pub(super) step: Step,
    pub(super) verdict: StepResult,
    pub(super) took: Duration,
}

/// A completed drill.
#[derive(Debug)]
pub(super) struct DrillReport {
    pub(super) tenant: String,
    pub(super) addresses: Vec<String>,
    pub(super) ended_at_unix_ms: u64,
    pub(super) took: Duration,
    pub(super) steps: Vec<CompletedStep>,
    /// The payments of an outage, by the name of their outcome.
    pub(super) payments: BTreeMap<&'static str, u64>,
}

impl CompletedStep {
    /// The name of the result in JSON and metrics, and its details.
    fn result(&self) -> (&'static str, serde_json::Value) {
        match &self.verdict {
            Ok(()) => ("passed", json!({})),
            Err(StepFailure::Violated { expected, seen }) => ("failed", json!({ "expected": expected, "seen": seen })),
            Err(StepFailure::Inconclusive(problem)) => ("not-judged", json!({ "why": problem.line() })),
            Err(StepFailure::Skipped(why)) => ("skipped", json!({ "why": why })),
        }
    }

    /// The text after the step's title.
    pub(super) fn text(&self) -> String {
        match &self.verdict {
            Ok(()) => format!("passed, {:.1} s\n", self.took.as_secs_f64()),
            Err(StepFailure::Violated { expected, seen }) => {
                format!("FAILED\n    expected: {expected}\n    seen:     {seen}\n")
            }
            Err(StepFailure::Inconclusive(problem)) => format!("not judged\n    {}\n", problem.line()),
            Err(StepFailure::Skipped(why)) => format!("skipped: {why}\n"),
        }
    }
}

impl DrillReport {
    /// The steps with a result.
    fn steps_with(&self, result: &str) -> Vec<&'static str> {
        self.steps.iter().filter(|done| done.result().0 == result).map(|done| done.step.name()).collect()
    }

    /// The worst result, and the steps that have it: a failed step outweighs one without a result.
    fn result(&self) -> (&'static str, Vec<&'static str>) {
        let worst = ["failed", "not-judged"].map(|result| (result, self.steps_with(result)));
        worst.into_iter().find(|(_, steps)| !steps.is_empty()).unwrap_or(("passed", Vec::new()))
    }

    /// The exit code of the command.
    pub(super) fn exit(&self) -> Exit {
        let exit = |done: &CompletedStep| match &done.verdict {
            Ok(()) | Err(StepFailure::Skipped(_)) => Exit::Ok,
            Err(StepFailure::Violated { .. }) => Exit::Failed,
            Err(StepFailure::Inconclusive(problem)) if problem.exit == Exit::Usage => Exit::Usage,
            // No other error of a call is a violated guarantee.
            Err(StepFailure::Inconclusive(_)) => Exit::Unavailable,
        };
        self.steps.iter().map(exit).fold(Exit::Ok, worse_exit)
    }

    /// The result and its steps in one line.
    fn verdict(&self) -> String {
        match self.result() {
            (result, steps) if steps.is_empty() => result.to_owned(),
            (result, steps) => format!("{result}: {}", steps.join(", ")),
        }
    }

    /// The verdict for the audit log, where governance has to tell a failover that passed from one that was skipped.
    pub(super) fn audited_verdict(&self) -> String {
        let has_failed_over = self.steps_with("passed").contains(&Step::Failover.name());
        self.verdict() + if has_failed_over { WITH_FAILOVER } else { "" }
    }

    /// The last line of the text.
    pub(super) fn summary(&self) -> String {
        let (passed, took) = (self.steps_with("passed").len(), self.took.as_secs_f64());
        let runbook = if self.exit() == Exit::Ok { "" } else { "What to do: docs/operations/drills.md\n" };
        let line = |(outcome, count): (&&str, &u64)| format!("{count:>12} {}\n", outcome.replace('_', " "));
        let payments: String = self.payments.iter().map(line).collect();
        format!(
            "{payments}\n{}. {passed} of {} steps passed in {took:.1} s\n{runbook}",
            self.verdict(),
            self.steps.len()
        )
    }

    /// The JSON document, in one line.
    pub(super) fn document(&self) -> String {
        let step = |done: &CompletedStep| {
            let (result, why) = done.result();
            let known = json!({ "step": done.step.name(), "result": result, "took_ms": millis(done.took) });
            output::merge_json(known, why)
        };
        let document = json!({
            "version": DOCUMENT_VERSION,
            "result": self.result().0,
            "tenant": self.tenant,
            "addresses": self.addresses,
            "ended_at": output::rfc3339(self.ended_at_unix_ms),
            "ended_at_unix_ms": self.ended_at_unix_ms,
            "took_ms": millis(self.took),
            "steps": self.steps.iter().map(step).collect::<Vec<_>>(),
        });
        let payments = if self.payments.is_empty() { json!({}) } else { json!({ "payments": self.payments }) };
        format!("{}\n", output::merge_json(document, payments))
    }

    /// Metrics for the textfile collector of Prometheus' node exporter.
    pub(super) fn metrics(&self) -> String {
        let tenant = &self.tenant;
        let mut text = metrics_head(tenant, self.ended_at_unix_ms, self.took);
        for done in &self.steps {
            let (step, (result, _)) = (done.step.name(), done.result());
            let _infallible =
                writeln!(text, "holdfast_drill_step{{tenant=\"{tenant}\",step=\"{step}\",result=\"{result}\"}} 1");
        }
        text
    }
}

/// The metrics of a drill, up to the samples of its steps.
pub(super) fn metrics_head(tenant: &str, ended_at_unix_ms: u64, took: Duration) -> String {
    let ended_at = Duration::from_millis(ended_at_unix_ms).as_secs();
    format!(
        "\
# HELP holdfast_drill_ended_timestamp_seconds When the last drill ended.
# TYPE holdfast_drill_ended_timestamp_seconds gauge
holdfast_drill_ended_timestamp_seconds{{tenant=\"{tenant}\"}} {ended_at}
# HELP holdfast_drill_duration_seconds Duration of the last drill.
# TYPE holdfast_drill_duration_seconds gauge
holdfast_drill_duration_seconds{{tenant=\"{tenant}\"}} {}
# HELP holdfast_drill_step Result of each step of the last drill: passed, failed, not-judged or skipped.
# TYPE holdfast_drill_step gauge
",
        took.as_secs_f64()
    )
}

/// The start of a step's line, printed before the step runs.
pub(super) fn step_header(step: Step) -> String {
    format!("{:<12} {:<60} ", step.name(), step.title())
}

/// Combines two exit codes: `Failed` is kept, otherwise the last one that is not `Ok`.
pub(super) fn worse_exit(before: Exit, now: Exit) -> Exit {
    if before == Exit::Failed || now == Exit::Ok { before } else { now }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(verdicts: Vec<StepResult>) -> DrillReport {
        let took = Duration::from_millis(1_250);
        let steps =
            Step::ALL.into_iter().zip(verdicts).map(|(step, verdict)| CompletedStep { step, verdict, took }).collect();
        let addresses = vec!["http://10.0.0.1:7400".to_owned(), "http://10.1.0.4:7400".to_owned()];
        DrillReport {
            payments: BTreeMap::new(),
            tenant: "drill".to_owned(),
            addresses,
            ended_at_unix_ms: 1_790_000_000_000,
            took: took * 4,
            steps,
        }
    }

    #[test]
    fn a_broken_promise_outweighs_the_rest() {
        let (broken, skipped) = (|| Err(StepFailure::violated("a", "b")), || Err(StepFailure::Skipped("no")));
        let (not_now, not_so) =
            (|| Err(StepFailure::unavailable("away")), || Err(StepFailure::misconfigured("make it")));
        let cases = [
            (vec![Ok(()), skipped()], Exit::Ok, "passed"),
            (vec![not_now(), Ok(())], Exit::Unavailable, "not-judged: ready"),
            (vec![not_so(), skipped()], Exit::Usage, "not-judged: ready"),
            (vec![not_now(), broken(), not_so(), broken()], Exit::Failed, "failed: lost-answer, payload"),
            // An internal error of the store is not a violated guarantee.
            (vec![Err(StepFailure::Inconclusive(anyhow!("disk").into()))], Exit::Unavailable, "not-judged: ready"),
        ];
        for (verdicts, exit, verdict) in cases {
            let report = report(verdicts);
            assert_eq!((report.exit(), report.verdict().as_str()), (exit, verdict));
        }
    }

    #[test]
    fn the_audit_log_shows_a_failover_only_if_it_has_passed() {
        for (failover, verdict) in [
            (Ok(()), "passed, with failover"),
            (Err(StepFailure::Skipped("not requested")), "passed"),
            (Err(StepFailure::unavailable("away")), "not-judged: failover"),
            (Err(StepFailure::violated("a", "b")), "failed: failover"),
        ] {
            let verdicts = (1..Step::ALL.len()).map(|_| Ok(())).chain([failover]).collect();
            assert_eq!(report(verdicts).audited_verdict(), verdict);
        }
    }

    #[test]
    fn a_drill_prints() -> anyhow::Result<()> {
        let seen = "another response: status 201, 2 headers, 280 bytes";
        let broken = Err(StepFailure::violated("the first response, byte for byte", seen));
        let skipped = Err(StepFailure::Skipped("not requested"));
        let away =
            Err(StepFailure::unavailable("the node at http://10.0.0.1:7400 answers store-unavailable: no leader"));
        let report = report(vec![Ok(()), Ok(()), broken, Ok(()), away, Ok(()), skipped]);
        let lines: String = report.steps.iter().map(|done| step_header(done.step) + &done.text()).collect();
        let forms = [lines + &report.summary(), report.document(), report.metrics()];
        crate::base::golden_files::check("tests/output/drill.txt", &forms.join("\n"))
    }

    /// Operators copy the alert rules of the runbook, and one with an unknown metric would never fire.
    #[test]
    fn the_runbook_queries_only_metrics_that_exist() {
        let page = crate::base::golden_files::read("docs/operations/drills.md").unwrap();
        let metrics = report(Step::ALL.map(|_| Ok(())).into()).metrics();
        for name in page.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_')) {
            assert!(!name.starts_with("holdfast_drill_") || metrics.contains(&format!("# TYPE {name} ")), "{name}");
        }
    }
}
