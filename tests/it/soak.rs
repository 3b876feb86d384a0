//! Long runs on the real binary. `make soak` runs them and collects their measurements.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{bail, ensure};

use crate::clock;
use crate::harness::{TestFolder, memory_kib, report};

/// The number of records in the memory test. `SOAK_RECORDS` reduces it, to try the test itself.
const RECORDS: u32 = 10_000_000;
/// Maximum memory of a node with these records, in KiB.
const MOST_KIB: u64 = 576 * 1024;

/// The directory for measurements. `None` outside `make soak`: such tests return at once.
pub(crate) fn out() -> Option<PathBuf> {
    std::env::var_os("HOLDFAST_SOAK_OUT").map(PathBuf::from)
}

pub(crate) fn disk_bytes(place: &TestFolder) -> anyhow::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(place.data().join("db"))?.chain(std::fs::read_dir(place.data().join("log"))?) {
        bytes += entry?.metadata()?.len();
    }
    Ok(bytes)
}

/// Ten million completed records: the node's memory stays bounded while they are written, and after a restart.
#[tokio::test(flavor = "multi_thread")]
async fn soak_memory_stays_bounded_with_ten_million_records() -> anyhow::Result<()> {
    let Some(out) = out() else { return Ok(()) };
    let records = crate::harness::number("SOAK_RECORDS", RECORDS)?;
    let place = TestFolder::new()?;
    let node = place.start().run().await?;
    let started = clock::now();
    let load = Command::new(crate::binary())
        .args(["bench", "--address", &format!("http://{}", node.address()), "--concurrency", "256"])
        .args(["--cycles", &records.to_string(), "--body-bytes", "128", "--replay-share", "0.05", "--warmup", "1s"])
        .stdin(Stdio::null())
        .output()?;
    let text = String::from_utf8_lossy(&load.stdout).into_owned();
    if !load.status.success() {
        bail!("the load failed: {text}{}", String::from_utf8_lossy(&load.stderr));
    }
    let took = clock::now() - started;
    let (peak, now) = (memory_kib(node.pid(), "VmHWM")?, memory_kib(node.pid(), "VmRSS")?);
    let disk = disk_bytes(&place)?;
    node.stop().await?;
    let started = clock::now();
    let again = place.start().run().await?;
    let restart = clock::now() - started;
    let after = memory_kib(again.pid(), "VmHWM")?;
    again.stop().await?;
    let figures = format!(
        "{records} records of 128-byte bodies in {} s\nmemory: peak {peak} KiB, at the end {now} KiB, peak after a restart \
         {after} KiB (bound {MOST_KIB} KiB)\ndisk: {disk} bytes\nrestart: {} ms\n\n{text}",
        took.as_secs(),
        restart.as_millis()
    );
    std::fs::write(out.join("memory.txt"), &figures)?;
    report(&figures);
    ensure!(peak < MOST_KIB && after < MOST_KIB, "over the bound:\n{figures}");
    Ok(())
}
