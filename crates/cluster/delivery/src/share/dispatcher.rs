//! The dispatcher: a partition's leader assigns committed messages to the members of its share groups.
//!
//! It works in rounds: read the log, find the groups with messages and available members, fetch queues, and propose the assignments. Only one
//! proposal is in flight, so messages that commit meanwhile form the next round. Messages are assigned after their commit, so a group receives every
//! message that follows its first join in the log, whichever leader proposed it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use magpie_codec::{QoS, TopicName};
use magpie_failpoint::Size;
use magpie_metrics::{Gauge, Metric};
use magpie_partitions::index::PartitionIndex;
use magpie_partitions::leader_gauges::LeaderGauges;
use magpie_partitions::replica_task::{Partition, propose_encoded};
use magpie_state::partition::{
    GroupAssignments, OrderedAssignments, PartitionCommand, PartitionState, ShareGroup,
};
use magpie_state::{NodeId, PartitionId, Position, ShareGroupId};
use tokio::time::Instant;

use super::Shares;
use super::ordered::{self, TopicQueue};
use super::pending::{AvailableMember, Refill};
use super::queues::Queues;
use super::sweep::Sweep;
use super::windows::Windows;
use crate::queued::fetch;
use crate::tail::{Entry, Read, Reader};

const LOG: &str = "magpie_cluster::share::dispatcher";

/// The shortest time between two checks for share groups.
const CHECK_EVERY: Duration = Duration::from_millis(10);
/// The longest time between rounds. Changes in reachability do not wake the dispatcher.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// The most assignments in one proposal.
const ASSIGNMENTS_MAX: usize = 8192;
/// A proposal with more assignments probably concerns every follower.
const ASSIGNEES_CHECKED_MAX: usize = 8;
/// The most bytes of topics in one proposal for ordered groups.
const TOPIC_BYTES_MAX: Size<usize> = Size::new(512 << 10, "queue page", 40);
/// The memory for the queues of all groups, unless the node has little.
const QUEUE_BYTES: Size<usize> = Size::new(8 << 20, "queue page", 400);
/// The most groups for which one round fetches, and the most topics that are fetched at a time.
const FETCHES_MAX: usize = 16;

/// The number of assigned but unfinished messages, and the number of messages that are ready to be assigned.
const GAUGES: [&Metric<Gauge, 1>; 2] = [
    &magpie_metrics::SHARE_OPEN_MESSAGES,
    &magpie_metrics::SHARE_PENDING_MESSAGES,
];

/// Runs a dispatcher during one term, whenever the partition has share groups.
pub(crate) async fn lead(parts: Arc<Shares>, partition: PartitionId, group: Partition) {
    let mut applied = group.watch_applied();
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        group.until(has_groups).await;
        applied.mark_unchanged();
        let dispatcher = Dispatcher::new(Arc::clone(&parts), partition, group.clone());
        dispatcher.run().await;
        // Fails only if the replica has stopped.
        let _ = applied.changed().await;
    }
}

fn has_groups(state: &PartitionState) -> bool {
    state.share_groups().generation() > 0 && state.share_groups().iter().next().is_some()
}

/// A leader's working state for the share groups of its partition. None of it is replicated.
struct Dispatcher {
    parts: Arc<Shares>,
    partition: PartitionId,
    group: Partition,
    reader: Reader,
    queues: Queues,
    /// The last group for which a round has fetched. The next round begins after it, so that all get their turn.
    last_fetched: Option<ShareGroupId>,
    sweep: Sweep,
    gauges: LeaderGauges,
    reported_at: Instant,
}

/// One group's input to a round, copied from the state.
struct GroupWork {
    group: ShareGroupId,
    /// The state has recorded the messages up to here as assigned or behind.
    next: Position,
    members: Vec<AvailableMember>,
    /// The messages that all of them can take together.
    capacity: usize,
    returned: Vec<(Position, QoS)>,
    /// The bytes of topics that an ordered group may be assigned.
    topic_bytes: usize,
    /// The topics to catch up, in an ordered group.
    topics: Vec<(Position, TopicName)>,
    /// The messages that were fetched for those topics.
    queues: Vec<TopicQueue>,
}

impl Dispatcher {
    fn new(parts: Arc<Shares>, partition: PartitionId, group: Partition) -> Self {
        let feed = parts.feeds.of(partition);
        let reader = Reader::new(group.clone(), feed, group.applied());
        let partitions = &parts.partitions;
        let queue_bytes = partitions
            .config
            .buffer_bytes(QUEUE_BYTES.get(), partitions.count());
        Self {
            parts,
            partition,
            group,
            reader,
            queues: Queues::new(queue_bytes),
            last_fetched: None,
            sweep: Sweep::default(),
            gauges: LeaderGauges::new(partition, &GAUGES),
            reported_at: Instant::now(),
        }
    }

