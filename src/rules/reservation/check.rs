//! Records what the check of an endpoint has answered about a held key (R26).
//!
//! "Not executed" releases only an attempt that has reported its own end. Any other may be paused, and may still have its
//! effect. It stays lapsed, so the next grant is flagged, and a [`Note`] ends the hold. A note that is lost holds the key
//! again, so it can cost a second question, and never a flag.

use crate::base::ids::{Epoch, FencingToken};
use crate::base::limits;
use crate::base::time::LogTime;
use crate::rules::reservation::command::{KeyContext, KeyVerdict};
use crate::rules::reservation::decide::may_have_executed;
use crate::rules::reservation::record::{EventKind, Phase, Record, RecordState};
use crate::rules::reservation::reply::{KeyDecision, KeyReply};
use crate::rules::reservation::settle::{OperatorSignature, record_verdict, set_idle_expiry, state_of};
use crate::rules::reservation::story::Story;

/// The actor of a check's verdicts, in the history of the key and in the audit log.
pub(crate) const ACTOR: &str = "check";
/// Stands before the cause of a key about which its check cannot tell.
const UNDECIDED: &str = "undecided";

/// The answer of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckAnswer {
    /// The key's last token when the question was sent.
    pub token: FencingToken,
    /// `None` if the service cannot tell.
    pub verdict: Option<KeyVerdict>,
    /// The URL of the check.
    pub url: Box<str>,
}

/// What is known about a key's attempts beside their phases. Of two notes the greater one counts, in any region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Note {
    /// The token of the attempt that has ended. For an answer, its epoch and its position in the stream.
    pub at: FencingToken,
    /// What is known.
    pub kind: NoteKind,
}

/// The kinds of notes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NoteKind {
    /// The attempt has reported that it has failed, and that none of its work goes on.
    Ended,
    /// The check cannot tell whether the earlier attempts were executed, so a person has to.
    Undecided,
    /// The check has answered that no earlier attempt was executed.
    Cleared,
}

impl Note {
    /// Whether the note is an answer of this kind about all of these grants. A presumed grant stands for any of its epoch,
    /// also for one that was made after an answer in that epoch.
    pub(crate) fn covers(note: Option<Self>, kind: NoteKind, mut grants: impl Iterator<Item = FencingToken>) -> bool {
        note.is_some_and(|Self { at, kind: noted }| {
            noted == kind && grants.all(|grant| if grant.is_presumed() { grant.epoch < at.epoch } else { grant < at })
        })
    }
}

impl Record {
    /// Whether a check may be asked about the key. One with a checkpoint has run in part, so its retry or a worker continues it.
    #[must_use]
    pub fn awaits_check(&self) -> bool {
        self.state() == RecordState::OutcomeUnknown && self.is_open_to_check()
    }

    /// Whether a retry should wait for the check, because nobody would look at the key yet.
    pub(crate) fn expects_check(&self, now: LogTime) -> bool {
        self.is_open_to_check() && self.began_at().is_some_and(|at| now < at.plus_ms(limits::CHECK_PATIENCE_MS))
    }

    /// Whether a check has answered that none of the lapsed attempts was executed.
    pub(super) fn is_cleared(&self) -> bool {
        self.has_answer_of_check(NoteKind::Cleared)
    }

    pub(crate) fn note(&self) -> Option<Note> {
        self.story.as_ref()?.note
    }

    /// Keeps the greater of the key's note and this one.
    pub(super) fn add_note(&mut self, note: Note, context: &KeyContext) {
        let began_at = self.began_at().unwrap_or(context.now);
        let story = self.story.get_or_insert_with(|| Box::new(Story { began_at, ..Story::default() }));
        story.note = story.note.max(Some(note));
    }

    fn is_open_to_check(&self) -> bool {
        self.checkpoint.is_none() && !self.has_answer_of_check(NoteKind::Undecided)
    }

    fn has_answer_of_check(&self, kind: NoteKind) -> bool {
        Note::covers(self.note(), kind, may_have_executed(self).map(|attempt| attempt.token))
    }
}

