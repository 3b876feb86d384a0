//! Two regions with a global group, which use the decision functions of both sides. Messages are late or lost, and
//! processes are paused. The properties are:
//!
//! * P1: at most one grant of a key is executed without the flag.
//! * P2: of two executions, the later one is flagged, or the ledger names one of them.
//! * P3: a response that a region returned is the key's answer, or the ledger names it. A completion does not replace
//!   an answer that its region knew.
//! * P5: once everything has arrived, a retry ends in a replay or a grant.
//!
//! [`laws`] checks them.
//!
//! There are no leases here: these properties do not depend on clocks, but for the exception of P2 that the check names.

mod expansion;
pub(crate) mod properties;

use std::collections::{BTreeMap, BTreeSet};

use holdfast::base::ids::{Digest, Epoch, FencingToken, Nonce, RecordKey};
use holdfast::base::time::LogTime;
use holdfast::rules::cluster_config::Signature;
use holdfast::rules::multi_region::attempt::{CommitPosition, GrantName, ReplicatedAttempt};
use holdfast::rules::multi_region::command::{Adopt, Mutation, StreamChange, TakeOver, TakeOverCause};
use holdfast::rules::multi_region::key_resolution::{self, KeySources, Resolution};
use holdfast::rules::multi_region::outbox::mutation_for;
use holdfast::rules::multi_region::regional_epoch::{self, RegionalHomeState, missing_import};
use holdfast::rules::multi_region::state::{EarlierEpochs, Home, StreamId};
use holdfast::rules::multi_region::{DecisionLimits, GlobalCommand, GlobalContext, MergedRecord};
use holdfast::rules::reservation::command::{Complete, Doubt, Reserve};
use holdfast::rules::reservation::import::import;
use holdfast::rules::reservation::record::{GrantTerms, OnLapse};
use holdfast::rules::reservation::reply::CompletionResult;
use holdfast::rules::reservation::{self, CommandKind, KeyReply};
use proptest::prelude::{Strategy, prop_oneof};

use crate::multi_region::history::{home, part};
use crate::multi_region::world::{World, core, mutation, record_key, region};
use crate::world::{OPAQUE, endpoint, envelope, fingerprint, nonce};

const REGIONS: [&str; 2] = ["eu", "us"];

/// A rule that is switched off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Without {
    Nothing,
    /// R6: a key is not granted while an older epoch that may hide it is unsettled.
    Gate,
    /// R6: grants in the replica count as known.
    Replica,
    /// R5: nothing of an epoch commits after its seal.
    Seal,
    /// R7: a grant is a compare-and-set.
    Named,
    /// R4: after a lost epoch, a grant is flagged.
    Flag,
    /// R11: the ledger names losers.
    Ledger,
    /// R11: a completion says whether its region knew another one.
    Late,
    /// R7: grants are imported.
    Import,
    /// R7: an imported grant was returned to a client, so it is never voided.
    VoidImported,
    /// R8: a region voids only what no other region can have returned.
    VoidOwnOnly,
    /// The only region of a cluster replicates its earlier grants when others join.
    Backfill,
    /// R9: while an epoch is unsettled, no region returns another region's grant of it again.
    Repeats,
}

