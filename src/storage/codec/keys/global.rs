//! Keys of the rows that only global groups have. Their envelopes, expiries and horizons use the keys of regional
//! groups, from [`keys`](super).

use crate::base::ids::{Epoch, HomeId, RecordKey, RegionName};
use crate::base::time::LogTime;
use crate::rules::multi_region::conflicts::TaskId;
use crate::rules::multi_region::state::StreamId;
use crate::storage::codec::keys::{parse_named, push_name, split_name};

/// Key of the row of the group itself.
pub const GROUP: &[u8] = &[0x01];

pub(super) const RECORD: u8 = 0x11;
const HOME: u8 = 0x90;
const STREAM: u8 = 0x91;
/// The tag `92` was reserved for an earlier format, in which nothing was ever written.
const CONTRACTS: u8 = 0x93;
const TASK: u8 = 0xa0;
const OPEN_TASK: u8 = 0xa1;
const ENTRY: u8 = 0xa2;

/// Key of a merged record.
#[must_use]
pub fn record(key: &RecordKey) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(key.tenant.as_str().len() + key.key.as_str().len() + 2);
    bytes.push(RECORD);
    push_name(key, &mut bytes);
    bytes
}

/// The name in the key of a merged record.
#[must_use]
pub fn parse_record(bytes: &[u8]) -> Option<RecordKey> {
    parse_named(bytes.strip_prefix(&[RECORD])?)
}

/// Key of a home.
#[must_use]
pub fn home(name: &HomeId) -> Vec<u8> {
    [&[HOME][..], name.as_str().as_bytes()].concat()
}

/// The name in the key of a home.
#[must_use]
pub fn parse_home(bytes: &[u8]) -> Option<HomeId> {
    HomeId::parse(std::str::from_utf8(bytes.strip_prefix(&[HOME])?).ok()?).ok()
}

/// Key of a stream. The streams of a home are adjacent, ordered by epoch.
#[must_use]
pub fn stream(id: &StreamId) -> Vec<u8> {
    let StreamId { home, epoch, region, incarnation } = id;
    let (home, region) = (home.as_str().as_bytes(), region.as_str().as_bytes());
    [&[STREAM][..], home, &[0], &epoch.0.to_be_bytes(), region, &[0], &incarnation.to_be_bytes()].concat()
}

/// The name in the key of a stream.
#[must_use]
pub fn parse_stream(bytes: &[u8]) -> Option<StreamId> {
    let (home, rest) = split_name(bytes.strip_prefix(&[STREAM])?, HomeId::parse)?;
    let (epoch, rest) = rest.split_first_chunk()?;
    let (region, rest) = split_name(rest, RegionName::parse)?;
    let incarnation = u64::from_be_bytes(rest.try_into().ok()?);
    Some(StreamId { home, epoch: Epoch(u64::from_be_bytes(*epoch)), region, incarnation })
}

/// Key of the consistency levels of a home's endpoints.
#[must_use]
pub fn home_consistency(home: &HomeId) -> Vec<u8> {
    [&[CONTRACTS][..], home.as_str().as_bytes()].concat()
}

/// The home in such a key.
#[must_use]
pub fn parse_home_consistency(bytes: &[u8]) -> Option<HomeId> {
    HomeId::parse(std::str::from_utf8(bytes.strip_prefix(&[CONTRACTS])?).ok()?).ok()
}

/// Key of a compensation task.
#[must_use]
pub fn task(id: TaskId) -> Vec<u8> {
    [&[TASK][..], &id.0].concat()
}

/// Key of the mark of an open task. Ordered by the time at which the task was found, which never changes.
#[must_use]
pub fn open_task(found_at: LogTime, id: TaskId) -> Vec<u8> {
    [&[OPEN_TASK][..], &found_at.unix_ms().to_be_bytes(), &id.0].concat()
}

/// The time and the task in the key of an open task's mark.
#[must_use]
pub fn parse_open_task(bytes: &[u8]) -> Option<(LogTime, TaskId)> {
    let (at, id) = bytes.strip_prefix(&[OPEN_TASK])?.split_first_chunk()?;
    Some((LogTime::from_unix_ms(u64::from_be_bytes(*at)), TaskId(id.try_into().ok()?)))
}

