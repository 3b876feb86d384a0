//! Makes the keys and responses of a run, and checks replays. Everything is derived from the number of a key, so
//! nothing has to be stored. Keys are random UUIDs and bodies are noise: a store is faster with keys that arrive in
//! order and with bodies that it can compress, and a service cannot count on either.

use bytes::Bytes;
use holdfast_client::client::{Envelope, Replay, Reserve};
use uuid::{Builder, Uuid};

/// Size of a fingerprint in bytes, as of SHA-256.
const FINGERPRINT_BYTES: usize = 32;
/// The header with the key.
const KEY_HEADER: &str = "bench-key";
/// The header that every response has.
const TYPE_HEADER: (&str, &[u8]) = ("content-type", b"application/octet-stream");

/// Makes the keys and responses of a run.
#[derive(Debug)]
pub(super) struct Dataset {
    tenant: String,
    seed: u64,
    body_bytes: usize,
    is_scoped: bool,
}

impl Dataset {
    /// Creates the keys and responses of a tenant. Two seeds have no key in common.
    pub(super) fn new(tenant: &str, seed: u64, body_bytes: usize) -> Self {
        Self { tenant: tenant.to_owned(), seed, body_bytes, is_scoped: false }
    }

    /// Sets whether each key has a scope of its own.
    pub(super) fn scoped(self, is_scoped: bool) -> Self {
        Self { is_scoped, ..self }
    }

    /// The key with a number: a UUID of version 4.
    pub(super) fn key(&self, number: u64) -> String {
        let high = mix(mix(number) ^ self.seed);
        let low = mix(high ^ mix(self.seed));
        let uuid = Builder::from_random_bytes(Uuid::from_u64_pair(high, low).into_bytes()).into_uuid();
        // Noise stands for the digest of the scope, whose computation would slow the load down.
        if self.is_scoped { format!("hf1.@{:016x}{:016x}.{uuid}", mix(high), mix(low)) } else { uuid.to_string() }
    }

    /// The Reserve request for a key.
    pub(super) fn reserve(&self, number: u64) -> Reserve {
        let digest = self.pseudo_random_bytes(number, 1, FINGERPRINT_BYTES);
        Reserve::new(self.tenant.as_str(), self.key(number)).digest(digest).endpoint("POST /bench")
    }

    /// The response that a key is completed with.
    pub(super) fn envelope(&self, number: u64) -> Envelope {
        Envelope::new(status(number), self.body(number))
            .header(TYPE_HEADER.0, TYPE_HEADER.1)
            .header(KEY_HEADER, self.key(number))
    }

    /// Compares a replay with the response that was sent for its key, byte for byte.
    ///
    /// # Errors
    /// The first difference.
    pub(super) fn check(&self, number: u64, replay: &Replay) -> Result<(), String> {
        let (got, sent) = (&replay.envelope, &self.envelope(number));
        if got.status != sent.status {
            return Err(format!("the replayed status is {}, and {} was sent", got.status, sent.status));
        }
        if got.headers.len() != sent.headers.len() {
            return Err(format!("the replay has {} headers, and {} were sent", got.headers.len(), sent.headers.len()));
        }
        let mut headers = got.headers.iter().zip(&sent.headers).enumerate();
        if let Some((at, (got, sent))) = headers.find(|(_, (got, sent))| got != sent) {
            let line = |(name, value): &(String, Bytes)| format!("{name}: {}", value.escape_ascii());
            return Err(format!("the replayed header {at} is {}, and {} was sent", line(got), line(sent)));
        }
        let mut bytes = got.body.iter().zip(&sent.body).enumerate();
        if let Some((at, (got, sent))) = bytes.find(|(_, (got, sent))| got != sent) {
            return Err(format!("the replayed body has {got:#04x} at offset {at}, and {sent:#04x} was sent"));
        }
        if got.body.len() != sent.body.len() {
            return Err(format!("the replayed body has {} bytes, and {} were sent", got.body.len(), sent.body.len()));
        }
        Ok(())
    }

    fn body(&self, number: u64) -> Bytes {
        self.pseudo_random_bytes(number, 0, self.body_bytes)
    }

