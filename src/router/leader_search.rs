//! Finds the node to ask next for a partition that this node does not serve: first the named leader, then the one of
//! the next election. Waits for changes of the leader, and ends at the call's deadline or after a few nodes.

use std::time::Duration;

use tokio::sync::watch;

use crate::base::clock::{self, Monotonic};
use crate::base::limits;
use crate::consensus::raft::{Leadership, NodeId};

/// How long to wait for a change of the leader before the last one is asked again. Doubles each time.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// How long a replaced leader has for its last answers. Without that time, every planned handover would end the calls in
/// flight as indefinite.
const LAST_ANSWERS: Duration = Duration::from_millis(400);

/// The search for the node that serves one call.
pub(super) struct LeaderSearch {
    me: NodeId,
    leadership: watch::Receiver<Leadership>,
    until: Monotonic,
    /// Other voters that may lead. Used if this node's group has stopped and no longer learns of elections.
    others: Vec<NodeId>,
    tried: Vec<NodeId>,
    tries: u32,
    pause: Duration,
}

impl LeaderSearch {
    /// Starts the search for a call that this node does not serve. `others` are the other voters of a group that has
    /// stopped on this node.
    pub(super) fn new(
        me: NodeId,
        leadership: watch::Receiver<Leadership>,
        until: Monotonic,
        others: Option<Vec<NodeId>>,
    ) -> Self {
        let stopped = others.is_some();
        let others = others.unwrap_or_default();
        // A stopped group is not asked again.
        let me = if stopped { NodeId::MAX } else { me };
        Self { me, leadership, until, others, tried: vec![me], tries: 0, pause: FIRST_PAUSE }
    }

    fn leader(&mut self) -> Option<NodeId> {
        let now = *self.leadership.borrow_and_update();
        if now.leads { Some(self.me) } else { now.leader }
    }

    /// The next node to ask, which can be this one. `hint` is the leader that the last node named. `None` if the search
    /// has ended.
    pub(super) async fn next_node(&mut self, mut hint: Option<NodeId>) -> Option<NodeId> {
        self.tries = self.tries.saturating_add(1);
        if self.tries > limits::MAX_FORWARDS {
            return None;
        }
        loop {
            let leader = self.leader();
            let candidates = hint.take().into_iter().chain(leader).chain(self.others.iter().copied());
            let next = candidates.filter(|node| *node != NodeId::MAX).find(|node| !self.tried.contains(node));
            if let Some(next) = next {
                self.tried.push(next);
                return Some(next);
            }
            let left = self.until.since(clock::monotonic());
            if left.is_zero() {
                return None;
            }
            let wait = match leader {
                None if self.others.is_empty() => left,
                None | Some(_) => self.pause.min(left),
            };
            self.pause = self.pause.saturating_mul(2).min(LONGEST_PAUSE);
            if let Ok(Err(_)) = tokio::time::timeout(wait, self.leadership.changed()).await {
                return None;
            }
            self.tried.clear();
        }
    }
}

/// Waits until another node has replaced the one that a call was sent to, and returns that node. A frozen leader keeps its
/// connections open, so the call would otherwise wait for its deadline while the partition is served again.
pub(super) async fn wait_for_successor(leadership: Option<watch::Receiver<Leadership>>, asked: NodeId) -> NodeId {
    if let Some(mut leadership) = leadership {
        // Only a later leader counts: the call may follow a hint that is newer than what this node knows.
        let then = *leadership.borrow();
        let successor = |now: &Leadership| {
            now.leader.filter(|leader| *leader != asked && (now.term, now.leader) > (then.term, then.leader))
        };
        while leadership.wait_for(|now| successor(now).is_some()).await.is_ok() {
            tokio::time::sleep(LAST_ANSWERS).await;
            if let Some(leader) = successor(&leadership.borrow()) {
                return leader;
            }
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader(term: u64, leader: Option<NodeId>) -> Leadership {
        Leadership { term, leader, leads: leader == Some(1), ..Leadership::default() }
    }

    fn soon() -> Monotonic {
        clock::monotonic().plus(Duration::from_secs(10))
    }

    #[tokio::test]
    async fn the_leader_is_tried_then_the_node_that_it_names_then_it_waits() {
        let (sender, leadership) = watch::channel(leader(1, Some(2)));
        let mut search = LeaderSearch::new(1, leadership, soon(), None);
        assert_eq!(search.next_node(Some(2)).await, Some(2));
        assert_eq!(search.next_node(Some(3)).await, Some(3));
        // The two nodes name each other. Neither is asked again before the leader changes or a pause has passed.
        let begun = clock::monotonic();
        assert_eq!(search.next_node(Some(2)).await, Some(2));
        assert!(clock::monotonic().since(begun) >= FIRST_PAUSE);
        sender.send_replace(leader(2, Some(1)));
        assert_eq!(search.next_node(None).await, Some(1), "this node leads now");
    }

    #[tokio::test]
    async fn an_election_is_waited_for_and_wakes_at_once() {
        let (sender, leadership) = watch::channel(leader(1, None));
        let mut search = LeaderSearch::new(1, leadership, soon(), None);
        let ((), next) = tokio::join!(
            async {
                tokio::task::yield_now().await;
                sender.send_replace(leader(2, None));
                tokio::task::yield_now().await;
                sender.send_replace(leader(2, Some(3)));
            },
            search.next_node(None)
        );
        assert_eq!(next, Some(3));
    }

    #[tokio::test]
    async fn the_deadline_ends_the_search() {
        let (_sender, leadership) = watch::channel(leader(1, None));
        let until = clock::monotonic().plus(Duration::from_millis(30));
        assert_eq!(LeaderSearch::new(1, leadership, until, None).next_node(None).await, None);
    }

    #[tokio::test]
    async fn the_number_of_tries_is_bounded() {
        let (_sender, leadership) = watch::channel(leader(1, Some(2)));
        let mut search = LeaderSearch::new(1, leadership, soon(), None);
        search.pause = Duration::ZERO;
        let mut count = 0;
        for named in 2.. {
            match search.next_node(Some(named)).await {
                Some(_) => count += 1,
                None => break,
            }
        }
        assert_eq!(count, limits::MAX_FORWARDS);
    }

    #[tokio::test]
    async fn other_voters_are_tried_if_the_group_has_stopped_here() {
        let (_sender, leadership) = watch::channel(leader(1, Some(1)));
        let mut search = LeaderSearch::new(1, leadership, soon(), Some(vec![2, 3]));
        assert_eq!(search.next_node(None).await, Some(2), "this node is skipped, because its group has stopped");
        assert_eq!(search.next_node(None).await, Some(3));
        assert_eq!(search.next_node(Some(2)).await, Some(2), "after a pause");
    }
}