#[derive(Clone, Debug)]
pub(crate) enum Step {
    Ask {
        of: usize,
    },
    /// An attempt that waits for its response is sent again, to any region.
    Again {
        waiting: usize,
        of: usize,
    },
    Commit {
        pending: usize,
    },
    Answer {
        waiting: usize,
    },
    Complete {
        run: usize,
        of: usize,
    },
    /// A retry gets the answer that the region knows.
    Replay {
        of: usize,
    },
    Lapse {
        of: usize,
    },
    Seal {
        of: usize,
        current: bool,
    },
    Open {
        of: usize,
    },
    Import {
        of: usize,
    },
    Learn {
        of: usize,
    },
    /// Executes everything that a region has to do.
    Tend {
        of: usize,
    },
    Ship {
        of: usize,
        stream: usize,
        count: usize,
    },
    TakeOver {
        of: usize,
        planned: bool,
    },
    Settle {
        epoch: u64,
    },
    Lost {
        epoch: u64,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let of = 0..REGIONS.len();
    prop_oneof![
        4 => of.clone().prop_map(|of| Step::Ask { of }),
        2 => (0..4_usize, of.clone()).prop_map(|(waiting, of)| Step::Again { waiting, of }),
        4 => (0..4_usize).prop_map(|pending| Step::Commit { pending }),
        3 => (0..4_usize).prop_map(|waiting| Step::Answer { waiting }),
        2 => (0..4_usize, of.clone()).prop_map(|(run, of)| Step::Complete { run, of }),
        1 => of.clone().prop_map(|of| Step::Replay { of }),
        2 => of.clone().prop_map(|of| Step::Lapse { of }),
        2 => (of.clone(), proptest::bool::weighted(0.2)).prop_map(|(of, current)| Step::Seal { of, current }),
        4 => of.clone().prop_map(|of| Step::Tend { of }),
        3 => of.clone().prop_map(|of| Step::Open { of }),
        2 => of.clone().prop_map(|of| Step::Import { of }),
        3 => of.clone().prop_map(|of| Step::Learn { of }),
        5 => (of.clone(), 0..3_usize, 1..4_usize).prop_map(|(of, stream, count)| Step::Ship { of, stream, count }),
        2 => (of, proptest::bool::weighted(0.2)).prop_map(|(of, planned)| Step::TakeOver { of, planned }),
        3 => (1..4_u64).prop_map(|epoch| Step::Settle { epoch }),
        1 => (1..4_u64).prop_map(|epoch| Step::Lost { epoch }),
    ]
}

/// A region: its regional state, its streams, and its replica of the global group.
#[derive(Clone, Default)]
struct Region {
    state: RegionalHomeState,
    record: Option<reservation::Record>,
    /// The region's record, in the form of the global group.
    known: Option<MergedRecord>,
    streams: BTreeMap<StreamId, Vec<Mutation>>,
    /// Grants that this region has returned to a client.
    answered: BTreeSet<FencingToken>,
    view: World,
    /// Number of decisions that it made as the only region.
    alone: u64,
}

/// A proposed `Reserve`, which may commit at any time, or a grant that waits for revalidation.
#[derive(Clone)]
struct Call {
    of: usize,
    epoch: Epoch,
    named: Vec<GrantName>,
    command: reservation::KeyCommand,
    granted: Option<(GrantName, bool)>,
}

struct System {
    without: Without,
    on_lapse: OnLapse,
    /// Every key of the home is `global`.
    is_global: bool,
    world: World,
    regions: Vec<Region>,
    pending: Vec<Call>,
    waiting: Vec<Call>,
    runs: Vec<(GrantName, bool)>,
    /// Attempts that received their grant. Each executes once.
    ran: BTreeSet<Nonce>,
    /// Answers that clients received.
    returned: BTreeSet<(GrantName, Digest)>,
    /// Completions whose region knew another answer.
    late: BTreeSet<(GrantName, Digest)>,
    calls: u32,
}

const CONTEXT: GlobalContext =
    GlobalContext { now: LogTime::from_unix_ms(5), limits: DecisionLimits::STANDARD, clock: None };

fn key() -> RecordKey {
    record_key("k")
}

fn row(world: &World) -> &Home {
    &world.homes[&home()]
}

impl Call {
    fn nonce(&self) -> Nonce {
        let CommandKind::Reserve(reserve) = &self.command.kind else { panic!("a call requests a grant") };
        reserve.nonce.clone().expect("every attempt has a nonce")
    }
}

impl System {
    fn new(without: Without, on_lapse: OnLapse, is_global: bool) -> Self {
        let mut world = World::default();
        let order = REGIONS.iter().map(|name| region(name)).collect();
        world.apply(
            core,
            &GlobalCommand::Adopt(Adopt {
                home: home(),
                acting: region(REGIONS[0]),
                epoch: Epoch(1),
                order,
                electorate: None,
            }),
            &CONTEXT,
        );
        world.homes.get_mut(&home()).expect("the home was adopted").global_since = is_global.then_some(Epoch(1));
        let mut regions = vec![Region { view: world.clone(), ..Region::default() }; REGIONS.len()];
        let open = regional_epoch::EpochCommand::Open { epoch: Epoch(1), incarnation: 0 };
        regions[0].state = regional_epoch::decide(&RegionalHomeState::default(), open).1.expect("the epoch opens");
        let (pending, waiting, runs) = (Vec::new(), Vec::new(), Vec::new());
        let (ran, returned, late) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        Self { without, on_lapse, is_global, world, regions, pending, waiting, runs, ran, returned, late, calls: 0 }
    }

