//! The base of a simulation: the time, the randomness and the disk that all code on its thread gets from the C library,
//! and turmoil's network below [`holdfast::machine`].
//!
//! This binary replaces functions of the C library, as a preloaded library would. So dependencies (hash maps, HTTP,
//! RocksDB) use the same clock and the same random sequence. On threads without a simulation, these functions behave as
//! usual.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use holdfast::base::platform::{Duplex, SimulatedConnections, SimulatedMachine, simulate};
use hyper_util::rt::TokioIo;
use rand::{Rng as _, RngExt as _};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tonic::transport::{Channel, Endpoint};
use turmoil::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use crate::http;
use crate::rng::SeededRng;

/// Wall-clock time at the beginning of a simulation, since the Unix epoch: the start of 2026.
const START_TIME: Duration = Duration::from_secs(1_767_225_600);
/// Monotonic time at the beginning: longer than any lease, so that none seems to end before the machine was started.
const UPTIME: Duration = Duration::from_secs(86_400);
/// Maximum number of connections that wait to be accepted.
const BACKLOG: usize = 64;

/// The synced content of sectors, by their offset.
type OldSectors = BTreeMap<u64, Vec<u8>>;

thread_local! {
    /// Time since the simulation of this thread began.
    static NOW: Cell<Option<Duration>> = const { Cell::new(None) };
    /// How far the wall clocks are ahead of that.
    static SKIPPED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// The error of each node's monotonic clock, in millionths.
    static RATES: RefCell<Vec<(tokio::runtime::Id, i32)>> = const { RefCell::new(Vec::new()) };
    /// State of this thread's random sequence.
    static RANDOM: Cell<Option<u64>> = const { Cell::new(None) };
    /// Whether the disks of this thread's simulation report logs as synced without syncing them.
    static LIES: Cell<bool> = const { Cell::new(false) };
    /// How long every sync of a log takes, if that is not random.
    static SYNC_DURATION: Cell<Option<Duration>> = const { Cell::new(None) };
    /// The same for single hosts.
    static SLOW_DISKS: RefCell<BTreeMap<String, Duration>> = const { RefCell::new(BTreeMap::new()) };
    /// How long the read of a key takes, for the hosts that have none in their cache.
    static SLOW_READS: RefCell<BTreeMap<String, Duration>> = const { RefCell::new(BTreeMap::new()) };
    /// For how long the processes of single hosts have stood still so far.
    static PAUSES: RefCell<BTreeMap<String, Duration>> = const { RefCell::new(BTreeMap::new()) };
    /// The name of each host that was started.
    static HOSTS: RefCell<Vec<(tokio::runtime::Id, String)>> = const { RefCell::new(Vec::new()) };
    /// The syncs of all logs so far.
    static SYNCS: Cell<u64> = const { Cell::new(0) };
    /// For each inode, the sectors that were overwritten since its last sync.
    static OVERWRITTEN: RefCell<BTreeMap<u64, OldSectors>> = const { RefCell::new(BTreeMap::new()) };
    /// The bytes so far on the connections from a client to a server, in both directions.
    static TRAFFIC: RefCell<BTreeMap<(IpAddr, IpAddr), usize>> = const { RefCell::new(BTreeMap::new()) };
    /// Pairs of a client and a server whose connections hang.
    static BLOCKED: RefCell<BTreeSet<(IpAddr, IpAddr)>> = const { RefCell::new(BTreeSet::new()) };
}

/// Length of each file at its last sync, by inode, for the files that simulations write.
static SYNCED: Mutex<BTreeMap<u64, u64>> = Mutex::new(BTreeMap::new());

/// Begins a simulation on this thread, which has to be a new one.
pub(super) fn reset(seed: u64) {
    RANDOM.set(Some(seed));
    at(Duration::ZERO);
    simulate(&Turmoil);
    http::simulate(|address| {
        Box::pin(async move {
            let stream: Box<dyn Duplex> = Box::new(turmoil::net::TcpStream::connect(address).await?);
            Ok(stream)
        })
    });
}

/// Sets the clocks of this thread.
pub(super) fn at(now: Duration) {
    NOW.set(Some(now));
}

