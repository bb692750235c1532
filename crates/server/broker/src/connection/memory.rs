//! A connection's part in the budget for memory: it reports what it holds, and stops growing when
//! memory is short. [`crate::memory`] decides when that is.

use std::time::{Duration, Instant};

use magpie_inbox::{Queue, QueueLock, SHARE_BYTES_MIN};
use magpie_session::{Subscription, subscription_bytes};
use magpie_transport::Stream;

use super::input::Input;
use super::{Driver, buffer_pool};
use crate::mailbox::Mailbox;
use crate::memory::{Action, Level, Memory, Pressure};

/// A read of this size is that of a heavy publisher. Acknowledgements and light traffic stay below.
const HEAVY_READ_BYTES: usize = 4 << 10;
/// About the bytes that the kernel buffers for a socket that is not read.
const SOCKET_BYTES: usize = 128 << 10;
/// An incomplete CONNECT of this size is always allowed.
const CONNECT_BYTES_MIN: u64 = 4 << 10;
/// The memory of an ACL rule that came with a client's credentials.
const RULE_BYTES: usize = 160;
/// The size to which the receive buffer of a socket is reduced.
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;
/// The receive buffer of a connection that begins while memory is short. The kernel doubles it.
const NEW_RECEIVE_BUFFER_BYTES: usize = 24 << 10;
/// Nothing wakes a connection when memory becomes free, so it looks again after this time.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The retries of all connections of a node are about this far apart.
const RETRY_SPACING: Duration = Duration::from_micros(50);

/// How much a connection has read lately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Intake {
    Light,
    /// The last read was large, or a large packet is incomplete.
    Heavy,
    /// It is heavy, and its socket is not read for lack of memory.
    Paused,
}

/// Hundreds of new clients can fill their sockets faster than any can be closed, so those get
/// small buffers while memory is short.
pub(super) fn limit_new_socket(stream: &Stream, pressure: Pressure) {
    if pressure.is_short()
        && let Some(socket) = stream.socket()
    {
        socket.limit_receive_buffer(NEW_RECEIVE_BUFFER_BYTES);
    }
}

impl Input {
    /// Decides whether the connection may read from its socket now, and returns how many bytes.
    #[inline]
    pub(super) fn bytes_to_read(
        &mut self,
        memory: &Memory,
        socket: &Stream,
        was_paused: bool,
        pressure: Pressure,
    ) -> usize {
        debug_assert!(
            self.intake != Intake::Paused,
            "each read decides again whether to pause"
        );
        if !pressure.is_short() {
            return usize::MAX;
        }
        let is_critical = pressure.level == Level::Critical;
        if self.intake == Intake::Light {
            return if is_critical {
                HEAVY_READ_BYTES
            } else {
                usize::MAX
            };
        }
        // A packet that is well under way is completed, because only that frees its memory. But the
        // sockets of waiting connections fill up too, so each must have that much left of its share.
        let share = pressure.connection_bytes_max();
        let may_complete = self.unread.len() > SOCKET_BYTES && share >= SOCKET_BYTES;
        let announced = self.announced_bytes();
        let exceeds_share =
            !may_complete && announced.is_some_and(|it| it > share.max(SOCKET_BYTES));
        if !is_critical && !exceeds_share {
            return usize::MAX;
        }
        if !socket.has_unread_bytes() {
            return buffer_pool::READ_BYTES;
        }
        if memory.has_allowance() {
            // From this level on, all heavy reads are deducted afterwards.
            if pressure.level < Level::Low {
                memory.spend_allowance(buffer_pool::READ_BYTES);
            }
            return buffer_pool::READ_BYTES;
        }
        memory.note(Action::Pause, u64::from(!was_paused));
        self.intake = Intake::Paused;
        0
    }

    /// Records a read of `bytes`, after which `unread` is what remains.
    #[inline]
    pub(super) fn note_read(&mut self, memory: &Memory, bytes: usize) {
        if bytes >= HEAVY_READ_BYTES || self.unread.len() >= HEAVY_READ_BYTES {
            self.intake = Intake::Heavy;
            if bytes > 0 {
                memory.count(bytes);
            }
        } else {
            self.intake = Intake::Light;
        }
    }
}

