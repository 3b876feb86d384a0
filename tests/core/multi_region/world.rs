//! A global group in memory: its rows, and decisions that are applied to them.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use holdfast::base::ids::{
    Digest, EndpointName, Epoch, FencingToken, HomeId, IdempotencyKey, RecordKey, RegionName, TenantId,
};
use holdfast::rules::multi_region::attempt::{GrantName, ReplicatedAttempt, ReplicatedPhase};
use holdfast::rules::multi_region::command::{Mutation, StreamChange};
use holdfast::rules::multi_region::conflicts::{LedgerEntry, Task, TaskId};
use holdfast::rules::multi_region::state::{
    ConsistencyRevision, GroupRow, Home, HomeConsistency, MergedStream, StreamId,
};
use holdfast::rules::multi_region::{
    GlobalCommand, GlobalContext, GlobalDecision, MergedRecord, RowReader, RowWrite, decide,
};
use holdfast::rules::policy::Consistency;
use holdfast::rules::policy::consistency_rules::ConsistencyRules;
use holdfast::rules::policy::pattern::{Pattern, Target};
use holdfast::rules::reservation::record::{GrantTerms, OnLapse};
use holdfast::storage::codec::multi_region::{decode_mutation, encode_mutation};

use crate::world::{endpoint, fingerprint};

/// The function under test, which a planted bug can replace.
pub(crate) type Core = fn(&World, &GlobalCommand, &GlobalContext) -> GlobalDecision;

/// The real core.
pub(crate) fn core(world: &World, command: &GlobalCommand, context: &GlobalContext) -> GlobalDecision {
    match decide(world, command, context) {
        Ok(decision) => decision,
        Err(never) => match never {},
    }
}

/// A mutation, as its region encodes it and every other one decodes it.
pub(crate) fn mutation(change: &StreamChange) -> Mutation {
    let mutation = decode_mutation(encode_mutation(change)).expect("the encoded mutation decodes");
    assert_eq!(mutation.change, *change, "a mutation is read as it was written");
    mutation
}

/// The given consistencies of endpoints.
pub(crate) fn agreed(revision: u32, rules: &[(&str, Consistency)]) -> ConsistencyRevision {
    let target = |endpoint| Target { tenant: None, pattern: Pattern::parse(endpoint).expect("the pattern is valid") };
    let rules = rules.iter().map(|(endpoint, consistency)| (target(endpoint), *consistency)).collect();
    ConsistencyRevision { revision, endpoints: ConsistencyRules::new(rules).into() }
}

/// The rows of a global group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct World {
    pub(crate) group: GroupRow,
    pub(crate) homes: BTreeMap<HomeId, Home>,
    pub(crate) streams: BTreeMap<StreamId, MergedStream>,
    pub(crate) contracts: BTreeMap<HomeId, HomeConsistency>,
    pub(crate) records: BTreeMap<RecordKey, MergedRecord>,
    pub(crate) envelopes: BTreeSet<(RecordKey, Digest)>,
    pub(crate) tasks: BTreeMap<TaskId, Task>,
    pub(crate) entries: BTreeMap<u64, LedgerEntry>,
    pub(crate) horizons: BTreeMap<(TenantId, EndpointName), u64>,
}

impl RowReader for World {
    type Error = Infallible;

    fn group(&self) -> Result<GroupRow, Infallible> {
        Ok(self.group)
    }

    fn home(&self, name: &HomeId) -> Result<Option<Home>, Infallible> {
        Ok(self.homes.get(name).cloned())
    }

    fn stream(&self, id: &StreamId) -> Result<Option<MergedStream>, Infallible> {
        Ok(self.streams.get(id).copied())
    }

    fn consistency(&self, home: &HomeId) -> Result<Option<HomeConsistency>, Infallible> {
        Ok(self.contracts.get(home).cloned())
    }

    fn record(&self, key: &RecordKey) -> Result<Option<MergedRecord>, Infallible> {
        Ok(self.records.get(key).cloned())
    }

    fn task(&self, id: TaskId) -> Result<Option<Task>, Infallible> {
        Ok(self.tasks.get(&id).cloned())
    }

    fn entry(&self, sequence: u64) -> Result<Option<LedgerEntry>, Infallible> {
        Ok(self.entries.get(&sequence).cloned())
    }

    fn horizon(&self, tenant: &TenantId, endpoint: &EndpointName) -> Result<Option<u64>, Infallible> {
        Ok(self.horizons.get(&(tenant.clone(), endpoint.clone())).copied())
    }
}

/// Stores a row, or removes it.
fn put<K: Ord, V>(rows: &mut BTreeMap<K, V>, key: K, row: Option<V>) {
    match row {
        Some(row) => drop(rows.insert(key, row)),
        None => drop(rows.remove(&key)),
    }
}

impl World {
    /// Decides a command, and applies the changes.
    pub(crate) fn apply(&mut self, core: Core, command: &GlobalCommand, context: &GlobalContext) -> GlobalDecision {
        let decision = core(self, command, context);
        for write in decision.writes.clone() {
            match write {
                RowWrite::Group(group) => self.group = group,
                RowWrite::Home(name, home) => drop(self.homes.insert(name, *home)),
                RowWrite::Stream(id, stream) => put(&mut self.streams, id, stream),
                RowWrite::Consistency(home, contracts) => {
                    self.contracts.insert(home, contracts);
                }
                RowWrite::Record(key, None) => {
                    self.envelopes.retain(|(owner, _)| *owner != key);
                    self.records.remove(&key);
                }
                RowWrite::Record(key, Some(record)) => drop(self.records.insert(key, *record)),
                RowWrite::Envelope(key, digest) => drop(self.envelopes.insert((key, digest))),
                RowWrite::Task(id, task) => put(&mut self.tasks, id, task.map(|task| *task)),
                RowWrite::Entry(sequence, entry) => put(&mut self.entries, sequence, entry.map(|entry| *entry)),
                RowWrite::Horizon(tenant, endpoint, time) => drop(self.horizons.insert((tenant, endpoint), time)),
            }
        }
        decision
    }
}

pub(crate) fn region(name: &str) -> RegionName {
    RegionName::parse(name).expect("a region's name is 1 to 32 of a-z 0-9 -")
}

pub(crate) fn record_key(name: &str) -> RecordKey {
    RecordKey {
        tenant: TenantId::parse("acme").expect("a tenant's name"),
        key: IdempotencyKey::parse(name).expect("a key is visible ASCII"),
    }
}

pub(crate) fn token(epoch: u64, sequence: u64, name: &str) -> GrantName {
    GrantName::new(FencingToken { epoch: Epoch(epoch), sequence }, &region(name))
}

/// A grant as in a stream, with defaults for the fields that do not matter here.
pub(crate) fn attempt(token: GrantName, flagged: bool, phase: ReplicatedPhase) -> ReplicatedAttempt {
    ReplicatedAttempt {
        token,
        number: 1,
        endpoint: endpoint("pay"),
        terms: GrantTerms { policy_revision: 0, lease_ms: 500, on_lapse: OnLapse::Hold, retention_ms: 1_000 },
        fingerprint: fingerprint("A"),
        nonce: None,
        flagged: Some(flagged),
        phase,
    }
}
