//! Restores a cluster from one data directory: a backup, or that of the last node after all others were lost. Of a
//! cluster with several regions, the region of that node remains.
//!
//! Entries that are missing in the directory are unknown from then on, which never counts as "not granted": every home
//! continues in a new epoch, and older keys are granted with `possible_duplicate` (docs/internals/adr/0018-restore.md).
//! Callers get that far only after an operator has accepted the loss.
//! The directory gets a new name, so that former members do not accept its node if they return.
//!
//! The operator has to know that the other nodes are gone. They are recorded as gone, so that one that returns is noticed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::base::clock;
use crate::base::ids::{Epoch, GroupId, HomeId, PartitionId, RegionName};
use crate::base::limits;
use crate::base::time::{LogTime, Span};
use crate::consensus::raft::{self, Address, NodeId};
use crate::node::identity::random_name;
use crate::node::{NodeError, partitions, upgrade};
use crate::rules::cluster_config::audit::AuditAction;
use crate::rules::cluster_config::erasures::ErasureList;
use crate::rules::cluster_config::losses::LossChange;
use crate::rules::cluster_config::protection::{KeySelection, ProtectionChange, RootKeyId, Stage};
use crate::rules::cluster_config::regions::{RegionChange, RegionEntry, RegionState, Regions, is_created};
use crate::rules::cluster_config::version::ClusterVersion;
use crate::rules::cluster_config::{ClusterConfig, ConfigChange, ConfigCommand, Signature};
use crate::rules::multi_region::GlobalCommand;
use crate::rules::multi_region::command::AdoptRestored;
use crate::rules::multi_region::regional_epoch::EpochCommand;
use crate::rules::policy::Severity;
use crate::storage::codec::batch::{GlobalOperation, LogOperation};
use crate::storage::codec::pb;
use crate::storage::store::{self, LogBatch, Store, StoreError, StoreSettings};

/// Memory for a database that is opened briefly: few reads, and its log is written to tables.
const SETTINGS: StoreSettings =
    StoreSettings { block_cache_bytes: 8 * 1024 * 1024, write_buffer_bytes: 64 * 1024 * 1024 };

/// Why a cluster is not restored while its configuration and its records move to the global groups.
const EXPANDING: &str = "its cluster was getting its second region, which had not joined yet: restore a backup from before \
    `holdfast ctl region add`, or from after that region had joined";

/// The contents of a data directory. While this value exists, no other process can open the directory.
pub struct RestoreSource {
    path: PathBuf,
    store: Store,
    identity: pb::Identity,
    region: RegionName,
    homes: BTreeSet<HomeId>,
    groups: Vec<raft::RecoveredGroup>,
    members: BTreeMap<NodeId, Address>,
    config: ClusterConfig,
    /// The log time of the group that decides on the configuration.
    config_time: LogTime,
    /// The erasures of the directory, and those that were added.
    erasures: ErasureList,
    /// Those that the directory lacks.
    to_erase: BTreeSet<KeySelection>,
}

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoredRegion {
    /// The new epoch of every home.
    pub epoch: Epoch,
    /// The log time until which older keys are granted with `possible_duplicate`.
    pub hides_until: LogTime,
    /// The root key that the node needs, if its data is encrypted.
    pub root_key: Option<RootKeyId>,
    /// The number of erasures that the directory lacked.
    pub repeated_erasures: usize,
    /// What was erased after this time may be replayed again.
    pub erasures_known_until: LogTime,
}

/// What all groups continue with.
struct Restart {
    epoch: Epoch,
    now: LogTime,
    retention_ms: u64,
    hides_until: LogTime,
    signature: Signature,
}

