//! Keeps the last completions, and sends them again after a failover. A region confirms a completion before it has
//! replicated it, so without this the keys of its last moment are in doubt until it returns.
//!
//! Each confirmation names its epoch. While any is kept, a task requests the current epochs from another region, and
//! repeats the completions of those that have ended. This needs no further call of the application, and also covers a
//! region that still responds without a majority, or one that this client reaches only through its own.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message as _;

use super::Inner;
use super::clock::{Moment, wall_unix_ms};
use super::cluster_view::Picked;
use super::error::{SendError, codes};
use super::load::Patience;
use super::node::Node;
use crate::proto::v1;
use crate::proto::v1::reservations_client::ReservationsClient;

/// Limits of a queue, above which its oldest completions are dropped. They cover a failover of 5 s at 6,000 completions
/// of 1 KiB a second. A client has two queues: the task's, and that of the completions since its last round.
const MAX_COMPLETIONS: usize = 32_768;
const MAX_BYTES: usize = 32 * 1024 * 1024;
/// How long a completion is kept: longer than a slow failover takes.
const MAX_AGE: Duration = Duration::from_secs(60);
/// How much of the end of an epoch is repeated. By default a region stops granting when its replication lags this far.
const REPEATED_SPAN: Duration = Duration::from_secs(10);
/// Pause between two rounds, and the time limit of a request for the epochs.
const PERIOD: Duration = Duration::from_secs(1);
const EPOCHS_TIMEOUT: Duration = Duration::from_secs(2);
/// Completions that are sent at a time. The rest of a session stays free for new calls.
const BATCH: usize = 256;

/// The completions since the task's last round. The task searches a queue of its own, so no call waits for it.
#[derive(Default)]
pub(super) struct RecentCompletions(Mutex<Queue>);

/// Completions, oldest first.
#[derive(Default)]
struct Queue {
    completions: VecDeque<Completion>,
    bytes: usize,
}

struct Completion {
    /// The encoded call. It is a copy, because the application's body may keep a larger buffer or a budget alive.
    request: Bytes,
    epoch: v1::Epoch,
    confirmed: Moment,
    expires_at_unix_ms: u64,
    /// It needs no further send.
    is_settled: bool,
}

impl RecentCompletions {
    /// Keeps an encoded `Complete` or `End` that was confirmed in this epoch.
    pub(super) fn keep(&self, request: Vec<u8>, epoch: v1::Epoch, expires_at_unix_ms: u64) {
        let confirmed = Moment::now();
        self.queue().push(Completion {
            request: request.into(),
            epoch,
            confirmed,
            expires_at_unix_ms,
            is_settled: false,
        });
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Omits the responses.
impl std::fmt::Debug for RecentCompletions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RecentCompletions").finish_non_exhaustive()
    }
}

/// Runs until the client is dropped.
pub(super) async fn repeat_after_failovers(client: Weak<Inner>) {
    let mut kept = Queue::default();
    let mut round = 0_usize;
    loop {
        tokio::time::sleep(PERIOD).await;
        let Some(client) = client.upgrade() else { return };
        let Some(recent) = &client.recent else { return };
        let added = std::mem::take(&mut *recent.queue());
        added.completions.into_iter().for_each(|completion| kept.push(completion));
        kept.prune(Moment::now(), wall_unix_ms());
        if kept.completions.is_empty() {
            continue;
        }
        round = round.wrapping_add(1);
        if let Some((picked, epochs)) = current_epochs(&client, round).await {
            repeat(&picked.node, kept.of_ended_epochs(&epochs), client.settings.attempt_timeout).await;
        }
    }
}

/// Requests the epochs from a node of another region, or else of the client's. Each round has the next node, since one
/// that is cut off reports old epochs.
async fn current_epochs(client: &Inner, round: usize) -> Option<(Picked, Vec<v1::Epoch>)> {
    let (far, near): (Vec<_>, Vec<_>) = client.view().nodes().into_iter().partition(|node| node.far);
    for nodes in [far, near] {
        let Some(picked) = round.checked_rem(nodes.len()).and_then(|index| nodes.get(index)) else { continue };
        let method = |channel| async move { ReservationsClient::new(channel).epochs(v1::EpochsRequest {}).await };
        if let Ok(response) = picked.node.request(EPOCHS_TIMEOUT, method).await {
            return Some((picked.clone(), response.epochs));
        }
    }
    None
}

