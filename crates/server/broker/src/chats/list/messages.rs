//! Reads the newest messages, their edits and the unread counts of rows, one partition at a time.

use magpie_cluster::{HISTORY_SELECTIONS_MAX, HistoryPage, HistorySelection};
use magpie_codec::Text;
use magpie_state::{PartitionId, Position};

use super::Row;
use crate::chats::Chats;
use crate::delivery::history::Failure;

impl Row {
    fn unread(&self, user: &Text, count_max: u32) -> Option<HistorySelection> {
        let newest = self.selection.clone()?;
        Some(unread_selection(newest, (user, self.read), count_max))
    }
}

/// Turns the selection of a chat's newest message into one that counts the messages of others
/// after a user's marker.
pub(super) fn unread_selection(
    newest: HistorySelection,
    (user, read): (&Text, Position),
    count_max: u32,
) -> HistorySelection {
    HistorySelection {
        above: read,
        limit: count_max,
        only_count: true,
        except_sender: Some(user.clone()),
        mentions_of: Some(user.clone()),
        ..newest
    }
}

/// A count that quiet messages have cut short is repeated from the newest message.
pub(super) const fn is_final_count(page: &HistoryPage, count_max: u32) -> bool {
    !page.is_awaited && (page.next.is_none() || page.count == count_max)
}

/// Lets the counts share the read of the newest messages, if both fit into one read.
pub(super) fn count_early(rows: &mut [Row], user: &Text, count_max: u32) {
    if rows.len() <= HISTORY_SELECTIONS_MAX / 2 {
        for row in rows {
            row.early_count = row.unread(user, count_max);
        }
    }
}

impl Chats {
    /// A reply that is full needs another read. One without any message has only searches that have stopped at their limit, and each of
    /// those continues while `searches` are left.
    pub(super) async fn find_newest(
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
                        magpie_metrics::CHAT_SEARCHES_STOPPED_TOTAL.increment(1);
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
            row.is_counted = is_final_count(&page, limit);
            if row.is_counted {
                row.chat.unread = page.count;
                row.chat.mentions = page.mentions;
                row.chat.more = page.next.is_some();
            }
        }
        Ok(pages)
    }

    /// The search passes no more messages than that for the newest one did.
    pub(super) async fn find_edits(
        &self,
        partition: PartitionId,
        rows: Vec<&mut Row>,
    ) -> Result<(), Failure> {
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

    pub(super) async fn count_unread(
        &self,
        partition: PartitionId,
        mut rows: Vec<&mut Row>,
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
        let index = rows[0].index;
        let pages = self
            .history
            .read_upto(partition, index, &selections)
            .await?;
        for (row, page) in rows.iter_mut().zip(pages) {
            (row.chat.unread, row.chat.more) = (page.count, page.next.is_some() || page.is_awaited);
            row.chat.mentions = page.mentions;
            row.chat.incomplete = page.is_awaited;
        }
        // The edits after the newest message can change the mentions.
        rows.retain(|it| it.has_edits && it.chat.unread > 0);
        let selections = Vec::from_iter(rows.iter().filter_map(|it| it.unread(user, count_max)));
        if !selections.is_empty() {
            let pages = self
                .history
                .read_upto(partition, index, &selections)
                .await?;
            let counts = rows.into_iter().zip(pages);
            for (row, page) in counts.filter(|it| is_final_count(&it.1, count_max)) {
                row.chat.mentions = page.mentions;
            }
        }
        Ok(())
    }
}
