//! Idempotency keys: validation, the parts of a tagged key, and the partition and home that a key belongs to.
//!
//! All implementations have to compute the same results from the same bytes, permanently; `vectors/keys.json` has
//! examples. The rules:
//!
//! * A key is 1–255 visible ASCII characters (0x21–0x7E). Any such text is an *opaque* key.
//! * A key that starts with `hf1.` is a *tagged* key, `hf1.<home>.<mint epoch>.<uuid>`, and valid in its canonical
//!   spelling only: home = 1–32 characters of `[a-z0-9-]` that begin and end with a letter or digit; mint epoch = a
//!   decimal `u64` without sign or leading zeros; uuid = version 7, RFC 9562 variant, lower case, hyphenated.
//! * The *slot* of a key is the first 8 bytes, big endian, of SHA-256 over `tenant 0x00 slot-text`. The slot text of an
//!   opaque key is the key; that of a tagged key is `hf1.<home>.<uuid>`. The mint epoch is omitted because a client
//!   learns it for each partition, after it has computed the partition. No opaque key has such a slot text, since
//!   `hf1.` is reserved.
//! * `hf1.@<32 lower-case hexadecimal digits>.<key>` is that key in a [scope](IdempotencyKey::scoped), and of its kind.
//!   The slot text of a tagged key has no scope either, so that its mint epoch stays that of its partition.
//! * Partition = slot modulo partitions. Home of an opaque key, if its tenant has none = slot modulo homes.
//!
//! A key contains no 0x00, so the last 0x00 of `tenant 0x00 key` always ends the tenant.
//!
//! Not here: a clock and a random source, which callers pass to [`TaggedKey::mint`]; the list of homes, which the
//! server checks; and retention.

mod child;
mod derived;

use std::fmt;
use std::hash::{Hash, Hasher};
use std::num::NonZeroU16;
use std::sync::Arc;

use sha2::{Digest, Sha256};
use uuid::{Uuid, Variant};

pub(crate) use self::child::child_of_granted;
use self::derived::without_scope;

/// Maximum length of a key in bytes. It fits a header line and an index row, and other idempotency APIs have the same
/// limit.
pub const MAX_KEY_BYTES: usize = 255;
/// The beginning of the nonce of a caller that reserves its key in both clusters of a moving tenant. The id of the
/// move follows, in four big-endian bytes.
pub const BOTH_CLUSTERS_NONCE: &[u8] = b"holdfast-both:";

/// Maximum length of a home's name in bytes. It keeps tagged keys under 100 bytes.
pub const MAX_HOME_BYTES: usize = 32;

/// Prefix of the keys that stand for requests in the stage `observe`, which are executed whatever the store answers.
pub const OBSERVED_PREFIX: &str = "observed.";

/// Prefix of every tagged key. No opaque key may have it.
pub const TAG_PREFIX: &str = "hf1.";

/// The first epoch of every home. Opaque keys, and tagged keys with mint epoch 0, count as made in it.
pub const FIRST_EPOCH: u64 = 1;

const UUID_BYTES: usize = 36;
const UUID_VERSION: usize = 7;
const MAX_UNIX_MS: u64 = (1 << 48) - 1;

/// Why a text is not a valid idempotency key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The text is empty.
    #[error("idempotency key is empty: send 1 to {MAX_KEY_BYTES} visible ascii characters")]
    Empty,
    /// The key has more than [`MAX_KEY_BYTES`] bytes.
    #[error("idempotency key has {bytes} bytes: send at most {MAX_KEY_BYTES}")]
    TooLong {
        /// Its length in bytes.
        bytes: usize,
    },
    /// A byte is a space, a control character or not ASCII.
    #[error("idempotency key has byte 0x{byte:02x} at {at}: send visible ascii only (0x21 to 0x7e, no spaces)")]
    NotVisible {
        /// Its offset in bytes, from 0.
        at: usize,
        /// The byte.
        byte: u8,
    },
    /// A header value begins with `"` and is not an RFC 8941 string, or has something after it.
    #[error(
        "idempotency key header is not a quoted string: close the quote, escape only \\\" and \\\\, add nothing after"
    )]
    Quoting,
    /// The key starts with `hf1.` and does not have the four parts of a tagged key.
    #[error(
        "key starts with hf1. but is not hf1.<home>.<mint epoch>.<uuid v7>: mint it with the sdk, or use another prefix"
    )]
    TagParts,
    /// The home of a tagged key is not a valid name.
    #[error(
        "home of a tagged key is not 1 to {MAX_HOME_BYTES} of a-z, 0-9 and inner hyphens: use the home's exact name"
    )]
    TagHome,
    /// The mint epoch of a tagged key is not a canonical `u64`.
    #[error("mint epoch of a tagged key is not a decimal u64 without sign and leading zeros: write 0 if it is unknown")]
    TagMintEpoch,
    /// The last part of a tagged key is not a canonical UUID version 7.
    #[error("uuid of a tagged key is not a lower-case hyphenated uuid of version 7: mint a new key")]
    TagUuid,
    /// The time for a new key does not fit the 48 bits of a UUID version 7.
    #[error("key time {unix_ms} ms is over {MAX_UNIX_MS}: check the clock that minted it")]
    MintTime {
        /// The time, in milliseconds since the Unix epoch.
        unix_ms: u64,
    },
}

