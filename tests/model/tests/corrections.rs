//! A model of corrections (R23): every order of retries, completions, corrections, replication and switchovers of one key
//! in two regions. Completions and mutations may also arrive again, however late. All decisions are the product's own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use holdfast::base::ids::{
    Digest, EndpointName, Epoch, FencingToken, FingerprintMethod, IdempotencyKey, RecordKey, RegionName, TenantId,
};
use holdfast::base::time::LogTime;
use holdfast::rules::multi_region::attempt::{CommitPosition, GrantName};
use holdfast::rules::multi_region::command::KeyChange;
use holdfast::rules::multi_region::key_resolution::{KeySources, Resolution, resolve};
use holdfast::rules::multi_region::outbox::mutation_for;
use holdfast::rules::multi_region::regional_epoch::missing_import;
use holdfast::rules::multi_region::{DecisionLimits, Home, MergedRecord};
use holdfast::rules::policy::Severity;
use holdfast::rules::reservation::command::{Complete, Doubt, KeyFacts, KeyVerdict, Reserve};
use holdfast::rules::reservation::correct::Correction;
use holdfast::rules::reservation::import::import;
use holdfast::rules::reservation::story::RequestDetails;
use holdfast::rules::reservation::{CommandKind, KeyCommand, KeyContext, KeyReply, Record, decide};

const FAILURE: Digest = Digest([5; 32]);
const SUCCESS: Digest = Digest([2; 32]);
const MAX_STEPS: usize = 11;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    MergeForgetsRetractions,
    ImportLacksRetractions,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Retry,
    /// The holder of this grant reports its outcome, for the first time or again. The first two grants fail.
    Complete(usize),
    Correct(KeyVerdict),
    Replicate,
    /// A mutation that was merged already arrives again, as from a region that has recorded the same completion.
    ReplicateAgain(usize),
    Switchover,
}

#[derive(Clone, Debug)]
struct World {
    bug: Option<Bug>,
    epoch: u64,
    position: u64,
    /// The record of the acting region, then that of the other one.
    own: [Option<Record>; 2],
    merged: Option<MergedRecord>,
    mutations: Vec<KeyChange>,
    replicated: usize,
    grants: Vec<FencingToken>,
    /// What an operator has said last of each grant: `None` if it was not executed, else its response.
    verdicts: BTreeMap<FencingToken, Option<Digest>>,
}

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

impl World {
    fn acting(&self) -> Outcome<RegionName> {
        Ok(RegionName::parse(if self.epoch % 2 == 1 { "eu" } else { "us" })?)
    }

    fn context(&self) -> KeyContext {
        let key = KeyFacts { mint_epoch: Epoch::FIRST, time_ms: None };
        let (open_epoch, now) = (Some(Epoch(self.epoch)), LogTime::from_unix_ms(1));
        KeyContext { open_epoch, next_position: self.position, now, key, horizon_ms: None, clock: None }
    }

    fn commit(&mut self, kind: CommandKind) -> Outcome<KeyReply> {
        let decision = decide(self.own[0].as_ref(), &KeyCommand { epoch: Epoch(self.epoch), kind }, &self.context());
        if let Some(next) = decision.record {
            let key = RecordKey { tenant: TenantId::parse("acme")?, key: IdempotencyKey::parse("k")? };
            let at = CommitPosition { epoch: Epoch(self.epoch), position: self.position, region: self.acting()? };
            self.mutations.push(mutation_for(&key, self.own[0].as_ref(), &next, &at, &self.context()));
            (self.own[0], self.position) = (Some(next), self.position + 1);
        }
        Ok(decision.reply)
    }

