//! The report of a run: JSON for programs, an HTML page, and a summary for the terminal.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use serde::Serialize;

use crate::payments::PaymentsWorkload;
use crate::payments::timeline::Second;
use crate::region_nemesis::RegionNemesis;
use crate::run::RunPlan;
use crate::workload_run::OutcomeCounts;

/// The HTML page. The JSON of the report replaces [`PLACEHOLDER`].
const PAGE: &str = include_str!("report.html");
const PLACEHOLDER: &str = "/*report*/";
/// Maximum number of broken promises in the summary. The report has all.
pub const MAX_PRINTED: usize = 5;

/// Events that have to occur for a verdict to count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Coverage {
    /// Epochs that ended by a failover, not a switchover.
    pub takeovers: u64,
    /// Orders whose completion was acknowledged, but in an unreplicated tail, so that they were in doubt in another
    /// region.
    pub tails: u64,
    /// Requests whose key was in doubt.
    pub in_doubt: u64,
    /// Conflicts between regions.
    pub conflicts: u64,
    /// Answers of the check with a verdict.
    pub verdicts: u64,
}

impl Coverage {
    /// The events that did not occur.
    pub fn missing(self) -> Vec<&'static str> {
        let met = [
            ("failovers", self.takeovers),
            ("completions in a tail", self.tails),
            ("keys in doubt", self.in_doubt),
            ("conflicts", self.conflicts),
            ("verdicts of the check", self.verdicts),
        ];
        met.into_iter().filter(|(_, count)| *count == 0).map(|(what, _)| what).collect()
    }
}

/// The results of a run, except the log of effects.
pub struct RunResults {
    pub nemesis: RegionNemesis,
    /// Seconds from the start of the workload to the end of the faults.
    pub fault_seconds: usize,
    /// Answers to the clients that use the whole API, by kind.
    pub api_calls: OutcomeCounts,
    /// Why their history was not checked, if it was not.
    pub unchecked: Option<String>,
    pub coverage: Coverage,
    /// Broken promises.
    pub broken: Vec<String>,
}

/// A fault, in seconds since the workload started.
#[derive(Clone, Debug, Serialize)]
struct FaultInterval {
    what: String,
    #[serde(rename = "whom")]
    target: &'static str,
    from_s: f64,
    to_s: f64,
}

/// The complete report. In JSON its members keep their released names.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Version of the report's format.
    version: u32,
    /// The command that repeats the run, as far as real processes can be repeated.
    command: String,
    pub seed: u64,
    nodes: usize,
    pub orders: usize,
    effects: usize,
    /// Executions of payments and transfers under a flagged or claimed grant.
    #[serde(rename = "warned")]
    flagged: usize,
    /// Number of orders of each kind of caller.
    callers: BTreeMap<&'static str, usize>,
    /// Answers to the clients that use the whole API, by kind.
    #[serde(rename = "crowd")]
    api_calls: OutcomeCounts,
    pub coverage: Coverage,
    /// Reasons why the run proves little even if no promise was broken.
    pub lacks: Vec<String>,
    /// Broken promises.
    pub broken: Vec<String>,
    p50_ms: u64,
    p99_ms: u64,
    p999_ms: u64,
    /// Seconds with faults, and how many of them had no new grant at all.
    #[serde(rename = "stormy_s")]
    fault_seconds: usize,
    #[serde(rename = "silent_s")]
    seconds_without_grant: usize,
    /// The longest time without a new grant of a tagged key, for each home, during the faults.
    #[serde(rename = "longest_silence_s")]
    longest_gap_s: BTreeMap<&'static str, usize>,
    #[serde(rename = "blows")]
    faults: Vec<FaultInterval>,
    /// Faults that did not occur, of the selected ones or of all.
    never: Vec<String>,
    seconds: Vec<Second>,
}

