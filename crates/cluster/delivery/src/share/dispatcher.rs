//! The dispatcher: a partition's leader assigns committed messages to the members of its share groups.
//!
//! It works in rounds: read the log, find the groups with messages and available members, fetch queues, and propose the assignments. Only one
//! proposal is in flight, so messages that commit meanwhile form the next round. Messages are assigned after their commit, so a group receives every
//! message that follows its first join in the log, whichever leader proposed it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use magpie_codec::{QoS, TopicName};
use magpie_metrics::{Gauge, Metric};
use magpie_partitions::leader_gauges::LeaderGauges;
use magpie_partitions::replica_task::{Partition, propose};
use magpie_state::partition::{
    GroupAssignments, OrderedAssignments, PartitionCommand, PartitionState, ShareGroup, ShareMember,
};
use magpie_state::{PartitionId, Position, ShareGroupId};
use tokio::time::Instant;

use super::Shares;
use super::group_index::GroupIndex;
use super::ordered::{self, TopicQueue};
use super::pending::{AvailableMember, Pending};
use super::sweep::Sweep;
use crate::queued::fetch;
use crate::tail::{Entry, Read, Reader};

const LOG: &str = "magpie_cluster::share::dispatcher";

/// The shortest time between two checks for share groups.
const CHECK_EVERY: Duration = Duration::from_millis(10);
/// The longest time between rounds. Changes in reachability do not wake the dispatcher.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// The most assignments in one proposal.
const ASSIGNMENTS_MAX: usize = 8192;
/// The bytes of messages in one fetch for a group that is not live.
const FETCH_BYTES: usize = 256 << 10;
/// The most groups for which one round fetches.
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

/// The members that can be assigned messages, each with its remaining capacity.
fn with_capacity(group: &ShareGroup, window: usize) -> impl Iterator<Item = (&ShareMember, usize)> {
    // A declined message is reassigned regardless of the window. To bound that, members that decline get nothing while a connected one has
    // twice its window.
    let is_overloaded = |it: &ShareMember| it.at().is_some() && it.open_count() / 2 >= window;
    let holds_back = group.members().any(is_overloaded);
    let eligible = group
        .members()
        .filter(move |it| !(it.is_paused() || holds_back && it.has_declined()));
    let capacities = eligible.map(move |it| (it, window.saturating_sub(it.open_count())));
    capacities.filter(|(_, capacity)| *capacity > 0)
}

/// A leader's working state for the share groups of its partition. None of it is replicated.
struct Dispatcher {
    parts: Arc<Shares>,
    partition: PartitionId,
    group: Partition,
    reader: Reader,
    /// The generation of the state from which `by_topic` and `groups` were built.
    generation: u64,
    by_topic: GroupIndex,
    groups: HashMap<ShareGroupId, Pending>,
    /// The groups that have queued messages or must fetch some.
    active: BTreeSet<ShareGroupId>,
    sweep: Sweep,
    gauges: LeaderGauges,
    reported_at: Instant,
}

/// One group's input to a round, copied from the state.
struct GroupWork {
    group: ShareGroupId,
    members: Vec<AvailableMember>,
    returned: Vec<(Position, QoS)>,
    /// The topics to catch up, in an ordered group.
    topics: Vec<(Position, TopicName)>,
    /// The messages that were fetched for those topics.
    queues: Vec<TopicQueue>,
}

impl Dispatcher {
    fn new(parts: Arc<Shares>, partition: PartitionId, group: Partition) -> Self {
        let feed = parts.feeds.of(partition);
        let reader = Reader::new(group.clone(), feed, group.applied());
        Self {
            parts,
            partition,
            group,
            reader,
            generation: 0,
            by_topic: GroupIndex::default(),
            groups: HashMap::new(),
            active: BTreeSet::new(),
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
            self.sync_groups();
            if self.groups.is_empty() || self.read().await.is_none() {
                break;
            }
            self.update_gauges();
            self.sweep
                .start_if_due(&self.parts, self.partition, &self.group);
            let mut round = self.find_work();
            self.fetch(&mut round).await;
            let assignments = self.assign(&mut round);
            let ordered = self.assign_in_order(&round);
            if assignments.is_empty() && ordered.is_empty() {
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
                // The outcome of a failed proposal is unknown, so a new dispatcher starts from the state.
                if propose(&self.group, &command).await.is_none() {
                    return;
                }
            }
        }
    }

