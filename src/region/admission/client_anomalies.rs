//! Detects clients that misuse keys: those that make a new key for each retry, those that suddenly make far more keys
//! than before, and those that reuse a key for another request. No call is refused for it: a warning is logged and
//! counted. docs/guides/policies.md has the conditions.
//!
//! **Repeated requests.** A client that makes a new key for each retry sends one fingerprint under several keys. In most
//! minutes a healthy client has no retry at all, so a lack of retries is no sign on its own. The part that has to be
//! repeated is small because a node sees only the keys that it leads: with three nodes, a request and its one retry come
//! to the same node in a third of the cases. An endpoint whose requests are alike by nature looks the same, so what
//! stays like that for three quarters of an hour causes no more alarms.
//!
//! **A surge.** The client wastes keys, or it has a new kind of batch, which causes one alarm and is usual from then on.
//!
//! **Cost.** This runs for every call, so only the beginning of a window takes a lock: threads count in atomic
//! integers, and may lose a call when a window ends. Thresholds are for what one node sees.
//!
//! Not here: rate limits, and anything that outlives the process.

#[cfg(test)]
mod tests;

use std::hash::BuildHasher as _;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::base::clock::Monotonic;
use crate::base::hashing::KeyedHasher;
use crate::base::ids::Fingerprint;
use crate::base::limits;
use crate::base::telemetry::metrics;
use crate::region::admission::rate_limit::RateSubject;
use crate::region::calls::ReserveOutcome;

/// The length of a window. Each client has its own windows.
const WINDOW_MS: u64 = 60_000;
/// A window with fewer new keys has no storm. That is some 17 keys a second.
const STORM_KEYS: u32 = 1_000;
/// In a storm of repeated requests, one new key in this many repeats a request...
const KEYS_FOR_REPEATED: u32 = 8;
/// ...and there are this many of them for each retry with an old key.
const REPEATED_FOR_RETRY: u32 = 20;
/// A surge has this many times as many new keys as any window before...
const SURGE: u32 = 5;
/// ...and more than this many for each retry with an old key.
const SURGE_FOR_RETRY: u32 = 1_000;
/// Windows of a client before there can be a surge.
const BASELINE_WINDOWS: u32 = 5;
/// After this many storms in a row, the client's requests are alike by nature.
const USUAL_STORMS: u32 = 45;
/// Mismatches in a window that cause an alarm: more than a few mistakes.
const MISMATCHES: u32 = 20;

/// What the outcome of a Reserve call says about the client's use of keys.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyUse<'a> {
    /// The first grant of a key, for this request.
    NewKey(&'a Fingerprint),
    /// A known key with the request that it was granted for, whatever the outcome.
    Retry,
    /// A known key with another request.
    Mismatch,
}

/// The kind of an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AnomalyKind {
    /// Requests are repeated under new keys, and hardly any under their old ones: the client makes a new key for each
    /// retry, or its fingerprints do not distinguish requests. Each such request is executed again.
    RepeatedRequests,
    /// Many more keys than this client ever used here, and hardly a retry among them.
    Surge,
    /// Known keys with other requests.
    ModifiedPayloads,
}

/// The clients whose calls this node answers: all calls for the partitions that it leads, and replays for others.
#[derive(Debug)]
pub(crate) struct AnomalyDetector {
    hasher: KeyedHasher,
    /// Each client has one place, by its hash. While another client uses it, the client is not monitored on this node.
    clients: Box<[MonitoredClient]>,
    /// Hashes of the latest requests, each with its client and window.
    requests: Box<[AtomicU64]>,
}

/// One client of an endpoint.
#[derive(Debug, Default)]
struct MonitoredClient {
    /// The hash of its names.
    id: AtomicU64,
    /// When the current window began, in milliseconds of the monotonic clock.
    begun_ms: AtomicU64,
    /// Held while a window begins.
    beginning: Mutex<()>,
    new_keys: AtomicU32,
    /// New keys whose request another key of the window had.
    repeated: AtomicU32,
    retries: AtomicU32,
    mismatches: AtomicU32,
    has_storm: AtomicBool,
    /// The number of earlier windows with new keys.
    windows: AtomicU32,
    /// The largest number of new keys in an earlier window, in thousandths. It halves in five days of use.
    peak: AtomicU64,
    /// The number of storms in a row, not counting windows with few keys.
    storms: AtomicU32,
}

