//! A home in a regional log: which epoch is open, and the streams that replicate the region's decisions to all regions.
//!
//! `multi_region::regional_epoch` decides on epochs, `multi_region::outbox` makes the mutation of a decision. This
//! module takes the positions, and stores each mutation in a row of its own until it is replicated to all regions. In a
//! single-region cluster a home has no streams, and none of this costs anything. `local` grants have a stream of their
//! own, beside those of epochs.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;

use crate::base::ids::{Digest, Epoch, HomeId, RecordKey, RegionName};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::multi_region::attempt::LOCAL_EPOCH;
use crate::rules::multi_region::command::StreamChange;
use crate::rules::multi_region::regional_epoch::{EpochCommand, EpochReply, RegionalHomeState, StreamHead, decide};
use crate::rules::multi_region::registration::Registration;
use crate::rules::multi_region::state::{EarlierEpochs, MergedStream, StreamId, next_chain_hash};
use crate::rules::reservation::record::{Attempt, Record};
use crate::storage::codec::multi_region::{decode_mutation, encode_mutation, encode_outbox};
use crate::storage::codec::record::{digest_from, digest_to};
use crate::storage::codec::{CodecError, keys, pb};
use crate::storage::store::{GroupBatch, GroupStore, StoreError};

/// Maximum number of outbox rows that one entry removes.
const MAX_REMOVED: u64 = 4_096;
/// Maximum number of rows of a stream that are searched for a key. A replicated stream has fewer rows left.
const MAX_SEARCHED: usize = 4_096;

/// A home as a region has applied it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionalHome {
    /// Its epochs in this region, and how far their streams are written.
    pub epochs: RegionalHomeState,
    /// The outbox of each stream.
    outboxes: BTreeMap<Epoch, Outbox>,
    /// The next position of a single-region epoch, which has no stream.
    next_position: u64,
    /// The log time until which grants may be missing here, because the region was restored. 0 if it never was.
    pub(super) hides_until: LogTime,
    /// The numbers of this region's registrations for the home that have begun and not ended.
    pub registrations: Range<u64>,
}

/// The mutations of a stream that are still stored for other regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Outbox {
    /// The position of the first one.
    first: u64,
    /// The chain hash over the whole stream.
    chain: Digest,
}

impl Outbox {
    /// The outbox of a new stream.
    fn new(id: &StreamId) -> Self {
        let before = id.empty();
        Self { first: before.watermark.saturating_add(1), chain: before.chain }
    }

    fn append(&mut self, stream: (&HomeId, Epoch), position: u64, change: &StreamChange, batch: &mut GroupBatch) {
        let mutation = encode_mutation(change);
        batch.put_outbox(keys::outbox(stream.0, stream.1, position), encode_outbox(&self.chain, &mutation));
        self.chain = next_chain_hash(self.chain, Digest::of(&mutation));
    }

    /// Removes the mutations before the position `end`, a bounded number at a time.
    fn truncate(&mut self, stream: (&HomeId, Epoch), end: u64, batch: &mut GroupBatch) {
        let end = end.min(self.first.saturating_add(MAX_REMOVED)).max(self.first);
        for position in self.first..end {
            batch.remove_outbox(keys::outbox(stream.0, stream.1, position));
        }
        self.first = end;
    }
}

impl RegionalHome {
    /// The first position of a stream whose mutation is still in the outbox.
    #[must_use]
    pub(crate) fn outbox_first(&self, epoch: Epoch) -> u64 {
        self.outboxes.get(&epoch).map_or(1, |outbox| outbox.first)
    }

    /// For a single-region home: whether earlier epochs may hide a grant of a key with the key epoch `mint`. They do so
    /// only after the region was restored, since it then lacks some of its grants, and until the retention of those has
    /// passed.
    #[must_use]
    pub(crate) fn earlier_epochs(&self, mint: Epoch, now: LogTime) -> EarlierEpochs {
        let is_hidden = Some(mint) < self.epochs.open && now <= self.hides_until;
        if is_hidden { EarlierEpochs::Lost } else { EarlierEpochs::Settled }
    }

