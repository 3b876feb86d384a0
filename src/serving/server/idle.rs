//! Knows which HTTP/1.1 connections of a port wait for their next request. A full port closes the oldest of them, or clients
//! that leave their connections open would keep out those that have a request.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::base::clock::{self, Monotonic};

/// Since when a connection is idle, and its number.
type Position = (Monotonic, u64);
type Waiting = Arc<Mutex<BTreeMap<Position, Arc<Notify>>>>;

/// The idle connections of a port.
#[derive(Debug, Default)]
pub(super) struct IdleConnections {
    waiting: Waiting,
    accepted: u64,
}

/// What one connection is doing. Its socket, its service and the body of its response report to it.
#[derive(Debug)]
pub(super) struct Activity {
    waiting: Waiting,
    number: u64,
    state: Mutex<State>,
    close: Arc<Notify>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Busy,
    /// The HTTP library has the whole response, and may not have sent it yet.
    Answered,
    Idle(Position),
}

/// Belongs to a response, and reports its end when it is dropped.
#[derive(Debug)]
pub(super) struct Responding(pub(super) Arc<Activity>);

impl IdleConnections {
    /// Adds a connection. It is not idle before its first response.
    pub(super) fn add(&mut self) -> Arc<Activity> {
        self.accepted += 1;
        let (waiting, state) = (Arc::clone(&self.waiting), Mutex::new(State::Busy));
        Arc::new(Activity { waiting, number: self.accepted, state, close: Arc::default() })
    }

    /// Closes the connection that has been idle for the longest time, if that is since before `limit`. Returns whether
    /// there was one.
    pub(super) fn close_oldest(&self, limit: Option<Monotonic>) -> bool {
        let mut waiting = lock(&self.waiting);
        let oldest = waiting.first_entry().filter(|oldest| limit.is_none_or(|limit| oldest.key().0 < limit));
        oldest.map(|oldest| oldest.remove().notify_one()).is_some()
    }
}

impl Activity {
    /// Bytes of a request have arrived, or a request begins.
    pub(super) fn begin(&self) {
        if let State::Idle(position) = std::mem::replace(&mut *lock(&self.state), State::Busy) {
            lock(&self.waiting).remove(&position);
        }
    }

    /// The system has all that was written.
    pub(super) fn flushed(&self) {
        let mut state = lock(&self.state);
        if *state == State::Answered {
            let position = (clock::monotonic(), self.number);
            *state = State::Idle(position);
            lock(&self.waiting).insert(position, Arc::clone(&self.close));
        }
    }

    /// Returns when the port needs the connection's place.
    pub(super) async fn evicted(&self) {
        self.close.notified().await;
    }
}

impl Drop for Activity {
    fn drop(&mut self) {
        self.begin();
    }
}

impl Drop for Responding {
    fn drop(&mut self) {
        *lock(&self.0.state) = State::Answered;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn only_connections_that_have_sent_their_response_are_closed_and_the_oldest_first() {
        let mut port = IdleConnections::default();
        let [new, unsent, reused, ended, older, newer] = [(); 6].map(|()| port.add());
        new.flushed();
        drop(Responding(Arc::clone(&unsent)));
        for connection in [&reused, &ended, &older, &newer] {
            drop(Responding(Arc::clone(connection)));
            connection.flushed();
        }
        reused.begin();
        drop(ended);
        assert!(!port.close_oldest(Some(Monotonic::at(std::time::Duration::ZERO))), "a handshake is older");
        for connection in [older, newer] {
            assert!(connection.evicted().now_or_never().is_none());
            assert!(port.close_oldest(None));
            assert!(connection.evicted().now_or_never().is_some());
        }
        assert!(!port.close_oldest(None));
    }
}
