//! The gRPC service for operators: status, members, policies, tenants, homes, regions, conflicts, backups.

use holdfast_client::proto::v1;
use holdfast_client::proto::v1::admin_server::Admin;
use tonic::{Request, Response};

use super::access::{Caller, signed};
use super::backup;
use super::config;
use super::conflicts;
use super::decode;
use super::doubt;
use super::encode;
use super::error::{ApiError, Code};
use super::grpc::{GrpcResult, Services};
use super::health;
use super::queries;
use super::regions;
use super::registration;
use super::status;
use super::upgrade;
use crate::base::ids::PartitionId;
use crate::base::time::LogTime;
use crate::reports::governance::exercises::drill_target;
use crate::router::cluster::ChangeError;
use crate::router::membership_changes::Member;
use crate::rules::cluster_config::audit::AuditAction;
use crate::rules::cluster_config::positions::PositionOrigin;

#[tonic::async_trait]
impl Admin for Services {
    async fn status(&self, request: Request<v1::StatusRequest>) -> GrpcResult<v1::StatusResponse> {
        Ok(Response::new(status::respond(self.router.region(), self.max_envelope_body_bytes as u64, request.get_ref())))
    }

    async fn rotate_cluster_key(
        &self,
        request: Request<v1::RotateClusterKeyRequest>,
    ) -> GrpcResult<v1::RotateClusterKeyResponse> {
        let v1::RotateClusterKeyRequest { signature, end_running } = signed(request);
        let signature = config::optional_signature(signature)?;
        let key_id = self.router.rotate_cluster_key(signature, end_running).await.map_err(ApiError::from)?;
        Ok(Response::new(v1::RotateClusterKeyResponse { key_id }))
    }

    async fn accept_clock(&self, request: Request<v1::AcceptClockRequest>) -> GrpcResult<v1::AcceptClockResponse> {
        let signature = config::optional_signature(signed(request).signature)?;
        let log_times = self.router.accept_clock(&signature).await.map_err(ApiError::from)?;
        let log_time_unix_ms = log_times.into_iter().map(LogTime::unix_ms).collect();
        Ok(Response::new(v1::AcceptClockResponse { log_time_unix_ms }))
    }

    async fn members(&self, _request: Request<v1::MembersRequest>) -> GrpcResult<v1::MembersResponse> {
        let partitions = u32::from(self.router.region().partition_count().get().get());
        let members = self.cluster.members().await.into_iter().map(member).collect();
        Ok(Response::new(v1::MembersResponse { members, partitions }))
    }

    async fn change_members(
        &self,
        request: Request<v1::ChangeMembersRequest>,
    ) -> GrpcResult<v1::ChangeMembersResponse> {
        let request = signed(request);
        let signature = config::optional_signature(request.signature.clone())?;
        let some = |node_id: u64| (node_id > 0).then_some(node_id);
        let changed = self.cluster.change_voters(some(request.promote_node_id), some(request.remove_node_id)).await;
        if let Err(refused @ (ChangeError::Refused(_) | ChangeError::NotLeader { .. })) = changed {
            return Err(ApiError::from(refused).into());
        }
        let described = |what: &str, node_id| some(node_id).map(|node_id| format!("{what} node {node_id}"));
        let parts = [described("promoted", request.promote_node_id), described("removed", request.remove_node_id)];
        let target = parts.into_iter().flatten().collect::<Vec<_>>().join(", ");
        // Written to the audit log even if only a part of the change may be done. The call does not fail if that write
        // fails.
        if let Err(error) = config::write_audit_entry(self, signature, AuditAction::ChangeMembers, target).await {
            tracing::warn!(%error, "cannot write a membership change to the audit log");
        }
        changed.map_err(ApiError::from)?;
        Ok(Response::new(v1::ChangeMembersResponse {}))
    }