impl RestoreSource {
    /// Opens a data directory that no process uses.
    ///
    /// # Errors
    /// If it is in use or damaged, or no region can be restored from it. The message says what to do.
    pub fn open(path: &Path) -> Result<Self, NodeError> {
        let refused = |why: &str| NodeError::Refused(format!("{}: {why}", path.display()));
        let (store, identity) = open_directory(path)?;
        let partitions = partitions(&identity)?;
        let global = partitions.all().map(GroupId::global).filter(|_| !identity.regions.is_empty());
        let mut groups = Vec::new();
        for group in partitions.all().map(GroupId::regional).chain(global) {
            let fresh = match group.is_global() && identity.regions.len() == 1 {
                true => EXPANDING,
                false => "its node has never been in a region: start it without a restore",
            };
            let remains = raft::RecoveredGroup::read(group, &store.log(), &store.group(group))?;
            groups.push(remains.ok_or_else(|| refused(fresh))?);
        }
        if is_expanding(&identity, &groups) {
            return Err(refused(EXPANDING));
        }
        if groups.iter().any(|group| !group.members().contains_key(&identity.node_id)) {
            return Err(refused("its node had been removed from the region: use the directory of a member"));
        }
        let name = |text: &String| RegionName::parse(text).map_err(|error| StoreError::Damaged(error.to_string()));
        let hashed = identity.homes.iter().map(|home| Ok(name(home)?.home()));
        let mut homes: BTreeSet<HomeId> = hashed.collect::<Result<_, StoreError>>()?;
        homes.extend(groups.iter().flat_map(raft::RecoveredGroup::homes).cloned());
        let (region, members) =
            (name(&identity.region)?, groups.iter().flat_map(raft::RecoveredGroup::members).collect());
        // The global group comes last, and decides if there is one.
        let deciding = groups.iter().rfind(|group| group.group().partition() == PartitionId(0));
        let deciding = deciding.ok_or_else(|| refused("it has no partition"))?;
        Ok(Self {
            config: deciding.cluster_config().clone(),
            config_time: deciding.log_time(),
            erasures: read_erasures(&store, &identity, deciding)?,
            to_erase: BTreeSet::new(),
            path: path.to_owned(),
            store,
            identity,
            region,
            homes,
            groups,
            members,
        })
    }

    /// Whether a list is of this cluster, and was made after the data in the directory.
    #[must_use]
    pub(crate) fn is_older_than(&self, list: &ErasureList) -> bool {
        list.cluster_id == self.identity.cluster_id && list.until_unix_ms >= self.config_time.unix_ms()
    }

    /// Whether the cluster continues one that existed at this time, and has not started empty since.
    pub(crate) fn continues(&self, unix_ms: u64) -> Result<bool, NodeError> {
        let mut keys = Vec::new();
        for group in self.groups.iter().filter(|group| group.group().partition() == PartitionId(0)) {
            keys.extend(self.store.group(group.group()).state()?.unwrap_or_default().cluster_keys);
        }
        let epoch = self.groups.iter().map(raft::RecoveredGroup::epoch).max().unwrap_or(Epoch::FIRST);
        Ok(continues(&keys, epoch, unix_ms))
    }

    /// Makes the restore repeat those erasures of a list that the directory lacks.
    ///
    /// # Errors
    /// If the list is of another cluster.
    pub fn add_erasures(&mut self, list: ErasureList) -> Result<(), NodeError> {
        if list.cluster_id != self.identity.cluster_id {
            return Err(NodeError::Refused(format!(
                "these are the erasures of cluster {}, and the data is of cluster {}: name the right file",
                list.cluster_id, self.identity.cluster_id
            )));
        }
        self.to_erase.extend(self.erasures.merge(list));
        Ok(())
    }

    /// Whether the cluster has several regions, so that a restore removes all others.
    #[must_use]
    pub(crate) fn has_other_regions(&self) -> bool {
        !self.identity.regions.is_empty()
    }