/// A valid idempotency key: the client's name for one operation, unique within a tenant.
///
/// A clone only increments a reference count. Keys compare as their text. The parts of a tagged key are parsed once.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdempotencyKey {
    text: Arc<str>,
    tag: Option<Tag>,
}

/// The parsed parts of a tagged key. `prefix_bytes` is the length of `hf1.<home>.`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Tag {
    prefix_bytes: usize,
    mint_epoch: u64,
    uuid: Uuid,
}

/// The two kinds of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyKind<'a> {
    /// Any text. It has no home, epoch or time.
    Opaque,
    /// A key that a client library made.
    Tagged(TaggedKey<'a>),
}

/// The parts of a tagged key, all valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaggedKey<'a> {
    home: &'a str,
    mint_epoch: u64,
    uuid: Uuid,
}

impl IdempotencyKey {
    /// Parses a key.
    ///
    /// # Errors
    /// [`KeyError`] if the text is not a key, or starts with `hf1.` and is no canonical tagged or scoped key.
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        Self::validate(text, without_scope(text))
    }

    /// Validates `text`, and reads the tag from its end, `unscoped`.
    fn validate(text: &str, unscoped: &str) -> Result<Self, KeyError> {
        if text.is_empty() {
            return Err(KeyError::Empty);
        }
        if text.len() > MAX_KEY_BYTES {
            return Err(KeyError::TooLong { bytes: text.len() });
        }
        if let Some((at, byte)) = text.bytes().enumerate().find(|(_, byte)| !byte.is_ascii_graphic()) {
            return Err(KeyError::NotVisible { at, byte });
        }
        let tag = unscoped.strip_prefix(TAG_PREFIX).map(Tag::parse).transpose()?;
        Ok(Self { text: Arc::from(text), tag })
    }

    /// Parses the value of an `Idempotency-Key` header: an RFC 8941 string (`"…"`, with `\"` and `\\` as its only
    /// escapes, as in draft-ietf-httpapi-idempotency-key-header), or the bare key. Both forms give the same key.
    ///
    /// Spaces and tabs around the value are ignored. A value that starts with `"` has to be a whole string: parameters
    /// after it are refused, as none are defined. So is a scoped key: a client must not choose its scope.
    ///
    /// # Errors
    /// [`KeyError::Quoting`] for a malformed string; otherwise as [`IdempotencyKey::parse`].
    pub fn from_header_value(value: &[u8]) -> Result<Self, KeyError> {
        let value = trim_blanks(value);
        if value.len() > 2 * MAX_KEY_BYTES + 2 {
            return Err(KeyError::TooLong { bytes: value.len() });
        }
        let value = std::str::from_utf8(value).map_err(|error| {
            let at = error.valid_up_to();
            KeyError::NotVisible { at, byte: value.get(at).copied().unwrap_or_default() }
        })?;
        let parse = |text: &str| Self::validate(text, text);
        match value.strip_prefix('"') {
            None => parse(value),
            Some(rest) => match rest.strip_suffix('"') {
                Some(inner) if !inner.contains(['"', '\\']) => parse(inner),
                Some(_) | None => parse(&unquote(rest)?),
            },
        }
    }

    /// The text of the key.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The kind of the key, with the parts of a tagged one.
    #[must_use]
    pub fn kind(&self) -> KeyKind<'_> {
        match self.tag {
            None => KeyKind::Opaque,
            Some(tag) => {
                let home = without_scope(&self.text)
                    .get(TAG_PREFIX.len()..tag.prefix_bytes.saturating_sub(1))
                    .unwrap_or_default();
                KeyKind::Tagged(TaggedKey { home, mint_epoch: tag.mint_epoch, uuid: tag.uuid })
            }
        }
    }

    /// The key epoch: the first epoch that may have granted this key. It is the mint epoch of a tagged key, and
    /// [`FIRST_EPOCH`] for an opaque key or if the client knew no epoch (0).
    #[must_use]
    pub fn mint_epoch(&self) -> u64 {
        self.tag.map_or(FIRST_EPOCH, |tag| tag.mint_epoch.max(FIRST_EPOCH))
    }

    /// The slot text in two pieces: the key, without scope and mint epoch if it is tagged.
    fn slot_text(&self) -> (&str, &str) {
        let pieces = self.tag.and_then(|tag| {
            let prefix = without_scope(&self.text).get(..tag.prefix_bytes)?;
            let uuid = self.text.get(self.text.len().checked_sub(UUID_BYTES)?..)?;
            Some((prefix, uuid))
        });
        pieces.unwrap_or((&self.text, ""))
    }
}

