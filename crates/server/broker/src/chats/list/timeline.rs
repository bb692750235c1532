//! A user's timeline: the history of many chats, merged by time, newest first (ADR 34).
//!
//! A page outlines the newest message of each topic, outlines more of those topics that can reach
//! the page, and then reads only the messages on it. Outlines have no payloads.

mod merge;

use std::collections::BTreeMap;

use futures::future::try_join_all;
use magpie_cluster::{
    HISTORY_SELECTIONS_MAX, HistoryPage, HistorySelection, HistoryWindow, MessageKinds,
};
use magpie_codec::{Text, TopicFilter, TopicName};
use magpie_state::{PartitionId, Position, TopicMembership};
use serde::{Deserialize, Serialize};

use self::merge::{Cursor, Pick, Source, merge};
use super::permit::{subject_of, undenied_windows};
use super::{by_partition, count_rows, selects};
use crate::chats::Chats;
use crate::chats::auth::without_cleared;
use crate::delivery::history::request::json_bytes;
use crate::delivery::history::{
    Failure, LIMIT_DEFAULT, LIMIT_MAX, PageMessage, count_request, unavailable,
};

/// A page ends with the message that reaches this size. Every partition's reply can hold it.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// A page ends early after this many rounds of outlines. One that passes no quiet messages needs at most six.
const ROUNDS_MAX: usize = 16;
/// The most filters in [`Timeline::left_out`].
const LEFT_OUT_MAX: usize = 10;

/// The parameters of a timeline, as the caller gave them.
#[derive(Debug, Clone, Default)]
pub struct TimelineQuery {
    /// Only the chats whose topics match.
    pub filter: Option<TopicFilter>,
    /// The most messages.
    pub limit: Option<u32>,
    /// The `next` of the previous page.
    pub before: Option<String>,
    /// Leaves out quiet messages.
    pub without_quiet: bool,
}

/// A page of a user's timeline.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Timeline {
    /// The newest first. There may be fewer than the limit, or none, although more follow.
    pub messages: Vec<TimelineMessage>,
    /// The `before` of the next page; `None` on the last.
    pub next: Option<String>,
    /// The history of all its topics is complete from this time on, in Unix milliseconds.
    pub complete_from_ms: u64,
    /// Messages may be missing, because the page crosses a range that was lost.
    pub gap: bool,
    /// Some of the memberships that overlap the filter, but are not included because they have a wildcard.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<String>,
}

/// A message with its topic.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TimelineMessage {
    /// The topic.
    pub topic: String,
    /// The message, as in a page of its topic.
    #[serde(flatten)]
    pub message: PageMessage,
}

/// The reads of one page.
struct Reading<'a> {
    chats: &'a Chats,
    /// Ordered by topic.
    sources: Vec<Source>,
    indexes: BTreeMap<PartitionId, u64>,
}

impl Chats {
    /// Reads a page of a user's timeline for the HTTP API, with the permissions of [`list`](Self::list).
    ///
    /// # Errors
    /// Chats are not enabled, the query is invalid, or a partition is unavailable.
    pub async fn timeline(&self, user: &Text, query: &TimelineQuery) -> Result<Timeline, Failure> {
        let policy = self.policy();
        let subject = subject_of(&policy, user);
        let windows = |it: &TopicMembership| undenied_windows(&policy, &subject, it);
        let page = self.timeline_within(user, query, usize::MAX, windows).await;
        count_request("http", &page);
        page
    }

    /// `windows` gives the history of a chat that the user may read. The JSON exceeds `bytes_max` only if it has a single message.
    pub(in crate::chats) async fn timeline_within(
        &self,
        user: &Text,
        query: &TimelineQuery,
        bytes_max: usize,
        windows: impl Fn(&TopicMembership) -> Option<Vec<HistoryWindow>>,
    ) -> Result<Timeline, Failure> {
        self.require_chats()?;
        let _startup = self.startups.begin();
        let filter = query.filter.as_ref();
        // Positions are used again after a restore, and a cursor knows only the messages of its kinds.
        let owner = format!(
            "{:?}{}{}",
            self.cluster.id(),
            query.without_quiet,
            self.owner(user, filter)
        );
        let before = query.before.as_deref();
        let before = before.map(|it| Cursor::parse(it, &owner)).transpose()?;
        let memberships = self.cluster.memberships.of_user(user, "", u32::MAX).await;
        let (_, memberships) = memberships.map_err(unavailable)?;
        count_rows(memberships.len());
        let source = |it: &TopicMembership| {
            let topic = TopicName::try_from(it.filter.as_str()).ok()?;
            let windows = without_cleared(windows(it)?, it.marker.cleared);
            let selection = HistorySelection {
                is_newest_first: true,
                kinds: MessageKinds {
                    without_quiet: query.without_quiet,
                    ..MessageKinds::default()
                },
                ..self.history.select(&topic, windows, 1).ok()?
            };
            let partition = self.cluster.partition_of(&topic);
            Some(Source::new(topic, partition, selection, before.as_ref()))
        };
        let selected = (memberships.iter()).filter(|it| selects(filter, it.filter.as_str()));
        let mut sources = Vec::from_iter(selected.filter_map(source));
        sources.sort_by(|a, b| a.topic.cmp(&b.topic));
        if before.is_none() {
            let topics = sources.iter().map(|it| it.topic.clone().into());
            self.cluster.qos0.settle_history(topics).await;
        }
        let indexes = self.indexes(sources.iter().map(|it| it.partition).collect());
        let mut reading = Reading {
            chats: self,
            indexes: indexes.await?.into_iter().collect(),
            sources,
        };
        let limit = query.limit.unwrap_or(LIMIT_DEFAULT).clamp(1, LIMIT_MAX);
        let (picks, is_last) = reading.pick(limit as usize).await?;
        let mut messages = reading.fetch(&picks, bytes_max.min(PAGE_BYTES_MAX)).await?;

        let wildcards = memberships.iter().map(|it| &it.filter);
        let wildcards =
            wildcards.filter(|it| !it.is_exact() && filter.is_none_or(|all| all.overlaps(it)));
        let complete = reading.sources.iter().map(|it| it.complete_from_ms);
        let mut page = Timeline {
            complete_from_ms: complete.max().unwrap_or(0),
            left_out: wildcards
                .take(LEFT_OUT_MAX)
                .map(ToString::to_string)
                .collect(),
            ..Timeline::default()
        };
        let (sources, indexes) = (&reading.sources, &reading.indexes);
        let cursor =
            |count: usize| Cursor::after(&picks[..count], sources, before.as_ref(), indexes);
        let mut bytes = json_bytes(&page) + cursor(messages.len()).map_or(0, |it| it.bytes_max());
        let fitting = messages.iter().take_while(|it| {
            bytes += it.as_ref().map_or(0, |it| json_bytes(it) + 1);
            bytes <= bytes_max
        });
        let count = fitting.count().max(1);
        messages.truncate(count);
        let next = cursor(messages.len()).filter(|_| !is_last || messages.len() < picks.len());
        let oldest_ms = next.as_ref().map_or(0, Cursor::time_ms);
        page.gap = sources
            .iter()
            .any(|it| it.has_gap && it.complete_from_ms > oldest_ms);
        page.next = next.map(|it| it.encode(&owner));
        page.messages = messages.into_iter().flatten().collect();
        Ok(page)
    }
}

