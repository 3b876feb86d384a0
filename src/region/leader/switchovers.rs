//! The planned switchovers of homes in one term: which are requested, and which calls are running on their keys (R14).

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::base::clock::Monotonic;
use crate::base::ids::{Epoch, HomeId, RegionName};
use crate::rules::multi_region::electorate::Electorate;
use crate::rules::multi_region::state::{ConsistencyRevision, Home};

/// How long a request counts.
const REQUEST_TTL: Duration = Duration::from_secs(2);
/// The shortest time between two epochs that begin for a shorter lease. On a starved node the measured round trip keeps
/// changing, and each new epoch pauses the home's calls.
const SHORTENING_INTERVAL: Duration = Duration::from_secs(600);
/// More than the number of calls that can run at a time.
const MAX_PERMITS: u32 = 1 << 24;

/// The requested switchovers of a partition's homes, and the calls that are running on their keys.
#[derive(Debug, Default)]
pub(crate) struct Switchovers(Mutex<HashMap<HomeId, Switchover>>);

#[derive(Debug)]
struct Switchover {
    /// Each running call has one permit. While a task has all of them, no call is running.
    permits: Arc<Semaphore>,
    /// The region that calls are redirected to during a switchover.
    redirect_to: Option<RegionName>,
    /// The region that last requested the home, and when.
    requested_by: Option<(RegionName, Monotonic)>,
    /// Whether every key of the home is to be `global`, as last requested, and when.
    requested_global: Option<(bool, Monotonic)>,
    /// Before this time no switchover begins.
    paused_until: Option<Monotonic>,
    /// The last epoch that was to end for a shorter lease, and when.
    shortened: Option<(Epoch, Monotonic)>,
}

impl Default for Switchover {
    fn default() -> Self {
        let places = Arc::new(Semaphore::new(usize::try_from(MAX_PERMITS).unwrap_or(usize::MAX)));
        Self {
            permits: places,
            redirect_to: None,
            requested_by: None,
            requested_global: None,
            paused_until: None,
            shortened: None,
        }
    }
}

/// What a home's next epoch is to be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NextEpoch {
    /// Its acting region.
    pub(crate) region: RegionName,
    /// Whether every key is `global` from then on. `None`: no change.
    pub(crate) is_global: Option<bool>,
    /// The consistency of endpoints from then on. `None`: no change.
    pub(crate) consistency: Option<ConsistencyRevision>,
    /// Who votes on registrations from then on. `None`: no change.
    pub(crate) electorate: Option<Electorate>,
}

impl NextEpoch {
    /// Why it follows the current epoch of the home, for the log. If there are several reasons, this is the first.
    pub(crate) fn reason(&self, known: &Home) -> &'static str {
        let Self { region, is_global, consistency, electorate } = self;
        if *region != known.acting {
            "another region is preferred"
        } else if is_global.is_some() || consistency.is_some() {
            "the consistency has changed"
        } else if electorate.is_some() {
            "the registration of keys has changed"
        } else {
            "the home lease has become shorter"
        }
    }
}

/// Held by a running call on a home's key: a switchover waits for it.
pub(crate) type InFlightPermit = OwnedSemaphorePermit;

/// Refuses new calls on the home's keys until it is dropped.
pub(crate) struct DrainGuard<'a> {
    switchovers: &'a Switchovers,
    home: &'a HomeId,
}

impl Drop for DrainGuard<'_> {
    fn drop(&mut self) {
        self.switchovers.with_home(self.home, |home| home.redirect_to = None);
    }
}

impl Switchovers {
    fn with_home<T>(&self, home: &HomeId, then: impl FnOnce(&mut Switchover) -> T) -> T {
        let mut moves = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = moves.get_mut(home) {
            return then(known);
        }
        then(moves.entry(home.clone()).or_default())
    }

    /// Begins a call, unless the home is being switched over.
    pub(crate) fn begin_call(&self, home: &HomeId) -> Option<InFlightPermit> {
        self.with_home(home, |home| match home.redirect_to {
            None => Arc::clone(&home.permits).try_acquire_owned().ok(),
            Some(_) => None,
        })
    }

    /// The region to which calls are redirected once a switchover has begun. Running calls check it too, so that one
    /// that waits for another does not delay the switchover.
    pub(crate) fn redirect_to(&self, home: &HomeId) -> Option<RegionName> {
        self.with_home(home, |home| home.redirect_to.clone())
    }

    /// Records that a region requests a home.
    pub(crate) fn request_home(&self, home: &HomeId, by: RegionName, now: Monotonic) {
        self.with_home(home, |home| home.requested_by = Some((by, now)));
    }

