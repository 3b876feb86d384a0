//! `holdfast ctl region`: lists, adds, drains and removes regions. `doubt` declares one lost.

use std::time::Duration;

use holdfast_client::proto::v1;
use serde_json::json;

use crate::base::clock;
use crate::base::time::Span;
use crate::cli::client::NodeConnection;
use crate::cli::ctl::actor_args::SignatureArgs;
use crate::cli::ctl::doubt;
use crate::cli::ctl::health;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};

/// Polling interval while a region drains.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The note for manual failover.
const MANUAL_FAILOVER_NOTE: &str =
    "failover is manual: the homes of a lost region grant no new keys until `holdfast ctl home move` moves them\n";

/// What to do about a region. Without a command: show all.
#[derive(Debug, clap::Args)]
pub(super) struct Regions {
    #[command(subcommand)]
    change: Option<RegionCommand>,
}

#[derive(Debug, clap::Subcommand)]
enum RegionCommand {
    /// Add a new region, or return a draining one to service.
    ///
    /// The nodes of a new region are started with --join and --region afterwards. Without --nodes, the region has to be
    /// a draining one.
    Add {
        #[command(flatten)]
        named: RegionArgs,

        /// Numbers of its nodes, such as 7,8,9. They must never have been used in the cluster
        #[arg(long, value_name = "NODES", value_delimiter = ',')]
        nodes: Vec<u64>,

        /// The region only votes on the acting regions. Two regions need such a third site
        #[arg(long)]
        witness: bool,
    },
    /// Move all homes of a region to other regions.
    ///
    /// Calls wait for a few round trips between the regions. None is refused, and no key is in doubt.
    Drain {
        #[command(flatten)]
        named: RegionArgs,

        /// How long to wait until the region acts for no home, such as 90s. If it takes longer, it continues without
        /// the command
        #[arg(long, value_name = "DURATION", default_value = "60s")]
        wait: Span,
    },
    /// Remove a drained region from the cluster permanently.
    ///
    /// Its name and the numbers of its nodes cannot be used again.
    Remove(RegionArgs),
    /// Declare a region lost that will not return with its data.
    ///
    /// Under `hold`, the outcome of its keys in doubt becomes unknown. Other keys that it may have granted are granted
    /// again, flagged as possible duplicates. Double executions that are found later are listed as conflicts.
    Lost(doubt::Lost),
    /// Set whether the homes of a lost region fail over automatically, or when an operator moves them
    Failover {
        /// `automatic`: the next region takes over; `manual`: only the one that `holdfast ctl home move` names. Both
        /// wait until the home lease has expired. In both modes, a region that returns takes back the homes that it is
        /// preferred for
        #[arg(value_name = "automatic|manual")]
        how: FailoverMode,

        #[command(flatten)]
        signed: SignatureArgs,
    },
    /// Set the length of home leases, and the limits of unreplicated changes.
    ///
    /// Unreplicated changes are what can be in doubt when a region is lost.
    Bounds {
        #[command(flatten)]
        bounds: BoundsArgs,

        #[command(flatten)]
        signed: SignatureArgs,
    },
}

/// A region, with the actor and the reason of the change.
#[derive(Debug, clap::Args)]
struct RegionArgs {
    /// Name of the region
    region: String,

    #[command(flatten)]
    signed: SignatureArgs,
}

/// Bounds that are absent do not change.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = true)]
struct BoundsArgs {
    /// Length of a home lease: 2s to 5m. Between distant regions a short one is extended. After a region is lost,
    /// its homes grant no new keys for about a second longer. A network partition that is shorter has no effect.
    /// Reducing it starts a new epoch in each home, for which calls wait a few round trips
    #[arg(long, value_name = "DURATION")]
    home_lease: Option<Span>,

    /// Maximum number of unreplicated changes of a home in a partition: 1000 to 10000000. At the limit, no new keys are
    /// granted
    #[arg(long, value_name = "CHANGES")]
    max_unshipped: Option<u64>,

