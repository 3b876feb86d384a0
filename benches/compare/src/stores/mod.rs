//! The stores. Each module has the settings of a server and its driver, whose number of connections is the fastest that
//! was found for that store on two cores.

mod etcd;
mod holdfast;
mod postgres;
mod redis;

use std::num::NonZeroU16;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use clap::ValueEnum;

use self::holdfast::http::HttpDriver;
use self::holdfast::key_kinds;
pub(crate) use self::holdfast::key_kinds::KeyKind;
use crate::cluster::{Cluster, NODES_PER_REGION};
use crate::driver::Driver;
use crate::regions::Regions;
use crate::{program, proxies};

#[derive(Clone, Copy, PartialEq, ValueEnum)]
pub(crate) enum Kind {
    Holdfast,
    /// One node with mutual TLS and an access token
    HoldfastSecure,
    /// One node that encrypts responses
    HoldfastEncrypted,
    /// One node, with a separate gRPC request for each call
    HoldfastSingle,
    /// One node, with a separate request in JSON for each call
    HoldfastHttp,
    /// One node over a session in JSON
    HoldfastJson,
    /// One node that has --stored-keys already
    HoldfastFull,
    /// Three nodes
    Holdfast3,
    /// One node in each of three regions
    HoldfastRegions,
    /// Three regions of three nodes over sessions in JSON, from idle to overloaded. It ignores --clients and --rate,
    /// and needs root or user namespaces
    Holdfast9,
    /// Three nodes, of which one is slow or killed. It runs once, for three minutes, whatever the other flags say. It
    /// needs root or user namespaces, and root for stalls of a disk
    HoldfastFaults,
    Redis,
    /// A primary and two replicas, with WAIT 1
    Redis3,
    Postgres,
    Etcd,
    /// Three members
    Etcd3,
    /// One member in each of three regions
    EtcdRegions,
    /// Three regions of three members, under the loads of holdfast9
    Etcd9,
    /// Three members, under the faults of holdfast-faults
    EtcdFaults,
    /// Protected requests through `holdfast gateway --embedded`
    Gateway,
    /// Plain requests through nginx
    Nginx,
}

impl Kind {
    pub(crate) fn node_count(self) -> usize {
        match self {
            Self::Holdfast3 | Self::Redis3 | Self::Etcd3 | Self::HoldfastRegions | Self::EtcdRegions => 3,
            Self::HoldfastFaults | Self::EtcdFaults => 3,
            Self::Holdfast9 | Self::Etcd9 => holdfast::REGIONS.len() * NODES_PER_REGION,
            // With the upstream.
            Self::Gateway | Self::Nginx => 2,
            _ => 1,
        }
    }

    /// What its speed is compared with.
    pub(crate) fn baseline(self) -> Self {
        match self {
            Self::HoldfastEncrypted | Self::HoldfastSingle | Self::HoldfastJson | Self::HoldfastFull => Self::Holdfast,
            Self::Gateway | Self::Nginx => Self::Nginx,
            _ => Self::Redis,
        }
    }

    pub(crate) fn is_proxy(self) -> bool {
        matches!(self, Self::Gateway | Self::Nginx)
    }

    pub(crate) fn has_regions(self) -> bool {
        matches!(self, Self::HoldfastRegions | Self::Holdfast9 | Self::EtcdRegions | Self::Etcd9)
    }

