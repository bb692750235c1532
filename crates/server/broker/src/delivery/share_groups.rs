//! This node's side of shared subscriptions in the replicated class.
//!
//! A partition's leader assigns each message to one member of a share group; the code calls such an assignment a deal. This module puts assigned
//! messages into the members' mailboxes, and reports completions, leaves and disconnects back to the groups. It does not choose the member.
//!
//! Each partition has one task that delivers and one that commits its [`report`]. One more task watches for [`stalled`] members.

mod failures;
mod report;
mod stalled;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use magpie_cluster::{AssignedMessage, Cluster, Error};
use magpie_codec::{QoS, SubscriptionOptions, TopicFilter};
use magpie_inbox::{AssignmentId, Now, Offered, Origin, QueueLock};
use magpie_state::{ClientId, Epoch, JoinId, PartitionId, Position, Record};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::delivery::subscribers::Subscribers;
use crate::handle::Handle;
use crate::mailbox::Wakes;
use crate::memory::Memory;
use crate::metrics::{DropCause, Metrics};
use crate::{clock, task};
use report::{Report, Taken};
use stalled::Pauses;

/// The most messages that are queued under one lock, for which their connection's task may wait.
const BATCH_MAX: usize = 256;

/// The longest that an UNSUBACK waits for share groups, beyond the cluster's latency.
const LEFT_WITHIN: Duration = Duration::from_secs(2);
/// The same for the next connection of a member's session.
const CLOSED_WITHIN: Duration = Duration::from_millis(250);
/// How many left filters a connection remembers once their groups have committed the leave. Earlier assignments may still be on their way.
const LEFT_KEPT: usize = 256;

/// The share group memberships of this node's connections.
pub(crate) struct ShareGroups {
    cluster: Cluster,
    memory: Memory,
    /// The connections that are in any share group, by connection number.
    members: Mutex<HashMap<u64, Member, foldhash::fast::RandomState>>,
    reports: Vec<Arc<Report>>,
    /// The members for which an alarm is raised.
    stalled: Mutex<Vec<ClientId>>,
}

#[derive(Debug)]
struct Member {
    handle: Arc<Handle>,
    /// The partitions in which the connection may have joined a group.
    partitions: BTreeSet<PartitionId>,
    left: Left,
    pauses: BTreeMap<PartitionId, Pauses>,
}

/// The filters that a connection has recently left and not joined again.
#[derive(Debug, Default)]
struct Left {
    filters: BTreeSet<TopicFilter>,
    /// Oldest first, each with the number of its record in the [`Report`] of each partition.
    leaves: VecDeque<(TopicFilter, Vec<(PartitionId, u64)>)>,
}

impl ShareGroups {
    /// Starts the delivery and report tasks of every partition, and the watch for stalled members.
    pub(crate) fn start(
        cluster: &Cluster,
        subscribers: &Arc<Subscribers>,
        metrics: &Arc<Metrics>,
        memory: &Memory,
        stop: &CancellationToken,
    ) -> Arc<Self> {
        let partitions = (0..cluster.partitions()).map(PartitionId);
        let shares = Arc::new(Self {
            cluster: cluster.clone(),
            memory: memory.clone(),
            members: Mutex::default(),
            reports: partitions.clone().map(|_| Arc::default()).collect(),
            stalled: Mutex::default(),
        });
        task::spawn(stalled::watch(
            Arc::clone(&shares),
            Arc::clone(metrics),
            stop.clone(),
        ));
        for (partition, report) in partitions.zip(shares.reports.clone()) {
            let completions = Box::new(move || report.take_completions());
            cluster.shares.carry(partition, completions);
            let (ours, subscribers) = (Arc::clone(&shares), Arc::clone(subscribers));
            task::spawn(ours.deliver(partition, subscribers));
            task::spawn(Arc::clone(&shares).report(partition, Arc::clone(metrics)));
        }
        shares
    }

