//! Certificates of receivers and of the sink, with each protocol.

use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::server::WebPkiClientVerifier;
use tokio_rustls::TlsAcceptor;

use super::web_server::WebServer;
use super::{destination, kafka_server, mqtt_server, sender};
use crate::{Destination, trust};

/// A self-signed certificate for 127.0.0.1, with its key.
fn issue(change: impl FnOnce(&mut CertificateParams)) -> (rcgen::Certificate, KeyPair) {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    (params.self_signed(&key).unwrap(), key)
}

/// The URLs of three servers. With `client`, they require that certificate.
async fn servers((own, key): &(rcgen::Certificate, KeyPair), client: Option<&str>) -> [String; 3] {
    let config = match client {
        Some(pem) => {
            let roots = Arc::new(trust::parse(pem).unwrap());
            let verifier =
                WebPkiClientVerifier::builder_with_provider(roots, magpie_tls::provider());
            magpie_tls::server(&magpie_tls::Clock::default())
                .with_client_cert_verifier(verifier.build().unwrap())
        }
        None => magpie_tls::server(&magpie_tls::Clock::default()).with_no_client_auth(),
    };
    let config = config.with_single_cert(
        vec![own.der().clone()],
        key.serialize_der().try_into().unwrap(),
    );
    let tls = Some(TlsAcceptor::from(Arc::new(config.unwrap())));
    [
        WebServer::start(tls.clone()).await.url,
        format!(
            "kafka://127.0.0.1:{}/events",
            kafka_server::start(tls.clone()).await.0
        ),
        format!("mqtts://127.0.0.1:{}", mqtt_server::start(tls).await.0),
    ]
}

#[tokio::test]
async fn a_wrong_certificate_is_explained_in_words() {
    let expired = |it: &mut CertificateParams| it.not_after = rcgen::date_time_ymd(2020, 1, 1);
    for (certificate, is_trusted, expected) in [
        (
            issue(|it| it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)),
            true,
            "is marked as a CA",
        ),
        (
            issue(expired),
            true,
            "has expired; renew it, or its CA in --receiver-ca",
        ),
        (
            issue(|it| it.subject_alt_names.clear()),
            true,
            "does not have 127.0.0.1 in its subjectAltName",
        ),
        (
            issue(|_| {}),
            false,
            "is not signed by a trusted CA; set --receiver-ca",
        ),
    ] {
        let ca = if is_trusted {
            certificate.0.pem()
        } else {
            issue(|_| {}).0.pem()
        };
        for url in servers(&certificate, None).await {
            let destination = Destination {
                ca: Some(ca.clone()),
                ..destination(&url)
            };
            let reason = sender(&destination).probe().await.unwrap_err();
            assert!(reason.contains(expected), "{url}: {reason}");
        }
    }
}

#[tokio::test]
async fn a_client_certificate_is_presented_and_its_absence_is_explained() {
    let (server, (own, key)) = (issue(|_| {}), issue(|_| {}));
    for url in servers(&server, Some(&own.pem())).await {
        let mut destination = Destination {
            ca: Some(server.0.pem()),
            ..destination(&url)
        };
        let reason = sender(&destination).probe().await.unwrap_err();
        assert!(reason.contains("client certificate"), "{url}: {reason}");
        destination.client_certificate =
            Some(format!("\u{feff}{}", own.pem().replace('\n', "\r\n")));
        destination.client_key = Some(server.1.serialize_pem());
        assert!(
            destination
                .validate()
                .unwrap_err()
                .what
                .contains("does not belong")
        );
        destination.client_key = Some(key.serialize_pem());
        assert_eq!(sender(&destination).probe().await, Ok(None), "{url}");
    }
}
