//! The hash function of the tables that every call uses. Its values are never stored or sent.

use std::hash::{BuildHasher, RandomState};

/// aHash with random keys, because clients choose what is hashed. The keys come from the standard library, whose
/// randomness follows the seed of a simulation.
#[derive(Clone, Debug)]
pub(crate) struct KeyedHasher(ahash::RandomState);

impl Default for KeyedHasher {
    fn default() -> Self {
        let random = RandomState::new();
        let [a, b, c, d] = [0_u8, 1, 2, 3].map(|number| random.hash_one(number));
        Self(ahash::RandomState::with_seeds(a, b, c, d))
    }
}

impl BuildHasher for KeyedHasher {
    type Hasher = ahash::AHasher;

    fn build_hasher(&self) -> Self::Hasher {
        self.0.build_hasher()
    }
}
