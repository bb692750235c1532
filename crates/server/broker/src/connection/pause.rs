//! What a connection does while its node has no [`Lease`], and so may not know of a revocation.
//!
//! It delivers nothing, and stops reading at the first PUBLISH, SUBSCRIBE or UNSUBSCRIBE. Pings,
//! acknowledgements and a DISCONNECT before that are handled, so an idle client notices nothing.

use std::sync::Arc;
use std::time::Instant;

use magpie_cluster::Lease;
use magpie_codec::PacketType;
use magpie_session::Eviction;

use super::Driver;
use crate::registry::Registry;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pause {
    Off,
    On,
    /// The next packet waits for the end of the pause.
    Holding,
}

impl Pause {
    /// Whether the packet at the start of `unread` must wait.
    #[inline]
    pub(super) fn holds(&mut self, unread: &[u8]) -> bool {
        const HELD: [PacketType; 3] = [
            PacketType::Publish,
            PacketType::Subscribe,
            PacketType::Unsubscribe,
        ];
        let is_held = |first: &u8| HELD.iter().any(|held| *held as u8 == first >> 4);
        if *self == Self::On && unread.first().is_some_and(is_held) {
            *self = Self::Holding;
        }
        *self == Self::Holding
    }
}

impl Driver {
    /// Begins, continues or ends a pause.
    #[cold]
    pub(super) fn follow_lease(&mut self, now: Instant) {
        if self.node.lease.is_valid(now) {
            self.pause = Pause::Off;
            // The held packets and messages must not overtake the node's pass over all connections.
            let access = &self.node.access;
            access.note_rules(access.policy().rules_revision());
            if let Some(why) = self.lost_access() {
                self.evict(why, now);
            } else if self.is_accepted {
                self.check_subscriptions(now);
                self.check_watches();
                self.drain(now);
            }
        } else if self.node.lease.is_isolated() && self.has_request() {
            self.pause = Pause::Holding;
            self.evict(Eviction::Busy, now);
        } else if self.pause == Pause::Off && self.handle.client().is_some() {
            // Before its attach, a connection is not in the registry, and would not be woken.
            self.pause = Pause::On;
        }
    }

    /// Why the current policy no longer admits the authenticated client.
    pub(super) fn lost_access(&self) -> Option<Eviction> {
        let identity = self.permissions.as_ref()?.identity();
        self.node
            .access
            .eviction_reason(&self.node.access.policy(), identity, &self.handle.peer)
    }

    fn has_request(&self) -> bool {
        self.pause == Pause::Holding
            || self.unanswered > 0
            || !self.subscribing.is_idle()
            || self.history.as_ref().is_some_and(|it| it.has_unanswered())
            || (self.handle.client().is_some() && !self.is_accepted)
    }
}

/// Wakes all connections whenever a pause ends, or the node becomes isolated. Runs until dropped.
pub(crate) async fn wake_paused(lease: Lease, registry: Arc<Registry>) {
    let mut changes = lease.changes();
    while changes.changed().await.is_ok() {
        registry.visit(|handle, wakes| handle.mailbox.wake_among(wakes));
    }
}
