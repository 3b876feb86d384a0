//! Decides what happens to a key after its request was executed, from the status of the response and the rules.

use core::time::Duration;

use http::StatusCode;
use tonic::Code;

use super::grpc::{self, Meaning};
use super::rules::{OnFailure, Rules};

/// Statuses with which a rate limiter, a proxy or a body parser turns a request away before its handler.
const TURNED_AWAY: [u16; 10] = [407, 411, 415, 417, 421, 425, 426, 428, 429, 431];

/// What happens to the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Disposition {
    /// The response is stored, and every retry gets it.
    Stored,
    /// The key is released, and a retry executes the request.
    Released,
    /// The lease expires, and the store's policy for lapsed keys applies.
    Lapses,
}

/// Response extension, set by the application: an earlier try of the same request may have been executed, whatever this
/// response states. The key is then never released; its lease expires instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TriedBefore;

/// Response extension, set by the application together with [`Disposition::Lapses`] or [`TriedBefore`]: the requested
/// work may continue for this time. The lease is extended to cover it, so that no retry runs concurrently. The same
/// applies if a gRPC response breaks off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grace(pub Duration);

/// A [`Disposition`], with the difference between its two kinds of release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Stored,
    /// Nothing was executed.
    Released,
    /// The request failed, possibly after its effect. A retry is executed at once, as a possible duplicate.
    Failed,
    Lapses,
}

/// Returns the disposition of a key whose request was answered with this status.
///
/// A 4xx that is not stored means that nothing was executed, so the key is released. The same holds for a redirect
/// after which the client sends the same request, with the same key, to another address (307, 308; RFC 9110 section
/// 15.4.8). After a 5xx the request may have been executed, and so after a 408, with which timeout middleware cuts a
/// handler short: [`Rules::with_on_failure`] decides. Any other status below 400 that the rules do not store lets the
/// lease expire.
///
/// At a webhook most 4xx count as a 5xx: the sender delivers again after any status, so handlers choose theirs freely.
/// Those that turn a request away before its handler, such as 429, release the key. So do 401 and 403 of an application
/// that verifies signatures itself.
#[must_use]
pub fn disposition(status: StatusCode, rules: &Rules) -> Disposition {
    Ending::of_status(status, rules).disposition()
}

/// Returns the disposition of a key whose call ended with this gRPC code.
#[must_use]
pub fn grpc_disposition(code: Code, rules: &Rules) -> Disposition {
    Ending::of_code(code, rules).disposition()
}

impl Ending {
    pub(crate) fn of_status(status: StatusCode, rules: &Rules) -> Self {
        if rules.stores_status(status) {
            return Self::Stored;
        }
        let source = rules.key_source();
        match status.as_u16() {
            401 | 403 if source.as_webhook().is_none() => Self::Released,
            status if TURNED_AWAY.contains(&status) => Self::Released,
            400..=499 if source.is_webhook() => Self::of_failure(rules),
            408 | 500..=599 => Self::of_failure(rules),
            307 | 308 | 400..=499 => Self::Released,
            _ => Self::Lapses,
        }
    }

    pub(crate) fn of_code(code: Code, rules: &Rules) -> Self {
        match grpc::meaning(code) {
            Meaning::Outcome => Self::Stored,
            Meaning::Precondition if rules.profile().stores_refused_payments() => Self::Stored,
            Meaning::Precondition | Meaning::NotExecuted => Self::Released,
            Meaning::Failure if rules.profile().stores_failures() => Self::Stored,
            Meaning::Failure => Self::of_failure(rules),
        }
    }

    /// The ending of a call whose handler is known to have run, whatever the code states.
    #[cfg(feature = "tower")]
    pub(crate) fn of_late_code(code: Code, rules: &Rules) -> Self {
        match Self::of_code(code, rules) {
            Self::Released => Self::of_failure(rules),
            ending @ (Self::Stored | Self::Failed | Self::Lapses) => ending,
        }
    }

    /// The ending of a failure that [`Rules::with_on_failure`] does not vouch for, so that it is never released.
    #[cfg(feature = "tower")]
    pub(crate) fn of_unknown_effect(rules: &Rules) -> Self {
        let runs_again = rules.on_lapse() == super::OnLapse::Regrant && rules.on_failure() == OnFailure::Release;
        if runs_again { Self::Failed } else { Self::Lapses }
    }

    fn of_failure(rules: &Rules) -> Self {
        match rules.on_failure() {
            OnFailure::Release if rules.has_own_on_failure() => Self::Released,
            OnFailure::Release => Self::Failed,
            OnFailure::Lapse => Self::Lapses,
        }
    }

