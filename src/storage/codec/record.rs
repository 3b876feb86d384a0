//! Encodes and decodes the record of a key and its response envelopes.

mod encode;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use crate::base::ids::{
    Digest, EndpointName, Epoch, FencingToken, Fingerprint, HomeId, IdempotencyKey, Nonce, Owner, RecordKey,
    RegionName, TenantId,
};
use crate::base::time::LogTime;
use crate::rules::reservation::record::{
    Attempt, Checkpoint, EventKind, GrantTerms, HistoryEvent, OnLapse, Phase, Record, StoredAnswer, StoredHome,
};
use crate::rules::reservation::saga_stage::SagaStage;
use crate::storage::codec::delivery::delivery_from;
use crate::storage::codec::story::{retractions_from, story_from};
use crate::storage::codec::{CodecError, decode_message, encode_message, pb, required};

pub(crate) use encode::encode_to;

const WHAT: &str = "a record";

/// Encodes a record.
#[must_use]
pub fn encode(record: &Record) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_to(record, &mut bytes);
    bytes
}

/// Decodes a record.
///
/// # Errors
/// If the bytes are damaged or of a newer version, or no decision can produce such a record.
pub fn decode(bytes: &[u8]) -> Result<Record, CodecError> {
    let message: pb::Record = decode_message(WHAT, Bytes::copy_from_slice(bytes))?;
    let record = Record {
        endpoint: endpoint_from(&message.endpoint, WHAT)?,
        terms: terms_from(message.terms, WHAT)?,
        attempts: message.attempts.into_iter().map(|attempt| attempt_from(attempt, WHAT)).collect::<Result<_, _>>()?,
        checkpoint: message.checkpoint.map(checkpoint_from),
        answer: message.answer.map(answer_from).transpose()?,
        idle_expires_at: message.idle_expires_at_unix_ms.map(LogTime::from_unix_ms),
        history: message.history.into_iter().map(event_from).collect::<Result<_, _>>()?,
        history_dropped: message.history_dropped,
        position: message.position,
        checkpoint_epoch: Epoch(message.epoch.max(Epoch::FIRST.0)),
        envelope_bytes: message.envelope_bytes,
        answered_elsewhere: message.answered_elsewhere,
        story: story_from(message.story, WHAT)?,
        delivery: delivery_from(message.delivery, WHAT)?,
        retracted: retractions_from(message.retracted, WHAT)?,
        home: match message.home.as_str() {
            "" => None,
            name => Some(StoredHome { name: home_from(name, WHAT)?, is_registered: message.registered }),
        },
    };
    check(&record)?;
    Ok(record)
}

/// Refuses records that no decision can produce: a damaged record must not be replayed, nor its key be granted as if it
/// were new.
fn check(record: &Record) -> Result<(), CodecError> {
    let refused = |field| Err(CodecError::Field { what: WHAT, field });
    if record.attempts.is_empty() {
        return refused("attempts: there is none");
    }
    if !record.attempts.is_sorted_by(|one, next| one.token < next.token) {
        return refused("attempts: their tokens do not ascend");
    }
    if record.attempts.iter().any(|attempt| attempt.fingerprint.digest.is_empty()) {
        return refused("fingerprint: its digest is empty");
    }
    if record.attempts.iter().filter_map(envelopes).any(<[Digest]>::is_empty) {
        return refused("envelopes: a completed attempt has none");
    }
    let listed = |answer: &StoredAnswer| {
        let executed = record.attempts.iter().find(|attempt| attempt.token == answer.token);
        executed.and_then(envelopes).is_some_and(|envelopes| envelopes.contains(&answer.envelope))
    };
    match &record.answer {
        Some(answer) if !listed(answer) => refused("answer: its attempt did not complete with its envelope"),
        Some(_) | None => Ok(()),
    }
}

