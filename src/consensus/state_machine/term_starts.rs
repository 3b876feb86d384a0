//! When the last terms of a group began, from which the positions of their entries get their marks.
//!
//! Every start of a node begins a new term. If it was started on older data, that term replaces entries whose positions
//! clients remember, and began at another time. The list is part of the state, so it outlasts further restarts.

use std::sync::Arc;

use crate::base::limits;
use crate::rules::cluster_config::positions::mark_in_term;
use crate::storage::codec::pb;

/// The oldest first. Empty before version 18 of the cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct TermStarts(pub(super) Arc<[pb::TermStart]>);

impl TermStarts {
    /// Notes a dated entry.
    pub(super) fn add(&mut self, pb::LogId { term, index, .. }: pb::LogId, clock_unix_ms: u64) {
        if self.0.last().is_none_or(|last| last.term != term) {
            let kept = self.0.iter().skip((self.0.len() + 1).saturating_sub(limits::MARKED_TERMS)).copied();
            self.0 = kept.chain([pb::TermStart { term, index, clock_unix_ms }]).collect();
        }
    }

    /// The mark of an applied entry. `None` if it is from before these terms.
    pub(super) fn mark(&self, index: u64) -> Option<u8> {
        self.0.iter().rfind(|start| start.index <= index).map(|start| mark_in_term(start.clock_unix_ms, index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(term: u64, index: u64) -> pb::LogId {
        pb::LogId { term, index, ..pb::LogId::default() }
    }

    #[test]
    fn a_mark_never_changes_and_few_are_those_of_another_history() {
        let mut lost = TermStarts::default();
        lost.add(entry(1, 5), 1_000);
        let mut replaced = lost.clone();
        replaced.add(entry(2, 100), 1_001);
        let marks = |starts: &TermStarts| Vec::from_iter((0..6_500).map(|index| starts.mark(index)));
        let (seen, own) = (marks(&lost), marks(&replaced));
        assert_eq!((seen[4], &seen[..100]), (None, &own[..100]));
        let equal = seen.iter().zip(&own).skip(100).filter(|(seen, own)| seen == own).count();
        assert!((50..=200).contains(&equal), "one in 64 is expected: {equal} of 6,400");
        for term in 3..40 {
            replaced.add(entry(term, 10_000 * term), term);
            replaced.add(entry(term, 10_000 * term + 1), 0);
            assert!(marks(&replaced).iter().zip(&own).all(|(now, before)| now.is_none() || now == before));
        }
        assert_eq!((replaced.0.len(), replaced.mark(6_000)), (limits::MARKED_TERMS, None));
    }
}
