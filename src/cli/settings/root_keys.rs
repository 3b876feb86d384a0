//! Reads the root keys of a node from a file, or from the output of a command.

use std::fmt;
use std::io::{self, IsTerminal as _, Read as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

use crate::base::{clock, files, limits, platform};
use crate::cli::settings::Settings;
use crate::cli::settings::resolve::SettingsError;
use crate::storage::encryption::RootKeys;

const FILE: &str = "root_key_file";
const COMMAND: &str = "root_key_command";
/// How often a running command is checked.
const POLL: Duration = Duration::from_millis(10);
/// The exit codes of a shell for a program that cannot be executed, or is not found.
const CANNOT_RUN: [i32; 2] = [126, 127];
/// An output without so many characters of Base64 in a row has no key in any form.
const LEAST_KEY_CHARACTERS: usize = 22;

const CHANGING: &str = "it prints another key each time, so stored data could not be read after a restart: create the key \
    once, store it, and let the command print the stored key";

/// The shell command that prints the root keys. It may contain a secret, so it is never shown.
#[derive(Clone)]
pub(crate) struct RootKeyCommand(String);

/// Why a command has provided no root keys.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum KeyCommandError {
    /// The service behind it may be down or sealed, so a later run may succeed.
    #[error("root_key_command: {0}")]
    Unavailable(String),
    /// The operator has to change it.
    #[error("root_key_command: {0}")]
    Invalid(String),
}

/// The root keys in the file that the settings name. None if they name no file.
pub(super) fn read_file(settings: &Settings) -> Result<RootKeys, SettingsError> {
    let Some(path) = &settings.root_key_file else { return Ok(RootKeys::default()) };
    if settings.root_key_command.is_some() {
        return Err(SettingsError::new(&[COMMAND], format!("set {FILE} or {COMMAND}, not both")));
    }
    let text = files::read_text(path, limits::MAX_ROOT_KEYS_BYTES).map_err(|why| why.to_string());
    text.and_then(|text| text.parse()).map_err(|why| SettingsError::new(&[FILE], format!("{FILE}: {why}")))
}

impl RootKeyCommand {
    pub(super) const fn new(command: String) -> Self {
        Self(command)
    }

    /// Repeats the command until it provides the keys. A supervisor does not restart a node that has exited by itself.
    ///
    /// # Errors
    /// If the command has to be changed.
    pub(crate) async fn wait_for_keys(&self) -> Result<RootKeys, KeyCommandError> {
        let mut pause_ms = *limits::ROOT_KEY_RETRY_MS.start();
        loop {
            let command = self.clone();
            let read = platform::run_blocking(move || command.read_keys()).await;
            match read.map_err(invalid)? {
                Err(KeyCommandError::Unavailable(why)) => {
                    tracing::warn!(why, pause_ms, "root_key_command has provided no key: it is tried again");
                }
                ended @ (Ok(_) | Err(KeyCommandError::Invalid(_))) => return ended,
            }
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            pause_ms = pause_ms.saturating_mul(2).min(*limits::ROOT_KEY_RETRY_MS.end());
        }
    }

    /// Runs the command, and again to confirm its first key. That may change once: an operator may be replacing it.
    /// Blocks.
    ///
    /// # Errors
    /// If the command fails, prints no valid keys, or prints a new key each time.
    pub(crate) fn read_keys(&self) -> Result<RootKeys, KeyCommandError> {
        let first = self.run()?;
        let Ok(second) = self.run() else {
            // Some commands work only once, such as one that unwraps a token.
            tracing::warn!(
                "root_key_command failed when it was repeated: check that it prints the same key at every start"
            );
            return Ok(first);
        };
        if second.first() == first.first() {
            return Ok(first);
        }
        let third = self.run()?;
        if [first.first(), second.first()].contains(&third.first()) { Ok(third) } else { Err(invalid(CHANGING)) }
    }

    fn run(&self) -> Result<RootKeys, KeyCommandError> {
        let text = output_of(&self.0, Duration::from_millis(limits::ROOT_KEY_COMMAND_TIMEOUT_MS))?;
        // A pipeline succeeds although its first program has failed, and prints nothing, `null` or a message.
        let mut words = text.split(|character: char| !character.is_ascii_alphanumeric() && !"+/-_".contains(character));
        if words.all(|word| word.len() < LEAST_KEY_CHARACTERS) {
            return Err(unavailable("there is no key in its output"));
        }
        text.parse().map_err(KeyCommandError::Invalid)
    }
}

