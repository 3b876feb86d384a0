//! Converts protobuf messages into calls. Every error of a message is found here. HTTP/JSON decodes hex and base64 into
//! the same messages as gRPC, so both APIs follow the same rules.
//!
//! Deliberately absent: checks that need the store, such as the MAC of a token or the existence of a home.

mod ending;
mod sender;
#[cfg(test)]
mod tests;
mod validate;

use holdfast_client::fingerprint::{
    FINGERPRINT_VERSION, FINGERPRINT_VERSION_2, Request, Selection, fingerprint_v1, fingerprint_v2, partial_fingerprint,
};
use holdfast_client::proto::v1;

pub(super) use self::ending::{ParsedEnd, end};
pub(crate) use self::validate::envelope;
use self::validate::invalid;
use super::error::{ApiError, Code};
use super::refusals::Refusal;
use crate::base::clock::Monotonic;
use crate::base::ids::{EndpointName, FencingToken, Fingerprint, FingerprintMethod, RecordKey, TenantId};
use crate::base::limits;
use crate::region::calls::{
    CheckpointCall, ClaimCall, CompleteCall, ExtendCall, GrantCall, KeepCall, LookupCall, OperatorVerdict, ReleaseCall,
    ReserveCall, ResolveCall,
};
use crate::rules::caller::Caller;
use crate::rules::cluster_config::Signature;
use crate::rules::policy::coverage::DEFAULT_ENDPOINT;
use crate::rules::policy::path_policy::{JOB_PATH, path_name};

/// A Reserve call, with a digest or with the request to fingerprint.
#[derive(Clone, Debug)]
pub(super) enum ParsedReserve {
    /// The caller computed the digest.
    WithDigest(Box<ReserveCall>),
    /// The store computes the fingerprint as policies say. The fingerprint of the call is still empty.
    WithRequest { call: Box<ReserveCall>, request: Box<v1::Request> },
}

/// Parses a Complete.
pub(super) fn complete(request: v1::CompleteRequest, max_body_bytes: usize) -> Result<CompleteCall, ApiError> {
    let v1::CompleteRequest { tenant, key, token, envelope, retention_ms } = request;
    let Some(envelope) = envelope else {
        return Err(invalid(Code::EnvelopeInvalid, "envelope", "envelope is missing: send the response to store"));
    };
    Ok(CompleteCall {
        key: validate::record_key(&tenant, &key)?,
        token: validate::token(token)?,
        envelope: validate::envelope(envelope, max_body_bytes)?,
        retention_ms: retention_ms.map(validate::retention_ms).transpose()?,
        claims: None,
    })
}

/// Parses a Release, with its refusal if it has one.
pub(super) fn release(
    request: v1::ReleaseRequest,
    max_body_bytes: usize,
) -> Result<(ReleaseCall, Option<Refusal>), ApiError> {
    let v1::ReleaseRequest { tenant, key, token, refusal, caller } = request;
    let refusal = match (refusal, validate::caller(&caller)?) {
        (None, _) => None,
        (Some(envelope), Some(caller)) => {
            Some(Refusal { envelope: validate::envelope(envelope, max_body_bytes)?, caller })
        }
        (Some(_), None) => {
            return Err(invalid(
                Code::InputInvalid,
                "caller",
                "caller is missing: send that of the Reserve with a refusal",
            ));
        }
    };
    Ok((ReleaseCall(grant(&tenant, &key, token)?), refusal))
}

/// Parses an Extend.
pub(super) fn extend(request: v1::ExtendRequest) -> Result<ExtendCall, ApiError> {
    let v1::ExtendRequest { tenant, key, token, lease_ms, cause } = request;
    let cause = Some(validate::story_text(cause)).filter(|cause| !cause.is_empty()).map(Into::into);
    Ok(ExtendCall {
        grant: grant(&tenant, &key, token)?,
        lease_ms: validate::lease_ms(lease_ms)?,
        cause,
        has_ended: false,
    })
}

/// Parses a Checkpoint.
pub(super) fn checkpoint(request: v1::CheckpointRequest) -> Result<CheckpointCall, ApiError> {
    let v1::CheckpointRequest { tenant, key, token, checkpoint } = request;
    let Some(checkpoint) = checkpoint else {
        return Err(invalid(Code::CheckpointInvalid, "checkpoint", "checkpoint is missing: send its name and data"));
    };
    Ok(CheckpointCall { grant: grant(&tenant, &key, token)?, checkpoint: validate::checkpoint(checkpoint)? })
}

