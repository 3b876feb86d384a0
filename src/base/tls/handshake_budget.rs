//! Limits the time that a port spends on handshakes.
//!
//! A client over HTTP/1.1 closes the connection of a call that times out, and opens another. A handshake costs as much as
//! several calls, and admission never sees it. Without a limit, handshakes take the processors of a slow node, so that
//! all calls time out and cause further handshakes, long after the load has fallen.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;

use crate::base::clock::{self, Monotonic};
use crate::base::limits;

/// Lets handshakes begin one after the other, as long as they stay within their share of the time.
#[derive(Debug)]
pub(crate) struct HandshakeBudget {
    /// Has one permit, which goes to the newest handshake. In the order of arrival, each would get its turn just when its
    /// caller gives up.
    turn: Notify,
    account: Mutex<Account>,
}

impl HandshakeBudget {
    /// The budget of a port whose tasks run on this many threads.
    pub(crate) fn new(threads: usize) -> Self {
        let turn = Notify::new();
        turn.notify_last();
        let threads = u32::try_from(threads).unwrap_or(u32::MAX);
        Self { turn, account: Mutex::new(Account::new(threads, clock::monotonic())) }
    }

    /// Waits until a handshake may begin.
    pub(super) async fn turn(&self) {
        // Calls and the messages of peers go first. The time that they take shows whether the node is busy.
        let arrived = clock::monotonic();
        tokio::task::yield_now().await;
        self.account().record_delay(arrived, clock::monotonic());

        self.turn.notified().await;
        let _held = Turn(&self.turn);
        let now = clock::monotonic();
        let pause = self.account().pause(now);
        if !pause.is_zero() {
            sleep(pause).await;
            self.account().record_delay(now.plus(pause), clock::monotonic());
        }
    }

    /// Runs a handshake, and charges the time in which it occupies a thread. That includes the time for which the system
    /// withholds the processor, so the share also holds in a throttled container. Waiting for the caller is free.
    pub(super) async fn charge<T>(&self, handshake: impl Future<Output = T>) -> T {
        let mut handshake = pin!(handshake);
        poll_fn(|context| {
            let began = clock::monotonic();
            let progress = handshake.as_mut().poll(context);
            self.account().charge(began, clock::monotonic());
            progress
        })
        .await
    }

    fn account(&self) -> MutexGuard<'_, Account> {
        self.account.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Passes the permit on, also if its handshake is aborted.
struct Turn<'a>(&'a Notify);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.notify_last();
    }
}

#[derive(Debug)]
struct Account {
    threads: u32,
    /// When the handshakes so far will have taken no more than their share.
    paid_off_at: Monotonic,
    /// Until then the node lacks processor time, and handshakes get the smaller share.
    busy_until: Monotonic,
}

impl Account {
    fn new(threads: u32, now: Monotonic) -> Self {
        Self { threads, paid_off_at: now, busy_until: now }
    }

    /// Records that a task which was ready at `due` has got its work done only `now`.
    fn record_delay(&mut self, due: Monotonic, now: Monotonic) {
        if now.since(due) >= Duration::from_millis(limits::BUSY_DELAY_MS) {
            self.busy_until = now.plus(Duration::from_millis(limits::BUSY_HANDSHAKES_MS));
        }
    }

    fn charge(&mut self, began: Monotonic, ended: Monotonic) {
        let spent = ended.since(began).min(Duration::from_millis(limits::MAX_HANDSHAKE_STEP_MS));
        let divisor = if began < self.busy_until { limits::BUSY_HANDSHAKE_DIVISOR } else { limits::HANDSHAKE_DIVISOR };
        self.paid_off_at = self.paid_off_at.max(began).plus(spent * divisor / self.threads);
        self.record_delay(began, ended);
    }

    fn pause(&self, now: Monotonic) -> Duration {
        self.paid_off_at.since(now).saturating_sub(Duration::from_millis(limits::HANDSHAKE_SAVINGS_MS))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::poll_immediate;

    use super::*;

    const START: Monotonic = Monotonic::at(Duration::ZERO);

    #[test]
    fn an_endless_storm_gets_half_of_the_time_and_a_sixteenth_on_a_busy_node() {
        for (delay_ms, expected_s) in [(0, 80), (limits::BUSY_DELAY_MS, 10)] {
            let (mut account, mut now, mut spent_ms) = (Account::new(1, START), START, 0);
            while now.since(START) < Duration::from_secs(160) {
                let due = now.plus(account.pause(now));
                let began = due.plus(Duration::from_millis(delay_ms));
                account.record_delay(due, began);
                now = began.plus(Duration::from_millis(1));
                account.charge(began, now);
                spent_ms += 1;
            }
            assert_eq!(spent_ms / 1_000, expected_s);
        }
    }

    #[test]
    fn a_pause_of_the_process_leaves_no_debt() {
        let (mut account, resumed) = (Account::new(1, START), START.plus(Duration::from_secs(4)));
        account.charge(START, resumed);
        assert_eq!(account.pause(resumed), Duration::ZERO);
    }

    #[tokio::test]
    async fn the_turn_of_an_aborted_handshake_goes_to_the_newest() {
        let budget = HandshakeBudget::new(1);
        budget.account().paid_off_at = clock::monotonic().plus(Duration::from_secs(3_600));
        let [mut first, mut older, mut newest] = [(); 3].map(|()| Box::pin(budget.turn()));
        for waiting in [&mut first, &mut older, &mut newest] {
            // The first poll only yields.
            assert!(poll_immediate(&mut *waiting).await.is_none() && poll_immediate(waiting).await.is_none());
        }
        budget.account().paid_off_at = START;
        drop(first);
        tokio::select! {
            biased;
            () = &mut older => panic!("the older handshake went first"),
            () = newest => older.await,
        }
    }
}
