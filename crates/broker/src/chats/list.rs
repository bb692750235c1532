//! A user's chat list, with the newest messages and the unread counts.
//!
//! A list reads the markers from the user's partition, then the newest message of every chat, and then counts only in the chats of the page
//! whose newest message is unread. If all chats fit into the page, one read does both. With
//! `since`, it first drops the chats that have not changed.

mod changes;
mod sync;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::try_join_all;
use magpie_access::{Action, Modes, Policy, Subject};
use magpie_cluster::{HISTORY_SELECTIONS_MAX, HistoryPage, HistorySelection, HistoryWindow};
use magpie_codec::{Text, TopicName};
use magpie_state::{PartitionId, Position, TopicMembership, Version, VisibleHistory};
use serde::{Deserialize, Serialize};

use self::sync::{Cursor, Digests, SyncPoint};
use super::{Chats, Marked};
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
}

/// A page of a user's chats.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ChatList {
    /// The latest activity first.
    pub chats: Vec<Chat>,
    /// The `after` of the next page; `None` on the last.
    pub next: Option<String>,
    /// The `since` of a later list; `None` before data format 6.
    #[serde(default)]
    pub sync: Option<String>,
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
    pub marked: Marked,
    /// The id at which the membership began.
    #[serde(default)]
    pub joined: String,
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
}

/// A chat while its list is read.
struct Row {
    chat: Chat,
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
    /// Every replica can count mentions.
    counts_mentions: bool,
    /// The read index of the partition, which all reads of a list share.
    index: u64,
    /// The selection of the newest message; `None` if the user may read no history.
    selection: Option<HistorySelection>,
}

impl Row {
    /// The selection that counts the messages of others after the marker.
    fn unread(&self, user: &Text, count_max: u32) -> Option<HistorySelection> {
        Some(HistorySelection {
            above: self.read,
            limit: count_max,
            only_count: true,
            except_sender: Some(user.clone()),
            mentions_of: self.counts_mentions.then(|| user.clone()),
            ..self.selection.clone()?
        })
    }
}

impl Chat {
    /// The `after` of the chats that follow this one.
    pub(super) fn cursor(&self, prefix: &str) -> String {
        format!("{prefix}{}:{}", self.active_ms, self.marked.topic)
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
        let policy = Arc::clone(&self.cluster.access.policy().borrow());
        let subject = Subject {
            is_superuser: policy.user(user).is_some_and(|it| it.is_superuser),
            ..Subject::user(user.clone(), Text::default())
        };
        let windows = |it: &TopicMembership| undenied_windows(&policy, &subject, it);
        let list = self.list_within(user, query, usize::MAX, windows).await;
        count_request("http", &list);
        list
    }

