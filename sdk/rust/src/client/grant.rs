//! A grant as the application holds it: when it may be started, when it has to be finished, and what happens when it is
//! dropped.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use http::{HeaderMap, HeaderValue};

use super::call::CallOptions;
use super::clock::Moment;
use super::error::{Certainty, Error, SendError};
use super::tenant_move::{in_both, update_in_both};
use super::types::{
    Checkpoint, Completed, Envelope, FencingToken, KeyState, Recorded, UpdateOutcome, from_millis, millis,
};
use super::withdrawals::LostReserve;
use super::{Client, OnDrop};
use crate::http::FENCING_TOKEN;
use crate::keys::{IdempotencyKey, child_of_granted};
use crate::proto::v1;
use crate::proto::v1::session_answer::Answer;
use crate::proto::v1::session_call::Call;

/// Headers for tracing that are passed on to other services.
const TRACING_HEADERS: [&str; 3] = ["correlation-id", "traceparent", "tracestate"];

/// The permission to execute one request once.
///
/// Call [`Grant::start`], execute the effect, then call [`Grant::complete`]. If nothing was executed, call
/// [`Grant::release`]. An effect that takes longer than the lease needs [`Grant::extend`] while it runs.
///
/// A grant that is dropped before its start lapses or is released, as [`OnDrop`] says. A started grant is never
/// released automatically, because only the application knows how far its effect got.
#[derive(Debug)]
#[must_use = "an effect is executed under a grant: start it, then complete or release it"]
pub struct Grant {
    pub(super) client: Client,
    pub(super) id: GrantId,
    /// As in the Reserve.
    pub(super) sender: Option<Box<v1::Sender>>,
    fencing: FencingToken,
    attempt: u32,
    checkpoint: Option<Checkpoint>,
    possible_duplicate: bool,
    /// If the lease ends without an outcome, the key is held.
    #[cfg(any(feature = "saga", feature = "tower"))]
    pub(super) holds: bool,
    repeated: bool,
    lease: Duration,
    start_by: Moment,
    finish_by: Mutex<Moment>,
    stage: AtomicU8,
    /// The grant of the same key in the cluster to which the tenant moves.
    pub(super) second: Option<Box<Self>>,
    /// Whether a saga has run under this grant.
    #[cfg(feature = "saga")]
    pub(crate) has_saga: std::sync::atomic::AtomicBool,
    /// Whether that saga has not ended. No response may then complete the key, or the saga would never resume.
    #[cfg(any(feature = "saga", feature = "tower"))]
    pub(crate) is_saga_unfinished: std::sync::atomic::AtomicBool,
}

/// The fields that every call of a grant sends.
#[derive(Clone, Debug)]
pub(super) struct GrantId {
    pub(super) tenant: String,
    pub(super) key: String,
    pub(super) token: String,
    pub(super) partition: Option<u16>,
    /// It is withdrawn if the grant is released.
    pub(super) lost: Option<LostReserve>,
}

/// The grant may no longer be started: drop it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the start deadline of the grant has passed: reserve the key again")]
pub struct GrantExpired;

// Stages of a grant, as values of an atomic.
const UNSTARTED: u8 = 0;
const STARTED: u8 = 1;
const FINISHED: u8 = 2;

/// When a grant has to be started and finished. Both are durations of the response, counted from before the request was
/// sent. The store counts from when it received the request, which is later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GrantDeadlines {
    pub(super) start_by: Moment,
    pub(super) finish_by: Moment,
}

impl GrantDeadlines {
    pub(super) fn new(sent: Moment, granted: &v1::Granted) -> Self {
        Self {
            start_by: sent.plus(from_millis(granted.start_within_ms)),
            finish_by: sent.plus(from_millis(granted.finish_within_ms)),
        }
    }

    /// Whether the grant may still be started: strictly before both times.
    pub(super) fn allows_start(&self, now: Moment) -> bool {
        now < self.start_by && now < self.finish_by
    }
}

