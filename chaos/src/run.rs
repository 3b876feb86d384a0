//! One run of `make chaos`: starts three regions and their callers, injects faults, and checks the results.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::ValueEnum as _;
use holdfast::base::platform;
use holdfast_client::client::FencingToken;
use holdfast_client::proto::v1 as api;
use rand::RngExt as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::check_server::{CheckServer, ChecksFile};
use crate::client::admin;
use crate::cluster::{self, Cluster, ClusterConfig, SERVING_DEADLINE};
use crate::history::OnLapse;
use crate::netns;
use crate::payments::checker::{ConflictLedger, LedgerEntry, between_epochs, check_effects};
use crate::payments::{OTHER_TENANT, PaymentsWorkload, PlantedBug, TENANT};
use crate::region_fault::RegionFault;
use crate::region_nemesis::RegionNemesis;
use crate::report::{Coverage, MAX_PRINTED, Report, RunResults};
use crate::rng::SeededRng;
use crate::workload::Target;
use crate::workload_run::{BrokenPromises, OutcomeCounts, RunningWorkload};
use crate::{clock, first_loss, harness};

/// The regions. Each is also the name of a home.
pub const REGIONS: [&str; 3] = ["eu", "us", "ap"];
/// Number of clients that use the whole API, beside the callers of the payments workload.
const API_CLIENTS: u64 = 4;
/// Deadline for all callers to get their responses after the faults were repaired. The slowest callers pause for 40 s.
const RESPONSES_DEADLINE: Duration = Duration::from_secs(240);
/// Timeout of one query to a node.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Policies for the endpoints of the payments workload. Payments have none, so they run with the defaults. That of
/// transfers is added when their check has its URL.
const POLICIES: &str = "[policy.mails]\nendpoints = [\"POST /mails\"]\nseverity = \"medium\"\nretention = \"7d\"\n\n\
                        [policy.pushes]\nendpoints = [\"POST /pushes\"]\nseverity = \"low\"\nretention = \"7d\"\n";
/// Limit of new keys a second for the tenant that abusers use.
const ABUSE_LIMIT: u64 = 20;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct RunPlan {
    pub seed: u64,
    /// How long faults are injected.
    pub duration: Duration,
    /// Nodes of each region.
    pub nodes: usize,
    /// New orders a second.
    pub rate: u32,
    /// Round-trip time between two regions.
    pub round_trip: Duration,
    /// The faults to inject. Empty for all.
    pub faults: Vec<RegionFault>,
    /// The bugs to plant.
    pub planted_bugs: Vec<PlantedBug>,
}

impl RunPlan {
    /// The command that repeats the run, as far as real processes can be repeated.
    pub fn command(&self) -> String {
        let Self { seed, duration, nodes, rate, round_trip, faults, planted_bugs } = self;
        let (minutes, round_trip_ms) = (duration.as_secs_f64() / 60.0, round_trip.as_millis());
        let mut flags =
            format!("--seed {seed} --minutes {minutes} --nodes {nodes} --rate {rate} --round-trip-ms {round_trip_ms}");
        if !faults.is_empty() {
            let names: Vec<String> = faults.iter().map(|fault| format!("{fault:?}")).collect();
            flags += &format!(" --faults {}", names.join(","));
        }
        if !planted_bugs.is_empty() {
            let names: Vec<String> = planted_bugs
                .iter()
                .filter_map(PlantedBug::to_possible_value)
                .map(|one| one.get_name().to_owned())
                .collect();
            flags += &format!(" --plant {}", names.join(","));
        }
        format!("make chaos ARGS='{flags}'")
    }
}

/// Runs it. If a promise was broken, the logs of all processes are copied to `out`.
///
/// # Errors
/// If the regions do not start, so that there is nothing to check.
pub async fn run(plan: &RunPlan, out: &Path) -> anyhow::Result<Report> {
    // The traffic between regions passes through this process, so it needs many open files.
    platform::raise_open_file_limit()?;
    let mut report = None;
    let checks = ChecksFile::new()?;
    let config =
        ClusterConfig::default().with_regions(REGIONS, plan.nodes).flag("--checks-file", checks.path().display());
    let config = if netns::available()? { config.with_round_trip(plan.round_trip) } else { config };
    let ended = cluster::with_cluster(config, async |cluster| {
        let mut ran = run_workloads(plan, cluster, &checks).await;
        if let (Ok(report), Err(panic)) = (&mut ran, cluster.no_panic()) {
            report.broken.push(summary_of(&panic));
        }
        if !ran.as_ref().is_ok_and(|report| report.broken.is_empty()) {
            cluster.keep_logs(out)?;
        }
        report = Some(ran?);
        Ok(())
    })
    .await;
    match (report, ended) {
        // The report already contains any panic of a node.
        (Some(report), _) => Ok(report),
        (None, Err(error)) => Err(error),
        (None, Ok(())) => bail!("the run has no result"),
    }
}

