//! The home in which a call is served. A registered key is where the region has a trace of it, and else in a home that
//! the region acts for (R18).
//!
//! A wrong guess costs a round trip, never a second grant: the voters refuse it, and say where the key is.

use std::collections::BTreeMap;

use crate::base::ids::{Epoch, HomeId, RecordKey, RegionName};
use crate::rules::multi_region::registration::{KeyKnowledge, Origin, Purpose, VoteRequest};
use crate::rules::multi_region::state::{EarlierEpochs, Home};
use crate::rules::reservation::record::Homing;

/// The home of a call's key, and its past there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The home.
    pub home: HomeId,
    /// What may have granted the key before.
    pub past: KeyPast,
}

impl Placement {
    /// The placement of a key whose home does not depend on votes.
    #[must_use]
    pub(crate) fn fixed(home: HomeId, key: &RecordKey, homing: Homing) -> Self {
        let key_epoch = Some(Epoch(key.key.mint_epoch()));
        Self { home, past: KeyPast { homing, key_epoch, hidden: EarlierEpochs::Settled, has_lost_vote: false } }
    }

    /// The placement of a registered key.
    #[must_use]
    pub const fn registered(home: HomeId, key_epoch: Option<Epoch>, hidden: EarlierEpochs) -> Self {
        Self { home, past: KeyPast { homing: Homing::Registered, key_epoch, hidden, has_lost_vote: false } }
    }
}

/// What may have granted a key before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyPast {
    /// How the key has its home.
    pub homing: Homing,
    /// The first epoch of the home that may have. `None`: no trace of the key is known.
    pub key_epoch: Option<Epoch>,
    /// What may hide a grant besides those epochs.
    pub hidden: EarlierEpochs,
    /// A region has voted for the key in a lost epoch of another home, and the call does not go there.
    pub has_lost_vote: bool,
}

impl KeyPast {
    /// Whether the key gets its home by registration.
    #[must_use]
    pub(crate) fn is_registered(&self) -> bool {
        self.homing == Homing::Registered
    }

    /// What a call with this past asks the voters, in an epoch of its home.
    #[must_use]
    pub const fn request(&self, home: HomeId, epoch: Epoch, purpose: Purpose) -> VoteRequest {
        VoteRequest { home, epoch, purpose, insists: self.key_epoch.is_some() || self.has_lost_vote, intent: None }
    }
}

/// What the regional record of a key says of its home.
#[derive(Clone, Copy, Debug)]
pub struct RegionalTrace<'a> {
    /// The home of its grants.
    pub home: &'a HomeId,
    /// The epoch of its first grant in an epoch. `None` if all are `local`.
    pub first_epoch: Option<Epoch>,
}

/// What a node has applied, as far as it decides the home of a registered key.
#[derive(Clone, Copy, Debug)]
pub struct PlaceView<'a> {
    /// This region.
    pub me: &'a RegionName,
    /// Its votes, and its replica of the global group.
    pub known: KeyKnowledge<'a>,
    /// Its regional record.
    pub regional: Option<RegionalTrace<'a>>,
    /// What epochs from before the switch to registration may hide.
    pub hidden: EarlierEpochs,
}

impl PlaceView<'_> {
    /// Places a call. The home is the first of:
    ///
    /// 1. `named`, where the voters have said that the key is.
    /// 2. That of a record with only `local` grants. They stay in one stream, which numbers them.
    /// 3. That of the merged record, or of a vote whose epoch is not lost.
    /// 4. The one for which this region registers the key already. A call in another home would revoke that vote.
    /// 5. That of a vote of a lost epoch, if the call [may follow it](may_follow_lost).
    /// 6. That of the regional record, if this region acts for it.
    /// 7. One that this region acts for, its own if possible.
    /// 8. `otherwise`.
    #[must_use]
    pub fn place(&self, named: Option<&Origin>, otherwise: impl FnOnce() -> HomeId) -> Placement {
        let Self { me, known, regional, hidden } = self;
        let acts_for = |name: &&HomeId| known.homes.get(*name).is_some_and(|home| registers_for(me, home));
        let is_local = |own: &RegionalTrace<'_>| own.first_epoch.is_none() && known.merged.origin.is_none();
        let own_votes = || known.live_votes().filter(|vote| vote.is_revocable).map(|vote| &vote.registration.home);
        let home = named
            .map(|named| named.home.clone())
            .or_else(|| regional.filter(is_local).map(|own| own.home.clone()))
            .or_else(|| known.traces().find(|(_, is_lost)| !is_lost).map(|(origin, _)| origin.home))
            .or_else(|| own_votes().find(acts_for).cloned())
            .or_else(|| known.traces().map(|(lost, _)| lost.home).find(|home| may_follow_lost(me, known.homes, home)))
            .or_else(|| regional.map(|own| own.home).filter(acts_for).cloned())
            .or_else(|| known.homes.keys().filter(acts_for).min_by_key(|name| name.as_str() != me.as_str()).cloned())
            .unwrap_or_else(otherwise);
        let epochs = [
            named.map(|named| named.key_epoch),
            known.origin_in(&home).map(|origin| origin.key_epoch),
            regional.filter(|own| *own.home == home).and_then(|own| own.first_epoch),
        ];
        Placement::registered(home, epochs.into_iter().flatten().min(), *hidden)
    }
}

/// Whether the vote of a lost epoch may send a call from the region `me` to the vote's home.
///
/// Such votes never end, and a key can have them for two homes. The regions that act for these would send a call back
/// and forth for good. So a region that such a vote can send calls to does not send them on for another one.
#[must_use]
pub(crate) fn may_follow_lost(me: &RegionName, homes: &BTreeMap<HomeId, Home>, home: &HomeId) -> bool {
    let has_lost_votes = |home: &Home| home.ended.iter().any(|ended| ended.lost.is_some() && ended.voting.is_some());
    let stays_here = homes.get(home).is_some_and(|home| home.acting == *me);
    stays_here || !homes.values().any(|home| registers_for(me, home) && has_lost_votes(home))
}

/// Whether a region acts for a home in an epoch that registers keys.
fn registers_for(region: &RegionName, home: &Home) -> bool {
    home.acting == *region && home.voting.is_some()
}
