//! The client side of Raft's RPCs: sends openraft's messages to the same group on other nodes, over the connections of
//! [`Peers`].
//!
//! Deliberately absent: the server side (`raft_service`), and the transfer of snapshots (`snapshot_sender`).

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt as _, Stream, StreamExt as _, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::storage::Snapshot;
use openraft::{RPCTypes, RaftNetworkFactory};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::base::ids::GroupId;
use crate::base::limits;
use crate::base::peer_proto::v1;
use crate::consensus::peers::{Client, Peers};
use crate::consensus::raft::abridgement::{Abridger, Unabridger};
use crate::consensus::raft::commit_notices::hold_back;
use crate::consensus::raft::entry_compression::Compressor;
use crate::consensus::raft::heartbeat::Heartbeats;
use crate::consensus::raft::log_retention::LogRetention;
use crate::consensus::raft::pipeline::{AppendResult, Pipeline, Target, request};
use crate::consensus::raft::snapshot_builder::SnapshotData;
use crate::consensus::raft::snapshot_sender;
use crate::consensus::raft::types::{
    Address, Leader, Members, NodeId, Types, Vote, entry_id_from, entry_id_to, vote_message, vote_of,
};

/// Creates the clients of one group.
pub(super) struct NetworkFactory {
    group: GroupId,
    peers: Arc<Peers>,
    retention: Arc<LogRetention>,
    compressor: Arc<Compressor>,
}

impl NetworkFactory {
    pub(super) fn new(group: GroupId, peers: Arc<Peers>, retention: Arc<LogRetention>) -> Self {
        Self { group, peers, retention, compressor: Arc::default() }
    }
}

impl RaftNetworkFactory<Types> for NetworkFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, at: &Arc<Address>) -> PeerClient {
        self.peers.update_peer(&at.node(target));
        let (peers, retention) = (Arc::clone(&self.peers), Arc::clone(&self.retention));
        let target =
            Target { group: self.group, peers, node_id: target, retention, compressor: Arc::clone(&self.compressor) };
        PeerClient { target, heartbeats: None }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, at: &Arc<Address>) -> PeerClient {
        PeerClient { heartbeats: Some(Heartbeats::default()), ..self.new_client(target, at).await }
    }
}

/// A client of the same group on another node.
pub(super) struct PeerClient {
    target: Target,
    /// Set if this client only sends heartbeats.
    heartbeats: Option<Heartbeats>,
}

/// Converts a gRPC status to openraft's error type. openraft retries at once after a network error, and backs off from
/// an unreachable peer: one that is down or refuses.
pub(super) fn rpc_error(status: &Status) -> RPCError<Types> {
    match status.code() {
        Code::Cancelled | Code::DeadlineExceeded | Code::Aborted | Code::Internal | Code::DataLoss => {
            RPCError::Network(NetworkError::new(status))
        }
        Code::Ok
        | Code::Unknown
        | Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Unavailable
        | Code::Unauthenticated => RPCError::Unreachable(Unreachable::new(status)),
    }
}

impl PeerClient {
    /// Waits for the reply of a call, up to the timeout that openraft passes.
    async fn call<A>(
        &self,
        action: RPCTypes,
        option: &RPCOption,
        call: impl Future<Output = Result<tonic::Response<A>, Status>>,
    ) -> Result<A, RPCError<Types>> {
        let limit = option.hard_ttl();
        match timeout(limit, call).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => Err(rpc_error(&status)),
            Err(_) => Err(RPCError::Timeout(Timeout {
                action,
                id: self.target.peers.me().node_id,
                target: self.target.node_id,
                timeout: limit,
            })),
        }
    }

    async fn request_vote(
        &self,
        request: VoteRequest<Types>,
        pre_vote: bool,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let message = v1::VoteRequest {
            partition: u32::from(self.target.group.0),
            vote: Some(vote_message(&request.vote)),
            last: request.last_log_id.as_ref().map(entry_id_to),
            pre_vote,
            leadership_transfer: request.leadership_transfer_from.is_some(),
        };
        let mut client = client(&self.target)?;
        let reply = self.call(RPCTypes::Vote, &option, client.vote(message)).await?;
        let Some(vote) = &reply.vote else {
            return Err(rpc_error(&Status::internal("a reply without a vote")));
        };
        Ok(VoteResponse::new(vote_of(vote), reply.last.as_ref().map(entry_id_from), reply.granted))
    }
}

