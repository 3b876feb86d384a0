//! Keeps a socket open after the last response, until the client has closed its side (RFC 9112 section 9.6).
//!
//! A closed socket answers incoming bytes with a reset. That drops what the system has not sent yet, and fails the
//! client's next write, after which most clients read nothing more. Such bytes are common: the rest of a refused upload,
//! or the flow-control frames of an HTTP/2 client that still reads.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::time::timeout;

use crate::base::limits;

const READ_BYTES: usize = 16 * 1024;

/// Discards what the client sends, until it closes, is silent or has used up its time. The sending side of `stream` is
/// shut down already.
pub(super) async fn wait_for_client(mut stream: impl AsyncRead + Unpin) {
    let silence = Duration::from_millis(limits::CLOSE_SILENCE_MS);
    let mut discarded = vec![0; READ_BYTES];
    let discard = async { while matches!(timeout(silence, stream.read(&mut discarded)).await, Ok(Ok(1..))) {} };
    if timeout(Duration::from_millis(limits::BODY_TIMEOUT_MS), discard).await.is_err() {
        tracing::debug!("closing a connection whose client still sends");
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt as _, duplex};
    use tokio::time::sleep;

    use super::*;

    /// Whether the wait ends within the millisecond around `expected_ms`.
    async fn ends_after(expected_ms: u64, stream: impl AsyncRead + Unpin) -> bool {
        let mut wait = std::pin::pin!(wait_for_client(stream));
        timeout(Duration::from_millis(expected_ms - 1), wait.as_mut()).await.is_err()
            && timeout(Duration::from_millis(2), wait).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_ends_when_the_client_closes() {
        let (mut client, server) = duplex(100);
        let upload = async move {
            client.write_all(&[0; 100_000]).await.unwrap();
            sleep(Duration::from_millis(700)).await;
        };
        assert!(tokio::join!(ends_after(700, server), upload).0);
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_silent_client_is_limited() {
        let (_client, server) = duplex(100);
        assert!(ends_after(limits::CLOSE_SILENCE_MS, server).await);
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_client_that_keeps_sending_is_limited() {
        let (mut client, server) = duplex(100);
        let trickle = async move {
            while client.write_all(b"x").await.is_ok() {
                sleep(Duration::from_millis(700)).await;
            }
        };
        assert!(tokio::join!(ends_after(limits::BODY_TIMEOUT_MS, server), trickle).0);
    }
}
