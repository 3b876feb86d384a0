//! Routes a call from its key to the partition, and to the node that leads it. This node serves the call itself if it
//! leads the partition, or if it has applied the key's completion. Otherwise it forwards the call to the leader, which
//! serves it or fails: a forwarded call is never forwarded again.
//!
//! In a multi-region cluster the call goes to the acting region of the key's home (`remote_region`). If this region may
//! have granted the key as `local`, its own leader is tried first.
//!
//! What a call does is in `region`.

pub(crate) mod admin_calls;
pub mod call;
mod call_metrics;
pub(crate) mod cluster;
pub mod config_calls;
pub(crate) mod key_lists;
pub(crate) mod key_response;
mod leader_search;
pub(crate) mod membership_changes;
pub(crate) mod node_versions;
pub mod protection;
pub(crate) mod proto_convert;
pub(crate) mod quorum_rules;
pub(crate) mod region_membership;
mod remote_region;
#[cfg(test)]
mod tests;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::proto::v1;
use holdfast_client::trace::{self, TraceContext};
use tokio::sync::Semaphore;

use self::call::{Call, Subject};
use self::cluster::nonzero_id;
use self::key_response::KeyResponse;
use self::leader_search::{LeaderSearch, wait_for_successor};
use self::remote_region::SilentRegions;
use crate::base::clock::{self, Monotonic};
use crate::base::ids::{FingerprintMethod, PartitionId, RegionName};
use crate::base::limits;
use crate::base::peer_proto::v1::ForwardAnswer;
use crate::base::telemetry::metrics;
use crate::base::telemetry::traces::{self, Span, SpanKind};
use crate::consensus::peers::Peers;
use crate::consensus::peers::forward_stream::{ForwardError, PeerStreams};
use crate::consensus::raft::{Group, NodeId};
use crate::region::Region;
use crate::region::failure::{CallError, Cause, Certainty, Failure};

/// When a caller should retry after a failure that may pass.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// Pause before the router determines again which region acts for a home.
const REROUTE_PAUSE: Duration = Duration::from_millis(50);

/// Serves calls on any key, on whatever node or region. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Router {
    region: Arc<Region>,
    peers: Arc<Peers>,
    streams: Arc<PeerStreams>,
    silent_regions: Arc<SilentRegions>,
    /// Limits the total size of the calls that wait for a leader, in bytes.
    waiting_budget: Arc<Semaphore>,
}

/// Why one attempt did not produce an answer.
enum NextHop {
    /// Another node may serve the call: the given one, if it is known. Nothing was done, or the call can be repeated.
    Node(Option<NodeId>),
    /// This region acts for the key's home. Nothing was done.
    Region(RegionName),
    /// The call has failed. The node, if given, is the one to ask next.
    Fail(Failure, Option<NodeId>),
}

/// The result of asking the nodes of this region.
enum SearchResult<A> {
    /// The answer or failure for the caller.
    Finished(Result<A, CallError>),
    /// This other region acts for the key's home. Nothing was done.
    Region(RegionName),
    /// No node served the call, and a pause has passed. The acting region has to be determined again. Nothing was done.
    NoLeader,
}

/// The deadline of a call: the caller's timeout, limited by that of the node, which is also the default. `wait` is how
/// long the call itself waits for a running attempt, and extends the limit.
#[must_use]
pub(crate) fn call_deadline(received: Monotonic, timeout: Option<Duration>, wait: Duration) -> Monotonic {
    let bound = Duration::from_millis(limits::CALL_TIMEOUT_MS).saturating_add(wait);
    received.plus(timeout.map_or(bound, |timeout| timeout.min(bound)))
}

impl Router {
    /// Creates the router of a node.
    #[must_use]
    pub(crate) fn new(region: Arc<Region>, peers: Arc<Peers>) -> Self {
        let waiting_budget = Arc::new(Semaphore::new(limits::MAX_FORWARDING_BYTES));
        let streams = Arc::new(PeerStreams::new(Arc::clone(&peers)));
        Self { region, peers, streams, silent_regions: Arc::default(), waiting_budget }
    }

    /// The region module of this node.
    #[must_use]
    pub(crate) fn region(&self) -> &Arc<Region> {
        &self.region
    }

