//! A model of registration (R18 to R22): one untagged key, several homes, up to four regions.
//!
//! `state` has the logs, `voting` the decisions of a leader, `choices` the possible actions, `effects` what they do, and
//! `properties` what has to hold. There are no leases: a region acts in an epoch for as long as some replica of it
//! shows that. Nonces, responses and the conflict ledger are left to the model of the failover rules.
//!
//! The product decides ballots, stored votes, majorities and results, through `bridge`. `retry` runs its steps of a
//! `Reserve` from region to region. `holding` has what is different under `on_lapse = "hold"`.

mod bridge;
mod choices;
mod effects;
mod holding;
mod properties;
mod retry;
mod rule;
mod scenario;
mod state;
mod voting;

pub use rule::Rule;
pub use scenario::Scenario;
