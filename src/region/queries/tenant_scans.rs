//! Reads all keys of a tenant in one partition, in the order of the disk: first the regional group, then the global one.

use bytes::Bytes;

use super::lists::{Candidate, KeyQueries};
use crate::base::clock::Monotonic;
use crate::base::ids::{EndpointName, PartitionId, RecordKey, TenantId};
use crate::base::limits;
use crate::region::failure::Failure;
use crate::region::partition::Partition;
use crate::rules::cluster_config::protection::KeySelection;
use crate::rules::reservation::summary::{KeyFilter, KeySummary};
use crate::storage::codec;
use crate::storage::store::RecordScan;

/// A running scan. A key that both groups have is returned for each.
pub(crate) struct TenantScan {
    partition: Partition,
    keys: KeySelection,
    filter: KeyFilter,
    records: RecordScan,
    /// Whether `records` are those of the global group.
    is_global: bool,
}

/// Some keys, and the rest of their scan unless it has ended.
type Page = (Vec<KeySummary>, Option<TenantScan>);

impl KeyQueries<'_> {
    /// Begins a scan of the keys of one endpoint, or of all.
    ///
    /// # Errors
    /// If there is no such partition.
    pub(crate) fn scan_tenant(
        self,
        partition: PartitionId,
        tenant: TenantId,
        endpoint: Option<EndpointName>,
    ) -> Result<TenantScan, Failure> {
        let partition = self.region.partitions.by_id(partition)?.clone();
        let (keys, filter) = (KeySelection::of_scope(tenant, ""), KeyFilter { endpoint, ..KeyFilter::default() });
        let records = partition.group.store().scan_records(Some(&keys));
        Ok(TenantScan { partition, keys, filter, records, is_global: false })
    }

    /// Reads the next page of a scan.
    ///
    /// # Errors
    /// As [`KeyQueries::scan`].
    pub(crate) async fn continue_scan(self, scan: TenantScan, until: Monotonic) -> Result<Page, Failure> {
        scan.partition.check_running()?;
        self.read_in_turn(until, limits::SCAN_PAUSE_FACTOR, move || scan.next_page()).await
    }
}

impl TenantScan {
    fn next_page(mut self) -> Result<Page, Failure> {
        let page = self.records.next_page(limits::SCAN_PAGE_ROWS);
        let page = match &self.partition.global_view {
            Some(view) if self.is_global => view.read(page)?,
            Some(_) | None => self.partition.read(page)?,
        };
        let Some(page) = page else { return Ok((Vec::new(), self.into_next_group())) };
        let (mut candidates, mut unanswered) = (Vec::new(), Vec::new());
        for (key, record) in page {
            match self.answered(&key, record) {
                Some(candidate) => candidates.push(candidate),
                None => unanswered.push(key),
            }
        }
        self.partition.locate(&unanswered);
        for key in unanswered {
            candidates.push(self.partition.candidate(key)?);
        }
        let keys = candidates.into_iter().filter_map(|one| self.partition.summary(one, &self.filter)).collect();
        Ok((keys, Some(self)))
    }

    /// A key that is completed whatever the other group has. All others are read from both groups, which also reports
    /// a record that cannot be decoded.
    fn answered(&self, key: &RecordKey, record: Bytes) -> Option<Candidate> {
        let (own, merged) = match self.is_global {
            false => (codec::record::decode(&record).ok().filter(|own| own.answer.is_some()), None),
            true => (None, codec::multi_region::decode_record(record).ok().filter(|merged| merged.answer().is_some())),
        };
        (own.is_some() || merged.is_some()).then(|| Candidate { key: key.clone(), own, merged })
    }

    fn into_next_group(self) -> Option<Self> {
        let view = self.partition.global_view.as_ref().filter(|_| !self.is_global)?;
        let records = view.replica.group().store().scan_records(Some(&self.keys));
        Some(Self { records, is_global: true, ..self })
    }
}
