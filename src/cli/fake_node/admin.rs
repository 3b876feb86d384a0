//! The operators' API of the fake node, with fixed answers.

use holdfast_client::proto::v1;
use holdfast_client::proto::v1::admin_server::Admin;
use tonic::{Request, Response, Status};

use super::{Fault, RpcResult};

pub(super) struct FakeAdmin {
    pub(super) fault: Fault,
}

fn revision(number: u32) -> v1::Revision {
    v1::Revision {
        revision: number,
        made_at_unix_ms: 1_790_000_000_000 + u64::from(number) * 1_000,
        actor: "ada".to_owned(),
        reason: "ticket 812".to_owned(),
        policies: vec!["charges".to_owned()],
    }
}

/// Refuses a change without an actor or a reason, as a node does.
fn require_signature(signature: Option<&v1::Signature>) -> Result<(), Status> {
    match signature.is_some_and(|signature| !signature.actor.is_empty() && !signature.reason.is_empty()) {
        true => Ok(()),
        false => Err(Status::invalid_argument("the actor or the reason is missing")),
    }
}

fn example_tenant() -> v1::Tenant {
    let endpoint = v1::EndpointUsage { endpoint: "POST /v1/charges".to_owned(), keys: 12, bytes: 34_567 };
    v1::Tenant {
        registered: false,
        tenant: "acme".to_owned(),
        home: "eu".to_owned(),
        made_at_unix_ms: 1_790_000_000_000,
        closed: false,
        last_move: None,
        limits: Some(v1::TenantLimits { max_keys: Some(1_000), ..v1::TenantLimits::default() }),
        keys: 12,
        bytes: 34_567,
        endpoints: vec![endpoint],
    }
}

#[tonic::async_trait]
impl Admin for FakeAdmin {
    async fn status(&self, _: Request<v1::StatusRequest>) -> RpcResult<v1::StatusResponse> {
        let state = if self.fault == Fault::None { "serving" } else { "stopped" };
        let group = v1::GroupStatus { state: state.to_owned(), ..v1::GroupStatus::default() };
        let region = "eu".to_owned();
        let new_keys = "granted".to_owned();
        let health = Some(v1::Judgement { well: self.fault == Fault::None, new_keys, ..Default::default() });
        let status =
            v1::StatusResponse { node_id: 1, region, partitions: 2, groups: vec![group], health, ..Default::default() };
        Ok(Response::new(status))
    }

    async fn rotate_cluster_key(
        &self,
        _: Request<v1::RotateClusterKeyRequest>,
    ) -> RpcResult<v1::RotateClusterKeyResponse> {
        Ok(Response::new(v1::RotateClusterKeyResponse { key_id: 2 }))
    }

    async fn accept_clock(&self, _: Request<v1::AcceptClockRequest>) -> RpcResult<v1::AcceptClockResponse> {
        Ok(Response::new(v1::AcceptClockResponse { log_time_unix_ms: vec![1] }))
    }

    async fn apply_policies(&self, request: Request<v1::ApplyPoliciesRequest>) -> RpcResult<v1::ApplyPoliciesResponse> {
        require_signature(request.get_ref().signature.as_ref())?;
        match request.get_ref().expected_revision {
            3 => Ok(Response::new(v1::ApplyPoliciesResponse { revision: 4, following: 2 })),
            _ => Err(Status::failed_precondition("the current revision is 3: compare again")),
        }
    }

    async fn get_policies(&self, request: Request<v1::GetPoliciesRequest>) -> RpcResult<v1::GetPoliciesResponse> {
        let text = "[policy.charges]\nendpoints = [\"POST /v1/charges\"]\nseverity = \"critical\"\nlease = \"20s\"\n";
        let source = v1::PolicySource { name: "payments.toml".to_owned(), text: text.to_owned() };
        // A node with a fault does not have the last revision yet.
        let number = request.get_ref().revision.unwrap_or(if self.fault == Fault::None { 3 } else { 2 });
        if number > 3 {
            return Err(Status::invalid_argument("there is no such revision"));
        }
        Ok(Response::new(v1::GetPoliciesResponse {
            revision: Some(revision(number)),
            sources: vec![source],
            unnamed_severity: "high".to_owned(),
        }))
    }

