//! `holdfast restore`: restarts a cluster from one data directory, or from a backup. Also verifies backups.

mod personal_data;
mod source;

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use crate::base::humanize::shell_word;
use crate::base::limits;
use crate::base::time::Span;
use crate::cli::ctl::actor_args::ActorArgs;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::location::Location;
use crate::cli::node_process::{node_start_error, run_server};
use crate::cli::output;
use crate::consensus::raft::{Address, NodeId};
use crate::node::NodeError;
use crate::node::restore::RestoreSource;
use crate::rules::cluster_config::Signature;
use crate::serving::api::health_port::{self, NodeHealth};
use crate::storage::backup;
use crate::storage::store::Store;

/// Time limit for a connection to a node that should no longer run.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// What an operator has to know before the restore of a cluster with several regions.
const OTHER_REGIONS: &str = ". The cluster has several regions, and a restore removes all others. While a majority of them is \
    left, declare the lost one lost instead (docs/operations/lost-region.md)";

/// Flags of `holdfast restore`.
#[derive(Debug, clap::Args)]
#[command(override_usage = "holdfast restore [OPTIONS] --data-dir <DIR> --reason <TEXT>\n       \
    holdfast restore --check <FILE>")]
#[command(after_help = "\
Examples:
  holdfast restore --check holdfast.tar
  holdfast restore --check s3://backups/holdfast
  holdfast restore --from holdfast.tar --data-dir /var/lib/holdfast --gone 2,3 --reason 'all disks are gone, incident 41'
  holdfast restore --data-dir /var/lib/holdfast --gone 1,2 --reason 'the disks of 1 and 2 are gone, incident 41'

Without --from, work on a copy of the directory. Grants that are not in it are lost, so the restored cluster serves no caller \
until `holdfast ctl accept-loss`. It has this program's version of a cluster. Of a multi-region cluster, only the region of this node remains. docs/operations/restore.md describes \
what to do before and after.")]
pub(crate) struct Restore {
    /// Data directory: a copy, or the one that is left. No process may be using it. With --from, a new or empty one
    #[arg(long, value_name = "DIR", required_unless_present = "check")]
    data_dir: Option<PathBuf>,

    /// Backup from `holdfast ctl backup`, which is unpacked into the data directory first. `-` is stdin. The URL of a
    /// folder in a bucket stands for its newest backup
    #[arg(long, value_name = "FILE")]
    from: Option<Location>,

    /// Only verify such a backup and name its root key, and write nothing. `-` is stdin
    #[arg(long, value_name = "FILE", conflicts_with_all = ["data_dir", "from", "erasures", "gone", "reason"])]
    check: Option<Location>,

    /// Erasures to repeat if the data lacks them: the output of `holdfast ctl data erasures`, a later backup, or a folder
    /// of `holdfast ctl backup --to`. The folder of --from is always read. May be repeated
    #[arg(long, value_name = "PATH")]
    erasures: Vec<Location>,

    /// Numbers of all other nodes of the cluster, in every region, such as 1,2. None of them may run now or later
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    gone: Vec<NodeId>,

    /// Longest retention that the region ever had. Keys from before the restore are granted with a warning for this
    /// long
    #[arg(long, value_name = "DURATION", default_value = "400d")]
    retention: Span,

    /// Address and port of `/livez` and `/readyz` during the restore, for a supervisor that probes the process. Without
    /// it: none
    #[arg(long, env = "HOLDFAST_HEALTH_LISTEN", hide_env_values = true, value_name = "ADDRESS:PORT")]
    health_listen: Option<SocketAddr>,

    #[command(flatten)]
    who: ActorArgs,

    /// Reason, recorded in the audit log
    #[arg(long, value_name = "TEXT", required_unless_present = "check")]
    reason: Option<String>,
}

/// Verifies a backup, or restores the region and responds to probes meanwhile.
pub(crate) fn run(restore: Restore) -> Result<Exit, CommandError> {
    if let Some(file) = &restore.check {
        return run_server(async { block_in_place(|| verify(file)) });
    }
    run_server(async {
        if let Some(address) = restore.health_listen {
            let health = Arc::new(NodeHealth::default());
            health.set_busy_with(Some("restoring the region"));
            let started = health_port::start(address, true, health, Handle::current());
            started.map_err(|source| node_start_error(NodeError::Listen { address, source }))?;
        }
        block_in_place(|| restore_region(restore))
    })
}

