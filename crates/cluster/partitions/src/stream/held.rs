//! Holds back a client's messages before they enter a stream, until the will of its previous connection is committed in the partition.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use magpie_state::ClientId;
use parking_lot::Mutex;

use super::{Item, OutboxBatchId};

/// The held submissions of one stream. Their bytes count towards the stream's limit.
#[derive(Default)]
pub(super) struct Held {
    by_client: Mutex<HashMap<ClientId, Waiting>>,
    /// The length of `by_client`, so that the usual case needs no lock.
    clients: AtomicUsize,
}

struct Waiting {
    /// The outbox batch to wait for. A reconnect may replace it with a later one.
    until: OutboxBatchId,
    items: VecDeque<Item>,
}

impl Held {
    /// Holds the messages of `client` until the batch `until` is committed. Returns false if they are already held; the existing wait is
    /// then extended.
    pub(super) fn hold_back(&self, client: &ClientId, until: OutboxBatchId) -> bool {
        let mut by_client = self.by_client.lock();
        if let Some(waiting) = by_client.get_mut(client) {
            if waiting.until.seq < until.seq {
                waiting.until = until;
            }
            return false;
        }
        let items = VecDeque::new();
        by_client.insert(client.clone(), Waiting { until, items });
        self.clients.store(by_client.len(), Ordering::Release);
        true
    }

    /// Whether the messages of `client` are held back.
    pub(super) fn has(&self, client: &ClientId) -> bool {
        self.clients.load(Ordering::Acquire) > 0 && self.by_client.lock().contains_key(client)
    }

    /// Keeps the item if its client is held, and otherwise returns it.
    pub(super) fn pass(&self, item: Item) -> Option<Item> {
        if self.clients.load(Ordering::Acquire) == 0 {
            return Some(item);
        }
        let mut by_client = self.by_client.lock();
        debug_assert_eq!(self.clients.load(Ordering::Acquire), by_client.len());
        let client = item.records.client.as_ref();
        match client.and_then(|client| by_client.get_mut(client)) {
            Some(waiting) => waiting.items.push_back(item),
            None => return Some(item),
        }
        None
    }

    /// Returns the next held submission of `client`, now that the batch `sent` is committed. Call it until it returns `None`, which ends
    /// the wait.
    ///
    /// # Errors
    /// A later batch that the submissions still have to wait for.
    pub(super) fn next(
        &self,
        client: &ClientId,
        sent: OutboxBatchId,
    ) -> Result<Option<Item>, OutboxBatchId> {
        let mut by_client = self.by_client.lock();
        let Some(waiting) = by_client.get_mut(client) else {
            return Ok(None);
        };
        if waiting.until.seq > sent.seq {
            return Err(waiting.until);
        }
        let item = waiting.items.pop_front();
        if item.is_none() {
            by_client.remove(client);
            self.clients.store(by_client.len(), Ordering::Release);
        }
        Ok(item)
    }

    pub(super) fn take_late(&self, client: &ClientId, deadline: Duration) -> Vec<Item> {
        let mut late = Vec::new();
        if let Some(waiting) = self.by_client.lock().get_mut(client) {
            let is_late = |item: &mut Item| item.queued.elapsed() > deadline;
            while let Some(item) = waiting.items.pop_front_if(is_late) {
                late.push(item);
            }
        }
        late
    }
}