    async fn transfer_leadership(
        &self,
        request: Request<v1::TransferLeadershipRequest>,
    ) -> GrpcResult<v1::TransferLeadershipResponse> {
        let request = request.into_inner();
        let partition = partition(request.partition)?;
        let moved = self.cluster.transfer(partition, request.to_node_id).await.map_err(ApiError::from)?;
        let partitions = moved.into_iter().map(|partition| u32::from(partition.0)).collect();
        Ok(Response::new(v1::TransferLeadershipResponse { partitions }))
    }

    async fn snapshot(&self, request: Request<v1::SnapshotRequest>) -> GrpcResult<v1::SnapshotResponse> {
        let partition = partition(request.into_inner().partition)?;
        let taken = self.cluster.snapshot(partition).await.map_err(ApiError::from)?;
        let snapshots = taken
            .into_iter()
            .map(|(partition, index)| v1::GroupSnapshot { partition: u32::from(partition.0), index })
            .collect();
        Ok(Response::new(v1::SnapshotResponse { snapshots }))
    }

    async fn apply_policies(
        &self,
        request: Request<v1::ApplyPoliciesRequest>,
    ) -> GrpcResult<v1::ApplyPoliciesResponse> {
        Ok(Response::new(config::apply(self, signed(request)).await?))
    }

    async fn get_policies(&self, request: Request<v1::GetPoliciesRequest>) -> GrpcResult<v1::GetPoliciesResponse> {
        Ok(Response::new(config::policies(self, &Caller::of(request.extensions()), request.into_inner()).await?))
    }

    async fn list_revisions(
        &self,
        request: Request<v1::ListRevisionsRequest>,
    ) -> GrpcResult<v1::ListRevisionsResponse> {
        Ok(Response::new(config::revisions(self, request.into_inner()).await?))
    }

    async fn create_tenant(&self, request: Request<v1::CreateTenantRequest>) -> GrpcResult<v1::TenantResponse> {
        Ok(Response::new(config::create_tenant(self, signed(request)).await?))
    }

    async fn change_tenant(&self, request: Request<v1::ChangeTenantRequest>) -> GrpcResult<v1::TenantResponse> {
        Ok(Response::new(config::change_tenant(self, signed(request)).await?))
    }

    async fn move_tenant(&self, request: Request<v1::MoveTenantRequest>) -> GrpcResult<v1::TenantResponse> {
        Ok(Response::new(config::move_tenant(self, signed(request)).await?))
    }

    async fn list_tenants(&self, request: Request<v1::ListTenantsRequest>) -> GrpcResult<v1::ListTenantsResponse> {
        Ok(Response::new(config::tenants(self, request.into_inner()).await?))
    }

    async fn audit(&self, request: Request<v1::AuditRequest>) -> GrpcResult<v1::AuditResponse> {
        Ok(Response::new(config::audit(self, request.into_inner())?))
    }

    async fn homes(&self, _request: Request<v1::HomesRequest>) -> GrpcResult<v1::HomesResponse> {
        let homes: Vec<_> = self.router.region().homes().statuses().into_iter().map(encode::home).collect();
        let remote_leases = health::remote_leases(self.router.region(), &homes);
        Ok(Response::new(v1::HomesResponse { homes, exposure: registration::exposure(self), remote_leases }))
    }

    async fn streams(&self, _request: Request<v1::StreamsRequest>) -> GrpcResult<v1::StreamsResponse> {
        let streams = self.router.region().homes().stream_statuses().map_err(ApiError::from)?;
        Ok(Response::new(encode::streams(streams)))
    }

    async fn conflicts(&self, request: Request<v1::ConflictsRequest>) -> GrpcResult<v1::ConflictsResponse> {
        Ok(Response::new(conflicts::list(&self.router, &Caller::of(request.extensions()), request.into_inner()).await?))
    }

    async fn watch_conflicts(
        &self,
        request: Request<v1::WatchConflictsRequest>,
    ) -> GrpcResult<v1::WatchConflictsResponse> {
        Ok(Response::new(
            conflicts::watch(&self.router, &Caller::of(request.extensions()), request.into_inner()).await?,
        ))
    }

