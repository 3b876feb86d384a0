//! The root keys of a node, parsed from a text with one on each line.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE_NO_PAD};

use super::cipher::{Cipher, derive};
use crate::rules::cluster_config::protection::RootKeyId;

/// The root keys of a node. The default has none.
#[derive(Clone, Default)]
pub struct RootKeys {
    secrets: Vec<[u8; 32]>,
    lost: Vec<RootKeyId>,
}

impl RootKeys {
    /// The key that the node wants the cluster to use.
    #[must_use]
    pub fn first(&self) -> Option<RootKeyId> {
        self.secrets.first().map(id_of)
    }

    /// Whether the operator has declared a key lost.
    #[must_use]
    pub fn is_lost(&self, id: RootKeyId) -> bool {
        self.lost.contains(&id)
    }

    /// Whether the node has a key, or the operator has declared it lost.
    #[must_use]
    pub(crate) fn knows(&self, id: RootKeyId) -> bool {
        self.is_lost(id) || self.secrets.iter().any(|secret| id_of(secret) == id)
    }

    pub(super) fn cipher(&self, id: RootKeyId) -> Option<Cipher> {
        let secret = self.secrets.iter().find(|secret| id_of(secret) == id)?;
        Some(Cipher::new(&derive(secret, b"holdfast wrapping v1")))
    }
}

fn id_of(secret: &[u8; 32]) -> RootKeyId {
    let [a, b, c, d, e, f, g, h, ..] = derive(secret, b"holdfast root key id v1");
    RootKeyId(u64::from_be_bytes([a, b, c, d, e, f, g, h]))
}

impl FromStr for RootKeys {
    /// Says what to do, and never has a part of the text.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut keys = Self::default();
        for (number, line) in (1..).zip(text.lines()) {
            match line.split_whitespace().take_while(|word| !word.starts_with('#')).collect::<Vec<_>>().as_slice() {
                [] => {}
                ["lost", id] => {
                    let id = u64::from_str_radix(id, 16).ok().filter(|_| id.len() == 16).map(RootKeyId);
                    keys.lost.push(id.ok_or_else(|| format!("line {number}: an id has 16 hexadecimal digits"))?);
                }
                words => {
                    let line = words.join(" ");
                    let wrong = || format!("line {number} is not 32 bytes in Base64: {}", wrong_form(&line));
                    keys.secrets.push(decode(&line).ok_or_else(wrong)?);
                }
            }
        }
        if keys.secrets.is_empty() {
            let why =
                "there is no key: provide that of the cluster. If it has none yet, `openssl rand -base64 32` makes one";
            return Err(why.to_owned());
        }
        Ok(keys)
    }
}

fn decode(text: &str) -> Option<[u8; 32]> {
    STANDARD.decode(text).ok()?.try_into().ok()
}

/// Names the form of a line that is no key, and how to convert it. It never advises a new key: stored data may need
/// this one.
fn wrong_form(line: &str) -> String {
    let is_key = |bytes: Vec<u8>| bytes.len() == 32;
    let unpadded = line.trim_end_matches('=');
    let decoded = STANDARD.decode(line).ok();
    let inner = decoded.as_deref().and_then(|bytes| std::str::from_utf8(bytes).ok());
    let form = if line.starts_with(['"', '\'']) {
        "it is in quotes. Remove them, as `jq -r` does"
    } else if line.starts_with(['{', '[']) {
        "it is JSON. Select the field with the key"
    } else if line.starts_with("vault:v") {
        "it is a ciphertext of Vault. Decrypt it"
    } else if line.len() == 64 && line.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        "it is hexadecimal. Convert it with `xxd -r -p | base64`"
    } else if STANDARD_NO_PAD.decode(unpadded).is_ok_and(is_key) {
        "its padding is wrong. End it with one `=`"
    } else if URL_SAFE_NO_PAD.decode(unpadded).is_ok_and(is_key) {
        "it is URL-safe Base64. Convert it with `tr _- /+`, and end it with one `=`"
    } else if inner.and_then(|text| decode(text.lines().next()?)).is_some() {
        "it is encoded twice. Decode it once with `base64 -d`"
    } else if let Some(bytes) = &decoded {
        return format!("it has {} bytes. Check that it is the whole key, and the right secret", bytes.len());
    } else {
        "a key has 44 characters, and stands alone on its line, without a name or a heading"
    };
    form.to_owned()
}

impl fmt::Debug for RootKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.secrets.iter().map(id_of)).finish()
    }
}
