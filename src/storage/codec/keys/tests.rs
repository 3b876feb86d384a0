//! The order and the parsing of keys.

use super::*;

fn key() -> RecordKey {
    RecordKey { tenant: TenantId::parse("acme").unwrap(), key: IdempotencyKey::parse("order-1").unwrap() }
}

#[test]
fn names_come_back() {
    assert_eq!(parse_in_progress(&in_progress(&key())), Some(key()));
    let at = LogTime::from_unix_ms(77);
    assert_eq!(parse_expiry(&expiry(at, &key())), Some((at, key())));
    assert_eq!(entry_index(&entry(GroupId(3), 99)), Some(99));
    assert_eq!(parse_in_progress(&[IN_PROGRESS]), None);
    for (group, generation) in [(GroupId(3), 0), (GroupId(12_345), 1), (GroupId(0), u64::MAX)] {
        assert_eq!(parse_family(&family(group, generation)), Some((group, generation)));
    }
    for name in ["", "p", "p3", "p0003.g", "p0003.g0", "p0003.g01", "log", "default", "p0003.g1.g1", "p+003"] {
        assert_eq!(parse_family(name), None, "{name}");
    }
    assert_eq!(parse_expiry(&in_progress(&key())), None);
    let endpoint = EndpointName::parse("POST /pay").unwrap();
    assert_eq!(parse_record(&record(&key())), Some(key()));
    assert_eq!(parse_usage(&usage(&key().tenant, &endpoint)), Some((key().tenant, endpoint)));
    let home = HomeId::parse("eu").unwrap();
    let sent = outbox(&home, Epoch(3), 258);
    assert_eq!(parse_outbox(&sent), Some((home, Epoch(3), 258)));
    assert_eq!((parse_outbox(&sent[..sent.len() - 1]), parse_outbox(&[&sent[..], &[0]].concat())), (None, None));
}

#[test]
fn an_outbox_is_read_in_the_order_of_its_stream() {
    let (eu, far) = (HomeId::parse("eu").unwrap(), HomeId::parse("eu-2").unwrap());
    let (start, end) = outbox_from(&eu, Epoch(3), 255);
    let inside = [255, 256, u64::MAX].map(|position| outbox(&eu, Epoch(3), position));
    assert!(inside.is_sorted() && inside.iter().all(|key| (&start..&end).contains(&key)));
    let outside = [outbox(&eu, Epoch(3), 254), outbox(&eu, Epoch(4), 255), outbox(&far, Epoch(3), 255)];
    assert!(outside.iter().all(|key| !(&start..&end).contains(&key)));
}

#[test]
fn keys_sort_by_their_numbers() {
    assert!(expiry(LogTime::from_unix_ms(255), &key()) < expiry(LogTime::from_unix_ms(256), &key()));
    let (start, end) = expiries(LogTime::default(), LogTime::from_unix_ms(256));
    let inside = expiry(LogTime::from_unix_ms(255), &key());
    assert!(start < inside && inside < end);
    assert!(expiry(LogTime::from_unix_ms(256), &key()) > end);
    assert!(entry(GroupId(1), u64::MAX).as_slice() < entries_end(GroupId(1)).as_slice());
    assert!(entries_end(GroupId(1)).as_slice() < vote(GroupId(2)).as_slice());
}
