//! `holdfast ctl token`: creates, lists and revokes credentials. A token is generated here, and only its SHA-256 is sent.

use anyhow::{Context as _, anyhow};
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::create_credential_request::Proof;
use rand::TryRng as _;
use serde_json::{Value, json};

use crate::base::clock;
use crate::base::ids::Digest;
use crate::base::time::Span;
use crate::cli::client::NodeConnection;
use crate::cli::ctl::actor_args::OptionalSignatureArgs;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::{self, Output};
use crate::rules::cluster_config::access::Role;
use crate::rules::cluster_config::credentials::format_token;

/// Commands for credentials.
#[derive(Debug, clap::Subcommand)]
pub(super) enum TokenCommand {
    /// Create an access token and print it. It cannot be shown again
    #[command(after_help = "\
Stdout has only the token. The first operator connects through the socket in a node's data directory.

Examples:
  holdfast ctl token create shop --role service --tenant acme --expires 90d > shop.token
  holdfast ctl --address unix:/var/lib/holdfast/admin.sock token create ada --role operator > ada.token")]
    Create {
        #[command(flatten)]
        credential: CredentialArgs,

        /// Lifetime of the token, at most 400d
        #[arg(long, value_name = "DURATION", default_value = "90d")]
        expires: Span,
    },
    /// Give a role to callers whose client certificate or JWT has a name. They need no access token
    #[command(after_help = "\
Examples:
  holdfast ctl token bind shop --certificate-name spiffe://example.org/shop --role service --tenant acme
  holdfast ctl token bind cart --issuer k8s --subject system:serviceaccount:shop:cart --role service --tenant acme
  holdfast ctl token bind on-call --issuer company --group payments-sre --role operator")]
    Bind {
        #[command(flatten)]
        credential: CredentialArgs,

        #[command(flatten)]
        bound: BoundNameArgs,

        /// How long the name has the role, at most 400d. Without it, until it is revoked
        #[arg(long, value_name = "DURATION")]
        expires: Option<Span>,
    },
    /// List the tokens and bound names, with their roles
    List,
    /// Revoke a token, or the role of a bound name, also in open sessions
    Revoke {
        /// Name of the credential
        name: String,

        #[command(flatten)]
        signed: OptionalSignatureArgs,
    },
}

/// A new credential.
#[derive(Debug, clap::Args)]
pub(super) struct CredentialArgs {
    /// Name of the credential, by which the audit log names its holder
    name: String,

    /// service (its tenants' keys), worker (also claims and conflicts), viewer (status and lists, no responses), backup (only backups), or operator
    #[arg(long)]
    role: Role,

    /// A tenant whose keys a service or a worker may use. Can be repeated
    #[arg(long = "tenant", value_name = "NAME", value_delimiter = ',')]
    tenants: Vec<String>,

    /// Allow the keys of every tenant, as a gateway for many tenants needs it
    #[arg(long, conflicts_with = "tenants")]
    all_tenants: bool,

    #[command(flatten)]
    signed: OptionalSignatureArgs,
}

/// The name that gets a role.
#[derive(Debug, clap::Args)]
pub(super) struct BoundNameArgs {
    /// A DNS or URI name among the certificate's subject alternative names
    #[arg(long, value_name = "NAME")]
    certificate_name: Option<String>,

    /// The issuer of the JWTs, by its name in the issuers file of the nodes
    #[arg(long, value_name = "NAME")]
    issuer: Option<String>,

    /// The subject of the JWTs
    #[arg(long, value_name = "NAME")]
    subject: Option<String>,

    /// A group in the JWTs
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
}

impl BoundNameArgs {
    fn into_proof(self) -> Result<Proof, CommandError> {
        match (self.certificate_name, self.issuer, self.subject, self.group) {
            (Some(name), None, None, None) => Ok(Proof::CertificateName(name)),
            (None, Some(issuer), Some(name), None) => Ok(Proof::Subject(v1::IssuedName { issuer, name })),
            (None, Some(issuer), None, Some(name)) => Ok(Proof::Group(v1::IssuedName { issuer, name })),
            _ => Err(CommandError::usage(anyhow!(
                "set either --certificate-name, or --issuer with --subject or --group"
            ))),
        }
    }
}

