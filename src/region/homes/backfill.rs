//! Replicates what a region granted while it was the only one: all records, page by page, then the horizons of
//! endpoints, and last a seal.
//!
//! The progress is not stored: what the global group has already is skipped. So a new leader starts from the beginning
//! and soon reaches the place where the last one stopped. A deposed leader that does not know it yet may continue
//! beside it, since it has all records of that time too.

use bytes::Bytes;

use crate::base::clock;
use crate::base::ids::{Epoch, RecordKey};
use crate::base::{limits, platform};
use crate::consensus::raft::{ProposeError, Urgency};
use crate::region::homes::controller::{BackfillProgress, HomeController, read_error};
use crate::rules::multi_region::backfill::{is_merged, mutations_from_record};
use crate::rules::multi_region::command::StreamChange;
use crate::rules::reservation::Record;
use crate::storage::codec::multi_region::encode_mutation;
use crate::storage::store::KeyQueue;

/// Records that are read together, or fewer if their responses do not fit into one batch: some milliseconds between two
/// renewals of the home lease. Also the number of horizons that are sent together.
const PAGE_SIZE: usize = 256;

/// Keys with their records, unless those were removed since the scan.
type Page = Vec<(RecordKey, Option<Record>)>;

impl HomeController {
    /// Replicates the next page of records or horizons, and the seal with the last one. Then it pauses for as long as
    /// that took: half of the time is left to calls.
    pub(crate) async fn backfill_page(
        &self,
        epoch: Epoch,
        incarnation: u64,
        progress: &mut BackfillProgress,
    ) -> Result<(), ProposeError> {
        let started = clock::monotonic();
        let keys =
            progress.keys.get_or_insert_with(|| KeyQueue::new(self.partition.group.store().scan_records(None))).clone();
        let page = self.read_records(keys.clone()).await?;
        let mut changes = Vec::new();
        for (key, record) in page.iter().flatten() {
            if let Some(record) = record {
                changes.extend(self.missing_changes(key, record, epoch)?);
            }
        }
        let mut remaining = Vec::new();
        if page.is_none() {
            // Read after the records, since a sweep in the meantime raises horizons. If sending fails, they are read
            // again.
            changes = progress.horizons.take().map_or_else(|| self.missing_horizons(), Ok)?;
            remaining = changes.split_off(changes.len().min(PAGE_SIZE));
        }
        let is_all = page.is_none() && remaining.is_empty();
        if is_all {
            changes.push(StreamChange::Seal);
        }
        self.ship_all(epoch, incarnation, changes.iter().map(encode_mutation).collect()).await?;
        match page {
            Some(page) => keys.mark_done(page.len()),
            None => progress.horizons = Some(remaining),
        }
        if is_all {
            tracing::info!(
                partition = %self.partition.id(), home = %self.home,
                "all records from the time with a single region are replicated"
            );
        }
        tokio::time::sleep(clock::monotonic().since(started)).await;
        Ok(())
    }

    /// Reads the next records, and brings into the cache what their replication reads. These are old keys, so reading them
    /// on a thread of the runtime would stop calls and heartbeats for hundreds of reads of the disk.
    async fn read_records(&self, keys: KeyQueue) -> Result<Option<Page>, ProposeError> {
        let stores = [self.partition.group.store().clone(), self.global_view.replica.group().store().clone()];
        let reading = platform::run_blocking(move || {
            let Some(keys) = keys.front(PAGE_SIZE).map_err(read_error)? else { return Ok(None) };
            stores[1].locate(&keys);
            let read = |key| stores[0].record(&key).map(|record| (key, record));
            let mut page = keys.into_iter().map(read).collect::<Result<Page, _>>().map_err(read_error)?;
            page.truncate(fitting_records(
                page.iter().map(|(_, record)| record.as_ref().map_or(0, |record| record.envelope_bytes)),
            ));
            stores.iter().for_each(|store| page.iter().for_each(|(key, _)| store.load_into_cache(key)));
            Ok(Some(page))
        });
        reading.await.map_err(|panicked| ProposeError::Definite(panicked.to_string()))?
    }

    /// The changes of a record that the global group lacks.
    fn missing_changes(
        &self,
        key: &RecordKey,
        record: &Record,
        epoch: Epoch,
    ) -> Result<Vec<StreamChange>, ProposeError> {
        // A key that is skipped would count as removed in all regions. So the page fails until the key's tenant is
        // known.
        let home = self.partition.homes.resolve(key).map_err(|error| ProposeError::Definite(error.to_string()))?;
        let home =
            home.ok_or_else(|| ProposeError::Definite(format!("the tenant of {key} is not applied here yet")))?;
        if home != self.home {
            return Ok(Vec::new());
        }
        let merged = self.global_view.replica.record(key).map_err(read_error)?;
        let is_new = |change: &_| merged.as_ref().is_none_or(|merged| !is_merged(merged, change));
        let changes =
            mutations_from_record(key, record, epoch, &self.global_view.own_region).into_iter().filter(is_new);
        Ok(changes.map(|change| StreamChange::Key(Box::new(change))).collect())
    }

