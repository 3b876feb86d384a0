//! Injects faults into several regions, one after the other: whole regions are killed, paused or cut off, homes move,
//! and single nodes fail.
//!
//! Each fault is repaired. Usually the regions recover before the next one, so that it hits regions that serve; some
//! faults come while they are still recovering. During some faults an operator also moves a home. A seed selects
//! faults, targets and durations.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::ValueEnum as _;
use holdfast_client::proto::v1 as api;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use tokio::time::{sleep, timeout};

use crate::checker::multi_region::LostPeriod;
use crate::client::admin;
use crate::clock;
use crate::cluster::{Cluster, SERVING_DEADLINE};
use crate::disk_corruption::corrupt_random_file;
use crate::harness;
use crate::home_moves::{SIGNATURE_FLAGS, move_command, move_home};
use crate::machine_faults::{self, Strace, SyncFault};
use crate::members::{self, ctl_until_done};
use crate::netns::MAX_NODES;
use crate::region_fault::RegionFault;
use crate::rng::SeededRng;

/// How long a region is away, in milliseconds: from less than its home lease to long enough for a failover.
const AWAY_MS: Range<u64> = 6_000..20_000;
/// How long until a failover has certainly happened, in milliseconds: longer than the home lease.
const FAILOVER_MS: Range<u64> = 15_000..18_000;
/// How long one node is away, in milliseconds: from less than an election to more than one.
const NODE_AWAY_MS: Range<u64> = 500..5_000;
/// How long a flapping link keeps its state, in milliseconds, and how many times it fails.
const FLAPS_MS: Range<u64> = 100..1_200;
const FLAPS: u32 = 10;
/// How long each chunk of up to 64 KiB occupies a slow link, in milliseconds.
const BUSY_MS: Range<u64> = 0..150;
/// Share of faults that are injected while the regions recover from the previous one.
const OVERLAP_SHARE: f64 = 0.3;
/// Time without faults between two others, in milliseconds.
const QUIET_MS: Range<u64> = 1_000..3_000;
/// Packet loss on a bad link, in percent.
const LOST_IN_A_HUNDRED: u32 = 5;
/// Delay of each sync on a slow disk.
const SLOW_SYNC: Duration = Duration::from_millis(60);
/// The same for a member that cannot keep up.
const VERY_SLOW_SYNC: Duration = Duration::from_secs(1);
/// Delay of each read on a slow disk.
const SLOW_READ: Duration = Duration::from_millis(50);
/// Offsets of wrong clocks. None is an hour ahead: from there on a node waits for an operator.
const CLOCKS: [&str; 3] = ["+50m", "-50m", "-10d"];
/// The setting that makes a node treat its disk as full: the highest value that it accepts, more than the disk has.
const UNREACHABLE_MIN_FREE: &str = "HOLDFAST_MIN_FREE_DISK_BYTES=1099511627776";
/// How long a switchover runs, in milliseconds, before the region that hands over is killed.
const MOVE_PROGRESS_MS: Range<u64> = 200..2_000;
/// Timeout of one operator request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// An injected fault, with times of [`clock::now_ns`].
#[derive(Clone, Debug)]
pub struct InjectedFault {
    pub fault: RegionFault,
    /// The region that it hit, or `all`.
    pub target: &'static str,
    pub from_ns: u64,
    pub to_ns: u64,
}

/// Selects and injects faults.
pub struct RegionNemesis {
    random: SeededRng,
    kinds: Vec<RegionFault>,
    /// The faults to inject before any is repeated. The next one is last.
    next: Vec<RegionFault>,
    /// Whether the faults were selected by name. Then each of them is injected, even after the end of the run.
    is_named: bool,
    pub injected: Vec<InjectedFault>,
    pub lost_periods: Vec<LostPeriod>,
}

impl RegionNemesis {
    /// Selects the faults for regions of `nodes` nodes each: those in `named`, each at least once and first in this
    /// order, or all possible ones if it is empty.
    ///
    /// # Errors
    /// If a named fault is not possible, and those of [`RegionFault::possible`].
    pub fn new(seed: u64, nodes: usize, named: &[RegionFault]) -> anyhow::Result<Self> {
        let possible = RegionFault::possible(nodes)?;
        if let Some(fault) = named.iter().find(|fault| !possible.contains(fault)) {
            bail!("{fault:?} needs more nodes in each region, or root and what `make setup` installs");
        }
        Ok(Self::of(seed, possible, named))
    }

