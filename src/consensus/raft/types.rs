//! openraft's types with the parameters of this crate, and their conversion to and from persisted messages.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_client::trace::TraceContext;
use openraft::impls::leader_id_adv::LeaderId;
use openraft::vote::RaftLeaderId as _;
use openraft::{EntryPayload, LogId, Membership, StoredMembership};

use crate::base::clock::{self, Monotonic};
use crate::base::peer_proto::v1::Node;
use crate::consensus::state_machine::OperationReply;
use crate::storage::codec::batch::{self, Batch};
use crate::storage::codec::{self, CodecError, pb};

openraft::declare_raft_types!(
    /// openraft's type configuration.
    pub(crate) Types:
        D = LoggedBatch,
        R = Replies,
        // Shared, because openraft copies all members into its metrics after every event.
        Node = Arc<Address>,
);

/// The addresses of a group member, and the id of its data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Address {
    /// host:port for other nodes.
    pub peer: String,
    /// host:port of the public API.
    pub api: String,
    /// The random id of the data directory. A node that lost its disk has a new one.
    pub disk: String,
    /// The region. Empty in entries that were written before clusters could have several regions.
    pub region: String,
}

impl Address {
    /// Returns the message for other nodes.
    #[must_use]
    pub(crate) fn node(&self, node_id: NodeId) -> Node {
        let Self { peer, api, disk, region } = self.clone();
        Node { node_id, peer, api, disk, region }
    }

    /// Returns the message that is stored.
    #[must_use]
    pub(crate) fn stored(&self, node_id: NodeId) -> pb::NodeAddress {
        let Self { peer, api, disk, region } = self.clone();
        pb::NodeAddress { node_id, address: peer, api, disk, region }
    }
}

impl From<&Node> for Address {
    fn from(node: &Node) -> Self {
        let Node { node_id: _, peer, api, disk, region } = node.clone();
        Self { peer, api, disk, region }
    }
}

impl From<&pb::NodeAddress> for Address {
    fn from(node: &pb::NodeAddress) -> Self {
        let pb::NodeAddress { node_id: _, address, api, disk, region } = node.clone();
        Self { peer: address, api, disk, region }
    }
}

/// The id of a node.
pub(crate) type NodeId = u64;
/// The leader that proposed an entry.
pub(crate) type Leader = LeaderId<u64, NodeId>;
/// The position of an entry in the log.
pub(crate) type EntryId = LogId<Leader>;
/// A log entry.
pub(crate) type LogEntry = openraft::Entry<Leader, EntryPayload<LoggedBatch, Members>>;
/// A node's vote.
pub(crate) type Vote = openraft::impls::Vote<Leader>;
/// Voters and learners.
pub(crate) type Members = Membership<NodeId, Arc<Address>>;
/// A membership, and the entry that set it.
pub(crate) type StoredMembers = StoredMembership<Leader, Members>;

/// A batch of operations: decoded once for applying, and encoded once for all disks and peers.
#[derive(Clone, Debug)]
pub(crate) struct LoggedBatch {
    pub(crate) batch: Arc<Batch>,
    /// The encoded entry that contains it, once it has its position in the log.
    pub(crate) encoded: Option<Bytes>,
    /// When this process created it, received it, or read it from disk.
    pub(crate) received_at: Monotonic,
    /// The commits of recorded calls, until the leader appends the entry. They are not encoded.
    pub(crate) traces: Vec<TraceContext>,
    /// An overloaded leader has proposed it, after a pause that all its operations allowed. That is not encoded.
    pub(crate) is_unhurried: bool,
}

impl LoggedBatch {
    pub(crate) fn new(batch: Batch) -> Self {
        let received_at = clock::monotonic();
        Self { batch: Arc::new(batch), encoded: None, received_at, traces: Vec::new(), is_unhurried: false }
    }
}

impl PartialEq for LoggedBatch {
    fn eq(&self, other: &Self) -> bool {
        self.batch == other.batch
    }
}

impl fmt::Display for LoggedBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} operations", self.batch.operations.len())
    }
}

/// The replies to a batch, in the order of its operations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Replies(pub(crate) Vec<OperationReply>);

impl fmt::Display for Replies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} replies", self.0.len())
    }
}

const WHAT: &str = "a log entry";

pub(crate) fn entry_id_to(id: &EntryId) -> pb::LogId {
    pb::LogId { term: id.leader_id.term, node_id: id.leader_id.node_id, index: id.index }
}

pub(crate) fn entry_id_from(id: &pb::LogId) -> EntryId {
    LogId { leader_id: Leader::new(id.term, id.node_id).to_committed(), index: id.index }
}

