//! TLS between nodes: they find each other by it, and nobody else is let in.

use std::future::poll_fn;
use std::sync::Arc;

use magpie_cluster::{Config, TlsFiles};
use magpie_rpc::{Channels, Directory, Identity, NodeTls, PeerChannel, Secret};
use magpie_state::{Incarnation, NodeId};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tempfile::TempDir;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::codegen::{Service, http};
use tonic::service::Routes;

type Call = http::Request<tonic::body::Body>;

/// An authority, and a certificate of a node that it has signed.
fn files(directory: &TempDir) -> TlsFiles {
    files_with(directory, |_| {})
}

fn files_with(directory: &TempDir, change: impl FnOnce(&mut CertificateParams)) -> TlsFiles {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    change(&mut params);
    let certificate = params.signed_by(&key, &authority).unwrap();
    let write = |name: &str, text: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    TlsFiles {
        certificate: write("node.pem", &certificate.pem()),
        key: write("node.key", &key.serialize_pem()),
        authority: write("ca.pem", &authority.pem()),
        is_optional: false,
    }
}

/// Nodes that are connected stay so: else nobody would notice before one is started again.
#[test]
fn a_certificate_that_has_ended_is_warned_of() {
    let directory = tempfile::tempdir().unwrap();
    let ended = files_with(&directory, |it| {
        it.not_after = rcgen::date_time_ymd(2020, 1, 1)
    });
    let mut config = Config {
        tls: Some(ended),
        ..Config::default()
    };
    let warnings = config.warnings();
    assert_eq!(warnings[0].key, "cluster_tls_cert");
    assert!(warnings[0].problem.contains("has expired"));
    config.tls = Some(files(&directory));
    assert_eq!(config.warnings().len(), 0);
}

#[tokio::test]
async fn nodes_trust_each_other_by_certificates_and_strangers_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let files = files(&directory);
    let nodes = crate::node::nodes_with(3, |config| config.tls = Some(files.clone())).await;
    // They are ready, hence have a leader, hence have spoken.
    let address = &nodes[0].config.cluster_advertise;
    // One without TLS gets nothing but an alert, if that.
    let mut plain = TcpStream::connect(address).await.unwrap();
    tokio::io::AsyncWriteExt::write_all(&mut plain, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .await
        .unwrap();
    let mut answer = Vec::new();
    let _ = plain.read_to_end(&mut answer).await;
    assert!(answer.len() < 16, "{answer:?}");
    // One that trusts the cluster and has no certificate is refused by it.
    let mut roots = RootCertStore::empty();
    let pem = std::fs::read(&files.authority).unwrap();
    use tokio_rustls::rustls::pki_types::pem::PemObject as _;
    let authority = tokio_rustls::rustls::pki_types::CertificateDer::from_pem_slice(&pem).unwrap();
    roots.add(authority).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let socket = TcpStream::connect(address).await.unwrap();
    let connected = TlsConnector::from(Arc::new(config))
        .connect(name, socket)
        .await;
    let is_refused = match connected {
        Ok(mut socket) => loop {
            // The settings of HTTP/2 may come before the alert is seen.
            match socket.read_u8().await {
                Ok(_) => {}
                Err(_) => break true,
            }
        },
        Err(_) => true,
    };
    assert!(is_refused);
    for node in &nodes {
        node.cluster.reload_tls().unwrap();
    }
    std::fs::write(&files.key, "no key").unwrap();
    let refused = nodes[0].cluster.reload_tls().unwrap_err();
    assert_eq!(refused.key, "cluster_tls_key");
}

#[test]
fn files_that_cannot_be_used_are_problems() {
    let directory = tempfile::tempdir().unwrap();
    let good = files(&directory);
    let keys = |files: TlsFiles| {
        let config = Config {
            tls: Some(files),
            ..Config::default()
        };
        let problems = config.problems();
        problems.iter().map(|it| it.key).collect::<Vec<_>>()
    };
    assert!(keys(good.clone()).is_empty());
    let absent = directory.path().join("absent");
    let with = |change: &dyn Fn(&mut TlsFiles)| {
        let mut files = good.clone();
        change(&mut files);
        keys(files)
    };
    assert_eq!(
        with(&|it| it.certificate = absent.clone()),
        ["cluster_tls_cert"]
    );
    assert_eq!(with(&|it| it.key = absent.clone()), ["cluster_tls_key"]);
    assert_eq!(
        with(&|it| it.authority = absent.clone()),
        ["cluster_tls_ca"]
    );
    assert_eq!(
        with(&|it| it.authority = good.key.clone()),
        ["cluster_tls_ca"]
    );
}

/// Whether a call from a node with the files `client` gets a response from one with the files `server`.
async fn is_reached(client: Option<&TlsFiles>, server: Option<&TlsFiles>) -> bool {
    let load =
        |files: &TlsFiles| NodeTls::load(files.clone(), magpie_cluster::Clock::default()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let directory = Directory::default();
    directory.set(NodeId(2), listener.local_addr().unwrap().to_string());
    let incarnation = Incarnation {
        counter: 1,
        nonce: 1,
    };
    let identity = Identity::new(NodeId(1), incarnation, Secret::new(b"secret"));
    let handlers =
        magpie_rpc::Handlers::new(&magpie_rpc::Guard::new(identity.clone()), Routes::default());
    let serving = magpie_rpc::serve(
        listener.into(),
        server.map(load),
        handlers.into(),
        Default::default(),
    );
    tokio::spawn(serving);
    let channels = Channels::with_tls(identity, directory, client.map(load));
    let mut channel = channels.forwarding(NodeId(2));
    let ready = poll_fn(|cx| <PeerChannel as Service<Call>>::poll_ready(&mut channel, cx));
    ready.await.unwrap();
    channel.call(Call::default()).await.is_ok()
}

#[tokio::test]
async fn optional_tls_falls_back_only_for_a_node_without_tls() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [required, foreign] = directories.each_ref().map(files);
    let optional = TlsFiles {
        is_optional: true,
        ..required.clone()
    };
    assert!(is_reached(Some(&optional), Some(&required)).await);
    assert!(is_reached(Some(&required), Some(&optional)).await);
    assert!(is_reached(Some(&optional), None).await);
    assert!(is_reached(None, Some(&optional)).await);
    assert!(!is_reached(Some(&required), None).await);
    assert!(!is_reached(None, Some(&required)).await);

    // Both would accept plain text. First the client rejects the server's certificate, then the server rejects the client's.
    let distrustful = TlsFiles {
        authority: foreign.authority,
        ..optional.clone()
    };
    assert!(!is_reached(Some(&distrustful), Some(&optional)).await);
    assert!(!is_reached(Some(&optional), Some(&distrustful)).await);
}
