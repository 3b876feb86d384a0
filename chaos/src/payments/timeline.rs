//! Counts the outcomes of requests per second.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

use crate::clock;

/// The highest latency that is recorded, in milliseconds.
const LONGEST_MS: u64 = 60_000;

/// The outcome of a request, in the groups that are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutcomeKind {
    Granted,
    Replayed,
    /// Another attempt is in progress, or its outcome is unknown; or the key is refused for this request.
    Refused,
    InDoubt,
    /// An error or a limit, or the region is behind.
    Failed,
}

/// The counts of one second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Second {
    pub granted: u32,
    pub replayed: u32,
    #[serde(rename = "held")]
    pub refused: u32,
    pub in_doubt: u32,
    pub failed: u32,
    /// The 99th percentile of the latency of grants and replays, in milliseconds.
    pub p99_ms: u64,
}

/// The longest gap between two of these seconds, or to the beginning or the end.
fn longest_gap(seconds: &BTreeSet<usize>, end: usize) -> usize {
    let (mut last, mut longest) = (0, 0);
    for at in seconds.range(..end).copied().chain([end]) {
        longest = longest.max(at - last);
        last = at;
    }
    longest
}

#[test]
fn the_longest_gap_ends_with_the_faults() {
    let seconds = BTreeSet::from([1, 2, 5, 90]);
    assert_eq!([4, 6, 20].map(|end| longest_gap(&seconds, end)), [2, 3, 15]);
    assert_eq!(longest_gap(&BTreeSet::new(), 7), 7, "never one at all");
}

/// Counts and latencies since its creation.
#[derive(Debug)]
pub struct Timeline {
    since: Duration,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    seconds: Vec<Second>,
    /// The seconds in which new keys of each home were granted.
    homes: Vec<BTreeSet<usize>>,
    /// Latencies of the current second.
    current: Histogram<u32>,
    all: Histogram<u64>,
}

impl Timeline {
    /// # Errors
    /// Never: the bounds of its histograms are valid.
    pub fn new(homes: usize) -> anyhow::Result<Self> {
        let inner = Inner {
            seconds: Vec::new(),
            homes: vec![BTreeSet::new(); homes],
            current: Histogram::new_with_max(LONGEST_MS, 2)?,
            all: Histogram::new_with_max(LONGEST_MS, 3)?,
        };
        Ok(Self { since: clock::now(), inner: Mutex::new(inner) })
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// When counting began, on [`clock::now`].
    pub fn since(&self) -> Duration {
        self.since
    }

    /// Counts a request that was sent at `sent` and has its outcome now. `home` is that of its key, if only one region
    /// may grant it.
    pub fn count(&self, sent: Duration, met: OutcomeKind, home: Option<usize>) {
        let now = clock::now();
        let at = usize::try_from((now - self.since).as_secs()).unwrap_or(usize::MAX);
        let mut inner = self.inner();
        if met == OutcomeKind::Granted
            && let Some(granted) = home.and_then(|home| inner.homes.get_mut(home))
        {
            granted.insert(at);
        }
        if at >= inner.seconds.len() {
            inner.current.reset();
            inner.seconds.resize(at + 1, Second::default());
        }
        if matches!(met, OutcomeKind::Granted | OutcomeKind::Replayed) {
            let ms = u64::try_from((now - sent).as_millis()).unwrap_or(u64::MAX);
            inner.current.saturating_record(ms);
            inner.all.saturating_record(ms);
        }
        let p99_ms = inner.current.value_at_quantile(0.99);
        let Some(second) = inner.seconds.last_mut() else { return };
        second.p99_ms = p99_ms;
        match met {
            OutcomeKind::Granted => second.granted += 1,
            OutcomeKind::Replayed => second.replayed += 1,
            OutcomeKind::Refused => second.refused += 1,
            OutcomeKind::InDoubt => second.in_doubt += 1,
            OutcomeKind::Failed => second.failed += 1,
        }
    }

    /// The longest time without a new grant for each home, within the first `of` seconds.
    pub fn longest_gaps_s(&self, of: usize) -> Vec<usize> {
        self.inner().homes.iter().map(|granted| longest_gap(granted, of)).collect()
    }

    pub fn seconds(&self) -> Vec<Second> {
        self.inner().seconds.clone()
    }

    /// A quantile of the latency of all grants and replays, in milliseconds.
    pub fn quantile_ms(&self, quantile: f64) -> u64 {
        self.inner().all.value_at_quantile(quantile)
    }
}
