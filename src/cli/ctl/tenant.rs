//! `holdfast ctl tenant`: manages tenants, with their limits and usage.

mod cluster_move;
mod format;
mod key_comparison;

use holdfast_client::proto::v1;
use serde_json::Value;

use crate::base::ids::{HomeId, TenantId};
use crate::base::limits;
use crate::cli::client::NodeConnection;
use crate::cli::ctl::actor_args::SignatureArgs;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::Output;
use crate::cli::parse;

/// Commands for tenants.
#[derive(Debug, clap::Subcommand)]
pub(super) enum TenantCommand {
    /// Create a tenant, which may have keys from then on
    #[command(after_help = "\
Without a flag for it, there is no such limit. Creating the same tenant again changes nothing.

Examples:
  holdfast ctl tenant create acme --reason 'contract 17'
  holdfast ctl tenant create acme --max-keys 5000000 --max-bytes 10GiB --reason 'contract 17'")]
    Create {
        #[command(flatten)]
        named: TenantArgs,

        /// Rarely needed: a fixed home for its keys. They then take no round trip in that region and two in others, but
        /// while that region is lost, ALL new ones are in doubt. See docs/guides/fixed-homes.md
        #[arg(long, value_name = "HOME", value_parser = |text: &str| HomeId::parse(text))]
        home: Option<HomeId>,

        #[command(flatten)]
        limits: LimitArgs,
    },
    /// Change the limits of a tenant
    #[command(
        visible_alias = "limit",
        after_help = "\
Other limits do not change. A limit below the current usage removes no data: new keys are refused until enough records \
have expired.

Examples:
  holdfast ctl tenant set acme --max-bytes 20GiB --reason 'contract 17b'
  holdfast ctl tenant set acme --no-max-keys --keys-per-second 500 --reason 'ticket 812'"
    )]
    #[command(group = clap::ArgGroup::new("limit").required(true).multiple(true).args([
        "max_keys", "max_bytes", "keys_per_second", "keys_per_second_per_client",
        "no_max_keys", "no_max_bytes", "no_keys_per_second", "no_keys_per_second_per_client",
    ]))]
    Set {
        #[command(flatten)]
        named: TenantArgs,

        #[command(flatten)]
        limits: LimitArgs,

        #[command(flatten)]
        none: NoLimitArgs,
    },
    /// Refuse new keys of a tenant; its existing keys are served as before
    Close(TenantArgs),
    /// Accept new keys of a closed tenant again
    Reopen {
        #[command(flatten)]
        named: TenantArgs,

        /// If the other cluster of a move is lost for good: grant without it. Keys that only it has are executed
        /// again, WITHOUT a flag
        #[arg(long)]
        accept_duplicates: bool,
    },
    /// Move a tenant from this cluster to another one, while it is in use
    Move(cluster_move::Move),
    /// List the tenants, with their limits and usage
    List,
    /// Show a tenant, with its limits, and its usage by endpoint
    Show {
        /// Name of the tenant
        #[arg(value_name = "NAME", allow_hyphen_values = true, value_parser = |text: &str| TenantId::parse(text))]
        tenant: TenantId,
    },
}

/// A tenant, with the actor and the reason of the change.
#[derive(Debug, clap::Args)]
pub(super) struct TenantArgs {
    /// Name of the tenant
    #[arg(value_name = "NAME", allow_hyphen_values = true, value_parser = |text: &str| TenantId::parse(text))]
    tenant: TenantId,

    #[command(flatten)]
    signed: SignatureArgs,
}

/// Limits of a tenant.
#[derive(Debug, Default, clap::Args)]
pub(super) struct LimitArgs {
    /// Maximum number of stored keys
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(limits::QUOTA_KEYS))]
    max_keys: Option<u64>,

    /// Maximum size of its records and responses, such as 10GiB
    #[arg(long, value_name = "SIZE", value_parser = parse::size)]
    max_bytes: Option<u64>,

    /// Maximum number of new keys per second
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(limits::KEYS_PER_SECOND))]
    keys_per_second: Option<u64>,

    /// Maximum number of new keys per second from one client
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(limits::KEYS_PER_SECOND))]
    keys_per_second_per_client: Option<u64>,
}

/// Limits to remove.
#[derive(Debug, Default, clap::Args)]
pub(super) struct NoLimitArgs {
    /// Remove the limit of stored keys
    #[arg(long, conflicts_with = "max_keys")]
    no_max_keys: bool,

    /// Remove the limit of stored bytes
    #[arg(long, conflicts_with = "max_bytes")]
    no_max_bytes: bool,

    /// Remove the limit of new keys per second
    #[arg(long, conflicts_with = "keys_per_second")]
    no_keys_per_second: bool,