/// Moves all wall clocks of this thread forward. Monotonic clocks and timers are not affected.
pub(super) fn skip(time: Duration) {
    SKIPPED.set(SKIPPED.get() + time);
}

/// Moves the monotonic clock of a host forward, so that all its running timers seem late.
pub(super) fn pause(host: String, time: Duration) {
    PAUSES.with_borrow_mut(|pauses| *pauses.entry(host).or_default() += time);
}

/// Sets the error of the monotonic clock of the node that starts here, in millionths.
pub(super) fn drift(millionths: i32) {
    let Ok(host) = tokio::runtime::Handle::try_current() else { return };
    RATES.with_borrow_mut(|rates| rates.push((host.id(), millionths)));
}

/// The error of the running node's monotonic clock, in millionths.
fn rate() -> i32 {
    let Ok(host) = tokio::runtime::Handle::try_current() else { return 0 };
    let of = |rates: &Vec<(tokio::runtime::Id, i32)>| {
        rates.iter().rev().find(|(id, _)| *id == host.id()).map(|(_, rate)| *rate)
    };
    RATES.with_borrow(of).unwrap_or_default()
}

/// A new random sequence, derived from that of this thread; `None` without a simulation.
fn next_generator() -> Option<SeededRng> {
    let mut sequence = SeededRng::new(RANDOM.get()?);
    let its = SeededRng::new(sequence.next_u64());
    RANDOM.set(Some(sequence.next_u64()));
    Some(its)
}

/// Lets every sync of a log take this long from now on.
pub(super) fn set_sync_duration(duration: Duration) {
    SYNC_DURATION.set(Some(duration));
}

/// Records the name of the host that starts here.
pub(super) fn name_host(name: String) {
    HOSTS.with_borrow_mut(|hosts| hosts.extend(tokio::runtime::Handle::try_current().map(|host| (host.id(), name))));
}

/// Lets every sync of one host's log take this long from now on.
pub(super) fn set_sync_duration_of(host: String, duration: Duration) {
    SLOW_DISKS.with_borrow_mut(|disks| disks.insert(host, duration));
}

/// Lets every read of a key on one host take this long from now on.
pub(super) fn set_read_duration_of(host: String, duration: Duration) {
    SLOW_READS.with_borrow_mut(|disks| disks.insert(host, duration));
}

/// The duration that is set for the running host.
fn own_duration(disks: &BTreeMap<String, Duration>) -> Option<Duration> {
    let running = tokio::runtime::Handle::try_current().ok()?.id();
    HOSTS.with_borrow(|hosts| {
        let (_, name) = hosts.iter().rfind(|(id, _)| *id == running)?;
        disks.get(name).copied()
    })
}

/// The syncs of all logs so far.
pub(super) fn syncs() -> u64 {
    SYNCS.get()
}

/// Sets whether the disks of this thread's simulation report logs as synced without syncing them.
pub(super) fn set_lying(lies: bool) {
    LIES.set(lies);
}

/// The length of a file that is certain to survive a power cut.
pub(super) fn synced(inode: u64) -> u64 {
    SYNCED.lock().unwrap_or_else(PoisonError::into_inner).get(&inode).copied().unwrap_or_default()
}

/// The sectors of a file that a power cut may reset.
pub(super) fn overwritten(inode: u64) -> OldSectors {
    OVERWRITTEN.with_borrow(|files| files.get(&inode).cloned().unwrap_or_default())
}

/// Makes all connections from one host to another hang, as a firewall does. Those in the other direction work.
pub(super) fn block_calls(from: String, to: String) {
    BLOCKED.with_borrow_mut(|blocked| blocked.insert((turmoil::lookup(from), turmoil::lookup(to))));
}

/// Lets new connections from one host to another work again.
pub(super) fn allow_calls(from: String, to: String) {
    BLOCKED.with_borrow_mut(|blocked| blocked.remove(&(turmoil::lookup(from), turmoil::lookup(to))));
}

