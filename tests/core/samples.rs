//! Samples of every stored format: with every field set, and the smallest ones.

use bytes::Bytes;
use holdfast::base::ids::{
    CertificateName, ClaimValue, CredentialName, Digest, EndpointName, Epoch, FencingToken, Fingerprint, HomeId,
    IdempotencyKey, IssuerName, Nonce, PartitionId, PolicyName, RecordKey, RegionName, TenantId,
};
use holdfast::base::time::LogTime;
use holdfast::rules::cluster_config;
use holdfast::rules::cluster_config::Signature;
use holdfast::rules::cluster_config::access::Role;
use holdfast::rules::cluster_config::audit::{AuditAction, AuditEntry};
use holdfast::rules::cluster_config::command::{LimitChange, LimitChanges, PolicySource, PolicySummary, TenantLimits};
use holdfast::rules::cluster_config::credentials::{Credential, IssuedName, Proof, TenantScope};
use holdfast::rules::cluster_config::regions::{self, Failover, RegionEntry, RegionState, Regions};
use holdfast::rules::cluster_config::replication_limits::{ReplicationLimitChanges, ReplicationLimits};
use holdfast::rules::cluster_config::state::{Revision, RevisionPolicy, Tenant};
use holdfast::rules::cluster_config::version::ClusterVersion;
use holdfast::rules::reservation::command::{
    ClaimScope, CommandKind, Complete, Doubt, KeyCommand, KeyVerdict, Reserve,
};
use holdfast::rules::reservation::record::{
    Attempt, Checkpoint, EventKind, GrantTerms, HistoryEvent, Homing, OnLapse, Phase, Record, StoredAnswer,
};
use holdfast::storage::codec::batch::{Batch, GlobalOperation, KeyOperation, LogOperation};
use holdfast::storage::codec::pb;
use holdfast::storage::codec::token::Claims;

/// The time of everything here, in milliseconds since the Unix epoch.
pub(crate) const AT: u64 = 1_700_000_000_000;

pub(crate) fn token(sequence: u64) -> FencingToken {
    FencingToken { epoch: Epoch(3), sequence }
}

pub(crate) fn key() -> RecordKey {
    RecordKey { tenant: tenant(), key: IdempotencyKey::parse("order-1").expect("an untagged key") }
}

pub(crate) fn tenant() -> TenantId {
    TenantId::parse("acme").expect("a tenant")
}

pub(crate) fn endpoint() -> EndpointName {
    EndpointName::parse("POST /v1/charges").expect("an endpoint")
}

fn home() -> HomeId {
    HomeId::parse("eu-1").expect("a home")
}

fn digest(fill: u8) -> Digest {
    Digest([fill; 32])
}

fn nonce(fill: u8) -> Nonce {
    Nonce::parse(&[fill; 16]).expect("a nonce")
}

pub(crate) fn request() -> Fingerprint {
    Fingerprint { version: 1, selection: 2, digest: [0xf1; 32].into(), owner: None }
}

pub(crate) fn terms(on_lapse: OnLapse) -> GrantTerms {
    GrantTerms { policy_revision: 7, lease_ms: 30_000, on_lapse, retention_ms: 86_400_000 }
}

pub(crate) fn point() -> Checkpoint {
    Checkpoint::new("charged".into(), b"ch_1".as_slice().into())
}

fn attempt(number: u32, nonce: Option<Nonce>, phase: Phase) -> Attempt {
    Attempt { token: token(u64::from(number) * 10), number, fingerprint: request(), nonce, flagged: number > 1, phase }
}

