//! A user's chat list, with the newest messages and the unread counts.
//!
//! A list reads the markers from the user's partition, then the newest message of every chat, and then counts only in the chats of the page
//! whose newest message is unread. If all chats fit into the page, one read does both. With
//! `since`, it first drops the chats that have not changed. Later pages follow an [`order`] that the
//! node remembers, and read only their own chats.

mod changes;
mod messages;
mod order;
mod permit;
mod sync;
mod timeline;
mod unread;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::try_join_all;
use magpie_access::Policy;
use magpie_cluster::{HISTORY_SELECTIONS_MAX, HistorySelection, HistoryWindow};
use magpie_codec::{Text, TopicFilter, TopicName};
use magpie_state::{PartitionId, Position, TopicMembership};
use serde::{Deserialize, Serialize};

use self::messages::count_early;
use self::order::Place;
pub(super) use self::order::{KnownPage, Orders};
use self::permit::undenied_windows;
pub(super) use self::permit::{Permit, is_silenced, subject_of};
use self::sync::{Cursor, Digests, SyncPoint};
pub use self::timeline::{Timeline, TimelineQuery};
pub use self::unread::Unread;
use super::{Chats, MarkerState};
use crate::chats::auth::without_cleared;
use crate::delivery::history::request::{COUNT_DEFAULT, COUNT_MAX};
use crate::delivery::history::{Failure, LIMIT_MAX, PageMessage, count_request, unavailable};

/// How often a list continues searches for a newest message in one partition. Each passes about 1,000 quiet messages.
const SEARCHES_MAX: usize = 100;

/// The parameters of a chat list, as the caller gave them.
#[derive(Debug, Clone, Default)]
pub struct ChatQuery {
    /// The most chats.
    pub limit: Option<u32>,
    /// The limit of each unread count.
    pub count_max: Option<u32>,
    /// The `next` of the previous page.
    pub after: Option<String>,
    /// The `sync` of an earlier list. Only the chats that have changed since then get a row.
    pub since: Option<String>,
    /// Only the chats whose topics match.
    pub filter: Option<TopicFilter>,
}

/// Parses the `filter` of a request about a user's chats.
///
/// # Errors
/// No chat can match it.
pub fn parse_filter(text: Option<String>) -> Result<Option<TopicFilter>, Failure> {
    let filter = text
        .map(|it| TopicMembership::parse_filter(&it))
        .transpose();
    filter.map_err(|error| Failure::invalid("filter", error))
}

/// Whether a request with this `filter` is about a chat.
pub(super) fn selects(filter: Option<&TopicFilter>, chat: &str) -> bool {
    filter.is_none_or(|it| it.matches_text(chat))
}

/// A page of a user's chats.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ChatList {
    /// The latest activity first.
    pub chats: Vec<Chat>,
    /// The `after` of the next page; `None` on the last.
    pub next: Option<String>,
    /// The `since` of a later list.
    pub sync: String,
    /// On the first page, if the user's chats may not be those of `since`: the chats without a row. All others were left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unchanged: Option<Vec<String>>,
    /// On the first page: the changes since `since` are not known, so all chats have a row.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reset: bool,
    /// Over MQTT: the authenticated user, by which a device detects another user's token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Over MQTT: the node's time in Unix milliseconds, by which a device corrects its clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub now_ms: Option<u64>,
    /// The cursors of the rows begin with this.
    #[serde(skip)]
    pub(super) cursor_prefix: String,
}

