//! Exports and installs a large group. `make soak` runs it and writes the measurements.

use std::fmt::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::tests::{fill, id, open};
use super::*;
use crate::base::clock;
use crate::base::ids::GroupId;

/// Size of the group. `SOAK_SNAPSHOT_BYTES` reduces it, to try the test itself.
const BYTES: u64 = 1 << 30;
/// Maximum additional memory of export and install, beyond that of the filled store, in KiB.
const MAX_KIB: u64 = 128 * 1024;
/// Average size of a row of [`fill`].
const ROW_BYTES: u64 = 15_148;

fn memory_kib(field: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with(field)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Runs `part` and records its duration and peak memory.
fn measured<T>(figures: &mut String, what: &str, part: impl FnOnce() -> T) -> T {
    let before = memory_kib("VmRSS");
    // Resets the high-water mark of the process's memory.
    fs::write("/proc/self/clear_refs", "5").unwrap();
    let begun = clock::monotonic();
    let result = part();
    let (took, peak) = (clock::monotonic().since(begun), memory_kib("VmHWM"));
    let more = peak.saturating_sub(before);
    writeln!(figures, "{what}: {} ms, {before} KiB before, at most {more} KiB more", took.as_millis()).unwrap();
    assert!(more < MAX_KIB, "over the bound of {MAX_KIB} KiB:\n{figures}");
    result
}

#[test]
fn soak_a_large_group_travels_in_bounded_memory() {
    let Some(out) = std::env::var_os("HOLDFAST_SOAK_OUT").map(PathBuf::from) else { return };
    let bytes = std::env::var("SOAK_SNAPSHOT_BYTES").map_or(BYTES, |text| text.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let (from, to) = (open(&dir.path().join("from")).unwrap(), open(&dir.path().join("to")).unwrap());
    let (source, target) = (from.group(GroupId(1)), to.group(GroupId(1)));
    fill(&source, 1, bytes / ROW_BYTES, 70);
    source.flush().unwrap();
    let mut figures = String::new();
    let pinned = source.pin().unwrap().unwrap();
    let export = measured(&mut figures, "export", || pinned.export(Arc::new(AtomicBool::new(false))).unwrap());
    let sent: u64 = export.files().iter().map(|file| file.bytes).sum();
    let received = measured(&mut figures, "receive", || {
        let mut incoming = target.receive("a-1", export.files().to_vec()).unwrap();
        let mut buffer = vec![0; limits::SNAPSHOT_CHUNK_BYTES];
        while let Some(at) = incoming.position() {
            let read = File::open(export.path(at.file)).unwrap().read_at(&mut buffer, at.offset).unwrap();
            incoming.append(at, &buffer[..read]).unwrap();
        }
        incoming.finish().unwrap()
    });
    let position = measured(&mut figures, "verify received files", || {
        target.receive("a-1", export.files().to_vec()).unwrap().position()
    });
    assert_eq!(position, None);
    measured(&mut figures, "install", || target.install(received, id(70)).unwrap());
    assert_eq!(target.state().unwrap(), source.state().unwrap());
    writeln!(figures, "{sent} bytes in {} files", export.files().len()).unwrap();
    fs::write(out.join("snapshot.txt"), &figures).unwrap();
    println!("{figures}");
}
