//! A region's part in the epochs of a home: `Seal`, `Open`, `Restore`, `Confirm` and `Forget`, decided in the regional
//! log (R5, R16), and what a region imports from the merged record of a key (R7).
//!
//! The regional log decides from the regional state and the entry alone. What the leader read from the global group is
//! part of the entry: [`missing_import`] selects it, and [`import`](crate::rules::reservation::import) applies it.

use std::collections::BTreeMap;

use crate::base::ids::Epoch;
use crate::base::ids::FencingToken;
use crate::rules::multi_region::attempt::{LOCAL_EPOCH, ReplicatedAttempt, ReplicatedPhase};
use crate::rules::multi_region::merge;
use crate::rules::reservation::correct::Retraction;
use crate::rules::reservation::import::{Import, has_progressed, is_extended};
use crate::rules::reservation::record::{self, Record};

/// The regional state of a home.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionalHomeState {
    /// The incarnation of the region's data.
    pub incarnation: u64,
    /// The region's data went back in time, and the region has not applied its `Restored` entry in the global log yet.
    /// Until then it grants, opens, seals and replicates nothing (R16).
    pub is_unconfirmed: bool,
    /// The open epoch, in which the region grants.
    pub open: Option<Epoch>,
    /// The last epoch that was opened or sealed here. Only later ones can be opened.
    pub last: Option<Epoch>,
    /// The streams that are still stored here, by epoch.
    pub streams: BTreeMap<Epoch, StreamHead>,
    /// The stream of `local` grants, if the region made one. It runs beside those of epochs and never ends (R17).
    pub local: Option<StreamHead>,
    /// The last epoch in which this was the only region of the cluster. All grants up to it are in the regional
    /// records.
    pub single_region_until: Option<Epoch>,
}

impl RegionalHomeState {
    /// Whether the open epoch has no stream, since this is the only region of the cluster.
    #[must_use]
    pub fn is_single_region(&self) -> bool {
        self.open.is_some_and(|open| !self.streams.contains_key(&open))
    }

    /// How far the stream of an epoch is written, or that of `local` grants. `None` if it is not stored here.
    #[must_use]
    pub fn stream(&self, epoch: Epoch) -> Option<StreamHead> {
        if epoch == LOCAL_EPOCH { self.local } else { self.streams.get(&epoch).copied() }
    }

    /// As [`stream`](Self::stream), for changes.
    pub(crate) fn stream_mut(&mut self, epoch: Epoch) -> Option<&mut StreamHead> {
        if epoch == LOCAL_EPOCH { self.local.as_mut() } else { self.streams.get_mut(&epoch) }
    }

    /// The open epoch and the next position of its stream, for a decision on a key. `None` if no epoch is open: every
    /// proposed command is then void, `Reserve` and `Complete` alike (R5).
    #[must_use]
    pub fn open_position(&self) -> Option<(Epoch, u64)> {
        let open = self.open.filter(|_| !self.is_unconfirmed)?;
        self.streams.get(&open).filter(|written| !written.sealed).map(|written| (open, written.next))
    }
}

/// How far a stream is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamHead {
    /// The next position.
    pub next: u64,
    /// Whether the last mutation is the seal.
    pub sealed: bool,
}

/// A command of the regional log on a home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EpochCommand {
    /// Ends the epoch in this region. Commands of the epoch that commit later are void, even if they were proposed
    /// before.
    Seal {
        /// The epoch, which may never have been opened here.
        epoch: Epoch,
    },
    /// Opens the epoch: the region grants in it.
    Open {
        /// The epoch.
        epoch: Epoch,
        /// The incarnation that its takeover names.
        incarnation: u64,
    },
    /// Starts a new incarnation, after the region's data went back in time: it was restored from a backup, or its
    /// quorum was forced. This is the first command on such data. Without it the region would grant again what it
    /// granted after the backup.
    Restore {
        /// The new incarnation, higher than every earlier one.
        incarnation: u64,
    },
    /// The region has applied its `Restored` entry in the global log.
    Confirm {
        /// The incarnation in that entry.
        incarnation: u64,
    },
    /// Deletes a stream that the global group has merged completely or no longer accepts.
    Forget {
        /// The epoch of the stream.
        epoch: Epoch,
    },
}

