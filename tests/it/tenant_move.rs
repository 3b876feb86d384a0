//! Moves a tenant to another cluster under load, by the steps of docs/guides/several-clusters.md, and makes the
//! mistakes that would repeat an effect.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{bail, ensure};
use futures_util::future::try_join_all;
use holdfast_client::client::{Checkpoint, Claim, Client, Envelope, Grant, Outcome, Reserve};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

use crate::gateway_fixture::route;
use crate::gateway_process::GatewayProcess;
use crate::harness::{self, Node, TestFolder};
use crate::http::{self, HttpResponse};
use crate::personal_data::ctl;
use crate::policies;
use crate::restore::restore;
use crate::upstream::Upstream;

const SIGNED: &str = "--actor me --reason test";
const ROUTE_SETTINGS: &str = "wait = \"2s\"\nfail = \"open\"";
const CALLERS: usize = 4;
/// New keys of a caller in each phase of the move. It retries each of them one phase later.
const KEYS_PER_PHASE: usize = 4;

async fn cluster(place: &TestFolder) -> anyhow::Result<Node> {
    place.start().server().critical().flag("--partitions", 2).flag("--tenants", "registered").run().await
}

async fn gateway(place: &TestFolder, store: &Node, settings: &str) -> anyhow::Result<GatewayProcess> {
    let folder = tempfile::tempdir_in(place.root())?.keep();
    GatewayProcess::before(store.address(), &folder, settings).await
}

async fn charge(gateway: &GatewayProcess, key: &str) -> anyhow::Result<HttpResponse> {
    let request = format!(
        "POST /charges HTTP/1.1\r\nhost: shop\r\nconnection: close\r\nidempotency-key: {key}\r\ncontent-length: 2\r\n\r\n{{}}"
    );
    http::send_raw(gateway.address(), request.as_bytes(), http::DEADLINE).await
}

/// Sends a key to all instances at once. Each has to return the response of its only effect.
async fn expect_once(service: &Upstream, instances: &[&GatewayProcess], key: &str) -> anyhow::Result<()> {
    for response in try_join_all(instances.iter().map(|instance| charge(instance, key))).await? {
        let effects = service.effects(key);
        let body = String::from_utf8_lossy(&response.body);
        ensure!(matches!(&effects[..], [only] if only.answer == body), "{key}: {body} after {effects:?}");
    }
    Ok(())
}

async fn expect_refused(service: &Upstream, gateway: &GatewayProcess, key: &str) -> anyhow::Result<()> {
    let before = service.arrivals(key);
    let code = charge(gateway, key).await?.code();
    ensure!(code == "store-refused" && service.arrivals(key) == before, "{key}: {code}");
    Ok(())
}

/// Runs `ctl tenant move`, and expects a text in its output.
async fn move_tenant(from: &Node, to: &Node, flags: &str, expected: &str) -> anyhow::Result<String> {
    run_move(from, to.address(), &format!("{flags} {SIGNED}"), expected).await
}

async fn run_move(from: &Node, to: SocketAddr, flags: &str, expected: &str) -> anyhow::Result<String> {
    let words = format!("ctl --address {} tenant move shop --to {to} {flags}", from.address());
    let run = Command::new(harness::binary()?).args(words.split_whitespace()).output().await?;
    let output = String::from_utf8([run.stdout, run.stderr].concat())?;
    ensure!(output.contains(expected) && run.status.success() == output.contains("Next, "), "{words}: {output}");
    Ok(output)
}

/// Runs `--finish`, and delays its change of the new cluster until `meanwhile` is done. Expects that it is refused.
async fn overtake_finish(
    from: &Node,
    to: &Node,
    meanwhile: impl AsyncFnOnce() -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    // Only a change carries the reason.
    const REASON: &str = "is-overtaken";
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let proxy = async {
        let (mut from_command, mut to_command) = listener.accept().await?.0.into_split();
        let (mut from_node, mut to_node) = TcpStream::connect(to.address()).await?.into_split();
        let requests = async {
            let mut received = Vec::new();
            let mut passed = 0;
            while !String::from_utf8_lossy(&received).contains(REASON) {
                to_node.write_all(received.split_at(passed).1).await?;
                passed = received.len();
                ensure!(from_command.read_buf(&mut received).await? > 0, "the command ended before its change");
            }
            meanwhile().await?;
            to_node.write_all(received.split_at(passed).1).await?;
            let _closed = tokio::io::copy(&mut from_command, &mut to_node).await;
            Ok(())
        };
        tokio::select! {
            result = requests => result,
            _ = tokio::io::copy(&mut from_node, &mut to_command) => Ok(()),
        }
    };
    let flags = format!("--finish --actor me --reason {REASON}");
    tokio::try_join!(proxy, run_move(from, listener.local_addr()?, &flags, "another command has changed")).map(drop)
}