    async fn take_conflict(&self, request: Request<v1::TakeConflictRequest>) -> GrpcResult<v1::TakeConflictResponse> {
        conflicts::take(&self.router, &Caller::of(request.extensions()), request.into_inner()).await?;
        Ok(Response::new(v1::TakeConflictResponse {}))
    }

    async fn close_conflict(
        &self,
        request: Request<v1::CloseConflictRequest>,
    ) -> GrpcResult<v1::CloseConflictResponse> {
        conflicts::close(&self.router, &Caller::of(request.extensions()), request.into_inner()).await?;
        Ok(Response::new(v1::CloseConflictResponse {}))
    }

    async fn set_home_consistency(
        &self,
        request: Request<v1::SetHomeConsistencyRequest>,
    ) -> GrpcResult<v1::SetHomeConsistencyResponse> {
        let v1::SetHomeConsistencyRequest { signature, home, global } = signed(request);
        config::set_home_consistency(self, signature, &home, global).await?;
        Ok(Response::new(v1::SetHomeConsistencyResponse {}))
    }

    async fn move_home(&self, request: Request<v1::MoveHomeRequest>) -> GrpcResult<v1::MoveHomeResponse> {
        let v1::MoveHomeRequest { signature, home, region } = signed(request);
        config::move_home(self, signature, (&home, &region)).await?;
        Ok(Response::new(v1::MoveHomeResponse {}))
    }

    type ScanKeysStream = tonic::codegen::BoxStream<v1::ScanKeysResponse>;

    async fn scan_keys(&self, request: Request<v1::ScanKeysRequest>) -> GrpcResult<Self::ScanKeysStream> {
        Ok(Response::new(queries::scan_keys(&self.router, request.into_inner()).await?))
    }

    async fn summarize_keys(
        &self,
        request: Request<v1::SummarizeKeysRequest>,
    ) -> GrpcResult<v1::SummarizeKeysResponse> {
        Ok(Response::new(queries::summarize_keys(&self.router, request.into_inner()).await?))
    }

    async fn keys_in_doubt(&self, request: Request<v1::KeysInDoubtRequest>) -> GrpcResult<v1::KeysInDoubtResponse> {
        Ok(Response::new(doubt::list(&self.router, &request.get_ref().after).await?))
    }

    async fn declare_lost(&self, request: Request<v1::DeclareLostRequest>) -> GrpcResult<v1::DeclareLostResponse> {
        let v1::DeclareLostRequest { signature, region } = signed(request);
        Ok(Response::new(config::declare_lost(self, signature, &region).await?))
    }

    async fn note_drill(&self, request: Request<v1::NoteDrillRequest>) -> GrpcResult<v1::NoteDrillResponse> {
        let v1::NoteDrillRequest { signature, tenant, verdict } = signed(request);
        let (signature, tenant) = (config::required_signature(signature)?, decode::tenant(&tenant)?);
        let target = drill_target(tenant.as_str(), &decode::verdict(verdict)?);
        config::write_audit_entry(self, signature, AuditAction::Drill, target).await?;
        Ok(Response::new(v1::NoteDrillResponse {}))
    }

    async fn upgrade(&self, _request: Request<v1::UpgradeRequest>) -> GrpcResult<v1::UpgradeResponse> {
        Ok(Response::new(upgrade::show(self).await))
    }

    async fn finish_upgrade(&self, request: Request<v1::FinishUpgradeRequest>) -> GrpcResult<v1::UpgradeResponse> {
        Ok(Response::new(upgrade::finish(self, signed(request).signature).await?))
    }

    async fn regions(&self, _request: Request<v1::RegionsRequest>) -> GrpcResult<v1::RegionsResponse> {
        Ok(Response::new(regions::list(self)))
    }

    async fn add_region(&self, request: Request<v1::AddRegionRequest>) -> GrpcResult<v1::AddRegionResponse> {
        let start_anew_ids = regions::add(self, signed(request)).await?;
        Ok(Response::new(v1::AddRegionResponse { start_anew_ids }))
    }

