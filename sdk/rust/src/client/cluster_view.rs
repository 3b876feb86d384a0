//! The client's view of its cluster: nodes, leaders, log positions, epochs. All of it is a hint, except the positions:
//! they only grow, and prevent a response that is older than an earlier one.

use std::collections::HashMap;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::Settings;
use super::call::Reach;
use super::clock::Moment;
use super::local_endpoints::LocalEndpoints;
use super::node::Node;
use super::questions::WatchedSend;
use super::retry::RetryBudget;
use super::routing::{Candidate, LateSend, choose, destination, is_region_silent};
use super::silence::{Contact, Watcher};
use crate::proto::v1;

/// Maximum number of nodes in the view. A region has a handful; the limit bounds what a response can make the client
/// store.
const MAX_NODES: usize = 64;
/// Maximum number of homes whose epochs are stored.
const MAX_HOMES: usize = 1_024;
/// The time from the failure of a node to its first probe. It doubles if the node passes probes and fails calls.
const MIN_SUSPICION: Duration = Duration::from_secs(1);
const MAX_SUSPICION: Duration = Duration::from_secs(30);
const PROBE_PERIOD: Duration = Duration::from_secs(2);
/// Behind a load balancer the discovered nodes may never respond.
const NEW_PROBE_PERIOD: Duration = Duration::from_secs(30);

/// The view, with the retry budget and the random source.
#[derive(Debug)]
pub(super) struct ClusterView {
    partitions: Option<NonZeroU16>,
    members: Vec<Member>,
    /// The leader of each partition; 0 if unknown.
    leaders: Vec<u64>,
    /// The highest log position seen of each partition.
    positions: Vec<u64>,
    /// The highest epoch seen of each home, by partition.
    epochs: HashMap<String, Vec<u64>>,
    /// The last serial number given to a member. Calls remember the members that they tried by serial.
    last_serial: u32,
    pub(super) budget: RetryBudget,
    /// For Reserves that were refused as `overloaded`. They would leave nothing of `budget` to completions and failovers.
    pub(super) overload_budget: RetryBudget,
    pub(super) random: StdRng,
    pub(super) watcher: Watcher,
    pub(super) local_endpoints: LocalEndpoints,
}

#[derive(Debug)]
struct Member {
    serial: u32,
    node: Arc<Node>,
    /// The application configured it, so it is never removed.
    configured: bool,
    /// It is in another region, which has its own logs and leaders.
    far: bool,
    node_id: Option<u64>,
    standing: Standing,
    /// When it is probed, unless it is trusted. `None`: at once.
    probe_at: Option<Moment>,
    /// Length of its last suspicion; zero after the response to a call.
    suspicion: Duration,
    contact: Contact,
    /// It has failed a call since it last worked.
    is_failing: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Trusted,
    /// It has failed, and gets a call only if no other node is left.
    Suspect,
    /// It was discovered and has never responded, so it gets no call.
    New,
}

/// The node that a call goes to.
#[derive(Clone, Debug)]
pub(super) struct Picked {
    pub(super) serial: u32,
    pub(super) node: Arc<Node>,
    pub(super) far: bool,
    pub(super) configured: bool,
    /// It had failed a call since it last worked.
    pub(super) was_failing: bool,
}

impl ClusterView {
    pub(super) fn new(nodes: Vec<Node>, fallback: Vec<Node>, budget: RetryBudget) -> Self {
        let mut view = Self {
            partitions: None,
            members: Vec::new(),
            leaders: Vec::new(),
            positions: Vec::new(),
            epochs: HashMap::new(),
            last_serial: 0,
            budget,
            overload_budget: budget,
            random: StdRng::try_from_rng(&mut rand::rngs::SysRng).expect("the system provides random bytes"),
            watcher: Watcher::new(),
            local_endpoints: LocalEndpoints::default(),
        };
        let nodes = nodes.into_iter().map(|node| (node, false));
        for (node, far) in nodes.chain(fallback.into_iter().map(|node| (node, true))) {
            view.add(node, true, far);
        }
        view
    }

