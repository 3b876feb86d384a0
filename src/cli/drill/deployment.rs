//! Calls the deployment as a payments service does: reserves, charges and completes payments.
//!
//! It calls exactly the given nodes and does not retry on others, because a client that fails over would hide the
//! problems that a drill should find. Each call has a time limit.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::NonZeroU16;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use holdfast_client::client::FencingToken;
use holdfast_client::keys::{self, IdempotencyKey, TaggedKey};
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::claim_response::Outcome as Claimed;
use holdfast_client::proto::v1::complete_response::Outcome as Completed;
use holdfast_client::proto::v1::reserve_response::Outcome;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::report::{StepFailure, StepResult};
use crate::base::clock;
use crate::base::ids::TenantId;
use crate::cli::client::{AccessArgs, Address, NodeConnection, RESPONSE_TIMEOUT};
use crate::cli::mock_bank::{Bank, OrderNumber};
use crate::reports::governance::exercises::DRILL_ENDPOINT;

/// The client name in requests, for metrics.
const CLIENT: &str = concat!("holdfast-drill/", env!("CARGO_PKG_VERSION"));
/// The amount of an order.
const AMOUNT: u32 = 100;
/// Duration of a charge, during which other requests arrive.
const CHARGE_DURATION: Duration = Duration::from_millis(50);
/// Pause of a caller between two requests while another attempt is running, and its total timeout.
pub(super) const PAUSE: Duration = Duration::from_millis(100);
const SERVE_TIMEOUT: Duration = Duration::from_secs(30);

/// The nodes under test, and the bank.
pub(super) struct Deployment {
    nodes: Vec<NodeConnection>,
    /// The region of each node.
    regions: Vec<String>,
    tenant: TenantId,
    partitions: NonZeroU16,
    epochs: Vec<v1::Epoch>,
    orders: AtomicU64,
    pub(super) bank: Bank,
    /// The payments of an outage, by the name of their outcome.
    outcomes: Mutex<BTreeMap<&'static str, u64>>,
}

/// A payment that must be charged once.
#[derive(Clone, Debug)]
pub(super) struct Payment {
    pub(super) order: OrderNumber,
    pub(super) key: String,
    /// Whether a correct store may flag the first grant, because it cannot tell that the key is new.
    pub(super) may_be_flagged: bool,
    /// Part of the request: another amount is a mismatch.
    pub(super) amount: u32,
    /// The lease of a grant.
    pub(super) lease: Duration,
}

/// The outcomes of Reserve that the guarantees of the store cover.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum DrillOutcome {
    Granted(v1::Granted),
    Replay(v1::Envelope),
    Mismatch,
    InProgress,
    OutcomeUnknown,
}

impl fmt::Display for DrillOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Granted(grant) if grant.possible_duplicate => write!(f, "attempt {} granted, flagged", grant.attempt),
            Self::Granted(grant) => write!(f, "attempt {} granted, not flagged", grant.attempt),
            Self::Replay(envelope) => {
                let v1::Envelope { status, headers, body } = envelope;
                write!(f, "another response: status {status}, {} headers, {} bytes", headers.len(), body.len())
            }
            Self::Mismatch => f.write_str("refused as another request"),
            Self::InProgress => f.write_str("in progress"),
            Self::OutcomeUnknown => f.write_str("outcome unknown"),
        }
    }
}

impl Deployment {
    /// Connects to every node, and checks that all belong to one cluster and that the tenant is the drill's own.
    pub(super) async fn open(
        addresses: &[Address],
        credentials: &AccessArgs,
        tenant: &TenantId,
    ) -> Result<Self, StepFailure> {
        let credentials = credentials.load()?;
        let (mut nodes, mut clusters) = (Vec::new(), BTreeSet::new());
        let mut regions = Vec::new();
        for address in addresses {
            let node = NodeConnection::open(address, &credentials, RESPONSE_TIMEOUT).await?;
            let status = node.response(node.admin().status(v1::StatusRequest::default()).await)?;
            clusters.insert(status.cluster_id);
            regions.push(status.region);
            nodes.push(node);
        }
        if clusters.len() > 1 {
            return Err(StepFailure::misconfigured(
                "the addresses belong to different clusters: drill each cluster separately",
            ));
        }
        let first = nodes.first().ok_or_else(no_address)?;
        check_tenant(first, tenant).await?;
        let v1::EpochsResponse { partitions, epochs } =
            first.response(first.reservations().epochs(v1::EpochsRequest {}).await)?;
        let partitions = u16::try_from(partitions).ok().and_then(NonZeroU16::new);
        let partitions =
            partitions.ok_or_else(|| StepFailure::unavailable("the node did not return its partitions"))?;
        let (tenant, orders) = (tenant.clone(), AtomicU64::new(0));
        Ok(Self {
            nodes,
            regions,
            tenant,
            partitions,
            epochs,
            orders,
            bank: Bank::default(),
            outcomes: Mutex::default(),
        })
    }

