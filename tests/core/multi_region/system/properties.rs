//! Invariants of two regions with a global group, the search for a history that violates them, and proof that the
//! search detects each rule that is switched off.

use holdfast::rules::multi_region::attempt::ReplicatedPhase;
use holdfast::rules::multi_region::conflicts::{Conflict, Subject};
use holdfast::rules::reservation::command::ClaimScope;
use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestError, TestRng, TestRunner};

use super::*;

/// About the maximum number of steps of a history.
pub(crate) const STEPS: usize = 60;
/// Number of histories that the rules pass, and within which each missing rule is found.
const CASES: u32 = 5_000;
/// The key's `on_lapse`, and whether it is `global`. Each history is executed with all of them.
pub(crate) const KINDS: [(OnLapse, bool); 4] =
    [(OnLapse::Hold, false), (OnLapse::Hold, true), (OnLapse::Regrant, false), (OnLapse::Regrant, true)];

const P1: &str = "P1: two unflagged grants were executed";
const P2: &str = "P2: the second execution is neither flagged nor in the ledger";
const P3: &str = "P3: a returned answer was replaced, and is not in the ledger";
const P3_LATE: &str = "P3: a later completion replaced an answer that its region knew";
const P5: &str = "P5: a retry never ends";

impl System {
    /// Delivers all mutations, seals and settles every ended epoch, and lets a region act.
    fn heal(&mut self) {
        for _ in 0..20 {
            let before = self.world.clone();
            (0..REGIONS.len()).for_each(|of| self.tend(of));
            if self.world != before {
                continue;
            }
            if self.acting().is_some() {
                return;
            }
            self.take_over(1, false);
        }
    }

    /// The region that acts and can grant.
    fn acting(&self) -> Option<usize> {
        let home = row(&self.world);
        let of = REGIONS.iter().position(|name| region(name) == home.acting)?;
        self.regions[of].state.open_position().filter(|(epoch, _)| *epoch == home.epoch).map(|_| of)
    }

    pub(super) fn one_unflagged(&self) -> bool {
        self.runs.iter().filter(|(_, flagged)| !flagged).count() <= 1
    }

    /// Whether the ledger names a grant, and the given envelope of it.
    fn is_named(&self, token: &GrantName, envelope: Option<Digest>) -> bool {
        let conflicts = self.world.records.get(&key()).map_or(&[][..], |record| &record.conflicts);
        let names = |conflict: &Conflict| match &conflict.subject {
            Subject::Loser { token: of, envelopes } => {
                of == token && !conflict.withdrawn && envelope.is_none_or(|envelope| envelopes.contains(&envelope))
            }
            Subject::NotKept => false,
        };
        self.without != Without::Ledger && conflicts.iter().any(names)
    }

    /// P2, after everything was merged. If a grant lapsed and one of a later epoch was flagged, the ledger relies on the
    /// home leases for their order, and there are none here.
    fn second_is_known(&self) -> bool {
        let attempt = |token| self.world.records.get(&key()).and_then(|record| record.get(token));
        self.runs.iter().enumerate().all(|(at, (later, flagged))| {
            let has_lapsed = attempt(later).is_some_and(|attempt| attempt.phase == ReplicatedPhase::Lapsed);
            let is_known = |(earlier, was_flagged): &(GrantName, bool)| {
                let is_left_to_leases = has_lapsed && *was_flagged && later.fencing.epoch < earlier.fencing.epoch;
                is_left_to_leases || self.is_named(earlier, None) || self.is_named(later, None)
            };
            *flagged || self.runs.iter().take(at).all(is_known)
        })
    }

