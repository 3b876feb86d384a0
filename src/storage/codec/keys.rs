//! Every RocksDB key, in one table.
//!
//! | column family | key | value |
//! |---|---|---|
//! | `default` | `identity` | [`pb::Identity`](super::pb::Identity) |
//! | `default` | `whole` | the name of the MANIFEST in use at a clean shutdown with complete state: void once the node has started |
//! | `default` | `generation` group (2 bytes) | [`pb::Generation`](super::pb::Generation): absent while it is 0 |
//! | `default` | `scrub` | [`pb::Scrub`](super::pb::Scrub): absent until the first |
//! | `log` | group (2 bytes) `00` `v` | [`pb::Vote`](super::pb::Vote) |
//! | `log` | group `00` `p` | the last purged [`pb::LogId`](super::pb::LogId) |
//! | `log` | group `01` index (8 bytes) | [`pb::Entry`](super::pb::Entry) |
//! | `pNNNN` | `00` | [`pb::GroupState`](super::pb::GroupState) |
//! | `pNNNN` | `10` tenant `00` key | [`pb::Record`](super::pb::Record), or a pointer to its row `30` |
//! | `pNNNN` | `20` tenant `00` key `00` digest (32 bytes) | [`pb::Envelope`](super::pb::Envelope) or [`pb::Protected`](super::pb::Protected) |
//! | `pNNNN` | `30` expiry (8 bytes) tenant `00` key | [`EndedRow`](super::ended::EndedRow), or empty: the record expires after that log time |
//! | `pNNNN` | `40` tenant `00` key | empty: the key is in progress |
//! | `pNNNN` | `41` tenant `00` key | empty: the key is unfinished |
//! | `pNNNN` | `42` tenant `00` key | [`pb::KeyVotes`](super::pb::KeyVotes) |
//! | `pNNNN` | `43` tenant `00` key | empty: the key's answer is a stored failure |
//! | `pNNNN` | `44` tenant `00` key | empty: the key has the delivery of a webhook |
//! | `pNNNN` | `50` tenant `00` endpoint | the horizon, 8 bytes |
//! | `pNNNN` | `60` tenant `00` endpoint | [`pb::Usage`](super::pb::Usage) |
//! | `pNNNN` | `70` sequence (8 bytes) | [`pb::AuditEntry`](super::pb::AuditEntry) |
//! | `p0000` or `g0000` | `7d` | [`pb::Keyring`](super::pb::Keyring): absent while encryption is off |
//! | `p0000` or `g0000` | `7e` id (8 bytes) | [`pb::Cleanup`](super::pb::Cleanup) |
//! | `p0000` or `g0000` | `7f` name | [`pb::Credential`](super::pb::Credential) |
//! | `p0000` | `80` revision (4 bytes) | [`pb::PolicyRevision`](super::pb::PolicyRevision) |
//! | `p0000` | `81` selection (4 bytes) | [`pb::StoredSelection`](super::pb::StoredSelection) |
//! | `p0000` | `82` tenant | [`pb::Tenant`](super::pb::Tenant) |
//! | `g0000` | `83` region | [`pb::RegisteredRegion`](super::pb::RegisteredRegion) |
//! | `g0000` | `84` | [`pb::Failover`](super::pb::Failover): absent until it is set |
//! | `g0000` | `85` | [`pb::Bounds`](super::pb::Bounds): absent until they are set |
//! | `p0000` or `g0000` | `86` | [`pb::ActiveVersion`](super::pb::ActiveVersion): absent until it is raised |
//! | `p0000` or `g0000` | `87` | [`pb::RegistrationSwitches`](super::pb::RegistrationSwitches): absent until the first |
//! | `pNNNN` | `b0` home `00` epoch (8 bytes) position (8 bytes) | the chain hash before (32 bytes), [`pb::Mutation`](super::pb::Mutation) |
//! | global | `00`, `20…`, `30…`, `40…`, `41…`, `43…`, `44…`, `50…` | as in `pNNNN`, of merged records |
//! | global | `01` | [`pb::GlobalGroup`](super::pb::GlobalGroup) |
//! | global | `11` tenant `00` key | [`pb::MergedRecord`](super::pb::MergedRecord) |
//! | global | `90` home | [`pb::GlobalHome`](super::pb::GlobalHome) |
//! | global | `91` home `00` epoch (8 bytes) region `00` incarnation (8 bytes) | [`pb::GlobalStream`](super::pb::GlobalStream) |
//! | global | `93` home | [`pb::HomeContracts`](super::pb::HomeContracts) |
//! | global | `a0` task (16 bytes) | [`pb::CompensationTask`](super::pb::CompensationTask) |
//! | global | `a1` found at (8 bytes) task (16 bytes) | empty: the task is open |
//! | global | `a2` sequence (8 bytes) | [`pb::LedgerEntry`](super::pb::LedgerEntry) |
//!
//! `pNNNN` is the column family of a partition's regional group, `gNNNN` that of its global group, both in generation
//! 0. An installed snapshot creates generation N, `pNNNN.gN`. The number of a regional group is that of its partition;
//! a global group has the highest bit set as well. "Global" stands for all families of global groups, whose own keys
//! are in [`global`]. The keys `c0` to `c3` are in [`traffic`], and `02`, `31` and `32` in [`by_expiry`].
//!
//! Numbers are big endian, so that keys sort by them. Tenants, keys, endpoints and regions never contain the byte 0.

