//! A leader that lacks processor time asks only a majority for its votes, and the other regions when it has to.

use std::cell::Cell;
use std::time::Duration;

use anyhow::ensure;
use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use tokio::time::sleep;

use super::environment;
use super::orders::{order, uuid};
use super::regions::{Regions, THREE};
use super::registration::{Loss, REPLICATED, ROUND_TRIP, apart, run, votes};
use super::world::host;

/// Clients of a heavy load, and of a light one.
const MANY: u32 = 24;
const FEW: u32 = 4;
/// Longer than a leader waits for a lost voter.
const MOMENT: Duration = Duration::from_millis(600);

/// Lets clients place orders at node 1 for as long as `meanwhile` runs. Returns its result, and the slowest order.
async fn with_clients<T>(
    regions: &Regions,
    clients: u32,
    meanwhile: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<(T, Duration)> {
    let (is_over, slowest) = (Cell::new(false), Cell::new(Duration::ZERO));
    let client = async |number| {
        sleep(ROUND_TRIP * number / clients).await;
        while !is_over.get() {
            let took = order(regions.at(1)?, &uuid()).await?;
            slowest.set(slowest.get().max(took));
        }
        anyhow::Ok(())
    };
    let observer = async {
        let result = meanwhile.await;
        is_over.set(true);
        result
    };
    let (_, result) = tokio::try_join!(try_join_all((0..clients).map(client)), observer)?;
    Ok((result, slowest.get()))
}

/// The regions are equally far apart. A slower disk makes node 3 the second to answer.
fn let_node_2_answer_first() {
    environment::set_sync_duration(Duration::from_millis(1));
    environment::set_sync_duration_of(host(3), Duration::from_millis(8));
}

/// A node whose tasks ran late once counts as busy for ten seconds.
fn make_busy() {
    environment::pause(host(1), Duration::from_millis(20));
}

/// Whether node 2 gets nearly all requests of node 1, once the earlier votes are dropped.
async fn is_node_3_spared(regions: &Regions) -> anyhow::Result<bool> {
    sleep(REPLICATED).await;
    let (first, second) = (votes(&regions.world, 2).await?, votes(&regions.world, 3).await?);
    ensure!(first > 20, "node 2 has only {first} votes");
    Ok(second < first / 10)
}

#[test]
fn only_a_busy_leader_under_heavy_load_spares_a_region_its_votes() -> anyhow::Result<()> {
    run(&apart(THREE, ROUND_TRIP)?, async |regions| {
        let_node_2_answer_first();
        for (is_busy, clients) in [(false, MANY), (true, FEW), (true, MANY)] {
            if is_busy {
                make_busy();
            }
            let (is_spared, _) = with_clients(&regions, clients, is_node_3_spared(&regions)).await?;
            ensure!(is_spared == (is_busy && clients == MANY), "{is_spared} with {clients} clients, busy: {is_busy}");
        }
        Ok(())
    })
}

#[test]
fn a_busy_leader_that_loses_its_voter_fails_no_order() -> anyhow::Result<()> {
    for loss in [Loss::Killed, Loss::CutOff] {
        run(&apart(THREE, ROUND_TRIP)?, async move |regions| {
            let_node_2_answer_first();
            make_busy();
            let lose_it = async {
                ensure!(is_node_3_spared(&regions).await?);
                loss.begin(&regions.world, 2).await;
                sleep(MOMENT).await;
                Ok(())
            };
            // The patience is two round trips and 100 ms. Then the other region takes a third.
            let ((), slowest) = with_clients(&regions, MANY, lose_it).await?;
            ensure!(slowest < 6 * ROUND_TRIP, "{slowest:?} while the voter is {loss:?}");
            let ((), slowest) = with_clients(&regions, MANY, sleep(MOMENT).map(Ok)).await?;
            ensure!(slowest < 2 * ROUND_TRIP, "{slowest:?} after the voter was {loss:?}");
            Ok(())
        })?;
    }
    Ok(())
}
