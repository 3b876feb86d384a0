//! A workload: clients that work on many keys concurrently, and record every call in the history.
//!
//! Each worker has its own random sequence, so a seed repeats the workload as far as the store responds in the same
//! way. Workers behave like services: they resend with the same nonce after a lost response, sometimes start a new
//! attempt instead, exceed leases, give up, compete for keys, and use a key for another request by mistake.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use holdfast_client::proto::v1 as api;
use rand::RngExt as _;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::call_error::CallError;
use crate::checker::multi_region::LatestEpochs;
use crate::client::Client;
use crate::clock;
use crate::history::{Call, Checkpoint, History, KeyId, Nonce, OnLapse, Op, OperationOutcome, Request};
use crate::invocation::{Grant, OperationRequest, OperationResult, invoke};
use crate::payload;
use crate::rng::SeededRng;

/// How long a worker waits for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);
/// Like [`RESPONSE_TIMEOUT`], if there are other nodes to call.
const RESPONSE_TIMEOUT_AMONG_NODES: Duration = Duration::from_secs(3);
/// Maximum pause of a worker between two keys, in microseconds.
const PAUSE_BETWEEN_KEYS_US: u64 = 2_000;
/// Like [`PAUSE_BETWEEN_KEYS_US`], if three nodes share the machine with the workload, which must not delay elections.
const PAUSE_BETWEEN_KEYS_AMONG_NODES_US: u64 = 20_000;
/// Pause after a call without a response, unless the nodes change earlier.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(20);
/// Like [`PAUSE_AFTER_FAILURE`], as a maximum, if an election may be in progress.
const PAUSE_AFTER_FAILURE_AMONG_NODES_MS: u64 = 200;
/// Workers compete for this many of the newest keys.
const RECENT: usize = 64;
const LONG_LEASE_MS: u32 = 30_000;
const SHORT_LEASE_MS: u32 = 200;
/// Sizes of bodies in bytes, each with its weight.
const BODIES: &[(usize, u32)] =
    &[(0, 8), (1, 4), (180, 50), (3_000, 20), (16 * 1024, 12), (64 * 1024, 4), (256 * 1024, 2)];

/// The nodes that clients use. If there is only one node, its number changes with each process. A node of a region
/// keeps its number, and may be down.
pub type Target = Vec<(u64, SocketAddr)>;

/// What the workload knows of a key.
#[derive(Clone, Copy, Debug)]
struct KeyInfo {
    lease_ms: u32,
    /// The highest log position in any response about it.
    position: Option<u64>,
}

/// State that all workers share.
pub struct Workload {
    target: watch::Receiver<Target>,
    ended: watch::Receiver<bool>,
    on_lapse: OnLapse,
    /// Whether each Reserve says `repeatable`. A workload that expects held keys sets no option.
    pub(crate) is_repeatable: AtomicBool,
    /// The nodes are in several regions, each with log positions of its own.
    has_several_regions: bool,
    seed: u64,
    history: Mutex<History>,
    /// Indexed by [`KeyId`].
    keys: Mutex<Vec<KeyInfo>>,
    /// Failures that a correct node never returns here.
    unexpected_failures: Mutex<Vec<(KeyId, String)>>,
    /// Why calls got no response, with the number of each.
    unanswered: Mutex<BTreeMap<String, usize>>,
    /// Number of calls that were refused because their key was in doubt.
    in_doubt: AtomicUsize,
    /// Number of responses that came from an earlier epoch than their caller knew. The history has them as refused.
    outdated: AtomicUsize,
    epochs: Mutex<LatestEpochs>,
    numbers: AtomicU64,
}

/// One client.
pub struct Worker {
    workload: Arc<Workload>,
    random: SeededRng,
    over_http: bool,
    clients: BTreeMap<u64, Client>,
    /// The node that it uses until there is a reason to change.
    node: Option<u64>,
    /// It uses only this node.
    is_pinned: bool,
}

