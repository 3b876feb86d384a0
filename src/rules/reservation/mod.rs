//! The decisions on one key, as pure functions over values: `decide(record, command, context) -> decision`.
//!
//! Reading order: [`record`] (the stored state), [`command`] (the commands), [`reply`] (the replies),
//! [`decide`](mod@decide) (Reserve and its precedence), [`complete`] (records outcomes), [`settle`] (ends, extends or
//! takes over grants), [`correct`] (replaces a failure or a verdict), [`import`] (adds grants of other regions), [`presume`] (adds one that they may have made),
//! [`sweep`] (decides when a record is removed), [`summary`] (what lists show of a record),
//! [`story`] (what a person needs to settle a key), [`held`] (counts held keys),
//! [`check`] (records the answers of a service about held keys),
//! [`delivery`] (keeps the delivery of a webhook), [`pause`] (delays the work of failing workers),
//! [`saga_stage`] (the order of a saga's checkpoints), [`invariants`] (what every change of a record keeps).
//!
//! Deliberately absent: clocks, randomness, storage, logging. Time and positions come from the log entry; a refusal is
//! a value. Leases are not counted here: the region counts them and proposes a [`CommandKind::Lapse`].

pub mod check;
pub mod command;
pub(crate) mod complete;
pub mod correct;
pub mod decide;
pub mod delivery;
pub(crate) mod held;
pub mod import;
pub(crate) mod invariants;
pub mod pause;
pub mod presume;
pub mod record;
pub mod reply;
pub mod saga_stage;
pub(crate) mod settle;
pub mod story;
pub(crate) mod summary;
pub mod sweep;

pub use command::{CommandKind, KeyCommand, KeyContext};
pub use decide::decide;
pub use record::Record;
pub use reply::{KeyDecision, KeyReply};
