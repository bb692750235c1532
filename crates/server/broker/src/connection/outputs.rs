//! Executes the session's outputs: writes packets, and passes requests to authentication, `publish`, `subscribe` and the cluster.
//!
//! The session has already validated the packets. An inbound message is authorized here, and then goes to the `Publisher`.

use std::time::Instant;

use magpie_codec::{Connect, Packet, PacketId, ReasonCode};
use magpie_failpoint::fail_point;
use magpie_inbox::{Done, Inbox, ShareDone};
use magpie_session::{Answer, CloseCause, Note, Outcome, Output, Subscription, Ticket, Token};
use magpie_state::{CloseKind, Record};
use tracing::{debug, trace};

use super::receipts::Step;
use super::{Driver, End};
use crate::auth::reserved_topics::is_request;
use crate::memory::Action;
use crate::metrics::DropCause;
use crate::packet_trace::{From, Head};
use crate::publish::{Outgoing, Purpose};
use crate::sessions::persistent::Holders;
use crate::task;

impl Driver {
    /// Executes all pending outputs of the session.
    pub(super) fn drain(&mut self, now: Instant) {
        while let Some(output) = self.session.poll_output() {
            self.act(output, now);
        }
    }

    fn act(&mut self, output: Output, now: Instant) {
        match output {
            Output::Send(packet) => self.send(&packet, now),
            Output::Deliver { header, message } => {
                fail_point!("send.publish", self.handle.about());
                self.out
                    .send_message(&self.node, &self.handle, &self.session, &header, &message);
            }
            Output::Authenticate {
                ticket,
                credentials,
            } => self.authenticate(ticket, &credentials, now),
            Output::AuthenticateOn {
                ticket,
                data,
                begins,
            } => self.continue_auth(ticket, data.as_ref(), begins, now),
            Output::Attach { ticket, attach } => self.attach(ticket, *attach, now),
            Output::Publish {
                ticket,
                qos,
                retain,
                packet_id,
                answered_as,
                message,
            } => {
                let outgoing = Outgoing {
                    ticket,
                    qos,
                    retain,
                    packet_id,
                    key: None,
                    message,
                    check: None,
                    original: None,
                    purpose: Purpose::Plain,
                    is_exempt: self
                        .permissions
                        .as_ref()
                        .is_some_and(|it| it.is_history_exempt()),
                };
                self.receive(outgoing, answered_as, now);
            }
            Output::OverLimit {
                ticket,
                qos,
                topic,
                reason,
            } => {
                self.ensure_publisher();
                if let Some(mut publishing) = self.publishing() {
                    publishing.handle_over_limit(ticket, qos, &topic, reason, now);
                }
            }
            Output::Release {
                ticket,
                packet_id,
                known,
            } => self.release(ticket, packet_id, known, now),
            Output::Bind {
                ticket,
                packet_id,
                token,
            } => self.bind(ticket, packet_id, token, now),
            Output::Receipt { token, message } => {
                self.confirmations
                    .note_accepted(&self.node.cluster, &self.handle, token, &message);
            }
            Output::Received {
                ticket,
                packet_id,
                token,
            } => self.step_after_receipt(token, Step::Received(ticket, packet_id)),
            Output::Subscribe {
                ticket,
                subscriptions,
            } => self.subscribe(ticket, subscriptions, now),
            Output::Unsubscribe { ticket, filters } => {
                if let Some(permissions) = &mut self.permissions {
                    permissions.unsubscribed(&filters);
                }
                self.subscribing.unsubscribe(ticket, filters);
            }
            Output::SubscriptionChanged { number, outcome } => {
                if let Some(waiters) = &mut self.waiters {
                    waiters.changes.finish(number, outcome);
                }
            }
            Output::Refusal {
                token,
                reason,
                message,
                expires_at,
            } => {
                self.refuse_shared(token, reason, &message, expires_at);
            }
            Output::Delivered { token, outcome } => self.delivered(token, outcome, now),
            Output::Note(note) => self.count_note(note),
            Output::Close {
                cause,
                will_discarded,
                session_expiry_s,
            } => self.close(cause, will_discarded, session_expiry_s, now),
        }
    }

