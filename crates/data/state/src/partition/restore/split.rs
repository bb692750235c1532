//! Divides the partitions of a [restored](crate::partition::Restore) cluster among a multiple of their number. ADR 21 has the reasons.
//!
//! A key's partition is its hash modulo the number of partitions. So the new partition `n` takes all its keys from one *parent*, `n` modulo
//! the old number. Messages keep their positions, and any position in a parent's log is valid for each of its children.

use std::collections::BTreeMap;

use magpie_codec::TopicFilter;

use crate::partition::chats::memberships::rebuild_directories;
use crate::partition::{Changed, OutboxBatch, PartitionState};
use crate::{
    Archived, Cursor, LossRecord, LostTopic, PARTITIONS_MAX, PartitionId, Position, Record, Row,
    TopicMembershipRecord, partition_of, partitions_of,
};

/// A change in the number of partitions, which may also stay the same.
#[derive(Debug)]
pub struct Split {
    from: u16,
    to: u16,
    /// For each parent, the child that holds each of its stored messages.
    holders: Vec<BTreeMap<Position, PartitionId>>,
}

/// The new states of one parent's children.
pub(crate) struct Children<'a> {
    pub(crate) split: &'a Split,
    parent: PartitionId,
    states: Vec<PartitionState>,
}

impl Split {
    /// The numbers of partitions to which `from` partitions can be restored, ascending.
    pub fn possible(from: u16) -> impl Iterator<Item = u16> {
        (from..=PARTITIONS_MAX).step_by(from.max(1).into())
    }

    /// Returns `None` unless `to` is [possible](Self::possible).
    pub fn new(from: u16, to: u16) -> Option<Self> {
        let holders = vec![BTreeMap::new(); from.into()];
        Self::possible(from)
            .any(|it| it == to)
            .then_some(Self { from, to, holders })
    }

    /// The number of partitions afterwards.
    pub const fn partitions(&self) -> u16 {
        self.to
    }

    /// The children of a partition, ascending. The first has the parent's number.
    pub fn children(&self, parent: PartitionId) -> impl Iterator<Item = PartitionId> + use<> {
        (parent.0..self.to)
            .step_by(self.from.into())
            .map(PartitionId)
    }

    /// The new partition of a topic, client id or user name. `relative` is the parent or any of its children. A key that does not belong to
    /// that parent gets its first child.
    pub fn child(&self, relative: PartitionId, key: &str) -> PartitionId {
        let (child, parent) = (partition_of(key, self.to), self.parent(relative));
        if self.parent(child) == parent {
            child
        } else {
            parent
        }
    }

    /// The number of a new partition among the [children](Self::children) of its parent.
    pub fn rank(&self, child: PartitionId) -> usize {
        usize::from(child.0 / self.from)
    }

    /// Returns the new partition of a message row. Every such row must pass through here before [`apply`](Self::apply).
    pub fn place_message(
        &mut self,
        parent: PartitionId,
        position: Position,
        record: &[u8],
    ) -> PartitionId {
        if self.from == self.to {
            return parent;
        }
        let topic = Archived::of_record(record).and_then(|it| std::str::from_utf8(it.topic).ok());
        let child = topic.map_or(parent, |topic| self.child(parent, topic));
        self.holders[usize::from(parent.0)].insert(position, child);
        child
    }

    /// Turns the restored states of all old partitions into those of the new ones, both in the order of their ids.
    pub fn apply(&self, parents: Vec<PartitionState>) -> Vec<PartitionState> {
        if self.from == self.to {
            return parents;
        }
        let mut all = BTreeMap::new();
        for (parent, state) in (0..).map(PartitionId).zip(parents) {
            let new = |id| {
                let mut child = PartitionState::default();
                child.outbox.configure(id, self.to, &mut Changed::default());
                child
            };
            let mut children = Children {
                split: self,
                parent,
                states: self.children(parent).map(new).collect(),
            };
            children.inherit(state);
            all.extend(self.children(parent).zip(children.states));
        }
        let mut states = Vec::from_iter(all.into_values());
        rebuild_directories(&mut states);
        states
    }