/// The result of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EpochReply {
    /// The epoch is sealed. It can be settled once its stream is replicated up to this position.
    Sealed {
        /// The position of the seal.
        end: u64,
    },
    /// The epoch is open.
    Opened,
    /// The new incarnation is stored. The region waits until the global group has it.
    Restored,
    /// The global group has the incarnation.
    Confirmed,
    /// The stream is deleted.
    Forgotten,
    /// The command was refused and changed nothing.
    Refused(EpochRefusal),
}

/// Why the regional log refuses a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EpochRefusal {
    /// The region has not applied its `Restored` entry yet.
    #[error(
        "this region was restored as incarnation {incarnation} and has not applied that entry of the global log: wait for it"
    )]
    Unconfirmed {
        /// The incarnation.
        incarnation: u64,
    },
    /// The takeover names another incarnation of this region.
    #[error("the takeover names incarnation {named}, and this region is {own}: take over again")]
    Incarnation {
        /// The incarnation in the takeover.
        named: u64,
        /// The region's incarnation.
        own: u64,
    },
    /// The incarnation is older than the current one.
    #[error(
        "this region is already incarnation {own}, and {named} is older: use the number after the highest that any region has"
    )]
    Older {
        /// The incarnation in the command.
        named: u64,
        /// The region's incarnation.
        own: u64,
    },
    /// Epochs open in ascending order, each once, and never after their seal.
    #[error("epoch {last} was already opened or sealed here: only a later one can be opened")]
    NotLater {
        /// The last one.
        last: Epoch,
    },
    /// The previous epoch is not sealed.
    #[error("epoch {open} is open here: seal it first")]
    StillOpen {
        /// The open epoch.
        open: Epoch,
    },
    /// The stream is not sealed yet.
    #[error("epoch {epoch} is not sealed here: its stream is still written")]
    NotSealed {
        /// The epoch.
        epoch: Epoch,
    },
}

/// Decides a command. Returns the new state if it changes.
#[must_use]
pub fn decide(state: &RegionalHomeState, command: EpochCommand) -> (EpochReply, Option<RegionalHomeState>) {
    let result = match command {
        EpochCommand::Seal { epoch } => seal(state, epoch),
        EpochCommand::Open { epoch, incarnation } => open(state, epoch, incarnation),
        EpochCommand::Restore { incarnation } => restore(state, incarnation),
        EpochCommand::Confirm { incarnation } => confirm(state, incarnation),
        EpochCommand::Forget { epoch } => forget(state, epoch),
    };
    match result {
        Ok((reply, next)) => (reply, (next != *state).then_some(next)),
        Err(refused) => (EpochReply::Refused(refused), None),
    }
}

const fn require_confirmed(state: &RegionalHomeState) -> Result<(), EpochRefusal> {
    if state.is_unconfirmed { Err(EpochRefusal::Unconfirmed { incarnation: state.incarnation }) } else { Ok(()) }
}

/// The seal takes the next position of the stream: the first one if the epoch was never opened. Sealing again returns
/// the same position.
fn seal(state: &RegionalHomeState, epoch: Epoch) -> Result<(EpochReply, RegionalHomeState), EpochRefusal> {
    require_confirmed(state)?;
    let mut next = state.clone();
    let written = next.streams.entry(epoch).or_insert(StreamHead { next: 1, sealed: false });
    if !written.sealed {
        *written = StreamHead { next: written.next.saturating_add(1), sealed: true };
    }
    let end = written.next.saturating_sub(1);
    next.open = next.open.filter(|open| *open != epoch);
    next.last = next.last.max(Some(epoch));
    Ok((EpochReply::Sealed { end }, next))
}

fn open(
    state: &RegionalHomeState,
    epoch: Epoch,
    incarnation: u64,
) -> Result<(EpochReply, RegionalHomeState), EpochRefusal> {
    require_confirmed(state)?;
    if state.open == Some(epoch) {
        return Ok((EpochReply::Opened, state.clone()));
    }
    if let Some(alone) = state.open.filter(|open| state.is_single_region() && *open < epoch) {
        return Ok((EpochReply::Opened, open_first_stream(alone, epoch, incarnation)));
    }
    if incarnation != state.incarnation {
        return Err(EpochRefusal::Incarnation { named: incarnation, own: state.incarnation });
    }
    if let Some(open) = state.open {
        return Err(EpochRefusal::StillOpen { open });
    }
    if let Some(last) = state.last.filter(|last| *last >= epoch) {
        return Err(EpochRefusal::NotLater { last });
    }
    let mut next = state.clone();
    next.open = Some(epoch);
    next.last = Some(epoch);
    next.streams.insert(epoch, StreamHead { next: 1, sealed: false });
    Ok((EpochReply::Opened, next))
}

