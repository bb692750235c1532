//! The connection task: it owns one client's socket, decoder and protocol state machine (`session::Connection`).
//!
//! The task waits for input from the socket, its mailbox and its timer, and for capacity in the socket and in the cluster's queues. Each round feeds
//! the input to the session, executes the session's outputs, and writes once. The task knows no protocol rules and no other connection.
//!
//! A message passes through here twice: inbound by `reading`, `outputs` and `publishing`, and
//! outbound by `deliver` to `writer`. The result that triggers its PUBACK arrives in `events`.
//!
//! The driver's parts own or borrow only the state of their subject. They may feed the session, but
//! only the driver executes its outputs, so no part is entered again while it runs.

mod attach;
mod auth;
mod buffer_pool;
mod caught_up;
mod chats;
mod check;
mod close;
mod confirmations;
mod deliver;
mod events;
mod history;
mod idle;
mod input;
mod look_ahead;
mod memory;
mod notices;
mod opening;
mod outputs;
mod over_limit;
mod oversized;
mod pacing;
mod pause;
mod publishing;
mod rate_limit;
mod read_buffer;
mod reading;
mod receipts;
mod replay;
pub(crate) mod requester;
mod share_failures;
mod share_pause;
mod shared;
mod subscription_change;
mod timer;
mod will;
mod write_buffer;
pub(crate) mod writer;

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Instant;

use magpie_cluster::Cluster;
use magpie_codec::{Decoder, ReasonCode};
use magpie_inbox::Inbox;
use magpie_session as session;
use magpie_session::{CloseCause, Eviction};
use magpie_state::{CloseKind, SessionProgress, partition_of};
use magpie_task::Backoff;
use magpie_transport::{Peer, Stream};
use tokio::sync::oneshot;
use tracing::{Span, debug_span, field};

use crate::auth::permissions::Permissions;
use crate::delivery::inbox_reads;
use crate::handle::Handle;
use crate::limits::slots::HalfOpen;
use crate::mailbox::{PendingAppend, Taken};
use crate::memory::Pressure;
use crate::metrics::Tally;
use crate::publish::{Publisher, Submitting};
use crate::sessions::persistent::PersistentSession;
use crate::subscribe::Subscribing;
use crate::task;
use auth::AuthExchange;
pub(crate) use close::CLOSES_PER_ROUND;
use confirmations::Confirmations;
use history::HistoryRequests;
use idle::Idle;
use input::Input;
use memory::{Intake, WithShare};
use opening::Opening;
use pacing::AckWindow;
use pause::Pause;
pub(crate) use pause::wake_paused;
use rate_limit::RateLimit;
pub(crate) use shared::Shared;
use subscription_change::BackendChanges;
use timer::Timer;
pub(crate) use timer::coarse::CoarseTimers;
use writer::Writer;

/// The most rounds in one poll before the task yields.
const ROUNDS_MAX: usize = 16;

/// A connection whose transport handshakes are complete.
pub(crate) struct Opened {
    pub(crate) stream: Stream,
    pub(crate) peer: Peer,
    pub(crate) half_open: HalfOpen,
    /// The start of the CONNECT timeout.
    pub(crate) opened_at: Instant,
    /// If set, the CONNECT is refused with this reason code.
    pub(crate) refusal: Option<ReasonCode>,
}

/// Creates the span of a connection, which the tasks that it spawns inherit. `remote` is recorded after the PROXY header, which may replace
/// it, and `client_id` after CONNECT.
///
/// The span is disabled at the default log level, so events at info level and above must name their client themselves.
pub(crate) fn span() -> Span {
    debug_span!(
        "connection",
        remote = field::Empty,
        client_id = field::Empty
    )
}

/// Serves one client until its connection is closed. Run it in a connection [`span`].
pub(crate) fn run(node: Arc<Shared>, opened: Opened) -> impl Future<Output = ()> {
    Span::current().record("remote", field::display(opened.peer.remote));
    // The driver is boxed outside the future, because every future that it or its parts pass through would reserve space for them.
    let mut driver = Box::new(Driver::new(node, opened));
    async move {
        let end = poll_fn(|cx| driver.poll(cx)).await;
        // This future is boxed too: it runs briefly, but every connection would reserve space for it all its life.
        Box::pin(driver.end(end)).await;
    }
}

