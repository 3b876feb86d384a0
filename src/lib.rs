//! Holdfast, a multi-region replicated idempotency store.
//!
//! Each of these uses only those after it: [`cli`], [`node`], [`serving`], [`router`], [`region`], [`consensus`],
//! [`reports`], [`storage`], [`rules`], [`base`]. docs/ARCHITECTURE.md explains them.
//!
//! The crate is no library. An item is public only if the binary, a test program or a benchmark uses it.

#![allow(rustdoc::private_intra_doc_links, reason = "the readers are maintainers, who also read private items")]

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