/// The envelopes of a completed attempt.
fn envelopes(attempt: &Attempt) -> Option<&[Digest]> {
    match &attempt.phase {
        Phase::Completed { envelopes, .. } => Some(envelopes),
        Phase::InProgress { .. } | Phase::Lapsed | Phase::Released => None,
    }
}

/// Encodes an envelope. Returns its digest too: SHA-256 of the bytes.
#[must_use]
pub fn encode_envelope(envelope: &pb::Envelope) -> (Bytes, Digest) {
    let bytes = encode_message(envelope);
    let digest = Digest(Sha256::digest(&bytes).into());
    (bytes.into(), digest)
}

/// Decodes an envelope.
///
/// # Errors
/// If the bytes do not match the digest that they are stored under, or cannot be decoded.
pub fn decode_envelope(bytes: Bytes, digest: &Digest) -> Result<pb::Envelope, CodecError> {
    if Sha256::digest(&bytes).as_slice() != digest.0 {
        return Err(CodecError::Field {
            what: "an envelope",
            field: "digest: the stored bytes are not those recorded",
        });
    }
    decode_message("an envelope", bytes)
}

pub(super) fn record_key_from(tenant: &str, key: &str, what: &'static str) -> Result<RecordKey, CodecError> {
    let tenant = TenantId::parse(tenant).map_err(|_| CodecError::Field { what, field: "tenant" })?;
    let key = IdempotencyKey::parse(key).map_err(|_| CodecError::Field { what, field: "key" })?;
    Ok(RecordKey { tenant, key })
}

/// Parses the name of a home.
pub(crate) fn home_from(text: &str, what: &'static str) -> Result<HomeId, CodecError> {
    HomeId::parse(text).map_err(|_| CodecError::Field { what, field: "home" })
}

/// Parses the name of a region.
pub(crate) fn region_from(text: &str, what: &'static str, field: &'static str) -> Result<RegionName, CodecError> {
    RegionName::parse(text).map_err(|_| CodecError::Field { what, field })
}

pub(super) fn token_to(token: FencingToken) -> pb::Token {
    pb::Token { epoch: token.epoch.0, sequence: token.sequence }
}

pub(super) fn token_from(token: Option<pb::Token>, what: &'static str) -> Result<FencingToken, CodecError> {
    let token = required(token, what, "token")?;
    Ok(FencingToken { epoch: Epoch(token.epoch), sequence: token.sequence })
}

pub(super) fn fingerprint_to(fingerprint: &Fingerprint) -> pb::Fingerprint {
    pb::Fingerprint {
        version: fingerprint.version,
        selection: fingerprint.selection,
        digest: Bytes::copy_from_slice(&fingerprint.digest),
        owner: fingerprint.owner.as_ref().map(|owner| Bytes::copy_from_slice(owner.as_bytes())).unwrap_or_default(),
    }
}

pub(super) fn fingerprint_from(
    fingerprint: Option<pb::Fingerprint>,
    what: &'static str,
) -> Result<Fingerprint, CodecError> {
    let fingerprint = required(fingerprint, what, "fingerprint")?;
    let owner = (!fingerprint.owner.is_empty())
        .then(|| Owner::parse(&fingerprint.owner).ok_or(CodecError::Field { what, field: "owner" }));
    Ok(Fingerprint {
        version: fingerprint.version,
        selection: fingerprint.selection,
        digest: fingerprint.digest.as_ref().into(),
        owner: owner.transpose()?,
    })
}

pub(super) fn nonce_to(nonce: Option<&Nonce>) -> Bytes {
    nonce.map(|nonce| Bytes::copy_from_slice(nonce.as_bytes())).unwrap_or_default()
}

pub(super) fn nonce_from(bytes: &[u8], what: &'static str) -> Result<Option<Nonce>, CodecError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    Nonce::parse(bytes).map(Some).map_err(|_| CodecError::Field { what, field: "nonce" })
}

pub(crate) fn digest_to(digest: &Digest) -> Bytes {
    Bytes::copy_from_slice(&digest.0)
}

