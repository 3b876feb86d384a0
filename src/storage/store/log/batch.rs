//! Changes of the logs. A log is a map from slots to bytes: the rules of Raft are left to `raft`.

use bytes::Bytes;

use crate::base::ids::GroupId;

/// Writes that are synced together. After a crash the log has all of them or none.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogBatch {
    pub(super) changes: Vec<(GroupId, Change<Bytes>)>,
}

/// The key of a value in a group's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Slot {
    Vote,
    /// The id of the last purged entry.
    Purged,
    Entry(u64),
}

/// A change of a group's log. `V` is a value, or where it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change<V> {
    Put(Slot, V),
    /// Deletes the entry with this index and all later ones.
    DeleteFrom(u64),
    /// Deletes the entry with this index and all earlier ones.
    DeleteThrough(u64),
}

impl LogBatch {
    /// Puts an entry.
    pub(crate) fn put_entry(&mut self, group: GroupId, index: u64, bytes: impl Into<Bytes>) {
        self.put(group, Slot::Entry(index), bytes);
    }

    /// Puts a group's vote.
    pub(crate) fn put_vote(&mut self, group: GroupId, bytes: Vec<u8>) {
        self.put(group, Slot::Vote, bytes);
    }

    /// Deletes every entry from an index on.
    pub(crate) fn truncate(&mut self, group: GroupId, from: u64) {
        self.changes.push((group, Change::DeleteFrom(from)));
    }

    /// Deletes every entry up to and including an index, and stores the id of the last one.
    pub(crate) fn purge(&mut self, group: GroupId, index: u64, log_id: Vec<u8>) {
        self.changes.push((group, Change::DeleteThrough(index)));
        self.put(group, Slot::Purged, log_id);
    }

    pub(super) fn put(&mut self, group: GroupId, slot: Slot, bytes: impl Into<Bytes>) {
        self.changes.push((group, Change::Put(slot, bytes.into())));
    }
}
