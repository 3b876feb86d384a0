//! Client of a Holdfast region: sends calls to its nodes, fails over between them, and returns only grants that may
//! still be started.
//!
//! docs/guides/rust-client.md describes its guarantees and its behaviour on each failure. In short:
//!
//! * Every send of a call has the same key and the same nonce, so a resend after a lost response returns the same
//!   grant.
//! * The error of a failed call states whether it is certain that nothing was done. One send with an unknown outcome
//!   makes the whole call indefinite.
//! * A grant is returned only while it may be started. The time is counted on the clock of this process, from before
//!   the request was sent.
//!
//! ```no_run
//! use holdfast_client::client::{Client, Envelope, Outcome, Reserve};
//!
//! # async fn pay() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder().nodes(["10.0.0.1:7400", "10.0.0.2:7400", "10.0.0.3:7400"]).connect().await?;
//! let reserve = Reserve::new("shop", "invoice-7").endpoint("charge").digest("what is to be paid");
//! match client.reserve(reserve).await? {
//!     Outcome::Granted(grant) => {
//!         grant.start()?;
//!         // The effect.
//!         grant.complete(Envelope::new(201, "paid")).await?;
//!     }
//!     Outcome::Replay(replay) => println!("the first response: {:?}", replay.envelope),
//!     other => println!("not now: {other:?}"),
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Reading order: `types` (requests and outcomes), `call` (one call with its resends), `gate`, `grant`, `recovery`,
//! `tenant_move`, the queries (`key_queries`, `contract`, `conflicts`), `traffic`; below them `lease_keepalive`,
//! `recent_completions`, `withdrawals`, `cluster_view` (the cached topology), `probes`, `questions`, `look`, `node`,
//! `session`, `access_token`; and the pure `retry`, `routing`, `silence` and `verdict`.

mod access_token;
mod builder;
mod call;
pub(crate) mod clock;
mod cluster_view;
mod conflicts;
mod connect_errors;
mod contract;
#[cfg(feature = "tower")]
mod ending;
mod error;
mod gate;
mod grant;
mod key_queries;
#[cfg(any(feature = "saga", feature = "tower"))]
pub(crate) mod lease_keepalive;
mod load;
mod local_endpoints;
mod look;
mod node;
mod probes;
mod questions;
mod recent_completions;
mod recovery;
pub(crate) mod retry;
mod routing;
mod sender;
mod session;
mod silence;
mod tenant_move;
#[cfg(feature = "tower")]
mod traffic;
mod types;
mod verdict;
mod withdrawals;

use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use rand::RngExt as _;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

use self::call::{CallOptions, CallResponse};
use self::clock::Moment;
use self::cluster_view::ClusterView;
use self::error::SendError;
use self::grant::{GrantDeadlines, GrantId};
use self::recent_completions::RecentCompletions;
use self::retry::Backoff;
use self::types::from_millis;
use self::withdrawals::{LostReserve, Withdrawals};
use crate::http::Quota;
use crate::keys::{IdempotencyKey, KeyError, KeyKind, TaggedKey};
use crate::proto::v1;
use crate::proto::v1::session_answer::Answer;
use crate::proto::v1::session_call::Call;
use crate::trace::{self, TraceContext};

pub use self::access_token::{AccessToken, AccessTokenError, BearerAuth};
pub use self::builder::Builder;
pub use self::conflicts::{Compensated, Compensation, Conflict, ConflictCursor, ConflictPage};
pub use self::contract::Contract;
pub use self::error::{Certainty, Error, codes};
pub use self::grant::{Grant, GrantExpired};
pub use self::key_queries::{KeyEvents, KeyPage, KeySummary, ListKeys};
pub use self::types::{
    BeginResponse, Checkpoint, Claim, ClaimOutcome, Claimed, Completed, Envelope, FencingToken, HomeEpoch, KeyState,
    Outcome, ParseFencingTokenError, Recorded, Replay, Reserve, ReserveResponse, UpdateOutcome,
};

/// Maximum number of calls that continue in the background without their caller. Above it, dropped grants are left to
/// lapse. Larger than the number of requests of a tower layer.
const MAX_BACKGROUND_CALLS: usize = 20_480;
/// Length of a nonce, in bytes.
const NONCE_BYTES: usize = 16;
/// Interval of topology refreshes, and the pause between two refreshes when responses show that a leader has changed.
const TOPOLOGY_PERIOD: Duration = Duration::from_secs(30);
const TOPOLOGY_PAUSE: Duration = Duration::from_millis(500);
/// How long `connect` waits for the probes of the discovered nodes, so that the first calls go to their leaders.
const FIRST_PROBES: Duration = Duration::from_secs(1);

