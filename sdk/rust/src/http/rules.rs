//! Rules of an endpoint: which requests are protected, how they are compared, and what is stored of their responses.

use core::time::Duration;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use http::HeaderName;

use super::key_source::KeySource;
use super::profile::{InFlight, Profile};
use super::storable::{ALL_HEADERS, is_never_stored};
use crate::fingerprint::{Members, Selection};

/// How much harm a double execution does. Selects the defaults of [`Rules`]. Worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    /// Moves money: every failure holds its key until the outcome is known.
    Critical,
    /// The default for endpoints without a severity.
    High,
    /// A double execution is a nuisance.
    Medium,
    /// A double execution hardly matters.
    Low,
}

/// The rollout stage of an endpoint. Weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(
    feature = "settings",
    derive(serde::Deserialize, serde::Serialize, schemars::JsonSchema),
    serde(rename_all = "lowercase")
)]
pub enum Stage {
    /// Requests are executed without the store.
    Off,
    /// Requests are executed unprotected. Keys and possible conflicts are counted.
    Observe,
    /// Requests with a key are protected, others are executed unprotected.
    Optional,
    /// A request without a key is refused.
    Required,
    /// As `required`, and no request is ever executed unprotected. Contradicts `fail = "open"`.
    Strict,
}

impl Stage {
    /// Returns the name in policy files.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Observe => "observe",
            Self::Optional => "optional",
            Self::Required => "required",
            Self::Strict => "strict",
        }
    }
}

/// What happens to keys in doubt, and to requests while the store is unreachable. Weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(
    feature = "settings",
    derive(serde::Deserialize, serde::Serialize, schemars::JsonSchema),
    serde(rename_all = "lowercase")
)]
pub enum FailMode {
    /// They are executed: keys in doubt with the flag `possible_duplicate`, requests without the store unprotected.
    Open,
    /// They are refused for the time being.
    Closed,
}

/// What happens when a grant's lease runs out. Weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(
    feature = "settings",
    derive(serde::Deserialize, serde::Serialize, schemars::JsonSchema),
    serde(rename_all = "lowercase")
)]
pub enum OnLapse {
    /// The next Reserve is granted, flagged as a possible duplicate.
    Regrant,
    /// The outcome stays unknown until it is completed, claimed or resolved.
    Hold,
}

/// What happens to a key whose execution ended with a 5xx or 408 that is not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "settings",
    derive(serde::Deserialize, serde::Serialize, schemars::JsonSchema),
    serde(rename_all = "lowercase")
)]
pub enum OnFailure {
    /// It is released, and a retry executes the request.
    Release,
    /// Its lease expires, and [`OnLapse`] applies.
    Lapse,
}

/// Maximum size of a stored response body, and of a request body that is compared whole, in bytes. The limit of a node.
pub const MAX_BODY_BYTES: usize = 1024 * 1024;
/// Maximum number of headers that rules may name.
const MAX_HEADERS: usize = 128;
/// Default for the maximum size of a body that is stored or compared whole, in bytes.
const DEFAULT_BODY_BYTES: usize = 256 * 1024;
/// Default and maximum time for which a request waits for a concurrent attempt of its key.
const DEFAULT_WAIT: Duration = Duration::from_secs(10);
const MAX_WAIT: Duration = Duration::from_secs(60);
/// Default time for which the lease of an execution is extended.
const DEFAULT_WORK: Duration = Duration::from_secs(300);
/// Retention of a webhook's delivery. Senders retry for up to four days, and Stripe resends on request for 30.
const WEBHOOK_RETENTION: Duration = Duration::from_secs(31 * 24 * 3_600);
/// Valid leases and retentions of a node.
const LEASE: RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_secs(3_600);
const RETENTION: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(400 * 24 * 3_600);

/// Error of invalid rules.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RulesError {
    /// A text is not a header name.
    #[error("{name:?} is not a header name: write one such as location")]
    HeaderName {
        /// The text as it was written.
        name: String,
    },
    /// A named header is never stored.
    #[error("{name} is never stored: it belongs to one connection, moment, caller or trace, or to the layer")]
    NeverStored {
        /// The header name.
        name: String,
    },
    /// More headers than an envelope can hold.
    #[error("{count} headers are named: name at most {MAX_HEADERS}")]
    TooManyHeaders {
        /// Their number.
        count: usize,
    },
}

