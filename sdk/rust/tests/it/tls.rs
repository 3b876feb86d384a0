//! The client against nodes that require TLS and a client certificate.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_client::client::{Builder, Certainty, Client, Envelope, Outcome, codes};
use holdfast_client::tls::rustls::ServerConfig;
use holdfast_client::tls::rustls::server::WebPkiClientVerifier;
use holdfast_client::tls::{self, ClientTls, TlsConnector};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;

use crate::client::{PATIENCE, TRANSPORTS, granted, reserve_call};
use crate::fake::{Node, Region};

/// The files `ca`, `cert` and `key`. Server and client use the same certificate.
struct Certificates(tempfile::TempDir);

impl Certificates {
    fn new() -> anyhow::Result<Self> {
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let (ca, key) = (CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?, KeyPair::generate()?);
        let certificate =
            CertificateParams::new(["127.0.0.1", "store.test"].map(String::from))?.signed_by(&key, &ca)?;
        let files = Self(tempfile::tempdir()?);
        for (name, pem) in [("ca", ca.pem()), ("cert", certificate.pem()), ("key", key.serialize_pem())] {
            std::fs::write(files.path(name), pem)?;
        }
        Ok(files)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn client(&self) -> ClientTls {
        ClientTls::default().ca_file(self.path("ca")).certificate_files(self.path("cert"), self.path("key"))
    }

    /// Terminates TLS in front of a node, until the returned tasks are dropped.
    async fn serve(&self, node: &Node) -> anyhow::Result<(SocketAddr, JoinSet<()>)> {
        let roots = tls::read_roots(&self.path("ca"))?.into();
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, tls::crypto_provider()).build()?;
        let config = ServerConfig::builder_with_provider(tls::crypto_provider())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_single_cert(tls::read_certificates(&self.path("cert"))?, tls::read_private_key(&self.path("key"))?)?;
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (address, node, mut tasks) = (listener.local_addr()?, node.address, JoinSet::new());
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let handshake = acceptor.accept(stream);
                connections.spawn(async move {
                    tokio::io::copy_bidirectional(&mut handshake.await?, &mut TcpStream::connect(node).await?).await
                });
            }
        });
        Ok((address, tasks))
    }
}

fn builder(address: impl ToString) -> Builder {
    Client::builder().nodes([address.to_string()]).attempts(1).connect_timeout(PATIENCE).attempt_timeout(PATIENCE)
}

#[tokio::test]
async fn discovered_nodes_are_called_with_tls() -> anyhow::Result<()> {
    for transport in TRANSPORTS {
        let ((region, nodes), files) = (Region::start(2)?, Certificates::new()?);
        let ((first, _first), (second, _second)) = (files.serve(&nodes[0]).await?, files.serve(&nodes[1]).await?);
        region.advertise([first.to_string(), second.to_string()]);
        region.leader(2);
        let builder =
            builder(format!("https://{first}")).transport(transport).tls(files.client().server_name("store.test"));
        let (client, response) = (builder.clone().connect().await?, Envelope::new(201, vec![7; 500_000]));
        granted(&client, "k").await?.complete(response.clone()).await?;
        ensure!(
            matches!(client.reserve(reserve_call("k")).await?, Outcome::Replay(replay) if replay.envelope == response)
        );

        region.advertise([first.to_string(), format!("http://{}", nodes[1].address)]);
        granted(&builder.connect().await?, "other").await?.start()?;
        ensure!(region.reserves().iter().map(|(node, _)| *node).eq([2, 2, 1]), "a plaintext leader is not called");
    }
    Ok(())
}

#[tokio::test]
async fn a_failed_handshake_is_definite_and_says_why() -> anyhow::Result<()> {
    let ((region, nodes), files, foreign) = (Region::start(1)?, Certificates::new()?, Certificates::new()?);
    let (address, _server) = files.serve(&nodes[0]).await?;
    for (builder, expected) in [
        (builder(format!("https://{address}")), "not signed by a trusted CA"),
        (builder(address).tls(foreign.client()), "not signed by a trusted CA"),
        (builder(address).tls(files.client().server_name("other.test")), "store.test"),
        (builder(address).tls(ClientTls::default().ca_file(files.path("ca"))), "requires a valid client certificate"),
        (builder(address).tls(foreign.client().ca_file(files.path("ca"))), "requires a valid client certificate"),
        (builder(address), "write https://"),
        (builder(nodes[0].address).tls(files.client()), "write http://"),
    ] {
        for transport in TRANSPORTS {
            let client = builder.clone().transport(transport).connect_lazy()?;
            let error = client.reserve(reserve_call("k")).await.err().context(expected)?;
            let code =
                if expected.contains("client certificate") { codes::UNAUTHENTICATED } else { codes::UNREACHABLE };
            ensure!((error.code(), error.certainty()) == (code, Certainty::Definite), "{error:?}");
            ensure!(error.message().contains(expected), "{expected}: {error}");
        }
    }
    ensure!(region.received().is_empty());
    let mixed = builder(format!("https://{address}")).fallback_nodes([format!("http://{address}")]).connect_lazy();
    ensure!(mixed.is_err_and(|error| error.message().contains("the client uses TLS")));
    Ok(())
}

