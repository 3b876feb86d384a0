//! Measures a node whose store is full: it has 50 million random keys, which expire while new ones arrive.
//! docs/guides/capacity.md says how to run it. `SOAK_KEYS` sets the size, and `SOAK_SECONDS` the time of each measurement.
//!
//! `fill` writes the keys, `load` sends the orders. `large_partition` and `three_regions` are runs of their own.

mod fill;
mod large_partition;
mod load;
mod three_regions;

use std::fs::File;
use std::io::Write as _;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use holdfast::base::humanize::bytes;
use holdfast::reports::capacity::{CapacityPlan, workload_file};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::admin_client::AdminClient;
use tokio::process::Command;

use self::fill::Fill;
use self::load::Measured;
use crate::harness::{self, Node, NodeCommand, TestFolder};
use crate::{client, clock, policies, soak};

const FULL_KEYS: u32 = 50_000_000;
/// Of the speed of an empty store.
const SPEED_AIM: f64 = 0.7;
const PARTITIONS: u16 = 16;
const BODY_BYTES: usize = 512;
const TENANT: &str = "shop";
const ENDPOINT: &str = "POST /v1/charges";

#[tokio::test]
async fn soak_a_full_store_serves_beside_its_background_work() -> anyhow::Result<()> {
    let Some(out) = soak::out() else { return Ok(()) };
    let mut figures = Figures::new(&out.join("full-store.txt"))?;
    let keys = harness::number("SOAK_KEYS", FULL_KEYS)?;
    let time = Duration::from_secs(harness::number("SOAK_SECONDS", 60)?.into());
    let plan = plan(keys)?;
    let as_planned = |command: NodeCommand| {
        let command = command.flag("--block-cache-bytes", plan.node_config.block_cache_bytes);
        command.flag("--write-buffer-bytes", plan.node_config.write_buffer_bytes)
    };
    let scrubbed_unix_ms = clock::wall_unix_ms();
    let empty = {
        let site = Site::create(PARTITIONS, as_planned).await?;
        load::lasting(&site.command.run().await?, None, time / 2).await?
    };
    figures.note(format!("empty, at full speed: {empty}"))?;
    // As many keys expire as arrive if the aim is met. Keys that expired during the fill would be a backlog on top.
    let first_expiry_unix_ms = time_to_fill_ms(keys).await? + clock::wall_unix_ms();
    let fill = Fill { keys, first_expiry_unix_ms, expiries_per_s: empty.orders_per_s() * SPEED_AIM };
    let site = Site::create(PARTITIONS, as_planned).await?;
    site.fill(&fill, scrubbed_unix_ms, &mut figures)?;

    let mut node = site.command.run().await?;
    fill.check(&node).await?;
    let until_expiry = Duration::from_millis(first_expiry_unix_ms.saturating_sub(clock::wall_unix_ms()));
    figures.note(format!("warming up: {}", load::lasting(&node, None, until_expiry + time / 2).await?))?;
    let full = load::lasting(&node, None, time).await?;
    figures.note(format!("full, at full speed: {full}"))?;
    ensure!(full.expiries_per_s() > 0.0, "no key expires");
    figures.aim(
        "orders a second, of an empty store",
        full.orders_per_s() / empty.orders_per_s(),
        SPEED_AIM..=f64::INFINITY,
    )?;
    figures.of_plan("peak memory", harness::memory_kib(node.pid(), "VmHWM")? * 1_024, plan.memory.bytes)?;
    node.kill()?;
    figures.of_plan("disk", soak::disk_bytes(&site.place)?, plan.disk.bytes)?;
    let began = clock::now();
    let node = site.command.run().await?;
    figures.aim("seconds to restart after a kill", (clock::now() - began).as_secs_f64(), 0.0..=10.0)?;

    let half = Some(full.orders_per_s() / 2.0);
    figures.note(format!("warming up: {}", load::lasting(&node, half, time / 2).await?))?;
    let alone = load::lasting(&node, half, time).await?;
    figures.note(format!("at half load: {alone}"))?;
    figures.aim("expiries, of the new keys", alone.expiries_per_s() / alone.orders_per_s(), 1.0..=f64::INFINITY)?;
    figures.aim("failed orders without background work", (full.failed + alone.failed) as f64, 0.0..=0.0)?;
    figures.beside("a backup", &load::during(&node, half, back_up(&node, time)).await?, &alone)?;
    purge_logs(&node).await?;
    figures.beside("a replacement", &beside_a_new_node(&site, &node, half, time).await?, &alone)?;
    node.stop().await?;

    // With this interval a scrub is due at once, and is not late, so it is paced.
    let interval_ms = clock::wall_unix_ms() - scrubbed_unix_ms;
    let node = site.command.clone().flag("--scrub-interval-ms", interval_ms).run().await?;
    figures
        .note(format!("warming up: {}", load::during(&node, half, node.until_logged(&["a scrub begins"])).await?))?;
    let scrub = async { until(time, async || Ok(node.output().contains("a scrub is complete"))).await.map(drop) };
    figures.beside("a scrub", &load::during(&node, half, scrub).await?, &alone)?;
    node.stop().await
}

