//! Sockets, threads, blocking work and the limit of open files: the parts of the operating system that a simulation
//! replaces.
//!
//! [`simulate`] replaces the real machine with a simulated one on the current thread. All nodes on that thread then run
//! as its tasks, in an order that a seed determines ([ADR 0016](../../docs/internals/adr/0016-simulation.md)).
//!
//! Clocks are in [`crate::base::clock`]. Files are not simulated: RocksDB uses real ones.

mod machine;
mod system_allocator;

use std::any::Any;
use std::cell::Cell;
use std::fmt::Debug;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener};
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinHandle};
use tonic::transport::{Channel, Endpoint};

pub(crate) use self::machine::{Machine, Memory};
pub(crate) use self::system_allocator::{limit_heaps, return_freed_memory};
use crate::base::limits;

/// A simulated machine.
pub trait SimulatedMachine: Sync {
    /// The time since its start.
    fn uptime(&self) -> Duration;
    /// The duration of the next disk sync.
    fn next_sync_duration(&self) -> Duration;
    /// How long it takes to read a key from the disk. With zero, every key counts as cached.
    fn read_duration(&self) -> Duration {
        Duration::ZERO
    }
    /// Listens on an address and returns its connections. The address is free again once the receiver is dropped.
    ///
    /// # Errors
    /// If the address is in use.
    fn listen(&self, address: SocketAddr) -> io::Result<SimulatedConnections>;
    /// Creates a channel that connects on first use.
    fn channel(&self, endpoint: &Endpoint) -> Channel;
}

/// Incoming simulated connections, each with the address of its client.
pub type SimulatedConnections = mpsc::Receiver<(Box<dyn Duplex>, SocketAddr)>;

/// A connection, in both directions.
pub trait Duplex: AsyncRead + AsyncWrite + Debug + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Debug + Send + Unpin> Duplex for S {}

thread_local! {
    static SIMULATED: Cell<Option<&'static dyn SimulatedMachine>> = const { Cell::new(None) };
}

/// Runs everything on this thread on a simulated machine from now on.
pub fn simulate(machine: &'static dyn SimulatedMachine) {
    SIMULATED.set(Some(machine));
}

/// The simulated machine of this thread, if there is one.
pub(crate) fn simulated_machine() -> Option<&'static dyn SimulatedMachine> {
    SIMULATED.get()
}

/// Raises the limit of open files to the maximum that the system allows. The usual soft limit of 1,024 is too low for
/// connections and tables.
///
/// # Errors
/// If the system refuses. The limit stays as it is.
pub fn raise_open_file_limit() -> io::Result<()> {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    Ok(())
}

/// How many files this process may have open.
#[must_use]
pub(crate) fn open_file_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Starts blocking work on a separate thread. In a simulation it is a task. It goes on if the future is dropped.
pub(crate) fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> BoxFuture<'static, Result<T, JoinError>> {
    let task = start_blocking(Box::new(move || Box::new(work())));
    Box::pin(async move { Ok(*task.await?.downcast::<T>().expect("the result is that of the work")) })
}

/// Like [`run_blocking`], for work that reads keys into the cache. A simulated machine lets it wait for its disk.
#[expect(clippy::disallowed_methods, reason = "the read outlives a caller that leaves, as on a real machine")]
pub(crate) async fn run_disk_read(work: Box<dyn FnOnce() + Send>) {
    let _read_again_anyway = match simulated_machine().map(SimulatedMachine::read_duration) {
        None => run_blocking(work).await,
        Some(duration) => tokio::spawn(tokio::time::sleep(duration).map(|()| work())).await,
    };
}

/// Like [`run_blocking`], for a future that computes or reads the disk for long between its waits. In a simulation the
/// caller's task runs it.
///
/// # Errors
/// If the work panics, or the runtime shuts down before it begins.
pub(crate) async fn run_blocking_future<T: Send + 'static>(work: BoxFuture<'static, T>) -> Result<T, JoinError> {
    match simulated_machine() {
        None => run_blocking(move || tokio::runtime::Handle::current().block_on(work)).await,
        Some(_) => Ok(work.await),
    }
}

/// Is not generic, since Tokio compiles its code for tasks three times for each type of work.
#[expect(clippy::disallowed_methods, reason = "the caller awaits the task, as on a real machine")]
fn start_blocking(work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>) -> JoinHandle<Box<dyn Any + Send>> {
    match simulated_machine() {
        None => tokio::task::spawn_blocking(work),
        Some(_) => tokio::spawn(async move { work() }),
    }
}

/// Long-running work on its own thread.
#[derive(Debug)]
pub(crate) enum DedicatedTask {
    /// A thread of a real machine.
    Thread(std::thread::JoinHandle<()>),
    /// A task of a simulated machine.
    Task(JoinHandle<()>),
}

