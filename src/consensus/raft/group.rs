//! The Raft group of one partition on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::{Config, Raft, SnapshotPolicy};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;

use crate::base::clock::{self, BEAT, Monotonic};
use crate::base::ids::{EndpointName, Epoch, GroupId, HomeId, PartitionId, RecordKey, RegionName};
use crate::base::platform;
use crate::base::time::LogTime;
use crate::consensus::peers::Peers;
use crate::consensus::raft::apply_lag::ApplyLag;
use crate::consensus::raft::batcher::Batcher;
use crate::consensus::raft::entry_applier::EntryApplier;
use crate::consensus::raft::gathering;
use crate::consensus::raft::leadership::Leadership;
use crate::consensus::raft::linearizable_reads::LinearizableReads;
use crate::consensus::raft::log_compaction::CompactionProgress;
use crate::consensus::raft::log_retention::LogRetention;
use crate::consensus::raft::log_store::{GroupLog, LogBounds};
use crate::consensus::raft::members;
use crate::consensus::raft::network::NetworkFactory;
use crate::consensus::raft::recovery::Recovery;
use crate::consensus::raft::snapshot_exports::SnapshotExports;
use crate::consensus::raft::types::{Address, EntryId, NodeId, Types, entry_id_from};
use crate::consensus::raft::{LogHandle, ProposeError, Urgency};
use crate::consensus::state_machine::{ApplyHooks, GlobalHomes, GroupState, OperationReply, OutcomeFeed, StateReader};
use crate::rules::cluster_config;
use crate::rules::cluster_config::usage::PartitionUsage;
use crate::rules::multi_region::regional_epoch::RegionalHomeState;
use crate::rules::multi_region::state::EarlierEpochs;
use crate::rules::multi_region::vote_table::VoteTable;
use crate::rules::reservation::held::{HeldEndpoint, Waiting};
use crate::rules::reservation::{KeyCommand, KeyReply, Record};
use crate::storage::codec::batch::LogOperation;
use crate::storage::codec::pb;
use crate::storage::store::{GroupStore, StoreError};

/// Log entries that openraft keeps after a snapshot: all, because `log_compaction` decides by bytes what is purged.
const KEPT_ENTRIES: u64 = u64::MAX;

/// Heartbeat and election timeouts, in milliseconds. A leader whose node is down is replaced sooner, by `early_election`.
struct RaftTimeouts {
    /// How long openraft waits for the reply to a heartbeat. `timers` decides when one is sent.
    heartbeat_ms: u64,
    /// The minimum and maximum time that a follower waits before an election. The wait begins when the leader's lease
    /// has expired, which is the maximum after the last message from the leader.
    election_ms: (u64, u64),
}

/// Within a region, an election starts after 2 to 2.4 s.
const REGIONAL_TIMEOUTS: RaftTimeouts = RaftTimeouts { heartbeat_ms: 250, election_ms: (800, 1_200) };
/// Between regions, it starts after 2.5 to 2.8 s. A vote has to be answered within the minimum, which bounds the round trip.
const GLOBAL_TIMEOUTS: RaftTimeouts = RaftTimeouts { heartbeat_ms: 300, election_ms: (1_100, 1_400) };
/// A follower that has acknowledged a message of the last half beat gets no heartbeat, in milliseconds.
const FRESH_ACK_MS: u64 = 125;
/// Maximum number of log entries in one message to a follower. The limit on bytes is usually reached first.
const MESSAGE_ENTRIES: u64 = 1_000;
/// Timeout for sending and installing a snapshot, in milliseconds.
const SNAPSHOT_MS: u64 = 30 * 60_000;
/// Backoff for a peer that cannot be reached. A restarted node is contacted again after half a second at the latest.
const BACKOFF: &str = "50ms 100ms 200ms ...500ms";