impl<'a> KeyUse<'a> {
    /// Converts an outcome. `None` if it says nothing about the use of keys.
    pub(crate) fn from_outcome(request: &'a Fingerprint, outcome: &ReserveOutcome) -> Option<Self> {
        match outcome {
            ReserveOutcome::Granted(grant) if grant.attempt == 1 && !grant.repeated => Some(Self::NewKey(request)),
            ReserveOutcome::Granted(_)
            | ReserveOutcome::Replay(_)
            | ReserveOutcome::InProgress { .. }
            | ReserveOutcome::OutcomeUnknown { .. } => Some(Self::Retry),
            ReserveOutcome::Mismatch => Some(Self::Mismatch),
            ReserveOutcome::OtherCaller { .. }
            | ReserveOutcome::NeedsDigest(_)
            | ReserveOutcome::InDoubt { .. }
            | ReserveOutcome::Superseded { .. }
            | ReserveOutcome::Expired
            | ReserveOutcome::Limited { .. } => None,
        }
    }
}

impl AnomalyKind {
    /// The name in logs.
    const fn name(self) -> &'static str {
        match self {
            Self::RepeatedRequests => "repeated_requests",
            Self::Surge => "surge",
            Self::ModifiedPayloads => "modified_payloads",
        }
    }
}

impl Default for AnomalyDetector {
    fn default() -> Self {
        Self {
            hasher: KeyedHasher::default(),
            clients: std::iter::repeat_with(Default::default).take(limits::MAX_MONITORED_CLIENTS).collect(),
            requests: std::iter::repeat_with(Default::default).take(limits::MAX_REMEMBERED_REQUESTS).collect(),
        }
    }
}

impl AnomalyDetector {
    /// Counts a call. Returns and logs an alarm if it causes one: at most one storm, and one for modified payloads, in a
    /// window.
    pub(crate) fn observe(&self, who: RateSubject<'_>, what: KeyUse<'_>, now: Monotonic) -> Option<AnomalyKind> {
        let id = self.hasher.hash_one((who.tenant, who.endpoint, who.client));
        let now_ms = u64::try_from(now.since(Monotonic::at(Duration::ZERO)).as_millis()).unwrap_or(u64::MAX);
        let client = place(&self.clients, id)?;
        if !client.is_current(id, now_ms) {
            return None;
        }
        let kind = match what {
            KeyUse::NewKey(request) => {
                // A request of another window has another hash.
                let hash = self.hasher.hash_one((id, client.begun_ms.load(Relaxed), &request.digest));
                client.count_new_key(place(&self.requests, hash)?.swap(hash, Relaxed) == hash)
            }
            KeyUse::Retry => {
                add_one(&client.retries);
                None
            }
            KeyUse::Mismatch => (add_one(&client.mismatches) == MISMATCHES).then_some(AnomalyKind::ModifiedPayloads),
        }?;
        client.log_alarm(who, kind);
        Some(kind)
    }
}

/// The element of a table at which a hash has its place.
fn place<T>(table: &[T], hash: u64) -> Option<&T> {
    let length = u64::try_from(table.len()).ok()?;
    table.get(usize::try_from(hash.checked_rem(length)?).ok()?)
}

/// Returns the new value.
fn add_one(counter: &AtomicU32) -> u32 {
    counter.fetch_add(1, Relaxed).saturating_add(1)
}

impl MonitoredClient {
    /// Prepares the place for a call of this client: begins a new window if the last one is over. Returns `false` if
    /// another client uses the place.
    fn is_current(&self, id: u64, now_ms: u64) -> bool {
        let owner = self.owner(id, now_ms).unwrap_or_else(|| {
            // Of several threads that see the end of a window, one begins the next, and the others wait for it.
            let _beginning = self.beginning.lock().unwrap_or_else(PoisonError::into_inner);
            self.owner(id, now_ms).unwrap_or_else(|| {
                self.begin_window(id, now_ms);
                id
            })
        });
        owner == id
    }

