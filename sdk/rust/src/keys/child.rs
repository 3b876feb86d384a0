//! Child keys: keys that a step of a protected operation sends to a downstream service.
//!
//! The rules are at [`IdempotencyKey::child`]. The tenant is not part of them: the downstream service has tenants of
//! its own.

use std::sync::Arc;

use sha2::{Digest as _, Sha256};

use super::{IdempotencyKey, KeyKind, TaggedKey, without_scope};

/// Separates these digests from all others, and from those of later versions.
const LABEL: &[u8] = b"holdfast child key v1\0";

const UUID_LABEL: &[u8] = b"holdfast uuid key v1\0";

/// Prefix of the children of opaque keys, to recognize them in logs.
const PREFIX: &str = "child.";

impl IdempotencyKey {
    /// The key for one step of the operation that this key names. It is the same for every retry, in any process, and
    /// differs between steps.
    ///
    /// `step` is any text, best a constant such as `reserve-stock`. If a step runs several times, add a number, in an
    /// order that retries repeat. A child can have children.
    ///
    /// All implementations have to compute the same keys; `vectors/child.json` has examples. The rules:
    ///
    /// * digest = SHA-256 over `holdfast child key v1` 0x00, then the parent and then the step, each after its length
    ///   in bytes as a big-endian `u32`. The lengths make the input unique for each pair; the label separates it from
    ///   other digests.
    /// * The child of an opaque or scoped key is `child.` and the digest in 64 lower-case hexadecimal digits.
    /// * The child of a tagged key is `hf1.<home>.0.<uuid>`. It has the parent's home, so the same region serves it,
    ///   and the parent's key time, so retention treats both as equally old. The first 10 bytes of the digest are its
    ///   random bytes. Its mint epoch is 0: the parent's belongs to the parent's partition, and the child's partition
    ///   may never reach it.
    ///
    /// ```
    /// use holdfast_client::keys::IdempotencyKey;
    /// let order = IdempotencyKey::parse("order-1001")?;
    /// let charge = order.child("charge");
    /// assert_eq!(charge.as_str(), "child.fcb58d98f6ce38f2939c87444c5a0b75b5b95b74e467c75834cbf2d584289a06");
    /// assert_ne!(charge, order.child("ship"));
    /// # Ok::<(), holdfast_client::keys::KeyError>(())
    /// ```
    #[must_use]
    pub fn child(&self, step: &str) -> Self {
        match self.kind() {
            KeyKind::Opaque => opaque_child(self.as_str(), step),
            KeyKind::Tagged(_) if self.is_scoped() => opaque_child(self.as_str(), step),
            KeyKind::Tagged(parent) => {
                let [a, b, c, d, e, f, g, h, i, j, ..] = digest(self.as_str(), step);
                let random = [a, b, c, d, e, f, g, h, i, j];
                let uuid = uuid::Builder::from_unix_timestamp_millis(parent.unix_ms(), &random).into_uuid();
                TaggedKey { home: parent.home(), mint_epoch: 0, uuid }.into()
            }
        }
    }

    /// This key as a UUID of 36 characters, for a service that refuses longer keys or other forms. The same key always
    /// gives the same UUID. It is an opaque key, without the home and the time of a tagged one.
    ///
    /// All implementations have to compute the same UUIDs; `vectors/child.json` has examples. The rules:
    ///
    /// * The bytes are the first 16 of SHA-256 over `holdfast uuid key v1` 0x00 and the key.
    /// * Bytes 4 and 5, counted from 0, are replaced by `hf`, so that HTTP clients can tell it from a random UUID.
    /// * Version and variant are those of a UUID of version 4, which passes the strictest validation. That leaves 106
    ///   bits of the digest. The text is lower case and hyphenated.
    #[must_use]
    pub fn to_uuid(&self) -> Self {
        let digest = Sha256::new().chain_update(UUID_LABEL).chain_update(self.as_str()).finalize();
        let [a, b, c, d, _, _, e, f, g, h, i, j, k, l, m, n, ..]: [u8; 32] = digest.into();
        let uuid = uuid::Builder::from_random_bytes([a, b, c, d, b'h', b'f', e, f, g, h, i, j, k, l, m, n]).into_uuid();
        Self { text: Arc::from(uuid.to_string()), tag: None }
    }

    /// Returns true if [`IdempotencyKey::child`] can return this key. A client that knows no epoch mints tagged keys of
    /// the same form.
    #[must_use]
    pub fn has_child_form(&self) -> bool {
        let is_digest =
            |text: &str| text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        match self.kind() {
            KeyKind::Opaque => without_scope(self.as_str()).strip_prefix(PREFIX).is_some_and(is_digest),
            KeyKind::Tagged(tagged) => tagged.mint_epoch() == 0,
        }
    }
}

/// The child of a key that the store has granted. A key that this version cannot parse is treated as opaque.
pub(crate) fn child_of_granted(parent: &str, step: &str) -> IdempotencyKey {
    IdempotencyKey::parse(parent).map_or_else(|_| opaque_child(parent, step), |parent| parent.child(step))
}

fn opaque_child(parent: &str, step: &str) -> IdempotencyKey {
    let digits = hex::encode(digest(parent, step));
    IdempotencyKey { text: Arc::from(format!("{PREFIX}{digits}")), tag: None }
}

fn digest(parent: &str, step: &str) -> [u8; 32] {
    let hash = Sha256::new().chain_update(LABEL);
    let hash = hash.chain_update(length(parent)).chain_update(parent);
    hash.chain_update(length(step)).chain_update(step).finalize().into()
}

/// The length as a big-endian `u32`, saturating: no real key or step is that long.
fn length(part: &str) -> [u8; 4] {
    u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes()
}