    /// Runs rounds until no group is left or a proposal fails.
    async fn run(mut self) {
        let mut applied = self.group.watch_applied();
        loop {
            applied.mark_unchanged();
            let changes = self
                .group
                .with_state(|it| self.queues.changes(it.share_groups()));
            self.queues.update(changes);
            if self.queues.is_empty() || self.read().await.is_none() {
                break;
            }
            self.update_gauges();
            self.sweep
                .start_if_due(&self.parts, self.partition, &self.group);
            let mut round = self.find_work();
            let has_advanced = self.fetch(&mut round).await;
            let assignments = self.assign(&mut round);
            let ordered = self.assign_in_order(&round);
            self.queues.enforce_budget();
            if assignments.is_empty() && ordered.is_empty() {
                if has_advanced {
                    // Further fetches may be due, and no entry would announce them.
                    tokio::task::yield_now().await;
                    continue;
                }
                tokio::select! {
                    _ = applied.changed() => {}
                    () = tokio::time::sleep(WAIT_MAX) => {}
                }
                continue;
            }
            let assignments =
                (!assignments.is_empty()).then_some(PartitionCommand::Assign { assignments });
            let ordered = (!ordered.is_empty()).then_some(PartitionCommand::AssignInOrder {
                assignments: ordered,
            });
            for command in assignments.into_iter().chain(ordered) {
                let encoded = command.encode();
                if let Some(nodes) = self.assignees(&command) {
                    let feed = self.parts.feeds.of(self.partition);
                    feed.address(encoded.clone(), nodes);
                }
                // The outcome of a failed proposal is unknown, so a new dispatcher starts from the state.
                if propose_encoded(&self.group, encoded).await.is_none() {
                    return;
                }
            }
        }
    }

    /// The nodes of the members that a command assigns messages to; `None` unless it assigns only a few.
    fn assignees(&self, command: &PartitionCommand) -> Option<Vec<NodeId>> {
        let PartitionCommand::Assign { assignments } = command else {
            return None;
        };
        let assignments = assignments.iter().flat_map(|it| &it.assignments);
        if assignments.clone().nth(ASSIGNEES_CHECKED_MAX).is_some() {
            return None;
        }
        self.group.with_state(|state| {
            let members = assignments.map(|it| state.share_groups().member(it.member));
            members.map(|it| Some(it?.1.at()?.stream.node)).collect()
        })
    }

    /// Reads the newly applied log entries. Returns `None` if the replica has stopped.
    async fn read(&mut self) -> Option<()> {
        let applied = self.group.applied();
        while self.reader.position() < applied {
            let before = Position::end_of(self.reader.position());
            match self.reader.next().await {
                Read::Entries { entries, .. } => {
                    entries.iter().for_each(|entry| self.handle_entry(entry));
                }
                Read::Gap { upto } => {
                    self.reader.pass_over(upto);
                    self.queues.handle_gap(before);
                }
                Read::Stopped => return None,
            }
        }
        Some(())
    }

    fn handle_entry(&mut self, entry: &Entry) {
        // A publisher's burst lies together in the entry, and its topic is matched once.
        entry.for_each_burst(|topic, burst| {
            let messages = burst
                .iter()
                .map(|(at, qos)| (Position::at(entry.index, *at), *qos));
            self.queues.handle_burst(topic, messages);
        });
    }

    /// Finds the groups that have messages to assign and an available member.
    fn find_work(&mut self) -> Vec<GroupWork> {
        let window = self.parts.partitions.config.settings.get().share_window;
        let nodes = &self.parts.members;
        let out_of_service = nodes.out_of_service();
        let mut available = BTreeMap::new();
        let mut all_offline = Vec::new();
        let mut round = Vec::new();
        self.group.with_state(|state| {
            let windows = Windows::new(state, window);
            let returned = state.share_groups().with_returned().map(ShareGroup::id);
            let concerned: BTreeSet<_> = returned.chain(self.queues.active()).collect();
            for group in concerned
                .into_iter()
                .filter_map(|id| state.share_groups().get(id))
            {
                if group.members().all(|member| member.at().is_none()) {
                    all_offline.push((group.id(), group.next()));
                    continue;
                }
                let reachable = windows
                    .with_capacity(group)
                    .filter_map(|(member, capacity)| {
                        let (stream, member) = (member.at()?.stream, member.id());
                        let is_available = available.entry(stream).or_insert_with(|| {
                            !out_of_service.contains(&stream.node) && nodes.is_reachable(stream)
                        });
                        is_available.then_some(AvailableMember { member, capacity })
                    });
                round.extend(GroupWork::new(group, reachable.collect(), &windows));
            }
        });
        for (id, next) in all_offline {
            self.queues.suspend(id, next);
        }
        let served = round.partition_point(|it| Some(it.group) <= self.last_fetched);
        round.rotate_left(served);
        round
    }

