//! Reads the root keys of a node from a file, or from the output of a command.

use std::io::Read as _;
use std::process::{Command, Stdio};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use crate::encryption::RootKeys;
use crate::settings::Settings;
use crate::settings::resolve::SettingsError;
use crate::{clock, files, limits};

const FILE: &str = "root_key_file";
const COMMAND: &str = "root_key_command";
/// How often a running command is checked.
const POLL: Duration = Duration::from_millis(10);

/// The root keys that the settings name. None if they name no source.
pub(super) fn read(settings: &Settings) -> Result<RootKeys, SettingsError> {
    let (name, text) = match (&settings.root_key_file, &settings.root_key_command) {
        (None, None) => return Ok(RootKeys::default()),
        (Some(path), None) => {
            (FILE, files::read_text(path, limits::MAX_ROOT_KEYS_BYTES).map_err(|why| why.to_string()))
        }
        (None, Some(command)) => {
            (COMMAND, output_of(command, Duration::from_millis(limits::ROOT_KEY_COMMAND_TIMEOUT_MS)))
        }
        (Some(_), Some(_)) => return Err(SettingsError::new(&[COMMAND], format!("set {FILE} or {COMMAND}, not both"))),
    };
    // Without the value of the setting: a command may have a secret in it.
    text.and_then(|text| text.parse()).map_err(|why| SettingsError::new(&[name], format!("{name}: {why}")))
}

/// Runs a command with the shell. Its errors go to this process's stderr.
fn output_of(command: &str, timeout: Duration) -> Result<String, String> {
    let started = Command::new("/bin/sh").args(["-c", command]).stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
    let mut child = started.map_err(|error| format!("cannot start /bin/sh: {error}"))?;
    let (stdout, (send, output)) = (child.stdout.take().ok_or("it has no output")?, sync_channel(1));
    // The pipe may stay open after the command has ended, so this thread cannot be joined.
    let read = move || send.send(std::io::read_to_string(stdout.take(limits::MAX_ROOT_KEYS_BYTES))).is_ok();
    std::thread::Builder::new().spawn(read).map_err(|error| error.to_string())?;
    let (until, too_long) = (clock::monotonic().plus(timeout), format!("it did not end within {timeout:?}"));
    loop {
        match child.try_wait().map_err(|error| error.to_string())? {
            Some(status) if status.success() => break,
            Some(status) => return Err(format!("it failed ({status})")),
            None if clock::monotonic() < until => std::thread::park_timeout(POLL),
            None => {
                let _ended = child.kill().and_then(|()| child.wait());
                return Err(too_long);
            }
        }
    }
    let text = output.recv_timeout(until.since(clock::monotonic())).map_err(|_| too_long)?;
    text.map_err(|_| "its output is not text: print the key in Base64".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";

    #[test]
    fn a_command_counts_only_if_it_succeeds_in_time() {
        let of = |command: &str| read(&Settings { root_key_command: Some(command.to_owned()), ..Settings::default() });
        assert_eq!(of(&format!("echo {KEY}")).unwrap().first(), KEY.parse::<RootKeys>().unwrap().first());
        for (command, why) in [
            (format!("echo {KEY}; exit 3"), "it failed"),
            (format!("echo {KEY}x"), "line 1 is not 32 bytes"),
            ("true".to_owned(), "there is no key"),
            ("printf '\\377'".to_owned(), "not text"),
            ("exec yes".to_owned(), "it failed"),
        ] {
            let error = of(&command).unwrap_err().to_string();
            assert!(error.contains(why) && !error.contains(KEY), "{command}: {error}");
        }
        assert!(output_of("exec sleep 600", POLL).unwrap_err().contains("did not end"));
    }
}