    /// What has happened to an acknowledged write.
    pub(crate) fn durability(self) -> &'static str {
        match self {
            Self::Holdfast3 | Self::HoldfastFaults | Self::Etcd3 | Self::EtcdRegions | Self::EtcdFaults => {
                "synced on 2 of 3 nodes (Raft)"
            }
            Self::HoldfastRegions => "synced in its region; a grant is registered in 2 of 3 regions",
            Self::Holdfast9 => "synced on 2 of 3 nodes of its region; a grant is registered in 2 of 3 regions",
            Self::Etcd9 => "synced on 5 of 9 nodes (Raft)",
            Self::Redis3 => "synced on the primary, received by a replica (no consensus)",
            Self::Nginx => "not stored",
            _ => "synced",
        }
    }

    /// The folder of a log whose size is bounded, and so is not a cost of each key.
    pub(crate) fn log_folder(self) -> Option<&'static str> {
        match self {
            Self::Redis | Self::Redis3 | Self::Nginx => None,
            Self::Postgres => Some("pg_wal"),
            Self::Etcd | Self::Etcd3 | Self::EtcdRegions | Self::Etcd9 | Self::EtcdFaults => Some("wal"),
            _ => Some("log"),
        }
    }

    /// The programs to measure, with absolute paths.
    fn find_builds(self, holdfast_builds: &[Build]) -> Result<Vec<Build>> {
        let (path, package) = match self {
            Self::Redis | Self::Redis3 => (program::find("redis-server"), "redis-server"),
            Self::Postgres => (postgres::find(), "postgresql"),
            Self::Etcd | Self::Etcd3 | Self::EtcdRegions | Self::Etcd9 | Self::EtcdFaults => {
                (program::find("etcd"), "etcd-server")
            }
            Self::Nginx => (proxies::find_nginx(), "nginx"),
            _ => return holdfast_builds.iter().map(Build::find_holdfast).collect(),
        };
        let missing = || format!("{package} is missing: install that package, or run `scripts/setup compare`");
        Ok(vec![Build { label: None, path: path.with_context(missing)? }])
    }
}

/// The program of a server.
#[derive(Clone)]
pub(crate) struct Build {
    pub(crate) label: Option<String>,
    pub(crate) path: PathBuf,
}

impl Build {
    fn find_holdfast(&self) -> Result<Self> {
        let missing = || format!("{} is missing: run `make compare`, or pass --holdfast PATH", self.path.display());
        Ok(Self { label: self.label.clone(), path: program::find(&self.path).with_context(missing)? })
    }
}

/// A store whose program is installed.
pub(crate) struct Store {
    pub(crate) kind: Kind,
    pub(crate) name: String,
    pub(crate) version: String,
    program: PathBuf,
    /// Those of [`Kind::Holdfast9`].
    partitions: NonZeroU16,
}

impl Store {
    /// One store for each kind and build. Fails if a program is missing.
    pub(crate) async fn find_all(
        kinds: &[Kind],
        holdfast_builds: &[Build],
        partitions: NonZeroU16,
    ) -> Result<Vec<Self>> {
        let mut stores = Vec::new();
        for &kind in kinds {
            let value = kind.to_possible_value().expect("every kind is a value of --stores");
            let name = value.get_name();
            let name =
                if kind == Kind::Holdfast9 { format!("{name}, {partitions} partitions") } else { name.to_owned() };
            for Build { label, path } in kind.find_builds(holdfast_builds)? {
                let name = label.map_or(name.clone(), |label| format!("{name} ({label})"));
                let output = match kind {
                    Kind::Nginx => String::from_utf8(program::command(&path, "-v").output()?.stderr)?,
                    _ => program::run(program::command(&path, "--version")).await?,
                };
                // Redis continues with details of its build.
                let version = output.lines().flat_map(|line| line.split(" sha=")).next().unwrap_or_default();
                stores.push(Self { kind, name, version: version.to_owned(), program: path, partitions });
            }
        }
        Ok(stores)
    }

    /// Starts the servers, which may not be ready on return.
    pub(crate) async fn start(&self, cluster: &Cluster) -> Result<()> {
        match self.kind {
            Kind::Gateway => proxies::start_gateway(&self.program, cluster),
            Kind::Nginx => proxies::start_nginx(cluster),
            Kind::Holdfast | Kind::HoldfastSingle | Kind::HoldfastHttp | Kind::HoldfastJson | Kind::HoldfastFull => {
                holdfast::start_node(&self.program, cluster).await
            }
            Kind::HoldfastEncrypted => holdfast::start_encrypting_node(&self.program, cluster),
            Kind::HoldfastSecure => holdfast::start_secure_node(&self.program, cluster).await,
            Kind::Holdfast3 | Kind::HoldfastFaults => {
                holdfast::start_cluster(&self.program, cluster, ["local"; 3]).await
            }
            Kind::HoldfastRegions => holdfast::start_cluster(&self.program, cluster, holdfast::REGIONS).await,
            Kind::Holdfast9 => holdfast::start_nine_nodes(&self.program, cluster, self.partitions).await,
            Kind::Redis | Kind::Redis3 => redis::start(&self.program, cluster).await,
            Kind::Postgres => postgres::start(&self.program, cluster).await,
            Kind::Etcd | Kind::Etcd3 => etcd::start(&self.program, cluster, etcd::PATIENT),
            // The length of an election is measured, so the default timeouts apply.
            Kind::EtcdRegions | Kind::Etcd9 | Kind::EtcdFaults => etcd::start(&self.program, cluster, ""),
        }
    }

