//! A leader's memory of its recent push events, so that a withdrawal names only their recipients.
//!
//! It is not replicated, because a message to 100,000 members would then write 100,000 names.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use magpie_codec::TopicName;
use magpie_state::Position;

/// The memory for one partition, unless the node has little.
pub(super) const SENT_BYTES_MAX: usize = 4 << 20;
/// The memory of one name, without its text.
const NAME_BYTES: usize = 80;

/// A client id with its user name, or the user name of a member with `None`.
pub(super) type Name = (String, Option<String>);

/// One push event, without its texts.
#[derive(Debug)]
pub(super) struct SentEvent {
    pub(super) topic: TopicName,
    /// From the first message that the event counts to the last whose id it has.
    pub(super) positions: RangeInclusive<Position>,
    pub(super) names: Vec<Name>,
}

/// The newest events that fit into a limit.
pub(super) struct SentEvents {
    /// Every event with a message above this position is known.
    floor: Position,
    /// The oldest comes first, and each has its size.
    events: VecDeque<(SentEvent, usize)>,
    bytes: usize,
    bytes_max: usize,
}

impl SentEvents {
    /// No earlier event may have had a message above `floor`.
    pub(super) const fn new(floor: Position, bytes_max: usize) -> Self {
        Self {
            floor,
            events: VecDeque::new(),
            bytes: 0,
            bytes_max,
        }
    }

    pub(super) fn add(&mut self, event: SentEvent) {
        let bytes = event.memory();
        self.bytes += bytes;
        self.events.push_back((event, bytes));
        while self.bytes > self.bytes_max
            && let Some((oldest, bytes)) = self.events.pop_front()
        {
            self.bytes -= bytes;
            self.floor = self.floor.max(*oldest.positions.end());
        }
    }

    /// The recipients of a message that follow the name `after`, in order; `None` if they are not
    /// known. The list is empty for a message that was in no event.
    pub(super) fn recipients(
        &self,
        topic: &TopicName,
        position: Position,
        after: &str,
    ) -> Option<Vec<Name>> {
        let events = self.covering(topic, position)?;
        let names = events.flat_map(|it| &it.names).filter(|it| *it.0 > *after);
        Some(BTreeMap::from_iter(names.cloned()).into_iter().collect())
    }

    /// The events that have counted a message; `None` if they are not known.
    pub(super) fn covering(
        &self,
        topic: &TopicName,
        position: Position,
    ) -> Option<impl Iterator<Item = &SentEvent>> {
        let events = self.events.iter().map(|it| &it.0);
        let events =
            events.filter(move |it| it.positions.contains(&position) && it.topic == *topic);
        (position > self.floor).then_some(events)
    }

    /// Removes an erased user, whose name a later withdrawal would otherwise store again.
    pub(super) fn forget(&mut self, user: &str) {
        for (event, _) in &mut self.events {
            let is_kept = |(client, owner): &Name| owner.as_ref().unwrap_or(client) != user;
            event.names.retain(is_kept);
        }
    }
}

impl SentEvent {
    fn memory(&self) -> usize {
        let name = |it: &Name| NAME_BYTES + it.0.len() + it.1.as_ref().map_or(0, String::len);
        2 * size_of::<Self>()
            + self.topic.as_str().len()
            + self.names.iter().map(name).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(positions: &[u64], names: &[&str]) -> SentEvent {
        SentEvent {
            topic: TopicName::from_static("chat/1"),
            positions: Position(positions[0])..=Position(positions[positions.len() - 1]),
            names: names.iter().map(|it| ((*it).to_owned(), None)).collect(),
        }
    }

    fn named(sent: &SentEvents, position: u64, after: &str) -> Option<String> {
        let names =
            sent.recipients(&TopicName::from_static("chat/1"), Position(position), after)?;
        Some(names.into_iter().map(|it| it.0).collect())
    }

    #[test]
    fn a_message_has_the_recipients_of_all_its_events() {
        let mut sent = SentEvents::new(Position(10), usize::MAX);
        sent.add(event(&[12, 14], &["c", "d"]));
        sent.add(event(&[12], &["a", "c"]));
        assert_eq!(named(&sent, 12, "").as_deref(), Some("acd"));
        assert_eq!(named(&sent, 12, "a").as_deref(), Some("cd"));
        assert_eq!(named(&sent, 13, "").as_deref(), Some("cd"));
        assert_eq!(named(&sent, 15, "").as_deref(), Some(""));
        assert_eq!(named(&sent, 10, ""), None);
        let elsewhere = sent.recipients(&TopicName::from_static("chat/2"), Position(12), "");
        assert_eq!(elsewhere, Some(Vec::new()));
        sent.forget("c");
        assert_eq!(named(&sent, 12, "").as_deref(), Some("ad"));
    }

    #[test]
    fn a_message_is_unknown_once_any_of_its_events_is_dropped() {
        let mut sent = SentEvents::new(Position::START, 2 * event(&[1], &["a"]).memory());
        for (position, name) in [(5, "a"), (5, "b"), (7, "c")] {
            sent.add(event(&[position], &[name]));
        }
        assert_eq!(named(&sent, 5, ""), None);
        assert_eq!(named(&sent, 7, "").as_deref(), Some("c"));
    }
}
