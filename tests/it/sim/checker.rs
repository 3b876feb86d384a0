//! Checks what services did, by the checker of all histories, and by the effects. Pure.
//!
//! The checker assumes one region. With several regions, the conflict ledger may explain what it finds, because it
//! names executions beside the answer. Some keys are granted again on purpose: those of an endpoint that fails open,
//! after a failover, and all keys after a region was declared lost. They have to keep the promises here. So do keys
//! that were granted as `local`, for which the checker's findings are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use holdfast::rules::policy::Severity;

use super::services::{Effect, EffectLog};
use crate::checker::{self, Rule, Violation, multi_region};
use crate::history::{Call, Envelope, KeyId, OnLapse, Op, OperationOutcome};

/// Promises about effects, each named by its violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EffectRule {
    /// A critical operation was executed twice.
    DoneTwice,
    /// An operation was executed again without the flag, or was granted as `local` without the flag because its home
    /// had no lease holder.
    Unwarned,
    /// A `local` key was executed again without the flag, and the ledger has no conflict for it.
    ConflictMissing,
    /// A later execution had a smaller token.
    TokensFell,
    /// An acknowledged completion is neither the answer at the end, nor in the ledger.
    OutcomeLost,
}

/// The conflicts of a key.
#[derive(Clone, Debug, Default)]
pub(super) struct LedgerEntry {
    pub(super) ids: BTreeSet<String>,
    /// Responses that are not the answer.
    pub(super) ran: BTreeSet<Envelope>,
}

/// The keys with conflicts.
pub(super) type Ledger = BTreeMap<KeyId, LedgerEntry>;

/// What is checked.
pub(super) struct RunRecord<'a> {
    pub(super) books: &'a EffectLog,
    pub(super) severity: Severity,
    /// `None` if there is one region.
    pub(super) ledger: Option<&'a Ledger>,
    /// A region was declared lost, so its grants may have been made again.
    pub(super) is_given_up: bool,
    /// What was acknowledged in this time may be lost with a destroyed region (the exception of P3). Any node may have
    /// forwarded the call there.
    pub(super) unreplicated_ns: Range<u64>,
}

/// All broken promises, with one or more lines each.
pub(super) fn check(case: &RunRecord<'_>) -> Vec<String> {
    let on_lapse = if case.severity == Severity::Critical { OnLapse::Hold } else { OnLapse::Regrant };
    let history = case.books.history.clone();
    let history = if case.ledger.is_some() { multi_region::normalize_resends(history) } else { history };
    let locally_granted = case.locally_granted();
    let found = checker::check(&history, on_lapse).into_iter();
    let found = found.filter(|violation| !locally_granted.contains(&violation.key) && !case.explains(violation));
    let mut broken: Vec<String> = found.map(|violation| violation.to_string()).collect();
    broken.extend(case.check_effects().into_iter().map(|(law, key, what)| {
        let text = case.books.keys.get(key.0 as usize).map_or("", |key| key.text.as_str());
        let calls = case.books.history.ops.iter().filter(|op| op.key == key);
        let calls = calls.map(|op| {
            format!("\n  {} ms, node {}: {:?} -> {:?}", op.invoked_ns / 1_000_000, op.node, op.call, op.answer)
        });
        let ledger = case.ledger.and_then(|ledger| ledger.get(&key));
        format!("{law:?} on {key:?}, {text}: {what}{}\n  in the ledger: {ledger:?}", String::from_iter(calls))
    }));
    broken
}

type Found = Vec<(EffectRule, KeyId, String)>;

