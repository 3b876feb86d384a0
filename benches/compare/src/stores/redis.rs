//! Redis with its append-only file synced on every write. `SET NX GET` reserves, and a script completes.

use std::path::Path;

use anyhow::{Result, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, FromRedisValue, cmd};
use rustix::process::Signal;
use tokio::net::TcpStream;

use crate::cluster::Cluster;
use crate::driver::{Driver, Grant, Request, Reservation};
use crate::program;

/// In favour of Redis, it never rewrites the file.
const SETTINGS: &str = "--bind 127.0.0.1 --appendonly yes --appendfsync always --auto-aof-rewrite-percentage 0 \
                        --repl-diskless-sync-delay 0";
const COMPLETE: &str = "
if redis.call('GETRANGE', KEYS[1], 0, 16) ~= ARGV[1] then return 0 end
redis.call('SET', KEYS[1], ARGV[2])
return 1";
const WAIT_TIMEOUT_MS: u32 = 10_000;

pub(super) struct Redis {
    connections: Vec<MultiplexedConnection>,
    complete_sha: String,
    has_replicas: bool,
}

pub(super) async fn start(program: &Path, cluster: &Cluster) -> Result<()> {
    let primary = cluster.first_node().api;
    for node in &cluster.nodes {
        let mut command = program::command(program, &format!("{SETTINGS} --port {}", node.api.port()));
        if node.api != primary {
            command.args(["--replicaof", "127.0.0.1", &primary.port().to_string()]);
        }
        cluster.spawn(node, command.args(["--save", ""]), Signal::KILL)?;
        // A replica that finds no primary waits for a second.
        cluster.retry(async || Ok(TcpStream::connect(primary).await?)).await?;
    }
    Ok(())
}

pub(super) async fn connect(cluster: &Cluster, clients: usize) -> Result<Redis> {
    let replicas = cluster.nodes.len() - 1;
    let client = redis::Client::open(format!("redis://{}", cluster.first_node().api))?;
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let open = || client.get_multiplexed_async_connection_with_config(&config);
    let mut first = open().await?;
    let complete_sha = cmd("SCRIPT").arg("LOAD").arg(COMPLETE).query_async(&mut first).await?;
    replicate::<()>(&mut first, Cmd::set("ready", 1), replicas).await?;
    // `WAIT` blocks its connection, so it needs many.
    let count = if replicas > 0 { 256 } else { (clients / 32).clamp(2, 16) };
    let mut connections = vec![first];
    while connections.len() < count.min(clients) {
        connections.push(open().await?);
    }
    Ok(Redis { connections, complete_sha, has_replicas: replicas > 0 })
}

#[async_trait]
impl Driver for Redis {
    async fn reserve(&self, request: &Request) -> Result<Reservation> {
        let mut set = cmd("SET");
        set.arg(request.key.as_bytes()).arg(request.record(None)).arg("NX").arg("GET");
        match self.send::<Option<Vec<u8>>>(request, set).await? {
            None => Ok(Reservation::Granted(Grant::Token)),
            Some(record) => request.outcome_of_record(record.into()),
        }
    }

    async fn complete(&self, request: &Request, _: &Grant, response: Bytes) -> Result<bool> {
        let mut script = cmd("EVALSHA");
        script.arg(&self.complete_sha).arg(1).arg(request.key.as_bytes());
        script.arg(request.owner_prefix()).arg(request.record(Some(&response)));
        self.send(request, script).await
    }
}

impl Redis {
    async fn send<T: FromRedisValue>(&self, request: &Request, command: Cmd) -> Result<T> {
        let mut connection = request.connection(&self.connections).clone();
        if self.has_replicas {
            return replicate(&mut connection, command, 1).await;
        }
        Ok(command.query_async(&mut connection).await?)
    }
}

/// Sends a command and `WAIT` in one round trip.
async fn replicate<T: FromRedisValue>(primary: &mut MultiplexedConnection, command: Cmd, replicas: usize) -> Result<T> {
    let mut pipeline = redis::pipe();
    pipeline.add_command(command).cmd("WAIT").arg(replicas).arg(WAIT_TIMEOUT_MS);
    let (reply, received): (T, usize) = pipeline.query_async(primary).await?;
    ensure!(received >= replicas, "{received} of {replicas} replicas received a write");
    Ok(reply)
}
