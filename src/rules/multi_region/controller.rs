//! The next step of a region's leader for a home: open, seal or settle an epoch, hand the home over, retire what is no
//! longer needed.
//!
//! [`next`] is called again after every step, and returns the same step until its effect is applied. It needs only
//! replicated state, so a new leader continues where the last one stopped.

use crate::base::ids::{Epoch, RegionName};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::cluster_config::regions::{Failover, Regions, may_act};
use crate::rules::multi_region::home_lease;
use crate::rules::multi_region::regional_epoch::RegionalHomeState;
use crate::rules::multi_region::state::{Home, MergedStream, UnsettledEpoch};

/// One step of the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ControllerStep {
    /// Bring the home under the global group, which does not know it yet.
    Adopt,
    /// Start the next epoch. The open one has no stream, since this region was the only one of its cluster.
    BeginEpoch,
    /// Seal the epoch in the regional log.
    Seal(Epoch),
    /// Open the epoch in the regional log.
    Open {
        /// The epoch.
        epoch: Epoch,
        /// The region's incarnation that the takeover named.
        incarnation: u64,
    },
    /// Add a region that joined the cluster at the end of the home's order, or remove one that drains.
    LetAct {
        /// The region.
        region: RegionName,
        /// Whether it may act.
        may: bool,
    },
    /// Mark the epoch as settled: its whole stream is merged.
    Settle(Epoch),
    /// Drop a lost epoch that is too old to hide a key.
    Retire(Epoch),
    /// Delete this region's outbox state of the epoch's stream.
    DeleteStream(Epoch),
    /// Begin a switchover: another region is preferred, or another consistency is requested (R14).
    SwitchOver,
    /// Take over in the next epoch: this region sealed its epoch for a switchover that did not complete.
    ResumeInNextEpoch {
        /// The position of the seal.
        end: u64,
    },
}

/// What the leader of a region reads about a home.
pub(crate) struct ControllerInput<'a> {
    /// The region.
    pub me: &'a RegionName,
    /// The regions that may act, the preferred one first. Used until the global group has the home.
    pub order: &'a [RegionName],
    /// The home in the global group, as this node has applied it.
    pub known: Option<&'a Home>,
    /// The home in the regional log.
    pub own: &'a RegionalHomeState,
    /// The registered regions. Empty unless regions were added or removed since the cluster was created.
    pub regions: &'a Regions,
    /// Global log time.
    pub now: LogTime,
    /// Whether a switchover is requested.
    pub is_requested: bool,
    /// An ended epoch of another region whose stream is merged, including the seal.
    pub merged_epoch: Option<Epoch>,
}

/// The next step, or `None` if there is nothing to do. `shipped` returns the merged state of this region's stream of an
/// epoch.
pub(crate) fn next(
    sight: &ControllerInput<'_>,
    shipped: impl Fn(Epoch) -> Option<MergedStream>,
) -> Option<ControllerStep> {
    let ControllerInput { me, order, known, own, regions, now, is_requested, merged_epoch } = *sight;
    let Some(known) = known else {
        return (order.first() == Some(me)).then_some(ControllerStep::Adopt);
    };
    if let Some(alone) = own.open.filter(|_| own.is_single_region()) {
        let next = ControllerStep::Open { epoch: known.epoch, incarnation: known.incarnation };
        return (known.acting == *me).then_some(if alone < known.epoch { next } else { ControllerStep::BeginEpoch });
    }
    let acts = known.acting == *me && known.incarnation == own.incarnation && known.lost.is_none();
    let is_sealed = |epoch: Epoch| own.streams.get(&epoch).is_some_and(|written| written.sealed);
    if let Some(epoch) = epoch_to_seal(known, me, own) {
        return Some(ControllerStep::Seal(epoch));
    }
    let mut mine = known.ended.iter().filter(|ended| ended.region == *me && ended.incarnation == own.incarnation);
    if acts && own.open != Some(known.epoch) && !is_sealed(known.epoch) {
        return Some(ControllerStep::Open { epoch: known.epoch, incarnation: known.incarnation });
    }
    if let Some(ended) = mine.find(|ended| shipped(ended.epoch).is_some_and(|stream| stream.sealed)) {
        return Some(ControllerStep::Settle(ended.epoch));
    }
    // The region that acted may fail before it settles the epoch itself.
    if let Some(epoch) = merged_epoch.filter(|_| acts) {
        return Some(ControllerStep::Settle(epoch));
    }
    if let Some(step) = let_act(known, me, regions, acts) {
        return Some(step);
    }
    if acts && may_switch_over(known) {
        let merged = shipped(known.epoch).filter(|stream| stream.sealed);
        if let Some(stream) = merged.filter(|_| is_sealed(known.epoch)) {
            return Some(ControllerStep::ResumeInNextEpoch { end: stream.watermark });
        }
        if is_requested && own.open == Some(known.epoch) {
            return Some(ControllerStep::SwitchOver);
        }
    }
    // The lost epoch of a restore shows which one is being backfilled.
    let may_retire = acts && epoch_to_backfill(known, me, own).is_none();
    let hides_nothing = |ended: &&UnsettledEpoch| ended.hides_until().is_some_and(|until| now > until);
    if let Some(ended) = known.ended.iter().find(hides_nothing).filter(|_| may_retire) {
        return Some(ControllerStep::Retire(ended.epoch));
    }
    let last = own.streams.last_key_value().map(|(epoch, _)| *epoch);
    let is_over = |epoch: &Epoch| *epoch < known.epoch && known.owner(*epoch).is_none();
    let over = own.streams.keys().find(|epoch| Some(**epoch) != last && is_sealed(**epoch) && is_over(epoch));
    over.map(|epoch| ControllerStep::DeleteStream(*epoch))
}