/// How calls are sent to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Transport {
    /// All calls share one stream per connection. Several times cheaper than unary calls.
    #[default]
    Session,
    /// Each call is a request of its own, for intermediaries between client and node that support unary requests only.
    Unary,
}

/// What happens to a grant that is dropped before [`Grant::start`]. A started grant is always left to lapse.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnDrop {
    /// Nothing is sent: the lease expires, and the key's policy decides. Safe for every application, because it assumes
    /// nothing about what was executed.
    #[default]
    Lapse,
    /// The grant is released in the background, so the next attempt does not wait for the lease to expire. A `reserve`
    /// or `claim` whose future is dropped runs to its end in the background, and its grant is released too. **Only for
    /// applications that call [`Grant::start`] before every effect:** any other could be granted again after it executed.
    ReleaseUnstarted,
}

/// Settings of a client, from its builder.
#[derive(Clone, Debug)]
struct Settings {
    transport: Transport,
    connections: usize,
    connect_timeout: Duration,
    attempt_timeout: Duration,
    deadline: Duration,
    attempts: u32,
    backoff: Backoff,
    on_drop: OnDrop,
    client_version: String,
    move_to: Option<tenant_move::MoveTo>,
    auth: BearerAuth,
    /// If it is set, all connections use TLS.
    #[cfg(feature = "tls")]
    tls: Option<crate::tls::TlsConnector>,
}

impl Settings {
    /// The time limit of a send.
    fn send_limit(&self) -> Duration {
        self.attempt_timeout.min(self.deadline)
    }

    /// The scheme of all nodes.
    fn scheme(&self) -> &'static str {
        #[cfg(feature = "tls")]
        if self.tls.is_some() {
            return "https";
        }
        "http"
    }
}

/// A client of one region, which fails over to nodes of other regions if that region does not respond. Clones share
/// their state.
#[derive(Clone, Debug)]
pub struct Client(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    settings: Settings,
    view: Mutex<ClusterView>,
    /// Notified when a response shows that a leader has changed.
    stale: Arc<Notify>,
    runtime: tokio::runtime::Handle,
    /// `None` if the client knows no other region.
    recent: Option<RecentCompletions>,
    withdrawals: Withdrawals,
    /// The name under which the store counts the failures of this client's jobs and signed webhooks.
    worker: OnceLock<String>,
    /// Calls in flight whose requests fail open.
    open_calls: AtomicU32,
    /// The tasks that refresh the view and the access token, probe nodes, withdraw reserves, and repeat completions.
    refresh_tasks: Mutex<JoinSet<()>>,
    /// Calls that continue without their caller.
    background: Mutex<JoinSet<()>>,
}

impl Client {
    /// Returns a builder with the default settings.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Creates a client that has not contacted any node yet.
    fn new(settings: Settings, known: ClusterView) -> Self {
        let inner = Inner {
            settings,
            recent: known.nodes().iter().any(|node| node.far).then(RecentCompletions::default),
            withdrawals: Withdrawals::default(),
            worker: OnceLock::new(),
            open_calls: AtomicU32::new(0),
            view: Mutex::new(known),
            stale: Arc::new(Notify::new()),
            runtime: tokio::runtime::Handle::current(),
            refresh_tasks: Mutex::default(),
            background: Mutex::default(),
        };
        let inner = Arc::new(inner);
        let upkeep = refresh_periodically(Arc::downgrade(&inner), Arc::clone(&inner.stale));
        let mut tasks = inner.refresh_tasks.lock().unwrap_or_else(PoisonError::into_inner);
        tasks.spawn(upkeep);
        if let Some(token) = inner.settings.auth.0.clone() {
            tasks.spawn(token.reload_periodically());
        }
        if inner.recent.is_some() {
            tasks.spawn(recent_completions::repeat_after_failovers(Arc::downgrade(&inner)));
        }
        tasks.spawn(withdrawals::withdraw_periodically(Arc::downgrade(&inner)));
        drop(tasks);
        Self(inner)
    }

    /// Requests the topology from each node in order, until one responds, and probes the nodes that it names.
    async fn refresh(&self) -> Result<(), Error> {
        self.0.refresh().await.map_err(|failed| failed.into_error(Certainty::Definite))?;
        let _continue_in_the_background = tokio::time::timeout(FIRST_PROBES, join_all(self.start_probes())).await;
        Ok(())
    }

    /// Reserves a key: the outcome states whether the request may be executed.
    ///
    /// # Errors
    /// If there is no outcome. Keep the key unless the failure is definite; a retry with the same key is always safe.
    pub async fn reserve(&self, reserve: Reserve) -> Result<Outcome, Error> {
        Ok(self.reserve_with_details(reserve).await?.outcome)
    }