/// The rules of an endpoint. Start with the defaults of a severity, then change single fields. Values outside their
/// bounds are clamped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    stage: Stage,
    profile: Profile,
    key_source: KeySource,
    scope_header: Option<HeaderName>,
    client_header: Option<HeaderName>,
    fail: FailMode,
    on_lapse: OnLapse,
    holds_by_default: bool,
    is_repeatable: bool,
    has_shared_keys: bool,
    on_failure: Option<OnFailure>,
    in_flight: InFlight,
    lease: Option<Duration>,
    retention: Option<Duration>,
    window: Duration,
    wait: Duration,
    work: Duration,
    work_after_stop: Option<Duration>,
    selection: Selection,
    has_own_selection: bool,
    fingerprint_headers: Option<BTreeSet<String>>,
    statuses: Option<BTreeSet<u16>>,
    headers: BTreeSet<String>,
    max_request_bytes: usize,
    max_response_bytes: usize,
}

impl Default for Rules {
    fn default() -> Self {
        Self::of(Severity::High)
    }
}

impl Rules {
    /// Returns the defaults of a severity.
    #[must_use]
    pub fn of(severity: Severity) -> Self {
        const HOUR_S: u64 = 3_600;
        let (fail, on_lapse, retention_s) = match severity {
            Severity::Critical => (FailMode::Closed, OnLapse::Hold, 7 * 24 * HOUR_S),
            Severity::High => (FailMode::Closed, OnLapse::Hold, 3 * 24 * HOUR_S),
            Severity::Medium => (FailMode::Open, OnLapse::Regrant, 24 * HOUR_S),
            Severity::Low => (FailMode::Open, OnLapse::Regrant, HOUR_S),
        };
        Self {
            stage: Stage::Optional,
            profile: Profile::Default,
            key_source: KeySource::default(),
            scope_header: None,
            client_header: None,
            fail,
            on_lapse,
            holds_by_default: severity == Severity::High,
            is_repeatable: false,
            has_shared_keys: false,
            on_failure: None,
            in_flight: InFlight::Conflict,
            lease: None,
            retention: None,
            window: Duration::from_secs(retention_s),
            wait: DEFAULT_WAIT,
            work: DEFAULT_WORK,
            work_after_stop: None,
            // Includes the target, because requests of one endpoint name may differ only in it.
            selection: Selection::new(&["content-type", ":path"], Members::All).unwrap_or_default(),
            has_own_selection: false,
            fingerprint_headers: None,
            statuses: None,
            headers: [ALL_HEADERS.to_owned()].into(),
            max_request_bytes: DEFAULT_BODY_BYTES,
            max_response_bytes: DEFAULT_BODY_BYTES,
        }
    }

    /// Sets the rollout stage. Default: optional.
    #[must_use]
    pub fn with_stage(self, stage: Stage) -> Self {
        Self { stage, ..self }
    }

    /// Sets the profile. Default: [`Profile::Default`].
    #[must_use]
    pub fn with_profile(self, profile: Profile) -> Self {
        Self { profile, ..self }
    }

    /// Sets where the key is read. For a webhook this also sets what later calls can change: a response is stored for 31
    /// days, and a request may have 1 MiB.
    #[must_use]
    pub fn with_key_source(mut self, key_source: KeySource) -> Self {
        if key_source.is_webhook() {
            self = self.with_retention(WEBHOOK_RETENTION).with_max_request_bytes(MAX_BODY_BYTES);
        }
        Self { key_source, ..self }
    }

    /// Gives each value of this header its own keys. A proxy has to set it from the authenticated caller, and remove the
    /// client's. A request with a key and without exactly one such header is refused. Default: no scope.
    #[must_use]
    pub fn with_scope_header(self, name: HeaderName) -> Self {
        Self { scope_header: Some(name), ..self }
    }

