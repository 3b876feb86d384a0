//! Classifies a request: passes it, refuses it, or buffers it and starts the task that executes it.

use std::pin::pin;
use std::sync::Arc;

use bytes::Buf;
use futures_util::future::{Either, select};
use http::header::WWW_AUTHENTICATE;
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body::Body;
use tokio::sync::oneshot;
use tower_service::Service;

use super::body::{BodyObserver, LayerBody, RequestProgress};
use super::comparison::{ComparedLength, ComparedRequest, ReserveInput};
use super::memory_budget::{EvictionSignal, MemoryShare};
use super::protected_request::ProtectedRequest;
use super::traffic::CountedRequest;
use super::{Execution, RulesSource, Shared, Verdict, buffering, shadow};
use crate::client::Error;
use crate::client::clock::wall_unix_ms;
use crate::http::{
    Admission, FailMode, KeyHeader, ProblemContext, ProblemResponse, Refusal, RequestHead, Rules, Stage, Unavailable,
    admit, admit_with_body, grpc, single_header,
};
use crate::trace::{self, TraceContext};

/// When to retry a request that this process had no capacity for, in milliseconds.
pub(super) const OVERLOAD_RETRY_MS: u64 = 1_000;

/// Two services that get the same event under one default name would share its key, and only one would run it.
pub(super) const UNNAMED_RECEIVER: &str = "a signed webhook needs the name of its endpoint: set one that no other receiver \
    of the tenant has. A receiver that is in use keeps its present name, such as POST /hooks/stripe, so that earlier \
    events stay known";

/// A body that the layer can pass on.
pub(super) trait ForwardableBody: Body<Data: Buf, Error: Send + 'static> + Send + 'static {}

impl<B: Body<Data: Buf, Error: Send + 'static> + Send + 'static> ForwardableBody for B {}

/// A service that the layer can wrap, with request body `B` and response body `R`.
pub(super) trait InnerService<B: ForwardableBody, R: ForwardableBody>:
    Service<Request<LayerBody<B>>, Response = Response<R>, Error: Send + 'static, Future: Send> + Send + 'static
{
}

impl<S, B: ForwardableBody, R: ForwardableBody> InnerService<B, R> for S where
    S: Service<Request<LayerBody<B>>, Response = Response<R>, Error: Send + 'static, Future: Send> + Send + 'static
{
}

/// The request that rules are selected for.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Subject<'a> {
    /// The tenant, if there is one.
    pub tenant: Option<&'a str>,
    /// The endpoint's name.
    pub endpoint: &'a str,
    /// The head of the request.
    pub parts: &'a Parts,
}

/// Omits the headers, which may have credentials.
impl std::fmt::Debug for Subject<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subject")
            .field("tenant", &self.tenant)
            .field("endpoint", &self.endpoint)
            .finish_non_exhaustive()
    }
}

/// The endpoint of one request, with its rules. All tasks of the request share it, so it is dropped when the request has
/// ended.
pub(super) struct Endpoint {
    pub(super) shared: Arc<Shared>,
    pub(super) tenant: Option<String>,
    pub(super) name: String,
    pub(super) rules: Arc<Rules>,
    /// Whether the request is a gRPC call.
    pub(super) is_grpc: bool,
    /// Whether it is a call of gRPC or gRPC-Web.
    pub(super) is_protobuf: bool,
    /// The client's product name; empty if it sent none.
    pub(super) client_version: String,
    /// `None` if the request is not part of the traffic reports.
    pub(super) counted: Option<CountedRequest>,
}

impl Endpoint {
    /// Whether a request is not executed if a call of the store fails.
    pub(super) fn fails_closed(&self) -> bool {
        self.rules.fail() == FailMode::Closed && self.rules.stage() != Stage::Observe
    }

    /// Reports the result of a request.
    pub(super) fn report(&self, verdict: Verdict, error: Option<&Error>) {
        self.note(|facts| facts.verdict = Some(verdict));
        if let Some(callback) = &self.shared.on_event {
            callback(&super::RequestEvent { endpoint: &self.name, stage: self.rules.stage(), verdict, error });
        }
    }

    /// Encodes a refusal in the protocol of the request.
    pub(super) fn problem(
        &self,
        refusal: &Refusal,
        detail: &str,
        is_sealed: bool,
        epoch: Option<&str>,
    ) -> ProblemResponse {
        let about = ProblemContext { rules: &self.rules, epoch, pages: &self.shared.pages };
        if self.is_grpc {
            refusal.grpc_response_with(&about, detail)
        } else {
            refusal.http_response_with(&about, detail, is_sealed)
        }
    }

