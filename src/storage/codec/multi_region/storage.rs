//! Encodes and decodes the homes, streams and merged records that a global group stores.
//!
//! Rows that no decision can produce are refused. With a damaged row a region might act for a home, or grant a key as
//! if it were new.

use bytes::Bytes;

use crate::base::ids::{Epoch, RegionName, TenantId};
use crate::base::time::LogTime;
use crate::rules::multi_region::attempt::ReplicatedPhase;
use crate::rules::multi_region::electorate::{Electorate, Voting};
use crate::rules::multi_region::merge::MergedRecord;
use crate::rules::multi_region::state::{
    ConsistencyRevision, EpochLoss, GroupRow, Home, HomeConsistency, LossCause, MergedStream, UnsettledEpoch,
};
use crate::rules::policy::Consistency;
use crate::rules::policy::consistency_rules::ConsistencyRules;
use crate::rules::policy::pattern::{Pattern, Target};
use crate::storage::codec::cluster_config::{signature_from, signature_to};
use crate::storage::codec::delivery::{delivery_from, delivery_to};
use crate::storage::codec::multi_region::attempt::{
    attempt_from, attempt_to, checkpoint_update_from, checkpoint_update_to,
};
use crate::storage::codec::multi_region::conflicts::{
    conflict_from, conflict_to, outcome_from, outcome_to, retraction_to, retractions_from,
};
use crate::storage::codec::record::{digest_from, digest_to, home_from, region_from};
use crate::storage::codec::story::{story_from, story_to};
use crate::storage::codec::{CodecError, decode_message, encode_message, pb, required};

const GROUP: &str = "a global group";
const HOME: &str = "a home";
const STREAM: &str = "a stream";
const CONTRACTS: &str = "the consistency levels of endpoints";
const RECORD: &str = "a merged record";

/// Encodes the row of the group itself.
#[must_use]
pub fn encode_group(group: &GroupRow) -> Vec<u8> {
    encode_message(&pb::GlobalGroup { ledger_first: group.ledger_first, ledger_next: group.ledger_next })
}

/// Decodes the row of the group itself.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_group(bytes: impl Into<Bytes>) -> Result<GroupRow, CodecError> {
    let message: pb::GlobalGroup = decode_message(GROUP, bytes)?;
    Ok(GroupRow { ledger_first: message.ledger_first, ledger_next: message.ledger_next })
}

/// Encodes a home.
#[must_use]
pub fn encode_home(home: &Home) -> Vec<u8> {
    let ended = |ended: &UnsettledEpoch| pb::EndedEpoch {
        epoch: ended.epoch.0,
        region: ended.region.to_string(),
        incarnation: ended.incarnation,
        ended_at_unix_ms: ended.ended_at.unix_ms(),
        lost: ended.lost.as_ref().map(lost_to),
        voting: ended.voting.as_ref().map(voting_to),
    };
    let incarnation = |(region, incarnation): (&RegionName, &u64)| pb::RegionIncarnation {
        region: region.to_string(),
        incarnation: *incarnation,
    };
    encode_message(&pb::GlobalHome {
        epoch: home.epoch.0,
        acting: home.acting.to_string(),
        incarnation: home.incarnation,
        lost: home.lost.as_ref().map(lost_to),
        renewal: home.renewal,
        renewed_in: home.renewed_in.map(|epoch| epoch.0),
        lease_ms: home.lease_ms,
        ended: home.ended.iter().map(ended).collect(),
        order: home.order.iter().map(ToString::to_string).collect(),
        incarnations: home.incarnations.iter().map(incarnation).collect(),
        global_since: home.global_since.map(|epoch| epoch.0),
        voting: home.voting.as_ref().map(voting_to),
        horizon_unix_ms: home.horizon_ms,
    })
}

/// Decodes a home.
///
/// # Errors
/// If the bytes are damaged or of a newer version, or no decision can produce such a home.
pub fn decode_home(bytes: impl Into<Bytes>) -> Result<Home, CodecError> {
    let message: pb::GlobalHome = decode_message(HOME, bytes)?;
    let ended = |ended: pb::EndedEpoch| {
        Ok(UnsettledEpoch {
            epoch: Epoch(ended.epoch),
            region: region_from(&ended.region, HOME, "region")?,
            incarnation: ended.incarnation,
            ended_at: LogTime::from_unix_ms(ended.ended_at_unix_ms),
            lost: ended.lost.map(lost_from).transpose()?,
            voting: ended.voting.map(voting_from).transpose()?,
        })
    };
    let incarnation = |of: pb::RegionIncarnation| Ok((region_from(&of.region, HOME, "region")?, of.incarnation));
    let home = Home {
        epoch: Epoch(message.epoch),
        acting: region_from(&message.acting, HOME, "acting region")?,
        incarnation: message.incarnation,
        lost: message.lost.map(lost_from).transpose()?,
        renewal: message.renewal,
        renewed_in: message.renewed_in.map(Epoch),
        lease_ms: message.lease_ms,
        ended: message.ended.into_iter().map(ended).collect::<Result<_, CodecError>>()?,
        global_since: message.global_since.map(Epoch),
        horizon_ms: message.horizon_unix_ms,
        order: order_from(&message.order, HOME)?,
        voting: message.voting.map(voting_from).transpose()?,
        incarnations: message.incarnations.into_iter().map(incarnation).collect::<Result<_, CodecError>>()?,
    };
    let epochs = || home.ended.iter().map(|ended| ended.epoch).chain([home.epoch]);
    if !epochs().is_sorted_by(|one, next| one < next) {
        return Err(CodecError::Field { what: HOME, field: "ended: its epochs do not ascend to the current one" });
    }
    Ok(home)
}

