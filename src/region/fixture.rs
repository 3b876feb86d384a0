//! A node's part of a region for tests, over a real store: as the only voter, or as a follower of a leader that the
//! test simulates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::base::clock::{self, Monotonic};
use crate::base::ids::{
    EndpointName, Epoch, Fingerprint, IdempotencyKey, Nonce, PartitionCount, PartitionId, RecordKey, RegionName,
    TenantId,
};
use crate::base::peer_proto::v1;
use crate::base::time::LogTime;
use crate::consensus::peers::Peers;
use crate::consensus::raft::{Address, GroupSettings, LogThread};
use crate::region::calls::{Envelope, ReserveCall};
use crate::region::{Region, RegionSettings};
use crate::rules::cluster_config;
use crate::rules::cluster_config::regions::{RegionChange, RegionEntry, RegionState, Regions};
use crate::rules::cluster_config::version::ClusterVersion;
use crate::rules::multi_region;
use crate::rules::multi_region::attempt::LOCAL_EPOCH;
use crate::rules::policy::Severity;
use crate::rules::reservation::command::{CommandKind, Complete, Doubt, KeyCommand, Reserve};
use crate::rules::reservation::record::Homing;
use crate::storage::codec::batch::{Batch, GlobalOperation, KeyOperation, LogOperation};
use crate::storage::codec::{self, pb};
use crate::storage::store::{Store, StoreSettings};

/// Number of the leader that the test simulates.
pub(crate) const LEADER: u64 = 2;
/// Term of the simulated leader.
const TERM: u64 = 5;

/// A region with what it runs on.
pub(crate) struct Fixture {
    pub(crate) region: Arc<Region>,
    pub(crate) peers: Arc<Peers>,
    _tasks: JoinSet<()>,
    _log: LogThread,
    _directory: TempDir,
}

pub(crate) fn eu() -> RegionName {
    RegionName::parse("eu").unwrap()
}

/// A key of partition 0, the only one.
pub(crate) fn key(name: &str) -> RecordKey {
    RecordKey { tenant: TenantId::parse("acme").unwrap(), key: IdempotencyKey::parse(name).unwrap() }
}

pub(crate) fn envelope() -> Envelope {
    Envelope { status: 201, headers: vec![("location".into(), "/charges/1".into())], body: "{}".into() }
}

pub(crate) fn fingerprint(byte: u8) -> Fingerprint {
    Fingerprint { version: 1, selection: 1, digest: vec![byte; 32].into(), owner: None }
}

pub(crate) fn reserve(name: &str) -> ReserveCall {
    ReserveCall {
        key: key(name),
        endpoint: EndpointName::parse("default").unwrap(),
        fingerprint: fingerprint(7),
        nonce: Some(Nonce::parse(b"n1").unwrap()),
        lease_ms: Some(60_000),
        wait: Duration::ZERO,
        received: clock::monotonic(),
        seen_position: None,
        client_version: String::new(),
        is_region_unreachable: false,
        only_compares: false,
        correlation_id: String::new(),
        caller: None,
        is_shared: false,
        is_repeatable: true,
        path: None,
        worker: String::new(),
    }
}

/// A deadline that is reached only if the test fails.
pub(crate) fn test_deadline() -> Monotonic {
    clock::monotonic().plus(Duration::from_secs(20))
}

pub(crate) fn in_ms(ms: u64) -> Monotonic {
    clock::monotonic().plus(Duration::from_millis(ms))
}

impl Fixture {
    /// Starts a node that is the only voter of its only partition, and waits until it serves.
    pub(crate) async fn sole_voter() -> Self {
        Self::sole_voter_of(1).await
    }

    /// The same with this number of partitions.
    pub(crate) async fn sole_voter_of(partitions: u16) -> Self {
        Self::start(true, partitions, &[]).await.wait_until_serving().await
    }

    /// The same in the only region of a cluster that can be extended: the node has replicas for the global groups.
    pub(crate) async fn extensible(partitions: u16) -> Self {
        let fixture = Self::start(true, partitions, &[eu()]).await;
        // The state that the previous process left, which had no replicas of global groups.
        for group in fixture.region.groups() {
            group.leadership().wait_for(|now| now.leads).await.unwrap();
            group.propose(open_operation()).await.unwrap();
        }
        let first = fixture.region.group(PartitionId(0)).unwrap();
        let kind = cluster_config::ConfigChange::SetVersion(ClusterVersion::NEWEST);
        let set = cluster_config::ConfigCommand { signature: cluster_config::Signature::default(), kind };
        first.propose(LogOperation::Config(Box::new(set))).await.unwrap();
        first.propose(LogOperation::RotateClusterKey { key_id: 1, secret: [7; 32], signature: None }).await.unwrap();
        fixture.wait_until_serving().await
    }

