//! Whole clusters in one process: real nodes with a simulated network, simulated clocks, and disks that lose what was
//! not synced. Everything random comes from a seed, so the same seed repeats a run packet by packet.
//!
//! | files | what they are |
//! |---|---|
//! | `environment`, `disk`, `world`, `node_settings`, `trace` | time, randomness and syncs; power cuts; hosts, and the test among them; packets and logs |
//! | `regions`, `operator` | what a scenario asks of a cluster, and does to it |
//! | `workload`, `orders`, `services` | three loads: every call of the API at random; new orders that must succeed; services that fail |
//! | `leases`, `unknown_outcomes`, `quotas`, `nodes`, `queries`, `held_clock` | scenarios, mostly of one region |
//! | `scenarios`, `founding`, `failover`, `hidden_keys`, `local_grants`, `registration`, `bursts`, `busy_leaders`, `growth`, `erasure` | scenarios of several regions |
//! | `outdated_data`, `mistakes` | older copies of disks and reused numbers: scenarios, and at random after the faults of a seed |
//! | `absences` | a node or region returns, within the kept log and beyond it |
//! | `addresses`, `strangers`, `verdicts`, `corrections` | nodes at new addresses; mistaken restores and other clusters; wrong verdicts, and their correction |
//! | `deliveries`, `pauses` | webhooks that are kept across regions; jobs that keep failing |
//! | `health` | the judgement of each node, compared with what new keys get there |
//! | `slow_disks` | disks whose syncs are slow or hang |
//! | `replacement` | an operator replaces a lost region, beside random cuts |
//! | `liveness`, `timers`, `recovery` | partial faults that are never repaired; the duration of a failover; restores |
//! | `seeds`, `fault_schedule`, `operations`, `checker` | random faults: their plan, the calls of `services`, the check of the result |

mod absences;
mod addresses;
mod bursts;
mod busy_leaders;
mod checker;
mod corrections;
mod deliveries;
mod disk;
mod doubt;
mod environment;
mod erasure;
mod failover;
mod fault_schedule;
mod founding;
mod growth;
mod health;
mod held_clock;
mod hidden_keys;
mod jobs;
mod leases;
mod liveness;
mod local_grants;
mod lost_data;
mod mistakes;
mod node_settings;
mod nodes;
mod operations;
mod operator;
mod orders;
mod outdated_data;
mod pauses;
mod peak_day;
mod queries;
mod quotas;
mod recovery;
mod regions;
mod registration;
mod replacement;
mod scenarios;
mod seeds;
mod services;
mod slow_disks;
mod slow_links;
mod stalls;
mod strangers;
mod timers;
mod trace;
mod unknown_outcomes;
mod verdicts;
mod workload;
mod world;

use std::time::Duration;

use tokio::time::sleep;

use self::trace::Trace;
use self::workload::under_workload;
use self::world::{Setting, World, run};
use crate::harness;
use crate::regions::until_granted_at;

fn region(seed: u64) -> Setting {
    Setting { partitions: 2, ..Setting::new(seed, &["local"; 3]) }
}

/// Runs a workload while two of three nodes lose power: for `lasts` before, and as long after.
async fn power_cut(world: World, lasts: Duration) -> anyhow::Result<()> {
    let until_serving = async || until_granted_at(world.api(3)?, world.setting.partitions, "local").await;
    until_serving().await?;
    let cut = async {
        sleep(lasts).await;
        world.crash(&[1, 2]).await;
        world.start(&[1, 2]).await;
        until_serving().await?;
        sleep(lasts).await;
        Ok(())
    };
    under_workload(&world, cut).await.map(drop)
}

/// The first simulation of a process, whose result is ignored.
async fn warm_up(world: World) -> anyhow::Result<()> {
    power_cut(world, Duration::from_millis(50)).await
}

#[test]
fn the_same_seed_is_the_same_run_packet_by_packet() -> anyhow::Result<()> {
    let digest = |name, seed| -> anyhow::Result<u64> {
        let ran = run(region(seed), Trace::whole(name)?, async |world| power_cut(world, Duration::from_secs(1)).await)?;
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
        under_workload(&world, async {
            sleep(Duration::from_secs(5)).await;
            environment::set_lying(true);
            sleep(Duration::from_secs(10)).await;
            world.crash(&[1, 2, 3]).await;
            environment::set_lying(false);
            world.start(&[1, 2, 3]).await;
            sleep(Duration::from_secs(5)).await;
            Ok(())
        })
        .await
    });
    let refused = ran.err().map(|error| format!("{error:#}")).unwrap_or_default();
    anyhow::ensure!(refused.contains("stored data is damaged"), "a node started on it: {refused}");
    Ok(())
}
