//! A model of checks (R26): every order of retries, effects, failures, questions, answers, replication, failovers and losses
//! of one registered key in two regions. The check is truthful when it is asked, and its answer may be recorded at any later
//! time. An attempt that has not ended may have its effect at any time. All decisions are the product's own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use holdfast::base::ids::{
    Digest, EndpointName, Epoch, FencingToken, FingerprintMethod, IdempotencyKey, RecordKey, RegionName, TenantId,
};
use holdfast::base::time::LogTime;
use holdfast::rules::multi_region::attempt::CommitPosition;
use holdfast::rules::multi_region::command::KeyChange;
use holdfast::rules::multi_region::key_resolution::{KeySources, Resolution, may_ask_check, resolve};
use holdfast::rules::multi_region::outbox::mutation_for;
use holdfast::rules::multi_region::state::{EarlierEpochs, EpochLoss, LossCause, UnsettledEpoch};
use holdfast::rules::multi_region::{DecisionLimits, Home, MergedRecord};
use holdfast::rules::policy::Severity;
use holdfast::rules::reservation::check::{CheckAnswer, NoteKind};
use holdfast::rules::reservation::command::{Doubt, KeyFacts, KeyVerdict, Reserve};
use holdfast::rules::reservation::import::import;
use holdfast::rules::reservation::presume::{Intent, Presume};
use holdfast::rules::reservation::record::RecordState;
use holdfast::rules::reservation::story::RequestDetails;
use holdfast::rules::reservation::{CommandKind, KeyCommand, KeyContext, KeyReply, Record, decide};

const MAX_STEPS: usize = 9;
const MAX_GRANTS: usize = 3;
const NOW: LogTime = LogTime::from_unix_ms(1);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    AsksInDoubt,
    LapsesInDoubt,
    /// "Not executed" counts like an operator's verdict.
    ReleasesSilentAttempts,
    /// An answer counts for the attempt that the key has when the answer arrives.
    AnswersWithoutToken,
    /// An answer also counts for the presumed grant of its own epoch.
    ClearsHiddenGrants,
    MergeLosesAnswers,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Retry,
    Execute(usize),
    /// The running attempt reports that it has failed and ended.
    Fail,
    Lapse,
    Ask,
    RecordAnswer,
    Replicate,
    /// The acting region is cut off with what it has not replicated, and the other one takes over.
    FailOver,
    Return,
    DeclareLost,
}

#[derive(Clone, Debug)]
struct Attempt {
    token: FencingToken,
    is_leased: bool,
    has_ended: bool,
    has_executed: bool,
    /// The check has answered "not executed" since it was granted.
    is_denied: bool,
}

#[derive(Clone, Debug, Default)]
struct World {
    bug: Option<Bug>,
    failovers: u64,
    position: u64,
    /// The record of the acting region, then that of the other one. Likewise what they have not replicated.
    own: [Option<Record>; 2],
    outbox: [VecDeque<KeyChange>; 2],
    merged: Option<MergedRecord>,
    ended: Option<UnsettledEpoch>,
    attempts: Vec<Attempt>,
    /// The answer that is on its way.
    answer: Option<CheckAnswer>,
}

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

impl World {
    const fn epoch(&self) -> Epoch {
        Epoch(self.failovers + 1)
    }

    fn acting(&self) -> Outcome<RegionName> {
        Ok(RegionName::parse(if self.failovers.is_multiple_of(2) { "eu" } else { "us" })?)
    }

    const fn context(&self) -> KeyContext {
        let (key, open_epoch) = (KeyFacts { mint_epoch: Epoch::FIRST, time_ms: None }, Some(self.epoch()));
        KeyContext { open_epoch, next_position: self.position + 1, now: NOW, key, horizon_ms: None, clock: None }
    }

    fn commit(&mut self, kind: CommandKind) -> Outcome<KeyReply> {
        let context = self.context();
        let decision = decide(self.own[0].as_ref(), &KeyCommand { epoch: self.epoch(), kind }, &context);
        if let Some(next) = decision.record {
            let key = RecordKey { tenant: TenantId::parse("acme")?, key: IdempotencyKey::parse("k")? };
            let at = CommitPosition { epoch: self.epoch(), position: context.next_position, region: self.acting()? };
            let mutation = mutation_for(&key, self.own[0].as_ref(), &next, &at, &context);
            if mutation.checkpoint_update.is_some() && self.bug.is_none() {
                return Err("a mutation would remove the checkpoint of another region".into());
            }
            self.outbox[0].push_back(mutation);
            (self.own[0], self.position) = (Some(next), context.next_position);
        }
        Ok(decision.reply)
    }

