//! The other nodes of the cluster: identities and addresses, connections, and the last readings of their clocks. Each
//! node has one connection for bulk data and one for everything else.
//!
//! The messages are in `raft`, `region`, `router` and `node`. Membership follows from the groups' logs, which call
//! [`Peers::update_peer`].

mod commit_delay;
pub(crate) mod forward_stream;
mod introductions;
mod leader_hints;
mod link;
mod patches;
mod pings;
mod probe;
mod runs;
mod term_boundaries;

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

pub(crate) use self::commit_delay::CommitDelay;
pub(crate) use self::runs::{Newness, RunMismatch, RunTracker, restored_peer};
pub(crate) use self::term_boundaries::TermBoundaries;
use crate::base::clock::{self, Monotonic};
use crate::base::limits;
use crate::base::peer_proto::v1::peer_client::PeerClient;
use crate::base::peer_proto::v1::{Facts, Node};
use crate::base::platform;
use crate::base::telemetry::LogThrottle;
use crate::base::tls::{PortTls, TlsMode};
use crate::consensus::peers::leader_hints::LeaderHints;
use crate::consensus::peers::link::Link;
use crate::consensus::peers::patches::LastReplies;
use crate::consensus::peers::pings::PingTimes;
use crate::reports::health::Contact;
use crate::rules::cluster_config::version::ClusterVersion;

/// The timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The same with TLS, which takes three round trips. It is short, because calls to a lost node wait for it.
const TLS_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval and timeout of keep-alive probes on an idle connection. An unreachable host is detected after their sum.
const KEEPALIVE: Duration = Duration::from_secs(1);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Flow control windows in bytes, for a stream and for a connection.
const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
const CONNECTION_WINDOW: u32 = 16 * 1024 * 1024;
/// A peer counts as reachable for this long after its last message. Nodes query each other every second.
const REACHABLE_PERIOD: Duration = Duration::from_secs(3);
/// How often the log says that messages of an outdated node are refused.
const NOTICE_PERIOD: Duration = Duration::from_secs(10);

const CLUSTER_HEADER: &str = "holdfast-cluster-18";
/// The name of that header in the last release, which does not know version 18. Only a node that has started at the version
/// of that release sends and accepts it. Any other would be the leader or follower of a program that misreads its entries.
const LAST_RELEASE_HEADER: &str = "holdfast-cluster-id";
const FROM_HEADER: &str = "holdfast-from";
const TO_HEADER: &str = "holdfast-to";

/// A client of one peer. Cheap to clone.
pub(crate) type Client = PeerClient<InterceptedService<Channel, AddIdentity>>;

/// Adds the identity of the caller and of the intended node to every call, with the caller's introduction.
#[derive(Clone)]
pub struct AddIdentity {
    cluster: MetadataValue<Ascii>,
    from: MetadataValue<Ascii>,
    to: MetadataValue<Ascii>,
    to_disk: Arc<str>,
    works_with_last_release: bool,
    runs: Arc<RunTracker>,
}

impl Interceptor for AddIdentity {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        metadata.insert(CLUSTER_HEADER, self.cluster.clone());
        if self.works_with_last_release {
            metadata.insert(LAST_RELEASE_HEADER, self.cluster.clone());
        }
        metadata.insert(FROM_HEADER, self.from.clone());
        metadata.insert(TO_HEADER, self.to.clone());
        introductions::attach(&self.runs.introduction(&self.to_disk), metadata);
        Ok(request)
    }
}

/// The state of one peer.
struct PeerState {
    node: Node,
    /// Whether the node itself has corrected its addresses. A membership, which may be older, then does not change them.
    is_self_reported: bool,
    client: Option<Client>,
    bulk_client: Option<Client>,
    /// When its last message was received.
    last_contact: Option<Monotonic>,
    /// How far its wall clock was ahead of ours at the last reading, in milliseconds.
    clock_ahead_ms: Option<i64>,
    link: Link,
    pings: PingTimes,
    last_replies: Arc<LastReplies>,
}

/// This node and the other nodes of the cluster.
pub struct Peers {
    me: Node,
    facts: Facts,
    recorded_version: AtomicU32,
    tls: PortTls,
    states: RwLock<HashMap<u64, PeerState>>,
    runs: Arc<RunTracker>,
    mismatch_notices: Mutex<LogThrottle>,
    commit_delay: CommitDelay,
    is_overloaded: AtomicBool,
    pub(crate) leader_hints: LeaderHints,
}

