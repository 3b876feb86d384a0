//! Runs a scenario on a simulated cluster that serves, and answers the questions that scenarios share.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast::base::limits::FAILBACK_AFTER_MS;
use holdfast::rules::cluster_config::state::AllowedTenants;
use holdfast::rules::policy::Severity;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use holdfast_client::proto::v1::reserve_response::Outcome;

use super::operator;
use super::services::TENANT_WITH_HOME;
use super::trace::Trace;
use super::world::{Setting, World, run};
use crate::client::{self, Client};
use crate::key_calls::{AGREEMENT_TIMEOUT, ReserveCall, TENANT};
use crate::regions::{tagged, until_granted_at};
use crate::{harness, policies};

/// Longer than any home lease.
pub(super) const LEASE: Duration = Duration::from_secs(13);
/// Maximum time from the loss of a region until its homes grant new keys again, in a new cluster on one continent.
pub(super) const FAILOVER: Duration = Duration::from_secs(5);
/// How long a region has to be present before a home is moved to it.
pub(super) const PRESENT: Duration = Duration::from_millis(FAILBACK_AFTER_MS);
pub(super) const THREE: &[&str] = &["eu", "us", "ap"];

/// A cluster, with a client of each node.
pub(super) struct Regions {
    pub(super) world: World,
    clients: Vec<Client>,
}

impl Regions {
    pub(super) fn new(world: World) -> anyhow::Result<Self> {
        let clients = world.nodes().map(|node| Client::grpc(world.api(node)?)).collect::<anyhow::Result<_>>()?;
        Ok(Self { world, clients })
    }

    pub(super) fn at(&self, node: u64) -> anyhow::Result<&Client> {
        self.clients.get(usize::try_from(node)? - 1).with_context(|| format!("no node {node}"))
    }

    /// Waits until new keys of a home are granted to callers of a node.
    pub(super) async fn until_granted(&self, node: u64, home: &str) -> anyhow::Result<Duration> {
        until_granted_at(self.world.api(node)?, self.world.setting.partitions, home).await
    }

    /// Waits until new keys of every home are granted to callers of a node.
    pub(super) async fn until_all_granted(&self, node: u64) -> anyhow::Result<()> {
        for home in self.world.setting.homes() {
            self.until_granted(node, home).await?;
        }
        Ok(())
    }

    /// Admits callers after a restore or another loss, and waits until they are served.
    pub(super) async fn accept_loss(&self, node: u64) -> anyhow::Result<()> {
        crate::restore::accept_loss(self.world.api(node)?).await?;
        self.until_all_granted(node).await
    }

    /// The first node of the region that acts for a home in the first partition, according to `node`.
    pub(super) async fn acting(&self, node: u64, home: &str) -> anyhow::Result<u64> {
        let homes = operator::homes(&self.world, node).await?;
        let region = homes.into_iter().find(|status| status.home == home).context("no such home")?.acting;
        self.world.nodes().find(|node| self.world.region(*node) == Some(region.as_str())).context("no such region")
    }

    /// Makes a region the preferred one of a home, and waits until it acts.
    pub(super) async fn move_home(&self, node: u64, home: &str, to: u64) -> anyhow::Result<()> {
        let region = self.world.region(to).unwrap_or_default().to_owned();
        let request = api::MoveHomeRequest { signature: policies::signature(), home: home.to_owned(), region };
        client::admin(self.world.api(node)?)?.move_home(request).await?;
        harness::until("the home is there", AGREEMENT_TIMEOUT, async || {
            let homes = operator::homes(&self.world, node).await?;
            let is_there = |status: &api::HomeStatus| Some(status.acting.as_str()) == self.world.region(to);
            Ok(homes.iter().filter(|status| status.home == home).all(is_there).then_some(()))
        })
        .await
    }

    /// A new key of a home, in the epoch that a node reports.
    pub(super) async fn minted(&self, node: u64, home: &str) -> anyhow::Result<String> {
        let mut client = ReservationsClient::new(client::channel(self.world.api(node)?)?);
        let epochs = client.epochs(api::EpochsRequest {}).await?.into_inner().epochs;
        tagged(home, epochs.into_iter().find(|at| at.home == home).context("no such home")?.epoch)
    }

    /// Waits until every region replays this answer to a key.
    pub(super) async fn until_replayed(&self, key: &str, answer: &api::Envelope) -> anyhow::Result<()> {
        for node in self.world.nodes() {
            let client = self.at(node)?;
            let is = |outcome| if let Outcome::Replay(replay) = outcome { replay.envelope } else { None };
            let what = format!("{key} is replayed");
            let replay = harness::until(&what, AGREEMENT_TIMEOUT, async || {
                Ok(ReserveCall::new(key, 99).send(client).await.ok().and_then(is))
            });
            ensure!(replay.await? == *answer, "{key} has another answer");
        }
        Ok(())
    }

    /// The open conflicts, according to a node.
    pub(super) async fn conflicts(&self, node: u64) -> anyhow::Result<Vec<api::Conflict>> {
        operator::conflicts(&self.world, node).await
    }