    /// Like [`Client::reserve`], and also returns the epoch in which the outcome was decided.
    ///
    /// # Errors
    /// As [`Client::reserve`].
    pub async fn reserve_with_details(&self, reserve: Reserve) -> Result<ReserveResponse, Error> {
        match self.0.settings.on_drop {
            OnDrop::Lapse => self.reserve_now(reserve).await,
            OnDrop::ReleaseUnstarted => {
                let client = self.clone();
                Box::pin(self.run_to_completion(async move { client.reserve_now(reserve).await })).await
            }
        }
    }

    async fn reserve_now(&self, reserve: Reserve) -> Result<ReserveResponse, Error> {
        match &self.0.settings.move_to {
            None => self.reserve_here(reserve, &[]).await,
            Some(new) => Box::pin(tenant_move::reserve(self, new, reserve)).await,
        }
    }

    /// Reserves a key in this client's own cluster.
    async fn reserve_here(&self, reserve: Reserve, nonce_prefix: &[u8]) -> Result<ReserveResponse, Error> {
        let Reserve { mut request, wait, fails_closed, is_new_request, fails_open, headers } = reserve;
        request.nonce = [nonce_prefix, &self.nonce()].concat().into();
        if request.client_version.is_empty() {
            request.client_version.clone_from(&self.0.settings.client_version);
        }
        if matches!(request.kind(), v1::WorkKind::Job | v1::WorkKind::SignedWebhook) {
            request.worker.clone_from(
                self.0.worker.get_or_init(|| self.nonce().iter().take(8).map(|byte| format!("{byte:02x}")).collect()),
            );
        }
        let (tenant, key) = (request.tenant.clone(), request.key.clone());
        let partition = self.partition(&tenant, &key);
        let mut call = Call::Reserve(request);
        let sending = CallOptions { partition, wait, is_new_request, fails_open };
        let mut result = self.call_borrowed(&call, sending).await;
        if headers.is_some_and(|headers| sender::add_digest_if_asked(&mut call, &result, &headers)) {
            result = Box::pin(self.call_borrowed(&call, sending)).await;
        }
        if let Call::Reserve(request) = &call
            && fails_closed
            && withdrawals::may_leave_grant(&result)
        {
            self.0.withdrawals.add(LostReserve::new(request));
        }
        let CallResponse { response: answer, sent, earlier } = match (result, &call, fails_open) {
            (Err(error), Call::Reserve(request), true) => {
                return Box::pin(self.pass_gate(request, error)).await;
            }
            (result, ..) => result?,
        };
        use v1::reserve_response::Outcome as Wire;
        let unknown = || SendError::unknown_outcome().into_error(Certainty::Definite);
        let Answer::Reserve(v1::ReserveResponse { outcome: Some(outcome), epoch }) = answer else {
            return Err(unknown());
        };
        let epoch = epoch.map(HomeEpoch::from_message);
        let outcome = match outcome {
            Wire::Granted(granted) => {
                let token = granted.token.clone();
                let lost = if let (Call::Reserve(request), Certainty::Indefinite) = (&call, earlier) {
                    Some(LostReserve::new(request))
                } else {
                    None
                };
                let sender = if let Call::Reserve(request) = call { request.sender } else { None };
                Outcome::Granted(
                    self.grant(GrantId { tenant, key, token, partition, lost }, granted, sent)?.of_sender(sender),
                )
            }
            Wire::Replay(replay) => Outcome::Replay(Replay::from_message(replay).ok_or_else(unknown)?),
            Wire::Mismatch(_) => Outcome::Mismatch,
            Wire::OtherCaller(other) => return Err(Error::other_caller(&other.advice)),
            Wire::InProgress(progress) => Outcome::InProgress { retry_after: from_millis(progress.retry_after_ms) },
            Wire::OutcomeUnknown(unknown) => Outcome::OutcomeUnknown {
                attempt: unknown.attempt,
                checkpoint: unknown.checkpoint.map(Checkpoint::from_message),
            },
            Wire::InDoubt(doubt) => Outcome::InDoubt { retry_after: from_millis(doubt.retry_after_ms) },
            Wire::Superseded(superseded) => Outcome::Superseded { epoch: superseded.epoch },
            Wire::Expired(_) => Outcome::Expired,
            Wire::Limited(v1::Limited { limit, retry_after_ms, quota, window_s }) => {
                let quota = quota.map(|amount| Quota { amount, window_s });
                Outcome::Limited { limit, quota, retry_after: from_millis(retry_after_ms) }
            }
        };
        Ok(ReserveResponse { outcome, epoch, earlier })
    }

