//! Computes where two patterns overlap: the patterns and names that cover the endpoints matching both.

use crate::rules::policy::normalization::{SEGMENT, split_before};

/// Placeholder for a segment that may be anything in both patterns.
const ANY_SEGMENT: &str = "{id}";

/// Adds the overlaps of two patterns to `met`, each after the common prefix `so_far`.
pub(super) fn add_overlaps(one: &str, two: &str, so_far: &mut String, met: &mut Vec<String>) {
    let next = |text: &str| text.chars().next();
    let (rest_of_one, rest_of_two) = (after_first(one), after_first(two));
    match (next(one), next(two)) {
        (None, None) => {
            if !met.contains(so_far) {
                met.push(so_far.clone());
            }
        }
        (Some('*'), Some('*')) => {
            with_appended(so_far, "*", |so_far| {
                add_overlaps(rest_of_one, two, so_far, met);
                add_overlaps(one, rest_of_two, so_far, met);
            });
        }
        (Some('*'), Some(SEGMENT)) => {
            add_segment_overlaps(rest_of_two, one, so_far, met);
            add_overlaps(rest_of_one, two, so_far, met);
        }
        (Some('*'), other) => {
            if let Some(other) = other {
                with_appended(so_far, other.encode_utf8(&mut [0; 4]), |so_far| {
                    add_overlaps(one, rest_of_two, so_far, met)
                });
            }
            add_overlaps(rest_of_one, two, so_far, met);
        }
        (Some(SEGMENT), Some(other)) if other != '*' => add_segment_overlaps(rest_of_one, two, so_far, met),
        // The same with the two swapped.
        (_, Some('*' | SEGMENT)) => add_overlaps(two, one, so_far, met),
        (Some(same), Some(other)) if same == other => {
            with_appended(so_far, same.encode_utf8(&mut [0; 4]), |so_far| {
                add_overlaps(rest_of_one, rest_of_two, so_far, met)
            });
        }
        (Some(_) | None, Some(_) | None) => {}
    }
}

/// Handles a [`SEGMENT`] of one pattern, followed by `after`, against the rest of the other pattern's segment.
fn add_segment_overlaps(after: &str, other: &str, so_far: &mut String, met: &mut Vec<String>) {
    let ((ending, after), (text, rest)) = (split_before(after, &['/']), split_before(other, &['/', '*']));
    let mut add =
        |segment: &str, rest: &str| with_appended(so_far, segment, |so_far| add_overlaps(after, rest, so_far, met));
    let with_parameter = |beginning: &str, other_ending: &str| {
        let longer = [(ending, other_ending), (other_ending, ending)].into_iter().find(|(a, b)| a.ends_with(b));
        longer.map(|(longer, _)| format!("{beginning}{ANY_SEGMENT}{longer}"))
    };
    if let Some(beyond) = rest.strip_prefix('*') {
        // The `*` continues after the segment, or ends in it.
        add(&format!("{text}{ANY_SEGMENT}{ending}"), rest);
        let (end, beyond) = split_before(beyond, &['/']);
        if let Some(segment) = with_parameter(text, end).filter(|_| !end.is_empty()) {
            add(&segment, beyond);
        }
    } else if let Some((beginning, other_ending)) = text.split_once(SEGMENT) {
        if let Some(segment) = with_parameter(beginning, other_ending) {
            add(&segment, rest);
        }
    } else if text.strip_suffix(ending).is_some_and(|value| !value.is_empty()) {
        add(text, rest);
    }
}

fn after_first(text: &str) -> &str {
    let mut characters = text.chars();
    characters.next();
    characters.as_str()
}

/// Calls `act` with more text appended, and removes that text afterwards.
fn with_appended(text: &mut String, more: &str, mut act: impl FnMut(&mut String)) {
    let before = text.len();
    text.push_str(more);
    act(text);
    text.truncate(before);
}
