//! Reads the certificate, the key and the CAs of a port, and checks that they fit together.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_client::tls::{self as pem, crypto_provider};
use tokio_rustls::rustls::client::danger::ServerCertVerifier as _;
use tokio_rustls::rustls::client::{Resumption, verify_server_name};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier as _;
use tokio_rustls::rustls::server::{NoServerSessionStorage, ParsedCertificate};
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ClientConfig, Error, ServerConfig};

use super::certificate::{CertificateInfo, date};
use super::refusals;
use super::verifier::{Trust, Verifier};
use crate::base::clock;
use crate::base::telemetry::metrics;

/// The PEM files of a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The port's certificate, followed by those of intermediate CAs.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// Who may connect.
    pub callers: TrustedCallers,
}

/// Who may connect to a port with TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrustedCallers {
    /// Any client. None is asked for a certificate.
    Any,
    /// Clients with a certificate of one of the CAs in this file.
    Clients(PathBuf),
    /// Other nodes, with TLS 1.3. The same is required of the nodes that this one calls.
    Nodes {
        /// The file with the CAs of their certificates.
        ca: PathBuf,
        /// DNS names and URIs, of which a node's certificate has at least one.
        names: Vec<String>,
    },
}

/// A file cannot be used. The message begins with the name of its setting.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{setting}: {why}")]
pub struct TlsError {
    setting: &'static str,
    why: String,
}

impl TlsError {
    fn new(setting: &'static str, why: impl Display) -> Self {
        Self { setting, why: why.to_string() }
    }

    fn in_file(setting: &'static str, path: &Path, why: impl Display) -> Self {
        Self::new(setting, format_args!("{}: {why}", path.display()))
    }
}

/// The checked contents of [`TlsFiles`] at one time.
#[derive(Debug)]
pub(super) struct Credentials {
    chain: CertificateFile,
    key: Arc<SingleCertAndKey>,
    authorities: Option<CertificateFile>,
    trust: Option<Arc<Trust>>,
    is_for_nodes: bool,
}

impl Credentials {
    /// Reads the files. Blocks.
    pub(super) fn read(files: &TlsFiles) -> Result<Self, TlsError> {
        let (ca, names) = match &files.callers {
            TrustedCallers::Any => (None, None),
            TrustedCallers::Clients(ca) => (Some(ca), None),
            TrustedCallers::Nodes { ca, names } => (Some(ca), Some(names.clone())),
        };
        let is_for_nodes = names.is_some();
        let [cert_setting, key_setting, ca_setting] = if is_for_nodes {
            ["peer_tls_cert", "peer_tls_key", "peer_tls_client_ca"]
        } else {
            ["tls_cert", "tls_key", "tls_client_ca"]
        };
        let pair = pem::read_certified_key(&files.cert, &files.key).map_err(|error| {
            let is_of_cert = matches!(&error, pem::TlsError::File { path, .. } if *path == files.cert);
            TlsError::new(if is_of_cert { cert_setting } else { key_setting }, error)
        })?;
        let chain = CertificateFile::new(cert_setting, &files.cert, pair.cert.clone())?;
        chain.check_dates()?;
        let authorities = ca.map(|ca| CertificateFile::read(ca_setting, ca)).transpose()?;
        let trust =
            authorities.as_ref().map(|file| Trust::new(&file.certificates, names).map_err(|why| file.error(why)));
        let credentials =
            Self { chain, key: Arc::new(pair.into()), authorities, trust: trust.transpose()?, is_for_nodes };
        if let Some(verifier) = credentials.verifier().filter(|_| is_for_nodes) {
            credentials.chain.check_as_node(&verifier)?;
        }
        Ok(credentials)
    }