    /// Reserves a newly minted key for a new operation. The key must not be known to any other caller. If the key is in
    /// doubt although every send of it was refused, it was never granted; the client then replaces it by a key of the
    /// home's new epoch and reserves that one at once. `new_request` builds the request for a key.
    ///
    /// From then on the returned key belongs to the operation, whatever the outcome: use it for every retry.
    ///
    /// # Errors
    /// If `home` is not a valid name of a home. Nothing was sent.
    pub async fn begin(
        &self,
        tenant: &str,
        home: &str,
        new_request: impl Fn(&IdempotencyKey) -> Reserve,
    ) -> Result<BeginResponse, KeyError> {
        let mut key = self.mint_key(tenant, home)?;
        loop {
            let response = self.reserve_with_details(new_request(&key)).await;
            if let Ok(ReserveResponse {
                outcome: Outcome::InDoubt { .. },
                earlier: Certainty::Definite,
                epoch: Some(at),
            }) = &response
                && let KeyKind::Tagged(tagged) = key.kind()
                && tagged.mint_epoch() < at.epoch
            {
                // The epoch does not affect the partition of a key, so this epoch also applies to the new key.
                key = IdempotencyKey::from(tagged.with_mint_epoch(at.epoch));
                continue;
            }
            return Ok(BeginResponse { key, outcome: response.map(|response| response.outcome) });
        }
    }

    /// Returns the record of a key. Read-only.
    ///
    /// # Errors
    /// If no node responds.
    pub async fn lookup(&self, tenant: &str, key: &str) -> Result<Option<v1::Record>, Error> {
        match &self.0.settings.move_to {
            None => self.lookup_here(tenant, key).await,
            Some(new) => Box::pin(tenant_move::lookup(self, new, tenant, key)).await,
        }
    }

    /// Reports the delivery of a webhook that has not completed its key. Returns whether to answer its sender with a 2xx.
    #[cfg(feature = "tower")]
    pub(crate) async fn keep(&self, reserve: Reserve, delivery: v1::Request) -> Result<bool, Error> {
        let sending = CallOptions::on(self.partition(&reserve.request.tenant, &reserve.request.key));
        let call = Call::Keep(Box::new(v1::KeepRequest { reserve: Some(reserve.request), delivery: Some(delivery) }));
        let answer = self.call(call, sending).await?.response;
        Ok(matches!(answer, Answer::Keep(v1::KeepResponse { acknowledge: true, .. })))
    }

    async fn lookup_here(&self, tenant: &str, key: &str) -> Result<Option<v1::Record>, Error> {
        let call = Call::Lookup(v1::LookupRequest { tenant: tenant.to_owned(), key: key.to_owned() });
        let sending = CallOptions::on(self.partition(tenant, key));
        let Answer::Lookup(v1::LookupResponse { record, .. }) = self.call(call, sending).await?.response else {
            return Err(SendError::unknown_outcome().into_error(Certainty::Definite));
        };
        Ok(record)
    }

    /// Mints a tagged key of a home with the newest epoch of the home that this client has seen, so that after a
    /// failover to that epoch the key counts as new. Use one key for one operation, and keep it for all retries.
    ///
    /// # Errors
    /// If `home` is not a valid name of a home.
    pub fn mint_key(&self, tenant: &str, home: &str) -> Result<IdempotencyKey, KeyError> {
        let random = self.0.view().random.random();
        let key = TaggedKey::mint(home, 0, clock::wall_unix_ms(), random)?;
        let text = key.to_string();
        let view = self.0.view();
        // The epoch does not affect the partition of a key.
        let epoch = view.partition(tenant, &text).map_or(0, |partition| view.epoch(home, partition));
        IdempotencyKey::parse(&key.with_mint_epoch(epoch).to_string())
    }

    /// Waits until no background work is left: releases of dropped grants, and calls whose caller has gone. For use at
    /// the end of a program or a test.
    pub async fn settle(&self) {
        loop {
            let mut tasks = std::mem::take(&mut *self.0.background());
            if let Some(new) = self.0.settings.move_to.as_ref().filter(|_| tasks.is_empty()) {
                tasks = std::mem::take(&mut *new.client.0.background());
            }
            if tasks.is_empty() {
                return;
            }
            while tasks.join_next().await.is_some() {}
        }
    }

    fn partition(&self, tenant: &str, key: &str) -> Option<u16> {
        self.0.view().partition(tenant, key)
    }