    /// Joins a share group, before SUBACK. After an error, the join may still have been committed.
    pub(crate) async fn join(
        &self,
        handle: &Arc<Handle>,
        filter: &TopicFilter,
        options: SubscriptionOptions,
    ) -> Result<(), Error> {
        let has_left = {
            let mut members = self.members.lock();
            let member = members.entry(handle.number).or_insert_with(|| Member {
                handle: Arc::clone(handle),
                partitions: BTreeSet::new(),
                left: Left::default(),
                pauses: BTreeMap::new(),
            });
            for partition in self.cluster.partitions_of(filter) {
                if member.partitions.insert(partition) {
                    self.of(partition).members.send_modify(|count| *count += 1);
                }
            }
            member.left.filters.contains(filter)
        };
        if has_left {
            // The earlier leave must commit first, or it would cancel this join.
            self.await_committed(self.cluster.partitions_of(filter))
                .await;
            if let Some(member) = self.members.lock().get_mut(&handle.number) {
                member.left.remove(filter);
            }
        }
        let session = handle.share_session().cloned();
        let in_order = options.in_order || magpie_session::is_in_order(filter);
        if in_order {
            self.cluster.subscriptions.keep_in_order(filter).await;
        }
        self.cluster
            .shares
            .join(filter, handle.member(), options.qos, session, in_order)
            .await
    }

    /// Leaves a share group, because the subscription ended or was refused.
    pub(crate) fn leave(&self, handle: &Handle, filter: &TopicFilter) {
        let filter = &filter.compact();
        if let Some(member) = self.members.lock().get_mut(&handle.number) {
            member.left.insert(filter);
        }
        let sent = handle.mailbox.with_queue(|queue| queue.leave_group(filter));
        // A persistent session whose inbox is not restored may have been sent any message.
        let sent = sent.or_else(|| handle.share_session().is_none().then(Vec::new));
        let mut records = Vec::new();
        for partition in self.cluster.partitions_of(filter) {
            let number = self.of(partition).push(Record::LeaveShare {
                filter: filter.clone(),
                member: handle.number,
                session: handle.share_session().cloned(),
                sent: sent.as_deref().map(|sent| in_partition(sent, partition)),
            });
            records.push((partition, number));
        }
        if let Some(member) = self.members.lock().get_mut(&handle.number) {
            let committed = |partition| *self.of(partition).committed.borrow();
            member.left.note_queued(filter, records, committed);
        }
    }

    /// Resolves when the groups of these filters have committed the queued [leaves](Self::leave), or after [`LEFT_WITHIN`]. The leaves are committed
    /// later in that case.
    pub(crate) async fn left(&self, filters: &[TopicFilter]) {
        let mut partitions = BTreeSet::new();
        for filter in filters.iter().filter(|filter| filter.is_shared()) {
            partitions.extend(self.cluster.partitions_of(filter));
        }
        // The leaves may wait for an earlier report.
        let within = LEFT_WITHIN + self.cluster.members.idle_commit_time() * 2;
        let _ = tokio::time::timeout(within, self.await_committed(partitions)).await;
    }

    /// Resolves when these partitions have committed the records queued for them so far.
    async fn await_committed(&self, partitions: impl IntoIterator<Item = PartitionId>) {
        for partition in partitions {
            let report = self.of(partition);
            let queued = report.queued();
            let mut committed = report.committed.subscribe();
            // This cannot fail: `self` owns the sender.
            let _ = committed.wait_for(|committed| *committed >= queued).await;
        }
    }

    /// Reports a closed connection to its groups. `sent` lists the QoS 2 messages that it may have been sent; `None` means any.
    /// Returns the partitions of those groups.
    pub(crate) fn member_closed(
        &self,
        handle: &Handle,
        sent: Option<&[AssignmentId]>,
    ) -> BTreeSet<PartitionId> {
        let Some(member) = self.members.lock().remove(&handle.number) else {
            return BTreeSet::new();
        };
        for &partition in &member.partitions {
            let report = self.of(partition);
            report.push(Record::DetachShare {
                member: handle.number,
                sent: sent.map(|sent| in_partition(sent, partition)),
            });
            report.members.send_modify(|count| *count -= 1);
        }
        member.partitions
    }

