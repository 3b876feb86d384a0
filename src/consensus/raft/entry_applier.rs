//! Connects the state machine to openraft: passes committed entries to it, and decides when they are written.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt as _};
use openraft::EntryPayload;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine, Snapshot};

use crate::base::ids::RegionName;
use crate::base::platform;
use crate::consensus::peers::TermBoundaries;
use crate::consensus::raft::log_store::GroupLog;
use crate::consensus::raft::recovery::changes_config;
use crate::consensus::raft::snapshot_builder::{FlushBuilder, GroupSnapshot, SnapshotData};
use crate::consensus::raft::snapshot_exports::{Meta, SnapshotExports};
use crate::consensus::raft::snapshot_receiver::ReceivedSnapshot;
use crate::consensus::raft::types::{
    EntryId, LogEntry, LoggedBatch, Members, Replies, StoredMembers, Types, entry_id_from, entry_id_to, members_to,
    stored_members_from,
};
use crate::consensus::state_machine::{ApplyHooks, GroupState, StateMachine};
use crate::storage::codec::CodecError;
use crate::storage::codec::batch::LogOperation;
use crate::storage::store::{GroupStore, StoreError};

/// The state machine of one group, as openraft uses it.
pub(super) struct EntryApplier {
    pub(super) machine: StateMachine,
    log: GroupLog,
    /// The snapshots for followers.
    pub(super) exports: Arc<SnapshotExports>,
    /// The metadata of the state on disk when this process started.
    initial_meta: Meta,
    boundaries: TermBoundaries,
}

/// The replies to applied entries that are not written yet, each with the call that waits for it.
type WaitingReplies = Vec<(Option<ApplyResponder<Types>>, Replies)>;

/// Whether the entry needs a write of its own: its operations read more than single records, and only written ones.
fn needs_own_write(payload: &EntryPayload<LoggedBatch, Members>) -> bool {
    match payload {
        EntryPayload::Normal(logged) => logged.batch.operations.iter().any(LogOperation::needs_own_entry),
        EntryPayload::Blank | EntryPayload::Membership(_) => false,
    }
}

/// Whether this node has to sync the entry before it applies it. After a crash it looks in its own log for the policies and
/// roles that it may have had. And an upgrade or an expansion is recorded in the file `identity`, outside the state.
fn needs_own_sync(entry: &LogEntry) -> bool {
    let EntryPayload::Normal(logged) = &entry.payload else { return false };
    let expands = |operation: &LogOperation| matches!(operation, LogOperation::PrepareExpansion);
    changes_config(entry) || logged.batch.operations.iter().any(expands)
}

/// The metadata of a snapshot of a state.
fn meta_of(state: &GroupState) -> Result<Meta, CodecError> {
    let last_membership = stored_members_from(state.membership.as_deref().cloned())?;
    Ok(Meta { last_log_id: state.applied.as_ref().map(entry_id_from), last_membership })
}

impl EntryApplier {
    pub(super) fn open(
        store: GroupStore,
        hooks: ApplyHooks,
        log: GroupLog,
        region: RegionName,
        boundaries: TermBoundaries,
    ) -> Result<Self, StoreError> {
        let exports = SnapshotExports::new(store.clone());
        let machine = StateMachine::open(store, hooks, region)?;
        let initial_meta = meta_of(machine.state())?;
        if let Some(applied) = initial_meta.last_log_id {
            log.mark_applied(applied.index);
        }
        Ok(Self { machine, log, exports, initial_meta, boundaries })
    }

    /// Whether applied entries have to be marked as committed. The only member of a group commits its whole log at its
    /// start. Before the group runs, entries are applied because they are marked already, and the mark must not go back.
    fn needs_commit_mark(&self) -> bool {
        let members = self.machine.state().membership.as_ref().and_then(|stored| stored.membership.as_ref());
        self.exports.started() && members.is_some_and(|members| members.nodes.len() > 1)
    }

