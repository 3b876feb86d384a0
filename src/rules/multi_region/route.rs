//! Who may grant a key: where a node sends a `Reserve` that it received, from the state that it has applied.
//!
//! The caller reads the state and decides again after every wait, and before it proposes or returns a `local` grant. An
//! outdated state sends a call to the wrong place, never a grant: the leader that serves it proposes in an epoch, which
//! apply checks (R5), and revalidates the grant (R8).

use crate::base::ids::{Epoch, RegionName};
use crate::rules::multi_region::attempt::GrantScope;
use crate::rules::multi_region::key_resolution::{answer_record, has_only_local_grants};
use crate::rules::multi_region::merge::MergedRecord;
use crate::rules::multi_region::state::Home;
use crate::rules::policy::Consistency;
use crate::rules::reservation::record::{OnLapse, Record, RecordState};

/// This node's part in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeRole {
    /// Another node leads it, or none does.
    Follower,
    /// This node leads it and is still catching up.
    Starting,
    /// This node leads it and serves calls.
    Leader,
}

/// Which regions have the records of a home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deployment<T> {
    /// This region is the only one, or was when the home's open epoch began.
    Single,
    /// Other regions have joined, and still lack some records from before.
    Expanding(T),
    /// All regions have the records, apart from the replication lag.
    Multi(T),
}

impl<T> Deployment<T> {
    /// What the regions share. `None` in a single-region deployment.
    pub(crate) fn shared(&self) -> Option<&T> {
        match self {
            Self::Single => None,
            Self::Expanding(shared) | Self::Multi(shared) => Some(shared),
        }
    }

    /// The same deployment with another value.
    pub fn map<U>(self, with: impl FnOnce(T) -> U) -> Deployment<U> {
        match self {
            Self::Single => Deployment::Single,
            Self::Expanding(shared) => Deployment::Expanding(with(shared)),
            Self::Multi(shared) => Deployment::Multi(with(shared)),
        }
    }
}

/// What a node has applied, as far as it decides where a call goes.
#[derive(Clone, Copy, Debug)]
pub struct RouteView<'a> {
    /// This node's part in the key's partition.
    pub role: NodeRole,
    /// The home's epoch that is open in this region.
    pub open: Option<Epoch>,
    /// Which regions share the home.
    pub deployment: Deployment<SharedHome<'a>>,
    /// What the key's records say. `None` until they are read.
    pub records: Option<KeyFacts>,
}

/// A home that several regions share, as one of them sees it.
#[derive(Clone, Copy, Debug)]
pub struct SharedHome<'a> {
    /// This region.
    pub me: &'a RegionName,
    /// The home in the global group. `None` until the regions have agreed on an acting region.
    pub home: Option<&'a Home>,
    /// The region to which calls are redirected during a planned switchover.
    pub redirect_to: Option<&'a RegionName>,
    /// Whether this region has granted keys of the home as `local`.
    pub has_local_grants: bool,
    /// Whether some region may hold the home lease.
    pub has_lease_holder: bool,
    /// The consistency of the call's endpoint: the recorded one, or that of its policy if it is stricter.
    pub consistency: Consistency,
}

/// What a `Reserve` asks for.
#[derive(Clone, Copy, Debug)]
pub struct ReserveFacts {
    /// The key epoch.
    pub key_epoch: Epoch,
    /// What happens to the key after a lapse.
    pub on_lapse: OnLapse,
    /// Whether the endpoint fails open.
    pub fails_open: bool,
}

/// What the regional and the merged record say of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyFacts {
    /// The regional record has the key's response.
    pub is_completed_here: bool,
    /// The merged record has it.
    pub is_completed_anywhere: bool,
    /// A region has granted the key in an epoch.
    pub has_epoch_grant: bool,
    /// This region has granted the key, and executes it or did.
    pub is_owned: bool,
}

impl KeyFacts {
    /// The facts of two records.
    #[must_use]
    pub fn new(own: Option<&Record>, merged: Option<&MergedRecord>, key_time_ms: Option<u64>) -> Self {
        let is_owned = |own: &Record| match own.state() {
            RecordState::InProgress | RecordState::OutcomeUnknown | RecordState::Completed => true,
            RecordState::Absent | RecordState::Released | RecordState::Lapsed => false,
        };
        Self {
            is_completed_here: own.is_some_and(|own| own.answer.is_some()),
            is_completed_anywhere: merged.is_some_and(|merged| answer_record(merged, key_time_ms).is_some()),
            has_epoch_grant: !has_only_local_grants(own, merged),
            is_owned: own.is_some_and(is_owned),
        }
    }

    /// The same for a key whose response cannot be returned from here.
    #[must_use]
    pub(crate) fn without_response(self) -> Self {
        Self { is_completed_here: false, is_completed_anywhere: false, ..self }
    }
}

/// Where a call goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// Read the key's records and decide again.
    ReadRecords,
    /// Return the response in the merged record.
    ReplayMerged,
    /// Return the response in the regional record.
    ReplayRegional,
    /// Serve the call here. `is_flagged`: a new grant warns of a possible duplicate.
    GrantHere {
        /// The epoch of a new grant, or `local`.
        scope: GrantScope,
        /// Whether a new grant is flagged in any case.
        is_flagged: bool,
    },
    /// Another region acts for the home.
    ToRegion(RegionName),
    /// Another node leads the partition.
    ToLeader,
    /// Wait until this node serves the partition.
    WaitForStart,
    /// Wait until the home's current epoch is open here.
    WaitForEpoch,
    /// The regions have not agreed on an acting region yet.
    Unassigned,
}

