//! Services that use a simulated cluster. Each one reserves a key before an effect, executes the effect at most once
//! for a grant, and completes it. They fail as real services do: they lose responses, switch to another region, pause
//! between two steps, and die at any step.
//!
//! All calls and their results are recorded for `checker`, and so are the effects.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast::rules::cluster_config::state::AllowedTenants;
use holdfast::rules::policy::Severity;
use holdfast_client::keys::{IdempotencyKey, TaggedKey};
use rand::RngExt as _;
use tokio::task::JoinSet;
use tokio::time::error::Elapsed;
use tokio::time::{sleep, timeout};

use super::operations::{Operation, OperationResult, ReceivedGrant, TenantKey, exchange};
use super::world::World;
use crate::call_error::CallError;
use crate::checker::multi_region::LatestEpochs;
use crate::client::Client;
use crate::history::{Envelope, History, KeyId, Nonce, Op, OperationOutcome, Token};
use crate::key_calls::TENANT;
use crate::rng::SeededRng;
use crate::{clock, payload};

/// The tenant whose untagged keys have a fixed home, the first one.
pub(super) const TENANT_WITH_HOME: &str = "resident";
/// Timeout of a call.
const PATIENCE: Duration = Duration::from_secs(3);
/// Maximum number of times that a call is made.
const TRIES: u32 = 4;
/// Maximum pause between two requests and before a retry, in milliseconds.
const REST_MS: u64 = 900;
/// Leases of grants, in milliseconds: some pauses are longer than the first, and an operation easily ends within the
/// second.
const LEASES_MS: [u32; 2] = [700, 4_000];
/// An early retry is for one of this many newest keys.
const RECENT: u32 = 3;
/// Time from the first request of a key to its late retry, in milliseconds: a little longer than a home lease.
const LATE_RETRY_MS: Range<u64> = 11_000..15_000;
/// Deadline for every retry to get a response: a lease, a failover, and replication.
const ANSWERED: Duration = Duration::from_secs(60);

/// An effect that was executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Effect {
    pub(super) key: KeyId,
    pub(super) token: Token,
    /// Its grant was flagged: an earlier one may have executed.
    pub(super) is_flagged: bool,
    /// Identifies the effect, and determines its response.
    pub(super) number: u64,
}

/// Everything that was recorded.
#[derive(Default)]
pub(super) struct EffectLog {
    pub(super) history: History,
    /// The keys, by number.
    pub(super) keys: Vec<TenantKey>,
    /// In the order of their execution.
    pub(super) effects: Vec<Effect>,
    /// Number of calls whose key was in doubt.
    pub(super) doubts: usize,
    /// Number of those calls whose key had been completed.
    pub(super) hidden: usize,
    /// Failures that a correct store never returns here.
    pub(super) unexpected_failures: Vec<String>,
    /// A cluster in which epochs change has one partition.
    pub(super) epochs: LatestEpochs,
    numbers: u64,
}

impl EffectLog {
    fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }
}

/// State that all services share.
pub(super) struct ServicePool {
    pub(super) world: World,
    pub(super) books: RefCell<EffectLog>,
    is_over: Cell<bool>,
}

impl ServicePool {
    pub(super) fn new(world: &World) -> Rc<Self> {
        Rc::new(Self { world: world.clone(), books: RefCell::default(), is_over: Cell::new(false) })
    }

    /// Stops the services from beginning anything new.
    pub(super) fn end(&self) {
        self.is_over.set(true);
    }

    /// Creates a service. Its number selects its random sequence.
    pub(super) fn service(self: &Rc<Self>, number: u64) -> Service {
        let mut random = SeededRng::new(self.world.setting.seed ^ ((number + 1) << 32));
        let at = one_of(&mut random, &self.world.nodes().collect::<Vec<_>>());
        Service {
            crowd: Rc::clone(self),
            random,
            at,
            clients: BTreeMap::new(),
            has_fixed_homes: number % 5 >= 3,
            is_steady: false,
        }
    }
}

fn one_of(random: &mut SeededRng, nodes: &[u64]) -> u64 {
    nodes.get(random.random_range(0..nodes.len().max(1))).copied().unwrap_or(1)
}

