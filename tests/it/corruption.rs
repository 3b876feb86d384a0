//! Flipped bits and truncated files of a stopped node. The node may refuse to start or stop serving, with a message;
//! otherwise every acknowledged answer must be right. `damage` explains what one copy cannot detect.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rand::RngExt as _;
use tokio::time::sleep;

use crate::acknowledged_keys::{self, AcknowledgedKey, Finding};
use crate::client::Client;
use crate::clock;
use crate::damage::{self, Allowed, Damage, Trial};
use crate::faults::check_error_text;
use crate::harness::{self, Node, NodeCommand, TestFolder};
use crate::rng::SeededRng;

/// Timeout until a node with damaged files reports that it does not serve.
const DEADLINE: Duration = Duration::from_secs(20);
/// Words of which a message about damage has one.
const NAMES: &[&str] = &["damaged", "corrupt", "checksum", "does not open", "No such file"];

/// How the node was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopKind {
    /// Cleanly: everything is in tables.
    Stopped,
    /// With SIGKILL: the latest writes are only in the log.
    Killed,
}

/// The files of a stopped node, and what it had acknowledged.
struct Specimen {
    data: PathBuf,
    /// Acknowledged before a clean stop: in tables.
    old: Vec<AcknowledgedKey>,
    /// Acknowledged since the last start, in this order: in the log.
    new: Vec<AcknowledgedKey>,
}

fn server(data: &Path, logs: &Path) -> NodeCommand {
    let start = NodeCommand::new(data).logs_in(logs).server().flag("--partitions", 4);
    // Small buffers make many files of each kind.
    start.flag("--write-buffer-bytes", 4 * 1024 * 1024)
}

async fn specimen(place: &TestFolder, end: StopKind) -> anyhow::Result<Specimen> {
    let start = server(place.data(), place.root());
    let sizes = [0, 100, 2_000, 9_000, 60_000];
    let mut old = Vec::new();
    for from in [0, 200] {
        let node = start.run().await?;
        let client = Client::grpc(node.address())?;
        old.extend(acknowledged_keys::fill(&client, from..from + 150, &sizes).await?);
        old.extend(acknowledged_keys::leave_in_progress(&client, from + 150..from + 160).await?);
        node.stop().await?;
    }
    if end == StopKind::Stopped {
        return Ok(Specimen { data: place.data().to_owned(), old, new: Vec::new() });
    }
    let mut node = start.run().await?;
    let client = Client::grpc(node.address())?;
    let mut new = Vec::new();
    for number in 1_000..1_080 {
        new.extend(acknowledged_keys::fill(&client, number..number + 1, &sizes[..4]).await?);
    }
    new.extend(acknowledged_keys::leave_in_progress(&client, 1_080..1_090).await?);
    node.kill()?;
    Ok(Specimen { data: place.data().to_owned(), old, new })
}

/// Returns every file under a directory.
pub(crate) fn all_files(root: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() { directories.push(entry.path()) } else { files.push(entry.path()) }
        }
    }
    Ok(files)
}

