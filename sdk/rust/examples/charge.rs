//! Example: charges a card once, however often the request is repeated, by reserve, charge and complete.
//!
//! ```sh
//! cargo run -p holdfast-client --example charge -- 127.0.0.1:7400 invoice-7
//! ```

use std::time::Duration;

use anyhow::{Context as _, bail};
use holdfast_client::client::{Client, Envelope, Outcome, Reserve};
use holdfast_client::http::{Stored, decode_envelope};

/// The payment provider. A real one gets the fencing token as its own idempotency key, or compares it.
pub(crate) trait Provider {
    /// Charges an invoice, and returns the identifier of the charge.
    fn charge(&mut self, invoice: &str, cents: u64) -> anyhow::Result<String>;
}

/// Handles a request to charge an invoice: returns a new charge, or the response of the first one.
///
/// # Errors
/// If the caller has to retry later, or must not retry.
pub(crate) async fn charge(
    client: &Client,
    provider: &mut impl Provider,
    invoice: &str,
    cents: u64,
) -> anyhow::Result<Envelope> {
    // The same invoice with another amount is a different request, and is refused.
    let reserve = Reserve::new("shop", invoice)
        .request("POST", "/v1/charges", [], format!("{{\"invoice\":\"{invoice}\",\"cents\":{cents}}}"))
        .lease(Duration::from_secs(30))
        .wait(Duration::from_secs(10));
    let grant = match client.reserve(reserve).await? {
        Outcome::Granted(grant) => grant,
        Outcome::Replay(replay) => {
            if let Some(Stored::Outcome { status, .. }) = decode_envelope(replay.envelope.clone()) {
                bail!("the charge of {invoice} ended with {status}, and its response is not stored: do not retry");
            }
            return Ok(replay.envelope);
        }
        Outcome::Mismatch => bail!("{invoice} was charged with another amount"),
        Outcome::InProgress { retry_after } => bail!("{invoice} is being charged: retry in {retry_after:?}"),
        Outcome::OutcomeUnknown { .. } => bail!("it is unknown whether {invoice} was charged: see `recover`"),
        other @ (Outcome::InDoubt { .. } | Outcome::Superseded { .. } | Outcome::Expired | Outcome::Limited { .. }) => {
            bail!("{invoice} cannot be charged now: {other:?}")
        }
    };
    if grant.possible_duplicate() {
        bail!("{invoice} may have been charged before: check the provider's records first");
    }
    // After this call the outcome has to be reported. Before it, dropping the grant is sufficient.
    grant.start()?;
    let response = match provider.charge(invoice, cents) {
        Ok(charge) => Envelope::new(201, format!("{{\"charge\":\"{charge}\"}}")),
        Err(refused) => Envelope::new(402, format!("{{\"refused\":\"{refused}\"}}")),
    };
    let response = response.header("content-type", "application/json");
    // The effect is done. `complete` has already resent the outcome several times when it fails; the key is then left
    // to a recovery process (see the example `recover`).
    grant.complete(response.clone()).await.context("the charge was made, and its outcome could not be stored")?;
    Ok(response)
}

/// A provider that accepts every charge.
struct Generous;

impl Provider for Generous {
    fn charge(&mut self, invoice: &str, cents: u64) -> anyhow::Result<String> {
        Ok(format!("{invoice}-{cents}"))
    }
}

#[tokio::main]
#[expect(clippy::print_stdout, reason = "the example prints its result")]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let nodes = arguments.next().unwrap_or_else(|| "127.0.0.1:7400".to_owned());
    let invoice = arguments.next().unwrap_or_else(|| "invoice-7".to_owned());
    let client = Client::builder().nodes(nodes.split(',')).client_version("charge/1").connect().await?;
    let response = charge(&client, &mut Generous, &invoice, 1_999).await?;
    println!("{} {}", response.status, String::from_utf8_lossy(&response.body));
    Ok(())
}