    /// Opens connections for a number of concurrent clients.
    pub(crate) async fn connect(&self, cluster: &Cluster, clients: usize) -> Result<Arc<dyn Driver>> {
        Ok(match self.kind {
            Kind::Gateway | Kind::Nginx => bail!("a proxy has no driver"),
            Kind::HoldfastSingle => Arc::new(holdfast::connect_without_sessions(cluster, clients).await?),
            Kind::Holdfast | Kind::HoldfastEncrypted | Kind::HoldfastFull | Kind::Holdfast3 => {
                Arc::new(holdfast::connect(cluster, clients).await?)
            }
            Kind::HoldfastHttp => Arc::new(HttpDriver::new(&cluster.nodes, holdfast::PARTITIONS)),
            Kind::HoldfastJson => Arc::new(HttpDriver::with_sessions(&cluster.nodes, holdfast::PARTITIONS).await?),
            Kind::Holdfast9 => {
                let mut drivers = Vec::<Arc<dyn Driver>>::new();
                for nodes in cluster.nodes.chunks(NODES_PER_REGION) {
                    drivers.push(Arc::new(HttpDriver::with_sessions(nodes, self.partitions).await?));
                }
                Arc::new(Regions(drivers))
            }
            Kind::HoldfastFaults => Arc::new(holdfast::connect_when_balanced(cluster).await?),
            Kind::EtcdFaults => Arc::new(etcd::connect_with_failover(cluster).await?),
            Kind::HoldfastSecure => Arc::new(holdfast::connect_securely(cluster, clients).await?),
            Kind::Redis | Kind::Redis3 => Arc::new(redis::connect(cluster, clients).await?),
            Kind::Postgres => Arc::new(postgres::connect(cluster, clients).await?),
            Kind::Etcd | Kind::Etcd3 => Arc::new(etcd::connect(cluster, clients).await?),
            Kind::HoldfastRegions | Kind::EtcdRegions | Kind::Etcd9 => {
                Arc::new(self.connect_in_regions(cluster).await?)
            }
        })
    }

    /// The position in the cluster of etcd's leader, or of the node that leads most of Holdfast's partitions.
    pub(crate) async fn leader(&self, cluster: &Cluster) -> Result<usize> {
        match self.kind {
            Kind::EtcdFaults => etcd::leader(cluster).await,
            _ => holdfast::leader(cluster).await,
        }
    }

    /// Returns the latency of an order in ms for each of [`KeyKind::ALL`], if the store offers that choice.
    pub(crate) async fn measure_key_kinds(&self, cluster: &Cluster) -> Result<Option<Vec<f64>>> {
        match self.kind {
            Kind::HoldfastRegions => key_kinds::measure(&self.program, cluster).await.map(Some),
            _ => Ok(None),
        }
    }

    /// Opens a connection to each node.
    pub(crate) async fn connect_in_regions(&self, cluster: &Cluster) -> Result<Regions> {
        let mut drivers = Vec::<Arc<dyn Driver>>::new();
        for node in &cluster.nodes {
            drivers.push(match self.kind {
                Kind::EtcdRegions | Kind::Etcd9 => Arc::new(etcd::connect_to(node).await?),
                _ => Arc::new(holdfast::connect_to(node).await?),
            });
        }
        Ok(Regions(drivers))
    }
}