    /// The number of nodes. Indexes start at 0 and wrap around.
    pub(super) fn nodes(&self) -> usize {
        self.nodes.len()
    }

    pub(super) fn node(&self, at: usize) -> Result<&NodeConnection, StepFailure> {
        self.nodes.iter().cycle().nth(at).ok_or_else(no_address)
    }

    /// The index of the first node whose region is wanted.
    pub(super) fn find_node(&self, is_wanted: impl Fn(&str) -> bool) -> Option<usize> {
        self.regions.iter().position(|region| is_wanted(region))
    }

    /// Counts a payment with this outcome, for the report.
    pub(super) fn count(&self, outcome: &'static str) {
        *self.outcomes.lock().unwrap_or_else(PoisonError::into_inner).entry(outcome).or_default() += 1;
    }

    pub(super) fn outcomes(&self) -> BTreeMap<&'static str, u64> {
        self.outcomes.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Creates a payment whose key is a random UUID, as most clients send.
    pub(super) fn payment(&self, lease: Duration) -> Payment {
        let order = self.orders.fetch_add(1, Ordering::Relaxed);
        let key = uuid::Builder::from_random_bytes(random()).into_uuid().to_string();
        // A region that was declared lost, or restored from a backup, may have granted any key of a fixed home.
        let may_be_flagged = self.epochs.iter().any(|epoch| epoch.epoch > 1);
        Payment { order, key, may_be_flagged, amount: AMOUNT, lease }
    }

    /// Creates a payment with a new tagged key. Its home is `home`, or else the first one.
    pub(super) fn tagged_payment(&self, home: Option<&str>, lease: Duration) -> Result<Payment, StepFailure> {
        let order = self.orders.fetch_add(1, Ordering::Relaxed);
        let first = || self.epochs.first().map(|epoch| epoch.home.as_str());
        let home = home.or_else(first).ok_or_else(|| StepFailure::unavailable("the node did not return its homes"))?;
        let key = TaggedKey::mint(home, 0, clock::wall_unix_ms(), random());
        let key = key.map_err(|error| StepFailure::misconfigured(error.to_string()))?;
        let partition = u32::from(keys::partition(self.tenant.as_str(), &key.into(), self.partitions));
        let epoch = self.epochs.iter().find(|epoch| epoch.home == home && epoch.partition == partition);
        let key = IdempotencyKey::from(key.with_mint_epoch(epoch.map_or(0, |epoch| epoch.epoch)));
        Ok(Payment { order, key: key.as_str().to_owned(), may_be_flagged: false, amount: AMOUNT, lease })
    }

    /// Reserves a payment at a node.
    pub(super) async fn reserve(&self, at: usize, payment: &Payment) -> Result<DrillOutcome, StepFailure> {
        self.try_reserve(at, payment).await?.ok_or_else(|| {
            StepFailure::unavailable(
                "in doubt: an unreachable region may have granted the key, see docs/operations/lost-region.md",
            )
        })
    }