/// A record with every field, every phase and every event.
pub(crate) fn full_record() -> Record {
    let kinds = [
        EventKind::Granted,
        EventKind::Completed,
        EventKind::Late,
        EventKind::Released,
        EventKind::Extended,
        EventKind::Checkpointed,
        EventKind::Lapsed,
        EventKind::Voided,
        EventKind::Claimed,
        EventKind::Resolved,
        EventKind::Adopted,
    ];
    let completed = |late| Phase::Completed { envelopes: vec![digest(0xe1), digest(0xe2)], late };
    Record {
        endpoint: endpoint(),
        terms: terms(OnLapse::Hold),
        attempts: vec![
            attempt(1, Some(nonce(0x01)), completed(false)),
            attempt(2, None, completed(true)),
            attempt(3, Some(nonce(0x03)), Phase::Lapsed),
            attempt(4, None, Phase::Released),
            attempt(5, Some(nonce(0x05)), Phase::InProgress { lease_ms: 30_000, lease_revision: 2 }),
        ],
        checkpoint: Some(point()),
        answer: Some(StoredAnswer {
            token: token(10),
            envelope: digest(0xe1),
            completed_at: LogTime::from_unix_ms(AT),
            expires_at: LogTime::from_unix_ms(AT + 86_400_000),
            lag_ms: 0,
        }),
        idle_expires_at: Some(LogTime::from_unix_ms(AT + 1)),
        history: kinds
            .into_iter()
            .zip(1..)
            .map(|(kind, place)| HistoryEvent {
                at: LogTime::from_unix_ms(AT + place),
                kind,
                token: token(place),
                detail: if place % 2 == 0 { "ops: checked".into() } else { "".into() },
            })
            .collect(),
        history_dropped: 40,
        position: 51,
        checkpoint_epoch: Epoch::FIRST,
        envelope_bytes: 0,
        answered_elsewhere: false,
        home: None,
        retracted: Vec::new(),
        story: None,
        delivery: None,
    }
}

/// A record with the size of its envelopes, a field that exists since 2026-11-24.
pub(crate) fn counted_record() -> Record {
    Record { envelope_bytes: 4_096, ..minimal_record() }
}

/// A record of a key that another region has answered, which exists since there are several regions.
pub(crate) fn answered_elsewhere() -> Record {
    Record { answered_elsewhere: true, idle_expires_at: Some(LogTime::from_unix_ms(AT)), ..minimal_record() }
}

/// A record that changed in a later epoch, which exists since homes can move.
pub(crate) fn later_record() -> Record {
    Record { checkpoint_epoch: Epoch(7), ..minimal_record() }
}

/// The smallest record: granted, without a nonce.
pub(crate) fn minimal_record() -> Record {
    let terms = GrantTerms { policy_revision: 0, lease_ms: 0, on_lapse: OnLapse::Regrant, retention_ms: 0 };
    let attempt = Attempt {
        token: FencingToken { epoch: Epoch(0), sequence: 0 },
        number: 0,
        fingerprint: Fingerprint { version: 0, selection: 0, digest: [0].into(), owner: None },
        nonce: None,
        flagged: false,
        phase: Phase::InProgress { lease_ms: 0, lease_revision: 0 },
    };
    Record::with_attempts(EndpointName::parse("p").expect("an endpoint"), terms, vec![attempt])
}

fn on_key(kind: CommandKind, envelope: &'static [u8]) -> LogOperation {
    LogOperation::Key(Box::new(KeyOperation {
        key: key(),
        home: home(),
        command: KeyCommand { epoch: Epoch(3), kind },
        envelope: Bytes::from_static(envelope),
        homing: Homing::Implied,
        registration: None,
    }))
}

fn reserve(doubt: Doubt, known: Option<FencingToken>, name: Option<Nonce>) -> LogOperation {
    let reserve = Reserve {
        fingerprint: request(),
        endpoint: endpoint(),
        terms: terms(OnLapse::Regrant),
        nonce: name,
        doubt,
        expected_token: known,
        request: None,
        worker: None,
    };
    on_key(CommandKind::Reserve(Box::new(reserve)), b"")
}

fn complete(name: Option<Nonce>, retention_ms: Option<u64>) -> LogOperation {
    let complete = Complete {
        token: token(10),
        fingerprint: request(),
        endpoint: endpoint(),
        nonce: name,
        terms: terms(OnLapse::Hold),
        envelope: digest(0xe1),
        retention_ms,
        answered_elsewhere: false,
        failure: None,
    };
    on_key(CommandKind::Complete(Box::new(complete)), b"\x01envelope")
}

/// A completion whose proposer knew that of another region.
pub(crate) fn late_complete() -> Batch {
    let mut operation = complete(None, None);
    if let LogOperation::Key(of) = &mut operation
        && let CommandKind::Complete(complete) = &mut of.command.kind
    {
        complete.answered_elsewhere = true;
    }
    Batch { clock_unix_ms: AT, is_dated: false, operations: vec![operation] }
}

