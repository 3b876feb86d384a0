//! The steps of a drill. Each has payments of its own and returns a result.

use std::time::Duration;

use futures_util::future::join_all;
use holdfast_client::proto::v1;

use super::deployment::{Deployment, DrillOutcome, PAUSE, Payment, fencing};
use super::report::{StepFailure, StepResult};
use crate::base::clock;

/// The lease of a charge: longer than any pause of a healthy machine.
pub(super) const LEASE: Duration = Duration::from_secs(10);
/// The lease of a service that crashes: long enough for the first answer from another continent.
const SHORT_LEASE: Duration = Duration::from_secs(2);
/// Maximum time until a lapse is visible.
const LAPSE_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of concurrent requests.
const AT_ONCE: usize = 16;

/// A step of a drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Ready,
    LostAnswer,
    Replay,
    Payload,
    AtOnce,
    Crash,
    Failover,
}

impl Step {
    /// All steps, in order.
    pub(super) const ALL: [Self; 7] =
        [Self::Ready, Self::LostAnswer, Self::Replay, Self::Payload, Self::AtOnce, Self::Crash, Self::Failover];

    /// The stable name in documents and metrics.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::LostAnswer => "lost-answer",
            Self::Replay => "replay",
            Self::Payload => "payload",
            Self::AtOnce => "at-once",
            Self::Crash => "crash",
            Self::Failover => "failover",
        }
    }

    /// A description of the guarantee.
    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::Ready => "every address responds, and the drill has a tenant",
            Self::LostAnswer => "a retry gets a response that was lost on its way",
            Self::Replay => "every address returns the first response, byte for byte",
            Self::Payload => "every address refuses another request with the same key",
            Self::AtOnce => "concurrent requests result in one charge",
            Self::Crash => "the attempt after a crash is flagged, and fences the first",
            Self::Failover => "another region takes over, and no payment is lost or doubled",
        }
    }
}

/// The service charges a payment, but its response is lost. The caller retries while the first attempt is running, and
/// after it has completed. Once with a UUID, and once with a tagged key.
pub(super) async fn lost_answer(store: &Deployment) -> StepResult {
    for payment in [store.payment(LEASE), store.tagged_payment(None, LEASE)?] {
        let grant = expect_first_grant(store.reserve(0, &payment).await?, &payment)?;
        let receipt = store.charge(&payment, &grant);
        let meanwhile = store.reserve(1, &payment).await?;
        if meanwhile != DrillOutcome::InProgress {
            return Err(StepFailure::violated("a retry during the first attempt has to wait", meanwhile));
        }
        store.complete(0, &payment, (&grant, &receipt)).await?;
        expect_replay(store.reserve(1, &payment).await?, &receipt)?;
        expect_one_charge(store, &payment)?;
    }
    Ok(())
}

/// A retry gets the first response from every node.
pub(super) async fn replay(store: &Deployment) -> StepResult {
    let payment = store.payment(LEASE);
    let receipt = store.serve(0, &payment).await?;
    for at in 0..store.nodes() {
        expect_replay(store.reserve(at, &payment).await?, &receipt)?;
    }
    expect_one_charge(store, &payment)
}

/// A key is used for another payment.
pub(super) async fn payload(store: &Deployment) -> StepResult {
    let payment = store.payment(LEASE);
    store.serve(0, &payment).await?;
    let other = Payment { amount: payment.amount + 1, ..payment };
    for at in 0..store.nodes() {
        let outcome = store.reserve(at, &other).await?;
        if outcome != DrillOutcome::Mismatch {
            return Err(StepFailure::violated("another amount is refused", outcome));
        }
    }
    Ok(())
}

/// Concurrent requests for one payment, as from a caller who does not wait for answers or a proxy that retries.
pub(super) async fn at_once(store: &Deployment) -> StepResult {
    let payment = store.payment(LEASE);
    let receipts = join_all((0..AT_ONCE).map(|at| store.serve(at, &payment))).await;
    // A duplicate charge is reported even if some requests failed.
    if store.bank.booked(payment.order).len() > 1 {
        return expect_one_charge(store, &payment);
    }
    let receipts = receipts.into_iter().collect::<Result<Vec<_>, _>>()?;
    let Some((first, others)) = receipts.split_first() else { return Ok(()) };
    others.iter().try_for_each(|other| expect_replay(DrillOutcome::Replay(other.clone()), first))?;
    expect_one_charge(store, &payment)
}

/// A service gets a grant and crashes. No other attempt is granted before its lease has expired. The next grant is
/// flagged, and its fencing token makes the bank refuse a late charge of the first.
pub(super) async fn crash(store: &Deployment) -> StepResult {
    let (payment, begun) = (store.payment(SHORT_LEASE), clock::monotonic());
    let crashed = expect_first_grant(store.reserve(0, &payment).await?, &payment)?;
    let next = loop {
        let outcome = store.reserve(1, &payment).await?;
        let waited = clock::monotonic().since(begun);
        match outcome {
            // The lease began after the request was sent, so it cannot end earlier.
            DrillOutcome::Granted(_) | DrillOutcome::OutcomeUnknown if waited < SHORT_LEASE => {
                return Err(StepFailure::violated("no other attempt starts before the lease has expired", outcome));
            }
            DrillOutcome::Granted(grant) if grant.possible_duplicate => break grant,
            DrillOutcome::OutcomeUnknown => break store.claim(1, &payment).await?,
            DrillOutcome::InProgress if waited < LAPSE_TIMEOUT => tokio::time::sleep(PAUSE).await,
            DrillOutcome::Granted(_) | DrillOutcome::InProgress | DrillOutcome::Replay(_) | DrillOutcome::Mismatch => {
                return Err(StepFailure::violated("a flagged grant, or an unknown outcome", outcome));
            }
        }
    };
    let (older, newer) = (fencing(&crashed), fencing(&next));
    if !store.bank.accept_charge(payment.order, newer) || store.bank.accept_charge(payment.order, older) {
        let expected = format!("a fencing token newer than {older}, so that the bank refuses the crashed service");
        return Err(StepFailure::violated(expected, newer));
    }
    let receipt = store.charge(&payment, &next);
    store.complete(1, &payment, (&next, &receipt)).await?;
    expect_replay(store.reserve(0, &payment).await?, &receipt)?;
    expect_one_charge(store, &payment)
}

/// Expects the first grant of a new key.
pub(super) fn expect_first_grant(outcome: DrillOutcome, payment: &Payment) -> Result<v1::Granted, StepFailure> {
    if let DrillOutcome::Granted(grant) = &outcome
        && grant.attempt == 1
        && (payment.may_be_flagged || !grant.possible_duplicate)
    {
        return Ok(grant.clone());
    }
    Err(StepFailure::violated("a new key is granted, as its first attempt", outcome))
}

/// Expects a replay of the receipt.
pub(super) fn expect_replay(outcome: DrillOutcome, receipt: &v1::Envelope) -> StepResult {
    if outcome == DrillOutcome::Replay(receipt.clone()) {
        return Ok(());
    }
    Err(StepFailure::violated("the first response, byte for byte", outcome))
}

/// Expects exactly one charge at the bank.
pub(super) fn expect_one_charge(store: &Deployment, payment: &Payment) -> StepResult {
    match store.bank.booked(payment.order).len() {
        1 => Ok(()),
        charges => Err(StepFailure::violated("one charge", format!("{charges} charges"))),
    }
}
