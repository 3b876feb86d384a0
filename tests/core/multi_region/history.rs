//! Random histories of one home: three regions write streams, and the global group receives them in parts, repeatedly,
//! late and out of order.
//!
//! Regions follow their rules: they write only in an epoch that they have opened and not sealed. The global group may
//! receive any command that was ever sent.

use std::collections::{BTreeMap, BTreeSet};

use holdfast::base::ids::{Epoch, FencingToken, HomeId, RecordKey};
use holdfast::base::time::LogTime;
use holdfast::rules::cluster_config::Signature;
use holdfast::rules::multi_region::attempt::{
    CommitPosition, Completion, GrantName, LOCAL_EPOCH, ReplicatedAttempt, ReplicatedPhase,
};
use holdfast::rules::multi_region::command::{
    AcknowledgeTasks, Adopt, KeyChange, Mutation, RenewLease, ReportRestore, Ship, StreamChange, Sweep, TakeOver,
    TakeOverCause,
};
use holdfast::rules::multi_region::conflicts::{TaskId, TaskVerdict};
use holdfast::rules::multi_region::state::{StreamId, next_chain_hash};
use holdfast::rules::multi_region::{DecisionLimits, GlobalCommand, GlobalContext, GlobalDecision, MergedRecord};
use holdfast::rules::policy::Consistency;
use holdfast_client::keys::TaggedKey;
use proptest::prelude::{Strategy, any, prop_oneof};

use crate::multi_region::world::{Core, World, agreed, attempt, mutation, record_key, region};
use crate::world::envelope;

/// The regions. The home has the name of the first.
pub(crate) const REGIONS: [&str; 3] = ["eu", "us", "ap"];

/// An operation of a region on a key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum What {
    Grant,
    Lapse,
    Release,
    Complete,
}

/// One step of a history. Numbers are taken modulo the number of candidates.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Write { region: usize, local: bool, key: usize, what: What, pick: usize, flagged: bool },
    Seal { region: usize },
    Open { region: usize },
    Ship { stream: usize, back: u64, skip: bool, count: usize },
    Again { message: usize },
    Renew { region: usize, lease_ms: u32 },
    TakeOver { region: usize, stale: u64, how: u8, global: bool },
    Settle { epoch: u64 },
    Lost { epoch: u64 },
    Retire { epoch: u64 },
    Restore { region: usize },
    Sweep { region: usize },
    Take { task: usize, worker: usize },
    Close { task: usize, worker: usize, undone: bool },
    Prune,
    Pass { ms: u64 },
}

pub(crate) fn steps(most: usize) -> impl Strategy<Value = Vec<Step>> {
    let what = prop_oneof![
        3 => proptest::strategy::Just(What::Grant),
        1 => proptest::strategy::Just(What::Lapse),
        1 => proptest::strategy::Just(What::Release),
        2 => proptest::strategy::Just(What::Complete),
    ];
    let region = 0..REGIONS.len();
    let epoch = 1..5_u64;
    let write = (region.clone(), proptest::bool::weighted(0.2), 0..3_usize, what, 0..8_usize, any::<bool>())
        .prop_map(|(region, local, key, what, pick, flagged)| Step::Write { region, local, key, what, pick, flagged });
    let ship = (0..6_usize, 0..4_u64, proptest::bool::weighted(0.05), 1..6_usize)
        .prop_map(|(stream, back, skip, count)| Step::Ship { stream, back, skip, count });
    let take_over = (region.clone(), 0..2_u64, 0..4_u8, any::<bool>())
        .prop_map(|(region, stale, how, global)| Step::TakeOver { region, stale, how, global });
    let long = 36_000_000_000_u64;
    let step = prop_oneof![
        10 => write,
        10 => ship,
        3 => region.clone().prop_map(|region| Step::Seal { region }),
        4 => region.clone().prop_map(|region| Step::Open { region }),
        3 => any::<usize>().prop_map(|message| Step::Again { message }),
        2 => (region.clone(), 9_000..20_000_u32).prop_map(|(region, lease_ms)| Step::Renew { region, lease_ms }),
        4 => take_over,
        3 => epoch.clone().prop_map(|epoch| Step::Settle { epoch }),
        1 => epoch.clone().prop_map(|epoch| Step::Lost { epoch }),
        1 => epoch.prop_map(|epoch| Step::Retire { epoch }),
        1 => region.prop_map(|region| Step::Restore { region }),
        4 => (0..4 * REGIONS.len()).prop_map(|region| Step::Sweep { region }),
        1 => (0..9_usize, 0..2_usize).prop_map(|(task, worker)| Step::Take { task, worker }),
        2 => (0..9_usize, 0..2_usize, any::<bool>())
            .prop_map(|(task, worker, undone)| Step::Close { task, worker, undone }),
        1 => proptest::strategy::Just(Step::Prune),
        2 => prop_oneof![3 => 1..2_000_u64, 1 => long..long + 2].prop_map(|ms| Step::Pass { ms }),
    ];
    proptest::collection::vec(step, 1..most)
}

