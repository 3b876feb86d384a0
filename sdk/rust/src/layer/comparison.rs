//! Reserves the key of a request, with what the request is compared by: the request itself, of which the store computes
//! the fingerprint by its policy, or a digest that the layer computes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, Method, Uri};
use sha2::Digest as _;

use super::RulesSource;
use super::memory_budget::MemoryShare;
use super::service::Endpoint;
use crate::client::codes::NOT_COMPARABLE;
use crate::client::{Error, Reserve, ReserveResponse};
use crate::http::{
    ComparedBody, FailMode, KeyHeader, KeySource, OnLapse, Rules, describe, endpoint_name, is_secret_header,
    request_digest, sender,
};
use crate::proto::v1::{self, WorkKind};

/// Bodies larger than this are digested on a blocking thread. At about 100 MB/s, this size takes half a millisecond.
const INLINE_BYTES: usize = 64 * 1024;

/// Where the builder wants requests to be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    /// In the store, with the credentials that its policy may compare. In the layer if the rules have their own selection.
    Automatic,
    /// In the store. The beginning of a longer request as under `Automatic`.
    InStore,
    /// In the layer.
    Local,
}

/// Whether a whole body is compared, or its first part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ComparedLength {
    Whole,
    First,
}

/// A request's extension that names the client certificate of its connection. It counts among the request's credentials.
#[derive(Clone, Debug)]
pub struct ClientCertificate(http::HeaderValue);

impl ClientCertificate {
    /// `identity` should outlast a renewal of the certificate, as its subject does.
    pub fn new(identity: impl AsRef<[u8]>) -> Self {
        let digits = hex::encode(sha2::Sha256::digest(identity));
        Self(digits.try_into().unwrap_or(http::HeaderValue::from_static("")))
    }
}

/// Request extension: the id under which the service will log the request, if no header of the request has one. If its key
/// is held, an operator finds the request by it.
#[derive(Clone, Debug)]
pub struct CorrelationId(pub String);

/// The parts of a request that it may be compared by.
#[derive(Clone, Debug)]
pub(super) struct ComparedRequest {
    method: Method,
    uri: Uri,
    headers: Arc<HeaderMap>,
    made_id: Option<CorrelationId>,
    body: Bytes,
    length: ComparedLength,
}

/// The data of a Reserve call.
#[derive(Debug)]
pub(super) struct ReserveInput {
    pub(super) tenant: String,
    pub(super) key: KeyHeader,
    pub(super) compared: ComparedRequest,
    /// The id of the authenticated caller.
    pub(super) caller: Option<String>,
    /// The key belongs to no caller.
    is_shared: bool,
    /// The memory share of the compared body, freed when the request has ended.
    pub(super) _taken: Option<MemoryShare>,
}

impl ReserveInput {
    pub(super) fn new(
        tenant: String,
        key: KeyHeader,
        compared: ComparedRequest,
        caller: Option<String>,
        rules: &Rules,
    ) -> Self {
        // The scope of a webhook is the name of its endpoint, and says nothing about the caller.
        let is_shared = rules.has_shared_keys() || (key.key.is_scoped() && !rules.key_source().is_webhook());
        Self { tenant, key, compared, caller, is_shared, _taken: None }
    }

    /// The path of the request, unless the store gets only digests.
    pub(super) fn path_for_store(&self, endpoint: &Endpoint) -> &str {
        if self.is_for_the_store(endpoint) { self.compared.path() } else { "" }
    }

    /// Reserves the key. If it was granted for a fingerprint that the store computed, for example of a request through
    /// a gateway, and a digest cannot be compared with that, the call is repeated with the request itself.
    pub(super) async fn reserve(&self, endpoint: &Arc<Endpoint>, wait: Duration) -> Result<ReserveResponse, Error> {
        self.reserve_or_pass_gate(endpoint, wait, false).await
    }

    /// Like [`ReserveInput::reserve`], for the first call of a request. If that fails and the endpoint fails open, the gate
    /// gives the outcome, or its decision with the error.
    pub(super) async fn reserve_first(
        &self,
        endpoint: &Arc<Endpoint>,
        wait: Duration,
    ) -> Result<ReserveResponse, Error> {
        self.reserve_or_pass_gate(endpoint, wait, endpoint.rules.fail() == FailMode::Open).await
    }

