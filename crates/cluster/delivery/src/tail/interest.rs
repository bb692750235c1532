//! This node's *interest*: the reference-counted, versioned set of its subscribers' filters.
//!
//! A remote tail sends the filters that can match in its partition to the leader, which then sends only matching messages. A SUBSCRIBE waits
//! until its version is in effect.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;
use std::sync::Arc;

use magpie_codec::TopicFilter;
use magpie_failpoint::Size;
use magpie_state::{PartitionId, partition_of, partitions_of};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::proto;

/// The most changes that wait for a remote tail. One that is further behind resends the whole set.
const UNSENT_MAX: usize = 4096;
/// Fewer removals wait for the tail's next addition or chunk. Until then they would change nothing.
const REMOVALS_MAX: usize = 64;
/// The filters that either end of a tail handles before it lets other tasks run.
pub(super) const STEP: Size<usize> = Size::new(1024, "log read", 2);
/// Upper bound on the encoding overhead of a filter in a request.
const CHANGE_BYTES: usize = 16;
/// The version that is in effect for an unfiltered tail.
const ALL: u64 = u64::MAX;

/// The node's interest. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Interest {
    table: Arc<Mutex<Table>>,
    /// By partition.
    tails: Arc<[Signals]>,
}

#[derive(Default)]
struct Signals {
    has_unsent: Notify,
    in_force: watch::Sender<InForce>,
    /// The highest index that a task has waited for.
    awaited: watch::Sender<u64>,
}

#[derive(Default)]
struct InForce {
    /// 0 while the tail has no source.
    version: u64,
    /// The version is in effect for the entries above this index.
    above: u64,
}

/// The number of subscriptions of each filter. A hash table of a million would block for a long time whenever it grows.
type Counts = BTreeMap<TopicFilter, u32>;

struct Table {
    wildcards: Counts,
    partitions: Vec<OfPartition>,
    version: u64,
}

#[derive(Default)]
struct OfPartition {
    exact: Counts,
    /// The version of the last addition that concerns this partition.
    version: u64,
    /// The changes for its remote tail, oldest first; `None` without one, or if they were too many.
    unsent: Option<Vec<proto::InterestChange>>,
}

impl Interest {
    pub(crate) fn new(partitions: u16) -> Self {
        let table = Table {
            wildcards: Counts::new(),
            partitions: (0..partitions).map(|_| OfPartition::default()).collect(),
            // Ticket 0 means none.
            version: 1,
        };
        Self {
            table: Arc::new(Mutex::new(table)),
            tails: (0..partitions).map(|_| Signals::default()).collect(),
        }
    }

    /// Adds a subscription that is not shared, and returns a version that contains its filter.
    pub(crate) fn add(&self, filter: &TopicFilter) -> u64 {
        self.change(filter, false)
    }

    /// Removes a subscription.
    pub(crate) fn remove(&self, filter: &TopicFilter) {
        self.change(filter, true);
    }

    /// Resolves when `version` is in effect for a partition's tail. Every matching commit above the
    /// returned index is delivered.
    pub(crate) async fn in_force(&self, partition: PartitionId, version: u64) -> u64 {
        let last = self.table.lock().partitions[usize::from(partition.0)].version;
        let needed = version.min(last).max(1);
        let mut in_force = self.of(partition).in_force.subscribe();
        let in_force = in_force.wait_for(|it| it.version >= needed).await;
        in_force.expect("the sender is in `self`").above
    }

    /// Makes the leader of a remote tail report its progress without delay, up to `index`.
    pub(super) fn request(&self, partition: PartitionId, index: u64) {
        let raise = |awaited: &mut u64| std::mem::replace(awaited, index.max(*awaited)) < index;
        self.of(partition).awaited.send_if_modified(raise);
    }

    /// Subscribes to the highest [requested](Self::request) index.
    pub(super) fn awaited(&self, partition: PartitionId) -> watch::Receiver<u64> {
        self.of(partition).awaited.subscribe()
    }

