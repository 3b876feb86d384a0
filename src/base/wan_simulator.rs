//! Simulated network between regions: TCP proxies that delay bytes or hold them back.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::base::clock::{self, Monotonic, Pacer};

/// Bytes of one read, and how many reads may be in flight in one direction: enough for 1 GiB/s over 80 ms.
const CHUNK_BYTES: usize = 64 * 1024;
const MAX_CHUNKS_IN_FLIGHT: usize = 1_024;

/// Pause after a connection could not be accepted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The properties of one direction.
#[derive(Clone, Debug)]
pub struct LinkProperties {
    /// The latency.
    pub delay: Duration,
    /// How long each read occupies the link, which limits its bandwidth. `None` holds all bytes back until it changes.
    pub transmission_time: watch::Receiver<Option<Duration>>,
}

impl LinkProperties {
    /// A link with this latency, unlimited bandwidth and no interruptions.
    #[must_use]
    pub fn with_delay(delay: Duration) -> Self {
        Self { delay, transmission_time: watch::channel(Some(Duration::ZERO)).1 }
    }
}

/// A proxy to a node of another region. Dropping it closes its connections.
#[derive(Debug)]
pub struct WanProxy {
    /// The address on which it listens.
    pub address: SocketAddr,
    _task: JoinSet<()>,
}

impl WanProxy {
    /// Creates a proxy to an address, with this latency in each direction.
    ///
    /// # Errors
    /// If no port is free.
    pub fn with_delay(target: SocketAddr, delay: Duration) -> io::Result<Self> {
        let from = std::net::TcpListener::bind("127.0.0.1:0")?;
        Self::with_links(from, target, move |_| [LinkProperties::with_delay(delay), LinkProperties::with_delay(delay)])
    }

    /// Creates a proxy from a listener to an address. `links` returns the properties of both directions for the address
    /// of a client. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// If the listener cannot be used.
    pub fn with_links(
        from: std::net::TcpListener,
        target: SocketAddr,
        links: impl Fn(IpAddr) -> [LinkProperties; 2] + Send + 'static,
    ) -> io::Result<Self> {
        from.set_nonblocking(true)?;
        let listener = TcpListener::from_std(from)?;
        let address = listener.local_addr()?;
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let Ok((stream, peer)) = listener.accept().await else {
                    // For example because of too many open files, which may pass.
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                };
                while connections.try_join_next().is_some() {}
                let links = links(peer.ip());
                connections.spawn(async move {
                    // A broken connection is closed on both sides, and its user connects again.
                    let _ended = proxy_connection(stream, target, links).await;
                });
            }
        });
        Ok(Self { address, _task: task })
    }
}

async fn proxy_connection(
    mut near: TcpStream,
    target: SocketAddr,
    [there, back]: [LinkProperties; 2],
) -> io::Result<()> {
    let mut far = TcpStream::connect(target).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let ((from_near, to_near), (from_far, to_far)) = (near.split(), far.split());
    tokio::try_join!(copy_delayed(from_near, to_far, there), copy_delayed(from_far, to_near, back))?;
    Ok(())
}

/// Copies bytes in one direction, each after the latency of the link.
async fn copy_delayed(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut link: LinkProperties,
) -> io::Result<()> {
    let (sender, mut receiver) = mpsc::channel::<(Monotonic, Bytes)>(MAX_CHUNKS_IN_FLIGHT);
    let (delay, pacer) = (link.delay, Pacer::new()?);
    let read = async move {
        loop {
            let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
            if from.read_buf(&mut chunk).await? == 0 {
                return Ok(());
            }
            // The writing side has ended, and returns its own error.
            if sender.send((clock::monotonic().plus(delay), chunk.freeze())).await.is_err() {
                return io::Result::Ok(());
            }
        }
    };
    let write = async move {
        while let Some((due, chunk)) = receiver.recv().await {
            pacer.until(due).await?;
            let busy = link.transmission_time.wait_for(Option::is_some).await.map(|busy| *busy);
            let Ok(Some(busy)) = busy else { return Err(io::ErrorKind::ConnectionAborted.into()) };
            if !busy.is_zero() {
                pacer.until(clock::monotonic().plus(busy)).await?;
            }
            to.write_all(&chunk).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(read, write)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_chunk_waits_for_the_previous_one() -> io::Result<()> {
        const BUSY: Duration = Duration::from_millis(20);
        let (sender, busy) = watch::channel(None);
        let sent = [0; 3 * CHUNK_BYTES];
        let mut got = Vec::new();
        let begun = clock::monotonic();
        let carried =
            copy_delayed(&sent[..], &mut got, LinkProperties { delay: Duration::ZERO, transmission_time: busy });
        let opened = async {
            tokio::time::sleep(BUSY).await;
            sender.send_replace(Some(BUSY));
        };
        tokio::join!(carried, opened).0?;
        assert!(got == sent && clock::monotonic().since(begun) >= BUSY * 4);
        Ok(())
    }

    #[tokio::test]
    async fn a_round_trip_takes_twice_the_delay() -> io::Result<()> {
        const DELAY: Duration = Duration::from_millis(5);
        let echo = TcpListener::bind("127.0.0.1:0").await?;
        let proxy = WanProxy::with_delay(echo.local_addr()?, DELAY)?;
        let mut near = TcpStream::connect(proxy.address).await?;
        let (mut far, _) = echo.accept().await?;
        let mut least = Duration::MAX;
        // The machine may be busy at times, so only the shortest round trip counts.
        for _ in 0..200 {
            let begun = clock::monotonic();
            near.write_all(&[1]).await?;
            far.read_u8().await?;
            far.write_all(&[1]).await?;
            near.read_u8().await?;
            least = least.min(clock::monotonic().since(begun));
        }
        assert!(least >= DELAY * 2 && least < DELAY * 2 + Duration::from_millis(1), "{least:?}");
        Ok(())
    }

    #[tokio::test]
    async fn all_bytes_arrive_after_the_delay() -> io::Result<()> {
        const DELAY: Duration = Duration::from_millis(30);
        let echo = TcpListener::bind("127.0.0.1:0").await?;
        let proxy = WanProxy::with_delay(echo.local_addr()?, DELAY)?;
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let (mut stream, _) = echo.accept().await?;
            let (mut from, mut to) = stream.split();
            tokio::io::copy(&mut from, &mut to).await
        });
        let sent: Vec<u8> = (0..300_000_u32).map(|number| number as u8).collect();
        let begun = clock::monotonic();
        let mut stream = TcpStream::connect(proxy.address).await?;
        let (mut from, mut to) = stream.split();
        let mut got = Vec::new();
        let (written, read) = tokio::join!(
            async {
                to.write_all(&sent).await?;
                to.shutdown().await
            },
            from.read_to_end(&mut got)
        );
        written?;
        read?;
        assert!(got == sent && clock::monotonic().since(begun) >= DELAY * 2);
        Ok(())
    }
}
