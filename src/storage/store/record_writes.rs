//! Chooses the rows of the records and envelopes that a batch changes.
//!
//! | layout | under the key's name | in the expiry index |
//! |---|---|---|
//! | by name: a record without an expiry, or one from before cluster version 14 | record and envelopes | an empty row, if it expires |
//! | by expiry | a pointer; envelopes other than the answer | the record, with its answer attached |
//!
//! Rows that are ordered by expiry are written at one end and removed at the other, so compaction hardly touches them.
//! A record changes its layout when it is next written. An envelope is in one place only, and one that is stored by
//! name stays there. Replicas may differ in their layout, which no decision can see.

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;

use bytes::Bytes;

use super::record_reads::missing_row;
use super::{GroupBatch, GroupStore, StoreError};
use crate::base::hashing::KeyedHasher;
use crate::base::ids::{Digest, RecordKey};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::storage::codec::ended::{self, AttachedAnswer, EndedRow};
use crate::storage::codec::keys::{self, RecordRow, by_expiry};

/// The changes of a batch to records and envelopes.
#[derive(Default)]
pub(super) struct RecordChanges {
    /// The encoded records, concatenated.
    pub(super) bytes: Vec<u8>,
    keys: HashMap<RecordKey, KeyChanges, KeyedHasher>,
}

/// An encoded record, with what decides on its rows.
pub(super) struct RecordVersion {
    pub(super) bytes: Range<usize>,
    pub(super) expires_at: Option<LogTime>,
    pub(super) answer: Option<Digest>,
}

/// The sum of a batch's changes to one key.
#[derive(Default)]
struct KeyChanges {
    /// The expiry of the stored record, if the batch changes that record.
    stored_expiry: Option<LogTime>,
    /// Its row in the expiry index, if a scan has read that.
    scanned_row: Option<Bytes>,
    /// The stored record is removed, with these envelopes.
    removed: Option<Vec<Digest>>,
    record: Option<RecordVersion>,
    envelopes: Vec<NewEnvelope>,
}

struct NewEnvelope {
    digest: Digest,
    /// Shared with the log entry: it may have a megabyte.
    bytes: Bytes,
    /// It is known not to be stored yet.
    is_new: bool,
}

impl RecordChanges {
    pub(super) fn append(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Range<usize> {
        let start = self.bytes.len();
        write(&mut self.bytes);
        start..self.bytes.len()
    }

    pub(super) fn put(&mut self, key: &RecordKey, expiry_before: Option<LogTime>, record: RecordVersion) {
        self.of_record(key, expiry_before).record = Some(record);
    }

    pub(super) fn remove(&mut self, key: &RecordKey, expiry: Option<LogTime>, envelopes: impl Iterator<Item = Digest>) {
        let changes = self.of_record(key, expiry);
        let envelopes: Vec<_> = envelopes.collect();
        changes.record = None;
        changes.envelopes.retain(|written| !envelopes.contains(&written.digest));
        changes.removed.get_or_insert_default().extend(envelopes);
    }

    pub(super) fn put_envelope(&mut self, key: &RecordKey, digest: &Digest, bytes: Bytes, is_new: bool) {
        let envelopes = &mut self.keys.entry(key.clone()).or_default().envelopes;
        envelopes.retain(|written| written.digest != *digest);
        envelopes.push(NewEnvelope { digest: *digest, bytes, is_new });
    }

    /// Saves the read of a changed record's row in the expiry index.
    pub(super) fn set_scanned_row(&mut self, key: &RecordKey, row: &Bytes) {
        if let Some(changes) = self.keys.get_mut(key) {
            changes.scanned_row = Some(row.clone());
        }
    }

    fn of_record(&mut self, key: &RecordKey, expiry_before: Option<LogTime>) -> &mut KeyChanges {
        let changes = self.keys.entry(key.clone()).or_default();
        if changes.keeps_record() {
            changes.stored_expiry = expiry_before;
        }
        changes
    }
}

impl KeyChanges {
    const fn keeps_record(&self) -> bool {
        self.record.is_none() && self.removed.is_none()
    }
}

impl GroupStore {
    /// Turns the changed records and envelopes of a batch into rows. The caller has the lock of the writer.
    pub(super) fn place_records(&self, batch: &mut GroupBatch) -> Result<(), StoreError> {
        let RecordChanges { bytes, keys } = std::mem::take(&mut batch.records);
        if keys.is_empty() {
            return Ok(());
        }
        let mut writer = RecordWriter { store: self, batch, values: &bytes, marks: BTreeSet::new() };
        keys.iter().try_for_each(|(key, changes)| writer.write(key, changes))?;
        for mark in writer.marks {
            self.raise_scrub_mark(&mark, batch)?;
        }
        Ok(())
    }
}

/// Adds rows to a batch, in which a later row replaces an earlier one with the same key.
struct RecordWriter<'a> {
    store: &'a GroupStore,
    batch: &'a mut GroupBatch,
    values: &'a [u8],
    /// The scrub marks of the rows that were replaced or removed.
    marks: BTreeSet<Vec<u8>>,
}