pub(crate) fn digest_from(bytes: &[u8], what: &'static str) -> Result<Digest, CodecError> {
    bytes.try_into().map(Digest).map_err(|_| CodecError::Field { what, field: "digest" })
}

pub(super) fn endpoint_from(text: &str, what: &'static str) -> Result<EndpointName, CodecError> {
    EndpointName::parse(text).map_err(|_| CodecError::Field { what, field: "endpoint" })
}

pub(super) fn checkpoint_to(checkpoint: &Checkpoint) -> pb::Checkpoint {
    pb::Checkpoint {
        name: checkpoint.name.to_string(),
        data: Bytes::copy_from_slice(&checkpoint.data),
        protected: checkpoint.is_protected,
        stored_at_unix_ms: checkpoint.stored_at.unix_ms(),
        saga_stage: checkpoint.saga_stage.as_deref().map(|SagaStage { token, number, is_kept }| pb::SagaStage {
            epoch: token.epoch.0,
            sequence: token.sequence,
            number: *number,
            kept: *is_kept,
        }),
    }
}

pub(super) fn checkpoint_from(checkpoint: pb::Checkpoint) -> Checkpoint {
    Checkpoint {
        name: checkpoint.name.into(),
        data: checkpoint.data.as_ref().into(),
        is_protected: checkpoint.protected,
        stored_at: LogTime::from_unix_ms(checkpoint.stored_at_unix_ms),
        saga_stage: checkpoint.saga_stage.map(|pb::SagaStage { epoch, sequence, number, kept }| {
            Box::new(SagaStage { token: FencingToken { epoch: Epoch(epoch), sequence }, number, is_kept: kept })
        }),
    }
}

pub(super) fn terms_to(terms: &GrantTerms) -> pb::Terms {
    pb::Terms {
        policy_revision: terms.policy_revision,
        lease_ms: terms.lease_ms,
        on_lapse: match terms.on_lapse {
            OnLapse::Regrant => pb::OnLapse::Regrant,
            OnLapse::Hold => pb::OnLapse::Hold,
        }
        .into(),
        retention_ms: terms.retention_ms,
    }
}

pub(super) fn terms_from(terms: Option<pb::Terms>, what: &'static str) -> Result<GrantTerms, CodecError> {
    let terms = required(terms, what, "terms")?;
    let on_lapse = match pb::OnLapse::try_from(terms.on_lapse) {
        Ok(pb::OnLapse::Regrant) => OnLapse::Regrant,
        Ok(pb::OnLapse::Hold) => OnLapse::Hold,
        Ok(pb::OnLapse::Unspecified) | Err(_) => return Err(CodecError::Field { what, field: "on_lapse" }),
    };
    Ok(GrantTerms {
        policy_revision: terms.policy_revision,
        lease_ms: terms.lease_ms,
        on_lapse,
        retention_ms: terms.retention_ms,
    })
}

pub(super) fn attempt_to(attempt: &Attempt) -> pb::Attempt {
    pb::Attempt {
        token: Some(token_to(attempt.token)),
        number: attempt.number,
        fingerprint: Some(fingerprint_to(&attempt.fingerprint)),
        nonce: nonce_to(attempt.nonce.as_ref()),
        flagged: attempt.flagged,
        phase: Some(match &attempt.phase {
            Phase::InProgress { lease_ms, lease_revision } => {
                pb::attempt::Phase::InProgress(pb::InProgress { lease_ms: *lease_ms, lease_revision: *lease_revision })
            }
            Phase::Lapsed => pb::attempt::Phase::Lapsed(pb::Blank {}),
            Phase::Released => pb::attempt::Phase::Released(pb::Blank {}),
            Phase::Completed { envelopes, late } => pb::attempt::Phase::Completed(pb::CompletedPhase {
                envelope_digests: envelopes.iter().map(digest_to).collect(),
                late: *late,
            }),
        }),
    }
}

