//! A peer service with Raft's RPCs only, on links that a test can cut, with nodes that it can silence.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::{Stream, StreamExt as _, stream};
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use crate::base::peer_proto::v1;
use crate::consensus::peers::Peers;
use crate::consensus::raft::Group;

/// The current faults: (from, to) is a cut link, (to, to) a node that neither accepts nor answers entries, and
/// (0, to) one that answers heartbeats only. ([`SLOW`], to) is one that takes a second for each message with entries.
pub(super) type Faults = Arc<watch::Sender<BTreeSet<(u64, u64)>>>;

pub(super) const SLOW: u64 = u64::MAX;

pub(super) struct Service {
    pub(super) peers: Arc<Peers>,
    pub(super) group: Group,
    pub(super) faults: watch::Receiver<BTreeSet<(u64, u64)>>,
}

type Answers<A> = Pin<Box<dyn Stream<Item = Result<A, Status>> + Send>>;

impl Service {
    fn check<T>(&self, request: &Request<T>) -> Result<(u64, u64), Status> {
        let from = self
            .peers
            .check_caller(request.metadata())
            .map_err(|unfit| Status::failed_precondition(unfit.to_string()))?;
        let link = (from, self.peers.me().node_id);
        match self.faults.borrow().contains(&link) {
            true => Err(Status::unavailable("the link is cut")),
            false => Ok(link),
        }
    }
}

async fn cut(mut faults: watch::Receiver<BTreeSet<(u64, u64)>>, link: (u64, u64)) {
    let _ = faults.wait_for(|faults| faults.contains(&link)).await;
}

#[tonic::async_trait]
impl v1::peer_server::Peer for Service {
    type AppendStream = Answers<v1::AppendReply>;
    type InstallSnapshotStream = Answers<v1::SnapshotProgress>;
    type ForwardStream = Answers<v1::ForwardReply>;

    async fn append(
        &self,
        request: Request<Streaming<v1::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let link = self.check(&request)?;
        let me = self.peers.me().node_id;
        let requests = request.into_inner().scan((), |(), request| std::future::ready(request.ok()));
        let requests =
            requests.take_until(cut(self.faults.clone(), link)).take_until(cut(self.faults.clone(), (me, me)));
        let faults = self.faults.clone();
        let requests = requests.then(move |request| {
            let mut faults = faults.clone();
            async move {
                let _ = faults.wait_for(|faults| request.entries.is_empty() || !faults.contains(&(0, me))).await;
                if !request.entries.is_empty() && faults.borrow().contains(&(SLOW, me)) {
                    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                }
                request
            }
        });
        let answers = self.group.peer_append(requests);
        let answers = answers.map(|answer| answer.map_err(|refused| Status::unavailable(refused.to_string())));
        // A silent node does not even end the stream.
        let silence = stream::unfold(self.faults.clone(), move |faults| async move {
            if faults.borrow().contains(&(me, me)) {
                std::future::pending::<()>().await;
            }
            None
        });
        let back = (link.1, link.0);
        Ok(Response::new(Box::pin(answers.chain(silence).take_until(cut(self.faults.clone(), back)))))
    }

    async fn vote(&self, request: Request<v1::VoteRequest>) -> Result<Response<v1::VoteReply>, Status> {
        self.check(&request)?;
        let reply = self.group.peer_vote(request.into_inner()).await;
        reply.map(Response::new).map_err(|refused| Status::unavailable(refused.to_string()))
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderReply>, Status> {
        self.check(&request)?;
        let reply = self.group.peer_transfer(request.into_inner()).await;
        reply.map(Response::new).map_err(|refused| Status::unavailable(refused.to_string()))
    }

    async fn read_audit(&self, _: Request<v1::ReadAuditRequest>) -> Result<Response<v1::ReadAuditReply>, Status> {
        Err(Status::unimplemented("no test needs it"))
    }

    async fn report(&self, _: Request<v1::ReportRequest>) -> Result<Response<v1::NodeReport>, Status> {
        Err(Status::unimplemented("no test needs it"))
    }

    async fn hello(&self, request: Request<v1::HelloRequest>) -> Result<Response<v1::HelloReply>, Status> {
        let reply = v1::HelloReply { node: Some(self.peers.me().clone()), ..v1::HelloReply::default() };
        self.check(&request).map(|_| Response::new(reply))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotPart>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        let link = self.check(&request)?;
        let mut parts = request.into_inner();
        let Some(v1::snapshot_part::Part::Header(header)) = parts.message().await?.and_then(|part| part.part) else {
            return Err(Status::invalid_argument("no header"));
        };
        let answers = self.group.peer_snapshot(header, parts);
        Ok(Response::new(Box::pin(answers.take_until(cut(self.faults.clone(), link)))))
    }

    async fn forward(
        &self,
        _: Request<Streaming<v1::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        Err(Status::unimplemented("only Raft"))
    }

    async fn change_members(
        &self,
        _: Request<v1::ChangeMembersRequest>,
    ) -> Result<Response<v1::ChangeMembersReply>, Status> {
        Err(Status::unimplemented("only Raft"))
    }

    async fn join(&self, _: Request<v1::JoinRequest>) -> Result<Response<v1::JoinReply>, Status> {
        Err(Status::unimplemented("only Raft"))
    }

    async fn propose(&self, _: Request<v1::ProposeRequest>) -> Result<Response<v1::ProposeReply>, Status> {
        Err(Status::unimplemented("only Raft"))
    }

    async fn preview(&self, _: Request<v1::PreviewRequest>) -> Result<Response<v1::PreviewReply>, Status> {
        Err(Status::unimplemented("no global groups"))
    }

    async fn want(&self, _: Request<v1::WantRequest>) -> Result<Response<v1::WantReply>, Status> {
        Err(Status::unimplemented("only Raft"))
    }
}
