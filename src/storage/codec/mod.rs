//! Persisted formats: every stored message follows a format byte, and every key is in one table.
//!
//! | module | format |
//! |---|---|
//! | [`keys`] | the table of RocksDB keys |
//! | [`batch`] | operations of a log entry |
//! | [`record`] | the record of a key and its response envelopes |
//! | [`ended`] | a record and its answer in the expiry index |
//! | [`cluster_config`] | cluster configuration, audit, usage |
//! | [`multi_region`] | commands and state of the global groups, replication streams |
//! | [`payload`], [`protection`] | encrypted and erased responses; wrapped keys and cleanups |
//! | [`token`] | the token of a grant |
//! | [`traffic`] | reports of traffic, and their sums |
//!
//! The protobuf messages are in `proto/log/v1`, examples of their bytes in `tests/golden`. Raft's own types and the
//! state of a group are used as messages, through [`encode_message`] and [`decode_message`].
//!
//! This module does not access the disk.

pub mod batch;
pub mod cluster_config;
pub mod credentials;
pub(crate) mod delivery;
pub mod ended;
pub mod keys;
pub mod losses;
pub mod multi_region;
pub mod payload;
pub mod protection;
pub mod record;
pub mod registration;
mod story;
pub mod token;
pub mod traffic;
pub(crate) mod wire;

use prost::Message;

/// The generated messages of `proto/log/v1`.
#[allow(
    missing_docs,
    unused_qualifications,
    unreachable_pub,
    clippy::all,
    clippy::pedantic,
    clippy::restriction,
    reason = "generated; the docs are in the .proto file"
)]
pub mod pb {
    include!(concat!(env!("OUT_DIR"), "/holdfast.log.v1.rs"));
}

/// The format byte of everything that is written now.
pub const FORMAT: u8 = 1;

/// Why bytes cannot be decoded. This program has written them, so they are damaged or of a newer version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// There are no bytes at all.
    #[error("{what} is empty")]
    Empty {
        /// The name of the format.
        what: &'static str,
    },
    /// This version does not know the format byte.
    #[error("{what} has format {found}; this version reads {FORMAT}: was it written by a newer one?")]
    Format {
        /// The name of the format.
        what: &'static str,
        /// The format byte.
        found: u8,
    },
    /// The message does not decode.
    #[error("{what} does not decode: {source}")]
    Message {
        /// The name of the format.
        what: &'static str,
        /// The error from protobuf.
        source: prost::DecodeError,
    },
    /// A field is absent or has a value that is never written.
    #[error("{what} has no valid {field}")]
    Field {
        /// The name of the format.
        what: &'static str,
        /// The name of the field.
        field: &'static str,
    },
}

/// Encodes a message after its format byte.
#[must_use]
pub fn encode_message(message: &impl Message) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(message.encoded_len().saturating_add(1));
    encode_message_to(message, &mut bytes);
    bytes
}

/// Appends the format byte and the message to `bytes`.
pub(crate) fn encode_message_to(message: &impl Message, bytes: &mut Vec<u8>) {
    bytes.push(FORMAT);
    message.encode_raw(bytes);
}

/// Decodes a message after its format byte.
///
/// # Errors
/// If the bytes are empty, have another format, or cannot be decoded.
pub fn decode_message<M: Message + Default>(
    what: &'static str,
    bytes: impl Into<bytes::Bytes>,
) -> Result<M, CodecError> {
    let mut bytes: bytes::Bytes = bytes.into();
    match bytes.first().copied() {
        None => Err(CodecError::Empty { what }),
        Some(FORMAT) => {
            let body = bytes.split_off(1);
            M::decode(body).map_err(|source| CodecError::Message { what, source })
        }
        Some(found) => Err(CodecError::Format { what, found }),
    }
}

/// Returns a field that is always written, or an error.
fn required<T>(value: Option<T>, what: &'static str, field: &'static str) -> Result<T, CodecError> {
    value.ok_or(CodecError::Field { what, field })
}
