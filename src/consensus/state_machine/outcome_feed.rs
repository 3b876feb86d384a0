//! The recent outcomes of a partition's keys, in memory: completions, releases and lapses.
//!
//! An event has the index of its log entry. Every replica applies the same entries, so a reader can continue at any of
//! them. Events are packed into chunks of a fixed size, and the oldest chunk is used again: recording one allocates
//! nothing.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{PoisonError, RwLock, RwLockWriteGuard};

use crate::base::ids::{FencingToken, RecordKey, TenantId};
use crate::base::time::LogTime;
use crate::rules::reservation::Record;
use crate::rules::reservation::record::RecordState;
use crate::rules::reservation::summary::KeySummary;

/// Events in a chunk, and bytes of their texts: 72 for each, which fits a tagged key and short names.
const CHUNK_EVENTS: usize = 256;
const CHUNK_TEXT_BYTES: usize = 72 * CHUNK_EVENTS;
const CHUNK_BYTES: usize = CHUNK_EVENTS * size_of::<Event>() + CHUNK_TEXT_BYTES;

/// Events that one read checks while it blocks the state machine: about 50 us.
const MAX_CHECKED_EVENTS: usize = 8_192;

/// The feed of one partition.
pub(crate) struct OutcomeFeed(RwLock<Ring>);

/// The feed lacks events after the position that a reader named.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PositionGone;

struct Ring {
    chunks: VecDeque<Chunk>,
    max_chunks: usize,
    /// The feed has every event of later entries.
    complete_after: u64,
    /// The last entry whose changes are visible in the store. Readers get no later events.
    published: u64,
}

struct Chunk {
    events: Vec<Event>,
    text: String,
}

struct Event {
    index: u64,
    at: LogTime,
    token: FencingToken,
    attempt: u32,
    state: RecordState,
    /// Where tenant, key and endpoint are in the text of the chunk.
    texts: [Range<u16>; 3],
}

impl Chunk {
    fn append(&mut self, text: &str) -> Range<u16> {
        let end_of = |all: &String| u16::try_from(all.len()).expect("a chunk has less than 64 KiB of text");
        let start = end_of(&self.text);
        self.text.push_str(text);
        start..end_of(&self.text)
    }

    fn text(&self, range: &Range<u16>) -> &str {
        self.text.get(usize::from(range.start)..usize::from(range.end)).expect("the range is that of an appended text")
    }
}

impl Ring {
    /// The last chunk, or a new one if that has no room for an event with so much text.
    fn chunk_for(&mut self, text_bytes: usize) -> &mut Chunk {
        let has_room =
            |last: &Chunk| last.events.len() < CHUNK_EVENTS && last.text.len() + text_bytes <= CHUNK_TEXT_BYTES;
        if !self.chunks.back().is_some_and(has_room) {
            let oldest = if self.chunks.len() < self.max_chunks { None } else { self.chunks.pop_front() };
            let mut next = oldest.unwrap_or_else(|| Chunk {
                events: Vec::with_capacity(CHUNK_EVENTS),
                text: String::with_capacity(CHUNK_TEXT_BYTES),
            });
            self.complete_after = next.events.last().map_or(self.complete_after, |evicted| evicted.index);
            next.events.clear();
            next.text.clear();
            self.chunks.push_back(next);
        }
        self.chunks.back_mut().expect("a chunk was added if there was none")
    }
}

impl OutcomeFeed {
    /// Creates a feed that takes up to `max_bytes` of memory, but has room for two chunks.
    pub(super) fn new(max_bytes: usize) -> Self {
        let max_chunks = (max_bytes / CHUNK_BYTES).max(2);
        Self(RwLock::new(Ring { chunks: VecDeque::new(), max_chunks, complete_after: 0, published: 0 }))
    }

    fn ring_mut(&self) -> RwLockWriteGuard<'_, Ring> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forgets all events, and continues after the entry at `index`: the state was loaded, not applied, up to there.
    pub(super) fn restart(&self, index: u64) {
        let mut ring = self.ring_mut();
        ring.chunks.clear();
        (ring.complete_after, ring.published) = (index, index);
    }

    /// Records that the entry at `index` left a key with this record.
    pub(super) fn push(&self, (index, at): (u64, LogTime), key: &RecordKey, record: &Record) {
        let Some(attempt) = record.deciding_attempt() else { return };
        let texts = [key.tenant.as_str(), key.key.as_str(), record.endpoint.as_str()];
        let mut ring = self.ring_mut();
        let chunk = ring.chunk_for(texts.iter().map(|text| text.len()).sum());
        let texts = texts.map(|text| chunk.append(text));
        let (token, attempt, state) = (attempt.token, attempt.number, record.state());
        chunk.events.push(Event { index, at, token, attempt, state, texts });
    }

    /// Shows the events up to the entry at `index` to readers.
    pub(super) fn publish(&self, index: u64) {
        self.ring_mut().published = index;
    }

    /// The last entry whose events readers get.
    #[must_use]
    pub(crate) fn position(&self) -> u64 {
        self.0.read().unwrap_or_else(PoisonError::into_inner).published
    }

