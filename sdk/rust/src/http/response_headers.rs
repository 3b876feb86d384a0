//! Headers that the layer adds to a response of the application: what happened to the key, and how long the response is
//! kept.

use core::fmt;

use http::{HeaderMap, HeaderName, HeaderValue};

use super::date::rfc3339;
use super::key_header::KeyHeader;
use super::profile::{Profile, RESULT};
use super::stored_response::Unavailable;

/// Header of requests to the target of an effect: the fencing token of the current grant, in the format of
/// [`FencingToken`](crate::client::FencingToken).
pub const FENCING_TOKEN: HeaderName = HeaderName::from_static("holdfast-fencing-token");

/// The value of the header `Idempotency-Status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Status {
    /// The request was executed now, and its outcome is stored.
    Executed,
    /// The request was executed earlier, and this is its stored response.
    Replayed,
    /// The request was executed now, and its response is not stored: a retry executes it again.
    Released,
    /// The request was executed now, its response is not stored, and its lease expires: the store's policy decides what
    /// follows.
    Unknown,
    /// The request was executed now, and the store did not confirm the outcome in time. The layer continues to retry.
    Unrecorded,
    /// The store was unavailable, and the request was executed without it.
    Unprotected,
}

/// The values of the added headers.
#[derive(Clone, Debug)]
pub struct ResponseHeaders<'a> {
    /// What happened to the request.
    pub status: Status,
    /// The key as it was sent.
    pub key: &'a KeyHeader,
    /// The profile of the endpoint.
    pub profile: Profile,
    /// When the record expires, in milliseconds since the Unix epoch; set if the key is completed.
    pub expires_at_unix_ms: Option<u64>,
    /// `<home>/<partition>=<epoch>`, if the store returned it.
    pub epoch: Option<&'a str>,
    /// Why a retry will not get this response, if so.
    pub unavailable: Option<Unavailable>,
    /// The response is a stored failure, whose work may have happened.
    pub is_outcome_unknown: bool,
}

pub(super) const EPOCH: HeaderName = HeaderName::from_static("holdfast-epoch");
const STATUS: HeaderName = HeaderName::from_static("idempotency-status");
const EXPIRES: HeaderName = HeaderName::from_static("idempotency-expires");
const REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");
const OUTCOME: HeaderName = HeaderName::from_static("idempotency-outcome");
pub(super) const SHOULD_RETRY: HeaderName = HeaderName::from_static("stripe-should-retry");
const UNAVAILABLE: HeaderName = HeaderName::from_static("idempotency-replay-unavailable");

