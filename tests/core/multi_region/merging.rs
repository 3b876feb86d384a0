//! Checks that merging is a join: any order and any repetition give the same record, winner and losers. A second
//! implementation says which ones.

use std::collections::{BTreeMap, BTreeSet};

use holdfast::base::ids::{Digest, Epoch};
use holdfast::base::time::LogTime;
use holdfast::rules::multi_region::attempt::{
    CheckpointUpdate, CommitPosition, Completion, GrantName, ReplicatedAttempt, ReplicatedPhase,
};
use holdfast::rules::multi_region::merge::{Losers, Winner};
use holdfast::rules::multi_region::{DecisionLimits, MergedRecord};
use holdfast::rules::reservation::delivery::KeptDelivery;
use holdfast::rules::reservation::record::Checkpoint;
use proptest::prelude::{Just, Strategy, any, prop_oneof};
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use crate::multi_region::world::{attempt, region, token};
use crate::world::envelope;

/// Checks a property with a fixed seed. A failure shows the smallest values found.
pub(crate) fn hold<S: Strategy>(
    cases: u32,
    values: S,
    property: impl Fn(S::Value) -> Result<(), proptest::test_runner::TestCaseError>,
) {
    let config = Config { cases, failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &[7; 32]));
    if let Err(why) = runner.run(&values, property) {
        panic!("{why}");
    }
}

fn tokens() -> Vec<GrantName> {
    vec![token(0, 1, "eu"), token(0, 1, "us"), token(1, 1, "eu"), token(1, 2, "eu"), token(2, 1, "us")]
}

fn completion() -> impl Strategy<Value = Completion> {
    (select(vec!["e1", "e2", "e3"]), 0..3_u64, 3..6_u64, any::<bool>()).prop_map(|(name, epoch, position, late)| {
        let commit =
            CommitPosition { epoch: Epoch(epoch), position, region: region(if epoch == 2 { "us" } else { "eu" }) };
        let completed_at = LogTime::from_unix_ms(position);
        Completion { envelope: envelope(name), commit, late, completed_at, lag_ms: 0 }
    })
}

fn phase() -> impl Strategy<Value = ReplicatedPhase> {
    prop_oneof![
        (0..3_u32)
            .prop_map(|lease_revision| ReplicatedPhase::InProgress { lease_ms: 500 + lease_revision, lease_revision }),
        Just(ReplicatedPhase::Lapsed),
        Just(ReplicatedPhase::Released),
        proptest::collection::vec(completion(), 1..4).prop_map(ReplicatedPhase::Completed),
    ]
}

pub(crate) fn evidence() -> impl Strategy<Value = ReplicatedAttempt> {
    (select(tokens()), any::<Option<bool>>(), phase(), 1..4_u32).prop_map(|(token, flagged, phase, number)| {
        ReplicatedAttempt { number, flagged, ..attempt(token, false, phase) }
    })
}

fn placed() -> impl Strategy<Value = CheckpointUpdate> {
    (1..5_u64).prop_map(|position| CheckpointUpdate {
        commit: CommitPosition { epoch: Epoch(1), position, region: region("eu") },
        checkpoint: (position != 3).then(|| Checkpoint::new(format!("c{position}").into(), [1].into())),
    })
}

fn merged(evidence: &[ReplicatedAttempt], checkpoints: &[CheckpointUpdate], limits: &DecisionLimits) -> MergedRecord {
    let mut record = MergedRecord::new(region("eu").home());
    for attempt in evidence {
        assert!(record.merge_attempt(attempt.clone(), limits).is_empty() || limits.envelopes < 16);
    }
    checkpoints.iter().for_each(|placed| record.merge_checkpoint(placed.clone()));
    record
}

/// A list in another order, with some items repeated.
fn shuffled<T: Clone>(list: &[T], order: &[Index]) -> Vec<T> {
    let mut rest = list.to_vec();
    let mut out = Vec::new();
    for at in order {
        if rest.is_empty() {
            break;
        }
        out.push(rest.remove(at.index(rest.len())));
        let again = at.index(out.len());
        out.push(out[again].clone());
    }
    out.extend(rest);
    out
}

#[test]
fn evidence_in_any_order_and_repetition_is_the_same_record() {
    let all = proptest::collection::vec(evidence(), 1..10);
    let checkpoints = proptest::collection::vec(placed(), 0..4);
    let orders = proptest::collection::vec(any::<Index>(), 12);
    // Also with a low limit of envelopes: the best ones are kept, in whatever order they arrive.
    let envelopes = select(vec![1_usize, 2, 16]);
    hold(20_000, (all, checkpoints, orders, envelopes), |(all, checkpoints, order, envelopes)| {
        let limits = DecisionLimits { envelopes, ..DecisionLimits::STANDARD };
        let one = merged(&all, &checkpoints, &limits);
        let other = merged(&shuffled(&all, &order), &shuffled(&checkpoints, &order), &limits);
        // Not compared: grants without room, which are recorded in the order of their arrival.
        proptest::prop_assert_eq!((&one.attempts, &one.checkpoint_update), (&other.attempts, &other.checkpoint_update));
        proptest::prop_assert_eq!((one.winner(), one.losers()), (other.winner(), other.losers()));
        Ok(())
    });
}

