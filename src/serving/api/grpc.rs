//! The public gRPC services. Outcomes are messages, failures are statuses; see `decode` and `error`.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::proto::v1;
use holdfast_client::proto::v1::admin_server::AdminServer;
use holdfast_client::proto::v1::governance_server::GovernanceServer;
use holdfast_client::proto::v1::reservations_server::{Reservations, ReservationsServer};
use tonic::{Request, Response, Status};

use super::access::{Caller, KeyRequest};
use super::error::ApiError;
use super::key_reads::KeyRead;
use super::{decode, encode, end_call, peek, refusals, reserve_call, withdraw};
use crate::base::clock::{self, Monotonic};
use crate::base::limits;
use crate::router::call::Call;
use crate::router::cluster::Cluster;
use crate::router::key_response::KeyResponse;
use crate::router::proto_convert::epoch;
use crate::router::{self, Router};

/// The metadata in which gRPC clients send their timeout.
const GRPC_TIMEOUT: &str = "grpc-timeout";

pub(super) type GrpcResult<T> = Result<Response<T>, Status>;

/// Implements the services of the package.
#[derive(Clone)]
pub(crate) struct Services {
    pub(crate) router: Router,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) max_envelope_body_bytes: usize,
}

/// When a call arrived, and the timeout of its caller.
struct CallTiming {
    received: Monotonic,
    timeout: Option<Duration>,
}

impl CallTiming {
    fn now<T>(request: &Request<T>) -> Self {
        let timeout = request.metadata().get(GRPC_TIMEOUT).and_then(|value| parse_timeout(value.to_str().ok()?));
        Self { received: clock::monotonic(), timeout }
    }
}

/// The message of a request, if its caller may make the call for the tenant.
fn authorized<R: KeyRequest>(request: Request<R>) -> Result<R, ApiError> {
    Caller::of(request.extensions()).authorize(request.into_inner())
}

/// Parses a timeout of the gRPC protocol over HTTP/2: at most eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count.saturating_mul(3_600))),
        "M" => Some(Duration::from_secs(count.saturating_mul(60))),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

impl Services {
    pub(super) const fn new(router: Router, cluster: Arc<Cluster>, max_envelope_body_bytes: usize) -> Self {
        Self { router, cluster, max_envelope_body_bytes }
    }

    pub(super) fn reservations(&self) -> ReservationsServer<Self> {
        ReservationsServer::new(self.clone()).max_decoding_message_size(limits::MAX_GRPC_MESSAGE_BYTES)
    }

    pub(super) fn admin(&self) -> AdminServer<Self> {
        AdminServer::new(self.clone()).max_decoding_message_size(limits::MAX_GRPC_MESSAGE_BYTES)
    }

    pub(super) fn governance(&self) -> GovernanceServer<Self> {
        GovernanceServer::new(self.clone()).max_decoding_message_size(limits::MAX_REPORT_REQUEST_BYTES)
    }

    async fn call<C: Call<Answer: KeyResponse>>(&self, call: &C, timing: CallTiming) -> GrpcResult<C::Answer> {
        let until = router::call_deadline(timing.received, timing.timeout, Duration::ZERO);
        Ok(Response::new(self.router.call(call, until).await.map_err(ApiError::from)?))
    }
}

#[tonic::async_trait]
impl Reservations for Services {
    async fn reserve(&self, request: Request<v1::ReserveRequest>) -> GrpcResult<v1::ReserveResponse> {
        let timing = CallTiming::now(&request);
        let caller = Caller::of(request.extensions());
        let message = caller.authorize(request.into_inner())?;
        let read = KeyRead::new(&caller, &message.tenant, &message.key);
        let input = decode::reserve(message, timing.received)?;
        let response = reserve_call::reserve(&self.router, input, timing.timeout).await?;
        read.audit(&self.router, &response).await?;
        Ok(Response::new(response))
    }

    async fn end(&self, request: Request<v1::EndRequest>) -> GrpcResult<v1::EndResponse> {
        let timing = CallTiming::now(&request);
        let caller = Caller::of(request.extensions());
        let message = caller.authorize(request.into_inner())?;
        let read = KeyRead::new(&caller, &message.tenant, &message.key);
        let until = router::call_deadline(timing.received, timing.timeout, Duration::ZERO);
        let response = end_call::end(&self.router, decode::end(message, self.max_envelope_body_bytes)?, until).await?;
        read.audit(&self.router, &response).await?;
        Ok(Response::new(response))
    }

    async fn withdraw(&self, request: Request<v1::ReserveRequest>) -> GrpcResult<v1::WithdrawResponse> {
        let timing = CallTiming::now(&request);
        let input = decode::reserve(authorized(request)?, timing.received)?;
        Ok(Response::new(withdraw::withdraw(&self.router, input, timing.timeout).await?))
    }

    async fn complete(&self, request: Request<v1::CompleteRequest>) -> GrpcResult<v1::CompleteResponse> {
        let timing = CallTiming::now(&request);
        self.call(&decode::complete(authorized(request)?, self.max_envelope_body_bytes)?, timing).await
    }

