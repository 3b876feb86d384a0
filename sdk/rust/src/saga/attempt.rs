//! One attempt of a saga under one grant: decides what each step does, and after the function has ended, whether the
//! saga is complete, suspended or undone. Completing or releasing the key is left to the layer and to `jobs`.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::HeaderMap;
use serde_json::value::RawValue;

use super::progress::{MAX_STEP_NAME_BYTES, Progress, RefusalRecord};
use super::steps::RETRY_AFTER;
use super::{Saga, SagaResponse, Step, StepError, Steps};
use crate::client::{Checkpoint, Envelope, Grant, UpdateOutcome};

/// Prefix of the name from which the key of an undo is derived.
const UNDO_PREFIX: &str = "undo:";
/// Detail of the refusal of a step that does not fit into the checkpoint.
const TOO_LARGE: &str = "the state of the operation is too large for a checkpoint";

/// Parses the result of a step, and begins its undo.
pub(super) type Undo =
    Box<dyn FnOnce(Step, &RawValue) -> Result<BoxFuture<'static, Result<(), StepError>>, StepError> + Send>;

/// What the function's steps share with the code that ends the attempt.
pub(super) struct Attempt {
    pub(super) grant: Arc<Grant>,
    /// Headers of the request that runs the saga.
    pub(super) caller: HeaderMap,
    checkpoint_name: String,
    state: Mutex<State>,
}

/// The decisions of an attempt, without I/O.
pub(super) struct State {
    progress: Progress,
    /// The completed steps that the function has passed in this attempt.
    passed: Vec<PassedStep>,
    /// Set once no further step may run.
    stop: Option<Stop>,
}

struct PassedStep {
    name: String,
    /// The undo, with the step's result.
    undo: Option<(Undo, Box<RawValue>)>,
}

/// Why no further step may run.
enum Stop {
    Suspended(Suspension),
    /// The refusal is in the progress.
    Refused,
    /// A completed step was repeated to get its result for the undo, and was refused.
    ResultLost,
}

#[derive(Clone)]
struct Suspension {
    cause: String,
    retry_after: Duration,
}

/// What a step does.
pub(super) enum Next {
    /// It returns the result of an earlier attempt.
    Replay(Box<RawValue>),
    /// It is recorded, and runs.
    Run,
}

/// What follows the end of the function.
enum Conclusion {
    Respond(Envelope),
    Undo(RefusalRecord, Vec<PassedStep>),
    Standing(Vec<String>),
}

/// Runs an attempt. `input` counts only if no earlier attempt has stored a checkpoint.
pub(super) async fn run(
    saga: &Saga,
    grant: Arc<Grant>,
    caller: HeaderMap,
    input: Result<Box<RawValue>, String>,
) -> SagaResponse {
    if grant.has_saga.swap(true, Ordering::Relaxed) {
        let cause = "a second saga would share the checkpoint and the keys of the first: run each with run_saga, under a \
                     child key";
        let Suspension { cause, retry_after } = Suspension::new(cause.to_owned());
        return SagaResponse::suspended(cause, retry_after, &saga.pages);
    }
    grant.is_saga_unfinished.store(true, Ordering::Relaxed);
    let ended = run_to_end(saga, Arc::clone(&grant), caller, input).await;
    grant.is_saga_unfinished.store(ended.is_err(), Ordering::Relaxed);
    ended.unwrap_or_else(|Suspension { cause, retry_after }| SagaResponse::suspended(cause, retry_after, &saga.pages))
}

async fn run_to_end(
    saga: &Saga,
    grant: Arc<Grant>,
    caller: HeaderMap,
    input: Result<Box<RawValue>, String>,
) -> Result<SagaResponse, Suspension> {
    let progress = match grant.previous_checkpoint() {
        None => input.map(Progress::new),
        Some(Checkpoint { name, data }) if *name == saga.checkpoint_name => Progress::decode(data),
        Some(Checkpoint { name, .. }) => {
            Err(format!("the key has the checkpoint {name:?}, not {:?}", saga.checkpoint_name))
        }
    };
    let progress = progress.map_err(Suspension::new)?;
    let input = progress.input.clone();
    let state = Mutex::new(State { progress, passed: Vec::new(), stop: None });
    let attempt = Arc::new(Attempt { grant, caller, checkpoint_name: saga.checkpoint_name.clone(), state });
    let returned = without_panic(async { (saga.function)(Steps(Arc::clone(&attempt)), input).await }).await;
    let conclusion = attempt.state().conclude(returned)?;
    let (refusal, standing) = match conclusion {
        Conclusion::Respond(envelope) => return Ok(SagaResponse::completed(envelope)),
        Conclusion::Standing(standing) => return Ok(SagaResponse::compensation_failed(standing, &saga.pages)),
        Conclusion::Undo(refusal, passed) => (refusal, undo(&attempt, passed).await?),
    };
    Ok(match standing.is_empty() {
        true => SagaResponse::refused(&refusal, &saga.pages),
        false => SagaResponse::compensation_failed(standing, &saga.pages),
    })
}