impl fmt::Debug for RootKeyCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RootKeyCommand").finish_non_exhaustive()
    }
}

/// Runs a command with the shell. Its errors go to this process's stderr.
fn output_of(command: &str, timeout: Duration) -> Result<String, KeyCommandError> {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", command]).stdin(Stdio::null()).stdout(Stdio::piped());
    // In a group of its own, a pipeline that hangs can be ended as a whole, but cannot prompt at a terminal.
    let has_group = !io::stdin().is_terminal();
    if has_group {
        shell.process_group(0);
    }
    let mut child = shell.spawn().map_err(|error| invalid(format!("cannot start /bin/sh: {error}")))?;
    let stdout = child.stdout.take().ok_or_else(|| invalid("it has no output"))?;
    let (send, output) = sync_channel(1);
    // The pipe may stay open after the command has ended, so this thread cannot be joined.
    let read = move || {
        let mut bytes = Vec::new();
        let ended = stdout.take(limits::MAX_ROOT_KEYS_BYTES).read_to_end(&mut bytes);
        send.send(ended.map(|_| bytes)).is_ok()
    };
    std::thread::Builder::new().spawn(read).map_err(unavailable)?;
    let until = clock::monotonic().plus(timeout);
    let too_long = unavailable(format!("it did not end within {timeout:?}"));
    loop {
        match child.try_wait().map_err(unavailable)? {
            Some(status) if status.success() => break,
            Some(status) if status.code().is_some_and(|code| CANNOT_RUN.contains(&code)) => {
                return Err(invalid(format!("the shell cannot run its program ({status}): check the path")));
            }
            Some(status) => return Err(unavailable(format!("it failed ({status})"))),
            None if clock::monotonic() < until => std::thread::park_timeout(POLL),
            None => {
                if has_group {
                    let _ended = kill_process_group(Pid::from_child(&child), Signal::KILL);
                }
                let _ended = child.kill().and_then(|()| child.wait());
                return Err(too_long);
            }
        }
    }
    let bytes = output.recv_timeout(until.since(clock::monotonic())).map_err(|_| too_long)?;
    String::from_utf8(bytes.map_err(unavailable)?).map_err(|error| {
        match error.as_bytes().len() < LEAST_KEY_CHARACTERS {
            true => unavailable("there is no key in its output"),
            false => invalid("its output is not text: print the key in Base64"),
        }
    })
}

fn unavailable(why: impl fmt::Display) -> KeyCommandError {
    KeyCommandError::Unavailable(why.to_string())
}

fn invalid(why: impl fmt::Display) -> KeyCommandError {
    KeyCommandError::Invalid(why.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";
    const NEW_KEY: &str = "head -c 32 /dev/urandom | base64";

    #[test]
    fn an_outage_is_distinguished_from_a_wrong_command() {
        for (command, why, may_pass) in [
            (format!("echo {KEY}; exit 3"), "it failed", true),
            ("false | cat".to_owned(), "there is no key", true),
            ("echo null".to_owned(), "there is no key", true),
            ("exec yes".to_owned(), "it failed", true),
            (format!("echo {KEY}x"), "line 1 is not 32 bytes", false),
            ("echo null | base64 -d".to_owned(), "there is no key", true),
            ("printf '\\377%031d' 0".to_owned(), "not text", false),
            ("/no/such/program".to_owned(), "check the path", false),
            (NEW_KEY.to_owned(), "another key each time", false),
        ] {
            let error = RootKeyCommand(command.clone()).read_keys().unwrap_err();
            assert_eq!(matches!(error, KeyCommandError::Unavailable(_)), may_pass, "{command}: {error}");
            assert!(error.to_string().contains(why) && !error.to_string().contains(KEY), "{command}: {error}");
        }
        let hung = output_of("exec sleep 600", POLL);
        assert!(matches!(hung, Err(KeyCommandError::Unavailable(why)) if why.contains("did not end")));
    }

    #[test]
    fn a_command_may_work_only_once_or_change_its_key_once() {
        let print = format!("echo {KEY}");
        for (first, later) in [(&*print, &*print), (&*print, "false"), (NEW_KEY, &*print)] {
            let folder = tempfile::tempdir().unwrap();
            let command = format!("if mkdir {:?}; then {first}; else {later}; fi", folder.path().join("ran"));
            let keys = RootKeyCommand(command).read_keys().unwrap();
            assert_eq!(keys.first(), KEY.parse::<RootKeys>().unwrap().first(), "{first}, then {later}");
        }
    }
}