    /// Whether all tails read local replicas.
    pub(crate) fn are_all_local(&self) -> bool {
        self.tails
            .iter()
            .all(|it| it.in_force.borrow().version == ALL)
    }

    /// Records that a partition's tail reads the local replica. That is unfiltered, so every version is in effect.
    pub(super) fn set_local(&self, partition: PartitionId, above: u64) {
        self.table.lock().partitions[usize::from(partition.0)].unsent = None;
        self.set_remote(partition, ALL, above);
    }

    /// Records the version that the leader serving a partition's tail applies above an index; 0 if
    /// it has applied none yet.
    pub(super) fn set_remote(&self, partition: PartitionId, version: u64, above: u64) {
        self.of(partition)
            .in_force
            .send_replace(InForce { version, above });
    }

    /// Returns all filters of a partition with their version, and collects the changes from that version on. The filters are `None` if
    /// they would take more than `bytes_max` in a request.
    ///
    /// They are copied in steps, so the list may already reflect some of those changes. Applying a change again does no harm.
    pub(super) async fn open(
        &self,
        partition: PartitionId,
        bytes_max: usize,
    ) -> (Option<Vec<proto::InterestChange>>, u64) {
        let number = usize::from(partition.0);
        let version = {
            let mut table = self.table.lock();
            table.partitions[number].unsent = Some(Vec::new());
            table.version
        };
        let mut all = Vec::new();
        let mut bytes = 0;
        for is_exact in [false, true] {
            magpie_task::scan(Bound::Unbounded, |after| {
                let page = self.table.lock().page(number, is_exact, after);
                bytes += page.len() * CHANGE_BYTES;
                bytes += page.iter().map(|it| it.as_str().len()).sum::<usize>();
                if bytes > bytes_max {
                    return None;
                }
                all.extend(page.iter().map(|it| change(it, false)));
                page.get(STEP.get() - 1).cloned().map(Bound::Excluded)
            })
            .await;
            if bytes > bytes_max {
                return (None, version);
            }
        }
        (Some(all), version)
    }

    /// Waits for changes, and returns them with their version; `None` if the tail must be [opened](Self::open) again. It is cancel-safe.
    pub(super) async fn changes(
        &self,
        partition: PartitionId,
    ) -> Option<(Vec<proto::InterestChange>, u64)> {
        loop {
            {
                let table = &mut *self.table.lock();
                let unsent = table.partitions[usize::from(partition.0)].unsent.as_mut()?;
                if !unsent.is_empty() {
                    return Some((std::mem::take(unsent), table.version));
                }
            }
            self.of(partition).has_unsent.notified().await;
        }
    }

    fn of(&self, partition: PartitionId) -> &Signals {
        &self.tails[usize::from(partition.0)]
    }

    fn change(&self, filter: &TopicFilter, remove: bool) -> u64 {
        let table = &mut *self.table.lock();
        let partitions = self.tails.len() as u16;
        let counts = if filter.is_exact() {
            &mut table.partitions[usize::from(partition_of(filter.as_str(), partitions).0)].exact
        } else {
            &mut table.wildcards
        };
        if !count(counts, filter, remove) {
            return table.version;
        }
        table.version += 1;
        for partition in partitions_of(filter, partitions) {
            let own = &mut table.partitions[usize::from(partition.0)];
            if !remove {
                own.version = table.version;
            }
            if let Some(unsent) = &mut own.unsent {
                unsent.push(change(filter, remove));
                if !remove || unsent.len() >= REMOVALS_MAX {
                    self.of(partition).has_unsent.notify_one();
                }
                own.unsent.take_if(|it| it.len() > UNSENT_MAX);
            }
        }
        table.version
    }
}

