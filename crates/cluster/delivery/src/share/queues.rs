//! The dispatcher's queues for all share groups of its partition, within one budget of memory.
//!
//! A queue is only a cache of the log. So when the queues exceed the budget, the longest ones lose their newest messages, and fetch them
//! again when a member can take them.

use std::collections::{BTreeSet, HashMap};

use magpie_codec::{QoS, TopicName};
use magpie_state::partition::{ShareGroup, ShareGroups};
use magpie_state::{Position, ShareGroupId};

use super::group_index::GroupIndex;
use super::pending::Pending;

/// The queue of each group. None of it is replicated.
pub(super) struct Queues {
    /// The generation of the state that the groups reflect; `None` before the first update.
    generation: Option<u64>,
    by_topic: GroupIndex,
    groups: Totalled,
    /// The groups that have queued messages or must fetch some, unless they are suspended.
    active: BTreeSet<ShareGroupId>,
}

/// The queues with their totals.
#[derive(Default)]
struct Totalled {
    by_id: HashMap<ShareGroupId, Pending>,
    messages: usize,
    bytes: usize,
    bytes_max: usize,
}

/// The groups that have changed in the state. They are copied under its lock, and indexed without it.
pub(super) struct Changes {
    generation: u64,
    /// An empty queue for each changed group that exists.
    current: Vec<Pending>,
    ended: Vec<ShareGroupId>,
}

impl Queues {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            generation: None,
            by_topic: GroupIndex::default(),
            groups: Totalled {
                bytes_max,
                ..Totalled::default()
            },
            active: BTreeSet::new(),
        }
    }

    /// Finds the changes since the last [update](Self::update). It visits all groups only if the state's journal has overflowed.
    pub(super) fn changes(&self, state: &ShareGroups) -> Changes {
        let changed: BTreeSet<_> = match self.generation.and_then(|it| state.changed_since(it)) {
            Some(changed) => changed.collect(),
            None => {
                magpie_failpoint::case!(
                    "the journal of share groups overflows",
                    self.generation.is_some()
                );
                let known = self.groups.by_id.keys().copied();
                known.chain(state.iter().map(ShareGroup::id)).collect()
            }
        };
        let mut changes = Changes {
            generation: state.generation(),
            current: Vec::new(),
            ended: Vec::new(),
        };
        for id in changed {
            if let Some(group) = state.get(id) {
                let filter = group.filter().unshared();
                let queue = Pending::new(id, filter, group.next(), group.is_in_order());
                changes.current.push(queue);
            } else {
                changes.ended.push(id);
            }
        }
        changes
    }

    pub(super) fn update(&mut self, changes: Changes) {
        self.generation = Some(changes.generation);
        for id in changes.ended {
            self.remove(id);
        }
        for new in changes.current {
            let id = new.group;
            // A group that has become ordered needs a new queue, with topics.
            if self
                .get(id)
                .is_none_or(|it| it.is_in_order != new.is_in_order)
            {
                self.remove(id);
                self.by_topic.insert(&new.filter, id);
                self.groups.by_id.insert(id, new);
            }
            // This also wakes a suspended group, which a member may have joined.
            if self.get(id).is_some_and(|it| !it.is_live) {
                self.active.insert(id);
            }
        }
    }

    fn remove(&mut self, id: ShareGroupId) {
        if let Some(pending) = self.groups.by_id.remove(&id) {
            self.groups.messages -= pending.ready();
            self.groups.bytes -= pending.bytes();
            self.by_topic.remove(&pending.filter, id);
            self.active.remove(&id);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.by_id.is_empty()
    }

    /// The number of queued messages in all groups.
    pub(super) const fn messages(&self) -> usize {
        self.groups.messages
    }

    pub(super) fn active(&self) -> impl Iterator<Item = ShareGroupId> {
        self.active.iter().copied()
    }

    /// The bytes that each active group can queue without causing a [cut](Self::enforce_budget).
    pub(super) fn part_bytes(&self) -> usize {
        self.groups.bytes_max / 2 / self.active.len().max(1)
    }

    pub(super) fn get(&self, id: ShareGroupId) -> Option<&Pending> {
        self.groups.by_id.get(&id)
    }

    /// Changes the queue of a group. The group becomes inactive if it is left with nothing to do.
    pub(super) fn change<T>(
        &mut self,
        id: ShareGroupId,
        change: impl FnOnce(&mut Pending) -> T,
    ) -> Option<T> {
        self.groups.change(id, |pending| {
            let result = change(pending);
            if pending.is_live && pending.ready() == 0 {
                self.active.remove(&id);
            }
            result
        })
    }

    /// Frees the queue of a group without connected members, until its members change.
    pub(super) fn suspend(&mut self, id: ShareGroupId, next: Position) {
        self.groups.change(id, |pending| pending.suspend(next));
        self.active.remove(&id);
    }

    /// Queues consecutive messages of one topic for the live groups that it matches.
    pub(super) fn handle_burst(
        &mut self,
        topic: &TopicName,
        burst: impl Iterator<Item = (Position, QoS)> + Clone,
    ) {
        self.by_topic.for_each_match(topic, |id| {
            self.groups.change(id, |pending| {
                if pending.is_live {
                    for (position, qos) in burst.clone() {
                        pending.handle_message(position, qos, topic);
                    }
                    self.active.insert(id);
                }
            });
            self.groups.enforce_budget();
        });
    }

    /// Records that the dispatcher skipped log entries after `read`.
    pub(super) fn handle_gap(&mut self, read: Position) {
        for (id, pending) in &mut self.groups.by_id {
            pending.handle_gap(read);
            self.active.insert(*id);
        }
    }

    /// Cuts the longest queues if all together exceed the budget. Call it after fetched messages have had their chance to be assigned.
    pub(super) fn enforce_budget(&mut self) {
        self.groups.enforce_budget();
    }
}

impl Totalled {
    fn change<T>(&mut self, id: ShareGroupId, change: impl FnOnce(&mut Pending) -> T) -> Option<T> {
        let pending = self.by_id.get_mut(&id)?;
        self.messages -= pending.ready();
        self.bytes -= pending.bytes();
        let result = change(pending);
        self.messages += pending.ready();
        self.bytes += pending.bytes();
        Some(result)
    }

    /// It visits all groups, and so frees half of the budget, which makes that rare.
    fn enforce_budget(&mut self) {
        if self.bytes <= self.bytes_max {
            return;
        }
        magpie_failpoint::case!("the queues of share groups exceed their budget");
        let target = self.bytes_max / 2;
        let total_at = |level: usize| -> usize {
            let queues = self.by_id.values();
            queues.map(|it| it.bytes().min(level)).sum()
        };
        let mut level = target;
        while total_at(level) > target {
            level /= 2;
        }
        self.messages = 0;
        self.bytes = 0;
        for pending in self.by_id.values_mut() {
            pending.cut_to_bytes(level);
            self.messages += pending.ready();
            self.bytes += pending.bytes();
        }
    }
}

#[cfg(test)]
mod tests;