/// The entry with which a restored region begins.
pub(crate) fn restored() -> Batch {
    let hides_until = LogTime::from_unix_ms(AT + 86_400_000);
    let open = LogOperation::Open { home: home(), epoch: Epoch(AT / 1_000), incarnation: AT / 1_000, hides_until };
    Batch { clock_unix_ms: 0, is_dated: false, operations: vec![open] }
}

fn resolve(verdict: KeyVerdict, envelope: &'static [u8]) -> LogOperation {
    let kind = CommandKind::Resolve { token: token(10), verdict, actor: "ops".into(), reason: "checked".into() };
    on_key(kind, envelope)
}

/// Claims with the scopes that version 11 of a cluster adds.
pub(crate) fn claims_batch() -> Batch {
    let claim = |scope| on_key(CommandKind::Claim { scope, nonce: None, lease_ms: None, worker: "w".into() }, b"");
    Batch {
        clock_unix_ms: AT,
        is_dated: false,
        operations: vec![claim(ClaimScope::Lapsed), claim(ClaimScope::Unfinished)],
    }
}

/// Every operation, and every command with its optional fields set and not.
pub(crate) fn full_batch() -> Batch {
    Batch {
        clock_unix_ms: AT,
        operations: vec![
            reserve(Doubt::Settled, Some(token(9)), Some(nonce(0x01))),
            reserve(Doubt::Lost, None, None),
            reserve(Doubt::UnsettledFailClosed, None, None),
            reserve(Doubt::UnsettledFailOpen, None, None),
            complete(Some(nonce(0x01)), Some(1_000)),
            complete(None, None),
            on_key(CommandKind::Release { token: token(10) }, b""),
            on_key(CommandKind::Extend { token: token(10), lease_ms: 5_000, cause: None, has_ended: false }, b""),
            on_key(CommandKind::Checkpoint { token: token(10), checkpoint: point() }, b""),
            on_key(
                CommandKind::Claim {
                    scope: ClaimScope::OutcomeUnknown,
                    nonce: Some(nonce(0x02)),
                    lease_ms: Some(50),
                    worker: "worker-1".into(),
                },
                b"",
            ),
            on_key(
                CommandKind::Claim {
                    scope: ClaimScope::OutcomeUnknown,
                    nonce: None,
                    lease_ms: None,
                    worker: "".into(),
                },
                b"",
            ),
            resolve(KeyVerdict::Executed(digest(0xe2)), b"\x01verdict"),
            resolve(KeyVerdict::NotExecuted, b""),
            on_key(CommandKind::Lapse { token: token(10), lease_revision: 4 }, b""),
            on_key(CommandKind::Void { token: token(10) }, b""),
            LogOperation::Sweep { limit: 512, from: LogTime::default(), settled: Vec::new() },
            LogOperation::Tick,
            LogOperation::AcceptClock { up_to_unix_ms: AT + 3_600_001, delays_expiry: false, signature: None },
            LogOperation::Open { home: home(), epoch: Epoch(4), incarnation: 2, hides_until: LogTime::default() },
            LogOperation::RotateClusterKey { key_id: 2, secret: [0x5e; 32], signature: None },
        ],
        is_dated: false,
    }
}

pub(crate) fn full_envelope() -> pb::Envelope {
    let header =
        |name: &str, value: &'static [u8]| pb::Header { name: name.to_owned(), value: Bytes::from_static(value) };
    pb::Envelope {
        status: 201,
        headers: vec![header("content-type", b"application/json"), header("x-bytes", b"\xff\x00")],
        body: Bytes::from_static(b"{\"id\":\"ch_1\"}"),
    }
}

pub(crate) fn full_claims() -> Claims {
    Claims {
        fencing: token(10),
        tenant: tenant(),
        key_hash: [0x4a; 32],
        home: home(),
        region: RegionName::parse("us-2").expect("a region"),
        partition: PartitionId(513),
        fingerprint: request(),
        endpoint: endpoint(),
        policy_revision: 7,
        nonce: Some(nonce(0x01)),
        after_failure: holdfast::rules::ending::AfterFailure::Held,
        is_crowded: false,
    }
}

pub(crate) fn minimal_claims() -> Claims {
    Claims {
        fencing: FencingToken { epoch: Epoch(1), sequence: 1 },
        partition: PartitionId(0),
        policy_revision: 0,
        nonce: None,
        ..full_claims()
    }
}