impl Workload {
    pub fn new(
        seed: u64,
        on_lapse: OnLapse,
        target: watch::Receiver<Target>,
        over: watch::Receiver<bool>,
        is_apart: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            target,
            ended: over,
            on_lapse,
            is_repeatable: (on_lapse == OnLapse::Regrant).into(),
            has_several_regions: is_apart,
            seed,
            history: Mutex::default(),
            keys: Mutex::default(),
            unexpected_failures: Mutex::default(),
            unanswered: Mutex::default(),
            in_doubt: AtomicUsize::new(0),
            outdated: AtomicUsize::new(0),
            epochs: Mutex::default(),
            numbers: AtomicU64::new(1),
        })
    }

    /// Records that the process of an only node has ended: no call to it takes effect later. Not for a node of a
    /// region, where others may still commit what it has sent.
    pub fn record_process_end(&self) {
        self.history.lock().unwrap_or_else(PoisonError::into_inner).deaths_ns.push(clock::now_ns());
    }

    /// Adds the operations on the nodes to the history, for reports.
    pub fn add_events(&self, events: &[(u64, String)]) {
        self.history.lock().unwrap_or_else(PoisonError::into_inner).events.extend_from_slice(events);
    }

    /// Reads the history so far.
    pub fn with_history<T>(&self, look: impl FnOnce(&History) -> T) -> T {
        look(&self.history.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Removes and returns the history so far.
    pub fn take_history(&self) -> History {
        std::mem::take(&mut *self.history.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The first failures that a correct node never returns here, each with its key.
    pub fn unexpected_failures(&self) -> Vec<(KeyId, String)> {
        self.unexpected_failures.lock().unwrap_or_else(PoisonError::into_inner).iter().take(5).cloned().collect()
    }

    fn record_unexpected_failure(&self, key: KeyId, what: String) {
        self.unexpected_failures.lock().unwrap_or_else(PoisonError::into_inner).push((key, what));
    }

    /// Number of calls that were refused because their key was in doubt.
    pub fn in_doubt(&self) -> usize {
        self.in_doubt.load(Ordering::Relaxed)
    }

    /// Number of responses that the history has as refused, because they came from an earlier epoch.
    pub fn outdated(&self) -> usize {
        self.outdated.load(Ordering::Relaxed)
    }

    /// Why calls got no response, with the number of each, the most frequent first.
    pub fn unanswered(&self) -> Vec<(String, usize)> {
        let all = self.unanswered.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut all: Vec<_> = all.into_iter().collect();
        all.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        all
    }

    fn record_no_response(&self, why: String) -> OperationOutcome {
        *self.unanswered.lock().unwrap_or_else(PoisonError::into_inner).entry(why).or_default() += 1;
        OperationOutcome::Unknown
    }

    fn epochs(&self) -> MutexGuard<'_, LatestEpochs> {
        self.epochs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the nodes are in several regions.
    pub fn has_several_regions(&self) -> bool {
        self.has_several_regions
    }

    /// What the store does with a lapsed key.
    pub fn on_lapse(&self) -> OnLapse {
        self.on_lapse
    }

    /// Creates a worker. Its number selects its random sequence.
    pub fn worker(self: &Arc<Self>, number: u64) -> Worker {
        Worker {
            workload: Arc::clone(self),
            random: SeededRng::new(self.seed ^ number.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            over_http: number % 4 == 3,
            clients: BTreeMap::new(),
            node: None,
            is_pinned: false,
        }
    }

    fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    /// Whether there is more than one node.
    fn has_several_nodes(&self) -> bool {
        self.target.borrow().len() > 1
    }

    fn has_ended(&self) -> bool {
        *self.ended.borrow()
    }

    fn new_key(&self, lease_ms: u32) -> KeyId {
        let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        keys.push(KeyInfo { lease_ms, position: None });
        KeyId(u32::try_from(keys.len() - 1).unwrap_or(u32::MAX))
    }

    /// The number of keys.
    pub fn keys(&self) -> u32 {
        u32::try_from(self.keys.lock().unwrap_or_else(PoisonError::into_inner).len()).unwrap_or(u32::MAX)
    }

    fn lease_of(&self, key: KeyId) -> u32 {
        let keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        keys.get(key.0 as usize).map_or(LONG_LEASE_MS, |known| known.lease_ms)
    }

    fn seen_position(&self, key: KeyId) -> Option<u64> {
        let keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        keys.get(key.0 as usize).and_then(|known| known.position)
    }

    fn record_position(&self, key: KeyId, position: Option<u64>) {
        let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = keys.get_mut(key.0 as usize) {
            known.position = known.position.max(position);
        }
    }

    fn record(&self, op: Op) {
        self.history.lock().unwrap_or_else(PoisonError::into_inner).ops.push(op);
    }
}

/// The text of a key.
pub fn key_text(key: KeyId) -> String {
    format!("order-{:06}", key.0)
}

impl Worker {
    /// Works on keys until the workload ends.
    pub async fn run(mut self) {
        while !self.workload.has_ended() {
            match self.random.random_range(0..100) {
                0..60 => self.work_on_new_key().await,
                60..85 => self.try_recent_key().await,
                _ => self.retry_old_key().await,
            }
            let most_us = if self.workload.has_several_nodes() {
                PAUSE_BETWEEN_KEYS_AMONG_NODES_US
            } else {
                PAUSE_BETWEEN_KEYS_US
            };
            let rest_us = self.random.random_range(0..most_us);
            sleep(Duration::from_micros(rest_us)).await;
        }
    }

    /// Requests a key once more, as a retry does.
    pub async fn verify(&mut self, key: KeyId) {
        let lease_ms = self.workload.lease_of(key);
        for _ in 0..5 {
            let nonce = Nonce(self.workload.next_number());
            let (answer, _) = self.call(key, Call::Reserve { nonce, request: Request(0), lease_ms }, None).await;
            if answer != OperationOutcome::Unknown && answer != OperationOutcome::Refused {
                return;
            }
        }
    }

    /// Like [`Worker::verify`], on every node.
    pub async fn verify_on_all_nodes(&mut self, key: KeyId) {
        let nodes = self.workload.target.borrow().clone();
        self.is_pinned = true;
        for (node, _) in nodes {
            self.node = Some(node);
            self.verify(key).await;
        }
        self.is_pinned = false;
    }

    /// Takes a new key from its first request to its completion, with random calls in between.
    async fn work_on_new_key(&mut self) {
        let lease_ms = if self.random.random_bool(0.35) { SHORT_LEASE_MS } else { LONG_LEASE_MS };
        let key = self.workload.new_key(lease_ms);
        let Some(mut grant) = self.reserve_until_definite(key, Request(0)).await else { return };
        if self.random.random_bool(0.12) {
            if self.random.random_bool(0.3) {
                let checkpoint = Checkpoint(self.workload.next_number());
                self.call_with_grant(key, &grant, Call::Checkpoint { token: grant.token, checkpoint }).await;
            }
            self.call_with_grant(key, &grant, Call::Release { token: grant.token }).await;
            match self.reserve_until_definite(key, Request(0)).await {
                Some(next) => grant = next,
                None => return,
            }
        }
        self.work(key, &grant).await;
    }

    /// What the holder of a grant does until it completes.
    async fn work(&mut self, key: KeyId, grant: &Grant) {
        if self.random.random_bool(0.15) {
            let checkpoint = Checkpoint(self.workload.next_number());
            self.call_with_grant(key, grant, Call::Checkpoint { token: grant.token, checkpoint }).await;
        }
        if self.random.random_bool(0.15) {
            let lease_ms = self.workload.lease_of(key);
            self.call_with_grant(key, grant, Call::Extend { token: grant.token, lease_ms }).await;
        }
        if self.workload.lease_of(key) == SHORT_LEASE_MS && self.random.random_bool(0.3) {
            sleep(Duration::from_millis(u64::from(SHORT_LEASE_MS) + self.random.random_range(0..200))).await;
            if self.workload.on_lapse == OnLapse::Hold && self.random.random_bool(0.4) {
                return Box::pin(self.claim(key)).await;
            }
            if self.random.random_bool(0.1) {
                self.call_with_grant(key, grant, Call::Release { token: grant.token }).await;
                return;
            }
            if self.random.random_bool(0.3) {
                let late = self
                    .call_with_grant(key, grant, Call::Extend { token: grant.token, lease_ms: SHORT_LEASE_MS })
                    .await;
                if late == OperationOutcome::StaleToken && self.random.random_bool(0.5) {
                    return;
                }
            }
        }
        if self.random.random_bool(0.07) {
            return;
        }
        self.complete(key, grant).await;
        if self.random.random_bool(0.06) {
            self.complete(key, grant).await;
        }
        if self.random.random_bool(0.3) {
            self.reserve_once(key, Request(0)).await;
        }
    }

    /// Requests a recent key, which another worker may hold.
    async fn try_recent_key(&mut self) {
        let keys = self.workload.keys() as usize;
        if keys == 0 {
            return;
        }
        let from = keys.saturating_sub(RECENT);
        let key = KeyId(u32::try_from(self.random.random_range(from..keys)).unwrap_or_default());
        let request = Request(u32::from(self.random.random_bool(0.15)));
        let answer = self.reserve_once(key, request).await;
        match answer {
            (OperationOutcome::Granted { .. }, Some(grant)) => self.work(key, &grant).await,
            (OperationOutcome::OutcomeUnknown, _) if self.random.random_bool(0.6) => self.claim(key).await,
            _ => {}
        }
    }

    async fn retry_old_key(&mut self) {
        let keys = self.workload.keys();
        if keys > 0 {
            let key = KeyId(self.random.random_range(0..keys));
            let request = Request(u32::from(self.random.random_bool(0.1)));
            if let (OperationOutcome::Granted { .. }, Some(grant)) = self.reserve_once(key, request).await {
                self.work(key, &grant).await;
            }
        }
    }

    async fn claim(&mut self, key: KeyId) {
        let nonce = Nonce(self.workload.next_number());
        for _ in 0..3 {
            let (answer, grant) = self.call(key, Call::Claim { nonce, lease_ms: LONG_LEASE_MS }, None).await;
            match (answer, grant) {
                (OperationOutcome::Granted { .. }, Some(grant)) => return self.work(key, &grant).await,
                (OperationOutcome::Unknown | OperationOutcome::Refused, _) => {}
                _ => return,
            }
        }
    }

    async fn reserve_once(&mut self, key: KeyId, request: Request) -> (OperationOutcome, Option<Grant>) {
        let nonce = Nonce(self.workload.next_number());
        let lease_ms = self.workload.lease_of(key);
        self.call(key, Call::Reserve { nonce, request, lease_ms }, None).await
    }

    /// Reserves until there is a definite answer: mostly with the same nonce, sometimes as a new attempt.
    async fn reserve_until_definite(&mut self, key: KeyId, request: Request) -> Option<Grant> {
        let lease_ms = self.workload.lease_of(key);
        let mut nonce = Nonce(self.workload.next_number());
        for _ in 0..8 {
            let (answer, grant) = self.call(key, Call::Reserve { nonce, request, lease_ms }, None).await;
            match answer {
                OperationOutcome::Granted { .. } => return grant,
                OperationOutcome::Unknown if self.random.random_bool(0.25) => {
                    nonce = Nonce(self.workload.next_number())
                }
                OperationOutcome::Unknown | OperationOutcome::Refused => {}
                OperationOutcome::InProgress if self.workload.lease_of(key) == SHORT_LEASE_MS => {
                    sleep(Duration::from_millis(u64::from(SHORT_LEASE_MS) / 2)).await;
                }
                _ => return None,
            }
            if self.workload.has_ended() {
                return None;
            }
        }
        None
    }

    /// Makes a call with a grant, and repeats it if the response is lost.
    async fn call_with_grant(&mut self, key: KeyId, grant: &Grant, call: Call) -> OperationOutcome {
        let mut answer = OperationOutcome::Unknown;
        for _ in 0..8 {
            answer = self.call(key, call, Some(grant)).await.0;
            let lost = matches!(answer, OperationOutcome::Unknown | OperationOutcome::Refused);
            if !lost || self.workload.has_ended() || self.random.random_bool(0.05) {
                break;
            }
        }
        answer
    }

    async fn complete(&mut self, key: KeyId, grant: &Grant) {
        let weights: u32 = BODIES.iter().map(|(_, weight)| weight).sum();
        let mut pick = self.random.random_range(0..weights);
        let mut bytes = 0;
        for (size, weight) in BODIES {
            bytes = *size;
            if pick < *weight {
                break;
            }
            pick -= weight;
        }
        let number = self.workload.next_number();
        let envelope = payload::envelope(number, bytes);
        let call = Call::Complete { token: grant.token, envelope: payload::digest(&envelope) };
        for _ in 0..8 {
            let answer = self.send(key, call, Some(grant), Some(&envelope)).await.0;
            let lost = matches!(answer, OperationOutcome::Unknown | OperationOutcome::Refused);
            if !lost || self.workload.has_ended() || self.random.random_bool(0.05) {
                return;
            }
        }
    }

    async fn call(&mut self, key: KeyId, call: Call, grant: Option<&Grant>) -> (OperationOutcome, Option<Grant>) {
        self.send(key, call, grant, None).await
    }

    /// Sends one call to a node, and records it.
    async fn send(
        &mut self,
        key: KeyId,
        call: Call,
        grant: Option<&Grant>,
        envelope: Option<&api::Envelope>,
    ) -> (OperationOutcome, Option<Grant>) {
        let Some((node, client)) = self.client().await else { return (OperationOutcome::Unknown, None) };
        let many = self.workload.has_several_nodes();
        let seen = self.random.random_bool(0.3).then(|| self.workload.seen_position(key)).flatten();
        let token = grant.map(|grant| grant.text.clone()).unwrap_or_default();
        let repeatable = self.workload.is_repeatable.load(Ordering::Relaxed);
        let sent = OperationRequest { key: key_text(key), call, token, envelope, seen, repeatable };
        let deadline = if many { RESPONSE_TIMEOUT_AMONG_NODES } else { RESPONSE_TIMEOUT };
        let known = self.workload.epochs().clone();
        let invoked_ns = clock::now_ns();
        let answered = timeout(deadline, invoke(&client, sent)).await;
        let OperationResult { answer, grant, is_in_doubt, epoch } = match answered {
            Ok(Ok(answered)) => answered,
            Ok(Err(failure)) => self.failed(key, call, &failure).into(),
            Err(_) => self.workload.record_no_response(format!("no response within {deadline:?}")).into(),
        };
        self.workload.in_doubt.fetch_add(usize::from(is_in_doubt), Ordering::Relaxed);
        let (received, answer) = (answer, known.normalize(answer, epoch.as_ref()));
        self.workload.outdated.fetch_add(usize::from(answer != received), Ordering::Relaxed);
        // Calls that begin after the end of this one know the epoch.
        self.workload.epochs().record(epoch.as_ref());
        let returned_ns = clock::now_ns();
        let position = epoch.as_ref().filter(|_| !self.workload.has_several_regions).map(|at| at.position);
        let epoch = epoch.map(|at| at.epoch);
        self.workload.record_position(key, position);
        let seen = seen.filter(|_| matches!(call, Call::Reserve { .. }));
        self.workload.record(Op { key, call, answer, invoked_ns, returned_ns, node, seen, position, epoch });
        if matches!(answer, OperationOutcome::Unknown | OperationOutcome::Refused) {
            self.clients.remove(&node);
            self.node = self.node.filter(|_| self.is_pinned);
            let mut target = self.workload.target.clone();
            let change = target.wait_for(|target| !target.iter().any(|(known, _)| *known == node));
            let rest = Duration::from_millis(self.random.random_range(1..PAUSE_AFTER_FAILURE_AMONG_NODES_MS));
            // Only briefly: the node may be up, and only this response lost.
            drop(timeout(if many { rest } else { PAUSE_AFTER_FAILURE }, change).await);
        }
        (answer, grant)
    }

    /// The answer that a failure stands for. A failure that a correct node never returns here is recorded.
    fn failed(&self, key: KeyId, call: Call, failure: &CallError) -> OperationOutcome {
        let expected = matches!(failure.code.as_str(), "" | "disk-low");
        let expected = expected || failure.is_unavailable() || failure.is_overloaded();
        if !expected || failure.status == "unreadable" {
            self.workload.record_unexpected_failure(key, format!("{call:?}: {failure:?}"));
        }
        if failure.definite {
            OperationOutcome::Refused
        } else {
            self.workload.record_no_response(failure.text.clone())
        }
    }

    /// A node and its client, once there is a node: mostly the same as before.
    async fn client(&mut self) -> Option<(u64, Client)> {
        let mut target = self.workload.target.clone();
        let nodes = target.wait_for(|nodes| !nodes.is_empty()).await.ok()?.clone();
        let stays = self.is_pinned || nodes.len() == 1 || !self.random.random_bool(0.1);
        let before = nodes.iter().find(|(node, _)| stays && Some(*node) == self.node);
        let (node, address) = match before {
            Some(before) => *before,
            None => *nodes.get(self.random.random_range(0..nodes.len()))?,
        };
        self.node = Some(node);
        if let Some(client) = self.clients.get(&node) {
            return Some((node, client.clone()));
        }
        let client = if self.over_http { Client::http(address) } else { Client::grpc(address).ok()? };
        self.clients.insert(node, client.clone());
        Some((node, client))
    }
}
