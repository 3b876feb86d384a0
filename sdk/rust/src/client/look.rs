//! Finds out whether a node can be heard at an address. A failed call does not show that: its connection may be the
//! only thing that broke. So a *look* asks for the topology on new connections, and all callers share it.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;

use super::Client;
use super::clock::Moment;
use super::node::Node;
use super::verdict::Finding;

/// So many connections have to fail before a look ends early. Behind a balancer, a new one may reach the dead node again.
const CONNECTIONS: usize = 8;
/// A look lasts for this many waits, which add up to the time limit of a send. They are counted, and not measured, so a
/// pause of this process takes one wait from the look, and not all of its time.
const WAITS: u32 = 12;
/// The pause after a failed connection is this part of a wait. A proxy may be restarting, or limiting a rate.
const PAUSES_PER_WAIT: u32 = 8;

/// When anything last came from a node at an address, on any connection. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct Heard(Arc<Mutex<Option<Moment>>>);

/// The looks at one address.
#[derive(Debug, Default)]
pub(super) struct Looks(Mutex<LookState>);

#[derive(Debug, Default)]
struct LookState {
    running: Option<watch::Receiver<Option<EndedLook>>>,
    /// A failing call may end after the running look. Without a renewal, it would get a finding that is seconds old.
    needs_renewal: bool,
    last: Option<EndedLook>,
}

#[derive(Clone, Copy, Debug)]
struct Plan {
    connections: usize,
    limit: Duration,
    /// It may be a balancer, so each wait adds a connection while the others hang. At several addresses, those
    /// handshakes would keep busy nodes from recovering.
    is_only_address: bool,
}

#[derive(Clone, Copy, Debug)]
struct EndedLook {
    finding: Finding,
    began: Moment,
    ended: Moment,
}

impl Heard {
    pub(super) fn record(&self, at: Moment) {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *last = (*last).max(Some(at));
    }

    pub(super) fn at(&self) -> Option<Moment> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Looks {
    fn state(&self) -> MutexGuard<'_, LookState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EndedLook {
    /// Whether it has found an outage, and nothing has contradicted that.
    fn shows_outage(self, heard_at: Option<Moment>) -> bool {
        match self.finding {
            Finding::Refused | Finding::Silent => heard_at < Some(self.began),
            Finding::Unhealthy => true,
            Finding::Unknown | Finding::Healthy => false,
        }
    }

    /// An outage stands for as long again as it took to find. Otherwise each request would wait for a look of its own.
    /// A pause of the process can stretch a look, so it stands for `limit` at most.
    fn stands(self, heard_at: Option<Moment>, now: Moment, limit: Duration) -> bool {
        self.shows_outage(heard_at) && now.since(self.ended) < self.ended.since(self.began).min(limit)
    }

    /// Whether it began before it was needed, and a node has been heard since. Its connection may have hung from a time
    /// before the store returned.
    fn is_outdated(self, heard_at: Option<Moment>, needed_at: Moment) -> bool {
        self.finding <= Finding::Silent && self.began < needed_at && !self.shows_outage(heard_at)
    }
}

impl Client {
    /// Returns a finding that stands, and renews it in the background. Without one, waits for a look.
    pub(super) async fn finding(&self, node: &Arc<Node>) -> Finding {
        let (needed_at, limit) = (Moment::now(), self.0.settings.send_limit());
        loop {
            let last = node.looks.state().last;
            let mut running = self.start_look(node);
            if let Some(standing) = last.filter(|last| last.stands(node.heard.at(), Moment::now(), limit)) {
                return standing.finding;
            }
            match running.wait_for(Option::is_some).await.ok().and_then(|ended| *ended) {
                Some(ended) if ended.is_outdated(node.heard.at(), needed_at) => {}
                ended => return ended.map_or(Finding::Unknown, |ended| ended.finding),
            }
        }
    }

    /// Starts a look whose finding a failing call may need. An address that has answered one is left alone for a time
    /// limit, because handshakes would slow a busy node further.
    pub(super) fn look_early(&self, node: &Arc<Node>) {
        let (last, heard_at) = (node.looks.state().last, node.heard.at());
        let has_answered = last.is_some_and(|last| !last.shows_outage(heard_at) && self.is_recent(last));
        if !has_answered {
            let is_running = node.looks.state().running.is_some();
            self.start_look(node);
            node.looks.state().needs_renewal |= is_running;
        }
    }

    fn is_recent(&self, look: EndedLook) -> bool {
        Moment::now().since(look.ended) < self.0.settings.send_limit()
    }