/// Settings of a group.
#[derive(Clone, Debug)]
pub struct GroupSettings {
    /// This node.
    pub node_id: NodeId,
    /// The cluster's id.
    pub cluster_id: String,
    /// This node's region.
    pub region: RegionName,
    /// The initial voters, this node among them. If empty, the node waits until it is added to the group.
    pub founders: BTreeMap<NodeId, Address>,
    /// Free bytes on the data disk below which no new grant is made.
    pub min_free_disk_bytes: u64,
}

/// The members of a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The voters. During a membership change, those of both configurations.
    pub voters: BTreeSet<NodeId>,
    /// Those of them that the change adds. Until its end is committed, the group may need a majority without them too.
    pub joining: BTreeSet<NodeId>,
    /// All members, voters and learners.
    pub nodes: BTreeMap<NodeId, Address>,
    /// Whether a membership change is in progress.
    pub changing: bool,
}

/// The Raft group of one partition. Cheap to clone.
#[derive(Clone)]
pub struct Group {
    id: GroupId,
    pub(super) raft: Raft<Types, EntryApplier>,
    pub(super) batcher: Batcher,
    pub(super) peers: Arc<Peers>,
    applied: Arc<StateReader>,
    pub(super) compaction: Arc<CompactionProgress>,
    pub(super) retention: Arc<LogRetention>,
    pub(super) exports: Arc<SnapshotExports>,
    receive_permits: Arc<Semaphore>,
    stop_reason: Arc<OnceLock<String>>,
    stop_notify: Arc<Notify>,
    pub(super) log: GroupLog,
    reads: LinearizableReads,
    recovery: Arc<Recovery>,
    apply_lag: Arc<Mutex<ApplyLag>>,
    pub(super) leadership: watch::Receiver<Leadership>,
    /// The term and the node of the last leader whose entries arrived while this node still knew an earlier one.
    pub(super) successor: watch::Sender<(u64, NodeId)>,
    pub(super) membership: watch::Receiver<Membership>,
}

/// The positions of a group's log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogProgress {
    /// The Raft term.
    pub term: u64,
    /// The last entry.
    pub last_log_index: u64,
    /// The last applied entry.
    pub applied_index: u64,
    /// The last entry that a snapshot covers.
    pub snapshot_index: u64,
    /// The last purged entry.
    pub purged_index: u64,
}

fn disk_error(error: impl std::fmt::Display) -> StoreError {
    StoreError::Disk(error.to_string())
}

fn config(id: GroupId, settings: &GroupSettings) -> Config {
    let RaftTimeouts { heartbeat_ms, election_ms } = if id.is_global() { GLOBAL_TIMEOUTS } else { REGIONAL_TIMEOUTS };
    Config {
        cluster_name: format!("{}/{id}", settings.cluster_id),
        heartbeat_interval: heartbeat_ms,
        heartbeat_min_interval: Some(FRESH_ACK_MS),
        election_timeout_min: election_ms.0,
        election_timeout_max: election_ms.1,
        max_payload_entries: MESSAGE_ENTRIES,
        install_snapshot_timeout: SNAPSHOT_MS,
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: KEPT_ENTRIES,
        backoff: Some(BACKOFF.to_owned()),
        // `timers` sends the heartbeats.
        enable_tick: false,
        enable_pre_vote: Some(true),
        // A leader that has restarted may be behind in its other groups, so it resigns and does not campaign.
        enable_leader_restore: Some(false),
        ..Config::default()
    }
}

