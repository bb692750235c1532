//! Permissions: what ACL rules, tokens and memberships withhold, and when.

use std::collections::BTreeMap;

use super::facts::group_of;
use super::{Found, matches};
use crate::plan::{GROUPS, Right, USERS};
use crate::record::{At, HistoryRead, Message, Record, Session, Source, Span, Timeline, Withheld};

fn withholds(withheld: &Withheld, filter: &str, right: Right) -> bool {
    withheld
        .iter()
        .any(|it| it.1 == right && matches(filter, &it.0))
}

impl Record {
    fn sources(&self, device: usize) -> impl Iterator<Item = (&Source, &Timeline<Withheld>)> {
        self.access.iter().filter(move |(source, _)| match source {
            Source::Rule(user, ..) | Source::Membership(user, _) => {
                self.plan.user(device) == Some(*user)
            }
            Source::Token(own) => *own == device,
        })
    }

    /// For each source that `is` so at some time up to `at`, the last moment at which it may be.
    fn possible_until(
        &self,
        device: usize,
        at: At,
        is: impl Fn(&Withheld) -> bool,
    ) -> impl Iterator<Item = (&Source, Option<At>)> {
        self.sources(device).map(move |(source, timeline)| {
            let until = timeline.possible_until(at, &is);
            // Other nodes learn of a rule after its answer.
            let is_late = matches!(source, Source::Rule(..));
            (
                source,
                until.map(|it| if is_late { self.in_effect(it) } else { it }),
            )
        })
    }

    /// The last moments at which a membership, and at which a rule or a token, may keep a device from subscribing to `filter`.
    pub(super) fn barred_until(&self, device: usize, filter: &str) -> (Option<At>, Option<At>) {
        let last = |is_membership| {
            let all = self.possible_until(device, At::NEVER, |it| {
                withholds(it, filter, Right::Subscribe)
            });
            all.filter(|it| matches!(it.0, Source::Membership(..)) == is_membership)
                .filter_map(|it| it.1)
                .max()
        };
        (last(true), last(false))
    }

    /// Whether the right may be missing for a part of `filter`, at some time in `span`.
    pub(super) fn may_be_withheld(
        &self,
        device: usize,
        filter: &str,
        right: Right,
        span: Span,
    ) -> bool {
        let mut all = self.possible_until(device, span.answered, |it| withholds(it, filter, right));
        all.any(|it| it.1 >= Some(span.sent))
    }

    /// The moment since which the right is certainly missing, without a break until `at`; otherwise `NEVER`.
    pub(super) fn withheld_since(&self, device: usize, topic: &str, right: Right, at: At) -> At {
        let all = self.possible_until(device, at, |it| !withholds(it, topic, right));
        let since = all.map(|it| it.1.unwrap_or(At::START));
        since.filter(|it| *it < at).min().unwrap_or(At::NEVER)
    }

    /// As [`withheld_since`](Self::withheld_since), without the device's token.
    pub(super) fn withheld_by_cluster_since(
        &self,
        device: usize,
        topic: &str,
        right: Right,
        at: At,
    ) -> At {
        let all = self
            .possible_until(device, at, |it| !withholds(it, topic, right))
            .filter(|it| !matches!(it.0, Source::Token(_)));
        all.map(|it| it.1.unwrap_or(At::START))
            .filter(|it| *it < at)
            .min()
            .unwrap_or(At::NEVER)
    }

    fn membership(&self, device: usize, topic: &str) -> Option<&Timeline<Withheld>> {
        self.access.get(&Source::Membership(
            self.plan.user(device)?,
            group_of(topic)?,
        ))
    }

    /// Whether the device's user may have been in the message's group when it was published.
    pub(super) fn may_be_member(&self, device: usize, message: &Message) -> bool {
        self.membership(device, &message.topic).is_some_and(|it| {
            let is_member = |it: &Withheld| !withholds(it, &message.topic, Right::Subscribe);
            it.possible_until(message.settled(), is_member) >= Some(message.span.sent)
        })
    }

