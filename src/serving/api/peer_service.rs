//! The gRPC service between the nodes of a cluster, on a port of its own. It checks every call and passes it to the
//! module that handles it.
//!
//! Deliberately absent: all decisions. `raft` answers the messages of groups, [`Cluster`] those about members.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use hyper_util::service::TowerToHyperService;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use super::audit_pages::regional_entries;
use super::forward;
use super::node_report::own_report;
use crate::base::ids::GroupId;
use crate::base::limits;
use crate::base::peer_proto::v1;
use crate::base::peer_proto::v1::peer_server::PeerServer;
use crate::base::platform::{self, Listener};
use crate::consensus::raft::{Abridger, Group, PeerMessageError, Unabridger};
use crate::router::cluster::Cluster;
use crate::serving::server::{self, ConnectionLimits};

/// Limits for peers: there are few, they send a lot at a time, and a failure has to be detected quickly.
const PEER_LIMITS: ConnectionLimits = ConnectionLimits {
    connections: limits::MAX_PEER_CONNECTIONS,
    streams: limits::MAX_STREAMS_PER_PEER,
    pending_resets: limits::MAX_RESETS_PER_PEER,
    stream_window: 4 * 1024 * 1024,
    connection_window: 16 * 1024 * 1024,
    ping_period: Duration::from_secs(2),
    ping_timeout: Duration::from_secs(4),
    sends_date: false,
};

/// How long running calls may take at a shutdown. Streams end at once: their callers continue with the next leader.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves the peers on a bound listener until `shutdown` is true or its sender is gone. Returns when the last
/// connection is closed and `cluster` is no longer used.
pub(crate) async fn serve(listener: Listener, cluster: Arc<Cluster>, mut shutdown: watch::Receiver<bool>) {
    let tls = cluster.peers().tls().clone();
    let service = PeerServer::new(PeerService { cluster, shutdown: shutdown.clone() })
        .max_decoding_message_size(limits::MAX_PEER_MESSAGE_BYTES)
        .max_encoding_message_size(limits::MAX_PEER_MESSAGE_BYTES);
    let mut connections =
        server::accept(listener, tls, |_| TowerToHyperService::new(service.clone()), PEER_LIMITS, &mut shutdown).await;
    server::drain(&mut connections, DRAIN_TIMEOUT).await;
}

/// Implements the service.
struct PeerService {
    cluster: Arc<Cluster>,
    shutdown: watch::Receiver<bool>,
}

type ReplyStream<A> = Pin<Box<dyn Stream<Item = Result<A, Status>> + Send>>;

fn refusal_status(refused: PeerMessageError) -> Status {
    match refused {
        PeerMessageError::Stopped(_) => Status::unavailable(refused.to_string()),
        PeerMessageError::Invalid(_) => Status::invalid_argument(refused.to_string()),
    }
}

impl PeerService {
    /// Returns the number of the calling node, if the call is accepted.
    fn check<T>(&self, request: &Request<T>) -> Result<u64, Status> {
        self.cluster
            .peers()
            .check_caller(request.metadata())
            .map_err(|unfit| Status::failed_precondition(unfit.to_string()))
    }

    fn group(&self, number: u32) -> Result<Group, Status> {
        let none = || match self.cluster.region() {
            None => Status::unavailable("this node is starting"),
            Some(region) => {
                if u16::try_from(number).is_ok_and(|number| GroupId(number).is_global()) {
                    region.expansion().stop_if_excluded();
                }
                Status::invalid_argument(format!("there is no group {number}"))
            }
        };
        self.cluster.any_group(number).ok_or_else(none)
    }

    /// Ends a stream when the shutdown begins.
    fn until_shutdown<A>(&self, answers: impl Stream<Item = Result<A, Status>> + Send + 'static) -> ReplyStream<A>
    where
        A: 'static,
    {
        let mut shutdown = self.shutdown.clone();
        Box::pin(answers.take_until(async move {
            // `wait_for` fails if the sender is gone, which counts as a shutdown.
            let _begun = shutdown.wait_for(|begun| *begun).await;
        }))
    }
}

/// Reads the first message of a stream, which says what the stream is for.
async fn first_message<T>(requests: &mut Streaming<T>) -> Result<T, Status> {
    match timeout(Duration::from_millis(limits::STREAM_OPEN_TIMEOUT_MS), requests.message()).await {
        Ok(Ok(Some(first))) => Ok(first),
        Ok(Ok(None)) => Err(Status::invalid_argument("the stream ended before its first message")),
        Ok(Err(status)) => Err(status),
        Err(_) => Err(Status::deadline_exceeded("the first message of the stream did not arrive in time")),
    }
}

#[tonic::async_trait]
impl v1::peer_server::Peer for PeerService {
    type AppendStream = ReplyStream<v1::AppendReply>;
    type InstallSnapshotStream = ReplyStream<v1::SnapshotProgress>;
    type ForwardStream = ReplyStream<v1::ForwardReply>;

    async fn hello(&self, request: Request<v1::HelloRequest>) -> Result<Response<v1::HelloReply>, Status> {
        if request.get_ref().is_ping {
            return Ok(Response::new(v1::HelloReply::default()));
        }
        let mut reply = self.cluster.peers().introduce(request.metadata(), self.cluster.hello());
        if reply.introduction.is_some() {
            reply.vitals = self.cluster.region().map(|region| region.health().vitals());
        }
        Ok(Response::new(self.cluster.peers().patch_hello(&request, reply)))
    }

