//! Merges the mutations of a stream, each once and in order (R2, R11, R12, R16).
//!
//! The whole batch is checked before any of it is merged, so a refusal changes nothing. Mutations up to the watermark
//! are skipped. A chain hash over all mutations detects a region whose data has changed. It is kept for the watermark
//! only, so a batch that ends below it is refused: it cannot be compared.

use crate::base::ids::{Digest, Epoch, RecordKey};
use crate::base::limits;
use crate::rules::multi_region::attempt::{LOCAL_EPOCH, ReplicatedAttempt, ReplicatedPhase};
use crate::rules::multi_region::command::{KeyChange, Mutation, Ship, StreamChange};
use crate::rules::multi_region::conflicts;
use crate::rules::multi_region::failover::require_home;
use crate::rules::multi_region::merge::MergedRecord;
use crate::rules::multi_region::reply::{GlobalRefusal, GlobalReply};
use crate::rules::multi_region::state::{DecisionLimits, Home, MergedStream, StreamId, next_chain_hash};
use crate::rules::multi_region::storage::{RowReader, WriteSet};

/// Merges the new mutations of a batch. Checks, in this order:
///
/// 1. The home is unknown: `UnknownHome`.
/// 2. Too many mutations, or too many bytes in one or in all: `LimitExceeded`.
/// 3. The stream is not one that this region may write: `Incarnation`, `OtherEpoch`, `EpochOver`, `NotActing`,
///    `OtherIncarnation`.
/// 4. Mutations are missing before the batch: `Gap`. It ends below the watermark: `BelowWatermark`. Its chain hash
///    differs: `Diverged`.
/// 5. There are mutations after the seal: `AfterSeal`. One is invalid: `Malformed`. A key that is not
///    registered belongs to another home: `OtherHome`.
pub(super) fn ship<R: RowReader>(draft: &mut WriteSet<'_, R>, ship: &Ship) -> Result<GlobalReply, R::Error> {
    let mut home = require_home!(draft, &ship.stream.home);
    if let Some(refused) = exceeded_limit(ship, &draft.context.limits).or_else(|| stream_refusal(&home, &ship.stream)) {
        return Ok(GlobalReply::Refused(refused));
    }
    let stream = draft.stream(&ship.stream)?;
    let (chain, new) = match new_mutations(ship, &stream) {
        Ok(continued) => continued,
        Err(refused) => return Ok(GlobalReply::Refused(refused)),
    };
    for (at, mutation) in new.iter() {
        if let StreamChange::Key(change) = &mutation.change
            && let Some(refused) =
                other_home(draft, &ship.stream, change)?.or_else(|| malformed(*at, change, &draft.context.limits))
        {
            return Ok(GlobalReply::Refused(refused));
        }
    }
    let is_tail = !ship.stream.is_local() && ship.stream.epoch != home.epoch;
    let mut next = MergedStream { chain, ..stream };
    for (at, mutation) in &new {
        next.watermark = *at;
        match &mutation.change {
            StreamChange::Seal => next.sealed = true,
            StreamChange::Key(change) => merge(draft, &ship.stream, is_tail, change)?,
            StreamChange::Forgotten { tenant, endpoint, time_ms } => draft.raise_horizon(tenant, endpoint, *time_ms)?,
            StreamChange::RegistrationsEnded { below } => {
                home.end_registrations(ship.stream.epoch, *below);
                draft.put_home(&ship.stream.home, home.clone());
            }
        }
    }
    draft.put_stream(ship.stream.clone(), Some(next));
    Ok(GlobalReply::Shipped { watermark: next.watermark, merged: new.len() })
}

fn exceeded_limit(ship: &Ship, limits: &DecisionLimits) -> Option<GlobalRefusal> {
    let (got, most) = (ship.mutations.len(), limits.mutations);
    if got > most {
        return Some(GlobalRefusal::LimitExceeded { what: "mutations", got, most });
    }
    let largest = ship.mutations.iter().map(|mutation| mutation.bytes).max().unwrap_or_default();
    if largest > limits.mutation_bytes {
        return Some(GlobalRefusal::LimitExceeded {
            what: "bytes of one mutation",
            got: largest,
            most: limits.mutation_bytes,
        });
    }
    let bytes = ship.mutations.iter().fold(0_usize, |bytes, mutation| bytes.saturating_add(mutation.bytes));
    (got > 1 && bytes > limits.bytes).then_some(GlobalRefusal::LimitExceeded {
        what: "bytes",
        got: bytes,
        most: limits.bytes,
    })
}

