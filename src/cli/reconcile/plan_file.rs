//! Writes the file of a plan, and keeps it from replacing work that people have put into an earlier one.
//!
//! The last row has a checksum of the rows before it. A file is replaced only if that still holds.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::path::Path;

use anyhow::{Context as _, ensure};
use crc32c::Crc32cReader;
use tempfile::NamedTempFile;

/// Creates a file beside `path`, into which the plan is written first.
///
/// # Errors
/// If the folder cannot be written, or `path` is a file that may not be replaced.
pub(super) fn begin(path: &Path) -> anyhow::Result<NamedTempFile> {
    require_replaceable(path)?;
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    NamedTempFile::new_in(folder).with_context(|| format!("cannot write {}", path.display()))
}

/// Adds the checksum, and moves the plan to `path`.
///
/// # Errors
/// If the disk fails, or `path` was edited meanwhile.
pub(super) fn finish(mut plan: NamedTempFile, path: &Path) -> anyhow::Result<()> {
    require_replaceable(path)?;
    let write = || -> io::Result<()> {
        plan.rewind()?;
        let row = checksum_row(&mut plan)?;
        plan.write_all(row.as_bytes())?;
        plan.as_file().sync_all()?;
        plan.persist(path)?;
        Ok(())
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

fn require_replaceable(path: &Path) -> anyhow::Result<()> {
    let is_unedited = || -> io::Result<bool> {
        let mut file = File::open(path)?;
        let (bytes, row_bytes) = (file.metadata()?.len(), checksum_row(io::empty())?.len() as u64);
        let (expected, mut last) = (checksum_row((&mut file).take(bytes.saturating_sub(row_bytes)))?, Vec::new());
        file.read_to_end(&mut last)?;
        Ok(bytes == 0 || last == expected.as_bytes())
    };
    ensure!(
        !path.exists() || is_unedited().with_context(|| format!("cannot read {}", path.display()))?,
        "{} was edited, or is no plan of this program: move it away, or set another --plan",
        path.display()
    );
    Ok(())
}

fn checksum_row(rows: impl io::Read) -> io::Result<String> {
    let mut reader = Crc32cReader::new(rows);
    io::copy(&mut reader, &mut io::sink())?;
    Ok(format!("# checksum,x{:08x}\r\n", reader.crc32c()))
}