/// Records an answer. It is stale if the key has changed since the question: a response, a verdict or a grant came first.
pub(super) fn record_answer(record: Option<&Record>, answer: &CheckAnswer, context: &KeyContext) -> KeyDecision {
    let CheckAnswer { token, verdict, url } = answer;
    let asked = record.filter(|record| record.awaits_check() && record.last_token() == Some(*token));
    let Some((record, current)) = asked.and_then(|record| Some((record, record.current_attempt()?))) else {
        return KeyDecision::unchanged(KeyReply::StaleToken(state_of(record)));
    };
    let mut next = record.clone();
    let (kind, event, detail) = match verdict {
        Some(executed @ KeyVerdict::Executed(_)) => {
            let signature = OperatorSignature { actor: ACTOR, reason: url };
            return record_verdict(next, (*token, current.token), *executed, &signature, context);
        }
        Some(KeyVerdict::NotExecuted) if may_run_again(record) => {
            let has_ended = record.note() == Some(Note { at: current.token, kind: NoteKind::Ended });
            if let Some(ended) = next.attempts.iter_mut().find(|one| has_ended && one.token == current.token) {
                ended.phase = Phase::Released;
            }
            (NoteKind::Cleared, EventKind::Resolved, format!("{ACTOR}: {url}"))
        }
        Some(KeyVerdict::NotExecuted) | None => (NoteKind::Undecided, EventKind::Undecided, url.to_string()),
    };
    let at = FencingToken { epoch: context.open_epoch.unwrap_or(Epoch::FIRST), sequence: context.next_position };
    next.add_note(Note { at, kind }, context);
    // A verdict on all failures of an outage must not take a key that may be half done.
    if let Some(story) = next.story.as_mut().filter(|_| kind == NoteKind::Undecided) {
        story.cause = format!("{UNDECIDED} {}", record.cause().unwrap_or_default()).into();
    }
    next.add_event(context.date(), event, *token, &detail);
    next.set_position(context);
    set_idle_expiry(&mut next, context);
    KeyDecision::changed(KeyReply::Resolved(next.state()), next)
}

/// A key is left to a person if its record has a response that a correction has uncovered, or has no room for another grant.
/// A record that broken uploads have filled only expires, or any caller could page a person.
fn may_run_again(record: &Record) -> bool {
    let has_room = may_have_executed(record).count() < limits::MAX_ATTEMPTS;
    may_have_executed(record).all(|attempt| attempt.phase == Phase::Lapsed)
        && (has_room || record.story.as_deref().is_some_and(Story::is_broken_upload))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{EndpointName, FingerprintMethod};
    use crate::rules::reservation::record::{Attempt, GrantTerms, OnLapse};

    #[test]
    fn a_full_record_is_left_to_a_person_unless_uploads_have_filled_it() {
        let lapsed = |sequence| Attempt {
            token: FencingToken { epoch: Epoch::FIRST, sequence },
            number: 1,
            fingerprint: FingerprintMethod::OPAQUE.fingerprint([1].into()),
            nonce: None,
            flagged: true,
            phase: Phase::Lapsed,
        };
        let terms = GrantTerms { policy_revision: 0, lease_ms: 50, on_lapse: OnLapse::Hold, retention_ms: 1_000 };
        let record = |attempts, cause: &str| Record {
            story: Some(Box::new(Story {
                cause: cause.into(),
                dated_at: Some(LogTime::default()),
                ..Story::default()
            })),
            ..Record::with_attempts(
                EndpointName::parse("pay").unwrap(),
                terms,
                (1..).map(lapsed).take(attempts).collect(),
            )
        };
        let cases = [
            (limits::MAX_ATTEMPTS - 1, "timeout"),
            (limits::MAX_ATTEMPTS, "timeout"),
            (limits::MAX_ATTEMPTS, "upload"),
        ];
        assert_eq!(cases.map(|(attempts, cause)| may_run_again(&record(attempts, cause))), [true, false, true]);
    }
}
