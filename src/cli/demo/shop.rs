//! A payments service in each region, one bank behind all of them, and customers who retry until they have a receipt.
//!
//! The service does what every service should: it reserves before it charges, starts within the time limit, checks the
//! bank for a charge of an earlier attempt if the grant is flagged, and completes the key. Customers time out and retry
//! with the same key, in another region if necessary. Most keys are random UUIDs, the others are tagged.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use holdfast_client::client::{Certainty, Client, Envelope, FencingToken, Grant, Outcome, Reserve, ReserveResponse};
use holdfast_client::keys::{IdempotencyKey, KeyKind};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::regions::{NAMES, SHOP, Site};
use crate::base::clock::{self, Monotonic};
use crate::cli::mock_bank::{Bank, OrderNumber};

/// Time that a customer waits for an answer before a retry.
const CALL_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The lease of a grant.
const LEASE: Duration = Duration::from_secs(5);
/// Duration of a charge, and of a slow one; one in `SLOW_ONE_IN` charges is slow.
const CHARGE_MS: Range<u64> = 20..200;
const SLOW_CHARGE: Duration = Duration::from_millis(2_500);
const SLOW_ONE_IN: u32 = 50;
/// Timeout for replaying one receipt.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of concurrent replays in the final check.
const MAX_CONCURRENT_REPLAYS: usize = 64;
/// Range of the random pause before a retry, in milliseconds.
const PAUSE_MS: Range<u64> = 100..400;

/// One order in this many has a tagged key. It shares no factor with the number of regions, so each home gets some.
const TAGGED_ONE_IN: u64 = 4;

/// The service of one region.
struct RegionService {
    client: Client,
    is_up: AtomicBool,
    /// Its running requests. They are aborted when the region is killed.
    running_requests: Mutex<JoinSet<()>>,
}

/// The services of all regions, the bank, and the customers.
pub(super) struct Shop {
    branches: Vec<RegionService>,
    bank: Bank,
    /// Charges in progress. The bank books them even if the service that requested them is gone.
    charges: Mutex<JoinSet<()>>,
    customers: Mutex<JoinSet<()>>,
    random: Mutex<StdRng>,
    paid: Mutex<HashMap<OrderNumber, Receipt>>,
    /// When each order was first granted.
    granted: Mutex<HashMap<OrderNumber, Monotonic>>,
    in_doubt: Mutex<HashSet<OrderNumber>>,
    pub(super) counts: Counts,
}

/// Counters of the events other than payments.
#[derive(Debug, Default)]
pub(super) struct Counts {
    /// Orders that were placed.
    pub(super) begun: AtomicU64,
    /// Requests that were not answered in time.
    pub(super) timed_out: AtomicU64,
    /// Customers who got an earlier response again.
    pub(super) replayed: AtomicU64,
    /// Orders whose key was in doubt at some time.
    pub(super) once_in_doubt: AtomicU64,
    /// Grants with `possible_duplicate`.
    pub(super) flagged: AtomicU64,
    /// Charges that the bank refused, because a newer fencing token had arrived.
    pub(super) fenced: AtomicU64,
}

/// The receipt that a customer got.
#[derive(Clone, Debug)]
struct Receipt {
    /// The customer's region, and the home of a tagged key.
    home: usize,
    /// When the customer placed the order.
    begun: Monotonic,
    key: String,
    text: Bytes,
}

