//! Power cuts. SIGKILL keeps the page cache, so it cannot show whether an answer waited for its sync. Here, written
//! data that is not synced is really lost.
//!
//! The node runs under strace, which records every write and sync, and delays the syncs a little, so that the end often
//! falls between the two. After a SIGKILL each file is truncated to what its last successful sync covers or, depending
//! on the seed, to a length between that and its end, or everything after it is replaced with zeroes. Segments of the
//! log are overwritten, so they lose all or some of their unsynced sectors instead. Then the node restarts, and the
//! checker verifies the history.
//!
//! Deliberately absent: directory entries that were never synced, and blocks of one append that reach the disk in
//! another order. (RocksDB cannot distinguish a record with a missing middle from a damaged one.)

use std::collections::HashMap;
use std::fs::OpenOptions;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rand::RngExt as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::corruption::all_files;
use crate::damage::{BLANK_SECTOR, SECTOR};
use crate::harness::{self, TestFolder};
use crate::history::OnLapse;
use crate::machine_faults::{DiskFault, Requirement, available, trace_writes};
use crate::rng::SeededRng;
use crate::workload::{Target, Workload};
use crate::workload_run::{check_history, request_every_key};

const WORKERS: u64 = 8;
const CUTS: u32 = 12;
/// Delay of each sync.
const SYNC: Duration = Duration::from_millis(4);
/// The number of real syncs of each thread before the disk begins to ignore them: enough to open a database.
const TRUE_SYNCS: u32 = 30;
/// Minimum number of ignored syncs before the power cut. Each time, a caller got an answer that relied on the sync.
const LYING_SYNCS: usize = 50;
const UP_MS: Range<u64> = 400..1_600;

/// The written length of a file, and the synced one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Length {
    written: u64,
    synced: u64,
}

/// The lengths of all written files, from a trace.
#[derive(Debug, Default)]
struct Files {
    lengths: HashMap<PathBuf, Length>,
    /// The bytes of each file that `pwrite64` wrote since its last sync.
    overwritten: HashMap<PathBuf, Vec<Range<u64>>>,
    /// Unfinished calls by thread: name, arguments, and the length of the file at the start of the call.
    begun: HashMap<String, (String, String, u64)>,
}

impl Files {
    fn read(trace: &str) -> anyhow::Result<Self> {
        let mut files = Self::default();
        for line in trace.lines() {
            files.line(line).with_context(|| format!("cannot read the line of strace: {line}"))?;
        }
        Ok(files)
    }

    fn line(&mut self, line: &str) -> anyhow::Result<()> {
        let Some((thread, call)) = line.split_once(' ') else { return Ok(()) };
        let call = call.trim_start();
        if call.starts_with("+++") || call.starts_with("---") {
            return Ok(());
        }
        if let Some(resumed) = call.strip_prefix("<... ") {
            let (_, rest) = resumed.split_once(" resumed>").context("no end of what is resumed")?;
            let (name, beginning, length) = self.begun.remove(thread).context("nothing had begun")?;
            return self.ended(&name, &format!("{beginning}{rest}"), length);
        }
        let (name, rest) = call.split_once('(').context("no call")?;
        let length = file_of(rest).and_then(|path| self.lengths.get(path)).map_or(0, |length| length.written);
        match rest.strip_suffix("<unfinished ...>").or(rest.strip_suffix("<detached ...>")) {
            Some(arguments) => {
                self.begun.insert(thread.to_owned(), (name.to_owned(), arguments.to_owned(), length));
                Ok(())
            }
            None => self.ended(name, rest, length),
        }
    }

    /// Processes a completed call. `length_before` is the written length of its file when it began.
    fn ended(&mut self, name: &str, rest: &str, length_before: u64) -> anyhow::Result<()> {
        let (arguments, result) = rest.rsplit_once(" = ").context("no result")?;
        if result.ends_with("(INJECTED)") {
            // strace returned this result itself, and the kernel never ran the call.
            return Ok(());
        }
        let Ok(result) = result.split(' ').next().unwrap_or_default().parse::<u64>() else { return Ok(()) };
        if name == "rename" {
            let mut names = arguments.split('"').skip(1).step_by(2).map(PathBuf::from);
            let (from, to) = (names.next().context("no name")?, names.next().context("no new name")?);
            if let Some(length) = self.lengths.remove(&from) {
                self.lengths.insert(to, length);
            }
            return Ok(());
        }
        let Some(path) = file_of(rest) else { return Ok(()) };
        let number = || -> anyhow::Result<u64> {
            let last = arguments.trim_end().trim_end_matches(')').rsplit(", ").next().unwrap_or_default();
            Ok(last.trim().parse()?)
        };
        let length = self.lengths.entry(path.to_owned()).or_default();
        match name {
            "write" => length.written += result,
            "pwrite64" => {
                length.written = length.written.max(number()? + result);
                self.overwritten.entry(path.to_owned()).or_default().push(number()?..number()? + result);
            }
            "ftruncate" => length.written = number()?,
            "fsync" | "fdatasync" => {
                length.synced = length.synced.max(length_before);
                // No segment is written during its sync.
                self.overwritten.remove(path);
            }
            _ => {}
        }
        Ok(())
    }
}

