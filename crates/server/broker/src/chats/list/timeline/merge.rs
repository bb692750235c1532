//! Merges the outlines of topics by time, and remembers where a page has ended.
//!
//! The merge always takes the next message of the topic whose next message is the newest. Times can
//! go back within a topic, but ids cannot. So a cursor has the id for the topic of its last message.
//! Every other topic continues with its newest message that ranks behind the oldest time so far.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use magpie_cluster::{HistoryOutline, HistoryPage, HistorySelection};
use magpie_codec::TopicName;
use magpie_state::{PartitionId, Position};

use crate::chats::list::sync::{seal, unseal};
use crate::delivery::history::Failure;

/// One topic, as far as it is outlined.
pub(super) struct Source {
    pub(super) topic: TopicName,
    pub(super) partition: PartitionId,
    /// All of its messages that the timeline shows.
    pub(super) selection: HistorySelection,
    /// The newest first.
    outline: Vec<HistoryOutline>,
    /// The entries up to here are not outlined yet; `None` if there are no more.
    rest: Option<Position>,
    /// The entries before the first one that is older than this were on earlier pages.
    until_ms: u64,
    pub(super) has_gap: bool,
    pub(super) complete_from_ms: u64,
    /// The cursor points into this topic.
    is_resumed: bool,
}

/// An entry of a page.
pub(super) struct Pick {
    /// The index of its source.
    pub(super) source: usize,
    pub(super) position: Position,
    time_ms: u64,
    /// 0 if it is no message.
    pub(super) bytes: usize,
}

pub(super) struct Merged {
    /// The entries that certainly begin the page.
    pub(super) picks: Vec<Pick>,
    /// The sources that need a longer outline for the page to be complete.
    pub(super) open: Vec<usize>,
    /// No entry follows the picks.
    pub(super) is_last: bool,
}

/// The `next` of a page.
pub(super) struct Cursor {
    /// The oldest time so far.
    time_ms: u64,
    topic: String,
    position: Position,
    /// No later page has a message above this log index, so a read need not pass the earlier pages.
    bounds: BTreeMap<PartitionId, u64>,
}

impl Source {
    pub(super) fn new(
        topic: TopicName,
        partition: PartitionId,
        selection: HistorySelection,
        before: Option<&Cursor>,
    ) -> Self {
        let is_resumed = before.is_some_and(|it| it.topic == topic.as_str());
        let (rest, until_ms) = match before {
            None => (Position(u64::MAX), u64::MAX),
            Some(it) if is_resumed => (Position(it.position.0.saturating_sub(1)), u64::MAX),
            Some(it) => {
                let bound = it.bounds.get(&partition).map(|it| Position::end_of(*it));
                let follows = topic.as_str() > it.topic.as_str();
                (
                    bound.unwrap_or(Position(u64::MAX)),
                    it.time_ms.saturating_add(follows.into()),
                )
            }
        };
        Self {
            topic,
            partition,
            selection,
            outline: Vec::new(),
            rest: Some(rest),
            until_ms,
            has_gap: false,
            complete_from_ms: 0,
            is_resumed,
        }
    }

    /// Selects the first entry, or three times as many as there are.
    pub(super) fn next_outline(&self, limit: usize) -> HistorySelection {
        let missing = (limit + 1).saturating_sub(self.outline.len());
        HistorySelection {
            wants_outline: true,
            upto: self.rest.unwrap_or(Position::START),
            until_ms: self.until_ms,
            limit: (3 * self.outline.len()).min(missing).max(1) as u32,
            ..self.selection.clone()
        }
    }

    pub(super) fn add(&mut self, mut page: HistoryPage) {
        let floor = page.floor.map(|it| it.0);
        let begins_below = std::mem::take(&mut self.is_resumed) && self.rest < floor;
        self.has_gap |= page.crosses_gap || begins_below;
        self.complete_from_ms = page.complete_from_ms;
        self.rest = page.next.map(|(_, it)| Position(it.0.saturating_sub(1)));
        // A search can stop among the entries of earlier pages.
        page.outline.retain(|it| it.time_ms < self.until_ms);
        if !page.outline.is_empty() {
            self.until_ms = u64::MAX;
        }
        self.outline.append(&mut page.outline);
    }
}