    /// Sets the request header that names the client and its version, as `client_header` of a policy does. Default, and for
    /// a request that lacks it: `User-Agent`.
    #[must_use]
    pub fn with_client_header(self, name: HeaderName) -> Self {
        Self { client_header: Some(name), ..self }
    }

    /// Sets what happens to a request while the store is unavailable. Default: that of the severity.
    #[must_use]
    pub fn with_fail(self, fail: FailMode) -> Self {
        Self { fail, ..self }
    }

    /// Declares what the store does with a key whose lease expired. It must match the store's policy. Default: that of
    /// the severity.
    #[must_use]
    pub fn with_on_lapse(self, on_lapse: OnLapse) -> Self {
        Self { on_lapse, holds_by_default: false, ..self }
    }

    /// Declares that the store holds a key whose lease expired only because nothing else was chosen, as under
    /// [`Severity::High`]. A 5xx is then stored, and [`Rules::repeatable`] applies.
    #[must_use]
    pub fn with_hold_by_default(self) -> Self {
        Self { on_lapse: OnLapse::Hold, holds_by_default: true, ..self }
    }

    /// States that the work is safe to repeat: after a failure or a crash a retry runs, as a possible duplicate. The
    /// severity `critical` and a written `hold` overrule it.
    #[must_use]
    pub fn repeatable(self) -> Self {
        Self { is_repeatable: true, ..self }
    }

    /// States that all callers are one, so that any of them gets the response of a key. Default: a key without a scope
    /// belongs to the credentials and the host name that first used it.
    #[must_use]
    pub fn with_shared_keys(self) -> Self {
        Self { has_shared_keys: true, ..self }
    }

    /// Sets what happens to a key whose execution ended with a 5xx or 408. [`OnFailure::Release`] states that such a
    /// request has had no effect, so its retry runs without a flag, unless the policy has chosen `hold`.
    /// Default: under [`Severity::High`] the response is
    /// stored, under [`OnLapse::Hold`] the key is held, and under [`OnLapse::Regrant`] the retry runs at once, flagged.
    #[must_use]
    pub fn with_on_failure(self, on_failure: OnFailure) -> Self {
        Self { on_failure: Some(on_failure), ..self }
    }

    /// Sets the response to a retry whose key is still being executed. Default: 409.
    #[must_use]
    pub fn with_in_flight(self, in_flight: InFlight) -> Self {
        Self { in_flight, ..self }
    }

    /// Sets the lease, 50 ms to 1 h: how long an attempt may go without an extension before its grant lapses. The layer
    /// extends it while the application works. Default: that of the store's policy.
    #[must_use]
    pub fn with_lease(self, lease: Duration) -> Self {
        Self { lease: Some(lease.clamp(*LEASE.start(), *LEASE.end())), ..self }
    }

    /// Sets how long a response is kept: 1 s to 400 days. Default: that of the store's policy.
    #[must_use]
    pub fn with_retention(self, retention: Duration) -> Self {
        let retention = retention.clamp(*RETENTION.start(), *RETENTION.end());
        Self { retention: Some(retention), window: retention, ..self }
    }

    /// Sets the maximum age of a request that states when it was first sent (OASIS). Set it to the retention of the
    /// store's policy if that is known and [`Rules::with_retention`] is not used. Default: the retention of the
    /// severity.
    #[must_use]
    pub fn with_window(self, window: Duration) -> Self {
        Self { window: window.clamp(*RETENTION.start(), *RETENTION.end()), ..self }
    }

    /// Sets how long a request waits for a concurrent attempt of its key: up to 60 s. Default: 10 s.
    #[must_use]
    pub fn with_wait(self, wait: Duration) -> Self {
        Self { wait: wait.min(MAX_WAIT), ..self }
    }

    /// Sets how long the lease is extended while the application works. After that it expires. Default: 5 minutes.
    #[must_use]
    pub fn with_work_limit(self, work: Duration) -> Self {
        Self { work, ..self }
    }

