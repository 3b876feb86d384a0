//! Invariants of every history of a home, whatever the replies are.

use std::collections::{BTreeMap, BTreeSet};

use holdfast::base::ids::{Digest, Epoch, RecordKey, RegionName};
use holdfast::rules::multi_region::attempt::{GrantName, LOCAL_EPOCH, ReplicatedAttempt, ReplicatedPhase};
use holdfast::rules::multi_region::command::{Ship, StreamChange, TakeOverCause};
use holdfast::rules::multi_region::conflicts::{Conflict, ConflictEvent, Subject, TaskId, TaskState, TaskVerdict};
use holdfast::rules::multi_region::reply::SweepResult;
use holdfast::rules::multi_region::state::{Home, StreamId, UnsettledEpoch};
use holdfast::rules::multi_region::{DecisionLimits, GlobalCommand, GlobalRefusal, GlobalReply, MergedRecord};
use holdfast::rules::policy::Consistency;
use holdfast_client::keys::KeyKind;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestError, TestRng, TestRunner};

use crate::multi_region::history::{Applied, History, Step, home, steps};
use crate::multi_region::merging::ReferenceMerge;
use crate::multi_region::world::{Core, World, core};

/// Maximum number of steps of a history.
pub(crate) const STEPS: usize = 80;

/// Limits that a history does not reach, and limits that it does.
pub(crate) const AMPLE: DecisionLimits = DecisionLimits { ended: 6, mutations: 4, ..DecisionLimits::STANDARD };
pub(crate) const TIGHT: DecisionLimits =
    DecisionLimits { ended: 2, mutations: 4, attempts: 3, envelopes: 1, ..DecisionLimits::STANDARD };

/// What was observed in a history.
#[derive(Default)]
pub(crate) struct HomeHistoryChecker {
    /// The region and incarnation of each epoch, then the epoch since which `pay` is `global`.
    owners: BTreeMap<Epoch, (RegionName, u64)>,
    global_since: Option<Epoch>,
    incarnations: BTreeMap<RegionName, u64>,
    watermarks: BTreeMap<StreamId, u64>,
    evidence: BTreeMap<RecordKey, Vec<ReplicatedAttempt>>,
    /// Answers that retries may have received.
    answers: BTreeMap<RecordKey, BTreeSet<(GrantName, Option<Digest>)>>,
    /// Grants that were in the ledger because their record had no room, and each of their envelopes.
    not_kept: BTreeSet<(RecordKey, GrantName, Option<Digest>)>,
}

fn must(holds: bool, what: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(what.to_owned()) }
}

fn home_of(world: &World) -> Option<&Home> {
    world.homes.get(&home())
}

impl HomeHistoryChecker {
    /// Checks a command and its effect.
    ///
    /// # Errors
    /// The violated invariant.
    pub(crate) fn check(&mut self, life: &History, applied: &Applied) -> Result<(), String> {
        let (reply, after) = (&applied.decision.reply, &life.world);
        if let GlobalReply::Refused(_) = reply {
            return must(applied.before == *after, "a refusal changes nothing");
        }
        self.epochs(life, applied)?;
        if let GlobalCommand::Ship(ship) = &applied.command {
            self.shipped(applied, ship, after)?;
        }
        self.swept(applied, after)?;
        records(&life.context.limits, after)?;
        self.kept(&life.context.limits, after)?;
        self.answers(after)?;
        ledger(applied, after)
    }

