//! `holdfast ctl tenant move`: makes a second cluster the secondary of a tenant, and exchanges the roles once it has all
//! keys (ADR 0040). The steps are ordered so that the command can be interrupted and run again.

use anyhow::anyhow;
use holdfast_client::proto::v1;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::{TenantArgs, key_comparison};
use crate::base::ids::{EndpointName, TenantId};
use crate::cli::client::{AccessArgs, Address, NodeConnection, RESPONSE_TIMEOUT, TargetAccessArgs, error_code};
use crate::cli::ctl::policy::fetched_policies::FetchedPolicies;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::Output;
use crate::rules::policy::diff;

/// Flags of `holdfast ctl tenant move`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
No data is copied. For one retention, the gateways write each key to both clusters:

  1. holdfast ctl tenant move shop --to https://10.1.0.1:7400 --reason 'ticket 812'
  2. Add move_id and move_to to the settings of all gateways.
  3. After the longest retention, run the first command with --finish.
  4. Give the gateways only the new cluster.

A step that comes too early is refused. See docs/guides/several-clusters.md.")]
pub(in crate::cli::ctl) struct Move {
    #[command(flatten)]
    named: TenantArgs,

    /// Address of a node of the new cluster
    #[arg(long, value_name = "URL")]
    to: Address,

    /// Hand the tenant over if the new cluster has all of its keys; otherwise list some that it lacks, and exit with 1
    #[arg(long)]
    finish: bool,

    #[command(flatten)]
    access: TargetAccessArgs,
}

/// One of the two clusters, as it was when the command began.
struct Cluster<'a> {
    node: NodeConnection,
    id: String,
    name: &'a TenantId,
    signature: &'a v1::Signature,
    /// `None` if the tenant is not registered there.
    tenant: Option<v1::Tenant>,
}

/// The role of a cluster in the move with one other cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Primary,
    Secondary,
}

/// Runs the command.
pub(super) async fn run(node: &NodeConnection, output: Output, flags: Move) -> Result<Exit, CommandError> {
    let Move { named: TenantArgs { tenant, signed }, to, finish: is_finish, access } = flags;
    let signature = signed.signature()?;
    // The new cluster is read first. A command in the other direction that has already changed it has then also read
    // the old cluster before this one does, so that the change of the old cluster by this command stops it.
    let new = async {
        let node = NodeConnection::open(&to, &AccessArgs::from(access).load()?, RESPONSE_TIMEOUT).await?;
        Cluster::read(node, &tenant, &signature).await
    };
    let new = new.await.map_err(|failed| in_context(failed, "the new cluster (its flags begin with --to)"))?;
    let old = Cluster::read(node.clone(), &tenant, &signature).await?;
    if old.id == new.id {
        return Err(CommandError::usage(anyhow!(
            "both nodes have the cluster_id {}: set --to to a cluster with another one",
            old.id
        )));
    }
    let has_moved = old.role_with(&new) == Some(Role::Secondary) && new.role_with(&old) == Some(Role::Primary);
    if !has_moved {
        check_policies(&old, &new).await?;
        match is_finish {
            true => finish(&old, &new).await?,
            false => begin(&old, &new).await?,
        }
    }
    let id = move_id(&old.id, &new.id);
    let finished = has_moved || is_finish;
    let text = match finished {
        true => {
            format!("tenant {tenant} has moved to cluster {}\nNext, give its gateways only that cluster.\n", new.id)
        }
        false => format!(
            "tenant {tenant} is moving to cluster {}\nNext, give all of its gateways move_id = {id} and move_to. \
             After the longest retention, run this command with --finish.\n",
            new.id
        ),
    };
    output.print(
        &text,
        &json!({ "tenant": tenant.as_str(), "from": old.id, "to": new.id, "move_id": id, "finished": finished }),
    )
}

/// Makes a secondary the primary without asking the other cluster.
pub(super) async fn force_primary(
    node: &NodeConnection,
    named: TenantArgs,
) -> Result<Option<v1::Tenant>, CommandError> {
    let signature = named.signed.signature()?;
    let cluster = Cluster::read(node.clone(), &named.tenant, &signature).await?;
    let Some(part) = &cluster.registered()?.last_move else {
        return Err(CommandError::usage(anyhow!("tenant {} was never moved: omit --accept-duplicates", named.tenant)));
    };
    cluster.reopen().await?;
    cluster.set_role(Role::Primary, &part.other_cluster).await
}

async fn begin(old: &Cluster<'_>, new: &Cluster<'_>) -> Result<(), CommandError> {
    let name = old.name;
    let known = old.registered()?;
    if let Some(v1::TenantMove { primary: false, other_cluster, .. }) = &known.last_move {
        return Err(anyhow!(
            "this cluster may lack keys of tenant {name}, because of its move with cluster {other_cluster}: complete \
             that one with --finish, or move the tenant from there"
        )
        .into());
    }
    if old.role_with(new) == Some(Role::Primary) && new.role_with(old) == Some(Role::Secondary) {
        // New revisions would stop a running --finish.
        return new.reopen().await;
    }
    match &new.tenant {
        None => new.create(known.limits).await?,
        Some(there) if there.keys > 0 && !there.closed && there.last_move.as_ref().is_none_or(|part| part.primary) => {
            return Err(anyhow!(
                "tenant {name} has keys in the new cluster, and the move would stop their callers: if there are none \
                 any more, run `holdfast ctl tenant close {name}` there, and begin again"
            )
            .into());
        }
        Some(_) => {}
    }
    new.set_role(Role::Secondary, &old.id).await?;
    new.reopen().await?;
    old.set_role(Role::Primary, &new.id).await.map(drop)
}

