//! Endpoint policies: what the store guarantees for an endpoint's idempotency keys, as an organisation defines it in
//! TOML files.
//!
//! [`document`] is a policy as written, with the defaults of each severity; [`contract`] is its complete, validated
//! form. `pattern` selects the endpoints of a policy (`normalization` normalises names, `overlap` computes overlaps,
//! `path_tree` finds where to look for them), and [`set`] the policy of an endpoint. `consistency_rules` has the part
//! that regions have to agree on. [`lint`] finds settings that are valid but unwise, [`diff`] the effect of a change on
//! endpoints. [`exemption`] waives rows of the checklist. [`excerpt`] selects the policies of some tenants.
//! [`response_filter`] removes from a response what must not be stored. [`path_policy`] finds the policy of a request
//! by its path, and [`coverage`] one that a request misses. [`salvage`] reads the policies of a later version.
//!
//! A cluster stores the text of the files. Each node parses it, with the same result. Reading files and keeping
//! revisions are left to others.

pub mod consistency_rules;
pub(crate) mod contract;
pub(crate) mod coverage;
pub mod diff;
pub mod document;
#[cfg(test)]
mod ending_tests;
pub(crate) mod endpoint_names;
pub(crate) mod excerpt;
pub(crate) mod exemption;
pub mod lint;
mod normalization;
mod overlap;
pub(crate) mod path_policy;
mod path_tree;
pub mod pattern;
#[cfg(test)]
mod reference_docs;
pub(crate) mod response_filter;
pub(crate) mod salvage;
pub(crate) mod schema;
pub mod set;
mod severity;
mod target_index;
pub(crate) mod unmatchable;

pub(crate) use holdfast_client::http::{FailMode, Stage};

pub(crate) use normalization::normalize_pattern;
pub(crate) use severity::Callers;
pub use severity::{Consistency, Severity};
