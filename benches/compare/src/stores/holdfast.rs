//! Holdfast with four partitions, through its Rust client.

use std::fs;
use std::path::Path;

use anyhow::{Result, bail};
use async_trait::async_trait;
use bytes::Bytes;
use holdfast_client::client::{Builder, Client, Envelope, Outcome, Recorded, Reserve, Transport};
use holdfast_client::tls::ClientTls;
use rustix::process::Signal;

use crate::cluster::{Cluster, Node};
use crate::driver::{Driver, Grant, Request, Reservation};
use crate::program;

const TENANT: &str = "bench";
const TOKEN_FILE: &str = "service.token";
/// Activates the newest formats.
const FINISH_UPGRADE: &str = "upgrade finish --reason benchmark";

pub(super) async fn start_node(program: &Path, cluster: &Cluster) -> Result<()> {
    let node = cluster.first_node();
    spawn(program, cluster, node, "dev")?;
    ctl(program, cluster, &format!("http://{}", node.api), FINISH_UPGRADE).await.map(drop)
}

pub(super) fn start_encrypting_node(program: &Path, cluster: &Cluster) -> Result<()> {
    fs::write(cluster.dir().join("root.key"), "A".repeat(43) + "=")?;
    let like_dev = "server --region local --partitions 4 --tenants any --linger-ms 0 --health-listen 127.0.0.1:0";
    spawn(program, cluster, cluster.first_node(), &format!("{like_dev} --root-key-file ../root.key"))
}

pub(super) async fn start_secure_node(program: &Path, cluster: &Cluster) -> Result<()> {
    let node = cluster.first_node();
    spawn(program, cluster, node, "dev --tls --auth")?;
    let socket = format!("unix:{}/admin.sock", node.data_dir.display());
    ctl(program, cluster, &socket, FINISH_UPGRADE).await?;
    let token = ctl(program, cluster, &socket, &format!("token create bench --role service --tenant {TENANT}")).await?;
    Ok(fs::write(node.data_dir.join(TOKEN_FILE), token)?)
}

/// Starts a node in each of `regions`.
pub(super) async fn start_cluster(program: &Path, cluster: &Cluster, regions: [&str; 3]) -> Result<()> {
    let mut region = "cluster_id = 'bench'\npartitions = 4\n".to_owned();
    for (Node { id, api, peer, .. }, name) in cluster.nodes.iter().zip(regions) {
        region += &format!("[[node]]\nid = {id}\nregion = '{name}'\napi = '{api}'\npeer = '{peer}'\n");
    }
    fs::write(cluster.dir().join("region.toml"), region)?;
    let server = "server --region-file ../region.toml --tenants any --linger-ms 0 --health-listen 127.0.0.1:0";
    for node in &cluster.nodes {
        spawn(program, cluster, node, &format!("{server} --node-id {} --peer-listen {}", node.id, node.peer_listen))?;
    }
    ctl(program, cluster, &format!("http://{}", cluster.first_node().api), FINISH_UPGRADE).await.map(drop)
}

pub(super) async fn connect(cluster: &Cluster, clients: usize) -> Result<Client> {
    Ok(builder(cluster, "http", clients).connect().await?)
}

pub(super) async fn connect_without_sessions(cluster: &Cluster, clients: usize) -> Result<Client> {
    let builder = builder(cluster, "http", clients).transport(Transport::Unary);
    Ok(builder.connections(clients.div_ceil(64).min(4)).connect().await?)
}

pub(super) async fn connect_to(node: &Node) -> Result<Client> {
    Ok(Client::builder().nodes([format!("http://{}", node.api)]).connect().await?)
}

pub(super) async fn connect_securely(cluster: &Cluster, clients: usize) -> Result<Client> {
    let file = |name| cluster.first_node().data_dir.join(name);
    let tls = ClientTls::default().ca_file(file("tls/ca.pem"));
    let tls = tls.certificate_files(file("tls/client.pem"), file("tls/client.key"));
    Ok(builder(cluster, "https", clients).tls(tls).token_file(file(TOKEN_FILE)).connect().await?)
}

#[async_trait]
impl Driver for Client {
    async fn reserve(&self, request: &Request) -> Result<Reservation> {
        let reserve = Reserve::new(TENANT, request.key).endpoint("POST /bench").digest(request.fingerprint.to_vec());
        Ok(match Client::reserve(self, reserve).await? {
            Outcome::Granted(grant) => {
                grant.start()?;
                Reservation::Granted(Grant::Holdfast(Box::new(grant)))
            }
            Outcome::InProgress { .. } => Reservation::InProgress,
            Outcome::Replay(replay) => Reservation::Replay(replay.envelope.body),
            Outcome::Mismatch => Reservation::Mismatch,
            other => bail!("unexpected outcome {other:?}"),
        })
    }

    async fn complete(&self, _: &Request, grant: &Grant, response: Bytes) -> Result<bool> {
        let Grant::Holdfast(grant) = grant else { bail!("the grant is from another store") };
        Ok(grant.complete(Envelope::new(200, response)).await?.recorded == Recorded::Answer)
    }
}

fn spawn(program: &Path, cluster: &Cluster, node: &Node, arguments: &str) -> Result<()> {
    let mut command = program::command(program, &format!("{arguments} --listen {}", node.api));
    cluster.spawn(node, command.arg("--data-dir").arg(&node.data_dir), Signal::KILL)
}

/// Runs `holdfast ctl` as soon as the node accepts it, and returns its stdout.
async fn ctl(program: &Path, cluster: &Cluster, address: &str, arguments: &str) -> Result<String> {
    let attempt = async || {
        let mut command = program::command(program, &format!("ctl {arguments} --actor compare"));
        command.args(["--address", address]);
        program::run(command).await
    };
    cluster.retry(attempt).await
}

fn builder(cluster: &Cluster, scheme: &str, clients: usize) -> Builder {
    let addresses = cluster.nodes.iter().map(|node| format!("{scheme}://{}", node.api));
    Client::builder().nodes(addresses).connections((clients / 256).clamp(1, 4))
}
