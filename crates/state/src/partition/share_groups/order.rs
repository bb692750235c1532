//! What a share group that keeps topics in order knows beside its open messages.
//!
//! All open messages of a topic are of one member, its *holder*, and lie before those of the topic that wait. A topic that is not as far as the
//! group is *behind*: its holder had no room for more, or went away and left some. Those that a holder leaves are not open any more: the topic
//! goes back to before the first of them, and its next holder begins there. So there are never more topics behind than messages were open.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use magpie_codec::{QoS, TopicName};

use super::derived::Derived;
use super::group::{Open, ShareGroup};
use super::row;
use crate::partition::{Changed, OrderedAssignments, TopicAssignments};
use crate::{JoinId, Position};

/// Which member has messages of which topic.
#[derive(Debug, Default)]
pub(super) struct TopicOrder {
    /// Counts what moves topics: deals, and members that leave something. A deal that was planned before the last one does not count.
    pub(super) round: u64,
    /// Messages of these topics after this place wait, also those up to the group's `next`.
    pub(super) behind: BTreeMap<TopicName, Position>,
    /// Topics of the open messages.
    pub(super) open: BTreeMap<Position, TopicName>,
    /// Follows from `open`.
    holders: HashMap<TopicName, Holder, foldhash::fast::FixedState>,
    /// The topics that are behind, by who can go on with them: their holder, or anybody. Follows from the others.
    by_holder: BTreeSet<(Option<JoinId>, Position, TopicName)>,
}

#[derive(Debug, Clone, Copy)]
struct Holder {
    member: JoinId,
    /// How many messages of the topic it has, more than none.
    open: usize,
}

impl TopicOrder {
    /// A member has a message of the topic.
    pub(super) fn hold(&mut self, position: Position, topic: TopicName, member: JoinId) {
        self.change(&topic, |order| {
            let holder = order.holders.entry(topic.clone());
            holder.or_insert(Holder { member, open: 0 }).open += 1;
        });
        self.open.insert(position, topic);
    }

    /// A message is not open any more. Gives its topic; `None`: it was dealt before there was an order.
    pub(super) fn release(&mut self, position: Position) -> Option<TopicName> {
        let topic = self.open.remove(&position)?;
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

    /// Where the messages of a topic begin that wait; `None`: behind the group's `next`, as those of most do.
    pub(super) fn set_behind(&mut self, topic: &TopicName, after: Option<Position>) {
        self.change(topic, |order| match after {
            Some(after) => {
                order.behind.insert(topic.clone(), after);
            }
            None => {
                order.behind.remove(topic);
            }
        });
    }

    /// A message is to be dealt again, and what comes after it in its topic.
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
    #[must_use]
    pub const fn is_in_order(&self) -> bool {
        self.order.is_some()
    }

    /// To be named by what is [planned](crate::partition::OrderedAssignments::round) now.
    #[must_use]
    pub fn round(&self) -> u64 {
        self.order.as_ref().map_or(0, |order| order.round)
    }

    /// Who has messages of the topic that are not done: nobody else may get its next one.
    #[must_use]
    pub fn holder(&self, topic: &TopicName) -> Option<JoinId> {
        self.order.as_ref()?.holder(topic)
    }

    /// Whether the topic is not as far as the group, and which of its messages wait: those after this place.
    #[must_use]
    pub fn behind(&self, topic: &TopicName) -> Option<Position> {
        self.order.as_ref()?.behind.get(topic).copied()
    }

    /// The topics that are behind and that a member holds, or nobody, from the one on that has waited longest.
    pub fn behind_of(
        &self,
        holder: Option<JoinId>,
    ) -> impl Iterator<Item = (Position, &TopicName)> {
        let order = self.order.iter();
        order.flat_map(move |order| {
            // No message is at the start: the name does not matter.
            let from = (holder, Position::START, TopicName::from_static("-"));
            let those = order.by_holder.range(from..);
            those
                .take_while(move |(of, ..)| *of == holder)
                .map(|(_, after, topic)| (*after, topic))
        })
    }

    /// All topics that are not as far as the group, with the places after which their messages wait.
    pub(super) fn all_behind(&self) -> impl Iterator<Item = (&TopicName, Position)> {
        let order = self.order.iter();
        order.flat_map(|order| order.behind.iter().map(|(topic, after)| (topic, *after)))
    }

    /// Messages of the topic above this are needed.
    pub(super) fn needs_above(&self, topic: &TopicName) -> Position {
        self.behind(topic).unwrap_or(self.next)
    }

    pub(super) fn keep_order(&mut self, changed: &mut Changed) {
        if self.order.is_none() {
            self.order = Some(Box::default());
            changed.insert(row::group_key(self.id));
        }
    }

    /// What was planned before this does not count.
    pub(super) fn next_round(&mut self, changed: &mut Changed) {
        if let Some(order) = &mut self.order {
            order.round += 1;
            changed.insert(row::group_key(self.id));
        }
    }

    /// A member has left this message. Whether that is all: it has gone back to where its topic waits.
    pub(super) fn take_back(&mut self, position: Position, changed: &mut Changed) -> bool {
        let Some(order) = &mut self.order else {
            return false;
        };
        let Some(topic) = order.release(position) else {
            return false;
        };
        order.go_back(&topic, position);
        self.open.remove(&position);
        changed.insert(row::behind_key(self.id, &topic));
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
        self.note_returned(derived);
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
        // Not a slice of the command, which it would keep alive.
        let topic = assignments.topic.compact();
        if let Some(member) = self.members.get_mut(&assignments.member)
            && let Some(at) = member.at
        {
            for (position, published) in &assignments.messages {
                if self.open.contains_key(position) {
                    continue;
                }
                let open = Open {
                    owner: Some(member.id),
                    published: *published,
                    // What may have been sent at QoS 2 is nobody else's [MQTT-4.8.2-5]: the topic would wait for one that has gone, or miss it.
                    qos: (*published).min(member.qos).min(QoS::AtLeastOnce),
                    assigned: index,
                };
                self.open.insert(*position, open);
                member.has.insert(*position);
                derived.put(at, index, *position, member.id);
                order.hold(*position, topic.clone(), member.id);
                changed.insert(row::open_key(self.id, *position));
            }
        }
        if order.behind.get(&topic) != assignments.behind.as_ref() {
            order.set_behind(&topic, assignments.behind);
            changed.insert(row::behind_key(self.id, &topic));
        }
    }
}
