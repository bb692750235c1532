//! `magpie start --in-memory-clients`: idle devices within the node's process, to measure more connections than a machine has sockets for.
//!
//! Each has a persistent session, a will and three QoS 1 subscriptions, acknowledges messages, and sends PINGREQ. It has no task: the stream that
//! the node reads and writes is the whole client. So nearly all memory and CPU time are the node's, without the kernel's share.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::BytesMut;
use magpie_codec::{
    Connect, ConnectProperties, Packet, PacketId, PacketType, ProtocolVersion, QoS, Subscribe,
    SubscriptionOptions, Text, TopicFilter, TopicName, Will, encode,
};
use magpie_node::{Handle, InMemory};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::frame::{Incoming, next_frame, put_ack};

const KEEP_ALIVE_S: u16 = 60;
const SESSION_EXPIRY_S: u32 = 3600;
const GROUP_MEMBERS: usize = 100;
/// The most devices that wait for their SUBACK.
const CONNECTING_MAX: usize = 512;
/// The devices ping in this many groups, evenly spread over the Keep Alive.
const PING_STEPS: usize = 3000;
const PINGREQ: [u8; 2] = [(PacketType::PingReq as u8) << 4, 0];

/// The node's end of a device's connection.
struct Device(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The bytes that the node has not read yet.
    unread: Vec<u8>,
    /// The start of a packet from the node.
    partial: Vec<u8>,
    reader: Option<Waker>,
    connecting: Option<OwnedSemaphorePermit>,
    is_closed: bool,
}

/// Connects `count` devices when the node is ready, and keeps them alive. One that is disconnected does not return.
pub async fn run(node: Handle, count: usize) -> anyhow::Result<()> {
    if node.listening().await.is_none() {
        return Ok(());
    }
    let groups = Mutex::new(vec![Vec::new(); PING_STEPS]);
    let connect = async {
        let connecting = Arc::new(Semaphore::new(CONNECTING_MAX));
        for number in 0..count {
            let state = Arc::new(Mutex::new(State {
                connecting: Some(Arc::clone(&connecting).acquire_owned().await?),
                unread: first_packets(number)?,
                ..State::default()
            }));
            groups.lock()[number % PING_STEPS].push(Arc::downgrade(&state));
            node.connect(Device(state)).await;
        }
        Ok(())
    };
    tokio::join!(connect, ping(&groups)).0
}

async fn ping(groups: &Mutex<Vec<Vec<Weak<Mutex<State>>>>>) {
    let mut ticks =
        tokio::time::interval(Duration::from_secs(KEEP_ALIVE_S.into()) / PING_STEPS as u32);
    for step in (0..PING_STEPS).cycle() {
        ticks.tick().await;
        for state in groups.lock()[step].iter().filter_map(Weak::upgrade) {
            let mut state = state.lock();
            state.unread.extend_from_slice(&PINGREQ);
            state.wake_reader();
        }
    }
}

fn first_packets(number: usize) -> anyhow::Result<Vec<u8>> {
    let qos = QoS::AtLeastOnce;
    let connect = Connect {
        version: ProtocolVersion::V5,
        is_bridge: false,
        client_id: Text::try_from(format!("device-{number}"))?,
        clean_start: false,
        keep_alive_s: KEEP_ALIVE_S,
        username: None,
        password: None,
        will: Some(Box::new(Will {
            topic: TopicName::try_from(format!("will/{number}"))?,
            payload: "offline".into(),
            qos,
            retain: false,
            delay_interval_s: 0,
            properties: None,
        })),
        properties: Some(Box::new(ConnectProperties {
            session_expiry_interval_s: SESSION_EXPIRY_S,
            ..ConnectProperties::default()
        })),
    };
    let options = SubscriptionOptions {
        qos,
        ..SubscriptionOptions::default()
    };
    let filters = [
        format!("inbox/{number}"),
        format!("group/{}", number / GROUP_MEMBERS),
        "all".into(),
    ];
    let filters = filters
        .into_iter()
        .map(|it| Ok((TopicFilter::try_from(it)?, options)));
    let subscribe = Subscribe {
        packet_id: PacketId::MIN,
        subscription_id: None,
        user_properties: Vec::new(),
        filters: filters.collect::<anyhow::Result<_>>()?,
    };
    let mut out = BytesMut::new();
    for packet in [
        Packet::Connect(Box::new(connect)),
        Packet::Subscribe(subscribe),
    ] {
        encode(ProtocolVersion::V5, &packet, None, &mut out)?;
    }
    Ok(out.into())
}

impl State {
    fn wake_reader(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }

    /// Answers the complete packets in `bytes`, and returns their size.
    fn answer(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut at = 0;
        while let Some((packet, size)) =
            next_frame(&bytes[at..], ProtocolVersion::V5).map_err(io::Error::other)?
        {
            if bytes[at] >> 4 == PacketType::SubAck as u8 {
                self.connecting = None;
            }
            if let Incoming::Publish {
                qos: 1, packet_id, ..
            } = packet
            {
                put_ack(PacketType::PubAck, packet_id, &mut self.unread);
                self.wake_reader();
            }
            at += size;
        }
        Ok(at)
    }
}

impl InMemory for Device {}

impl AsyncRead for Device {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        if state.unread.is_empty() && !state.is_closed {
            state.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let size = state.unread.len().min(buffer.remaining());
        buffer.put_slice(state.unread.drain(..size).as_slice());
        state.unread.shrink_to(8);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Device {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.lock();
        let mut all = std::mem::take(&mut state.partial);
        all.extend_from_slice(bytes);
        let answered = state.answer(&all)?;
        state.partial = all[answered..].to_vec();
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().is_closed = true;
        Poll::Ready(Ok(()))
    }
}
