//! Samples of everything that a global group stores: with every field set, and with every optional field missing.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast::base::ids::{Digest, Epoch, HomeId};
use holdfast::base::time::LogTime;
use holdfast::rules::cluster_config::Signature;
use holdfast::rules::multi_region::attempt::{
    CheckpointUpdate, CommitPosition, Completion, GrantName, LOCAL_EPOCH, ReplicatedAttempt, ReplicatedPhase,
};
use holdfast::rules::multi_region::command::{
    AcknowledgeTasks, Adopt, KeyChange, Mutation, RenewLease, ReportRestore, Ship, StreamChange, Sweep, TakeOver,
    TakeOverCause,
};
use holdfast::rules::multi_region::conflicts::{
    Conflict, ConflictEvent, LedgerEntry, Subject, Task, TaskId, TaskState, TaskVerdict, WithdrawalReason,
};
use holdfast::rules::multi_region::merge::Winner;
use holdfast::rules::multi_region::state::{
    ConsistencyRevision, EpochLoss, GroupRow, Home, HomeConsistency, LossCause, MergedStream, StreamId, UnsettledEpoch,
};
use holdfast::rules::multi_region::{GlobalCommand, MergedRecord, regional_epoch};
use holdfast::rules::policy::Consistency;
use holdfast::rules::policy::consistency_rules::ConsistencyRules;
use holdfast::rules::policy::pattern::{Pattern, Target};
use holdfast::rules::reservation::import::Import;
use holdfast::rules::reservation::record::Homing;
use holdfast::rules::reservation::record::OnLapse;
use holdfast::storage::codec::batch::{Batch, GlobalOperation, ImportOperation, LogOperation};

use crate::multi_region::world::{mutation, region, token};
use crate::samples::{AT, endpoint, full_record, key, point, request, tenant, terms};

const ENVELOPE: Digest = Digest([0xe1; 32]);
const TASK: TaskId = TaskId([0x7a; 16]);

fn at(ms: u64) -> LogTime {
    LogTime::from_unix_ms(AT + ms)
}

fn home() -> HomeId {
    region("eu-1").home()
}

fn signature() -> Signature {
    Signature { actor: "ada".into(), reason: "ticket 812".into() }
}

fn commit(epoch: u64, position: u64) -> CommitPosition {
    CommitPosition { epoch: Epoch(epoch), position, region: region("us-2") }
}

fn attempt(token: GrantName, phase: ReplicatedPhase) -> ReplicatedAttempt {
    let (number, flagged) = (2, (phase != ReplicatedPhase::Released).then_some(phase == ReplicatedPhase::Lapsed));
    let (terms, fingerprint) = (terms(OnLapse::Hold), request());
    ReplicatedAttempt { token, number, endpoint: endpoint(), terms, fingerprint, nonce: None, flagged, phase }
}

/// A grant in every phase, in ascending order of tokens. The first one is `local`.
fn attempts() -> Vec<ReplicatedAttempt> {
    let completion =
        |late| Completion { envelope: ENVELOPE, commit: commit(3, 52), late, completed_at: at(2), lag_ms: 0 };
    let in_progress = ReplicatedPhase::InProgress { lease_ms: 30_000, lease_revision: 2 };
    vec![
        attempt(token(0, 7, "us-2"), ReplicatedPhase::Completed(vec![completion(false), completion(true)])),
        attempt(token(3, 10, "eu-1"), ReplicatedPhase::Lapsed),
        attempt(token(3, 20, "eu-1"), ReplicatedPhase::Released),
        ReplicatedAttempt {
            nonce: full_record().attempts[0].nonce.clone(),
            ..attempt(token(4, 1, "eu-1"), in_progress)
        },
    ]
}

fn placed() -> CheckpointUpdate {
    CheckpointUpdate { commit: commit(3, 51), checkpoint: Some(point()) }
}

/// Mutations of a key, with all optional fields and without, and a seal.
pub(crate) fn changes() -> Vec<StreamChange> {
    let gone = CheckpointUpdate { commit: commit(0, 51), checkpoint: None };
    let changed = |attempts, placed| {
        StreamChange::Key(Box::new(KeyChange {
            key: key(),
            attempts,
            checkpoint_update: placed,
            is_registered: false,
            retracted: Vec::new(),
            story: None,
            delivery: None,
        }))
    };
    vec![changed(attempts(), Some(placed())), changed(Vec::new(), Some(gone)), StreamChange::Seal]
}

/// The mutation for keys that a region has removed from an endpoint.
pub(crate) fn forgotten() -> StreamChange {
    StreamChange::Forgotten { tenant: tenant(), endpoint: endpoint(), time_ms: AT }
}