    /// Maximum age of the oldest unreplicated change: from the home lease to 5m. Unless it is set, a longer home lease
    /// raises it
    #[arg(long, value_name = "DURATION")]
    max_unshipped_age: Option<Span>,
}

/// How a region takes over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum FailoverMode {
    /// The next region takes over
    Automatic,
    /// An operator decides
    Manual,
}

/// Prints the regions, or changes one.
pub(super) async fn run(node: &NodeConnection, output: Output, regions: Regions) -> Result<Exit, CommandError> {
    let mut admin = node.admin();
    let (text, document) = match regions.change {
        None => {
            let response = node.response(admin.regions(v1::RegionsRequest {}).await)?;
            let status = node.response(admin.status(v1::StatusRequest::default()).await)?;
            (text(&response, &status), document(&response, &status))
        }
        Some(RegionCommand::Add { named: RegionArgs { region, signed }, nodes, witness }) => {
            let (signature, is_new) = (Some(signed.signature()?), !nodes.is_empty());
            let request = v1::AddRegionRequest { signature, region: region.clone(), node_ids: nodes, witness };
            let to_restart = node.response(admin.add_region(request).await)?.start_anew_ids;
            (added_text(&region, is_new, &to_restart), json!({ "region": region }))
        }
        Some(RegionCommand::Drain { named, wait }) => return drain(node, output, named, wait).await,
        Some(RegionCommand::Remove(RegionArgs { region, signed })) => {
            let request = v1::RemoveRegionRequest { signature: Some(signed.signature()?), region: region.clone() };
            node.response(admin.remove_region(request).await)?;
            let text = format!("region {region} is removed from the cluster: its nodes stop by themselves\n");
            (text, json!({ "region": region }))
        }
        Some(RegionCommand::Lost(lost)) => return doubt::declare_lost(node, output, lost).await,
        Some(RegionCommand::Failover { how, signed }) => {
            let manual = how == FailoverMode::Manual;
            let request = v1::SetFailoverRequest { signature: Some(signed.signature()?), manual };
            node.response(admin.set_failover(request).await)?;
            let text = match how {
                FailoverMode::Manual => MANUAL_FAILOVER_NOTE,
                FailoverMode::Automatic => "failover is automatic: the next region takes over for a lost one\n",
            };
            (text.to_owned(), json!({ "failover": failover_mode(manual) }))
        }
        Some(RegionCommand::Bounds { bounds, signed }) => {
            let request = v1::SetBoundsRequest {
                signature: Some(signed.signature()?),
                home_lease_ms: bounds.home_lease.map(|span| u32::try_from(span.ms()).unwrap_or(u32::MAX)),
                max_unshipped_changes: bounds.max_unshipped,
                max_unshipped_age_ms: bounds.max_unshipped_age.map(Span::ms),
            };
            node.response(admin.set_bounds(request).await)?;
            ("each region follows when it receives the change: see `holdfast ctl region`\n".to_owned(), json!({}))
        }
    };
    output.print(&text, &document)
}

