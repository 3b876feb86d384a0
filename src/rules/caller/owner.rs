//! The bytes in which a key keeps its owner, from version 18 of the cluster: the format 1, 4 bytes of the digest of the
//! host name, and 10 bytes for each field. The name of a field is only kept as a code, so that a record stays small.

use sha2::{Digest as _, Sha256};

use super::names::Role;
use super::{Field, first};
use crate::base::ids::Owner;

/// Set in the first byte of a part that a caller may renew, such as a token.
const RENEWABLE: u8 = 0x80;
/// The code of the part that has the name of the caller. No field has it.
const NAME: [u8; 3] = [0; 3];

/// One bit for [`RENEWABLE`], 23 for the code of the name, and 7 bytes of the digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Part([u8; Owner::PART_BYTES]);

impl Part {
    pub(super) fn of(field: &Field, role: Role) -> Self {
        Self::new(code(&field.name), role.is_renewable(), &field.digest)
    }

    pub(super) fn of_name(digest: [u8; 8]) -> Self {
        Self::new(NAME, false, &digest)
    }

    fn new([high, middle, low]: [u8; 3], is_renewable: bool, digest: &[u8]) -> Self {
        let [a, b, c, d, e, f, g] = first(digest);
        Self([if is_renewable { high | RENEWABLE } else { high }, middle, low, a, b, c, d, e, f, g])
    }

    pub(super) const fn is_renewable(self) -> bool {
        self.0[0] & RENEWABLE != 0
    }

    const fn code(self) -> [u8; 3] {
        [self.0[0] & !RENEWABLE, self.0[1], self.0[2]]
    }

    pub(super) fn has_name(self, name: &str) -> bool {
        self.code() == code(name)
    }

    /// Ignores the role, which a later release may judge otherwise.
    pub(super) fn has_value_of(self, other: &Self) -> bool {
        self.code() == other.code() && self.0[3..] == other.0[3..]
    }

    pub(super) fn is_of(self, field: &Field) -> bool {
        self.0[3..] == field.digest[..7] && self.has_name(&field.name)
    }
}

/// `parts` are sorted.
pub(super) fn encode(host: [u8; 4], named: Option<[u8; 8]>, parts: &[Part]) -> Owner {
    let name = named.map(Part::of_name);
    Owner::of_parts(host, name.iter().chain(parts).map(|part| part.0))
}

/// Returns the digest of the host name, and the parts unless the owner is one digest.
pub(super) fn decode(owner: &Owner) -> ([u8; 4], Option<Vec<Part>>) {
    (owner.host(), owner.parts().map(|parts| parts.iter().copied().map(Part).collect()))
}

/// Separates the name of the caller from the other parts.
pub(super) fn split_name(parts: &[Part]) -> (Option<Part>, &[Part]) {
    match parts {
        [name, rest @ ..] if name.code() == NAME => (Some(*name), rest),
        _ => (None, parts),
    }
}

/// One digest of sorted parts.
pub(super) fn fold(parts: &[Part]) -> [u8; 12] {
    first(&parts.iter().fold(Sha256::new(), |hash, part| hash.chain_update(part.0)).finalize())
}

/// One part for all that last, and one for all that a caller may renew.
pub(super) fn folded(parts: Vec<Part>) -> Vec<Part> {
    let (renewable, lasting): (Vec<Part>, Vec<Part>) = parts.into_iter().partition(|part| part.is_renewable());
    vec![Part::new(code("*"), false, &fold(&lasting)), Part::new(code("*"), true, &fold(&renewable))]
}

/// A sender can choose a name with any code, and gains nothing: the digest covers the whole name.
fn code(name: &str) -> [u8; 3] {
    let [high, middle, low, _] = crc32c::crc32c(name.as_bytes()).to_be_bytes();
    [high & !RENEWABLE, middle, low.max(1)]
}
