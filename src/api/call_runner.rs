//! Parses, serves and answers one call of a stream that carries many. Used by client sessions, and by the streams on
//! which other nodes forward calls.

use std::pin::pin;
use std::time::Duration;

use holdfast_client::fingerprint::FINGERPRINT_VERSION;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::session_answer::Answer;
use holdfast_client::proto::v1::session_call::Call as Message;
use holdfast_client::trace::{self, TraceContext};

use super::decode;
use super::error::{ApiError, Code};
use super::grpc::Services;
use super::reserve_call;
use crate::clock::Monotonic;
use crate::codec::cluster_config::{command_from, signature_from};
use crate::codec::traffic::report_from;
use crate::global_groups::config_wire::encode_reply;
use crate::ids::{FingerprintMethod, PartitionId};
use crate::limits;
use crate::peer_proto::v1::{
    self as wire, AcceptClock, ControlPosition, ForwardAnswer, ForwardCall, NotLeader, Operate, Operated,
    PartitionPosition, RotateClusterKey, operate, operated,
};
use crate::region::Region;
use crate::region::calls::ReserveCall;
use crate::region::failure::{CallError, Failure};
use crate::router::admin_calls::{AcceptClockCall, PositionCall, RotateCall};
use crate::router::call::Call;
use crate::router::config_calls::{ConfigChangeCall, ConfigPositionCall, TrafficCall};
use crate::router::key_response::KeyResponse;
use crate::router::{self, Router, serve_forwarded};

/// Where a call is served.
#[derive(Clone, Copy)]
enum CallTarget<'a> {
    /// On any node: the router finds the leader.
    AnyNode(&'a Router),
    /// On this node only, for a forwarded call.
    ThisNode(&'a Region),
}

impl CallTarget<'_> {
    async fn call<C: Call<Answer: KeyResponse>>(self, call: &C, until: Monotonic) -> Result<C::Answer, ApiError> {
        let served = match self {
            Self::AnyNode(router) => router.call(call, until).await,
            Self::ThisNode(region) => serve_forwarded(region, call, until).await,
        };
        served.map_err(ApiError::from)
    }
}

/// The context of a call.
struct CallOptions {
    received: Monotonic,
    timeout: Option<Duration>,
    max_body_bytes: usize,
    /// Version and selection of the fingerprint, if the forwarding node computed it.
    fingerprint: Option<(u32, u32)>,
    /// The forwarding node got no response from any node of the acting region.
    is_region_unreachable: bool,
    /// See [`ReserveCall`].
    only_compares: bool,
}

/// Answers a call of a client session.
pub(super) async fn run_session_call(
    services: &Services,
    call: v1::SessionCall,
    received: Monotonic,
) -> v1::SessionAnswer {
    let v1::SessionCall { id, timeout_ms, traceparent, call } = call;
    let options = CallOptions {
        received,
        timeout: timeout(timeout_ms),
        max_body_bytes: services.max_envelope_body_bytes,
        fingerprint: None,
        is_region_unreachable: false,
        only_compares: false,
    };
    let serving = pin!(serve(CallTarget::AnyNode(&services.router), call, options));
    let answer = trace::scope(TraceContext::parse(&traceparent), serving).await;
    let answer = answer.unwrap_or_else(|error| {
        error.report();
        Answer::Failure(error.to_failure())
    });
    v1::SessionAnswer { id, answer: Some(answer) }
}

/// Answers a call that another node has forwarded. This node does not forward it again.
pub(super) async fn run_forwarded_call(region: &Region, call: ForwardCall, received: Monotonic) -> ForwardAnswer {
    let ForwardCall { call, fingerprint_version, fingerprint_selection, operate, unreached, only_compares } = call;
    let v1::SessionCall { id, timeout_ms, traceparent, call } = call.unwrap_or_default();
    let options = CallOptions {
        received,
        timeout: timeout(timeout_ms),
        // The forwarding node has checked the body against its own limit.
        max_body_bytes: limits::MAX_ENVELOPE_BODY_BYTES,
        fingerprint: Some((fingerprint_version, fingerprint_selection)),
        is_region_unreachable: unreached,
        only_compares,
    };
    let served = match operate {
        None => {
            let serving = pin!(serve(CallTarget::ThisNode(region), call, options));
            trace::scope(TraceContext::parse(&traceparent), serving).await.map(|answer| (Some(answer), None))
        }
        Some(operate) => {
            serve_operation(region, operate, options).await.map(|done| (None, Some(Operated { what: Some(done) })))
        }
    };
    let mut reply = ForwardAnswer::default();
    let answer = match served {
        Ok((answer, operated)) => {
            reply.operated = operated;
            answer
        }
        Err(ApiError::Failure(CallError { failure: Failure::OtherMethod(method), leader })) => {
            let FingerprintMethod { version, selection } = method;
            reply.other_method = Some(wire::FingerprintMethod { version, selection });
            // A node of an older version knows fingerprints of version 1 only. It treats any other method as a call
            // without an answer.
            if (version, fingerprint_version) == (FINGERPRINT_VERSION, FINGERPRINT_VERSION) {
                reply.other_selection = selection;
                None
            } else {
                let failed = CallError { failure: Failure::OtherMethod(method), leader };
                Some(Answer::Failure(ApiError::Failure(failed).to_failure()))
            }
        }
        Err(ApiError::Failure(CallError { failure: Failure::NotLeader { leader }, .. })) => {
            reply.not_leader = Some(NotLeader { leader_node_id: leader.unwrap_or_default() });
            None
        }
        Err(ApiError::Failure(CallError { failure: Failure::OtherRegion { region }, .. })) => {
            reply.acting_region = region.as_str().to_owned();
            None
        }
        Err(error) => Some(Answer::Failure(error.to_failure())),
    };
    reply.answer = Some(v1::SessionAnswer { id, answer });
    reply
}