/// An epoch of this region that has ended and is not sealed, whichever region acts now. An epoch ahead of `known` has not
/// ended, and one in which this was the only region has no stream to seal: see [`epoch_to_backfill`].
#[must_use]
pub(crate) fn epoch_to_seal(known: &Home, me: &RegionName, own: &RegionalHomeState) -> Option<Epoch> {
    let is_sealed = |epoch: &Epoch| own.streams.get(epoch).is_some_and(|written| written.sealed);
    let mine = known.ended.iter().filter(|ended| ended.region == *me && ended.incarnation == own.incarnation);
    let ended = mine.map(|ended| ended.epoch).find(|epoch| Some(*epoch) > own.single_region_until && !is_sealed(epoch));
    own.open.filter(|open| *open < known.epoch).or(ended).filter(|_| !own.is_single_region())
}

/// The ended epoch whose records this region still has to replicate, since it was the only region during that epoch.
/// `None` if they are replicated.
#[must_use]
pub fn epoch_to_backfill(known: &Home, me: &RegionName, own: &RegionalHomeState) -> Option<Epoch> {
    let is_own = |ended: &&UnsettledEpoch| ended.region == *me && ended.incarnation == own.incarnation;
    known.ended.iter().filter(is_own).map(|ended| ended.epoch).find(|epoch| Some(*epoch) <= own.single_region_until)
}

/// Adjusts the home's order to the registered regions. Each region adds itself. The acting region removes the others,
/// and itself too, as long as one remains that may act.
fn let_act(known: &Home, me: &RegionName, regions: &Regions, acts: bool) -> Option<ControllerStep> {
    let comes = regions.get(me).is_some_and(may_act) && !known.order.contains(me);
    if comes {
        return Some(ControllerStep::LetAct { region: me.clone(), may: true });
    }
    let leaves = |region: &&RegionName| regions.get(*region).is_some_and(|region| !may_act(region));
    let another_stays = !known.order.iter().all(|region| leaves(&region));
    let leaving = known.order.iter().find(leaves).filter(|_| acts && another_stays)?;
    Some(ControllerStep::LetAct { region: leaving.clone(), may: false })
}

/// Whether a region requests a home that another region acts for: it is the preferred one, and every ended epoch is
/// settled or lost.
#[must_use]
pub(crate) fn should_request_home(home: &Home, me: &RegionName) -> bool {
    home.order.first() == Some(me) && home.acting != *me && may_switch_over(home)
}

/// Whether a planned takeover puts no key in doubt (R14): every ended epoch is settled or lost, and the current one is
/// not lost.
#[must_use]
pub(crate) fn may_switch_over(home: &Home) -> bool {
    home.lost.is_none() && home.ended.iter().all(|ended| ended.lost.is_some())
}