    /// The same after a second region was added: the home continues in an epoch that is replicated to all regions.
    pub(crate) async fn with_second_region() -> Self {
        let fixture = Self::extensible(1).await;
        let region = &fixture.region;
        region.config().change(add_region_command("us", 4), test_deadline()).await.unwrap();
        region.expansion().start(test_deadline()).await.unwrap();
        region.global().unwrap().initialize(&region.expansion().global_founders()).await.unwrap();
        region.expansion().copy_config(test_deadline()).await.unwrap();
        fixture.wait_for_backfill().await;
        fixture
    }

    /// Waits until the grants of the single-region time are replicated to the global group.
    pub(crate) async fn wait_for_backfill(&self) {
        let begun = clock::monotonic();
        while self.region.expansion().backfill_pending().is_some() {
            assert!(clock::monotonic().since(begun) < Duration::from_secs(20), "{:?}", self.region.homes().statuses());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn wait_until_serving(self) -> Self {
        tokio::time::timeout(Duration::from_secs(20), self.region.wait_until_serving()).await.unwrap().unwrap();
        self
    }

    /// Starts a node that follows [`LEADER`] and applies the operations.
    pub(crate) async fn follower(operations: Vec<LogOperation>) -> Self {
        let fixture = Self::start(false, 1, &[]).await;
        fixture.replicate_to(operations).await;
        fixture
    }

    /// The same in the only region of a cluster that can be extended. The node is the only voter of the global group.
    pub(crate) async fn extensible_follower(operations: Vec<LogOperation>) -> Self {
        let fixture = Self::start(false, 1, &[eu()]).await;
        fixture.replicate_to(operations).await;
        let founder = BTreeMap::from([(1, Address { disk: "d1".into(), ..Address::default() })]);
        fixture.region.global().unwrap().initialize(&founder).await.unwrap();
        fixture
    }

    async fn start(is_founder: bool, partitions: u16, regions: &[RegionName]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let count = PartitionCount::new(partitions).unwrap();
        let settings = StoreSettings { block_cache_bytes: 1 << 20, write_buffer_bytes: 1 << 20 };
        let identity = pb::Identity {
            cluster_id: "c".into(),
            node_id: 1,
            partitions: partitions.into(),
            region: "eu".into(),
            homes: vec!["eu".into()],
            disk: "d1".into(),
            regions: regions.iter().map(|region| region.as_str().into()).collect(),
            ..pb::Identity::default()
        };
        let (store, _) = Store::open(directory.path(), &settings, count, identity).unwrap();
        let store = Arc::new(store);
        // The store is never closed: closing the database on the log thread while the process exits would abort it.
        std::mem::forget(Arc::clone(&store));
        let (log, handle) = LogThread::start(store.log()).unwrap();
        let me = v1::Node {
            node_id: 1,
            peer: "127.0.0.1:1".into(),
            api: "127.0.0.1:2".into(),
            disk: "d1".into(),
            ..v1::Node::default()
        };
        let peers = Peers::new(me, v1::Facts { cluster_id: "c".into(), ..v1::Facts::default() });
        let founder = BTreeMap::from([(1, Address { disk: "d1".into(), ..Address::default() })]);
        let settings = RegionSettings {
            region: eu(),
            homes: vec![eu().home()],
            partitions: count,
            regions: regions.to_vec(),
            tenants: cluster_config::state::AllowedTenants::Any,
            default_severity: Severity::High,
            fingerprint_version: None,
            first_version: ClusterVersion::NEWEST,
            scrub_interval: Duration::MAX,
            accept_clock_jump: false,
            root_keys: crate::storage::encryption::RootKeys::default(),
            generate_secret: || Ok([7; 32]),
            group: GroupSettings {
                node_id: 1,
                cluster_id: "c".into(),
                region: eu(),
                founders: if is_founder { founder } else { BTreeMap::new() },
                min_free_disk_bytes: 0,
            },
        };
        let mut tasks = JoinSet::new();
        let region = Region::start(settings, store, &handle, Arc::clone(&peers), &mut tasks).await.unwrap();
        Self { region, peers, _tasks: tasks, _log: log, _directory: directory }
    }

    /// Proposes a command to the global group and expects it to be accepted.
    pub(crate) async fn propose_global(&self, command: multi_region::GlobalCommand) {
        let operation = LogOperation::Global(Box::new(GlobalOperation { command, envelopes: Vec::new() }));
        let decided =
            self.region.global().unwrap().propose(PartitionId(0), Some(operation), test_deadline()).await.unwrap();
        assert_eq!(decided.refusal, None);
    }

    /// Simulates the leader: makes this node a learner, replicates the operations to it, and waits until they are
    /// applied.
    async fn replicate_to(&self, operations: Vec<LogOperation>) {
        let node =
            |node_id: u64| pb::NodeAddress { node_id, disk: format!("d{node_id}"), ..pb::NodeAddress::default() };
        let membership = pb::Membership {
            configs: vec![pb::VoterSet { node_ids: vec![LEADER] }],
            nodes: vec![node(1), node(LEADER)],
        };
        let batch = Batch { clock_unix_ms: clock::wall_unix_ms(), is_dated: false, operations };
        let payloads =
            [pb::entry::Payload::Membership(membership), pb::entry::Payload::Batch(codec::batch::encode(&batch))];
        let at = |index| pb::LogId { term: TERM, node_id: LEADER, index };
        let entries = (0..).zip(payloads).map(|(index, payload)| {
            codec::encode_message(&pb::Entry { log_id: Some(at(index)), payload: Some(payload) }).into()
        });
        let request = v1::AppendRequest {
            mark: None,
            shared_index: None,
            partition: 0,
            vote: Some(pb::Vote { term: TERM, node_id: LEADER, committed: true }),
            prev: None,
            entries: entries.collect(),
            committed: Some(at(1)),
            packed: bytes::Bytes::new(),
        };
        let group = self.region.group(PartitionId(0)).unwrap();
        let answers: Vec<_> = group.peer_append(stream::iter([request])).collect().await;
        assert!(answers.iter().all(Result::is_ok), "{answers:?}");
        let begun = clock::monotonic();
        while group.position() < 1 || group.leader().leader != Some(LEADER) {
            assert!(clock::monotonic().since(begun) < Duration::from_secs(20), "the node does not follow the leader");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

/// The command that adds a region, founded by this node.
pub(crate) fn add_region_command(name: &str, node_id: u64) -> cluster_config::ConfigCommand {
    let change = RegionChange::Add { founders: [node_id].into(), is_witness: false };
    let made = Regions::from([(eu(), RegionEntry::new(RegionState::Active, false, BTreeSet::new()))]);
    let kind = cluster_config::ConfigChange::ChangeRegion { name: RegionName::parse(name).unwrap(), change, made };
    cluster_config::ConfigCommand {
        signature: cluster_config::Signature { actor: "ada".into(), reason: "a test".into() },
        kind,
    }
}

/// The operation that opens the home's first epoch.
pub(crate) fn open_operation() -> LogOperation {
    LogOperation::Open { home: eu().home(), epoch: Epoch::FIRST, incarnation: 1, hides_until: LogTime::default() }
}

fn key_operation(name: &str, kind: CommandKind, envelope: bytes::Bytes) -> LogOperation {
    let command = KeyCommand { epoch: Epoch::FIRST, kind };
    LogOperation::Key(Box::new(KeyOperation {
        key: key(name),
        home: eu().home(),
        command,
        envelope,
        homing: Homing::Implied,
        registration: None,
    }))
}

/// An operation that grants a key.
pub(crate) fn grant_operation(name: &str) -> LogOperation {
    let call = reserve(name);
    let reserve = Reserve {
        fingerprint: call.fingerprint,
        endpoint: call.endpoint,
        terms: Severity::High.terms(),
        nonce: call.nonce,
        doubt: Doubt::Settled,
        expected_token: None,
        request: None,
        worker: None,
    };
    key_operation(name, CommandKind::Reserve(Box::new(reserve)), bytes::Bytes::new())
}

/// An operation that grants a key as `local`.
pub(crate) fn local_grant_operation(name: &str) -> LogOperation {
    let mut grant = grant_operation(name);
    if let LogOperation::Key(operation) = &mut grant {
        operation.command.epoch = LOCAL_EPOCH;
    }
    grant
}

/// An operation that completes a key whose grant is the first of the home.
pub(crate) fn complete_operation(name: &str) -> LogOperation {
    let call = reserve(name);
    let (bytes, digest) = codec::record::encode_envelope(&envelope().to_stored());
    let complete = Complete {
        token: crate::base::ids::FencingToken { epoch: Epoch::FIRST, sequence: 1 },
        fingerprint: call.fingerprint,
        endpoint: call.endpoint,
        nonce: call.nonce,
        terms: Severity::High.terms(),
        envelope: digest,
        retention_ms: None,
        answered_elsewhere: false,
        failure: None,
    };
    key_operation(name, CommandKind::Complete(Box::new(complete)), bytes)
}
