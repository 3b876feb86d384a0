//! Finds effects whose last row is skipped after one that was kept.
//!
//! Some providers write a row for each step of a payment, so a refused one also has a row `Received`. If that is kept, the
//! caller is told for good that it has paid. Others write each try under one id, so a kept row after a skipped one counts.

use std::collections::{BTreeMap, BTreeSet};

use sha2::{Digest as _, Sha256};

use super::effects::excerpt;
use crate::base::humanize::amount;
use crate::base::limits;

/// The effects of a file, by the digests of their ids. Ten million kept ones take 80 MB.
#[derive(Debug, Default)]
pub(super) struct SkippedEffects {
    kept: Vec<u64>,
    /// Those whose last row so far is skipped, with their ids as they are shown.
    skipped: BTreeMap<u64, Box<str>>,
}

impl SkippedEffects {
    pub(super) fn add_kept(&mut self, id: &str) {
        let digest = digest(id);
        self.kept.push(digest);
        self.skipped.remove(&digest);
    }

    pub(super) fn add_skipped(&mut self, id: &str) {
        self.skipped.insert(digest(id), excerpt(id).into());
    }

    /// Names the kept effects that end with a skipped row.
    pub(super) fn contradiction(&self) -> Option<String> {
        let found: BTreeSet<_> =
            self.kept.iter().filter_map(|digest| Some((self.skipped.get(digest)?, digest))).collect();
        let shown: Vec<&str> = found.iter().map(|(id, _)| &***id).take(limits::MAX_SHOWN_VALUES).collect();
        let more = if shown.len() < found.len() { " and others" } else { "" };
        // `--skip` acts on all rows with a value, and a paid row that is skipped is charged again.
        (!shown.is_empty()).then(|| {
            format!(
                "a skipped row follows a kept one in {}: {}{more}. If these have succeeded, --keep those rows too: one id \
                 is one effect. If they have failed, name their ids: --skip 'COLUMN=ID,ID' --keep 'COLUMN=*'. Or skip a \
                 step such as Received, if every successful payment has another kept row. If the newest row is first, \
                 reverse the rows",
                amount(found.len() as u64, "effect"),
                shown.join(", ")
            )
        })
    }
}

fn digest(id: &str) -> u64 {
    Sha256::digest(id).first_chunk().copied().map(u64::from_be_bytes).unwrap_or_default()
}
