//! The load of one endpoint: its rates, its records, and the size of each record on disk.

use crate::base::ids::{EndpointName, HomeId, IdempotencyKey, RecordKey, TenantId};
use crate::base::limits;
use crate::reports::capacity::key_footprint::{KeyFootprint, KeyRequest};
use crate::reports::capacity::measurements;
use crate::reports::capacity::workload::EndpointWorkload;
use crate::rules::reservation::record::{GrantTerms, OnLapse};
use crate::storage::codec::batch::{self, Batch};
use crate::storage::codec::{ended, keys, pb, record};

/// The load of an endpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct EndpointLoad {
    /// The endpoint's name.
    pub name: EndpointName,
    /// New keys per second at the peak.
    pub peak_per_s: f64,
    /// Calls per second at the peak.
    pub peak_operations_per_s: f64,
    /// The number of records that are stored at the same time.
    pub records: u64,
    /// Keys that are in progress at the same time at the peak, if every attempt takes its whole lease.
    pub in_progress: u64,
    /// The size of a record.
    pub stored: StoredSize,
}

/// The size of one completed key after compaction, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct StoredSize {
    /// The record, its pointer, and the envelope unless it is large.
    pub table: f64,
    /// A large envelope, which has a row of its own.
    pub blob: f64,
    /// In memory: its share of the tables' filters and indexes.
    pub index_memory: f64,
    /// In the Raft log.
    pub log: f64,
}

impl EndpointLoad {
    /// Computes the load of an endpoint.
    #[must_use]
    pub(crate) fn of(endpoint: &EndpointWorkload) -> Self {
        Self {
            name: endpoint.name.clone(),
            peak_per_s: endpoint.peak_per_s(),
            peak_operations_per_s: endpoint.peak_operations_per_s(),
            records: round_up(endpoint.records()),
            in_progress: round_up(endpoint.in_progress()),
            stored: StoredSize::of(endpoint),
        }
    }

    /// Bytes of all records, without large envelopes.
    #[must_use]
    pub(crate) fn table_bytes(&self) -> f64 {
        self.records as f64 * self.stored.table
    }

    /// Bytes of all large envelopes.
    #[must_use]
    pub(crate) fn blob_bytes(&self) -> f64 {
        self.records as f64 * self.stored.blob
    }
}

impl StoredSize {
    /// Computes the size of a key, with the average sizes of the endpoint.
    #[must_use]
    pub(crate) fn of(endpoint: &EndpointWorkload) -> Self {
        let Some(key) = average_key(endpoint) else { return Self::default() };
        let at = key.completed.expires_at().unwrap_or_default();
        let pointer = keys::record(&key.key).len() + ended::encode_pointer(at).len();
        let record = keys::expiry(at, &key.key).len() + record::encode(&key.completed).len();
        let log = batch::encode(&Batch { clock_unix_ms: 0, is_dated: false, operations: key.commands.to_vec() }).len();
        let names = (pointer + record) as f64;
        let compressed = key.envelope.len() as f64 * endpoint.compresses_to;
        let (rows, in_table, blob) = match key.envelope.len() > limits::MAX_INLINE_ANSWER_BYTES {
            false => (ROWS_PER_RECORD - 1.0, compressed, 0.0),
            true => {
                let row_key = keys::by_expiry::large_answer(at, &key.key, &key.digest).len();
                (ROWS_PER_RECORD, 0.0, compressed + row_key as f64)
            }
        };
        let filters = rows * limits::FILTER_BITS_PER_ENTRY / 8.0;
        // A row is never split among blocks.
        let blocks = (names + key.envelope.len().min(limits::BLOCK_BYTES) as f64) / limits::BLOCK_BYTES as f64;
        let index = blocks * measurements::INDEX_ENTRY_BYTES;
        Self {
            table: names * measurements::RECORD_COMPRESSION + in_table,
            blob,
            index_memory: filters + index,
            log: log as f64,
        }
    }
}

/// The most rows of a completed key: its pointer, its record, and its envelope if that is large.
pub(crate) const ROWS_PER_RECORD: f64 = 3.0;

/// A position and a time as in a busy cluster, because larger numbers take more bytes.
const POSITION: u64 = 1_000_000_000;
const AT_UNIX_MS: u64 = 1_800_000_000_000;

/// An average key of an endpoint. `None` if a size is invalid, which the bounds of a plan exclude.
fn average_key(endpoint: &EndpointWorkload) -> Option<KeyFootprint> {
    let bytes = usize::try_from(endpoint.key_bytes).ok()?;
    let tenant = bytes.saturating_sub(holdfast_client::keys::MAX_KEY_BYTES).clamp(1, limits::MAX_TENANT_BYTES);
    let key = RecordKey {
        tenant: TenantId::parse(&"t".repeat(tenant)).ok()?,
        key: IdempotencyKey::parse(&"k".repeat(bytes.checked_sub(tenant)?)).ok()?,
    };
    let body = vec![0; usize::try_from(endpoint.envelope_bytes).ok()?];
    KeyFootprint::of(&KeyRequest {
        key,
        home: HomeId::parse("home").ok()?,
        endpoint: endpoint.name.clone(),
        terms: GrantTerms {
            policy_revision: 1,
            lease_ms: u32::try_from(endpoint.lease_ms).ok()?,
            on_lapse: OnLapse::Hold,
            retention_ms: endpoint.retention_ms,
        },
        fingerprint: [0; 32],
        nonce: [0; 16],
        envelope: pb::Envelope { status: 200, headers: Vec::new(), body: body.into() },
        position: POSITION,
        at_unix_ms: AT_UNIX_MS,
    })
}

/// Rounds up, saturating at `u64::MAX`.
pub(super) fn round_up(value: f64) -> u64 {
    value.ceil() as u64
}
