//! The messages that a session must receive, unless it gets a notice of a gap or counts and reports them as lost.

use std::collections::BTreeMap;

use super::{Found, losses};
use crate::plan::{GROUPS, Right, Rule};
use crate::record::{At, Kind, Message, MessageId, Record, Session, Source, Span, Subscription};
use crate::story::count;

/// A changed subscription keeps its queued messages for this many changes.
const CHANGES_MAX: usize = 8;

pub(super) fn are_delivered(record: &Record, session: &Session, found: &mut Found) {
    let (mut in_history, mut in_queue) = (Vec::new(), queued(record, session));
    for (index, it) in session.subscriptions.iter().enumerate() {
        for id in replayed(record, session, index) {
            let published = record.message(id).span;
            match published.answered < it.span.sent {
                true => in_history.push((id, it.filter.as_str())),
                // As for any subscription, Session Present 0 reports what a restore has taken from the queue.
                false if record.may_be_undone(published) => {
                    if !session.received.contains(&id) {
                        count("restore: a replayed subscription loses a queued message");
                    }
                }
                false => in_queue.push((id, it.filter.as_str())),
            }
        }
    }
    let missing = |owed: Vec<(MessageId, &str)>| -> BTreeMap<MessageId, String> {
        let is_reported = |filter: &str| session.notices.iter().any(|it| it.filter == filter);
        owed.into_iter()
            .filter(|(id, filter)| !session.received.contains(id) && !is_reported(filter))
            .map(|(id, filter)| (id, filter.into()))
            .collect()
    };
    let in_queue = missing(in_queue);
    for id in in_queue.keys().take(session.lost) {
        losses::is_reported(record, session, *id, found);
    }
    let uncounted = in_queue.into_iter().skip(session.lost);
    for (id, filter) in uncounted.chain(missing(in_history)) {
        let detail = format_args!("device{} lacks {id}, for {filter}", session.device);
        found.add(
            "an acknowledged message is delivered, or a gap is reported",
            detail,
        );
    }
}

/// The replays that are the only subscription of their filter, and that have reported no gap, each with its index.
fn plain_replays<'a>(
    record: &'a Record,
    session: &'a Session,
) -> impl Iterator<Item = (usize, &'a Subscription)> {
    session.subscriptions.iter().enumerate().filter(|(_, it)| {
        matches!(it.kind, Kind::Replay(_))
            && record.restores.is_empty()
            && session
                .subscriptions
                .iter()
                .filter(|other| other.filter == it.filter)
                .count()
                == 1
            && session
                .notices
                .iter()
                .all(|notice| notice.filter != it.filter)
    })
}

pub(super) fn precede_the_end_of_a_replay(record: &Record, session: &Session, found: &mut Found) {
    for (index, it) in plain_replays(record, session) {
        let Some(end) = session
            .replay_ends
            .iter()
            .find(|end| end.filter == it.filter)
        else {
            continue;
        };
        for id in replayed(record, session, index) {
            if record.message(id).span.precedes(it.span) && !end.received.contains(&id) {
                let detail = format_args!("device{} lacks {id}, for {}", session.device, it.filter);
                found.add("the notice of a replay's end follows its messages", detail);
            }
        }
    }
}

pub(super) fn only_running_replays_end(session: &Session, found: &mut Found) {
    for end in session.replay_ends.iter().filter(|it| !it.dup) {
        let mut replays = session.subscriptions.iter().filter(|it| {
            it.filter == end.filter && matches!(it.kind, Kind::Replay(_)) && it.span.sent < end.at
        });
        let is_its_own = |it: &Subscription| {
            (it.kind == Kind::Replay(None)) == end.is_from_all && end.at < it.unsubscribed.answered
        };
        // An acknowledged replay has replaced all earlier ones.
        let newest = replays.rfind(|it| is_its_own(it) || it.span.answered < end.at);
        if !newest.is_some_and(is_its_own) {
            let detail = format_args!("device{} at {:?}", session.device, end.at.time);
            found.add("a cancelled replay has no notice of its end", detail);
        }
    }
}

pub(super) fn replays_end(record: &Record, session: &Session, found: &mut Found) {
    for (index, it) in plain_replays(record, session) {
        if record.plan.profile(session.device).wants_live
            && !replayed(record, session, index).is_empty()
            && session.lost == 0
            && session
                .replay_ends
                .iter()
                .all(|end| end.filter != it.filter)
        {
            let detail = format_args!("device{}, for {}", session.device, it.filter);
            found.add("a replay ends with a notice", detail);
        }
    }
}