fn log_id(index: u64) -> pb::LogId {
    pb::LogId { term: 2, node_id: 1, index }
}

fn membership() -> pb::Membership {
    pb::Membership {
        configs: vec![pb::VoterSet { node_ids: vec![1, 2, 3] }, pb::VoterSet { node_ids: vec![1, 2] }],
        nodes: vec![pb::NodeAddress { node_id: 1, address: "127.0.0.1:7400".to_owned(), ..Default::default() }],
    }
}

pub(crate) fn vote() -> pb::Vote {
    pb::Vote { term: 2, node_id: 1, committed: true }
}

/// An entry of each kind: blank, a batch, a membership.
pub(crate) fn entries() -> [pb::Entry; 3] {
    use pb::entry::Payload;
    let batch = holdfast::storage::codec::batch::encode(&Batch {
        clock_unix_ms: AT,
        is_dated: false,
        operations: vec![LogOperation::Tick],
    });
    let entry = |index, payload| pb::Entry { log_id: Some(log_id(index)), payload: Some(payload) };
    [
        entry(4, Payload::Blank(pb::Blank {})),
        entry(5, Payload::Batch(batch)),
        entry(6, Payload::Membership(membership())),
    ]
}

pub(crate) fn group_state() -> pb::GroupState {
    pb::GroupState {
        applied: Some(log_id(6)),
        membership: Some(pb::StoredMembership { log_id: Some(log_id(6)), membership: Some(membership()) }),
        log_time_unix_ms: AT,
        clock_held: true,
        homes: vec![pb::Home {
            name: "eu-1".to_owned(),
            open_epoch: 3,
            incarnation: 2,
            next_position: 52,
            ..pb::Home::default()
        }],
        cluster_keys: vec![pb::ClusterKey {
            key_id: 2,
            secret: Bytes::from_static(&[0x5e; 32]),
            ..pb::ClusterKey::default()
        }],
        accepted_clock_unix_ms: AT + 3_600_001,
        next_audit: 0,
        usage_counted: false,
        unfinished_indexed: false,
        clock_lead_ms: 0,
        spanning: Vec::new(),
        vote_floor: 0,
        clock_jumps: Vec::new(),
        term_starts: Vec::new(),
    }
}

/// The state of a region that was the only one of its cluster.
pub(crate) fn joined_state() -> pb::GroupState {
    let home = pb::Home { name: "eu-1".to_owned(), open_epoch: 2, alone_epoch: 1, ..pb::Home::default() };
    pb::GroupState { homes: vec![home], spanning: membership().nodes, ..group_state() }
}

pub(crate) fn identity() -> pb::Identity {
    pb::Identity {
        cluster_id: "0190b2a4-6e5c-7d10-8a3f-2c4b6d8e0f12".to_owned(),
        node_id: 1,
        partitions: 16,
        region: "eu-1".to_owned(),
        homes: vec!["eu-1".to_owned(), "us-2".to_owned()],
        made: true,
        disk: String::new(),
        founders: Vec::new(),
        registered_tenants: false,
        regions: Vec::new(),
        restored: false,
        restoring: false,
        version: 0,
        configured_node_id: 0,
        log_segments: false,
    }
}

pub(crate) fn signature() -> Signature {
    Signature { actor: "ada".into(), reason: "ticket 812".into() }
}

fn source() -> PolicySource {
    PolicySource { name: "payments.toml".to_owned(), text: "[policy.charges]\n".to_owned() }
}

fn tenant_limits() -> TenantLimits {
    TenantLimits {
        max_keys: Some(1_000),
        max_bytes: Some(1 << 30),
        keys_per_second: Some(50),
        keys_per_second_per_client: Some(5),
    }
}

pub(crate) fn limit_changes() -> LimitChanges {
    LimitChanges { max_keys: LimitChange::Set(5), max_bytes: LimitChange::Clear, ..LimitChanges::default() }
}