    /// Has a call on a key served by the leader of the key's partition. Counts it.
    ///
    /// # Errors
    /// If there is no outcome. The failure says whether that is definite, and which node leads.
    pub(crate) async fn call<C: Call<Answer: KeyResponse>>(
        &self,
        call: &C,
        until: Monotonic,
    ) -> Result<C::Answer, CallError> {
        let begun = clock::monotonic();
        let (span, context) = Span::entry(C::Answer::METHOD.as_str(), TraceContext::current());
        let answering = pin!(async {
            if let Subject::Key(key) = call.subject()
                && !self.region.config().knows_tenant(&key.tenant)
            {
                Box::pin(self.require_tenant(&key.tenant, until)).await?;
            }
            self.route(call, until).await
        });
        let answered = match context.filter(|context| context.is_sampled) {
            None if TraceContext::current().is_none() => answering.await,
            sampled => trace::scope(sampled, answering).await,
        };
        call_metrics::count_call(&self.region, call, begun, span, &answered);
        answered
    }

    async fn route<C: Call>(&self, call: &C, until: Monotonic) -> Result<C::Answer, CallError> {
        match call.serve(&self.region, until).await {
            Ok(answer) => Ok(answer),
            // Boxed, like all rare branches of a call: the largest one determines the memory of every call in flight.
            Err(failure) => Box::pin(self.reroute(call, failure, until)).await,
        }
    }

    /// Finds another place for a call that this node did not serve.
    async fn reroute<C: Call>(&self, call: &C, failure: Failure, until: Monotonic) -> Result<C::Answer, CallError> {
        let (mut permit, mut replacement, mut first_failure) = (None, None, Some(failure));
        loop {
            let call = replacement.as_deref().unwrap_or(call);
            let failure = match first_failure.take() {
                Some(failure) => failure,
                None => match call.serve(&self.region, until).await {
                    Ok(answer) => return Ok(answer),
                    Err(failure) => failure,
                },
            };
            // Computed only here, since it hashes the key.
            let partition = call.subject().partition(&self.region);
            let next_hop = self.next_hop(partition, failure);
            if permit.is_none() && !matches!(next_hop, NextHop::Fail(..)) {
                // Without a leader calls wait, and keep their payloads in memory.
                let bytes = u32::try_from(call.approximate_bytes()).unwrap_or(u32::MAX);
                permit = self.waiting_budget.try_acquire_many(bytes).ok();
                if permit.is_none() {
                    metrics::count_overload(metrics::Overload::Bytes);
                    return Err(self.call_error(partition, Failure::Overloaded { retry_after: RETRY_AFTER }, None));
                }
            }
            let region = match next_hop {
                NextHop::Fail(failure, named) => return Err(self.call_error(partition, failure, named)),
                NextHop::Region(region) => match self.try_local_leader(call, until).await {
                    Ok(answer) => return Ok(answer),
                    Err(NextHop::Fail(failure, named)) => return Err(self.call_error(partition, failure, named)),
                    Err(NextHop::Node(_) | NextHop::Region(_)) => region,
                },
                NextHop::Node(hint) => match self.search_leader(call, partition, hint, until).await {
                    SearchResult::Finished(answered) => return answered,
                    SearchResult::Region(region) => region,
                    SearchResult::NoLeader => continue,
                },
            };
            if self.silent_regions.is_unreachable(&region, partition)
                && let Some(same) = call.without_acting_region()
            {
                replacement = Some(same);
            } else if let Some(answered) = self.forward_to_region(call, partition, &region, until).await {
                return answered;
            }
        }
    }

    fn call_error(&self, partition: PartitionId, failure: Failure, named: Option<NodeId>) -> CallError {
        with_leader_hint(&self.region, partition, failure, named)
    }

    fn next_hop(&self, partition: PartitionId, failure: Failure) -> NextHop {
        match failure {
            Failure::NotLeader { leader } => NextHop::Node(leader),
            Failure::OtherRegion { region } => NextHop::Region(region),
            // Another voter may serve the partition that has stopped on this node.
            Failure::Unavailable { certainty: Certainty::Definite, .. } if self.other_voters(partition).is_some() => {
                NextHop::Node(None)
            }
            other @ (Failure::Invalid(_)
            | Failure::Overloaded { .. }
            | Failure::DiskLow { .. }
            | Failure::OtherMethod(_)
            | Failure::NotComparable { .. }
            | Failure::GrantUnknown
            | Failure::FromLeader { .. }
            | Failure::Unavailable { .. }) => NextHop::Fail(other, None),
        }
    }

    /// The other voters of a group that has stopped on this node. `None` if it runs or has no others.
    fn other_voters(&self, partition: PartitionId) -> Option<Vec<NodeId>> {
        let group = self.region.group(partition)?;
        group.stop_reason()?;
        let me = self.region.node_id();
        let others: Vec<NodeId> = group.members().voters.into_iter().filter(|voter| *voter != me).collect();
        (!others.is_empty()).then_some(others)
    }

