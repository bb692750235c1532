//! An MQTT broker that answers from a script.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use magpie_codec::{
    Ack, ConnAck, ConnAckProperties, Connect, Decoder, Disconnect, Limits, Packet, ProtocolVersion,
    Publish, ReasonCode, encode,
};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsAcceptor;

use super::{ByteStream, listener, secure};

#[derive(Clone, Copy)]
pub(super) enum Reply {
    Refuse(ReasonCode),
    Disconnect(ReasonCode),
    Close,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) lacks_v5: bool,
    /// The answer to a CONNECT with user properties.
    pub(super) on_user_properties: Option<Reply>,
    /// A connection ends at its next packet once a newer one has begun.
    pub(super) has_one_session: bool,
    /// It closes a connection on its second message.
    pub(super) takes_one_message: bool,
    pub(super) properties: ConnAckProperties,
    /// By payload: the reply, and how many more times it is given.
    pub(super) replies: BTreeMap<&'static str, (Reply, usize)>,
    pub(super) connects: Vec<Connect>,
    pub(super) accepted: Vec<Publish>,
    pub(super) pings: usize,
    /// The most messages that were unacknowledged at once.
    pub(super) in_flight_max: usize,
}

pub(super) async fn start(tls: Option<TlsAcceptor>) -> (u16, Arc<Mutex<State>>) {
    let (listener, port) = listener().await;
    let state = Arc::<Mutex<State>>::default();
    let shared = Arc::clone(&state);
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let tls = tls.clone();
            let state = Arc::clone(&shared);
            tokio::spawn(async move { serve(secure(socket, tls).await?, &state).await });
        }
    });
    (port, state)
}

/// Answers all packets of a read together.
async fn serve(mut stream: Box<dyn ByteStream>, state: &Mutex<State>) -> Option<()> {
    let mut decoder = Decoder::server(Limits::default());
    let mut unread = BytesMut::new();
    let mut is_open = true;
    let mut number = 0;
    let mut messages = 0;
    while is_open {
        unread.reserve(1 << 16);
        stream
            .read_buf(&mut unread)
            .await
            .ok()
            .filter(|it| *it > 0)?;
        let mut out = BytesMut::new();
        let mut in_flight = 0;
        while is_open && let Some(packet) = decoder.decode(&mut unread).unwrap() {
            let mut state = state.lock();
            in_flight += usize::from(matches!(packet, Packet::Publish(_)));
            state.in_flight_max = state.in_flight_max.max(in_flight);
            let version = decoder.version().filter(|_| !state.lacks_v5);
            match packet {
                Packet::Connect(_) => number = state.connects.len() + 1,
                _ if state.has_one_session && number < state.connects.len() => return None,
                Packet::Publish(_) if state.takes_one_message && messages > 0 => return None,
                Packet::Publish(_) => messages += 1,
                _ => {}
            }
            let answer = state.answer(packet);
            is_open = !matches!(answer, None | Some(Packet::Disconnect(_)));
            if let Some(answer) = answer {
                encode(
                    version.unwrap_or(ProtocolVersion::V3_1_1),
                    &answer,
                    None,
                    &mut out,
                )
                .unwrap();
            }
        }
        stream.write_all(&out).await.ok()?;
        stream.flush().await.ok()?;
    }
    stream.shutdown().await.ok()?;
    tokio::io::copy(&mut stream, &mut tokio::io::sink())
        .await
        .ok()
        .map(drop)
}

impl State {
    fn answer(&mut self, packet: Packet) -> Option<Packet> {
        match packet {
            Packet::Connect(connect) => {
                let has_pairs = connect
                    .properties
                    .iter()
                    .any(|it| !it.user_properties.is_empty());
                let reason = match (connect.version, connect.password.as_deref()) {
                    _ if let Some(reply) = self.on_user_properties.filter(|_| has_pairs) => {
                        match reply {
                            Reply::Refuse(code) | Reply::Disconnect(code) => code,
                            Reply::Close => return None,
                        }
                    }
                    (ProtocolVersion::V5, _) if self.lacks_v5 => {
                        ReasonCode::UnsupportedProtocolVersion
                    }
                    (_, Some(b"wrong")) => ReasonCode::BadUserNameOrPassword,
                    _ => ReasonCode::Success,
                };
                self.connects.push(*connect);
                let properties = Some(Box::new(self.properties.clone()));
                Some(Packet::ConnAck(ConnAck {
                    session_present: false,
                    reason,
                    properties,
                }))
            }
            Packet::Publish(publish) => {
                let id = publish.packet_id.unwrap();
                let scripted = self
                    .replies
                    .iter_mut()
                    .find(|it| publish.payload.starts_with(it.0.as_bytes()) && it.1.1 > 0);
                let Some((_, (reply, count))) = scripted else {
                    self.accepted.push(publish);
                    return Some(Packet::PubAck(Ack::new(id, ReasonCode::Success)));
                };
                *count -= 1;
                match *reply {
                    Reply::Refuse(reason) => Some(Packet::PubAck(Ack::new(id, reason))),
                    Reply::Disconnect(reason) => Some(Packet::Disconnect(Disconnect {
                        reason,
                        properties: None,
                    })),
                    Reply::Close => None,
                }
            }
            Packet::PingReq => {
                self.pings += 1;
                Some(Packet::PingResp)
            }
            _ => None,
        }
    }

    /// The payloads of the accepted messages that begin with a text.
    pub(super) fn payloads(&self, prefix: &str) -> Vec<String> {
        let all = self
            .accepted
            .iter()
            .map(|it| String::from_utf8_lossy(&it.payload).into_owned());
        all.filter(|it| it.starts_with(prefix)).collect()
    }
}