/// Restores the region, unless one of its nodes may still run.
fn restore_region(restore: Restore) -> Result<Exit, CommandError> {
    let Restore { data_dir, from, mut erasures, gone, retention, who, reason, check: _, health_listen: _ } = restore;
    // Neither is missing without --check.
    let (data_dir, reason) = (data_dir.unwrap_or_default(), reason.unwrap_or_default());
    let actor = who.required()?;
    if reason.is_empty() || !limits::RETENTION_MS.contains(&retention.ms()) {
        return Err(CommandError::usage(anyhow!("set --reason to a text, and --retention to 1s to 400d")));
    }
    let signature = Signature { actor: actor.into(), reason: reason.into() };
    let Some(file) = from else {
        if data_dir.is_file() {
            let path = data_dir.display();
            let from = format!("{path} is a file: to restore a backup, write --from {path}, and a new --data-dir");
            return Err(CommandError::usage(anyhow!(from)));
        }
        return restart(&data_dir, &erasures, &gone, retention, signature);
    };
    unpack(&file, &data_dir)?;
    let mut next = "without --from".to_owned();
    if let Some(folder) = source::folder_of(&file) {
        // The cluster had scheduled backups. Once it has several regions again, nothing else shows that they have ended.
        Store::expect_backups_in(&data_dir).map_err(anyhow::Error::new)?;
        next += &format!(", and with --erasures {}", shell_word(&folder.to_string_lossy()));
        erasures.insert(0, folder.into());
    }
    restart(&data_dir, &erasures, &gone, retention, signature).map_err(|CommandError { exit, error }| {
        let path = data_dir.display();
        let error = error.context(format!("the backup is unpacked in {path}, so run the next command {next}"));
        CommandError { exit, error }
    })
}

/// Unpacks a backup. Leaves nothing if it was chosen as the newest, and its cluster turns out to have started empty.
fn unpack(file: &Location, data_dir: &Path) -> Result<(), CommandError> {
    let (archive, unknown) = source::open(file)?;
    backup::unpack(archive, data_dir).map_err(anyhow::Error::new)?;
    let Some(unknown) = unknown else { return Ok(()) };
    let refusal = match RestoreSource::open(data_dir).and_then(|data| data.continues(unknown.earlier_unix_ms)) {
        Ok(true) => return Ok(()),
        Ok(false) => source::several_clusters(&unknown.choices).into(),
        Err(error) => node_start_error(error),
    };
    if let Err(error) = backup::discard(data_dir) {
        output::emit_stderr(&format!("holdfast: warning: {error}: empty {} before you retry", data_dir.display()));
    }
    Err(refusal)
}

/// Verifies a backup and says what it has.
fn verify(file: &Location) -> Result<Exit, CommandError> {
    let (archive, unknown) = source::open(file)?;
    if let Some(unknown) = unknown {
        output::emit_stderr(&format!(
            "holdfast: warning: an earlier backup has a longer log, so the cluster was restored or has started empty. If \
             its data shows an empty start, a restore refuses the folder: then name {}",
            unknown.choices
        ));
    }
    let found = backup::check(archive).map_err(anyhow::Error::new)?;
    output::emit(&format!(
        "the backup is complete: {} files with {}, from node {} of region {}, cluster {}, at {}\n",
        found.files.len(),
        output::bytes(found.files.iter().map(|file| file.bytes).sum()),
        found.node_id,
        found.region,
        found.cluster_id,
        output::rfc3339(found.created_unix_ms)
    ))?;
    output::emit(&personal_data::describe_backup(&found))?;
    Ok(Exit::Ok)
}

