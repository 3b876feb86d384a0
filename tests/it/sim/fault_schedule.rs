//! The plan that a seed makes for a simulation: the shape of the cluster, its network, and a sequence of faults with
//! time to work between them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use anyhow::Context as _;
use holdfast::rules::cluster_config::state::AllowedTenants;
use holdfast::rules::policy::Severity;
use holdfast_client::proto::v1 as api;
use rand::RngExt as _;
use tokio::time::{sleep, timeout};

use super::world::{Setting, World};
use crate::call_error::CallError;
use crate::rng::SeededRng;
use crate::{client, harness, policies};

/// Duration of a fault that needs no failover, in milliseconds: from less than an election to more than one.
const SHORT_MS: Range<u64> = 200..4_000;
/// Duration of a fault that outlasts a home lease and the wait of the region that takes over, in milliseconds.
const LONG_MS: Range<u64> = 14_000..18_000;
/// Time without faults before each, in milliseconds.
const QUIET_MS: Range<u64> = 300..2_500;
/// How long a region is cut off before it loses power with all that it did meanwhile, in milliseconds.
const ISOLATED_MS: u64 = 2_000;
/// Maximum share of messages that are lost. It breaks a few connections a minute.
const MAX_LOSS: f64 = 0.000_3;
/// Timeout of an operator's request.
const PATIENCE: Duration = Duration::from_secs(3);
/// One cluster in this many has `local` endpoints. As many have manual failover, a region that is declared lost, three
/// nodes in each region, or a home whose keys are all `global`.
const RARE: u32 = 6;

/// A fault of one or several nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// They lose power at the same moment, and return.
    Crash,
    /// They are cut off, lose power some time later with all that they did alone, and return.
    Vanish,
    /// They are cut off from the others, in both directions.
    Cut,
    /// They can receive, but not send.
    Mute,
    /// They can send, but not receive.
    Deaf,
    /// Messages between them and the others are held back, and all arrive later.
    Hold,
}

const FAULTS: [Fault; 6] = [Fault::Crash, Fault::Vanish, Fault::Cut, Fault::Mute, Fault::Deaf, Fault::Hold];

/// A planned event.
#[derive(Clone, Debug)]
enum Event {
    Strikes {
        fault: Fault,
        nodes: Vec<u64>,
        lasts: Duration,
    },
    /// An operator moves a home to another region.
    Moves {
        home: &'static str,
        to: &'static str,
    },
}

/// Everything that a seed determines before the simulation begins.
#[derive(Clone, Debug)]
pub(super) struct FaultSchedule {
    pub(super) setting: Setting,
    /// The share of messages that are lost.
    lost: f64,
    /// Failover is manual: the home of a lost region waits for it, or for an operator.
    is_manual: bool,
    /// A region that is away for long is declared lost, and returns later.
    is_given_up: bool,
    /// All keys of one home are `global`.
    is_global: bool,
    /// The events, each with the quiet time before it.
    events: Vec<(Duration, Event)>,
}

/// How often the events had an effect on the cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct FaultCounts {
    /// Homes that another region took over because their lease had ended.
    pub(super) takeovers: usize,
    /// Nodes that lost power and returned.
    pub(super) restarts: usize,
    /// Epochs that an operator declared lost.
    pub(super) given_up: u32,
    /// The last moments of a region that was destroyed, in which it could not replicate. Empty if there was none.
    pub(super) unreplicated_ns: Range<u64>,
}

fn ms(random: &mut SeededRng, range: Range<u64>) -> Duration {
    Duration::from_millis(random.random_range(range))
}

fn one_of<T: Copy>(random: &mut SeededRng, of: &[T]) -> anyhow::Result<T> {
    of.get(random.random_range(0..of.len().max(1))).copied().context("nothing to choose from")
}