/// Runs the command.
pub(super) async fn run(node: &NodeConnection, output: Output, command: TokenCommand) -> Result<Exit, CommandError> {
    match command {
        TokenCommand::Create { credential, expires } => {
            let mut random = [0; 32];
            rand::rngs::SysRng.try_fill_bytes(&mut random).context("the system provides no random bytes")?;
            let token = format_token(&random);
            let proof = Proof::TokenSha256(Digest::of(token.as_bytes()).0.to_vec().into());
            let created = create(node, credential, proof, Some(expires)).await?;
            output::emit_stderr(&format!(
                "created {}, which expires {}: the token is not shown again",
                created.name,
                expiry(&created)
            ));
            output::make_stdout_private();
            output.print(&format!("{token}\n"), &output::merge_json(document(&created), json!({ "token": token })))
        }
        TokenCommand::Bind { credential, bound, expires } => {
            let created = create(node, credential, bound.into_proof()?, expires).await?;
            output.print(&table(std::slice::from_ref(&created)), &document(&created))
        }
        TokenCommand::List => {
            let all = list(node).await?;
            output.print(&table(&all), &json!({ "credentials": all.iter().map(document).collect::<Vec<_>>() }))
        }
        TokenCommand::Revoke { name, signed } => {
            let request = v1::RevokeCredentialRequest { signature: Some(signed.signature()), name: name.clone() };
            node.response(node.credentials_api().revoke_credential(request).await)?;
            output.print(&format!("revoked {name}\n"), &json!({ "revoked": name }))
        }
    }
}

async fn create(
    node: &NodeConnection,
    credential: CredentialArgs,
    proof: Proof,
    lifetime: Option<Span>,
) -> Result<v1::Credential, CommandError> {
    let CredentialArgs { name, role, tenants, all_tenants, signed } = credential;
    let request = v1::CreateCredentialRequest {
        signature: Some(signed.signature()),
        name,
        role: role.to_string(),
        tenants: tenants.clone(),
        all_tenants,
        proof: Some(proof),
        lifetime_ms: lifetime.map(Span::ms),
    };
    let created = node.response(node.credentials_api().create_credential(request).await)?;
    if !created.warning.is_empty() {
        output::emit_stderr(&format!("warning: {}", created.warning));
    }
    for tenant in unknown_tenants(node, tenants).await {
        output::emit_stderr(&format!(
            "warning: there is no tenant {tenant}, so calls for it fail: see `holdfast ctl tenant list`"
        ));
    }
    Ok(created.credential.unwrap_or_default())
}

/// Those of the tenants that may have no keys. Empty if that cannot be read: a new token has to be printed in any case.
async fn unknown_tenants(node: &NodeConnection, mut tenants: Vec<String>) -> Vec<String> {
    if tenants.is_empty() {
        return tenants;
    }
    let Ok(known) = node.response(node.admin().list_tenants(v1::ListTenantsRequest::default()).await) else {
        return Vec::new();
    };
    tenants.retain(|name| known.registered_only && known.tenants.iter().all(|one| one.tenant != *name));
    tenants
}

pub(super) async fn list(node: &NodeConnection) -> Result<Vec<v1::Credential>, CommandError> {
    let mut all: Vec<v1::Credential> = Vec::new();
    loop {
        let after = all.last().map(|last| last.name.clone()).unwrap_or_default();
        let page =
            node.response(node.credentials_api().list_credentials(v1::ListCredentialsRequest { after }).await)?;
        all.extend(page.credentials);
        if !page.more {
            return Ok(all);
        }
    }
}

fn expiry(credential: &v1::Credential) -> String {
    match credential.expires_at_unix_ms {
        None => "never".to_owned(),
        Some(at) if at <= clock::wall_unix_ms() => format!("{} (expired)", output::rfc3339(at)),
        Some(at) => output::rfc3339(at),
    }
}

fn table(credentials: &[v1::Credential]) -> String {
    let rows = credentials.iter().map(|one| {
        let tenants = if one.all_tenants { "(all)".to_owned() } else { one.tenants.join(",") };
        let proof = match (&one.subject, &one.group) {
            (Some(subject), _) => format!("subject {} of {}", subject.name, subject.issuer),
            (None, Some(group)) => format!("group {} of {}", group.name, group.issuer),
            (None, None) if one.certificate_name.is_empty() => "token".to_owned(),
            (None, None) => one.certificate_name.clone(),
        };
        [one.name.clone(), one.role.clone(), tenants, proof, expiry(one)]
    });
    output::columns(["name", "role", "tenants", "presents", "expires"], rows)
}

fn document(credential: &v1::Credential) -> Value {
    json!({
        "name": credential.name,
        "role": credential.role,
        "tenants": credential.tenants,
        "all_tenants": credential.all_tenants,
        "certificate_name": Some(&credential.certificate_name).filter(|name| !name.is_empty()),
        "issuer": credential.subject.as_ref().or(credential.group.as_ref()).map(|issued| &issued.issuer),
        "subject": credential.subject.as_ref().map(|subject| &subject.name),
        "group": credential.group.as_ref().map(|group| &group.name),
        "expires_at_unix_ms": credential.expires_at_unix_ms,
    })
}
