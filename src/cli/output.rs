//! Writes to stdout and formats values. A reader that closed the pipe (`| head`) is not an error.

use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use chrono::{DateTime, SecondsFormat, Utc};

pub(crate) use crate::base::humanize::{bytes, count};
use crate::cli::exit::{CommandError, Exit};

/// The output format of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Output {
    /// Readable text.
    #[default]
    Text,
    /// JSON with stable field names, for programs.
    Json,
}

impl Output {
    /// Writes the result of a command to stdout: the text unchanged, or the JSON document indented, with a line end.
    /// Returns the exit code of success.
    ///
    /// # Errors
    /// When stdout fails, except for a closed pipe.
    pub(crate) fn print(self, text: &str, document: &serde_json::Value) -> Result<Exit, CommandError> {
        match self {
            Self::Text => emit(text)?,
            Self::Json => emit(&format!("{document:#}\n"))?,
        }
        Ok(Exit::Ok)
    }
}

/// Lets only its owner read the file that stdout is redirected to, before a secret is written there: a shell creates it
/// readable by everyone. A file that is closed to others already keeps its mode, since its group may need it.
pub(crate) fn make_stdout_private() {
    let restrict = || -> io::Result<()> {
        let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let metadata = file.metadata()?;
        if metadata.is_file() && metadata.mode() & 0o007 != 0 {
            file.set_permissions(Permissions::from_mode(0o600))?;
        }
        Ok(())
    };
    // A file of another user has the mode that this user has chosen.
    let _not_ours = restrict();
}

/// Writes text to stdout unchanged.
///
/// # Errors
/// When stdout fails, except for a closed pipe.
pub(crate) fn emit(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written,
    }
}

/// Adds the fields of one JSON document to another.
#[must_use]
pub(crate) fn merge_json(mut document: serde_json::Value, more: serde_json::Value) -> serde_json::Value {
    if let (Some(fields), serde_json::Value::Object(more)) = (document.as_object_mut(), more) {
        fields.extend(more);
    }
    document
}

/// Writes a line to stderr. A failure is ignored, because it cannot be reported.
pub(crate) fn emit_stderr(line: &str) {
    let _unreported = writeln!(io::stderr().lock(), "{line}");
}

/// Aligns columns with two spaces between them: the first to the left, the others to the right.
#[must_use]
pub(crate) fn table<const N: usize>(heads: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    align(heads, rows, |at, cell, width| if at == 0 { format!("{cell:<width$}") } else { format!("{cell:>width$}") })
}

/// Aligns columns of text to the left, with two spaces between them.
#[must_use]
pub(crate) fn columns<const N: usize>(heads: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    align(heads, rows, |_, cell, width| format!("{cell:<width$}"))
}

/// Formats a table. `pad` gets the index of a column, a cell, and the width of the column in characters.
fn align<const N: usize>(
    heads: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
    pad: fn(usize, &str, usize) -> String,
) -> String {
    let rows: Vec<[String; N]> = std::iter::once(heads.map(str::to_owned)).chain(rows).collect();
    let mut widths = [0; N];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(widths).enumerate().map(|(at, (cell, width))| pad(at, cell, width));
        format!("{}\n", cells.collect::<Vec<_>>().join("  ").trim_end())
    };
    rows.iter().map(line).collect()
}

/// Formats milliseconds since the Unix epoch as RFC 3339 in UTC, such as `2025-11-24T04:05:06.789Z`.
#[must_use]
pub(crate) fn rfc3339(unix_ms: u64) -> String {
    let time =
        i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis).unwrap_or(DateTime::<Utc>::MAX_UTC);
    time.to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Converts bytes to text: as UTF-8 if they are valid, else each byte to the character with its number, so that none is
/// lost.
#[must_use]
pub(crate) fn header_text(value: &[u8]) -> String {
    match std::str::from_utf8(value) {
        Ok(text) => text.to_owned(),
        Err(_) => value.iter().map(|byte| char::from(*byte)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_look_as_documented() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(rfc3339(951_782_400_000), "2000-02-29T00:00:00.000Z");
        assert_eq!(rfc3339(1_735_689_599_999), "2024-12-31T23:59:59.999Z");
        assert_eq!(rfc3339(4_107_542_400_000), "2100-03-01T00:00:00.000Z");
        assert_eq!(header_text(&[b'a', 0xe9]), "a\u{e9}");
    }

    #[test]
    fn columns_line_up() {
        let rows = || [["a".to_owned(), "100".to_owned()]];
        assert_eq!(table(["name", "n"], rows()), "name    n\na     100\n");
        assert_eq!(columns(["name", "n"], rows()), "name  n\na     100\n");
    }
}
