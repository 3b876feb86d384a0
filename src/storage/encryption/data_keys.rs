//! Unwraps the secrets of a keyring, and makes the changes that add or rotate keys.

use std::collections::{BTreeMap, BTreeSet};

use super::cipher::{Cipher, derive};
use super::{RootKeys, VaultError};
use crate::base::ids::TenantId;
use crate::rules::cluster_config::ClusterConfig;
use crate::rules::cluster_config::protection::{DataKey, Keyring, KeyringChange, KeyringRoot};
use crate::storage::codec::CodecError;

/// 32 random bytes.
pub(crate) type Secret = [u8; 32];

const SIGNING: &[u8] = b"signing secret";

/// A keyring that is unwrapped.
pub(super) struct DataKeys {
    pub(super) signing_secret: Secret,
    pub(super) ciphers: BTreeMap<u64, Cipher>,
    /// The keys that are not retired.
    of_tenants: BTreeMap<TenantId, u64>,
    shared: u64,
}

impl DataKeys {
    pub(super) fn open(keyring: &Keyring, roots: &RootKeys) -> Result<Self, VaultError> {
        // A region that was the only one has handed its keys to the global group.
        if keyring.keys.is_empty() {
            return Err(VaultError::NewerKey(keyring.last_key_id));
        }
        let root = roots.cipher(keyring.root.id).ok_or(VaultError::Locked(keyring.root.id))?;
        let signing_secret = unwrap_secret(&root, SIGNING, &keyring.root.wrapped_signing_secret)?;
        let mut keys = Self { signing_secret, ciphers: BTreeMap::new(), of_tenants: BTreeMap::new(), shared: 0 };
        for (id, key) in &keyring.keys {
            keys.ciphers.insert(*id, Cipher::new(&unwrap_secret(&root, &context(key.tenant.as_ref()), &key.wrapped)?));
            match (&key.tenant, key.retired_by) {
                (_, Some(_)) => {}
                (Some(tenant), None) => _ = keys.of_tenants.insert(tenant.clone(), *id),
                (None, None) => keys.shared = *id,
            }
        }
        Ok(keys)
    }

    /// The key that encrypts for a tenant, with its id.
    pub(super) fn current(&self, tenant: &TenantId) -> Result<(u64, &Cipher), CodecError> {
        let id = self.of_tenants.get(tenant).copied().unwrap_or(self.shared);
        Ok((id, self.ciphers.get(&id).ok_or(CodecError::Field { what: "the keyring", field: "shared key" })?))
    }
}

/// Makes one change of a cluster's keyring.
pub struct KeyMaker<'a> {
    /// The configuration that the change is for.
    pub config: &'a ClusterConfig,
    /// The root keys of this node.
    pub roots: &'a RootKeys,
    /// New randomness, from which all new secrets are derived. It is not stored.
    pub seed: Secret,
}

impl KeyMaker<'_> {
    /// Keys for the registered tenants that have none. `None` if all have one, or nothing can be wrapped.
    #[must_use]
    pub(crate) fn missing_keys(self) -> Option<KeyringChange> {
        let keyring = self.config.protection.keyring.as_ref()?;
        let current = keyring.keys.values().filter(|key| key.retired_by.is_none());
        let served: BTreeSet<_> = current.filter_map(|key| key.tenant.as_ref()).collect();
        let lacking = self.config.tenants.keys().filter(|tenant| !served.contains(tenant));
        let added = self.new_keys(&self.roots.cipher(keyring.root.id)?, lacking.map(Some));
        let (expected_last_key_id, kept) = (keyring.last_key_id, BTreeMap::new());
        (!added.is_empty()).then_some(KeyringChange { expected_last_key_id, root: None, kept, added })
    }

    /// New keys for all tenants, wrapped by this node's first root key. `next_cluster_key` is the number of the next key
    /// that signs tokens. `None` if the node has no root key.
    ///
    /// # Errors
    /// If the present keys cannot be unwrapped, and their root key is not declared lost.
    pub fn rotation(self, next_cluster_key: u32) -> Result<Option<KeyringChange>, VaultError> {
        let Some((id, root)) = self.roots.first().and_then(|id| Some((id, self.roots.cipher(id)?))) else {
            return Ok(None);
        };
        let before = self.config.protection.keyring.as_deref();
        let (mut signing_secret, mut kept) = (derive(&self.seed, SIGNING), BTreeMap::new());
        match before.map(|keyring| (keyring, self.roots.cipher(keyring.root.id))) {
            Some((keyring, Some(old))) => {
                signing_secret = unwrap_secret(&old, SIGNING, &keyring.root.wrapped_signing_secret)?;
                for (id, key) in &keyring.keys {
                    let context = context(key.tenant.as_ref());
                    kept.insert(*id, root.encrypt(&context, &old.decrypt(&context, &key.wrapped)?));
                }
            }
            Some((keyring, None)) if !self.roots.is_lost(keyring.root.id) => {
                return Err(VaultError::Locked(keyring.root.id));
            }
            Some((_, None)) | None => {}
        }
        Ok(Some(KeyringChange {
            expected_last_key_id: before.map_or(0, |keyring| keyring.last_key_id),
            root: Some(KeyringRoot {
                id,
                wrapped_signing_secret: root.encrypt(SIGNING, &signing_secret),
                first_cluster_key: before.map_or(next_cluster_key, |keyring| keyring.root.first_cluster_key),
            }),
            kept,
            added: self.new_keys(&root, self.config.tenants.keys().map(Some).chain([None])),
        }))
    }

    fn new_keys<'t>(&self, root: &Cipher, tenants: impl Iterator<Item = Option<&'t TenantId>>) -> Vec<DataKey> {
        let new_key = |tenant: Option<&TenantId>| {
            let context = context(tenant);
            let wrapped = root.encrypt(&context, &derive(&self.seed, &context));
            DataKey { tenant: tenant.cloned(), wrapped, retired_by: None }
        };
        tenants.map(new_key).collect()
    }
}

/// What a wrapped data key is bound to.
fn context(tenant: Option<&TenantId>) -> Vec<u8> {
    format!("data key {}", tenant.map_or("", TenantId::as_str)).into_bytes()
}

fn unwrap_secret(root: &Cipher, context: &[u8], wrapped: &[u8]) -> Result<Secret, CodecError> {
    let secret = root.decrypt(context, wrapped)?;
    secret.as_ref().try_into().map_err(|_| CodecError::Field { what: "the keyring", field: "secret" })
}
