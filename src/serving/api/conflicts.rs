//! The API of the conflict ledger: lists and watches conflicts, and lets workers take and close them. A worker
//! sees the conflicts of its tenants; a viewer sees all, and of their responses only the status.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_client::proto::v1;

use super::access::{Attempt, Caller, ReadKind};
use super::config::{default_deadline, required_signature};
use super::decode;
use super::error::{ApiError, Code};
use crate::base::clock;
use crate::base::ids::{PartitionId, TenantId};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::region::Region;
use crate::region::failure::Failure;
use crate::region::queries::conflicts::ConflictDetails;
use crate::router::Router;
use crate::router::proto_convert::{fencing, redacted_envelope};
use crate::rules::cluster_config::access::Permission;
use crate::rules::multi_region::conflicts::{ConflictEvent, LedgerEntry, TaskId, TaskState, TaskVerdict};

/// Conflicts in one response, and their bytes unless one alone has more: each may have envelopes of the largest size.
const PAGE_CONFLICTS: usize = 64;
const PAGE_BYTES: usize = 2 * 1024 * 1024;
/// Events in one response.
const MAX_EVENTS: usize = 1_000;

fn check_refusal(reason: Option<String>) -> Result<(), ApiError> {
    reason.map_or(Ok(()), |why| Err(ApiError::ChangeRefused(why)))
}

fn invalid_input(field: &'static str, detail: String) -> ApiError {
    ApiError::Input { code: Code::InputInvalid, field, detail }
}

/// Name of a conflict in the API: `<partition>-<task>`.
fn format_conflict_id(partition: PartitionId, id: TaskId) -> String {
    format!("{partition}-{id}")
}

pub(crate) fn parse_conflict_id(text: &str) -> Result<(PartitionId, TaskId), ApiError> {
    let parsed = text.split_once('-').and_then(|(partition, id)| {
        Some((PartitionId(partition.parse().ok()?), TaskId(hex::decode(id).ok()?.try_into().ok()?)))
    });
    let is_same = |(partition, id): &(PartitionId, TaskId)| format_conflict_id(*partition, *id) == text;
    let unknown = || invalid_input("id", format!("there is no conflict {text:?}: `holdfast ctl conflicts` lists them"));
    parsed.filter(is_same).ok_or_else(unknown)
}

fn partition(number: u32) -> PartitionId {
    // A number that is too large does not exist either, like the largest one.
    PartitionId(u16::try_from(number).unwrap_or(u16::MAX))
}

fn conflict_message(partition: PartitionId, conflict: ConflictDetails) -> v1::Conflict {
    let ConflictDetails { id, task, endpoint, other_responses: ran, answer } = conflict;
    let worker = match &task.state {
        TaskState::Acknowledged { worker, .. } => worker.to_string(),
        TaskState::Open | TaskState::Closed { .. } | TaskState::Withdrawn { .. } => String::new(),
    };
    v1::Conflict {
        id: format_conflict_id(partition, id),
        partition: u32::from(partition.0),
        tenant: task.key.tenant.as_str().to_owned(),
        key: task.key.key.as_str().to_owned(),
        endpoint: endpoint.map(|endpoint| endpoint.as_str().to_owned()).unwrap_or_default(),
        found_at_unix_ms: task.found_at.unix_ms(),
        fencing: task.subject.token().map(|token| fencing(token.fencing)),
        ran: ran.into_iter().map(redacted_envelope).collect(),
        answer: answer.map(redacted_envelope),
        worker,
    }
}