impl Specimen {
    /// The files of a kind, selected by their names in the data directory, largest first.
    fn files(&self, is: impl Fn(&str) -> bool) -> anyhow::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for path in all_files(&self.data)? {
            let bytes = std::fs::metadata(&path)?.len();
            if bytes > 0 && path.file_name().is_some_and(|name| is(&name.to_string_lossy())) {
                files.push((std::cmp::Reverse(bytes), path));
            }
        }
        files.sort();
        Ok(files.into_iter().map(|(_, path)| path).collect())
    }

    fn trials(&self, random: &mut SeededRng) -> anyhow::Result<Vec<Trial>> {
        let mut trials = Vec::new();
        let mut logs = self.files(|name| name.ends_with(".log"))?;
        logs.sort();
        let mut segments = self.files(|name| name.ends_with(".seg"))?;
        segments.sort();
        // The manifest may not list the newest one yet.
        let newest = segments.pop().context("there is no segment")?;
        trials.extend(damage::cuts(&newest, 1, random)?);
        // How many are left depends on whether the node has purged its logs.
        ensure!(!segments.is_empty(), "there is no segment before {}", newest.display());
        for segment in &segments {
            trials.extend(damage::of_segment(segment, random)?);
        }
        for older in &logs {
            trials.extend(damage::cuts(older, 2, random)?);
            trials.extend(damage::flips(older, 4, random)?);
        }
        for (kind, flips, cuts) in [
            (".sst", 40, 12),
            ("MANIFEST", 40, 12),
            ("manifest", 4, 2),
            ("CURRENT", 12, 4),
            ("identity", 12, 4),
            ("OPTIONS", 2, 1),
        ] {
            let files = self.files(|name| name.starts_with(kind) || name.ends_with(kind))?;
            ensure!(!files.is_empty(), "there is no {kind} to damage");
            for number in 0..flips + cuts {
                let file = files.get(random.random_range(0..files.len())).context("no file")?;
                let trial = if number < flips { damage::flips } else { damage::cuts };
                trials.extend(trial(file, 1, random)?);
            }
            if kind == "MANIFEST" {
                trials.extend(damage::cuts_at_borders(files.first().context("no file")?)?);
            }
            if matches!(kind, ".sst" | "MANIFEST" | "manifest") {
                let file = files.get(random.random_range(0..files.len())).context("no file")?.clone();
                trials.push(Trial { file, damage: Damage::Removed, allowed: Allowed::RefuseOrRight });
            }
        }
        Ok(trials)
    }
}