impl FaultSchedule {
    pub(super) fn of(seed: u64) -> anyhow::Result<Self> {
        let mut random = SeededRng::new(seed ^ 0x6661_7465);
        let (regions, witness) = match random.random_range(0..10) {
            0..6 => (vec!["eu", "us", "ap"], None),
            6..8 => (vec!["eu", "us", "ap"], Some(3)),
            _ => (vec!["local"; 3], None),
        };
        let partitions = if regions.first() == regions.last() { 2 } else { 1 };
        let severity = one_of(&mut random, &[Severity::Critical, Severity::High, Severity::Medium])?;
        // A separate random sequence, so that older seeds keep the rest of their plan.
        let mut rare = SeededRng::new(seed ^ 0x7261_7265);
        let [is_local, is_manual, is_given_up, is_wide, is_global] = [(); 5].map(|()| rare.random_ratio(1, RARE));
        let severity = if is_local { Severity::Low } else { severity };
        let nearest_ms = random.random_range(2..60);
        let apart_ms = nearest_ms..nearest_ms + random.random_range(1..40);
        // A witness has one node.
        let is_wide = is_wide && witness.is_none() && regions.first() != regions.last();
        let each = if is_wide { 3 } else { 1 };
        let regions: Vec<_> = regions.into_iter().flat_map(|region| std::iter::repeat_n(region, each)).collect();
        let tenants = one_of(&mut rare, &[AllowedTenants::Any, AllowedTenants::Registered])?;
        // Most runs that hold their keys do so by default, as users run them.
        let is_plain = severity == Severity::Critical && !seed.is_multiple_of(4);
        let severity = if is_plain { Severity::High } else { severity };
        let setting =
            Setting { witness, partitions, severity, is_plain, apart_ms, tenants, ..Setting::new(seed, &regions) };
        // Scrubs purge the logs, so a node that was away needs snapshots.
        let setting = match seed % 3 {
            0 => Setting { encrypts: true, scrub_interval: Duration::from_secs(30), ..setting },
            _ => setting,
        };
        let lost = if random.random_bool(0.5) { 0.0 } else { random.random_range(0.0..MAX_LOSS) };
        let mut events = Vec::new();
        let (count, outlasting) = match setting.has_several_regions() {
            // Rarely two regions are lost in a row, so that two epochs may be unsettled at the same time.
            true => (3, 1 + usize::from(random.random_bool(0.2))),
            false => (4, 0),
        };
        for number in 0..count {
            let lasts_ms = if number < outlasting { LONG_MS } else { SHORT_MS };
            events.push((ms(&mut random, QUIET_MS), event(&mut random, &setting, lasts_ms)?));
        }
        Ok(Self { setting, lost, is_manual, is_given_up, is_global, events })
    }

    /// The regions of which at least one node is cut off or loses power.
    pub(super) fn fault_names(&self) -> BTreeSet<&'static str> {
        let is_struck = |node: u64| {
            let by = |event: &Event| matches!(event, Event::Strikes { nodes, .. } if nodes.contains(&node));
            self.events.iter().any(|(_, event)| by(event))
        };
        (1..).zip(&self.setting.regions).filter(|(node, _)| is_struck(*node)).map(|(_, region)| *region).collect()
    }

    /// Executes the plan, and repairs all faults.
    pub(super) async fn inject_all(&self, world: &World) -> anyhow::Result<FaultCounts> {
        let mut marks = FaultCounts::default();
        if self.is_manual && self.setting.has_several_regions() {
            let node = world.nodes().next().context("no nodes")?;
            let request = api::SetFailoverRequest { signature: policies::signature(), manual: true };
            harness::until("failover is manual", Duration::from_secs(60), async || {
                Ok(client::admin(world.api(node)?)?.set_failover(request.clone()).await.ok())
            })
            .await?;
        }
        if self.is_global && self.setting.has_several_regions() {
            let node = world.nodes().next().context("no nodes")?;
            let home = self.setting.homes().first().copied().unwrap_or_default().to_owned();
            let request = api::SetHomeConsistencyRequest { signature: policies::signature(), home, global: true };
            harness::until("a home is global", Duration::from_secs(60), async || {
                Ok(client::admin(world.api(node)?)?.set_home_consistency(request.clone()).await.ok())
            })
            .await?;
        }
        world.lose(self.lost).await;
        for (quiet, event) in &self.events {
            sleep(*quiet).await;
            world.note(format!("{event:?}"));
            // If a link is cut in one direction, the simulated network repairs both directions as soon as it loses a
            // message there.
            let is_one_way = matches!(event, Event::Strikes { fault: Fault::Mute | Fault::Deaf, .. });
            world.lose(if is_one_way { 0.0 } else { self.lost }).await;
            match event {
                Event::Strikes { fault, nodes, lasts } => {
                    self.inject(world, (*fault, *lasts), nodes, &mut marks).await?;
                }
                Event::Moves { home, to } => move_home(world, home, to).await?,
            }
        }
        world.lose(0.0).await;
        world.note("all is well again".to_owned());
        Ok(marks)
    }

    async fn inject(
        &self,
        world: &World,
        (fault, lasts): (Fault, Duration),
        nodes: &[u64],
        marks: &mut FaultCounts,
    ) -> anyhow::Result<()> {
        match fault {
            Fault::Crash => world.crash(nodes).await,
            Fault::Vanish => {
                world.links(nodes, turmoil::partition);
                sleep(lasts.min(Duration::from_millis(ISOLATED_MS))).await;
                world.crash(nodes).await;
                world.links(nodes, turmoil::repair);
            }
            Fault::Cut => world.links(nodes, turmoil::partition),
            Fault::Mute => world.links(nodes, turmoil::partition_oneway),
            Fault::Deaf => world.links(nodes, |one, other| turmoil::partition_oneway(other, one)),
            Fault::Hold => world.links(nodes, turmoil::hold),
        }
        sleep(lasts).await;
        if let Some(other) = world.nodes().find(|node| !nodes.contains(node)) {
            marks.takeovers += count_failovers(world, other).await;
            if self.is_given_up && lasts >= Duration::from_millis(LONG_MS.start) {
                marks.given_up += declare_lost(world, other, nodes).await?;
            }
        }
        match fault {
            Fault::Crash | Fault::Vanish => {
                marks.restarts += nodes.len();
                world.start(nodes).await;
            }
            Fault::Cut | Fault::Mute | Fault::Deaf => world.links(nodes, turmoil::repair),
            Fault::Hold => world.links(nodes, turmoil::release),
        }
        Ok(())
    }
}