impl Status {
    /// Returns the header value.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Executed => "executed",
            Self::Replayed => "replayed",
            Self::Released => "released",
            Self::Unknown => "unknown",
            Self::Unrecorded => "unrecorded",
            Self::Unprotected => "unprotected",
        }
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl ResponseHeaders<'_> {
    /// Returns true if the store has the outcome, which guarantees one execution however often the request is repeated.
    /// `Repeatability-Result: accepted` promises exactly that (Repeatable Requests 1.0). `rejected` would mean that the
    /// request's id or date is wrong, so a request that is not recorded gets neither.
    const fn is_recorded(&self) -> bool {
        match self.status {
            Status::Executed | Status::Replayed => self.expires_at_unix_ms.is_some(),
            Status::Released | Status::Unknown | Status::Unrecorded | Status::Unprotected => false,
        }
    }

    /// Writes the headers, and replaces those of the application with the same names.
    pub fn write(&self, headers: &mut HeaderMap) {
        for name in [EXPIRES, REPLAYED, UNAVAILABLE, OUTCOME, EPOCH, RESULT] {
            headers.remove(name);
        }
        headers.insert(STATUS, HeaderValue::from_static(self.status.as_str()));
        let protected = match self.status {
            Status::Executed | Status::Replayed | Status::Released | Status::Unknown | Status::Unrecorded => true,
            Status::Unprotected => false,
        };
        if !protected {
            return;
        }
        headers.insert(self.profile.key_header(), self.key.line.clone());
        if self.status == Status::Replayed {
            headers.insert(REPLAYED, HeaderValue::from_static("true"));
        }
        if let Some(expires) = self.expires_at_unix_ms.and_then(|at| HeaderValue::try_from(rfc3339(at)).ok()) {
            headers.insert(EXPIRES, expires);
        }
        if let Some(epoch) = self.epoch.and_then(|epoch| HeaderValue::try_from(epoch).ok()) {
            headers.insert(EPOCH, epoch);
        }
        if let Some(why) = self.unavailable {
            headers.insert(UNAVAILABLE, HeaderValue::from_static(why.as_str()));
        }
        if self.is_outcome_unknown {
            headers.insert(OUTCOME, HeaderValue::from_static("unknown"));
            headers.insert(SHOULD_RETRY, HeaderValue::from_static("false"));
        }
        if self.profile == Profile::Oasis && self.is_recorded() {
            headers.insert(RESULT, HeaderValue::from_static("accepted"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::read_key;
    use super::*;

    /// Returns the headers of a marked response, sorted. The application had set some of them.
    fn shown(status: Status, profile: Profile, unavailable: Option<Unavailable>) -> String {
        let name = profile.key_header();
        let sent = HeaderMap::from_iter([(name.clone(), HeaderValue::from_static("\"k\""))]);
        let key = read_key(&sent, &name).ok().flatten().expect("valid key");
        let mut headers = HeaderMap::new();
        for forged in [STATUS, REPLAYED, EXPIRES, UNAVAILABLE, EPOCH, RESULT] {
            headers.append(forged.clone(), HeaderValue::from_static("forged"));
            headers.append(forged, HeaderValue::from_static("twice"));
        }
        let expires_at_unix_ms = (status == Status::Executed || status == Status::Replayed).then_some(784_111_777_123);
        ResponseHeaders {
            status,
            key: &key,
            profile,
            expires_at_unix_ms,
            epoch: Some("eu/3=7"),
            unavailable,
            is_outcome_unknown: false,
        }
        .write(&mut headers);
        let mut lines: Vec<String> = headers
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().expect("ASCII header value")))
            .collect();
        lines.sort();
        lines.join(" | ")
    }

    #[test]
    fn responses_state_what_was_done_and_how_long_it_is_kept() {
        let executed = shown(Status::Executed, Profile::Default, None);
        assert_eq!(
            executed,
            "holdfast-epoch: eu/3=7 | idempotency-expires: 1994-11-06T08:49:37Z | idempotency-key: \"k\" | \
             idempotency-status: executed"
        );
        assert_eq!(
            shown(Status::Replayed, Profile::Default, None),
            executed.replace("executed", "replayed") + " | idempotent-replayed: true"
        );
        assert_eq!(
            shown(Status::Executed, Profile::Oasis, None),
            executed.replace(" | idempotency-key: \"k\"", "")
                + " | repeatability-request-id: \"k\" | repeatability-result: accepted"
        );
        assert_eq!(
            shown(Status::Executed, Profile::Ietf, Some(Unavailable::SizeExceeded)),
            executed
                .replace("idempotency-status", "idempotency-replay-unavailable: size-exceeded | idempotency-status")
        );
        let unended = "holdfast-epoch: eu/3=7 | idempotency-key: \"k\" | idempotency-status: ";
        for status in [Status::Released, Status::Unknown, Status::Unrecorded] {
            assert_eq!(shown(status, Profile::Stripe, None), format!("{unended}{status}"));
        }
        for status in [Status::Released, Status::Unknown, Status::Unrecorded] {
            let expected =
                format!("holdfast-epoch: eu/3=7 | idempotency-status: {status} | repeatability-request-id: \"k\"");
            assert_eq!(shown(status, Profile::Oasis, None), expected, "one execution is not guaranteed");
        }
        assert_eq!(shown(Status::Unprotected, Profile::Oasis, None), "idempotency-status: unprotected");
    }
}
