//! The framing of a session over gRPC. Calls stay undecoded bytes at first, so that a malformed call fails alone. Answers
//! are encoded into frames when they are ready.

use std::collections::VecDeque;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::StreamExt as _;
use holdfast_client::proto::v1;
use prost::Message;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Request, Status, Streaming};

use super::framing::{Framing, Malformed, Received, ResponseFrames};
use crate::base::limits;
use crate::serving::api::call_runner::CallResult;
use crate::serving::api::error::{ApiError, from_decode_status};
use crate::serving::api::request_body::MessageCounter;

/// The metadata with which a client asks for the limit of new calls.
const FOLLOWS_LIMIT: &str = "holdfast-follows-limit";

/// The tags of `SessionResponse`.
const ANSWERS_TAG: u32 = 1;
const LIMIT_TAG: u32 = 2;

/// A `SessionRequest` with undecoded calls.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Calls {
    /// The bytes of each `SessionCall`.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(super) calls: Vec<Bytes>,
}

/// The only field that is read of a malformed `SessionCall`.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct CallId {
    /// `SessionCall.id`.
    #[prost(uint64, tag = "1")]
    id: u64,
}

/// The request stream of a session.
pub(super) struct GrpcFraming {
    incoming: Streaming<Calls>,
    messages: MessageCounter,
    /// The client has asked for later limits. One that has not may take them for the first message.
    follows_limit: bool,
    final_status: Option<Status>,
}

impl GrpcFraming {
    /// `messages` counts the messages that are read.
    pub(super) fn new(request: Request<Streaming<Calls>>, messages: MessageCounter) -> Self {
        let follows_limit = request.metadata().contains_key(FOLLOWS_LIMIT);
        Self { incoming: request.into_inner(), messages, follows_limit, final_status: None }
    }
}

impl Framing for GrpcFraming {
    fn write_hello(&mut self, out: &mut ResponseFrames) {
        push_limit(limits::MAX_CALLS_PER_SESSION, out);
    }

    fn poll_read(&mut self, context: &mut Context<'_>, pending: &mut VecDeque<Bytes>) -> Poll<Received> {
        Poll::Ready(match ready!(self.incoming.poll_next_unpin(context)) {
            Some(Ok(Calls { calls })) => {
                self.messages.increment();
                pending.extend(calls);
                Received::Calls
            }
            Some(Err(status)) => {
                self.final_status = Some(from_decode_status(&status).map_or(status, Status::from));
                Received::End
            }
            None => Received::End,
        })
    }

    fn decode(&self, bytes: Bytes) -> Result<v1::SessionCall, Malformed> {
        v1::SessionCall::decode(bytes.clone()).map_err(|error| {
            let id = CallId::decode(bytes).ok().map(|CallId { id }| id);
            let subject = if id.is_some() { "the call" } else { "a call" };
            Malformed { id, error: ApiError::Body(format!("{subject} cannot be decoded: {error}")) }
        })
    }

    fn write_answer(&mut self, id: u64, result: CallResult, out: &mut ResponseFrames) {
        match result {
            Ok(answer) => push_answer(&v1::SessionAnswer { id, answer: Some(answer) }, out),
            Err(error) => self.write_refusal(id, &error, out),
        }
    }

    fn write_refusal(&mut self, id: u64, error: &ApiError, out: &mut ResponseFrames) {
        error.report();
        let failure = v1::session_answer::Answer::Failure(error.to_failure());
        push_answer(&v1::SessionAnswer { id, answer: Some(failure) }, out);
    }

    fn write_max_new_calls(&mut self, limit: u32, out: &mut ResponseFrames) {
        if self.follows_limit {
            push_limit(limit, out);
        }
    }

    fn announce_closing(&mut self, _: &mut ResponseFrames) -> bool {
        false
    }

    fn fail(&mut self, error: ApiError) {
        self.final_status = Some(error.to_status());
    }

    fn finish(&mut self, _: &mut ResponseFrames) -> Option<Status> {
        self.final_status.take()
    }
}

fn push_answer(answer: &v1::SessionAnswer, out: &mut ResponseFrames) {
    prost::encoding::message::encode(ANSWERS_TAG, answer, out.frame_for(answer.encoded_len()));
}

/// If frames are joined, the last limit counts.
fn push_limit(limit: u32, out: &mut ResponseFrames) {
    prost::encoding::uint32::encode(LIMIT_TAG, &limit, out.frame_for(0));
}

/// Decodes [`Calls`] and writes encoded frames.
#[derive(Clone, Copy, Debug)]
pub(super) struct SessionCodec;

impl Codec for SessionCodec {
    type Encode = BytesMut;
    type Decode = Calls;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for SessionCodec {
    type Item = BytesMut;
    type Error = Status;

    fn encode(&mut self, frame: BytesMut, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put(frame);
        Ok(())
    }
}

impl Decoder for SessionCodec {
    type Item = Calls;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Calls>, Status> {
        // One slice of the received buffer, so that its calls are slices too and nothing is copied.
        let bytes = from.copy_to_bytes(from.remaining());
        Calls::decode(bytes).map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_session_responses_and_none_is_too_large() {
        let answer = |id, bytes: usize| {
            let failure = v1::Failure { message: "m".repeat(bytes), ..v1::Failure::default() };
            v1::SessionAnswer { id, answer: Some(v1::session_answer::Answer::Failure(failure)) }
        };
        let mut frames = ResponseFrames::default();
        push_limit(limits::MAX_CALLS_PER_SESSION, &mut frames);
        let sizes =
            [10, limits::SESSION_FRAME_BYTES / 2, limits::SESSION_FRAME_BYTES / 2, limits::SESSION_FRAME_BYTES * 2, 1];
        for (id, bytes) in (1..).zip(sizes) {
            push_answer(&answer(id, bytes), &mut frames);
        }
        let encoded: Vec<BytesMut> = frames.take().collect();
        assert_eq!(frames.take().count(), 0);
        let decoded: Vec<v1::SessionResponse> =
            encoded.iter().map(|frame| v1::SessionResponse::decode(frame.as_ref()).expect("a frame decodes")).collect();
        assert_eq!(decoded.first().map(|first| first.max_in_flight), Some(limits::MAX_CALLS_PER_SESSION));
        let ids: Vec<Vec<u64>> =
            decoded.iter().map(|frame| frame.answers.iter().map(|answer| answer.id).collect()).collect();
        assert_eq!(ids, [vec![1, 2], vec![3], vec![4], vec![5]]);
        assert_eq!(decoded.into_iter().flat_map(|frame| frame.answers).next(), Some(answer(1, 10)));
    }

    #[test]
    fn a_request_is_split_into_calls_without_decoding_them() {
        let call = v1::SessionCall {
            id: 7,
            timeout_ms: 9,
            call: Some(v1::session_call::Call::Lookup(v1::LookupRequest::default())),
            ..v1::SessionCall::default()
        };
        let request = v1::SessionRequest { calls: vec![call.clone(), v1::SessionCall::default()] };
        let calls = Calls::decode(request.encode_to_vec().as_slice()).expect("the calls decode").calls;
        assert_eq!(v1::SessionCall::decode(calls[0].clone()), Ok(call));
        assert_eq!(calls.len(), 2);
        // A lookup whose tenant is not UTF-8.
        let garbage = Bytes::from_static(b"\x08\x2a\x7a\x04\x0a\x02\xff\xfe");
        assert!(v1::SessionCall::decode(garbage.clone()).is_err());
        assert_eq!(CallId::decode(garbage), Ok(CallId { id: 42 }));
    }
}