    fn of(seed: u64, possible: Vec<RegionFault>, named: &[RegionFault]) -> Self {
        let (kinds, next) = match named {
            // The loss of a region comes first, so that even a short run has it.
            [] => (possible, vec![RegionFault::KillRegion]),
            named => (named.to_vec(), named.iter().rev().copied().collect()),
        };
        let (random, is_named) = (SeededRng::new(seed ^ 0x0073_746f_726d_2121), !named.is_empty());
        Self { random, kinds, next, is_named, injected: Vec::new(), lost_periods: Vec::new() }
    }

    /// Whether the run may begin with a staged loss of a region: no faults were named, and links can be cut.
    pub(crate) fn can_stage_loss(&self) -> bool {
        !self.is_named && !self.lacks_network_faults()
    }

    /// Takes a fault that was injected elsewhere in place of its own first one.
    pub(crate) fn begin_after(&mut self, first: InjectedFault) {
        self.next.clear();
        self.injected.push(first);
    }

    /// Injects one fault after the other, until the time is over and each named one was injected.
    ///
    /// # Errors
    /// If the regions do not recover, or a node ends unexpectedly.
    pub async fn run(&mut self, cluster: &mut Cluster, duration: Duration) -> anyhow::Result<()> {
        let end = clock::now() + duration;
        let mut in_a_row = false;
        while clock::now() < end || self.has_remaining_named() {
            if !in_a_row {
                self.wait(QUIET_MS).await;
            }
            let (fault, region) = (self.draw(), self.region(cluster)?);
            let is_replacing = matches!(fault, RegionFault::ReplaceNode | RegionFault::CorruptFile);
            if is_replacing && cluster.nodes().last() >= Some(&MAX_NODES) {
                // There is no number left for another node.
                continue;
            }
            let target =
                if matches!(fault, RegionFault::KillAll | RegionFault::MajoritiesRing) { "all" } else { region };
            cluster.note(format!("{fault:?}, {target}"));
            harness::report(&format!("{:>4} s left: {fault:?}, {target}", end.saturating_sub(clock::now()).as_secs()));
            let from_ns = clock::now_ns();
            let meanwhile = self.concurrent_move(cluster, fault)?;
            let (ended, ()) = tokio::join!(self.inject(cluster, fault, region), meanwhile);
            // Repairs the network even if the fault failed.
            let ended = ended.and(cluster.repair_network());
            self.injected.push(InjectedFault { fault, target, from_ns, to_ns: clock::now_ns() });
            ended.with_context(|| format!("{fault:?}, {target}"))?;
            in_a_row = self.random.random_bool(OVERLAP_SHARE)
                && self.next.last().is_some_and(|next| next.can_hit_recovering_regions());
            if !in_a_row {
                cluster.until_serving(SERVING_DEADLINE).await.with_context(|| format!("after {fault:?}, {target}"))?;
            }
        }
        cluster.until_serving(SERVING_DEADLINE).await
    }

    /// During every second fault, at random, an operator moves a home, whatever is broken at the time. Not during the
    /// first fault, which has to show its own effect, and not during those in which an operator acts already: the
    /// second move would only undo the first.
    fn concurrent_move(
        &mut self,
        cluster: &mut Cluster,
        fault: RegionFault,
    ) -> anyhow::Result<impl Future<Output = ()> + use<>> {
        let mut moves = None;
        let is_decided = matches!(
            fault,
            RegionFault::Switchover
                | RegionFault::KillDuringSwitchover
                | RegionFault::ManualFailover
                | RegionFault::KillGlobalRegion
                | RegionFault::DeclareLost
        );
        if !self.injected.is_empty() && self.random.random_bool(0.5) && !is_decided {
            let (home, to) = (self.region(cluster)?, self.region(cluster)?);
            let to = if to == home { next_region(cluster, home)? } else { to };
            let after = Duration::from_millis(self.random.random_range(0..AWAY_MS.start));
            cluster.note(format!("{after:?} later an operator moves home {home} to {to}"));
            let nodes: Vec<SocketAddr> = cluster
                .nodes()
                .into_iter()
                .map(|node| Ok(cluster.addresses(node)?.api))
                .collect::<anyhow::Result<_>>()?;
            moves = Some((home, to, after, nodes));
        }
        Ok(async move {
            let Some((home, to, after, nodes)) = moves else { return };
            sleep(after).await;
            for node in nodes {
                let signature = Some(api::Signature { actor: "chaos".to_owned(), reason: "a drill".to_owned() });
                let request = api::MoveHomeRequest { signature, home: home.to_owned(), region: to.to_owned() };
                let Ok(mut admin) = admin(node) else { continue };
                if matches!(timeout(REQUEST_TIMEOUT, admin.move_home(request)).await, Ok(Ok(_))) {
                    return;
                }
            }
        })
    }

