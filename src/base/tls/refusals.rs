//! Logs failed handshakes with the name, the dates and the address of the other side, and the reason.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::time::Duration;

use holdfast_client::tls::ConnectError;
use tokio_rustls::rustls::{CertificateError, Error};

use super::certificate::{CertificateInfo, date};
use crate::base::telemetry::LogThrottle;

/// A host is logged once in this period for each name and reason, so that one that retries does not hide others.
const PERIOD: Duration = Duration::from_secs(10);
/// Maximum number of lines in a period.
const MAX_LINES: usize = 32;
/// Maximum number of characters of a text that the other side chose.
const MAX_TEXT_CHARS: usize = 256;

/// A failed handshake.
#[derive(Clone, Copy)]
pub(super) struct Refusal<'a> {
    /// Host and port of the other side.
    pub(super) address: &'a dyn Display,
    /// The unverified certificate of the other side, if it sent one.
    pub(super) certificate: Option<&'a CertificateInfo>,
    pub(super) reason: &'a str,
}

/// The log of the failed handshakes of one port.
#[derive(Debug)]
pub(super) struct RefusalLog {
    port: &'static str,
    period: LogThrottle,
    logged: BTreeSet<String>,
}

impl RefusalLog {
    pub(super) fn new(port: &'static str) -> Self {
        Self { port, period: LogThrottle::new(PERIOD), logged: BTreeSet::new() }
    }

    pub(super) fn write(&mut self, message: &'static str, Refusal { address, certificate, reason }: Refusal<'_>) {
        let (address, reason) = (address.to_string(), shortened(reason));
        let (host, _port) = address.rsplit_once(':').unwrap_or_default();
        let name = certificate.map(|certificate| shortened(&certificate.owner()));
        if self.admit(format!("{message} {host} {name:?} {reason}")) {
            let issuer = certificate.map(|certificate| shortened(&certificate.issuer));
            let not_before = certificate.map(|certificate| date(certificate.not_before_unix_s));
            let not_after = certificate.map(|certificate| date(certificate.not_after_unix_s));
            tracing::warn!(port = self.port, remote = %address, reason, name, issuer, not_before, not_after, "{message}");
        }
    }

    /// Records a line. Returns whether it is to be written.
    fn admit(&mut self, line: String) -> bool {
        if self.period.count().is_some() {
            self.logged.clear();
        }
        self.logged.len() < MAX_LINES && self.logged.insert(line)
    }
}

/// Explains why the handshake of a caller failed.
pub(super) fn incoming_reason(error: &io::Error) -> String {
    error.get_ref().and_then(|cause| cause.downcast_ref()).map_or_else(|| error.to_string(), reason)
}

/// Explains why a call to another node failed. `None` if the network is the cause.
pub(super) fn outgoing_reason(error: &ConnectError) -> Option<String> {
    match error {
        ConnectError::Io(_) | ConnectError::NotPlaintext => None,
        ConnectError::NotTls => {
            Some("it did not complete the handshake: is it stopping, or is its peer_tls off?".to_owned())
        }
        ConnectError::Handshake(error) => Some(reason(error)),
        ConnectError::UnknownIssuer | ConnectError::WrongName(_) | ConnectError::ClientCertificate(_) => {
            Some(error.to_string())
        }
    }
}

/// Explains an error of rustls.
#[expect(clippy::wildcard_enum_match_arm, reason = "rare errors keep the words of rustls")]
pub(super) fn reason(error: &Error) -> String {
    let text = match error {
        Error::NoCertificatesPresented => "no certificate was sent",
        Error::InvalidCertificate(invalid) => match invalid {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => "the certificate has expired",
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                "the certificate is not valid yet"
            }
            CertificateError::UnknownIssuer => "the certificate is not from a trusted CA",
            CertificateError::BadSignature => {
                "a signature is wrong: is the certificate from another CA with the same name?"
            }
            CertificateError::NotValidForName => "the certificate has no name of peer_names",
            other => return format!("the certificate is invalid: {other}"),
        },
        Error::AlertReceived(alert) => return format!("the other side ended the handshake: {alert:?}"),
        Error::InvalidMessage(_) => "the other side does not speak TLS",
        Error::PeerIncompatible(why) => return format!("no common TLS version or algorithm: {why:?}"),
        other => return other.to_string(),
    };
    text.to_owned()
}

fn shortened(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refusal_is_logged_once_per_period_up_to_a_limit() {
        let mut log = RefusalLog::new("listen");
        assert_eq!(["a", "a", "b"].map(|line| log.admit(line.to_owned())), [true, false, true]);
        assert_eq!((0..100).filter(|line| log.admit(line.to_string())).count(), MAX_LINES - 2);
        log.period = LogThrottle::new(PERIOD);
        assert!(log.admit("a".to_owned()));
    }
}
