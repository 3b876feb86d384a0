//! Whole clusters in one process: real nodes with a simulated network, simulated clocks, and disks that lose what was
//! not synced. Everything random comes from a seed, so the same seed repeats a run packet by packet.
//!
//! Reading order: `environment` (time, randomness, syncs), `disk` (power cuts), `world` (hosts, and the test among
//! them), `trace` (packets and logs). Then the tests: here with the workload of `chaos/`, in `scenarios`,
//! `local_grants` and `registration` (with the load of `orders`) one case at a time, in `seeds` with random faults. For
//! those, `fault_schedule` plans the faults, `services` work through them with the calls of `operations`, and `checker`
//! checks the result. `growth` does the same while a cluster gets more regions.

mod checker;
mod disk;
mod environment;
mod fault_schedule;
mod growth;
mod local_grants;
mod operations;
mod orders;
mod registration;
mod scenarios;
mod seeds;
mod services;
mod trace;
mod world;

use std::time::Duration;

use anyhow::Context as _;
use holdfast::cluster_config::state::AllowedTenants;
use holdfast::policy::Severity;
use holdfast_client::proto::v1 as api;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::services::TENANT_WITH_HOME;
use self::trace::Trace;
use self::world::{Setting, World, run};
use crate::history::OnLapse;
use crate::key_calls::TENANT;
use crate::workload::Workload;
use crate::workload_run::{check_history, request_every_key};
use crate::{client, harness, policies};

/// Concurrent clients.
const WORKERS: u64 = 6;

fn region(seed: u64) -> Setting {
    Setting { partitions: 2, ..Setting::new(seed, &["local"; 3]) }
}

/// Runs a workload during `meanwhile`, and checks its history.
async fn work(world: &World, meanwhile: impl Future<Output = ()>) -> anyhow::Result<()> {
    let setting = &world.setting;
    let on_lapse = if setting.severity == Severity::Critical { OnLapse::Hold } else { OnLapse::Regrant };
    let (end, over) = watch::channel(false);
    let crowd = Workload::new(setting.seed, on_lapse, world.target(), over, setting.has_several_regions());
    let mut workers = JoinSet::new();
    for number in 0..WORKERS {
        workers.spawn(crowd.worker(number).run());
    }
    meanwhile.await;
    end.send_replace(true);
    while let Some(ended) = workers.join_next().await {
        ended?;
    }
    request_every_key(&crowd).await?;
    crowd.add_events(&world.events());
    check_history(&crowd, setting.seed)?;
    Ok(())
}

/// Makes all endpoints `local` if their severity is low. A policy can do this, a node's setting cannot.
async fn grant_apart(world: &World) -> anyhow::Result<()> {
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
async fn create_tenants(world: &World) -> anyhow::Result<()> {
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

/// Runs a workload while two of three nodes lose power.
async fn power_cut(world: World) -> anyhow::Result<()> {
    work(&world, async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        world.crash(&[1, 2]).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        world.start(&[1, 2]).await;
        tokio::time::sleep(Duration::from_secs(3)).await;
    })
    .await
}

/// Runs a simulation whose result is ignored. Values that a process creates once and keeps take from the random
/// sequence of its first simulation, which therefore differs from later ones.
fn warm_up() -> anyhow::Result<()> {
    run(region(1), Trace::default(), power_cut).map(|_| ())
}

#[test]
fn the_same_seed_is_the_same_run_packet_by_packet() -> anyhow::Result<()> {
    warm_up()?;
    let digest = |name, seed| -> anyhow::Result<u64> {
        let ran = run(region(seed), Trace::whole(name)?, power_cut)?;
        harness::report(&format!("seed {seed}: {:?} simulated, digest {:016x}", ran.simulated, ran.digest));
        Ok(ran.digest)
    };
    let first = digest("first", 7)?;
    assert_eq!(digest("again", 7)?, first);
    assert_ne!(digest("other", 8)?, first);
    Ok(())
}

/// Shows that the power cut works: if a disk reports its log as synced and is lying, the next start detects it.
#[test]
fn a_disk_that_lied_is_refused() -> anyhow::Result<()> {
    let ran = run(region(harness::seed(1)?), Trace::default(), async |world| {
        work(&world, async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            environment::set_lying(true);
            tokio::time::sleep(Duration::from_secs(10)).await;
            world.crash(&[1, 2, 3]).await;
            environment::set_lying(false);
            world.start(&[1, 2, 3]).await;
            tokio::time::sleep(Duration::from_secs(5)).await;
        })
        .await
    });
    let refused = ran.err().map(|error| format!("{error:#}")).unwrap_or_default();
    anyhow::ensure!(refused.contains("stored data is damaged"), "a node started on it: {refused}");
    Ok(())
}