/// One chat of a user.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Chat {
    /// The topic, the marker and the mute.
    #[serde(flatten)]
    pub marked: MarkerState,
    /// The id at which the membership began.
    #[serde(default)]
    pub joined: String,
    /// The time of the join, by which a device orders a chat without messages.
    #[serde(default)]
    pub joined_at_ms: u64,
    /// Whether the membership lets the user publish, and no rule denies that.
    pub publish: bool,
    /// The backend's text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<String>,
    /// A digest of the part of the chat's history that the user may read.
    #[serde(default)]
    pub scope: String,
    /// The id of the newest message of any kind.
    #[serde(default)]
    pub latest: Option<String>,
    /// The messages of others after the marker.
    pub unread: u32,
    /// How many of those mention the user.
    #[serde(default)]
    pub mentions: u32,
    /// There may be further ones.
    pub more: bool,
    /// The newest message that is not quiet.
    pub newest: Option<PageMessage>,
    /// The latest edit of `newest`.
    pub newest_edit: Option<PageMessage>,
    /// An id to resume from, which precedes all messages after `newest`; `None` without history, or if none is known.
    pub upto: Option<String>,
    /// `newest` and `unread` may lack older messages: they are still being restored from a backup, or the search has stopped early.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
    /// History may lack a message after `since`, so a copy of this chat must start over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gap: bool,
    /// The time of `newest`, or else of the join.
    #[serde(skip)]
    active_ms: u64,
    /// The digest of the chats that follow this one, if the node remembers their order.
    #[serde(skip)]
    order: Option<u32>,
}

/// A chat while its list is read.
struct Row {
    chat: Chat,
    topic: TopicName,
    is_silenced: bool,
    partition: PartitionId,
    read: Position,
    /// The log index of the membership's last change, in the user's partition.
    changed_at: u64,
    latest: Option<Position>,
    newest: Position,
    /// Precedes the quiet messages that follow the newest one.
    upto: Position,
    /// The time of the oldest of those.
    quiet_ms: u64,
    /// An edit of some message follows the newest one.
    has_edits: bool,
    /// The count that is still to be read together with the newest message.
    early_count: Option<HistorySelection>,
    /// That count has given the final result.
    is_counted: bool,
    /// The read index of the partition, which all reads of a list share.
    index: u64,
    /// The selection of the newest message; `None` if the user may read no history.
    selection: Option<HistorySelection>,
}

impl Row {
    /// A digest of the join and the permissions, which must stay the same while a list is read.
    fn terms(&self) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(self.chat.joined.as_bytes());
        hasher.update(self.chat.scope.as_bytes());
        hasher.update(&[self.is_silenced.into()]);
        hasher.finalize()
    }

    fn place(&self) -> Place {
        let chat = &self.chat;
        Place::new(chat.active_ms, self.topic.clone(), self.terms(), chat.gap)
    }
}

impl ChatQuery {
    fn limit(&self) -> usize {
        self.limit.unwrap_or(LIMIT_MAX).clamp(1, LIMIT_MAX) as usize
    }

    fn count_max(&self) -> u32 {
        self.count_max.unwrap_or(COUNT_DEFAULT).clamp(1, COUNT_MAX)
    }
}

impl Chat {
    /// The `after` of the chats that follow this one.
    pub(super) fn cursor(&self, prefix: &str) -> String {
        Cursor::encode(prefix, self.order, self.rank())
    }

    fn rank(&self) -> (Reverse<u64>, &str) {
        (Reverse(self.active_ms), &self.marked.topic)
    }
}

impl Chats {
    /// Lists a user's chats for the HTTP API, with the history that their memberships allow.
    /// The cluster's deny rules apply as to a client of that user without a client id.
    ///
    /// # Errors
    /// Chats are not enabled, the query is invalid, or a partition is unavailable.
    pub async fn list(&self, user: &Text, query: &ChatQuery) -> Result<ChatList, Failure> {
        let policy = self.policy();
        let subject = subject_of(&policy, user);
        let permit = |it: &TopicMembership| {
            Some(Permit {
                windows: undenied_windows(&policy, &subject, it)?,
                is_silenced: is_silenced(&policy, &subject, it.filter.as_str()),
            })
        };
        let page = self.known_page(user, query);
        let list = self
            .list_within(user, query, page.as_ref(), usize::MAX, permit)
            .await;
        count_request("http", &list);
        list
    }

    /// The chats of the requested page, if this node remembers their order.
    pub(super) fn known_page(&self, user: &Text, query: &ChatQuery) -> Option<KnownPage> {
        let cursor = Cursor::parse(
            query.after.as_deref()?,
            &self.owner(user, query.filter.as_ref()),
        )
        .ok()?;
        let after = (cursor.rank, cursor.order?);
        self.orders.page(user, after, query.limit())
    }

