//! The rows of the cluster configuration.

use std::sync::Arc;

use super::{GroupBatch, GroupStore, StoreError};
use crate::rules::cluster_config::ConfigWrite;
use crate::rules::cluster_config::command::PolicySource;
use crate::rules::cluster_config::erasures::ErasureList;
use crate::rules::cluster_config::protection::Protection;
use crate::rules::cluster_config::state::{ClusterConfig, Revision};
use crate::storage::codec::cluster_config as codec;
use crate::storage::codec::keys::{self, RowKind};
use crate::storage::codec::{credentials, losses, protection, registration};

impl GroupStore {
    /// The cluster configuration.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub fn cluster_config(&self) -> Result<ClusterConfig, StoreError> {
        let revisions =
            self.rows(keys::all(RowKind::Revisions), usize::MAX, |_, row| Ok(codec::decode_revision(row)?))?;
        let selections =
            self.rows(keys::all(RowKind::Selections), usize::MAX, |_, row| Ok(codec::decode_selection(row)?))?;
        let tenants = self.rows(keys::all(RowKind::Tenants), usize::MAX, |_, row| Ok(codec::decode_tenant(row)?))?;
        let regions = self.rows(keys::all(RowKind::Regions), usize::MAX, |_, row| Ok(codec::decode_region(row)?))?;
        let credentials =
            self.rows(keys::all(RowKind::Credentials), usize::MAX, |_, row| Ok(credentials::decode(row)?))?;
        let cleanups =
            self.rows(keys::all(RowKind::Cleanups), usize::MAX, |_, row| Ok(protection::decode_cleanup(row)?))?;
        let keyring = self.row(keys::KEYRING)?.map(protection::decode_keyring).transpose()?.map(Arc::new);
        let mut state = ClusterConfig {
            protection: Arc::new(Protection { keyring, cleanups: cleanups.into_iter().collect() }),
            credentials: Arc::new(credentials.into_iter().collect()),
            selections: selections.into_iter().collect(),
            tenants: tenants.into_iter().collect(),
            regions: regions.into_iter().collect(),
            ..ClusterConfig::default()
        };
        for (number, revision, sources) in revisions {
            state.revisions.insert(number, Arc::new(revision));
            // Revisions are in ascending order, and the last one is active.
            state.sources = sources.into();
        }
        if let Some(bytes) = self.row(keys::FAILOVER)? {
            state.failover = codec::decode_failover(bytes)?;
        }
        if let Some(bytes) = self.row(keys::BOUNDS)? {
            state.replication_limits = codec::decode_replication_limits(bytes)?;
        }
        if let Some(bytes) = self.row(keys::VERSION)? {
            state.version = codec::decode_version(bytes)?;
        }
        if let Some(bytes) = self.row(keys::REGISTRATION)? {
            state.registration = registration::decode_switches(bytes)?;
        }
        if let Some(bytes) = self.row(keys::LOSSES)? {
            state.losses = losses::decode(bytes)?;
        }
        Ok(state)
    }

    /// Adds the erasures in the group's audit log to a list.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub(crate) fn read_erasures(&self, list: &mut ErasureList) -> Result<(), StoreError> {
        self.rows((keys::audit(0), keys::audit(u64::MAX)), usize::MAX, |_, row| {
            list.add_audited(codec::decode_audit(row)?).map_err(StoreError::Damaged)
        })?;
        if let Some(oldest) = self.audit(0, 1)?.pop().filter(|oldest| oldest.sequence > 1) {
            list.since_unix_ms = list.since_unix_ms.max(oldest.at.unix_ms());
        }
        Ok(())
    }

    /// A revision of the policies with its files.
    ///
    /// # Errors
    /// If the disk fails or stored data is damaged.
    pub fn revision(&self, number: u32) -> Result<Option<(Revision, Vec<PolicySource>)>, StoreError> {
        let Some(bytes) = self.row(&keys::revision(number))? else { return Ok(None) };
        let (_, revision, sources) = codec::decode_revision(bytes)?;
        Ok(Some((revision, sources)))
    }
}

impl GroupBatch {
    /// Writes the rows that a decision changed. `state` is the new cluster configuration: what it lacks is removed.
    pub(crate) fn put_config(&mut self, state: &ClusterConfig, writes: &[ConfigWrite]) {
        for write in writes {
            let (key, value) = match write {
                ConfigWrite::Revision(number) | ConfigWrite::RevisionRemoved(number) => {
                    let encode = |revision| codec::encode_revision(*number, revision, &state.sources);
                    (keys::revision(*number), state.revisions.get(number).map(|revision| encode(revision)))
                }
                ConfigWrite::Selection(number) => {
                    let encode = |spec: &String| codec::encode_selection(*number, spec);
                    (keys::selection(*number), state.selections.get(number).map(encode))
                }
                ConfigWrite::Tenant(name) => {
                    (keys::tenant(name), state.tenants.get(name).map(|tenant| codec::encode_tenant(name, tenant)))
                }
                ConfigWrite::Credential(name) => {
                    (keys::credential(name), state.credentials.named(name).map(|known| credentials::encode(known)))
                }
                ConfigWrite::Region(name) => {
                    (keys::region(name), state.regions.get(name).map(|region| codec::encode_region(name, region)))
                }
                ConfigWrite::Keyring => {
                    (keys::KEYRING.to_vec(), state.protection.keyring.as_deref().map(protection::encode_keyring))
                }
                ConfigWrite::Cleanup(id) => {
                    let cleanup = state.protection.cleanups.get(id);
                    (keys::cleanup(*id), cleanup.map(|cleanup| protection::encode_cleanup(*id, cleanup)))
                }
                ConfigWrite::Failover => (keys::FAILOVER.to_vec(), Some(codec::encode_failover(state.failover))),
                ConfigWrite::Losses => (keys::LOSSES.to_vec(), Some(losses::encode(&state.losses))),
                ConfigWrite::Bounds => {
                    (keys::BOUNDS.to_vec(), Some(codec::encode_replication_limits(state.replication_limits)))
                }
                ConfigWrite::Version => (keys::VERSION.to_vec(), Some(codec::encode_version(state.version))),
                ConfigWrite::Registration => {
                    (keys::REGISTRATION.to_vec(), Some(registration::encode_switches(&state.registration)))
                }
            };
            match value {
                Some(value) => self.put(key, value),
                None => self.delete(key),
            }
        }
    }
}
