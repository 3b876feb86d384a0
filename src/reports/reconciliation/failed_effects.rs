//! Finds effects that have both a kept row and a failed one.
//!
//! Some providers write a row for each step of a payment, so a refused one also has a row `Received`. If that is kept, the
//! caller is told for good that it has paid. Others write each try under one id, so a row after a failure may be a success.

use std::collections::{BTreeMap, BTreeSet};

use sha2::{Digest as _, Sha256};

use super::effects::excerpt;
use crate::base::humanize::amount;
use crate::base::limits;

/// `--skip` acts on all rows with a value, and a paid row that is skipped is charged again.
const ADVICE: &str = "To leave out those that have failed, name their ids: --skip 'COLUMN=ID,ID' --keep 'COLUMN=*'. \
    Skip a step such as Received only if every successful payment has another kept row";

/// Digests of the ids of effects. Ten million kept ones take 80 MB.
#[derive(Debug, Default)]
pub(super) struct FailedEffects {
    /// Those with a kept row that plainly shows a success.
    successes: Vec<u64>,
    /// Those with another kept row.
    steps: Vec<u64>,
    /// Failures that no success follows.
    failed: BTreeMap<u64, Failure>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Failure {
    /// Cut for display, so long ids may be equal.
    id: Box<str>,
    digest: u64,
    /// No kept row of its effect follows it in the file.
    is_last: bool,
}

impl FailedEffects {
    pub(super) fn add_kept(&mut self, id: &str, shows_success: bool) {
        let digest = digest(id);
        if shows_success {
            self.successes.push(digest);
            self.failed.remove(&digest);
            return;
        }
        self.steps.push(digest);
        if let Some(failure) = self.failed.get_mut(&digest) {
            failure.is_last = false;
        }
    }

    pub(super) fn add_failed(&mut self, id: &str) {
        let digest = digest(id);
        self.failed.insert(digest, Failure { id: excerpt(id).into(), digest, is_last: true });
    }

    /// Names the kept effects that end with a failure, and have never shown a success.
    pub(super) fn contradiction(&self) -> Option<String> {
        let ids = list(&self.contradicted())?;
        Some(format!(
            "a failed row follows a kept one in {ids}. {ADVICE}. If the newest row is first, reverse the rows. If a \
             payment has succeeded all the same, delete its failed rows"
        ))
    }

    /// Names the others with both kinds of rows. They may be a second try, or a payment whose cancellation was rejected.
    pub(super) fn warning(&self) -> Option<String> {
        let both = &self.failed_among(&self.steps) | &self.failed_among(&self.successes);
        let ids = list(&(&both - &self.contradicted()))?;
        Some(format!("Despite a failed row, a kept one counts as a success in {ids}. {ADVICE}."))
    }

    fn contradicted(&self) -> BTreeSet<&Failure> {
        let mut unpaid = &self.failed_among(&self.steps) - &self.failed_among(&self.successes);
        unpaid.retain(|failure| failure.is_last);
        unpaid
    }

    fn failed_among(&self, kept: &[u64]) -> BTreeSet<&Failure> {
        kept.iter().filter_map(|digest| self.failed.get(digest)).collect()
    }
}

/// Such as `2 effects: "ch_1", "ch_7"`.
fn list(failures: &BTreeSet<&Failure>) -> Option<String> {
    let shown: Vec<&str> = failures.iter().map(|failure| &*failure.id).take(limits::MAX_SHOWN_VALUES).collect();
    let more = if shown.len() < failures.len() { " and others" } else { "" };
    (!shown.is_empty()).then(|| format!("{}: {}{more}", amount(failures.len() as u64, "effect"), shown.join(", ")))
}

fn digest(id: &str) -> u64 {
    Sha256::digest(id).first_chunk().copied().map(u64::from_be_bytes).unwrap_or_default()
}
