//! Encodes and decodes votes, the commands of a regional log on them, and the switches to registration.

use bytes::Bytes;

use crate::base::ids::{Epoch, RecordKey, TenantId};
use crate::base::time::LogTime;
use crate::rules::cluster_config::registration::RegistrationSwitches;
use crate::rules::multi_region::registration::{Registration, Vote};
use crate::rules::multi_region::vote_table::{CastVote, DropVotes, RegistrationCommand};
use crate::rules::reservation::presume::{Intent, Presume};
use crate::rules::reservation::record::Homing;
use crate::storage::codec::record::{
    endpoint_from, fingerprint_from, fingerprint_to, home_from, record_key_from, terms_from, terms_to, token_from,
    token_to,
};
use crate::storage::codec::{CodecError, decode_message, encode_message, pb, required};

const WHAT: &str = "a registration";

/// Encodes the votes on a key.
#[must_use]
pub fn encode_votes(votes: &[Vote]) -> Vec<u8> {
    encode_message(&pb::KeyVotes { votes: votes.iter().map(vote_to).collect() })
}

/// Decodes the votes on a key.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_votes(bytes: Bytes) -> Result<Vec<Vote>, CodecError> {
    decode_message::<pb::KeyVotes>(WHAT, bytes)?.votes.into_iter().map(vote_from).collect()
}

/// Encodes the switches to registration, of which there is at least the first.
#[must_use]
pub fn encode_switches(switches: &RegistrationSwitches) -> Vec<u8> {
    let tenants = switches.tenants().into_iter().map(ToString::to_string).collect();
    encode_message(&pb::RegistrationSwitches { tenants })
}

/// Decodes the switches to registration.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_switches(bytes: Bytes) -> Result<RegistrationSwitches, CodecError> {
    let pb::RegistrationSwitches { tenants } = decode_message(WHAT, bytes)?;
    let tenants: Vec<_> = tenants.iter().map(|name| tenant_from(name)).collect::<Result<_, _>>()?;
    Ok(RegistrationSwitches::enabled(tenants))
}

pub(super) fn tenant_from(name: &str) -> Result<TenantId, CodecError> {
    TenantId::parse(name).map_err(|_| CodecError::Field { what: WHAT, field: "tenant" })
}

pub(super) fn command_to(command: &RegistrationCommand) -> pb::RegistrationCommand {
    use pb::registration_command::Kind as To;
    let kind = match command {
        RegistrationCommand::Vote(CastVote { key, vote, expected, read_at }) => To::Vote(pb::CastVote {
            key: Some(key_to(key)),
            vote: Some(vote_to(vote)),
            expected: expected.iter().map(vote_to).collect(),
            read_at: *read_at,
        }),
        RegistrationCommand::End(below) => To::End(registration_to(below)),
        RegistrationCommand::DropVotes(DropVotes { below, read_at }) => {
            To::DropVotes(pb::DropVotes { below: below.iter().map(registration_to).collect(), read_at: *read_at })
        }
        RegistrationCommand::Discard { key, last, position, read_at } => To::Discard(pb::DiscardRecord {
            key: Some(key_to(key)),
            last: Some(token_to(*last)),
            position: *position,
            read_at: *read_at,
        }),
    };
    pb::RegistrationCommand { kind: Some(kind) }
}

pub(super) fn command_from(message: pb::RegistrationCommand) -> Result<RegistrationCommand, CodecError> {
    use pb::registration_command::Kind as From;
    Ok(match required(message.kind, WHAT, "command")? {
        From::Vote(cast) => RegistrationCommand::Vote(CastVote {
            key: key_from(cast.key)?,
            vote: vote_from(required(cast.vote, WHAT, "vote")?)?,
            expected: cast.expected.into_iter().map(vote_from).collect::<Result<_, _>>()?,
            read_at: cast.read_at,
        }),
        From::End(below) => RegistrationCommand::End(registration_from(below)?),
        From::DropVotes(drop) => RegistrationCommand::DropVotes(DropVotes {
            below: drop.below.into_iter().map(registration_from).collect::<Result<_, _>>()?,
            read_at: drop.read_at,
        }),
        From::Discard(discard) => RegistrationCommand::Discard {
            key: key_from(discard.key)?,
            last: token_from(discard.last, WHAT)?,
            position: discard.position,
            read_at: discard.read_at,
        },
    })
}