    const fn parent(&self, of: PartitionId) -> PartitionId {
        PartitionId(of.0 % self.from)
    }

    /// The child that holds the message at a position of the parent of `relative`; `None` if that message is not stored.
    pub(crate) fn holder(&self, relative: PartitionId, position: Position) -> Option<PartitionId> {
        let holders = &self.holders[usize::from(self.parent(relative).0)];
        holders.get(&position).copied()
    }

    /// Whether a filter can match a topic of a new partition.
    pub(crate) fn matches(&self, filter: &TopicFilter, child: PartitionId) -> bool {
        !filter.is_exact() || partition_of(filter.filter(), self.to) == child
    }

    /// Gives each new partition that a filter can match the position of its parent.
    pub(crate) fn positions(
        &self,
        filter: &TopicFilter,
        of_parents: &[(PartitionId, Position)],
    ) -> Box<[(PartitionId, Position)]> {
        let inherited = |child| {
            let (_, position) = of_parents
                .iter()
                .find(|(of, _)| *of == self.parent(child))?;
            Some((child, *position))
        };
        partitions_of(filter, self.to)
            .filter_map(inherited)
            .collect()
    }

    /// Gives each new partition the floor of its parent, and its own messages among those that are done above the floor.
    pub(crate) fn cursors(&self, of_parents: &[Cursor]) -> Box<[Cursor]> {
        let mut cursors = Vec::new();
        for Cursor {
            partition,
            floor,
            done,
        } in of_parents.iter().filter(|it| it.partition.0 < self.from)
        {
            cursors.extend(self.children(*partition).map(|child| {
                let own = done
                    .iter()
                    .filter(|it| self.holder(child, **it) == Some(child));
                Cursor {
                    partition: child,
                    floor: *floor,
                    done: own.copied().collect(),
                }
            }));
        }
        cursors.sort_unstable_by_key(|it| it.partition);
        cursors.into()
    }
}

