//! Idle connections to upstreams, each of which serves one request at a time.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use http::uri::Authority;
use hyper::rt::Executor as _;
use hyper_util::rt::TokioExecutor;

use crate::base::clock::{Monotonic, monotonic};

/// A connection of either HTTP version.
pub(super) trait PooledConnection: Send + 'static {
    fn is_closed(&self) -> bool;
}

#[derive(Debug)]
pub(super) struct ConnectionPool<C> {
    idle: Mutex<IdleConnections<C>>,
    idle_timeout: Duration,
    /// Maximum number of idle connections to one address.
    max_idle: usize,
}

#[derive(Debug)]
struct IdleConnections<C> {
    connections: HashMap<Authority, Vec<(C, Monotonic)>>,
    /// Whether a task that closes expired connections is running.
    is_sweeping: bool,
}

impl<C: PooledConnection> ConnectionPool<C> {
    pub(super) fn new(idle_timeout: Duration, max_idle: usize) -> Arc<Self> {
        let idle = Mutex::new(IdleConnections { connections: HashMap::new(), is_sweeping: false });
        Arc::new(Self { idle, idle_timeout, max_idle })
    }

    /// Takes an idle connection that has not expired. An upstream may close an older one while a request is on its way.
    pub(super) fn take(&self, authority: &Authority) -> Option<C> {
        let (mut idle, now) = (self.lock_idle(), monotonic());
        let connections = idle.connections.get_mut(authority)?;
        // Takes the newest one, so that the others can expire.
        let mut newest_first = std::iter::from_fn(|| connections.pop());
        newest_first
            .find(|(connection, since)| self.is_usable(connection, *since, now))
            .map(|(connection, _)| connection)
    }

    pub(super) fn put(self: Arc<Self>, authority: Authority, connection: C) {
        let mut idle = self.lock_idle();
        let connections = idle.connections.entry(authority).or_default();
        if connections.len() >= self.max_idle {
            return;
        }
        connections.push((connection, monotonic()));
        if !std::mem::replace(&mut idle.is_sweeping, true) {
            TokioExecutor::new().execute(Arc::clone(&self).sweep());
        }
    }

    /// Closes expired connections until the pool is empty.
    async fn sweep(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.idle_timeout).await;
            let (mut idle, now) = (self.lock_idle(), monotonic());
            idle.connections.retain(|_, connections| {
                connections.retain(|(connection, since)| self.is_usable(connection, *since, now));
                !connections.is_empty()
            });
            if idle.connections.is_empty() {
                idle.is_sweeping = false;
                return;
            }
        }
    }

    fn is_usable(&self, connection: &C, since: Monotonic, now: Monotonic) -> bool {
        !connection.is_closed() && now.since(since) < self.idle_timeout
    }

    fn lock_idle(&self) -> MutexGuard<'_, IdleConnections<C>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
