//! Tests through the crate's interface, with receivers on loopback.

#![expect(clippy::unwrap_used, reason = "tests")]

mod destinations;
mod events;
mod generated;
mod http;
mod kafka;
mod kafka_server;
mod mqtt;
mod mqtt_server;
mod shapes;
mod suspects;
mod tls;
mod web_server;

use std::sync::Arc;

use bytes::Bytes;
use magpie_codec::{IdScheme, Message, MessageId, MessageProperties, QoS, Text};

use magpie_client::ByteStream;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::{Destination, Event, Failure, FailureKind, Link, Origin, Sender};

const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

fn event(position: u64, topic: &str, payload: impl AsRef<[u8]>) -> Event {
    Event {
        id: MessageId::new(3, position, IdScheme::new(0)),
        published_ms: 1_800_000_000_123,
        qos: QoS::AtLeastOnce,
        retain: false,
        client_id: None,
        line: None,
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
    event.client_id = Some(text("phone-1"));
    let message = Arc::make_mut(&mut event.message);
    message.sender = Some(text("ann\r\nx-forged: 1"));
    message.properties = Some(Box::new(MessageProperties {
        payload_format: None,
        expiry_interval_s: Some(60),
        content_type: Some(text("text/x-chat")),
        response_topic: Some("replies".try_into().unwrap()),
        correlation_data: Some(Bytes::from_static(b"\xff\0")),
        user_properties: pairs.map(|(name, value)| (text(name), text(value))).into(),
        amendment: None,
        scheduled: None,
        wants_receipts: false,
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
    let origin = Origin {
        is_strict: true,
        clock: magpie_clock::Clock::default(),
        sink: "orders".to_owned(),
        cluster: "ours".to_owned(),
        partitions: 8,
    };
    Sender::new(&origin, destination).unwrap()
}

/// Sends `events` until all are accepted or an attempt fails. The accepted ones are removed.
async fn deliver(link: &mut Link, events: &mut &[Event]) -> Result<(), Failure> {
    while !events.is_empty() {
        let outcome = if link.suspects(&events[0]) {
            link.examine(events).await
        } else {
            link.send(events).await
        };
        *events = &events[outcome.accepted..];
        outcome.failure.map_or(Ok(()), Err)?;
        assert!(outcome.accepted > 0);
    }
    Ok(())
}

/// Delivers as a sink does, until an attempt ends in something else than a closed connection.
async fn insist(link: &mut Link, events: &mut &[Event]) -> Result<(), Failure> {
    for _ in 0..40 {
        match deliver(link, events).await {
            Err(failure) if failure.kind == FailureKind::Closed => {}
            Err(failure) if failure.reason.ends_with("for a minute") => pass(10).await,
            result => return result,
        }
    }
    panic!("the link comes to no result");
}

async fn pass(seconds: u64) {
    tokio::time::pause();
    tokio::time::advance(std::time::Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

impl Sender {
    /// Delivers over a new link.
    async fn send(&self, mut events: &[Event]) -> Result<(), Failure> {
        deliver(&mut self.link(0), &mut events).await
    }
}

/// Checks the kind of a failure and a part of its reason.
#[track_caller]
fn assert_failure(result: &Result<(), Failure>, kind: FailureKind, part: &str) {
    let is_expected = |it: &Failure| it.kind == kind && it.reason.contains(part);
    assert!(result.as_ref().is_err_and(is_expected), "{result:?}");
}

/// A server's certificate for 127.0.0.1, and its CA in PEM.
fn certificate() -> (TlsAcceptor, String) {
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let key = made.signing_key.serialize_der().try_into().unwrap();
    let config = magpie_tls::server(&magpie_tls::Clock::default())
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.der().clone()], key)
        .unwrap();
    (TlsAcceptor::from(Arc::new(config)), made.cert.pem())
}

async fn secure(socket: TcpStream, tls: Option<TlsAcceptor>) -> Option<Box<dyn ByteStream>> {
    match tls {
        Some(tls) => match tls.accept(socket).into_fallible().await {
            Ok(stream) => Some(Box::new(stream)),
            Err((_, mut socket)) => {
                // Closing with unread bytes would reset the connection, and could discard the alert.
                let _ = tokio::io::copy(&mut socket, &mut tokio::io::sink()).await;
                None
            }
        },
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
