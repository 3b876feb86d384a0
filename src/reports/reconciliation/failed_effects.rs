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
    /// Those with a kept row that does not plainly show a success.
    kept: Vec<u64>,
    failed: BTreeMap<u64, Failure>,
}

#[derive(Debug)]
struct Failure {
    id: Box<str>,
    /// No kept row of its effect follows it in the file.
    is_last: bool,
}

impl FailedEffects {
    pub(super) fn add_kept(&mut self, id: &str, may_be_step: bool) {
        let digest = digest(id);
        self.kept.extend(may_be_step.then_some(digest));
        if let Some(failure) = self.failed.get_mut(&digest) {
            failure.is_last = false;
        }
    }

    pub(super) fn add_failed(&mut self, id: &str) {
        self.failed.insert(digest(id), Failure { id: excerpt(id).into(), is_last: true });
    }

    /// Names the kept effects that end with a failure.
    pub(super) fn contradiction(&self) -> Option<String> {
        let ids = self.list(|failure| failure.is_last)?;
        Some(format!(
            "a failed row follows a kept one in {ids}. {ADVICE}. If the newest row is first, reverse the rows"
        ))
    }

    /// Names those that go on after a failure. That is a second try, unless the newest row of the file is first.
    pub(super) fn warning(&self) -> Option<String> {
        let ids = self.list(|failure| !failure.is_last)?;
        Some(format!("A kept row follows a failed one, and counts as a successful second try, in {ids}. {ADVICE}."))
    }

    /// Such as `2 effects: "ch_1", "ch_7"`.
    fn list(&self, is_wanted: fn(&&Failure) -> bool) -> Option<String> {
        let failures = self.kept.iter().filter_map(|digest| self.failed.get(digest)).filter(is_wanted);
        let ids: BTreeSet<&str> = failures.map(|failure| &*failure.id).collect();
        let shown: Vec<&str> = ids.iter().copied().take(limits::MAX_SHOWN_VALUES).collect();
        let more = if shown.len() < ids.len() { " and others" } else { "" };
        (!ids.is_empty()).then(|| format!("{}: {}{more}", amount(ids.len() as u64, "effect"), shown.join(", ")))
    }
}

fn digest(id: &str) -> u64 {
    Sha256::digest(id).first_chunk().copied().map(u64::from_be_bytes).unwrap_or_default()
}