    async fn list_revisions(&self, request: Request<v1::ListRevisionsRequest>) -> RpcResult<v1::ListRevisionsResponse> {
        // The revisions have two pages.
        let (number, more) = if request.get_ref().before.is_none() { (3, true) } else { (2, false) };
        Ok(Response::new(v1::ListRevisionsResponse { revisions: vec![revision(number)], more }))
    }

    async fn create_tenant(&self, request: Request<v1::CreateTenantRequest>) -> RpcResult<v1::TenantResponse> {
        let v1::CreateTenantRequest { tenant, home, limits, signature } = request.into_inner();
        require_signature(signature.as_ref())?;
        Ok(Response::new(v1::TenantResponse { tenant: Some(v1::Tenant { tenant, home, limits, ..example_tenant() }) }))
    }

    async fn change_tenant(&self, request: Request<v1::ChangeTenantRequest>) -> RpcResult<v1::TenantResponse> {
        let v1::ChangeTenantRequest { tenant, limits, closed, signature } = request.into_inner();
        require_signature(signature.as_ref())?;
        if tenant != "acme" {
            return Err(Status::not_found("there is no such tenant"));
        }
        let closed = closed.unwrap_or_default();
        let (known, changes) = (example_tenant().limits.unwrap_or_default(), limits.unwrap_or_default());
        let one = |known, change: Option<v1::LimitChange>| change.map_or(known, |change| change.most);
        let limits = Some(v1::TenantLimits {
            max_keys: one(known.max_keys, changes.max_keys),
            max_bytes: one(known.max_bytes, changes.max_bytes),
            keys_per_second: one(known.keys_per_second, changes.keys_per_second),
            keys_per_second_per_client: one(known.keys_per_second_per_client, changes.keys_per_second_per_client),
        });
        Ok(Response::new(v1::TenantResponse {
            tenant: Some(v1::Tenant { tenant, closed, limits, ..example_tenant() }),
        }))
    }

    async fn list_tenants(&self, request: Request<v1::ListTenantsRequest>) -> RpcResult<v1::ListTenantsResponse> {
        if !["", "acme"].contains(&request.get_ref().tenant.as_str()) {
            return Err(Status::not_found("there is no such tenant"));
        }
        Ok(Response::new(v1::ListTenantsResponse { tenants: vec![example_tenant()], registered_only: true }))
    }

    async fn audit(&self, request: Request<v1::AuditRequest>) -> RpcResult<v1::AuditResponse> {
        let v1::AuditRequest { partition, from } = request.into_inner();
        let entry = |sequence: u64| v1::AuditEntry {
            partition,
            sequence,
            at_unix_ms: 1_790_000_000_000 + sequence * 1_000 + u64::from(partition) * 10,
            actor: "ada".to_owned(),
            reason: "ticket 812".to_owned(),
            action: "set-policies".to_owned(),
            target: format!("revision {sequence}"),
            detail: "changed charges".to_owned(),
        };
        // There are two partitions and one region.
        if partition > 1 {
            return Ok(Response::new(v1::AuditResponse::default()));
        }
        // Two pages. The last entry is returned only to a caller that continues after a later sequence.
        let (entries, next) = match from {
            0 | 1 => (vec![entry(1)], 2),
            2 => (vec![entry(2)], 0),
            3..90 => (Vec::new(), 0),
            _ => (vec![entry(100)], 0),
        };
        Ok(Response::new(v1::AuditResponse { entries, next }))
    }

    async fn members(&self, _: Request<v1::MembersRequest>) -> RpcResult<v1::MembersResponse> {
        let member = v1::Member { node_id: 1, voter_of: 1, leader_of: 1, reachable: true, ..v1::Member::default() };
        Ok(Response::new(v1::MembersResponse { members: vec![member], partitions: 1 }))
    }

