//! Corrupts files of a stopped node.
//!
//! It selects RocksDB tables, files of large responses and segments of the log, because their checksums and recorded
//! lengths reveal the damage. A write-ahead log of RocksDB that lost its end looks like one that never had it, so a
//! single copy cannot detect that: `tests/it/corruption.rs` covers it.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rand::RngExt as _;

use crate::rng::SeededRng;

/// Flips a bit of a random file, or truncates it. Returns what was done; `None` if there is no such file yet.
///
/// # Errors
/// If a file cannot be read or written.
pub fn corrupt_random_file(data: &Path, random: &mut SeededRng) -> anyhow::Result<Option<String>> {
    let mut files = data_files(data)?;
    files.sort();
    let Some(path) = files.get(random.random_range(0..files.len().max(1))) else { return Ok(None) };
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let at = random.random_range(0..file.metadata()?.len().max(1));
    if random.random_bool(0.5) {
        file.set_len(at)?;
        return Ok(Some(format!("{} is truncated at byte {at}", path.display())));
    }
    let mut byte = [0];
    file.read_exact_at(&mut byte, at)?;
    file.write_all_at(&byte.map(|byte| byte ^ 0x10), at)?;
    Ok(Some(format!("{} has a flipped bit in byte {at}", path.display())))
}

fn data_files(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(data_files(&path)?);
        } else if path.extension().is_some_and(|kind| kind == "sst" || kind == "blob" || kind == "seg") {
            found.push(path);
        }
    }
    Ok(found)
}

#[test]
fn a_bit_is_flipped_or_the_file_is_truncated() -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;
    let (table, log) = (place.path().join("db/7.sst"), place.path().join("8.log"));
    std::fs::create_dir(place.path().join("db"))?;
    std::fs::write(&log, [1; 100])?;
    assert_eq!(corrupt_random_file(place.path(), &mut SeededRng::new(1))?, None);
    let mut ended = [false; 2];
    for seed in 0..20 {
        std::fs::write(&table, [1; 100])?;
        assert!(corrupt_random_file(place.path(), &mut SeededRng::new(seed))?.is_some());
        let left = std::fs::read(&table)?;
        let is_cut = left.len() < 100;
        assert!(is_cut || left.iter().filter(|byte| **byte != 1).count() == 1, "{left:?}");
        ended[usize::from(is_cut)] = true;
    }
    assert_eq!((ended, std::fs::read(&log)?), ([true; 2], vec![1; 100]));
    Ok(())
}