    fn send(&mut self, packet: &Packet, now: Instant) {
        fail_point!("send", self.handle.about());
        match packet {
            Packet::PubAck(_) | Packet::PubRec(_) => {
                if let Some(publisher) = self.ensure_publisher() {
                    let timer = publisher.timer.get_or_insert_default();
                    timer.handle_acknowledgement();
                }
            }
            Packet::ConnAck(it) if !it.reason.is_error() => {
                debug_assert!(
                    self.append.is_some() && !self.is_accepted,
                    "one successful CONNACK follows the attach"
                );
                self.is_accepted = true;
                if let Some(persistent) = &mut self.persistent {
                    persistent.accept(&self.node.cluster);
                }
                if let Some(opening) = self.opening.take() {
                    opening.accept(&self.node.metrics.connect_duration);
                }
                if self.session.wants_caught_up() {
                    self.confirmations.await_queue(&self.session);
                }
            }
            Packet::SubAck(it) => self.confirmations.note_suback(&mut self.session, it, now),
            _ => {}
        }
        self.out
            .send(&self.node, &self.handle, &self.session, packet);
    }

    /// Takes a message from the client. `answered_as` is the Packet Identifier of its PUBLISH.
    fn receive(&mut self, outgoing: Outgoing, answered_as: Option<PacketId>, now: Instant) {
        debug_assert!(
            self.append.is_some(),
            "a takeover waits for every connection that publishes"
        );
        self.ensure_publisher();
        let traces = &self.node.access.traces;
        if traces.is_on() {
            let head = Head {
                qos: outgoing.qos,
                retain: outgoing.retain,
                dup: false,
                packet_id: answered_as,
            };
            traces.message(&self.handle, From::Client, head, &outgoing.message);
        }
        if is_request(outgoing.message.topic.as_str()) {
            return self.request_history(&outgoing, now);
        }
        if let Some(mut publishing) = self.publishing() {
            publishing.accept(outgoing, now);
        }
    }

    /// A persistent session commits the packet id of a QoS 2 delivery before the message is sent.
    fn bind(&mut self, ticket: Ticket, packet_id: PacketId, token: Token, now: Instant) {
        if let (Some(persistent), Some(session)) = (&mut self.persistent, self.session.session()) {
            let binding = Inbox::binding(packet_id, token)
                .unwrap_or_else(|| persistent.direct_binding(packet_id, session));
            persistent.qos2.bind(ticket, binding);
        } else {
            self.session.handle_answer(ticket, Answer::Bound, now);
        }
    }

    fn subscribe(&mut self, ticket: Ticket, mut subscriptions: Vec<Subscription>, now: Instant) {
        for subscription in &subscriptions {
            self.notices().hint_at_foreign_filter(&subscription.filter);
        }
        let denied = self.permissions.as_mut().map_or_else(Vec::new, |it| {
            it.refuse_filters(&self.node.access, &self.handle, &mut subscriptions)
        });
        if subscriptions.is_empty() {
            let reasons = vec![ReasonCode::NotAuthorized; denied.len()];
            let answer = Answer::Subscribed(reasons);
            return self.session.handle_answer(ticket, answer, now);
        }
        if self.refuses_subscriptions(&subscriptions) {
            self.node.memory.note(Action::RefuseSubscription, 1);
            let count = subscriptions.len() + denied.len();
            let answer = Answer::Subscribed(vec![ReasonCode::QuotaExceeded; count]);
            return self.session.handle_answer(ticket, answer, now);
        }
        self.subscribing.subscribe(ticket, subscriptions, denied);
    }

    fn delivered(&mut self, token: Token, outcome: Outcome, now: Instant) {
        match outcome {
            Outcome::Acknowledged | Outcome::Refused(_) => {
                if let Some(persistent) = &mut self.persistent {
                    persistent.handle_acknowledgement(&self.node.cluster);
                }
                self.ack_window.handle_acknowledged(now)
            }
            // It never crossed the link.
            Outcome::Expired | Outcome::TooLarge => _ = self.ack_window.forget_one(),
        }
        // `refuse_shared` has completed a refused message of a share group.
        if !matches!(outcome, Outcome::Refused(_)) || token.join_id == 0 {
            self.step_after_receipt(token, Step::Done(token));
        }
        match outcome {
            Outcome::Acknowledged => {}
            Outcome::Refused(reason) => debug!(?reason, "the client refused a message"),
            Outcome::TooLarge => self.node.metrics.dropped.count(DropCause::TooLarge, 1),
            Outcome::Expired => self.node.metrics.dropped.count(DropCause::Expired, 1),
        }
    }

