//! Closes a connection: releases its resources, hands its session's progress to the next connection or to the partition, and writes its last packets.
//!
//! The session has already decided that the connection ends, and why. The order of the steps here matters for takeover.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Instant;

use magpie_cluster::{Detach, Handover, OpenWill};
use magpie_codec::ReasonCode;
use magpie_failpoint::fail_point;
use magpie_inbox::QueueLock;
use magpie_session::{CloseCause, Eviction};
use magpie_state::{CloseKind, ConnectionRecord, SessionProgress};
use magpie_transport::Stream;
use tokio::io::AsyncWriteExt;
use tokio_util::io::poll_read_buf;
use tracing::debug;

use super::subscription_change::BackendChanges;
use super::will::WillTopic;
use super::write_buffer::WriteBuffer;
use super::{Driver, End, buffer_pool, memory};
use crate::config::CLOSE_TIMEOUT;
use crate::handle::Handle;
use crate::mailbox::MailboxEvent;
use crate::metrics::Metrics;
use crate::publish::Submitting;
use crate::sessions::suspension::{self, SuspensionChanges};
use crate::sessions::{Sessions, attach, connection_events};

/// The connections that close between two rounds of the scheduler over the other tasks.
pub(crate) const CLOSES_PER_ROUND: usize = 32;
/// A connection with memberships, or with more subscriptions than this, counts as several.
const CHEAP_SUBSCRIPTIONS_MAX: usize = 8;
const COSTLY_WEIGHT: u32 = 4;

impl Driver {
    /// Closes the connection. All its resources are released when this returns.
    pub(super) async fn end(mut self: Box<Self>, mut end: End) {
        debug_assert_eq!(
            self.is_accepted,
            end.session_expiry_s.is_some(),
            "no CONNACK follows the close"
        );
        self.timer.cancel(&self.node.coarse_timers);
        let will = WillTopic::of(self.permissions.as_deref(), &self.handle);
        let has_disconnected = self
            .input
            .honour_disconnect(&mut self.socket, &mut self.session, &will, &mut end)
            .await;
        let cause = end.cause;
        let closed = self.report_close(cause, has_disconnected);
        if let Some(permissions) = &self.permissions {
            self.rate.leave(&self.node, &permissions.identity().subject);
        }
        if !matches!(cause, CloseCause::Evicted(_)) {
            if let Some(mut publishing) = self.publishing() {
                publishing.finish_checks().await;
            }
            let weight = self.closing_weight();
            self.node.sessions.closing_turns.wait(weight).await;
        }
        self.finish_receipts().await;
        self.drop_unfinished();
        let rest = self.last_submissions(cause);
        let will = self.publisher.as_mut().and_then(|it| it.open_will.take());
        let is_retained = self
            .permissions
            .as_ref()
            .is_some_and(|it| it.has_retained_will());
        let retained_will = will.filter(|_| is_retained);
        let events = self.handle.mailbox.close();
        let last = self.close_inbox();
        let unused = self.waiters.as_mut().and_then(|it| it.unused.take());
        let last = last.or_else(|| unused.map(|unused| *unused));
        // This comes before the cleanup below, which may also leave the share groups but does not know which messages were sent.
        let sent = self.handle.mailbox.with_queue(|queue| queue.sent_shared());
        self.report_unacknowledged(cause);
        let suspensions = self.suspension_changes(cause);
        for filter in suspensions.left() {
            self.node.shares.leave(&self.handle, filter);
        }
        let shared_in = self.node.shares.member_closed(&self.handle, Some(&sent));
        for event in events {
            self.undo(event);
        }
        let context = self.node.subscribe_context(&self.handle, None);
        std::mem::take(&mut self.subscribing).close(context);
        if let (Some(last), Some(epoch)) = (&last, self.handle.epoch()) {
            self.handle.mailbox.leave(Handover {
                epoch,
                progress: Box::new(last.clone()),
            });
        }
        let Self {
            node,
            handle,
            socket,
            mut out,
            append,
            waiters,
            session,
            input,
            ..
        } = *self;
        // These may be large, and would otherwise stay until the socket is closed.
        drop((session, input));
        handle.set_footprint(0, 0);
        // The client may be slow to close its socket; a newer connection must not wait for that. It waits only for the session's share groups.
        let is_member = !shared_in.is_empty() && handle.share_session().is_some();
        let append = is_member.then_some(append);
        let leaving = async {
            if let Some(append) = append {
                Box::pin(node.shares.closed(shared_in)).await;
                drop(append);
            }
            if !rest.is_empty() {
                submit_in_time(rest).await;
            }
            if let (false, Some(client), Some(epoch)) =
                (suspensions.is_empty(), handle.client(), handle.epoch())
            {
                // If the commit fails, the next connection checks the subscriptions itself.
                let cursors = last.as_ref().map_or(&[][..], |it| &it.cursors);
                let committing = suspensions.commit(&node.cluster, client, epoch, cursors);
                let _ = tokio::time::timeout(CLOSE_TIMEOUT, committing).await;
            }
            leave(&node.sessions, &handle, end, last, closed, retained_will).await;
            drop(waiters);
        };
        if is_graceful(cause, &socket, &out.buffer) {
            let closing = close_gracefully(&node.metrics, socket, &mut out.buffer);
            tokio::join!(leaving, closing);
        } else {
            drop((socket, out));
            leaving.await;
        }
    }

