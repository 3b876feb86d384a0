//! Jobs that keep failing, on a region whose partitions have three leaders.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use futures_util::future::try_join_all;
use holdfast::base::clock;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::time::sleep;

use super::nodes::leaders;
use super::orders::{receipt, uuid};
use super::regions::{Regions, run_scenario_in};
use super::world::Setting;
use crate::key_calls::{self, ReserveCall, TENANT};
use crate::{client, policies};

const WORKERS: u64 = 9;
const WORK: Duration = Duration::from_millis(500);

fn three_leaders() -> Setting {
    Setting { partitions: 6, ..Setting::new(1, &["eu"; 3]) }
}

/// Runs one job through a node. Returns its key, or `None` if it is paused.
async fn job(regions: &Regions, (kind, worker): (api::WorkKind, u64), fails: bool) -> anyhow::Result<Option<String>> {
    let (key, client) = (uuid(), regions.at(worker % 3 + 1)?);
    let request = api::ReserveRequest {
        kind: kind.into(),
        worker: worker.to_string(),
        ..ReserveCall::new(&key, 1).once().message()
    };
    let grant = match policies::outcome(client, request).await? {
        Outcome::Granted(grant) => grant,
        Outcome::Limited(limited)
            if limited.limit == "paused" && (1_000..=30_000).contains(&limited.retry_after_ms) =>
        {
            return Ok(None);
        }
        other => bail!("{other:?}"),
    };
    sleep(WORK).await;
    if fails {
        let (tenant, cause) = (TENANT.to_owned(), "exception OperationalError".to_owned());
        let extend = api::ExtendRequest { tenant, key: key.clone(), token: grant.token, lease_ms: 30_000, cause };
        client.extend(extend).await.map_err(|error| anyhow!("{error:?}"))?;
    } else {
        key_calls::complete(client, &key, &grant, &receipt()).await?;
    }
    Ok(Some(key))
}

async fn is_reported(regions: &Regions, node: u64) -> anyhow::Result<bool> {
    let status = client::admin(regions.world.api(node)?)?.status(api::StatusRequest::default()).await?.into_inner();
    Ok(status.health.unwrap_or_default().findings.iter().any(|finding| finding.kind == "work_paused"))
}

#[test]
fn an_outage_holds_few_keys_and_one_trial_runs_at_a_time() -> anyhow::Result<()> {
    run_scenario_in(&three_leaders(), 1, async |regions| {
        regions.until_all_granted(1).await?;
        let is_spread =
            async || Ok(leaders(&regions.world, 1).await.ok().filter(|all| (1..=3).all(|node| all.contains(&node))));
        crate::harness::until("every node leads", Duration::from_secs(120), is_spread).await?;
        let done = job(&regions, (api::WorkKind::Job, 0), false).await?.unwrap_or_default();
        let (began, failures) = (clock::monotonic(), RefCell::new(Vec::new()));
        let outage = (0..WORKERS).map(async |worker| {
            while clock::monotonic().since(began) < Duration::from_secs(60) {
                match job(&regions, (api::WorkKind::Job, worker), true).await? {
                    Some(_) => failures.borrow_mut().push(clock::monotonic().since(began)),
                    None => sleep(Duration::from_millis(100)).await,
                }
            }
            anyhow::Ok(())
        });
        try_join_all(outage).await?;
        let trials = Vec::from_iter(failures.take().into_iter().skip_while(|at| *at < 3 * WORK));
        ensure!(
            (4..=6).contains(&trials.len()) && trials.is_sorted_by(|one, next| *one + 4 * WORK < *next),
            "{trials:?}"
        );
        for node in 1..=3 {
            ensure!(is_reported(&regions, node).await?, "node {node}");
            ensure!(ReserveCall::new(&done, 2).replayed(regions.at(node)?).await? == receipt());
        }

        let (returned, slowest) = (clock::monotonic(), Cell::new(Duration::ZERO));
        let recovery = (0..WORKERS).map(async |worker| {
            while job(&regions, (api::WorkKind::Job, worker), false).await?.is_none() {
                sleep(Duration::from_secs(1)).await;
            }
            slowest.set(clock::monotonic().since(returned));
            anyhow::Ok(())
        });
        try_join_all(recovery).await?;
        ensure!(slowest.get() < Duration::from_secs(36) && !is_reported(&regions, 1).await?, "{slowest:?}");
        Ok(())
    })
}

#[test]
fn work_that_strangers_can_make_fail_is_never_paused() -> anyhow::Result<()> {
    use api::WorkKind::{Job, SignedWebhook, Unspecified, UnverifiedWebhook};
    run_scenario_in(&three_leaders(), 1, async |regions| {
        regions.until_all_granted(1).await?;
        for kind in [Unspecified, UnverifiedWebhook] {
            for worker in 0..12 {
                ensure!(job(&regions, (kind, worker % 2), true).await?.is_some(), "{kind:?}");
            }
        }
        for _ in 0..5 {
            ensure!(job(&regions, (SignedWebhook, 1), true).await?.is_some());
        }
        sleep(WORK).await;
        ensure!(job(&regions, (SignedWebhook, 1), false).await?.is_none());
        ensure!(
            job(&regions, (Unspecified, 1), false).await?.is_some() && job(&regions, (Job, 2), false).await?.is_some()
        );
        Ok(())
    })
}