    /// Appends a tenant's events of the entries after `after` to `found`, and returns the last entry that it has read.
    /// Stops between two entries, once `found` has `limit` events or a bounded number was checked.
    ///
    /// # Errors
    /// If some of these events were evicted, or were applied before this process started.
    pub(crate) fn read(
        &self,
        tenant: &TenantId,
        after: u64,
        limit: usize,
        found: &mut Vec<KeySummary>,
    ) -> Result<u64, PositionGone> {
        let ring = self.0.read().unwrap_or_else(PoisonError::into_inner);
        if after < ring.complete_after {
            return Err(PositionGone);
        }
        let first = ring.chunks.partition_point(|chunk| chunk.events.last().is_some_and(|last| last.index <= after));
        let events = ring.chunks.range(first..).flat_map(|chunk| chunk.events.iter().map(move |event| (chunk, event)));
        let unread = events.skip_while(|(_, event)| event.index <= after);
        let mut last = after;
        for (checked, (chunk, event)) in unread.take_while(|(_, event)| event.index <= ring.published).enumerate() {
            if event.index > last && (found.len() >= limit || checked >= MAX_CHECKED_EVENTS) {
                return Ok(last);
            }
            last = event.index;
            let [of_tenant, key, endpoint] = event.texts.each_ref().map(|range| chunk.text(range));
            if of_tenant == tenant.as_str() {
                found.push(KeySummary {
                    key: key.to_owned(),
                    state: event.state,
                    endpoint: endpoint.to_owned(),
                    token: event.token,
                    attempt: event.attempt,
                    changed_at: event.at,
                    checkpoint_name: None,
                    has_delivery: false,
                    expires_at: None,
                    began_at: LogTime::default(),
                    is_dated: false,
                    has_failed: false,
                    failed_at: None,
                    cause: None,
                    revision: None,
                });
            }
        }
        // A reader that comes from another node may be ahead of this one.
        Ok(after.max(ring.published))
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::base::ids::{EndpointName, Epoch, FingerprintMethod, IdempotencyKey};
    use crate::rules::policy::Severity;
    use crate::rules::reservation::record::{Attempt, Phase};

    fn tenant(name: &str) -> TenantId {
        TenantId::parse(name).unwrap()
    }

    fn push(feed: &OutcomeFeed, index: u64, of: &str, key: &str) {
        let attempt = Attempt {
            token: FencingToken { epoch: Epoch::FIRST, sequence: index },
            number: 1,
            fingerprint: FingerprintMethod::OPAQUE.fingerprint([1].into()),
            nonce: None,
            flagged: false,
            phase: Phase::Released,
        };
        let record = Record::with_attempts(EndpointName::parse("pay").unwrap(), Severity::High.terms(), vec![attempt]);
        let key = RecordKey { tenant: tenant(of), key: IdempotencyKey::parse(key).unwrap() };
        feed.push((index, LogTime::default()), &key, &record);
    }

    #[test]
    fn a_reader_gets_every_event_of_its_tenant_once_or_learns_that_some_are_gone() {
        let mut random = rand::rngs::StdRng::seed_from_u64(30);
        let feed = OutcomeFeed::new(60 * CHUNK_BYTES);
        let (mut pushed, mut after, mut gaps, mut received) = (Vec::new(), 0, 0, 0);
        for index in 1..=3_000 {
            for number in 0..random.random_range(0..60) {
                let of = if random.random_ratio(1, 10) { "acme" } else { "acme2" };
                let key = format!("{index}-{number}-{}", "k".repeat(random.random_range(0..150)));
                push(&feed, index, of, &key);
                pushed.extend((of == "acme").then_some((index, key)));
            }
            if random.random() {
                feed.publish(index);
            }
            // The reader pauses in the second of three periods.
            if (index / 1_000 == 1 && index % 500 != 0) || random.random() {
                continue;
            }
            let mut found = Vec::new();
            let Ok(last) = feed.read(&tenant("acme"), after, random.random_range(1..20), &mut found) else {
                (after, gaps) = (feed.position(), gaps + 1);
                continue;
            };
            let expected = pushed.iter().filter(|(at, _)| (after + 1..=last).contains(at)).map(|(_, key)| key);
            assert!(found.iter().map(|event| &event.key).eq(expected), "entries {after} to {last}");
            assert!(last <= feed.position() && (last > after || after == feed.position()));
            (after, received) = (last, received + found.len());
        }
        assert!(gaps > 0 && received > 4_000, "{gaps} gaps, {received} events");
        let ring = feed.0.read().unwrap();
        let bytes = |chunk: &Chunk| chunk.events.capacity() * size_of::<Event>() + chunk.text.capacity();
        assert_eq!(ring.chunks.iter().map(bytes).sum::<usize>(), 60 * CHUNK_BYTES);
    }

    #[test]
    fn a_read_that_finds_nothing_ends_early_and_makes_progress() {
        let feed = OutcomeFeed::new(100 * CHUNK_BYTES);
        (1..=20_000).for_each(|index| push(&feed, index, "other", "k"));
        feed.publish(20_000);
        assert_eq!(feed.read(&tenant("acme"), 0, 10, &mut Vec::new()), Ok(MAX_CHECKED_EVENTS as u64));
    }

    #[test]
    fn after_a_restart_earlier_positions_are_gone_and_later_ones_are_kept() {
        let feed = OutcomeFeed::new(0);
        push(&feed, 3, "acme", "k");
        feed.restart(7);
        let read = |after| feed.read(&tenant("acme"), after, 10, &mut Vec::new());
        assert_eq!([read(6), read(7), read(9)], [Err(PositionGone), Ok(7), Ok(9)]);
    }
}
