//! Reads the file of `--ca`, and finds its mistakes before the operator has requests signed. Signatures are verified
//! later, by `install`.

use std::path::Path;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use holdfast_client::tls as pem;
use x509_parser::prelude::{X509Certificate, X509Version, parse_x509_certificate};

use super::certificates::{read_der, read_public};
use super::node_folder::CA;
use crate::base::clock;
use crate::cli::output;

/// The bytes that fill a line of PEM.
const PEM_LINE_BYTES: usize = 48;

/// The certificates of a company's CA.
pub(super) struct CompanyCa {
    /// All of them, in PEM.
    pub(super) text: String,
    /// Lines for the operator.
    pub(super) warnings: String,
}

impl CompanyCa {
    /// Reads PEM or DER. A bundle is accepted if one of its certificates is that of a CA and has not expired.
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let file = path.display();
        let (text, all) = match read_der(path)? {
            Some(der) => (to_pem(&der), vec![der.into()]),
            None => (read_public(path)?, pem::read_certificates(path)?),
        };
        let (mut usable, mut faults) = (Vec::new(), Vec::new());
        for der in &all {
            let (_, certificate) =
                parse_x509_certificate(der).with_context(|| format!("{file} has an invalid certificate"))?;
            match fault(&certificate) {
                Some(fault) => faults.push(format!("{file}: \"{}\" {fault}", certificate.subject())),
                None => usable.push(certificate),
            }
        }
        ensure!(!usable.is_empty(), "{}: ask for the current certificate of the root CA", faults.join("; "));
        if let Some(last) = usable.last().filter(|_| !usable.iter().any(is_root)) {
            faults.push(format!(
                "{file} has an intermediate CA without its root. Nodes accept that, but many clients that use OpenSSL \
                 do not: give them the certificate of \"{}\" in addition to {CA}",
                last.issuer()
            ));
        }
        Ok(Self { text, warnings: faults.iter().map(|fault| format!("warning: {fault}.\n")).collect() })
    }
}

/// Why clients would not trust what is signed with a certificate.
fn fault(certificate: &X509Certificate<'_>) -> Option<String> {
    // Version 1 has no extension that could mark a CA.
    let is_ca = certificate.is_ca() || (certificate.version() == X509Version::V1 && is_root(certificate));
    if !is_ca {
        return Some(format!("is not a CA, and was issued by \"{}\"", certificate.issuer()));
    }
    let end_unix_ms = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0).saturating_mul(1_000);
    (end_unix_ms < clock::wall_unix_ms()).then(|| format!("expired at {}", output::rfc3339(end_unix_ms)))
}

fn is_root(certificate: &X509Certificate<'_>) -> bool {
    certificate.subject().as_raw() == certificate.issuer().as_raw()
}

fn to_pem(der: &[u8]) -> String {
    let lines: String = der.chunks(PEM_LINE_BYTES).map(|line| STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}