    /// Whether both have the same certificates, and so the same key.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.files().map(|file| &file.certificates).eq(other.files().map(|file| &file.certificates))
    }

    /// The port's own certificate.
    pub(super) fn certificate(&self) -> &CertificateInfo {
        &self.chain.first
    }

    /// Checks the names of the certificate as a client does that connects to `host`.
    pub(super) fn check_host(&self, host: &str) -> Result<(), TlsError> {
        let own = self.chain.certificates.first().expect("`CertificateFile::new` refuses an empty file");
        let own = ParsedCertificate::try_from(own).map_err(|error| self.chain.error(error))?;
        if ServerName::try_from(host).is_ok_and(|name| verify_server_name(&own, &name).is_ok()) {
            return Ok(());
        }
        Err(self.chain.error(format_args!(
            "the certificate lacks {host}, the address of this node, so clients that connect to it refuse the node: \
             use a certificate with this subject alternative name, or set advertise to a name that it has"
        )))
    }

    /// Sets the metric of expiry to that of these files.
    pub(super) fn record_expiry(&self) {
        self.files().for_each(|file| {
            metrics::set_certificate_expiry(file.setting, file.expiry_unix_s, file.usable_until_unix_s())
        });
    }

    /// A verifier for one handshake. `None` if callers need no certificate.
    pub(super) fn verifier(&self) -> Option<Arc<Verifier>> {
        self.trust.as_ref().map(Verifier::new)
    }

    /// The configuration of one incoming connection.
    pub(super) fn server_config(&self, verifier: Option<Arc<Verifier>>) -> Result<Arc<ServerConfig>, Error> {
        let versions: &[_] = if self.is_for_nodes { &[&TLS13] } else { &[&TLS13, &TLS12] };
        let builder = ServerConfig::builder_with_provider(crypto_provider()).with_protocol_versions(versions)?;
        let builder = match verifier {
            Some(verifier) => builder.with_client_cert_verifier(verifier),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(self.key.clone());
        config.alpn_protocols = ["h2", "http/1.1", "http/1.0"].map(Vec::from).into();
        // A resumed session would skip the check of a certificate that has expired or lost its CA since.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }

    /// The configuration of one connection to another node.
    pub(super) fn client_config(&self, verifier: Arc<Verifier>) -> Result<Arc<ClientConfig>, Error> {
        let builder = ClientConfig::builder_with_provider(crypto_provider()).with_protocol_versions(&[&TLS13])?;
        let mut config =
            builder.dangerous().with_custom_certificate_verifier(verifier).with_client_cert_resolver(self.key.clone());
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }

    fn files(&self) -> impl Iterator<Item = &CertificateFile> {
        std::iter::once(&self.chain).chain(&self.authorities)
    }
}

/// A file with at least one certificate.
#[derive(Debug)]
struct CertificateFile {
    setting: &'static str,
    path: PathBuf,
    certificates: Vec<CertificateDer<'static>>,
    first: CertificateInfo,
    /// The earliest expiry of its certificates.
    expiry_unix_s: i64,
    /// The latest one.
    last_expiry_unix_s: i64,
}

impl CertificateFile {
    fn read(setting: &'static str, path: &Path) -> Result<Self, TlsError> {
        let certificates = pem::read_certificates(path).map_err(|error| TlsError::new(setting, error))?;
        Self::new(setting, path, certificates)
    }

    fn new(setting: &'static str, path: &Path, certificates: Vec<CertificateDer<'static>>) -> Result<Self, TlsError> {
        let invalid = || TlsError::in_file(setting, path, "a certificate is not valid X.509: copy the file again");
        let infos: Option<Vec<_>> = certificates.iter().map(|der| CertificateInfo::parse(der)).collect();
        let mut infos = infos.ok_or_else(invalid)?.into_iter();
        let first = infos.next().ok_or_else(invalid)?;
        let expiries = || infos.as_slice().iter().map(|info| info.not_after_unix_s);
        let expiry_unix_s = expiries().fold(first.not_after_unix_s, i64::min);
        let last_expiry_unix_s = expiries().fold(first.not_after_unix_s, i64::max);
        Ok(Self { setting, path: path.to_owned(), certificates, first, expiry_unix_s, last_expiry_unix_s })
    }

    /// A chain needs all of its certificates. A list of CAs may still have one that was replaced long ago.
    fn usable_until_unix_s(&self) -> i64 {
        if self.setting.ends_with("_ca") { self.last_expiry_unix_s } else { self.expiry_unix_s }
    }

    fn check_dates(&self) -> Result<(), TlsError> {
        let CertificateInfo { not_before_unix_s: from, not_after_unix_s: until, .. } = self.first;
        if (from..=until).contains(&(clock::wall_unix_ms() / 1_000).cast_signed()) {
            return Ok(());
        }
        let (from, until) = (date(from), date(until));
        Err(self.error(format_args!(
            "the certificate is valid from {from} until {until} only: renew it, or correct the clock"
        )))
    }

    /// Checks this chain as other nodes with the same settings will. Open connections would hide a mistake until the
    /// next restart.
    fn check_as_node(&self, verifier: &Verifier) -> Result<(), TlsError> {
        let (own, intermediates) = self.certificates.split_first().expect("`new` refuses an empty file");
        let (any_address, now) = (ServerName::from(std::net::Ipv4Addr::LOCALHOST), UnixTime::now());
        let verdict = verifier
            .verify_client_cert(own, intermediates, now)
            .and_then(|_| verifier.verify_server_cert(own, intermediates, &any_address, &[], now));
        verdict.map(drop).map_err(|error| {
            let (owner, issuer, reason) = (self.first.owner(), &self.first.issuer, refusals::reason(&error));
            self.error(format_args!("nodes with this peer_tls_client_ca and peer_names would refuse {owner:?}, issued by {issuer:?}: {reason}"))
        })
    }

    fn error(&self, why: impl Display) -> TlsError {
        TlsError::in_file(self.setting, &self.path, why)
    }
}
