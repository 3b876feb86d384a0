//! The rule of each row. A row first checks the policy, then whether the traffic contradicts it, and passes only if
//! there is traffic or a stored key to show for it.

use crate::base::humanize;
use crate::base::time::Span;
use crate::reports::governance::judgement::{Judgement, Share};
use crate::reports::governance::remedy::{self, PolicyEdits, Remedy};
use crate::reports::governance::subject::{Subject, amount, compared};
use crate::rules::policy::document::FingerprintFields;
use crate::rules::policy::exemption::ChecklistRow;
use crate::rules::policy::lint::{Code, Finding};
use crate::rules::policy::{FailMode, Stage};
use crate::rules::traffic::REPLAY_AGE_BOUNDS_MS;

/// What is known about an endpoint.
pub(super) struct Facts<'a> {
    pub(super) subject: &'a Subject<'a>,
    /// What the lint finds in its policy.
    pub(super) findings: &'a [Finding],
    pub(super) edits: &'a PolicyEdits,
}

impl Facts<'_> {
    pub(super) fn judge(&self, row: ChecklistRow) -> Judgement {
        let finding = self.findings.iter().find(|finding| failing_codes(row).contains(&finding.code));
        if let Some(Finding { code, field, text, .. }) = finding {
            let field = field.unwrap_or("the policy");
            return Judgement::fail(
                format!("{field}: {text} [{}]", code.as_str()),
                self.edit(&format!("change {field}")),
            );
        }
        match row {
            ChecklistRow::Key => self.key(),
            ChecklistRow::Retention => self.retention(),
            ChecklistRow::Payload => self.payload(),
            ChecklistRow::Replay => self.replay(),
            ChecklistRow::Conflicts => self.conflicts(),
            ChecklistRow::Owner => self.owner(),
        }
    }

    fn key(&self) -> Judgement {
        let Subject { counts, contract, .. } = self.subject;
        let stage = contract.stage.as_str();
        if !self.subject.requires_keys() {
            let mut evidence = format!("stage {stage} accepts requests without a key");
            if self.subject.is_reported() {
                evidence += &format!(": {} had none", Share { part: counts.without_key, whole: counts.requests() });
            }
            if counts.repeated_without_key > 0 {
                evidence += &format!(", and {} of those were repeats", humanize::count(counts.repeated_without_key));
            }
            return Judgement::fail(evidence, self.edit("set stage = \"required\" once all callers send a key"));
        }
        if !self.subject.is_reported() {
            return Judgement::unreported();
        }
        // `fail = "open"` allows the requests that ran while the store was unavailable.
        let allowed = if contract.fail == FailMode::Open { counts.verdict("unprotected") } else { 0 };
        match counts.unprotected.saturating_sub(allowed) {
            0 => Judgement::pass(format!(
                "stage {stage}; {} had a key",
                Share { part: counts.with_key, whole: counts.requests() }
            )),
            ran => {
                let evidence = format!("the stage is {stage}, but {} ran unprotected", amount(ran, "request"));
                Judgement::fail(evidence, remedy::follow_policy(&self.subject.id))
            }
        }
    }

    fn retention(&self) -> Judgement {
        let Subject { counts, contract, .. } = self.subject;
        let retention = Span::from_ms(contract.retention_ms);
        let expired = counts.verdict("key-expired");
        if expired > 0 {
            let evidence = format!("{} came after the retention of {retention}", amount(expired, "request"));
            return Judgement::fail(evidence, self.edit("raise retention and retry_window"));
        }
        let Some(window) = contract.retry_window_ms.map(Span::from_ms) else {
            let evidence = format!("there is no retry_window to compare the retention of {retention} with");
            return Judgement::not_measured(evidence, self.edit("set retry_window to how long callers retry"));
        };
        // Each bound is the least age of the replays in the next bucket.
        let buckets = REPLAY_AGE_BOUNDS_MS.into_iter().zip(counts.replay_ages.into_iter().skip(1));
        let late = buckets.filter(|(least_ms, _)| *least_ms >= window.ms()).map(|(_, replays)| replays);
        match late.fold(0, u64::saturating_add) {
            0 => self.if_keys_seen(format!("the retention of {retention} covers the retry_window of {window}")),
            late => {
                let evidence = format!("{} came after the retry_window of {window}", amount(late, "replay"));
                Judgement::fail(evidence, self.edit("raise retry_window, and retention with it"))
            }
        }
    }

    fn payload(&self) -> Judgement {
        let not_comparable = self.subject.counts.verdict("request-not-comparable");
        if not_comparable > 0 {
            let evidence =
                format!("{} could not be compared with the first attempt", amount(not_comparable, "request"));
            let fix = "send all attempts of a request through the same kind of gateway or middleware";
            return Judgement::fail(evidence, remedy::change_clients(&self.subject.id, fix));
        }
        let FingerprintFields { headers, keep, leave_out, keep_query, leave_out_query } =
            &self.subject.fields.fingerprint;
        let mut parts = vec!["the path".to_owned()];
        parts.push(selection("query", keep_query.as_deref(), leave_out_query.as_deref()));
        parts.push(selection("body", keep.as_deref(), leave_out.as_deref()));
        parts.extend(headers.iter().flatten().cloned());
        self.if_keys_seen(format!("the fingerprint covers {}", parts.join(", ")))
    }

    fn replay(&self) -> Judgement {
        let [unavailable, released, executed, replayed] =
            ["replay-unavailable", "released", "executed", "replayed"].map(|name| self.subject.counts.verdict(name));
        let filter = &self.subject.contract.response_filter;
        // Reports of traffic do not distinguish a response that the policy withholds from one that was too large.
        if unavailable > 0 && !filter.may_withhold() {
            let evidence = format!(
                "{} got no replay: the response was too large, streamed or erased",
                amount(unavailable, "request")
            );
            return Judgement::fail(
                evidence,
                self.edit("raise response.max_body_bytes, unless the response is streamed or was erased"),
            );
        }
        let stored = Share { part: executed, whole: executed.saturating_add(released) };
        if released > executed {
            let evidence = format!("the response was stored for only {stored}: a retry of the others runs again");
            return Judgement::fail(evidence, self.edit("add the endpoint's final statuses to response.statuses"));
        }
        if executed == 0 && replayed == 0 {
            return Judgement::not_measured("no stored or replayed response was reported", remedy::report_traffic());
        }
        let statuses = self.subject.fields.response.statuses.as_deref().unwrap_or_default().join(", ");
        if filter.outcome_only {
            return Judgement::pass(format!("stores only the outcome of {statuses}, and did for {stored}"));
        }
        let most = humanize::bytes(self.subject.contract.max_body_bytes);
        Judgement::pass(format!("stores {statuses} up to {most}, and did for {stored}; {}", amount(replayed, "replay")))
    }

    fn conflicts(&self) -> Judgement {
        let Subject { counts, contract, .. } = self.subject;
        let reused = Share { part: counts.conflicts(), whole: compared(counts) };
        if contract.stage < Stage::Optional {
            let mut evidence = format!("stage {} executes a request that reuses a key", contract.stage.as_str());
            if reused.whole > 0 {
                evidence += &format!(": {reused} did");
            }
            return Judgement::fail(evidence, self.edit("set stage = \"optional\" or \"required\""));
        }
        // Requests without a key, and those while the store was unavailable, belong to the row `key`.
        let explained = counts.without_key.saturating_add(counts.verdict("unprotected"));
        let ran = counts.unprotected.saturating_sub(explained);
        if ran > 0 {
            let evidence = format!("{} with a key ran unprotected, whatever the payload", amount(ran, "request"));
            return Judgement::fail(evidence, remedy::follow_policy(&self.subject.id));
        }
        if reused.whole == 0 {
            return Judgement::not_measured("no request with a key was reported", remedy::report_traffic());
        }
        Judgement::pass(format!("a key with another payload is refused as key-reused: {reused}"))
    }

    fn owner(&self) -> Judgement {
        let Some(owner) = &self.subject.fields.owner else {
            return Judgement::fail("it has no owner", self.edit("set owner to the responsible team"));
        };
        match self.subject.counts.requests() {
            0 => Judgement::not_measured(format!("owner: {owner}; no request was reported"), remedy::report_traffic()),
            requests => Judgement::pass(format!("owner: {owner}; {} reported", amount(requests, "request"))),
        }
    }

    /// Passes a row that the store itself enforces, if the endpoint uses the store.
    fn if_keys_seen(&self, evidence: String) -> Judgement {
        if compared(self.subject.counts) > 0 || self.subject.stored.keys > 0 {
            return Judgement::pass(evidence);
        }
        Judgement::not_measured("no key of it was seen", remedy::report_traffic())
    }

    fn edit(&self, change: &str) -> Remedy {
        self.edits.edit(self.subject, change)
    }
}

/// The findings of the lint that fail a row.
const fn failing_codes(row: ChecklistRow) -> &'static [Code] {
    match row {
        ChecklistRow::Key | ChecklistRow::Owner => &[],
        ChecklistRow::Retention => &[Code::RetentionBelowRetryWindow, Code::RetentionBelowLease],
        ChecklistRow::Payload => &[Code::FingerprintVolatile, Code::FingerprintIgnoresMoney],
        ChecklistRow::Replay => &[Code::SuccessNotStored, Code::StoresPassingFailure],
        ChecklistRow::Conflicts => &[Code::CriticalFailsOpen, Code::CriticalLocal, Code::CriticalRegrants],
    }
}

/// Describes what a fingerprint covers of the query or the body.
fn selection(part: &str, keep: Option<&[String]>, leave_out: Option<&[String]>) -> String {
    match (keep, leave_out) {
        (Some(keep), _) => format!("the {part} (only {})", keep.join(", ")),
        (None, Some(leave_out @ [_, ..])) => format!("the {part} (without {})", leave_out.join(", ")),
        (None, Some([]) | None) => format!("the {part}"),
    }
}
