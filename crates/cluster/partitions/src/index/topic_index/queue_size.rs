//! Finds a session's queued messages in the topic index. These steps are synchronous and know no lock; `index::queue_size` drives them.

use magpie_codec::TopicFilter;
use magpie_state::Position;

use super::{Age, Placed, TopicIndex};

/// Selects the messages of a partition that are queued for a session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WaitingFor {
    /// A message must match one of these filters and be above that filter's position.
    pub filters: Vec<(TopicFilter, Position)>,
    /// Messages up to this position are excluded.
    pub floor: Position,
    /// Further excluded positions, in ascending order.
    pub done: Vec<Position>,
}

/// A cache of the matching topics, each with the position above which its messages are queued. Rebuilt when the topic numbers change.
#[derive(Debug, Default)]
pub(in crate::index) struct SubscribedTopics {
    generation: Option<u64>,
    since: Since,
}

type Since = hashbrown::HashMap<u32, Position, foldhash::fast::FixedState>;

impl TopicIndex {
    /// An upper bound on the bytes of a session's queue, which costs little for each of its topics.
    pub(in crate::index) fn weigh_topics(&self, of: &WaitingFor) -> u64 {
        let Some(topics) = self.subscribed(of, super::TOPICS_LOOKED_AT) else {
            return self.kept_bytes + self.young_bytes;
        };
        let bytes = topics.into_iter().flat_map(|(topic, since)| {
            [Age::Kept, Age::Young].map(|age| self.bytes_above(topic, age, since.max(of.floor)))
        });
        bytes.sum()
    }

    /// The session's topics, each with the position above which its messages are queued. Returns `None` if more than `topics_max`
    /// topics would have to be looked at for one filter.
    fn subscribed(&self, of: &WaitingFor, topics_max: usize) -> Option<Since> {
        let mut subscribed = Since::default();
        for (filter, since) in &of.filters {
            for topic in self
                .topics
                .matching(std::slice::from_ref(filter), topics_max)?
            {
                let known = subscribed.entry(topic).or_insert(*since);
                *known = (*since).min(*known);
            }
        }
        Some(subscribed)
    }

    /// Calls `show` for each queued message above `after` and up to `upto`, in order, scanning at most `places_max` messages. Returns the
    /// position at which to resume, or `None` at the end.
    pub(in crate::index) fn show_waiting(
        &self,
        of: &WaitingFor,
        wanted: &mut SubscribedTopics,
        after: Position,
        upto: Position,
        places_max: u32,
        mut show: impl FnMut(Position, u32),
    ) -> Option<Position> {
        wanted.follow(self, of);
        let mut places = places_max.max(1);
        for age in [Age::Kept, Age::Young] {
            let columns = self.columns(age);
            let mut from = columns.above(after.max(of.floor));
            let end = columns.above(upto);
            let left = end.wrapping_sub(from);
            if left == 0 || left > columns.len() {
                continue;
            }
            let mut offer = |message: Placed| {
                if wanted
                    .since
                    .get(&message.topic)
                    .is_some_and(|since| *since < message.position)
                    && of.done.binary_search(&message.position).is_err()
                {
                    show(message.position, message.bytes);
                }
            };
            if self.are_chains_shorter(wanted.since.keys().copied(), age, left) {
                let chains = wanted.since.keys().map(|topic| (*topic, upto));
                for message in self.merged(age, chains, after.max(of.floor)) {
                    offer(message);
                    places -= 1;
                    if places == 0 {
                        return Some(message.position);
                    }
                }
                continue;
            }
            let to = from.wrapping_add(left.min(places));
            let is_wanted = |topic| wanted.since.contains_key(&topic);
            while let Some(number) = columns.find(from, to, is_wanted) {
                columns.message(number).into_iter().for_each(&mut offer);
                from = number.wrapping_add(1);
            }
            places -= left.min(places);
            if to != end {
                return Some(columns.position(to.wrapping_sub(1)));
            }
            if places == 0 {
                return Some(columns.position(to.wrapping_sub(1)));
            }
        }
        None
    }
}

impl SubscribedTopics {
    fn follow(&mut self, index: &TopicIndex, of: &WaitingFor) {
        let generation = index.topics.generation();
        if self.generation == Some(generation) {
            return;
        }
        self.generation = Some(generation);
        self.since = index.subscribed(of, usize::MAX).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use magpie_codec::TopicName;

    use super::super::Found;
    use super::*;

    #[test]
    fn what_waits_is_shown_once_in_pieces_of_any_size() {
        let mut index = TopicIndex::new(0);
        let topics = ["a", "b", "c/1", "c/2"].map(|it| TopicName::try_from(it).unwrap());
        for number in 1..=400u64 {
            let found = Found {
                position: Position::at(number / 4 + 1, (number % 4) as u32),
                offset: 0,
                bytes: number as u32,
            };
            index.add(&topics[(number % 4) as usize], found);
        }
        let kept: Vec<_> = (1..40).map(|index| Position::at(index, 2)).collect();
        index.trim(40, &kept);
        index.forget(&kept[..5]);
        let of = WaitingFor {
            filters: vec![
                ("c/#".try_into().unwrap(), Position::at(50, 0)),
                ("c/1".try_into().unwrap(), Position::START),
                ("b".try_into().unwrap(), Position::at(60, 0)),
            ],
            floor: Position::at(9, 0),
            done: vec![Position::at(70, 2)],
        };
        let expected: Vec<_> = (1..=400u64)
            .map(|number| (Position::at(number / 4 + 1, (number % 4) as u32), number))
            .filter(|(position, number)| {
                let since = [None, Some(60), Some(0), Some(50)][(number % 4) as usize];
                let is_there =
                    position.index() > 40 || (position.ordinal() == 2 && position.index() < 40);
                is_there
                    && position.index() >= 9
                    && since.is_some_and(|since| *position > Position::at(since, 0))
                    && *position != Position::at(70, 2)
            })
            .collect();
        for places in [1, 7, 1000] {
            let (mut shown, mut from) = (Vec::new(), Some(Position::START));
            let mut wanted = SubscribedTopics::default();
            while let Some(after) = from {
                from = index.show_waiting(
                    &of,
                    &mut wanted,
                    after,
                    Position(u64::MAX),
                    places,
                    |position, bytes| {
                        shown.push((position, u64::from(bytes)));
                    },
                );
            }
            assert_eq!(shown, expected);
        }
        let total: u64 = expected.iter().map(|(_, bytes)| bytes).sum();
        assert!(index.weigh_topics(&of) >= total);
        index.lose(Position::end_of(101));
        assert_eq!(index.weigh_topics(&of), 0, "nothing is left");
        assert_eq!((index.kept_bytes, index.young_bytes), (0, 0));
    }
}
