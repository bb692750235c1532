//! Which messages of a partition wait, by topic and in order: pure, fed by whoever reads the log.

mod chains;
mod queue_size;
mod rules;
mod selected;
mod times;

use std::collections::VecDeque;

use magpie_codec::TopicName;
use magpie_failpoint::Size;
use magpie_state::Position;

use super::admission::{Amounts, MESSAGE_BYTES};
use super::columns::{Columns, Placed, Waypoint};
use super::matcher::Matcher;
use super::topics::{Age, Publisher, Topics};

pub use chains::KeptTopics;
pub use queue_size::WaitingFor;
pub(super) use rules::KeptTopic;
use selected::Selected;

/// The topics that one hold of the lock examines. A search that needs more scans the messages instead.
const TOPICS_EXAMINED_MAX: Size<usize> =
    Size::new(if cfg!(test) { 4 } else { 4096 }, "queue page", 2);
/// One in this many messages of a topic is a waypoint, which bounds the walk to any position in its chain.
const WAYPOINT_EVERY: u32 = if cfg!(test) { 3 } else { 64 };
/// Records of so many different entries at most are found at once: each entry is read.
const ENTRIES_MAX: Size<usize> = Size::new(2048, "queue page", 2);
/// Kept messages that are gone are swept out when there are more than this, and more than are there.
const GONE_MAX: u32 = 4096;
/// Lost messages that are remembered, to tell sessions of them.
const LOST_MAX: usize = 16_384;
/// The most bytes of their topics, which no ceiling counts.
const LOST_BYTES_MAX: usize = 1 << 20;

/// A message that was found, and where its record is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) position: Position,
    /// Where the record lies in the entry, if the log has it.
    pub(super) offset: u32,
    /// Length of the record, in bytes.
    pub(super) bytes: u32,
}

/// What a search came to.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Search {
    /// In log order.
    pub(super) found: Vec<Found>,
    /// Nothing behind this was looked at; `None`: everything was.
    pub(super) upto: Option<Position>,
}

/// A range of waiting messages, to be asked about.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Waiting {
    /// The topics of these messages, each once.
    pub topics: Vec<TopicName>,
    /// In log order.
    pub messages: Vec<WaitingMessage>,
    /// Log index up to which the range is complete.
    pub upto: u64,
}

/// One of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WaitingMessage {
    pub position: Position,
    /// Which of the topics.
    pub topic: u32,
    /// Length of its record.
    pub bytes: u32,
}

/// The messages that wait in one partition, on one replica.
///
/// Kept ones are those at or below the trimmed index that somebody needed when it was trimmed; young ones are all that came later.
#[derive(Debug, Default)]
pub(super) struct TopicIndex {
    topics: Topics,
    kept: Columns,
    young: Columns,
    kept_bytes: u64,
    young_bytes: u64,
    /// Index up to which the log was trimmed: no message at or below it is young.
    trimmed: u64,
    /// Messages that a limit removed, the latest of them, in log order.
    lost: VecDeque<(Position, TopicName)>,
    /// The length of their topics.
    lost_bytes: usize,
    times: times::Times,
}

impl TopicIndex {
    /// Without a message, trimmed up to an index.
    pub(super) fn new(trimmed: u64) -> Self {
        Self {
            trimmed,
            ..Self::default()
        }
    }

    pub(super) const fn trimmed(&self) -> u64 {
        self.trimmed
    }

    /// Whether nothing above `after` was trimmed, so that also those messages are here that nobody needs.
    pub(super) fn is_whole_above(&self, after: Position) -> bool {
        self.trimmed == 0 || Position::end_of(self.trimmed) <= after
    }

    /// Bytes of the records of kept messages.
    pub(super) const fn kept_bytes(&self) -> u64 {
        self.kept_bytes
    }

    /// Bytes of the records of young messages.
    pub(super) const fn young_bytes(&self) -> u64 {
        self.young_bytes
    }

    pub(super) const fn kept_count(&self) -> u32 {
        self.kept.len() - self.kept.gone()
    }

    pub(super) const fn young_count(&self) -> u32 {
        self.young.len()
    }

    /// Adds a message behind all others, and returns the number of its topic.
    pub(super) fn add(&mut self, topic: &TopicName, found: Found) -> u32 {
        let topic = self.topics.number(topic);
        let age = if found.position.index() > self.trimmed {
            Age::Young
        } else {
            Age::Kept
        };
        self.push(topic, found, age);
        topic
    }

