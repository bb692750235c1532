//! Handles the events in the connection's mailbox: the results of work that ran outside the connection task.
//!
//! Most events become an answer to one of the session's tickets. For a PUBLISH, `crate::publish` decides the answer, and the session then sends
//! PUBACK or PUBREC.

use std::time::Instant;

use magpie_audit::What;
use magpie_cluster::Submitted;
use magpie_codec::ReasonCode;
use magpie_failpoint::fail_point;
use magpie_inbox::{self as inbox, Gap, QueueLock};
use magpie_session::{Answer, Eviction, Subscription, Ticket};
use magpie_state::PartitionId;
use tokio::sync::oneshot;

use super::Driver;
use crate::auth::credentials::explain;
use crate::mailbox::{MailboxEvent, Resumed};
use crate::subscribe::{Authorized, Next};
use crate::{clock, publish, unavailable};

impl Driver {
    /// Handles one event, and executes the session's resulting outputs.
    pub(super) fn handle_event(&mut self, event: MailboxEvent, now: Instant) {
        match event {
            MailboxEvent::Published {
                partition,
                tickets,
                submitted,
            } => self.submitted(partition, tickets, &submitted, now),
            MailboxEvent::Forwarded { tickets, outcome } => {
                for ticket in tickets {
                    self.published(ticket, publish::ack_for_forward(outcome), now);
                }
            }
            MailboxEvent::Attached { ticket, result } => {
                fail_point!("answer.attached", self.handle.about());
                self.attached(ticket, result, now);
            }
            MailboxEvent::Authenticated { result: Ok(_), .. } if self.has_given_up(now) => {
                self.session.handle_disconnected(now);
            }
            MailboxEvent::Authenticated { ticket, result } => {
                let result = result.map(|identity| *identity);
                let result = result.map_err(|it| explain(it, &self.node.access, &self.handle.peer));
                self.authenticated(ticket, result, None, now);
            }
            MailboxEvent::Finish(reply_to) => {
                self.waiters.get_or_insert_default().newer.push(reply_to)
            }
            MailboxEvent::TakeoverFollows(reply_to) => self.prepare_takeover(reply_to, now),
            MailboxEvent::ChangeSubscription(change) => {
                let (change, reply_to) = *change;
                let changes = &mut self.waiters.get_or_insert_default().changes;
                if self.append.is_some() {
                    changes.begin(&mut self.session, change, reply_to, now);
                } else {
                    changes.early.push((change, reply_to));
                }
            }
            MailboxEvent::Memberships(update) => {
                let changes = &mut self.waiters.get_or_insert_default().changes;
                changes.queue_memberships(update);
                self.update_memberships(now);
            }
            MailboxEvent::StartsStored => {
                if let Some(persistent) = &mut self.persistent {
                    persistent.unstored_starts -= 1;
                }
            }
            MailboxEvent::ChatNotice(notice) => {
                if let Some(mut memberships) = self.memberships() {
                    memberships.send_marker_notice(&notice);
                }
            }
            MailboxEvent::RulesChanged => {
                self.check_subscriptions(now);
                self.check_watches();
            }
            MailboxEvent::Watched { number, watched } => {
                self.subscribing.watched(number, watched);
                self.advance_subscribing(now);
            }
            MailboxEvent::Settled(settled) => {
                let context = self
                    .node
                    .subscribe_context(&self.handle, self.persistent.as_deref());
                let next = self.subscribing.settled(context, &mut self.inbox, *settled);
                if let Some(next) = next {
                    self.subscribed(next, now);
                }
                self.advance_subscribing(now);
            }
            MailboxEvent::Resumed(resumed) => self.resumed(&resumed),
            MailboxEvent::Stalled => self.pause_shares(),
            MailboxEvent::Read(answer) => self.take_read(*answer, now),
            MailboxEvent::Replayed(read) => self.take_replayed(*read),
            MailboxEvent::Stored {
                tickets,
                answer,
                is_stored,
            } => match is_stored {
                Ok(()) => {
                    fail_point!("answer.stored", self.handle.about());
                    for ticket in tickets {
                        self.session.handle_answer(ticket, answer.into(), now);
                    }
                }
                Err(Eviction::Busy) => {
                    unavailable::close(self.session_outage(), &mut self.session, now)
                }
                Err(why) => self.session.handle_close(why, now),
            },
            MailboxEvent::Released { ticket, result } => match result {
                Ok(()) => {
                    fail_point!("answer.released", self.handle.about());
                    self.session.handle_answer(ticket, Answer::Released, now);
                }
                Err(outage) => unavailable::close(outage, &mut self.session, now),
            },
        }
        self.drain(now);
    }

    /// Answers the messages of a submission, whose ordinals are those of their `tickets`.
    fn submitted(
        &mut self,
        partition: PartitionId,
        tickets: Vec<Ticket>,
        submitted: &Submitted,
        now: Instant,
    ) {
        fail_point!("answer.published", self.handle.about());
        if matches!(submitted, Submitted::Unavailable(_))
            && !self.session.version().has_properties()
            && let Some(publisher) = self.ensure_publisher()
        {
            // The client will send these messages again, so no later one may overtake them.
            publisher.hold_back();
        }
        for (ordinal, ticket) in (0..).zip(tickets) {
            match publish::ack_for_submission(submitted, partition, ordinal) {
                Some(answer) => self.published(ticket, answer, now),
                None => self.session.handle_close(Eviction::TakenOver, now),
            }
        }
    }