    /// The selected faults that were not injected yet.
    fn remaining(&self) -> Vec<RegionFault> {
        self.not_injected_of(&self.kinds)
    }

    /// The faults that were not injected: of the named ones, or of all that exist.
    pub fn not_injected(&self) -> Vec<RegionFault> {
        self.not_injected_of(if self.is_named { &self.kinds } else { RegionFault::value_variants() })
    }

    fn not_injected_of(&self, kinds: &[RegionFault]) -> Vec<RegionFault> {
        let came = |fault: &RegionFault| self.injected.iter().any(|injected| injected.fault == *fault);
        kinds.iter().copied().filter(|fault| !came(fault)).collect()
    }

    /// Whether the machine allows no network faults, in a run that was to have all faults.
    pub fn lacks_network_faults(&self) -> bool {
        !self.is_named && !self.kinds.contains(&RegionFault::IsolateRegion)
    }

    /// Whether a named fault has yet to be injected.
    fn has_remaining_named(&self) -> bool {
        self.is_named && !self.remaining().is_empty()
    }

    /// Draws the next fault, in random order. None is repeated before all were drawn.
    fn draw(&mut self) -> RegionFault {
        if self.next.is_empty() {
            self.next.clone_from(&self.kinds);
            self.next.shuffle(&mut self.random);
            let missed = self.remaining();
            self.next.retain(|fault| missed.is_empty() || missed.contains(fault));
        }
        self.next.pop().unwrap_or(RegionFault::KillRegion)
    }

