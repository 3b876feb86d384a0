//! Encodes operations directly to bytes, equal to those of the message [`pb::Operation`]. Nearly all are a Reserve or a
//! Complete, and building their messages first would copy each part.

use super::{KeyOperation, LogOperation, operation_to};
use crate::rules::reservation::command::{CommandKind, Doubt};
use crate::storage::codec::pb;
use crate::storage::codec::record::{terms_to, token_to};
use crate::storage::codec::registration::homing_to;
use crate::storage::codec::story::{worker_to, write_request};
use crate::storage::codec::wire::{bytes, fingerprint, message, nested_of_about, nonce, number, present};

/// The field of [`pb::Batch`] that has the operations.
const OPERATIONS: u8 = 2;

/// Appends an operation as a field of its batch.
pub(super) fn write_operation(to: &mut Vec<u8>, operation: &LogOperation) {
    if let LogOperation::Key(on_key) = operation {
        if let CommandKind::Reserve(reserve) = &on_key.command.kind {
            return write_key_command(to, on_key, 5, |to| {
                fingerprint(to, 1, &reserve.fingerprint);
                bytes(to, 2, reserve.endpoint.as_str().as_bytes());
                message(to, 3, &terms_to(&reserve.terms));
                nonce(to, 4, reserve.nonce.as_ref());
                number(to, 5, doubt_to(reserve.doubt) as u64);
                if let Some(token) = reserve.expected_token {
                    message(to, 6, &token_to(token));
                }
                if let Some(request) = &reserve.request {
                    write_request(to, 7, request);
                }
                number(to, 8, worker_to(reserve.worker).into());
            });
        }
        if let CommandKind::Complete(complete) = &on_key.command.kind {
            return write_key_command(to, on_key, 6, |to| {
                message(to, 1, &token_to(complete.token));
                fingerprint(to, 2, &complete.fingerprint);
                bytes(to, 3, complete.endpoint.as_str().as_bytes());
                nonce(to, 4, complete.nonce.as_ref());
                message(to, 5, &terms_to(&complete.terms));
                bytes(to, 6, &complete.envelope.0);
                bytes(to, 7, &on_key.envelope);
                if let Some(retention_ms) = complete.retention_ms {
                    present(to, 8, retention_ms);
                }
                number(to, 9, complete.answered_elsewhere.into());
                bytes(to, 10, complete.failure.as_deref().unwrap_or_default().as_bytes());
            });
        }
    }
    prost::encoding::message::encode(OPERATIONS.into(), &operation_to(operation), to);
}

fn write_key_command(to: &mut Vec<u8>, operation: &KeyOperation, field: u8, write_kind: impl FnOnce(&mut Vec<u8>)) {
    let envelope_bytes = operation.envelope.len();
    let write_command = |to: &mut Vec<u8>| {
        bytes(to, 1, operation.key.tenant.as_str().as_bytes());
        bytes(to, 2, operation.key.key.as_str().as_bytes());
        bytes(to, 3, operation.home.as_str().as_bytes());
        number(to, 4, operation.command.epoch.0);
        nested_of_about(to, field, envelope_bytes, write_kind);
        number(to, 14, homing_to(operation.homing) as u64);
        number(to, 15, operation.registration.unwrap_or_default());
    };
    nested_of_about(to, OPERATIONS, envelope_bytes, |to| nested_of_about(to, 1, envelope_bytes, write_command));
}

pub(super) const fn doubt_to(doubt: Doubt) -> pb::Doubt {
    match doubt {
        Doubt::Settled => pb::Doubt::Settled,
        Doubt::Lost => pb::Doubt::Lost,
        Doubt::UnsettledFailClosed => pb::Doubt::UnsettledFailClosed,
        Doubt::UnsettledFailOpen => pb::Doubt::UnsettledFailOpen,
    }
}
