//! What every grant and every change of a record keeps. Apply checks it in every build, and fails the command. Builds
//! with assertions also panic where the change is decided, so that no test overlooks it.

use crate::rules::reservation::command::KeyContext;
use crate::rules::reservation::correct::Retraction;
use crate::rules::reservation::record::{Phase, Record, StoredAnswer};
use crate::rules::reservation::reply::{KeyDecision, KeyReply};

/// The statement of an invariant that does not hold.
pub(crate) type Invariant = &'static str;

const fn require(holds: bool, invariant: Invariant) -> Result<(), Invariant> {
    if holds { Ok(()) } else { Err(invariant) }
}

/// Checks the new grant in a reply, if it has one, against the record from before the decision.
///
/// # Errors
/// The first invariant that is broken.
pub(crate) fn check_grant(before: Option<&Record>, reply: &KeyReply) -> Result<(), Invariant> {
    let (Some(before), KeyReply::Granted(grant) | KeyReply::Claimed(grant)) = (before, reply) else { return Ok(()) };
    require(
        !before.is_answered() && before.active_grant().is_none(),
        "a key is not granted while it is in progress or answered",
    )?;
    require(
        grant.possible_duplicate || before.attempts.iter().all(|attempt| attempt.phase == Phase::Released),
        "a grant after one that may have executed is flagged",
    )?;
    // The target of an effect fences by token, so a smaller one would lose against the grant that it replaces.
    require(before.last_token() < Some(grant.token), "the tokens of a key grow")
}

/// Checks a record that replaces `before`.
///
/// # Errors
/// The first invariant that is broken.
pub(crate) fn check_change(before: Option<&Record>, after: &Record) -> Result<(), Invariant> {
    // The codec refuses a record that breaks one of these two, so the key could not be read again.
    require(!after.attempts.is_empty(), "a record has an attempt")?;
    require(after.attempts.is_sorted_by(|one, next| one.token < next.token), "attempts ascend by token")?;
    require(
        after.answer.is_none_or(|answer| after.envelopes().any(|envelope| envelope == answer.envelope)),
        "the answer is a completion of an attempt",
    )?;
    let Some(before) = before else { return Ok(()) };
    let is_retracted = match before.answer {
        Some(StoredAnswer { token, envelope, .. }) => after.retracted.contains(&Retraction { token, envelope }),
        None => !after.retracted.is_empty(),
    };
    require(
        !before.is_answered() || is_retracted || (after.is_answered() && after.answer == before.answer),
        "an answer never changes",
    )?;
    require(after.retracted.starts_with(&before.retracted), "a retraction stays")?;
    let mut executed = before.attempts.iter().filter(|attempt| attempt.phase != Phase::Released);
    require(
        executed.all(|attempt| after.attempts.iter().any(|kept| kept.token == attempt.token)),
        "a grant that may have executed stays in the record",
    )
}

/// Asserts the invariants of a decision on the record `before`.
pub(super) fn assert_decision(before: Option<&Record>, decision: &KeyDecision, context: &KeyContext) {
    // Positions begin at 1. A preview has none, so its tokens mean nothing, and its record is never stored.
    let Some(after) = decision.record.as_ref().filter(|_| context.next_position > 0) else { return };
    debug_assert_eq!(check_grant(before, &decision.reply), Ok(()));
    assert_change(before, after);
}

/// Asserts the invariants of a record that replaces `before`.
pub(super) fn assert_change(before: Option<&Record>, after: &Record) {
    debug_assert_eq!(check_change(before, after), Ok(()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::EndpointName;
    use crate::rules::reservation::record::{GrantTerms, OnLapse};

    #[test]
    #[should_panic(expected = "a record has an attempt")]
    fn assertions_of_holdfast_are_on() {
        let terms = GrantTerms { policy_revision: 0, lease_ms: 50, on_lapse: OnLapse::Hold, retention_ms: 1_000 };
        assert_change(None, &Record::with_attempts(EndpointName::parse("pay").unwrap(), terms, Vec::new()));
    }
}
