//! The permission that each gRPC method and each HTTP path needs. With `auth = "require"`, a request that has no row
//! here reaches no handler.

use std::sync::LazyLock;

use holdfast_client::proto::v1;
use holdfast_client::proto::v1::session_call::Call;

use self::Rule::{Needs, OnKey, Public};
use crate::rules::cluster_config::access::Permission::{
    self, BackUp, Discover, FinishGrant, ListConflicts, Operate, ReadPolicies, Recover, UseKeys, View,
};
use crate::rules::cluster_config::losses::RECONCILE_CLIENT;

/// Who may call a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// Every caller, also without credentials.
    Public,
    /// Callers with this permission.
    Needs(Permission),
    /// Callers with this permission for the tenant in the message, which the handler passes to
    /// [`Caller::authorize`](super::Caller::authorize).
    OnKey(Permission),
}

const TABLE: &[(&str, Rule)] = &[
    ("/holdfast.v1.Reservations/Reserve", OnKey(v1::ReserveRequest::PERMISSION)),
    ("/holdfast.v1.Reservations/End", OnKey(v1::EndRequest::PERMISSION)),
    ("/holdfast.v1.Reservations/Withdraw", OnKey(v1::ReserveRequest::PERMISSION)),
    ("/holdfast.v1.Reservations/Complete", OnKey(v1::CompleteRequest::PERMISSION)),
    ("/holdfast.v1.Reservations/Release", OnKey(v1::ReleaseRequest::PERMISSION)),
    ("/holdfast.v1.Reservations/Extend", OnKey(v1::ExtendRequest::PERMISSION)),
    ("/holdfast.v1.Reservations/Checkpoint", OnKey(v1::CheckpointRequest::PERMISSION)),
    ("/holdfast.v1.Reservations/Keep", OnKey(v1::KeepRequest::PERMISSION)),
    ("/holdfast.v1.Reservations/Lookup", OnKey(v1::LookupRequest::PERMISSION)),
    ("/holdfast.v1.Reservations/Peek", OnKey(v1::ReserveRequest::PERMISSION)),
    ("/holdfast.v1.Reservations/Claim", OnKey(v1::ClaimRequest::PERMISSION)),
    ("/holdfast.v1.Reservations/Resolve", OnKey(v1::ResolveRequest::PERMISSION)),
    // Each call in a session is authorized like the method of its name.
    ("/holdfast.v1.Reservations/Session", Needs(FinishGrant)),
    ("/holdfast.v1.Reservations/Epochs", Needs(Discover)),
    ("/holdfast.v1.Reservations/Topology", Needs(Discover)),
    ("/holdfast.v1.Queries/ListKeys", OnKey(v1::ListKeysRequest::PERMISSION)),
    ("/holdfast.v1.Queries/WatchKeys", OnKey(v1::WatchKeysRequest::PERMISSION)),
    ("/holdfast.v1.Queries/GetContract", OnKey(v1::GetContractRequest::PERMISSION)),
    // Counts of tenants that are not the caller's are stored without a tenant.
    ("/holdfast.v1.Traffic/ReportTraffic", Needs(UseKeys)),
    ("/holdfast.v1.Admin/GetPolicies", Needs(ReadPolicies)),
    ("/holdfast.v1.Admin/Conflicts", Needs(ListConflicts)),
    ("/holdfast.v1.Admin/WatchConflicts", Needs(ListConflicts)),
    ("/holdfast.v1.Admin/TakeConflict", Needs(Recover)),
    ("/holdfast.v1.Admin/CloseConflict", Needs(Recover)),
    ("/holdfast.v1.Admin/Status", Needs(View)),
    ("/holdfast.v1.Admin/Members", Needs(View)),
    ("/holdfast.v1.Admin/ListRevisions", Needs(View)),
    ("/holdfast.v1.Admin/ListTenants", Needs(View)),
    ("/holdfast.v1.Admin/Audit", Needs(View)),
    ("/holdfast.v1.Admin/Homes", Needs(View)),
    ("/holdfast.v1.Admin/Streams", Needs(View)),
    ("/holdfast.v1.Admin/KeysInDoubt", Needs(View)),
    ("/holdfast.v1.Admin/Regions", Needs(View)),
    ("/holdfast.v1.Admin/Upgrade", Needs(View)),
    ("/holdfast.v1.Admin/RotateClusterKey", Needs(Operate)),
    ("/holdfast.v1.Admin/AcceptClock", Needs(Operate)),
    ("/holdfast.v1.Admin/AcceptLoss", Needs(Operate)),
    ("/holdfast.v1.Admin/ChangeMembers", Needs(Operate)),
    ("/holdfast.v1.Admin/TransferLeadership", Needs(Operate)),
    ("/holdfast.v1.Admin/Snapshot", Needs(Operate)),
    ("/holdfast.v1.Admin/ApplyPolicies", Needs(Operate)),
    ("/holdfast.v1.Admin/CreateTenant", Needs(Operate)),
    ("/holdfast.v1.Admin/SummarizeKeys", Needs(Operate)),
    ("/holdfast.v1.Admin/ScanKeys", Needs(Operate)),
    ("/holdfast.v1.Admin/ChangeTenant", Needs(Operate)),
    ("/holdfast.v1.Admin/MoveTenant", Needs(Operate)),
    ("/holdfast.v1.Admin/DeclareLost", Needs(Operate)),
    ("/holdfast.v1.Admin/AddRegion", Needs(Operate)),
    ("/holdfast.v1.Admin/DrainRegion", Needs(Operate)),
    ("/holdfast.v1.Admin/RemoveRegion", Needs(Operate)),
    ("/holdfast.v1.Admin/SetFailover", Needs(Operate)),
    ("/holdfast.v1.Admin/EnableRegistration", Needs(Operate)),
    ("/holdfast.v1.Admin/SetBounds", Needs(Operate)),
    ("/holdfast.v1.Admin/MoveHome", Needs(Operate)),
    ("/holdfast.v1.Admin/SetHomeConsistency", Needs(Operate)),
    ("/holdfast.v1.Admin/NoteDrill", Needs(Operate)),
    ("/holdfast.v1.Admin/FinishUpgrade", Needs(Operate)),
    ("/holdfast.v1.Admin/Backup", Needs(BackUp)),
    ("/holdfast.v1.Admin/BackupChanges", Needs(BackUp)),
    ("/holdfast.v1.Admin/AnnounceBackup", Needs(BackUp)),
    ("/holdfast.v1.Admin/ConfirmBackup", Needs(BackUp)),
    ("/holdfast.v1.Credentials/CreateCredential", Needs(Operate)),
    ("/holdfast.v1.Credentials/RevokeCredential", Needs(Operate)),
    ("/holdfast.v1.Credentials/ListCredentials", Needs(View)),
    ("/holdfast.v1.DataProtection/Erase", Needs(Operate)),
    ("/holdfast.v1.DataProtection/RotateDataKeys", Needs(Operate)),
    ("/holdfast.v1.DataProtection/ProtectionStatus", Needs(View)),
    ("/holdfast.v1.DataProtection/ListErasures", Needs(View)),
    ("/holdfast.v1.Governance/GetReport", Needs(View)),
    ("/holdfast.v1.Governance/SignReview", Needs(Operate)),
    ("/grpc.health.v1.Health/Check", Public),
    ("/grpc.health.v1.Health/Watch", Public),
    ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", Public),
    ("/v1/session", Needs(FinishGrant)),
    ("/v1/reserve", OnKey(v1::ReserveRequest::PERMISSION)),
    ("/v1/end", OnKey(v1::EndRequest::PERMISSION)),
    ("/v1/withdraw", OnKey(v1::ReserveRequest::PERMISSION)),
    ("/v1/complete", OnKey(v1::CompleteRequest::PERMISSION)),
    ("/v1/release", OnKey(v1::ReleaseRequest::PERMISSION)),
    ("/v1/extend", OnKey(v1::ExtendRequest::PERMISSION)),
    ("/v1/checkpoint", OnKey(v1::CheckpointRequest::PERMISSION)),
    ("/v1/keep", OnKey(v1::KeepRequest::PERMISSION)),
    ("/v1/peek", OnKey(v1::ReserveRequest::PERMISSION)),
    ("/v1/claim", OnKey(v1::ClaimRequest::PERMISSION)),
    ("/v1/resolve", OnKey(v1::ResolveRequest::PERMISSION)),
    ("/v1/keys/{tenant}/{key}", OnKey(v1::LookupRequest::PERMISSION)),
    ("/v1/keys/{tenant}", OnKey(v1::ListKeysRequest::PERMISSION)),
    ("/v1/watch", OnKey(v1::WatchKeysRequest::PERMISSION)),
    ("/v1/contract", OnKey(v1::GetContractRequest::PERMISSION)),
    ("/v1/traffic", Needs(UseKeys)),
    ("/v1/conflicts", Needs(ListConflicts)),
    ("/v1/conflicts/take", Needs(Recover)),
    ("/v1/conflicts/close", Needs(Recover)),
    ("/v1/epochs", Needs(Discover)),
    ("/v1/topology", Needs(Discover)),
    ("/v1/status", Needs(View)),
    ("/metrics", Needs(View)),
    ("/v1/admin/rotate-cluster-key", Needs(Operate)),
    ("/v1/admin/accept-clock", Needs(Operate)),
    ("/healthz", Public),
    ("/openapi.json", Public),
    ("/errors", Public),
    ("/errors/{code}", Public),
    // The console checks its viewers itself, because they may have a session in place of a token.
    ("/console", Public),
    ("/console/", Public),
    ("/console/{*page}", Public),
];

