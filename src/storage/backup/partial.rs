//! An archive without the tables that its receiver has already.
//!
//! Names of tables repeat among nodes and after a restore, and a checksum of each would read the whole store. So a
//! table is known by its end, where RocksDB writes the random id of the process that made it, and its number there.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::origin::StoredManifest;

/// Bytes at the end of a table that include its properties.
pub(super) const TAIL_BYTES: u64 = 16 * 1024;
/// What prefix compression leaves of the name of the property with that random id.
const SESSION_PROPERTY: &[u8] = b"session.identity";
const ID_BYTES: usize = 16;

/// Stands in place of the manifest, so that the archive is not taken for a whole one.
#[derive(Serialize, Deserialize)]
pub(super) struct PartialManifest {
    /// It lists the files that were sent.
    pub(super) sent: StoredManifest,
    /// The ids of all tables, sent or not, by their names.
    pub(super) tables: BTreeMap<String, String>,
}

/// Decides which files of an archive are sent.
pub(super) struct TableFilter {
    pub(super) known: BTreeSet<String>,
    pub(super) tables: BTreeMap<String, String>,
}

impl TableFilter {
    pub(super) fn omits(&mut self, name: &str, file: &File, bytes: u64) -> io::Result<bool> {
        if !name.ends_with(".sst") {
            return Ok(false);
        }
        let mut tail = vec![0; bytes.min(TAIL_BYTES) as usize];
        file.read_exact_at(&mut tail, bytes.saturating_sub(TAIL_BYTES))?;
        let Some(id) = table_id(name, bytes, &tail) else { return Ok(false) };
        let is_known = self.known.contains(&id);
        self.tables.insert(name.to_owned(), id);
        Ok(is_known)
    }
}

/// The id of a file of this size, from its last [`TAIL_BYTES`]. `None` if it is not a table with a random id.
pub(super) fn table_id(name: &str, bytes: u64, tail: &[u8]) -> Option<String> {
    if !name.ends_with(".sst") || !tail.windows(SESSION_PROPERTY.len()).rev().any(|part| part == SESSION_PROPERTY) {
        return None;
    }
    let sum = Sha256::new_with_prefix(bytes.to_be_bytes()).chain_update(tail).finalize();
    Some(URL_SAFE_NO_PAD.encode(sum.split_at(ID_BYTES).0))
}
