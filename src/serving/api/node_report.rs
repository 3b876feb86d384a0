//! What a node reports of itself to the consoles of all nodes. The figures are those of its metrics and its status.

use std::time::Duration;

use crate::base::peer_proto::v1::{ClientCounts, HomeReport, NodeReport, Totals};
use crate::base::telemetry::metrics::{Outcome, readings};
use crate::base::{clock, limits, platform};
use crate::region::Region;
use crate::router::cluster::Cluster;
use crate::rules::cluster_config::state::Tenant;
use crate::rules::cluster_config::usage::Usage;
use crate::serving::api::encode;

/// The report of this node. `None` until its groups have started.
pub(crate) async fn own_report(cluster: &Cluster, with_clients: bool) -> Option<NodeReport> {
    let (region, uptime) = (cluster.region()?, cluster.uptime());
    let members = cluster.region_nodes().into_iter().map(|node| node.node_id);
    let unreachable_peers = members.filter(|node_id| !cluster.peers().is_reachable(*node_id)).collect();
    let report = platform::run_blocking(move || read(&region, with_clients)).await.ok()?;
    Some(NodeReport { uptime_ms: millis(uptime), unreachable_peers, ..report })
}

fn read(region: &Region, with_clients: bool) -> NodeReport {
    let vitals = region.health().vitals();
    let homes = region.homes().statuses().into_iter().map(|status| HomeReport {
        home: status.name.to_string(),
        partition: status.partition.0.into(),
        lease_over_ms: millis(status.lease_expired_for),
        unshipped: status.replication_lag.map(|(changes, _)| changes),
        unshipped_ms: status.replication_lag.map_or(0, |(_, age)| millis(age)),
    });
    let readings::Totals { calls, duplicates_prevented, overloads, indefinite, reserve_durations } = readings::totals();
    NodeReport {
        status: Some(encode::status(region.admin().status())),
        min_free_disk_bytes: region.disk().least_bytes(),
        behind: vitals.behind,
        cut_off_partitions: vitals.partitions.iter().map(|partition| u32::from(partition.cut_off)).sum(),
        voters: vitals.voters,
        clock_unix_ms: clock::wall_unix_ms(),
        homes: homes.collect(),
        quota_shares: quota_shares(region).into_iter().collect(),
        backup_age_ms: region.backups().age_ms(),
        certificate_remaining_s: vitals.certificate_remaining_s,
        tls_files_invalid: vitals.tls_files_invalid,
        totals: Some(Totals { calls, duplicates_prevented, overloads, indefinite, reserve_durations }),
        clients: if with_clients { client_counts() } else { Vec::new() },
        ..NodeReport::default()
    }
}

/// The tenants that are nearest to a quota, with the share of it that they use.
fn quota_shares(region: &Region) -> Vec<(String, f64)> {
    let config = region.cluster_config();
    if config.tenants.values().all(|tenant| quota_share(Usage::default(), tenant).is_none()) {
        return Vec::new();
    }
    let usages = region.usage().by_tenant().into_iter();
    let mut shares: Vec<_> = usages
        .filter_map(|(name, usage)| Some((name.to_string(), quota_share(usage, config.tenants.get(&name)?)?)))
        .collect();
    shares.sort_by(|a, b| b.1.total_cmp(&a.1));
    shares.truncate(limits::CONSOLE_ROWS);
    shares
}

/// The share of its nearest quota that a tenant uses. `None` if it has no quota.
pub(crate) fn quota_share(usage: Usage, tenant: &Tenant) -> Option<f64> {
    let quotas = [(usage.keys, tenant.limits.max_keys), (usage.bytes, tenant.limits.max_bytes)];
    quotas.into_iter().filter_map(|(used, most)| Some(used as f64 / most?.max(1) as f64)).reduce(f64::max)
}

fn client_counts() -> Vec<ClientCounts> {
    let mut clients = Vec::new();
    readings::for_each_client(|[tenant, endpoint, client_version], count| {
        let (granted, replays) = (count(Outcome::Granted) + count(Outcome::GrantedAgain), count(Outcome::Replay));
        let (mismatches, in_progress) = (count(Outcome::Mismatch), count(Outcome::InProgress));
        let refusals = [
            Outcome::OtherCaller,
            Outcome::Unknown,
            Outcome::InDoubt,
            Outcome::Superseded,
            Outcome::Expired,
            Outcome::Limited,
        ];
        let failures = [Outcome::FailedDefinite, Outcome::FailedIndefinite];
        let refusals: u64 = refusals.into_iter().chain(failures).map(count).sum();
        clients.push(ClientCounts {
            tenant: tenant.to_owned(),
            endpoint: endpoint.to_owned(),
            client_version: client_version.to_owned(),
            calls: granted + replays + mismatches + in_progress + refusals,
            replays,
            mismatches,
            refusals,
        });
    });
    clients
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
