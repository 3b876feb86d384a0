//! Gauges of the region, read from their owners on each scrape.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use std::sync::atomic::Ordering;
use tokio::time::timeout;

use crate::base::ids::TenantId;
use crate::base::telemetry::metrics::catalog as t;
use crate::base::telemetry::metrics::label_sets::OTHER;
use crate::base::telemetry::metrics::{self, Page};
use crate::base::{clock, limits};
use crate::consensus::raft::{Gauges, Group, Leadership, LogProgress, Membership, NodeId};
use crate::region::Region;
use crate::region::admin::homes::HomeStatus;
use crate::region::admin::status::Role;
use crate::region::partition::Partition;
use crate::reports::health::kinds;
use crate::rules::cluster_config::command::TenantLimits;
use crate::rules::cluster_config::regions::Failover;
use crate::rules::cluster_config::usage::Usage;
use crate::storage::store::GroupSizes;

/// How long a scrape waits for the disk: a small part of the 10 s that Prometheus allows by default.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// The values of one group, read once for all its metrics.
struct GroupValues<'a> {
    partition: &'a Partition,
    gauges: Gauges,
    progress: LogProgress,
    leadership: Leadership,
    members: Membership,
    sizes: GroupSizes,
}

/// The gauges of this node.
#[derive(Clone, Copy)]
pub(crate) struct NodeGauges<'a> {
    pub(in crate::region) region: &'a Region,
}

