//! Decides the finding and the action for a key, from its effects and its record.
//!
//! | record | no effect | an effect |
//! |---|---|---|
//! | completed | `look`, unless the response is a failure | matches |
//! | lapsed, outcome unknown | `release` if [`Coverage::check`] allows it | `complete` |
//! | released | matches | `complete`, by a seal |
//! | none | | `complete`, by a seal |
//! | listed as in doubt | `look` | `complete` |
//! | in progress, with a checkpoint, of another endpoint, no answer | `look` | `look` |
//!
//! A key with several effects gets `compensate` too.

use serde::{Deserialize, Serialize};

use super::effects::Response;
use super::key_forms::EventScope;
use super::plan::{Action, EFFECT_SEPARATOR, Finding, Line};
use super::record::{Found, KeyRecord};
use super::{Period, rfc3339};
use crate::base::ids::EndpointName;
use crate::base::limits;
use crate::base::time::Span;
use crate::rules::reservation::record::RecordState;

/// What is compared.
#[derive(Clone, Debug)]
pub(crate) struct Scope {
    /// The endpoint.
    pub endpoint: EndpointName,
    /// Keys that last changed in this period are expected in the file.
    pub period: Period,
    /// What the file proves by lacking an effect.
    pub coverage: Coverage,
    /// Whether the store has any key of the endpoint. If not, tenant or endpoint may be misspelt.
    pub has_keys: bool,
    /// Whether records of the period may have expired.
    pub is_past_retention: bool,
}

/// What a file proves by lacking an effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Coverage {
    /// The period that the file declares complete.
    pub complete: Option<Period>,
    /// How long after an attempt its effect may be booked.
    pub margin: Option<Span>,
}

/// One thing that is known of a key before it is looked up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Fact {
    /// The file has an effect with this id. The names are short because millions are written to disk.
    #[serde(rename = "e")]
    Effect(String, Option<Response>),
    /// The file has a signed webhook's event in this scope.
    #[serde(rename = "s")]
    EventScope(EventScope),
    /// The store lists the key.
    #[serde(rename = "l")]
    Listed(Listed),
    /// The key has an open conflict with this id.
    #[serde(rename = "c")]
    Conflict(String),
}

/// A key in the list of one region, which may lack the last changes of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Listed {
    /// Whether it is completed.
    pub is_completed: bool,
    /// Whether it is released.
    pub is_released: bool,
    /// The time of its last change.
    pub changed_ms: u64,
}

/// All facts of a key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Case {
    /// The key.
    pub key: String,
    /// Its entry in the store's list.
    pub listed: Option<Listed>,
    /// Its scope, if it is the key of a signed webhook.
    pub event_scope: Option<EventScope>,
    runs: u64,
    /// The ids of the first effects.
    effects: Vec<String>,
    last_effect: String,
    response: Option<Response>,
    conflict: Option<String>,
}

/// What the list alone says of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Triage {
    /// File and store agree.
    Matches,
    /// The file lacks the key, which does not belong to the period.
    Outside,
    /// They may disagree: the record decides.
    Differs,
}

impl Coverage {
    /// Checks that a key without an effect in the file, whose lease has expired, cannot have had one.
    ///
    /// # Errors
    /// The reason why it may have.
    pub(crate) fn check(&self, record: &KeyRecord) -> Result<(), String> {
        if record.has_checkpoint {
            return Err("it has a checkpoint, so some of its steps ran".to_owned());
        }
        let complete = self.complete.ok_or("the file declares no complete period")?;
        let margin = self.margin.ok_or("no --margin for late settlement is set")?;
        let lifetime = record.lifetime.ok_or("its history may lack an attempt, or its real time")?;
        let needed = Period {
            from_ms: lifetime.from_ms.saturating_sub(margin.ms().min(limits::TARGET_CLOCK_SKEW_MS)),
            to_ms: lifetime.to_ms.saturating_add(margin.ms()),
        };
        if needed.from_ms < complete.from_ms {
            return Err(format!("the file would have to be complete from {}", rfc3339(needed.from_ms)));
        }
        if needed.to_ms > complete.to_ms {
            return Err(format!("the file would have to be complete up to {}", rfc3339(needed.to_ms)));
        }
        Ok(())
    }
}

impl Case {
    /// A key without facts.
    #[must_use]
    pub(crate) fn new(key: String) -> Self {
        Self { key, ..Self::default() }
    }

    /// Adds a fact. Effects with the same id have to follow each other, and count once.
    pub(crate) fn add(&mut self, fact: Fact) {
        match fact {
            // A scan may pass a key twice while it changes, in either order. States that disagree count as neither
            // completed nor released, so the key is looked up.
            Fact::Listed(listed) => {
                let other = self.listed.unwrap_or(listed);
                self.listed = Some(Listed {
                    is_completed: listed.is_completed && other.is_completed,
                    is_released: listed.is_released && other.is_released,
                    changed_ms: listed.changed_ms.max(other.changed_ms),
                });
            }
            Fact::EventScope(scope) => self.event_scope = self.event_scope.take().max(Some(scope)),
            Fact::Conflict(id) => self.conflict = Some(id),
            Fact::Effect(id, response) => {
                if id != self.last_effect {
                    self.runs += 1;
                    if self.effects.len() < limits::MAX_NAMED_EFFECTS {
                        self.effects.push(id.clone());
                    }
                    self.last_effect = id;
                }
                self.response = self.response.take().or(response);
            }
        }
    }

    /// Whether both the file and the store's list have the key.
    #[must_use]
    pub(crate) const fn is_common(&self) -> bool {
        self.runs > 0 && self.listed.is_some()
    }

