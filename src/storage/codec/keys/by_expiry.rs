//! Keys of the rows that a group has once it stores [ended records](crate::storage::codec::ended) by their expiry.

use crate::base::ids::{Digest, RecordKey};
use crate::base::time::LogTime;
use crate::storage::codec::keys::{EXPIRY, push_name};

/// The first bytes of the rows that are ordered by expiry and contain payloads.
pub(crate) const KINDS: [u8; 2] = [EXPIRY, LARGE_ANSWER];

const LARGE_ANSWER: u8 = 0x31;
const SCRUB_MARK: u8 = 0x32;
/// The span of expiries that one scrub mark covers.
const SPAN_MS: u64 = 60_000;

/// Key of a large response that is the answer of an ended record.
#[must_use]
pub fn large_answer(at: LogTime, key: &RecordKey, digest: &Digest) -> Vec<u8> {
    let mut bytes = start_of(LARGE_ANSWER, at.unix_ms());
    push_name(key, &mut bytes);
    bytes.push(0);
    bytes.extend_from_slice(&digest.0);
    bytes
}

/// Key of the mark that a row with about this expiry was replaced or removed.
#[must_use]
pub fn scrub_mark(at: LogTime) -> Vec<u8> {
    start_of(SCRUB_MARK, at.unix_ms() / SPAN_MS * SPAN_MS)
}

/// The range of all scrub marks. It begins where the rows of [`KINDS`] end.
#[must_use]
pub(crate) fn scrub_marks() -> (Vec<u8>, Vec<u8>) {
    (vec![SCRUB_MARK], vec![SCRUB_MARK + 1])
}

/// The range that a scrub mark covers among the rows of one of [`KINDS`]. Neither end is the key of a row.
#[must_use]
pub(crate) fn marked_range(mark: &[u8], kind: u8) -> Option<(Vec<u8>, Vec<u8>)> {
    let from_ms = u64::from_be_bytes(mark.strip_prefix(&[SCRUB_MARK])?.try_into().ok()?);
    Some((start_of(kind, from_ms), start_of(kind, from_ms.saturating_add(SPAN_MS))))
}

fn start_of(kind: u8, unix_ms: u64) -> Vec<u8> {
    [&[kind][..], &unix_ms.to_be_bytes()].concat()
}