/// The first line of an error, and the message of a panic. The rest of the nodes' output is in the logs.
fn summary_of(error: &anyhow::Error) -> String {
    let text = format!("{error:#}");
    let panic = text.lines().skip(1).skip_while(|line| !line.contains("panicked at")).take(2);
    text.lines().take(1).chain(panic).collect::<Vec<_>>().join(" ")
}

async fn run_workloads(plan: &RunPlan, cluster: &mut Cluster, checks: &ChecksFile) -> anyhow::Result<Report> {
    let mut nemesis = RegionNemesis::new(plan.seed, plan.nodes, &plan.faults)?;
    let check = CheckServer::bind(cluster.own_address(), checks, TENANT).await?;
    set_policies(cluster, check.url()).await?;
    let payments = start_payments(plan, cluster).await?;
    let mut api_clients = RunningWorkload::start_clients(cluster, OnLapse::Regrant, plan.seed, API_CLIENTS);
    let (ended, mut beside) = (Arc::new(watch::channel(BTreeSet::new()).0), JoinSet::new());
    let asked = Arc::clone(&payments);
    beside.spawn(check.serve(move |question| Arc::clone(&asked).answer(question)));
    beside.spawn(Arc::clone(&payments).start_callers(plan.rate));
    beside.spawn(watch_failovers(cluster.target(), plan.seed, Arc::clone(&ended)));

    let end = clock::now() + plan.duration;
    let injected = async {
        if nemesis.can_stage_loss() {
            nemesis
                .begin_after(first_loss::inject(cluster, &payments, plan.seed, || !ended.borrow().is_empty()).await?);
        }
        nemesis.run(cluster, end.saturating_sub(clock::now())).await
    }
    .await;
    let fault_seconds = payments.timeline.seconds().len();
    let ledger = match injected {
        Ok(()) => finish(cluster, &payments, &mut api_clients).await,
        Err(error) => Err(error),
    };
    if ledger.is_err() {
        payments.close(Duration::ZERO).await;
    }
    beside.shutdown().await;

    let (effect_log, mut broken) = (payments.effect_log(), Vec::new());
    if let Err(error) = &ledger {
        broken.push(format!("the regions did not recover: {}", summary_of(error)));
    }
    let declared_lost: Vec<_> = nemesis.lost_periods.iter().map(|period| period.declared.clone()).collect();
    let found = check_effects(&effect_log, ledger.as_ref().ok(), &declared_lost);
    for logged in found.iter().take(MAX_PRINTED).filter_map(|finding| effect_log.get(&finding.order)) {
        harness::report(&cluster.responses_of_nodes(&format!("/v1/keys/{TENANT}/{}", logged.key)).await);
    }
    broken.extend(found.iter().map(ToString::to_string));
    api_clients.lost_periods.clone_from(&nemesis.lost_periods);
    // This also stops the nodes.
    let (api_calls, unchecked) = match api_clients.check(cluster, plan.seed).await {
        Ok(kinds) => (kinds, None),
        Err(error) if error.is::<BrokenPromises>() => {
            broken.push(error.to_string());
            (OutcomeCounts::default(), None)
        }
        Err(error) => {
            (OutcomeCounts::default(), Some(format!("the API clients were not checked: {}", summary_of(&error))))
        }
    };
    let coverage = Coverage {
        takeovers: ended.borrow().len() as u64,
        tails: effect_log
            .values()
            .filter(|logged| logged.unreplicated.as_ref().is_some_and(|hidden| hidden.is_done))
            .count() as u64,
        in_doubt: payments.timeline.seconds().iter().map(|second| u64::from(second.in_doubt)).sum(),
        conflicts: ledger.map_or(0, |ledger| between_epochs(&effect_log, &ledger)),
        verdicts: effect_log.values().map(|logged| logged.verdicts).sum(),
    };
    Ok(Report::new(plan, &payments, RunResults { nemesis, fault_seconds, api_calls, unchecked, coverage, broken }))
}