    fn add(&mut self, node: Node, given: bool, far: bool) {
        self.last_serial = self.last_serial.wrapping_add(1);
        let serial = self.last_serial;
        let (node, suspicion) = (Arc::new(node), Duration::ZERO);
        self.members.push(Member {
            serial,
            node,
            configured: given,
            far,
            node_id: None,
            standing: if given { Standing::Trusted } else { Standing::New },
            probe_at: None,
            suspicion,
            contact: Contact::default(),
            is_failing: false,
        });
    }

    /// Replaces the configured nodes of this region. Those that stay keep their connections and their standing.
    pub(super) fn configure(&mut self, nodes: Vec<Node>) {
        for member in self.members.iter_mut().filter(|member| !member.far) {
            member.configured = nodes.iter().any(|node| node.address() == member.node.address());
            if member.configured && member.standing == Standing::New {
                member.standing = Standing::Trusted;
            }
        }
        // A node with an id is in the topology, and would be discovered again.
        self.members.retain(|member| member.configured || member.node_id.is_some());
        for node in nodes {
            if self.members.iter().all(|member| member.node.address() != node.address()) {
                self.add(node, true, false);
            }
        }
    }

    /// The nodes that may get calls, in order of configuration: those of this region first, suspects last in each.
    pub(super) fn nodes(&self) -> Vec<Picked> {
        let mut members: Vec<&Member> = self.within(Reach::AnyRegion).collect();
        members.sort_by_key(|member| (member.far, member.standing == Standing::Suspect));
        members.into_iter().map(Member::picked).collect()
    }

    /// The partition of a key, once the number of partitions is known.
    pub(super) fn partition(&self, tenant: &str, key: &str) -> Option<u16> {
        let key = crate::keys::IdempotencyKey::parse(key).ok()?;
        Some(crate::keys::partition(tenant, &key, self.partitions?))
    }

    /// The highest log position seen of a partition.
    pub(super) fn position(&self, partition: u16) -> Option<u64> {
        self.positions.get(usize::from(partition)).copied().filter(|position| *position > 0)
    }

    /// The highest epoch seen of a home in a partition; 0 if unknown.
    pub(super) fn epoch(&self, home: &str, partition: u16) -> u64 {
        self.epochs.get(home).and_then(|epochs| epochs.get(usize::from(partition))).copied().unwrap_or_default()
    }

    /// Picks the node of the next send of a call that was sent to `tried` before. `is_local` if it reserves a key of one
    /// of the [`LocalEndpoints`].
    pub(super) fn pick(
        &mut self,
        partition: Option<u16>,
        reach: Reach,
        tried: &[u32],
        is_local: bool,
    ) -> Option<Picked> {
        let leader = self.leader(partition);
        let random = self.random.random();
        let members = || self.within(reach);
        let mut candidates: Vec<Candidate> = members().map(|member| member.candidate(tried, &self.watcher)).collect();
        if is_local && tried.is_empty() && is_region_silent(&candidates) {
            for candidate in &mut candidates {
                candidate.silent = false;
            }
        }
        let member = members().nth(choose(&candidates, leader, random)?)?;
        Some(member.picked())
    }

    pub(super) fn leader(&self, partition: Option<u16>) -> Option<u64> {
        self.leaders.get(usize::from(partition?)).copied().filter(|id| *id != 0)
    }

    /// Whether a late send could go anywhere else.
    pub(super) fn has_several_nodes(&self) -> bool {
        self.within(Reach::AnyRegion).nth(1).is_some()
    }

