//! The partitions that this node treats as unavailable, so that requests for them fail at once (ADR 92).
//!
//! The control plane copies the control group's marks here. A partition is also unavailable while
//! it *lags*: this node has returned to service during the outage, and has not caught up with it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use magpie_raft::GroupId;
use magpie_state::control::OutageMark;
use magpie_state::{PARTITIONS_MAX, PartitionId};
use magpie_task::Backoff;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::Error;

/// The end of the outdated entries of a partition that still lags.
const NOT_KNOWN: u64 = u64::MAX;

/// This node's view of the unavailable partitions. Cheap to clone.
#[derive(Clone)]
pub struct Outages(Arc<Shared>);

struct Shared {
    table: watch::Sender<Table>,
    /// Copies of [`Table::contains`], by partition. They change only under the table's lock.
    flags: Box<[AtomicBool]>,
    /// By partition, the log index up to which this node may have missed erasures.
    outdated_upto: Box<[AtomicU64]>,
    stop: CancellationToken,
}

#[derive(Default)]
struct Table {
    marks: BTreeMap<PartitionId, Applied>,
    lagging: BTreeSet<PartitionId>,
    /// How often a partition has become available again.
    recoveries: u64,
}

/// A mark that this node has applied.
struct Applied {
    mark: OutageMark,
    at: Instant,
    /// Whether every node that may serve clients has applied it too.
    is_known: bool,
}

impl Table {
    fn contains(&self, partition: PartitionId) -> bool {
        self.marks.contains_key(&partition) || self.lagging.contains(&partition)
    }

    fn may_skip(&self, partition: PartitionId) -> bool {
        self.marks.get(&partition).is_some_and(|it| it.is_known)
    }

    fn is_draining(&self, partition: PartitionId) -> bool {
        let applied = self.marks.get(&partition);
        applied.is_some_and(|it| !it.mark.is_drained)
    }
}

impl Outages {
    /// Creates a view in which all partitions are available. `stop` ends the waits for a recovery.
    pub(crate) fn new(stop: CancellationToken) -> Self {
        Self(Arc::new(Shared {
            table: watch::Sender::default(),
            flags: (0..PARTITIONS_MAX).map(|_| false.into()).collect(),
            outdated_upto: (0..PARTITIONS_MAX).map(|_| 0.into()).collect(),
            stop,
        }))
    }

    /// Whether requests for a partition must fail. Costs one atomic load.
    #[inline]
    pub fn contains(&self, partition: PartitionId) -> bool {
        let flag = self.0.flags.get(usize::from(partition.0));
        flag.is_some_and(|it| it.load(Ordering::Relaxed))
    }

    /// As [`contains`](Self::contains), for a Raft group.
    pub fn contains_group(&self, group: GroupId) -> bool {
        let number = u16::try_from(group.0.wrapping_sub(1));
        number.is_ok_and(|it| self.contains(PartitionId(it)))
    }

    /// Checks the partitions that a request needs.
    ///
    /// # Errors
    /// [`Error::Unavailable`] for the first one that is unavailable.
    pub fn check(&self, needed: impl IntoIterator<Item = PartitionId>) -> Result<(), Error> {
        let unavailable = needed.into_iter().find(|it| self.contains(*it));
        unavailable.map_or(Ok(()), |it| Err(Error::Unavailable(it)))
    }

