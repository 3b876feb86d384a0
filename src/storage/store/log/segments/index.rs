//! Where the live values of every group are. The index is only in memory, and takes about 17 bytes for an entry.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::ops::RangeInclusive;

use super::record::{CHANGE_HEADER_BYTES, Extent, StoredChanges};
use crate::base::ids::GroupId;
use crate::storage::store::log::batch::{Change, Slot};

/// Consecutive indexes that are allocated together.
const PAGE_ENTRIES: u64 = 64;

type Page = [Option<Location>; PAGE_ENTRIES as usize];

/// Where a value is. No two values ever have the same location, because a recycled file gets a new number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) segment: NonZeroU64,
    pub(super) extent: Extent,
}

impl Location {
    /// The size of the value with its header.
    pub(super) fn stored_bytes(self) -> u64 {
        u64::from(self.extent.bytes) + CHANGE_HEADER_BYTES as u64
    }
}

#[derive(Default)]
pub(super) struct Index {
    groups: BTreeMap<GroupId, GroupIndex>,
}

#[derive(Default)]
pub(super) struct GroupIndex {
    vote: Option<Location>,
    purged: Option<Location>,
    /// By index divided by [`PAGE_ENTRIES`]. None is empty.
    pages: BTreeMap<u64, Box<Page>>,
    bytes: u64,
}

impl Index {
    /// Applies the changes of a record.
    pub(super) fn apply(&mut self, segment: NonZeroU64, changes: StoredChanges) {
        for (group, change) in changes {
            let group = self.groups.entry(group).or_default();
            match change {
                Change::Put(slot, extent) => group.put(slot, Location { segment, extent }),
                Change::DeleteFrom(first) => group.delete(first..=u64::MAX),
                Change::DeleteThrough(last) => group.delete(0..=last),
            }
        }
    }

    pub(super) fn group(&self, group: GroupId) -> &GroupIndex {
        static EMPTY: GroupIndex = GroupIndex { vote: None, purged: None, pages: BTreeMap::new(), bytes: 0 };
        self.groups.get(&group).unwrap_or(&EMPTY)
    }

    pub(super) fn group_ids(&self) -> Vec<GroupId> {
        self.groups.keys().copied().collect()
    }

    /// The size of all live values.
    pub(super) fn bytes(&self) -> u64 {
        self.groups.values().map(GroupIndex::bytes).sum()
    }
}

impl GroupIndex {
    pub(super) fn get(&self, slot: Slot) -> Option<Location> {
        match slot {
            Slot::Vote => self.vote,
            Slot::Purged => self.purged,
            Slot::Entry(index) => *self.pages.get(&(index / PAGE_ENTRIES))?.get((index % PAGE_ENTRIES) as usize)?,
        }
    }

    /// The entries from an index on, ascending.
    pub(super) fn entries(&self, from: u64) -> impl DoubleEndedIterator<Item = (u64, Location)> {
        let entries = self.pages.range(from / PAGE_ENTRIES..).flat_map(|(number, page)| {
            let first = number * PAGE_ENTRIES;
            page.iter().enumerate().filter_map(move |(offset, location)| Some((first + offset as u64, (*location)?)))
        });
        entries.filter(move |(index, _)| *index >= from)
    }

    /// All live values.
    pub(super) fn values(&self) -> impl Iterator<Item = (Slot, Location)> {
        let others = [Slot::Vote, Slot::Purged].into_iter().filter_map(|slot| Some((slot, self.get(slot)?)));
        others.chain(self.entries(0).map(|(index, location)| (Slot::Entry(index), location)))
    }

    /// The size of the live values.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    fn put(&mut self, slot: Slot, location: Location) {
        let place = match slot {
            Slot::Vote => &mut self.vote,
            Slot::Purged => &mut self.purged,
            Slot::Entry(index) => {
                let page = self.pages.entry(index / PAGE_ENTRIES).or_insert_with(|| Box::new([None; _]));
                page.get_mut((index % PAGE_ENTRIES) as usize).expect("a remainder is less than its divisor")
            }
        };
        self.bytes -= place.replace(location).map_or(0, Location::stored_bytes);
        self.bytes += location.stored_bytes();
    }

    fn delete(&mut self, indexes: RangeInclusive<u64>) {
        let pages = indexes.start() / PAGE_ENTRIES..=indexes.end() / PAGE_ENTRIES;
        let emptied = self.pages.extract_if(pages, |number, page| {
            for (place, offset) in page.iter_mut().zip(0..) {
                if indexes.contains(&(number * PAGE_ENTRIES + offset)) {
                    self.bytes -= place.take().map_or(0, Location::stored_bytes);
                }
            }
            page.iter().all(Option::is_none)
        });
        emptied.for_each(drop);
    }
}
