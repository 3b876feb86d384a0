//! Replies of the global group.

use crate::base::ids::{Digest, Epoch, HomeId, RecordKey, RegionName};
use crate::base::time::LogTime;
use crate::rules::multi_region::conflicts::{TaskId, WithdrawalReason};
use crate::rules::multi_region::state::StreamId;
use crate::rules::multi_region::storage::RowWrite;

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GlobalReply {
    /// The home is under the global group.
    Adopted,
    /// The order of the home is set.
    Ordered,
    /// The lease is renewed.
    Renewed {
        /// The number of the renewal.
        renewal: u64,
    },
    /// The region acts in this epoch. It has no home lease before its first renewal.
    TookOver {
        /// The epoch.
        epoch: Epoch,
    },
    /// The batch is merged.
    Shipped {
        /// The position of the last mutation that is merged.
        watermark: u64,
        /// How many mutations of the batch were new.
        merged: usize,
    },
    /// The epoch is settled.
    Settled,
    /// The epoch is declared lost.
    Lost,
    /// The epoch is retired.
    Retired,
    /// The region's new incarnation is stored.
    Restored {
        /// The incarnation.
        incarnation: u64,
        /// The epochs that this marked as lost.
        lost: Vec<Epoch>,
    },
    /// The result for each key.
    Swept(Vec<(RecordKey, SweepResult)>),
    /// How many entries were removed.
    Pruned(usize),
    /// The result for each task.
    Acknowledged(Vec<(TaskId, Result<(), TaskRefusal>)>),
    /// The task is closed.
    Closed,
    /// The command was refused and changed nothing.
    Refused(GlobalRefusal),
}

/// The result of a sweep for one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SweepResult {
    /// The record was removed.
    Removed,
    /// The record was kept.
    Kept(RetainReason),
}

/// Why a sweep keeps a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetainReason {
    /// There is no record.
    Absent,
    /// The record belongs to another home.
    OtherHome,
    /// An epoch that may have granted the key is neither settled nor retired.
    Unsettled,
    /// A grant is in progress, or its outcome is unknown.
    Unended,
    /// One of its compensation tasks is open.
    OpenTask,
    /// It has not expired yet.
    NotDue {
        /// When it expires.
        at: LogTime,
    },
}