    /// Why a group has stopped on this node, if it has. A failed log ends its leadership before the monitor notices.
    fn own_failure(&self, partition: PartitionId) -> Option<Failure> {
        let group = self.region.group(partition)?;
        group.stop_if_failed();
        Some(Cause::Stopped { partition, reason: group.stop_reason()?.to_owned() }.definite())
    }

    /// Asks one node after another, following the leaders that they name.
    async fn search_leader<C: Call>(
        &self,
        call: &C,
        partition: PartitionId,
        mut hint: Option<NodeId>,
        until: Monotonic,
    ) -> SearchResult<C::Answer> {
        let me = self.region.node_id();
        let unserved = |last: Option<NodeId>| {
            let stopped = self.own_failure(partition).filter(|_| last.is_none());
            let failure = stopped.unwrap_or_else(|| no_leader_reached(partition, last));
            SearchResult::Finished(Err(self.call_error(partition, failure, None)))
        };
        let Some(group) = self.region.group(partition) else { return unserved(None) };
        let mut search = LeaderSearch::new(me, group.leadership(), until, self.other_voters(partition));
        let mut last_tried = None;
        while let Some(next) = search.next_node(hint).await {
            let tried = if next == me {
                call.serve(&self.region, until).await.map_err(|failure| self.next_hop(partition, failure))
            } else {
                last_tried = Some(next);
                self.forward_to_node(call, next, until).await
            };
            hint = match tried {
                Ok(answer) => return SearchResult::Finished(Ok(answer)),
                Err(NextHop::Node(hint)) => hint,
                Err(NextHop::Region(region)) if region != *self.region.name() => return SearchResult::Region(region),
                // The home's next epoch is about to begin in this region.
                Err(NextHop::Region(_)) => None,
                Err(NextHop::Fail(failure, named)) => {
                    return SearchResult::Finished(Err(self.call_error(partition, failure, named)));
                }
            };
            if clock::monotonic() >= until {
                break;
            }
            // The leader of this region may have handed the home over.
            if hint.is_none() && self.region.global().is_some() {
                tokio::time::sleep(REROUTE_PAUSE).await;
                return SearchResult::NoLeader;
            }
        }
        unserved(last_tried)
    }

    /// Asks the leader of this region, if it may know the answer although another region acts.
    async fn try_local_leader<C: Call>(&self, call: &C, until: Monotonic) -> Result<C::Answer, NextHop> {
        match call.reserve().and_then(|reserve| self.region.keys().local_leader_hint(reserve)) {
            Some(leader) => self.forward_to_node(call, leader, until).await,
            None => Err(NextHop::Node(None)),
        }
    }

    /// Forwards a call to another node of this region.
    async fn forward_to_node<C: Call>(
        &self,
        call: &C,
        node_id: NodeId,
        until: Monotonic,
    ) -> Result<C::Answer, NextHop> {
        let begun = clock::monotonic();
        let leadership = self.region.group(call.subject().partition(&self.region)).map(Group::leadership);
        let mut successor = None;
        let in_vain = async { successor = Some(wait_for_successor(leadership, node_id).await) };
        let answer = self.send(call, node_id, until, in_vain).await;
        let answer = answer.map_err(|why| match hop_after_error(why, node_id, C::REPEATABLE) {
            NextHop::Fail(failure, named) => NextHop::Fail(failure, successor.or(named)),
            other @ (NextHop::Node(_) | NextHop::Region(_)) => other,
        })?;
        read_answer(call, node_id, answer, begun)
    }

    /// Sends a call to a node of any region, and counts it.
    async fn send<C: Call>(
        &self,
        call: &C,
        node_id: NodeId,
        until: Monotonic,
        in_vain: impl Future<Output = ()>,
    ) -> Result<ForwardAnswer, ForwardError> {
        let begun = clock::monotonic();
        let span = Span::child("forward", SpanKind::Client).map(|span| span.with("holdfast.peer", node_id.to_string()));
        let mut message = call.to_message();
        if let Some(call) = &mut message.call
            && let Some(context) = traces::context_below(span.as_ref())
        {
            call.traceparent = context.to_string();
        }
        let answer = self.streams.forward(node_id, message, call.approximate_bytes(), until, in_vain).await;
        call_metrics::count_sent(begun, span, &answer);
        answer
    }
}

