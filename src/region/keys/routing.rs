//! Finds where a call is served: reads what this node has applied, and lets `multi_region::route` decide. A call that
//! this node serves becomes a [`LeaderCall`].

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{Epoch, HomeId, RecordKey, RegionName};
use crate::consensus::state_machine::GlobalHomes;
use crate::region::calls::{ReserveCall, ReserveOutcome};
use crate::region::failure::{Cause, Failure};
use crate::region::keys::leader_call::LeaderCall;
use crate::region::keys::replays::GrantPolicy;
use crate::region::leader::PartitionLeader;
use crate::region::leader::switchovers::InFlightPermit;
use crate::region::partition::Partition;
use crate::rules::multi_region::attempt::{GrantScope, LOCAL_EPOCH};
use crate::rules::multi_region::placement::{KeyPast, Placement};
use crate::rules::multi_region::route::{
    Deployment, KeyFacts, LocalReason, NodeRole, ReserveFacts, Route, RouteView, SharedHome, local_reason,
    may_follower_answer, route_reserve, route_served,
};
use crate::rules::policy::Consistency;

/// How often a call looks again while it waits for the home's epoch to open here. The global group, which may be ahead
/// or behind, does not notify it.
const EPOCH_POLL: Duration = Duration::from_millis(100);

/// Where a `Reserve` is answered.
pub(crate) enum Routed<'a> {
    /// The key is completed: the outcome, and the home's epoch.
    Answered(ReserveOutcome, Epoch),
    /// The call stays on this node, and has no answer yet.
    Here(Serving<'a>),
}

/// Whether this node can serve a call now.
pub(crate) enum Serving<'a> {
    /// It can.
    Now(LeaderCall<'a>),
    /// The call waits, and is routed again.
    After(Wait),
}

/// What this node has applied of a home, and its part in the partition, at one moment.
struct Applied<'a, 'h> {
    partition: &'a Partition,
    home: &'h HomeId,
    role: NodeRole,
    /// The state of the term, if this node serves the partition.
    leader: Option<Arc<PartitionLeader>>,
    /// Held from before the state was read, so that no switchover ends in between.
    in_flight: Option<InFlightPermit>,
    /// The region to which calls are redirected during a switchover.
    redirect_to: Option<RegionName>,
    /// The epoch that is open in the region.
    open: Option<Epoch>,
    /// The homes in the global group.
    homes: Arc<GlobalHomes>,
}

impl<'a, 'h> Applied<'a, 'h> {
    fn read(partition: &'a Partition, home: &'h HomeId) -> Self {
        let (role, leader) = partition.role();
        let (mut in_flight, mut redirect_to) = (None, None);
        if let (Some(leader), Some(view)) = (&leader, &partition.global_view) {
            in_flight = leader.switchovers.begin_call(home);
            if in_flight.is_none() {
                redirect_to = leader.switchovers.redirect_to(home).or_else(|| Some(view.own_region.clone()));
            }
        }
        let homes = partition.global_view.as_ref().map(|view| view.replica.group().homes()).unwrap_or_default();
        Self { partition, home, role, leader, in_flight, redirect_to, open: partition.group.open_epoch(home), homes }
    }

    /// Whether the home is still in the epoch that was read. Only a new epoch changes who may grant and answer.
    fn is_current(&self) -> bool {
        let epoch = |homes: &GlobalHomes| homes.get(self.home).map(|home| home.epoch);
        let view = self.partition.global_view.as_ref();
        self.open == self.partition.group.open_epoch(self.home)
            && view.is_none_or(|view| epoch(&view.replica.group().homes()) == epoch(&self.homes))
    }

