//! Wakes calls that wait for a key to change. Keys share a fixed number of notifiers, so a call can wake for another
//! key and has to read its own again.

use std::hash::BuildHasher as _;
use std::sync::Arc;

use tokio::sync::Notify;

use crate::hashing::KeyedHasher;
use crate::ids::RecordKey;
use crate::state_machine::ChangedKey;

const NOTIFIERS: usize = 256;

/// The notifiers of one partition.
pub(crate) struct KeyWatchers {
    notifiers: Vec<Notify>,
    fallback: Notify,
    hasher: KeyedHasher,
    /// Notified when anything was applied.
    pub(crate) applied: Arc<Notify>,
    /// Notified when a change of a `local` key was applied.
    pub(crate) applied_local: Notify,
}

impl Default for KeyWatchers {
    fn default() -> Self {
        let bells = (0..NOTIFIERS).map(|_| Notify::new()).collect();
        Self {
            notifiers: bells,
            fallback: Notify::new(),
            hasher: KeyedHasher::default(),
            applied: Arc::default(),
            applied_local: Notify::new(),
        }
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
        if changes.iter().any(|change| change.is_local) {
            self.applied_local.notify_waiters();
        }
    }

    /// Notifies all waiting calls: each reads its key again.
    pub(crate) fn notify_all(&self) {
        for bell in self.notifiers.iter().chain([&self.fallback]) {
            bell.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::fixture::key;

    #[test]
    fn only_changes_of_local_keys_notify_the_shipper_of_local_keys() {
        let watchers = KeyWatchers::default();
        let is_notified = |is_local| {
            let mut notified = std::pin::pin!(watchers.applied_local.notified());
            notified.as_mut().enable();
            watchers.notify_changes(&[ChangedKey { key: key("a"), active_grant: None, is_local }]);
            notified.as_mut().enable()
        };
        assert_eq!([is_notified(false), is_notified(true)], [false, true]);
    }
}
