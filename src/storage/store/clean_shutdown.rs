//! Records the lengths of the MANIFEST and of the current write-ahead log at a clean shutdown, in a file that is
//! replaced atomically and synced.
//!
//! Neither of the two contains its own length, so one that was cut at a record's border looks complete (`wal_check`).
//! After a clean shutdown, the next start compares them with this file and deletes it before anything is opened. After
//! a crash there is no such file.
//!
//! Deliberately absent: other files. The MANIFEST names closed logs and tables, and RocksDB notices missing ones.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use super::{StoreError, wal_check};

const FILE: &str = "closed";
/// More than the file ever has.
const MAX_BYTES: u64 = 4_096;

fn disk_error(path: &Path, error: &io::Error) -> StoreError {
    StoreError::Disk(format!("{}: {error}", path.display()))
}

/// Writes the lengths of the files of a closed database.
///
/// # Errors
/// If the disk fails.
pub(super) fn write(path: &Path, database: &Path) -> Result<(), StoreError> {
    let mut text = String::new();
    for file in wal_check::files_in_use(database)? {
        let bytes = std::fs::metadata(&file).map_err(|error| disk_error(&file, &error))?.len();
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        text.push_str(&format!("{bytes} {name}\n"));
    }
    text.push_str(&format!("{:08x}\n", crc32c::crc32c(text.as_bytes())));
    let (file, fresh) = (path.join(FILE), path.join("closed.new"));
    let written = || -> io::Result<()> {
        let mut out = File::create(&fresh)?;
        out.write_all(text.as_bytes())?;
        out.sync_all()?;
        std::fs::rename(&fresh, &file)?;
        File::open(path)?.sync_all()
    };
    written().map_err(|error| disk_error(&file, &error))
}

/// Compares the files of a database with the recorded lengths, if there are any, and deletes the record.
///
/// # Errors
/// [`StoreError::Damaged`] if a file has another length, or the record itself is damaged.
pub(super) fn verify(path: &Path, database: &Path) -> Result<(), StoreError> {
    let file = path.join(FILE);
    match std::fs::metadata(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(disk_error(&file, &error)),
        Ok(found) if found.len() > MAX_BYTES => return Err(damaged(&file)),
        Ok(_) => {}
    }
    let text = std::fs::read(&file).map_err(|error| disk_error(&file, &error))?;
    let lines = String::from_utf8(text).ok().and_then(|text| parse(&text)).ok_or_else(|| damaged(&file))?;
    for (bytes, name) in lines {
        let named = database.join(&name);
        let found = match std::fs::metadata(&named) {
            Ok(found) => found.len(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(StoreError::Damaged(format!("{} is missing since the last shutdown", named.display())));
            }
            Err(error) => return Err(disk_error(&named, &error)),
        };
        if found != bytes {
            let text = format!("{} has {found} bytes, but had {bytes} when the node stopped", named.display());
            return Err(StoreError::Damaged(text));
        }
    }
    delete(path)
}

/// Deletes the record. Another process may have written it when it closed the database while this one waited for the
/// lock.
///
/// # Errors
/// If the disk fails.
pub(super) fn delete(path: &Path) -> Result<(), StoreError> {
    let file = path.join(FILE);
    match std::fs::remove_file(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| File::open(path)?.sync_all()).map_err(|error| disk_error(&file, &error)),
    }
}

fn damaged(file: &Path) -> StoreError {
    StoreError::Damaged(format!("{} is damaged", file.display()))
}

/// Parses lengths and names. `None` if the checksum is wrong.
fn parse(text: &str) -> Option<Vec<(u64, String)>> {
    let (body, sum) = text.strip_suffix('\n')?.rsplit_once('\n').unwrap_or(("", text.strip_suffix('\n')?));
    let body = if body.is_empty() { String::new() } else { format!("{body}\n") };
    if u32::from_str_radix(sum, 16).ok()? != crc32c::crc32c(body.as_bytes()) {
        return None;
    }
    let line = |line: &str| line.split_once(' ').and_then(|(bytes, name)| Some((bytes.parse().ok()?, name.to_owned())));
    body.lines().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_were_cut_or_lost_since_the_shutdown_are_detected() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (path, database) = (dir.path(), dir.path().join("db"));
        std::fs::create_dir(&database).expect("a temporary directory");
        let put = |name: &str, bytes: usize| std::fs::write(database.join(name), vec![0; bytes]).expect("a file");
        std::fs::write(database.join("CURRENT"), "MANIFEST-000007\n").expect("the file is written");
        let stop_cleanly = || {
            put("MANIFEST-000007", 300);
            put("000008.log", 9);
            put("000012.log", 0);
            write(path, &database).expect("the file is written");
        };
        let text = |result: Result<(), StoreError>| result.err().map(|error| error.to_string()).unwrap_or_default();
        assert!(verify(path, &database).is_ok(), "there is no record");
        stop_cleanly();
        assert!(verify(path, &database).is_ok());
        put("MANIFEST-000007", 299);
        assert!(verify(path, &database).is_ok(), "the record was deleted");
        stop_cleanly();
        put("MANIFEST-000007", 299);
        assert!(text(verify(path, &database)).contains("has 299 bytes, but had 300"));
        assert!(text(verify(path, &database)).contains("has 299 bytes"), "a mismatch keeps the record");
        stop_cleanly();
        put("000012.log", 1);
        assert!(text(verify(path, &database)).contains("000012.log has 1 bytes"));
        stop_cleanly();
        put("000008.log", 8);
        assert!(verify(path, &database).is_ok(), "RocksDB itself checks closed logs");
        stop_cleanly();
        std::fs::remove_file(database.join("000012.log")).expect("the file existed");
        assert!(text(verify(path, &database)).contains("missing since the last shutdown"));
        stop_cleanly();
        let file = path.join(FILE);
        let good = std::fs::read(&file).expect("the file exists");
        for at in 0..good.len() {
            let mut bad = good.clone();
            if let Some(byte) = bad.get_mut(at) {
                *byte ^= 1;
            }
            std::fs::write(&file, &bad).expect("the file is written");
            assert!(text(verify(path, &database)).contains("closed is damaged"), "byte {at}");
        }
    }
}
