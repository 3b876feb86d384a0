//! Tower layer that protects the requests of an axum, tonic or any other HTTP service that is a tower service.
//! docs/guides/tower.md is its guide, and docs/reference/middleware.md describes what clients see.
//!
//! ```no_run
//! use holdfast_client::client::{Client, OnDrop};
//! use holdfast_client::layer::IdempotencyLayer;
//!
//! # async fn layer() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder().nodes(["10.0.0.1:7400"]).on_drop(OnDrop::ReleaseUnstarted).connect().await?;
//! let layer = IdempotencyLayer::builder(client).tenant("shop").follow_policies().build();
//! // axum: Router::new().route("/v1/charges", post(charge)).layer(layer)
//! // tonic: Server::builder().layer(layer).add_service(charges)
//! # drop(layer);
//! # Ok(())
//! # }
//! ```
//!
//! Reading order: `service` (classifies and buffers a request), `comparison` (what the store gets of it),
//! `contracts` (the store's policies),
//! `protected_request` (from the store's outcome to the end of the execution), `completion` (stores and returns the
//! response) with `late_response` and `completion_retry`;
//! below them `body`, `buffering`, `memory_budget` and `tasks`. `shadow` implements
//! [`Stage::Observe`](crate::http::Stage). `traffic` counts requests and reports the sums.
//! Responses are encoded by [`crate::http`].
//!
//! Not included: retries of the application. One grant is one execution.

mod body;
mod buffering;
mod builder;
mod comparison;
mod completion;
mod contracts;
mod cookies;
mod ending;
mod events;
mod execution;
mod hold_check;
mod in_flight;
mod late_response;
mod memory_budget;
mod protected_request;
mod service;
mod shadow;
mod tasks;
mod traffic;
mod warnings;

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Buf;
use futures_util::future::join;
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response};
use http_body::Body;
use tower_layer::Layer;
use tower_service::Service;

use self::comparison::Comparison;
use self::contracts::Contracts;
use self::events::EventCallback;
use self::hold_check::HoldCheck;
use self::in_flight::InFlightExecutions;
use self::memory_budget::MemoryBudget;
use self::tasks::TaskSet;
use self::traffic::Reporter;
use self::warnings::Warnings;
use crate::client::Client;
use crate::http::Rules;

pub use self::body::LayerBody;
pub use self::builder::Builder;
pub use self::comparison::{ClientCertificate, CorrelationId};
pub use self::events::{RequestEvent, Verdict};
pub use self::execution::Execution;
pub(crate) use self::execution::ReceivedStatuses;
pub use self::late_response::LateResponse;
pub use self::service::Subject;
pub use self::traffic::{REPORT_PERIOD, UpstreamRetries};

/// A function that derives a value from the head of a request.
type FromHead<T> = Arc<dyn Fn(&Parts) -> T + Send + Sync>;
/// A function that returns the rules of a request.
type RulesOf = Arc<dyn Fn(&Subject<'_>) -> Arc<Rules> + Send + Sync>;

/// Where the rules of a request come from.
enum RulesSource {
    Application(RulesOf),
    Store(Box<Contracts>),
}

/// Settings and shared state of a layer.
struct Shared {
    client: Client,
    tenant: FromHead<Option<String>>,
    scope: Option<FromHead<Option<String>>>,
    caller: Option<FromHead<Option<String>>>,
    endpoint: FromHead<String>,
    /// Whether the application names its endpoints, which a signed webhook requires.
    has_named_endpoints: bool,
    rules: RulesSource,
    /// The store's policies, for the credentials that they compare, if the rules do not come from there.
    policies: Contracts,
    comparison: Comparison,
    methods: Vec<Method>,
    pages: String,
    /// The challenge of a 401, if it is not the default.
    challenge: Option<HeaderValue>,
    on_event: Option<EventCallback>,
    warnings: Warnings,
    /// `None` if the rules come from the store.
    hold_check: Option<HoldCheck>,
    request_limit: Duration,
    buffer_idle_timeout: Duration,
    record_limit: Duration,
    tasks: TaskSet,
    observed_tasks: TaskSet,
    in_flight: InFlightExecutions,
    requests: MemoryBudget,
    responses: MemoryBudget,
    /// `None` if traffic is not reported.
    reporter: Option<Arc<Reporter>>,
}

/// The tower layer. Clones share their state.
#[derive(Clone)]
pub struct IdempotencyLayer(Arc<Shared>);

/// A service with protected requests.
#[derive(Clone)]
pub struct Idempotency<S> {
    inner: S,
    shared: Arc<Shared>,
}

impl IdempotencyLayer {
    /// Returns a builder for a layer that uses this client. Build the client with
    /// [`OnDrop::ReleaseUnstarted`](crate::client::OnDrop): the layer starts every grant right before it calls the
    /// application.
    pub fn builder(client: Client) -> Builder {
        Builder::new(client)
    }

    /// Waits until all protected requests have ended, including those whose callers have gone, and their outcomes are
    /// recorded, or their retries have ended. For use at the end of a program, after its server has stopped. If the
    /// layer is dropped earlier, running requests are aborted and their leases expire.
    ///
    /// Then sends the last [traffic report](Builder::report_traffic), which takes up to two seconds.
    pub async fn settle(&self) {
        self.0.tasks.settle().await;
        self.0.observed_tasks.settle().await;
        self.finish_reports().await;
    }

    /// Like [`IdempotencyLayer::settle`], with a time limit. Aborts the requests that are still running then, and
    /// returns their number. Their leases are extended for as long as the work may continue ([`Rules::work_after_stop`]),
    /// which takes up to two seconds; after that they expire, and the store's policy applies. Observed requests are
    /// neither waited for nor counted.
    pub async fn settle_within(&self, limit: Duration) -> usize {
        let mut open = self.0.tasks.settle_within(limit).await;
        let (count, left) = (open.len(), self.0.in_flight.running());
        // The tasks are aborted first, because each extends its own lease, by less time.
        open.shutdown().await;
        self.0.observed_tasks.settle_within(Duration::ZERO).await.shutdown().await;
        join(in_flight::extend_leases(left), self.finish_reports()).await;
        count
    }

    /// Returns the number of bytes of requests and responses that are in memory.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.0.requests.used_bytes().saturating_add(self.0.responses.used_bytes())
    }

    async fn finish_reports(&self) {
        if let Some(reporter) = &self.0.reporter {
            reporter.finish().await;
        }
    }
}

impl<S> Layer<S> for IdempotencyLayer {
    type Service = Idempotency<S>;

    fn layer(&self, inner: S) -> Idempotency<S> {
        Idempotency { inner, shared: Arc::clone(&self.0) }
    }
}

impl<S, B, R> Service<Request<B>> for Idempotency<S>
where
    S: Service<Request<LayerBody<B>>, Response = Response<R>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send + 'static,
    B: Body<Data: Buf, Error: Send + 'static> + Send + 'static,
    R: Body<Data: Buf, Error: Send + 'static> + Send + 'static,
{
    type Response = Response<LayerBody<R>>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        // `poll_ready` was called on this instance, so this one has to be called, not its clone.
        let another = self.inner.clone();
        let ready = std::mem::replace(&mut self.inner, another);
        Box::pin(service::serve(Arc::clone(&self.shared), ready, request))
    }
}

impl fmt::Debug for IdempotencyLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdempotencyLayer").field("client", &self.0.client).finish_non_exhaustive()
    }
}

impl<S: fmt::Debug> fmt::Debug for Idempotency<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Idempotency").field("inner", &self.inner).finish_non_exhaustive()
    }
}