/// Parses a Keep.
pub(super) fn keep(request: v1::KeepRequest, received: Monotonic) -> Result<KeepCall, ApiError> {
    let refuse = |field, detail| Err(invalid(Code::InputInvalid, field, detail));
    let (Some(message), Some(delivery)) = (request.reserve, request.delivery) else {
        return refuse("delivery", "reserve or delivery is missing: send both");
    };
    let is_signed = match message.kind() {
        v1::WorkKind::SignedWebhook => true,
        v1::WorkKind::UnverifiedWebhook => false,
        v1::WorkKind::Unspecified | v1::WorkKind::Job => {
            return refuse("reserve.kind", "only the delivery of a webhook is kept: send the kind of its Reserve");
        }
    };
    let ParsedReserve::WithDigest(call) = reserve(message, received)? else {
        return refuse("reserve.request", "a webhook is compared by a digest: send that of its Reserve");
    };
    Ok(KeepCall { reserve: *call, is_signed, delivery: validate::delivery(delivery)? })
}

/// Parses a Lookup.
pub(crate) fn lookup(request: &v1::LookupRequest) -> Result<LookupCall, ApiError> {
    validate::record_key(&request.tenant, &request.key).map(LookupCall)
}

/// Parses a Claim.
pub(super) fn claim(request: v1::ClaimRequest, received: Monotonic) -> Result<ClaimCall, ApiError> {
    let v1::ClaimRequest { tenant, key, worker, nonce, lease_ms, include_released } = request;
    Ok(ClaimCall {
        key: validate::record_key(&tenant, &key)?,
        worker: validate::audit_text("worker", worker, limits::MAX_ACTOR_BYTES)?,
        nonce: validate::nonce(&nonce)?,
        include_released,
        lease_ms: lease_ms.map(validate::lease_ms).transpose()?,
        received,
    })
}

/// Parses a Resolve.
pub(crate) fn resolve(request: v1::ResolveRequest, max_body_bytes: usize) -> Result<ResolveCall, ApiError> {
    let v1::ResolveRequest { tenant, key, fencing, verdict, actor, reason, corrects } = request;
    let key = validate::record_key(&tenant, &key)?;
    let Some(fencing) = fencing else {
        let detail = "fencing is missing: send the fencing token of the attempt, which lookup returns";
        return Err(invalid(Code::VerdictInvalid, "fencing", detail));
    };
    let verdict = match verdict {
        None => {
            let detail = "verdict is missing: send executed with the envelope, or not_executed";
            return Err(invalid(Code::VerdictInvalid, "verdict", detail));
        }
        Some(v1::resolve_request::Verdict::Executed(v1::Envelope { status: status @ 100..200, .. })) => {
            let detail = format!("status {status} ends no request, so no retry could get it: send 200 to 599");
            return Err(invalid(Code::VerdictInvalid, "envelope.status", detail));
        }
        Some(v1::resolve_request::Verdict::Executed(envelope)) => {
            OperatorVerdict::Executed(validate::envelope(envelope, max_body_bytes)?)
        }
        Some(v1::resolve_request::Verdict::NotExecuted(v1::NotExecuted {})) => OperatorVerdict::NotExecuted,
    };
    Ok(ResolveCall {
        key,
        fencing: FencingToken { epoch: crate::base::ids::Epoch(fencing.epoch), sequence: fencing.sequence },
        verdict,
        corrects,
        actor: validate::audit_text("actor", actor, limits::MAX_ACTOR_BYTES)?,
        reason: validate::audit_text("reason", reason, limits::MAX_REASON_BYTES)?,
    })
}

/// Parses actor and reason of a decision.
pub(super) fn signature(actor: String, reason: String) -> Result<Signature, ApiError> {
    Ok(Signature {
        actor: validate::audit_text("actor", actor, limits::MAX_ACTOR_BYTES)?.into(),
        reason: validate::audit_text("reason", reason, limits::MAX_REASON_BYTES)?.into(),
    })
}

/// Checks the name of an operator or a worker.
pub(crate) fn actor(field: &'static str, name: String) -> Result<String, ApiError> {
    validate::audit_text(field, name, limits::MAX_ACTOR_BYTES)
}

/// Checks the verdict of a drill.
pub(super) fn verdict(text: String) -> Result<String, ApiError> {
    validate::audit_text("verdict", text, limits::MAX_REASON_BYTES)
}

/// Parses a tenant's name.
pub(crate) fn tenant(name: &str) -> Result<TenantId, ApiError> {
    validate::tenant(name)
}

/// Parses an endpoint's name.
pub(crate) fn endpoint(name: &str) -> Result<EndpointName, ApiError> {
    validate::endpoint(name)
}

fn grant(tenant: &str, key: &str, token: String) -> Result<GrantCall, ApiError> {
    Ok(GrantCall { key: validate::record_key(tenant, key)?, token: validate::token(token)? })
}

/// Parses a key of a tenant.
pub(super) fn record_key(tenant: &str, key: &str) -> Result<RecordKey, ApiError> {
    validate::record_key(tenant, key)
}

