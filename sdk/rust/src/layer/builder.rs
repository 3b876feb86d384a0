//! Builder of a layer, with its default settings.

use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{HeaderValue, Method};

use super::comparison::Comparison;
use super::contracts::Contracts;
use super::events::RequestEvent;
use super::hold_check::HoldCheck;
use super::in_flight::InFlightExecutions;
use super::memory_budget::{self, MemoryBudget};
use super::service::UNNAMED_RECEIVER;
use super::tasks::{self, TaskSet};
use super::traffic::{REPORT_PERIOD, ReportSettings, Reporter};
use super::warnings::Warnings;
use super::{IdempotencyLayer, RulesSource, Shared, Subject};
use crate::client::{Client, Error};
use crate::http::{Rules, Stage, endpoint_name};

/// Default time limit for receiving the body of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Default time after which a silent response of unknown length counts as a stream.
const BUFFER_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Default time for which a caller waits until its response is stored.
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

/// Builds an [`IdempotencyLayer`].
#[must_use = "a builder protects nothing"]
pub struct Builder(Shared, ReportSettings, IsSignedWebhook);

/// Whether the rules are known to be those of a signed webhook before the first request.
type IsSignedWebhook = bool;

impl Builder {
    pub(super) fn new(client: Client) -> Self {
        let rules = Arc::new(Rules::default());
        let shared = Shared {
            client,
            tenant: Arc::new(|_| Some("default".to_owned())),
            scope: None,
            caller: None,
            endpoint: Arc::new(|parts| endpoint_name(parts.method.as_str(), parts.uri.path())),
            rules: RulesSource::Application(Arc::new(move |_| Arc::clone(&rules))),
            has_named_endpoints: false,
            policies: Contracts::new(Arc::new(|rules| rules.with_stage(Stage::Optional))),
            comparison: Comparison::Automatic,
            methods: vec![Method::POST, Method::PATCH],
            pages: "/errors/".to_owned(),
            challenge: None,
            on_event: None,
            warnings: Warnings::new(),
            hold_check: Some(HoldCheck::new()),
            request_limit: REQUEST_TIMEOUT,
            buffer_idle_timeout: BUFFER_IDLE_TIMEOUT,
            record_limit: RECORD_TIMEOUT,
            tasks: TaskSet::new(tasks::MAX_PROTECTED),
            observed_tasks: TaskSet::new(tasks::MAX_OBSERVED),
            in_flight: InFlightExecutions::default(),
            requests: MemoryBudget::new(memory_budget::DEFAULT_BYTES),
            responses: MemoryBudget::new(memory_budget::DEFAULT_BYTES),
            reporter: None,
        };
        Self(shared, ReportSettings::default(), false)
    }

    /// Sets the tenant of all keys. Default: `default`.
    pub fn tenant(mut self, tenant: impl Into<String>) -> Self {
        let tenant = tenant.into();
        self.0.tenant = Arc::new(move |_| Some(tenant.clone()));
        self
    }

    /// Sets the function that returns the tenant of a request. Derive it from the authenticated caller, never from a
    /// value that a client may choose. A request without a tenant is refused (`tenant-missing`).
    pub fn tenant_of(mut self, tenant: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static) -> Self {
        self.0.tenant = Arc::new(tenant);
        self
    }

    /// Gives each caller its own keys. The function returns who the authenticated caller is, such as a user's id. A
    /// request with a key and without a scope is refused (`tenant-missing`). It precedes [`Rules::with_scope_header`].
    pub fn scope_of(mut self, scope: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static) -> Self {
        self.0.scope = Some(Arc::new(scope));
        self
    }

    /// Names the authenticated caller of a request, so that its retry gets the response also with a renewed token or
    /// session. Return `None` for an anonymous caller. It changes no key. Default: the headers and cookies of a retry have
    /// to be those of the first request.
    pub fn caller_of(mut self, caller: impl Fn(&Parts) -> Option<String> + Send + Sync + 'static) -> Self {
        self.0.caller = Some(Arc::new(caller));
        self
    }

    /// Sets one endpoint name for all requests, for a layer around a single route.
    pub fn endpoint(self, name: impl Into<String>) -> Self {
        let name = name.into();
        self.endpoint_of(move |_| name.clone())
    }