    fn start_look(&self, node: &Arc<Node>) -> watch::Receiver<Option<EndedLook>> {
        let mut state = node.looks.state();
        if let Some(running) = &state.running {
            return running.clone();
        }
        let is_renewal = state.last.is_some_and(|last| last.shows_outage(node.heard.at()) && self.is_recent(last));
        let (found, running) = watch::channel(None);
        state.running = Some(running.clone());
        drop(state);
        let connections = if is_renewal { 1 } else { CONNECTIONS };
        let plan = Plan {
            connections,
            limit: self.0.settings.send_limit(),
            is_only_address: !self.0.view().has_several_nodes(),
        };
        self.spawn_upkeep(look_and_renew(Arc::clone(node), found, plan));
        running
    }
}

async fn look_and_renew(node: Arc<Node>, mut found: watch::Sender<Option<EndedLook>>, mut plan: Plan) {
    loop {
        let began = Moment::now();
        let finding = look(|| node.greet(plan.limit), plan).await;
        let last = EndedLook { finding, began, ended: Moment::now() };
        let mut state = node.looks.state();
        let renews = state.needs_renewal && last.shows_outage(node.heard.at());
        let (next, running) = watch::channel(None);
        *state = LookState { running: renews.then_some(running), needs_renewal: false, last: Some(last) };
        drop(state);
        std::mem::replace(&mut found, next).send_replace(Some(last));
        if !renews {
            return;
        }
        plan.connections = 1;
    }
}

/// Opens one connection after the other, until a node answers that can serve calls, or `connections` have all ended.
async fn look<F: Future<Output = Finding>>(greet: impl Fn() -> F, plan: Plan) -> Finding {
    let Plan { connections, limit, is_only_address } = plan;
    let wait = limit / WAITS;
    let mut open = FuturesUnordered::from_iter([greet()]);
    let (mut best, mut opened, mut waits) = (Finding::Refused, 1, 0);
    let mut timer = pin!(tokio::time::sleep(wait));
    loop {
        match select(open.next(), timer.as_mut()).await {
            Either::Left((None, _)) => return best,
            Either::Left((Some(Finding::Healthy), _)) => return Finding::Healthy,
            Either::Left((Some(found), _)) => {
                best = best.max(found);
                if !open.is_empty() || opened >= connections {
                    continue;
                }
                if found != Finding::Unhealthy {
                    tokio::time::sleep(wait / PAUSES_PER_WAIT).await;
                }
            }
            Either::Right(_) if waits + 1 == WAITS => return best.max(Finding::Silent),
            Either::Right(_) => waits += 1,
        }
        if open.is_empty() || is_only_address {
            open.push(greet());
            opened += 1;
        }
        timer.set(tokio::time::sleep(wait));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::Instant;

    use super::Finding::{Healthy, Refused, Silent, Unhealthy, Unknown};
    use super::*;

    const NEVER: u64 = 99_000;

    /// The finding, the connections and the milliseconds of a look through a balancer that takes these ways in turn.
    #[expect(clippy::disallowed_methods, reason = "only the clock of the runtime can be paused")]
    async fn look_through(ways: &[(Finding, u64)], is_only_address: bool) -> (Finding, usize, u128) {
        let (began, opened) = (Instant::now(), Cell::new(0));
        let greet = || async {
            let (found, after_ms) = ways[opened.replace(opened.get() + 1) % ways.len()];
            tokio::time::sleep(Duration::from_millis(after_ms)).await;
            found
        };
        let plan = Plan { connections: CONNECTIONS, limit: Duration::from_millis(2_400), is_only_address };
        (look(greet, plan).await, opened.get(), began.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn a_look_tries_further_connections_until_a_node_can_serve() {
        for (name, ways, expected) in [
            ("a healthy node", &[(Healthy, 5)][..], (Healthy, 1, 5)),
            ("a dead node", &[(Refused, 0)], (Refused, 8, 175)),
            ("a proxy that restarts", &[(Refused, 0), (Silent, 0)], (Silent, 8, 175)),
            ("a frozen node", &[(Silent, NEVER)], (Silent, 12, 2_400)),
            ("two silent ways", &[(Silent, NEVER), (Silent, NEVER), (Healthy, 5)], (Healthy, 3, 405)),
            ("a way to a node that is cut off", &[(Unhealthy, 5), (Healthy, 5)], (Healthy, 2, 10)),
            ("no majority", &[(Silent, 0), (Unhealthy, 5)], (Unhealthy, 8, 120)),
            ("a file is free now and then", &[(Silent, 0), (Unknown, 0)], (Unknown, 8, 175)),
        ] {
            assert_eq!(look_through(ways, true).await, expected, "{name}");
        }
        assert_eq!(look_through(&[(Silent, NEVER)], false).await, (Silent, 1, 2_400), "one of several frozen nodes");
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_of_the_process_does_not_end_a_look() {
        let pause = async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            tokio::time::advance(Duration::from_secs(10)).await;
        };
        let (found, ()) =
            futures_util::future::join(look_through(&[(Silent, 2_400), (Healthy, 5)], false), pause).await;
        assert_eq!(found.0, Healthy);
    }

    #[test]
    fn silence_stands_for_as_long_as_it_took_unless_a_node_is_heard() {
        let at = |ms| Moment::at(Duration::from_millis(ms));
        let limit = Duration::from_secs(5);
        let look = |finding| EndedLook { finding, began: at(1_000), ended: at(4_000) };
        assert!(look(Silent).stands(Some(at(999)), at(6_999), limit));
        assert!(!look(Silent).stands(None, at(7_000), limit));
        assert!(!look(Silent).stands(Some(at(2_000)), at(4_000), limit));
        assert!(look(Unhealthy).stands(Some(at(2_000)), at(4_000), limit));
        assert!(!look(Unknown).stands(None, at(4_000), limit));
        assert!(!look(Silent).stands(None, at(5_000), Duration::from_secs(1)), "a pause has stretched the look");
        assert!(look(Silent).is_outdated(Some(at(2_000)), at(3_000)));
        assert!(!look(Silent).is_outdated(Some(at(999)), at(3_000)));
        assert!(!look(Silent).is_outdated(Some(at(2_000)), at(1_000)), "the gate knows of that node");
    }
}
