//! Collects the input of the judgement of health: this node's vitals, what it has applied, and the last replies of the
//! other nodes. It calls none of them, so a judgement takes no longer during an outage.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::base::ids::HomeId;
use crate::base::peer_proto::v1::{HomeVitals, PartitionVitals, Vitals};
use crate::base::telemetry::metrics::{self, Hazard, readings};
use crate::base::{clock, limits};
use crate::consensus::raft::{Group, Membership};
use crate::region::admin::health::Health;
use crate::region::admin::homes::HomeStatus;
use crate::region::partition::Partition;
use crate::reports::health::{self, Contact, Facts, HomeFacts, Judgement, NodeFacts, Nodes, PartitionFacts};
use crate::rules::cluster_config::regions::{Failover, may_act};
use crate::rules::multi_region::electorate::{KeyMode, key_mode};

/// A leader that no majority has acknowledged for this long is cut off: the threshold of the alert.
const CUT_OFF_AFTER: Duration = Duration::from_secs(5);

/// The homes that untagged keys have or had as their fixed one, each with the revision that switched those keys to
/// registration.
type FixedHomes = BTreeSet<(HomeId, Option<u32>)>;

impl Health<'_> {
    /// The health of the cluster, as this node sees it now.
    #[must_use]
    pub fn judgement(self) -> Judgement {
        health::judge(&self.facts())
    }

    /// The majority that this node does not reach, if any. Cheap enough for every failed call.
    #[must_use]
    pub(crate) fn missing_majority(self) -> Option<String> {
        if !self.region.peers.has_absent_peer() {
            return None;
        }
        let voters = self.members().voters.into_iter().collect();
        self.nodes_with(Vitals { voters, ..Vitals::default() }).missing_majority()
    }

    /// The members of the cluster, with their last replies.
    #[must_use]
    pub(crate) fn nodes(self) -> Nodes {
        self.nodes_with(self.vitals())
    }

    /// What this node reports to the others.
    #[must_use]
    pub(crate) fn vitals(self) -> Vitals {
        let region = self.region;
        let mut behind: BTreeMap<u64, u64> = BTreeMap::new();
        for (peer, entries) in region.groups().flat_map(|group| group.gauges().lag) {
            let most = behind.entry(peer).or_default();
            *most = entries.max(*most);
        }
        let (certificate_remaining_s, tls_files_invalid) = readings::tls_state();
        let hung_read = region.groups().next().and_then(|group| group.store().hung_read());
        let voters = self.members().voters;
        Vitals {
            partitions: region.partitions.iter().map(partition_vitals).collect(),
            round_trips_ms: voters.iter().filter_map(|voter| Some((*voter, self.round_trip_ms(*voter)?))).collect(),
            voters: voters.into_iter().collect(),
            recovering: !region.config().is_recovered(),
            lacks_root_key: region.protection().require_root_key().is_err(),
            first_root_key: Some(region.protection().root_keys().first().map(|id| id.to_string()).unwrap_or_default()),
            behind,
            far_behind: BTreeSet::from_iter(region.all_groups().flat_map(Group::members_far_behind))
                .into_iter()
                .collect(),
            certificate_expired: readings::has_expired_certificate(),
            certificate_remaining_s,
            tls_files_invalid,
            handshake_storm: metrics::has_handshake_storm(),
            met_outdated_node: metrics::is_recent_hazard(Hazard::OutdatedNode),
            broken_invariant: metrics::is_recent_hazard(Hazard::BrokenInvariant),
            severity: region.config().unnamed_severity().to_string(),
            policy_use: region.config().policy_use(),
            lost_entries: region.groups().find_map(Group::lost_entries),
            hung_read_ms: hung_read.map_or(0, |took| u64::try_from(took.as_millis()).unwrap_or(u64::MAX)),
            log_write_ms: region.groups().next().map(log_write_ms),
            ..disk_vitals(region.disk().free_bytes(), region.disk().least_bytes())
        }
    }

    fn facts(self) -> Facts {
        let config = self.region.cluster_config();
        let regions = self.region.registry().regions();
        let remaining = config.credentials.remaining_s(clock::wall_unix_ms());
        let nodes = self.nodes();
        let sizes = self.region.all_groups().map(|group| group.store().last_sizes());
        Facts {
            partitions: self.partitions(&nodes),
            policies: self.region.config().policies_in_force(&nodes),
            nodes,
            may_act: regions.iter().filter(|(_, entry)| may_act(entry)).map(|(name, _)| name.to_string()).collect(),
            is_failover_manual: config.failover == Failover::Manual,
            is_encrypted: self.region.protection().active_root_key().is_some(),
            losses: config.losses.clone(),
            restore_flags_for_ms: self
                .region
                .all_groups()
                .map(|group| group.state())
                .map(|state| {
                    let accepted_ms = config.losses.hides_until.unix_ms().saturating_sub(state.expiry_time().unix_ms());
                    state.restore_hides_for_ms().max(accepted_ms)
                })
                .max()
                .unwrap_or_default(),
            largest_group_bytes: sizes.map(|size| size.live_bytes).max(),
            credentials_remaining_s: remaining.map(|(name, seconds)| (name.to_string(), seconds)).collect(),
        }
    }

    /// `None` if it is too short to change a verdict. Idle nodes then send the same vitals again, which costs few bytes.
    fn round_trip_ms(self, voter: u64) -> Option<u64> {
        let took_ms = u64::try_from(self.region.peers.usual_ping(voter).as_millis()).unwrap_or(u64::MAX);
        (took_ms >= limits::SLOW_ACKNOWLEDGEMENT_MS / limits::SLOW_SYNC_FACTOR).then_some(took_ms)
    }

    fn members(self) -> Membership {
        self.region.groups().next().map(Group::members).unwrap_or_default()
    }

    fn nodes_with(self, own: Vitals) -> Nodes {
        let peers = &self.region.peers;
        let me = self.region.node_id();
        let own = Contact::Reported(Arc::new(own));
        let global = self.region.registry().global_members();
        let mut regions: BTreeMap<u64, String> = global.nodes.into_iter().map(|(id, at)| (id, at.region)).collect();
        // Nodes of a cluster that began with one region do not name it.
        regions.extend(self.members().nodes.into_keys().chain([me]).map(|id| (id, self.region.name().to_string())));
        let all = regions.iter().map(|(&node_id, region)| {
            let contact = if node_id == me { own.clone() } else { peers.contact(node_id) };
            let cannot_call = regions.keys().copied().filter(|other| peers.cannot_call(node_id, *other)).collect();
            (node_id, NodeFacts { region: region.clone(), contact, cannot_call })
        });
        Nodes { me, all: all.collect(), global_voters: global.voters }
    }

    fn partitions(self, nodes: &Nodes) -> Vec<PartitionFacts> {
        let voting = nodes.global_voters.iter().filter_map(|voter| nodes.all.get(voter)).map(|node| &node.region);
        let can_register = voting.collect::<BTreeSet<_>>().len() >= limits::MIN_VOTING_REGIONS;
        let due_revision = if can_register { self.region.cluster_config().registration.revision() } else { 0 };
        let fixed = self.fixed_homes();
        let all = self.region.homes().statuses();
        let of_partition = |partition: &Partition| {
            let is_shared = |home: &HomeId| partition.shared_view(home).is_some();
            let statuses = || all.iter().filter(|status| status.partition == partition.id() && is_shared(&status.name));
            let hashed = self.region.config.homes.hashed().iter();
            let unassigned = hashed.filter(|home| is_shared(home) && statuses().all(|status| status.name != **home));
            let unassigned = unassigned.map(|home| HomeFacts { name: home.to_string(), ..HomeFacts::default() });
            PartitionFacts {
                leader: partition.group.leader().leader,
                homes: statuses().map(|status| home_facts(status, &fixed, due_revision)).chain(unassigned).collect(),
                electorates: statuses().flat_map(electorates).collect(),
            }
        };
        self.region.partitions.iter().map(of_partition).collect()
    }

    fn fixed_homes(self) -> FixedHomes {
        let config = self.region.cluster_config();
        let tenants = config.tenants.iter();
        let mut fixed: FixedHomes = tenants
            .filter_map(|(name, tenant)| Some((tenant.home.clone()?, config.registration.since(name, true))))
            .collect();
        if !self.region.config().registered_only() || config.tenants.values().any(|tenant| tenant.home.is_none()) {
            let hashed = self.region.config.homes.hashed().iter();
            fixed.extend(hashed.map(|home| (home.clone(), config.registration.without_home_since())));
        }
        fixed
    }
}

