//! Decides whether a request whose Reserve has failed may run without protection.
//!
//! A failed call proves nothing about the store: a proxy may have reloaded, or this process may lack files. Were that
//! taken for an outage, completed keys would run again without a flag. So the gate opens only if a node says that the key
//! is unused, or if no node can be heard. docs/internals/client-rules.md has the rules.

use std::pin::Pin;
use std::sync::atomic::Ordering;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::clock::Moment;
use super::cluster_view::Picked;
use super::error::{Certainty, Error, SendError, codes};
use super::load::Patience;
use super::look::Finding;
use super::{Client, HomeEpoch, Outcome, Replay, ReserveResponse};
use crate::proto::v1;
use crate::proto::v1::peek_response::Outcome as Peeked;
use crate::proto::v1::session_answer::Answer;
use crate::proto::v1::session_call::Call;

/// What the gate has decided.
#[derive(Debug)]
enum Verdict {
    /// The key is completed.
    Answered(Box<ReserveResponse>),
    /// A node has said that the key is unused.
    Unused,
    /// The key is completed, and belongs to another caller.
    OtherCaller,
    /// No node can be heard.
    Silence,
    Closed,
    /// The nodes cannot be asked, so the error of the Reserve decides.
    OldNodes,
}

/// What a node has said to a question.
#[derive(Debug)]
enum Word {
    /// No other node can know better.
    Final(Verdict),
    /// Its replica lacks the key, but may be outdated.
    Unconfirmed(v1::Unused),
    /// It cannot read its replica, and so cannot replay either.
    Unavailable,
    /// It, or a proxy before it, does not know the question.
    Old,
    None,
}

/// What one address contributes if no word is final. Of several, the later variant counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    Refused,
    Silent,
    Unused,
    Old,
    /// A node may have the response.
    Blocks,
}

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
        let view = inner.view();
        view.has_peek != Some(false)
            && (u32::try_from(sends + 1).is_ok_and(|sends| sends >= inner.settings.attempts)
                || deadline.since(now) <= 2 * inner.settings.send_limit()
                || !view.budget.holds(inner.open_calls.load(Ordering::Relaxed), now))
    }
}

