//! Which reviews are due.

use super::{Document, Evidence};

/// Which reviews are due.
#[must_use]
pub fn report(evidence: &Evidence) -> Document {
    let made_at_unix_ms = evidence.now_unix_ms;
    Document {
        kind: "due",
        title: String::new(),
        made_at_unix_ms,
        notes: Vec::new(),
        tables: Vec::new(),
        has_failed: false,
    }
}
