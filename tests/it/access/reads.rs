//! The audit of backups, and of stored data that operators read.

use std::path::Path;

use anyhow::ensure;
use futures_util::future::try_join_all;
use holdfast::base::ids::Digest;
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use holdfast_client::proto::v1::session_call::Call;
use serde_json::{Value, json};

use super::tokens::{grant, reserve};
use super::{admin, code, ctl, request, send, session, start};
use crate::client::{self, Client};
use crate::harness::TestFolder;
use crate::key_calls::{self, ReserveCall, TENANT};
use crate::payload;

/// The audit entries of an action, as `ACTOR: TARGET`.
pub(super) fn audited(data_dir: &Path, action: &str) -> anyhow::Result<Vec<String>> {
    let mut entries = Vec::new();
    for line in admin(data_dir, &format!("audit --action {action} --output json"))?.lines() {
        let entry: Value = serde_json::from_str(line)?;
        let field = |name: &str| entry.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
        entries.push(format!("{}: {}", field("actor"), field("target")));
    }
    Ok(entries)
}

fn lookup(key: &str) -> api::LookupRequest {
    api::LookupRequest { tenant: TENANT.to_owned(), key: key.to_owned() }
}

fn claim(key: &str) -> api::ClaimRequest {
    let (tenant, key, worker) = (TENANT.to_owned(), key.to_owned(), "w".to_owned());
    api::ClaimRequest { tenant, key, worker, include_released: true, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_way_to_stored_data_is_audited_for_an_operator_only() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = start(place.data(), "observe").await?;
    let address = node.address();
    let (anonymous, mut grpc) = (Client::grpc(address)?, ReservationsClient::new(client::channel(address)?));
    let paid = ReserveCall::new("paid", 1);
    key_calls::complete(&anonymous, "paid", &paid.granted(&anonymous).await?, &payload::envelope(1, 10)).await?;
    paid.replayed(&anonymous).await?;

    for (name, role) in [("shop", "worker --tenant acme"), ("ops", "operator")] {
        let token = admin(place.data(), &format!("token create {name} --role {role}"))?;
        let [a, b, c, d, new] = ["a", "b", "c", "d", "new"].map(|key| format!("{name}-{key}"));
        for key in [&a, &b, &c, &d] {
            let granted = ReserveCall::new(key, 9).granted(&anonymous).await?;
            ensure!(matches!(key_calls::checkpoint(&anonymous, key, &granted.token).await, Ok(Ok(()))));
            ensure!(matches!(key_calls::release(&anonymous, key, &granted.token).await, Ok(Ok(()))));
        }
        grpc.reserve(request(paid.message(), Some(&token))?).await?;
        grpc.lookup(request(lookup("paid"), Some(&token))?).await?;
        grpc.claim(request(claim(&a), Some(&token))?).await?;
        for (target, body) in [
            ("POST /v1/reserve", holdfast_chaos::json::reserve(&paid.message())),
            ("GET /v1/keys/acme/paid", Value::Null),
            ("POST /v1/claim", json!({ "tenant": TENANT, "key": b, "worker": "w", "include_released": true })),
            ("GET /v1/keys/acme", Value::Null),
        ] {
            ensure!(send(address, target, &body, Some(&token)).await?.status == 200, "{target}");
        }
        let open = &mut session(address, &token).await?;
        let with_data = [reserve("paid"), Call::Claim(claim(&c)), reserve(&d), Call::Lookup(lookup(&d))];
        for call in with_data.into_iter().chain([reserve(&new), Call::Lookup(lookup(&new))]) {
            ensure!(code(open, call).await? == "ok");
        }
    }
    admin(place.data(), "key show acme paid")?;

    let keys = ["paid", "paid", "ops-a", "paid", "paid", "ops-b", "paid", "ops-c", "ops-d", "ops-d"];
    let mut expected = keys.map(|key| format!("ops: key acme/{key}")).to_vec();
    expected.push("admin.sock: key acme/paid".to_owned());
    let entries = audited(place.data(), "show-response")?;
    ensure!(entries == expected, "{entries:#?}");
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_reads_share_audit_entries() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let command = place.start().server().flag("--partitions", 1).flag("--auth", "require");
    let node = command.log("warn,holdfast=info").run().await?;
    let token = admin(place.data(), "token create ops --role operator")?;
    let open = &mut session(node.address(), &token).await?;
    let completion = grant(open, "paid").await?;
    ensure!(code(open, completion).await? == "ok");
    let grpc = ReservationsClient::new(client::channel(node.address())?);
    for _ in 0..21 {
        let read = |_| async { anyhow::Ok(grpc.clone().lookup(request(lookup("paid"), Some(&token))?).await?) };
        try_join_all((0..50).map(read)).await?;
    }
    let mut expected = vec!["ops: key acme/paid".to_owned(); 100];
    expected.extend([1_000, 10_000].map(|last| format!("ops: key acme/paid, and more: up to {last} in this day")));
    let entries = audited(place.data(), "show-response")?;
    ensure!(entries == expected, "{entries:#?}");
    node.until_logged(&["a shared audit entry", &format!("{:?}", Digest::of(b"key acme/paid"))]).await?;
    node.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_is_recorded() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = place.start().server().flag("--partitions", 1).flag("--auth", "require").run().await?;
    let file = place.root().join("backup.token");
    std::fs::write(&file, admin(place.data(), "token create hourly --role backup")?)?;
    let back_up = format!("--token-file {} backup --to {}", file.display(), place.root().join("backups").display());
    ctl(&node.address().to_string(), &back_up)?;
    ensure!(audited(place.data(), "backup")? == ["hourly: all data of node 1"]);
    node.stop().await
}
