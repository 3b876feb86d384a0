//! Finds keys that may have been changed on their way into the file: by a spreadsheet that read a number or a date, or
//! by a bank that cuts references, removes hyphens or writes capitals.
//!
//! Such a key is missing under its own name and surplus under another. Releasing the first would run it twice, and
//! acting on the second would hit the wrong key, so both become `look`. A target that received other keys altogether,
//! such as child keys, proves nothing by lacking one: then no key is released.

use std::collections::BTreeSet;

use super::plan::{Action, Finding, Line};
use crate::base::ids::IdempotencyKey;
use crate::base::limits;

/// Letters and digits that are compared.
const MAX_FOLDED: usize = 64;
/// Letters and digits from which on a key counts as the beginning of a longer one.
const MIN_CUT: usize = 8;
/// Digits of an integer that a spreadsheet keeps and shows.
const MAX_EXACT_DIGITS: usize = 11;
/// The letters of texts that a spreadsheet reads as a number, a date or a time.
const VALUE_WORDS: [&str; 18] = [
    "", "e", "t", "am", "pm", "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "sept", "oct", "nov",
    "dec",
];

/// The keys on which file and store disagree.
#[derive(Debug, Default)]
pub struct Lookalikes {
    /// Keys with an effect that the store does not account for.
    surplus: Spellings,
    /// Keys without an effect.
    missing: Spellings,
    /// Whether a key of the file is also in the store.
    has_common_key: bool,
    /// Whether a key of the file is not in the store, and whether such a key has the form of a child key.
    has_unknown_key: bool,
    has_unknown_child: bool,
}

#[derive(Debug, Default)]
struct Spellings {
    folded: BTreeSet<String>,
    /// One of the keys can be changed beyond recognition, or can be the result of that.
    has_value: bool,
    /// Some keys are not kept, so any key may resemble one.
    is_full: bool,
}

impl Lookalikes {
    /// Notes that a key of the file is also in the store.
    pub const fn add_common_key(&mut self) {
        self.has_common_key = true;
    }

    /// Notes the key of a line.
    pub fn add(&mut self, line: &Line) {
        if line.finding == Finding::UnknownKey {
            self.has_unknown_key = true;
            self.has_unknown_child |= is_child(&line.key);
        }
        let (side, is_value) = match line.finding {
            Finding::NoEffect => (&mut self.missing, is_fragile(&line.key)),
            Finding::RanTwice | Finding::Unrecorded | Finding::UnknownKey => (&mut self.surplus, is_value(&line.key)),
        };
        side.has_value |= is_value;
        side.is_full |= side.folded.len() >= limits::MAX_DIFFERING_KEYS;
        if !side.is_full {
            side.folded.insert(fold(&line.key));
        }
    }

    /// Changes a line to `look` if its key may be confused with another. All lines have to be added before.
    #[must_use]
    pub fn screen(&self, line: Line) -> Line {
        let (key, folded) = (line.key.as_str(), fold(&line.key));
        let (other, resembles) = match line.finding {
            Finding::NoEffect => {
                let cuts = (MIN_CUT.min(folded.len())..=folded.len()).filter_map(|length| folded.get(..length));
                let twin = cuts.into_iter().any(|cut| self.surplus.folded.contains(cut));
                (&self.surplus, twin || (self.surplus.has_value && is_fragile(key)))
            }
            Finding::RanTwice | Finding::Unrecorded | Finding::UnknownKey => {
                let next = self.missing.folded.range(folded.clone()..).next();
                let twin =
                    next.is_some_and(|next| *next == folded || (folded.len() >= MIN_CUT && next.starts_with(&folded)));
                (&self.missing, twin || (self.missing.has_value && is_value(key)))
            }
        };
        let reason = match (resembles, other.is_full) {
            (true, _) => "a key of the file may be a changed spelling of one that it lacks, and this is one of the two",
            (false, true) => "too many keys differ to rule out changed spellings: check the file and the period",
            (false, false) if line.action == Action::Release && self.has_other_keys_than(key) => {
                "not released: the target seems to have received other keys than the store, such as child keys"
            }
            (false, false) => return line,
        };
        Line { action: Action::Look, reason: reason.to_owned(), ..line }
    }

    /// Whether the effect of a key may stand in the file under a key that was derived from it.
    fn has_other_keys_than(&self, key: &str) -> bool {
        // Of a webhook's key a target may have the id alone.
        let is_scoped = IdempotencyKey::parse(key).is_ok_and(|key| key.is_scoped());
        (self.has_unknown_key && (is_scoped || !self.has_common_key)) || (self.has_unknown_child && !is_child(key))
    }
}

/// Whether a spreadsheet may save a text as something else.
pub(super) fn is_fragile(text: &str) -> bool {
    let is_exact =
        text.len() <= MAX_EXACT_DIGITS && !text.starts_with('0') && text.bytes().all(|byte| byte.is_ascii_digit());
    is_value(text) && !is_exact
}

/// Whether a spreadsheet may read a text as a number, a date or a time.
fn is_value(text: &str) -> bool {
    let letters: String = text.chars().filter(|character| character.is_alphabetic()).take(5).collect();
    text.contains(|character: char| character.is_ascii_digit())
        && VALUE_WORDS.iter().any(|word| word.eq_ignore_ascii_case(&letters))
}

fn is_child(key: &str) -> bool {
    IdempotencyKey::parse(key).is_ok_and(|key| key.has_child_form())
}

fn fold(key: &str) -> String {
    // A target may have a key as its client sent it, without the scope.
    let parsed = IdempotencyKey::parse(key);
    let key = parsed.as_ref().map_or(key, IdempotencyKey::unscoped);
    let kept = key.chars().filter(char::is_ascii_alphanumeric).skip_while(|character| *character == '0');
    kept.take(MAX_FOLDED).map(|character| character.to_ascii_lowercase()).collect()
}
