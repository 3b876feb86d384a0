//! The root keys of a node, parsed from a text with one on each line.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::cipher::{Cipher, derive};
use crate::cluster_config::protection::RootKeyId;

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
    pub fn knows(&self, id: RootKeyId) -> bool {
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
        const MAKE: &str = "`openssl rand -base64 32` makes one";
        let mut keys = Self::default();
        for (number, line) in (1..).zip(text.lines()) {
            match line.split_whitespace().take_while(|word| !word.starts_with('#')).collect::<Vec<_>>().as_slice() {
                [] => {}
                ["lost", id] => {
                    let id = u64::from_str_radix(id, 16).ok().filter(|_| id.len() == 16).map(RootKeyId);
                    keys.lost.push(id.ok_or_else(|| format!("line {number}: an id has 16 hexadecimal digits"))?);
                }
                words => {
                    let secret = STANDARD.decode(words.join(" ")).ok().and_then(|bytes| bytes.try_into().ok());
                    keys.secrets
                        .push(secret.ok_or_else(|| format!("line {number} is not 32 bytes in Base64: {MAKE}"))?);
                }
            }
        }
        if keys.secrets.is_empty() { Err(format!("there is no key: {MAKE}")) } else { Ok(keys) }
    }
}

impl fmt::Debug for RootKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.secrets.iter().map(id_of)).finish()
    }
}