impl RunRecord<'_> {
    /// The keys that were granted as `local`: all if the severity is low, and some of an endpoint that fails open.
    fn locally_granted(&self) -> BTreeSet<KeyId> {
        let ops = self.books.history.ops.iter().filter(|_| self.ledger.is_some());
        let is_locally_granted = |op: &&Op| match self.severity {
            Severity::Low => true,
            Severity::Medium => matches!(op.answer, OperationOutcome::Granted { token, .. } if token.epoch == 0),
            Severity::High | Severity::Critical => false,
        };
        let effects = self.books.effects.iter().filter(|_| self.severity == Severity::Low && self.ledger.is_some());
        ops.filter(is_locally_granted).map(|op| op.key).chain(effects.map(|effect| effect.key)).collect()
    }

    fn is_named(&self, key: KeyId) -> bool {
        self.ledger.is_some_and(|ledger| ledger.contains_key(&key))
    }

    /// Whether several regions explain what the checker found.
    fn explains(&self, violation: &Violation) -> bool {
        let fails_open = self.severity == Severity::Medium && self.books.epochs.any_succeeded();
        let fails_open = fails_open || self.is_given_up;
        if violation.rule == Rule::GrantedTwice {
            return fails_open;
        }
        multi_region::can_be_conflict(violation.rule) && (fails_open || self.is_named(violation.key))
    }

    fn check_effects(&self) -> Found {
        let locally_granted = self.locally_granted();
        let mut found = self.check_local_grants(&locally_granted);
        found.extend(self.check_order());
        self.outcomes(&mut found);
        found
    }

    fn check_local_grants(&self, locally_granted: &BTreeSet<KeyId>) -> Found {
        let (mut done, mut unwarned) = (BTreeSet::new(), BTreeMap::<KeyId, usize>::new());
        for effect in self.books.effects.iter().filter(|effect| locally_granted.contains(&effect.key)) {
            let is_again = !done.insert(effect.key);
            *unwarned.entry(effect.key).or_default() += usize::from(is_again && !effect.is_flagged);
        }
        let unfound = unwarned.into_iter().filter_map(|(key, count)| {
            let named = self.ledger.and_then(|ledger| ledger.get(&key)).map_or(0, |named| named.ids.len());
            (count > named)
                .then(|| (EffectRule::ConflictMissing, key, format!("{count} times more, and {named} conflicts")))
        });
        unfound.collect()
    }

    fn check_order(&self) -> Found {
        let (mut found, mut done) = (Found::new(), BTreeMap::<KeyId, Vec<&Effect>>::new());
        let is_always_local = self.severity == Severity::Low && self.ledger.is_some();
        for effect in self.books.effects.iter().filter(|_| !is_always_local) {
            if effect.token.epoch == 0 && self.ledger.is_some() {
                if !effect.is_flagged || self.severity != Severity::Medium {
                    found.push((EffectRule::Unwarned, effect.key, format!("{effect:?} by a region without a lease")));
                }
                continue;
            }
            let before = done.entry(effect.key).or_default();
            if let Some(last) = before.last() {
                let pair = format!("{last:?} and then {effect:?}");
                if self.severity == Severity::Critical {
                    found.push((EffectRule::DoneTwice, effect.key, pair.clone()));
                }
                if !effect.is_flagged {
                    found.push((EffectRule::Unwarned, effect.key, pair.clone()));
                }
                if effect.token <= last.token {
                    found.push((EffectRule::TokensFell, effect.key, pair));
                }
            }
            before.push(effect);
        }
        found
    }

    /// Checks that every acknowledged completion still exists. With one region, the checker does that.
    fn outcomes(&self, found: &mut Found) {
        let Some(ledger) = self.ledger else { return };
        let ops = &self.books.history.ops;
        // The last replays, on which all regions agreed.
        let answers: BTreeMap<KeyId, Envelope> = ops.iter().filter_map(replayed).collect();
        for op in ops {
            let (Call::Complete { token, envelope }, OperationOutcome::Completed(_)) = (op.call, op.answer) else {
                continue;
            };
            let is_kept = answers.get(&op.key) == Some(&envelope)
                || ledger.get(&op.key).is_some_and(|named| named.ran.contains(&envelope));
            if !is_kept && !self.unreplicated_ns.contains(&op.returned_ns) {
                found.push((EffectRule::OutcomeLost, op.key, format!("that of {token:?}")));
            }
        }
    }
}

fn replayed(op: &Op) -> Option<(KeyId, Envelope)> {
    if let OperationOutcome::Replay(envelope) = op.answer { Some((op.key, envelope)) } else { None }
}

/// Shows that each promise can be found broken.
mod planted {
    use super::*;
    use crate::history::{Nonce, Recorded, Request, Token};

    const KEY: KeyId = KeyId(0);

    fn effect(sequence: u64, is_flagged: bool) -> Effect {
        Effect { key: KEY, token: Token { epoch: 1, sequence }, is_flagged, number: sequence }
    }

    /// The broken promises, given these effects and conflicts.
    fn found(severity: Severity, effects: &[Effect], ledger: &Ledger) -> Vec<EffectRule> {
        let mut books = EffectLog::default();
        books.effects.extend_from_slice(effects);
        laws(severity, &books, ledger)
    }

    fn laws(severity: Severity, books: &EffectLog, ledger: &Ledger) -> Vec<EffectRule> {
        let case = RunRecord { books, severity, ledger: Some(ledger), is_given_up: false, unreplicated_ns: 0..0 };
        case.check_effects().into_iter().map(|(law, _, _)| law).collect()
    }