    fn epochs(&mut self, life: &History, applied: &Applied) -> Result<(), String> {
        let Some(now) = home_of(&life.world) else { return Ok(()) };
        if let GlobalCommand::Restored(restored) = &applied.command {
            self.incarnations.insert(restored.region.clone(), restored.incarnation);
        }
        let owners = now.ended.iter().map(|ended| (ended.epoch, (ended.region.clone(), ended.incarnation)));
        for (epoch, owner) in owners.chain([(now.epoch, (now.acting.clone(), now.incarnation))]) {
            let known = self.owners.entry(epoch).or_insert_with(|| owner.clone());
            must(*known == owner, "an epoch keeps its region")?;
        }
        must(now.ended.len() <= life.context.limits.ended, "the ended epochs stay within their limit")?;
        let Some(was) = home_of(&applied.before) else { return Ok(()) };
        if now.epoch != was.epoch {
            self.took_over(life, applied, was, now)?;
        } else if was.renewed_in == now.renewed_in {
            must(now.lease_ms >= was.lease_ms, "the longest lease is waited for")?;
        }
        if now.renewal != was.renewal {
            let acts = if let GlobalCommand::RenewLease(renew) = &applied.command {
                renew.region == was.acting && renew.epoch == was.epoch && was.lost.is_none()
            } else {
                false
            };
            must(acts, "only the acting region renews")?;
        }
        for ended in &was.ended {
            let gone = now.ended.iter().all(|one| one.epoch != ended.epoch);
            let stays_lost = now.ended.iter().any(|one| one.epoch == ended.epoch && one.lost.is_some());
            let retires = matches!(applied.command, GlobalCommand::Retire { .. });
            must(gone || ended.lost.is_none() || stays_lost, "a lost epoch stays lost")?;
            if gone && retires {
                let long = ended.ended_at.plus_ms(400 * 24 * 3_600_000 + 24 * 3_600_000);
                must(ended.lost.is_some() && applied.context.now > long, "no epoch is retired that may hide a key")?;
            } else if gone && matches!(applied.command, GlobalCommand::TakeOver(_)) {
                let later = |one: &UnsettledEpoch| one.epoch > ended.epoch && one.lost.is_some();
                must(ended.lost.is_some() && now.ended.iter().any(later), "a dropped epoch is hidden by a later one")?;
            } else if gone {
                let id = stream_id(ended.epoch, &ended.region, ended.incarnation);
                must(self.is_whole(life, &id), "an epoch is settled only when its whole stream is merged")?;
            }
        }
        Ok(())
    }

    fn took_over(&mut self, life: &History, applied: &Applied, was: &Home, now: &Home) -> Result<(), String> {
        must(now.epoch.0 == was.epoch.0 + 1, "an epoch grows by one")?;
        let GlobalCommand::TakeOver(take) = &applied.command else {
            return Err("only a takeover changes the epoch".to_owned());
        };
        let known = self.incarnations.get(&now.acting).copied().unwrap_or_default();
        must(now.incarnation == known, "an epoch is of the region's last incarnation")?;
        match &take.cause {
            TakeOverCause::LeaseExpired { renewal } | TakeOverCause::OperatorConfirmed { renewal, .. } => {
                must(*renewal == was.renewal, "no region takes over a home that was renewed since")?;
                must(now.ended.iter().any(|ended| ended.epoch == was.epoch), "an ended epoch is unsettled")
            }
            TakeOverCause::Planned { contracts, .. } => {
                let id = stream_id(was.epoch, &was.acting, was.incarnation);
                let sure = was.ended.iter().all(|ended| ended.lost.is_some()) && was.lost.is_none();
                must(sure && self.is_whole(life, &id), "a planned switchover puts no key in doubt")?;
                for (_, consistency) in contracts.iter().flat_map(|agreed| agreed.endpoints.rules()) {
                    self.global_since = match consistency {
                        Consistency::Global => self.global_since.or(Some(now.epoch)),
                        Consistency::Local | Consistency::Home => None,
                    };
                }
                Ok(())
            }
        }
    }

    /// Whether everything that was written to a sealed stream has been merged.
    fn is_whole(&self, life: &History, id: &StreamId) -> bool {
        let written = life.streams.get(id).map_or(&[][..], Vec::as_slice);
        let sealed = written.last().is_some_and(|last| last.change == StreamChange::Seal);
        sealed && self.watermarks.get(id).copied() == Some(id.position_before_first() + written.len() as u64)
    }

