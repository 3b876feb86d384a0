//! The effects file: what the target of the side effects did, as CSV or JSON lines.
//!
//! Its last line may declare it complete for a period. That line is last and counts the rows, so a file that was cut
//! off or filtered declares nothing, or is refused.

use serde::{Deserialize, Serialize};

use super::cells::{Cells, Members};
use super::key_forms::{EventScope, KeyRecipe};
use super::review::Review;
use super::rows::{self, Item, Row, Rows};
use super::selection::Selection;
use super::skipped_effects::SkippedEffects;
use super::timeline::Timeline;
use super::{BadLine, Period};
use crate::base::humanize::shell_word;
use crate::base::ids::IdempotencyKey;
use crate::base::limits;

/// The column with the status of the response, here and in a plan.
pub(super) const RESPONSE_STATUS: &str = "response_status";
/// The column with the body of the response.
pub(super) const RESPONSE_BODY: &str = "response_body";
/// First words of the rows that exports append.
const FOOTER_WORDS: [&str; 9] = ["total", "totals", "subtotal", "sum", "summe", "gesamt", "count", "rows", "end"];
const DECLARATION: &str = "# complete from=2026-11-01T00:00:00Z to=2026-11-08T00:00:00Z rows=1234";

/// One run of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Effect {
    /// The idempotency key.
    pub key: IdempotencyKey,
    /// The target's name for what it did, such as the id of a charge.
    pub id: String,
    /// The response, if the file has it.
    pub response: Option<Response>,
    /// The scope, if it is given and the key is that of a signed webhook.
    pub event_scope: Option<EventScope>,
}

/// What a key is completed with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Response {
    /// A response that the file or the plan has.
    Known {
        /// The HTTP status.
        status: u16,
        /// The body.
        body: String,
    },
    /// Only that the request had this effect. Its caller could not read a response that its service never sends.
    Lost {
        /// The id of the effect.
        effect: String,
    },
}

/// What a file says besides its effects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileFacts {
    /// The number of rows with an effect, including repeated ones.
    pub rows: u64,
    /// The period of which it declares to have every effect.
    pub complete: Option<Period>,
    /// The number of the last line that was taken for a title.
    pub last_title: Option<u64>,
    /// The number of the line from which on rows were taken for a footer.
    pub footer: Option<u64>,
}

/// Reads the lines of an effects file.
#[derive(Debug)]
pub(crate) struct EffectsFile {
    rows: Rows,
    is_json: bool,
    content: Content,
}

/// Turns the rows of either format into effects.
#[derive(Debug)]
struct Content {
    /// The columns of key, effect and scope. Without scopes, the last is that of the key.
    names: [String; 3],
    recipe: KeyRecipe,
    selection: Selection,
    skipped: SkippedEffects,
    timeline: Option<Timeline>,
    now_ms: u64,
    facts: FileFacts,
    /// The rows with an effect, and the skipped and bad ones. The program that declares their number knows no flags.
    all_rows: u64,
}

impl Response {
    /// Parses the two cells. `None` if both are empty.
    pub(super) fn parse(status: &str, body: &str) -> Result<Option<Self>, String> {
        if status.is_empty() && body.is_empty() {
            return Ok(None);
        }
        let Some(status) = status.parse().ok().filter(|status| (100..=599).contains(status)) else {
            return Err(format!("{RESPONSE_STATUS} is {}: write an HTTP status, 100 to 599", excerpt(status)));
        };
        if body.len() > limits::MAX_RECONCILED_BODY_BYTES {
            let (bytes, most) = (body.len(), limits::MAX_RECONCILED_BODY_BYTES);
            return Err(format!("{RESPONSE_BODY} has {bytes} bytes, over {most}: use `holdfast ctl key resolve`"));
        }
        Ok(Some(Self::Known { status, body: body.to_owned() }))
    }
}

