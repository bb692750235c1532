//! A user's chats: the list with the newest messages and unread counts, the user's markers, and those of the other members.
//!
//! A list reads the markers from the user's partition, then the newest message of every chat, and then counts only in the chats of the page
//! whose newest message is unread.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use futures::future::try_join_all;
use magpie_cluster::{HISTORY_SELECTIONS_MAX, HistorySelection, HistoryWindow, Mark};
use magpie_codec::{Text, TopicFilter, TopicName};
use magpie_state::{ClientId, PartitionId, Position, TopicMembership, VisibleHistory};
use serde::{Deserialize, Serialize};

use super::request::{COUNT_DEFAULT, COUNT_MAX};
use super::{Code, Failure, LIMIT_MAX, PageMessage, Reader, count_request, unavailable};
use crate::clock;

/// The members that one request for readers looks at.
const READERS_MAX: u32 = 1000;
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
}

/// A page of a user's chats.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ChatList {
    /// The latest activity first.
    pub chats: Vec<Chat>,
    /// The `after` of the next page; `None` on the last.
    pub next: Option<String>,
}

/// One chat of a user.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Chat {
    /// The topic, the marker and the mute.
    #[serde(flatten)]
    pub marked: Marked,
    /// The messages of others after the marker.
    pub unread: u32,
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
    /// The time of `newest`, or else of the join.
    #[serde(skip)]
    active_ms: u64,
}

/// A user's marker in a chat.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Marked {
    /// The chat.
    pub topic: String,
    /// The id up to which the user has read.
    pub read: String,
    /// The end of the mute, in Unix milliseconds; `None` if it is not muted.
    pub muted_until_ms: Option<u64>,
}

/// A change of a marker, as the caller gave it.
#[derive(Debug, Clone, Default)]
pub struct MarkRequest {
    /// The id up to which the user has read.
    pub read: Option<String>,
    /// The end of the mute; 0 ends it.
    pub muted_until_ms: Option<u64>,
}

/// The members of a chat that show their markers.
#[derive(Serialize)]
pub(super) struct Readers {
    pub(super) readers: Vec<MemberMarker>,
    pub(super) next: Option<String>,
}

#[derive(Serialize)]
pub(super) struct MemberMarker {
    pub(super) user: String,
    read: String,
}

/// A chat while its list is read.
struct Row {
    chat: Chat,
    partition: PartitionId,
    read: Position,
    newest: Position,
    /// Precedes the quiet messages that follow the newest one.
    upto: Position,
    /// The time of the oldest of those.
    quiet_ms: u64,
    /// An edit of some message follows the newest one.
    has_edits: bool,
    /// The read index of the partition, which all reads of a list share.
    index: u64,
    /// The selection of the newest message; `None` if the user may read no history.
    selection: Option<HistorySelection>,
}

impl Chat {
    /// The `after` of the chats that follow this one.
    pub(super) fn cursor(&self) -> String {
        format!("{}:{}", self.active_ms, self.marked.topic)
    }

    fn rank(&self) -> (Reverse<u64>, &str) {
        (Reverse(self.active_ms), &self.marked.topic)
    }
}

impl Reader {
    /// Lists a user's chats for the HTTP API, with the history that their memberships allow.
    ///
    /// # Errors
    /// Chats are not enabled, the query is invalid, or a partition is unavailable.
    pub async fn chats(&self, user: &Text, query: &ChatQuery) -> Result<ChatList, Failure> {
        let windows = |it: &TopicMembership| {
            let above = match it.options.history {
                VisibleHistory::None => None,
                VisibleHistory::Joined => it.start.since.first().map(|it| it.1),
                VisibleHistory::All => Some(Position::START),
            };
            Some(Vec::from_iter(above.map(|above| HistoryWindow {
                above,
                ..HistoryWindow::ALL
            })))
        };
        let list = self.chats_within(user, query, windows).await;
        count_request("http", &list);
        list
    }

