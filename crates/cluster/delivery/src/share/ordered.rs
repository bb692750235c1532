//! Assigns the messages of an ordered share group. A topic's next message goes to its *holder*, the member that has unfinished messages of that
//! topic. A topic without a holder goes to the member with the most capacity.
//!
//! If the holder has no capacity, the topic falls *behind* while the others continue. The replicated state records the holders and the topics that
//! are behind. A plan is made from one version of that state, and is ignored if messages were assigned or returned before it commits.

use std::collections::HashMap;

use magpie_codec::{QoS, TopicFilter, TopicName};
use magpie_partitions::index::PartitionIndex;
use magpie_state::partition::{OrderedAssignments, ShareGroup, TopicAssignments};
use magpie_state::{JoinId, PartitionId, Position};

use super::pending::{AvailableMember, Pending};
use crate::queued::fetch;

const LOG: &str = "magpie_cluster::share::ordered";

/// The most queued messages that one plan examines. Planning holds the lock of the state.
const EXAMINED_MAX: usize = 1024;
/// The most topics that one plan catches up.
const BEHIND_MAX: usize = 128;
/// The bytes of messages that are fetched for each of those topics.
const TOPIC_BYTES: usize = 8 << 10;

/// The next messages of a topic that is behind.
#[derive(Debug)]
pub(super) struct TopicQueue {
    pub(super) topic: TopicName,
    /// The topic's position when the messages were fetched.
    pub(super) after: Position,
    pub(super) messages: Vec<(Position, QoS)>,
    /// `messages` is complete up to this position.
    pub(super) upto: Position,
}

/// Selects the topics that are behind and that one of `members` can continue, oldest first.
pub(super) fn topics_behind(
    group: &ShareGroup,
    members: &[AvailableMember],
) -> Vec<(Position, TopicName)> {
    let capacity = members.iter().map(|it| it.capacity).sum();
    let holders = members.iter().map(|it| (Some(it.member), it.capacity));
    // Each topic needs at least one unit of capacity, so fetching more topics would be wasted.
    let mut behind: Vec<_> = holders
        .chain([(None, capacity)])
        .flat_map(|(holder, capacity)| group.behind_of(holder).take(capacity.min(BEHIND_MAX)))
        .map(|(after, topic)| (after, topic.clone()))
        .collect();
    behind.sort_unstable();
    behind.truncate(capacity.min(BEHIND_MAX));
    behind
}

/// Fetches the next messages of a topic that is behind. Returns `None` if the read fails; a later round retries.
pub(super) async fn fetch(
    index: &PartitionIndex,
    partition: PartitionId,
    after: Position,
    topic: TopicName,
) -> Option<TopicQueue> {
    let filters = [TopicFilter::from(topic.clone())];
    let fetched = index.fetch(&filters, after, TOPIC_BYTES).await;
    let fetched = fetched
        .inspect_err(|error| {
            tracing::debug!(target: LOG, %partition, %error, "fetching the queue of a topic failed");
        })
        .ok()?;
    let items = fetch::Fetched::new(partition, &fetched).items;
    Some(TopicQueue {
        topic,
        after,
        messages: items.iter().map(|it| (it.position, it.qos)).collect(),
        upto: fetched.upto,
    })
}

/// The bytes of topics that a plan adds to its proposal, or to the state if that is more.
pub(super) fn topic_bytes(plan: &OrderedAssignments) -> usize {
    let topics = plan.topics.iter();
    topics
        .map(|it| it.topic.as_str().len() * it.messages.len().max(1))
        .sum()
}

impl Pending {
    /// Plans the assignments: first for the topics that are behind, then for the queued messages. The dispatcher has read the log up to `read`.
    /// It stops once the topics of its messages reach `topic_bytes`. Returns `None` if the state would not change.
    pub(super) fn plan(
        &mut self,
        group: &ShareGroup,
        behind: &[TopicQueue],
        members: &[AvailableMember],
        read: Position,
        topic_bytes: usize,
    ) -> Option<OrderedAssignments> {
        self.remove_assigned(group.next());
        let mut turn = self.turn;
        let mut plan = Plan {
            group,
            capacities: Capacities::new(members, &mut turn),
            topic_bytes,
            topics: HashMap::default(),
            upto: group.next(),
        };
        for topic in behind {
            plan.catch_up(topic);
        }
        let mut examined = 0;
        for ready in self.iter() {
            let Some(topic) = &ready.topic else {
                break;
            };
            if examined == EXAMINED_MAX || !plan.assign(topic, ready.position, ready.qos) {
                break;
            }
            examined += 1;
        }
        if examined == self.ready() {
            let is_read = if self.is_live { read } else { Position::START };
            plan.upto = plan.upto.max(self.upto).max(is_read);
        }
        let (upto, topics) = (plan.upto, plan.topics);
        self.turn = turn;
        (examined > 0 || !topics.is_empty()).then(|| OrderedAssignments {
            group: group.id(),
            round: group.round(),
            upto,
            topics: topics.into_values().collect(),
        })
    }
}

