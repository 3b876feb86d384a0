//! What a power cut leaves of a node's files: all that was synced, and a random part of the rest of each file.
//!
//! Not simulated, as in [`crate::power`]: directory entries that were never synced, and blocks of one append that reach
//! the disk in another order.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use rand::RngExt as _;

use super::environment;
use crate::rng::SeededRng;

/// Copies what a power cut leaves of a directory.
///
/// RocksDB's threads create and delete files on real time. So each file has a random sequence of its own, from the seed
/// and its name, which no other file affects.
pub(super) fn cut(from: &Path, to: &Path, seed: u64) -> io::Result<()> {
    fs::create_dir(to)?;
    for name in fs::read_dir(from)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()? {
        let seed =
            name.as_encoded_bytes().iter().fold(seed, |seed, byte| SeededRng::new(seed ^ u64::from(*byte)).random());
        let (from, to) = (from.join(&name), to.join(&name));
        let file = match File::open(&from) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened?,
        };
        let (found, mut random) = (file.metadata()?, SeededRng::new(seed));
        if found.is_dir() {
            cut(&from, &to, seed)?;
            continue;
        }
        let synced = environment::synced(found.ino()).min(found.len());
        let left = if random.random_bool(0.5) { synced } else { random.random_range(synced..=found.len()) };
        let mut copy = File::create(&to)?;
        io::copy(&mut file.take(left), &mut copy)?;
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

#[test]
fn what_is_left_of_a_file_does_not_depend_on_other_files() -> io::Result<()> {
    // Nothing is deleted meanwhile: a file must not get the inode of one that was synced.
    let place = tempfile::tempdir()?;
    let left = |seed, others: &[&str]| {
        let from = place.path().join(format!("{seed}-{}", others.len()));
        let to = from.with_extension("left");
        fs::create_dir(&from)?;
        others.iter().chain(&["log"]).try_for_each(|name| fs::write(from.join(name), [1; 10_000]))?;
        cut(&from, &to, seed)?;
        fs::metadata(to.join("log")).map(|found| found.len())
    };
    for seed in 0..20 {
        assert_eq!(left(seed, &[])?, left(seed, &["1.sst", "2.sst"])?);
    }
    Ok(())
}
