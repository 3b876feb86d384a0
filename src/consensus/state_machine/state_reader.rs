//! The applied state, for readers on any thread: that of the last written batch.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use super::early_marks::EarlyMarks;
use crate::base::clock;
use crate::base::ids::{EndpointName, Epoch, RecordKey};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::consensus::state_machine::group_state::GroupState;
use crate::consensus::state_machine::outcome_feed::OutcomeFeed;
use crate::rules::cluster_config::usage::{PartitionUsage, Usage};
use crate::rules::multi_region::vote_table::VoteTable;
use crate::rules::reservation::command::KeyFacts;
use crate::rules::reservation::held::{HeldChange, HeldEndpoint, HeldKeys, Waiting};
use crate::rules::reservation::{KeyCommand, KeyContext, KeyReply, Record, decide};
use crate::storage::store::{GroupBatch, GroupStore, StoreError};

/// The applied state of a group.
pub(crate) struct StateReader {
    store: GroupStore,
    state: RwLock<Arc<GroupState>>,
    usages: RwLock<PartitionUsage>,
    held: RwLock<HeldKeys>,
    /// Changes as entries are applied, so it may be ahead of the written state.
    votes: RwLock<VoteTable>,
    /// The expiry time from which the next sweep continues, in milliseconds since the Unix epoch. Sweeps since the
    /// start have removed or kept everything before it, and no new record expires there.
    sweep_position: AtomicU64,
    feed: OutcomeFeed,
    pub(in crate::consensus) early_marks: EarlyMarks,
}

/// The facts that a key itself contains.
pub(super) fn key_facts(key: &RecordKey) -> KeyFacts {
    KeyFacts { mint_epoch: Epoch(key.key.mint_epoch()), time_ms: key.time_ms() }
}

impl StateReader {
    pub(crate) fn open(store: GroupStore) -> Result<Self, StoreError> {
        let feed = OutcomeFeed::new(limits::OUTCOME_FEED_BYTES / usize::from(store.partition_count().get().get()));
        let (state, usages, sweep_position) = (RwLock::default(), RwLock::default(), AtomicU64::default());
        let (held, votes, early_marks) = (RwLock::default(), RwLock::default(), EarlyMarks::default());
        let mut reader = Self { store, state, usages, held, votes, sweep_position, feed, early_marks };
        reader.publish(reader.load()?);
        reader.early_marks = EarlyMarks::starting_at(reader.state().position().saturating_add(1));
        Ok(reader)
    }