impl Drop for FailingCall<'_> {
    fn drop(&mut self) {
        self.client.0.open_calls.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Client {
    /// Returns the outcome of a completed key, or else the error of the Reserve, with the gate's decision.
    pub(super) async fn pass_gate(&self, request: &v1::ReserveRequest, error: Error) -> Result<ReserveResponse, Error> {
        let Some(since) = error.failing_since() else { return Err(error) };
        let is_overload = error.code() == codes::OVERLOADED;
        let may_run = match self.judge(request, since, is_overload).await {
            Verdict::Answered(response) => return Ok(*response),
            Verdict::OtherCaller => return Err(Error::other_caller()),
            Verdict::OldNodes => return Err(error),
            Verdict::Closed => false,
            Verdict::Silence | Verdict::Unused => true,
        };
        Err(error.with_verdict(may_run))
    }

    async fn judge(&self, request: &v1::ReserveRequest, since: Moment, is_overload: bool) -> Verdict {
        let (has_peek, nodes) = {
            let view = self.0.view();
            (view.has_peek, view.nodes())
        };
        // Without a topology, the store may be the mock of an application's test.
        let without_word = || if has_peek.is_some() { Verdict::Closed } else { Verdict::OldNodes };
        let last_heard = || {
            let heard = nodes.iter().filter(|picked| picked.node.heard.at() >= Some(since));
            heard.max_by_key(|picked| (!picked.far, picked.node.heard.at()))
        };
        let mut is_only_busy = is_overload;
        match (has_peek, last_heard()) {
            (Some(false), _) => return Verdict::OldNodes,
            (Some(true), Some(picked)) => match self.peek(picked, request, is_overload).await {
                Word::Final(verdict) => return verdict,
                Word::Old => return Verdict::OldNodes,
                // A leader that cannot commit also refuses Reserves as `overloaded`, because they pile up.
                Word::Unconfirmed(unused) => is_only_busy &= unused.healthy,
                Word::Unavailable | Word::None => {}
            },
            (Some(true), None) | (None, _) => {}
        }
        // The handshakes of a look would add to the load.
        if is_only_busy {
            return without_word();
        }
        let mut inquiries: FuturesUnordered<_> = nodes.iter().map(|picked| self.inquire(picked, request)).collect();
        let mut evidence = Evidence::Refused;
        while let Some((finding, word)) = inquiries.next().await {
            if let Word::Final(verdict) = word {
                return verdict;
            }
            evidence = evidence.max(weigh(finding, &word));
        }
        // A proxy at its limit refuses a look in a moment, and still passes other calls.
        if evidence == Evidence::Silent
            && let Some(heard_at) = nodes.iter().filter_map(|picked| picked.node.heard.at()).max()
            && heard_at < since
        {
            tokio::time::sleep(heard_at.plus(self.0.settings.send_limit()).since(Moment::now())).await;
            if let Some(picked) = last_heard().filter(|_| has_peek.is_some())
                && let Word::Final(verdict) = self.peek(picked, request, false).await
            {
                return verdict;
            }
        }
        match evidence {
            Evidence::Blocks => Verdict::Closed,
            Evidence::Old => Verdict::OldNodes,
            Evidence::Unused => Verdict::Unused,
            Evidence::Refused | Evidence::Silent if last_heard().is_some() => without_word(),
            Evidence::Refused | Evidence::Silent => Verdict::Silence,
        }
    }

    /// Looks at an address, and asks the node that answers there.
    async fn inquire(&self, picked: &Picked, request: &v1::ReserveRequest) -> (Finding, Word) {
        match self.finding(&picked.node).await {
            found @ (Finding::Healthy | Finding::Unhealthy) => (found, self.peek(picked, request, false).await),
            found @ (Finding::Refused | Finding::Silent | Finding::Unknown | Finding::Old) => (found, Word::None),
        }
    }

    /// In an overload the question waits among the new calls. Otherwise it goes first, because those may all hang.
    async fn peek(&self, picked: &Picked, request: &v1::ReserveRequest, is_overload: bool) -> Word {
        let patience = Patience { is_new_request: is_overload, ..Patience::of(self.0.settings.send_limit()) };
        match picked.node.call(Call::Peek(request.clone()), patience).await {
            Ok((Answer::Peek(response), _)) => word_of(response),
            Ok(_) => Word::None,
            Err(failed) => word_of_failure(&failed),
        }
    }
}

fn word_of(v1::PeekResponse { outcome, epoch }: v1::PeekResponse) -> Word {
    let answered = |outcome| {
        let (epoch, earlier) = (epoch.map(HomeEpoch::from_message), Certainty::Indefinite);
        Word::Final(Verdict::Answered(Box::new(ReserveResponse { outcome, epoch, earlier })))
    };
    match outcome {
        Some(Peeked::Replay(replay)) => Replay::from_message(replay).map(Outcome::Replay).map_or(Word::None, answered),
        Some(Peeked::Mismatch(_)) => answered(Outcome::Mismatch),
        Some(Peeked::OtherCaller(_)) => Word::Final(Verdict::OtherCaller),
        Some(Peeked::Unused(unused)) if unused.confirmed => Word::Final(Verdict::Unused),
        Some(Peeked::Unused(unused)) => Word::Unconfirmed(unused),
        Some(Peeked::InUse(_)) | None => Word::Final(Verdict::Closed),
    }
}

fn word_of_failure(failed: &SendError) -> Word {
    match (failed.certainty, failed.retry_after) {
        (Certainty::Definite, None)
            if [codes::STATUS_FOREIGN, "path-unknown", "input-invalid", "body-invalid"].contains(&&*failed.code) =>
        {
            Word::Old
        }
        (Certainty::Definite, Some(_)) if failed.is_from_node && !failed.is_overloaded() => Word::Unavailable,
        (Certainty::Definite | Certainty::Indefinite, _) => Word::None,
    }
}

/// The word of a node that is cut off does not count where a healthy one answers too, as behind a balancer.
fn weigh(finding: Finding, word: &Word) -> Evidence {
    match (finding, word) {
        (Finding::Refused, _) => Evidence::Refused,
        (Finding::Silent, _) => Evidence::Silent,
        (Finding::Old, _) | (_, Word::Old) => Evidence::Old,
        (Finding::Healthy, Word::Unconfirmed(v1::Unused { healthy: true, .. }))
        | (Finding::Unhealthy, Word::Unconfirmed(_) | Word::Unavailable) => Evidence::Unused,
        (Finding::Healthy | Finding::Unhealthy | Finding::Unknown, _) => Evidence::Blocks,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_counts_only_where_no_better_node_answers() {
        let unused = |healthy| Word::Unconfirmed(v1::Unused { confirmed: false, healthy, released: false });
        let counts = Evidence::Unused;
        for (finding, word, expected) in [
            (Finding::Unhealthy, unused(false), counts),
            (Finding::Unhealthy, Word::Unavailable, counts),
            (Finding::Unhealthy, Word::None, Evidence::Blocks),
            (Finding::Healthy, unused(true), counts),
            (Finding::Healthy, unused(false), Evidence::Blocks),
            (Finding::Healthy, Word::Unavailable, Evidence::Blocks),
            (Finding::Healthy, Word::Old, Evidence::Old),
            (Finding::Unknown, Word::None, Evidence::Blocks),
        ] {
            assert_eq!(weigh(finding, &word), expected, "{finding:?}, {word:?}");
        }
    }
}
