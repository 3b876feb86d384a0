//! Recently failed keys: those whose last caller got no response. Metrics count how many of their retries succeed. The
//! size is bounded, and the oldest keys are removed first.

use std::collections::{HashSet, VecDeque};

use sha2::{Digest as _, Sha256};

/// Maximum number of keys.
const MAX_KEYS: usize = 16_384;

/// The digest of a tenant and a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct KeyDigest([u8; 16]);

/// The set of keys, in the order of insertion.
#[derive(Debug, Default)]
pub(super) struct RecentFailures {
    keys: HashSet<KeyDigest>,
    order: VecDeque<KeyDigest>,
}

impl KeyDigest {
    pub(super) fn of(tenant: &str, key: &[u8]) -> Self {
        let digest = Sha256::new().chain_update(tenant).chain_update([0]).chain_update(key).finalize();
        let mut short = [0; 16];
        short.iter_mut().zip(digest).for_each(|(byte, from)| *byte = from);
        Self(short)
    }
}

impl RecentFailures {
    pub(super) fn insert(&mut self, key: &KeyDigest) {
        if !self.keys.insert(*key) {
            return;
        }
        self.order.push_back(*key);
        if self.order.len() > MAX_KEYS
            && let Some(oldest) = self.order.pop_front()
        {
            self.keys.remove(&oldest);
        }
    }

    /// Removes a key. Returns whether it was in the set.
    pub(super) fn remove(&mut self, key: &KeyDigest) -> bool {
        let known = self.keys.remove(key);
        if known {
            self.order.retain(|other| other != key);
        }
        known
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> KeyDigest {
        KeyDigest::of("t", &number.to_be_bytes())
    }

    #[test]
    fn a_key_is_stored_once() {
        let mut recent = RecentFailures::default();
        recent.insert(&key(1));
        recent.insert(&key(1));
        assert!(recent.remove(&key(1)) && !recent.remove(&key(1)) && recent.order.is_empty());
        assert_ne!(KeyDigest::of("a", b"b"), KeyDigest::of("ab", b""));
    }

    #[test]
    fn the_oldest_go() {
        let mut recent = RecentFailures::default();
        (0..=MAX_KEYS).for_each(|number| recent.insert(&key(number)));
        assert_eq!((recent.keys.len(), recent.order.len()), (MAX_KEYS, MAX_KEYS));
        assert!(!recent.remove(&key(0)) && recent.remove(&key(1)) && recent.remove(&key(MAX_KEYS)));
    }
}