pub(super) const fn homing_to(homing: Homing) -> pb::Homing {
    match homing {
        Homing::Implied => pb::Homing::Implied,
        Homing::Fixed => pb::Homing::Fixed,
        Homing::Registered => pb::Homing::Registered,
    }
}

pub(super) fn homing_from(value: i32) -> Result<Homing, CodecError> {
    match pb::Homing::try_from(value) {
        Ok(pb::Homing::Implied) => Ok(Homing::Implied),
        Ok(pb::Homing::Fixed) => Ok(Homing::Fixed),
        Ok(pb::Homing::Registered) => Ok(Homing::Registered),
        Err(_) => Err(CodecError::Field { what: WHAT, field: "homing" }),
    }
}

pub(crate) fn key_to(key: &RecordKey) -> pb::KeyName {
    pb::KeyName { tenant: key.tenant.as_str().to_owned(), key: key.key.as_str().to_owned() }
}

pub(crate) fn key_from(name: Option<pb::KeyName>) -> Result<RecordKey, CodecError> {
    let name = required(name, WHAT, "key")?;
    record_key_from(&name.tenant, &name.key, WHAT)
}

pub(crate) fn registration_to(Registration { home, epoch, number }: &Registration) -> pb::Registration {
    pb::Registration { home: home.to_string(), epoch: epoch.0, number: *number }
}

pub(crate) fn registration_from(message: pb::Registration) -> Result<Registration, CodecError> {
    Ok(Registration { home: home_from(&message.home, WHAT)?, epoch: Epoch(message.epoch), number: message.number })
}

pub(crate) fn vote_to(vote: &Vote) -> pb::KeyVote {
    pb::KeyVote {
        registration: Some(registration_to(&vote.registration)),
        revocable: vote.is_revocable,
        first: vote.first,
        intent: vote.intent.as_ref().map(intent_to),
    }
}

pub(crate) fn vote_from(vote: pb::KeyVote) -> Result<Vote, CodecError> {
    let registration = registration_from(required(vote.registration, WHAT, "registration")?)?;
    let intent = vote.intent.map(intent_from).transpose()?;
    Ok(Vote { registration, first: vote.first, is_revocable: vote.revocable, intent })
}

pub(crate) fn intent_to(intent: &Intent) -> pb::Intent {
    pb::Intent {
        fingerprint: Some(fingerprint_to(&intent.fingerprint)),
        endpoint: intent.endpoint.as_str().to_owned(),
        terms: Some(terms_to(&intent.terms)),
        at_unix_ms: intent.at.unix_ms(),
    }
}

pub(crate) fn intent_from(message: pb::Intent) -> Result<Intent, CodecError> {
    Ok(Intent {
        fingerprint: fingerprint_from(message.fingerprint, WHAT)?,
        endpoint: endpoint_from(&message.endpoint, WHAT)?,
        terms: terms_from(message.terms, WHAT)?,
        at: LogTime::from_unix_ms(message.at_unix_ms),
    })
}

pub(super) fn presume_to(presume: &Presume) -> pb::Presume {
    pb::Presume { epoch: presume.epoch.0, intent: Some(intent_to(&presume.intent)), may_run: presume.may_run }
}

pub(super) fn presume_from(message: pb::Presume) -> Result<Presume, CodecError> {
    let intent = intent_from(required(message.intent, WHAT, "intent")?)?;
    Ok(Presume { epoch: Epoch(message.epoch), intent, may_run: message.may_run })
}
