//! Divides the stored QoS 0 messages of a replay between history and live delivery.
//!
//! A live QoS 0 message has no position, and its copy gets one only later. Both have the same time,
//! however. Messages before the *cut* come from history, and are discarded if they also arrive live.
//! All others come live, and are skipped in history. ADR 74 explains how the nodes agree on the cut.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use magpie_codec::TopicFilter;
use magpie_session::Delivery;
use magpie_state::partition::DISORDER_MS_MAX;
use magpie_state::{LogMessage, PartitionId, Position};

use crate::origin::Origin;

/// The time at which the stored QoS 0 messages of a replay change from history to live delivery.
#[derive(Debug, Clone)]
pub struct Qos0Cut {
    /// In Unix milliseconds.
    time_ms: u64,
    /// Whether every node has committed its copies from before the cut.
    pub(super) is_confirmed: bool,
    /// The filters of the history rules that store QoS 0 messages.
    stored: Vec<TopicFilter>,
    /// No message from before the cut arrives live any later.
    open_until: Instant,
    /// A will or a scheduled message comes live from the log, whatever its time, and looks like a
    /// copy in history. Its first delivery wins, so each side notes what it has delivered.
    live: BTreeSet<(PartitionId, Position)>,
    replayed: BTreeSet<(PartitionId, Position)>,
}

impl Qos0Cut {
    /// A cut that the nodes have agreed on just before `now`.
    pub fn new(time_ms: u64, is_confirmed: bool, stored: Vec<TopicFilter>, now: Instant) -> Self {
        Self {
            time_ms,
            is_confirmed,
            stored,
            open_until: now + Duration::from_millis(DISORDER_MS_MAX),
            live: BTreeSet::new(),
            replayed: BTreeSet::new(),
        }
    }

    /// Whether live messages must still pass [`replaces`](Self::replaces).
    pub(super) fn is_open(&self, now: Instant) -> bool {
        now < self.open_until
    }

    /// Whether history delivers a live message without an id, which matches the replay's filter.
    pub(super) fn replaces(&mut self, delivery: &Delivery) -> bool {
        let topic = &delivery.message.topic;
        if !self.stored.iter().any(|it| it.matches(topic)) {
            return false;
        }
        match delivery.token.into() {
            // A much earlier time means that the clocks were set back after the cut.
            Origin::Nowhere => {
                let from_ms = self.time_ms.saturating_sub(DISORDER_MS_MAX).max(1);
                (from_ms..self.time_ms).contains(&delivery.token.position)
            }
            Origin::Log(partition, position) => {
                self.live.insert((partition, position));
                self.replayed.contains(&(partition, position))
            }
            _ => false,
        }
    }

    /// Whether to replay a QoS 0 message that was committed after the subscription began.
    pub(super) fn replays(&mut self, partition: PartitionId, item: &LogMessage) -> bool {
        let place = (partition, item.position);
        let is_replayed = item.published_ms < self.time_ms && !self.live.contains(&place);
        if is_replayed {
            magpie_failpoint::case!("a replay has a reading that was buffered at its start");
            self.replayed.insert(place);
        }
        is_replayed
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use magpie_codec::{Message, QoS, Text, TopicName};
    use magpie_session::Token;
    use magpie_state::ClientId;

    use super::*;
    use crate::Grant;
    use crate::tests::now;

    const HERE: PartitionId = PartitionId(0);
    const CUT_MS: u64 = 50_000;

    fn cut() -> Qos0Cut {
        let stored = vec![TopicFilter::from_static("kept")];
        Qos0Cut::new(CUT_MS, true, stored, now().instant)
    }

    fn item(topic: &'static str, position: u64, published_ms: u64) -> LogMessage {
        LogMessage {
            position: Position(position),
            publisher: ClientId(Text::from_static("sensor")),
            qos: QoS::AtMostOnce,
            retain: false,
            published_ms,
            message: Arc::new(Message::new(TopicName::from_static(topic), "".into())),
        }
    }

    fn live(item: &LogMessage, token: Token) -> Delivery {
        let delivery = Grant::default().delivery(item, item.qos, Origin::Nowhere, now());
        Delivery { token, ..delivery }
    }

    #[test]
    fn a_reading_comes_either_from_history_or_live() {
        for (time_ms, is_replayed) in [(CUT_MS - 1, true), (CUT_MS, false)] {
            let reading = item("kept", 1, time_ms);
            let token = Origin::direct_token(time_ms);
            assert_eq!(cut().replays(HERE, &reading), is_replayed);
            assert_eq!(cut().replaces(&live(&reading, token)), is_replayed);
            assert!(!cut().replaces(&live(&item("other", 1, time_ms), token)));
        }
        let after_correction = Origin::direct_token(7);
        assert!(!cut().replaces(&live(&item("kept", 1, 7), after_correction)));
    }

    #[test]
    fn the_first_delivery_of_a_will_wins() {
        let will = item("kept", 1, CUT_MS - 1);
        let delivery = live(&will, Origin::Log(HERE, will.position).into());
        let mut first = cut();
        assert!(!first.replaces(&delivery) && !first.replaces(&delivery));
        assert!(!first.replays(HERE, &will));
        let mut second = cut();
        assert!(second.replays(HERE, &will) && second.replaces(&delivery));
    }
}
