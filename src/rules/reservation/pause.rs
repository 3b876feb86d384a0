//! Pauses the jobs and signed webhooks of a worker or an endpoint whose attempts keep ending as held. During an outage of
//! their database, workers would otherwise take the whole backlog and leave every key of it to a person.
//!
//! A pause only delays grants, so it is not stored. Every node follows the attempts that it applies, and so all nodes of a
//! region know the same pauses, whichever of them leads.
//!
//! A worker is paused by its own failures, so that it cannot stop healthy ones. The endpoint is paused when several workers
//! have failed and none has succeeded since. Then one trial runs at a time, and a success ends the pause.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use crate::base::ids::{EndpointName, IdempotencyKey, RecordKey, TenantId};
use crate::base::limits;
use crate::rules::reservation::record::{OnLapse, Record, RecordState};

/// A process that executes jobs or signed webhooks: a checksum of the name that it has given itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Worker(pub NonZeroU32);

/// What an attempt of a worker has come to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Granted,
    Succeeded,
    /// Its worker has reported a failure, and the key will be held.
    Failed,
    /// Its lease has ended without a report, and the key is held. Its worker has probably died.
    Silent,
    /// It has ended in a way that says nothing about the endpoint, such as a release.
    Ended,
}

/// The progress of one attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttemptEvent {
    pub(crate) endpoint: EndpointName,
    pub(crate) worker: Worker,
    pub(crate) progress: Progress,
}

/// An endpoint on which work is paused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PausedEndpoint {
    pub(crate) tenant: TenantId,
    pub(crate) endpoint: EndpointName,
    /// The endpoint is paused for all workers.
    pub(crate) is_whole: bool,
    /// The workers that are paused by their own failures.
    pub(crate) workers: usize,
}

/// The recent failures of all endpoints. Times are those of one monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Pauses(BTreeMap<(TenantId, EndpointName), Failures>);

/// The recent failures of one endpoint.
#[derive(Debug, Default)]
struct Failures {
    /// Those since the last success of any worker.
    all: Streak,
    /// The worker of the first of those, and whether another one has failed since.
    first: Option<(Worker, bool)>,
    /// Those of each worker since its own last success.
    workers: BTreeMap<Worker, Streak>,
}

/// Failures in a row, and the pause that they have caused.
#[derive(Debug, Default)]
struct Streak {
    failures: u32,
    failed_at: Duration,
    paused_at: Option<Duration>,
    /// The key of the running trial, and when it was granted.
    trial: Option<(IdempotencyKey, Duration)>,
}

impl AttemptEvent {
    /// What a change of a record means for the attempt of a worker. `None` for any other key or change.
    pub(crate) fn of(before: Option<&Record>, after: &Record) -> Option<Self> {
        let running = before.filter(|before| before.state() == RecordState::InProgress);
        let worker = running.unwrap_or(after).story.as_deref()?.worker?;
        let has_reported = running.is_some_and(|running| running.cause().is_some());
        let progress = match after.state() {
            RecordState::InProgress if running.is_none() => Progress::Granted,
            _ if running.is_none() => return None,
            RecordState::Completed if !after.has_failed() => Progress::Succeeded,
            _ if has_reported => return None,
            RecordState::InProgress if after.cause().is_none() => return None,
            RecordState::InProgress if after.terms.on_lapse == OnLapse::Hold => Progress::Failed,
            RecordState::OutcomeUnknown => Progress::Silent,
            RecordState::Absent
            | RecordState::InProgress
            | RecordState::Lapsed
            | RecordState::Released
            | RecordState::Completed => Progress::Ended,
        };
        Some(Self { endpoint: after.endpoint.clone(), worker, progress })
    }
}

impl Pauses {
    /// Follows an attempt.
    pub(crate) fn observe(&mut self, key: &RecordKey, event: &AttemptEvent, now: Duration) {
        let is_failure = matches!(event.progress, Progress::Failed | Progress::Silent);
        if self.0.is_empty() && !is_failure {
            return;
        }
        let name = (key.tenant.clone(), event.endpoint.clone());
        if is_failure && self.0.len() < limits::MAX_FAILING_ENDPOINTS {
            self.0.entry(name.clone()).or_default();
        }
        let Some(failures) = self.0.get_mut(&name) else { return };
        failures.observe(&key.key, event, now);
        if failures.is_empty() {
            self.0.remove(&name);
        }
    }

