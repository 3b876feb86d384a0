//! How fast a check settles many held keys, and what that costs the orders beside it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_chaos::check_server::{Answer, CheckServer, ChecksFile, Question};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::queries_client::QueriesClient;
use holdfast_client::proto::v1::reserve_response::Outcome;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::client::{self, Client};
use crate::cluster::{self, Cluster, ClusterConfig};
use crate::key_calls::{self, AGREEMENT_TIMEOUT, ReserveCall, SHORT_MS, TENANT};
use crate::metrics::Scraped;
use crate::{clock, harness, payload, soak};

const ORDERS_PER_S: u32 = 50;
/// How long orders are measured before the check is named, and after the last verdict.
const QUIET: Duration = Duration::from_secs(30);
/// It only ends a run that hangs.
const DEADLINE: Duration = Duration::from_secs(30 * 60);
/// The keys whose verdict is compared at the end.
const SAMPLE: usize = 200;

fn held_call(number: u32, nonce: u64) -> ReserveCall {
    ReserveCall::new(&format!("held-{number}"), nonce).endpoint("pay").once()
}

/// Keys with an even number were executed.
fn answer(question: &Question) -> Answer {
    if question.key.ends_with(['0', '2', '4', '6', '8']) {
        Answer::Executed(question.key.clone())
    } else {
        Answer::NotExecuted
    }
}

/// Whether a node lists a held key. Its metric would not do, because that leaves out the keys that await a check.
async fn has_held_keys(address: SocketAddr) -> anyhow::Result<bool> {
    let mut queries = QueriesClient::new(client::channel(address)?);
    let state = api::KeyState::OutcomeUnknown.into();
    let mut list = api::ListKeysRequest { tenant: TENANT.to_owned(), state, ..Default::default() };
    loop {
        let page = queries.list_keys(list.clone()).await?.into_inner();
        if !page.keys.is_empty() || page.next.is_empty() {
            return Ok(!page.keys.is_empty());
        }
        list.after = page.next;
    }
}

/// Places orders at a fixed rate until `work` ends, and returns a line with their times. Each counts from when it was due.
async fn orders_during(
    client: &Client,
    name: &'static str,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<String> {
    let (begun, mut orders, mut work) = (clock::now(), JoinSet::new(), std::pin::pin!(work));
    for number in 0.. {
        let (due, client) = (begun + Duration::from_secs(number) / ORDERS_PER_S, client.clone());
        tokio::select! {
            ended = &mut work => {
                ended?;
                break;
            }
            () = sleep(due.saturating_sub(clock::now())) => {}
        }
        orders.spawn(async move {
            let key = format!("{name}-{number}");
            let grant = ReserveCall::new(&key, 1).endpoint("order").once().granted(&client).await?;
            key_calls::complete(&client, &key, &grant, &payload::envelope(1, 100)).await?;
            anyhow::Ok(clock::now() - due)
        });
    }
    let took = clock::now() - begun;
    let mut times = orders.join_all().await.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    times.sort();
    let at = |percent: usize| times.get(times.len() * percent / 100).context("there was no order");
    Ok(format!("{name}: {took:.0?}, {} orders, p50 {:.1?}, p99 {:.1?}\n", times.len(), at(50)?, at(99)?))
}

async fn name_check(cluster: &mut Cluster, url: &str) -> anyhow::Result<()> {
    let file = cluster.root().join("pay.toml");
    std::fs::write(&file, format!("[policy.pay]\nendpoints = ['pay']\nseverity = 'high'\ncheck = '{url}'\n"))?;
    let file = file.display().to_string();
    cluster.ctl(1, &["policy", "apply", &file, "--actor", "ada", "--reason", "a check"]).await.map(drop)
}

/// Three nodes hold the keys of one endpoint, which then gets a check. `KEYS` changes their number.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn soak_a_check_settles_many_held_keys_beside_orders() -> anyhow::Result<()> {
    let Some(out) = soak::out() else { return Ok(()) };
    let (keys, checks) = (harness::number("KEYS", 100_000)?, ChecksFile::new()?);
    let config = ClusterConfig::default().flag("--checks-file", checks.path().display());
    cluster::with_cluster(config, async |cluster| {
        let check = CheckServer::bind(cluster.own_address(), &checks, TENANT).await?;
        let (url, questions, mut beside) = (check.url().to_owned(), Arc::new(AtomicU32::new(0)), JoinSet::new());
        let counted = Arc::clone(&questions);
        beside.spawn(check.serve(move |question| {
            counted.fetch_add(1, Ordering::Relaxed);
            std::future::ready(answer(&question))
        }));
        let address = cluster.addresses(1)?.api;
        let client = &Client::grpc(address)?;
        let hold = |number| async move {
            let call = held_call(number, 1).lease_ms(5 * SHORT_MS);
            let is_granted = async || Ok(matches!(call.send(client).await, Ok(Outcome::Granted(_))).then_some(()));
            harness::until("a grant", AGREEMENT_TIMEOUT, is_granted).await
        };
        stream::iter(0..keys).map(hold).buffer_unordered(128).try_collect::<()>().await?;
        let is_held =
            async || Ok((Scraped::of(address).await?.sum("holdfast_keys_held") == f64::from(keys)).then_some(()));
        harness::until("all keys are held", AGREEMENT_TIMEOUT, is_held).await?;

        let quiet = async || {
            sleep(QUIET).await;
            Ok(())
        };
        let settle = async {
            name_check(cluster, &url).await?;
            // Lists would delay the orders, so they wait for the last question.
            let is_settled = async || {
                Ok((questions.load(Ordering::Relaxed) >= keys && !has_held_keys(address).await?).then_some(()))
            };
            harness::until("all keys are settled", DEADLINE, is_settled).await
        };
        let mut figures = orders_during(client, "before", quiet()).await?;
        figures += &orders_during(client, "settling", settle).await?;
        figures += &orders_during(client, "after", quiet()).await?;
        figures += &format!("{keys} held keys, {} questions\n", questions.load(Ordering::Relaxed));
        harness::report(&figures);
        std::fs::write(out.join("checks.txt"), figures)?;

        // The step is odd, so that both verdicts are among them.
        for number in (0..keys).step_by((keys as usize / SAMPLE) | 1) {
            let retry = held_call(number, 2);
            if number % 2 == 0 {
                ensure!(retry.replayed(client).await?.body == format!("held-{number}"), "the response of {number}");
            } else {
                ensure!(retry.granted(client).await?.possible_duplicate, "the retry of {number} is not flagged");
            }
        }
        Ok(())
    })
    .await
}
