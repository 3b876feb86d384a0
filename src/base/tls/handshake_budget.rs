//! Limits the time that a port spends on handshakes while the node's other work is late.
//!
//! A client over HTTP/1.1 closes the connection of a call that times out, and opens another. A handshake costs as much as
//! several calls, and admission never sees it. Without a limit, handshakes take the processors of a slow node, so that
//! all calls time out and cause further handshakes, long after the load has fallen.
//!
//! The processor time of the handshakes themselves is no sign of that. With a large RSA key each one takes as long as a
//! late task waits, and an idle node would throttle its callers.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;

use crate::base::clock::{self, Monotonic};
use crate::base::limits;

const BUSY_DELAY: Duration = Duration::from_millis(limits::BUSY_DELAY_MS);

/// Lets handshakes begin one after the other, and on a busy node only within their share of the time.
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
        self.turn.notified().await;
        let _held = Turn(&self.turn);
        let now = clock::monotonic();
        let (pause, worked_before) = {
            let account = self.account();
            (account.pause(now), account.worked)
        };
        // Calls and the messages of peers get a round between any two handshakes. Its length shows whether the node is busy.
        if pause.is_zero() {
            tokio::task::yield_now().await
        } else {
            sleep(pause).await
        }
        let mut account = self.account();
        let of_handshakes = account.worked - worked_before;
        account.record_delay(now.plus(pause + of_handshakes), clock::monotonic());
    }

    /// Runs a handshake, and charges the time in which it occupies a thread. That includes the time for which the system
    /// withholds the processor, so the share also holds in a throttled container. Waiting for the caller is free.
    pub(super) async fn charge<T>(&self, handshake: impl Future<Output = T>) -> T {
        let mut handshake = pin!(handshake);
        poll_fn(|context| {
            let (began, used) = (clock::monotonic(), clock::thread_time());
            let progress = handshake.as_mut().poll(context);
            self.account().charge(began, clock::monotonic(), clock::thread_time() - used);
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
    /// The round before the latest handshake was late. It is not remembered for longer: on a shared machine, single late
    /// rounds would throttle an idle node all the time.
    is_late: bool,
    /// The processor time of all handshakes so far.
    worked: Duration,
}

impl Account {
    fn new(threads: u32, now: Monotonic) -> Self {
        Self { threads, paid_off_at: now, is_late: false, worked: Duration::ZERO }
    }

    /// Records that a task which was ready at `due` has got its work done only `now`.
    fn record_delay(&mut self, due: Monotonic, now: Monotonic) {
        self.is_late = now.since(due) >= BUSY_DELAY;
    }

    /// Records a step of a handshake, which has had the processor for `worked` of its time.
    fn charge(&mut self, began: Monotonic, ended: Monotonic, worked: Duration) {
        if self.is_late || ended.since(began.plus(worked)) >= BUSY_DELAY {
            let spent = ended.since(began).min(Duration::from_millis(limits::MAX_HANDSHAKE_STEP_MS));
            self.paid_off_at = self.paid_off_at.max(began).plus(spent * limits::BUSY_HANDSHAKE_DIVISOR / self.threads);
        }
        self.worked += worked;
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
    fn an_endless_storm_gets_a_sixteenth_of_a_busy_node_and_all_of_an_idle_one_however_long_a_handshake_takes() {
        let busy = limits::BUSY_DELAY_MS;
        // How late other work is, how long a handshake works, and for how long the system withholds the processor in it.
        for (late_ms, work_ms, withheld_ms, expected_s) in
            [(0, 1, 0, 160), (0, 2 * busy, 0, 160), (busy, 1, 0, 10), (0, 1, busy, 10)]
        {
            let (mut account, mut now, mut spent_ms) = (Account::new(1, START), START, 0);
            while now.since(START) < Duration::from_secs(160) {
                let due = now.plus(account.pause(now));
                let began = due.plus(Duration::from_millis(late_ms));
                account.record_delay(due, began);
                now = began.plus(Duration::from_millis(work_ms + withheld_ms));
                account.charge(began, now, Duration::from_millis(work_ms));
                spent_ms += work_ms + withheld_ms;
            }
            assert_eq!(spent_ms / 1_000, expected_s, "{late_ms} {work_ms} {withheld_ms}");
        }
    }

    #[test]
    fn a_late_round_now_and_then_delays_no_handshake() {
        let (mut account, work) = (Account::new(1, START), BUSY_DELAY);
        for number in 0..1_000 {
            let due = START.plus(Duration::from_millis(50) * number);
            assert_eq!(account.pause(due), Duration::ZERO, "{number}");
            let began = if number % 20 == 0 { due.plus(2 * BUSY_DELAY) } else { due };
            account.record_delay(due, began);
            account.charge(began, began.plus(work), work);
        }
    }

    #[test]
    fn a_pause_of_the_process_leaves_no_debt() {
        let (mut account, resumed) = (Account::new(1, START), START.plus(Duration::from_secs(4)));
        account.charge(START, resumed, Duration::ZERO);
        assert_eq!(account.pause(resumed), Duration::ZERO);
    }

    #[tokio::test]
    async fn the_turn_of_an_aborted_handshake_goes_to_the_newest() {
        let budget = HandshakeBudget::new(1);
        budget.account().paid_off_at = clock::monotonic().plus(Duration::from_secs(3_600));
        let [mut first, mut older, mut newest] = [(); 3].map(|()| Box::pin(budget.turn()));
        for waiting in [&mut first, &mut older, &mut newest] {
            assert!(poll_immediate(waiting).await.is_none());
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
