//! The endpoints that change something.

use super::{Document, Evidence};

/// The endpoints that change something.
#[must_use]
pub fn report(evidence: &Evidence) -> Document {
    let made_at_unix_ms = evidence.now_unix_ms;
    Document {
        kind: "inventory",
        title: String::new(),
        made_at_unix_ms,
        notes: Vec::new(),
        tables: Vec::new(),
        has_failed: false,
    }
}