/// Lists a page of the open conflicts in a partition.
pub(super) async fn list(
    router: &Router,
    caller: &Caller,
    request: v1::ConflictsRequest,
) -> Result<v1::ConflictsResponse, ApiError> {
    let v1::ConflictsRequest { partition: number, after } = request;
    let after =
        after.map(|last| parse_conflict_id(&last.id).map(|(_, id)| (LogTime::from_unix_ms(last.found_at_unix_ms), id)));
    let (of, mut after) = (partition(number), after.transpose()?);
    loop {
        let page = router.region().conflicts().open(of, after, (PAGE_CONFLICTS, PAGE_BYTES))?;
        let Some(last) = page.last() else { return Ok(v1::ConflictsResponse::default()) };
        after = Some((last.task.found_at, last.id));
        let conflicts: Vec<_> =
            page.into_iter().filter_map(|one| visible_part(caller, conflict_message(of, one))).collect();
        if !conflicts.is_empty() {
            if let Some(target) = audit_target(caller, &conflicts) {
                caller.audit_read(router, ReadKind::Query, &target).await?;
            }
            // The last page is followed by one more request.
            return Ok(v1::ConflictsResponse { conflicts, more: true });
        }
        tokio::task::yield_now().await;
    }
}

/// The oldest open conflicts of all partitions, without their responses. `after` is empty, or from [`cursor_after`].
pub(crate) fn oldest(region: &Region, after: &str, limit: usize) -> Result<Vec<v1::Conflict>, Failure> {
    let after = after.split_once('.').and_then(|(found_at, id)| {
        Some((LogTime::from_unix_ms(found_at.parse().ok()?), parse_conflict_id(id).ok()?.1))
    });
    let message =
        |(partition, id, task)| Ok(conflict_message(partition, region.conflicts().summary(partition, id, task)?));
    region.conflicts().oldest(after, limit)?.into_iter().map(message).collect()
}

/// Where [`oldest`] continues after a conflict.
pub(crate) fn cursor_after(conflict: &v1::Conflict) -> String {
    format!("{}.{}", conflict.found_at_unix_ms, conflict.id)
}

/// A conflict with its responses, if it is open.
pub(crate) fn find_open(region: &Region, id: (PartitionId, TaskId)) -> Result<Option<v1::Conflict>, Failure> {
    Ok(region.conflicts().find_open(id)?.map(|conflict| conflict_message(id.0, conflict)))
}

/// Names the conflicts whose responses the caller gets, if there are any and its reads are audited.
fn audit_target(caller: &Caller, conflicts: &[v1::Conflict]) -> Option<String> {
    let with_responses = conflicts.iter().filter(|one| one.answer.is_some() || !one.ran.is_empty());
    let read = with_responses.filter(|one| caller.has_audited_reads() && caller.may(Permission::UseKeys, &one.tenant));
    let ids: Vec<&str> = read.map(|one| one.id.as_str()).collect();
    (!ids.is_empty()).then(|| format!("conflict {}", ids.join(", ")))
}

/// What the caller may see of a conflict.
fn visible_part(caller: &Caller, mut conflict: v1::Conflict) -> Option<v1::Conflict> {
    if !caller.may(Permission::UseKeys, &conflict.tenant) {
        for response in conflict.ran.iter_mut().chain(&mut conflict.answer) {
            *response = v1::Envelope { status: response.status, ..v1::Envelope::default() };
        }
    }
    caller.may(Permission::ListConflicts, &conflict.tenant).then_some(conflict)
}

/// Returns the events after the given positions. Waits for one if there are none.
pub(super) async fn watch(
    router: &Router,
    caller: &Caller,
    request: v1::WatchConflictsRequest,
) -> Result<v1::WatchConflictsResponse, ApiError> {
    let v1::WatchConflictsRequest { after, wait_ms } = request;
    let mut after: BTreeMap<_, _> = after.iter().map(|one| (partition(one.partition), one.sequence)).collect();
    let until = clock::monotonic().plus(Duration::from_millis(wait_ms.min(limits::MAX_WATCH_MS).into()));
    loop {
        let entries = router.region().conflicts().next_ledger_entries(&after, MAX_EVENTS, until).await?;
        let events = entries.iter().map(|(of, entry)| event_message(*of, entry));
        let events: Vec<_> = events.filter(|event| caller.may(Permission::ListConflicts, &event.tenant)).collect();
        if entries.is_empty() || !events.is_empty() {
            return Ok(v1::WatchConflictsResponse { events });
        }
        after.extend(entries.iter().map(|(of, entry)| (*of, entry.sequence)));
        tokio::task::yield_now().await;
    }
}