    async fn change_members(&self, request: Request<v1::ChangeMembersRequest>) -> RpcResult<v1::ChangeMembersResponse> {
        match request.get_ref().remove_node_id {
            1 => Err(Status::failed_precondition("node 1 is the only voter of partition 0")),
            _ => Ok(Response::new(v1::ChangeMembersResponse {})),
        }
    }

    async fn transfer_leadership(
        &self,
        _: Request<v1::TransferLeadershipRequest>,
    ) -> RpcResult<v1::TransferLeadershipResponse> {
        Ok(Response::new(v1::TransferLeadershipResponse { partitions: vec![0] }))
    }

    async fn snapshot(&self, _: Request<v1::SnapshotRequest>) -> RpcResult<v1::SnapshotResponse> {
        let taken = v1::GroupSnapshot { partition: 0, index: 7 };
        Ok(Response::new(v1::SnapshotResponse { snapshots: vec![taken] }))
    }

    async fn homes(&self, _: Request<v1::HomesRequest>) -> RpcResult<v1::HomesResponse> {
        let ended_at_unix_ms = 784_111_777_000;
        let ended =
            |epoch, lost| v1::EndedEpoch { epoch, region: "eu".to_owned(), lost, ended_at_unix_ms, global: false };
        let home = |home: &str, partition, ended| v1::HomeStatus {
            home: home.to_owned(),
            partition,
            acting: "us".to_owned(),
            epoch: 3,
            ended,
            ..v1::HomeStatus::default()
        };
        let leased =
            v1::HomeStatus { lease_left_ms: 8_700, unshipped: 12, unshipped_ms: 85, ..home("us", 0, Vec::new()) };
        let changing = v1::HomeStatus { changing: true, ..home("eu", 0, vec![ended(1, true), ended(2, false)]) };
        let homes = vec![leased, changing];
        let refunds = v1::ExposedEndpoint { tenant: "acme".to_owned(), endpoint: "POST /v1/refunds".to_owned() };
        let (tenants, critical_endpoints) = (vec!["acme".to_owned()], vec![refunds]);
        let exposure =
            Some(v1::Exposure { tenants_without_home: true, tenants, critical_endpoints, endpoints_unknown: false });
        Ok(Response::new(v1::HomesResponse { homes, exposure, ..Default::default() }))
    }

    async fn streams(&self, _: Request<v1::StreamsRequest>) -> RpcResult<v1::StreamsResponse> {
        let stream = |epoch, region: &str, written| v1::StreamStatus {
            home: "eu".to_owned(),
            epoch,
            region: region.to_owned(),
            known: 1_200,
            written,
            ..v1::StreamStatus::default()
        };
        let sealed = v1::StreamStatus { sealed: true, ..stream(1, "eu", None) };
        let streams = vec![stream(0, "us", Some(1_200)), sealed, stream(3, "us", Some(1_212))];
        Ok(Response::new(v1::StreamsResponse { streams, more: false }))
    }

    async fn conflicts(&self, request: Request<v1::ConflictsRequest>) -> RpcResult<v1::ConflictsResponse> {
        let v1::ConflictsRequest { partition, after } = request.into_inner();
        let conflict = |id: &str, ran| v1::Conflict {
            id: id.to_owned(),
            tenant: "demo".to_owned(),
            key: "order-1".to_owned(),
            found_at_unix_ms: 784_111_777_000,
            fencing: Some(v1::FencingToken { epoch: 1, sequence: 42 }),
            ran,
            ..v1::Conflict::default()
        };
        // Two pages in the first partition, and no conflicts in the others.
        let (conflicts, more) = match (partition, after) {
            (0, None) => (vec![conflict("0-aa", vec![v1::Envelope { status: 201, ..v1::Envelope::default() }])], true),
            (0, Some(_)) => (vec![v1::Conflict { worker: "ada".to_owned(), ..conflict("0-bb", Vec::new()) }], false),
            _ => (Vec::new(), false),
        };
        Ok(Response::new(v1::ConflictsResponse { conflicts, more }))
    }

