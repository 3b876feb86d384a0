//! Joins lines into the rows of a CSV file (RFC 4180), whatever its separator is and whatever stands before its header.
//!
//! The `csv` crate is not used here: it reads a quote that is never closed to the end of the file, without a limit and
//! without an error, which would hide the rows after it.

use super::BadLine;
use crate::base::humanize::amount;
use crate::base::limits;

const SEPARATORS: [char; 4] = [',', ';', '\t', '|'];

/// A row that is not blank. Its cells are trimmed, and the last one is not empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    /// The number of its first line.
    pub number: u64,
    /// Its cells.
    pub cells: Vec<String>,
    /// The number of its cells in the file, with the empty ones at the end.
    width: usize,
}

/// Reads the lines of a file.
#[derive(Debug)]
pub(crate) struct Rows {
    /// The columns by which the header is recognised.
    required: [String; 2],
    /// The separator of a line `sep=`.
    declared_separator: Option<char>,
    header: Option<Header>,
    /// The lines so far of a row with an open quote, and the number of the first.
    open: Option<(u64, String)>,
}

#[derive(Debug)]
struct Header {
    separator: char,
    names: Vec<String>,
    /// As that of a [`Row`].
    width: usize,
}

/// Why a text is no row.
#[derive(Debug)]
enum Malformed {
    OpenQuote,
    TextAfterQuote,
}

/// What a line is, or ends.
#[derive(Debug)]
pub(crate) enum Item {
    /// A row before the header.
    Title(Row),
    /// A row after the header.
    Data(Row),
}

impl Row {
    fn new(number: u64, mut cells: Vec<String>) -> Self {
        let width = cells.len();
        while cells.pop_if(|cell| cell.is_empty()).is_some() {}
        Self { number, cells, width }
    }

    /// The cell in a column. Empty if there is none.
    #[must_use]
    pub(crate) fn cell(&self, column: Option<usize>) -> &str {
        column.and_then(|at| self.cells.get(at)).map_or("", String::as_str)
    }

    /// The error that names this row.
    #[must_use]
    pub(crate) fn bad(&self, why: String) -> BadLine {
        BadLine { number: self.number, why }
    }
}

impl Rows {
    /// Reads a file whose header has these columns.
    #[must_use]
    pub(crate) fn new(required: [&str; 2]) -> Self {
        Self { required: required.map(column_name), declared_separator: None, header: None, open: None }
    }

    /// Whether the header was read.
    #[must_use]
    pub(crate) const fn has_header(&self) -> bool {
        self.header.is_some()
    }

    /// The names of the columns, as they are compared. Empty before the header.
    pub(super) fn names(&self) -> &[String] {
        self.header.as_ref().map(|header| header.names.as_slice()).unwrap_or_default()
    }

    /// The position of a column, from 0.
    #[must_use]
    pub(crate) fn column(&self, name: &str) -> Option<usize> {
        let name = column_name(name);
        self.header.as_ref()?.names.iter().position(|known| *known == name)
    }

    /// Refuses a row whose cells may be in the wrong columns: it has more than the header has names, or the required
    /// columns are not the first two and its width differs.
    ///
    /// # Errors
    /// For such a row.
    pub(crate) fn check_width(&self, row: &Row) -> Result<(), String> {
        let Some(Header { separator, names, width }) = &self.header else { return Ok(()) };
        let (found, expected) = if row.cells.len() > names.len() {
            (row.cells.len(), names.len())
        } else if row.width != *width && !names.iter().take(2).all(|name| self.required.contains(name)) {
            (row.width, *width)
        } else {
            return Ok(());
        };
        let found = amount(found as u64, "cell");
        Err(format!(
            "the row has {found} and the header {expected}: write a cell for each column, in quotes if it \
             contains {separator:?}"
        ))
    }

    /// Whether a row of one cell has a cell for each column if another separator splits it.
    #[must_use]
    pub(crate) fn has_other_separator(&self, row: &Row) -> bool {
        let (Some(header), [text]) = (&self.header, row.cells.as_slice()) else { return false };
        let mut others = SEPARATORS.into_iter().filter(|other| *other != header.separator);
        others.any(|other| text.split(other).count() >= header.names.len())
    }

    /// Takes the next line, with its line end. Returns nothing for a header, a blank row, or a row that continues.
    ///
    /// # Errors
    /// If quotes are misplaced, or the header is missing, ambiguous or followed by another.
    pub(crate) fn push(&mut self, number: u64, line: &str) -> Result<Option<Item>, BadLine> {
        let Some(Header { separator, names, .. }) = &self.header else { return self.push_title(number, line) };
        let (number, parsed) = match &mut self.open {
            None => (number, split(line, *separator)),
            Some((first, text)) if text.len() + line.len() > limits::MAX_RECONCILED_ROW_BYTES => {
                let bad = open_quote(*first);
                self.open = None;
                return Err(bad);
            }
            Some((first, text)) => {
                text.push_str(line);
                // The line by itself shows whether the row ends. Reading the row again for each line would be quadratic.
                (*first, split(&format!("\"{line}"), *separator).and_then(|_| split(text, *separator)))
            }
        };
        match parsed {
            Ok(cells) => {
                self.open = None;
                let row = Row::new(number, cells);
                let as_names = || row.cells.iter().map(|cell| column_name(cell));
                if !self.required.iter().all(|wanted| as_names().any(|name| name == *wanted)) {
                    return Ok((!row.cells.is_empty()).then_some(Item::Data(row)));
                }
                // Exports repeat the header on each page.
                if as_names().eq(names.iter().map(String::as_str)) {
                    return Ok(None);
                }
                Err(row.bad("another header has other columns: give all rows the same ones".to_owned()))
            }
            Err(Malformed::OpenQuote) => {
                self.open.get_or_insert_with(|| (number, line.to_owned()));
                Ok(None)
            }
            Err(Malformed::TextAfterQuote) => {
                self.open = None;
                let why = "a cell continues after its closing quote: write a quote inside quotes as \"\"".to_owned();
                Err(BadLine { number, why })
            }
        }
    }