/// Starts the payments once the regions agree on the acting region of each home, and every node has the policies.
async fn start_payments(plan: &RunPlan, cluster: &Cluster) -> anyhow::Result<Arc<PaymentsWorkload>> {
    cluster.until_replicated().await?;
    let mut places = Vec::new();
    for region in cluster.regions() {
        let mut nodes = Vec::new();
        for node in cluster.nodes_of(region) {
            let address = cluster.addresses(node)?.api;
            harness::until("a node has the policies", SERVING_DEADLINE, async || {
                Ok(admin(address)?.get_policies(api::GetPoliciesRequest { revision: None }).await.ok())
            })
            .await?;
            nodes.push(address);
        }
        places.push((region, nodes));
    }
    PaymentsWorkload::start(&places, plan.seed, plan.duration, plan.planted_bugs.clone())
}

async fn set_policies(cluster: &Cluster, check: &str) -> anyhow::Result<()> {
    let signature = Some(api::Signature { actor: "chaos".to_owned(), reason: "start of the workload".to_owned() });
    let limits = Some(api::TenantLimits { keys_per_second: Some(ABUSE_LIMIT), ..api::TenantLimits::default() });
    let (tenant, home) = (OTHER_TENANT.to_owned(), String::new());
    let other_tenant = api::CreateTenantRequest { signature: signature.clone(), tenant, home, limits };
    let text = format!(
        "{POLICIES}\n[policy.transfers]\nendpoints = [\"POST /transfers\"]\nseverity = \"high\"\ncheck = \"{check}\"\n"
    );
    let sources = vec![api::PolicySource { name: "payments.toml".to_owned(), text }];
    let request = api::ApplyPoliciesRequest { signature, expected_revision: 0, sources, prune: true, shorten: true };
    let address = cluster.addresses(*cluster.nodes().first().context("no node")?)?.api;
    harness::until("the policies are applied", SERVING_DEADLINE, async || {
        Ok(admin(address)?.apply_policies(request.clone()).await.ok().map(|_| ()))
    })
    .await?;
    harness::until("a tenant has a limit", SERVING_DEADLINE, async || {
        Ok(admin(address)?.create_tenant(other_tenant.clone()).await.ok().map(|_| ()))
    })
    .await
}

/// Waits until every caller has a response, requests it again from every region, and returns the conflicts that the
/// regions found.
///
/// # Errors
/// If the regions do not recover, or keys stay in doubt.
async fn finish(
    cluster: &mut Cluster,
    payments: &Arc<PaymentsWorkload>,
    api_clients: &mut RunningWorkload,
) -> anyhow::Result<ConflictLedger> {
    harness::report("no more faults: every caller gets its response, which is then requested from every region");
    payments.close(RESPONSES_DEADLINE).await;
    cluster.until_serving(SERVING_DEADLINE).await?;
    api_clients.stop().await?;
    cluster.until_replicated().await?;
    payments.find_held_transfers().await?;
    payments.check_final_responses().await;
    let conflicts = cluster.conflicts(*cluster.nodes().first().context("no node")?).await?;
    let mut ledger = ConflictLedger::new();
    for conflict in conflicts.into_iter().filter(|conflict| conflict.tenant == TENANT) {
        let token = conflict.fencing.unwrap_or_default();
        let token = FencingToken { epoch: token.epoch, sequence: token.sequence };
        let ran = conflict.ran.into_iter().map(|envelope| envelope.body).collect();
        ledger.entry(conflict.key).or_default().push(LedgerEntry { token, responses: ran });
    }
    Ok(ledger)
}

/// Epochs that ended by a failover: home, partition and number.
type Failovers = BTreeSet<(String, u32, u64)>;

/// Polls random nodes for ended epochs.
async fn watch_failovers(target: watch::Receiver<Target>, seed: u64, seen: Arc<watch::Sender<Failovers>>) {
    let mut random = SeededRng::new(seed);
    loop {
        sleep(QUERY_TIMEOUT / 4).await;
        let nodes = target.borrow().clone();
        let Some((_, address)) = nodes.get(random.random_range(0..nodes.len().max(1))) else { continue };
        let Ok(mut admin) = admin(*address) else { continue };
        let Ok(Ok(homes)) = timeout(QUERY_TIMEOUT, admin.homes(api::HomesRequest {})).await else { continue };
        seen.send_modify(|seen| {
            for home in homes.into_inner().homes {
                seen.extend(home.ended.iter().map(|ended| (home.home.clone(), home.partition, ended.epoch)));
            }
        });
    }
}