    /// Records the publisher of the message that was just added to a topic.
    pub(super) fn credit(&mut self, topic: u32, publisher: Publisher) {
        self.topics.vote(topic, publisher);
    }

    /// The memory that counts against the ceiling. A young message counts as much as the kept one that it may become.
    pub(super) fn charged_bytes(&self) -> u64 {
        let messages = u64::from(self.kept_count()) + u64::from(self.young_count());
        messages * MESSAGE_BYTES + self.topics.charged_bytes()
    }

    /// Adds the part of that memory that each publisher is known to have caused in some topics. The steps count from 0; returns whether
    /// another one follows.
    pub(super) fn add_amounts(&self, step: usize, amounts: &mut Amounts) -> bool {
        let count = TOPICS_EXAMINED_MAX.get();
        (self.topics).add_amounts(step * count..(step + 1) * count, amounts)
    }

    pub(super) fn has_topic(&self, topic: &TopicName) -> bool {
        self.topics.find(topic).is_some()
    }

    /// Everything up to `upto` is trimmed, but for the messages at `keep` (ascending). As the state does it: nothing if it was already.
    pub(super) fn trim(&mut self, upto: u64, keep: &[Position]) {
        if upto <= self.trimmed {
            return;
        }
        self.trimmed = upto;
        let mut keep = keep.iter().copied().peekable();
        while self.young.len() > 0 {
            let number = self.young.first();
            let position = self.young.position(number);
            if position.index() > upto {
                break;
            }
            let message = self.young.message(number);
            let topic = self.young.topic(number);
            let after = self.young.pop();
            let chain = self.topics.chain_mut(topic, Age::Young);
            chain.count -= 1;
            chain.first = after.unwrap_or(chain.first);
            let bytes = message.map_or(0, |message| u64::from(message.bytes));
            chain.bytes -= bytes;
            self.young_bytes -= bytes;
            while keep.next_if(|kept| *kept < position).is_some() {}
            if let (Some(_), Some(message)) = (keep.next_if_eq(&position), message) {
                let Placed {
                    position,
                    offset,
                    bytes,
                    ..
                } = message;
                let found = Found {
                    position,
                    offset,
                    bytes,
                };
                self.push(topic, found, Age::Kept);
            } else {
                self.topics.release(topic);
            }
        }
    }

    /// Nobody needs these kept messages any more.
    pub(super) fn forget(&mut self, positions: &[Position]) {
        for position in positions {
            if let Some((number, message)) = self.kept.at(*position) {
                self.kept.remove(number);
                self.kept_bytes -= u64::from(message.bytes);
                let chain = self.topics.chain_mut(message.topic, Age::Kept);
                chain.bytes -= u64::from(message.bytes);
                while self.kept.message(chain.first).is_none()
                    && chain.bytes > 0
                    && let Some(next) = self.kept.after(chain.first)
                {
                    chain.first = next;
                }
            }
        }
        while self.kept.len() > 0 && self.kept.message(self.kept.first()).is_none() {
            let topic = self.kept.topic(self.kept.first());
            self.kept.pop();
            self.topics.chain_mut(topic, Age::Kept).count -= 1;
            self.topics.release(topic);
        }
        if self.kept.gone() > GONE_MAX && self.kept.gone() > self.kept.len() / 2 {
            self.sweep();
        }
    }

    /// A limit: every message up to a place goes, as the state does it.
    pub(super) fn lose(&mut self, upto: Position) {
        if upto == Position::end_of(upto.index()) && upto.index() > self.trimmed {
            let young = self.range(
                Age::Young,
                self.young.first(),
                upto.index(),
                usize::MAX,
                usize::MAX,
                u64::MAX,
            );
            let keep: Vec<Position> = young.messages.iter().map(|it| it.position).collect();
            self.trim(upto.index(), &keep);
        }
        let mut gone = Vec::new();
        let mut number = self.kept.first();
        while number != self.kept.next() && self.kept.position(number) <= upto {
            if let Some(message) = self.kept.message(number) {
                gone.push(message.position);
            }
            number = number.wrapping_add(1);
        }
        self.lose_at(&gone);
    }

    /// How many messages above `after` that any of the filters matches a limit removed, as far as is known.
    pub(super) fn lost(&self, filters: &Matcher<'_>, after: Position) -> u64 {
        let from = self
            .lost
            .partition_point(|(position, _)| *position <= after);
        let lost = self.lost.range(from..);
        lost.filter(|(_, topic)| filters.since(topic).is_some())
            .count() as u64
    }

