//! Reads pages and counts of history from any replica that has the range. A read index comes first, so a read sees every message that was
//! acknowledged before it began (P9).

mod page;
mod selection;
mod threads;

use std::time::Duration;

use magpie_codec::TopicFilter;
use magpie_history::{Bookmarks, Topics};
use magpie_partitions::Error;
use magpie_partitions::groups::Groups;
use magpie_partitions::interface::group_ids::group_of;
use magpie_partitions::query::{RetryPause, unavailable};
use magpie_state::{NodeId, PartitionId, Position};
use tokio::time::timeout;
use tonic::Status;

use self::page::Reader;
use self::selection::decode;
pub use self::selection::{HistoryOutline, HistoryPage, HistorySelection};
use self::threads::SharedThreads;
use super::History;
use crate::proto;
use crate::replica::serve::{archive_of, follow};

/// The most messages that one selection returns or counts.
pub const HISTORY_LIMIT_MAX: u32 = 10_000;
/// The most selections in one read.
pub const HISTORY_SELECTIONS_MAX: usize = 1000;
/// The most bytes of messages in one reply, apart from the last message.
const REPLY_BYTES_MAX: usize = 2 << 20;
/// The error of a read that needs history which `magpie ctl restore-history` has not copied yet.
pub const HISTORY_AWAITED: &str =
    "this part of the history is still being restored from a backup; retry later";
/// A selection with a higher limit counts as several when reads share a thread.
const SMALL_LIMIT_MAX: u32 = 128;
/// The timeout of one replica's answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// The longest wait for a slot to read from this node's disk.
const SLOT_WITHIN: Duration = Duration::from_secs(5);
const BUSY: &str =
    "this node is busy with other reads of history (history.concurrent_reads): retry later";

impl History {
    /// Asks the local replica, then the others, until one has the range. `index` is a read index. The caller sets the deadline.
    pub async fn read_at(
        &self,
        partition: PartitionId,
        index: u64,
        selections: &[HistorySelection],
    ) -> Result<Vec<HistoryPage>, Error> {
        let request = proto::HistoryReadRequest {
            partition: partition.0.into(),
            index,
            selections: selections.iter().map(HistorySelection::encode).collect(),
        };
        let this = self.partitions.local.node;
        let mut again = RetryPause::new(&self.partitions.leaders);
        loop {
            let leader = self.partitions.leaders.leader(group_of(partition));
            let mut others = self.members.replicas_of(partition);
            others.retain(|node| *node != this);
            let mut partial = None;
            for node in [this].into_iter().chain(others) {
                let Some(reply) = self.read_from(node, &request).await? else {
                    continue;
                };
                // Restored history reaches the leader first.
                let is_awaited = reply.pages.iter().any(|it| it.is_awaited);
                if node != this || leader == Some(this) || !is_awaited {
                    return decode_all(partition, reply, index, selections);
                }
                partial = Some(reply);
            }
            if let Some(reply) = partial {
                return decode_all(partition, reply, index, selections);
            }
            again.pause().await;
        }
    }

    /// `None` if another replica must be asked.
    async fn read_from(
        &self,
        node: NodeId,
        request: &proto::HistoryReadRequest,
    ) -> Result<Option<proto::HistoryReadReply>, Error> {
        let _slot = if node == self.partitions.local.node {
            let Ok(archive) = archive_of(&self.partitions.groups, request.partition) else {
                return Ok(None);
            };
            // This may wait for the leader, so it holds no slot.
            let applied = archive.group.wait_applied(request.index);
            if timeout(ANSWER_WITHIN, applied).await.is_err() {
                return Ok(None);
            }
            let slot = timeout(SLOT_WITHIN, self.slots.take(node)).await;
            slot.map_err(|_| Error::Refused(BUSY.to_owned()))?
        } else {
            let Ok(slot) = timeout(ANSWER_WITHIN, self.slots.take(node)).await else {
                return Ok(None);
            };
            slot
        };
        let reply = self
            .partitions
            .calls
            .node(node, request.clone(), ANSWER_WITHIN);
        Ok(reply.await.ok())
    }
}

fn decode_all(
    partition: PartitionId,
    reply: proto::HistoryReadReply,
    index: u64,
    selections: &[HistorySelection],
) -> Result<Vec<HistoryPage>, Error> {
    let pages = reply
        .pages
        .into_iter()
        .map(|page| decode(partition, page, Position::end_of(index)));
    let pages = pages
        .collect::<Option<Vec<_>>>()
        .filter(|pages| pages.len() == selections.len());
    let pages = pages.ok_or(Error::NotProposed(
        "a replica returned history that cannot be read",
    ))?;
    if pages
        .iter()
        .zip(selections)
        .any(|(page, it)| page.is_awaited && page.count == 0 && !it.accepts_awaited)
    {
        Err(Error::NotProposed(HISTORY_AWAITED))
    } else {
        Ok(pages)
    }
}

/// The replicas of this node, as they serve reads.
pub(crate) struct Replicas {
    groups: Groups,
    threads: SharedThreads,
}

impl Replicas {
    pub(crate) fn new(groups: Groups) -> Self {
        let threads = SharedThreads::new();
        Self { groups, threads }
    }
}

/// Serves a read from the local replica.
pub(crate) async fn serve(
    Replicas { groups, threads }: &Replicas,
    request: proto::HistoryReadRequest,
) -> Result<proto::HistoryReadReply, Status> {
    if request.selections.len() > HISTORY_SELECTIONS_MAX {
        return Err(Status::invalid_argument("too many selections"));
    }
    let archive = archive_of(groups, request.partition)?;
    follow(&archive, request.index).await?;
    groups.await_time().await;
    let rules = archive.dated_rules().await.map_err(unavailable)?;
    let awaited = archive.awaited();
    let wants_erased = request.selections.iter().any(|it| it.wants_erased);
    let erasures = wants_erased.then(|| archive.group.with_state(|it| it.erasures().clone()));
    let later = groups.clock().later();
    let earlier = groups.clock().earlier();
    let weights = request
        .selections
        .iter()
        .map(|it| it.limit.div_ceil(SMALL_LIMIT_MAX).max(1));
    let selections = weights.map(|it| it as usize).sum();
    let read = move || {
        let mut reader = Reader {
            rules,
            awaited,
            erasures,
            upto: Position::end_of(request.index).0,
            later,
            earlier,
            bytes_left: REPLY_BYTES_MAX,
            bookmarks: Bookmarks::default(),
        };
        request
            .selections
            .iter()
            .map(|selection| reader.page(selection))
            .collect()
    };
    let pages = threads.run(selections, read).await.map_err(unavailable)?;
    Ok(proto::HistoryReadReply { pages })
}

/// The range of topics in which a filter's matches are.
pub(crate) fn topics_of(filter: &TopicFilter) -> Topics<'_> {
    let text = filter.filter();
    match text.split_once(['+', '#']) {
        None => Topics::Exact(text.as_bytes()),
        // `sport/#` also matches `sport`.
        Some((parent, "")) if text.ends_with('#') => {
            Topics::Prefix(parent.strip_suffix('/').unwrap_or(parent).as_bytes())
        }
        Some((prefix, _)) => Topics::Prefix(prefix.as_bytes()),
    }
}
