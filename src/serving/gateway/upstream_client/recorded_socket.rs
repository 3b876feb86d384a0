//! Socket of an HTTP/1.1 connection to an upstream. It records what the HTTP library does not report: whether any byte
//! of the current request was written, and the head of the response as it arrived.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use holdfast_client::tls::{ConnectError, Socket};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::base::limits::MAX_RESPONSE_HEAD_BYTES;

/// A socket that keeps an `ExchangeRecord`.
///
/// A service may answer before it has read the whole request, and close the connection. Writes then fail, while the
/// response can still be read. The HTTP library stops at the first failed write, so this socket discards further data
/// instead, and the reading side decides: it ends with the response, or with an error.
#[derive(Debug)]
pub(super) struct RecordedSocket {
    stream: Box<dyn Socket>,
    is_tls: bool,
    /// Whether the upstream has sent data, which proves that it has accepted the handshake.
    is_accepted: bool,
    record: ExchangeRecord,
}

/// Data about the current request of a connection.
#[derive(Clone, Debug, Default)]
pub(super) struct ExchangeRecord(Arc<Mutex<ExchangeState>>);

#[derive(Debug, Default)]
struct ExchangeState {
    written: bool,
    write_failed: bool,
    /// The first bytes received; `None` after they were taken.
    received: Option<Vec<u8>>,
    certificate_refusal: Option<ConnectError>,
}

impl ExchangeRecord {
    /// Resets the record for a new request, the only one on the connection.
    pub(super) fn begin(&self) {
        let mut state = self.state();
        (state.written, state.write_failed, state.received) = (false, false, Some(Vec::new()));
    }

    /// Returns true if any byte of the request was written.
    pub(super) fn is_written(&self) -> bool {
        self.state().written
    }

    /// Returns the first bytes of the response, which begin with its head, and stops recording.
    pub(super) fn take_received(&self) -> Vec<u8> {
        self.state().received.take().unwrap_or_default()
    }

    /// Returns the upstream's refusal of the gateway's certificate. In TLS 1.3 it may arrive after the request was
    /// written, which the upstream has then not read.
    pub(super) fn take_certificate_refusal(&self) -> Option<ConnectError> {
        self.state().certificate_refusal.take()
    }

    fn state(&self) -> MutexGuard<'_, ExchangeState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the result of a write for the HTTP library. If the connection fails after earlier bytes were written,
    /// all `length` bytes count as written.
    fn after_write(&self, result: io::Result<usize>, length: usize) -> io::Result<usize> {
        let mut state = self.state();
        match result {
            Ok(count) => {
                state.written |= count > 0;
                Ok(count)
            }
            Err(error) if state.written => {
                tracing::debug!(%error, "an upstream closed the connection during the request: reading its response");
                state.write_failed = true;
                Ok(length)
            }
            Err(error) => Err(error),
        }
    }
}

impl RecordedSocket {
    pub(super) fn new(stream: Box<dyn Socket>, is_tls: bool, record: ExchangeRecord) -> Self {
        Self { stream, is_tls, is_accepted: false, record }
    }

    /// A TLS write that fails may have sent some of its records, so the attempt counts.
    fn before_write(&self) {
        if self.is_tls {
            self.record.state().written = true;
        }
    }

    fn discards_writes(&self) -> bool {
        self.record.state().write_failed
    }
}

impl AsyncRead for RecordedSocket {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        if let Err(error) = ready!(Pin::new(&mut self.stream).poll_read(context, into)) {
            if !self.is_accepted
                && let Some(refusal) = ConnectError::refused_certificate(&error)
            {
                self.record.state().certificate_refusal = Some(refusal);
            }
            return Poll::Ready(Err(error));
        }
        self.is_accepted = true;
        let bytes = into.filled().get(before..).unwrap_or_default();
        let mut state = self.record.state();
        if bytes.is_empty() && state.write_failed {
            // The connection was reset, which the failed write has already consumed. The HTTP library could take a
            // regular end for the end of a body without a length.
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if let Some(received) = &mut state.received {
            let room = MAX_RESPONSE_HEAD_BYTES.saturating_sub(received.len());
            received.extend_from_slice(bytes.get(..room).unwrap_or(bytes));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for RecordedSocket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.discards_writes() {
            return Poll::Ready(Ok(bytes.len()));
        }
        self.before_write();
        let result = ready!(Pin::new(&mut self.stream).poll_write(context, bytes));
        Poll::Ready(self.record.after_write(result, bytes.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = slices.iter().map(|slice| slice.len()).sum();
        if self.discards_writes() {
            return Poll::Ready(Ok(length));
        }
        self.before_write();
        let result = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, slices));
        Poll::Ready(self.record.after_write(result, length))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.discards_writes() {
            return Poll::Ready(Ok(()));
        }
        // TLS writes buffered data here.
        let result = ready!(Pin::new(&mut self.stream).poll_flush(context));
        Poll::Ready(self.record.after_write(result.map(|()| 0), 0).map(drop))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
