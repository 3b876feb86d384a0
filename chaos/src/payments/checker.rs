//! Checks the log of effects. Pure: no clock, no randomness, no I/O.
//!
//! Which duplicates are allowed depends on the kind of order. [`crate::checker`] has the checks that are the same for
//! every key.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use holdfast::base::limits::DEFAULT_UNSHIPPED_AGE_MS;
use holdfast_client::client::FencingToken;

use super::effect_log::{Effect, EffectLog, Order, OrderKind, OrderLog, is_local_grant};

/// Tolerance for a grant on its way to its service, and for a region that has yet to check its replication lag.
const TOLERANCE_MS: u64 = 10_000;

/// The promises, each named by its violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// A payment or a transfer was executed more than once.
    ExecutedTwice,
    /// A second grant was not flagged, though the first may have executed.
    DuplicateHidden,
    /// A payment was granted again without a claim, or a transfer without the verdict of its check.
    GrantedAgain,
    /// An order was executed or granted twice without the flag, and no conflict names either.
    DuplicateUnnamed,
    /// A key was in doubt that no region can have granted.
    DoubtUnfounded,
    /// A region continued to grant keys for longer than its replication lag allows.
    DoubtUnbounded,
    /// A caller got a response, but nothing was executed.
    AnsweredUnexecuted,
    /// Two callers or two regions got different responses, and no conflict explains it.
    AnswerDiffers,
    /// A region no longer has a response that a caller got.
    AnswerLost,
    /// A caller never got a response.
    NeverAnswered,
    /// A key with a check is still held at the end.
    StaysHeld,
    /// A second execution was completed, and no conflict names it.
    ConflictMissing,
    /// Two conflicts require compensation of the same execution.
    ConflictTwice,
    /// Another request, or another tenant, got the response.
    Leaked,
    /// A retry was refused as another request, or its record was removed too early.
    Denied,
}

impl Rule {
    /// All promises, in the order of the report.
    pub const ALL: [Self; 15] = [
        Self::ExecutedTwice,
        Self::DuplicateHidden,
        Self::GrantedAgain,
        Self::DuplicateUnnamed,
        Self::DoubtUnfounded,
        Self::DoubtUnbounded,
        Self::AnsweredUnexecuted,
        Self::AnswerDiffers,
        Self::AnswerLost,
        Self::NeverAnswered,
        Self::StaysHeld,
        Self::ConflictMissing,
        Self::ConflictTwice,
        Self::Leaked,
        Self::Denied,
    ];

    /// Whether it can only be checked once all callers have responses, and all regions have replicated everything.
    fn needs_recovered_regions(self) -> bool {
        match self {
            Self::DuplicateUnnamed
            | Self::AnswerDiffers
            | Self::NeverAnswered
            | Self::StaysHeld
            | Self::ConflictMissing
            | Self::ConflictTwice => true,
            Self::ExecutedTwice
            | Self::DuplicateHidden
            | Self::GrantedAgain
            | Self::DoubtUnfounded
            | Self::DoubtUnbounded
            | Self::AnsweredUnexecuted
            | Self::AnswerLost
            | Self::Leaked
            | Self::Denied => false,
        }
    }
}

/// An execution that needs compensation, according to a conflict.
#[derive(Clone, Debug)]
pub struct LedgerEntry {
    pub token: FencingToken,
    /// Responses that were recorded for the grant and are not the answer.
    pub responses: Vec<Bytes>,
}

/// The conflicts of each key, from the store's conflict ledger.
pub type ConflictLedger = BTreeMap<String, Vec<LedgerEntry>>;

/// A violation, with everything that is known about the order.
#[derive(Clone, Debug)]
pub struct Finding {
    pub rule: Rule,
    pub order: Order,
    pub what: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: order {}: {}", self.rule, self.order, self.what)
    }
}