    /// Sets the function that returns the endpoint name of a request, 1 to 256 printable ASCII characters. Requests are
    /// compared by it, so it must not change while keys are retained. Default: method and path, without the query. For
    /// axum: `|parts| parts.extensions.get::<MatchedPath>().map_or_else(…)`.
    pub fn endpoint_of(mut self, name: impl Fn(&Parts) -> String + Send + Sync + 'static) -> Self {
        (self.0.endpoint, self.0.has_named_endpoints) = (Arc::new(name), true);
        self
    }

    /// Takes the rules of each endpoint from its policy in the store, in place of [`Builder::rules`].
    ///
    /// The first request of an endpoint waits for the policy, and later ones renew it in the background when it is 5 s
    /// old. While the store is unreachable, the last policy applies. If none was fetched yet, the endpoint has the
    /// rules of [`Severity::High`](crate::http::Severity): it fails closed, and a request without a key runs.
    pub fn follow_policies(self) -> Self {
        self.follow_policies_with(|rules| rules)
    }

    /// Like [`Builder::follow_policies`], with changes to the rules, such as `|rules| rules.with_profile(Profile::Ietf)`.
    /// They also apply while no policy is known. The function is not called for each request, and must not block.
    pub fn follow_policies_with(mut self, adjust: impl Fn(Rules) -> Rules + Send + Sync + 'static) -> Self {
        self.2 = adjust(Rules::default()).key_source().as_webhook().is_some();
        self.0.rules = RulesSource::Store(Box::new(Contracts::new(Arc::new(adjust))));
        self
    }

    /// Sets the rules of all endpoints, in place of [`Builder::follow_policies`]. Default: those of
    /// [`Severity::High`](crate::http::Severity).
    ///
    /// If they hold keys and the store's policy for an endpoint does not, its first request logs a warning.
    pub fn rules(self, rules: Rules) -> Self {
        let (is_signed_webhook, rules) = (rules.key_source().as_webhook().is_some(), Arc::new(rules));
        let Self(shared, reports, _) = self.rules_of(move |_| Arc::clone(&rules));
        Self(shared, reports, is_signed_webhook)
    }