impl Report {
    pub fn new(plan: &RunPlan, payments: &PaymentsWorkload, results: RunResults) -> Self {
        let RunResults { nemesis, fault_seconds, api_calls, unchecked, coverage, broken } = results;
        let (effect_log, seconds) = (payments.effect_log(), payments.timeline.seconds());
        let mut callers = BTreeMap::new();
        for logged in effect_log.values() {
            *callers.entry(logged.caller).or_default() += 1;
        }
        let since = |at_ns: u64| Duration::from_nanos(at_ns).saturating_sub(payments.timeline.since()).as_secs_f64();
        let flagged = effect_log.values().filter(|logged| logged.class.is_money());
        let mut lacks = coverage.missing();
        lacks.extend(nemesis.lacks_network_faults().then_some("network faults, which need root"));
        Self {
            version: 1,
            command: plan.command(),
            seed: plan.seed,
            nodes: plan.nodes * crate::run::REGIONS.len(),
            orders: effect_log.len(),
            effects: effect_log.values().map(|logged| logged.effects.len()).sum(),
            flagged: flagged.flat_map(|logged| &logged.effects).filter(|effect| effect.flagged).count(),
            callers,
            api_calls,
            coverage,
            lacks: lacks.into_iter().map(|what| format!("no {what}")).chain(unchecked).collect(),
            broken,
            p50_ms: payments.timeline.quantile_ms(0.5),
            p99_ms: payments.timeline.quantile_ms(0.99),
            p999_ms: payments.timeline.quantile_ms(0.999),
            fault_seconds,
            seconds_without_grant: seconds.iter().take(fault_seconds).filter(|second| second.granted == 0).count(),
            longest_gap_s: crate::run::REGIONS
                .into_iter()
                .zip(payments.timeline.longest_gaps_s(fault_seconds))
                .collect(),
            faults: nemesis
                .injected
                .iter()
                .map(|injected| FaultInterval {
                    what: format!("{:?}", injected.fault),
                    target: injected.target,
                    from_s: since(injected.from_ns),
                    to_s: since(injected.to_ns),
                })
                .collect(),
            never: nemesis.not_injected().iter().map(|fault| format!("{fault:?}")).collect(),
            seconds,
        }
    }

    /// Writes `report.json` and `report.html`.
    ///
    /// # Errors
    /// When a file cannot be written.
    pub fn write(&self, folder: &Path) -> anyhow::Result<()> {
        std::fs::write(folder.join("report.json"), serde_json::to_vec_pretty(self)?)?;
        // In a page, `</` would end the script, and `<!--` would begin a comment.
        let json = serde_json::to_string(self)?.replace('<', "\\u003c");
        std::fs::write(folder.join("report.html"), PAGE.replace(PLACEHOLDER, &json))?;
        Ok(())
    }

    /// The summary for the terminal.
    ///
    /// # Errors
    /// Never.
    pub fn summary(&self) -> Result<String, std::fmt::Error> {
        let (mut text, coverage) = (String::new(), self.coverage);
        writeln!(text, "orders      {} on {} nodes, {} effects", self.orders, self.nodes, self.effects)?;
        let never = if self.never.is_empty() { String::new() } else { format!(", never {}", self.never.join(", ")) };
        writeln!(text, "faults      {}{never}", self.faults.len())?;
        writeln!(
            text,
            "coverage    {} failovers, {} completions in a tail, {} responses in doubt, {} conflicts, {} verdicts",
            coverage.takeovers, coverage.tails, coverage.in_doubt, coverage.conflicts, coverage.verdicts
        )?;
        writeln!(text, "latency     p50 {} ms, p99 {} ms, p99.9 {} ms", self.p50_ms, self.p99_ms, self.p999_ms)?;
        let gaps = self.longest_gap_s.iter().map(|(home, s)| format!("{home} {s} s")).collect::<Vec<_>>().join(", ");
        writeln!(
            text,
            "no grants   {} s of {}; longest time for tagged keys: {gaps}",
            self.seconds_without_grant, self.fault_seconds
        )?;
        for one in self.broken.iter().take(MAX_PRINTED) {
            writeln!(text, "BROKEN      {one}")?;
        }
        let verdict = match (self.broken.len(), self.lacks.as_slice()) {
            (0, []) => "every promise was kept".to_owned(),
            (0, lacks) => format!("no promise was broken, but the run covered too little: {}", lacks.join(", ")),
            (many, _) => format!("{many} promises were BROKEN"),
        };
        writeln!(text, "verdict     {verdict}")?;
        Ok(text)
    }
}

#[test]
fn the_script_of_the_page_is_a_module() {
    assert!(PAGE.contains("<script type=\"module\">"), "a script that redefines `top` does not run");
}