fn client(target: &Target) -> Result<Client, RPCError<Types>> {
    let unknown = || Unreachable::from_string(format!("node {} has no address", target.node_id));
    target.peers.client(target.node_id).ok_or_else(|| RPCError::Unreachable(unknown()))
}

/// Opens a stream with the first request of `input`, and returns the stream of replies.
pub(super) async fn start_pipeline<S>(
    target: &Target,
    mut input: S,
) -> Result<BoxStream<'static, AppendResult>, RPCError<Types>>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
{
    let Some(first) = input.next().await else { return Ok(Box::pin(stream::empty())) };
    let first = request(target.group, &first);
    let (requests, mut queued) = mpsc::channel(limits::MAX_APPENDS_IN_FLIGHT);
    // The queue is new, so it has room.
    let _sent = requests.try_send(target.prepare(first.clone()));
    // If this is the only request, the stream ends with it. Ending it after the reply would take another round trip.
    let mut input = input.peekable();
    let has_more = !matches!(Pin::new(&mut input).peek().now_or_never(), Some(None));
    let requests = has_more.then_some(requests);
    let mut client = client(target)?;
    let mut opening = tonic::Request::new(stream::poll_fn(move |context| queued.poll_recv(context)));
    Unabridger::announce(opening.metadata_mut());
    let call = client.append(opening);
    let replies = match timeout(Duration::from_millis(limits::APPEND_STALL_MS), call).await {
        Ok(replies) => replies.map_err(|status| rpc_error(&status))?,
        Err(_) => return Err(rpc_error(&Status::deadline_exceeded("the peer did not accept the stream of entries"))),
    };
    let (abridger, mut unabridger) = (Abridger::new(replies.metadata()), Unabridger::default());
    let replies = replies.into_inner().map(move |reply| reply.map(|reply| unabridger.reply(reply)));
    let pipeline = Pipeline::new(target.clone(), input, requests, &first, replies).with_abridger(abridger);
    Ok(Box::pin(pipeline.into_replies()))
}

impl NetStreamAppend<Types> for PeerClient {
    /// openraft's timeout applies only to heartbeats. A stream of entries lives until the peer has left it unanswered
    /// for [`limits::APPEND_STALL_MS`].
    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendResult>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            let Some(heartbeats) = &mut self.heartbeats else {
                return start_pipeline(&self.target, hold_back(input)).await;
            };
            let Some(heartbeat) = input.next().await else { return Ok(stream::empty().boxed()) };
            let reply = timeout(option.hard_ttl(), heartbeats.send(&self.target, heartbeat)).await;
            Ok(stream::iter(reply.ok().flatten()).boxed())
        })
    }
}

impl NetVote<Types> for PeerClient {
    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(request, false, option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(request, true, option).await
    }
}

impl NetTransferLeader<Types> for PeerClient {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let message = v1::TransferLeaderRequest {
            partition: u32::from(self.target.group.0),
            from_leader: Some(vote_message(request.from_leader())),
            to_node_id: *request.to_node_id(),
            last: request.last_log_id().map(entry_id_to),
        };
        let mut client = client(&self.target)?;
        let reply = self.call(RPCTypes::TransferLeader, &option, client.transfer_leader(message)).await?;
        if reply.refused.is_empty() {
            return Ok(Ok(()));
        }
        tracing::warn!(node_id = self.target.node_id, reason = reply.refused, "a peer refused the leadership");
        let expected = request.last_log_id().copied();
        Ok(Err(TransferLeaderError::LogNotFlushed { expected, actual: None }))
    }
}

impl NetSnapshot<Types> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<Leader, Members, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let Target { peers, node_id, group, .. } = &self.target;
        snapshot_sender::send(peers, *node_id, *group, vote, snapshot, cancel).await
    }
}

impl NetBackoff<Types> for PeerClient {
    /// `None` selects the backoff of the group's configuration.
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}