/// Begins a move, and returns its id.
async fn begin(from: &Node, to: &Node) -> anyhow::Result<u32> {
    let output = move_tenant(from, to, "", "is moving").await?;
    Ok(output.split(' ').skip_while(|word| *word != "=").nth(1).unwrap_or_default().parse()?)
}

/// Two clusters, of which the first has the tenant, each with a gateway.
struct Clusters {
    old: GatewayProcess,
    new: GatewayProcess,
    source: Node,
    target: Node,
    service: Upstream,
    places: [TestFolder; 2],
}

impl Clusters {
    async fn start() -> anyhow::Result<Self> {
        let places = [TestFolder::new()?, TestFolder::new()?];
        let [place, other_place] = &places;
        let (source, target) = tokio::try_join!(cluster(place), cluster(other_place))?;
        ctl(&source, &format!("tenant create shop {SIGNED}"), 0)?;
        let service = Upstream::start().await?;
        let routes = route("/charges", service.address(), ROUTE_SETTINGS);
        let old = gateway(place, &source, &routes).await?;
        let new = gateway(place, &target, &routes).await?;
        Ok(Self { old, new, source, target, service, places })
    }

    /// Starts a gateway that asks both clusters.
    async fn gateway_to_both(&self, id: u32) -> anyhow::Result<GatewayProcess> {
        let routes = route("/charges", self.service.address(), ROUTE_SETTINGS);
        let settings = format!("move_id = {id}\nmove_to.nodes = [\"{}\"]\n{routes}", self.target.address());
        gateway(&self.places[0], &self.source, &settings).await
    }

    /// Sends new keys to the instances, and retries those of the phase before.
    async fn run_phase(&self, phase: usize, instances: &[&GatewayProcess]) -> anyhow::Result<()> {
        let call = async |caller: usize| {
            for number in 0..KEYS_PER_PHASE {
                // One instance alone, or all in a race.
                let first = instances.get(number..=number).unwrap_or(instances);
                expect_once(&self.service, first, &format!("{caller}-{phase}-{number}")).await?;
                let earlier = format!("{caller}-{}-{number}", phase.saturating_sub(1));
                expect_once(&self.service, instances, &earlier).await?;
            }
            anyhow::Ok(())
        };
        try_join_all((0..CALLERS).map(call)).await.map(drop)
    }