/// The bytes so far on the connections from one host to another, in both directions.
pub(super) fn traffic(from: String, to: String) -> usize {
    let link = (turmoil::lookup(from), turmoil::lookup(to));
    TRAFFIC.with_borrow(|links| links.get(&link).copied().unwrap_or_default())
}

fn count_traffic(link: (IpAddr, IpAddr), bytes: usize) {
    TRAFFIC.with_borrow_mut(|links| *links.entry(link).or_default() += bytes);
}

/// Counts what a server sends on a connection.
#[derive(Debug)]
struct Meter {
    sent: OwnedWriteHalf,
    link: (IpAddr, IpAddr),
}

impl AsyncWrite for Meter {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.sent).poll_write(context, bytes))?;
        count_traffic(self.link, written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.sent).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.sent).poll_shutdown(context)
    }
}

/// What a server receives on a connection: nothing once its client is blocked.
#[derive(Debug)]
struct Firewall {
    received: OwnedReadHalf,
    link: (IpAddr, IpAddr),
}

impl AsyncRead for Firewall {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (is_blocked, before) = (BLOCKED.with_borrow(|blocked| blocked.contains(&self.link)), into.filled().len());
        loop {
            ready!(Pin::new(&mut self.received).poll_read(context, into))?;
            count_traffic(self.link, into.filled().len() - before);
            if !is_blocked || into.filled().len() == before {
                return Poll::Ready(Ok(()));
            }
            into.set_filled(before);
        }
    }
}

struct Turmoil;

impl SimulatedMachine for Turmoil {
    fn uptime(&self) -> Duration {
        let now = NOW.get().unwrap_or_default() + PAUSES.with_borrow(own_duration).unwrap_or_default();
        let rate = rate();
        let wrong = now / 1_000_000 * rate.unsigned_abs();
        if rate < 0 { UPTIME + now - wrong } else { UPTIME + now + wrong }
    }

    fn read_duration(&self) -> Duration {
        SLOW_READS.with_borrow(own_duration).unwrap_or_default()
    }

    fn next_sync_duration(&self) -> Duration {
        let mut random = next_generator().unwrap_or_else(|| SeededRng::new(0));
        let most_ms = if random.random_bool(0.02) { 60 } else { 4 };
        SYNCS.set(SYNCS.get() + 1);
        SLOW_DISKS
            .with_borrow(own_duration)
            .or(SYNC_DURATION.get())
            .unwrap_or_else(|| Duration::from_millis(random.random_range(0..most_ms)))
    }

    #[expect(clippy::disallowed_methods, reason = "the task ends with its listener")]
    fn listen(&self, address: SocketAddr) -> io::Result<SimulatedConnections> {
        let bound = turmoil::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).now_or_never();
        let listener = bound.ok_or(io::ErrorKind::WouldBlock)??;
        let (sender, receiver) = mpsc::channel(BACKLOG);
        tokio::spawn(async move {
            loop {
                let (stream, peer) = tokio::select! {
                    () = sender.closed() => return,
                    accepted = listener.accept() => match accepted {
                        Ok(accepted) => accepted,
                        Err(_) => return,
                    },
                };
                let Ok(here) = stream.local_addr() else { return };
                let (received, sent) = stream.into_split();
                let link = (peer.ip(), here.ip());
                let (received, sent) = (Firewall { received, link }, Meter { sent, link });
                let stream: Box<dyn Duplex> = Box::new(tokio::io::join(received, sent));
                if sender.send((stream, peer)).await.is_err() {
                    return;
                }
            }
        });
        Ok(receiver)
    }

    fn channel(&self, endpoint: &Endpoint) -> Channel {
        endpoint.connect_with_connector_lazy(tower::service_fn(|to: ::http::Uri| async move {
            let address = to.authority().and_then(|authority| authority.as_str().parse::<SocketAddr>().ok());
            let stream = turmoil::net::TcpStream::connect(address.ok_or(io::ErrorKind::InvalidInput)?).await?;
            io::Result::Ok(TokioIo::new(stream))
        }))
    }
}

#[expect(unsafe_code, reason = "functions of the C library can only be replaced with unsafe code")]
mod replaced {
    use std::ffi::{c_int, c_uint, c_void};
    use std::sync::PoisonError;

