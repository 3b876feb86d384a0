//! Addresses of which any one will do. Only the connection is tried again: no call is sent twice.

use std::str::FromStr;
use std::time::Duration;

use anyhow::anyhow;

use super::{Address, Credentials, NodeConnection};
use crate::cli::exit::{CommandError, Exit};
use crate::cli::output;

/// One or more addresses, in the order in which they are tried.
#[derive(Clone, Debug)]
pub(crate) struct AddressList(Vec<Address>);

impl FromStr for AddressList {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // The path of a socket may have a comma.
        if text.starts_with("unix:") {
            return Ok(Self(vec![text.parse()?]));
        }
        text.split(',').map(|one| one.trim().parse()).collect::<Result<_, _>>().map(Self)
    }
}

impl From<Vec<Address>> for AddressList {
    fn from(addresses: Vec<Address>) -> Self {
        Self(addresses)
    }
}

impl std::fmt::Display for AddressList {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.iter().map(ToString::to_string).collect::<Vec<_>>().join(","))
    }
}

impl AddressList {
    /// The addresses, in their order.
    pub(crate) fn all(&self) -> &[Address] {
        &self.0
    }

    /// Connects to the first node that can be reached. Some commands are about that node or its region, so stderr names
    /// each further one that is tried.
    ///
    /// # Errors
    /// That of [`NodeConnection::open`] for the last address, or for one that contradicts the flags.
    pub(crate) async fn connect(
        &self,
        credentials: &Credentials,
        timeout: Duration,
    ) -> Result<NodeConnection, CommandError> {
        for (index, address) in self.0.iter().enumerate() {
            match (NodeConnection::open(address, credentials, timeout).await, self.0.get(index + 1)) {
                (Err(error), Some(next)) if error.exit == Exit::Unavailable => {
                    output::emit_stderr(&format!("warning: cannot reach a node at {address}: trying {next}"));
                }
                (result, _) => return result,
            }
        }
        Err(CommandError::usage(anyhow!("there is no address: set --address")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commas_separate_urls_but_not_the_path_of_a_socket() {
        let count = |text: &str| text.parse::<AddressList>().ok().map(|list| list.all().len());
        assert_eq!(["a:1, https://b:2", "unix:/a,b/admin.sock", "a:1,", ""].map(count), [Some(2), Some(1), None, None]);
    }
}