    #[test]
    fn critical_orders_are_executed_once() {
        let twice = [effect(1, false), effect(2, true)];
        assert_eq!(found(Severity::Critical, &twice, &Ledger::new()), [EffectRule::DoneTwice]);
        assert_eq!(found(Severity::High, &twice, &Ledger::new()), []);
    }

    #[test]
    fn a_second_execution_is_flagged() {
        let twice = [effect(1, false), effect(2, false)];
        let named = Ledger::from([(KEY, LedgerEntry::default())]);
        assert_eq!(found(Severity::Medium, &twice, &named), [EffectRule::Unwarned], "to find it later is not enough");
        assert_eq!(found(Severity::Medium, &[effect(1, false), effect(2, true)], &named), []);
    }

    #[test]
    fn a_region_without_a_lease_warns_and_grants_only_what_fails_open() {
        let locally_granted = |is_flagged| Effect { token: Token { epoch: 0, sequence: 9 }, ..effect(9, is_flagged) };
        let one = LedgerEntry { ids: BTreeSet::from(["one".to_owned()]), ..LedgerEntry::default() };
        let named = Ledger::from([(KEY, one)]);
        assert_eq!(found(Severity::Medium, &[locally_granted(true)], &named), []);
        assert_eq!(found(Severity::Medium, &[locally_granted(false)], &named), [EffectRule::Unwarned]);
        assert_eq!(found(Severity::High, &[locally_granted(true)], &named), [EffectRule::Unwarned]);
        assert_eq!(
            found(Severity::Medium, &[effect(1, false), locally_granted(true), effect(2, false)], &named),
            [EffectRule::Unwarned]
        );
    }

    #[test]
    fn double_local_executions_are_in_the_ledger() {
        let one = LedgerEntry { ids: BTreeSet::from(["one".to_owned()]), ..LedgerEntry::default() };
        let named = Ledger::from([(KEY, one)]);
        // Two regions may use the same token.
        let (twice, thrice) = ([effect(1, false); 2], [effect(1, false); 3]);
        assert_eq!(found(Severity::Low, &twice, &Ledger::new()), [EffectRule::ConflictMissing]);
        assert_eq!(found(Severity::Low, &twice, &named), []);
        assert_eq!(found(Severity::Low, &thrice, &named), [EffectRule::ConflictMissing]);
        assert_eq!(found(Severity::Low, &[effect(1, false), effect(2, true)], &Ledger::new()), []);
        let warned_first = [effect(1, true), effect(2, false)];
        assert_eq!(
            found(Severity::Low, &warned_first, &Ledger::new()),
            [EffectRule::ConflictMissing],
            "one is unflagged"
        );
        assert_eq!(found(Severity::Low, &warned_first, &named), []);
    }

    #[test]
    fn later_executions_have_larger_tokens() {
        assert_eq!(
            found(Severity::High, &[effect(2, false), effect(1, true)], &Ledger::new()),
            [EffectRule::TokensFell]
        );
    }

    #[test]
    fn an_outcome_is_the_answer_or_in_the_ledger() {
        let (token, kept, lost) = (Token { epoch: 1, sequence: 1 }, Envelope([1; 32]), Envelope([2; 32]));
        let mut books = EffectLog::default();
        let calls = [
            (Call::Complete { token, envelope: lost }, OperationOutcome::Completed(Recorded::Answer)),
            (Call::Reserve { nonce: Nonce(1), request: Request(0), lease_ms: 1 }, OperationOutcome::Replay(kept)),
        ];
        books.history.ops.extend(calls.map(|(call, answer)| {
            let (invoked_ns, returned_ns) = (1, 2);
            Op { key: KEY, call, answer, invoked_ns, returned_ns, node: 1, seen: None, position: None, epoch: None }
        }));
        assert_eq!(laws(Severity::High, &books, &Ledger::new()), [EffectRule::OutcomeLost]);
        for (unreplicated_ns, losses) in [(0..2, 1), (2..3, 0), (3..9, 1)] {
            let empty = Ledger::new();
            let ledger = Some(&empty);
            let case =
                RunRecord { books: &books, severity: Severity::High, ledger, is_given_up: true, unreplicated_ns };
            assert_eq!(case.check_effects().len(), losses, "only the last moments of a destroyed region are excused");
        }
        let named = LedgerEntry { ran: BTreeSet::from([lost]), ..LedgerEntry::default() };
        assert_eq!(laws(Severity::High, &books, &Ledger::from([(KEY, named)])), []);
    }
}