/// Parses a Reserve.
pub(super) fn reserve(request: v1::ReserveRequest, received: Monotonic) -> Result<ParsedReserve, ApiError> {
    let v1::ReserveRequest {
        tenant,
        key,
        endpoint,
        fingerprint,
        nonce,
        client_version,
        lease_ms,
        wait_ms,
        seen,
        caller,
        shared,
        repeatable,
        correlation_id,
        kind,
        worker,
        sender,
    } = request;
    let key = validate::record_key(&tenant, &key)?;
    validate::client_version(&client_version)?;
    let (endpoint, fingerprint, request) = match fingerprint.and_then(|fingerprint| fingerprint.kind) {
        None => {
            let detail = "fingerprint is missing: send a digest of 1 to 64 bytes, or the request to fingerprint";
            return Err(invalid(Code::FingerprintInvalid, "fingerprint", detail));
        }
        Some(v1::fingerprint::Kind::Digest(digest)) => {
            let endpoint = if endpoint.is_empty() { DEFAULT_ENDPOINT } else { &endpoint };
            (validate::endpoint(endpoint)?, validate::client_digest(&digest)?, None)
        }
        Some(v1::fingerprint::Kind::Request(request)) => {
            let endpoint = endpoint_of(&endpoint, &request)?;
            let none_yet = FingerprintMethod::OPAQUE.fingerprint([].into());
            (endpoint, none_yet, Some(Box::new(request)))
        }
    };
    let path = request.as_deref().and_then(|request| match describes_job(request, &endpoint, &client_version) {
        true => EndpointName::parse(JOB_PATH).ok(),
        false => path_name(&endpoint, &request.method, &request.path),
    });
    let caller = match sender {
        Some(sender) => Some(sender::caller(*sender, &key, kind, request.as_deref())?),
        None => validate::caller(&caller)?.map(|digest| Caller::Known(digest.into())),
    };
    let call = Box::new(ReserveCall {
        key,
        path,
        correlation_id: validate::story_text(correlation_id),
        endpoint,
        fingerprint,
        caller,
        is_shared: shared,
        is_repeatable: repeatable,
        worker: validate::worker(kind, worker)?,
        nonce: validate::nonce(&nonce)?,
        lease_ms: lease_ms.map(validate::lease_ms).transpose()?,
        wait: wait_ms.map(validate::wait).transpose()?.unwrap_or_default(),
        received,
        seen_position: seen,
        client_version,
        is_region_unreachable: false,
        only_compares: false,
    });
    Ok(match request {
        None => ParsedReserve::WithDigest(call),
        Some(request) => ParsedReserve::WithRequest { call, request },
    })
}

/// Whether a request is the wrapper in which all clients send the input of a job: `POST /` with a JSON body. A job has no
/// path, so a policy such as `POST /*` must not hold its key. The wrapper cannot change, because fingerprints cover it.
///
/// A real request to `/` has further headers, such as `Host` or `User-Agent`. One that has none is still recognised by
/// the name of its route, or by the gateway, which then names itself as the client.
fn describes_job(request: &v1::Request, endpoint: &EndpointName, client_version: &str) -> bool {
    request.path == "/"
        && request.method == "POST"
        && matches!(&request.headers[..], [only] if only.name == "content-type" && only.value == "application/json")
        && !endpoint.as_str().starts_with("POST ")
        && !client_version.starts_with("holdfast-gateway/")
}

/// Checks a request to fingerprint and returns its endpoint. The default is the method and the path without its query.
fn endpoint_of(endpoint: &str, request: &v1::Request) -> Result<EndpointName, ApiError> {
    validate::method(&request.method)?;
    validate::request_headers(&request.headers)?;
    validate::fingerprinted_body(&request.body)?;
    match endpoint.is_empty() {
        true => validate::endpoint(&format!("{} {}", request.method, validate::path(&request.path)?)),
        false => validate::endpoint(endpoint),
    }
}

/// Computes the fingerprint of a parsed request; `selection` is the one that `method` names. `None` if this version of
/// the program does not know the method's version.
pub(super) fn fingerprint_of(
    request: &v1::Request,
    endpoint: &EndpointName,
    method: FingerprintMethod,
    selection: &Selection,
) -> Option<Fingerprint> {
    // The target is included as sent: requests for two accounts differ even if their endpoint has the same name.
    let target = (!request.path.is_empty()).then_some((":path", request.path.as_bytes()));
    let named = request.headers.iter().map(|header| (header.name.as_str(), header.value.as_ref()));
    let headers: Vec<(&str, &[u8])> = named.chain(target).collect();
    let described =
        Request { method: &request.method, endpoint: endpoint.as_str(), headers: &headers, body: &request.body };
    let digest = match method.version {
        FINGERPRINT_VERSION => fingerprint_v1(&described, selection),
        FINGERPRINT_VERSION_2 => fingerprint_v2(&described, selection),
        _ => return None,
    };
    let digest = if request.partial { partial_fingerprint(digest) } else { digest };
    Some(method.fingerprint(digest.into()))
}