/// The messages that were published while a subscription or a membership at QoS 1 or 2 covered them, each with that filter.
pub(super) fn queued<'a>(record: &Record, session: &'a Session) -> Vec<(MessageId, &'a str)> {
    let (device, mut owed) = (session.device, Vec::new());
    let mut add = |filter: &'a str, from: At, until: At, later: Vec<&Subscription>| {
        // A replay takes the place of the queued messages, also of those before its start.
        let is_skipped = |message: &Message| {
            later.iter().any(|it| matches!(it.kind, Kind::Replay(Some(after)) if !follows(record, message, after)))
        };
        let all = record.stored(filter, At::NEVER);
        let covered = all.filter(|(_, it)| {
            from < it.span.sent
                && it.span.answered < until
                && !is_skipped(it)
                && !record.may_be_hidden(device, it)
                && !record.may_be_undone(it.span)
                && !record.may_be_skipped_by(device, it)
        });
        owed.extend(covered.map(|it| (it.0, filter)));
    };
    for (index, it) in session.subscriptions.iter().enumerate() {
        if it.kind != Kind::Shared && keeps_its_queue(session, index) {
            // A subscription ends with the membership that allowed it. One that a rule or a token has suspended resumes at a CONNECT.
            let from = match record.barred_until(device, &it.filter) {
                (left, _) if left >= Some(it.span.sent) => continue,
                (_, Some(denied)) if denied >= it.span.sent => reconnected(record, device, denied),
                _ => it.span.answered,
            };
            add(
                &it.filter,
                from,
                it.changed,
                later(session, index).collect(),
            );
        }
    }
    for (user, (group, (_, filter))) in record
        .plan
        .user(device)
        .into_iter()
        .flat_map(|user| GROUPS.into_iter().enumerate().map(move |it| (user, it)))
    {
        let own: Vec<_> = session
            .subscriptions
            .iter()
            .filter(|it| it.filter == filter)
            .collect();
        let changes = own.len() + record.access[&Source::Membership(user, group)].changes();
        if changes <= CHANGES_MAX && own.iter().all(|it| it.qos > 0) {
            let (joined, denied) = record.barred_until(device, filter);
            let resumed = denied.map(|it| reconnected(record, device, it));
            add(
                filter,
                session
                    .began
                    .max(joined.max(resumed).expect("not a member at first")),
                At::NEVER,
                own,
            );
        }
    }
    owed
}

/// The messages that a subscription must bring from history.
fn replayed(record: &Record, session: &Session, index: usize) -> Vec<MessageId> {
    let this = &session.subscriptions[index];
    let Kind::Replay(after) = this.kind else {
        return Vec::new();
    };
    // A SUBSCRIBE with the same start replays nothing again, and one with another start ends this replay.
    let earlier = session.subscriptions[..index].iter();
    let mut repeated = earlier.filter(|it| {
        it.filter == this.filter && it.kind == this.kind && !it.unsubscribed.precedes(this.span)
    });
    let began = repeated.clone().next().unwrap_or(this).span.sent;
    let since = Span {
        sent: began,
        answered: At::NEVER,
    };
    if !keeps_its_queue(session, index)
        || repeated.any(|it| it.span.is_answered())
        || later(session, index).any(|it| it.kind != this.kind && it.kind != Kind::Plain)
        || record.may_be_withheld(session.device, &this.filter, Right::EarlierHistory, since)
    {
        return Vec::new();
    }
    let ample_since = record
        .rule
        .certain_since(this.span.answered, |it| *it == Some(Rule::Ample));
    let is_wanted = |message: &Message| match after {
        Some(after) => follows(record, message, after),
        None => {
            ample_since.is_some_and(|it| it < message.span.sent.min(began))
                && !record.may_be_undone(message.span)
        }
    };
    let all = record.accepted(&this.filter, At::NEVER);
    all.filter(|(_, it)| it.span.answered < this.changed && is_wanted(it))
        .map(|it| it.0)
        .collect()
}

pub(super) fn follows(record: &Record, message: &Message, earlier: MessageId) -> bool {
    record.message(earlier).settled() < message.span.sent
}

fn later(session: &Session, index: usize) -> impl Iterator<Item = &Subscription> {
    let filter = &session.subscriptions[index].filter;
    session.subscriptions[index + 1..]
        .iter()
        .filter(move |it| it.filter == *filter)
}

fn keeps_its_queue(session: &Session, index: usize) -> bool {
    let it = &session.subscriptions[index];
    let mut all = session
        .subscriptions
        .iter()
        .filter(|other| other.filter == it.filter);
    // At QoS 0, what remains of a replay may be lost.
    let may_lose =
        all.any(|it| it.kind != Kind::Plain) && later(session, index).any(|it| it.qos == 0);
    it.qos > 0
        && it.span.is_answered()
        && it.unsubscribed.sent == At::NEVER
        && later(session, index).count() <= CHANGES_MAX
        && !may_lose
}

/// The CONNACK of the device's first connection after this moment.
pub(super) fn reconnected(record: &Record, device: usize, after: At) -> At {
    let later = record
        .connections_of(device)
        .filter(|it| after < it.span.sent);
    later.map(|it| it.span.answered).min().unwrap_or(At::NEVER)
}
