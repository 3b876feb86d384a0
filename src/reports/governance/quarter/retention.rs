//! Does retention fit: how old are keys when they are replayed, and what would another retention cost?
//!
//! The ages are those of replays. A retry that comes after the retention is seen only if its key has a time, as
//! `key-expired`; any other looks like a new request. So a proposal leaves a margin above the oldest replay.

use super::comparison::{Answer, Comparison, NOT_ENOUGH, Shares};
use crate::base::time::Span;
use crate::base::{humanize, limits};
use crate::reports::governance::document::{Cell, Column, Table};
use crate::reports::governance::judgement::Share;
use crate::reports::governance::subject::{Subject, amount};
use crate::rules::traffic::{Counts, REPLAY_AGE_BOUNDS_MS};

/// A proposal is this multiple of the oldest replay, or of a retention that was too short.
const MARGIN: u64 = 2;

const ENDPOINTS: &[Column] = &[
    Column::new("tenant", "tenant"),
    Column::new("endpoint", "endpoint"),
    Column::new("oldest_replay", "oldest replay"),
    Column::new("before_oldest_replay", "before"),
    Column::new("expired", "expired"),
    Column::new("retry_window_ms", "retry window"),
    Column::new("retention_ms", "retention"),
    Column::new("advice", "advice"),
    Column::new("proposal_ms", "proposal"),
    Column::new("stored_bytes", "stored"),
    Column::new("change_bytes", "cost"),
];

const AGES: &[Column] = &[
    Column::new("age", "age"),
    Column::new("replays", "replays"),
    Column::new("percent", "share"),
    Column::new("before_percent", "before"),
    Column::new("change_points", "change"),
    Column::new("trend", "trend"),
];

/// What to do with the retention of an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Advice {
    Lengthen(Span),
    Shorten(Span),
    Keep,
    /// Without a `retry_window` there is no safe lower bound.
    SetWindow,
    NotEnough,
}

