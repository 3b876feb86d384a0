//! Reports to the store how an execution has ended, and repeats that call for a limited time. The store decides what happens
//! to the key. An ending that it does not learn has to be investigated later.

use std::time::Duration;

use bytes::Bytes;
use http::response::Parts;
use http::{HeaderMap, HeaderName, header};

use crate::client::clock::Moment;
use crate::client::lease_keepalive::with_keepalive;
use crate::client::{Envelope, Error, Grant, codes};
use crate::http::{
    Disposition, Grace, Interruption, OnFailure, Rules, TRAILER_PREFIX, TriedBefore, grpc, is_credential,
    is_never_stored,
};
use crate::proto::v1;
use crate::proto::v1::end_response::Outcome;

/// Time limit for all retries.
const RETRY_LIMIT: Duration = Duration::from_secs(300);
/// Pause between two calls. Each call also resends within the client.
const PAUSE: Duration = Duration::from_millis(250);
/// Pause while the client's retry budget is exhausted, so that many pending outcomes do not overload a failing store.
const LONG_PAUSE: Duration = Duration::from_secs(5);
/// Limits of `other_headers`.
const MAX_LINES: usize = 128;
const MAX_VALUE_BYTES: usize = 1_024;

/// The facts for an `End`.
pub(super) struct Ending {
    pub(super) facts: v1::EndRequest,
    /// How long the work may continue, if its response was not its end.
    grace: Duration,
    /// The work limit, beyond which no grace reaches.
    until: Moment,
}

impl Ending {
    /// Begins with what the rules state about all requests.
    pub(super) fn new(rules: &Rules, until: Moment) -> Self {
        // The store's policy may not have the hold that these rules ask for.
        let on_failure = match rules.on_failure().or(rules.insists_on_hold().then_some(OnFailure::Lapse)) {
            None => v1::OnFailure::Unspecified,
            Some(OnFailure::Release) => v1::OnFailure::Release,
            Some(OnFailure::Lapse) => v1::OnFailure::Lapse,
        };
        // No response has the status 100, and an empty list would stand for that of the policy.
        let statuses = rules.statuses().map(|listed| listed.iter().copied().chain([100]).map(u32::from).collect());
        let facts = v1::EndRequest {
            kind: rules.key_source().work_kind().into(),
            on_failure: on_failure.into(),
            statuses: statuses.unwrap_or_default(),
            profile: rules.profile().as_str().to_owned(),
            retention_ms: rules.retention().map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)),
            ..Default::default()
        };
        Self { facts, grace: Duration::ZERO, until }
    }

    /// Adds what the application states in the extensions of a response.
    pub(super) fn stated(mut self, extensions: &http::Extensions) -> Self {
        self.grace = extensions.get().map(|Grace(grace)| *grace).unwrap_or_default();
        self.facts.tried_before = extensions.get::<TriedBefore>().is_some();
        self.facts.set_disposition(match extensions.get() {
            None => v1::Disposition::Unspecified,
            Some(Disposition::Stored) => v1::Disposition::Stored,
            Some(Disposition::Released) => v1::Disposition::Released,
            Some(Disposition::Lapses) => v1::Disposition::Lapses,
        });
        self.facts.set_interruption(match extensions.get() {
            None => v1::Interruption::Unspecified,
            Some(Interruption::Timeout) => v1::Interruption::Timeout,
            Some(Interruption::Disconnect) => v1::Interruption::Disconnect,
        });
        self
    }

    /// Whether the application has said that its response is not to be stored.
    pub(super) fn is_unstored(&self) -> bool {
        matches!(self.facts.disposition(), v1::Disposition::Released | v1::Disposition::Lapses)
    }

    /// Adds the response as it would be stored, and the headers and trailers that this lacks.
    pub(super) fn set_response(&mut self, stored: Envelope, head: &Parts, trailers: Option<&HeaderMap>) {
        if !head.status.is_success() || grpc::is_grpc(&head.headers) || grpc::is_grpc_web(&head.headers) {
            let may_leave = |name: &HeaderName| {
                name == header::SERVER || !(is_never_stored(name.as_str()) || is_credential(name.as_str()))
            };
            let headers = head.headers.iter().map(|(name, value)| ("", name, value));
            let lines =
                headers.chain(trailers.into_iter().flatten().map(|(name, value)| (TRAILER_PREFIX, name, value)));
            let lines = lines.filter(|(_, name, value)| may_leave(name) && value.len() <= MAX_VALUE_BYTES);
            let lines = lines.map(|(prefix, name, value)| v1::Header {
                name: format!("{prefix}{name}"),
                value: Bytes::copy_from_slice(value.as_bytes()),
            });
            let lacks = |line: &v1::Header| !stored.headers.iter().any(|(name, _)| *name == line.name);
            self.facts.other_headers = lines.filter(lacks).take(MAX_LINES).collect();
        }
        self.facts.response = Some(stored.into_message());
    }

    /// How long no retry may run, if the key is left to lapse.
    pub(super) fn grace(&self) -> Duration {
        let may_work = self.facts.disposition() == v1::Disposition::Lapses
            || self.facts.tried_before
            || self.facts.interruption() == v1::Interruption::Disconnect;
        if may_work { self.grace.min(self.until.since(Moment::now())) } else { Duration::ZERO }
    }

    /// Sends the facts until the store has decided.
    ///
    /// # Errors
    /// The last one, if the store does not answer in time, or rejects the call.
    pub(super) async fn report(self, grant: &Grant) -> Result<Outcome, Error> {
        let (limit, kept) = (Moment::now().plus(RETRY_LIMIT), Moment::now().plus(self.grace()));
        let reporting = async {
            loop {
                let error = match grant.end(&self.facts, kept.since(Moment::now())).await {
                    Ok(outcome) => return Ok(outcome),
                    Err(error) => error,
                };
                // A token that is replaced in time still delivers the outcome.
                let may_succeed = error.retry_after().is_some() || codes::is_access_denied(error.code());
                if !may_succeed || Moment::now() >= limit {
                    return Err(error);
                }
                let pause = if grant.try_resend() { PAUSE } else { LONG_PAUSE };
                let requested = error.retry_after().filter(|_| error.code() == codes::OVERLOADED);
                tokio::time::sleep(pause.saturating_add(requested.unwrap_or_default())).await;
            }
        };
        // An Extend that is sent beside the call may overtake it, and replace the lease that the ending has set.
        let mut reporting = std::pin::pin!(reporting);
        match tokio::time::timeout(grant.remaining() / 2, &mut reporting).await {
            Ok(decided) => decided,
            Err(_) => with_keepalive(grant, limit, reporting).await,
        }
    }
}