/// The answer of a service.
enum ServiceReply {
    Paid {
        text: Bytes,
        again: bool,
    },
    /// The key is in doubt. `epoch` is the current one of its home.
    InDoubt {
        epoch: Option<u64>,
    },
    /// The service cannot answer now. The certainty says whether the request may have been executed.
    Unavailable(Certainty),
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn spawn(tasks: &Mutex<JoinSet<()>>, task: impl Future<Output = ()> + Send + 'static) {
    let mut tasks = lock(tasks);
    while tasks.try_join_next().is_some() {}
    tasks.spawn(task.boxed());
}

fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

fn has_tagged_key(order: OrderNumber) -> bool {
    order.is_multiple_of(TAGGED_ONE_IN)
}

fn reserve_request(order: OrderNumber, key: &str) -> Reserve {
    // A flagged attempt looks for the first charge.
    let reserve = Reserve::new(SHOP, key).repeatable();
    reserve.digest(order.to_be_bytes().to_vec()).endpoint("POST /payments").lease(LEASE)
}

impl RegionService {
    /// Whether a retry gets the receipt that the customer has.
    async fn replays_receipt(&self, order: OrderNumber, receipt: Receipt) -> anyhow::Result<bool> {
        let end = clock::monotonic().plus(REPLAY_TIMEOUT);
        loop {
            match self.client.reserve(reserve_request(order, &receipt.key)).await {
                Ok(outcome) => {
                    return Ok(matches!(outcome, Outcome::Replay(replay) if replay.envelope.body == receipt.text));
                }
                Err(error) if clock::monotonic() >= end => return Err(error.into()),
                Err(_) => tokio::time::sleep(CALL_TIMEOUT / 10).await,
            }
        }
    }
}

impl Shop {
    /// Starts a service in each region. It calls the nodes of its own region first, then the others.
    ///
    /// # Errors
    /// If no node answers.
    pub(super) async fn open(sites: &[Site]) -> anyhow::Result<Arc<Self>> {
        let mut branches = Vec::new();
        for site in sites {
            let others = sites.iter().filter(|other| other.name != site.name).map(|other| other.api.to_string());
            let client = Client::builder().nodes([site.api.to_string()]).fallback_nodes(others).deadline(CALL_TIMEOUT);
            let client = client.client_version("holdfast-demo").connect().await?;
            branches.push(RegionService { client, is_up: AtomicBool::new(true), running_requests: Mutex::default() });
        }
        Ok(Arc::new(Self {
            branches,
            bank: Bank::default(),
            charges: Mutex::default(),
            customers: Mutex::default(),
            random: Mutex::new(
                StdRng::try_from_rng(&mut rand::rngs::SysRng).expect("the system provides random bytes"),
            ),
            paid: Mutex::default(),
            granted: Mutex::default(),
            in_doubt: Mutex::default(),
            counts: Counts::default(),
        }))
    }

    fn random<T>(&self, draw: impl FnOnce(&mut StdRng) -> T) -> T {
        draw(&mut lock(&self.random))
    }

    /// Stops the services of a region and aborts their requests, or starts them again.
    pub(super) fn set_region_up(&self, region: usize, up: bool) {
        let Some(branch) = self.branches.get(region) else { return };
        branch.is_up.store(up, Ordering::Relaxed);
        if !up {
            lock(&branch.running_requests).abort_all();
        }
    }

    /// The number of paid orders.
    pub(super) fn paid(&self) -> usize {
        lock(&self.paid).len()
    }

    /// The number of orders whose keys are in doubt now.
    pub(super) fn in_doubt(&self) -> usize {
        lock(&self.in_doubt).len()
    }

    /// Whether an order with a tagged key of a home was paid that began after `since`.
    pub(super) fn has_paid_since(&self, home: usize, since: Monotonic) -> bool {
        lock(&self.paid).iter().any(|(order, one)| has_tagged_key(*order) && one.home == home && one.begun > since)
    }

    /// How long the paid orders of a period waited for their first grant, the shortest time first: those with
    /// UUIDs, of the customers of these regions.
    pub(super) fn uuid_waits(&self, regions: &[usize], period: &Range<Monotonic>) -> Vec<Duration> {
        let (paid, granted) = (lock(&self.paid), lock(&self.granted));
        let orders = paid.iter().filter(|(order, one)| {
            !has_tagged_key(**order) && regions.contains(&one.home) && period.contains(&one.begun)
        });
        let mut waits: Vec<_> = orders.filter_map(|(order, one)| Some(granted.get(order)?.since(one.begun))).collect();
        waits.sort_unstable();
        waits
    }

    /// Starts a customer with one order.
    pub(super) fn add_customer(self: &Arc<Self>, order: OrderNumber, home: usize) {
        spawn(&self.customers, Arc::clone(self).run_customer(order, home));
    }

