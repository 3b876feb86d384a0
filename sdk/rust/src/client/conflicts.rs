//! Lists, takes and closes conflicts: executions of a key besides the one whose response retries get. Only clusters of
//! several regions have any. The calls need the role `worker`.

use std::time::Duration;

use super::call::Reach;
use super::key_queries::non_empty;
use super::node::{GrpcChannel, MAX_MESSAGE_BYTES};
use super::{Client, Envelope, Error, FencingToken};
use crate::proto::v1;
use crate::proto::v1::admin_client::AdminClient;

/// The store's code for a conflict that another worker has, or that is closed.
const CHANGE_REFUSED: &str = "change-refused";

/// A grant that was executed, or may have been, besides the one whose response every retry gets.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Conflict {
    /// The permanent name of the conflict: the idempotency key of its compensation.
    pub id: String,
    /// The tenant.
    pub tenant: String,
    /// The key.
    pub key: String,
    /// The endpoint that the key was granted for.
    pub endpoint: String,
    /// When the conflict was found, in log time.
    pub found_at_unix_ms: u64,
    /// The fencing token of the grant. `None` if the key had more grants than a record keeps.
    pub fencing: Option<FencingToken>,
    /// The responses that were recorded for the grant. Empty if it is unknown whether it was executed.
    pub ran: Vec<Envelope>,
    /// The response that retries get.
    pub answer: Option<Envelope>,
    /// The worker that has taken the conflict.
    pub worker: Option<String>,
}

/// A page of open conflicts.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ConflictPage {
    /// The conflicts.
    pub conflicts: Vec<Conflict>,
    /// Where the list continues; `None` at its end.
    pub next: Option<ConflictCursor>,
}

/// A position in the list of conflicts.
#[derive(Clone, Debug, PartialEq)]
pub struct ConflictCursor {
    partitions: u32,
    request: v1::ConflictsRequest,
}

/// What became of a conflict in a pass of [`Client::compensate`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Compensated<E> {
    /// The id of the conflict.
    pub id: String,
    /// Its key.
    pub key: String,
    /// What became of it.
    pub result: Compensation<E>,
}

/// The result of a compensation whose undo has the error type `E`.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Compensation<E> {
    /// The effect was undone, and the conflict is closed.
    Undone,
    /// There was nothing to undo, and the conflict is closed.
    NotNeeded,
    /// Another worker has the conflict, or it was closed in between.
    Skipped,
    /// The undo failed. The conflict stays with this worker, whose next pass repeats the undo.
    UndoFailed(E),
    /// The conflict could not be taken or closed. The next pass repeats it.
    StoreFailed(Error),
}

impl Client {
    /// Returns a page of the open conflicts of a tenant; without one, of all tenants that the caller may see.
    ///
    /// # Errors
    /// If no node responds, or the caller may not list conflicts.
    pub async fn conflicts(&self, tenant: Option<&str>, after: Option<ConflictCursor>) -> Result<ConflictPage, Error> {
        let mut cursor = match after {
            Some(cursor) => cursor,
            None => ConflictCursor { partitions: self.topology().await?.partitions, request: Default::default() },
        };
        while cursor.request.partition < cursor.partitions {
            let request = &cursor.request;
            let method = |channel, _| async move { admin(channel).conflicts(request.clone()).await };
            let v1::ConflictsResponse { conflicts, more } =
                self.request(Reach::AnyRegion, Duration::ZERO, method).await?;
            cursor.request.after = conflicts.last().filter(|_| more).map(|last| v1::Conflict {
                id: last.id.clone(),
                found_at_unix_ms: last.found_at_unix_ms,
                ..v1::Conflict::default()
            });
            if cursor.request.after.is_none() {
                cursor.request.partition = cursor.request.partition.saturating_add(1);
            }
            let wanted = conflicts.into_iter().filter(|conflict| tenant.is_none_or(|tenant| conflict.tenant == tenant));
            let conflicts: Vec<Conflict> = wanted.map(Conflict::from_message).collect();
            if !conflicts.is_empty() {
                return Ok(ConflictPage { conflicts, next: Some(cursor) });
            }
        }
        Ok(ConflictPage { conflicts: Vec::new(), next: None })
    }