/// Serves a call that another node has forwarded. Never forwards it again.
///
/// # Errors
/// If there is no outcome. The failure says whether that is definite.
pub(crate) async fn serve_forwarded<C: Call>(
    region: &Region,
    call: &C,
    until: Monotonic,
) -> Result<C::Answer, CallError> {
    let begun = clock::monotonic();
    let span = Span::child("serve", SpanKind::Server);
    let serving = pin!(call.serve(region, until));
    let served = trace::scope(traces::context_below(span.as_ref()), serving).await;
    call_metrics::count_received(begun, span, &served);
    served.map_err(|failure| with_leader_hint(region, call.subject().partition(region), failure, None))
}

/// Adds the node to ask next to a failure.
fn with_leader_hint(region: &Region, partition: PartitionId, failure: Failure, named: Option<NodeId>) -> CallError {
    let leader = named.or_else(|| region.group(partition).and_then(|group| group.leader().leader));
    let leader = leader.filter(|leader| *leader != region.node_id());
    CallError {
        failure: with_missing_majority(region, failure),
        leader: leader.map(|leader| region.leader_node(leader)),
    }
}

/// Names the majority that this node lacks. The step at which a call fails without one is only a symptom.
fn with_missing_majority(region: &Region, failure: Failure) -> Failure {
    if let Failure::Unavailable { certainty, cause } = &failure
        && !matches!(cause, Cause::Stopped { .. })
        && let Some(missing) = region.health().missing_majority()
    {
        let cause = Cause::other(format!("{missing}; {cause}"), cause.retry_after());
        return Failure::Unavailable { certainty: *certainty, cause };
    }
    failure
}

/// The failure of a call that reached no node which serves the partition. Nothing was done.
fn no_leader_reached(partition: PartitionId, last_tried: Option<NodeId>) -> Failure {
    let reason = match last_tried {
        Some(node_id) => {
            format!("no node that this one reaches serves partition {partition}; the last one tried was node {node_id}")
        }
        None => format!("partition {partition} has no known leader: check that a majority of its voters is running"),
    };
    Cause::other(reason, RETRY_AFTER).definite()
}

fn hop_after_error(why: ForwardError, node_id: NodeId, repeatable: bool) -> NextHop {
    match why {
        ForwardError::NotSent => NextHop::Node(None),
        ForwardError::Full => NextHop::Fail(Failure::Overloaded { retry_after: RETRY_AFTER }, Some(node_id)),
        ForwardError::Lost if repeatable => NextHop::Node(None),
        ForwardError::Lost => NextHop::Fail(outcome_unknown(node_id), Some(node_id)),
    }
}

/// The failure of a call that was sent and not answered: its outcome is unknown.
fn outcome_unknown(node_id: NodeId) -> Failure {
    let reason = format!("node {node_id}, which leads the key's partition, did not respond: retry with the same key");
    Cause::other(reason, RETRY_AFTER).indefinite()
}

/// Reads the answer of another node.
fn read_answer<C: Call>(
    call: &C,
    node_id: NodeId,
    answer: ForwardAnswer,
    sent: Monotonic,
) -> Result<C::Answer, NextHop> {
    if let Some(not_leader) = answer.not_leader {
        return Err(NextHop::Node(nonzero_id(not_leader.leader_node_id)));
    }
    if let Ok(region) = RegionName::parse(&answer.acting_region) {
        return Err(NextHop::Region(region));
    }
    if let Some(method) = answer.other_method {
        let method = FingerprintMethod { version: method.version, selection: method.selection };
        return Err(NextHop::Fail(Failure::OtherMethod(method), Some(node_id)));
    }
    if let Some(v1::session_answer::Answer::Failure(failure)) =
        answer.answer.as_ref().and_then(|one| one.answer.as_ref())
    {
        let named = nonzero_id(failure.leader).unwrap_or(node_id);
        return Err(NextHop::Fail(failure_from(failure), Some(named)));
    }
    let mut answer = C::parse_answer(answer).ok_or_else(|| {
        tracing::error!(node_id, "a node's response does not match the call: check that both run the same version");
        NextHop::Fail(outcome_unknown(node_id), Some(node_id))
    })?;
    call.rebase_durations(&mut answer, sent);
    Ok(answer)
}

/// A failure of another node, with its original code and message.
fn failure_from(failure: &v1::Failure) -> Failure {
    let v1::Failure { code, message, definite, retry_after_ms, .. } = failure;
    Failure::FromLeader {
        code: code.clone(),
        message: message.clone(),
        certainty: if *definite { Certainty::Definite } else { Certainty::Indefinite },
        retry_after: (*retry_after_ms > 0).then(|| Duration::from_millis(u64::from(*retry_after_ms))),
    }
}