    /// Resolves when these partitions know of a [closed member](Self::member_closed) and of its completions, or after [`CLOSED_WITHIN`].
    /// If its session joined again before that, the groups would deliver the acknowledged messages again.
    pub(crate) async fn closed(&self, partitions: BTreeSet<PartitionId>) {
        let within = CLOSED_WITHIN + self.cluster.members.idle_commit_time() * 2;
        let _ = tokio::time::timeout(within, self.await_committed(partitions)).await;
    }

    /// Like [`member_closed`](Self::member_closed), for a connection that closed before its join completed.
    pub(crate) fn member_closed_late(&self, handle: &Handle, filter: &TopicFilter) {
        // An earlier connection may have sent messages for a persistent session. Any other session is new and was sent nothing.
        let sent: Option<&[AssignmentId]> = handle.share_session().is_none().then_some(&[]);
        for partition in self.cluster.partitions_of(filter) {
            self.of(partition).push(Record::DetachShare {
                member: handle.number,
                sent: sent.map(|sent| in_partition(sent, partition)),
            });
        }
        self.member_closed(handle, sent);
    }

    /// Reports a message as completed to its group.
    pub(crate) fn done(&self, id: AssignmentId) {
        self.of(id.0).complete(id, None);
    }

    /// Like [`done`](Self::done), for a message that is bound to a QoS 2 packet id of the session.
    pub(crate) fn done_bound(&self, handle: &Arc<Handle>, id: AssignmentId) {
        self.of(id.0).complete(id, Some(handle));
    }

    fn of(&self, partition: PartitionId) -> &Report {
        &self.reports[usize::from(partition.0)]
    }

    /// Delivers the messages that a partition's groups assign to this node, until the node stops.
    async fn deliver(self: Arc<Self>, partition: PartitionId, subscribers: Arc<Subscribers>) {
        let mut assignments = self.cluster.shares.assignments(partition);
        let mut wakes = Wakes::default();
        let mut members = self.of(partition).members.subscribe();
        // This cannot fail: `self` owns the sender.
        while members.wait_for(|count| *count > 0).await.is_ok() {
            let messages = tokio::select! {
                messages = assignments.next() => messages,
                _ = members.wait_for(|count| *count == 0) => continue,
            };
            let Some((mut messages, is_awaited)) = messages else {
                return;
            };
            if is_awaited && let Some(last) = messages.iter().map(|it| it.assigned.position).max() {
                self.of(partition).await_upto(last);
            }
            let now = clock::now(&self.cluster.clock);
            for batch in in_batches(&mut messages) {
                while !self.try_deliver(partition, &subscribers, batch, &mut wakes, now) {
                    wakes.flush();
                    self.await_committed([partition]).await;
                }
            }
            wakes.flush();
        }
    }