impl Driver {
    /// Whether an incomplete CONNECT exceeds its part of the free memory. The governor cannot close such
    /// a connection, because it is not in the registry yet.
    pub(super) fn has_excessive_connect(&self, pressure: Pressure) -> bool {
        let half_open = self.opening.as_ref().and_then(|it| it.half_open());
        let Some(half_open) = half_open.filter(|_| pressure.is_short()) else {
            return false;
        };
        let part = self.node.memory.part_of_free(half_open.total());
        self.input.unread.len() as u64 > part.max(CONNECT_BYTES_MIN)
    }

    /// Whether the new filters among `wanted` take the session's subscriptions beyond its share.
    pub(super) fn refuses_subscriptions(&self, wanted: &[Subscription]) -> bool {
        let pressure = self.node.memory.pressure();
        let Some(session) = self.session.session() else {
            return false;
        };
        if pressure.level < Level::Low {
            return false;
        }
        let is_new = |it: &&Subscription| session.subscription(&it.filter).is_none();
        let size = |it: &Subscription| subscription_bytes(&it.filter);
        let added: usize = wanted.iter().filter(is_new).map(size).sum();
        added > 0 && self.session.footprint().own + added > pressure.connection_bytes_max()
    }

    /// Whether the unacknowledged deliveries leave no memory for another one.
    #[inline]
    pub(super) fn is_window_full(&self, pressure: Pressure) -> bool {
        self.session.inflight_bytes() >= self.node.memory.inflight_bytes_max(pressure)
    }

    /// When to run again, if the connection may be waiting for memory.
    #[inline]
    pub(super) fn memory_retry_at(&self, pressure: Pressure, now: Instant) -> Option<Instant> {
        let is_waiting = pressure.is_short()
            && (self.input.intake == Intake::Paused
                || self.inbox.is_sifting()
                || self.is_window_full(pressure));
        is_waiting.then(|| {
            let clients = self.node.clients.registry.attached_count();
            now + RETRY_AFTER.max(RETRY_SPACING * clients as u32)
        })
    }

    /// Publishes what the task holds, for the governor and for operators. Call it before the task sleeps.
    #[inline]
    pub(super) fn report_memory(&mut self, pressure: Pressure) {
        if pressure.level >= Level::Low {
            self.drop_caches();
        }
        let footprint = self.session.footprint();
        let publisher = self.publisher.as_ref();
        let submitting = publisher.filter(|_| self.submitting.is_some());
        let mut backlog = self.input.held_bytes()
            + submitting.map_or(0, |it| it.submitted_bytes)
            + self.subscribing.held_bytes()
            + self.history.as_ref().map_or(0, |it| it.held_bytes())
            + self.inbox.retained_bytes()
            + self.session.inflight_bytes()
            + self.out.buffer.len();
        if pressure.limits_sockets {
            backlog += limit_socket(&self.socket);
        }
        let rules = self.permissions.as_ref().map_or(0, |it| it.own_rules);
        let rule_bytes = rules as usize * RULE_BYTES;
        let lasting = footprint.own + footprint.memberships + rule_bytes;
        self.handle.set_footprint(backlog, lasting);
        let inflight = self.session.session().map_or(0, |it| it.inflight_len());
        self.handle.set_inflight(inflight);
    }

    /// The caches of a publisher's topics can take 200 KiB, which small messages fill without a pause.
    #[cold]
    fn drop_caches(&mut self) {
        if let Some(publisher) = &mut self.publisher {
            publisher.deliverer.shrink();
        }
        if let Some(permissions) = &mut self.permissions {
            permissions.shrink();
        }
    }
}

/// Returns the unread bytes in the kernel. If they are many, it stops the socket's buffer from
/// filling again, for the rest of the connection.
#[cold]
fn limit_socket(stream: &Stream) -> usize {
    let Some(socket) = stream.socket() else {
        return 0;
    };
    let unread = socket.unread_bytes();
    if unread > 2 * RECEIVE_BUFFER_BYTES {
        socket.limit_receive_buffer(RECEIVE_BUFFER_BYTES);
    }
    unread
}

/// Whether the last packets of a connection that is closed for lack of memory are worth keeping.
pub(super) const fn may_flush(buffered_bytes: usize) -> bool {
    buffered_bytes < SHARE_BYTES_MIN
}

/// A mailbox whose queue has the current share whenever it is used.
pub(super) struct WithShare<'a>(pub(super) &'a Mailbox, pub(super) Pressure);

impl QueueLock for WithShare<'_> {
    fn with_queue<T>(&self, with: impl FnOnce(&mut Queue) -> T) -> T {
        self.0.with_queue(|queue| {
            queue.set_share(self.1.share);
            with(queue)
        })
    }
}