/// Sends each completion once. The next round repeats those that fail, so they take nothing from the retry budget.
async fn repeat(node: &Node, mut completions: Vec<&mut Completion>, limit: Duration) {
    for batch in completions.chunks_mut(BATCH) {
        let sends: Vec<_> = batch.iter().map(|completion| send(node, completion.request.clone(), limit)).collect();
        let results = join_all(sends).await;
        if results.iter().all(|result| result.as_ref().is_err_and(|failed| failed.node_unresponsive)) {
            return;
        }
        for (completion, result) in batch.iter_mut().zip(results) {
            let may_succeed = |failed: SendError| failed.retry_after.is_some() || codes::is_access_denied(&failed.code);
            completion.is_settled = !result.is_err_and(may_succeed);
        }
    }
}

async fn send(node: &Node, request: Bytes, limit: Duration) -> Result<(), SendError> {
    let call = v1::SessionCall::decode(request).ok().and_then(|message| message.call);
    node.call(call.expect("this client has encoded the call"), Patience::of(limit)).await.map(drop)
}

impl Queue {
    fn push(&mut self, completion: Completion) {
        self.bytes += completion.request.len();
        self.completions.push_back(completion);
        while (self.completions.len() > MAX_COMPLETIONS || self.bytes > MAX_BYTES)
            && let Some(oldest) = self.completions.pop_front()
        {
            self.bytes -= oldest.request.len();
        }
    }

    /// Drops what is settled or too old. The key of an expired record may have been used again.
    fn prune(&mut self, now: Moment, now_unix_ms: u64) {
        self.completions.retain(|each| {
            !each.is_settled && now.since(each.confirmed) < MAX_AGE && now_unix_ms < each.expires_at_unix_ms
        });
        self.bytes = self.completions.iter().map(|each| each.request.len()).sum();
    }

    /// Returns the last completions of the epochs before the `current` ones, and settles their earlier completions.
    /// The newest come first: they are the least likely to be replicated.
    fn of_ended_epochs(&mut self, current: &[v1::Epoch]) -> Vec<&mut Completion> {
        let current: HashMap<_, _> = current.iter().map(|at| ((at.home.as_str(), at.partition), at.epoch)).collect();
        let mut last_confirmed = HashMap::new();
        let mut repeated = Vec::new();
        for completion in self.completions.iter_mut().rev() {
            let at = &completion.epoch;
            if current.get(&(at.home.as_str(), at.partition)).is_none_or(|epoch| *epoch <= at.epoch) {
                continue;
            }
            let last = last_confirmed.entry((at.home.clone(), at.partition, at.epoch)).or_insert(completion.confirmed);
            match last.since(completion.confirmed) <= REPEATED_SPAN {
                true => repeated.push(completion),
                false => completion.is_settled = true,
            }
        }
        repeated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Moment {
        Moment::at(Duration::from_secs(second))
    }

    fn epoch(home: &str, epoch: u64) -> v1::Epoch {
        v1::Epoch { home: home.to_owned(), epoch, ..v1::Epoch::default() }
    }

    fn completion(epoch: v1::Epoch, second: u64, bytes: usize) -> Completion {
        Completion {
            request: vec![0; bytes].into(),
            epoch,
            confirmed: at(second),
            expires_at_unix_ms: 9,
            is_settled: false,
        }
    }

    #[test]
    fn a_queue_is_bounded_in_count_bytes_and_time() {
        let mut queue = Queue::default();
        (0..=MAX_COMPLETIONS).for_each(|_| queue.push(completion(epoch("eu", 1), 0, 1)));
        assert_eq!(queue.completions.len(), MAX_COMPLETIONS);
        (1..=3).for_each(|second| queue.push(completion(epoch("eu", 1), second, MAX_BYTES / 2)));
        assert_eq!(queue.bytes, MAX_BYTES);
        queue.prune(at(2).plus(MAX_AGE), 8);
        assert_eq!(queue.bytes, MAX_BYTES / 2, "only the newest is left");
        queue.prune(at(3), 9);
        assert!(queue.completions.is_empty(), "its record has expired");
    }

    #[test]
    fn only_the_end_of_an_ended_epoch_is_repeated() {
        let mut queue = Queue::default();
        for (home, number, second) in [("eu", 1, 1), ("eu", 1, 2), ("eu", 1, 12), ("us", 1, 20), ("eu", 2, 30)] {
            queue.push(completion(epoch(home, number), second, 1));
        }
        assert!(queue.of_ended_epochs(&[epoch("eu", 1)]).is_empty());
        let repeated = queue.of_ended_epochs(&[epoch("eu", 2), epoch("us", 1)]);
        assert_eq!(repeated.iter().map(|each| each.confirmed).collect::<Vec<_>>(), [at(12), at(2)]);
        queue.prune(at(30), 0);
        assert_eq!(queue.completions.len(), 4, "what is repeated stays until it is confirmed");
    }
}