/// Hashes the text only: the other fields are derived from it.
impl Hash for IdempotencyKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.text.hash(state);
    }
}

impl fmt::Display for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "IdempotencyKey({})", self.text)
    }
}

impl From<TaggedKey<'_>> for IdempotencyKey {
    fn from(key: TaggedKey<'_>) -> Self {
        let tag =
            Tag { prefix_bytes: TAG_PREFIX.len() + key.home.len() + 1, mint_epoch: key.mint_epoch, uuid: key.uuid };
        Self { text: Arc::from(key.to_string()), tag: Some(tag) }
    }
}

impl<'a> TaggedKey<'a> {
    /// Makes the key of a new operation. `into()` converts it to an [`IdempotencyKey`].
    ///
    /// `mint_epoch` is the epoch that the client knows of the home in the key's partition, 0 for none. As the partition
    /// follows from the key, mint with 0 first, compute its [`partition`], and call [`TaggedKey::with_mint_epoch`],
    /// which does not change the partition. `unix_ms` is the wall-clock time in milliseconds. `random` has to be fresh
    /// random bytes; version and variant overwrite 6 of their bits, 74 remain.
    ///
    /// # Errors
    /// [`KeyError::TagHome`] for an invalid name, [`KeyError::MintTime`] for a time of more than 48 bits.
    pub fn mint(home: &'a str, mint_epoch: u64, unix_ms: u64, random: [u8; 10]) -> Result<Self, KeyError> {
        if !is_home(home) {
            return Err(KeyError::TagHome);
        }
        if unix_ms > MAX_UNIX_MS {
            return Err(KeyError::MintTime { unix_ms });
        }
        let uuid = uuid::Builder::from_unix_timestamp_millis(unix_ms, &random).into_uuid();
        Ok(Self { home, mint_epoch, uuid })
    }

    /// The same key with another mint epoch. Only for a key that was never sent.
    #[must_use]
    pub fn with_mint_epoch(self, mint_epoch: u64) -> Self {
        Self { mint_epoch, ..self }
    }

    /// The home that the key belongs to.
    #[must_use]
    pub fn home(&self) -> &'a str {
        self.home
    }

    /// The mint epoch as written in the key: 0 if the client knew none. Decisions use [`IdempotencyKey::mint_epoch`].
    #[must_use]
    pub fn mint_epoch(&self) -> u64 {
        self.mint_epoch
    }

    /// The UUID version 7 that makes the key unique.
    #[must_use]
    pub fn uuid(&self) -> Uuid {
        self.uuid
    }

    /// The key time: when the key was made by its client's clock, in Unix milliseconds (RFC 9562 section 5.7).
    #[must_use]
    pub fn unix_ms(&self) -> u64 {
        let [a, b, c, d, e, f, ..] = *self.uuid.as_bytes();
        u64::from_be_bytes([0, 0, a, b, c, d, e, f])
    }
}

impl fmt::Display for TaggedKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{TAG_PREFIX}{}.{}.{}", self.home, self.mint_epoch, self.uuid.as_hyphenated())
    }
}

impl Tag {
    /// Parses the text after `hf1.`.
    fn parse(rest: &str) -> Result<Self, KeyError> {
        let mut parts = rest.split('.');
        let (Some(home), Some(mint_epoch), Some(uuid), None) = (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(KeyError::TagParts);
        };
        if !is_home(home) {
            return Err(KeyError::TagHome);
        }
        Ok(Self {
            prefix_bytes: TAG_PREFIX.len() + home.len() + 1,
            mint_epoch: parse_mint_epoch(mint_epoch).ok_or(KeyError::TagMintEpoch)?,
            uuid: parse_uuid(uuid).ok_or(KeyError::TagUuid)?,
        })
    }
}

