//! Stores the inbox of a persistent session when its connection ends, and restores it for the next connection.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;

use magpie_codec::{PacketId, QoS, TopicFilter};
use magpie_session::{Published, Restored, RestoredStage, Session, Token, Unacknowledged};
use magpie_state::partition::StoredSession;
use magpie_state::{
    Binding, ClientId, Inflight, LogMessage, PartitionId, Position, SessionProgress, Stage,
    StoredSubscription, partitions_of,
};

use crate::assignments::Assignments;
use crate::grant::{Grant, Now, state_of};
use crate::inbox::Inbox;
use crate::lanes::Lanes;
use crate::origin::{Origin, position_in};
use crate::overlap::SentAs;
use crate::queue::QueueLock;
use crate::replays::{NoticeKind, Replays};
use crate::retained::{PendingRetained, pending_in};
use crate::weight::Weight;

impl Inbox {
    /// Makes the session persistent. While a message is unacknowledged, the client receives at most `ahead_max` messages from its partition, plus the
    /// rest of one read.
    pub fn make_persistent(&mut self, queue: &impl QueueLock, ahead_max: usize) {
        self.is_persistent = true;
        queue.with_queue(|queue| queue.lanes = Some(Box::new(Lanes::new(ahead_max))));
    }

    /// Resumes a stored session, and returns its protocol state. Call [`make_persistent`](Self::make_persistent) first. All messages come from the
    /// log until [`Queue::activate`](crate::Queue::activate).
    pub fn restore(
        &mut self,
        queue: &impl QueueLock,
        client: &ClientId,
        stored: &StoredSession,
        resends: &Resends,
        partitions: u16,
        now: Now,
    ) -> Session {
        let (mut restored, mut open, mut shared) =
            (Vec::new(), HashSet::new(), None::<Box<Assignments>>);
        let (mut retained_sent, mut retained_done, mut retained_open) =
            (HashSet::new(), Vec::new(), 0);
        let mut replayed = Vec::new();
        for inflight in &stored.inflight {
            let origin = Origin::of(inflight);
            let item = resends.message_of(origin);
            let stage = match (inflight.stage, item) {
                (Stage::Published, Some(item)) => Some(RestoredStage::Published(resend(
                    client, stored, inflight, item, now,
                ))),
                // A limit has evicted it. The client may have received it, and then waits for a PUBREL with its packet id.
                (Stage::Published, None) => {
                    // A binding is always stored as QoS 2, even for a QoS 1 copy.
                    let qos = SentAs::decode(inflight.copy).map_or(inflight.qos, |it| it.qos);
                    (qos == QoS::ExactlyOnce).then_some(RestoredStage::Released)
                }
                (Stage::Released, _) => Some(RestoredStage::Released),
                (Stage::Done, _) => None,
            };
            let is_done = inflight.stage == Stage::Done;
            match origin {
                Origin::Log(partition, at) if stage.is_some() => {
                    if !open.insert((partition, at)) {
                        self.further_copies.add((partition, at));
                    }
                }
                Origin::Log(..) | Origin::Nowhere => {}
                Origin::Shared(id) => shared.get_or_insert_default().restore(id, is_done),
                // One that was not found is read again, if history still has it.
                Origin::Replayed(..) if stage.is_none() && !is_done => {}
                Origin::Replayed(..) => replayed.push((origin, stage.is_some())),
                Origin::Retained(..) => {
                    // One that was not found is read again like any other retained message.
                    let is_sent = inflight.stage != Stage::Published || item.is_some();
                    retained_sent.extend(is_sent.then_some(origin));
                    retained_done.extend(is_done.then_some(origin));
                    retained_open += usize::from(stage.is_some());
                }
            }
            magpie_failpoint::case!(
                "a session resumes with the packet id of a direct message",
                origin == Origin::Nowhere && stage.is_some()
            );
            restored.extend(stage.map(|stage| Restored {
                packet_id: inflight.packet_id,
                token: Token {
                    copy: inflight.copy,
                    ..origin.into()
                },
                stage,
            }));
        }
        self.replays = Replays::restore(stored, replayed);
        self.retained =
            PendingRetained::restore(stored, retained_sent, retained_done, retained_open);
        for it in &stored.subscriptions {
            self.subscriptions.begin(&it.filter, it.since.clone());
        }
        for it in &stored.earlier {
            self.subscriptions
                .change(&it.filter, state_of(it), it.since.clone());
        }
        let since = starts(stored, partitions);
        // The state may also have cursors for retained and replayed messages, which refer to no log.
        let cursors = (stored.cursors.iter())
            .filter(|it| matches!(Origin::at(it.partition, it.floor), Origin::Log(..)));
        queue.with_queue(|queue| {
            if let Some(lanes) = &mut queue.lanes {
                lanes.restore(cursors, since, open.into_iter().collect());
            }
            (queue.shared, queue.has_deferred) = (shared, true);
        });
        let subscriptions = stored.subscriptions.iter();
        let subscriptions = subscriptions.map(|it| (it.filter.clone(), state_of(it)));
        Session::restore(stored.session_expiry_s, subscriptions, restored)
    }

