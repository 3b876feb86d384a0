//! Finds the home in which a call is served. A tagged key names it, and `home_resolver` has the fixed homes of opaque
//! keys. For a registered key this file reads the traces, and `multi_region::placement` decides (R18).

use std::sync::Arc;

use crate::base::ids::{HomeId, RecordKey};
use crate::consensus::state_machine::GroupState;
use crate::region::failure::{Cause, Failure};
use crate::region::partition::Partition;
use crate::region::partition::global_view::GlobalView;
use crate::rules::multi_region::electorate::{KeyMode, key_mode};
use crate::rules::multi_region::placement::{KeyPast, PlaceView, Placement, RegionalTrace};
use crate::rules::multi_region::registration::{KeyKnowledge, MergedTrace, Origin, Vote};
use crate::rules::multi_region::state::EarlierEpochs;
use crate::rules::reservation::record::Homing;

/// What this node knows of a registered key, in the order in which it was read.
pub(crate) struct KeyTraces {
    pub(crate) votes: Vec<Vote>,
    floor: u64,
    /// The state of the replica of the global group.
    pub(crate) global: Arc<GroupState>,
    pub(crate) merged: MergedTrace,
}

impl KeyTraces {
    pub(crate) fn knowledge(&self) -> KeyKnowledge<'_> {
        KeyKnowledge { votes: &self.votes, homes: &self.global.global_homes, merged: &self.merged }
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
        let merged = MergedTrace::of(view.read(view.replica.record(key))?.as_ref());
        Ok(KeyTraces { votes, floor, global, merged })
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
        let regional = own.as_ref().map(|own| RegionalTrace {
            home: own.home.as_ref().map_or(fixed, |home| &home.name),
            first_epoch: own.first_epoch(),
        });
        let applied = PlaceView { me: &view.own_region, known: traces.knowledge(), regional, hidden };
        Ok(applied.place(named, || last_renewed(&traces.global).unwrap_or(fixed).clone()))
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

    /// Places a key that is not registered.
    pub(crate) fn place_fixed(&self, key: &RecordKey, home: HomeId) -> Placement {
        let is_stored = key.time_ms().is_none() && self.shared_view(&home).is_some();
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

/// The home for the new keys of a region that acts for none: the one whose lease was renewed last, since its region is
/// the most likely to be up.
fn last_renewed(global: &GroupState) -> Option<&HomeId> {
    let registering = global.global_homes.iter().filter(|(_, home)| home.voting.is_some());
    registering.map(|(name, _)| name).max_by_key(|name| global.renewals.get(*name))
}
