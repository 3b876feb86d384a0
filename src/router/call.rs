//! The calls that a router accepts: how this node serves each, how it is forwarded, and which answer of another node
//! belongs to it.

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::session_answer::Answer;
use holdfast_client::proto::v1::session_call::Call as Message;

use super::key_response::{KeyResponse, epoch_mut};
use super::proto_convert::{
    checkpoint, checkpoint_response, claim_response, complete_response, delivery, envelope, extend_response, fencing,
    keep_response, lookup_response, release_response, reserve_response, resolve_response,
};
use crate::base::clock::{self, Monotonic};
use crate::base::ids::{Nonce, Owner, PartitionId, RecordKey};
use crate::base::peer_proto::v1::{ForwardAnswer, ForwardCall};
use crate::region::Region;
use crate::region::calls::{
    CheckpointCall, ClaimCall, CompleteCall, Envelope, ExtendCall, KeepCall, LookupCall, OperatorVerdict, ReleaseCall,
    ReserveCall, ResolveCall,
};
use crate::region::failure::Failure;
use crate::rules::caller::{Caller, Field, Sender};

/// Approximate size of a message without its payload, in bytes.
const FRAME_BYTES: usize = 1024;

/// A call on one key, or on one partition.
pub trait Call: Send + Sync {
    /// The result of the call. For a call on a key, this is the response that its client receives.
    type Answer: Send;
    /// Whether the call has the same effect if it is executed twice, whatever happens in between. It is then sent again
    /// if no answer arrives.
    const REPEATABLE: bool = false;

    /// What the call is about.
    fn subject(&self) -> Subject<'_>;

    /// Serves the call on this node.
    fn serve(&self, region: &Region, until: Monotonic) -> impl Future<Output = Result<Self::Answer, Failure>> + Send;

    /// The message to forward, without call ID and timeout.
    fn to_message(&self) -> ForwardCall;

    /// Returns the answer of another node. `None` if it does not belong to this kind of call, or is incomplete.
    fn parse_answer(answer: ForwardAnswer) -> Option<Self::Answer>;

    /// Adjusts durations in an answer, which another node counts from when the call was `sent`, so that they count from
    /// when this node received it: the caller has waited since then.
    fn rebase_durations(&self, _answer: &mut Self::Answer, _sent: Monotonic) {}

    /// Approximate size of the message in bytes.
    fn approximate_bytes(&self) -> usize {
        FRAME_BYTES
    }

    /// The call itself if it is a `Reserve`.
    fn reserve(&self) -> Option<&ReserveCall> {
        None
    }

    /// The call to use once no node of the acting region replies. `None` if it would be the same.
    fn without_acting_region(&self) -> Option<Box<Self>> {
        None
    }
}

/// What a call is about. The leader of its partition serves the call.
#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    /// A key.
    Key(&'a RecordKey),
    /// A partition. Only operators have such calls.
    Partition(PartitionId),
}

impl<'a> Subject<'a> {
    /// The key, if the call has one.
    pub(super) const fn key(self) -> Option<&'a RecordKey> {
        match self {
            Self::Key(key) => Some(key),
            Self::Partition(_) => None,
        }
    }

    /// The partition whose leader serves the call. Hashes the key.
    #[must_use]
    pub fn partition(self, region: &Region) -> PartitionId {
        match self {
            Self::Key(key) => region.partition_of(key),
            Self::Partition(partition) => partition,
        }
    }
}

fn message(call: Message) -> ForwardCall {
    let call = v1::SessionCall { call: Some(call), ..v1::SessionCall::default() };
    ForwardCall { call: Some(call), ..ForwardCall::default() }
}

fn tenant_and_key(key: &RecordKey) -> (String, String) {
    (key.tenant.as_str().to_owned(), key.key.as_str().to_owned())
}

fn nonce_bytes(nonce: Option<&Nonce>) -> Bytes {
    nonce.map_or_else(Bytes::new, |nonce| Bytes::copy_from_slice(nonce.as_bytes()))
}

fn envelope_bytes(envelope: &Envelope) -> usize {
    let headers = envelope.headers.iter().map(|(name, value)| name.len().saturating_add(value.len()));
    headers.fold(envelope.body.len().saturating_add(FRAME_BYTES), usize::saturating_add)
}

