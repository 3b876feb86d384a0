//! Line charts as SVG. The labels are HTML beside it, so that they keep their size on every screen.

use std::fmt::Write as _;

use maud::{Html, html};

const WIDTH: f64 = 600.0;
const HEIGHT: f64 = 100.0;

/// A line. The second one of a chart is dashed.
pub(super) struct Line {
    pub(super) name: &'static str,
    /// Oldest first, at equal distances. `None` leaves a gap.
    pub(super) values: Vec<Option<f64>>,
}

/// A chart with a scale from 0 to a round number. `slots` is the number of values that its width stands for, and `since`
/// the time at its left edge. Shorter lines end at the right edge.
pub(super) fn chart(lines: &[Line], slots: usize, since: &str, format: impl Fn(f64) -> String) -> Html {
    let highest = lines.iter().flat_map(|line| &line.values).flatten().copied().fold(0.0, f64::max);
    let top = round_up(highest);
    let names: Vec<&str> = lines.iter().map(|line| line.name).collect();
    let label = format!("{} since {since}: at most {}", names.join(" and "), format(highest));
    html! {
        div.chart {
            div.scale {
                span { (format(top)) }
                @if lines.len() > 1 {
                    span { @for (at, line) in lines.iter().enumerate() { span class={ "legend line-" (at) } { (line.name) } } }
                }
            }
            svg role="img" aria-label=(label) viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" {
                @for (at, line) in lines.iter().enumerate() {
                    path class={ "line-" (at) } d=(path(&line.values, slots, top)) {}
                }
            }
            div.scale { span { (since) } span { "now" } }
        }
    }
}

/// The next of 1, 2 and 5 times a power of ten.
fn round_up(value: f64) -> f64 {
    if value <= 0.0 {
        return 1.0;
    }
    let power = 10_f64.powf(value.log10().floor());
    [1.0, 2.0, 5.0].into_iter().map(|step| step * power).find(|top| *top >= value).unwrap_or(10.0 * power)
}

fn path(values: &[Option<f64>], slots: usize, top: f64) -> String {
    let step = WIDTH / slots.saturating_sub(1).max(1) as f64;
    let (mut path, mut is_drawing) = (String::new(), false);
    for (at, value) in values.iter().enumerate() {
        if let Some(value) = value {
            let (x, y) = (WIDTH - (values.len() - 1 - at) as f64 * step, HEIGHT - value / top * HEIGHT);
            // Each run begins with a short stroke, so that a value between two gaps is visible.
            let _infallible =
                if is_drawing { write!(path, "L{x:.1} {y:.1}") } else { write!(path, "M{:.1} {y:.1}h8", x - 8.0) };
        }
        is_drawing = value.is_some();
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_ends_at_the_right_edge_and_has_gaps() {
        assert_eq!([0.0, 0.3, 1.0, 17.0, 501.0].map(round_up), [1.0, 0.5, 1.0, 20.0, 1_000.0]);
        let values = [Some(0.0), Some(5.0), None, Some(10.0)];
        assert_eq!(path(&values, 7, 10.0), "M292.0 100.0h8L400.0 50.0M592.0 0.0h8");
    }
}