    /// Counts, logs and traces the close. Returns the record for the event of an accepted
    /// connection. It is boxed, because the future of every connection has space for it.
    fn report_close(
        &self,
        cause: CloseCause,
        has_disconnected: bool,
    ) -> Option<Box<ConnectionRecord>> {
        self.node.metrics.closed(cause);
        debug!(?cause, "connection closed");
        self.notices().log_close(cause, self.socket.violation());
        let mut closed = None;
        if self.is_accepted {
            let cause = underlying_cause(cause, has_disconnected, &self.socket);
            closed = report_end(&self.node.sessions, &self.handle, cause);
        }
        let traces = &self.node.access.traces;
        if traces.is_on() {
            traces.closed(&self.handle, cause);
        }
        closed.map(Box::new)
    }

    /// Drops the work that the connection has queued but not begun.
    fn drop_unfinished(&mut self) {
        // An eviction does not wait for the verdicts of the publish check.
        for outgoing in self.subscribing.take_held() {
            WillTopic::of(self.permissions.as_deref(), &self.handle).note_held(&outgoing);
        }
        self.submitting_qos2 = None;
        if let Some(waiters) = &mut self.waiters {
            // Dropping the requests makes their callers look for the session again.
            waiters.changes = BackendChanges::default();
        }
    }

    /// Ends the last burst, and returns the submissions that must precede the detach.
    fn last_submissions(&mut self, cause: CloseCause) -> Vec<Submitting> {
        let cluster = &self.node.cluster;
        let mut rest = Vec::from_iter(self.submitting.take());
        if let Some(publisher) = &mut self.publisher {
            rest.extend(publisher.end_burst(cluster));
            if let CloseCause::Evicted(_) = cause {
                // Messages that are not in the cluster's queue yet are dropped. They were not acknowledged, so the client retries.
                rest.clear();
            }
            rest.extend(publisher.settle_retained(cluster));
            rest.extend(publisher.settle_qos0(cluster));
        }
        rest
    }

    fn closing_weight(&self) -> u32 {
        let memberships = self.handle.memberships();
        let session = self.session.session();
        let is_costly = memberships.is_some_and(|it| it.subscriptions().len() > 0)
            || session.is_some_and(|it| it.subscriptions().len() > CHEAP_SUBSCRIPTIONS_MAX);
        if is_costly { COSTLY_WEIGHT } else { 1 }
    }

    /// Closes the inbox, and returns the session's progress if the session is persistent.
    fn close_inbox(&mut self) -> Option<SessionProgress> {
        // The inbox is freed on return, outside the lock that the partition's other sessions wait for.
        let mut inbox = std::mem::take(&mut self.inbox);
        let session = self.session.session();
        let passed = |partition| self.node.clients.subscribers.positions.passed(partition);
        let has_lease = || self.node.lease.is_valid(Instant::now());
        let close = || inbox.close(&*self.handle.mailbox, session, passed, has_lease);
        magpie_failpoint::case!(
            "a session closes without a lease",
            self.persistent.is_some() && !has_lease()
        );
        self.node.tracker.end(&self.handle, close)
    }

    /// Determines which subscriptions of a persistent session to suspend, and which to reactivate.
    fn suspension_changes(&mut self, cause: CloseCause) -> SuspensionChanges {
        let (Some(permissions), Some(session), Some(_)) = (
            &mut self.permissions,
            self.session.session(),
            &self.persistent,
        ) else {
            return SuspensionChanges::default();
        };
        let lost_permission = cause == CloseCause::Evicted(Eviction::NotAuthorized);
        suspension::on_close(permissions, &self.node.access, session, lost_permission)
    }

    /// Reverts the effects of an event that arrived too late to be handled.
    fn undo(&mut self, event: MailboxEvent) {
        match event {
            MailboxEvent::Watched { number, watched } => self.subscribing.watched(number, watched),
            MailboxEvent::Resumed(resumed) => {
                let context = self.node.subscribe_context(&self.handle, None);
                resumed.undo(context);
            }
            MailboxEvent::Attached { .. } => {
                if let Some(client) = self.handle.client() {
                    attach::undo(&self.node.cluster, client, event);
                }
            }
            MailboxEvent::Published { .. }
            | MailboxEvent::Authenticated { .. }
            | MailboxEvent::Finish(_)
            | MailboxEvent::TakeoverFollows(_)
            | MailboxEvent::ChatNotice(_)
            | MailboxEvent::RulesChanged
            | MailboxEvent::Stalled
            | MailboxEvent::StartsStored
            | MailboxEvent::Memberships(_)
            | MailboxEvent::ChangeSubscription(_)
            | MailboxEvent::Forwarded { .. }
            | MailboxEvent::Settled(_)
            | MailboxEvent::Read(_)
            | MailboxEvent::Replayed(_)
            | MailboxEvent::Stored { .. }
            | MailboxEvent::Released { .. } => {}
        }
    }
}