/// A batch with the changes of the cluster configuration.
pub(crate) fn control_batch(limits: LimitChanges) -> Batch {
    let (policy, tenant) = (PolicyName::parse("charges"), TenantId::parse("acme").expect("a tenant"));
    let home = HomeId::parse("eu-1").expect("a home");
    let selection = r#"{"headers":[":path","content-type","x-shop"]}"#.to_owned();
    let summary = PolicySummary { name: policy.expect("a policy's name"), digest: digest(0xd1), selection };
    let kinds = [
        cluster_config::ConfigChange::SetPolicies { expected: 3, sources: vec![source()], policies: vec![summary] },
        cluster_config::ConfigChange::CreateTenant { name: tenant.clone(), home: Some(home), limits: tenant_limits() },
        cluster_config::ConfigChange::ChangeTenant { name: tenant, closed: Some(true), limits },
        cluster_config::ConfigChange::Note { action: AuditAction::ChangeMembers, target: "promoted node 4".to_owned() },
    ];
    let signed = |kind| LogOperation::Config(Box::new(cluster_config::ConfigCommand { signature: signature(), kind }));
    let mut operations: Vec<LogOperation> = kinds.into_iter().map(signed).collect();
    operations.push(LogOperation::AcceptClock {
        up_to_unix_ms: AT,
        delays_expiry: false,
        signature: Some(signature()),
    });
    operations.push(LogOperation::RotateClusterKey { key_id: 3, secret: [0x5f; 32], signature: Some(signature()) });
    Batch { clock_unix_ms: AT, is_dated: false, operations }
}

/// The registration of a region that was added later.
pub(crate) fn region() -> (RegionName, RegionEntry) {
    let registered =
        RegionEntry { created_on: "d7".to_owned(), ..RegionEntry::new(RegionState::Draining, true, [7, 8, 9].into()) };
    (RegionName::parse("ap-1").expect("a region"), registered)
}

/// A batch with the changes of a region.
pub(crate) fn regions_batch() -> Batch {
    let (name, registered) = region();
    let changes = [
        regions::RegionChange::Add { founders: registered.founders.clone(), is_witness: true },
        regions::RegionChange::Create { disk: registered.created_on.clone() },
        regions::RegionChange::Drain,
        regions::RegionChange::Remove { nodes: [].into() },
    ];
    let made = Regions::from([(name.clone(), registered)]);
    let changed = |change| {
        let kind = cluster_config::ConfigChange::ChangeRegion { name: name.clone(), change, made: made.clone() };
        LogOperation::Config(Box::new(cluster_config::ConfigCommand { signature: signature(), kind }))
    };
    let mut operations: Vec<LogOperation> = changes.into_iter().map(changed).collect();
    let home = HomeId::parse("eu-1").expect("a home");
    for may in [true, false] {
        let command =
            holdfast::rules::multi_region::GlobalCommand::LetAct { home: home.clone(), region: name.clone(), may };
        operations.push(LogOperation::Global(Box::new(GlobalOperation { command, envelopes: Vec::new() })));
    }
    Batch { clock_unix_ms: AT, is_dated: false, operations }
}

/// A batch that declares a draining region lost.
pub(crate) fn given_up_batch() -> Batch {
    let (name, registered) = region();
    let made = Regions::from([(name.clone(), RegionEntry { is_declared_lost: true, ..registered })]);
    let kind = cluster_config::ConfigChange::ChangeRegion { name, change: regions::RegionChange::DeclareLost, made };
    let command = cluster_config::ConfigCommand { signature: signature(), kind };
    Batch { clock_unix_ms: AT, is_dated: false, operations: vec![LogOperation::Config(Box::new(command))] }
}

/// A batch that sets failover to manual, then to automatic.
pub(crate) fn failover_batch() -> Batch {
    let set = |failover| {
        let kind = cluster_config::ConfigChange::SetFailover(failover);
        LogOperation::Config(Box::new(cluster_config::ConfigCommand { signature: signature(), kind }))
    };
    Batch { clock_unix_ms: AT, is_dated: false, operations: [Failover::Manual, Failover::Automatic].map(set).to_vec() }
}

/// A batch that raises the active version.
pub(crate) fn version_batch() -> Batch {
    let kind = cluster_config::ConfigChange::SetVersion(ClusterVersion(11));
    let command = cluster_config::ConfigCommand { signature: signature(), kind };
    Batch { clock_unix_ms: AT, is_dated: false, operations: vec![LogOperation::Config(Box::new(command))] }
}