fn lease_ms(key: KeyId) -> u32 {
    LEASES_MS.get(key.0 as usize % LEASES_MS.len()).copied().unwrap_or_default()
}

/// One process of a service.
pub(super) struct Service {
    crowd: Rc<ServicePool>,
    random: SeededRng,
    /// The node that it uses until there is a reason to change.
    at: u64,
    clients: BTreeMap<u64, Client>,
    /// Its new keys have fixed homes, so it continues in a region that is cut off. True of two services in five.
    has_fixed_homes: bool,
    /// It no longer fails, and uses no other node.
    is_steady: bool,
}

impl Service {
    /// Works until the services are stopped.
    pub(super) async fn run(mut self) -> anyhow::Result<()> {
        let mut late_retries = JoinSet::new();
        while !self.crowd.is_over.get() {
            let known = u32::try_from(self.crowd.books.borrow().keys.len())?;
            let key = if known > 0 && self.random.random_bool(0.35) {
                // A caller without a response retries at any node.
                self.switch_node();
                // Half of the retries are early: the first request may still run, or not be replicated yet.
                let oldest = if self.random.random_bool(0.5) { known.saturating_sub(RECENT) } else { 0 };
                KeyId(self.random.random_range(oldest..known))
            } else {
                let key = self.new_key()?;
                late_retries.spawn_local(self.another().retry_late(key));
                key
            };
            if self.random.random_bool(0.1) {
                // The caller sends its request twice at once, and any node gets the copy.
                let mut other = self.another();
                tokio::join!(self.serve(key), other.serve(key));
            } else {
                self.serve(key).await;
            }
            self.rest().await;
        }
        late_retries.join_all().await;
        Ok(())
    }

    /// Another process of the service, at any node.
    fn another(&mut self) -> Self {
        self.crowd.service(self.random.random::<u32>().into())
    }

    /// Requests a new key again after the time that a failover takes, unless the services are stopped by then. So the keys
    /// that were in flight when a region was lost are requested while they are in doubt.
    async fn retry_late(mut self, key: KeyId) {
        let due = clock::now() + Duration::from_millis(self.random.random_range(LATE_RETRY_MS));
        while !self.crowd.is_over.get() {
            if clock::now() >= due {
                return self.serve(key).await;
            }
            self.rest().await;
        }
    }

    /// Completes a new key with a fixed home at a node. The service no longer fails.
    pub(super) async fn complete_at(&mut self, node: u64) -> anyhow::Result<KeyId> {
        (self.at, self.is_steady, self.has_fixed_homes) = (node, true, true);
        let key = self.new_key()?;
        self.serve(key).await;
        Ok(key)
    }

    /// Makes one request at a node.
    pub(super) async fn serve_at(&mut self, node: u64, key: KeyId) {
        self.at = node;
        self.serve(key).await;
    }

    /// Retries a key at every node, until all replay the same response.
    pub(super) async fn retry_until_completed(&mut self, key: KeyId) -> anyhow::Result<()> {
        self.is_steady = true;
        let end = clock::now() + ANSWERED;
        let text = self.crowd.books.borrow().keys.get(key.0 as usize).cloned().unwrap_or_default().text;
        loop {
            let mut answers = BTreeSet::new();
            for node in self.crowd.world.nodes().collect::<Vec<_>>() {
                self.at = node;
                while let Err(why) = self.retry(key).await.map(|answer| answers.insert(answer)) {
                    ensure!(clock::now() < end, "no retry of {key:?}, {text}, ends at node {node}: {why:?}");
                    self.rest().await;
                }
            }
            if answers.len() == 1 {
                return Ok(());
            }
            ensure!(clock::now() < end, "the regions do not agree on the answer to {key:?}, {text}: {answers:?}");
            self.rest().await;
        }
    }

    /// One retry: returns the response, or the answer that came instead. If the key is granted, the service executes
    /// it.
    async fn retry(&mut self, key: KeyId) -> Result<Envelope, OperationOutcome> {
        let nonce = self.nonce();
        match self.send(key, &Operation::Reserve(nonce)).await {
            (OperationOutcome::Replay(envelope), _) => Ok(envelope),
            (answer, Some(permit)) => {
                self.work(key, &permit).await;
                Err(answer)
            }
            (answer, None) => {
                if answer == OperationOutcome::OutcomeUnknown {
                    self.take_over(key).await;
                }
                Err(answer)
            }
        }
    }