    /// The input for a decision. `reserve`: the call, if it is a `Reserve`.
    fn view(&self, reserve: Option<(&ReserveCall, &GrantPolicy)>) -> Result<RouteView<'_>, Failure> {
        let shared = self.partition.shared_home(self.home, &self.homes, reserve)?;
        let deployment = shared.map(|shared| SharedHome { redirect_to: self.redirect_to.as_ref(), ..shared });
        // A node without replicas of global groups may not answer for a home that regions share.
        let may_answer = self.partition.global_view.is_some() || self.partition.group.is_single_region(self.home);
        let records = (!may_answer).then(KeyFacts::default);
        Ok(RouteView { role: self.role, open: self.open, deployment, records })
    }

    /// Where a call goes if its route rests on an epoch that has ended, which a node that is behind has not applied yet.
    fn overtaken(&self, route: &Route) -> Option<Failure> {
        let rests_on_epoch = matches!(
            route,
            Route::GrantHere { scope: GrantScope::Epoch(_), .. } | Route::ToRegion(_) | Route::WaitForEpoch
        );
        let view = self.partition.global_view.as_ref().filter(|_| rests_on_epoch)?;
        let region = view.replica.later_home(self.home)?.acting;
        Some(if region == view.own_region { Cause::CatchingUp.definite() } else { Failure::OtherRegion { region } })
    }

    /// Follows a route: serves the call here, or says what to wait for.
    fn serve(self, route: Route, past: KeyPast, is_global: bool) -> Result<Serving<'a>, Failure> {
        if let Some(failure) = self.overtaken(&route) {
            return Err(failure);
        }
        let (scope, is_flagged) = match route {
            Route::GrantHere { scope, is_flagged } => (scope, is_flagged),
            Route::ToRegion(region) => return Err(Failure::OtherRegion { region }),
            Route::Unassigned => return Err(Cause::Unassigned(self.home.clone()).definite()),
            Route::WaitForStart => return Ok(Serving::After(Wait::Start)),
            Route::WaitForEpoch => return Ok(Serving::After(Wait::Epoch)),
            Route::ToLeader | Route::ReadRecords | Route::ReplayMerged | Route::ReplayRegional => {
                self.partition.check_running()?;
                return Err(Failure::NotLeader { leader: self.partition.group.leader().leader });
            }
        };
        // The router tries again. A region that begins its first epoch beside others lets running calls end too.
        if let Some(region) = self.redirect_to.as_ref().filter(|_| scope != GrantScope::Local) {
            return Err(Failure::OtherRegion { region: region.clone() });
        }
        if !self.is_current() {
            return Ok(Serving::After(Wait::Nothing));
        }
        let Some(leader) = self.leader else { return Ok(Serving::After(Wait::Start)) };
        let is_global = is_global || self.homes.get(self.home).is_some_and(|home| home.global_since.is_some());
        // A switchover does not wait for calls on `local` keys.
        let in_flight = self.in_flight.filter(|_| scope != GrantScope::Local);
        Ok(Serving::Now(LeaderCall {
            partition: self.partition,
            leader,
            home: self.home.clone(),
            past,
            registration: None,
            earlier_votes: Vec::new(),
            scope,
            is_flagged,
            is_global,
            _in_flight: in_flight,
        }))
    }
}

/// What a call waits for before its route is decided again.
pub(crate) enum Wait {
    /// This node serves the partition.
    Start,
    /// The home's current epoch is open here.
    Epoch,
    /// Nothing: the home's epoch has changed while its state was read.
    Nothing,
}

