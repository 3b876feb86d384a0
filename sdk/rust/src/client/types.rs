//! Parameters and results of calls.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;

use super::error::{Certainty, Error};
use super::grant::Grant;
use crate::http::Quota;
use crate::keys::IdempotencyKey;
use crate::proto::v1;

/// A stored response. Every retry gets it unchanged.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Envelope {
    /// HTTP status, 100 to 599.
    pub status: u16,
    /// In their original order; repeated names stay repeated.
    pub headers: Vec<(String, Bytes)>,
    /// The body.
    pub body: Bytes,
}

/// Omits the values of headers, which may have a session cookie.
impl fmt::Debug for Envelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Envelope")
            .field("status", &self.status)
            .field("headers", &self.headers.iter().map(|(name, _)| name).collect::<Vec<_>>())
            .field("body", &self.body)
            .finish_non_exhaustive()
    }
}

impl Envelope {
    /// A response without headers.
    #[must_use]
    pub fn new(status: u16, body: impl Into<Bytes>) -> Self {
        Self { status, headers: Vec::new(), body: body.into() }
    }

    /// Adds a header.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    pub(crate) fn into_message(self) -> v1::Envelope {
        let headers = self.headers.into_iter().map(|(name, value)| v1::Header { name, value }).collect();
        v1::Envelope { status: u32::from(self.status), headers, body: self.body }
    }

    pub(super) fn from_message(message: v1::Envelope) -> Self {
        let headers = message.headers.into_iter().map(|header| (header.name, header.value)).collect();
        let status = u16::try_from(message.status).unwrap_or_default();
        Self { status, headers, body: message.body }
    }
}

/// A request for the permission to execute. Built with its methods, sent with
/// [`Client::reserve`](super::Client::reserve).
#[derive(Clone)]
#[must_use = "a request does nothing until it is sent"]
pub struct Reserve {
    pub(super) request: v1::ReserveRequest,
    pub(super) wait: Duration,
    /// Nothing is executed if the call fails, so a grant that the call leaves behind can be released.
    pub(crate) fails_closed: bool,
    /// The layer makes it for a request that has not begun, so it waits only briefly for a node that is behind.
    pub(crate) is_new_request: bool,
    /// If the call fails, the gate decides whether its request runs.
    pub(crate) fails_open: bool,
    /// Those of the request whose sender it describes. The store may ask for another digest of them.
    pub(super) headers: Option<Arc<HeaderMap>>,
}

/// Omits the request, whose headers may have credentials.
impl fmt::Debug for Reserve {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reserve")
            .field("tenant", &self.request.tenant)
            .field("key", &self.request.key)
            .field("endpoint", &self.request.endpoint)
            .field("wait", &self.wait)
            .finish_non_exhaustive()
    }
}

impl Reserve {
    /// Creates a request for a tenant's key. Add a fingerprint with [`Reserve::digest`] or [`Reserve::request`].
    pub fn new(tenant: impl Into<String>, key: impl Into<String>) -> Self {
        let request = v1::ReserveRequest { tenant: tenant.into(), key: key.into(), ..v1::ReserveRequest::default() };
        Self {
            request,
            wait: Duration::ZERO,
            fails_closed: false,
            is_new_request: false,
            fails_open: false,
            headers: None,
        }
    }

    /// Sets the fingerprint to a digest that the application computed, such as a SHA-256: 1 to 64 bytes.
    pub fn digest(mut self, digest: impl Into<Bytes>) -> Self {
        let kind = Some(v1::fingerprint::Kind::Digest(digest.into()));
        self.request.fingerprint = Some(v1::Fingerprint { kind });
        self
    }

    /// Sets the id under which the service logs the request. If the key is held, an operator finds the request by it.
    pub fn correlation_id(mut self, id: impl Into<String>) -> Self {
        self.request.correlation_id = id.into();
        self
    }

    /// Passes the HTTP request itself, for the store to compute its fingerprint, in the version of its settings.
    pub fn request(
        mut self,
        method: impl Into<String>,
        path: impl Into<String>,
        headers: impl IntoIterator<Item = (String, Bytes)>,
        body: impl Into<Bytes>,
    ) -> Self {
        let headers = headers.into_iter().map(|(name, value)| v1::Header { name, value }).collect();
        let request =
            v1::Request { method: method.into(), path: path.into(), headers, body: body.into(), partial: false };
        let kind = Some(v1::fingerprint::Kind::Request(request));
        self.request.fingerprint = Some(v1::Fingerprint { kind });
        self
    }