    /// Creates a new key: a random UUID, which the regions register, or one with a fixed home. That is the home of its
    /// tag, or of its tenant if tenants can have one.
    fn new_key(&mut self) -> anyhow::Result<KeyId> {
        let (homes, books) = (self.crowd.world.setting.homes(), &mut *self.crowd.books.borrow_mut());
        let number = u32::try_from(books.keys.len())?;
        let near = self.crowd.world.region(self.at).filter(|region| homes.contains(region));
        let home = near.or_else(|| homes.first().copied()).context("the cluster has no home")?;
        let (tenant, text) = match self.random.random_range(0..10) {
            _ if !self.has_fixed_homes => (TENANT, payload::uuid(self.random.random())),
            0..8 => {
                let key =
                    TaggedKey::mint(home, books.epochs.latest(home), clock::wall_unix_ms(), self.random.random())?;
                (TENANT, IdempotencyKey::from(key).as_str().to_owned())
            }
            _ if self.crowd.world.setting.tenants == AllowedTenants::Any => (TENANT, format!("order-{number:04}")),
            _ => (TENANT_WITH_HOME, format!("order-{number:04}")),
        };
        books.keys.push(TenantKey { tenant, text, is_plain: self.crowd.world.setting.is_plain });
        Ok(KeyId(number))
    }

    fn nonce(&self) -> Nonce {
        Nonce(self.crowd.books.borrow_mut().number())
    }

    /// Uses a random node from now on.
    fn switch_node(&mut self) {
        self.at = one_of(&mut self.random, &self.crowd.world.nodes().collect::<Vec<_>>());
    }

    async fn rest(&mut self) {
        sleep(Duration::from_millis(self.random.random_range(50..REST_MS))).await;
    }

    /// One request: reserves the key, and executes it if it is granted.
    async fn serve(&mut self, key: KeyId) {
        let mut nonce = self.nonce();
        for _ in 0..TRIES {
            match self.send(key, &Operation::Reserve(nonce)).await {
                (_, Some(permit)) => return self.work(key, &permit).await,
                (OperationOutcome::OutcomeUnknown, None) if self.random.random_bool(0.5) => {
                    return self.take_over(key).await;
                }
                // The process has died, and the next one does not know its nonce.
                (OperationOutcome::Unknown, None) if self.random.random_bool(0.3) => nonce = self.nonce(),
                (OperationOutcome::Unknown | OperationOutcome::Refused, None) => {}
                _ => return,
            }
            self.rest().await;
        }
    }

    /// Claims a key whose outcome is unknown, and finishes it.
    async fn take_over(&mut self, key: KeyId) {
        let nonce = self.nonce();
        if let (_, Some(permit)) = self.send(key, &Operation::Claim(nonce)).await {
            self.work(key, &permit).await;
        }
    }

    /// What the holder of a grant does, with random failures.
    async fn work(&mut self, key: KeyId, permit: &ReceivedGrant) {
        self.pause(key).await;
        match self.random.random_range(0..100) {
            _ if self.is_steady => {}
            // The process has died.
            0..6 => return,
            6..14 => return self.call_with_grant(key, &Operation::Release(permit)).await,
            14..24 => self.call_with_grant(key, &Operation::Extend(permit)).await,
            _ => {}
        }
        let Some(number) = self.execute(key, permit) else { return };
        self.pause(key).await;
        if self.is_steady || self.random.random_bool(0.92) {
            self.call_with_grant(key, &Operation::Complete(permit, number)).await;
        }
    }

    /// Usually does nothing. Otherwise pauses, for up to twice the lease.
    async fn pause(&mut self, key: KeyId) {
        if !self.is_steady && self.random.random_bool(0.15) {
            let longest_ms = u64::from(lease_ms(key)) * 2;
            sleep(Duration::from_millis(self.random.random_range(0..longest_ms))).await;
        }
    }