/// Drains a region and waits until it acts for no home. Exits with 1 if it still does.
async fn drain(
    node: &NodeConnection,
    output: Output,
    RegionArgs { region, signed }: RegionArgs,
    wait: Span,
) -> Result<Exit, CommandError> {
    let request = v1::DrainRegionRequest { signature: Some(signed.signature()?), region: region.clone() };
    node.response(node.admin().drain_region(request).await)?;
    let until = clock::monotonic().plus(Duration::from_millis(wait.ms()));
    let left = loop {
        let regions = node.response(node.admin().regions(v1::RegionsRequest {}).await)?.regions;
        let left = regions.iter().find(|one| one.name == region).map_or(0, |one| one.acts.max(one.changing));
        if left == 0 || clock::monotonic() >= until {
            break left;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let text = match left {
        0 => format!(
            "region {region} acts for no home, and takes none over until `holdfast ctl region add {region}` returns it \
             to service\n"
        ),
        _ => format!(
            "region {region} still acts for homes in {left} partitions: `holdfast ctl homes` shows them. They move \
             when their preferred region is reachable, and no older epoch is in doubt\n"
        ),
    };
    output.print(&text, &json!({ "region": region, "left": left }))?;
    Ok(if left == 0 { Exit::Ok } else { Exit::Failed })
}

/// The next steps after a region was added.
fn added_text(region: &str, is_new: bool, to_restart: &[u64]) -> String {
    let first = match to_restart {
        [] => String::new(),
        nodes => format!(
            "the cluster had a single region until now: first restart its nodes, one after another: {}\n",
            list(nodes)
        ),
    };
    match is_new {
        true => format!(
            "{first}region {region} is registered: make its nodes with `holdfast setup add`, or start them with \
             --region {region}, and --join with the addresses of any nodes\n"
        ),
        false => format!("{first}region {region} serves\n"),
    }
}

fn list(nodes: &[u64]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

const fn failover_mode(is_manual: bool) -> &'static str {
    if is_manual { "manual" } else { "automatic" }
}

/// Formats the limits of replication on one line.
fn bounds_text(bounds: &v1::Bounds) -> String {
    format!(
        "a home lease lasts {}. At most {} changes of a home in a partition may be unreplicated, for at most {}\n",
        Span::from_ms(bounds.home_lease_ms.into()),
        bounds.max_unshipped_changes,
        Span::from_ms(bounds.max_unshipped_age_ms)
    )
}

fn state_name(region: &v1::RegionStatus) -> &'static str {
    match region.state() {
        v1::RegionState::Serves if !region.missing_ids.is_empty() => "comes",
        v1::RegionState::Serves if region.witness => "votes",
        v1::RegionState::Serves => "serves",
        v1::RegionState::Drains => "drains",
        v1::RegionState::Removed => "removed",
        v1::RegionState::Unspecified => "unknown",
    }
}

/// What a region is configured to do, or why it does not.
fn state_text(region: &v1::RegionStatus, status: &v1::StatusResponse) -> String {
    match (state_name(region), health::condition(status, &region.name)) {
        (state, None | Some("answers")) => state.to_owned(),
        ("serves" | "votes", Some(condition)) => condition.to_owned(),
        (state, Some(condition)) => format!("{state}, {condition}"),
    }
}

fn document(response: &v1::RegionsResponse, status: &v1::StatusResponse) -> serde_json::Value {
    let region = |region: &v1::RegionStatus| {
        json!({
            "name": region.name,
            "state": state_name(region),
            "condition": health::condition(status, &region.name),
            "witness": region.witness,
            "nodes": region.node_ids,
            "voters": region.voter_ids,
            "missing": region.missing_ids,
            "acts": region.acts,
            "changing": region.changing,
        })
    };
    let bounds = response.bounds;
    json!({
        "regions": response.regions.iter().map(region).collect::<Vec<_>>(),
        "health": health::document(status),
        "failover": failover_mode(response.manual_failover),
        "home_lease_ms": bounds.map(|bounds| bounds.home_lease_ms),
        "max_unshipped_changes": bounds.map(|bounds| bounds.max_unshipped_changes),
        "max_unshipped_age_ms": bounds.map(|bounds| bounds.max_unshipped_age_ms),
    })
}

fn text(response: &v1::RegionsResponse, status: &v1::StatusResponse) -> String {
    let list = |nodes: &[u64]| if nodes.is_empty() { "-".to_owned() } else { list(nodes) };
    let rows = response.regions.iter().map(|region| {
        [
            region.name.clone(),
            state_text(region, status),
            list(&region.node_ids),
            list(&region.voter_ids),
            list(&region.missing_ids),
            region.acts.to_string(),
        ]
    });
    let regions = match response.regions.is_empty() {
        true => "the cluster has a single region, which acts for every home\n".to_owned(),
        false => output::table(["region", "state", "nodes", "voters", "missing", "acts for"], rows),
    };
    let bounds = response.bounds.as_ref().map(bounds_text).unwrap_or_default();
    let manual = if response.manual_failover { MANUAL_FAILOVER_NOTE } else { "" };
    format!("{regions}{bounds}{manual}\n{}{}", health::summary(status), health::findings(status))
}
