//! Stores reports of traffic in the group that decides the cluster configuration, and reads their sums.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::base::clock::{self, Monotonic};
use crate::base::limits;
use crate::region::Region;
use crate::region::failure::{Cause, Failure, storage_failure};
use crate::rules::traffic::{Day, Report, TrafficSummary};

/// The traffic that gateways and middleware report.
#[derive(Clone, Copy)]
pub struct Traffic<'a> {
    pub(in crate::region) region: &'a Region,
}

impl Traffic<'_> {
    /// Adds a report to the sums of the current day. In a single-region cluster this node has to lead partition 0;
    /// `until` bounds the wait for that.
    ///
    /// # Errors
    /// If there is no outcome. The report can be sent again.
    pub(crate) async fn report(self, report: Arc<Report>, until: Monotonic) -> Result<(), Failure> {
        self.check_recovered()?;
        self.region.disk().check()?;
        self.region.config.client.propose_traffic(report, until).await
    }

    /// The reported traffic of some days, as applied by this node. Blocks on the disk, and pauses between days.
    ///
    /// # Errors
    /// If this node is recovering from a crash, or stored data cannot be read.
    pub(crate) fn summary(self, days: Range<Day>) -> Result<TrafficSummary, Failure> {
        self.check_recovered()?;
        let group = self.region.config.client.group();
        let state = group.state();
        // Log time of an idle group is up to a minute behind. While it is held, reports get that time and not the clock's.
        let clock_unix_ms = if state.clock_held { 0 } else { clock::wall_unix_ms() };
        let now_unix_ms = state.log_time.unix_ms().max(clock_unix_ms);
        group.store().traffic_summary(days, now_unix_ms, pauses()).map_err(|error| storage_failure(&error))
    }

    /// After a crash the sums, the version and the tenants may be any earlier ones.
    fn check_recovered(self) -> Result<(), Failure> {
        match self.region.config().is_recovered() && self.region.config().client.group().is_recovered() {
            true => Ok(()),
            false => Err(Cause::NotApplied("all traffic from before its start".to_owned()).definite()),
        }
    }
}

/// Returns a function that pauses after each step of a long read, as lists do, so that calls on keys get the processors.
fn pauses() -> impl FnMut() {
    let (mut resumed, mut left) = (clock::monotonic(), Duration::from_millis(limits::MAX_TRAFFIC_PAUSES_MS));
    move || {
        let pause = clock::monotonic().since(resumed).saturating_mul(limits::LIST_PAUSE_FACTOR).min(left);
        left = left.saturating_sub(pause);
        #[expect(clippy::disallowed_methods, reason = "the read has a blocking thread, and few run at a time")]
        std::thread::sleep(pause);
        resumed = clock::monotonic();
    }
}