/// Restarts the region from a data directory.
fn restart(
    data_dir: &Path,
    erasures: &[Location],
    gone: &[NodeId],
    retention: Span,
    signature: Signature,
) -> Result<Exit, CommandError> {
    let mut remains = RestoreSource::open(data_dir).map_err(node_start_error)?;
    let (me, has_other_regions) = (remains.node_id(), remains.has_other_regions());
    let advice = if has_other_regions { OTHER_REGIONS } else { "" };
    check_gone(remains.members(), me, gone).map_err(|why| CommandError::usage(anyhow!("{why}{advice}")))?;
    // Includes the node of this directory, which may be a copy.
    if let Some((node_id, address)) = remains.members().iter().find_map(|(id, at)| Some((id, reachable_address(at)?))) {
        return Err(anyhow!(
            "a process accepts connections at {address}, the address of node {node_id}: no former node may run beside \
             the restored one. Stop it permanently, then retry; nothing was done{advice}"
        )
        .into());
    }
    for location in erasures {
        let added = match location {
            Location::Local(path) => personal_data::add_erasures(&mut remains, path),
            Location::Remote(url) => personal_data::add_bucket(&mut remains, &url.open()?, url.object.as_deref()),
        };
        added.map_err(CommandError::usage)?;
    }
    let begun = remains.restore(retention.ms(), signature).map_err(node_start_error)?;
    output::emit(&format!(
        "the region is restored and begins epoch {}, with node {me} as its only node: start it\n\
         it serves no caller until you have run `holdfast reconcile --seal` and then `holdfast ctl accept-loss`\n\
         after that, keys from before the restore are granted with a warning of a possible duplicate until {}\n\
         a former node that is stopped, starting or cut off cannot be found: disable every former node for good, or both \
         sides can grant a key without a warning\n",
        begun.epoch,
        output::rfc3339(begun.hides_until.unix_ms())
    ))?;
    personal_data::report(&begun)?;
    Ok(Exit::Ok)
}

/// Checks that `gone` has all nodes except `me`, and no others.
fn check_gone(members: &BTreeMap<NodeId, Address>, me: NodeId, gone: &[NodeId]) -> Result<(), String> {
    let others = || members.iter().filter(|(node_id, _)| **node_id != me);
    let are_all = others().all(|(node_id, _)| gone.contains(node_id));
    if are_all && gone.iter().all(|node_id| *node_id != me && members.contains_key(node_id)) {
        return Ok(());
    }
    let (numbers, named): (Vec<_>, Vec<_>) =
        others().map(|(node_id, at)| (node_id.to_string(), format!("{node_id} ({})", at.peer))).unzip();
    Err(match numbers.is_empty() {
        true => format!("node {me} is the only node of the region: omit --gone"),
        false => format!(
            "besides node {me}, the cluster has the nodes {}: if one of them can be started, start it and do not \
             restore. If none of them will ever run again, confirm it with --gone {}",
            named.join(", "),
            numbers.join(",")
        ),
    })
}

/// Returns the address of a node at which a connection succeeds, if there is one.
fn reachable_address(at: &Address) -> Option<&str> {
    [at.peer.as_str(), at.api.as_str()].into_iter().find(|address| accepts_connections(address))
}

/// Whether a connection to `host:port` succeeds.
pub(super) fn accepts_connections(address: &str) -> bool {
    let mut found = address.to_socket_addrs().into_iter().flatten();
    found.any(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn every_other_node_has_to_be_confirmed_as_gone() {
        let at = |node_id: NodeId| (node_id, Address { peer: format!("n{node_id}:1"), ..Address::default() });
        let (three, one) = (BTreeMap::from([1, 2, 3].map(at)), BTreeMap::from([at(3)]));
        assert_eq!(check_gone(&three, 3, &[2, 1]), Ok(()));
        assert_eq!(check_gone(&one, 3, &[]), Ok(()));
        for gone in [&[][..], &[1], &[1, 2, 3], &[1, 2, 4]] {
            let refused = check_gone(&three, 3, gone).unwrap_err();
            assert!(refused.contains("1 (n1:1), 2 (n2:1)") && refused.ends_with("--gone 1,2"), "{refused}");
        }
        assert!(check_gone(&one, 3, &[1]).is_err_and(|why| why.contains("omit --gone")));
    }

    #[test]
    fn a_node_that_still_runs_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let api = listener.local_addr().unwrap().to_string();
        let at = Address { api: api.clone(), ..Address::default() };
        assert_eq!(reachable_address(&at), Some(api.as_str()));
        drop(listener);
        assert_eq!(reachable_address(&at), None);
        assert_eq!(reachable_address(&Address::default()), None, "a node without an address");
    }
}
