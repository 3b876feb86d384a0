//! `holdfast ctl registration`: switches untagged keys from fixed homes to registration, and says whose are left.

use holdfast_client::proto::v1;
use serde_json::json;

use crate::base::humanize;
use crate::base::ids::TenantId;
use crate::cli::client::NodeConnection;
use crate::cli::ctl::actor_args::SignatureArgs;
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output::Output;

/// Commands for registration.
#[derive(Debug, clap::Subcommand)]
pub(super) enum RegistrationCommand {
    /// Register untagged keys with a majority of the regions, so that new ones are granted while a region is lost.
    ///
    /// Each new untagged key then takes one round trip to the nearest majority, from any region. Existing keys stay
    /// where they are. Calls wait once for a few round trips, and none is refused. It cannot be undone. New clusters
    /// register the keys of tenants without a home from the start. Exits with 1 if homes have not followed yet.
    Enable {
        /// A tenant with a home, after the command has run without this flag for all tenants that have none
        #[arg(long, value_name = "NAME", allow_hyphen_values = true, value_parser = |text: &str| TenantId::parse(text))]
        tenant: Option<TenantId>,

        #[command(flatten)]
        signed: SignatureArgs,
    },
}

/// Runs the command.
pub(super) async fn run(
    node: &NodeConnection,
    output: Output,
    RegistrationCommand::Enable { tenant, signed }: RegistrationCommand,
) -> Result<Exit, CommandError> {
    let (signature, name) = (Some(signed.signature()?), tenant.as_ref().map(ToString::to_string));
    let request = v1::EnableRegistrationRequest { signature, tenant: name.clone().unwrap_or_default() };
    let pending = node.response(node.admin().enable_registration(request).await)?.pending;
    let whose = tenant.map_or_else(|| "tenants without a home".to_owned(), |tenant| format!("tenant {tenant}"));
    let text = match pending {
        0 => format!("untagged keys of {whose} are registered, if the cluster has several regions\n"),
        _ => format!(
            "untagged keys of {whose} are being switched: {pending} rows of `holdfast ctl homes` follow once they have \
             no epoch in doubt, and three regions vote\n"
        ),
    };
    output.print(&text, &json!({ "tenant": name, "pending": pending }))?;
    Ok(if pending == 0 { Exit::Ok } else { Exit::Failed })
}

/// The note on tenants whose keys have a fixed home.
pub(super) fn exposure_text(exposure: &v1::Exposure) -> String {
    let without_home = exposure.tenants_without_home.then(|| "all tenants without a home".to_owned());
    let tenants: Vec<String> = without_home.into_iter().chain(exposure.tenants.iter().cloned()).collect();
    let name = |v1::ExposedEndpoint { tenant, endpoint }: &v1::ExposedEndpoint| match tenant.as_str() {
        "" => endpoint.clone(),
        _ => format!("{endpoint} of {tenant}"),
    };
    let endpoints = match exposure.critical_endpoints.iter().map(name).collect::<Vec<_>>().as_slice() {
        [] if exposure.endpoints_unknown => {
            "the node cannot tell yet which critical endpoints would refuse them\n".to_owned()
        }
        [] => String::new(),
        names => format!("these critical endpoints would refuse them: {}\n", humanize::first_of(names)),
    };
    format!(
        "\nif a region were lost now, new untagged keys would be in doubt for {}\n{endpoints}\
         `holdfast ctl registration enable` ends that, with --tenant for each one that has a home\n",
        humanize::first_of(&tenants)
    )
}

/// The same as JSON.
pub(super) fn exposure_document(exposure: &v1::Exposure) -> serde_json::Value {
    let endpoint = |v1::ExposedEndpoint { tenant, endpoint }: &v1::ExposedEndpoint| json!({ "tenant": (!tenant.is_empty()).then_some(tenant), "endpoint": endpoint });
    let endpoints: Vec<_> = exposure.critical_endpoints.iter().map(endpoint).collect();
    json!({
        "tenants_without_home": exposure.tenants_without_home,
        "tenants": exposure.tenants,
        "critical_endpoints": (!exposure.endpoints_unknown).then_some(endpoints),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_that_are_unknown_are_not_shown_as_none() {
        let none = v1::Exposure { tenants_without_home: true, ..v1::Exposure::default() };
        let unknown = v1::Exposure { endpoints_unknown: true, ..none.clone() };
        assert!(!exposure_text(&none).contains("critical") && exposure_text(&unknown).contains("cannot tell"));
        assert_eq!(exposure_document(&none)["critical_endpoints"], json!([]));
        assert_eq!(exposure_document(&unknown)["critical_endpoints"], json!(null));
    }
}
