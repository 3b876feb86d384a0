//! `holdfast ctl`: commands for operators, which query or change a running node, or check files.

mod accept_loss;
pub(in crate::cli) mod actor_args;
pub(in crate::cli) mod audit;
mod backup;
mod cluster;
pub(in crate::cli) mod conflicts;
mod data;
mod doubt;
mod groups;
mod health;
mod homes;
mod key;
mod key_list;
mod members;
mod plan;
pub(in crate::cli) mod policy;
pub(in crate::cli) mod record_format;
mod redeliver;
mod regions;
mod registration;
mod resolve;
mod resolve_all;
mod status;
mod streams;
mod tenant;
#[cfg(test)]
mod tests;
mod token;
mod upgrade;

use std::time::Duration;

use anyhow::Context as _;

use crate::cli::client::{CommonArgs, NodeConnection, RESPONSE_TIMEOUT};
use crate::cli::exit::{CommandError, Exit};

use actor_args::OptionalSignatureArgs;

/// Time limit for a change of all partitions. The node's own limit is shorter.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);

/// Flags of `holdfast ctl`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  holdfast ctl status
  holdfast ctl members
  holdfast ctl members replace 2 --with 4
  holdfast ctl key show demo order-1
  holdfast ctl key show demo order-1 --output json | jq .record.state
  holdfast ctl policy lint payments.toml
  holdfast ctl policy apply payments.toml --reason 'refunds are required, ticket 812'
  holdfast ctl tenant create acme --max-keys 5000000 --reason 'contract 17'
  holdfast ctl audit --since 1d
  holdfast ctl home move eu --to us --reason 'maintenance in eu, ticket 77'
  holdfast ctl backup > holdfast.tar
  holdfast ctl plan capacity --file payments.toml
  holdfast ctl --address http://10.0.0.7:7400 status
  holdfast ctl --address https://10.0.0.7:7400 --tls-ca ca.pem --token-file operator.token status
  holdfast ctl --address unix:/var/lib/holdfast/admin.sock status")]
pub(crate) struct Ctl {
    #[command(flatten)]
    asking: CommonArgs,

    #[command(subcommand)]
    command: CtlCommand,
}

#[derive(Debug, clap::Subcommand)]
enum CtlCommand {
    #[command(flatten)]
    Ask(NodeCommand),
    /// Check, explain, compare, apply and show policies
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Create, limit, close, move and show tenants
    #[command(subcommand)]
    Tenant(tenant::TenantCommand),
    /// Write a backup of a running node to a bucket, a folder or stdout
    Backup(backup::Backup),
    /// Plan the capacity of a region
    #[command(subcommand)]
    Plan(plan::PlanCommand),
}

#[derive(Debug, clap::Subcommand)]
enum NodeCommand {
    /// Show the health of the cluster as a node sees it, and its partitions; exits with 1 if new keys are refused there, different root keys prevent encryption, or it has a stopped partition, a clock jump, a full disk, forgotten log entries or an expired certificate
    Status(status::Status),
    /// Show or list keys, or resolve those whose outcome is unknown
    #[command(subcommand)]
    Key(KeySubcommand),
    /// Erase stored responses, and manage their encryption
    #[command(subcommand)]
    Data(data::DataCommand),
    /// Show the nodes of the region, or promote, remove or replace one
    Members(members::Members),
    /// Transfer the leadership of partitions to another voter
    Transfer(groups::Transfer),
    /// Take snapshots of the node's partitions, and purge the log entries that they cover
    Snapshot(groups::Snapshot),
    /// Create a new cluster key, which signs tokens; the previous one stays valid until the next rotation
    RotateClusterKey(cluster::Rotate),
    /// Create, list and revoke access tokens, and give roles to client certificates
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Show the audit log: who decided what, when and why
    Audit(audit::Audit),
    /// Manage log time, which decides when records expire
    #[command(subcommand)]
    Clock(ClockSubcommand),
    /// Show the acting region of each home, and whose keys the loss of a region would stop; exits with 1 while keys are in doubt or a home has no lease
    Homes,
    /// Move a home, or set the consistency of its keys
    #[command(subcommand)]
    Home(homes::HomeCommand),
    /// Show how far the changes of each region are replicated to all others, as the queried node knows it
    Streams,
    /// Count or list the keys that an unreachable region may have granted; exits with 1 until it returns or is declared lost
    Doubt(doubt::Doubt),
    /// Admit callers after a restore, or after the cluster has found that it was started on older data
    AcceptLoss(accept_loss::AcceptLoss),
    /// Show the open conflicts; exits with 1 if there are any.
    ///
    /// A conflict is an execution of a key, certain or possible, beside the one whose response all retries get. A
    /// single-region cluster has none.
    Conflicts,
    /// Take the compensation task of a conflict, or close it
    #[command(subcommand)]
    Conflict(conflicts::ConflictCommand),
    /// Show, add, drain and remove regions, and configure failover
    Region(regions::Regions),
    /// Switch an older cluster, or a tenant with --home, to registration, which is the default
    #[command(subcommand)]
    Registration(registration::RegistrationCommand),
    /// Show which versions of a cluster the nodes know, and activate the newest one
    Upgrade(upgrade::Upgrade),
}