    /// Writes what was applied to memory, and sends the replies. A majority has synced these entries, so no call waits for
    /// this node's own disk.
    async fn write(&mut self, replies: &mut WaitingReplies) -> io::Result<()> {
        if replies.is_empty() {
            return Ok(());
        }
        let applied = self.machine.state().applied;
        if let Some(applied) = applied {
            if !self.log.is_synced(applied.index) {
                self.machine.reader().store().expect_sync(applied.index);
            }
            if self.needs_commit_mark() {
                self.log.mark_committed(applied).await?;
            }
        }
        self.machine.write().map_err(io::Error::other)?;
        let is_proposed_here = replies.last().is_some_and(|(responder, _)| responder.is_some());
        for (responder, replies) in replies.drain(..) {
            if let Some(responder) = responder {
                responder.send(replies);
            }
        }
        if let Some(applied) = applied {
            self.log.mark_applied(applied.index);
        }
        // A leader's batches wait for room before they enter the log. If they waited here, behind a hung disk, their callers
        // would never learn the outcome, although the entries are committed.
        let store = self.machine.reader().store();
        if !store.has_room().map_err(io::Error::other)? && !is_proposed_here {
            store.wait_for_room().await.map_err(io::Error::other)?;
        }
        Ok(())
    }
}

impl RaftStateMachine<Types> for EntryApplier {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = FlushBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<EntryId>, StoredMembers)> {
        let Meta { last_log_id, last_membership } = meta_of(self.machine.state()).map_err(io::Error::other)?;
        Ok((last_log_id, last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let mut replies = WaitingReplies::new();
        while let Some((entry, responder)) = entries.try_next().await? {
            let is_single = needs_own_write(&entry.payload);
            if is_single {
                self.write(&mut replies).await?;
            }
            if needs_own_sync(&entry) {
                self.write(&mut replies).await?;
                self.log.wait_synced(entry.log_id.index).await?;
            }
            let position = entry_id_to(&entry.log_id);
            self.boundaries.observe(self.machine.reader().store().id(), self.machine.state().applied, position);
            let mut reply = Replies::default();
            match &entry.payload {
                EntryPayload::Normal(LoggedBatch { batch, received_at, .. }) => {
                    self.machine.reader().store().read_ahead_for(batch, responder.is_some()).await;
                    reply.0 = self.machine.apply(position, batch, *received_at).map_err(io::Error::other)?;
                }
                EntryPayload::Blank => self.machine.apply_members(position, None).map_err(io::Error::other)?,
                EntryPayload::Membership(members) => {
                    self.machine.apply_members(position, Some(members_to(members))).map_err(io::Error::other)?;
                }
            }
            replies.push((responder, reply));
            if is_single || self.machine.is_write_due() {
                self.write(&mut replies).await?;
            }
        }
        self.write(&mut replies).await
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<FlushBuilder> {
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> FlushBuilder {
        let meta = meta_of(self.machine.state()).unwrap_or_default();
        FlushBuilder { store: self.machine.reader().store().clone(), meta }
    }

    async fn install_snapshot(&mut self, meta: &Meta, snapshot: SnapshotData) -> io::Result<()> {
        let (SnapshotData::Received(arrived), Some(last)) = (snapshot, meta.last_log_id) else {
            return Err(io::Error::new(io::ErrorKind::Unsupported, "only a snapshot from a leader can be installed"));
        };
        let reader = Arc::clone(self.machine.reader());
        let ReceivedSnapshot { received, permits, term_boundaries } = *arrived;
        let purging = Arc::clone(&self.log.purging).lock_owned().await;
        let installed = platform::run_blocking(move || {
            let installed = reader.store().install(received, entry_id_to(&last));
            drop((permits, purging));
            installed.and_then(|()| reader.load())
        });
        let state = installed.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
        if meta_of(&state).map_err(io::Error::other)? != *meta {
            let text = format!("the members in the snapshot up to {last} are not those that the leader sent");
            return Err(io::Error::other(StoreError::Damaged(text)));
        }
        tracing::info!(group = %self.machine.reader().store().id(), %last, "a snapshot is installed");
        self.machine.replace(state).map_err(io::Error::other)?;
        self.boundaries.extend(self.machine.reader().store().id(), &term_boundaries);
        self.log.mark_applied(last.index);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<GroupSnapshot>> {
        if !self.exports.started() {
            // openraft asks at its start up to which entry the state is durable.
            let meta = self.initial_meta.clone();
            return Ok(meta.last_log_id.is_some().then_some(Snapshot { meta, snapshot: SnapshotData::Flushed }));
        }
        let outgoing = self.exports.current(self.log.purged_index()).await.map_err(io::Error::other)?;
        Ok(outgoing.map(|data| Snapshot { meta: data.meta().clone(), snapshot: SnapshotData::Outgoing(data) }))
    }
}
