//! Decides what happens to a key after its request was executed, from the response and the rules.
//!
//! A status does not show that nothing was done: a handler may charge, and then pass on a provider's 429. So the first
//! response is final, unless it invites the retry. `sdk/conformance/vectors/endings.json` has the table.

use std::collections::BTreeSet;

use http::header::RETRY_AFTER;
use http::{HeaderMap, StatusCode};
use tonic::Code;

use super::disposition::Disposition;
use super::grpc;
use super::rules::{OnFailure, OnLapse, Rules};
use super::storable::UNSTORED_STATUSES;

/// What happens to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Stored,
    /// Stored, with the mark that the work may have happened.
    StoredFailure,
    /// The response is stored for the credentials that got it. A retry with others runs.
    Refused,
    /// Nothing was executed.
    Released,
    /// The request failed, possibly after its effect. A retry is executed at once, as a possible duplicate.
    Failed,
    Lapses,
}

/// What the application has answered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reply {
    /// For a gRPC call, the HTTP status that stands for its code.
    pub(crate) status: u16,
    is_call: bool,
    invites_retry: bool,
    /// The handler is known to have run, whatever the status says: the status is another service's, or follows a message.
    pub(crate) has_run: bool,
}

impl Reply {
    pub(crate) fn of_response(status: StatusCode, headers: &HeaderMap) -> Self {
        Self {
            status: status.as_u16(),
            is_call: false,
            invites_retry: headers.contains_key(RETRY_AFTER),
            has_run: false,
        }
    }

    /// `fields` are the headers or trailers with the status. Clients treat a call without one as failed.
    pub(crate) fn of_call(fields: &HeaderMap, follows_message: bool) -> Self {
        Self {
            status: grpc::http_status(grpc::status(fields).unwrap_or(Code::Unknown)),
            is_call: true,
            invites_retry: grpc::invites_retry(fields),
            has_run: follows_message || grpc::is_passed_on_refusal(fields),
        }
    }
}

impl Ending {
    pub(crate) fn of(reply: Reply, has_credentials: bool, rules: &Rules) -> Self {
        let listed = rules.statuses().filter(|_| !reply.is_call);
        let ending = Self::of_status(reply, has_credentials, listed, rules);
        let seems_unexecuted = matches!(ending, Self::Released | Self::Refused) || reply.status == 429;
        if reply.has_run && reply.status >= 400 && seems_unexecuted {
            Self::of_failure(500, listed, rules)
        } else {
            ending
        }
    }

    /// The ending after an error or a panic in place of a response. Work that was begun may continue, so no retry runs
    /// at once.
    pub(crate) fn of_exception(rules: &Rules) -> Self {
        let is_stored = rules.holds_by_default() && rules.on_failure().is_none() && rules.statuses().is_none();
        if is_stored { Self::StoredFailure } else { Self::Lapses }
    }

    /// The ending of a request whose body broke off. [`Rules::with_on_failure`] does not vouch for the part that was
    /// read, and the response is no answer to the whole request.
    pub(crate) fn of_broken_request(rules: &Rules) -> Self {
        let runs_again = rules.on_lapse() == OnLapse::Regrant && rules.on_failure() != Some(OnFailure::Lapse);
        if runs_again { Self::Failed } else { Self::Lapses }
    }

    fn of_status(reply: Reply, has_credentials: bool, listed: Option<&BTreeSet<u16>>, rules: &Rules) -> Self {
        let (status, source) = (reply.status, rules.key_source());
        if listed.is_none_or(|listed| !listed.contains(&status)) {
            match status {
                400..=499 | 503 if reply.invites_retry => return Self::Released,
                408 | 500.. => return Self::of_failure(status, listed, rules),
                _ if UNSTORED_STATUSES.contains(&status) => return Self::Released,
                ..200 => return Self::Lapses,
                _ if listed.is_none() => {}
                200..400 => return Self::Lapses,
                // The application has refused a forgery, which must not block the real event.
                401 | 403 if source.as_webhook().is_none() => return Self::Released,
                // A sender delivers again after any status, so handlers choose theirs freely.
                _ if source.is_webhook() => return Self::of_failure(status, listed, rules),
                _ => return Self::Released,
            }
        }
        match status {
            408 | 500.. => Self::StoredFailure,
            402 if rules.profile().stores_refused_payments() => Self::Stored,
            // Otherwise anyone could fill the store with responses.
            401 if !has_credentials => Self::Released,
            401..=403 => Self::Refused,
            _ => Self::Stored,
        }
    }

    fn of_failure(status: u16, listed: Option<&BTreeSet<u16>>, rules: &Rules) -> Self {
        match rules.on_failure() {
            _ if rules.profile().stores_failures() && listed.is_none() && status != 408 => Self::StoredFailure,
            Some(OnFailure::Release) => Self::Released,
            None if rules.on_lapse() == OnLapse::Regrant => Self::Failed,
            None if rules.holds_by_default() && listed.is_none() => Self::StoredFailure,
            Some(OnFailure::Lapse) | None => Self::Lapses,
        }
    }
}

/// What the retry of a request gets. Weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RetryGets {
    /// It runs like a first request.
    Run,
    /// It runs, flagged as a possible duplicate.
    FlaggedRun,
    /// It does not run, and the outcome stays unknown.
    UnknownOutcome,
    /// The first response.
    Replay,
}

