//! Runs the tutorials of README.md and of the guides as they are written: every command succeeds, and prints
//! what the page shows.
//!
//! In the shown output numbers may differ, and `…` matches anything. The ports are replaced, so that a tutorial can run
//! concurrently with other tests.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{self, START_DEADLINE, STOP_DEADLINE, until};

/// A command, and the lines that it prints.
#[derive(Debug, Default)]
struct Step {
    command: String,
    shown: Vec<String>,
}

/// A background process that runs while the tutorial continues. It is ended when this is dropped.
struct Server {
    child: Child,
    output: PathBuf,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _killed = self.child.kill();
        let _reaped = self.child.wait();
    }
}

impl Server {
    fn start(command: &str, output: PathBuf) -> anyhow::Result<Self> {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("exec {command}")]).stdin(Stdio::null()).env("NO_COLOR", "1");
        shell.current_dir(output.parent().context("no folder")?);
        let written = File::create(&output)?;
        let child = shell.stderr(written.try_clone()?).stdout(written).spawn()?;
        Ok(Self { child, output })
    }

    /// Stops the process cleanly, so that it removes its temporary data, and waits for its end.
    async fn stop(mut self) -> anyhow::Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::TERM)?;
        until("it ends", STOP_DEADLINE, async || Ok(self.child.try_wait()?)).await.map(|_| ())
    }

    /// Waits until the process has printed the shown lines or, if none are shown, until it listens.
    async fn ready(&mut self, shown: &[String], port: Option<u16>) -> anyhow::Result<()> {
        until("it is ready", START_DEADLINE, async || {
            let text = std::fs::read_to_string(&self.output)?;
            ensure!(self.child.try_wait()?.is_none(), "the server exited: {text}");
            let listens = match port {
                Some(port) => tokio::net::TcpStream::connect(("127.0.0.1", port)).await.is_ok(),
                None => true,
            };
            Ok((listens && missing(shown, &text).is_none()).then_some(()))
        })
        .await
    }
}

/// The commands of a section, up to the next heading of the same level.
fn steps(path: &str, heading: &str) -> anyhow::Result<Vec<Step>> {
    let text = std::fs::read_to_string(Path::new(crate::REPOSITORY).join(path))?;
    let (_, section) = text.split_once(&format!("\n{heading}\n")).context("no such heading")?;
    let rank = format!("{} ", heading.split(' ').next().unwrap_or_default());
    let (mut steps, mut inside, mut open) = (Vec::<Step>::new(), false, false);
    for line in section.lines() {
        if line.starts_with("```") {
            inside = line == "```console";
        } else if !inside && line.starts_with(&rank) {
            break;
        } else if let Some(command) = line.strip_prefix("$ ").filter(|_| inside) {
            steps.push(Step { command: command.to_owned(), shown: Vec::new() });
            open = continues(command);
        } else if inside {
            let step = steps.last_mut().context("an answer without a command")?;
            if open {
                step.command = format!("{}\n{line}", step.command);
                open = continues(&step.command);
            } else {
                step.shown.push(line.to_owned());
            }
        }
    }
    Ok(steps)
}

/// Whether a command continues in the next line.
fn continues(command: &str) -> bool {
    command.ends_with('\\') || command.matches('\'').count() % 2 == 1
}

/// The first shown line that does not match any later line of the output.
fn missing<'a>(shown: &'a [String], output: &str) -> Option<&'a str> {
    let mut output = output.lines().map(str::trim_end);
    let shown = shown.iter().map(String::as_str).filter(|line| !matches!(line.trim(), "…" | ""));
    shown.into_iter().find(|line| !output.by_ref().any(|output| matches_shown(line, output)))
}

/// Whether a line matches a shown one, except for numbers and what `…` stands for.
fn matches_shown(shown: &str, output: &str) -> bool {
    let plain = |text: &str| {
        let mut plain = String::new();
        for character in text.chars() {
            match character.is_ascii_digit() {
                true if plain.ends_with('0') => {}
                true => plain.push('0'),
                false => plain.push(character),
            }
        }
        plain
    };
    let (shown, output) = (plain(shown), plain(output));
    let mut parts = shown.split('…');
    let Some(mut rest) = parts.next().and_then(|first| output.strip_prefix(first)) else { return false };
    let mut last = None;
    for part in parts {
        let Some(at) = rest.find(part) else { return false };
        rest = rest.get(at + part.len()..).unwrap_or_default();
        last = Some(part);
    }
    rest.is_empty() || last.is_some_and(|part| part.is_empty() || output.ends_with(part))
}

