//! Forwards calls to other regions. Any node there names the leader of the partition, which is the hint for the next
//! call.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use holdfast_client::proto::v1::session_answer::Answer;

use super::call::Call;
use super::key_response::epoch_mut;
use super::{NextHop, Router, hop_after_error, read_answer};
use crate::base::clock::{self, Monotonic};
use crate::base::ids::{PartitionId, RegionName};
use crate::base::peer_proto::v1::ForwardAnswer;
use crate::region::failure::{CallError, Cause};

/// Pause after no node of a region has replied. The region may be lost, and another may take over.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// How long calls that do not depend on a region skip it after none of its nodes has replied.
const UNREACHABLE_PERIOD: Duration = Duration::from_secs(10);

/// Why a region that responds has not served a call.
enum Declined {
    /// None of the nodes that respond leads the partition.
    NoLeader,
    /// A node names this region, to which the call does not follow.
    Names(RegionName),
}

/// When no node of a region replied to the last call for a partition.
#[derive(Default)]
pub(super) struct SilentRegions(Mutex<HashMap<(RegionName, PartitionId), Monotonic>>);

impl SilentRegions {
    /// Whether no node of a region has replied recently.
    pub(super) fn is_unreachable(&self, region: &RegionName, partition: PartitionId) -> bool {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.get(&(region.clone(), partition)).is_some_and(|at| clock::monotonic().since(*at) < UNREACHABLE_PERIOD)
    }

    fn set(&self, region: &RegionName, partition: PartitionId, is_silent: bool) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match is_silent {
            true => known.insert((region.clone(), partition), clock::monotonic()),
            false => known.remove(&(region.clone(), partition)),
        };
    }
}

/// Removes log position and leader from another region's answer. Callers get those of this region only.
fn without_location(mut answer: ForwardAnswer) -> ForwardAnswer {
    match answer.answer.as_mut().and_then(|answer| answer.answer.as_mut()) {
        Some(Answer::Failure(failure)) => failure.leader = 0,
        Some(response) => {
            if let Some(epoch) = epoch_mut(response) {
                (epoch.position, epoch.leader) = (0, 0);
            }
        }
        None => {}
    }
    answer
}

impl Router {
    /// Asks the nodes of a region, starting with the last known leader. Returns `None`, after a pause, if none of them
    /// served the call. Nothing was done then.
    ///
    /// The home of a registered key may have been a guess, so the call follows a region that names a third one.
    pub(super) async fn forward_to_region<C: Call>(
        &self,
        call: &C,
        partition: PartitionId,
        region: &RegionName,
        until: Monotonic,
    ) -> Option<Result<C::Answer, CallError>> {
        let mut asked = vec![self.region.name().clone()];
        let mut region = region.clone();
        loop {
            asked.push(region.clone());
            let may_follow = |named: &RegionName| {
                !asked.contains(named) && self.region.may_register_in(call.subject().key(), partition, named)
            };
            match self.ask_region(call, partition, &region, may_follow, until).await {
                ControlFlow::Break(answered) => return answered,
                ControlFlow::Continue(named) => region = named,
            }
        }
    }

    /// The same for one region. Continues with the region that a node names, if `may_follow` accepts it.
    async fn ask_region<C: Call>(
        &self,
        call: &C,
        partition: PartitionId,
        region: &RegionName,
        may_follow: impl Fn(&RegionName) -> bool,
        until: Monotonic,
    ) -> ControlFlow<Option<Result<C::Answer, CallError>>, RegionName> {
        let mut left = self.region.region_members(partition, region);
        let hints = &self.peers.leader_hints;
        let mut next = hints.get(region, partition).or_else(|| left.first().copied());
        let mut is_silent = !left.is_empty();
        let mut declined = None;
        while let Some(node_id) = next {
            left.retain(|other| *other != node_id);
            let begun = clock::monotonic();
            let answer = self.send(call, node_id, until, std::future::pending()).await;
            is_silent &= answer.is_err();
            if answer.is_ok() {
                declined.get_or_insert(Declined::NoLeader);
            }
            let tried = answer
                .map_err(|why| hop_after_error(why, node_id, C::REPEATABLE))
                .and_then(|answer| read_answer(call, node_id, without_location(answer), begun));
            next = match tried {
                Ok(answer) => {
                    hints.set(region, partition, Some(node_id));
                    self.silent_regions.set(region, partition, false);
                    return ControlFlow::Break(Some(Ok(answer)));
                }
                Err(NextHop::Fail(failure, named)) => {
                    return ControlFlow::Break(Some(Err(self.call_error(partition, failure, named))));
                }
                Err(NextHop::Region(named)) if may_follow(&named) => return ControlFlow::Continue(named),
                // A named node is asked once. If it does not lead either, the remaining nodes are asked.
                Err(NextHop::Node(Some(hint))) if left.contains(&hint) => Some(hint),
                Err(NextHop::Node(_)) => left.first().copied(),
                Err(NextHop::Region(named)) => {
                    declined = Some(Declined::Names(named));
                    left.first().copied()
                }
            };
        }
        hints.set(region, partition, None);
        self.silent_regions.set(region, partition, is_silent);
        let pause = RETRY_PAUSE.min(until.since(clock::monotonic()));
        if pause < RETRY_PAUSE {
            let outlook = match self.region.health().missing_majority() {
                Some(_) => "another region can take over only with a majority",
                None => self.region.cluster_config().failover.outlook(),
            };
            let reason = match declined {
                None => format!("region {region} serves the key, but none of its nodes responds: {outlook}"),
                Some(Declined::NoLeader) => {
                    format!("region {region} serves the key, but no node that responds leads its partition: retry")
                }
                Some(Declined::Names(named)) if named == *region => {
                    format!("region {region} serves the key, and is beginning a new epoch of its home: retry")
                }
                Some(Declined::Names(named)) => {
                    format!("the regions do not agree yet on who serves the key ({region} names {named}): retry")
                }
            };
            let failure = Cause::other(reason, super::RETRY_AFTER).definite();
            return ControlFlow::Break(Some(Err(self.call_error(partition, failure, None))));
        }
        tokio::time::sleep(pause).await;
        ControlFlow::Break(None)
    }
}
