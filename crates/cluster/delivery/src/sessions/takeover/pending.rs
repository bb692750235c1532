//! Tracks the attaches in progress on this node.
//!
//! Takeovers can chain: C supersedes B while B is still ending A. B's node does not
//! confirm until A is closed or fenced. An attach whose predecessor is closed or fenced is called *through*.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use magpie_partitions::Attach;
use magpie_state::{ClientId, Epoch};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The attaches in progress, by client. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Pending {
    table: Arc<Table>,
}

#[derive(Default)]
struct Table {
    attaches: Mutex<Attaches>,
    changed: Notify,
}

#[derive(Default)]
struct Attaches {
    by_client: HashMap<ClientId, Vec<Entry>>,
    last: u64,
}

struct Entry {
    number: u64,
    began: Instant,
    /// `None` until the partition has answered.
    epoch: Option<Epoch>,
    /// The highest epoch of any Supersede for this client since the attach began.
    superseded_by: Epoch,
    /// The previous node did not confirm in time, so fences are being raised.
    is_fencing: bool,
    /// The previous connection can append nothing more.
    is_through: bool,
}

/// Registers one attach as in progress, until it is dropped.
pub(super) struct Attaching {
    pending: Pending,
    client: ClientId,
    number: u64,
}

impl Pending {
    pub(super) fn begin(&self, client: &ClientId, began: Instant) -> Attaching {
        let mut attaches = self.table.attaches.lock();
        attaches.last += 1;
        let number = attaches.last;
        let entries = attaches.by_client.entry(client.clone()).or_default();
        entries.push(Entry {
            number,
            began,
            epoch: None,
            superseded_by: Epoch::default(),
            is_fencing: false,
            is_through: false,
        });
        Attaching {
            pending: self.clone(),
            client: client.clone(),
            number,
        }
    }

    /// Notes that `client` was attached under `epoch`, so that older attaches fail before their CONNACK.
    pub(super) fn note_superseded(&self, client: &ClientId, epoch: Epoch) {
        if let Some(entries) = self.table.attaches.lock().by_client.get_mut(client) {
            for entry in entries {
                entry.superseded_by = entry.superseded_by.max(epoch);
            }
        }
    }

    /// Waits until every attach of `client` that may be below `epoch` is through; false if that takes longer than `within`.
    pub(super) async fn wait_until_through(
        &self,
        client: &ClientId,
        epoch: Epoch,
        within: Duration,
    ) -> bool {
        let is_older = |entry: &Entry| !entry.is_through && entry.epoch.is_none_or(|it| it < epoch);
        self.wait_for_all(client, is_older, within).await
    }

    /// Waits until no attach of `client` is fencing; false if that takes longer than `within`.
    pub(super) async fn wait_while_fencing(&self, client: &ClientId, within: Duration) -> bool {
        self.wait_for_all(
            client,
            |entry| !entry.is_through && entry.is_fencing,
            within,
        )
        .await
    }

    /// Waits, for at most `within`, until no proposed attach of `client` is overdue.
    pub(super) async fn wait_for_overdue(&self, client: &ClientId, within: Duration) {
        let is_overdue = |entry: &Entry| Attach::is_overdue(entry.began.elapsed());
        self.wait_for_all(client, is_overdue, within).await;
    }

    /// Waits until `which` holds for no attach of `client`; false if that takes longer than `within`.
    async fn wait_for_all(
        &self,
        client: &ClientId,
        which: impl Fn(&Entry) -> bool,
        within: Duration,
    ) -> bool {
        let is_any = || {
            let attaches = self.table.attaches.lock();
            let mut entries = attaches.by_client.get(client).into_iter().flatten();
            entries.any(&which)
        };
        let waiting = async {
            loop {
                let mut changed = pin!(self.table.changed.notified());
                changed.as_mut().enable();
                if !is_any() {
                    return;
                }
                changed.await;
            }
        };
        tokio::time::timeout(within, waiting).await.is_ok()
    }
}

impl Attaching {
    /// Records the epoch that the partition has assigned.
    pub(super) fn set_epoch(&self, epoch: Epoch) {
        self.with_entry(|entry| entry.epoch = Some(epoch));
        self.pending.table.changed.notify_waiters();
    }

    /// Notes that the previous node did not confirm in time. Further attempts of the client wait for this one.
    pub(super) fn mark_fencing(&self) {
        self.with_entry(|entry| entry.is_fencing = true);
    }

    /// Records that the previous connection is closed or fenced. Newer attaches need not wait any longer.
    pub(super) fn mark_through(&self) {
        self.with_entry(|entry| entry.is_through = true);
        self.pending.table.changed.notify_waiters();
    }

    /// The highest epoch of any Supersede for this client since the attach began.
    pub(super) fn superseded_by(&self) -> Epoch {
        self.with_entry(|entry| entry.superseded_by)
            .unwrap_or_default()
    }

    fn with_entry<R>(&self, act: impl FnOnce(&mut Entry) -> R) -> Option<R> {
        let mut attaches = self.pending.table.attaches.lock();
        let entries = attaches.by_client.get_mut(&self.client)?;
        let entry = entries
            .iter_mut()
            .find(|entry| entry.number == self.number)?;
        Some(act(entry))
    }
}

impl Drop for Attaching {
    fn drop(&mut self) {
        let mut attaches = self.pending.table.attaches.lock();
        if let Some(entries) = attaches.by_client.get_mut(&self.client) {
            entries.retain(|entry| entry.number != self.number);
            if entries.is_empty() {
                attaches.by_client.remove(&self.client);
            }
        }
        drop(attaches);
        self.pending.table.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_newer_attach_waits_for_older_ones_and_not_for_itself() {
        let client = ClientId("phone".try_into().unwrap());
        let soon = Duration::from_millis(100);
        let pending = Pending::default();
        let (older, newer) = (
            pending.begin(&client, Instant::now()),
            pending.begin(&client, Instant::now()),
        );
        newer.set_epoch(Epoch(7));
        assert!(
            !pending.wait_until_through(&client, Epoch(7), soon).await,
            "it may turn out to be older"
        );
        older.set_epoch(Epoch(5));
        assert!(!pending.wait_until_through(&client, Epoch(7), soon).await);
        assert!(pending.wait_until_through(&client, Epoch(5), soon).await);
        pending.note_superseded(&client, Epoch(9));
        assert_eq!(older.superseded_by(), Epoch(9));
        assert!(pending.wait_while_fencing(&client, soon).await);
        older.mark_fencing();
        assert!(!pending.wait_while_fencing(&client, soon).await);
        older.mark_through();
        assert!(pending.wait_while_fencing(&client, soon).await);
        drop(older);
        assert!(pending.wait_until_through(&client, Epoch(7), soon).await);
        drop(newer);
        assert!(pending.table.attaches.lock().by_client.is_empty());
    }
}
