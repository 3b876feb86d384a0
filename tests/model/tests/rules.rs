//! All properties hold with all rules, and without any one of the rules a property is violated.

use holdfast_model::{Limits, Rule, Rules, Scenario};

/// Explores more states than [`Limits::SMALL`], for violations that only longer paths show.
const WIDER: Limits = Limits { states: 1_200_000, ..Limits::SMALL };

#[track_caller]
fn holds(scenario: Scenario, limits: Limits) {
    let report = scenario.check(Rules::all(), limits);
    assert!(report.broken.is_empty(), "{}: {:#?}", scenario.name(), report.broken);
    assert!(report.states > 1000, "{}: only {} states were explored", scenario.name(), report.states);
}

#[track_caller]
fn breaks(scenario: Scenario, rule: Rule, property: &str) {
    let report = scenario.check(Rules::all().without(rule), WIDER);
    let broken: Vec<&str> = report.broken.iter().map(|broken| broken.property).collect();
    assert!(broken.contains(&property), "{} without {rule:?}: {broken:?}", scenario.name());
}

macro_rules! scenarios_hold {
    ($($name:ident: $scenario:ident;)*) => {
        mod every_rule {
            use super::*;

            $(#[test]
            fn $name() {
                holds(Scenario::$scenario, Limits::SMALL);
            })*

            #[test]
            fn is_checked_in_every_scenario() {
                assert_eq!(Scenario::ALL, &[$(Scenario::$scenario),*]);
            }
        }
    };
}

macro_rules! rules_carry {
    ($($name:ident: $scenario:ident, $rule:ident, $property:literal;)*) => {
        mod without {
            use super::*;

            pub(super) const RULES: &[Rule] = &[$(Rule::$rule),*];

            $(#[test]
            fn $name() {
                breaks(Scenario::$scenario, Rule::$rule, $property);
            })*
        }
    };
}

scenarios_hold! {
    renewal: Renewal;
    late_answer: LateAnswer;
    lost: Lost;
    takeover: Takeover;
    fail_open: FailOpen;
    candidates: Candidates;
    failback: Failback;
    minted: Minted;
    returned: Returned;
    remint: Remint;
    nonce: Nonce;
    tail: Tail;
    replays: Replays;
    global: Global;
    global_nonce: GlobalNonce;
    global_returned: GlobalReturned;
    global_later: GlobalLater;
    switchover: Switchover;
    switchover_after: SwitchoverAfter;
    replicas: Replicas;
    replicas_apply: ReplicasApply;
    replicas_replay: ReplicasReplay;
    local: Local;
    unleased: Unleased;
    local_later: LocalLater;
    local_lost: LocalLost;
    home_later: HomeLater;
    home_minted: HomeMinted;
    lapse: Lapse;
    claim: Claim;
    recover: Recover;
    recover_later: RecoverLater;
    expiry: Expiry;
    retention: Retention;
    restore: Restore;
    destroyed: Destroyed;
}