    /// Returns the nodes to ask now. Other regions are asked only if this one may turn out to be silent.
    pub(super) fn begin_questions(&mut self, now: Moment) -> Vec<Picked> {
        let at_worst = |member: &Member| Candidate {
            silent: member.contact.is_overdue(now),
            ..member.candidate(&[], &self.watcher)
        };
        let asks_far = is_region_silent(&self.within(Reach::OwnRegion).map(at_worst).collect::<Vec<_>>());
        let asked =
            self.members.iter_mut().filter(|member| member.standing == Standing::Trusted && (asks_far || !member.far));
        asked.filter_map(|member| member.contact.begin_question(now).then(|| member.picked())).collect()
    }

    /// Takes the leaders that a node has named; `None` if its question has failed.
    pub(super) fn end_question(&mut self, serial: u32, leaders: Option<Vec<u64>>, now: Moment) {
        let Some(member) = self.members.iter_mut().find(|member| member.serial == serial) else { return };
        let Some(leaders) = leaders else {
            let was_silent = self.watcher.is_silent(&member.contact);
            member.contact.fail_question(now);
            if was_silent {
                self.suspect(serial, now);
            }
            return;
        };
        self.watcher.record_answer(&mut member.contact);
        // A node whose disk hangs names itself long after it was replaced. Behind an alias or a balancer, that cannot be
        // told from naming another node.
        let Some(own_id) = member.node_id.filter(|_| !member.far) else { return };
        for (known, named) in self.leaders.iter_mut().zip(leaders) {
            // A leader that is failing counts too: it may have recovered, and only a call can show that.
            if named != 0 && named != own_id {
                *known = named;
            }
        }
    }

    /// The node to which a late send moves now, if any.
    pub(super) fn destination(&self, send: &WatchedSend<'_>) -> Option<Picked> {
        let members = || self.within(Reach::AnyRegion);
        let tried = [send.tried, &[send.serial]].concat();
        let candidate = |member: &Member| Candidate {
            responds: member.contact.has_answered_since(send.sent),
            ..member.candidate(&tried, &self.watcher)
        };
        let leader = self.leader(send.partition);
        let late = LateSend {
            is_node_silent: members()
                .any(|member| member.serial == send.serial && self.watcher.is_silent(&member.contact)),
            has_leader_changed: send.leader.is_some() && send.leader != leader,
            may_leave_region: send.reach == Reach::AnyRegion,
        };
        let candidates: Vec<Candidate> = members().map(candidate).collect();
        members().nth(destination(&candidates, leader, late)?).map(Member::picked)
    }

    /// Whether there is a node within reach that this call was not sent to, and that is trusted or has this standing.
    pub(super) fn has_untried_node(&self, reach: Reach, tried: &[u32], standing: Standing) -> bool {
        let mut untried = self.within(reach).filter(|member| !tried.contains(&member.serial));
        untried.any(|member| member.standing == Standing::Trusted || member.standing == standing)
    }

    fn within(&self, reach: Reach) -> impl Iterator<Item = &Member> {
        let proven = self.members.iter().filter(|member| member.standing != Standing::New);
        proven.filter(move |member| !member.far || reach == Reach::AnyRegion)
    }

    /// Records that a node is unreachable or does not respond.
    pub(super) fn suspect(&mut self, serial: u32, now: Moment) {
        let member = self.members.iter_mut().find(|member| member.serial == serial);
        // Many calls that fail at once count as one failure.
        if let Some(member) = member.filter(|member| member.standing == Standing::Trusted) {
            member.suspicion = (member.suspicion * 2).clamp(MIN_SUSPICION, MAX_SUSPICION);
            (member.standing, member.probe_at) = (Standing::Suspect, Some(now.plus(member.suspicion)));
        }
        for other in self.members.iter_mut().filter(|member| member.standing == Standing::New) {
            other.probe_at = other.probe_at.min(Some(now.plus(PROBE_PERIOD)));
        }
    }

