//! Keeps the findings on checks that give this node no answers. `serving/checks` reports them.

use std::sync::{Mutex, PoisonError};

use crate::reports::health::Finding;
use crate::reports::health::kinds::{self, MAX_OF_A_KIND};

/// Why checks give this node no answers, each as a sentence.
#[derive(Debug, Default)]
pub(crate) struct SilentChecks(Mutex<Vec<String>>);

impl SilentChecks {
    pub(crate) fn replace(&self, reasons: impl Iterator<Item = String>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = reasons.take(MAX_OF_A_KIND).collect();
    }

    pub(crate) fn findings(&self) -> Vec<Finding> {
        let advice = "Its held keys wait, and their callers retry. Repair the check, or the node's checks_file. The store \
            asks again by itself.";
        let finding = |summary: &String| Finding { kind: &kinds::CHECK_SILENT, summary: summary.clone(), advice };
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().map(finding).collect()
    }
}
