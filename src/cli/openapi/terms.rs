//! What a policy promises the callers of an operation, as far as a description states it.

use crate::rules::policy::contract::Contract;
use crate::rules::policy::{Consistency, FailMode, Stage};
use crate::rules::reservation::record::OnLapse;

/// The terms of one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Terms {
    pub(super) is_key_required: bool,
    pub(super) retention_ms: u64,
    pub(super) exceptions: Exceptions,
}

/// The ways in which a policy promises less than one execution, whose response every retry gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Exceptions {
    pub(super) has_no_replay: bool,
    pub(super) regrants: bool,
    pub(super) fails_open: bool,
    pub(super) is_local: bool,
}

impl Terms {
    pub(super) fn of(contract: &Contract) -> Self {
        let regrants = contract.on_lapse == OnLapse::Regrant;
        let exceptions = Exceptions {
            has_no_replay: contract.response_filter.outcome_only,
            regrants,
            fails_open: contract.fail == FailMode::Open,
            // An endpoint that holds keys is served as `home`.
            is_local: regrants && contract.consistency == Consistency::Local,
        };
        Self { is_key_required: contract.stage >= Stage::Required, retention_ms: contract.retention_ms, exceptions }
    }

    /// What both promise. `None` if they differ in what a caller has to do.
    pub(super) fn common(self, other: Self) -> Option<Self> {
        let (one, two) = (self.exceptions, other.exceptions);
        let exceptions = Exceptions {
            has_no_replay: one.has_no_replay || two.has_no_replay,
            regrants: one.regrants || two.regrants,
            fails_open: one.fails_open || two.fails_open,
            is_local: one.is_local || two.is_local,
        };
        let common = Self { exceptions, ..self };
        (common == Self { exceptions, ..other }).then_some(common)
    }
}
