//! Reads a tenant's keys in one partition, from what this node has applied: regional records, combined with the merged
//! ones of other regions.
//!
//! Not here: pages across partitions, and catching up with their leaders (`router/key_lists.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{PartitionId, RecordKey, TenantId};
use crate::base::limits;
use crate::base::platform;
use crate::base::telemetry::metrics::Overload;
use crate::base::time::LogTime;
use crate::region::Region;
use crate::region::failure::{Failure, overloaded, unexpected_reply};
use crate::region::partition::Partition;
use crate::reports::health::{Finding, of_unknown_outcomes, of_waiting_work};
use crate::rules::multi_region::key_resolution::listed_record;
use crate::rules::multi_region::merge::MergedRecord;
use crate::rules::reservation::Record;
use crate::rules::reservation::held::{self, HeldEndpoint, UnknownOutcomes, Waiting};
use crate::rules::reservation::pause::PausedEndpoint;
use crate::rules::reservation::record::RecordState;
use crate::rules::reservation::summary::{KeyFilter, KeySummary};
use crate::storage::codec;
use crate::storage::codec::keys::KeyedRows;

/// The longest pause after a scan, so that one that waited for a slow disk does not stop lists for long.
const MAX_PAUSE: Duration = Duration::from_millis(250);

/// Requests the next keys of a tenant in one partition.
#[derive(Clone, Debug)]
pub(crate) struct KeyScan {
    /// The tenant.
    pub tenant: TenantId,
    /// The keys to return.
    pub filter: KeyFilter,
    /// The partition.
    pub partition: PartitionId,
    /// The scan begins after this key. Empty: with the first one.
    pub after: String,
}

/// The result of a scan.
#[derive(Debug, Default)]
pub(crate) struct ScannedKeys {
    /// The keys that the filter selects, in ascending order.
    pub keys: Vec<KeySummary>,
    /// The last key that was checked. `None` if the partition has no later one.
    pub last: Option<String>,
    /// The number of keys that were checked.
    pub checked: usize,
}

/// The records of a key that a scan has read.
pub(super) struct Candidate {
    pub(super) key: RecordKey,
    pub(super) own: Option<Record>,
    pub(super) merged: Option<MergedRecord>,
}

/// Lists and watches of a tenant's keys.
#[derive(Clone, Copy)]
pub(crate) struct KeyQueries<'a> {
    pub(in crate::region) region: &'a Region,
}