    /// Records the request that every key of a home is to be `global`, or to have the consistency of its endpoint
    /// again.
    pub(crate) fn request_global(&self, home: &HomeId, is_global: bool, now: Monotonic) {
        self.with_home(home, |home| home.requested_global = Some((is_global, now)));
    }

    /// The next epoch that is due, if any: for a recent request that is not fulfilled yet, for a change of consistency
    /// or voters, or because home leases have become shorter. Until the next epoch, other regions wait for the longest lease of
    /// this one.
    pub(crate) fn next_epoch(
        &self,
        home: &HomeId,
        known: &Home,
        (consistency, electorate): (Option<ConsistencyRevision>, Option<Electorate>),
        lease_ms: u32,
        now: Monotonic,
    ) -> Option<NextEpoch> {
        self.with_home(home, |home| {
            if home.paused_until.is_some_and(|until| now < until) {
                return None;
            }
            let is_recent = |at: &Monotonic| now.since(*at) < REQUEST_TTL;
            let preferred = known.order.first().filter(|region| **region != known.acting);
            let region = home.requested_by.as_ref().filter(|(by, at)| Some(by) == preferred && is_recent(at));
            let is_global =
                home.requested_global.filter(|(is, at)| *is != known.global_since.is_some() && is_recent(at));
            let is_shortened = known.renewed_in == Some(known.epoch)
                && known.lease_ms > lease_ms
                && home
                    .shortened
                    .is_none_or(|(epoch, at)| epoch == known.epoch || now.since(at) >= SHORTENING_INTERVAL);
            if is_shortened {
                home.shortened = Some((known.epoch, now));
            }
            let is_due = region.is_some()
                || is_global.is_some()
                || consistency.is_some()
                || electorate.is_some()
                || is_shortened;
            let region = region.map_or(&known.acting, |(region, _)| region).clone();
            is_due.then_some(NextEpoch { region, is_global: is_global.map(|(is, _)| is), consistency, electorate })
        })
    }

    pub(crate) fn pause(&self, home: &HomeId, until: Monotonic) {
        self.with_home(home, |home| home.paused_until = Some(until));
    }

    pub(crate) fn begin_drain<'a>(&'a self, home: &'a HomeId, to: &RegionName) -> DrainGuard<'a> {
        let earlier = self.with_home(home, |home| home.redirect_to.replace(to.clone()));
        // The first of two guards to be dropped would admit calls during the other drain.
        debug_assert!(earlier.is_none(), "a home has one drain at a time");
        DrainGuard { switchovers: self, home }
    }

