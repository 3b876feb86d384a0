//! Verifies an archive, and unpacks it into a new data directory.

use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Read, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use sha2::{Digest as _, Sha256};
use tar::Header;

use super::origin::StoredManifest;
use super::{
    ArchivedFile, BLOCK_BYTES, BackupError, DATABASE, FORMAT, IDENTITY, LOG, MANIFEST, Manifest, READ_BYTES, end,
    header, hex, is_data_file, padding,
};
use crate::base::limits;

/// The name of `identity` until everything else is verified and on the disk.
const UNVERIFIED_IDENTITY: &str = "identity.new";
/// A directory in a new file system, which counts as empty.
const LOST_AND_FOUND: &str = "lost+found";

/// Verifies a backup and writes nothing.
///
/// # Errors
/// If a byte of it is wrong or missing, or it cannot be read.
pub fn check(archive: impl Read) -> Result<Manifest, BackupError> {
    ArchiveReader::new(archive, None).read()
}

/// Verifies a backup and unpacks it into an empty or new directory. No node starts from the directory before
/// `node::restore` has restored the region. After an error nothing is left.
///
/// # Errors
/// If a byte of the backup is wrong or missing, the directory has files, or the disk fails.
pub(crate) fn unpack(archive: impl Read, directory: &Path) -> Result<Manifest, BackupError> {
    let failed = |source| BackupError::File { path: directory.to_owned(), source };
    fs::create_dir_all(directory).map_err(failed)?;
    for entry in fs::read_dir(directory).map_err(failed)? {
        if entry.map_err(failed)?.file_name() != LOST_AND_FOUND {
            return Err(BackupError::NotEmpty(directory.to_owned()));
        }
    }
    // It will have the cluster keys, so only its owner may read it. The root of a volume with the `fsGroup` of
    // Kubernetes belongs to another user, who alone can change its mode. A node accepts such a directory too.
    match fs::set_permissions(directory, Permissions::from_mode(0o700)) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
        changed => changed.map_err(failed)?,
    }
    let (database, unverified) = (directory.join(DATABASE), directory.join(UNVERIFIED_IDENTITY));
    // From here on the directory has a database and no identity, which no node accepts.
    fs::create_dir(&database).map_err(failed)?;
    let log = directory.join(LOG);
    fs::create_dir(&log).map_err(failed)?;
    let unpacked = ArchiveReader::new(archive, Some(directory)).read().and_then(|manifest| {
        let install = || {
            File::open(&database)?.sync_all()?;
            File::open(&log)?.sync_all()?;
            fs::rename(&unverified, directory.join(IDENTITY))?;
            File::open(directory)?.sync_all()
        };
        install().map_err(failed)?;
        Ok(manifest)
    });
    if unpacked.is_err() {
        // If this fails too, the next attempt reports that the directory is not empty.
        let _ = fs::remove_dir_all(&database);
        let _ = fs::remove_dir_all(&log);
        let _ = fs::remove_file(&unverified);
    }
    unpacked
}

/// Empties a directory that [`unpack`] has filled.
pub(crate) fn discard(directory: &Path) -> std::io::Result<()> {
    // First, so that no restore accepts what a kill leaves.
    fs::remove_file(directory.join(IDENTITY))?;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            fs::remove_file(entry.path())?;
        } else if entry.file_name() != LOST_AND_FOUND {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

/// The manifest of a backup, if it can be read and has its checksum. The other files are skipped, and may be damaged.
#[must_use]
pub(crate) fn manifest_of(backup: &Path) -> Option<Manifest> {
    stored_manifest_of(backup).map(|stored| stored.content)
}

pub(super) fn stored_manifest_of(backup: &Path) -> Option<StoredManifest> {
    let mut archive = tar::Archive::new(File::open(backup).ok()?);
    let entries = archive.entries_with_seek().ok()?.map_while(Result::ok);
    let mut texts = entries
        .skip_while(|entry| *entry.path_bytes() != *MANIFEST.as_bytes())
        .map_while(|entry| std::io::read_to_string(entry.take(limits::MAX_BACKUP_MANIFEST_BYTES as u64)).ok());
    let manifest = texts.next()?;
    let has_checksum = texts.next()?.starts_with(&hex(Sha256::new_with_prefix(&manifest)));
    serde_json::from_str(&manifest).ok().filter(|_| has_checksum)
}

struct ArchiveReader<'a, R> {
    archive: R,
    /// Where to write the files, if at all.
    directory: Option<&'a Path>,
    /// Bytes that were read.
    bytes: u64,
    /// The entry that was begun last. Empty at the beginning.
    name: String,
    buffer: Vec<u8>,
}

impl<'a, R: Read> ArchiveReader<'a, R> {
    fn new(archive: R, directory: Option<&'a Path>) -> Self {
        Self { archive, directory, bytes: 0, name: String::new(), buffer: Vec::new() }
    }