impl NodeGauges<'_> {
    /// Brings the sizes of the store up to date, unless its disk stands still.
    pub(crate) async fn refresh(self) {
        let _else_the_last_ones = timeout(REFRESH_TIMEOUT, Arc::clone(&self.region.store).refresh_contents()).await;
    }

    /// Writes the region's metrics. It never waits for the disk, but a page of many partitions and tenants takes too long for
    /// an async worker.
    pub(crate) fn write(self, page: &mut Page) {
        let groups: Vec<GroupValues<'_>> = self.region.partitions.iter().map(read_group).collect();
        self.write_node(page);
        self.write_health(page);
        self.write_peers(page, &groups);
        self.write_roles(page, &groups);
        self.write_tenants(page);
        self.write_held(page);
        self.write_homes(page);
        self.region.reports().write_reviews(page);
        self.write_credentials(page);
        write_raft(page, &groups);
        write_store(page, &groups);
    }

    fn write_node(self, page: &mut Page) {
        let group = &self.region.settings.group;
        let labels: [&dyn Display; 4] =
            [&env!("CARGO_PKG_VERSION"), &group.cluster_id, &self.region.settings.region, &group.node_id];
        page.metric(&t::NODE_INFO).value(&labels, 1);
        page.single_sample(&t::FREE_DISK_BYTES, self.region.disk().free_bytes());
        page.single_sample(&t::LOG_ARCHIVE_BYTES, self.region.all_groups().map(Group::archive_bytes).sum::<u64>());
        page.single_sample(&t::MIN_FREE_DISK_BYTES, self.region.settings.group.min_free_disk_bytes);
        let seconds = |age_ms: Option<u64>| age_ms.map_or_else(|| "+Inf".to_owned(), |ms| (ms / 1_000).to_string());
        let scrubbed_ms = self.region.protection().report().scrubbed_at_unix_ms;
        let scrub_age_ms = (scrubbed_ms > 0).then(|| clock::wall_unix_ms().saturating_sub(scrubbed_ms));
        page.single_sample(&t::SCRUB_AGE, seconds(scrub_age_ms));
        let mut samples = page.metric(&t::BACKUP_AGE);
        let age_ms = self.region.backups().age_ms();
        if age_ms.is_some() || self.region.backups().are_expected() {
            samples.value(&[], seconds(age_ms));
        }
    }

    fn write_health(self, page: &mut Page) {
        let judgement = self.region.health().judgement();
        let mut samples = page.metric(&t::FINDINGS);
        for kind in kinds::OF_CLUSTER {
            samples.value(&[&kind.name], judgement.findings.iter().filter(|finding| finding.kind == kind).count());
        }
        let mut samples = page.metric(&t::SURVIVES_LOSS);
        if let Some(survival) = judgement.survival {
            samples.value(&[&"node"], u8::from(survival.node));
            samples.value(&[&"region"], u8::from(survival.region));
        }
    }

    fn write_tenants(self, page: &mut Page) {
        let config = self.region.cluster_config();
        let made = || config.tenants.iter().take(limits::MAX_LABEL_SETS);
        let usages: Vec<(&TenantId, Usage)> =
            made().map(|(name, _)| (name, self.region.usage().of_tenant(name))).collect();
        let mut metric = |metric, value: &dyn Fn(Usage) -> u64| {
            let mut samples = page.metric(metric);
            usages.iter().for_each(|(tenant, usage)| samples.value(&[tenant], value(*usage)));
        };
        metric(&t::TENANT_KEYS, &|usage| usage.keys);
        metric(&t::TENANT_BYTES, &|usage| usage.bytes);
        let mut limit = |metric, value: &dyn Fn(TenantLimits) -> Option<u64>| {
            let mut samples = page.metric(metric);
            for (name, tenant) in made() {
                value(tenant.limits).into_iter().for_each(|value| samples.value(&[name], value));
            }
        };
        limit(&t::TENANT_MAX_KEYS, &|limits| limits.max_keys);
        limit(&t::TENANT_MAX_BYTES, &|limits| limits.max_bytes);
    }

    /// Endpoints beyond the limit of label sets are added up, so that an alert still sees their keys.
    fn write_held(self, page: &mut Page) {
        let (queries, now_ms) = (self.region.key_queries(), clock::wall_unix_ms());
        for (waiting, count, age) in [
            (queries.held(), &t::KEYS_HELD, &t::OLDEST_HELD_KEY_AGE),
            (queries.kept(), &t::EVENTS_KEPT, &t::OLDEST_KEPT_EVENT_AGE),
            (queries.suspended(), &t::SAGAS_UNFINISHED, &t::OLDEST_UNFINISHED_SAGA_AGE),
        ] {
            let (named, others) = waiting.split_at(waiting.len().min(limits::MAX_LABEL_SETS));
            let rows = named.iter().map(|one| ([one.tenant.as_str(), one.endpoint.as_str()], one.keys, one.oldest));
            let rest = others.first().map(|first| ([OTHER; 2], others.iter().map(|one| one.keys).sum(), first.oldest));
            let rows = Vec::from_iter(rows.chain(rest));
            let mut samples = page.metric(count);
            rows.iter().for_each(|([tenant, endpoint], keys, _)| samples.value(&[tenant, endpoint], keys));
            let mut samples = page.metric(age);
            for ([tenant, endpoint], _, oldest) in &rows {
                samples.value(&[tenant, endpoint], now_ms.saturating_sub(oldest.unix_ms()) / 1_000);
            }
        }
        let mut samples = page.metric(&t::PAUSES);
        for one in queries.paused() {
            samples.value(&[&one.tenant, &one.endpoint], one.workers + usize::from(one.is_whole));
        }
    }

    fn write_credentials(self, page: &mut Page) {
        let mut samples = page.metric(&t::TOKEN_REMAINING);
        for (name, seconds) in self.region.cluster_config().credentials.remaining_s(clock::wall_unix_ms()) {
            samples.value(&[name], seconds);
        }
    }

    fn write_homes(self, page: &mut Page) {
        let homes = self.region.homes().statuses();
        let mut samples = page.metric(&t::HOME_ACTING);
        for HomeStatus { name, partition, home, .. } in &homes {
            for region in &home.order {
                samples.value(&[name, partition, region], u8::from(*region == home.acting));
            }
        }
        let mut each = |metric, value: &dyn Fn(&HomeStatus) -> Option<f64>| {
            let mut samples = page.metric(metric);
            for status in &homes {
                value(status).into_iter().for_each(|value| samples.value(&[&status.name, &status.partition], value));
            }
        };
        each(&t::HOME_EPOCH, &|status| Some(status.home.epoch.0 as f64));
        each(&t::HOME_LEASE, &|status| Some(status.lease_left.as_secs_f64()).filter(|left| *left > 0.0));
        let in_doubt = |status: &HomeStatus| status.home.ended.iter().filter(|ended| ended.lost.is_none()).count();
        each(&t::HOME_LEASE_OVER, &|status| Some(status.lease_expired_for.as_secs_f64()));
        each(&t::EPOCHS_IN_DOUBT, &|status| Some(in_doubt(status) as f64));
        each(&t::UNSHIPPED_CHANGES, &|status| status.replication_lag.map(|(changes, _)| changes as f64));
        each(&t::UNSHIPPED_AGE, &|status| status.replication_lag.map(|(_, age)| age.as_secs_f64()));
        let mut samples = page.metric(&t::KEYS_IN_DOUBT);
        for partition in self.region.partitions.iter().filter(|partition| partition.global_view.is_some()) {
            let counted = partition.slot.leader().map(|leader| leader.keys_in_doubt.load(Ordering::Relaxed));
            counted.into_iter().for_each(|keys| samples.value(&[&partition.id()], keys));
        }
        let mut samples = page.metric(&t::UNSHIPPED_LOCAL_CHANGES);
        for partition in self.region.partitions.iter().filter(|partition| partition.slot.is_serving()) {
            for home in &self.region.config.homes.all() {
                let unreplicated = partition.unreplicated_local(home);
                unreplicated.into_iter().for_each(|changes| samples.value(&[home, &partition.id()], changes));
            }
        }
        let mut samples = page.metric(&t::MANUAL_FAILOVER);
        if self.region.global().is_some() {
            samples.value(&[], u8::from(self.region.cluster_config().failover == Failover::Manual));
        }
        let mut samples = page.metric(&t::VOTES);
        if self.region.global().is_some() {
            samples.value(&[], self.region.keys().vote_count());
        }
        let mut samples = page.metric(&t::OPEN_CONFLICTS);
        for replica in self.region.global().into_iter().flat_map(|global| global.replicas()) {
            // Read errors are reported by other metrics.
            let open = replica.open_tasks(None, limits::MAX_LABEL_SETS).map_or(0, |open| open.len());
            samples.value(&[&replica.group().partition()], open);
        }
    }

    fn write_peers(self, page: &mut Page, groups: &[GroupValues<'_>]) {
        let me = self.region.settings.group.node_id;
        let members = groups.iter().flat_map(|group| group.members.nodes.keys().copied());
        let others: BTreeSet<NodeId> = members.filter(|id| *id != me).collect();
        let mut samples = page.metric(&t::PEER_REACHABLE);
        for id in &others {
            samples.value(&[id], u8::from(self.region.peers.is_reachable(*id)));
        }
        let (slow, mut samples) = (self.region.health().nodes().slow_in_their_regions(), page.metric(&t::PEER_SLOW));
        for id in &others {
            samples.value(&[id], u8::from(slow.contains_key(id)));
        }
    }

    fn write_roles(self, page: &mut Page, groups: &[GroupValues<'_>]) {
        let me = self.region.settings.group.node_id;
        let mut samples = page.metric(&t::RAFT_ROLE);
        for group in groups {
            let stopped = group.partition.group.stop_reason().is_some();
            let now = Role::of(me, group.leadership, &group.members, stopped);
            for role in Role::ALL {
                samples.value(&[&group.partition.id(), &role.name()], u8::from(role == now));
            }
        }
    }
}

fn read_group(partition: &Partition) -> GroupValues<'_> {
    let group = &partition.group;
    GroupValues {
        partition,
        gauges: group.gauges(),
        progress: group.progress(),
        leadership: group.leader(),
        members: group.members(),
        sizes: group.store().last_sizes(),
    }
}

