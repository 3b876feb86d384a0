//! Commands of a partition's global group.

use bytes::Bytes;

use crate::base::ids::{Digest, EndpointName, Epoch, HomeId, RecordKey, RegionName, TenantId};
use crate::base::time::LogTime;
use crate::rules::cluster_config::Signature;
use crate::rules::multi_region::attempt::{CheckpointUpdate, GrantName, ReplicatedAttempt};
use crate::rules::multi_region::conflicts::{TaskId, TaskVerdict};
use crate::rules::multi_region::electorate::Electorate;
use crate::rules::multi_region::state::{ConsistencyRevision, StreamId};
use crate::rules::reservation::delivery::KeptDelivery;
use crate::rules::reservation::story::Story;

/// Brings a home under the global group, in the state that it has in its acting region. All earlier epochs count as
/// settled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Adopt {
    /// The home.
    pub home: HomeId,
    /// The acting region.
    pub acting: RegionName,
    /// The current epoch of that region.
    pub epoch: Epoch,
    /// The regions that may act for the home, the preferred one first.
    pub order: Vec<RegionName>,
    /// Who votes on the registrations of the epoch. `None` if it makes none (R20).
    pub electorate: Option<Electorate>,
}

/// Lets a home continue in the only region of a restored cluster. All earlier epochs count as lost (R16).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdoptRestored {
    /// The home, which the global group may not know yet.
    pub home: HomeId,
    /// The region.
    pub region: RegionName,
    /// The epoch that the restore began.
    pub epoch: Epoch,
    /// The region's incarnation. 0 if it was restored as a single-region cluster.
    pub incarnation: u64,
    /// When the cluster was restored.
    pub at: LogTime,
    /// The longest retention that the cluster ever had, in milliseconds.
    pub retention_ms: u64,
}

/// Renews the home lease of the acting region (R1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenewLease {
    /// The home.
    pub home: HomeId,
    /// The region.
    pub region: RegionName,
    /// Its incarnation.
    pub incarnation: u64,
    /// The epoch in which the region acts.
    pub epoch: Epoch,
    /// Length of the lease in milliseconds. The holder counts it from before it sent the renewal.
    pub lease_ms: u32,
}

/// Starts a new epoch, in which the given region acts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TakeOver {
    /// The home.
    pub home: HomeId,
    /// The new epoch: the current one plus one.
    pub epoch: Epoch,
    /// The region that acts in it.
    pub region: RegionName,
    /// Its incarnation.
    pub incarnation: u64,
    /// Why the takeover is allowed.
    pub cause: TakeOverCause,
}

/// Why a region may take over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TakeOverCause {
    /// The home lease expired: the region's leader waited for that (R1).
    LeaseExpired {
        /// The number of the last renewal that the region has applied. Its wait began when it received that renewal.
        renewal: u64,
    },
    /// An operator confirms that the previous region no longer acts.
    OperatorConfirmed {
        /// The number of the last renewal that the operator saw.
        renewal: u64,
        /// Who confirms it, and why.
        signature: Signature,
    },
    /// The previous region has drained and sealed the epoch, and replicated all of it (R14).
    Planned {
        /// The position of the seal.
        end: u64,
        /// The consistency levels of endpoints from this epoch on. `None` keeps the current ones.
        contracts: Option<ConsistencyRevision>,
        /// Whether every key of the home is `global` from this epoch on, whatever its endpoint, so that none can be in
        /// doubt (R12). `None` keeps the current value.
        is_global: Option<bool>,
        /// Who votes on registrations from this epoch on (R20). `None` keeps the current voters.
        electorate: Option<Electorate>,
    },
}

/// A batch of consecutive mutations of one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ship {
    /// The stream.
    pub stream: StreamId,
    /// The position of the first mutation.
    pub first: u64,
    /// The chain hash before the first mutation, as computed by the sender.
    pub chain: Digest,
    /// The mutations.
    pub mutations: Vec<Mutation>,
}

/// One mutation of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation {
    /// The bytes as the region wrote them. They are forwarded unchanged: a version that does not know every field would
    /// encode them differently, and the chain hash of the stream would no longer match.
    pub encoded: Bytes,
    /// SHA-256 of the bytes. The receiver computes it while decoding and does not trust a digest from the sender.
    pub digest: Digest,
    /// Size in bytes, including the response envelopes that the sender attaches.
    pub bytes: usize,
    /// The decoded change.
    pub change: StreamChange,
}