    /// Updates the groups from the state, if groups or members have changed.
    fn sync_groups(&mut self) {
        let known = self.generation;
        let groups = self.group.with_state(|state| {
            let generation = state.share_groups().generation();
            let new_queue = |group: &ShareGroup| {
                let filter = group.filter().unshared();
                Pending::new(group.id(), filter, group.next(), group.is_in_order())
            };
            (generation != known).then(|| {
                (
                    generation,
                    Vec::from_iter(state.share_groups().iter().map(new_queue)),
                )
            })
        });
        let Some((generation, groups)) = groups else {
            return;
        };
        self.generation = generation;
        self.by_topic = GroupIndex::default();
        let mut before = std::mem::take(&mut self.groups);
        for new in groups {
            let id = new.group;
            self.by_topic.insert(new.filter.clone(), id);
            let known = before.remove(&id);
            // A group that has become ordered needs a new queue, with topics.
            let known = known.filter(|known| known.is_in_order == new.is_in_order);
            let pending = known.unwrap_or(new);
            if !pending.is_live {
                self.active.insert(id);
            }
            self.groups.insert(id, pending);
        }
        self.active.retain(|id| self.groups.contains_key(id));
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
                    for (id, pending) in &mut self.groups {
                        pending.handle_gap(before);
                        self.active.insert(*id);
                    }
                }
                Read::Stopped => return None,
            }
        }
        Some(())
    }

    fn handle_entry(&mut self, entry: &Entry) {
        // A publisher's burst lies together in the entry, and its topic is matched once.
        for burst in entry.queueable().chunk_by(|a, b| a.1.topic == b.1.topic) {
            let topic = &burst[0].1.topic;
            self.by_topic.for_each_match(topic, |id| {
                if let Some(pending) = self.groups.get_mut(&id).filter(|it| it.is_live) {
                    for (position, message) in burst {
                        pending.handle_message(*position, message.qos, topic);
                    }
                    self.active.insert(id);
                }
            });
        }
    }

    /// Finds the groups that have messages to assign and an available member.
    fn find_work(&mut self) -> Vec<GroupWork> {
        let window = self.parts.partitions.config.settings.get().share_window;
        let out_of_service = self.parts.members.out_of_service();
        let mut all_offline = Vec::new();
        let round = self.group.with_state(|state| {
            let returned = state.share_groups().with_returned().map(ShareGroup::id);
            let concerned: BTreeSet<_> = returned.chain(self.active.iter().copied()).collect();
            let groups = concerned
                .into_iter()
                .filter_map(|id| state.share_groups().get(id));
            let round = groups.map(|group| {
                if group.members().all(|member| member.at().is_none()) {
                    all_offline.push((group.id(), group.next()));
                }
                let reachable = with_capacity(group, window).filter_map(|(member, capacity)| {
                    let at = member
                        .at()
                        .filter(|at| !out_of_service.contains(&at.stream.node))?;
                    self.parts
                        .members
                        .is_reachable(at.stream)
                        .then_some(AvailableMember {
                            member: member.id(),
                            capacity,
                        })
                });
                let members: Vec<_> = reachable.collect();
                GroupWork {
                    group: group.id(),
                    returned: group.returned().take(ASSIGNMENTS_MAX).collect(),
                    topics: match group.is_in_order() {
                        true => ordered::topics_behind(group, &members),
                        false => Vec::new(),
                    },
                    queues: Vec::new(),
                    members,
                }
            });
            round
                .filter(|work| !work.members.is_empty())
                .collect::<Vec<_>>()
        });
        for (id, next) in all_offline {
            // A join changes the generation, which makes the group active again.
            self.active.remove(&id);
            if let Some(pending) = self.groups.get_mut(&id) {
                pending.suspend(next);
            }
        }
        round
    }

    /// Fetches messages for topics that are behind and for groups that are not live.
    async fn fetch(&mut self, round: &mut [GroupWork]) {
        let Some(index) = self.parts.partitions.groups.index(self.partition) else {
            return;
        };
        let read = Position::end_of(self.reader.position());
        let mut fetches = 0;
        for work in round.iter_mut() {
            let topics = std::mem::take(&mut work.topics).into_iter();
            let topics =
                topics.map(|(after, topic)| ordered::fetch(&index, self.partition, after, topic));
            let queues = futures::future::join_all(topics).await;
            work.queues = queues.into_iter().flatten().collect();
        }
        for work in round {
            let pending = self.groups.get_mut(&work.group);
            let Some((pending, after)) = pending
                .and_then(|it| Some((it.fetch_after()?, it)))
                .map(|(after, it)| (it, after))
            else {
                continue;
            };
            if fetches == FETCHES_MAX {
                return;
            }
            fetches += 1;
            let filters = [pending.filter.clone()];
            match index.fetch(&filters, after, FETCH_BYTES).await {
                Ok(fetched) => {
                    let upto = fetched.upto;
                    let items = fetch::Fetched::new(self.partition, &fetched).items;
                    let items = items.iter();
                    let items = items.map(|item| (item.position, item.qos, &item.message.topic));
                    pending.handle_fetched(items, upto, read);
                }
                Err(error) => {
                    tracing::debug!(target: LOG, partition = %self.partition, %error, "fetching the queue of a share group failed");
                }
            }
        }
    }

    fn assign(&mut self, round: &mut [GroupWork]) -> Vec<GroupAssignments> {
        let read = Position::end_of(self.reader.position());
        let (mut assignments, mut remaining) = (Vec::new(), ASSIGNMENTS_MAX);
        for work in round {
            let Some(pending) = self.groups.get_mut(&work.group) else {
                continue;
            };
            let returned = std::mem::take(&mut work.returned);
            let returned_count = returned.len();
            let limit = match pending.is_in_order {
                // Messages that were first assigned before the group became ordered may go to any member.
                true => remaining.min(returned_count),
                false => remaining,
            };
            let assigned = pending.assign(returned, &mut work.members, limit, read);
            if let Some(assigned) = assigned {
                remaining -= assigned.assignments.len();
                let reassigned = assigned.assignments.len().min(returned_count) as u64;
                magpie_metrics::SHARE_REDELIVERED_TOTAL.increment(reassigned);
                assignments.push(assigned);
            }
            if !pending.is_in_order && pending.ready() == 0 && pending.is_live {
                self.active.remove(&work.group);
            }
        }
        assignments
    }

    /// Plans the assignments of the ordered groups, all from one version of the state.
    fn assign_in_order(&mut self, round: &[GroupWork]) -> Vec<OrderedAssignments> {
        let read = Position::end_of(self.reader.position());
        let (group, groups, active) = (&self.group, &mut self.groups, &mut self.active);
        group.with_state(|state: &PartitionState| {
            let mut assignments = Vec::new();
            for work in round {
                let pending = groups.get_mut(&work.group).filter(|it| it.is_in_order);
                let (Some(pending), Some(known)) = (pending, state.share_groups().get(work.group))
                else {
                    continue;
                };
                assignments.extend(pending.plan(known, &work.queues, &work.members, read));
                if pending.ready() == 0 && pending.is_live {
                    active.remove(&work.group);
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
        let open: usize = self.group.with_state(|state: &PartitionState| {
            let groups = state.share_groups().iter();
            groups.map(ShareGroup::open_count).sum()
        });
        let pending: usize = self.groups.values().map(Pending::ready).sum();
        self.gauges.set([open as u64, pending as u64]);
    }
}
