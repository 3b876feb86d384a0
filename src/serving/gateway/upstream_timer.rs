//! Measures the time that an upstream takes for a request. Time spent waiting for the client's upload does not count;
//! it has a limit of its own.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::base::clock::{Monotonic, monotonic};

/// The timer for one try of a request.
#[derive(Debug, Default)]
pub(super) struct UpstreamTimer(Mutex<WaitingFor>);

#[derive(Clone, Copy, Debug, Default)]
enum WaitingFor {
    /// There is no connection yet. Connecting has a limit of its own.
    #[default]
    Connection,
    /// The upstream has all data so far, since this time.
    Upstream(Monotonic),
    /// The gateway waits for more data from the client.
    Client,
}

impl UpstreamTimer {
    /// Starts the timer when the connection to the upstream is established.
    pub(super) fn connected(&self) {
        let mut whose = self.waiting_for();
        if let WaitingFor::Connection = *whose {
            *whose = WaitingFor::Upstream(monotonic());
        }
    }

    /// Updates the timer after the client's body was polled: `came` is true if data was available.
    pub(super) fn body_polled(&self, came: bool) {
        *self.waiting_for() = if came { WaitingFor::Upstream(monotonic()) } else { WaitingFor::Client };
    }

    /// Resolves when the upstream has taken longer than `limit`.
    pub(super) async fn expired(&self, limit: Duration) {
        loop {
            let now = monotonic();
            // If the timer starts during the sleep, it cannot exceed the limit before the next iteration.
            let left = match *self.waiting_for() {
                WaitingFor::Connection | WaitingFor::Client => limit,
                WaitingFor::Upstream(since) if now.since(since) >= limit => return,
                WaitingFor::Upstream(since) => limit.saturating_sub(now.since(since)),
            };
            tokio::time::sleep(left).await;
        }
    }

    fn waiting_for(&self) -> MutexGuard<'_, WaitingFor> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_millis(60);

    async fn keeps_running(timer: &UpstreamTimer) -> bool {
        tokio::time::timeout(LIMIT * 4, timer.expired(LIMIT)).await.is_err()
    }

    /// Measures how long the timer takes to expire.
    async fn time_to_expiry(timer: &UpstreamTimer) -> Duration {
        let begun = monotonic();
        timer.expired(LIMIT).await;
        monotonic().since(begun)
    }

    #[tokio::test]
    async fn only_the_upstream_s_time_counts() {
        let timer = UpstreamTimer::default();
        assert!(keeps_running(&timer).await, "there is no connection");
        timer.body_polled(false);
        timer.connected();
        assert!(keeps_running(&timer).await, "the client is waited for");
        timer.body_polled(true);
        assert!(time_to_expiry(&timer).await >= LIMIT / 2);
    }

    #[tokio::test]
    async fn an_upstream_that_was_sent_all_at_once_has_its_time_from_the_connection_on() {
        let timer = UpstreamTimer::default();
        timer.connected();
        assert!(time_to_expiry(&timer).await >= LIMIT / 2);
        timer.connected();
        let over = tokio::time::timeout(Duration::ZERO, timer.expired(LIMIT)).await;
        assert!(over.is_ok(), "it began once");
    }
}
