//! Webhooks whose sender has given up: the store keeps them, and `ctl key redeliver` runs each once.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, ensure};
use hmac::{Hmac, KeyInit as _, Mac as _};
use holdfast::base::clock;
use sha2::Sha256;
use tokio::process::Command;

use super::process::Gateway;
use super::upstream::{Behaviour, ReceivedRequest, Upstream, answer};
use super::{code, file};
use crate::cluster::{self, ClusterConfig};
use crate::harness::{self, TestFolder, until};
use crate::http::HttpResponse;
use crate::key_calls::AGREEMENT_TIMEOUT;
use crate::regions::{REGIONS, until_granted, until_replicated};

const SECRET: &str = "whsec_test";
const POLICY: &str = "[policy.hooks]\nendpoints = ['charges']\nseverity = 'high'\nlease = '1s'\n";

/// A handler that checks the signature itself too, with a tolerance of a minute.
struct Handler {
    upstream: Upstream,
    is_broken: Arc<AtomicBool>,
    ran: Arc<Mutex<Vec<String>>>,
}

fn signature(unix_s: u64, body: &[u8]) -> String {
    let mac = Hmac::<Sha256>::new_from_slice(SECRET.as_bytes()).expect("any key fits");
    let mac = mac.chain_update(format!("{unix_s}.")).chain_update(body).finalize().into_bytes();
    mac.iter().fold(format!("t={unix_s},v1="), |text, byte| text + &format!("{byte:02x}"))
}

impl Handler {
    async fn broken() -> anyhow::Result<Self> {
        let (is_broken, ran) = (Arc::new(AtomicBool::new(true)), Arc::<Mutex<Vec<String>>>::default());
        let (broken, effects) = (Arc::clone(&is_broken), Arc::clone(&ran));
        let handle = move |_, request: &ReceivedRequest| {
            let now_s = clock::wall_unix_ms() / 1_000;
            let is_signed = |time| request.header("stripe-signature") == Some(&signature(time, &request.body));
            let status = if broken.load(Ordering::SeqCst) {
                "500 No Database"
            } else if !(now_s - 60..=now_s).any(is_signed) || !request.head.starts_with("POST /hooks?shop=7 ") {
                "400 Bad Signature"
            } else {
                effects.lock().expect("no panic").push(String::from_utf8_lossy(&request.body).into_owned());
                "200 OK"
            };
            Behaviour::Answer(answer(status, &[], ""))
        };
        Ok(Self { upstream: Upstream::start(handle).await?, is_broken, ran })
    }

    async fn gateway(&self, place: &TestFolder, store: SocketAddr) -> anyhow::Result<Gateway> {
        let (secret, path) = (place.root().join("secret"), place.root().join("gateway.toml"));
        std::fs::write(&secret, SECRET)?;
        let route = format!("webhook = {{ sender = 'stripe', secret_file = '{}' }}", secret.display());
        std::fs::write(
            &path,
            format!("nodes = ['{store}']\ntenant = 'shop'\n") + &file(self.upstream.address, &route),
        )?;
        Gateway::start(place, &["--config", &path.to_string_lossy()]).await
    }
}

