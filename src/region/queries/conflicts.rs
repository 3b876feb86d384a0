//! Keys that were executed twice, or may have been, as found when the regions merged their records, and the workers
//! that compensate them.
//!
//! The merge finds the losers and opens a task for each. This module reads the tasks with their responses. Workers take
//! them and close them.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{Digest, EndpointName, PartitionId, RecordKey, TenantId};
use crate::base::time::LogTime;
use crate::region::Region;
use crate::region::admin::homes::propose_home_command;
use crate::region::calls::Envelope;
use crate::region::failure::{Failure, from_propose_error, unexpected_reply};
use crate::rules::cluster_config::Signature;
use crate::rules::multi_region::GlobalCommand;
use crate::rules::multi_region::command::AcknowledgeTasks;
use crate::rules::multi_region::conflicts::{LedgerEntry, Subject, Task, TaskId, TaskState, TaskVerdict};

/// How often the ledgers are read again while they have no new entry.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A conflict, with all responses of the key.
#[derive(Clone, Debug)]
pub(crate) struct ConflictDetails {
    /// Its permanent number, unique within the partition.
    pub id: TaskId,
    /// The compensation task.
    pub task: Task,
    /// The endpoint of the key's grants.
    pub endpoint: Option<EndpointName>,
    /// The responses that were recorded under the grant and are not the answer. Empty if it is unknown whether the
    /// grant was executed.
    pub other_responses: Vec<Envelope>,
    /// The key's answer.
    pub answer: Option<Envelope>,
}

/// The conflicts that the regions have found.
#[derive(Clone, Copy)]
pub struct Conflicts<'a> {
    pub(in crate::region) region: &'a Region,
}