impl Group {
    /// [`Group::start`], while other groups add their tasks to the same set.
    pub(super) async fn start_beside_others(
        id: GroupId,
        settings: &GroupSettings,
        store: GroupStore,
        log: LogHandle,
        hooks: ApplyHooks,
        peers: Arc<Peers>,
        tasks: &Mutex<&mut JoinSet<()>>,
    ) -> Result<Self, StoreError> {
        let tasks = || tasks.lock().unwrap_or_else(PoisonError::into_inner);
        let stored_bounds = LogBounds::read(id, &log.store)?;
        let log = GroupLog::open(id, log, store.synced_log_end().clone())?;
        let was_clean = store.was_clean();
        let boundaries = peers.runs().term_boundaries.clone();
        // Before the group, which may have gigabytes of its log to apply again.
        tasks().spawn(store.clone().write_back_continually().boxed());
        let applier = EntryApplier::open(store, hooks, log.clone(), settings.region.clone(), boundaries)?;
        let (applied, exports) = (Arc::clone(applier.machine.reader()), Arc::clone(&applier.exports));
        stored_bounds.check_applied(id, applied.state().applied.as_ref().map(entry_id_from))?;
        let last = log.log_bounds().last;
        let config = Arc::new(config(id, settings).validate().map_err(disk_error)?);
        let led = log.vote().filter(|vote| vote.committed && vote.leader_id.node_id == settings.node_id);
        let (appended_bytes, _, _) = log.bytes(0);
        let retention = Arc::new(LogRetention::new(settings.min_free_disk_bytes, appended_bytes));
        let network = NetworkFactory::new(id, Arc::clone(&peers), Arc::clone(&retention));
        // After a crash, `build` applies the log since the last flush. In the caller's task, all groups would share one
        // core for that. On the runtime's threads, it would stall the groups that run already, and could fail `/livez`.
        let building = Raft::build(settings.node_id, config, network, log.clone(), applier).boxed();
        let raft = platform::run_blocking_future(building).await.map_err(disk_error)?.map_err(disk_error)?;
        raft.run();
        let recovery = Recovery::new(was_clean, &log, last, applied.state().position());
        exports.start();
        let (leadership_sender, leadership) = watch::channel(Leadership::default());
        let (batcher, serve) =
            Batcher::new(applied.store().clone(), raft.clone(), Arc::clone(&peers), leadership.clone());
        tasks().spawn(serve.boxed());
        let (reads, serve) = LinearizableReads::new(batcher.clone());
        tasks().spawn(serve.boxed());
        let (membership_sender, membership) = watch::channel(Membership::default());
        let (successor, received) = watch::channel((0, 0));
        let senders = (leadership_sender, membership_sender);
        tasks().spawn(members::publish_changes(id, raft.clone(), Arc::clone(&peers), received, senders).boxed());
        let stops: Arc<Notify> = Arc::default();
        tasks().spawn(shutdown_on_stop(raft.clone(), Arc::clone(&stops)).boxed());
        let group = Self {
            id,
            raft,
            batcher,
            peers,
            applied,
            compaction: Arc::default(),
            retention,
            exports,
            receive_permits: Arc::new(Semaphore::new(1)),
            stop_reason: Arc::default(),
            stop_notify: stops,
            log,
            reads,
            recovery: Arc::new(recovery),
            apply_lag: Arc::default(),
            leadership,
            successor,
            membership,
        };
        tasks().spawn(group.clone().replace_lost_leaders().boxed());
        tasks().spawn(group.clone().send_heartbeats().boxed());
        if let Some(led) = led {
            tasks().spawn(group.clone().resign(led).boxed());
        }
        group.initialize(&settings.founders).await?;
        if group.raft.voter_ids().eq([settings.node_id]) && !group.raft.is_leader() {
            // A sole voter leads without waiting for an election timeout.
            group.raft.trigger().elect(false).await.map_err(disk_error)?;
        }
        Ok(group)
    }

    /// Initializes the group with these voters, unless it is initialized already or `founders` is empty.
    ///
    /// # Errors
    /// If openraft refuses the voters.
    pub async fn initialize(&self, founders: &BTreeMap<NodeId, Address>) -> Result<(), StoreError> {
        if !founders.is_empty() && !self.raft.is_initialized().await.map_err(disk_error)? {
            let founders: BTreeMap<_, _> = founders.iter().map(|(id, at)| (*id, Arc::new(at.clone()))).collect();
            self.raft.initialize(founders).await.map_err(disk_error)?;
        }
        Ok(())
    }

