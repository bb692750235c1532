//! Finds a session's queued messages in the topic index. These steps are synchronous and know no lock; `index::queue_size` drives them.

use magpie_codec::TopicFilter;
use magpie_state::Position;

use super::{Age, Matcher, Placed, Selected, TopicIndex};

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

impl WaitingFor {
    pub(in crate::index) fn matcher(&self) -> Matcher<'_> {
        Matcher::new(self.filters.iter().map(|(filter, since)| (filter, *since)))
    }
}

impl TopicIndex {
    /// An upper bound on the bytes of a session's queue, which costs little for each of its topics.
    pub(in crate::index) fn weigh_topics(&self, of: &WaitingFor) -> u64 {
        let filters = of.matcher();
        let selected = Selected::new(&self.topics, &filters);
        let Some(topics) = selected.listed() else {
            return self.kept_bytes + self.young_bytes;
        };
        let bytes = topics.iter().flat_map(|&(topic, since)| {
            [Age::Kept, Age::Young].map(|age| self.bytes_above(topic, age, since.max(of.floor)))
        });
        bytes.sum()
    }

    /// Calls `show` for each queued message above `after` and up to `upto`, in order, scanning at most `places_max` messages. Returns the
    /// position at which to resume, or `None` at the end.
    pub(in crate::index) fn show_waiting(
        &self,
        of: &WaitingFor,
        filters: &Matcher<'_>,
        after: Position,
        upto: Position,
        places_max: u32,
        mut show: impl FnMut(Position, u32),
    ) -> Option<Position> {
        let mut selected = Selected::new(&self.topics, filters);
        let mut places = places_max.max(1);
        for age in [Age::Kept, Age::Young] {
            let columns = self.columns(age);
            let mut from = columns.above(after.max(of.floor));
            let end = columns.above(upto);
            let left = end.wrapping_sub(from);
            if left == 0 || left > columns.len() {
                continue;
            }
            let mut offer = |message: Placed, since: Option<Position>| {
                if since.is_some_and(|since| since < message.position)
                    && of.done.binary_search(&message.position).is_err()
                {
                    show(message.position, message.bytes);
                }
            };
            if let Some(topics) = selected.listed()
                && self.are_chains_shorter(topics, age, left)
            {
                let chains = Vec::from_iter(topics.iter().map(|(topic, _)| (*topic, upto)));
                for message in self.merged(age, chains.into_iter(), after.max(of.floor)) {
                    offer(message, selected.since(message.topic));
                    places -= 1;
                    if places == 0 {
                        return Some(message.position);
                    }
                }
                continue;
            }
            let to = from.wrapping_add(left.min(places));
            while let Some(number) = columns.find(from, to, |it| selected.since(it).is_some()) {
                if let Some(message) = columns.message(number) {
                    offer(message, selected.since(message.topic));
                }
                from = number.wrapping_add(1);
            }
            places -= left.min(places);
            if to != end || places == 0 {
                return Some(columns.position(to.wrapping_sub(1)));
            }
        }
        None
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
            while let Some(after) = from {
                from = index.show_waiting(
                    &of,
                    &of.matcher(),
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