    /// Executes the effect, unless the time to start is over. With a flagged grant, the service may first check what
    /// was executed, and always does if the key is critical. Returns the number of the effect that counts.
    fn execute(&mut self, key: KeyId, permit: &ReceivedGrant) -> Option<u64> {
        if clock::now() >= permit.start_by {
            return None;
        }
        let is_critical = self.crowd.world.setting.acts_as() == Severity::Critical;
        let looks = permit.is_flagged && (is_critical || self.random.random_bool(0.5));
        let books = &mut *self.crowd.books.borrow_mut();
        if let Some(done) = books.effects.iter().find(|effect| looks && effect.key == key) {
            return Some(done.number);
        }
        let number = books.number();
        books.effects.push(Effect { key, token: permit.token, is_flagged: permit.is_flagged, number });
        Some(number)
    }

    /// Makes a call with a grant, and repeats it until the store has responded.
    async fn call_with_grant(&mut self, key: KeyId, operation: &Operation<'_>) {
        for _ in 0..TRIES {
            let (answer, _) = self.send(key, operation).await;
            if !matches!(answer, OperationOutcome::Unknown | OperationOutcome::Refused) {
                return;
            }
            self.rest().await;
        }
    }

    /// Makes one call to a node, and records it.
    async fn send(&mut self, key: KeyId, operation: &Operation<'_>) -> (OperationOutcome, Option<ReceivedGrant>) {
        let (node, text) = (self.at, self.crowd.books.borrow().keys.get(key.0 as usize).cloned().unwrap_or_default());
        let Some(client) = self.client(node) else { return (OperationOutcome::Refused, None) };
        let invoked_ns = clock::now_ns();
        let result = timeout(PATIENCE, exchange(&client, &text, lease_ms(key), operation)).await;
        let returned_ns = clock::now_ns();
        let (answer, permit) = self.interpret(key, operation, result);
        let call = operation.call(lease_ms(key));
        let op = Op { key, call, answer, invoked_ns, returned_ns, node, seen: None, position: None, epoch: None };
        self.crowd.books.borrow_mut().history.ops.push(op);
        if matches!(answer, OperationOutcome::Unknown | OperationOutcome::Refused) {
            // The connection may be broken without an error.
            self.clients.remove(&node);
            if !self.is_steady {
                self.switch_node();
            }
        }
        (answer, permit)
    }

    /// The answer that a result stands for, or a missing one.
    fn interpret(
        &mut self,
        key: KeyId,
        operation: &Operation<'_>,
        result: Result<Result<OperationResult, CallError>, Elapsed>,
    ) -> (OperationOutcome, Option<ReceivedGrant>) {
        let is_lost = !self.is_steady && self.random.random_bool(0.05);
        let books = &mut *self.crowd.books.borrow_mut();
        match result {
            Ok(Ok(_)) if is_lost => (OperationOutcome::Unknown, None),
            Ok(Ok(OperationResult { answer, permit, is_in_doubt, epoch })) => {
                if is_in_doubt {
                    let is_completed = |op: &Op| op.key == key && matches!(op.answer, OperationOutcome::Completed(_));
                    books.hidden += usize::from(books.history.ops.iter().any(is_completed));
                    books.doubts += 1;
                }
                books.epochs.record(epoch.as_ref());
                (books.epochs.normalize(answer, epoch.as_ref()), permit)
            }
            Ok(Err(failure)) => {
                let is_expected = failure.code.is_empty() || failure.is_unavailable() || failure.is_overloaded();
                if !is_expected || failure.status == "unreadable" {
                    books.unexpected_failures.push(format!("{operation:?} of {key:?}: {failure:?}"));
                }
                (if failure.definite { OperationOutcome::Refused } else { OperationOutcome::Unknown }, None)
            }
            Err(_) => (OperationOutcome::Unknown, None),
        }
    }

    fn client(&mut self, node: u64) -> Option<Client> {
        if let Some(client) = self.clients.get(&node) {
            return Some(client.clone());
        }
        let client = Client::grpc(self.crowd.world.api(node).ok()?).ok()?;
        self.clients.insert(node, client.clone());
        Some(client)
    }
}