/// The answer to a call on a key. `None` if there is none, or if it does not say where the key is.
fn answer_in(answer: ForwardAnswer) -> Option<Answer> {
    let mut answer = answer.answer?.answer?;
    epoch_mut(&mut answer)?;
    Some(answer)
}

fn if_complete<R: KeyResponse>(response: R) -> Option<R> {
    response.outcome().is_some().then_some(response)
}

/// Adds `waited` to both times of a grant, so that they count from a moment that much earlier.
fn add_wait(grant: &mut v1::Granted, waited: Duration) {
    let waited_ms = u32::try_from(waited.as_millis()).unwrap_or(u32::MAX);
    grant.start_within_ms = grant.start_within_ms.saturating_add(waited_ms);
    grant.finish_within_ms = grant.finish_within_ms.saturating_add(waited_ms);
}

fn known_owner(call: &ReserveCall) -> Option<&Owner> {
    if let Caller::Known(owner) = call.caller.as_ref()? { Some(owner) } else { None }
}

fn sender_of(call: &ReserveCall) -> Option<&Sender> {
    if let Caller::Sender(sender) = call.caller.as_ref()? { Some(sender) } else { None }
}

fn sender(sender: &Sender) -> v1::Sender {
    let field =
        |Field { name, digest }: &Field| v1::SenderField { name: name.clone(), digest: Bytes::from_owner(*digest) };
    v1::Sender {
        host: Bytes::copy_from_slice(&sender.host),
        fields: sender.fields.iter().map(field).collect(),
        caller: sender.named.map(Bytes::from_owner).unwrap_or_default(),
        joint_digest: sender.joint_digest.map(Bytes::from_owner).unwrap_or_default(),
    }
}

fn reserve_request(call: &ReserveCall) -> v1::ReserveRequest {
    let (tenant, key) = tenant_and_key(&call.key);
    let waited = clock::monotonic().since(call.received);
    let wait_ms = u32::try_from(call.wait.saturating_sub(waited).as_millis()).unwrap_or(u32::MAX);
    let digest = Bytes::copy_from_slice(&call.fingerprint.digest);
    v1::ReserveRequest {
        tenant,
        key,
        endpoint: call.endpoint.as_str().to_owned(),
        fingerprint: Some(v1::Fingerprint { kind: Some(v1::fingerprint::Kind::Digest(digest)) }),
        nonce: nonce_bytes(call.nonce.as_ref()),
        client_version: call.client_version.clone(),
        lease_ms: call.lease_ms,
        wait_ms: Some(wait_ms),
        seen: call.seen_position,
        caller: known_owner(call)
            .and_then(Owner::joint_digest)
            .map(|digest| Bytes::from_owner(digest.0))
            .unwrap_or_default(),
        sender: sender_of(call).map(|known| Box::new(sender(known))),
        shared: call.is_shared,
        repeatable: call.is_repeatable,
        correlation_id: call.correlation_id.clone(),
        // The leader only has to know whether the work is paused.
        kind: if call.worker.is_empty() { v1::WorkKind::Unspecified } else { v1::WorkKind::Job }.into(),
        worker: call.worker.clone(),
    }
}

impl Call for ReserveCall {
    type Answer = v1::ReserveResponse;

    fn subject(&self) -> Subject<'_> {
        Subject::Key(&self.key)
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<v1::ReserveResponse, Failure> {
        region.keys().reserve(self, until).await.map(reserve_response)
    }

    fn to_message(&self) -> ForwardCall {
        ForwardCall {
            fingerprint_version: self.fingerprint.version,
            fingerprint_selection: self.fingerprint.selection,
            unreached: self.is_region_unreachable,
            only_compares: self.only_compares,
            path: self.path.as_ref().map(|path| path.as_str().to_owned()).unwrap_or_default(),
            ignored_fields: sender_of(self).map(|sender| sender.ignored.clone()).unwrap_or_default(),
            owner: known_owner(self).map(|owner| Bytes::copy_from_slice(owner.as_bytes())).unwrap_or_default(),
            ..message(Message::Reserve(reserve_request(self)))
        }
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<v1::ReserveResponse> {
        let Answer::Reserve(response) = answer_in(answer)? else { return None };
        if_complete(response)
    }

    fn rebase_durations(&self, answer: &mut v1::ReserveResponse, sent: Monotonic) {
        if let Some(v1::reserve_response::Outcome::Granted(grant)) = &mut answer.outcome {
            add_wait(grant, sent.since(self.received));
        }
    }

    fn reserve(&self) -> Option<&ReserveCall> {
        Some(self)
    }

    fn without_acting_region(&self) -> Option<Box<Self>> {
        (!self.is_region_unreachable).then(|| Box::new(Self { is_region_unreachable: true, ..self.clone() }))
    }
}

impl Call for CompleteCall {
    type Answer = v1::CompleteResponse;

