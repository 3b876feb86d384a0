//! Frozen bytes of what version 14 of a cluster adds: records that are stored by their expiry.

use holdfast::base::ids::{Digest, IdempotencyKey, RecordKey, TenantId};
use holdfast::base::time::LogTime;
use holdfast::storage::codec::ended::{AttachedAnswer, EndedRow, decode_pointer, encode_pointer};
use holdfast::storage::codec::keys::by_expiry;

const DIGEST: Digest = Digest([0xdd; 32]);

#[test]
fn an_ended_record_keeps_its_bytes() {
    let answer = |inline| Some(AttachedAnswer { digest: DIGEST, inline });
    for (answer, tail) in [
        (None, Vec::new()),
        (answer(Some(b"envelope")), [&DIGEST.0[..], b"\x01envelope"].concat()),
        (answer(None), [&DIGEST.0[..], b"\x02"].concat()),
    ] {
        let row = EndedRow { record: b"record", answer };
        let mut bytes = Vec::new();
        row.encode_to(&mut bytes);
        assert_eq!(bytes, [b"\x08\0\0\0\x06record", &tail[..]].concat());
        assert_eq!(EndedRow::decode(&bytes), Ok(Some(row)));
        assert!((1..bytes.len()).all(|length| EndedRow::decode(&bytes[..length]) != Ok(Some(row))));
    }
}

#[test]
fn pointers_and_keys_keep_their_bytes() {
    let at = LogTime::from_unix_ms(60_001);
    let key = RecordKey { tenant: TenantId::parse("acme").unwrap(), key: IdempotencyKey::parse("k").unwrap() };
    assert_eq!(&encode_pointer(at), b"\x07\0\0\0\0\0\0\xea\x61");
    assert_eq!(decode_pointer(&encode_pointer(at)), Some(at));
    let large = [b"\x31\0\0\0\0\0\0\xea\x61acme\0k\0", &DIGEST.0[..]].concat();
    assert_eq!(by_expiry::large_answer(at, &key, &DIGEST), large);
    assert_eq!(by_expiry::scrub_mark(at), b"\x32\0\0\0\0\0\0\xea\x60");
}