/// The state of the connection task. Every idle connection pays for its size, so optional parts are boxed.
struct Driver {
    node: Arc<Shared>,
    handle: Arc<Handle>,
    /// Present until the client is accepted.
    opening: Option<Box<Opening>>,
    /// If set, the CONNECT is refused with this reason code, regardless of its credentials.
    refusal: Option<ReasonCode>,
    /// Present during authentication, and afterwards if the client can re-authenticate (enhanced authentication).
    exchange: Option<Box<AuthExchange>>,
    /// Present once the client is authenticated.
    permissions: Option<Box<Permissions>>,
    rate: RateLimit,
    socket: Stream,
    session: session::Connection,
    input: Input,
    out: Writer,
    ack_window: AckWindow,
    taken: Taken,
    is_evicted: bool,
    pause: Pause,
    /// Present from a PUBLISH or PUBREL until the connection is idle, or longer if it has state to keep.
    publisher: Option<Box<Publisher>>,
    /// Present once attached, if the session is persistent.
    persistent: Option<Box<PersistentSession>>,
    inbox: Inbox,
    /// Held once attached, because the task itself may still append to a log, if only the Will Message.
    append: Option<PendingAppend>,
    submitting: Option<Submitting>,
    /// QoS 2 state that is waiting for capacity in the cluster's queue.
    submitting_qos2: Option<Submitting>,
    subscribing: Subscribing,
    /// The number of published messages whose outcome is pending.
    unanswered: u32,
    /// Present while another task waits for this connection.
    waiters: Option<Box<Waiters>>,
    /// Present from a request to `$history/` until the connection is idle.
    history: Option<Box<HistoryRequests>>,
    confirmations: Confirmations,
    /// The Keep Alive of the CONNECT.
    keep_alive_s: u16,
    received: Tally,
    timer: Timer,
    idle: Idle,
    /// A successful CONNACK was sent.
    is_accepted: bool,
    end: Option<Box<End>>,
}

/// Tasks that wait for this connection. Dropping this wakes them.
#[derive(Default)]
struct Waiters {
    /// The client's newer connections. They wait until this one has processed what it received, or has closed.
    newer: Vec<oneshot::Sender<()>>,
    /// Subscription changes requested through the HTTP API.
    changes: BackendChanges,
    /// The session's progress at attach, kept for the next connection if this one was refused before it could use the session.
    unused: Option<Box<SessionProgress>>,
}

/// How the connection ended.
struct End {
    cause: CloseCause,
    /// Decides whether the Will Message is published, unless the client `has_left`.
    close_kind: CloseKind,
    /// The accepted client has sent a normal DISCONNECT.
    has_left: bool,
    /// The final Session Expiry Interval, if the CONNECT was accepted.
    session_expiry_s: Option<u32>,
}

impl Driver {
    fn new(node: Arc<Shared>, opened: Opened) -> Self {
        let now = Instant::now();
        memory::limit_new_socket(&opened.stream, node.memory.pressure());
        let number = node.clients.registry.next_number();
        let handle = Handle::new(
            number,
            opened.peer,
            &node.config.mailbox,
            node.cluster.clock.clone(),
        );
        let limits = node.sessions.limits.get();
        Self {
            handle: Arc::new(handle),
            opening: Some(Box::new(Opening::AwaitingConnect(opened.half_open))),
            refusal: opened.refusal,
            exchange: None,
            permissions: None,
            rate: RateLimit::new(&node),
            socket: opened.stream,
            input: Input::new(Decoder::server(node.config.session.decoder_limits())),
            session: session::Connection::new(
                limits,
                connection_id(&node.cluster),
                opened.opened_at,
            ),
            out: Writer::new(),
            ack_window: AckWindow::new(now),
            taken: Taken::default(),
            is_evicted: false,
            pause: Pause::Off,
            publisher: None,
            persistent: None,
            inbox: Inbox::default(),
            append: None,
            submitting: None,
            submitting_qos2: None,
            subscribing: Subscribing::default(),
            unanswered: 0,
            waiters: None,
            history: None,
            confirmations: Confirmations::default(),
            keep_alive_s: 0,
            received: Tally::default(),
            timer: Timer::new(),
            idle: Idle::new(now),
            is_accepted: false,
            end: None,
            node,
        }
    }