impl Reading<'_> {
    /// Finds the entries of the page, and whether no others follow.
    async fn pick(&mut self, limit: usize) -> Result<(Vec<Pick>, bool), Failure> {
        let mut open = Vec::from_iter(0..self.sources.len());
        for round in 1.. {
            let selections = open
                .iter()
                .map(|at| (*at, self.sources[*at].next_outline(limit)));
            for (at, page) in self.read(selections.collect()).await? {
                self.sources[at].add(page);
            }
            let merged = merge(&self.sources, limit);
            if merged.open.is_empty() || round >= ROUNDS_MAX && !merged.picks.is_empty() {
                return Ok((merged.picks, merged.is_last));
            }
            if round >= ROUNDS_MAX * ROUNDS_MAX {
                break;
            }
            open = merged.open;
        }
        let error =
            "the cursor is too far behind the messages of a topic: request the first page again";
        Err(Failure::invalid("before", error))
    }

    /// Reads the messages of the first picks, up to the one that reaches `bytes_max`. A pick has none if it is only the end of a search, or is gone by now.
    async fn fetch(
        &self,
        picks: &[Pick],
        bytes_max: usize,
    ) -> Result<Vec<Option<TimelineMessage>>, Failure> {
        let (mut bytes, mut selections) = (0, Vec::<(usize, HistorySelection)>::new());
        let mut places = BTreeMap::new();
        let picks = picks.iter().take_while(|it| {
            bytes += it.bytes;
            bytes - it.bytes <= bytes_max
        });
        let picks = Vec::from_iter(picks);
        // A reply serves its selections in order, so the first message is always among them.
        for pick in picks.iter().filter(|it| it.bytes > 0) {
            let at = *places.entry(pick.source).or_insert_with(|| {
                let all = self.sources[pick.source].selection.clone();
                let (upto, limit) = (pick.position, 0);
                selections.push((pick.source, HistorySelection { upto, limit, ..all }));
                selections.len() - 1
            });
            let selection = &mut selections[at].1;
            selection.above = Position(pick.position.0 - 1);
            selection.limit += 1;
        }
        let mut pages = BTreeMap::from_iter(self.read(selections).await?);
        let message = |pick: &Pick| {
            let Some(page) = pages.get_mut(&pick.source).filter(|_| pick.bytes > 0) else {
                return Some(None);
            };
            if page.next.as_ref().is_some_and(|it| it.1 > pick.position) {
                return None;
            }
            let Source {
                topic, partition, ..
            } = &self.sources[pick.source];
            let found = page
                .messages
                .binary_search_by(|it| pick.position.cmp(&it.position));
            let id = self.chats.history.id(*partition, pick.position);
            Some(found.ok().map(|at| TimelineMessage {
                topic: topic.to_string(),
                message: PageMessage::new(id, &page.messages[at]),
            }))
        };
        Ok(picks.into_iter().map_while(message).collect())
    }

    /// Reads selections of the sources with these indexes, from all partitions at once.
    async fn read(
        &self,
        selections: Vec<(usize, HistorySelection)>,
    ) -> Result<Vec<(usize, HistoryPage)>, Failure> {
        let selections = selections.into_iter();
        let selections = selections.map(|it| (self.sources[it.0].partition, it));
        let reads = by_partition(selections, |it| it.0).map(async |(partition, some)| {
            let (sources, selections): (Vec<_>, Vec<_>) = some.into_iter().map(|it| it.1).unzip();
            let (history, mut pages) = (&self.chats.history, Vec::new());
            for some in selections.chunks(HISTORY_SELECTIONS_MAX) {
                pages.extend(
                    history
                        .read_upto(partition, self.indexes[&partition], some)
                        .await?,
                );
            }
            Ok::<_, Failure>(sources.into_iter().zip(pages))
        });
        let pages = try_join_all(Vec::from_iter(reads)).await?;
        Ok(pages.into_iter().flatten().collect())
    }
}