    async fn reserve_or_pass_gate(
        &self,
        endpoint: &Arc<Endpoint>,
        wait: Duration,
        fails_open: bool,
    ) -> Result<ReserveResponse, Error> {
        let client = &endpoint.shared.client;
        let call = || {
            let mut reserve = self.call(endpoint, wait);
            reserve.fails_open = fails_open;
            reserve
        };
        if endpoint.rules.key_source().is_webhook() {
            return client.reserve_with_details(as_delivery(call(), &endpoint.rules)).await;
        }
        let headers = &self.compared.headers;
        if headers.len() > sender::MAX_FIELDS / 2 && sender::fields(headers).len() > sender::MAX_FIELDS {
            return Err(Error::not_comparable());
        }
        let policy = self.policy_for_secrets(endpoint).await;
        let described =
            |reserve| self.compared.describe(reserve, endpoint, policy.as_deref().unwrap_or(&endpoint.rules));
        if let Some(reserve) = self.is_for_the_store(endpoint).then(|| described(call())).flatten() {
            return client.reserve_with_details(reserve).await;
        }
        let reserve = call().digest(self.compared.digest(endpoint).await.to_vec());
        match client.reserve_with_details(reserve).await {
            Err(error) if error.code() == NOT_COMPARABLE => {
                // The key is in use, so this call does not fail open.
                client.reserve_with_details(described(self.call(endpoint, wait)).ok_or(error)?).await
            }
            response => response,
        }
    }

    /// Has the store keep the delivery of a webhook that has not completed its key. Returns whether the store has taken the
    /// event over. If the call fails, the sender still has the event.
    pub(super) async fn keep_delivery(&self, endpoint: &Endpoint) -> bool {
        let Endpoint { shared, rules, .. } = endpoint;
        let Some(delivery) =
            rules.key_source().is_webhook().then(|| self.compared.delivery(rules.key_source())).flatten()
        else {
            return false;
        };
        let keeping = shared.client.keep(as_delivery(self.call(endpoint, Duration::ZERO), rules), delivery);
        matches!(tokio::time::timeout(shared.record_limit, Box::pin(keeping)).await, Ok(Ok(true)))
    }

    /// The store's rules, if the request has a secret and the application's rules do not say whether the store compares it.
    async fn policy_for_secrets(&self, endpoint: &Endpoint) -> Option<Arc<Rules>> {
        let Endpoint { shared, name, rules, .. } = endpoint;
        let is_needed = rules.fingerprint_headers().is_none()
            && !sends_digests(rules, shared.comparison)
            && matches!(shared.rules, RulesSource::Application(_))
            && self.compared.headers.keys().any(|name| is_secret_header(name.as_str()));
        if is_needed { Box::pin(shared.policies.known_rules(&shared.client, &self.tenant, name)).await } else { None }
    }

    /// Returns whether the store should compute the fingerprint.
    fn is_for_the_store(&self, endpoint: &Endpoint) -> bool {
        match endpoint.shared.comparison {
            Comparison::Local => false,
            Comparison::InStore if self.compared.length == ComparedLength::Whole => true,
            Comparison::InStore | Comparison::Automatic => !endpoint.rules.has_own_selection(),
        }
    }

    /// Builds the call without its fingerprint.
    fn call(&self, endpoint: &Endpoint, wait: Duration) -> Reserve {
        let reserve = Reserve::new(self.tenant.as_str(), self.key.key.as_str()).endpoint(endpoint.name.as_str());
        let mut reserve = reserve.wait(wait).on_behalf_of(endpoint.client_version.as_str());
        reserve.fails_closed = endpoint.fails_closed();
        reserve.is_new_request = true;
        if let Some(id) = self.compared.correlation_id() {
            reserve = reserve.correlation_id(id);
        }
        let ComparedRequest { uri, headers, .. } = &self.compared;
        let sender = match endpoint.rules.key_source().work_kind() {
            WorkKind::UnverifiedWebhook => None,
            WorkKind::SignedWebhook => Some(sender::of_host(uri, headers)),
            WorkKind::Unspecified | WorkKind::Job => {
                Some(sender::of_request(self.key.key.as_str(), uri, headers, self.caller.as_deref()))
            }
        };
        if let Some(sender) = sender {
            reserve = reserve.sender(sender, Arc::clone(headers), self.is_shared);
        }
        if endpoint.rules.on_lapse() == OnLapse::Regrant {
            reserve = reserve.repeatable();
        }
        match endpoint.rules.lease() {
            Some(lease) => reserve.lease(lease),
            None => reserve,
        }
    }
}

impl ComparedRequest {
    pub(super) fn new(parts: &Parts, body: Bytes, length: ComparedLength) -> Self {
        let mut headers = parts.headers.clone();
        if let Some(ClientCertificate(digest)) = parts.extensions.get() {
            // By its name this counts as a secret credential. Only the copy has it, not the application's request.
            headers.append("auth-client-certificate", digest.clone());
        }
        let made_id = parts.extensions.get().cloned();
        Self { made_id, method: parts.method.clone(), uri: parts.uri.clone(), headers: Arc::new(headers), body, length }
    }