    fn take(&mut self, step: &Step) {
        match step {
            Step::Ask { of } => {
                self.calls += 1;
                self.ask(*of, nonce(&format!("n{}", self.calls)));
            }
            Step::Again { waiting, of } if !self.waiting.is_empty() => {
                let attempt = self.waiting[*waiting % self.waiting.len()].nonce();
                self.ask(*of, attempt);
            }
            Step::Commit { pending } if !self.pending.is_empty() => {
                let call = self.pending.remove(*pending % self.pending.len());
                self.commit(call);
            }
            Step::Answer { waiting } if !self.waiting.is_empty() => {
                let call = self.waiting.remove(*waiting % self.waiting.len());
                self.answer(&call);
            }
            Step::Again { .. } | Step::Commit { .. } | Step::Answer { .. } => {}
            Step::Complete { run, of } => self.complete(*run, *of),
            Step::Replay { of } if self.may_reply(*of) => self.returned.extend(self.answer_of(*of)),
            Step::Replay { .. } => {}
            Step::Lapse { of } => drop(self.lapse(*of)),
            Step::Seal { of, current } => self.seal(*of, *current),
            Step::Open { of } => self.open(*of),
            Step::Import { of } => self.import(*of, false),
            Step::Learn { of } => self.regions[*of].view = self.world.clone(),
            Step::Tend { of } => self.tend(*of),
            Step::Ship { of, stream, count } => self.ship(*of, *stream, *count),
            Step::TakeOver { of, planned } if row(&self.world).epoch < Epoch(4) => self.take_over(*of, *planned),
            Step::TakeOver { .. } => {}
            Step::Settle { epoch } => self.propose(&GlobalCommand::Settle { home: home(), epoch: Epoch(*epoch) }),
            Step::Lost { epoch } => {
                let signature = Signature { actor: "ops".into(), reason: "gone".into() };
                self.propose(&GlobalCommand::DeclareLost {
                    home: home(),
                    epoch: Epoch(*epoch),
                    signature,
                    retention_ms: None,
                });
            }
        }
    }

    /// The lease that a region counts ends. `None` if it counts none. A grant that was returned to no client is voided
    /// (R8).
    fn lapse(&mut self, of: usize) -> Option<KeyReply> {
        let holding = self.regions[of].record.as_ref().and_then(reservation::Record::active_grant)?;
        let (token, lease_revision) = (holding.token, holding.lease_revision);
        let was_returned = lease_revision > 0 || self.regions[of].answered.contains(&token);
        let open = self.place(of)?.0;
        let may_void = matches!(self.without, Without::VoidImported | Without::VoidOwnOnly)
            || row(&self.regions[of].view).may_void(token.epoch, open);
        let is_void = !was_returned && may_void;
        self.decide(
            of,
            &if is_void { CommandKind::Void { token } } else { CommandKind::Lapse { token, lease_revision } },
        )
    }

    /// What a region knows of the key: everything that its replica shows, and its own grants.
    fn known_to(&self, of: usize) -> MergedRecord {
        let here = &self.regions[of];
        let mut known = here.view.records.get(&key()).cloned().unwrap_or_else(|| MergedRecord::new(home()));
        let own = here.known.iter().flat_map(|own| own.attempts.clone());
        own.for_each(|attempt| drop(known.merge_attempt(attempt, &DecisionLimits::STANDARD)));
        known
    }

    fn answer_of(&self, of: usize) -> Option<(GrantName, Digest)> {
        let known = self.known_to(of);
        known.answer().map(|(token, completion)| (token.clone(), completion.envelope))
    }

    fn propose(&mut self, command: &GlobalCommand) {
        self.world.apply(core, command, &CONTEXT);
    }

    /// The open epoch and the next position of a region. Without the rule of [`Without::Seal`], also those of a sealed
    /// epoch.
    fn place(&self, of: usize) -> Option<(Epoch, u64)> {
        let state = &self.regions[of].state;
        let last = state.streams.last_key_value().map(|(epoch, written)| (*epoch, written.next));
        let alone = state.open.filter(|_| state.is_single_region()).map(|open| (open, self.regions[of].alone + 1));
        state.open_position().or(alone).or(last.filter(|_| self.without == Without::Seal))
    }

