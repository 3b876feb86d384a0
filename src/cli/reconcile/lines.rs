//! Reads the lines of a large text file, however it was saved.
//!
//! It is UTF-8, unless its byte-order mark says UTF-16. Other bytes become U+FFFD, which is an error only in a cell that is
//! used. So an export in Windows-1252 can have names with umlauts in its other columns.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read as _};
use std::path::Path;

use anyhow::{Context as _, anyhow};
use encoding_rs_io::DecodeReaderBytes;

use super::json_array::{JsonArray, is_array};
use crate::base::limits;
use crate::cli::exit::CommandError;
use crate::reports::reconciliation::BadLine;

/// The bytes by which a JSON array is recognized.
const BEGINNING_BYTES: u64 = 1024;

/// Calls `each` with the number and the text of every line, including its line end. Of a JSON array each object counts
/// as a line, with the number of the line in which it ends.
///
/// # Errors
/// If the file cannot be read or is no text, and those of `each`.
pub(super) fn read(
    path: &Path,
    mut each: impl FnMut(u64, &str) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let unreadable = || format!("cannot read {}", path.display());
    let mut reader = open(path).with_context(unreadable).map_err(CommandError::usage)?;
    let mut beginning = Vec::new();
    reader
        .by_ref()
        .take(BEGINNING_BYTES)
        .read_to_end(&mut beginning)
        .with_context(unreadable)
        .map_err(CommandError::usage)?;
    let (mut reader, mut bytes) = (beginning.as_slice().chain(reader), Vec::new());
    let mut decode = |number, bytes: &[u8]| each(number, &String::from_utf8_lossy(bytes));
    if is_array(&beginning) {
        let (mut array, mut number) = (JsonArray::default(), 1);
        for byte in BufReader::new(reader).bytes().map(Some).chain([None]) {
            let byte = byte.transpose().with_context(unreadable).map_err(CommandError::usage)?;
            let ended = match byte {
                Some(byte) => array.push(byte),
                None => array.finish(),
            };
            if let Some(text) = ended.map_err(|why| refuse(path, &BadLine { number, why }))? {
                decode(number, &text)?;
            }
            number += u64::from(byte == Some(b'\n'));
        }
        return Ok(());
    }
    for number in 1.. {
        bytes.clear();
        next_line(&mut reader, &mut bytes).with_context(unreadable).map_err(CommandError::usage)?;
        let bad = |why: String| Err(refuse(path, &BadLine { number, why }));
        if bytes.is_empty() {
            break;
        }
        if bytes.contains(&0) {
            return bad("it has a zero byte, as workbooks, archives and UTF-16 without a byte-order mark do: save it as CSV in UTF-8".to_owned());
        }
        if bytes.len() > limits::MAX_RECONCILED_ROW_BYTES {
            return bad(format!("it has over {} bytes: write one row a line", limits::MAX_RECONCILED_ROW_BYTES));
        }
        decode(number, &bytes)?;
    }
    Ok(())
}

/// The error for a bad line of a file.
pub(super) fn refuse(path: &Path, bad: &BadLine) -> CommandError {
    CommandError::usage(anyhow!("{}, {bad}", path.display()))
}

/// Opens a file, and converts it to UTF-8 if it has a byte-order mark.
fn open(path: &Path) -> io::Result<impl BufRead + use<>> {
    Ok(BufReader::new(DecodeReaderBytes::new(File::open(path)?)))
}

/// Reads up to and including LF, CRLF or CR, or until the line is too long.
fn next_line(reader: &mut impl BufRead, line: &mut Vec<u8>) -> io::Result<()> {
    while line.len() <= limits::MAX_RECONCILED_ROW_BYTES {
        let buffer = reader.fill_buf()?;
        let wanted = match line.last() {
            Some(b'\n') => 0,
            Some(b'\r') => usize::from(buffer.first() == Some(&b'\n')),
            Some(_) | None => {
                buffer.iter().position(|byte| matches!(byte, b'\n' | b'\r')).map_or(buffer.len(), |at| at + 1)
            }
        };
        if wanted == 0 {
            break;
        }
        line.extend_from_slice(buffer.get(..wanted).unwrap_or_default());
        reader.consume(wanted);
    }
    Ok(())
}
