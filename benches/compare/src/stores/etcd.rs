//! etcd, with one transaction for each call. The revision of the reservation proves ownership.

mod messages;

use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context as _, Result, bail};
use async_trait::async_trait;
use bytes::Bytes;
use prost::Message;
use rustix::process::Signal;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use self::messages::{Compare, RequestOp, StatusResponse, TxnRequest, TxnResponse};
use crate::cluster::{Cluster, Node};
use crate::driver::{Driver, Grant, Request, Reservation};

const CONNECTIONS: usize = 4;
/// With twice the default timeouts, a busy machine causes no election.
pub(super) const PATIENT: &str = "--heartbeat-interval 200 --election-timeout 2000";
const SETTINGS: &str = "--data-dir . --logger zap --log-level error --quota-backend-bytes 8589934592";
const TXN: &str = "/etcdserverpb.KV/Txn";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

pub(super) struct Etcd {
    connections: Vec<Channel>,
}

/// Calls one member, and the next one after an error. No call is sent again.
pub(super) struct Failover {
    members: Vec<Etcd>,
    /// A position in `members`.
    current: AtomicUsize,
}

pub(super) fn start(program: &Path, cluster: &Cluster, timeouts: &str) -> Result<()> {
    let members: Vec<_> =
        cluster.nodes.iter().map(|node| format!("node{}=http://{}", node.id, cluster.peer_address(node))).collect();
    let members = members.join(",");
    for node @ Node { id, api, peer_listen, .. } in &cluster.nodes {
        let peer = cluster.peer_address(node);
        let arguments = format!(
            "{SETTINGS} {timeouts} --name node{id} --initial-cluster {members} \
             --listen-client-urls http://{api} --advertise-client-urls http://{api} \
             --listen-peer-urls http://{peer_listen} --initial-advertise-peer-urls http://{peer}"
        );
        cluster.spawn(node, &mut cluster.member_command(node, program, &arguments)?, Signal::KILL)?;
    }
    Ok(())
}

/// Connects to the leader, because a follower would forward every write.
pub(super) async fn connect(cluster: &Cluster, clients: usize) -> Result<Etcd> {
    let endpoint = endpoint(cluster.nodes.get(leader(cluster).await?).expect("the leader is a member"))?;
    Ok(Etcd { connections: (0..CONNECTIONS.min(clients)).map(|_| endpoint.connect_lazy()).collect() })
}

/// Connects to all members, and begins with the leader.
pub(super) async fn connect_with_failover(cluster: &Cluster) -> Result<Failover> {
    let mut members = Vec::new();
    for node in &cluster.nodes {
        members.push(connect_to(node).await?);
    }
    Ok(Failover { members, current: leader(cluster).await?.into() })
}

/// The leader's position in the cluster.
pub(super) async fn leader(cluster: &Cluster) -> Result<usize> {
    for (index, node) in cluster.nodes.iter().enumerate() {
        let status: StatusResponse = call(&endpoint(node)?.connect().await?, STATUS, ()).await?;
        if status.header.member_id == status.leader {
            return Ok(index);
        }
    }
    bail!("etcd has no leader")
}

pub(super) async fn connect_to(node: &Node) -> Result<Etcd> {
    Ok(Etcd { connections: vec![endpoint(node)?.connect().await?] })
}

#[async_trait]
impl Driver for Etcd {
    async fn reserve(&self, request: &Request) -> Result<Reservation> {
        let key = request.key.as_bytes();
        let transaction = TxnRequest {
            compare: Compare::has_revision(key, 0),
            success: RequestOp::put(key, request.record(None)),
            failure: Some(RequestOp::get(key)),
        };
        let reply: TxnResponse = call(request.connection(&self.connections), TXN, transaction).await?;
        if reply.succeeded {
            return Ok(Reservation::Granted(Grant::Revision(reply.header.revision)));
        }
        request.outcome_of_record(reply.into_value().context("an existing key has no value")?)
    }

    async fn complete(&self, request: &Request, grant: &Grant, response: Bytes) -> Result<bool> {
        let Grant::Revision(revision) = grant else { bail!("the grant is from another store") };
        let key = request.key.as_bytes();
        let transaction = TxnRequest {
            compare: Compare::has_revision(key, *revision),
            success: RequestOp::put(key, request.record(Some(&response))),
            failure: None,
        };
        let reply: TxnResponse = call(request.connection(&self.connections), TXN, transaction).await?;
        Ok(reply.succeeded)
    }
}

impl Failover {
    /// Returns the member to call, and what its caller runs after an error.
    fn member(&self) -> (&Etcd, impl FnOnce(&anyhow::Error)) {
        let index = self.current.load(Relaxed);
        // Calls that fail together move on by one member only.
        let leave = move |_: &anyhow::Error| {
            let _ = self.current.compare_exchange(index, (index + 1) % self.members.len(), Relaxed, Relaxed);
        };
        (self.members.get(index).expect("the position is that of a member"), leave)
    }
}

#[async_trait]
impl Driver for Failover {
    async fn reserve(&self, request: &Request) -> Result<Reservation> {
        let (member, leave) = self.member();
        member.reserve(request).await.inspect_err(leave)
    }

    async fn complete(&self, request: &Request, grant: &Grant, response: Bytes) -> Result<bool> {
        let (member, leave) = self.member();
        member.complete(request, grant, response).await.inspect_err(leave)
    }
}

fn endpoint(node: &Node) -> Result<Endpoint> {
    Ok(Endpoint::from_shared(format!("http://{}", node.api))?)
}

async fn call<R>(channel: &Channel, method: &'static str, message: impl Message + 'static) -> Result<R>
where
    R: Message + Default + 'static,
{
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await?;
    let path = PathAndQuery::from_static(method);
    Ok(grpc.unary(tonic::Request::new(message), path, ProstCodec::default()).await?.into_inner())
}