    /// Delays the client's next attach by keeping `reply_to`, if that attach would publish the will
    /// wrongly or too early.
    fn prepare_takeover(&mut self, mut reply_to: oneshot::Sender<()>, now: Instant) {
        let is_reading = self.submitting.is_none()
            && self.out.can_write(&self.node)
            && self.session.wants_packets()
            && self.may_take(now);
        if !is_reading && self.input.has_disconnected(&mut self.socket, &self.session) {
            // The takeover would publish the will, so it waits for the detach.
            self.waiters.get_or_insert_default().newer.push(reply_to);
            self.session.handle_close(Eviction::TakenOver, now);
        } else if let Some(publisher) = &self.publisher
            && let Some(settling) = publisher.settle_qos0(&self.node.cluster)
        {
            // The takeover publishes the will, which must be stored after the copies.
            crate::task::spawn(async move {
                futures::future::select(settling, Box::pin(reply_to.closed())).await;
            });
        }
    }

    /// The partition of the client's persistent session, if it is unavailable.
    fn session_outage(&self) -> Option<PartitionId> {
        let cluster = &self.node.cluster;
        let partition = cluster.session_partition(&self.persistent.as_ref()?.client);
        cluster.outages.contains(partition).then_some(partition)
    }

    fn published(&mut self, ticket: Ticket, answer: Answer, now: Instant) {
        let Some(publisher) = self.ensure_publisher() else {
            return;
        };
        if let Some(answer) = publisher.final_answer(ticket, answer) {
            // A message that needs two confirmations gets here twice if the first one is a failure.
            self.unanswered = self.unanswered.saturating_sub(1);
            self.session.handle_answer(ticket, answer, now);
            if self.unanswered == 0 && !self.subscribing.is_idle() {
                self.advance_subscribing(now);
            }
        }
    }

    fn resumed(&self, resumed: &Resumed) {
        let Some(persistent) = &self.persistent else {
            return;
        };
        let Some(session) = self.session.session() else {
            return;
        };
        let context = self.node.subscribe_context(&self.handle, Some(persistent));
        resumed.settle(context, session);
        let mailbox = &self.handle.mailbox;
        mailbox.with_queue(|queue| queue.activate_except(&resumed.offered, &resumed.unavailable));
    }

    pub(super) fn advance_subscribing(&mut self, now: Instant) {
        loop {
            self.update_memberships(now);
            let context = self
                .node
                .subscribe_context(&self.handle, self.persistent.as_deref());
            let session = self.session.session();
            let permissions = &mut self.permissions;
            let access = &self.node.access;
            let authorize = |it: &Subscription| {
                let Some(permissions) = permissions else {
                    return Some(Authorized::default());
                };
                let mut history = Vec::new();
                if it.from.is_some() {
                    let partitions = context.cluster.partitions_of(&it.filter).into_iter();
                    history.extend(
                        partitions.map(|of| permissions.replay_windows(access, &it.filter, of)),
                    );
                }
                if history.iter().any(Vec::is_empty) {
                    let why = "no rule allows reading its history";
                    let filter = Some(it.filter.as_str());
                    access.refused(What::Subscribe, why, context.handle, filter);
                    return None;
                }
                let basis = permissions.basis_at_insertion(access, &it.filter, it.options.qos)?;
                Some(Authorized { basis, history })
            };
            match self
                .subscribing
                .next(context, &mut self.inbox, session, authorize)
            {
                Some(next) => self.subscribed(next, now),
                None => return,
            }
        }
    }

    fn take_read(&mut self, answer: inbox::ReadResult, now: Instant) {
        if let inbox::ReadResult::Retained(read) = &answer {
            self.confirmations.note_read(&self.node.cluster, read);
        }
        let (Some(client), Some(session)) = (self.handle.client(), self.session.session()) else {
            return;
        };
        let inbox = &mut self.inbox;
        let mailbox = &*self.handle.mailbox;
        match inbox.handle_read(
            mailbox,
            answer,
            client,
            session,
            clock::now(&self.node.cluster.clock),
        ) {
            Ok(removed) => removed.into_iter().for_each(|it| self.node.shares.done(it)),
            Err(Gap) => {
                self.node.metrics.mailbox_overflows.increment(1);
                self.session.handle_close(Eviction::QuotaExceeded, now);
            }
        }
        self.settle_retained();
    }

    fn subscribed(&mut self, next: Next, now: Instant) {
        match next {
            Next::Answers(answers, _)
                if !self.session.version().has_properties()
                    && answers.iter().any(|(_, it)| is_failed_unsubscribe(it)) =>
            {
                // Before MQTT 5, UNSUBACK cannot report a failure. The subscription of a topic membership stays without notice.
                self.session.handle_close(Eviction::Busy, now);
            }
            // CONNACK waits for the subscriptions that come with the client's credentials.
            Next::Answers(..) if self.has_given_up(now) => self.session.handle_disconnected(now),
            Next::Answers(answers, retained) => {
                for (ticket, mut answer) in answers {
                    if is_failed_unsubscribe(&answer) {
                        answer = unavailable::explain(answer, self.session_outage());
                    }
                    self.session.handle_answer(ticket, answer, now);
                }
                self.confirmations.note_read(&self.node.cluster, &retained);
                self.inbox.handle_retained(&*self.handle.mailbox, retained);
                self.settle_retained();
                self.check_subscribed(now);
            }
            Next::Publish(outgoing) => {
                if let Some(mut publishing) = self.publishing() {
                    publishing.publish_held(outgoing, now);
                }
                self.settle_retained();
            }
            Next::Noted => {}
            Next::TakenOver => self.session.handle_close(Eviction::TakenOver, now),
            Next::Unknown => unavailable::close(self.session_outage(), &mut self.session, now),
        }
    }
}

fn is_failed_unsubscribe(answer: &Answer) -> bool {
    let is_failure = |it: &ReasonCode| it.is_error() && *it != ReasonCode::NotAuthorized;
    matches!(answer, Answer::Unsubscribed(reasons) if reasons.iter().any(is_failure))
}