impl Children<'_> {
    /// The new partition of a topic, client id or user name.
    pub(crate) fn of(&mut self, key: &str) -> &mut PartitionState {
        &mut self.states[self.split.rank(self.split.child(self.parent, key))]
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (PartitionId, &mut PartitionState)> {
        self.split.children(self.parent).zip(&mut self.states)
    }

    fn inherit(&mut self, mut parent: PartitionState) {
        let split = self.split;
        parent.sessions.split(split);
        // Every field is named, so that a new one needs a decision.
        let PartitionState {
            sessions,
            connections,
            events,
            retained,
            scheduled,
            expiries,
            kept,
            keys,
            share_groups,
            topic_memberships,
            outbox,
            push_cursors,
            copy_topics,
            history,
            sinks,
            erasures,
            erasure_record,
            skipped,
            limits,
            version,
            // The amounts cannot be divided by topic, and must never be too high.
            history_quota: _,
            // The restore has emptied these.
            streams: _,
            received: _,
            fences: _,
            predecessors: _,
            clearings: _,
            digest: _,
            changed: _,
        } = &parent;
        // The keys of these rows are a table and a client id or topic. Rows without a name describe the whole partition.
        for key in sessions
            .keys(|_| true)
            .chain(events.keys())
            .chain(retained.keys(|_| true))
        {
            match std::str::from_utf8(&key[1..]).expect("it was a name") {
                "" => self
                    .states
                    .iter_mut()
                    .for_each(|child| child.copy_row(&parent, &key)),
                name => self.of(name).copy_row(&parent, &key),
            }
        }
        for (id, child) in self.iter_mut() {
            let is_own = |key: &Vec<u8>| {
                PartitionState::message_of_row(key)
                    .is_none_or(|it| split.holder(id, it) == Some(id))
            };
            let rows = kept
                .keys()
                .filter(is_own)
                .chain(share_groups.keys_for(id, split));
            for key in rows.chain(history.keys()).chain(skipped.keys()) {
                child.copy_row(&parent, &key);
            }
            // A key is a digest. If its message is no longer stored, its topic is unknown, and every child needs it.
            child.keys = keys.inherit(|it| split.holder(id, it).is_none_or(|holder| holder == id));
            child.sinks = sinks.inherit(split.rank(id) == 0);
            child.erasures.clone_from(erasures);
            child.erasure_record.clone_from(erasure_record);
            child.expiries.clone_from(expiries);
            child.push_cursors.clone_from(push_cursors);
            child.copy_topics.clone_from(copy_topics);
            (child.limits, child.version) = (*limits, *version);
        }
        connections.split(self);
        topic_memberships.split(self);
        scheduled.split(self);
        outbox.iter().for_each(|batch| self.reroute(batch));
        for child in &mut self.states {
            child.outbox.seal(&mut child.changed);
        }
    }

    /// Moves each record to the outbox of the child that would have sent it, because later records of that child must not overtake it.
    fn reroute(&mut self, mut batch: OutboxBatch) {
        let (split, parent, target) = (self.split, self.parent, batch.target);
        while let Ok(mut record) = Record::decode(&mut batch.records) {
            if let Some(publish) = record.publish() {
                let source = split.child(parent, &publish.client.0);
                let target = split.child(target, publish.message.topic.as_str());
                let child = &mut self.states[split.rank(source)];
                child.outbox.put_record(target, &record, &mut child.changed);
                continue;
            }
            match &mut record {
                Record::ReportLost { topics, .. } => {
                    self.divide_losses(topics, target, |partition, topics| Record::ReportLost {
                        partition,
                        topics,
                    });
                }
                Record::Loss(loss) => match &**loss {
                    LossRecord::Topics { topics, .. } => {
                        self.divide_losses(topics, target, |partition, topics| {
                            LossRecord::Topics { partition, topics }.into()
                        });
                    }
                    &LossRecord::Partition { upto, .. } => {
                        for partition in split.children(parent) {
                            let record = LossRecord::Partition { partition, upto }.into();
                            self.broadcast(partition, target, &record);
                        }
                    }
                    _ => self.broadcast(parent, target, &record),
                },
                Record::TopicMembership(membership) => {
                    // The others change the directory, which is rebuilt.
                    if let TopicMembershipRecord::Changed { change, start, .. } = &mut **membership
                    {
                        start.since = split.positions(&change.filter, &start.since);
                        let source = split.child(parent, &change.user);
                        self.broadcast(source, target, &record);
                    }
                }
                Record::Release { client, .. } => {
                    let source = split.child(parent, &client.0);
                    self.broadcast(source, target, &record);
                }
                _ => self.broadcast(parent, target, &record),
            }
        }
    }

    /// Lets each child report the losses of its own topics.
    fn divide_losses(
        &mut self,
        topics: &[LostTopic],
        target: PartitionId,
        record: impl Fn(PartitionId, Vec<LostTopic>) -> Record,
    ) {
        let (split, parent) = (self.split, self.parent);
        for partition in split.children(parent) {
            let is_own = |it: &&LostTopic| split.child(parent, it.topic.as_str()) == partition;
            let own = Vec::from_iter(topics.iter().filter(is_own).cloned());
            if !own.is_empty() {
                self.broadcast(partition, target, &record(partition, own));
            }
        }
    }

    /// Sends a record from the child `source` to all children of the old partition `target`.
    fn broadcast(&mut self, source: PartitionId, target: PartitionId, record: &Record) {
        for target in self.split.children(target) {
            let child = &mut self.states[self.split.rank(source)];
            child.outbox.put_record(target, record, &mut child.changed);
        }
    }
}

impl PartitionState {
    fn copy_row(&mut self, from: &Self, key: &[u8]) {
        let row = Row {
            key: key.to_vec(),
            value: from.value(key),
        };
        self.load_row(row)
            .expect("a state reads the rows that it writes");
    }
}
