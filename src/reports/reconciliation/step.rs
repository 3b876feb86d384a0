//! Decides from a key's present record whether a line of a plan still holds, and which call comes next.
//!
//! Every change ends with Resolve, which is signed and names the grant that it is about. A key that is absent or
//! released has no grant to resolve, so it is *sealed*: reserved with a fingerprint that no request has, and resolved
//! when that lease has expired. From the reservation on, no request is granted. The record alone shows how far a line
//! has come, so a run that is killed leaves nothing that the next one could not finish.

use super::effects::Response;
use super::plan::{Action, Binding, Line};
use super::record::{Found, Grant};
use crate::rules::reservation::record::RecordState;

/// The fingerprint of a seal.
pub(crate) const SEAL_FINGERPRINT: &[u8] = b"holdfast reconcile";

/// What to do next for a line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step<'a> {
    /// Nothing: the key is as the line wants it.
    Done,
    /// Nothing: the line does not hold, for this reason.
    Skip(String),
    /// Reserve the key with [`SEAL_FINGERPRINT`].
    Seal,
    /// Wait for the lease of the seal to expire.
    Wait,
    /// Resolve this grant: as executed with the response, or without one as not executed.
    Resolve(Grant, Option<&'a Response>),
}

/// The next step for a line.
#[must_use]
pub(crate) fn next<'a>(line: &'a Line, found: &Found, binding: &Binding) -> Step<'a> {
    let response = match (line.action, &line.response) {
        (Action::Complete, Some(response)) => Some(response),
        (Action::Release, _) => None,
        (Action::Complete | Action::Compensate | Action::Look, _) => return Step::Skip("it is for people".to_owned()),
    };
    let completes = response.is_some();
    let record = match found {
        Found::Record(record) => record,
        Found::Unanswered(why) => return Step::Skip(why.clone()),
        Found::InDoubt(grant) if completes => return Step::Resolve(*grant, response),
        Found::InDoubt(_) => return Step::Skip("the key is in doubt".to_owned()),
        // After the loss of a region, a released key is reported like this too.
        Found::Nothing if completes => return Step::Seal,
        Found::Nothing => return Step::Skip("the key has no record any more".to_owned()),
    };
    if record.endpoint != binding.endpoint.as_str() {
        return Step::Skip(format!("the key belongs to {}", record.endpoint));
    }
    let is_planned = Some(record.grant) == line.grant;
    let is_sealing = completes && record.is_seal;
    // The response may be that of an earlier grant than the last.
    let is_answered = record.state == RecordState::Completed && Some(record.grant) <= line.grant;
    if !is_planned && !is_sealing && !is_answered {
        return Step::Skip(format!(
            "the key was granted again, and is {}: reconcile again",
            found.state_name().replace("in_progress", "in progress")
        ));
    }
    match (record.state, completes) {
        (RecordState::Completed, true) | (RecordState::Released | RecordState::Absent, false) => Step::Done,
        (RecordState::InProgress, _) if is_sealing => Step::Wait,
        (RecordState::Completed, false) | (RecordState::InProgress, _) => {
            Step::Skip(format!("the key is {}", found.state_name().replace("in_progress", "in progress")))
        }
        (RecordState::Released | RecordState::Absent, true) => Step::Seal,
        (RecordState::Lapsed | RecordState::OutcomeUnknown, true) => Step::Resolve(record.grant, response),
        (RecordState::Lapsed | RecordState::OutcomeUnknown, false) => match binding.coverage.check(record) {
            Ok(()) => Step::Resolve(record.grant, None),
            Err(why) => Step::Skip(why),
        },
    }
}