impl Grant {
    pub(super) fn new(client: Client, names: GrantId, granted: v1::Granted, until: GrantDeadlines) -> Self {
        Self {
            client,
            id: names,
            sender: None,
            fencing: FencingToken::from_message(granted.fencing),
            attempt: granted.attempt,
            checkpoint: granted.checkpoint.map(Checkpoint::from_message),
            possible_duplicate: granted.possible_duplicate,
            #[cfg(any(feature = "saga", feature = "tower"))]
            holds: granted.holds,
            repeated: granted.repeated,
            lease: from_millis(granted.lease_ms),
            start_by: until.start_by.min(until.finish_by),
            finish_by: Mutex::new(until.finish_by),
            stage: AtomicU8::new(UNSTARTED),
            second: None,
            #[cfg(feature = "saga")]
            has_saga: false.into(),
            #[cfg(any(feature = "saga", feature = "tower"))]
            is_saga_unfinished: false.into(),
        }
    }

    pub(super) fn of_sender(mut self, sender: Option<Box<v1::Sender>>) -> Self {
        self.sender = sender;
        self
    }

    /// Combines the grants of two clusters into one, which has the warnings of both and the shorter times.
    pub(super) fn joined_with(mut self, mut second: Self) -> Self {
        self.possible_duplicate |= second.possible_duplicate;
        // One of two different checkpoints is outdated, and the steps after it may have run.
        self.possible_duplicate |=
            self.checkpoint.is_some() && second.checkpoint.is_some() && self.checkpoint != second.checkpoint;
        self.checkpoint = self.checkpoint.take().or(second.checkpoint.take());
        self.attempt = self.attempt.max(second.attempt);
        self.lease = self.lease.min(second.lease);
        self.start_by = self.start_by.min(second.start_by);
        self.second = Some(Box::new(second));
        self
    }

    /// The tenant.
    #[must_use]
    pub fn tenant(&self) -> &str {
        &self.id.tenant
    }

