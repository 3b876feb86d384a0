//! Sends one call, with resends, until it has a response or may not be sent again. Every send carries the same message
//! and nonce, so the store counts them as one attempt. docs/reference/clients.md has the rules.
//!
//! An overload is no outage. Other nodes would forward the call to the same leader, and other regions have their own
//! load. So a call that is refused as `overloaded` pauses, returns to the same node, and tries no further region.

use std::pin::pin;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use rand::RngExt as _;

use super::clock::Moment;
use super::cluster_view::{ClusterView, Picked, Standing};
use super::error::{Certainty, Error, SendError, codes};
use super::gate::FailingCall;
use super::load::Patience;
use super::node::GrpcChannel;
use super::questions::{WatchedSend, reach_of_moves};
use super::retry::Backoff;
use super::{Client, Inner};
use crate::proto::v1;
use crate::proto::v1::session_answer::Answer;
use crate::proto::v1::session_call::Call;

/// A response, and when the send that it belongs to began.
#[derive(Debug)]
pub(super) struct CallResponse<T = Answer> {
    pub(super) response: T,
    pub(super) sent: Moment,
    /// `Definite` if every send before it is known to have changed nothing.
    pub(super) earlier: Certainty,
}

/// Parameters that all sends of a call share.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CallOptions {
    /// The key's partition, if it is known.
    pub(super) partition: Option<u16>,
    /// How long the store may wait for another attempt that is in flight.
    pub(super) wait: Duration,
    /// See [`Patience`].
    pub(super) is_new_request: bool,
    /// If the call fails, the gate decides whether its request runs.
    pub(super) fails_open: bool,
}

impl CallOptions {
    /// For a call that does not wait for another attempt.
    pub(super) fn on(partition: Option<u16>) -> Self {
        Self { partition, ..Self::default() }
    }
}

/// The nodes that may answer a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    AnyRegion,
    /// For cursors and positions, which mean nothing in another region, and for a call that has met an overload.
    OwnRegion,
}

/// One send of a call.
struct Dispatch {
    picked: Picked,
    /// What is left of the call's wait.
    wait_left: Duration,
    patience: Patience,
}

/// What limits the resends of a call.
#[derive(Clone, Copy, Debug)]
struct Resending {
    reach: Reach,
    is_reserve: bool,
    /// It reserves a key of an endpoint that is known to be `local`.
    is_local: bool,
    /// Where a late send may move before its time limit.
    moves: Option<Reach>,
}

impl Resending {
    /// For what every node answers from memory.
    const READ: Self =
        Self { reach: Reach::AnyRegion, is_reserve: false, is_local: false, moves: Some(Reach::AnyRegion) };
}

/// How far a call has come when one of its sends fails.
#[derive(Clone, Copy, Debug)]
struct Progress<'a> {
    /// The node of each send. The last one has just failed.
    tried: &'a [u32],
    /// When the last send began.
    sent: Moment,
    patience: Patience,
    has_met_overload: bool,
    /// The first node of the call had not failed since it last worked.
    began_soundly: bool,
    fails_open: bool,
}

/// What to do after a failed send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RetryDecision {
    /// Resend after this pause.
    RetryAfter(Duration),
    /// Return the error.
    Fail,
}

impl Client {
    /// Sends a call until it has a response, fails permanently, or may not be resent.
    pub(super) async fn call(&self, call: Call, sending: CallOptions) -> Result<CallResponse, Error> {
        self.call_borrowed(&call, sending).await
    }

    /// Like [`Client::call`], for a caller that needs the call afterwards.
    pub(super) async fn call_borrowed(&self, call: &Call, sending: CallOptions) -> Result<CallResponse, Error> {
        let send = |Dispatch { picked, wait_left, patience }| {
            let prepared = self.0.prepare(call.clone(), sending.partition, wait_left, picked.far);
            async move {
                let (answer, sent) = picked.node.call(prepared, patience).await?;
                self.0.update_view(call, &answer, &picked);
                Ok((answer, sent))
            }
        };
        let resending = Resending {
            reach: Reach::AnyRegion,
            is_reserve: matches!(call, Call::Reserve(_)),
            is_local: matches!(call, Call::Reserve(of) if self.0.view().local_endpoints.contains(&of.tenant, &of.endpoint)),
            moves: reach_of_moves(call),
        };
        // Leases count from when the send has left the queue. A long wait there would use them up.
        let CallResponse { response: (response, sent), earlier, .. } =
            self.send_with_resends(sending, resending, send, |(answer, _)| is_in_progress(answer)).await?;
        Ok(CallResponse { response, sent, earlier })
    }

