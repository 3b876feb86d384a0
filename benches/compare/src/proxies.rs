//! The gateway beside nginx. Both stand before the same upstream, another nginx, and get their requests from wrk. A
//! cycle is one request. The first node of the cluster is the proxy, the last the upstream.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::cluster::{Cluster, Node};
use crate::machine::CpuSeconds;
use crate::program;
use crate::workload::{Load, Measurement};

pub(crate) fn find_nginx() -> Option<PathBuf> {
    program::find("nginx").or_else(|| program::find("/usr/sbin/nginx"))
}

pub(crate) fn start_gateway(holdfast: &Path, cluster: &Cluster) -> Result<()> {
    let (node, upstream) = (cluster.first_node(), upstream(cluster).api);
    program::command(holdfast, "init --data-dir").arg(&node.data_dir).output()?;
    let flags = format!("--data-dir . --admin-listen {} --listen {} --upstream http://{upstream}", node.peer, node.api);
    cluster.spawn(node, &mut program::command(holdfast, &format!("gateway --embedded {flags}")), Signal::KILL)?;
    start_upstream(cluster)
}

pub(crate) fn start_nginx(cluster: &Cluster) -> Result<()> {
    let pool =
        format!("upstream pool {{ server {}; keepalive 1024; keepalive_requests 1000000; }}", upstream(cluster).api);
    let location = "proxy_pass http://pool; proxy_http_version 1.1; proxy_set_header Connection '';";
    spawn_nginx(cluster, cluster.first_node(), "auto", &pool, location)?;
    start_upstream(cluster)
}

/// Checks that the proxy replays responses exactly if it `protects`, warms it up, and measures it.
pub(crate) async fn measure(cluster: &Cluster, load: Load, protects: bool) -> Result<Measurement> {
    let first = cluster.retry(async || order(cluster.first_node()).await).await?;
    let is_replayed = order(cluster.first_node()).await? == first;
    ensure!(is_replayed == protects, "the proxy replays: {is_replayed}; it should: {protects}");
    run_wrk(cluster, Load { duration: Duration::from_secs(1), ..load }).await?;
    run_wrk(cluster, load).await
}

fn upstream(cluster: &Cluster) -> &Node {
    cluster.nodes.last().expect("a proxy has an upstream")
}

/// Each response has 512 bytes, and differs from all others.
fn start_upstream(cluster: &Cluster) -> Result<()> {
    spawn_nginx(cluster, upstream(cluster), "1", "", &format!("return 201 '{}$request_id';", "x".repeat(480)))
}

fn spawn_nginx(cluster: &Cluster, node: &Node, workers: &str, http: &str, location: &str) -> Result<()> {
    let settings = format!(
        "daemon off; pid nginx.pid; error_log stderr; worker_processes {workers}; events {{ worker_connections 4096; }}
         http {{ access_log off; keepalive_requests 1000000; {http}
                 server {{ listen {} reuseport; location / {{ {location} }} }} }}",
        node.api
    );
    fs::write(node.data_dir.join("nginx.conf"), settings)?;
    let nginx = find_nginx().context("nginx is missing: run `scripts/setup compare`")?;
    cluster.spawn(node, program::command(&nginx, "-e stderr -c nginx.conf -p").arg(&node.data_dir), Signal::TERM)
}

/// Sends an order with a fixed key, and returns the body of the response.
async fn order(proxy: &Node) -> Result<String> {
    let (mut stream, mut response) = (TcpStream::connect(proxy.api).await?, String::new());
    let headers = "Host: bench\r\nIdempotency-Key: check\r\nContent-Length: 0\r\nConnection: close";
    stream.write_all(format!("POST /orders HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes()).await?;
    stream.read_to_string(&mut response).await?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 201") => Ok(body.to_owned()),
        _ => bail!("the proxy responds with {response:?}"),
    }
}

async fn run_wrk(cluster: &Cluster, Load { clients, duration, .. }: Load) -> Result<Measurement> {
    let wrk = program::find("wrk").context("wrk is missing: run `scripts/setup compare`")?;
    fs::write(cluster.dir().join("orders.lua"), include_str!("proxies.lua"))?;
    let (seconds, address) = (duration.as_secs(), cluster.first_node().api);
    let mut command = program::command(&wrk, &format!("-t 1 -c {clients} -d {seconds} -s orders.lua http://{address}"));
    command.current_dir(cluster.dir()).env("SEED", fastrand::u32(..).to_string());
    let proxy: Vec<u32> = cluster.pids().into_iter().take(1).collect();
    let before = CpuSeconds::read(&proxy)?;
    let output = program::run(command).await?;
    let after = CpuSeconds::read(&proxy)?;
    cluster.check_alive()?;
    let figures: Vec<f64> = output.lines().last().unwrap_or_default().split('\t').flat_map(str::parse).collect();
    let [requests, took_us, errors, p50_us, p99_us, p999_us] = *figures else { bail!("wrk printed {output:?}") };
    Ok(Measurement {
        cycles_per_second: requests * 1e6 / took_us,
        p50_ms: p50_us / 1e3,
        p99_ms: p99_us / 1e3,
        p999_ms: p999_us / 1e3,
        server_us_per_cycle: (after.server - before.server) * 1e6 / requests,
        // wrk and the upstream are not measured.
        client_us_per_cycle: f64::NAN,
        other_cores: f64::NAN,
        errors: errors as u64,
        ..Measurement::default()
    })
}
