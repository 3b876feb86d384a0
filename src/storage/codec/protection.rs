//! Encodes and decodes the keyring, cleanups, and their commands.

use bytes::Bytes;

use crate::base::ids::TenantId;
use crate::base::time::LogTime;
use crate::rules::cluster_config::protection::{
    Cleanup, DataKey, KeySelection, Keyring, KeyringChange, KeyringRoot, Progress, ProtectionChange, RootKeyId, Stage,
};
use crate::storage::codec::{CodecError, decode_message, encode_message, pb, required};

const WHAT: &str = "a keyring or cleanup";

/// Encodes a keyring.
#[must_use]
pub fn encode_keyring(keyring: &Keyring) -> Vec<u8> {
    let keys = keyring.keys.iter().map(|(id, key)| key_to(*id, key)).collect();
    encode_message(&pb::Keyring { root: Some(root_to(&keyring.root)), keys, last_key_id: keyring.last_key_id })
}

/// Decodes a keyring.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_keyring(bytes: Bytes) -> Result<Keyring, CodecError> {
    let pb::Keyring { root, keys, last_key_id } = decode_message(WHAT, bytes)?;
    let keys = keys.into_iter().map(|key| Ok((key.id, key_from(key)?))).collect::<Result<_, CodecError>>()?;
    Ok(Keyring { root: root_from(required(root, WHAT, "root")?), keys, last_key_id })
}

/// Encodes a cleanup with its id.
#[must_use]
pub fn encode_cleanup(id: u64, cleanup: &Cleanup) -> Vec<u8> {
    encode_message(&pb::Cleanup {
        id,
        erases: cleanup.erases.as_ref().map(selection_to),
        requested_at_unix_ms: cleanup.requested_at.unix_ms(),
        stage: cleanup.stage as u32,
        round: cleanup.round,
    })
}

/// Decodes a cleanup with its id.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_cleanup(bytes: Bytes) -> Result<(u64, Cleanup), CodecError> {
    let pb::Cleanup { id, erases, requested_at_unix_ms, stage, round } = decode_message(WHAT, bytes)?;
    let stage = required(Stage::ALL.into_iter().find(|known| *known as u32 == stage), WHAT, "stage")?;
    let (erases, requested_at) = (erases.map(selection_from).transpose()?, LogTime::from_unix_ms(requested_at_unix_ms));
    Ok((id, Cleanup { erases, requested_at, stage, round }))
}

pub(super) fn change_to(change: &ProtectionChange) -> pb::ProtectionCommand {
    use pb::protection_command::Kind as To;
    let kept = |(id, wrapped): (&u64, &Bytes)| pb::DataKey { id: *id, wrapped: wrapped.clone(), ..Default::default() };
    let kind = match change {
        ProtectionChange::Keys(change) => To::ChangeKeys(pb::ChangeKeys {
            expected_last_key_id: change.expected_last_key_id,
            root: change.root.as_ref().map(root_to),
            kept: change.kept.iter().map(kept).collect(),
            added: change.added.iter().map(|key| key_to(0, key)).collect(),
        }),
        ProtectionChange::Erase { keys, at } => {
            To::Erase(pb::Erase { keys: Some(selection_to(keys)), at_unix_ms: at.unix_ms() })
        }
        &ProtectionChange::Advance(Progress { rewritten_round, scrubbed_round }) => {
            To::Advance(pb::AdvanceCleanups { rewritten_round, scrubbed_round })
        }
    };
    pb::ProtectionCommand { kind: Some(kind) }
}

pub(super) fn change_from(command: pb::ProtectionCommand) -> Result<ProtectionChange, CodecError> {
    use pb::protection_command::Kind as From;
    Ok(match required(command.kind, WHAT, "kind")? {
        From::ChangeKeys(change) => ProtectionChange::Keys(KeyringChange {
            expected_last_key_id: change.expected_last_key_id,
            root: change.root.map(root_from),
            kept: change.kept.into_iter().map(|key| (key.id, key.wrapped)).collect(),
            added: change.added.into_iter().map(key_from).collect::<Result<_, _>>()?,
        }),
        From::Erase(erase) => ProtectionChange::Erase {
            keys: selection_from(required(erase.keys, WHAT, "keys")?)?,
            at: LogTime::from_unix_ms(erase.at_unix_ms),
        },
        From::Advance(pb::AdvanceCleanups { rewritten_round, scrubbed_round }) => {
            ProtectionChange::Advance(Progress { rewritten_round, scrubbed_round })
        }
    })
}

fn root_to(root: &KeyringRoot) -> pb::KeyringRoot {
    let KeyringRoot { id, wrapped_signing_secret, first_cluster_key } = root.clone();
    pb::KeyringRoot { root_key_id: id.0, wrapped_signing_secret, first_cluster_key }
}

fn root_from(root: pb::KeyringRoot) -> KeyringRoot {
    let pb::KeyringRoot { root_key_id, wrapped_signing_secret, first_cluster_key } = root;
    KeyringRoot { id: RootKeyId(root_key_id), wrapped_signing_secret, first_cluster_key }
}

fn key_to(id: u64, key: &DataKey) -> pb::DataKey {
    let tenant = key.tenant.as_ref().map(ToString::to_string);
    pb::DataKey { id, tenant, wrapped: key.wrapped.clone(), retired_by: key.retired_by }
}

fn key_from(key: pb::DataKey) -> Result<DataKey, CodecError> {
    let tenant = key.tenant.as_deref().map(tenant_from).transpose()?;
    Ok(DataKey { tenant, wrapped: key.wrapped, retired_by: key.retired_by })
}

fn selection_to(keys: &KeySelection) -> pb::KeySelection {
    pb::KeySelection { tenant: keys.tenant.to_string(), selector: keys.selector.to_string() }
}

fn selection_from(keys: pb::KeySelection) -> Result<KeySelection, CodecError> {
    Ok(KeySelection { tenant: tenant_from(&keys.tenant)?, selector: keys.selector.into() })
}

fn tenant_from(name: &str) -> Result<TenantId, CodecError> {
    required(TenantId::parse(name).ok(), WHAT, "tenant")
}