pub mod by_expiry;
pub mod global;
pub mod traffic;

use crate::base::ids::{
    CredentialName, Digest, EndpointName, Epoch, GroupId, HomeId, IdError, IdempotencyKey, PartitionId, RecordKey,
    RegionName, TenantId,
};
use crate::base::time::LogTime;

/// The column family of all groups' logs.
pub const LOG_FAMILY: &str = "log";
/// Key of the data directory's identity, in the default family.
pub const IDENTITY: &[u8] = b"identity";
/// Key of the mark that a clean shutdown leaves, in the default family.
pub(crate) const CLEAN_SHUTDOWN: &[u8] = b"whole";
/// Key of the last scrub, in the default family.
pub(crate) const SCRUB: &[u8] = b"scrub";
const GENERATION: &[u8] = b"generation";
/// Key of a group's state, in its family.
pub const STATE: &[u8] = &[0x00];
/// Key of the failover mode, in the family of the group that decides on the cluster configuration.
pub const FAILOVER: &[u8] = &[0x84];
/// Key of the limits for home leases and replication lag, in the same family.
pub const BOUNDS: &[u8] = &[0x85];
/// Key of the active version, in the same family.
pub(crate) const VERSION: &[u8] = &[0x86];
/// Key of the switches to registration, in the same family.
pub const REGISTRATION: &[u8] = &[0x87];
/// Key of what is known of lost keys, in the same family.
pub(crate) const LOSSES: &[u8] = &[0x88];
/// Key of the keyring, in the same family.
pub(crate) const KEYRING: &[u8] = &[0x7d];

const RECORD: u8 = 0x10;
const ENVELOPE: u8 = 0x20;
const EXPIRY: u8 = 0x30;
const IN_PROGRESS: u8 = 0x40;
const UNFINISHED: u8 = 0x41;
const VOTES: u8 = 0x42;
const FAILED: u8 = 0x43;
const KEPT: u8 = 0x44;
const HORIZON: u8 = 0x50;
const USAGE: u8 = 0x60;
const AUDIT: u8 = 0x70;
const CLEANUP: u8 = 0x7e;
const CREDENTIAL: u8 = 0x7f;
const REVISION: u8 = 0x80;
const SELECTION: u8 = 0x81;
const TENANT: u8 = 0x82;
const REGION: u8 = 0x83;
const LAST_CONTROL: u8 = 0x88;
const OUTBOX: u8 = 0xb0;

/// The column family of a group's state in a generation. Each installed snapshot creates a new generation.
#[must_use]
pub fn family(group: GroupId, generation: u64) -> String {
    let (scope, partition) = (if group.is_global() { 'g' } else { 'p' }, group.partition());
    match generation {
        0 => format!("{scope}{:04}", partition.0),
        _ => format!("{scope}{:04}.g{generation}", partition.0),
    }
}

