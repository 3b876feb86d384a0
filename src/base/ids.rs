//! Names and numbers as newtypes. They are parsed once, where they enter; a value of such a type is valid.

use std::fmt;
use std::num::NonZeroU16;
use std::sync::Arc;

pub use holdfast_client::keys::IdempotencyKey;
use holdfast_client::keys::KeyKind;
use sha2::{Digest as _, Sha256};

use crate::base::limits;

/// Why a name is refused, and what to send instead.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    /// The name is empty or too long.
    #[error("{what} has {got} bytes: send 1 to {most}")]
    Length {
        /// The kind of name.
        what: &'static str,
        /// Its length in bytes.
        got: usize,
        /// The maximum length in bytes.
        most: usize,
    },
    /// The name has a character that is not allowed.
    #[error("{what} has the byte {byte:#04x} at offset {at}: {allowed}")]
    Character {
        /// The kind of name.
        what: &'static str,
        /// The invalid byte.
        byte: u8,
        /// Its offset in bytes.
        at: usize,
        /// The allowed characters.
        allowed: &'static str,
    },
}

fn check(
    what: &'static str,
    bytes: &[u8],
    most: usize,
    allowed: &'static str,
    fits: impl Fn(u8) -> bool,
) -> Result<(), IdError> {
    if bytes.is_empty() || bytes.len() > most {
        return Err(IdError::Length { what, got: bytes.len(), most });
    }
    match bytes.iter().position(|byte| !fits(*byte)) {
        None => Ok(()),
        Some(at) => Err(IdError::Character { what, byte: bytes.get(at).copied().unwrap_or_default(), at, allowed }),
    }
}

macro_rules! text_id {
    ($(#[$doc:meta])* $name:ident, $what:literal, $most:expr, $allowed:literal, $fits:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Parses the name.
            ///
            /// # Errors
            /// If it is empty or too long, or has a character that is not allowed.
            pub fn parse(text: &str) -> Result<Self, IdError> {
                check($what, text.as_bytes(), $most, $allowed, $fits)?;
                Ok(Self(text.into()))
            }

            /// The name as text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?}", &*self.0)
            }
        }
    };
}

text_id!(
    /// The name of a tenant: 1-64 of `A-Z a-z 0-9 . _ -`. Tenants have separate keys.
    TenantId,
    "tenant",
    limits::MAX_TENANT_BYTES,
    "use A-Z a-z 0-9 . _ -",
    |b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-')
);

text_id!(
    /// The name of an endpoint, such as `POST /v1/charges`: 1-256 printable ASCII characters, including spaces.
    EndpointName,
    "endpoint",
    limits::MAX_ENDPOINT_BYTES,
    "use printable ASCII",
    |b| (0x20..=0x7e).contains(&b)
);

text_id!(
    /// The name of a region: 1-32 of `a-z 0-9 -`.
    RegionName,
    "region",
    32,
    "use a-z 0-9 -",
    |b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-'
);

text_id!(
    /// The home that a key belongs to. It is named after the region that serves it first; after a failover another region
    /// acts for it.
    HomeId,
    "home",
    32,
    "use a-z 0-9 -",
    |b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-'
);

text_id!(
    /// The name of a policy: 1-64 of `A-Z a-z 0-9 _ -`, which TOML accepts as a table name without quotes.
    PolicyName,
    "policy name",
    limits::MAX_POLICY_NAME_BYTES,
    "use A-Z a-z 0-9 _ -",
    |b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-')
);

text_id!(
    /// The name of a credential: 1-64 of `A-Z a-z 0-9 . _ - @`.
    CredentialName,
    "name",
    limits::MAX_CREDENTIAL_NAME_BYTES,
    "use A-Z a-z 0-9 . _ - @",
    |b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-' | b'@')
);