/// The state of one region.
#[derive(Clone, Default)]
struct Regional {
    incarnation: u64,
    open: Option<Epoch>,
    sealed: BTreeSet<Epoch>,
    records: BTreeMap<RecordKey, MergedRecord>,
}

/// An applied command, with the state before it.
pub(crate) struct Applied {
    pub(crate) before: World,
    pub(crate) command: GlobalCommand,
    pub(crate) context: GlobalContext,
    pub(crate) decision: GlobalDecision,
}

/// The regions and the global group during a history.
pub(crate) struct History {
    core: Core,
    pub(crate) world: World,
    pub(crate) context: GlobalContext,
    /// All mutations that were written, whether or not the global group has received them.
    pub(crate) streams: BTreeMap<StreamId, Vec<Mutation>>,
    regions: Vec<Regional>,
    proposed: Vec<GlobalCommand>,
    keys: Vec<RecordKey>,
}

/// The home of the history.
pub(crate) fn home() -> HomeId {
    region(REGIONS[0]).home()
}

fn signature(actor: &str) -> Signature {
    Signature { actor: actor.into(), reason: "checked".into() }
}

impl History {
    pub(crate) fn new(core: Core, limits: DecisionLimits) -> Self {
        let context = GlobalContext { now: LogTime::from_unix_ms(1_000), limits, clock: None };
        let tagged =
            |mint, time| record_key(&TaggedKey::mint("eu", mint, time, [1; 10]).expect("the key is valid").to_string());
        let mut life = Self {
            core,
            world: World::default(),
            context,
            streams: BTreeMap::new(),
            regions: vec![Regional::default(); REGIONS.len()],
            proposed: Vec::new(),
            keys: vec![record_key("opaque"), tagged(1, 1_000), tagged(2, 1_500)],
        };
        let order = REGIONS.iter().map(|name| region(name)).collect();
        let adopt = Adopt { home: home(), acting: region(REGIONS[0]), epoch: Epoch(1), order, electorate: None };
        life.propose(GlobalCommand::Adopt(adopt));
        life.regions[0].open = Some(Epoch(1));
        life
    }

    /// Executes a step. Returns the command that was applied, if there was one.
    pub(crate) fn take(&mut self, step: &Step) -> Option<Applied> {
        let command = match step {
            Step::Write { region, local, key, what, pick, flagged } => {
                let key = self.keys[*key].clone();
                self.write(*region, *local, &key, *what, *pick, *flagged);
                return None;
            }
            Step::Seal { region } => {
                self.seal(*region);
                return None;
            }
            Step::Open { region } => {
                self.open(*region);
                return None;
            }
            Step::Pass { ms } => {
                self.context.now = self.context.now.plus_ms(*ms);
                return None;
            }
            Step::Ship { stream, back, skip, count } => self.ship(*stream, *back, *skip, *count)?,
            Step::Again { message } => self.proposed[*message % self.proposed.len()].clone(),
            Step::Renew { region: of, lease_ms } => GlobalCommand::RenewLease(RenewLease {
                home: home(),
                region: region(REGIONS[*of]),
                incarnation: self.regions[*of].incarnation,
                epoch: self.home_row().epoch,
                lease_ms: *lease_ms,
            }),
            Step::TakeOver { region, stale, how, global } => self.take_over(*region, *stale, *how, *global),
            Step::Settle { epoch } => GlobalCommand::Settle { home: home(), epoch: Epoch(*epoch) },
            Step::Lost { epoch } => GlobalCommand::DeclareLost {
                home: home(),
                epoch: Epoch(*epoch),
                signature: signature("ops"),
                retention_ms: None,
            },
            Step::Retire { epoch } => GlobalCommand::Retire { home: home(), epoch: Epoch(*epoch) },
            Step::Restore { region: of } => {
                let regional = &mut self.regions[*of];
                regional.incarnation += 1;
                regional.open = None;
                let incarnation = regional.incarnation;
                GlobalCommand::Restored(ReportRestore { home: home(), region: region(REGIONS[*of]), incarnation })
            }
            Step::Sweep { region: of } => {
                let acting = REGIONS.iter().position(|name| region(name) == self.home_row().acting);
                self.sweep(if *of < REGIONS.len() { *of } else { acting? })
            }
            Step::Take { task, worker } => {
                let tasks = self.task(*task).into_iter().collect();
                GlobalCommand::Acknowledge(AcknowledgeTasks {
                    tasks,
                    worker: worker_name(*worker).into(),
                    instead_of: None,
                })
            }
            Step::Close { task, worker, undone } => GlobalCommand::Close {
                task: self.task(*task)?,
                verdict: if *undone { TaskVerdict::Compensated } else { TaskVerdict::NotNeeded },
                signature: signature(worker_name(*worker)),
            },
            Step::Prune => GlobalCommand::Prune { count: 2 },
        };
        Some(self.propose(command))
    }

