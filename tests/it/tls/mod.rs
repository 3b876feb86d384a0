//! TLS of one node, called by programs of other projects, and the settings that come with it.

mod connections;
mod settings;

use std::net::SocketAddr;
use std::process::Command;

use crate::certificates::Identity;
use crate::foreign;
use crate::harness::{NodeCommand, TestFolder};

fn server(folder: &TestFolder) -> NodeCommand {
    folder.start().server().flag("--partitions", 1).log("warn,holdfast=info")
}

/// Returns the exit code of a program, and all of its output.
async fn run(command: Command) -> anyhow::Result<(Option<i32>, String)> {
    let output = foreign::run(command).await?;
    Ok((output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()))
}

/// Requests `/healthz` with TLS. Returns status and version of HTTP, or `000 0` and an error.
async fn curl(address: SocketAddr, ca: &str, caller: Option<&Identity>, flags: &[&str]) -> anyhow::Result<String> {
    let mut curl = foreign::program("curl");
    curl.args(["-sS", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code} %{http_version}", "--cacert", ca]);
    if let Some(caller) = caller {
        curl.args(["--cert", &caller.cert, "--key", &caller.key]);
    }
    curl.args(flags).arg(format!("https://{address}/healthz"));
    Ok(run(curl).await?.1)
}
