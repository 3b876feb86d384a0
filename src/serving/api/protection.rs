//! The gRPC service that erases stored responses, rotates data keys, and shows how far both are.

use holdfast_client::proto::v1;
use holdfast_client::proto::v1::data_protection_server::DataProtection;
use holdfast_client::proto::v1::erase_request::Keys;
use tonic::{Request, Response};

use super::access::signed;
use super::config::{commit_change, default_deadline, required_signature};
use super::decode;
use super::error::{ApiError, Code};
use super::grpc::{GrpcResult, Services};
use crate::base::{clock, platform};
use crate::router::protection::NodeProtection;
use crate::rules::cluster_config::ConfigChange;
use crate::rules::cluster_config::protection::{Cleanup, KeySelection, ProtectionChange, RootKeyId, Stage};

#[tonic::async_trait]
impl DataProtection for Services {
    async fn erase(&self, request: Request<v1::EraseRequest>) -> GrpcResult<v1::EraseResponse> {
        Ok(Response::new(erase(self, signed(request)).await?))
    }

    async fn rotate_data_keys(
        &self,
        request: Request<v1::RotateDataKeysRequest>,
    ) -> GrpcResult<v1::RotateDataKeysResponse> {
        rotate(self, signed(request).signature).await?;
        Ok(Response::new(v1::RotateDataKeysResponse {}))
    }

    async fn protection_status(
        &self,
        _: Request<v1::ProtectionStatusRequest>,
    ) -> GrpcResult<v1::ProtectionStatusResponse> {
        self.router.catch_up_config(default_deadline()).await.map_err(ApiError::from)?;
        let (nodes, config) = (self.cluster.protection_reports().await, self.router.region().cluster_config());
        let protection = &config.protection;
        Ok(Response::new(v1::ProtectionStatusResponse {
            root_key_id: protection.keyring.as_ref().map(|keyring| keyring.root.id.to_string()).unwrap_or_default(),
            cleanups: protection.cleanups.values().map(|cleanup| cleanup_message(cleanup, &nodes)).collect(),
            nodes: nodes.into_iter().map(node_message).collect(),
        }))
    }

    async fn list_erasures(&self, _: Request<v1::ListErasuresRequest>) -> GrpcResult<v1::ListErasuresResponse> {
        let began_unix_ms = clock::wall_unix_ms();
        self.router.catch_up_config(default_deadline()).await.map_err(ApiError::from)?;
        let list = self.router.region().protection().erasures(began_unix_ms).await.map_err(ApiError::from)?;
        Ok(Response::new(v1::ListErasuresResponse { document: format!("{:#}\n", serde_json::json!(list)) }))
    }
}

/// Requests an erasure, also of keys without a record here: a region that is away may have one.
pub(crate) async fn erase(services: &Services, request: v1::EraseRequest) -> Result<v1::EraseResponse, ApiError> {
    let (signature, tenant) = (required_signature(request.signature)?, decode::tenant(&request.tenant)?);
    let keys = match request.keys {
        Some(Keys::Key(key)) => {
            let named = decode::lookup(&v1::LookupRequest { tenant: request.tenant, key })?.0;
            KeySelection { tenant, selector: named.key.as_str().into() }
        }
        Some(Keys::Scope(scope)) if !scope.is_empty() => KeySelection::of_scope(tenant, &scope),
        Some(Keys::AllKeys(true)) => KeySelection::of_scope(tenant, ""),
        Some(Keys::Scope(_) | Keys::AllKeys(false)) | None => {
            let detail = "nothing is selected: name a key or a scope, or select all keys".to_owned();
            return Err(ApiError::Input { code: Code::InputInvalid, field: "keys", detail });
        }
    };
    let router = services.router.clone();
    router.require_tenant(&keys.tenant, default_deadline()).await?;
    router.catch_up_config(default_deadline()).await?;
    router.catch_up().await?;
    let erase = ProtectionChange::Erase { keys: keys.clone(), at: router.region().protection().latest_time() };
    commit_change(services, signature, ConfigChange::Protection(erase)).await?;
    let subject = keys.to_string();
    let found = platform::run_blocking(move || router.region().protection().has_records(&keys)).await;
    Ok(v1::EraseResponse { subject, found: found.unwrap_or(true) })
}

async fn rotate(services: &Services, signature: Option<v1::Signature>) -> Result<(), ApiError> {
    let (signature, protection) = (required_signature(signature)?, services.router.region().protection());
    services.router.catch_up_config(default_deadline()).await?;
    // Only the coordinator changes the root key, once all nodes have it.
    let keeps_root = protection.active_root_key() == protection.root_keys().first();
    let change = protection.rotation()?.filter(|_| keeps_root).ok_or_else(|| {
        let why = "encryption is off, or the nodes are changing their root key: see `holdfast ctl data status`";
        ApiError::ChangeRefused(why.to_owned())
    })?;
    commit_change(services, signature, ConfigChange::Protection(ProtectionChange::Keys(change))).await
}

fn cleanup_message(cleanup: &Cleanup, nodes: &[NodeProtection]) -> v1::Cleanup {
    let waiting = || nodes.iter().filter(|node| !cleanup.is_passed_by(node.progress()));
    let last_scrub = || waiting().try_fold(0, |last, node| Some(node.report?.next_scrub_at_unix_ms.max(last)));
    v1::Cleanup {
        subject: cleanup.erases.as_ref().map_or_else(|| "new data keys".to_owned(), ToString::to_string),
        requested_at_unix_ms: cleanup.requested_at.unix_ms(),
        stage: cleanup.stage.as_str().to_owned(),
        waiting_for_node_ids: waiting().map(|node| node.node_id).collect(),
        done_at_unix_ms: match cleanup.stage {
            Stage::Rewriting | Stage::Verifying => 0,
            Stage::Scrubbing => last_scrub().unwrap_or_default(),
            Stage::Done => cleanup.round,
        },
    }
}

fn node_message(NodeProtection { node_id, region, report }: NodeProtection) -> v1::NodeProtection {
    let (reachable, report) = (report.is_some(), report.unwrap_or_default());
    v1::NodeProtection {
        node_id,
        region,
        reachable,
        root_key_id: report.root_key_id.map(|id| RootKeyId(id).to_string()).unwrap_or_default(),
        scrubbed_at_unix_ms: report.scrubbed_at_unix_ms,
        next_scrub_at_unix_ms: report.next_scrub_at_unix_ms,
    }
}
