use std::fs;
use std::path::Path;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::base::limits;

fn manifest() -> Manifest {
    Manifest {
        format: FORMAT,
        program: "0.1.0".to_owned(),
        cluster_id: "c".to_owned(),
        region: "eu".to_owned(),
        node_id: 1,
        created_unix_ms: 5,
        positions: vec![7],
        files: Vec::new(),
        protection: None,
    }
}

/// Returns the archive of a data directory with these files.
fn archive(files: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join(DATABASE)).unwrap();
    for (name, bytes) in files {
        fs::write(dir.path().join(name), bytes).unwrap();
    }
    let mut writer = ArchiveWriter::new(dir.path(), manifest()).unwrap();
    let mut archive = Vec::new();
    while let Some(chunk) = writer.next_chunk().unwrap() {
        assert!(chunk.len() <= limits::BACKUP_CHUNK_BYTES + 2 * READ_BYTES);
        archive.extend(chunk);
    }
    archive
}

fn small() -> Vec<u8> {
    archive(&[("db/CURRENT", b"MANIFEST-000005\n".to_vec()), ("db/000012.log", Vec::new()), (IDENTITY, vec![1; 600])])
}

fn text<T>(result: Result<T, BackupError>) -> String {
    result.err().map(|error| error.to_string()).unwrap_or_default()
}

fn names(path: &Path) -> Vec<String> {
    let entries = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = entries.collect();
    names.sort();
    names
}

#[test]
fn every_changed_byte_is_found() {
    let good = small();
    let manifest = check(good.as_slice()).unwrap();
    assert_eq!(
        manifest.files.iter().map(|file| (file.name.as_str(), file.bytes)).collect::<Vec<_>>(),
        [("db/000012.log", 0), ("db/CURRENT", 16), (IDENTITY, 600)]
    );
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 1 << (at % 8);
        assert!(check(bad.as_slice()).is_err(), "byte {at} of {}", good.len());
    }
    let longer = [good.as_slice(), &[0]].concat();
    assert!(text(check(longer.as_slice())).contains("bytes after the end"));
}

#[test]
fn a_manifest_is_read_alone_only_if_it_is_unchanged() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut bytes = small();
    bytes[2 * BLOCK_BYTES] ^= 1;
    fs::write(&file, &bytes).unwrap();
    assert_eq!(manifest_of(file.path()), Some(check(small().as_slice()).unwrap()), "another file may be damaged");
    let version = bytes.windows(5).position(|text| text == b"0.1.0").unwrap();
    bytes[version] ^= 1;
    fs::write(&file, &bytes).unwrap();
    assert_eq!(manifest_of(file.path()), None);
}

#[test]
fn an_archive_that_was_cut_is_called_incomplete() {
    let good = small();
    for length in 0..good.len() {
        let cut = text(check(&good[..length]));
        assert!(cut.contains(&format!("incomplete: it ends after {length} bytes")), "{length}: {cut}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    /// Files of several pieces, with all kinds of padding.
    #[test]
    fn archives_of_any_size_are_verified_and_unpacked(
        sizes in prop::collection::vec(0..3 * READ_BYTES, 1..4),
        position: prop::sample::Index,
        bit in 0..8,
    ) {
        let names = ["db/000001.sst", "db/000002.blob", "db/000003.log"];
        let contents = sizes.iter().map(|size| (0..*size).map(|at| (at * 31 % 251) as u8).collect::<Vec<u8>>());
        let mut files: Vec<_> = names.into_iter().zip(contents).collect();
        files.push((IDENTITY, b"identity".to_vec()));
        let mut archive = archive(&files);
        let dir = tempfile::tempdir().unwrap();
        let unpacked = unpack(archive.as_slice(), dir.path()).unwrap();
        prop_assert_eq!(unpacked.files.len(), files.len());
        for (name, bytes) in &files {
            prop_assert!(fs::read(dir.path().join(name)).unwrap() == *bytes, "{}", name);
        }
        let at = position.index(archive.len());
        archive[at] ^= 1_u8 << bit;
        prop_assert!(check(archive.as_slice()).is_err(), "byte {} of {}", at, archive.len());
    }
}

#[test]
fn the_damaged_file_is_named() {
    let mut bad = small();
    let at = bad.windows(8).position(|bytes| bytes == b"MANIFEST").unwrap();
    bad[at] = b'm';
    assert!(text(check(bad.as_slice())).contains("db/CURRENT has other bytes"));
    assert!(text(check(vec![7; 4_096].as_slice())).contains("damaged, or is none"));
}

#[test]
fn a_later_format_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join(DATABASE)).unwrap();
    fs::write(dir.path().join(IDENTITY), b"x").unwrap();
    let mut writer = ArchiveWriter::new(dir.path(), Manifest { format: 2, ..manifest() }).unwrap();
    let archive = writer.next_chunk().unwrap().unwrap();
    assert!(text(check(archive.as_slice())).contains("has format 2, and this version reads format 1"));
}

#[test]
fn a_failed_unpack_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().join("new");
    let good = small();
    for length in [0, 600, 2_000, good.len() - 1] {
        assert!(text(unpack(&good[..length], &target)).contains("incomplete"), "{length}");
        assert_eq!(names(&target), Vec::<String>::new(), "{length}");
    }
    unpack(good.as_slice(), &target).unwrap();
    assert_eq!(names(&target), ["db", "identity", LOG]);
    assert!(text(unpack(good.as_slice(), &target)).contains("is not empty"));
    assert_eq!(names(&target), ["db", "identity", LOG]);
}

/// An archive cannot write outside of the directory.
#[test]
fn only_files_of_a_data_directory_are_accepted() {
    for name in ["identity", "db/CURRENT", "db/000012.sst", "db/MANIFEST-000005", "db/OPTIONS-000007"] {
        assert!(is_data_file(name), "{name}");
    }
    let long = format!("db/{}", "a".repeat(100));
    for name in ["", "db", "db/", "db/..", "db/.", "db/a/b", "../identity", "/identity", "closed", "db/a b", &long] {
        assert!(!is_data_file(name), "{name}");
    }
}