    /// The property that is violated after everything was merged.
    pub(super) fn broken(&mut self) -> Option<&'static str> {
        self.heal();
        if !self.second_is_known() {
            return Some(P2);
        }
        let answer = self
            .world
            .records
            .get(&key())
            .and_then(|record| record.answer().map(|(token, completion)| (token.clone(), completion.envelope)));
        if answer.as_ref().is_some_and(|answer| self.late.contains(answer)) {
            return Some(P3_LATE);
        }
        let stands = |one: &(GrantName, Digest)| answer.as_ref() == Some(one) || self.is_named(&one.0, Some(one.1));
        if !self.returned.iter().all(stands) {
            return Some(P3);
        }
        (!self.retry_ends()).then_some(P5)
    }

    /// P5: all leases end, and a new process requests the key. An unknown outcome can be claimed.
    fn retry_ends(&mut self) -> bool {
        let Some(of) = self.acting() else { return false };
        for _ in 0..2 {
            while self.lapse(of).is_some() {}
            self.heal();
        }
        if self.answer_of(of).is_some() {
            return true;
        }
        self.pending.clear();
        self.take(&Step::Ask { of });
        if let Some(call) = self.pending.pop() {
            self.waiting.clear();
            self.commit(call);
            if !self.waiting.is_empty() {
                return true;
            }
        }
        let claim =
            CommandKind::Claim { scope: ClaimScope::OutcomeUnknown, nonce: None, lease_ms: None, worker: "w".into() };
        matches!(self.decide(of, &claim), Some(KeyReply::Claimed(_)))
    }
}

/// Random histories. Single steps alone rarely add up to an execution on each side of a failover, so they are mixed with
/// the sequences that do.
fn histories() -> impl Strategy<Value = Vec<Step>> {
    let order = |(of, run, steps)| {
        let all =
            [Step::Ask { of }, Step::Commit { pending: 0 }, Step::Answer { waiting: 0 }, Step::Complete { run, of }];
        all.into_iter().take(steps).collect()
    };
    let failover = |(of, lost): (usize, Option<u64>)| {
        let take_over = [Step::Learn { of }, Step::TakeOver { of, planned: false }];
        take_over.into_iter().chain(lost.map(|epoch| Step::Lost { epoch })).chain([Step::Tend { of }]).collect()
    };
    let (of, run) = (0..REGIONS.len(), 0..2_usize);
    let sequence = prop_oneof![
        16 => step().prop_map(|step| vec![step]),
        8 => (of.clone(), run.clone(), 2..=4_usize).prop_map(order),
        3 => (of.clone(), proptest::option::of(1..3_u64)).prop_map(failover),
        2 => of.clone().prop_map(|of| vec![Step::Tend { of }, Step::Tend { of: 1 - of }]),
        2 => (of.clone(), run).prop_map(|(of, run)| vec![Step::Complete { run, of }]),
        2 => of.prop_map(|of| vec![Step::Lapse { of }]),
    ];
    proptest::collection::vec(sequence, 1..STEPS / 2).prop_map(|sequences| sequences.concat())
}

/// The first history that violates a property, and the property: any, or the wanted one.
fn search(without: Without, wanted: Option<&str>, (cases, shrinks): (u32, u32)) -> Option<(String, Vec<Step>)> {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().expect("SEED is a number up to 255"));
    let config = Config { cases, max_shrink_iters: shrinks, failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]));
    let result = runner.run(&histories(), |steps| {
        for kind in KINDS {
            let broken = live(without, kind, &steps, wanted == Some(P1));
            if let Some(why) = broken.filter(|why| wanted.is_none_or(|wanted| wanted == *why)) {
                return Err(TestCaseError::fail(why));
            }
        }
        Ok(())
    });
    match result {
        Ok(()) => None,
        Err(TestError::Fail(why, steps)) => Some((why.to_string(), steps)),
        Err(TestError::Abort(why)) => panic!("the search itself stopped: {why}"),
    }
}

/// The first property that a history violates, if there is one. `only_p1`: checks [`P1`] only.
pub(crate) fn live(
    without: Without,
    (on_lapse, is_global): (OnLapse, bool),
    steps: &[Step],
    only_p1: bool,
) -> Option<&'static str> {
    let mut system = System::new(without, on_lapse, is_global);
    for step in steps {
        system.take(step);
        if !system.one_unflagged() {
            return Some(P1);
        }
    }
    if only_p1 { None } else { system.broken() }
}

#[test]
fn every_life_holds() {
    check_histories(CASES);
}

#[test]
fn soak_many_histories_of_regions() {
    check_histories(1_000_000);
}

fn check_histories(cases: u32) {
    if let Some((why, steps)) = search(Without::Nothing, None, (cases, 20_000)) {
        panic!("{why}\n{steps:#?}");
    }
}