fn free_port() -> anyhow::Result<u16> {
    Ok(harness::free_address()?.port())
}

/// Runs a tutorial. `renamed`: texts of the page, and their replacements in this test.
async fn run_tutorial(path: &str, heading: &str, renamed: &[(&str, String)], least: usize) -> anyhow::Result<()> {
    let steps = steps(path, heading)?;
    ensure!(steps.len() >= least, "{path}: {} steps", steps.len());
    run_steps(steps, renamed).await
}

/// Runs commands in an empty folder, and compares their output.
async fn run_steps(steps: Vec<Step>, renamed: &[(&str, String)]) -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;
    let (mut servers, mut token) = (Vec::new(), String::new());
    // What earlier commands have changed in the shell.
    let mut prelude = String::new();
    for (number, Step { command, shown }) in steps.into_iter().enumerate() {
        let mut run = renamed.iter().fold(command.clone(), |run, (from, to)| run.replace(from, to));
        let shown: Vec<String> = shown
            .into_iter()
            .map(|line| renamed.iter().fold(line, |line, (from, to)| line.replace(from, to)))
            .collect();
        let background = run.strip_suffix('&').map(str::to_owned);
        if background.is_some()
            || matches!(command.as_str(), "make dev" | "holdfast dev")
            || command.starts_with("holdfast gateway")
        {
            // The upstream of the tutorial prints nothing when it is ready.
            let port =
                background.as_ref().and_then(|run| run.split("127.0.0.1\", ").nth(1)?.split(')').next()?.parse().ok());
            run = background.unwrap_or(run);
            let mut server = Server::start(&run, place.path().join(number.to_string()))?;
            server.ready(&shown, port).await.with_context(|| command.clone())?;
            servers.push(server);
            continue;
        }
        if command.starts_with("TOKEN=") {
            ensure!(!token.is_empty() && shown.is_empty(), "{command}");
            continue;
        }
        if let Some((name, value)) = run.strip_prefix("export ").and_then(|rest| rest.split_once("=$(")) {
            // The command runs once, not again before each later one.
            let output = Command::new("sh").args(["-c", value.trim_end_matches(')')]).output()?;
            prelude += &format!("export {name}='{}'\n", String::from_utf8(output.stdout)?.trim_end());
            continue;
        }
        if command.starts_with("export ") || command.starts_with("umask ") {
            prelude += &format!("{run}\n");
        }
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("{prelude}{run}")]).current_dir(place.path());
        let ran = shell.env("TOKEN", &token).env("NO_COLOR", "1").output()?;
        let text = String::from_utf8_lossy(&ran.stdout);
        ensure!(ran.status.success(), "{run}: {}: {text}{}", ran.status, String::from_utf8_lossy(&ran.stderr));
        ensure!(
            missing(&shown, &text).is_none(),
            "{run}: {:?} is documented, but the output was:\n{text}",
            missing(&shown, &text)
        );
        if let Some(found) = text.split("\"token\":\"").nth(1).and_then(|rest| rest.split('"').next()) {
            found.clone_into(&mut token);
        }
    }
    for server in servers {
        server.stop().await?;
    }
    Ok(())
}

