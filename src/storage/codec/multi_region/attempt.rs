//! Encodes and decodes the replicated state of grants, which mutations, merged records and ledger entries contain.

use crate::base::ids::{Epoch, RegionName};
use crate::base::time::LogTime;
use crate::rules::multi_region::attempt::{
    CheckpointUpdate, CommitPosition, Completion, GrantName, ReplicatedAttempt, ReplicatedPhase,
};
use crate::storage::codec::record::{
    checkpoint_from, checkpoint_to, digest_from, digest_to, endpoint_from, fingerprint_from, fingerprint_to,
    nonce_from, nonce_to, region_from, terms_from, terms_to, token_from, token_to,
};
use crate::storage::codec::{CodecError, pb, required};

pub(super) fn grant_to(token: &GrantName) -> pb::GrantName {
    let region = token.region.as_ref().map(ToString::to_string).unwrap_or_default();
    pb::GrantName { token: Some(token_to(token.fencing)), region }
}

/// Accepts a region for any grant: [`decide`](crate::rules::multi_region::decide) refuses mutations in which it does not fit.
pub(super) fn grant_from(grant: Option<pb::GrantName>, what: &'static str) -> Result<GrantName, CodecError> {
    let grant = required(grant, what, "grant")?;
    let region = match grant.region.is_empty() {
        true => None,
        false => Some(region_from(&grant.region, what, "region")?),
    };
    Ok(GrantName { fencing: token_from(grant.token, what)?, region })
}

pub(super) fn attempt_to(attempt: &ReplicatedAttempt) -> pb::Evidence {
    use pb::evidence::Phase as To;
    pb::Evidence {
        grant: Some(grant_to(&attempt.token)),
        number: attempt.number,
        endpoint: attempt.endpoint.as_str().to_owned(),
        terms: Some(terms_to(&attempt.terms)),
        fingerprint: Some(fingerprint_to(&attempt.fingerprint)),
        nonce: nonce_to(attempt.nonce.as_ref()),
        flagged: attempt.flagged,
        phase: Some(match &attempt.phase {
            ReplicatedPhase::InProgress { lease_ms, lease_revision } => {
                To::InProgress(pb::InProgress { lease_ms: *lease_ms, lease_revision: *lease_revision })
            }
            ReplicatedPhase::Lapsed => To::Lapsed(pb::Blank {}),
            ReplicatedPhase::Released => To::Released(pb::Blank {}),
            ReplicatedPhase::Completed(all) => {
                To::Completed(pb::Completions { completions: all.iter().map(completion_to).collect() })
            }
        }),
    }
}

pub(super) fn attempt_from(attempt: pb::Evidence, what: &'static str) -> Result<ReplicatedAttempt, CodecError> {
    use pb::evidence::Phase as From;
    let fingerprint = fingerprint_from(attempt.fingerprint, what)?;
    if fingerprint.digest.is_empty() {
        return Err(CodecError::Field { what, field: "fingerprint: its digest is empty" });
    }
    Ok(ReplicatedAttempt {
        token: grant_from(attempt.grant, what)?,
        number: attempt.number,
        endpoint: endpoint_from(&attempt.endpoint, what)?,
        terms: terms_from(attempt.terms, what)?,
        fingerprint,
        nonce: nonce_from(&attempt.nonce, what)?,
        flagged: attempt.flagged,
        phase: match required(attempt.phase, what, "phase")? {
            From::InProgress(lease) => {
                ReplicatedPhase::InProgress { lease_ms: lease.lease_ms, lease_revision: lease.lease_revision }
            }
            From::Lapsed(_) => ReplicatedPhase::Lapsed,
            From::Released(_) => ReplicatedPhase::Released,
            From::Completed(all) => ReplicatedPhase::Completed(
                all.completions.into_iter().map(|one| completion_from(one, what)).collect::<Result<_, _>>()?,
            ),
        },
    })
}

fn completion_to(completion: &Completion) -> pb::Completion {
    pb::Completion {
        envelope_digest: digest_to(&completion.envelope),
        commit: Some(commit_to(&completion.commit)),
        late: completion.late,
        completed_at_unix_ms: completion.completed_at.unix_ms(),
        lag_ms: completion.lag_ms,
    }
}

fn completion_from(completion: pb::Completion, what: &'static str) -> Result<Completion, CodecError> {
    Ok(Completion {
        envelope: digest_from(&completion.envelope_digest, what)?,
        commit: commit_from(completion.commit, what)?,
        late: completion.late,
        completed_at: LogTime::from_unix_ms(completion.completed_at_unix_ms),
        lag_ms: completion.lag_ms,
    })
}

pub(super) fn checkpoint_update_to(placed: &CheckpointUpdate) -> pb::Placed {
    pb::Placed { commit: Some(commit_to(&placed.commit)), checkpoint: placed.checkpoint.as_ref().map(checkpoint_to) }
}

pub(super) fn checkpoint_update_from(placed: pb::Placed, what: &'static str) -> Result<CheckpointUpdate, CodecError> {
    Ok(CheckpointUpdate {
        commit: commit_from(placed.commit, what)?,
        checkpoint: placed.checkpoint.map(checkpoint_from),
    })
}

fn commit_to(commit: &CommitPosition) -> pb::Commit {
    pb::Commit { epoch: commit.epoch.0, position: commit.position, region: commit.region.to_string() }
}

fn commit_from(commit: Option<pb::Commit>, what: &'static str) -> Result<CommitPosition, CodecError> {
    let commit = required(commit, what, "commit")?;
    let region: RegionName = region_from(&commit.region, what, "region")?;
    Ok(CommitPosition { epoch: Epoch(commit.epoch), position: commit.position, region })
}
