//! Small files of the data directory that are replaced atomically and end with their CRC-32C, big endian.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use super::StoreError;
use super::snapshot_dirs::disk_error;

/// Reads a file without its checksum. `None` if there is no such file.
pub(super) fn read(directory: &Path, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
    let file = directory.join(name);
    let bytes = match fs::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|error| disk_error(directory, &error))?,
    };
    match bytes.split_last_chunk() {
        Some((body, found)) if crc32c::crc32c(body).to_be_bytes() == *found => Ok(Some(body.to_vec())),
        Some(_) | None => Err(StoreError::Damaged(format!("the checksum of {} is wrong", file.display()))),
    }
}

/// Replaces a file and syncs it. Two calls for one file must not overlap: they share a temporary file.
pub(super) fn write(directory: &Path, name: &str, body: &[u8]) -> Result<(), StoreError> {
    let file = directory.join(name);
    let fresh = file.with_extension("new");
    let written = || -> io::Result<()> {
        let mut out = File::create(&fresh)?;
        out.write_all(body)?;
        out.write_all(&crc32c::crc32c(body).to_be_bytes())?;
        out.sync_all()?;
        fs::rename(&fresh, &file)?;
        File::open(directory)?.sync_all()
    };
    written().map_err(|error| disk_error(&file, &error))
}