impl EffectsFile {
    /// Reads a file with these column names. It may not declare a period that ends after `now_ms`.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn new(key_column: &str, effect_column: &str, now_ms: u64) -> Self {
        Self::with_recipe(key_column, effect_column, KeyRecipe::default(), now_ms)
    }

    /// The same for a file whose keys are not in their stored form.
    #[must_use]
    pub(crate) fn with_recipe(key_column: &str, effect_column: &str, recipe: KeyRecipe, now_ms: u64) -> Self {
        let scope_column = recipe.scope_column.as_deref().unwrap_or(key_column);
        let content = Content {
            names: [key_column, effect_column, scope_column].map(rows::column_name),
            recipe,
            selection: Selection::default(),
            skipped: SkippedEffects::default(),
            timeline: None,
            now_ms,
            facts: FileFacts::default(),
            all_rows: 0,
        };
        Self { rows: Rows::new([key_column, effect_column]), is_json: false, content }
    }

    /// Takes only the selected rows for effects, and notes the times of all.
    pub(crate) fn with_checks(self, selection: Selection, timeline: Option<Timeline>) -> Self {
        Self { content: Content { selection, timeline, ..self.content }, ..self }
    }

    /// Whether the format is known, so that the lines after a bad one can be read.
    pub(crate) const fn has_format(&self) -> bool {
        self.is_json || self.rows.has_header()
    }

    /// Takes the next line, with its line end. Returns the effect that ends in it.
    ///
    /// # Errors
    /// If the line may be an effect and cannot be read with certainty.
    pub(crate) fn push(&mut self, number: u64, line: &str) -> Result<Option<Effect>, BadLine> {
        let bad = |why| BadLine { number, why };
        // A damaged first line of JSON must not pass for a title.
        self.is_json |= !self.rows.has_header() && (rows::trim(line).starts_with('{') || line.contains("\":"));
        if self.is_json {
            return self.push_json(rows::trim(line)).map_err(bad);
        }
        match self.rows.push(number, line)? {
            Some(Item::Title(row)) if declaration(row.cell(Some(0))).is_some() => {
                Err(bad("the declaration stands before the effects: move it to the end of the file".to_owned()))
            }
            Some(Item::Title(row)) => {
                self.content.facts.last_title = Some(row.number);
                Ok(None)
            }
            None => Ok(None),
            Some(Item::Data(row)) => {
                let effect = self.push_row(&row).map_err(|why| row.bad(why))?;
                if let Some(number) = self.content.facts.footer.take_if(|_| effect.is_some()) {
                    let why =
                        format!("the row is no effect, and line {} after it is one: --skip or correct it", row.number);
                    return Err(BadLine { number, why });
                }
                Ok(effect)
            }
        }
    }

    /// The findings on the file, after its last line.
    pub(crate) fn review(&self) -> Review {
        let Content { selection, skipped, timeline, facts, .. } = &self.content;
        let shortfall = timeline.as_ref().and_then(|timeline| timeline.shortfall(facts.complete));
        let no_release = (facts.complete.is_some() && selection.has_skipped_keyless())
            .then(|| "The file's declaration does not count: a row without a key may be the effect of any.".to_owned());
        Review {
            problems: selection.problems(),
            contradiction: skipped.contradiction(),
            notes: selection
                .notes()
                .into_iter()
                .chain(no_release)
                .chain(timeline.as_ref().and_then(Timeline::note))
                .collect(),
            is_incomplete: shortfall.is_some(),
            is_timed: timeline.is_some(),
            warnings: shortfall.into_iter().collect(),
        }
    }

    /// Ends the file.
    ///
    /// # Errors
    /// If it has no header, or ends inside quotes.
    pub(crate) fn finish(self) -> Result<FileFacts, BadLine> {
        if !self.is_json {
            self.rows.finish()?;
        }
        let Content { facts, selection, .. } = self.content;
        // A key whose effect is among the rows without a key would be released, and run again.
        Ok(FileFacts { complete: facts.complete.filter(|_| !selection.has_skipped_keyless()), ..facts })
    }

    fn push_row(&mut self, row: &Row) -> Result<Option<Effect>, String> {
        let (names, content) = (self.rows.names(), &mut self.content);
        let (cells, [key_column, ..]) = (Cells::Csv { names, row }, &content.names);
        let first = row.cells.iter().find(|cell| !cell.is_empty()).map_or("", String::as_str);
        // A first cell such as `# 17` or `Total Ltd` does not make a comment or a footer of a row with a key.
        let has_key = match cells.text(key_column) {
            Ok(key) => key.is_some_and(|key| key != first && !key.is_empty()),
            Err(_) => row.cells.len() > 1,
        };
        if first.starts_with("# ") && !has_key {
            return content.push_comment(first).map(|()| None);
        }
        let is_last = is_footer(first, row) && !has_key && !self.rows.has_other_separator(row);
        let width = self.rows.check_width(row);
        if !is_last && width.is_ok() {
            return content.push(&cells);
        }
        // The other cells of such a row may be in the wrong columns, and must not decide that it is skipped.
        let (column, label) = (names.first().map_or("", String::as_str), row.cell(Some(0)));
        if content.selection.skip_by(column, label) {
            return Ok(None);
        }
        if is_last {
            content.facts.footer.get_or_insert(row.number);
            return Ok(None);
        }
        content.all_rows += 1;
        let [skip, keep] = ["VALUE", "*"].map(|value| shell_word(&format!("{column}={value}")));
        width.map(|()| None).map_err(|why| format!("{why}. For a trailer, set --skip {skip} --keep {keep}"))
    }

    fn push_json(&mut self, line: &str) -> Result<Option<Effect>, String> {
        let content = &mut self.content;
        if line.is_empty() || line.starts_with('#') {
            return content.push_comment(line).map(|()| None);
        }
        let object: Members = serde_json::from_str(line).map_err(|error| {
            format!("no JSON object (column {}): write one whole object on each line", error.column())
        })?;
        let (cells, [key_column, ..]) = (Cells::Json(&object), &content.names);
        if cells.text("complete")?.is_some_and(|json| json.starts_with('{')) && cells.text(key_column)?.is_none() {
            let [from, to, count] = ["complete.from", "complete.to", "complete.rows"]
                .map(|path| cells.text(path).map(Option::unwrap_or_default));
            return content.declare(&from?, &to?, &count?).map(|()| None);
        }
        content.push(&cells)
    }
}