    /// The record that the leader decides by, after its imports.
    fn read(&mut self) -> Outcome<Option<Record>> {
        let home = Home {
            epoch: Epoch(self.epoch),
            acting: self.acting()?,
            incarnation: 0,
            lost: None,
            renewal: 1,
            renewed_in: Some(Epoch(self.epoch)),
            lease_ms: 1,
            ended: Vec::new(),
            global_since: None,
            horizon_ms: None,
            order: Vec::new(),
            incarnations: BTreeMap::new(),
            voting: None,
        };
        for _ in 0..4 {
            let (own, merged) = (self.own[0].as_ref(), self.merged.as_ref());
            let sources = KeySources {
                home: &home,
                own,
                merged,
                key_epoch: Epoch::FIRST,
                key_time_ms: None,
                single_region_until: None,
            };
            let (missing, record) = match resolve(&sources) {
                Resolution::NeedsImport(missing) => (Some(missing), None),
                Resolution::UseRegional(_) => (None, own.cloned()),
                Resolution::Replay(record) => {
                    (merged.and_then(|all| missing_import(own, all, false, |_| false)), Some(*record))
                }
            };
            let Some(mut missing) = missing else { return Ok(record) };
            if self.bug == Some(Bug::ImportLacksRetractions) {
                missing.retracted.clear();
            }
            self.own[0] = import(own, &missing, &self.context()).or(own.cloned());
        }
        Err("the imports of a key never end".into())
    }

    fn retry(&mut self) -> Outcome<()> {
        let record = self.read()?;
        if let Some(answer) = record.as_ref().and_then(|record| record.answer) {
            let is_outdated = self.verdicts.get(&answer.token).is_some_and(|last| *last != Some(answer.envelope));
            let is_replicated = self.replicated == self.mutations.len();
            return if is_outdated && is_replicated { Err("a retracted answer is replayed".into()) } else { Ok(()) };
        }
        let reserve = Reserve {
            fingerprint: FingerprintMethod::OPAQUE.fingerprint([1].into()),
            endpoint: EndpointName::parse("pay")?,
            terms: Severity::Critical.terms(),
            nonce: None,
            doubt: Doubt::Settled,
            expected_token: record.as_ref().and_then(Record::last_token),
            request: Some(RequestDetails::default()),
            worker: None,
        };
        let are_all_undone = self.grants.iter().all(|token| self.verdicts.get(token) == Some(&None));
        if let KeyReply::Granted(grant) = self.commit(CommandKind::Reserve(Box::new(reserve)))? {
            if !are_all_undone {
                return Err("a key runs again without a verdict".into());
            }
            self.grants.push(grant.token);
        } else if are_all_undone && self.replicated == self.mutations.len() {
            return Err("a retry cannot run".into());
        }
        Ok(())
    }

    fn complete(&mut self, grant: usize) -> Outcome<()> {
        let (token, has_failed) = (*self.grants.get(grant).ok_or("no such grant")?, grant < 2);
        let envelope = if has_failed { FAILURE } else { SUCCESS };
        let known = self.merged.as_ref().and_then(MergedRecord::answer);
        if known.is_some_and(|(name, known)| (name.fencing, known.envelope) == (token, envelope)) {
            return Ok(());
        }
        let complete = Complete {
            token,
            fingerprint: FingerprintMethod::OPAQUE.fingerprint([1].into()),
            endpoint: EndpointName::parse("pay")?,
            nonce: None,
            terms: Severity::Critical.terms(),
            envelope,
            retention_ms: None,
            answered_elsewhere: known.is_some(),
            failure: has_failed.then(|| "status 500".into()),
        };
        self.commit(CommandKind::Complete(Box::new(complete))).map(drop)
    }

    fn correct(&mut self, verdict: KeyVerdict) -> Outcome<()> {
        let Some((revision, record)) = self.read()?.and_then(|record| Some((record.revision()?, record))) else {
            return Ok(());
        };
        // As the leader does, so that no two corrections have the same response.
        let response = (verdict != KeyVerdict::NotExecuted).then_some(Digest([10 + u8::try_from(revision)?; 32]));
        let verdict = response.map_or(KeyVerdict::NotExecuted, KeyVerdict::Executed);
        let correction = Correction::of(&record, verdict, "ada", "wrong").ok_or("a record has a grant")?;
        let (token, name) = (correction.attempt.token, GrantName::new(correction.attempt.token, &self.acting()?));
        if correction.retracts == Some(SUCCESS) {
            return Err("a success is replaced".into());
        }
        let is_refused = response.is_none() && self.merged.iter().any(|all| all.has_evidence_beside(&name, &record));
        if !is_refused && matches!(self.commit(CommandKind::Correct(Box::new(correction)))?, KeyReply::Resolved(_)) {
            self.verdicts.insert(token, response);
        }
        Ok(())
    }

