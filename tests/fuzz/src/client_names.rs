//! Names that clients send: keys, as text and in a header, tokens, patterns of endpoints, durations.

use std::num::NonZeroU16;

use holdfast::base::time::{LogTime, Span};
use holdfast::rules::policy::pattern::Pattern;
use holdfast::storage::codec::token::{ClusterKey, mint, verify};
use holdfast_client::keys::{IdempotencyKey, KeyKind, partition};

/// The cluster key of the tokens in `tests/golden`.
const CLUSTER_KEY: ClusterKey = ClusterKey { id: 2, secret: [0x5e; 32], created_at: LogTime::from_unix_ms(0) };
const PARTITIONS: NonZeroU16 = NonZeroU16::new(1_024).expect("the number is not 0");

/// Parses the bytes as every kind of name.
///
/// # Panics
/// If a name has two meanings, or something derived from it is invalid.
pub fn names(bytes: &[u8]) {
    if let Ok(key) = IdempotencyKey::from_header_value(bytes) {
        let quoted = format!("\"{}\"", key.as_str().replace('\\', r"\\").replace('"', "\\\""));
        assert_eq!(IdempotencyKey::from_header_value(quoted.as_bytes()).as_ref(), Ok(&key));
        follows(&key);
    }
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(key) = IdempotencyKey::parse(text) {
        assert_eq!(key.as_str(), text);
    }
    if let Ok(claims) = verify(&[CLUSTER_KEY], text) {
        assert_eq!(mint(&CLUSTER_KEY, &claims), text, "a grant has one token");
    }
    if let Ok(pattern) = Pattern::parse(text) {
        assert!(pattern.matches(pattern.as_endpoint()), "a pattern's own text fits it");
    }
    if let Ok(span) = text.parse::<Span>() {
        assert_eq!(span.to_string().parse::<Span>(), Ok(span));
    }
}

/// Keys that are derived from a key are valid too, and a newer epoch does not change the partition.
fn follows(key: &IdempotencyKey) {
    let is_key = |made: &IdempotencyKey| IdempotencyKey::parse(made.as_str()).as_ref() == Ok(made);
    assert!(is_key(key) && is_key(&key.child("step")));
    let KeyKind::Tagged(tagged) = key.kind() else { return };
    assert_eq!(IdempotencyKey::from(tagged), *key);
    let later = IdempotencyKey::from(tagged.with_mint_epoch(u64::MAX));
    assert!(is_key(&later));
    let place = |key| partition("acme", key, PARTITIONS);
    assert_eq!(place(&later), place(key), "a key keeps its partition, whatever its mint epoch");
}