    /// `windows` returns the user's permission to read a chat's history; `None` leaves the chat out. The answer should fit into `bytes_max`.
    pub(super) async fn list_within(
        &self,
        user: &Text,
        query: &ChatQuery,
        bytes_max: usize,
        windows: impl Fn(&TopicMembership) -> Option<Vec<HistoryWindow>>,
    ) -> Result<ChatList, Failure> {
        self.require_chats()?;
        let _startup = self.startups.begin();
        let owner = format!("{}{user}", self.history.id(PartitionId(0), Position::START));
        let cursor = query
            .after
            .as_deref()
            .map(|it| Cursor::parse(it, &owner))
            .transpose()?;
        let since = query.since.as_deref().map(|it| {
            self.require_live_chats()
                .and_then(|()| SyncPoint::parse_since(it, &owner))
        });
        let (since, mut list) = (since.transpose()?, ChatList::default());
        let (mut point, mut rows) = self.rows(user, windows).await?;
        // All pages show the logs as the first one did, so no chat moves past the cursor.
        let first = cursor.as_ref().and_then(|it| it.first.as_ref());
        if let Some((first, _)) = first {
            point.continue_from(first);
        }
        for row in &mut rows {
            row.index = point.indexes.get(&row.partition).map_or(0, |it| *it);
        }
        let is_partial = match (&since, &cursor) {
            (None, _) => false,
            (Some(since), None) => {
                self.keep_changed_on_first_page(&mut rows, (since, &point), &mut list, bytes_max)
                    .await?
            }
            (Some(since), Some(_)) => {
                let is_partial = first.is_some_and(|it| it.1);
                if since.cluster == point.cluster {
                    let changes = self.changes(&rows, since).await?;
                    changes.apply(&mut rows, is_partial);
                }
                is_partial
            }
        };
        let has_next = self
            .fill_page(user, query, cursor.as_ref().map(|it| it.rank), &mut rows)
            .await?;
        list.chats = rows.into_iter().map(|it| self.finish(it)).collect();
        // The cursor of an older release has no point to continue from.
        if self.cluster.allows(Version::LIVE_CHATS)
            && cursor.as_ref().is_none_or(|it| it.first.is_some())
        {
            let mut point =
                first.map_or_else(|| point.clone(), |it| it.0.clone().checked_against(&point));
            point.is_unreliable |= list.chats.iter().any(|it| it.incomplete);
            let sync = point.encode(&owner);
            (list.cursor_prefix, list.sync) = (Cursor::prefix(&sync, is_partial), Some(sync));
        }
        list.next = list
            .chats
            .last()
            .filter(|_| has_next)
            .map(|it| it.cursor(&list.cursor_prefix));
        Ok(list)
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

    /// The user's chats without their messages, and the point up to which those are to be read.
    async fn rows(
        &self,
        user: &Text,
        windows: impl Fn(&TopicMembership) -> Option<Vec<HistoryWindow>>,
    ) -> Result<(SyncPoint, Vec<Row>), Failure> {
        let memberships = self.cluster.memberships.with_changes(user).await;
        let (marks, memberships) = memberships.map_err(unavailable)?;
        let (mut digests, mut rows) = (Digests::new(self.cluster.history.rules()), Vec::new());
        for membership in &memberships {
            // A membership with a wildcard is no chat.
            let Ok(topic) = TopicName::try_from(membership.filter.as_str()) else {
                continue;
            };
            let windows = windows(membership);
            let scope = digests.add(&topic, membership, windows.as_deref());
            rows.extend(windows.map(|it| self.row(&topic, membership, it, scope)));
        }
        let read = rows.iter().filter(|it| it.selection.is_some());
        let indexes = BTreeSet::from_iter(read.map(|it| it.partition)).into_iter();
        let indexes = indexes.map(async |partition| {
            Ok::<_, Failure>((partition, self.history.index(partition).await?))
        });
        let indexes = try_join_all(Vec::from_iter(indexes)).await?;
        Ok((digests.into_point(self.cluster.id(), marks, indexes), rows))
    }

    /// Keeps the rows of the page that follows `after`, and completes them. Returns whether another page follows.
    async fn fill_page(
        &self,
        user: &Text,
        query: &ChatQuery,
        after: Option<(Reverse<u64>, &str)>,
        rows: &mut Vec<Row>,
    ) -> Result<bool, Failure> {
        let limit = query.limit.unwrap_or(LIMIT_MAX).clamp(1, LIMIT_MAX) as usize;
        let count_max = query.count_max.unwrap_or(COUNT_DEFAULT).clamp(1, COUNT_MAX);
        if after.is_none() && rows.len() <= limit.min(HISTORY_SELECTIONS_MAX / 2) {
            for row in rows.iter_mut() {
                row.early_count = row.unread(user, count_max);
            }
        }
        // One more than the limit shows whether another page follows.
        let keep_page = |rows: &mut Vec<Row>| {
            rows.retain(|it| after.is_none_or(|after| it.chat.rank() > after));
            rows.sort_unstable_by(|a, b| a.chat.rank().cmp(&b.chat.rank()));
            rows.truncate(limit + 1);
        };
        let reads =
            by_partition(rows.drain(..), |it| it.partition).map(async |(partition, mut rest)| {
                let (mut page, mut searches) = (Vec::new(), SEARCHES_MAX);
                while !rest.is_empty() {
                    let mut rows =
                        rest.split_off(rest.len().saturating_sub(HISTORY_SELECTIONS_MAX));
                    self.find_newest(partition, &mut rows, &mut searches)
                        .await?;
                    page.append(&mut rows);
                    keep_page(&mut page);
                }
                Ok::<_, Failure>(page)
            });
        let pages = try_join_all(Vec::from_iter(reads)).await?;
        rows.extend(pages.into_iter().flatten());
        keep_page(rows);
        let has_next = rows.len() > limit;
        rows.truncate(limit);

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
        Ok(has_next)
    }

    fn row(
        &self,
        topic: &TopicName,
        membership: &TopicMembership,
        windows: Vec<HistoryWindow>,
        scope: String,
    ) -> Row {
        let partition = self.cluster.partition_of(topic);
        let windows = without_cleared(windows, membership.marker.cleared);
        let selection = self.history.select(topic, windows, 1).ok();
        Row {
            chat: Chat {
                marked: self.marked(membership, partition),
                joined: self.history.id(partition, membership.joined()),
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
            counts_mentions: self.cluster.allows(Version::MENTIONS),
            index: 0,
            selection: selection.map(|it| HistorySelection {
                is_newest_first: true,
                is_for_chats: true,
                accepts_awaited: true,
                ..it
            }),
        }
    }

    /// A reply that is full needs another read. One without any message has only searches that have stopped at their limit, and each of
    /// those continues while `searches` are left.
    async fn find_newest(
        &self,
        partition: PartitionId,
        rows: &mut [Row],
        searches: &mut usize,
    ) -> Result<(), Failure> {
        let mut open = Vec::from_iter(
            rows.iter_mut()
                .filter_map(|it| Some((it.selection.clone()?, it))),
        );
        while !open.is_empty() {
            let (selections, mut rows): (Vec<_>, Vec<_>) =
                std::mem::take(&mut open).into_iter().unzip();
            let pages = self
                .read_and_count(partition, &mut rows, selections.clone())
                .await?;
            let may_be_full = pages.iter().any(|it| !it.messages.is_empty());
            for ((mut selection, row), page) in selections.into_iter().zip(rows).zip(pages) {
                selection.upto = selection.upto.min(page.upto);
                if let Some((position, time_ms)) = page.quiet {
                    (row.upto, row.quiet_ms) = (Position(position.0 - 1), time_ms);
                    magpie_failpoint::case!("a listed chat ends with an edit", page.has_edits);
                }
                row.upto = row.upto.min(page.upto);
                row.chat.upto = page.floor.map(|_| self.history.id(partition, row.upto));
                row.latest = row.latest.max(page.latest);
                row.chat.latest = row.latest.map(|it| self.history.id(partition, it));
                row.has_edits |= page.has_edits;
                row.chat.incomplete = page.is_awaited;
                if let Some(stored) = page.messages.first() {
                    (row.newest, row.chat.active_ms) = (stored.position, stored.published_ms);
                    row.chat.newest = Some(self.history.preview(partition, stored));
                    // Later reads of this list must not see later messages.
                    row.selection = Some(HistorySelection {
                        after: None,
                        ..selection
                    });
                } else if let Some(next) = page.next.filter(|_| !page.is_awaited) {
                    if may_be_full || *searches > 0 {
                        *searches -= usize::from(!may_be_full);
                        selection.after = Some(next);
                        open.push((selection, row));
                    } else {
                        metrics::counter!("magpie_chat_searches_stopped_total").increment(1);
                        // The newest message is at most this recent.
                        let chat = &mut row.chat;
                        chat.active_ms = chat.active_ms.max(row.quiet_ms);
                        (chat.incomplete, chat.more, chat.upto) = (true, next.1 > row.read, None);
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads one selection for each row. Their early counts share the read.
    async fn read_and_count(
        &self,
        partition: PartitionId,
        rows: &mut [&mut Row],
        mut selections: Vec<HistorySelection>,
    ) -> Result<Vec<HistoryPage>, Failure> {
        selections.extend(rows.iter().filter_map(|it| it.early_count.clone()));
        let mut pages = self
            .history
            .read_upto(partition, rows[0].index, &selections)
            .await?;
        let counts = pages.split_off(rows.len());
        let counted = rows
            .iter_mut()
            .filter_map(|it| Some((it.early_count.take()?.limit, it)));
        for ((limit, row), page) in counted.zip(counts) {
            // A count that quiet messages have cut short is repeated from the newest message.
            row.is_counted = !page.is_awaited && (page.next.is_none() || page.count == limit);
            if row.is_counted {
                row.chat.unread = page.count;
                row.chat.mentions = page.mentions;
                row.chat.more = page.next.is_some();
            }
        }
        Ok(pages)
    }

    /// The search passes no more messages than that for the newest one did.
    async fn find_edits(&self, partition: PartitionId, rows: Vec<&mut Row>) -> Result<(), Failure> {
        let search = |row: &Row| {
            Some(HistorySelection {
                above: row.newest,
                edits_of: Some(row.newest),
                ..row.selection.clone()?
            })
        };
        let mut open = Vec::from_iter(rows.into_iter().filter_map(|it| Some((search(it)?, it))));
        while !open.is_empty() {
            let (selections, rows): (Vec<_>, Vec<_>) =
                std::mem::take(&mut open).into_iter().unzip();
            let pages = self
                .history
                .read_upto(partition, rows[0].index, &selections)
                .await?;
            for ((selection, row), page) in selections.into_iter().zip(rows).zip(pages) {
                row.chat.newest_edit = page
                    .messages
                    .first()
                    .map(|it| self.history.preview(partition, it));
                if page.messages.is_empty() && page.next.is_some() && !page.is_awaited {
                    open.push((
                        HistorySelection {
                            after: page.next,
                            ..selection
                        },
                        row,
                    ));
                }
            }
        }
        Ok(())
    }

    async fn count_unread(
        &self,
        partition: PartitionId,
        rows: Vec<&mut Row>,
        user: &Text,
        count_max: u32,
    ) -> Result<(), Failure> {
        let selection = |row: &&mut Row| {
            Some(HistorySelection {
                upto: row.newest,
                ..row.unread(user, count_max)?
            })
        };
        // A row with a newest message has a selection.
        let selections: Vec<_> = rows.iter().filter_map(selection).collect();
        let pages = self
            .history
            .read_upto(partition, rows[0].index, &selections)
            .await?;
        for (row, page) in rows.into_iter().zip(pages) {
            (row.chat.unread, row.chat.more) = (page.count, page.next.is_some() || page.is_awaited);
            row.chat.mentions = page.mentions;
            row.chat.incomplete = page.is_awaited;
        }
        Ok(())
    }
}

fn by_partition<T>(
    rows: impl Iterator<Item = T>,
    partition: fn(&T) -> PartitionId,
) -> impl Iterator<Item = (PartitionId, Vec<T>)> {
    let mut groups = BTreeMap::<_, Vec<T>>::new();
    rows.for_each(|row| groups.entry(partition(&row)).or_default().push(row));
    groups.into_iter()
}

/// The [`own_windows`] that no rule denies; `None` if one denies the whole chat.
fn undenied_windows(
    policy: &Policy,
    subject: &Subject,
    membership: &TopicMembership,
) -> Option<Vec<HistoryWindow>> {
    let chat = membership.filter.as_str();
    if policy.hides(subject, chat) {
        return None;
    }
    if policy.undenied(subject, Action::History, chat) == Modes::NONE {
        return Some(Vec::new());
    }
    Some(own_windows(membership))
}

/// The history that a membership alone lets its user read.
fn own_windows(membership: &TopicMembership) -> Vec<HistoryWindow> {
    let above = match membership.options.history {
        VisibleHistory::None => return Vec::new(),
        VisibleHistory::Joined => membership.joined(),
        VisibleHistory::All => Position::START,
    };
    vec![HistoryWindow {
        above,
        ..HistoryWindow::ALL
    }]
}
