//! A gateway whose stderr nobody reads.

use std::process::Stdio;

use anyhow::{Context as _, ensure};
use tokio::process::Command;

use super::upstream::Upstream;
use crate::harness::{self, TestFolder, until};
use crate::http::{self, DEADLINE};
use crate::metrics::Scraped;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_pipe_drops_log_lines_and_stops_no_request() -> anyhow::Result<()> {
    let (place, bank) = (TestFolder::new()?, Upstream::counting().await?);
    let (listen, admin) = (harness::free_address()?, harness::free_address()?);
    let flags =
        format!("--embedded --log trace --listen {listen} --admin-listen {admin} --upstream http://{}", bank.address);
    harness::init(place.data())?;
    let mut command = Command::new(crate::binary());
    command.arg("gateway").args(flags.split(' ')).arg("--data-dir").arg(place.data());
    let mut gateway = command.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
    until("the gateway listens", DEADLINE, async || Ok(http::get(admin, "/healthz").await.ok())).await?;
    let mut orders = 0;
    while Scraped::of(admin).await?.value("holdfast_dropped_log_lines_total") == 0.0 {
        orders += 1;
        ensure!(orders < 10_000, "the pipe never fills");
        let head = "host: shop\r\nconnection: close\r\ncontent-length: 0";
        let request = format!("POST /orders HTTP/1.1\r\n{head}\r\nidempotency-key: order-{orders}\r\n\r\n");
        let answer = http::send_raw(listen, request.as_bytes(), DEADLINE).await?;
        ensure!(answer.header("idempotency-status") == Some("executed"), "{answer:?}");
    }
    let pid = rustix::process::Pid::from_raw(gateway.id().context("it has ended")?.try_into()?).context("no pid")?;
    rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
    ensure!(tokio::time::timeout(DEADLINE, gateway.wait()).await??.success(), "the full pipe delays no exit");
    Ok(())
}
