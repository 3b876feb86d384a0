//! The rows of a region's votes.

use super::group::require_parsed;
use super::{GroupBatch, GroupStore, StoreError};
use crate::base::ids::RecordKey;
use crate::rules::multi_region::registration::Vote;
use crate::storage::codec::keys::{KeyedRows, RecordRow};
use crate::storage::codec::registration::{decode_votes, encode_votes};

impl GroupStore {
    /// The votes on all keys.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub fn votes(&self) -> Result<Vec<(RecordKey, Vec<Vote>)>, StoreError> {
        self.rows(KeyedRows::Votes.all(), usize::MAX, |key, value| {
            Ok((require_parsed(KeyedRows::Votes.parse(key), "a vote")?, decode_votes(value)?))
        })
    }
}

impl GroupBatch {
    /// Writes the votes on a key, or removes its row if there are none.
    pub(crate) fn put_votes(&mut self, key: &RecordKey, votes: &[Vote]) {
        match votes {
            [] => self.delete_part(key, RecordRow::Votes),
            _ => self.put_part(key, RecordRow::Votes, &encode_votes(votes)),
        }
    }
}