/// Vitals that have only the state of a disk. It is low under twice the space that grants need, as in the alert.
pub(crate) fn disk_vitals(free_bytes: u64, least_bytes: u64) -> Vitals {
    let low_disk_bytes = (free_bytes < least_bytes.saturating_mul(2)).then_some(free_bytes);
    Vitals { low_disk_bytes, disk_full: free_bytes < least_bytes, ..Vitals::default() }
}

/// A write that hangs never enters the usual duration, so it takes its place.
fn log_write_ms(group: &Group) -> u64 {
    let hanging =
        Some(group.log_write_duration()).filter(|so_far| *so_far > Duration::from_millis(limits::DISK_STALL_MS));
    u64::try_from(group.usual_log_write_duration().max(hanging.unwrap_or_default()).as_millis()).unwrap_or(u64::MAX)
}

fn partition_vitals(partition: &Partition) -> PartitionVitals {
    let group = &partition.group;
    let leadership = group.leader();
    let leads = leadership.leads && group.stop_reason().is_none();
    let of_global = || partition.global_view.as_ref()?.replica.group().stop_reason();
    let is_disk_stalled = group.log_write_duration() > Duration::from_millis(limits::DISK_STALL_MS);
    PartitionVitals {
        term: leadership.term,
        leads,
        cut_off: leads && group.gauges().quorum_ack_age.is_some_and(|age| age > CUT_OFF_AFTER),
        stalled: leads && (is_disk_stalled || !partition.slot.is_serving()),
        leader_changing: leadership.is_changing(clock::monotonic()),
        stopped: group.stop_reason().or_else(of_global).unwrap_or_default().to_owned(),
        clock_held: partition.is_clock_held(),
        regional_behind: group.is_behind(),
        global_behind: partition.is_behind_globally(),
        homes: home_vitals(partition),
    }
}

