//! Verifies the certificate of the other side: rustls checks chain, dates, purpose and signatures, and this file adds
//! the check of `peer_names`.

use std::sync::{Arc, OnceLock};

use holdfast_client::tls::crypto_provider;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};

use super::certificate::CertificateInfo;

/// Whose certificates are accepted.
#[derive(Debug)]
pub(super) struct Trust {
    roots: Arc<RootCertStore>,
    webpki: Arc<dyn ClientCertVerifier>,
    /// A certificate needs one of these names. `None` accepts any name.
    names: Option<Vec<String>>,
}

impl Trust {
    pub(super) fn new(authorities: &[CertificateDer<'static>], names: Option<Vec<String>>) -> Result<Arc<Self>, Error> {
        let mut roots = RootCertStore::empty();
        authorities.iter().try_for_each(|authority| roots.add(authority.clone()))?;
        let roots = Arc::new(roots);
        let webpki = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), crypto_provider()).build();
        Ok(Arc::new(Self { roots, webpki: webpki.map_err(|error| Error::General(error.to_string()))?, names }))
    }
}

/// The verifier of one handshake. It keeps the certificate for the log, because rustls drops one that it refuses.
#[derive(Debug)]
pub(super) struct Verifier {
    trust: Arc<Trust>,
    presented: OnceLock<CertificateInfo>,
}

impl Verifier {
    pub(super) fn new(trust: &Arc<Trust>) -> Arc<Self> {
        Arc::new(Self { trust: Arc::clone(trust), presented: OnceLock::new() })
    }

    /// The certificate of the other side. It is verified only if the handshake has succeeded.
    pub(super) fn presented(&self) -> Option<&CertificateInfo> {
        self.presented.get()
    }

    /// Keeps the certificate, and checks its names if `chain`, the verdict of rustls, accepts it.
    fn check<T>(&self, certificate: &CertificateDer<'_>, chain: Result<T, Error>) -> Result<T, Error> {
        let info = CertificateInfo::parse(certificate).ok_or(CertificateError::BadEncoding)?;
        let has_name = self.trust.names.as_ref().is_none_or(|names| info.has_any_name(names));
        self.presented.get_or_init(|| info);
        let verified = chain?;
        if has_name { Ok(verified) } else { Err(CertificateError::NotValidForName.into()) }
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trust.webpki.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(certificate, self.trust.webpki.verify_client_cert(certificate, intermediates, now))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust.webpki.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust.webpki.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.webpki.supported_verify_schemes()
    }
}

impl ServerCertVerifier for Verifier {
    /// A node is identified by `peer_names`, not by its address, which a certificate with a URI name does not have.
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _address: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let (parsed, algorithms) =
            (ParsedCertificate::try_from(certificate)?, crypto_provider().signature_verification_algorithms.all);
        let chain =
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.trust.roots, intermediates, now, algorithms);
        self.check(certificate, chain).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust.webpki.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust.webpki.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.webpki.supported_verify_schemes()
    }
}