impl Rules {
    /// Returns true if a 500 of the application is stored.
    #[must_use]
    pub fn stores_failures(&self) -> bool {
        let reply = Reply::of_response(StatusCode::INTERNAL_SERVER_ERROR, &HeaderMap::new());
        Ending::of(reply, true, self) == Ending::StoredFailure
    }

    /// Returns what the retry gets after each way in which a request can end. The order is the same for all rules, so
    /// two of them can be compared.
    #[must_use]
    pub fn retries(&self) -> Vec<RetryGets> {
        let mut endings = vec![Ending::Lapses, Ending::of_exception(self), Ending::of_broken_request(self)];
        for status in 200..600 {
            for (invites_retry, has_run) in [(false, false), (false, true), (true, false), (true, true)] {
                let reply = Reply { status, is_call: false, invites_retry, has_run };
                endings.extend([false, true].map(|has_credentials| Ending::of(reply, has_credentials, self)));
            }
        }
        let retry = |ending, has_same_credentials| match ending {
            Ending::Stored => RetryGets::Replay,
            Ending::Refused if has_same_credentials => RetryGets::Replay,
            Ending::Refused | Ending::Released => RetryGets::Run,
            Ending::Lapses if self.on_lapse() == OnLapse::Hold => RetryGets::UnknownOutcome,
            Ending::StoredFailure => RetryGets::UnknownOutcome,
            Ending::Failed | Ending::Lapses => RetryGets::FlaggedRun,
        };
        endings.into_iter().flat_map(|ending| [retry(ending, true), retry(ending, false)]).collect()
    }
}

impl From<Disposition> for Ending {
    /// An application that chooses to release the key states that it has executed nothing.
    fn from(chosen: Disposition) -> Self {
        match chosen {
            Disposition::Stored => Self::Stored,
            Disposition::Released => Self::Released,
            Disposition::Lapses => Self::Lapses,
        }
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use serde_json::Value;

    use super::super::{KeySource, Profile, Severity, WebhookSender};
    use super::*;

    fn table() -> Value {
        serde_json::from_str(include_str!("../../../conformance/vectors/endings.json")).unwrap()
    }

    fn rules_of(written: &Value) -> Rules {
        let mut rules = Rules::default();
        for name in ["severity", "on_lapse", "repeatable", "on_failure", "profile", "statuses", "webhook"] {
            rules = match (name, written[name].as_str()) {
                _ if written[name].is_null() => rules,
                ("severity", Some("critical")) => Rules::of(Severity::Critical),
                ("severity", Some("high")) => Rules::of(Severity::High),
                ("severity", Some("medium")) => Rules::of(Severity::Medium),
                ("on_lapse", Some("hold")) => rules.with_on_lapse(OnLapse::Hold),
                ("on_lapse", Some("regrant")) => rules.with_on_lapse(OnLapse::Regrant),
                ("repeatable", _) => rules.repeatable(),
                ("on_failure", Some("release")) => rules.with_on_failure(OnFailure::Release),
                ("on_failure", Some("lapse")) => rules.with_on_failure(OnFailure::Lapse),
                ("profile", Some("stripe")) => rules.with_profile(Profile::Stripe),
                ("statuses", _) => {
                    rules.with_statuses(serde_json::from_value::<Vec<u16>>(written[name].clone()).unwrap())
                }
                ("webhook", Some("signed")) => {
                    rules.with_key_source(KeySource::webhook(WebhookSender::GitHub, &["secret"]).unwrap())
                }
                ("webhook", _) => {
                    rules.with_key_source(KeySource::unverified_webhook_json("billing", &["/id"]).unwrap())
                }
                other => panic!("{other:?}"),
            };
        }
        rules
    }

    #[test]
    fn every_status_ends_as_the_table_of_endings_says() {
        for case in table()["statuses"].as_array().unwrap() {
            let (rules, mut headers) = (rules_of(&case["rules"]), HeaderMap::new());
            if case["retry_after"] == true {
                headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
            }
            for status in 100..600 {
                let reply = Reply::of_response(StatusCode::from_u16(status).unwrap(), &headers);
                let ending = Ending::of(reply, case["credentials"] == true, &rules);
                let name = format!("{ending:?}").replace("Failure", "_failure").to_lowercase();
                let ranges: Vec<(u16, u16)> = serde_json::from_value(case[&name].clone()).unwrap();
                assert!(ranges.iter().any(|&(low, high)| (low..=high).contains(&status)), "{status} {name}: {case}");
            }
        }
    }

    #[test]
    fn a_call_ends_like_the_status_that_stands_for_its_code() {
        let statuses: Vec<u16> = (0..=16).map(|code| grpc::http_status(Code::from_i32(code))).collect();
        assert_eq!(table()["grpc_statuses"], serde_json::json!(statuses));
        let of = |code, pushback, follows_message| {
            let fields = [(grpc::STATUS, code), (grpc::PUSHBACK, pushback)];
            let fields = fields.map(|(name, value)| (name.parse().unwrap(), HeaderValue::from_static(value)));
            Ending::of(
                Reply::of_call(&HeaderMap::from_iter(fields), follows_message),
                true,
                &Rules::default().with_statuses([201]),
            )
        };
        assert_eq!(
            [of("8", "", false), of("8", "-1", false), of("8", "100", false)],
            [Ending::Stored, Ending::Stored, Ending::Released]
        );
        assert_eq!(
            [of("16", "", false), of("16", "", true), of("8", "100", true)],
            [Ending::Refused, Ending::StoredFailure, Ending::StoredFailure]
        );
        assert_eq!([of("0", "", true), of("5", "", true)], [Ending::Stored; 2]);
    }
}