/// Writes one sample for each partition.
fn write_each<V: Display>(
    page: &mut Page,
    metric: &'static t::Metric,
    groups: &[GroupValues<'_>],
    value: impl Fn(&GroupValues<'_>) -> V,
) {
    let mut samples = page.metric(metric);
    for group in groups {
        samples.value(&[&group.partition.id()], value(group));
    }
}

fn write_raft(page: &mut Page, groups: &[GroupValues<'_>]) {
    let mut samples = page.metric(&t::RAFT_LAG);
    for group in groups {
        for (peer, lag) in &group.gauges.lag {
            samples.value(&[&group.partition.id(), peer], lag);
        }
    }
    let mut samples = page.metric(&t::RAFT_QUORUM_AGE);
    for group in groups {
        if let Some(age) = group.gauges.quorum_ack_age {
            samples.value(&[&group.partition.id()], age.as_secs_f64());
        }
    }
    write_each(page, &t::RAFT_LEADER, groups, |group| group.leadership.leader.unwrap_or_default());
    write_each(page, &t::RAFT_LEADER_CHANGES, groups, |group| metrics::leader_changes(group.partition.id()));
    write_each(page, &t::RAFT_TERM, groups, |group| group.progress.term);
    write_each(page, &t::RAFT_VOTERS, groups, |group| group.members.voters.len());
    write_each(page, &t::RAFT_LEARNERS, groups, |group| {
        group.members.nodes.len().saturating_sub(group.members.voters.len())
    });
    write_each(page, &t::RAFT_LAST_LOG, groups, |group| group.progress.last_log_index);
    write_each(page, &t::RAFT_APPLIED, groups, |group| group.progress.applied_index);
    write_each(page, &t::RAFT_SNAPSHOT, groups, |group| group.progress.snapshot_index);
    write_each(page, &t::RAFT_PURGED, groups, |group| group.progress.purged_index);
    write_each(page, &t::QUEUED_OPERATIONS, groups, |group| group.gauges.queued_operations);
    write_each(page, &t::QUEUED_BYTES, groups, |group| group.gauges.queued_bytes);
}

fn write_store(page: &mut Page, groups: &[GroupValues<'_>]) {
    write_each(page, &t::KEYS_IN_PROGRESS, groups, |group| group.partition.keys_in_progress());
    write_each(page, &t::PARTITION_SERVING, groups, |group| u8::from(group.partition.group.stop_reason().is_none()));
    write_each(page, &t::CLOCK_HELD, groups, |group| u8::from(group.partition.is_clock_held()));
    write_each(page, &t::LOG_TIME, groups, |group| {
        let ms = group.partition.group.state().log_time.unix_ms();
        format!("{}.{:03}", ms / 1_000, ms % 1_000)
    });
    write_each(page, &t::STORE_KEYS, groups, |group| group.sizes.keys);
    write_each(page, &t::STORE_LIVE_BYTES, groups, |group| group.sizes.live_bytes);
    write_each(page, &t::STORE_TABLE_BYTES, groups, |group| group.sizes.table_bytes);
    write_each(page, &t::STORE_BLOB_BYTES, groups, |group| group.sizes.blob_bytes);
    write_each(page, &t::STORE_MEMORY_BYTES, groups, |group| group.sizes.memory_bytes);
}