/// A token of one tenant, and a certificate name of all.
pub(crate) fn credentials() -> [Credential; 2] {
    let token = Credential {
        name: CredentialName::parse("shop").expect("a name"),
        proof: Proof::Token(Digest([7; 32])),
        role: Role::Service,
        tenants: TenantScope::Only([TenantId::parse("acme").expect("a tenant")].into()),
        expires_at_unix_ms: Some(AT),
    };
    let proof = Proof::Certificate(CertificateName::parse("spiffe://example.org/shop").expect("a name"));
    [
        token.clone(),
        Credential { proof, role: Role::Worker, tenants: TenantScope::All, expires_at_unix_ms: None, ..token },
    ]
}

/// The roles of a subject and of a group.
pub(crate) fn jwt_credentials() -> [Credential; 2] {
    let [_, bound] = credentials();
    let issued = IssuedName {
        issuer: IssuerName::parse("k8s").expect("a name"),
        name: ClaimValue::parse("cart").expect("a name"),
    };
    [Proof::Subject(issued.clone()), Proof::Group(issued)].map(|proof| Credential { proof, ..bound.clone() })
}

/// A batch that creates a credential and revokes it.
pub(crate) fn credentials_batch() -> Batch {
    let [token, _] = credentials();
    let kinds = [
        cluster_config::ConfigChange::CreateCredential(token.clone()),
        cluster_config::ConfigChange::RevokeCredential(token.name),
    ];
    let operation =
        |kind| LogOperation::Config(Box::new(cluster_config::ConfigCommand { signature: signature(), kind }));
    Batch { clock_unix_ms: AT, is_dated: false, operations: kinds.map(operation).to_vec() }
}

/// The limits that apply to all regions.
pub(crate) fn bounds() -> ReplicationLimits {
    ReplicationLimits { home_lease_ms: 30_000, max_unshipped_changes: 50_000, max_unshipped_age_ms: 20_000 }
}

/// A batch that changes limits of all regions: several of them, then one.
pub(crate) fn bounds_batch() -> Batch {
    let ReplicationLimits { home_lease_ms, max_unshipped_changes, max_unshipped_age_ms } = bounds();
    let one = ReplicationLimitChanges { home_lease_ms: Some(home_lease_ms), ..ReplicationLimitChanges::default() };
    let (changes, age) = (Some(max_unshipped_changes), Some(max_unshipped_age_ms));
    let all = ReplicationLimitChanges { max_unshipped_changes: changes, max_unshipped_age_ms: age, ..one };
    let set = |changes| {
        let kind = cluster_config::ConfigChange::SetBounds(changes);
        LogOperation::Config(Box::new(cluster_config::ConfigCommand { signature: signature(), kind }))
    };
    Batch { clock_unix_ms: AT, is_dated: false, operations: [all, one].map(set).to_vec() }
}

/// A batch with which the only region prepares for others.
pub(crate) fn spanning_batch() -> Batch {
    let row = (Bytes::from_static(b"\x82acme"), Bytes::from_static(b"\x01tenant"));
    Batch {
        clock_unix_ms: AT,
        is_dated: false,
        operations: vec![LogOperation::PrepareExpansion, LogOperation::CopyConfig(vec![row])],
    }
}

pub(crate) fn revision() -> (u32, Revision, Vec<PolicySource>) {
    let known = RevisionPolicy { digest: digest(0xd1), selection: 2 };
    let policies = [(PolicyName::parse("charges").expect("a policy's name"), known)].into();
    let revision = Revision { created_at: LogTime::from_unix_ms(AT), signature: signature(), policies };
    (4, revision, vec![source()])
}

pub(crate) fn kept_tenant() -> (TenantId, Tenant) {
    let home = Some(HomeId::parse("eu-1").expect("a home"));
    let tenant =
        Tenant { home, created_at: LogTime::from_unix_ms(AT), closed: true, limits: tenant_limits(), last_move: None };
    (TenantId::parse("acme").expect("a tenant"), tenant)
}

pub(crate) fn audit() -> AuditEntry {
    AuditEntry {
        sequence: 7,
        at: LogTime::from_unix_ms(AT),
        signature: signature(),
        action: AuditAction::SetPolicies,
        target: "revision 4".to_owned(),
        detail: "changed charges".to_owned(),
    }
}