impl<'a> Conflicts<'a> {
    fn global_replica(self, partition: PartitionId) -> Option<&'a crate::consensus::global_groups::Replica> {
        self.region.global()?.replica(partition)
    }

    /// The open conflicts of a partition after the given one, the oldest first: at most `limit`, with at most
    /// `most_bytes` of responses unless the first alone has more. Empty in a single-region cluster.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) fn open(
        self,
        partition: PartitionId,
        after: Option<(LogTime, TaskId)>,
        (limit, most_bytes): (usize, usize),
    ) -> Result<Vec<ConflictDetails>, Failure> {
        let Some(replica) = self.global_replica(partition) else { return Ok(Vec::new()) };
        let (mut found, mut bytes) = (Vec::new(), 0_usize);
        for (id, task) in replica.open_tasks(after, limit).map_err(|error| unexpected_reply(&error))? {
            let conflict = self.details(replica, id, task)?;
            let sizes = conflict.other_responses.iter().chain(&conflict.answer).map(|envelope| envelope.body.len());
            bytes = sizes.fold(bytes, usize::saturating_add);
            if !found.is_empty() && bytes > most_bytes {
                break;
            }
            found.push(conflict);
        }
        Ok(found)
    }

    /// The tasks of the oldest open conflicts of all partitions, after the given one.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) fn oldest(
        self,
        after: Option<(LogTime, TaskId)>,
        limit: usize,
    ) -> Result<Vec<(PartitionId, TaskId, Task)>, Failure> {
        let mut oldest = Vec::new();
        for replica in self.region.global().into_iter().flat_map(|global| global.replicas()) {
            let open = replica.open_tasks(after, limit).map_err(|error| unexpected_reply(&error))?;
            oldest.extend(open.into_iter().map(|(id, task)| (replica.group().partition(), id, task)));
            oldest.sort_by_key(|(_, id, task)| (task.found_at, *id));
            oldest.truncate(limit);
        }
        Ok(oldest)
    }

    /// The number of open conflicts in all partitions, up to `limit`.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) fn count_open(self, limit: usize) -> Result<usize, Failure> {
        let mut replicas = self.region.global().into_iter().flat_map(|global| global.replicas());
        let counted = replicas
            .try_fold(0, |count, replica| replica.open_tasks(None, limit - count).map(|open| count + open.len()));
        counted.map_err(|error| unexpected_reply(&error))
    }

    /// The conflict of a task, without its responses.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) fn summary(self, partition: PartitionId, id: TaskId, task: Task) -> Result<ConflictDetails, Failure> {
        let record = self.global_replica(partition).map(|replica| replica.record(&task.key)).transpose();
        let record = record.map_err(|error| unexpected_reply(&error))?.flatten();
        let endpoint = record.and_then(|record| record.endpoint().cloned());
        Ok(ConflictDetails { id, task, endpoint, other_responses: Vec::new(), answer: None })
    }

    /// A conflict, unless it is closed or withdrawn.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) fn find_open(self, (partition, id): (PartitionId, TaskId)) -> Result<Option<ConflictDetails>, Failure> {
        let Some(replica) = self.global_replica(partition) else { return Ok(None) };
        let is_open = |task: &Task| matches!(task.state, TaskState::Open | TaskState::Acknowledged { .. });
        let task = replica.task(id).map_err(|error| unexpected_reply(&error))?;
        task.filter(is_open).map(|task| self.details(replica, id, task)).transpose()
    }

    fn details(
        self,
        replica: &crate::consensus::global_groups::Replica,
        id: TaskId,
        task: Task,
    ) -> Result<ConflictDetails, Failure> {
        let partition = self.region.partitions.of(&task.key)?;
        let record = replica.record(&task.key).map_err(|error| unexpected_reply(&error))?;
        let first_at = record.iter().flat_map(|record| record.completions()).map(|(_, one)| one.completed_at).min();
        let envelope =
            |key: &RecordKey, digest: &Digest| partition.response(key, *digest, first_at.unwrap_or_default());
        let answer = record.as_ref().and_then(|record| record.answer().map(|(_, one)| one.envelope));
        let answer = answer.map(|digest| envelope(&task.key, &digest)).transpose()?.flatten();
        let responses = match &task.subject {
            Subject::Loser { envelopes, .. } => envelopes.iter().map(|digest| envelope(&task.key, digest)).collect(),
            Subject::NotKept => Ok(Vec::new()),
        };
        let ran = responses.map(|found: Vec<Option<Envelope>>| found.into_iter().flatten().collect())?;
        let endpoint = record.as_ref().and_then(|record| record.endpoint().cloned());
        Ok(ConflictDetails { id, task, endpoint, other_responses: ran, answer })
    }

    /// The entries of all partitions' conflict ledgers after the given ones, as this node has applied them. If there
    /// are none, waits for the next one or until the deadline.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub(crate) async fn next_ledger_entries(
        self,
        after: &BTreeMap<PartitionId, u64>,
        limit: usize,
        until: Monotonic,
    ) -> Result<Vec<(PartitionId, LedgerEntry)>, Failure> {
        loop {
            let mut found = Vec::new();
            for partition in self.region.partition_count().all() {
                let Some(replica) = self.global_replica(partition) else { return Ok(found) };
                let last = after.get(&partition).copied().unwrap_or_default();
                let left = limit.saturating_sub(found.len());
                let entries = replica.ledger(last.saturating_add(1), left).map_err(|error| unexpected_reply(&error))?;
                found.extend(entries.into_iter().map(|entry| (partition, entry)));
            }
            let left = until.since(clock::monotonic());
            if !found.is_empty() || left.is_zero() {
                return Ok(found);
            }
            tokio::time::sleep(POLL_INTERVAL.min(left)).await;
        }
    }

    /// The tenant of a conflict's key. `None` if there is no such conflict.
    ///
    /// # Errors
    /// If the store cannot be read, or this node lacks the conflict and cannot catch up.
    pub(crate) async fn tenant_of(
        self,
        (partition, id): (PartitionId, TaskId),
        until: Monotonic,
    ) -> Result<Option<TenantId>, Failure> {
        let (Some(global), Some(replica)) = (self.region.global(), self.global_replica(partition)) else {
            return Ok(None);
        };
        let read = || replica.task(id).map_err(|error| unexpected_reply(&error));
        if read()?.is_none() {
            global.propose(partition, None, until).await.map_err(from_propose_error)?;
        }
        Ok(read()?.map(|task| task.key.tenant))
    }

    /// Assigns a conflict to a worker, also in place of another one if `instead_of` names that. Returns the reason if
    /// it is refused.
    ///
    /// # Errors
    /// If there is no outcome.
    pub(crate) async fn take(
        self,
        (partition, id): (PartitionId, TaskId),
        worker: &str,
        instead_of: Option<&str>,
        until: Monotonic,
    ) -> Result<Option<String>, Failure> {
        let take = AcknowledgeTasks { tasks: vec![id], worker: worker.into(), instead_of: instead_of.map(Into::into) };
        self.propose_for_conflict(partition, GlobalCommand::Acknowledge(take), until).await
    }

    /// Closes a conflict with a verdict. Returns the reason if it is refused.
    ///
    /// # Errors
    /// If there is no outcome.
    pub(crate) async fn close(
        self,
        (partition, task): (PartitionId, TaskId),
        verdict: TaskVerdict,
        signature: &Signature,
        until: Monotonic,
    ) -> Result<Option<String>, Failure> {
        let close = GlobalCommand::Close { task, verdict, signature: signature.clone() };
        self.propose_for_conflict(partition, close, until).await
    }

    async fn propose_for_conflict(
        self,
        partition: PartitionId,
        command: GlobalCommand,
        until: Monotonic,
    ) -> Result<Option<String>, Failure> {
        match self.region.global() {
            Some(global) => propose_home_command(global, partition, command, until).await,
            None => Ok(Some("a single-region cluster has no conflicts".to_owned())),
        }
    }
}
