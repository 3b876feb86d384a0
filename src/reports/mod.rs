//! What operators and auditors read: health, capacity plans, reconciliations, governance. Callers supply the facts.

pub mod capacity;
pub(crate) mod governance;
pub(crate) mod health;
pub(crate) mod reconciliation;
