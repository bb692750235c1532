//! Faults that affect only some connections between nodes, or only some of their writes.
//!
//! What a filter drops is retransmitted until it passes, as in TCP.

use std::io;
use std::sync::Mutex;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::time::sleep;

use crate::machine::{CLUSTER_PORT, name_of};
use crate::os::lock;
use crate::plan::{Effect, Filter, Side};

const RETRANSMIT_EVERY: Duration = Duration::from_millis(200);
const WRITE_BYTES_MAX: usize = 8 << 10;
const MACHINES_MAX: usize = 16;

static FILTERS: Mutex<Vec<Filter>> = Mutex::new(Vec::new());

/// Returns when the filter has been removed again.
pub(crate) async fn apply(filter: Filter, time: Duration) {
    lock(&FILTERS).push(filter);
    sleep(time).await;
    let mut filters = lock(&FILTERS);
    let index = filters.iter().position(|it| *it == filter);
    filters.remove(index.expect("added above"));
}

/// The machines at the ends of a connection.
#[derive(Clone, Copy)]
pub(super) struct Route {
    dialler: usize,
    listener: usize,
}

impl Route {
    /// `None` unless the address is a node's cluster port.
    pub(super) fn between_nodes(dialler: usize, address: &str) -> Option<Self> {
        let host = address.strip_suffix(&format!(":{CLUSTER_PORT}"))?;
        let listener = (0..MACHINES_MAX).find(|it| name_of(*it) == host)?;
        (listener != dialler).then_some(Self { dialler, listener })
    }

    pub(super) async fn admit_handshake(self) {
        self.admit(self.dialler, 0).await;
        self.admit(self.listener, 0).await;
    }

    /// Copies in both directions, until both are closed or one fails.
    pub(super) async fn carry(
        self,
        dialler: impl AsyncRead + AsyncWrite,
        listener: impl AsyncRead + AsyncWrite,
    ) -> io::Result<()> {
        let ((requests, to_dialler), (replies, to_listener)) = (split(dialler), split(listener));
        let forth = self.pump(self.dialler, requests, to_listener);
        let back = self.pump(self.listener, replies, to_dialler);
        futures::future::try_join(forth, back).await.map(drop)
    }

    async fn pump(
        self,
        sender: usize,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let mut buffer = vec![0; WRITE_BYTES_MAX];
        loop {
            let bytes = from.read(&mut buffer).await?;
            self.admit(sender, bytes).await;
            if bytes == 0 {
                return to.shutdown().await;
            }
            to.write_all(&buffer[..bytes]).await?;
        }
    }

    /// Waits until the filters let a write pass.
    async fn admit(self, sender: usize, bytes: usize) {
        let drops = |effect| match effect {
            Effect::Drop => true,
            Effect::DropAbove(limit) => bytes > limit,
            Effect::Rate(_) => false,
        };
        while self.effects(sender).into_iter().any(drops) {
            sleep(RETRANSMIT_EVERY).await;
        }
        for effect in self.effects(sender) {
            if let Effect::Rate(per_second) = effect {
                sleep(Duration::from_secs(bytes as u64) / per_second).await;
            }
        }
    }

    fn effects(self, sender: usize) -> Vec<Effect> {
        let ends = [self.dialler, self.listener];
        let applies = |it: &&Filter| {
            let is = |side, machine| {
                side == Side::Either || (side == Side::Node) == (machine == it.node)
            };
            ends.contains(&it.node)
                && it.peer.is_none_or(|peer| ends.contains(&peer))
                && is(it.dialler, self.dialler)
                && is(it.sender, sender)
        };
        lock(&FILTERS)
            .iter()
            .filter(applies)
            .map(|it| it.effect)
            .collect()
    }
}
