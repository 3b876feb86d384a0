//! Releases the grants of reserves that the client has given up.
//!
//! A send of a Reserve that failed as indefinite may be granted all the same. Its nonce belongs to that call alone, and
//! the call has returned no grant. So a grant for this nonce was never executed, and releasing it leaves earlier
//! attempts as they are.
//!
//! The same holds once the application has released the grant that a call did return. A lost send that arrives after
//! that release is granted anew.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message as _;

use super::call::{CallOptions, CallResponse};
use super::clock::Moment;
use super::error::{Certainty, Error, codes};
use super::{Client, Inner, UpdateOutcome};
use crate::proto::v1;
use crate::proto::v1::reserve_response::Outcome;
use crate::proto::v1::session_answer::Answer;
use crate::proto::v1::session_call::Call;

/// As many as a client can have in flight: they may all fail together.
const MAX_RESERVES: usize = 16_384;
const MAX_BYTES: usize = 16 * 1024 * 1024;
const MAX_AGE: Duration = Duration::from_secs(3_600);
/// A send may still be on its way when the store answers again, so a key is checked in several rounds.
const CHECKS: u8 = 5;
/// Keys that are checked at a time. A full queue has to be checked well within a lease.
const MAX_BATCH: usize = 128;
/// Pause between two rounds.
const PERIOD: Duration = Duration::from_secs(1);

/// The failed reserves of a client.
#[derive(Default)]
pub(super) struct Withdrawals(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    failed: VecDeque<Failed>,
    /// The size of their Reserves.
    bytes: usize,
}

impl Queue {
    fn push(&mut self, failed: Failed) {
        self.bytes += failed.reserve.len();
        self.failed.push_back(failed);
    }

    fn pop(&mut self) -> Option<Failed> {
        self.failed.pop_front().inspect(|failed| self.bytes -= failed.reserve.len())
    }
}

/// An encoded Reserve of which a send may still arrive. It is a copy, because the application's body may keep a larger
/// buffer or a budget alive.
#[derive(Clone)]
pub(super) struct LostReserve(Arc<[u8]>);

impl LostReserve {
    pub(super) fn new(reserve: &v1::ReserveRequest) -> Self {
        Self(reserve.encode_to_vec().into())
    }
}

/// Omits the request.
impl std::fmt::Debug for LostReserve {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LostReserve").finish_non_exhaustive()
    }
}

struct Failed {
    reserve: Arc<[u8]>,
    until: Moment,
    checks_left: u8,
}

impl Withdrawals {
    /// Takes a call that has ended, and whose request is not executed.
    pub(super) fn add(&self, LostReserve(reserve): LostReserve) {
        let mut queue = self.queue();
        // The first failures of an outage are the likeliest to be granted, so a full queue takes no more.
        if queue.failed.len() < MAX_RESERVES && queue.bytes + reserve.len() <= MAX_BYTES {
            let until = Moment::now().plus(MAX_AGE);
            queue.push(Failed { reserve, until, checks_left: CHECKS });
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Omits the requests.
impl std::fmt::Debug for Withdrawals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Withdrawals").finish_non_exhaustive()
    }
}

/// Whether a Reserve that has ended like this may have a grant that its caller does not know. An outcome such as
/// `in_doubt` says nothing about an earlier send that was lost. A completed key is granted no more.
pub(super) fn may_leave_grant(result: &Result<CallResponse, Error>) -> bool {
    match result {
        Err(error) => error.certainty() == Certainty::Indefinite,
        Ok(CallResponse { response, earlier, .. }) => {
            let outcome = if let Answer::Reserve(reserve) = response { reserve.outcome.as_ref() } else { None };
            *earlier == Certainty::Indefinite && !matches!(outcome, Some(Outcome::Granted(_) | Outcome::Replay(_)))
        }
    }
}

/// Whether a lost Reserve is withdrawn after this answer to the release of its grant. A resent Release is stale if that
/// Reserve was granted in between. Other states do not count: after a completion the request has run, and a failover may
/// bring its grant back.
pub(super) fn follows_release(answer: UpdateOutcome) -> bool {
    matches!(answer, UpdateOutcome::Done | UpdateOutcome::Stale(super::KeyState::Held))
}

/// Runs until the client is dropped.
pub(super) async fn withdraw_periodically(client: Weak<Inner>) {
    loop {
        tokio::time::sleep(PERIOD).await;
        let Some(client) = client.upgrade() else { return };
        round(&Client(client)).await;
    }
}

/// Batches double in size until one fails as a whole, so an outage costs one call at a time.
async fn round(client: &Client) {
    let mut left = client.0.withdrawals.queue().failed.len();
    let mut size = 1;
    while left > 0 {
        let checks: Vec<_> = (0..left.min(size)).map(|_| check_next(client)).collect();
        left -= checks.len();
        size = MAX_BATCH.min(2 * size);
        if !join_all(checks).await.contains(&true) {
            return;
        }
    }
}

/// Returns false if the store has failed.
async fn check_next(client: &Client) -> bool {
    let withdrawals = &client.0.withdrawals;
    let Some(mut failed) = withdrawals.queue().pop() else { return true };
    let found = check(client, &failed.reserve).await;
    match &found {
        Ok(false) => failed.checks_left -= 1,
        Err(error) if error.retry_after().is_some() || codes::is_access_denied(error.code()) => {}
        Ok(true) | Err(_) => return true,
    }
    if failed.checks_left > 0 && Moment::now() < failed.until {
        withdrawals.queue().push(failed);
    }
    found.is_ok()
}

/// Returns whether the key is completed.
async fn check(client: &Client, reserve: &[u8]) -> Result<bool, Error> {
    let reserve = v1::ReserveRequest::decode(reserve).expect("this client has encoded the request");
    let options = CallOptions::on(client.partition(&reserve.tenant, &reserve.key));
    let answer = client.call(Call::Withdraw(reserve), options).await?.response;
    Ok(matches!(answer, Answer::Withdraw(v1::WithdrawResponse { completed: true, .. })))
}

#[cfg(test)]
mod tests {
    use super::follows_release;
    use crate::client::{KeyState, UpdateOutcome};

    #[test]
    fn a_stale_release_starts_a_withdrawal_only_if_the_key_is_in_progress() {
        assert!(follows_release(UpdateOutcome::Stale(KeyState::Held)));
        for state in [KeyState::Completed, KeyState::Absent, KeyState::Unknown] {
            assert!(!follows_release(UpdateOutcome::Stale(state)), "{state:?}");
        }
    }
}