    /// Runs rounds until there is nothing to do. Each round feeds all input to the session and sends its output in one write.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<End> {
        self.prefetch();
        for _ in 0..ROUNDS_MAX {
            let now = Instant::now();
            let pressure = self.node.memory.pressure();
            let mut has_progress = self.poll_mailbox(cx, now);
            if self.pause != Pause::Off || !self.node.lease.is_valid(now) {
                self.follow_lease(now);
            }
            has_progress |= self.poll_read(cx, pressure, now);
            if self.pause == Pause::Off {
                has_progress |= self.poll_check(cx, now);
                self.resume_shares();
                has_progress |= self.hand_over_deliveries(pressure, now);
                self.start_reads(pressure);
                has_progress |= self.history.is_some() && self.poll_history(cx);
            }
            has_progress |= self.confirmations.are_pending() && self.poll_confirmations(cx, now);
            self.end_burst();
            has_progress |= self.poll_submitting(cx);
            has_progress |= self.end_for_rate(now);
            if let Some(publisher) = &mut self.publisher {
                let histogram = &self.node.metrics.publish_duration;
                publisher.time_round(now, self.session.pending_publishes(), histogram);
            }
            has_progress |=
                self.out
                    .poll_flush(cx, &self.node, &mut self.socket, &mut self.session, now);
            let is_paused = self.submitting.is_some() || !self.may_take(now);
            self.session.set_reading_paused(is_paused, now);
            // This comes last, because Keep Alive only runs while reading is not paused.
            has_progress |= self.poll_time(cx, pressure, now);
            if let Some(end) = self.end.take() {
                return Poll::Ready(*end);
            }
            if !has_progress {
                self.notify_waiters(now);
                self.report_memory(pressure);
                return Poll::Pending;
            }
            self.idle.active_at = now;
        }
        let pressure = self.node.memory.pressure();
        self.report_memory(pressure);
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Among thousands of connections, none is still in the CPU's caches when it is woken. A round
    /// would wait for each of these parts in turn, which takes longer than its work (ADR 107).
    #[inline]
    fn prefetch(&self) {
        use magpie_platform::prefetch;

        prefetch(self);
        prefetch(&*self.handle);
        if let Some(established) = self.session.established() {
            prefetch(established);
        }
        if let Some(permissions) = &self.permissions {
            prefetch(&**permissions);
        }
        if let Some(publisher) = &self.publisher {
            prefetch(&**publisher);
        }
        if let Some(persistent) = &self.persistent {
            prefetch(&**persistent);
        }
        // These addresses are known only when the first loads have ended.
        prefetch(&*self.handle.mailbox);
        if let Some(timer) = self.publisher.as_ref().and_then(|it| it.timer.as_deref()) {
            prefetch(timer);
        }
    }

    /// Wakes the client's newer connections if all received packets are processed. Call it only when the task is idle. A closing connection wakes
    /// them in `end` instead, after the detach.
    fn notify_waiters(&mut self, now: Instant) {
        let may_read = self.out.can_write(&self.node)
            && self.throttled_until(now).is_none()
            && self.input.intake != Intake::Paused;
        let Some(waiters) = &mut self.waiters else {
            return;
        };
        if may_read && (!self.session.wants_packets() || self.socket.has_unread_bytes()) {
            return;
        }
        if self.subscribing.is_idle() && self.submitting.is_none() {
            waiters.newer.clear();
            if waiters.changes.is_empty() {
                self.waiters = None;
            }
        }
    }

    fn poll_mailbox(&mut self, cx: &Context<'_>, now: Instant) -> bool {
        let can_deliver = self.out.can_deliver(&self.node);
        if self
            .handle
            .mailbox
            .poll_take(cx, &mut self.taken, &mut self.inbox, can_deliver)
            .is_pending()
        {
            return false;
        }
        let mut events = std::mem::take(&mut self.taken.events);
        for event in events.drain(..) {
            self.handle_event(event, now);
        }
        self.taken.events = events;
        if let (Some(why), false) = (self.taken.eviction, self.is_evicted) {
            self.is_evicted = true;
            self.evict(why, now);
        }
        true
    }

    fn evict(&mut self, why: Eviction, now: Instant) {
        self.session.handle_close(why, now);
        self.drain(now);
    }

    /// Starts the reads from the partitions that the inbox requests.
    fn start_reads(&mut self, pressure: Pressure) {
        // A page for a client that cannot take it now would only wait in memory.
        if pressure.is_short()
            && (!self.out.can_deliver(&self.node) || self.is_window_full(pressure))
        {
            return;
        }
        let (Some(session), None) = (self.session.session(), &self.end) else {
            return;
        };
        let cluster = &self.node.cluster;
        let handle = &self.handle;
        let partitions = self.node.clients.subscribers.positions.partitions();
        let is_subscribing = self.subscribing.holds_deliveries();
        let mailbox = WithShare(&handle.mailbox, pressure);
        while let Some(request) =
            self.inbox
                .poll_read(&mailbox, session, partitions, is_subscribing)
        {
            task::spawn(inbox_reads::answer(
                cluster.clone(),
                self.node.memory.clone(),
                Arc::clone(handle),
                request,
            ));
        }
        while let Some(read) = self.inbox.poll_replay(&*handle.mailbox) {
            self.read_replay(read);
        }
    }