pub(crate) fn vote_message(vote: &Vote) -> pb::Vote {
    pb::Vote { term: vote.leader_id.term, node_id: vote.leader_id.node_id, committed: vote.committed }
}

pub(crate) fn vote_of(message: &pb::Vote) -> Vote {
    Vote { leader_id: Leader::new(message.term, message.node_id), committed: message.committed }
}

pub(crate) fn encode_vote(vote: &Vote) -> Vec<u8> {
    codec::encode_message(&vote_message(vote))
}

pub(crate) fn decode_vote(bytes: Vec<u8>) -> Result<Vote, CodecError> {
    Ok(vote_of(&codec::decode_message("a vote", bytes)?))
}

/// Encodes an entry. Disks and peers get the same bytes.
pub(crate) fn encode_entry(entry: &LogEntry) -> Bytes {
    let payload = match &entry.payload {
        EntryPayload::Blank => pb::entry::Payload::Blank(pb::Blank {}),
        EntryPayload::Normal(LoggedBatch { encoded: Some(written), .. }) => return written.clone(),
        EntryPayload::Normal(LoggedBatch { batch, encoded: None, .. }) => {
            return batch::encode_entry(&entry_id_to(&entry.log_id), batch);
        }
        EntryPayload::Membership(members) => pb::entry::Payload::Membership(members_to(members)),
    };
    codec::encode_message(&pb::Entry { log_id: Some(entry_id_to(&entry.log_id)), payload: Some(payload) }).into()
}

/// Encodes an entry and keeps the bytes in it for later calls.
pub(crate) fn encode_and_keep(entry: &mut LogEntry) -> Bytes {
    let bytes = encode_entry(entry);
    if let EntryPayload::Normal(batch) = &mut entry.payload {
        batch.encoded = Some(bytes.clone());
    }
    bytes
}

pub(crate) fn decode_entry(bytes: impl Into<Bytes>) -> Result<LogEntry, CodecError> {
    let written: Bytes = bytes.into();
    let entry: pb::Entry = codec::decode_message(WHAT, written.clone())?;
    let log_id = entry.log_id.ok_or(CodecError::Field { what: WHAT, field: "id" })?;
    let payload = match entry.payload.ok_or(CodecError::Field { what: WHAT, field: "payload" })? {
        pb::entry::Payload::Blank(_) => EntryPayload::Blank,
        pb::entry::Payload::Batch(encoded) => {
            EntryPayload::Normal(LoggedBatch { encoded: Some(written), ..LoggedBatch::new(batch::decode(encoded)?) })
        }
        pb::entry::Payload::Membership(members) => EntryPayload::Membership(members_from(members)?),
    };
    Ok(LogEntry { log_id: entry_id_from(&log_id), payload })
}

/// Decodes only the id of an encoded entry.
pub(crate) fn decode_entry_id(bytes: Vec<u8>) -> Result<EntryId, CodecError> {
    let entry: pb::Entry = codec::decode_message(WHAT, bytes)?;
    entry.log_id.as_ref().map(entry_id_from).ok_or(CodecError::Field { what: WHAT, field: "id" })
}

pub(crate) fn members_to(members: &Members) -> pb::Membership {
    pb::Membership {
        configs: members
            .get_joint_config()
            .iter()
            .map(|voters| pb::VoterSet { node_ids: voters.iter().copied().collect() })
            .collect(),
        nodes: members.nodes().map(|(node_id, at)| at.stored(*node_id)).collect(),
    }
}

pub(crate) fn members_from(members: pb::Membership) -> Result<Members, CodecError> {
    let configs: Vec<BTreeSet<NodeId>> =
        members.configs.into_iter().map(|voters| voters.node_ids.into_iter().collect()).collect();
    let nodes: BTreeMap<_, _> = members.nodes.iter().map(|node| (node.node_id, Arc::new(node.into()))).collect();
    Members::new(configs, nodes).map_err(|_| CodecError::Field { what: WHAT, field: "membership" })
}

pub(crate) fn stored_members_to(members: &StoredMembers) -> pb::StoredMembership {
    pb::StoredMembership {
        log_id: members.log_id().as_ref().map(entry_id_to),
        membership: Some(members_to(members.membership())),
    }
}

pub(crate) fn stored_members_from(members: Option<pb::StoredMembership>) -> Result<StoredMembers, CodecError> {
    let Some(members) = members else { return Ok(StoredMembers::default()) };
    let log_id = members.log_id.as_ref().map(entry_id_from);
    match members.membership {
        Some(membership) if log_id.is_some() => Ok(StoredMembers::new(log_id, members_from(membership)?)),
        Some(_) | None => Ok(StoredMembers::default()),
    }
}