    fn shipped(&mut self, applied: &Applied, ship: &Ship, after: &World) -> Result<(), String> {
        let id = &ship.stream;
        let known = self.watermarks.get(id).copied().unwrap_or(id.position_before_first());
        must(ship.first <= known + 1, "a gap in a stream is refused")?;
        let last = ship.first + ship.mutations.len() as u64 - 1;
        let (watermark, new) = (known.max(last), last.saturating_sub(known));
        let merged = usize::try_from(new).unwrap_or(0);
        let reply = GlobalReply::Shipped { watermark, merged };
        must(applied.decision.reply == reply, "each mutation is merged once, in its order")?;
        let known_as = self.incarnations.get(&id.region).copied().unwrap_or_default();
        must(id.incarnation == known_as, "a former incarnation replicates nothing")?;
        let epoch = home_of(after).map_or(LOCAL_EPOCH, |home| home.epoch);
        let is_tail = id.epoch != LOCAL_EPOCH && id.epoch < epoch;
        for (at, mutation) in (ship.first..).zip(&ship.mutations) {
            let StreamChange::Key(change) = &mutation.change else { continue };
            let evidence = self.evidence.entry(change.key.clone()).or_default();
            for attempt in change.attempts.iter().filter(|_| at > known) {
                let in_global_tail = is_tail && self.global_since.is_some_and(|since| id.epoch >= since);
                let first =
                    attempt.token.fencing.epoch == id.epoch && evidence.iter().all(|one| one.token != attempt.token);
                let void = in_global_tail && first && attempt.is_in_progress();
                let phase = if void { ReplicatedPhase::Released } else { attempt.phase.clone() };
                evidence.push(ReplicatedAttempt { phase, ..attempt.clone() });
            }
        }
        self.watermarks.insert(id.clone(), watermark);
        Ok(())
    }

    fn swept(&mut self, applied: &Applied, after: &World) -> Result<(), String> {
        let gone: Vec<&RecordKey> =
            applied.before.records.keys().filter(|key| !after.records.contains_key(*key)).collect();
        if let GlobalReply::Swept(keys) = &applied.decision.reply {
            let removed = keys.iter().filter(|(_, swept)| *swept == SweepResult::Removed).map(|(key, _)| key);
            let same = removed.collect::<BTreeSet<_>>() == gone.iter().copied().collect();
            must(same, "a sweep reports what it removed")?;
        }
        for key in gone {
            let record = &applied.before.records[key];
            let lapsed = record.attempts.iter().any(|attempt| attempt.phase == ReplicatedPhase::Lapsed);
            let ran = record.completions().next().is_some();
            let in_progress = record.attempts.iter().any(|one| one.is_in_progress() && one.token.region.is_none());
            let ended = ran || !(in_progress || lapsed);
            let home = home_of(after).ok_or("a record without a home")?;
            let settled = home.ended.iter().all(|ended| ended.epoch.0 < key.key.mint_epoch());
            let completed_at = record.completions().map(|(_, one)| one.completed_at).max().unwrap_or_default();
            let time = match key.key.kind() {
                KeyKind::Tagged(tagged) => Some(tagged.unix_ms()),
                KeyKind::Opaque => None,
            };
            let due = record.changed_at.max(completed_at).unix_ms().max(time.unwrap_or_default()) + 1_000;
            let waits = |conflict: &Conflict| is_open(&applied.before, conflict) && !is_silent(&conflict.subject);
            let done = !record.conflicts.iter().any(waits);
            let may = ended && settled && done && applied.context.now.unix_ms() > due;
            must(may, "a record is removed only when the rules allow it")?;
            let horizon = after.horizons.values().max().copied();
            must(time.is_none() || horizon >= time, "a removed tagged key is at or below the horizon")?;
            self.evidence.remove(key);
            self.not_kept.retain(|(of, _, _)| of != key);
        }
        Ok(())
    }