/// The range of the marks of open tasks, the oldest first. `after` is the last task of the previous page.
#[must_use]
pub(crate) fn open_tasks(after: Option<(LogTime, TaskId)>) -> (Vec<u8>, Vec<u8>) {
    let start = after.map_or_else(|| vec![OPEN_TASK], |(at, id)| [open_task(at, id), vec![0]].concat());
    (start, vec![OPEN_TASK + 1])
}

/// Key of an entry of the conflict ledger.
#[must_use]
pub fn entry(sequence: u64) -> Vec<u8> {
    [&[ENTRY][..], &sequence.to_be_bytes()].concat()
}

/// The range of ledger entries from a number on.
#[must_use]
pub(crate) fn entries_from(sequence: u64) -> (Vec<u8>, Vec<u8>) {
    (entry(sequence), vec![ENTRY + 1])
}

/// The kinds of rows that can be read as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GlobalRowKind {
    /// Homes.
    Homes,
    /// Streams.
    Streams,
}

/// The range of all keys of a kind.
#[must_use]
pub fn all(kind: GlobalRowKind) -> (Vec<u8>, Vec<u8>) {
    let tag = match kind {
        GlobalRowKind::Homes => HOME,
        GlobalRowKind::Streams => STREAM,
    };
    (vec![tag], vec![tag + 1])
}

/// The range of a home's streams.
#[must_use]
pub fn streams_of(home: &HomeId) -> (Vec<u8>, Vec<u8>) {
    let until = |last: u8| [&[STREAM][..], home.as_str().as_bytes(), &[last]].concat();
    (until(0), until(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::RegionName;
    use crate::base::ids::{IdempotencyKey, TenantId};

    fn region(name: &str) -> RegionName {
        RegionName::parse(name).unwrap()
    }

    fn stream_of(home: &str, epoch: u64, of: &str, incarnation: u64) -> StreamId {
        StreamId { home: region(home).home(), epoch: Epoch(epoch), region: region(of), incarnation }
    }

    #[test]
    fn names_come_back() {
        let key = RecordKey { tenant: TenantId::parse("acme").unwrap(), key: IdempotencyKey::parse("k-1").unwrap() };
        let (at, id) = (LogTime::from_unix_ms(77), TaskId([0; 16]));
        assert_eq!(parse_record(&record(&key)), Some(key));
        assert_eq!(parse_home(&home(&region("eu").home())), Some(region("eu").home()));
        assert_eq!(parse_home_consistency(&home_consistency(&region("eu").home())), Some(region("eu").home()));
        assert_eq!(parse_open_task(&open_task(at, id)), Some((at, id)));
        for id in [stream_of("eu", 0, "us", 0), stream_of("eu", u64::MAX, "eu", 258)] {
            let bytes = stream(&id);
            assert_eq!(parse_stream(&bytes), Some(id));
            assert_eq!(parse_stream(&bytes[..bytes.len() - 1]), None);
        }
    }

    #[test]
    fn rows_stand_in_the_order_in_which_they_are_read() {
        let ids = [
            stream_of("eu", 0, "ap", 1),
            stream_of("eu", 0, "us", 0),
            stream_of("eu", 255, "us", 0),
            stream_of("eu", 256, "eu", 0),
            stream_of("eu-2", 1, "eu", 0),
        ];
        assert!(ids.is_sorted() && ids.iter().map(stream).is_sorted());
        let (start, end) = streams_of(&region("eu").home());
        let of_eu = ids.iter().filter(|id| (&start..&end).contains(&&stream(id)));
        assert_eq!(of_eu.count(), 4);

        let found = [(255, 9), (256, 0), (256, 1)].map(|(at, id)| (LogTime::from_unix_ms(at), TaskId([id; 16])));
        let marks = found.map(|(at, id)| open_task(at, id));
        let after = |last| {
            let (start, end) = open_tasks(last);
            marks.iter().filter(|mark| (&start..&end).contains(mark)).count()
        };
        assert!(marks.is_sorted());
        assert_eq!([after(None), after(Some(found[0])), after(Some(found[2]))], [3, 2, 0]);

        let (start, end) = entries_from(256);
        assert!(entry(255) < start && (start..end).contains(&entry(u64::MAX)));
    }
}
