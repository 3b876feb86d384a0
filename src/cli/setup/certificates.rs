//! The CA of a cluster, and the certificates and certificate requests of its nodes.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_client::tls as pem;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};

use super::node_folder::{CA, CERTIFICATE, KEY, REQUEST};
use super::secret_files::{read, write};
use crate::base::ids::Digest;
use crate::base::{clock, limits};

/// The file with the key of the CA. Only the cluster folder has it.
pub(super) const CA_KEY: &str = "ca.key";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Who signs the certificates of the nodes.
pub(super) enum Signer {
    /// The cluster's own CA, with this key.
    Own(Box<KeyPair>),
    /// The company's CA, to which the operator takes the requests.
    Company,
}

impl Signer {
    /// Reads the key of the cluster's own CA, and checks that the nodes will trust what it signs.
    pub(super) fn own(cluster_folder: &Path) -> anyhow::Result<Self> {
        let advice = "restore it from your copy of the folder, or replace the CA with `holdfast setup renew --new-ca`";
        let key = read_key(&cluster_folder.join(CA_KEY)).with_context(|| format!("{CA_KEY} is needed: {advice}"))?;
        let is_trusted = pem::read_certificates(&cluster_folder.join(CA))?.iter().any(|der| {
            x509_parser::parse_x509_certificate(der)
                .is_ok_and(|(_, ca)| *ca.public_key().subject_public_key.data == *key.public_key_raw())
        });
        ensure!(is_trusted, "{CA} lacks the certificate of {CA_KEY}: {advice}");
        Ok(Self::Own(Box::new(key)))
    }

    /// Writes a key and a certificate with these names into the folder of a node. For the company's CA it writes a
    /// request instead, and keeps an existing key: an earlier request may still be on its way.
    pub(super) fn certify(&self, folder: &Path, node_id: u64, names: Vec<String>) -> anyhow::Result<()> {
        let mut params = params(format!("holdfast-node-{node_id}"), names, limits::NODE_CERTIFICATE_DAYS)?;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        match self {
            Self::Own(ca_key) => {
                params.use_authority_key_identifier_extension = true;
                let key = new_key()?;
                let certificate = params.signed_by(&key, &Issuer::new(authority_params(ca_key)?, &**ca_key))?;
                write(folder, KEY, &key.serialize_pem())?;
                write(folder, CERTIFICATE, &certificate.pem())
            }
            Self::Company => {
                if !folder.join(KEY).try_exists()? {
                    write(folder, KEY, &new_key()?.serialize_pem())?;
                }
                write(folder, REQUEST, &params.serialize_request(&read_key(&folder.join(KEY))?)?.pem()?)
            }
        }
    }
}

/// Makes a CA, and lists it after the CAs in `trusted`. Its key is written last, so the stored key is always that of a
/// listed CA.
pub(super) fn create_authority(cluster_folder: &Path, trusted: &str) -> anyhow::Result<()> {
    let key = new_key()?;
    let certificate = authority_params(&key)?.self_signed(&key)?;
    write(cluster_folder, CA, &format!("{trusted}{}", certificate.pem()))?;
    write(cluster_folder, CA_KEY, &key.serialize_pem())
}

/// Reads a file of certificates that every node and every user of its machine will see. The text ends with a newline.
pub(super) fn read_public(path: &Path) -> anyhow::Result<String> {
    ensure!(read_der(path)?.is_none(), "{} is in DER: convert it with `openssl x509 -inform der`", path.display());
    let text = read(path)?;
    ensure!(!text.contains("PRIVATE KEY"), "{} has a private key: keep only the certificates in it", path.display());
    pem::read_roots(path)?;
    Ok(format!("{}\n", text.trim_end()))
}

/// Reads a file with one certificate in DER. `None` if the file is not in DER.
pub(super) fn read_der(path: &Path) -> anyhow::Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(limits::MAX_SETUP_FILE_BYTES).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {}", path.display()))?;
    // The start of a long ASN.1 sequence, which is not valid UTF-8.
    if !matches!(bytes.as_slice(), [0x30, 0x80..=0x83, ..]) {
        return Ok(None);
    }
    ensure!(
        x509_parser::parse_x509_certificate(&bytes).is_ok_and(|(rest, _)| rest.is_empty()),
        "{} is binary, and not a single certificate: convert it to PEM, a .p7b file with `openssl pkcs7 -inform der \
         -print_certs`",
        path.display()
    );
    Ok(Some(bytes))
}

/// The name of the CA that has signed the certificate in a node's folder, if that has one.
pub(super) fn issuer(folder: &Path) -> Option<String> {
    let chain = pem::read_certificates(&folder.join(CERTIFICATE)).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
    Some(certificate.issuer().to_string())
}

/// P-256, because all clients support it, and every connection has a full handshake.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

fn read_key(path: &Path) -> anyhow::Result<KeyPair> {
    KeyPair::try_from(&pem::read_private_key(path)?).with_context(|| format!("cannot sign with {}", path.display()))
}

/// The name follows from the key. So two CAs never share a name, and the key is all that a renewal needs. The form of
/// the name must not change, because existing folders have CAs with it.
fn authority_params(key: &KeyPair) -> Result<CertificateParams, rcgen::Error> {
    let [a, b, c, d, ..] = Digest::of(key.public_key_raw()).0;
    let name = format!("Holdfast CA {:08x}", u32::from_be_bytes([a, b, c, d]));
    let mut params = params(name, Vec::new(), limits::CA_CERTIFICATE_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok(params)
}

fn params(owner: String, names: Vec<String>, valid_days: u32) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, owner);
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(clock::wall_unix_ms());
    // The clock of the workstation may be ahead of those of the nodes.
    params.not_before = now - DAY;
    params.not_after = now + DAY * valid_days;
    Ok(params)
}