impl Table {
    /// The next [`STEP`] of a partition's exact filters, or of the filters with a wildcard.
    fn page(
        &self,
        partition: usize,
        is_exact: bool,
        after: Bound<TopicFilter>,
    ) -> Vec<TopicFilter> {
        let counts = if is_exact {
            &self.partitions[partition].exact
        } else {
            &self.wildcards
        };
        let page = counts.range((after, Bound::Unbounded)).take(STEP.get());
        page.map(|(filter, _)| filter.clone()).collect()
    }
}

/// Counts a subscription in or out. Returns whether it is the first or the last of its filter.
fn count(counts: &mut Counts, filter: &TopicFilter, remove: bool) -> bool {
    match (counts.entry(filter.clone()), remove) {
        (Entry::Vacant(_), true) => return false,
        (Entry::Vacant(new), false) => drop(new.insert(1)),
        (Entry::Occupied(last), true) if *last.get() == 1 => drop(last.remove()),
        (Entry::Occupied(mut known), _) => {
            *known.get_mut() = known.get().wrapping_add_signed(if remove { -1 } else { 1 });
            return false;
        }
    }
    true
}

fn change(filter: &TopicFilter, remove: bool) -> proto::InterestChange {
    let filter = filter.to_string();
    proto::InterestChange { filter, remove }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_tail_is_sent_and_waits_for_only_the_filters_of_its_partition() {
        let interest = Interest::new(8);
        let exact = TopicFilter::from_static("chat/1");
        let own = partition_of("chat/1", 8);
        let other = PartitionId((own.0 + 1) % 8);
        for partition in [own, other] {
            interest.set_remote(partition, interest.open(partition, usize::MAX).await.1, 0);
        }
        let version = interest.add(&exact);
        assert!(interest.changes(other).now_or_never().is_none());
        assert!(interest.in_force(other, version).now_or_never().is_some());
        assert!(interest.in_force(own, version).now_or_never().is_none());
        assert_eq!(
            interest.changes(own).now_or_never(),
            Some(Some((vec![change(&exact, false)], version)))
        );

        interest.set_remote(own, version, 7);
        assert_eq!(interest.in_force(own, version).now_or_never(), Some(7));

        let wildcard = TopicFilter::from_static("chat/+");
        let version = interest.add(&wildcard);
        assert!(interest.in_force(other, version).now_or_never().is_none());
        assert_eq!(
            interest.open(other, usize::MAX).await,
            (Some(vec![change(&wildcard, false)]), version)
        );
        let both = vec![change(&wildcard, false), change(&exact, false)];
        assert_eq!(interest.open(own, usize::MAX).await.0, Some(both));
        assert_eq!(interest.open(own, 2 * CHANGE_BYTES).await.0, None);
    }

    #[tokio::test]
    async fn a_tail_gets_the_changes_between_the_steps_of_its_opening() {
        let interest = Interest::new(1);
        let filter = |number| TopicFilter::try_from(format!("a/{number:05}")).expect("valid");
        let count = 3 * STEP.get();
        for number in 1..count {
            interest.add(&filter(number));
        }
        let mut opening = std::pin::pin!(interest.open(PartitionId(0), usize::MAX));
        assert!(opening.as_mut().now_or_never().is_none());
        // The first of each pair is in the part that has been copied.
        let added = [0, count].map(|it| interest.add(&filter(it)));
        for number in [1, count - 1] {
            interest.remove(&filter(number));
        }

        let (first, version) = opening.await;
        assert!(version < added[0]);
        let (later, _) = interest.changes(PartitionId(0)).await.expect("few");
        let mut served = std::collections::BTreeSet::new();
        for change in first.expect("they fit").into_iter().chain(later) {
            if change.remove {
                served.remove(&change.filter);
            } else {
                served.insert(change.filter);
            }
        }
        let expected = (0..=count).filter(|it| ![1, count - 1].contains(it));
        assert!(
            served
                .into_iter()
                .eq(expected.map(|it| filter(it).to_string()))
        );
    }
}