/// The file of a call's first argument, in the format of `strace -y`.
fn file_of(arguments: &str) -> Option<&Path> {
    let (_, rest) = arguments.split_once('<')?;
    let (path, _) = rest.split_once('>')?;
    path.starts_with('/').then(|| Path::new(path))
}

/// Truncates every file under `data` as a power cut might; with a disk that ignores syncs, as far as possible. Returns
/// the number of lost bytes and of affected files.
fn cut(files: &Files, data: &Path, disk: DiskFault, random: &mut SeededRng) -> anyhow::Result<(u64, usize)> {
    let mut lost = (0, 0);
    for path in all_files(data)? {
        if path.extension() == Some("seg".as_ref()) {
            let share = if is_lying(disk) || random.random_bool(0.4) { 1.0 } else { 0.5 };
            let unsynced =
                files.overwritten.get(&path).into_iter().flatten().flat_map(|bytes| bytes.clone().step_by(SECTOR));
            let bytes = blank_sectors(&path, unsynced.filter(|_| random.random_bool(share)))?;
            lost = (lost.0 + bytes, lost.1 + usize::from(bytes > 0));
            continue;
        }
        let Some(length) = files.lengths.get(&path) else { continue };
        let there = std::fs::metadata(&path)?.len().min(length.written);
        // RocksDB's own log is for developers, and is never synced.
        let for_people = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("LOG"));
        if there <= length.synced || for_people {
            continue;
        }
        let part = !is_lying(disk) && random.random_bool(0.4);
        let kept = if part { random.random_range(length.synced..there) } else { length.synced };
        let file = OpenOptions::new().write(true).open(&path)?;
        file.set_len(kept)?;
        if !part && random.random_bool(0.5) {
            file.set_len(there)?;
        }
        lost.0 += there - kept;
        lost.1 += 1;
    }
    Ok(lost)
}

/// Makes the sectors at these offsets blank again. Returns the number of bytes that were not.
fn blank_sectors(path: &Path, offsets: impl Iterator<Item = u64>) -> anyhow::Result<u64> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let (mut sector, mut lost) = ([0; SECTOR], 0);
    for offset in offsets {
        file.read_exact_at(&mut sector, offset)?;
        if sector != BLANK_SECTOR {
            file.write_all_at(&BLANK_SECTOR, offset)?;
            lost += SECTOR as u64;
        }
    }
    Ok(lost)
}

fn is_lying(disk: DiskFault) -> bool {
    matches!(disk, DiskFault::SkipsSyncsAfter(_))
}

/// Waits until a disk has ignored enough syncs.
async fn until_first_lie(trace: &Path) -> anyhow::Result<()> {
    harness::until("the disk lied", Duration::from_secs(60), async || {
        let lies = std::fs::read_to_string(trace)?.lines().filter(|line| line.ends_with("(INJECTED)")).count();
        Ok((lies >= LYING_SYNCS).then_some(()))
    })
    .await
}