    /// Like [`Client::call`], for a method that sessions do not carry. `method` gets what is left of `wait`.
    pub(super) async fn request<T, F>(
        &self,
        reach: Reach,
        wait: Duration,
        method: impl Fn(GrpcChannel, Duration) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        self.request_with(Resending { reach, is_reserve: false, is_local: false, moves: None }, wait, method).await
    }

    /// Like [`Client::request`], for a method that changes nothing and that every node answers at once.
    pub(super) async fn read<T, F>(&self, method: impl Fn(GrpcChannel, Duration) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        self.request_with(Resending::READ, Duration::ZERO, method).await
    }

    async fn request_with<T, F>(
        &self,
        resending: Resending,
        wait: Duration,
        method: impl Fn(GrpcChannel, Duration) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let method = &method;
        let send = |Dispatch { picked, wait_left, patience }| async move {
            picked.node.request(patience.limit, |channel| method(channel, wait_left)).await
        };
        Ok(Box::pin(self.send_with_resends(CallOptions { wait, ..CallOptions::default() }, resending, send, |_| false))
            .await?
            .response)
    }

    /// Requests the topology with the resends of a call, and updates the view.
    pub(super) async fn topology(&self) -> Result<v1::TopologyResponse, Error> {
        let send = |Dispatch { picked, patience, .. }| async move {
            let topology = picked.node.topology(patience.limit).await?;
            self.0.view().apply_topology(topology.clone(), picked.far, &self.0.settings);
            Ok(topology)
        };
        Ok(Box::pin(self.send_with_resends(CallOptions::default(), Resending::READ, send, |_| false)).await?.response)
    }

