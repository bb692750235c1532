//! Reads from the partitions what an inbox does not have in memory: queued messages in the log, share group assignments, and retained messages.
//!
//! This is the path of a message whose subscriber was offline or slow. Each read runs in its own task, so the connection keeps serving its client.
//! The inbox decides what to read; the cluster decides which replica answers.

use std::mem;
use std::sync::Arc;

use futures::future::join_all;
use magpie_cluster::{Cluster, Error, Fetch, Fetched};
use magpie_inbox::{
    LogRead, Origin, Page, QueueLock, ReadRequest, ReadResult, Resends, RetainedRead,
};
use magpie_state::partition::StoredSession;
use magpie_state::{ClientId, PartitionId};
use magpie_task::Backoff;
use tracing::debug;

use crate::clock;
use crate::handle::Handle;
use crate::mailbox::MailboxEvent;
use crate::memory::Memory;
use crate::registry::Registry;

/// The most retained messages of one filter and partition to search for an unacknowledged copy.
const SEARCHED_MAX: usize = 1024;
/// The search also ends after this many bytes.
const SEARCHED_BYTES_MAX: usize = 4 << 20;

/// Performs a read that the inbox requested, and posts the result.
pub(crate) async fn answer(
    cluster: Cluster,
    memory: Memory,
    handle: Arc<Handle>,
    request: ReadRequest,
) {
    let Some(client) = handle.client() else {
        return;
    };
    let answer = match request {
        ReadRequest::Log(mut read) => {
            let fetch = Fetch {
                filters: mem::take(&mut read.filters),
                after: read.after,
                bytes_max: LogRead::BYTES.min(memory.pressure().connection_bytes_max()),
            };
            // The inbox reads one lane at a time, so an unavailable partition must not be waited for.
            let fetching = cluster.queued.try_fetch(read.partition, &fetch);
            let fetched = memory.read(Box::pin(fetching), fetched_bytes).await;
            if let Err(Error::Unavailable(partition)) = fetched {
                park(&cluster, &handle, partition);
                return handle.notify(MailboxEvent::Read(Box::new(ReadResult::Log(read, None))));
            }
            let page = or_pause(fetched).await.map(page);
            let is_behind = |page: &Page| page.upto <= read.after && read.after < read.expected;
            if page.as_ref().is_some_and(is_behind) {
                Backoff::Background.pause().await;
            }
            ReadResult::Log(read, page)
        }
        ReadRequest::Shared(read) => {
            let positions = read.positions();
            let fetching = cluster.queued.fetch_some_at(read.partition, &positions);
            let fetched = memory.read(Box::pin(fetching), fetched_bytes).await;
            ReadResult::Shared(read, or_pause(fetched).await.map(page))
        }
        ReadRequest::Retained(mut read) => {
            or_pause(retained(&cluster, &memory, client, &mut read).await).await;
            ReadResult::Retained(read)
        }
    };
    // A closed connection loses nothing here: its session only advances by messages that it takes.
    handle.notify(MailboxEvent::Read(Box::new(answer)));
}

/// Keeps the inbox from polling an unavailable partition.
fn park(cluster: &Cluster, handle: &Handle, partition: PartitionId) {
    magpie_failpoint::case!("a lane waits for its partition");
    handle.mailbox.with_queue(|queue| {
        // The check is under the lock, or `unpark_all` could come between it and the parking.
        if cluster.outages.contains(partition) {
            queue.park(partition);
        }
    });
}

/// Lets all inboxes read again whenever a partition has returned, until the node stops.
pub(crate) async fn unpark_all(cluster: Cluster, registry: Arc<Registry>) {
    let mut seen = 0;
    while cluster.outages.until_recovery(seen).await {
        seen = cluster.outages.recoveries();
        registry.visit(|handle, wakes| {
            handle.mailbox.offer(wakes, |queue, _| queue.unpark());
        });
    }
}

