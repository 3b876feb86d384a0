//! Encrypts, decrypts and erases responses and checkpoints, as pure functions
//! (docs/internals/adr/0035-encryption-and-erasure.md).
//!
//! | file | subject |
//! |---|---|
//! | `cipher` | the AEAD |
//! | `root_keys` | the root keys of a node |
//! | `data_keys` | unwraps a keyring, and makes new keys |
//! | `vault` | the form in which a payload is stored, and what a reader gets |

mod cipher;
mod data_keys;
mod root_keys;
#[cfg(test)]
mod tests;
mod vault;

pub use self::data_keys::KeyMaker;
pub use self::root_keys::RootKeys;
pub use self::vault::{StoredPayload, Vault};
use crate::rules::cluster_config::protection::RootKeyId;
use crate::storage::codec::CodecError;

/// Why a payload cannot be stored or read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VaultError {
    /// The node lacks the root key of the cluster.
    #[error(
        "the cluster's data is encrypted with root key {0}, which this node does not have: if it is lost, restart all \
        running nodes with the same new key and the line `lost {0}`. `holdfast ctl data status` shows the key of each"
    )]
    Locked(RootKeyId),
    /// The node has not applied the data key yet.
    #[error("this node does not know data key {0} yet")]
    NewerKey(u64),
    /// The bytes are damaged, or belong to another key.
    #[error(transparent)]
    Damaged(#[from] CodecError),
}
