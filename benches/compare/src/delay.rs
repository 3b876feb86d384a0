//! A TCP proxy that delays bytes in both directions, as distance or a slow link does. Handshakes are not delayed.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

const READ_BYTES: usize = 64 * 1024;

/// A change applies to open connections too.
type RoundTrip = watch::Receiver<Duration>;

/// Connects the listener's clients with `target`, until it is dropped.
pub(crate) async fn serve(listener: TcpListener, target: SocketAddr, round_trip: RoundTrip) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        connections.spawn(connect(client, target, round_trip.clone()));
        while connections.try_join_next().is_some() {}
    }
}

async fn connect(client: TcpStream, target: SocketAddr, round_trip: RoundTrip) -> Result<()> {
    let server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_client, to_client), (from_server, to_server)) = (client.into_split(), server.into_split());
    tokio::try_join!(copy(from_client, to_server, &round_trip), copy(from_server, to_client, &round_trip)).map(drop)
}

async fn copy(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, round_trip: &RoundTrip) -> Result<()> {
    let (sender, mut in_flight) = mpsc::unbounded_channel();
    let read = async move {
        let mut buffer = BytesMut::with_capacity(READ_BYTES);
        while from.read_buf(&mut buffer).await? > 0 {
            sender.send((Instant::now() + *round_trip.borrow() / 2, buffer.split()))?;
            buffer.reserve(READ_BYTES / 2);
        }
        anyhow::Ok(())
    };
    let write = async move {
        while let Some((due, bytes)) = in_flight.recv().await {
            // A timer waits for the next millisecond, even if its time has come.
            if due > Instant::now() {
                sleep_until(due).await;
            }
            to.write_all(&bytes).await?;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(read, write).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_echo_takes_the_current_round_trip_and_ends_with_its_connection() {
        let round_trip = Duration::from_millis(50);
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (proxy, echo) = (bind().await, bind().await);
        let mut client = TcpStream::connect(proxy.local_addr().unwrap()).await.unwrap();
        let setting = watch::Sender::new(Duration::ZERO);
        tokio::spawn(serve(proxy, echo.local_addr().unwrap(), setting.subscribe()));
        tokio::spawn(async move {
            let (mut from, mut to) = echo.accept().await.unwrap().0.into_split();
            tokio::io::copy(&mut from, &mut to).await
        });
        client.write_u8(1).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 1);
        setting.send_replace(round_trip);
        let (start, mut echoed) = (Instant::now(), String::new());
        client.write_all(b"order").await.unwrap();
        client.shutdown().await.unwrap();
        client.read_to_string(&mut echoed).await.unwrap();
        assert_eq!(echoed, "order");
        assert!(start.elapsed() >= round_trip);
    }
}
