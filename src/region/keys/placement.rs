//! Finds the home in which a call is served. A tagged key names it, and `home_resolver` has the fixed homes of opaque
//! keys. A registered key is where this node has a trace of it, and else in a home that this region acts for (R18).
//!
//! A wrong guess costs a round trip, never a second grant: the voters refuse it, and say where the key is.

use std::sync::Arc;

use crate::ids::{Epoch, HomeId, RecordKey};
use crate::multi_region::MergedRecord;
use crate::multi_region::electorate::{KeyMode, key_mode};
use crate::multi_region::registration::{KeyKnowledge, Origin, Vote};
use crate::multi_region::state::{EarlierEpochs, Home};
use crate::region::failure::{Cause, Failure};
use crate::region::partition::Partition;
use crate::region::partition::global_view::GlobalView;
use crate::reservation::Record;
use crate::reservation::record::Homing;
use crate::state_machine::GroupState;

/// The home of a call's key, and its past there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Placement {
    pub(crate) home: HomeId,
    pub(crate) past: KeyPast,
}

/// What may have granted a key before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyPast {
    pub(crate) homing: Homing,
    /// The first epoch of the home that may have. `None`: no trace of the key is known.
    pub(crate) key_epoch: Option<Epoch>,
    /// What may hide a grant besides those epochs.
    pub(crate) hidden: EarlierEpochs,
}

impl KeyPast {
    pub(crate) fn is_registered(&self) -> bool {
        self.homing == Homing::Registered
    }
}

impl Placement {
    /// The placement of a key whose home does not depend on votes.
    pub(crate) fn fixed(home: HomeId, key: &RecordKey, homing: Homing) -> Self {
        let key_epoch = Some(Epoch(key.key.mint_epoch()));
        Self { home, past: KeyPast { homing, key_epoch, hidden: EarlierEpochs::Settled } }
    }

    /// The placement of a registered key.
    pub(crate) const fn registered(home: HomeId, key_epoch: Option<Epoch>, hidden: EarlierEpochs) -> Self {
        Self { home, past: KeyPast { homing: Homing::Registered, key_epoch, hidden } }
    }
}

/// What this node knows of a registered key, in the order in which it was read.
pub(crate) struct KeyTraces {
    pub(crate) votes: Vec<Vote>,
    floor: u64,
    /// The state of the replica of the global group.
    pub(crate) global: Arc<GroupState>,
    merged: Option<MergedRecord>,
}

impl KeyTraces {
    pub(crate) fn knowledge(&self) -> KeyKnowledge<'_> {
        KeyKnowledge { votes: &self.votes, homes: &self.global.global_homes, merged: self.merged.as_ref() }
    }

    /// Fails if an earlier leader has dropped votes for merged records that this node's replica still lacks (R19).
    pub(crate) fn require_complete(self) -> Result<Self, Failure> {
        let missing = || Cause::NotApplied("the latest grants of other regions".to_owned()).definite();
        if self.global.position() >= self.floor { Ok(self) } else { Err(missing()) }
    }
}

impl Partition {
    /// Reads what this node knows of a registered key.
    pub(crate) fn key_traces(&self, view: &GlobalView, key: &RecordKey) -> Result<KeyTraces, Failure> {
        let (votes, floor) = self.group.votes(|table| (table.of(key).to_vec(), table.floor()));
        let global = view.replica.group().state();
        Ok(KeyTraces { votes, floor, global, merged: view.read(view.replica.record(key))? })
    }

    /// How a key gets its home now. `fixed` is the one that follows from the key or its tenant.
    pub(crate) fn key_mode(&self, key: &RecordKey, fixed: &HomeId) -> KeyMode {
        let Some(view) = self.global_view.as_ref().filter(|_| key.time_ms().is_none()) else { return KeyMode::Fixed };
        let (homes, config) = (view.replica.group().homes(), self.homes.cluster_config());
        let has_home = config.tenants.get(&key.tenant).is_some_and(|tenant| tenant.home.is_some());
        let (since, revision) = (config.registration.since(&key.tenant, has_home), config.registration.revision());
        homes.get(fixed).map_or(KeyMode::Fixed, |fixed| key_mode(fixed, since, revision))
    }

    /// Whether a call that is served in the home of `past` has to be placed again. It may have been placed before its
    /// key was switched to registration, and have found the epoch after the switch.
    pub(crate) fn is_misplaced(&self, key: &RecordKey, home: &HomeId, past: &KeyPast) -> bool {
        !past.is_registered() && self.key_mode(key, home) != KeyMode::Fixed
    }

