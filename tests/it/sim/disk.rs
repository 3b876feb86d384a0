//! What a power cut leaves of a node's files: all that was synced, and a random part of the rest of each file.
//!
//! Not simulated, as in [`crate::power`]: directory entries that were never synced, and blocks of one append that reach
//! the disk in another order.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use rand::Rng as _;

use super::environment;
use crate::rng::SeededRng;

/// Copies what a power cut leaves of a directory.
pub(super) fn cut(from: &Path, to: &Path, random: &mut SeededRng) -> io::Result<()> {
    fs::create_dir(to)?;
    let mut names = fs::read_dir(from)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    names.sort();
    for name in names {
        let (from, to) = (from.join(&name), to.join(&name));
        let found = match fs::metadata(&from) {
            Ok(found) => found,
            // RocksDB's own threads delete obsolete files meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        if found.is_dir() {
            cut(&from, &to, random)?;
            continue;
        }
        let synced = environment::synced(found.ino()).min(found.len());
        let left = if random.random_bool(0.5) { synced } else { random.random_range(synced..=found.len()) };
        let mut copy = File::create(&to)?;
        io::copy(&mut File::open(&from)?.take(left), &mut copy)?;
        for (offset, sector) in environment::overwritten(found.ino()) {
            if offset < left && random.random_bool(0.5) {
                copy.write_all_at(&sector, offset)?;
            }
        }
        // What survives one power cut also survives the next.
        copy.sync_all()?;
    }
    Ok(())
}