    /// Loads the state from the store. If the program that wrote it did not count the usage of keys or index unfinished
    /// ones, does that from all records, and writes the result together with the state that marks it as done. Blocks on
    /// the disk, for long if there are many records.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn load(&self) -> Result<GroupState, StoreError> {
        let stored = self.store.state()?;
        let (is_counted, is_indexed) =
            stored.as_ref().map_or((true, true), |stored| (stored.usage_counted, stored.unfinished_indexed));
        let published = self.state();
        let mut state = GroupState {
            cluster_config: Arc::new(self.store.cluster_config()?),
            global_homes: Arc::clone(&published.global_homes),
            renewals: Arc::clone(&published.renewals),
            ..GroupState::from_message(stored.unwrap_or_default())?
        };
        for (name, home) in self.store.global().homes()? {
            state.put_global_home(name, home, clock::monotonic());
        }
        let usages = if is_counted { self.store.usages()? } else { self.store.count_usages()? };
        let mut batch = GroupBatch::default();
        if !is_counted {
            replace_usages(&self.store, &usages, &mut batch)?;
        }
        if !is_indexed {
            self.store.rebuild_unfinished_index(&mut batch)?;
        }
        if !is_counted || !is_indexed {
            batch.put_state(|bytes| state.encode_to(bytes));
            self.store.write(batch)?;
        }
        self.change_usages(|known| *known = usages);
        *self.held.write().unwrap_or_else(PoisonError::into_inner) = self.store.count_held()?;
        let votes = VoteTable::new(self.store.votes()?, state.vote_floor);
        self.change_votes(|known| *known = votes);
        self.feed.restart(state.position());
        Ok(state)
    }

    pub(super) fn publish(&self, state: GroupState) {
        *self.state.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(state);
    }

    /// The state without the records.
    #[must_use]
    pub(crate) fn state(&self) -> Arc<GroupState> {
        Arc::clone(&self.state.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// The column family with the group's records and envelopes.
    #[must_use]
    pub(crate) const fn store(&self) -> &GroupStore {
        &self.store
    }

    /// The recent outcomes of the group's keys. Empty in a global group.
    #[must_use]
    pub(crate) const fn feed(&self) -> &OutcomeFeed {
        &self.feed
    }

    /// Reads the usage of keys.
    pub(crate) fn usages<T>(&self, read: impl FnOnce(&PartitionUsage) -> T) -> T {
        read(&self.usages.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Changes the usage of keys.
    pub(super) fn change_usages(&self, change: impl FnOnce(&mut PartitionUsage)) {
        change(&mut self.usages.write().unwrap_or_else(PoisonError::into_inner));
    }

    /// The waiting keys of each endpoint.
    pub(crate) fn held_endpoints(&self, waiting: Waiting, before: Option<LogTime>) -> Vec<HeldEndpoint> {
        self.held.read().unwrap_or_else(PoisonError::into_inner).endpoints(waiting, before).collect()
    }

    pub(super) fn change_held(&self, changes: Vec<HeldChange>) {
        if !changes.is_empty() {
            let mut held = self.held.write().unwrap_or_else(PoisonError::into_inner);
            changes.into_iter().for_each(|change| held.apply(change));
        }
    }

    /// Reads the region's votes.
    pub(crate) fn votes<T>(&self, read: impl FnOnce(&VoteTable) -> T) -> T {
        read(&self.votes.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Changes the region's votes.
    pub(super) fn change_votes<T>(&self, change: impl FnOnce(&mut VoteTable) -> T) -> T {
        change(&mut self.votes.write().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the reply that a command would get now, from the applied state alone. `None` if the command would change
    /// the record: then it has to be proposed.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn preview(
        &self,
        key: &RecordKey,
        endpoint: &EndpointName,
        record: Option<&Record>,
        command: &KeyCommand,
    ) -> Result<Option<KeyReply>, StoreError> {
        let facts = key_facts(key);
        let horizon_ms = match (record, facts.time_ms) {
            (None, Some(_)) => self.store.horizon(&key.tenant, endpoint)?,
            (Some(_), _) | (None, None) => None,
        };
        let (open_epoch, now) = (Some(command.epoch), self.state().log_time);
        let context = KeyContext { open_epoch, next_position: 0, now, clock: None, key: facts, horizon_ms };
        let decision = decide(record, command, &context);
        Ok(decision.record.is_none().then_some(decision.reply))
    }

    /// The expiry time from which the next sweep continues.
    #[must_use]
    pub(crate) fn sweep_position(&self) -> LogTime {
        LogTime::from_unix_ms(self.sweep_position.load(Ordering::Relaxed))
    }

    /// Changes the expiry time from which the next sweep continues. At 0, it checks again the records that earlier
    /// sweeps kept.
    pub(crate) fn set_sweep_position(&self, next: LogTime) {
        self.sweep_position.store(next.unix_ms(), Ordering::Relaxed);
    }
}

/// Adds newly counted totals to a batch, and removes those of an earlier count.
fn replace_usages(store: &GroupStore, usages: &PartitionUsage, batch: &mut GroupBatch) -> Result<(), StoreError> {
    for (tenant, endpoint, _) in store.usages()?.all() {
        batch.put_usage(tenant, endpoint, Usage::default());
    }
    for (tenant, endpoint, usage) in usages.all() {
        batch.put_usage(tenant, endpoint, usage);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{FencingToken, FingerprintMethod, GroupId, IdempotencyKey, PartitionCount, TenantId};
    use crate::rules::policy::Severity;
    use crate::rules::reservation::record::{Attempt, Phase};
    use crate::storage::codec::keys::KeyedRows;
    use crate::storage::codec::{self, pb};
    use crate::storage::store::{Store, StoreSettings};

    fn key(name: &str) -> RecordKey {
        RecordKey { tenant: TenantId::parse("acme").unwrap(), key: IdempotencyKey::parse(name).unwrap() }
    }

    fn record(phase: Phase) -> Record {
        let token = FencingToken { epoch: Epoch::FIRST, sequence: 1 };
        let fingerprint = FingerprintMethod::OPAQUE.fingerprint([1].into());
        let attempt = Attempt { token, number: 1, fingerprint, nonce: None, flagged: false, phase };
        Record::with_attempts(EndpointName::parse("pay").unwrap(), Severity::High.terms(), vec![attempt])
    }

    #[test]
    fn the_index_is_built_again_after_a_program_that_did_not_maintain_it() {
        let dir = tempfile::tempdir().unwrap();
        let settings = StoreSettings { block_cache_bytes: 1 << 20, write_buffer_bytes: 4 << 20 };
        let identity = pb::Identity { cluster_id: "c".to_owned(), partitions: 1, ..pb::Identity::default() };
        let (store, _) = Store::open(dir.path(), &settings, PartitionCount::new(1).unwrap(), identity).unwrap();
        let group = store.group(GroupId(0));
        let indexed = || {
            let rows = group.tenant_rows(KeyedRows::Unfinished, (&key("a").tenant, ""), 9).unwrap();
            rows.into_iter().map(|(key, _)| key).collect::<Vec<_>>()
        };
        let mut batch = GroupBatch::default();
        let (lapsed, released) = (record(Phase::Lapsed), record(Phase::Released));
        batch.put_record(&key("kept"), None, &lapsed);
        batch.put_record(&key("stale"), None, &lapsed);
        // With itself as its predecessor, a record is written without a change of the index.
        batch.put_record(&key("stale"), Some(&released), &released);
        batch.put_record(&key("lacking"), Some(&lapsed), &lapsed);
        let unmarked = pb::GroupState { usage_counted: true, ..pb::GroupState::default() };
        batch.put_state(|bytes| codec::encode_message_to(&unmarked, bytes));
        group.write(batch).unwrap();
        assert_eq!(indexed(), [key("kept"), key("stale")]);

        StateReader::open(group.clone()).unwrap();
        assert_eq!(indexed(), [key("kept"), key("lacking")]);
        assert!(group.state().unwrap().unwrap().unfinished_indexed, "so the next start does not build it again");

        let mut batch = GroupBatch::default();
        batch.remove_record(&key("kept"), &lapsed);
        batch.put_record(&key("lacking"), Some(&lapsed), &released);
        group.write(batch).unwrap();
        assert_eq!(indexed(), []);
    }
}
