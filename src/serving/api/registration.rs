//! The API of registration: switches tenants to it, and shows whose keys still have a fixed home.

use holdfast_client::proto::v1;

use super::config::{commit_change, default_deadline, required_signature};
use super::decode;
use super::error::ApiError;
use super::grpc::Services;
use crate::rules::cluster_config::command::ConfigChange;

/// Switches one tenant, or all without a home, and waits a moment for the homes to follow.
pub(super) async fn enable(
    services: &Services,
    request: v1::EnableRegistrationRequest,
) -> Result<v1::EnableRegistrationResponse, ApiError> {
    let signature = required_signature(request.signature)?;
    let tenant = (!request.tenant.is_empty()).then(|| decode::tenant(&request.tenant)).transpose()?;
    let region = services.router.region();
    services.router.catch_up_config(default_deadline()).await?;
    commit_change(services, signature, ConfigChange::EnableRegistration { tenant }).await?;
    // The change is done, so a node that cannot catch up reports what it has.
    let _applied = services.router.catch_up_config(default_deadline()).await;
    let pending = region.homes().wait_for_registration().await;
    Ok(v1::EnableRegistrationResponse { pending: u32::try_from(pending).unwrap_or(u32::MAX) })
}

/// Whose new untagged keys would be in doubt if a region were lost now, as this node has applied it.
pub(crate) fn exposure(services: &Services) -> Option<v1::Exposure> {
    let region = services.router.region();
    let exposure = Some(region.homes().exposure()).filter(|exposure| exposure.includes(None))?;
    let targets = region.homes().exposed_endpoints(&exposure);
    let endpoints_unknown = targets.is_none();
    let endpoints = targets.into_iter().flatten().map(|target| v1::ExposedEndpoint {
        tenant: target.tenant.map(|tenant| tenant.to_string()).unwrap_or_default(),
        endpoint: target.pattern.to_string(),
    });
    Some(v1::Exposure {
        tenants_without_home: exposure.without_home,
        tenants: exposure.tenants().map(ToString::to_string).collect(),
        critical_endpoints: endpoints.collect(),
        endpoints_unknown,
    })
}