async fn finish(old: &Cluster<'_>, new: &Cluster<'_>) -> Result<(), CommandError> {
    let name = old.name;
    if old.role_with(new).is_none() || new.role_with(old) != Some(Role::Secondary) {
        return Err(anyhow!("tenant {name} is not moving to that cluster: run this command without --finish").into());
    }
    // The first comparison stops no caller. The second finds what was granted in the old cluster alone meanwhile.
    let compared = key_comparison::compare(&old.node, &new.node, name, None).await?;
    old.set_role(Role::Secondary, &new.id).await?;
    let handover = async {
        key_comparison::wait_for_other_regions(&old.node).await?;
        key_comparison::compare(&old.node, &new.node, name, Some(compared)).await?;
        new.set_role(Role::Primary, &old.id).await.map(drop)
    };
    handover.await.map_err(|failed| {
        in_context(
            failed,
            "callers without move_to may get no grants until a --finish has succeeded, in either direction",
        )
    })
}

/// Refuses if an endpoint that has keys would get less protection in the new cluster.
async fn check_policies(old: &Cluster<'_>, new: &Cluster<'_>) -> Result<(), CommandError> {
    let before = FetchedPolicies::fetch(&old.node, None).await?.set;
    let after = FetchedPolicies::fetch(&new.node, None).await?.set;
    for endpoint in old.registered()?.endpoints.iter().flat_map(|usage| EndpointName::parse(&usage.endpoint)) {
        let [before, after] = [&before, &after].map(|set| set.effective(Some(old.name), &endpoint).complete);
        let weaker = diff::shortened(&before.contract, &after.contract);
        if !weaker.is_empty() {
            let fields = weaker.join(", ");
            return Err(anyhow!(
                "the new cluster promises less for {endpoint} ({fields}): apply the same policies there"
            )
            .into());
        }
    }
    Ok(())
}

/// The same in both directions, so that a move can be turned back without a change of the callers.
fn move_id(one: &str, other: &str) -> u32 {
    let digest: [u8; 32] = Sha256::digest(format!("{}\n{}", one.min(other), one.max(other))).into();
    let [a, b, c, d, ..] = digest;
    u32::from_be_bytes([a, b, c, d])
}

fn in_context(failed: CommandError, context: &'static str) -> CommandError {
    CommandError { error: failed.error.context(context), ..failed }
}

impl<'a> Cluster<'a> {
    async fn read(
        node: NodeConnection,
        name: &'a TenantId,
        signature: &'a v1::Signature,
    ) -> Result<Self, CommandError> {
        let id = node.response(node.admin().status(v1::StatusRequest::default()).await)?.cluster_id;
        let tenant = read_tenant(&node, name).await?;
        Ok(Self { node, id, name, signature, tenant })
    }

    fn registered(&self) -> anyhow::Result<&v1::Tenant> {
        let Self { name, node, .. } = self;
        let unknown =
            || anyhow!("the cluster at {} has no tenant {name}: see `holdfast ctl tenant list`", node.address);
        self.tenant.as_ref().ok_or_else(unknown)
    }

    fn role_with(&self, other: &Cluster<'_>) -> Option<Role> {
        let part = self.tenant.as_ref()?.last_move.as_ref().filter(|part| part.other_cluster == other.id)?;
        Some(if part.primary { Role::Primary } else { Role::Secondary })
    }

    async fn create(&self, limits: Option<v1::TenantLimits>) -> Result<(), CommandError> {
        let signature = Some(self.signature.clone());
        let request = v1::CreateTenantRequest { signature, tenant: self.name.to_string(), home: String::new(), limits };
        self.node.response(self.node.admin().create_tenant(request).await).map(drop)
    }

    async fn reopen(&self) -> Result<(), CommandError> {
        let signature = Some(self.signature.clone());
        let request =
            v1::ChangeTenantRequest { signature, tenant: self.name.to_string(), closed: Some(false), limits: None };
        self.node.response(self.node.admin().change_tenant(request).await).map(drop)
    }

    /// Sets the role, unless another command has set one since this one began.
    async fn set_role(&self, role: Role, other: &str) -> Result<Option<v1::Tenant>, CommandError> {
        let last_move = self.tenant.as_ref().and_then(|tenant| tenant.last_move.as_ref());
        let part = Some(v1::TenantMove {
            id: move_id(&self.id, other),
            primary: role == Role::Primary,
            other_cluster: other.to_owned(),
            revision: last_move.map_or(0, |last| last.revision) + 1,
        });
        let signature = Some(self.signature.clone());
        let request = v1::MoveTenantRequest { signature, tenant: self.name.to_string(), part };
        let answer = self.node.admin().move_tenant(request).await;
        if answer.as_ref().is_err_and(|status| status.code() == tonic::Code::Unimplemented) {
            return Err(anyhow!("the node at {} cannot move tenants: upgrade its cluster", self.node.address).into());
        }
        self.node.response(answer)?;
        // This waits until the node has applied the change.
        read_tenant(&self.node, self.name).await
    }
}

async fn read_tenant(node: &NodeConnection, name: &TenantId) -> Result<Option<v1::Tenant>, CommandError> {
    match node.admin().list_tenants(v1::ListTenantsRequest { tenant: name.to_string() }).await {
        Err(status) if error_code(&status) == "tenant-unknown" => Ok(None),
        answer => Ok(node.response(answer)?.tenants.pop()),
    }
}
