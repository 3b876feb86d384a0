//! The effects file: what the target of the side effects did, as CSV or JSON lines.
//!
//! Its last line may declare it complete for a period. That line is last and counts the rows, so a file that was cut
//! off or filtered declares nothing, or is refused.

use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::key_forms::{EventScope, KeyRecipe};
use super::rows::{self, Item, Row, Rows};
use super::{BadLine, Period};
use crate::base::ids::IdempotencyKey;
use crate::base::limits;

/// The column with the status of the response, here and in a plan.
pub(super) const RESPONSE_STATUS: &str = "response_status";
/// The column with the body of the response.
pub(super) const RESPONSE_BODY: &str = "response_body";
/// First words of the rows that exports append.
const FOOTER_WORDS: [&str; 9] = ["total", "totals", "subtotal", "sum", "summe", "gesamt", "count", "rows", "end"];
/// The largest integer that every JSON writer keeps exactly.
const MAX_EXACT_NUMBER: u64 = (1 << 53) - 1;
const DECLARATION: &str = "# complete from=2026-11-01T00:00:00Z to=2026-11-08T00:00:00Z rows=1234";

/// One run of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Effect {
    /// The idempotency key.
    pub key: IdempotencyKey,
    /// The target's name for what it did, such as the id of a charge.
    pub id: String,
    /// The response, if the file has it.
    pub response: Option<Response>,
    /// The scope, if it is given and the key is that of a signed webhook.
    pub event_scope: Option<EventScope>,
}

/// The response with which a key is completed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// The HTTP status.
    pub status: u16,
    /// The body.
    pub body: String,
}

/// What a file says besides its effects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileFacts {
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
pub struct EffectsFile {
    /// The columns of key, effect, status, body and scope. Without scopes, the last is that of the key.
    names: [String; 5],
    /// Their positions in a CSV file, once a row is read.
    columns: Option<[Option<usize>; 5]>,
    recipe: KeyRecipe,
    rows: Rows,
    is_json: bool,
    now_ms: u64,
    facts: FileFacts,
}

/// The members of a JSON object as they were written, also repeated ones, under their column names.
#[derive(Default)]
struct Members(Vec<(String, Box<RawValue>)>);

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
        Ok(Some(Self { status, body: body.to_owned() }))
    }

    /// The media type of the body, if there is one.
    #[must_use]
    pub fn content_type(&self) -> Option<&'static str> {
        let is_json = serde_json::from_str::<serde::de::IgnoredAny>(&self.body).is_ok();
        (!self.body.is_empty()).then_some(if is_json { "application/json" } else { "text/plain; charset=utf-8" })
    }
}

impl EffectsFile {
    /// Reads a file with these column names. It may not declare a period that ends after `now_ms`.
    #[must_use]
    pub fn new(key_column: &str, effect_column: &str, now_ms: u64) -> Self {
        Self::with_recipe(key_column, effect_column, KeyRecipe::default(), now_ms)
    }

    /// The same for a file whose keys are not in their stored form.
    #[must_use]
    pub fn with_recipe(key_column: &str, effect_column: &str, recipe: KeyRecipe, now_ms: u64) -> Self {
        let scope_column = recipe.scope_column.as_deref().unwrap_or(key_column);
        Self {
            names: [key_column, effect_column, RESPONSE_STATUS, RESPONSE_BODY, scope_column].map(rows::column_name),
            columns: None,
            recipe,
            rows: Rows::new([key_column, effect_column]),
            is_json: false,
            now_ms,
            facts: FileFacts::default(),
        }
    }