    async fn release(&self, request: Request<v1::ReleaseRequest>) -> GrpcResult<v1::ReleaseResponse> {
        let timing = CallTiming::now(&request);
        let (call, refusal) = decode::release(authorized(request)?, self.max_envelope_body_bytes)?;
        let until = router::call_deadline(timing.received, timing.timeout, Duration::ZERO);
        Ok(Response::new(refusals::release(&self.router, call, refusal, until).await?))
    }

    async fn extend(&self, request: Request<v1::ExtendRequest>) -> GrpcResult<v1::ExtendResponse> {
        let timing = CallTiming::now(&request);
        self.call(&decode::extend(authorized(request)?)?, timing).await
    }

    async fn checkpoint(&self, request: Request<v1::CheckpointRequest>) -> GrpcResult<v1::CheckpointResponse> {
        let timing = CallTiming::now(&request);
        self.call(&decode::checkpoint(authorized(request)?)?, timing).await
    }

    async fn keep(&self, request: Request<v1::KeepRequest>) -> GrpcResult<v1::KeepResponse> {
        let timing = CallTiming::now(&request);
        self.call(&decode::keep(authorized(request)?, timing.received)?, timing).await
    }

    async fn lookup(&self, request: Request<v1::LookupRequest>) -> GrpcResult<v1::LookupResponse> {
        let timing = CallTiming::now(&request);
        let caller = Caller::of(request.extensions());
        let message = caller.authorize(request.into_inner())?;
        let read = KeyRead::new(&caller, &message.tenant, &message.key);
        let response = self.call(&decode::lookup(&message)?, timing).await?;
        read.audit(&self.router, response.get_ref()).await?;
        Ok(response)
    }

    async fn peek(&self, request: Request<v1::ReserveRequest>) -> GrpcResult<v1::PeekResponse> {
        let received = clock::monotonic();
        let caller = Caller::of(request.extensions());
        let message = caller.authorize(request.into_inner())?;
        let read = KeyRead::new(&caller, &message.tenant, &message.key);
        let response = peek::peek(&self.router, decode::reserve(message, received)?).await?;
        read.audit(&self.router, &response).await?;
        Ok(Response::new(response))
    }

    async fn claim(&self, request: Request<v1::ClaimRequest>) -> GrpcResult<v1::ClaimResponse> {
        let timing = CallTiming::now(&request);
        let caller = Caller::of(request.extensions());
        let message = caller.authorize(request.into_inner())?;
        let read = KeyRead::new(&caller, &message.tenant, &message.key);
        let response = self.call(&decode::claim(message, timing.received)?, timing).await?;
        read.audit(&self.router, response.get_ref()).await?;
        Ok(response)
    }

    async fn resolve(&self, request: Request<v1::ResolveRequest>) -> GrpcResult<v1::ResolveResponse> {
        let timing = CallTiming::now(&request);
        let caller = Caller::of(request.extensions());
        let mut request = authorized(request)?;
        caller.attribute(&mut request.actor);
        self.call(&decode::resolve(request, self.max_envelope_body_bytes)?, timing).await
    }

    async fn epochs(&self, _request: Request<v1::EpochsRequest>) -> GrpcResult<v1::EpochsResponse> {
        let region = self.router.region();
        let partitions = u32::from(region.partition_count().get().get());
        let epochs = region.epochs().iter().map(epoch).collect();
        Ok(Response::new(v1::EpochsResponse { partitions, epochs }))
    }

    type SessionStream = tonic::codegen::BoxStream<v1::SessionResponse>;

    async fn session(&self, _calls: Request<tonic::Streaming<v1::SessionRequest>>) -> GrpcResult<Self::SessionStream> {
        // `dispatch` handles sessions before the request reaches this service: the library cannot decode the calls of a
        // message separately.
        Err(Status::unimplemented("sessions are not served here"))
    }

    async fn topology(&self, _request: Request<v1::TopologyRequest>) -> GrpcResult<v1::TopologyResponse> {
        let region = self.router.region();
        Ok(Response::new(encode::topology(region.topology(), region.health().problems().is_none())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_read_as_the_protocol_spells_them() {
        assert_eq!(parse_timeout("1H"), Some(Duration::from_secs(3_600)));
        assert_eq!(parse_timeout("2M"), Some(Duration::from_secs(120)));
        assert_eq!(parse_timeout("3S"), Some(Duration::from_secs(3)));
        assert_eq!(parse_timeout("99999999m"), Some(Duration::from_millis(99_999_999)));
        assert_eq!(parse_timeout("5u"), Some(Duration::from_micros(5)));
        assert_eq!(parse_timeout("6n"), Some(Duration::from_nanos(6)));
        for text in ["", "m", "1", "1x", "+1m", "-1m", "123456789m", "1.5S", "1é"] {
            assert_eq!(parse_timeout(text), None, "{text:?}");
        }
    }
}