    /// R6: the decision of the leader on a `Reserve`, from its regional state and its replica.
    fn ask(&mut self, of: usize, nonce: Nonce) {
        let Some((epoch, _)) = self.place(of) else { return };
        if self.without != Without::Import && matches!(self.read(of), Resolution::NeedsImport(_)) {
            self.import(of, false);
        }
        let here = &self.regions[of];
        let view = row(&here.view);
        let past = match self.read(of) {
            _ if view.epoch != epoch || view.acting != region(REGIONS[of]) => return,
            Resolution::Replay(_) | Resolution::NeedsImport(_) => return,
            Resolution::UseRegional(past) => past,
        };
        let doubt = match past {
            EarlierEpochs::Settled => Doubt::Settled,
            EarlierEpochs::Lost if self.without == Without::Flag => Doubt::Settled,
            EarlierEpochs::Lost => Doubt::Lost,
            EarlierEpochs::Unsettled if self.without == Without::Gate => Doubt::Settled,
            EarlierEpochs::Unsettled => Doubt::UnsettledFailClosed,
        };
        let shown = here.view.records.get(&key()).map_or(&[][..], |record| &record.attempts);
        let named = shown.iter().map(|attempt| attempt.token.clone()).collect();
        let reserve = Reserve {
            fingerprint: fingerprint("A"),
            endpoint: endpoint("pay"),
            terms: self.terms(),
            nonce: Some(nonce),
            doubt,
            expected_token: here.record.as_ref().and_then(reservation::Record::last_token),
            request: None,
            worker: None,
        };
        let command = reservation::KeyCommand { epoch, kind: CommandKind::Reserve(Box::new(reserve)) };
        self.pending.push(Call { of, epoch, named, command, granted: None });
    }

    fn read(&self, of: usize) -> Resolution {
        let here = &self.regions[of];
        let merged = here.view.records.get(&key()).filter(|_| self.without != Without::Replica);
        let (home, own) = (row(&here.view), here.record.as_ref());
        key_resolution::resolve(&KeySources {
            home,
            own,
            merged,
            key_epoch: Epoch::FIRST,
            key_time_ms: None,
            single_region_until: here.state.single_region_until,
        })
    }

    fn terms(&self) -> GrantTerms {
        GrantTerms { policy_revision: 0, lease_ms: 500, on_lapse: self.on_lapse, retention_ms: 1_000 }
    }

    fn commit(&mut self, mut call: Call) {
        if self.without == Without::Named
            && let CommandKind::Reserve(reserve) = &mut call.command.kind
            && let Some(record) = &mut self.regions[call.of].record
        {
            // Without the rule, the grants made since the proposal are ignored.
            record.attempts.retain(|attempt| Some(attempt.token) <= reserve.expected_token);
            record.answer = record.answer.filter(|answer| Some(answer.token) <= reserve.expected_token);
            if record.attempts.is_empty() {
                self.regions[call.of].record = None;
            }
        }
        if let Some(KeyReply::Granted(grant)) = self.apply(call.of, &call.command) {
            let token = GrantName { fencing: grant.token, region: None };
            call.granted = Some((token, grant.possible_duplicate));
            self.waiting.push(call);
        }
    }

    fn decide(&mut self, of: usize, kind: &CommandKind) -> Option<KeyReply> {
        let (epoch, _) = self.place(of)?;
        self.apply(of, &reservation::KeyCommand { epoch, kind: kind.clone() })
    }

