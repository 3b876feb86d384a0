//! Rules between regions for one partition, as pure functions: `decide(rows, command, context) -> decision`.
//!
//! The *global group*, one Raft log across all regions for each partition, executes them. It decides which region acts
//! for a home and in which epoch, merges the streams of the regions into one record for each key, finds conflicting
//! executions, and tracks their compensation.
//!
//! | files | subject |
//! |---|---|
//! | [`attempt`], [`merge`] | the grants of a key as replicated, and how they are merged |
//! | [`state`], [`command`], [`reply`] | stored state, commands and results of the global group |
//! | `failover`, `restore`, `stream_merge`, [`conflicts`], `compensation`, `retention` | failover, restores, replication, conflicts, compensation, retention |
//! | [`storage`] | which rows a decision reads, and which it writes |
//! | [`regional_epoch`], [`outbox`], [`backfill`] | in a region: opens and seals epochs, imports grants, produces mutations |
//! | [`registration`], [`vote_table`], [`electorate`], [`poll`] | how an untagged key gets its home: ballots, stored votes, majorities, the result |
//! | [`doubt`] | which keys an ended epoch puts in doubt, and which grant is presumed once it is lost |
//! | [`verdicts`] | what speaks against an operator's verdict on a key |
//! | [`steps`], [`placement`], [`route`] | a `Reserve`: its next step, the home of its key, and who may grant it |
//! | [`controller`], [`home_lease`], [`key_resolution`] | the leader's next step for a home, the length of its lease, and how it reads a key |
//!
//! The rules R1 to R22 are in docs/internals/protocol.md.
//!
//! This module has no clock, randomness, storage or logging. The wait of a failover candidate and the check of a lease
//! before a response belong to `region/`. The home of a key is not checked against its tenant, which is stored in
//! another group: a key keeps the home of the stream that first granted it.

pub mod attempt;
pub mod backfill;
pub mod command;
mod compensation;
pub mod conflicts;
pub mod controller;
pub mod doubt;
pub mod electorate;
mod failover;
pub(crate) mod home_lease;
pub mod key_resolution;
pub mod merge;
pub mod outbox;
pub mod placement;
pub mod poll;
pub mod regional_epoch;
pub mod registration;
pub mod reply;
mod restore;
mod retention;
pub mod route;
pub mod state;
pub mod steps;
pub mod storage;
mod stream_merge;
pub(crate) mod verdicts;
pub mod vote_table;

pub use command::GlobalCommand;
pub use merge::MergedRecord;
pub use reply::{GlobalDecision, GlobalRefusal, GlobalReply};
pub use state::{DecisionLimits, GlobalContext, Home};
pub use storage::{RowReader, RowWrite};

use crate::rules::multi_region::storage::WriteSet;

/// Decides a committed command from the rows that it names, with the same result on every replica. A refusal changes
/// nothing.
///
/// # Errors
/// The storage error, if a row cannot be read. Nothing is decided then.
pub fn decide<R: RowReader>(
    rows: &R,
    command: &GlobalCommand,
    context: &GlobalContext,
) -> Result<GlobalDecision, R::Error> {
    let mut draft = WriteSet::new(rows, *context);
    let reply = match command {
        GlobalCommand::Adopt(adopt) => failover::adopt(&mut draft, adopt),
        GlobalCommand::Order { home, order } => failover::order(&mut draft, home, order),
        GlobalCommand::LetAct { home, region, may } => failover::let_act(&mut draft, home, region, *may),
        GlobalCommand::RenewLease(renew) => failover::renew(&mut draft, renew),
        GlobalCommand::TakeOver(take) => failover::take_over(&mut draft, take),
        GlobalCommand::Ship(batch) => stream_merge::ship(&mut draft, batch),
        GlobalCommand::Settle { home, epoch } => failover::settle(&mut draft, home, *epoch),
        GlobalCommand::DeclareLost { home, epoch, signature, retention_ms } => {
            failover::declare_lost(&mut draft, home, *epoch, signature, *retention_ms)
        }
        GlobalCommand::Retire { home, epoch } => failover::retire(&mut draft, home, *epoch),
        GlobalCommand::Restored(restored) => failover::restored(&mut draft, restored),
        GlobalCommand::AdoptRestored(restored) => restore::adopt_restored(&mut draft, restored),
        GlobalCommand::Sweep(records) => retention::sweep(&mut draft, records),
        GlobalCommand::Prune { count } => retention::prune(&mut draft, *count),
        GlobalCommand::Acknowledge(request) => compensation::acknowledge(&mut draft, request),
        GlobalCommand::Close { task, verdict, signature } => {
            compensation::close(&mut draft, *task, *verdict, signature)
        }
    }?;
    let writes = match &reply {
        GlobalReply::Refused(_) => Vec::new(),
        GlobalReply::Adopted
        | GlobalReply::Ordered
        | GlobalReply::Renewed { .. }
        | GlobalReply::TookOver { .. }
        | GlobalReply::Shipped { .. }
        | GlobalReply::Settled
        | GlobalReply::Lost
        | GlobalReply::Retired
        | GlobalReply::Restored { .. }
        | GlobalReply::Swept(_)
        | GlobalReply::Pruned(_)
        | GlobalReply::Acknowledged(_)
        | GlobalReply::Closed => draft.writes(),
    };
    Ok(GlobalDecision { reply, writes })
}
