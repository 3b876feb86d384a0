//! Finds keys that may have been changed on their way into the file: by a spreadsheet that read a number or a date, or
//! by a bank that cuts references, removes hyphens or writes capitals.
//!
//! Such a key is missing under its own name and surplus under another. Releasing the first would run it twice, and
//! acting on the second would hit the wrong key, so both become `look`. A target that received other keys altogether,
//! such as child keys, proves nothing by lacking one: then no key is released.

use std::collections::BTreeSet;

use super::key_forms::{KeyForm, with_confirmation};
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

const RESEMBLES: &str = "a key of the file may be a changed spelling of one that it lacks, and this is one of the two";
const TOO_MANY: &str = "too many keys differ to rule out changed spellings: check the file and the period";

/// The keys on which file and store disagree.
#[derive(Debug, Default)]
pub(crate) struct Lookalikes {
    /// Keys with an effect that the store does not account for.
    surplus: Spellings,
    /// Keys without an effect.
    missing: Spellings,
    /// Whether a key of the file is also in the store.
    has_common_key: bool,
    /// Whether a key of the file is not in the store, and whether such a key has the form of a child key.
    has_unknown_key: bool,
    has_unknown_child: bool,
    /// The forms of the keys that the store lists.
    stored_forms: BTreeSet<KeyForm>,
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
    pub(crate) const fn add_common_key(&mut self) {
        self.has_common_key = true;
    }

    /// Notes a key that the store lists.
    pub(crate) fn add_stored_key(&mut self, key: &str) {
        self.stored_forms.insert(KeyForm::of(key));
    }

    /// Notes the key of a line.
    pub(crate) fn add(&mut self, line: &Line) {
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
    pub(crate) fn screen(&self, line: Line) -> Line {
        let (key, folded) = (line.key.as_str(), fold(&line.key));
        if line.finding != Finding::NoEffect {
            if self.missing.is_full {
                return look(line, TOO_MANY);
            }
            return self.screen_effect(line, self.missing.folded.range(folded..).next().map(String::as_str));
        }
        let mut cuts = (MIN_CUT.min(folded.len())..=folded.len()).filter_map(|length| folded.get(..length));
        if cuts.any(|cut| self.surplus.folded.contains(cut)) || (self.surplus.has_value && is_fragile(key)) {
            look(line, RESEMBLES)
        } else if self.surplus.is_full {
            look(line, TOO_MANY)
        } else if line.action == Action::Release && self.has_other_keys_than(key) {
            look(line, "not released: the target seems to have received other keys than the store, such as child keys")
        } else {
            line
        }
    }

    /// The same for a line with an effect, beside any number of keys without one. The caller sorts those by [`fold`],
    /// and passes the first fold that is not below that of the line's key.
    #[must_use]
    pub(crate) fn screen_effect(&self, line: Line, next_missing: Option<&str>) -> Line {
        if line.finding == Finding::UnknownKey
            && let Some(difference) = KeyForm::of(&line.key).unlike(&self.stored_forms)
        {
            return look(line, &with_confirmation(difference));
        }
        let folded = fold(&line.key);
        let has_twin =
            next_missing.is_some_and(|next| next == folded || (folded.len() >= MIN_CUT && next.starts_with(&folded)));
        if has_twin || (self.missing.has_value && is_value(&line.key)) { look(line, RESEMBLES) } else { line }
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

fn look(line: Line, reason: &str) -> Line {
    Line { action: Action::Look, reason: reason.to_owned(), ..line }
}

fn is_child(key: &str) -> bool {
    IdempotencyKey::parse(key).is_ok_and(|key| key.has_child_form())
}

/// What is left of a key however its spelling is changed: its letters and digits, in lower case.
#[must_use]
pub(crate) fn fold(key: &str) -> String {
    // A target may have a key as its client sent it, without the scope.
    let parsed = IdempotencyKey::parse(key);
    let key = parsed.as_ref().map_or(key, IdempotencyKey::unscoped);
    let kept = key.chars().filter(char::is_ascii_alphanumeric).skip_while(|character| *character == '0');
    kept.take(MAX_FOLDED).map(|character| character.to_ascii_lowercase()).collect()
}