#[test]
fn a_delivery_is_kept_in_any_order_until_the_key_has_an_answer() {
    let delivery = (select(vec!["a", "b"]), 0..3_u64, any::<bool>()).prop_map(|(body, at, is_acknowledged)| {
        let (data, stored_at, since) = (body.as_bytes().into(), LogTime::from_unix_ms(at), LogTime::default());
        KeptDelivery { data, is_protected: false, stored_at, since, body: Digest::of(body.as_bytes()), is_acknowledged }
    });
    let changes = proptest::collection::vec((evidence(), proptest::option::of(delivery)), 1..6);
    hold(5_000, (changes, proptest::collection::vec(any::<Index>(), 8)), |(changes, order)| {
        let merge = |changes: &[(ReplicatedAttempt, Option<KeptDelivery>)]| {
            let mut record = MergedRecord::new(region("eu").home());
            for (attempt, delivery) in changes {
                assert!(record.merge_attempt(attempt.clone(), &DecisionLimits::STANDARD).is_empty());
                record.merge_delivery(delivery.as_ref());
            }
            record
        };
        let (record, sent) = (merge(&changes), || changes.iter().filter_map(|(_, delivery)| delivery.as_ref()));
        proptest::prop_assert_eq!(&record.delivery, &merge(&shuffled(&changes, &order)).delivery);
        proptest::prop_assert_eq!(record.delivery.is_some(), record.answer().is_none() && sent().count() > 0);
        if let Some(kept) = &record.delivery {
            proptest::prop_assert_eq!(kept.is_acknowledged, sent().any(|one| one.is_acknowledged));
            proptest::prop_assert_eq!(record.expires_at(None), None);
        }
        Ok(())
    });
}

#[test]
fn records_join_as_their_evidence_does() {
    let some = || proptest::collection::vec(evidence(), 1..5);
    hold(20_000, (some(), some(), some()), |(a, b, c)| {
        let limits = DecisionLimits::STANDARD;
        let join = |lists: &[&[ReplicatedAttempt]]| {
            let of_each: Vec<MergedRecord> = lists.iter().map(|list| merged(list, &[], &limits)).collect();
            let attempts: Vec<ReplicatedAttempt> = of_each.into_iter().flat_map(|record| record.attempts).collect();
            merged(&attempts, &[], &limits)
        };
        let (ab, bc) = (join(&[&a, &b]), join(&[&b, &c]));
        proptest::prop_assert_eq!(join(&[&ab.attempts, &c]), join(&[&a, &bc.attempts]));
        proptest::prop_assert_eq!(join(&[&a, &b]), join(&[&b, &a]));
        proptest::prop_assert_eq!(join(&[&a, &a]), merged(&a, &[], &limits));
        Ok(())
    });
}

/// A second implementation of merging, written from the rules. It considers all evidence of a grant together.
pub(crate) struct ReferenceMerge {
    grants: BTreeMap<GrantName, Grant>,
    /// Grants whose effect was compensated.
    undone: BTreeSet<GrantName>,
}

struct Grant {
    flagged: bool,
    in_progress: bool,
    may_have_run: bool,
    reports: Vec<Completion>,
}

impl ReferenceMerge {
    pub(crate) fn of(evidence: &[ReplicatedAttempt]) -> Self {
        let mut grants: BTreeMap<GrantName, Vec<&ReplicatedAttempt>> = BTreeMap::new();
        for attempt in evidence {
            grants.entry(attempt.token.clone()).or_default().push(attempt);
        }
        let grants = grants.into_iter().map(|(token, all)| {
            let reports: Vec<Completion> = all.iter().flat_map(|attempt| attempt.completions().to_vec()).collect();
            let reached = |phase: ReplicatedPhase| all.iter().any(|attempt| attempt.phase == phase);
            let (released, lapsed) = (reached(ReplicatedPhase::Released), reached(ReplicatedPhase::Lapsed));
            let grant = Grant {
                flagged: all.iter().any(|attempt| attempt.flagged == Some(true))
                    && all.iter().all(|attempt| attempt.flagged != Some(false)),
                in_progress: reports.is_empty() && !released && !lapsed,
                may_have_run: !reports.is_empty() || !released,
                reports,
            };
            (token, grant)
        });
        Self { grants: grants.collect(), undone: BTreeSet::new() }
    }

    pub(crate) fn with_undone(self, undone: BTreeSet<GrantName>) -> Self {
        Self { undone, ..self }
    }

    fn reports(&self) -> Vec<(&GrantName, &Completion)> {
        self.grants.iter().flat_map(|(token, grant)| grant.reports.iter().map(move |report| (token, report))).collect()
    }