/// Without each of these rules, one of the histories that [`every_life_holds`] checks violates a property.
#[test]
fn without_a_rule_it_breaks() {
    let rules = [
        (Without::Gate, P1),
        (Without::Replica, P1),
        (Without::Seal, P1),
        (Without::Named, P1),
        (Without::Flag, P1),
        (Without::Ledger, P3),
        (Without::Late, P3_LATE),
        (Without::Import, P5),
        (Without::VoidImported, P1),
    ];
    for (without, breaks) in rules {
        assert!(search(without, Some(breaks), (CASES, 0)).is_some(), "without {without:?} nothing broke {breaks}");
    }
}

/// A region was declared lost. It returns its grant after the flagged one of its successor has executed, and only the
/// ledger shows that.
#[test]
fn an_answer_of_a_lost_epoch_that_comes_late_is_in_the_ledger() {
    let steps = [
        Step::Ask { of: 0 },
        Step::Commit { pending: 0 },
        Step::TakeOver { of: 1, planned: false },
        Step::Lost { epoch: 1 },
        Step::Tend { of: 1 },
        Step::Ask { of: 1 },
        Step::Commit { pending: 0 },
        Step::Answer { waiting: 1 },
        Step::Answer { waiting: 0 },
    ];
    for (without, is_known) in [(Without::Nothing, true), (Without::Ledger, false)] {
        let mut system = System::new(without, OnLapse::Hold, false);
        steps.iter().for_each(|step| system.take(step));
        let flags: Vec<bool> = system.runs.iter().map(|(_, flagged)| *flagged).collect();
        assert_eq!(flags, [true, false], "the later grant was not flagged");
        assert_eq!(system.broken() != Some(P2), is_known, "{without:?}");
    }
}

/// A region is cut off before it learns that its grant is replicated, and its successor returns the grant to the
/// attempt. When the lease ends in the region that is cut off, that must not free the key.
#[test]
fn a_grant_that_a_successor_returned_is_not_voided() {
    let steps = [
        Step::Ask { of: 0 },
        Step::Commit { pending: 0 },
        Step::Ship { of: 0, stream: 0, count: 1 },
        Step::Learn { of: 1 },
        Step::TakeOver { of: 1, planned: false },
        Step::Tend { of: 1 },
        Step::Again { waiting: 0, of: 1 },
        Step::Commit { pending: 0 },
        Step::Answer { waiting: 1 },
        Step::Lapse { of: 0 },
        Step::Tend { of: 0 },
        Step::Tend { of: 1 },
        Step::Ask { of: 1 },
        Step::Commit { pending: 0 },
        Step::Tend { of: 1 },
        Step::Answer { waiting: 1 },
    ];
    for (without, holds) in [(Without::Nothing, true), (Without::VoidOwnOnly, false)] {
        let mut system = System::new(without, OnLapse::Regrant, true);
        steps.iter().for_each(|step| system.take(step));
        assert_eq!((system.runs.len(), system.one_unflagged()), (2, holds), "{without:?}");
    }
}

/// A region voids a grant that it has returned to no client, and is declared lost before it replicates that. Its
/// successor does not return the grant either, so the key is free once the void is known.
#[test]
fn a_grant_of_a_lost_epoch_is_answered_by_no_other_region() {
    let steps = [
        Step::Ask { of: 0 },
        Step::Commit { pending: 0 },
        Step::Ship { of: 0, stream: 0, count: 1 },
        Step::Lapse { of: 0 },
        Step::Learn { of: 1 },
        Step::TakeOver { of: 1, planned: false },
        Step::Lost { epoch: 1 },
        Step::Tend { of: 1 },
        Step::Again { waiting: 0, of: 1 },
        Step::Commit { pending: 0 },
        Step::Answer { waiting: 1 },
        Step::Tend { of: 0 },
        Step::Tend { of: 1 },
        Step::Ask { of: 1 },
        Step::Commit { pending: 0 },
        Step::Answer { waiting: 1 },
    ];
    for (without, ran, breaks) in [(Without::Nothing, 1, None), (Without::Repeats, 2, Some(P2))] {
        let mut system = System::new(without, OnLapse::Hold, false);
        steps.iter().for_each(|step| system.take(step));
        assert_eq!((system.runs.len(), system.broken()), (ran, breaks), "{without:?}");
    }
}
