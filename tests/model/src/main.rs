//! `holdfast-model check [scenario …] [--regions n] [--epochs n] [--asks n] [--states n]`: explores scenarios, and
//! prints the results.

use std::fmt::Debug;
use std::io::{self, Write};
use std::process::ExitCode;

use holdfast_model::{Limits, Report, Rule, Rules, Scenario, registration};

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match run(&arguments, &mut io::stdout().lock()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(message) => {
            drop(writeln!(io::stderr(), "{message}"));
            ExitCode::from(2)
        }
    }
}

/// Returns whether every property holds.
fn run(arguments: &[String], out: &mut impl Write) -> Result<bool, String> {
    let [command, rest @ ..] = arguments else { return Err(usage()) };
    if command != "check" {
        return Err(usage());
    }
    let (mut limits, mut rules) = (Limits::SMALL, Rules::all());
    let (mut chosen, mut steps, mut without) = (Vec::new(), Vec::new(), Vec::new());
    let mut rest = rest.iter();
    while let Some(argument) = rest.next() {
        let Some(name) = argument.strip_prefix("--") else {
            chosen.push(names().find(|name| name == argument).ok_or_else(usage)?);
            continue;
        };
        if name == "without" {
            let name = rest.next().ok_or_else(usage)?;
            match named(Rule::ALL, name) {
                Some(rule) => rules = rules.without(rule),
                None => without.push(named(registration::Rule::ALL, name).ok_or_else(usage)?),
            }
            continue;
        }
        if name == "after" {
            steps = rest.next().ok_or_else(usage)?.split(';').map(str::trim).collect();
            continue;
        }
        let value: u32 = rest.next().and_then(|value| value.parse().ok()).ok_or_else(usage)?;
        let small = u8::try_from(value);
        match (name, small) {
            ("regions", Ok(value @ 1..=3)) => limits.regions = value,
            ("epochs", Ok(value @ 1..=4)) => limits.epochs = value,
            ("asks", Ok(value)) => limits.asks = value,
            ("states", _) => limits.states = value as usize,
            _ => return Err(usage()),
        }
    }
    let is_chosen = |name: &str| chosen.is_empty() || chosen.contains(&name);
    let failover = Scenario::ALL.iter().filter(|scenario| is_chosen(scenario.name()));
    let failover = failover.map(|scenario| (scenario.name(), scenario.check_after(&steps, rules, limits)));
    let votes = registration::Scenario::ALL.iter().filter(|scenario| is_chosen(scenario.name()));
    let votes = votes.map(|scenario| (scenario.name(), scenario.check(&steps, &without, limits.states)));
    let mut held = true;
    for (name, report) in failover.chain(votes) {
        held &= report.broken.is_empty();
        print(name, &report, out).map_err(|error| error.to_string())?;
    }
    Ok(held)
}

/// The names of the scenarios of both models.
fn names() -> impl Iterator<Item = &'static str> {
    let failover = Scenario::ALL.iter().map(|scenario| scenario.name());
    failover.chain(registration::Scenario::ALL.iter().map(|scenario| scenario.name()))
}

fn named<R: Copy + Debug>(rules: &[R], name: &str) -> Option<R> {
    rules.iter().copied().find(|rule| format!("{rule:?}") == name)
}

fn print(name: &str, report: &Report, out: &mut impl Write) -> io::Result<()> {
    let end = if report.exhausted { "all" } else { "cut off" };
    let (states, depth, seconds) = (report.states, report.depth, report.took.as_secs_f64());
    writeln!(out, "{name:18} {states:9} states ({end}), depth {depth:3}, {seconds:6.1} s")?;
    for broken in &report.broken {
        writeln!(out, "  {} does not hold:", broken.property)?;
        for step in &broken.steps {
            writeln!(out, "    {step}")?;
        }
    }
    Ok(())
}

fn usage() -> String {
    let names: Vec<&str> = names().collect();
    format!(
        "usage: holdfast-model check [scenario …] [--regions 1-3] [--epochs 1-4] [--asks n] [--states n] [--without rule] \
         [--after 'step; step …']\n\
         scenarios: {}",
        names.join(", ")
    )
}
