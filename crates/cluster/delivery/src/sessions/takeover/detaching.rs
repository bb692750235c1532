//! Detaches closed connections, and keeps their last progress for a moment.
//!
//! A newer attach may commit before the detach does. The partition then ignores the detach and the progress in it, so the new node has to
//! get that progress from here.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use magpie_partitions::{Detach, Handover, Submitted};
use magpie_state::{ClientId, Epoch, Record};
use magpie_task::Backoff;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::Takeover;

/// How long a handover is kept after its detach has committed. An attach that committed first may still ask for it.
const KEPT_FOR: Duration = Duration::from_secs(2);
/// Delay before an uncommitted detach is retried.
const REPEAT_AFTER: Duration = Duration::from_millis(50);
/// Maximum number of clients whose handovers are kept. The others resume from the progress that their partition has recorded.
const KEPT_MAX: usize = 1 << 16;

/// The handovers and uncommitted detaches of this node, by client. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Detaching {
    by_client: Arc<Mutex<HashMap<ClientId, Vec<Handover>>>>,
    /// The uncommitted detaches of each client. Receivers are notified only when none is left.
    under_way: Arc<watch::Sender<HashMap<ClientId, Uncommitted>>>,
}

#[derive(Default)]
struct Uncommitted {
    count: usize,
    /// Dropping this wakes the client's own waiters. When all clients reconnect at once, a common
    /// signal would wake each of them for every detach.
    waiters: watch::Sender<()>,
}

/// Counts one uncommitted detach until it is dropped.
struct UnderWay {
    all: Arc<watch::Sender<HashMap<ClientId, Uncommitted>>>,
    client: ClientId,
}

/// Keeps a handover available until it is dropped.
struct HandoverGuard {
    detaching: Detaching,
    client: ClientId,
    epoch: Epoch,
}

impl Detaching {
    /// The handover of the newest connection of `client` below `epoch`.
    pub(super) fn left(&self, client: &ClientId, epoch: Epoch) -> Option<Handover> {
        let by_client = self.by_client.lock();
        let left = by_client.get(client)?.iter();
        left.filter(|left| left.epoch < epoch)
            .max_by_key(|left| left.epoch)
            .cloned()
    }

    fn keep(&self, client: &ClientId, left: Handover) -> Option<HandoverGuard> {
        let mut by_client = self.by_client.lock();
        if by_client.len() >= KEPT_MAX && !by_client.contains_key(client) {
            return None;
        }
        let epoch = left.epoch;
        by_client.entry(client.clone()).or_default().push(left);
        Some(HandoverGuard {
            detaching: self.clone(),
            client: client.clone(),
            epoch,
        })
    }

    fn begin(&self, client: &ClientId) -> UnderWay {
        // Nobody waits for a detach to begin.
        self.under_way.send_if_modified(|all| {
            all.entry(client.clone()).or_default().count += 1;
            false
        });
        UnderWay {
            all: Arc::clone(&self.under_way),
            client: client.clone(),
        }
    }

    /// Returns when no detach of `client` is in progress.
    pub(super) async fn settled(&self, client: &ClientId) {
        let subscribe = |it: &Uncommitted| it.waiters.subscribe();
        let waiter = self.under_way.borrow().get(client).map(subscribe);
        if let Some(mut waiter) = waiter {
            // Nothing is ever sent, so this ends when the sender is dropped.
            let _ = waiter.changed().await;
        }
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.all.send_if_modified(|all| {
            if let Some(Uncommitted { count, .. }) = all.get_mut(&self.client) {
                *count -= 1;
                if *count == 0 {
                    all.remove(&self.client);
                }
            }
            // A receiver that subscribes later waits for this lock, and sees the change.
            all.is_empty() && self.all.receiver_count() > 0
        });
    }
}

impl Drop for HandoverGuard {
    fn drop(&mut self) {
        let mut by_client = self.detaching.by_client.lock();
        if let Some(left) = by_client.get_mut(&self.client) {
            // If two have the same epoch, remove the older.
            if let Some(at) = left.iter().position(|left| left.epoch == self.epoch) {
                left.remove(at);
            }
            if left.is_empty() {
                by_client.remove(&self.client);
            }
        }
    }
}