    /// The messages above `after` that any of the filters matches, in order: as many as fit into `bytes_max`, at least one if one is
    /// looked at. Goes past `places_max` messages at most.
    pub(super) fn search(
        &self,
        filters: &Matcher<'_>,
        after: Position,
        bytes_max: usize,
        places_max: u32,
    ) -> Search {
        let mut taken = Taken::new(bytes_max, places_max);
        let mut selected = Selected::new(&self.topics, filters);
        for age in [Age::Kept, Age::Young] {
            let columns = self.columns(age);
            let from = columns.above(after);
            let left = columns.next().wrapping_sub(from);
            if left == 0 {
                continue;
            }
            let went = match selected.listed() {
                Some(topics) if self.are_chains_shorter(topics, age, left) => {
                    let chains = topics.iter().map(|(topic, _)| (*topic, Position(u64::MAX)));
                    match self.merged(age, chains, after).all(|it| taken.take(it)) {
                        true => Went::Through,
                        false => Went::Full,
                    }
                }
                Some(&[(topic, _)]) => go_through(columns, from, |of| of == topic, &mut taken),
                _ => go_through(columns, from, |of| selected.since(of).is_some(), &mut taken),
            };
            match went {
                Went::Through => {}
                Went::Full => {
                    taken.search.upto = taken.search.found.last().map(|last| last.position);
                    break;
                }
                Went::Upto(number) => {
                    taken.search.upto = Some(columns.position(number));
                    break;
                }
            }
        }
        taken.search
    }

    /// About when a message was published; `None` if the index lacks it.
    pub(super) fn published_ms(&self, position: Position) -> Option<u64> {
        self.at(&[position]).first()?;
        Some(self.times.published_ms(position))
    }

    /// Those of the messages at these positions that there are.
    pub(super) fn at(&self, positions: &[Position]) -> Vec<Found> {
        let found = positions.iter().filter_map(|position| {
            let is_young = position.index() > self.trimmed;
            let columns = if is_young { &self.young } else { &self.kept };
            columns.at(*position).map(|(_, message)| message.into())
        });
        found.collect()
    }

    /// Those of the messages at these positions that are kept.
    pub(super) fn kept_at(&self, positions: &[Position]) -> Waiting {
        self.waiting(positions.iter().filter_map(|at| Some(self.kept.at(*at)?.1)))
    }

    /// Young messages from the oldest on, up to log index `upto`: whole entries, at least one, of about `count_max` messages and
    /// `topics_max` topics.
    pub(super) fn oldest_young(&self, upto: u64, count_max: usize, topics_max: usize) -> Waiting {
        self.range(
            Age::Young,
            self.young.first(),
            upto,
            count_max,
            topics_max,
            u64::MAX,
        )
    }

    /// Kept messages above `after`, at most as many as said.
    pub(super) fn kept_after(
        &self,
        after: Position,
        count_max: usize,
        topics_max: usize,
        bytes_max: u64,
    ) -> Waiting {
        let from = self.kept.above(after);
        self.range(Age::Kept, from, u64::MAX, count_max, topics_max, bytes_max)
    }

    /// Bytes of memory, about.
    pub(super) fn memory(&self) -> usize {
        self.kept.memory() + self.young.memory() + self.topics.memory()
    }

    /// How many topics have waiting messages.
    pub(super) fn topic_count(&self) -> usize {
        self.topics.len()
    }

    const fn columns(&self, age: Age) -> &Columns {
        match age {
            Age::Kept => &self.kept,
            Age::Young => &self.young,
        }
    }

    fn push(&mut self, topic: u32, found: Found, age: Age) {
        let columns = match age {
            Age::Kept => {
                self.kept_bytes += u64::from(found.bytes);
                &mut self.kept
            }
            Age::Young => {
                self.young_bytes += u64::from(found.bytes);
                &mut self.young
            }
        };
        let Found {
            position,
            offset,
            bytes,
        } = found;
        let number = columns.push(Placed {
            position,
            topic,
            offset,
            bytes,
        });
        let chain = self.topics.chain_mut(topic, age);
        if chain.bytes == 0 {
            chain.first = number;
        }
        if chain.count > 0 {
            columns.link(chain.last, number);
        }
        chain.last = number;
        chain.count += 1;
        chain.bytes += u64::from(bytes);
        chain.pushed_bytes += u64::from(bytes);
        chain.unmarked = (chain.unmarked + 1) % WAYPOINT_EVERY;
        if chain.unmarked == 0 {
            let pushed_bytes = chain.pushed_bytes;
            columns.add_mark(Waypoint {
                number,
                pushed_bytes,
            });
        }
    }