    /// The key.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.id.key
    }

    /// The token: it names the grant in every call. Another process needs it to complete the grant.
    #[must_use]
    pub fn token(&self) -> &str {
        &self.id.token
    }

    /// The fencing token, for the target of the effect to compare.
    #[must_use]
    pub fn fencing(&self) -> FencingToken {
        self.fencing
    }

    /// The key for a downstream call of this execution: see [`IdempotencyKey::child`].
    #[must_use]
    pub fn child(&self, step: &str) -> IdempotencyKey {
        child_of_granted(&self.id.key, step)
    }

    /// Adds the headers for a downstream call of one step: `Idempotency-Key` with the step's child key as a quoted
    /// string, and `Holdfast-Fencing-Token`. Also copies `Correlation-Id`, `traceparent` and `tracestate` from
    /// `caller`, unless `headers` has them already.
    pub fn propagate(&self, step: &str, caller: &HeaderMap, headers: &mut HeaderMap) {
        // Child keys and tokens contain only characters that are valid in a header value and a quoted string.
        if let Ok(key) = HeaderValue::try_from(format!("\"{}\"", self.child(step))) {
            headers.insert("idempotency-key", key);
        }
        if let Ok(token) = HeaderValue::try_from(self.fencing.to_string()) {
            headers.insert(FENCING_TOKEN, token);
        }
        for name in TRACING_HEADERS {
            if let (Some(value), false) = (caller.get(name), headers.contains_key(name)) {
                headers.insert(name, value.clone());
            }
        }
    }

    /// The number of this attempt, from 1.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// The checkpoint that an earlier attempt stored. After an erasure it has its name and no data.
    #[must_use]
    pub fn previous_checkpoint(&self) -> Option<&Checkpoint> {
        self.checkpoint.as_ref()
    }

    /// An earlier attempt may have executed: reconcile before you execute.
    #[must_use]
    pub fn possible_duplicate(&self) -> bool {
        self.possible_duplicate
    }

    /// The store returned this grant before, for the same nonce, and that response was lost.
    #[must_use]
    pub fn repeated(&self) -> bool {
        self.repeated
    }

    /// The lease of the grant in full: pass it to [`Grant::extend`] to renew the lease. [`Grant::remaining`] is what is
    /// left of it.
    #[must_use]
    pub fn lease(&self) -> Duration {
        self.lease
    }

    /// How long the grant may still be used: until it has to be started, or once started, until it has to be finished
    /// or extended.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        let until = if self.is_started() { self.finish_by() } else { self.start_by };
        until.since(Moment::now())
    }

    /// Whether [`Grant::start`] has succeeded.
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.stage.load(Ordering::Acquire) != UNSTARTED
    }

    fn finish_by(&self) -> Moment {
        let own = *self.finish_by.lock().unwrap_or_else(PoisonError::into_inner);
        self.second.as_ref().map_or(own, |second| own.min(second.finish_by()))
    }

    /// Marks the grant as started. Call it right before the effect. From then on a dropped grant is never released
    /// automatically.
    ///
    /// # Errors
    /// If the time to start is over. Nothing may be executed under this grant then.
    pub fn start(&self) -> Result<(), GrantExpired> {
        if !self.is_started() && Moment::now() >= self.start_by {
            return Err(GrantExpired);
        }
        self.advance(STARTED);
        if let Some(second) = &self.second {
            second.advance(STARTED);
        }
        Ok(())
    }

    /// The stage only grows.
    fn advance(&self, stage: u8) {
        self.stage.fetch_max(stage, Ordering::AcqRel);
    }

    pub(super) fn call_options(&self) -> CallOptions {
        CallOptions::on(self.id.partition)
    }

    /// Stores the response of the effect. Retry until it succeeds: the effect has been executed, and every retry of the
    /// client waits for its response. Completing after the lease has ended, or twice, is allowed.
    ///
    /// # Errors
    /// If the store did not confirm. If that is definite, nothing was recorded.
    pub async fn complete(&self, envelope: Envelope) -> Result<Completed, Error> {
        self.send_complete(envelope, None).await
    }

    /// Like [`Grant::complete`], and keeps the record for `retention` if that is longer than the time in the policy.
    ///
    /// # Errors
    /// If the store did not confirm. If that is definite, nothing was recorded.
    pub async fn complete_for(&self, envelope: Envelope, retention: Duration) -> Result<Completed, Error> {
        self.send_complete(envelope, Some(u64::try_from(retention.as_millis()).unwrap_or(u64::MAX))).await
    }

    async fn send_complete(&self, envelope: Envelope, retention_ms: Option<u64>) -> Result<Completed, Error> {
        let Some(second) = &self.second else { return self.complete_here(envelope, retention_ms).await };
        let copy = envelope.clone();
        let both =
            Box::pin(in_both(self.complete_here(copy, retention_ms), second.complete_here(envelope, retention_ms)));
        let (old, new) = both.await?;
        Ok(if new.recorded == Recorded::Late { new } else { old })
    }

    async fn complete_here(&self, envelope: Envelope, retention_ms: Option<u64>) -> Result<Completed, Error> {
        // A response implies that the effect was executed.
        self.advance(STARTED);
        let GrantId { tenant, key, token, .. } = self.id.clone();
        let envelope = Some(envelope.into_message());
        let call = Call::Complete(v1::CompleteRequest { tenant, key, token, envelope, retention_ms });
        let answered = self.client.call_borrowed(&call, self.call_options()).await.inspect_err(|error| {
            if error.code() == "envelope-too-large" {
                warn_of_too_large_response();
            }
        })?;
        let Answer::Complete(v1::CompleteResponse { outcome: Some(outcome), epoch }) = answered.response else {
            return Err(unknown_outcome());
        };
        let v1::complete_response::Outcome::Completed(completed) = outcome;
        let recorded = match v1::Recorded::try_from(completed.recorded) {
            Ok(v1::Recorded::Answer) => Recorded::Answer,
            Ok(v1::Recorded::Repeated) => Recorded::Repeated,
            Ok(v1::Recorded::Late) => Recorded::Late,
            Ok(v1::Recorded::Unspecified) | Err(_) => return Err(unknown_outcome()),
        };
        self.advance(FINISHED);
        if recorded != Recorded::Late {
            self.keep_for_failover(&call, epoch, completed.expires_at_unix_ms);
        }
        Ok(Completed { recorded, expires_at_unix_ms: completed.expires_at_unix_ms })
    }

    /// Keeps a call that has completed the key. Only its own region completes a `local` grant, which has epoch 0.
    pub(super) fn keep_for_failover(&self, call: &Call, epoch: Option<v1::Epoch>, expires_at_unix_ms: u64) {
        if let Some((recent, epoch)) = self.client.0.recent.as_ref().zip(epoch).filter(|_| self.fencing.epoch > 0) {
            let mut encoded = Vec::with_capacity(call.encoded_len());
            call.encode(&mut encoded);
            recent.keep(encoded, epoch, expires_at_unix_ms);
        }
    }

    /// Gives the grant back: **nothing was executed**, and the next attempt may execute. The release of a claim
    /// says nothing of earlier attempts: see [`Client::resolve_not_executed`].
    ///
    /// # Errors
    /// If the store did not confirm.
    pub async fn release(&self) -> Result<UpdateOutcome, Error> {
        match &self.second {
            None => self.release_here().await,
            Some(second) => Box::pin(update_in_both(self.release_here(), second.release_here())).await,
        }
    }

    async fn release_here(&self) -> Result<UpdateOutcome, Error> {
        let held = self.client.release(self.id.clone()).await?;
        self.advance(FINISHED);
        Ok(held)
    }

    /// Restarts the lease with a length of `lease`, counted from before the request is sent.
    ///
    /// # Errors
    /// If the store did not confirm. Assume that the lease was not extended.
    pub async fn extend(&self, lease: Duration) -> Result<UpdateOutcome, Error> {
        self.extend_with_cause(lease, "").await
    }

    /// Like [`Grant::extend`], for an attempt that has ended without an outcome: the key lapses after `lease`. An operator
    /// sees `cause`, which is `timeout`, `disconnect`, `exception` and its type, or `status` and its number.
    ///
    /// # Errors
    /// If the store did not confirm.
    pub async fn extend_with_cause(&self, lease: Duration, cause: &str) -> Result<UpdateOutcome, Error> {
        let here = self.extend_here(lease, cause);
        match &self.second {
            None => here.await,
            Some(second) => Box::pin(update_in_both(here, second.extend_here(lease, cause))).await,
        }
    }

    async fn extend_here(&self, lease: Duration, cause: &str) -> Result<UpdateOutcome, Error> {
        let GrantId { tenant, key, token, .. } = self.id.clone();
        let call =
            Call::Extend(v1::ExtendRequest { tenant, key, token, lease_ms: millis(lease), cause: cause.to_owned() });
        let answered = self.client.call(call, self.call_options()).await?;
        let Answer::Extend(v1::ExtendResponse { outcome: Some(outcome), .. }) = answered.response else {
            return Err(unknown_outcome());
        };
        match outcome {
            v1::extend_response::Outcome::Extended(extended) => {
                let until = answered.sent.plus(from_millis(extended.lease_ms));
                *self.finish_by.lock().unwrap_or_else(PoisonError::into_inner) = until;
                Ok(UpdateOutcome::Done)
            }
            v1::extend_response::Outcome::StaleToken(stale) => {
                Ok(UpdateOutcome::Stale(KeyState::from_message(stale.state)))
            }
        }
    }

    /// Takes one resend from the client's retry budget, for a call that failed and is made again. `false` if none is
    /// left.
    #[cfg(any(feature = "saga", feature = "tower"))]
    pub(crate) fn try_resend(&self) -> bool {
        self.client.0.view().budget.try_resend(Moment::now())
    }

    /// Stores a checkpoint with the grant, for the next attempt or a worker that claims the key.
    ///
    /// # Errors
    /// If the store did not confirm.
    pub async fn checkpoint(&self, checkpoint: Checkpoint) -> Result<UpdateOutcome, Error> {
        match &self.second {
            None => self.checkpoint_here(checkpoint).await,
            Some(second) => {
                Box::pin(update_in_both(self.checkpoint_here(checkpoint.clone()), second.checkpoint_here(checkpoint)))
                    .await
            }
        }
    }

    async fn checkpoint_here(&self, checkpoint: Checkpoint) -> Result<UpdateOutcome, Error> {
        let GrantId { tenant, key, token, .. } = self.id.clone();
        let Checkpoint { name, data } = checkpoint;
        let checkpoint = Some(v1::CheckpointData { name: name.clone(), data });
        let call = Call::Checkpoint(v1::CheckpointRequest { tenant, key, token, checkpoint });
        let answered = self.client.call(call, self.call_options()).await?;
        // The store keeps only the checkpoints of a saga in order.
        if answered.earlier == Certainty::Indefinite && !name.starts_with("saga:") {
            tracing::warn!(
                checkpoint = name,
                "a lost send of a checkpoint can replace a later one, so a retry may repeat steps without a flag"
            );
        }
        let Answer::Checkpoint(v1::CheckpointResponse { outcome: Some(outcome), .. }) = answered.response else {
            return Err(unknown_outcome());
        };
        Ok(match outcome {
            v1::checkpoint_response::Outcome::Checkpointed(_) => UpdateOutcome::Done,
            v1::checkpoint_response::Outcome::StaleToken(stale) => {
                UpdateOutcome::Stale(KeyState::from_message(stale.state))
            }
        })
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        if *self.stage.get_mut() != UNSTARTED {
            return;
        }
        match self.client.0.settings.on_drop {
            OnDrop::Lapse => {}
            OnDrop::ReleaseUnstarted => self.client.release_in_background(self.id.clone()),
        }
    }
}