pub(super) fn attempt_from(attempt: pb::Attempt, what: &'static str) -> Result<Attempt, CodecError> {
    Ok(Attempt {
        token: token_from(attempt.token, what)?,
        number: attempt.number,
        fingerprint: fingerprint_from(attempt.fingerprint, what)?,
        nonce: nonce_from(&attempt.nonce, what)?,
        flagged: attempt.flagged,
        phase: match required(attempt.phase, what, "phase")? {
            pb::attempt::Phase::InProgress(lease) => {
                Phase::InProgress { lease_ms: lease.lease_ms, lease_revision: lease.lease_revision }
            }
            pb::attempt::Phase::Lapsed(_) => Phase::Lapsed,
            pb::attempt::Phase::Released(_) => Phase::Released,
            pb::attempt::Phase::Completed(completed) => Phase::Completed {
                envelopes: completed
                    .envelope_digests
                    .iter()
                    .map(|digest| digest_from(digest, what))
                    .collect::<Result<_, _>>()?,
                late: completed.late,
            },
        },
    })
}

fn answer_from(answer: pb::Answer) -> Result<StoredAnswer, CodecError> {
    Ok(StoredAnswer {
        token: token_from(answer.token, WHAT)?,
        envelope: digest_from(&answer.envelope_digest, WHAT)?,
        completed_at: LogTime::from_unix_ms(answer.completed_at_unix_ms),
        lag_ms: answer.lag_ms,
        expires_at: LogTime::from_unix_ms(answer.expires_at_unix_ms),
    })
}

fn kind_to(kind: EventKind) -> pb::EventKind {
    match kind {
        EventKind::Granted => pb::EventKind::Granted,
        EventKind::Completed => pb::EventKind::Completed,
        EventKind::Late => pb::EventKind::Late,
        EventKind::Released => pb::EventKind::Released,
        EventKind::Extended => pb::EventKind::Extended,
        EventKind::Checkpointed => pb::EventKind::Checkpointed,
        EventKind::Lapsed => pb::EventKind::Lapsed,
        EventKind::Voided => pb::EventKind::Voided,
        EventKind::Claimed => pb::EventKind::Claimed,
        EventKind::Resolved => pb::EventKind::Resolved,
        EventKind::Adopted => pb::EventKind::Adopted,
        EventKind::Presumed => pb::EventKind::Presumed,
        EventKind::Kept => pb::EventKind::Kept,
        EventKind::Undecided => pb::EventKind::Undecided,
    }
}

fn event_from(event: pb::Event) -> Result<HistoryEvent, CodecError> {
    let kind = match pb::EventKind::try_from(event.kind) {
        Ok(pb::EventKind::Granted) => EventKind::Granted,
        Ok(pb::EventKind::Completed) => EventKind::Completed,
        Ok(pb::EventKind::Late) => EventKind::Late,
        Ok(pb::EventKind::Released) => EventKind::Released,
        Ok(pb::EventKind::Extended) => EventKind::Extended,
        Ok(pb::EventKind::Checkpointed) => EventKind::Checkpointed,
        Ok(pb::EventKind::Lapsed) => EventKind::Lapsed,
        Ok(pb::EventKind::Voided) => EventKind::Voided,
        Ok(pb::EventKind::Claimed) => EventKind::Claimed,
        Ok(pb::EventKind::Resolved) => EventKind::Resolved,
        Ok(pb::EventKind::Adopted) => EventKind::Adopted,
        Ok(pb::EventKind::Presumed) => EventKind::Presumed,
        Ok(pb::EventKind::Kept) => EventKind::Kept,
        Ok(pb::EventKind::Undecided) => EventKind::Undecided,
        Ok(pb::EventKind::Unspecified) | Err(_) => return Err(CodecError::Field { what: WHAT, field: "event" }),
    };
    Ok(HistoryEvent {
        at: LogTime::from_unix_ms(event.at_unix_ms),
        kind,
        token: token_from(event.token, WHAT)?,
        detail: event.detail.into(),
    })
}