    /// P3: an answer that retries once received, and no longer receive, is in the ledger.
    fn answers(&mut self, after: &World) -> Result<(), String> {
        for (key, record) in &after.records {
            let returned = self.answers.entry(key.clone()).or_default();
            if let Some((token, completion)) = record.answer() {
                returned.insert((token.clone(), Some(completion.envelope)));
            }
            let now = record.winner().map(|winner| (winner.token, winner.envelope));
            for before in returned.iter().filter(|one| now.as_ref() != Some(one)) {
                let (token, envelope) = before;
                let stands = |conflict: &Conflict| match &conflict.subject {
                    Subject::Loser { token: of, envelopes } => {
                        of == token
                            && !conflict.withdrawn
                            && envelope.is_some_and(|envelope| envelopes.contains(&envelope))
                    }
                    Subject::NotKept => false,
                };
                must(
                    record.conflicts.iter().any(stands) || record.not_kept.contains(before),
                    "an answer that was returned and replaced is in the ledger",
                )?;
            }
        }
        self.answers.retain(|key, _| after.records.contains_key(key));
        Ok(())
    }

    /// Everything that was merged is in the record, as the second implementation expects it, or in the ledger.
    fn kept(&mut self, limits: &DecisionLimits, after: &World) -> Result<(), String> {
        for entry in after.entries.values() {
            if let ConflictEvent::NotKept(attempt) = &entry.event {
                let envelopes = attempt.completions().iter().map(|one| Some(one.envelope));
                let named = envelopes.chain([None]).map(|of| (entry.key.clone(), attempt.token.clone(), of));
                self.not_kept.extend(named);
            }
        }
        for (key, evidence) in &self.evidence {
            let Some(record) = after.records.get(key) else {
                must(evidence.is_empty(), "no evidence is lost")?;
                continue;
            };
            if limits.attempts >= AMPLE.attempts {
                let undone = record.conflicts.iter().filter(|conflict| conflict.compensated);
                let undone = undone.filter_map(|conflict| conflict.subject.token().cloned()).collect();
                let opinion = ReferenceMerge::of(evidence).with_undone(undone);
                let same = record.winner() == opinion.winner() && record.losers() == opinion.losers();
                must(same && record.not_kept.is_empty(), "a record matches the second implementation")?;
            }
            for sent in evidence {
                let known = record.get(&sent.token);
                let in_ledger = |envelope| self.not_kept.contains(&(key.clone(), sent.token.clone(), envelope));
                let is_kept = match &sent.phase {
                    ReplicatedPhase::Completed(all) => all.iter().all(|one| {
                        let here = known.is_some_and(|known| {
                            known.completions().iter().any(|known| known.envelope == one.envelope)
                        });
                        here || in_ledger(Some(one.envelope))
                    }),
                    ReplicatedPhase::InProgress { .. } => {
                        known.is_some() || in_ledger(None) || was_released(evidence, &sent.token)
                    }
                    ReplicatedPhase::Lapsed => {
                        known.is_some_and(|known| !known.is_in_progress())
                            || in_ledger(None)
                            || was_released(evidence, &sent.token)
                    }
                    // A released grant that made room for others is forgotten, and an older mutation of it may arrive
                    // later.
                    ReplicatedPhase::Released => {
                        known.is_none_or(|known| !known.is_in_progress()) || is_full(record, limits)
                    }
                };
                must(is_kept, "no evidence is lost")?;
            }
        }
        Ok(())
    }
}

/// Whether a grant was released, so that it may have made room for others.
fn was_released(evidence: &[ReplicatedAttempt], token: &GrantName) -> bool {
    evidence.iter().any(|attempt| attempt.token == *token && attempt.phase == ReplicatedPhase::Released)
}

/// Whether a record has the maximum number of grants.
fn is_full(record: &MergedRecord, limits: &DecisionLimits) -> bool {
    record.attempts.len() >= limits.attempts
}

fn stream_id(epoch: Epoch, region: &RegionName, incarnation: u64) -> StreamId {
    StreamId { home: home(), epoch, region: region.clone(), incarnation }
}

fn is_open(world: &World, conflict: &Conflict) -> bool {
    world.tasks.get(&conflict.task).is_some_and(|task| task.state.is_open())
}

