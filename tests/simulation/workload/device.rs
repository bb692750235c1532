//! A device: an MQTT client that follows its steps in order, and reconnects to any node whenever its connection ends.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use magpie_codec::Packet;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use turmoil::net::TcpStream;

use super::session::{ClientSession, KEEP_ALIVE};
use super::wire::Wire;
use crate::machine::{MQTT_PORT, name_of};
use crate::plan::{Action, Leave};
use crate::story::{count, kind, tell};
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
    is_asleep: Cell<bool>,
    wakes: Notify,
}

impl Device {
    pub(crate) fn start(world: &Rc<World>, index: usize) -> Self {
        let device = Self::default();
        tokio::task::spawn_local(device.clone().run(Rc::clone(world), index));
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

    /// Whether it has left, and waits for [`wake`](Self::wake).
    pub(crate) fn is_asleep(&self) -> bool {
        self.0.is_asleep.get()
    }

    pub(crate) fn wake(&self) {
        self.0.wakes.notify_waiters();
    }

    async fn run(self, world: Rc<World>, index: usize) {
        let mut session = ClientSession::new(Rc::clone(&world), index);
        let mut rng = fastrand::Rng::with_seed(world.plan.seed ^ (index as u64 + 1) << 48);
        // Open, and never read again.
        let mut abandoned: Vec<Wire> = Vec::new();
        loop {
            let node = world.choose_node(&mut rng);
            let connecting = TcpStream::connect((name_of(node), MQTT_PORT));
            let Ok(Ok(socket)) = timeout(CLOSED_WITHIN, connecting).await else {
                sleep(RECONNECT_AFTER).await;
                continue;
            };
            let mut wire = Wire::new(socket, session.version());
            let left = async {
                connect(&mut session, &mut wire, node).await?;
                for mut earlier in std::mem::take(&mut abandoned) {
                    let _ = earlier.send(vec![session.publish_when_replaced()]).await;
                }
                self.converse(&mut session, &mut wire).await
            };
            let left = left.await;
            self.0.is_idle.set(false);
            session.connection_ended();
            let (how, pause) = left.unwrap_or_else(|error| {
                tell(&session.name, format_args!("loses its connection: {error}"));
                // A takeover has failed. Sometimes its node is back before the next attempt.
                let is_slow = !abandoned.is_empty() && rng.bool();
                (
                    Leave::Close,
                    Some(RECONNECT_AFTER * if is_slow { 10 } else { 1 }),
                )
            });
            abandoned.extend((how == Leave::Vanish).then_some(wire));
            self.0.is_asleep.set(pause.is_none());
            match pause {
                Some(pause) => sleep(pause).await,
                None => self.0.wakes.notified().await,
            }
            self.0.is_asleep.set(false);
        }
    }

    /// Returns how the device has left, and for how long.
    async fn converse(
        &self,
        session: &mut ClientSession,
        wire: &mut Wire,
    ) -> anyhow::Result<(Leave, Option<Duration>)> {
        let (mut ping_at, mut awaits_ping) = (Instant::now() + KEEP_ALIVE / 2, false);
        loop {
            // One request at a time keeps their order simple.
            let next = || self.0.actions.borrow_mut().pop_front();
            let action = session.may_act().then(next).flatten();
            action
                .iter()
                .for_each(|it| count(format_args!("device: {}", kind(it))));
            match action {
                Some(Action::Leave {
                    how,
                    ms,
                    clean_start,
                }) => {
                    tell(&session.name, format_args!("leaves: {how:?}"));
                    session.leave(how, clean_start);
                    if how == Leave::Disconnect
                        && timeout(CLOSED_WITHIN, wire.disconnect()).await.is_ok()
                    {
                        session.closed_after_disconnect();
                    }
                    return Ok((how, ms.map(Duration::from_millis)));
                }
                Some(Action::Stall { ms }) => {
                    // Several stalls in a row could exceed the Keep Alive.
                    wire.send(vec![Packet::PingReq]).await?;
                    sleep(Duration::from_millis(ms)).await;
                }
                Some(action) => wire.send(session.act(action)).await?,
                None => {
                    self.0.is_idle.set(session.is_idle());
                    tokio::select! {
                        packet = wire.receive() => {
                            awaits_ping = false;
                            let packet = packet?;
                            let busy = session.time_for(&packet);
                            let answer = session.receive(packet)?;
                            if !busy.is_zero() {
                                sleep(busy).await;
                            }
                            wire.send(answer).await?;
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

async fn connect(session: &mut ClientSession, wire: &mut Wire, node: usize) -> anyhow::Result<()> {
    wire.send(vec![session.connect(node)]).await?;
    let connack = timeout(CONNACK_WITHIN, wire.receive()).await;
    let Packet::ConnAck(connack) = connack.context("no CONNACK")?? else {
        bail!(session.violate("the first packet is not CONNACK"));
    };
    wire.send(session.connected(&connack)?).await
}
