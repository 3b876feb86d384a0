//! Serves a Reserve with its fingerprint. The fingerprint is computed as the settings and the endpoint's policy say. If
//! the key was granted with another method, it is computed again with that one. So a retry never becomes a mismatch
//! because policies changed, because fingerprints have a new version, or because it came through another client.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::fingerprint::{
    FINGERPRINT_VERSION, FINGERPRINT_VERSION_2, Request, Selection, has_several_encodings,
};
use holdfast_client::http::is_secret_header;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::reserve_response::Outcome;

use super::decode::{self, ParsedReserve};
use super::error::{ApiError, Code};
use super::{redirects, refusals};
use crate::base::clock::Monotonic;
use crate::base::ids::{EndpointName, Fingerprint, FingerprintMethod, RecordKey};
use crate::base::platform;
use crate::region::calls::{GrantCall, ReleaseCall, ReserveCall};
use crate::region::failure::{CallError, Cause, Failure};
use crate::router::proto_convert::epoch;
use crate::router::{self, Router};
use crate::rules::caller::Caller;
use crate::rules::cluster_config::fingerprint_selection::BUILT_IN;

/// Size from which the fingerprint of a body is computed on another thread, in bytes: at about 100 MB/s this takes half
/// a millisecond, for which other calls may wait.
const INLINE_FINGERPRINT_BYTES: usize = 64 * 1024;

/// How often the fingerprint of one call is computed: with the policy's method, with the method of the key's grant, and
/// once more if another grant replaced that one.
const MAX_METHODS: u32 = 3;

/// What a fingerprint is computed from.
#[derive(Clone, Copy)]
struct SentRequest<'a> {
    request: &'a v1::Request,
    endpoint: &'a EndpointName,
}

/// Serves a Reserve on the leader of the key's partition.
pub(super) async fn reserve(
    router: &Router,
    input: ParsedReserve,
    timeout: Option<Duration>,
) -> Result<v1::ReserveResponse, ApiError> {
    let until = router::call_deadline(input.received(), timeout, input.wait());
    let (mut call, request) = match input {
        ParsedReserve::WithDigest(call) => (call, None),
        ParsedReserve::WithRequest { call, request } => (call, Some(request)),
    };
    // Fingerprints cover the name as it was sent. Records and metrics get one without user data.
    let sent_name = call.endpoint.clone();
    if let Some(name) = router.region().config().stored_name(Some(&call.key.tenant), &sent_name) {
        call.endpoint = name;
        call.path.get_or_insert_with(|| sent_name.clone());
    }
    if let Err(digest_fields) = prepare_caller(router, &mut call) {
        let epoch = Some(epoch(&Box::pin(router.region().keys().locate(&call.key, until)).await?));
        let question = Outcome::OtherCaller(v1::OtherCaller { digest_fields, advice: String::new() });
        return Ok(v1::ReserveResponse { outcome: Some(question), epoch });
    }
    let sent = request.as_deref().map(|request| SentRequest { request, endpoint: &sent_name });
    let result = compare_and_reserve(router, &mut call, sent, until).await;
    if call.caller.is_some() && is_of_another_request(&result) {
        return Box::pin(redirect_or(router, call, sent, result, until)).await;
    }
    let response = result?;
    match &response.outcome {
        Some(Outcome::Granted(grant)) if grant.attempt > 1 => {
            let earlier = match Box::pin(refusals::recall(router, &call, &grant.token, until)).await? {
                None if call.caller.is_some() => {
                    Box::pin(recall_redirect(router, call, sent, &grant.token, until)).await?
                }
                refused => refused,
            };
            Ok(v1::ReserveResponse { outcome: earlier.or(response.outcome), ..response })
        }
        _ => Ok(response),
    }
}