/// Why a call of another node is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallerRefused {
    /// The caller belongs to another cluster.
    #[error("this node belongs to cluster {here}, the caller to {caller}: check the region file of both")]
    OtherCluster {
        /// The cluster ID of this node.
        here: String,
        /// The cluster ID of the caller.
        caller: String,
    },
    /// The call is for another node, or for an earlier data directory of this one.
    #[error(
        "this is node {here}, but the call is for node {meant}: a node that lost its data directory gets a new number, see `holdfast ctl members`"
    )]
    OtherNode {
        /// Node number and data directory of this node.
        here: String,
        /// The node that the call is for.
        meant: String,
    },
    /// The caller's program does not know the version of this node's data.
    #[error("the data of this node is too new for the program of the caller: replace that program")]
    OldProgram,
    /// The call lacks the identity of the caller or of the intended node.
    #[error("the call does not identify its caller and the intended node: clients have to use the API port")]
    Unidentified,
    /// The data directory of the caller or of this node is outdated.
    #[error(transparent)]
    Outdated(#[from] RunMismatch),
}

fn identity_text(node: &Node) -> String {
    format!("{}/{}", node.node_id, node.disk)
}

fn metadata_value(text: &str) -> Option<MetadataValue<Ascii>> {
    text.parse().ok()
}

impl Peers {
    /// Creates the value without any other nodes, and without TLS.
    #[must_use]
    pub fn new(me: Node, facts: Facts) -> Arc<Self> {
        Self::with_tls(me, facts, PortTls::off("peer_listen"))
    }

    /// Like [`Peers::new`], with the TLS of the peer port.
    #[must_use]
    pub(crate) fn with_tls(me: Node, facts: Facts, tls: PortTls) -> Arc<Self> {
        Self::with_runs(me, facts, tls, RunTracker::default())
    }

    /// Like [`Peers::with_tls`], for a node with a data directory.
    #[must_use]
    pub(crate) fn with_runs(me: Node, facts: Facts, tls: PortTls, runs: RunTracker) -> Arc<Self> {
        let mismatch_notices = Mutex::new(LogThrottle::new(NOTICE_PERIOD));
        Arc::new(Self {
            me,
            recorded_version: AtomicU32::new(facts.protocol),
            facts,
            tls,
            states: RwLock::default(),
            runs: Arc::new(runs),
            mismatch_notices,
            commit_delay: CommitDelay::default(),
            is_overloaded: AtomicBool::default(),
            leader_hints: LeaderHints::default(),
        })
    }

    /// The cluster's active version, as this node's data directory records it.
    pub(crate) fn recorded_version(&self) -> ClusterVersion {
        ClusterVersion(self.recorded_version.load(Ordering::Relaxed))
    }

    pub(crate) fn set_recorded_version(&self, version: ClusterVersion) {
        self.recorded_version.store(version.0, Ordering::Relaxed);
    }

    /// The runs of this node, and what it has seen of the others.
    #[must_use]
    pub fn runs(&self) -> &RunTracker {
        &self.runs
    }

    /// The load of this node, as it reports it to the others.
    #[must_use]
    pub(crate) fn commit_delay(&self) -> &CommitDelay {
        &self.commit_delay
    }

    /// Whether new grants queue up while this node lacks processor time. Its groups then send fewer messages.
    pub(crate) fn is_overloaded(&self) -> bool {
        self.is_overloaded.load(Ordering::Relaxed)
    }

    pub(crate) fn set_overloaded(&self, is_overloaded: bool) {
        self.is_overloaded.store(is_overloaded, Ordering::Relaxed);
    }

    /// The TLS of connections from and to other nodes.
    #[must_use]
    pub fn tls(&self) -> &PortTls {
        &self.tls
    }

    /// This node.
    #[must_use]
    pub fn me(&self) -> &Node {
        &self.me
    }

    /// The settings that are equal on all nodes.
    #[must_use]
    pub fn facts(&self) -> &Facts {
        &self.facts
    }

    /// Adds or updates a node. If its address or data directory changed, it gets new connections.
    pub fn update_peer(&self, node: &Node) {
        if node.node_id == self.me.node_id || node.peer.is_empty() {
            return;
        }
        let is_current =
            |known: &PeerState| Some(known.node == *node || known.is_self_reported && known.node.disk == node.disk);
        if self.read_peer(node.node_id, is_current) != Some(true) {
            self.replace_peer(node, false);
        }
    }