/// The group and generation of a column family.
#[must_use]
pub fn parse_family(name: &str) -> Option<(GroupId, u64)> {
    let (group, generation) = match name.split_once(".g") {
        Some((group, generation)) => (group, generation.parse().ok()?),
        None => (name, 0),
    };
    let of = |scope| group.strip_prefix(scope).and_then(|number| number.parse().ok()).map(PartitionId);
    let group = of('p').map(GroupId::regional).or_else(|| of('g').map(GroupId::global))?;
    (family(group, generation) == name).then_some((group, generation))
}

/// Key of a group's current generation, in the default family.
#[must_use]
pub fn generation(group: GroupId) -> Vec<u8> {
    [GENERATION, &group.0.to_be_bytes()].concat()
}

/// Key of a group's vote.
#[must_use]
pub fn vote(group: GroupId) -> [u8; 4] {
    let [high, low] = group.0.to_be_bytes();
    [high, low, 0x00, b'v']
}

/// Key of the last purged log ID of a group.
#[must_use]
pub fn purged(group: GroupId) -> [u8; 4] {
    let [high, low] = group.0.to_be_bytes();
    [high, low, 0x00, b'p']
}

/// Key of a log entry.
#[must_use]
pub fn entry(group: GroupId, index: u64) -> [u8; 11] {
    let [high, low] = group.0.to_be_bytes();
    let [a, b, c, d, e, f, g, h] = index.to_be_bytes();
    [high, low, 0x01, a, b, c, d, e, f, g, h]
}

/// The first key after all entries of a group.
#[must_use]
pub fn entries_end(group: GroupId) -> [u8; 3] {
    let [high, low] = group.0.to_be_bytes();
    [high, low, 0x02]
}

/// The index in an entry's key.
#[must_use]
pub fn entry_index(key: &[u8]) -> Option<u64> {
    let index: [u8; 8] = key.get(3..11)?.try_into().ok()?;
    Some(u64::from_be_bytes(index))
}

/// The rows that are stored for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordRow<'a> {
    /// The record itself.
    Record,
    /// The mark of a key in progress.
    InProgress,
    /// The mark of an unfinished key.
    Unfinished,
    /// The mark of a key whose answer is a stored failure.
    Failed,
    /// The mark of a key that has the delivery of a webhook.
    Kept,
    /// The votes on the key, which may have no record.
    Votes,
    /// An envelope.
    Envelope(&'a Digest),
    /// The record's entry in the index of expiries.
    Expiry(LogTime),
}

impl RecordRow<'_> {
    /// Appends the key of this row to `bytes`.
    pub fn append_key(self, key: &RecordKey, bytes: &mut Vec<u8>) {
        match self {
            Self::Record => bytes.push(RECORD),
            Self::InProgress => bytes.push(IN_PROGRESS),
            Self::Unfinished => bytes.push(UNFINISHED),
            Self::Failed => bytes.push(FAILED),
            Self::Kept => bytes.push(KEPT),
            Self::Votes => bytes.push(VOTES),
            Self::Envelope(_) => bytes.push(ENVELOPE),
            Self::Expiry(at) => {
                bytes.push(EXPIRY);
                bytes.extend_from_slice(&at.unix_ms().to_be_bytes());
            }
        }
        push_name(key, bytes);
        if let Self::Envelope(digest) = self {
            bytes.push(0);
            bytes.extend_from_slice(&digest.0);
        }
    }

    fn of(self, key: &RecordKey) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(key.tenant.as_str().len() + key.key.as_str().len() + 35);
        self.append_key(key, &mut bytes);
        bytes
    }
}

fn push_name(key: &RecordKey, bytes: &mut Vec<u8>) {
    bytes.extend_from_slice(key.tenant.as_str().as_bytes());
    bytes.push(0);
    bytes.extend_from_slice(key.key.as_str().as_bytes());
}

/// Key of a record. Ciphertext is bound to these bytes, wherever it is stored.
#[must_use]
pub fn record(key: &RecordKey) -> Vec<u8> {
    RecordRow::Record.of(key)
}

/// Key of the mark of a key in progress. The ciphertext of its request is bound to these bytes.
#[must_use]
pub fn in_progress(key: &RecordKey) -> Vec<u8> {
    RecordRow::InProgress.of(key)
}

/// Key of the mark of a key with a delivery. The ciphertext of that delivery is bound to these bytes.
pub(crate) fn kept(key: &RecordKey) -> Vec<u8> {
    RecordRow::Kept.of(key)
}