    /// Changes a user's marker. `by` is the client that needs no notice of it.
    ///
    /// # Errors
    /// Chats are not enabled, the id is invalid, the user is no member, or a partition is unavailable.
    pub async fn mark(
        &self,
        user: Text,
        chat: TopicName,
        by: ClientId,
        request: MarkRequest,
    ) -> Result<Marked, Failure> {
        self.require_chats()?;
        let partition = self.cluster.partition_of(&chat);
        let read = request
            .read
            .map(|id| self.position(&id, partition, "read"))
            .transpose()?;
        // A marker never moves back, so a wrong one could not be corrected.
        if let Some(read) = read
            && !self
                .cluster
                .subscriptions
                .has_committed(partition, read)
                .await
                .map_err(unavailable)?
        {
            return Err(Failure::invalid("read", "no message has this id yet"));
        }
        let muted_until_ms = request.muted_until_ms;
        if read.is_none() && muted_until_ms.is_none() {
            let error = "the request needs read, muted_until_ms, or both";
            return Err(Failure::new(Code::BadRequest, error));
        }
        let marked = self
            .cluster
            .memberships
            .mark(Mark {
                user,
                chat,
                by,
                read,
                muted_until_ms,
            })
            .await;
        let membership = marked.map_err(unavailable)?.ok_or_else(no_member)?;
        Ok(self.marked(&membership, partition))
    }

    /// `windows` returns the user's permission to read a chat's history; `None` leaves the chat out.
    pub(super) async fn chats_within(
        &self,
        user: &Text,
        query: &ChatQuery,
        windows: impl Fn(&TopicMembership) -> Option<Vec<HistoryWindow>>,
    ) -> Result<ChatList, Failure> {
        self.require_chats()?;
        let _startup = self.startups.begin();
        let after = query.after.as_deref().map(parse_cursor).transpose()?;
        let limit = query.limit.unwrap_or(LIMIT_MAX).clamp(1, LIMIT_MAX) as usize;
        let memberships = self.cluster.memberships.of_user(user, "", u32::MAX).await;
        let (_, memberships) = memberships.map_err(unavailable)?;
        let rows = memberships
            .iter()
            .filter_map(|it| self.row(it, windows(it)?));
        // One more than the limit shows whether another page follows.
        let keep_page = |rows: &mut Vec<Row>| {
            rows.retain(|it| after.is_none_or(|after| it.chat.rank() > after));
            rows.sort_unstable_by(|a, b| a.chat.rank().cmp(&b.chat.rank()));
            rows.truncate(limit + 1);
        };
        let reads = by_partition(rows, |it| it.partition).map(async |(partition, mut rest)| {
            let (mut page, mut searches) = (Vec::new(), SEARCHES_MAX);
            if rest.iter().any(|it| it.selection.is_some()) {
                let index = self.index(partition).await?;
                rest.iter_mut().for_each(|it| it.index = index);
            }
            while !rest.is_empty() {
                let mut rows = rest.split_off(rest.len().saturating_sub(HISTORY_SELECTIONS_MAX));
                self.find_newest(partition, &mut rows, &mut searches)
                    .await?;
                page.append(&mut rows);
                keep_page(&mut page);
            }
            Ok::<_, Failure>(page)
        });
        let mut rows = Vec::from_iter(
            try_join_all(Vec::from_iter(reads))
                .await?
                .into_iter()
                .flatten(),
        );
        keep_page(&mut rows);
        let next = (rows.len() > limit).then(|| rows[limit - 1].chat.cursor());
        rows.truncate(limit);

        let count_max = query.count_max.unwrap_or(COUNT_DEFAULT).clamp(1, COUNT_MAX);
        let unread = by_partition(rows.iter_mut().filter(|it| it.newest > it.read), |it| {
            it.partition
        });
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
        let chats = rows.into_iter().map(|it| it.chat).collect();
        Ok(ChatList { chats, next })
    }

    pub(super) async fn readers(
        &self,
        user: &Text,
        chat: &TopicName,
        after: &str,
    ) -> Result<Readers, Failure> {
        self.require_chats()?;
        let own = self
            .cluster
            .memberships
            .of_user_and_filter(user, chat.as_str())
            .await;
        if !own
            .map_err(unavailable)?
            .ok_or_else(no_member)?
            .options
            .receipts
        {
            let error = "the user's membership does not allow receipts";
            return Err(Failure::new(Code::NotAuthorized, error));
        }
        let (filter, partition) = (
            TopicFilter::from(chat.clone()),
            self.cluster.partition_of(chat),
        );
        let members = self
            .cluster
            .memberships
            .of_filter(&filter, after, READERS_MAX)
            .await;
        let members = members.map_err(unavailable)?;
        // A join counts as read for the member's own list, but not as a receipt.
        let showing = members
            .iter()
            .filter(|it| it.options.receipts && it.marker.read > Position::START);
        let readers = showing.map(|it| MemberMarker {
            user: it.user.to_string(),
            read: self.id(partition, it.marker.read),
        });
        let last = members.get(READERS_MAX as usize - 1);
        Ok(Readers {
            readers: readers.collect(),
            next: last.map(|it| it.user.to_string()),
        })
    }