/// `sources` must be ordered by topic.
pub(super) fn merge(sources: &[Source], limit: usize) -> Merged {
    let (mut heads, mut open, mut picks) = (BinaryHeap::new(), Vec::new(), Vec::new());
    let mut advance = |heads: &mut BinaryHeap<_>, source: usize, at: usize| {
        match sources[source].outline.get(at) {
            Some(it) => heads.push((it.time_ms, Reverse(source), at)),
            None => open.extend(sources[source].rest.map(|_| source)),
        }
        open.is_empty()
    };
    let mut is_certain = true;
    for source in 0..sources.len() {
        is_certain = advance(&mut heads, source, 0);
    }
    // After an open source, the merge continues only to find the others that may be open.
    let mut messages = 0;
    while messages < limit
        && let Some((time_ms, Reverse(source), at)) = heads.pop()
    {
        let HistoryOutline {
            position, bytes, ..
        } = sources[source].outline[at];
        messages += usize::from(bytes > 0);
        let (position, bytes) = (Position(position), bytes as usize);
        picks.extend(is_certain.then_some(Pick {
            source,
            position,
            time_ms,
            bytes,
        }));
        is_certain = advance(&mut heads, source, at + 1);
    }
    let is_last = heads.is_empty() && open.is_empty();
    Merged {
        picks,
        open,
        is_last,
    }
}

impl Cursor {
    /// The cursor behind these picks; `None` if there are none. `indexes` are those of the reads.
    pub(super) fn after(
        picks: &[Pick],
        sources: &[Source],
        before: Option<&Self>,
        indexes: &BTreeMap<PartitionId, u64>,
    ) -> Option<Self> {
        let last = picks.last()?;
        let mut bounds = indexes.clone();
        bounds.extend(before.into_iter().flat_map(|it| &it.bounds));
        let (mut taken, mut lowered) = (vec![0; sources.len()], BTreeMap::new());
        for pick in picks {
            taken[pick.source] += 1;
            let lowest = lowered
                .entry(sources[pick.source].partition)
                .or_insert(u64::MAX);
            *lowest = pick.position.index().min(*lowest);
        }
        for (source, taken) in sources.iter().zip(taken) {
            let next = source.outline.get(taken).map(|it| Position(it.position));
            if let Some((next, bound)) =
                next.or(source.rest).zip(lowered.get_mut(&source.partition))
            {
                *bound = next.index().max(*bound);
            }
        }
        bounds.extend(lowered);
        let times = picks.iter().map(|it| it.time_ms);
        Some(Self {
            time_ms: times.fold(before.map_or(u64::MAX, |it| it.time_ms), u64::min),
            topic: sources[last.source].topic.to_string(),
            position: last.position,
            bounds,
        })
    }

    pub(super) const fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// About the size in JSON of the cursor of any page that is no longer than this one's.
    pub(super) fn bytes_max(&self) -> usize {
        40 + 12 * self.bounds.len() + 2 * self.topic.len()
    }

    pub(super) fn encode(&self, owner: &str) -> String {
        let bounds = self
            .bounds
            .iter()
            .flat_map(|(partition, index)| [partition.0.into(), *index]);
        let numbers = [self.time_ms, self.position.0].into_iter().chain(bounds);
        format!(
            "{}:{}",
            seal(numbers, &format!("{owner}\0{}", self.topic)),
            self.topic
        )
    }