/// Why a stream is not accepted from this region.
fn stream_refusal(home: &Home, stream: &StreamId) -> Option<GlobalRefusal> {
    let StreamId { epoch, region, incarnation, .. } = stream;
    let known = home.incarnation_of(region);
    if *incarnation != known {
        return Some(GlobalRefusal::Incarnation { known, got: *incarnation });
    }
    if *epoch == LOCAL_EPOCH {
        // A region that may no longer act still replicates its `local` grants.
        return None;
    }
    if *epoch > home.epoch {
        return Some(GlobalRefusal::OtherEpoch { current: home.epoch, got: *epoch });
    }
    let Some(owner) = home.owner(*epoch) else { return Some(GlobalRefusal::EpochOver(*epoch)) };
    if owner.region != region {
        return Some(GlobalRefusal::NotActing { acting: owner.region.clone() });
    }
    (owner.incarnation != *incarnation).then_some(GlobalRefusal::OtherIncarnation {
        epoch: *epoch,
        of: owner.incarnation,
        got: *incarnation,
    })
}

/// A mutation that was not merged before, with its position.
type NewMutations<'a> = Vec<(u64, &'a Mutation)>;

/// The new mutations of a batch, and the chain hash after them.
fn new_mutations<'a>(ship: &'a Ship, stream: &MergedStream) -> Result<(Digest, NewMutations<'a>), GlobalRefusal> {
    let watermark = stream.watermark;
    if ship.first == 0 || ship.first <= ship.stream.position_before_first() {
        return Err(GlobalRefusal::Malformed { at: ship.first, why: "a stream of this incarnation begins above it" });
    }
    if ship.first > watermark.saturating_add(1) {
        return Err(GlobalRefusal::Gap { watermark, first: ship.first });
    }
    let end = ship.first.saturating_add(ship.mutations.len() as u64);
    if end <= watermark {
        return Err(GlobalRefusal::BelowWatermark { watermark });
    }
    let mut chain = ship.chain;
    let mut theirs = ship.chain;
    let mut new = NewMutations::new();
    for (at, mutation) in (ship.first..).zip(&ship.mutations) {
        chain = next_chain_hash(chain, mutation.digest);
        if at == watermark {
            theirs = chain;
        }
        if at > watermark {
            new.push((at, mutation));
        }
    }
    if theirs != stream.chain {
        return Err(GlobalRefusal::Diverged { at: watermark, ours: stream.chain, theirs });
    }
    if let Some(refused) = refuse_after_end(ship, stream, &new) {
        return Err(refused);
    }
    Ok((if new.is_empty() { stream.chain } else { chain }, new))
}

/// Refuses mutations after a seal. The stream of `local` grants has no seal, and its incarnations have separate ranges
/// of positions.
fn refuse_after_end(ship: &Ship, stream: &MergedStream, new: &NewMutations<'_>) -> Option<GlobalRefusal> {
    if stream.sealed && !new.is_empty() {
        return Some(GlobalRefusal::AfterSeal { end: stream.watermark });
    }
    let (last, before) = new.split_last()?;
    if let Some((end, _)) = before.iter().find(|(_, mutation)| mutation.change == StreamChange::Seal) {
        return Some(GlobalRefusal::AfterSeal { end: *end });
    }
    if !ship.stream.is_local() {
        return None;
    }
    if last.1.change == StreamChange::Seal {
        return Some(GlobalRefusal::Malformed { at: last.0, why: "the stream of local grants has no seal" });
    }
    let end = ship.stream.position_before_first().saturating_add(limits::POSITIONS_PER_INCARNATION);
    (last.0 > end).then_some(GlobalRefusal::Malformed { at: last.0, why: "it is a position of the next incarnation" })
}