    /// Empties the queue when the connection ends. Returns the progress to store if the session is persistent. `passed` and `has_lease` are those of
    /// [`Queue::cursors`](crate::Queue::cursors).
    pub fn close(
        &mut self,
        queue: &impl QueueLock,
        session: Option<&Session>,
        passed: impl Fn(PartitionId) -> Position,
        has_lease: impl Fn() -> bool,
    ) -> Option<SessionProgress> {
        let (cursors, shared) = queue.with_queue(|queue| {
            self.exchange(queue, false);
            queue.stop();
            (queue.deliveries, queue.held) = (VecDeque::new(), Weight::default());
            let cursors = queue.cursors(passed, has_lease);
            queue.lanes = None;
            Some((cursors?, queue.unsettled_shared()))
        })?;
        let retained = self.retained.iter().flat_map(|retained| retained.done());
        let replayed = self.replays.iter().flat_map(|replays| replays.done());
        // No cursor covers these, so they would be redelivered unless they are listed. They no longer have a packet id.
        let done = (shared
            .into_iter()
            .map(Origin::Shared)
            .chain(retained)
            .chain(replayed))
        .map(|origin| origin.stored(PacketId::MIN, QoS::ExactlyOnce, Stage::Done));
        let inflight = session?.inflight().filter_map(stored).chain(done).collect();
        Some(SessionProgress { cursors, inflight })
    }

    /// The binding to store before a QoS 2 delivery is sent under this packet id; `None` if the message is in no log.
    pub fn binding(packet_id: PacketId, token: Token) -> Option<Binding> {
        let origin = Origin::from(token);
        let (partition, position) = origin.place();
        (origin != Origin::Nowhere).then_some(Binding {
            packet_id,
            partition,
            position,
            share: origin.join_id(),
            copy: token.copy,
        })
    }

    /// The inflight messages to store with an UNSUBSCRIBE: the QoS 1 messages that only their subscription would redeliver. QoS 2 messages are
    /// already bound, and assignments return to their group.
    pub fn unbound(session: &Session) -> Vec<Inflight> {
        let sent = session.inflight().filter(|it| it.qos == QoS::AtLeastOnce);
        let of_log = sent.filter(|it| matches!(it.token.into(), Origin::Log(..)));
        of_log.filter_map(stored).collect()
    }
}

/// The messages that a stored session must resend under their packet ids. They are read before it is restored.
#[derive(Debug, Default)]
pub struct Resends {
    found: HashMap<(PartitionId, Position), LogMessage>,
}

impl Resends {
    /// The size of the messages.
    pub fn bytes(&self) -> usize {
        self.found.values().map(|it| it.message.bytes()).sum()
    }

    /// Keeps the messages that `is_kept` accepts, and all that a share group has assigned.
    pub fn retain_unshared(
        &mut self,
        stored: &StoredSession,
        is_kept: impl Fn(&LogMessage) -> bool,
    ) {
        let shared = stored.inflight.iter().filter(|it| it.share.is_some());
        let shared: HashSet<_> = shared.map(|it| (it.partition, it.position)).collect();
        self.found
            .retain(|place, item| shared.contains(place) || is_kept(item));
    }

    /// The positions of the messages that were not found so far, ascending, if their origin `is_wanted`.
    pub fn missing(
        &self,
        stored: &StoredSession,
        is_wanted: impl Fn(&Origin) -> bool,
    ) -> BTreeMap<PartitionId, Vec<Position>> {
        let unacknowledged = (stored.inflight.iter()).filter(|it| it.stage == Stage::Published);
        let mut places: Vec<_> = (unacknowledged.map(Origin::of))
            .filter(is_wanted)
            .filter_map(Origin::in_log)
            .filter(|place| !self.found.contains_key(place))
            .collect();
        places.sort_unstable();
        places.dedup();
        let mut missing = BTreeMap::<_, Vec<_>>::new();
        for (partition, position) in places {
            missing.entry(partition).or_default().push(position);
        }
        missing
    }

    /// The filters under which a message that is no longer in the log may still be found among the retained messages.
    pub fn retained_filters(stored: &StoredSession) -> impl Iterator<Item = &TopicFilter> {
        pending_in(stored).map(|subscription| &subscription.filter)
    }

    /// Takes a message that was missing.
    pub fn insert(&mut self, partition: PartitionId, item: LogMessage) {
        self.found.insert((partition, item.position), item);
    }

    /// Drops the messages that the client may not have.
    pub fn retain(&mut self, mut may_have: impl FnMut(&LogMessage) -> bool) {
        self.found.retain(|_, item| may_have(item));
    }

