//! What became of retries: the duplicates that were prevented, and the result for each key that was retried.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

use super::catalog;
use super::exposition::Page;
use super::label_sets::{LABEL_SET_LIMITS, LabelSets};
use super::recorders::ReserveLabels;

/// Retried keys that are remembered, so that further retries of them are not counted again: 1 MiB.
const REMEMBERED_KEYS: usize = 1 << 18;

/// The answer to a Reserve of a key that had been granted before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Retry {
    /// The first response.
    Replayed,
    /// The first attempt is still running. This is no result yet.
    InProgress,
    /// The outcome is unknown, and the key is held.
    Unknown,
    /// The outcome is unknown, and the key was granted again as a possible duplicate.
    Flagged,
}

/// Tenant, endpoint, client version. The counters are prevented duplicates, and keys by result.
pub(super) static RETRIES: LazyLock<LabelSets<3, 4>> =
    LazyLock::new(|| LabelSets::new(&catalog::RETRIED_KEYS, [true; 3], LABEL_SET_LIMITS));

/// Counts a retry of `key`.
pub(crate) fn count_retry(whose: ReserveLabels<'_>, key: &str, retry: Retry) {
    let ReserveLabels { tenant, endpoint, severity: _, client_version } = whose;
    let is_new = retry != Retry::InProgress && remember(tenant, key, retry);
    RETRIES.add([tenant, endpoint.as_str(), client_version], |[prevented, replayed, flagged, unknown]| {
        prevented.add(u64::from(retry != Retry::Flagged));
        match retry {
            Retry::Replayed => replayed.add(u64::from(is_new)),
            Retry::Flagged => flagged.add(u64::from(is_new)),
            Retry::Unknown => unknown.add(u64::from(is_new)),
            Retry::InProgress => {}
        }
    });
}

/// Remembers the result of a key, in place of another one. Returns whether it is new.
fn remember(tenant: &str, key: &str, retry: Retry) -> bool {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    static SLOTS: [AtomicU32; REMEMBERED_KEYS] = [const { AtomicU32::new(0) }; REMEMBERED_KEYS];
    let hash = HASHER.hash_one((tenant, key, retry));
    let (slot, mark) = (hash as usize % REMEMBERED_KEYS, (hash >> 32) as u32);
    SLOTS.get(slot).is_some_and(|slot| slot.swap(mark, Ordering::Relaxed) != mark)
}

pub(super) fn write(page: &mut Page) {
    let mut samples = page.metric(&catalog::DUPLICATES_PREVENTED);
    RETRIES.for_each(|[tenant, endpoint, version], [prevented, ..]| {
        samples.value(&[tenant, endpoint, version], prevented.get());
    });
    let mut samples = page.metric(&catalog::RETRIED_KEYS);
    RETRIES.for_each(|[tenant, endpoint, version], [_, results @ ..]| {
        for (result, counter) in ["replayed", "flagged", "unknown"].iter().zip(results) {
            samples.value(&[tenant, endpoint, version, result], counter.get());
        }
    });
}
