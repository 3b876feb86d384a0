//! Networks for tests: each node has a network namespace, and a bridge connects them with the host.
//!
//! One direction between two nodes is cut by a neighbour entry with a link address that no interface has. Packets are
//! then lost without an error, as on a broken link. This needs `ip` and root. Without them, nodes listen on the
//! loopback, and nothing can be cut.
//!
//! Between regions that are [far apart](Network::add_latency), `nft` redirects the traffic through [`WanProxy`]s, which delay
//! it, and hold it back while the link is cut.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use holdfast::base::wan_simulator::{LinkProperties, WanProxy};
use tokio::sync::watch;

use crate::harness;

/// The ports of every node, in its own namespace.
const API_PORT: u16 = 7000;
const PEER_PORT: u16 = 7001;
/// Number of networks, of 256 addresses each, in 198.18.0.0/15. That range is reserved for network tests (RFC 2544).
const SLOTS: u32 = 512;
const FIRST: u32 = u32::from_be_bytes([198, 18, 0, 0]);
/// Maximum number of nodes in a network.
pub const MAX_NODES: u64 = 253;
/// A link address that no interface has.
const UNUSED_LINK_ADDRESS: &str = "02:00:00:00:00:01";
/// Prefixes of the names of processes that create networks.
const OWNERS: [&str; 2] = ["it-", "holdfast-chaos"];
/// Tables in a node's own firewall. Adding one that exists changes nothing.
const REDIRECT_TABLE: &str = "add table ip far\nadd chain ip far out { type nat hook output priority -100; }\n";
const LOSS_TABLE: &str = "add table ip weather\nadd chain ip weather out { type filter hook output priority 0; }\n";
/// The prefix of each bridge's alias. The process id of its owner follows.
const ALIAS: &str = "holdfast-it-";

/// The addresses of a node, which never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeAddresses {
    pub api: SocketAddr,
    pub peer: SocketAddr,
}

/// The network of one test.
#[derive(Debug)]
pub enum Network {
    Namespaces(Bridge),
    Loopback,
}

/// A bridge and its namespaces. Dropping it removes them.
#[derive(Debug)]
pub struct Bridge {
    slot: u32,
    nodes: Vec<u64>,
    cuts: Vec<(u64, u64)>,
    /// The directions between nodes of different regions, with the state of each: see [`LinkProperties`].
    links: BTreeMap<(IpAddr, IpAddr), watch::Sender<Option<Duration>>>,
    /// The pairs of nodes, from and to, that have a [`WanProxy`].
    redirected: BTreeSet<(u64, u64)>,
    ways: Vec<WanProxy>,
}

/// Whether this machine can cut nodes off from each other. If it cannot, the reason is printed, and the test is to pass
/// without running.
///
/// # Errors
/// If it cannot, and `CI` is `true`.
pub fn available() -> anyhow::Result<bool> {
    let Err(why) = namespaces() else { return Ok(true) };
    if std::env::var("CI").is_ok_and(|ci| ci == "true") {
        bail!("CI has to run this test: {why:#}");
    }
    harness::report(&format!("SKIPPED, and counted as passed on a developer's machine: {why:#}"));
    Ok(false)
}

fn namespaces() -> anyhow::Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "network namespaces need root");
    ip(&["netns", "list"]).context("`ip` does not run: install iproute2")?;
    Ok(())
}

impl Network {
    /// Creates a network for one test.
    ///
    /// # Errors
    /// If `ip` and root are available, but creating it fails.
    pub fn new() -> anyhow::Result<Self> {
        if namespaces().is_err() {
            return Ok(Self::Loopback);
        }
        remove_leftover_networks()?;
        Ok(Self::Namespaces(Bridge::new()?))
    }

    /// Adds a node.
    pub fn add_node(&mut self, node: u64) -> anyhow::Result<NodeAddresses> {
        match self {
            Self::Namespaces(bridge) => {
                bridge.add_node(node)?;
                let address = IpAddr::V4(address(bridge.slot, node));
                Ok(NodeAddresses { api: SocketAddr::new(address, API_PORT), peer: SocketAddr::new(address, PEER_PORT) })
            }
            Self::Loopback => Ok(NodeAddresses { api: harness::free_address()?, peer: harness::free_address()? }),
        }
    }

