//! Times an order in three regions for each way in which Holdfast can decide on a new key.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use holdfast_client::client::{Client, Envelope, Outcome, Recorded, Reserve};
use tokio::time::timeout;

use super::{REGIONS, TENANT, connect_to, ctl};
use crate::cluster::Cluster;
use crate::driver::Request;
use crate::report::median;
use crate::workload::{TIMEOUT, random_response};

/// Orders of each kind in each region.
const ORDERS: usize = 30;
const LOCAL_ENDPOINT: &str = "POST /local";

#[derive(Clone, Copy)]
pub(crate) enum KeyKind {
    Local,
    Tagged,
    Registered,
}

impl KeyKind {
    pub(crate) const ALL: [Self; 3] = [Self::Local, Self::Tagged, Self::Registered];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Local => "consistency `local`",
            Self::Tagged => "tagged with the caller's region",
            Self::Registered => "the default",
        }
    }
}

/// Returns the median latency in ms of each of [`KeyKind::ALL`]. The kinds take turns, so noise affects them alike.
pub(crate) async fn measure(program: &Path, cluster: &Cluster) -> Result<Vec<f64>> {
    let file = cluster.dir().join("local.toml");
    let policy = format!("[policy.local]\nendpoints = ['{LOCAL_ENDPOINT}']\nseverity = 'low'\nconsistency = 'local'\n");
    fs::write(&file, policy)?;
    let apply = format!("policy apply {} --shorten --reason benchmark", file.display());
    ctl(program, cluster, &format!("http://{}", cluster.first_node().api), &apply).await?;

    let mut latencies = KeyKind::ALL.map(|_| Vec::new());
    for (node, region) in cluster.nodes.iter().zip(REGIONS) {
        let client = connect_to(node).await?;
        for _ in 0..ORDERS {
            for (kind, latencies) in KeyKind::ALL.into_iter().zip(&mut latencies) {
                let start = Instant::now();
                timeout(TIMEOUT, order(&client, kind, region)).await??;
                latencies.push(start.elapsed().as_secs_f64() * 1e3);
            }
        }
    }
    Ok(latencies.into_iter().filter_map(median).collect())
}

async fn order(client: &Client, kind: KeyKind, region: &str) -> Result<()> {
    let request = Request::new(0);
    let reserve = match kind {
        KeyKind::Local => Reserve::new(TENANT, request.key).endpoint(LOCAL_ENDPOINT),
        KeyKind::Tagged => Reserve::new(TENANT, client.mint_key(TENANT, region)?.to_string()).endpoint("POST /bench"),
        KeyKind::Registered => Reserve::new(TENANT, request.key).endpoint("POST /bench"),
    };
    let grant = match client.reserve(reserve.digest(request.fingerprint.to_vec())).await? {
        Outcome::Granted(grant) if !grant.possible_duplicate() => grant,
        other => bail!("a new key ({}) gets {other:?}", kind.name()),
    };
    grant.start()?;
    let completed = grant.complete(Envelope::new(200, random_response())).await?;
    ensure!(completed.recorded == Recorded::Answer, "the owner cannot complete the key");
    Ok(())
}