    async fn watch_conflicts(&self, _: Request<v1::WatchConflictsRequest>) -> RpcResult<v1::WatchConflictsResponse> {
        Ok(Response::new(v1::WatchConflictsResponse::default()))
    }

    async fn take_conflict(&self, _: Request<v1::TakeConflictRequest>) -> RpcResult<v1::TakeConflictResponse> {
        Ok(Response::new(v1::TakeConflictResponse {}))
    }

    async fn close_conflict(&self, _: Request<v1::CloseConflictRequest>) -> RpcResult<v1::CloseConflictResponse> {
        Ok(Response::new(v1::CloseConflictResponse {}))
    }

    async fn set_home_consistency(
        &self,
        _: Request<v1::SetHomeConsistencyRequest>,
    ) -> RpcResult<v1::SetHomeConsistencyResponse> {
        Ok(Response::new(v1::SetHomeConsistencyResponse {}))
    }

    async fn move_home(&self, _: Request<v1::MoveHomeRequest>) -> RpcResult<v1::MoveHomeResponse> {
        Ok(Response::new(v1::MoveHomeResponse {}))
    }

    async fn move_tenant(&self, _: Request<v1::MoveTenantRequest>) -> RpcResult<v1::TenantResponse> {
        Err(Status::unimplemented("moves are tested with real nodes"))
    }

    type ScanKeysStream = tonic::codegen::BoxStream<v1::ScanKeysResponse>;

    async fn scan_keys(&self, _: Request<v1::ScanKeysRequest>) -> RpcResult<Self::ScanKeysStream> {
        Err(Status::unimplemented("scans are tested with real nodes"))
    }

    async fn summarize_keys(&self, _: Request<v1::SummarizeKeysRequest>) -> RpcResult<v1::SummarizeKeysResponse> {
        Err(Status::unimplemented("moves are tested with real nodes"))
    }

    async fn keys_in_doubt(&self, _: Request<v1::KeysInDoubtRequest>) -> RpcResult<v1::KeysInDoubtResponse> {
        let [tenant, key, endpoint, region] = ["shop", "order-7", "POST /v1/charges", "eu"].map(str::to_owned);
        let keys = vec![v1::KeyInDoubt { tenant, key, endpoint, region, holds: true, ..Default::default() }];
        Ok(Response::new(v1::KeysInDoubtResponse { keys, ..Default::default() }))
    }

    async fn declare_lost(&self, _: Request<v1::DeclareLostRequest>) -> RpcResult<v1::DeclareLostResponse> {
        Ok(Response::new(v1::DeclareLostResponse { epochs: 4 }))
    }

    async fn note_drill(&self, _: Request<v1::NoteDrillRequest>) -> RpcResult<v1::NoteDrillResponse> {
        Err(Status::unimplemented("no test needs it"))
    }

    async fn upgrade(&self, _: Request<v1::UpgradeRequest>) -> RpcResult<v1::UpgradeResponse> {
        let node = |node_id, program: &str, newest_version| v1::NodeVersion {
            node_id,
            region: "eu".to_owned(),
            reachable: true,
            program: program.to_owned(),
            newest_version,
            recorded_version: 16,
        };
        let silent = v1::NodeVersion { node_id: 3, region: "eu".to_owned(), ..v1::NodeVersion::default() };
        let nodes = vec![node(1, "0.10.0", 17), node(2, "0.9.0", 16), silent];
        Ok(Response::new(v1::UpgradeResponse { active_version: 16, newest_version: 17, nodes }))
    }

    async fn finish_upgrade(&self, _: Request<v1::FinishUpgradeRequest>) -> RpcResult<v1::UpgradeResponse> {
        Err(Status::failed_precondition("these nodes do not respond: 3: start them, or remove them from their region"))
    }

    type BackupStream = tonic::codegen::BoxStream<v1::BackupChunk>;

    async fn backup(&self, _: Request<v1::BackupRequest>) -> RpcResult<Self::BackupStream> {
        Err(Status::unimplemented("no test needs it"))
    }

