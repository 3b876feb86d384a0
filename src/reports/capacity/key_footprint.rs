//! The exact bytes that one key takes: the decisions of `reservation` reserve and complete a key, and the codec encodes
//! the result. Nothing here is estimated.
//!
//! Deliberately absent: the size of these bytes in tables, after compression.

use bytes::Bytes;

use crate::base::ids::{Digest, EndpointName, Epoch, Fingerprint, HomeId, Nonce, RecordKey};
use crate::base::time::LogTime;
use crate::rules::reservation::command::{CommandKind, Complete, Doubt, KeyCommand, KeyContext, KeyFacts, Reserve};
use crate::rules::reservation::decide;
use crate::rules::reservation::record::{GrantTerms, Homing, Record};
use crate::storage::codec::batch::{KeyOperation, LogOperation};
use crate::storage::codec::{pb, record};

/// The request and the response of a key.
#[derive(Clone, Debug)]
pub struct KeyRequest {
    /// The key.
    pub key: RecordKey,
    /// Its home.
    pub home: HomeId,
    /// The endpoint.
    pub endpoint: EndpointName,
    /// The terms that the key is granted under.
    pub terms: GrantTerms,
    /// The digest of the request.
    pub fingerprint: [u8; 32],
    /// The nonce of the attempt.
    pub nonce: [u8; 16],
    /// The response.
    pub envelope: pb::Envelope,
    /// The stream position of the grant.
    pub position: u64,
    /// Log time, in milliseconds since the Unix epoch.
    pub at_unix_ms: u64,
}

/// A key from its grant to its answer.
#[derive(Clone, Debug)]
pub struct KeyFootprint {
    /// The key.
    pub key: RecordKey,
    /// The record while the key is in progress, not that of a held key, whose outcome is unknown.
    pub held: Record,
    /// The record with its answer.
    pub completed: Record,
    /// The digest of the response envelope.
    pub digest: Digest,
    /// The envelope as it is stored.
    pub envelope: Bytes,
    /// The two commands, as they are in the log.
    pub commands: [LogOperation; 2],
}

impl KeyFootprint {
    /// Reserves and completes a key. `None` if a decision refuses it, which does not happen for a new key.
    #[must_use]
    pub fn of(request: &KeyRequest) -> Option<Self> {
        let fingerprint = Fingerprint { version: 1, selection: 1, digest: request.fingerprint.into(), owner: None };
        let nonce = Nonce::parse(&request.nonce).ok();
        let context = |step: u64| KeyContext {
            open_epoch: Some(Epoch::FIRST),
            next_position: request.position.saturating_add(step),
            now: LogTime::from_unix_ms(request.at_unix_ms.saturating_add(step)),
            key: KeyFacts { mint_epoch: Epoch::FIRST, time_ms: None },
            horizon_ms: None,
            clock: None,
        };
        let reserve = KeyCommand {
            epoch: Epoch::FIRST,
            kind: CommandKind::Reserve(Box::new(Reserve {
                fingerprint: fingerprint.clone(),
                endpoint: request.endpoint.clone(),
                terms: request.terms,
                nonce: nonce.clone(),
                doubt: Doubt::Settled,
                expected_token: None,
                request: None,
                worker: None,
            })),
        };
        let in_progress = decide(None, &reserve, &context(0)).record?;
        let (envelope, digest) = record::encode_envelope(&request.envelope);
        let complete = KeyCommand {
            epoch: Epoch::FIRST,
            kind: CommandKind::Complete(Box::new(Complete {
                token: in_progress.last_token()?,
                fingerprint,
                endpoint: request.endpoint.clone(),
                nonce,
                terms: request.terms,
                envelope: digest,
                retention_ms: None,
                answered_elsewhere: false,
                failure: None,
            })),
        };
        let mut completed = decide(Some(&in_progress), &complete, &context(1)).record?;
        completed.envelope_bytes = envelope.len() as u64;
        let operation = |command, envelope| {
            let (key, home) = (request.key.clone(), request.home.clone());
            LogOperation::Key(Box::new(KeyOperation {
                homing: Homing::Implied,
                registration: None,
                key,
                home,
                command,
                envelope,
            }))
        };
        let commands = [operation(reserve, Bytes::new()), operation(complete, envelope.clone())];
        Some(Self { key: request.key.clone(), held: in_progress, completed, digest, envelope, commands })
    }
}

#[cfg(test)]
impl KeyFootprint {
    /// Any key with this name and a body of this size.
    pub(crate) fn example(name: &str, body_bytes: usize) -> Self {
        use crate::base::ids::{IdempotencyKey, TenantId};
        let request = KeyRequest {
            key: RecordKey { tenant: TenantId::parse("acme").unwrap(), key: IdempotencyKey::parse(name).unwrap() },
            home: HomeId::parse("eu").unwrap(),
            endpoint: EndpointName::parse("POST /v1/charges").unwrap(),
            terms: crate::rules::policy::Severity::High.terms(),
            fingerprint: [1; 32],
            nonce: [2; 16],
            envelope: pb::Envelope { status: 201, headers: Vec::new(), body: vec![3; body_bytes].into() },
            position: 1,
            at_unix_ms: 1,
        };
        Self::of(&request).unwrap()
    }
}
