//! Calls of other HTTP services: gives each POST and PATCH a key, and sends a request again where that is safe. It needs
//! no store. Use it only for services that honour `Idempotency-Key`: any other executes every send.
//!
//! ```no_run
//! # async fn charge(execution: holdfast_client::layer::Execution) -> anyhow::Result<()> {
//! use bytes::Bytes;
//! use holdfast_client::outgoing::Outgoing;
//! use http_body_util::Full;
//! use hyper_util::{client::legacy::Client, rt::TokioExecutor};
//!
//! let bank = Outgoing::new(Client::builder(TokioExecutor::new()).build_http::<Full<Bytes>>());
//! let request = http::Request::post("http://bank.example/v1/charges").body(Bytes::from("{}"))?;
//! let response = bank.send_step(&execution, "charge", request).await?;
//! # Ok(()) }
//! ```

mod advice;
mod identity;
mod unanswered;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tower_service::Service;

use self::unanswered::Unanswered;
use crate::client::clock::{Moment, wall_unix_ms};
use crate::client::retry::{Backoff, RetryBudget, RetryBudgetRules};
use crate::layer::{Execution, ReceivedStatuses};

const KEY: &str = "idempotency-key";
/// A response that requests a longer pause is returned to the caller.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);
/// The child keys that one step may use up.
const MAX_KEYS_OF_STEP: u32 = 16;
/// Hosts that have a retry budget. With one more, all begin anew.
const MAX_HOSTS: usize = 1_024;

/// Sends requests with a tower service, such as hyper's client. Clones share their retry budgets.
#[derive(Clone)]
pub struct Outgoing<S> {
    inner: S,
    attempts: u32,
    attempt_timeout: Duration,
    backoff: Backoff,
    shared: Arc<Shared>,
}

struct Shared {
    random: Mutex<StdRng>,
    budgets: Mutex<HashMap<String, RetryBudget>>,
    unanswered: Unanswered,
    random_key_warning: Once,
}

/// The last send of a call had no response. The service may have executed the request: repeat it only with its key.
#[derive(Debug, thiserror::Error)]
#[error("the service did not respond, and may have executed the request: retry with the same key")]
pub struct NoResponse {
    key: Option<HeaderValue>,
    #[source]
    cause: Box<dyn std::error::Error + Send + Sync>,
}

impl NoResponse {
    /// The `Idempotency-Key` that was sent; `None` if the method gets none.
    #[must_use]
    pub fn key(&self) -> Option<&HeaderValue> {
        self.key.as_ref()
    }
}

impl<S: Clone> Outgoing<S> {
    /// Wraps the service that sends the requests.
    pub fn new(inner: S) -> Self {
        let shared = Shared {
            random: Mutex::new(
                StdRng::try_from_rng(&mut rand::rngs::SysRng).expect("the system provides random bytes"),
            ),
            budgets: Mutex::default(),
            unanswered: Unanswered::new(),
            random_key_warning: Once::new(),
        };
        Self { inner, attempts: 4, attempt_timeout: Duration::MAX, backoff: Backoff::DEFAULT, shared: Arc::new(shared) }
    }

    /// Sets how often a request is sent at most. Default: 4.
    #[must_use]
    pub fn attempts(self, attempts: u32) -> Self {
        Self { attempts, ..self }
    }

    /// Sets the time limit of one send, until the head of its response. Default: none.
    #[must_use]
    pub fn attempt_timeout(self, attempt_timeout: Duration) -> Self {
        Self { attempt_timeout, ..self }
    }

    /// Sets the pause before a resend: random, up to `base`, which doubles with each resend, up to `cap`. Default: 100 ms
    /// and 5 s.
    #[must_use]
    pub fn backoff(self, base: Duration, cap: Duration) -> Self {
        Self { backoff: Backoff { base, cap }, ..self }
    }

    /// Makes a random key. A caller with a retry loop of its own makes it above that loop, and sets it on each request.
    #[must_use]
    pub fn new_key(&self) -> HeaderValue {
        let uuid = uuid::Builder::from_random_bytes(lock(&self.shared.random).random()).into_uuid();
        HeaderValue::try_from(uuid.to_string()).expect("a UUID is a header value")
    }