/// Opens the first epoch that has a stream, once the cluster has other regions. The previous epoch ends without a seal,
/// since it has no stream. The incarnation is that of the global group: no other region knows an earlier one.
fn open_first_stream(alone: Epoch, epoch: Epoch, incarnation: u64) -> RegionalHomeState {
    RegionalHomeState {
        incarnation,
        open: Some(epoch),
        last: Some(epoch),
        streams: BTreeMap::from([(epoch, StreamHead { next: 1, sealed: false })]),
        single_region_until: Some(alone),
        ..RegionalHomeState::default()
    }
}

/// Drops the streams of the previous incarnation: mutations that were not replicated are lost, and the global group
/// refuses them from now on.
fn restore(state: &RegionalHomeState, incarnation: u64) -> Result<(EpochReply, RegionalHomeState), EpochRefusal> {
    if incarnation < state.incarnation {
        return Err(EpochRefusal::Older { named: incarnation, own: state.incarnation });
    }
    if incarnation == state.incarnation {
        return Ok((EpochReply::Restored, state.clone()));
    }
    let next =
        RegionalHomeState { incarnation, is_unconfirmed: true, last: state.last, ..RegionalHomeState::default() };
    Ok((EpochReply::Restored, next))
}

fn confirm(state: &RegionalHomeState, incarnation: u64) -> Result<(EpochReply, RegionalHomeState), EpochRefusal> {
    if incarnation != state.incarnation {
        return Err(EpochRefusal::Incarnation { named: incarnation, own: state.incarnation });
    }
    Ok((EpochReply::Confirmed, RegionalHomeState { is_unconfirmed: false, ..state.clone() }))
}

fn forget(state: &RegionalHomeState, epoch: Epoch) -> Result<(EpochReply, RegionalHomeState), EpochRefusal> {
    let mut next = state.clone();
    match next.streams.remove(&epoch) {
        Some(written) if !written.sealed => Err(EpochRefusal::NotSealed { epoch }),
        Some(_) | None => Ok((EpochReply::Forgotten, next)),
    }
}

