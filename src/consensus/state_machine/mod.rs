//! The replicated state machine of a group: decides committed operations, writes what they change, and publishes the
//! state for readers.
//!
//! [`StateMachine::apply`] decides the operations of an entry with the functions of `reservation`, `multi_region` and
//! `cluster_config`, and collects the changes. [`StateMachine::write`] writes the changes of one or more entries in one
//! batch, with the position of the last entry.
//!
//! | files | subject |
//! |---|---|
//! | `key_operations`, `sweep`, `clock_jumps` | commands on keys, imports; removal of expired records, and its delay after a jump of the clock |
//! | `rewrites` | encrypts or erases stored payloads |
//! | `votes` | votes on registered keys, and the check of their grants |
//! | `config_operations`, `global_operations` | cluster configuration, audit and traffic; commands of a global group |
//! | `group_state`, `regional_home` | the state besides records; a home with its epochs and streams |
//! | `state_reader` | the applied state, for readers |
//! | `record_cache`, `usage_delta` | records of recent commands; the usage of keys |
//! | `outcome_feed` | recent outcomes of keys, for callers that watch them |
//! | `invariants` | the report of a broken invariant |
//! | `apply_hooks` | callbacks for changed keys |
//!
//! Deliberately absent: consensus. `raft` says which entries are committed, and when they may be written.

mod apply_hooks;
mod clock_jumps;
mod config_operations;
mod early_marks;
mod global_operations;
mod group_state;
mod invariants;
mod key_operations;
mod outcome_feed;
mod record_cache;
mod regional_home;
mod rewrites;
mod state_reader;
mod sweep;
mod term_starts;
mod usage_delta;
mod votes;

use std::sync::Arc;
use std::time::Duration;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::RegionName;
use crate::base::limits;
use crate::base::telemetry::metrics;
use crate::base::time::{LogTime, advance, next_lead};
use crate::consensus::state_machine::record_cache::RecordCache;
use crate::consensus::state_machine::usage_delta::UsageDelta;
use crate::rules::cluster_config;
use crate::rules::cluster_config::audit::AuditAction;
use crate::rules::multi_region;
use crate::rules::multi_region::regional_epoch::EpochReply;
use crate::rules::reservation::invariants::Invariant;
use crate::rules::reservation::{KeyReply, decide};
use crate::storage::codec::batch::{Batch, LogOperation};
use crate::storage::codec::pb;
use crate::storage::store::{GroupBatch, GroupStore, StoreError};

pub(crate) use apply_hooks::{ApplyHooks, ChangedKey};
pub(crate) use group_state::GlobalHomes;
pub(crate) use group_state::GroupState;
pub(crate) use invariants::{report_broken, require_invariant};
pub(crate) use outcome_feed::{OutcomeFeed, PositionGone};
pub(crate) use regional_home::RegionalHome;
pub(crate) use state_reader::StateReader;

/// A run of entries is written after this many bytes, so that the first replies do not wait for the last.
const CHUNK_BYTES: usize = 1024 * 1024;
/// Bytes of the rows that an operation with a small response writes.
const USUAL_OPERATION_BYTES: usize = 1024;

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationReply {
    /// The reply to a command on a key.
    Key(KeyReply),
    /// The result of a sweep.
    Swept {
        /// The number of removed records.
        removed: u32,
        /// How long the sweep took on this node. The partition's other calls waited for as long.
        took: Duration,
    },
    /// The decision on a change of the cluster configuration.
    Config(cluster_config::ConfigReply),
    /// The decision of a global group.
    Global(multi_region::GlobalReply),
    /// The decision on an epoch in this region.
    Epoch(EpochReply),
    /// The decision on a key has broken an invariant. The proposer gets a failure.
    Broken(Invariant),
    /// The operation has no result.
    Done,
}

/// The state machine of one group.
pub(crate) struct StateMachine {
    store: GroupStore,
    state: GroupState,
    /// The leader's clock in the entry that is being applied, if that is dated.
    clock: Option<LogTime>,
    reader: Arc<StateReader>,
    unwritten: Unwritten,
    record_cache: RecordCache,
    hooks: ApplyHooks,
    /// This node's region, which is part of the ids of its streams.
    region: RegionName,
}

/// Changes that are not written yet.
#[derive(Default)]
struct Unwritten {
    batch: GroupBatch,
    usage: UsageDelta,
    changes: Vec<ChangedKey>,
    /// Whether the batch has configuration rows that a former single-region cluster handed over.
    has_config_rows: bool,
    /// The index of the entry that is being applied.
    entry_index: u64,
    /// The number of operations, and when the first was applied.
    operations: usize,
    started_at: Option<Monotonic>,
}