    /// Marks the body of [`Reserve::request`] as the beginning of a longer one. Such a request never equals one that
    /// was sent whole. Call it after `request`; it does not affect a digest.
    pub fn partial(mut self) -> Self {
        if let Some(v1::Fingerprint { kind: Some(v1::fingerprint::Kind::Request(request)) }) =
            &mut self.request.fingerprint
        {
            request.partial = true;
        }
        self
    }

    /// Describes a job by its input, as JSON, unless the caller has set a fingerprint.
    #[cfg(feature = "saga")]
    pub(crate) fn or_job(mut self, input: &str) -> Self {
        if self.request.fingerprint.is_some() {
            return self;
        }
        if self.request.endpoint.is_empty() {
            self = self.endpoint("default");
        }
        let json = ("content-type".to_owned(), Bytes::from_static(b"application/json"));
        self.request("POST", "/", [json], input.to_owned())
    }

    /// The endpoint whose policy applies, such as `POST /v1/charges`.
    pub fn endpoint(mut self, endpoint: impl Into<String>) -> Self {
        self.request.endpoint = endpoint.into();
        self
    }

    /// The client that the request comes from, such as `acme-pay/2.3.1`, if not this one. Metrics and rate limits for
    /// each client use it.
    pub fn on_behalf_of(mut self, client_version: impl Into<String>) -> Self {
        self.request.client_version = client_version.into();
        self
    }

    /// Requests a lease of this length instead of the policy's.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.request.lease_ms = Some(millis(lease));
        self
    }

    /// States that the work is safe to repeat: after an attempt without an outcome the key is granted again, flagged.
    /// Otherwise it is held. The severity `critical` and a written `hold` overrule this.
    pub fn repeatable(mut self) -> Self {
        self.request.repeatable = true;
        self
    }

    /// States that the work is a message of a queue, which delivers it again after a refusal. If the attempts of this
    /// client or of the endpoint keep ending as held, the store then pauses them with [`Outcome::Limited`].
    pub fn queued(self) -> Self {
        self.kind(v1::WorkKind::Job)
    }

    pub(crate) fn kind(mut self, kind: v1::WorkKind) -> Self {
        self.request.kind = kind.into();
        self
    }

    /// Describes the sender of a request with these headers. Unless the key is shared, it then belongs to that caller.
    #[cfg(feature = "tower")]
    pub(crate) fn sender(mut self, sender: v1::Sender, headers: Arc<HeaderMap>, is_shared: bool) -> Self {
        (self.request.sender, self.request.shared, self.headers) = (Some(Box::new(sender)), is_shared, Some(headers));
        self
    }

    /// How long to wait for the response of an attempt that is in flight: up to 60 s.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }
}

/// The outcome of a `Reserve`.
#[derive(Debug)]
#[expect(clippy::enum_variant_names, reason = "`OutcomeUnknown` is the term in the protocol")]
#[must_use = "an ignored grant blocks its key until the lease expires"]
pub enum Outcome {
    /// The caller may execute.
    Granted(Grant),
    /// The request was executed before. This is its response.
    Replay(Replay),
    /// The key was used for another request: a bug in the client that made the key.
    Mismatch,
    /// Another attempt is in progress.
    InProgress {
        /// When to retry.
        retry_after: Duration,
    },
    /// The lease of an attempt ended without an outcome, so it may have executed. A worker has to find out: see
    /// [`Client::claim`](super::Client::claim).
    OutcomeUnknown {
        /// The number of the attempt.
        attempt: u32,
        /// The checkpoint that it stored.
        checkpoint: Option<Checkpoint>,
    },
    /// Another region may have granted the key and not have replicated that before a failover. Retry; use a new key
    /// only if this one was never sent before.
    InDoubt {
        /// When to retry.
        retry_after: Duration,
    },
    /// The region does not know the key's epoch yet.
    Superseded {
        /// The epoch that the region is in.
        epoch: u64,
    },
    /// The key is at or below the horizon of its endpoint: its record may have been removed.
    Expired,
    /// A limit refuses new grants.
    Limited {
        /// The name of the limit.
        limit: String,
        /// The quota, if the limit counts keys.
        quota: Option<Quota>,
        /// When to retry.
        retry_after: Duration,
    },
}