#[derive(Debug, clap::Subcommand)]
enum KeySubcommand {
    /// Show the record of a key; exits with 4 if there is none
    Show(key::KeyArgs),
    /// Show the history of a key, oldest event first; exits with 4 if there is no record
    History(key::KeyArgs),
    /// List the keys of a tenant, by partition and key
    List(key_list::List),
    /// Record the outcome of a key whose outcome is unknown: it was executed, with this response, or it was not
    Resolve(resolve::Resolve),
    /// Record one outcome for all held keys that match an endpoint, a time span and a cause
    ResolveAll(resolve_all::ResolveAll),
    /// Send the kept events of a webhook to their receiver again, once their keys are resolved
    Redeliver(redeliver::Redeliver),
}

#[derive(Debug, clap::Subcommand)]
enum ClockSubcommand {
    /// Let log time follow a clock that is over an hour ahead of it. Check the clock first: records expire by log time
    Accept(OptionalSignatureArgs),
}

/// Runs the command and prints its result.
pub(crate) fn run(ctl: Ctl) -> Result<Exit, CommandError> {
    match ctl.command {
        CtlCommand::Ask(question) => run_on_node(&ctl.asking, question),
        CtlCommand::Policy(policy) => policy::run(&ctl.asking, policy),
        CtlCommand::Tenant(tenant) => {
            let output = ctl.asking.output;
            with_node(&ctl.asking, RESPONSE_TIMEOUT, async move |node| tenant::run(&node, output, tenant).await)
        }
        CtlCommand::Backup(backup) => backup::run(&ctl.asking, &backup),
        CtlCommand::Plan(plan) => plan::run(plan, &ctl.asking),
    }
}

/// Sends the request to the node and prints the response.
fn run_on_node(common: &CommonArgs, question: NodeCommand) -> Result<Exit, CommandError> {
    // All partitions change, and a learner that becomes a voter has to catch up first.
    let is_long = matches!(
        question,
        NodeCommand::Members(_)
            | NodeCommand::Transfer(_)
            | NodeCommand::Snapshot(_)
            | NodeCommand::Home(_)
            | NodeCommand::Region(_)
            | NodeCommand::Registration(_)
    );
    let timeout = if is_long { CHANGE_TIMEOUT } else { RESPONSE_TIMEOUT };
    let output = common.output;
    with_node(common, timeout, async move |node| match question {
        NodeCommand::Status(flags) => status::run(&node, output, flags).await,
        NodeCommand::Members(members) => members::run(&node, output, members).await,
        NodeCommand::Transfer(transfer) => groups::transfer(&node, output, transfer).await,
        NodeCommand::Snapshot(snapshot) => groups::snapshot(&node, output, snapshot).await,
        NodeCommand::Key(KeySubcommand::Show(name)) => key::show(&node, output, name).await,
        NodeCommand::Key(KeySubcommand::History(name)) => key::history(&node, output, name).await,
        NodeCommand::Key(KeySubcommand::List(list)) => key_list::run(&node, output, list).await,
        NodeCommand::Key(KeySubcommand::Resolve(resolve)) => resolve::run(&node, output, resolve).await,
        NodeCommand::Key(KeySubcommand::ResolveAll(flags)) => resolve_all::run(&node, output, flags).await,
        NodeCommand::Key(KeySubcommand::Redeliver(flags)) => redeliver::run(&node, output, flags).await,
        NodeCommand::Data(command) => data::run(&node, output, command).await,
        NodeCommand::RotateClusterKey(rotate) => cluster::rotate(&node, output, rotate).await,
        NodeCommand::Token(token) => token::run(&node, output, token).await,
        NodeCommand::Audit(audit) => audit::run(&node, output, audit).await,
        NodeCommand::Clock(ClockSubcommand::Accept(signed)) => cluster::accept_clock(&node, output, signed).await,
        NodeCommand::Homes => homes::show(&node, output).await,
        NodeCommand::Streams => streams::show(&node, output).await,
        NodeCommand::Doubt(flags) => doubt::show(&node, output, flags).await,
        NodeCommand::AcceptLoss(flags) => accept_loss::run(&node, output, flags).await,
        NodeCommand::Conflicts => conflicts::list(&node, output).await,
        NodeCommand::Conflict(conflict) => conflicts::take_or_close(&node, output, conflict).await,
        NodeCommand::Home(home) => homes::run(&node, output, home).await,
        NodeCommand::Region(regions) => regions::run(&node, output, regions).await,
        NodeCommand::Registration(command) => registration::run(&node, output, command).await,
        NodeCommand::Upgrade(upgrade) => upgrade::run(&node, output, upgrade).await,
    })
}

/// Connects to the node and runs `ask`.
pub(in crate::cli) fn with_node(
    common: &CommonArgs,
    timeout: Duration,
    ask: impl AsyncFnOnce(NodeConnection) -> Result<Exit, CommandError>,
) -> Result<Exit, CommandError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start")?;
    runtime.block_on(async { ask(common.connect(timeout).await?).await })
}