/// Every command, and every cause of a takeover.
pub(crate) fn commands() -> Vec<GlobalCommand> {
    let (home, region, epoch, incarnation) = (home(), region("us-2"), Epoch(4), 2);
    let order = vec![region.clone(), self::region("eu-1")];
    let take_over = |cause| {
        GlobalCommand::TakeOver(TakeOver { home: self::home(), epoch, region: order[0].clone(), incarnation, cause })
    };
    let mutations = changes().iter().map(mutation).map(|one| Mutation { bytes: one.bytes + 9, ..one }).collect();
    let stream = StreamId { home: home.clone(), epoch, region: region.clone(), incarnation };
    let keys = vec![key()];
    vec![
        GlobalCommand::Adopt(Adopt {
            home: home.clone(),
            acting: region.clone(),
            epoch,
            order: order.clone(),
            electorate: None,
        }),
        GlobalCommand::Order { home: home.clone(), order: order.clone() },
        GlobalCommand::RenewLease(RenewLease {
            home: home.clone(),
            region: region.clone(),
            incarnation,
            epoch,
            lease_ms: 10_000,
        }),
        take_over(TakeOverCause::LeaseExpired { renewal: 812 }),
        take_over(TakeOverCause::OperatorConfirmed { renewal: 812, signature: signature() }),
        take_over(TakeOverCause::Planned {
            end: 53,
            contracts: Some(agreed()),
            is_global: Some(false),
            electorate: None,
        }),
        take_over(TakeOverCause::Planned { end: 53, contracts: None, is_global: None, electorate: None }),
        GlobalCommand::Ship(Ship { stream, first: 51, chain: Digest([0xc4; 32]), mutations }),
        GlobalCommand::Settle { home: home.clone(), epoch },
        GlobalCommand::DeclareLost { home: home.clone(), epoch, signature: signature(), retention_ms: None },
        GlobalCommand::Retire { home: home.clone(), epoch },
        GlobalCommand::Restored(ReportRestore { home: home.clone(), region: region.clone(), incarnation }),
        GlobalCommand::Sweep(Sweep { home: home.clone(), region, incarnation, epoch, up_to: 53, keys }),
        GlobalCommand::Prune { count: 256 },
        GlobalCommand::Acknowledge(AcknowledgeTasks {
            tasks: vec![TASK],
            worker: "ada".into(),
            instead_of: Some("bob".into()),
        }),
        GlobalCommand::Acknowledge(AcknowledgeTasks { tasks: Vec::new(), worker: "ada".into(), instead_of: None }),
        GlobalCommand::Close { task: TASK, verdict: TaskVerdict::Compensated, signature: signature() },
        GlobalCommand::Close { task: TASK, verdict: TaskVerdict::NotNeeded, signature: signature() },
    ]
}

/// Every operation of the global layer, for the logs of global groups and of regions.
pub(crate) fn batch() -> Batch {
    let envelopes = vec![Bytes::from_static(b"\x01envelope"), Bytes::from_static(b"\x01other")];
    let proposed = |command| LogOperation::Global(Box::new(GlobalOperation { command, envelopes: envelopes.clone() }));
    let epoch = Epoch(4);
    let regional = [
        regional_epoch::EpochCommand::Seal { epoch },
        regional_epoch::EpochCommand::Open { epoch, incarnation: 2 },
        regional_epoch::EpochCommand::Restore { incarnation: 2 },
        regional_epoch::EpochCommand::Confirm { incarnation: 2 },
        regional_epoch::EpochCommand::Forget { epoch },
    ];
    let full = full_record();
    let import = |checkpoint, answered: bool| {
        let import = Import {
            endpoint: endpoint(),
            terms: terms(OnLapse::Hold),
            attempts: full.attempts.clone(),
            checkpoint,
            is_newer_checkpoint: !answered,
            answered,
            retracted: Vec::new(),
            story: None,
            delivery: None,
            drops_delivery: false,
        };
        LogOperation::Import(Box::new(ImportOperation {
            key: key(),
            home: home(),
            epoch,
            import,
            homing: Homing::Implied,
        }))
    };
    let mut operations: Vec<LogOperation> = commands().into_iter().map(proposed).collect();
    operations.extend(regional.map(|command| LogOperation::Epoch { home: home(), command }));
    operations.push(LogOperation::TruncateOutbox { home: home(), epoch, up_to: 53 });
    operations.extend([import(Some(point()), false), import(None, true)]);
    Batch { clock_unix_ms: AT, is_dated: false, operations }
}

pub(crate) fn group() -> GroupRow {
    GroupRow { ledger_first: 3, ledger_next: 812 }
}