    /// Remove the limit of new keys per second from one client
    #[arg(long, conflicts_with = "keys_per_second_per_client")]
    no_keys_per_second_per_client: bool,
}

/// Runs the command.
pub(super) async fn run(node: &NodeConnection, output: Output, tenant: TenantCommand) -> Result<Exit, CommandError> {
    let changed = match tenant {
        TenantCommand::Create { named: TenantArgs { tenant, signed }, home, limits } => {
            let request = v1::CreateTenantRequest {
                signature: Some(signed.signature()?),
                tenant: tenant.to_string(),
                home: home.map(|home| home.to_string()).unwrap_or_default(),
                limits: Some(limits.to_proto()),
            };
            node.response(node.admin().create_tenant(request).await)?.tenant
        }
        TenantCommand::Set { named, limits, none } => {
            let changes = limit_changes(&limits, &none);
            change(node, named, v1::ChangeTenantRequest { limits: Some(changes), ..Default::default() }).await?
        }
        TenantCommand::Close(named) => {
            change(node, named, v1::ChangeTenantRequest { closed: Some(true), ..Default::default() }).await?
        }
        TenantCommand::Move(flags) => return Box::pin(cluster_move::run(node, output, flags)).await,
        TenantCommand::Reopen { named, accept_duplicates: true } => cluster_move::force_primary(node, named).await?,
        TenantCommand::Reopen { named, accept_duplicates: false } => {
            change(node, named, v1::ChangeTenantRequest { closed: Some(false), ..Default::default() }).await?
        }
        TenantCommand::List => {
            let response = node.response(node.admin().list_tenants(v1::ListTenantsRequest::default()).await)?;
            return output.print(&format::list_text(&response), &format::list_document(&response));
        }
        TenantCommand::Show { tenant } => {
            let request = v1::ListTenantsRequest { tenant: tenant.to_string() };
            let tenants = node.response(node.admin().list_tenants(request).await)?.tenants;
            let found = tenants.into_iter().find(|found| found.tenant == tenant.as_str());
            Some(found.ok_or_else(|| anyhow::anyhow!("the node did not return tenant {tenant}: retry"))?)
        }
    };
    match changed {
        Some(tenant) => output.print(&format::text(&tenant), &format::document(&tenant)),
        None => output.print("done; the node has not applied the change yet\n", &Value::Null),
    }
}

/// Sends a change of a tenant, and returns the tenant if the node has applied the change.
async fn change(
    node: &NodeConnection,
    TenantArgs { tenant, signed }: TenantArgs,
    change: v1::ChangeTenantRequest,
) -> Result<Option<v1::Tenant>, CommandError> {
    let request =
        v1::ChangeTenantRequest { signature: Some(signed.signature()?), tenant: tenant.to_string(), ..change };
    Ok(node.response(node.admin().change_tenant(request).await)?.tenant)
}

impl LimitArgs {
    const fn to_proto(&self) -> v1::TenantLimits {
        let Self { max_keys, max_bytes, keys_per_second, keys_per_second_per_client } = *self;
        v1::TenantLimits { max_keys, max_bytes, keys_per_second, keys_per_second_per_client }
    }
}

/// Returns a change for each limit that is given, and none for the others.
fn limit_changes(new: &LimitArgs, none: &NoLimitArgs) -> v1::TenantLimitChanges {
    let one = |most: Option<u64>, none: bool| (none || most.is_some()).then_some(v1::LimitChange { most });
    v1::TenantLimitChanges {
        max_keys: one(new.max_keys, none.no_max_keys),
        max_bytes: one(new.max_bytes, none.no_max_bytes),
        keys_per_second: one(new.keys_per_second, none.no_keys_per_second),
        keys_per_second_per_client: one(new.keys_per_second_per_client, none.no_keys_per_second_per_client),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_named_is_sent() {
        let most = |most| Some(v1::LimitChange { most });
        assert_eq!(limit_changes(&LimitArgs::default(), &NoLimitArgs::default()), v1::TenantLimitChanges::default());
        let new = LimitArgs { max_bytes: Some(20), ..LimitArgs::default() };
        let none = NoLimitArgs { no_max_keys: true, ..NoLimitArgs::default() };
        let expected = v1::TenantLimitChanges {
            max_keys: most(None),
            max_bytes: most(Some(20)),
            ..v1::TenantLimitChanges::default()
        };
        assert_eq!(limit_changes(&new, &none), expected);
        let new = LimitArgs { keys_per_second: Some(30), ..LimitArgs::default() };
        let none = NoLimitArgs { no_keys_per_second_per_client: true, ..NoLimitArgs::default() };
        let expected = v1::TenantLimitChanges {
            keys_per_second: most(Some(30)),
            keys_per_second_per_client: most(None),
            ..v1::TenantLimitChanges::default()
        };
        assert_eq!(limit_changes(&new, &none), expected);
    }
}