    fn region(&mut self, cluster: &Cluster) -> anyhow::Result<&'static str> {
        let regions = cluster.regions();
        regions.get(self.random.random_range(0..regions.len().max(1))).copied().context("the cluster has no region")
    }

    fn random_node(&mut self, nodes: &[u64]) -> anyhow::Result<u64> {
        nodes.get(self.random.random_range(0..nodes.len().max(1))).copied().context("the region has no node")
    }

    /// A node that leads a partition, if one is known, else any node.
    async fn leader(&mut self, cluster: &Cluster, inside: &[u64]) -> anyhow::Result<u64> {
        let known = cluster.topology(self.random_node(inside)?).await.map(|known| known.leaders).unwrap_or_default();
        let leaders: Vec<u64> = inside.iter().copied().filter(|node| known.contains(node)).collect();
        self.random_node(if leaders.is_empty() { inside } else { &leaders })
    }

    async fn wait(&mut self, ms: Range<u64>) {
        sleep(Duration::from_millis(self.random.random_range(ms))).await;
    }

    async fn inject(&mut self, cluster: &mut Cluster, fault: RegionFault, region: &'static str) -> anyhow::Result<()> {
        let inside = cluster.nodes_of(region);
        let is_in = |node: u64| inside.contains(&node);
        let one = match fault {
            RegionFault::KillLeader | RegionFault::PauseLeader => self.leader(cluster, &inside).await?,
            _ => self.random_node(&inside)?,
        };
        match fault {
            RegionFault::KillLeader => self.kill_for(cluster, &[one], NODE_AWAY_MS).await,
            RegionFault::PauseLeader => self.pause_for(cluster, &[one], NODE_AWAY_MS).await,
            RegionFault::IsolateNode => self.cut(cluster, NODE_AWAY_MS, |from, to| from == one || to == one).await,
            RegionFault::KillRegion => self.kill_for(cluster, &inside, AWAY_MS).await,
            RegionFault::KillAll => self.kill_for(cluster, &cluster.nodes(), AWAY_MS).await,
            RegionFault::PauseRegion => self.pause_for(cluster, &inside, AWAY_MS).await,
            RegionFault::IsolateRegion => self.cut(cluster, AWAY_MS, |from, to| is_in(from) != is_in(to)).await,
            RegionFault::DropInbound => self.cut(cluster, AWAY_MS, |from, to| !is_in(from) && is_in(to)).await,
            RegionFault::DropOutbound => self.cut(cluster, AWAY_MS, |from, to| is_in(from) && !is_in(to)).await,
            RegionFault::Bridge => {
                let others = cluster.nodes_of(next_region(cluster, region)?);
                let apart = |from: u64, to: u64| is_in(from) && others.contains(&to);
                self.cut(cluster, AWAY_MS, |from, to| apart(from, to) || apart(to, from)).await
            }
            RegionFault::MajoritiesRing => {
                let ring = cluster.nodes();
                let place = |node: u64| ring.iter().position(|one| *one == node).unwrap_or_default();
                // This many neighbours on each side form a majority with the node.
                let near = (ring.len() / 2).div_ceil(2);
                let apart = |from: u64, to: u64| {
                    let steps = place(from).abs_diff(place(to));
                    steps.min(ring.len() - steps) > near
                };
                self.cut(cluster, AWAY_MS, apart).await
            }
            RegionFault::LowBandwidth => {
                for _ in 0..FLAPS {
                    cluster.limit_bandwidth(&inside, Duration::from_millis(self.random.random_range(BUSY_MS)));
                    self.wait(FLAPS_MS).await;
                }
                cluster.limit_bandwidth(&inside, Duration::ZERO);
                Ok(())
            }
            RegionFault::FlappingLink => {
                for _ in 0..FLAPS {
                    self.cut(cluster, FLAPS_MS, |from, to| is_in(from) != is_in(to)).await?;
                    self.wait(FLAPS_MS).await;
                }
                Ok(())
            }
            RegionFault::PacketLoss => {
                inside.iter().try_for_each(|node| cluster.drop_packets(*node, LOST_IN_A_HUNDRED))?;
                self.wait(AWAY_MS).await;
                inside.iter().try_for_each(|node| cluster.drop_packets(*node, 0))
            }
            RegionFault::Switchover => {
                move_home(cluster, region, next_region(cluster, region)?).await?;
                move_home(cluster, region, region).await
            }
            RegionFault::KillDuringSwitchover => self.kill_during_switchover(cluster, region, &inside).await,
            RegionFault::KillSuccessor => self.kill_with_successor(cluster, region, &inside).await,
            RegionFault::ManualFailover => self.kill_under_manual_failover(cluster, region, &inside).await,
            RegionFault::KillGlobalRegion => {
                ctl_until_done(cluster, &[&["home", "consistency", region, "global"][..], &SIGNATURE_FLAGS].concat())
                    .await?;
                self.kill_for(cluster, &inside, AWAY_MS).await?;
                cluster.until_serving(SERVING_DEADLINE).await?;
                ctl_until_done(cluster, &[&["home", "consistency", region, "policy"][..], &SIGNATURE_FLAGS].concat())
                    .await
            }
            RegionFault::DeclareLost => self.declare_lost(cluster, region, &inside).await,
            RegionFault::RollingRestart => restart(cluster, &inside).await,
            RegionFault::SlowDisk => {
                self.trace_for_a_while(trace(cluster, one, SyncFault::Delayed(SLOW_SYNC)).await?).await
            }
            RegionFault::SlowMember => {
                self.trace_for_a_while(trace(cluster, one, SyncFault::Delayed(VERY_SLOW_SYNC)).await?).await
            }
            RegionFault::SlowReads => {
                restart(cluster, &[one]).await?;
                let slow = Strace::delay_reads(cluster.process(one)?.pid(), SLOW_READ, cluster.root()).await?;
                self.trace_for_a_while(slow).await
            }
            RegionFault::FsyncError => {
                let broken = trace(cluster, one, SyncFault::Fails).await?;
                cluster.until_exited(one).await?;
                drop(broken);
                cluster.start(one)
            }
            RegionFault::FullDisk => {
                self.start_for_a_while(cluster, one, &["env".into(), UNREACHABLE_MIN_FREE.into()]).await
            }
            RegionFault::ReplaceNode => {
                cluster.kill(one)?;
                members::replace_node(cluster, region, one).await
            }
            RegionFault::CorruptFile => {
                // The snapshot flushes the data to a table, which can then be damaged.
                harness::until("the node has a snapshot", SERVING_DEADLINE, async || {
                    Ok(cluster.ctl(one, &["snapshot"]).await.ok())
                })
                .await?;
                cluster.terminate(one).await?;
                let what = corrupt_random_file(&cluster.data_dir(one), &mut self.random)?;
                cluster.note(what.context("a node has no table after a snapshot")?);
                cluster.start(one)?;
                self.wait(AWAY_MS).await;
                cluster.reap(one)?;
                members::replace_node(cluster, region, one).await
            }
            RegionFault::ClockSkew => {
                let offset = *CLOCKS.get(self.random.random_range(0..CLOCKS.len())).context("no clock")?;
                self.start_for_a_while(cluster, one, &machine_faults::faketime(offset)?).await
            }
            RegionFault::ClockDrift => self.drift(cluster, one).await,
        }
    }

    async fn kill_for(&mut self, cluster: &mut Cluster, nodes: &[u64], ms: Range<u64>) -> anyhow::Result<()> {
        kill(cluster, nodes)?;
        self.wait(ms).await;
        nodes.iter().try_for_each(|node| cluster.start(*node))
    }

    async fn pause_for(&mut self, cluster: &mut Cluster, nodes: &[u64], ms: Range<u64>) -> anyhow::Result<()> {
        nodes.iter().try_for_each(|node| cluster.pause(*node))?;
        self.wait(ms).await;
        nodes.iter().try_for_each(|node| cluster.resume(*node))
    }

    async fn cut(
        &mut self,
        cluster: &mut Cluster,
        ms: Range<u64>,
        lost: impl Fn(u64, u64) -> bool,
    ) -> anyhow::Result<()> {
        let nodes = cluster.nodes();
        for from in &nodes {
            for to in nodes.iter().filter(|to| *to != from && lost(*from, **to)) {
                cluster.cut(*from, *to)?;
            }
        }
        self.wait(ms).await;
        cluster.repair_network()
    }

    /// Kills a region while it hands over its home.
    async fn kill_during_switchover(
        &mut self,
        cluster: &mut Cluster,
        region: &str,
        inside: &[u64],
    ) -> anyhow::Result<()> {
        let (to, node) = (next_region(cluster, region)?, self.random_node(inside)?);
        let begun = Duration::from_millis(self.random.random_range(MOVE_PROGRESS_MS));
        let _asked = timeout(begun, cluster.ctl(node, &move_command(region, to))).await;
        self.kill_for(cluster, inside, AWAY_MS).await
    }

    /// Kills a region, and then the one that took over.
    async fn kill_with_successor(&mut self, cluster: &mut Cluster, region: &str, inside: &[u64]) -> anyhow::Result<()> {
        kill(cluster, inside)?;
        self.wait(FAILOVER_MS).await;
        // The other regions take over in the order of their nodes.
        let next = cluster.regions().into_iter().find(|one| *one != region).context("there is only one region")?;
        let successors = cluster.nodes_of(next);
        kill(cluster, &successors)?;
        // No region takes over now: the last one has no majority.
        self.wait(NODE_AWAY_MS).await;
        inside.iter().chain(&successors).try_for_each(|node| cluster.start(*node))
    }

    /// Kills a region under manual failover, until an operator selects its successor.
    async fn kill_under_manual_failover(
        &mut self,
        cluster: &mut Cluster,
        region: &str,
        inside: &[u64],
    ) -> anyhow::Result<()> {
        ctl_until_done(cluster, &[&["region", "failover", "manual"][..], &SIGNATURE_FLAGS].concat()).await?;
        kill(cluster, inside)?;
        self.wait(AWAY_MS).await;
        let (to, node) = (next_region(cluster, region)?, *cluster.running().first().context("no node is running")?);
        // This may have to wait until the region is back: a third region that was already taking over then has the
        // home, and hands it over once no key is in doubt.
        let _moved = cluster.ctl(node, &move_command(region, to)).await;
        inside.iter().try_for_each(|node| cluster.start(*node))?;
        ctl_until_done(cluster, &[&["region", "failover", "automatic"][..], &SIGNATURE_FLAGS].concat()).await?;
        cluster.allow_for_recovery().await?;
        move_home(cluster, region, to).await
    }

    /// Kills a region, and declares it lost once others act for its homes. It then returns with its unreplicated tail.
    async fn declare_lost(&mut self, cluster: &mut Cluster, region: &str, inside: &[u64]) -> anyhow::Result<()> {
        kill(cluster, inside)?;
        let down_at = clock::now();
        self.wait(FAILOVER_MS).await;
        self.lost_periods.push(LostPeriod { down_at, declared: clock::now()..Duration::MAX });
        ctl_until_done(cluster, &[&["region", "lost", region][..], &SIGNATURE_FLAGS].concat()).await?;
        self.wait(AWAY_MS).await;
        inside.iter().try_for_each(|node| cluster.start(*node))?;
        cluster.allow_for_recovery().await?;
        cluster.until_tails_are_merged().await?;
        if let Some(last) = self.lost_periods.last_mut() {
            last.declared.end = clock::now();
        }
        Ok(())
    }

    /// Runs a node under another program for a while.
    async fn start_for_a_while(&mut self, cluster: &mut Cluster, node: u64, under: &[String]) -> anyhow::Result<()> {
        cluster.terminate(node).await?;
        cluster.start_under(node, under)?;
        self.wait(AWAY_MS).await;
        cluster.terminate(node).await?;
        cluster.start(node)
    }

    async fn trace_for_a_while(&mut self, strace: Strace) -> anyhow::Result<()> {
        self.wait(AWAY_MS).await;
        strace.detach()
    }

    /// Sets a node's wall clock ahead in growing steps, up to 40 minutes, and then back.
    async fn drift(&mut self, cluster: &mut Cluster, node: u64) -> anyhow::Result<()> {
        let (file, next) = (cluster.root().join("clock"), cluster.root().join("clock.new"));
        // The rename is atomic, so a reader always finds a complete file.
        let set = |seconds: u32| -> anyhow::Result<()> {
            std::fs::write(&next, format!("+{seconds}s"))?;
            std::fs::rename(&next, &file)?;
            Ok(())
        };
        set(0)?;
        cluster.terminate(node).await?;
        cluster.start_under(node, &machine_faults::faketime_of(&file)?)?;
        for step in (0..FLAPS).chain([0]) {
            set(step * step * 30)?;
            self.wait(FLAPS_MS.end..2 * FLAPS_MS.end).await;
        }
        cluster.terminate(node).await?;
        cluster.start(node)
    }
}