struct Plan<'a> {
    group: &'a ShareGroup,
    capacities: Capacities<'a>,
    /// The bytes of topics that may still be assigned. The state and the proposal both hold them.
    topic_bytes: usize,
    topics: HashMap<TopicName, TopicAssignments>,
    upto: Position,
}

impl Plan<'_> {
    fn catch_up(&mut self, behind: &TopicQueue) {
        let (group, topic) = (self.group, &behind.topic);
        if self.topic_bytes == 0 || group.behind(topic) != Some(behind.after) {
            return;
        }
        let upto = group.next();
        let due = behind.messages.iter();
        let due: Vec<_> = due.take_while(|(position, _)| *position <= upto).collect();
        let holder = group.holder(topic).or_else(|| self.capacities.pick());
        let Some(member) = holder else {
            return;
        };
        let fitting = self.topic_bytes.div_ceil(topic.as_str().len());
        let assigned = self.capacities.take(member, due.len().min(fitting));
        let is_complete = assigned == due.len();
        let after = if is_complete {
            behind.upto.min(upto)
        } else {
            due[..assigned].last().map_or(behind.after, |it| it.0)
        };
        let assignments = TopicAssignments {
            topic: topic.clone(),
            member,
            messages: due[..assigned].iter().map(|it| **it).collect(),
            behind: (after < upto).then_some(after),
        };
        if assignments.behind != Some(behind.after) {
            self.spend(topic, assigned.max(1));
            self.topics.insert(topic.clone(), assignments);
        }
    }

    /// Assigns one queued message, or leaves its topic behind. Returns false if the plan is full.
    fn assign(&mut self, topic: &TopicName, position: Position, qos: QoS) -> bool {
        if self.capacities.is_exhausted() || self.topic_bytes == 0 {
            return false;
        }
        let planned = self.topics.get(topic);
        let is_behind = match planned {
            Some(planned) => planned.behind.is_some(),
            None => self.group.behind(topic).is_some(),
        };
        if is_behind {
            self.upto = position;
            return true;
        }
        let holder = match planned {
            Some(planned) if !planned.messages.is_empty() => Some(planned.member),
            _ => self.group.holder(topic),
        };
        let Some(member) = holder.or_else(|| self.capacities.pick()) else {
            return false;
        };
        self.upto = position;
        self.spend(topic, 1);
        let fits = self.capacities.take(member, 1) == 1;
        let assignments = self.topics.entry(topic.clone());
        let assignments = assignments.or_insert_with(|| TopicAssignments {
            topic: topic.clone(),
            member,
            messages: Vec::new(),
            behind: None,
        });
        if fits {
            assignments.member = member;
            assignments.messages.push((position, qos));
        } else {
            assignments.behind = Some(Position(position.0 - 1));
        }
        true
    }

    fn spend(&mut self, topic: &TopicName, messages: usize) {
        self.topic_bytes = self
            .topic_bytes
            .saturating_sub(messages * topic.as_str().len());
    }
}

/// The remaining capacity of the members during one plan.
struct Capacities<'a> {
    order: Vec<JoinId>,
    by_member: HashMap<JoinId, usize>,
    total: usize,
    turn: &'a mut usize,
}

impl<'a> Capacities<'a> {
    fn new(members: &[AvailableMember], turn: &'a mut usize) -> Self {
        let by_member = members.iter().map(|it| (it.member, it.capacity));
        Self {
            order: members.iter().map(|it| it.member).collect(),
            by_member: by_member.collect(),
            total: members.iter().map(|it| it.capacity).sum(),
            turn,
        }
    }

    const fn is_exhausted(&self) -> bool {
        self.total == 0
    }

    /// Picks the member for a topic without a holder: the one with the most capacity, round robin among equals.
    fn pick(&mut self) -> Option<JoinId> {
        let count = self.order.len();
        let mut best: Option<(usize, usize)> = None;
        for at in (0..count).map(|step| (*self.turn + step) % count) {
            let capacity = self.by_member[&self.order[at]];
            if capacity > best.map_or(0, |(_, most)| most) {
                best = Some((at, capacity));
            }
        }
        let (at, _) = best?;
        *self.turn = at + 1;
        Some(self.order[at])
    }

    /// Uses up to `wanted` units of a member's capacity, and returns how many.
    fn take(&mut self, member: JoinId, wanted: usize) -> usize {
        let Some(capacity) = self.by_member.get_mut(&member) else {
            return 0;
        };
        let taken = wanted.min(*capacity);
        *capacity -= taken;
        self.total -= taken;
        taken
    }
}

#[cfg(test)]
mod tests;
