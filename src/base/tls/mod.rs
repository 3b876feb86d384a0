//! TLS of a listening port, and of the calls between nodes ([reference](../../../docs/reference/tls.md)).
//!
//! [`PortTls`] has the mode of a port, runs its handshakes and reloads its files. `credentials` reads and checks the
//! files, `verifier` decides whether the other side's certificate is trusted, and `refusals` logs why it is not.
//! `handshake_budget` keeps the handshakes of clients from taking all processors of a node.
//!
//! Deliberately absent: session resumption and revocation lists ([ADR 0023](../../../docs/internals/adr/0023-tls.md)),
//! and TLS in simulations. The TLS of clients is in `holdfast_client::tls`.

mod certificate;
mod credentials;
mod handshake_budget;
mod port;
mod refusals;
mod verifier;

use std::fmt;
use std::str::FromStr;

pub(crate) use self::certificate::host_of;
pub(crate) use self::credentials::{TlsError, TlsFiles, TrustedCallers};
pub(crate) use self::handshake_budget::HandshakeBudget;
pub use self::port::PortTls;
pub(crate) use self::port::Remote;

/// Which connections a port accepts. A cluster moves through the modes in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsMode {
    /// Plaintext only.
    Off,
    /// Plaintext and TLS. A node calls its peers in plaintext.
    Allow,
    /// Plaintext and TLS. A node calls its peers with TLS.
    Prefer,
    /// TLS only.
    Require,
}

impl FromStr for TlsMode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut modes = [Self::Off, Self::Allow, Self::Prefer, Self::Require].into_iter();
        modes
            .find(|mode| mode.to_string() == text)
            .ok_or("the modes are off, allow, prefer (between nodes) and require")
    }
}

impl fmt::Display for TlsMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::Allow => "allow",
            Self::Prefer => "prefer",
            Self::Require => "require",
        })
    }
}
