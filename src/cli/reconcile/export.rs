//! Reads the effects file to its end before anything is looked up or changed, and names all of its problems.

use std::path::Path;

use anyhow::anyhow;

use super::lines;
use super::sorter::Sorter;
use crate::cli::exit::CommandError;
use crate::cli::output;
use crate::reports::reconciliation::decide::Fact;
use crate::reports::reconciliation::effects::{EffectsFile, FileFacts};
use crate::reports::reconciliation::review::{BadLines, Review};

/// An effects file, and how to read it.
pub(super) struct Export<'a> {
    pub(super) path: &'a Path,
    pub(super) parser: EffectsFile,
    /// Keys of the file that the endpoint has stored in this form, as the operator says.
    pub(super) confirmed_keys: &'a [String],
}

impl Export<'_> {
    /// Adds the effects to `facts`.
    pub(super) fn read(self, facts: &mut Sorter<Fact>) -> Result<(FileFacts, Review), CommandError> {
        let Self { path, mut parser, confirmed_keys } = self;
        let (mut bad_lines, mut unseen) = (BadLines::default(), confirmed_keys.to_vec());
        let mut undecoded = None;
        lines::read(path, |number, line| {
            if !parser.has_format() && line.contains(char::REPLACEMENT_CHARACTER) {
                undecoded = Some(number);
            }
            match parser.push(number, line) {
                Ok(None) => {}
                Ok(Some(effect)) => {
                    unseen.retain(|key| key != effect.key.as_str());
                    facts.push(effect.key.as_str(), &Fact::Effect(effect.id, effect.response))?;
                    if let Some(scope) = effect.event_scope {
                        facts.push(effect.key.as_str(), &Fact::EventScope(scope))?;
                    }
                }
                Err(bad) if parser.has_format() => bad_lines.add(bad),
                Err(bad) => return Err(lines::refuse(path, &bad)),
            }
            Ok(())
        })?;
        let review = parser.review();
        let file = parser.finish().map_err(|bad| bad_lines.add(bad)).unwrap_or_default();
        let unseen = unseen.iter().map(|key| format!("no effect has the key {key:?}: check --confirm-key"));
        let problems: Vec<String> = bad_lines.messages().chain(review.problems.iter().cloned()).chain(unseen).collect();
        let Some((last, others)) = problems.split_last() else { return Ok((file, review)) };
        // The name of a column may be in that line, and then seems to be missing.
        let undecoded = undecoded.map(|number| format!("line {number} is not UTF-8: save the file as UTF-8"));
        for problem in undecoded.iter().chain(others) {
            output::emit_stderr(&format!("holdfast: {}, {problem}", path.display()));
        }
        Err(CommandError::usage(anyhow!("{}, {last}", path.display())))
    }
}

/// Prints the warnings on stderr too, because the exit code need not show them and a report in CSV has no notes.
pub(super) fn warn(review: &Review) {
    for warning in &review.warnings {
        output::emit_stderr(&format!("warning: {warning}"));
    }
}
