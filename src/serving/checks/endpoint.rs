//! Asks about the held keys of one endpoint of a tenant, in the partitions that this node leads.
//!
//! An endpoint is one entry of a policy's `endpoints` here. A pattern may match thousands of names, and a scan for each
//! would read the keys of all others too.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;

use super::client::CheckClient;
use super::schedule::{Schedule, Turn};
use crate::base::clock::{self, Monotonic};
use crate::base::ids::{EndpointName, IdempotencyKey, PartitionId, RecordKey, TenantId};
use crate::base::limits;
use crate::region::failure::Failure;
use crate::region::queries::lists::{KeyScan, ScannedKeys};
use crate::router::{self, Router};
use crate::rules::reservation::summary::KeyFilter;

/// Keys that one scan checks: about 2 ms.
const SCAN_KEYS: usize = 1_000;
/// The pause after a scan of all partitions is so many times as long as its reads. They also meet the keys of other
/// endpoints and regions, which may be millions.
const SCAN_PAUSE_FACTOR: u32 = 4;

/// What the questions of an endpoint depend on. It may change every second.
#[derive(Clone)]
pub(super) struct Assignment {
    pub(super) url: String,
    /// The client and the secrets, or why the check cannot be asked.
    pub(super) access: Result<(Arc<CheckClient>, Vec<String>), String>,
    /// The partitions with held keys of the endpoint, in ascending order.
    pub(super) partitions: Vec<PartitionId>,
    /// The time between two questions of this node: its share of the region's rate.
    pub(super) interval: Duration,
}

/// One endpoint of a tenant.
#[derive(Clone)]
pub(super) struct Asker {
    pub(super) router: Router,
    pub(super) tenant: TenantId,
    pub(super) pattern: String,
    pub(super) max_body_bytes: usize,
}

/// Where the search for held keys continues.
struct Cursor {
    partition: PartitionId,
    after: String,
    /// The time that the reads since the first partition have taken.
    spent: Duration,
    next_at: Monotonic,
}

impl Asker {
    /// Runs until the sender of `assignment` is dropped. `silence` gets the reason while the check does not answer.
    pub(super) async fn run(self, mut assignment: watch::Receiver<Assignment>, silence: watch::Sender<Option<String>>) {
        let (mut schedule, mut turns) = (Schedule::default(), JoinSet::new());
        let mut cursor = Cursor::first(clock::monotonic());
        let mut current = Arc::new(assignment.borrow_and_update().clone());
        loop {
            if schedule.needs_keys() && cursor.next_at <= clock::monotonic() {
                schedule.add(self.scan(&current.partitions, &mut cursor).await.into_iter());
            }
            let now = clock::monotonic();
            while let Some(key) = schedule.begin(current.interval, now) {
                let (asker, assignment) = (self.clone(), Arc::clone(&current));
                turns.spawn(async move { (asker.ask(&key, &assignment).await, key) });
            }
            let wake_at =
                schedule.ready_at(now).into_iter().chain(schedule.needs_keys().then_some(cursor.next_at)).min();
            tokio::select! {
                biased;
                changed = assignment.changed() => match changed {
                    Ok(()) => current = Arc::new(assignment.borrow_and_update().clone()),
                    Err(_) => break,
                },
                Some(ended) = turns.join_next() => match ended {
                    Ok((turn, key)) => schedule.end(key, turn, clock::monotonic()),
                    Err(_) => break,
                },
                () = tokio::time::sleep(wake_at.map_or(limits::CHECK_PERIOD, |at| at.since(now))) => {}
            }
            if silence.borrow().as_deref() != schedule.silence() {
                silence.send_replace(schedule.silence().map(str::to_owned));
            }
        }
        turns.join_all().await;
    }

    /// Returns the next held keys, and moves the cursor behind them.
    async fn scan(&self, partitions: &[PartitionId], cursor: &mut Cursor) -> Vec<String> {
        let begun = clock::monotonic();
        let Some(&partition) = partitions.iter().find(|partition| **partition >= cursor.partition) else {
            *cursor = Cursor::first(begun.plus(limits::CHECK_PERIOD.max(cursor.spent * SCAN_PAUSE_FACTOR)));
            return Vec::new();
        };
        let after = if partition == cursor.partition { cursor.after.clone() } else { String::new() };
        let filter = KeyFilter { unfinished: true, awaits_check: true, ..KeyFilter::default() };
        let scan = KeyScan { tenant: self.tenant.clone(), filter, partition, after };
        let scanned = match self.router.region().key_queries().scan(&scan, SCAN_KEYS, deadline()).await {
            Ok(scanned) => scanned,
            // Other lists have taken the time. To begin anew would never reach the last keys.
            Err(Failure::Overloaded { .. }) => return Vec::new(),
            // The partition is scanned again in the next round.
            Err(_) => ScannedKeys::default(),
        };
        cursor.spent += clock::monotonic().since(begun);
        (cursor.partition, cursor.after) =
            scanned.last.map_or((PartitionId(partition.0 + 1), String::new()), |last| (partition, last));
        let is_own = |name: &str| EndpointName::parse(name).is_ok_and(|name| self.url_of(&name).is_some());
        scanned.keys.into_iter().filter(|summary| is_own(&summary.endpoint)).map(|summary| summary.key).collect()
    }

    /// The check of an endpoint, if that is one of this task's.
    fn url_of(&self, endpoint: &EndpointName) -> Option<String> {
        let (pattern, url) = self.router.region().config().check_rule_of(&self.tenant, endpoint)?;
        (pattern == self.pattern).then_some(url)
    }

    async fn ask(&self, key: &str, Assignment { url, access, .. }: &Assignment) -> Turn {
        let Ok(key) = IdempotencyKey::parse(key) else { return Turn::Skipped };
        let (keys, key) = (self.router.region().keys(), RecordKey { tenant: self.tenant.clone(), key });
        let (question, epoch) = match Box::pin(keys.question(&key, deadline())).await {
            // Since the scan, the key may have been granted for another endpoint, of which this check knows nothing.
            Ok(Some(read)) if self.url_of(&read.0.endpoint).as_ref() == Some(url) => read,
            Ok(_) | Err(Failure::NotLeader { .. } | Failure::OtherRegion { .. }) => return Turn::Skipped,
            Err(_) => return Turn::Postponed,
        };
        let answer = match access {
            Ok((client, secrets)) => client.ask(secrets, &question, self.max_body_bytes).await,
            Err(why) => Err(why.clone()),
        };
        let verdict = match answer {
            Ok(verdict) => verdict,
            Err(why) => return Turn::Silent(why),
        };
        match Box::pin(keys.record_answer((&question, epoch), (url, verdict), deadline())).await {
            Ok(()) => Turn::Answered,
            Err(failure) => Turn::Silent(format!("its answer cannot be recorded: {failure}")),
        }
    }
}

impl Cursor {
    const fn first(next_at: Monotonic) -> Self {
        Self { partition: PartitionId(0), after: String::new(), spent: Duration::ZERO, next_at }
    }
}

fn deadline() -> Monotonic {
    router::call_deadline(clock::monotonic(), None, Duration::ZERO)
}
