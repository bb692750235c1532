//! Delivers the retained messages of new subscriptions. They are read in parts, as fast as the client accepts them.
//!
//! The Retain Handling of a stored subscription records whether retained messages are *pending*: it is [`RetainHandling::Send`] from the SUBSCRIBE
//! until all are acknowledged, and then [`RetainHandling::DoNotSend`]. If the connection breaks in between, the next one reads them again, except
//! those that the session has stored as sent or done. [`RetainHandling::SendIfNew`] replaces `Send` if the subscription began without a connection,
//! because the HTTP API created it or its suspension ended. Such a subscription also receives the QoS 0 messages.
//!
//! The session stores one start for each subscription, and does not tell the copies of a message
//! apart. So after a break between the copies for several subscriptions, only one may arrive. After
//! a repeated SUBSCRIBE, a message that was published since the first one may arrive only as an
//! ordinary message. Nothing is resent if the client unsubscribes and its node dies right
//! afterwards. After a takeover, the client may receive a PUBREL for a completed message.

use std::collections::{HashSet, VecDeque};
use std::mem;
use std::sync::Arc;

use magpie_codec::{QoS, RetainHandling, TopicFilter};
use magpie_session::{Delivery, Session};
use magpie_state::StoredSubscription;
use magpie_state::partition::StoredSession;

use crate::origin::Origin;
use crate::retained_read::{RetainedRead, Scan};
use crate::subscriptions::has_lanes;
use crate::weight::Weight;

/// The most acknowledged messages to remember. The next connection may redeliver the others.
const DONE_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct PendingRetained {
    /// The unfinished scans. There is at most one per filter, so the limit on subscriptions bounds them.
    scans: VecDeque<Scan>,
    is_reading: bool,
    /// Messages that were read, and not yet passed to the session.
    ready: VecDeque<Delivery>,
    /// The weight of `ready`.
    pub(crate) ready_bytes: usize,
    /// The number of QoS 1 and 2 messages that were read and are not acknowledged.
    open: usize,
    done: Vec<Origin>,
    pending: HashSet<TopicFilter>,
}

impl PendingRetained {
    /// Resumes after an earlier connection. `open` messages are resent under their packet ids, so they are not read again; nor are those in `done` or
    /// `sent`.
    pub(crate) fn restore(
        stored: &StoredSession,
        sent: HashSet<Origin>,
        done: Vec<Origin>,
        open: usize,
    ) -> Option<Box<Self>> {
        let sent = Arc::new(sent);
        let scans = pending_in(stored).map(|it| Scan::restore(it, &stored.cursors, &sent));
        let retained = Self {
            scans: scans.collect(),
            pending: pending_in(stored).map(|it| it.filter.clone()).collect(),
            open,
            done,
            ..Self::default()
        };
        (!retained.are_delivered()).then(|| Box::new(retained))
    }

    /// Takes the first read of a SUBSCRIBE.
    pub(crate) fn add(&mut self, read: RetainedRead) {
        if !read.scans.is_empty() {
            // The new subscription may match any of them again.
            self.done.clear();
        }
        self.pending.extend(read.pending);
        self.make_ready(read.deliveries);
        self.append(read.scans);
    }

    /// The next read, once the client has taken all messages of the previous one. The caller must return it through [`take`](Self::take).
    pub(crate) fn next_read(&mut self, session: &Session) -> Option<RetainedRead> {
        if self.is_reading || !self.ready.is_empty() {
            return None;
        }
        let is_subscribed = |scan: &Scan| session.subscription(&scan.filter).is_some();
        self.scans.retain(is_subscribed);
        self.is_reading = !self.scans.is_empty();
        let scans = mem::take(&mut self.scans);
        self.is_reading.then(|| RetainedRead::of(scans))
    }

    pub(crate) fn take(&mut self, read: RetainedRead) {
        self.is_reading = false;
        self.make_ready(read.deliveries);
        let newer = mem::replace(&mut self.scans, read.scans);
        self.append(newer);
    }

    /// A filter that is subscribed to again restarts its scan.
    fn append(&mut self, newer: VecDeque<Scan>) {
        let again: HashSet<_> = newer.iter().map(|scan| &scan.filter).collect();
        self.scans.retain(|older| !again.contains(&older.filter));
        self.scans.extend(newer);
    }

    fn make_ready(&mut self, deliveries: Vec<Delivery>) {
        let is_open = |delivery: &&Delivery| delivery.qos > QoS::AtMostOnce;
        self.open += deliveries.iter().filter(is_open).count();
        if !self.done.is_empty() {
            let again: HashSet<Origin> = deliveries.iter().map(|it| it.token.into()).collect();
            self.done.retain(|done| !again.contains(done));
        }
        self.ready_bytes += deliveries
            .iter()
            .map(|it| Weight::of(it).bytes)
            .sum::<usize>();
        self.ready.extend(deliveries);
    }

    /// Whether other messages have to wait.
    pub(crate) fn has_priority(&self) -> bool {
        !self.ready.is_empty() || !self.scans.is_empty() || self.is_reading
    }

    pub(crate) fn next_if(&mut self, accepts: impl FnOnce(QoS) -> bool) -> Option<Delivery> {
        let next = self.ready.pop_front_if(|next| accepts(next.qos))?;
        self.ready_bytes -= Weight::of(&next).bytes;
        Some(next)
    }

    /// Records that a retained message was acknowledged or has expired.
    pub(crate) fn finish(&mut self, copy: Origin) {
        self.open = self.open.saturating_sub(1);
        if !self.pending.is_empty() && self.done.len() < DONE_MAX {
            self.done.push(copy);
        }
    }

    pub(crate) const fn pending(&self) -> &HashSet<TopicFilter> {
        &self.pending
    }

    /// The messages that the next connection need not send.
    pub(crate) fn done(&self) -> impl Iterator<Item = Origin> {
        // A message for two subscriptions has two copies, and the second may be unsent. At QoS 1 both are resent; at QoS 2 the first must not be.
        let ready = self.ready.iter().filter(|it| it.qos == QoS::AtLeastOnce);
        let ready: HashSet<Origin> = ready.map(|it| it.token.into()).collect();
        let done = self.done.iter().copied();
        done.filter(move |origin| !ready.contains(origin))
    }

    pub(crate) fn are_delivered(&self) -> bool {
        !self.has_priority() && self.open == 0
    }

    /// The subscriptions to store once their retained messages are delivered.
    pub(crate) fn to_store(&self, session: &Session) -> Vec<StoredSubscription> {
        let stored = self.pending.iter().filter_map(|filter| {
            let mut state = *session.subscription(filter)?;
            state.options.retain_handling = RetainHandling::DoNotSend;
            has_lanes(filter, state.options.qos).then(|| StoredSubscription {
                filter: filter.clone(),
                options: state.options,
                id: state.id,
                // The partition keeps the stored start.
                since: Vec::new(),
                basis: magpie_state::Basis::Own,
            })
        });
        stored.collect()
    }
}

/// The subscriptions of a stored session whose retained messages are pending.
pub(crate) fn pending_in(stored: &StoredSession) -> impl Iterator<Item = &StoredSubscription> {
    stored.subscriptions.iter().filter(|it| {
        has_lanes(&it.filter, it.options.qos)
            && it.options.retain_handling != RetainHandling::DoNotSend
    })
}
