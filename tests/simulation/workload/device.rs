//! A device: an MQTT client that follows its steps in order, and reconnects to any node whenever its connection ends.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::BytesMut;
use magpie_codec::{Decoder, Disconnect, Limits, Packet, ProtocolVersion, encode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use turmoil::net::TcpStream;

use super::session::{ClientSession, KEEP_ALIVE};
use crate::machine::{MQTT_PORT, name_of};
use crate::os::random;
use crate::plan::{Action, Leave, Profile};
use crate::story::{count, tell};
use crate::world::World;

const RECONNECT_AFTER: Duration = Duration::from_millis(300);
/// Shorter than `session.publish_deadline`, so that some CONNECTs are abandoned.
const CONNACK_WITHIN: Duration = Duration::from_secs(6);
const CLOSED_WITHIN: Duration = Duration::from_secs(2);

/// The handle of a device's task.
#[derive(Clone, Default)]
pub(crate) struct Device(Rc<Shared>);

#[derive(Default)]
struct Shared {
    actions: RefCell<VecDeque<Action>>,
    has_action: Notify,
    is_idle: Cell<bool>,
}

impl Device {
    pub(crate) fn start(world: &Rc<World>, index: usize, profile: Profile) -> Self {
        let (device, nodes) = (Self::default(), world.machines.len());
        let session = ClientSession::new(Rc::clone(world), index, profile);
        tokio::task::spawn_local(device.clone().run(session, nodes));
        device
    }

    pub(crate) fn act(&self, action: Action) {
        self.0.actions.borrow_mut().push_back(action);
        self.0.is_idle.set(false);
        self.0.has_action.notify_one();
    }

    /// Whether it is connected, and all its requests are answered.
    pub(crate) fn is_idle(&self) -> bool {
        self.0.is_idle.get()
    }

    async fn run(self, mut session: ClientSession, nodes: usize) {
        // Open, and never read again.
        let mut abandoned = Vec::new();
        loop {
            let node = name_of(random().usize(..nodes));
            let connecting = timeout(
                CLOSED_WITHIN,
                TcpStream::connect((node.as_str(), MQTT_PORT)),
            );
            let Ok(Ok(socket)) = connecting.await else {
                sleep(RECONNECT_AFTER).await;
                continue;
            };
            let mut wire = Wire::new(socket, session.version());
            tell(&session.name, format_args!("connects to {node}"));
            let left = self.converse(&mut session, &mut wire).await;
            self.0.is_idle.set(false);
            session.connection_ended();
            match left {
                Ok((Leave::Vanish, pause)) => {
                    abandoned.push(wire);
                    sleep(pause).await;
                }
                Ok((_, pause)) => {
                    drop(wire);
                    sleep(pause).await;
                }
                Err(error) => {
                    tell(&session.name, format_args!("loses its connection: {error}"));
                    drop(wire);
                    sleep(RECONNECT_AFTER).await;
                }
            }
        }
    }

    /// Returns how the device has left, and for how long.
    async fn converse(
        &self,
        session: &mut ClientSession,
        wire: &mut Wire,
    ) -> anyhow::Result<(Leave, Duration)> {
        wire.send(vec![session.connect()]).await?;
        let connack = timeout(CONNACK_WITHIN, wire.receive()).await;
        let Packet::ConnAck(connack) = connack.context("no CONNACK")?? else {
            bail!(session.violate("the first packet is not CONNACK"));
        };
        wire.send(session.connected(&connack)?).await?;
        let (mut ping_at, mut awaits_ping) = (Instant::now() + KEEP_ALIVE / 2, false);
        loop {
            // One SUBSCRIBE or UNSUBSCRIBE at a time keeps their order simple.
            let next = || self.0.actions.borrow_mut().pop_front();
            match session.may_act().then(next).flatten() {
                Some(Action::Leave {
                    how,
                    ms,
                    clean_start,
                }) => {
                    tell(&session.name, format_args!("leaves: {how:?}"));
                    count(&format!("device: {how:?}"));
                    session.leave(how, clean_start);
                    if how == Leave::Disconnect {
                        let _ = timeout(CLOSED_WITHIN, wire.disconnect()).await;
                    }
                    return Ok((how, Duration::from_millis(ms)));
                }
                Some(Action::Stall { ms }) => sleep(Duration::from_millis(ms)).await,
                Some(action) => wire.send(session.act(action)).await?,
                None => {
                    self.0.is_idle.set(session.is_idle());
                    tokio::select! {
                        packet = wire.receive() => {
                            awaits_ping = false;
                            wire.send(session.receive(packet?)?).await?;
                        }
                        () = self.0.has_action.notified() => {}
                        () = sleep_until(ping_at) => {
                            if std::mem::replace(&mut awaits_ping, true) {
                                bail!("no PINGRESP");
                            }
                            ping_at = Instant::now() + KEEP_ALIVE / 2;
                            wire.send(vec![Packet::PingReq]).await?;
                        }
                    }
                }
            }
        }
    }
}

/// A connection that carries packets.
struct Wire {
    socket: TcpStream,
    version: ProtocolVersion,
    decoder: Decoder,
    unread: BytesMut,
}

impl Wire {
    fn new(socket: TcpStream, version: ProtocolVersion) -> Self {
        Self {
            socket,
            version,
            decoder: Decoder::client(version, Limits::default()),
            unread: BytesMut::new(),
        }
    }

    async fn send(&mut self, packets: Vec<Packet>) -> anyhow::Result<()> {
        let mut bytes = BytesMut::new();
        for packet in &packets {
            encode(self.version, packet, None, &mut bytes).expect("a valid packet");
        }
        Ok(self.socket.write_all(&bytes).await?)
    }

    /// Cancel safe.
    async fn receive(&mut self) -> anyhow::Result<Packet> {
        loop {
            let decoded = self.decoder.decode(&mut self.unread);
            if let Some(packet) = decoded.expect("the broker sends valid packets") {
                return Ok(packet);
            }
            self.unread.reserve(4096);
            if self.socket.read_buf(&mut self.unread).await? == 0 {
                bail!("closed by the broker");
            }
        }
    }

    /// Sends DISCONNECT, and ignores all packets until the broker closes the connection.
    async fn disconnect(&mut self) -> anyhow::Result<()> {
        self.send(vec![Packet::Disconnect(Disconnect::default())])
            .await?;
        loop {
            self.receive().await?;
        }
    }
}
