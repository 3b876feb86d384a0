//! What the store knows of a key, as far as reconciliation depends on it.

use serde::{Deserialize, Serialize};

use super::Period;
use crate::rules::reservation::record::RecordState;

/// The answer of the region that acts for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// The key has a record.
    Record(KeyRecord),
    /// It has none, or only one in a region that was lost.
    Nothing,
    /// An unreachable region may have made this grant, which can be resolved as executed.
    InDoubt(Grant),
    /// There is no answer, for this reason.
    Unanswered(String),
}

/// A fencing token, as a plan keeps it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Grant {
    /// The epoch.
    pub epoch: u64,
    /// The position in that epoch.
    pub sequence: u64,
}

/// The record of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyRecord {
    /// Its state.
    pub state: RecordState,
    /// The endpoint of its last grant.
    pub endpoint: String,
    /// The grant of its response, else the last one.
    pub grant: Grant,
    /// Whether that grant was made by a reconciliation, to seal the key.
    pub is_seal: bool,
    /// Whether its response has a status of 400 or more.
    pub has_failed: bool,
    /// Whether it has a checkpoint.
    pub has_checkpoint: bool,
    /// From its first grant to its last change. `None` if its history may lack a grant, or has only log time.
    pub lifetime: Option<Period>,
}

impl Found {
    /// The name of the key's state, as in the API. Empty if it is not known.
    #[must_use]
    pub(crate) const fn state_name(&self) -> &'static str {
        match self {
            Self::Unanswered(_) => "",
            Self::InDoubt(_) => "in_doubt",
            Self::Nothing => "absent",
            Self::Record(record) => match record.state {
                RecordState::Absent => "absent",
                RecordState::InProgress => "in_progress",
                RecordState::Lapsed => "lapsed",
                RecordState::OutcomeUnknown => "outcome_unknown",
                RecordState::Released => "released",
                RecordState::Completed => "completed",
            },
        }
    }
}
