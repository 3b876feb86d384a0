//! Which resends the retry budget limits: those that leave a slow node, and not those that leave a silent one.

use std::time::Duration;

use anyhow::ensure;
use futures_util::future::join_all;
use holdfast_client::client::{Client, Transport};

use crate::client::{PATIENCE, TRANSPORTS, builder, granted};
use crate::fake::{Fault, Region};

/// The resends of the smallest budget.
const BUDGET: usize = 10;
const CALLS: usize = 2 * BUDGET;

/// Makes all calls at once, and counts their grants.
async fn grants(client: &Client) -> usize {
    let keys: Vec<String> = (0..CALLS).map(|number| format!("k{number}")).collect();
    join_all(keys.iter().map(|key| granted(client, key))).await.into_iter().flatten().count()
}

#[tokio::test]
async fn more_calls_leave_a_silent_region_than_the_budget_holds() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let ((own, nodes), (_other, far)) = (Region::start(3)?, Region::start(1)?);
        let client = builder(&nodes, transport).fallback_nodes(far.iter().map(|node| node.address.to_string()));
        let client = client.retry_budget(0.001, 0.0).connect().await?;
        (1..=3).for_each(|node| own.fault(node, Fault::Slow(PATIENCE)));
        assert_eq!(grants(&client).await, CALLS, "{transport:?}");
    }
    Ok(())
}

#[tokio::test]
async fn leaving_a_node_that_answers_other_calls_takes_from_the_budget() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(2)?;
    let client = builder(&nodes, Transport::Unary).attempt_timeout(Duration::from_secs(2));
    let client = client.retry_budget(0.000_001, 0.0).connect().await?;
    region.next_faults([Fault::LosesResponses; CALLS]);
    let other_calls = async {
        while region.reserves().len() < CALLS || client.lookup("acme", "other").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        count = grants(&client) => assert_eq!(count, BUDGET),
        () = other_calls => anyhow::bail!("a lookup has failed"),
    }
    Ok(())
}

#[tokio::test]
async fn a_budget_of_zero_allows_no_resend_to_another_node() -> anyhow::Result<()> {
    let (region, nodes) = Region::start(2)?;
    let client = builder(&nodes, Transport::Unary).retry_budget(0.0, 0.0).connect().await?;
    region.fault(1, Fault::ResetsConnection);
    ensure!(granted(&client, "k").await.is_err() && region.reserves().len() == 1);
    Ok(())
}