    /// Places a call that names only its key. `named` is where other regions have said that the key is.
    pub(crate) fn place(&self, key: &RecordKey, fixed: &HomeId, named: Option<&Origin>) -> Result<Placement, Failure> {
        let (view, hidden) = match (self.key_mode(key, fixed), &self.global_view) {
            (KeyMode::Registered(hidden), Some(view)) => (view, hidden),
            (KeyMode::Unknown, _) => return Err(Cause::NotApplied("which tenants register keys".to_owned()).definite()),
            (KeyMode::Fixed | KeyMode::Registered(_), _) => return Ok(self.place_fixed(key, fixed.clone())),
        };
        let traces = self.key_traces(view, key)?;
        let own = self.read(self.group.record(key))?;
        let home_of = |own: &Record| own.home.as_ref().map_or(fixed, |home| &home.name).clone();
        let acts_for =
            |name: &HomeId| traces.global.global_homes.get(name).is_some_and(|home| view.registers_for(home));
        // The `local` grants of a key stay in one stream, which numbers them.
        let is_local = |own: &&Record| {
            own.first_epoch().is_none() && traces.merged.as_ref().is_none_or(|merged| merged.origin().is_none())
        };
        let home = named
            .map(|named| named.home.clone())
            .or_else(|| own.as_ref().filter(is_local).map(home_of))
            .or_else(|| traces.knowledge().origin().map(|origin| origin.home))
            .or_else(|| own.as_ref().map(home_of).filter(acts_for))
            .or_else(|| view.home_for_new_keys(&traces.global))
            .unwrap_or_else(|| fixed.clone());
        let epochs = [
            named.map(|named| named.key_epoch),
            traces.knowledge().origin_in(&home).map(|origin| origin.key_epoch),
            own.filter(|own| home_of(own) == home).and_then(|own| own.first_epoch()),
        ];
        Ok(Placement::registered(home, epochs.into_iter().flatten().min(), hidden))
    }

    /// Places a call with a token of the home `granted`. No such call decides that a key is free.
    pub(crate) fn place_token(&self, key: &RecordKey, fixed: &HomeId, granted: &HomeId) -> Placement {
        match self.key_mode(key, fixed) {
            KeyMode::Fixed | KeyMode::Unknown if granted == fixed => self.place_fixed(key, granted.clone()),
            KeyMode::Fixed | KeyMode::Unknown | KeyMode::Registered(_) => {
                Placement::registered(granted.clone(), None, EarlierEpochs::Settled)
            }
        }
    }

    fn place_fixed(&self, key: &RecordKey, home: HomeId) -> Placement {
        let is_stored = key.time_ms().is_none()
            && self.shared_view(&home).is_some()
            && self.homes.cluster_config().version.has_registration();
        Placement::fixed(home, key, if is_stored { Homing::Fixed } else { Homing::Implied })
    }

    /// Places the region's own work on a key that it has a record of. `None` if its tenant is not known yet.
    pub(crate) fn place_record(&self, key: &RecordKey) -> Result<Option<Placement>, Failure> {
        let own = self.global_view.as_ref().map(|_| self.read(self.group.record(key))).transpose()?.flatten();
        Ok(match own.and_then(|own| own.home).filter(|home| home.is_registered) {
            Some(home) => Some(Placement::registered(home.name, None, EarlierEpochs::Settled)),
            None => self.homes.resolve(key)?.map(|home| Placement::fixed(home, key, Homing::Implied)),
        })
    }
}

impl GlobalView {
    /// Whether this region acts for a home in an epoch that registers keys.
    fn registers_for(&self, home: &Home) -> bool {
        home.acting == self.own_region && home.voting.is_some()
    }

    /// The home for a key without a trace: one that this region acts for, its own if possible. A region that acts for
    /// none takes the home whose lease was renewed last, since its region is the most likely to be up.
    fn home_for_new_keys(&self, global: &GroupState) -> Option<HomeId> {
        let homes = || global.global_homes.iter().filter(|(_, home)| home.voting.is_some());
        let acted = homes().filter(|(_, home)| self.registers_for(home));
        let own = acted.min_by_key(|(name, _)| name.as_str() != self.own_region.as_str());
        let (name, _) = own.or_else(|| homes().max_by_key(|(name, _)| global.renewals.get(*name)))?;
        Some(name.clone())
    }
}
