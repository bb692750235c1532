//! What several checks derive from the record.

use super::matches;
use crate::plan::{GROUPS, PAUSE_MAX, Right};
use crate::record::{
    At, Connection, Delivery, Erased, Kind, Message, MessageId, Record, Session, Span,
    Subscription, Trouble, Verdicts,
};

/// The second after which a closed CONNECT counts as abandoned, and one more for the network.
const OVERDUE_S: u32 = 2;

pub(super) fn group_of(topic: &str) -> Option<usize> {
    GROUPS.iter().position(|it| it.0 == topic)
}

impl Record {
    /// How long a healthy cluster may take for what it does in the background.
    pub(super) fn slack_s(&self) -> u32 {
        3 + self.plan.round_trip_ms().div_ceil(100) as u32
    }

    /// How long after its end a fault may keep a node from reading a packet, or from answering.
    fn recovery_s(&self) -> u32 {
        match self.plan.settings.contains_key(PAUSE_MAX.0) {
            true => 30,
            false => 15,
        }
    }

    pub(super) fn all_messages(&self) -> impl Iterator<Item = (MessageId, &Message)> + Clone {
        (0..).map(MessageId).zip(&self.messages)
    }

    /// The acknowledged messages of the replicated class that can neither be erased nor have expired by `until`.
    pub(super) fn stored(
        &self,
        filter: &str,
        until: At,
    ) -> impl Iterator<Item = (MessageId, &Message)> {
        self.all_messages().filter(move |(id, it)| {
            it.span.is_answered()
                && it.is_replicated()
                && !self.may_be_destroyed(it, until)
                && matches(filter, &it.topic)
                && !self.may_be_erased(*id, until)
                && !self.may_be_dropped(it)
        })
    }

    /// Those that no jump of the clocks can have hidden from a reader either.
    pub(super) fn accepted(
        &self,
        filter: &str,
        until: At,
    ) -> impl Iterator<Item = (MessageId, &Message)> {
        self.stored(filter, until)
            .filter(move |it| !self.may_have_expired(it.1, until))
    }

    /// Those that no restore can have lost either.
    pub(super) fn promised(
        &self,
        filter: &str,
        until: At,
    ) -> impl Iterator<Item = (MessageId, &Message)> {
        self.accepted(filter, until)
            .filter(|it| !self.may_be_undone(it.1.span))
    }

    /// Whether it may have been denied, and its publisher could not be told.
    pub(super) fn may_be_dropped(&self, message: &Message) -> bool {
        message.publisher.is_some_and(|(device, _)| {
            let Verdicts { denied, failed, .. } = message.verdicts;
            let is_denied = denied > 0
                || self.may_be_withheld(device, &message.topic, Right::Publish, message.span);
            (is_denied && !self.plan.profile(device).is_v5)
                || (message.qos == 0 && (is_denied || failed > 0))
        })
    }

    /// The erasures of the message that this one edits. They cover it whether they come before or after it.
    fn erasures_of_original(&self, id: MessageId) -> impl Iterator<Item = Span> {
        let edit = self.message(id).amendment.as_ref().filter(|it| !it.deletes);
        let erased = edit.map(|it| Erased::Message(it.original));
        self.erasures
            .iter()
            .filter(move |it| Some(&it.0) == erased.as_ref())
            .map(|it| it.1)
    }

    fn erasures_of(&self, id: MessageId) -> impl Iterator<Item = Span> {
        let message = self.message(id);
        let covering = self.erasures.iter().filter(move |it| match &it.0 {
            Erased::Topic(topic) => *topic == message.topic,
            Erased::Message(erased) => *erased == id,
            Erased::User(user) => Some(*user) == message.user,
        });
        covering.map(|it| it.1)
    }

    pub(super) fn may_be_erased(&self, id: MessageId, until: At) -> bool {
        self.erasures_of(id)
            .any(|it| it.sent < until && !it.precedes(self.message(id).span))
            || self.erasures_of_original(id).any(|it| it.sent < until)
    }