/// Estimates how long a fill takes, from a small one.
async fn time_to_fill_ms(keys: u32) -> anyhow::Result<u64> {
    const DIVISOR: u32 = 25;
    let site = Site::create(PARTITIONS, |command| command).await?;
    let began = clock::now();
    Fill::lasting(keys / DIVISOR).write(site.place.data(), clock::wall_unix_ms())?;
    Ok(((clock::now() - began) * DIVISOR).as_millis().try_into()?)
}

/// The plan for one node with this many records.
fn plan(keys: u32) -> anyhow::Result<CapacityPlan> {
    let key_bytes = TENANT.len() + uuid::fmt::Hyphenated::LENGTH;
    let text = format!(
        "nodes = 1\npartitions = {PARTITIONS}\nsessions = true\nconnections = 4\n[[endpoint]]\nname = \"{ENDPOINT}\"\n\
         keys_per_day = {keys}\nretention = \"1d\"\nenvelope_bytes = {BODY_BYTES}\nkey_bytes = {key_bytes}\n"
    );
    Ok(CapacityPlan::of(&workload_file::parse(&text).map_err(|errors| anyhow!("{errors:?}"))?))
}

/// Reads a backup at the default speed and discards it, for at most `time`.
async fn back_up(node: &Node, time: Duration) -> anyhow::Result<()> {
    if let Ok(status) = tokio::time::timeout(time, ctl(node, "backup").status()).await {
        ensure!(status?.success(), "the backup failed");
    }
    Ok(())
}

/// Measures while a new node receives the partitions, for at most `time`: the disk has no room for all of them.
async fn beside_a_new_node(site: &Site, node: &Node, rate: Option<f64>, time: Duration) -> anyhow::Result<Measured> {
    let joining = site.joining()?;
    let new = joining.command.spawn()?;
    let receiving = async { until(time, async || has_caught_up(node).await).await.map(drop) };
    let measured = load::during(node, rate, receiving).await?;
    let exports = std::fs::read_dir(site.place.data().join("snapshots/out"))?.count();
    ensure!(exports > 0, "no snapshot was written:\n{}", new.output());
    ensure!(ctl(node, "members remove 2").status().await?.success());
    Ok(measured)
}

/// Whether node 2 follows the logs of `leader` closely.
async fn has_caught_up(leader: &Node) -> anyhow::Result<bool> {
    let mut admin = AdminClient::new(client::channel(leader.address())?);
    let members = admin.members(api::MembersRequest::default()).await?.into_inner().members;
    let [old, new] = &members[..] else { return Ok(false) };
    Ok(new.learner_of == old.voter_of && new.behind.is_some_and(|entries| entries < 10))
}