    /// Whether everything is applied that this node had applied before it started.
    #[must_use]
    pub(crate) fn is_recovered(&self) -> bool {
        self.recovery.is_over(|| self.applied())
    }

    /// The same for the cluster configuration alone. Few entries change it, and a node that is behind or has no
    /// majority may wait hours for its next entry.
    #[must_use]
    pub(crate) fn is_config_recovered(&self) -> bool {
        !self.recovery.may_lack_config || self.is_recovered()
    }

    /// Whether this node may have recorded a key's response before it crashed, and has not applied that again yet.
    pub(crate) fn may_have_completed(&self, key: &RecordKey) -> bool {
        self.recovery.may_lack_completion(key) && !self.is_recovered()
    }

    /// Whether this node takes over a second to apply what the leader has committed, as after an absence.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.apply_lag.lock().unwrap_or_else(PoisonError::into_inner).is_behind(self.position())
    }

    /// Records that a leader has announced an entry as committed.
    pub(super) fn observe_commit(&self, index: u64) {
        let mut lag = self.apply_lag.lock().unwrap_or_else(PoisonError::into_inner);
        lag.observe(index, self.position(), clock::monotonic());
    }

    /// Simulates a crash after which no entry is known to be committed yet.
    #[cfg(test)]
    pub(crate) fn simulate_crash(&self) {
        self.recovery.restart();
    }

    /// Linearizable read: returns once the applied state includes every operation that was answered before this call.
    /// Works only on the leader.
    ///
    /// # Errors
    /// If this node does not lead, or no majority answers. Nothing was done.
    pub(crate) async fn confirm_read(&self) -> Result<(), ProposeError> {
        if self.is_sole_voter() { Ok(()) } else { self.reads.confirm().await }
    }

    /// Whether this node is the only voter, so that no other node can lead, and has applied every answered operation:
    /// its own ones before it answered them, and earlier ones because they precede the first entry of its term.
    fn is_sole_voter(&self) -> bool {
        let members = self.membership.borrow();
        let now = self.leader();
        let is_own = |id: pb::LogId| id.term == now.term;
        // A leader that is being removed from the group may not be the remaining voter.
        let is_voter = now.leader.is_some_and(|me| members.voters.contains(&me));
        let is_only = members.voters.len() == 1 && !members.changing && is_voter;
        is_only && now.leads && self.state().applied.is_some_and(is_own)
    }

    /// The index of the last applied entry.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.state().position()
    }

    /// The mark in the position of an applied entry, if it is known.
    pub(crate) fn mark_at(&self, index: u64) -> Option<u8> {
        self.state().mark_at(index, &self.applied.early_marks)
    }

    /// The index of the last entry in this node's log. Unlike that of [`Group::progress`], it is never outdated.
    pub(crate) fn last_index(&self) -> u64 {
        self.log.log_bounds().last.map_or(0, |id| id.index)
    }

    /// Proposes an operation and waits until it is committed and applied.
    ///
    /// # Errors
    /// The type says whether the failure is definite: see [`ProposeError`].
    pub fn propose(&self, operation: LogOperation) -> impl Future<Output = Result<OperationReply, ProposeError>> {
        self.propose_with(operation, Urgency::Immediate)
    }

    /// Like [`Self::propose`], for an operation that may be periodic.
    ///
    /// # Errors
    /// As there.
    pub(crate) async fn propose_with(
        &self,
        operation: LogOperation,
        urgency: Urgency,
    ) -> Result<OperationReply, ProposeError> {
        let not_before = if urgency == Urgency::Periodic { self.gathered_at(&operation) } else { None };
        let outcome = self.batcher.propose(operation, not_before).await;
        if outcome.is_err() {
            self.stop_if_failed();
        }
        match (outcome, self.stop_reason()) {
            // openraft says only that it has stopped.
            (Err(ProposeError::Indefinite(_)), Some(reason)) => Err(ProposeError::Indefinite(reason.to_owned())),
            (Ok(OperationReply::Broken(invariant)), _) => {
                Err(ProposeError::Indefinite(StoreError::Broken(invariant).to_string()))
            }
            (outcome, _) => outcome,
        }
    }

    /// Lets proposals wait for the next multiple of `period`, so that they share an entry, and a sync with other groups.
    /// With zero they wait for nothing.
    pub(crate) fn set_batch_period(&self, period: Duration) {
        self.batcher.set_period(period);
    }

    /// The longest time that a proposal waits for others.
    #[must_use]
    pub(crate) fn batch_period(&self) -> Duration {
        self.batcher.period()
    }

    /// When the operations have arrived that the farthest member sent on the last beat. `None` if they have by now, or if
    /// they take too long to be waited for.
    fn gathered_at(&self, operation: &LogOperation) -> Option<Monotonic> {
        let commit_delay = self.peers.commit_delay().recent(clock::monotonic());
        let way = gathering::arrival(operation, self.round_trip()?, commit_delay)?;
        let left = way.checked_sub(BEAT - clock::until_beat(BEAT))?;
        Some(clock::monotonic().plus(left))
    }

    /// The group's id.
    #[must_use]
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// The partition.
    #[must_use]
    pub fn partition(&self) -> PartitionId {
        self.id.partition()
    }

    /// A key's record in the applied state.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub fn record(&self, key: &RecordKey) -> Result<Option<Record>, StoreError> {
        self.store().record(key)
    }

    /// The column family with the group's records and envelopes.
    #[must_use]
    pub fn store(&self) -> &GroupStore {
        self.applied.store()
    }

    /// The applied group state without the records.
    #[must_use]
    pub fn state(&self) -> Arc<GroupState> {
        self.applied.state()
    }

    /// The applied cluster configuration, which partition 0 stores.
    #[must_use]
    pub fn cluster_config(&self) -> Arc<cluster_config::ClusterConfig> {
        Arc::clone(&self.state().cluster_config)
    }

    /// The recent outcomes of the group's keys.
    #[must_use]
    pub(crate) fn feed(&self) -> &OutcomeFeed {
        self.applied.feed()
    }

    /// Reads the applied usage of keys.
    pub(crate) fn usages<T>(&self, read: impl FnOnce(&PartitionUsage) -> T) -> T {
        self.applied.usages(read)
    }

    /// The waiting keys of each endpoint.
    pub(crate) fn held_endpoints(&self, waiting: Waiting, before: Option<LogTime>) -> Vec<HeldEndpoint> {
        self.applied.held_endpoints(waiting, before)
    }

    /// Reads the applied votes of a regional group.
    pub fn votes<T>(&self, read: impl FnOnce(&VoteTable) -> T) -> T {
        self.applied.votes(read)
    }

    /// The applied homes of a global group.
    #[must_use]
    pub fn homes(&self) -> Arc<GlobalHomes> {
        Arc::clone(&self.state().global_homes)
    }

    /// When this process received the last renewal of a home: see [`GroupState::renewals`]. Read it after the home:
    /// then it is never too early (R1).
    #[must_use]
    pub(crate) fn renewal_received_at(&self, home: &HomeId) -> Option<Monotonic> {
        self.state().renewals.get(home).copied()
    }

    /// The epochs of a home in the regional log.
    #[must_use]
    pub fn regional_home(&self, home: &HomeId) -> RegionalHomeState {
        self.state().home(home).epochs.clone()
    }

    /// The first position of a region's own stream whose mutation is still in the outbox.
    #[must_use]
    pub(crate) fn outbox_first(&self, home: &HomeId, epoch: Epoch) -> u64 {
        self.state().home(home).outbox_first(epoch)
    }

    /// Whether the home's open epoch is single-region: it has no stream to other regions.
    #[must_use]
    pub fn is_single_region(&self, home: &HomeId) -> bool {
        self.state().home(home).epochs.is_single_region()
    }

    /// Whether this region has a stream of `local` grants for a home.
    #[must_use]
    pub(crate) fn has_local_stream(&self, home: &HomeId) -> bool {
        self.state().home(home).epochs.local.is_some()
    }

    /// The home's epoch that is open in this region.
    #[must_use]
    pub fn open_epoch(&self, home: &HomeId) -> Option<Epoch> {
        self.state().home(home).epochs.open
    }

    /// Whether earlier epochs of a single-region home may hide a grant of a key with the key epoch `mint`, because the
    /// region was restored.
    #[must_use]
    pub(crate) fn past_epochs(&self, home: &HomeId, mint: Epoch) -> EarlierEpochs {
        let state = self.state();
        state.home(home).earlier_epochs(mint, state.expiry_time())
    }

    /// The reply that a command would get now: see [`StateReader::preview`].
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
        self.applied.preview(key, endpoint, record, command)
    }

    /// Makes the next sweep check again the records that earlier sweeps kept.
    pub(crate) fn restart_sweep(&self) {
        self.applied.set_sweep_position(LogTime::default());
    }

    /// The earliest expiry time before `now` of a record that no sweep has checked, if there is one.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn oldest_expired(&self, now: LogTime) -> Result<Option<LogTime>, StoreError> {
        Ok(self.store().expired(self.applied.sweep_position(), now, 1)?.first().map(|(at, _)| *at))
    }

    /// Why the group has stopped serving, if it has.
    #[must_use]
    pub(crate) fn stop_reason(&self) -> Option<&str> {
        self.stop_reason.get().map(String::as_str)
    }

    /// Stops serving for good and shuts down consensus: a leader that does not serve would keep others from leading.
    /// The first reason is kept.
    pub(crate) fn stop_serving(&self, reason: &str) {
        if self.stop_reason.set(reason.to_owned()).is_ok() {
            tracing::error!(group = %self.id, reason, "the partition stops serving");
            self.stop_notify.notify_one();
        }
    }

    /// Stops serving if consensus has stopped or the log has failed.
    pub(crate) fn stop_if_failed(&self) {
        if let Some(reason) = self.log.failure() {
            return self.stop_serving(reason);
        }
        let metrics = self.raft.metrics();
        let running = metrics.borrow_watched().running_state.clone();
        if let Err(fatal) = running {
            self.stop_serving(&fatal.to_string());
        }
    }

    /// How long the current write of the node's log has been running.
    #[must_use]
    pub(crate) fn log_write_duration(&self) -> Duration {
        self.log.sync_times().current(clock::monotonic())
    }

    /// How long a write of the node's log has usually taken of late.
    #[must_use]
    pub(crate) fn usual_log_write_duration(&self) -> Duration {
        self.log.sync_times().usual(clock::monotonic())
    }

    /// The positions of the log.
    #[must_use]
    pub(crate) fn progress(&self) -> LogProgress {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        LogProgress {
            term: metrics.current_term,
            last_log_index: metrics.last_log_index.unwrap_or_default(),
            applied_index: metrics.last_applied.map_or(0, |id| id.index),
            snapshot_index: metrics.snapshot.map_or(0, |id| id.index),
            purged_index: metrics.purged.map_or(0, |id| id.index),
        }
    }

    /// Takes the group's only permit to receive a snapshot.
    pub(super) fn try_receive_permit(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.receive_permits).try_acquire_owned().ok()
    }

    /// The last applied entry.
    pub(super) fn applied(&self) -> Option<EntryId> {
        self.state().applied.as_ref().map(entry_id_from)
    }

    /// Shuts the group down. Everything acknowledged is already on disk.
    pub async fn shutdown(&self) {
        self.exports.close();
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(group = %self.id, %error, "a group did not shut down cleanly");
        }
    }
}

/// Shuts down consensus once the group has stopped serving.
async fn shutdown_on_stop(raft: Raft<Types, EntryApplier>, stops: Arc<Notify>) {
    stops.notified().await;
    // The waiting callers have received the error already.
    let _ended = raft.shutdown().await;
}