    /// Returns the nodes whose probe is due. The next one is scheduled at once, so a probe may fail.
    pub(super) fn begin_probes(&mut self, now: Moment) -> Vec<Picked> {
        let mut due = Vec::new();
        for member in self.members.iter_mut().filter(|member| member.probe_at.is_none_or(|at| now >= at)) {
            let period = match member.standing {
                Standing::Trusted => continue,
                Standing::Suspect => PROBE_PERIOD,
                Standing::New => NEW_PROBE_PERIOD,
            };
            member.probe_at = Some(now.plus(period));
            due.push(member.picked());
        }
        due
    }

    /// Records that a node has answered a probe.
    pub(super) fn pass_probe(&mut self, serial: u32) {
        if let Some(member) = self.members.iter_mut().find(|member| member.serial == serial) {
            member.standing = Standing::Trusted;
        }
    }

    /// Records that a node has answered a call.
    pub(super) fn trust(&mut self, serial: u32) {
        if let Some(member) = self.members.iter_mut().find(|member| member.serial == serial) {
            (member.standing, member.suspicion) = (Standing::Trusted, Duration::ZERO);
        }
    }

    /// Records that a node has answered a call on a key, or refused one as `overloaded`. Topologies and contracts do not
    /// count: a node whose disk hangs still serves them from memory.
    pub(super) fn record_work(&mut self, serial: u32, now: Moment) {
        if let Some(member) = self.members.iter_mut().find(|member| member.serial == serial) {
            (member.contact.worked_at, member.is_failing) = (Some(now), false);
        }
    }

    /// Records that a node has refused a call as `overloaded`.
    pub(super) fn record_refusal(&mut self, serial: u32, now: Moment) {
        self.record_work(serial, now);
        if let Some(member) = self.members.iter_mut().find(|member| member.serial == serial) {
            member.contact.refused_at = Some(now);
        }
    }

    /// Whether a node has refused a call as `overloaded` since that moment.
    pub(super) fn has_refused_since(&self, serial: u32, since: Moment) -> bool {
        self.members.iter().any(|member| member.serial == serial && member.contact.refused_at >= Some(since))
    }

    /// Records that a node has failed a call which a resend may get through.
    pub(super) fn record_failure(&mut self, serial: u32) {
        if let Some(member) = self.members.iter_mut().find(|member| member.serial == serial) {
            member.is_failing = true;
        }
    }

    /// Whether a node did no work in the second half of a send. One that is only slow answers other calls meanwhile. The
    /// first half does not count, because the node may have stopped just after the send began.
    pub(super) fn was_silent(&self, serial: u32, sent: Moment, now: Moment) -> bool {
        let middle = sent.plus(now.since(sent) / 2);
        !self.members.iter().any(|member| member.serial == serial && member.contact.worked_at > Some(middle))
    }

    /// Whether anything has come from any node since that moment.
    pub(super) fn has_heard_since(&self, since: Moment) -> bool {
        self.members.iter().any(|member| member.node.heard.at() >= Some(since))
    }

    /// Records the leader of a partition. Returns whether its address is known.
    pub(super) fn set_leader(&mut self, partition: u16, leader: u64) -> bool {
        if let Some(slot) = self.leaders.get_mut(usize::from(partition)) {
            *slot = leader;
        }
        self.members.iter().any(|member| member.node_id == Some(leader))
    }

    /// Updates positions, epochs and leaders from the fields beside an outcome. `far`: the response is of another
    /// region, whose positions and leaders do not apply here. Returns `false` if it names a leader whose address is
    /// unknown, or if the topology was never read.
    pub(super) fn update(&mut self, epoch: &v1::Epoch, far: bool) -> bool {
        let Ok(partition) = u16::try_from(epoch.partition) else { return true };
        let index = usize::from(partition);
        let Some(partitions) = self.partitions else { return false };
        if partition >= partitions.get() {
            return true;
        }
        if !far && self.position(partition).is_some_and(|known| is_other_cluster(known, epoch.position)) {
            self.positions.fill(0);
            tracing::warn!(
                "the store is another cluster than before: unless it was restored or the tenant was moved, it lacks all \
                 earlier keys, and their retries run again"
            );
        }
        if let Some(position) = self.positions.get_mut(index).filter(|_| !far) {
            *position = epoch.position.max(*position);
        }
        if let Some(epochs) = self.epochs.get_mut(epoch.home.as_str()) {
            if let Some(latest) = epochs.get_mut(index) {
                *latest = epoch.epoch.max(*latest);
            }
        } else if self.epochs.len() < MAX_HOMES {
            let mut epochs = vec![0; self.positions.len()];
            if let Some(latest) = epochs.get_mut(index) {
                *latest = epoch.epoch;
            }
            self.epochs.insert(epoch.home.clone(), epochs);
        }
        far || epoch.leader == 0 || self.set_leader(partition, epoch.leader)
    }