    /// Assigns a conflict to `worker`; with `instead_of` also one that this other worker has taken and does not handle.
    /// Safe to repeat.
    ///
    /// # Errors
    /// If no node responds; `change-refused` if another worker has the conflict, or it is closed.
    pub async fn take_conflict(&self, id: &str, worker: &str, instead_of: Option<&str>) -> Result<(), Error> {
        let method = |channel, _| async move {
            let (id, worker, instead_of) =
                (id.to_owned(), worker.to_owned(), instead_of.unwrap_or_default().to_owned());
            admin(channel).take_conflict(v1::TakeConflictRequest { id, worker, instead_of }).await
        };
        self.request(Reach::AnyRegion, Duration::ZERO, method).await.map(drop)
    }

    /// Closes a conflict: its effect was `compensated`, or there was nothing to compensate. The ledger records `worker`
    /// and `reason` (1 to 512 bytes).
    ///
    /// # Errors
    /// If no node responds; `change-refused` if another worker has the conflict.
    pub async fn close_conflict(&self, id: &str, worker: &str, compensated: bool, reason: &str) -> Result<(), Error> {
        let method = |channel, _| async move {
            let signature = Some(v1::Signature { actor: worker.to_owned(), reason: reason.to_owned() });
            admin(channel).close_conflict(v1::CloseConflictRequest { id: id.to_owned(), compensated, signature }).await
        };
        self.request(Reach::AnyRegion, Duration::ZERO, method).await.map(drop)
    }

    /// Makes one pass over the open conflicts of a tenant: takes each that no other worker has, calls `undo`, and
    /// closes it. `undo` uses [`Conflict::id`] as its idempotency key, and returns whether there was an effect to undo.
    ///
    /// Call it periodically, with a name of the worker that stays the same after a restart.
    ///
    /// # Errors
    /// If the conflicts cannot be listed. The failure of one conflict is its result, and the pass continues.
    pub async fn compensate<E, F: Future<Output = Result<bool, E>>>(
        &self,
        tenant: &str,
        worker: &str,
        mut undo: impl FnMut(Conflict) -> F,
    ) -> Result<Vec<Compensated<E>>, Error> {
        let (mut results, mut after) = (Vec::new(), None);
        loop {
            let ConflictPage { conflicts, next } = self.conflicts(Some(tenant), after).await?;
            for conflict in conflicts {
                let (id, key) = (conflict.id.clone(), conflict.key.clone());
                results.push(Compensated { id, key, result: self.compensate_one(conflict, worker, &mut undo).await });
            }
            after = match next {
                Some(next) => Some(next),
                None => return Ok(results),
            };
        }
    }

    async fn compensate_one<E, F: Future<Output = Result<bool, E>>>(
        &self,
        conflict: Conflict,
        worker: &str,
        undo: impl FnOnce(Conflict) -> F,
    ) -> Compensation<E> {
        if conflict.worker.as_ref().is_some_and(|other| other != worker) {
            return Compensation::Skipped;
        }
        let id = conflict.id.clone();
        match self.take_conflict(&id, worker, None).await {
            Ok(()) => {}
            Err(error) if error.code() == CHANGE_REFUSED => return Compensation::Skipped,
            Err(error) => return Compensation::StoreFailed(error),
        }
        let (compensated, reason, result) = match undo(conflict).await {
            Ok(true) => (true, "the worker has undone the effect", Compensation::Undone),
            Ok(false) => (false, "the worker found nothing to undo", Compensation::NotNeeded),
            Err(error) => return Compensation::UndoFailed(error),
        };
        self.close_conflict(&id, worker, compensated, reason).await.map_or_else(Compensation::StoreFailed, |()| result)
    }
}

impl Conflict {
    fn from_message(message: v1::Conflict) -> Self {
        Self {
            id: message.id,
            tenant: message.tenant,
            key: message.key,
            endpoint: message.endpoint,
            found_at_unix_ms: message.found_at_unix_ms,
            fencing: message.fencing.map(|token| FencingToken::from_message(Some(token))),
            ran: message.ran.into_iter().map(Envelope::from_message).collect(),
            answer: message.answer.map(Envelope::from_message),
            worker: non_empty(message.worker),
        }
    }
}

fn admin(channel: GrpcChannel) -> AdminClient<GrpcChannel> {
    AdminClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES)
}
