//! Runs `holdfast gateway` as a process on free ports, and sends requests to it.

use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Context as _, bail};
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{self, START_DEADLINE, STOP_DEADLINE, TestFolder, panicked, until};
use crate::http::{self, DEADLINE, HttpResponse};

/// A running gateway, killed when dropped.
#[derive(Debug)]
pub(super) struct Gateway {
    child: Child,
    pub(super) address: SocketAddr,
    pub(super) admin: SocketAddr,
    stdout: PathBuf,
    stderr: PathBuf,
}

impl Gateway {
    /// Starts a gateway with an embedded store, in front of this address, without a settings file.
    pub(super) async fn embedded(place: &TestFolder, upstream: SocketAddr, more: &[&str]) -> anyhow::Result<Self> {
        let upstream = format!("http://{upstream}");
        let flags = [&["--embedded", "--upstream", upstream.as_str()], more].concat();
        Self::start(place, &flags).await
    }

    /// Starts a gateway with an embedded store and these settings, written to `gateway.toml` next to the data.
    pub(super) async fn configured(place: &TestFolder, text: &str, more: &[&str]) -> anyhow::Result<Self> {
        let file = place.root().join("gateway.toml");
        std::fs::write(&file, text)?;
        let file = file.to_string_lossy().into_owned();
        let flags = [&["--embedded", "--config", file.as_str()], more].concat();
        Self::start(place, &flags).await
    }

    /// Starts a gateway with these flags.
    pub(super) async fn start(place: &TestFolder, flags: &[&str]) -> anyhow::Result<Self> {
        let name = format!("gateway-{}", std::fs::read_dir(place.root())?.count());
        let (stdout, stderr) =
            (place.root().join(format!("{name}.stdout")), place.root().join(format!("{name}.stderr")));
        let mut command = Command::new(crate::binary());
        command.args(["gateway", "--listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0"]).args(flags);
        command.env_remove("HOLDFAST_GATEWAY_CONFIG").env("NO_COLOR", "1").stdin(Stdio::null());
        command.stdout(File::create(&stdout)?).stderr(File::create(&stderr)?);
        let mut words = flags.iter().flat_map(|flag| flag.splitn(2, '='));
        match words.find(|word| *word == "--data-dir").and_then(|_| words.next()) {
            Some(given) => harness::init(given.as_ref())?,
            None if flags.contains(&"--embedded") => {
                let data = place.root().join(format!("{name}.data"));
                harness::init(&data)?;
                command.arg("--data-dir").arg(data);
            }
            None => {}
        }
        let child = command.spawn().with_context(|| format!("cannot start {command:?}"))?;
        let unknown = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut gateway = Self { child, address: unknown, admin: unknown, stdout, stderr };
        let addresses = until("the gateway listens", START_DEADLINE, async || {
            if let Some(status) = gateway.child.try_wait()? {
                bail!("the gateway ended with {status}:\n{}", gateway.output());
            }
            let shown = std::fs::read_to_string(&gateway.stdout)?;
            let address = |after: &str| shown.split_once(after)?.1.lines().next()?.parse::<SocketAddr>().ok();
            Ok(address("HTTP/2 on ").zip(address("metrics on ")))
        });
        let (address, admin) = addresses.await?;
        (gateway.address, gateway.admin) = (address, admin);
        Ok(gateway)
    }

    /// Returns the output so far.
    pub(super) fn output(&self) -> String {
        let text = |path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
        format!("{}{}", text(&self.stdout), text(&self.stderr))
    }

    /// Returns the output once it has a text this often. A line reaches it some time after the response to its request.
    pub(super) async fn until_logged(&self, text: &str, times: usize) -> anyhow::Result<String> {
        let has_text = async || Ok(Some(self.output()).filter(|output| output.matches(text).count() >= times));
        until(text, DEADLINE, has_text).await.with_context(|| self.output())
    }

    /// Returns the resident memory, in KiB.
    pub(super) fn memory_kib(&self) -> anyhow::Result<u64> {
        harness::memory_kib(self.child.id(), "VmRSS")
    }

    /// The TCP ports on which the process listens over IPv4, in ascending order.
    pub(super) fn listening_ports(&self) -> anyhow::Result<Vec<u16>> {
        let files = std::fs::read_dir(format!("/proc/{}/fd", self.child.id()))?;
        let own: Vec<PathBuf> = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok()).collect();
        let mut ports = Vec::new();
        for line in std::fs::read_to_string("/proc/net/tcp")?.lines() {
            if let [_, local, _, "0A", _, _, _, _, _, inode, ..] = Vec::from_iter(line.split_whitespace())[..]
                && own.contains(&format!("socket:[{inode}]").into())
            {
                ports.push(u16::from_str_radix(local.rsplit(':').next().unwrap_or_default(), 16)?);
            }
        }
        ports.sort_unstable();
        Ok(ports)
    }

    /// Sends a signal.
    pub(super) fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Waits until the process has ended.
    pub(super) async fn ended(&mut self) -> anyhow::Result<ExitStatus> {
        until("the gateway ends", STOP_DEADLINE, async || Ok(self.child.try_wait()?)).await
    }

    /// Sends SIGTERM, and waits for a clean end.
    pub(super) async fn stop(mut self) -> anyhow::Result<()> {
        self.signal(Signal::TERM)?;
        let status = self.ended().await?;
        let output = self.output();
        anyhow::ensure!(status.success() && !panicked(&output), "it ended with {status}:\n{output}");
        Ok(())
    }

    /// Sends a request with these header lines, and a body with its length.
    pub(super) async fn send(&self, first: &str, lines: &[&str], body: &str) -> anyhow::Result<HttpResponse> {
        let mut head = format!("{first} HTTP/1.1\r\nhost: shop.example\r\nconnection: close\r\n");
        for line in lines {
            head.push_str(line);
            head.push_str("\r\n");
        }
        if !body.is_empty() {
            head.push_str(&format!("content-length: {}\r\n", body.len()));
        }
        let request = format!("{head}\r\n{body}");
        http::send_raw(self.address, request.as_bytes(), DEADLINE).await
    }

    /// Sends a charge with a key.
    pub(super) async fn charge(&self, key: &str, body: &str) -> anyhow::Result<HttpResponse> {
        let key = format!("idempotency-key: {key}");
        self.send("POST /v1/charges", &[&key, "content-type: application/json"], body).await
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        if self.child.try_wait().is_ok_and(|ended| ended.is_none()) {
            let _killed = self.child.kill();
            let _reaped = self.child.wait();
        }
        if std::thread::panicking() {
            harness::report(&format!("--- the gateway's output:\n{}", self.output()));
        }
    }
}