    /// Drops the replayed messages that the client may no longer read from history.
    pub fn retain_replayed(
        &mut self,
        stored: &StoredSession,
        mut may_have: impl FnMut(PartitionId, &LogMessage) -> bool,
    ) {
        let origins: HashSet<_> = stored.inflight.iter().map(Origin::of).collect();
        self.found.retain(|&(partition, position), item| {
            let is_replayed =
                |parity| origins.contains(&Origin::Replayed(partition, position, parity));
            !(is_replayed(false) || is_replayed(true))
                || origins.contains(&Origin::Log(partition, position))
                || may_have(partition, item)
        });
    }

    fn message_of(&self, origin: Origin) -> Option<&LogMessage> {
        self.found.get(&origin.in_log()?)
    }
}

/// The start of the oldest subscription in each log. No earlier message is for the session.
fn starts(stored: &StoredSession, partitions: u16) -> BTreeMap<PartitionId, Position> {
    let mut starts = BTreeMap::new();
    for it in stored.queueing() {
        for partition in partitions_of(&it.filter, partitions) {
            let since = position_in(&it.since, partition);
            let first = starts.entry(partition).or_insert(since);
            *first = since.min(*first);
        }
    }
    starts
}

/// Rebuilds a PUBLISH as it was first sent, with the identifiers of the subscriptions that matched it then.
pub(crate) fn resend(
    client: &ClientId,
    stored: &StoredSession,
    inflight: &Inflight,
    item: &LogMessage,
    now: Now,
) -> Published {
    let origin = Origin::of(inflight);
    if let Some(SentAs { id, qos, retain }) = SentAs::decode(inflight.copy) {
        return Published {
            message: Arc::clone(&item.message),
            qos,
            retain,
            subscription_ids: id.into_iter().collect(),
            expires_at: now.expiry_of(&item.message, item.published_ms),
        };
    }
    let is_retained = matches!(origin, Origin::Retained(..));
    let is_shared = matches!(origin, Origin::Shared(_));
    let matching = stored.subscriptions.iter().filter(|it| {
        let is_older = |(partition, position)| position_in(&it.since, partition) < position;
        let was_active = match origin {
            // With an identifier, it was recorded above.
            Origin::Replayed(..) => it.id.is_none(),
            // A retained message is sent for a subscription that is newer than the message.
            _ => origin.in_log().is_some_and(is_older) != is_retained,
        };
        was_active && it.filter.is_shared() == is_shared && it.filter.matches(&item.message.topic)
    });
    let state_then = |now: &StoredSubscription| {
        let mut earlier = stored.earlier.iter().filter(|it| it.filter == now.filter);
        let then = earlier.find(|it| {
            matches!(origin, Origin::Log(partition, at) if at <= position_in(&it.since, partition))
        });
        state_of(then.unwrap_or(now))
    };
    let mut states: Vec<_> = matching.map(state_then).collect();
    states.retain(|it| !(it.options.no_local && item.publisher == *client));
    // An assignment or a retained message was for only one of them, which is unknown. No identifier is better than a wrong one.
    if (is_shared || is_retained) && states.len() > 1 {
        states.clear();
    }
    let grant = Grant::of(states).unwrap_or_default();
    let delivery = grant.delivery(item, inflight.qos, origin, now);
    Published {
        message: delivery.message,
        qos: delivery.qos,
        retain: delivery.retain,
        subscription_ids: delivery.subscription_ids,
        expires_at: delivery.expires_at,
    }
}

fn stored(sent: Unacknowledged) -> Option<Inflight> {
    let stage = match sent.stage {
        magpie_session::Stage::Published => Stage::Published,
        magpie_session::Stage::Released => Stage::Released,
    };
    let origin = Origin::from(sent.token);
    let stored = Inflight {
        copy: sent.token.copy,
        ..origin.stored(sent.packet_id, sent.qos, stage)
    };
    match origin {
        // An assignment returns to its group, and a direct message cannot be read again.
        Origin::Shared(_) | Origin::Nowhere if sent.qos < QoS::ExactlyOnce => None,
        // A notice is made again, with another packet id. If the old one were stored, its reuse would mark the notice as received.
        Origin::Replayed(_, position, _) if NoticeKind::is_at(position) => None,
        // The client may know the packet id, and must release it before it is reused for another message.
        Origin::Nowhere => Some(Inflight {
            stage: Stage::Released,
            position: Position(u64::from(sent.packet_id.number())),
            ..stored
        }),
        Origin::Shared(_) | Origin::Log(..) | Origin::Retained(..) | Origin::Replayed(..) => {
            Some(stored)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unacknowledged_notice_keeps_no_packet_id() {
        let is_stored = |position| {
            let sent = Unacknowledged {
                packet_id: PacketId::MIN,
                token: Origin::Replayed(PartitionId(0), position, true).into(),
                qos: QoS::AtLeastOnce,
                stage: magpie_session::Stage::Published,
            };
            stored(sent).is_some()
        };
        assert!(is_stored(Position::at(1, 0)));
        for kind in [NoticeKind::NotKept, NoticeKind::Narrowed, NoticeKind::Live] {
            assert!(!is_stored(kind.position(0)));
        }
    }
}