impl Partition {
    /// Finds where a `Reserve` is answered, by what this node has applied now.
    ///
    /// # Errors
    /// If another node or region serves the key, or none does at the moment. Nothing was done.
    pub(crate) fn replay_or_serve(
        &self,
        call: &ReserveCall,
        Placement { home, past }: &Placement,
        policy: &GrantPolicy,
    ) -> Result<Routed<'_>, Failure> {
        let facts = reserve_facts(call, policy);
        let applied = Applied::read(self, home);
        let mut view = applied.view(Some((call, policy)))?;
        let is_global = view.deployment.shared().is_some_and(|shared| shared.consistency == Consistency::Global);
        loop {
            let (replay, epoch) = match route_reserve(&view, &facts) {
                Route::ReadRecords => {
                    view.records = Some(self.key_facts(&call.key)?);
                    continue;
                }
                Route::ReplayMerged => {
                    let epoch = applied.homes.get(home).map_or(LOCAL_EPOCH, |home| home.epoch);
                    (self.replay_merged(call, epoch, policy.terms)?, epoch)
                }
                Route::ReplayRegional => {
                    let epoch = applied.open.unwrap_or(LOCAL_EPOCH);
                    (self.replay_regional(call, epoch, policy.terms)?, epoch)
                }
                route @ (Route::GrantHere { .. }
                | Route::ToRegion(_)
                | Route::ToLeader
                | Route::WaitForStart
                | Route::WaitForEpoch
                | Route::Unassigned) => {
                    return applied.serve(route, *past, is_global).map(Routed::Here);
                }
            };
            match replay {
                Some(_) if !applied.is_current() => return Ok(Routed::Here(Serving::After(Wait::Nothing))),
                Some(outcome) => return Ok(Routed::Answered(outcome, epoch)),
                // The caller has seen a later position, or a sweep has removed the response.
                None => view.records = view.records.map(KeyFacts::without_response),
            }
        }
    }

    /// Serves a call that only the leader of the key's partition can serve, in the acting region or, for a `local` key,
    /// in the region that granted it. `until` bounds the waits.
    ///
    /// # Errors
    /// If another node or region serves the key, or none does at the moment. Nothing was done.
    pub(crate) async fn lead_call(
        &self,
        Placement { home, past }: &Placement,
        is_local: bool,
        until: Monotonic,
    ) -> Result<LeaderCall<'_>, Failure> {
        loop {
            let applied = Applied::read(self, home);
            let route = route_served(&applied.view(None)?, is_local.then_some(LocalReason::Endpoint));
            match applied.serve(route, *past, false)? {
                Serving::Now(served) => return Ok(served),
                Serving::After(wait) => Box::pin(self.wait(wait, home, until)).await?,
            }
        }
    }

    /// Waits until a call can be routed again, or fails at `until`.
    pub(super) async fn wait(&self, wait: Wait, home: &HomeId, until: Monotonic) -> Result<(), Failure> {
        match wait {
            Wait::Nothing => Ok(()),
            Wait::Start => self.wait_for_leader(until).await.map(drop),
            Wait::Epoch if self.is_behind_globally() => Err(Cause::CatchingUp.definite()),
            Wait::Epoch => {
                let open = self.group.open_epoch(home);
                let pause = clock::monotonic().plus(EPOCH_POLL).min(until);
                let is_opened = || (self.group.open_epoch(home) != open).then_some(());
                let opened = clock::wait_until(&self.slot.watchers.applied, pause, is_opened).await;
                let is_late = opened.is_none() && clock::monotonic() >= until;
                if is_late { Err(Cause::EpochChanged { open }.definite()) } else { Ok(()) }
            }
        }
    }

    fn key_facts(&self, key: &RecordKey) -> Result<KeyFacts, Failure> {
        let own = self.read(self.group.record(key))?;
        Ok(KeyFacts::new(own.as_ref(), self.merged_record(key)?.as_ref(), key.time_ms()))
    }

    /// Whether the regional record may answer a call, although the leader of the key's partition does not confirm it.
    pub(crate) fn may_answer_from_record(
        &self,
        home: &HomeId,
        call: &ReserveCall,
        policy: &GrantPolicy,
    ) -> Result<bool, Failure> {
        let homes = self.global_view.as_ref().map(|view| view.replica.group().homes()).unwrap_or_default();
        let shared = self.shared_home(home, &homes, Some((call, policy)))?;
        Ok(match shared.shared() {
            Some(shared) => may_follower_answer(shared, self.group.open_epoch(home)),
            None => self.group.is_single_region(home),
        })
    }

    /// Why this region grants a new key as `local`, if it does now (R17).
    pub(crate) fn local_reason(
        &self,
        call: &ReserveCall,
        home: &HomeId,
        policy: &GrantPolicy,
    ) -> Result<Option<LocalReason>, Failure> {
        let homes = self.global_view.as_ref().map(|view| view.replica.group().homes()).unwrap_or_default();
        let shared = self.shared_home(home, &homes, Some((call, policy)))?;
        Ok(shared.shared().and_then(|shared| local_reason(shared, &reserve_facts(call, policy))))
    }

    /// The consistency of a `Reserve`. Any home may have granted a registered key, so an untagged key is `local` only once
    /// all homes that register keys have recorded that, and none of them is `global` (R14).
    fn reserve_consistency(
        &self,
        name: &HomeId,
        homes: &GlobalHomes,
        call: &ReserveCall,
        policy: Consistency,
    ) -> Result<Consistency, Failure> {
        let of = |name| self.consistency(name, (&call.key.tenant, &call.endpoint), policy);
        let consistency = of(name)?;
        if consistency == Consistency::Local && call.key.time_ms().is_none() {
            for (name, home) in homes.iter().filter(|(_, home)| home.voting.is_some()) {
                if home.global_since.is_some() || of(name)? != Consistency::Local {
                    return Ok(Consistency::Home);
                }
            }
        }
        Ok(consistency)
    }

    /// A home as the regions share it, and as this one sees it. `reserve`: the call, if it is a `Reserve`.
    fn shared_home<'v>(
        &'v self,
        name: &HomeId,
        homes: &'v GlobalHomes,
        reserve: Option<(&ReserveCall, &GrantPolicy)>,
    ) -> Result<Deployment<SharedHome<'v>>, Failure> {
        let home = homes.get(name);
        let consistency = match reserve {
            Some((call, policy)) => self.reserve_consistency(name, homes, call, policy.consistency)?,
            None => Consistency::Home,
        };
        Ok(self.deployment(name).map(|view| {
            let has_none = |(call, policy): (&ReserveCall, &GrantPolicy)| {
                let is_unreached = call.is_region_unreachable;
                policy.fails_open && home.is_some_and(|home| view.has_no_lease_holder(name, home, is_unreached))
            };
            SharedHome {
                me: &view.own_region,
                home,
                redirect_to: None,
                has_local_grants: self.group.has_local_stream(name),
                has_lease_holder: !reserve.is_some_and(has_none),
                consistency,
            }
        }))
    }
}

fn reserve_facts(call: &ReserveCall, policy: &GrantPolicy) -> ReserveFacts {
    let GrantPolicy { terms, fails_open, .. } = policy;
    ReserveFacts { key_epoch: Epoch(call.key.key.mint_epoch()), on_lapse: terms.on_lapse, fails_open: *fails_open }
}
