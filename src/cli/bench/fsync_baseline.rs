//! Measures how long the disk needs for a small synced append. It is a lower bound for the latency of a grant, so the
//! report shows both.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use hdrhistogram::Histogram;

use crate::base::clock::monotonic;
use crate::cli::bench::stats::{histogram, microseconds};

/// Size of an append in bytes: a small batch of the log, in whole pages.
const APPEND_BYTES: usize = 4_096;
/// Maximum number of appends.
const MAX_APPENDS: usize = 2_000;
/// Maximum duration. A slow disk makes fewer appends.
const MAX_DURATION: Duration = Duration::from_secs(2);

/// The measurements before and after the load.
#[derive(Debug)]
pub(super) struct FsyncBaseline {
    /// The directory on the measured disk.
    pub(super) dir: PathBuf,
    /// Latencies of appends before the load, in microseconds.
    pub(super) before: Histogram<u64>,
    /// Latencies after the load, in microseconds.
    pub(super) after: Histogram<u64>,
}

impl FsyncBaseline {
    /// The median of both measurements together, in microseconds.
    pub(super) fn p50_us(&self) -> u64 {
        let mut both = self.before.clone();
        both.add(&self.after).expect("both histograms have the same bounds");
        both.value_at_quantile(0.5)
    }
}

/// Appends and syncs for up to two seconds, in a temporary file that is removed afterwards.
pub(super) fn measure(dir: &Path) -> anyhow::Result<Histogram<u64>> {
    let path = dir.join(format!("holdfast-bench-floor-{}.tmp", std::process::id()));
    let measured = measure_appends(&path);
    let removed = std::fs::remove_file(&path);
    measured
        .and_then(|latencies| removed.map(|()| latencies))
        .with_context(|| format!("cannot measure fdatasync in --floor-dir {}", dir.display()))
}

fn measure_appends(path: &Path) -> io::Result<Histogram<u64>> {
    let mut file = std::fs::OpenOptions::new().append(true).create_new(true).open(path)?;
    let page = [0x5a_u8; APPEND_BYTES];
    let mut latencies = histogram();
    let begun = monotonic();
    for _ in 0..MAX_APPENDS {
        let start = monotonic();
        file.write_all(&page)?;
        file.sync_data()?;
        let end = monotonic();
        latencies.saturating_record(microseconds(end.since(start)));
        if end.since(begun) > MAX_DURATION {
            break;
        }
    }
    Ok(latencies)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_measures_and_leaves_nothing_behind() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let latencies = measure(dir.path())?;
        assert!(!latencies.is_empty());
        assert_eq!(std::fs::read_dir(dir.path())?.count(), 0);
        let missing = measure(&dir.path().join("missing")).map_err(|error| error.to_string());
        assert!(missing.is_err_and(|message| message.contains("--floor-dir") && message.contains("missing")));
        Ok(())
    }
}