impl DedicatedTask {
    /// Starts the work. It may wait for channels, but not use anything that needs a Tokio runtime.
    ///
    /// # Errors
    /// If the system cannot start a thread.
    #[expect(clippy::disallowed_methods, reason = "the owner joins the task")]
    pub(crate) fn start(name: &str, work: impl Future<Output = ()> + Send + 'static) -> io::Result<Self> {
        if simulated_machine().is_some() {
            return Ok(Self::Task(tokio::spawn(work)));
        }
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || block_on(work))?;
        Ok(Self::Thread(thread))
    }

    /// Waits until the work has ended. Returns `false` if it panicked.
    pub(crate) async fn join(self) -> bool {
        match self {
            Self::Thread(thread) => matches!(run_blocking(move || thread.join()).await, Ok(Ok(()))),
            Self::Task(task) => task.await.is_ok(),
        }
    }
}

/// Wakes the thread that runs a future.
struct ThreadWaker(std::thread::Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Runs a future to completion on this thread.
fn block_on(work: impl Future<Output = ()>) {
    let waker = Arc::new(ThreadWaker(std::thread::current())).into();
    let mut work = pin!(work);
    while work.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
        std::thread::park();
    }
}

/// Waits for the duration of a disk sync on a simulated machine. Returns at once on a real one.
pub(crate) async fn simulate_sync_delay() {
    if let Some(machine) = simulated_machine() {
        tokio::time::sleep(machine.next_sync_duration()).await;
    }
}

/// Creates a channel that connects on first use, and again after the connection broke.
#[must_use]
pub fn channel(endpoint: &Endpoint) -> Channel {
    match simulated_machine() {
        None => endpoint.connect_lazy(),
        Some(machine) => machine.channel(endpoint),
    }
}

/// Stands for the addresses of both ends of a Unix socket.
const UNIX_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// A port that does not listen yet. It refuses connections, so that callers turn to another node at once.
#[derive(Debug)]
pub(crate) struct BoundPort {
    /// `None` on a simulated machine.
    socket: Option<TcpSocket>,
    address: SocketAddr,
}

impl BoundPort {
    /// Binds an address.
    ///
    /// # Errors
    /// If the address does not belong to this machine, or another socket listens on it.
    pub(crate) fn bind(address: SocketAddr) -> io::Result<Self> {
        if simulated_machine().is_some() {
            return Ok(Self { socket: None, address });
        }
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Self { address: socket.local_addr()?, socket: Some(socket) })
    }

    /// The address, with the port that the system has chosen in place of 0.
    #[must_use]
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Begins to take connections.
    ///
    /// # Errors
    /// If another socket has begun to listen on the address meanwhile.
    pub(crate) fn listen(self) -> io::Result<Listener> {
        match (self.socket, simulated_machine()) {
            (Some(socket), _) => socket.listen(limits::LISTEN_BACKLOG).map(Listener::Tcp),
            (None, Some(machine)) => Ok(Listener::Simulated(machine.listen(self.address)?)),
            (None, None) => Err(io::ErrorKind::NetworkDown.into()),
        }
    }
}

/// A listening socket.
#[derive(Debug)]
pub(crate) enum Listener {
    /// A socket of a real machine.
    Tcp(TcpListener),
    /// A Unix socket.
    Unix(UnixListener),
    /// A socket of a simulated machine.
    Simulated(SimulatedConnections),
}

impl Listener {
    /// Waits for the next connection, and returns it with the client's address. Cancelling the wait loses no
    /// connection.
    ///
    /// # Errors
    /// If accepting fails. A later call may succeed.
    pub(crate) async fn accept(&mut self) -> io::Result<(Stream, SocketAddr)> {
        match self {
            Self::Tcp(listener) => listener.accept().await.map(|(stream, peer)| (Stream::Tcp(stream), peer)),
            Self::Unix(listener) => Ok((Stream::Other(Box::new(listener.accept().await?.0)), UNIX_ADDRESS)),
            Self::Simulated(connections) => {
                let (stream, peer) = connections.recv().await.ok_or(io::ErrorKind::NetworkDown)?;
                Ok((Stream::Other(stream), peer))
            }
        }
    }
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Self {
        Self::Tcp(listener)
    }
}

/// An accepted connection.
#[derive(Debug)]
pub(crate) enum Stream {
    /// A TCP connection of a real machine.
    Tcp(TcpStream),
    /// A connection with TLS, over a Unix socket, or of a simulated machine.
    Other(Box<dyn Duplex>),
}

impl Stream {
    /// Disables Nagle's algorithm, so that small messages are sent at once.
    ///
    /// # Errors
    /// If the system refuses. Small messages may then be delayed.
    pub(crate) fn set_nodelay(&self) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.set_nodelay(true),
            Self::Other(_) => Ok(()),
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_read(context, into),
            Self::Other(stream) => Pin::new(stream).poll_read(context, into),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Other(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            Self::Other(stream) => Pin::new(stream).poll_write_vectored(context, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Tcp(stream) => stream.is_write_vectored(),
            Self::Other(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_flush(context),
            Self::Other(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Other(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