    /// Whether a device may have received a message without reading history, by `at`.
    pub(super) fn may_be_queued(&self, session: &Session, message: &Message, at: At) -> bool {
        let since = self.withheld_since(
            session.device,
            &message.topic,
            Right::Subscribe,
            message.settled().min(at),
        );
        // A change of a membership resumes its subscription, because an offline client's next token is unknown.
        let is_resumed = self.membership(session.device, &message.topic).is_some_and(|it| {
    let by_rule = self.sources(session.device).any(|it| matches!(it.0, Source::Rule(_, topic, Right::Subscribe) if *topic == message.topic));
    !by_rule && it.changes_between(since, message.settled()) && self.may_be_member(session.device, message)
});
        self.may_be_subscribed(session, message) && (message.span.sent < since || is_resumed)
    }

    /// The right that a device needs to read a message from history.
    fn right_to_read(&self, device: usize, message: &Message) -> Right {
        match self.may_be_member(device, message) {
            true => Right::History,
            false => Right::EarlierHistory,
        }
    }
}

pub(super) fn is_enforced(record: &Record, session: &Session, found: &mut Found) {
    let (device, mut late) = (session.device, BTreeMap::new());
    for delivery in &session.deliveries {
        let message = record.message(delivery.message);
        let since = |device, right, at| record.withheld_since(device, &message.topic, right, at);
        let published = message.settled().min(delivery.at);
        if message
            .publisher
            .is_some_and(|it| since(it.0, Right::Publish, published) < message.span.sent)
        {
            found.delivery("a denied message is not published", session, delivery);
        }
        let right = match delivery.retain || record.may_be_queued(session, message, delivery.at) {
            true => Right::Subscribe,
            false => record.right_to_read(device, message),
        };
        let revoked = since(device, right, delivery.at);
        if revoked == At::NEVER {
            continue;
        }
        // Messages that were in flight may still arrive, and may be resent.
        let in_flight = late.entry((delivery.connection, revoked)).or_insert(0);
        *in_flight += usize::from(delivery.qos > 0);
        let is_new_connection = revoked < record.connections[delivery.connection].span.sent;
        if *in_flight > record.plan.window(device) || (is_new_connection && !delivery.dup) {
            found.delivery(
                &format!("a delivery needs the permission {right:?}"),
                session,
                delivery,
            );
        }
    }
}

pub(super) fn covers_the_page(record: &Record, read: &HistoryRead, found: &mut Found) {
    for (device, id) in read
        .messages
        .iter()
        .filter_map(|id| Some((read.device?, *id)))
    {
        let right = record.right_to_read(device, record.message(id));
        if record.withheld_since(device, &read.topic, right, read.span.answered) < read.span.sent {
            let detail = format_args!("device{device} read {id} at {:?}", read.span.answered.time);
            found.add(&format!("a page needs the permission {right:?}"), detail);
        }
    }
}

pub(super) fn refusals_have_a_cause(record: &Record, found: &mut Found) {
    for it in &record.refusals {
        if !record.may_be_withheld(it.device, &it.filter, it.right, it.span) {
            let detail = format_args!(
                "device{}: {:?} of {} at {:?}",
                it.device, it.right, it.filter, it.span.answered.time
            );
            found.add("a permitted request is not refused", detail);
        }
    }
}

pub(super) fn member_lists_are_current(record: &Record, found: &mut Found) {
    for (list, user) in record
        .member_lists
        .iter()
        .flat_map(|it| (0..USERS).map(move |user| (it, user)))
        .filter(|(list, user)| list.only_user.is_none_or(|it| it == *user))
    {
        let (topic, is_listed) = (GROUPS[list.group].0, list.users.contains(&user));
        let agrees = |it: &Withheld| withholds(it, topic, Right::Subscribe) != is_listed;
        let timeline = &record.access[&Source::Membership(user, list.group)];
        if timeline.possible_until(list.span.answered, agrees) < Some(list.span.sent) {
            found.add(
                "a member list has exactly the members",
                format_args!("user{user} in {topic}: listed is {is_listed}"),
            );
        }
    }
}