/// Parses the name of a conflict that the caller may take and close. For a worker of some tenants, a conflict that does
/// not exist is like one of another tenant.
async fn own_conflict(router: &Router, caller: &Caller, id: &str) -> Result<(PartitionId, TaskId), ApiError> {
    let id = parse_conflict_id(id)?;
    let tenant = router.region().conflicts().tenant_of(id, default_deadline()).await?;
    let tenant = Some(tenant.as_ref().map_or("", TenantId::as_str));
    caller.check(Attempt { tenant, ..Attempt::new(Permission::Recover) })?;
    Ok(id)
}

fn event_message(partition: PartitionId, entry: &LedgerEntry) -> v1::ConflictEvent {
    let event = match &entry.event {
        ConflictEvent::Found { .. } => "found",
        ConflictEvent::Executed => "ran",
        ConflictEvent::Withdrawn(_) => "withdrawn",
        ConflictEvent::NotKept(_) => "not-kept",
        ConflictEvent::Acknowledged { .. } => "taken",
        ConflictEvent::Closed(_) => "closed",
    };
    v1::ConflictEvent {
        position: Some(v1::ConflictPosition { partition: u32::from(partition.0), sequence: entry.sequence }),
        at_unix_ms: entry.at.unix_ms(),
        id: format_conflict_id(partition, entry.task),
        tenant: entry.key.tenant.as_str().to_owned(),
        key: entry.key.key.as_str().to_owned(),
        event: event.to_owned(),
    }
}

/// Assigns a conflict to a worker.
pub(crate) async fn take(router: &Router, caller: &Caller, request: v1::TakeConflictRequest) -> Result<(), ApiError> {
    let v1::TakeConflictRequest { id, worker, instead_of } = request;
    // The worker that takes a conflict also closes it, and signs with the same name.
    let worker = decode::actor("worker", worker)?;
    let instead_of = Some(instead_of).filter(|other| !other.is_empty());
    let instead_of = instead_of.map(|other| decode::actor("instead_of", other)).transpose()?;
    let id = own_conflict(router, caller, &id).await?;
    let taken = router.region().conflicts().take(id, &worker, instead_of.as_deref(), default_deadline()).await;
    check_refusal(taken.map_err(ApiError::from)?)
}

/// Closes a conflict.
pub(crate) async fn close(router: &Router, caller: &Caller, request: v1::CloseConflictRequest) -> Result<(), ApiError> {
    let v1::CloseConflictRequest { id, compensated, signature } = request;
    let verdict = if compensated { TaskVerdict::Compensated } else { TaskVerdict::NotNeeded };
    let (id, mut signature) = (own_conflict(router, caller, &id).await?, required_signature(signature)?);
    // The actor stays the name under which the worker took the conflict, perhaps with a token that is replaced since.
    if let Some(name) = caller.name() {
        signature.reason = format!("{name}: {}", signature.reason).into();
    }
    let closed = router.region().conflicts().close(id, verdict, &signature, default_deadline()).await;
    check_refusal(closed.map_err(ApiError::from)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_conflict_has_one_name() {
        let (of, id) = (PartitionId(3), TaskId([0xab; 16]));
        let text = format_conflict_id(of, id);
        assert_eq!(text, "3-abababababababababababababababab");
        assert_eq!(parse_conflict_id(&text).ok(), Some((of, id)));
        let no_partition = "-abababababababababababababababab";
        for wrong in
            ["", "3-", "3-ab", "03-abababababababababababababababab", &text.to_uppercase(), "3-ä", no_partition]
        {
            assert!(parse_conflict_id(wrong).is_err(), "{wrong}");
        }
    }
}
