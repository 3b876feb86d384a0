//! Decides when the clients of a thread start their next cycles, and when the load ends.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use tokio::sync::Mutex;

use crate::base::clock::{Monotonic, Pacer, monotonic};
use crate::cli::bench::Pacing;

/// The start of a cycle.
#[derive(Clone, Copy, Debug)]
pub(super) struct CycleStart {
    /// When it starts, or should have started. Its latency counts from then.
    pub(super) at: Monotonic,
    /// Whether it is measured.
    pub(super) measured: bool,
}

/// The starts of a thread's cycles, which all its clients share.
#[derive(Debug)]
pub(super) struct Schedule {
    /// Cycles that start from then on are measured.
    pub(super) measure_from: Monotonic,
    starts: Starts,
}

#[derive(Debug)]
enum Starts {
    /// Closed loop: a free client starts at once, until this time.
    Until(Monotonic),
    /// The same, until this number of measured cycles have started.
    Remaining(Cell<u64>),
    /// Open loop: at a fixed rate.
    Open(OpenLoop),
}

/// The start times of cycles in an open loop.
#[derive(Debug)]
struct OpenLoop {
    /// The first cycle.
    first: Monotonic,
    /// Seconds between two cycles.
    gap_s: f64,
    /// No cycle starts from then on.
    end: Monotonic,
    /// The number of cycles that have started.
    started: Cell<u64>,
    /// Held by the client that takes the next cycle. The others wait for it.
    pacer: Mutex<Pacer>,
}

impl Schedule {
    /// Creates the schedule of one of `threads` threads. The warm-up begins now.
    ///
    /// # Errors
    /// If the process has no file descriptor for a timer.
    pub(super) fn new(pacing: Pacing, warmup: Duration, (index, threads): (usize, usize)) -> io::Result<Self> {
        let begun = monotonic();
        let measure_from = begun.plus(warmup);
        let starts = match pacing {
            Pacing::ClosedFor(duration) => Starts::Until(measure_from.plus(duration)),
            Pacing::ClosedCount(cycles) => Starts::Remaining(Cell::new(share_of_thread(cycles, index, threads))),
            Pacing::Open { per_second, duration } => Starts::Open(OpenLoop {
                first: begun,
                gap_s: threads as f64 / per_second,
                end: measure_from.plus(duration),
                started: Cell::new(0),
                pacer: Mutex::new(Pacer::new()?),
            }),
        };
        Ok(Self { measure_from, starts })
    }

    /// Waits until a free client has to start a cycle. `None`: the load is over.
    ///
    /// In an open loop, a cycle without a free client starts late.
    ///
    /// # Errors
    /// If the kernel refuses a timer.
    pub(super) async fn next(&self) -> io::Result<Option<CycleStart>> {
        let at = match &self.starts {
            Starts::Until(end) => Some(monotonic()).filter(|now| now < end),
            Starts::Remaining(cycles) => {
                let (now, left) = (monotonic(), cycles.get());
                if now >= self.measure_from {
                    cycles.set(left.saturating_sub(1));
                }
                (now < self.measure_from || left > 0).then_some(now)
            }
            Starts::Open(open) => open.next().await?,
        };
        Ok(at.map(|at| CycleStart { at, measured: at >= self.measure_from }))
    }

    /// Whether cycles start at fixed times, whether or not earlier ones have ended.
    pub(super) fn is_open(&self) -> bool {
        matches!(self.starts, Starts::Open(_))
    }

    /// The number of measured cycles of an open loop that have not started.
    pub(super) fn not_started(&self) -> u64 {
        let Starts::Open(open) = &self.starts else { return 0 };
        let from = open.at(open.started.get()).max(self.measure_from);
        // A cycle that would start exactly at the end does not count. The constant allows for rounding errors.
        (open.end.since(from).as_secs_f64() / open.gap_s - 1e-6).ceil() as u64
    }
}

impl OpenLoop {
    /// When the `nth` cycle starts, counted from 0. Computed from the start each time, so that errors do not add up.
    fn at(&self, nth: u64) -> Monotonic {
        let after = Duration::try_from_secs_f64(nth as f64 * self.gap_s).unwrap_or(Duration::MAX);
        self.first.plus(after)
    }

    async fn next(&self) -> io::Result<Option<Monotonic>> {
        let pacer = self.pacer.lock().await;
        let nth = self.started.get();
        let due = self.at(nth);
        if due < self.end {
            pacer.until(due).await?;
        }
        if due >= self.end || monotonic() >= self.end {
            return Ok(None);
        }
        self.started.set(nth.saturating_add(1));
        Ok(Some(due))
    }
}

/// The share of one thread if `whole` is divided evenly.
pub(super) fn share_of_thread(whole: u64, index: usize, threads: usize) -> u64 {
    let (index, threads) = (index as u64, threads.max(1) as u64);
    whole / threads + u64::from(index < whole % threads)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_add_up_to_the_whole() {
        for (whole, threads) in [(0, 1), (7, 3), (256, 2), (1, 4)] {
            let sum: u64 = (0..threads).map(|index| share_of_thread(whole, index, threads)).sum();
            assert_eq!(sum, whole);
        }
        assert_eq!(share_of_thread(7, 0, 3), 3);
        assert_eq!(share_of_thread(7, 2, 3), 2);
    }

    #[tokio::test]
    async fn an_open_loop_is_even_and_knows_what_is_left() -> io::Result<()> {
        let pacing = Pacing::Open { per_second: 1_000.0, duration: Duration::from_secs(2) };
        let schedule = Schedule::new(pacing, Duration::from_secs(1), (0, 1))?;
        let Starts::Open(open) = &schedule.starts else { panic!("{schedule:?}") };
        assert_eq!(open.at(500).since(open.first), Duration::from_millis(500));
        for (started, left) in [(0, 2_000), (1_500, 1_500), (2_999, 1), (3_000, 0)] {
            open.started.set(started);
            assert_eq!(schedule.not_started(), left, "after {started}, and the warm-up does not count");
        }
        Ok(())
    }

    #[tokio::test]
    async fn a_count_is_of_measured_cycles() -> io::Result<()> {
        let started = async |warmup| -> io::Result<usize> {
            let schedule = Schedule::new(Pacing::ClosedCount(2), warmup, (0, 1))?;
            let mut started = 0;
            while started < 10 && schedule.next().await?.is_some() {
                started += 1;
            }
            Ok(started)
        };
        assert_eq!(started(Duration::ZERO).await?, 2);
        assert_eq!(started(Duration::from_secs(60)).await?, 10, "the warm-up is not limited");
        Ok(())
    }
}