    fn replace_peer(&self, node: &Node, is_self_reported: bool) {
        self.runs.add_node(node);
        let known = PeerState {
            node: node.clone(),
            is_self_reported,
            client: self.connect(node),
            bulk_client: self.connect(node),
            last_contact: None,
            clock_ahead_ms: None,
            link: Link::default(),
            pings: PingTimes::default(),
            last_replies: Arc::default(),
        };
        self.states.write().unwrap_or_else(PoisonError::into_inner).insert(node.node_id, known);
    }

    /// The identity and addresses of a node.
    #[must_use]
    pub fn node(&self, node_id: u64) -> Option<Node> {
        if node_id == self.me.node_id {
            return Some(self.me.clone());
        }
        self.read_peer(node_id, |peer| Some(peer.node.clone()))
    }

    /// Whether a node belongs to another region.
    #[must_use]
    pub(crate) fn is_in_other_region(&self, node_id: u64) -> bool {
        let region = |peer: &PeerState| Some(!peer.node.region.is_empty() && peer.node.region != self.me.region);
        self.read_peer(node_id, region).unwrap_or(false)
    }

    /// A client for small messages. Connects on first use, and again after the connection broke.
    #[must_use]
    pub fn client(&self, node_id: u64) -> Option<Client> {
        self.read_peer(node_id, |peer| peer.client.clone())
    }

    /// A client for bulk data. Uses its own connection, so that small messages do not wait behind it.
    #[must_use]
    pub(crate) fn bulk_client(&self, node_id: u64) -> Option<Client> {
        self.read_peer(node_id, |peer| peer.bulk_client.clone())
    }

    fn read_peer<T>(&self, node_id: u64, get: impl FnOnce(&PeerState) -> Option<T>) -> Option<T> {
        self.states.read().unwrap_or_else(PoisonError::into_inner).get(&node_id).and_then(get)
    }

    /// A client for an address, if the identity of the node there is not known yet.
    #[must_use]
    pub fn client_for_address(&self, peer: &str) -> Option<Client> {
        self.connect(&Node { peer: peer.to_owned(), ..Node::default() })
    }

    fn connect(&self, node: &Node) -> Option<Client> {
        let endpoint = Endpoint::from_shared(format!("http://{}", node.peer)).ok()?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        let identify = AddIdentity {
            cluster: metadata_value(&self.facts.cluster_id)?,
            from: metadata_value(&identity_text(&self.me))?,
            to: metadata_value(&identity_text(node))?,
            to_disk: node.disk.as_str().into(),
            works_with_last_release: self.works_with_last_release(),
            runs: Arc::clone(&self.runs),
        };
        let channel = match self.tls.mode() {
            TlsMode::Off | TlsMode::Allow => platform::channel(&endpoint),
            TlsMode::Prefer | TlsMode::Require => {
                let tls = self.tls.clone();
                let connector = tower::service_fn(move |target| tls.clone().connect(target));
                endpoint.connect_timeout(TLS_CONNECT_TIMEOUT).connect_with_connector_lazy(connector)
            }
        };
        let client = PeerClient::with_interceptor(channel, identify);
        Some(
            client
                .max_decoding_message_size(limits::MAX_PEER_MESSAGE_BYTES)
                .max_encoding_message_size(limits::MAX_PEER_MESSAGE_BYTES),
        )
    }

    fn works_with_last_release(&self) -> bool {
        self.facts.protocol == ClusterVersion::LAST_RELEASE.0
    }