    fn poll_time(&mut self, cx: &mut Context<'_>, pressure: Pressure, now: Instant) -> bool {
        // Whatever has paused this node may also have held up the client's pings.
        let mut session_at = self
            .session
            .poll_timeout()
            .filter(|_| self.pause == Pause::Off);
        if let Some(at) = session_at.filter(|at| *at <= now) {
            // After a stall of the process, timers can fire before the runtime polls the sockets.
            let may_have_ping = self.idle.active_at < at
                && self.out.can_write(&self.node)
                && self.session.wants_packets()
                && self.submitting.is_none()
                && self.may_take(now)
                && self.socket.has_unread_bytes();
            if !may_have_ping {
                self.session.handle_timeout(now);
                self.drain(now);
                return true;
            }
            // The socket wakes the task, unless its bytes are only a part of a TLS record.
            session_at = Some(now + Backoff::Prompt.first());
        }
        let expires_at = self
            .permissions
            .as_ref()
            .and_then(|permissions| permissions.expires_at());
        if expires_at.is_some_and(|at| at <= now) {
            self.evict(Eviction::NotAuthorized, now);
            return true;
        }
        let unpaced_at = self.ack_window.gives_up_at();
        if unpaced_at.is_some_and(|at| at <= now) {
            self.ack_window.disable();
            return true;
        }
        if self.idle.check(&self.node, &self.handle, now) {
            self.free_spare_memory(now);
        } else if self.idle.check_at.is_none() && self.has_spare_memory() {
            self.idle.schedule_check(&self.node, &self.handle, now);
        }
        let next_at = session_at
            .into_iter()
            .chain(self.idle.check_at)
            .chain(expires_at)
            .chain(unpaced_at)
            .chain(self.throttled_until(now))
            .chain(self.memory_retry_at(pressure, now))
            .min();
        self.timer.poll(cx, &self.node.coarse_timers, next_at, now)
    }

    /// Submits the subscription changes, messages and QoS 2 state that this round collected, and updates the traffic counters.
    fn end_burst(&mut self) {
        if self.unanswered == 0 && !self.subscribing.is_idle() {
            let persistent = self.persistent.as_deref();
            let context = self.node.subscribe_context(&self.handle, persistent);
            self.subscribing.begin(context);
        }
        self.session.shrink_after_subscribes();
        if self.submitting.is_none()
            && let Some(publisher) = &mut self.publisher
            && let Some(submitting) = publisher.end_burst(&self.node.cluster)
        {
            self.submitting = Some(submitting);
        }
        if self.submitting_qos2.is_none()
            && let Some(persistent) = &mut self.persistent
            && let Some(submitting_qos2) = persistent.end_burst(&self.node.cluster, &self.handle)
        {
            self.submitting_qos2 = Some(Box::pin(submitting_qos2));
        }
        let traffic = &self.handle.traffic;
        if let Some((messages, bytes)) = self.received.report(&self.node.metrics.received) {
            traffic.received.fetch_add(messages, Ordering::Relaxed);
            traffic.received_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
        if let Some((messages, bytes)) = self.out.sent.report(&self.node.metrics.sent) {
            traffic.sent.fetch_add(messages, Ordering::Relaxed);
            traffic.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Drives pending submissions, which usually complete at the first poll. Otherwise the cluster's queue is full, and reading pauses
    /// (backpressure).
    fn poll_submitting(&mut self, cx: &mut Context<'_>) -> bool {
        let mut is_done = |it: &mut Submitting| it.as_mut().poll(cx).is_ready();
        let has_progress = self.submitting_qos2.take_if(&mut is_done).is_some();
        self.submitting.take_if(is_done).is_some() || has_progress
    }
}

/// A client without a Client Identifier gets one that is derived from this. During an outage, it
/// therefore avoids the unavailable partitions.
fn connection_id(cluster: &Cluster) -> u128 {
    const ATTEMPTS_MAX: usize = 64;
    let unavailable = cluster.outages.list();
    let is_available = |id: &u128| {
        unavailable.is_empty()
            || !unavailable.contains(&partition_of(
                &session::client_id_of(*id),
                cluster.partitions(),
            ))
    };
    let mut ids = std::iter::repeat_with(random_id).take(ATTEMPTS_MAX);
    ids.find(is_available).unwrap_or_else(random_id)
}

fn random_id() -> u128 {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the operating system has random numbers");
    u128::from_le_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every idle connection pays for its task and its driver, in addition to the session state and the socket.
    #[test]
    fn an_idle_connection_is_small() {
        fn future_bytes<A, B, F: Future>(_: impl Fn(A, B) -> F) -> usize {
            size_of::<F>()
        }
        assert!(size_of::<Driver>() <= 976, "{}", size_of::<Driver>());
        assert!(future_bytes(run) <= 64, "{}", future_bytes(run));
        assert!(size_of::<Handle>() + size_of::<crate::mailbox::Mailbox>() <= 440);
    }
}
