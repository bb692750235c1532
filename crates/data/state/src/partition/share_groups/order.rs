//! The additional state of a share group that delivers each topic in order.
//!
//! All open messages of a topic belong to one member, its *holder*, and precede the topic's unassigned messages. A topic is *behind* if it
//! lags the group, because its holder had no capacity, or departed with open messages. Those messages are then no longer open: the topic is
//! rewound to before the first of them, where its next holder begins. So no more topics are behind than messages were open.
//!
//! A dead letter *blocks* its topic: it stays in the topic's order, with a holder that never has
//! capacity, until an operator retries or drops it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use magpie_codec::{QoS, TopicName};

use super::derived::Derived;
use super::group::ShareGroup;
use super::open::Open;
use super::row;
use crate::partition::limits::weights::Extras;
use crate::partition::{Changed, OrderedAssignments, TopicAssignments};
use crate::{JoinId, Position};

/// The first nodes of the indexes of an ordered group take as much memory as this many topics.
const INDEX_TOPICS: u64 = 3;

/// The holder of a blocked topic. No member has this id.
pub(super) const BLOCKED: JoinId = JoinId(Position(u64::MAX));

/// The holder and the progress of each topic.
#[derive(Debug, Default)]
pub(super) struct TopicOrder {
    /// Increases with every assignment, and when a member returns messages. An assignment that was planned in an earlier round is ignored.
    pub(super) round: u64,
    /// For each lagging topic, the position after which its messages are unassigned, even those up to the group's `next`.
    pub(super) behind: BTreeMap<TopicName, Position>,
    /// The topic of each open message, and of each dead letter that blocks one.
    pub(super) open: BTreeMap<Position, TopicName>,
    /// Derived from `open`.
    holders: HashMap<TopicName, Holder, foldhash::fast::FixedState>,
    /// The topics that are behind, by their holder; `None` if any member may take them. Derived from the other fields.
    by_holder: BTreeSet<(Option<JoinId>, Position, TopicName)>,
    /// The length of the topics in `open`, and of those in `behind`.
    open_bytes: u64,
    behind_bytes: u64,
}

#[derive(Debug, Clone, Copy)]
struct Holder {
    member: JoinId,
    /// The number of its open messages of the topic, at least 1.
    open: usize,
}

impl TopicOrder {
    /// A topic counts for each of its rows, because a replica that loads them has as many copies.
    pub(super) fn extras(&self) -> Extras {
        Extras {
            topics: INDEX_TOPICS + (self.open.len() + self.behind.len()) as u64,
            text_bytes: self.open_bytes + self.behind_bytes,
            ..Extras::default()
        }
    }

    /// Records that a message of `topic` is assigned to `member`.
    pub(super) fn hold(&mut self, position: Position, topic: TopicName, member: JoinId) {
        self.change(&topic, |order| {
            let holder = order.holders.entry(topic.clone());
            holder.or_insert(Holder { member, open: 0 }).open += 1;
        });
        self.open_bytes += topic.as_str().len() as u64;
        self.open.insert(position, topic);
    }

    /// Removes an open message and returns its topic; `None` if it was assigned before the group became ordered.
    pub(super) fn release(&mut self, position: Position) -> Option<TopicName> {
        let topic = self.open.remove(&position)?;
        self.open_bytes -= topic.as_str().len() as u64;
        self.change(&topic, |order| {
            if let Some(holder) = order.holders.get_mut(&topic) {
                holder.open -= 1;
                if holder.open == 0 {
                    order.holders.remove(&topic);
                }
            }
        });
        Some(topic)
    }

    /// Sets the position after which a topic's messages are unassigned. `None` stands for the group's `next`, as for most topics.
    pub(super) fn set_behind(&mut self, topic: &TopicName, after: Option<Position>) {
        let bytes = topic.as_str().len() as u64;
        self.change(topic, |order| {
            let before = match after {
                Some(after) => order.behind.insert(topic.clone(), after),
                None => order.behind.remove(topic),
            };
            order.behind_bytes += after.map_or(0, |_| bytes);
            order.behind_bytes -= before.map_or(0, |_| bytes);
        });
    }