/// Why a command was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GlobalRefusal {
    /// The home is not under the global group.
    #[error("the home {0} is not registered in the global group: register it first")]
    UnknownHome(HomeId),
    /// The home is under the global group already, in another state.
    #[error("the home is already registered, in epoch {epoch} of {acting}: change the acting region with TakeOver")]
    HomeKnown {
        /// Its current epoch.
        epoch: Epoch,
        /// Its acting region.
        acting: RegionName,
    },
    /// The epoch is 0. Those of a home begin at 1.
    #[error("the epoch is 0, but the epochs of a home begin at 1")]
    NoEpoch,
    /// The list of regions is empty or too long, or names a region twice.
    #[error("the order of a home needs 1 to {most} different regions, and this one lists {got}")]
    Order {
        /// The number of regions in the list.
        got: usize,
        /// The maximum.
        most: usize,
    },
    /// The region is not in the home's order.
    #[error("the region {0} is not in the home's order: add it first")]
    NotInOrder(RegionName),
    /// The command names another incarnation of the region than the current one.
    #[error(
        "the region's incarnation is {known}, and the command is from {got}: a restored region has to report its restore and apply that entry first"
    )]
    Incarnation {
        /// The current incarnation.
        known: u64,
        /// The incarnation in the command.
        got: u64,
    },
    /// The epoch belongs to another incarnation of the region.
    #[error(
        "epoch {epoch} belongs to the region's incarnation {of}, and the command is from {got}: take over to begin a new epoch"
    )]
    OtherIncarnation {
        /// The epoch.
        epoch: Epoch,
        /// The incarnation that the epoch's takeover named.
        of: u64,
        /// The incarnation in the command.
        got: u64,
    },
    /// The incarnation is above the limit.
    #[error("the incarnation {got} is above the limit of {most}: raise a region's incarnation by one at each restore")]
    TooManyRestores {
        /// The incarnation in the command.
        got: u64,
        /// The limit.
        most: u64,
    },
    /// The command is for another epoch than the current one.
    #[error("the current epoch is {current}, and the command is for {got}: read the home again and retry")]
    OtherEpoch {
        /// The current epoch.
        current: Epoch,
        /// The epoch in the command.
        got: Epoch,
    },
    /// Another region acts in this epoch.
    #[error("{acting} acts in this epoch: only the acting region may do this")]
    NotActing {
        /// The acting region.
        acting: RegionName,
    },
    /// The current epoch is lost, since its region was restored.
    #[error("the epoch is lost because its region was restored: end it with a takeover")]
    EpochLost,
    /// The lease is too short or too long.
    #[error("a home lease of {got} ms is outside {least} to {most} ms")]
    Lease {
        /// The requested lease in milliseconds.
        got: u32,
        /// The minimum.
        least: u32,
        /// The maximum.
        most: u32,
    },
    /// The home lease was renewed after the renewal that the command names.
    #[error("the home lease was renewed (renewal {current}, the command names {seen}): wait until it expires")]
    RenewedSince {
        /// The number of the last renewal.
        current: u64,
        /// The number in the command.
        seen: u64,
    },
    /// The home has too many ended epochs that are neither settled nor lost.
    #[error(
        "{most} ended epochs are neither settled nor lost: recover their regions, so that they settle, or declare the oldest lost"
    )]
    TooManyEnded {
        /// The maximum.
        most: usize,
    },
    /// The epoch began with another takeover.
    #[error("epoch {0} began with a takeover that requested something else: repeat the switchover for the next epoch")]
    OtherTakeover(Epoch),
    /// An older epoch is neither settled nor lost, so a switchover could put keys in doubt.
    #[error("epoch {0} is neither settled nor lost: settle it, or declare it lost, before a planned switchover")]
    OlderUnsettled(Epoch),
    /// The stream of the current epoch is not merged up to its seal.
    #[error("the stream is merged up to {watermark}{}, and its end is {end}: replicate the rest first", if *.sealed { " (sealed)" } else { "" })]
    NotDrained {
        /// The position up to which it is merged.
        watermark: u64,
        /// Whether the seal is merged.
        sealed: bool,
        /// The position of the seal according to the command.
        end: u64,
    },
    /// The command exceeds a limit.
    #[error("{got} {what} in one command exceed the limit of {most}: split the command")]
    LimitExceeded {
        /// What is limited.
        what: &'static str,
        /// The amount in the command.
        got: usize,
        /// The maximum.
        most: usize,
    },
    /// Mutations are missing between the watermark and the batch.
    #[error("mutations are missing: the stream is merged up to {watermark}, and the batch begins at {first}: send from {}", .watermark + 1)]
    Gap {
        /// The position up to which the stream is merged.
        watermark: u64,
        /// The first position of the batch.
        first: u64,
    },
    /// The batch ends below the watermark, where no chain hash is kept to compare it with.
    #[error("the stream is merged up to {watermark}, beyond the batch: send from {}, so that the chain hash can be compared", .watermark + 1)]
    BelowWatermark {
        /// The position up to which the stream is merged.
        watermark: u64,
    },
    /// The merged stream differs from the sender's.
    #[error(
        "the stream's chain hash at {at} is {ours:?} here and {theirs:?} at the sender: the region's data was changed or restored outside Holdfast, so replace the region"
    )]
    Diverged {
        /// The position at which the hashes are compared.
        at: u64,
        /// The chain hash here.
        ours: Digest,
        /// The chain hash of the sender.
        theirs: Digest,
    },
    /// The batch has mutations after the seal.
    #[error("the stream ends with its seal at {end}, and the batch has mutations after it")]
    AfterSeal {
        /// The position of the seal.
        end: u64,
    },
    /// The batch has a mutation that no region writes.
    #[error("the mutation at {at} is invalid: {why}")]
    Malformed {
        /// Its position.
        at: u64,
        /// What is wrong with it.
        why: &'static str,
    },
    /// The key belongs to another home.
    #[error("the key {key} belongs to the home {home}: its home never changes, so one of the two streams is wrong")]
    OtherHome {
        /// The key.
        key: RecordKey,
        /// Its home.
        home: HomeId,
    },
    /// The epoch is settled or retired, so its mutations are no longer accepted.
    #[error("epoch {0} is settled or retired: its mutations are no longer accepted, and can be deleted")]
    EpochOver(Epoch),
    /// The epoch has not ended.
    #[error("epoch {0} has not ended: only a takeover ends it")]
    NotEnded(Epoch),
    /// The stream of the epoch is not sealed.
    #[error(
        "the stream is merged up to {watermark}, without its seal: seal the epoch in its region and replicate the rest"
    )]
    NotSealed {
        /// The position up to which the stream is merged.
        watermark: u64,
    },
    /// The epoch is not lost, so it cannot be retired.
    #[error("epoch {0} is not lost: settle it instead of retiring it")]
    NotLost(Epoch),
    /// The lost epoch may still hide a key.
    #[error("the lost epoch may hide a key until log time {at}")]
    NotRetirable {
        /// The log time until which it may.
        at: LogTime,
    },
    /// The command lacks an actor or a reason.
    #[error("an actor and a reason are required")]
    Unsigned,
    /// The keys were removed at a position that is not merged yet.
    #[error("the stream of epoch {} is merged up to {watermark}, and the keys were removed at {up_to}: replicate the rest first", .stream.epoch)]
    Behind {
        /// The stream.
        stream: Box<StreamId>,
        /// The position up to which the stream is merged.
        watermark: u64,
        /// The position at which the keys were removed.
        up_to: u64,
    },
    /// A task cannot be taken or closed.
    #[error(transparent)]
    Task(#[from] TaskRefusal),
}

/// Why a task cannot be taken or closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TaskRefusal {
    /// There is no such task.
    #[error("there is no such task: it may have been removed with its record")]
    Unknown,
    /// Another worker has the task.
    #[error("{worker} has taken the task: to take it over, name that worker in `instead_of`")]
    Taken {
        /// The worker.
        worker: Box<str>,
    },
    /// The task is closed.
    #[error("the task is closed")]
    Closed,
    /// It was withdrawn.
    #[error("the task was withdrawn: {}", .why.as_str())]
    Withdrawn {
        /// Why.
        why: WithdrawalReason,
    },
}

/// The result of a decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GlobalDecision {
    /// The reply.
    pub reply: GlobalReply,
    /// The changed rows. Empty if the command was refused.
    pub writes: Vec<RowWrite>,
}