    fn subject(&self) -> Subject<'_> {
        Subject::Key(&self.key)
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<v1::CompleteResponse, Failure> {
        region.keys().complete(self, until).await.map(complete_response)
    }

    fn to_message(&self) -> ForwardCall {
        let (tenant, key) = tenant_and_key(&self.key);
        message(Message::Complete(v1::CompleteRequest {
            tenant,
            key,
            token: self.token.clone(),
            envelope: Some(envelope(self.envelope.clone())),
            retention_ms: self.retention_ms,
        }))
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<v1::CompleteResponse> {
        let Answer::Complete(response) = answer_in(answer)? else { return None };
        if_complete(response)
    }

    fn approximate_bytes(&self) -> usize {
        envelope_bytes(&self.envelope)
    }
}

impl Call for ReleaseCall {
    type Answer = v1::ReleaseResponse;

    fn subject(&self) -> Subject<'_> {
        Subject::Key(&self.0.key)
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<v1::ReleaseResponse, Failure> {
        region.keys().release(self, until).await.map(release_response)
    }

    fn to_message(&self) -> ForwardCall {
        let (tenant, key) = tenant_and_key(&self.0.key);
        message(Message::Release(v1::ReleaseRequest { tenant, key, token: self.0.token.clone(), ..Default::default() }))
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<v1::ReleaseResponse> {
        let Answer::Release(response) = answer_in(answer)? else { return None };
        if_complete(response)
    }
}

impl Call for ExtendCall {
    type Answer = v1::ExtendResponse;

    fn subject(&self) -> Subject<'_> {
        Subject::Key(&self.grant.key)
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<v1::ExtendResponse, Failure> {
        region.keys().extend(self, until).await.map(|located| extend_response(located, self.lease_ms))
    }

    fn to_message(&self) -> ForwardCall {
        let (tenant, key) = tenant_and_key(&self.grant.key);
        let (token, lease_ms) = (self.grant.token.clone(), self.lease_ms);
        let cause = self.cause.as_deref().unwrap_or_default().to_owned();
        let extend = message(Message::Extend(v1::ExtendRequest { tenant, key, token, lease_ms, cause }));
        ForwardCall { attempt_ended: self.has_ended, ..extend }
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<v1::ExtendResponse> {
        let Answer::Extend(response) = answer_in(answer)? else { return None };
        if_complete(response)
    }
}

impl Call for CheckpointCall {
    type Answer = v1::CheckpointResponse;

    fn subject(&self) -> Subject<'_> {
        Subject::Key(&self.grant.key)
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<v1::CheckpointResponse, Failure> {
        region.keys().checkpoint(self, until).await.map(checkpoint_response)
    }

    fn to_message(&self) -> ForwardCall {
        let (tenant, key) = tenant_and_key(&self.grant.key);
        let token = self.grant.token.clone();
        let checkpoint = Some(checkpoint(self.checkpoint.clone()));
        message(Message::Checkpoint(v1::CheckpointRequest { tenant, key, token, checkpoint }))
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<v1::CheckpointResponse> {
        let Answer::Checkpoint(response) = answer_in(answer)? else { return None };
        if_complete(response)
    }

    fn approximate_bytes(&self) -> usize {
        self.checkpoint.data.len().saturating_add(FRAME_BYTES)
    }
}

impl Call for KeepCall {
    type Answer = v1::KeepResponse;
    const REPEATABLE: bool = true;

    fn subject(&self) -> Subject<'_> {
        Subject::Key(&self.reserve.key)
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<v1::KeepResponse, Failure> {
        region.keys().keep(self, until).await.map(keep_response)
    }