/// The homes for which this node acts in a partition, by the checks that a grant has to pass.
fn home_vitals(partition: &Partition) -> Vec<HomeVitals> {
    let Some(view) = &partition.global_view else { return Vec::new() };
    let Some(leader) = partition.slot.leader() else { return Vec::new() };
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let homes = view.replica.group().homes();
    let acting = homes.iter().filter(|(_, home)| home.acting == view.own_region).map(|(name, home)| {
        let is_admitted = leader.admit(name, home.epoch, view.replication_limits()).is_ok();
        let left = leader.home_leases.left(name, home.epoch);
        let (unshipped, age) = partition.replication_lag(&leader, name).unwrap_or_default();
        HomeVitals {
            home: name.to_string(),
            has_lease: !left.is_zero() && partition.group.open_epoch(name) == Some(home.epoch),
            lease_left_ms: millis(left),
            unshipped,
            unshipped_ms: millis(age),
            too_far_behind: !is_admitted && !left.is_zero(),
        }
    });
    acting.collect()
}

/// `due_revision` is the switch to registration that the home has to follow.
fn home_facts(status: &HomeStatus, fixed: &FixedHomes, due_revision: u32) -> HomeFacts {
    let home = &status.home;
    let in_doubt = home.ended.iter().filter(|ended| ended.lost.is_none() && !home.is_wholly_global(ended.epoch));
    let mut switches = fixed.iter().filter(|(name, _)| *name == status.name).map(|(_, since)| *since);
    HomeFacts {
        name: status.name.to_string(),
        acting: Some(home.acting.to_string()),
        is_lease_over: !status.lease_expired_for.is_zero(),
        in_doubt: in_doubt.map(|ended| ended.region.to_string()).collect(),
        registers: home.voting.is_some(),
        has_fixed_keys: switches.any(|since| key_mode(home, since, u32::MAX) == KeyMode::Fixed),
        is_global: home.global_since.is_some(),
        is_consistency_pending: status.is_consistency_changing,
        is_registration_pending: home.voting.as_ref().map_or(0, |voting| voting.electorate.revision) < due_revision,
    }
}

/// The voters of a home's epochs. Without those of a lost epoch a grant is flagged, not refused.
fn electorates(status: &HomeStatus) -> Vec<BTreeSet<String>> {
    let ended = status.home.ended.iter().filter(|ended| ended.lost.is_none()).map(|ended| &ended.voting);
    let votings = ended.chain([&status.home.voting]).flatten();
    votings.map(|voting| voting.electorate.voters.iter().map(ToString::to_string).collect()).collect()
}
