//! The wrapped keys of a cluster, and its cleanups: erasures, and the encryption of what was stored before a change of
//! keys (docs/internals/adr/0035-encryption-and-erasure.md). `encryption` uses the keys; here they are only bytes.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::base::ids::{IdempotencyKey, RecordKey, TenantId, key_in_scope};
use crate::base::time::LogTime;

/// The keys and cleanups of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Protection {
    /// `None` while encryption is off.
    pub keyring: Option<Arc<Keyring>>,
    /// The cleanups, by the round in which they were requested.
    pub cleanups: BTreeMap<u64, Cleanup>,
}

impl Protection {
    /// The latest round of any cleanup.
    #[must_use]
    pub fn round(&self) -> u64 {
        self.cleanups.values().map(|cleanup| cleanup.round).max().unwrap_or_default()
    }

    /// Whether stored payloads are being encrypted with new keys.
    #[must_use]
    pub(crate) fn is_rotating(&self) -> bool {
        self.cleanups.values().any(|cleanup| cleanup.erases.is_none() && cleanup.stage < Stage::Scrubbing)
    }
}

/// Names a root key without revealing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RootKeyId(pub u64);

impl fmt::Display for RootKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The secrets that one root key wraps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keyring {
    /// The root key, and the secret for tokens.
    pub root: KeyringRoot,
    /// The data keys, by id.
    pub keys: BTreeMap<u64, DataKey>,
    /// The highest id so far. A lower one that `keys` lacks is destroyed.
    pub last_key_id: u64,
}

/// The part of a keyring that only a rotation changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyringRoot {
    /// The root key.
    pub id: RootKeyId,
    /// The secret without which a stored cluster key signs nothing.
    pub wrapped_signing_secret: Bytes,
    /// The first cluster key that needs this secret. Earlier ones sign as they are stored.
    pub first_cluster_key: u32,
}

/// A key that encrypts responses and checkpoints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataKey {
    /// Its tenant. `None` for the key that tenants without one of their own share.
    pub tenant: Option<TenantId>,
    /// The secret, encrypted with the root key.
    pub wrapped: Bytes,
    /// The cleanup that destroys it. Until then it only decrypts.
    pub retired_by: Option<u64>,
}

/// One key of a tenant, those of a scope, or all. Its text is in audit logs and backups, and never changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct KeySelection {
    /// The tenant.
    pub tenant: TenantId,
    /// The key, or what the keys begin with: the prefix of their scope, or nothing. Neither of those is a valid key.
    pub selector: Arc<str>,
}

impl KeySelection {
    /// The keys of a scope. The empty scope stands for all keys.
    #[must_use]
    pub fn of_scope(tenant: TenantId, scope: &str) -> Self {
        Self { tenant, selector: key_in_scope("k", scope).strip_suffix('k').unwrap_or_default().into() }
    }

    /// The selections that include a key: its tenant, its scope and itself.
    pub(crate) fn including(key: &RecordKey) -> impl Iterator<Item = Self> {
        let text = key.key.as_str();
        let selectors = ["", text.strip_suffix(key.key.unscoped()).unwrap_or_default(), text];
        selectors.into_iter().map(|selector| Self { tenant: key.tenant.clone(), selector: selector.into() })
    }

    /// The key, if it selects a single one.
    #[must_use]
    pub(crate) fn single(&self) -> Option<RecordKey> {
        Some(RecordKey { tenant: self.tenant.clone(), key: IdempotencyKey::parse(&self.selector).ok()? })
    }
}

impl fmt::Display for KeySelection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.single() {
            Some(key) => write!(f, "key {key}"),
            None if self.selector.is_empty() => write!(f, "tenant {}", self.tenant),
            None => write!(f, "scope {}/{}*", self.tenant, self.selector),
        }
    }
}

impl From<KeySelection> for String {
    fn from(keys: KeySelection) -> Self {
        keys.to_string()
    }
}

impl TryFrom<String> for KeySelection {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let parse = || {
            let (kind, name) = text.split_once(' ')?;
            let (tenant, selector) = name.split_once('/').unwrap_or((name, ""));
            // Any key that the text selects has this selection among its own.
            let member = match kind {
                "key" => selector.to_owned(),
                _ => format!("{}k", selector.trim_end_matches('*')),
            };
            let member = RecordKey { tenant: TenantId::parse(tenant).ok()?, key: IdempotencyKey::parse(&member).ok()? };
            Self::including(&member).find(|keys| keys.to_string() == text)
        };
        parse().ok_or_else(|| format!("{text:?} names no key, scope or tenant: write it as the audit log does"))
    }
}

/// Work that every node has to do on what it stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cleanup {
    /// The keys whose payloads are erased. `None`: all payloads are encrypted with the current keys.
    pub erases: Option<KeySelection>,
    /// Later responses are not erased.
    pub requested_at: LogTime,
    /// How far it is.
    pub stage: Stage,
    /// The round in which the stage began. Rounds increase, and are the log time in milliseconds or slightly more, so
    /// that a restored cluster uses none again.
    pub round: u64,
}

impl Cleanup {
    /// Whether nodes with this progress have finished the current stage.
    #[must_use]
    pub(crate) const fn is_passed_by(&self, progress: Progress) -> bool {
        match self.stage {
            Stage::Rewriting | Stage::Verifying => progress.rewritten_round >= self.round,
            Stage::Scrubbing => progress.scrubbed_round >= self.round,
            Stage::Done => true,
        }
    }
}

/// The stages of a cleanup. The next one begins when every node has finished the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The payloads in the state of all groups are replaced.
    Rewriting = 1,
    /// The same again, for those that were on their way between groups or regions.
    Verifying,
    /// The replaced bytes and the retired keys leave the files.
    Scrubbing,
    /// No file of a node has them.
    Done,
}

impl Stage {
    /// All stages, in their order.
    pub(crate) const ALL: [Self; 4] = [Self::Rewriting, Self::Verifying, Self::Scrubbing, Self::Done];

    /// The name under which the stage is shown.
    #[must_use]
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Rewriting => "rewriting",
            Self::Verifying => "verifying",
            Self::Scrubbing => "scrubbing",
            Self::Done => "done",
        }
    }
}

/// The last rounds for which a node, or every node, has done its work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Its replicas have no payload left to replace.
    pub rewritten_round: u64,
    /// Its files were scrubbed.
    pub scrubbed_round: u64,
}

/// A change of keys or cleanups. The proposer has checked that the cluster's version has them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProtectionChange {
    /// Adds data keys.
    Keys(KeyringChange),
    /// Requests an erasure.
    Erase {
        /// Whose payloads are erased.
        keys: KeySelection,
        /// A time that no earlier completion is after, in any group.
        at: LogTime,
    },
    /// Begins the next stage of the cleanups whose current one every node has finished.
    Advance(Progress),
}

/// New data keys, which may replace all others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyringChange {
    /// The highest id in the keyring that the proposer has read. 0 if there was none.
    pub expected_last_key_id: u64,
    /// In a rotation, the root from now on.
    pub root: Option<KeyringRoot>,
    /// In a rotation, the earlier keys as that root wraps them, by id. Others are destroyed at once.
    pub kept: BTreeMap<u64, Bytes>,
    /// The new keys.
    pub added: Vec<DataKey>,
}
