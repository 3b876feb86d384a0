//! The worker of docs/guides/tutorial.md: asks the bank about each held charge, and resolves its key.

mod bank;

use holdfast_client::client::{Claim, ClaimOutcome, Client, Envelope, Grant, KeyState, ListKeys, UpdateOutcome};
use serde_json::json;

#[derive(serde::Deserialize)]
#[serde(tag = "state", rename_all = "lowercase")]
enum Answer {
    Charged { charge: String },
    Cancelled,
    Pending,
}

async fn ask_bank(claim: &Grant) -> anyhow::Result<Answer> {
    let inquiry = json!({"reference": claim.key(), "token": claim.fencing().to_string()});
    Ok(serde_json::from_value(bank::post("/inquiries", inquiry).await?)?)
}

async fn resolve(client: &Client, claim: &Grant) -> anyhow::Result<&'static str> {
    Ok(match ask_bank(claim).await {
        Ok(Answer::Charged { charge }) => {
            let response = Envelope::new(201, json!({"charge": charge}).to_string());
            claim.complete(response.header("content-type", "application/json")).await?;
            "charged"
        }
        Ok(Answer::Cancelled) => match client.resolve_not_executed(claim, "bank-check", "cancelled").await? {
            UpdateOutcome::Done => "not charged",
            UpdateOutcome::Stale(_) => "taken over",
        },
        Ok(Answer::Pending) | Err(_) => {
            let _done_or_stale = claim.release().await?;
            "unknown, stays held"
        }
    })
}

#[tokio::main]
#[expect(clippy::print_stdout, reason = "the example prints its results")]
async fn main() -> anyhow::Result<()> {
    let client = Client::builder().nodes(["127.0.0.1:7400"]).connect().await?;
    let mut held = ListKeys::new("shop").state(KeyState::OutcomeUnknown).endpoint("POST /charges");
    loop {
        let page = client.list_keys(held.clone()).await?;
        for key in page.keys.into_iter().map(|summary| summary.key) {
            if let ClaimOutcome::Claimed(claimed) = client.claim(Claim::new("shop", &key, "bank-check")).await? {
                println!("{key}: {}", resolve(&client, &claimed.grant).await?);
            }
        }
        let Some(next) = page.next else { return Ok(()) };
        held = held.after(next);
    }
}
