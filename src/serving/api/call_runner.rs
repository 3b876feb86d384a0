//! Parses, serves and answers one call of a stream that carries many. Used by client sessions, and by the streams on
//! which other nodes forward calls.

use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::session_answer::Answer;
use holdfast_client::proto::v1::session_call::Call as Message;
use holdfast_client::trace::{self, TraceContext};

use super::decode;
use super::error::{ApiError, Code};
use super::grpc::Services;
use super::{end_call, peek, refusals, reserve_call, withdraw};
use crate::base::clock::Monotonic;
use crate::base::ids::{EndpointName, FingerprintMethod, GroupId, Owner, PartitionId};
use crate::base::limits;
use crate::base::peer_proto::v1::{
    self as wire, AcceptClock, ControlPosition, ForwardAnswer, ForwardCall, NotLeader, Operate, Operated,
    PartitionPosition, RotateClusterKey, operate, operated,
};
use crate::consensus::global_groups::config_wire::encode_reply;
use crate::region::Region;
use crate::region::calls::{ExtendCall, ReserveCall};
use crate::region::failure::{CallError, Failure};
use crate::router::admin_calls::{AcceptClockCall, PositionCall, RotateCall};
use crate::router::call::Call;
use crate::router::config_calls::{ConfigChangeCall, ConfigPositionCall, TrafficCall};
use crate::router::key_response::KeyResponse;
use crate::router::protection::RewriteCall;
use crate::router::{self, Router, serve_forwarded};
use crate::rules::caller::Caller;
use crate::storage::codec::cluster_config::{command_from, signature_from};
use crate::storage::codec::payload::rewrites_from;
use crate::storage::codec::traffic::report_from;

/// A call that has been parsed, and is served while it is polled.
pub(super) type RunningCall<'a> = BoxFuture<'a, CallResult>;
/// The answer to a call, or why it has none.
pub(super) type CallResult = Result<Answer, ApiError>;

