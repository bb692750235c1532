//! The newest message of many topics, and the number of messages after an id: a list of chats with their unread counts.
//!
//! All topics of one partition share a read.

use std::collections::BTreeMap;

use futures::future::join_all;
use magpie_cluster::{HISTORY_AWAITED, HistorySelection, HistoryWindow};
use magpie_codec::TopicName;
use magpie_state::{LogMessage, PartitionId};
use serde::Serialize;

use super::{Code, Failure, PageMessage, Reader};

/// A larger message is listed without its payload, which bounds the memory of a list.
const NEWEST_BYTES_MAX: usize = 16 << 10;

/// One topic of a request.
#[derive(Debug)]
pub(super) struct Listed {
    pub(super) topic: TopicName,
    /// The id after which messages are counted; `None` counts all.
    pub(super) after: Option<String>,
}

/// The result for one topic.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Summary {
    pub(super) newest: Option<PageMessage>,
    count: u32,
    /// The count stopped at its cap.
    more: bool,
}

/// A selection that is not complete yet, with the index of its topic in the request.
type Part = (usize, HistorySelection);

impl Reader {
    /// Returns one result per topic, in their order. `windows` has the permission for each.
    pub(super) async fn list(
        &self,
        topics: &[Listed],
        windows: Vec<Vec<HistoryWindow>>,
        count_max: u32,
    ) -> Vec<Result<Summary, Failure>> {
        let mut results = vec![Ok(Summary::default()); topics.len()];
        let mut parts: BTreeMap<PartitionId, Vec<Part>> = BTreeMap::new();
        for (at, (listed, windows)) in topics.iter().zip(windows).enumerate() {
            let partition = self.cluster.partition_of(&listed.topic);
            match self.selections(listed, partition, windows, count_max) {
                Ok(both) => parts
                    .entry(partition)
                    .or_default()
                    .extend(both.map(|it| (at, it))),
                Err(failure) => results[at] = Err(failure),
            }
        }
        let filters = parts.values().flatten().map(|(_, it)| it.filter.clone());
        self.cluster.qos0.settle_history(filters).await;
        let reads = parts
            .into_iter()
            .map(|(partition, parts)| self.summarize(partition, parts));
        for (at, result) in join_all(reads).await.into_iter().flatten() {
            results[at] = result;
        }
        results
    }

    pub(crate) fn preview(&self, partition: PartitionId, stored: &LogMessage) -> PageMessage {
        let mut message = PageMessage::new(self.id(partition, stored.position), stored);
        if stored.message.bytes() > NEWEST_BYTES_MAX {
            message.omit_payload();
        }
        message
    }

    /// The selections for the newest message and for the count.
    fn selections(
        &self,
        listed: &Listed,
        partition: PartitionId,
        windows: Vec<HistoryWindow>,
        count_max: u32,
    ) -> Result<[HistorySelection; 2], Failure> {
        let newest = HistorySelection {
            is_newest_first: true,
            accepts_awaited: true,
            ..self.select(&listed.topic, windows, 1)?
        };
        let after = listed
            .after
            .as_ref()
            .map(|id| self.position(id, partition, "after"));
        let count = HistorySelection {
            above: after.transpose()?.unwrap_or(newest.above),
            limit: count_max,
            only_count: true,
            ..newest.clone()
        };
        Ok([newest, count])
    }

    /// Reads until each selection has reached its limit or its end. A replica stops early when its reply is full, or after many hidden
    /// messages.
    async fn summarize(
        &self,
        partition: PartitionId,
        mut parts: Vec<Part>,
    ) -> BTreeMap<usize, Result<Summary, Failure>> {
        let mut results = BTreeMap::new();
        let index = self.index(partition).await;
        while !parts.is_empty() {
            let (indexes, selections): (Vec<_>, Vec<_>) =
                std::mem::take(&mut parts).into_iter().unzip();
            let reading = async { self.read_upto(partition, index.clone()?, &selections).await };
            let pages = match reading.await {
                Ok(pages) => pages,
                Err(failure) => {
                    results.extend(indexes.into_iter().map(|at| (at, Err(failure.clone()))));
                    break;
                }
            };
            for ((at, mut selection), page) in indexes.into_iter().zip(selections).zip(pages) {
                let result = results.entry(at).or_insert_with(|| Ok(Summary::default()));
                let (Ok(summary), Some(_)) = (&mut *result, page.floor) else {
                    *result = Err(Failure::no_history());
                    continue;
                };
                if page.is_awaited && (selection.only_count || page.messages.is_empty()) {
                    *result = Err(Failure::new(Code::Unavailable, HISTORY_AWAITED));
                    continue;
                }
                if selection.only_count {
                    summary.count += page.count;
                    summary.more = page.next.is_some();
                } else if let Some(stored) = page.messages.first() {
                    summary.newest = Some(self.preview(partition, stored));
                }
                selection.limit = selection.limit.saturating_sub(page.count);
                if selection.limit > 0 && page.next.is_some() {
                    (selection.after, selection.upto) = (page.next, page.upto);
                    parts.push((at, selection));
                }
            }
        }
        results
    }
}