fn malformed(at: u64, change: &KeyChange, limits: &DecisionLimits) -> Option<GlobalRefusal> {
    let bare = |attempt: &ReplicatedAttempt| attempt.phase == ReplicatedPhase::Completed(Vec::new());
    let nameless = |attempt: &ReplicatedAttempt| !attempt.token.is_valid();
    let why = match change {
        KeyChange { attempts, .. } if attempts.len() > limits.attempts => "it has more grants than a record can have",
        KeyChange { attempts, .. } if attempts.iter().any(bare) => "a completed grant has no envelope",
        KeyChange { attempts, .. } if attempts.iter().any(nameless) => "only a local grant names its region",
        KeyChange { retracted, .. } if retracted.len() > limits.attempts => {
            "it has more retractions than a record can have"
        }
        KeyChange { attempts, checkpoint_update: None, .. } if attempts.is_empty() => "it changes nothing",
        KeyChange { .. } => return None,
    };
    Some(GlobalRefusal::Malformed { at, why })
}

fn other_home<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    stream: &StreamId,
    change: &KeyChange,
) -> Result<Option<GlobalRefusal>, R::Error> {
    let is_refused =
        |record: &MergedRecord| record.home != stream.home && !record.is_registered && !change.is_registered;
    let known = draft.record(&change.key)?.filter(is_refused);
    Ok(known.map(|record| GlobalRefusal::OtherHome { key: change.key.clone(), home: record.home }))
}

fn merge<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    stream: &StreamId,
    is_tail: bool,
    change: &KeyChange,
) -> Result<(), R::Error> {
    let key = &change.key;
    let before = draft.record(key)?;
    let mut record = before.clone().unwrap_or_else(|| MergedRecord::new(stream.home.clone()));
    record.is_registered |= change.is_registered;
    // The first grant in an epoch fixes the home. Another home's is a report from an earlier life of the key, or in
    // the late tail of a lost epoch. It is kept as evidence, under a name that none of this home can have (R21).
    let is_other_home = record.is_of_other_home(&stream.home);
    if !is_other_home && !stream.is_local() {
        record.home = stream.home.clone();
    }
    change.retracted.iter().filter(|_| !is_other_home).for_each(|one| record.merge_retraction(one.clone()));
    let mut not_kept = Vec::new();
    for attempt in &change.attempts {
        let mut attempt = attempt.clone();
        if is_other_home {
            attempt.token.region.get_or_insert_with(|| stream.home.region());
        }
        if is_tail && is_void(draft, (stream, key), &record, &attempt)? {
            attempt.phase = ReplicatedPhase::Released;
        }
        not_kept.extend(record.merge_attempt(attempt, &draft.context.limits));
    }
    if let Some(placed) = change.checkpoint_update.as_ref().filter(|_| !is_other_home || stream.is_local()) {
        record.merge_checkpoint(placed.clone());
    }
    record.merge_story(change.story.as_deref().filter(|_| !is_other_home));
    record.merge_delivery(change.delivery.as_deref().filter(|_| !is_other_home || stream.is_local()));
    if before.as_ref() == Some(&record) && not_kept.is_empty() {
        return Ok(());
    }
    record.changed_at = draft.context.now;
    conflicts::update_conflicts(draft, key, &mut record, not_kept)?;
    let is_new =
        |digest: &Digest| before.iter().flat_map(MergedRecord::completions).all(|(_, known)| known.envelope != *digest);
    let envelopes: Vec<Digest> = record.completions().map(|(_, one)| one.envelope).filter(is_new).collect();
    envelopes.into_iter().for_each(|digest| draft.put_envelope(key, digest));
    draft.put_record(key, Some(record));
    Ok(())
}

/// Whether a grant was never returned to a caller. Under `global` a grant is returned only after the global log has it,
/// within its epoch. So a grant that is first merged after its epoch ended is void (R12). One that was merged before
/// may have been returned.
fn is_void<R: RowReader>(
    draft: &mut WriteSet<'_, R>,
    (stream, key): (&StreamId, &RecordKey),
    record: &MergedRecord,
    attempt: &ReplicatedAttempt,
) -> Result<bool, R::Error> {
    let epoch: Epoch = stream.epoch;
    if !attempt.is_in_progress() || attempt.token.fencing.epoch != epoch || record.get(&attempt.token).is_some() {
        return Ok(false);
    }
    let is_global = draft.home(&stream.home)?.is_some_and(|home| home.is_wholly_global(epoch));
    Ok(is_global || draft.consistency(&stream.home)?.is_wholly_global(epoch, &key.tenant, &attempt.endpoint))
}
