//! An operator who makes a mistake with a node's disk or number after the faults of a seed, while the services work. The
//! node has to be refused, and the operator then repairs the mistake as the runbook says.

use std::fs;
use std::time::Duration;

use anyhow::Context as _;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use tokio::time::sleep;

use super::fault_schedule::FaultSchedule;
use super::operator;
use super::regions::THREE;
use super::seeds::{Coverage, work};
use super::trace::Trace;
use super::world::{Setting, SimulationResult, World, run};
use crate::harness;
use crate::rng::SeededRng;

/// Longer than nodes take to reconnect, to see each other's writes, and to store that.
pub(super) const SEEN: Duration = Duration::from_secs(7);
/// Words in the refusal of an outdated directory.
pub(super) const OLDER_COPY: &str = "is an older copy";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mistake {
    /// The node starts on a copy of its disk from before the faults.
    Revert,
    /// Likewise, and it runs and restarts for a while before it reaches any other node.
    RevertUnseen,
    /// Such a copy starts on another machine, beside the node.
    Twin,
    /// The node starts without its volume.
    Wipe,
    /// The node is replaced, and an empty one joins under its number.
    ReuseNumber,
}

const MISTAKES: [Mistake; 5] =
    [Mistake::Revert, Mistake::RevertUnseen, Mistake::Twin, Mistake::Wipe, Mistake::ReuseNumber];

#[derive(Clone, Copy, Debug)]
struct Plan {
    mistake: Mistake,
    victim: u64,
    /// Two further machines in the victim's region.
    spares: [u64; 2],
    /// Whether the other nodes lose power first, so that they know only what they have stored.
    others_restart: bool,
}

impl Plan {
    /// Plans a mistake, and adds the spare machines to the cluster.
    fn add_to(faults: &mut FaultSchedule) -> anyhow::Result<Self> {
        let setting = &mut faults.setting;
        let mut random = SeededRng::new(setting.seed ^ 0x6f6f_7073);
        let nodes = (1..).zip(setting.regions.clone()).filter(|(node, _)| setting.witness != Some(*node));
        let (victim, region) = *nodes.collect::<Vec<_>>().choose(&mut random).context("no nodes")?;
        let is_alone = setting.regions.iter().filter(|other| **other == region).count() == 1;
        let mistake = match *MISTAKES.get(usize::try_from(setting.seed)? % MISTAKES.len()).context("no mistakes")? {
            // The only node of a region accepts completions by itself, and they are lost with the copy. `outdated_data`
            // has that case.
            Mistake::RevertUnseen if is_alone => Mistake::Revert,
            mistake => mistake,
        };
        let last = u64::try_from(setting.regions.len())?;
        setting.regions.extend([region; 2]);
        Ok(Self { mistake, victim, spares: [last + 1, last + 2], others_restart: random.random_bool(0.3) })
    }

    async fn execute(self, world: &World) -> anyhow::Result<()> {
        let Self { mistake, victim, spares: [first, second], others_restart } = self;
        world.note(format!("{self:?}"));
        if others_restart {
            let others: Vec<u64> = world.nodes().filter(|node| *node != victim).collect();
            world.crash(&others).await;
            world.start(&others).await;
            sleep(Duration::from_millis(10)).await;
        }
        match mistake {
            Mistake::Revert | Mistake::RevertUnseen | Mistake::Wipe => self.start_on_other_disk(world).await,
            Mistake::Twin => {
                fs::rename(world.kept_disk(victim), world.disk(first))?;
                start_as(world, first, victim, OLDER_COPY).await
            }
            Mistake::ReuseNumber => {
                operator::replace_node(world, victim, first).await?;
                world.join_at(second, first)?;
                start_as(world, second, victim, "never used").await
            }
        }
    }

    async fn start_on_other_disk(self, world: &World) -> anyhow::Result<()> {
        let Self { mistake, victim, .. } = self;
        let disk = world.disk(victim);
        let right_disk = disk.with_extension("right");
        world.crash(&[victim]).await;
        fs::rename(&disk, &right_disk)?;
        if mistake != Mistake::Wipe {
            fs::rename(world.kept_disk(victim), &disk)?;
        }
        world.expect_refusal(victim);
        if mistake == Mistake::RevertUnseen {
            run_unseen(world, victim).await;
            world.links(&[victim], turmoil::repair);
        } else {
            world.start(&[victim]).await;
        }
        world.until_refused(victim, if mistake == Mistake::Wipe { "lost its data" } else { OLDER_COPY }).await?;
        fs::remove_dir_all(&disk)?;
        fs::rename(&right_disk, &disk)?;
        world.start(&[victim]).await;
        Ok(())
    }
}

/// Cuts a stopped node off, and starts it twice.
pub(super) async fn run_unseen(world: &World, node: u64) {
    world.links(&[node], turmoil::partition);
    for _ in 0..2 {
        world.crash(&[node]).await;
        world.start(&[node]).await;
        sleep(Duration::from_secs(3)).await;
    }
}

/// Starts a spare machine under the number of another node, and waits for its refusal, which has to contain `words`.
pub(super) async fn start_as(world: &World, spare: u64, number: u64, words: &str) -> anyhow::Result<()> {
    world.change_settings(spare, |settings| settings.node_id = number);
    world.employ(spare);
    world.expect_refusal(spare);
    world.start(&[spare]).await;
    world.until_refused(spare, words).await?;
    world.retire(spare);
    Ok(())
}

/// Runs the faults and the mistake that a seed plans.
pub(super) fn simulate_seed(seed: u64, trace: Trace) -> anyhow::Result<SimulationResult<Coverage>> {
    let mut faults = FaultSchedule::of(seed)?;
    let plan = Plan::add_to(&mut faults)?;
    harness::report(&format!("seed {seed}: {plan:?} after {faults:?}"));
    let ran = run(faults.setting.clone(), trace, async move |world| {
        plan.spares.into_iter().for_each(|spare| world.retire(spare));
        work(&world, async || {
            sleep(Duration::from_secs(2)).await;
            world.keep(&[plan.victim]).await;
            let counts = faults.inject_all(&world).await?;
            sleep(SEEN).await;
            plan.execute(&world).await?;
            Ok(counts)
        })
        .await
    });
    ran.with_context(|| format!("SEED={seed} SEEDS=1 make test ARGS=random_mistakes repeats it"))
}

#[test]
fn random_mistakes_break_no_promise() -> anyhow::Result<()> {
    let first = harness::seed(1)?;
    let count = harness::number("SEEDS", MISTAKES.len().try_into()?)?;
    // Seeds 2 and 4 have nine nodes, and would take as long as all others.
    for seed in (first..).step_by(2).take(count.try_into()?) {
        simulate_seed(seed, Trace::of(&format!("mistake-{seed}"))?)?;
    }
    Ok(())
}

#[test]
fn an_upgrade_that_is_finished_while_a_new_cluster_starts_does_not_switch_registration_off() -> anyhow::Result<()> {
    let ran = run(Setting::new(1, THREE), Trace::of("early-upgrade")?, async |world| {
        while operator::finish_upgrade(&world, 1).await.is_err() {
            sleep(Duration::from_millis(10)).await;
        }
        let config = world.running(1).context("node 1 is down")?.cluster_config();
        anyhow::ensure!(config.registration.revision() > 0, "no key is registered");
        Ok(())
    });
    ran.map(drop)
}