/// Records the refusal, then undoes the steps in reverse order. Returns those that stand because an undo was refused.
async fn undo(attempt: &Arc<Attempt>, mut passed: Vec<PassedStep>) -> Result<Vec<String>, Suspension> {
    attempt.write_checkpoint().await.map_err(Suspension::new)?;
    let count = passed.len();
    passed.truncate(count.saturating_sub(attempt.state().progress.undone));
    while let Some(PassedStep { name, undo }) = passed.pop() {
        let Some((undo, result)) = undo else { continue };
        let step = Step { attempt: Arc::clone(attempt), name: format!("{UNDO_PREFIX}{name}") };
        match without_panic(async move { undo(step, &result)?.await }).await {
            Ok(()) => attempt.state().progress.undone = count.saturating_sub(passed.len()),
            Err(StepError::Refused { .. }) => {
                return Ok(passed.into_iter().map(|step| step.name).chain([name]).collect());
            }
            Err(error) => return Err(Suspension::of(&format!("the undo of {name}"), &error)),
        }
        attempt.write_checkpoint().await.map_err(Suspension::new)?;
    }
    Ok(Vec::new())
}

/// Turns a panic into an error: the checkpoint says how far the saga got, so it can continue.
async fn without_panic<T>(work: impl Future<Output = Result<T, StepError>>) -> Result<T, StepError> {
    AssertUnwindSafe(work).catch_unwind().await.unwrap_or_else(|_| Err("it panicked".into()))
}

impl Attempt {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores the progress, or returns why nothing more may run.
    pub(super) async fn write_checkpoint(&self) -> Result<(), String> {
        // An input that does not fit has no steps, so there is nothing to record.
        let Some(data) = self.state().progress.encode() else { return Ok(()) };
        match self.grant.checkpoint(Checkpoint { name: self.checkpoint_name.clone(), data: data.into() }).await {
            Ok(UpdateOutcome::Done) => Ok(()),
            Ok(UpdateOutcome::Stale(_)) => Err("this attempt no longer holds the key".to_owned()),
            Err(error) => Err(format!("the checkpoint was not stored: {error}")),
        }
    }
}

impl State {
    /// Decides what the next step does. Until it is completed or has failed, the attempt counts as suspended, which it
    /// stays if the step is cancelled.
    pub(super) fn begin_step(&mut self, name: &str) -> Result<Next, StepError> {
        if self.stop.is_some() {
            return Err("an earlier step has failed".into());
        }
        let (stop, next) = match self.decide_step(name) {
            Ok(next) => (Stop::suspended(format!("the step {name} was cancelled or panicked")), Ok(next)),
            Err(Stop::Suspended(suspension)) => (Stop::Suspended(suspension.clone()), Err(suspension.cause.into())),
            Err(stop @ (Stop::Refused | Stop::ResultLost)) => (stop, Err(StepError::refused("the saga is refused"))),
        };
        self.stop = Some(stop);
        next
    }

