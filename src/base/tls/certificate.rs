//! Reads the names and dates of a certificate. Verifies nothing.

use chrono::{DateTime, SecondsFormat};
use x509_parser::extensions::GeneralName;

/// What a certificate says about its owner.
#[derive(Debug)]
pub(super) struct CertificateInfo {
    /// Its subject alternative names: DNS names in lowercase, and URIs.
    pub(super) names: Vec<String>,
    pub(super) subject: String,
    pub(super) issuer: String,
    pub(super) not_before_unix_s: i64,
    pub(super) not_after_unix_s: i64,
}

impl CertificateInfo {
    /// Returns `None` if the bytes are no X.509 certificate.
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let alternatives = certificate.subject_alternative_name().ok()?;
        Some(Self {
            names: alternatives.iter().flat_map(|names| &names.value.general_names).filter_map(name).collect(),
            subject: certificate.subject().to_string(),
            issuer: certificate.issuer().to_string(),
            not_before_unix_s: certificate.validity().not_before.timestamp(),
            not_after_unix_s: certificate.validity().not_after.timestamp(),
        })
    }

    /// Its names for a message, or its subject if it has none.
    pub(super) fn owner(&self) -> String {
        if self.names.is_empty() { self.subject.clone() } else { self.names.join(", ") }
    }

    /// Whether it has one of these names. The case of a DNS name does not matter, that of a URI does.
    pub(super) fn has_any_name(&self, wanted: &[String]) -> bool {
        let is_same =
            |own: &str, wanted: &str| if is_uri(own) { own == wanted } else { own.eq_ignore_ascii_case(wanted) };
        self.names.iter().any(|own| wanted.iter().any(|wanted| is_same(own, wanted)))
    }
}

/// The host of `HOST:PORT` as a certificate has it: without the brackets of IPv6, and without a final dot.
pub(crate) fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _port)| host);
    host.trim_matches(['[', ']']).trim_end_matches('.')
}

/// Formats a date of a certificate as in RFC 3339.
pub(super) fn date(unix_s: i64) -> String {
    DateTime::from_timestamp(unix_s, 0).unwrap_or_default().to_rfc3339_opts(SecondsFormat::Secs, true)
}

/// A name that looks like one of the other kind is ignored: a CA checks each kind by different rules.
#[expect(clippy::wildcard_enum_match_arm, reason = "no other kind of name identifies a caller")]
fn name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) if !is_uri(name) => Some(name.to_ascii_lowercase()),
        GeneralName::URI(name) if is_uri(name) => Some((*name).to_owned()),
        _ => None,
    }
}

fn is_uri(name: &str) -> bool {
    name.contains(':')
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, SanType};

    use super::*;

    #[test]
    fn names_match_whole_and_only_as_their_own_kind() {
        let mut params =
            CertificateParams::new(["Node.Example", "*.eu.example", "10.0.0.1", "spiffe://a/dns"].map(String::from))
                .unwrap();
        params
            .subject_alt_names
            .extend(["spiffe://a/node", "uri.example"].map(|uri| SanType::URI(uri.try_into().unwrap())));
        let info = CertificateInfo::parse(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der()).unwrap();
        assert_eq!(info.names, ["node.example", "*.eu.example", "spiffe://a/node"]);
        for name in ["NODE.example", "spiffe://a/node"] {
            assert!(info.has_any_name(&[name.to_owned()]), "{name}");
        }
        for name in ["", "example", "a.eu.example", "spiffe://a", "spiffe://a/NODE"] {
            assert!(!info.has_any_name(&[name.to_owned()]), "{name}");
        }
    }
}