    /// The number and the data directory of the caller, if the call is from this cluster and for this node with this data
    /// directory.
    fn identify_caller<'a>(&self, metadata: &'a MetadataMap) -> Result<(u64, &'a str), CallerRefused> {
        let value = |name| metadata.get(name).and_then(|value| value.to_str().ok()).ok_or(CallerRefused::Unidentified);
        let cluster = match (value(CLUSTER_HEADER), value(LAST_RELEASE_HEADER)) {
            (Err(_), Ok(_)) if !self.works_with_last_release() => return Err(CallerRefused::OldProgram),
            (current, earlier) => current.or(earlier)?,
        };
        let (from, to) = (value(FROM_HEADER)?, value(TO_HEADER)?);
        if cluster != self.facts.cluster_id {
            return Err(CallerRefused::OtherCluster {
                here: self.facts.cluster_id.clone(),
                caller: cluster.to_owned(),
            });
        }
        let here = identity_text(&self.me);
        if to != here {
            return Err(CallerRefused::OtherNode { here, meant: to.to_owned() });
        }
        from.split_once('/').and_then(|(id, disk)| Some((id.parse().ok()?, disk))).ok_or(CallerRefused::Unidentified)
    }

    /// Records a message from a peer, with the reading of its wall clock.
    pub(crate) fn record_clock(&self, node_id: u64, clock_unix_ms: u64) {
        let ours = clock::wall_unix_ms();
        let ahead_ms = i64::try_from(i128::from(clock_unix_ms) - i128::from(ours)).unwrap_or_default();
        self.update_contact(node_id, |peer| peer.clock_ahead_ms = Some(ahead_ms));
    }

    /// Records a message without a clock reading, such as those that a leader sends to its followers.
    pub(crate) fn record_contact(&self, node_id: u64) {
        self.update_contact(node_id, |_| {});
    }

    fn update_contact(&self, node_id: u64, also: impl FnOnce(&mut PeerState)) {
        let now = clock::monotonic();
        if let Some(peer) = self.states.write().unwrap_or_else(PoisonError::into_inner).get_mut(&node_id) {
            peer.last_contact = Some(now);
            also(peer);
        }
    }

    /// Whether a message from a peer was received recently.
    #[must_use]
    pub(crate) fn is_reachable(&self, node_id: u64) -> bool {
        let now = clock::monotonic();
        let received = |peer: &PeerState| peer.last_contact.filter(|at| now.since(*at) < REACHABLE_PERIOD);
        node_id == self.me.node_id || self.read_peer(node_id, received).is_some()
    }

    /// Records the result of a periodic query: the nodes that the peer reports as silent, or `None` without a reply.
    pub(crate) fn record_query(&self, node_id: u64, silent: Option<&[u64]>) {
        if let Some(peer) = self.states.write().unwrap_or_else(PoisonError::into_inner).get_mut(&node_id) {
            peer.link.record(silent);
        }
    }

    /// Records the state of a peer that has replied to a periodic query.
    pub(crate) fn record_state(&self, node_id: u64, contact: Contact) {
        if let (Contact::Reported(vitals), Some(node)) = (&contact, self.node(node_id)) {
            self.leader_hints.observe(node.region, node_id, vitals);
        }
        if let Some(peer) = self.states.write().unwrap_or_else(PoisonError::into_inner).get_mut(&node_id) {
            peer.link.contact = contact;
        }
    }

    /// What the last periodic query has shown of a peer.
    #[must_use]
    pub(crate) fn contact(&self, node_id: u64) -> Contact {
        self.read_peer(node_id, |peer| Some(peer.link.contact.clone())).unwrap_or_default()
    }

    /// The nodes of other regions whose groups ran at the last query, in the order of their numbers.
    pub(crate) fn running_in_other_regions(&self) -> BTreeSet<u64> {
        let known = BTreeSet::from_iter(self.states.read().unwrap_or_else(PoisonError::into_inner).keys().copied());
        let is_running = |node_id: &u64| matches!(self.contact(*node_id), Contact::Reported(_));
        known.into_iter().filter(|node_id| self.is_in_other_region(*node_id)).filter(is_running).collect()
    }

    /// Whether any peer did not reply to the last query, or was still starting.
    #[must_use]
    pub(crate) fn has_absent_peer(&self) -> bool {
        let states = self.states.read().unwrap_or_else(PoisonError::into_inner);
        states.values().any(|peer| matches!(peer.link.contact, Contact::Silent | Contact::Starting))
    }

    /// Whether a peer did not reply to the last query. It may be reachable all the same, by its own calls.
    #[must_use]
    pub(crate) fn is_silent(&self, node_id: u64) -> bool {
        self.read_peer(node_id, |peer| Some(peer.link.is_silent)).unwrap_or(false)
    }

    /// Whether a peer was silent so recently that the failed calls which it reports may be of that time.
    #[must_use]
    pub(crate) fn has_just_returned(&self, node_id: u64) -> bool {
        self.read_peer(node_id, |peer| Some(peer.link.has_just_returned())).unwrap_or(false)
    }

    /// Whether calls from one node to another are known to fail.
    #[must_use]
    pub(crate) fn cannot_call(&self, from: u64, to: u64) -> bool {
        if from == self.me.node_id {
            return self.is_silent(to);
        }
        self.read_peer(from, |peer| Some(peer.link.cannot_call(to))).unwrap_or(false)
    }

    /// This node's wall clock, limited to the median of the voters' last readings, including its own; the lower one of
    /// an even number. 0 while fewer than a majority of the voters are known, so that an unconfirmed clock does not
    /// advance log time.
    #[must_use]
    pub(crate) fn bounded_clock_unix_ms(&self, voters: &[u64]) -> u64 {
        let others = voters.iter().filter(|id| **id != self.me.node_id);
        let ahead = others.filter_map(|id| self.read_peer(*id, |peer| peer.clock_ahead_ms));
        match log_time_offset_ms(ahead.collect(), voters.len()) {
            Some(ahead_ms) => clock::wall_unix_ms().saturating_add_signed(ahead_ms),
            None => 0,
        }
    }
}