    /// Commits an entry of a region's log.
    fn apply(&mut self, of: usize, command: &reservation::KeyCommand) -> Option<KeyReply> {
        let (epoch, next_position) = self.place(of)?;
        let here = &mut self.regions[of];
        let context = reservation::KeyContext {
            open_epoch: Some(epoch),
            next_position,
            now: CONTEXT.now,
            key: OPAQUE,
            horizon_ms: None,
            clock: None,
        };
        let decision = reservation::decide(here.record.as_ref(), command, &context);
        if let Some(after) = decision.record {
            let commit = CommitPosition { epoch, position: next_position, region: region(REGIONS[of]) };
            let change = mutation_for(&key(), here.record.as_ref(), &after, &commit, &context);
            let known = here.known.get_or_insert_with(|| MergedRecord::new(home()));
            change
                .attempts
                .iter()
                .for_each(|attempt| drop(known.merge_attempt(attempt.clone(), &DecisionLimits::STANDARD)));
            here.record = Some(after);
            if here.state.is_single_region() {
                here.alone += 1;
                return Some(decision.reply);
            }
            if let Some(written) = here.state.streams.get_mut(&epoch) {
                written.next += 1;
            }
            push(here, of, epoch, StreamChange::Key(Box::new(change)));
        }
        Some(decision.reply)
    }

    /// R8: revalidates a grant and returns it. Then the process executes.
    fn answer(&mut self, call: &Call) {
        let Some((token, flagged)) = call.granted.clone() else { return };
        let here = &self.regions[call.of];
        let in_epoch = self.place(call.of).is_some_and(|(epoch, _)| epoch == call.epoch) && self.may_reply(call.of);
        let active = here.record.as_ref().and_then(reservation::Record::active_grant);
        let stands = active.is_some_and(|holding| holding.token == token.fencing);
        let still_stands = key_resolution::is_grant_valid(here.view.records.get(&key()), &call.named, &token);
        let granted_in = token.fencing.epoch;
        let may_repeat = granted_in == call.epoch || row(&here.view).may_repeat(granted_in);
        if !may_repeat && self.without != Without::Repeats {
            return;
        }
        if in_epoch && stands && (still_stands || self.without == Without::Replica) {
            self.regions[call.of].answered.insert(token.fencing);
            if self.ran.insert(call.nonce()) {
                self.runs.push((token, flagged));
            }
        }
    }

    /// R12: if every key is `global`, a response waits until the region's replica shows everything, in the epoch of the
    /// decision.
    fn may_reply(&self, of: usize) -> bool {
        let here = &self.regions[of];
        let is_shown = |(id, written): (&StreamId, &Vec<Mutation>)| {
            let shown = here.view.streams.get(id).map_or(0, |stream| stream.watermark);
            shown >= written.len() as u64 || row(&here.view).is_settled(id.epoch)
        };
        !self.is_global || here.state.open == Some(row(&here.view).epoch) && here.streams.iter().all(is_shown)
    }

    fn complete(&mut self, run: usize, of: usize) {
        let Some((token, _)) = self.runs.get(run).cloned() else { return };
        let fencing: FencingToken = token.fencing;
        let (before, outcome) = (self.known_to(of), (token.clone(), envelope(["e1", "e2"][of])));
        let is_new = before.completions().all(|(token, one)| (token, one.envelope) != (&outcome.0, outcome.1));
        let complete = Complete {
            token: fencing,
            fingerprint: fingerprint("A"),
            endpoint: endpoint("pay"),
            nonce: None,
            terms: self.terms(),
            envelope: envelope(["e1", "e2"][of]),
            retention_ms: None,
            answered_elsewhere: before.answer().is_some() && self.without != Without::Late,
            failure: None,
        };
        let reply = self.decide(of, &CommandKind::Complete(Box::new(complete)));
        if let Some(KeyReply::Completed { recorded, .. }) = reply {
            if before.answer().is_some() && is_new {
                self.late.insert(outcome);
            } else if recorded == CompletionResult::Answer && !self.is_global {
                self.returned.insert(outcome);
            }
        }
    }

    fn tend(&mut self, of: usize) {
        self.take(&Step::Learn { of });
        self.seal(of, false);
        (0..5).for_each(|stream| self.ship(of, stream, usize::MAX));
        (1..5).for_each(|epoch| self.take(&Step::Settle { epoch }));
        self.take(&Step::Learn { of });
        self.open(of);
        self.import(of, false);
    }

