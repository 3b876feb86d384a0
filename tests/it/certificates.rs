//! Creates CAs and certificates as PEM files.

use std::fs;
use std::path::{Path, PathBuf};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType, date_time_ymd};

use crate::harness::NodeCommand;

/// The name in `peer_names`.
pub(crate) const NODE_NAME: &str = "spiffe://holdfast.test/node";
/// The name of [`Authority::client`].
pub(crate) const CLIENT_NAME: &str = "shop.holdfast.test";

/// A CA, with a folder for the files that it issues.
pub(crate) struct Authority {
    folder: PathBuf,
    issuer: CertifiedIssuer<'static, KeyPair>,
}

/// The paths of a certificate, of its key, and of the CAs that its owner trusts.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) cert: String,
    pub(crate) key: String,
    pub(crate) ca: String,
}

impl Authority {
    /// Creates a CA in the folder `name` of `root`.
    pub(crate) fn new(root: &Path, name: &str) -> anyhow::Result<Self> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Ok(Self { folder: root.join(name), issuer: CertifiedIssuer::self_signed(params, KeyPair::generate()?)? })
    }

    /// A certificate for both ports of a node on loopback.
    pub(crate) fn node(&self) -> anyhow::Result<Identity> {
        self.issue("node", &[NODE_NAME, "localhost", "127.0.0.1"], |_| {})
    }

    /// A certificate that differs from a node's only in its name.
    pub(crate) fn client(&self) -> anyhow::Result<Identity> {
        self.issue("client", &[CLIENT_NAME], |_| {})
    }

    /// A node's certificate that expired on 2020-01-02.
    pub(crate) fn expired(&self) -> anyhow::Result<Identity> {
        self.issue("expired", &[NODE_NAME], |params| params.not_after = date_time_ymd(2020, 1, 2))
    }

    /// A certificate in the folder `owner`, for URIs, DNS names and IP addresses.
    pub(crate) fn issue(
        &self,
        owner: &str,
        names: &[&str],
        change: impl FnOnce(&mut CertificateParams),
    ) -> anyhow::Result<Identity> {
        let (uris, hosts): (Vec<_>, Vec<_>) =
            names.iter().map(ToString::to_string).partition(|name| name.contains("://"));
        let mut params = CertificateParams::new(hosts)?;
        params.distinguished_name.push(DnType::CommonName, owner);
        for uri in uris {
            params.subject_alt_names.push(SanType::URI(uri.try_into()?));
        }
        change(&mut params);
        let (folder, key) = (self.folder.join(owner), KeyPair::generate()?);
        let identity = Identity::in_folder(&folder);
        fs::create_dir_all(folder)?;
        fs::write(&identity.cert, params.signed_by(&key, &self.issuer)?.pem())?;
        fs::write(&identity.key, key.serialize_pem())?;
        fs::write(&identity.ca, self.issuer.pem())?;
        Ok(identity)
    }
}

impl Identity {
    /// The paths in a folder.
    pub(crate) fn in_folder(folder: &Path) -> Self {
        let [cert, key, ca] = ["cert.pem", "key.pem", "ca.pem"].map(|name| folder.join(name).display().to_string());
        Self { cert, key, ca }
    }

    /// Uses the files for `listen`, whose clients then need a certificate.
    pub(crate) fn on_client_port(&self, node: NodeCommand) -> NodeCommand {
        node.flag("--tls-cert", &self.cert).flag("--tls-key", &self.key).flag("--tls-client-ca", &self.ca)
    }

    /// Uses the files between nodes.
    pub(crate) fn on_peer_port(&self, node: NodeCommand) -> NodeCommand {
        let node = node.flag("--peer-tls-cert", &self.cert).flag("--peer-tls-key", &self.key);
        node.flag("--peer-tls-client-ca", &self.ca).flag("--peer-names", NODE_NAME)
    }
}