/// A request on a key of a tenant.
pub(in crate::serving::api) trait KeyRequest {
    /// What the caller needs: the same in gRPC, in a session and in HTTP.
    const PERMISSION: Permission;

    /// What the request asks for.
    fn attempt(&self) -> Attempt<'_>;
}

/// What a caller asks for. The texts are not validated yet.
#[derive(Clone, Copy, Debug)]
pub(in crate::serving::api) struct Attempt<'a> {
    pub(in crate::serving::api) permission: Permission,
    pub(in crate::serving::api) tenant: Option<&'a str>,
    /// Only a Reserve and a Peek have one.
    pub(in crate::serving::api) client_version: Option<&'a str>,
}

macro_rules! key_requests {
    ($($request:ident needs $permission:ident $(with $version:ident)?;)*) => {
        $(impl KeyRequest for v1::$request {
            const PERMISSION: Permission = $permission;

            fn attempt(&self) -> Attempt<'_> {
                Attempt { tenant: Some(&self.tenant), $(client_version: Some(&self.$version),)? ..Attempt::new($permission) }
            }
        })*
    };
}

key_requests! {
    ReserveRequest needs UseKeys with client_version;
    LookupRequest needs UseKeys;
    EndRequest needs FinishGrant;
    CompleteRequest needs FinishGrant;
    ReleaseRequest needs FinishGrant;
    ExtendRequest needs FinishGrant;
    CheckpointRequest needs FinishGrant;
    ClaimRequest needs Recover;
    ResolveRequest needs Operate;
    ListKeysRequest needs UseKeys;
    WatchKeysRequest needs UseKeys;
    GetContractRequest needs UseKeys;
}