/// Where a call is served.
#[derive(Clone, Copy)]
enum CallTarget<'a> {
    /// On any node: the router finds the leader.
    AnyNode(&'a Router),
    /// On this node only, for a forwarded call.
    ThisNode(&'a Region),
}

impl<'a> CallTarget<'a> {
    fn call<C>(self, call: C, until: Monotonic, into_answer: fn(C::Answer) -> Answer) -> RunningCall<'a>
    where
        C: Call<Answer: KeyResponse> + 'static,
    {
        Box::pin(async move {
            Ok(into_answer(match self {
                Self::AnyNode(router) => router.call(&call, until).await?,
                Self::ThisNode(region) => serve_forwarded(region, &call, until).await?,
            }))
        })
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
    /// See [`ExtendCall::has_ended`].
    attempt_ended: bool,
    /// See [`ReserveCall`].
    path: Option<EndpointName>,
    /// The fields of the sender that its policy ignores.
    ignored_fields: Vec<String>,
    /// In place of a sender.
    owner: Option<Owner>,
}

/// Parses a call of a client session. The future serves it.
pub(super) fn run_session_call(services: &Services, call: v1::SessionCall, received: Monotonic) -> RunningCall<'_> {
    let v1::SessionCall { timeout_ms, traceparent, call, .. } = call;
    let options = CallOptions {
        received,
        timeout: timeout(timeout_ms),
        max_body_bytes: services.max_envelope_body_bytes,
        fingerprint: None,
        is_region_unreachable: false,
        only_compares: false,
        attempt_ended: false,
        path: None,
        ignored_fields: Vec::new(),
        owner: None,
    };
    run(CallTarget::AnyNode(&services.router), call, &traceparent, options)
}

/// Answers a call that another node has forwarded. This node does not forward it again.
pub(super) async fn run_forwarded_call(region: &Region, call: ForwardCall, received: Monotonic) -> ForwardAnswer {
    let ForwardCall {
        call,
        fingerprint_version,
        fingerprint_selection,
        operate,
        unreached,
        only_compares,
        attempt_ended,
        path,
        ignored_fields,
        owner,
    } = call;
    let v1::SessionCall { id, timeout_ms, traceparent, call } = call.unwrap_or_default();
    let options = CallOptions {
        received,
        timeout: timeout(timeout_ms),
        // The forwarding node has checked the body against its own limit.
        max_body_bytes: limits::MAX_ENVELOPE_BODY_BYTES,
        fingerprint: Some((fingerprint_version, fingerprint_selection)),
        is_region_unreachable: unreached,
        only_compares,
        attempt_ended,
        path: Some(path).filter(|path| !path.is_empty()).and_then(|path| EndpointName::parse(&path).ok()),
        ignored_fields,
        owner: Owner::parse(&owner),
    };
    let served = match operate {
        None => run(CallTarget::ThisNode(region), call, &traceparent, options).await.map(|answer| (Some(answer), None)),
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
        Err(ApiError::Failure(CallError { failure: Failure::OtherMethod(method), .. })) => {
            let FingerprintMethod { version, selection } = method;
            reply.other_method = Some(wire::FingerprintMethod { version, selection });
            None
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
        Some(operate::What::Rewrite(request)) => {
            let group = GroupId(u16::try_from(request.group).map_err(|_| unsupported_call())?);
            let rewrites = rewrites_from(request.rewrites.unwrap_or_default()).map_err(|_| unsupported_call())?;
            serve_forwarded(region, &RewriteCall(group, rewrites), until).await?;
            operated::What::Reported(wire::Empty {})
        }
        Some(operate::What::KeyVote(request)) => {
            let voted = region.keys().vote(request, until).await;
            operated::What::Ballot(voted.map_err(|failure| CallError { failure, leader: None })?)
        }
        Some(operate::What::ListVotes(request)) => {
            let listed = region.keys().list_votes(request, until).await;
            operated::What::Votes(listed.map_err(|failure| CallError { failure, leader: None })?)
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

/// Parses a call. The future serves it, in the trace of its caller.
fn run<'a>(
    target: CallTarget<'a>,
    message: Option<Message>,
    traceparent: &str,
    options: CallOptions,
) -> RunningCall<'a> {
    let call = parse(target, message, options).unwrap_or_else(|error| Box::pin(std::future::ready(Err(error))));
    match TraceContext::parse(traceparent) {
        None => call,
        context @ Some(_) => Box::pin(trace::scope(context, call)),
    }
}

/// Each kind of call gets a future of its own type, which has neither the message nor the states of the other kinds.
fn parse(target: CallTarget<'_>, message: Option<Message>, options: CallOptions) -> Result<RunningCall<'_>, ApiError> {
    let CallOptions {
        received,
        timeout,
        max_body_bytes,
        fingerprint,
        is_region_unreachable,
        only_compares,
        attempt_ended,
        path,
        ignored_fields,
        owner,
    } = options;
    let until = router::call_deadline(received, timeout, Duration::ZERO);
    Ok(match message.ok_or_else(unsupported_call)? {
        Message::Reserve(request) => {
            let input = decode::reserve(request, received)?;
            match target {
                CallTarget::AnyNode(router) => {
                    Box::pin(async move { reserve_call::reserve(router, input, timeout).await.map(Answer::Reserve) })
                }
                CallTarget::ThisNode(_) => {
                    let until = router::call_deadline(received, timeout, input.wait());
                    let mut call = input.into_forwarded_call(fingerprint).ok_or_else(unsupported_call)?;
                    if let Some(Caller::Sender(sender)) = &mut call.caller {
                        sender.ignored = ignored_fields;
                    }
                    let caller = owner.map(Caller::Known).or(call.caller);
                    let call = ReserveCall { path, caller, is_region_unreachable, only_compares, ..call };
                    target.call(call, until, Answer::Reserve)
                }
            }
        }
        Message::Peek(request) => {
            // No node forwards it.
            let CallTarget::AnyNode(router) = target else { return Err(unsupported_call()) };
            let input = decode::reserve(request, received)?;
            Box::pin(async move { peek::peek(router, input).await.map(Answer::Peek) })
        }
        Message::End(request) => {
            // The node that has got it forwards the calls that it decides on.
            let CallTarget::AnyNode(router) = target else { return Err(unsupported_call()) };
            let call = decode::end(*request, max_body_bytes)?;
            Box::pin(async move { end_call::end(router, call, until).await.map(Answer::End) })
        }
        Message::Withdraw(request) => {
            let CallTarget::AnyNode(router) = target else { return Err(unsupported_call()) };
            let input = decode::reserve(request, received)?;
            Box::pin(async move { withdraw::withdraw(router, input, timeout).await.map(Answer::Withdraw) })
        }
        Message::Complete(request) => target.call(decode::complete(request, max_body_bytes)?, until, Answer::Complete),
        Message::Release(request) => match (decode::release(request, max_body_bytes)?, target) {
            ((call, refusal @ Some(_)), CallTarget::AnyNode(router)) => {
                Box::pin(async move { refusals::release(router, call, refusal, until).await.map(Answer::Release) })
            }
            ((call, _), _) => target.call(call, until, Answer::Release),
        },
        Message::Extend(request) => {
            target.call(ExtendCall { has_ended: attempt_ended, ..decode::extend(request)? }, until, Answer::Extend)
        }
        Message::Checkpoint(request) => target.call(decode::checkpoint(request)?, until, Answer::Checkpoint),
        Message::Keep(request) => target.call(decode::keep(*request, received)?, until, Answer::Keep),
        Message::Lookup(request) => target.call(decode::lookup(&request)?, until, Answer::Lookup),
        Message::Claim(request) => target.call(decode::claim(request, received)?, until, Answer::Claim),
        Message::Resolve(request) => target.call(decode::resolve(request, max_body_bytes)?, until, Answer::Resolve),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::serving::api::decode::ParsedReserve;

    /// A node has one such future for each Reserve in flight, so the rarest branch determines the size of all.
    #[test]
    fn the_future_of_a_reserve_is_small() {
        fn size<F>(_: &impl FnOnce(&'static Router, ParsedReserve, Option<Duration>) -> F) -> usize {
            size_of::<F>()
        }
        let bytes = size(&reserve_call::reserve);
        assert!(bytes < 4 * 1024, "{bytes} bytes: box the futures of rare branches");
    }
}
