//! Reads what the regional groups of a single-region cluster hand over to the global groups when the cluster is
//! expanded: the cluster configuration, row by row as stored, and the horizons.

use bytes::Bytes;

use super::group::{decode_horizon, require_parsed};
use super::{GroupBatch, GroupStore, StoreError};
use crate::base::ids::{EndpointName, TenantId};
use crate::storage::codec::keys;

/// A row as stored: key and value.
pub(crate) type StoredRow = (Bytes, Bytes);

impl GroupStore {
    /// The rows of the cluster configuration: first the general ones, then those of the regions with the failover mode
    /// and limits.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn config_rows(&self) -> Result<(Vec<StoredRow>, Vec<StoredRow>), StoreError> {
        let rows = |range| self.rows(range, usize::MAX, |key, value| Ok((Bytes::copy_from_slice(key), value)));
        let (first, end) = keys::config_range();
        let (regions, _) = keys::all(keys::RowKind::Regions);
        Ok((rows((first, regions.clone()))?, rows((regions, end))?))
    }

    /// Whether a row with this key is stored.
    ///
    /// # Errors
    /// If the disk fails.
    pub(crate) fn has_row(&self, key: &[u8]) -> Result<bool, StoreError> {
        Ok(self.read_row(key, |_| ())?.is_some())
    }

    /// The horizon of every endpoint that has one, in milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub fn horizons(&self) -> Result<Vec<(TenantId, EndpointName, u64)>, StoreError> {
        self.rows(keys::all(keys::RowKind::Horizons), usize::MAX, |key, value| {
            let (tenant, endpoint) = require_parsed(keys::parse_horizon(key), "a horizon")?;
            Ok((tenant, endpoint, decode_horizon(&value)?))
        })
    }
}

impl GroupBatch {
    /// Writes rows of the cluster configuration and of traffic. All other rows are skipped.
    pub(crate) fn put_config_rows(&mut self, rows: &[StoredRow]) {
        let ranges = [keys::config_range(), keys::traffic::all()];
        let is_inherited = |(key, _): &&StoredRow| ranges.iter().any(|(first, end)| *key >= *first && *key < *end);
        for (key, value) in rows.iter().filter(is_inherited) {
            self.put(key, value);
        }
    }
}
