//! The levels L1 to L4.

use super::{Document, Evidence};

/// The levels L1 to L4.
#[must_use]
pub fn report(evidence: &Evidence) -> Document {
    let made_at_unix_ms = evidence.now_unix_ms;
    Document {
        kind: "maturity",
        title: String::new(),
        made_at_unix_ms,
        notes: Vec::new(),
        tables: Vec::new(),
        has_failed: false,
    }
}