fn event(random: &mut SeededRng, setting: &Setting, lasts_ms: Range<u64>) -> anyhow::Result<Event> {
    let homes = setting.homes();
    if setting.has_several_regions() && lasts_ms == SHORT_MS && random.random_bool(0.4) {
        let home = one_of(random, &homes)?;
        let others: Vec<&'static str> = homes.into_iter().filter(|other| *other != home).collect();
        return Ok(Event::Moves { home, to: one_of(random, &others)? });
    }
    let fault = one_of(random, &FAULTS)?;
    let nodes: Vec<u64> = (1..).zip(&setting.regions).map(|(node, _)| node).collect();
    // A power cut may hit all nodes.
    let is_common = fault == Fault::Crash && lasts_ms == SHORT_MS && random.random_bool(0.3);
    let nodes = if is_common {
        nodes
    } else {
        let one = one_of(random, &nodes)?;
        let region = setting.nodes_of_same_region(one);
        // One node of a region, or all of them. A long fault hits all, so that another region has to take over.
        if region.len() == 1 || lasts_ms == LONG_MS || random.random_bool(0.5) { region } else { vec![one] }
    };
    Ok(Event::Strikes { fault, nodes, lasts: ms(random, lasts_ms) })
}

/// An operator declares the regions of these nodes lost. Returns the number of lost epochs: 0 if the regions still act.
async fn declare_lost(world: &World, node: u64, lost: &[u64]) -> anyhow::Result<u32> {
    let mut epochs = 0;
    for region in lost.iter().filter_map(|lost| world.region(*lost)).collect::<BTreeSet<_>>() {
        let request = api::DeclareLostRequest { signature: policies::signature(), region: region.to_owned() };
        let outcome = timeout(PATIENCE, client::admin(world.api(node)?)?.declare_lost(request)).await;
        let given_up = match outcome {
            Ok(Ok(answer)) => answer.into_inner().epochs,
            Ok(Err(refused)) if CallError::from_status(&refused).definite => 0,
            // Without a response, the request may have taken effect.
            Ok(Err(_)) | Err(_) => 1,
        };
        world.note(format!("region {region} is declared lost, with {given_up} epochs"));
        epochs += given_up;
    }
    Ok(epochs)
}

/// Number of homes with an ended epoch that is not settled, according to a node; 0 if it does not respond.
async fn count_failovers(world: &World, node: u64) -> usize {
    let homes =
        async { client::admin(world.api(node)?)?.homes(api::HomesRequest {}).await.map_err(anyhow::Error::from) };
    match timeout(PATIENCE, homes).await {
        Ok(Ok(answer)) => answer.into_inner().homes.iter().filter(|home| !home.ended.is_empty()).count(),
        Ok(Err(_)) | Err(_) => 0,
    }
}

/// Requests a switchover. The regions may refuse it at the moment, and callers must not notice either way.
async fn move_home(world: &World, home: &str, to: &str) -> anyhow::Result<()> {
    let node = world.nodes().next().context("no nodes")?;
    let request =
        api::MoveHomeRequest { signature: policies::signature(), home: home.to_owned(), region: to.to_owned() };
    let outcome = timeout(PATIENCE, client::admin(world.api(node)?)?.move_home(request)).await;
    world.note(format!(
        "home {home} is to go to {to}: {}",
        if matches!(outcome, Ok(Ok(_))) { "agreed" } else { "no response" }
    ));
    Ok(())
}