fn records(limits: &DecisionLimits, world: &World) -> Result<(), String> {
    for (key, record) in &world.records {
        let few = record.attempts.iter().all(|attempt| attempt.completions().len() <= limits.envelopes);
        must(few && record.attempts.len() <= limits.attempts, "a record stays within its limits")?;
        let stored = |envelope| world.envelopes.contains(&(key.clone(), envelope));
        must(record.completions().all(|(_, one)| stored(one.envelope)), "every envelope of a merged record is stored")?;
        conflicts(world, key, record)?;
    }
    let of_records = world.records.values().map(|record| record.conflicts.len()).sum::<usize>();
    must(of_records == world.tasks.len(), "every task is of one conflict")
}

fn conflicts(world: &World, key: &RecordKey, record: &MergedRecord) -> Result<(), String> {
    let standing = || record.conflicts.iter().filter(|conflict| !conflict.withdrawn);
    for (token, envelopes) in record.losers() {
        let all = record.conflicts.iter().filter(|one| one.subject.token() == Some(&token)).count();
        let subject = Subject::Loser { token, envelopes };
        must(all == 1 && standing().any(|one| one.subject == subject), "every loser has one task")?;
    }
    for conflict in &record.conflicts {
        let task = world.tasks.get(&conflict.task);
        let same = task.is_some_and(|task| task.key == *key && task.subject == conflict.subject);
        must(same && conflict.task == TaskId::of(key, conflict.subject.token()), "every conflict has its task")?;
        must(!(conflict.withdrawn && is_open(world, conflict)), "a withdrawn task is not open")?;
        let Subject::Loser { token, .. } = &conflict.subject else { continue };
        let still = conflict.withdrawn || record.losers().contains_key(token) || may_have_run(record, token);
        must(still, "a listed loser may have been executed")?;
    }
    let unwarned = record.attempts.iter().filter(|attempt| attempt.may_have_run() && !attempt.is_flagged());
    let named = |attempt: &ReplicatedAttempt| standing().any(|one| one.subject.token() == Some(&attempt.token));
    must(unwarned.filter(|attempt| !named(attempt)).count() <= 1, "of two unflagged executions one is in the ledger")
}

/// Whether a grant that is no longer a loser may have executed. One for which the record had no room may have.
fn may_have_run(record: &MergedRecord, token: &GrantName) -> bool {
    let won = record.winner().is_some_and(|winner| winner.token == *token);
    !won && record.get(token).is_none_or(ReplicatedAttempt::may_have_run)
}

/// A `local` grant whose outcome was never reported. Its open task does not keep the record.
fn is_silent(subject: &Subject) -> bool {
    matches!(subject, Subject::Loser { token, envelopes } if token.region.is_some() && envelopes.is_empty())
}

fn ledger(applied: &Applied, after: &World) -> Result<(), String> {
    let numbers: Vec<u64> = after.entries.keys().copied().collect();
    let all: Vec<u64> = (after.group.ledger_first..after.group.ledger_next).collect();
    must(numbers == all, "the ledger has no gaps")?;
    for entry in applied.before.entries.values().filter(|entry| !after.entries.contains_key(&entry.sequence)) {
        let open = applied.before.tasks.get(&entry.task).is_some_and(|task| task.state.is_open());
        must(!open, "the entries of an open task stay in the ledger")?;
    }
    for (id, was) in &applied.before.tasks {
        let done = matches!(was.state, TaskState::Closed { verdict: TaskVerdict::Compensated, .. });
        let now = after.tasks.get(id).map(|task| &task.state);
        let again = now.is_some_and(TaskState::is_open);
        must(!(done && again && was.subject != Subject::NotKept), "a compensated task is not opened again")?;
        let is_forgotten = now.is_none() && was.state.is_open() && !is_silent(&was.subject);
        must(!is_forgotten, "no open task is removed")?;
    }
    Ok(())
}

/// The first violated invariant, with the shortest history found for it.
pub(crate) fn search(core: Core, limits: DecisionLimits, cases: u32, shrinks: u32) -> Option<(String, Vec<Step>)> {
    let config = Config { cases, max_shrink_iters: shrinks, failure_persistence: None, ..Config::default() };
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().expect("SEED is a number"));
    let mut runner = TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]));
    let result = runner.run(&steps(STEPS), |steps| live(core, limits, &steps).map(drop).map_err(TestCaseError::fail));
    match result {
        Ok(()) => None,
        Err(TestError::Fail(why, steps)) => Some((why.to_string(), steps)),
        Err(TestError::Abort(why)) => panic!("the search itself stopped: {why}"),
    }
}