fn kill(cluster: &mut Cluster, nodes: &[u64]) -> anyhow::Result<()> {
    nodes.iter().try_for_each(|node| cluster.kill(*node))
}

async fn restart(cluster: &mut Cluster, nodes: &[u64]) -> anyhow::Result<()> {
    for node in nodes {
        cluster.terminate(*node).await?;
        cluster.start(*node)?;
        cluster.until_serving(SERVING_DEADLINE).await?;
    }
    Ok(())
}

async fn trace(cluster: &Cluster, node: u64, sync: SyncFault) -> anyhow::Result<Strace> {
    Strace::attach(cluster.process(node)?.pid(), sync, cluster.root()).await
}

/// The region after this one, in the order of the nodes; after the last one the first.
fn next_region(cluster: &Cluster, region: &str) -> anyhow::Result<&'static str> {
    let regions = cluster.regions();
    let after = regions.iter().position(|one| *one == region).map_or(0, |at| at + 1);
    regions.get(after).or(regions.first()).copied().context("the cluster has no region")
}

#[cfg(test)]
fn injected_fault(fault: RegionFault) -> InjectedFault {
    InjectedFault { fault, target: "eu", from_ns: 0, to_ns: 0 }
}

#[test]
fn no_fault_is_repeated_before_all_were_injected() {
    for seed in 0..20 {
        let (kinds, next) = (
            vec![RegionFault::KillAll, RegionFault::KillRegion, RegionFault::Switchover],
            vec![RegionFault::KillRegion],
        );
        let mut nemesis = RegionNemesis {
            random: SeededRng::new(seed),
            kinds,
            next,
            is_named: false,
            injected: Vec::new(),
            lost_periods: Vec::new(),
        };
        for _ in 0..3 {
            let fault = nemesis.draw();
            nemesis.injected.push(injected_fault(fault));
        }
        assert!(nemesis.remaining().is_empty(), "{:?}", nemesis.injected);
    }
}

#[test]
fn named_faults_are_injected_in_order_and_then_repeated() {
    let named = [RegionFault::FsyncError, RegionFault::ReplaceNode, RegionFault::Switchover];
    let mut nemesis = RegionNemesis::of(1, Vec::new(), &named);
    assert_eq!(named.map(|_| nemesis.draw()), named);
    let again = named.map(|_| nemesis.draw());
    assert!(named.iter().all(|fault| again.contains(fault)), "{again:?}");
    assert_eq!(nemesis.remaining(), named, "none was injected");
    assert!(nemesis.has_remaining_named(), "named faults are injected even after the end");
    nemesis.injected.extend(named.map(injected_fault));
    assert!(!nemesis.has_remaining_named() && nemesis.not_injected().is_empty());
}