    /// Rewinds a topic, so that the message at `position` and all later ones are assigned again.
    fn go_back(&mut self, topic: &TopicName, position: Position) {
        let before = Position(position.0.saturating_sub(1));
        let after = self.behind.get(topic).copied();
        self.set_behind(topic, Some(after.map_or(before, |after| after.min(before))));
    }

    fn holder(&self, topic: &TopicName) -> Option<JoinId> {
        self.holders.get(topic).map(|holder| holder.member)
    }

    fn change(&mut self, topic: &TopicName, change: impl FnOnce(&mut Self)) {
        let place = |order: &Self| {
            let after = order.behind.get(topic)?;
            Some((order.holder(topic), *after, topic.clone()))
        };
        if let Some(place) = place(self) {
            self.by_holder.remove(&place);
        }
        change(self);
        self.by_holder.extend(place(self));
    }
}

impl ShareGroup {
    /// Whether the messages of a topic are kept in order.
    pub const fn is_in_order(&self) -> bool {
        self.order.is_some()
    }

    /// The current round, which a [planned assignment](crate::partition::OrderedAssignments::round) must name.
    pub fn round(&self) -> u64 {
        self.order.as_ref().map_or(0, |order| order.round)
    }

    /// The length of the topics of all open messages, if the group is ordered.
    pub fn open_topic_bytes(&self) -> u64 {
        self.order.as_ref().map_or(0, |order| order.open_bytes)
    }

    /// The member that has open messages of the topic. No other member may receive its next one.
    pub fn holder(&self, topic: &TopicName) -> Option<JoinId> {
        self.order.as_ref()?.holder(topic)
    }

    /// The position after which the topic's messages are unassigned, if the topic lags behind the group.
    pub fn behind(&self, topic: &TopicName) -> Option<Position> {
        self.order.as_ref()?.behind.get(topic).copied()
    }

    /// The lagging topics of a holder, or those without one, starting with the topic that is furthest behind.
    pub fn behind_of(
        &self,
        holder: Option<JoinId>,
    ) -> impl Iterator<Item = (Position, &TopicName)> {
        let order = self.order.iter();
        order.flat_map(move |order| {
            // No message is at `START`, so any topic name works as the lower bound.
            let from = (holder, Position::START, TopicName::from_static("-"));
            let those = order.by_holder.range(from..);
            those
                .take_while(move |(of, ..)| *of == holder)
                .map(|(_, after, topic)| (*after, topic))
        })
    }

    /// All lagging topics, each with the position after which its messages are unassigned.
    pub(super) fn all_behind(&self) -> impl Iterator<Item = (&TopicName, Position)> {
        let order = self.order.iter();
        order.flat_map(|order| order.behind.iter().map(|(topic, after)| (topic, *after)))
    }

    /// The position above which the group has yet to assign messages of the topic.
    pub(super) fn needs_above(&self, topic: &TopicName) -> Position {
        self.behind(topic).unwrap_or(self.next)
    }

    pub(super) fn keep_order(&mut self, changed: &mut Changed) {
        if self.order.is_none() {
            self.order = Some(Box::default());
            changed.insert(row::group_key(self.id));
        }
    }

    /// Invalidates the assignments that were planned before now.
    pub(super) fn next_round(&mut self, changed: &mut Changed) {
        if let Some(order) = &mut self.order {
            order.round += 1;
            changed.insert(row::group_key(self.id));
        }
    }

    /// Takes back a member's message, and rewinds its topic. Returns false, without a change, if it was not assigned in order.
    pub(super) fn take_back(&mut self, position: Position, changed: &mut Changed) -> bool {
        let Some(order) = &mut self.order else {
            return false;
        };
        let Some(topic) = order.release(position) else {
            return false;
        };
        order.go_back(&topic, position);
        self.open.remove(position, changed);
        changed.insert(row::behind_key(self.id, &topic));
        true
    }

