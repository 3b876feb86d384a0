//! For tests: a log as a plain map, and random batches for it.

use std::collections::BTreeMap;

use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::batch::{Change, LogBatch, Slot};
use crate::base::ids::GroupId;

pub(super) const GROUPS: [GroupId; 3] = [GroupId(0), GroupId(1), GroupId(2)];

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Model(BTreeMap<(GroupId, Slot), Vec<u8>>);

/// The vote, the purged id and the entries of a group.
type GroupValues = (Option<Vec<u8>>, Option<Vec<u8>>, Vec<(u64, Vec<u8>)>);

impl Model {
    /// The content of a real log.
    pub(super) fn read(read_group: impl Fn(GroupId) -> GroupValues) -> Self {
        let mut values = BTreeMap::new();
        for group in GROUPS {
            let (vote, purged, entries) = read_group(group);
            values.extend(vote.map(|vote| ((group, Slot::Vote), vote)));
            values.extend(purged.map(|purged| ((group, Slot::Purged), purged)));
            values.extend(entries.into_iter().map(|(index, entry)| ((group, Slot::Entry(index)), entry)));
        }
        Self(values)
    }

    pub(super) fn apply(&mut self, batch: &LogBatch) {
        for (group, change) in &batch.changes {
            let (first, last) = match change {
                Change::Put(slot, value) => {
                    self.0.insert((*group, *slot), value.to_vec());
                    continue;
                }
                Change::DeleteFrom(first) => (*first, u64::MAX),
                Change::DeleteThrough(last) => (0, *last),
            };
            self.0.retain(|key, _| !((*group, Slot::Entry(first))..=(*group, Slot::Entry(last))).contains(key));
        }
    }

    /// Appends, votes, truncations and purges. The last group is nearly idle.
    pub(super) fn random_batch(&self, random: &mut SmallRng, max_value_bytes: usize) -> LogBatch {
        let mut batch = LogBatch::default();
        for _ in 0..random.random_range(1..4) {
            let group = GROUPS[if random.random_ratio(1, 30) { 2 } else { random.random_range(0..2) }];
            let end = match self.0.range((group, Slot::Vote)..=(group, Slot::Entry(u64::MAX))).next_back() {
                Some(((_, Slot::Entry(last)), _)) => last + 1,
                Some(_) | None => 60,
            };
            let mut value = vec![0; random.random_range(0..=max_value_bytes)];
            random.fill(value.as_mut_slice());
            match random.random_range(0..16) {
                0 => batch.put_vote(group, value),
                1 => batch.truncate(group, end.saturating_sub(random.random_range(0..4))),
                2 => batch.purge(group, end.saturating_sub(random.random_range(0..20)), value),
                _ => batch.put_entry(group, end, value),
            }
        }
        batch
    }
}
