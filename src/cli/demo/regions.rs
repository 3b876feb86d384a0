//! Starts three regions with one node each, as processes on this machine, with simulated latency between them.

use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use holdfast_client::proto::v1;

use crate::base::clock;
use crate::base::limits;
use crate::base::wan_simulator::WanProxy;
use crate::cli::client::{Credentials, NodeConnection};

/// The regions. Each is also a home.
pub(super) const NAMES: [&str; 3] = ["eu", "us", "ap"];
/// The tenant of the payments.
pub(super) const SHOP: &str = "shop";
/// Timeout until each region acts for its home.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which a condition is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of a node's answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of the log excerpt that is shown when a node does not start, in bytes.
const LOG_EXCERPT_BYTES: usize = 2_000;

/// The node of a region. It is killed when this is dropped.
pub(super) struct Site {
    pub(super) name: &'static str,
    /// The address of the node's API.
    pub(super) api: SocketAddr,
    arguments: Vec<String>,
    log: PathBuf,
    process: Option<Child>,
    _way: WanProxy,
}

/// Chooses the addresses of the regions, starts the proxies between them, and writes the region file.
fn configure(dir: &Path, round_trip: Duration) -> anyhow::Result<[Site; 3]> {
    // Each port is held until all are chosen, so that the system returns none twice.
    let mut held = Vec::new();
    let mut free_address = || {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr();
        held.push(listener);
        address
    };
    let mut file = "cluster_id = \"demo\"\npartitions = 4\ntenants = \"registered\"\n".to_owned();
    let mut sites = Vec::new();
    for (number, name) in (1..).zip(NAMES) {
        let (api, peer) = (free_address()?, free_address()?);
        let way = WanProxy::with_delay(peer, round_trip / 2)?;
        file.push_str(&format!(
            "[[node]]\nid = {number}\nregion = \"{name}\"\napi = \"{api}\"\npeer = \"{}\"\n",
            way.address
        ));
        let (region_file, data) = (dir.join("regions.toml"), dir.join(name));
        let flags = [
            ("--region-file", region_file.display().to_string()),
            ("--node-id", number.to_string()),
            ("--data-dir", data.display().to_string()),
            ("--peer-listen", peer.to_string()),
            ("--health-listen", free_address()?.to_string()),
        ];
        let arguments = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect();
        let log = dir.join(format!("{name}.log"));
        sites.push(Site { name, api, arguments, log, process: None, _way: way });
    }
    std::fs::write(dir.join("regions.toml"), file)?;
    sites.try_into().map_err(|_| anyhow!("there are three names"))
}

/// Starts the regions, and waits until each acts for its home.
///
/// # Errors
/// If a process does not start, or the regions do not act for their homes in time.
pub(super) async fn start(dir: &Path, round_trip: Duration) -> anyhow::Result<[Site; 3]> {
    let mut sites = configure(dir, round_trip)?;
    crate::storage::store::permit_creation(&dir.join(NAMES[0]))?;
    for site in &mut sites {
        site.start()?;
    }
    wait_for("every region acts for its home", START_TIMEOUT, async || {
        for site in &mut sites {
            site.check_running()?;
        }
        let [first, ..] = &sites;
        let Ok(homes) = first.homes().await else { return Ok(None) };
        let acts = |home: &v1::HomeStatus| home.acting == home.home;
        Ok((homes.len() == NAMES.len() * 4 && homes.iter().all(acts)).then_some(()))
    })
    .await?;
    let [first, ..] = &sites;
    for (tenant, home) in NAMES.map(|name| (name, name)).into_iter().chain([(SHOP, "")]) {
        first.create_tenant(tenant, home).await?;
    }
    Ok(sites)
}

/// Checks a condition repeatedly until it returns a value.
///
/// # Errors
/// If it takes too long, or a check fails.
pub(super) async fn wait_for<T>(
    what: &str,
    timeout: Duration,
    mut check: impl AsyncFnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let end = clock::monotonic().plus(timeout);
    loop {
        if let Some(found) = check().await? {
            return Ok(found);
        }
        ensure!(
            clock::monotonic() < end,
            "{what}: not within {} s; if this machine is busy, run the demo again when it is idle",
            timeout.as_secs()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Site {
    /// Starts the node on its existing data.
    ///
    /// # Errors
    /// If the system cannot start the process.
    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("server").args(&self.arguments).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // The nodes share one cgroup, whose memory each would take for its own.
        command.env("HOLDFAST_BLOCK_CACHE_BYTES", limits::DEFAULT_BLOCK_CACHE_BYTES.to_string());
        command.env("HOLDFAST_WRITE_BUFFER_BYTES", limits::DEFAULT_WRITE_BUFFER_BYTES.to_string());
        self.process = Some(command.spawn().with_context(|| format!("cannot start the node of {}", self.name))?);
        Ok(())
    }

    /// Kills the node with SIGKILL: data that is not on its disk is lost.
    ///
    /// # Errors
    /// If the system cannot kill the process.
    pub(super) fn kill(&mut self) -> anyhow::Result<()> {
        if let Some(mut process) = self.process.take() {
            process.kill()?;
            process.wait()?;
        }
        Ok(())
    }

    fn check_running(&mut self) -> anyhow::Result<()> {
        let ended = self.process.as_mut().map(Child::try_wait).transpose()?.flatten();
        let Some(status) = ended else { return Ok(()) };
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        let from = (text.len().saturating_sub(LOG_EXCERPT_BYTES)..text.len()).find(|at| text.is_char_boundary(*at));
        bail!("the node of {} ended with {status}: {}", self.name, from.and_then(|from| text.get(from..)).unwrap_or(""))
    }

    async fn connect(&self) -> anyhow::Result<NodeConnection> {
        let address = self.api.to_string().parse().map_err(anyhow::Error::msg)?;
        NodeConnection::open(&address, &Credentials::default(), RESPONSE_TIMEOUT).await.map_err(|problem| problem.error)
    }

    /// The homes and their acting regions, as the node has applied them.
    ///
    /// # Errors
    /// If the node does not answer.
    pub(super) async fn homes(&self) -> anyhow::Result<Vec<v1::HomeStatus>> {
        Ok(self.connect().await?.admin().homes(v1::HomesRequest {}).await?.into_inner().homes)
    }

    /// Creates a tenant with the home of its untagged keys.
    async fn create_tenant(&self, tenant: &str, home: &str) -> anyhow::Result<()> {
        let signature = v1::Signature { actor: "demo".to_owned(), reason: "the demo needs it".to_owned() };
        let (tenant, home) = (tenant.to_owned(), home.to_owned());
        let request = v1::CreateTenantRequest { signature: Some(signature), tenant, home, limits: None };
        self.connect().await?.admin().create_tenant(request).await?;
        Ok(())
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // An error cannot be reported here: the process has ended, or the system cannot kill it.
        let _gone = self.kill();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// A port that is released at once is returned again in about one of two hundred runs.
    #[tokio::test]
    async fn no_two_listeners_have_the_same_port() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..1_000 {
            let sites = configure(dir.path(), Duration::ZERO).unwrap();
            let of_flags = sites.iter().flat_map(|site| &site.arguments).filter_map(|value| value.parse().ok());
            let others = sites.iter().flat_map(|site| [site.api, site._way.address]);
            assert_eq!(of_flags.chain(others).collect::<BTreeSet<_>>().len(), 4 * NAMES.len());
            drop(sites);
            // The proxies close their ports when their tasks end.
            tokio::task::yield_now().await;
        }
    }
}