    /// Sends one step of a protected request, with its child key and fencing token, so that the next attempt of that
    /// request repeats no effect. A key that the request already has is kept.
    ///
    /// If the service replays the 400, 404 or 422 that an earlier attempt has got, the step is sent again as `<step>#2`,
    /// and so on. Every attempt takes these keys in the same order, so none passes one whose outcome is unknown.
    ///
    /// # Errors
    /// If the last send had no response.
    pub async fn send_step<B, R>(
        &self,
        execution: &Execution,
        step: &str,
        request: Request<Bytes>,
    ) -> Result<Response<R>, NoResponse>
    where
        S: Service<Request<B>, Response = Response<R>, Error: Into<Box<dyn std::error::Error + Send + Sync>>>,
        B: From<Bytes>,
    {
        let may_move_on = execution.attempt() > 1 && !request.headers().contains_key(KEY);
        let (mut name, mut number) = (step.to_owned(), 1);
        loop {
            let (mut sent, mut headers) = (request.clone(), HeaderMap::new());
            execution.propagate(&name, &HeaderMap::new(), &mut headers);
            headers.extend(std::mem::take(sent.headers_mut()));
            *sent.headers_mut() = headers;
            let response = self.send(sent).await?;
            let (status, headers) = (response.status().as_u16(), response.headers());
            execution.received.add(status);
            let is_refusal = [400, 404, 422].contains(&status) && !headers.contains_key("idempotency-outcome");
            let is_replay = headers.get("idempotent-replayed").is_some_and(|value| value == "true");
            let is_used_up = is_refusal && execution.received.is_earlier_refusal(&name, is_replay);
            if !(is_used_up && may_move_on && number < MAX_KEYS_OF_STEP) {
                return Ok(response);
            }
            number += 1;
            name = format!("{step}#{number}");
        }
    }

    /// Sends a request, and returns the response of its last send. A POST or PATCH without a key gets a random one, or
    /// that of an equal request whose call has ended without a final answer.
    ///
    /// # Errors
    /// If the last send had no response.
    pub async fn send<B, R>(&self, mut request: Request<Bytes>) -> Result<Response<R>, NoResponse>
    where
        S: Service<Request<B>, Response = Response<R>, Error: Into<Box<dyn std::error::Error + Send + Sync>>>,
        B: From<Bytes>,
    {
        let needs_key =
            [Method::POST, Method::PATCH].contains(request.method()) && !request.headers().contains_key(KEY);
        let execution = ReceivedStatuses::of_this_task();
        let (taken, since) = needs_key.then(|| self.shared.unanswered.take_key(&request)).flatten().unzip();
        if needs_key {
            self.check_random_key(execution.is_some());
            let key = taken.unwrap_or_else(|| self.new_key());
            request.headers_mut().insert(KEY, key);
        }
        // It is dropped unanswered if the caller's own timeout cancels this call.
        let pending = needs_key.then(|| self.shared.unanswered.begin(&request, since));
        let may_repeat = request.headers().contains_key(KEY) || request.method().is_idempotent();
        let host = request.uri().authority().map_or("", http::uri::Authority::as_str);
        self.with_budget(host, RetryBudget::record_send);
        let mut resends = 0_u32;
        loop {
            let sent = self.send_once(request.clone().map(B::from)).await;
            let delay = match &sent {
                Ok(response) => advice::retry_delay(response.status(), response.headers(), wall_unix_ms()),
                Err(_) => Some(Duration::ZERO),
            };
            let has_attempts = may_repeat && resends.saturating_add(1) < self.attempts;
            let delay = delay.filter(|delay| has_attempts && *delay <= MAX_RETRY_AFTER);
            let Some(delay) = delay.filter(|_| self.with_budget(host, |budget| budget.try_resend(Moment::now())))
            else {
                if let (Some(pending), Ok(response)) = (pending, &sent) {
                    pending.end(response.status(), response.headers());
                }
                if let (Some(received), Ok(response)) = (execution, &sent) {
                    received.add(response.status().as_u16());
                }
                return sent.map_err(|cause| NoResponse { key: request.headers().get(KEY).cloned(), cause });
            };
            drop(sent);
            let pause = self.backoff.pause(resends, lock(&self.shared.random).random());
            tokio::time::sleep(delay.saturating_add(pause)).await;
            resends = resends.saturating_add(1);
        }
    }

    async fn send_once<B, R>(
        &self,
        request: Request<B>,
    ) -> Result<Response<R>, Box<dyn std::error::Error + Send + Sync>>
    where
        S: Service<Request<B>, Response = Response<R>, Error: Into<Box<dyn std::error::Error + Send + Sync>>>,
    {
        let mut inner = self.inner.clone();
        let sending = async move {
            std::future::poll_fn(|context| inner.poll_ready(context).map_err(Into::into)).await?;
            inner.call(request).await.map_err(Into::into)
        };
        tokio::time::timeout(self.attempt_timeout, sending).await?
    }

    fn check_random_key(&self, is_in_execution: bool) {
        if is_in_execution {
            self.shared.random_key_warning.call_once(|| {
                tracing::warn!(
                    "a call of a protected request got a random key, so a retry that is allowed to run would repeat its \
                     effect: use send_step"
                );
            });
        }
    }

    fn with_budget<T>(&self, host: &str, change: impl FnOnce(&mut RetryBudget) -> T) -> T {
        let mut budgets = lock(&self.shared.budgets);
        if budgets.len() >= MAX_HOSTS && !budgets.contains_key(host) {
            budgets.clear();
        }
        let full = || RetryBudget::new(RetryBudgetRules::DEFAULT, Moment::now());
        change(budgets.entry(host.to_owned()).or_insert_with(full))
    }
}

impl<S> std::fmt::Debug for Outgoing<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outgoing").field("attempts", &self.attempts).finish_non_exhaustive()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