/// Gives the sender what its policy ignores. Before version 18 of the cluster it has to be one digest, and the error has
/// the fields of which the client has to compute that.
fn prepare_caller(router: &Router, call: &mut ReserveCall) -> Result<(), Vec<String>> {
    let Some(Caller::Sender(sender)) = &mut call.caller else { return Ok(()) };
    if !router.region().cluster_config().version.has_owner_fields() {
        call.caller = Some(Caller::Known(sender.as_digest(call.key.key.as_str())?.into()));
        return Ok(());
    }
    // Policies that cannot be read refuse new grants, and replays are compared by all fields.
    let _unreadable = router.region().config().with_effective_policy(&call.key.tenant, &call.endpoint, |policy, _| {
        sender.ignored.clone_from(&policy.contract.caller_ignores);
    });
    Ok(())
}

async fn compare_and_reserve(
    router: &Router,
    call: &mut ReserveCall,
    sent: Option<SentRequest<'_>>,
    until: Monotonic,
) -> Result<v1::ReserveResponse, ApiError> {
    match sent {
        None => reserve_with_digest(router, call, until).await,
        Some(sent) => reserve_with_request(router, call, sent, until).await,
    }
}

/// Whether a Reserve found its key bound to another request, which may be the one that followed a redirect.
fn is_of_another_request(result: &Result<v1::ReserveResponse, ApiError>) -> bool {
    match result.as_ref().map(|response| &response.outcome) {
        Ok(Some(Outcome::OtherCaller(other))) => other.digest_fields.is_empty(),
        Ok(outcome) => matches!(outcome, Some(Outcome::Mismatch(_))),
        Err(error) => error.code() == Code::RequestNotComparable,
    }
}

/// Returns the redirect that this request has got before, or else its refusal.
async fn redirect_or(
    router: &Router,
    call: Box<ReserveCall>,
    sent: Option<SentRequest<'_>>,
    refusal: Result<v1::ReserveResponse, ApiError>,
    until: Monotonic,
) -> Result<v1::ReserveResponse, ApiError> {
    let target = sent.map_or("", |sent| sent.request.path.as_str());
    let Some(found) = redirects::find(router, &call, target, until).await? else { return refusal };
    let repeated = compare_with_redirect(router, call, sent, found.key, until).await;
    if is_of_another_request(&repeated) { refusal } else { repeated }
}

/// Looks for a redirect of a request that has just been granted its key. If there is one, the grant is released, and the
/// returned outcome takes its place.
async fn recall_redirect(
    router: &Router,
    call: Box<ReserveCall>,
    sent: Option<SentRequest<'_>>,
    token: &str,
    until: Monotonic,
) -> Result<Option<Outcome>, ApiError> {
    let grant = GrantCall { key: call.key.clone(), token: token.to_owned() };
    let target = sent.map_or("", |sent| sent.request.path.as_str());
    let repeated = match redirects::find(router, &call, target, until).await {
        Ok(Some(found)) if found.leads_to_another_path => {
            compare_with_redirect(router, call, sent, found.key, until).await
        }
        Ok(_) => return Ok(None),
        Err(error) => Err(error),
    };
    if is_of_another_request(&repeated) {
        return Ok(None);
    }
    // The grant is also released after an error: nobody would execute it, and its key would be held.
    router.call(&ReleaseCall(grant), until).await.map_err(refusals::into_indefinite)?;
    Ok(repeated?.outcome)
}

async fn compare_with_redirect(
    router: &Router,
    mut call: Box<ReserveCall>,
    sent: Option<SentRequest<'_>>,
    key: RecordKey,
    until: Monotonic,
) -> Result<v1::ReserveResponse, ApiError> {
    if let Some(Caller::Sender(sender)) = &mut call.caller {
        sender.fix_joint_digest(call.key.key.as_str());
    }
    // The client's position is that of another partition.
    (call.key, call.wait, call.seen_position, call.only_compares) = (key, Duration::ZERO, None, true);
    compare_and_reserve(router, &mut call, sent, until).await
}