    fn merge(&mut self, place: usize) -> Outcome<()> {
        let (change, home) = (self.mutations.get(place).ok_or("no such mutation")?, RegionName::parse("eu")?.home());
        let merged = self.merged.get_or_insert_with(|| MergedRecord::new(home));
        change.retracted.iter().for_each(|retraction| merged.merge_retraction(retraction.clone()));
        for attempt in &change.attempts {
            let _not_kept = merged.merge_attempt(attempt.clone(), &DecisionLimits::STANDARD);
        }
        merged.merge_story(change.story.as_deref());
        if self.bug == Some(Bug::MergeForgetsRetractions) {
            merged.retracted.clear();
        }
        Ok(())
    }

    fn steps(&self) -> impl Iterator<Item = Step> + use<> {
        let next = if self.replicated < self.mutations.len() { Step::Replicate } else { Step::Switchover };
        [Step::Retry, next, Step::Correct(KeyVerdict::NotExecuted), Step::Correct(KeyVerdict::Executed(SUCCESS))]
            .into_iter()
            .chain((0..self.grants.len()).map(Step::Complete))
            .chain((0..self.replicated).map(Step::ReplicateAgain))
    }

    fn take(&mut self, step: Step) -> Outcome<()> {
        match step {
            Step::Retry => return self.retry(),
            Step::Complete(grant) => return self.complete(grant),
            Step::Correct(verdict) => return self.correct(verdict),
            Step::ReplicateAgain(place) => return self.merge(place),
            Step::Replicate => {
                self.merge(self.replicated)?;
                self.replicated += 1;
            }
            Step::Switchover if self.epoch < 3 => {
                (self.epoch, self.position) = (self.epoch + 1, 1);
                self.own.swap(0, 1);
            }
            Step::Switchover => {}
        }
        Ok(())
    }
}

/// Searches breadth first. Returns the most grants of any state, or the steps to a broken property.
fn check(bug: Option<Bug>) -> Result<usize, String> {
    let (mutations, grants, verdicts) = (Vec::new(), Vec::new(), BTreeMap::new());
    let start = World {
        bug,
        epoch: 1,
        position: 1,
        own: [None, None],
        merged: None,
        mutations,
        replicated: 0,
        grants,
        verdicts,
    };
    let (mut open, mut seen, mut most) = (VecDeque::from([(start, Vec::new())]), BTreeSet::new(), 0);
    while let Some((world, path)) = open.pop_front() {
        most = most.max(world.grants.len());
        for step in world.steps().filter(|_| path.len() < MAX_STEPS) {
            let (mut next, path) = (world.clone(), [&path[..], &[step]].concat());
            next.take(step).map_err(|broken| format!("{broken}: {path:?}"))?;
            let is_changed =
                (&next.own, &next.merged, next.replicated) != (&world.own, &world.merged, world.replicated);
            if is_changed && seen.insert(Digest::of(format!("{next:?}").as_bytes())) {
                open.push_back((next, path));
            }
        }
    }
    Ok(most)
}

#[test]
fn a_correction_stays_in_force_and_never_replaces_a_success() {
    let most_grants = check(None);
    assert!(most_grants.as_ref().is_ok_and(|grants| *grants >= 3), "{most_grants:?}");
}

#[test]
fn planted_bugs_are_found() {
    for bug in [Bug::MergeForgetsRetractions, Bug::ImportLacksRetractions] {
        assert!(check(Some(bug)).is_err(), "{bug:?}");
    }
}