#[tokio::test]
async fn a_dead_node_does_not_hide_a_refused_certificate() -> anyhow::Result<()> {
    let ((_region, nodes), files, dead) = (Region::start(1)?, Certificates::new()?, TcpSocket::new_v4()?);
    let (address, _server) = files.serve(&nodes[0]).await?;
    dead.bind(SocketAddr::from(([127, 0, 0, 1], 0)))?;
    for transport in TRANSPORTS {
        let both = builder(address).fallback_nodes([dead.local_addr()?.to_string()]).attempts(2).transport(transport);
        let client = both.tls(ClientTls::default().ca_file(files.path("ca"))).connect_lazy()?;
        let error = client.reserve(reserve_call("k")).await.err().context("the client has no certificate")?;
        ensure!((error.code(), error.certainty()) == (codes::UNAUTHENTICATED, Certainty::Definite), "{error:?}");
    }
    Ok(())
}

#[tokio::test]
async fn new_connections_use_changed_files() -> anyhow::Result<()> {
    let ((region, nodes), files, old) = (Region::start(1)?, Certificates::new()?, Certificates::new()?);
    let (address, _server) = files.serve(&nodes[0]).await?;
    region.advertise([address.to_string()]);
    let client = builder(address).tls(old.client()).connect_lazy()?;
    ensure!(client.lookup("acme", "k").await.is_err());
    for name in ["ca", "cert", "key"] {
        // As a copy from YAML that was saved on Windows.
        let pem = std::fs::read_to_string(files.path(name))?.replace('\n', "\r\n    ");
        std::fs::write(old.path(name), format!("\u{feff}{pem}"))?;
    }
    let connected = async {
        while client.lookup("acme", "k").await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    Ok(tokio::time::timeout(PATIENCE, connected).await?)
}

#[tokio::test]
async fn an_invalid_file_is_named_and_the_previous_one_stays_in_use() -> anyhow::Result<()> {
    let ((_region, nodes), files) = (Region::start(1)?, Certificates::new()?);
    let (address, _server) = files.serve(&nodes[0]).await?;
    let connector = TlsConnector::new(&files.client())?;
    let key = std::fs::read_to_string(files.path("key"))?;
    for (name, content, expected) in [
        ("key", KeyPair::generate()?.serialize_pem(), "key is not the key of the first certificate"),
        ("key", key.replace("PRIVATE", "ENCRYPTED PRIVATE"), "key has an encrypted key"),
        ("key", key.replace("-----END", ""), "key is not valid PEM"),
        ("key", String::new(), "key has no private key"),
        ("cert", key, "cert has no certificate"),
        ("ca", "x".repeat(2 << 20), "ca cannot be read: it has more than"),
    ] {
        std::fs::write(files.path(name), content)?;
        let error = connector.reload().err().context(expected)?.to_string();
        ensure!(error.contains(expected), "{error}");
    }
    tls::GrpcConnector::new(Some(connector)).connect(format!("https://{address}").parse()?).await?;
    Ok(())
}

#[test]
fn no_certificate_of_a_file_is_dropped() -> anyhow::Result<()> {
    let files = Certificates::new()?;
    let [ca, cert, key] = ["ca", "cert", "key"].map(|name| std::fs::read_to_string(files.path(name)));
    let (ca, cert, key, joined) = (ca?, cert?, key?, files.path("joined"));
    // As `cat` joins files without a final newline.
    std::fs::write(&joined, [&cert, &key, &ca].map(|text| text.trim_end()).concat())?;
    ensure!(tls::read_certified_key(&joined, &joined)?.cert.len() == 2);
    for other in [ca.replacen("-----BEGIN", "BEGIN", 1), ca.replace("CERTIFICATE", "TRUSTED CERTIFICATE")] {
        std::fs::write(&joined, format!("{cert}{other}"))?;
        let error = tls::read_certificates(&joined).err().context("the second one is dropped")?.to_string();
        ensure!(error.contains("joined has a certificate that is not between"), "{error}");
    }
    Ok(())
}