    /// Seals the first ended epoch of a region, or for a switchover the current one.
    fn seal(&mut self, of: usize, current: bool) {
        self.backfill(of);
        let (name, view) = (region(REGIONS[of]), row(&self.regions[of].view).clone());
        let epochs = view.ended.iter().map(|ended| ended.epoch).chain(current.then_some(view.epoch));
        let here = &mut self.regions[of];
        let alone = here.state.single_region_until;
        let sealed = |epoch: &Epoch| {
            Some(*epoch) <= alone || here.state.streams.get(epoch).is_some_and(|written| written.sealed)
        };
        let mut mine = epochs.filter(|epoch| view.owner(*epoch).is_some_and(|owner| *owner.region == name));
        let Some(epoch) = mine.find(|epoch| !sealed(epoch)) else { return };
        if let (regional_epoch::EpochReply::Sealed { .. }, Some(next)) =
            regional_epoch::decide(&here.state, regional_epoch::EpochCommand::Seal { epoch })
        {
            here.state = next;
            push(here, of, epoch, StreamChange::Seal);
        }
    }

    fn open(&mut self, of: usize) {
        let here = &mut self.regions[of];
        let view = row(&here.view);
        if view.acting != region(REGIONS[of]) {
            return;
        }
        let open = regional_epoch::EpochCommand::Open { epoch: view.epoch, incarnation: view.incarnation };
        if let (regional_epoch::EpochReply::Opened, Some(next)) = regional_epoch::decide(&here.state, open) {
            here.state = next;
            self.import(of, true);
        }
    }

    /// R7: imports grants of settled epochs from the replica.
    fn import(&mut self, of: usize, opens: bool) {
        let Some((epoch, next_position)) = self.regions[of].state.open_position() else { return };
        let here = &mut self.regions[of];
        let view = row(&here.view);
        let Some(shown) = here.view.records.get(&key()).filter(|_| self.without != Without::Import) else { return };
        let trusts = |attempt: &ReplicatedAttempt| view.trusts(attempt.token.fencing.epoch);
        let Some(found) = missing_import(here.record.as_ref(), shown, opens, trusts) else { return };
        let context = reservation::KeyContext {
            open_epoch: Some(epoch),
            next_position,
            now: CONTEXT.now,
            key: OPAQUE,
            horizon_ms: None,
            clock: None,
        };
        if let Some(mut record) = import(here.record.as_ref(), &found, &context) {
            for attempt in record.attempts.iter_mut().filter(|_| self.without == Without::VoidImported) {
                if let reservation::record::Phase::InProgress { lease_revision, .. } = &mut attempt.phase {
                    *lease_revision = 0;
                }
            }
            let known = here.known.get_or_insert_with(|| MergedRecord::new(home()));
            for attempt in &found.attempts {
                let token = GrantName { fencing: attempt.token, region: None };
                let merged = shown.get(&token).cloned();
                merged.into_iter().for_each(|attempt| drop(known.merge_attempt(attempt, &DecisionLimits::STANDARD)));
            }
            here.record = Some(record);
        }
    }

    fn ship(&mut self, of: usize, stream: usize, count: usize) {
        let Some((id, written)) = self.regions[of].streams.iter().nth(stream) else { return };
        let watermark = self.world.streams.get(id).map_or(0, |stream| stream.watermark);
        if let Some(ship) = part(id, written, watermark + 1, count) {
            self.propose(&GlobalCommand::Ship(ship));
        }
    }

    fn take_over(&mut self, of: usize, planned: bool) {
        let view = row(&self.regions[of].view);
        let epoch = Epoch(view.epoch.0 + 1);
        let acting = REGIONS.iter().position(|name| region(name) == view.acting).unwrap_or(0);
        let id = StreamId { home: home(), epoch: view.epoch, region: view.acting.clone(), incarnation: 0 };
        let end = self.regions[acting].streams.get(&id).map_or(0, Vec::len) as u64;
        let cause = match planned {
            true => TakeOverCause::Planned { end, contracts: None, is_global: None, electorate: None },
            false => TakeOverCause::LeaseExpired { renewal: view.renewal },
        };
        let (name, incarnation) = (region(REGIONS[of]), 0);
        self.propose(&GlobalCommand::TakeOver(TakeOver { home: home(), epoch, region: name, incarnation, cause }));
    }
}

fn push(here: &mut Region, of: usize, epoch: Epoch, change: StreamChange) {
    let id = StreamId { home: home(), epoch, region: region(REGIONS[of]), incarnation: 0 };
    let written = here.streams.entry(id).or_default();
    written.push(mutation(&change));
}