    /// Queues one [batch](in_batches) for its member. Returns false if the member has an uncommitted
    /// pause, so that it is not known yet whether the messages stay assigned to it.
    fn try_deliver(
        &self,
        partition: PartitionId,
        subscribers: &Subscribers,
        batch: &[AssignedMessage],
        wakes: &mut Wakes,
        now: Now,
    ) -> bool {
        let first = &batch[0].assigned;
        // If the subscription is not inserted yet, the messages are read again later with its options.
        let options = subscribers.share_options(&first.filter, first.member);
        // The lock is held until the messages are queued, so that a pause cannot come between.
        let members = self.members.lock();
        let member = members.get(&first.member);
        let Some(member) = member.filter(|it| !it.left.filters.contains(&first.filter)) else {
            // The connection has closed or left the group. Its report makes the group reassign the messages.
            return true;
        };
        match member.pauses.get(&partition) {
            Some(pauses) if pauses.uncommitted > 0 => return false,
            // A later pause has returned the messages to their group.
            Some(pauses) if first.index < pauses.index => return true,
            _ => {}
        }
        let mut settled = Vec::new();
        member.handle.mailbox.offer(wakes, |queue, _| {
            queue.set_share(self.memory.pressure().share);
            let mut result = Offered::Ignored;
            for AssignedMessage { assigned, message } in batch {
                let id = (partition, assigned.join_id, assigned.position);
                if assigned.qos == QoS::ExactlyOnce && queue.is_settled_shared(id) {
                    settled.push(id);
                }
                let delivery = message.as_ref().and_then(|item| {
                    Some((options.clone()?).delivery(item, assigned.qos, Origin::Shared(id), now))
                });
                let offered = queue.offer_shared(partition, assigned, delivery);
                // A deferred message always wakes the task, and a queued one only if it waits.
                if result == Offered::Ignored || offered == Offered::Deferred {
                    result = offered;
                }
            }
            result
        });
        for id in settled {
            magpie_failpoint::case!("an assignment arrives after it is settled");
            // The group usually knows this, but not if it was restored from an older backup than the session.
            self.done(id);
        }
        true
    }

    /// Commits the pending reports to a partition, until the node stops.
    async fn report(self: Arc<Self>, partition: PartitionId, metrics: Arc<Metrics>) {
        let report = self.of(partition);
        loop {
            let Taken {
                parts,
                bound,
                queued,
            } = report.next().await;
            for part in parts {
                loop {
                    let Ok(committed) = self.cluster.shares.commit(partition, &part).await else {
                        return;
                    };
                    for (ordinal, _) in &committed.exceptions {
                        match part.get(*ordinal as usize) {
                            Some(Record::ShareFailed(_)) => {
                                magpie_metrics::DEAD_LETTERS_MISSED_TOTAL.increment(1)
                            }
                            _ => metrics.dropped.count(DropCause::TooLarge, 1),
                        }
                    }
                    if self.note_pauses(partition, &part, committed.first) {
                        break;
                    }
                }
            }
            report.committed.send_replace(queued);
            if !bound.is_empty() {
                task::spawn(settle_all(self.cluster.clone(), bound));
            }
        }
    }
}

impl Left {
    fn insert(&mut self, filter: &TopicFilter) {
        self.remove(filter);
        self.filters.insert(filter.clone());
    }

    fn remove(&mut self, filter: &TopicFilter) {
        if self.filters.remove(filter) {
            self.leaves.retain(|(left, _)| left != filter);
        }
    }

    /// Notes the records of a leave, and forgets the oldest committed leaves beyond [`LEFT_KEPT`].
    fn note_queued(
        &mut self,
        filter: &TopicFilter,
        records: Vec<(PartitionId, u64)>,
        committed: impl Fn(PartitionId) -> u64,
    ) {
        self.leaves.push_back((filter.clone(), records));
        while self.leaves.len() > LEFT_KEPT
            && let Some((oldest, records)) = self.leaves.front()
            && records.iter().all(|(of, number)| *number <= committed(*of))
        {
            self.filters.remove(oldest);
            self.leaves.pop_front();
        }
    }
}

/// Divides messages into batches that one log entry has assigned to one member, so that the locks
/// are taken once for each. The messages of a connection keep their order.
fn in_batches(messages: &mut [AssignedMessage]) -> impl Iterator<Item = &[AssignedMessage]> {
    messages.sort_by_key(|it| it.assigned.member);
    let batch_of = |it: &AssignedMessage| (it.assigned.index, it.assigned.join_id);
    let batches = messages.chunk_by(move |a, b| batch_of(a) == batch_of(b));
    batches.flat_map(|batch| batch.chunks(BATCH_MAX))
}