    fn range(
        &self,
        age: Age,
        from: u32,
        upto: u64,
        count_max: usize,
        topics_max: usize,
        bytes_max: u64,
    ) -> Waiting {
        let columns = self.columns(age);
        let mut waiting = Waiting {
            upto,
            ..Waiting::default()
        };
        let mut numbers = hashbrown::HashMap::with_hasher(foldhash::fast::RandomState::default());
        let mut bytes = 0;
        let mut number = from;
        while number != columns.next() {
            let position = columns.position(number);
            if position.index() > upto {
                break;
            }
            let is_full = waiting.messages.len() >= count_max
                || waiting.topics.len() >= topics_max
                || bytes >= bytes_max;
            let last = waiting.messages.last().map(|last| last.position.index());
            if is_full && last != Some(position.index()) {
                waiting.upto = position.index() - 1;
                break;
            }
            if let Some(message) = columns.message(number) {
                let topic = *numbers.entry(message.topic).or_insert_with(|| {
                    waiting
                        .topics
                        .extend(self.topics.name(message.topic).cloned());
                    waiting.topics.len() as u32 - 1
                });
                bytes += u64::from(message.bytes);
                waiting.messages.push(WaitingMessage {
                    position,
                    topic,
                    bytes: message.bytes,
                });
            }
            number = number.wrapping_add(1);
        }
        waiting
    }

    /// Writes the kept messages anew, without those that are gone.
    fn sweep(&mut self) {
        let old = std::mem::take(&mut self.kept);
        self.topics.clear(Age::Kept);
        self.kept_bytes = 0;
        let mut number = old.first();
        while number != old.next() {
            if let Some(message) = old.message(number) {
                self.push(message.topic, message.into(), Age::Kept);
            }
            number = number.wrapping_add(1);
        }
        for topic in 0..self.topics.end() as u32 {
            self.topics.release(topic);
        }
    }
}

/// What a search takes, up to its limits.
struct Taken {
    search: Search,
    bytes: usize,
    bytes_max: usize,
    entries: usize,
    /// Messages that may still be gone past.
    places: u32,
}

/// How far a search came in the columns.
enum Went {
    Through,
    /// There is no room for the next one.
    Full,
    /// This was the last that it might go past.
    Upto(u32),
}

impl Taken {
    fn new(bytes_max: usize, places: u32) -> Self {
        Self {
            places,
            search: Search::default(),
            bytes: 0,
            bytes_max,
            entries: 0,
        }
    }

    /// Takes a message, unless there is no room.
    fn take(&mut self, message: Placed) -> bool {
        let last = self.search.found.last();
        let is_new = last.is_none_or(|last| last.position.index() != message.position.index());
        let bytes = self.bytes.saturating_add(message.bytes as usize);
        if last.is_some()
            && (bytes > self.bytes_max || (is_new && self.entries == ENTRIES_MAX.get()))
        {
            return false;
        }
        self.bytes = bytes;
        self.entries += usize::from(is_new);
        self.search.found.push(message.into());
        true
    }
}

fn go_through(
    columns: &Columns,
    mut from: u32,
    mut is_wanted: impl FnMut(u32) -> bool,
    taken: &mut Taken,
) -> Went {
    // At least one, so that each search gets further.
    let left = columns.next().wrapping_sub(from);
    let places = left.min(taken.places.max(1));
    taken.places = taken.places.saturating_sub(places);
    let to = from.wrapping_add(places);
    while let Some(number) = columns.find(from, to, &mut is_wanted) {
        if let Some(message) = columns.message(number)
            && !taken.take(message)
        {
            return Went::Full;
        }
        from = number.wrapping_add(1);
    }
    if to == columns.next() {
        Went::Through
    } else {
        Went::Upto(to.wrapping_sub(1))
    }
}

impl From<Placed> for Found {
    fn from(message: Placed) -> Self {
        let Placed {
            position,
            offset,
            bytes,
            ..
        } = message;
        Self {
            position,
            offset,
            bytes,
        }
    }
}

#[cfg(test)]
mod memory_tests;
#[cfg(test)]
mod tests;
