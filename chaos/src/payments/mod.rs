//! A payments workload: services in each region, their effects, and callers who retry until they have a response.
//!
//! Reading order: [`retry_profiles`] (the callers), [`effect_log`], [`checker`] (checks the log), [`timeline`] (counts
//! per second). Services use the store correctly and fail as real ones do: some die before or after the effect, and
//! some effects take longer than the lease.

pub mod checker;
pub mod effect_log;
mod final_responses;
pub mod retry_profiles;
mod tail;
pub mod timeline;
mod transfers;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::client::{
    Certainty, Claim, ClaimOutcome, Client, Envelope, Error, FencingToken, Grant, Outcome, Recorded, Reserve,
    ReserveResponse,
};
use holdfast_client::keys::{IdempotencyKey, KeyKind, TaggedKey};
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use rand::RngExt as _;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use self::effect_log::{Arrival, Effect, EffectLog, Order, OrderKind, OrderLog};
use self::retry_profiles::{KeyStyle, RETRY_PROFILES, RetryProfile};
use self::timeline::{OutcomeKind, Timeline};
use self::transfers::Stage;
use crate::client::channel;
use crate::rng::SeededRng;
use crate::{clock, harness, payload};

/// The tenant of the orders, and one that must not get their responses.
pub const TENANT: &str = "payments";
pub const OTHER_TENANT: &str = "other";
/// The kinds of orders. Each kind is used for one round of all callers, then the next.
const CLASSES: [OrderKind; 6] =
    [OrderKind::Mail, OrderKind::Payment, OrderKind::Transfer, OrderKind::Mail, OrderKind::Payment, OrderKind::Push];
/// Offsets of wrong clocks, counted from one day behind. They end below one day ahead, the furthest that a key's time
/// may be.
const CLOCK_OFFSET_MS: std::ops::Range<u64> = 0..DAY_MS * 2 - DAY_MS / 10;
const DAY_MS: u64 = 24 * 60 * 60 * 1_000;
/// One abuser in `KEY_BURST_ONE_IN` requests `KEY_BURST` new keys at once.
const KEY_BURST_ONE_IN: u32 = 20;
const KEY_BURST: u32 = 100;
/// The lease of each grant.
const LEASE: Duration = Duration::from_secs(3);
/// The shortest pause of a transfer's caller. Most transfers wait out a lease, so quicker retries would be most of the load.
const TRANSFER_PAUSE: Duration = Duration::from_secs(2);
/// How long after its response the caller of a payment requests it again.
const SECOND_REQUEST_MS: std::ops::Range<u64> = 1_000..15_000;
/// Duration of an effect in milliseconds. One effect in `SLOW_ONE_IN` takes `SLOW_MS`.
const EFFECT_MS: std::ops::Range<u64> = 5..80;
const SLOW_MS: std::ops::Range<u64> = 1_000..6_000;
const SLOW_ONE_IN: u32 = 40;
/// One service in `DIES_ONE_IN` dies before the effect, and one in as many after it.
const DIES_ONE_IN: u32 = 60;
/// Timeout of a call to the store with all its resends.
const DEADLINE: Duration = Duration::from_secs(4);

/// A bug to plant, which the checks have to find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PlantedBug {
    /// Some effects are executed twice
    #[value(alias = "twice")]
    DuplicateEffect,
    /// Some responses are invented instead of replayed
    #[value(alias = "invents")]
    ForgedResponse,
    /// The store has lost some completed orders
    #[value(alias = "forgets")]
    LostWrite,
    /// The store takes some completed orders for other requests
    #[value(alias = "mistakes")]
    FalseMismatch,
    /// The store returns responses to other requests and other tenants
    #[value(alias = "leaks")]
    LeakedResponse,
    /// The check of transfers says the opposite of the truth
    LyingCheck,
}

/// A planted bug occurs in one case of this many.
const PLANTED_ONE_IN: u32 = 10;