    /// The client whose window is open, or `None` if client `id` may begin one.
    fn owner(&self, id: u64, now_ms: u64) -> Option<u64> {
        let (known, begun_ms) = (self.id.load(Acquire), self.begun_ms.load(Acquire));
        let open_ms = if known == id { WINDOW_MS } else { 2 * WINDOW_MS };
        (known != 0 && now_ms.saturating_sub(begun_ms) < open_ms).then_some(known)
    }

    fn begin_window(&self, id: u64, now_ms: u64) {
        self.end_window();
        if self.id.load(Relaxed) != id {
            self.windows.store(0, Relaxed);
            self.peak.store(0, Relaxed);
            self.storms.store(0, Relaxed);
        }
        // Last: a reset after others have counted in this window would lose their calls, and repeat their alarm.
        self.begun_ms.store(now_ms, Release);
        self.id.store(id, Release);
    }

    /// Adds the counts of a window to those of earlier ones, and resets them.
    fn end_window(&self) {
        let new_keys = self.new_keys.swap(0, Relaxed);
        let had_storm = self.has_storm.swap(false, Relaxed);
        for counter in [&self.repeated, &self.retries, &self.mismatches] {
            counter.store(0, Relaxed);
        }
        if new_keys > 0 {
            add_one(&self.windows);
            let before = self.peak.load(Relaxed);
            let peak = before.saturating_sub(before / 10_000).max(u64::from(new_keys).saturating_mul(1_000));
            self.peak.store(peak, Relaxed);
        }
        if new_keys >= STORM_KEYS {
            let storms = if had_storm { self.storms.load(Relaxed).saturating_add(1) } else { 0 };
            self.storms.store(storms, Relaxed);
        }
    }

    fn count_new_key(&self, is_repeated: bool) -> Option<AnomalyKind> {
        let new_keys = add_one(&self.new_keys);
        if is_repeated {
            add_one(&self.repeated);
        }
        if new_keys < STORM_KEYS || self.has_storm.load(Relaxed) {
            return None;
        }
        let (repeated, retries) = (self.repeated.load(Relaxed), self.retries.load(Relaxed));
        let kind = if repeated >= new_keys / KEYS_FOR_REPEATED && repeated >= retries.saturating_mul(REPEATED_FOR_RETRY)
        {
            AnomalyKind::RepeatedRequests
        } else if self.windows.load(Relaxed) >= BASELINE_WINDOWS
            && new_keys >= self.usual().saturating_mul(SURGE)
            && new_keys > retries.saturating_mul(SURGE_FOR_RETRY)
        {
            AnomalyKind::Surge
        } else {
            return None;
        };
        let is_first = !self.has_storm.swap(true, Relaxed);
        (is_first && self.storms.load(Relaxed) < USUAL_STORMS).then_some(kind)
    }

    /// The largest number of new keys in an earlier window.
    fn usual(&self) -> u32 {
        u32::try_from(self.peak.load(Relaxed) / 1_000).unwrap_or(u32::MAX)
    }

    fn log_alarm(&self, who: RateSubject<'_>, kind: AnomalyKind) {
        let RateSubject { tenant, endpoint, client } = who;
        let (fresh, replays) = (self.new_keys.load(Relaxed), self.retries.load(Relaxed));
        match kind {
            AnomalyKind::RepeatedRequests | AnomalyKind::Surge => {
                metrics::count_key_storm(tenant, endpoint);
                let (kind, repeated, usual) = (kind.name(), self.repeated.load(Relaxed), self.usual());
                tracing::warn!(
                    %tenant, %endpoint, ?client, %kind, fresh, repeated, replays, usual,
                    "key storm: check whether this client makes a new key for each retry"
                );
            }
            AnomalyKind::ModifiedPayloads => {
                metrics::count_modified_replays(tenant, endpoint);
                let modified = self.mismatches.load(Relaxed);
                tracing::warn!(
                    %tenant, %endpoint, ?client, modified, fresh, replays,
                    "a client reuses keys for other requests: check how it derives its keys"
                );
            }
        }
    }
}
