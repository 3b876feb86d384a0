//! Watches a send: asks the nodes while it is late, and gives it up if another node can serve the call. `silence` and
//! `routing` decide. The late sends start the questions, so a client without any has no timer and sends nothing.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::call::Reach;
use super::clock::Moment;
use super::cluster_view::Picked;
use super::probes::PROBE_TIMEOUT;
use super::{Client, Inner};
use crate::proto::v1::session_call::Call;

/// How often a late send looks at the answers.
const CHECK_PERIOD: Duration = Duration::from_millis(50);

/// A send that may be given up before its time limit.
#[derive(Clone, Copy, Debug)]
pub(super) struct WatchedSend<'a> {
    pub(super) serial: u32,
    /// The nodes of the earlier sends.
    pub(super) tried: &'a [u32],
    pub(super) partition: Option<u16>,
    /// The partition's leader when the send began.
    pub(super) leader: Option<u64>,
    pub(super) sent: Moment,
    pub(super) late_after: Duration,
    pub(super) reach: Reach,
}

/// Where a late send of this call may move. The send that is given up may still arrive, even after later calls.
pub(super) fn reach_of_moves(call: &Call) -> Option<Reach> {
    match call {
        Call::End(_) | Call::Complete(_) | Call::Release(_) | Call::Lookup(_) | Call::Keep(_) => Some(Reach::AnyRegion),
        // Its key may be `local`. Two regions would both grant it, and report a conflict for a request that ran once.
        Call::Reserve(_) | Call::Withdraw(_) => Some(Reach::OwnRegion),
        // A late copy would replace a newer checkpoint or lease, or claim the key again. A second verdict is refused.
        Call::Checkpoint(_) | Call::Extend(_) | Call::Claim(_) | Call::Resolve(_) => None,
        // The gate asks each node itself.
        Call::Peek(_) => None,
    }
}

impl Client {
    /// Returns the result of the send, or as the error the node to which its call moves.
    pub(super) async fn watch_send<F: Future>(
        &self,
        send: Option<WatchedSend<'_>>,
        mut sending: Pin<&mut F>,
    ) -> Result<F::Output, Picked> {
        let Some(send) = send else { return Ok(sending.await) };
        let mut pause = send.late_after;
        loop {
            if let Ok(result) = tokio::time::timeout(pause, &mut sending).await {
                return Ok(result);
            }
            if let Some(destination) = self.check_late_send(&send) {
                return Err(destination);
            }
            pause = CHECK_PERIOD;
        }
    }

    fn check_late_send(&self, send: &WatchedSend<'_>) -> Option<Picked> {
        let now = Moment::now();
        let mut view = self.0.view();
        // A node that answers other calls is busy. Questions and copies would add to its load.
        if !view.was_silent(send.serial, send.sent, now) {
            return None;
        }
        let (due, destination) = (view.begin_questions(now), view.destination(send));
        if destination.is_some() {
            // Otherwise the next topology of a node whose disk hangs would draw the calls back to it.
            view.record_failure(send.serial);
        }
        drop(view);
        for picked in due {
            self.spawn_upkeep(ask(Arc::downgrade(&self.0), picked));
        }
        destination
    }
}

async fn ask(client: Weak<Inner>, picked: Picked) {
    let leaders = picked.node.question(PROBE_TIMEOUT).await.ok().map(|topology| topology.leaders);
    if let Some(client) = client.upgrade() {
        client.view().end_question(picked.serial, leaders, Moment::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::v1;

    /// Serials and node ids are equal, and the last address is an alias. The tests never yield, so nothing connects.
    const ADDRESSES: [&str; 4] = ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3", "127.0.0.1:4"];

    fn read_topology_of_node_1(client: &Client) {
        let nodes = (1..=3).zip(ADDRESSES).map(|(node_id, at)| v1::TopologyNode { node_id, address: at.into() });
        let topology =
            v1::TopologyResponse { partitions: 1, nodes: nodes.collect(), leaders: vec![1], ..Default::default() };
        client.0.view().apply_topology(topology, false, &client.0.settings);
    }

    #[tokio::test]
    async fn a_replaced_leader_draws_no_calls_back_until_another_node_names_it() {
        let client = Client::builder().nodes(ADDRESSES).connect_lazy().unwrap();
        read_topology_of_node_1(&client);
        let sent = Moment::now();
        let leader_after = |serial, named| {
            let mut view = client.0.view();
            view.end_question(serial, Some(vec![named]), sent);
            view.leader(Some(0))
        };
        assert_eq!(client.0.view().begin_questions(sent).len(), 4);
        for (serial, named) in [(2, 3), (3, 3), (1, 1), (4, 1)] {
            assert_eq!(leader_after(serial, named), Some(3), "after the answer of {serial}");
        }
        let send = WatchedSend {
            serial: 1,
            tried: &[],
            partition: Some(0),
            leader: Some(1),
            sent,
            late_after: Duration::ZERO,
            reach: Reach::OwnRegion,
        };
        assert_eq!(client.check_late_send(&send).unwrap().serial, 3);
        read_topology_of_node_1(&client);
        assert_eq!(client.0.view().leader(Some(0)), Some(3));
        assert_eq!(leader_after(2, 1), Some(1));
    }
}
