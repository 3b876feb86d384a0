//! The file format of a backup: a tar archive of a data directory, which any `tar` can read.
//!
//! The entries are the files of the database (`db/…`) and of the log (`log/…`), `identity`, a [`Manifest`] with the
//! size and the SHA-256 of each, and last the SHA-256 of the manifest. Headers and padding follow from names and sizes.
//! So every byte is determined, and the reader finds each changed one, and that an archive was cut.
//!
//! `identity` is the last file of the data directory: without it no node starts from a directory that was unpacked
//! partly, whichever program did it.
//!
//! [`ArchiveWriter`] makes an archive, [`check`] and [`unpack`] read one, [`BackupFolder`] keeps the newest. [`bucket`]
//! keeps the same files in object storage. Deliberately absent: how the files of a running node are copied (`store`), and
//! how a region restarts from them (`node::restore`).

pub(crate) mod bucket;
mod folder;
mod origin;
mod partial;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tar::{EntryType, Header};

pub(crate) use self::folder::BackupFolder;
pub use self::folder::backups_in;
pub(crate) use self::folder::unrelated_to;
pub(crate) use self::origin::BackupOrigin;
pub(crate) use self::origin::Unrelated;
pub use self::reader::check;
pub(crate) use self::reader::discard;
pub(crate) use self::reader::{manifest_of, unpack};
pub use self::writer::ArchiveWriter;
use crate::rules::cluster_config::erasures::ErasureList;

/// The version of this format.
pub const FORMAT: u32 = 1;

/// The folder of the database's files in the data directory.
const DATABASE: &str = "db";
/// The folder of the log's files. A cluster with version 10 has none.
const LOG: &str = "log";
/// The file that makes a folder a data directory.
const IDENTITY: &str = "identity";
const MANIFEST: &str = "manifest.json";
const MANIFEST_SUM: &str = "manifest.json.sha256";

/// Files in a tar archive begin at a multiple of this size, in bytes.
const BLOCK_BYTES: usize = 512;
/// Bytes that are read from a file at a time.
const READ_BYTES: usize = 256 * 1024;
/// The longest name that a header has in one piece, in bytes.
const MAX_NAME_BYTES: usize = 99;

/// What a backup contains, and where it is from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The version of the format: [`FORMAT`].
    pub format: u32,
    /// The version of Holdfast that made the backup.
    pub program: String,
    /// The id of the cluster.
    pub cluster_id: String,
    /// The name of the region.
    pub region: String,
    /// The node whose data it is.
    pub node_id: u64,
    /// When the backup began, in milliseconds since the Unix epoch.
    pub created_unix_ms: u64,
    /// A log position of each partition, in their order. The backup has every entry up to there, and maybe later ones.
    pub positions: Vec<u64>,
    /// The files, in the order of the archive.
    pub files: Vec<ArchivedFile>,
    /// Encryption and erasure. `None` if it is unknown, because a program before 0.4.0 made the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protection: Option<BackupProtection>,
}

/// The state of encryption and erasure when a backup began.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupProtection {
    /// The root key that a restored node needs. `None` if encryption was off.
    pub root_key_id: Option<String>,
    /// The erasures that were not done. The files may have their bytes, although a restored node does not replay them.
    pub unfinished_erasures: usize,
    /// Whether a change of data keys was not done, so that the files may have payloads in their earlier form.
    pub unfinished_encryption: bool,
    /// All erasures, for the restore of an earlier backup.
    pub erased: ErasureList,
}

impl BackupProtection {
    /// What the files may have that an operator does not expect there.
    #[must_use]
    pub(crate) fn warning(&self) -> Option<String> {
        let left = match (self.unfinished_erasures > 0, self.unfinished_encryption) {
            (false, false) => return None,
            (true, false) => "the bytes of erased responses",
            (false, true) => "responses in plaintext or under replaced keys",
            (true, true) => "the bytes of erased responses, and responses in plaintext or under replaced keys",
        };
        Some(format!(
            "this backup may still have {left}: replace it by a new one when `holdfast ctl data status` shows `done`"
        ))
    }
}

/// A file in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedFile {
    /// Its path in the data directory.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    /// The SHA-256 of its bytes, in hexadecimal.
    pub sha256: String,
}

/// Why a backup cannot be made, read or unpacked.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The archive ends too early.
    #[error("the backup is incomplete: it ends after {0} bytes. Make another one")]
    Incomplete(u64),
    /// The archive has other bytes than when it was made.
    #[error("the backup is damaged, or is none: {0}. Use another one")]
    Damaged(String),
    /// The archive is from a later version.
    #[error(
        "the backup has format {0}, and this version reads format {FORMAT}: use the version that made it, or a later one"
    )]
    Format(u64),
    /// The archive cannot be read.
    #[error("the backup cannot be read: {0}")]
    Read(io::Error),
    /// The directory to unpack to has files.
    #[error(
        "{} is not empty: name a new directory. If an earlier run has unpacked the whole backup there, run the command \
         again without --from", .0.display()
    )]
    NotEmpty(PathBuf),
    /// A file cannot be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// The header of an entry. It has no time, owner or other detail that could differ.
fn header(name: &str, bytes: u64) -> io::Result<Header> {
    let mut header = Header::new_ustar();
    header.set_path(name)?;
    header.set_size(bytes);
    header.set_entry_type(EntryType::Regular);
    // The files have secrets and the data of users.
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_cksum();
    Ok(header)
}

/// The number of zeroes after an entry of this size.
fn padding(bytes: u64) -> usize {
    let last = usize::try_from(bytes % BLOCK_BYTES as u64).unwrap_or_default();
    (BLOCK_BYTES - last) % BLOCK_BYTES
}

/// Everything after the manifest: the entry with its checksum, which `sha256sum --check` accepts, and the end of the
/// archive.
fn end(manifest_sha256: &str) -> io::Result<Vec<u8>> {
    let text = format!("{manifest_sha256}  {MANIFEST}\n");
    let bytes = text.len() as u64;
    let mut end = header(MANIFEST_SUM, bytes)?.as_bytes().to_vec();
    end.extend(text.as_bytes());
    end.resize(end.len() + padding(bytes) + 2 * BLOCK_BYTES, 0);
    Ok(end)
}

fn hex(sum: Sha256) -> String {
    hex::encode(sum.finalize())
}

/// Whether a name is that of a file in a data directory. No other path is ever written to.
fn is_data_file(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let is_file = |file: &str| !file.starts_with('.') && !file.is_empty() && file.bytes().all(is_plain);
    let in_folder = |(folder, file)| [DATABASE, LOG].contains(&folder) && is_file(file);
    name == IDENTITY || name.split_once('/').is_some_and(in_folder) && name.len() <= MAX_NAME_BYTES
}
