//! The framing of a session in JSON: one object in each line, on an upgraded connection. The objects are those of
//! [`session_messages`].

use std::collections::{HashMap, VecDeque};
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::StreamExt as _;
use holdfast_client::proto::v1;
use serde::Serialize;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::time::{Sleep, sleep};
use tonic::Status;

use super::framing::{Framing, Malformed, Received, ResponseFrames};
use super::send_queue::SendStream;
use crate::base::clock::{self, Monotonic};
use crate::base::hashing::KeyedHasher;
use crate::base::limits;
use crate::base::telemetry::metrics;
use crate::router::Router;
use crate::serving::api::call_runner::CallResult;
use crate::serving::api::error::ApiError;
use crate::serving::api::http::session_messages::{self, AnswerLine};
use crate::serving::api::request_body::{BufferedBytes, BufferedShare};

/// Room for one read: a record of TLS.
const READ_BYTES: usize = 16 * 1024;
/// A usual answer. A larger one makes its frame grow.
const ANSWER_BYTES: usize = 512;
const IDLE: Duration = Duration::from_millis(limits::IDLE_CONNECTION_MS);

/// Returns the framing of a connection, and the future that writes the session's answers to it.
pub(super) fn open<C: AsyncRead + AsyncWrite>(
    connection: C,
    answers: SendStream,
    router: Router,
    buffered: BufferedBytes,
) -> (JsonFraming<C>, impl Future<Output = ()>) {
    let (reader, writer) = tokio::io::split(connection);
    let framing = JsonFraming {
        reader,
        lines: LineSplitter::default(),
        unfinished: BufferedShare::new(buffered),
        router,
        lookups: HashMap::default(),
        active_at: clock::monotonic(),
        idle_limit: IDLE,
        idle_timer: Box::pin(sleep(IDLE)),
        failure: None,
    };
    (framing, async {
        // Dropping the answers tells the session that its client is gone.
        if let Err(error) = write_all(answers, writer).await {
            tracing::debug!(%error, "cannot write the answers of a session");
        }
    })
}

/// The reading side of a session in JSON.
pub(super) struct JsonFraming<C> {
    reader: ReadHalf<C>,
    lines: LineSplitter,
    /// The bytes of the line that has not ended. Without it, each stalled client could keep 2 MiB of the node's memory.
    unfinished: BufferedShare,
    router: Router,
    /// The running lookups. Their answers repeat tenant and key.
    lookups: HashMap<u64, v1::LookupRequest, KeyedHasher>,
    /// When the last call was read or answered.
    active_at: Monotonic,
    idle_limit: Duration,
    /// Ends the session of a client that has vanished, or that never finishes its line.
    idle_timer: Pin<Box<Sleep>>,
    failure: Option<ApiError>,
}

impl<C> JsonFraming<C> {
    fn poll_idle(&mut self, context: &mut Context<'_>) -> Poll<Received> {
        loop {
            ready!(self.idle_timer.as_mut().poll(context));
            let left = self.active_at.plus(self.idle_limit).since(clock::monotonic());
            if left.is_zero() {
                return Poll::Ready(Received::End);
            }
            self.idle_timer.set(sleep(left));
        }
    }
}

impl<C: AsyncRead> Framing for JsonFraming<C> {
    fn write_hello(&mut self, out: &mut ResponseFrames) {
        let (all, new) = (limits::MAX_CALLS_PER_SESSION, limits::MAX_NEW_CALLS_PER_SESSION);
        write_line(&json!({ "max_in_flight": all, "max_new_calls": new }), out);
    }

    fn poll_read(&mut self, context: &mut Context<'_>, pending: &mut VecDeque<Bytes>) -> Poll<Received> {
        self.lines.buffer.reserve(READ_BYTES);
        let read = pin!(self.reader.read_buf(&mut self.lines.buffer)).poll(context);
        let Poll::Ready(read) = read else { return self.poll_idle(context) };
        if !matches!(read, Ok(1..)) {
            return Poll::Ready(Received::Disconnect);
        }
        let split = self.lines.split_into(pending);
        if !pending.is_empty() {
            self.active_at = clock::monotonic();
        }
        self.failure = split.err();
        if self.failure.is_none() && !self.unfinished.set(self.lines.buffer.len()) {
            metrics::count_overload(metrics::Overload::Messages);
            self.failure = Some(ApiError::TooManyMessages);
        }
        if self.failure.is_some() {
            // The session may last for as long as its client does not read its answers.
            self.lines = LineSplitter::default();
            self.unfinished.set(0);
        }
        Poll::Ready(if self.failure.is_some() { Received::End } else { Received::Calls })
    }

    fn decode(&self, bytes: Bytes) -> Result<v1::SessionCall, Malformed> {
        session_messages::parse_call(&bytes)
    }

