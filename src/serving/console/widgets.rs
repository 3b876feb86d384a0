//! The parts that pages are made of. State is always shown by a word and a shape, never by colour alone.

use chrono::DateTime;
use holdfast_client::proto::v1;
use maud::{Html, ToHtml, html};

use super::visit::link;
use crate::base::humanize;
pub(super) use crate::base::humanize::{counted, duration, listed};

/// How much something needs an operator, worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    /// Now: the alerts that page.
    Urgent,
    /// In working hours.
    Warning,
    /// Neither good nor bad.
    Neutral,
    /// As it should be.
    Good,
}

impl Level {
    /// The class that gives it its colour and its shape.
    pub(super) const fn class(self) -> &'static str {
        match self {
            Self::Urgent => "urgent",
            Self::Warning => "warning",
            Self::Neutral => "neutral",
            Self::Good => "good",
        }
    }
}

/// A state, in a few words.
pub(super) fn badge(level: Level, text: impl ToHtml) -> Html {
    html! { span class={ "badge " (level.class()) } { (text) } }
}

/// A sentence that stands out.
pub(super) fn notice(level: Level, text: impl ToHtml) -> Html {
    html! { p class={ "notice " (level.class()) } { span { (text) } } }
}

/// Text of a user. Its direction does not affect what surrounds it.
pub(super) fn user(text: &str) -> Html {
    html! { @if !text.is_empty() { bdi { (text) } } }
}

/// A name that a client has chosen, such as a key or an endpoint.
pub(super) fn name(text: &str) -> Html {
    html! { bdi.name { (text) } }
}

/// A link to the page of a key.
pub(super) fn key_link(tenant: &str, key: &str) -> Html {
    html! { a href=(link("keys", &[("tenant", tenant), ("key", key)])) { (name(key)) } }
}

/// A link to the keys of a tenant, or of its endpoint if that is not empty.
pub(super) fn keys_link(tenant: &str, endpoint: &str, text: impl ToHtml) -> Html {
    let params: Vec<_> =
        [("tenant", tenant), ("endpoint", endpoint)].into_iter().filter(|(_, value)| !value.is_empty()).collect();
    html! { a href=(link("keys", &params)) { (text) } }
}

/// A link to the page of an endpoint.
pub(super) fn endpoint_link(tenant: &str, endpoint: &str) -> Html {
    html! { a href=(link("endpoints", &[("tenant", tenant), ("endpoint", endpoint)])) { (name(endpoint)) } }
}

/// A link to a runbook, by its file name without the extension.
pub(super) fn runbook_link(runbook: &str, text: impl ToHtml) -> Html {
    html! { a href=(link(&format!("runbooks/{runbook}"), &[])) { (text) } }
}

/// A message of the API as a sentence.
pub(super) fn sentence(message: &str) -> String {
    let mut characters = message.chars();
    let first = characters.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(characters).chain(['.']).collect()
}

/// A moment in UTC. The script adds the local time.
pub(super) fn time(unix_ms: u64) -> Html {
    let at = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis).unwrap_or_default();
    html! {
        time datetime=(at.format("%Y-%m-%dT%H:%M:%SZ")) { span { (at.format("%Y-%m-%d")) } " " span { (at.format("%H:%M:%S UTC")) } }
    }
}

/// A cell with plain text.
pub(super) fn cell(text: impl ToHtml) -> Html {
    html! { (text) }
}

/// A cell with a count.
pub(super) fn count(number: u64) -> Html {
    cell(humanize::count(number))
}

/// A fencing token as it is typed.
pub(super) fn fencing(token: Option<v1::FencingToken>) -> String {
    token.map(|token| format!("{}.{}", token.epoch, token.sequence)).unwrap_or_default()
}

/// The state of a key, and what it means for a retry.
pub(super) fn key_state(state: v1::KeyState) -> (Html, &'static str) {
    let (level, word, meaning) = match state {
        v1::KeyState::Completed => {
            (Level::Good, "completed", "It ran. Every retry of its caller gets the stored response.")
        }
        v1::KeyState::Held => (Level::Neutral, "in progress", "An attempt is running. Retries wait for its outcome."),
        v1::KeyState::Released => (Level::Neutral, "released", "No attempt is running. The next one may run."),
        v1::KeyState::Lapsed => {
            (Level::Warning, "lapsed", "It may have run. The next attempt runs, flagged as a possible duplicate.")
        }
        v1::KeyState::OutcomeUnknown => {
            (Level::Urgent, "outcome unknown", "It may have run. Retries are refused until it is resolved.")
        }
        v1::KeyState::Absent | v1::KeyState::Unspecified => {
            (Level::Neutral, "no record", "It was never granted, or its retention has ended.")
        }
    };
    (badge(level, word), meaning)
}

/// The state of a key. One that is completed with a failure is not shown as a success.
pub(super) fn state_badge(state: v1::KeyState, has_failed: bool) -> Html {
    if has_failed { badge(Level::Warning, "failed") } else { key_state(state).0 }
}

/// The head of a column.
#[derive(Clone, Copy)]
pub(super) enum Column {
    Text(&'static str),
    /// Aligned to the right.
    Number(&'static str),
    /// Left out if all of its cells are empty, as those with actions are for a viewer that may only read.
    Optional(&'static str),
}

/// A table, or the sentence `if_empty`. On a narrow screen each row is a card, with the heads before the cells.
pub(super) fn table<const N: usize>(
    columns: [Column; N],
    rows: impl IntoIterator<Item = [Html; N]>,
    if_empty: &str,
) -> Html {
    grid(&columns, &rows.into_iter().map(Vec::from).collect::<Vec<_>>(), if_empty)
}

pub(super) fn is_empty(part: &Html) -> bool {
    part.clone().into_string().is_empty()
}

/// As [`table`], for columns whose number is not known to the compiler.
pub(super) fn grid(columns: &[Column], rows: &[Vec<Html>], if_empty: &str) -> Html {
    let is_used = |at: usize| rows.iter().any(|row| row.get(at).is_some_and(|cell| !is_empty(cell)));
    let heads = columns.iter().enumerate().map(|(at, column)| match column {
        Column::Text(head) => Some((*head, None)),
        Column::Number(head) => Some((*head, Some("number"))),
        Column::Optional(head) => is_used(at).then_some((*head, None)),
    });
    let heads: Vec<_> = heads.collect();
    html! {
        @if rows.is_empty() { p.empty { (if_empty) } } @else {
            table {
                thead { tr { @for (head, class) in heads.iter().flatten() { th scope="col" class=[class] { (head) } } } }
                tbody {
                    @for row in rows {
                        tr {
                            @for ((head, class), content) in heads.iter().zip(row).filter_map(|(head, content)| Some(((*head)?, content))) {
                                td class=[class] data-head=(head) { div { (content) } }
                            }
                        }
                    }
                }
            }
        }
    }
}

/// Names with their values. Empty values are left out.
pub(super) fn facts(pairs: impl IntoIterator<Item = (&'static str, Html)>) -> Html {
    html! {
        dl.facts {
            @for (name, value) in pairs.into_iter().filter(|(_, value)| !is_empty(value)) { div { dt { (name) } dd { (value) } } }
        }
    }
}