    type BackupChangesStream = Self::BackupStream;

    async fn backup_changes(&self, _: Request<v1::BackupChangesRequest>) -> RpcResult<Self::BackupStream> {
        Err(Status::unimplemented("no test needs it"))
    }

    async fn announce_backup(&self, _: Request<v1::AnnounceBackupRequest>) -> RpcResult<v1::AnnounceBackupResponse> {
        Err(Status::unimplemented("no test needs it"))
    }

    async fn confirm_backup(&self, _: Request<v1::ConfirmBackupRequest>) -> RpcResult<v1::ConfirmBackupResponse> {
        Err(Status::unimplemented("no test needs it"))
    }

    async fn regions(&self, _: Request<v1::RegionsRequest>) -> RpcResult<v1::RegionsResponse> {
        let region = |name: &str, state: v1::RegionState, nodes: [u64; 2], acts| v1::RegionStatus {
            name: name.to_owned(),
            state: state.into(),
            node_ids: nodes.to_vec(),
            voter_ids: nodes.to_vec(),
            acts,
            ..v1::RegionStatus::default()
        };
        let joining = v1::RegionStatus {
            name: "sa".to_owned(),
            state: v1::RegionState::Serves.into(),
            node_ids: vec![7],
            missing_ids: vec![8],
            ..v1::RegionStatus::default()
        };
        let (serves, drains) = (v1::RegionState::Serves, v1::RegionState::Drains);
        let regions = vec![region("ap", drains, [5, 6], 0), region("eu", serves, [1, 2], 8), joining];
        let bounds = v1::Bounds { home_lease_ms: 30_000, max_unshipped_changes: 100_000, max_unshipped_age_ms: 10_000 };
        Ok(Response::new(v1::RegionsResponse { regions, manual_failover: true, bounds: Some(bounds) }))
    }

    async fn add_region(&self, _: Request<v1::AddRegionRequest>) -> RpcResult<v1::AddRegionResponse> {
        Ok(Response::new(v1::AddRegionResponse::default()))
    }

    async fn drain_region(&self, _: Request<v1::DrainRegionRequest>) -> RpcResult<v1::DrainRegionResponse> {
        Ok(Response::new(v1::DrainRegionResponse {}))
    }

    async fn remove_region(&self, request: Request<v1::RemoveRegionRequest>) -> RpcResult<v1::RemoveRegionResponse> {
        match request.get_ref().region.as_str() {
            "ap" => Ok(Response::new(v1::RemoveRegionResponse {})),
            _ => Err(Status::failed_precondition("region eu serves: `holdfast ctl region drain eu` first")),
        }
    }

    async fn accept_loss(&self, request: Request<v1::AcceptLossRequest>) -> RpcResult<v1::AcceptLossResponse> {
        require_signature(request.get_ref().signature.as_ref())?;
        Ok(Response::new(v1::AcceptLossResponse::default()))
    }

    async fn set_failover(&self, request: Request<v1::SetFailoverRequest>) -> RpcResult<v1::SetFailoverResponse> {
        require_signature(request.get_ref().signature.as_ref())?;
        Ok(Response::new(v1::SetFailoverResponse {}))
    }

    async fn enable_registration(
        &self,
        request: Request<v1::EnableRegistrationRequest>,
    ) -> RpcResult<v1::EnableRegistrationResponse> {
        require_signature(request.get_ref().signature.as_ref())?;
        Ok(Response::new(v1::EnableRegistrationResponse {
            pending: if request.get_ref().tenant.is_empty() { 0 } else { 2 },
        }))
    }

    async fn set_bounds(&self, request: Request<v1::SetBoundsRequest>) -> RpcResult<v1::SetBoundsResponse> {
        match request.get_ref().home_lease_ms {
            Some(1_000) => Err(Status::failed_precondition("home_lease_ms may be 9000 to 300000, and not 1000")),
            _ => Ok(Response::new(v1::SetBoundsResponse {})),
        }
    }
}
