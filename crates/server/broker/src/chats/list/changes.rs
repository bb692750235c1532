//! Finds the chats that have changed since an earlier list. That takes one short read of each, and none in a partition that has been idle.

use std::collections::BTreeSet;

use futures::future::try_join_all;
use magpie_cluster::{HISTORY_SELECTIONS_MAX, HistorySelection, HistoryWindow};
use magpie_state::{PartitionId, Position};

use super::sync::SyncPoint;
use super::{ChatList, Row, by_partition};
use crate::chats::Chats;
use crate::delivery::history::Failure;

/// The changes since a [`SyncPoint`].
#[derive(Default)]
pub(super) struct Changes {
    topics: BTreeSet<String>,
    /// The topics whose history may lack a later message, which could be a delete.
    gaps: BTreeSet<String>,
}

impl Changes {
    /// Marks the rows that have a gap. A partial list keeps only the rows that have changed.
    pub(super) fn apply(&self, rows: &mut Vec<Row>, is_partial: bool) {
        rows.retain(|it| !is_partial || self.has(it));
        for row in rows {
            row.chat.gap = self.gaps.contains(&row.chat.marked.topic);
        }
    }

    fn has(&self, row: &Row) -> bool {
        self.topics.contains(&row.chat.marked.topic)
    }
}

impl Chats {
    /// Drops the rows that have not changed, if that is known, and fills in `reset` and `unchanged`. Returns whether it has dropped them.
    pub(super) async fn keep_changed_on_first_page(
        &self,
        rows: &mut Vec<Row>,
        (since, now): (&SyncPoint, &SyncPoint),
        list: &mut ChatList,
        bytes_max: usize,
    ) -> Result<bool, Failure> {
        if since.cluster != now.cluster {
            magpie_metrics::CHAT_LIST_RESETS_TOTAL.increment(1);
            list.reset = true;
            return Ok(false);
        }
        let changes = self.changes(rows, since).await?;
        let mut is_partial = !since.is_unreliable && since.permissions == now.permissions;
        if !is_partial || since.chats != now.chats {
            let unchanged = rows.iter().filter(|it| !changes.has(it));
            let unchanged = Vec::from_iter(unchanged.map(|it| it.chat.marked.topic.clone()));
            // Rows can be spread over pages, and these names cannot.
            is_partial &= serde_json::to_vec(&unchanged).is_ok_and(|it| it.len() <= bytes_max / 2);
            list.unchanged = Some(if is_partial { unchanged } else { Vec::new() });
        }
        changes.apply(rows, is_partial);
        Ok(is_partial)
    }

    pub(super) async fn changes(
        &self,
        rows: &[Row],
        since: &SyncPoint,
    ) -> Result<Changes, Failure> {
        let reads = by_partition(rows.iter(), |it| it.partition)
            .map(|(partition, rows)| self.changes_in(partition, rows, since));
        let mut all = Changes::default();
        for mut some in try_join_all(Vec::from_iter(reads)).await? {
            all.topics.append(&mut some.topics);
            all.gaps.append(&mut some.gaps);
        }
        let marked = rows
            .iter()
            .filter(|it| since.marks == 0 || it.changed_at > since.marks);
        all.topics
            .extend(marked.map(|it| it.chat.marked.topic.clone()));
        Ok(all)
    }

    /// A partition that `since` lacks has only chats whose membership or permission has changed.
    async fn changes_in(
        &self,
        partition: PartitionId,
        rows: Vec<&Row>,
        since: &SyncPoint,
    ) -> Result<Changes, Failure> {
        let (mut changes, index) = (Changes::default(), rows[0].index);
        let Some(above) = since.indexes.get(&partition).filter(|it| **it < index) else {
            return Ok(changes);
        };
        let above = Position::end_of(*above);
        let selections = Vec::from_iter(rows.iter().filter_map(|row| {
            Some(HistorySelection {
                above,
                only_count: true,
                is_for_chats: false,
                ..row.selection.clone()?
            })
        }));
        for some in selections.chunks(HISTORY_SELECTIONS_MAX) {
            for (selection, page) in some
                .iter()
                .zip(self.history.read_upto(partition, index, some).await?)
            {
                let permitted = HistoryWindow::around(&selection.windows);
                let is_below = |(floor, floor_ms)| {
                    above.max(permitted.above) < floor && permitted.from_ms < floor_ms
                };
                let has_gap = page.crosses_gap || page.floor.is_some_and(is_below);
                if has_gap {
                    changes.gaps.insert(selection.filter.to_string());
                }
                if has_gap || page.count > 0 || page.next.is_some() || page.is_awaited {
                    changes.topics.insert(selection.filter.to_string());
                }
            }
        }
        Ok(changes)
    }
}
