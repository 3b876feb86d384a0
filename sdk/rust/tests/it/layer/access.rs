//! The layer with credentials that the store refuses.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use holdfast_client::client::{AccessToken, Client};
use holdfast_client::http::{Rules, Severity};
use holdfast_client::layer::IdempotencyLayer;

use super::{Bench, PATIENCE, answer, count, counting, full, post, ran};
use crate::fake::{Fault, Region, token};

/// Two nodes, and a layer that fails open.
async fn bench(token: AccessToken) -> anyhow::Result<Bench> {
    let (region, nodes) = Region::start(2)?;
    let client = Client::builder().nodes(nodes.iter().map(|node| node.address.to_string())).token(token);
    let layer = IdempotencyLayer::builder(client.connect().await?).tenant("acme").rules(Rules::of(Severity::Low));
    Ok(Bench {
        region,
        layer: layer.record_limit(Duration::from_millis(200)).build(),
        results: Arc::default(),
        _nodes: nodes,
    })
}

#[tokio::test]
async fn refused_credentials_do_not_fail_open_even_after_a_lost_send() -> anyhow::Result<()> {
    let (bench, runs) = (bench(AccessToken::new(&token('a'))?).await?, count());
    bench.region.fault(1, Fault::ResetsConnection);
    bench.region.fault(2, Fault::Forbidden);
    let forbidden = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!(forbidden.code() == "store-refused" && bench.region.reserves().len() == 2, "{}", forbidden.head());
    bench.region.require_token(&token('b'));
    let revoked = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!(revoked.code() == "store-refused" && ran(&runs) == 0, "{}", revoked.head());
    Ok(())
}

#[tokio::test]
async fn a_replaced_token_delivers_an_outcome_that_was_refused() -> anyhow::Result<()> {
    let current = AccessToken::new(&token('a'))?;
    let bench = bench(current.clone()).await?;
    let region = bench.region.clone();
    let app = move |_| {
        region.require_token(&token('b'));
        std::future::ready(answer(201, &[], full("paid")))
    };
    let first = bench.send(app, post("k", "{}")).await?;
    ensure!(first.header("idempotency-status") == Some("unrecorded"), "{}", first.head());
    current.replace(&token('b'))?;
    tokio::time::timeout(PATIENCE, bench.layer.settle()).await?;
    ensure!(bench.region.stored("k").is_some());
    Ok(())
}

#[tokio::test]
async fn an_unknown_tenant_does_not_fail_open_after_a_lost_send() -> anyhow::Result<()> {
    let bench = bench(AccessToken::new(&token('a'))?).await?;
    let runs = count();
    bench.region.fault(1, Fault::ResetsConnection);
    bench.region.fault(2, Fault::TenantUnknown);
    let refused = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!(refused.status == 503 && ran(&runs) == 0, "{}", refused.head());
    Ok(())
}

#[tokio::test]
async fn a_refused_token_does_not_fail_open_if_its_replacement_gets_no_response() -> anyhow::Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, token('a'))?;
    let bench = bench(AccessToken::from_file(file.path())?).await?;
    let runs = count();
    bench.region.require_token(&token('b'));
    bench.region.fault(1, Fault::ResetsConnection);
    bench.region.fault(2, Fault::ResetsConnection);
    let sent = bench.region.tokens().len();
    std::fs::write(&file, token('b'))?;
    let response = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    // If the periodic reload was first, nothing was refused, and this is an outage.
    let was_refused = bench.region.tokens().split_off(sent).contains(&token('a'));
    ensure!(ran(&runs) == usize::from(!was_refused), "{}", response.head());
    ensure!(bench.region.reserves().iter().any(|(node, _)| *node == 2), "the new token is sent to the other node too");
    Ok(())
}

#[tokio::test]
async fn an_answer_that_is_not_the_store_s_invites_a_retry_and_does_not_fail_open() -> anyhow::Result<()> {
    // A gRPC server without the store's services answers as a proxy without a route does.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let client = Client::builder().nodes([listener.local_addr()?.to_string()]).connect_lazy()?;
    let mut sidecar = tokio::task::JoinSet::new();
    let incoming = tonic::transport::server::TcpIncoming::from(listener);
    sidecar.spawn(tonic::transport::Server::builder().serve_with_incoming(tonic::service::Routes::default(), incoming));
    let layer = IdempotencyLayer::builder(client).tenant("acme").rules(Rules::of(Severity::Low)).build();
    let (bench, runs) = (Bench { layer, ..Bench::new(Rules::default()).await? }, count());
    let refused = bench.send(counting(&runs, 201), post("k", "{}")).await?;
    ensure!(refused.code() == "store-unavailable" && refused.header("retry-after") == Some("1"), "{}", refused.head());
    ensure!(ran(&runs) == 0);
    Ok(())
}