    fn home(&self) -> Outcome<Home> {
        Ok(Home {
            epoch: self.epoch(),
            acting: self.acting()?,
            incarnation: 0,
            lost: None,
            renewal: 1,
            renewed_in: Some(self.epoch()),
            lease_ms: 1,
            ended: Vec::from_iter(self.ended.clone()),
            global_since: None,
            horizon_ms: None,
            order: Vec::new(),
            incarnations: BTreeMap::new(),
            voting: None,
        })
    }

    /// Imports what the leader lacks, and returns what earlier epochs may hide. `None` if another region has answered.
    fn read(&mut self) -> Outcome<Option<EarlierEpochs>> {
        let home = self.home()?;
        for _ in 0..4 {
            let (own, merged, key_epoch) = (self.own[0].as_ref(), self.merged.as_ref(), Epoch::FIRST);
            match resolve(&KeySources {
                home: &home,
                own,
                merged,
                key_epoch,
                key_time_ms: None,
                single_region_until: None,
            }) {
                Resolution::Replay(_) => return Ok(None),
                Resolution::UseRegional(earlier) => return Ok(Some(earlier)),
                Resolution::NeedsImport(missing) => {
                    let cause = |own: Option<&Record>| own.and_then(|own| Some(own.story.as_ref()?.cause.clone()));
                    let (before, next) = (cause(own), import(own, &missing, &self.context()).or(own.cloned()));
                    if missing.attempts.is_empty() && before.is_some() && cause(next.as_ref()) != before {
                        return Err("an attempt gets the cause of another".into());
                    }
                    self.own[0] = next;
                }
            }
        }
        Err("the imports of a key never end".into())
    }

    fn intent() -> Outcome<Intent> {
        let (fingerprint, endpoint) = (FingerprintMethod::OPAQUE.fingerprint([1].into()), EndpointName::parse("pay")?);
        Ok(Intent { fingerprint, endpoint, terms: Severity::High.terms(), at: NOW })
    }

    fn retry(&mut self) -> Outcome<()> {
        let doubt = match self.read()? {
            Some(EarlierEpochs::Settled) => Doubt::Settled,
            Some(EarlierEpochs::Lost) => Doubt::Lost,
            Some(EarlierEpochs::Unsettled) | None => return Ok(()),
        };
        let (Intent { fingerprint, endpoint, terms, .. }, request) = (Self::intent()?, Some(RequestDetails::default()));
        let expected_token = self.own[0].as_ref().and_then(Record::last_token);
        let reserve =
            Reserve { fingerprint, endpoint, terms, nonce: None, doubt, expected_token, request, worker: None };
        let KeyReply::Granted(grant) = self.commit(CommandKind::Reserve(Box::new(reserve)))? else { return Ok(()) };
        if !self.attempts.iter().all(|earlier| earlier.is_denied) {
            return Err("a held key runs again without an answer".into());
        }
        if !grant.possible_duplicate && self.attempts.iter().any(|earlier| earlier.has_executed || !earlier.has_ended) {
            return Err("a possible duplicate is not flagged".into());
        }
        let token = grant.token;
        self.attempts.push(Attempt { token, is_leased: true, has_ended: false, has_executed: false, is_denied: false });
        Ok(())
    }

    /// Ends the running grant's attempt, or its lease.
    fn end(&mut self, is_lapse: bool) -> Outcome<()> {
        self.read()?;
        let Some(grant) = self.own[0].as_ref().and_then(Record::active_grant) else { return Ok(()) };
        let (token, lease_revision) = (grant.token, grant.lease_revision);
        if is_lapse && self.home()?.may_hide_extension(token.epoch) && self.bug != Some(Bug::LapsesInDoubt) {
            return Ok(());
        }
        let attempt = self.attempts.iter_mut().find(|attempt| attempt.token == token);
        let kind = if is_lapse {
            // A region that is cut off goes on counting the lease by itself.
            let is_cut_off = self.ended.as_ref().is_some_and(|ended| ended.lost.is_none());
            attempt.into_iter().for_each(|attempt| attempt.is_leased &= is_cut_off);
            CommandKind::Lapse { token, lease_revision }
        } else {
            let Some(attempt) = attempt.filter(|attempt| !attempt.has_ended) else { return Ok(()) };
            attempt.has_ended = true;
            CommandKind::Extend { token, lease_ms: 1_000, cause: Some("status 500".into()), has_ended: true }
        };
        self.commit(kind).map(drop)
    }

