//! etcd, with one transaction for each call. The revision of the reservation proves ownership.

mod messages;

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use async_trait::async_trait;
use bytes::Bytes;
use prost::Message;
use rustix::process::Signal;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use self::messages::{Compare, RequestOp, StatusResponse, TxnRequest, TxnResponse};
use crate::cluster::{Cluster, NODES_PER_REGION, Node};
use crate::driver::{Driver, Grant, Request, Reservation};
use crate::program;

const CONNECTIONS: usize = 4;
/// With twice the default timeouts, a busy machine causes no election.
const PATIENT: &str = "--heartbeat-interval 200 --election-timeout 2000";
const SETTINGS: &str = "--data-dir . --logger zap --log-level error --quota-backend-bytes 8589934592";
const TXN: &str = "/etcdserverpb.KV/Txn";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

pub(super) struct Etcd {
    connections: Vec<Channel>,
}

pub(super) fn start(program: &Path, cluster: &Cluster) -> Result<()> {
    let has_names = cluster.nodes.len() > NODES_PER_REGION;
    let address = |node: &Node| if has_names { node.named_peer() } else { node.peer.to_string() };
    let members: Vec<_> =
        cluster.nodes.iter().map(|node| format!("node{}=http://{}", node.id, address(node))).collect();
    let members = members.join(",");
    for node @ Node { id, api, peer, peer_listen, .. } in &cluster.nodes {
        // Between regions the length of an election is measured, so the defaults apply.
        let timeouts = if peer == peer_listen { PATIENT } else { "" };
        let peer = address(node);
        let arguments = format!(
            "{SETTINGS} {timeouts} --name node{id} --initial-cluster {members} \
             --listen-client-urls http://{api} --advertise-client-urls http://{api} \
             --listen-peer-urls http://{peer_listen} --initial-advertise-peer-urls http://{peer}"
        );
        let mut command = match has_names {
            true => program::command_with_hosts(program, &arguments, &cluster.hosts_file(node)?)?,
            false => program::command(program, &arguments),
        };
        cluster.spawn(node, &mut command, Signal::KILL)?;
    }
    Ok(())
}

/// Connects to the leader, because a follower would forward every write.
pub(super) async fn connect(cluster: &Cluster, clients: usize) -> Result<Etcd> {
    for node in &cluster.nodes {
        let endpoint = Endpoint::from_shared(format!("http://{}", node.api))?;
        let status: StatusResponse = call(&endpoint.connect().await?, STATUS, ()).await?;
        if status.header.member_id == status.leader {
            return Ok(Etcd { connections: (0..CONNECTIONS.min(clients)).map(|_| endpoint.connect_lazy()).collect() });
        }
    }
    bail!("etcd has no leader")
}

pub(super) async fn connect_to(node: &Node) -> Result<Etcd> {
    Ok(Etcd { connections: vec![Endpoint::from_shared(format!("http://{}", node.api))?.connect().await?] })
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

async fn call<R>(channel: &Channel, method: &'static str, message: impl Message + 'static) -> Result<R>
where
    R: Message + Default + 'static,
{
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await?;
    let path = PathAndQuery::from_static(method);
    Ok(grpc.unary(tonic::Request::new(message), path, ProstCodec::default()).await?.into_inner())
}
