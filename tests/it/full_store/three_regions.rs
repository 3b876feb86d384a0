//! Three regions of one node take orders with three retentions, for three times the longest. `SOAK_SECONDS` is the
//! shortest retention, `SOAK_RATE` the orders a second of each region, and `SOAK_BODY_BYTES` the size of a response.

use std::process::Stdio;
use std::time::Duration;

use anyhow::ensure;
use holdfast::base::humanize::bytes;
use holdfast_client::proto::v1 as api;
use tokio::process::Command;

use super::Figures;
use crate::cluster::{Cluster, ClusterConfig, with_cluster};
use crate::corruption::all_files;
use crate::regions::REGIONS;
use crate::{harness, policies, soak};

/// Each node's tenant, and its retention as a multiple of the shortest.
const TENANTS: [(u64, &str, u32); 3] = [(1, "short", 1), (2, "middle", 3), (3, "long", 7)];
const PERIODS: u32 = 21;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_expiry_keeps_up_in_three_regions_with_three_retentions() -> anyhow::Result<()> {
    let Some(out) = soak::out() else { return Ok(()) };
    let mut figures = Figures::new(&out.join("three-retentions.txt"))?;
    let period_s = harness::number("SOAK_SECONDS", 300)?;
    let rate = harness::number("SOAK_RATE", 200)?;
    let body_bytes = harness::number("SOAK_BODY_BYTES", 512)?;
    let config = ClusterConfig::default().one_node_each(REGIONS);
    with_cluster(config.flag("--block-cache-bytes", 64 << 20).flag("--write-buffer-bytes", 24 << 20), async |cluster| {
        let first = cluster.process(1)?.address();
        let policy = |(_, name, periods)| {
            let terms = format!("severity = 'high'\nlease = '10s'\nretention = '{}s'", periods * period_s);
            format!("[policy.{name}]\nendpoints = ['*']\ntenants = ['{name}']\n{terms}\n")
        };
        for (_, tenant, _) in TENANTS {
            policies::create(first, tenant, api::TenantLimits::default()).await?;
        }
        policies::apply(first, 0, &TENANTS.map(policy).concat()).await?;
        let mut loads = Vec::new();
        for (node, tenant, _) in TENANTS {
            let address = cluster.process(node)?.address();
            let flags =
                format!("--address {address} --tenant {tenant} --rate {rate} --duration {}s", PERIODS * period_s);
            let mut load = Command::new(crate::binary());
            load.args(["bench", "--session", "--attempts=4", "--concurrency=256"]).args(flags.split(' '));
            load.arg(format!("--body-bytes={body_bytes}"));
            loads.push(load.stdout(Stdio::piped()).kill_on_drop(true).spawn()?);
        }
        for period in 1..=PERIODS {
            tokio::time::sleep(Duration::from_secs(period_s.into())).await;
            figures.note(format!("{} s: {}", period * period_s, sample(cluster).await?))?;
        }
        for load in loads {
            let output = load.wait_with_output().await?;
            figures.note(String::from_utf8(output.stdout)?)?;
            ensure!(output.status.success(), "a load has failed");
        }
        Ok(())
    })
    .await
}

/// The keys of each node's tenant, its tables with those of the global groups, and its memory.
async fn sample(cluster: &Cluster) -> anyhow::Result<String> {
    let mut parts = Vec::new();
    for (node, tenant, _) in TENANTS {
        let process = cluster.process(node)?;
        let keys = policies::tenant(process.address(), tenant).await?.keys;
        let files = all_files(&cluster.data_dir(node).join("db"))?;
        let disk = bytes(files.iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum());
        let memory = bytes(harness::memory_kib(process.pid(), "VmRSS")? * 1_024);
        parts.push(format!("{keys} keys, {disk} of tables, {memory} of memory"));
    }
    Ok(parts.join("; "))
}
