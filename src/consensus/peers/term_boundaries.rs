//! The committed entries before and after the latest changes of each group's leader.
//!
//! They say which leader wrote the entry at an index, also after the log is purged. A leader sends them with a snapshot, so
//! that its receiver can check whether the snapshot has the entries that it would replace. Any part of them is true, so a
//! crash that loses some only weakens that check.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::base::ids::GroupId;
use crate::base::limits;
use crate::storage::codec::pb::{LogId, TermBoundary};

/// The entries of each group, in the order of its log. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct TermBoundaries(Arc<Mutex<BTreeMap<u32, Vec<LogId>>>>);

impl TermBoundaries {
    pub(super) fn load(&self, stored: Vec<TermBoundary>) {
        for TermBoundary { group, term, node_id, index } in stored {
            self.groups().entry(group).or_default().push(LogId { term, node_id, index });
        }
    }

    pub(super) fn to_stored(&self) -> Vec<TermBoundary> {
        let stored = |group, &LogId { term, node_id, index }: &LogId| TermBoundary { group, term, node_id, index };
        self.groups().iter().flat_map(|(group, ids)| ids.iter().map(move |id| stored(*group, id))).collect()
    }

    /// Records that `next` is applied after `last`.
    pub(crate) fn observe(&self, group: GroupId, last: Option<LogId>, next: LogId) {
        if last.is_none_or(|last| (last.term, last.node_id) != (next.term, next.node_id)) {
            self.extend(group, &Vec::from_iter(last.into_iter().chain([next])));
        }
    }

    /// Adds entries in the order of the log. They replace all from their first index on, because a node applies entries
    /// again after a crash.
    pub(crate) fn extend(&self, group: GroupId, ids: &[LogId]) {
        let Some(first) = ids.first() else { return };
        let mut groups = self.groups();
        let known = groups.entry(group.0.into()).or_default();
        known.retain(|id| id.index < first.index);
        known.extend(ids);
        known.drain(..known.len().saturating_sub(2 * limits::MAX_LEADER_CHANGES));
    }

    /// The entries of a group up to an index.
    pub(crate) fn through(&self, group: GroupId, index: u64) -> Vec<LogId> {
        self.groups().get(&u32::from(group.0)).into_iter().flatten().copied().filter(|id| id.index <= index).collect()
    }

    fn groups(&self) -> MutexGuard<'_, BTreeMap<u32, Vec<LogId>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_changes_are_kept_once_also_if_the_log_is_applied_again() {
        let (known, restarted) = (TermBoundaries::default(), TermBoundaries::default());
        let id = |index| LogId { term: index / 10, node_id: 1, index };
        for index in (1..1_000).chain(975..1_000) {
            known.observe(GroupId(3), Some(id(index - 1)), id(index));
        }
        restarted.load(known.to_stored());
        let all = restarted.through(GroupId(3), u64::MAX);
        assert_eq!(all.len(), 2 * limits::MAX_LEADER_CHANGES);
        assert!(all.ends_with(&[969, 970, 979, 980, 989, 990].map(id)));
        assert_eq!(restarted.through(GroupId(3), 985).last(), Some(&id(980)));
    }
}
