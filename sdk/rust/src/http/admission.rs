//! Classifies a request by its key and the endpoint's rules, before the store is called.

use http::{HeaderMap, Method};

use super::date::imf_fixdate;
use super::key_header::KeyHeader;
use super::key_source::KeySource;
use super::profile::{FIRST_SENT, Profile};
use super::refusal::Refusal;
use super::request_digest::ComparedBody;
use super::rules::{Rules, Stage};

/// A received request.
#[derive(Clone, Copy)]
pub struct RequestHead<'a> {
    /// Its method.
    pub method: &'a Method,
    /// Its headers.
    pub headers: &'a HeaderMap,
    /// Whether the method is among the protected ones. Any other write is protected only if a header has its key.
    pub method_is_protected: bool,
    /// Time of arrival, in milliseconds since the Unix epoch. Used only for the age that a request states.
    pub now_unix_ms: u64,
}

/// Omits the headers, which may have credentials.
impl std::fmt::Debug for RequestHead<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RequestHead")
            .field("method", &self.method)
            .field("method_is_protected", &self.method_is_protected)
            .finish_non_exhaustive()
    }
}

/// What happens to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It is executed without the store.
    Pass,
    /// It is executed without protection, and its would-be result is counted: its key, or the reason for which it would
    /// be refused.
    Observe(Box<Result<KeyHeader, Refusal>>),
    /// It is executed if the store grants its key.
    Protect(KeyHeader),
    /// It is not executed.
    Refuse(Refusal),
}

#[cfg(feature = "tower")]
impl Admission {
    /// Whether the request is refused, or would be after the stage `observe`, because its body cannot be searched for
    /// its key.
    pub(crate) fn has_unreadable_body(&self) -> bool {
        let refusal = match self {
            Self::Refuse(refusal) => Some(refusal),
            Self::Observe(seen) => Result::as_ref(seen).err(),
            Self::Pass | Self::Protect(_) => None,
        };
        matches!(refusal, Some(Refusal::KeyInvalid { detail }) if detail.starts_with(super::key_source::READ_FROM))
    }
}

/// How far in the future `Repeatability-First-Sent` may be. Allows for wrong clocks and time zones of clients.
const MAX_AHEAD_MS: u64 = 24 * 3_600_000;

/// Classifies a request by its head. If its [`KeySource`] needs the body, it is refused.
#[must_use]
pub fn admit(arrived: &RequestHead<'_>, rules: &Rules) -> Admission {
    admit_with_body(arrived, ComparedBody::First(&[]), rules)
}

/// Classifies a request whose key may be in its body. The key has no scope yet.
#[must_use]
pub fn admit_with_body(arrived: &RequestHead<'_>, body: ComparedBody<'_>, rules: &Rules) -> Admission {
    // Before the stage is read: the application relies on the signature, and a policy must not switch that check off.
    if let Some(webhook) = rules.key_source().as_webhook()
        && (arrived.method_is_protected || !arrived.method.is_safe())
        && let Err(detail) = webhook.verify(arrived.headers, body, arrived.now_unix_ms)
    {
        return Admission::Refuse(Refusal::RequestRefused { detail });
    }
    if rules.stage() == Stage::Off {
        return Admission::Pass;
    }
    let refusal = match decide(arrived, body, rules) {
        Ok(None) => return Admission::Pass,
        Ok(Some(key)) if rules.stage() == Stage::Observe => return Admission::Observe(Box::new(Ok(key))),
        Ok(Some(key)) => return Admission::Protect(key),
        Err(refusal) => refusal,
    };
    match rules.stage() {
        Stage::Off | Stage::Observe => Admission::Observe(Box::new(Err(refusal))),
        Stage::Optional | Stage::Required | Stage::Strict => Admission::Refuse(refusal),
    }
}

/// Returns the key to protect a request by, `None` if it is not protected, or the reason for which it is refused.
fn decide(arrived: &RequestHead<'_>, body: ComparedBody<'_>, rules: &Rules) -> Result<Option<KeyHeader>, Refusal> {
    let RequestHead { method, headers, method_is_protected, now_unix_ms } = *arrived;
    let source = rules.key_source();
    let key = match method_is_protected {
        true => source.read(rules.profile(), headers, body)?,
        // A member of the body may have the same value in a PUT as in the POST before it, so only a header counts.
        false if !method.is_safe() => match source.read_header(rules.profile(), headers)? {
            None => return Ok(None),
            key => key,
        },
        false => return Ok(None),
    };
    if rules.profile() == Profile::Oasis && *rules.key_source() == KeySource::default() {
        check_first_sent(headers, key.is_some(), now_unix_ms, rules)?;
    }
    match (key, rules.stage()) {
        (Some(key), _) => Ok(Some(key)),
        (None, _) if source.has_no_event(body) => Ok(None),
        (None, _) if source.is_webhook() => Err(Refusal::KeyMissing),
        (None, Stage::Off | Stage::Optional) => Ok(None),
        (None, Stage::Observe | Stage::Required | Stage::Strict) => Err(Refusal::KeyMissing),
    }
}