impl Content {
    /// Returns the effect of a row, unless the operator has chosen to skip it.
    fn push(&mut self, cells: &Cells<'_>) -> Result<Option<Effect>, String> {
        self.all_rows += 1;
        // A skipped row also shows how far the export reaches, but it need not have a time.
        let timed = self.timeline.as_mut().map_or(Ok(()), |timeline| {
            if matches!(cells, Cells::Csv { names, .. } if !timeline.column.contains('.') && !names.contains(&timeline.column)) {
                return Err(format!("the header lacks `{}`: check --time-column", timeline.column));
            }
            let text = cells.text(&timeline.column)?.unwrap_or_default();
            timeline.add(&text, self.now_ms)
        });
        let [key_column, effect_column, scope_column] = &self.names;
        if self.selection.skip(cells)? {
            if let Ok(Some(id)) = cells.text(effect_column) {
                self.skipped.add_skipped(&id);
            }
            return Ok(None);
        }
        let key = cells.exact_text(key_column)?.unwrap_or_default();
        if key.is_empty() {
            if self.selection.skip_keyless() {
                return Ok(None);
            }
            return Err(format!("`{key_column}` is empty: if no request caused such rows, set --skip-keyless"));
        }
        let [status, body] =
            [RESPONSE_STATUS, RESPONSE_BODY].map(|name| cells.text(name).map(Option::unwrap_or_default));
        let (status, body) = (status?, body?);
        self.selection.keep(cells)?;
        let (id, scope) = (cells.exact_text(effect_column)?.unwrap_or_default(), cells.exact_text(scope_column)?);
        if scope.is_none() && matches!(cells, Cells::Csv { .. }) && !scope_column.contains('.') {
            return Err(format!("the header lacks `{scope_column}`: check --scope-column"));
        }
        let time_column = self.timeline.as_ref().map_or("", |timeline| &timeline.column);
        let read = [key_column, effect_column, scope_column, time_column, RESPONSE_STATUS, RESPONSE_BODY];
        self.selection.survey(cells, &read);
        if self.selection.has_skips() {
            self.skipped.add_kept(&id);
        }
        let effect = self.effect([&key, &id, &status, &body, &scope.unwrap_or_default()])?;
        timed.map(|()| Some(effect))
    }