impl KeyRequest for v1::KeepRequest {
    const PERMISSION: Permission = UseKeys;

    fn attempt(&self) -> Attempt<'_> {
        let tenant = self.reserve.as_ref().map_or("", |reserve| &reserve.tenant);
        Attempt { tenant: Some(tenant), ..Attempt::new(UseKeys) }
    }
}

impl<'a> From<&'a Call> for Attempt<'a> {
    fn from(call: &'a Call) -> Self {
        match call {
            Call::Reserve(request) | Call::Peek(request) | Call::Withdraw(request) => request.attempt(),
            Call::End(request) => request.attempt(),
            Call::Lookup(request) => request.attempt(),
            Call::Complete(request) => request.attempt(),
            Call::Release(request) => request.attempt(),
            Call::Extend(request) => request.attempt(),
            Call::Checkpoint(request) => request.attempt(),
            Call::Keep(request) => request.attempt(),
            Call::Claim(request) => request.attempt(),
            Call::Resolve(request) => request.attempt(),
        }
    }
}

impl Attempt<'_> {
    /// An attempt that names no tenant.
    pub(in crate::serving::api) const fn new(permission: Permission) -> Self {
        Self { permission, tenant: None, client_version: None }
    }

    /// Whether a closed cluster refuses it after this check, with an outcome that callers retry. The head of a request does
    /// not show whether it is a Reserve, so it waits for the check of its message.
    pub(super) fn is_refused_later(&self) -> bool {
        let is_of_caller = |version: &str| !version.starts_with(RECONCILE_CLIENT);
        self.permission == UseKeys && (self.tenant.is_none() || self.client_version.is_some_and(is_of_caller))
    }
}

/// The rule for a request's path, matched by the library that also finds its handler.
pub(super) fn rule(path: &str) -> Option<Rule> {
    static RULES: LazyLock<matchit::Router<Rule>> = LazyLock::new(|| {
        let mut rules = matchit::Router::new();
        for (path, rule) in TABLE {
            rules.insert(*path, *rule).expect("each path of the table is valid and has one row");
        }
        rules
    });
    RULES.at(path).ok().map(|found| *found.value)
}
