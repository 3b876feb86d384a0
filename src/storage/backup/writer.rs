//! Makes the archive of a data directory, piece by piece.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};

use super::origin::{BackupOrigin, StoredManifest};
use super::partial::{PartialManifest, TableFilter};
use super::{
    ArchivedFile, BackupError, DATABASE, IDENTITY, LOG, MANIFEST, Manifest, READ_BYTES, end, header, hex, is_data_file,
    padding,
};
use crate::base::limits;

/// An archive that is being made. The files must not change meanwhile.
pub struct ArchiveWriter {
    directory: PathBuf,
    waiting: VecDeque<String>,
    current: Option<OpenFile>,
    /// `None` once the archive is complete.
    manifest: Option<Manifest>,
    filter: Option<TableFilter>,
    origin: Option<BackupOrigin>,
}

struct OpenFile {
    name: String,
    file: File,
    bytes: u64,
    left: u64,
    sum: Sha256,
}

fn file_error(path: &Path, source: io::Error) -> BackupError {
    BackupError::File { path: path.to_owned(), source }
}

impl ArchiveWriter {
    /// Starts the archive of a data directory. The manifest gets its files on the way.
    ///
    /// # Errors
    /// If the directory cannot be read, or has files that no data directory has.
    pub fn new(directory: &Path, manifest: Manifest) -> Result<Self, BackupError> {
        let mut names = Vec::new();
        for folder in [DATABASE].into_iter().chain(directory.join(LOG).exists().then_some(LOG)) {
            let path = directory.join(folder);
            for entry in fs::read_dir(&path).map_err(|error| file_error(&path, error))? {
                let entry = entry.map_err(|error| file_error(&path, error))?;
                let name = format!("{folder}/{}", entry.file_name().to_string_lossy());
                if !is_data_file(&name) {
                    return Err(file_error(&entry.path(), io::Error::other("a file of unknown kind")));
                }
                names.push(name);
            }
        }
        names.sort();
        names.push(IDENTITY.to_owned());
        Ok(Self {
            directory: directory.to_owned(),
            waiting: names.into(),
            current: None,
            manifest: Some(manifest),
            filter: None,
            origin: None,
        })
    }

    /// Makes it a partial archive, which lacks the tables with these ids.
    pub(crate) fn omit(&mut self, known_tables: Vec<String>) {
        self.filter = Some(TableFilter { known: known_tables.into_iter().collect(), tables: BTreeMap::new() });
    }

    /// Adds the origin to the manifest.
    pub(crate) fn set_origin(&mut self, origin: BackupOrigin) {
        self.origin = Some(origin);
    }

    /// Returns the next piece, of about [`limits::BACKUP_CHUNK_BYTES`]. `None` after the last one. Reads files, so it
    /// blocks.
    ///
    /// # Errors
    /// If a file cannot be read, or has changed.
    pub fn next_chunk(&mut self) -> Result<Option<Vec<u8>>, BackupError> {
        let mut chunk = Vec::with_capacity(limits::BACKUP_CHUNK_BYTES + READ_BYTES);
        while chunk.len() < limits::BACKUP_CHUNK_BYTES {
            if let Some(open) = self.current.take() {
                self.current = self.read(open, &mut chunk)?;
            } else if let Some(name) = self.waiting.pop_front() {
                self.current =
                    self.open(&name, &mut chunk).map_err(|error| file_error(&self.directory.join(name), error))?;
            } else if let Some(content) = self.manifest.take() {
                let manifest = StoredManifest { content, origin: self.origin.take() };
                let written = match self.filter.take() {
                    Some(TableFilter { tables, .. }) => {
                        write_end(&PartialManifest { sent: manifest, tables }, &mut chunk)
                    }
                    None => write_end(&manifest, &mut chunk),
                };
                written.map_err(|error| file_error(&self.directory, error))?;
            } else {
                break;
            }
        }
        Ok((!chunk.is_empty()).then_some(chunk))
    }

    /// Begins a file, unless it is omitted.
    fn open(&mut self, name: &str, chunk: &mut Vec<u8>) -> io::Result<Option<OpenFile>> {
        let file = File::open(self.directory.join(name))?;
        let bytes = file.metadata()?.len();
        if let Some(filter) = &mut self.filter
            && filter.omits(name, &file, bytes)?
        {
            return Ok(None);
        }
        chunk.extend(header(name, bytes)?.as_bytes());
        Ok(Some(OpenFile { name: name.to_owned(), file, bytes, left: bytes, sum: Sha256::new() }))
    }

    /// Adds a part of a file. Returns the file unless that was the last part.
    fn read(&mut self, mut open: OpenFile, chunk: &mut Vec<u8>) -> Result<Option<OpenFile>, BackupError> {
        let begin = chunk.len();
        let most = open.left.min(READ_BYTES as u64);
        let read = (&mut open.file).take(most).read_to_end(chunk);
        let read = read.and_then(|read| match read as u64 == most {
            true => Ok(most),
            false => Err(io::Error::other("the file has become shorter while it was copied")),
        });
        open.left -= read.map_err(|error| file_error(&self.directory.join(&open.name), error))?;
        open.sum.update(chunk.get(begin..).unwrap_or_default());
        if open.left > 0 {
            return Ok(Some(open));
        }
        chunk.resize(chunk.len() + padding(open.bytes), 0);
        if let Some(manifest) = &mut self.manifest {
            manifest.files.push(ArchivedFile { name: open.name, bytes: open.bytes, sha256: hex(open.sum) });
        }
        Ok(None)
    }
}

pub(super) fn write_end(manifest: &impl serde::Serialize, chunk: &mut Vec<u8>) -> io::Result<()> {
    let mut text = serde_json::to_vec_pretty(manifest)?;
    text.push(b'\n');
    if text.len() > limits::MAX_BACKUP_MANIFEST_BYTES {
        return Err(io::Error::other("there are too many files for one backup"));
    }
    let bytes = text.len() as u64;
    chunk.extend(header(MANIFEST, bytes)?.as_bytes());
    chunk.extend(&text);
    chunk.resize(chunk.len() + padding(bytes), 0);
    chunk.extend(end(&hex(Sha256::new_with_prefix(&text)))?);
    Ok(())
}
