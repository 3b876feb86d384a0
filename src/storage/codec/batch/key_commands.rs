//! Encodes and decodes the commands on one key in a log entry.

use bytes::Bytes;

use super::{KeyOperation, WHAT, direct};
use crate::base::ids::{EndpointName, Epoch, FencingToken, HomeId, IdError, IdempotencyKey, RecordKey, TenantId};
use crate::rules::reservation::check::CheckAnswer;
use crate::rules::reservation::command::{ClaimScope, CommandKind, Complete, Doubt, KeyCommand, KeyVerdict, Reserve};
use crate::rules::reservation::correct::Correction;
use crate::storage::codec::delivery::{keep_from, keep_to};
use crate::storage::codec::record::{
    attempt_from, attempt_to, checkpoint_from, checkpoint_to, digest_from, digest_to, endpoint_from, fingerprint_from,
    fingerprint_to, nonce_from, nonce_to, terms_from, terms_to, token_from, token_to,
};
use crate::storage::codec::registration::{self, homing_from, homing_to};
use crate::storage::codec::story::{request_from, request_to, worker_from, worker_to};
use crate::storage::codec::{CodecError, pb, required};

/// The last parsed names. Most operations of a batch have the same ones, and share them.
#[derive(Default)]
pub(super) struct NameCache {
    tenant: Option<(Bytes, TenantId)>,
    home: Option<(Bytes, HomeId)>,
    endpoint: Option<(Bytes, EndpointName)>,
}

/// Parses a name, unless it equals the last one.
fn parse_name<T: Clone>(
    last: &mut Option<(Bytes, T)>,
    text: Bytes,
    field: &'static str,
    parse: fn(&str) -> Result<T, IdError>,
) -> Result<T, CodecError> {
    if let Some((_, same)) = last.as_ref().filter(|(known, _)| *known == text) {
        return Ok(same.clone());
    }
    let name = std::str::from_utf8(&text).ok().and_then(|text| parse(text).ok());
    let name = required(name, WHAT, field)?;
    *last = Some((text, name.clone()));
    Ok(name)
}