    /// Builds the response to a refused request.
    pub(super) fn refusal_response<R: Body>(
        &self,
        refusal: &Refusal,
        detail: &str,
        is_sealed: bool,
        epoch: Option<&str>,
    ) -> Response<LayerBody<R>> {
        let answer = self.problem(refusal, detail, is_sealed, epoch);
        let mut response = Response::new(LayerBody::buffered(answer.body, None));
        *response.status_mut() = answer.status;
        *response.headers_mut() = answer.headers;
        if let Some(challenge) = &self.shared.challenge
            && answer.status == StatusCode::UNAUTHORIZED
        {
            response.headers_mut().insert(WWW_AUTHENTICATE, challenge.clone());
        }
        response.extensions_mut().insert(Verdict::Refused(refusal.facts_under(&self.rules).code));
        response
    }

    /// Whether the body has to be read before a request can be classified.
    fn needs_body(&self, method_is_protected: bool) -> bool {
        let source = self.rules.key_source();
        let has_key = method_is_protected && self.rules.stage() != Stage::Off;
        source.as_webhook().is_some() || (has_key && source.header_name(self.rules.profile()).is_none())
    }

    /// The scope of a request's key, if there are scopes; empty if the caller is unknown. That of a webhook also names
    /// the endpoint, since a sender delivers one event to several, and each has to run.
    pub(super) fn scope(&self, parts: &Parts) -> Option<String> {
        let caller = match (&self.shared.scope, self.rules.scope_header()) {
            (Some(scope_of), _) => Some(scope_of(parts).unwrap_or_default()),
            (None, Some(name)) => Some(single_header(&parts.headers, name.as_str()).unwrap_or_default().to_owned()),
            (None, None) => None,
        };
        match (caller, self.rules.key_source().is_webhook()) {
            (None, true) => Some(self.name.clone()),
            (Some(caller), true) if !caller.is_empty() => Some(format!("{} {caller}", self.name)),
            (caller, _) => caller,
        }
    }

    /// The id of the authenticated caller.
    pub(super) fn caller(&self, parts: &Parts) -> Option<String> {
        self.shared.caller.as_ref().and_then(|caller_of| caller_of(parts)).filter(|id| !id.is_empty())
    }

    /// Puts a key into its scope.
    fn scoped(&self, sent: KeyHeader, parts: &Parts) -> Result<KeyHeader, Refusal> {
        let Some(scope) = self.scope(parts) else { return Ok(sent) };
        Ok(KeyHeader { key: sent.key.scoped(&scope).ok_or(Refusal::TenantMissing)?, ..sent })
    }

    fn refuse<R: Body>(&self, refusal: &Refusal) -> Response<LayerBody<R>> {
        self.report(Verdict::Refused(refusal.facts_under(&self.rules).code), None);
        self.refusal_response(refusal, &refusal.detail_under(&self.rules), false, None)
    }
}