    /// `known` is the query's [`known_page`](Self::known_page). A chat without a `permit` is left
    /// out. The answer should fit into `bytes_max`.
    pub(super) async fn list_within(
        &self,
        user: &Text,
        query: &ChatQuery,
        known: Option<&KnownPage>,
        bytes_max: usize,
        permit: impl Fn(&TopicMembership) -> Option<Permit>,
    ) -> Result<ChatList, Failure> {
        self.require_chats()?;
        let _startup = self.startups.begin();
        let owner = self.owner(user, query.filter.as_ref());
        let cursor = query
            .after
            .as_deref()
            .map(|it| Cursor::parse(it, &owner))
            .transpose()?;
        let since = query
            .since
            .as_deref()
            .map(|it| SyncPoint::parse_since(it, &owner));
        let (since, mut list) = (since.transpose()?, ChatList::default());
        let (mut point, mut rows) = self.rows(user, query, known, permit).await?;
        // All pages show the logs as the first one did, so no chat moves past the cursor.
        let first = cursor.as_ref().map(|it| &it.first);
        if let Some((first, _)) = first {
            point.continue_from(first);
        }
        for row in &mut rows {
            row.index = point.indexes.get(&row.partition).map_or(0, |it| *it);
        }
        let mut is_partial = since.is_some() && first.is_some_and(|it| it.1);
        let (last, mut point) = if let Some((page, (first, _))) = known.zip(first) {
            let mut point = first.clone();
            point.is_unreliable |= !self.fill_known(user, query, page, &mut rows).await?;
            let last = page.places().last().filter(|it| it.1.is_some());
            let last = last.map(|(it, order)| (order, it.active_ms, it.topic.clone()));
            (last, point)
        } else {
            match (&since, &cursor) {
                (Some(since), None) => {
                    let points = (since, &point);
                    is_partial = self
                        .keep_changed_on_first_page(&mut rows, points, &mut list, bytes_max)
                        .await?;
                }
                (Some(since), Some(_)) if since.cluster == point.cluster => {
                    let changes = self.changes(&rows, since).await?;
                    changes.apply(&mut rows, is_partial);
                }
                _ => {}
            }
            let has_next = self
                .fill_page(user, query, cursor.as_ref(), &mut rows)
                .await?;
            let last = rows.last().filter(|_| has_next);
            let last = last.map(|it| (it.chat.order, it.chat.active_ms, it.topic.clone()));
            let checked = first.map(|it| it.0.clone().checked_against(&point));
            (last, checked.unwrap_or(point))
        };
        list.chats = rows.into_iter().map(|it| self.finish(it)).collect();
        point.is_unreliable |= list.chats.iter().any(|it| it.incomplete);
        list.sync = point.encode(&owner);
        list.cursor_prefix = Cursor::prefix(&list.sync, is_partial);
        list.next = last.map(|(order, active_ms, topic)| {
            let rank = (Reverse(active_ms), topic.as_str());
            Cursor::encode(&list.cursor_prefix, order, rank)
        });
        Ok(list)
    }

    fn policy(&self) -> Arc<Policy> {
        Arc::clone(&self.cluster.access.policy().borrow())
    }

    /// Binds a `sync` or a cursor to its user, its filter and its cluster.
    fn owner(&self, user: &Text, filter: Option<&TopicFilter>) -> String {
        let filter = filter.map(|it| format!("\0{it}")).unwrap_or_default();
        format!(
            "{}{user}{filter}",
            self.history.id(PartitionId(0), Position::START)
        )
    }

    /// Clients of release 0.5.0 do not know `gap`. A `latest` above their cursor makes them request
    /// a page, which reports the gap. Its library also drops the range of a row without `upto`.
    fn finish(&self, mut row: Row) -> Chat {
        if row.chat.gap {
            row.chat.latest = Some(self.history.id(row.partition, Position::end_of(row.index)));
            row.chat.upto = None;
        }
        row.chat
    }