/// Validates `Repeatability-First-Sent` of OASIS: it is required with a key, and must be within the retention.
fn check_first_sent(headers: &HeaderMap, has_key: bool, now_unix_ms: u64, rules: &Rules) -> Result<(), Refusal> {
    let invalid = |detail: &str| Err(Refusal::KeyInvalid { detail: detail.to_owned() });
    let mut lines = headers.get_all(FIRST_SENT).iter();
    let line = match (lines.next(), lines.next(), has_key) {
        (None, _, false) => return Ok(()),
        (Some(line), None, true) => line,
        (None, _, true) => return invalid("repeatability-first-sent is missing: send it with the request's id"),
        (Some(_), _, false) => return invalid("repeatability-request-id is missing: send it with the time"),
        (Some(_), Some(_), true) => return invalid("repeatability-first-sent was sent more than once: send it once"),
    };
    let Some(sent_ms) = line.to_str().ok().and_then(imf_fixdate) else {
        return invalid("repeatability-first-sent is not a date such as Sun, 06 Nov 1994 08:49:37 GMT");
    };
    if sent_ms > now_unix_ms.saturating_add(MAX_AHEAD_MS) {
        return invalid("repeatability-first-sent is over 24 hours ahead: check the clock of the client");
    }
    let window_ms = u64::try_from(rules.window().as_millis()).unwrap_or(u64::MAX);
    match now_unix_ms.saturating_sub(sent_ms) > window_ms {
        true => Err(Refusal::KeyExpired),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};

    use super::super::Severity;
    use super::*;

    /// One minute after Sun, 06 Nov 1994 08:49:37 GMT.
    const NOW_MS: u64 = 784_111_837_000;

    fn of(rules: &Rules, method: &Method, lines: &[(&'static str, &'static str)]) -> String {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            headers.append(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        let method_is_protected = [Method::POST, Method::PATCH].contains(method);
        let arrived = RequestHead { method, headers: &headers, method_is_protected, now_unix_ms: NOW_MS };
        match admit(&arrived, rules) {
            Admission::Pass => "passes".to_owned(),
            Admission::Protect(key) => format!("{} is protected", key.key),
            Admission::Refuse(refusal) => refusal.code().to_owned(),
            Admission::Observe(seen) => match *seen {
                Ok(key) => format!("{} is seen", key.key),
                Err(refusal) => format!("{} is seen", refusal.code()),
            },
        }
    }

    #[test]
    fn stages() {
        let key = ("idempotency-key", "k");
        let wrong = ("idempotency-key", "a b");
        for (stage, expected) in [
            (Stage::Off, ["passes", "passes", "passes", "passes"]),
            (Stage::Observe, ["key-missing is seen", "k is seen", "key-invalid is seen", "passes"]),
            (Stage::Optional, ["passes", "k is protected", "key-invalid", "passes"]),
            (Stage::Required, ["key-missing", "k is protected", "key-invalid", "passes"]),
            (Stage::Strict, ["key-missing", "k is protected", "key-invalid", "passes"]),
        ] {
            let rules = Rules::of(Severity::High).with_stage(stage);
            let post = |lines: &[_]| of(&rules, &Method::POST, lines);
            let got = [post(&[]), post(&[key]), post(&[wrong]), of(&rules, &Method::GET, &[key])];
            assert_eq!(got, expected, "{stage:?}");
            let twice = post(&[key, key]);
            assert_eq!(twice, post(&[wrong]), "{stage:?}: twice is invalid");
        }
    }

    #[test]
    fn an_oasis_request_states_when_it_was_first_sent() {
        let rules = Rules::of(Severity::Low).with_profile(Profile::Oasis);
        let id = ("repeatability-request-id", "7b7d");
        let at = |text| ("repeatability-first-sent", text);
        let sent = at("Sun, 06 Nov 1994 08:49:37 GMT");
        let post = |lines: &[_]| of(&rules, &Method::POST, lines);
        assert_eq!(post(&[]), "passes");
        assert_eq!(post(&[("idempotency-key", "k")]), "passes", "another profile's header");
        assert_eq!(post(&[id, sent]), "7b7d is protected");
        assert_eq!(post(&[id, at("Sun, 06 Nov 1994 07:50:38 GMT")]), "7b7d is protected", "just within the hour");
        assert_eq!(post(&[id, at("Sun, 06 Nov 1994 07:50:36 GMT")]), "key-expired");
        assert_eq!(post(&[id, at("Mon, 07 Nov 1994 08:50:37 GMT")]), "7b7d is protected", "a clock that is ahead");
        for lines in
            [&[id][..], &[sent], &[id, sent, sent], &[id, at("yesterday")], &[id, at("Mon, 07 Nov 1994 08:50:38 GMT")]]
        {
            assert_eq!(post(lines), "key-invalid", "{lines:?}");
        }
        assert_eq!(of(&rules, &Method::PUT, &[id, sent]), "7b7d is protected");
        assert_eq!(of(&rules, &Method::PUT, &[]), "passes");
        assert_eq!(of(&rules, &Method::GET, &[id, sent]), "passes", "it is safe to repeat");
        let off = rules.with_stage(Stage::Off);
        assert_eq!(of(&off, &Method::PUT, &[id, sent]), "passes");
    }
}