/// Waits until the retained messages of a SUBSCRIBE are stored, and skips the partitions that have
/// none for a filter. A wildcard filter would otherwise read a page from each in turn.
pub(crate) async fn begin_retained(cluster: &Cluster, read: &mut RetainedRead) {
    let filters: Vec<_> = read.filters().cloned().collect();
    read.require(&cluster.retained.settle(&filters).await);
    let scans = read.by_partition();
    let tests = scans.iter().map(|(partition, it)| {
        cluster
            .retained
            .has_none(*partition, &it.filters, it.at_least)
    });
    let has_none = join_all(tests).await;
    let has_none: Vec<_> = scans.into_keys().zip(has_none).collect();
    read.skip_empty(has_none);
}

/// Reads the next retained messages. It fails only if the error comes before any message was found.
pub(crate) async fn retained(
    cluster: &Cluster,
    memory: &Memory,
    client: &ClientId,
    read: &mut RetainedRead,
) -> Result<(), Error> {
    if read.poll_page().is_none() {
        return Ok(());
    }
    let reading = async { (retained_pages(cluster, client, read).await, read.bytes()) };
    memory.read(Box::pin(reading), |(_, bytes)| *bytes).await.0
}

async fn retained_pages(
    cluster: &Cluster,
    client: &ClientId,
    read: &mut RetainedRead,
) -> Result<(), Error> {
    while let Some(query) = read.poll_page() {
        let page =
            cluster
                .retained
                .page(query.partition, query.filter, query.at_least, query.after);
        let page = match page.await {
            Ok(page) => page,
            Err(_) if read.has_found() => break,
            Err(error) => return Err(error),
        };
        let items = page.items.into_iter().map(|it| (it.item, it.is_direct));
        read.handle_page(client, items, page.next, clock::now(&cluster.clock));
    }
    Ok(())
}

/// Reads the messages that a stored session has sent but that its client has not acknowledged.
pub(crate) async fn resends(cluster: &Cluster, stored: &StoredSession) -> Result<Resends, Error> {
    let mut resends = Resends::default();
    for (partition, positions) in resends.missing(stored, |_| true) {
        if partition.0 < cluster.partitions() {
            for item in cluster.queued.fetch_at(partition, positions).await? {
                resends.insert(partition, item);
            }
        }
    }
    // A retained message may be older than the log.
    for (partition, mut positions) in
        resends.missing(stored, |it| matches!(it, Origin::Retained(..)))
    {
        for filter in Resends::retained_filters(stored) {
            let (mut after, mut has_more) =
                (None, cluster.partitions_of(filter).contains(&partition));
            let (mut searched, mut bytes) = (0, 0);
            while has_more
                && !positions.is_empty()
                && searched < SEARCHED_MAX
                && bytes < SEARCHED_BYTES_MAX
            {
                let page = cluster
                    .retained
                    .page(partition, filter, 0, after.as_ref())
                    .await?;
                searched += page.items.len();
                for retained in page.items {
                    bytes += retained.item.message.bytes();
                    if let Ok(at) = positions.binary_search(&retained.item.position) {
                        positions.remove(at);
                        resends.insert(partition, retained.item);
                    }
                }
                (has_more, after) = (page.next.is_some(), page.next);
            }
        }
    }
    Ok(resends)
}

async fn or_pause<T>(read: Result<T, Error>) -> Option<T> {
    if let Err(error) = &read {
        debug!(%error, "reading queued messages failed");
        Backoff::Background.pause().await;
    }
    read.ok()
}

fn fetched_bytes(fetched: &Result<Fetched, Error>) -> usize {
    let items = fetched.iter().flat_map(|it| &it.items);
    items.map(|it| it.message.bytes()).sum()
}

fn page(fetched: Fetched) -> Page {
    Page {
        items: fetched.items,
        upto: fetched.upto,
        is_whole: fetched.is_whole,
    }
}
