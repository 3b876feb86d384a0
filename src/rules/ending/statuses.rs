//! The statuses that a policy names in `response.statuses` and `response.skip_statuses`. It changes only those.

use std::collections::BTreeSet;

/// Statuses that are not stored by default. After all but 408 the client sends the same key again, and the request has
/// to run then: 307 and 308 redirect it, and the others refuse the form of the message, such as its compression. With 408,
/// timeout middleware cuts a handler short, so it counts as a 5xx.
///
/// 301, 302 and 303 are stored: a client that follows them sends a GET, so they are the usual response to an executed form.
pub(super) const UNSTORED_STATUSES: [u16; 12] = [307, 308, 407, 408, 411, 415, 417, 421, 425, 426, 428, 431];

/// How a policy departs from the default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamedStatuses {
    /// Stored, even with `Retry-After`.
    stored: BTreeSet<u16>,
    /// Never stored.
    skipped: BTreeSet<u16>,
}

/// What a list says about one status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Naming {
    Unnamed,
    Stored,
    Skipped,
}

impl NamedStatuses {
    /// `listed` are all statuses of `statuses`, and `single` those among them that are not written as a class. A policy has
    /// to repeat `4xx` in order to add `5xx`, so the classes of the default name nothing.
    pub(crate) fn new(listed: &BTreeSet<u16>, single: &BTreeSet<u16>, skip: &BTreeSet<u16>) -> Self {
        let is_named = |status: &u16| single.contains(status) || (*status >= 500 && listed.contains(status));
        let is_omitted = |status: &u16| is_stored_by_default(*status) && !listed.contains(status);
        let is_skipped =
            |status: &u16| (skip.contains(status) && !UNSTORED_STATUSES.contains(status)) || is_omitted(status);
        Self {
            stored: (200..600).filter(is_named).filter(|status| !skip.contains(status)).collect(),
            skipped: (200..600).filter(is_skipped).collect(),
        }
    }

    /// The statuses that are stored even if they invite a retry.
    pub(crate) const fn always_stored(&self) -> &BTreeSet<u16> {
        &self.stored
    }

    /// The statuses that are stored as answers. `None` if those are the default ones.
    pub(crate) fn stored_unless_default(&self) -> Option<BTreeSet<u16>> {
        let is_stored = |status: &u16| match self.of(*status) {
            Naming::Unnamed => is_stored_by_default(*status),
            Naming::Stored => true,
            Naming::Skipped => false,
        };
        let is_default = (200..600).all(|status| is_stored(&status) == is_stored_by_default(status));
        (!is_default).then(|| (200..600).filter(is_stored).collect())
    }

    pub(super) fn of(&self, status: u16) -> Naming {
        match status {
            _ if self.stored.contains(&status) => Naming::Stored,
            _ if self.skipped.contains(&status) => Naming::Skipped,
            _ => Naming::Unnamed,
        }
    }
}

pub(super) fn is_stored_by_default(status: u16) -> bool {
    (200..500).contains(&status) && !UNSTORED_STATUSES.contains(&status)
}
