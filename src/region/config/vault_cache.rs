//! The vault for the cluster configuration that this node has applied.

use std::sync::{Arc, PoisonError, RwLock};

use crate::rules::cluster_config::ClusterConfig;
use crate::storage::encryption::{RootKeys, Vault};

/// This node's root keys, and the last vault that was made with them.
pub(crate) struct VaultCache {
    pub(crate) roots: RootKeys,
    last: RwLock<Arc<Vault>>,
}

impl VaultCache {
    pub(crate) fn new(roots: RootKeys) -> Self {
        Self { roots, last: RwLock::default() }
    }

    pub(crate) fn of(&self, config: &ClusterConfig) -> Arc<Vault> {
        let last = Arc::clone(&self.last.read().unwrap_or_else(PoisonError::into_inner));
        if Arc::ptr_eq(last.protection(), &config.protection) {
            return last;
        }
        let next = Arc::new(last.following(Arc::clone(&config.protection), &self.roots));
        *self.last.write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(&next);
        next
    }
}