impl Takeover {
    /// Keeps the handover that an attach has received. If yet another connection takes over before this one begins, it gets the handover.
    pub(super) fn pass_on(&self, client: &ClientId, left: Handover) {
        if let Some(kept) = self.inner.detaching.keep(client, left) {
            let lifetime = self.handover_lifetime();
            magpie_task::spawn(async move {
                tokio::time::sleep(lifetime).await;
                drop(kept);
            });
        }
    }

    fn handover_lifetime(&self) -> Duration {
        self.inner.partitions.config.for_call(KEPT_FOR)
    }

    /// Returns when every detach so far is committed, apart from those in unavailable partitions.
    pub(crate) async fn detached(&self) {
        let mut under_way = self.inner.detaching.under_way.subscribe();
        let outages = self.inner.partitions.outages();
        let is_stuck = |client: &ClientId| outages.contains(self.partition_of(client));
        while !under_way.borrow_and_update().keys().all(is_stuck) {
            let _ = tokio::time::timeout(Backoff::Background.first(), under_way.changed()).await;
        }
    }

    /// Detaches a closed connection, in the background.
    pub(crate) fn detach(&self, detach: Detach) {
        drop(self.begin_detach(detach, None));
    }

    /// Like `detach`; the receiver resolves when the detach is committed. `note` precedes it in the same batch.
    pub fn begin_detach(&self, detach: Detach, note: Option<Record>) -> oneshot::Receiver<()> {
        let (notify, committed) = oneshot::channel();
        let left = detach.last.clone().map(|progress| Handover {
            epoch: detach.epoch,
            progress,
        });
        let detaching = &self.inner.detaching;
        let kept = left.and_then(|left| detaching.keep(&detach.client, left));
        let under_way = self.inner.detaching.begin(&detach.client);
        let takeover = self.clone();
        magpie_task::spawn(async move {
            // Stay attached while a submission may still commit: a newer connection must find this one, and raise a fence.
            for stream in takeover.streams() {
                if stream.is_overdue(&detach.client)
                    && stream.settled(&detach.client).await.is_err()
                {
                    return;
                }
            }
            let client = detach.client.clone();
            let records = Vec::from_iter(note.into_iter().chain(detach.into_records()));
            loop {
                match takeover.stream_of(&client).commit(&records).await {
                    Ok(Submitted::Committed(_)) | Err(_) => break,
                    Ok(Submitted::Unavailable(partition)) => {
                        let outages = takeover.inner.partitions.outages();
                        outages.until_available(partition).await;
                        // The wait also ends when the node stops, before its stream does.
                        tokio::task::yield_now().await;
                    }
                    // Retrying is harmless: a detach never removes a newer attachment.
                    Ok(Submitted::NotProposed | Submitted::NoRoom | Submitted::Unknown) => {
                        tokio::time::sleep(REPEAT_AFTER).await;
                    }
                }
            }
            drop(under_way);
            // Most callers have dropped the receiver.
            let _ = notify.send(());
            if let Some(kept) = kept {
                tokio::time::sleep(takeover.handover_lifetime()).await;
                drop(kept);
            }
        });
        committed
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;
    use std::task::{Context, Wake, Waker};

    use magpie_codec::Text;

    use super::*;

    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Relaxed);
        }
    }

    #[test]
    fn only_the_last_detach_of_its_own_client_wakes_a_waiter() {
        let detaching = Detaching::default();
        let [own, other] = ["own", "other"].map(|id| ClientId(Text::from_static(id)));
        let detaches = [&other, &own, &own].map(|client| detaching.begin(client));
        let wakes = Arc::new(Wakes(AtomicUsize::new(0)));
        let waker = Waker::from(Arc::clone(&wakes));
        let mut cx = Context::from_waker(&waker);
        let mut settled = pin!(detaching.settled(&own));
        for detach in detaches {
            assert!(settled.as_mut().poll(&mut cx).is_pending());
            drop(detach);
        }
        assert_eq!(wakes.0.load(Relaxed), 1);
        assert!(settled.poll(&mut cx).is_ready());
    }
}