/// Failover delay in milliseconds, counted from when the last renewal was received (R1): the longest lease of the
/// epoch, plus 0.1 % clock drift, a margin, and 1 s for each region that is preferred to this one, the acting region
/// aside.
///
/// `None` if the region may not act or acts already, or if failover is manual and the region is not the first in the
/// order. `usual_ms` is the current length of home leases.
#[must_use]
pub(crate) fn failover_delay_ms(home: &Home, me: &RegionName, failover: Failover, usual_ms: u32) -> Option<u64> {
    let place = home.order.iter().position(|region| region == me)?;
    if home.acting == *me && home.lost.is_none() {
        return None;
    }
    if failover == Failover::Manual && place > 0 {
        return None;
    }
    let rank = home.order.iter().take(place).filter(|region| **region != home.acting).count();
    let rank_ms = u64::try_from(rank).unwrap_or(u64::MAX).saturating_mul(limits::FAILOVER_STEP_MS);
    Some(lease_expired_after_ms(home, usual_ms).saturating_add(rank_ms))
}

/// How many milliseconds after the last renewal was received the home lease has expired for certain, on any clock: the
/// longest lease of the epoch plus drift and margin. Uses `usual_ms` if the epoch has no renewal yet.
#[must_use]
pub(crate) fn lease_expired_after_ms(home: &Home, usual_ms: u32) -> u64 {
    home_lease::expired_after_ms(if home.renewed_in == Some(home.epoch) { home.lease_ms } else { usual_ms })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::rules::cluster_config::regions::{RegionEntry, RegionState};
    use crate::rules::multi_region::regional_epoch::{EpochCommand, StreamHead, decide};
    use crate::rules::multi_region::state::{EpochLoss, LossCause, StreamId};

    fn region(name: &str) -> RegionName {
        RegionName::parse(name).unwrap()
    }

    /// The home `eu` in the given epoch and acting region, with the ended epochs.
    fn home(acting: &str, epoch: u64, ended: &[(u64, &str)]) -> Home {
        let ended = ended.iter().map(|(epoch, by)| UnsettledEpoch {
            epoch: Epoch(*epoch),
            region: region(by),
            incarnation: 0,
            ended_at: LogTime::default(),
            lost: None,
            voting: None,
        });
        Home {
            epoch: Epoch(epoch),
            acting: region(acting),
            incarnation: 0,
            lost: None,
            renewal: 7,
            renewed_in: Some(Epoch(epoch)),
            lease_ms: 10_000,
            ended: ended.collect(),
            order: ["eu", "us", "ap"].map(region).to_vec(),
            incarnations: BTreeMap::new(),
            global_since: None,
            horizon_ms: None,
            voting: None,
        }
    }

    /// The regional state of the home: the open epoch, and the streams with whether they are sealed.
    fn own(open: Option<u64>, streams: &[(u64, bool)]) -> RegionalHomeState {
        let written = |(epoch, sealed): &(u64, bool)| (Epoch(*epoch), StreamHead { next: 5, sealed: *sealed });
        RegionalHomeState {
            open: open.map(Epoch),
            last: streams.last().map(|(epoch, _)| Epoch(*epoch)),
            streams: streams.iter().map(written).collect(),
            ..RegionalHomeState::default()
        }
    }

    fn step(me: &str, known: Option<&Home>, own: &RegionalHomeState, shipped: &[u64]) -> Option<ControllerStep> {
        step_at(LogTime::default(), me, known, own, shipped)
    }

    fn step_at(
        now: LogTime,
        me: &str,
        known: Option<&Home>,
        own: &RegionalHomeState,
        shipped: &[u64],
    ) -> Option<ControllerStep> {
        let order = ["eu", "us", "ap"].map(region);
        let me = region(me);
        let regions = Regions::new();
        next(
            &ControllerInput {
                me: &me,
                order: &order,
                known,
                own,
                regions: &regions,
                now,
                is_requested: false,
                merged_epoch: None,
            },
            |epoch| {
                let id = StreamId { home: region("eu").home(), epoch, region: me.clone(), incarnation: 0 };
                Some(MergedStream { sealed: shipped.contains(&epoch.0), ..id.empty() })
            },
        )
    }

    #[test]
    fn a_home_begins_with_the_region_that_is_preferred() {
        assert_eq!(step("eu", None, &own(None, &[]), &[]), Some(ControllerStep::Adopt));
        assert_eq!(step("us", None, &own(None, &[]), &[]), None, "only the preferred region registers the home");
        let adopted = home("eu", 1, &[]);
        let open = ControllerStep::Open { epoch: Epoch(1), incarnation: 0 };
        assert_eq!(step("eu", Some(&adopted), &own(None, &[]), &[]), Some(open));
        assert_eq!(step("eu", Some(&adopted), &own(Some(1), &[(1, false)]), &[]), None, "there is nothing to do");
        assert_eq!(step("us", Some(&adopted), &own(None, &[]), &[]), None);
    }

    /// A region that was the only one continues in a new epoch with a stream, and replicates the previous epoch
    /// separately.
    #[test]
    fn a_single_region_that_is_joined_continues_in_an_epoch_with_a_stream() {
        let alone = RegionalHomeState { open: Some(Epoch(1)), incarnation: 1, ..RegionalHomeState::default() };
        assert_eq!(step("eu", None, &alone, &[]), Some(ControllerStep::Adopt));
        assert_eq!(step("eu", Some(&home("eu", 1, &[])), &alone, &[]), Some(ControllerStep::BeginEpoch));
        let begun = home("eu", 2, &[(1, "eu")]);
        let open = EpochCommand::Open { epoch: Epoch(2), incarnation: 0 };
        assert_eq!(
            step("eu", Some(&begun), &alone, &[]),
            Some(ControllerStep::Open { epoch: Epoch(2), incarnation: 0 })
        );
        assert_eq!(step("eu", Some(&home("us", 2, &[(1, "eu")])), &alone, &[]), None, "it has nothing to seal");
        let (_, joined) = decide(&alone, open);
        let joined = joined.unwrap();
        assert_eq!(epoch_to_backfill(&begun, &region("eu"), &joined), Some(Epoch(1)));
        assert_eq!(step("eu", Some(&begun), &joined, &[]), None, "the backfill seals the previous epoch");
        assert_eq!(step("eu", Some(&begun), &joined, &[1]), Some(ControllerStep::Settle(Epoch(1))));
        let taken = home("us", 3, &[(1, "eu"), (2, "eu")]);
        assert_eq!(
            step("eu", Some(&taken), &joined, &[]),
            Some(ControllerStep::Seal(Epoch(2))),
            "like any other epoch"
        );
        assert_eq!(epoch_to_backfill(&taken, &region("eu"), &joined), Some(Epoch(1)), "the backfill goes on");
        assert_eq!(epoch_to_backfill(&home("eu", 2, &[]), &region("eu"), &joined), None, "all is replicated");
    }

    #[test]
    fn the_acting_region_settles_the_replicated_epoch_of_a_lost_region() {
        let taken = home("us", 2, &[(1, "eu")]);
        let decides = |me: &str, own: &RegionalHomeState| {
            let (me, regions, now) = (region(me), Regions::new(), LogTime::default());
            next(
                &ControllerInput {
                    me: &me,
                    order: &[],
                    known: Some(&taken),
                    own,
                    regions: &regions,
                    now,
                    is_requested: false,
                    merged_epoch: Some(Epoch(1)),
                },
                |_| None,
            )
        };
        assert_eq!(decides("us", &own(Some(2), &[(2, false)])), Some(ControllerStep::Settle(Epoch(1))));
        assert_eq!(decides("ap", &own(None, &[])), None, "only the acting region settles it");
    }

    #[test]
    fn a_region_that_was_succeeded_seals_and_settles() {
        let taken = home("us", 2, &[(1, "eu")]);
        assert_eq!(step("eu", Some(&taken), &own(Some(1), &[(1, false)]), &[]), Some(ControllerStep::Seal(Epoch(1))));
        let sealed = own(None, &[(1, true)]);
        assert_eq!(step("eu", Some(&taken), &sealed, &[]), None, "the stream is not fully merged");
        assert_eq!(step("eu", Some(&taken), &sealed, &[1]), Some(ControllerStep::Settle(Epoch(1))));
        // An epoch that was never opened is sealed too, or it would stay in doubt.
        let skipped = home("us", 3, &[(2, "eu")]);
        assert_eq!(step("eu", Some(&skipped), &own(None, &[]), &[]), Some(ControllerStep::Seal(Epoch(2))));
    }

    #[test]
    fn an_epoch_ahead_of_this_nodes_replica_is_not_sealed() {
        let behind = home("us", 2, &[(1, "eu")]);
        let ahead = own(Some(3), &[(1, true), (3, false)]);
        assert_ne!(step("eu", Some(&behind), &ahead, &[]), Some(ControllerStep::Seal(Epoch(3))));
    }

    #[test]
    fn a_settled_stream_is_forgotten_once_a_later_one_is_there() {
        let back = home("eu", 3, &[]);
        let both = own(Some(3), &[(1, true), (3, false)]);
        assert_eq!(step("eu", Some(&back), &both, &[]), Some(ControllerStep::DeleteStream(Epoch(1))));
        assert_eq!(step("eu", Some(&home("us", 2, &[])), &own(None, &[(1, true)]), &[]), None, "the last one is kept");
    }

    #[test]
    fn a_lost_epoch_is_retired_once_it_can_hide_no_key() {
        let mut given_up = home("us", 2, &[(1, "eu")]);
        let cause = LossCause::Restored { incarnation: 1 };
        given_up.ended[0].lost = Some(EpochLoss { at: LogTime::default(), cause, retention_ms: None });
        let (acts, hides) = (own(Some(2), &[(2, false)]), LogTime::from_unix_ms(401 * 86_400_000));
        assert_eq!(step_at(hides, "us", Some(&given_up), &acts, &[]), None);
        assert_eq!(
            step_at(hides.plus_ms(1), "us", Some(&given_up), &acts, &[]),
            Some(ControllerStep::Retire(Epoch(1)))
        );
        assert_eq!(step_at(hides.plus_ms(1), "ap", Some(&given_up), &own(None, &[]), &[]), None, "it does not act");
        let open = home("us", 2, &[(1, "eu")]);
        assert_eq!(step_at(hides.plus_ms(1), "us", Some(&open), &acts, &[]), None, "its region may return");
    }

    #[test]
    fn a_home_moves_to_the_preferred_region_on_request() {
        let (away, acts) = (home("us", 3, &[]), own(Some(3), &[(3, false)]));
        assert!(
            should_request_home(&away, &region("eu"))
                && !should_request_home(&away, &region("ap"))
                && !should_request_home(&away, &region("us"))
        );
        let on_request = |me: &str, known: &Home, is_asked| {
            let (me, now) = (region(me), LogTime::default());
            let regions = Regions::new();
            let known = Some(known);
            next(
                &ControllerInput {
                    me: &me,
                    order: &[],
                    known,
                    own: &acts,
                    regions: &regions,
                    now,
                    is_requested: is_asked,
                    merged_epoch: None,
                },
                |_| None,
            )
        };
        assert_eq!(on_request("us", &away, true), Some(ControllerStep::SwitchOver));
        assert_eq!(on_request("us", &away, false), None);
        // Its earlier grants are not fully replicated: a switchover would put keys in doubt.
        let unsettled = home("us", 3, &[(2, "ap")]);
        assert_eq!(on_request("us", &unsettled, true), None);
        assert!(!should_request_home(&unsettled, &region("eu")));
        assert!(!should_request_home(&home("eu", 3, &[]), &region("eu")), "it acts already");
    }

    #[test]
    fn a_region_continues_after_an_incomplete_switchover() {
        let (known, sealed) = (home("us", 3, &[]), own(None, &[(3, true)]));
        assert_eq!(step("us", Some(&known), &sealed, &[]), None, "the stream is not fully merged");
        assert_eq!(step("us", Some(&known), &sealed, &[3]), Some(ControllerStep::ResumeInNextEpoch { end: 0 }));
        let unsettled = home("us", 3, &[(2, "ap")]);
        assert_eq!(step("us", Some(&unsettled), &sealed, &[3]), None, "it would be refused");
    }

    #[test]
    fn who_may_act_follows_the_regions() {
        use RegionState::{Active, Draining, Removed};
        let (known, order) = (home("eu", 1, &[]), ["eu", "us", "ap"].map(region));
        let step = |me: &str, standings: &[(&str, RegionState, bool)]| {
            let registered = |(name, standing, is_witness): &(&str, RegionState, bool)| {
                let (standing, is_witness) = (*standing, *is_witness);
                (region(name), RegionEntry::new(standing, is_witness, [].into()))
            };
            let (me, regions) = (region(me), standings.iter().map(registered).collect());
            let own = if me == known.acting { own(Some(1), &[(1, false)]) } else { own(None, &[]) };
            let (known, now) = (Some(&known), LogTime::default());
            next(
                &ControllerInput {
                    me: &me,
                    order: &order,
                    known,
                    own: &own,
                    regions: &regions,
                    now,
                    is_requested: false,
                    merged_epoch: None,
                },
                |_| None,
            )
        };
        let let_act = |name: &str, may| Some(ControllerStep::LetAct { region: region(name), may });
        assert_eq!(step("sa", &[("sa", Active, false)]), let_act("sa", true), "a new region adds itself");
        assert_eq!(step("eu", &[("sa", Active, false)]), None, "no other region adds it");
        assert_eq!(step("sa", &[("sa", Active, true)]), None, "a witness never acts");
        assert_eq!(step("sa", &[]), None, "it is not registered yet");
        assert_eq!(step("eu", &[("us", Draining, false)]), let_act("us", false));
        assert_eq!(step("eu", &[("eu", Draining, false)]), let_act("eu", false), "it removes itself too");
        assert_eq!(step("eu", &[("ap", Removed, false)]), let_act("ap", false));
        assert_eq!(step("us", &[("us", Draining, false)]), None, "only the acting region removes regions");
        let all = order.each_ref().map(|name| (name.as_str(), Draining, false));
        assert_eq!(step("eu", &all), None, "one region has to remain");
    }

    #[test]
    fn candidates_wait_longer_than_any_lease_and_one_after_the_other() {
        let held = home("eu", 1, &[]);
        let waits = |home: &Home, me: &str| failover_delay_ms(home, &region(me), Failover::Automatic, 10_000);
        assert_eq!(waits(&held, "eu"), None, "it acts");
        assert_eq!((waits(&held, "us"), waits(&held, "ap")), (Some(10_510), Some(11_510)));
        assert_eq!(waits(&held, "sa"), None, "it may not act");
        let long = Home { lease_ms: 60_000, ..home("us", 2, &[]) };
        assert_eq!((waits(&long, "eu"), waits(&long, "ap")), (Some(60_560), Some(61_560)), "the preferred one first");
    }

    #[test]
    fn the_longest_lease_of_an_epoch_is_waited_for() {
        let held = home("eu", 1, &[]);
        let waits = |home: &Home, usual_ms| failover_delay_ms(home, &region("us"), Failover::Automatic, usual_ms);
        assert_eq!(waits(&held, 9_000), Some(10_510), "the holder may still rely on the longer lease");
        assert_eq!(waits(&held, 60_000), Some(10_510), "a later renewal would be known, or void the takeover");
        let fresh = Home { renewed_in: Some(Epoch(1)), ..home("eu", 2, &[]) };
        assert_eq!(waits(&fresh, 9_000), Some(9_509), "the epoch has no renewal yet");
    }

    #[test]
    fn under_manual_failover_a_home_waits_for_an_operator_and_for_its_lease() {
        let waits =
            |home: &Home| ["eu", "us", "ap"].map(|me| failover_delay_ms(home, &region(me), Failover::Manual, 10_000));
        let mut held = home("eu", 1, &[]);
        assert_eq!(waits(&held), [None; 3], "no region takes over without an operator");
        held.order = ["ap", "eu", "us"].map(region).to_vec();
        assert_eq!(waits(&held), [None, None, Some(10_510)], "the selected region waits for the lease too");
        held.order = ["us", "ap"].map(region).to_vec();
        assert_eq!(waits(&held), [None, Some(10_510), None], "the lost region had been drained");
    }
}
