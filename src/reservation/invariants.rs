//! What every change of a record keeps, asserted where the change is decided. Builds for releases skip it.

use crate::reservation::command::KeyContext;
use crate::reservation::record::{Phase, Record};
use crate::reservation::reply::{KeyDecision, KeyReply};

/// Asserts the invariants of a decision on the record `before`.
pub(super) fn assert_decision(before: Option<&Record>, decision: &KeyDecision, context: &KeyContext) {
    // Positions begin at 1. A preview has none, so its tokens mean nothing, and its record is never stored.
    let Some(after) = decision.record.as_ref().filter(|_| context.next_position > 0) else { return };
    if let KeyReply::Granted(grant) | KeyReply::Claimed(grant) = &decision.reply {
        // The target of an effect fences by token, so a smaller one would lose against the grant that it replaces.
        debug_assert!(before.and_then(Record::last_token) < Some(grant.token), "the tokens of a key grow");
        debug_assert!(
            before.is_none_or(|before| !before.is_answered() && before.active_grant().is_none()),
            "a key is not granted while it is held or answered"
        );
        debug_assert!(
            grant.possible_duplicate || after.attempts.len() == 1,
            "a grant after one that may have executed is flagged"
        );
    }
    assert_change(before, after);
}

/// Asserts the invariants of a record that replaces `before`.
pub(super) fn assert_change(before: Option<&Record>, after: &Record) {
    // The codec refuses a record that breaks one of these two, so the key could not be read again.
    debug_assert!(!after.attempts.is_empty(), "a record has an attempt");
    debug_assert!(after.attempts.is_sorted_by(|one, next| one.token < next.token), "attempts ascend by token");
    debug_assert!(
        after.answer.is_none_or(|answer| after.envelopes().any(|envelope| envelope == answer.envelope)),
        "the answer is a completion of an attempt"
    );
    let Some(before) = before else { return };
    debug_assert!(
        !before.is_answered() || (after.is_answered() && after.answer == before.answer),
        "an answer never changes"
    );
    debug_assert!(
        (before.attempts.iter().filter(|attempt| attempt.phase != Phase::Released))
            .all(|attempt| after.attempts.iter().any(|kept| kept.token == attempt.token)),
        "a grant that may have executed stays in the record"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::EndpointName;
    use crate::reservation::record::{GrantTerms, OnLapse};

    #[test]
    #[should_panic(expected = "a record has an attempt")]
    fn assertions_of_holdfast_are_on() {
        let terms = GrantTerms { policy_revision: 0, lease_ms: 50, on_lapse: OnLapse::Hold, retention_ms: 1_000 };
        assert_change(None, &Record::with_attempts(EndpointName::parse("pay").unwrap(), terms, Vec::new()));
    }
}
