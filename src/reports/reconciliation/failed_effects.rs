//! Finds effects that have both a kept row and a failed one.
//!
//! Some providers write a row for each step of a payment, so a refused one also has a row `Received`. If that is kept, the
//! caller is told for good that it has paid. Others write each try under one id, so a kept row may also be right.

use std::collections::{BTreeMap, BTreeSet};

use sha2::{Digest as _, Sha256};

use super::effects::excerpt;
use crate::base::humanize::amount;

/// Digests of the ids of effects. Ten million kept ones take 80 MB.
#[derive(Debug, Default)]
pub(super) struct FailedEffects {
    kept_steps: Vec<u64>,
    other_kept: Vec<u64>,
    failed: BTreeMap<u64, Box<str>>,
}

impl FailedEffects {
    pub(super) fn add_kept(&mut self, id: &str, is_step: bool) {
        let kept = if is_step { &mut self.kept_steps } else { &mut self.other_kept };
        kept.push(digest(id));
    }

    pub(super) fn add_failed(&mut self, id: &str) {
        self.failed.entry(digest(id)).or_insert_with(|| excerpt(id).into());
    }

    /// Names the failed effects of which only steps are kept: no row says that they have succeeded.
    pub(super) fn contradiction(&self) -> Option<String> {
        let found = self.describe(&(&self.failed_among(&self.kept_steps) - &self.failed_among(&self.other_kept)))?;
        Some(format!(
            "{found}: --skip the steps that a failed payment has too, such as Received. If a later try of such a payment \
             may still succeed, remove its failed row"
        ))
    }

    /// Names those with another kept row, which may be a second try or a step under an unknown word.
    pub(super) fn warning(&self) -> Option<String> {
        let found = self.describe(&self.failed_among(&self.other_kept))?;
        Some(format!(
            "{found}. It counts as executed, which is right only if another try has succeeded: otherwise --skip that row too"
        ))
    }

    fn failed_among(&self, kept: &[u64]) -> BTreeSet<u64> {
        kept.iter().copied().filter(|digest| self.failed.contains_key(digest)).collect()
    }

    fn describe(&self, digests: &BTreeSet<u64>) -> Option<String> {
        let (example, all) = (self.failed.get(digests.first()?)?, amount(digests.len() as u64, "such effect"));
        Some(format!("an effect that is skipped as failed also has a kept row, such as {example} ({all})"))
    }
}

fn digest(id: &str) -> u64 {
    Sha256::digest(id).first_chunk().copied().map(u64::from_be_bytes).unwrap_or_default()
}
