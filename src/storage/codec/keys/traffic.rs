//! The keys of reported traffic, in the family of the group that decides on the cluster configuration.
//!
//! | key | value |
//! |---|---|
//! | `c0` | [`pb::TrafficState`](crate::storage::codec::pb::TrafficState) |
//! | `c1` day (4 bytes) | [`pb::TrafficCounts`](crate::storage::codec::pb::TrafficCounts) of all endpoints beyond the limit |
//! | `c1` day (4 bytes) tenant `00` endpoint | the same of one endpoint; the tenant may be empty |
//! | `c2` reporter | [`pb::TrafficReporter`](crate::storage::codec::pb::TrafficReporter) |
//! | `c3` day (4 bytes) reporter | empty: the reporter expires on that day |

use std::ops::Range;

use crate::base::ids::{EndpointName, ReporterId, TenantId};
use crate::rules::traffic::{Day, EndpointId};

/// Key of the state.
pub const STATE: [u8; 1] = [0xc0];
const COUNTS: u8 = 0xc1;
const REPORTER: u8 = 0xc2;
const EXPIRY: u8 = 0xc3;

/// The range of all rows of traffic.
#[must_use]
pub fn all() -> (Vec<u8>, Vec<u8>) {
    (STATE.to_vec(), vec![EXPIRY + 1])
}

/// Key of the counts of an endpoint on a day. `None` stands for all endpoints beyond the limit.
#[must_use]
pub fn counts(day: Day, endpoint: Option<&EndpointId>) -> Vec<u8> {
    let (tag, day) = (&[COUNTS][..], &day.0.to_be_bytes()[..]);
    let Some(EndpointId { tenant, endpoint }) = endpoint else { return [tag, day].concat() };
    [tag, day, tenant.as_ref().map_or("", TenantId::as_str).as_bytes(), &[0], endpoint.as_str().as_bytes()].concat()
}

/// The range of all counts of some days.
#[must_use]
pub(crate) fn counts_of(days: Range<Day>) -> (Vec<u8>, Vec<u8>) {
    (counts(days.start, None), counts(days.end, None))
}

/// The day and the endpoint in the key of counts.
#[must_use]
pub fn parse_counts(bytes: &[u8]) -> Option<(Day, Option<EndpointId>)> {
    let (day, names) = split_day(COUNTS, bytes)?;
    if names.is_empty() {
        return Some((day, None));
    }
    let (tenant, endpoint) = names.split_once('\0')?;
    let tenant = if tenant.is_empty() { None } else { Some(TenantId::parse(tenant).ok()?) };
    Some((day, Some(EndpointId { tenant, endpoint: EndpointName::parse(endpoint).ok()? })))
}

/// Key of a reporter.
#[must_use]
pub fn reporter(id: &ReporterId) -> Vec<u8> {
    [&[REPORTER][..], id.as_str().as_bytes()].concat()
}

/// The range of all reporters.
#[must_use]
pub(crate) fn reporters() -> (Vec<u8>, Vec<u8>) {
    (vec![REPORTER], vec![REPORTER + 1])
}

/// Key of a reporter's entry in the index of expiries.
#[must_use]
pub fn expiry(day: Day, id: &ReporterId) -> Vec<u8> {
    [&[EXPIRY][..], &day.0.to_be_bytes(), id.as_str().as_bytes()].concat()
}

/// The range of that index.
#[must_use]
pub fn expiries() -> (Vec<u8>, Vec<u8>) {
    (vec![EXPIRY], vec![EXPIRY + 1])
}

/// The day and the reporter in the key of an expiry.
#[must_use]
pub fn parse_expiry(bytes: &[u8]) -> Option<(Day, ReporterId)> {
    let (day, id) = split_day(EXPIRY, bytes)?;
    Some((day, ReporterId::parse(id).ok()?))
}

/// The day after a tag, and the text after that.
fn split_day(tag: u8, bytes: &[u8]) -> Option<(Day, &str)> {
    let (day, text) = bytes.strip_prefix(&[tag])?.split_first_chunk()?;
    Some((Day(u32::from_be_bytes(*day)), std::str::from_utf8(text).ok()?))
}