    /// An attempt that breaks off after its effect is not repeated by the other instance.
    async fn expect_held(&self, one: &GatewayProcess, other: &GatewayProcess) -> anyhow::Result<()> {
        let cut = async |key: &str, first, second| {
            let statuses = [charge(first, key).await?.status, charge(second, key).await?.status];
            ensure!(statuses == [502, 409] && self.service.effects(key).len() == 1, "{key}: {statuses:?}");
            Ok(())
        };
        tokio::try_join!(cut("cut.1", one, other), cut("cut.2", other, one)).map(drop)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_deploy_repeats_nothing_and_a_short_wait_is_refused() -> anyhow::Result<()> {
    let clusters = Clusters::start().await?;
    let Clusters { old, new, source, target, service, .. } = &clusters;
    clusters.run_phase(0, &[old]).await?;
    let both = &clusters.gateway_to_both(begin(source, target).await?).await?;
    clusters.run_phase(1, &[old, both]).await?;
    clusters.run_phase(2, &[both]).await?;
    clusters.expect_held(old, both).await?;

    move_tenant(source, target, "--finish", "lacks the outcome of some keys").await?;
    ctl(target, &format!("tenant reopen shop {SIGNED}"), 0)?;
    expect_refused(service, new, "0-0-0").await?;
    let is_logged = async || Ok(new.output().contains("may lack its keys").then_some(()));
    harness::until("the refusal is logged", harness::START_DEADLINE, is_logged).await?;
    // The refusal has stopped no caller, so the deploy can still be rolled back.
    clusters.run_phase(3, &[old, both]).await?;

    ctl(target, &format!("tenant reopen shop --accept-duplicates {SIGNED}"), 0)?;
    charge(new, "0-0-0").await?;
    ensure!(service.effects("0-0-0").len() == 2, "without the guard the effect is repeated, and this test sees that");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_finishes_under_load_once_the_earlier_keys_have_expired() -> anyhow::Result<()> {
    let clusters = Clusters::start().await?;
    let Clusters { old, new, source, target, service, .. } = &clusters;
    let brief = "[policy.all]\nendpoints = [\"*\"]\nseverity = \"high\"\nlease = \"1s\"\nretention = \"1s\"\n";
    policies::apply(source.address(), 0, brief).await?;
    expect_once(service, &[old], "earlier").await?;
    policies::apply(source.address(), 1, "[policy.all]\nendpoints = [\"*\"]\nseverity = \"critical\"\n").await?;
    let both = &clusters.gateway_to_both(begin(source, target).await?).await?;
    clusters.run_phase(0, &[both]).await?;
    let has_expired = async || Ok(ctl(source, "key show shop earlier", 4).ok());
    harness::until("the earlier key is removed", harness::START_DEADLINE, has_expired).await?;

    let is_finished = Cell::new(false);
    let load = async {
        let mut phase = 1;
        while !is_finished.get() {
            clusters.run_phase(phase, &[both]).await?;
            phase += 1;
        }
        Ok(phase)
    };
    let finish = async { move_tenant(source, target, "--finish", "has moved").await.map(|_| is_finished.set(true)) };
    let (phase, ()) = tokio::try_join!(load, finish)?;
    clusters.run_phase(phase, &[both, new]).await?;
    clusters.run_phase(phase + 1, &[new]).await?;
    ensure!(service.all_effects().len() == 1 + CALLERS * KEYS_PER_PHASE * (phase + 2));
    clusters.expect_held(both, new).await?;

    // Neither a repeated command nor a rollback of two steps gives the old cluster the tenant back.
    move_tenant(source, target, "", "has moved").await?;
    move_tenant(target, source, "--finish", "lacks the outcome of some keys").await?;
    expect_refused(service, old, &format!("0-{}-0", phase + 1)).await?;
    ensure!(ctl(source, "tenant list", 0)?.contains("secondary"));
    ensure!(ctl(source, "audit --action move-tenant", 0)?.contains("secondary, with cluster"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_hands_no_tenant_over() -> anyhow::Result<()> {
    let places = [TestFolder::new()?, TestFolder::new()?];
    let (source, target) = tokio::try_join!(cluster(&places[0]), cluster(&places[1]))?;
    ctl(&source, &format!("tenant create shop {SIGNED}"), 0)?;
    source.stop().await?;
    restore(places[0].data(), &[]).await?;
    let source = cluster(&places[0]).await?;
    crate::restore::accept_loss(source.address()).await?;
    begin(&source, &target).await?;
    move_tenant(&source, &target, "--finish", "the cluster was restored").await?;
    ensure!(!ctl(&source, "tenant list", 0)?.contains("secondary"), "the refusal has stopped its callers");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_finish_that_is_overtaken_makes_no_second_primary() -> anyhow::Result<()> {
    let Clusters { old, new, source, target, service, .. } = &Clusters::start().await?;
    begin(source, target).await?;
    let go_back = async || move_tenant(target, source, "--finish", "has moved").await;
    overtake_finish(source, target, go_back).await?;

    // Afterwards both clusters have the roles that the delayed command has read, but later revisions.
    let there_and_back = async || {
        move_tenant(source, target, "--finish", "has moved").await?;
        go_back().await
    };
    overtake_finish(source, target, there_and_back).await?;
    expect_once(service, &[old], "paid").await?;
    expect_refused(service, new, "paid").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_that_is_badly_prepared_does_not_begin() -> anyhow::Result<()> {
    let mut clusters = Clusters::start().await?;
    let Clusters { old, new, source, target, service, .. } = &clusters;
    ctl(target, &format!("tenant create shop {SIGNED}"), 0)?;
    expect_refused(service, &clusters.gateway_to_both(7).await?, "early").await?;
    move_tenant(source, target, "--finish", "without --finish").await?;
    move_tenant(source, source, "", "both nodes have the cluster_id").await?;

    expect_once(service, &[old], "paid").await?;
    let policy = "[policy.all]\nendpoints = [\"*\"]\nseverity = \"critical\"\nretention = \"90d\"\n";
    policies::apply(source.address(), 0, policy).await?;
    move_tenant(source, target, "", "promises less for POST /charges (retention)").await?;
    policies::apply(target.address(), 0, policy).await?;

    expect_once(service, &[new], "of-another-team").await?;
    move_tenant(source, target, "", "has keys in the new cluster").await?;
    ctl(target, &format!("tenant close shop {SIGNED}"), 0)?;
    let both = &clusters.gateway_to_both(begin(source, target).await?).await?;
    expect_once(service, &[both], "early").await?;

    // The endpoint fails open, but not because of the new cluster. The old one gets its grant back.
    let Clusters { old, target, service, .. } = &mut clusters;
    target.kill()?;
    ensure!(charge(both, "outage").await?.code() == "store-unavailable" && service.arrivals("outage") == 0);
    expect_once(service, &[old], "outage").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_of_both_clusters_has_the_flags_and_checkpoints_of_each() -> anyhow::Result<()> {
    let Clusters { source, target, .. } = &Clusters::start().await?;
    for node in [source, target] {
        policies::apply(node.address(), 0, "[policy.all]\nendpoints = [\"*\"]\nseverity = \"high\"\n").await?;
    }
    let id = begin(source, target).await?;
    move_tenant(source, target, "--finish", "has moved").await?;
    let new = Client::builder().nodes([target.address().to_string()]).connect().await?;
    let both = Client::builder().nodes([source.address().to_string()]).move_to(id, new.clone()).connect().await?;
    let reserve = |key: &str| Reserve::new("shop", key).digest("job").repeatable();
    let granted = async |client: &Client, key: &str| -> anyhow::Result<Grant> {
        harness::until("the key is granted", harness::START_DEADLINE, async || {
            match client.reserve(reserve(key).wait(Duration::from_secs(5))).await? {
                Outcome::Granted(grant) => Ok(Some(grant)),
                Outcome::InProgress { .. } => Ok(None),
                other => bail!("{key}: {other:?}"),
            }
        })
        .await
    };
    for (key, first, second) in [("job-1", &new, &both), ("job-2", &both, &new)] {
        let charged = Checkpoint { name: "charged".to_owned(), data: "7".into() };
        let dying = granted(first, key).await?;
        let _current = dying.checkpoint(charged.clone()).await?;
        let _shortened = dying.extend(Duration::from_millis(100)).await?;
        let retry = granted(second, key).await?;
        ensure!(retry.possible_duplicate() && retry.previous_checkpoint() == Some(&charged), "{retry:?}");
        retry.complete(Envelope::new(200, "done")).await?;
        // Each cluster has its own lease of the first attempt, and that of the old one may end later.
        let outcome = harness::until("the first attempt has ended", harness::START_DEADLINE, async || {
            let outcome = first.reserve(reserve(key)).await?;
            Ok((!matches!(outcome, Outcome::InProgress { .. })).then_some(outcome))
        })
        .await?;
        ensure!(matches!(outcome, Outcome::Replay(_)), "{key}: {outcome:?}");
    }
    ensure!(both.lookup("shop", "job-3").await?.is_none());
    granted(&new, "job-3").await?.complete(Envelope::new(200, "done")).await?;
    ensure!(matches!(both.reserve(reserve("job-3")).await?, Outcome::Replay(_)));
    let record = both.lookup("shop", "job-3").await?;
    ensure!(record.is_some_and(|record| record.envelope.is_some()), "the released record hides the response");
    let claimed = both.claim(Claim::new("shop", "job-2", "worker")).await;
    ensure!(claimed.is_err_and(|error| error.code() == "tenant-closed"), "a claim asks the secondary alone");
    let tagged = both.reserve(reserve(both.mint_key("shop", "local")?.as_str())).await;
    ensure!(tagged.as_ref().is_err_and(|error| error.message().contains("send untagged keys")), "{tagged:?}");

    // After a further move, both clusters of this client would be secondaries.
    let place = TestFolder::new()?;
    begin(target, &cluster(&place).await?).await?;
    ensure!(both.reserve(reserve("job-4")).await.is_err_and(|error| error.message().contains("has no move")));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_wrong_cluster_refuses_even_if_the_endpoint_fails_open() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = cluster(&place).await?;
    let service = Upstream::start().await?;
    let gateway = gateway(&place, &node, &route("/charges", service.address(), "fail = \"open\"")).await?;
    expect_refused(&service, &gateway, "never-here").await?;
    ctl(&node, "tenant create shop --actor me --reason test", 0)?;
    expect_once(&service, &[&gateway], "earlier").await?;
    ctl(&node, "tenant close shop --actor me --reason test", 0)?;
    expect_refused(&service, &gateway, "closed").await?;
    expect_once(&service, &[&gateway], "earlier").await
}