    /// Runs a customer until the order is paid.
    async fn run_customer(self: Arc<Self>, order: OrderNumber, home: usize) {
        let (Some(branch), Some(name)) = (self.branches.get(home), NAMES.get(home)) else { return };
        let key = if has_tagged_key(order) {
            branch.client.mint_key(SHOP, name)
        } else {
            let uuid = uuid::Builder::from_random_bytes(self.random(|random| random.random())).into_uuid();
            IdempotencyKey::parse(&uuid.to_string())
        };
        let Ok(mut key) = key else { return };
        increment(&self.counts.begun);
        let begun = clock::monotonic();
        let (mut region, mut certainty) = (home, Certainty::Definite);
        loop {
            match self.request_payment(region, order, key.as_str()).await {
                Some(ServiceReply::Paid { text, again }) => {
                    if again {
                        increment(&self.counts.replayed);
                    }
                    lock(&self.in_doubt).remove(&order);
                    lock(&self.paid).insert(order, Receipt { home, begun, key: key.as_str().to_owned(), text });
                    return;
                }
                Some(ServiceReply::InDoubt { epoch }) => {
                    match with_newer_epoch(&key, epoch).filter(|_| certainty == Certainty::Definite) {
                        // Every request so far was refused, so the key was never granted.
                        Some(newer) => {
                            key = newer;
                            continue;
                        }
                        None => {
                            if epoch.is_none() {
                                certainty = Certainty::Indefinite;
                            }
                            if lock(&self.in_doubt).insert(order) {
                                increment(&self.counts.once_in_doubt);
                            }
                        }
                    }
                }
                Some(ServiceReply::Unavailable(Certainty::Definite)) => region = (region + 1) % self.branches.len(),
                Some(ServiceReply::Unavailable(Certainty::Indefinite)) => certainty = Certainty::Indefinite,
                None => {
                    increment(&self.counts.timed_out);
                    (certainty, region) = (Certainty::Indefinite, (region + 1) % self.branches.len());
                }
            }
            tokio::time::sleep(Duration::from_millis(self.random(|random| random.random_range(PAUSE_MS)))).await;
        }
    }

    /// Returns the answer of a region's service. `None` if it does not arrive in time.
    async fn request_payment(self: &Arc<Self>, region: usize, order: OrderNumber, key: &str) -> Option<ServiceReply> {
        let branch = self.branches.get(region)?;
        if !branch.is_up.load(Ordering::Relaxed) {
            return Some(ServiceReply::Unavailable(Certainty::Definite));
        }
        let (sender, answer) = oneshot::channel();
        let (shop, key) = (Arc::clone(self), key.to_owned());
        spawn(&branch.running_requests, async move {
            // The customer may have stopped waiting. The service continues.
            let _gone = sender.send(shop.serve_payment(region, order, &key).await);
        });
        tokio::time::timeout(CALL_TIMEOUT, answer).await.ok()?.ok()
    }

    /// The service: charges an order once, however often it is requested.
    async fn serve_payment(self: &Arc<Self>, region: usize, order: OrderNumber, key: &str) -> ServiceReply {
        let Some(branch) = self.branches.get(region) else { return ServiceReply::Unavailable(Certainty::Definite) };
        match branch.client.reserve_with_details(reserve_request(order, key)).await {
            Ok(ReserveResponse { outcome: Outcome::Granted(grant), .. }) => self.charge(order, &grant).await,
            Ok(ReserveResponse { outcome: Outcome::Replay(replay), .. }) => {
                ServiceReply::Paid { text: replay.envelope.body, again: true }
            }
            Ok(ReserveResponse { outcome: Outcome::InDoubt { .. }, epoch, earlier }) => match earlier {
                Certainty::Definite => ServiceReply::InDoubt { epoch: epoch.map(|at| at.epoch) },
                Certainty::Indefinite => ServiceReply::InDoubt { epoch: None },
            },
            // Another attempt is running, or its outcome is unknown.
            Ok(_) => ServiceReply::Unavailable(Certainty::Indefinite),
            Err(error) => ServiceReply::Unavailable(error.certainty()),
        }
    }