/// Key of an envelope. Ciphertext is bound to these bytes, wherever it is stored.
#[must_use]
pub fn envelope(key: &RecordKey, digest: &Digest) -> Vec<u8> {
    RecordRow::Envelope(digest).of(key)
}

/// Key of a record's entry in the index of expiries.
#[must_use]
pub fn expiry(at: LogTime, key: &RecordKey) -> Vec<u8> {
    RecordRow::Expiry(at).of(key)
}

/// Key of an endpoint's horizon.
#[must_use]
pub fn horizon(tenant: &TenantId, endpoint: &EndpointName) -> Vec<u8> {
    endpoint_key(HORIZON, tenant, endpoint)
}

/// Key of an endpoint's usage.
#[must_use]
pub fn usage(tenant: &TenantId, endpoint: &EndpointName) -> Vec<u8> {
    endpoint_key(USAGE, tenant, endpoint)
}

fn endpoint_key(tag: u8, tenant: &TenantId, endpoint: &EndpointName) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(tenant.as_str().len() + endpoint.as_str().len() + 2);
    bytes.push(tag);
    bytes.extend_from_slice(tenant.as_str().as_bytes());
    bytes.push(0);
    bytes.extend_from_slice(endpoint.as_str().as_bytes());
    bytes
}

/// Key of an audit entry.
#[must_use]
pub fn audit(sequence: u64) -> Vec<u8> {
    [&[AUDIT][..], &sequence.to_be_bytes()].concat()
}

/// Key of a cleanup.
#[must_use]
pub(crate) fn cleanup(id: u64) -> Vec<u8> {
    [&[CLEANUP][..], &id.to_be_bytes()].concat()
}

/// Key of a credential.
#[must_use]
pub fn credential(name: &CredentialName) -> Vec<u8> {
    [&[CREDENTIAL][..], name.as_str().as_bytes()].concat()
}

/// Key of a policy revision.
#[must_use]
pub(crate) fn revision(number: u32) -> Vec<u8> {
    [&[REVISION][..], &number.to_be_bytes()].concat()
}

/// Key of a selection.
#[must_use]
pub(crate) fn selection(number: u32) -> Vec<u8> {
    [&[SELECTION][..], &number.to_be_bytes()].concat()
}

/// Key of a tenant.
#[must_use]
pub(crate) fn tenant(name: &TenantId) -> Vec<u8> {
    [&[TENANT][..], name.as_str().as_bytes()].concat()
}

/// Key of a registered region.
#[must_use]
pub fn region(name: &RegionName) -> Vec<u8> {
    [&[REGION][..], name.as_str().as_bytes()].concat()
}

/// Key of a mutation in the outbox, where it stays until it is replicated.
#[must_use]
pub fn outbox(home: &HomeId, epoch: Epoch, position: u64) -> Vec<u8> {
    [&[OUTBOX][..], home.as_str().as_bytes(), &[0], &epoch.0.to_be_bytes(), &position.to_be_bytes()].concat()
}

/// The range of a stream's mutations from a position on.
#[must_use]
pub(crate) fn outbox_from(home: &HomeId, epoch: Epoch, position: u64) -> (Vec<u8>, Vec<u8>) {
    let mut end = outbox(home, epoch, u64::MAX);
    end.push(0);
    (outbox(home, epoch, position), end)
}

/// The home, the epoch and the position in the key of a mutation.
#[must_use]
pub fn parse_outbox(bytes: &[u8]) -> Option<(HomeId, Epoch, u64)> {
    let (home, rest) = split_name(bytes.strip_prefix(&[OUTBOX])?, HomeId::parse)?;
    let (epoch, rest) = rest.split_first_chunk()?;
    let position = u64::from_be_bytes(rest.try_into().ok()?);
    Some((home, Epoch(u64::from_be_bytes(*epoch)), position))
}

/// Splits off the name of a region or home that ends at the byte 0.
fn split_name<T>(bytes: &[u8], parse: impl FnOnce(&str) -> Result<T, IdError>) -> Option<(T, &[u8])> {
    let at = bytes.iter().position(|byte| *byte == 0)?;
    let name = std::str::from_utf8(bytes.get(..at)?).ok()?;
    Some((parse(name).ok()?, bytes.get(at + 1..)?))
}