    pub(super) fn headers(&self) -> &HeaderMap {
        &self.headers
    }

    /// The id under which the service probably logs the request.
    fn correlation_id(&self) -> Option<&str> {
        let header = |name: &str| self.headers.get(name)?.to_str().ok();
        let named = ["correlation-id", "x-correlation-id", "x-request-id"].into_iter().find_map(header);
        named.or_else(|| header("traceparent")?.split('-').nth(1)).or(self.made_id.as_ref().map(|id| id.0.as_str()))
    }

    pub(super) fn path(&self) -> &str {
        self.uri.path()
    }

    /// Method and path, as the name of an endpoint.
    pub(super) fn path_name(&self) -> String {
        endpoint_name(self.method.as_str(), self.path())
    }

    pub(super) fn body(&self) -> ComparedBody<'_> {
        match self.length {
            ComparedLength::Whole => ComparedBody::Whole(&self.body),
            ComparedLength::First => ComparedBody::First(&self.body),
        }
    }

    fn target(&self) -> &str {
        self.uri.path_and_query().map_or("", |target| target.as_str())
    }

    /// Adds the request itself to a call. `None` if the store may not get it, or its headers exceed a node's limits.
    fn describe(&self, reserve: Reserve, endpoint: &Endpoint, policy: &Rules) -> Option<Reserve> {
        if endpoint.shared.comparison == Comparison::Local {
            return None;
        }
        // While the policy is unknown, a missing secret could make a retry look like another request.
        let is_compared = |name: &str| policy.fingerprint_headers().is_none_or(|names| names.contains(name));
        let headers = describe(&self.headers, is_compared)?;
        let reserve = reserve.request(self.method.as_str(), self.target(), headers, self.body.clone());
        Some(match self.length {
            ComparedLength::Whole => reserve,
            ComparedLength::First => reserve.partial(),
        })
    }

    /// The request as the store keeps it. `None` if it is too long, or its headers exceed a node's limits.
    fn delivery(&self, source: &KeySource) -> Option<v1::Request> {
        let ComparedBody::Whole(_) = self.body() else { return None };
        let mut headers = HeaderMap::clone(&self.headers);
        if let Some(Ok(authority)) = self.uri.authority().map(|authority| authority.as_str().try_into()) {
            headers.entry(http::header::HOST).or_insert(authority);
        }
        // The header with the event's id stays whatever its name is, or the event could not be delivered again.
        let id = source.id_header().and_then(|name| Some((name.to_string(), headers.remove(name)?)));
        let id = id.map(|(name, value)| (name, Bytes::copy_from_slice(value.as_bytes())));
        let headers = describe(&headers, is_signature_header)?.into_iter().chain(id);
        Some(v1::Request {
            method: self.method.to_string(),
            path: self.target().to_owned(),
            headers: headers.map(|(name, value)| v1::Header { name, value }).collect(),
            body: self.body.clone(),
            partial: false,
        })
    }

    async fn digest(&self, endpoint: &Arc<Endpoint>) -> [u8; 32] {
        if self.body.len() > INLINE_BYTES {
            let (request, endpoint) = (self.clone(), Arc::clone(endpoint));
            // The task fails only while the runtime shuts down.
            if let Ok(digest) = tokio::task::spawn_blocking(move || request.digest_inline(&endpoint)).await {
                return digest;
            }
        }
        self.digest_inline(endpoint)
    }

    fn digest_inline(&self, endpoint: &Endpoint) -> [u8; 32] {
        let body = self.body();
        request_digest((&self.method, self.target()), &endpoint.name, &self.headers, body, endpoint.rules.selection())
    }
}

/// Adds what the store knows of a webhook's delivery. Those of one event differ in times and counters, so only the id counts.
fn as_delivery(reserve: Reserve, rules: &Rules) -> Reserve {
    reserve.digest(vec![0; 32]).kind(rules.key_source().work_kind())
}

/// Whether a credential is a signature, which is valid for one body only, and which the receiver needs again.
fn is_signature_header(name: &str) -> bool {
    name.split(['-', '_']).any(|word| ["signature", "sig", "hmac"].contains(&word))
}

/// Whether these settings keep requests, and so their paths, from the store.
pub(super) fn sends_digests(rules: &Rules, comparison: Comparison) -> bool {
    rules.key_source().is_webhook()
        || match comparison {
            Comparison::Local => true,
            Comparison::Automatic => rules.has_own_selection(),
            Comparison::InStore => false,
        }
}
