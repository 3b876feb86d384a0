//! Holdfast, through its Rust client.

pub(super) mod http;
mod json_session;
pub(super) mod key_kinds;

use std::fs;
use std::num::NonZeroU16;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use holdfast_client::client::{Builder, Client, Envelope, Outcome, Recorded, Reserve, Transport};
use holdfast_client::tls::ClientTls;
use rustix::process::Signal;

use self::http::HttpDriver;
use crate::cluster::{Cluster, NODES_PER_REGION, Node};
use crate::driver::{Driver, Grant, Request, Reservation};
use crate::program;

const TENANT: &str = "bench";
/// The default of a node. A region file has to state it.
pub(super) const PARTITIONS: NonZeroU16 = NonZeroU16::new(4).expect("4 is not zero");
pub(super) const REGIONS: [&str; 3] = ["eu", "us", "ap"];
const SERVER: &str = "server --tenants any --linger-ms 0 --health-listen 127.0.0.1:0";
const TOKEN_FILE: &str = "service.token";
/// Activates the newest formats.
const FINISH_UPGRADE: &str = "upgrade finish --reason benchmark";

pub(super) async fn start_node(program: &Path, cluster: &Cluster) -> Result<()> {
    let node = cluster.first_node();
    spawn(program, cluster, node, &format!("{SERVER} --region local"))?;
    ctl(program, cluster, &format!("http://{}", node.api), FINISH_UPGRADE).await.map(drop)
}

pub(super) fn start_encrypting_node(program: &Path, cluster: &Cluster) -> Result<()> {
    fs::write(cluster.dir().join("root.key"), "A".repeat(43) + "=")?;
    spawn(program, cluster, cluster.first_node(), &format!("{SERVER} --region local --root-key-file ../root.key"))
}

pub(super) async fn start_secure_node(program: &Path, cluster: &Cluster) -> Result<()> {
    let node = cluster.first_node();
    create_certificates(program, cluster).await?;
    let tls = "--tls-cert ../dev/tls/node.pem --tls-key ../dev/tls/node.key --tls-client-ca ../dev/tls/ca.pem";
    spawn(program, cluster, node, &format!("{SERVER} --region local --auth require {tls}"))?;
    let socket = format!("unix:{}/admin.sock", node.data_dir.display());
    ctl(program, cluster, &socket, FINISH_UPGRADE).await?;
    let token = ctl(program, cluster, &socket, &format!("token create bench --role service --tenant {TENANT}")).await?;
    Ok(fs::write(cluster.dir().join(TOKEN_FILE), token)?)
}

/// Starts a node in each of `regions`.
pub(super) async fn start_cluster(program: &Path, cluster: &Cluster, regions: [&str; 3]) -> Result<()> {
    start_members(program, cluster, &regions, PARTITIONS).await
}

/// Starts three nodes in each of three regions.
pub(super) async fn start_nine_nodes(program: &Path, cluster: &Cluster, partitions: NonZeroU16) -> Result<()> {
    start_members(program, cluster, &REGIONS.map(|region| [region; NODES_PER_REGION]).concat(), partitions).await
}

/// The position of the node that leads most partitions.
pub(super) async fn leader(cluster: &Cluster) -> Result<usize> {
    let counts = http::count_leaderships(&cluster.nodes).await?;
    let leaders = counts.into_iter().enumerate().filter(|(_, count)| *count > 0);
    leaders.max_by_key(|(_, count)| *count).map(|(index, _)| index).context("no partition has a leader")
}

/// Fails while a new cluster still spreads its leaders.
pub(super) async fn connect_when_balanced(cluster: &Cluster) -> Result<HttpDriver> {
    let counts = http::count_leaderships(&cluster.nodes).await?;
    let share = usize::from(PARTITIONS.get()) / counts.len();
    ensure!(counts.iter().all(|count| *count >= share), "the nodes lead {counts:?} partitions");
    HttpDriver::with_sessions(&cluster.nodes, PARTITIONS).await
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
    let file = |name| cluster.dir().join("dev").join(name);
    let tls = ClientTls::default().ca_file(file("tls/ca.pem"));
    let tls = tls.certificate_files(file("tls/client.pem"), file("tls/client.key"));
    Ok(builder(cluster, "https", clients).tls(tls).token_file(cluster.dir().join(TOKEN_FILE)).connect().await?)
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

/// Runs `holdfast dev` until it has written its certificates.
async fn create_certificates(program: &Path, cluster: &Cluster) -> Result<()> {
    let folder = cluster.dir().join("dev");
    let mut command =
        program::command(program, "dev --tls --auth --listen 127.0.0.1:0 --health-listen 127.0.0.1:0 --data-dir");
    command.arg(&folder).stdout(Stdio::null());
    let mut dev = tokio::process::Command::from(command).kill_on_drop(true).spawn()?;
    cluster.retry(async || anyhow::Ok(fs::metadata(folder.join("admin.sock"))?)).await?;
    Ok(dev.kill().await?)
}

/// `regions` has the region of each node.
async fn start_members(program: &Path, cluster: &Cluster, regions: &[&str], partitions: NonZeroU16) -> Result<()> {
    let mut text = format!("cluster_id = 'bench'\npartitions = {partitions}\n");
    for (node, region) in cluster.nodes.iter().zip(regions) {
        let (Node { id, api, .. }, peer) = (node, cluster.peer_address(node));
        text += &format!("[[node]]\nid = {id}\nregion = '{region}'\napi = '{api}'\npeer = '{peer}'\n");
    }
    fs::write(cluster.dir().join("region.toml"), text)?;
    for node in &cluster.nodes {
        init(program, node)?;
        spawn_command(cluster, node, cluster.member_command(node, program, &member_arguments(node))?)?;
    }
    ctl(program, cluster, &format!("http://{}", cluster.first_node().api), FINISH_UPGRADE).await.map(drop)
}

fn member_arguments(node: &Node) -> String {
    format!("{SERVER} --region-file ../region.toml --node-id {} --peer-listen {}", node.id, node.peer_listen)
}

fn spawn(program: &Path, cluster: &Cluster, node: &Node, arguments: &str) -> Result<()> {
    init(program, node)?;
    spawn_command(cluster, node, program::command(program, arguments))
}

/// The command may fail: a release before 0.10.0 lacks it, and needs none.
fn init(program: &Path, node: &Node) -> Result<()> {
    program::command(program, "init --data-dir").arg(&node.data_dir).output()?;
    Ok(())
}

fn spawn_command(cluster: &Cluster, node: &Node, mut command: Command) -> Result<()> {
    command.arg("--listen").arg(node.api.to_string()).arg("--data-dir").arg(&node.data_dir);
    cluster.spawn(node, &mut command, Signal::KILL)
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