/// Why a region grants a key without being the acting region (R17).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalReason {
    /// The endpoint is `local`.
    Endpoint,
    /// The endpoint fails open, and no region can hold the home lease. The grant is flagged.
    NoLeaseHolder,
}

/// Decides where a `Reserve` goes. The first that applies:
///
/// | | the key | route |
/// |---|---|---|
/// | 1 | is completed, and this node's replica of the global group may answer | `ReplayMerged` |
/// | 2 | is completed, and this node follows a leader and has applied the response | `ReplayRegional` |
/// | 3 | is not `local`, and another region acts for its home | `ToRegion` |
/// | 4 | belongs to a partition that another node leads | `ToLeader` |
/// | 5 | belongs to a partition that this node begins to lead | `WaitForStart` |
/// | 6 | is not `local`, and its home is being switched over | `ToRegion` |
/// | 7 | is not `local`, and its home's epoch is not open here | `WaitForEpoch` |
/// | 8 | anything else | `GrantHere` |
///
/// The leader of the acting region does not use rows 1 and 2: it decides from both records, and under `global` it waits
/// until a response is replicated.
#[must_use]
pub fn route_reserve(view: &RouteView<'_>, call: &ReserveFacts) -> Route {
    let is_leader = view.role == NodeRole::Leader;
    let Some(shared) = view.deployment.shared() else {
        return match view.records {
            None if !is_leader => Route::ReadRecords,
            Some(KeyFacts { is_completed_here: true, .. }) if !is_leader => Route::ReplayRegional,
            Some(_) | None => route_served(view, None),
        };
    };
    let acts = shared.home.is_some_and(|home| home.acting == *shared.me);
    let reason = local_reason(shared, call);
    let answers_local = is_leader && shared.has_local_grants;
    if is_leader && acts && reason.is_none() && !answers_local {
        return route_served(view, None);
    }
    let Some(records) = view.records else { return Route::ReadRecords };
    // A region continues to answer for the keys that it granted as `local`. A key that was granted in an epoch stays
    // with the acting region.
    let owned = ((reason.is_some() || answers_local) && records.is_owned).then_some(LocalReason::Endpoint);
    let local = owned.or(reason).filter(|_| !records.has_epoch_grant);
    let is_expanding = acts && matches!(view.deployment, Deployment::Expanding(_));
    if records.is_completed_anywhere
        && shared.home.is_some()
        && !is_expanding
        && !(is_leader && (acts || local.is_some()))
    {
        return Route::ReplayMerged;
    }
    if records.is_completed_here && !is_leader && may_follower_answer(shared, view.open) {
        return Route::ReplayRegional;
    }
    route_served(view, local)
}

/// Whether a node that does not lead may answer from the regional record. The global group may lack the answer of a
/// `global` key, and in an epoch that this node has not applied every key may be `global` (R12).
#[must_use]
pub(crate) fn may_follower_answer(shared: &SharedHome<'_>, open: Option<Epoch>) -> bool {
    let is_current = |home: &Home| home.global_since.is_none() && Some(home.epoch) == open;
    shared.consistency != Consistency::Global && shared.home.is_some_and(is_current)
}

/// Decides where a call goes that the leader of the key's partition has to serve: rows 3 to 8 of [`route_reserve`].
/// `local`: the key is `local` in this region.
#[must_use]
pub fn route_served(view: &RouteView<'_>, local: Option<LocalReason>) -> Route {
    let shared = view.deployment.shared().filter(|_| local.is_none());
    if let Some(shared) = shared {
        let Some(home) = shared.home else { return Route::Unassigned };
        if home.acting != *shared.me {
            return Route::ToRegion(home.acting.clone());
        }
    }
    match view.role {
        NodeRole::Follower => return Route::ToLeader,
        NodeRole::Starting => return Route::WaitForStart,
        NodeRole::Leader => {}
    }
    if let Some(region) = shared.and_then(|shared| shared.redirect_to) {
        return Route::ToRegion(region.clone());
    }
    let current = shared.and_then(|shared| shared.home).map(|home| home.epoch);
    match (local, view.open) {
        (Some(reason), _) => {
            Route::GrantHere { scope: GrantScope::Local, is_flagged: reason == LocalReason::NoLeaseHolder }
        }
        (None, Some(open)) if current.is_none_or(|current| current == open) => {
            Route::GrantHere { scope: GrantScope::Epoch(open), is_flagged: false }
        }
        (None, Some(_) | None) => Route::WaitForEpoch,
    }
}

/// Why a region grants a new key as `local`, if it does (R17). It cannot hold a key that another region may grant, and
/// does not learn in time that a later epoch made every key `global`.
#[must_use]
pub(crate) fn local_reason(shared: &SharedHome<'_>, call: &ReserveFacts) -> Option<LocalReason> {
    let reason = match shared.consistency {
        Consistency::Local => LocalReason::Endpoint,
        Consistency::Home if call.fails_open && !shared.has_lease_holder => LocalReason::NoLeaseHolder,
        Consistency::Home | Consistency::Global => return None,
    };
    let may_grant = shared.home.is_some_and(|home| home.grants_local(shared.me, call.key_epoch));
    (may_grant && call.on_lapse == OnLapse::Regrant).then_some(reason)
}