    /// The last token of the key, if the leader may ask about it.
    fn askable(&mut self) -> Outcome<Option<FencingToken>> {
        let Some(earlier) = self.read()? else { return Ok(None) };
        let earlier = if self.bug == Some(Bug::AsksInDoubt) { EarlierEpochs::Settled } else { earlier };
        Ok(self.own[0].as_ref().filter(|own| may_ask_check(own, earlier)).and_then(Record::last_token))
    }

    fn ask(&mut self) -> Outcome<()> {
        let Some(token) = self.askable()? else { return Ok(()) };
        if self.attempts.iter().any(|attempt| attempt.is_leased && !attempt.has_ended) {
            return Err("the check is asked while an attempt has its lease".into());
        }
        let has_run = self.attempts.iter().any(|attempt| attempt.has_executed);
        self.attempts.iter_mut().for_each(|attempt| attempt.is_denied |= !has_run);
        let verdict = Some(if has_run { KeyVerdict::Executed(Digest([2; 32])) } else { KeyVerdict::NotExecuted });
        self.answer = Some(CheckAnswer { token, verdict, url: "http://shop/check".into() });
        Ok(())
    }

    /// The answer stays on its way, as if a former leader had asked the same.
    fn record_answer(&mut self) -> Outcome<()> {
        let Some((last, answer)) = self.askable()?.zip(self.answer.clone()) else { return Ok(()) };
        let kind = match (self.bug, answer.verdict) {
            (Some(Bug::ReleasesSilentAttempts), Some(verdict)) => {
                CommandKind::Resolve { token: answer.token, verdict, actor: "check".into(), reason: answer.url }
            }
            (Some(Bug::AnswersWithoutToken), _) => CommandKind::Check(Box::new(CheckAnswer { token: last, ..answer })),
            _ => CommandKind::Check(Box::new(answer)),
        };
        self.commit(kind).map(drop)
    }

    fn merge(&mut self, change: &KeyChange) -> Outcome<()> {
        let home = RegionName::parse("eu")?.home();
        let merged = self.merged.get_or_insert_with(|| MergedRecord::new(home));
        for attempt in &change.attempts {
            let _not_kept = merged.merge_attempt(attempt.clone(), &DecisionLimits::STANDARD);
        }
        merged.merge_story(change.story.as_deref().filter(|_| self.bug != Some(Bug::MergeLosesAnswers)));
        Ok(())
    }

    /// The votes show the grants that the lost region has not replicated (R22).
    fn declare_lost(&mut self) -> Outcome<()> {
        let Some(ended) = self.ended.as_mut().filter(|ended| ended.lost.is_none()) else { return Ok(()) };
        ended.lost = Some(EpochLoss { at: NOW, cause: LossCause::Restored { incarnation: 1 }, retention_ms: None });
        let epoch = ended.epoch;
        let tail = std::mem::take(&mut self.outbox[1]);
        self.attempts.iter_mut().for_each(|attempt| attempt.is_leased = false);
        self.read()?;
        if tail.iter().flat_map(|change| &change.attempts).any(|attempt| attempt.flagged.is_some()) {
            self.commit(CommandKind::Presume(Box::new(Presume { epoch, intent: Self::intent()?, may_run: true })))?;
        }
        let note = self.own[0].as_mut().and_then(|own| own.story.as_mut()?.note.as_mut());
        if let Some(note) =
            note.filter(|note| self.bug == Some(Bug::ClearsHiddenGrants) && note.kind == NoteKind::Cleared)
        {
            note.at.epoch = Epoch(epoch.0 + 1);
        }
        Ok(())
    }

    fn steps(&self) -> impl Iterator<Item = Step> + use<> {
        let between_regions = match &self.ended {
            None => &[Step::FailOver][..],
            Some(UnsettledEpoch { lost: None, .. }) => &[Step::Return, Step::DeclareLost],
            Some(_) => &[],
        };
        let running = self.attempts.iter().enumerate().filter(|(_, attempt)| !attempt.has_ended);
        let executions = Vec::from_iter(running.map(|(place, _)| Step::Execute(place)));
        [Step::Fail, Step::Lapse, Step::Ask, Step::RecordAnswer, Step::Replicate]
            .into_iter()
            .chain((self.attempts.len() < MAX_GRANTS).then_some(Step::Retry))
            .chain(between_regions.iter().copied())
            .chain(executions)
    }