/// The part of a merged record that the regional record lacks, or `None`.
///
/// For a key without an answer: the grants that may have been executed and that the region does not have. For grants
/// that the region has: every later phase. Of a completion only that there is one. `trusts` decides whether the merged
/// state of a grant counts ([`Home::trusts`](super::state::Home::trusts)). `local` grants of other regions and
/// grants of other homes are omitted, since this region cannot end them (R17, R21).
///
/// `is_newer_checkpoint`: the merged recovery point is newer than the regional one.
#[must_use]
pub fn missing_import(
    own: Option<&Record>,
    merged: &merge::MergedRecord,
    is_newer_checkpoint: bool,
    trusts: impl Fn(&ReplicatedAttempt) -> bool,
) -> Option<Import> {
    let is_known = own.is_some_and(Record::is_answered);
    let answered = merged.answer().is_some();
    let counts = |attempt: &&ReplicatedAttempt| attempt.token.region.is_none() && trusts(attempt);
    let attempts = merged.attempts.iter().filter(counts).filter_map(as_regional_attempt);
    let is_newer_checkpoint = is_newer_checkpoint || own.is_none();
    let checkpoint = match &merged.checkpoint_update {
        _ if !is_newer_checkpoint => None,
        Some(placed) => placed.checkpoint.clone(),
        None => own.and_then(|own| own.checkpoint.clone()),
    };
    let known = own.and_then(|own| own.delivery.as_deref());
    let delivery = merged.delivery.as_ref().filter(|delivery| !is_known && delivery.outranks(known));
    // The last grant of a released key is imported if it left a recovery point or a delivery, which need a record.
    let has_remains = checkpoint.is_some() || delivery.is_some();
    let last = merged.attempts.last().map(|attempt| attempt.token.fencing);
    let leaves = |attempt: &record::Attempt| own.is_none() && has_remains && last == Some(attempt.token);
    let attempts: Vec<record::Attempt> = attempts
        .filter(|attempt| {
            let known = own.and_then(|own| own.attempts.iter().find(|one| one.token == attempt.token));
            let is_extended = known.is_some_and(|known| is_extended(known, attempt));
            (known.is_some() || !answered && !is_known)
                && (has_progressed(known, attempt) || is_extended || leaves(attempt))
        })
        .collect();
    let changes_checkpoint = is_newer_checkpoint && !is_known && own.is_some_and(|own| own.checkpoint != checkpoint);
    let is_answer = answered && own.is_some() && !is_known;
    let retracted = merged.retracted.iter().filter(|(name, _)| name.region.is_none());
    let retracted =
        Vec::from_iter(retracted.map(|(name, envelope)| Retraction { token: name.fencing, envelope: *envelope }));
    let retracts = own.is_some_and(|own| {
        retracted.iter().any(|one| !own.retracted.contains(one) || (own.answered_elsewhere && !answered))
    });
    let adds_delivery = own.is_some() && delivery.is_some();
    let adds_note = !answered && !is_known && own.is_some_and(|own| own.is_bound() && merged.note() > own.note());
    if attempts.is_empty() && !changes_checkpoint && !is_answer && !retracts && !adds_delivery && !adds_note {
        return None;
    }
    let (endpoint, terms) = (merged.endpoint()?.clone(), merged.terms()?);
    let story = merged.story.clone().filter(|_| !answered && (adds_note || !attempts.is_empty()));
    Some(Import {
        endpoint,
        terms,
        attempts,
        checkpoint,
        is_newer_checkpoint,
        answered,
        story,
        retracted,
        delivery: delivery.cloned(),
        drops_delivery: false,
    })
}

/// What a region releases of a key whose merged record was removed, so that the key does not come back; `None` if there
/// is nothing.
///
/// These are the grants without an outcome whose epoch is settled or retired (`is_over`): the key ended without them,
/// so they count as released. A delivery goes too: a merged record with one is removed only after its event has run.
#[must_use]
pub(crate) fn import_of_removed_key(own: &Record, is_over: impl Fn(Epoch) -> bool) -> Option<Import> {
    let waits = |attempt: &&record::Attempt| match attempt.phase {
        record::Phase::InProgress { .. } | record::Phase::Lapsed => attempt.token.epoch >= Epoch::FIRST,
        record::Phase::Released | record::Phase::Completed { .. } => false,
    };
    let over = own.attempts.iter().filter(waits).filter(|attempt| is_over(attempt.token.epoch));
    let attempts: Vec<_> =
        over.map(|attempt| record::Attempt { phase: record::Phase::Released, ..attempt.clone() }).collect();
    let is_ended = |last: FencingToken| last.epoch >= Epoch::FIRST && is_over(last.epoch);
    let drops_delivery = own.delivery.is_some() && own.last_token().is_some_and(is_ended);
    if (attempts.is_empty() && !drops_delivery) || own.is_answered() {
        return None;
    }
    let (endpoint, terms) = (own.endpoint.clone(), own.terms);
    Some(Import {
        endpoint,
        terms,
        attempts,
        checkpoint: None,
        is_newer_checkpoint: true,
        answered: false,
        story: None,
        retracted: Vec::new(),
        delivery: None,
        drops_delivery,
    })
}

/// A grant in the form of the regional record; `None` if it completed.
pub(super) fn as_regional_attempt(attempt: &ReplicatedAttempt) -> Option<record::Attempt> {
    let phase = match attempt.phase {
        ReplicatedPhase::InProgress { lease_ms, lease_revision } => {
            record::Phase::InProgress { lease_ms, lease_revision }
        }
        ReplicatedPhase::Lapsed => record::Phase::Lapsed,
        ReplicatedPhase::Released => record::Phase::Released,
        ReplicatedPhase::Completed(_) => return None,
    };
    Some(record::Attempt {
        token: attempt.token.fencing,
        number: attempt.number,
        fingerprint: attempt.fingerprint.clone(),
        nonce: attempt.nonce.clone(),
        flagged: attempt.is_flagged(),
        phase,
    })
}

#[cfg(test)]
pub(super) mod tests;