    /// Decides whether a worker may get a free key. If it is paused and may, that key is the trial.
    ///
    /// `stagger` differs between the leaders of a region, so that each has seen the trial of another before its own is due.
    ///
    /// # Errors
    /// When to ask again.
    pub(crate) fn admit(
        &mut self,
        (key, endpoint): (&RecordKey, &EndpointName),
        worker: Worker,
        stagger: impl FnOnce() -> Duration,
        now: Duration,
    ) -> Result<(), Duration> {
        if self.0.is_empty() {
            return Ok(());
        }
        let Some(Failures { all, workers, .. }) = self.0.get_mut(&(key.tenant.clone(), endpoint.clone())) else {
            return Ok(());
        };
        let (own, stagger) = (workers.get_mut(&worker), stagger());
        // A broken worker fails at once, and so asks more often than a healthy one. It would get every trial.
        let handicap = if own.is_some() { limits::FIRST_PAUSE } else { Duration::ZERO };
        let own_wait = own.as_ref().and_then(|own| own.wait(&key.key, stagger, now));
        if let Some(wait) = all.wait(&key.key, stagger + handicap, now).max(own_wait) {
            return Err(wait.clamp(limits::SHORTEST_PAUSE_RETRY, limits::LONGEST_PAUSE));
        }
        own.into_iter().chain([all]).for_each(|streak| streak.begin_trial(&key.key, now));
        Ok(())
    }

    /// Forgets old failures.
    pub(crate) fn forget(&mut self, now: Duration) {
        let is_recent = |streak: &Streak| now < streak.failed_at + limits::FAILURE_MEMORY;
        self.0.retain(|_, failures| {
            failures.workers.retain(|_, streak| is_recent(streak));
            if !is_recent(&failures.all) {
                (failures.all, failures.first) = Default::default();
            }
            !failures.is_empty()
        });
    }

    /// The endpoints on which work is paused.
    pub(crate) fn paused(&self) -> Vec<PausedEndpoint> {
        let all = self.0.iter().map(|((tenant, endpoint), failures)| PausedEndpoint {
            tenant: tenant.clone(),
            endpoint: endpoint.clone(),
            is_whole: failures.all.paused_at.is_some(),
            workers: failures.workers.values().filter(|streak| streak.paused_at.is_some()).count(),
        });
        all.filter(|one| one.is_whole || one.workers > 0).collect()
    }
}

impl Failures {
    fn observe(&mut self, key: &IdempotencyKey, &AttemptEvent { worker, progress, .. }: &AttemptEvent, now: Duration) {
        for streak in self.workers.get_mut(&worker).into_iter().chain([&mut self.all]) {
            match progress {
                // Another leader has granted the trial. A grant from just before the pause is none.
                Progress::Granted if streak.wait(key, Duration::ZERO, now + limits::TRIAL_STAGGER).is_none() => {
                    streak.begin_trial(key, now);
                }
                Progress::Granted => {}
                Progress::Succeeded | Progress::Failed | Progress::Silent | Progress::Ended => {
                    streak.trial.take_if(|(trial, _)| trial == key);
                }
            }
        }
        match progress {
            Progress::Granted | Progress::Ended => {}
            Progress::Succeeded => {
                (self.all, self.first) = Default::default();
                self.workers.remove(&worker);
            }
            Progress::Failed | Progress::Silent => {
                let (first, has_others) = self.first.get_or_insert((worker, false));
                *has_others |= *first != worker;
                self.all.fail(*has_others, now);
                let has_room = self.workers.len() < limits::MAX_FAILING_WORKERS || self.workers.contains_key(&worker);
                if progress == Progress::Failed && has_room {
                    self.workers.entry(worker).or_default().fail(true, now);
                }
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.all.failures == 0 && self.workers.is_empty()
    }
}

impl Streak {
    fn fail(&mut self, may_pause: bool, now: Duration) {
        (self.failures, self.failed_at) = (self.failures.saturating_add(1), now);
        if may_pause && self.failures >= limits::FAILURES_BEFORE_PAUSE {
            self.paused_at.get_or_insert(now);
        }
    }

    /// How long a key has to wait. `None` if there is no pause, or the key may be its trial. A pause is as long as all
    /// before it, so the attempts that were running when it began do not lengthen it by their number.
    fn wait(&self, key: &IdempotencyKey, delay: Duration, now: Duration) -> Option<Duration> {
        let pause = self.failed_at.saturating_sub(self.paused_at?).clamp(limits::FIRST_PAUSE, limits::LONGEST_PAUSE);
        match &self.trial {
            // A registered key is admitted before its votes, and again after them.
            Some((trial, _)) if trial == key => None,
            Some((_, granted_at)) if now < *granted_at + limits::LONGEST_TRIAL + delay => Some(Duration::ZERO),
            Some(_) | None => (self.failed_at + pause + delay).checked_sub(now).filter(|left| !left.is_zero()),
        }
    }

    fn begin_trial(&mut self, key: &IdempotencyKey, now: Duration) {
        if self.paused_at.is_some() {
            self.trial = Some((key.clone(), now));
        }
    }
}