    fn damaged(&self, what: &str) -> BackupError {
        match self.name.is_empty() {
            true => BackupError::Damaged("it does not begin as one".to_owned()),
            false => BackupError::Damaged(format!("{what}, in or after {}", self.name)),
        }
    }

    /// Reads exactly this many bytes into the buffer.
    fn fill(&mut self, bytes: usize) -> Result<(), BackupError> {
        self.buffer.clear();
        let read = (&mut self.archive).take(bytes as u64).read_to_end(&mut self.buffer).map_err(BackupError::Read)?;
        self.bytes += read as u64;
        match read == bytes {
            true => Ok(()),
            false => Err(BackupError::Incomplete(self.bytes)),
        }
    }

    fn expect(&mut self, expected: &[u8]) -> Result<(), BackupError> {
        self.fill(expected.len())?;
        if self.buffer == expected { Ok(()) } else { Err(self.damaged("unexpected bytes")) }
    }

    fn read(mut self) -> Result<Manifest, BackupError> {
        let mut files = Vec::new();
        loop {
            let bytes = self.read_header()?;
            if self.name == MANIFEST {
                return self.read_end(bytes, &files);
            }
            let sha256 = self.read_file(bytes)?;
            files.push(ArchivedFile { name: self.name.clone(), bytes, sha256 });
        }
    }

    /// Reads the header of the next entry. Returns its size.
    fn read_header(&mut self) -> Result<u64, BackupError> {
        self.fill(BLOCK_BYTES)?;
        let mut found = Header::new_ustar();
        found.as_mut_bytes().copy_from_slice(&self.buffer);
        let name = String::from_utf8(found.path_bytes().into_owned()).unwrap_or_default();
        let bytes = found.entry_size().unwrap_or_default();
        let is_known = is_data_file(&name) || name == MANIFEST;
        if !is_known || !header(&name, bytes).is_ok_and(|expected| expected.as_bytes() == found.as_bytes()) {
            return Err(self.damaged("there is no valid entry"));
        }
        self.name = name;
        Ok(bytes)
    }

    /// Reads the bytes of a file, and writes them if there is a directory. Returns their checksum.
    fn read_file(&mut self, bytes: u64) -> Result<String, BackupError> {
        let name = if self.name == IDENTITY { UNVERIFIED_IDENTITY } else { &self.name };
        let path = self.directory.map(|directory| directory.join(name)).unwrap_or_default();
        let failed = |source| BackupError::File { path: path.clone(), source };
        let mut file = self.directory.map(|_| File::create_new(&path)).transpose().map_err(failed)?;
        let (mut left, mut sum) = (bytes, Sha256::new());
        while left > 0 {
            let part = usize::try_from(left).unwrap_or(READ_BYTES).min(READ_BYTES);
            self.fill(part)?;
            sum.update(&self.buffer);
            if let Some(file) = &mut file {
                file.write_all(&self.buffer).map_err(failed)?;
            }
            left -= part as u64;
        }
        if let Some(file) = file {
            file.sync_all().map_err(failed)?;
        }
        self.expect(&vec![0; padding(bytes)])?;
        Ok(hex(sum))
    }

    /// Reads the manifest and the end, and compares the manifest with the files.
    fn read_end(mut self, bytes: u64, files: &[ArchivedFile]) -> Result<Manifest, BackupError> {
        let limit = usize::try_from(bytes).ok().filter(|bytes| *bytes <= limits::MAX_BACKUP_MANIFEST_BYTES);
        self.fill(limit.ok_or_else(|| self.damaged("a manifest that is too large"))?)?;
        let text = std::mem::take(&mut self.buffer);
        self.expect(&vec![0; padding(bytes)])?;
        self.expect(&end(&hex(Sha256::new_with_prefix(&text))).map_err(BackupError::Read)?)?;
        if (&mut self.archive).take(1).read_to_end(&mut self.buffer).map_err(BackupError::Read)? > 0 {
            return Err(self.damaged("bytes after the end"));
        }
        let unreadable = |error: serde_json::Error| BackupError::Damaged(format!("{MANIFEST}: {error}"));
        let document: serde_json::Value = serde_json::from_slice(&text).map_err(unreadable)?;
        match document.get("format").and_then(serde_json::Value::as_u64) {
            Some(format) if format != u64::from(FORMAT) => return Err(BackupError::Format(format)),
            Some(_) | None => {}
        }
        let manifest: Manifest = serde_json::from_value(document).map_err(unreadable)?;
        match manifest.files.iter().zip(files).find(|(listed, found)| listed != found) {
            Some((listed, _)) => {
                Err(BackupError::Damaged(format!("{} has other bytes than its checksum", listed.name)))
            }
            None if manifest.files.len() == files.len() => Ok(manifest),
            None => Err(BackupError::Damaged("files are missing or too many".to_owned())),
        }
    }
}