    /// For a single-region home that was restored: the epoch that began then, the time, and for how many milliseconds
    /// after it a key's record may be missing.
    #[must_use]
    pub(crate) fn last_restore(&self) -> Option<(Epoch, LogTime, u64)> {
        let epoch =
            self.epochs.open.filter(|_| self.epochs.is_single_region() && self.hides_until > LogTime::default())?;
        // The number of that epoch is the time of the restore.
        let ends_ms = self.hides_until.unix_ms().saturating_sub(limits::MAX_KEY_TIME_AHEAD_MS);
        Some((epoch, LogTime::from_unix_ms(epoch.0), ends_ms.saturating_sub(epoch.0)))
    }

    /// Whether this region has written a stream up to the merged position, with the same chain hash. `true` also if it no
    /// longer stores that part of the stream.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn has_written(
        &self,
        id: &StreamId,
        merged: MergedStream,
        store: &GroupStore,
    ) -> Result<bool, StoreError> {
        let is_same = |epoch: Epoch| epoch == id.epoch && self.epochs.incarnation == id.incarnation;
        let Some((_, head, outbox)) = self.streams().find(|(epoch, ..)| is_same(*epoch)) else { return Ok(true) };
        let unmerged = merged.watermark.saturating_add(1);
        Ok(match unmerged.cmp(&head.next) {
            Ordering::Greater => false,
            Ordering::Equal => outbox.chain == merged.chain,
            Ordering::Less => {
                let rows = store.outbox(&id.home, id.epoch, unmerged, 1)?;
                rows.iter().all(|(position, chain_before, _)| *position != unmerged || *chain_before == merged.chain)
            }
        })
    }

    /// Whether the home has a stream to other regions.
    pub(super) fn has_streams(&self) -> bool {
        !self.outboxes.is_empty()
    }

    fn streams(&self) -> impl Iterator<Item = (Epoch, StreamHead, &Outbox)> {
        self.outboxes.iter().filter_map(|(epoch, outbox)| Some((*epoch, self.epochs.stream(*epoch)?, outbox)))
    }

    /// Whether an outbox still has a mutation that it had in an earlier state.
    pub(super) fn has_outbox_of(&self, earlier: &Self) -> bool {
        let end = |epoch| earlier.epochs.stream(epoch).map_or(0, |head| head.next);
        self.streams().any(|(epoch, head, outbox)| outbox.first < head.next.min(end(epoch)))
    }

    /// Whether the stream of an ended epoch is not fully replicated yet.
    pub(super) fn has_unreplicated_tail(&self) -> bool {
        let has_ended = |epoch| Some(epoch) != self.epochs.open && epoch != LOCAL_EPOCH;
        self.streams().any(|(epoch, head, outbox)| has_ended(epoch) && outbox.first < head.next)
    }

    /// Whether an outbox still has a mutation of a key, which other regions need its responses for. It is enough to
    /// look for the last mutation, unless the key has both `local` grants and grants of an epoch: then it is in two
    /// streams, and either may be behind.
    pub(super) fn has_unreplicated(
        &self,
        name: &HomeId,
        key: &RecordKey,
        record: &Record,
        store: &GroupStore,
    ) -> Result<bool, StoreError> {
        let is_local = |attempt: &Attempt| attempt.token.epoch == LOCAL_EPOCH;
        let is_mixed = record.attempts.iter().any(is_local) && !record.attempts.iter().all(is_local);
        for (epoch, head, outbox) in self.streams() {
            let (from, limit) = match is_mixed {
                true if outbox.first < head.next => (outbox.first, MAX_SEARCHED),
                false if (outbox.first..head.next).contains(&record.position) => (record.position, 1),
                true | false => continue,
            };
            let mutations = store.outbox(name, epoch, from, limit)?;
            // There are more rows than the limit, and they may be of this key.
            if is_mixed && mutations.len() == limit {
                return Ok(true);
            }
            for (at, _, mutation) in mutations {
                let may_match = is_mixed || at == record.position;
                if may_match
                    && matches!(decode_mutation(mutation)?.change, StreamChange::Key(change) if change.key == *key)
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// The epoch in which a command that was proposed in `epoch` is decided, and the next position of its stream.
    /// `None` if the command is void.
    pub(super) fn next_commit(&self, epoch: Epoch) -> Option<(Epoch, u64)> {
        if epoch == LOCAL_EPOCH {
            let local = self.epochs.local.filter(|_| !self.epochs.is_unconfirmed)?;
            return Some((LOCAL_EPOCH, local.next));
        }
        let open = self.epochs.open?;
        Some((open, self.epochs.stream(open).map_or(self.next_position, |head| head.next)))
    }

    /// Takes the next position of an epoch. If the epoch has a stream, the mutation for that position is added to its
    /// outbox.
    pub(super) fn append(
        &mut self,
        name: &HomeId,
        epoch: Epoch,
        mutation: impl FnOnce(u64) -> StreamChange,
        batch: &mut GroupBatch,
    ) {
        let (Some(head), Some(outbox)) = (self.epochs.stream_mut(epoch), self.outboxes.get_mut(&epoch)) else {
            self.next_position = self.next_position.saturating_add(1);
            return;
        };
        outbox.append((name, epoch), head.next, &mutation(head.next), batch);
        head.next = head.next.saturating_add(1);
    }

    /// Records that this region has begun the registration with this number.
    pub(super) fn count_registration(&mut self, number: u64) {
        self.registrations.end = self.registrations.end.max(number.saturating_add(1));
    }

    /// Ends the registrations below a number, and adds that to the stream. Void if their epoch is not open.
    pub(super) fn end_registrations(&mut self, below: &Registration, batch: &mut GroupBatch) {
        let Registration { home, epoch, number } = below;
        if self.epochs.open_position().is_some_and(|(open, _)| open == *epoch) && *number > self.registrations.start {
            self.registrations = *number..self.registrations.end.max(*number);
            self.append(home, *epoch, |_| StreamChange::RegistrationsEnded { below: *number }, batch);
        }
    }

    /// Removes the mutations up to the position `up_to`, which are replicated to all regions.
    pub(super) fn truncate_outbox(&mut self, name: &HomeId, epoch: Epoch, up_to: u64, batch: &mut GroupBatch) {
        if let (Some(head), Some(outbox)) = (self.epochs.stream(epoch), self.outboxes.get_mut(&epoch)) {
            outbox.truncate((name, epoch), up_to.saturating_add(1).min(head.next), batch);
        }
    }

    /// Opens a later epoch in a single-region cluster. Does nothing if the epoch is not later. `hides_until` is not
    /// zero after a restore.
    pub(super) fn open_single_region(&mut self, epoch: Epoch, incarnation: u64, hides_until: LogTime) {
        if self.epochs.open < Some(epoch) && !self.has_streams() {
            *self = Self {
                epochs: RegionalHomeState { open: Some(epoch), incarnation, ..RegionalHomeState::default() },
                next_position: 1,
                // Grants that an earlier restore lost are still missing.
                hides_until: self.hides_until.max(hides_until),
                ..Self::default()
            };
        }
    }

    /// Begins the stream of `local` grants, if there is none. A single-region home has none.
    pub(super) fn begin_local_stream(&mut self, name: &HomeId, region: &RegionName) {
        if self.epochs.local.is_none() && !self.epochs.is_single_region() {
            let outbox = Outbox::new(&self.stream_id(name, region, LOCAL_EPOCH));
            self.epochs.local = Some(StreamHead { next: outbox.first, sealed: false });
            self.outboxes.insert(LOCAL_EPOCH, outbox);
        }
    }

    /// Applies a command on the epochs. A seal is also the last mutation of its stream.
    pub(super) fn apply(
        &mut self,
        name: &HomeId,
        region: &RegionName,
        command: EpochCommand,
        batch: &mut GroupBatch,
    ) -> EpochReply {
        let (reply, next) = decide(&self.epochs, command);
        let Some(next) = next else { return reply };
        let before = std::mem::replace(&mut self.epochs, next);
        self.outboxes.retain(|epoch, outbox| {
            let stays = self.epochs.stream(*epoch).is_some();
            if !stays {
                // The rows of a stream are removed before the stream is forgotten, so few can be left.
                outbox.truncate((name, *epoch), before.stream(*epoch).map_or(0, |head| head.next), batch);
            }
            stays
        });
        for (epoch, head) in &self.epochs.streams {
            let id = self.stream_id(name, region, *epoch);
            let outbox = self.outboxes.entry(*epoch).or_insert_with(|| Outbox::new(&id));
            let was_sealed = before.stream(*epoch).is_some_and(|head| head.sealed);
            if head.sealed && !was_sealed {
                outbox.append((name, *epoch), head.next.saturating_sub(1), &StreamChange::Seal, batch);
            }
        }
        reply
    }

    /// The id of a stream of this region.
    fn stream_id(&self, name: &HomeId, region: &RegionName, epoch: Epoch) -> StreamId {
        StreamId { home: name.clone(), epoch, region: region.clone(), incarnation: self.epochs.incarnation }
    }

    /// The message that is stored.
    pub(super) fn to_message(&self, name: &HomeId) -> pb::Home {
        let epoch_or_0 = |epoch: Option<Epoch>| epoch.map_or(0, |epoch| epoch.0);
        let streams = self.streams().map(|(epoch, head, outbox)| pb::WrittenStream {
            epoch: epoch.0,
            next: head.next,
            sealed: head.sealed,
            chain: digest_to(&outbox.chain),
            first: outbox.first,
        });
        pb::Home {
            name: name.as_str().to_owned(),
            open_epoch: epoch_or_0(self.epochs.open),
            incarnation: self.epochs.incarnation,
            next_position: self.next_commit(Epoch::FIRST).map_or(0, |(_, position)| position),
            streams: streams.collect(),
            unconfirmed: self.epochs.is_unconfirmed,
            last_epoch: epoch_or_0(self.epochs.last),
            alone_epoch: epoch_or_0(self.epochs.single_region_until),
            hides_until_unix_ms: self.hides_until.unix_ms(),
            registrations_ended_below: self.registrations.start,
            next_registration: self.registrations.end,
        }
    }

    /// Reads the stored message.
    pub(super) fn from_message(home: &pb::Home) -> Result<(HomeId, Self), CodecError> {
        const WHAT: &str = "a home";
        let epoch = |epoch| (epoch > 0).then_some(Epoch(epoch));
        let (mut streams, mut outboxes) = (BTreeMap::new(), BTreeMap::new());
        for stream in &home.streams {
            let chain = digest_from(&stream.chain, WHAT)?;
            streams.insert(Epoch(stream.epoch), StreamHead { next: stream.next, sealed: stream.sealed });
            outboxes.insert(Epoch(stream.epoch), Outbox { first: stream.first, chain });
        }
        let epochs = RegionalHomeState {
            incarnation: home.incarnation,
            is_unconfirmed: home.unconfirmed,
            open: epoch(home.open_epoch),
            last: epoch(home.last_epoch),
            local: streams.remove(&LOCAL_EPOCH),
            streams,
            single_region_until: epoch(home.alone_epoch),
        };
        let hides_until = LogTime::from_unix_ms(home.hides_until_unix_ms);
        let registrations = home.registrations_ended_below..home.next_registration;
        let read = Self { epochs, outboxes, next_position: home.next_position, hides_until, registrations };
        Ok((HomeId::parse(&home.name).map_err(|_| CodecError::Field { what: WHAT, field: "name" })?, read))
    }
}