    /// Pseudo-random bytes that are derived from the number and their purpose.
    fn pseudo_random_bytes(&self, number: u64, purpose: u64, length: usize) -> Bytes {
        let start = mix(mix(number) ^ mix(self.seed ^ purpose));
        let mut bytes = Vec::with_capacity(length.next_multiple_of(8));
        for index in 0..length.div_ceil(8) {
            bytes.extend_from_slice(&mix(start.wrapping_add(index as u64)).to_le_bytes());
        }
        bytes.truncate(length);
        bytes.into()
    }
}

/// One of three statuses, so that a wrong one does not pass by chance.
fn status(number: u64) -> u16 {
    match number % 3 {
        0 => 200,
        1 => 201,
        _ => 422,
    }
}

/// The output function of SplitMix64 (Steele, Lea and Flood, 2014): each bit of the input changes about half of the
/// output's bits.
fn mix(word: u64) -> u64 {
    let word = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn replay(source: &Dataset, number: u64) -> Replay {
        Replay { envelope: source.envelope(number), ..Replay::default() }
    }

    #[test]
    fn what_was_sent_passes() {
        for body_bytes in [0, 1, 512, 100_000] {
            let source = Dataset::new("bench", 7, body_bytes);
            for number in [0, 1, 2, 1 << 40, u64::MAX] {
                assert_eq!(source.check(number, &replay(&source, number)), Ok(()));
            }
        }
    }

    /// Each planted difference is detected and described.
    #[test]
    fn what_was_not_sent_is_caught() {
        type Plant = fn(&mut Envelope);
        let source = Dataset::new("bench", 7, 512);
        let plants: [(Plant, &str); 8] = [
            (|envelope| envelope.status = 500, "status is 500, and 201 was sent"),
            (|envelope| envelope.headers.truncate(1), "has 1 headers, and 2"),
            (|envelope| envelope.headers.reverse(), "header 0 is bench-key:"),
            (|envelope| envelope.headers[0].0 = "Content-Type".to_owned(), "header 0 is Content-Type:"),
            (|envelope| envelope.headers[1].1 = Bytes::from_static(b"x"), "header 1 is bench-key: x, and bench-key: "),
            (|envelope| envelope.body.truncate(511), "has 511 bytes, and 512 were sent"),
            (|envelope| envelope.body = [&envelope.body[..], b"x"].concat().into(), "has 513 bytes"),
            (
                |envelope| {
                    let mut body = envelope.body.to_vec();
                    body[400] ^= 1;
                    envelope.body = body.into();
                },
                "at offset 400",
            ),
        ];
        for (plant, expected) in plants {
            let mut answer = replay(&source, 1);
            plant(&mut answer.envelope);
            let message = source.check(1, &answer).err().unwrap_or_default();
            assert!(message.contains(expected), "{message}, expected: {expected}");
        }
        assert!(source.check(1, &Replay::default()).is_err(), "nothing at all");
        assert!(source.check(1, &replay(&source, 4)).is_err(), "another key's response");
        assert!(source.check(1, &replay(&Dataset::new("bench", 8, 512), 1)).is_err(), "another run's response");
    }

    #[test]
    fn keys_are_distinct_uuids_in_no_order() {
        let runs = [7, 8].map(|seed| Dataset::new("bench", seed, 8));
        let numbers = || (0..500).flat_map(|number: u64| [number, number | (1 << 48)]);
        let keys: Vec<String> = runs.iter().flat_map(|run| numbers().map(move |number| run.key(number))).collect();
        assert!(keys.iter().all(|key| Uuid::parse_str(key).is_ok_and(|uuid| uuid.get_version_num() == 4)));
        assert_eq!(keys.iter().collect::<BTreeSet<_>>().len(), 2_000);
        let ascending = (0..1_000).filter(|number| runs[0].key(*number) < runs[0].key(number + 1)).count();
        assert!((450..550).contains(&ascending), "{ascending}");
    }

    #[test]
    fn no_part_of_a_body_repeats() {
        let source = Dataset::new("bench", 7, 509);
        let bytes: Vec<u8> = (0..200).flat_map(|number| source.body(number)).collect();
        assert_eq!(bytes.len(), 200 * 509);
        assert_eq!(bytes.windows(8).collect::<BTreeSet<_>>().len(), bytes.len() - 7);
    }
}
