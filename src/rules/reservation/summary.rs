//! What lists and events show of a record, and which records a list selects.

use crate::base::ids::{EndpointName, FencingToken};
use crate::base::time::LogTime;
use crate::rules::reservation::record::{EventKind, HistoryEvent, Record, RecordState};

/// A key without its fingerprint, history and response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeySummary {
    /// The idempotency key.
    pub key: String,
    /// Its state.
    pub state: RecordState,
    /// The endpoint of the last grant.
    pub endpoint: String,
    /// The grant that determines the state.
    pub token: FencingToken,
    /// The number of that attempt.
    pub attempt: u32,
    /// The time of the last change.
    pub changed_at: LogTime,
    /// The name of the last checkpoint.
    pub checkpoint_name: Option<String>,
    /// When the record may be removed.
    pub expires_at: Option<LogTime>,
    /// When its last request began.
    pub began_at: LogTime,
    /// That is known to be the real time.
    pub is_dated: bool,
    /// Whether its answer is a stored failure.
    pub has_failed: bool,
    /// When the attempt has reported its cause, if this region knows that.
    pub failed_at: Option<LogTime>,
    /// Why that has no outcome, or has failed.
    pub cause: Option<String>,
    /// See [`Record::revision`].
    pub revision: Option<u32>,
    /// Whether it has the delivery of a webhook.
    pub has_delivery: bool,
}

impl KeySummary {
    /// Summarizes a record. `replicated_at` is the time of the last change that its history may lack, because another
    /// region made it. `None` for a record without a grant, which is never stored.
    #[must_use]
    pub(crate) fn of(key: &str, record: &Record, replicated_at: LogTime) -> Option<Self> {
        let attempt = record.deciding_attempt()?;
        let completed_at = record.answer.map(|answer| answer.dates().0);
        let changes = [record.history.last().map(|event| event.at), record.dated_at(), completed_at];
        let reports_cause = |event: &&HistoryEvent| {
            event.kind == EventKind::Extended && event.token == attempt.token && !event.detail.is_empty()
        };
        let reported_at = || record.history.iter().rfind(reports_cause).map(|event| event.at);
        Some(Self {
            failed_at: if record.has_failed() { completed_at } else { reported_at() },
            key: key.to_owned(),
            state: record.state(),
            endpoint: record.endpoint.as_str().to_owned(),
            token: attempt.token,
            attempt: attempt.number,
            changed_at: changes.into_iter().flatten().fold(replicated_at, LogTime::max),
            checkpoint_name: record.checkpoint.as_ref().map(|checkpoint| checkpoint.name.to_string()),
            expires_at: record.expiry_date(),
            is_dated: record.dated_at().is_some(),
            has_failed: record.has_failed(),
            began_at: record.began_at().unwrap_or(replicated_at),
            cause: record.cause().map(str::to_owned),
            revision: record.revision(),
            has_delivery: record.delivery.is_some(),
        })
    }
}

/// Selects records. All of its conditions have to hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyFilter {
    /// The state of the key.
    pub state: Option<RecordState>,
    /// Whether the key has to be [unfinished](Record::is_unfinished).
    pub unfinished: bool,
    /// The endpoint of the last grant.
    pub endpoint: Option<EndpointName>,
    /// Whether its answer has to be a [stored failure](Record::has_failed).
    pub failed: bool,
    /// Whether it has to have the delivery of a webhook.
    pub kept: bool,
    /// Whether it has to [await a check](Record::awaits_check).
    pub awaits_check: bool,
    /// Its [cause](Record::cause), its first word or the rest, in any letter case.
    pub cause: Option<String>,
    /// Its last request began at this time or later.
    pub since: LogTime,
    /// Its last request began before this time.
    pub until: Option<LogTime>,
}

impl KeyFilter {
    /// Whether the record is selected. `replicated_at` is as for [`KeySummary::of`].
    #[must_use]
    pub(crate) fn matches(&self, record: &Record, replicated_at: LogTime) -> bool {
        let began_at = record.began_at().unwrap_or(replicated_at);
        self.state.is_none_or(|state| state == record.state())
            && (!self.unfinished || record.is_unfinished())
            && self.endpoint.as_ref().is_none_or(|endpoint| *endpoint == record.endpoint)
            && (!self.failed || record.has_failed())
            && (!self.kept || record.delivery.is_some())
            && (!self.awaits_check || record.awaits_check())
            && self.cause.as_ref().is_none_or(|wanted| record.cause().is_some_and(|cause| is_named(cause, wanted)))
            && self.since <= began_at
            && self.until.is_none_or(|until| began_at < until)
    }
}

/// Such as `status 500`, `status` or `500` for the cause `status 500`.
fn is_named(cause: &str, wanted: &str) -> bool {
    let (kind, detail) = cause.split_once(' ').unwrap_or((cause, cause));
    [cause, kind, detail].iter().any(|name| name.eq_ignore_ascii_case(wanted.trim()))
}
