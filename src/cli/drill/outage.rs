//! Rehearses the sudden loss of a region, with payments in flight. The operator stops or disconnects the region; the
//! drill follows the runbook in the others, and accounts for every payment. It never declares the region lost.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_client::proto::v1;

use super::deployment::{Deployment, PAUSE, Payment};
use super::report::{StepFailure, StepResult};
use super::steps::{LEASE, expect_first_grant, expect_one_charge, expect_replay};
use crate::base::clock;
use crate::cli::doubt_list::DoubtList;
use crate::cli::exit::Exit;
use crate::cli::output;

/// The number of concurrent customers. With their pauses they make up to 3,000 payments while the drill waits.
const CUSTOMERS: usize = 4;
const CUSTOMER_PAUSE: Duration = Duration::from_millis(400);
/// How long the operator has to stop the region, and then the others to take over.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(300);
/// The lease of the payments that are in flight when the region is lost.
const LONG_LEASE: Duration = Duration::from_secs(900);

/// A payment that was sent to the region.
struct Begun {
    payment: Payment,
    /// The bank's receipt, if it was charged.
    receipt: Option<v1::Envelope>,
}

/// Sends payments to a region until it is lost. Each that was charged must be replayed by the others, at once or after
/// its verdict, and none may be granted again.
pub(super) async fn outage(store: &Deployment, region: &str, signature: &v1::Signature) -> StepResult {
    let (inside, outside) =
        store.find_node(|name| name == region).zip(store.find_node(|name| name != region)).ok_or_else(|| {
            StepFailure::misconfigured(format!("--address needs a node in region {region}, and one in another region"))
        })?;
    let (survivor, token) = begin(store, inside).await?;
    let (crashed, _) = begin(store, inside).await?;
    output::emit_stderr(&format!("\nholdfast: payments are in flight: stop or disconnect region {region} now"));
    let mut payments = vec![crashed];
    for paid in join_all((0..CUSTOMERS).map(|_| pay_until_lost(store, inside))).await {
        payments.extend(paid?);
    }
    wait_for_takeover(store, outside, region).await?;

    store.serve(outside, &store.payment(LEASE)).await?;
    if let Some(receipt) = &survivor.receipt {
        store.complete(outside, &survivor.payment, (&token, receipt)).await?;
        expect_replay(store.reserve(outside, &survivor.payment).await?, receipt)?;
        store.count("completed_in_another_region");
    }
    let listed = DoubtList::read(store.node(outside)?).await?;
    let in_doubt: BTreeSet<&str> = listed.keys.iter().map(|key| key.key.as_str()).collect();
    for begun in &payments {
        let is_listed = in_doubt.contains(begun.payment.key.as_str());
        store.count(settle(store, outside, begun, is_listed, signature).await?);
    }
    Ok(())
}

/// Reserves and charges a new payment, and does not report that.
async fn begin(store: &Deployment, at: usize) -> Result<(Begun, v1::Granted), StepFailure> {
    let payment = store.payment(LONG_LEASE);
    let grant = expect_first_grant(store.reserve(at, &payment).await?, &payment)?;
    let receipt = Some(store.charge(&payment, &grant));
    Ok((Begun { payment, receipt }, grant))
}

/// Makes payments until a call fails, and returns all of them.
async fn pay_until_lost(store: &Deployment, at: usize) -> Result<Vec<Begun>, StepFailure> {
    let end = clock::monotonic().plus(OUTAGE_TIMEOUT);
    let mut payments = Vec::new();
    while clock::monotonic() < end {
        let mut begun = Begun { payment: store.payment(LEASE), receipt: None };
        let paid = async {
            let grant = expect_first_grant(store.reserve(at, &begun.payment).await?, &begun.payment)?;
            let receipt = begun.receipt.insert(store.charge(&begun.payment, &grant));
            tokio::time::sleep(CUSTOMER_PAUSE).await;
            store.complete(at, &begun.payment, (&grant, receipt)).await
        };
        let paid = paid.await;
        payments.push(begun);
        match paid {
            Err(StepFailure::Inconclusive(problem)) if problem.exit != Exit::Usage => return Ok(payments),
            other => other?,
        }
    }
    Err(StepFailure::misconfigured("the region still serves after five minutes: stop it while the drill runs"))
}

/// Waits until other regions hold the leases of all homes.
async fn wait_for_takeover(store: &Deployment, at: usize, region: &str) -> StepResult {
    let node = store.node(at)?;
    let end = clock::monotonic().plus(OUTAGE_TIMEOUT);
    while clock::monotonic() < end {
        let homes = node.response(node.admin().homes(v1::HomesRequest {}).await)?.homes;
        if homes.iter().all(|home| home.acting != region && home.lease_over_ms == 0) {
            return Ok(());
        }
        tokio::time::sleep(PAUSE).await;
    }
    Err(StepFailure::unavailable(format!("region {region} still acts for a home: see `holdfast ctl homes`")))
}

/// Does for a payment what the runbook says, and returns the name of its outcome.
async fn settle(
    store: &Deployment,
    at: usize,
    Begun { payment, receipt }: &Begun,
    is_listed: bool,
    signature: &v1::Signature,
) -> Result<&'static str, StepFailure> {
    let Some(receipt) = receipt else { return Ok(if is_listed { "not_charged_and_in_doubt" } else { "not_charged" }) };
    if is_listed {
        store.resolve_in_doubt(at, payment, receipt, signature).await?;
    }
    let retry = store.try_reserve(at, payment).await?;
    let unnamed = || StepFailure::violated("a charged payment is replayed, or can be listed and resolved", "in doubt");
    expect_replay(retry.ok_or_else(unnamed)?, receipt)?;
    expect_one_charge(store, payment)?;
    Ok(if is_listed { "in_doubt_and_resolved" } else { "replayed" })
}