pub(super) fn unknown_outcome() -> Error {
    SendError::unknown_outcome().into_error(Certainty::Definite)
}

/// Warns once. The layer and sagas store the outcome alone in place of such a response, so no caller sees an error.
pub(super) fn warn_of_too_large_response() {
    static WARNED: std::sync::Once = std::sync::Once::new();
    WARNED.call_once(|| {
        tracing::warn!(
            "the store refuses a response as too large, so retries will not get it: raise max_envelope_body_bytes on every \
             node"
        );
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment::at(Duration::from_millis(ms))
    }

    #[test]
    fn a_grant_counts_from_before_its_request_was_sent() {
        let granted = v1::Granted { start_within_ms: 500, finish_within_ms: 30_000, ..v1::Granted::default() };
        let until = GrantDeadlines::new(at(1_000), &granted);
        assert_eq!((until.start_by, until.finish_by), (at(1_500), at(31_000)));
        assert!(until.allows_start(at(1_000)) && until.allows_start(at(1_499)));
        assert!(!until.allows_start(at(1_500)), "the deadline itself is too late");
        assert!(!until.allows_start(at(999_999)));
    }

    #[test]
    fn a_lease_that_ends_before_the_start_deadline_ends_both() {
        let granted = v1::Granted { start_within_ms: 500, finish_within_ms: 100, ..v1::Granted::default() };
        assert!(!GrantDeadlines::new(at(0), &granted).allows_start(at(100)));
        let nothing = v1::Granted::default();
        assert!(!GrantDeadlines::new(at(0), &nothing).allows_start(at(0)), "a grant without time cannot be started");
    }
}
