//! Calls whose answer, a stored response, was ready while the session had no room to send it.
//!
//! A thousand calls may wait for one large response, and a client may read nothing. So such an answer is dropped, and its
//! call runs again when there is room, which a read can. The room is then set aside, so no call runs a third time.

use std::collections::VecDeque;

use bytes::Bytes;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::session_answer::Answer;

use crate::base::clock::Monotonic;
use crate::serving::api::call_runner::CallResult;

/// A call that has to run again.
pub(super) struct DeferredCall {
    pub(super) message: Bytes,
    /// Its timeout still counts from here.
    pub(super) received: Monotonic,
    pub(super) answer_bytes: usize,
}

/// The deferred calls of a session.
#[derive(Default)]
pub(super) struct Deferred {
    pub(super) calls: VecDeque<DeferredCall>,
    /// The room that is set aside for those that run again.
    pub(super) promised_bytes: usize,
}

/// The size of an answer that only returns a stored response or delivery. `None` for any other.
pub(super) fn stored_bytes(result: &CallResult) -> Option<usize> {
    let envelope = if let Ok(
        Answer::Reserve(v1::ReserveResponse { outcome: Some(v1::reserve_response::Outcome::Replay(replay)), .. })
        | Answer::Peek(v1::PeekResponse { outcome: Some(v1::peek_response::Outcome::Replay(replay)), .. }),
    ) = result
    {
        &replay.envelope
    } else if let Ok(Answer::Lookup(v1::LookupResponse { record: Some(record), .. })) = result {
        if let Some(delivery) = &record.delivery {
            return Some(prost::Message::encoded_len(delivery));
        }
        &record.envelope
    } else {
        return None;
    };
    envelope.as_ref().map(prost::Message::encoded_len)
}