/// Executes a history, and returns all replies.
///
/// # Errors
/// The violated invariant.
pub(crate) fn live(core: Core, limits: DecisionLimits, steps: &[Step]) -> Result<Vec<GlobalReply>, String> {
    let mut life = History::new(core, limits);
    let mut witness = HomeHistoryChecker::default();
    let mut replies = Vec::new();
    for step in steps {
        if let Some(applied) = life.take(step) {
            witness.check(&life, &applied)?;
            replies.push(applied.decision.reply);
        }
    }
    Ok(replies)
}

/// Number of histories that the core passes, and within which each planted bug is found.
pub(crate) const CASES: u32 = 8_000;

#[test]
fn they_hold() {
    for limits in [AMPLE, TIGHT] {
        if let Some((why, steps)) = search(core, limits, CASES, 20_000) {
            panic!("{why}\n{limits:?}\n{steps:#?}");
        }
    }
}

/// Random histories also reach the rare replies.
#[test]
fn random_lives_come_far() {
    let mut runner = TestRunner::new_with_rng(Config::default(), TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let mut seen: BTreeMap<&str, usize> = BTreeMap::new();
    for _ in 0..4_000 {
        let steps = steps(STEPS).new_tree(&mut runner).expect("a history can be generated").current();
        for reply in live(core, TIGHT, &steps).expect("no invariant is violated") {
            let names = FAR.iter().filter(|(_, is)| is(&reply)).map(|(name, _)| *name);
            names.for_each(|name| *seen.entry(name).or_default() += 1);
        }
    }
    for (name, _) in FAR {
        assert!(seen.get(name).is_some_and(|count| *count > 5), "{name}: {seen:?}");
    }
}

/// The name of a reply, and a function that recognizes it.
type Far = (&'static str, fn(&GlobalReply) -> bool);

/// Replies that random histories have to reach.
const FAR: &[Far] = &[
    ("took over", |reply| matches!(reply, GlobalReply::TookOver { .. })),
    ("settled", |reply| *reply == GlobalReply::Settled),
    ("lost", |reply| *reply == GlobalReply::Lost),
    ("retired", |reply| *reply == GlobalReply::Retired),
    ("pruned", |reply| matches!(reply, GlobalReply::Pruned(1..))),
    ("closed", |reply| *reply == GlobalReply::Closed),
    (
        "swept",
        |reply| matches!(reply, GlobalReply::Swept(keys) if keys.iter().any(|(_, one)| *one == SweepResult::Removed)),
    ),
    ("taken", |reply| matches!(reply, GlobalReply::Acknowledged(tasks) if tasks.iter().any(|(_, one)| one.is_ok()))),
    ("epoch lost", |reply| *reply == GlobalReply::Refused(GlobalRefusal::EpochLost)),
    ("renewed since", |reply| matches!(reply, GlobalReply::Refused(GlobalRefusal::RenewedSince { .. }))),
    ("incarnation", |reply| matches!(reply, GlobalReply::Refused(GlobalRefusal::Incarnation { .. }))),
    ("gap", |reply| matches!(reply, GlobalReply::Refused(GlobalRefusal::Gap { .. }))),
    ("over", |reply| matches!(reply, GlobalReply::Refused(GlobalRefusal::EpochOver(_)))),
    ("not sealed", |reply| matches!(reply, GlobalReply::Refused(GlobalRefusal::NotSealed { .. }))),
    ("older unsettled", |reply| matches!(reply, GlobalReply::Refused(GlobalRefusal::OlderUnsettled(_)))),
    ("not drained", |reply| matches!(reply, GlobalReply::Refused(GlobalRefusal::NotDrained { .. }))),
    ("too many", |reply| matches!(reply, GlobalReply::Refused(GlobalRefusal::TooManyEnded { .. }))),
    ("behind", |reply| matches!(reply, GlobalReply::Refused(GlobalRefusal::Behind { .. }))),
];