fn event(number: usize) -> String {
    format!(r#"{{"id":"evt_{number}"}}"#)
}

/// Delivers an event with a signature that the gateway still accepts, and the handler does not.
async fn deliver(gateway: &Gateway, number: usize) -> anyhow::Result<HttpResponse> {
    let signed =
        format!("stripe-signature: {}", signature(clock::wall_unix_ms() / 1_000 - 200, event(number).as_bytes()));
    gateway.send("POST /hooks?shop=7", &[&signed, "authorization: Basic c2VjcmV0"], &event(number)).await
}

/// Returns the exit code and the output.
async fn ctl(store: SocketAddr, words: &str) -> anyhow::Result<(i32, String)> {
    let mut command = Command::new(harness::binary()?);
    let run = command.args(["ctl", "--address", &store.to_string()]).args(words.split(' ')).output().await?;
    Ok((run.status.code().context("killed")?, String::from_utf8([run.stdout, run.stderr].concat())?))
}

async fn redeliver(store: SocketAddr, to: SocketAddr, secret: &Path) -> anyhow::Result<(i32, String)> {
    ctl(store, &format!("key redeliver shop --endpoint charges --to http://{to} --secret-file {}", secret.display()))
        .await
}

/// Waits until so many keys are held, and records that none was executed.
async fn release(store: SocketAddr, held: usize) -> anyhow::Result<()> {
    until("the keys are held", AGREEMENT_TIMEOUT, async || {
        let (_, list) = ctl(store, "key list shop --state outcome_unknown").await?;
        Ok((list.matches("outcome_unknown").count() == held).then_some(()))
    })
    .await?;
    let resolved = ctl(store, "key resolve-all shop --not-executed --actor ada --reason outage --yes").await?;
    ensure!(resolved.0 == 0, "{resolved:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_and_paused_events_run_once_after_a_restart_and_from_another_region() -> anyhow::Result<()> {
    cluster::with_cluster(ClusterConfig::default().one_node_each(REGIONS), async |cluster| {
        until_granted(cluster, 1, "eu").await?;
        let (eu, us, ap) = (cluster.addresses(1)?.api, cluster.addresses(2)?.api, cluster.addresses(3)?.api);
        crate::policies::apply(eu, 0, POLICY).await?;
        let (place, handler) = (TestFolder::new()?, Handler::broken().await?);
        let (gateway, secret) = (handler.gateway(&place, eu).await?, place.root().join("secret"));
        let mut events = 0;
        until("the endpoint is paused", AGREEMENT_TIMEOUT, async || {
            events += 1;
            Ok((code(&deliver(&gateway, events).await?) == "rate-limited").then_some(()))
        })
        .await?;
        ensure!(
            handler.upstream.effects() == events - 1 && ctl(eu, "status").await?.1.contains("is paused for 1 worker")
        );
        let (_, shown) = ctl(us, "key show shop stripe:evt_1 --scope charges --output json").await?;
        ensure!(shown.contains("stripe-signature") && !shown.contains("authorization"), "{shown}");
        gateway.stop().await?;
        until_replicated(&[eu], &[us, ap]).await?;

        for node in 1..=3 {
            cluster.kill(node)?;
            cluster.start(node)?;
        }
        for (node, home) in (1..).zip(REGIONS) {
            until_granted(cluster, node, home).await?;
        }
        handler.is_broken.store(false, Ordering::SeqCst);
        let gateway = handler.gateway(&place, us).await?;
        let (exit, said) = redeliver(ap, gateway.address, &secret).await?;
        ensure!(
            exit == 1 && said.contains(&format!("1 event ran, {} left", events - 1)),
            "only the paused one: {said}"
        );
        release(ap, events - 1).await?;
        until_replicated(&[eu], &[us, ap]).await?;
        let both = tokio::try_join!(redeliver(ap, gateway.address, &secret), redeliver(us, gateway.address, &secret))?;
        let mut ran = handler.ran.lock().expect("no panic").clone();
        ran.sort_by_key(|body| (body.len(), body.clone()));
        ensure!(ran == Vec::from_iter((1..=events).map(event)), "{ran:?} after {both:?}");
        until_replicated(&[eu], &[us, ap]).await?;
        ensure!(redeliver(ap, gateway.address, &secret).await?.1.starts_with("No event"));
        ensure!(deliver(&gateway, 1).await?.header("idempotent-replayed") == Some("true"));
        gateway.stop().await
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mistake_in_the_command_repeats_no_event_and_loses_none() -> anyhow::Result<()> {
    let (place, handler) = (TestFolder::new()?, Handler::broken().await?);
    let node = place.start().run().await?;
    let (store, secret, wrong) = (node.address(), place.root().join("secret"), place.root().join("wrong"));
    crate::policies::apply(store, 0, POLICY).await?;
    let gateway = handler.gateway(&place, store).await?;
    for number in 1..=3 {
        ensure!(deliver(&gateway, number).await?.status == 500);
    }
    release(store, 3).await?;
    handler.is_broken.store(false, Ordering::SeqCst);
    std::fs::write(&wrong, "whsec_other")?;

    let unsigned =
        ctl(store, &format!("key redeliver shop --endpoint charges --to http://{}", gateway.address)).await?;
    ensure!(unsigned.0 == 2 && unsigned.1.contains("add --secret-file"), "{unsigned:?}");
    let forged = redeliver(store, gateway.address, &wrong).await?;
    ensure!(forged.0 == 1 && forged.1.matches("no signature of the delivery matches").count() == 3, "{forged:?}");
    let nobody = redeliver(store, harness::free_address()?, &secret).await?;
    ensure!(nobody.1.contains("cannot reach") && handler.upstream.effects() == 3, "{nobody:?}");

    let direct = redeliver(store, handler.upstream.address, &secret).await?;
    ensure!(direct.0 == 1 && direct.1.contains("without protection") && handler.upstream.effects() == 4, "{direct:?}");
    let ended =
        ctl(store, "key resolve shop stripe:evt_1 --scope charges --executed-status 200 --actor ada --reason ran")
            .await?;
    ensure!(ended.0 == 0, "{ended:?}");
    let rest = redeliver(store, gateway.address, &secret).await?;
    ensure!(rest == (0, "2 events ran, 0 left.\n".to_owned()), "{rest:?}");
    ensure!(*handler.ran.lock().expect("no panic") == [1, 2, 3].map(event));
    gateway.stop().await?;
    node.stop().await
}