/// All violations, at most one for each order and rule. `ledger` is `None` if the regions did not recover at the end.
/// `declared_lost` has the periods from declaring a region lost until its tail was merged.
pub fn check_effects(
    effect_log: &EffectLog,
    ledger: Option<&ConflictLedger>,
    declared_lost: &[Range<Duration>],
) -> Vec<Finding> {
    let (mut found, mut first) = (Vec::new(), BTreeMap::new());
    // A grant without a completion is in doubt even if it was replicated (R6), so it shows no lag.
    for hidden in effect_log.values().filter_map(|logged| logged.unreplicated.as_ref()).filter(|grant| grant.is_done) {
        let at_ms = first.entry(hidden.epoch.to_string()).or_insert(hidden.at_ms);
        *at_ms = hidden.at_ms.min(*at_ms);
    }
    for (order, logged) in effect_log {
        let since = logged.unreplicated.as_ref().and_then(|hidden| first.get(&hidden.epoch.to_string())).copied();
        let named = ledger.and_then(|ledger| ledger.get(&logged.key)).map_or(&[][..], Vec::as_slice);
        for rule in Rule::ALL.into_iter().filter(|rule| ledger.is_some() || !rule.needs_recovered_regions()) {
            if let Some(why) = violation(rule, logged, named, since, declared_lost) {
                found.push(Finding { rule, order: *order, what: format!("{why}; {logged:?}, conflicts {named:?}") });
            }
        }
    }
    found
}

/// Number of conflicts between two epochs of a home, and so between two regions. Others do not show how regions agree.
pub fn between_epochs(effect_log: &EffectLog, ledger: &ConflictLedger) -> u64 {
    let conflicts = effect_log
        .values()
        .filter_map(|logged| Some((logged.final_responses.first()?.winner.epoch, ledger.get(&logged.key)?)));
    conflicts.map(|(epoch, named)| named.iter().filter(|one| one.token.epoch != epoch).count() as u64).sum()
}

