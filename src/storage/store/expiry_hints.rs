//! Remembers in which rows of the expiry index scans have just seen records. Work on many records reads and changes each
//! by its key, and without a hint each would cost a random read of the key's pointer.
//!
//! A hint decides nothing. The index has a key's record at most once, so a hinted row that exists is the one that the
//! pointer names. If it does not exist, the pointer is read.

use std::collections::BTreeSet;
use std::hash::BuildHasher as _;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{GroupStore, StoreError};
use crate::base::hashing::KeyedHasher;
use crate::base::ids::RecordKey;
use crate::base::limits;
use crate::base::time::LogTime;
use crate::storage::codec::keys;

/// The number of hints, in 1 MiB. Of a page of 1,000 keys, four lose their slot to another one.
const SLOTS: usize = 1 << 17;
/// The bits of a slot that have the expiry. The others have a part of the key's hash.
const EXPIRY_BITS: u64 = (1 << 44) - 1;
/// Reading a page of the index takes about as long as this number of random reads.
const READS_PER_PAGE: usize = 16;

/// The hints of all groups. A node that has never scanned has none, and its calls do not look for one.
#[derive(Default)]
pub(super) struct ExpiryHints(OnceLock<(KeyedHasher, Box<[AtomicU64]>)>);

impl GroupStore {
    /// Makes the next reads of these keys cheap, if they ended at about the same time, as those do that a scan of another
    /// group, node or cluster has returned. Gives up soon if they did not. Blocks on the disk.
    pub(crate) fn locate(&self, keys: &[RecordKey]) {
        let _left_to_the_next_reads = self.read_neighbours(keys);
    }

    pub(super) fn remember_expiry(&self, key: &RecordKey, at: LogTime) {
        let empty = || (KeyedHasher::default(), (0..SLOTS).map(|_| AtomicU64::new(0)).collect());
        self.inner.hints.0.get_or_init(empty);
        if let Some((slot, tag)) = self.hint_slot(key) {
            slot.store(tag | (at.unix_ms() & EXPIRY_BITS), Ordering::Relaxed);
        }
    }

    /// Where a key's record may be.
    pub(super) fn hinted_expiry(&self, key: &RecordKey) -> Option<LogTime> {
        let (slot, tag) = self.hint_slot(key)?;
        let hint = slot.load(Ordering::Relaxed);
        (hint & !EXPIRY_BITS == tag).then(|| LogTime::from_unix_ms(hint & EXPIRY_BITS))
    }

    fn hint_slot(&self, key: &RecordKey) -> Option<(&AtomicU64, u64)> {
        let (hasher, slots) = self.inner.hints.0.get()?;
        let hash = hasher.hash_one((self.id().0, key));
        Some((slots.get(hash as usize % SLOTS)?, hash & !EXPIRY_BITS))
    }

    /// Follows one pointer, and looks for the other keys in the rows from there on, for as long as that saves reads.
    pub(super) fn read_neighbours(&self, keys: &[RecordKey]) -> Result<(), StoreError> {
        let mut wanted: BTreeSet<_> = keys.iter().filter(|key| self.hinted_expiry(key).is_none()).collect();
        let mut credit = 2 * READS_PER_PAGE;
        for key in keys {
            if credit.min(wanted.len()) < READS_PER_PAGE {
                break;
            }
            let Some(at) = wanted.remove(key).then(|| self.pointer(key)).transpose()?.flatten() else { continue };
            let range = keys::expiries(at, LogTime::from_unix_ms(u64::MAX));
            let rows = self.rows(range, limits::SCAN_PAGE_ROWS, |row, value| {
                Ok(keys::parse_expiry(row).filter(|_| !value.is_empty()))
            })?;
            for (at, neighbour) in rows.into_iter().flatten() {
                self.remember_expiry(&neighbour, at);
                credit += usize::from(wanted.remove(&neighbour));
            }
            credit -= READS_PER_PAGE;
        }
        Ok(())
    }
}
