//! `--actor` and `--reason`: who makes a change, and why. The audit log has both.

use std::path::Path;

use anyhow::anyhow;
use holdfast_client::proto::v1;

use crate::base::files;
use crate::cli::exit::CommandError;

/// Flags of changes to the cluster, which need a reason.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct SignatureArgs {
    #[command(flatten)]
    who: ActorArgs,

    /// Reason, recorded in the audit log
    #[arg(long, value_name = "TEXT")]
    reason: String,
}

/// Flags of changes to nodes, for which the reason is optional.
#[derive(Debug, clap::Args)]
pub(super) struct OptionalSignatureArgs {
    #[command(flatten)]
    who: ActorArgs,

    /// Reason, recorded in the audit log
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

/// The flag for the actor of a change.
#[derive(Clone, Debug, clap::Args)]
pub(in crate::cli) struct ActorArgs {
    /// Name of the actor, recorded in the audit log after that of the authenticated caller. Without it, the current user: from USER, LOGNAME or the system
    #[arg(long, value_name = "NAME", env = "HOLDFAST_ACTOR", hide_env_values = true)]
    actor: Option<String>,
}

/// The error if the actor is unknown.
pub(super) const MISSING_ACTOR: &str = "set --actor NAME, or the variable HOLDFAST_ACTOR";
/// The system's users, by name and number (passwd(5)).
const PASSWD_PATH: &str = "/etc/passwd";
/// Maximum bytes that are read of it: enough for 10,000 users.
const MAX_PASSWD_BYTES: u64 = 1024 * 1024;

impl SignatureArgs {
    /// Returns actor and reason as they are sent.
    ///
    /// # Errors
    /// When the actor is unknown.
    pub(in crate::cli) fn signature(self) -> Result<v1::Signature, CommandError> {
        Ok(v1::Signature { actor: self.who.required()?, reason: self.reason })
    }
}

impl OptionalSignatureArgs {
    /// The values as typed, for tests.
    #[cfg(test)]
    pub(super) fn of(actor: &str, reason: &str) -> Self {
        Self { who: ActorArgs { actor: Some(actor.to_owned()) }, reason: Some(reason.to_owned()) }
    }

    /// Returns actor and reason as they are sent; empty where they are missing.
    pub(super) fn signature(self) -> v1::Signature {
        v1::Signature { actor: self.who.name().unwrap_or_default(), reason: self.reason.unwrap_or_default() }
    }
}

impl ActorArgs {
    /// Uses `name` if no actor is given and the user has no name.
    pub(in crate::cli) fn or(self, name: &str) -> Self {
        Self { actor: self.name().or_else(|| Some(name.to_owned())) }
    }

    /// Returns the actor.
    ///
    /// # Errors
    /// When none is given, and the user has no name.
    pub(in crate::cli) fn required(self) -> Result<String, CommandError> {
        self.name().ok_or_else(|| CommandError::usage(anyhow!(MISSING_ACTOR)))
    }

    /// Returns the actor: the given one, else the name of the user.
    pub(super) fn name(self) -> Option<String> {
        let variables = ["USER", "LOGNAME"].map(|name| std::env::var(name).ok());
        actor_name(self.actor, variables).or_else(|| {
            let users = files::read_text(Path::new(PASSWD_PATH), MAX_PASSWD_BYTES).ok()?;
            user_name(&users, rustix::process::getuid().as_raw())
        })
    }
}

/// Returns the given name, else the first non-empty variable. A given name is not replaced even if it is empty: the
/// node refuses it.
fn actor_name(given: Option<String>, variables: [Option<String>; 2]) -> Option<String> {
    given.or_else(|| variables.into_iter().flatten().find(|user| !user.is_empty()))
}

/// Returns the name of a user by number, for processes without these variables, as in containers.
fn user_name(users: &str, number: u32) -> Option<String> {
    let number = number.to_string();
    let entries = users.lines().map(|line| line.split(':').collect::<Vec<_>>());
    let mut found = entries.filter_map(|entry| match entry.as_slice() {
        [name, _, of, ..] if *of == number && !name.is_empty() => Some((*name).to_owned()),
        _ => None,
    });
    found.next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_decides() {
        let text = |text: &str| Some(text.to_owned());
        assert_eq!(actor_name(text("ada"), [text("bob"), None]), text("ada"));
        assert_eq!(actor_name(None, [text("bob"), text("eve")]), text("bob"));
        assert_eq!(actor_name(text(""), [text("bob"), None]), text(""));
        assert_eq!(actor_name(None, [text(""), text("eve")]), text("eve"));
        assert_eq!(actor_name(None, [text(""), None]), None);
        let users = "root:x:0:0:root:/root:/bin/sh\n\n+::::::\nada:x:1000:1000::/:/bin/sh\nbob:x:1000:1::/:/bin/sh\n";
        assert_eq!([0, 1000, 100].map(|number| user_name(users, number)), [text("root"), text("ada"), None]);
    }
}