/// The range of all records after a key's.
#[must_use]
pub(crate) fn records_after(key: &RecordKey) -> (Vec<u8>, Vec<u8>) {
    let mut next = record(key);
    next.push(0);
    (next, vec![RECORD + 1])
}

/// The rows that are ordered by tenant and key, and have no other part in their key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyedRows {
    /// Regional records.
    Records,
    /// Merged records, in a global group.
    MergedRecords,
    /// Marks of keys in progress.
    InProgress,
    /// Marks of unfinished keys.
    Unfinished,
    /// Marks of keys whose answer is a stored failure.
    Failed,
    /// Marks of keys that have the delivery of a webhook.
    Kept,
    /// Votes.
    Votes,
}

impl KeyedRows {
    const fn tag(self) -> u8 {
        match self {
            Self::Records => RECORD,
            Self::MergedRecords => global::RECORD,
            Self::InProgress => IN_PROGRESS,
            Self::Unfinished => UNFINISHED,
            Self::Failed => FAILED,
            Self::Kept => KEPT,
            Self::Votes => VOTES,
        }
    }

    /// Appends the key of such a row to `bytes`.
    pub(crate) fn append_key(self, key: &RecordKey, bytes: &mut Vec<u8>) {
        bytes.push(self.tag());
        push_name(key, bytes);
    }

    /// The range of a tenant's rows whose idempotency key sorts after `after`. Every key sorts after the empty one.
    #[must_use]
    pub(crate) fn of_tenant(self, tenant: &TenantId, after: &str) -> (Vec<u8>, Vec<u8>) {
        let (tag, tenant) = ([self.tag()], tenant.as_str().as_bytes());
        ([&tag[..], tenant, &[0], after.as_bytes(), &[0]].concat(), [&tag[..], tenant, &[1]].concat())
    }

    /// The range of a tenant's rows whose idempotency key begins with `prefix`.
    #[must_use]
    pub(crate) fn with_prefix(self, tenant: &TenantId, prefix: &str) -> (Vec<u8>, Vec<u8>) {
        prefix_range(self.tag(), tenant, prefix)
    }

    /// The range of the rows of all tenants.
    #[must_use]
    pub(crate) fn all(self) -> (Vec<u8>, Vec<u8>) {
        (vec![self.tag()], vec![self.tag() + 1])
    }

    /// The name in the key of such a row.
    #[must_use]
    pub(crate) fn parse(self, bytes: &[u8]) -> Option<RecordKey> {
        parse_named(bytes.strip_prefix(&[self.tag()])?)
    }
}

/// The range of the cluster configuration. The rows that concern regions come last.
#[must_use]
pub(crate) fn config_range() -> (Vec<u8>, Vec<u8>) {
    (KEYRING.to_vec(), vec![LAST_CONTROL + 1])
}

/// The kinds of rows that have a tag of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowKind {
    /// Records.
    Records,
    /// The expiry index.
    Expiries,
    /// Envelopes.
    Envelopes,
    /// Usage of endpoints.
    Usages,
    /// Horizons of endpoints.
    Horizons,
    /// Cleanups.
    Cleanups,
    /// Credentials.
    Credentials,
    /// Revisions of the policies.
    Revisions,
    /// Selections.
    Selections,
    /// Tenants.
    Tenants,
    /// Regions.
    Regions,
}

/// The range of all keys of a kind.
#[must_use]
pub fn all(kind: RowKind) -> (Vec<u8>, Vec<u8>) {
    let tag = match kind {
        RowKind::Records => RECORD,
        RowKind::Expiries => EXPIRY,
        RowKind::Envelopes => ENVELOPE,
        RowKind::Usages => USAGE,
        RowKind::Horizons => HORIZON,
        RowKind::Cleanups => CLEANUP,
        RowKind::Credentials => CREDENTIAL,
        RowKind::Revisions => REVISION,
        RowKind::Selections => SELECTION,
        RowKind::Tenants => TENANT,
        RowKind::Regions => REGION,
    };
    (vec![tag], vec![tag + 1])
}

