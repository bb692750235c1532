//! Pauses the connection's share group memberships while its client can take no message, and resumes them.
//!
//! `delivery::share_groups::stalled` detects the stall and informs the groups.

use magpie_codec::QoS;
use magpie_inbox::QueueLock as _;

use super::Driver;

impl Driver {
    /// Pauses, unless the client has caught up or the delay was the broker's own.
    pub(super) fn pause_shares(&mut self) {
        if !self.client_has_capacity() {
            self.node.shares.pause(&self.handle, &mut self.inbox);
        }
    }

    /// Call this before handing over deliveries, which may fill the inflight window again.
    pub(super) fn resume_shares(&self) {
        if self.handle.is_paused() && self.client_has_capacity() {
            self.node.shares.resume(&self.handle);
        }
    }

    fn client_has_capacity(&self) -> bool {
        self.session.can_accept(QoS::AtLeastOnce)
            && self.out.can_deliver(&self.node)
            && !self.handle.mailbox.with_queue(|it| it.holds_back_shared())
    }
}