    /// The response to complete the key with: that of the file, or only the effect. `None` without an effect.
    #[must_use]
    pub(crate) fn response(&self) -> Option<Response> {
        let named = || Some(Response::Lost { effect: self.effects.first()?.clone() });
        self.response.clone().or_else(named)
    }

    /// Whether the key has to be looked up.
    #[must_use]
    pub(crate) fn triage(&self, period: Period) -> Triage {
        match (self.runs, self.listed) {
            (0, None) => Triage::Outside,
            (0, Some(listed)) if !(period.from_ms..period.to_ms).contains(&listed.changed_ms) => Triage::Outside,
            (0, Some(Listed { is_released: true, .. })) | (1, Some(Listed { is_completed: true, .. })) => {
                Triage::Matches
            }
            _ => Triage::Differs,
        }
    }

    /// The lines of the plan for this key. None if it matches.
    #[must_use]
    pub(crate) fn decide(&self, found: &Found, scope: &Scope) -> Vec<Line> {
        let line = |(finding, action, reason): (Finding, Action, String)| self.line(found, finding, action, reason);
        if let Found::Record(record) = found
            && record.endpoint != scope.endpoint.as_str()
        {
            let finding = if self.runs == 0 { Finding::NoEffect } else { Finding::UnknownKey };
            return vec![line((finding, Action::Look, format!("the key belongs to {}", record.endpoint)))];
        }
        let twice = (self.runs > 1).then(|| {
            let conflict = self.conflict.as_ref().map(|id| format!("; take conflict {id} first, and close it"));
            let reason =
                format!("it ran {} times: undo all effects but one{}", self.runs, conflict.unwrap_or_default());
            (Finding::RanTwice, Action::Compensate, reason)
        });
        let recorded = match self.runs {
            0 => self.without_effect(found, scope).map(|(action, reason)| (Finding::NoEffect, action, reason)),
            _ => self.with_effect(found, scope),
        };
        twice.into_iter().chain(recorded).map(line).collect()
    }

    fn with_effect(&self, found: &Found, scope: &Scope) -> Option<(Finding, Action, String)> {
        const SEAL: &str = "completing seals it, so that a retry is refused";
        let record = match found {
            Found::Record(record) => record,
            Found::InDoubt(_) => {
                let reason = "it ran, and its region did not replicate a response".to_owned();
                return Some((Finding::Unrecorded, Action::Complete, reason));
            }
            Found::Unanswered(_) if self.listed.is_some_and(|listed| listed.is_completed) => return None,
            Found::Unanswered(why) => {
                let finding = if self.listed.is_some() { Finding::Unrecorded } else { Finding::UnknownKey };
                return Some((finding, Action::Look, why.clone()));
            }
            Found::Nothing => {
                let (action, why) = match (scope.has_keys, scope.is_past_retention) {
                    (false, _) => (Action::Look, "the endpoint has no keys at all: check --tenant and --endpoint"),
                    (true, true) => (Action::Look, "it may have expired, since --from is older than the retention"),
                    (true, false) => (Action::Complete, SEAL),
                };
                return Some((Finding::UnknownKey, action, format!("it ran, and has no record: {why}")));
            }
        };
        let (action, reason) = match record.state {
            RecordState::Completed => return None,
            RecordState::InProgress => (Action::Look, "it ran, and its attempt may still report that".to_owned()),
            _ if record.has_checkpoint => (Action::Look, "it has a checkpoint: later steps may be missing".to_owned()),
            RecordState::Lapsed | RecordState::OutcomeUnknown => {
                (Action::Complete, "it ran, and no response was recorded".to_owned())
            }
            RecordState::Released | RecordState::Absent => {
                (Action::Complete, format!("it ran, and is released: {SEAL}"))
            }
        };
        Some((Finding::Unrecorded, action, reason))
    }

    fn without_effect(&self, found: &Found, scope: &Scope) -> Option<(Action, String)> {
        let look = |why: &str| Some((Action::Look, format!("not in the file; {why}")));
        let record = match found {
            Found::Record(record) => record,
            Found::Nothing => return look("its record has just expired"),
            Found::InDoubt(_) => return look("it is in doubt until its region is back or declared lost"),
            Found::Unanswered(why) => return look(why),
        };
        match record.state {
            RecordState::Released | RecordState::Absent => None,
            RecordState::Completed if record.has_failed => None,
            RecordState::Completed => look("retries are answered with a success, which cannot be taken back"),
            RecordState::InProgress => look("its attempt may still run"),
            RecordState::Lapsed | RecordState::OutcomeUnknown => {
                // The list also has the times of changes in other regions.
                let changed_ms = self.listed.map_or(0, |listed| listed.changed_ms);
                let lifetime = record.lifetime.map(|known| Period { to_ms: known.to_ms.max(changed_ms), ..known });
                match scope.coverage.check(&KeyRecord { lifetime, ..record.clone() }) {
                    Ok(()) => Some((Action::Release, "not in the file, which is complete for its attempts".to_owned())),
                    Err(why) => look(&format!("not released: {why}")),
                }
            }
        }
    }

    fn line(&self, found: &Found, finding: Finding, action: Action, reason: String) -> Line {
        Line {
            action,
            key: self.key.clone(),
            finding,
            state: found.state_name().to_owned(),
            grant: match found {
                Found::Record(KeyRecord { grant, .. }) | Found::InDoubt(grant) => Some(*grant),
                Found::Nothing | Found::Unanswered(_) => None,
            },
            effects: self.effects.join(EFFECT_SEPARATOR),
            response: if action == Action::Complete { self.response() } else { None },
            reason,
        }
    }
}