    /// The node number of the directory.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.identity.node_id
    }

    /// The members of the cluster as stored in the directory, including its own node.
    #[must_use]
    pub fn members(&self) -> &BTreeMap<NodeId, Address> {
        &self.members
    }

    /// Restores the cluster with this directory's node as its only member. No other node of the cluster and no other copy
    /// of the directory may run any more. `retention_ms` is the longest retention that the region ever had, at least
    /// that of every policy in the directory. If interrupted, the restore has to be repeated; the node does not start
    /// before.
    ///
    /// # Errors
    /// If the disk fails, the retention is too short, the clock is behind, or there are too many erasures to repeat.
    pub fn restore(self, retention_ms: u64, signature: Signature) -> Result<RestoredRegion, NodeError> {
        let (me, groups) = (self.node_id(), &self.groups);
        if let Some((longest_ms, policy)) = groups.iter().filter_map(raft::RecoveredGroup::longest_retention).max()
            && retention_ms < *longest_ms
        {
            let longest = Span::from_ms(*longest_ms);
            return Err(NodeError::Refused(format!(
                "{policy} keeps or kept keys for {longest}, and grants of older keys have to be flagged for as long: \
                 write --retention {longest}, or more if other policies kept keys longer; nothing was done"
            )));
        }
        // The directory does not show the setting `severity`, which decides for endpoints without a policy.
        let retention_ms = retention_ms.max(Severity::Critical.terms().retention_ms);
        let log_time = groups.iter().map(raft::RecoveredGroup::log_time).max().unwrap_or_default();
        let now = restore_time(LogTime::from_unix_ms(clock::wall_unix_ms()), log_time).ok_or_else(|| {
            let why = "this machine's clock is behind the region's log time: correct it, because it determines how \
                       long older keys are flagged";
            NodeError::Refused(why.to_owned())
        })?;
        self.check_room_for_erasures()?;
        let disk = random_name()?;
        // The directory is renamed first: former members that return could overrule a node with the old name.
        store::begin_restore(&self.path, disk.clone())?;
        store::accept_repair(&self.path, &disk)?;
        self.store.save_runs(|| pb::Runs { disk: disk.clone(), nodes: self.gone_nodes(), ..pb::Runs::default() })?;
        let at = Address { disk, ..self.members.get(&me).cloned().unwrap_or_default() };
        let last = groups.iter().map(raft::RecoveredGroup::epoch).max().unwrap_or(Epoch::FIRST);
        // An earlier restore from the same backup also used the next epoch number, and its keys may still be retried.
        // So the number is taken from the clock.
        let epoch = Epoch(now.unix_ms().max(last.0.saturating_add(1)));
        let hides_until = now.plus_ms(retention_ms).plus_ms(limits::MAX_KEY_TIME_AHEAD_MS);
        let restart = Restart { epoch, now, retention_ms, hides_until, signature };
        let mut batch = LogBatch::default();
        for group in groups {
            group.append_restart(
                (me, at.clone()),
                (now, self.first_operations(group.group(), &restart)),
                &mut batch,
            )?;
        }
        self.store.log().write(batch)?;
        self.store.close(false)?;
        store::finish_restore(&self.path)?;
        Ok(RestoredRegion {
            epoch,
            hides_until,
            root_key: self.config.protection.keyring.as_ref().map(|keyring| keyring.root.id),
            repeated_erasures: self.to_erase.len(),
            erasures_known_until: LogTime::from_unix_ms(self.erasures.until_unix_ms),
        })
    }

    /// The node would refuse erasures beyond its limit, and no operator would see that.
    fn check_room_for_erasures(&self) -> Result<(), NodeError> {
        let unfinished = self.config.protection.cleanups.values().filter(|cleanup| cleanup.stage < Stage::Done).count();
        let room = limits::MAX_UNFINISHED_CLEANUPS.saturating_sub(unfinished);
        let count = self.to_erase.len();
        if count > room {
            return Err(NodeError::Refused(format!(
                "the data lacks {count} erasures, and a restore can repeat {room}: restore a later backup, or pass a list \
                 in which `tenant NAME` replaces the erasures of a tenant; nothing was done"
            )));
        }
        Ok(())
    }

    /// Every data directory that the cluster has had, this one under its former name included.
    fn gone_nodes(&self) -> Vec<pb::KnownNode> {
        // A damaged file must not prevent a restore.
        let former = self.store.runs().unwrap_or_default().nodes;
        let members = self.members.iter().map(|(node_id, at)| pb::KnownNode::from(&at.node(*node_id)));
        let named = former.into_iter().chain(members).filter(|node| !node.disk.is_empty());
        named.map(|node| pb::KnownNode { seen: None, gone: true, ..node }).collect()
    }

    /// The operations with which a group continues.
    fn first_operations(&self, group: GroupId, restart: &Restart) -> Vec<LogOperation> {
        let Restart { epoch, now: at, retention_ms, hides_until, ref signature } = *restart;
        let incarnation =
            self.groups.iter().map(raft::RecoveredGroup::incarnation).max().unwrap_or_default().saturating_add(1);
        let of_home = |home: &HomeId| match (self.has_other_regions(), group.is_global()) {
            (false, _) => vec![LogOperation::Open { home: home.clone(), epoch, incarnation: epoch.0, hides_until }],
            // The region drops its streams: the two logs of one node need not agree on how far they were replicated.
            (true, false) => [EpochCommand::Restore { incarnation }, EpochCommand::Confirm { incarnation }]
                .map(|command| LogOperation::Epoch { home: home.clone(), command })
                .into(),
            (true, true) => {
                let (home, region) = (home.clone(), self.region.clone());
                let command =
                    GlobalCommand::AdoptRestored(AdoptRestored { home, region, epoch, incarnation, at, retention_ms });
                vec![LogOperation::Global(Box::new(GlobalOperation { command, envelopes: Vec::new() }))]
            }
        };
        let target =
            format!("every epoch before {epoch}: the region was restored from the data of node {}", self.node_id());
        let mut changes = vec![
            ConfigChange::Note { action: AuditAction::DeclareLost, target },
            // Older versions of the cluster lack the next operations. No other node is left that could refuse the upgrade.
            ConfigChange::SetVersion(ClusterVersion::NEWEST),
            ConfigChange::Loss(LossChange::Close { at }),
        ];
        if self.has_other_regions() {
            let (name, made) = (self.region.clone(), self.regions_of_members());
            changes.push(ConfigChange::ChangeRegion { name, change: RegionChange::Survive, made });
        }
        let erase = |keys: &KeySelection| ConfigChange::Protection(ProtectionChange::Erase { keys: keys.clone(), at });
        changes.extend(self.to_erase.iter().map(erase));
        let has_config = group.partition() == PartitionId(0) && group.is_global() == self.has_other_regions();
        let signed = |kind| LogOperation::Config(Box::new(ConfigCommand { signature: signature.clone(), kind }));
        self.homes.iter().flat_map(of_home).chain(changes.into_iter().filter(|_| has_config).map(signed)).collect()
    }

    /// The regions that have members, the other ones with their nodes.
    fn regions_of_members(&self) -> Regions {
        let active = || RegionEntry::new(RegionState::Active, false, BTreeSet::new());
        let mut regions = Regions::from([(self.region.clone(), active())]);
        for (node_id, at) in &self.members {
            if let Some(other) = RegionName::parse(&at.region).ok().filter(|region| *region != self.region) {
                regions.entry(other).or_insert_with(active).founders.insert(*node_id);
            }
        }
        regions
    }
}