    /// The user's chats without their messages, or only those of a `known` page. Also returns the
    /// point up to which the messages are to be read.
    async fn rows(
        &self,
        user: &Text,
        query: &ChatQuery,
        known: Option<&KnownPage>,
        permit: impl Fn(&TopicMembership) -> Option<Permit>,
    ) -> Result<(SyncPoint, Vec<Row>), Failure> {
        let only = known.into_iter().flat_map(KnownPage::topics);
        let only = only.map(ToString::to_string).collect();
        let memberships = self.cluster.memberships.with_changes(user, only).await;
        let (marks, memberships) = memberships.map_err(unavailable)?;
        let (mut digests, mut rows) = (Digests::new(self.cluster.history.rules()), Vec::new());
        let is_selected =
            |it: &&TopicMembership| selects(query.filter.as_ref(), it.filter.as_str());
        for membership in memberships.iter().filter(is_selected) {
            // A membership with a wildcard is no chat.
            let Ok(topic) = TopicName::try_from(membership.filter.as_str()) else {
                continue;
            };
            let permit = permit(membership);
            let scope = digests.add(&topic, membership, permit.as_ref());
            rows.extend(permit.map(|it| self.row(topic, membership, it, scope)));
        }
        count_rows(memberships.len());
        // A client clears a chat up to the `upto` of its row.
        let chats = rows.iter().map(|it| it.topic.clone().into());
        self.cluster.qos0.settle_history(chats).await;
        let read = rows.iter().filter(|it| it.selection.is_some());
        let indexes = self.indexes(read.map(|it| it.partition).collect()).await?;
        Ok((digests.into_point(self.cluster.id(), marks, indexes), rows))
    }

    /// Takes a read index of each partition.
    async fn indexes(
        &self,
        partitions: BTreeSet<PartitionId>,
    ) -> Result<Vec<(PartitionId, u64)>, Failure> {
        let indexes = partitions.into_iter().map(async |partition| {
            Ok::<_, Failure>((partition, self.history.index(partition).await?))
        });
        try_join_all(Vec::from_iter(indexes)).await
    }

    /// Keeps the rows of the page that follows the cursor, and completes them. Returns whether
    /// another page follows. Many clients read only the first page, so only a later one leaves its
    /// order behind.
    async fn fill_page(
        &self,
        user: &Text,
        query: &ChatQuery,
        cursor: Option<&Cursor<'_>>,
        rows: &mut Vec<Row>,
    ) -> Result<bool, Failure> {
        let limit = query.limit();
        let after = cursor.map(|it| it.rank);
        let keeps_order = cursor.is_some();
        if after.is_none() && rows.len() <= limit {
            count_early(rows, user, query.count_max());
        }
        // One more than the limit shows whether another page follows.
        let keep_page = |rows: &mut Vec<Row>| {
            rows.sort_unstable_by(|a, b| a.chat.rank().cmp(&b.chat.rank()));
            rows.truncate(limit + 1);
        };
        let reads =
            by_partition(rows.drain(..), |it| it.partition).map(async |(partition, mut rest)| {
                let (mut page, mut searches) = (Vec::new(), SEARCHES_MAX);
                let mut places = Vec::new();
                while !rest.is_empty() {
                    let mut rows =
                        rest.split_off(rest.len().saturating_sub(HISTORY_SELECTIONS_MAX));
                    self.find_newest(partition, &mut rows, &mut searches)
                        .await?;
                    rows.retain(|it| after.is_none_or(|after| it.chat.rank() > after));
                    places.extend(rows.iter().filter(|_| keeps_order).map(Row::place));
                    page.append(&mut rows);
                    keep_page(&mut page);
                }
                Ok::<_, Failure>((page, places))
            });
        let mut places = Vec::new();
        for (mut page, mut some) in try_join_all(Vec::from_iter(reads)).await? {
            rows.append(&mut page);
            places.append(&mut some);
        }
        keep_page(rows);
        let has_next = rows.len() > limit;
        rows.truncate(limit);
        if places.len() > 1 {
            let page = KnownPage::first_of(places, limit);
            self.orders.insert(user, &page);
            for (row, (_, order)) in rows.iter_mut().zip(page.places()) {
                row.chat.order = order;
            }
        }
        self.complete(user, query.count_max(), rows).await?;
        Ok(has_next)
    }