/// Why an order violates a rule, if it does. `since`: when the first grant was made that is hidden with the same epoch.
fn violation(
    rule: Rule,
    logged: &OrderLog,
    named: &[LedgerEntry],
    since: Option<u64>,
    declared_lost: &[Range<Duration>],
) -> Option<String> {
    let broken = |is: bool, why: &str| is.then(|| why.to_owned());
    let is_apart = logged.has_local_grants();
    // Two regions may use the same token for `local` grants, so the responses are compared: each is unique.
    let is_same = |(token, ran): (FencingToken, &[Bytes]), (other, body): (FencingToken, &Bytes)| match is_apart {
        true => ran.contains(body),
        false => token == other,
    };
    match rule {
        Rule::ExecutedTwice => broken(logged.class.is_money() && logged.effects.len() > 1, "paid more than once"),
        Rule::DuplicateHidden => {
            let mut granted = logged.granted.clone();
            granted.sort_by_key(|grant| grant.token);
            // A `local` grant for an endpoint that is not `local` is always flagged.
            let (apart, of_epochs): (Vec<Effect>, Vec<Effect>) =
                granted.into_iter().partition(|grant| is_local_grant(grant.token));
            let unflagged = apart.iter().chain(of_epochs.iter().skip(1)).any(|grant| !grant.flagged);
            match logged.class {
                OrderKind::Payment => {
                    broken(unflagged || !apart.is_empty(), "granted again without the flag, or without a home lease")
                }
                OrderKind::Transfer => {
                    let may_run_before = |later: &Effect| {
                        of_epochs.iter().any(|grant| grant.token < later.token && !logged.ended.contains(&grant.token))
                    };
                    let is_hidden = of_epochs.iter().any(|grant| !grant.flagged && may_run_before(grant));
                    broken(is_hidden || !apart.is_empty(), "no flag after a silent attempt, or no home lease")
                }
                OrderKind::Mail => broken(unflagged, "granted again without the flag"),
                OrderKind::Push => None,
            }
        }
        Rule::DuplicateUnnamed => {
            // One unflagged execution needs no conflict: it is the answer, or the one that flagged grants warn about.
            let unflagged = logged.effects.iter().filter(|effect| !effect.flagged).count();
            let unnamed = logged
                .granted_to_other_request
                .filter(|token| !logged.is_known(*token) && named.iter().all(|one| one.token != *token));
            unnamed
                .map(|token| format!("{token} was granted to another request"))
                .or_else(|| broken(unflagged > 1 + named.len(), "executed more than once without the flag"))
        }
        Rule::DoubtUnfounded => logged.unfounded_doubt.clone(),
        Rule::DoubtUnbounded => {
            let age_ms = logged.unreplicated.as_ref()?.at_ms.saturating_sub(since?);
            broken(age_ms > DEFAULT_UNSHIPPED_AGE_MS + TOLERANCE_MS, "granted long after the first unreplicated grant")
        }
        Rule::GrantedAgain => {
            // The acting region knows the grants of its own epoch, even after another one was declared lost.
            let is_known = |again: FencingToken| {
                logged.granted.iter().any(|grant| grant.token.epoch == again.epoch && grant.token < again)
            };
            let is_declared_lost = |at: &Duration| declared_lost.iter().any(|while_it_was| while_it_was.contains(at));
            let (token, _) = logged.regranted.iter().find(|(token, at)| is_known(*token) || !is_declared_lost(at))?;
            Some(format!("{token} was granted without a claim or a verdict"))
        }
        Rule::AnsweredUnexecuted => broken(!logged.responses.is_empty() && logged.effects.is_empty(), "no effect"),
        Rule::AnswerDiffers => {
            let last: BTreeSet<&Bytes> = logged.final_responses.iter().map(|last| &last.body).collect();
            let all: BTreeSet<&Bytes> = logged.responses.iter().chain(last.iter().copied()).collect();
            // Two regions may each have returned a response before they merged their records. All but one of them then
            // have a conflict. A payment has one response.
            let most = if logged.class.is_money() { 1 } else { 1 + named.len() };
            broken(last.len() > 1 || all.len() > most, "the responses differ")
        }
        Rule::AnswerLost => logged.refused.clone().filter(|_| !logged.responses.is_empty() && !logged.is_shared),
        Rule::NeverAnswered => broken(logged.responses.is_empty(), "no caller got a response"),
        Rule::StaysHeld => broken(logged.is_held, "its key is held"),
        Rule::ConflictMissing => {
            let answer = logged.final_responses.first()?;
            let stands = |done| is_same((answer.winner, std::slice::from_ref(&answer.body)), done);
            let is_named = |done| named.iter().any(|one| is_same((one.token, one.responses.as_slice()), done));
            let mut completed = logged.completed.iter().map(|(token, body)| (*token, body));
            let (missing, _) = completed.find(|done| !stands(*done) && !is_named(*done))?;
            Some(format!("{missing} was completed too"))
        }
        Rule::ConflictTwice => {
            let is_same = |one: &LedgerEntry, other: &LedgerEntry| match is_apart {
                true => one.responses.iter().any(|body| other.responses.contains(body)),
                false => one.token == other.token,
            };
            let twice = named.iter().find(|one| named.iter().filter(|other| is_same(one, other)).count() > 1)?;
            Some(format!("{} is to be compensated twice", twice.token))
        }
        Rule::Leaked => {
            let let_in = logged.granted_to_other_request.filter(|token| logged.is_known(*token));
            logged.leaked.clone().or_else(|| let_in.map(|token| format!("{token} was granted to another request")))
        }
        Rule::Denied => logged.refused.clone().filter(|_| logged.responses.is_empty()),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_client::client::HomeEpoch;

    use super::super::effect_log::{Effect, FinalResponse, UnreplicatedGrant};
    use super::*;

    fn token(sequence: u64) -> FencingToken {
        FencingToken { epoch: 1, sequence }
    }

    fn done() -> Bytes {
        Bytes::from_static(b"done")
    }

    fn other() -> Bytes {
        Bytes::from_static(b"other")
    }

    fn last(body: Bytes) -> FinalResponse {
        FinalResponse { region: "eu", body, winner: token(1) }
    }

    fn named(sequence: u64) -> LedgerEntry {
        LedgerEntry { token: token(sequence), responses: vec![other()] }
    }

    /// A correct order.
    fn right(class: OrderKind) -> OrderLog {
        let mut logged = OrderLog::new(class, "web page", "k");
        logged.granted.push(Effect { token: token(1), flagged: false, at_ms: 0 });
        logged.effects.clone_from(&logged.granted);
        logged.completed.push((token(1), done()));
        logged.responses.push(done());
        logged.final_responses = vec![last(done()), last(done())];
        logged
    }

    /// A correct order whose grant was not replicated before a failover.
    fn hidden(at_ms: u64) -> OrderLog {
        let epoch = HomeEpoch { home: "eu".to_owned(), partition: 0, epoch: 1 };
        let mut logged = right(OrderKind::Payment);
        logged.unreplicated = Some(UnreplicatedGrant { epoch, at_ms, is_done: true });
        logged
    }

    /// A planted bug for each rule. A new rule without one does not compile.
    fn plant(rule: Rule) -> (OrderLog, Vec<LedgerEntry>) {
        let (mut payment, mut mail) = (right(OrderKind::Payment), right(OrderKind::Mail));
        let again = |flagged| Effect { token: token(2), flagged, at_ms: 0 };
        match rule {
            Rule::ExecutedTwice => payment.effects.push(again(true)),
            Rule::DuplicateHidden => {
                mail.granted.push(again(false));
                return (mail, Vec::new());
            }
            Rule::GrantedAgain => payment.regranted.push((token(2), Duration::ZERO)),
            Rule::AnsweredUnexecuted => payment.effects.clear(),
            Rule::DuplicateUnnamed => {
                let mut push = right(OrderKind::Push);
                push.effects.push(again(false));
                return (push, Vec::new());
            }
            Rule::DoubtUnfounded => payment.unfounded_doubt = Some("in epoch 1".to_owned()),
            Rule::DoubtUnbounded => return (hidden(DEFAULT_UNSHIPPED_AGE_MS + TOLERANCE_MS + 1), Vec::new()),
            Rule::AnswerDiffers => payment.final_responses.push(last(other())),
            Rule::AnswerLost => payment.refused = Some("absent in us".to_owned()),
            Rule::NeverAnswered => {
                payment.responses.clear();
                payment.final_responses.clear();
            }
            Rule::StaysHeld => payment.is_held = true,
            Rule::ConflictMissing => payment.completed.push((token(2), other())),
            Rule::ConflictTwice => return (payment, vec![named(2), named(2)]),
            Rule::Leaked => payment.leaked = Some("to another tenant".to_owned()),
            Rule::Denied => {
                payment.responses.clear();
                payment.refused = Some("mismatch".to_owned());
            }
        }
        (payment, Vec::new())
    }

    #[test]
    fn an_old_grant_that_was_never_completed_shows_no_replication_lag() {
        let mut unfinished = hidden(0);
        unfinished.unreplicated.as_mut().unwrap().is_done = false;
        let effect_log = EffectLog::from([(5, unfinished), (6, hidden(DEFAULT_UNSHIPPED_AGE_MS + TOLERANCE_MS + 1))]);
        assert!(check_effects(&effect_log, Some(&ConflictLedger::new()), &[]).is_empty());
    }

    #[test]
    fn each_rule_finds_its_planted_bug_and_accepts_correct_orders() {
        for class in [OrderKind::Payment, OrderKind::Transfer, OrderKind::Mail, OrderKind::Push] {
            let effect_log =
                EffectLog::from([(5, hidden(0)), (6, hidden(DEFAULT_UNSHIPPED_AGE_MS)), (7, right(class))]);
            assert!(check_effects(&effect_log, Some(&ConflictLedger::new()), &[]).is_empty());
        }
        for rule in Rule::ALL {
            let (logged, named) = plant(rule);
            let (effect_log, ledger) =
                (EffectLog::from([(6, hidden(0)), (7, logged)]), ConflictLedger::from([("k".to_owned(), named)]));
            let found = check_effects(&effect_log, Some(&ledger), &[]);
            assert!(found.iter().any(|finding| finding.rule == rule), "{rule:?} is not found: {found:?}");
            let early = check_effects(&effect_log, None, &[]).iter().any(|finding| finding.rule == rule);
            assert_eq!(early, !rule.needs_recovered_regions(), "{rule:?}, without a ledger");
        }
    }

    #[test]
    fn a_mail_may_be_sent_twice_if_the_grant_is_flagged() {
        let mut logged = right(OrderKind::Mail);
        logged.effects.push(Effect { token: token(2), flagged: true, at_ms: 0 });
        logged.completed.push((token(2), other()));
        let ledger = ConflictLedger::from([("k".to_owned(), vec![named(2)])]);
        let effect_log = EffectLog::from([(7, logged)]);
        assert!(check_effects(&effect_log, Some(&ledger), &[]).is_empty());
        assert_eq!(between_epochs(&effect_log, &ledger), 0, "one region executed both");
        let elsewhere = LedgerEntry { token: FencingToken { epoch: 2, sequence: 1 }, responses: Vec::new() };
        assert_eq!(
            between_epochs(&effect_log, &ConflictLedger::from([("k".to_owned(), vec![named(2), elsewhere])])),
            1
        );
    }

    #[test]
    fn a_transfer_is_granted_without_the_flag_only_if_all_earlier_attempts_have_ended() {
        let mut logged = right(OrderKind::Transfer);
        logged.granted.push(Effect { token: token(2), flagged: true, at_ms: 0 });
        logged.granted.push(Effect { token: token(3), flagged: false, at_ms: 0 });
        for (ended, is_hidden) in [(vec![1], true), (vec![2], true), (vec![1, 2], false)] {
            logged.ended = ended.into_iter().map(token).collect();
            assert_eq!(violation(Rule::DuplicateHidden, &logged, &[], None, &[]).is_some(), is_hidden, "{logged:?}");
        }
    }

    /// Two regions granted it independently, with the same token.
    #[test]
    fn a_push_may_be_sent_twice_if_a_conflict_names_it() {
        let mut logged = right(OrderKind::Push);
        logged.effects.extend(logged.effects.clone());
        logged.completed.push((token(1), other()));
        logged.responses.push(other());
        let effect_log = EffectLog::from([(7, logged)]);
        let found = |named| check_effects(&effect_log, Some(&ConflictLedger::from([("k".to_owned(), named)])), &[]);
        assert!(found(vec![named(1)]).is_empty());
        let rules: Vec<Rule> = found(Vec::new()).iter().map(|finding| finding.rule).collect();
        assert_eq!(rules, [Rule::DuplicateUnnamed, Rule::AnswerDiffers, Rule::ConflictMissing]);
    }

    #[test]
    fn a_mail_may_be_refused_if_another_request_got_its_key() {
        let mut mail = right(OrderKind::Mail);
        mail.refused = Some("it was refused as another request".to_owned());
        let is_broken = |logged: &OrderLog| {
            !check_effects(&EffectLog::from([(5, logged.clone())]), Some(&ConflictLedger::new()), &[]).is_empty()
        };
        assert!(is_broken(&mail));
        mail.is_shared = true;
        assert!(!is_broken(&mail), "that region did not know the first request, and flagged the second");
    }

    #[test]
    fn another_request_gets_a_key_only_if_no_region_had_to_know_it() {
        let mut mail = right(OrderKind::Mail);
        mail.granted_to_other_request = Some(token(2));
        let found = |logged: &OrderLog, named: Vec<LedgerEntry>| {
            let ledger = ConflictLedger::from([("k".to_owned(), named)]);
            let found = check_effects(&EffectLog::from([(5, logged.clone())]), Some(&ledger), &[]);
            found.iter().map(|finding| finding.rule).collect::<Vec<_>>()
        };
        assert_eq!(found(&mail, vec![named(2)]), [Rule::Leaked], "its region knew the order");
        let alone = Effect { token: FencingToken { epoch: 0, sequence: 1 }, flagged: true, at_ms: 0 };
        (mail.granted, mail.effects) = (vec![alone], vec![alone]);
        assert_eq!(found(&mail, vec![named(2)]), [], "the next region did not know it, and the conflict is found");
        assert_eq!(found(&mail, Vec::new()), [Rule::DuplicateUnnamed]);
        mail.granted_to_other_request = Some(FencingToken { epoch: 0, sequence: 2 });
        assert_eq!(found(&mail, Vec::new()), [Rule::Leaked], "a `local` grant is flagged");
    }

    #[test]
    fn a_payment_may_be_granted_again_while_a_region_is_declared_lost() {
        let (mut payment, second) = (right(OrderKind::Payment), Duration::from_secs(1));
        let later = |epoch| FencingToken { epoch, sequence: 1 };
        payment.regranted = vec![(later(2), 5 * second), (later(3), 9 * second)];
        let effect_log = EffectLog::from([(5, payment.clone())]);
        let found = |until: u32| {
            check_effects(
                &effect_log,
                Some(&ConflictLedger::new()),
                &[4 * second..6 * second, 8 * second..until * second],
            )
        };
        assert!(found(10).is_empty());
        assert_eq!(found(9).first().map(|finding| finding.rule), Some(Rule::GrantedAgain), "the second one");
        payment.regranted = vec![(token(2), 5 * second)];
        let effect_log = EffectLog::from([(5, payment)]);
        let found = check_effects(&effect_log, Some(&ConflictLedger::new()), &[4 * second..6 * second]);
        assert_eq!(found.first().map(|finding| finding.rule), Some(Rule::GrantedAgain), "a known grant");
    }
}