impl KeyQueries<'_> {
    /// Checks up to `limit` keys.
    ///
    /// # Errors
    /// If the store cannot be read, or other scans take the time up to `until`.
    pub(crate) async fn scan(self, scan: &KeyScan, limit: usize, until: Monotonic) -> Result<ScannedKeys, Failure> {
        let partition = self.region.partitions.by_id(scan.partition)?.clone();
        partition.check_running()?;
        let scan = scan.clone();
        self.read_in_turn(until, limits::LIST_PAUSE_FACTOR, move || partition.scan_keys(&scan, limit)).await
    }

    /// Returns the summaries of those of the keys that have a record.
    ///
    /// # Errors
    /// As [`KeyQueries::scan`].
    pub(crate) async fn summarize(self, keys: Vec<RecordKey>, until: Monotonic) -> Result<Vec<KeySummary>, Failure> {
        let partitions = self.region.partitions.clone();
        let read = move || {
            let mut by_partition = BTreeMap::<_, Vec<_>>::new();
            for key in &keys {
                by_partition.entry(partitions.of(key)?.id()).or_default().push(key.clone());
            }
            for (id, keys) in by_partition {
                partitions.by_id(id)?.locate(&keys);
            }
            let summary = |key: RecordKey| {
                let partition = partitions.of(&key)?;
                partition.check_running()?;
                Ok(partition.summary(partition.candidate(key)?, &KeyFilter::default()))
            };
            keys.into_iter().map(summary).filter_map(Result::transpose).collect()
        };
        self.read_in_turn(until, limits::SCAN_PAUSE_FACTOR, read).await
    }

    /// The endpoints with held keys that wait for a person, of all tenants and regions, as this node has applied them. The
    /// one with the oldest request comes first. A key that a check may still settle counts only once it is overdue. Reads
    /// no record.
    pub(crate) fn held(self) -> Vec<HeldEndpoint> {
        let has_check = |one: &HeldEndpoint| self.region.config.check_of(&one.tenant, &one.endpoint).is_some();
        let (checked, mut held): (Vec<_>, Vec<_>) = self.count(Waiting::ForVerdict).into_iter().partition(has_check);
        if !checked.is_empty() {
            let overdue = self.region.partitions.iter().flat_map(|partition| {
                let before = partition.date().unix_ms().saturating_sub(limits::CHECK_PATIENCE_MS);
                partition.waiting(Waiting::ForVerdict, Some(LogTime::from_unix_ms(before)))
            });
            held.extend(overdue.filter(has_check));
        }
        held::add_up(held.into_iter().chain(self.count(Waiting::ForPerson)))
    }

    /// The held keys that a check may be asked about, in each partition that this node leads.
    pub(crate) fn awaiting_checks(self) -> impl Iterator<Item = (PartitionId, Vec<HeldEndpoint>)> {
        let led = self.region.partitions.iter().filter(|partition| partition.slot.is_serving());
        led.map(|partition| {
            let kinds = [Waiting::ForVerdict, Waiting::AfterUpload].into_iter();
            (partition.id(), held::add_up(kinds.flat_map(|waiting| partition.waiting(waiting, None))))
        })
    }

    /// The keys of [`KeyQueries::held`], and those whose outcome is unknown until they expire.
    pub(crate) fn unknown_outcomes(self) -> UnknownOutcomes {
        let (uploads, failures) = (self.count(Waiting::AfterUpload), self.count(Waiting::AfterFailure));
        UnknownOutcomes { held: self.held(), uploads, failures }
    }

    /// The number of held keys that wait for their check, and not yet for a person.
    pub(crate) fn left_to_checks(self) -> u64 {
        let all = held::total(&self.count(Waiting::ForVerdict)) + held::total(&self.count(Waiting::ForPerson));
        all.saturating_sub(held::total(&self.held()))
    }

    /// The same for the keys with the delivery of a webhook.
    pub(crate) fn kept(self) -> Vec<HeldEndpoint> {
        self.count(Waiting::ToRun)
    }

    /// The same for the sagas that no attempt continues, and that are not held.
    pub(crate) fn suspended(self) -> Vec<HeldEndpoint> {
        self.count(Waiting::ToFinish)
    }

    /// The findings on unknown outcomes, on work that waits, and on callers that this node has refused.
    pub(crate) fn findings(self, now_unix_ms: u64) -> Vec<Finding> {
        let mut findings = of_waiting_work(&self.paused(), &self.kept(), &self.suspended(), now_unix_ms);
        findings.extend(of_unknown_outcomes(&self.unknown_outcomes()));
        findings.extend(self.region.keys.other_callers.findings(clock::monotonic()));
        findings.extend(self.region.keys.silent_checks.findings());
        findings
    }

    /// The endpoints on which work is paused in this region.
    pub(crate) fn paused(self) -> Vec<PausedEndpoint> {
        self.region.keys.admission.pauses.paused()
    }

    fn count(self, waiting: Waiting) -> Vec<HeldEndpoint> {
        held::add_up(self.region.partitions.iter().flat_map(|partition| partition.waiting(waiting, None)))
    }

    /// Reads of many keys run one at a time, with pauses that leave the processors to calls on keys.
    pub(super) async fn read_in_turn<T: Send + 'static>(
        self,
        until: Monotonic,
        pause_factor: u32,
        read: impl FnOnce() -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let turn = async {
            let next_read = Arc::clone(&self.region.next_list_read).lock_owned().await;
            let pause = next_read.since(clock::monotonic());
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            next_read
        };
        let turn = tokio::time::timeout(until.since(clock::monotonic()), turn).await;
        let mut next_read = turn.map_err(|_| overloaded(Overload::Lists))?;
        // The work owns the lock, so a caller that disconnects does not shorten the pause.
        let scanned = platform::run_blocking(move || {
            let begun = clock::monotonic();
            let scanned = read();
            let now = clock::monotonic();
            *next_read = now.plus(now.since(begun).saturating_mul(pause_factor).min(MAX_PAUSE));
            scanned
        });
        scanned.await.map_err(|panicked| unexpected_reply(&panicked))?
    }
}

