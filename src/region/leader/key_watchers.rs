//! Wakes calls that wait for a key to change. Keys share a fixed number of notifiers, so a call can wake for another
//! key and has to read its own again.

use std::hash::BuildHasher as _;
use std::sync::Arc;

use tokio::sync::Notify;

use crate::base::hashing::KeyedHasher;
use crate::base::ids::RecordKey;
use crate::consensus::state_machine::ChangedKey;

const NOTIFIERS: usize = 256;

/// The notifiers of one partition.
pub(crate) struct KeyWatchers {
    notifiers: Vec<Notify>,
    fallback: Notify,
    hasher: KeyedHasher,
    /// Notified when anything was applied.
    pub(crate) applied: Arc<Notify>,
}

impl Default for KeyWatchers {
    fn default() -> Self {
        let bells = (0..NOTIFIERS).map(|_| Notify::new()).collect();
        Self { notifiers: bells, fallback: Notify::new(), hasher: KeyedHasher::default(), applied: Arc::default() }
    }
}

impl KeyWatchers {
    /// The notifier of a key.
    pub(crate) fn notifier(&self, key: &RecordKey) -> &Notify {
        let hash = self.hasher.hash_one(key);
        let at = usize::try_from(hash).unwrap_or_default() % NOTIFIERS;
        self.notifiers.get(at).unwrap_or(&self.fallback)
    }

    /// Notifies the calls that wait for the changed keys.
    pub(crate) fn notify_changes(&self, changes: &[ChangedKey]) {
        for change in changes {
            self.notifier(&change.key).notify_waiters();
        }
        self.applied.notify_waiters();
    }

    /// Notifies all waiting calls: each reads its key again.
    pub(crate) fn notify_all(&self) {
        for bell in self.notifiers.iter().chain([&self.fallback]) {
            bell.notify_waiters();
        }
    }
}
