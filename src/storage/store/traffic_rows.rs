//! The rows of reported traffic.

use std::ops::Range;

use bytes::Bytes;

use super::group::require_parsed;
use super::{GroupBatch, GroupStore, StoreError, StoredRow};
use crate::base::ids::ReporterId;
use crate::base::limits;
use crate::rules::traffic::{
    Counts, Day, EndpointId, Reporter, TrafficRows, TrafficState, TrafficSummary, TrafficWrite,
};
use crate::storage::codec::keys::traffic as keys;
use crate::storage::codec::traffic as codec;

impl GroupStore {
    /// Adds up the traffic of those `days` that are kept at `now_unix_ms`, one row at a time. Blocks on the disk. Calls
    /// `after_day` after each day, while it holds no lock.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn traffic_summary(
        &self,
        days: Range<Day>,
        now_unix_ms: u64,
        mut after_day: impl FnMut(),
    ) -> Result<TrafficSummary, StoreError> {
        let kept = Day::of(now_unix_ms).last_days(limits::TRAFFIC_DAYS);
        let read = days.start.max(kept.start)..days.end.min(kept.end);
        let mut summary = TrafficSummary { days, ..TrafficSummary::default() };
        // The latest day comes first, so that the limits leave out endpoints and client versions that are out of use.
        for day in (read.start.0..read.end.0).rev() {
            let rows = self.rows(keys::counts_of(Day(day).last_days(1)), usize::MAX, |key, value| {
                let (_, endpoint) = require_parsed(keys::parse_counts(key), "a day of traffic")?;
                summary.add(endpoint, &codec::decode_counts(value)?);
                Ok(())
            })?;
            summary.days_with_reports += u32::from(!rows.is_empty());
            after_day();
        }
        self.rows(keys::reporters(), usize::MAX, |_, value| {
            let gap = codec::decode_reporter(value)?.into_gap(now_unix_ms);
            summary.gaps.extend(gap.filter(|gap| read.contains(&Day::of(gap.last_report_unix_ms))));
            Ok(())
        })?;
        summary.gaps.sort_by_key(|gap| gap.last_report_unix_ms);
        Ok(summary)
    }

    /// The first `limit` rows of traffic after a key, as stored. `None` starts with the first one.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn traffic_rows(&self, after: Option<&[u8]>, limit: usize) -> Result<Vec<StoredRow>, StoreError> {
        let (first, end) = keys::all();
        let start = after.map_or(first, |key| [key, &[0]].concat());
        self.rows((start, end), limit, |key, value| Ok((Bytes::copy_from_slice(key), value)))
    }
}

impl TrafficRows for GroupStore {
    type Error = StoreError;

    fn traffic_state(&self) -> Result<TrafficState, StoreError> {
        Ok(self.row(&keys::STATE)?.map(codec::decode_state).transpose()?.unwrap_or_default())
    }

    fn reporter(&self, id: &ReporterId) -> Result<Option<Reporter>, StoreError> {
        Ok(self.row(&keys::reporter(id))?.map(codec::decode_reporter).transpose()?)
    }

    fn expiring_reporters(&self, limit: usize) -> Result<Vec<(Day, ReporterId)>, StoreError> {
        self.rows(keys::expiries(), limit, |key, _| require_parsed(keys::parse_expiry(key), "an index"))
    }

    fn counts(&self, day: Day, endpoint: Option<&EndpointId>) -> Result<Option<Counts>, StoreError> {
        Ok(self.row(&keys::counts(day, endpoint))?.map(codec::decode_counts).transpose()?)
    }

    fn endpoints(&self, days: Range<Day>, limit: usize) -> Result<Vec<(Day, Option<EndpointId>)>, StoreError> {
        self.rows(keys::counts_of(days), limit, |key, _| require_parsed(keys::parse_counts(key), "a day of traffic"))
    }
}

impl GroupBatch {
    /// Writes a change of the rows of traffic.
    pub(crate) fn put_traffic(&mut self, write: &TrafficWrite) {
        match write {
            TrafficWrite::State(state) => self.put(keys::STATE, codec::encode_state(*state)),
            TrafficWrite::Counts(day, endpoint, counts) => {
                self.put(keys::counts(*day, endpoint.as_ref()), codec::encode_counts(counts));
            }
            TrafficWrite::CountsRemoved(day, endpoint) => self.delete(keys::counts(*day, endpoint.as_ref())),
            TrafficWrite::Reporter { id, reporter, previous_expiry } => {
                self.put(keys::reporter(id), codec::encode_reporter(reporter));
                if *previous_expiry != Some(reporter.expires_on()) {
                    previous_expiry.iter().for_each(|day| self.delete(keys::expiry(*day, id)));
                    self.put(keys::expiry(reporter.expires_on(), id), b"");
                }
            }
            TrafficWrite::ReporterRemoved(expiry, id) => {
                self.delete(keys::reporter(id));
                self.delete(keys::expiry(*expiry, id));
            }
        }
    }
}