    /// Ends the file.
    ///
    /// # Errors
    /// If it has no header, or ends inside quotes.
    pub(crate) fn finish(&self) -> Result<(), BadLine> {
        match (&self.header, &self.open) {
            (None, _) => Err(self.no_header()),
            (Some(_), Some((number, _))) => Err(open_quote(*number)),
            (Some(_), None) => Ok(()),
        }
    }

    fn push_title(&mut self, number: u64, line: &str) -> Result<Option<Item>, BadLine> {
        if number > limits::MAX_TITLE_LINES {
            return Err(self.no_header());
        }
        if let Some(rest) = line.trim_start_matches('"').strip_prefix("sep=") {
            self.declared_separator = rest.chars().next();
            return Ok(None);
        }
        let mut readings = Vec::new();
        for separator in self.declared_separator.into_iter().chain(SEPARATORS) {
            let Ok(cells) = split(line, separator) else { continue };
            let row = Row::new(number, cells);
            let names: Vec<String> = row.cells.iter().map(|cell| column_name(cell)).collect();
            // The path `metadata.order` needs the column `metadata`, unless a column has its whole name.
            let required = self.required.each_ref().map(|wanted| match wanted.split_once('.') {
                Some((column, _)) if !names.contains(wanted) => column.to_owned(),
                Some(_) | None => wanted.clone(),
            });
            let counts = required.each_ref().map(|wanted| names.iter().filter(|name| *name == wanted).count());
            if counts == [1, 1] {
                self.required = required;
                self.header = Some(Header { separator, names, width: row.width });
                return Ok(None);
            }
            if !counts.contains(&0) {
                let [first, second] = &self.required;
                return Err(BadLine { number, why: format!("the header repeats `{first}` or `{second}`: rename one") });
            }
            readings.push(row);
        }
        // The separator is not known yet. The one that comes first in the line gives the shortest first cell.
        let row = readings.into_iter().min_by_key(|row| row.cells.first().map(String::len));
        Ok(row.filter(|row| !row.cells.is_empty()).map(Item::Title))
    }

    fn no_header(&self) -> BadLine {
        let ([first, second], most) = (&self.required, limits::MAX_TITLE_LINES);
        let why = format!("none of the first {most} lines is a header with the columns `{first}` and `{second}`");
        BadLine { number: 1, why }
    }
}

/// A name as it is compared: `Idempotency Key` equals `idempotency_key`.
pub(super) fn column_name(text: &str) -> String {
    text.trim().to_lowercase().replace([' ', '-'], "_")
}

/// Removes white space, and the invisible characters that copying and joining files leave behind.
pub(super) fn trim(text: &str) -> &str {
    text.trim_matches(|character: char| {
        character.is_whitespace() || matches!(character, '\u{feff}' | '\u{200b}' | '\u{1a}')
    })
}

fn open_quote(number: u64) -> BadLine {
    BadLine {
        number,
        why: "a quote is opened and not closed: close it, or check whether the file is cut off".to_owned(),
    }
}

fn split(text: &str, separator: char) -> Result<Vec<String>, Malformed> {
    let (mut cells, mut rest) = (Vec::new(), Some(text));
    while let Some(text) = rest {
        let (quoted, after) = match text.trim_start_matches([' ', '\u{feff}']).strip_prefix('"') {
            Some(inner) => unquote(inner).map(|(cell, after)| (Some(cell), after))?,
            None => (None, text),
        };
        let bare;
        (bare, rest) = after.split_once(separator).map_or((after, None), |(bare, rest)| (bare, Some(rest)));
        if quoted.is_some() && !trim(bare).is_empty() {
            return Err(Malformed::TextAfterQuote);
        }
        cells.push(trim(quoted.as_deref().unwrap_or(bare)).to_owned());
    }
    Ok(cells)
}

/// Returns the content of a cell whose opening quote was removed, and the text after its closing quote.
fn unquote(mut text: &str) -> Result<(String, &str), Malformed> {
    let mut cell = String::new();
    loop {
        let (part, after) = text.split_once('"').ok_or(Malformed::OpenQuote)?;
        cell.push_str(part);
        let Some(after_doubled) = after.strip_prefix('"') else { return Ok((cell, after)) };
        cell.push('"');
        text = after_doubled;
    }
}
