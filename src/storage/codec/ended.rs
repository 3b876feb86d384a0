//! The rows of an ended record, which is one that has an expiry. From version 14 of a cluster it lies in its row of the
//! expiry index, together with its answer, and its name has a pointer to that row.

use crate::base::ids::Digest;
use crate::base::time::LogTime;
use crate::storage::codec::{CodecError, required};

const POINTER: u8 = 7;
const ENDED: u8 = 8;
const INLINE: u8 = 1;
const LARGE: u8 = 2;

/// The value of a row in the expiry index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndedRow<'a> {
    /// The regional or merged record, with its own format byte.
    pub record: &'a [u8],
    /// `None` if the record has no answer, or its envelope is stored under the key's name.
    pub answer: Option<AttachedAnswer<'a>>,
}

/// The envelope of an answer that moves with its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttachedAnswer<'a> {
    /// The digest of its plain form.
    pub digest: Digest,
    /// The envelope as stored. `None` if it is large, and has a row of its own.
    pub inline: Option<&'a [u8]>,
}

/// Encodes the pointer to a record with this expiry.
#[must_use]
pub fn encode_pointer(at: LogTime) -> [u8; 9] {
    let [a, b, c, d, e, f, g, h] = at.unix_ms().to_be_bytes();
    [POINTER, a, b, c, d, e, f, g, h]
}

/// The expiry in a pointer. `None` for any other value, which has to decode as a record.
#[must_use]
pub fn decode_pointer(value: &[u8]) -> Option<LogTime> {
    Some(LogTime::from_unix_ms(u64::from_be_bytes(value.strip_prefix(&[POINTER])?.try_into().ok()?)))
}

impl<'a> EndedRow<'a> {
    /// Appends the value to `bytes`.
    pub fn encode_to(&self, bytes: &mut Vec<u8>) {
        bytes.push(ENDED);
        bytes.extend_from_slice(&(self.record.len() as u32).to_be_bytes());
        bytes.extend_from_slice(self.record);
        if let Some(AttachedAnswer { digest, inline }) = &self.answer {
            bytes.extend_from_slice(&digest.0);
            bytes.push(if inline.is_some() { INLINE } else { LARGE });
            bytes.extend_from_slice(inline.unwrap_or_default());
        }
    }

    /// Decodes the value of a row. `None` if it is empty: the record is then stored under its name.
    ///
    /// # Errors
    /// If the bytes are damaged or of another format.
    pub fn decode(value: &'a [u8]) -> Result<Option<Self>, CodecError> {
        const WHAT: &str = "an ended record";
        match value {
            [] => Ok(None),
            [ENDED, rest @ ..] => required(Self::split(rest), WHAT, "length").map(Some),
            [found, ..] => Err(CodecError::Format { what: WHAT, found: *found }),
        }
    }

    fn split(bytes: &'a [u8]) -> Option<Self> {
        let (length, rest) = bytes.split_first_chunk()?;
        let (record, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        if rest.is_empty() {
            return Some(Self { record, answer: None });
        }
        let (digest, rest) = rest.split_first_chunk()?;
        let inline = match rest {
            [INLINE, envelope @ ..] => Some(envelope),
            [LARGE] => None,
            _ => return None,
        };
        Some(Self { record, answer: Some(AttachedAnswer { digest: Digest(*digest), inline }) })
    }
}