/// An outcome, with its epoch and the certainty about earlier sends.
#[derive(Debug)]
pub struct ReserveResponse {
    /// The outcome.
    pub outcome: Outcome,
    /// The epoch in which the node decided, if the response has it.
    pub epoch: Option<HomeEpoch>,
    /// `Definite` if every send before the successful one is known to have changed nothing.
    pub earlier: Certainty,
}

/// The result of beginning an operation.
#[derive(Debug)]
pub struct BeginResponse {
    /// The key to use for the operation from now on.
    pub key: IdempotencyKey,
    /// The outcome. After an error, retry with `key`.
    pub outcome: Result<Outcome, Error>,
}

/// The epoch of a home in a partition. As text, such as in the header `Holdfast-Epoch`, it is
/// `<home>/<partition>=<epoch>`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HomeEpoch {
    /// The home.
    pub home: String,
    /// The partition.
    pub partition: u32,
    /// The epoch.
    pub epoch: u64,
}

impl HomeEpoch {
    pub(super) fn from_message(message: v1::Epoch) -> Self {
        Self { home: message.home, partition: message.partition, epoch: message.epoch }
    }
}

impl fmt::Display for HomeEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}={}", self.home, self.partition, self.epoch)
    }
}

/// A response from the store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replay {
    /// The first response, or only its status if it was too large, is not kept by policy, or was erased. The empty
    /// body is then no result: [`decode_envelope`](crate::http::decode_envelope) tells the two apart.
    pub envelope: Envelope,
    /// When it was recorded, in log time.
    pub completed_at_unix_ms: u64,
    /// When the record may be removed, in log time.
    pub expires_at_unix_ms: u64,
    /// The fencing token of the grant that completed.
    pub fencing: FencingToken,
}

impl Replay {
    /// `None` if the message has no envelope.
    pub(crate) fn from_message(replay: v1::Replay) -> Option<Self> {
        Some(Self {
            envelope: Envelope::from_message(replay.envelope?),
            completed_at_unix_ms: replay.completed_at_unix_ms,
            expires_at_unix_ms: replay.expires_at_unix_ms,
            fencing: FencingToken::from_message(replay.fencing),
        })
    }
}

/// The name of a grant, for the target of a side effect to compare: it grows with every grant of a key.
///
/// As text, such as in the header `Holdfast-Fencing-Token`, it is `<epoch>.<sequence>`: two integers, not a decimal
/// number, so 1.10 is greater than 1.9.
///
/// ```
/// use holdfast_client::client::FencingToken;
/// let (earlier, later): (FencingToken, FencingToken) = ("1.9".parse()?, "1.10".parse()?);
/// assert!(earlier < later && later < "2.1".parse()?);
/// assert_eq!(later.to_string(), "1.10");
/// # Ok::<(), holdfast_client::client::ParseFencingTokenError>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FencingToken {
    /// The epoch of the key's home.
    pub epoch: u64,
    /// The number of the grant within the epoch.
    pub sequence: u64,
}

impl FencingToken {
    pub(super) fn from_message(message: Option<v1::FencingToken>) -> Self {
        message.map_or_else(Self::default, |token| Self { epoch: token.epoch, sequence: token.sequence })
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.sequence)
    }
}

/// The text is not a fencing token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a fencing token is <epoch>.<sequence>, two decimal u64 without signs and leading zeros")]
pub struct ParseFencingTokenError;

impl FromStr for FencingToken {
    type Err = ParseFencingTokenError;

    /// Accepts the canonical text only, so that equal tokens have equal texts.
    fn from_str(text: &str) -> Result<Self, ParseFencingTokenError> {
        let (epoch, sequence) = text.split_once('.').ok_or(ParseFencingTokenError)?;
        let part = |text: &str| text.parse().map_err(|_| ParseFencingTokenError);
        let token = Self { epoch: part(epoch)?, sequence: part(sequence)? };
        if token.to_string() == text { Ok(token) } else { Err(ParseFencingTokenError) }
    }
}

/// A named recovery point: the step of an operation that is done, and the data to continue from it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint {
    /// The name of the step.
    pub name: String,
    /// What is needed to continue from the step, or to undo it.
    pub data: Bytes,
}

impl Checkpoint {
    pub(super) fn from_message(message: v1::CheckpointData) -> Self {
        Self { name: message.name, data: message.data }
    }
}