fn in_partition(places: &[AssignmentId], partition: PartitionId) -> Vec<(JoinId, Position)> {
    let here = places.iter().filter(|(of, ..)| *of == partition);
    here.map(|(_, join_id, position)| (*join_id, *position))
        .collect()
}

/// Releases the packet id bindings of messages whose completion the groups have committed. In the opposite order, a resumed session could mistake a
/// message that is still assigned to it for one that it was never sent.
async fn settle_all(cluster: Cluster, bound: Vec<(Arc<Handle>, AssignmentId)>) {
    let mut by_connection: HashMap<u64, (Arc<Handle>, Vec<AssignmentId>)> = HashMap::new();
    for (handle, id) in bound {
        let entry = by_connection.entry(handle.number);
        let (_, places) = entry.or_insert_with(|| (handle, Vec::new()));
        places.push(id);
    }
    let settling = by_connection.into_values().map(async |(handle, places)| {
        let (Some(client), Some(epoch)) = (handle.client(), handle.epoch()) else {
            return;
        };
        settle(&cluster, client, epoch, &places).await;
        handle
            .mailbox
            .with_queue(|queue| queue.settle_shared(&places));
    });
    futures::future::join_all(settling).await;
}

async fn settle(cluster: &Cluster, client: &ClientId, epoch: Epoch, deliveries: &[AssignmentId]) {
    let record = Record::SettleShare {
        client: client.clone(),
        epoch,
        deliveries: deliveries.to_vec(),
    };
    loop {
        match cluster.sessions.commit(client, record.clone()).await {
            Ok(_) | Err(Error::Stopping) => return,
            Err(error) => {
                debug!(%client, %error, "settling shared deliveries failed, retrying");
                cluster.outages.pause_after(&error).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use magpie_codec::QoS;
    use magpie_state::partition::Assigned;

    use super::*;

    #[test]
    fn old_leaves_are_forgotten_once_they_are_committed() {
        let filter = |number| TopicFilter::try_from(format!("$share/g/{number}")).expect("valid");
        let mut left = Left::default();
        let mut leave = |number: u64, committed: u64| {
            left.insert(&filter(number));
            left.note_queued(&filter(number), vec![(PartitionId(0), number)], |_| {
                committed
            });
            left.filters.len()
        };
        for number in 1..=1000 {
            assert_eq!(leave(number, 0) as u64, number);
        }
        assert_eq!(leave(1001, 500), 501);
        assert_eq!(leave(1001, 1001), LEFT_KEPT);
        assert!(left.filters.contains(&filter(1001)));
        assert_eq!(left.leaves.len(), LEFT_KEPT);
    }

    #[test]
    fn messages_are_queued_in_few_batches_and_in_order_for_each_connection() {
        let message = |index, position, member, join_id| AssignedMessage {
            assigned: Assigned {
                member,
                join_id: JoinId(Position(join_id)),
                filter: TopicFilter::from_static("$share/g/a"),
                position: Position(position),
                qos: QoS::AtLeastOnce,
                index,
                failures: 0,
            },
            message: None,
        };
        let in_turn = (0..600).map(|position| message(7, position, position % 2, position % 2));
        let mut messages = Vec::from_iter(in_turn);
        // A later entry assigns returned messages, one of them through another group.
        messages.extend([
            message(8, 3, 0, 0),
            message(8, 4, 0, 9),
            message(8, 5, 0, 0),
        ]);
        let batches = in_batches(&mut messages).map(|batch| {
            let first = &batch[0].assigned;
            assert!(batch.is_sorted_by_key(|it| it.assigned.position));
            (first.member, first.position.0, batch.len())
        });
        assert_eq!(
            Vec::from_iter(batches),
            [
                (0, 0, 256),
                (0, 512, 44),
                (0, 3, 1),
                (0, 4, 1),
                (0, 5, 1),
                (1, 1, 256),
                (1, 513, 44)
            ]
        );
    }
}
