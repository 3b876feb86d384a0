//! R22: an endpoint with `on_lapse = "hold"` grants a key only if no earlier grant may have executed. The product
//! decides which grant is presumed.
//!
//! P10 needs the home lease, which the rest of the model does without: here an epoch that has ended grants nothing.

use holdfast::base::ids::{EndpointName, FencingToken, Fingerprint};
use holdfast::base::time::LogTime;
use holdfast::rules::multi_region::doubt::{GatheredVotes, KnownGrants, Precaution};
use holdfast::rules::multi_region::registration;
use holdfast::rules::reservation::presume::Intent;
use holdfast::rules::reservation::record::{GrantTerms, OnLapse};

use super::bridge::{self, HOMES};
use super::choices::Action;
use super::properties::may_execute;
use super::rule::Rule;
use super::state::{Flag, Grant, MAX_REGIONS, Set, State, Status, Vote, Yes};
use super::voting::Leader;

/// Whether a registration that has won with these answers grants the key.
pub(super) fn may_grant(leader: &Leader<'_>, epoch: usize, answers: [Option<Yes>; MAX_REGIONS]) -> bool {
    let state = leader.state;
    if !state.holds {
        return true;
    }
    let home = state.epochs[epoch].home;
    let oldest = answers.iter().flatten().map(|yes| yes.oldest).min().unwrap_or(epoch);
    let is_in_doubt =
        state.epochs_of(home).any(|other| other >= oldest && leader.replica.status[other] == Status::Ended);
    let is_behind = answers.iter().flatten().any(|yes| usize::from(yes.read_at) > leader.position);
    if is_behind && leader.is_in_doubt(epoch, oldest) && leader.on(Rule::R22CatchUp) {
        return false;
    }
    // A grant of another home only flags the next one (R21).
    let is_granted = leader.executed(home).iter().any(|grant| state.home_of(grant) == home);
    let voters = (0..MAX_REGIONS).filter(|region| *region == leader.region || leader.on(Rule::R22Voters));
    let counts = |number: &usize| {
        let is_here = state.epochs[state.registrations[*number].epoch].home == home;
        leader.on(if is_here { Rule::R22Presume } else { Rule::R22OtherHome })
    };
    let voted = voters.filter_map(|region| answers[region]).flat_map(|yes| yes.earlier.iter()).filter(counts);
    state.latest().status[epoch] == Status::Current
        && !is_in_doubt
        && !is_granted
        && precaution(leader, home, voted.collect()) == Precaution::None
}

/// The grants that a leader presumes, with the votes of any one region. It needs no quorum for that.
pub(super) fn presumptions(leader: &Leader<'_>, epoch: usize) -> impl Iterator<Item = Action> {
    let state = leader.state;
    let home = state.epochs[epoch].home;
    let records = [state.regions[leader.region].record, leader.replica.record];
    let is_possible = state.holds && records.iter().flatten().all(|record| record.home == home);
    state.regions.iter().filter(move |_| is_possible).filter_map(move |region| {
        let voted = region.votes.iter().filter(|vote| !vote.is_revocable).map(|vote| vote.number);
        let Precaution::Presume(presume) = precaution(leader, home, voted.collect()) else { return None };
        Some(Action::Presume { epoch, lost: bridge::number_from(presume.epoch.0) })
    })
}

/// A presumed grant is released by the verdict that nothing was executed. The operator is right.
pub(super) fn may_release(state: &State, grant: &Grant) -> bool {
    grant.flag != Flag::Presumed || !state.grants.iter().any(may_execute)
}

/// What the product makes of the votes for these registrations.
fn precaution(leader: &Leader<'_>, home: usize, registrations: Set) -> Precaution {
    let state = leader.state;
    let vote = |number| {
        let vote = Vote { is_revocable: false, ..state.vote_for(number, leader.region) };
        registration::Vote { intent: Some(intent()), ..bridge::vote_to(&vote) }
    };
    let token = |grant: usize| {
        let Grant { epoch, flag, .. } = state.grants[grant];
        FencingToken { epoch: bridge::epoch_to(epoch), sequence: u64::from(flag != Flag::Presumed) }
    };
    let votes: Vec<_> = registrations.iter().map(vote).collect();
    let records = [state.regions[leader.region].record, leader.replica.record];
    let grants = records.into_iter().flatten().flat_map(|record| record.grants.iter());
    let tokens: Vec<_> = grants.filter(|grant| state.home_of(*grant) == home).map(token).collect();
    let known = KnownGrants { home: &HOMES[home], tokens: &tokens, is_merged: leader.replica.record.is_some() };
    GatheredVotes { votes: &votes, homes: &leader.epochs_with_ends().to_homes() }.precaution(known)
}

fn intent() -> Intent {
    Intent {
        fingerprint: Fingerprint { version: 0, selection: 0, digest: [1].into(), owner: None },
        endpoint: EndpointName::parse("pay").expect("the name is valid"),
        terms: GrantTerms { policy_revision: 0, lease_ms: 1, on_lapse: OnLapse::Hold, retention_ms: 1 },
        at: LogTime::default(),
    }
}
