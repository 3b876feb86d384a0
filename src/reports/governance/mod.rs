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

pub(crate) mod cadence;
pub(crate) mod checklist;
pub(crate) mod document;
pub(crate) mod draft;
pub(crate) mod evidence;
pub(crate) mod exercises;
pub(crate) mod inventory;
mod judgement;
pub(crate) mod maturity;
pub(crate) mod quarter;
mod remedy;
pub(crate) mod render;
#[cfg(test)]
mod simulation;
mod subject;

pub(crate) use document::Document;
pub(crate) use evidence::Evidence;