    async fn charge(self: &Arc<Self>, order: OrderNumber, grant: &Grant) -> ServiceReply {
        let unknown = ServiceReply::Unavailable(Certainty::Indefinite);
        lock(&self.granted).entry(order).or_insert_with(clock::monotonic);
        if grant.start().is_err() {
            return unknown;
        }
        let mut booked = None;
        if grant.possible_duplicate() {
            increment(&self.counts.flagged);
            booked = self.bank.booked(order).first().copied();
        }
        let token = match booked {
            // An earlier attempt has charged the order and did not complete the key.
            Some(token) => token,
            None => {
                let token = grant.fencing();
                if !self.transfer(order, token).await {
                    increment(&self.counts.fenced);
                    return unknown;
                }
                token
            }
        };
        let text = Bytes::from(format!("order {order} is paid, receipt {token}"));
        match grant.complete(Envelope::new(201, text.clone())).await {
            Ok(_) => ServiceReply::Paid { text, again: false },
            Err(_) => unknown,
        }
    }

    /// Sends a charge to the bank, and waits until it is booked. `false` if the bank refuses it.
    async fn transfer(self: &Arc<Self>, order: OrderNumber, token: FencingToken) -> bool {
        if !self.bank.accept_charge(order, token) {
            return false;
        }
        let takes = self.random(|random| match random.random_ratio(1, SLOW_ONE_IN) {
            true => SLOW_CHARGE,
            false => Duration::from_millis(random.random_range(CHARGE_MS)),
        });
        let (sender, booked) = oneshot::channel();
        let shop = Arc::clone(self);
        spawn(&self.charges, async move {
            tokio::time::sleep(takes).await;
            // The service may be gone. The charge is booked anyway.
            let _gone = sender.send(shop.bank.book(order, token));
        });
        booked.await.unwrap_or(false)
    }

    /// Counts orders that were not charged exactly once, and responses that differ from the first one, in any region.
    ///
    /// # Errors
    /// If a region does not answer.
    pub(super) async fn check(self: &Arc<Self>) -> anyhow::Result<CheckResult> {
        // Wait for charges in progress before the bank's records are read.
        let mut charges = std::mem::take(&mut *lock(&self.charges));
        while charges.join_next().await.is_some() {}
        let orders: Vec<(OrderNumber, Receipt)> =
            lock(&self.paid).iter().map(|(order, one)| (*order, one.clone())).collect();
        let begun = usize::try_from(self.counts.begun.load(Ordering::Relaxed)).unwrap_or(usize::MAX);
        let mut checked = CheckResult { unpaid: begun.saturating_sub(orders.len()), ..CheckResult::default() };
        let again = self
            .branches
            .iter()
            .flat_map(|branch| orders.iter().map(|(order, receipt)| branch.replays_receipt(*order, receipt.clone())));
        let mut again = stream::iter(again).buffer_unordered(MAX_CONCURRENT_REPLAYS);
        while let Some(is_same) = again.next().await {
            checked.replays += 1;
            checked.differ += usize::from(!is_same?);
        }
        for (order, _) in &orders {
            let booked = self.bank.booked(*order).len();
            checked.never += usize::from(booked == 0);
            checked.twice += usize::from(booked > 1);
        }
        Ok(checked)
    }
}

/// The result of the final check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CheckResult {
    /// Orders without a receipt.
    pub(super) unpaid: usize,
    /// Orders with a receipt, and no charge.
    pub(super) never: usize,
    /// Orders with more than one charge.
    pub(super) twice: usize,
    /// Replays that were requested.
    pub(super) replays: usize,
    /// Replays that differ from the first response.
    pub(super) differ: usize,
}

/// Returns the key with a newer epoch, to replace one that was never granted.
fn with_newer_epoch(key: &IdempotencyKey, epoch: Option<u64>) -> Option<IdempotencyKey> {
    let KeyKind::Tagged(tagged) = key.kind() else { return None };
    let epoch = epoch.filter(|epoch| tagged.mint_epoch() < *epoch)?;
    Some(IdempotencyKey::from(tagged.with_mint_epoch(epoch)))
}