    fn require_chats(&self) -> Result<(), Failure> {
        if !self.cluster.memberships.has_chats() {
            let error = "chats are not enabled: set cluster.chats on all nodes";
            return Err(Failure::new(Code::NotEnabled, error));
        }
        let allowed = self.cluster.memberships.require_chats();
        allowed.map_err(|error| Failure::new(Code::NotEnabled, error.to_string()))
    }

    fn marked(&self, membership: &TopicMembership, partition: PartitionId) -> Marked {
        Marked {
            topic: membership.filter.to_string(),
            read: self.id(partition, membership.read()),
            muted_until_ms: Some(membership.marker.muted_until_ms)
                .filter(|it| *it > clock::wall_ms()),
        }
    }

    /// Returns `None` for a membership with a wildcard.
    fn row(&self, membership: &TopicMembership, windows: Vec<HistoryWindow>) -> Option<Row> {
        let topic = TopicName::try_from(membership.filter.as_str()).ok()?;
        let partition = self.cluster.partition_of(&topic);
        let selection = self.select(&topic, windows, 1).ok();
        Some(Row {
            chat: Chat {
                marked: self.marked(membership, partition),
                unread: 0,
                more: false,
                newest: None,
                newest_edit: None,
                upto: None,
                incomplete: false,
                active_ms: membership.start.at_ms,
            },
            partition,
            read: membership.read(),
            newest: Position::START,
            upto: Position(u64::MAX),
            quiet_ms: 0,
            has_edits: false,
            index: 0,
            selection: selection.map(|it| HistorySelection {
                is_newest_first: true,
                is_for_chats: true,
                accepts_awaited: true,
                ..it
            }),
        })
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
            let (selections, rows): (Vec<_>, Vec<_>) =
                std::mem::take(&mut open).into_iter().unzip();
            let pages = self
                .read_upto(partition, rows[0].index, &selections)
                .await?;
            let may_be_full = pages.iter().any(|it| !it.messages.is_empty());
            for ((mut selection, row), page) in selections.into_iter().zip(rows).zip(pages) {
                selection.upto = selection.upto.min(page.upto);
                if let Some((position, time_ms)) = page.quiet {
                    (row.upto, row.quiet_ms) = (Position(position.0 - 1), time_ms);
                }
                row.upto = row.upto.min(page.upto);
                row.chat.upto = page.floor.map(|_| self.id(partition, row.upto));
                row.has_edits |= page.has_edits;
                row.chat.incomplete = page.is_awaited;
                if let Some(stored) = page.messages.first() {
                    (row.newest, row.chat.active_ms) = (stored.position, stored.published_ms);
                    row.chat.newest = Some(self.preview(partition, stored));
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
                .read_upto(partition, rows[0].index, &selections)
                .await?;
            for ((selection, row), page) in selections.into_iter().zip(rows).zip(pages) {
                row.chat.newest_edit = page.messages.first().map(|it| self.preview(partition, it));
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
                above: row.read,
                upto: row.newest,
                limit: count_max,
                only_count: true,
                except_sender: Some(user.clone()),
                ..row.selection.clone()?
            })
        };
        // A row with a newest message has a selection.
        let selections: Vec<_> = rows.iter().filter_map(selection).collect();
        let pages = self
            .read_upto(partition, rows[0].index, &selections)
            .await?;
        for (row, page) in rows.into_iter().zip(pages) {
            (row.chat.unread, row.chat.more) = (page.count, page.next.is_some() || page.is_awaited);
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

fn parse_cursor(text: &str) -> Result<(Reverse<u64>, &str), Failure> {
    let parsed = text
        .split_once(':')
        .and_then(|(ms, topic)| Some((Reverse(ms.parse().ok()?), topic)));
    parsed.ok_or_else(|| Failure::invalid("after", "must be the next of the previous page"))
}

fn no_member() -> Failure {
    Failure::new(Code::NotAuthorized, "the user is no member of this chat")
}