rules_carry! {
    r1_epoch: Candidates, R1Epoch, "P5";
    r1_renewal: Renewal, R1Renewal, "P2 flag";
    r1_wait: Renewal, R1Wait, "P2 flag";
    r2_gap: Takeover, R2Gap, "P1";
    r3_end: Takeover, R3End, "P1";
    r4_flag: Lost, R4Flag, "P1";
    r5_seal: Takeover, R5Seal, "P1";
    r5_unopened: Failback, R5Unopened, "P5";
    r6_gate: Takeover, R6Gate, "P1";
    r6_replica: Takeover, R6Replica, "P1";
    r6_trust: Destroyed, R6Trust, "P5";
    r7_named: Lapse, R7Named, "P1";
    r7_entry: ReplicasApply, R7Entry, "P5";
    r7_import: Takeover, R7Import, "P5";
    r7_import_ends: Global, R7ImportEnds, "P5";
    r8_lease: LateAnswer, R8Lease, "P2 flag";
    r8_void_unreturned: Nonce, R8VoidUnreturned, "P1";
    r9_same: Takeover, R9Same, "P5";
    r9_fresh: Nonce, R9Fresh, "P1";
    r11_keep: FailOpen, R11Keep, "P2";
    r11_envelopes: Tail, R11Envelopes, "P3 epoch";
    r11_higher_in_progress: Tail, R11HigherInProgress, "P2";
    r11_lapsed: HomeLater, R11Lapsed, "P2";
    r12_trust: Global, R12Trust, "P1";
    r12_wait: Global, R12Wait, "P4";
    r12_wholly: GlobalLater, R12Wholly, "P1";
    r13_superseded: Minted, R13Superseded, "P1";
    r13_start: LateAnswer, R13Start, "P2 flag";
    r13_remint: Remint, R13Remint, "P1";
    r14_settled: SwitchoverAfter, R14Settled, "P7";
    r14_end: Switchover, R14End, "P1";
    r14_settles: Switchover, R14Settles, "P7";
    r14_consistency: LocalLater, R14Consistency, "P1";
    r15_horizon: Retention, R15Horizon, "P5";
    r15_apply: Retention, R15Apply, "P1";
    r15_settled: Expiry, R15Settled, "P5";
    r15_in_progress: Expiry, R15InProgress, "P5";
    r16_incarnation: Restore, R16Incarnation, "P5";
    r17_region: Local, R17Region, "P2";
    r17_others: Local, R17Others, "P5";
    r17_order: Local, R17Order, "P2";
    r17_order_unleased: Unleased, R17Order, "P2";
    r17_known: Unleased, R17Known, "P5";
    r17_behind: HomeMinted, R17Behind, "P1";
    stale_release: Lapse, StaleRelease, "P1";
    lapse_flag: Lapse, LapseFlag, "P1";
}

/// Checks rules that can replace each other: the property holds with any one of them, and is violated without all of
/// them. The check starts after the given steps.
#[track_caller]
fn guard(scenario: Scenario, limits: Limits, steps: &[&str], rules: &[Rule], property: &str) {
    let without = |left: Option<Rule>| {
        let gone = rules.iter().filter(|rule| Some(**rule) != left);
        let report = scenario.check_after(steps, gone.fold(Rules::all(), |all, rule| all.without(*rule)), limits);
        report.broken.iter().map(|broken| broken.property).collect::<Vec<&str>>()
    };
    for rule in rules {
        assert_eq!(without(Some(*rule)), [""; 0], "{}: of {rules:?} only {rule:?} holds", scenario.name());
    }
    assert!(without(None).contains(&property), "{} without {rules:?}: {:?}", scenario.name(), without(None));
}

