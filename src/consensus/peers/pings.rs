//! Times an empty call to each node of the region, on every beat. The periodic queries are too rare to show within seconds
//! that a node is slow, and only leaders send entries: no node would time one that leads every group.

use std::collections::VecDeque;
use std::sync::PoisonError;
use std::time::Duration;

use tokio::time::timeout;

use super::Peers;
use crate::base::clock;
use crate::base::peer_proto::v1::HelloRequest;

/// The pings of which the median is taken: those of two seconds. One pause of a process does not show in it.
const SAMPLES: usize = 8;
/// A node that takes longer is not slow but silent, and elections replace it.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The durations of the last pings of one peer, the newest first.
#[derive(Debug, Default)]
pub(super) struct PingTimes(VecDeque<Duration>);

impl PingTimes {
    /// `None`: the ping has failed. What was measured before may be of another process.
    fn record(&mut self, took: Option<Duration>) {
        self.0.truncate(if took.is_some() { SAMPLES - 1 } else { 0 });
        took.into_iter().for_each(|took| self.0.push_front(took));
    }

    /// The time that half of the last pings have taken at least. Missing ones count as fast.
    fn usual(&self) -> Duration {
        let mut times = Vec::from_iter(self.0.iter().copied());
        times.sort_unstable();
        times.into_iter().nth_back(SAMPLES / 2 - 1).unwrap_or_default()
    }
}

impl Peers {
    /// Pings a peer once, and records how long that took.
    pub(crate) async fn ping(&self, node_id: u64) {
        let Some(mut client) = self.client(node_id) else { return };
        let sent = clock::monotonic();
        let reply = timeout(TIMEOUT, client.hello(HelloRequest { base: None, is_ping: true })).await;
        let took = matches!(reply, Ok(Ok(_))).then(|| clock::monotonic().since(sent));
        if let Some(peer) = self.states.write().unwrap_or_else(PoisonError::into_inner).get_mut(&node_id) {
            peer.pings.record(took);
        }
    }

    /// How long the pings of a peer have usually taken of late, with the waits for a processor on both sides.
    pub(crate) fn usual_ping(&self, node_id: u64) -> Duration {
        self.read_peer(node_id, |peer| Some(peer.pings.usual())).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usual_ms(pings_ms: impl IntoIterator<Item = Option<u64>>) -> u128 {
        let mut times = PingTimes::default();
        pings_ms.into_iter().for_each(|ms| times.record(ms.map(Duration::from_millis)));
        times.usual().as_millis()
    }

    #[test]
    fn half_of_the_last_pings_make_the_usual_time() {
        assert_eq!(usual_ms([900, 900, 900].map(Some)), 0);
        assert_eq!(usual_ms([1, 1, 1, 1, 1, 1, 1, 150, 150, 150].map(Some)), 1);
        assert_eq!(usual_ms([1, 1, 1, 1, 1, 1, 150, 150, 150, 150].map(Some)), 150);
        assert_eq!(usual_ms([0, 140, 90, 40, 0, 140, 90, 40].map(Some)), 90, "it runs for 20 ms of every 200");
        assert_eq!(usual_ms([Some(150); 8].into_iter().chain([None])), 0);
    }
}