    /// Replaces nodes and leaders by those of a topology response. Nodes that the application configured stay. Of
    /// another region (`far`) only the number of partitions is taken.
    pub(super) fn apply_topology(&mut self, topology: v1::TopologyResponse, far: bool, settings: &Settings) {
        let v1::TopologyResponse { partitions, nodes, leaders, .. } = topology;
        let Some(partitions) = u16::try_from(partitions).ok().and_then(NonZeroU16::new) else { return };
        if self.partitions != Some(partitions) {
            self.partitions = Some(partitions);
            self.positions = vec![0; usize::from(partitions.get())];
            self.epochs.clear();
        }
        if far {
            return;
        }
        self.leaders.resize(usize::from(partitions.get()), 0);
        for (known, named) in self.leaders.iter_mut().zip(leaders) {
            // A hung node never learns that it was replaced. Each of its topologies would draw the calls back to it.
            if !self.members.iter().any(|member| member.node_id == Some(named) && member.is_failing) {
                *known = named;
            }
        }
        let named: Vec<(u64, String)> = nodes
            .into_iter()
            // A node must not direct this client to a socket of its own machine.
            .filter(|node| !node.address.is_empty() && !super::node::is_socket(&node.address))
            .take(MAX_NODES)
            .map(|node| (node.node_id, url(&node.address, settings)))
            .collect();
        self.members
            .retain(|member| member.configured || named.iter().any(|(_, address)| address == member.node.address()));
        for member in &mut self.members {
            let own = named.iter().find(|(_, address)| address == member.node.address());
            member.node_id = own.map(|(node_id, _)| *node_id);
        }
        for (node_id, address) in named {
            if self.members.iter().any(|member| member.node.address() == address) {
                continue;
            }
            // Skip an invalid address, and keep the other nodes.
            let Ok(node) = Node::new(&address, settings) else { continue };
            self.add(node, false, false);
            if let Some(added) = self.members.last_mut() {
                added.node_id = Some(node_id);
            }
        }
    }
}

impl Member {
    fn candidate(&self, tried: &[u32], watcher: &Watcher) -> Candidate {
        let Self { node_id, standing, far, .. } = *self;
        Candidate {
            node_id,
            suspect: standing == Standing::Suspect,
            tried: tried.contains(&self.serial),
            far,
            silent: watcher.is_silent(&self.contact),
            responds: false,
        }
    }

    fn picked(&self) -> Picked {
        let Self { serial, far, configured, is_failing, .. } = *self;
        Picked { serial, node: Arc::clone(&self.node), far, configured, was_failing: is_failing }
    }
}

/// Normalizes an address to `SCHEME://HOST:PORT`. Nodes report their addresses without a scheme.
pub(super) fn url(address: &str, settings: &Settings) -> String {
    let address = address.trim_end_matches('/');
    if address.contains("://") { address.to_owned() } else { format!("{}://{address}", settings.scheme()) }
}

/// Each cluster counts its positions from an origin of its own. Those are at least 2⁴⁴, and almost never within 2⁴⁰ of another.
fn is_other_cluster(known: u64, new: u64) -> bool {
    known.min(new) >= 1 << 44 && known.abs_diff(new) > 1 << 40
}