    fn begin(&mut self, call: &v1::SessionCall) {
        if let Some(v1::session_call::Call::Lookup(lookup)) = &call.call {
            self.lookups.insert(call.id, lookup.clone());
        }
    }

    fn write_answer(&mut self, id: u64, result: CallResult, out: &mut ResponseFrames) {
        self.active_at = clock::monotonic();
        let lookup = self.lookups.remove(&id);
        match result.and_then(|answer| AnswerLine::of_outcome(id, answer, lookup.as_ref(), &self.router)) {
            Ok(line) => write_line(&line, out),
            Err(error) => self.write_refusal(id, &error, out),
        }
    }

    fn write_refusal(&mut self, id: u64, error: &ApiError, out: &mut ResponseFrames) {
        error.report();
        write_line(&AnswerLine::of_failure(Some(id), error), out);
    }

    fn write_max_new_calls(&mut self, limit: u32, out: &mut ResponseFrames) {
        write_line(&json!({ "max_new_calls": limit }), out);
    }

    /// The client closes when its callers have their answers. If the node did, all calls on their way would be lost together.
    fn announce_closing(&mut self, out: &mut ResponseFrames) -> bool {
        write_line(&json!({ "closing": true }), out);
        self.idle_limit = Duration::from_millis(limits::CLOSE_SILENCE_MS);
        self.idle_timer.set(sleep(Duration::ZERO));
        true
    }

    fn fail(&mut self, error: ApiError) {
        self.failure = Some(error);
    }

    fn finish(&mut self, out: &mut ResponseFrames) -> Option<Status> {
        if let Some(error) = self.failure.take() {
            error.report();
            write_line(&AnswerLine::of_failure(None, &error), out);
        }
        None
    }
}

/// Splits received bytes into lines.
#[derive(Debug, Default)]
struct LineSplitter {
    buffer: BytesMut,
    /// So many bytes of the buffer have no line feed. Searching them again would make a long line cost its square.
    searched: usize,
}

impl LineSplitter {
    /// Moves the complete lines that are not blank to `lines`. Fails at one that is too long, without waiting for its end.
    fn split_into(&mut self, lines: &mut VecDeque<Bytes>) -> Result<(), ApiError> {
        loop {
            let end = self.buffer.get(self.searched..).and_then(|rest| memchr::memchr(b'\n', rest));
            self.searched = end.map_or(self.buffer.len(), |end| self.searched + end);
            if self.searched > limits::MAX_HTTP_BODY_BYTES {
                return Err(ApiError::BodyTooLarge { most_bytes: limits::MAX_HTTP_BODY_BYTES });
            }
            if end.is_none() {
                return Ok(());
            }
            let line = self.buffer.split_to(std::mem::take(&mut self.searched) + 1);
            if !line.trim_ascii().is_empty() {
                lines.push_back(line.freeze());
            }
        }
    }
}

fn write_line(message: &impl Serialize, out: &mut ResponseFrames) {
    let frame = out.frame_for(ANSWER_BYTES);
    serde_json::to_writer(frame.writer(), message).expect("a message has only text as keys, and the frame grows");
    frame.put_u8(b'\n');
}

async fn write_all<C: AsyncWrite>(mut answers: SendStream, mut writer: WriteHalf<C>) -> io::Result<()> {
    while let Some(Ok(frame)) = answers.next().await {
        writer.write_all(&frame).await?;
        writer.flush().await?;
    }
    writer.shutdown().await
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn lines_do_not_depend_on_how_their_bytes_arrive(pieces in vec("[ab \r\n]{0,9}", 0..20)) {
            let (mut splitter, mut lines) = (LineSplitter::default(), VecDeque::new());
            for piece in &pieces {
                splitter.buffer.extend_from_slice(piece.as_bytes());
                splitter.split_into(&mut lines).unwrap();
            }
            let all = pieces.concat();
            let expected = all.split_inclusive('\n').filter(|line| line.ends_with('\n') && !line.trim().is_empty());
            prop_assert_eq!(Vec::from(lines), expected.map(str::as_bytes).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_line_is_refused_as_soon_as_it_is_too_long_and_those_before_it_are_kept() {
        let longest = "x".repeat(limits::MAX_HTTP_BODY_BYTES);
        let (mut splitter, mut lines) = (LineSplitter::default(), VecDeque::new());
        splitter.buffer.extend_from_slice(format!("{longest}\n{longest}").as_bytes());
        assert!(splitter.split_into(&mut lines).is_ok());
        splitter.buffer.put_u8(b'x');
        assert!(splitter.split_into(&mut lines).is_err());
        assert_eq!(lines.len(), 1);
    }
}