/// Returns whether the condition came true in time. Checks it so rarely that no measurement is disturbed.
async fn until(time: Duration, mut condition: impl AsyncFnMut() -> anyhow::Result<bool>) -> anyhow::Result<bool> {
    let end = clock::now() + time;
    while clock::now() < end {
        tokio::time::sleep(Duration::from_millis(500)).await;
        if condition().await? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn ctl(node: &Node, words: &str) -> Command {
    let mut command = Command::new(crate::binary());
    command.args(["ctl", "--address", &node.address().to_string()]).args(words.split(' '));
    command.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true);
    command
}

/// The folder of a node, and the command that starts it.
struct Site {
    place: TestFolder,
    command: NodeCommand,
    peer: SocketAddr,
}

impl Site {
    fn new(node_id: u64, with_flags: impl Fn(NodeCommand) -> NodeCommand) -> anyhow::Result<Self> {
        let place = TestFolder::new()?;
        let peer = harness::free_address()?;
        let command = NodeCommand::member(place.data(), harness::free_address()?);
        Ok(Self { command: with_flags(command.flag("--node-id", node_id).flag("--peer-listen", peer)), place, peer })
    }

    /// Creates a cluster of one node with the tenant, and stops it.
    async fn create(partitions: u16, with_flags: impl Fn(NodeCommand) -> NodeCommand) -> anyhow::Result<Self> {
        let site =
            Self::new(1, |command| with_flags(command.flag("--region", "local").flag("--partitions", partitions)))?;
        let node = site.command.run().await?;
        policies::create(node.address(), TENANT, api::TenantLimits::default()).await?;
        node.stop().await?;
        Ok(site)
    }

    /// The site of a second node.
    fn joining(&self) -> anyhow::Result<Self> {
        Self::new(2, |command| command.flag("--join", self.peer))
    }

    fn fill(&self, fill: &Fill, scrubbed_unix_ms: u64, figures: &mut Figures) -> anyhow::Result<()> {
        let began = clock::now();
        fill.write(self.place.data(), scrubbed_unix_ms)?;
        let size = bytes(soak::disk_bytes(&self.place)?);
        figures.note(format!("{} keys, {size}, filled in {:.1?}", fill.keys, clock::now() - began))
    }
}

/// Purges the beginning of every log, so that a new node gets snapshots. No log has the keys of the fill.
async fn purge_logs(node: &Node) -> anyhow::Result<()> {
    ensure!(ctl(node, "snapshot").status().await?.success());
    let mut admin = AdminClient::new(client::channel(node.address())?);
    harness::until("the logs are purged", harness::START_DEADLINE, async || {
        let partitions = admin.status(api::StatusRequest::default()).await?.into_inner().groups;
        Ok(partitions.iter().all(|partition| partition.purged_index > 0).then_some(()))
    })
    .await
}

/// The results of a run. Each is written at once, so a run that fails keeps the earlier ones. A missed aim
/// is reported, and fails nothing.
struct Figures {
    file: File,
}

impl Figures {
    fn new(path: &Path) -> anyhow::Result<Self> {
        Ok(Self { file: File::create(path)? })
    }

    fn note(&mut self, line: String) -> anyhow::Result<()> {
        harness::report(&line);
        Ok(writeln!(self.file, "{line}")?)
    }

    fn aim(&mut self, what: &str, value: f64, aim: RangeInclusive<f64>) -> anyhow::Result<()> {
        let is_met = aim.contains(&value);
        self.note(format!("  {what}: {value:.2}, aim {aim:?}, {}", if is_met { "met" } else { "MISSED" }))
    }

    fn of_plan(&mut self, what: &str, found: u64, planned: u64) -> anyhow::Result<()> {
        let what = format!("{what}, {} of the planned {}", bytes(found), bytes(planned));
        self.aim(&what, found as f64 / planned as f64, 0.75..=1.25)
    }

    fn beside(&mut self, work: &str, measured: &Measured, alone: &Measured) -> anyhow::Result<()> {
        self.note(format!("at half load, during {work}: {measured}"))?;
        self.aim(&format!("p99 during {work}, of that without"), measured.p99_ms() / alone.p99_ms(), 0.0..=3.0)?;
        self.aim(&format!("failed orders during {work}"), measured.failed as f64, 0.0..=0.0)
    }
}