    /// Completes the rows of a known page, and puts them in its order. Returns whether the user
    /// still has all its chats, with the same joins and permissions.
    async fn fill_known(
        &self,
        user: &Text,
        query: &ChatQuery,
        page: &KnownPage,
        rows: &mut Vec<Row>,
    ) -> Result<bool, Failure> {
        magpie_failpoint::case!("a page of chats follows a remembered order");
        count_early(rows, user, query.count_max());
        let reads =
            by_partition(rows.drain(..), |it| it.partition).map(async |(partition, mut rows)| {
                let mut searches = SEARCHES_MAX;
                self.find_newest(partition, &mut rows, &mut searches)
                    .await?;
                Ok::<_, Failure>(rows)
            });
        let found = try_join_all(Vec::from_iter(reads)).await?.into_iter();
        let mut found = BTreeMap::from_iter(found.flatten().map(|it| (it.topic.clone(), it)));
        let mut is_unchanged = true;
        for (place, order) in page.places() {
            let row = found.remove(&place.topic);
            is_unchanged &= row.as_ref().is_some_and(|it| it.terms() == place.terms);
            if let Some(mut row) = row {
                row.chat.active_ms = place.active_ms;
                row.chat.gap = place.has_gap;
                row.chat.order = order;
                rows.push(row);
            }
        }
        self.complete(user, query.count_max(), rows).await?;
        Ok(is_unchanged)
    }

    /// Adds the unread counts and the edits to rows that have their newest messages.
    async fn complete(&self, user: &Text, count_max: u32, rows: &mut [Row]) -> Result<(), Failure> {
        let unread = rows
            .iter_mut()
            .filter(|it| it.newest > it.read && !it.is_counted);
        let unread = by_partition(unread, |it| it.partition);
        let counts =
            unread.map(|(partition, rows)| self.count_unread(partition, rows, user, count_max));
        try_join_all(Vec::from_iter(counts)).await?;
        let edited = by_partition(
            rows.iter_mut()
                .filter(|it| it.has_edits && it.chat.newest.is_some()),
            |it| it.partition,
        );
        try_join_all(Vec::from_iter(
            edited.map(|(partition, rows)| self.find_edits(partition, rows)),
        ))
        .await?;
        Ok(())
    }

    fn row(
        &self,
        topic: TopicName,
        membership: &TopicMembership,
        permit: Permit,
        scope: String,
    ) -> Row {
        let partition = self.cluster.partition_of(&topic);
        Row {
            chat: Chat {
                marked: self.marked(membership, partition),
                joined: self.history.id(partition, membership.joined()),
                joined_at_ms: membership.start.at_ms,
                publish: membership.options.may_publish && !permit.is_silenced,
                data: membership.texts.data.as_ref().map(String::from),
                scope,
                latest: None,
                unread: 0,
                mentions: 0,
                more: false,
                newest: None,
                newest_edit: None,
                upto: None,
                incomplete: false,
                gap: false,
                active_ms: membership.start.at_ms,
                order: None,
            },
            partition,
            read: membership.read(),
            changed_at: membership.marker.changed_at,
            latest: None,
            newest: Position::START,
            upto: Position(u64::MAX),
            quiet_ms: 0,
            has_edits: false,
            early_count: None,
            is_counted: false,
            index: 0,
            selection: self.selection(&topic, membership, permit.windows),
            is_silenced: permit.is_silenced,
            topic,
        }
    }

    /// Selects a chat's newest message; `None` if the user may read no history.
    fn selection(
        &self,
        topic: &TopicName,
        membership: &TopicMembership,
        windows: Vec<HistoryWindow>,
    ) -> Option<HistorySelection> {
        let windows = without_cleared(windows, membership.marker.cleared);
        Some(HistorySelection {
            is_newest_first: true,
            is_for_chats: true,
            accepts_awaited: true,
            ..self.history.select(topic, windows, 1).ok()?
        })
    }
}

/// Counts chats that a request reads.
fn count_rows(rows: usize) {
    magpie_metrics::CHAT_ROWS_READ_TOTAL.increment(rows as u64);
}

fn by_partition<T>(
    rows: impl Iterator<Item = T>,
    partition: fn(&T) -> PartitionId,
) -> impl Iterator<Item = (PartitionId, Vec<T>)> {
    let mut groups = BTreeMap::<_, Vec<T>>::new();
    rows.for_each(|row| groups.entry(partition(&row)).or_default().push(row));
    groups.into_iter()
}
