//! What differs between the kinds of sessions: how calls are read, and how answers are written.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use holdfast_client::proto::v1;
use tonic::Status;

use crate::base::limits;
use crate::serving::api::call_runner::CallResult;
use crate::serving::api::error::ApiError;

/// Bytes by which a frame grows: it holds tens of answers, and must not be copied for each.
const FRAME_GROWTH_BYTES: usize = 4 * 1024;

/// The format of a session's messages.
pub(super) trait Framing {
    /// Writes the first message, which has the limits.
    fn write_hello(&mut self, out: &mut ResponseFrames);

    /// Reads calls, and adds them to `pending` undecoded, so that a malformed one fails alone.
    fn poll_read(&mut self, context: &mut Context<'_>, pending: &mut VecDeque<Bytes>) -> Poll<Received>;

    /// Decodes one call.
    fn decode(&self, bytes: Bytes) -> Result<v1::SessionCall, Malformed>;

    /// Notes a call that starts. One [`Framing::write_answer`] follows, unless the client disconnects or the call
    /// starts again.
    fn begin(&mut self, _call: &v1::SessionCall) {}

    /// Writes the answer to a call that has started.
    fn write_answer(&mut self, id: u64, result: CallResult, out: &mut ResponseFrames);

    /// Writes the failure of a call that has not started. A running call may have the same id.
    fn write_refusal(&mut self, id: u64, error: &ApiError, out: &mut ResponseFrames);

    /// Tells the client how many new calls it may have in flight.
    fn write_max_new_calls(&mut self, limit: u32, out: &mut ResponseFrames);

    /// Announces the node's shutdown, if the format can. Returns whether calls are still read, until the client closes.
    fn announce_closing(&mut self, out: &mut ResponseFrames) -> bool;

    /// Notes why the session ends.
    fn fail(&mut self, error: ApiError);

    /// Writes what follows the last answer. Returns the status of a gRPC stream that has failed.
    fn finish(&mut self, out: &mut ResponseFrames) -> Option<Status>;
}

/// The result of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Received {
    /// More calls may follow.
    Calls,
    /// No more calls are read. The client still waits for its answers.
    End,
    /// The client has left.
    Disconnect,
}

/// A call that cannot be decoded.
#[derive(Debug)]
pub(in crate::serving::api) struct Malformed {
    /// Without it the call cannot be answered, and the session ends.
    pub(in crate::serving::api) id: Option<u64>,
    pub(in crate::serving::api) error: ApiError,
}

/// Encoded answers, in pieces of about [`limits::SESSION_FRAME_BYTES`].
#[derive(Debug, Default)]
pub(super) struct ResponseFrames {
    full: Vec<BytesMut>,
    full_bytes: usize,
    last: BytesMut,
}

impl ResponseFrames {
    /// The frame for a message of about this size: a new one if the last one would get too large.
    pub(super) fn frame_for(&mut self, bytes: usize) -> &mut BytesMut {
        if !self.last.is_empty() && self.last.len().saturating_add(bytes) > limits::SESSION_FRAME_BYTES {
            self.full_bytes = self.bytes();
            self.full.push(std::mem::take(&mut self.last));
        }
        // The reserve covers a tag and a length.
        self.last.reserve(bytes.saturating_add(16).max(FRAME_GROWTH_BYTES));
        &mut self.last
    }

    /// The bytes of all frames.
    pub(super) fn bytes(&self) -> usize {
        self.full_bytes.saturating_add(self.last.len())
    }

    /// Returns the frames, in order.
    pub(super) fn take(&mut self) -> impl Iterator<Item = BytesMut> {
        let last = std::mem::take(&mut self.last);
        self.full_bytes = 0;
        std::mem::take(&mut self.full).into_iter().chain((!last.is_empty()).then_some(last))
    }
}