    fn to_message(&self) -> ForwardCall {
        let kind = if self.is_signed { v1::WorkKind::SignedWebhook } else { v1::WorkKind::UnverifiedWebhook };
        let reserve = Some(v1::ReserveRequest { kind: kind.into(), ..reserve_request(&self.reserve) });
        message(Message::Keep(Box::new(v1::KeepRequest { reserve, delivery: Some(delivery(self.delivery.clone())) })))
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<v1::KeepResponse> {
        let Answer::Keep(response) = answer_in(answer)? else { return None };
        Some(response)
    }

    fn approximate_bytes(&self) -> usize {
        crate::storage::codec::delivery::encoded_len(&self.delivery).saturating_add(FRAME_BYTES)
    }
}

impl Call for LookupCall {
    type Answer = v1::LookupResponse;
    const REPEATABLE: bool = true;

    fn subject(&self) -> Subject<'_> {
        Subject::Key(&self.0)
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<v1::LookupResponse, Failure> {
        let found = region.keys().lookup(self, until).await;
        region.keys().check_local_before_redirect(&self.0, found, until).await.map(lookup_response)
    }

    fn to_message(&self) -> ForwardCall {
        let (tenant, key) = tenant_and_key(&self.0);
        message(Message::Lookup(v1::LookupRequest { tenant, key }))
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<v1::LookupResponse> {
        let Answer::Lookup(response) = answer_in(answer)? else { return None };
        if_complete(response)
    }
}

impl Call for ClaimCall {
    type Answer = v1::ClaimResponse;

    fn subject(&self) -> Subject<'_> {
        Subject::Key(&self.key)
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<v1::ClaimResponse, Failure> {
        let claimed = region.keys().claim(self, until).await;
        region.keys().check_local_before_redirect(&self.key, claimed, until).await.map(claim_response)
    }

    fn to_message(&self) -> ForwardCall {
        let (tenant, key) = tenant_and_key(&self.key);
        let (worker, nonce) = (self.worker.clone(), nonce_bytes(self.nonce.as_ref()));
        let (lease_ms, include_released) = (self.lease_ms, self.include_released);
        message(Message::Claim(v1::ClaimRequest { tenant, key, worker, nonce, lease_ms, include_released }))
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<v1::ClaimResponse> {
        let Answer::Claim(response) = answer_in(answer)? else { return None };
        if_complete(response)
    }

    fn rebase_durations(&self, answer: &mut v1::ClaimResponse, sent: Monotonic) {
        if let Some(v1::claim_response::Outcome::Claimed(v1::Claimed { grant: Some(grant), .. })) = &mut answer.outcome
        {
            add_wait(grant, sent.since(self.received));
        }
    }
}

impl Call for ResolveCall {
    type Answer = v1::ResolveResponse;

    fn subject(&self) -> Subject<'_> {
        Subject::Key(&self.key)
    }

    async fn serve(&self, region: &Region, until: Monotonic) -> Result<v1::ResolveResponse, Failure> {
        let resolved = region.keys().resolve(self, until).await;
        region.keys().check_local_before_redirect(&self.key, resolved, until).await.map(resolve_response)
    }

    fn to_message(&self) -> ForwardCall {
        use v1::resolve_request::Verdict as VerdictMessage;
        let (tenant, key) = tenant_and_key(&self.key);
        let verdict = match &self.verdict {
            OperatorVerdict::Executed(executed) => VerdictMessage::Executed(envelope(executed.clone())),
            OperatorVerdict::NotExecuted => VerdictMessage::NotExecuted(v1::NotExecuted {}),
        };
        message(Message::Resolve(v1::ResolveRequest {
            tenant,
            key,
            fencing: Some(fencing(self.fencing)),
            verdict: Some(verdict),
            actor: self.actor.clone(),
            reason: self.reason.clone(),
            corrects: self.corrects,
        }))
    }

    fn parse_answer(answer: ForwardAnswer) -> Option<v1::ResolveResponse> {
        let Answer::Resolve(response) = answer_in(answer)? else { return None };
        if_complete(response)
    }

    fn approximate_bytes(&self) -> usize {
        match &self.verdict {
            OperatorVerdict::Executed(envelope) => envelope_bytes(envelope),
            OperatorVerdict::NotExecuted => FRAME_BYTES,
        }
    }
}