    fn decide_step(&mut self, name: &str) -> Result<Next, Stop> {
        let is_valid = (1..=MAX_STEP_NAME_BYTES).contains(&name.len())
            && !name.starts_with(UNDO_PREFIX)
            && !name.contains(char::is_control);
        if !is_valid || self.passed.iter().any(|step| step.name == name) {
            return Err(Stop::suspended(format!(
                "{name:?} is not a valid step name: use each name once, with 1 to {MAX_STEP_NAME_BYTES} bytes, and \
                 without the prefix {UNDO_PREFIX}"
            )));
        }
        let position = self.passed.len();
        let recorded = self.progress.steps.get(position);
        if let Some(other) = recorded.filter(|recorded| recorded.name != name) {
            return Err(Stop::suspended(format!(
                "step {} is {name}, and was {} in an earlier attempt: run the previous version of the saga",
                position.saturating_add(1),
                other.name
            )));
        }
        if self.progress.refused.is_some() && position >= self.progress.steps_to_pass() {
            return Err(Stop::Refused);
        }
        match recorded.map(|recorded| recorded.result.clone()) {
            Some(Some(result)) => Ok(Next::Replay(result)),
            // The result did not fit, and is not needed any more: the step is undone.
            Some(None) if self.progress.undone > 0 => {
                self.passed.push(PassedStep { name: name.to_owned(), undo: None });
                Err(Stop::Refused)
            }
            Some(None) => Ok(Next::Run),
            None if self.progress.try_append(name) => Ok(Next::Run),
            None => {
                self.progress.refused = Some(RefusalRecord::new(Some(name), 500, TOO_LARGE));
                Err(Stop::Refused)
            }
        }
    }

    /// Keeps the result of the current step for the next checkpoint.
    pub(super) fn complete_step(&mut self, name: &str, result: Box<RawValue>, undo: Option<Undo>) {
        if let Some(record) = self.progress.steps.get_mut(self.passed.len()) {
            record.result = Some(result.clone());
        }
        self.passed.push(PassedStep { name: name.to_owned(), undo: undo.map(|undo| (undo, result)) });
        self.stop = None;
    }

    /// Stops the attempt because of the current step.
    pub(super) fn fail_step(&mut self, name: &str, error: &StepError) {
        self.stop = Some(match error {
            StepError::Refused { .. } if self.progress.refused.is_some() => Stop::ResultLost,
            StepError::Refused { detail, status } => {
                self.progress.refused = Some(RefusalRecord::new(Some(name), *status, detail));
                Stop::Refused
            }
            StepError::NotNow { .. } | StepError::Failed(_) => {
                Stop::Suspended(Suspension::of(&format!("the step {name}"), error))
            }
        });
    }

    /// Decides what follows the function, from what it `returned` unless a step or an earlier attempt has decided.
    fn conclude(&mut self, returned: Result<Envelope, StepError>) -> Result<Conclusion, Suspension> {
        // `Steps` may outlive the function. Undos hold the attempt if they captured a `Step`, so they are taken out.
        let (stop, passed) = (self.stop.replace(Stop::Refused), std::mem::take(&mut self.passed));
        let has_skipped = passed.len() < self.progress.steps_to_pass();
        let refusal = match (stop, returned, self.progress.refused.clone()) {
            (Some(Stop::Suspended(suspension)), _, _) => return Err(suspension),
            (Some(Stop::ResultLost), _, _) => {
                return Ok(Conclusion::Standing(self.progress.steps.iter().map(|step| step.name.clone()).collect()));
            }
            (_, _, Some(refusal)) if !has_skipped => refusal,
            (_, Err(error @ (StepError::NotNow { .. } | StepError::Failed(_))), _) => {
                return Err(Suspension::of("the function", &error));
            }
            (_, Ok(envelope), None) if !has_skipped => return Ok(Conclusion::Respond(envelope)),
            (_, Err(StepError::Refused { detail, status }), None) if !has_skipped => {
                RefusalRecord::new(None, status, &detail)
            }
            (_, Ok(_) | Err(StepError::Refused { .. }), _) => {
                let cause = "the function ended before a step that an earlier attempt began: run the previous version";
                return Err(Suspension::new(cause.to_owned()));
            }
        };
        self.progress.refused = Some(refusal.clone());
        Ok(Conclusion::Undo(refusal, passed))
    }
}

impl Stop {
    fn suspended(cause: String) -> Self {
        Self::Suspended(Suspension::new(cause))
    }
}

impl Suspension {
    fn new(cause: String) -> Self {
        Self { cause, retry_after: RETRY_AFTER }
    }

    /// `place` names what has failed.
    fn of(place: &str, error: &StepError) -> Self {
        let retry_after = if let StepError::NotNow { retry_after } = error { *retry_after } else { RETRY_AFTER };
        Self { cause: format!("{place}: {error}"), retry_after }
    }
}