    fn disposition(self) -> Disposition {
        match self {
            Self::Stored => Disposition::Stored,
            Self::Released | Self::Failed => Disposition::Released,
            Self::Lapses => Disposition::Lapses,
        }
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
    use serde_json::Value;

    use super::super::{KeySource, Profile, Severity, WebhookSender};
    use super::*;

    fn of(status: u16, rules: &Rules) -> Disposition {
        disposition(StatusCode::from_u16(status).expect("valid status"), rules)
    }

    #[test]
    fn refused_requests_release_the_key_and_failures_follow_the_rules() {
        let (critical, high) = (Rules::of(Severity::Critical), Rules::of(Severity::High));
        for rules in [&critical, &high] {
            for status in [200, 201, 204, 301, 302, 303, 304, 400, 404, 422, 451] {
                assert_eq!(of(status, rules), Disposition::Stored, "{status}");
            }
            for status in [307, 308, 401, 402, 403, 407, 409, 411, 412, 415, 417, 421, 423, 425, 426, 428, 429, 431] {
                assert_eq!(of(status, rules), Disposition::Released, "{status}");
            }
        }
        for status in [500, 502, 503, 504, 599] {
            assert_eq!(of(status, &critical), Disposition::Lapses, "{status}");
            assert_eq!(of(status, &high), Disposition::Released, "{status}");
            assert_eq!(of(status, &critical.clone().with_profile(Profile::Stripe)), Disposition::Stored, "{status}");
        }
    }

    #[test]
    fn a_failure_is_flagged_unless_the_rules_state_that_it_executes_nothing() {
        let high = Rules::of(Severity::High);
        let endings = |rules: &Rules| {
            let of = |status| Ending::of_status(status, rules);
            [of(StatusCode::BAD_GATEWAY), of(StatusCode::REQUEST_TIMEOUT), Ending::of_code(Code::Internal, rules)]
        };
        assert_eq!(endings(&high), [Ending::Failed; 3]);
        assert_eq!(endings(&high.with_on_failure(OnFailure::Release)), [Ending::Released; 3]);
        assert_eq!(endings(&Rules::of(Severity::Critical)), [Ending::Lapses; 3]);
    }

    #[test]
    fn every_status_ends_as_the_table_of_endings_says() {
        let table: Value = serde_json::from_str(include_str!("../../../conformance/vectors/endings.json")).unwrap();
        for case in table["statuses"].as_array().unwrap() {
            let written = &case["rules"];
            let severity = if written["severity"] == "critical" { Severity::Critical } else { Severity::High };
            let rules = Rules::of(severity).with_key_source(match written["webhook"].as_str() {
                Some("signed") => KeySource::webhook(WebhookSender::GitHub, &["secret"]).unwrap(),
                Some(_) => KeySource::unverified_webhook_json("billing", &["/id"]).unwrap(),
                None => KeySource::default(),
            });
            let rules = match written["on_failure"].as_str() {
                Some("release") => rules.with_on_failure(OnFailure::Release),
                Some(_) => rules.with_on_failure(OnFailure::Lapse),
                None => rules,
            };
            for status in 100..600 {
                let ending = Ending::of_status(StatusCode::from_u16(status).unwrap(), &rules);
                let name = format!("{ending:?}").to_lowercase();
                let ranges: Vec<(u16, u16)> = serde_json::from_value(case[&name].clone()).unwrap();
                assert!(ranges.iter().any(|&(low, high)| (low..=high).contains(&status)), "{written}: {status} {name}");
            }
        }
    }

    #[test]
    fn a_declined_card_is_an_outcome_for_clients_of_stripe() {
        let stripe = Rules::of(Severity::High).with_profile(Profile::Stripe);
        assert_eq!(
            [of(402, &stripe), of(412, &stripe), of(307, &stripe)],
            [Disposition::Stored, Disposition::Released, Disposition::Released]
        );
        assert_eq!(grpc_disposition(Code::FailedPrecondition, &stripe), Disposition::Stored);
    }

    #[test]
    fn a_success_that_is_not_stored_never_releases_the_key() {
        let rules = Rules::of(Severity::High).with_statuses([404]);
        assert_eq!(
            [of(200, &rules), of(302, &rules), of(404, &rules)],
            [Disposition::Lapses, Disposition::Lapses, Disposition::Stored]
        );
        assert_eq!(of(307, &rules), Disposition::Released, "a redirect of the request itself is not a success");
    }

    #[test]
    fn every_grpc_code_has_a_disposition() {
        let (critical, high) = (Rules::of(Severity::Critical), Rules::of(Severity::High));
        let stripe = high.clone().with_profile(Profile::Stripe);
        let of = |rules: &Rules| -> String {
            (0..=16)
                .map(|code| match grpc_disposition(Code::from_i32(code), rules) {
                    Disposition::Stored => 's',
                    Disposition::Released => 'r',
                    Disposition::Lapses => 'l',
                })
                .collect()
        };
        // From OK to UNAUTHENTICATED, in numerical order.
        assert_eq!(of(&critical), "sllslssrrrrsrlllr");
        assert_eq!(of(&high), "srrsrssrrrrsrrrrr");
        assert_eq!(of(&stripe), "sssssssrrsrsrsssr");
    }
}
