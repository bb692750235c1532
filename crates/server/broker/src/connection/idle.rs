//! Frees the memory that a connection kept for its next burst, once the connection is idle.

use std::time::{Duration, Instant};

use magpie_inbox::SLICE_BYTES_MIN;

use super::{Driver, Shared};
use crate::handle::Handle;

/// A connection that has made no progress for this long is idle.
const IDLE_AFTER: Duration = Duration::from_secs(5);
const IDLE_SPACING: Duration = Duration::from_micros(50);

/// The times that decide whether a connection is idle.
pub(super) struct Idle {
    /// The start of the last round that made progress.
    pub(super) active_at: Instant,
    /// When to check next whether the connection is idle.
    pub(super) check_at: Option<Instant>,
}

impl Idle {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            active_at: now,
            check_at: None,
        }
    }

    pub(super) fn schedule_check(&mut self, node: &Shared, handle: &Handle, now: Instant) {
        self.check_at = Some(now + idle_after(node, handle));
    }

    /// Whether a check is due and finds the connection idle. An active one gets a later check.
    pub(super) fn check(&mut self, node: &Shared, handle: &Handle, now: Instant) -> bool {
        if self.check_at.is_none_or(|at| at > now) {
            return false;
        }
        let idle_at = self.active_at + idle_after(node, handle);
        self.check_at = (idle_at > now).then_some(idle_at);
        self.check_at.is_none()
    }
}

/// A message to all makes all connections idle at the same time. Nothing paces timers, so they are
/// spread out.
fn idle_after(node: &Shared, handle: &Handle) -> Duration {
    let clients = node.clients.registry.attached_count() as f32;
    // Successive connections are far apart, because they are often woken in order.
    let place = f32::from(handle.number.wrapping_mul(40_503) as u16) / 65_536.0;
    IDLE_AFTER + IDLE_SPACING.mul_f32(clients * place)
}

impl Driver {
    /// Whether the connection holds memory that it could free when idle.
    pub(super) fn has_spare_memory(&self) -> bool {
        self.taken.events.capacity() > 0
            || self.inbox.has_capacity()
            || self.history.is_some()
            || self.publisher.as_ref().is_some_and(|it| {
                it.deliverer.has_cache() || it.timer.is_some() || it.is_replaceable()
            })
    }

    pub(super) fn free_spare_memory(&mut self, now: Instant) {
        self.taken.events.shrink_to(0);
        self.history.take_if(|it| it.is_unused(now));
        self.session.compact(SLICE_BYTES_MIN);
        if let Some(permissions) = &mut self.permissions {
            permissions.shrink();
        }
        self.handle.mailbox.shrink();
        let passed = |partition| self.node.clients.subscribers.positions.passed(partition);
        self.inbox.shrink(&*self.handle.mailbox, passed);
        self.subscribing.shrink();
        let is_settled = self.unanswered == 0 && self.subscribing.is_idle();
        self.publisher
            .take_if(|it| is_settled && it.is_replaceable());
        if let Some(publisher) = &mut self.publisher {
            publisher.deliverer.shrink();
            publisher.timer.take_if(|it| it.is_idle());
        }
    }
}