/// Serves a Reserve with a digest that the caller computed. If the key has a fingerprint that the store computed, the
/// digest may still be the same: clients compute theirs by the published definition.
async fn reserve_with_digest(
    router: &Router,
    call: &ReserveCall,
    until: Monotonic,
) -> Result<v1::ReserveResponse, ApiError> {
    for _ in 0..MAX_METHODS {
        let granted = match router.call(call, until).await {
            Err(CallError { failure: Failure::OtherMethod(granted), .. }) => granted,
            result => return Ok(result?),
        };
        let fingerprint = granted.fingerprint(Arc::clone(&call.fingerprint.digest));
        match Box::pin(router.call(&ReserveCall { fingerprint, only_compares: true, ..call.clone() }, until)).await {
            // Digests of the same request also differ if they were computed with different methods.
            Ok(v1::ReserveResponse { outcome: Some(Outcome::Mismatch(_)), .. }) => return Err(not_comparable(granted)),
            // The key was released or granted again in between.
            Err(CallError { failure: Failure::OtherMethod(_), .. }) => {}
            result => return Ok(result?),
        }
    }
    Err(grant_replaced())
}

/// Serves a Reserve whose fingerprint the store computes.
async fn reserve_with_request(
    router: &Router,
    call: &mut ReserveCall,
    sent: SentRequest<'_>,
    until: Monotonic,
) -> Result<v1::ReserveResponse, ApiError> {
    let new = router.region().config().fingerprint_method(&call.key.tenant, &call.endpoint);
    let mut method = new;
    for _ in 0..MAX_METHODS {
        call.fingerprint = compute_fingerprint(router, sent, method, until).await?;
        // The result is not kept across an await, since that would enlarge the future of every call.
        let mismatch = match router.call(&*call, until).await {
            Err(CallError { failure: Failure::OtherMethod(granted), .. }) => {
                method = granted;
                None
            }
            Ok(response) if matches!(response.outcome, Some(Outcome::Mismatch(_))) => Some(Box::new(response)),
            result => return Ok(result?),
        };
        if let Some(mismatch) = mismatch {
            if may_be_encoded_anew(sent.request) {
                let detail = "only the beginning of this request is known, and differs from that of the key's first \
                              one. Another boundary, compression or spelling would cause that too: send the same bytes";
                let (code, detail) = (Code::RequestNotComparable, detail.to_owned());
                return Err(ApiError::Input { code, field: "request", detail });
            }
            let is_unsure = method != new && Box::pin(lacks_secret(router, sent.request, method, until)).await?;
            return if is_unsure { Err(not_comparable(method)) } else { Ok(*mismatch) };
        }
        if method == FingerprintMethod::OPAQUE {
            match Box::pin(reserve_as_client_digest(router, Box::new(call.clone()), sent, new.selection, until)).await?
            {
                Some(outcome) => return Ok(outcome),
                None => method = new,
            }
        }
    }
    Err(grant_replaced())
}

/// Whether an earlier policy has compared a credential that middleware no longer sends. The request may then be the same,
/// and a mismatch would tell its caller to take a new key.
async fn lacks_secret(
    router: &Router,
    request: &v1::Request,
    method: FingerprintMethod,
    until: Monotonic,
) -> Result<bool, ApiError> {
    let selection = router.region().config().selection(method.selection, until).await?;
    let is_sent = |name: &str| request.headers.iter().any(|header| header.name.eq_ignore_ascii_case(name));
    Ok(selection.headers().iter().any(|name| is_secret_header(name) && !is_sent(name)))
}

/// Returns whether a request may be the same as one with another fingerprint.
fn may_be_encoded_anew(request: &v1::Request) -> bool {
    let headers: Vec<_> = request.headers.iter().map(|header| (header.name.as_str(), header.value.as_ref())).collect();
    request.partial && has_several_encodings(&Request { method: "", endpoint: "", headers: &headers, body: &[] })
}

