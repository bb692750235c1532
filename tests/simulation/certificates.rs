//! A private CA, for the plans in which nodes have a listener with client certificates.

use std::path::Path;
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use turmoil::net::TcpStream;

use crate::machine::name_of;

const MQTTS_PORT: u16 = 8883;
/// The name in the certificate that all nodes share.
const SERVER: &str = "broker.example";
const CA_FILE: &str = "devices-ca.pem";
/// The nodes' certificate and key.
const SERVER_FILE: &str = "server.pem";

pub(crate) struct Ca(CertifiedIssuer<'static, KeyPair>);

/// The settings of a node's listener. `dir` is that of [`Ca::create`].
pub(crate) fn settings(dir: &Path) -> [(&'static str, String); 5] {
    let path = |file| dir.join(file).display().to_string();
    [
        ("mqtts_listen", format!("0.0.0.0:{MQTTS_PORT}")),
        ("tls_cert", path(SERVER_FILE)),
        ("tls_key", path(SERVER_FILE)),
        ("tls_client_ca", path(CA_FILE)),
        ("auth.certificate_name", "cn".into()),
    ]
}

impl Ca {
    /// Creates the CA, and writes the files of the nodes into `dir`.
    pub(crate) fn create(dir: &Path) -> anyhow::Result<Self> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
            .distinguished_name
            .push(DnType::CommonName, "devices");
        let ca = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
        let key = KeyPair::generate()?;
        let server = CertificateParams::new([SERVER.to_owned()])?.signed_by(&key, &ca)?;
        std::fs::write(dir.join(CA_FILE), ca.pem())?;
        std::fs::write(dir.join(SERVER_FILE), server.pem() + &key.serialize_pem())?;
        Ok(Self(ca))
    }

    /// Connects to a node, with a newly signed certificate for this name and key.
    pub(crate) async fn connect(
        &self,
        node: usize,
        name: &str,
        key: &KeyPair,
    ) -> anyhow::Result<TlsStream<TcpStream>> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        let chain = vec![params.signed_by(key, &self.0)?.der().clone()];
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone())?;
        let config = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, PrivatePkcs8KeyDer::from(key.serialize_der()).into())?;
        let socket = TcpStream::connect((name_of(node), MQTTS_PORT)).await?;
        let connector = TlsConnector::from(Arc::new(config));
        Ok(connector.connect(SERVER.try_into()?, socket).await?)
    }
}
