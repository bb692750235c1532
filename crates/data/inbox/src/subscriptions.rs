//! The earlier options of a session's subscriptions, as far back as it still has to read the log.
//!
//! A message that is read late is delivered as it would have been live: under the subscriptions of its time. Since data format 4, the stored session
//! has the changes too. Before, the next connection knows only the start of each subscription and its newest options.

use std::collections::HashMap;

use magpie_codec::{QoS, TopicFilter};
use magpie_session::{Delivery, Session, SubscriptionState};
use magpie_state::{ClientId, LogMessage, PartitionId, Position, partitions_of};

use crate::grant::{Grant, Now};
use crate::origin::{Origin, Positions, position_in};

/// The most changes to remember per subscription. Beyond that, the oldest messages are delivered under later options.
const CHANGES_MAX: usize = 8;

/// Has an entry only for a subscription that began or changed at a position that a lane may still read.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    recent: HashMap<TopicFilter, Timeline>,
}

#[derive(Debug, Default)]
struct Timeline {
    since: Positions,
    /// The earlier options, each with the positions up to which it applied, oldest first.
    earlier: Vec<(SubscriptionState, Positions)>,
}

impl Subscriptions {
    pub(crate) fn start_of(&self, filter: &TopicFilter) -> Option<&[(PartitionId, Position)]> {
        let since = &self.recent.get(filter)?.since;
        (!since.is_empty()).then_some(since)
    }

    pub(crate) fn begin(&mut self, filter: &TopicFilter, since: Positions) {
        let earlier = Vec::new();
        let timeline = Timeline { since, earlier };
        self.recent.insert(filter.clone(), timeline);
    }

    /// Replacing a subscription loses no message [MQTT-3.8.4-4].
    pub(crate) fn change(&mut self, filter: &TopicFilter, was: SubscriptionState, upto: Positions) {
        let earlier = &mut self.recent.entry(filter.clone()).or_default().earlier;
        if earlier.len() == CHANGES_MAX {
            earlier.remove(0);
        }
        earlier.push((was, upto));
    }

    pub(crate) fn end(&mut self, filter: &TopicFilter) {
        self.recent.remove(filter);
    }

    /// Forgets the changes at positions that will not be read again.
    pub(crate) fn forget(&mut self, are_past: impl Fn(&Positions) -> bool) {
        self.recent.retain(|_, timeline| {
            timeline.earlier.retain(|(_, upto)| !are_past(upto));
            !timeline.earlier.is_empty() || !are_past(&timeline.since)
        });
        self.recent.shrink_to_fit();
    }

    /// The filters that may have queued messages in `partition` above `after`.
    pub(crate) fn filters(
        &self,
        session: &Session,
        (partition, after): (PartitionId, Position),
        partitions: u16,
    ) -> Vec<TopicFilter> {
        let wanted = session.subscriptions().filter(|(filter, now)| {
            let timeline = self.recent.get(*filter).into_iter();
            let earlier = timeline.flat_map(|timeline| &timeline.earlier);
            let unread = earlier.filter(|(_, upto)| after < position_in(upto, partition));
            let mut states = unread.map(|(state, _)| state).chain([*now]);
            states.any(|state| has_lanes(filter, state.options.qos))
                && partitions_of(filter, partitions).any(|it| it == partition)
        });
        wanted.map(|(filter, _)| filter.clone()).collect()
    }

    /// The deliveries for those of `items` that are queued for the session.
    pub(crate) fn deliveries(
        &self,
        client: &ClientId,
        session: &Session,
        partition: PartitionId,
        items: &[LogMessage],
        now: Now,
    ) -> Vec<(Position, Delivery)> {
        // A session may have thousands of exact filters, so those are looked up rather than scanned.
        let wild: Vec<_> = session
            .subscriptions()
            .filter(|(filter, _)| !filter.is_shared() && !filter.is_exact())
            .collect();
        let delivery = |item: &LogMessage| {
            let topic = &item.message.topic;
            let exact = TopicFilter::try_from(topic.as_str()).ok();
            let exact = exact.as_ref().filter(|filter| !filter.is_shared());
            let exact = exact.and_then(|filter| Some((filter, session.subscription(filter)?)));
            let matching = wild.iter().filter(|(filter, _)| filter.matches(topic));
            let states = (matching.copied().chain(exact))
                .filter_map(|(filter, now)| self.state_at(filter, *now, partition, item.position))
                .filter(|state| !(state.options.no_local && item.publisher == *client));
            // QoS 0 subscriptions add their identifiers [MQTT-3.3.4-3], but queue no message on their own.
            let grant = Grant::of(states)?;
            // [MQTT-3.8.4-8]
            let qos = item.qos.min(grant.qos);
            let origin = Origin::Log(partition, item.position);
            (qos > QoS::AtMostOnce).then(|| (item.position, grant.delivery(item, qos, origin, now)))
        };
        items.iter().filter_map(delivery).collect()
    }

    /// The state of a subscription at `position`; `None` if it began later.
    fn state_at(
        &self,
        filter: &TopicFilter,
        now: SubscriptionState,
        partition: PartitionId,
        position: Position,
    ) -> Option<SubscriptionState> {
        let Some(timeline) = self.recent.get(filter) else {
            return Some(now);
        };
        if position <= position_in(&timeline.since, partition) {
            return None;
        }
        let mut earlier = timeline.earlier.iter();
        let then = earlier.find(|(_, upto)| position <= position_in(upto, partition));
        Some(then.map_or(now, |(state, _)| *state))
    }
}

/// Whether the session tracks its own log positions for such a subscription. QoS 0 queues nothing, and a share group tracks its own position.
pub(crate) fn has_lanes(filter: &TopicFilter, qos: QoS) -> bool {
    !filter.is_shared() && qos > QoS::AtMostOnce
}