/// Replacements for a tutorial with an upstream and a gateway: free ports, and the path of the binary.
fn gateway_tour() -> anyhow::Result<[(&'static str, String); 6]> {
    let (upstream, gateway) = (free_port()?, free_port()?);
    let binary = crate::binary();
    let started = format!("{binary} gateway --listen 127.0.0.1:{gateway} --admin-listen 127.0.0.1:0");
    Ok([
        ("holdfast init", format!("{binary} init")),
        ("holdfast gateway", started),
        ("holdfast drill", format!("{binary} drill")),
        ("9000", upstream.to_string()),
        ("localhost:8080", format!("127.0.0.1:{gateway}")),
        ("127.0.0.1:8080", format!("127.0.0.1:{gateway}")),
    ])
}

#[tokio::test]
async fn the_gateway_commands_of_the_readme_work() -> anyhow::Result<()> {
    run_tutorial("README.md", "## Example", &gateway_tour()?, 6).await
}

/// Replacements for a tutorial with one node: a free port, and the path of the binary.
fn store_tour() -> anyhow::Result<[(&'static str, String); 6]> {
    let (port, binary) = (free_port()?, crate::binary());
    Ok([
        // These two come first: the path of the binary also ends in `holdfast`.
        ("holdfast dev", format!("{binary} dev --listen 127.0.0.1:{port}")),
        ("holdfast ctl", format!("{binary} ctl --address http://127.0.0.1:{port}")),
        ("make dev", format!("{binary} dev --listen 127.0.0.1:{port}")),
        ("localhost:7400", format!("127.0.0.1:{port}")),
        ("127.0.0.1:7400", format!("127.0.0.1:{port}")),
        ("cargo run --quiet -- ctl", format!("{binary} ctl --address http://127.0.0.1:{port}")),
    ])
}

#[tokio::test]
async fn the_first_calls_work() -> anyhow::Result<()> {
    run_tutorial("docs/guides/first-calls.md", "## One node", &store_tour()?, 7).await
}

#[tokio::test]
async fn the_commands_that_recover_a_key_work() -> anyhow::Result<()> {
    run_tutorial("docs/guides/recovery.md", "## Five minutes", &store_tour()?, 6).await
}

#[tokio::test]
async fn the_commands_that_secure_a_cluster_work() -> anyhow::Result<()> {
    const REGION: &str = r#"echo 'cluster_id = "payments"
        region = "eu"
        partitions = 2
        node = [{ id = 1, api = "10.0.0.1:7400", peer = "10.0.0.1:7401" }]' > region.toml"#;
    // The cluster that the guide starts from. Its one node runs from its folder, which is not installed.
    let cluster = [
        (REGION, ""),
        ("holdfast setup create region.toml", ""),
        ("sed 's|/etc/holdfast|payments/node-1|; s|/var/lib/holdfast|data|' payments/node-1/node.toml > node.toml", ""),
        ("holdfast init --data-dir data", "a node or gateway that runs on data within ten minutes creates …"),
        ("holdfast server --config node.toml &", "… serving …address=10.0.0.1:7400…"),
        ("holdfast ctl --address unix:data/admin.sock token create ops --role operator > ops.token", ""),
        ("export HOLDFAST_ADDRESS=https://10.0.0.1:7400 HOLDFAST_TOKEN_FILE=ops.token", ""),
        ("export HOLDFAST_CLIENT_TLS_CA=payments/ca.pem", ""),
    ];
    let cluster = cluster.map(|(command, shown)| Step { command: command.to_owned(), shown: vec![shown.to_owned()] });
    let guide = steps("docs/guides/security.md", "## A new cluster")?;
    ensure!(guide.len() >= 10, "{} steps", guide.len());
    let renamed = [
        ("10.0.0.1:7400", format!("127.0.0.1:{}", free_port()?)),
        ("10.0.0.1:7401", format!("127.0.0.1:{}", free_port()?)),
        ("holdfast setup", format!("{} setup", crate::binary())),
        ("holdfast init", format!("{} init", crate::binary())),
        ("holdfast server", format!("{} server --health-listen 127.0.0.1:0 --linger-ms 0", crate::binary())),
        ("holdfast ctl", format!("{} ctl", crate::binary())),
    ];
    run_steps(cluster.into_iter().chain(guide).collect(), &renamed).await
}

#[test]
fn shown_output_is_compared_except_for_numbers() {
    assert!(
        matches_shown("a 12 b", "a 7 b")
            && matches_shown("a … c", "a b c")
            && matches_shown("a…", "abc")
            && matches_shown("…c", "abc")
    );
    assert!(
        !matches_shown("a 12 b", "a b b")
            && !matches_shown("a … d", "a b c")
            && !matches_shown("a", "ab")
            && !matches_shown("ab", "a")
    );
    let shown = ["one".to_owned(), "…".to_owned(), "two".to_owned()];
    assert_eq!(missing(&shown, "one\nmore\ntwo\r\n"), None);
    assert_eq!(missing(&shown, "two\none\n"), Some("two"), "in their order");
}

#[test]
fn bash_completes_a_command_with_the_printed_script() -> anyhow::Result<()> {
    const SCRIPT: &str = r#"source <("$0" completions bash); COMP_WORDS=(holdfast ctl hom); COMP_CWORD=2
        _holdfast holdfast hom ctl; echo "${COMPREPLY[@]}""#;
    let run = Command::new("bash").args(["-c", SCRIPT]).arg(harness::binary()?).output()?;
    let offered = String::from_utf8_lossy(&run.stdout);
    ensure!(offered.split_whitespace().any(|word| word == "homes"), "{run:?}");
    Ok(())
}