    /// Sets how long unfinished work may continue after its process has stopped. Its key is held for that time.
    /// Default: the work limit.
    #[must_use]
    pub fn with_work_after_stop(self, left_work: Duration) -> Self {
        Self { work_after_stop: Some(left_work), ..self }
    }

    /// Sets what requests are compared by, besides method and endpoint. `:path` names the target with its query. The
    /// layer then computes the digests of this endpoint itself. Default: the store compares, by its policy.
    #[must_use]
    pub fn with_selection(self, selection: Selection) -> Self {
        Self { selection, has_own_selection: true, ..self }
    }

    /// Declares the request headers that the fingerprint of the store's policy covers. The layer sends the store a
    /// credential only if it is among them. Default: the layer reads them from the store.
    #[must_use]
    pub fn with_fingerprint_headers<S: AsRef<str>>(self, names: impl IntoIterator<Item = S>) -> Self {
        let names = names.into_iter().map(|name| name.as_ref().to_ascii_lowercase());
        Self { fingerprint_headers: Some(names.collect()), ..self }
    }

    /// Sets the statuses that are stored. Any other 4xx releases the key, unless the policy has chosen `hold`. Default: those
    /// of the policy.
    #[must_use]
    pub fn with_statuses(self, statuses: impl IntoIterator<Item = u16>) -> Self {
        Self { statuses: Some(statuses.into_iter().collect()), ..self }
    }

    /// Sets the headers that are stored; names are case-insensitive. Default: [`ALL_HEADERS`]. With `set-cookie`
    /// the layer stores cookies, which are credentials: docs/reference/middleware.md says who gets them.
    ///
    /// # Errors
    /// [`RulesError`] if a name is invalid or never stored, or there are too many.
    pub fn with_headers<S: AsRef<str>>(self, names: impl IntoIterator<Item = S>) -> Result<Self, RulesError> {
        let mut headers = BTreeSet::new();
        for name in names {
            let text = name.as_ref();
            let wrong = |_| RulesError::HeaderName { name: text.to_owned() };
            let name = HeaderName::try_from(text).map_err(wrong)?;
            if is_never_stored(name.as_str()) && name != http::header::SET_COOKIE {
                return Err(RulesError::NeverStored { name: name.to_string() });
            }
            headers.insert(name.as_str().to_owned());
        }
        match headers.len() {
            0..=MAX_HEADERS => Ok(Self { headers, ..self }),
            count => Err(RulesError::TooManyHeaders { count }),
        }
    }

    /// Sets the maximum size of a request body that is buffered and compared whole: up to 1 MiB. Of a longer body only
    /// this part is compared, and its response is not replayed. Default: 256 KiB.
    #[must_use]
    pub fn with_max_request_bytes(self, bytes: usize) -> Self {
        Self { max_request_bytes: bytes.min(MAX_BODY_BYTES), ..self }
    }

    /// Sets the maximum size of a response body that is stored: up to 1 MiB. Of a longer response only the outcome is
    /// stored. Default: 256 KiB.
    #[must_use]
    pub fn with_max_response_bytes(self, bytes: usize) -> Self {
        Self { max_response_bytes: bytes.min(MAX_BODY_BYTES), ..self }
    }

    /// Returns the rollout stage.
    #[must_use]
    pub fn stage(&self) -> Stage {
        self.stage
    }

    pub(crate) fn key_source(&self) -> &KeySource {
        &self.key_source
    }

    #[cfg(feature = "tower")]
    pub(crate) fn scope_header(&self) -> Option<&HeaderName> {
        self.scope_header.as_ref()
    }

    /// Identifies the client of a request for metrics and rates, such as `acme-pay/2.3.1`. Empty if it names none.
    #[must_use]
    pub fn client_of(&self, headers: &http::HeaderMap) -> String {
        let named = self.client_header.as_ref().and_then(|name| super::first_word(headers, name));
        named.unwrap_or_else(|| super::product(headers))
    }

    /// Returns the profile.
    #[must_use]
    pub fn profile(&self) -> Profile {
        self.profile
    }

