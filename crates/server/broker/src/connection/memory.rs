//! A connection's part in the budget for memory: it reports what it holds, and stops growing when
//! memory is short. [`crate::memory`] decides when that is.

use std::time::{Duration, Instant};

use magpie_inbox::{Queue, QueueLock, SHARE_BYTES_MIN};
use magpie_session::{Subscription, subscription_bytes};
use magpie_transport::Stream;

use super::{Driver, buffer_pool};
use crate::mailbox::Mailbox;
use crate::memory::{Action, Level, Pressure};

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

/// Decides whether the connection may read from its socket now, and returns how many bytes.
#[inline]
pub(super) fn bytes_to_read(driver: &mut Driver, was_paused: bool, pressure: Pressure) -> usize {
    if !pressure.is_short() {
        return usize::MAX;
    }
    let is_critical = pressure.level == Level::Critical;
    if driver.intake == Intake::Light {
        return if is_critical {
            HEAVY_READ_BYTES
        } else {
            usize::MAX
        };
    }
    // A packet that is well under way is completed, because only that frees its memory. But the
    // sockets of waiting connections fill up too, so each must have that much left of its share.
    let share = pressure.connection_bytes_max();
    let may_complete = driver.unread.len() > SOCKET_BYTES && share >= SOCKET_BYTES;
    let announced = driver.decoder.announced_bytes(&driver.unread);
    let exceeds_share = !may_complete && announced.is_some_and(|it| it > share.max(SOCKET_BYTES));
    let memory = &driver.node.memory;
    if !is_critical && !exceeds_share {
        return usize::MAX;
    }
    if !driver.socket.has_unread_bytes() {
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
    driver.intake = Intake::Paused;
    0
}

/// Records a read of `bytes`, after which `driver.unread` is what remains.
#[inline]
pub(super) fn note_read(driver: &mut Driver, bytes: usize) {
    if bytes >= HEAVY_READ_BYTES || driver.unread.len() >= HEAVY_READ_BYTES {
        driver.intake = Intake::Heavy;
        if bytes > 0 {
            driver.node.memory.count(bytes);
        }
    } else {
        driver.intake = Intake::Light;
    }
}

/// Whether an incomplete CONNECT exceeds its part of the free memory. The governor cannot close such
/// a connection, because it is not in the registry yet.
pub(super) fn has_excessive_connect(driver: &Driver, pressure: Pressure) -> bool {
    let half_open = driver.opening.as_ref().and_then(|it| it.half_open());
    let Some(half_open) = half_open.filter(|_| pressure.is_short()) else {
        return false;
    };
    let part = driver.node.memory.part_of_free(half_open.total());
    driver.unread.len() as u64 > part.max(CONNECT_BYTES_MIN)
}

/// Whether the new filters among `wanted` take the session's subscriptions beyond its share.
pub(super) fn refuses_subscriptions(driver: &Driver, wanted: &[Subscription]) -> bool {
    let pressure = driver.node.memory.pressure();
    let Some(session) = driver.session.session() else {
        return false;
    };
    if pressure.level < Level::Low {
        return false;
    }
    let is_new = |it: &&Subscription| session.subscription(&it.filter).is_none();
    let size = |it: &Subscription| subscription_bytes(&it.filter);
    let added: usize = wanted.iter().filter(is_new).map(size).sum();
    added > 0 && driver.session.footprint().own + added > pressure.connection_bytes_max()
}

/// Whether the unacknowledged deliveries leave no memory for another one.
#[inline]
pub(super) fn is_window_full(driver: &Driver, pressure: Pressure) -> bool {
    driver.session.inflight_bytes() >= driver.node.memory.inflight_bytes_max(pressure)
}

/// When to run again, if the connection may be waiting for memory.
#[inline]
pub(super) fn retry_at(driver: &Driver, pressure: Pressure, now: Instant) -> Option<Instant> {
    let is_waiting = pressure.is_short()
        && (driver.intake == Intake::Paused
            || driver.inbox.is_sifting()
            || is_window_full(driver, pressure));
    is_waiting.then(|| {
        let clients = driver.node.clients.registry.attached_count();
        now + RETRY_AFTER.max(RETRY_SPACING * clients as u32)
    })
}

/// Publishes what the task holds, for the governor and for operators. Call it before the task sleeps.
#[inline]
pub(super) fn report(driver: &mut Driver, pressure: Pressure) {
    if pressure.level >= Level::Low {
        drop_caches(driver);
    }
    let footprint = driver.session.footprint();
    let publisher = driver.publisher.as_ref();
    let submitting = publisher.filter(|_| driver.submitting.is_some());
    let mut backlog = driver.unread.capacity()
        + driver.overtaking.as_ref().map_or(0, |it| it.held_bytes())
        + submitting.map_or(0, |it| it.submitted_bytes)
        + driver.subscribing.held_bytes()
        + driver.history.as_ref().map_or(0, |it| it.held_bytes())
        + driver.inbox.retained_bytes()
        + driver.session.inflight_bytes()
        + driver.out.buffer.len();
    if pressure.limits_sockets {
        backlog += limit_socket(&driver.socket);
    }
    let identity = driver.permissions.as_ref().map(|it| it.identity());
    let rules = identity.and_then(|it| it.subject.own_rules.as_ref());
    let rule_bytes = rules.map_or(0, |it| it.rules.len() * RULE_BYTES);
    let lasting = footprint.own + footprint.memberships + rule_bytes;
    driver.handle.set_footprint(backlog, lasting);
    let inflight = driver.session.session().map_or(0, |it| it.inflight_len());
    driver.handle.set_inflight(inflight);
}

/// The caches of a publisher's topics can take 200 KiB, which small messages fill without a pause.
#[cold]
fn drop_caches(driver: &mut Driver) {
    if let Some(publisher) = &mut driver.publisher {
        publisher.deliverer.shrink();
    }
    if let Some(permissions) = &mut driver.permissions {
        permissions.shrink();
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