text_id!(
    /// A DNS or URI name in a client certificate: 1-512 visible ASCII characters.
    CertificateName,
    "certificate name",
    limits::MAX_CERTIFICATE_NAME_BYTES,
    "use visible ASCII",
    |b| b.is_ascii_graphic()
);

text_id!(
    /// The name of an issuer of JWTs in the issuers file: 1-32 of `a-z 0-9 -`.
    IssuerName,
    "issuer",
    limits::MAX_ISSUER_NAME_BYTES,
    "use a-z 0-9 -, as in the issuers file",
    |b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-'
);

text_id!(
    /// A subject or a group in a JWT: 1-512 bytes without ASCII control characters.
    ClaimValue,
    "subject or group",
    limits::MAX_CLAIM_VALUE_BYTES,
    "use no control characters",
    |b| !b.is_ascii_control()
);

text_id!(
    /// The name of one run of a process that reports traffic: 1-64 of `A-Z a-z 0-9 _ -`.
    ReporterId,
    "reporter",
    limits::MAX_REPORTER_BYTES,
    "use A-Z a-z 0-9 _ -",
    |b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-')
);

impl RegionName {
    /// The home that is named after the region.
    #[must_use]
    pub fn home(&self) -> HomeId {
        HomeId(Arc::clone(&self.0))
    }
}

impl HomeId {
    /// The region that the home is named after.
    #[must_use]
    pub fn region(&self) -> RegionName {
        RegionName(Arc::clone(&self.0))
    }
}

/// The known name that is most similar to a misspelt one, if at most a third of the characters differ. Ignores case.
#[must_use]
pub(crate) fn closest_name<'a, S: AsRef<str>>(name: &str, known: &'a [S]) -> Option<&'a str> {
    let lower = str::to_lowercase;
    let distances =
        known.iter().map(|candidate| (edit_distance(&lower(name), &lower(candidate.as_ref())), candidate.as_ref()));
    let (distance, near) = distances.min_by_key(|(distance, _)| *distance)?;
    (distance <= name.chars().count().div_ceil(3)).then_some(near)
}

/// The first line of a parser's error message, with a suggestion for an unknown name. The message has to name the
/// unknown name first and then the known ones, in backticks.
#[must_use]
pub(crate) fn with_suggestion(message: &str) -> String {
    let message = message.split('\n').next().unwrap_or_default();
    let mut names = message.split('`').skip(1).step_by(2);
    let is_unknown = message.starts_with("unknown ");
    let near = match names.next() {
        Some(unknown) if is_unknown => closest_name(unknown, &names.collect::<Vec<_>>()).map(str::to_owned),
        Some(_) | None => None,
    };
    match near {
        Some(near) => format!("{message}: did you mean `{near}`?"),
        None => message.to_owned(),
    }
}

/// A partition of the key space, numbered from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionId(pub u16);

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A Raft group of a partition: the regional or the global one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u16);

impl GroupId {
    /// Added to the partition's number for its global group. Higher than any partition number.
    const GLOBAL: u16 = 0x8000;

    /// The regional group of a partition.
    #[must_use]
    pub(crate) const fn regional(partition: PartitionId) -> Self {
        Self(partition.0)
    }

    /// The global group of a partition.
    #[must_use]
    pub const fn global(partition: PartitionId) -> Self {
        Self(partition.0 | Self::GLOBAL)
    }

    /// Whether it is a global group.
    #[must_use]
    pub const fn is_global(self) -> bool {
        self.0 & Self::GLOBAL != 0
    }

    /// The partition.
    #[must_use]
    pub const fn partition(self) -> PartitionId {
        PartitionId(self.0 & !Self::GLOBAL)
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scope = if self.is_global() { "g" } else { "" };
        write!(f, "{scope}{}", self.partition())
    }
}

/// The number of partitions of a cluster, which never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionCount(NonZeroU16);

impl PartitionCount {
    /// Creates a count. `None` if it is outside [`limits::PARTITIONS`].
    #[must_use]
    pub fn new(count: u16) -> Option<Self> {
        limits::PARTITIONS.contains(&count).then(|| NonZeroU16::new(count).map(Self)).flatten()
    }

