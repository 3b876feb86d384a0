//! Creates the certificates of `holdfast dev --tls`. The key of their CA is not stored, so a client that trusts the CA
//! trusts nothing but them.

use std::fs::{DirBuilder, OpenOptions};
use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};

use crate::base::clock;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Some clients refuse a certificate that is valid for over 825 days.
const VALID_DAYS: u32 = 800;

/// Writes `ca.pem`, `node.pem`, `node.key`, `client.pem` and `client.key`, unless an earlier run has. The node's
/// certificate is for loopback and for `address`.
pub(super) fn create(directory: &Path, address: IpAddr) -> anyhow::Result<()> {
    if directory.join("ca.pem").exists() {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let write = |name: &str, pem: String| {
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(directory.join(name))?;
        file.write_all(pem.as_bytes())
    };
    let mut ca = params("CA", Vec::new())?;
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
    let mut hosts = ["localhost", "127.0.0.1", "::1"].map(String::from).to_vec();
    if !address.is_unspecified() && !hosts.contains(&address.to_string()) {
        hosts.push(address.to_string());
    }
    for (owner, names, purpose) in [
        ("node", hosts, ExtendedKeyUsagePurpose::ServerAuth),
        ("client", vec!["client.localhost".to_owned()], ExtendedKeyUsagePurpose::ClientAuth),
    ] {
        let (mut params, key) = (params(owner, names)?, KeyPair::generate()?);
        params.extended_key_usages = vec![purpose];
        params.use_authority_key_identifier_extension = true;
        write(&format!("{owner}.pem"), params.signed_by(&key, &ca)?.pem())?;
        write(&format!("{owner}.key"), key.serialize_pem())?;
    }
    // Written last: it marks the set as complete.
    Ok(write("ca.pem", ca.pem())?)
}

fn params(owner: &str, names: Vec<String>) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, format!("holdfast dev {owner}"));
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(clock::wall_unix_ms());
    (params.not_before, params.not_after) = (now - DAY, now + DAY * VALID_DAYS);
    Ok(params)
}