    fn nonce(&self) -> [u8; NONCE_BYTES] {
        self.0.view().random.random()
    }

    /// Returns the grant, unless it arrived too late to be started.
    fn grant(&self, names: GrantId, granted: v1::Granted, sent: Moment) -> Result<Grant, Error> {
        let until = GrantDeadlines::new(sent, &granted);
        let grant = Grant::new(self.clone(), names, granted, until);
        if until.allows_start(Moment::now()) {
            return Ok(grant);
        }
        Err(Error::grant_late())
    }

    /// Runs a call to its end even if the caller drops the future. The result is then dropped, which releases a grant
    /// in it.
    async fn run_to_completion<T: Send + 'static>(
        &self,
        call: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        let (sender, receiver) = oneshot::channel();
        let detached = async move {
            // If the receiver is gone, the result is dropped here.
            drop(sender.send(call.await));
        };
        if !self.spawn_background(detached) {
            let message =
                format!("{MAX_BACKGROUND_CALLS} calls already continue without their callers: cancel fewer calls");
            return Err(SendError::client_overloaded(message).into_error(Certainty::Definite));
        }
        let lost = || {
            let message = "the client was closed".to_owned();
            SendError::connection_error(codes::CONNECTION_LOST, Certainty::Indefinite, message)
                .into_error(Certainty::Indefinite)
        };
        receiver.await.unwrap_or_else(|_| Err(lost()))
    }

    async fn release(&self, names: GrantId) -> Result<UpdateOutcome, Error> {
        let GrantId { tenant, key, token, partition, lost } = names;
        let call = Call::Release(v1::ReleaseRequest { tenant, key, token, ..Default::default() });
        let answered = self.call(call, CallOptions::on(partition)).await?;
        let Answer::Release(v1::ReleaseResponse { outcome: Some(outcome), .. }) = answered.response else {
            return Err(SendError::unknown_outcome().into_error(Certainty::Definite));
        };
        let held = match outcome {
            v1::release_response::Outcome::Released(_) => UpdateOutcome::Done,
            v1::release_response::Outcome::StaleToken(stale) => {
                UpdateOutcome::Stale(KeyState::from_message(stale.state))
            }
        };
        if let Some(lost) = lost.filter(|_| withdrawals::follows_release(held)) {
            self.0.withdrawals.add(lost);
        }
        Ok(held)
    }

    /// Releases an unused grant in the background.
    fn release_in_background(&self, names: GrantId) {
        let client = self.clone();
        // If the task limit is reached or the call fails, the grant lapses.
        self.spawn_background(async move {
            let _lapses = client.release(names).await;
        });
    }

    /// Spawns a background task. Returns false if `MAX_BACKGROUND_CALLS` tasks are running.
    fn spawn_background(&self, task: impl Future<Output = ()> + Send + 'static) -> bool {
        let mut tasks = self.0.background();
        while tasks.try_join_next().is_some() {}
        if tasks.len() >= MAX_BACKGROUND_CALLS {
            return false;
        }
        tasks.spawn_on(trace::scope(TraceContext::current(), task), &self.0.runtime);
        true
    }
}

impl Inner {
    fn background(&self) -> std::sync::MutexGuard<'_, JoinSet<()>> {
        self.background.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Requests the topology until one node responds.
    async fn refresh(&self) -> Result<(), SendError> {
        let nodes = self.view().nodes();
        let message = "no node address is configured".to_owned();
        let mut last = SendError::permanent(codes::UNREACHABLE, Certainty::Definite, message);
        for picked in nodes {
            match picked.node.topology(self.settings.attempt_timeout).await {
                Ok(topology) => {
                    let mut view = self.view();
                    view.trust(picked.serial);
                    view.apply_topology(topology, picked.far, &self.settings);
                    return Ok(());
                }
                Err(failed) if failed.node_unresponsive => {
                    self.view().suspect(picked.serial, Moment::now());
                    // A refusal says more than that another node is down.
                    if !codes::is_access_denied(&last.code) {
                        last = failed;
                    }
                }
                Err(failed) => last = failed,
            }
        }
        Err(last)
    }
}

/// Refreshes the topology periodically and after a leader change, until the client is dropped.
async fn refresh_periodically(inner: Weak<Inner>, stale: Arc<Notify>) {
    loop {
        let _either = tokio::time::timeout(TOPOLOGY_PERIOD, stale.notified()).await;
        let Some(inner) = inner.upgrade() else { return };
        // If no node responds, the next call reports it.
        let _unanswered = inner.refresh().await;
        Client(inner).start_probes();
        tokio::time::sleep(TOPOLOGY_PAUSE).await;
    }
}