    async fn report(&self, request: Request<v1::ReportRequest>) -> Result<Response<v1::NodeReport>, Status> {
        self.check(&request)?;
        let report = own_report(&self.cluster, request.get_ref().with_clients).await;
        let report = report.ok_or_else(|| Status::aborted("this node is starting"))?;
        Ok(Response::new(self.cluster.peers().patch_report(&request, report)))
    }

    async fn read_audit(&self, request: Request<v1::ReadAuditRequest>) -> Result<Response<v1::ReadAuditReply>, Status> {
        self.check(&request)?;
        let region = self.cluster.region().ok_or_else(|| Status::aborted("this node is starting"))?;
        let read = platform::run_blocking(move || regional_entries(&region, request.into_inner())).await;
        let entries = read.ok().and_then(Result::ok).ok_or_else(|| Status::internal("cannot read the audit log"))?;
        Ok(Response::new(v1::ReadAuditReply { entries }))
    }

    async fn append(
        &self,
        request: Request<Streaming<v1::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let leader = self.check(&request)?;
        let peers = Arc::clone(self.cluster.peers());
        let (mut abridger, mut unabridger) = (Abridger::new(request.metadata()), Unabridger::default());
        let mut requests = request.into_inner();
        let first = unabridger.request(first_message(&mut requests).await?);
        peers.record_contact(leader);
        let group = self.group(first.partition)?;
        // A broken stream ends here: its sender opens a new one.
        let rest = requests.scan((), move |(), request| {
            peers.record_contact(leader);
            let request = request.ok().map(|request| unabridger.request(request));
            std::future::ready(request.filter(|request| peers.record_mark(leader, request.mark).is_ok()))
        });
        let answers = group.peer_append(stream::iter([first]).chain(rest));
        let answers = answers.map(move |answer| answer.map(|reply| abridger.reply(reply)).map_err(refusal_status));
        let mut response = Response::new(self.until_shutdown(answers));
        Unabridger::announce(response.metadata_mut());
        Ok(response)
    }

    async fn vote(&self, request: Request<v1::VoteRequest>) -> Result<Response<v1::VoteReply>, Status> {
        self.check(&request)?;
        let request = request.into_inner();
        self.group(request.partition)?.peer_vote(request).await.map(Response::new).map_err(refusal_status)
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderReply>, Status> {
        self.check(&request)?;
        let request = request.into_inner();
        // A stopping node refuses to lead. It accepts a transfer to another node, and may vote for that one at once.
        if self.cluster.is_stopping() && request.to_node_id == self.cluster.peers().me().node_id {
            return Ok(Response::new(v1::TransferLeaderReply { refused: "this node is shutting down".to_owned() }));
        }
        self.group(request.partition)?.peer_transfer(request).await.map(Response::new).map_err(refusal_status)
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotPart>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        self.check(&request)?;
        let mut parts = request.into_inner();
        let Some(v1::snapshot_part::Part::Header(header)) = first_message(&mut parts).await?.part else {
            return Err(Status::invalid_argument("the snapshot has no header"));
        };
        let answers = self.group(header.partition)?.peer_snapshot(header, parts);
        Ok(Response::new(self.until_shutdown(answers)))
    }

    async fn forward(
        &self,
        request: Request<Streaming<v1::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        self.check(&request)?;
        let region = self.cluster.region().ok_or_else(|| Status::unavailable("this node is starting"))?;
        // After the shutdown has begun no more calls are read. Those that were read are answered.
        let calls = request.into_inner();
        let mut shutdown = self.shutdown.clone();
        let calls = calls.take_until(Box::pin(async move {
            let _begun = shutdown.wait_for(|begun| *begun).await;
        }));
        let peers = Arc::clone(self.cluster.peers());
        let with_mark = move |reply| v1::ForwardReply { mark: peers.runs().mark(), ..reply };
        Ok(Response::new(Box::pin(forward::serve_forwarded_calls(region, calls).map_ok(with_mark))))
    }

    async fn change_members(
        &self,
        request: Request<v1::ChangeMembersRequest>,
    ) -> Result<Response<v1::ChangeMembersReply>, Status> {
        self.check(&request)?;
        Ok(Response::new(self.cluster.handle_change(request.into_inner()).await))
    }

    async fn propose(&self, request: Request<v1::ProposeRequest>) -> Result<Response<v1::ProposeReply>, Status> {
        self.check(&request)?;
        let region = self.cluster.region().ok_or_else(|| Status::unavailable("this node is starting"))?;
        let none = || Status::failed_precondition("this node belongs to a single-region cluster");
        let global = region.global().ok_or_else(none)?;
        Ok(Response::new(global.propose_for_peer(request.into_inner()).await))
    }

    async fn preview(&self, request: Request<v1::PreviewRequest>) -> Result<Response<v1::PreviewReply>, Status> {
        self.check(&request)?;
        let region = self.cluster.region().ok_or_else(|| Status::unavailable("this node is starting"))?;
        let replica = region.global().and_then(|global| global.replicas().nth(request.get_ref().partition as usize));
        let replica = replica.ok_or_else(|| Status::failed_precondition("this node has no such global group"))?;
        replica.preview_for_peer().map(Response::new).map_err(|error| Status::internal(error.to_string()))
    }

    async fn want(&self, request: Request<v1::WantRequest>) -> Result<Response<v1::WantReply>, Status> {
        self.check(&request)?;
        let region = self.cluster.region().ok_or_else(|| Status::unavailable("this node is starting"))?;
        region
            .homes()
            .request_next_epoch(&request.into_inner())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(v1::WantReply {}))
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinReply>, Status> {
        self.check(&request)?;
        Ok(Response::new(self.cluster.handle_join(request.into_inner()).await))
    }
}

#[cfg(test)]
mod tests;
