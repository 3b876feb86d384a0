//! Holdfast, a multi-region replicated idempotency store.
//!
//! Each of these uses only those after it: [`cli`], [`node`], [`serving`], [`router`], [`region`], [`consensus`],
//! [`reports`], [`storage`], [`rules`], [`base`]. docs/ARCHITECTURE.md explains them.

pub mod base;
pub mod cli;
pub mod consensus;
pub mod node;
pub mod region;
pub mod reports;
pub mod router;
pub mod rules;
pub mod serving;
pub mod storage;