    /// The count.
    #[must_use]
    pub const fn get(self) -> NonZeroU16 {
        self.0
    }

    /// All partitions, in order.
    pub fn all(self) -> impl Iterator<Item = PartitionId> {
        (0..self.0.get()).map(PartitionId)
    }
}

/// The number of an epoch: a period in which one region acts for a home in a partition. Begins at 1; 0 is the epoch of
/// `local` grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(pub u64);

impl Epoch {
    /// The epoch that every home starts with.
    pub const FIRST: Self = Self(1);
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The name of a grant, which the target of a side effect can compare. Increases with every grant of a key. Ordered by
/// epoch, then sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FencingToken {
    /// The epoch of the key's home.
    pub epoch: Epoch,
    /// The position in the epoch's stream.
    pub sequence: u64,
}

impl FencingToken {
    /// The token of a grant that an epoch may have made without replicating it (R22). Positions begin at 1, so it is
    /// before every real token of the epoch.
    #[must_use]
    pub(crate) const fn presumed(epoch: Epoch) -> Self {
        Self { epoch, sequence: 0 }
    }

    /// Whether it is the presumed token of an epoch.
    #[must_use]
    pub(crate) const fn is_presumed(self) -> bool {
        self.sequence == 0
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.sequence)
    }
}

/// The random name of an attempt: 1-64 bytes. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Nonce(Arc<[u8]>);

impl Nonce {
    /// Creates a nonce from any bytes.
    ///
    /// # Errors
    /// If there are none, or more than [`limits::MAX_NONCE_BYTES`].
    pub fn parse(bytes: &[u8]) -> Result<Self, IdError> {
        check("nonce", bytes, limits::MAX_NONCE_BYTES, "any byte", |_| true)?;
        Ok(Self(bytes.into()))
    }

    /// The bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Nonce {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Nonce({} bytes)", self.0.len())
    }
}

/// How a fingerprint was computed. Only fingerprints of the same method can be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FingerprintMethod {
    /// 0 if the caller computed the digest; 1 or 2 for the definition of that version.
    pub version: u32,
    /// The number of the selection: what counts in a request. 0 if the caller computed the digest.
    pub selection: u32,
}

impl FingerprintMethod {
    /// The caller's own, whatever it is.
    pub const OPAQUE: Self = Self { version: 0, selection: 0 };

    /// The fingerprint with this digest.
    #[must_use]
    pub fn fingerprint(self, digest: Arc<[u8]>) -> Fingerprint {
        Fingerprint { version: self.version, selection: self.selection, digest, owner: None }
    }
}

impl fmt::Display for FingerprintMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::OPAQUE => f.write_str("a digest computed by the caller"),
            Self { version, selection } => write!(f, "fingerprint version {version} with selection {selection}"),
        }
    }
}

/// The fingerprint of a request. Two fingerprints are equal only if version and selection are equal too.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint {
    /// 0 if the caller computed the digest; 1 or 2 for the definition of that version.
    pub version: u32,
    /// The number of the selection of headers and members; 0 if the caller computed the digest.
    pub selection: u32,
    /// The digest: 1-64 bytes. Cheap to clone, since a grant, its record and its token share it.
    pub digest: Arc<[u8]>,
    /// The caller that the key belongs to, from version 17 of the cluster. `None` if anyone may use the key.
    pub owner: Option<Owner>,
}

/// The caller that a key belongs to: a [`CallerDigest`], or from version 18 of the cluster a digest of the host name and
/// one part for each credential. `rules::caller` says what a part is.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Owner(Arc<[u8]>);

impl Owner {
    pub(crate) const PART_BYTES: usize = 10;
    /// The first byte of an owner with parts. No such owner has the length of a digest.
    const WITH_PARTS: u8 = 1;

