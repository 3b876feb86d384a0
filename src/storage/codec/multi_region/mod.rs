//! Encodes and decodes the commands and state of the global groups, and the streams that regions replicate to them.
//!
//! This file has the mutations, whose bytes the chain hash of a stream covers. `command` has the commands, `rows` and
//! `ledger` the stored state, `evidence` the grants that all of them contain.

mod attempt;
mod command;
mod conflicts;
mod storage;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use crate::base::ids::{Digest, TenantId};
use crate::rules::multi_region::command::{KeyChange, Mutation, StreamChange};
use crate::storage::codec::delivery::{delivery_from, delivery_to};
use crate::storage::codec::record::{endpoint_from, record_key_from};
use crate::storage::codec::story::{story_from, story_to};
use crate::storage::codec::{CodecError, decode_message, encode_message, pb, required};

pub(crate) use command::{command_from, command_to};
pub use conflicts::{decode_entry, decode_task, encode_entry, encode_task};
pub use storage::{
    decode_group, decode_home, decode_home_consistency, decode_record, decode_stream, encode_group, encode_home,
    encode_home_consistency, encode_record, encode_stream,
};

const MUTATION: &str = "a mutation";
const OUTBOX: &str = "a row of an outbox";

/// Encodes a mutation for the outbox and for `Ship`. The chain hash of the stream covers these bytes.
#[must_use]
pub fn encode_mutation(change: &StreamChange) -> Bytes {
    let change = match change {
        StreamChange::Key(change) => pb::mutation::Change::Key(pb::KeyChange {
            tenant: change.key.tenant.as_str().to_owned(),
            key: change.key.key.as_str().to_owned(),
            attempts: change.attempts.iter().map(attempt::attempt_to).collect(),
            placed: change.checkpoint_update.as_ref().map(attempt::checkpoint_update_to),
            registered: change.is_registered,
            story: change.story.as_deref().map(story_to),
            delivery: change.delivery.as_deref().map(delivery_to),
            retracted: change.retracted.iter().map(conflicts::retraction_to).collect(),
        }),
        StreamChange::RegistrationsEnded { below } => pb::mutation::Change::RegistrationsEndedBelow(*below),
        StreamChange::Seal => pb::mutation::Change::Seal(pb::Blank {}),
        StreamChange::Forgotten { tenant, endpoint, time_ms } => pb::mutation::Change::Forgotten(pb::Forgotten {
            tenant: tenant.as_str().to_owned(),
            endpoint: endpoint.as_str().to_owned(),
            time_unix_ms: *time_ms,
        }),
    };
    encode_message(&pb::Mutation { change: Some(change) }).into()
}

/// Decodes a mutation. Its digest and size are those of the given bytes; the sender adds the size of the envelopes.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_mutation(bytes: Bytes) -> Result<Mutation, CodecError> {
    let message: pb::Mutation = decode_message(MUTATION, bytes.clone())?;
    let change = match required(message.change, MUTATION, "change")? {
        pb::mutation::Change::Key(change) => {
            let attempt = |attempt| attempt::attempt_from(attempt, MUTATION);
            StreamChange::Key(Box::new(KeyChange {
                key: record_key_from(&change.tenant, &change.key, MUTATION)?,
                attempts: change.attempts.into_iter().map(attempt).collect::<Result<_, _>>()?,
                checkpoint_update: change
                    .placed
                    .map(|placed| attempt::checkpoint_update_from(placed, MUTATION))
                    .transpose()?,
                is_registered: change.registered,
                story: story_from(change.story, MUTATION)?,
                delivery: delivery_from(change.delivery, MUTATION)?,
                retracted: conflicts::retractions_from(change.retracted, MUTATION)?,
            }))
        }
        pb::mutation::Change::RegistrationsEndedBelow(below) => StreamChange::RegistrationsEnded { below },
        pb::mutation::Change::Seal(_) => StreamChange::Seal,
        pb::mutation::Change::Forgotten(pb::Forgotten { tenant, endpoint, time_unix_ms }) => StreamChange::Forgotten {
            tenant: TenantId::parse(&tenant).map_err(|_| CodecError::Field { what: MUTATION, field: "tenant" })?,
            endpoint: endpoint_from(&endpoint, MUTATION)?,
            time_ms: time_unix_ms,
        },
    };
    Ok(Mutation { digest: Digest(Sha256::digest(&bytes).into()), bytes: bytes.len(), encoded: bytes, change })
}

/// Encodes a row of the outbox: the chain hash before the mutation, then the mutation's bytes.
#[must_use]
pub fn encode_outbox(chain: &Digest, mutation: &Bytes) -> Vec<u8> {
    [&chain.0[..], mutation].concat()
}

/// Decodes a row of the outbox: the chain hash before the mutation, and the mutation's unchanged bytes.
///
/// # Errors
/// If there are too few bytes for both.
pub fn decode_outbox(mut bytes: Bytes) -> Result<(Digest, Bytes), CodecError> {
    match bytes.split_first_chunk() {
        Some((chain, mutation)) if !mutation.is_empty() => {
            let chain = Digest(*chain);
            Ok((chain, bytes.split_off(chain.0.len())))
        }
        Some(_) => Err(CodecError::Field { what: OUTBOX, field: "mutation" }),
        None => Err(CodecError::Field { what: OUTBOX, field: "chain hash" }),
    }
}