/// How a node handled the damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DamageResult {
    /// It did not start, and reported why.
    Refused,
    /// It stopped serving some or all keys, and reported why.
    Stopped,
    /// Every answer was right.
    Right,
    /// It lost the latest writes, where that is allowed.
    Forgot,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_after_a_kill_is_detected_or_harmless() -> anyhow::Result<()> {
    damage_again_and_again(StopKind::Killed).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_after_a_clean_stop_is_detected_or_harmless() -> anyhow::Result<()> {
    damage_again_and_again(StopKind::Stopped).await
}

async fn damage_again_and_again(end: StopKind) -> anyhow::Result<()> {
    let seed = harness::seed(4)?;
    let mut random = SeededRng::new(seed);
    let place = TestFolder::new()?;
    let specimen = specimen(&place, end).await?;
    let mut took = BTreeMap::new();
    let mut broken = Vec::new();
    for (number, trial) in specimen.trials(&mut random)?.iter().enumerate() {
        let name = trial.file.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        let what = format!("{name} {:?}, {:?} allowed", trial.damage, trial.allowed);
        let kind = name.split(['-', '.']).next_back().unwrap_or_default().trim_matches(|c: char| c.is_ascii_digit());
        let kind = if kind.is_empty() { name.trim_matches(|c: char| c == '-' || c.is_ascii_digit()) } else { kind };
        match attempt(&specimen, &place, number, trial).await {
            Ok(how) => *took.entry((kind.to_owned(), how)).or_insert(0) += 1,
            Err(error) => broken.push(format!("{what}: {error:#}")),
        }
    }
    harness::report(&format!("{took:?}"));
    ensure!(broken.is_empty(), "SEED={seed}: {} damages were handled wrongly:\n{}", broken.len(), broken.join("\n"));
    Ok(())
}

async fn attempt(
    specimen: &Specimen,
    place: &TestFolder,
    number: usize,
    trial: &Trial,
) -> anyhow::Result<DamageResult> {
    let data = place.root().join(format!("trial-{number}"));
    for file in all_files(&specimen.data)? {
        let copy = data.join(file.strip_prefix(&specimen.data)?);
        std::fs::create_dir_all(copy.parent().context("a file without a directory")?)?;
        std::fs::copy(&file, &copy)?;
    }
    trial.damage.apply(&data.join(trial.file.strip_prefix(&specimen.data)?))?;
    let logs = place.root().join(format!("logs-{number}"));
    std::fs::create_dir(&logs)?;
    let took = match server(&data, &logs).run_unhealthy().await? {
        Err(refused) => {
            ensure!(!harness::panicked(&refused.output), "it panicked:\n{}", refused.output);
            let status = refused.status.context("it neither started nor ended")?;
            ensure!(!status.success(), "it ended with {status}:\n{}", refused.output);
            check_error_text(&refused.output, NAMES)?;
            DamageResult::Refused
        }
        Ok(node) => classify(node, specimen).await?,
    };
    std::fs::remove_dir_all(&data)?;
    let fits = match (trial.allowed, took) {
        (Allowed::Refuse, took) => took == DamageResult::Refused,
        (Allowed::ForgetSuffix, _) | (_, DamageResult::Right) => true,
        (Allowed::RefuseOrRight, DamageResult::Refused | DamageResult::Stopped) => true,
        (Allowed::RefuseOrRight, DamageResult::Forgot) => false,
    };
    ensure!(fits, "the node {took:?}");
    Ok(took)
}

/// Returns how a node that has started answers for every key.
async fn classify(mut node: Node, specimen: &Specimen) -> anyhow::Result<DamageResult> {
    let end = clock::now() + DEADLINE;
    let (old, new) = loop {
        let old = acknowledged_keys::check_all(node.address(), &specimen.old).await?;
        let new = acknowledged_keys::check_all(node.address(), &specimen.new).await?;
        node.check_no_panic()?;
        let unserved = old.iter().chain(&new).find_map(|finding| match finding {
            Finding::Unserved(failure) => Some(failure),
            Finding::Right | Finding::Forgotten | Finding::Unfinished | Finding::Wrong(_) => None,
        });
        let Some(failure) = unserved else { break (old, new) };
        if let Some(status) = node.exit_status()? {
            ensure!(!status.success(), "it ended with {status}:\n{}", node.output());
            check_error_text(&node.output(), NAMES)?;
            break (old, new);
        }
        match check_error_text(&failure.text, NAMES) {
            Ok(()) => break (old, new),
            Err(_) if clock::now() < end => sleep(Duration::from_millis(50)).await,
            Err(error) => return Err(error.context("it does not serve, and does not report the damage")),
        }
    };
    compare_findings(&old, &new)
}

/// Checks the findings: no old key is lost, and of the new ones only the latest.
fn compare_findings(old: &[Finding], new: &[Finding]) -> anyhow::Result<DamageResult> {
    let mut stopped = false;
    let mut forgot = false;
    for (number, finding) in old.iter().chain(new).enumerate() {
        match finding {
            Finding::Right if forgot => bail!("key {number} is there and one before it is not"),
            Finding::Right => {}
            Finding::Unserved(_) => stopped = true,
            Finding::Forgotten | Finding::Unfinished if number < old.len() => {
                bail!("key {number}, acknowledged before the last clean stop: {finding:?}")
            }
            Finding::Unfinished if forgot => bail!("key {number} is unfinished and one before it is forgotten"),
            Finding::Forgotten | Finding::Unfinished => forgot = true,
            Finding::Wrong(what) => bail!("{what}"),
        }
    }
    Ok(match (stopped, forgot) {
        (_, true) => DamageResult::Forgot,
        (true, false) => DamageResult::Stopped,
        (false, false) => DamageResult::Right,
    })
}

#[test]
fn findings_are_judged() {
    use Finding::{Forgotten, Right, Unfinished};
    let judged = |old: &[Finding], new: &[Finding]| compare_findings(old, new).ok();
    assert_eq!(judged(&[Right], &[Right]), Some(DamageResult::Right));
    assert_eq!(judged(&[Right], &[Right, Unfinished, Forgotten]), Some(DamageResult::Forgot));
    assert_eq!(judged(&[Forgotten], &[Right]), None, "it was flushed");
    assert_eq!(judged(&[Right], &[Forgotten, Right]), None, "a hole");
    assert_eq!(judged(&[Right], &[Forgotten, Unfinished]), None, "a hole");
    assert_eq!(judged(&[Right], &[Finding::Wrong("other bytes".to_owned())]), None);
}
