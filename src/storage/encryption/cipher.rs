//! AES-256-GCM-SIV (RFC 8452), with a nonce that follows from the associated data.
//!
//! Every node therefore makes the same ciphertext of a payload, and needs no randomness. Where associated data is used
//! again, as for the checkpoints of one key, this mode reveals only whether two plaintexts are equal.

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey};
use bytes::Bytes;

use crate::base::ids::Digest;
use crate::storage::codec::CodecError;

pub(super) struct Cipher(LessSafeKey);

impl Cipher {
    pub(super) fn new(secret: &[u8; 32]) -> Self {
        Self(LessSafeKey::new(UnboundKey::new(&AES_256_GCM_SIV, secret).expect("the algorithm has keys of 32 bytes")))
    }

    pub(super) fn encrypt(&self, context: &[u8], plaintext: &[u8]) -> Bytes {
        let mut bytes = Vec::with_capacity(plaintext.len().saturating_add(AES_256_GCM_SIV.tag_len()));
        bytes.extend_from_slice(plaintext);
        let sealed = self.0.seal_in_place_append_tag(nonce(context), Aad::from(context), &mut bytes);
        sealed.expect("payloads are far below the algorithm's limit of 64 GiB");
        bytes.into()
    }

    pub(super) fn decrypt(&self, context: &[u8], ciphertext: &[u8]) -> Result<Bytes, CodecError> {
        let mut bytes = ciphertext.to_vec();
        let opened = self.0.open_in_place(nonce(context), Aad::from(context), &mut bytes);
        let length = opened.map_err(|_| CodecError::Field { what: "a ciphertext", field: "authentication tag" })?.len();
        bytes.truncate(length);
        Ok(bytes.into())
    }
}

fn nonce(context: &[u8]) -> Nonce {
    Nonce::assume_unique_for_key(*Digest::of(context).0.first_chunk().expect("a digest is longer than a nonce"))
}

/// A secret of its own for each purpose: HMAC-SHA-256.
pub(super) fn derive(secret: &[u8; 32], purpose: &[u8]) -> [u8; 32] {
    use aws_lc_rs::hmac::{HMAC_SHA256, Key, sign};
    sign(&Key::new(HMAC_SHA256, secret), purpose).as_ref().try_into().expect("SHA-256 has 32 bytes")
}