/// The offset of log time from our clock in milliseconds, at most 0, given how far the other clocks are ahead of ours.
/// `None` if fewer than a majority of the voters are known.
fn log_time_offset_ms(mut ahead_ms: Vec<i64>, voters: usize) -> Option<i64> {
    ahead_ms.push(0);
    if ahead_ms.len() <= voters / 2 {
        return None;
    }
    ahead_ms.sort_unstable();
    ahead_ms.get(ahead_ms.len().saturating_sub(1) / 2).map(|median| (*median).min(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers() -> Arc<Peers> {
        let me = Node {
            node_id: 1,
            peer: "127.0.0.1:1".into(),
            api: "127.0.0.1:2".into(),
            disk: "d1".into(),
            ..Node::default()
        };
        Peers::new(me, Facts { cluster_id: "c".into(), ..Facts::default() })
    }

    fn metadata_of(values: [&'static str; 3]) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        for (name, value) in [CLUSTER_HEADER, FROM_HEADER, TO_HEADER].into_iter().zip(values) {
            metadata.insert(name, MetadataValue::from_static(value));
        }
        metadata
    }

    #[test]
    fn only_a_call_from_this_cluster_to_this_node_is_accepted() {
        let peers = peers();
        assert_eq!(peers.check_caller(&metadata_of(["c", "2/d2", "1/d1"])), Ok(2));
        assert!(matches!(
            peers.check_caller(&metadata_of(["x", "2/d2", "1/d1"])),
            Err(CallerRefused::OtherCluster { .. })
        ));
        assert!(
            matches!(peers.check_caller(&metadata_of(["c", "2/d2", "1/lost"])), Err(CallerRefused::OtherNode { .. })),
            "another disk"
        );
        assert!(matches!(
            peers.check_caller(&metadata_of(["c", "2/d2", "3/d1"])),
            Err(CallerRefused::OtherNode { .. })
        ));
        assert_eq!(peers.check_caller(&MetadataMap::new()), Err(CallerRefused::Unidentified));
    }

    #[test]
    fn earlier_programs_are_accepted_only_at_the_version_of_the_last_release() {
        let mut earlier = metadata_of(["c", "2/d2", "1/d1"]);
        earlier.remove(CLUSTER_HEADER);
        earlier.insert(LAST_RELEASE_HEADER, MetadataValue::from_static("c"));
        for (version, expected) in
            [(ClusterVersion::LAST_RELEASE, Ok(2)), (ClusterVersion::NEWEST, Err(CallerRefused::OldProgram))]
        {
            let peers = Peers::new(peers().me().clone(), Facts { protocol: version.0, ..peers().facts().clone() });
            assert_eq!(peers.check_caller(&earlier), expected);
            let mut older = earlier.clone();
            older.remove(LAST_RELEASE_HEADER);
            older.insert("holdfast-cluster", MetadataValue::from_static("c"));
            assert!(peers.check_caller(&older).is_err(), "0.9.0 knows neither version");
            assert_eq!(peers.check_caller(&metadata_of(["c", "2/d2", "1/d1"])), Ok(2));
        }
    }

    #[test]
    fn a_single_clock_that_is_ahead_does_not_advance_log_time() {
        assert_eq!(log_time_offset_ms(vec![-5, 10_000], 3), Some(0), "our clock is the median");
        assert_eq!(log_time_offset_ms(vec![-5_000, -6_000], 3), Some(-5_000), "our clock is the one that is ahead");
        assert_eq!(log_time_offset_ms(vec![-5_000], 3), Some(-5_000), "the lower of two");
        assert_eq!(log_time_offset_ms(vec![5_000], 3), Some(0), "never ahead of ours");
        assert_eq!(log_time_offset_ms(vec![], 3), None, "no other clock is known");
        assert_eq!(log_time_offset_ms(vec![], 1), Some(0), "a single voter needs no confirmation");
    }
}
