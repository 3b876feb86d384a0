//! Registration: all properties hold with all rules, and without any one of the rules a property is violated.

use holdfast_model::Limits;
use holdfast_model::registration::{Rule, Scenario};

/// Generated states of a search that has to find nothing. With all scenarios it takes about 10 seconds.
const STATES: usize = 150_000;

fn scenario(name: &str) -> Scenario {
    *Scenario::ALL.iter().find(|scenario| scenario.name() == name).expect("a scenario has this name")
}

#[track_caller]
fn holds(scenario: Scenario, steps: &[&str], states: usize) {
    let report = scenario.check(steps, &[], states);
    assert!(report.broken.is_empty(), "{}: {:#?}", scenario.name(), report.broken);
    assert!(!steps.is_empty() || report.states > 1000, "{}: only {} states", scenario.name(), report.states);
}

/// After steps that the scenario's own search may not reach, it also checks that nothing breaks with the rule.
#[track_caller]
fn breaks(scenario: Scenario, rule: Rule, property: &'static str, steps: &[&str]) {
    let report = scenario.check_for(property, steps, &[rule], Limits::SMALL.states);
    assert_eq!(report.broken.len(), 1, "{property} holds in {} states", report.states);
    if !steps.is_empty() {
        holds(scenario, steps, STATES);
    }
}

/// Each row: the rule, the scenario, the property that breaks without the rule, and steps that bring the search close.
macro_rules! rules_carry {
    ($($name:ident: $rule:ident, $scenario:literal, $property:literal, [$($step:literal),*];)*) => {
        mod without {
            use super::*;

            pub(super) const RULES: &[Rule] = &[$(Rule::$rule),*];

            $(#[test]
            fn $name() {
                breaks(scenario($scenario), Rule::$rule, $property, &[$($step),*]);
            })*
        }
    };
}

rules_carry! {
    registration_of_a_second_grant: R18Every, "vote-next-life", "P1", [];
    quorum: R18Quorum, "vote-rivals", "P1", [];
    own_vote: R18OwnVote, "vote-rivals", "P1", [];
    end_of_a_revoked_registration: R18Revoked, "vote-revoked", "P1", [];
    refusal_after_the_end: R18Bound, "vote-ends", "P1", [];
    key_epoch_from_the_voters: R18Oldest, "vote-failover", "P1", [];
    current_epoch_for_a_new_key: R18Current, "vote-failover", "P8", [];
    quorum_for_a_lookup: R18Lookup, "vote-rivals", "P9", [];
    refusals_of_a_lookup: R18LookupRefusal, "vote-rivals", "P9", [];
    new_number_for_a_new_read: R18Renumber, "vote-paused", "P1", [];
    flagged_grant_despite_a_refusal: R18StayFlagged, "vote-newcomer", "P5 retry", [];
    insisting: R18Insist, "vote-four", "P5 retry", [];
    end_of_split_votes: R18StaySplit, "vote-four", "P5 retry", [];
    one_hop_for_lost_votes: R18OneHop, "vote-two-lost", "P5 retry", [];
    one_home_for_concurrent_calls: R18Join, "vote-lost", "P5 retry", [];
    refusal_of_an_ended_number: R19Ended, "vote-reverted", "P1", [];
    refusal_for_a_vote: R19Vote, "vote-rivals", "P1", [];
    refusal_for_a_merged_record: R19Record, "vote-ends", "P1", [];
    vote_despite_a_regional_record: R19Regional, "vote-old-record", "P5", [];
    refusal_for_a_later_vote: R19LaterVote, "vote-failover", "P1", [];
    refusal_for_a_later_epoch: R19LaterEpoch, "vote-failover", "P1", [];
    revocation: R19Revoke, "vote-rivals", "P5 rivals", [];
    order_of_rivals: R19Order, "vote-rivals", "P5 rivals", [];
    irrevocable_vote_after_a_grant: R19Granted, "vote-rivals", "P1", [];
    irrevocable_vote_for_the_next_registration: R19Stays, "vote-rivals", "P1", [];
    highest_number: R19Highest, "vote-ends", "P1", [];
    live_vote_until_the_end_is_merged: R19Merged, "vote-ends", "P1", [];
    live_vote_of_an_unknown_epoch: R19Ahead, "vote-lost", "P1", [];
    live_vote_of_a_lost_epoch: R19Lost, "vote-failover", "P1", [];
    vote_despite_that_of_a_lost_epoch: R19LostYields, "vote-lost", "P5", [];
    flag_for_the_vote_of_a_lost_epoch: R19LostFlags, "vote-lost", "P1", [];
    floor: R19Floor, "vote-ends", "P1", [];
    voters_of_every_epoch: R20Every, "vote-replaced", "P1", [];
    voters_of_a_lost_epoch: R20Lost, "vote-replaced", "P1", [
        "Begin 0", "Vote 0 2", "Grant 0", "TakeOver 0 1", "DeclareLost 0", "Switchover 1", "Switchover 2"
    ];
    wait_for_the_former_home: R20Switch, "vote-switch", "P1", [];
    planned_switch: R20Planned, "vote-switch", "P1", [];
    registration_in_the_former_home: R20Fixed, "vote-switch", "P1", [];
    flag_for_a_lost_epoch_before_the_switch: R20Former, "vote-switch", "P1", [];
    merge_of_another_home: R21Merge, "vote-next-life", "P5 stream", [];
    one_home_for_a_record: R21Home, "vote-next-life", "P5", [];
    flag_for_a_grant_of_another_home: R21Flag, "vote-late-tail", "P1", ["Release 1", "Ship 1", "Ship 0"];
    sweep_that_spares_another_home: R21Sweep, "vote-next-life", "P1", ["CompleteLate 0", "Ship 0", "Expire 0"];
    record_that_stays_with_a_vote: R21Voted, "vote-old-record", "P1", [];
    record_that_stays_with_a_merged_one: R21Merged, "vote-lost", "P1", ["Begin 0", "Vote 0 2", "Grant 0", "End 0", "Ship 0"];
    floor_after_a_discard: R21Floor, "vote-old-record", "P1", [];
    presumed_grant: R22Presume, "vote-hold", "P10", [];
    votes_of_the_quorum: R22Voters, "vote-hold", "P10", [];
    wait_in_another_home: R22OtherHome, "vote-hold", "P10", [];
    replica_that_has_caught_up: R22CatchUp, "vote-hold", "P10", [];
}

#[test]
fn every_rule_is_needed() {
    assert_eq!(without::RULES, Rule::ALL);
}

#[test]
fn every_scenario_holds() {
    for scenario in Scenario::ALL {
        holds(*scenario, &[], STATES);
    }
}

/// All scenarios with a hundred times as many states, in about 10 minutes.
#[test]
fn soak_every_scenario_of_registration() {
    if std::env::var_os("HOLDFAST_SOAK_OUT").is_none() {
        return;
    }
    for scenario in Scenario::ALL {
        holds(*scenario, &[], 100 * STATES);
    }
}