pub(super) fn answer(comparison: &Comparison<'_>) -> Answer {
    let expired = |counts: &Counts| {
        let expired = counts.verdict("key-expired");
        Share { part: expired, whole: replays(counts).saturating_add(expired) }
    };
    let shares = Shares::total(&comparison.shares(expired).collect::<Vec<_>>());
    let used =
        comparison.endpoints.iter().filter(|(subject, _)| subject.counts.with_key > 0 || subject.stored.keys > 0);
    let mut advised: Vec<(&Subject<'_>, &Counts, Advice)> =
        used.map(|(subject, before)| (subject, *before, advise(subject, before, comparison.has_enough_days))).collect();
    advised.sort_by_key(|(subject, _, advice)| {
        (!matches!(advice, Advice::Lengthen(_)), change_bytes(subject, *advice).unwrap_or_default())
    });

    let mut endpoints = Table::new("retention", "Does retention fit?", ENDPOINTS, advised.iter().map(row).collect());
    endpoints.notes.push("The cost is what the proposal would add to the bytes that this region stores.".to_owned());
    let tables = vec![endpoints, ages(comparison)];
    Answer { question: "retention", measure: "retries after the retention", shares, text: summary(&advised), tables }
}

fn advise(subject: &Subject<'_>, before: &Counts, has_enough_days: bool) -> Advice {
    let Subject { counts, contract, .. } = subject;
    let floor_ms = contract.retry_window_ms.unwrap_or(0).max(contract.lease_ms.into());
    let longest_ms = *limits::RETENTION_MS.end();
    // A replay can be older than the retention if that was shortened since.
    let seen_ms = oldest(counts).map_or(0, |bucket| least_age_ms(bucket).unwrap_or(0));
    if counts.verdict("key-expired") > 0 || seen_ms >= contract.retention_ms || floor_ms > contract.retention_ms {
        let longer_ms = (contract.retention_ms.max(seen_ms) * MARGIN).max(floor_ms).min(longest_ms);
        return if longer_ms > contract.retention_ms {
            Advice::Lengthen(Span::from_ms(longer_ms))
        } else {
            Advice::Keep
        };
    }
    if contract.retry_window_ms.is_none() {
        return Advice::SetWindow;
    }
    if !has_enough_days || replays(counts) == 0 {
        return Advice::NotEnough;
    }
    let bound_ms = oldest(counts).max(oldest(before)).and_then(|bucket| REPLAY_AGE_BOUNDS_MS.get(bucket));
    match bound_ms.map_or(longest_ms, |bound_ms| bound_ms * MARGIN).max(floor_ms) {
        needed_ms if needed_ms < contract.retention_ms && before.verdict("key-expired") == 0 => {
            Advice::Shorten(Span::from_ms(needed_ms))
        }
        _ => Advice::Keep,
    }
}

fn summary(advised: &[(&Subject<'_>, &Counts, Advice)]) -> String {
    let mut sentences = Vec::new();
    for (word, finding, cost) in [("lengthen", "Too short", "add"), ("shorten", "Longer than needed", "free")] {
        let those: Vec<_> = advised.iter().filter(|(_, _, advice)| advice.as_str() == word).collect();
        let bytes = those.iter().filter_map(|(subject, _, advice)| change_bytes(subject, *advice));
        let bytes = humanize::bytes(bytes.map(i64::unsigned_abs).fold(0, u64::saturating_add));
        if !those.is_empty() {
            sentences.push(format!(
                "{finding} at {}: to {word} it would {cost} {bytes}.",
                amount(those.len() as u64, "endpoint")
            ));
        }
    }
    for (kind, finding) in
        [(Advice::Keep, "Fits"), (Advice::SetWindow, "No retry_window"), (Advice::NotEnough, "Not enough data")]
    {
        let count = advised.iter().filter(|(_, _, advice)| *advice == kind).count() as u64;
        sentences.extend((count > 0).then(|| format!("{finding} at {}.", amount(count, "endpoint"))));
    }
    if sentences.is_empty() { "Not measured: no key was seen.".to_owned() } else { sentences.join(" ") }
}

fn row((subject, before, advice): &(&Subject<'_>, &Counts, Advice)) -> Vec<Cell> {
    let age = |counts: &Counts| oldest(counts).map_or(Cell::Empty, |bucket| Cell::Text(age_name(bucket)));
    let cells = [
        age(subject.counts),
        age(before),
        if subject.is_reported() { Cell::Count(subject.counts.verdict("key-expired")) } else { Cell::Empty },
        subject.contract.retry_window_ms.map_or(Cell::Empty, Cell::Duration),
        Cell::Duration(subject.contract.retention_ms),
        Cell::text(advice.as_str()),
        advice.proposal().map_or(Cell::Empty, |proposal| Cell::Duration(proposal.ms())),
        Cell::Bytes(i64::try_from(subject.stored.bytes).unwrap_or(i64::MAX)),
        change_bytes(subject, *advice).map_or(Cell::Empty, Cell::Bytes),
    ];
    Cell::endpoint(&subject.id).into_iter().chain(cells).collect()
}

/// The replays of all endpoints by age. Ages without replays in both quarters are omitted.
fn ages(comparison: &Comparison<'_>) -> Table {
    let row = |bucket: usize| {
        let share = |counts: &Counts| Share {
            part: counts.replay_ages.get(bucket).copied().unwrap_or(0),
            whole: replays(counts),
        };
        let each = comparison
            .endpoints
            .iter()
            .map(|(subject, before)| Shares { now: share(subject.counts), before: share(before) });
        let shares = each.fold(Shares::default(), Shares::plus);
        let cells =
            [Cell::Text(age_name(bucket)), Cell::Count(shares.now.part)].into_iter().chain(comparison.cells(shares));
        (shares.now.part > 0 || shares.before.part > 0).then(|| cells.collect())
    };
    let rows = (0..=REPLAY_AGE_BOUNDS_MS.len()).filter_map(row).collect();
    Table::new("ages", "How old are keys when they are replayed?", AGES, rows)
}

impl Advice {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Lengthen(_) => "lengthen",
            Self::Shorten(_) => "shorten",
            Self::Keep => "keep",
            Self::SetWindow => "set retry_window",
            Self::NotEnough => NOT_ENOUGH,
        }
    }

    const fn proposal(self) -> Option<Span> {
        match self {
            Self::Lengthen(proposal) | Self::Shorten(proposal) => Some(proposal),
            Self::Keep | Self::SetWindow | Self::NotEnough => None,
        }
    }
}

/// How the stored bytes would change. At a steady load they are proportional to the retention.
fn change_bytes(subject: &Subject<'_>, advice: Advice) -> Option<i64> {
    let (proposal_ms, retention_ms) = (i128::from(advice.proposal()?.ms()), i128::from(subject.contract.retention_ms));
    let change = i128::from(subject.stored.bytes) * (proposal_ms - retention_ms) / retention_ms;
    Some(i64::try_from(change).unwrap_or(if change < 0 { i64::MIN } else { i64::MAX }))
}

fn replays(counts: &Counts) -> u64 {
    counts.replay_ages.into_iter().fold(0, u64::saturating_add)
}

/// The bucket of the oldest replay.
fn oldest(counts: &Counts) -> Option<usize> {
    counts.replay_ages.iter().rposition(|replays| *replays > 0)
}

/// The least age in a bucket; `None` for the first.
fn least_age_ms(bucket: usize) -> Option<u64> {
    REPLAY_AGE_BOUNDS_MS.get(bucket.checked_sub(1)?).copied()
}

/// The ages in a bucket, such as `1h to 6h`.
fn age_name(bucket: usize) -> String {
    let least = Span::from_ms(least_age_ms(bucket).unwrap_or(0));
    match REPLAY_AGE_BOUNDS_MS.get(bucket).copied().map(Span::from_ms) {
        Some(bound) if bucket == 0 => format!("under {bound}"),
        Some(bound) => format!("{least} to {bound}"),
        None => format!("over {least}"),
    }
}