    fn take(&mut self, step: Step) -> Outcome<()> {
        match step {
            Step::Retry => self.retry()?,
            Step::Execute(place) => self.attempts.get_mut(place).ok_or("no such attempt")?.has_executed = true,
            Step::Fail => self.end(false)?,
            Step::Lapse => self.end(true)?,
            Step::Ask => self.ask()?,
            Step::RecordAnswer => self.record_answer()?,
            Step::Replicate => self.outbox[0].pop_front().iter().try_for_each(|change| self.merge(change))?,
            Step::FailOver => {
                let (epoch, region) = (self.epoch(), self.acting()?);
                self.ended =
                    Some(UnsettledEpoch { epoch, region, incarnation: 0, ended_at: NOW, lost: None, voting: None });
                // An answer counts only in the epoch of its question.
                (self.failovers, self.position, self.answer) = (self.failovers + 1, 0, None);
                self.own.swap(0, 1);
                self.outbox.swap(0, 1);
            }
            Step::Return => {
                std::mem::take(&mut self.outbox[1]).iter().try_for_each(|change| self.merge(change))?;
                self.ended = None;
            }
            Step::DeclareLost => self.declare_lost()?,
        }
        self.check_agreement()
    }

    /// Once all is replicated, the acting region holds the key exactly if the merged record does. Otherwise a person would
    /// be paged for a free key, or nobody would ask about a held one.
    fn check_agreement(&self) -> Outcome<()> {
        let mut read = self.clone();
        if self.ended.is_some() || !self.outbox[0].is_empty() || read.read()?.is_none() {
            return Ok(());
        }
        let Some((own, merged)) = read.own[0].as_ref().zip(read.merged.as_ref()) else { return Ok(()) };
        let is_kept = matches!(own.state(), RecordState::InProgress | RecordState::OutcomeUnknown);
        if is_kept == merged.expires_at(None).is_none() { Ok(()) } else { Err("the regions disagree on a hold".into()) }
    }
}

/// Searches breadth first: from a new key, from a held one, and from one that both regions have held. Returns the most
/// grants of any state, or the steps to a broken property.
fn check(bug: Option<Bug>) -> Result<usize, String> {
    use Step::{Ask, FailOver, Lapse, Replicate, Retry, Return};
    let (mut open, mut seen, mut most) = (VecDeque::new(), BTreeSet::new(), 0);
    let held = [Retry, Lapse, Replicate, Replicate, Ask];
    for start in [&[][..], &held, &[Retry, Lapse, FailOver, Return, Ask]] {
        let mut world = World { bug, ..World::default() };
        start.iter().try_for_each(|step| world.take(*step)).map_err(|broken| format!("{broken}: {start:?}"))?;
        open.push_back((world, start.to_vec(), MAX_STEPS));
    }
    while let Some((world, path, steps_left)) = open.pop_front() {
        most = most.max(world.attempts.len());
        for step in world.steps().filter(|_| steps_left > 0) {
            let (mut next, path) = (world.clone(), [&path[..], &[step]].concat());
            next.take(step).map_err(|broken| format!("{broken}: {path:?}"))?;
            if seen.insert(Digest::of(format!("{next:?}").as_bytes())) {
                open.push_back((next, path, steps_left - 1));
            }
        }
    }
    Ok(most)
}

#[test]
fn a_truthful_check_adds_no_silent_duplicate() {
    assert_eq!(check(None), Ok(MAX_GRANTS));
}

#[test]
fn planted_bugs_are_found() {
    for (bug, broken) in [
        (Bug::AsksInDoubt, "the check is asked while"),
        (Bug::LapsesInDoubt, "the check is asked while"),
        (Bug::ReleasesSilentAttempts, "a possible duplicate"),
        (Bug::AnswersWithoutToken, "a held key runs again"),
        (Bug::ClearsHiddenGrants, "a held key runs again"),
        (Bug::MergeLosesAnswers, "the regions disagree"),
    ] {
        let found = check(Some(bug));
        assert!(found.as_ref().is_err_and(|found| found.starts_with(broken)), "{bug:?}: {found:?}");
    }
}
