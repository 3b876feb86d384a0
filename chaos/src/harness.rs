//! Starts, stops and kills the real binary: by default `holdfast dev` on a free port, with its own data directory. Its
//! output goes to files, which are printed if a test fails.
//!
//! No function sleeps for a fixed time and assumes that something is done by then: [`until`] polls until a deadline.

use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail};
use holdfast::base::limits;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use crate::clock;
use crate::http;

/// Deadline from a node's start to its first healthy response, recovery included.
pub const START_DEADLINE: Duration = Duration::from_secs(60);
/// Deadline for a node to end after SIGTERM.
pub const STOP_DEADLINE: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(10);
/// Bytes of the logs, from their end, that a failed test prints.
const PRINTED_LOG_BYTES: usize = 16 * 1024;

/// Calls `poll` until it returns a value, for at most `deadline`. An error from `poll` ends the wait.
pub async fn until<T>(
    what: &str,
    deadline: Duration,
    mut poll: impl AsyncFnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let end = clock::now() + deadline;
    loop {
        if let Some(value) = poll().await? {
            return Ok(value);
        }
        if clock::now() > end {
            bail!("not within {deadline:?}: {what}");
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns a free address on loopback, another one each time. Its port is below the range from which the system chooses,
/// so no listener on port 0 takes it before it is used, and below those of the tests in other languages.
///
/// # Errors
/// If no port is free.
pub fn free_address() -> anyhow::Result<SocketAddr> {
    const FIRST: u32 = 12_000;
    const PORTS: u32 = 8_000;
    static TRIED: AtomicU32 = AtomicU32::new(0);
    for _ in 0..PORTS {
        // Processes that run side by side begin at different ports.
        let offset = std::process::id() % PORTS * 61 + TRIED.fetch_add(1, Ordering::Relaxed);
        let address = SocketAddr::from(([127, 0, 0, 1], u16::try_from(FIRST + offset % PORTS)?));
        if TcpListener::bind(address).is_ok() {
            return Ok(address);
        }
    }
    bail!("no port from {FIRST} on is free")
}

/// The command that starts a node.
#[derive(Clone, Debug)]
pub struct NodeCommand {
    /// The program. Default: the binary under test.
    program: Option<PathBuf>,
    mode: Mode,
    data_dir: PathBuf,
    /// The listen address; port 0 for any free one.
    listen: SocketAddr,
    /// The folder for the output. Default: beside the data directory.
    logs: Option<PathBuf>,
    flags: Vec<String>,
    /// A program and its arguments that run the node in their own process, such as `strace -D`.
    wrapper: Vec<String>,
}

/// The subcommand that runs the node.
#[derive(Clone, Copy, Debug)]
enum Mode {
    /// `dev`, without configuration.
    Dev,
    /// `server`, with every setting as a flag. `init` runs before it, unless the node joins a cluster.
    Server,
    /// `server`, without `init` before it if the data directory is empty.
    ServerWithoutInit,
}

/// Why a node did not start.
#[derive(Debug)]
pub struct StartFailure {
    /// The exit status; `None` if the process still ran at the deadline, and was killed.
    pub status: Option<ExitStatus>,
    /// The output of the process.
    pub output: String,
}

/// A running node. Dropping it kills the process.
#[derive(Debug)]
pub struct Node {
    child: Child,
    address: SocketAddr,
    logs: Logs,
}

#[derive(Clone, Debug)]
struct Logs {
    stdout: PathBuf,
    stderr: PathBuf,
}

impl NodeCommand {
    /// Runs `holdfast dev` on `data_dir`.
    pub fn new(data_dir: &Path) -> Self {
        let (data_dir, listen) = (data_dir.to_owned(), SocketAddr::from(([127, 0, 0, 1], 0)));
        let (flags, wrapper) = (Vec::new(), Vec::new());
        Self { program: None, mode: Mode::Dev, data_dir, listen, logs: None, flags, wrapper }
    }

    /// Runs `holdfast server` on `data_dir`, for a node of a region. The other settings are flags.
    pub fn member(data_dir: &Path, listen: SocketAddr) -> Self {
        Self { mode: Mode::Server, listen, ..Self::new(data_dir) }.flag("--log", "warn,holdfast=info")
    }

    /// Runs another program than the one under test, such as an earlier version.
    pub fn program(self, program: &Path) -> Self {
        Self { program: Some(program.to_owned()), ..self }
    }

    /// Writes the output to `dir` instead of beside the data directory.
    pub fn logs_in(mut self, dir: &Path) -> Self {
        self.logs = Some(dir.to_owned());
        self
    }

    /// Runs `holdfast server` instead of `holdfast dev`. It has a flag for every setting.
    pub fn server(mut self) -> Self {
        self.mode = Mode::Server;
        self.flag("--region", "local").flag("--log", "warn,holdfast::cli=info")
    }

    /// Runs only `holdfast server`, as a restart does.
    pub fn without_init(self) -> Self {
        Self { mode: Mode::ServerWithoutInit, ..self }
    }

    /// Adds a flag and its value.
    pub fn flag(mut self, name: &str, value: impl ToString) -> Self {
        self.flags.extend([name.to_owned(), value.to_string()]);
        self
    }

    /// Removes a flag and its value.
    pub fn without(mut self, name: &str) -> Self {
        while let Some(at) = self.flags.iter().position(|flag| flag == name) {
            self.flags.drain(at..at + 2);
        }
        self
    }

    /// Replaces the log filter.
    pub fn log(self, filter: &str) -> Self {
        self.without("--log").flag("--log", filter)
    }

    /// Adds a flag without a value.
    pub fn switch(mut self, name: &str) -> Self {
        self.flags.push(name.to_owned());
        self
    }

    /// Gives every key the severity `critical`: after a lapse it is held until it is claimed or resolved.
    pub fn critical(self) -> Self {
        self.flag("--severity", "critical")
    }

    /// Runs the node under another program. Its process has to become the node's, so that signals reach the node.
    pub fn wrapped_by(mut self, wrapper: Vec<String>) -> Self {
        self.wrapper = wrapper;
        self
    }

    /// Starts the process and waits until it is healthy.
    ///
    /// # Errors
    /// If it ends, or is not healthy within [`START_DEADLINE`].
    pub async fn run(&self) -> anyhow::Result<Node> {
        match self.try_run().await? {
            Ok(node) => Ok(node),
            Err(refused) => bail!("the node did not start ({:?}):\n{}", refused.status, refused.output),
        }
    }

    /// Like [`NodeCommand::run`], for a node that may refuse to start.
    pub async fn try_run(&self) -> anyhow::Result<Result<Node, StartFailure>> {
        self.wait_for(|status| status == 200).await
    }

    /// Like [`NodeCommand::try_run`], but a node that listens counts as started even if it is not healthy.
    pub async fn run_unhealthy(&self) -> anyhow::Result<Result<Node, StartFailure>> {
        self.wait_for(|_| true).await
    }

    /// Like [`NodeCommand::run`], for a node that requires TLS or a token: waits until it prints its address, which it
    /// does when it serves. It has to listen on 127.0.0.1.
    pub async fn run_secured(&self) -> anyhow::Result<Node> {
        let mut node = self.spawn()?;
        node.address = until("the node serves", START_DEADLINE, async || match node.exit_status()? {
            Some(status) => bail!("the node did not start ({status}):\n{}", node.output()),
            None => Ok(node.logs.address()),
        })
        .await?;
        Ok(node)
    }

    async fn wait_for(&self, health: impl Fn(u16) -> bool) -> anyhow::Result<Result<Node, StartFailure>> {
        let mut process = self.spawn()?;
        let end = clock::now() + START_DEADLINE;
        loop {
            if let Some(status) = process.child.try_wait()? {
                return Ok(Err(StartFailure { status: Some(status), output: process.logs.all() }));
            }
            if let Some(address) = process.listen_address()
                && http::get(address, "/healthz").await.is_ok_and(|answer| health(answer.status))
            {
                process.address = address;
                return Ok(Ok(process));
            }
            if clock::now() > end {
                let output = process.logs.all();
                process.kill()?;
                return Ok(Err(StartFailure { status: None, output }));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Starts the process without waiting for it.
    pub fn spawn(&self) -> anyhow::Result<Node> {
        static STARTS: AtomicU32 = AtomicU32::new(0);
        let number = STARTS.fetch_add(1, Ordering::Relaxed);
        let beside = self.data_dir.parent().context("the data directory has no parent")?;
        let place = self.logs.as_deref().unwrap_or(beside);
        let logs = Logs {
            stdout: place.join(format!("stdout-{number}.log")),
            stderr: place.join(format!("stderr-{number}.log")),
        };
        let binary = match &self.program {
            Some(program) => program.display().to_string(),
            None => binary()?.display().to_string(),
        };
        let mut words = self.wrapper.iter().chain([&binary]);
        let mut command = Command::new(words.next().context("no program")?);
        command.args(words);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("HOLDFAST_") {
                command.env_remove(name);
            }
        }
        let subcommand = match self.mode {
            Mode::Dev => "dev",
            Mode::Server | Mode::ServerWithoutInit => "server",
        };
        let joins = self.flags.iter().any(|flag| flag.starts_with("--join"));
        if matches!(self.mode, Mode::Server) && !joins && !self.data_dir.join("identity").exists() {
            // A refusal is that of the start too, and earlier releases need no such command.
            Command::new(&binary).args(["init", "--data-dir"]).arg(&self.data_dir).output()?;
        }
        command.args([subcommand, "--listen", &self.listen.to_string(), "--data-dir"]);
        command.arg(&self.data_dir).args(&self.flags);
        command.env("NO_COLOR", "1").env("HOLDFAST_TENANTS", "any").stdin(Stdio::null());
        // `dev` does not read these. Tests that need other values have flags for them.
        command.env("HOLDFAST_HEALTH_LISTEN", "127.0.0.1:0").env("HOLDFAST_LINGER_MS", "0");
        // Many nodes share the machine, and a test must not depend on its size.
        command.env("HOLDFAST_BLOCK_CACHE_BYTES", limits::DEFAULT_BLOCK_CACHE_BYTES.to_string());
        command.env("HOLDFAST_WRITE_BUFFER_BYTES", limits::DEFAULT_WRITE_BUFFER_BYTES.to_string());
        command.env("HOLDFAST_BACKGROUND_THREADS", limits::BACKGROUND_THREADS.start().to_string());
        command.stdout(File::create(&logs.stdout)?).stderr(File::create(&logs.stderr)?);
        let child = command.spawn().with_context(|| format!("cannot start {command:?}"))?;
        Ok(Node { child, address: self.listen, logs })
    }
}

impl Node {
    /// The listen address, once it is known.
    fn listen_address(&self) -> Option<SocketAddr> {
        if self.address.port() == 0 { self.logs.address() } else { Some(self.address) }
    }

    /// The listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Waits for the address of the health port, which `server` logs before it does anything else.
    pub async fn health_address(&self) -> anyhow::Result<SocketAddr> {
        until("the health port", START_DEADLINE, async || {
            Ok(port_after(&self.output(), "health_listen=127.0.0.1:")
                .map(|port| SocketAddr::from(([127, 0, 0, 1], port))))
        })
        .await
    }

    /// Waits for a line of the output that contains all of `parts`.
    pub async fn until_logged(&self, parts: &[&str]) -> anyhow::Result<()> {
        let is_logged = || self.output().lines().any(|line| parts.iter().all(|part| line.contains(part)));
        let logged = until("a log line", STOP_DEADLINE, async || Ok(is_logged().then_some(()))).await;
        logged.with_context(|| format!("no line has {parts:?}:\n{}", self.output()))
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The output so far.
    pub fn output(&self) -> String {
        self.logs.all()
    }

    /// The exit status, if the process has ended.
    pub fn exit_status(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).with_context(|| format!("cannot send {signal:?} to {pid:?}"))
    }

    /// Sends SIGSTOP, and waits until every thread has stopped: the others run on until one of them takes the signal.
    pub fn pause(&self) -> anyhow::Result<()> {
        self.signal(Signal::STOP)?;
        let events = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(&self.child)), events)?;
        Ok(())
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM, and waits until the process has ended.
    ///
    /// # Errors
    /// If it fails, does not end within [`STOP_DEADLINE`], or one of its threads has panicked.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.signal(Signal::TERM)?;
        let status = self.wait(STOP_DEADLINE).await?;
        if !status.success() {
            bail!("the node ended with {status} after SIGTERM:\n{}", self.output());
        }
        self.check_no_panic()
    }

    /// Waits until the process has ended.
    pub async fn wait(&mut self, deadline: Duration) -> anyhow::Result<ExitStatus> {
        let end = clock::now() + deadline;
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            if clock::now() > end {
                bail!("the node is still running after {deadline:?}:\n{}", self.output());
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// # Errors
    /// If a thread of the node has panicked.
    pub fn check_no_panic(&self) -> anyhow::Result<()> {
        let output = self.output();
        if panicked(&output) {
            bail!("the node panicked:\n{output}");
        }
        Ok(())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if self.child.try_wait().is_ok_and(|ended| ended.is_none()) {
            drop(self.kill());
        }
        if std::thread::panicking() {
            self.logs.print();
        }
    }
}

impl Logs {
    fn all(&self) -> String {
        let text = |path: &Path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
        format!("{}{}", text(&self.stdout), text(&self.stderr))
    }

    fn address(&self) -> Option<SocketAddr> {
        // `dev` prints the address on stdout, `server` logs it as text or as JSON. Other addresses may come before it.
        let output = self.all();
        let ways = ["HTTP/JSON on 127.0.0.1:", "address=127.0.0.1:", "\"address\":\"127.0.0.1:"];
        let port = ways.iter().find_map(|way| port_after(&output, way))?;
        Some(SocketAddr::from(([127, 0, 0, 1], port)))
    }

    fn print(&self) {
        let output = self.all();
        let start = output.len().saturating_sub(PRINTED_LOG_BYTES);
        let start = (start..output.len()).find(|at| output.is_char_boundary(*at)).unwrap_or(output.len());
        report(&format!("--- end of the node's output:\n{}", output.get(start..).unwrap_or_default()));
    }
}

/// The port that follows a text in the output of a node, once its end is written too.
fn port_after(output: &str, before: &str) -> Option<u16> {
    let (_, rest) = output.split_once(before)?;
    let end = rest.find(|c: char| !c.is_ascii_digit())?;
    rest.get(..end)?.parse().ok()
}

/// The binary under test: the one of the build that the current executable belongs to. Cargo keeps tests some folders below it.
///
/// # Errors
/// If there is none.
pub fn binary() -> anyhow::Result<PathBuf> {
    let own = std::env::current_exe()?;
    let beside = own.ancestors().skip(1).take(5).map(|folder| folder.join("holdfast")).find(|path| path.is_file());
    beside.with_context(|| format!("no `holdfast` beside {}: build it with the same command", own.display()))
}

/// Runs `holdfast init`. It leaves a directory alone that has a store.
pub fn init(data_dir: &Path) -> anyhow::Result<()> {
    Command::new(binary()?).args(["init", "--data-dir"]).arg(data_dir).output()?;
    Ok(())
}

/// A field of `/proc/<pid>/status`, in KiB.
pub fn memory_kib(pid: u32, field: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find(|line| line.starts_with(field)).context("no such field")?;
    Ok(line.split_whitespace().nth(1).context("no number")?.parse()?)
}

/// Whether the output of a process contains a panic.
pub fn panicked(output: &str) -> bool {
    output.contains("panicked at") || output.contains("stack backtrace")
}

/// Prints a text that libtest shows if the test fails.
#[expect(clippy::print_stderr, reason = "libtest captures it and shows it with a failure")]
pub fn report(text: &str) {
    eprintln!("{text}");
}

/// The seed of a randomized test: `SEED` from the environment, else `default`. It is printed, so that a failure can be
/// repeated.
pub fn seed(default: u64) -> anyhow::Result<u64> {
    let seed = match std::env::var("SEED") {
        Ok(text) => text.parse().with_context(|| format!("SEED={text} is not a u64"))?,
        Err(_) => default,
    };
    report(&format!("SEED={seed}"));
    Ok(seed)
}

/// A number from the environment, for soak runs.
pub fn number(name: &str, default: u32) -> anyhow::Result<u32> {
    match std::env::var(name) {
        Ok(text) => text.parse().with_context(|| format!("{name}={text} is not a number")),
        Err(_) => Ok(default),
    }
}

/// A temporary folder for one test: `data` for its node, logs beside it. Deleted with the test, unless `KEEP` is set.
#[derive(Debug)]
pub struct TestFolder {
    root: tempfile::TempDir,
    data: PathBuf,
}

impl TestFolder {
    pub fn new() -> anyhow::Result<Self> {
        let root =
            tempfile::Builder::new().prefix("holdfast-it-").disable_cleanup(std::env::var("KEEP").is_ok()).tempdir()?;
        let data = root.path().join("data");
        std::fs::create_dir(&data)?;
        Ok(Self { root, data })
    }

    /// The node's data directory.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// The whole folder.
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    /// The command that starts a node on the data directory.
    pub fn start(&self) -> NodeCommand {
        NodeCommand::new(&self.data)
    }
}