    /// Returns what happens to a request while the store is unavailable. Under [`Stage::Strict`] it is always refused.
    #[must_use]
    pub fn fail(&self) -> FailMode {
        match self.stage {
            Stage::Strict => FailMode::Closed,
            Stage::Off | Stage::Observe | Stage::Optional | Stage::Required => self.fail,
        }
    }

    /// Returns what the store does with a key whose lease expired.
    #[must_use]
    pub fn on_lapse(&self) -> OnLapse {
        if self.holds_by_default && self.is_repeatable { OnLapse::Regrant } else { self.on_lapse }
    }

    /// Returns true if keys are held only because nothing else was chosen.
    #[must_use]
    pub fn holds_by_default(&self) -> bool {
        self.holds_by_default && !self.is_repeatable
    }

    /// Whether someone has chosen `hold`.
    #[cfg(feature = "tower")]
    pub(crate) fn insists_on_hold(&self) -> bool {
        self.on_lapse == OnLapse::Hold && !self.holds_by_default
    }

    #[cfg(feature = "tower")]
    pub(crate) fn has_shared_keys(&self) -> bool {
        self.has_shared_keys
    }

    /// Returns what was chosen for a key whose execution ended with a 5xx or 408.
    #[must_use]
    pub fn on_failure(&self) -> Option<OnFailure> {
        self.on_failure
    }

    /// Returns the response to a retry whose key is still being executed.
    #[must_use]
    pub fn in_flight(&self) -> InFlight {
        self.in_flight
    }

    /// Returns the requested lease; `None` if the store's policy decides.
    #[must_use]
    pub fn lease(&self) -> Option<Duration> {
        self.lease
    }

    /// Returns the requested retention; `None` if the store's policy decides.
    #[must_use]
    pub fn retention(&self) -> Option<Duration> {
        self.retention
    }

    /// Returns the maximum age of a request that states when it was first sent.
    #[must_use]
    pub fn window(&self) -> Duration {
        self.window
    }

    /// Returns how long a request waits for a concurrent attempt.
    #[must_use]
    pub fn wait(&self) -> Duration {
        self.wait
    }

    /// Returns how long the lease is extended while the application works.
    #[must_use]
    pub fn work_limit(&self) -> Duration {
        self.work
    }

    /// Returns how long unfinished work may continue after its process has stopped.
    #[must_use]
    pub fn work_after_stop(&self) -> Duration {
        self.work_after_stop.unwrap_or(self.work)
    }

    /// Returns what a digest of the layer covers. Default: `content-type`, `:path`, and the whole body.
    #[must_use]
    pub fn selection(&self) -> &Selection {
        &self.selection
    }

    /// Returns true if the application has set the selection.
    #[cfg(feature = "tower")]
    pub(crate) fn has_own_selection(&self) -> bool {
        self.has_own_selection
    }

    /// The request headers that the fingerprint of the store's policy covers, if they are known.
    #[cfg(feature = "tower")]
    pub(crate) fn fingerprint_headers(&self) -> Option<&BTreeSet<String>> {
        self.fingerprint_headers.as_ref()
    }

    /// Returns the statuses that are stored, if a list was set.
    #[must_use]
    pub fn statuses(&self) -> Option<&BTreeSet<u16>> {
        self.statuses.as_ref()
    }

    /// Returns true if a response header is stored: those that are named, and those that are required to read the body.
    #[must_use]
    pub fn stores_header(&self, name: &HeaderName) -> bool {
        [http::header::CONTENT_TYPE, http::header::CONTENT_ENCODING].contains(name)
            || self.headers.contains(name.as_str())
            || (!super::is_credential(name.as_str()) && self.headers.contains(ALL_HEADERS))
    }

    /// Returns the maximum size of a request body that is compared whole, in bytes.
    #[must_use]
    pub fn max_request_bytes(&self) -> usize {
        self.max_request_bytes
    }

    /// Returns the maximum size of a response body that is stored, in bytes.
    #[must_use]
    pub fn max_response_bytes(&self) -> usize {
        self.max_response_bytes
    }
}

#[cfg(test)]
mod tests;