/// What a mutation changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamChange {
    /// A key changed.
    Key(Box<KeyChange>),
    /// Nothing of this epoch commits in the region after this (R5). The last mutation of the stream.
    Seal,
    /// The region has removed keys of an endpoint, up to this key time (R15).
    Forgotten {
        /// The tenant of the keys.
        tenant: TenantId,
        /// The endpoint that they were granted for.
        endpoint: EndpointName,
        /// Key time in milliseconds since the Unix epoch.
        time_ms: u64,
    },
    /// No registration of the epoch with a lower number grants its key after this (R18).
    RegistrationsEnded {
        /// The number.
        below: u64,
    },
}

/// What changed of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// The key.
    pub key: RecordKey,
    /// The new state of every grant that was added or changed.
    pub attempts: Vec<ReplicatedAttempt>,
    /// The change of the recovery point, if there is one.
    pub checkpoint_update: Option<CheckpointUpdate>,
    /// Whether the key is registered, so that another home may have granted it too (R21).
    pub is_registered: bool,
    /// The story of the key, if it has changed or its request has outlasted its grant's first mutation.
    pub story: Option<Box<Story>>,
    /// The completions that this change retracts (R23).
    pub retracted: Vec<(GrantName, Digest)>,
    /// The delivery of a webhook, if this change has stored one.
    pub delivery: Option<Box<KeptDelivery>>,
}

/// Starts a new incarnation of a region whose data went back in time: it was restored from a backup, or its quorum was
/// forced (R16).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportRestore {
    /// The home. The command is proposed for every home, including those that the region never acted for.
    pub home: HomeId,
    /// The region.
    pub region: RegionName,
    /// The new incarnation.
    pub incarnation: u64,
}

/// Removes expired records, after the acting region has removed them from its regional state (R15).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sweep {
    /// The home.
    pub home: HomeId,
    /// The acting region.
    pub region: RegionName,
    /// Its incarnation.
    pub incarnation: u64,
    /// The epoch in which it acts.
    pub epoch: Epoch,
    /// The position of its stream when it removed them. Everything up to there is merged first.
    pub up_to: u64,
    /// The keys.
    pub keys: Vec<RecordKey>,
}

/// Assigns compensation tasks to a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcknowledgeTasks {
    /// The tasks.
    pub tasks: Vec<TaskId>,
    /// The worker.
    pub worker: Box<str>,
    /// The worker that they are taken from. `None` if they are unassigned.
    pub instead_of: Option<Box<str>>,
}

/// A command of the global group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GlobalCommand {
    /// Brings a home under the global group.
    Adopt(Adopt),
    /// Sets which regions may act for a home, and their order of preference.
    Order {
        /// The home.
        home: HomeId,
        /// The regions, the preferred one first.
        order: Vec<RegionName>,
    },
    /// Adds a region at the end of a home's order, or removes it.
    LetAct {
        /// The home.
        home: HomeId,
        /// The region.
        region: RegionName,
        /// Whether the region may act.
        may: bool,
    },
    /// Renews a home lease.
    RenewLease(RenewLease),
    /// Starts an epoch.
    TakeOver(TakeOver),
    /// Merges mutations of a stream.
    Ship(Ship),
    /// Marks an ended epoch as settled: its whole stream is merged (R3).
    Settle {
        /// The home.
        home: HomeId,
        /// The epoch.
        epoch: Epoch,
    },
    /// An operator declares an ended epoch lost (R4).
    DeclareLost {
        /// The home.
        home: HomeId,
        /// The epoch.
        epoch: Epoch,
        /// Who declares it, and why.
        signature: Signature,
        /// The longest retention that was in force, in milliseconds. `None`: the longest that is allowed.
        retention_ms: Option<u64>,
    },
    /// Drops a lost epoch that is too old to hide a key (R4).
    Retire {
        /// The home.
        home: HomeId,
        /// The epoch.
        epoch: Epoch,
    },
    /// Starts a new incarnation of a region.
    Restored(ReportRestore),
    /// Lets a home continue after a restore of the whole cluster.
    AdoptRestored(AdoptRestored),
    /// Removes expired records.
    Sweep(Sweep),
    /// Removes the oldest entries of the conflict ledger.
    Prune {
        /// The maximum number of entries to remove.
        count: usize,
    },
    /// Assigns tasks to a worker.
    Acknowledge(AcknowledgeTasks),
    /// Closes a task.
    Close {
        /// The task.
        task: TaskId,
        /// The result of the work.
        verdict: TaskVerdict,
        /// Who closes it, and why.
        signature: Signature,
    },
}