/// Serves one request.
pub(super) async fn serve<S, B, R>(
    shared: Arc<Shared>,
    mut inner: S,
    request: Request<B>,
) -> Result<Response<LayerBody<R>>, S::Error>
where
    S: InnerService<B, R>,
    B: ForwardableBody,
    R: ForwardableBody,
{
    let (parts, body) = request.into_parts();
    let method_is_protected = shared.methods.contains(&parts.method);
    if !method_is_protected && parts.method.is_safe() {
        return pass_through(&mut inner, parts, LayerBody::unbuffered(body)).await;
    }
    let (tenant, name) = ((shared.tenant)(&parts), (shared.endpoint)(&parts));
    let subject = Subject { tenant: tenant.as_deref(), endpoint: &name, parts: &parts };
    let rules = match &shared.rules {
        RulesSource::Application(rules_of) => rules_of(&subject),
        RulesSource::Store(contracts) => Box::pin(contracts.rules(&shared, subject)).await,
    };
    let counted = shared.reporter.as_ref().and_then(|to| CountedRequest::begin(to, &parts, method_is_protected));
    let (is_grpc, client_version) = (grpc::is_grpc(&parts.headers), rules.client_of(&parts.headers));
    let is_protobuf = is_grpc || grpc::is_grpc_web(&parts.headers);
    let endpoint = Arc::new(Endpoint { shared, tenant, name, rules, is_grpc, is_protobuf, client_version, counted });
    let body = match endpoint.needs_body(method_is_protected) {
        false => RequestBody::Unread(body),
        true => match Box::pin(prepare(&endpoint, &parts, body)).await {
            Ok(prepared) => RequestBody::Read(Box::new(prepared)),
            Err(refusal) => return Ok(endpoint.refuse(&refusal)),
        },
    };
    let arrived = RequestHead {
        method: &parts.method,
        headers: &parts.headers,
        method_is_protected,
        now_unix_ms: wall_unix_ms(),
    };
    let admission = match &body {
        RequestBody::Unread(_) => admit(&arrived, &endpoint.rules),
        RequestBody::Read(prepared) => admit_with_body(&arrived, prepared.compared.body(), &endpoint.rules),
    };
    endpoint.note_key(&parts, &admission);
    endpoint.shared.warnings.check_key_source(&endpoint.name, &admission);
    match admission {
        Admission::Pass => {
            endpoint.shared.warnings.check_stage(&endpoint.name, &arrived, &endpoint.rules);
            let counts = method_is_protected && endpoint.rules.stage() != Stage::Off;
            if counts {
                endpoint.report(Verdict::NoKey, None);
            }
            let (body, _memory) = body.passed_on();
            let body = endpoint.unprotected_body(&parts, body);
            let mut response = pass_through(&mut inner, parts, body).await?;
            if counts {
                response.extensions_mut().insert(Verdict::NoKey);
            }
            Ok(response)
        }
        Admission::Refuse(refusal) => Ok(endpoint.refuse(&refusal)),
        Admission::Observe(seen) => {
            let (seen, (body, _memory)) = (seen.and_then(|key| endpoint.scoped(key, &parts)), body.passed_on());
            shadow::observe(endpoint, seen, inner, Request::from_parts(parts, body)).await
        }
        Admission::Protect(sent) => protect(endpoint, sent, inner, parts, body).await,
    }
}

/// Calls the service without protection.
async fn pass_through<S, B, R>(
    inner: &mut S,
    parts: Parts,
    body: LayerBody<B>,
) -> Result<Response<LayerBody<R>>, S::Error>
where
    S: Service<Request<LayerBody<B>>, Response = Response<R>>,
    B: Body,
    R: Body,
{
    let response = inner.call(Request::from_parts(parts, body)).await?;
    Ok(response.map(LayerBody::unbuffered))
}

async fn protect<S, B, R>(
    endpoint: Arc<Endpoint>,
    sent: KeyHeader,
    mut inner: S,
    parts: Parts,
    body: RequestBody<B>,
) -> Result<Response<LayerBody<R>>, S::Error>
where
    S: InnerService<B, R>,
    B: ForwardableBody,
    R: ForwardableBody,
{
    let Some(tenant) = endpoint.tenant.clone() else {
        return Ok(endpoint.refuse(&Refusal::TenantMissing));
    };
    if endpoint.rules.key_source().as_webhook().is_some() && !endpoint.shared.has_named_endpoints {
        return Ok(endpoint.refuse(&Refusal::StoreRefused { detail: UNNAMED_RECEIVER.to_owned() }));
    }
    let key = match endpoint.scoped(sent, &parts) {
        Ok(key) => key,
        Err(refusal) => return Ok(endpoint.refuse(&refusal)),
    };
    // An enclosing layer holds this key, so a Reserve would wait for the request itself.
    if parts
        .extensions
        .get::<Execution>()
        .is_some_and(|outer| outer.tenant() == tenant && outer.key() == key.key.as_str())
    {
        let (body, _memory) = body.passed_on();
        return pass_through(&mut inner, parts, body).await;
    }
    let trace = trace_context(&parts);
    let prepared = match body {
        RequestBody::Read(prepared) => *prepared,
        RequestBody::Unread(body) => match prepare(&endpoint, &parts, body).await {
            Ok(prepared) => prepared,
            Err(refusal) => return Ok(endpoint.refuse(&refusal)),
        },
    };
    let PreparedRequest { body, compared, memory: taken, unavailable, passed } = prepared;
    let mut question = ReserveInput::new(tenant, key, compared, endpoint.caller(&parts), &endpoint.rules);
    let request = Request::from_parts(parts, body);
    question._taken = Some(taken);
    let job =
        ProtectedRequest { endpoint: Arc::clone(&endpoint), input: question, inner, request, unavailable, passed };
    let (answer, answered) = oneshot::channel();
    if !endpoint.shared.tasks.spawn(trace::scope(trace, job.run(answer))) {
        return Ok(endpoint.refuse(&Refusal::GatewayOverloaded { retry_after_ms: OVERLOAD_RETRY_MS }));
    }
    match answered.await {
        Ok(Ok(answer)) => answer,
        // Resumes a panic of the application in the caller's task, as without the layer.
        Ok(Err(panic)) => std::panic::resume_unwind(panic),
        Err(_) => std::panic::resume_unwind(Box::new("the task that ran the request ended without a response")),
    }
}