macro_rules! rules_guard {
    ($($(#[$doc:meta])* $name:ident: $scenario:ident, $limits:expr, [$($rule:ident),*], $property:literal, [$($step:literal),* $(,)?];)*) => {
        mod without_any {
            use super::*;

            pub(super) const RULES: &[&[Rule]] = &[$(&[$(Rule::$rule),*]),*];

            $($(#[$doc])* #[test]
            fn $name() {
                guard(Scenario::$scenario, $limits, &[$($step),*], &[$(Rule::$rule),*], $property);
            })*
        }
    };
}

const TWICE: Limits = Limits { asks: 2, ..Limits::SMALL };

rules_guard! {
    /// Both rules check the grant's own lease.
    revalidation_of_the_grants_lease: Lapse, Limits::SMALL, [R8Winner, R13Start], "P2", [];
    /// A record is removed only if it has an answer, and only after the acting region has removed it from its own
    /// state.
    conditions_of_a_sweep: Retention, Limits::SMALL, [R15Completed, R15InProgress], "P5", [];
    /// Process 0 has a grant and no response. Another region takes over, and the epoch is sealed. The successor has to
    /// consider the grants of that epoch.
    grants_of_a_sealed_epoch: Takeover, Limits::SMALL, [R8Epoch, R6Replica], "P1", [
        "Ask 0 0", "Commit 0 0", "Propose TakeOver 2 1", "Learn 0", "Lead 0 Seal",
    ];
    /// Process 0 executes, and its region is destroyed and declared lost. The process completes in the region that took
    /// over.
    completion_of_a_lost_regions_grant: Destroyed, Limits::SMALL, [R10Adopt, R4Flag], "P1", [
        "Ask 0 0", "Answer 0 0", "Destroy 0", "HomeLeaseRunsOut", "Propose TakeOver 2 1", "Learn 1", "Lead 1 Open",
        "Append DeclareLost 1", "Learn 1", "Complete 0 1",
    ];
    /// Process 0 has a grant and no response. The region that took over grants the key to process 1, which executes.
    /// Region 0 takes over again without knowing that.
    flag_on_a_grant_that_is_returned_again: Returned, Limits::SMALL, [R9Flag], "P2 flag", [
        "Ask 0 0", "HomeLeaseRunsOut", "Propose TakeOver 2 1", "Learn 1", "Lead 1 Open", "Renew 1", "Learn 1",
        "Ask 1 1", "Answer 1 0", "HomeLeaseRunsOut", "Learn 0 ...", "Lead 0 Seal", "Propose TakeOver 3 0", "Learn 0", "Lead 0 Open",
        "Renew 0", "Learn 0",
    ];
    /// Process 0 has completed in region 0, and region 1 knows it. Process 1 was granted the key there before.
    mark_on_a_late_completion: Replays, Limits::SMALL, [R11Late], "P3 epoch", [
        "Ask 0 0", "Answer 0 0", "Complete 0 0", "Propose TakeOver 2 1", "Learn 1", "Lead 1 Open", "Ask 1 1",
        "Answer 1 0", "Append Ship 1 0 ...", "Learn 1 ...",
    ];
    /// The same, but region 1 knows the completion from its replica only.
    mark_on_a_completion_that_is_late_elsewhere: Replays, Limits::SMALL, [R11LateReplica], "P3 epoch", [
        "Ask 0 0", "Answer 0 0", "Complete 0 0", "Propose TakeOver 2 1", "Learn 1", "Lead 1 Open", "Ask 1 1",
        "Answer 1 0", "Append Ship 1 0 ...", "Learn 1 ...",
    ];
    /// Region 1 has granted the key to process 1, and then applied the completion of process 0. One of its nodes has
    /// not applied it.
    catch_up_of_a_new_leader: ReplicasReplay, Limits::SMALL, [R7Leader], "P3 epoch", [
        "Ask 0 0", "Apply 0 0", "Answer 0 0", "Complete 0 0", "Apply 0 0", "Propose TakeOver 2 1", "Learn 1 0", "Lead 1 Open", "Apply 1 0",
        "Ask 1 1", "Apply 1 0", "Answer 1 0", "Append Ship 1 0 ...", "Learn 1 0 ...",
    ];
    /// `global`: the grant of process 0 is in an unreplicated tail, and process 1 was granted the key beside it.
    /// Neither has a response.
    grants_of_a_tail: GlobalNonce, Limits::SMALL, [R8Replica, R12Epoch, R12Tail], "P1", [
        "Ask 0 0", "Propose TakeOver 2 1", "Learn 1", "Lead 1 Open", "Ask 1 1", "Append Ship 1 0", "Append Ship 2 1",
    ];
    /// `global`: process 1 has executed, and its grant lapsed. The grant of process 0 is in an unreplicated tail, and
    /// process 0 requests it again.
    grant_of_a_tail_that_is_requested_again: GlobalReturned, Limits::SMALL, [R12Tail, R9Flag], "P1", [
        "Ask 0 0", "Propose TakeOver 2 1", "Learn 1", "Lead 1 Open", "Ask 1 1", "Append Ship 2 1", "Learn 1",
        "Answer 1 0", "LeaseRunsOut Token 2 1 1", "Lead 1 Lapse", "Append Ship 1 0", "Append Ship 2 1", "Learn 1 ...",
    ];
    /// `global`: the same, but region 0 takes over again before its tail is replicated.
    grants_of_the_regions_own_tail: GlobalReturned, Limits::SMALL, [R12Own, R12Wait], "P4", [
        "Ask 0 0", "Propose TakeOver 2 1", "Learn 1", "Lead 1 Open", "Ask 1 1", "Append Ship 2 1", "Learn 1",
        "Answer 1 0", "LeaseRunsOut Token 2 1 1", "Lead 1 Lapse", "Append Ship 2 1", "Learn 0 ...", "Lead 0 Seal",
        "Propose TakeOver 3 0", "Learn 0", "Lead 0 Open",
    ];
    /// All regions know the grant of an epoch, and one of them has received a new policy.
    local_key_that_an_epoch_granted: LocalLater, TWICE, [R14Consistency, R17Known], "P1", [
        "Ask 0 0", "Commit 0 0", "Answer 0 0", "Append Ship 1 0", "Learn 0", "Learn 1",
    ];
    /// Region 1 has proposed a `local` grant. Then all regions apply that the endpoint is `home`.
    revalidation_of_a_local_endpoint: HomeLater, Limits::SMALL, [R17Look], "P1", [
        "Ask 0 1", "Lead 0 Seal", "Append Ship 1 0", "Learn 0", "Propose TakeOver 2 0", "Learn 0", "Learn 1 ...", "Lead 0 Open",
    ];
    /// The home lease is renewed. Region 1 has not applied that, and grants the key as `local`.
    flag_on_a_grant_without_a_lease: Unleased, Limits::SMALL, [R17Unleased, R17Look], "P1", [];
    /// A `local` grant is completed beside an answer that is lost with its region. The completion is late, and the only
    /// one that is known.
    completion_of_a_local_grant_in_another_region: Unleased, Limits::SMALL, [R11OnlyLate, R17Outcome], "P5", [];
    /// Both regions have granted the key, and both processes execute. The last completion is late, and may be the only
    /// one that is known.
    answer_that_is_late: Unleased, Limits::SMALL, [R11OnlyLate], "P5", [
        "Ask 0 0", "Answer 0 0", "HomeLeaseRunsOut", "Ask 1 1", "Answer 1 0", "Renew 0", "Learn 0", "Learn 1",
    ];
    /// Region 1 has granted the key as `local`, and process 1 has released it there. A call that arrived in between
    /// waits for the release.
    flag_on_a_grant_that_a_call_waited_for: Unleased, TWICE, [R17Reason, R17Look], "P1", [
        "Ask 0 0", "Answer 0 0", "HomeLeaseRunsOut", "Ask 1 1", "Answer 1 0", "Release 1 1",
    ];
    /// `global`: the region that took over has returned the grant to process 0. Region 0, which made the grant, has not
    /// returned it.
    void_of_a_grant_that_a_successor_returned: GlobalNonce, Limits::SMALL, [R12Void], "P1", [
        "Ask 0 0", "Append Ship 1 0", "Propose TakeOver 2 1", "Learn 1 ...", "Lead 1 Open", "Ask 0 1 false", "Answer 1 0",
    ];
    /// The lost epoch hides the grant of process 0, and the endpoint has been `local` since.
    flag_on_a_local_grant_after_a_lost_epoch: LocalLost, Limits::SMALL, [R4Flag], "P1", [
        "Ask 0 0", "Propose TakeOver 2 1", "Learn 1", "Lead 1 Open", "Append DeclareLost 1", "Learn 1", "Lead 1 Seal",
        "Append Ship 2 1", "Learn 1", "Propose TakeOver 3 1", "Learn 1", "Lead 1 Open",
    ];
}

/// Steps that cannot happen prove nothing.
#[test]
#[should_panic(expected = "step 1, Answer 0 0 is not one of")]
fn steps_must_be_possible() {
    let _ = Scenario::Takeover.check_after(&["Ask 0 0", "Answer 0 0"], Rules::all(), Limits::SMALL);
}

/// Every rule is needed: without it, or without it and those that can replace it, a property is violated.
#[test]
fn every_rule_is_needed() {
    let tested: Vec<Rule> =
        without::RULES.iter().chain(without_any::RULES.iter().copied().flatten()).copied().collect();
    let idle: Vec<&Rule> = Rule::ALL.iter().filter(|rule| !tested.contains(rule)).collect();
    assert_eq!(idle, [&Rule::R1Epoch; 0]);
}

/// All scenarios with wider bounds, in about 15 minutes.
#[test]
fn soak_every_scenario() {
    let limits = Limits { regions: 0, epochs: 3, asks: 2, states: 3_000_000 };
    for scenario in Scenario::ALL {
        holds(*scenario, limits);
    }
}
