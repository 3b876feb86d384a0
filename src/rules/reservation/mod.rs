//! The decisions on one key, as pure functions over values: `decide(record, command, context) -> decision`.
//!
//! Reading order: [`record`] (the stored state), [`command`] (the commands), [`reply`] (the replies),
//! [`decide`](mod@decide) (Reserve and its precedence), [`complete`] (records outcomes), [`settle`] (ends, extends or
//! takes over grants), [`import`] (adds grants of other regions), [`presume`] (adds one that they may have made),
//! [`sweep`] (decides when a record is removed), [`summary`] (what lists show of a record),
//! [`saga_stage`] (the order of a saga's checkpoints), [`invariants`] (what every change of a record keeps).
//!
//! Deliberately absent: clocks, randomness, storage, logging. Time and positions come from the log entry; a refusal is
//! a value. Leases are not counted here: the region counts them and proposes a [`CommandKind::Lapse`].

pub mod command;
pub mod complete;
pub mod decide;
pub mod import;
pub mod invariants;
pub mod presume;
pub mod record;
pub mod reply;
pub mod saga_stage;
pub mod settle;
pub mod summary;
pub mod sweep;

pub use command::{CommandKind, KeyCommand, KeyContext};
pub use decide::decide;
pub use record::Record;
pub use reply::{KeyDecision, KeyReply};