/// Cluster keys outlast a restore, so their age is a lower bound of the cluster's. If the time of the first key is unknown, as
/// after two rotations, a restore since `unix_ms` shows in the epoch, which it takes from the clock.
fn continues(keys: &[pb::ClusterKey], epoch: Epoch, unix_ms: u64) -> bool {
    let dated = || keys.iter().filter(|key| key.made_unix_ms > 0);
    dated().any(|key| key.made_unix_ms <= unix_ms) || (dated().all(|key| key.key_id != 1) && epoch.0 >= unix_ms)
}

/// Opens the data directory of a node that does not run.
pub(super) fn open_directory(path: &Path) -> Result<(Store, pb::Identity), NodeError> {
    let missing =
        || NodeError::Refused(format!("{}: this is not a data directory: name that of a node", path.display()));
    let found = store::read_identity(path)?.ok_or_else(missing)?;
    upgrade::check_directory(path, &found)?;
    Ok(Store::open(path, &SETTINGS, partitions(&found)?, found)?)
}

/// The erasures that a directory has: in its audit logs, and in the entries after the last flush of the group that decides
/// on the configuration.
fn read_erasures(
    store: &Store,
    identity: &pb::Identity,
    deciding: &raft::RecoveredGroup,
) -> Result<ErasureList, StoreError> {
    let cluster_id = identity.cluster_id.clone();
    let mut list = ErasureList { cluster_id, until_unix_ms: deciding.log_time().unix_ms(), ..ErasureList::default() };
    for group in BTreeSet::from([GroupId::regional(PartitionId(0)), deciding.group()]) {
        store.group(group).read_erasures(&mut list)?;
    }
    for cleanup in deciding.cluster_config().protection.cleanups.values() {
        if let Some(keys) = &cleanup.erases {
            list.add(keys.clone(), cleanup.requested_at.unix_ms());
        }
    }
    Ok(list)
}

/// Whether a single-region cluster was to get a second region, and none has joined yet.
fn is_expanding(identity: &pb::Identity, groups: &[raft::RecoveredGroup]) -> bool {
    let mut registered = groups.iter().flat_map(|group| group.regions().values());
    match identity.regions.as_slice() {
        // The node was not restarted after the region was added.
        [] => registered.next().is_some(),
        [first] => {
            let mut members = groups.iter().flat_map(|group| group.members().into_values());
            !members.any(|at| !at.region.is_empty() && at.region != *first)
                && !registered.any(|region| region.state == RegionState::Removed && is_created(region))
        }
        [_, _, ..] => false,
    }
}

/// The current time for a restore: the later of clock and log time. `None` if the clock is too far behind log time to
/// be right.
fn restore_time(clock: LogTime, log_time: LogTime) -> Option<LogTime> {
    (clock.plus_ms(limits::MAX_CLOCK_JUMP_MS) >= log_time).then(|| clock.max(log_time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_behind_the_data_ends_no_warning_early() {
        let at = |hours: u64| LogTime::from_unix_ms(hours * 3_600_000);
        assert_eq!(restore_time(at(50), at(20)), Some(at(50)), "the backup is older");
        assert_eq!(restore_time(at(19), at(20)), Some(at(20)), "clocks differ");
        assert_eq!(restore_time(at(18), at(20)), None);
    }
}