/// Serves a Reserve whose key was granted with a digest of the caller. Compares that digest with those that clients
/// compute by the published definitions, under the built-in selection (which the layer uses) and the endpoint's.
/// `None` if the key was released or granted again in between, also while the call waited for it.
async fn reserve_as_client_digest(
    router: &Router,
    mut call: Box<ReserveCall>,
    sent: SentRequest<'_>,
    selection: u32,
    until: Monotonic,
) -> Result<Option<v1::ReserveResponse>, ApiError> {
    call.only_compares = true;
    let selections = [Some(BUILT_IN), Some(selection).filter(|selection| *selection != BUILT_IN)];
    for version in [FINGERPRINT_VERSION, FINGERPRINT_VERSION_2] {
        for selection in selections.into_iter().flatten() {
            let method = FingerprintMethod { version, selection };
            let digest = compute_fingerprint(router, sent, method, until).await?.digest;
            call.fingerprint = FingerprintMethod::OPAQUE.fingerprint(digest);
            match router.call(&*call, until).await {
                Ok(v1::ReserveResponse { outcome: Some(Outcome::Mismatch(_)), .. }) => {}
                Err(CallError { failure: Failure::OtherMethod(_), .. }) => return Ok(None),
                result => return Ok(Some(result?)),
            }
        }
    }
    Err(not_comparable(FingerprintMethod::OPAQUE))
}

fn not_comparable(granted: FingerprintMethod) -> ApiError {
    ApiError::from(Failure::NotComparable { granted })
}

fn grant_replaced() -> ApiError {
    let reason = "the key was granted again while its fingerprint was computed: retry";
    ApiError::from(Cause::other(reason, Duration::from_millis(200)).definite())
}

/// Computes the fingerprint of a request. Uses another thread if the body is large, or may be because it is compressed.
async fn compute_fingerprint(
    router: &Router,
    SentRequest { request, endpoint }: SentRequest<'_>,
    method: FingerprintMethod,
    until: Monotonic,
) -> Result<Fingerprint, ApiError> {
    let selection = router.region().config().selection(method.selection, until).await.map_err(ApiError::from)?;
    let is_coded = request.headers.iter().any(|header| header.name.eq_ignore_ascii_case("content-encoding"));
    let fingerprint = if request.body.len() <= INLINE_FINGERPRINT_BYTES && !is_coded {
        decode::fingerprint_of(request, endpoint, method, &selection)
    } else {
        compute_fingerprint_blocking(request.clone(), endpoint.clone(), method, selection).await?
    };
    fingerprint.ok_or_else(|| not_comparable(method))
}

async fn compute_fingerprint_blocking(
    request: v1::Request,
    endpoint: EndpointName,
    method: FingerprintMethod,
    selection: Arc<Selection>,
) -> Result<Option<Fingerprint>, ApiError> {
    let take = move || decode::fingerprint_of(&request, &endpoint, method, &selection);
    platform::run_blocking(take).await.map_err(|ended| {
        let reason = format!("the fingerprint cannot be computed: {ended}");
        ApiError::from(Cause::other(reason, Duration::from_secs(1)).definite())
    })
}

impl ParsedReserve {
    /// When the request reached this node.
    pub(super) fn received(&self) -> Monotonic {
        match self {
            Self::WithDigest(call) | Self::WithRequest { call, .. } => call.received,
        }
    }

    /// How long the call waits while another attempt is in flight.
    pub(super) fn wait(&self) -> Duration {
        match self {
            Self::WithDigest(call) | Self::WithRequest { call, .. } => call.wait,
        }
    }

    /// Returns the call with the fingerprint method of the node that forwarded it. `None` if the call has no digest,
    /// which no node of this version sends.
    pub(super) fn into_forwarded_call(self, fingerprint: Option<(u32, u32)>) -> Option<ReserveCall> {
        let (version, selection) = fingerprint?;
        match self {
            Self::WithDigest(mut call) => {
                call.fingerprint.version = version;
                call.fingerprint.selection = selection;
                Some(*call)
            }
            Self::WithRequest { .. } => None,
        }
    }
}