    /// The topic of a message that was assigned in order.
    pub(super) fn topic_of(&self, position: Position) -> Option<&TopicName> {
        self.order.as_ref()?.open.get(&position)
    }

    /// A member's messages with the topic of this one, if that was assigned in order.
    pub(super) fn open_of_same_topic(&self, member: JoinId, position: Position) -> Vec<Position> {
        let Some(topic) = self.topic_of(position) else {
            return Vec::new();
        };
        let open = self.members[&member].has.positions();
        open.filter(|it| self.topic_of(*it) == Some(topic))
            .collect()
    }

    /// The dead letters that block their topics.
    pub(super) fn blocking(&self) -> impl Iterator<Item = Position> {
        let held = self.order.iter().flat_map(|it| it.open.keys().copied());
        held.filter(|it| self.open.get(*it).is_none())
    }

    /// Keeps the messages of a topic that follow a dead letter from being assigned.
    pub(super) fn block(&mut self, letter: Position, topic: TopicName, changed: &mut Changed) {
        let order = self.order.get_or_insert_default();
        debug_assert!(
            order.holder(&topic).is_none(),
            "a blocked topic has no open message"
        );
        changed.insert(row::behind_key(self.id, &topic));
        changed.insert(row::blocked_key(self.id, letter));
        order.set_behind(&topic, Some(letter));
        order.hold(letter, topic, BLOCKED);
        self.next_round(changed);
    }

    /// Lets a topic continue, with the dead letter if it `is_retried`. Returns false, without a
    /// change, if the letter blocks no topic.
    pub(super) fn unblock(
        &mut self,
        letter: Position,
        is_retried: bool,
        changed: &mut Changed,
    ) -> bool {
        let is_open = self.open.get(letter).is_some();
        let Some(order) = self.order.as_mut().filter(|_| !is_open) else {
            return false;
        };
        let Some(topic) = order.release(letter) else {
            return false;
        };
        if is_retried {
            order.go_back(&topic, letter);
            changed.insert(row::behind_key(self.id, &topic));
        }
        changed.insert(row::blocked_key(self.id, letter));
        self.next_round(changed);
        true
    }

    pub(super) fn assign_in_order(
        &mut self,
        index: u64,
        assignments: &OrderedAssignments,
        derived: &mut Derived,
        changed: &mut Changed,
    ) {
        let Some(order) = &self.order else {
            return;
        };
        let is_there = |assignments: &TopicAssignments| {
            let member = self.members.get(&assignments.member);
            assignments.messages.is_empty() || member.is_some_and(|member| member.at.is_some())
        };
        if order.round != assignments.round || !assignments.topics.iter().all(is_there) {
            return;
        }
        for assignments in &assignments.topics {
            self.assign_topic(index, assignments, derived, changed);
        }
        self.next = self.next.max(assignments.upto);
        self.next_round(changed);
        derived.recount(self);
    }

    fn assign_topic(
        &mut self,
        index: u64,
        assignments: &TopicAssignments,
        derived: &mut Derived,
        changed: &mut Changed,
    ) {
        let Some(order) = &mut self.order else {
            return;
        };
        // Copy the name, because a slice would keep the command's buffer alive.
        let topic = assignments.topic.compact();
        if let Some(member) = self.members.get_mut(&assignments.member)
            && member.at.is_some()
        {
            for (position, published) in &assignments.messages {
                if self.open.get(*position).is_some() {
                    continue;
                }
                let open = Open {
                    owner: Some(member.id),
                    published: *published,
                    // At most QoS 1: a message sent at QoS 2 must not be reassigned [MQTT-4.8.2-5], so a departed member would block the
                    // topic or leave a gap.
                    qos: (*published).min(member.qos).min(QoS::AtLeastOnce),
                    assigned: index,
                };
                self.open.insert(*position, open, changed);
                derived.put(member, index, *position);
                order.hold(*position, topic.clone(), member.id);
            }
        }
        if order.behind.get(&topic) != assignments.behind.as_ref() {
            order.set_behind(&topic, assignments.behind);
            changed.insert(row::behind_key(self.id, &topic));
        }
    }
}
