//! A model of the failover protocol, which checks its properties: docs/internals/model.md.
//!
//! It has one key, one partition and one home. `global` has the global log, `region` a region's log, `reserve` the
//! decisions of a leader, `granting` who may grant the key, `choices` the possible actions, `model` their effects, `heal` the properties, and `world` the
//! states to explore. A [`Scenario`] bounds the exploration, and [`Rules`] switch parts of rules off. Not modelled:
//! bytes, wall clocks, Raft itself, and clock drift (a lease ends in one step for all who count it correctly).
//!
//! [`registration`] is a second model, of how an untagged key gets its home. `search` runs the checker on both, and
//! `product` has what they need to call the functions of the product.

mod choices;
mod global;
mod granting;
mod heal;
mod model;
mod product;
mod record;
mod region;
pub mod registration;
mod reserve;
mod rule;
mod scenario;
mod search;
mod state;
mod world;

pub use rule::{Rule, Rules};
pub use scenario::{Limits, Scenario};
pub use search::{Broken, Report};