    pub(crate) fn winner(&self) -> Option<Winner> {
        let all = self.reports();
        let effective: Vec<_> = all.iter().filter(|(token, _)| !self.undone.contains(*token)).copied().collect();
        let reports = if effective.is_empty() { all } else { effective };
        let in_time: Vec<_> = reports.iter().filter(|(_, report)| !report.late).copied().collect();
        let candidates = if in_time.is_empty() { reports } else { in_time };
        let epoch = candidates.iter().map(|(_, report)| report.commit.epoch).max();
        let in_last = candidates.into_iter().filter(|(_, report)| Some(report.commit.epoch) == epoch);
        let first = in_last.min_by_key(|(token, report)| {
            (report.commit.position, report.commit.region.clone(), report.envelope, *token)
        });
        if let Some((token, report)) = first {
            return Some(Winner { token: token.clone(), envelope: Some(report.envelope) });
        }
        let in_progress = self.grants.iter().rfind(|(_, grant)| grant.in_progress);
        in_progress.map(|(token, _)| Winner { token: token.clone(), envelope: None })
    }

    pub(crate) fn losers(&self) -> Losers {
        let winner = self.winner();
        let mut losers = Losers::new();
        for (token, grant) in &self.grants {
            let wins = winner.as_ref().is_some_and(|winner| winner.token == *token);
            let envelopes: BTreeSet<Digest> = grant.reports.iter().map(|report| report.envelope).collect();
            for envelope in envelopes {
                if !wins || winner.as_ref().and_then(|winner| winner.envelope) != Some(envelope) {
                    losers.entry(token.clone()).or_default().insert(envelope);
                }
            }
            let above = winner.as_ref().is_some_and(|winner| *token > winner.token);
            let is_open = grant.may_have_run && grant.reports.is_empty();
            if is_open && !wins && (above || (grant.in_progress && !grant.flagged)) {
                losers.entry(token.clone()).or_default();
            }
        }
        // Of the unflagged grants that may have executed, one need not be named: the winner, or else the first.
        let unwarned: Vec<&GrantName> = self
            .grants
            .iter()
            .filter(|(_, grant)| grant.may_have_run && !grant.flagged)
            .map(|(token, _)| token)
            .collect();
        let spared = unwarned
            .iter()
            .find(|token| winner.as_ref().is_some_and(|winner| winner.token == ***token))
            .or(unwarned.first())
            .copied();
        for token in unwarned {
            let reported = self.grants.get(token).is_some_and(|grant| !grant.reports.is_empty() || grant.in_progress);
            if !reported && Some(token) != spared {
                losers.entry(token.clone()).or_default();
            }
        }
        // If one of two regions' grants is `local`, the order of their executions is unknown. So one of them is named,
        // unless both are flagged.
        let standing = winner.as_ref().map(|winner| &winner.token).or(spared);
        let ran: Vec<_> = self.grants.iter().filter(|(_, grant)| grant.may_have_run).collect();
        for (one, grant) in &ran {
            let beside =
                |(other, of): &&(&GrantName, &Grant)| other.region != one.region && !(of.flagged && grant.flagged);
            if ran.iter().any(|other| beside(&other)) && standing != Some(*one) {
                losers.entry((*one).clone()).or_default();
            }
        }
        losers
    }
}

#[test]
fn the_second_implementation_agrees() {
    hold(50_000, proptest::collection::vec(evidence(), 1..8), |all| {
        let record = merged(&all, &[], &DecisionLimits::STANDARD);
        let opinion = ReferenceMerge::of(&all);
        // Two completions at the same position cannot occur in practice. Their order only has to be deterministic.
        proptest::prop_assert_eq!(record.losers(), opinion.losers());
        proptest::prop_assert_eq!(record.winner(), opinion.winner());
        Ok(())
    });
}

/// P2: of two unflagged grants that may have executed, one is named.
#[test]
fn of_two_unwarned_runs_one_is_named() {
    hold(50_000, proptest::collection::vec(evidence(), 1..8), |all| {
        let record = merged(&all, &[], &DecisionLimits::STANDARD);
        let losers = record.losers();
        let unwarned = record.attempts.iter().filter(|attempt| attempt.may_have_run() && !attempt.is_flagged());
        let unnamed = unwarned.filter(|attempt| !losers.contains_key(&attempt.token)).count();
        proptest::prop_assert!(unnamed <= 1, "{} unnamed in {:#?}", unnamed, record);
        Ok(())
    });
}

/// A key with a completion has an answer.
#[test]
fn whatever_completed_has_an_answer() {
    hold(20_000, proptest::collection::vec(evidence(), 1..8), |all| {
        let record = merged(&all, &[], &DecisionLimits::STANDARD);
        proptest::prop_assert_eq!(record.answer().is_some(), record.completions().next().is_some());
        Ok(())
    });
}
