//! Keys that a service derives: from the identifiers of an operation, and from a key and the scope of its caller.
//! All implementations have to compute the same ones; `sdk/conformance/vectors/key-sources.json` has examples.

use std::sync::Arc;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use sha2::{Digest as _, Sha256};

use super::{IdempotencyKey, MAX_KEY_BYTES, TAG_PREFIX};

/// No tagged key begins with this, since a home has no `@`, and no opaque one, since `hf1.` is reserved.
const SCOPE_PREFIX: &str = "hf1.@";
const SCOPE_LABEL: &[u8] = b"holdfast scope v1\0";
const SCOPE_DIGITS: usize = 32;
/// What is left for the key after its scope, in bytes.
const MAX_SCOPED_BYTES: usize = MAX_KEY_BYTES - SCOPE_PREFIX.len() - SCOPE_DIGITS - 1;
/// Joined parts up to this length stay readable, also in a scope.
const MAX_JOINED_BYTES: usize = 200;
/// What a key cannot have, what would make parts ambiguous, and what a header would have to quote.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b':').add(b'"').add(b'\\');

impl IdempotencyKey {
    /// The key of the operation `name` on what `ids` identify, such as `refund:1001`. Different parts give different
    /// keys. `None` if there is no id, or a part is empty: all operations without it would share one key.
    ///
    /// The parts are percent-encoded and joined by `:`. If that has over 200 bytes or begins with `hf1.`, the key is
    /// `digest.` and its SHA-256.
    #[must_use]
    pub fn from_parts<S: AsRef<str>>(name: &str, ids: &[S]) -> Option<Self> {
        let parts = std::iter::once(name).chain(ids.iter().map(AsRef::as_ref));
        if ids.is_empty() || parts.clone().any(str::is_empty) {
            return None;
        }
        let joined = parts.map(|part| utf8_percent_encode(part, ESCAPED).to_string()).collect::<Vec<_>>().join(":");
        let fits = joined.len() <= MAX_JOINED_BYTES && !joined.starts_with(TAG_PREFIX);
        Some(if fits { Self { text: Arc::from(joined), tag: None } } else { digest(&joined) })
    }

    /// This key within the scope of one caller, `hf1.@<digest of the scope>.<key>`. A tagged key keeps its home, epoch
    /// and partition. `None` if the scope is empty: it identifies no caller.
    ///
    /// A key of over 217 bytes, or one that has a scope already, is replaced by `digest.` and its SHA-256.
    ///
    /// ```
    /// use holdfast_client::keys::IdempotencyKey;
    /// let order = IdempotencyKey::parse("order-1")?;
    /// assert_ne!(order.scoped("user-7"), order.scoped("user-8"));
    /// # Ok::<(), holdfast_client::keys::KeyError>(())
    /// ```
    #[must_use]
    pub fn scoped(&self, scope: &str) -> Option<Self> {
        if scope.is_empty() {
            return None;
        }
        let fits = self.text.len() <= MAX_SCOPED_BYTES && !self.is_scoped();
        let inner = if fits { self.clone() } else { digest(&self.text) };
        let digits = hex::encode(Sha256::new().chain_update(SCOPE_LABEL).chain_update(scope).finalize());
        Some(Self { text: Arc::from(format!("{SCOPE_PREFIX}{digits:.SCOPE_DIGITS$}.{inner}")), tag: inner.tag })
    }

    /// The text of the key without its scope.
    #[must_use]
    pub fn unscoped(&self) -> &str {
        without_scope(&self.text)
    }

    /// The part of the key that stands for its scope: the same for all keys of one scope. `None` if it has no scope.
    #[must_use]
    pub fn scope_prefix(&self) -> Option<&str> {
        self.text.strip_suffix(self.unscoped()).filter(|prefix| !prefix.is_empty())
    }

    /// Whether the key has a [scope](IdempotencyKey::scoped).
    #[must_use]
    pub fn is_scoped(&self) -> bool {
        self.text.starts_with(SCOPE_PREFIX)
    }
}

/// Returns the text after a valid scope, or all of it.
pub(super) fn without_scope(text: &str) -> &str {
    let is_scope = |digits: &str| {
        digits.len() == SCOPE_DIGITS && digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    };
    let parts = text.strip_prefix(SCOPE_PREFIX).and_then(|rest| rest.split_once('.'));
    parts.filter(|(digits, key)| is_scope(digits) && !key.is_empty()).map_or(text, |(_, key)| key)
}

fn digest(text: &str) -> IdempotencyKey {
    IdempotencyKey { text: Arc::from(format!("digest.{}", hex::encode(Sha256::digest(text)))), tag: None }
}