    /// Reserves a payment at a node. `None` if it is in doubt.
    pub(super) async fn try_reserve(&self, at: usize, payment: &Payment) -> Result<Option<DrillOutcome>, StepFailure> {
        let (node, sent) = (self.node(at)?, clock::monotonic());
        // The caller computes the digest, so another amount is another request under every policy.
        let digest = format!("{} for order {}", payment.amount, payment.order).into_bytes().into();
        let request = v1::ReserveRequest {
            tenant: self.tenant.to_string(),
            key: payment.key.clone(),
            endpoint: DRILL_ENDPOINT.to_owned(),
            fingerprint: Some(v1::Fingerprint { kind: Some(v1::fingerprint::Kind::Digest(digest)) }),
            nonce: random::<16>().to_vec().into(),
            client_version: CLIENT.to_owned(),
            lease_ms: u32::try_from(payment.lease.as_millis()).ok(),
            ..v1::ReserveRequest::default()
        };
        let outcome = match node.response(node.reservations().reserve(request).await)?.outcome {
            // Epoch 0 means a `local` grant. Each region makes those independently, so two of them may charge.
            Some(Outcome::Granted(grant)) if fencing(&grant).epoch == 0 => {
                // Concurrent requests would wait for its lease. If the release fails, the lease ends the grant.
                let (tenant, key) = (self.tenant.to_string(), payment.key.clone());
                let _ = node
                    .reservations()
                    .release(v1::ReleaseRequest { tenant, key, token: grant.token, ..Default::default() })
                    .await;
                Err(StepFailure::misconfigured(format!(
                    "{DRILL_ENDPOINT} is `local`, which guarantees nothing between regions: give it a policy of its \
                     own, see docs/operations/drills.md"
                )))
            }
            Some(Outcome::Granted(grant)) => {
                let start_within = Duration::from_millis(grant.start_within_ms.into());
                match clock::monotonic().since(sent) < start_within {
                    true => Ok(DrillOutcome::Granted(grant)),
                    false => Err(StepFailure::unavailable("a grant arrived after its time limit to start")),
                }
            }
            Some(Outcome::Replay(replay)) => Ok(DrillOutcome::Replay(replay.envelope.unwrap_or_default())),
            Some(Outcome::Mismatch(_) | Outcome::OtherCaller(_)) => Ok(DrillOutcome::Mismatch),
            Some(Outcome::InProgress(_)) => Ok(DrillOutcome::InProgress),
            Some(Outcome::OutcomeUnknown(_)) => Ok(DrillOutcome::OutcomeUnknown),
            Some(Outcome::InDoubt(_)) => return Ok(None),
            Some(Outcome::Superseded(_)) => {
                Err(StepFailure::unavailable(format!("the region of {} is behind", node.address)))
            }
            Some(Outcome::Expired(_)) => Err(StepFailure::misconfigured(
                "the key is older than the records that are kept: check this machine's clock",
            )),
            Some(Outcome::Limited(limited)) => Err(self.limit_error(&limited.limit)),
            None => Err(unknown_outcome()),
        };
        outcome.map(Some)
    }

    /// Records that a payment in doubt was charged. The retry that follows shows whether that had its effect.
    pub(super) async fn resolve_in_doubt(
        &self,
        at: usize,
        payment: &Payment,
        receipt: &v1::Envelope,
        signature: &v1::Signature,
    ) -> StepResult {
        let node = self.node(at)?;
        let request = v1::ResolveRequest {
            tenant: self.tenant.to_string(),
            key: payment.key.clone(),
            fencing: Some(v1::FencingToken::default()),
            verdict: Some(v1::resolve_request::Verdict::Executed(receipt.clone())),
            actor: signature.actor.clone(),
            reason: signature.reason.clone(),
            corrects: None,
        };
        node.response(node.reservations().resolve(request).await)?;
        Ok(())
    }

    /// Claims a payment whose outcome is unknown.
    pub(super) async fn claim(&self, at: usize, payment: &Payment) -> Result<v1::Granted, StepFailure> {
        let node = self.node(at)?;
        let request = v1::ClaimRequest {
            tenant: self.tenant.to_string(),
            key: payment.key.clone(),
            worker: CLIENT.to_owned(),
            nonce: random::<16>().to_vec().into(),
            ..v1::ClaimRequest::default()
        };
        match node.response(node.reservations().claim(request).await)?.outcome {
            Some(Claimed::Claimed(v1::Claimed { grant: Some(grant), .. })) => Ok(grant),
            Some(Claimed::NotClaimable(_)) => {
                Err(StepFailure::violated("a key whose outcome is unknown can be claimed", "it cannot"))
            }
            Some(Claimed::Limited(limited)) => Err(self.limit_error(&limited.limit)),
            Some(Claimed::Claimed(_)) | None => Err(unknown_outcome()),
        }
    }

    /// Completes a payment.
    pub(super) async fn complete(
        &self,
        at: usize,
        payment: &Payment,
        (grant, receipt): (&v1::Granted, &v1::Envelope),
    ) -> StepResult {
        let node = self.node(at)?;
        let request = v1::CompleteRequest {
            tenant: self.tenant.to_string(),
            key: payment.key.clone(),
            token: grant.token.clone(),
            envelope: Some(receipt.clone()),
            retention_ms: None,
        };
        match node.response(node.reservations().complete(request).await)?.outcome {
            Some(Completed::Completed(completed)) if completed.recorded() == v1::Recorded::Late => {
                Err(StepFailure::violated("the only response is recorded", "another one was recorded before"))
            }
            Some(Completed::Completed(_)) => Ok(()),
            None => Err(unknown_outcome()),
        }
    }