    pub(crate) fn propose(&mut self, command: GlobalCommand) -> Applied {
        let before = self.world.clone();
        let decision = self.world.apply(self.core, &command, &self.context);
        self.proposed.push(command.clone());
        Applied { before, command, context: self.context, decision }
    }

    fn home_row(&self) -> &holdfast::rules::multi_region::state::Home {
        self.world.homes.get(&home()).expect("the home was adopted")
    }

    fn task(&self, pick: usize) -> Option<TaskId> {
        let count = self.world.tasks.len().max(1);
        self.world.tasks.keys().nth(pick % count).copied()
    }

    fn stream_of(&self, of: usize, epoch: Epoch) -> StreamId {
        let incarnation = self.regions[of].incarnation;
        StreamId { home: home(), epoch, region: region(REGIONS[of]), incarnation }
    }

    /// Grants that a client may complete: those of all regions.
    fn tokens(&self, key: &RecordKey) -> Vec<ReplicatedAttempt> {
        let records = self.regions.iter().filter_map(|regional| regional.records.get(key));
        records.flat_map(|record| record.attempts.clone()).collect()
    }

    fn write(&mut self, of: usize, local: bool, key: &RecordKey, what: What, pick: usize, flagged: bool) {
        let Some(epoch) = (if local { Some(LOCAL_EPOCH) } else { self.regions[of].open }) else { return };
        let stream = self.stream_of(of, epoch);
        let position = stream.position_before_first() + self.streams.get(&stream).map_or(0, Vec::len) as u64 + 1;
        let own = self.regions[of].records.entry(key.clone()).or_insert_with(|| MergedRecord::new(home())).clone();
        let in_progress: Vec<&ReplicatedAttempt> =
            own.attempts.iter().filter(|attempt| attempt.is_in_progress()).collect();
        let open: Vec<&ReplicatedAttempt> = own.attempts.iter().filter(|one| one.completions().is_empty()).collect();
        let all = self.tokens(key);
        let picked = |list: &[&ReplicatedAttempt]| {
            list.get(pick % list.len().max(1)).map(|attempt| ReplicatedAttempt::clone(attempt))
        };
        let changed = match what {
            What::Grant => {
                let fencing = FencingToken { epoch, sequence: position };
                let token = GrantName::new(fencing, &region(REGIONS[of]));
                Some(attempt(token, flagged, ReplicatedPhase::InProgress { lease_ms: 500, lease_revision: 0 }))
            }
            What::Lapse => {
                picked(&in_progress).map(|attempt| ReplicatedAttempt { phase: ReplicatedPhase::Lapsed, ..attempt })
            }
            What::Release => {
                picked(&open).map(|attempt| ReplicatedAttempt { phase: ReplicatedPhase::Released, ..attempt })
            }
            What::Complete => picked(&all.iter().collect::<Vec<_>>()).map(|attempt| {
                let commit = CommitPosition { epoch, position, region: region(REGIONS[of]) };
                let envelope = envelope(["e1", "e2", "e3"][pick % 3]);
                let (late, completed_at) = (own.answer().is_some(), self.context.now);
                let report = Completion { envelope, commit, late, completed_at, lag_ms: 0 };
                // A completion does not know whether its grant was flagged.
                ReplicatedAttempt { phase: ReplicatedPhase::Completed(vec![report]), flagged: None, ..attempt }
            }),
        };
        let Some(changed) = changed else { return };
        let record = self.regions[of].records.entry(key.clone()).or_insert_with(|| MergedRecord::new(home()));
        drop(record.merge_attempt(changed.clone(), &DecisionLimits::STANDARD));
        let change = KeyChange {
            key: key.clone(),
            attempts: vec![changed],
            checkpoint_update: None,
            is_registered: false,
            retracted: Vec::new(),
            story: None,
            delivery: None,
        };
        self.push(stream, StreamChange::Key(Box::new(change)));
    }

    fn push(&mut self, stream: StreamId, change: StreamChange) {
        let written = self.streams.entry(stream).or_default();
        written.push(mutation(&change));
    }