/// How a completion was recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recorded {
    /// It is the response that every retry gets.
    Answer,
    /// The same completion was recorded before.
    Repeated,
    /// Another completion was recorded before. This one is kept as evidence of a second execution.
    Late,
}

/// A recorded completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Completed {
    /// How it was recorded.
    pub recorded: Recorded,
    /// When the record may be removed, in log time.
    pub expires_at_unix_ms: u64,
}

/// The result of a call that needs the key's current grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "a grant that is stale must not be used"]
pub enum UpdateOutcome {
    /// The call took effect.
    Done,
    /// The grant is no longer the key's current one.
    Stale(KeyState),
}

/// The state of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyState {
    /// The key has no record.
    Absent,
    /// An attempt is in progress. A key that the policy holds is [`KeyState::OutcomeUnknown`].
    Held,
    /// The attempt's lease ended, and the key can be granted again.
    Lapsed,
    /// The attempt's lease ended. The key stays blocked until its outcome is reported, claimed or resolved.
    OutcomeUnknown,
    /// The attempt was released.
    Released,
    /// The key has a response.
    Completed,
    /// A state that this version does not know.
    Unknown,
}

impl KeyState {
    pub(super) fn into_message(self) -> i32 {
        match self {
            Self::Absent => v1::KeyState::Absent.into(),
            Self::Held => v1::KeyState::Held.into(),
            Self::Lapsed => v1::KeyState::Lapsed.into(),
            Self::OutcomeUnknown => v1::KeyState::OutcomeUnknown.into(),
            Self::Released => v1::KeyState::Released.into(),
            Self::Completed => v1::KeyState::Completed.into(),
            // No state has this number, so a node refuses it. Zero would mean every state.
            Self::Unknown => -1,
        }
    }

    pub(super) fn from_message(state: i32) -> Self {
        match v1::KeyState::try_from(state) {
            Ok(v1::KeyState::Absent) => Self::Absent,
            Ok(v1::KeyState::Held) => Self::Held,
            Ok(v1::KeyState::Lapsed) => Self::Lapsed,
            Ok(v1::KeyState::OutcomeUnknown) => Self::OutcomeUnknown,
            Ok(v1::KeyState::Released) => Self::Released,
            Ok(v1::KeyState::Completed) => Self::Completed,
            Ok(v1::KeyState::Unspecified) | Err(_) => Self::Unknown,
        }
    }
}

/// A request to take over a key that has lapsed, or whose outcome is unknown. Sent with
/// [`Client::claim`](super::Client::claim).
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is sent"]
pub struct Claim {
    pub(super) request: v1::ClaimRequest,
}

impl Claim {
    /// Creates a claim for a tenant's key in the name of `worker`, which the key's history records.
    pub fn new(tenant: impl Into<String>, key: impl Into<String>, worker: impl Into<String>) -> Self {
        let (tenant, key, worker) = (tenant.into(), key.into(), worker.into());
        Self { request: v1::ClaimRequest { tenant, key, worker, ..v1::ClaimRequest::default() } }
    }

    /// Requests a lease of this length instead of that of the original grant.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.request.lease_ms = Some(millis(lease));
        self
    }

    /// Also claims the key if it was released with a checkpoint, like that of a suspended saga.
    pub fn include_released(mut self) -> Self {
        self.request.include_released = true;
        self
    }
}

/// The outcome of a claim.
#[derive(Debug)]
#[must_use = "an ignored claim blocks its key until the lease expires"]
pub enum ClaimOutcome {
    /// The caller holds the key now.
    Claimed(Box<Claimed>),
    /// The key is in no state that the claim takes.
    NotClaimable(KeyState),
    /// A limit refuses new grants.
    Limited {
        /// The name of the limit.
        limit: String,
        /// When to retry.
        retry_after: Duration,
    },
}

/// A claimed key.
#[derive(Debug)]
pub struct Claimed {
    /// The grant. An earlier attempt may have executed: find out before you execute.
    pub grant: Grant,
    /// The endpoint that the key was granted for.
    pub endpoint: String,
    /// The fingerprint of the request.
    pub fingerprint: Bytes,
}

/// Whole milliseconds, saturating.
pub(super) fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

pub(super) fn from_millis(ms: u32) -> Duration {
    Duration::from_millis(u64::from(ms))
}