impl<'a> RecordWriter<'a> {
    /// Removes what a key has in the expiry index, and writes anew what stays.
    fn write(&mut self, key: &RecordKey, changes: &KeyChanges) -> Result<(), StoreError> {
        let (stored_at, row) = self.take_index_row(key, changes)?;
        let stored = EndedRow::decode(&row)?;
        let attached = stored.and_then(|stored| stored.answer);
        let is_attached = |digest: &Digest| attached.is_some_and(|attached| attached.digest == *digest);
        for digest in changes.removed.iter().flatten().filter(|digest| !is_attached(digest)) {
            self.batch.delete_part(key, RecordRow::Envelope(digest));
        }
        let carried = stored_at.zip(attached).map(|(at, attached)| self.detach(key, changes, at, attached));
        let carried = carried.transpose()?.flatten();

        let (record, expires_at, answer) = match (&changes.record, stored.filter(|_| changes.keeps_record())) {
            (Some(new), _) => (Some(self.value(&new.bytes)), new.expires_at, new.answer),
            (None, Some(kept)) => (Some(kept.record), stored_at, attached.map(|attached| attached.digest)),
            (None, None) => (None, None, None),
        };
        if stored.is_some() && expires_at != stored_at {
            self.store.note_departure(key, record.is_none());
        }
        let written = changes.envelopes.iter().map(|new| (new.digest, &new.bytes, new.is_new));
        let mut to_attach = None;
        for (digest, envelope, is_new) in written.chain(carried.iter().map(|(digest, bytes)| (*digest, bytes, true))) {
            let is_answer = expires_at.is_some() && answer == Some(digest);
            if is_answer && (is_new || !self.store.has_row(&keys::envelope(key, &digest))?) {
                to_attach = Some((digest, envelope));
            } else {
                self.put(key, RecordRow::Envelope(&digest), envelope);
            }
        }
        match (record, expires_at) {
            (Some(record), Some(at)) => self.put_ended(key, at, record, to_attach),
            (Some(record), None) => self.put_named(key, record),
            (None, _) if changes.keeps_record() => {}
            (None, _) => self.batch.delete(self.store.name_row(key)),
        }
        Ok(())
    }

    /// Deletes the row of the stored record in the expiry index, and returns its time and value. A record that is
    /// stored by name keeps that row if only envelopes change.
    fn take_index_row(
        &mut self,
        key: &RecordKey,
        changes: &KeyChanges,
    ) -> Result<(Option<LogTime>, Bytes), StoreError> {
        let stored_at = match changes.keeps_record() {
            true => self.store.pointer(key)?,
            false => changes.stored_expiry,
        };
        let Some(at) = stored_at else { return Ok((None, Bytes::new())) };
        let row = match &changes.scanned_row {
            Some(row) => row.clone(),
            None => match self.store.row(&keys::expiry(at, key))? {
                None if self.store.pointer(key)?.is_some() => return Err(missing_row(key)),
                row => row.unwrap_or_default(),
            },
        };
        self.batch.delete_part(key, RecordRow::Expiry(at));
        self.marks.insert(by_expiry::scrub_mark(at));
        Ok((Some(at), row))
    }

    /// Deletes the row of a large answer. Returns the answer, unless the batch removes or replaces it.
    fn detach(
        &mut self,
        key: &RecordKey,
        changes: &KeyChanges,
        at: LogTime,
        AttachedAnswer { digest, inline }: AttachedAnswer<'_>,
    ) -> Result<Option<(Digest, Bytes)>, StoreError> {
        if inline.is_none() {
            self.batch.delete(by_expiry::large_answer(at, key, &digest));
        }
        if changes.removed.is_some() || changes.envelopes.iter().any(|new| new.digest == digest) {
            return Ok(None);
        }
        let envelope = match inline {
            Some(envelope) => Bytes::copy_from_slice(envelope),
            None => self.store.row(&by_expiry::large_answer(at, key, &digest))?.ok_or_else(|| missing_row(key))?,
        };
        Ok(Some((digest, envelope)))
    }

    fn put_ended(&mut self, key: &RecordKey, at: LogTime, record: &[u8], answer: Option<(Digest, &Bytes)>) {
        let answer = answer.map(|(digest, envelope)| {
            let is_large = envelope.len() > limits::MAX_INLINE_ANSWER_BYTES;
            if is_large {
                self.batch.share(&by_expiry::large_answer(at, key, &digest), envelope.clone());
            }
            AttachedAnswer { digest, inline: (!is_large).then_some(&envelope[..]) }
        });
        let row = EndedRow { record, answer };
        self.batch.write(|bytes| RecordRow::Expiry(at).append_key(key, bytes), |bytes| row.encode_to(bytes));
        self.put_named(key, &ended::encode_pointer(at));
    }

    fn put_named(&mut self, key: &RecordKey, value: &[u8]) {
        let kind = self.store.record_kind();
        self.batch.write(|bytes| kind.append_key(key, bytes), |bytes| bytes.extend_from_slice(value));
    }

    fn put(&mut self, key: &RecordKey, row: RecordRow<'_>, value: &[u8]) {
        self.batch.write(|bytes| row.append_key(key, bytes), |bytes| bytes.extend_from_slice(value));
    }

    fn value(&self, range: &Range<usize>) -> &'a [u8] {
        self.values.get(range.clone()).expect("values are only appended")
    }
}
