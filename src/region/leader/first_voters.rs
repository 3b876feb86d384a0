//! Which regions a busy leader asks for their votes first (R18).
//!
//! A registration needs a majority, and every further vote costs all nodes of its region an operation that no call waits
//! for. So a busy leader asks only the regions that have answered first of late, and the others if those fail it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::base::ids::RegionName;
use crate::base::limits;

/// The choice of one leader. Without one, calls ask all regions.
#[derive(Debug, Default)]
pub(crate) struct FirstVoters(Mutex<Option<(Choice, Monotonic)>>);

/// The regions that made a majority when all were asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Choice {
    pub(crate) regions: Arc<BTreeSet<RegionName>>,
    /// How long a call waits for them before it asks the others.
    pub(crate) patience: Duration,
}

impl FirstVoters {
    /// The regions that a call asks first. `None` if it asks all, which one call does from time to time, since another
    /// region may have become faster.
    pub(crate) fn choose(&self, now: Monotonic) -> Option<Choice> {
        let mut known = self.known();
        let (choice, compared_at) = known.as_mut()?;
        if now.since(*compared_at) < Duration::from_millis(limits::VOTER_CHOICE_MS) {
            return Some(choice.clone());
        }
        *compared_at = now;
        None
    }

    /// Records the majority of a call that has asked all regions at once, and how long it waited for that.
    pub(crate) fn record(&self, regions: &BTreeSet<RegionName>, took: Duration, now: Monotonic) {
        let patience = 2 * took + Duration::from_millis(limits::VOTE_LATENESS_MS);
        let mut known = self.known();
        // At light load every call gets here, and the regions are the same.
        let same = known.take().map(|(choice, _)| choice.regions).filter(|same| **same == *regions);
        *known = Some((Choice { regions: same.unwrap_or_else(|| Arc::new(regions.clone())), patience }, now));
    }

    /// Lets calls ask all regions again: a chosen one is late, or does not answer.
    pub(crate) fn forget(&self) {
        *self.known() = None;
    }

    fn known(&self) -> MutexGuard<'_, Option<(Choice, Monotonic)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_majority_is_asked_first_and_one_call_a_second_asks_all() {
        let at = |ms| Monotonic::at(Duration::from_millis(ms));
        let regions = |names: [&str; 2]| BTreeSet::from(names.map(|name| RegionName::parse(name).unwrap()));
        let voters = FirstVoters::default();
        assert_eq!(voters.choose(at(0)), None);
        voters.record(&regions(["eu", "us"]), Duration::from_millis(80), at(0));
        let near = Some(Choice { regions: regions(["eu", "us"]).into(), patience: Duration::from_millis(260) });
        assert_eq!([999, 1_000, 1_001].map(|ms| voters.choose(at(ms))), [near.clone(), None, near]);
        voters.record(&regions(["eu", "ap"]), Duration::from_millis(70), at(1_070));
        assert_eq!(*voters.choose(at(1_071)).unwrap().regions, regions(["eu", "ap"]));
        voters.forget();
        assert_eq!(voters.choose(at(1_072)), None);
    }
}