    pub(super) fn parse(text: &str, owner: &str) -> Result<Self, Failure> {
        let parse = || {
            let (numbers, topic) = text.split_once(':')?;
            let numbers = unseal(numbers, &format!("{owner}\0{topic}"))?;
            let ([time_ms, position], bounds) = numbers.split_first_chunk()?;
            let bound = |[partition, index]: &[u64; 2]| {
                Some((
                    PartitionId((*partition).try_into().ok()?),
                    (*index).min(Position(u64::MAX).index()),
                ))
            };
            Some(Self {
                time_ms: *time_ms,
                topic: topic.to_owned(),
                position: Position(*position),
                bounds: bounds
                    .as_chunks()
                    .0
                    .iter()
                    .map(bound)
                    .collect::<Option<_>>()?,
            })
        };
        let error = "must be the next of the previous page, with the same filter and without_quiet: request the first page again";
        parse().ok_or_else(|| Failure::invalid("before", error))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A message's topic, its time, and whether the timeline shows it. Its index in the log is its place.
    type Log = [(usize, u64, bool)];

    fn topic(number: usize) -> TopicName {
        TopicName::try_from(format!("posts/{number}")).expect("a topic")
    }

    /// Answers as a replica does whose searches stop after `skips_max` entries.
    fn outline(log: &Log, source: usize, wanted: &HistorySelection, skips_max: u32) -> HistoryPage {
        let entries = log.iter().enumerate().rev();
        let entries = entries.map(|(at, it)| (it, Position::at(at as u64 + 1, 0)));
        let entries = entries.filter(|(it, position)| it.0 == source && *position <= wanted.upto);
        let mut page = HistoryPage::default();
        for ((&(_, time_ms, is_shown), position), visits) in entries.zip(1..) {
            let bytes = u32::from(is_shown && time_ms < wanted.until_ms);
            page.count += bytes;
            let stops = page.count == wanted.limit || visits == wanted.limit + skips_max;
            if bytes > 0 || stops {
                let position = position.0;
                page.outline.push(HistoryOutline {
                    position,
                    time_ms,
                    bytes,
                });
            }
            if stops {
                page.next = Some((topic(source), position));
                break;
            }
        }
        page
    }

    /// Reads all pages, and returns the log indexes of their messages.
    fn read_all(log: &Log, limit: usize, skips_max: u32, rounds_max: usize) -> Vec<u64> {
        let indexes = BTreeMap::from([0, 1].map(|it| (PartitionId(it), log.len() as u64)));
        let (mut before, mut found) = (None::<Cursor>, Vec::new());
        loop {
            let mut sources = Vec::from_iter((0..5).map(|it| {
                let selection = HistorySelection::new(topic(it).into(), 1);
                Source::new(
                    topic(it),
                    PartitionId(it as u16 % 2),
                    selection,
                    before.as_ref(),
                )
            }));
            let (mut open, mut round) = (Vec::from_iter(0..sources.len()), 0);
            let merged = loop {
                for at in open {
                    let page = outline(log, at, &sources[at].next_outline(limit), skips_max);
                    sources[at].add(page);
                }
                let merged = merge(&sources, limit);
                round += 1;
                if merged.open.is_empty() || round >= rounds_max && !merged.picks.is_empty() {
                    break merged;
                }
                open = merged.open;
            };
            let messages = merged.picks.iter().filter(|it| it.bytes > 0);
            found.extend(messages.map(|it| it.position.index()));
            if merged.is_last {
                return found;
            }
            let next = Cursor::after(&merged.picks, &sources, before.as_ref(), &indexes);
            let next = next.expect("a page makes progress").encode("ann");
            assert!(Cursor::parse(&next, "ben").is_err());
            before = Some(Cursor::parse(&next, "ann").expect("a cursor"));
        }
    }

    fn shown(log: &Log) -> Vec<u64> {
        Vec::from_iter((1..).zip(log).filter(|it| it.1.2).map(|it| it.0))
    }

    proptest! {
        #[test]
        fn pages_have_each_message_once_whatever_its_time(
            log in prop::collection::vec((0_usize..5, 0_u64..12, prop::bool::weighted(0.8)), 0..60),
            limit in 1_usize..8,
            rounds_max in 1_usize..5,
        ) {
            let mut found = read_all(&log, limit, 100, rounds_max);
            prop_assert_eq!(&found, &read_all(&log, 100, 100, 100));
            for topic in 0..5 {
                prop_assert!(found.iter().filter(|it| log[**it as usize - 1].0 == topic).rev().is_sorted());
            }
            found.sort_unstable();
            prop_assert_eq!(found, shown(&log));
        }

        #[test]
        fn searches_that_stop_early_keep_the_order_of_time(
            steps in prop::collection::vec((0_usize..5, 0_u64..2, prop::bool::weighted(0.3)), 0..80),
            limit in 1_usize..8,
            rounds_max in 1_usize..5,
        ) {
            let mut now = 0;
            let log = Vec::from_iter(steps.into_iter().map(|(topic, step, is_shown)| {
                now += step;
                (topic, now, is_shown)
            }));
            let mut expected = shown(&log);
            expected.sort_by_key(|it| {
                let (topic, time_ms, _) = log[*it as usize - 1];
                (Reverse(time_ms), topic, Reverse(*it))
            });
            prop_assert_eq!(read_all(&log, limit, 1, rounds_max), expected);
        }
    }
}