    /// Seals the first ended epoch of the region, or the current one.
    fn seal(&mut self, of: usize) {
        let (name, home) = (region(REGIONS[of]), self.home_row().clone());
        let epochs = home.ended.iter().map(|ended| ended.epoch).chain([home.epoch]);
        let regional = &self.regions[of];
        let mine = |epoch: &Epoch| {
            let owner = home.owner(*epoch);
            owner.is_some_and(|owner| *owner.region == name && owner.incarnation == regional.incarnation)
        };
        let Some(epoch) = epochs.filter(mine).find(|epoch| !regional.sealed.contains(epoch)) else { return };
        let regional = &mut self.regions[of];
        regional.sealed.insert(epoch);
        regional.open = regional.open.filter(|open| *open != epoch);
        let stream = self.stream_of(of, epoch);
        self.push(stream, StreamChange::Seal);
    }

    fn open(&mut self, of: usize) {
        let home = self.home_row().clone();
        let acts = home.acting == region(REGIONS[of]) && home.lost.is_none();
        let regional = &mut self.regions[of];
        let may = acts && home.incarnation == regional.incarnation && !regional.sealed.contains(&home.epoch);
        if !may || regional.open.is_some() {
            return;
        }
        regional.open = Some(home.epoch);
        for (key, record) in &self.world.records {
            let own = regional.records.entry(key.clone()).or_insert_with(|| MergedRecord::new(record.home.clone()));
            for attempt in &record.attempts {
                drop(own.merge_attempt(attempt.clone(), &DecisionLimits::STANDARD));
            }
        }
    }

    fn ship(&self, stream: usize, back: u64, skip: bool, count: usize) -> Option<GlobalCommand> {
        let (id, written) = self.streams.iter().nth(stream % self.streams.len().max(1))?;
        let watermark = self.world.streams.get(id).map_or(id.position_before_first(), |stream| stream.watermark);
        let first = (watermark + 1).saturating_sub(back).max(id.position_before_first() + 1) + u64::from(skip);
        Some(GlobalCommand::Ship(part(id, written, first, count)?))
    }

    fn take_over(&self, of: usize, stale: u64, how: u8, global: bool) -> GlobalCommand {
        let home_row = self.home_row();
        let renewal = home_row.renewal.saturating_sub(stale);
        let stream = StreamId {
            home: home(),
            epoch: home_row.epoch,
            region: home_row.acting.clone(),
            incarnation: home_row.incarnation,
        };
        let end = self.streams.get(&stream).map_or(0, Vec::len) as u64;
        let consistency = if global { Consistency::Global } else { Consistency::Home };
        let cause = match how {
            0 => TakeOverCause::LeaseExpired { renewal },
            1 => TakeOverCause::OperatorConfirmed { renewal, signature: signature("ops") },
            _ => TakeOverCause::Planned {
                end,
                contracts: Some(agreed(1, &[("pay", consistency)])),
                is_global: None,
                electorate: None,
            },
        };
        GlobalCommand::TakeOver(TakeOver {
            home: home(),
            epoch: Epoch(home_row.epoch.0 + 1),
            region: region(REGIONS[of]),
            incarnation: self.regions[of].incarnation,
            cause,
        })
    }

    /// The region removes the records without an attempt in progress, and reports them.
    fn sweep(&mut self, of: usize) -> GlobalCommand {
        let epoch = self.home_row().epoch;
        let stream = self.stream_of(of, epoch);
        let up_to = self.streams.get(&stream).map_or(0, Vec::len) as u64;
        let regional = &mut self.regions[of];
        let ended = |record: &MergedRecord| record.attempts.iter().all(|attempt| !attempt.is_in_progress());
        let keys: Vec<RecordKey> =
            self.keys.iter().filter(|key| regional.records.get(*key).is_none_or(ended)).cloned().collect();
        keys.iter().for_each(|key| drop(regional.records.remove(key)));
        let (incarnation, name) = (regional.incarnation, region(REGIONS[of]));
        GlobalCommand::Sweep(Sweep { home: home(), region: name, incarnation, epoch, up_to, keys })
    }
}

fn worker_name(worker: usize) -> &'static str {
    ["ada", "bob"][worker]
}

/// A part of a stream, as its region sends it. `None` if the stream has nothing there.
pub(crate) fn part(id: &StreamId, written: &[Mutation], first: u64, count: usize) -> Option<Ship> {
    let before = usize::try_from(first - id.position_before_first() - 1).ok()?;
    let mutations: Vec<Mutation> = written.get(before..)?.iter().take(count).cloned().collect();
    if mutations.is_empty() {
        return None;
    }
    let chain = written.iter().take(before).fold(id.empty().chain, |chain, one| next_chain_hash(chain, one.digest));
    Some(Ship { stream: id.clone(), first, chain, mutations })
}