pub(super) fn order_from(names: &[String], what: &'static str) -> Result<Vec<RegionName>, CodecError> {
    names.iter().map(|name| region_from(name, what, "order")).collect()
}

pub(super) fn electorate_to(electorate: &Electorate) -> pb::Electorate {
    let voters = electorate.voters.iter().map(ToString::to_string).collect();
    pb::Electorate { revision: electorate.revision, voters }
}

pub(super) fn electorate_from(message: pb::Electorate) -> Result<Electorate, CodecError> {
    let voters = message.voters.iter().map(|name| region_from(name, HOME, "voters")).collect::<Result<_, _>>()?;
    Ok(Electorate { revision: message.revision, voters })
}

fn voting_to(voting: &Voting) -> pb::Voting {
    pb::Voting { electorate: Some(electorate_to(&voting.electorate)), ended_below: voting.ended_below }
}

fn voting_from(message: pb::Voting) -> Result<Voting, CodecError> {
    let electorate = electorate_from(required(message.electorate, HOME, "electorate")?)?;
    Ok(Voting { electorate, ended_below: message.ended_below })
}

fn lost_to(lost: &EpochLoss) -> pb::Loss {
    let cause = match &lost.cause {
        LossCause::Declared(signature) => pb::loss::Cause::Declared(signature_to(signature)),
        LossCause::Restored { incarnation } => pb::loss::Cause::RestoredAs(*incarnation),
    };
    pb::Loss { at_unix_ms: lost.at.unix_ms(), cause: Some(cause), retention_ms: lost.retention_ms }
}

fn lost_from(lost: pb::Loss) -> Result<EpochLoss, CodecError> {
    let cause = match required(lost.cause, HOME, "cause")? {
        pb::loss::Cause::Declared(signature) => LossCause::Declared(signature_from(signature)),
        pb::loss::Cause::RestoredAs(incarnation) => LossCause::Restored { incarnation },
    };
    Ok(EpochLoss { at: LogTime::from_unix_ms(lost.at_unix_ms), cause, retention_ms: lost.retention_ms })
}

/// Encodes the merged state of a stream.
#[must_use]
pub fn encode_stream(stream: &MergedStream) -> Vec<u8> {
    let MergedStream { watermark, chain, sealed } = *stream;
    encode_message(&pb::GlobalStream { watermark, chain: digest_to(&chain), sealed })
}

/// Decodes the merged state of a stream.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_stream(bytes: impl Into<Bytes>) -> Result<MergedStream, CodecError> {
    let pb::GlobalStream { watermark, chain, sealed } = decode_message(STREAM, bytes)?;
    Ok(MergedStream { watermark, chain: digest_from(&chain, STREAM)?, sealed })
}

/// Encodes the consistency levels of a home's endpoints.
#[must_use]
pub fn encode_home_consistency(contracts: &HomeConsistency) -> Vec<u8> {
    encode_message(&pb::HomeContracts { since: contracts.since.0, agreed: Some(agreed_to(&contracts.current)) })
}

/// Decodes the consistency levels of a home's endpoints.
///
/// # Errors
/// If the bytes are damaged or of a newer version.
pub fn decode_home_consistency(bytes: impl Into<Bytes>) -> Result<HomeConsistency, CodecError> {
    let message: pb::HomeContracts = decode_message(CONTRACTS, bytes)?;
    let agreed = agreed_from(required(message.agreed, CONTRACTS, "agreed")?, CONTRACTS)?;
    Ok(HomeConsistency { since: Epoch(message.since), current: agreed })
}

pub(super) fn agreed_to(agreed: &ConsistencyRevision) -> pb::AgreedConsistencies {
    let endpoint = |(target, consistency): &(Target, Consistency)| pb::EndpointConsistency {
        tenant: target.tenant.as_ref().map(|tenant| tenant.as_str().to_owned()),
        endpoint: target.pattern.to_string(),
        consistency: consistency_to(*consistency).into(),
    };
    let endpoints = agreed.endpoints.rules().iter().map(endpoint).collect();
    pb::AgreedConsistencies { revision: agreed.revision, endpoints }
}