    /// The address at which nodes reach the test's own process.
    pub fn own_address(&self) -> IpAddr {
        IpAddr::V4(match self {
            Self::Namespaces(bridge) => address(bridge.slot, 0),
            Self::Loopback => Ipv4Addr::LOCALHOST,
        })
    }

    /// The command that runs a node in its namespace. Its process becomes the node's.
    pub fn wrapper(&self, node: u64) -> Vec<String> {
        match self {
            Self::Namespaces(bridge) => {
                ["ip", "netns", "exec", &namespace(bridge.slot, node)].map(str::to_owned).into()
            }
            Self::Loopback => Vec::new(),
        }
    }

    /// Adds latency between nodes of different regions. `regions` has the region of each node.
    ///
    /// # Errors
    /// If `nft` is missing, or the nodes have no namespaces.
    pub fn add_latency(&mut self, regions: &BTreeMap<u64, &'static str>, round_trip: Duration) -> anyhow::Result<()> {
        match self {
            Self::Namespaces(bridge) => bridge.add_latency(regions, round_trip),
            Self::Loopback => bail!("the loopback has no latency between regions"),
        }
    }

    /// Drops `in_a_hundred` percent of the packets that a node sends.
    pub fn drop_packets(&mut self, node: u64, in_a_hundred: u32) -> anyhow::Result<()> {
        match self {
            Self::Namespaces(bridge) => {
                let rule = format!("add rule ip weather out numgen random mod 100 < {in_a_hundred} drop\n");
                nft(&namespace(bridge.slot, node), &format!("{LOSS_TABLE}{rule}"))
            }
            Self::Loopback => bail!("the loopback has no packet loss"),
        }
    }

    /// Ends the packet loss of a node.
    pub fn stop_packet_loss(&mut self, node: u64) -> anyhow::Result<()> {
        match self {
            Self::Namespaces(bridge) => nft(&namespace(bridge.slot, node), "delete table ip weather\n"),
            Self::Loopback => Ok(()),
        }
    }

    /// Limits the bandwidth between two nodes, if their regions are far apart: each chunk occupies the link for `busy`.
    pub fn limit_bandwidth(&self, (one, other): (u64, u64), busy: Duration) {
        match self {
            Self::Namespaces(bridge) => {
                bridge.set_link(one, other, Some(busy));
                bridge.set_link(other, one, Some(busy));
            }
            Self::Loopback => {}
        }
    }

    /// Drops everything that `from` sends to `to`.
    pub fn cut(&mut self, from: u64, to: u64) -> anyhow::Result<()> {
        match self {
            Self::Namespaces(bridge) => bridge.cut(from, to),
            Self::Loopback => bail!("links on the loopback cannot be cut"),
        }
    }

    /// Restores all links that were cut.
    pub fn repair(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Namespaces(bridge) => bridge.repair(),
            Self::Loopback => Ok(()),
        }
    }
}

impl Bridge {
    fn new() -> anyhow::Result<Self> {
        let pid = std::process::id();
        for attempt in 0..SLOTS {
            let slot = (pid + attempt) % SLOTS;
            // Creating the bridge also claims the slot: if two processes try, one fails.
            let made = ip(&["link", "add", "name", &bridge(slot), "alias", &format!("{ALIAS}{pid}"), "type", "bridge"]);
            match made {
                Ok(_) => {}
                Err(error) if format!("{error:#}").contains("File exists") => continue,
                Err(error) => return Err(error),
            }
            let (nodes, cuts, ways) = (Vec::new(), Vec::new(), Vec::new());
            let this = Self { slot, nodes, cuts, links: BTreeMap::new(), redirected: BTreeSet::new(), ways };
            let own = format!("{}/24", address(slot, 0));
            ip(&["addr", "add", &own, "dev", &bridge(slot)])?;
            ip(&["link", "set", &bridge(slot), "up"])?;
            return Ok(this);
        }
        bail!("all {SLOTS} test networks are taken")
    }

