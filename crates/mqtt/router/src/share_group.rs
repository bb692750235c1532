//! Which member of a shared subscription gets a message (section 4.8.2).

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::{Affinity, Subscribers};

/// The members of one shared subscription on whatever the keys stand for: sessions of this node, sessions of a partition.
///
/// Choosing needs no exclusive access: the cursor is only a hint where to look first, and many tasks may choose at once.
#[derive(Clone, Debug)]
pub struct ShareGroup<K, O> {
    members: Subscribers<K, O>,
    cursor: Arc<Cursor>,
}

impl<K: Copy + Ord, O> ShareGroup<K, O> {
    /// A group without members.
    pub fn new() -> Self {
        Self {
            members: Subscribers::new(),
            cursor: Arc::new(Cursor::new()),
        }
    }

    /// A copy with converted options. It shares the round robin with this group and all other copies.
    pub fn filter_map<T>(&self, convert: impl Fn(&O) -> Option<T>) -> ShareGroup<K, T> {
        let mut members = Subscribers::new();
        for (member, options) in self.members() {
            if let Some(options) = convert(options) {
                members.insert(*member, options);
            }
        }
        let cursor = Arc::clone(&self.cursor);
        ShareGroup { members, cursor }
    }

    /// Adds a member, or replaces its options and gives the previous ones.
    pub fn join(&mut self, member: K, options: O) -> Option<O> {
        self.members.insert(member, options)
    }

    /// Removes a member.
    pub fn leave(&mut self, member: K) -> Option<O> {
        let position = self.members.position(member)?;
        Some(self.members.remove_at(position))
    }

    /// The member that gets the next message: each in turn.
    pub fn pick(&self) -> Option<(K, &O)> {
        let members = self.members.as_slice();
        if members.is_empty() {
            return None;
        }
        let (key, options) = &members[self.cursor.advance(members.len())];
        Some((*key, options))
    }

    /// All members with their options, in no particular order.
    pub fn members(&self) -> &[(K, O)] {
        self.members.as_slice()
    }

    /// The options of a member.
    pub fn get(&self, member: K) -> Option<&O> {
        self.members.get(member)
    }

    /// How many members there are.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Whether there is no member.
    pub const fn is_empty(&self) -> bool {
        self.members.is_empty()
    }
}

impl<O> ShareGroup<u64, O> {
    /// The member that gets all messages of a topic.
    pub fn pick_for(&self, topic: Affinity) -> Option<&O> {
        let member = self
            .members()
            .iter()
            .max_by_key(|(key, _)| topic.rank(*key));
        member.map(|(_, options)| options)
    }
}

impl<K: Copy + Ord, O> Default for ShareGroup<K, O> {
    fn default() -> Self {
        Self::new()
    }
}

/// Where to look next. Races between choosers cost fairness for one message, no more.
#[derive(Debug)]
pub(crate) struct Cursor(AtomicU32);

impl Cursor {
    pub(crate) const fn new() -> Self {
        Self(AtomicU32::new(0))
    }

    /// The position among `len` > 0, and one step further for the next.
    pub(crate) fn advance(&self, len: usize) -> usize {
        self.0.fetch_add(1, Ordering::Relaxed) as usize % len
    }
}

impl Clone for Cursor {
    fn clone(&self) -> Self {
        Self(AtomicU32::new(self.0.load(Ordering::Relaxed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_gets_one_in_turn() {
        let mut group = ShareGroup::new();
        assert_eq!(group.pick(), None);
        for member in 0..3 {
            group.join(member, ());
        }
        let picked: Vec<u32> = (0..5).filter_map(|_| Some(group.pick()?.0)).collect();
        assert_eq!(picked, [0, 1, 2, 0, 1]);
        for member in 0..3 {
            assert_eq!(group.leave(member), Some(()));
            assert_eq!(group.leave(member), None);
        }
        assert_eq!(group.pick(), None);
    }
}
