//! Writes protobuf fields directly to bytes, for messages whose parts would have to be copied first otherwise.
//!
//! No field that is written here has a number above 15, so that number and type fit into one byte.

use prost::Message;

use crate::base::ids::{Fingerprint, Nonce};

/// The protobuf wire type of length-delimited fields.
const LENGTH_DELIMITED: u8 = 2;

/// Writes a number, unless it is 0.
pub(crate) fn number(to: &mut Vec<u8>, field: u8, value: u64) {
    if value > 0 {
        present(to, field, value);
    }
}

/// Writes an optional number that is present, even if it is 0.
pub(super) fn present(to: &mut Vec<u8>, field: u8, value: u64) {
    to.push(field << 3);
    varint(to, value);
}

/// Writes bytes or a text, unless it is empty.
pub(super) fn bytes(to: &mut Vec<u8>, field: u8, value: &[u8]) {
    if !value.is_empty() {
        to.push((field << 3) | LENGTH_DELIMITED);
        varint(to, value.len() as u64);
        to.extend_from_slice(value);
    }
}

/// Writes a fingerprint.
pub(super) fn fingerprint(to: &mut Vec<u8>, field: u8, fingerprint: &Fingerprint) {
    nested(to, field, |to| {
        number(to, 1, fingerprint.version.into());
        number(to, 2, fingerprint.selection.into());
        bytes(to, 3, &fingerprint.digest);
        bytes(to, 4, fingerprint.owner.as_ref().map_or(&[], crate::base::ids::Owner::as_bytes));
    });
}

/// Writes a nonce, if there is one.
pub(super) fn nonce(to: &mut Vec<u8>, field: u8, nonce: Option<&Nonce>) {
    bytes(to, field, nonce.map(Nonce::as_bytes).unwrap_or_default());
}

/// Writes a small nested message.
pub(crate) fn message(to: &mut Vec<u8>, field: u8, message: &impl Message) {
    nested(to, field, |to| message.encode_raw(to));
}

/// Writes a nested message that is usually small.
pub(super) fn nested(to: &mut Vec<u8>, field: u8, write: impl FnOnce(&mut Vec<u8>)) {
    nested_of_about(to, field, 0, write);
}

/// Writes a nested message. Its length precedes it but is known only afterwards. If that takes another number of bytes
/// than `expected_bytes` would, the message is moved.
pub(super) fn nested_of_about(to: &mut Vec<u8>, field: u8, expected_bytes: usize, write: impl FnOnce(&mut Vec<u8>)) {
    to.push((field << 3) | LENGTH_DELIMITED);
    let at = to.len();
    varint(to, expected_bytes as u64);
    let start = to.len();
    write(to);
    let (end, length) = (to.len(), to.len() - start);
    let due = at + prost::length_delimiter_len(length);
    if due != start {
        to.resize(end.max(due + length), 0);
        to.copy_within(start..end, due);
        to.truncate(due + length);
    }
    let (_, mut place) = to.split_at_mut(at);
    prost::encoding::encode_varint(length as u64, &mut place);
}

fn varint(to: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        let [low, ..] = value.to_le_bytes();
        to.push(low | 0x80);
        value >>= 7;
    }
    let [low, ..] = value.to_le_bytes();
    to.push(low);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nested_message_has_the_same_bytes_whatever_was_expected() {
        let lengths = [0, 1, 127, 128, 16_383, 16_384, 2_097_152];
        for (length, expected_bytes) in lengths.iter().flat_map(|length| lengths.map(|expected| (*length, expected))) {
            let value: Vec<u8> = (0..=250).cycle().take(length).collect();
            let (mut written, mut wanted) = (vec![7], vec![7]);
            nested_of_about(&mut written, 3, expected_bytes, |to| to.extend_from_slice(&value));
            prost::encoding::bytes::encode(3, &value, &mut wanted);
            assert!(written == wanted, "{length} bytes in place of {expected_bytes}");
        }
    }
}