/// Cuts the power of a node repeatedly under load, and checks the history.
async fn cut_again_and_again(cuts: u32, disk: DiskFault) -> anyhow::Result<()> {
    let seed = harness::seed(7)?;
    let mut random = SeededRng::new(seed);
    let place = TestFolder::new()?;
    let start = place.start();
    if is_lying(disk) {
        start.run().await?.stop().await?;
    }
    let (target, seen) = watch::channel(Target::new());
    let (end, over) = watch::channel(false);
    let workload = Workload::new(seed, OnLapse::Regrant, seen, over, false);
    let mut workers = JoinSet::new();
    for number in 0..WORKERS {
        workers.spawn(workload.worker(number).run());
    }
    let mut lost = (0, 0);
    for round in 0..cuts {
        let trace = place.root().join(format!("trace-{round}"));
        let mut node = start.clone().wrapped_by(trace_writes(&trace, disk)).run().await?;
        target.send(vec![(u64::from(round), node.address())])?;
        sleep(Duration::from_millis(random.random_range(UP_MS))).await;
        if is_lying(disk) {
            until_first_lie(&trace).await?;
        }
        let tracer = tracer_of(node.pid())?;
        node.kill()?;
        workload.record_process_end();
        target.send(Vec::new())?;
        let trace = whole(&trace, tracer).await?;
        let more = cut(&Files::read(&trace)?, place.data(), disk, &mut random)?;
        lost = (lost.0 + more.0, lost.1 + more.1);
    }
    harness::report(&format!("{} unsynced bytes of {} files were lost", lost.0, lost.1));
    ensure!(lost.0 > 0, "no power cut lost any data: the test proves nothing");
    let node = place.start().run().await?;
    end.send(true)?;
    target.send(vec![(u64::MAX, node.address())])?;
    while let Some(ended) = workers.join_next().await {
        ended?;
    }
    request_every_key(&workload).await?;
    node.stop().await?;
    check_history(&workload, seed)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_power_cut_loses_nothing_that_was_acknowledged() -> anyhow::Result<()> {
    if !available(&[Requirement::Strace])? {
        return Ok(());
    }
    cut_again_and_again(harness::number("POWER_CUTS", CUTS)?, DiskFault::Slow(SYNC)).await
}

/// The planted bug: answers that do not wait for the disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_does_not_sync_is_detected() -> anyhow::Result<()> {
    if !available(&[Requirement::Strace])? {
        return Ok(());
    }
    match cut_again_and_again(1, DiskFault::SkipsSyncsAfter(TRUE_SYNCS)).await {
        Err(error) if format!("{error:#}").contains("broken promises") => Ok(()),
        // The manifest of the log was written after a lost record.
        Err(error) if format!("{error:#}").contains("lacks the synced records") => Ok(()),
        other => bail!("syncs that did nothing went unnoticed: {other:?}"),
    }
}

/// The process id of the tracer of a process.
fn tracer_of(pid: u32) -> anyhow::Result<u32> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let tracer = status.lines().find_map(|line| line.strip_prefix("TracerPid:")).context("no tracer is named")?;
    let tracer = tracer.trim().parse()?;
    ensure!(tracer != 0, "the node is not traced");
    Ok(tracer)
}

/// The complete trace of a killed process, once its tracer has ended.
async fn whole(path: &Path, tracer: u32) -> anyhow::Result<String> {
    harness::until("strace ended", Duration::from_secs(20), async || {
        let status = std::fs::read_to_string(format!("/proc/{tracer}/status")).unwrap_or_default();
        let runs = status.lines().any(|line| line.starts_with("State:") && !line.contains('Z'));
        Ok((!runs).then_some(()))
    })
    .await?;
    Ok(std::fs::read_to_string(path)?)
}

#[test]
fn a_trace_shows_which_bytes_are_synced() -> anyhow::Result<()> {
    let trace = r#"10  write(5</d/1.log>, ""..., 100) = 100
10  fdatasync(5</d/1.log> <unfinished ...>
11  write(5</d/1.log>, ""..., 50) = 50
10  <... fdatasync resumed>) = 0
11  write(9<socket:[1]>, ""..., 7) = 7
11  fdatasync(5</d/1.log>) = -1 EIO (Input/output error) (INJECTED)
11  fdatasync(5</d/1.log>) = 0 (INJECTED)
12  write(6</d/CURRENT.tmp>, ""..., 16 <unfinished ...>
12  <... write resumed>) = 16
12  fsync(6</d/CURRENT.tmp>) = 0
12  rename("/d/CURRENT.tmp", "/d/CURRENT") = 0
13  pwrite64(7</d/2.sst>, ""..., 10, 90) = 10
13  ftruncate(7</d/2.sst>, 80 <unfinished ...>
13  <... ftruncate resumed>)          = 0
13  fdatasync(7</d/2.sst> <unfinished ...>
14  write(5</d/1.log>, ""..., 8 <detached ...>
10  +++ killed by SIGKILL +++"#;
    let files = Files::read(trace)?;
    let length = |path: &str| files.lengths.get(Path::new(path)).copied();
    assert_eq!(length("/d/1.log"), Some(Length { written: 150, synced: 100 }));
    assert_eq!(length("/d/CURRENT"), Some(Length { written: 16, synced: 16 }));
    assert_eq!(length("/d/2.sst"), Some(Length { written: 80, synced: 0 }));
    assert_eq!(files.overwritten[Path::new("/d/2.sst")].first(), Some(&(90..100)));
    if Files::read("10  <... write resumed>) = 1").is_ok() {
        bail!("a call without a beginning was accepted");
    }
    Ok(())
}
