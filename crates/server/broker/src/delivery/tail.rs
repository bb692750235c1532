//! Follows each partition's committed log, with one task per partition, and delivers its messages to this node's subscribers.
//!
//! On a replicated message's path, this step follows the cluster's `Tail` and precedes `fan_out`. It does not know whether the entries come from a
//! local replica or from the leader.

use magpie_cluster::{Cluster, Tail, TailBatch, TailLost, Tailed};
use magpie_inbox::Offered;
use magpie_router::CacheLimits;
use magpie_session::Eviction;
use magpie_state::{LogMessage, Position};
use tracing::warn;

use crate::delivery::clients::Clients;
use crate::delivery::fan_out::{Deliverer, Published};
use crate::delivery::subscribers::Subscribers;
use crate::registry::Registry;

/// The cache of subscriber lookups is large, because a tail sees all topics of its partition.
const CACHE: CacheLimits = CacheLimits {
    entries_max: 16 * 1024,
    bytes_max: 8 << 20,
};

/// Delivers a partition's committed messages in log order, until the node stops.
pub(crate) async fn run(mut tail: Tail, cluster: Cluster, clients: Clients) {
    let mut deliverer = clients.deliverer(CACHE);
    while let Some(tailed) = tail.next().await {
        let index = match tailed {
            Tailed::Batch(batch) => {
                batch
                    .items
                    .iter()
                    .for_each(|it| cluster.erasures.note_delete(batch.partition, it));
                deliver_all(&mut deliverer, &clients.subscribers, &batch);
                let samplers = &clients.subscribers.samplers;
                if samplers.is_on() && cluster.leads(batch.partition) {
                    for it in &batch.items {
                        let position = Some(it.position);
                        samplers.offer(&it.message, position, it.qos, it.retain, it.published_ms);
                    }
                }
                batch.index
            }
            Tailed::Lost(lost) => {
                pass_over(&clients.subscribers, &clients.registry, lost);
                lost.upto
            }
        };
        // SUBSCRIBE barriers are released only now, when the messages are in the mailboxes.
        tail.done(index);
    }
}

fn deliver_all(deliverer: &mut Deliverer, subscribers: &Subscribers, batch: &TailBatch) {
    let positions = &subscribers.positions;
    positions.begin(batch.partition, batch.index);
    for item in &batch.items {
        deliver(deliverer, item);
    }
    deliverer.flush();
    positions.pass(batch.partition, batch.index);
}

fn deliver(deliverer: &mut Deliverer, item: &LogMessage) {
    let published = Published::new(
        &deliverer.clock,
        &item.publisher,
        item.qos,
        item.retain,
        item.published_ms,
        &item.message,
    )
    .at(item.position);
    deliverer.deliver(published);
}

/// Handles a gap: messages were trimmed from the log before this node received them. Persistent sessions read the messages that are kept for them;
/// other subscribers are disconnected. Every mailbox learns of the gap before the next message is offered, including those of closing connections,
/// whose progress would otherwise skip it.
fn pass_over(subscribers: &Subscribers, registry: &Registry, lost: TailLost) {
    let TailLost {
        partition,
        after,
        upto,
    } = lost;
    warn!(%partition, after, upto, "messages were trimmed from the log before this node received them; persistent sessions catch up, other subscribers are disconnected");
    let positions = &subscribers.positions;
    // This comes first, so that new subscriptions start after the gap.
    positions.begin(partition, upto);
    let (after, missed) = (Position::end_of(after), Position::end_of(upto));
    registry.visit(|handle, wakes| {
        let offered = handle
            .mailbox
            .offer(wakes, |queue, _| queue.miss(partition, after, missed));
        if offered == Offered::Ignored && subscribers.count_of(handle) > 0 {
            handle.mailbox.evict_among(wakes, Eviction::Busy);
        }
    });
    positions.pass(partition, upto);
}

#[cfg(test)]
mod tests;