    /// Records how the connection ends. The task leaves its loop after this round.
    fn close(
        &mut self,
        cause: CloseCause,
        will_discarded: bool,
        session_expiry_s: u32,
        now: Instant,
    ) {
        self.history = None;
        // Otherwise `end` waits for the verdicts.
        if !self.subscribing.has_checks()
            && let Some(mut publishing) = self.publishing()
        {
            for outgoing in publishing.subscribing.take_held() {
                publishing.publish_held(outgoing, now);
            }
        }
        let access = &self.node.access;
        let permissions = self.permissions.as_mut();
        let forbids_will = permissions.is_some_and(|permissions| permissions.forbids_will(access));
        self.end = Some(Box::new(End {
            cause,
            close_kind: if !self.is_accepted {
                // The pending Will Message of the previous connection stays pending.
                CloseKind::Unused
            } else if forbids_will {
                CloseKind::Clean
            } else {
                CloseKind::Unclean
            },
            has_left: self.is_accepted && will_discarded,
            session_expiry_s: self.is_accepted.then_some(session_expiry_s),
        }));
    }

    /// Records what the task needs of a CONNECT.
    pub(super) fn note_connect(&mut self, connect: &Connect) {
        self.keep_alive_s = connect.keep_alive_s;
        // A client that states a Receive Maximum has chosen its window.
        let stated = connect
            .properties
            .as_ref()
            .and_then(|it| it.receive_maximum);
        let has_chosen = stated.is_some_and(|it| it.get() < u16::MAX);
        if has_chosen || !self.node.config.session.adaptive_inflight {
            self.ack_window.disable();
        }
    }

    fn release(&mut self, ticket: Ticket, packet_id: PacketId, known: bool, now: Instant) {
        if !known {
            // No counted PUBLISH precedes this PUBREL.
            self.rate.count_request(&self.node, 0, now);
        }
        self.ensure_publisher();
        let (Some(publisher), Some(persistent)) = (&mut self.publisher, &self.persistent) else {
            return self.session.handle_answer(ticket, Answer::Released, now);
        };
        let holders = match (publisher.take_unreleased(packet_id), known) {
            (None, false) => Holders::Any,
            (own, _) => match (own, publisher.inherited(packet_id)) {
                // The message was of the direct class, so no partition holds its packet id.
                (None, None) => return self.session.handle_answer(ticket, Answer::Released, now),
                (own, inherited) => Holders::Known { own, inherited },
            },
        };
        let cluster = &self.node.cluster;
        let handle = &self.handle;
        task::spawn(persistent.release(cluster, handle, ticket, packet_id, holders));
    }

    pub(super) fn finish_delivery(&mut self, token: Token) {
        let shares = &self.node.shares;
        match self.inbox.handle_done(&*self.handle.mailbox, token) {
            None => {}
            Some(Done::Shared(ShareDone::Unbound(id))) => shares.done(id),
            Some(Done::Shared(ShareDone::Bound(id))) => shares.done_bound(&self.handle, id),
            Some(Done::Retained) => self.settle_retained(),
        }
    }

    /// Once all retained messages of a subscription are delivered, commits that fact to the session's partition.
    pub(super) fn settle_retained(&mut self) {
        let is_idle = self.end.is_none() && self.subscribing.is_idle();
        let Some(session) = self.session.session().filter(|_| is_idle) else {
            return;
        };
        let mut subscriptions = self.inbox.poll_retained_done(session);
        if let Some(permissions) = &mut self.permissions {
            permissions.set_bases(&self.node.access, &mut subscriptions);
        }
        if let (Some(persistent), false) = (&self.persistent, subscriptions.is_empty()) {
            let record = Record::Subscribe {
                client: persistent.client.clone(),
                epoch: persistent.epoch,
                subscriptions,
            };
            let context = self.node.subscribe_context(&self.handle, Some(persistent));
            self.subscribing.note(context, record);
        }
    }

    fn count_note(&self, note: Note) {
        match note {
            Note::RetainIgnored | Note::WillRetainIgnored => self.node.note_retain_ignored(),
            Note::SubscriptionRefused(reason) => self.notices().refused_subscription(reason),
            Note::QueueWithNoLocal => self.notices().hint_at_subscription(
                "$queue/ joins no share group with No Local or for a bridge, and matches only literal topics",
            ),
            Note::QueueFromCredentials => self.notices().hint_at_subscription(
                "$queue/ in the client's credentials joins no share group, and matches only literal topics: the client must subscribe itself",
            ),
            Note::UnknownOrder => self.notices().hint_at_subscription(
                "magpie-order is not understood, and is ignored: use the property magpie-order=topic, or end the group name with ;magpie-order=topic",
            ),
            Note::QoS0TooLarge => self.node.metrics.dropped.count(DropCause::TooLarge, 1),
            Note::QoS0Expired => self.node.metrics.dropped.count(DropCause::Expired, 1),
            Note::UnknownPacketId => trace!("acknowledgement of an unknown packet id"),
        }
    }
}
