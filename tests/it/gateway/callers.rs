//! Policies that tell apart the callers which all have one `User-Agent`.

use anyhow::ensure;

use super::code;
use super::process::Gateway;
use super::upstream::Upstream;
use crate::harness::TestFolder;
use crate::http::{self, DEADLINE};
use crate::key_calls::TENANT;
use crate::policies::apply;

const POLICY: &str = "[policy.charges]\nendpoints = ['POST /v1/charges']\nseverity = 'critical'\n\
                      client_header = 'X-App-Version'\nlimits.keys_per_second_per_scope = 1";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versions_have_their_own_series_and_users_their_own_rates() -> anyhow::Result<()> {
    let (place, upstream) = (TestFolder::new()?, Upstream::counting().await?);
    let node = place.start().run().await?;
    apply(node.address(), 0, POLICY).await?;
    let (store, file) = (node.address(), place.root().join("gateway.toml"));
    let route =
        format!("[[route]]\npath = '/v1/charges'\nupstream = ['http://{}']\nscope_header = 'x-user'", upstream.address);
    std::fs::write(&file, format!("nodes = ['{store}']\ntenant = '{TENANT}'\n{route}"))?;
    let gateway = Gateway::start(&place, &["--config", &file.to_string_lossy()]).await?;
    let pay = async |user: &str, key: usize, version: &str| {
        let lines = [format!("x-user: {user}"), format!("idempotency-key: {key}"), format!("x-app-version: {version}")];
        let lines: Vec<_> = lines.iter().map(String::as_str).chain(["user-agent: Mozilla/5.0 (X11)"]).collect();
        gateway.send("POST /v1/charges", &lines, "{}").await
    };
    let storm = futures_util::future::try_join_all((0..30).map(|key| pay("alice", key, "shop/2.0 beta"))).await?;
    let limit =
        storm.iter().find(|answer| code(answer) == "rate-limited").and_then(|answer| answer.header("ratelimit"));
    ensure!(limit.is_some_and(|limit| limit.starts_with("\"endpoint-scope-rate\"")), "{storm:?}");
    for (user, version) in [("bob", "shop/1.9"), ("carol", "")] {
        let paid = pay(user, 0, version).await?;
        ensure!(paid.header("idempotency-status") == Some("executed"), "{paid:?}");
    }
    for address in [gateway.admin, node.address()] {
        let metrics =
            http::send_raw(address, b"GET /metrics HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n", DEADLINE).await?;
        let metrics = String::from_utf8_lossy(&metrics.body);
        for client in ["shop/2.0", "shop/1.9", "Mozilla/5.0"] {
            ensure!(metrics.contains(&format!("client_version=\"{client}\"")), "{client} is not in {metrics}");
        }
    }
    Ok(())
}
