//! Now: the findings, and the calls of the last hour.

use maud::{Html, html};

use crate::base::humanize;
use crate::reports::health::{Judgement, NewKeys};
use crate::serving::console::chart::{Line, chart};
use crate::serving::console::findings::{LinkedFinding, findings};
use crate::serving::console::history::{MINUTE, Point, SAMPLE_MS, quantile_ms};
use crate::serving::console::layout::Page;
use crate::serving::console::visit::Visit;
use crate::serving::console::widgets::{Level, badge, counted, duration, listed, notice, runbook_link, user};

/// The most values in a line. An hour has six samples for each.
const MAX_VALUES: usize = 120;

pub(super) fn page(visit: &Visit<'_>) -> Page {
    let sample = &visit.sample;
    let keys = visit.region.key_queries();
    let found = findings(sample, &keys.findings(visit.now_unix_ms));
    let silent = sample.nodes.iter().filter(|node| !node.is_down() && node.report().is_none());
    let mut unknown: Vec<String> = silent.map(|node| format!("the state of node {}", node.node.node_id)).collect();
    unknown.extend(sample.conflicts.is_none().then(|| "the conflicts".to_owned()));
    unknown.extend((sample.health.new_keys == NewKeys::Unknown).then(|| "the state of all leaders".to_owned()));
    let urgent = found.iter().filter(|finding| finding.kind.is_urgent).count();
    let needs = |count| format!("{} {}", counted(count, "finding"), if count == 1 { "needs" } else { "need" });
    let (level, headline) = match (urgent, found.len(), unknown.is_empty()) {
        (0, 0, true) => (Level::Good, "All is well. Nothing needs you.".to_owned()),
        (0, 0, false) => (Level::Neutral, "Nothing is known to be wrong.".to_owned()),
        (0, count, false) => (Level::Warning, format!("Nothing urgent is known. {} attention.", needs(count))),
        (0, count, true) => (Level::Warning, format!("Nothing is urgent. {} attention.", needs(count))),
        (count, all, _) => {
            let order = if count > 1 { " Begin with the first." } else { "" };
            let others = if all > count { format!(" {} more can wait.", all - count) } else { String::new() };
            (Level::Urgent, format!("{} you now.{order}{others}", needs(count)))
        }
    };
    let body = html! {
        div.headline { (notice(level, headline)) }
        (verdicts(&sample.health))
        @if !unknown.is_empty() { p.hint { "This node has not been able to read " (listed(&unknown)) " yet." } }
        @if !found.is_empty() { ol.findings { @for finding in &found { (finding_item(finding)) } } }
        (calls(&visit.console.sampler.history().points()))
    };
    Page { body, ..Page::of_section("", "Is everything well?", "holdfast ctl status".to_owned(), sample.at_unix_ms) }
}

/// What a new key gets at this node, and what further loss the cluster would survive.
pub(super) fn verdicts(health: &Judgement) -> Html {
    html! {
        p.hint {
            "New keys at this node: " strong { (health.new_keys.name()) } ". "
            @if let Some(survival) = &health.survival { (survival.text) }
        }
    }
}

fn finding_item(finding: &LinkedFinding) -> Html {
    let LinkedFinding { kind, summary, advice, page } = finding;
    let level = if kind.is_urgent { Level::Urgent } else { Level::Warning };
    html! {
        li class=(level.class()) {
            h2 { (user(summary)) }
            p { (advice) }
            p.links {
                (badge(level, if kind.is_urgent { "urgent" } else { "not urgent" }))
                @if !kind.alert.is_empty() { code { (kind.alert) } }
                a href=(page) { "Details" }
                (runbook_link(kind.runbook, "Runbook"))
            }
        }
    }
}

fn calls(points: &[Point]) -> Html {
    let group = points.len().div_ceil(MAX_VALUES).max(1);
    let groups: Vec<&[Point]> = points.rchunks(group).rev().collect();
    let slots = groups.len().max(MINUTE + 1);
    let span = |samples: usize| duration(samples as u64 * SAMPLE_MS);
    let (since, period) = (format!("{} ago", span((slots - 1) * group)), span(points.len()));
    let line = |name, value: &dyn Fn(&[Point]) -> Option<f64>| Line {
        name,
        values: groups.iter().map(|group| value(group)).collect(),
    };
    let rate =
        |points: &[Point]| points.iter().map(|point| point.calls_per_second).sum::<f64>() / points.len().max(1) as f64;
    let prevented = |points: &[Point]| points.iter().map(|point| point.duplicates_prevented).sum::<u64>();
    let per_minute = |points: &[Point]| Some((prevented(points) * MINUTE as u64) as f64 / points.len() as f64);
    let millis = |value: f64| format!("{} ms", number(value));
    let quantiles = quantile_ms(points, 0.5).zip(quantile_ms(points, 0.99));
    html! {
        div.tiles {
            section {
                h2 { "Duplicates prevented" }
                p.figure { strong { (humanize::count(prevented(points))) } " in " (period) }
                (chart(&[line("Duplicates prevented", &per_minute)], slots, &since, |value| format!("{} a minute", number(value))))
            }
            section {
                h2 { "Calls a second" }
                p.figure { strong { (number(rate(points.last_chunk::<2>().map_or(points, |last| last)))) } " on all nodes" }
                (chart(&[line("Calls a second", &|group| Some(rate(group)))], slots, &since, number))
            }
            section {
                h2 { "Duration of Reserve" }
                p.figure {
                    @if let Some((p50, p99)) = quantiles { strong { (millis(p50)) } " p50 " strong { (millis(p99)) } " p99" }
                    @else { strong { "–" } " no calls" }
                }
                (chart(&[line("p50", &|group| quantile_ms(group, 0.5)), line("p99", &|group| quantile_ms(group, 0.99))], slots, &since, millis))
            }
        }
    }
}

/// A number with as many decimals as its size needs.
fn number(value: f64) -> String {
    if value >= 10.0 {
        return humanize::count(value.round() as u64);
    }
    let scale = if value < 1.0 { 100.0 } else { 10.0 };
    ((value * scale).round() / scale).to_string()
}