/// The range of the envelopes of one key.
#[must_use]
pub(crate) fn envelopes_of(key: &RecordKey) -> (Vec<u8>, Vec<u8>) {
    let mut end = envelope(key, &Digest([0xff; 32]));
    end.push(0);
    (envelope(key, &Digest([0; 32])), end)
}

/// The range of the envelopes of a tenant's keys that begin with `prefix`.
#[must_use]
pub(crate) fn envelopes_with_prefix(tenant: &TenantId, prefix: &str) -> (Vec<u8>, Vec<u8>) {
    prefix_range(ENVELOPE, tenant, prefix)
}

/// No text has the byte `ff`.
fn prefix_range(tag: u8, tenant: &TenantId, prefix: &str) -> (Vec<u8>, Vec<u8>) {
    let first = [&[tag][..], tenant.as_str().as_bytes(), &[0], prefix.as_bytes()].concat();
    (first.clone(), [first, vec![0xff]].concat())
}

/// The name and the digest in the key of an envelope.
#[must_use]
pub(crate) fn parse_envelope(bytes: &[u8]) -> Option<(RecordKey, Digest)> {
    let (name, digest) = bytes.strip_prefix(&[ENVELOPE])?.split_last_chunk()?;
    Some((parse_named(name.strip_suffix(&[0])?)?, Digest(*digest)))
}

/// The name in the key of a record.
#[must_use]
pub fn parse_record(bytes: &[u8]) -> Option<RecordKey> {
    parse_named(bytes.strip_prefix(&[RECORD])?)
}

/// The names in the key of a usage.
#[must_use]
pub fn parse_usage(bytes: &[u8]) -> Option<(TenantId, EndpointName)> {
    parse_of_endpoint(bytes.strip_prefix(&[USAGE])?)
}

/// The names in the key of a horizon.
#[must_use]
pub fn parse_horizon(bytes: &[u8]) -> Option<(TenantId, EndpointName)> {
    parse_of_endpoint(bytes.strip_prefix(&[HORIZON])?)
}

fn parse_of_endpoint(rest: &[u8]) -> Option<(TenantId, EndpointName)> {
    let at = rest.iter().position(|byte| *byte == 0)?;
    let tenant = std::str::from_utf8(rest.get(..at)?).ok()?;
    let endpoint = std::str::from_utf8(rest.get(at + 1..)?).ok()?;
    Some((TenantId::parse(tenant).ok()?, EndpointName::parse(endpoint).ok()?))
}

/// The range of all expiries from `from` on and before `until`.
#[must_use]
pub fn expiries(from: LogTime, until: LogTime) -> (Vec<u8>, Vec<u8>) {
    let at = |time: LogTime| {
        let [a, b, c, d, e, f, g, h] = time.unix_ms().to_be_bytes();
        vec![EXPIRY, a, b, c, d, e, f, g, h]
    };
    (at(from), at(until))
}

/// The range of all marks of keys in progress.
#[must_use]
pub fn all_in_progress() -> (Vec<u8>, Vec<u8>) {
    (vec![IN_PROGRESS], vec![IN_PROGRESS + 1])
}

fn parse_named(bytes: &[u8]) -> Option<RecordKey> {
    let at = bytes.iter().position(|byte| *byte == 0)?;
    let tenant = std::str::from_utf8(bytes.get(..at)?).ok()?;
    let key = std::str::from_utf8(bytes.get(at + 1..)?).ok()?;
    Some(RecordKey { tenant: TenantId::parse(tenant).ok()?, key: IdempotencyKey::parse(key).ok()? })
}

/// The name in the mark of a key in progress.
#[must_use]
pub fn parse_in_progress(bytes: &[u8]) -> Option<RecordKey> {
    parse_named(bytes.strip_prefix(&[IN_PROGRESS])?)
}

/// The time and the name in the key of an expiry.
#[must_use]
pub fn parse_expiry(bytes: &[u8]) -> Option<(LogTime, RecordKey)> {
    let rest = bytes.strip_prefix(&[EXPIRY])?;
    let at: [u8; 8] = rest.get(..8)?.try_into().ok()?;
    Some((LogTime::from_unix_ms(u64::from_be_bytes(at)), parse_named(rest.get(8..)?)?))
}

#[cfg(test)]
mod tests;