fn text_to(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(super) fn key_to(operation: &KeyOperation) -> pb::KeyCommand {
    pb::KeyCommand {
        tenant: text_to(operation.key.tenant.as_str()),
        key: text_to(operation.key.key.as_str()),
        home: text_to(operation.home.as_str()),
        epoch: operation.command.epoch.0,
        kind: Some(kind_to(&operation.command.kind, &operation.envelope)),
        homing: homing_to(operation.homing).into(),
        registration: operation.registration.unwrap_or_default(),
    }
}

fn kind_to(kind: &CommandKind, envelope: &Bytes) -> pb::key_command::Kind {
    use pb::key_command::Kind as To;
    match kind {
        CommandKind::Reserve(reserve) => To::Reserve(reserve_to(reserve)),
        CommandKind::Complete(complete) => To::Complete(complete_to(complete, envelope)),
        CommandKind::Release { token } => To::Release(token_to(*token)),
        CommandKind::Extend { token, lease_ms, cause, has_ended } => To::Extend(pb::Extend {
            token: Some(token_to(*token)),
            lease_ms: *lease_ms,
            cause: cause_to(cause.as_deref()),
            ended: *has_ended,
        }),
        CommandKind::Checkpoint { token, checkpoint } => To::Checkpoint(pb::CheckpointAt {
            token: Some(token_to(*token)),
            checkpoint: Some(checkpoint_to(checkpoint)),
        }),
        CommandKind::Claim { scope, nonce, lease_ms, worker } => To::Claim(pb::Claim {
            nonce: nonce_to(nonce.as_ref()),
            lease_ms: *lease_ms,
            worker: worker.to_string(),
            scope: match scope {
                ClaimScope::OutcomeUnknown => 0,
                ClaimScope::Lapsed => 1,
                ClaimScope::Unfinished => 2,
            },
        }),
        CommandKind::Resolve { token, verdict, actor, reason } => To::Resolve(pb::Resolve {
            token: Some(token_to(*token)),
            ..verdict_to(*verdict, (actor, reason), envelope)
        }),
        CommandKind::Lapse { token, lease_revision } => {
            To::Lapse(pb::Lapse { token: Some(token_to(*token)), lease_revision: *lease_revision })
        }
        CommandKind::Void { token } => To::Void(token_to(*token)),
        CommandKind::Presume(presume) => To::Presume(registration::presume_to(presume)),
        CommandKind::Keep(keep) => To::Keep(keep_to(keep)),
        CommandKind::Check(answer) => To::Check(pb::CheckAnswer {
            answer: Some(pb::Resolve {
                token: Some(token_to(answer.token)),
                ..verdict_to(answer.verdict.unwrap_or(KeyVerdict::NotExecuted), ("", &answer.url), envelope)
            }),
            undecided: answer.verdict.is_none(),
        }),
        CommandKind::Correct(correction) => To::Correct(pb::Correct {
            verdict: Some(verdict_to(correction.verdict, (&correction.actor, &correction.reason), envelope)),
            attempt: Some(attempt_to(&correction.attempt)),
            endpoint: correction.endpoint.as_str().to_owned(),
            terms: Some(terms_to(&correction.terms)),
            retracts: correction.retracts.as_ref().map(digest_to).unwrap_or_default(),
        }),
    }
}

fn reserve_to(reserve: &Reserve) -> pb::Reserve {
    pb::Reserve {
        fingerprint: Some(fingerprint_to(&reserve.fingerprint)),
        endpoint: text_to(reserve.endpoint.as_str()),
        terms: Some(terms_to(&reserve.terms)),
        nonce: nonce_to(reserve.nonce.as_ref()),
        doubt: direct::doubt_to(reserve.doubt).into(),
        known: reserve.expected_token.map(token_to),
        request: reserve.request.as_ref().map(request_to),
        worker: worker_to(reserve.worker),
    }
}

fn reserve_from(reserve: pb::Reserve, names: &mut NameCache) -> Result<Reserve, CodecError> {
    Ok(Reserve {
        fingerprint: fingerprint_from(reserve.fingerprint, WHAT)?,
        endpoint: parse_name(&mut names.endpoint, reserve.endpoint, "endpoint", EndpointName::parse)?,
        terms: terms_from(reserve.terms, WHAT)?,
        nonce: nonce_from(&reserve.nonce, WHAT)?,
        doubt: match pb::Doubt::try_from(reserve.doubt) {
            Ok(pb::Doubt::Settled) => Doubt::Settled,
            Ok(pb::Doubt::Lost) => Doubt::Lost,
            Ok(pb::Doubt::UnsettledFailClosed) => Doubt::UnsettledFailClosed,
            Ok(pb::Doubt::UnsettledFailOpen) => Doubt::UnsettledFailOpen,
            Ok(pb::Doubt::Unspecified) | Err(_) => return Err(CodecError::Field { what: WHAT, field: "doubt" }),
        },
        expected_token: reserve.known.map(|token| FencingToken { epoch: Epoch(token.epoch), sequence: token.sequence }),
        request: reserve.request.map(request_from),
        worker: worker_from(reserve.worker),
    })
}

fn complete_to(complete: &Complete, envelope: &Bytes) -> pb::Complete {
    pb::Complete {
        token: Some(token_to(complete.token)),
        fingerprint: Some(fingerprint_to(&complete.fingerprint)),
        endpoint: text_to(complete.endpoint.as_str()),
        nonce: nonce_to(complete.nonce.as_ref()),
        terms: Some(terms_to(&complete.terms)),
        envelope_digest: digest_to(&complete.envelope),
        envelope: envelope.clone(),
        retention_ms: complete.retention_ms,
        answered_elsewhere: complete.answered_elsewhere,
        failure: cause_to(complete.failure.as_deref()),
    }
}

fn complete_from(complete: pb::Complete, names: &mut NameCache) -> Result<Complete, CodecError> {
    Ok(Complete {
        token: token_from(complete.token, WHAT)?,
        fingerprint: fingerprint_from(complete.fingerprint, WHAT)?,
        endpoint: parse_name(&mut names.endpoint, complete.endpoint, "endpoint", EndpointName::parse)?,
        nonce: nonce_from(&complete.nonce, WHAT)?,
        terms: terms_from(complete.terms, WHAT)?,
        envelope: digest_from(&complete.envelope_digest, WHAT)?,
        retention_ms: complete.retention_ms,
        answered_elsewhere: complete.answered_elsewhere,
        failure: cause_from(complete.failure),
    })
}

pub(super) fn key_from(message: pb::KeyCommand, names: &mut NameCache) -> Result<KeyOperation, CodecError> {
    let tenant = parse_name(&mut names.tenant, message.tenant, "tenant", TenantId::parse)?;
    let key = std::str::from_utf8(&message.key).ok().and_then(|key| IdempotencyKey::parse(key).ok());
    let home = parse_name(&mut names.home, message.home, "home", HomeId::parse)?;
    let (kind, envelope) = kind_from(required(message.kind, WHAT, "command")?, names)?;
    Ok(KeyOperation {
        key: RecordKey { tenant, key: required(key, WHAT, "key")? },
        home,
        homing: homing_from(message.homing)?,
        registration: Some(message.registration).filter(|number| *number > 0),
        command: KeyCommand { epoch: Epoch(message.epoch), kind },
        envelope,
    })
}

fn kind_from(kind: pb::key_command::Kind, names: &mut NameCache) -> Result<(CommandKind, Bytes), CodecError> {
    use pb::key_command::Kind as From;
    let plain = |kind| (kind, Bytes::new());
    Ok(match kind {
        From::Reserve(reserve) => plain(CommandKind::Reserve(Box::new(reserve_from(reserve, names)?))),
        From::Complete(mut complete) => {
            let envelope = std::mem::take(&mut complete.envelope);
            (CommandKind::Complete(Box::new(complete_from(complete, names)?)), envelope)
        }
        From::Release(token) => plain(CommandKind::Release { token: token_from(Some(token), WHAT)? }),
        From::Extend(extend) => plain(CommandKind::Extend {
            token: token_from(extend.token, WHAT)?,
            lease_ms: extend.lease_ms,
            cause: cause_from(extend.cause),
            has_ended: extend.ended,
        }),
        From::Checkpoint(at) => plain(CommandKind::Checkpoint {
            token: token_from(at.token, WHAT)?,
            checkpoint: checkpoint_from(required(at.checkpoint, WHAT, "checkpoint")?),
        }),
        From::Claim(claim) => plain(CommandKind::Claim {
            scope: match claim.scope {
                0 => ClaimScope::OutcomeUnknown,
                1 => ClaimScope::Lapsed,
                2 => ClaimScope::Unfinished,
                _ => return Err(CodecError::Field { what: WHAT, field: "scope" }),
            },
            nonce: nonce_from(&claim.nonce, WHAT)?,
            lease_ms: claim.lease_ms,
            worker: claim.worker.into(),
        }),
        From::Resolve(resolve) => {
            let verdict = verdict_from(&resolve)?;
            let kind = CommandKind::Resolve {
                token: token_from(resolve.token, WHAT)?,
                verdict,
                actor: resolve.actor.into(),
                reason: resolve.reason.into(),
            };
            (kind, resolve.envelope)
        }
        From::Correct(correct) => {
            let resolve = required(correct.verdict, WHAT, "verdict")?;
            let correction = Correction {
                attempt: attempt_from(required(correct.attempt, WHAT, "attempt")?, WHAT)?,
                endpoint: endpoint_from(&correct.endpoint, WHAT)?,
                terms: terms_from(correct.terms, WHAT)?,
                retracts: (!correct.retracts.is_empty()).then(|| digest_from(&correct.retracts, WHAT)).transpose()?,
                verdict: verdict_from(&resolve)?,
                actor: resolve.actor.into(),
                reason: resolve.reason.into(),
            };
            (CommandKind::Correct(Box::new(correction)), resolve.envelope)
        }
        From::Lapse(lapse) => {
            plain(CommandKind::Lapse { token: token_from(lapse.token, WHAT)?, lease_revision: lapse.lease_revision })
        }
        From::Presume(presume) => plain(CommandKind::Presume(Box::new(registration::presume_from(presume)?))),
        From::Keep(keep) => plain(CommandKind::Keep(Box::new(keep_from(keep, WHAT)?))),
        From::Check(check) => check_from(check)?,
        From::Void(token) => plain(CommandKind::Void { token: token_from(Some(token), WHAT)? }),
    })
}

fn check_from(check: pb::CheckAnswer) -> Result<(CommandKind, Bytes), CodecError> {
    let resolve = required(check.answer, WHAT, "answer")?;
    let verdict = (!check.undecided).then(|| verdict_from(&resolve)).transpose()?;
    let answer = CheckAnswer { token: token_from(resolve.token, WHAT)?, verdict, url: resolve.reason.into() };
    Ok((CommandKind::Check(Box::new(answer)), resolve.envelope))
}

/// A verdict without its token.
fn verdict_to(verdict: KeyVerdict, (actor, reason): (&str, &str), envelope: &Bytes) -> pb::Resolve {
    let envelope_digest = match verdict {
        KeyVerdict::Executed(digest) => digest_to(&digest),
        KeyVerdict::NotExecuted => Bytes::new(),
    };
    pb::Resolve {
        token: None,
        actor: actor.to_owned(),
        reason: reason.to_owned(),
        envelope_digest,
        envelope: envelope.clone(),
    }
}

fn verdict_from(resolve: &pb::Resolve) -> Result<KeyVerdict, CodecError> {
    match resolve.envelope_digest.is_empty() {
        true => Ok(KeyVerdict::NotExecuted),
        false => digest_from(&resolve.envelope_digest, WHAT).map(KeyVerdict::Executed),
    }
}

fn cause_to(cause: Option<&str>) -> String {
    cause.unwrap_or_default().to_owned()
}

fn cause_from(cause: String) -> Option<Box<str>> {
    (!cause.is_empty()).then(|| cause.into())
}