    /// Whether the limit on its queue has cost the auditor messages, so that it may have missed a will or an event.
    pub(super) fn has_audit_gap(&self) -> bool {
        let mut sessions = self.sessions.iter();
        sessions.any(|it| it.device == self.plan.auditor() && it.lost > 0)
    }

    /// From when on the message is certainly erased.
    pub(super) fn erased(&self, id: MessageId) -> At {
        let message = self.message(id);
        // An erasure covers a message that is still waiting, too.
        let scheduled = message
            .schedule
            .as_ref()
            .filter(|_| message.copies_max == 1);
        let settled = scheduled
            .map_or(At::NEVER, |it| it.acknowledged)
            .min(message.settled());
        let covering = self
            .erasures_of(id)
            .filter(|it| settled < it.sent)
            .chain(self.erasures_of_original(id))
            .filter(|it| !self.may_be_undone(*it));
        covering.map(|it| it.answered).min().unwrap_or(At::NEVER)
    }

    pub(super) fn node_faults(&self) -> impl Iterator<Item = &Span> {
        self.faults
            .iter()
            .filter(|it| it.0 != Trouble::Outside)
            .map(|it| &it.1)
    }

    /// Whether the device sent its CONNECT and gave up while the node was frozen. Another fault
    /// could have thawed or replaced the node's process.
    pub(super) fn is_abandoned_unread(&self, connection: &Connection) -> bool {
        let mut faults = self.faults.iter().filter(|(trouble, it)| {
            *trouble != Trouble::Outside
                && it.sent < connection.ended.plus_s(OVERDUE_S)
                && connection.span.sent < it.answered.plus_s(self.recovery_s())
        });
        let (Some((trouble, freeze)), None) = (faults.next(), faults.next()) else {
            return false;
        };
        *trouble == Trouble::Frozen(connection.node)
            && freeze.sent < connection.span.sent
            && connection.ended.plus_s(OVERDUE_S) < freeze.answered
    }

    /// Whether a fault or a revocation may have affected what began between these moments.
    pub(super) fn is_disturbed(&self, from: At, until: At) -> bool {
        self.node_faults().chain(&self.revocations).any(|it| {
            it.sent < until.plus_s(self.slack_s()) && from < it.answered.plus_s(self.recovery_s())
        })
    }

    /// When something that the cluster begins in the background at this moment is certainly done.
    pub(super) fn in_effect(&self, at: At) -> At {
        // Faults are in the order of their beginnings.
        self.node_faults()
            .fold(at.plus_s(self.slack_s()), |done, fault| {
                match fault.sent < done {
                    true => done.max(fault.answered.plus_s(self.recovery_s())),
                    false => done,
                }
            })
    }

    pub(super) fn connections_of(
        &self,
        device: usize,
    ) -> impl DoubleEndedIterator<Item = &Connection> + Clone {
        self.connections
            .iter()
            .filter(move |it| it.device == device)
    }

    /// Whether a subscription or a membership may have made the session receive a message when it was published.
    pub(super) fn may_be_subscribed(&self, session: &Session, message: &Message) -> bool {
        let covers = |it: &Subscription| {
            (it.kind == Kind::Shared || it.span.sent < message.settled())
                && message.span.sent < it.unsubscribed.answered
        };
        session.matching(&message.topic).any(covers) || self.may_be_member(session.device, message)
    }
}

impl Session {
    pub(super) fn matching(&self, topic: &str) -> impl Iterator<Item = &Subscription> {
        self.subscriptions
            .iter()
            .filter(move |it| matches(&it.filter, topic))
    }

    /// The deliveries that are in one sequence with the others of their topic. A share group reassigns messages, and a replay repeats those
    /// that another subscription or a membership has brought.
    pub(super) fn in_sequence(&self) -> impl Iterator<Item = &Delivery> {
        self.deliveries.iter().filter(|delivery| {
            let kinds: Vec<_> = self.matching(&delivery.topic).map(|it| it.kind).collect();
            let is_one_replay =
                matches!(kinds[..], [Kind::Replay(_)]) && group_of(&delivery.topic).is_none();
            !delivery.retain && (is_one_replay || kinds.iter().all(|it| *it == Kind::Plain))
        })
    }
}