    fn add_node(&mut self, node: u64) -> anyhow::Result<()> {
        ensure!((1..=MAX_NODES).contains(&node), "node {node} is not in 1 to {MAX_NODES}");
        ensure!(!self.nodes.contains(&node), "node {node} already has an address");
        let (bridge, port, space) = (bridge(self.slot), port(self.slot, node), namespace(self.slot, node));
        self.nodes.push(node);
        ip(&["netns", "add", &space])?;
        let own = address(self.slot, node);
        let link = ["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &space];
        if ip(&link).is_err() {
            // The kernel may not have removed the interface of an earlier network with this number yet.
            let _gone = ip(&["link", "del", &port]);
            ip(&link)?;
        }
        ip(&["link", "set", &port, concat!("mas", "ter"), &bridge, "up"])?;
        run_ip_batch(&space, &format!("link set lo up\naddr add {own}/24 dev eth0\nlink set eth0 up\n"))
    }

    fn add_latency(&mut self, regions: &BTreeMap<u64, &'static str>, round_trip: Duration) -> anyhow::Result<()> {
        let (slot, nodes) = (self.slot, self.nodes.clone());
        let place = |node: u64| IpAddr::V4(address(slot, node));
        for to in nodes.iter().copied() {
            let is_new = |from: &u64| regions.get(from) != regions.get(&to) && !self.redirected.contains(&(*from, to));
            let new: Vec<u64> = nodes.iter().copied().filter(is_new).collect();
            if new.is_empty() {
                continue;
            }
            let mut lines = BTreeMap::new();
            for from in new.iter().copied() {
                for (one, other) in [(from, to), (to, from)] {
                    let link = self.links.entry((place(one), place(other)));
                    let link = link.or_insert_with(|| watch::channel(Some(Duration::ZERO)).0);
                    lines.insert((place(one), place(other)), link.subscribe());
                }
            }
            let own = place(to);
            let links = move |from: IpAddr| {
                [(from, own), (own, from)].map(|direction| match lines.get(&direction) {
                    Some(busy) => LinkProperties { delay: round_trip / 2, transmission_time: busy.clone() },
                    None => LinkProperties::with_delay(round_trip / 2),
                })
            };
            let begins = TcpListener::bind((address(slot, 0), 0))?;
            let way = WanProxy::with_links(begins, SocketAddr::new(own, PEER_PORT), links)?;
            for from in new {
                let rule =
                    format!("add rule ip far out ip daddr {own} tcp dport {PEER_PORT} dnat to {}\n", way.address);
                nft(&namespace(slot, from), &format!("{REDIRECT_TABLE}{rule}"))?;
                self.redirected.insert((from, to));
            }
            self.ways.push(way);
        }
        Ok(())
    }

    fn set_link(&self, from: u64, to: u64, busy: Option<Duration>) {
        let direction = (IpAddr::V4(address(self.slot, from)), IpAddr::V4(address(self.slot, to)));
        if let Some(link) = self.links.get(&direction) {
            link.send_replace(busy);
        }
    }

    fn cut(&mut self, from: u64, to: u64) -> anyhow::Result<()> {
        self.set_link(from, to, None);
        let to_address = address(self.slot, to);
        self.cuts.push((from, to));
        let entry = format!("neigh replace {to_address} lladdr {UNUSED_LINK_ADDRESS} nud permanent dev eth0\n");
        run_ip_batch(&namespace(self.slot, from), &entry)
    }

    fn repair(&mut self) -> anyhow::Result<()> {
        self.cuts.iter().for_each(|(from, to)| self.set_link(*from, *to, Some(Duration::ZERO)));
        self.cuts.sort_unstable();
        self.cuts.dedup();
        for from in self.nodes.clone() {
            let mut lines = String::new();
            for (_, to) in self.cuts.iter().filter(|(cut, _)| *cut == from) {
                writeln!(lines, "neigh del {} dev eth0", address(self.slot, *to))?;
            }
            if !lines.is_empty() {
                run_ip_batch(&namespace(self.slot, from), &lines)?;
            }
        }
        self.cuts.clear();
        Ok(())
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        if let Err(error) = remove(self.slot) {
            harness::report(&format!("cannot remove the test's network: {error:#}"));
        }
    }
}

/// Removes networks whose test process has ended without removing them, and kills what still runs in them.
fn remove_leftover_networks() -> anyhow::Result<()> {
    let links = ip(&["-o", "link", "show", "type", "bridge"])?;
    for line in links.lines() {
        let Some((_, alias)) = line.split_once(&format!("alias {ALIAS}")) else { continue };
        let owner: String = alias.chars().take_while(char::is_ascii_digit).collect();
        let name = line.split(' ').nth(1).and_then(|name| name.trim_end_matches(':').strip_prefix("hf"));
        let Some(slot) = name.and_then(|slot| slot.parse().ok()) else { continue };
        let lives = std::fs::read_to_string(format!("/proc/{owner}/comm"))
            .is_ok_and(|name| OWNERS.iter().any(|owner| name.starts_with(owner)));
        if !lives {
            harness::report(&format!("removing network {slot} of test process {owner}, which has ended"));
            remove(slot)?;
        }
    }
    Ok(())
}

/// Removes the network of a slot. The bridge, which claims the slot, is removed last.
fn remove(slot: u32) -> anyhow::Result<()> {
    let spaces = ip(&["netns", "list"])?;
    let ours = format!("hf{slot}n");
    for space in spaces.lines().filter_map(|line| line.split(' ').next()).filter(|space| space.starts_with(&ours)) {
        for process in ip(&["netns", "pids", space])?.lines() {
            if let Some(pid) = process.trim().parse().ok().and_then(rustix::process::Pid::from_raw) {
                // The process may have ended meanwhile.
                rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap_or_default();
            }
        }
        ip(&["netns", "del", space])?;
    }
    ip(&["link", "del", &bridge(slot)])?;
    Ok(())
}

fn bridge(slot: u32) -> String {
    format!("hf{slot}")
}

fn namespace(slot: u32, node: u64) -> String {
    format!("hf{slot}n{node}")
}

fn port(slot: u32, node: u64) -> String {
    format!("hf{slot}p{node}")
}

/// The address of a node; for 0 that of the bridge, which the test itself uses.
fn address(slot: u32, node: u64) -> Ipv4Addr {
    Ipv4Addr::from(FIRST + slot * 256 + 1 + u32::try_from(node).unwrap_or_default())
}

/// Runs `ip` and returns its output.
fn ip(words: &[&str]) -> anyhow::Result<String> {
    let run = Command::new("ip").args(words).stdin(Stdio::null()).output()?;
    ensure!(run.status.success(), "ip {}: {}", words.join(" "), String::from_utf8_lossy(&run.stderr).trim());
    Ok(String::from_utf8_lossy(&run.stdout).into_owned())
}

/// Runs `ip` commands, one a line, in a namespace.
fn run_ip_batch(space: &str, lines: &str) -> anyhow::Result<()> {
    run_with_input(&["ip", "-n", space, "-batch", "-"], lines)
}

/// Runs `nft` commands, one a line, in a namespace.
fn nft(space: &str, lines: &str) -> anyhow::Result<()> {
    run_with_input(&["ip", "netns", "exec", space, "nft", "-f", "-"], lines)
        .context("`nft` failed: `make setup` installs it")
}

/// Runs a program with `lines` as its input.
fn run_with_input(words: &[&str], lines: &str) -> anyhow::Result<()> {
    let (program, arguments) = words.split_first().context("no program")?;
    let mut run = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    run.stdin.take().context("no stdin")?.write_all(lines.as_bytes())?;
    let run = run.wait_with_output()?;
    ensure!(run.status.success(), "{}: {lines}{}", words.join(" "), String::from_utf8_lossy(&run.stderr).trim());
    Ok(())
}