    fn push_comment(&mut self, comment: &str) -> Result<(), String> {
        let Some(words) = declaration(comment) else { return Ok(()) };
        let value = |name: &str| words.split_whitespace().find_map(|word| word.strip_prefix(name)).unwrap_or_default();
        self.declare(value("from="), value("to="), value("rows="))
    }

    fn declare(&mut self, from: &str, to: &str, count: &str) -> Result<(), String> {
        let (Ok(count), false) = (count.parse::<u64>(), from.is_empty() || to.is_empty()) else {
            return Err(format!("a declaration needs from, to and rows: write `{DECLARATION}`"));
        };
        let period = Period::parse(from, to)?;
        if period.to_ms > self.now_ms {
            return Err(format!("the file declares itself complete up to {to}, which is in the future: correct it"));
        }
        if count != self.facts.rows && count != self.all_rows {
            return Err(format!("the file declares {count} rows and has {}: export it again", self.all_rows));
        }
        match self.facts.complete.replace(period) {
            None => Ok(()),
            Some(_) => Err("the file has two declarations: keep one".to_owned()),
        }
    }

    fn effect(&mut self, [key, id, status, body, scope]: [&str; 5]) -> Result<Effect, String> {
        if self.facts.complete.is_some() {
            return Err("an effect follows the declaration: move that to the end of the file".to_owned());
        }
        let [key_column, effect_column, scope_column] = &self.names;
        let (key, id) = (identifier(key_column, key)?, identifier(effect_column, id)?);
        let caller = self.recipe.scope_column.as_ref().map(|_| identifier(scope_column, scope)).transpose()?;
        let stored = self.recipe.key(key, caller).map_err(|error| format!("{} is no key: {error}", excerpt(key)))?;
        if id.len() > limits::MAX_EFFECT_BYTES || id.contains(char::is_control) {
            let most = limits::MAX_EFFECT_BYTES;
            return Err(format!("{} is no effect: write one line of at most {most} bytes", excerpt(id)));
        }
        self.facts.rows += 1;
        let event_scope = self.recipe.event_scope(&stored, key, caller);
        Ok(Effect { key: stored, id: id.to_owned(), response: Response::parse(status, body)?, event_scope })
    }
}

/// The beginning of a text from a file, in quotes and without control characters.
pub(super) fn excerpt(text: &str) -> String {
    format!("{:?}", text.chars().take(80).collect::<String>())
}

/// The words of a declaration, if the comment is one.
fn declaration(comment: &str) -> Option<&str> {
    comment.strip_prefix("# complete ").filter(|words| words.contains('='))
}

/// Whether a row is a sum, or a sentence.
fn is_footer(first: &str, row: &Row) -> bool {
    let word = first.split(' ').next().unwrap_or_default().trim_end_matches(':');
    FOOTER_WORDS.iter().any(|known| known.eq_ignore_ascii_case(word)) || (row.cells.len() == 1 && first.contains(' '))
}

/// Returns a key or an effect, unless it is missing or a spreadsheet has destroyed it.
fn identifier<'a>(column: &str, cell: &'a str) -> Result<&'a str, String> {
    // Exports write `="007"` to keep a spreadsheet from reading a number.
    let text = cell.strip_prefix("=\"").and_then(|rest| rest.strip_suffix('"')).unwrap_or(cell);
    if text.is_empty() {
        return Err(format!("`{column}` is empty: fill it in, or --skip the row"));
    }
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'.' | b','));
    let is_rounded = text
        .split_once('+')
        .is_some_and(|(left, exponent)| left.strip_suffix(['E', 'e']).is_some_and(is_number) && is_number(exponent));
    if is_rounded || matches!(text, "#NAME?" | "#VALUE!" | "#REF!" | "#NUM!" | "#DIV/0!" | "#N/A") {
        let text = excerpt(text);
        return Err(format!("a spreadsheet has changed `{column}` to {text}: use the file as it was exported"));
    }
    Ok(text)
}