    /// Takes the next line, with its line end. Returns the effect that ends in it.
    ///
    /// # Errors
    /// If the line may be an effect and cannot be read with certainty.
    pub fn push(&mut self, number: u64, line: &str) -> Result<Option<Effect>, BadLine> {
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
                self.facts.last_title = Some(row.number);
                Ok(None)
            }
            None => Ok(None),
            Some(Item::Data(row)) => self.push_row(&row),
        }
    }

    /// Ends the file.
    ///
    /// # Errors
    /// If it has no header, or ends inside quotes.
    pub fn finish(self) -> Result<FileFacts, BadLine> {
        if !self.is_json {
            self.rows.finish()?;
        }
        Ok(self.facts)
    }

    fn push_row(&mut self, row: &Row) -> Result<Option<Effect>, BadLine> {
        let first = row.cells.iter().find(|cell| !cell.is_empty()).map_or("", String::as_str);
        let columns = *self.columns.get_or_insert_with(|| self.names.each_ref().map(|name| self.rows.column(name)));
        let cells = columns.map(|column| row.cell(column));
        let [key, ..] = cells;
        // A first cell such as `# 17` or `Total Ltd` does not make a comment or a footer of a row with a key.
        let has_key = key != first && !key.is_empty();
        if first.starts_with("# ") && !has_key {
            return self.push_comment(first).map(|()| None).map_err(|why| row.bad(why));
        }
        if is_footer(first, row) && !has_key && !self.rows.has_other_separator(row) {
            self.facts.footer.get_or_insert(row.number);
            return Ok(None);
        }
        if let Some(number) = self.facts.footer {
            let why = format!("the row is no effect, and line {} after it is one: remove or correct it", row.number);
            return Err(BadLine { number, why });
        }
        self.rows.check_width(row).and_then(|()| self.effect(cells)).map(Some).map_err(|why| row.bad(why))
    }

    fn push_json(&mut self, line: &str) -> Result<Option<Effect>, String> {
        if line.is_empty() || line.starts_with('#') {
            return self.push_comment(line).map(|()| None);
        }
        let object: Members = serde_json::from_str(line).map_err(|error| {
            format!("no JSON object (column {}): write one whole object on each line", error.column())
        })?;
        let [key, id, status, body, scope] = self.names.each_ref().map(|name| object.get(name));
        let (key, id, scope) = (key?, id?, scope?);
        if let (None, Some(declared)) = (key, object.get("complete")?) {
            let declared: Members = serde_json::from_str(declared).unwrap_or_default();
            let [from, to, count] = ["from", "to", "rows"].map(|name| declared.get(name).and_then(json_text));
            return self.declare(&from?, &to?, &count?).map(|()| None);
        }
        let is_name = |json: &str| {
            json.starts_with('"') || json == "null" || json.parse().is_ok_and(|number: u64| number <= MAX_EXACT_NUMBER)
        };
        if let Some(json) = [key, id, scope].into_iter().flatten().find(|json| !is_name(json)) {
            return Err(format!("{} may have lost digits, or is no name: write a string", excerpt(json)));
        }
        let texts = [json_text(key)?, json_text(id)?, json_text(status?)?, json_text(body?)?, json_text(scope)?];
        self.effect(texts.each_ref().map(|text| rows::trim(text))).map(Some)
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
        if count != self.facts.rows {
            return Err(format!("the file declares {count} rows and has {}: export it again", self.facts.rows));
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
        let [key_column, effect_column, .., scope_column] = &self.names;
        let (key, id) = (identifier(key_column, key)?, identifier(effect_column, id)?);
        let caller = match (&self.recipe.scope_column, self.columns) {
            (None, _) => None,
            (Some(_), Some([.., None])) => {
                return Err(format!("the header lacks `{scope_column}`: check --scope-column"));
            }
            (Some(_), _) => Some(identifier(scope_column, scope)?),
        };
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

impl Members {
    /// The JSON of a member.
    fn get(&self, name: &str) -> Result<Option<&str>, String> {
        let mut found = self.0.iter().filter(|(given, _)| given == name).map(|(_, value)| value.get());
        match (found.next(), found.next()) {
            (json, None) => Ok(json),
            (_, Some(_)) => Err(format!("the object repeats `{name}`: write one effect on each line")),
        }
    }
}

impl<'de> Deserialize<'de> for Members {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Members {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = map.next_entry::<String, _>()? {
            self.0.push((rows::column_name(&name), value));
        }
        Ok(self)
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
        return Err(format!("`{column}` is empty: fill it in, or remove the row"));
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

/// The content of a JSON string. Any other value is kept as it was written, so that no number is rounded.
fn json_text(json: Option<&str>) -> Result<String, String> {
    match json {
        None | Some("null") => Ok(String::new()),
        Some(json) if json.starts_with('"') => {
            serde_json::from_str(json).map_err(|_| format!("{} is no Unicode text: correct its escapes", excerpt(json)))
        }
        Some(json) => Ok(json.to_owned()),
    }
}