    /// Waits until all regions have the same conflicts, with at least one response beside an answer.
    pub(super) async fn until_found(&self) -> anyhow::Result<Vec<api::Conflict>> {
        harness::until("every region has the conflict", AGREEMENT_TIMEOUT, async || {
            let mut listed = Vec::new();
            for node in self.world.nodes() {
                // A node that has just returned may not respond yet.
                let Ok(conflicts) = self.conflicts(node).await else { return Ok(None) };
                listed.push(conflicts);
            }
            let is_same = listed.windows(2).all(|pair| pair.first() == pair.last());
            Ok(listed.pop().filter(|conflicts| is_same && conflicts.iter().any(|conflict| !conflict.ran.is_empty())))
        })
        .await
    }

    /// Requests a key, as a service that has no response yet.
    pub(super) async fn reserve_again(&self, node: u64, key: &str) -> anyhow::Result<Outcome> {
        ReserveCall::new(key, 7).outcome(self.at(node)?).await
    }
}

/// Runs a scenario with several seeds.
pub(super) fn run_scenario<F>(regions: &[&'static str], witness: Option<u64>, story: F) -> anyhow::Result<()>
where
    F: AsyncFnOnce(Regions) -> anyhow::Result<()> + Copy + Send + 'static,
{
    run_scenario_with(Severity::High, regions, witness, story)
}

/// Like [`run_scenario`], for endpoints of this severity.
pub(super) fn run_scenario_with<F>(
    severity: Severity,
    regions: &[&'static str],
    witness: Option<u64>,
    story: F,
) -> anyhow::Result<()>
where
    F: AsyncFnOnce(Regions) -> anyhow::Result<()> + Copy + Send + 'static,
{
    run_scenario_in(&Setting { witness, severity, ..Setting::new(1, regions) }, 2, story)
}

/// Runs a scenario with a number of seeds, from that of the setting on.
pub(super) fn run_scenario_in<F>(setting: &Setting, seeds: u32, story: F) -> anyhow::Result<()>
where
    F: AsyncFnOnce(Regions) -> anyhow::Result<()> + Copy + Send + 'static,
{
    let first = harness::seed(setting.seed)?;
    for seed in first..first + u64::from(harness::number("SEEDS", seeds)?) {
        let trace = Trace::of(&format!("scenario-{seed}"))?;
        let ran = run(Setting { seed, ..setting.clone() }, trace, async move |world| {
            create_tenants(&world).await?;
            let regions = Regions::new(world)?;
            regions.until_granted(regions.world.setting.founders.min(2).try_into()?, "eu").await?;
            grant_apart(&regions.world).await?;
            story(regions).await
        });
        let ran = ran.with_context(|| {
            let test = std::thread::current().name().unwrap_or_default().to_owned();
            format!("SEED={seed} SEEDS=1 make test ARGS={test} repeats it")
        })?;
        harness::report(&format!("seed {seed}: {:?} simulated", ran.simulated));
    }
    Ok(())
}

/// Runs a scenario on a cluster of one node, whose address it gets.
pub(super) fn on_one_node<F>(severity: Severity, story: F) -> anyhow::Result<()>
where
    F: AsyncFnOnce(World, SocketAddr) -> anyhow::Result<()> + Copy + Send + 'static,
{
    run_scenario_in(&Setting { severity, partitions: 4, ..Setting::new(1, &["eu"]) }, 1, async move |regions| {
        let address = regions.world.api(1)?;
        story(regions.world, address).await
    })
}

pub(super) fn granted(outcome: Outcome) -> Option<api::Granted> {
    if let Outcome::Granted(grant) = outcome { Some(grant) } else { None }
}

/// Makes all endpoints `local` if their severity is low. A policy can do this, a node's setting cannot.
pub(super) async fn grant_apart(world: &World) -> anyhow::Result<()> {
    const POLICY: &str = "[policy.all]\nendpoints = [\"*\"]\nseverity = \"low\"\n";
    if world.setting.severity != Severity::Low {
        return Ok(());
    }
    harness::until("every node has the policy", Duration::from_secs(60), async || {
        for node in world.nodes() {
            // Refused if the policy is there already.
            let _ = policies::apply(world.api(node)?, 0, POLICY).await;
            let request = api::GetPoliciesRequest { revision: None };
            let held = client::admin(world.api(node)?)?.get_policies(request).await;
            if held.ok().and_then(|held| held.into_inner().revision).is_none_or(|held| held.revision == 0) {
                return Ok(None);
            }
        }
        Ok(Some(()))
    })
    .await
}

/// Creates the tenants, if they have to be registered, and waits until the founding nodes know them.
pub(super) async fn create_tenants(world: &World) -> anyhow::Result<()> {
    if world.setting.tenants == AllowedTenants::Any {
        return Ok(());
    }
    let first_home = *world.setting.homes().first().context("no homes")?;
    for (tenant, home) in [(TENANT, ""), (TENANT_WITH_HOME, first_home)] {
        let (signature, tenant, home) = (policies::signature(), tenant.to_owned(), home.to_owned());
        let request = api::CreateTenantRequest { signature, tenant, home, limits: None };
        for node in world.nodes().take(world.setting.founders) {
            // The same request may be repeated. The response has the tenant once the node has applied it.
            harness::until("a node has the tenant", Duration::from_secs(60), async || {
                let created = client::admin(world.api(node)?)?.create_tenant(request.clone()).await;
                Ok(created.ok().and_then(|created| created.into_inner().tenant))
            })
            .await?;
        }
    }
    Ok(())
}