    async fn send_with_resends<T, F: Future<Output = Result<T, SendError>>>(
        &self,
        sending: CallOptions,
        mut resending: Resending,
        send: impl Fn(Dispatch) -> F,
        is_in_progress: fn(&T) -> bool,
    ) -> Result<CallResponse<T>, Error> {
        let CallOptions { partition, wait, is_new_request, fails_open } = sending;
        let settings = &self.0.settings;
        let started = Moment::now();
        let wait_until = started.plus(wait);
        let deadline = started.plus(settings.deadline).plus(wait);
        let least_left = if resending.is_reserve { settings.send_limit() / 2 } else { Duration::ZERO };
        let mut tried = Vec::new();
        let mut earlier = Certainty::Definite;
        let mut has_changed_token = false;
        let mut denied: Option<SendError> = None;
        let mut overload: Option<Box<SendError>> = None;
        let mut next_node: Option<Picked> = None;
        let mut may_wait = !resending.is_reserve;
        let mut began_soundly = None;
        let mut failing = fails_open.then(|| FailingCall::begin(self));
        self.start_probes();
        loop {
            let sent = Moment::now();
            let wait_left = if may_wait { wait_until.since(sent) } else { Duration::ZERO };
            let Some(picked) = next_node.take().or_else(|| self.0.pick(partition, resending, &tried)) else {
                let message = "no node address is configured".to_owned();
                return Err(SendError::permanent(codes::UNREACHABLE, Certainty::Definite, message).into_error(earlier));
            };
            let began_soundly = *began_soundly.get_or_insert(!picked.was_failing);
            let limit = deadline.since(sent).min(settings.attempt_timeout.saturating_add(wait_left));
            let patience = Patience { limit, deadline, least_left, is_new_request };
            let token_generation = settings.auth.generation();
            // A send that waits for another attempt is late on purpose.
            let moves = resending.moves.filter(|_| wait_left.is_zero() && overload.is_none());
            let watched = moves.and_then(|reach| self.0.watched(&picked, &tried, partition, sent, reach));
            let is_timed = watched.is_some();
            let result = {
                let sending = pin!(send(Dispatch { picked: picked.clone(), wait_left, patience }));
                let sending = pin!(self.watch_send(watched, sending));
                match failing.as_mut().filter(|_| wait_left.is_zero()) {
                    Some(failing) => failing.watch(sending, tried.len(), deadline).await,
                    None => sending.await,
                }
            };
            let failed = match result {
                // The send is dropped, never released: a grant that it gets is the one that the next send returns.
                Err(destination) => {
                    tried.push(picked.serial);
                    (earlier, next_node) = (Certainty::Indefinite, Some(destination));
                    continue;
                }
                Ok(Ok(answer)) => {
                    self.0.record_response(&picked, is_timed.then_some(sent));
                    if may_wait || !is_in_progress(&answer) || Moment::now() >= wait_until {
                        return Ok(CallResponse { response: answer, sent, earlier });
                    }
                    // A node that waits looks like a silent one, so only one that has just responded may.
                    (may_wait, next_node) = (true, Some(picked));
                    continue;
                }
                Ok(Err(failed)) => failed,
            };
            if let Some(failing) = &mut failing {
                failing.record_failure(&failed, sent);
            }
            // Answers during a long wait for a place would make a node that has stopped since then look busy.
            let sent = sent.plus(Moment::now().since(sent).saturating_sub(limit));
            let mut failed = self.0.attribute_to_load(failed, picked.serial, sent, limit);
            may_wait = !resending.is_reserve;
            if failed.code == codes::UNAUTHENTICATED && !has_changed_token {
                self.0.reload_token(&mut failed, deadline).await;
                has_changed_token = failed.has_ended_session || settings.auth.generation() != token_generation;
                if has_changed_token {
                    earlier = combined_certainty(earlier, failed.certainty);
                    // The sessions with other nodes have the old token too.
                    next_node = failed.has_ended_session.then_some(picked);
                    denied = Some(failed);
                    continue;
                }
            }
            // A leader that another region names leads that region's group only.
            failed.leader = failed.leader.filter(|_| !picked.far);
            tried.push(picked.serial);
            // Another node that is down must not turn refused credentials into an outage, which may fail open.
            if failed.code == codes::UNAUTHENTICATED {
                denied = Some(failed.clone());
            } else if let Some(refusal) = denied.as_ref().filter(|_| failed.node_unresponsive) {
                failed = SendError { code: refusal.code.clone(), message: refusal.message.clone(), ..failed };
            }
            if failed.is_overloaded() {
                overload = Some(Box::new(failed.clone()));
                next_node = Some(picked);
                resending.reach = Reach::OwnRegion;
            }
            earlier = combined_certainty(earlier, failed.certainty);
            let has_met_overload = overload.is_some();
            let progress = Progress { tried: &tried, sent, patience, has_met_overload, began_soundly, fails_open };
            match self.0.decide_retry(&failed, partition, resending, progress) {
                RetryDecision::Fail => {
                    // The overload is the cause, whatever has become of the resend.
                    let overload = overload.filter(|_| failed.retry_after.is_some());
                    let error = overload.map_or(failed, |overload| *overload).into_error(earlier);
                    return Err(error.for_gate(failing.and_then(|failing| failing.since)));
                }
                RetryDecision::RetryAfter(pause) => {
                    if !pause.is_zero() {
                        tokio::time::sleep(pause).await;
                    }
                }
            }
        }
    }
}

impl Inner {
    pub(super) fn view(&self) -> MutexGuard<'_, ClusterView> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the token file after a refusal. If the file is invalid, the refusal says so.
    async fn reload_token(&self, refusal: &mut SendError, deadline: Moment) {
        let Some(token) = &self.settings.auth.0 else { return };
        if let Ok(Err(error)) = tokio::time::timeout(deadline.since(Moment::now()), token.reload()).await {
            refusal.message = format!("{} (the previous token was sent, because {error})", refusal.message);
        }
    }