    async fn drain_region(&self, request: Request<v1::DrainRegionRequest>) -> GrpcResult<v1::DrainRegionResponse> {
        let v1::DrainRegionRequest { signature, region } = signed(request);
        regions::drain(self, signature, &region).await?;
        Ok(Response::new(v1::DrainRegionResponse {}))
    }

    async fn remove_region(&self, request: Request<v1::RemoveRegionRequest>) -> GrpcResult<v1::RemoveRegionResponse> {
        let v1::RemoveRegionRequest { signature, region } = signed(request);
        regions::remove(self, signature, &region).await?;
        Ok(Response::new(v1::RemoveRegionResponse {}))
    }

    async fn accept_loss(&self, request: Request<v1::AcceptLossRequest>) -> GrpcResult<v1::AcceptLossResponse> {
        Ok(Response::new(super::losses::accept(self, signed(request)).await?))
    }

    async fn set_failover(&self, request: Request<v1::SetFailoverRequest>) -> GrpcResult<v1::SetFailoverResponse> {
        let v1::SetFailoverRequest { signature, manual } = signed(request);
        regions::set_failover(self, signature, manual).await?;
        Ok(Response::new(v1::SetFailoverResponse {}))
    }

    async fn set_bounds(&self, request: Request<v1::SetBoundsRequest>) -> GrpcResult<v1::SetBoundsResponse> {
        regions::set_bounds(self, signed(request)).await?;
        Ok(Response::new(v1::SetBoundsResponse {}))
    }

    async fn enable_registration(
        &self,
        request: Request<v1::EnableRegistrationRequest>,
    ) -> GrpcResult<v1::EnableRegistrationResponse> {
        Ok(Response::new(registration::enable(self, signed(request)).await?))
    }

    type BackupStream = backup::BackupStream;

    async fn backup(&self, request: Request<v1::BackupRequest>) -> GrpcResult<Self::BackupStream> {
        Ok(Response::new(backup::start(self, &Caller::of(request.extensions()), request.get_ref(), None).await?))
    }

    type BackupChangesStream = backup::BackupStream;

    async fn backup_changes(&self, request: Request<v1::BackupChangesRequest>) -> GrpcResult<Self::BackupStream> {
        let caller = Caller::of(request.extensions());
        let v1::BackupChangesRequest { backup, known_tables } = request.into_inner();
        Ok(Response::new(backup::start(self, &caller, &backup.unwrap_or_default(), Some(known_tables)).await?))
    }

    async fn announce_backup(&self, _: Request<v1::AnnounceBackupRequest>) -> GrpcResult<v1::AnnounceBackupResponse> {
        self.router.region().backups().announce().await.map_err(ApiError::from)?;
        Ok(Response::new(v1::AnnounceBackupResponse {}))
    }

    async fn confirm_backup(
        &self,
        request: Request<v1::ConfirmBackupRequest>,
    ) -> GrpcResult<v1::ConfirmBackupResponse> {
        if let Some(origin) = request.get_ref().loss_at_origin {
            self.router.region().backups().report_loss(PositionOrigin(origin));
        }
        self.router.region().backups().confirm(request.get_ref().created_unix_ms).await.map_err(ApiError::from)?;
        Ok(Response::new(v1::ConfirmBackupResponse {}))
    }
}

fn partition(number: Option<u32>) -> Result<Option<PartitionId>, ApiError> {
    let parse = |number: u32| {
        u16::try_from(number).map(PartitionId).map_err(|_| ApiError::Input {
            code: Code::InputInvalid,
            field: "partition",
            detail: format!("there is no partition {number}: see `holdfast ctl status`"),
        })
    };
    number.map(parse).transpose()
}

fn member(member: Member) -> v1::Member {
    v1::Member {
        node_id: member.node_id,
        api: member.api,
        peer: member.peer,
        voter_of: member.voter_of,
        learner_of: member.learner_of,
        leader_of: member.leader_of,
        behind: member.behind,
        reachable: member.reachable,
    }
}
