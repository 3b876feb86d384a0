//! Serves an End in the simulated region, with the store's own rule and its default policy.

use holdfast_client::http::{Disposition, OUTCOME_MARK, OnFailure, REQUEST_SHA256, Unavailable, encode_outcome};
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::end_response::Outcome;
use holdfast_client::proto::v1::session_call::Call;

use super::rule::reply::{Reply, Response};
use super::rule::statuses::NamedStatuses;
use super::rule::{self, AfterFailure, Credentials, Ending, Facts, Interruption, Terms, Work};
use super::{EXPIRES_UNIX_MS, World};

impl World {
    pub(super) fn end(&mut self, request: &v1::EndRequest) -> Outcome {
        let (facts, key) = (facts(request), request.key.clone());
        let is_repeatable = self.keys.get(&key).is_some_and(|key| key.is_repeatable);
        let after_failure = if is_repeatable { AfterFailure::Repeated } else { AfterFailure::Stored };
        let cause = rule::cause(&facts).unwrap_or_default();
        match rule::decide(&facts, Terms { after_failure, statuses: &NamedStatuses::default() }) {
            Ending::Stored => self.store(request, false),
            Ending::StoredFailure => self.store(request, true),
            Ending::Refused | Ending::Released => {
                self.apply(Call::Release(v1::ReleaseRequest { key, ..Default::default() }));
                Outcome::Released(v1::Released {})
            }
            Ending::Failed => {
                self.keys.entry(key).or_default().held = false;
                Outcome::Released(v1::Released {})
            }
            Ending::Lapses if is_repeatable => Outcome::Lapses(v1::Unsettled { cause }),
            Ending::Lapses => Outcome::Held(v1::Unsettled { cause }),
        }
    }

    fn store(&mut self, request: &v1::EndRequest, outcome_unknown: bool) -> Outcome {
        let mut envelope = request.response.clone().unwrap_or_default();
        if let Some(why) = Unavailable::parse(request.unavailable.as_bytes()) {
            let status = u16::try_from(envelope.status).ok().and_then(|status| status.try_into().ok());
            let outcome = encode_outcome(status.unwrap_or_default(), why, request.body_sha256.as_ref().try_into().ok());
            envelope.headers.retain(|header| header.name == REQUEST_SHA256);
            envelope.headers.splice(..0, outcome.headers.into_iter().map(|(name, value)| v1::Header { name, value }));
            envelope.body = outcome.body;
        }
        if outcome_unknown {
            envelope.headers.push(v1::Header { name: OUTCOME_MARK.0.to_owned(), value: OUTCOME_MARK.1.into() });
        }
        let key = self.keys.entry(request.key.clone()).or_default();
        key.held = false;
        let (first, expires_at_unix_ms) = (key.envelope.get_or_insert_with(|| envelope.clone()), EXPIRES_UNIX_MS);
        if *first != envelope {
            let first = v1::Replay { envelope: Some(first.clone()), expires_at_unix_ms, ..v1::Replay::default() };
            return Outcome::Late(v1::Late { first: Some(first) });
        }
        Outcome::Stored(v1::Stored { expires_at_unix_ms, outcome_unknown, unavailable: request.unavailable.clone() })
    }
}

fn facts(request: &v1::EndRequest) -> Facts {
    let reply = |response: &v1::Envelope| {
        let lines = response.headers.iter().chain(&request.other_headers);
        let headers: Vec<_> = lines.map(|header| (header.name.as_str(), header.value.as_ref())).collect();
        let body = Some(response.body.as_ref()).filter(|body| request.unavailable.is_empty() || !body.is_empty());
        let status = response.status.try_into().unwrap_or_default();
        Reply::read(Response { status, headers: &headers, body }, &request.received_statuses)
    };
    let listed = request.statuses.iter().filter_map(|status| u16::try_from(*status).ok());
    Facts {
        work: match request.kind() {
            v1::WorkKind::Unspecified | v1::WorkKind::Job => Work::Call,
            v1::WorkKind::SignedWebhook => Work::SignedWebhook,
            v1::WorkKind::UnverifiedWebhook => Work::UnverifiedWebhook,
        },
        reply: request.response.as_ref().map(reply),
        exception: Some(request.exception.clone()).filter(|kind| !kind.is_empty()),
        interruption: match request.interruption() {
            v1::Interruption::Unspecified => None,
            v1::Interruption::Timeout => Some(Interruption::Timeout),
            v1::Interruption::Disconnect => Some(Interruption::Disconnect),
            v1::Interruption::Upload => Some(Interruption::Upload),
        },
        credentials: Credentials::Sent,
        may_continue: request.may_continue,
        was_tried_before: request.tried_before,
        is_recoverable: request.recoverable,
        disposition: match request.disposition() {
            v1::Disposition::Unspecified => None,
            v1::Disposition::Stored => Some(Disposition::Stored),
            v1::Disposition::Released => Some(Disposition::Released),
            v1::Disposition::Lapses => Some(Disposition::Lapses),
        },
        on_failure: match request.on_failure() {
            v1::OnFailure::Unspecified => None,
            v1::OnFailure::Release => Some(OnFailure::Release),
            v1::OnFailure::Lapse => Some(OnFailure::Lapse),
        },
        statuses: (!request.statuses.is_empty()).then(|| listed.collect()),
        follows_stripe: request.profile == "stripe",
    }
}