    /// Picks the node of a send.
    fn pick(&self, partition: Option<u16>, resending: Resending, tried: &[u32]) -> Option<Picked> {
        let mut view = self.view();
        if tried.is_empty() {
            view.budget.record_send();
            view.overload_budget.record_send();
        }
        view.pick(partition, resending.reach, tried, resending.is_local)
    }

    /// `None` if the send cannot move. A move is a resend, so the application's limits on resends apply.
    fn watched<'a>(
        &self,
        to: &Picked,
        tried: &'a [u32],
        partition: Option<u16>,
        sent: Moment,
        reach: Reach,
    ) -> Option<WatchedSend<'a>> {
        let view = self.view();
        let has_attempt = u32::try_from(tried.len() + 1).is_ok_and(|sends| sends < self.settings.attempts);
        let (leader, late_after) = (view.leader(partition), view.watcher.late_after);
        (has_attempt && !to.far && !view.budget.is_off() && view.has_several_nodes()).then_some(WatchedSend {
            serial: to.serial,
            tried,
            partition,
            leader,
            sent,
            late_after,
            reach,
        })
    }

    fn record_response(&self, from: &Picked, watched_since: Option<Moment>) {
        let latency = watched_since.map(|sent| Moment::now().since(sent));
        let mut view = self.view();
        view.trust(from.serial);
        if let Some(latency) = latency {
            view.watcher.record_latency(latency);
        }
    }

    /// Sets the fields of a call that differ between its sends.
    fn prepare(&self, mut call: Call, partition: Option<u16>, wait_left: Duration, far: bool) -> Call {
        if let Call::Reserve(reserve) = &mut call {
            // Rounded up, so that a wait of less than a millisecond is not sent as none.
            let wait_ms = u32::try_from(wait_left.as_micros().div_ceil(1_000)).unwrap_or(u32::MAX);
            reserve.wait_ms = (wait_ms > 0).then_some(wait_ms);
            // Positions of one region's log mean nothing in another's.
            reserve.seen = partition.filter(|_| !far).and_then(|partition| self.view().position(partition));
        }
        call
    }

    fn update_view(&self, call: &Call, answer: &Answer, from: &Picked) {
        let epoch = match answer {
            Answer::Reserve(answer) => &answer.epoch,
            Answer::Complete(answer) => &answer.epoch,
            Answer::Release(answer) => &answer.epoch,
            Answer::Extend(answer) => &answer.epoch,
            Answer::Checkpoint(answer) => &answer.epoch,
            Answer::Lookup(answer) => &answer.epoch,
            Answer::Peek(answer) => &answer.epoch,
            Answer::End(answer) => &answer.epoch,
            Answer::Withdraw(answer) => &answer.epoch,
            Answer::Keep(answer) => &answer.epoch,
            Answer::Claim(answer) => &answer.epoch,
            Answer::Resolve(answer) => &answer.epoch,
            Answer::Failure(_) => &None::<v1::Epoch>,
        };
        let Some(epoch) = epoch else { return };
        let mut view = self.view();
        view.record_work(from.serial, Moment::now());
        if let (Call::Reserve(request), Answer::Reserve(response)) = (call, answer) {
            view.local_endpoints.record_outcome(request, response);
        }
        if !view.update(epoch, from.far) {
            self.stale.notify_one();
        }
    }

    /// Turns the failure of a send into an overload if it has spent its time behind other calls. Otherwise its node would
    /// become a suspect, and its load would move to nodes that forward it there.
    fn attribute_to_load(&self, failed: SendError, serial: u32, sent: Moment, limit: Duration) -> SendError {
        let (now, mut view) = (Moment::now(), self.view());
        if failed.is_overloaded() {
            if !failed.got_no_place {
                view.record_refusal(serial, now);
            }
            return failed;
        }
        let is_temporary = failed.retry_after.is_some() && !codes::is_access_denied(&failed.code);
        let is_busy = failed.is_behind || (view.has_refused_since(serial, sent) && !view.was_silent(serial, sent, now));
        if is_temporary && is_busy && now.since(sent) >= limit / 3 { failed.into_overload() } else { failed }
    }

    /// Records a failure and decides what follows.
    fn decide_retry(
        &self,
        failed: &SendError,
        partition: Option<u16>,
        resending: Resending,
        progress: Progress<'_>,
    ) -> RetryDecision {
        let Progress { tried, sent, patience, has_met_overload, began_soundly, fails_open } = progress;
        let Some(&serial) = tried.last() else { return RetryDecision::Fail };
        let now = Moment::now();
        let mut view = self.view();
        let mut stale = failed.node_unresponsive;
        let was_node_silent = view.was_silent(serial, sent, now);
        // The node works on a newer connection. If every node became a suspect for its old one, no resend would be free.
        let is_reconnected = failed.connection_silent && !was_node_silent;
        if failed.node_unresponsive && !is_reconnected {
            view.suspect(serial, now);
        }
        if failed.retry_after.is_some() && !failed.is_overloaded() {
            view.record_failure(serial);
        }
        if let (Some(partition), Some(leader)) = (partition, failed.leader) {
            stale |= !view.set_leader(partition, leader);
        }
        if stale {
            self.stale.notify_one();
        }
        let Some(retry_after) = failed.retry_after else { return RetryDecision::Fail };
        let resends = u32::try_from(tried.len().saturating_sub(1)).unwrap_or(u32::MAX);
        // A call that got no place has waited for as long as it may.
        if resends.saturating_add(1) >= self.settings.attempts || failed.got_no_place {
            return RetryDecision::Fail;
        }
        let is_wrong_node = failed.node_unresponsive || (failed.leader.is_some() && !failed.is_overloaded());
        let is_refused = failed.code == codes::UNREACHABLE && now.since(sent) < patience.limit / 3;
        let is_silent = failed.node_unresponsive && (was_node_silent || is_reconnected);
        // The last node of a region is suspect, because it fails new keys, but it still replays.
        let next = if is_refused { Standing::Suspect } else { Standing::Trusted };
        let another_node = is_wrong_node && view.has_untried_node(resending.reach, tried, next);
        let random: f64 = view.random.random();
        let pause = retry_pause(another_node, retry_after, &self.settings.backoff, resends, random);
        // All calls on a connection end together, and may be more than the budget holds. Their resends add no load, unless
        // the node has been failing before. A request that fails open would only run later if no node can be heard.
        let is_broken = is_refused || failed.code == codes::CONNECTION_LOST;
        let is_worth_waiting = !fails_open || view.has_heard_since(sent);
        let is_free = (another_node && (is_refused || (is_silent && !has_met_overload)))
            || (began_soundly && !has_met_overload && (is_broken || (is_silent && is_worth_waiting)));
        let is_shed = resending.is_reserve && failed.is_overloaded();
        let budget = if is_shed { &mut view.overload_budget } else { &mut view.budget };
        let is_free = is_free && !budget.is_off();
        let needed = if is_shed { pause.saturating_add(patience.least_left) } else { pause };
        if needed >= patience.deadline.since(now) || !(is_free || budget.try_resend(now)) {
            return RetryDecision::Fail;
        }
        RetryDecision::RetryAfter(pause)
    }
}

/// The pause before a resend: none if another node can take the call, else the time that the node requested, plus
/// a random backoff, so that clients do not all return at once.
fn retry_pause(another_node: bool, retry_after: Duration, backoff: &Backoff, resends: u32, random: f64) -> Duration {
    if another_node { Duration::ZERO } else { retry_after.saturating_add(backoff.pause(resends, random)) }
}

fn is_in_progress(answer: &Answer) -> bool {
    use v1::reserve_response::Outcome::InProgress;
    matches!(answer, Answer::Reserve(v1::ReserveResponse { outcome: Some(InProgress(_)), .. }))
}

fn combined_certainty(one: Certainty, other: Certainty) -> Certainty {
    match (one, other) {
        (Certainty::Definite, Certainty::Definite) => Certainty::Definite,
        (Certainty::Indefinite, _) | (_, Certainty::Indefinite) => Certainty::Indefinite,
    }
}

#[cfg(test)]
mod tests;
