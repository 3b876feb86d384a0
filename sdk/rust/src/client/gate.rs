//! The gate, through which a request whose Reserve has failed may run without protection.
//!
//! A failed call proves nothing about the store: a proxy may have reloaded, or this process may lack files. Were that
//! taken for an outage, completed keys would run again without a flag. This file gathers facts, and `verdict` decides.

use std::pin::Pin;
use std::sync::atomic::Ordering;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::clock::Moment;
use super::cluster_view::Picked;
use super::error::{Certainty, Error, SendError, codes};
use super::load::Patience;
use super::verdict::{Facts, Inquiry, PeekAnswer, Step, decide};
use super::{Client, HomeEpoch, Outcome, Replay, ReserveResponse};
use crate::proto::v1;
use crate::proto::v1::peek_response::Outcome as Peeked;
use crate::proto::v1::session_answer::Answer;
use crate::proto::v1::session_call::Call;

/// The result that the Reserve would have had, if a node has the key as completed.
type Completed = Option<Result<ReserveResponse, Error>>;

/// Follows a call that fails open, so that the gate has its findings when the call ends.
pub(super) struct FailingCall<'a> {
    client: &'a Client,
    /// When the call began to fail.
    pub(super) since: Option<Moment>,
}

impl<'a> FailingCall<'a> {
    pub(super) fn begin(client: &'a Client) -> Self {
        client.0.open_calls.fetch_add(1, Ordering::Relaxed);
        Self { client, since: None }
    }

    /// Waits for a send, and begins to look once the call is failing. `sends`: those before this one.
    pub(super) async fn watch<F: Future>(
        &mut self,
        mut sending: Pin<&mut F>,
        sends: usize,
        deadline: Moment,
    ) -> F::Output {
        let (client, late_after) = (self.client, self.client.0.view().watcher.late_after);
        if self.since.is_none() {
            if let Ok(result) = tokio::time::timeout(late_after, &mut sending).await {
                return result;
            }
            self.since = Some(Moment::now());
        }
        // While any node is heard, the gate will ask that one, and needs no look.
        let lately = Moment::now().minus(late_after / 2);
        let quiet_since = self.since.map_or(lately, |since| since.min(lately));
        if self.may_end_soon(sends, deadline) && !client.0.view().has_heard_since(quiet_since) {
            let nodes = client.0.view().nodes();
            nodes.iter().for_each(|picked| client.look_early(&picked.node));
        }
        sending.await
    }

    /// Records a failed send. If a node has failed it, that node has been heard since the call began to fail.
    pub(super) fn record_failure(&mut self, failed: &SendError, sent: Moment) {
        let began = if failed.is_from_node || failed.is_overloaded() { sent } else { Moment::now() };
        self.since = Some(self.since.map_or(began, |since| since.min(began)));
    }

    /// A call with resends left outlasts a short stall. Its look would only add handshakes to the recovery.
    fn may_end_soon(&self, sends: usize, deadline: Moment) -> bool {
        let (inner, now) = (&self.client.0, Moment::now());
        u32::try_from(sends + 1).is_ok_and(|sends| sends >= inner.settings.attempts)
            || deadline.since(now) <= 2 * inner.settings.send_limit()
            || !inner.view().budget.holds(inner.open_calls.load(Ordering::Relaxed), now)
    }
}

impl Drop for FailingCall<'_> {
    fn drop(&mut self) {
        self.client.0.open_calls.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Client {
    /// Returns the outcome of a completed key, or else the error of the Reserve, with the gate's verdict.
    pub(super) async fn pass_gate(&self, request: &v1::ReserveRequest, error: Error) -> Result<ReserveResponse, Error> {
        let Some(since) = error.failing_since() else { return Err(error) };
        let (nodes, is_overload) = (self.0.view().nodes(), error.code() == codes::OVERLOADED);
        let mut facts = Facts { is_overload, addresses: nodes.len(), ..Facts::default() };
        // No inquiry begins before the first of them is awaited.
        let mut inquiries: FuturesUnordered<_> = nodes.iter().map(|picked| self.inquire(picked, request)).collect();
        let mut completed = None;
        loop {
            let known = self.0.view().nodes();
            let heard = known.iter().filter(|picked| picked.node.heard.at() >= Some(since));
            let heard = heard.max_by_key(|picked| (!picked.far, picked.node.heard.at()));
            facts.is_heard = heard.is_some();
            match decide(&facts) {
                Step::Ask => {
                    let Some(picked) = heard else { return Err(error) };
                    let (answer, result) = self.peek(picked, request, is_overload).await;
                    (facts.answer, completed) = (Some(answer), result);
                }
                Step::Look => {
                    let Some((inquiry, result)) = inquiries.next().await else { return Err(error) };
                    facts.inquiries.push(inquiry);
                    completed = result;
                }
                Step::Wait => {
                    if let Some(heard_at) = known.iter().filter_map(|picked| picked.node.heard.at()).max() {
                        tokio::time::sleep(heard_at.plus(self.0.settings.send_limit()).since(Moment::now())).await;
                    }
                    facts.has_waited = true;
                }
                Step::Open => return Err(error.with_open_gate()),
                Step::Close => return completed.unwrap_or(Err(error)),
            }
        }
    }

    /// Looks at an address, and asks the node that answers there.
    async fn inquire(&self, picked: &Picked, request: &v1::ReserveRequest) -> (Inquiry, Completed) {
        let finding = self.finding(&picked.node).await;
        let (answer, completed) = match finding.has_node() {
            true => self.peek(picked, request, false).await,
            false => (PeekAnswer::Missing, None),
        };
        (Inquiry { finding, answer }, completed)
    }

    /// In an overload the Peek waits among the new calls. Otherwise it goes first, because those may all hang.
    async fn peek(&self, picked: &Picked, request: &v1::ReserveRequest, is_overload: bool) -> (PeekAnswer, Completed) {
        let patience = Patience { is_new_request: is_overload, ..Patience::of(self.0.settings.send_limit()) };
        match picked.node.call(Call::Peek(request.clone()), patience).await {
            Ok((Answer::Peek(response), _)) => answer_of(response),
            Err(failed) if failed.is_unavailable() => (PeekAnswer::Unavailable, None),
            Ok(_) | Err(_) => (PeekAnswer::Missing, None),
        }
    }
}

fn answer_of(v1::PeekResponse { outcome, epoch }: v1::PeekResponse) -> (PeekAnswer, Completed) {
    let (epoch, earlier) = (epoch.map(HomeEpoch::from_message), Certainty::Indefinite);
    let response = |outcome| Ok(ReserveResponse { outcome, epoch, earlier });
    match outcome {
        Some(Peeked::Replay(replay)) => {
            (PeekAnswer::InUse, Replay::from_message(replay).map(Outcome::Replay).map(response))
        }
        Some(Peeked::Mismatch(_)) => (PeekAnswer::InUse, Some(response(Outcome::Mismatch))),
        Some(Peeked::OtherCaller(other)) => (PeekAnswer::InUse, Some(Err(Error::other_caller(&other.advice)))),
        Some(Peeked::InUse(_)) | None => (PeekAnswer::InUse, None),
        Some(Peeked::Unused(v1::Unused { confirmed: true, .. })) => (PeekAnswer::Unused, None),
        Some(Peeked::Unused(v1::Unused { healthy: true, .. })) => (PeekAnswer::UnusedOnHealthy, None),
        Some(Peeked::Unused(_)) => (PeekAnswer::UnusedOnUnhealthy, None),
    }
}