    use rand::Rng as _;

    use super::{LIES, NOW, OVERWRITTEN, SKIPPED, START_TIME, SYNCED, UPTIME, next_generator};
    use crate::damage::SECTOR;

    #[unsafe(no_mangle)]
    extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
        if length == 0 {
            // A library checks once in a process whether the function exists. That must not change the sequence.
            return 0;
        }
        let Some(mut random) = next_generator() else {
            // SAFETY: the caller's arguments are passed on unchanged.
            return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
        };
        // SAFETY: the caller guarantees that this many bytes may be written.
        random.fill_bytes(unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length) });
        length as isize
    }

    #[unsafe(no_mangle)]
    extern "C" fn clock_gettime(clock: libc::clockid_t, into: *mut libc::timespec) -> c_int {
        let since = match (NOW.get(), clock) {
            (None, _) | (_, libc::CLOCK_PROCESS_CPUTIME_ID | libc::CLOCK_THREAD_CPUTIME_ID) => {
                // SAFETY: the caller's arguments are passed on unchanged.
                return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, into) } as c_int;
            }
            (Some(now), libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE) => START_TIME + SKIPPED.get() + now,
            (Some(now), _) => UPTIME + now,
        };
        let shown = libc::timespec { tv_sec: since.as_secs() as i64, tv_nsec: i64::from(since.subsec_nanos()) };
        // SAFETY: the caller guarantees that there is room for the result.
        unsafe { into.write(shown) };
        0
    }

    /// Writes at an offset, and keeps what was there. Only segments of the log are written so, in whole sectors.
    #[unsafe(no_mangle)]
    extern "C" fn pwrite64(file: c_int, buffer: *const c_void, length: usize, offset: i64) -> isize {
        if NOW.get().is_some() {
            let mut old = vec![0_u8; length];
            // SAFETY: `old` has room for `length` bytes, and a struct of numbers may be all zeroes until it is written.
            let (read, inode) = unsafe {
                let mut found: libc::stat = std::mem::zeroed();
                libc::fstat(file, &raw mut found);
                (libc::pread(file, old.as_mut_ptr().cast(), length, offset), found.st_ino)
            };
            old.truncate(usize::try_from(read).unwrap_or_default());
            OVERWRITTEN.with_borrow_mut(|files| {
                for (offset, sector) in (offset as u64..).step_by(SECTOR).zip(old.chunks(SECTOR)) {
                    files.entry(inode).or_default().entry(offset).or_insert_with(|| sector.to_vec());
                }
            });
        }
        // SAFETY: the caller's arguments are passed on unchanged.
        unsafe { libc::syscall(libc::SYS_pwrite64, file, buffer, length, offset) as isize }
    }

    /// Syncs a file and records its length, unless it is a log and the disk is to lie.
    fn sync(call: libc::c_long, file: c_int) -> c_int {
        if LIES.get()
            && std::fs::read_link(format!("/proc/self/fd/{file}"))
                .is_ok_and(|path| call == libc::SYS_fdatasync && path.extension() == Some("seg".as_ref()))
        {
            return 0;
        }
        // SAFETY: `file` is an open file, and a struct of numbers may be all zeroes until it is written.
        let (done, inode, length) = unsafe {
            let mut found: libc::stat = std::mem::zeroed();
            let known = libc::fstat(file, &raw mut found) == 0;
            (libc::syscall(call, file) as c_int, known.then_some(found.st_ino), found.st_size as u64)
        };
        if let (0, Some(inode)) = (done, inode) {
            SYNCED.lock().unwrap_or_else(PoisonError::into_inner).insert(inode, length);
            if NOW.get().is_some() {
                OVERWRITTEN.with_borrow_mut(|files| files.remove(&inode));
            }
        }
        done
    }

    #[unsafe(no_mangle)]
    extern "C" fn fsync(file: c_int) -> c_int {
        sync(libc::SYS_fsync, file)
    }

    #[unsafe(no_mangle)]
    extern "C" fn fdatasync(file: c_int) -> c_int {
        sync(libc::SYS_fdatasync, file)
    }
}