impl StateMachine {
    /// Loads the state of a group. Blocks on the disk. `region` is this node's region.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn open(store: GroupStore, hooks: ApplyHooks, region: RegionName) -> Result<Self, StoreError> {
        let reader = Arc::new(StateReader::open(store.clone())?);
        let state = GroupState::clone(&reader.state());
        let (unwritten, record_cache) = (Unwritten::default(), RecordCache::default());
        Ok(Self { store, state, clock: None, reader, unwritten, record_cache, hooks, region })
    }

    /// The state with all applied entries, written or not.
    #[must_use]
    pub(crate) const fn state(&self) -> &GroupState {
        &self.state
    }

    /// The written state, for readers.
    #[must_use]
    pub(crate) const fn reader(&self) -> &Arc<StateReader> {
        &self.reader
    }

    /// Applies the operations of a committed entry and returns their replies, which may be sent once the changes are
    /// written. `received_at` is when this process received the entry.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn apply(
        &mut self,
        position: pb::LogId,
        batch: &Batch,
        received_at: Monotonic,
    ) -> Result<Vec<OperationReply>, StoreError> {
        let log_time = self.state.log_time;
        self.unwritten.entry_index = position.index;
        self.unwritten.started_at.get_or_insert_with(clock::monotonic);
        self.unwritten.operations = self.unwritten.operations.saturating_add(batch.operations.len());
        self.clock = batch.is_dated.then_some(LogTime::from_unix_ms(batch.clock_unix_ms));
        if batch.is_dated {
            self.state.term_starts.add(position, batch.clock_unix_ms);
        }
        let is_accepted = batch.clock_unix_ms <= self.state.accepted_clock_unix_ms;
        let advanced = advance(self.state.log_time, batch.clock_unix_ms, self.state.clock_lead_ms, is_accepted);
        (self.state.log_time, self.state.clock_held) = (advanced.to, advanced.is_clock_ahead);
        if !advanced.is_clock_ahead {
            self.state.clock_lead_ms = 0;
        } else if batch.operations.contains(&LogOperation::FollowElapsedTime) {
            self.state.clock_lead_ms = next_lead(self.state.clock_lead_ms, advanced.to, batch.clock_unix_ms);
        }
        self.unwritten.batch.reserve(batch.operations.len().saturating_mul(USUAL_OPERATION_BYTES));
        self.unwritten.changes.reserve(batch.operations.len());
        let mut replies = Vec::with_capacity(batch.operations.len());
        for operation in &batch.operations {
            replies.push(self.apply_operation(operation, received_at)?);
        }
        require_invariant(self.store.id(), self.state.log_time >= log_time, "log time never goes back")?;
        self.set_applied(position)?;
        Ok(replies)
    }

    /// Applies a committed entry without operations, which may set new members.
    ///
    /// # Errors
    /// If the entry is not the next one.
    pub(crate) fn apply_members(
        &mut self,
        position: pb::LogId,
        members: Option<pb::Membership>,
    ) -> Result<(), StoreError> {
        if members.is_some() {
            self.state.membership =
                Some(Arc::new(pb::StoredMembership { log_id: Some(position), membership: members }));
        }
        self.set_applied(position)
    }

    /// The time of the entry that is being applied, for people.
    fn date(&self) -> LogTime {
        self.clock.unwrap_or(self.state.log_time)
    }

    fn set_applied(&mut self, position: pb::LogId) -> Result<(), StoreError> {
        // A replica that applied an entry twice would differ from the others for good.
        let is_later = self.state.applied.is_none_or(|last| last.index < position.index && last.term <= position.term);
        require_invariant(self.store.id(), is_later, "entries are applied in order, each once")?;
        self.state.applied = Some(position);
        self.reader.early_marks.add(position.index, self.state.log_time);
        Ok(())
    }

    fn apply_operation(
        &mut self,
        operation: &LogOperation,
        received_at: Monotonic,
    ) -> Result<OperationReply, StoreError> {
        match operation {
            // The global group decides on these since the cluster was expanded. `Done` means that nothing was changed.
            LogOperation::Config(_) | LogOperation::RotateClusterKey { .. } | LogOperation::Traffic(_)
                if !self.state.founders.is_empty() => {}
            LogOperation::Key(operation) => return self.apply_key(operation, decide),
            LogOperation::Sweep { limit, from, settled } => return self.apply_sweep(*limit, *from, settled),
            LogOperation::Tick | LogOperation::FollowElapsedTime => {}
            LogOperation::AcceptClock { up_to_unix_ms, delays_expiry, signature } => {
                let up_to = LogTime::from_unix_ms(*up_to_unix_ms);
                if *delays_expiry {
                    let last_deadline = self.last_deadline()?;
                    self.state.clock_jumps.add(self.state.log_time, up_to, last_deadline);
                }
                let accepted = self.state.accepted_clock_unix_ms.max(*up_to_unix_ms);
                self.state.accepted_clock_unix_ms = accepted;
                self.state.log_time = self.state.log_time.max(up_to);
                (self.state.clock_held, self.state.clock_lead_ms) = (false, 0);
                let target = format!("log time {accepted}");
                self.audit(signature.as_ref(), AuditAction::AcceptClock, target, String::new());
            }
            LogOperation::Open { home, epoch, incarnation, hides_until } => {
                self.state.home_mut(home).open_single_region(*epoch, *incarnation, *hides_until);
            }
            LogOperation::RotateClusterKey { key_id, secret, signature } => {
                self.state.rotate_cluster_key(*key_id, secret);
                let target = format!("cluster key {key_id}");
                self.audit(signature.as_ref(), AuditAction::RotateClusterKey, target, String::new());
            }
            LogOperation::Config(command) => return Ok(OperationReply::Config(self.apply_config(command))),
            LogOperation::Global(operation) => {
                return self.apply_global(operation, received_at).map(OperationReply::Global);
            }
            LogOperation::Epoch { home, command } => {
                let known = self.state.home_mut(home);
                let reply = known.apply(home, &self.region, *command, &mut self.unwritten.batch);
                return Ok(OperationReply::Epoch(reply));
            }
            LogOperation::TruncateOutbox { home, epoch, up_to } => {
                self.state.home_mut(home).truncate_outbox(home, *epoch, *up_to, &mut self.unwritten.batch);
            }
            LogOperation::Import(operation) => return self.apply_import(operation),
            LogOperation::PrepareExpansion => self.state.set_founders(),
            LogOperation::CopyConfig(rows) => self.copy_config(rows),
            LogOperation::ForgetKeyring => self.forget_keyring(),
            LogOperation::Traffic(report) => self.apply_traffic(report)?,
            LogOperation::Rewrite(rewrites) => rewrites.iter().try_for_each(|rewrite| self.apply_rewrite(rewrite))?,
            LogOperation::Registration(command) => return self.apply_registration(command),
        }
        Ok(OperationReply::Done)
    }

    /// Whether so much was applied that it should be written before the next entry.
    #[must_use]
    pub(crate) fn is_write_due(&self) -> bool {
        self.unwritten.batch.bytes() > CHUNK_BYTES || self.unwritten.changes.len() > limits::MAX_BATCH_OPERATIONS
    }

    /// Writes everything that was applied, with the position of the last entry, and publishes the new state.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn write(&mut self) -> Result<(), StoreError> {
        let Unwritten { mut batch, usage, changes, has_config_rows, entry_index: _, operations, started_at } =
            std::mem::take(&mut self.unwritten);
        batch.put_state(|bytes| self.state.encode_to(bytes));
        self.reader.change_usages(|totals| usage.add_to(totals, &mut batch));
        self.reader.change_held(batch.take_held());
        (self.hooks.before)(&changes);
        self.store.write_without_stall(batch)?;
        if has_config_rows {
            self.state.cluster_config = Arc::new(self.store.cluster_config()?);
        }
        self.reader.publish(self.state.clone());
        self.reader.feed().publish(self.state.position());
        (self.hooks.after)(&changes);
        self.record_cache.evict_after_write();
        if let Some(started_at) = started_at {
            metrics::count_applied(operations, clock::monotonic().since(started_at));
        }
        Ok(())
    }

    /// Continues from a state that was loaded after a snapshot had replaced the stored one.
    ///
    /// # Errors
    /// If it is older than the applied one.
    pub(crate) fn replace(&mut self, state: GroupState) -> Result<(), StoreError> {
        let is_later = state.position() >= self.state.position() && state.log_time >= self.state.log_time;
        require_invariant(self.store.id(), is_later, "a snapshot never takes the state back")?;
        self.state = state;
        // The cached records belong to the replaced state.
        self.record_cache = RecordCache::default();
        self.reader.set_sweep_position(LogTime::default());
        self.reader.publish(self.state.clone());
        (self.hooks.state_replaced)();
        Ok(())
    }
}