    fn limit_error(&self, limit: &str) -> StepFailure {
        StepFailure::misconfigured(format!(
            "the limit {limit} refuses the drill's keys: `holdfast ctl tenant show {}`",
            self.tenant
        ))
    }

    /// Books a charge, unless an earlier attempt did or a newer one has reached the bank, and returns the receipt.
    pub(super) fn charge(&self, payment: &Payment, grant: &v1::Granted) -> v1::Envelope {
        let token = fencing(grant);
        let before = self.bank.booked(payment.order).first().copied().filter(|_| grant.possible_duplicate);
        if before.is_none() && self.bank.accept_charge(payment.order, token) {
            self.bank.book(payment.order, token);
        }
        receipt(payment, before.unwrap_or(token))
    }

    /// Runs a service that receives a payment: charges it if it is granted, and returns the receipt. If there already
    /// is one, returns that.
    pub(super) async fn serve(&self, at: usize, payment: &Payment) -> Result<v1::Envelope, StepFailure> {
        let end = clock::monotonic().plus(SERVE_TIMEOUT);
        loop {
            match self.reserve(at, payment).await? {
                DrillOutcome::Granted(grant) => {
                    let receipt = self.charge(payment, &grant);
                    tokio::time::sleep(CHARGE_DURATION).await;
                    self.complete(at, payment, (&grant, &receipt)).await?;
                    return Ok(receipt);
                }
                DrillOutcome::Replay(receipt) => return Ok(receipt),
                DrillOutcome::InProgress if clock::monotonic() < end => tokio::time::sleep(PAUSE).await,
                DrillOutcome::InProgress | DrillOutcome::OutcomeUnknown => {
                    return Err(StepFailure::unavailable("the previous attempt did not complete: its service failed"));
                }
                DrillOutcome::Mismatch => {
                    return Err(StepFailure::violated("the same request is recognized", DrillOutcome::Mismatch));
                }
            }
        }
    }
}

/// Checks that the drill's tenant has no other endpoints, or that tenants need not be registered.
async fn check_tenant(node: &NodeConnection, tenant: &TenantId) -> StepResult {
    let ask = async |name: &str| {
        let request = v1::ListTenantsRequest { tenant: name.to_owned() };
        node.response(node.admin().list_tenants(request).await)
    };
    let ctl = format!("`holdfast ctl --address {} tenant", node.address);
    let all = ask("").await?;
    let Some(known) = all.tenants.iter().find(|known| known.tenant == tenant.as_str()) else {
        return match all.registered_only {
            false => Ok(()),
            true => Err(StepFailure::misconfigured(format!(
                "there is no tenant {tenant}. Create it: {ctl} create {tenant} --max-keys 10000 --reason drills`"
            ))),
        };
    };
    if known.closed {
        return Err(StepFailure::misconfigured(format!(
            "tenant {tenant} is closed: {ctl} reopen {tenant} --reason drills`"
        )));
    }
    let endpoints = ask(tenant.as_str()).await?.tenants.into_iter().flat_map(|known| known.endpoints);
    match endpoints.map(|usage| usage.endpoint).find(|endpoint| endpoint != DRILL_ENDPOINT) {
        None => Ok(()),
        Some(other) => Err(StepFailure::misconfigured(format!(
            "tenant {tenant} has keys of {other:?}, so it is in use: give the drill a tenant of its own"
        ))),
    }
}

/// The fencing token of a grant, which the bank compares.
pub(super) fn fencing(grant: &v1::Granted) -> FencingToken {
    let v1::FencingToken { epoch, sequence } = grant.fencing.unwrap_or_default();
    FencingToken { epoch, sequence }
}

/// A response that contains its fencing token and every possible byte, so that any change is detected.
fn receipt(payment: &Payment, token: FencingToken) -> v1::Envelope {
    let header = |value: String| v1::Header { name: "drill-receipt".to_owned(), value: value.into_bytes().into() };
    let headers = vec![header(payment.key.clone()), header(token.to_string())];
    v1::Envelope { status: 201, headers, body: (0..=u8::MAX).collect::<Vec<u8>>().into() }
}

pub(super) fn random<const BYTES: usize>() -> [u8; BYTES] {
    StdRng::try_from_rng(&mut rand::rngs::SysRng).expect("the system provides random bytes").random()
}

fn unknown_outcome() -> StepFailure {
    StepFailure::unavailable("the node returned an outcome of a newer version")
}

fn no_address() -> StepFailure {
    StepFailure::misconfigured("no address is given")
}
