//! Which voters are slow, by one rule for every cause: a disk, a link, or a lack of processor time.
//!
//! A node cannot tell its own slow link from those of all others, so the other voters judge it. Each compares how long
//! this voter takes to acknowledge an entry with how long it would need for a majority itself. If all nodes are slow, as
//! in an overload, none stands out, and another leader would not help.

use std::collections::{BTreeMap, BTreeSet};

use super::facts::Nodes;
use crate::base::limits;

impl Nodes {
    /// The voters that a majority finds slow, each with the milliseconds that it takes to acknowledge an entry.
    pub(crate) fn slow_voters(&self, voters: &BTreeSet<u64>) -> BTreeMap<u64, u64> {
        let mut verdicts: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for (voter, took_ms) in voters.iter().flat_map(|observer| self.slow_for(*observer, voters)) {
            verdicts.entry(voter).or_default().push(took_ms);
        }
        verdicts.retain(|_, times| times.len() > voters.len() / 2);
        verdicts.into_iter().filter_map(|(voter, times)| Some((voter, times.into_iter().min()?))).collect()
    }

    /// The same for the voters of each region.
    pub(crate) fn slow_in_their_regions(&self) -> BTreeMap<u64, u64> {
        self.regions().into_iter().flat_map(|region| self.slow_voters(&self.voters_of(region))).collect()
    }

    /// The voters that one of them finds slow.
    fn slow_for(&self, observer: u64, voters: &BTreeSet<u64>) -> Vec<(u64, u64)> {
        let timed = |voter: &u64| Some((*voter, self.acknowledgement_ms(observer, *voter)?));
        let mut others: Vec<_> = voters.iter().filter(|voter| **voter != observer).filter_map(timed).collect();
        others.sort_by_key(|(_, took_ms)| *took_ms);
        // With its own vote, the observer has a majority once this voter has acknowledged.
        let Some(&(_, majority_ms)) = others.get((voters.len() / 2).saturating_sub(1)) else { return Vec::new() };
        let slow_ms = majority_ms.saturating_mul(limits::SLOW_SYNC_FACTOR).max(limits::SLOW_ACKNOWLEDGEMENT_MS);
        others.retain(|(_, took_ms)| *took_ms >= slow_ms);
        others
    }

    /// A round trip and a sync. Distance between regions is no fault, so nodes report no round trips to other regions.
    fn acknowledgement_ms(&self, observer: u64, voter: u64) -> Option<u64> {
        let round_trip_ms = self.vitals(observer)?.round_trips_ms.get(&voter).copied().unwrap_or_default();
        Some(self.vitals(voter)?.log_write_ms?.saturating_add(round_trip_ms))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::peer_proto::v1::Vitals;
    use crate::reports::health::{Contact, NodeFacts};

    /// The slow voters, given the milliseconds of each one's syncs and those that it adds to every round trip.
    fn slow<const N: usize>(syncs_ms: [u64; N], delays_ms: [u64; N]) -> Vec<u64> {
        let node = |(node_id, (sync_ms, delay_ms))| {
            let round_trips_ms = (1..).zip(delays_ms).map(|(other, theirs)| (other, theirs + delay_ms)).collect();
            let vitals = Vitals { log_write_ms: Some(sync_ms), round_trips_ms, ..Vitals::default() };
            (node_id, NodeFacts { contact: Contact::Reported(Arc::new(vitals)), ..NodeFacts::default() })
        };
        let all = (1..).zip(syncs_ms.into_iter().zip(delays_ms)).map(node).collect();
        Nodes { all, ..Nodes::default() }.slow_in_their_regions().into_keys().collect()
    }

    #[test]
    fn a_voter_is_slow_whatever_delays_its_acknowledgements() {
        assert_eq!(slow([2, 2, 80], [0; 3]), [3]);
        assert_eq!(slow([2; 3], [150, 0, 0]), [1], "it finds both others slow, and is alone with that");
        assert_eq!(slow([2, 30, 2], [0, 30, 0]), [2]);
        assert_eq!(slow([2, 2, 2, 2, 200], [150, 0, 0, 0, 0]), [1, 5]);
    }

    #[test]
    fn no_voter_is_slow_unless_a_majority_is_much_faster() {
        assert_eq!(slow([2; 3], [0, 2, 20]), [0; 0], "the distances between zones");
        assert_eq!(slow([2; 3], [300, 80, 40]), [0; 0], "an overload");
        assert_eq!(slow([200, 200, 2], [0; 3]), [0; 0]);
        assert_eq!(slow([200, 2, 2], [0, 150, 0]), [0; 0]);
        assert_eq!(slow([200, 2], [0; 2]), [0; 0]);
        assert_eq!(slow([200], [0]), [0; 0]);
    }
}