/// The number that determines partition and home of a key. Permanent: see the module's rules.
///
/// To compute both, hash once and apply the modulo of [`partition`] and [`home_index`] to it.
#[must_use]
pub fn slot(tenant: &str, key: &IdempotencyKey) -> u64 {
    let (first, second) = key.slot_text();
    let digest: [u8; 32] =
        Sha256::new().chain_update(tenant).chain_update([0]).chain_update(first).chain_update(second).finalize().into();
    let [a, b, c, d, e, f, g, h, ..] = digest;
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}

/// The partition of a tenant's key, in `0..partitions`: its [`slot`] modulo the number of partitions, which is fixed
/// for a cluster.
#[must_use]
pub fn partition(tenant: &str, key: &IdempotencyKey, partitions: NonZeroU16) -> u16 {
    slot_modulo(slot(tenant, key), partitions)
}

/// The index of an opaque key's home among those that the cluster was created with, in `0..homes`: its [`slot`] modulo
/// their number. Only for a tenant without a home; a tagged key names its own.
#[must_use]
pub fn home_index(tenant: &str, key: &IdempotencyKey, homes: NonZeroU16) -> u16 {
    slot_modulo(slot(tenant, key), homes)
}

/// The hash that identifies a tenant's key in tokens and indexes: SHA-256 over `tenant 0x00 key`, with the whole key.
#[must_use]
pub fn key_hash(tenant: &str, key: &IdempotencyKey) -> [u8; 32] {
    Sha256::new().chain_update(tenant).chain_update([0]).chain_update(key.as_str()).finalize().into()
}

/// Whether `text` is a valid name of a home: 1–32 characters of `[a-z0-9-]`, with no hyphen at either end.
#[must_use]
pub fn is_home(text: &str) -> bool {
    let alphanumeric = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = text.as_bytes();
    bytes.len() <= MAX_HOME_BYTES
        && bytes.first().is_some_and(alphanumeric)
        && bytes.last().is_some_and(alphanumeric)
        && bytes.iter().all(|byte| alphanumeric(byte) || *byte == b'-')
}

fn slot_modulo(slot: u64, count: NonZeroU16) -> u16 {
    // The remainder is below `count`, so it always fits.
    u16::try_from(slot % u64::from(count.get())).unwrap_or(u16::MAX)
}

/// Parses a canonical number. `str::parse` alone accepts a plus sign and leading zeros, which would give one operation
/// several keys.
fn parse_mint_epoch(text: &str) -> Option<u64> {
    let canonical = text == "0" || text.starts_with(|first: char| matches!(first, '1'..='9'));
    if canonical { text.parse().ok() } else { None }
}

/// Parses a canonical UUID. `Uuid::try_parse` accepts several spellings, so the result is formatted and compared.
fn parse_uuid(text: &str) -> Option<Uuid> {
    let uuid = Uuid::try_parse(text).ok()?;
    let canonical = uuid.as_hyphenated().encode_lower(&mut Uuid::encode_buffer()) == text;
    let version_7 = uuid.get_version_num() == UUID_VERSION && uuid.get_variant() == Variant::RFC4122;
    (canonical && version_7).then_some(uuid)
}

/// Removes spaces and tabs around a header value, which are not part of it (RFC 9110 section 5.5).
pub(crate) fn trim_blanks(mut value: &[u8]) -> &[u8] {
    while let [b' ' | b'\t', rest @ ..] | [rest @ .., b' ' | b'\t'] = value {
        value = rest;
    }
    value
}

/// Reads an RFC 8941 string after its opening quote. The closing quote has to be the last character.
fn unquote(rest: &str) -> Result<String, KeyError> {
    let mut text = String::with_capacity(rest.len());
    let mut chars = rest.chars();
    loop {
        match chars.next() {
            Some('\\') => match chars.next() {
                Some(escaped @ ('"' | '\\')) => text.push(escaped),
                Some(_) | None => return Err(KeyError::Quoting),
            },
            Some('"') if chars.as_str().is_empty() => return Ok(text),
            Some('"') | None => return Err(KeyError::Quoting),
            Some(plain) => text.push(plain),
        }
    }
}