    /// As [`check`](Self::check), for a request that needs all partitions.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub fn check_all(&self) -> Result<(), Error> {
        self.check((0..PARTITIONS_MAX).map(PartitionId))
    }

    /// The error for a read that a partition has not answered. It names the outage if there is one.
    pub fn explain(&self, partition: PartitionId, otherwise: &'static str) -> Error {
        let outage = self.check([partition]).err();
        outage.unwrap_or(Error::NotProposed(otherwise))
    }

    /// Runs `work` while the partition is available.
    ///
    /// # Errors
    /// [`Error::Unavailable`], at once or as soon as the partition becomes unavailable.
    #[inline]
    pub async fn during<T>(
        &self,
        partition: PartitionId,
        work: impl Future<Output = T>,
    ) -> Result<T, Error> {
        self.check([partition])?;
        tokio::select! {
            biased;
            result = work => Ok(result),
            () = self.until(|it| it.contains(partition)) => Err(Error::Unavailable(partition)),
        }
    }

    /// Resolves when a partition is available, or the node stops.
    pub async fn until_available(&self, partition: PartitionId) {
        self.until_or_stop(|it| !it.contains(partition)).await;
    }

    /// The pause of a loop that exists once for each client. It lasts for the whole outage.
    pub async fn pause_after(&self, error: &Error) {
        if let Error::Unavailable(partition) = error {
            self.until_available(*partition).await;
        }
        Backoff::Background.pause().await;
    }

    /// A number that rises whenever a partition becomes available again.
    pub fn recoveries(&self) -> u64 {
        self.0.table.borrow().recoveries
    }

    /// Resolves when [`recoveries`](Self::recoveries) exceeds `seen`. Returns false if the node stops.
    pub async fn until_recovery(&self, seen: u64) -> bool {
        self.until_or_stop(|it| it.recoveries > seen).await
    }

    /// The marked partitions, in ascending order.
    pub fn list(&self) -> Vec<PartitionId> {
        self.0.table.borrow().marks.keys().copied().collect()
    }

    /// The mark of a partition, if it has one.
    pub fn mark(&self, partition: PartitionId) -> Option<OutageMark> {
        let table = self.0.table.borrow();
        table.marks.get(&partition).map(|it| it.mark)
    }

    /// Whether nothing needs to wait for the old batches to a partition. They precede all later
    /// writes, because every node holds those back until the old batches are answered.
    #[must_use]
    pub fn may_skip(&self, partition: PartitionId) -> bool {
        self.0.table.borrow().may_skip(partition)
    }

    /// Resolves when [`may_skip`](Self::may_skip) is true.
    pub async fn until_skippable(&self, partition: PartitionId) {
        self.until(|it| it.may_skip(partition)).await;
    }

    /// Resolves when the outboxes may send to a partition. Returns false if the node stops.
    pub async fn until_drained(&self, partition: PartitionId) -> bool {
        !self.contains(partition) || self.until_or_stop(|it| !it.is_draining(partition)).await
    }

    /// Replaces the marks with those of the control state.
    pub fn set_marks(&self, marks: &BTreeMap<PartitionId, OutageMark>) {
        self.change(|table| {
            let before = table.marks.iter().map(|(of, it)| (of, &it.mark));
            if before.eq(marks) {
                return false;
            }
            let is_current = |of: &PartitionId, it: &mut Applied| marks.get(of) == Some(&it.mark);
            table.marks.retain(is_current);
            for (partition, mark) in marks {
                table.marks.entry(*partition).or_insert_with(|| Applied {
                    mark: *mark,
                    at: Instant::now(),
                    is_known: mark.is_drained,
                });
            }
            true
        });
    }

    /// Notes the marks that every serving node has applied. `is_known` gets the index of a mark, and
    /// the time at which this node applied it.
    pub fn note_known(&self, is_known: impl Fn(u64, Instant) -> bool) {
        self.change(|table| {
            let mut has_changed = false;
            for applied in table.marks.values_mut().filter(|it| !it.is_known) {
                applied.is_known = is_known(applied.mark.index, applied.at);
                has_changed |= applied.is_known;
            }
            has_changed
        });
    }

    /// Whether a log entry must not be delivered, because this node may have missed the erasure of
    /// its messages. It waits while the partition lags, and otherwise costs one atomic load.
    #[inline]
    pub async fn is_outdated(&self, partition: PartitionId, index: u64) -> bool {
        let upto = &self.0.outdated_upto[usize::from(partition.0)];
        if index > upto.load(Ordering::Relaxed) {
            return false;
        }
        Box::pin(self.until_or_stop(|it| !it.lagging.contains(&partition))).await;
        index <= upto.load(Ordering::Relaxed)
    }

    /// Returns false if the partition lags already.
    pub(crate) fn begin_lag(&self, partition: PartitionId) -> bool {
        self.change(|table| {
            self.0.outdated_upto[usize::from(partition.0)].store(NOT_KNOWN, Ordering::Relaxed);
            table.lagging.insert(partition)
        })
    }

    /// This node knows all erasures up to `index`.
    pub(crate) fn end_lag(&self, partition: PartitionId, index: u64) {
        self.change(|table| {
            debug_assert!(
                table.lagging.contains(&partition),
                "only the task that began a lag ends it"
            );
            self.0.outdated_upto[usize::from(partition.0)].store(index, Ordering::Relaxed);
            table.lagging.remove(&partition)
        });
    }

    fn change(&self, modify: impl FnOnce(&mut Table) -> bool) -> bool {
        self.0.table.send_if_modified(|table| {
            if !modify(table) {
                return false;
            }
            for (partition, flag) in (0..).map(PartitionId).zip(&self.0.flags) {
                let is_unavailable = table.contains(partition);
                let was_unavailable = flag.swap(is_unavailable, Ordering::Relaxed);
                table.recoveries += u64::from(was_unavailable && !is_unavailable);
            }
            true
        })
    }

    async fn until(&self, holds: impl Fn(&Table) -> bool) {
        // The sender is in `self`.
        let _ = self.0.table.subscribe().wait_for(holds).await;
    }

    async fn until_or_stop(&self, holds: impl Fn(&Table) -> bool) -> bool {
        let waiting = self.0.stop.run_until_cancelled(self.until(holds));
        waiting.await.is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    const LOST: PartitionId = PartitionId(3);

    fn marks(index: u64, is_drained: bool) -> BTreeMap<PartitionId, OutageMark> {
        [(LOST, OutageMark { index, is_drained })].into()
    }

    #[tokio::test]
    async fn a_mark_ends_the_waits_for_its_partition_only() {
        let outages = Outages::new(CancellationToken::new());
        let mut lost = pin!(outages.during(LOST, pending::<()>()));
        let mut other = pin!(outages.during(PartitionId(2), pending::<()>()));
        assert!(lost.as_mut().now_or_never().is_none());
        outages.set_marks(&marks(7, false));
        assert!(matches!(lost.await, Err(Error::Unavailable(LOST))));
        assert!(other.as_mut().now_or_never().is_none());
        assert!(outages.contains_group(crate::group_of(LOST)));
        assert!(!outages.contains_group(crate::CONTROL));
    }

    #[tokio::test]
    async fn a_later_mark_is_not_known_because_an_earlier_one_was() {
        let outages = Outages::new(CancellationToken::new());
        outages.set_marks(&marks(7, false));
        assert!(!outages.may_skip(LOST));
        outages.note_known(|index, _| index <= 8);
        outages.set_marks(&marks(7, false));
        assert!(outages.may_skip(LOST));
        outages.set_marks(&marks(20, false));
        assert!(!outages.may_skip(LOST));
        assert_eq!(outages.until_drained(LOST).now_or_never(), None);
        outages.set_marks(&marks(21, true));
        assert!(outages.until_drained(LOST).await && outages.contains(LOST));
    }

    #[tokio::test]
    async fn a_lagging_partition_stays_unavailable_and_hides_its_old_entries() {
        let outages = Outages::new(CancellationToken::new());
        outages.set_marks(&marks(7, false));
        assert!(outages.begin_lag(LOST));
        outages.set_marks(&BTreeMap::new());
        assert!(outages.contains(LOST) && outages.recoveries() == 0);
        assert_eq!(outages.is_outdated(LOST, 51).now_or_never(), None);
        outages.end_lag(LOST, 50);
        assert!(!outages.contains(LOST) && outages.recoveries() == 1);
        assert!(outages.is_outdated(LOST, 50).await);
        assert!(!outages.is_outdated(LOST, 51).await);
    }
}
