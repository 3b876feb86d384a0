//! Drafts a policy file for the endpoints that have no policy.

use super::Evidence;

/// The text of the file.
#[must_use]
pub fn policies(_evidence: &Evidence) -> String {
    String::new()
}