    /// Fetches messages for topics that are behind and for groups that are not live. Returns whether the queue of any group has advanced.
    async fn fetch(&mut self, round: &mut [GroupWork]) -> bool {
        let partition = self.partition;
        let Some(index) = self.parts.partitions.groups.index(partition) else {
            return false;
        };
        for work in round.iter_mut().filter(|it| !it.topics.is_empty()) {
            let topics = std::mem::take(&mut work.topics).into_iter();
            let fetches =
                topics.map(|(after, topic)| ordered::fetch(&index, partition, after, topic));
            let mut queues = futures::stream::iter(Vec::from_iter(fetches)).buffered(FETCHES_MAX);
            while let Some(queue) = queues.next().await {
                work.queues.extend(queue);
            }
        }
        let part_bytes = self.queues.part_bytes();
        let due = round.iter().filter_map(|work| {
            let refill = self.queues.change(work.group, |pending| {
                pending.remove_assigned(work.next);
                pending.refill(part_bytes, work.capacity)
            });
            Some((work.group, refill??))
        });
        let mut has_advanced = false;
        for (group, refill) in Vec::from_iter(due.take(FETCHES_MAX)) {
            self.last_fetched = Some(group);
            has_advanced |= self.refill(&index, group, refill).await == Some(true);
        }
        has_advanced
    }

    /// Returns whether the queue has advanced, or `None` if the fetch has failed.
    async fn refill(
        &mut self,
        index: &PartitionIndex,
        group: ShareGroupId,
        refill: Refill,
    ) -> Option<bool> {
        let filters = [self.queues.get(group)?.filter.clone()];
        let fetched = index.fetch(&filters, refill.after, refill.bytes).await;
        let fetched = fetched.inspect_err(|error| {
            tracing::debug!(target: LOG, partition = %self.partition, %error, "fetching the queue of a share group failed");
        });
        let fetched = fetched.ok()?;
        let read = Position::end_of(self.reader.position());
        let items = fetch::Fetched::new(self.partition, &fetched).items;
        self.queues.change(group, |pending| {
            let messages = items
                .iter()
                .map(|it| (it.position, it.qos, &it.message.topic));
            pending.note_fetch(items.len(), fetched.records.bytes());
            pending.handle_fetched(messages, fetched.upto, read);
            pending.cut(refill.length);
            pending.is_live || pending.upto > refill.after
        })
    }

    fn assign(&mut self, round: &mut [GroupWork]) -> Vec<GroupAssignments> {
        let read = Position::end_of(self.reader.position());
        let mut assignments = Vec::new();
        let mut remaining = ASSIGNMENTS_MAX;
        for work in round {
            let returned = std::mem::take(&mut work.returned);
            let returned_count = returned.len();
            let assigned = self.queues.change(work.group, |pending| {
                pending.assign(returned, &mut work.members, remaining, read)
            });
            if let Some(assigned) = assigned.flatten() {
                remaining -= assigned.assignments.len();
                let reassigned = assigned.assignments.len().min(returned_count) as u64;
                magpie_metrics::SHARE_REDELIVERED_TOTAL.increment(reassigned);
                assignments.push(assigned);
            }
        }
        assignments
    }

    /// Plans the assignments of the ordered groups, all from one version of the state.
    fn assign_in_order(&mut self, round: &[GroupWork]) -> Vec<OrderedAssignments> {
        let read = Position::end_of(self.reader.position());
        let queues = &mut self.queues;
        self.group.with_state(|state: &PartitionState| {
            let mut assignments = Vec::new();
            let mut remaining = TOPIC_BYTES_MAX.get();
            for work in round {
                let is_in_order = queues.get(work.group).is_some_and(|it| it.is_in_order);
                let Some(known) = state.share_groups().get(work.group).filter(|_| is_in_order)
                else {
                    continue;
                };
                let granted = work.topic_bytes.min(remaining);
                let plan = queues.change(work.group, |pending| {
                    pending.plan(known, &work.queues, &work.members, read, granted)
                });
                if let Some(plan) = plan.flatten() {
                    remaining = remaining.saturating_sub(ordered::topic_bytes(&plan));
                    assignments.push(plan);
                }
            }
            assignments
        })
    }

    /// Updates the gauges, at most once per [`WAIT_MAX`].
    fn update_gauges(&mut self) {
        if self.reported_at.elapsed() < WAIT_MAX {
            return;
        }
        self.reported_at = Instant::now();
        let open = self.group.with_state(|it| it.share_groups().open_count());
        self.gauges.set([open, self.queues.messages() as u64]);
    }
}

impl GroupWork {
    /// Returns `None` if the group can be assigned nothing.
    fn new(
        group: &ShareGroup,
        members: Vec<AvailableMember>,
        windows: &Windows<'_>,
    ) -> Option<Self> {
        let capacities = members.iter().map(|it| it.capacity);
        let capacity = capacities
            .fold(0, usize::saturating_add)
            .min(ASSIGNMENTS_MAX);
        if capacity == 0 {
            return None;
        }
        let topic_bytes = windows.topic_bytes(group);
        (topic_bytes > 0).then(|| Self {
            group: group.id(),
            next: group.next(),
            capacity,
            returned: group.returned().take(capacity).collect(),
            topic_bytes,
            topics: if group.is_in_order() {
                ordered::topics_behind(group, &members)
            } else {
                Vec::new()
            },
            queues: Vec::new(),
            members,
        })
    }
}