/// The running workload.
pub struct PaymentsWorkload {
    regions: Vec<(&'static str, Client)>,
    /// All nodes, for `End`, which the client only offers to its middleware.
    nodes: Vec<ReservationsClient<Channel>>,
    effect_log: Mutex<EffectLog>,
    /// Running effects. Each one finishes, even if the service that started it has died.
    effects: Mutex<JoinSet<()>>,
    callers: Mutex<JoinSet<()>>,
    random: Mutex<SeededRng>,
    /// Maximum pause before a retry.
    longest_pause: Duration,
    planted_bugs: Vec<PlantedBug>,
    is_closed: AtomicBool,
    pub timeline: Timeline,
}

/// The response of a service to its caller.
#[derive(Clone, Debug)]
enum ServiceResponse {
    Done(Bytes),
    /// The key is in doubt in this epoch of its home. `None` if an earlier send may have taken effect.
    InDoubt(Option<u64>),
    /// No response yet. Says whether it is certain that nothing was done.
    Pending(Certainty),
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn spawn(tasks: &Mutex<JoinSet<()>>, task: impl Future<Output = ()> + Send + 'static) {
    let mut tasks = locked(tasks);
    while tasks.try_join_next().is_some() {}
    tasks.spawn(task);
}

fn now_ms() -> u64 {
    clock::now_ns() / 1_000_000
}

/// The body of the response to an order that the grant `token` has executed.
fn receipt(order: Order, token: FencingToken) -> String {
    format!("order {order} is done, receipt {token}")
}

fn reserve_call(tenant: &str, order: Order, class: OrderKind, key: &str) -> Reserve {
    let digest = order.to_be_bytes().to_vec();
    Reserve::new(tenant, key).digest(digest).endpoint(class.endpoint()).lease(LEASE)
}

impl PaymentsWorkload {
    /// Starts services in each region. Their clients prefer the region's own nodes. In a short run, no caller pauses for
    /// longer than half of it.
    ///
    /// # Errors
    /// If an address is invalid.
    pub fn start(
        regions: &[(&'static str, Vec<SocketAddr>)],
        seed: u64,
        duration: Duration,
        planted_bugs: Vec<PlantedBug>,
    ) -> anyhow::Result<Arc<Self>> {
        let text = |nodes: &[SocketAddr]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>();
        let mut clients = Vec::new();
        for (name, nodes) in regions {
            let others = regions.iter().filter(|(other, _)| other != name).flat_map(|(_, nodes)| text(nodes));
            let client = Client::builder().nodes(text(nodes)).fallback_nodes(others).deadline(DEADLINE);
            let client = client.attempt_timeout(DEADLINE / 4).client_version("holdfast-chaos").connect_lazy()?;
            clients.push((*name, client));
        }
        let homes = clients.len();
        let nodes = regions.iter().flat_map(|(_, nodes)| nodes).map(|node| channel(*node).map(ReservationsClient::new));
        Ok(Arc::new(Self {
            regions: clients,
            nodes: nodes.collect::<anyhow::Result<_>>()?,
            effect_log: Mutex::default(),
            effects: Mutex::default(),
            callers: Mutex::default(),
            random: Mutex::new(SeededRng::new(seed ^ 0x006d_6172_6b65_7421)),
            longest_pause: (duration / 2).max(Duration::from_secs(2)),
            planted_bugs,
            is_closed: AtomicBool::new(false),
            timeline: Timeline::new(homes)?,
        }))
    }

    fn random<T>(&self, draw: impl FnOnce(&mut SeededRng) -> T) -> T {
        draw(&mut locked(&self.random))
    }

    fn one_in(&self, many: u32) -> bool {
        self.random(|random| random.random_ratio(1, many))
    }

    /// Whether the planted bug occurs now.
    fn is_planted(&self, plant: PlantedBug) -> bool {
        self.planted_bugs.contains(&plant) && self.one_in(PLANTED_ONE_IN)
    }

    /// The response that a service makes of a replay: the same, unless [`PlantedBug::ForgedResponse`] is planted.
    fn replayed(&self, body: Bytes) -> Bytes {
        if self.is_planted(PlantedBug::ForgedResponse) { Bytes::from_static(b"done, probably") } else { body }
    }

    fn update_order<T>(&self, order: Order, note: impl FnOnce(&mut OrderLog) -> T) -> Option<T> {
        locked(&self.effect_log).get_mut(&order).map(note)
    }

    /// Starts callers at a constant rate until the payments workload is closed.
    pub async fn start_callers(self: Arc<Self>, per_second: u32) {
        let begun = clock::now();
        for order in 0_u64.. {
            let due = begun + Duration::from_secs(order) / per_second;
            sleep(due.saturating_sub(clock::now())).await;
            if self.is_closed.load(Ordering::Relaxed) {
                return;
            }
            let at = usize::try_from(order).unwrap_or_default();
            let profile = RETRY_PROFILES.get(at % RETRY_PROFILES.len()).unwrap_or(&RETRY_PROFILES[0]);
            let class = CLASSES.get(at / RETRY_PROFILES.len() % CLASSES.len()).copied().unwrap_or(OrderKind::Payment);
            spawn(&self.callers, Arc::clone(&self).run_caller(order, class, at % self.regions.len(), profile));
        }
    }

    /// One caller, until it has a response.
    async fn run_caller(self: Arc<Self>, order: Order, class: OrderKind, home: usize, profile: &'static RetryProfile) {
        let Some((name, client)) = self.regions.get(home) else { return };
        let minted = match profile.keys {
            KeyStyle::Uuid => IdempotencyKey::parse(&payload::uuid(self.random(|random| random.random()))),
            KeyStyle::Numbered => {
                IdempotencyKey::parse(&format!("order-{order}-{:016x}", self.random(|random| random.random::<u64>())))
            }
            KeyStyle::Tagged => client.mint_key(TENANT, name),
            KeyStyle::TaggedByWrongClock => {
                let (off_ms, bytes) = self.random(|random| (random.random_range(CLOCK_OFFSET_MS), random.random()));
                TaggedKey::mint(name, 0, clock::wall_unix_ms() - DAY_MS + off_ms, bytes).map(IdempotencyKey::from)
            }
        };
        let Ok(mut key) = minted else { return };
        locked(&self.effect_log).insert(order, OrderLog::new(class, profile.name, key.as_str()));
        let (mut at, mut certainty) = (home, Certainty::Definite);
        loop {
            match self.send(at, order, class, key.as_str(), profile).await {
                Some(ServiceResponse::Done(body)) => {
                    self.update_order(order, |logged| logged.add_response(&body));
                    // A region that does not know a push yet grants its key to any request.
                    if profile.abuses && class != OrderKind::Push {
                        self.abuse(order, class, at, key.as_str()).await;
                    }
                    if class.is_money() {
                        self.request_from_next_region(order, class, (at + 1) % self.regions.len(), key.as_str()).await;
                    }
                    return;
                }
                Some(ServiceResponse::InDoubt(epoch)) => {
                    let renews = profile.renews && certainty == Certainty::Definite;
                    if let Some(newer) = with_newer_epoch(&key, epoch).filter(|_| renews) {
                        self.update_order(order, |logged| newer.as_str().clone_into(&mut logged.key));
                        key = newer;
                        continue;
                    }
                    if epoch.is_none() {
                        certainty = Certainty::Indefinite;
                    }
                }
                Some(ServiceResponse::Pending(Certainty::Definite)) => at = (at + 1) % self.regions.len(),
                Some(ServiceResponse::Pending(Certainty::Indefinite)) => certainty = Certainty::Indefinite,
                None => (certainty, at) = (Certainty::Indefinite, (at + 1) % self.regions.len()),
            }
            let pause = Duration::from_millis(self.random(|random| random.random_range(profile.pause_ms.clone())));
            let pause = if class == OrderKind::Transfer { pause.max(TRANSFER_PAUSE) } else { pause };
            sleep(pause.min(self.longest_pause)).await;
        }
    }

    /// Requests the response of a payment again, from another region, which may have taken over without knowing it.
    async fn request_from_next_region(self: &Arc<Self>, order: Order, class: OrderKind, at: usize, key: &str) {
        sleep(Duration::from_millis(self.random(|random| random.random_range(SECOND_REQUEST_MS)))).await;
        if let ServiceResponse::Done(body) = self.serve(at, order, class, key).await {
            self.update_order(order, |logged| logged.add_response(&body));
        }
    }

    /// Sends as many requests as the caller does. Returns the first response with an outcome, or else the last one;
    /// `None` if none arrived in time.
    async fn send(
        self: &Arc<Self>,
        at: usize,
        order: Order,
        class: OrderKind,
        key: &str,
        profile: &RetryProfile,
    ) -> Option<ServiceResponse> {
        let (sender, mut responses) = mpsc::channel(profile.copies as usize);
        for copy in 0..profile.copies {
            let region = if profile.hedges { (at + copy as usize) % self.regions.len() } else { at };
            let (workload, key, sender) = (Arc::clone(self), key.to_owned(), sender.clone());
            let after = Duration::from_millis(profile.copy_interval_ms * u64::from(copy));
            spawn(&self.callers, async move {
                sleep(after).await;
                // If the caller has stopped waiting, the service continues.
                let _gone = sender.send(workload.serve(region, order, class, &key).await).await;
            });
        }
        drop(sender);
        let first = async {
            let mut last = None;
            while let Some(one) = responses.recv().await {
                if matches!(one, ServiceResponse::Done(_)) {
                    return Some(one);
                }
                last = Some(one);
            }
            last
        };
        timeout(Duration::from_millis(profile.timeout_ms), first).await.ok()?
    }

    /// The service: executes an order once, however many requests it gets.
    async fn serve(self: &Arc<Self>, region: usize, order: Order, class: OrderKind, key: &str) -> ServiceResponse {
        let Some((_, client)) = self.regions.get(region) else { return ServiceResponse::Pending(Certainty::Definite) };
        self.serve_with(client, order, class, key).await
    }

    async fn serve_with(
        self: &Arc<Self>,
        client: &Client,
        order: Order,
        class: OrderKind,
        key: &str,
    ) -> ServiceResponse {
        let is_done = self.update_order(order, |logged| !logged.completed.is_empty()) == Some(true);
        let (mut sent_order, mut sent_key) = (order, key.to_owned());
        if is_done && self.is_planted(PlantedBug::FalseMismatch) {
            sent_order += 1;
        }
        if is_done && self.is_planted(PlantedBug::LostWrite) {
            sent_key = format!("forgotten-{order}");
        }
        let begun = clock::now();
        let response = client.reserve_with_details(reserve_call(TENANT, sent_order, class, &sent_key)).await;
        // The home of an opaque key is not known here, and every region may grant a push.
        let home =
            key.strip_prefix("hf1.").filter(|_| class != OrderKind::Push).and_then(|rest| rest.split('.').next());
        let home = self.regions.iter().position(|(name, _)| home == Some(*name));
        self.timeline.count(begun, outcome_kind(&response), home);
        let denied = |what: &str| {
            self.update_order(order, |logged| logged.refused.get_or_insert_with(|| what.to_owned()).clone());
            ServiceResponse::Pending(Certainty::Indefinite)
        };
        match response {
            Ok(ReserveResponse { outcome: Outcome::Granted(grant), .. }) => {
                let flagged = grant.possible_duplicate();
                self.update_order(order, |logged| {
                    let is_again = match class {
                        OrderKind::Payment => flagged && !grant.repeated(),
                        OrderKind::Transfer => logged.has_uncleared_grant_before(grant.fencing()),
                        OrderKind::Mail | OrderKind::Push => false,
                    };
                    logged.regranted.extend(is_again.then_some((grant.fencing(), begun)));
                });
                self.execute(order, class, &grant, flagged).await
            }
            Ok(ReserveResponse { outcome: Outcome::Replay(replay), .. }) => {
                ServiceResponse::Done(self.replayed(replay.envelope.body))
            }
            Ok(ReserveResponse { outcome: Outcome::OutcomeUnknown { .. }, .. }) if class == OrderKind::Transfer => {
                ServiceResponse::Pending(Certainty::Indefinite)
            }
            Ok(ReserveResponse { outcome: Outcome::OutcomeUnknown { .. }, .. }) => {
                match client.claim(Claim::new(TENANT, key, "recovery").lease(LEASE)).await {
                    Ok(ClaimOutcome::Claimed(claimed)) => self.execute(order, class, &claimed.grant, true).await,
                    Ok(ClaimOutcome::NotClaimable(_) | ClaimOutcome::Limited { .. }) | Err(_) => {
                        ServiceResponse::Pending(Certainty::Indefinite)
                    }
                }
            }
            Ok(ReserveResponse { outcome: Outcome::InDoubt { .. }, epoch, earlier }) => {
                if let Some(now) = &epoch {
                    self.update_order(order, |logged| logged.record_unreplicated(now));
                }
                let minted = IdempotencyKey::parse(key).map_or(0, |key| key.mint_epoch());
                if let Some(at) = epoch.as_ref().filter(|at| at.epoch <= minted) {
                    self.update_order(order, |logged| {
                        logged.unfounded_doubt = Some(format!("in doubt, but made in {at} or later"))
                    });
                }
                ServiceResponse::InDoubt(epoch.map(|at| at.epoch).filter(|_| earlier == Certainty::Definite))
            }
            Ok(ReserveResponse { outcome: Outcome::Mismatch, .. }) => denied("it was refused as another request"),
            Ok(ReserveResponse { outcome: Outcome::Expired, .. }) => denied("its record was removed too early"),
            Ok(ReserveResponse {
                outcome: Outcome::InProgress { .. } | Outcome::Superseded { .. } | Outcome::Limited { .. },
                ..
            }) => ServiceResponse::Pending(Certainty::Indefinite),
            Err(error) => ServiceResponse::Pending(error.certainty()),
        }
    }

    async fn execute(
        self: &Arc<Self>,
        order: Order,
        class: OrderKind,
        grant: &Grant,
        flagged: bool,
    ) -> ServiceResponse {
        let unknown = ServiceResponse::Pending(Certainty::Indefinite);
        let attempt = Effect { token: grant.fencing(), flagged, at_ms: now_ms() };
        self.update_order(order, |logged| logged.granted.push(attempt));
        if grant.start().is_err() || self.fails(order, class, grant, Stage::BeforeEffect).await {
            return unknown;
        }
        let looks = flagged && class.is_money();
        let token = match self.update_order(order, |logged| logged.arrive(attempt, looks)) {
            // An earlier attempt has executed it, and did not complete.
            Some(Arrival::Done(token)) => token,
            Some(Arrival::First) => {
                if !self.effect(order, attempt).await || self.fails(order, class, grant, Stage::AfterEffect).await {
                    return unknown;
                }
                attempt.token
            }
            Some(Arrival::Late) | None => return unknown,
        };
        let mut body = receipt(order, token);
        if class == OrderKind::Push {
            // Two regions may use the same token, and the response has to be unique.
            body += &format!(" at {} ns", clock::now_ns());
        }
        let body = Bytes::from(body);
        let completed = grant.complete(Envelope::new(201, body.clone())).await;
        let Ok(completed) = completed else { return unknown };
        self.update_order(order, |logged| logged.completed.push((grant.fencing(), body.clone())));
        // If another completion came first, this response is not the answer. The caller retries and gets the other one.
        if completed.recorded == Recorded::Answer { ServiceResponse::Done(body) } else { unknown }
    }

    /// Executes the effect, and waits for it. `false` if a newer attempt came first.
    async fn effect(self: &Arc<Self>, order: Order, effect: Effect) -> bool {
        let takes = if self.one_in(SLOW_ONE_IN) { SLOW_MS } else { EFFECT_MS };
        let takes = Duration::from_millis(self.random(|random| random.random_range(takes)));
        let (sender, mut result) = mpsc::channel(1);
        let workload = Arc::clone(self);
        spawn(&self.effects, async move {
            sleep(takes).await;
            let effect = Effect { at_ms: now_ms(), ..effect };
            if workload.is_planted(PlantedBug::DuplicateEffect) {
                workload.update_order(order, |logged| logged.execute(effect));
            }
            // If the service has died, the effect is executed all the same.
            let _gone = sender.send(workload.update_order(order, |logged| logged.execute(effect)) == Some(true)).await;
        });
        result.recv().await.unwrap_or(false)
    }

    /// Requests the response for another request, and as another tenant. Some callers then request many new keys at
    /// once, which the limit of that tenant has to stop.
    async fn abuse(&self, order: Order, class: OrderKind, region: usize, key: &str) {
        let Some((_, client)) = self.regions.get(region) else { return };
        let (another, other_tenant) = if self.planted_bugs.contains(&PlantedBug::LeakedResponse) {
            (order, TENANT)
        } else {
            (order + 1, OTHER_TENANT)
        };
        let attempts = [
            ("another request", reserve_call(TENANT, another, class, key)),
            ("another tenant", reserve_call(other_tenant, order, class, key)),
        ];
        // A check knows only the key, so it could not tell a transfer from another request that a region has granted too.
        for (who, attempt) in attempts.into_iter().skip(usize::from(class == OrderKind::Transfer)) {
            // For another tenant the key is new, and may be granted. That grant lapses.
            let (begun, is_another) = (clock::now(), who == "another request");
            let response = client.reserve_with_details(attempt).await;
            let earlier = response.as_ref().map_or_else(Error::certainty, |response| response.earlier);
            self.update_order(order, |logged| {
                // After an indefinite failure, of this request or an earlier send, the key may have been granted to the
                // other request.
                logged.is_shared |= is_another && class == OrderKind::Mail && earlier == Certainty::Indefinite;
                match response.map(|response| response.outcome) {
                    // This region continues without one that may have granted the key, so the grant is a possible
                    // duplicate.
                    Ok(Outcome::Granted(grant)) if is_another && grant.possible_duplicate() => {
                        logged.is_shared = true;
                        if class == OrderKind::Payment {
                            logged.regranted.push((grant.fencing(), begun));
                        }
                    }
                    Ok(Outcome::Granted(grant)) if is_another => {
                        logged.granted_to_other_request = Some(grant.fencing());
                        logged.is_shared |= class == OrderKind::Mail;
                    }
                    Ok(Outcome::Replay(_)) => logged.leaked = Some(format!("{who} got the response")),
                    Ok(_) | Err(_) => {}
                }
            });
        }
        let many = if self.one_in(KEY_BURST_ONE_IN) { KEY_BURST } else { 0 };
        for number in 0..many {
            let (client, key) = (client.clone(), format!("burst-{order}-{number}"));
            spawn(&self.callers, async move {
                let _whatever = client.reserve(reserve_call(OTHER_TENANT, order, class, &key)).await;
            });
        }
    }

    /// Stops new callers, and waits until all others have responses, for at most `deadline`.
    pub async fn close(&self, deadline: Duration) {
        self.is_closed.store(true, Ordering::Relaxed);
        let waiting = || locked(&self.effect_log).values().filter(|logged| logged.responses.is_empty()).count();
        // The checks find callers without a response.
        let _late =
            harness::until("every caller has a response", deadline, async || Ok((waiting() == 0).then_some(()))).await;
        // A caller that ends may start another task.
        loop {
            let mut callers = std::mem::take(&mut *locked(&self.callers));
            if callers.is_empty() {
                break;
            }
            callers.shutdown().await;
        }
        let mut effects = std::mem::take(&mut *locked(&self.effects));
        while effects.join_next().await.is_some() {}
    }

    /// The log of effects. Complete once the payments workload is closed.
    pub fn effect_log(&self) -> EffectLog {
        locked(&self.effect_log).clone()
    }
}

fn outcome_kind(response: &Result<ReserveResponse, Error>) -> OutcomeKind {
    match response.as_ref().map(|response| &response.outcome) {
        Ok(Outcome::Granted(_)) => OutcomeKind::Granted,
        Ok(Outcome::Replay(_)) => OutcomeKind::Replayed,
        Ok(Outcome::InProgress { .. } | Outcome::OutcomeUnknown { .. } | Outcome::Mismatch | Outcome::Expired) => {
            OutcomeKind::Refused
        }
        Ok(Outcome::InDoubt { .. }) => OutcomeKind::InDoubt,
        Ok(Outcome::Superseded { .. } | Outcome::Limited { .. }) | Err(_) => OutcomeKind::Failed,
    }
}

/// The same key in a newer epoch, to replace one that no region has granted.
fn with_newer_epoch(key: &IdempotencyKey, epoch: Option<u64>) -> Option<IdempotencyKey> {
    let KeyKind::Tagged(tagged) = key.kind() else { return None };
    let epoch = epoch.filter(|epoch| tagged.mint_epoch() < *epoch)?;
    Some(IdempotencyKey::from(tagged.with_mint_epoch(epoch)))
}