/// The cause for the operator, where the session has seen only its consequence.
fn underlying_cause(cause: CloseCause, has_disconnected: bool, socket: &Stream) -> CloseCause {
    match (cause, socket.violation()) {
        (_, Some(what)) => CloseCause::Violation {
            reason: ReasonCode::ProtocolError,
            what,
        },
        // The client's next connection has overtaken its DISCONNECT.
        (CloseCause::Evicted(Eviction::TakenOver), None) if has_disconnected => {
            CloseCause::ByClient(ReasonCode::Success)
        }
        _ => cause,
    }
}

/// Notes the end of an accepted connection, and returns the record for its event.
fn report_end(sessions: &Sessions, handle: &Handle, cause: CloseCause) -> Option<ConnectionRecord> {
    if cause == CloseCause::Evicted(Eviction::TakenOver) {
        let client = handle.client()?;
        sessions.conflicts.note_takeover(client, Instant::now());
    }
    connection_events::closed(&sessions.cluster, handle, cause)
}

/// These messages were not acknowledged, so they may be dropped. A full queue gets the same time as
/// a slow client.
async fn submit_in_time(rest: Vec<Submitting>) {
    let submitting = async {
        for rest in rest {
            rest.await;
        }
    };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, submitting).await;
}

/// Whether the last packets are written before the socket is closed.
fn is_graceful(cause: CloseCause, socket: &Stream, out: &WriteBuffer) -> bool {
    match cause {
        CloseCause::Lost => false,
        // TLS and WebSocket have their own closing handshakes.
        CloseCause::ByClient(_) => !matches!(socket, Stream::Tcp(_)),
        CloseCause::Evicted(Eviction::MemoryShort) => memory::may_flush(out.len()),
        _ => true,
    }
}

/// Flushes the write buffer, then waits briefly for the client to close its side. Closing a socket with unread bytes resets the connection, and the
/// client would never see the reason code.
async fn close_gracefully(metrics: &Metrics, mut socket: Stream, out: &mut WriteBuffer) {
    let closing = async {
        poll_fn(|cx| out.poll_flush(cx, &mut socket)).await?;
        socket.shutdown().await?;
        poll_fn(|cx| {
            loop {
                let mut ignored = buffer_pool::take_read();
                let read = poll_read_buf(Pin::new(&mut socket), cx, &mut ignored);
                buffer_pool::give_read(ignored);
                if ready!(read)? == 0 {
                    return Poll::Ready(std::io::Result::Ok(()));
                }
            }
        })
        .await
    };
    // An I/O error means that the client has already disconnected.
    let is_slow = tokio::time::timeout(CLOSE_TIMEOUT, closing).await.is_err() && !out.is_empty();
    if is_slow {
        metrics.slow_closes.increment(1);
    }
}

/// Detaches and leaves the registry once the connection can append nothing more; until then, a newer connection on any node must wait. The session's
/// progress goes to that connection, or to the session's partition.
async fn leave(
    sessions: &Sessions,
    handle: &Arc<Handle>,
    end: End,
    last: Option<SessionProgress>,
    closed: Option<Box<ConnectionRecord>>,
    retained_will: Option<OpenWill>,
) {
    let Some(client) = handle.client() else {
        return;
    };
    poll_fn(|cx| handle.mailbox.poll_appended(cx)).await;
    if let Some(epoch) = handle.epoch() {
        fail_point!("detach", handle.about());
        // No append is pending any more, so no further message can be discarded.
        let keeps_will = handle.mailbox.keeps_will();
        magpie_failpoint::case!(
            "a discarded message keeps the will despite a DISCONNECT",
            end.has_left && keeps_will
        );
        let detach = Detach {
            client: client.clone(),
            epoch,
            close_kind: if end.has_left && !keeps_will {
                CloseKind::Clean
            } else {
                end.close_kind
            },
            session_expiry_s: end.session_expiry_s,
            last: last.map(Box::new),
            last_seen_ms: handle.is_persistent().then(|| handle.heard_ms()),
        };
        if let Some(will) = retained_will.filter(|_| detach.close_kind == CloseKind::Unclean) {
            will.make_due();
        }
        sessions
            .cluster
            .sessions
            .detach_with(detach, closed.map(|it| *it));
    }
    // This must follow the detach: a node that takes over from now on gets the session's progress from there.
    sessions.registry.leave(client, handle);
}
