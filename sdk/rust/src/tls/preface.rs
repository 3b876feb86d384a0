//! Confirms that a server accepts a new HTTP/2 connection, before a request is written on it.
//!
//! The HTTP library writes requests without waiting for the server. A refused client certificate, or plaintext on a TLS
//! port, would then look like a connection that broke during a request, whose outcome is unknown.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};

use super::Socket;

/// The first bytes of every client (RFC 9113 section 3.4).
const CLIENT_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// How long to wait for the server. One that waits for the client's settings first is then used unconfirmed.
const SERVER_PREFACE_WAIT: Duration = Duration::from_secs(1);

/// Writes the start of the client's preface, and waits for the first byte of the server's. Returns a socket on which an
/// HTTP/2 client starts as on a new one.
///
/// # Errors
/// If the server closes the connection, or responds in another protocol.
pub async fn exchange_prefaces(mut socket: impl Socket) -> io::Result<Box<dyn Socket>> {
    let written = socket.write_all(CLIENT_PREFACE).await.and(socket.flush().await);
    // A failed read comes first, because it has the alert of the server.
    let unread = tokio::time::timeout(SERVER_PREFACE_WAIT, socket.read_u8()).await.ok().transpose()?;
    written?;
    // The first byte of a server is the highest of the length of a small frame.
    if unread.is_some_and(|byte| byte != 0) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the server does not respond in HTTP/2"));
    }
    Ok(Box::new(PrefacedSocket { socket, unread, bytes_to_skip: CLIENT_PREFACE.len() }))
}

#[derive(Debug)]
struct PrefacedSocket<S> {
    socket: S,
    /// The first byte of the server, until the HTTP library has read it.
    unread: Option<u8>,
    /// Bytes of the preface that the HTTP library has yet to write, and that the server has already.
    bytes_to_skip: usize,
}

impl<S: Socket> AsyncRead for PrefacedSocket<S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Some(byte) = self.unread.take_if(|_| into.remaining() > 0) {
            into.put_slice(&[byte]);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.socket).poll_read(context, into)
    }
}

impl<S: Socket> AsyncWrite for PrefacedSocket<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.bytes_to_skip == 0 {
            return Pin::new(&mut self.socket).poll_write_vectored(context, slices);
        }
        let skipped = self.bytes_to_skip.min(slices.iter().map(|slice| slice.len()).sum());
        self.bytes_to_skip -= skipped;
        Poll::Ready(Ok(skipped))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