    /// The horizons that the global group lacks. They belong to endpoints, not to a home, so the first home to come
    /// here replicates them for all.
    fn missing_horizons(&self) -> Result<Vec<StreamChange>, ProposeError> {
        let global = self.global_view.replica.group().store();
        let mut missing = Vec::new();
        for (tenant, endpoint, time_ms) in self.partition.group.store().horizons().map_err(read_error)? {
            if global.horizon(&tenant, &endpoint).map_err(read_error)? < Some(time_ms) {
                missing.push(StreamChange::Forgotten { tenant, endpoint, time_ms });
            }
        }
        Ok(missing)
    }

    /// Appends mutations to the stream of an epoch that has no outbox.
    async fn ship_all(&self, epoch: Epoch, incarnation: u64, mutations: Vec<Bytes>) -> Result<(), ProposeError> {
        let id = self.stream_id(epoch, incarnation);
        let mut rest = mutations.as_slice();
        while !rest.is_empty() {
            let known = self.global_view.replica.stream(&id).map_err(read_error)?;
            let batch = self.fill_batch(id.clone(), known, rest.iter().cloned()).map_err(read_error)?;
            let shipped = batch.command.mutations.len();
            self.send_batch(batch, Urgency::Immediate).await?;
            rest = rest.get(shipped..).unwrap_or_default();
        }
        Ok(())
    }
}

/// How many records fit into one batch, given the size of their responses in bytes. At least one, whatever its size.
fn fitting_records(envelopes: impl Iterator<Item = u64>) -> usize {
    let mut bytes = 0_u64;
    let fits = |more: &u64| {
        let is_first = bytes == 0;
        bytes = bytes.saturating_add(*more);
        is_first || bytes <= limits::MAX_SHIPMENT_BYTES as u64
    };
    envelopes.take_while(fits).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{EndpointName, TenantId};
    use crate::region::admin::homes::propose_home_command;
    use crate::region::fixture::{Fixture, eu, open_operation, test_deadline};
    use crate::region::leader::PartitionLeader;
    use crate::rules::multi_region::GlobalCommand;
    use crate::rules::multi_region::command::Adopt;
    use crate::storage::store::{GroupBatch, GroupStore};

    /// All horizons at once could take longer than the home lease.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn only_missing_horizons_are_replicated_page_by_page() {
        let node = Fixture::extensible_follower(vec![open_operation()]).await;
        let keeper =
            node.region.home_controllers(node.region.partitions.first().unwrap(), &PartitionLeader::new(1)).remove(0);
        let (epoch, replica) = (Epoch::FIRST, &keeper.global_view.replica);
        let adopt =
            GlobalCommand::Adopt(Adopt { home: eu().home(), acting: eu(), epoch, order: vec![eu()], electorate: None });
        assert_eq!(
            propose_home_command(&keeper.global_view.global, keeper.partition.id(), adopt, test_deadline()).await,
            Ok(None)
        );
        let raise = |family: &GroupStore, horizons: usize| {
            let mut batch = GroupBatch::default();
            for number in 0..horizons {
                let endpoint = EndpointName::parse(&format!("e{number}")).unwrap();
                batch.put_horizon(&TenantId::parse("acme").unwrap(), &endpoint, 7);
            }
            family.write(batch).unwrap();
        };
        raise(keeper.partition.group.store(), PAGE_SIZE + 2);
        raise(replica.group().store(), 1);
        let (mut progress, page) = (BackfillProgress::default(), PAGE_SIZE as u64);
        // One more horizon and the seal, which is a mutation too.
        for (watermark, sealed) in [(page, false), (page + 2, true)] {
            keeper.backfill_page(epoch, 0, &mut progress).await.unwrap();
            let stream = replica.stream(&keeper.stream_id(epoch, 0)).unwrap();
            assert_eq!((stream.watermark, stream.sealed), (watermark, sealed));
        }
        assert_eq!(replica.group().store().horizons().unwrap().len(), PAGE_SIZE + 2);
    }

    #[test]
    fn records_with_large_responses_are_sent_one_by_one() {
        let most = limits::MAX_SHIPMENT_BYTES as u64;
        let fit = |envelopes: &[u64]| fitting_records(envelopes.iter().copied());
        assert_eq!([fit(&[]), fit(&[0, 1, most - 1, 1]), fit(&[2 * most, 1])], [0, 3, 1]);
    }
}
