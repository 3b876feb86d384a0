//! Removes expired records and old entries of the conflict ledger, by log time and in bounded batches (R15).

use holdfast_client::keys::KeyKind;

use crate::base::ids::{Epoch, RecordKey};
use crate::base::limits;
use crate::rules::multi_region::command::Sweep;
use crate::rules::multi_region::failover::{not_acting, require_home};
use crate::rules::multi_region::merge::MergedRecord;
use crate::rules::multi_region::reply::{GlobalRefusal, GlobalReply, RetainReason, SweepResult};
use crate::rules::multi_region::state::{GroupRow, Home, StreamId};
use crate::rules::multi_region::storage::{RowReader, WriteSet};

/// Removes expired records, and raises the horizons of their endpoints.
///
/// Only the acting region proposes this, after an entry of its regional log removed the records there, and the global
/// group applies it only once the region's stream is merged up to that position. So no earlier grant of the current
/// epoch is missing, and later mutations of a key concern grants that were made after its record was removed.
pub(super) fn sweep<R: RowReader>(draft: &mut WriteSet<'_, R>, sweep: &Sweep) -> Result<GlobalReply, R::Error> {
    let home = require_home!(draft, &sweep.home);
    let (got, most) = (sweep.keys.len(), draft.context.limits.swept);
    if got > most {
        return Ok(GlobalReply::Refused(GlobalRefusal::LimitExceeded { what: "records", got, most }));
    }
    if let Some(refused) = not_acting(&home, sweep.epoch, &sweep.region, sweep.incarnation) {
        return Ok(GlobalReply::Refused(refused));
    }
    let Sweep { region, incarnation, epoch, up_to, .. } = sweep;
    let stream =
        StreamId { home: sweep.home.clone(), epoch: *epoch, region: region.clone(), incarnation: *incarnation };
    let watermark = draft.stream(&stream)?.watermark;
    if watermark < *up_to {
        return Ok(GlobalReply::Refused(GlobalRefusal::Behind { stream: Box::new(stream), watermark, up_to: *up_to }));
    }
    let mut swept = Vec::with_capacity(got);
    for key in &sweep.keys {
        let record = draft.record(key)?;
        let kept = match &record {
            None => Some(RetainReason::Absent),
            Some(record) => retain_reason(draft, &home, sweep, key, record)?,
        };
        if let (None, Some(record)) = (kept, &record) {
            remove(draft, key, record)?;
        }
        swept.push((key.clone(), kept.map_or(SweepResult::Removed, SweepResult::Kept)));
    }
    Ok(GlobalReply::Swept(swept))
}

fn key_time_ms(key: &RecordKey) -> Option<u64> {
    match key.key.kind() {
        KeyKind::Tagged(tagged) => Some(tagged.unix_ms()),
        KeyKind::Opaque => None,
    }
}

/// Why a record is kept: the first reason that applies.
fn retain_reason<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    home: &Home,
    sweep: &Sweep,
    key: &RecordKey,
    record: &MergedRecord,
) -> Result<Option<RetainReason>, R::Error> {
    if record.home != sweep.home {
        return Ok(Some(RetainReason::OtherHome));
    }
    if !home.is_settled_since(record.key_epoch(Epoch(key.key.mint_epoch()))) {
        return Ok(Some(RetainReason::Unsettled));
    }
    let Some(at) = record.expires_at(key_time_ms(key)) else { return Ok(Some(RetainReason::Unended)) };
    for conflict in record.conflicts.iter().filter(|conflict| !conflict.is_unreported_local()) {
        if draft.task(conflict.task)?.is_some_and(|task| task.state.is_open()) {
            return Ok(Some(RetainReason::OpenTask));
        }
    }
    Ok((draft.context.now <= at).then_some(RetainReason::NotDue { at }))
}

/// Removes a record with its tasks. The ledger entries stay. The horizon rises for every endpoint that the key was
/// granted for, so that none of them treats the key as new.
fn remove<R: RowReader>(draft: &mut WriteSet<'_, R>, key: &RecordKey, record: &MergedRecord) -> Result<(), R::Error> {
    for conflict in &record.conflicts {
        draft.put_task(conflict.task, None);
    }
    if let Some(time_ms) = key_time_ms(key) {
        for attempt in &record.attempts {
            draft.raise_horizon(&key.tenant, &attempt.endpoint, time_ms)?;
        }
    }
    draft.put_record(key, None);
    Ok(())
}

/// Removes the oldest ledger entries that are older than any retention. Stops at an entry whose task is open: grants
/// that a record had no room for are stored only there.
pub(super) fn prune<R: RowReader>(draft: &mut WriteSet<'_, R>, count: usize) -> Result<GlobalReply, R::Error> {
    let most = draft.context.limits.swept;
    if count > most {
        return Ok(GlobalReply::Refused(GlobalRefusal::LimitExceeded { what: "entries", got: count, most }));
    }
    let group = draft.group()?;
    let mut first = group.ledger_first;
    let mut pruned = 0;
    while pruned < count && first < group.ledger_next {
        if let Some(entry) = draft.entry(first)? {
            let is_young = draft.context.now <= entry.at.plus_ms(limits::LEDGER_RETENTION_MS);
            if is_young || draft.task(entry.task)?.is_some_and(|task| task.state.is_open()) {
                break;
            }
        }
        draft.delete_entry(first);
        first = first.saturating_add(1);
        pruned += 1;
    }
    draft.put_group(GroupRow { ledger_first: first, ..group });
    Ok(GlobalReply::Pruned(pruned))
}