/// A home after every kind of event, and one that was only adopted.
pub(crate) fn homes() -> [Home; 2] {
    let lost = |cause| Some(EpochLoss { at: at(3), cause, retention_ms: None });
    let restored = || lost(LossCause::Restored { incarnation: 2 });
    let ended = |epoch, lost| {
        let region = region("us-2");
        UnsettledEpoch { epoch: Epoch(epoch), region, incarnation: 1, ended_at: at(epoch), lost, voting: None }
    };
    let adopted = Home {
        epoch: Epoch(1),
        acting: region("eu-1"),
        incarnation: 0,
        lost: None,
        renewal: 0,
        renewed_in: None,
        lease_ms: 0,
        ended: Vec::new(),
        global_since: None,
        horizon_ms: None,
        order: vec![region("eu-1")],
        incarnations: [].into(),
        voting: None,
    };
    let full = Home {
        epoch: Epoch(9),
        incarnation: 1,
        lost: restored(),
        renewal: 812,
        renewed_in: Some(Epoch(8)),
        lease_ms: 10_000,
        ended: vec![ended(3, None), ended(5, lost(LossCause::Declared(signature()))), ended(8, restored())],
        global_since: Some(Epoch(7)),
        horizon_ms: None,
        order: vec![region("eu-1"), region("us-2")],
        incarnations: [(region("ap-3"), 1), (region("us-2"), 2)].into(),
        ..adopted.clone()
    };
    [full, adopted]
}

pub(crate) fn stream() -> MergedStream {
    MergedStream { watermark: 53, chain: Digest([0xc4; 32]), sealed: true }
}

/// Every consistency, for a tenant's endpoint, a name and a pattern.
fn agreed() -> ConsistencyRevision {
    let target =
        |tenant, endpoint: &str| Target { tenant, pattern: Pattern::parse(endpoint).expect("the pattern is valid") };
    let rules = vec![
        (target(Some(tenant()), "POST /v1/charges"), Consistency::Global),
        (target(None, "POST /v1/charges"), Consistency::Home),
        (target(None, "POST /v1/*"), Consistency::Local),
    ];
    ConsistencyRevision { revision: 12, endpoints: ConsistencyRules::new(rules).into() }
}

pub(crate) fn contracts() -> HomeConsistency {
    HomeConsistency { since: Epoch(4), current: agreed() }
}

fn subjects() -> [Subject; 3] {
    let loser = |envelopes: &[Digest]| {
        let envelopes = envelopes.iter().copied().collect();
        Subject::Loser { token: token(0, 7, "us-2"), envelopes }
    };
    [loser(&[ENVELOPE, Digest([0xe2; 32])]), loser(&[]), Subject::NotKept]
}

/// Evidence for which a record had no room: a grant with an outcome, and one without.
fn missed() -> BTreeSet<(GrantName, Option<Digest>)> {
    [(token(1, 5, "eu-1"), Some(ENVELOPE)), (token(1, 6, "eu-1"), None)].into()
}

/// A record with conflicts, and one of which only the checkpoint is known.
pub(crate) fn records() -> [MergedRecord; 2] {
    let conflict = |subject: Subject| {
        let (withdrawn, undone) = (subject == Subject::NotKept, subject != Subject::NotKept);
        Conflict { subject, task: TASK, withdrawn, compensated: undone }
    };
    let (conflicts, not_kept) = (subjects().map(conflict).into(), missed());
    let placed = Some(placed());
    let (only, changed_at) = (MergedRecord { checkpoint_update: placed.clone(), ..MergedRecord::new(home()) }, at(5));
    [
        MergedRecord {
            home: home(),
            attempts: attempts(),
            checkpoint_update: placed,
            conflicts,
            not_kept,
            changed_at,
            is_registered: false,
            retracted: BTreeSet::new(),
            story: None,
            delivery: None,
        },
        only,
    ]
}

/// A task in every state.
pub(crate) fn tasks() -> [Task; 5] {
    let [subject, unknown, _] = subjects();
    let task = |state| Task { key: key(), subject: subject.clone(), found_at: at(1), state };
    [
        task(TaskState::Acknowledged { worker: "ada".into(), at: at(2) }),
        task(TaskState::Closed { verdict: TaskVerdict::Compensated, signature: signature(), at: at(3) }),
        task(TaskState::Withdrawn { why: WithdrawalReason::Won, at: at(3) }),
        task(TaskState::Withdrawn { why: WithdrawalReason::Released, at: at(3) }),
        Task { subject: unknown, ..task(TaskState::Open) },
    ]
}

/// An entry for every event.
pub(crate) fn entries() -> Vec<LedgerEntry> {
    let winner = |envelope| ConflictEvent::Found { winner: Some(Winner { token: token(4, 1, "eu-1"), envelope }) };
    let events = [
        winner(Some(ENVELOPE)),
        winner(None),
        ConflictEvent::Found { winner: None },
        ConflictEvent::Executed,
        ConflictEvent::Withdrawn(WithdrawalReason::Won),
        ConflictEvent::NotKept(Box::new(attempt(token(LOCAL_EPOCH.0, 9, "ap-3"), ReplicatedPhase::Lapsed))),
        ConflictEvent::Acknowledged { worker: "ada".into() },
        ConflictEvent::Closed(TaskVerdict::NotNeeded),
    ];
    let [subject, ..] = subjects();
    let entry = |(event, sequence)| LedgerEntry {
        sequence,
        at: at(sequence),
        key: key(),
        task: TASK,
        subject: subject.clone(),
        event,
    };
    events.into_iter().zip(812..).map(entry).collect()
}
