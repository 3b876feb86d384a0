//! The gateway and the commands against a node that requires TLS, a client certificate and an access token.

use anyhow::ensure;

use super::process::Gateway;
use super::upstream::Upstream;
use super::{code, file};
use crate::certificates::{Authority, Identity};
use crate::harness::{Node, TestFolder, until};
use crate::http::{self, DEADLINE};

struct SecuredStore {
    node: Node,
    client: Identity,
    place: TestFolder,
}

impl SecuredStore {
    async fn start() -> anyhow::Result<Self> {
        let place = TestFolder::new()?;
        let ca = Authority::new(place.root(), "ca")?;
        let node = ca.node()?.on_client_port(place.start().server()).flag("--auth", "require").run_secured().await?;
        let store = Self { node, client: ca.client()?, place };
        Ok(store)
    }

    /// Runs a command in the folder of the test.
    async fn run(&self, line: &str) -> anyhow::Result<std::process::Output> {
        let mut command = tokio::process::Command::new(crate::binary());
        command.args(line.split_whitespace()).current_dir(self.place.root()).env("USER", "ada");
        Ok(command.kill_on_drop(true).output().await?)
    }

    /// Runs `ctl` through the socket, and returns its stdout.
    async fn ctl(&self, line: &str) -> anyhow::Result<String> {
        let output = self.run(&format!("ctl --address unix:{}/admin.sock {line}", self.place.data().display())).await?;
        ensure!(output.status.success(), "{line}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Creates a token, writes it to the file `token`, and returns it.
    async fn create_token(&self, arguments: &str) -> anyhow::Result<String> {
        let token = self.ctl(&format!("token create {arguments} --expires 90d")).await?;
        std::fs::write(self.place.root().join("token"), &token)?;
        Ok(token.trim().to_owned())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_follows_its_token_file_and_does_not_fail_open_when_it_is_refused() -> anyhow::Result<()> {
    let (store, upstream) = (SecuredStore::start().await?, Upstream::counting().await?);
    store.ctl("tenant create shop --reason test").await?;
    let first = store.create_token("first --role service --tenant shop").await?;
    let (Identity { cert, key, ca }, path) = (&store.client, store.place.root().join("gateway.toml"));
    let settings = format!(
        "nodes = [\"{}\"]\ntenant = \"shop\"\ntoken_file = {:?}\n{}\
         [store_tls]\nca = {ca:?}\ncert = {cert:?}\nkey = {key:?}\n",
        store.node.address(),
        store.place.root().join("token"),
        file(upstream.address, "fail = \"open\""),
    );
    std::fs::write(&path, settings)?;
    let gateway = Gateway::start(&store.place, &["--config", &path.to_string_lossy(), "--log", "trace"]).await?;
    until("the policies are fetched", DEADLINE, async || {
        let health = http::get(gateway.admin, "/healthz").await?.json()?;
        Ok((health["store"]["reachable"] == true).then_some(()))
    })
    .await?;
    let executed = gateway.charge("k", "{}").await?;
    ensure!(executed.header("idempotency-status") == Some("executed"), "{executed:?}");

    store.ctl("token revoke first").await?;
    let is_refused = async || Ok((code(&gateway.charge("k", "{}").await?) == "store-refused").then_some(()));
    until("the token is refused", DEADLINE, is_refused).await?;
    let second = store.create_token("second --role service --tenant shop").await?;
    let is_replayed = async || Ok((gateway.charge("k", "{}").await?.body == executed.body).then_some(()));
    until("the new token is used", DEADLINE, is_replayed).await?;
    ensure!(upstream.effects() == 1);

    let log = gateway.until_logged("the store refuses the gateway", 1).await?;
    ensure!(log.contains("TRACE") && log.contains("h2::"));
    ensure!(!log.contains(&first) && !log.contains(&second), "a token is in the log");
    gateway.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_name_the_missing_flag_until_they_have_all() -> anyhow::Result<()> {
    let store = SecuredStore::start().await?;
    store.ctl("tenant create drill --reason test").await?;
    store.create_token("ada --role operator").await?;
    let (address, Identity { cert, key, ca }) = (store.node.address(), &store.client);
    let tls = format!("https://{address} --tls-ca {ca} --tls-cert {cert} --tls-key {key}");
    let mistakes = [
        (format!("https://{address}"), "set --tls-ca"),
        (format!("https://{address} --tls-ca {key}"), "--tls-ca: "),
        (format!("https://{address} --tls-ca {ca}"), "set --tls-cert and --tls-key"),
        (format!("{tls} --tls-server-name other"), "set --tls-server-name"),
        (tls.clone(), "set --token-file"),
        (format!("http://{address}"), "https://"),
    ];
    for command in [
        "ctl homes --address",
        "drill --address",
        "bench --session --tenant drill --concurrency 2 --cycles 10 --warmup 1ms --address",
        "ctl plan capacity --print-file --metrics",
    ] {
        for (flags, advice) in &mistakes {
            let output = store.run(&format!("{command} {flags}")).await?;
            let text = String::from_utf8([output.stdout, output.stderr].concat())?;
            ensure!(!output.status.success() && text.contains(advice), "{command} {flags}: {text}");
        }
        // A plan needs a node that has run for ten seconds.
        until(command, DEADLINE, async || {
            let output = store.run(&format!("{command} {tls} --token-file token")).await?;
            ensure!(output.status.success() || command.contains("plan"), "{command}: {output:?}");
            Ok(output.status.success().then_some(()))
        })
        .await?;
    }
    store.node.stop().await
}
