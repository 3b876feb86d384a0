//! What an operator has to know about an effects file as a whole: its bad lines, its skipped rows, and signs that it
//! is incomplete.

use super::BadLine;
use crate::base::humanize::amount;
use crate::base::limits;
use crate::reports::governance::Document;

/// The findings on a file.
#[derive(Debug, Default)]
pub(crate) struct Review {
    /// Reasons not to use it.
    pub(crate) problems: Vec<String>,
    /// A kept effect ends with a skipped row. That stops `--seal`, which is final at once. A plan only warns, because it
    /// can be read before it is applied.
    pub(crate) contradiction: Option<String>,
    pub(crate) notes: Vec<String>,
    /// Signs that it is wrong, or lacks effects.
    pub(crate) warnings: Vec<String>,
    /// Whether one of them fails the command. The keys that the file has are sealed all the same.
    pub(crate) is_incomplete: bool,
    /// Whether the times of its rows were compared with that of the loss.
    pub(crate) is_timed: bool,
}

/// The bad lines of a file, by their remedy. Callers are out while an operator corrects the command, so one run names
/// every kind, and a thousand rows of fees do not hide the one damaged row.
#[derive(Debug, Default)]
pub(crate) struct BadLines {
    kinds: Vec<BadKind>,
    /// Lines of further kinds.
    others: u64,
}

#[derive(Debug)]
struct BadKind {
    first: BadLine,
    /// The first numbers of the further lines, and the count of all.
    numbers: Vec<String>,
    further: u64,
}

impl Review {
    /// Adds the findings to a report, with the warnings before its verdict.
    pub(crate) fn annotate(self, document: Document) -> Document {
        Document {
            notes: [self.warnings, document.notes, self.notes].concat(),
            has_failed: document.has_failed || self.is_incomplete,
            ..document
        }
    }
}

impl BadLines {
    pub(crate) fn add(&mut self, bad: BadLine) {
        let remedy = bad.why.rsplit(": ").next();
        if let Some(kind) = self.kinds.iter_mut().find(|kind| kind.first.why.rsplit(": ").next() == remedy) {
            kind.further += 1;
            if kind.numbers.len() < limits::MAX_SHOWN_VALUES {
                kind.numbers.push(bad.number.to_string());
            }
        } else if self.kinds.len() < limits::MAX_SHOWN_VALUES {
            self.kinds.push(BadKind { first: bad, numbers: Vec::new(), further: 0 });
        } else {
            self.others += 1;
        }
    }

    /// One message for each kind.
    pub(crate) fn messages(&self) -> impl Iterator<Item = String> {
        let kinds = self.kinds.iter().map(|BadKind { first, numbers, further }| {
            let rest = if *further > numbers.len() as u64 { ", …" } else { "" };
            match further {
                0 => first.to_string(),
                _ => format!("{first} (and {}: {}{rest})", amount(*further, "more line"), numbers.join(", ")),
            }
        });
        kinds.chain((self.others > 0).then(|| format!("{} with other problems", amount(self.others, "line"))))
    }
}
