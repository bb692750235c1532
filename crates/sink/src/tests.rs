//! Tests through the crate's interface, with receivers on loopback.

#![expect(clippy::unwrap_used, reason = "tests")]

mod destinations;
mod events;
mod http;
mod kafka;
mod kafka_server;
mod web_server;

use std::sync::Arc;

use bytes::Bytes;
use magpie_codec::{ClusterMark, Message, MessageId, MessageProperties, QoS, Text};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::{Destination, Event, Outcome, Sender};

const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

fn event(position: u64, topic: &str, payload: impl AsRef<[u8]>) -> Event {
    Event {
        id: MessageId::new(3, position, ClusterMark::new(0)),
        published_ms: 1_800_000_000_123,
        qos: QoS::AtLeastOnce,
        retain: false,
        message: Arc::new(Message {
            topic: topic.try_into().unwrap(),
            payload: Bytes::copy_from_slice(payload.as_ref()),
            properties: None,
            stamp: None,
            sender: None,
        }),
    }
}

/// Has every property, and text that would break an unescaped header or JSON string.
fn full_event() -> Event {
    let text = |text: &str| Text::try_from(text).unwrap();
    let pairs = [("a", "1"), ("a", "\"2\""), ("magpie-sender", "forged")];
    let mut event = event(7, "chat/\"ä\"\\", "hi");
    (event.qos, event.retain) = (QoS::ExactlyOnce, true);
    let message = Arc::make_mut(&mut event.message);
    message.sender = Some(text("ann\r\nx-forged: 1"));
    message.properties = Some(Box::new(MessageProperties {
        payload_format: None,
        expiry_interval_s: Some(60),
        content_type: Some(text("text/x-chat")),
        response_topic: Some("replies".try_into().unwrap()),
        correlation_data: Some(Bytes::from_static(b"\xff\0")),
        user_properties: pairs.map(|(name, value)| (text(name), text(value))).into(),
    }));
    event
}

/// Has the longest timeout, so that a busy machine fails no test.
fn destination(url: &str) -> Destination {
    Destination {
        url: url.to_owned(),
        timeout_ms: Some(120_000),
        ..Destination::default()
    }
}

fn sender(destination: &Destination) -> Sender {
    Sender::new("orders", destination).unwrap()
}

/// Checks the kind of a failure and a part of its reason.
#[track_caller]
fn assert_failure(outcome: &Outcome, kind: &str, part: &str) {
    let (found, reason) = match outcome {
        Outcome::Delivered => ("delivered", ""),
        Outcome::Retry { reason, .. } => ("retry", reason.as_str()),
        Outcome::Rejected { reason } => ("rejected", reason.as_str()),
        Outcome::Pause { reason } => ("pause", reason.as_str()),
    };
    assert!(found == kind && reason.contains(part), "{outcome:?}");
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A server's certificate for 127.0.0.1, and its CA in PEM.
fn certificate() -> (TlsAcceptor, String) {
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = made.signing_key.serialize_der().try_into().unwrap();
    let config = magpie_tls::server()
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.der().clone()], key)
        .unwrap();
    (TlsAcceptor::from(Arc::new(config)), made.cert.pem())
}

async fn secure(socket: TcpStream, tls: Option<TlsAcceptor>) -> Option<Box<dyn Stream>> {
    match tls {
        Some(tls) => Some(Box::new(tls.accept(socket).await.ok()?)),
        None => Some(Box::new(socket)),
    }
}

async fn listener() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

/// A port that refuses connections, and that no other test can take while the socket exists.
fn closed_port() -> (tokio::net::TcpSocket, u16) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let port = socket.local_addr().unwrap().port();
    (socket, port)
}