    /// `None` if the bytes are neither form.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let owner = Self(bytes.into());
        (owner.joint_digest().is_some() || owner.parts().is_some()).then_some(owner)
    }

    pub(crate) fn of_parts(host: [u8; 4], parts: impl Iterator<Item = [u8; Self::PART_BYTES]>) -> Self {
        Self([Self::WITH_PARTS].into_iter().chain(host).chain(parts.flatten()).collect())
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn joint_digest(&self) -> Option<CallerDigest> {
        (*self.0).try_into().ok().map(CallerDigest)
    }

    pub(crate) fn parts(&self) -> Option<&[[u8; Self::PART_BYTES]]> {
        let [Self::WITH_PARTS, _, _, _, _, rest @ ..] = &*self.0 else { return None };
        let (parts, []) = rest.as_chunks() else { return None };
        Some(parts)
    }

    /// The digest of the host name.
    pub(crate) fn host(&self) -> [u8; 4] {
        let of_parts = || self.0.get(1..5)?.try_into().ok();
        self.joint_digest().map(CallerDigest::of_host).or_else(of_parts).unwrap_or_default()
    }
}

impl From<CallerDigest> for Owner {
    fn from(digest: CallerDigest) -> Self {
        Self(digest.0.into())
    }
}

/// One digest of all credentials and the host name of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallerDigest(pub [u8; 16]);

impl CallerDigest {
    /// The first 12 bytes, which cover the key and the credentials.
    pub(crate) const fn of_credentials(self) -> u128 {
        u128::from_be_bytes(self.0) >> u32::BITS
    }

    /// The last 4 bytes, which cover the host name.
    pub(crate) const fn of_host(self) -> [u8; 4] {
        let [.., a, b, c, d] = self.0;
        [a, b, c, d]
    }
}

impl Fingerprint {
    /// How it was taken.
    #[must_use]
    pub const fn method(&self) -> FingerprintMethod {
        FingerprintMethod { version: self.version, selection: self.selection }
    }
}

/// A SHA-256 digest, of an envelope or of a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest(pub [u8; 32]);

impl Digest {
    /// Computes the digest of some bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(Sha256::digest(bytes).into())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().take(6).try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// The name of a record: tenant and key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordKey {
    /// The tenant.
    pub tenant: TenantId,
    /// The key.
    pub key: IdempotencyKey,
}

impl RecordKey {
    /// The time in a tagged key, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn time_ms(&self) -> Option<u64> {
        match self.key.kind() {
            KeyKind::Tagged(tagged) => Some(tagged.unix_ms()),
            KeyKind::Opaque => None,
        }
    }
}

impl fmt::Display for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.tenant, self.key.as_str())
    }
}

/// The Levenshtein distance: how many characters have to be added, removed or changed.
pub(crate) fn edit_distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, from) in a.chars().enumerate() {
        let mut diagonal = i;
        let mut left = i + 1;
        let mut next = vec![left];
        for (to, above) in b.iter().zip(row.iter().skip(1)) {
            let changed = diagonal + usize::from(from != *to);
            left = changed.min(above + 1).min(left + 1);
            diagonal = *above;
            next.push(left);
        }
        row = next;
    }
    row.last().copied().unwrap_or_default()
}

/// The stored form of a key and a scope that an operator has typed. Without a scope, or if it is invalid, the key itself.
#[must_use]
pub fn key_in_scope(key: &str, scope: &str) -> String {
    let scoped = IdempotencyKey::parse(key).ok().and_then(|key| key.scoped(scope));
    scoped.map_or_else(|| key.to_owned(), |key| key.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distances() {
        assert_eq!(closest_name("CRITICAL", &["high", "critical"]), Some("critical"));
        for (a, b, expected) in [("", "abc", 3), ("kitten", "sitting", 3), ("same", "same", 0), ("abc", "", 3)] {
            assert_eq!(edit_distance(a, b), expected, "{a} {b}");
        }
    }
}