/// The parent of a request's calls to the store: the span that the application has set, else that of its caller.
pub(super) fn trace_context(parts: &Parts) -> Option<TraceContext> {
    TraceContext::current().or_else(|| TraceContext::from_headers(&parts.headers))
}

/// The body of a request when it is classified.
enum RequestBody<B: Body> {
    Unread(B),
    Read(Box<PreparedRequest<B>>),
}

impl<B: Body> RequestBody<B> {
    /// The whole body for an unprotected execution, and the memory that it takes meanwhile.
    fn passed_on(self) -> (LayerBody<B>, Option<MemoryShare>) {
        match self {
            Self::Unread(body) => (LayerBody::unbuffered(body), None),
            Self::Read(prepared) => (prepared.body, Some(prepared.memory)),
        }
    }
}

/// A request that was buffered.
struct PreparedRequest<B: Body> {
    body: LayerBody<B>,
    compared: ComparedRequest,
    /// Its share of the memory budget.
    memory: MemoryShare,
    /// Why its response cannot be replayed, if so.
    unavailable: Option<Unavailable>,
    passed: Arc<RequestProgress>,
}

/// Buffers the compared part of a request.
async fn prepare<B>(endpoint: &Endpoint, parts: &Parts, body: B) -> Result<PreparedRequest<B>, Refusal>
where
    B: Body<Data: Buf> + Send + 'static,
{
    let most = endpoint.rules.max_request_bytes();
    let limit = endpoint.shared.request_limit;
    let (mut taken, gives_way) = endpoint.shared.requests.register_evictable();
    // A signature or a key covers the whole body, whatever its content type claims.
    let is_grpc = endpoint.is_grpc && !endpoint.needs_body(true);
    let reading = buffering::buffer_request(body, most, is_grpc, &mut taken);
    let held = tokio::time::timeout(limit, unless_evicted(gives_way, reading)).await;
    let held =
        held.map_err(|_| Refusal::RequestTimeout { limit_ms: u64::try_from(limit.as_millis()).unwrap_or(u64::MAX) })?;
    let held = held.filter(|_| taken.protect()).unwrap_or(buffering::BufferedRequest::OverBudget);
    let passed = Arc::new(RequestProgress::default());
    let is_longer = matches!(held, buffering::BufferedRequest::Longer { .. });
    let watch = BodyObserver::Request(Arc::clone(&passed), is_longer.then(Box::default));
    let (compared, length, body, unavailable) = match held {
        buffering::BufferedRequest::Whole { body, trailers } => {
            (body.clone(), ComparedLength::Whole, LayerBody::buffered(body, trailers).observed_by(watch), None)
        }
        buffering::BufferedRequest::Message { held, message, rest } => {
            if held.len() > message {
                passed.mark_continued();
            }
            (
                held.slice(..message),
                ComparedLength::Whole,
                LayerBody::partly_buffered(held, rest).observed_by(watch),
                None,
            )
        }
        buffering::BufferedRequest::Longer { held, rest } => {
            let why = Some(Unavailable::SizeExceeded);
            (held.slice(..most), ComparedLength::First, LayerBody::partly_buffered(held, rest).observed_by(watch), why)
        }
        buffering::BufferedRequest::OverBudget => {
            return Err(Refusal::GatewayOverloaded { retry_after_ms: OVERLOAD_RETRY_MS });
        }
        buffering::BufferedRequest::Broken => return Err(Refusal::RequestUnreadable),
    };
    let compared = ComparedRequest::new(parts, compared, length);
    Ok(PreparedRequest { body, compared, memory: taken, unavailable, passed })
}

/// Returns the result of `reading`, or `None` if the body is evicted.
async fn unless_evicted<T>(gives_way: EvictionSignal, reading: impl Future<Output = T>) -> Option<T> {
    match select(pin!(reading), gives_way).await {
        Either::Left((read, _)) => Some(read),
        Either::Right(_) => None,
    }
}