    /// Waits until all running calls have ended. No new one begins while the returned permit exists.
    pub(crate) async fn wait_drained(&self, home: &HomeId, timeout: Duration) -> Option<OwnedSemaphorePermit> {
        let permits = self.with_home(home, |home| Arc::clone(&home.permits));
        tokio::time::timeout(timeout, permits.acquire_many_owned(MAX_PERMITS)).await.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(name: &str) -> RegionName {
        RegionName::parse(name).expect("a valid region name")
    }

    #[tokio::test]
    async fn a_switchover_waits_for_running_calls_and_refuses_new_ones() {
        let (moves, eu, us) = (Switchovers::default(), region("eu").home(), region("us"));
        let permit = moves.begin_call(&eu).expect("no switchover is running");
        let guard = moves.begin_drain(&eu, &us);
        assert!(moves.begin_call(&eu).is_none());
        assert_eq!(moves.redirect_to(&eu), Some(us.clone()));
        assert!(moves.begin_call(&us.home()).is_some(), "another home is not affected");
        assert!(moves.wait_drained(&eu, Duration::from_millis(10)).await.is_none(), "a call is running");
        drop(permit);
        let drained = moves.wait_drained(&eu, Duration::from_millis(10)).await;
        assert!(drained.is_some());
        drop((guard, drained));
        assert!(moves.begin_call(&eu).is_some() && moves.redirect_to(&eu).is_none(), "the region acts again");
    }

    /// Home `eu`, with one acting region and one preferred region.
    fn home(acting: &str, preferred: &str, is_global: bool) -> Home {
        Home {
            epoch: Epoch(3),
            acting: region(acting),
            incarnation: 0,
            lost: None,
            renewal: 7,
            renewed_in: Some(Epoch(3)),
            lease_ms: 10_000,
            ended: Vec::new(),
            global_since: is_global.then_some(Epoch(2)),
            horizon_ms: None,
            order: vec![region(preferred)],
            incarnations: std::collections::BTreeMap::new(),
            voting: None,
        }
    }

    #[test]
    fn a_request_counts_for_two_seconds_and_not_after_a_failure() {
        let (moves, eu) = (Switchovers::default(), region("eu"));
        let at = |ms| Monotonic::at(Duration::from_millis(ms));
        let wish = |known: &Home, ms| {
            moves.next_epoch(&eu.home(), known, (None, None), 10_000, at(ms)).map(|wish| (wish.region, wish.is_global))
        };
        let acting_eu = home("eu", "us", false);
        assert_eq!(wish(&acting_eu, 0), None);
        moves.request_home(&eu.home(), region("us"), at(1_000));
        let to_us = Some((region("us"), None));
        assert_eq!((wish(&acting_eu, 2_999), wish(&acting_eu, 3_000)), (to_us.clone(), None));
        assert_eq!(wish(&home("eu", "ap", false), 1_001), None, "another region is preferred");
        assert_eq!(wish(&home("us", "us", false), 1_001), None, "the region acts already");
        moves.pause(&eu.home(), at(1_500));
        assert_eq!((wish(&acting_eu, 1_400), wish(&acting_eu, 1_500)), (None, to_us));

        moves.request_global(&eu.home(), true, at(5_000));
        assert_eq!(wish(&acting_eu, 5_001), Some((region("eu"), Some(true))));
        assert_eq!(wish(&home("eu", "us", true), 5_001), None, "it is global already");
    }

    #[test]
    fn a_lease_whose_length_keeps_changing_begins_few_epochs() {
        let moves = Switchovers::default();
        let ends = |epoch, second| {
            let known = Home { epoch: Epoch(epoch), renewed_in: Some(Epoch(epoch)), ..home("eu", "eu", false) };
            let now = Monotonic::at(Duration::from_secs(second));
            moves.next_epoch(&region("eu").home(), &known, (None, None), 2_000, now).is_some()
        };
        assert!(ends(3, 0) && ends(3, 1), "a switchover that failed is tried again");
        assert_eq!([ends(4, 30), ends(4, 600), ends(4, 601), ends(5, 630)], [false, false, true, false]);
    }

    #[test]
    fn the_next_epoch_names_its_reason() {
        let (moves, eu, now) = (Switchovers::default(), region("eu").home(), Monotonic::at(Duration::ZERO));
        let known = home("eu", "us", false);
        let reason = |pending, lease_ms| moves.next_epoch(&eu, &known, pending, lease_ms, now).unwrap().reason(&known);
        let electorate = Electorate { revision: 1, voters: ["eu", "us", "ap"].map(region).into() };
        assert_eq!(reason((None, None), 9_000), "the home lease has become shorter");
        assert_eq!(reason((None, Some(electorate)), 10_000), "the registration of keys has changed");
        assert_eq!(reason((Some(ConsistencyRevision::default()), None), 10_000), "the consistency has changed");
        moves.request_global(&eu, true, now);
        assert_eq!(reason((None, None), 10_000), "the consistency has changed");
        moves.request_home(&eu, region("us"), now);
        assert_eq!(reason((None, None), 10_000), "another region is preferred");
    }

    #[test]
    fn a_change_of_consistency_comes_with_the_next_epoch() {
        let (moves, eu, now) = (Switchovers::default(), region("eu"), Monotonic::at(Duration::from_secs(9)));
        let (known, due) =
            (home("eu", "eu", false), ConsistencyRevision { revision: 3, ..ConsistencyRevision::default() });
        let same = NextEpoch { region: eu.clone(), is_global: None, consistency: Some(due.clone()), electorate: None };
        assert_eq!(moves.next_epoch(&eu.home(), &known, (Some(due.clone()), None), 10_000, now), Some(same.clone()));
        assert_eq!(moves.next_epoch(&eu.home(), &known, (None, None), 10_000, now), None);
        let shorter = moves.next_epoch(&eu.home(), &known, (None, None), 9_000, now);
        assert_eq!(
            shorter,
            Some(NextEpoch { consistency: None, ..same.clone() }),
            "otherwise other regions would still wait for the longer lease"
        );
        let fresh = Home { renewed_in: Some(Epoch(2)), ..known };
        assert_eq!(
            moves.next_epoch(&eu.home(), &fresh, (None, None), 9_000, now),
            None,
            "no home lease was renewed in this epoch"
        );
        moves.request_home(&eu.home(), region("us"), now);
        assert_eq!(
            moves.next_epoch(&eu.home(), &home("eu", "us", false), (Some(due), None), 10_000, now),
            Some(NextEpoch { region: region("us"), ..same })
        );
    }
}
