//! What the endpoints promise, measured. Pure: each report is a function from [`Evidence`] to a [`Document`].
//!
//! | module | contents |
//! |---|---|
//! | [`evidence`] | what a node knows: traffic, policies, usage, conflicts, drills and reviews |
//! | [`inventory`], [`draft`] | the endpoints that change something; a policy file for those that have none |
//! | [`checklist`], [`maturity`] | six rows for each endpoint; the levels L1 to L4 |
//! | [`quarter`] | the quarterly report |
//! | `subject`, `judgement`, `remedy` | what these three share: an endpoint with its facts, a result, its fix |
//! | [`exercises`], [`cadence`] | drills and reviews in the audit log; which reviews are due |
//! | [`document`], [`render`] | the tables of a report; text, Markdown, JSON and CSV |
//!
//! What is not measured has not passed.

pub mod cadence;
pub mod checklist;
pub mod document;
pub mod draft;
pub mod evidence;
pub mod exercises;
pub mod inventory;
mod judgement;
pub mod maturity;
pub mod quarter;
mod remedy;
pub mod render;
#[cfg(test)]
mod simulation;
mod subject;

pub use document::Document;
pub use evidence::Evidence;