async fn serve_operation(region: &Region, operate: Operate, options: CallOptions) -> Result<operated::What, ApiError> {
    let until = router::call_deadline(options.received, options.timeout, Duration::ZERO);
    Ok(match operate.what {
        None => return Err(unsupported_call()),
        Some(operate::What::RotateClusterKey(RotateClusterKey { signature, end_running })) => {
            let signature = signature_from(signature.unwrap_or_default());
            operated::What::KeyId(serve_forwarded(region, &RotateCall { signature, end_running }, until).await?)
        }
        Some(operate::What::AcceptClock(AcceptClock { partition, signature })) => {
            let partition = u16::try_from(partition).map_err(|_| unsupported_call())?;
            let call = AcceptClockCall(PartitionId(partition), signature_from(signature.unwrap_or_default()));
            operated::What::LogTimeUnixMs(serve_forwarded(region, &call, until).await?.unix_ms())
        }
        Some(operate::What::Control(command)) => {
            let call = ConfigChangeCall(command_from(command).map_err(|_| unsupported_call())?);
            operated::What::Control(encode_reply(serve_forwarded(region, &call, until).await?))
        }
        Some(operate::What::Traffic(report)) => {
            let call = TrafficCall(report_from(report).map_err(|_| unsupported_call())?.into());
            serve_forwarded(region, &call, until).await?;
            operated::What::Reported(wire::Empty {})
        }
        Some(operate::What::KeyVote(request)) => {
            let voted = region.vote(request, until).await;
            operated::What::Ballot(voted.map_err(|failure| CallError { failure, leader: None })?)
        }
        Some(operate::What::ControlPosition(ControlPosition {})) => {
            operated::What::Position(serve_forwarded(region, &ConfigPositionCall, until).await?)
        }
        Some(operate::What::PartitionPosition(PartitionPosition { partition })) => {
            let partition = u16::try_from(partition).map_err(|_| unsupported_call())?;
            operated::What::Position(serve_forwarded(region, &PositionCall(PartitionId(partition)), until).await?)
        }
    })
}

/// The message has no call that this node knows. Nothing was done.
fn unsupported_call() -> ApiError {
    let detail = "the message has no call that this node supports: check that both sides run the same version";
    ApiError::Input { code: Code::InputInvalid, field: "call", detail: detail.to_owned() }
}

fn timeout(timeout_ms: u32) -> Option<Duration> {
    (timeout_ms > 0).then(|| Duration::from_millis(u64::from(timeout_ms)))
}

async fn serve(target: CallTarget<'_>, message: Option<Message>, options: CallOptions) -> Result<Answer, ApiError> {
    let CallOptions { received, timeout, max_body_bytes, fingerprint, is_region_unreachable, only_compares } = options;
    let until = router::call_deadline(received, timeout, Duration::ZERO);
    Ok(match message {
        None => return Err(unsupported_call()),
        Some(Message::Reserve(request)) => {
            let input = decode::reserve(request, received)?;
            Answer::Reserve(match target {
                CallTarget::AnyNode(router) => reserve_call::reserve(router, input, timeout).await?,
                CallTarget::ThisNode(_) => {
                    let until = router::call_deadline(received, timeout, input.wait());
                    let call = input.into_forwarded_call(fingerprint).ok_or_else(unsupported_call)?;
                    Box::pin(target.call(&ReserveCall { is_region_unreachable, only_compares, ..call }, until)).await?
                }
            })
        }
        Some(Message::Complete(request)) => {
            Answer::Complete(target.call(&decode::complete(request, max_body_bytes)?, until).await?)
        }
        Some(Message::Release(request)) => {
            Answer::Release(Box::pin(target.call(&decode::release(request)?, until)).await?)
        }
        Some(Message::Extend(request)) => {
            Answer::Extend(Box::pin(target.call(&decode::extend(request)?, until)).await?)
        }
        Some(Message::Checkpoint(request)) => {
            Answer::Checkpoint(Box::pin(target.call(&decode::checkpoint(request)?, until)).await?)
        }
        Some(Message::Lookup(request)) => {
            Answer::Lookup(Box::pin(target.call(&decode::lookup(&request)?, until)).await?)
        }
        Some(Message::Claim(request)) => {
            Answer::Claim(Box::pin(target.call(&decode::claim(request, received)?, until)).await?)
        }
        Some(Message::Resolve(request)) => {
            Answer::Resolve(Box::pin(target.call(&decode::resolve(request, max_body_bytes)?, until)).await?)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node has one such future for each call in flight, so the rarest branch determines the size of all.
    #[test]
    fn the_future_of_a_call_is_small() {
        fn size<F>(_: &impl FnOnce(&'static Services, v1::SessionCall, Monotonic) -> F) -> usize {
            size_of::<F>()
        }
        let bytes = size(&run_session_call);
        assert!(bytes < 5 * 1024, "{bytes} bytes: box the futures of rare branches");
    }
}
