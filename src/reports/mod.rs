//! What operators and auditors read: health, capacity plans, reconciliations, governance. Callers supply the facts.

pub mod capacity;
pub mod governance;
pub mod health;
pub mod reconciliation;
