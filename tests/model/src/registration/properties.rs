//! What has to hold in every state of the model of registration.

use holdfast::rules::multi_region::electorate::Majority;
use stateright::Property;

use super::retry;
use super::rule::Rule;
use super::scenario::World;
use super::state::{Flag, Grant, MAX_EPOCHS, MAX_REGIONS, Replica, Set, State, Status, Yes};
use super::voting::Leader;

pub(super) fn all() -> Vec<Property<World>> {
    vec![
        Property::always("P1", one_unflagged_execution),
        Property::always("P5", retry_finds_a_home),
        Property::always("P5 retry", retry::is_granted_everywhere),
        Property::always("P5 rivals", one_rival_wins),
        Property::always("P5 stream", |world, state| healed(world, state, Status::Settled).is_some()),
        Property::always("P8", new_key_is_unflagged),
        Property::always("P9", no_false_absent),
        Property::always("P10", one_execution_under_hold),
    ]
}

/// A grant of the key's present life that its holder may have executed.
pub(super) fn may_execute(grant: &Grant) -> bool {
    !grant.is_released && !grant.is_expired && grant.flag != Flag::Presumed
}

fn one_unflagged_execution(_: &World, state: &State) -> bool {
    state.grants.iter().filter(|grant| may_execute(grant) && grant.flag == Flag::Unflagged).count() <= 1
}

fn one_execution_under_hold(_: &World, state: &State) -> bool {
    !state.holds
        || state.grants.iter().filter(|grant| may_execute(grant) && grant.flag != Flag::Unknowable).count() <= 1
}

/// The global group once every epoch is settled, except those with the status `skipped`.
fn healed(world: &World, state: &State, skipped: Status) -> Option<Replica> {
    let latest = state.latest();
    let mut epochs = state.epoch_numbers().filter(|epoch| latest.status[*epoch] != skipped);
    epochs.try_fold(latest, |replica, epoch| world.settle(state, replica, epoch))
}

/// If the lost epochs never return and all others end, there is a home for whose next epoch every region votes.
fn retry_finds_a_home(world: &World, state: &State) -> bool {
    let Some(replica) = &healed(world, state, Status::Lost) else { return true };
    let voter = |region| Leader { state, rules: world.rules, region, position: state.log.len(), replica };
    let is_agreed =
        |home| (0..state.regions.len()).all(|region| voter(region).ballot(home, MAX_EPOCHS, None).is_some());
    (0..world.bounds.homes.len()).any(is_agreed)
}

/// Without faults, and before any registration has ended, one of them can still get its majority.
fn one_rival_wins(world: &World, state: &State) -> bool {
    let has_faults = state.epochs.len() > world.bounds.homes.len();
    let is_paused = state.registrations.iter().any(|registration| registration.paused.is_some());
    if has_faults || is_paused || state.regions.len() > 3 || state.epochs.iter().any(|epoch| !epoch.stream.is_empty()) {
        return true;
    }
    let can_win = |number: usize| {
        let registration = &state.registrations[number];
        let (epoch, own) = (registration.epoch, &state.epochs[registration.epoch]);
        let agrees = |region: &usize| {
            registration.answers[*region].is_some()
                || Leader::all(state, world.rules, *region)
                    .any(|voter| voter.ballot(own.home, epoch, Some(number)).is_some())
        };
        let agreed: Set = (0..state.regions.len()).filter(agrees).collect();
        registration.quorum.is_some_and(|quorum| quorum.majority(agreed) == Majority::Full)
            && state.regions[own.region].votes.iter().any(|vote| vote.epoch == epoch)
    };
    state.registrations.is_empty() || (0..state.registrations.len()).any(can_win)
}

/// The only registration that a key has ever had is not flagged or in doubt, whatever happened to the homes.
fn new_key_is_unflagged(_: &World, state: &State) -> bool {
    let is_only = state.registrations.len() == 1 && state.registrations[0].quorum.is_none();
    !matches!(state.grants[..], [Grant { flag: Flag::Suspected, epoch, .. }] if is_only && epoch == state.registrations[0].epoch)
}

/// While a grant may execute, no leader reports the key as absent, unless its own epoch was declared lost.
fn no_false_absent(world: &World, state: &State) -> bool {
    let mut epochs = state.epoch_numbers().filter(|epoch| state.latest().status[*epoch] != Status::Lost);
    !state.grants.iter().any(may_execute)
        || !epochs.any(|epoch| Leader::acting(state, world.rules, epoch).any(|leader| reports_absent(&leader, epoch)))
}

/// Whether the voters can answer a `Lookup` so that the leader finds no trace of the key.
fn reports_absent(leader: &Leader<'_>, epoch: usize) -> bool {
    let (state, home) = (leader.state, leader.state.epochs[epoch].home);
    let has_record = state.regions[leader.region].record.is_some() || leader.replica.record.is_some();
    if has_record || !leader.registers(epoch) {
        return false;
    }
    let nothing = Yes { oldest: epoch, flags: false, earlier: Set::EMPTY, read_at: 0 };
    let is_harmless = |yes: &Yes| !yes.flags && !leader.is_in_doubt(epoch, yes.oldest);
    let mut answers = [None; MAX_REGIONS];
    for (region, answer) in answers.iter_mut().enumerate().take(state.regions.len()) {
        let read = |voter: Leader<'_>| {
            voter.ballot(home, epoch, None).or((!leader.on(Rule::R18LookupRefusal)).then_some(nothing))
        };
        *answer = match region == leader.region {
            true => leader.ballot(home, epoch, None),
            false if leader.on(Rule::R18Lookup) => {
                Leader::all(state, leader.rules, region).filter_map(read).find(is_harmless)
            }
            false => Some(nothing),
        };
    }
    answers[leader.region].is_some() && leader.decide(epoch, leader.quorum(epoch), answers) == Some(Flag::Unflagged)
}
