//! Finds the sessions that have not acknowledged a topic's newest message, for push events. It changes no state.

use std::collections::BTreeMap;

use magpie_codec::{QoS, Text, TopicFilter, TopicName};

use super::cohorts::Cohorts;
use super::session::{Session, Subscription};
use super::{Sessions, cursors};
use crate::partition::HistoryState;
use crate::{Basis, ClientId, PartitionId, Position, Replay, ReplayCursor, Stage};

/// The newest message of a topic, within a range of its partition's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewestMessage {
    /// The Topic Name.
    pub topic: TopicName,
    /// The message's position in the topic's partition.
    pub position: Position,
    /// The client that published it.
    pub publisher: ClientId,
    /// The newest message of any other client, or [`Position::START`]. It counts for the publisher's No Local subscriptions.
    pub by_others: Position,
}

/// A session that has not acknowledged a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recipient {
    /// Client Identifier of the session.
    pub client: ClientId,
    /// The user who owns the session.
    pub user: Option<Text>,
    /// The subscriptions for which the message is queued.
    pub filters: Vec<(TopicFilter, Basis)>,
}

/// Finds the sessions that a push event names.
#[derive(Debug)]
pub struct Recipients<'a> {
    pub(in crate::partition) sessions: &'a Sessions,
    pub(in crate::partition) history: &'a HistoryState,
}

impl Recipients<'_> {
    /// Lists up to `limit` sessions after the client id `after` that have not acknowledged a message of `partition`, ordered by client id.
    pub fn list(
        &self,
        partition: PartitionId,
        newest: &NewestMessage,
        after: &str,
        limit: usize,
    ) -> Vec<Recipient> {
        let sessions = self.sessions;
        let cohorts = &sessions.cohorts;
        let mut found: BTreeMap<&str, (&Session, Vec<&Subscription>)> = BTreeMap::new();
        let interest = &sessions.interest;
        interest.for_each_match(&newest.topic, |filter, number| {
            let session = sessions.table.at(number);
            let client = &*session.client;
            let last = found.last_key_value().filter(|_| found.len() >= limit);
            if client <= after || last.is_some_and(|(last, _)| client > *last) {
                return;
            }
            let Some(subscription) = session.subscription(filter) else {
                return;
            };
            let position = if subscription.options.no_local && client == &*newest.publisher.0 {
                newest.by_others
            } else {
                newest.position
            };
            if is_unacknowledged(cohorts, session, subscription, partition, position)
                || is_addressed(session, subscription, partition, position)
                    && self.awaits_replay(session, filter, &newest.topic, (partition, position))
            {
                magpie_failpoint::case!(
                    "push names a session only for its replay",
                    !is_unacknowledged(cohorts, session, subscription, partition, position)
                );
                let (_, subscriptions) = found.entry(client).or_insert((session, Vec::new()));
                subscriptions.push(subscription);
                if found.len() > limit {
                    found.pop_last();
                }
            }
        });
        let found = found.into_values();
        found
            .map(|(session, subscriptions)| Recipient {
                client: session.client_id(),
                user: session.owner(),
                filters: subscriptions
                    .iter()
                    .map(|it| (it.topic_filter(), it.basis))
                    .collect(),
            })
            .collect()
    }

    /// Whether a client may have acknowledged this message, and its node has not reported that far. The next report of that node settles it,
    /// and so does the end of its incarnation.
    pub fn awaits_progress(
        &self,
        partition: PartitionId,
        topic: &TopicName,
        position: Position,
    ) -> bool {
        let sessions = self.sessions;
        let cohorts = &sessions.cohorts;
        let mut awaits = false;
        sessions.interest.for_each_match(topic, |filter, number| {
            let session = sessions.table.at(number);
            awaits = awaits || is_unreported(cohorts, session, filter, (partition, position));
        });
        awaits
    }

    /// Whether a replay has yet to bring this message from history. Its live copy is discarded, and then counts as acknowledged.
    fn awaits_replay(
        &self,
        session: &Session,
        filter: &str,
        topic: &TopicName,
        (partition, position): (PartitionId, Position),
    ) -> bool {
        let Some((replay, cursor)) = replay_of(session, filter, partition) else {
            return false;
        };
        let mut rules = self.history.rules();
        cursor.above < position
            && !(cursor.is_last && cursor.upto < Some(position))
            && rules.any(|(it, _)| replay.rules.contains(&it.id) && it.filter.matches(topic))
    }
}

/// Whether a session of a cohort may have acknowledged a message, which its node has yet to report.
pub(super) fn is_unreported(
    cohorts: &Cohorts,
    session: &Session,
    filter: &str,
    (partition, position): (PartitionId, Position),
) -> bool {
    session.attachment.as_ref().is_some_and(|it| it.is_joined)
        && session
            .subscription(filter)
            .is_some_and(|it| is_unacknowledged(cohorts, session, it, partition, position))
}

/// Whether the message at `position` is queued for this subscription, or was sent without a PUBACK or PUBREC in return.
fn is_unacknowledged(
    cohorts: &Cohorts,
    session: &Session,
    subscription: &Subscription,
    partition: PartitionId,
    position: Position,
) -> bool {
    let is_received = || {
        session.inflight().iter().any(|it| {
            (it.partition, it.position, it.stage) == (partition, position, Stage::Released)
        })
    };
    is_addressed(session, subscription, partition, position)
        && position > cohorts.floor_of(session, partition)
        && !cursors::is_done(&session.cursors, partition, position)
        && !is_received()
}

/// The unfinished replay of a subscription, and its cursor in `partition`.
pub(super) fn replay_of<'a>(
    session: &'a Session,
    filter: &str,
    partition: PartitionId,
) -> Option<(&'a Replay, &'a ReplayCursor)> {
    let mut replays = session.replays()?.all.iter();
    let replay = replays.find(|it| it.filter.as_str() == filter)?;
    Some((replay, &replay.cursors[replay.cursor_of(partition)?]))
}

/// Whether the message at `position` was queued for this subscription when it was published.
fn is_addressed(
    session: &Session,
    subscription: &Subscription,
    partition: PartitionId,
    position: Position,
) -> bool {
    let since = subscription.since(partition);
    session.expiry_s > 0
        && subscription.options.qos > QoS::AtMostOnce
        && since.is_some_and(|since| position > since)
}
