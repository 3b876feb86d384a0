//! The counts of one endpoint. `proto/holdfast/v1/traffic.proto` defines each of them.

use std::collections::BTreeMap;

use crate::base::limits;

/// The name under which endpoints, verdicts and client versions beyond a limit are counted.
pub(crate) const OTHER: &str = "(other)";

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// The upper bounds of [`Counts::replay_ages`], exclusive. Its last bucket has none.
pub(crate) const REPLAY_AGE_BOUNDS_MS: [u64; 8] =
    [MINUTE_MS, 10 * MINUTE_MS, HOUR_MS, 6 * HOUR_MS, DAY_MS, 3 * DAY_MS, 7 * DAY_MS, 30 * DAY_MS];

/// The requests to an endpoint in some period.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Requests that named a key.
    pub with_key: u64,
    /// Requests that named none.
    pub without_key: u64,
    /// Requests that reached the application without a grant.
    pub unprotected: u64,
    /// Requests without a key that were compared with earlier ones.
    pub compared_without_key: u64,
    /// Those of them that were equal to an earlier one.
    pub repeated_without_key: u64,
    /// Requests whose key has the form of a child key.
    pub child_keys: u64,
    /// Attempts of a gateway after the first one of a request.
    pub upstream_retries: u64,
    /// Requests by result, such as `replayed` or `key-reused`.
    pub verdicts: BTreeMap<String, u64>,
    /// Requests by client version.
    pub clients: BTreeMap<String, ClientCounts>,
    /// Replays by the age of the key, with the bounds [`REPLAY_AGE_BOUNDS_MS`].
    pub replay_ages: [u64; 9],
}

/// The requests of one client version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientCounts {
    /// All of them.
    pub requests: u64,
    /// Those without a key.
    pub without_key: u64,
    /// Those that repeated an earlier one.
    pub retries: u64,
    /// Those that reused a key with another payload.
    pub conflicts: u64,
}

impl Counts {
    /// All requests.
    #[must_use]
    pub const fn requests(&self) -> u64 {
        self.with_key.saturating_add(self.without_key)
    }

    /// The requests with this result.
    #[must_use]
    pub fn verdict(&self, name: &str) -> u64 {
        self.verdicts.get(name).copied().unwrap_or(0)
    }

    /// The requests that reused a key with another payload.
    #[must_use]
    pub fn conflicts(&self) -> u64 {
        self.verdict("key-reused")
    }

    /// The value of [`Self::replay_ages`] that begins with these numbers. `None` if they are too many.
    #[must_use]
    pub(crate) fn pad_replay_ages(first: &[u64]) -> Option<[u64; 9]> {
        let mut ages = [0; 9];
        ages.get_mut(..first.len())?.copy_from_slice(first);
        Some(ages)
    }

    /// Adds other counts. Sums saturate. Verdicts beyond their limit, and client versions beyond `max_clients`, count
    /// as [`OTHER`].
    pub fn add(&mut self, more: &Self, max_clients: usize) {
        add(&mut self.with_key, more.with_key);
        add(&mut self.without_key, more.without_key);
        add(&mut self.unprotected, more.unprotected);
        add(&mut self.compared_without_key, more.compared_without_key);
        add(&mut self.repeated_without_key, more.repeated_without_key);
        add(&mut self.child_keys, more.child_keys);
        add(&mut self.upstream_retries, more.upstream_retries);
        self.replay_ages.iter_mut().zip(more.replay_ages).for_each(|(sum, count)| add(sum, count));
        for (name, count) in &more.verdicts {
            add(bounded_entry(&mut self.verdicts, name, limits::MAX_TRAFFIC_VERDICTS), *count);
        }
        for (version, counts) in &more.clients {
            bounded_entry(&mut self.clients, version, max_clients).add(counts);
        }
    }
}

impl ClientCounts {
    /// Adds other counts. Sums saturate.
    pub const fn add(&mut self, more: &Self) {
        add(&mut self.requests, more.requests);
        add(&mut self.without_key, more.without_key);
        add(&mut self.retries, more.retries);
        add(&mut self.conflicts, more.conflicts);
    }
}

const fn add(sum: &mut u64, count: u64) {
    *sum = sum.saturating_add(count);
}

/// The entry of a name, or that of [`OTHER`] if the name is new and the map has `most` other names.
fn bounded_entry<'a, T: Default>(map: &'a mut BTreeMap<String, T>, name: &str, most: usize) -> &'a mut T {
    let names = map.len() - usize::from(map.contains_key(OTHER));
    let name = if names < most || map.contains_key(name) { name } else { OTHER };
    map.entry(name.to_owned()).or_default()
}
