//! PostgreSQL with synchronous commits. Each prepared statement is a transaction, and connections are pipelined.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use bytes::Bytes;
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls, Statement};

use crate::cluster::Cluster;
use crate::driver::{Driver, Grant, Request, Reservation};
use crate::program;

/// Each transaction waits for its commit, so this bounds a group commit.
const CONNECTIONS: usize = 48;
/// In favour of PostgreSQL, the table fits its buffers, and the size of the WAL forces no checkpoint.
const SETTINGS: &str = "-c listen_addresses=127.0.0.1 -c unix_socket_directories= -c fsync=on \
                        -c synchronous_commit=on -c shared_buffers=2GB -c max_wal_size=8GB";
/// The low fill factor trades space for speed: the response fits the row's page, so the update writes no index entry.
const SCHEMA: &str = "
CREATE TABLE IF NOT EXISTS idempotency (
  key uuid PRIMARY KEY,
  fingerprint bytea NOT NULL,
  token uuid NOT NULL,
  lease_until_ms bigint NOT NULL,
  response bytea
) WITH (fillfactor = 15)";
const INSERT: &str = "INSERT INTO idempotency VALUES ($1, $2, $3, $4) ON CONFLICT DO NOTHING";
const SELECT: &str = "SELECT fingerprint, response FROM idempotency WHERE key = $1";
const UPDATE: &str = "UPDATE idempotency SET response = $3 WHERE key = $1 AND token = $2 AND response IS NULL";

#[derive(Default)]
pub(super) struct Postgres {
    connections: Vec<Connection>,
    socket_tasks: JoinSet<Result<(), tokio_postgres::Error>>,
}

struct Connection {
    client: Client,
    insert: Statement,
    select: Statement,
    update: Statement,
}

/// The server in `PATH`, or else the newest in Debian's folder.
pub(super) fn find() -> Option<PathBuf> {
    program::find("postgres").or_else(|| {
        let versions = fs::read_dir("/usr/lib/postgresql").ok()?.flatten();
        versions.filter_map(|version| program::find(version.path().join("bin/postgres"))).max()
    })
}

pub(super) async fn start(program: &Path, cluster: &Cluster) -> Result<()> {
    let node = cluster.first_node();
    let initdb = program.with_file_name("initdb");
    let mut initdb = program::command(&initdb, "-D . -U bench --auth=trust -E UTF8 --locale=C --no-sync");
    initdb.current_dir(&node.data_dir);
    let mut server = program::command(program, &format!("-D . -p {} {SETTINGS}", node.api.port()));
    // PostgreSQL refuses to run as root.
    if rustix::process::geteuid().is_root() {
        let (uid, gid) =
            postgres_user().context("the user `postgres` is missing: run this as a user other than root")?;
        std::os::unix::fs::chown(&node.data_dir, Some(uid), Some(gid))?;
        initdb.uid(uid).gid(gid);
        server.uid(uid).gid(gid);
    }
    program::run(initdb).await?;
    // SIGKILL would leave its children and its shared memory behind.
    cluster.spawn(node, &mut server, Signal::QUIT)
}

pub(super) async fn connect(cluster: &Cluster, clients: usize) -> Result<Postgres> {
    let url = format!("postgresql://bench@{}/postgres", cluster.first_node().api);
    let mut driver = Postgres::default();
    for _ in 0..CONNECTIONS.min(clients) {
        let (client, socket) = tokio_postgres::connect(&url, NoTls).await?;
        driver.socket_tasks.spawn(socket);
        client.batch_execute(SCHEMA).await?;
        let (insert, select, update) =
            tokio::try_join!(client.prepare(INSERT), client.prepare(SELECT), client.prepare(UPDATE))?;
        driver.connections.push(Connection { client, insert, select, update });
    }
    Ok(driver)
}

#[async_trait]
impl Driver for Postgres {
    async fn reserve(&self, request: &Request) -> Result<Reservation> {
        let Connection { client, insert, select, .. } = request.connection(&self.connections);
        let Request { key, fingerprint, token, lease_until_ms, .. } = request;
        if client.execute(insert, &[key, &fingerprint.as_slice(), token, lease_until_ms]).await? == 1 {
            return Ok(Reservation::Granted(Grant::Token));
        }
        let row = client.query_one(select, &[key]).await?;
        let response: Option<Vec<u8>> = row.try_get(1)?;
        Ok(request.outcome(row.try_get(0)?, response.map(Bytes::from)))
    }

    async fn complete(&self, request: &Request, _: &Grant, response: Bytes) -> Result<bool> {
        let Connection { client, update, .. } = request.connection(&self.connections);
        Ok(client.execute(update, &[&request.key, &request.token, &&*response]).await? == 1)
    }
}

/// The user id and the group id of `postgres`.
fn postgres_user() -> Option<(u32, u32)> {
    let users = fs::read_to_string("/etc/passwd").ok()?;
    let mut ids = users.lines().find(|line| line.starts_with("postgres:"))?.split(':').skip(2);
    Some((ids.next()?.parse().ok()?, ids.next()?.parse().ok()?))
}
