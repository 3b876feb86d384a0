//! Compensation tasks: assigning them to workers and closing them. [`ledger`](super::ledger) creates them.
//!
//! A task has no lease. A worker that fails keeps its task until another one names it in `instead_of`: an expired lease
//! would not show whether the effect was undone.

use crate::base::ids::RecordKey;
use crate::rules::cluster_config::Signature;
use crate::rules::multi_region::command::AcknowledgeTasks;
use crate::rules::multi_region::conflicts::{Conflict, ConflictEvent, Task, TaskId, TaskState, TaskVerdict};
use crate::rules::multi_region::reply::{GlobalRefusal, GlobalReply, TaskRefusal};
use crate::rules::multi_region::storage::{RowReader, WriteSet};

/// Assigns tasks to a worker. Each is decided separately: a refused one does not affect the others.
pub(super) fn acknowledge<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    request: &AcknowledgeTasks,
) -> Result<GlobalReply, R::Error> {
    let (got, most) = (request.tasks.len(), draft.context.limits.tasks);
    if got > most {
        return Ok(GlobalReply::Refused(GlobalRefusal::LimitExceeded { what: "tasks", got, most }));
    }
    if request.worker.is_empty() {
        return Ok(GlobalReply::Refused(GlobalRefusal::Unsigned));
    }
    let mut results = Vec::with_capacity(got);
    for id in &request.tasks {
        results.push((*id, take_task(draft, *id, request)?));
    }
    Ok(GlobalReply::Acknowledged(results))
}

fn take_task<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    id: TaskId,
    request: &AcknowledgeTasks,
) -> Result<Result<(), TaskRefusal>, R::Error> {
    let Some(task) = draft.task(id)? else { return Ok(Err(TaskRefusal::Unknown)) };
    match &task.state {
        TaskState::Acknowledged { worker, .. } if *worker == request.worker => return Ok(Ok(())),
        TaskState::Acknowledged { worker, .. } if request.instead_of.as_ref() != Some(worker) => {
            return Ok(Err(TaskRefusal::Taken { worker: worker.clone() }));
        }
        TaskState::Open | TaskState::Acknowledged { .. } => {}
        TaskState::Closed { .. } => return Ok(Err(TaskRefusal::Closed)),
        TaskState::Withdrawn { why, .. } => return Ok(Err(TaskRefusal::Withdrawn { why: *why })),
    }
    let state = TaskState::Acknowledged { worker: request.worker.clone(), at: draft.context.date() };
    let event = ConflictEvent::Acknowledged { worker: request.worker.clone() };
    update_task(draft, id, Task { state, ..task }, event)?;
    Ok(Ok(()))
}

/// Closes a task. If a worker has taken it, only that worker may close it.
pub(super) fn close<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    id: TaskId,
    verdict: TaskVerdict,
    signature: &Signature,
) -> Result<GlobalReply, R::Error> {
    if signature.actor.is_empty() || signature.reason.is_empty() {
        return Ok(GlobalReply::Refused(GlobalRefusal::Unsigned));
    }
    let refused = |why: TaskRefusal| Ok(GlobalReply::Refused(GlobalRefusal::Task(why)));
    let Some(task) = draft.task(id)? else { return refused(TaskRefusal::Unknown) };
    match &task.state {
        TaskState::Closed { verdict: known, signature: by, .. } if *known == verdict && by.actor == signature.actor => {
            return Ok(GlobalReply::Closed);
        }
        TaskState::Acknowledged { worker, .. } if *worker != signature.actor => {
            return refused(TaskRefusal::Taken { worker: worker.clone() });
        }
        TaskState::Open | TaskState::Acknowledged { .. } => {}
        TaskState::Closed { .. } => return refused(TaskRefusal::Closed),
        TaskState::Withdrawn { why, .. } => return refused(TaskRefusal::Withdrawn { why: *why }),
    }
    if verdict == TaskVerdict::Compensated {
        mark_compensated(draft, id, &task.key)?;
    }
    let state = TaskState::Closed { verdict, signature: signature.clone(), at: draft.context.date() };
    update_task(draft, id, Task { state, ..task }, ConflictEvent::Closed(verdict))?;
    Ok(GlobalReply::Closed)
}

/// Records that the effect of a losing grant was compensated, so that it does not become the answer. A second outcome
/// of the winning grant does not count: its first effect still stands.
fn mark_compensated<R: RowReader>(draft: &mut WriteSet<'_, R>, id: TaskId, key: &RecordKey) -> Result<(), R::Error> {
    let Some(mut record) = draft.record(key)? else { return Ok(()) };
    let winner = record.winner().map(|winner| winner.token);
    let stands = |conflict: &Conflict| conflict.subject.token().is_none_or(|token| winner.as_ref() == Some(token));
    if let Some(conflict) = record.conflicts.iter_mut().find(|conflict| conflict.task == id && !stands(conflict)) {
        conflict.compensated = true;
        draft.put_record(key, Some(record));
    }
    Ok(())
}

fn update_task<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    id: TaskId,
    task: Task,
    event: ConflictEvent,
) -> Result<(), R::Error> {
    let conflict = Conflict { subject: task.subject.clone(), task: id, withdrawn: false, compensated: false };
    let key = task.key.clone();
    draft.put_task(id, Some(task));
    draft.append_entry(&key, &conflict, event)
}