    /// Sets the function that returns the rules of a request, by its tenant and endpoint. It is called for every
    /// request, so the rules may change at run time. They are checked like those of [`Builder::rules`].
    pub fn rules_of(mut self, rules: impl Fn(&Subject<'_>) -> Arc<Rules> + Send + Sync + 'static) -> Self {
        self.0.rules = RulesSource::Application(Arc::new(rules));
        self
    }

    /// Omits the check of [`Builder::rules`], for a program that reads the store's policies itself. It fetches no
    /// policy: [`Builder::follow_policies`] does.
    pub fn rules_follow_store(mut self) -> Self {
        self.0.hold_check = None;
        self
    }

    /// Makes the store compare requests by its policy for the endpoint, as by default, but also if the rules have their
    /// own selection. A request that is longer than the buffered part is treated as by default.
    pub fn compare_in_store(mut self) -> Self {
        self.0.comparison = Comparison::InStore;
        self
    }

    /// Makes the layer compare requests by a digest of [`Rules::selection`], so that the store gets neither their
    /// headers nor their bodies. The fingerprint settings of the store's policy then have no effect.
    pub fn compare_locally(mut self) -> Self {
        self.0.comparison = Comparison::Local;
        self
    }

    /// Sets the methods of which a stage can require a key. Any other write is protected if a header has its key.
    /// Default: POST and PATCH.
    pub fn methods(mut self, methods: impl IntoIterator<Item = Method>) -> Self {
        self.0.methods = methods.into_iter().collect();
        self
    }

    /// Sets the URL prefix of the error pages: `type` and `Link` of refusals append the code to it. Default:
    /// `/errors/`.
    pub fn pages(mut self, pages: impl Into<String>) -> Self {
        self.0.pages = pages.into();
        self
    }

    /// Sets the value of `WWW-Authenticate` in the refusal of a request without a tenant, such as `Basic realm="shop"`.
    /// Default: `Bearer realm="api"`.
    pub fn challenge(mut self, challenge: HeaderValue) -> Self {
        self.0.challenge = Some(challenge);
        self
    }

    /// Sets a callback with the result of each request, for metrics and logs. It is called in the request's task and
    /// must not block.
    pub fn on_verdict(mut self, callback: impl Fn(&RequestEvent<'_>) + Send + Sync + 'static) -> Self {
        self.0.on_event = Some(Arc::new(callback));
        self
    }

    /// Sets the time limit for receiving the body of a request. Default: 30 s.
    pub fn request_limit(mut self, limit: Duration) -> Self {
        self.0.request_limit = limit;
        self
    }

    /// Sets how long a response of unknown length may be silent before it is passed on as a stream, which cannot be
    /// replayed. Default: 1 s.
    pub fn buffer_idle_timeout(mut self, silence: Duration) -> Self {
        self.0.buffer_idle_timeout = silence;
        self
    }

    /// Sets how long a caller waits until its response is stored. After that it gets the response, and the layer
    /// continues to retry for up to 5 minutes. Default: 5 s.
    pub fn record_limit(mut self, limit: Duration) -> Self {
        self.0.record_limit = limit;
        self
    }

    /// Sets the memory limit for the bodies of all requests together, each until its request has ended; responses have
    /// a limit of the same size, each until its caller has received it. Above the limit, a new request evicts the
    /// oldest one that has been arriving for over a second; if there is none, it is refused itself
    /// (`gateway-overloaded`) before its key is reserved. A response above the limit is streamed and cannot be
    /// replayed; a replay above it is refused, and stays stored. Default: 256 MiB.
    pub fn max_buffered_bytes(mut self, bytes: usize) -> Self {
        (self.0.requests, self.0.responses) = (MemoryBudget::new(bytes), MemoryBudget::new(bytes));
        self
    }

    /// Sets the maximum number of concurrent protected requests. Above it, requests are refused (`gateway-overloaded`)
    /// before their key is reserved. Default: 16,384.
    pub fn max_protected(mut self, requests: usize) -> Self {
        self.0.tasks = TaskSet::new(requests);
        self
    }

    /// Sets the maximum number of concurrently observed requests ([`Stage::Observe`](crate::http::Stage)), which is
    /// separate from that of protected ones. Above it, requests are executed as usual, and reported as
    /// [`Unseen`](super::Verdict::Unseen). Default: 1,024.
    pub fn max_observed(mut self, requests: usize) -> Self {
        self.0.observed_tasks = TaskSet::new(requests);
        self
    }

    /// Sets whether the layer counts the requests that change something, and reports the sums to the store for
    /// `holdfast governance`. docs/reference/traffic.md lists what is sent. Default: true.
    pub fn report_traffic(mut self, is_enabled: bool) -> Self {
        self.1.is_enabled = is_enabled;
        self
    }

    /// Sets how often traffic is reported, clamped to [`REPORT_PERIOD`]. Default: 60 s.
    pub fn report_period(mut self, period: Duration) -> Self {
        self.1.period = period.clamp(*REPORT_PERIOD.start(), *REPORT_PERIOD.end());
        self
    }

    /// Sets a callback for traffic reports that fail, for logs. It must not block. Requests are not affected.
    pub fn on_report_error(mut self, callback: impl Fn(&Error) + Send + Sync + 'static) -> Self {
        self.1.on_error = Box::new(callback);
        self
    }

    /// Builds the layer.
    ///
    /// # Panics
    /// If its rules are those of a signed webhook, and its endpoint has no name.
    #[must_use]
    pub fn build(self) -> IdempotencyLayer {
        let Self(shared, reports, is_signed_webhook) = self;
        assert!(shared.has_named_endpoints || !is_signed_webhook, "{UNNAMED_RECEIVER}");
        let reporter = reports.is_enabled.then(|| Arc::new(Reporter::new(shared.client.clone(), reports)));
        let hold_check = shared.hold_check.filter(|_| matches!(shared.rules, RulesSource::Application(_)));
        IdempotencyLayer(Arc::new(Shared { hold_check, reporter, ..shared }))
    }
}