pub(super) fn agreed_from(
    agreed: pb::AgreedConsistencies,
    what: &'static str,
) -> Result<ConsistencyRevision, CodecError> {
    let refused = |field| CodecError::Field { what, field };
    let endpoint = |rule: pb::EndpointConsistency| {
        let tenant = rule.tenant.map(|name| TenantId::parse(&name)).transpose().map_err(|_| refused("tenant"))?;
        let pattern = Pattern::parse(&rule.endpoint).map_err(|_| refused("endpoint"))?;
        Ok((Target { tenant, pattern }, consistency_from(rule.consistency, what)?))
    };
    let rules = agreed.endpoints.into_iter().map(endpoint).collect::<Result<_, CodecError>>()?;
    Ok(ConsistencyRevision { revision: agreed.revision, endpoints: ConsistencyRules::new(rules).into() })
}

const fn consistency_to(consistency: Consistency) -> pb::Consistency {
    match consistency {
        Consistency::Local => pb::Consistency::Local,
        Consistency::Home => pb::Consistency::Home,
        Consistency::Global => pb::Consistency::Global,
    }
}

fn consistency_from(value: i32, what: &'static str) -> Result<Consistency, CodecError> {
    match pb::Consistency::try_from(value) {
        Ok(pb::Consistency::Local) => Ok(Consistency::Local),
        Ok(pb::Consistency::Home) => Ok(Consistency::Home),
        Ok(pb::Consistency::Global) => Ok(Consistency::Global),
        Ok(pb::Consistency::Unspecified) | Err(_) => Err(CodecError::Field { what, field: "consistency" }),
    }
}

/// Encodes a merged record.
#[must_use]
pub fn encode_record(record: &MergedRecord) -> Vec<u8> {
    encode_message(&pb::MergedRecord {
        home: record.home.to_string(),
        attempts: record.attempts.iter().map(attempt_to).collect(),
        placed: record.checkpoint_update.as_ref().map(checkpoint_update_to),
        conflicts: record.conflicts.iter().map(conflict_to).collect(),
        not_kept: record.not_kept.iter().map(|(token, envelope)| outcome_to(token, envelope.as_ref())).collect(),
        changed_at_unix_ms: record.changed_at.unix_ms(),
        registered: record.is_registered,
        story: record.story.as_deref().map(story_to),
        delivery: record.delivery.as_deref().map(delivery_to),
        retracted: record.retracted.iter().map(retraction_to).collect(),
    })
}

/// Decodes a merged record.
///
/// # Errors
/// If the bytes are damaged or of a newer version, or no decision can produce such a record.
pub fn decode_record(bytes: impl Into<Bytes>) -> Result<MergedRecord, CodecError> {
    let message: pb::MergedRecord = decode_message(RECORD, bytes)?;
    let conflict = |conflict| conflict_from(conflict, RECORD);
    let outcome = |outcome| outcome_from(outcome, RECORD);
    let attempt = |attempt| attempt_from(attempt, RECORD);
    let record = MergedRecord {
        home: home_from(&message.home, RECORD)?,
        attempts: message.attempts.into_iter().map(attempt).collect::<Result<_, _>>()?,
        checkpoint_update: message.placed.map(|placed| checkpoint_update_from(placed, RECORD)).transpose()?,
        conflicts: message.conflicts.into_iter().map(conflict).collect::<Result<_, _>>()?,
        not_kept: message.not_kept.into_iter().map(outcome).collect::<Result<_, _>>()?,
        changed_at: LogTime::from_unix_ms(message.changed_at_unix_ms),
        is_registered: message.registered,
        story: story_from(message.story, RECORD)?,
        delivery: delivery_from(message.delivery, RECORD)?,
        retracted: retractions_from(message.retracted, RECORD)?.into_iter().collect(),
    };
    check(&record)?;
    Ok(record)
}

/// Refuses records that no decision can produce.
fn check(record: &MergedRecord) -> Result<(), CodecError> {
    let refused = |field| Err(CodecError::Field { what: RECORD, field });
    if record.attempts.is_empty() && record.checkpoint_update.is_none() {
        return refused("attempts: there are none, and no checkpoint");
    }
    if !record.attempts.is_sorted_by(|one, next| one.token < next.token) {
        return refused("attempts: their names do not ascend");
    }
    if record.attempts.iter().any(|attempt| attempt.phase == ReplicatedPhase::Completed(Vec::new())) {
        return refused("completions: a completed grant has none");
    }
    Ok(())
}