/// The index that has every key that a filter selects, if there is one.
fn index_for(filter: &KeyFilter) -> Option<KeyedRows> {
    match filter.state {
        _ if filter.kept => Some(KeyedRows::Kept),
        _ if filter.failed => Some(KeyedRows::Failed),
        _ if filter.unfinished => Some(KeyedRows::Unfinished),
        Some(RecordState::Lapsed | RecordState::OutcomeUnknown) => Some(KeyedRows::Unfinished),
        Some(RecordState::InProgress) => Some(KeyedRows::InProgress),
        Some(RecordState::Absent | RecordState::Released | RecordState::Completed) | None => None,
    }
}

impl Partition {
    fn waiting(&self, waiting: Waiting, before: Option<LogTime>) -> Vec<HeldEndpoint> {
        // A regional record stays held after another region has resolved its key, so the merged ones count.
        match &self.global_view {
            Some(view) => view.replica.group().held_endpoints(waiting, before),
            None => self.group.held_endpoints(waiting, before),
        }
    }

    fn scan_keys(&self, scan: &KeyScan, limit: usize) -> Result<ScannedKeys, Failure> {
        let candidates = self.candidates(scan, limit)?;
        let is_full = candidates.len() >= limit;
        let last = candidates.last().filter(|_| is_full).map(|last| last.key.key.as_str().to_owned());
        let checked = candidates.len();
        let keys = candidates.into_iter().filter_map(|candidate| self.summary(candidate, &scan.filter)).collect();
        Ok(ScannedKeys { keys, last, checked })
    }

    pub(super) fn summary(&self, candidate: Candidate, filter: &KeyFilter) -> Option<KeySummary> {
        let Candidate { key, own, merged } = candidate;
        let (record, replicated_at) = match (merged, &self.global_view) {
            (Some(merged), Some(view)) => {
                (listed_record(own, &merged, &view.own_region, key.time_ms())?, merged.changed_at)
            }
            // A regional record keeps its delivery after the event has run in another region, and has expired there.
            (None, Some(_)) if filter.kept => return None,
            _ => (own?, LogTime::default()),
        };
        filter.matches(&record, replicated_at).then(|| KeySummary::of(key.key.as_str(), &record, replicated_at))?
    }

    pub(super) fn candidate(&self, key: RecordKey) -> Result<Candidate, Failure> {
        let own = self.read(self.group.record(&key))?;
        let merged = self.global_view.as_ref().map(|view| view.read(view.replica.record(&key)));
        Ok(Candidate { merged: merged.transpose()?.flatten(), own, key })
    }

    /// The first `limit` keys that have a row in the regional or the global group, with their records.
    fn candidates(&self, scan: &KeyScan, limit: usize) -> Result<Vec<Candidate>, Failure> {
        let (index, from) = (index_for(&scan.filter), (&scan.tenant, scan.after.as_str()));
        let mut rows = BTreeMap::new();
        for (key, value) in
            self.read(self.group.store().tenant_rows(index.unwrap_or(KeyedRows::Records), from, limit))?
        {
            rows.insert(key.key.as_str().to_owned(), (key, Some(value), None));
        }
        if let Some(view) = &self.global_view {
            let kind = index.unwrap_or(KeyedRows::MergedRecords);
            for (key, value) in view.read(view.replica.group().store().tenant_rows(kind, from, limit))? {
                rows.entry(key.key.as_str().to_owned()).or_insert((key, None, None)).2 = Some(value);
            }
        }
        let candidate = |(key, own, merged): (RecordKey, Option<Bytes>, Option<Bytes>)| {
            if index.is_some() {
                return self.candidate(key);
            }
            let own = self.read(own.map(|bytes| codec::record::decode(&bytes)).transpose().map_err(Into::into))?;
            let merged = merged.map(codec::multi_region::decode_record).transpose().map_err(Into::into);
            let merged = self.global_view.as_ref().map(|view| view.read(merged));
            Ok(Candidate { merged: merged.transpose()?.flatten(), own, key })
        };
        rows.into_values().take(limit).map(candidate).collect()
    }
}
