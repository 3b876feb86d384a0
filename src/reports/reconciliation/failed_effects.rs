//! Finds effects that have both a kept row and a failed one.
//!
//! Some providers write a row for each step of a payment, so a refused one also has a row `Received`. If that is kept, the
//! caller is told for good that it has paid.

use std::collections::BTreeMap;

use sha2::{Digest as _, Sha256};

use super::effects::excerpt;
use crate::base::humanize::amount;

/// Digests of the ids of effects. Ten million kept ones take 80 MB.
#[derive(Debug, Default)]
pub(super) struct FailedEffects {
    kept: Vec<u64>,
    failed: BTreeMap<u64, Box<str>>,
}

impl FailedEffects {
    pub(super) fn add_kept(&mut self, id: &str) {
        self.kept.push(digest(id));
    }

    pub(super) fn add_failed(&mut self, id: &str) {
        self.failed.entry(digest(id)).or_insert_with(|| excerpt(id).into());
    }

    /// What the operator has to decide, if there are such effects.
    pub(super) fn problem(&self) -> Option<String> {
        let mut both = self.kept.iter().filter_map(|digest| self.failed.get(digest));
        let (first, rows) = (both.next()?, both.count() as u64 + 1);
        Some(format!(
            "an effect that is skipped as failed also has a kept row, such as {first} ({}): --skip the steps that a failed \
             payment has too, such as Received. If a later try of such a payment has succeeded, remove its failed row",
            amount(rows, "such row")
        ))
    }
}

fn digest(id: &str) -> u64 {
    Sha256::digest(id).first_chunk().copied().map(u64::from_be_bytes).unwrap_or_default()
}
