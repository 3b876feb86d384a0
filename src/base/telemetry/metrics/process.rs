//! Metrics of the process, read from the kernel on each scrape. Values that cannot be read are omitted.

use std::fs;

use super::catalog;
use super::exposition::Page;
use crate::base::telemetry;

/// Ticks per second in /proc: part of the kernel's interface on every architecture that the node supports (proc(5)).
const TICKS: f64 = 100.0;

/// Writes the metrics of the process.
pub(super) fn write(page: &mut Page) {
    page.metric(&catalog::BUILD_INFO).value(&[&env!("CARGO_PKG_VERSION"), &telemetry::commit()], 1);
    page.single_sample(&catalog::DROPPED_LOG_LINES, telemetry::dropped_log_lines());
    let stat = fs::read_to_string("/proc/self/stat").ok().and_then(|text| Stat::parse(&text));
    let boot = fs::read_to_string("/proc/stat").ok().and_then(|text| boot_time(&text));
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    if let Some(stat) = &stat {
        page.single_sample(&catalog::PROCESS_CPU, stat.processor_ticks / TICKS);
    }
    if let (Some(stat), Some(boot)) = (&stat, boot) {
        page.single_sample(&catalog::PROCESS_START, boot + stat.started_ticks / TICKS);
    }
    for (metric, name) in [(&catalog::PROCESS_RSS, "VmRSS:"), (&catalog::PROCESS_VIRTUAL, "VmSize:")] {
        if let Some(kibibytes) = field(&status, name) {
            page.single_sample(metric, kibibytes.saturating_mul(1_024));
        }
    }
    if let Some(threads) = field(&status, "Threads:") {
        page.single_sample(&catalog::PROCESS_THREADS, threads);
    }
    if let Ok(open) = fs::read_dir("/proc/self/fd") {
        page.single_sample(&catalog::PROCESS_OPEN_FDS, open.count());
    }
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    page.single_sample(&catalog::PROCESS_MAX_FDS, files.current.unwrap_or(u64::MAX));
}

/// Returns the number after a name in /proc/self/status.
fn field(status: &str, name: &str) -> Option<u64> {
    let rest = status.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Start time of the machine, in seconds since the Unix epoch.
fn boot_time(stat: &str) -> Option<f64> {
    stat.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()
}

#[derive(Debug, PartialEq)]
struct Stat {
    processor_ticks: f64,
    started_ticks: f64,
}

impl Stat {
    /// Parses /proc/self/stat. The name of the command is in parentheses and may contain any character, also a
    /// parenthesis.
    fn parse(text: &str) -> Option<Self> {
        let (_, after_name) = text.rsplit_once(')')?;
        // Fields from the third on (proc(5)): user and system time are the 14th and 15th, the start time is the 22nd.
        let fields: Vec<&str> = after_name.split_whitespace().collect();
        let number = |at: usize| fields.get(at)?.parse::<f64>().ok();
        Some(Self { processor_ticks: number(11)? + number(12)?, started_ticks: number(19)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_is_read_behind_the_name() {
        let text = "7 (a) b) S 1 7 7 0 -1 4194560 1 2 3 4 250 50 0 0 20 0 5 0 900 12345 678 0";
        assert_eq!(Stat::parse(text), Some(Stat { processor_ticks: 300.0, started_ticks: 900.0 }));
        assert_eq!(Stat::parse("nonsense"), None);
    }

    #[test]
    fn this_process_has_every_figure() {
        let mut page = Page::default();
        write(&mut page);
        let text = page.finish();
        for metric in catalog::all().filter(|metric| metric.name.starts_with("process_")) {
            let sample = text.lines().find_map(|line| line.strip_prefix(metric.name));
            let value = sample.and_then(|rest| rest.trim().parse::<f64>().ok());
            assert!(value.is_some_and(|value| value >= 0.0), "{}:\n{text}", metric.name);
        }
    }
}
